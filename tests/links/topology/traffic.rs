//! The clients of a script. `A/user` says where and as whom one connects; a user may be a bearer
//! token.
//!
//! | Command | Meaning |
//! |---|---|
//! | `sub s A/user subject [queue] [*3]` | the client `s` subscribes, once or that often; `-` for where it is |
//! | `unsub s`, `close s` | it ends its latest subscription, or its connection |
//! | `pub A/user subject => s t:other u|v w+x` | who gets such messages, see below |
//! | `size 2000` | pads the messages of `pub` to that many bytes from now on |
//! | `ask A/user subject => s|t` | one of these gets each request, and its reply arrives once |
//! | `request A/user subject [body] => checks` | the reply passes these checks, see [`json`] |
//! | `store A/user subject body => checks` | the same for a publish to a stream, which is sent only once |
//! | `event s checks` | the client gets a message that passes them |
//! | `trace A/user subject => events` | the trace of such a message, see [`summary`]; `;` is between servers |
//!
//! After the arrow of `pub`, each word describes one delivery of every message, and no other client
//! may get the message. `s` means a delivery to `s`, `t:other` to `t` under another subject, and
//! `u|v` to either `u` or `v`. With `w+x`, each client must get a fair share, and with `y+z@90` the
//! last client must get about 90 %. Interest takes time to propagate, so batches are published
//! until one batch arrives exactly as described. A message of that batch that arrives later fails
//! the test. A `+` before the subject adds a header.

use super::{eventually, json, split};
use serde_json::Value;
use std::collections::{BTreeMap, BTreeSet};
use std::time::{Duration, Instant};
use support::{DEADLINE, Server, Wire};

const HEADER: &str = "NATS/1.0\r\nK: v\r\n\r\n";

struct Client {
    wire: Wire,
    server: String,
    subscriptions: usize,
    received: Vec<Message>,
}

#[derive(Debug)]
struct Message {
    subject: String,
    reply: String,
    header: String,
    body: String,
}

/// All clients, by name; those that only publish are named by their place.
#[derive(Default)]
pub struct Clients {
    all: BTreeMap<String, Client>,
    batches: usize,
    size: usize,
    /// The bodies of batches that have arrived completely.
    complete: BTreeSet<String>,
}

/// Returns the server that a place (`A/user`) names, and the CONNECT fields that log its user in.
pub fn login(place: &str) -> (&str, String) {
    match place.split_once('/') {
        None => (place, String::new()),
        Some((server, token)) if token.starts_with("eyJ") => {
            (server, format!(r#","jwt":"{token}""#))
        }
        Some((server, user)) => (server, format!(r#","user":"{user}","pass":"p""#)),
    }
}

impl Client {
    /// Reads everything that the server has sent so far.
    fn poll(&mut self) {
        self.wire.send("PING\r\n");
        loop {
            let line = self.wire.line();
            let words: Vec<&str> = line.split(' ').collect();
            let sizes = match words[0] {
                "PONG" => return,
                "MSG" => 1,
                "HMSG" => 2,
                _ => continue,
            };
            let number = |back: usize| words[words.len() - back].parse::<usize>().expect("a size");
            let payload = self.wire.bytes(number(1) + 2);
            let (header, body) =
                payload[..number(1)].split_at(if sizes == 2 { number(2) } else { 0 });
            let text = |bytes| String::from_utf8_lossy(bytes).into_owned();
            let reply = if words.len() > 3 + sizes { words[3] } else { "" };
            let (subject, reply) = (words[1].to_owned(), reply.to_owned());
            self.received.push(Message { subject, reply, header: text(header), body: text(body) });
        }
    }

    fn take(&mut self, wanted: impl Fn(&Message) -> bool) -> Vec<Message> {
        self.poll();
        self.received.extract_if(.., |message| wanted(message)).collect()
    }
}

/// Builds a PUB, or an HPUB if there is a header. `subjects` is the subject, optionally followed by
/// a reply subject.
fn publication(subjects: &str, header: &str, body: &str) -> String {
    match header.len() {
        0 => format!("PUB {subjects} {}\r\n{body}\r\n", body.len()),
        size => format!("HPUB {subjects} {size} {}\r\n{header}{body}\r\n", size + body.len()),
    }
}

/// Polls until `is_done`, for at most `limiter`, and increases that limit for the next call.
fn for_a_while(limiter: &mut Duration, mut is_done: impl FnMut() -> bool) {
    let until = Instant::now() + *limiter;
    *limiter = (*limiter * 3 / 2).min(Duration::from_secs(3));
    while !is_done() && Instant::now() < until {
        std::thread::sleep(Duration::from_millis(3));
    }
}

const FIRST_TIMEOUT: Duration = Duration::from_millis(30);

impl Clients {
    /// Carries out one command.
    pub fn command(&mut self, servers: &BTreeMap<String, Server>, word: &str, rest: &str) {
        let (name, rest) = split(rest);
        let (what, expected) = rest.rsplit_once("=>").unwrap_or((rest, ""));
        let (what, expected) = (what.trim(), expected.trim());
        if !self.all.contains_key(name) {
            let (server, login) = login(if word == "sub" { split(rest).0 } else { name });
            let label = name.split('/').next().unwrap_or_default();
            let wire =
                servers[server].client(&format!(r#""headers":true,"name":"{label}"{login}"#));
            let client = Client { wire, server: server.into(), subscriptions: 0, received: vec![] };
            self.all.insert(name.to_owned(), client);
        }
        let client = self.client(name);
        match word {
            "sub" => {
                let subject = split(rest).1;
                let times = subject.rsplit_once(" *").and_then(|(s, n)| Some((s, n.parse().ok()?)));
                let (subject, times) = times.unwrap_or((subject, 1));
                for _ in 0..times {
                    client.subscriptions += 1;
                    client.wire.send(format!("SUB {subject} {}\r\n", client.subscriptions));
                }
                client.poll();
            }
            "unsub" => {
                client.wire.send(format!("UNSUB {}\r\n", client.subscriptions));
                client.subscriptions -= 1;
                client.poll();
            }
            "close" => drop(self.all.remove(name)),
            "pub" => self.publish(name, what, expected),
            "ask" => self.ask(name, what, expected),
            "request" => {
                let mut limiter = FIRST_TIMEOUT * 8;
                eventually(|| self.request(name, what, expected, &mut limiter));
            }
            "store" => self.request(name, what, expected, &mut { DEADLINE }).expect("an ack"),
            "event" => eventually(|| {
                client.poll();
                let mut outcome = Err("no message".to_owned());
                while outcome.is_err() && !client.received.is_empty() {
                    outcome = json::check(&document(&client.received.remove(0)), rest);
                    println!("    {outcome:?}");
                }
                outcome
            }),
            "trace" => self.trace(name, what, expected),
            _ => panic!("what is {word:?}?"),
        }
    }

    fn client(&mut self, name: &str) -> &mut Client {
        self.all.get_mut(name).unwrap_or_else(|| panic!("who is {name}?"))
    }

    /// Pads published messages to that many bytes.
    pub fn set_size(&mut self, bytes: usize) {
        self.size = bytes;
    }

    /// A text that no other message has.
    fn unique(&mut self) -> String {
        self.batches += 1;
        format!("batch-{}", self.batches)
    }

    /// Closes the clients of a server that ends.
    pub fn forget_server(&mut self, server: &str) {
        self.all.retain(|_, client| client.server != server);
    }

    /// Fails if a message has arrived after its batch was complete.
    pub fn check_strays(&mut self) {
        for (name, client) in self.all.iter_mut().filter(|(_, client)| client.subscriptions > 0) {
            let strays = client.take(|message| self.complete.contains(&message.body));
            assert!(strays.is_empty(), "{name} got {} more: {:?}", strays.len(), strays[0]);
        }
    }

    fn publish(&mut self, from: &str, subject: &str, expected: &str) {
        let (header, subject) = subject.strip_prefix('+').map_or(("", subject), |s| (HEADER, s));
        let count = if expected.contains('+') { 300 } else { 8 };
        let deliveries = count * expected.split_whitespace().count();
        let mut limiter = FIRST_TIMEOUT;
        let body = eventually(|| {
            let mut body = self.unique();
            body += &"x".repeat(self.size.saturating_sub(body.len()));
            self.client(from).wire.send(publication(subject, header, &body).repeat(count));
            self.client(from).poll();
            let mut got: Vec<(String, Message)> = Vec::new();
            let mut collect = || {
                for (name, client) in self.all.iter_mut().filter(|(_, c)| c.subscriptions > 0) {
                    let taken = client.take(|message| message.body == body);
                    got.extend(taken.into_iter().map(|message| (name.clone(), message)));
                }
                got.len() >= deliveries
            };
            for_a_while(&mut limiter, &mut collect);
            collect();
            if let Some((name, wrong)) =
                got.iter().find(|(_, got)| !got.header.contains(header.trim_end()))
            {
                panic!("{name} got {wrong:?}");
            }
            compare(&got, count, expected).map(|()| body)
        });
        self.complete.insert(body);
    }

    /// Gateways connect one direction at a time, so requests are retried until the return path
    /// exists. Later requests are not retried, because the subscription to the reply must not
    /// arrive after its request.
    fn ask(&mut self, from: &str, subject: &str, expected: &str) {
        self.publish(from, subject, expected);
        let first = split(expected).0.split(['|', '+']);
        let responders: Vec<&str> =
            first.map(|name| name.split([':', '@']).next().unwrap_or(name)).collect();
        let mut limiter = FIRST_TIMEOUT * 8;
        eventually(|| self.exchange(from, subject, &responders, &mut limiter));
        for _ in 0..4 {
            self.exchange(from, subject, &responders, &mut { DEADLINE }).expect("an answer");
        }
    }

    /// Sends one request, lets the responder answer it, and checks that the reply arrives once.
    fn exchange(
        &mut self,
        from: &str,
        subject: &str,
        responders: &[&str],
        limiter: &mut Duration,
    ) -> Result<(), String> {
        let (question, response) = (self.unique(), self.unique());
        let inbox = format!("_INBOX.{question}");
        let request = publication(&format!("{subject} {inbox}"), "", &question);
        self.client(from).wire.send(format!("SUB {inbox} {question}\r\n{request}"));
        let mut responses = Vec::new();
        for_a_while(limiter, || {
            for name in responders {
                let responder = self.client(name);
                for request in responder.take(|message| message.body == question) {
                    assert!(!request.reply.starts_with("_GR_"), "{request:?}");
                    responder.wire.send(publication(&request.reply, "", &response));
                }
            }
            responses = self.client(from).take(|message| message.body == response);
            !responses.is_empty()
        });
        if responses.is_empty() {
            return Err(format!("no answer to {question}"));
        }
        responses.extend(self.client(from).take(|message| message.body == response));
        assert_eq!(responses.len(), 1, "{responses:?}");
        Ok(())
    }

    fn request(
        &mut self,
        from: &str,
        what: &str,
        checks: &str,
        limiter: &mut Duration,
    ) -> Result<(), String> {
        let (subject, body) = split(what);
        let inbox = format!("_INBOX.{}", self.unique());
        let client = self.client(from);
        let request = publication(&format!("{subject} {inbox}"), "", body);
        client.wire.send(format!("SUB {inbox} {inbox}\r\n{request}"));
        let mut outcome = Err("no answer".to_owned());
        let mut responses = Vec::new();
        for_a_while(limiter, || {
            responses.extend(client.take(|message| message.subject == inbox).iter().map(document));
            // Checks that begin with `*` or `[` apply to the list of all servers' replies.
            let several = checks.starts_with(['*', '[']);
            let found =
                if several { Some(responses.clone().into()) } else { responses.first().cloned() };
            if let Some(found) = &found {
                outcome = json::check(found, checks);
            }
            outcome.is_ok() || (!several && found.is_some())
        });
        outcome
    }

    fn trace(&mut self, from: &str, subject: &str, expected: &str) {
        let mut wanted: Vec<&str> = expected.split(';').map(str::trim).collect();
        wanted.sort_unstable();
        let mut limiter = FIRST_TIMEOUT * 2;
        self.client(from).wire.send("SUB traces.> traces\r\n");
        for only in ["Nats-Trace-Only: true\r\n", ""] {
            eventually(|| {
                let body = self.unique();
                let inbox = format!("traces.{body}");
                let header = format!("NATS/1.0\r\nNats-Trace-Dest: {inbox}\r\n{only}\r\n");
                let client = self.client(from);
                client.wire.send(publication(subject, &header, &body));
                let mut found = Vec::new();
                for_a_while(&mut limiter, || {
                    let events = client.take(|message| message.subject == inbox);
                    found.extend(events.iter().map(|event| summary(&document(event))));
                    found.len() >= wanted.len()
                });
                found.sort();
                if !only.is_empty() {
                    self.complete.insert(body);
                }
                super::differs(&found.join("; "), &wanted.join("; "))
            });
        }
    }
}

/// Returns the body of a message as JSON, with the subject as `_subject` and the header as
/// `_header`. A body that is not an object is stored in `_body`.
fn document(message: &Message) -> Value {
    let parsed = serde_json::from_str(&message.body).ok().filter(Value::is_object);
    let mut document = parsed.unwrap_or_else(|| serde_json::json!({ "_body": message.body }));
    document["_subject"] = message.subject.as_str().into();
    document["_header"] = message.header.as_str().into();
    document
}

/// Whether `count` messages have arrived as `expected` says.
fn compare(got: &[(String, Message)], count: usize, expected: &str) -> Result<(), String> {
    let mut left: BTreeMap<&str, usize> = BTreeMap::new();
    got.iter().for_each(|(name, _)| *left.entry(name).or_default() += 1);
    let wrong = Err(format!("of {count} messages: {left:?}"));
    for word in expected.split_whitespace() {
        let (word, percent) = word.split_once('@').unwrap_or((word, ""));
        let (names, subject) = word.split_once(':').unwrap_or((word, ""));
        let mut shares = Vec::new();
        for name in names.split(['|', '+']) {
            let has = left.entry(name).or_default();
            shares.push((*has).min(count - shares.iter().sum::<usize>()));
            *has -= shares[shares.len() - 1];
            let is_other = |(to, got): &&(String, Message)| to == name && got.subject != subject;
            if !subject.is_empty()
                && let Some(other) = got.iter().find(is_other)
            {
                return Err(format!("{other:?}"));
            }
        }
        let last = shares[shares.len() - 1] * 100 / count;
        let is_fair = match percent.parse::<usize>() {
            Ok(percent) => last.abs_diff(percent) <= 7,
            Err(_) => shares.iter().all(|share| *share * 3 * shares.len() >= count),
        };
        if shares.iter().sum::<usize>() != count || (names.contains('+') && !is_fair) {
            return wrong;
        }
    }
    if left.values().all(|left| *left == 0) { Ok(()) } else { wrong }
}

/// Summarises a trace event. The summary begins with the server's name. `<` marks where the message
/// came from. The entries `>` (a destination, or `!` if there was an error), `map:`, `stream:` and
/// `service:` follow in alphabetical order. `#` is followed by the number of links that the message
/// has crossed.
fn summary(trace: &Value) -> String {
    let mut words = Vec::new();
    for event in json::select(trace, "events.*") {
        let field = |key: &str| json::text(&event[key]);
        let kind = ["", "route:", "gateway:", "", "leaf:"]
            .get(event["kind"].as_u64().unwrap_or(0) as usize);
        let peer = format!("{}{}", kind.unwrap_or(&""), field("name"));
        let mark = |sign: &str, key: &str| {
            if field(key).is_empty() { String::new() } else { sign.to_owned() }
        };
        words.push(match field("type").as_str() {
            "in" => format!("<{peer}"),
            "eg" => {
                format!(">{peer}{}{}", mark("/", "queue") + &field("queue"), mark("!", "error"))
            }
            "sm" => format!("map:{}", field("to")),
            "se" => format!("stream:{}:{}", field("acc"), field("to")),
            "si" => format!("service:{}:{}", field("acc"), field("to")),
            other => other.to_owned(),
        });
    }
    words.sort();
    let hop = json::text(&trace["request"]["header"]["Nats-Trace-Hop"][0]);
    let depth = if hop.is_empty() { String::new() } else { format!("#{}", hop.split('.').count()) };
    format!("{}{depth} {}", json::text(&trace["server"]["name"]), words.join(" "))
}
