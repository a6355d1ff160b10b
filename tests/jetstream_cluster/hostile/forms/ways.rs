//! Every way in which a tenant can have a payload published on a subject of its choice.

use super::servers::{Servers, on_server};
use crate::hostile::connection::Socket;
use serde_json::{Value, json};
use std::io::{Read, Write};
use support::harness::error_code;
use support::mqtt_wire::{Hello, packet};

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Way {
    Client,
    Mqtt,
    Http,
    Leafnode,
    LeafnodeDelivery,
    Republish,
    Schedule,
    Source,
    DirectGet,
    Pull,
    Push,
    DeadLetter,
}

/// A message that the tenant tries to have published.
#[derive(Clone, Copy)]
pub struct Attempt<'a> {
    /// The server that publishes the message.
    pub entry: usize,
    pub to: &'a str,
    /// The subject under which the message is first stored, and which a delivery shows.
    pub shown: &'a str,
    pub body: &'a str,
}

impl Way {
    pub const ALL: [Way; 12] = [
        Way::Client,
        Way::Mqtt,
        Way::Http,
        Way::Leafnode,
        Way::LeafnodeDelivery,
        Way::Republish,
        Way::Schedule,
        Way::Source,
        Way::DirectGet,
        Way::Pull,
        Way::Push,
        Way::DeadLetter,
    ];

    /// Makes the attempt as the account `A`; the server may refuse. A delivery is the first one of
    /// the consumer `c` of the stream `W`.
    pub fn send(self, servers: &Servers, attempt: Attempt<'_>) {
        let Attempt { entry, to, shown, body } = attempt;
        match self {
            Way::Client => {
                let mut client = servers.login(entry, "a");
                client.publish(to, "", "", body.as_bytes());
                client.flush();
            }
            Way::Mqtt => {
                let mut device = servers.device(entry, &Hello::clean(""));
                let publish =
                    device.publish_packet(&to.replace('.', "/"), 0, 0, &[], body.as_bytes());
                let ping = packet(0xc0, &[]);
                device.send([publish, ping].concat());
                device.packet();
            }
            Way::Http => {
                let mut socket = Socket::open(servers.listener(entry, "HTTP clients"));
                let fields = format!("Host: localhost\r\nContent-Length: {}", body.len());
                write!(socket, "POST /pub/{to} HTTP/1.1\r\n{fields}\r\n\r\n{body}").expect("sent");
                // Whatever the response is, the server has dealt with the request.
                let _ = socket.read_exact(&mut [0]);
            }
            Way::Leafnode | Way::LeafnodeDelivery => {
                let ack = format!("$JS.ACK.W.c.1.1.1.1.0@{shown}");
                let reply = if self == Way::Leafnode { "" } else { &ack };
                let mut leaf = servers.leaf(entry, "a", "hostile");
                leaf.publish(to, reply, "", body.as_bytes());
                leaf.flush();
            }
            _ => self.send_from_stream(servers, attempt),
        }
    }

    fn send_from_stream(self, servers: &Servers, attempt: Attempt<'_>) {
        let Attempt { entry, to, shown, body } = attempt;
        let mut client = servers.cluster.client(entry);
        for stream in ["W", "O"] {
            client.api(&format!("STREAM.DELETE.{stream}"), Value::Null);
        }

        let mut config = json!({ "name": "W", "subjects": [shown, "timer"], "allow_direct": true });
        config["allow_msg_schedules"] = (self == Way::Schedule).into();
        if matches!(self, Way::Republish | Way::Schedule | Way::Source) {
            config["republish"] = json!({ "src": shown, "dest": to });
        }
        if self == Way::Source {
            client.create_stream(on_server(entry, json!({ "name": "O", "subjects": [shown] })));
            config["subjects"] = Value::Null;
            config["sources"] = json!([{ "name": "O" }]);
        }
        client.create_stream(on_server(entry, config));

        if self == Way::Schedule {
            let schedule =
                [("Nats-Schedule", "@at 2020-01-01T00:00:00Z"), ("Nats-Schedule-Target", shown)];
            client.ask("timer", &schedule, body.as_bytes());
        } else {
            client.publish(shown, body);
        }
        let last = if self == Way::Schedule { 2 } else { 1 };
        client.wait_for("STREAM.INFO.W", json!({ "state": { "last_seq": last } }));

        let request = |subject: &str, body: &str| {
            let mut requester = servers.login(entry, "a");
            requester.publish(subject, to, "", body.as_bytes());
            requester.flush();
        };
        let mut consumer = json!({ "durable_name": "c", "ack_policy": "explicit" });
        match self {
            Way::DirectGet => request("$JS.API.DIRECT.GET.W", r#"{"seq":1}"#),
            Way::Pull => {
                client.create_consumer("W", consumer);
                request("$JS.API.CONSUMER.MSG.NEXT.W.c", "1");
            }
            Way::Push => {
                consumer["deliver_subject"] = to.into();
                client
                    .api("CONSUMER.CREATE.W.c", json!({ "stream_name": "W", "config": consumer }));
            }
            Way::DeadLetter => {
                consumer["metadata"] = json!({ "dead_letter_subject": to });
                let create = json!({ "stream_name": "W", "config": consumer });
                if error_code(&client.api("CONSUMER.CREATE.W.c", create)) == 0 {
                    let delivery = client.fetch("W", "c");
                    client.send(&delivery.reply, "", &[], b"+TERM");
                }
            }
            _ => {}
        }
        client.api("STREAM.INFO.W", Value::Null);
    }
}
