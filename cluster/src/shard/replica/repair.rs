//! Repair of a damaged replica from its peers, and the scrub that looks for damage.
//!
//! A repair is a catch-up for just the lost range. The replica applies no entries meanwhile, and a peer answers only
//! when it has applied at least as many: so the peer has no message that this replica has deleted.
//!
//! The replica asks its peers in turn: the leader on the sync subject, which a reference server understands too, and
//! the others on `$JSC.REPAIR.<peer id>`. So replicas with damage in different places repair each other without a
//! leader. The replica gives a message up only when every peer has reported it lost too.

use crate::entries::stream::StreamOp;
use crate::raft::Time;
use crate::raft::types::PeerId;
use crate::shard::{ClusterContext, ClusterState};
use bytes::Bytes;
use jetstream::config::StorageType;
use jetstream::shard::{ClientId, GroupId, Level, Outgoing, StreamId};
use jetstream::store::Scrubbed;
use jetstream::store::error::StoreResult;
use jetstream::stream::{Repairs, Stream};
use jetstream::types::StreamSequence;
use serde_json::json;
use std::collections::{BTreeMap, BTreeSet};

/// The prefix of the subjects on which followers receive repair requests.
pub(crate) const PREFIX: &str = "$JSC.REPAIR.";
/// Sequences that one request spans.
const SPAN: u64 = 4_096;
/// The first byte of a message by which a peer says that it has lost a sequence too; no log has this operation.
const ALSO_LOST: u8 = 0xff;

/// How fast a server reads all its replicas to find damage, and how fast it compares those it leads.
#[derive(Clone, Copy, Debug)]
pub struct Scrub {
    /// The wait after the server's start.
    pub first_after: Time,
    /// The wait between two passes.
    pub pause: Time,
    /// The rate within a pass.
    pub bytes_per_second: u64,
}

impl Default for Scrub {
    fn default() -> Scrub {
        let (first_after, pause) = (Time::from_secs(600), Time::from_secs(24 * 3_600));
        Scrub { first_after, pause, bytes_per_second: 4 << 20 }
    }
}

/// Counters of repairs and the scrub since the server started.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct RepairCounts {
    /// Times that a replica was found damaged.
    pub damaged: u64,
    /// Messages restored from peers.
    pub restored: u64,
    /// Messages that all replicas had lost.
    pub unrecoverable: u64,
    /// Bytes that the scrub has read.
    pub scrubbed_bytes: u64,
    /// Parts of streams whose digests a follower has compared with its leader's.
    pub compared: u64,
    /// Those of them that differed.
    pub mismatched: u64,
}

impl RepairCounts {
    /// The sum of two shards' counters.
    #[must_use]
    pub fn with_shard(self, other: RepairCounts) -> RepairCounts {
        RepairCounts {
            damaged: self.damaged + other.damaged,
            restored: self.restored + other.restored,
            unrecoverable: self.unrecoverable + other.unrecoverable,
            scrubbed_bytes: self.scrubbed_bytes + other.scrubbed_bytes,
            compared: self.compared + other.compared,
            mismatched: self.mismatched + other.mismatched,
        }
    }
}

/// The scrub's position.
#[derive(Default)]
pub(crate) struct ScrubCursor {
    /// The result of the last job, until the next check of the replicas.
    pub outcome: Option<StoreResult<Option<Scrubbed>>>,
    group: GroupId,
    next: StreamSequence,
    /// When the next block is read; unset before the first pass.
    due: Option<Time>,
}

/// A repair under way.
#[derive(Default)]
pub(crate) struct Repair {
    /// The peer that was asked last.
    pub peer: Option<PeerId>,
    /// The peers that have lost a sequence too.
    also_lost: BTreeMap<u64, BTreeSet<PeerId>>,
    /// A task puts messages back, or its result has not been taken.
    pub has_task: bool,
    pub restored: u64,
    unrecoverable: u64,
}

/// The subject on which a follower receives repair requests.
pub(crate) fn subject(peer: PeerId) -> String {
    format!("{PREFIX}{peer}")
}

/// The message by which a peer says that it has lost `sequence` too.
pub(crate) fn also_lost(sequence: StreamSequence) -> Bytes {
    [&[ALSO_LOST][..], &sequence.get().to_le_bytes()].concat().into()
}

/// The range that a replica requests next. Replay restores lost messages after its position, unless the replica is
/// already up to date.
pub(crate) fn wanted(
    stream: &Stream,
    is_up_to_date: bool,
) -> Option<(StreamSequence, StreamSequence)> {
    let (first, last) = stream.lost()?;
    let last = last.min(StreamSequence::new(first.get().saturating_add(SPAN - 1)));
    let last = if is_up_to_date { last } else { last.min(stream.position()) };
    (first <= last).then_some((first, last))
}

impl Repair {
    /// Decodes what the peer has sent. `peers` is the number of other replicas.
    pub fn read(&mut self, stream: &mut Stream, sent: &[Bytes], peers: usize) -> Repairs {
        let (mut messages, mut gone) = (Vec::new(), Vec::new());
        for payload in sent {
            if let [ALSO_LOST, sequence @ ..] = &**payload
                && let Ok(sequence) = sequence.try_into().map(u64::from_le_bytes)
            {
                let lacking = self.also_lost.entry(sequence).or_default();
                lacking.extend(self.peer);
                if lacking.len() >= peers && stream.is_lost(sequence.into()) {
                    self.unrecoverable += 1;
                    gone.push((sequence, 1));
                }
                continue;
            }
            match StreamOp::decode(payload) {
                Ok(StreamOp::Message(committed)) if committed.subject.is_empty() => {
                    gone.push((committed.after, 1))
                }
                Ok(StreamOp::Message(committed)) => messages.push(committed),
                Ok(StreamOp::Gap { first, count }) => gone.push((first, count)),
                _ => {}
            }
        }
        Repairs { messages, gone }
    }
}

impl ClusterState {
    /// Starts the repair of a replica that has lost messages.
    pub(crate) fn repair_if_damaged(&mut self, id: GroupId, cx: &mut ClusterContext<'_>) {
        let Some(replica) = self.stream_replicas.get(&id) else { return };
        let progress = &replica.progress;
        if replica.failure.is_some() || progress.catch_up.is_some() || progress.snapshot.is_some() {
            return;
        }
        let is_up_to_date = self.is_up_to_date(id, cx.time);
        let stream = cx.engine.stream(replica.stream).filter(|_| progress.is_open);
        let Some(stream) = stream.filter(|stream| wanted(stream, is_up_to_date).is_some()) else {
            return;
        };
        let (first, last) = stream.lost().unwrap_or_default();
        let text = format!(
            "JetStream stream {} is damaged on this server between sequences {first} and {last}: \
             fetching the messages from other replicas",
            replica.label()
        );
        cx.out.log(Level::Warn, &text);
        self.replication.repairs.damaged += 1;
        self.advise_repair(
            id,
            "REPLICA_DAMAGED",
            json!({ "first_seq": first, "last_seq": last }),
            cx,
        );
        let end = if is_up_to_date { last } else { StreamSequence::ZERO };
        self.start_fetching(id, end, Some(Repair::default()), cx);
    }

    /// Logs, counts and announces a finished repair.
    pub(crate) fn report_repair(
        &mut self,
        id: GroupId,
        repair: &Repair,
        cx: &mut ClusterContext<'_>,
    ) {
        let Some(replica) = self.stream_replicas.get(&id) else { return };
        let (label, Repair { restored, unrecoverable, .. }) = (replica.label(), repair);
        let text = format!("JetStream stream {label} is repaired: {restored} messages restored");
        cx.out.log(Level::Info, &text);
        if *unrecoverable > 0 {
            let text = format!(
                "JetStream stream {label} has lost {unrecoverable} messages on all its replicas"
            );
            cx.out.log(Level::Error, &text);
        }
        self.replication.repairs.restored += restored;
        self.replication.repairs.unrecoverable += unrecoverable;
        let facts = json!({ "restored": restored, "unrecoverable": unrecoverable });
        self.advise_repair(id, "REPLICA_REPAIRED", facts, cx);
    }

    /// Takes the next step in comparing the replicas of the streams that this shard leads.
    pub(crate) fn propose_digests(&mut self, cx: &mut ClusterContext<'_>) {
        let pace = self.settings.scrub;
        let Some(first) = self.replication.digests.due_group(pace, cx.time) else { return };
        let can_compare = |peer: &PeerId| *peer != self.own && self.has_extensions(*peer, cx);
        let mut led =
            self.stream_replicas.range(first..).filter(|(_, replica)| replica.leads.is_some());
        let next = led.find(|(id, _)| self.groups.peers(**id).iter().any(can_compare));
        let pass = &mut self.replication.digests;
        let Some((&id, replica)) = next else { return pass.finish(pace, cx.time) };
        let marker = if pass.is_waiting_for(id) {
            let rate = pace.bytes_per_second / self.shard.stream_shards().len() as u64;
            pass.end_part(&replica.progress.digest, rate, cx.time)
        } else {
            let (stream, part) = (cx.engine.stream(replica.stream), self.random.next());
            stream.map(|stream| pass.begin_part(id, stream, part, cx.time, cx.now))
        };
        if let Some(marker) = marker {
            self.propose_for_stream(id, replica.stream, Some(StreamOp::Marker(marker)), cx);
        }
    }

    /// Compares a follower's digest with its leader's; logs, counts and announces a difference.
    pub(crate) fn compare_digest(
        &mut self,
        id: GroupId,
        part: u64,
        hash: u64,
        cx: &mut ClusterContext<'_>,
    ) {
        let Some(replica) =
            self.stream_replicas.get_mut(&id).filter(|replica| replica.leads.is_none())
        else {
            return;
        };
        let Some((digest, matches)) = replica.progress.digest.compare(part, hash) else { return };
        self.replication.repairs.compared += 1;
        self.replication.repairs.mismatched += u64::from(!matches);
        if matches || !replica.progress.digest.may_report(cx.time) {
            return;
        }
        let (label, first, last) = (replica.label(), digest.first, digest.last);
        let text = format!(
            "JetStream stream {label} on this server differs from its leader between sequences \
             {first} and {last}"
        );
        cx.out.log(Level::Error, &text);
        let facts = json!({ "first_seq": first, "last_seq": last });
        self.advise_repair(id, "REPLICA_DIVERGED", facts, cx);
    }

    /// Publishes an advisory of our own in the stream's account and in the system account.
    fn advise_repair(
        &mut self,
        id: GroupId,
        kind: &str,
        mut advisory: serde_json::Value,
        cx: &mut ClusterContext<'_>,
    ) {
        let Some((replica, fields)) = self.stream_replicas.get(&id).zip(advisory.as_object_mut())
        else {
            return;
        };
        let mut nuid = String::new();
        self.random.append_name(22, &mut nuid);
        let name = format!("io.nats.jetstream.advisory.v1.stream_{}", kind.to_lowercase());
        let common = json!({
            "type": name, "id": nuid, "timestamp": cx.now, "account": replica.account,
            "stream": replica.name, "server": self.settings.server_name,
        });
        fields.extend(common.as_object().cloned().unwrap_or_default());
        let subject = format!("$JS.EVENT.ADVISORY.STREAM.{kind}.{}", replica.name);
        let json = advisory.to_string();
        cx.out.send(
            &replica.account,
            ClientId::API,
            Outgoing::plain(subject.as_bytes(), json.as_bytes()),
        );
        cx.out.send_system(&subject, json.as_bytes());
    }

    /// Starts a job that reads and checks the next block of a replica, when one is due.
    pub(crate) fn scrub(&mut self, cx: &mut ClusterContext<'_>) {
        let (settings, cursor) = (self.settings.scrub, &mut self.replication.scrub);
        if cx.time < *cursor.due.get_or_insert(settings.first_after) {
            return;
        }
        let is_on_disk = |stream: StreamId| {
            cx.engine
                .stream(stream)
                .is_some_and(|stream| stream.config().storage == StorageType::File)
        };
        let next = self
            .stream_replicas
            .range(cursor.group..)
            .find(|(_, replica)| is_on_disk(replica.stream));
        let Some((&group, replica)) = next else {
            *cursor = ScrubCursor { due: Some(cx.time + settings.pause), ..ScrubCursor::default() };
            return;
        };
        if group != cursor.group {
            (cursor.group, cursor.next) = (group, StreamSequence::ZERO);
        }
        if cx.with_stream(replica.stream, |it, cx| it.start_scrub(cursor.next, cx)).unwrap_or(false)
        {
            cursor.due = Some(Time::MAX);
        }
    }

    /// Handles the result of a scrub job.
    pub(crate) fn end_scrub(&mut self, cx: &mut ClusterContext<'_>) {
        let Some(scrubbed) = self.replication.scrub.outcome.take() else { return };
        let cursor = &mut self.replication.scrub;
        cursor.due = Some(cx.time);
        match scrubbed {
            Ok(Some(block)) => {
                let shards = self.shard.stream_shards().len() as u64;
                let rate = (self.settings.scrub.bytes_per_second / shards).max(1);
                cursor.due = Some(cx.time + Time::from_millis(block.bytes * 1_000 / rate));
                cursor.next = block.next;
                self.replication.repairs.scrubbed_bytes += block.bytes;
                return;
            }
            Ok(None) => {}
            Err(error) => {
                let label = self.stream_replicas.get(&cursor.group).map(|replica| replica.label());
                let text = format!("Scrub of stream {} failed: {error}", label.unwrap_or_default());
                cx.out.log(Level::Warn, &text);
            }
        }
        (cursor.group, cursor.next) = (cursor.group.next(), StreamSequence::ZERO);
    }
}
