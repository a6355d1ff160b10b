//! Values for the unit tests of single parts, which need no cluster.

use cluster_meta::assignment::{Requester, StreamAssignment};
use cluster_meta::group::Group;
use cluster_raft::storage::LogOptions;
use cluster_raft::types::{PeerId, PeerState};
use jetstream::shard::{ClientId, Delivery, Host, Level, Target, Watcher};
use jetstream_api::config::{StorageType, StreamConfig};
use jetstream_api::message::Outgoing;
use jetstream_disk::SimDisk;
use jetstream_store::RandomSource;
use jetstream_util::time::DateTime;
use jetstream_util::time::Time;
use std::sync::Arc;

pub(crate) fn ms(millis: u64) -> Time {
    Time::from_millis(millis)
}

/// The assignment of a stream in the account `A`.
pub(crate) fn stream(name: &str) -> StreamAssignment {
    let client = Requester { account: "A".to_owned(), ..Requester::default() };
    let config = StreamConfig { name: name.to_owned(), ..StreamConfig::default() };
    StreamAssignment::new(client, DateTime::ZERO, config, Group::default(), String::new())
}

/// A new log at `/<name>` on a disk of its own.
pub(crate) fn log_options(name: &str) -> LogOptions {
    LogOptions {
        disk: Arc::new(SimDisk::new(1)),
        dir: format!("/{name}").into(),
        group: name.to_owned(),
        storage: StorageType::File,
        keys: None,
        metadata: Default::default(),
        secrets: Arc::new(|| Box::new(Zeros)),
        bootstrap: Some(PeerState::expecting(1, &[PeerId([1; 8])])),
        was_member: false,
        memory: Default::default(),
    }
}

pub(crate) struct Zeros;

impl RandomSource for Zeros {
    fn fill(&mut self, buffer: &mut [u8]) {
        buffer.fill(0);
    }
}

/// A host that only records, for one subscriber.
#[derive(Default)]
pub(crate) struct Recorder {
    /// Each as `<account> <subject>`.
    pub subscriptions: Vec<String>,
    pub log: Vec<String>,
}

impl Host for Recorder {
    fn send(&mut self, _: &str, _: ClientId, _: Outgoing<'_>) -> bool {
        true
    }

    fn send_system(&mut self, _: &str, _: &[u8]) {}

    fn has_interest(&self, _: &str, _: &[u8]) -> bool {
        false
    }

    fn subscribe(&mut self, account: &str, _: ClientId, subject: &str, _: Option<&str>, _: Target) {
        self.subscriptions.push(format!("{account} {subject}"));
    }

    fn unsubscribe(&mut self, account: &str, subject: &str, _: Target) {
        self.subscriptions.retain(|it| *it != format!("{account} {subject}"));
    }

    fn unsubscribe_all(&mut self, _: Target) {
        self.subscriptions.clear();
    }

    fn watch(&mut self, _: &str, _: Option<Delivery<'_>>, _: Watcher) -> bool {
        false
    }

    fn log(&mut self, _: Level, text: &str) {
        self.log.push(text.to_owned());
    }
}
