//! Takes a shard's streams through the [comparison of their replicas](crate::stream::digest).
//!
//! Invariant: a shard compares at most one part at a time.

use super::StreamReplicas;
use crate::context::ReplicationContext;
use crate::entries::stream::Marker;
use crate::settings::Scrub;
use crate::stream::digest::ReplicaDigest;
use cluster_raft::types::PeerId;
use jetstream::shard::GroupId;
use jetstream_api::types::StreamSequence;
use jetstream_stream::Stream;
use jetstream_util::time::{Now, Time};

/// How long a leader waits for its own digest before it skips the stream for this pass.
const MAX_WAIT: Time = Time::from_secs(10);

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
    /// Returns the marker that the leader of a group must propose.
    pub(super) fn step(
        &mut self,
        streams: &StreamReplicas,
        cx: &mut ReplicationContext<'_>,
    ) -> Option<(GroupId, Marker)> {
        let pace = cx.facts.settings.scrub;
        let first = self.due_group(pace, cx.time)?;
        let can_compare = |peer: &PeerId| *peer != cx.facts.own && cx.facts.has_extensions(*peer);
        let mut led = streams.range(first..).filter(|(_, replica)| replica.leads());
        let next = led.find(|(id, _)| cx.groups.peers(**id).iter().any(can_compare));
        let Some((&id, replica)) = next else {
            self.finish(pace, cx.time);
            return None;
        };

        let marker = if self.is_waiting_for(id) {
            let rate = pace.bytes_per_second / cx.facts.shard.stream_shards().len() as u64;
            self.end_part(replica.digest(), rate, cx.time)
        } else {
            let stream = cx.engine.stream(replica.stream());
            let part = cx.random.next();
            stream.map(|stream| self.begin_part(id, stream, part, cx.time, cx.now))
        };
        Some((id, marker?))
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
        now: Now,
    ) -> Marker {
        if std::mem::replace(&mut self.group, group) != group {
            self.range = None;
        }
        let (from, _) = *self.range.get_or_insert((StreamSequence::new(1), stream.last_sequence()));
        self.pending = Some((id, time));
        let max_age = stream.config().max_age;
        let since =
            if max_age > 0 { now.wall.nanos().saturating_sub(max_age / 2) } else { i64::MIN };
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
    use crate::replicas::Arc;
    use crate::stream::digest::Digest;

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
