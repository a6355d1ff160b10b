//! Handles pull requests across a change of a consumer's leader.
//!
//! A leader that steps down ends its pull requests with `409 Leadership Change`. A leader that
//! crashes cannot do so. The followers therefore keep the reply subjects, and the next leader ends
//! the requests. The status makes a request's [owner](jetstream_api::consumer::pull_owner::PullOwner) resend the
//! request. An owner behind a leafnode has no other way to learn of the new leader, and clients of
//! Go servers have no owner.
//!
//! The Go server writes each request into the consumer's log. Our leader sends the list of open
//! requests as a plain message instead, so that an idle consumer writes nothing to the disk:
//!
//! ```text
//! $JSC.PULLS.<peer id of the follower>:  group name · for each request: ' ' reply subject
//! ```
//!
//! The `Details` header has one word for each request: the request's [`PullTag`] if the request has
//! an owner, followed by `/messages/bytes` if the request has heartbeats. A `-` takes the place of
//! a missing tag.
//!
//! Invariant: a request is shared with the followers within one interval, however many requests
//! follow it, unless the lists of its account exceed [`MAX_BYTES_PER_SECOND`].

use crate::facts::ClusterFacts;
use crate::groups::handle::GroupHandle;
use bytes::Bytes;
use cluster_raft::types::PeerId;
use jetstream::shard::GroupId;
use jetstream::shard::Host;
use jetstream_api::consumer::pull_tag::PullTag;
use jetstream_api::headers;
use jetstream_api::message::Outgoing;
use jetstream_consumer::OpenPull;
use jetstream_util::time::Time;
use std::collections::BTreeMap;

/// The subject prefix of the lists of pull requests.
pub(crate) const PREFIX: &str = "$JSC.PULLS.";
/// The subject that wakes a consumer's group. A server that is holding a request for a consumer
/// without a leader publishes the group's name on this subject.
pub const WAKE_SUBJECT: &str = "$JSC.WAKE";
/// The header with the tags of the requests, and their remaining messages and bytes.
const DETAILS: &str = "Details";
/// The minimum time between two lists of pull requests for a busy consumer. Requests that are
/// served sooner are never shared.
const INTERVAL: Time = Time::from_millis(50);
/// If no request has had to wait for this long, or there has just been an election, the next
/// request that has to wait is shared with the followers immediately, in addition to the regular
/// list.
pub(crate) const QUIET_AFTER: Time = Time::from_secs(1);
/// The maximum number of requests that a follower keeps for one consumer.
pub(crate) const MAX_KEPT: usize = 4_096;
/// The size at which a list is truncated. The clients of the omitted requests take longer to notice
/// a crashed leader.
const MAX_LIST_BYTES: usize = 256 << 10;
/// The rate limit on the lists that a shard sends for one account. The limit is needed because a
/// small request causes a whole list to be resent, on the route that all RAFT groups use.
const MAX_BYTES_PER_SECOND: u64 = 2 << 20;

/// Returns the subject on which a server receives the lists.
pub fn subject(peer: PeerId) -> String {
    format!("{PREFIX}{peer}")
}

/// The consumers whose followers must be told about new pull requests, and when.
#[derive(Default)]
pub(crate) struct NewPulls {
    /// The consumers' groups, each with the time since which its list has been waiting.
    groups: BTreeMap<GroupId, Time>,
    due: Time,
    /// The time up to which each account has used up its rate limit.
    spent_until: BTreeMap<String, Time>,
}

impl NewPulls {
    /// Records that a consumer led by this server has received a pull request.
    pub(crate) fn record(&mut self, id: GroupId, now: Time) {
        if self.groups.is_empty() {
            self.due = now + INTERVAL;
        }
        self.groups.entry(id).or_insert(now);
    }

    pub(super) fn deadline(&self) -> Option<Time> {
        (!self.groups.is_empty()).then_some(self.due)
    }

    /// Returns the consumers whose lists are due, longest waiting first. A consumer stays queued
    /// until [`NewPulls::remove`] is called.
    pub(crate) fn due(&mut self, now: Time) -> Vec<GroupId> {
        if now < self.due || self.groups.is_empty() {
            return Vec::new();
        }
        self.due = now + INTERVAL;
        self.spent_until.retain(|_, until| now < *until);

        let mut due: Vec<_> = self.groups.iter().map(|(id, since)| (*since, *id)).collect();
        due.sort_unstable();
        due.into_iter().map(|(_, id)| id).collect()
    }

    pub(crate) fn remove(&mut self, id: GroupId) {
        self.groups.remove(&id);
    }

    /// Returns whether another list of the account may be sent now.
    pub(crate) fn has_credit(&self, account: &str, now: Time) -> bool {
        self.spent_until.get(account).is_none_or(|until| *until < now + INTERVAL)
    }

    /// Counts sent bytes against the account's rate.
    pub(crate) fn charge(&mut self, account: &str, bytes: usize, now: Time) {
        let cost = Time::from_nanos(bytes as u64 * 1_000_000_000 / MAX_BYTES_PER_SECOND);
        let until = self.spent_until.entry(account.to_owned()).or_insert(now);
        *until = now.max(*until) + cost;
    }
}

/// Sends a list that replaces the requests which a consumer's followers keep. A leader that ends
/// its requests itself sends an empty list, so that its successor does not end the requests again.
/// Returns the number of bytes sent.
pub(crate) fn send(
    group: &GroupHandle<'_>,
    name: &str,
    requests: &[OpenPull],
    facts: &ClusterFacts,
    out: &mut dyn Host,
) -> usize {
    let Some(raft) = group.raft() else { return 0 };
    let mut list = name.as_bytes().to_vec();
    let mut words = Vec::new();
    for OpenPull { reply, tag, left } in requests.iter().take(MAX_KEPT) {
        if list.len() >= MAX_LIST_BYTES {
            break;
        }
        list.push(b' ');
        list.extend_from_slice(reply);
        let tag = tag.map_or("-".to_owned(), |tag| tag.to_string());
        words.push(match left {
            Some((messages, bytes)) => format!("{tag}/{messages}/{bytes}"),
            None => tag,
        });
    }
    let mut header = Vec::new();
    if requests.iter().any(|it| it.tag.is_some() || it.left.is_some()) {
        headers::append(&mut header, DETAILS, &words.join(" "));
    }

    let mut sent_bytes = 0;
    for peer in raft.members().peers.iter().filter(|peer| **peer != facts.own) {
        let subject = subject(*peer);
        let message = Outgoing { header: &header, ..Outgoing::to_peer(subject.as_bytes(), &list) };
        out.send(&facts.settings.system_account, group.id().client(), message);
        sent_bytes += subject.len() + header.len() + list.len();
    }
    sent_bytes
}

/// Decodes a leader's list into the group's name and the requests. Returns `None` if the list is
/// malformed.
pub(crate) fn decode<'a>(header: &[u8], list: &'a [u8]) -> Option<(&'a str, Vec<OpenPull>)> {
    let mut parts = list.split(|byte| *byte == b' ');
    let group = std::str::from_utf8(parts.next()?).ok()?;
    let mut words = headers::value(header, DETAILS).unwrap_or_default().split(|byte| *byte == b' ');
    let request = |reply| {
        let mut details = words.next().unwrap_or_default().split(|byte| *byte == b'/');
        let tag = details.next().and_then(PullTag::parse);
        let mut number = || str::from_utf8(details.next()?).ok()?.parse::<i64>().ok();
        OpenPull { reply: Bytes::copy_from_slice(reply), tag, left: number().zip(number()) }
    };
    Some((group, parts.take(MAX_KEPT).map(request).collect()))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn later_pull_requests_do_not_postpone_sending_the_list_of_open_pulls() {
        let mut pulls = NewPulls::default();
        pulls.record(GroupId::new(1), Time::ZERO);
        pulls.record(GroupId::new(2), INTERVAL / 2);
        assert!(pulls.due(INTERVAL / 2).is_empty());
        assert_eq!(pulls.due(INTERVAL).len(), 2);
    }

    #[test]
    fn large_lists_of_open_pulls_are_sent_in_order_within_the_accounts_rate_limit() {
        let (mut pulls, mut sent) = (NewPulls::default(), Vec::new());
        for now in (0..20).map(|round| INTERVAL * round) {
            (0..20).for_each(|id| pulls.record(GroupId::new(id), now));
            for id in pulls.due(now) {
                if pulls.has_credit("A", now) {
                    pulls.charge("A", MAX_LIST_BYTES, now);
                    pulls.remove(id);
                    sent.push(id);
                }
            }
            assert!(pulls.has_credit("V", now));
        }
        assert_eq!(sent, Vec::from_iter((0..8).map(GroupId::new)));
    }

    #[test]
    fn list_of_open_pulls_is_decoded_up_to_a_maximum_length() {
        let owned = OpenPull { reply: "b".into(), tag: PullTag::parse(b"5.7"), left: Some((3, 9)) };
        let decoded = decode(b"NATS/1.0\r\nDetails: - 5.7/3/9\r\n\r\n", b"G a b");
        assert!(owned.tag.is_some());
        assert_eq!(decoded, Some(("G", vec![OpenPull::to("a".into()), owned])));
        assert_eq!(decode(b"", b"\xff a"), None);
        let long = format!("G{}", " r".repeat(MAX_KEPT + 1));
        assert_eq!(decode(b"", long.as_bytes()).map(|(_, replies)| replies.len()), Some(MAX_KEPT));
    }
}
