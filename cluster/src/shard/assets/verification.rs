//! Verifies a replica by reading it from disk. This happens before the replica becomes the only
//! copy of its stream, and before the only copy gets a Go server as a peer.
//!
//! The store records any corruption that the reads find. The replica then handles the corruption as
//! for any other read, at a time when its peers still have their copies. The replica repairs the
//! corruption, or transfers leadership if a block is unreadable.
//!
//! Invariant: a replica is verified only while it has no lost message and no unreadable block.

use cluster_replication::context::LocalContext;
use jetstream::shard::{GroupId, ShardEvent, StreamId};
use jetstream_api::config::StorageType;
use jetstream_api::types::StreamSequence;
use jetstream_store::error::StoreResult;
use jetstream_store::{ScrubProgress, Store};
use jetstream_stream::Stream;
use jetstream_util::time::Time;

/// A leader's progress in verifying its replica.
#[derive(Default)]
pub(super) struct Verification {
    /// Where the next block begins.
    next: StreamSequence,
    /// The stream's last sequence at the first read. Verification ends there, so that publishers
    /// cannot prolong it.
    last: Option<StreamSequence>,
    is_read: bool,
    /// When the running job began; `None` if no job is running.
    reading_since: Option<Time>,
}

impl Verification {
    /// Returns whether the replica is verified, so that the stream no longer needs its other
    /// replicas.
    pub(super) fn has_passed(&self, stream: &Stream) -> bool {
        let has_blocks =
            stream.config().storage == StorageType::File && stream.state().messages > 0;
        // A leader does not serve while it lacks messages that a peer may have, so `leads` also
        // covers missing messages.
        (self.is_read || !has_blocks) && !has_known_damage(stream) && stream.leads()
    }

    /// Starts a job that reads the next block, unless the replica is busy or must recover first.
    pub(super) fn read_next(&mut self, group: GroupId, id: StreamId, cx: &mut LocalContext<'_>) {
        let Some(stream) = cx.engine.stream(id) else { return };
        if self.reading_since.is_some() || has_known_damage(stream) {
            return;
        }
        self.last.get_or_insert(stream.last_sequence());

        let from = self.next;
        let read = move |store: &mut dyn Store| {
            Some(ShardEvent::Verified(group, store.scrub_uncached(from)))
        };
        if cx.with_stream(id, |it, cx| it.spawn_job(read, cx)) == Some(true) {
            self.reading_since = Some(cx.time);
        }
    }

    /// Records the outcome of a job. Returns the job's start time if the block was read, and `None`
    /// otherwise. After an error, which the store reports, the same block is read again.
    pub(super) fn end_read(&mut self, outcome: StoreResult<Option<ScrubProgress>>) -> Option<Time> {
        let since = self.reading_since.take()?;
        match outcome.ok()? {
            Some(block) if Some(block.next) <= self.last => self.next = block.next,
            _ => self.is_read = true,
        }
        Some(since)
    }
}

fn has_known_damage(stream: &Stream) -> bool {
    stream.lost().is_some() || stream.unreadable().is_some()
}

#[cfg(test)]
mod tests {
    use crate::shard::tests::repair::{BLOCK, at_rest, damage, payloads};
    use crate::shard::tests::test_cluster::TestCluster;
    use serde_json::json;
    use std::path::Path;

    /// Scales `S` down to one replica, which then has only the data on its disk. Returns that
    /// replica's server.
    fn scale_down(cluster: &mut TestCluster) -> usize {
        cluster.begin_edit(json!({ "num_replicas": 1 }));
        cluster.seconds(30);
        let peers = cluster.peers("S");
        assert_eq!(peers.len(), 1, "{}", cluster.log());
        (0..3).for_each(|server| drop(cluster.disk(server).end_outage()));
        cluster.converge();
        cluster.stop(peers[0]);
        cluster.start(peers[0]);
        cluster.converge();
        peers[0]
    }

    /// Regression test: the leader's replica was always kept, and the intact copies were deleted.
    #[test]
    #[ignore = "long"]
    fn scale_down_loses_no_message_when_any_one_replica_has_a_bad_block() {
        for (bad, is_readable) in [(0, true), (0, false), (1, true), (1, false)] {
            let mut cluster = at_rest(json!({}));
            cluster.hand_over("S", 0);
            let disk = cluster.synced_disk(bad);
            if is_readable {
                damage(&cluster, bad, 7);
            } else {
                disk.deny(BLOCK);
            }

            let survivor = scale_down(&mut cluster);
            assert!(is_readable || survivor != bad, "{}", cluster.log());
            assert_eq!(cluster.content("S"), payloads(), "{bad}, readable: {is_readable}");
        }
    }

    #[test]
    fn scale_down_loses_no_messages_when_the_leaders_second_block_is_corrupt() {
        let mut cluster = TestCluster::with_stream(json!({ "max_bytes": 100_000 }));
        let body = "x".repeat(1_000);
        assert_eq!(cluster.send_all(&vec![("s.a", "", body.as_str()); 90]).len(), 90);
        cluster.seconds(130);
        let leader = cluster.leading("S");
        let block = Path::new("/js/A/streams/S/msgs/2.blk");
        assert!(cluster.synced_disk(leader).flip_bit(block, 500, 0));

        scale_down(&mut cluster);
        assert_eq!(cluster.content("S").len(), 90);
    }
}
