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
//! Its header `Wanted` has a word for each request: `messages/bytes`, or `-` if that is unknown.
//!
//! Invariant: a request waits no longer than one interval to be shared, however many follow it,
//! unless the lists of its account exceed [`MAX_BYTES_PER_SECOND`].

use crate::raft::Time;
use crate::raft::types::PeerId;
use crate::shard::ClusterContext;
use bytes::Bytes;
use jetstream::consumer::{MovingPulls, OpenPull, Wanted};
use jetstream::headers;
use jetstream::shard::{ConsumerId, GroupId, Outgoing};
use std::collections::{BTreeMap, BTreeSet};

/// The subject prefix of these messages.
pub(crate) const PREFIX: &str = "$JSC.PULLS.";
/// The subject on which a server that holds a request sends the name of its consumer's group.
pub(crate) const WAKE_SUBJECT: &str = "$JSC.WAKE";
/// The header with what is left of the requests.
const WANTED: &str = "Wanted";
/// The least time between two lists of a busy consumer. Requests that are served sooner are never
/// shared.
const INTERVAL: Time = Time::from_millis(50);
/// The first request that has to wait after so long, or after an election, is also shared at once.
pub(super) const QUIET_AFTER: Time = Time::from_secs(1);
/// Requests of one consumer that a follower keeps.
pub(crate) const MAX_KEPT: usize = 4_096;
/// The size at which a list is cut. The clients of further requests notice a dead leader later.
const MAX_LIST_BYTES: usize = 256 << 10;
/// What a shard sends in lists for one account. A small request repeats a whole list, on the route
/// that all RAFT groups use.
const MAX_BYTES_PER_SECOND: u64 = 2 << 20;
/// Longer than a leader takes to find that a route is broken.
const STRANDED_FOR: Time = Time::from_secs(15);

/// The subject on which a server gets the lists.
pub(crate) fn subject(peer: PeerId) -> String {
    format!("{PREFIX}{peer}")
}

/// Leaves the waiting pull requests of a drained consumer to its next leader.
///
/// A Go server or one without JetStream refuses a pull while there is no leader. A
/// client that keeps several pulls open counts on that one all the same, until it is told of the
/// change. The libraries ask for heartbeats then, so beside such a server those pulls stay here to
/// be ended.
pub(crate) fn pass_on(id: ConsumerId, cx: &mut ClusterContext<'_>) {
    let all_hold_pulls = cx.nodes.iter().all(|(_, it)| !it.online || (it.jetstream && !it.is_go()));
    let moving = if all_hold_pulls { MovingPulls::All } else { MovingPulls::WithoutHeartbeats };
    cx.with_stream(id, |it, cx| it.pass_requests_on(id, moving, cx));
}

/// The requests that a leader may have dropped because it lost the route to their clients' server.
/// A server without a replica does not know them, so only the next leader can end them.
#[derive(Default)]
pub(super) struct StrandedPulls {
    /// The requests that were open at the last look.
    open: Vec<OpenPull>,
    /// As many as fit into a list, each with the time at which it was missed.
    stranded: Vec<(Time, OpenPull)>,
}

impl StrandedPulls {
    /// Records the requests that are `open`, and looks at those that have gone.
    pub(super) fn update(&mut self, account: &str, open: Vec<OpenPull>, cx: &ClusterContext<'_>) {
        if !cx.nodes.is_impaired(cx.own) {
            self.stranded.retain(|(at, _)| cx.time < *at + STRANDED_FOR);
        }

        let earlier = std::mem::replace(&mut self.open, open);
        if earlier.is_empty() {
            return;
        }

        let open: BTreeSet<&Bytes> = self.open.iter().map(|it| &it.reply).collect();
        let gone = earlier.into_iter().filter(|it| !open.contains(&it.reply));
        let stranded = gone.filter(|it| !cx.out.has_interest(account, &it.reply));
        keep_one_list(&mut self.stranded, stranded.map(|it| (cx.time, it)));
    }

    /// The requests for the next leader to end. Without a broken route, their clients have left.
    pub(super) fn for_successor(&self, cx: &ClusterContext<'_>) -> Vec<OpenPull> {
        if !cx.nodes.is_impaired(cx.own) {
            return Vec::new();
        }
        self.stranded.iter().map(|(_, it)| it.clone()).collect()
    }
}

/// Adds requests to `kept` as long as [`send`] would send them.
fn keep_one_list(kept: &mut Vec<(Time, OpenPull)>, more: impl Iterator<Item = (Time, OpenPull)>) {
    let mut bytes: usize = kept.iter().map(|(_, it)| it.reply.len()).sum();
    for (at, request) in more {
        if kept.len() >= MAX_KEPT || bytes >= MAX_LIST_BYTES {
            break;
        }
        bytes += request.reply.len();
        kept.push((at, request));
    }
}

/// The consumers whose followers are to be told of new pull requests, and when.
#[derive(Default)]
pub(super) struct NewPulls {
    /// The consumers' groups, each with the time since which it waits.
    groups: BTreeMap<GroupId, Time>,
    due: Time,
    /// Until when an account has used up its rate.
    spent_until: BTreeMap<String, Time>,
}

impl NewPulls {
    /// Records that a consumer led by this server has received a pull request.
    pub(super) fn record(&mut self, id: GroupId, now: Time) {
        if self.groups.is_empty() {
            self.due = now + INTERVAL;
        }
        self.groups.entry(id).or_insert(now);
    }

    pub(super) fn deadline(&self) -> Option<Time> {
        (!self.groups.is_empty()).then_some(self.due)
    }

    /// Returns the consumers whose lists are due, the longest waiting first. They stay until
    /// [`NewPulls::remove`].
    pub(super) fn due(&mut self, now: Time) -> Vec<GroupId> {
        if now < self.due || self.groups.is_empty() {
            return Vec::new();
        }
        self.due = now + INTERVAL;
        self.spent_until.retain(|_, until| now < *until);

        let mut due: Vec<_> = self.groups.iter().map(|(id, since)| (*since, *id)).collect();
        due.sort_unstable();
        due.into_iter().map(|(_, id)| id).collect()
    }

    pub(super) fn remove(&mut self, id: GroupId) {
        self.groups.remove(&id);
    }

    /// Whether another list of the account may be sent now.
    pub(super) fn has_credit(&self, account: &str, now: Time) -> bool {
        self.spent_until.get(account).is_none_or(|until| *until < now + INTERVAL)
    }

    /// Counts sent bytes against the account's rate.
    pub(super) fn charge(&mut self, account: &str, bytes: usize, now: Time) {
        let cost = Time::from_nanos(bytes as u64 * 1_000_000_000 / MAX_BYTES_PER_SECOND);
        let until = self.spent_until.entry(account.to_owned()).or_insert(now);
        *until = now.max(*until) + cost;
    }
}

/// Replaces the requests that the followers of a consumer keep. A leader that ends its requests
/// itself sends none, so that its successor does not end them again. Returns the bytes sent.
pub(crate) fn send(
    id: GroupId,
    group: &str,
    requests: &[OpenPull],
    cx: &mut ClusterContext<'_>,
) -> usize {
    let Some(raft) = cx.groups.raft(id) else { return 0 };
    let mut list = group.as_bytes().to_vec();
    let mut words = Vec::new();
    for OpenPull { reply, wanted } in requests.iter().take(MAX_KEPT) {
        if list.len() >= MAX_LIST_BYTES {
            break;
        }
        list.push(b' ');
        list.extend_from_slice(reply);
        words.push(wanted.map_or("-".to_owned(), |it| format!("{}/{}", it.messages, it.bytes)));
    }
    let mut header = Vec::new();
    if requests.iter().any(|it| it.wanted.is_some()) {
        headers::append(&mut header, WANTED, &words.join(" "));
    }

    let mut sent_bytes = 0;
    for peer in raft.members().peers.iter().filter(|peer| **peer != cx.own) {
        let subject = subject(*peer);
        let message = Outgoing { header: &header, ..Outgoing::to_peer(subject.as_bytes(), &list) };
        cx.out.send(&cx.settings.system_account, id.client(), message);
        sent_bytes += subject.len() + header.len() + list.len();
    }
    sent_bytes
}

/// The group's name and the requests in a leader's list.
pub(super) fn decode<'a>(header: &[u8], list: &'a [u8]) -> Option<(&'a str, Vec<OpenPull>)> {
    let mut parts = list.split(|byte| *byte == b' ');
    let group = std::str::from_utf8(parts.next()?).ok()?;
    let mut words = headers::value(header, WANTED).unwrap_or_default().split(|byte| *byte == b' ');
    let request = |reply| OpenPull {
        reply: Bytes::copy_from_slice(reply),
        wanted: words.next().and_then(decode_wanted),
    };
    Some((group, parts.take(MAX_KEPT).map(request).collect()))
}

fn decode_wanted(word: &[u8]) -> Option<Wanted> {
    let (messages, bytes) = std::str::from_utf8(word).ok()?.split_once('/')?;
    Some(Wanted { messages: messages.parse().ok()?, bytes: bytes.parse().ok()? })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn later_requests_do_not_postpone_a_list() {
        let mut pulls = NewPulls::default();
        pulls.record(GroupId::new(1), Time::ZERO);
        pulls.record(GroupId::new(2), INTERVAL / 2);
        assert!(pulls.due(INTERVAL / 2).is_empty());
        assert_eq!(pulls.due(INTERVAL).len(), 2);
    }

    #[test]
    fn long_lists_take_turns_within_the_rate_of_their_account() {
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
    fn a_follower_keeps_a_bounded_part_of_a_list() {
        let counted =
            OpenPull { reply: "b".into(), wanted: Some(Wanted { messages: 5, bytes: 7 }) };
        let decoded = decode(b"NATS/1.0\r\nWanted: - 5/7\r\n\r\n", b"G a b");
        assert_eq!(decoded, Some(("G", vec![OpenPull::to("a".into()), counted])));
        assert_eq!(decode(b"", b"\xff a"), None);
        let long = format!("G{}", " r".repeat(MAX_KEPT + 1));
        assert_eq!(decode(b"", long.as_bytes()).map(|(_, replies)| replies.len()), Some(MAX_KEPT));
    }

    #[test]
    fn stranded_requests_are_bounded_by_number_and_by_bytes() {
        for (len, expected) in [(1, MAX_KEPT), (4_096, 64)] {
            let request = OpenPull { reply: Bytes::from(vec![b'r'; len]), wanted: None };
            let mut kept = Vec::new();
            keep_one_list(&mut kept, std::iter::repeat((Time::ZERO, request)));
            assert_eq!(kept.len(), expected);
        }
    }
}
