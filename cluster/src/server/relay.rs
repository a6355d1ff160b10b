//! Relays local clients' requests to the other servers, and the answers back (spec 08b §11.1).
//!
//! Requests go out in the system account, with a header that identifies the client and a reply subject of this server.
//! The relay forwards answers on that subject to the client.
//!
//! The answer to a creation travels in the system account and the interest of the new stream or consumer in the
//! client's, over another connection. The answer waits here for that interest, or the client's first publish would
//! find no responders (CLUSTER.md §6).

use super::Settings;
use crate::raft::Time;
use bytes::Bytes;
use jetstream::api::subjects::PREFIX;
use jetstream::headers;
use jetstream::random::Random;
use jetstream::server::{ClientId, Incoming, Outgoing, Outside};
use serde_json::Value;
use std::collections::{BTreeMap, VecDeque};

/// How long the relay waits for an answer. Some arrive only when a restore or a move is done.
const PATIENCE: Time = Time::from_secs(120);
/// The most requests that wait for answers; beyond that the oldest is dropped.
const MAX_WAITING: usize = 65_536;

/// The longest that an answer waits for interest, and how often the relay checks.
const INTEREST_WAIT: (Time, Time) = (Time::from_millis(100), Time::from_millis(1));

/// A client that waits for an answer.
#[derive(Clone)]
struct Waiting {
    account: String,
    reply: Bytes,
    /// See [`creates`].
    creates: bool,
}

/// An answer that waits for interest in `subject`.
struct Held {
    client: Waiting,
    answer: Incoming,
    subject: String,
    until: Time,
}

/// The relayed requests that wait for answers, and the answers that wait for interest.
pub(super) struct Relay {
    /// The prefix of the relay's reply subjects.
    prefix: String,
    subject: String,
    last: u64,
    waiting: BTreeMap<u64, Waiting>,
    held: Vec<Held>,
    next_look: Time,
    /// When each request was sent.
    sent: VecDeque<(Time, u64)>,
}

impl Relay {
    pub fn new(settings: &Settings, random: &mut Random) -> Relay {
        let hash = crate::meta::nodes::peer_id(&settings.server_id);
        let mut prefix = format!("_R_.{hash}");
        random.append_name(8, &mut prefix);
        prefix.push('.');
        let subject = format!("{prefix}*");
        Relay {
            prefix,
            subject,
            last: 0,
            waiting: BTreeMap::new(),
            held: Vec::new(),
            next_look: Time::ZERO,
            sent: VecDeque::new(),
        }
    }

    /// The subject of all answers.
    pub fn subject(&self) -> &str {
        &self.subject
    }

    /// Registers a client's request, and returns the reply subject to relay it with.
    pub fn expect(&mut self, account: &str, request: &Incoming, now: Time) -> Bytes {
        if request.reply.is_empty() {
            return Bytes::new();
        }
        self.last += 1;
        let creates = creates(&request.subject);
        let (account, reply) = (account.to_owned(), request.reply.clone());
        self.waiting.insert(self.last, Waiting { account, reply, creates });
        self.sent.push_back((now, self.last));
        if self.sent.len() > MAX_WAITING
            && let Some((_, oldest)) = self.sent.pop_front()
        {
            self.waiting.remove(&oldest);
        }
        format!("{}{}", self.prefix, self.last).into()
    }

    /// Forwards an answer to its client; `false` if the message is not for the relay.
    pub fn pass_answer(&mut self, answer: &Incoming, now: Time, out: &mut dyn Outside) -> bool {
        let Some(number) = answer.subject.strip_prefix(self.prefix.as_bytes()) else {
            return false;
        };
        let number = std::str::from_utf8(number).ok().and_then(|number| number.parse().ok());
        let Some(client) = number.and_then(|number| self.waiting.get(&number)) else { return true };
        let subject = client.creates.then(|| first_subject(&answer.payload)).flatten();
        match subject.filter(|subject| !out.has_interest(&client.account, subject.as_bytes())) {
            Some(subject) => {
                let (client, answer) = (client.clone(), answer.clone());
                self.held.push(Held { client, answer, subject, until: now + INTEREST_WAIT.0 });
                self.next_look = now + INTEREST_WAIT.1;
            }
            None => deliver(client, answer, out),
        }
        true
    }

    /// When [`Relay::tick`] must next check the held answers.
    pub fn deadline(&self) -> Option<Time> {
        (!self.held.is_empty()).then_some(self.next_look)
    }

    /// Forwards held answers whose interest has arrived or whose wait is over, and drops expired requests.
    pub fn tick(&mut self, now: Time, out: &mut dyn Outside) {
        self.next_look = now + INTEREST_WAIT.1;
        self.held.retain(|Held { client, answer, subject, until }| {
            let waits = now < *until && !out.has_interest(&client.account, subject.as_bytes());
            if !waits {
                deliver(client, answer, out);
            }
            waits
        });
        while let Some((sent, number)) = self.sent.front().copied()
            && sent + PATIENCE < now
        {
            self.sent.pop_front();
            self.waiting.remove(&number);
        }
    }
}

/// A request as other servers receive it; `client` identifies the requester.
pub(super) fn outbound(message: Incoming, reply: Bytes, client: &serde_json::Value) -> Incoming {
    let mut header = parser::headers::select(&message.header, &headers::RELAYED_TO_SYSTEM);
    headers::append(&mut header, headers::REQUEST_INFO, &client.to_string());
    Incoming { header: header.into(), reply, ..message }
}

/// Sends a request to all other servers.
pub(super) fn publish(system: &str, message: &Incoming, out: &mut dyn Outside) {
    let Incoming { subject, reply, header, payload } = message;
    let message = Outgoing { reply, header, ..Outgoing::plain(subject, payload) };
    out.send(system, ClientId::API, message);
}

fn deliver(client: &Waiting, answer: &Incoming, out: &mut dyn Outside) {
    let message = Outgoing::plain(&client.reply, &answer.payload);
    out.send(&client.account, ClientId::API, Outgoing { header: &answer.header, ..message });
}

/// Whether a request makes a server subscribe: it creates or updates a stream or consumer, or starts a restore.
fn creates(subject: &[u8]) -> bool {
    let verbs = [
        "STREAM.CREATE.",
        "STREAM.UPDATE.",
        "STREAM.RESTORE.",
        "CONSUMER.CREATE.",
        "CONSUMER.DURABLE.",
    ];
    let call = subject.strip_prefix(PREFIX.as_bytes()).unwrap_or_default();
    verbs.iter().any(|verb| call.starts_with(verb.as_bytes()))
}

/// A subject that the client may publish to as soon as it has the answer to such a request.
fn first_subject(info: &[u8]) -> Option<String> {
    let info: Value = serde_json::from_slice(info).ok()?;
    if let Some(chunks) = info.get("deliver_subject").and_then(Value::as_str) {
        return Some(chunks.to_owned());
    }
    let config = info.get("config")?;
    if let Some(stream) = info.get("stream_name").and_then(Value::as_str) {
        let name =
            info.get("name")?.as_str().filter(|_| config.get("deliver_subject").is_none())?;
        return Some(format!("{PREFIX}CONSUMER.MSG.NEXT.{stream}.{name}"));
    }
    // The leader subscribes to the subjects in their order.
    let subject = config.get("subjects")?.as_array()?.last()?.as_str()?;
    let literal = |token| if matches!(token, "*" | ">") { "_" } else { token };
    Some(subject.split('.').map(literal).collect::<Vec<_>>().join("."))
}

#[cfg(test)]
mod tests {
    use super::*;
    use jetstream::api::responses::RestoreStarted;

    #[test]
    fn the_answer_to_a_restore_waits_for_interest_in_its_chunks() {
        let chunks = "$JS.SNAPSHOT.RESTORE.S.x";
        let answer = serde_json::to_vec(&RestoreStarted { deliver_subject: chunks.to_owned() });
        assert!(creates(b"$JS.API.STREAM.RESTORE.S") && !creates(b"$JS.API.STREAM.INFO.S"));
        assert_eq!(first_subject(&answer.expect("JSON")).as_deref(), Some(chunks));
    }
}
