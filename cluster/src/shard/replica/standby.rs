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

use super::Replicas;
use super::streams::StreamReplica;
use crate::shard::{ClusterContext, is_over_after};
use cluster_links::leafnodes::rules::without_route;
use cluster_raft::Raft;
use cluster_raft::types::{Index, PeerId, Term};
use jetstream::shard::{NoRequester, StreamId, Target};
use jetstream_api::headers;
use jetstream_api::intervention::Intervention;
use jetstream_api::message::Incoming;
use jetstream_stream::{Standby, Stream};
use jetstream_util::time::Time;
use serde::{Deserialize, Serialize};
use serde_json::json;
use std::collections::btree_map::Entry;
use std::collections::{BTreeMap, BTreeSet, VecDeque};
use xxhash_rust::xxh64::xxh64;

pub(crate) const PREFIX: &str = "$JSC.STANDBY.";
/// The reply of a successor that has subscribed.
pub(super) const ACCEPTED: &[u8] = b"1";
/// How long a successor stands by, which is longer than an election timeout. A leadership transfer
/// takes milliseconds, or seconds on stalled servers.
const MAX_STANDBY: Time = Time::from_secs(10);
/// How long a scale-down waits for its accepted publishes, which may need several slow fsyncs.
const MAX_SCALE_DOWN_WAIT: Time = Time::from_secs(5);
/// How long a new leader waits for the final message. The former leader may have crashed.
const MAX_FINAL_WAIT: Time = Time::from_millis(250);
/// How long a publish can be in transit to the successor after the leader has accepted it. This is
/// longer than a stalled route stays open.
const DUPLICATES_FOR: Time = Time::from_secs(120);
/// The maximum bytes that a shard holds. Each publish is charged `OVERHEAD` in addition to its own
/// size.
const MAX_HELD_BYTES: usize = 64 << 20;
const OVERHEAD: usize = 256;
/// The maximum number of publishes that a leader accepts during a leadership transfer. The leader
/// leaves further publishes to its successor.
const MAX_DIGESTS: usize = 65_536;
/// How often a successor checks whether it leads.
const INTERVAL: Time = Time::from_millis(2);

#[derive(Serialize, Deserialize)]
struct Notice {
    account: String,
    stream: String,
    /// The term of the leader that transfers its leadership.
    term: u64,
    is_final: bool,
}

/// A leader that has asked its successor to stand by.
struct RecordingLeader {
    successor: PeerId,
    term: Term,
    digests: Vec<u8>,
}

/// The reason why a server holds a stream's publishes.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Reason {
    /// The leader of this term transfers its leadership.
    Transfer(Term),
    /// The stream's only server is scaling the stream from or to one replica, and began at this
    /// time.
    Scaling(Time),
}

/// A successor that stands by.
struct HoldingSuccessor {
    reason: Reason,
    until: Time,
    publishes: VecDeque<Incoming>,
    /// Whether the final message has arrived, or the scaling assignment has been carried out.
    is_handed_over: bool,
    /// In a scale-down, the log's last index at the time when all accepted publishes had been
    /// proposed.
    last_publish: Option<Index>,
    /// Whether this server leads and is passing the held publishes to the stream.
    is_releasing: bool,
}

/// The publishes that a former leader has accepted and that have not arrived on this server yet.
#[derive(Default)]
struct Duplicates {
    /// How many times each digest is still expected.
    counts: BTreeMap<u64, u32>,
    until: Time,
}

/// The state of one shard's stream leadership transfers, both as the leader and as the successor.
#[derive(Default)]
pub(super) struct Standbys {
    recording: BTreeMap<StreamId, RecordingLeader>,
    holding: BTreeMap<StreamId, HoldingSuccessor>,
    held_bytes: usize,
    duplicates: BTreeMap<StreamId, Duplicates>,
    /// The streams whose publishes another server has also received. Until this server leads such a
    /// stream, it must not even reject the publishes that remain in its inbox.
    ignored: BTreeSet<StreamId>,
    due: Time,
}

impl Standbys {
    /// Returns when [`tick`] must be called next, or `None` if no stream is standing by.
    pub(super) fn deadline(&self) -> Option<Time> {
        (!self.holding.is_empty()).then_some(self.due)
    }

    /// Returns whether this server holds a stream's publishes as the successor in a leadership
    /// transfer.
    pub(super) fn is_holding(&self, stream: StreamId) -> bool {
        self.holding.contains_key(&stream)
    }

    /// Returns whether this leader's successor may be standing by.
    pub(super) fn is_recording(&self, stream: StreamId) -> bool {
        self.recording.contains_key(&stream)
    }

    /// Forgets a leader's standby request after the successor has declined.
    pub(super) fn declined(&mut self, stream: StreamId) {
        self.recording.remove(&stream);
    }

    /// Lets a stream accept publishes again, because this server leads the stream or has left its
    /// group.
    pub(super) fn resume(&mut self, stream: StreamId) {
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
pub(crate) fn subject(peer: PeerId) -> String {
    format!("{PREFIX}{peer}")
}

/// Handles a publish for a stream. Returns the publish if the stream must get it now, or `None` if
/// the publish is held or dropped.
pub(crate) fn admit(
    stream: StreamId,
    publish: Incoming,
    cx: &mut ClusterContext<'_>,
) -> Option<Incoming> {
    let standbys = &mut cx.work.standbys;
    let Some(holding) = standbys.holding.get_mut(&stream) else {
        return standbys.passes(stream, &publish).then_some(publish);
    };

    let is_releasing = holding.is_releasing;
    if standbys.held_bytes < MAX_HELD_BYTES {
        standbys.held_bytes += size(&publish);
        holding.publishes.push_back(publish);
    } else {
        report_dropped(stream, &publish, cx);
    }
    // Release two publishes for each new publish, so that even a flood of publishes cannot prevent
    // the queue from emptying.
    if is_releasing && release_next(stream, cx) {
        release_next(stream, cx);
    }
    None
}

/// Asks the successor of a stream's leader to stand by. The successor's answer goes to `reply`.
pub(super) fn request(
    replica: &StreamReplica,
    successor: PeerId,
    reply: &str,
    cx: &mut ClusterContext<'_>,
) {
    let Some(raft) = cx.groups.raft(replica.id()) else { return };
    let recording =
        RecordingLeader { successor, term: raft.hard_state().term, digests: Vec::new() };
    send(replica.stream(), &recording, Some(reply), cx);
    cx.work.standbys.recording.insert(replica.stream(), recording);
}

/// Sends the final message if the leader has asked its successor to stand by. The stream then gets
/// no further publishes.
pub(super) fn pass_on(stream: StreamId, cx: &mut ClusterContext<'_>) {
    if let Some(recording) = cx.work.standbys.recording.remove(&stream) {
        cx.work.standbys.ignored.insert(stream);
        send(stream, &recording, None, cx);
    }
}

/// Sends the first message if `reply` is given, and the final message otherwise.
fn send(
    stream: StreamId,
    recording: &RecordingLeader,
    reply: Option<&str>,
    cx: &mut ClusterContext<'_>,
) {
    let Some(key) = cx.engine.entry(stream).map(|entry| entry.key()) else { return };
    let notice = Notice {
        account: key.account,
        stream: key.name,
        term: recording.term.0,
        is_final: reply.is_none(),
    };
    let payload = [json!(notice).to_string().as_bytes(), b"\n", &recording.digests].concat();
    cx.send_request(&subject(recording.successor), reply.unwrap_or_default(), &payload);
}

/// Handles a leader's standby message on the successor.
pub(super) fn received(message: &Incoming, replicas: &Replicas, cx: &mut ClusterContext<'_>) {
    let mut parts = message.payload.splitn(2, |byte| *byte == b'\n');
    let notice = parts.next().and_then(|json| serde_json::from_slice::<Notice>(json).ok());
    let (Some(notice), Some((digests, []))) = (notice, parts.next().map(<[u8]>::as_chunks::<8>))
    else {
        let text = "JetStream cluster received a malformed leadership transfer notice";
        return cx.out.warn_rate_limited(text);
    };
    if !cx.shard.holds(&notice.account, &notice.stream) {
        return;
    }

    let term = Term(notice.term);
    let replica = cx.engine.hosted(&notice.account, &notice.stream);
    let replica = replica.and_then(|stream| replicas.of_stream(stream));
    if !notice.is_final {
        let accepts = replica.is_some_and(|replica| stand_by(replica, term, cx));
        return cx.send_response(&message.reply, if accepts { ACCEPTED } else { b"" });
    }

    let Some(stream) = replica.map(StreamReplica::stream) else { return };
    let standbys = &mut cx.work.standbys;
    let Some(holding) =
        standbys.holding.get_mut(&stream).filter(|it| it.reason == Reason::Transfer(term))
    else {
        return;
    };
    if !std::mem::replace(&mut holding.is_handed_over, true) && !digests.is_empty() {
        let duplicates = standbys.duplicates.entry(stream).or_default();
        duplicates.until = cx.time + DUPLICATES_FOR;
        for digest in digests.iter().take(MAX_DIGESTS) {
            *duplicates.counts.entry(u64::from_le_bytes(*digest)).or_default() += 1;
        }
    }
}

/// Subscribes to a stream's subjects if this server would accept the leadership. Returns whether
/// the server is now standing by.
fn stand_by(replica: &StreamReplica, term: Term, cx: &mut ClusterContext<'_>) -> bool {
    let (group, stream) = (replica.id(), replica.stream());
    let accepts = cx.groups.raft(group).is_some_and(|raft| {
        raft.hard_state().term == term
            && raft.leader().is_some_and(|leader| leader != cx.own)
            && raft.accepts_transfer()
    });
    if !accepts || cx.work.standbys.is_holding(stream) {
        return false;
    }
    start_holding(stream, Reason::Transfer(term), cx);
    true
}

fn start_holding(stream: StreamId, reason: Reason, cx: &mut ClusterContext<'_>) {
    let holding = HoldingSuccessor {
        reason,
        until: cx.time + MAX_STANDBY,
        publishes: VecDeque::new(),
        is_handed_over: false,
        last_publish: None,
        is_releasing: false,
    };
    cx.work.standbys.holding.insert(stream, holding);

    let standby = match reason {
        Reason::Transfer(_) => Standby::Transfer,
        Reason::Scaling(_) => Standby::Scaling,
    };
    cx.with_stream(stream, |it, cx| it.stand_by(Some(standby), cx));
}

/// Holds the publishes of a stream that only this server serves, if scaling requires the stream to
/// create or delete its RAFT log. The caller must call [`end_scaling`] afterwards.
pub(crate) fn start_scaling(
    stream: StreamId,
    needs_log: bool,
    replicas: &Replicas,
    cx: &mut ClusterContext<'_>,
) {
    let scales = cx.engine.stream(stream).is_some_and(|it| {
        it.is_replicated() != needs_log && it.leads() && !it.config().subjects.is_empty()
    });
    let raft = replicas.group_id(stream).and_then(|group| cx.groups.raft(group));
    let is_alone = raft.is_none_or(|raft| raft.members().peers == [cx.own]);
    if scales && is_alone && !cx.work.standbys.is_holding(stream) {
        start_holding(stream, Reason::Scaling(cx.time), cx);
    }
}

/// Returns whether a scale-down must wait for accepted publishes, which would be lost with the log.
pub(crate) fn is_draining(
    stream: StreamId,
    replicas: &Replicas,
    cx: &mut ClusterContext<'_>,
) -> bool {
    let reason = cx.work.standbys.holding.get(&stream).map(|holding| holding.reason);
    let (Some(Reason::Scaling(since)), Some(replica)) = (reason, replicas.of_stream(stream)) else {
        return false;
    };
    replica.propose(None, cx);
    let has_queue = cx.engine.stream(stream).is_some_and(|it| it.queued_bytes() > 0);
    let holding = cx.work.standbys.holding.get_mut(&stream);
    let Some((raft, holding)) = cx.groups.raft(replica.id()).zip(holding) else { return false };
    let is_drained =
        !has_queue && *holding.last_publish.get_or_insert(raft.last().index) <= raft.progress().1;
    !is_drained && cx.time < since + MAX_SCALE_DOWN_WAIT
}

/// Releases the publishes held since [`start_scaling`] to the stream as soon as this server leads.
pub(crate) fn end_scaling(stream: StreamId, cx: &mut ClusterContext<'_>) {
    if let Some(holding) = cx.work.standbys.holding.get_mut(&stream) {
        holding.is_handed_over |= matches!(holding.reason, Reason::Scaling(_));
    }
}

/// Lets successors that now lead store their held publishes, and ends the leadership transfers that
/// have failed.
pub(super) fn tick(replicas: &Replicas, cx: &mut ClusterContext<'_>) {
    let standbys = &mut cx.work.standbys;
    if cx.time < standbys.due {
        return;
    }
    standbys.due = cx.time + INTERVAL;
    standbys.duplicates.retain(|_, duplicates| cx.time < duplicates.until);

    let mut released = 0;
    for stream in standbys.holding.keys().copied().collect::<Vec<_>>() {
        let Some(holding) = cx.work.standbys.holding.get_mut(&stream) else { continue };
        let replica = replicas.of_stream(stream);
        let raft = replica.and_then(|replica| cx.groups.raft(replica.id()));
        let leads = replica.is_none_or(StreamReplica::leads);
        let is_serving = leads && cx.engine.stream(stream).is_some_and(Stream::leads);
        let is_uncontested = raft.and_then(Raft::leader).is_none_or(|leader| leader == cx.own);

        let may_succeed = match holding.reason {
            Reason::Transfer(former) => {
                if is_serving {
                    holding.until = holding.until.min(cx.time + MAX_FINAL_WAIT);
                }
                raft.map(|raft| raft.hard_state().term).is_some_and(|term| {
                    term == former || (term.0 == former.0.saturating_add(1) && is_uncontested)
                })
            }
            Reason::Scaling(_) => {
                // Stop waiting for the scaling assignment at the deadline, because the stream can
                // store the held publishes even if its assignment is stuck.
                holding.is_handed_over |= holding.until <= cx.time;
                is_uncontested
            }
        };
        holding.is_releasing = is_serving && may_succeed && holding.is_handed_over;

        if holding.is_releasing {
            while !is_over_after(released, cx.out) && release_next(stream, cx) {
                released += 1;
            }
            if cx.work.standbys.is_holding(stream) {
                cx.work.standbys.due = cx.time;
            }
        } else if !may_succeed || holding.until <= cx.time {
            stop_holding(stream, cx);
            if !leads {
                cx.work.standbys.ignored.insert(stream);
            }
        }
    }
}

/// Passes the oldest held publish to its stream. Returns `false` if no publish was left, which ends
/// the leadership transfer.
fn release_next(stream: StreamId, cx: &mut ClusterContext<'_>) -> bool {
    let standbys = &mut cx.work.standbys;
    let Some(publish) = standbys.holding.get_mut(&stream).and_then(|it| it.publishes.pop_front())
    else {
        stop_holding(stream, cx);
        return false;
    };
    standbys.held_bytes -= size(&publish);
    if standbys.passes(stream, &publish)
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
fn stop_holding(stream: StreamId, cx: &mut ClusterContext<'_>) {
    let Some(holding) = cx.work.standbys.holding.remove(&stream) else { return };
    for publish in holding.publishes {
        cx.work.standbys.held_bytes -= size(&publish);
        if !cx.work.standbys.take_duplicate(stream, &publish) {
            report_dropped(stream, &publish, cx);
        }
    }
    cx.with_stream(stream, |it, cx| it.stand_by(None, cx));
}

fn report_dropped(stream: StreamId, publish: &Incoming, cx: &mut ClusterContext<'_>) {
    if let Some(stream) = cx.engine.stream(stream) {
        cx.out.intervene(stream.account(), Intervention::FailedHandOver, &publish.subject);
    }
}

/// Forgets a stream that leaves its group. The stream may keep running unreplicated.
pub(super) fn forget(stream: StreamId, cx: &mut ClusterContext<'_>) {
    let holding = cx.work.standbys.holding.get(&stream);
    if holding.is_some_and(|it| matches!(it.reason, Reason::Transfer(_))) {
        stop_holding(stream, cx);
    }
    cx.work.standbys.resume(stream);
}

#[cfg(test)]
mod tests {
    use crate::shard::tests::script::{numbers, text};
    use crate::shard::tests::test_cluster::TestCluster;
    use jetstream_util::random::Random;
    use serde_json::json;
    use std::time::Duration;

    const STEP_DOWN: &str = "$JS.API.STREAM.LEADER.STEPDOWN.S";

    /// Four servers with a slow network and slow disks. The stream `S` is on three of them.
    fn slow_cluster(seed: u64) -> TestCluster {
        let mut cluster = TestCluster::new(4);
        cluster.add_stream(json!({}));
        cluster.reports_no_responders = true;
        let transit = cluster.transit();
        transit.random = Random::new(seed);
        transit.delay = Duration::from_millis(1 + seed * 4);
        transit.job_time = (0..4).map(|server| (server, Duration::from_millis(10))).collect();
        cluster
    }

    /// Publishes from every server for 400 ms, and calls `change` after the first 50 ms. Each
    /// publisher has its own subject and numbers its messages. Returns the replies.
    fn publish_through(
        cluster: &mut TestCluster,
        mut change: impl FnMut(&mut TestCluster),
    ) -> Vec<String> {
        let inboxes = [0, 1, 2, 3].map(|server| cluster.subscribe(server, &format!("r{server}.*")));
        for number in 0..80 {
            if number == 10 {
                change(cluster);
            }
            for server in 0..4 {
                let reply = format!("r{server}.{number}");
                cluster.publish(server, "s.a", &reply, "", &format!("{server} {number}"));
            }
            cluster.run_for(Duration::from_millis(5));
        }
        cluster.seconds(6);
        let replies = inboxes.into_iter().flat_map(|inbox| cluster.take(inbox));
        replies.map(|reply| text(&reply.header) + &text(&reply.payload)).collect()
    }

    /// The numbers of one publisher's stored messages.
    fn stored_from(content: &[String], server: usize) -> Vec<String> {
        let own = content.iter().filter_map(|it| it.strip_prefix(&format!("{server} ")));
        own.map(str::to_owned).collect()
    }

    #[test]
    #[ignore = "long"]
    fn a_step_down_or_lame_duck_mode_stores_every_publish_once_and_in_order() {
        for seed in 0..4 {
            let mut cluster = slow_cluster(seed);
            if seed == 3 {
                cluster.shorten_turns();
            }
            let leader = cluster.leading("S");
            let replies = publish_through(&mut cluster, |cluster| match seed % 2 {
                0 => cluster.drive_all(leader, |it, now, out| _ = it.enter_lame_duck(now, out)),
                _ => cluster.publish(0, STEP_DOWN, "nobody", "", ""),
            });
            let failed: Vec<_> =
                replies.iter().filter(|it| !it.starts_with(r#"{"stream""#)).collect();
            assert!(failed.is_empty() && replies.len() == 320, "seed {seed}: {failed:?}");
            assert_ne!(cluster.leading("S"), leader);
            let content = cluster.content("S");
            (0..4).for_each(|server| assert_eq!(stored_from(&content, server), numbers(0..80)));
        }
    }

    #[test]
    #[ignore = "long"]
    fn scaling_from_or_to_one_replica_stores_every_publish_once_and_in_order() {
        for (seed, from, to) in [(0, 1, 3), (1, 1, 3), (0, 3, 1), (1, 3, 1)] {
            let mut cluster = slow_cluster(seed);
            cluster.update("S", json!({ "num_replicas": from }));
            cluster.settled("S");

            let config = json!({ "name": "S", "subjects": ["s.>"], "num_replicas": to });
            cluster.publish(0, "$JS.API.STREAM.UPDATE.S", "nobody", "", &config.to_string());
            for number in 0..600 {
                cluster.publish(3, "s.a", "", "", &number.to_string());
                cluster.run_for(Duration::from_millis(5));
            }
            let group = cluster.assignment("S").group;
            assert!(group.desired.is_none() && group.peers.len() == to, "{group:?}");
            cluster.seconds(2);
            assert_eq!(cluster.content("S"), numbers(0..600), "seed {seed}, {from} to {to}");
        }
    }

    #[test]
    #[ignore = "long"]
    fn a_scale_down_waits_for_a_slow_disk() {
        let mut cluster = slow_cluster(0);
        let leader = cluster.leading("S");
        cluster.transit().job_time.insert(leader, Duration::from_millis(900));

        let config = json!({ "name": "S", "subjects": ["s.>"], "num_replicas": 1 });
        cluster.publish(0, "$JS.API.STREAM.UPDATE.S", "nobody", "", &config.to_string());
        for number in 0..600 {
            cluster.publish(3, "s.a", "", "", &number.to_string());
            cluster.run_for(Duration::from_millis(50));
        }
        assert_eq!(cluster.assignment("S").group.peers.len(), 1);

        cluster.transit().job_time.clear();
        cluster.seconds(5);
        assert_eq!(cluster.content("S"), numbers(0..600));
    }

    #[test]
    #[ignore = "long"]
    fn a_stream_answers_direct_gets_throughout_a_scale_up() {
        let mut cluster = slow_cluster(0);
        cluster.update("S", json!({ "num_replicas": 1, "allow_direct": true }));
        cluster.settled("S");
        cluster.send("s.a", "", "value");
        let inbox = cluster.subscribe(3, "reply");

        let config =
            json!({ "name": "S", "subjects": ["s.>"], "num_replicas": 3, "allow_direct": true });
        cluster.publish(0, "$JS.API.STREAM.UPDATE.S", "nobody", "", &config.to_string());
        for _ in 0..600 {
            cluster.publish(3, "$JS.API.DIRECT.GET.S.s.a", "reply", "", "");
            cluster.run_for(Duration::from_millis(5));
        }
        assert_eq!(cluster.assignment("S").group.peers.len(), 3);

        cluster.seconds(1);
        let replies = cluster.take(inbox);
        assert_eq!(replies.iter().filter(|it| text(&it.payload) == "value").count(), 600);
    }

    #[test]
    fn the_shared_part_of_a_reply_subject_omits_the_prefix_added_by_a_stream_import() {
        for (reply, shared) in [
            ("_INBOX.a.1", "_INBOX.a.1"),
            ("_R_.aB3xYz.7._INBOX.a.1", "_INBOX.a.1"),
            ("_R_.Qr5tUv.12.reply", "reply"),
            ("_R_.aB3xYz.k9LmNo", "_R_.aB3xYz.k9LmNo"),
            ("_R_.aB3xYz.k9LmNo.T", "_R_.aB3xYz.k9LmNo.T"),
        ] {
            assert_eq!(text(super::shared_part(reply.as_bytes())), shared);
        }
    }

    #[test]
    #[ignore = "long"]
    fn identical_publishes_without_a_reply_subject_are_all_stored_during_a_step_down() {
        let mut cluster = TestCluster::with_stream(json!({}));
        let leader = cluster.leading("S");
        cluster.publish(0, STEP_DOWN, "nobody", "", "");
        for _ in 0..100 {
            cluster.run_for(Duration::from_millis(1));
            cluster.publish(0, "s.a", "", "", "same");
        }
        cluster.seconds(1);
        assert_ne!(cluster.leading("S"), leader);
        assert_eq!(cluster.content("S").len(), 100);
    }

    #[test]
    #[ignore = "long"]
    fn a_failed_leadership_transfer_stores_no_publish_twice_and_leaves_no_subscription() {
        for loses_final_notice in [true, false] {
            let mut cluster = slow_cluster(1);
            let leader = cluster.leading("S");
            let subscribers = |cluster: &TestCluster| {
                let has_subject = |it: &usize| {
                    cluster.subjects_of(*it, false).iter().any(|it| it.starts_with("s."))
                };
                (0..4).filter(has_subject).count()
            };
            publish_through(&mut cluster, |cluster| {
                cluster.publish(0, STEP_DOWN, "nobody", "", "");
                cluster.run_until(|cluster| subscribers(cluster) == 2);
                if loses_final_notice {
                    cluster.mute(&[super::PREFIX]);
                } else {
                    cluster.kill(leader, false);
                }
            });
            cluster.leading("S");
            assert_eq!(subscribers(&cluster), 1);
            assert!(
                cluster.log().contains("transfer of its stream's leadership"),
                "{}",
                cluster.log()
            );

            if !loses_final_notice {
                cluster.start(leader);
            }
            cluster.send("s.a", "", "last");
            let mut content = cluster.content("S");
            content.sort();
            assert!(content.windows(2).all(|pair| pair[0] != pair[1]), "{content:?}");
            assert_eq!(content.last().map(String::as_str), Some("last"));
        }
    }
}
