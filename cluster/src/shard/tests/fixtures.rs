//! Values for the unit tests of single parts, which need no cluster.

use crate::meta::assignment::{Requester, StreamAssignment};
use crate::meta::group::Group;
use crate::raft::Time;
use jetstream::config::StreamConfig;
use jetstream::util::time::DateTime;

pub fn ms(millis: u64) -> Time {
    Time::from_millis(millis)
}

/// The assignment of a stream in the account `A`.
pub fn stream(name: &str) -> StreamAssignment {
    let client = Requester { account: "A".to_owned(), ..Requester::default() };
    let config = StreamConfig { name: name.to_owned(), ..StreamConfig::default() };
    StreamAssignment::new(client, DateTime::ZERO, config, Group::default(), String::new())
}
