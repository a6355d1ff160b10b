//! The NATS clients: one connection for each server and user, opened on demand.

use crate::socket::Socket;
use std::collections::BTreeMap;
use std::net::SocketAddr;
use swarm::{Message, Subscription};

/// A server's client port, and a user.
pub type Client = (SocketAddr, &'static str);

#[derive(Default)]
pub struct Clients {
    sockets: BTreeMap<Client, Socket>,
    inboxes: BTreeMap<Subscription, Inbox>,
    subscriptions: usize,
}

struct Inbox {
    /// `None` once the connection has ended.
    client: Option<Client>,
    messages: Vec<Message>,
}

impl Clients {
    /// Returns whether there is a connection.
    fn send(&mut self, client: Client, bytes: &[u8]) -> bool {
        let (address, user) = client;
        if !self.sockets.contains_key(&client)
            && let Some(mut socket) = Socket::open(address)
        {
            let options = r#""pass":"p","verbose":false,"headers":true,"no_responders":true"#;
            socket.send(format!("CONNECT {{\"user\":\"{user}\",{options}}}\r\n").as_bytes());
            self.sockets.insert(client, socket);
        }
        self.sockets.get_mut(&client).map(|socket| socket.send(bytes)).is_some()
    }

    pub fn subscribe(&mut self, client: Client, subject: &str) -> Subscription {
        self.subscriptions += 1;
        let sid = self.subscriptions;
        let is_connected = self.send(client, format!("SUB {subject} {sid}\r\n").as_bytes());
        let inbox = Inbox { client: is_connected.then_some(client), messages: Vec::new() };
        self.inboxes.insert(Subscription(sid), inbox);
        Subscription(sid)
    }

    pub fn unsubscribe(&mut self, subscription: Subscription) {
        if let Some(client) = self.inboxes.remove(&subscription).and_then(|inbox| inbox.client) {
            self.send(client, format!("UNSUB {}\r\n", subscription.0).as_bytes());
        }
    }

    pub fn receive(&mut self, subscription: Subscription) -> Option<Vec<Message>> {
        let inbox = self.inboxes.get_mut(&subscription)?;
        let has_ended = inbox.client.is_none() && inbox.messages.is_empty();
        (!has_ended).then(|| std::mem::take(&mut inbox.messages))
    }

    pub fn publish(&mut self, client: Client, message: &Message) {
        let Message { subject, reply, header, payload } = message;
        let size = header.len() + payload.len();
        let start = match header.len() {
            0 => format!("PUB {subject} {reply} {size}\r\n"),
            header_size => format!("HPUB {subject} {reply} {header_size} {size}\r\n{header}"),
        };
        self.send(client, &[start.as_bytes(), payload, b"\r\n"].concat());
    }

    pub fn sockets(&self) -> impl Iterator<Item = &Socket> {
        self.sockets.values()
    }

    /// Reads all connections. Returns the errors that the servers have sent.
    pub fn exchange(&mut self) -> Vec<String> {
        let mut errors = Vec::new();
        for (client, socket) in &mut self.sockets {
            socket.exchange();
            while let Some((line, body)) = take_command(&mut socket.input) {
                let words: Vec<&str> = line.split_whitespace().collect();
                let (subject, sid, reply, header_size) = match words[..] {
                    ["MSG", subject, sid, _] => (subject, sid, "", "0"),
                    ["MSG", subject, sid, reply, _] => (subject, sid, reply, "0"),
                    ["HMSG", subject, sid, header, _] => (subject, sid, "", header),
                    ["HMSG", subject, sid, reply, header, _] => (subject, sid, reply, header),
                    ["PING"] => {
                        socket.send(b"PONG\r\n");
                        continue;
                    }
                    ["INFO", ..] => continue,
                    ["-ERR", ..] => {
                        errors.push(format!("{client:?}: {line}"));
                        continue;
                    }
                    _ => panic!("a server has sent {line:?}"),
                };
                let (header, payload) = body.split_at(header_size.parse().expect(&line));
                if let Some(inbox) = self.inboxes.get_mut(&Subscription(sid.parse().expect(&line)))
                {
                    inbox.messages.push(Message {
                        subject: subject.to_owned(),
                        reply: reply.to_owned(),
                        header: String::from_utf8_lossy(header).into_owned(),
                        payload: payload.to_vec(),
                    });
                }
            }
        }

        self.sockets.retain(|_, socket| !socket.has_ended);
        for inbox in self.inboxes.values_mut() {
            inbox.client.take_if(|client| !self.sockets.contains_key(client));
        }
        errors
    }
}

/// Takes a complete line from the input, together with its message.
fn take_command(input: &mut Vec<u8>) -> Option<(String, Vec<u8>)> {
    let start = memchr::memchr(b'\n', input)? + 1;
    let line = String::from_utf8_lossy(&input[..start]).trim_end().to_owned();
    let (mut body, mut end) = (Vec::new(), start);
    if line.starts_with("MSG ") || line.starts_with("HMSG ") {
        let size: usize = line.rsplit(' ').next().and_then(|it| it.parse().ok()).expect(&line);
        end += size + 2;
        body = input.get(start..end)?[..size].to_vec();
    }
    input.drain(..end);
    Some((line, body))
}
