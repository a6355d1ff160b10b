//! What the swarm needs from the servers under test, whether simulated or real.

use crate::mqtt::MqttPorts;
use crate::{Fault, Time};
use serde_json::Value;
use std::collections::BTreeMap;
use std::time::Duration;

/// The account of a client.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Account {
    /// The account that has the streams.
    Application,
    /// The system account.
    System,
}

/// Identifies a subscription of a client.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct Subscription(pub usize);

/// A message as a client sends or receives it.
#[derive(Clone, Debug, Default)]
pub struct Message {
    /// The subject.
    pub subject: String,
    /// The reply subject, or empty.
    pub reply: String,
    /// The header block, from `NATS/1.0` to its blank line, or empty.
    pub header: String,
    /// The payload.
    pub payload: Vec<u8>,
}

impl Message {
    pub(crate) fn new(subject: &str, payload: impl Into<Vec<u8>>) -> Message {
        Message { subject: subject.to_owned(), payload: payload.into(), ..Message::default() }
    }

    /// The status code in the first line of the header block.
    pub(crate) fn status(&self) -> Option<u16> {
        self.header.strip_prefix("NATS/1.0 ")?.get(..3)?.parse().ok()
    }

    pub(crate) fn header_value(&self, name: &str) -> Option<&str> {
        self.header
            .lines()
            .find_map(|line| Some(line.strip_prefix(name)?.strip_prefix(':')?.trim()))
    }
}

/// A message in the store of a replica.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct StoredMessage {
    /// The subject.
    pub subject: String,
    /// The header block, or empty.
    pub header: String,
    /// The payload.
    pub payload: Vec<u8>,
    /// The timestamp.
    pub time: Time,
}

/// Everything that one replica of a stream holds.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Content {
    /// The last sequence that the stream has used.
    pub last_sequence: u64,
    /// The messages by sequence.
    pub messages: BTreeMap<u64, StoredMessage>,
}

/// The numbers of one replica of a stream.
#[derive(Clone, Copy, Debug, Default)]
pub struct State {
    /// The number of messages.
    pub messages: u64,
    /// What the messages count towards `max_bytes`.
    pub bytes: u64,
    /// The sequence of the first message.
    pub first_sequence: u64,
    /// The last sequence that the stream has used.
    pub last_sequence: u64,
}

/// An entry of a server's list of problems.
#[derive(Clone, Debug)]
pub struct Problem {
    /// The name of the kind, as in `docs/runbook.md`.
    pub kind: &'static str,
    /// The affected stream, or empty.
    pub stream: String,
    /// The affected consumer, or empty.
    pub consumer: String,
    /// The explanation.
    pub cause: String,
    /// Whether a recovery of the stream is known to have found bytes that are not a record.
    pub has_invalid_bytes: bool,
}

/// Servers named `s0`, `s1` and so on, each with its name as a tag, and clients of those servers.
pub trait Deployment {
    /// The current time.
    fn now(&self) -> Time;
    /// Whether any server may be slow at any time, also without a fault.
    fn has_real_time(&self) -> bool {
        false
    }
    /// Whether the servers are Go servers, which differ as `docs/differences.md` says.
    fn is_go(&self) -> bool {
        false
    }
    /// The MQTT ports, if the servers have any.
    fn mqtt(&mut self) -> Option<&mut dyn MqttPorts> {
        None
    }
    /// Lets the servers work for a while.
    fn advance(&mut self, duration: Duration);
    /// Adds a line to the log of the run.
    fn note(&mut self, line: &str);

    /// Whether a server runs and is not paused.
    fn accepts_clients(&self, server: usize) -> bool;
    /// Subscribes on a server that accepts clients. The subscription ends when the server stops.
    fn subscribe(&mut self, server: usize, account: Account, subject: &str) -> Subscription;
    /// Ends a subscription, unless the subscription has already ended.
    fn unsubscribe(&mut self, subscription: Subscription);
    /// Takes the messages that have arrived. Returns `None` once the subscription has ended.
    fn receive(&mut self, subscription: Subscription) -> Option<Vec<Message>>;
    /// Publishes on a server. The message is lost if the server does not run.
    fn publish(&mut self, server: usize, account: Account, message: Message);

    /// Begins a fault on a server that has no other fault. Faults of files hit `stream`, and
    /// `choice` selects the file, the byte or the disk call.
    fn begin_fault(&mut self, server: usize, fault: Fault, stream: &str, choice: u64);
    /// Ends a fault, and starts the server if the fault has stopped the server.
    fn end_fault(&mut self, server: usize, fault: Fault);
    /// Whether a server asks its operator for a restart.
    fn needs_restart(&self, server: usize) -> bool;
    /// Whether a server has logged a failed write of a stream's store, but has neither stopped the
    /// stream nor restarted since.
    fn has_only_logged_write_error(&self, _stream: &str) -> bool {
        false
    }

    /// The leader of a stream (`A`), a consumer (`A.c`) or the meta group (`meta`).
    fn leader(&mut self, asset: &str) -> Option<usize>;
    /// Why `/healthz` of a server fails.
    fn health_problem(&mut self, server: usize) -> Option<String>;
    /// The list of problems of a running server.
    fn problems(&mut self, server: usize) -> Vec<Problem>;
    /// The numbers of a stream's replica, if the server runs and has a replica. Reads no message.
    fn state(&mut self, server: usize, stream: &str) -> Option<State>;
    /// Reads the replica of a stream on a running server; `Ok(None)` if the server has no replica.
    fn content(&mut self, server: usize, stream: &str) -> Result<Option<Content>, String>;
    /// Compares all messages of a stream's replicas, if `content` cannot read a follower. This may
    /// move the stream's leader, so the runner calls it only after the last check.
    fn compare_replicas(&mut self, _stream: &str) -> Result<(), String> {
        Ok(())
    }
    /// The infos of a stream's consumers in `/jsz` of a running server, followers included. A
    /// deployment that returns none leaves the replicas of consumers uncompared.
    fn consumer_infos(&mut self, _server: usize, _stream: &str) -> Vec<Value> {
        Vec::new()
    }
    /// The files of streams, consumers and their RAFT logs on a server.
    fn asset_files(&mut self, server: usize) -> Vec<String>;
}
