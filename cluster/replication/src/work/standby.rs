//! Lets the successor of a stream's leader *stand by* during a leadership transfer: the successor
//! receives and holds publishes in advance, so that no publish fails.
//!
//! A stream's subjects must have a subscriber at every moment, or a publisher gets "no responders".
//! The successor therefore subscribes while the leader still leads, and holds the publishes that it
//! receives. During this time, both servers receive every publish. When the leader steps down, it
//! sends the digests of the publishes that it has accepted. After its election, the successor
//! stores the remaining publishes in their order of arrival. The publisher's server takes no part,
//! so it may be a Go server or a leafnode.
//!
//! ```text
//! $JSC.STANDBY.<peer id>:  JSON {account, stream, term, is_final} · LF · u64 digests
//! ```
//!
//! The reply to the first message is [`ACCEPTED`] or empty. The final message has the digests.
//!
//! A server that scales a stream from or to one replica uses the same mechanism, and acts as its
//! own successor. That server holds the publishes until the stream has its new log or has given up
//! its old log, and needs no digests.
//!
//! Invariant: a publish that is held during a transfer is stored only by the leader of the very
//! next term, and only if the final message has arrived and does not list the publish. Without this
//! proof, the publish is dropped without an error reply, because another leader may have stored it.

use crate::context::LocalContext;
use crate::facts::ClusterFacts;
use cluster_links::leafnodes::rules::without_route;
use cluster_raft::types::{Index, PeerId, Term};
use jetstream::shard::{ClientId, Host, StreamEntry, StreamKey};
use jetstream::shard::{NoRequester, StreamId, Target};
use jetstream_api::headers;
use jetstream_api::intervention::Intervention;
use jetstream_api::message::Incoming;
use jetstream_api::message::Outgoing;
use jetstream_stream::Standby;
use jetstream_util::time::Time;
use serde::{Deserialize, Serialize};
use serde_json::json;
use std::collections::btree_map::Entry;
use std::collections::{BTreeMap, BTreeSet, VecDeque};
use xxhash_rust::xxh64::xxh64;

pub(crate) const PREFIX: &str = "$JSC.STANDBY.";
/// The reply of a successor that has subscribed.
pub(crate) const ACCEPTED: &[u8] = b"1";
/// How long a successor stands by, which is longer than an election timeout. A leadership transfer
/// takes milliseconds, or seconds on stalled servers.
const MAX_STANDBY: Time = Time::from_secs(10);
/// How long a scale-down waits for its accepted publishes, which may need several slow fsyncs.
pub(crate) const MAX_SCALE_DOWN_WAIT: Time = Time::from_secs(5);
/// How long a new leader waits for the final message. The former leader may have crashed.
pub(crate) const MAX_FINAL_WAIT: Time = Time::from_millis(250);
/// How long a publish can be in transit to the successor after the leader has accepted it. This is
/// longer than a stalled route stays open.
pub(crate) const DUPLICATES_FOR: Time = Time::from_secs(120);
/// The maximum bytes that a shard holds. Each publish is charged `OVERHEAD` in addition to its own
/// size.
const MAX_HELD_BYTES: usize = 64 << 20;
const OVERHEAD: usize = 256;
/// The maximum number of publishes that a leader accepts during a leadership transfer. The leader
/// leaves further publishes to its successor.
pub(crate) const MAX_DIGESTS: usize = 65_536;
/// How often a successor checks whether it leads.
pub(crate) const INTERVAL: Time = Time::from_millis(2);

#[derive(Serialize, Deserialize)]
pub(crate) struct Notice {
    pub(crate) account: String,
    pub(crate) stream: String,
    /// The term of the leader that transfers its leadership.
    pub(crate) term: u64,
    pub(crate) is_final: bool,
}

/// A leader that has asked its successor to stand by.
struct RecordingLeader {
    key: StreamKey,
    successor: PeerId,
    term: Term,
    digests: Vec<u8>,
}

/// The reason why a server holds a stream's publishes.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum Reason {
    /// The leader of this term transfers its leadership.
    Transfer(Term),
    /// The stream's only server is scaling the stream from or to one replica, and began at this
    /// time.
    Scaling(Time),
}

/// A successor that stands by.
pub(crate) struct HoldingSuccessor {
    pub(crate) reason: Reason,
    pub(crate) until: Time,
    publishes: VecDeque<Incoming>,
    /// Whether the final message has arrived, or the scaling assignment has been carried out.
    pub(crate) is_handed_over: bool,
    /// In a scale-down, the log's last index at the time when all accepted publishes had been
    /// proposed.
    pub(crate) last_publish: Option<Index>,
    /// Whether this server leads and is passing the held publishes to the stream.
    pub(crate) is_releasing: bool,
}

/// The publishes that a former leader has accepted and that have not arrived on this server yet.
#[derive(Default)]
pub(crate) struct Duplicates {
    /// How many times each digest is still expected.
    pub(crate) counts: BTreeMap<u64, u32>,
    pub(crate) until: Time,
}

/// The state of one shard's stream leadership transfers, both as the leader and as the successor.
#[derive(Default)]
pub(crate) struct Standbys {
    recording: BTreeMap<StreamId, RecordingLeader>,
    pub(crate) holding: BTreeMap<StreamId, HoldingSuccessor>,
    held_bytes: usize,
    pub(crate) duplicates: BTreeMap<StreamId, Duplicates>,
    /// The streams whose publishes another server has also received. Until this server leads such a
    /// stream, it must not even reject the publishes that remain in its inbox.
    pub(crate) ignored: BTreeSet<StreamId>,
    pub(crate) due: Time,
}

impl Standbys {
    /// Returns when the standbys must be checked next, or `None` if no stream is standing by.
    pub(super) fn deadline(&self) -> Option<Time> {
        (!self.holding.is_empty()).then_some(self.due)
    }

    /// Returns whether this server holds a stream's publishes as the successor in a leadership
    /// transfer.
    pub(crate) fn is_holding(&self, stream: StreamId) -> bool {
        self.holding.contains_key(&stream)
    }

    /// Returns whether this leader's successor may be standing by.
    pub(crate) fn is_recording(&self, stream: StreamId) -> bool {
        self.recording.contains_key(&stream)
    }

    /// Forgets a leader's standby request after the successor has declined.
    pub(crate) fn declined(&mut self, stream: StreamId) {
        self.recording.remove(&stream);
    }

    /// Lets a stream accept publishes again, because this server leads the stream or has left its
    /// group.
    pub(crate) fn resume(&mut self, stream: StreamId) {
        self.ignored.remove(&stream);
    }

    /// Returns whether a former leader has already accepted a publish. If so, decrements the number
    /// of times that the publish is expected.
    fn take_duplicate(&mut self, stream: StreamId, publish: &Incoming) -> bool {
        let Some(duplicates) = self.duplicates.get_mut(&stream) else { return false };
        let Entry::Occupied(mut count) = duplicates.counts.entry(digest(publish)) else {
            return false;
        };
        *count.get_mut() -= 1;
        if *count.get() == 0 {
            count.remove();
        }
        if duplicates.counts.is_empty() {
            self.duplicates.remove(&stream);
        }
        true
    }

    /// Returns whether a publish should be passed to the stream. If so, also records the publish
    /// for a successor that stands by.
    fn passes(&mut self, stream: StreamId, publish: &Incoming) -> bool {
        if self.take_duplicate(stream, publish) || self.ignored.contains(&stream) {
            return false;
        }
        let Some(RecordingLeader { digests, .. }) = self.recording.get_mut(&stream) else {
            return true;
        };
        let has_room = digests.len() < MAX_DIGESTS * size_of::<u64>();
        if has_room {
            digests.extend(digest(publish).to_le_bytes());
        }
        has_room
    }

    /// Handles a publish for a stream. Returns the publish if the stream must get it now, or `None` if
    /// the publish is held or dropped.
    pub(crate) fn admit(
        &mut self,
        stream: StreamId,
        publish: Incoming,
        cx: &mut LocalContext<'_>,
    ) -> Option<Incoming> {
        let Some(holding) = self.holding.get_mut(&stream) else {
            return self.passes(stream, &publish).then_some(publish);
        };

        let is_releasing = holding.is_releasing;
        if self.held_bytes < MAX_HELD_BYTES {
            self.held_bytes += size(&publish);
            holding.publishes.push_back(publish);
        } else {
            report_dropped(stream, &publish, cx);
        }
        // Release two publishes for each new publish, so that even a flood of publishes cannot prevent
        // the queue from emptying.
        if is_releasing && self.release_next(stream, cx) {
            self.release_next(stream, cx);
        }
        None
    }

    pub(crate) fn start_holding(
        &mut self,
        stream: StreamId,
        reason: Reason,
        cx: &mut LocalContext<'_>,
    ) {
        let holding = HoldingSuccessor {
            reason,
            until: cx.time + MAX_STANDBY,
            publishes: VecDeque::new(),
            is_handed_over: false,
            last_publish: None,
            is_releasing: false,
        };
        self.holding.insert(stream, holding);

        let standby = match reason {
            Reason::Transfer(_) => Standby::Transfer,
            Reason::Scaling(_) => Standby::Scaling,
        };
        cx.with_stream(stream, |it, cx| it.stand_by(Some(standby), cx));
    }

    /// Passes the oldest held publish to its stream. Returns `false` if no publish was left, which ends
    /// the leadership transfer.
    pub(crate) fn release_next(&mut self, stream: StreamId, cx: &mut LocalContext<'_>) -> bool {
        let Some(publish) = self.holding.get_mut(&stream).and_then(|it| it.publishes.pop_front())
        else {
            self.stop_holding(stream, cx);
            return false;
        };
        self.held_bytes -= size(&publish);
        if self.passes(stream, &publish)
            && let Some(account) = cx.engine.stream(stream).map(|it| it.account().to_owned())
        {
            cx.engine.received(
                Target::Publish(stream),
                &account,
                publish,
                &NoRequester,
                cx.now,
                cx.out,
            );
        }
        true
    }

    /// Stops standing by, and drops the publishes that are still held.
    pub(crate) fn stop_holding(&mut self, stream: StreamId, cx: &mut LocalContext<'_>) {
        let Some(holding) = self.holding.remove(&stream) else { return };
        for publish in holding.publishes {
            self.held_bytes -= size(&publish);
            if !self.take_duplicate(stream, &publish) {
                report_dropped(stream, &publish, cx);
            }
        }
        cx.with_stream(stream, |it, cx| it.stand_by(None, cx));
    }

    /// Forgets a stream that leaves its group. The stream may keep running unreplicated.
    pub(crate) fn forget(&mut self, stream: StreamId, cx: &mut LocalContext<'_>) {
        let holding = self.holding.get(&stream);
        if holding.is_some_and(|it| matches!(it.reason, Reason::Transfer(_))) {
            self.stop_holding(stream, cx);
        }
        self.resume(stream);
    }

    /// Asks `successor` to stand by for a stream that this server leads in `term`. The successor's
    /// answer goes to `reply`.
    pub(crate) fn request(
        &mut self,
        stream: StreamId,
        successor: PeerId,
        term: Term,
        reply: &str,
        cx: &mut LocalContext<'_>,
    ) {
        let Some(key) = cx.engine.entry(stream).map(StreamEntry::key) else { return };
        let recording = RecordingLeader { key, successor, term, digests: Vec::new() };
        recording.send(Some(reply), cx.facts, cx.out);
        self.recording.insert(stream, recording);
    }

    /// Sends the final message if the leader has asked its successor to stand by. The stream then gets
    /// no further publishes.
    pub(crate) fn pass_on(&mut self, stream: StreamId, facts: &ClusterFacts, out: &mut dyn Host) {
        if let Some(recording) = self.recording.remove(&stream) {
            self.ignored.insert(stream);
            recording.send(None, facts, out);
        }
    }

    /// Records that the assignment which scales a stream has been carried out.
    pub(crate) fn end_scaling(&mut self, stream: StreamId) {
        if let Some(holding) = self.holding.get_mut(&stream) {
            holding.is_handed_over |= matches!(holding.reason, Reason::Scaling(_));
        }
    }
}

impl RecordingLeader {
    /// Sends the first message if `reply` is given, and the final message otherwise.
    fn send(&self, reply: Option<&str>, facts: &ClusterFacts, out: &mut dyn Host) {
        let StreamKey { account, name: stream } = self.key.clone();
        let notice = Notice { account, stream, term: self.term.0, is_final: reply.is_none() };
        let payload = [json!(notice).to_string().as_bytes(), b"\n", &self.digests].concat();
        let subject = subject(self.successor);
        let message = Outgoing::request(&subject, reply.unwrap_or_default(), &payload);
        out.send(&facts.settings.system_account, ClientId::API, message);
    }
}

/// Identifies a publish on both servers. Headers other than the message id are left out, because
/// trace headers depend on the path that the publish has taken.
fn digest(publish: &Incoming) -> u64 {
    let id = headers::value(&publish.header, headers::MESSAGE_ID).unwrap_or_default();
    let parts = [&publish.subject[..], shared_part(&publish.reply), id, &publish.payload[..]];
    parts.into_iter().fold(0, |seed, part| xxh64(part, seed))
}

/// Returns the part of a reply subject that is the same on every server. A gateway adds a prefix,
/// and a stream import adds the prefix `_R_.<random>.<id of the exporter>.` on each receiving
/// server.
fn shared_part(reply: &[u8]) -> &[u8] {
    let reply = without_route(reply);
    let Some(rest) = reply.strip_prefix(b"_R_.") else { return reply };
    match rest.splitn(3, |byte| *byte == b'.').nth(2) {
        // A service import's subject has two tokens here, and a third if its latency is tracked.
        Some(original) if original != b"T" => without_route(original),
        _ => reply,
    }
}

fn size(publish: &Incoming) -> usize {
    let Incoming { subject, reply, header, payload } = publish;
    OVERHEAD + subject.len() + reply.len() + header.len() + payload.len()
}

/// Returns the subject on which a server receives standby notices. Every stream shard subscribes to
/// this subject.
pub fn subject(peer: PeerId) -> String {
    format!("{PREFIX}{peer}")
}

fn report_dropped(stream: StreamId, publish: &Incoming, cx: &mut LocalContext<'_>) {
    if let Some(stream) = cx.engine.stream(stream) {
        cx.out.intervene(stream.account(), Intervention::FailedHandOver, &publish.subject);
    }
}

#[cfg(test)]
mod tests {
    #[test]
    fn the_shared_part_of_a_reply_subject_omits_the_prefix_added_by_a_stream_import() {
        for (reply, shared) in [
            ("_INBOX.a.1", "_INBOX.a.1"),
            ("_R_.aB3xYz.7._INBOX.a.1", "_INBOX.a.1"),
            ("_R_.Qr5tUv.12.reply", "reply"),
            ("_R_.aB3xYz.k9LmNo", "_R_.aB3xYz.k9LmNo"),
            ("_R_.aB3xYz.k9LmNo.T", "_R_.aB3xYz.k9LmNo.T"),
        ] {
            assert_eq!(super::shared_part(reply.as_bytes()), shared.as_bytes());
        }
    }
}
