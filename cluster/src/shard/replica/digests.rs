//! Compares the replicas of a stream in the background.
//!
//! The leader proposes a [`Marker::Digest`]. At that entry, every replica hashes the same bounded
//! part of its messages. The leader then proposes its hash in a [`Marker::Compare`], and a follower
//! with a different hash reports the difference. Nothing is repaired, because a hash does not show
//! which replica is correct.
//!
//! Under a Go leader, each replica expires messages by its own clock. The hash therefore leaves out
//! messages with a TTL, and messages older than half of `max_age`. A replica that cannot be sure of
//! its hash produces no hash.
//!
//! Invariant: a shard compares at most one part at a time.

use super::streams::StreamReplicas;
use crate::entries::stream::{Marker, StreamOp};
use crate::shard::{ClusterContext, Scrub};
use cluster_raft::types::PeerId;
use jetstream::shard::GroupId;
use jetstream_api::headers;
use jetstream_api::types::StreamSequence;
use jetstream_store::Store;
use jetstream_store::filter::SubjectFilter;
use jetstream_stream::Stream;
use jetstream_util::time::Time;
use jetstream_util::time::Timestamp;
use std::sync::{Arc, OnceLock};
use xxhash_rust::xxh64::Xxh64;

/// The size of one part, which is limited because the stream waits while the part is read. All
/// replicas must agree on this value and on `MESSAGE_BYTES`, so changing either requires a new
/// marker.
const MAX_PART_BYTES: u64 = 1 << 20;
/// The bytes charged for each message in addition to its own size.
const MESSAGE_BYTES: u64 = 128;
/// How long a leader waits for its own digest before it skips the stream for this pass.
const MAX_WAIT: Time = Time::from_secs(10);
/// The minimum time between two reports from one replica.
const REPORT_INTERVAL: Time = Time::from_secs(60);

/// A replica's result for one part of a stream.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct Digest {
    hash: Option<u64>,
    pub first: StreamSequence,
    pub last: StreamSequence,
    bytes: u64,
}

impl Digest {
    fn of(store: &mut dyn Store, first: StreamSequence, since: i64, now: Timestamp) -> Digest {
        let max_age = store.config().max_age;
        let mut is_sure = max_age <= 0 || now.nanos().saturating_sub(max_age) < since;
        let mut hasher = Xxh64::new(0);
        let mut hashed = 0;
        let mut skipped = 0;
        let mut last = first.previous();
        while hashed < MAX_PART_BYTES && skipped < MAX_PART_BYTES {
            let found = store.load_next(&SubjectFilter::All, last.next());
            is_sure &= found.is_ok();
            let Some(message) = found.ok().and_then(|found| found.found()) else {
                last = store.fast_state().last_seq;
                break;
            };

            last = message.sequence();
            let parts = [message.subject(), message.header(), message.payload()];
            let bytes = MESSAGE_BYTES + parts.iter().map(|part| part.len() as u64).sum::<u64>();
            let time = message.timestamp().nanos();
            if time < since || headers::value(message.header(), headers::TTL).is_some() {
                skipped += bytes;
                continue;
            }

            hashed += bytes;
            hasher.update(&last.get().to_le_bytes());
            hasher.update(&time.to_le_bytes());
            for part in parts {
                hasher.update(&(part.len() as u64).to_le_bytes());
                hasher.update(part);
            }
        }

        // If the skipped messages reach the size limit of the part, the part may end at a different
        // sequence on another replica.
        is_sure &= skipped < MAX_PART_BYTES && store.lost().is_none();
        Digest { hash: is_sure.then(|| hasher.digest()), first, last, bytes: hashed + skipped }
    }
}

/// One replica's latest digest.
#[derive(Default)]
pub(crate) struct ReplicaDigest {
    latest: Option<(u64, Arc<OnceLock<Digest>>)>,
    next_report: Time,
}

impl ReplicaDigest {
    /// Returns the work for a [`Marker::Digest`], which must run before the next entry is applied.
    pub(super) fn begin(
        &mut self,
        id: u64,
        from: u64,
        since: i64,
        now: Timestamp,
    ) -> impl FnOnce(&mut dyn Store) + Send + use<> {
        let result = Arc::new(OnceLock::new());
        self.latest = Some((id, result.clone()));
        move |store: &mut dyn Store| {
            result.get_or_init(|| Digest::of(store, from.into(), since, now));
        }
    }

    fn result(&self, id: u64) -> Option<Digest> {
        self.latest.as_ref().filter(|(latest, _)| *latest == id)?.1.get().copied()
    }

    /// Returns this replica's digest for a [`Marker::Compare`], and whether the digest matches the
    /// leader's `hash`. Returns `None` if this replica has no hash for the part.
    pub(super) fn compare(&self, id: u64, hash: u64) -> Option<(Digest, bool)> {
        let digest = self.result(id)?;
        Some((digest, digest.hash? == hash))
    }

    /// Returns whether a difference should be reported now. Reports are rate-limited because a
    /// large stream may differ in every part.
    pub(super) fn may_report(&mut self, now: Time) -> bool {
        let is_due = self.next_report <= now;
        if is_due {
            self.next_report = now + REPORT_INTERVAL;
        }
        is_due
    }
}

/// A shard's pass over the streams that it leads. At most one part is in progress.
#[derive(Default)]
pub(crate) struct DigestPass {
    group: GroupId,
    /// The next sequence to compare in the group's stream, and the stream's last sequence when the
    /// pass reached the stream.
    range: Option<(StreamSequence, StreamSequence)>,
    /// The id of the part in progress, and when the part was proposed.
    pending: Option<(u64, Time)>,
    due: Option<Time>,
}

impl DigestPass {
    /// Takes the next step in comparing the replicas of the streams that this shard leads.
    pub(super) fn step(&mut self, streams: &StreamReplicas, cx: &mut ClusterContext<'_>) {
        let pace = cx.settings.scrub;
        let Some(first) = self.due_group(pace, cx.time) else { return };
        let can_compare = |peer: &PeerId| *peer != cx.own && cx.has_extensions(*peer);
        let mut led = streams.range(first..).filter(|(_, replica)| replica.leads());
        let next = led.find(|(id, _)| cx.groups.peers(**id).iter().any(can_compare));
        let Some((&id, replica)) = next else { return self.finish(pace, cx.time) };

        let marker = if self.is_waiting_for(id) {
            let rate = pace.bytes_per_second / cx.shard.stream_shards().len() as u64;
            self.end_part(replica.digest(), rate, cx.time)
        } else {
            let stream = cx.engine.stream(replica.stream());
            let part = cx.random.next();
            stream.map(|stream| self.begin_part(id, stream, part, cx.time, cx.now))
        };
        if let Some(marker) = marker {
            replica.propose(Some(StreamOp::Marker(marker)), cx);
        }
    }

    /// Returns the lowest group that the pass has not finished, or `None` if no step is due.
    fn due_group(&self, pace: Scrub, now: Time) -> Option<GroupId> {
        (self.due.unwrap_or(pace.first_after) <= now).then_some(self.group)
    }

    /// Ends the pass when no group is left, and schedules the next pass.
    fn finish(&mut self, pace: Scrub, now: Time) {
        *self = DigestPass { due: Some(now + pace.pause), ..DigestPass::default() };
    }

    /// Returns whether the next step for `group` is [`DigestPass::end_part`].
    fn is_waiting_for(&self, group: GroupId) -> bool {
        self.group == group && self.pending.is_some()
    }

    /// Returns the marker that begins the next step of a stream. `id` must be random.
    fn begin_part(
        &mut self,
        group: GroupId,
        stream: &Stream,
        id: u64,
        time: Time,
        now: Timestamp,
    ) -> Marker {
        if std::mem::replace(&mut self.group, group) != group {
            self.range = None;
        }
        let (from, _) = *self.range.get_or_insert((StreamSequence::new(1), stream.last_sequence()));
        self.pending = Some((id, time));
        let max_age = stream.config().max_age;
        let since = if max_age > 0 { now.nanos().saturating_sub(max_age / 2) } else { i64::MIN };
        Marker::Digest { id, from: from.get(), since }
    }

    /// Returns the marker with the leader's hash, or `None` if the leader has no hash.
    fn end_part(
        &mut self,
        own: &ReplicaDigest,
        bytes_per_second: u64,
        now: Time,
    ) -> Option<Marker> {
        let (id, began) = self.pending?;
        let digest = own.result(id);
        if digest.is_none() && now < began + MAX_WAIT {
            return None;
        }

        self.pending = None;
        let rest = digest.zip(self.range).map(|(digest, (_, end))| (digest.last.next(), end));
        self.range = rest.filter(|(next, end)| next <= end);
        if self.range.is_none() {
            self.group = self.group.next();
        }

        let digest = digest?;
        self.due = Some(began + Time::from_millis(digest.bytes * 1_000 / bytes_per_second.max(1)));
        Some(Marker::Compare { id, hash: digest.hash? })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn digest_part_is_compared_with_the_leaders_hash_or_skipped_after_a_timeout() {
        let (group, last) = (GroupId::new(1), StreamSequence::new(5));
        let waiting = || DigestPass {
            group,
            range: Some((StreamSequence::new(1), StreamSequence::new(9))),
            pending: Some((7, Time::ZERO)),
            due: None,
        };
        let (mut pass, mut own) = (waiting(), ReplicaDigest::default());
        assert!(pass.end_part(&own, 1, MAX_WAIT / 2).is_none() && pass.is_waiting_for(group));
        assert!(pass.end_part(&own, 1, MAX_WAIT).is_none() && pass.group == group.next());

        own.latest =
            Some((7, Arc::new(Digest { hash: Some(3), last, ..Digest::default() }.into())));
        let mut pass = waiting();
        assert!(matches!(
            pass.end_part(&own, 1, Time::ZERO),
            Some(Marker::Compare { id: 7, hash: 3 })
        ));
        assert!(
            !pass.is_waiting_for(group) && pass.range.is_some_and(|(next, _)| next == last.next())
        );
        let matches = |id, hash| own.compare(id, hash).map(|(_, matches)| matches);
        assert_eq!([matches(7, 3), matches(7, 4), matches(8, 3)], [Some(true), Some(false), None]);
    }
}
