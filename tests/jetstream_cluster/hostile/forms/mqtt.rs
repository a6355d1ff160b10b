//! A tenant forges the server's internal MQTT messages: replies, records, staged messages and
//! deliveries.

use super::SECRET;
use super::servers::{Servers, received};
use super::ways::{Attempt, Way};
use data_encoding::BASE64;
use nats_base::identity::name_hash;
use serde_json::{Value, json};
use support::harness::Client;
use support::mqtt_wire::{Device, Hello};

/// The header of a staged message, which a device publishes on `private.forged` at its PUBREL.
const STAGED: &str = "NATS/1.0\r\nNmqtt-Pub:24\r\nNmqtt-Subject:private.forged\r\n\r\n";

/// Returns a device of `V` that waits for a reply from the stream of retained messages, and the
/// reply subject. `stream` listens in place of that stream.
fn waiting_device(servers: &Servers, stream: &mut Client) -> (Device, String) {
    let mut device = servers.device(0, &Hello::clean("").user("v", "p"));
    device.send(device.publish_packet("t", 3, 1, &[], b"x"));
    (device, stream.next_message().reply)
}

/// Returns the reply subject that the same request would have if it loaded a staged message.
fn as_release(reply: &str) -> String {
    let (connection, request) = reply.rsplit_once(".t").expect("the kind of a retained message");
    format!("{connection}.g{request}")
}

#[test]
#[ignore = "long"]
fn a_forged_reply_to_an_internal_mqtt_request_is_ignored() {
    let mut servers = Servers::start();
    let _opened = ["a", "v"].map(|user| servers.device(0, &Hello::clean("").user(user, "p")));
    let mut private = servers.watch("V", &["private.>"]);
    let mut stream = servers.watch("V", &["$MQTT.rmsgs.t"]);
    servers.cluster.client_as(0, "v").api("STREAM.DELETE.$MQTT_rmsgs", Value::Null);
    let loaded = json!({ "message": { "seq": 1, "hdrs": BASE64.encode(STAGED.as_bytes()) } });
    let body = &loaded.to_string();

    let _connected = Way::ALL.map(|way| {
        let (device, reply) = waiting_device(&servers, &mut stream);
        way.send(&servers, Attempt { entry: 1, to: &as_release(&reply), shown: "stored", body });
        device
    });

    let (mut device, reply) = waiting_device(&servers, &mut stream);
    for (mut sender, to) in [
        (servers.leaf(0, "a", "other"), reply.clone()),
        (servers.leaf(0, "v", "own"), as_release(&reply)),
        (servers.login(0, "v"), reply),
    ] {
        sender.publish(&to, "", "", body.as_bytes());
        sender.flush();
    }
    // The request may have timed out by now, which ends the connection.
    device.send([0xc0, 0]);
    let is_acknowledged = device.packet().is_some_and(|(first, _)| first == 0x40);
    servers.expect(!is_acknowledged, "a forged reply has caused a PUBACK".to_owned());
    servers.expect(received(&mut private).is_empty(), "published in V".to_owned());
    servers.assert_no_findings();
}

#[test]
#[ignore = "long"]
fn forged_session_state_does_not_grant_another_users_permissions() {
    let mut servers = Servers::start();
    let mut private = servers.watch("A", &["private.>"]);
    let mut publisher = servers.device(0, &Hello::clean("publisher"));
    let mut forger = servers.login(0, "a");
    forger.publish("$MQTT.qos2.in.publisher.1", "", STAGED, b"");
    forger.flush();
    publisher.publish("t", 2, false, "own");
    servers.expect(received(&mut private).is_empty(), "a planted message is released".to_owned());

    let mut owner = servers.cluster.client(0);
    for id in ["created", "existing"] {
        let hash = name_hash(id, 8);
        let mut consumer = json!({
            "durable_name": format!("{hash}_c"), "deliver_subject": format!("$MQTT.sub.{id}"),
            "filter_subject": "$MQTT.msgs.>", "ack_policy": "explicit", "deliver_policy": "new",
        });
        if id == "existing" {
            owner.create_consumer("$MQTT_msgs", consumer.clone());
        } else {
            // With an inactive threshold, the consumer may have expired, so the server creates it
            // from the session record.
            consumer["inactive_threshold"] = json!(3_600_000_000_000_u64);
        }
        let record = json!({ "id": id, "subs": { "ok": 2 }, "cons": { "ok": consumer } });
        owner.publish(&format!("$MQTT.sess.{hash}"), &record.to_string());

        let mut device = servers.device(0, &Hello::new(id));
        publisher.publish("secret", 1, false, SECRET);
        publisher.publish("ok", 1, false, "public");
        let topic = device.receive().topic;
        servers.expect(topic == "ok", format!("the {id} consumer delivers {topic}"));

        // Forge a PUBREL. When the device answers it with PUBCOMP, the server would publish on the
        // forged reply subject.
        let pubrel = "NATS/1.0\r\nNmqtt-PubRel:5\r\n\r\n";
        forger.publish(&format!("$MQTT.deliver.pubrel.{hash}"), "private.reply", pubrel, b"");
        forger.flush();
        // The first PINGRESP may overtake the forged PUBREL, so drain twice.
        let packets = [device.drain(), device.drain()].concat();
        let is_sent = packets.iter().any(|(first, _)| *first == 0x62);
        servers.expect(!is_sent, "a forged PUBREL is sent".to_owned());
    }
    servers.assert_no_findings();
}

#[test]
fn a_qos_2_message_is_released_only_if_both_the_publishing_and_the_pubrel_user_may_publish() {
    let mut servers = Servers::start();
    let mut subscriber = servers.watch("A", &["private.>", "ok.>"]);
    for (author, successor) in [("edge", "a"), ("a", "edge")] {
        let login = |user: &str| servers.device(0, &Hello::new(author).user(user, "p"));
        let mut first = login(author);
        first.send(first.publish_packet("private/staged", 4, 1, &[], b"x"));
        first.expect(0x50);
        first.leave();

        let mut second = login(successor);
        second.send([0x62, 2, 0, 1]);
        second.expect(0x70);
        second.publish("ok/own", 2, false, "x");
        let got = subscriber.next_message().subject;
        servers.expect(got == "ok.own", format!("{successor} has released {got} of {author}"));
    }
    servers.assert_no_findings();
}
