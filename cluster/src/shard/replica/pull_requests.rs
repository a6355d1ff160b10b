//! Pull requests across a change of a consumer's leader.
//!
//! A leader that steps down passes its requests on. One that dies cannot, so its followers keep the
//! reply subjects, and the next leader ends them with `409 Leadership Change`. The Go server
//! writes each request into the consumer's log. Here the leader sends the list of open requests as
//! a plain message, so that an idle consumer writes nothing to the disk:
//!
//! ```text
//! $JSC.PULLS.<peer id of the follower>:  group name · for each request: ' ' reply subject
//! ```
//!
//! Invariant: a request waits no longer than one interval to be shared, however many follow it.

use crate::raft::Time;
use crate::raft::types::PeerId;
use crate::shard::ClusterContext;
use bytes::Bytes;
use jetstream::shard::{GroupId, Outgoing};
use std::collections::BTreeSet;

/// The subject prefix of these messages.
pub(crate) const PREFIX: &str = "$JSC.PULLS.";
/// The least time between two lists of a consumer. Requests that are served sooner are never
/// shared.
const INTERVAL: Time = Time::from_millis(50);
/// Requests of one consumer that a follower keeps.
pub(crate) const MAX_KEPT: usize = 4_096;

/// The subject on which a server gets the lists.
pub(crate) fn subject(peer: PeerId) -> String {
    format!("{PREFIX}{peer}")
}

/// The consumers whose followers are to be told of new pull requests, and when.
#[derive(Default)]
pub(super) struct NewPulls {
    groups: BTreeSet<GroupId>,
    due: Time,
}

impl NewPulls {
    /// Records that a consumer led by this server has received a pull request.
    pub(super) fn record(&mut self, id: GroupId, now: Time) {
        if self.groups.is_empty() {
            self.due = now + INTERVAL;
        }
        self.groups.insert(id);
    }

    pub(super) fn deadline(&self) -> Option<Time> {
        (!self.groups.is_empty()).then_some(self.due)
    }

    /// Takes the consumers whose lists are to be sent now.
    pub(super) fn take_due(&mut self, now: Time) -> BTreeSet<GroupId> {
        if now < self.due { BTreeSet::new() } else { std::mem::take(&mut self.groups) }
    }
}

/// Replaces the requests that the followers of a consumer keep. A leader that ends its requests
/// itself sends none, so that its successor does not end them again.
pub(crate) fn send(id: GroupId, group: &str, replies: &[Bytes], cx: &mut ClusterContext<'_>) {
    let Some(raft) = cx.groups.raft(id) else { return };
    let mut list = group.as_bytes().to_vec();
    for reply in replies.iter().take(MAX_KEPT) {
        list.push(b' ');
        list.extend_from_slice(reply);
    }
    for peer in raft.members().peers.iter().filter(|peer| **peer != cx.own) {
        let subject = subject(*peer);
        let message = Outgoing::plain(subject.as_bytes(), &list);
        cx.out.send(&cx.settings.system_account, id.client(), message);
    }
}

/// The group's name and the reply subjects in a leader's list.
pub(super) fn decode(list: &[u8]) -> Option<(&str, Vec<Bytes>)> {
    let mut parts = list.split(|byte| *byte == b' ');
    let group = std::str::from_utf8(parts.next()?).ok()?;
    Some((group, parts.take(MAX_KEPT).map(Bytes::copy_from_slice).collect()))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn later_requests_do_not_postpone_a_list() {
        let mut pulls = NewPulls::default();
        pulls.record(GroupId::new(1), Time::ZERO);
        pulls.record(GroupId::new(2), INTERVAL / 2);
        assert!(pulls.take_due(INTERVAL / 2).is_empty());
        assert_eq!((pulls.take_due(INTERVAL).len(), pulls.deadline()), (2, None));
    }

    #[test]
    fn a_follower_keeps_a_bounded_part_of_a_list() {
        assert_eq!(decode(b"G a b"), Some(("G", vec!["a".into(), "b".into()])));
        assert_eq!(decode(b"\xff a"), None);
        let long = format!("G{}", " r".repeat(MAX_KEPT + 1));
        assert_eq!(decode(long.as_bytes()).map(|(_, replies)| replies.len()), Some(MAX_KEPT));
    }
}
