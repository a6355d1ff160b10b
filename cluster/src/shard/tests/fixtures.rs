//! Values for the unit tests of single parts, which need no cluster.

use crate::meta::assignment::{Requester, StreamAssignment};
use crate::meta::group::Group;
use jetstream::shard::{ClientId, Delivery, Host, Level, Target, Watcher};
use jetstream_api::config::StreamConfig;
use jetstream_api::message::Outgoing;
use jetstream_util::time::DateTime;
use jetstream_util::time::Time;

pub(crate) fn ms(millis: u64) -> Time {
    Time::from_millis(millis)
}

/// The assignment of a stream in the account `A`.
pub(crate) fn stream(name: &str) -> StreamAssignment {
    let client = Requester { account: "A".to_owned(), ..Requester::default() };
    let config = StreamConfig { name: name.to_owned(), ..StreamConfig::default() };
    StreamAssignment::new(client, DateTime::ZERO, config, Group::default(), String::new())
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
