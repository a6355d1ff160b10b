//! Syncs what catch-ups have stored while they go on. Left to the operating system, it would reach
//! the disk in one burst, and the syncs that clients wait for would queue behind it. The entries
//! of the log that a replica applies before it is current count as part of its catch-up.
//!
//! Invariant: no catch-up of a server stores more while [`STOP_BYTES`] are unsynced.

use crate::shard::ClusterContext;
use crate::shard::exchange::Shared;
use jetstream::shard::StreamId;
use jetstream::types::StreamSequence;
use std::collections::BTreeMap;

/// A sync begins when the catch-ups of all shards have this much unsynced.
const SYNC_BYTES: usize = 2 << 20;
/// Catch-ups wait at this much. Each shard may still end its turn, for which this leaves room below
/// 16 MiB.
const STOP_BYTES: usize = 8 << 20;

/// What the catch-ups of one shard have stored and not synced.
#[derive(Default)]
pub(super) struct WriteBack {
    syncing: BTreeMap<StreamId, Stored>,
    /// What was stored and is not covered by a running sync.
    waiting: BTreeMap<StreamId, Stored>,
}

#[derive(Default)]
struct Stored {
    last: StreamSequence,
    bytes: usize,
}

/// Whether catch-ups must wait for the disk.
pub(super) fn is_behind(shared: &Shared) -> bool {
    shared.unsynced_bytes.get() >= STOP_BYTES
}

/// Counts the bytes that a catch-up has stored, which end with the message `last`.
pub(super) fn record(
    stream: StreamId,
    last: StreamSequence,
    bytes: usize,
    cx: &mut ClusterContext<'_>,
) {
    let stored = cx.work.write_back.waiting.entry(stream).or_default();
    stored.last = last;
    stored.bytes += bytes;

    cx.work.write_back.publish(cx);
    advance(cx);
}

/// Notes the syncs that have ended, and starts the next ones.
pub(super) fn advance(cx: &mut ClusterContext<'_>) {
    if cx.work.write_back.syncing.is_empty() && cx.work.write_back.waiting.is_empty() {
        return;
    }

    let mut state = std::mem::take(&mut cx.work.write_back);
    state.syncing.retain(|stream, stored| awaits_sync(*stream, stored.last, cx));
    state.publish(cx);

    if cx.shards.shared().unsynced_bytes.get() >= SYNC_BYTES {
        for (stream, stored) in std::mem::take(&mut state.waiting) {
            if state.syncing.contains_key(&stream) {
                state.waiting.insert(stream, stored);
                continue;
            }
            if awaits_sync(stream, stored.last, cx) {
                state.syncing.insert(stream, stored);
            }
        }
        state.publish(cx);
    }
    cx.work.write_back = state;
}

impl WriteBack {
    /// Tells the other shards how much this one has unsynced.
    fn publish(&self, cx: &ClusterContext<'_>) {
        let bytes = self.syncing.values().chain(self.waiting.values()).map(|it| it.bytes).sum();
        cx.shards.shared().unsynced_bytes.set(cx.shard.index, bytes);
    }
}

/// Whether a stream's messages up to `last` have yet to be synced; if so, a sync is started. A
/// stream that is gone or has failed must not hold up the others.
fn awaits_sync(stream: StreamId, last: StreamSequence, cx: &mut ClusterContext<'_>) -> bool {
    cx.engine.stream(stream).is_some_and(|it| it.write_error().is_none())
        && cx.with_stream(stream, |it, cx| it.sync_through(last, cx)) == Some(false)
}

#[cfg(test)]
mod tests {
    use crate::shard::Settings;
    use crate::shard::tests::test_cluster::{Profile, TestCluster};
    use serde_json::json;
    use std::time::Duration;

    const MESSAGE_BYTES: usize = 256 << 10;
    const STREAMS: [&str; 3] = ["S", "T", "U"];

    /// The messages that the second server has stored, and how many of them are not durable.
    fn stored(cluster: &mut TestCluster) -> (u64, u64) {
        let (mut all, mut unsynced) = (0, 0);
        for name in STREAMS {
            cluster.inside(1, name, |_, cx| {
                let id = cx.engine.hosted("A", name).filter(|id| cx.engine.can_apply(*id));
                if let Some(stream) = id.and_then(|id| cx.engine.replica(id)) {
                    all += stream.last_sequence().get();
                    unsynced +=
                        stream.last_sequence().get() - stream.store().durable_sequence().get();
                }
            });
        }
        (all, unsynced)
    }

    /// A catch-up used to sync only at its end. These messages are tiny on the route.
    #[test]
    fn a_refill_has_at_most_16_mib_unsynced() {
        let profiles = vec![Profile { shards: 2, ..Profile::default() }; 2];
        let mut cluster = TestCluster::of(profiles, Settings::default(), 0);
        let body = "x".repeat(MESSAGE_BYTES);
        for name in STREAMS {
            let placement = json!({ "tags": ["s0"] });
            cluster.add_stream(json!({ "name": name, "num_replicas": 1, "placement": placement }));
            cluster.send_all(&[(name, "", body.as_str()); 40]);
            cluster.update(name, json!({ "placement": null }));
        }
        cluster.mute(&["$JSC.SYNC."]);
        for name in STREAMS {
            cluster.update(name, json!({ "num_replicas": 2 }));
        }
        cluster.seconds(2);

        let until = cluster.now.saturating_add(Duration::from_secs(5));
        cluster.transit().hung_until.insert(1, until);
        cluster.mute(&[]);
        cluster.seconds(4);
        let (_, unsynced) = stored(&mut cluster);
        let bytes = unsynced * MESSAGE_BYTES as u64;
        assert!((4 << 20..=16 << 20).contains(&bytes), "{bytes} bytes are unsynced");

        cluster.converge();
        assert_eq!(stored(&mut cluster), (120, 0));
    }

    /// What came through the log once stayed unsynced in the store, and with an interval in the log.
    #[test]
    #[ignore = "long"]
    fn a_refill_from_the_log_has_at_most_16_mib_unsynced() {
        let mut cluster =
            TestCluster::with_stream(json!({ "metadata": { "sync_interval": "2m" } }));
        let follower = cluster.followers("S")[0];
        cluster.stop(follower);
        // Entries of this size are not compressed.
        let body = "x".repeat(8_000);
        for _ in 0..24 {
            cluster.send_all(&[("s.a", "", body.as_str()); 100]);
        }

        let disk = cluster.disk(follower).clone();
        let before = disk.bytes_written();
        cluster.start(follower);
        cluster.run_until(|_| {
            assert!(disk.unsynced_bytes() <= 16 << 20, "{} are unsynced", disk.unsynced_bytes());
            disk.bytes_written() - before > 36 << 20
        });
        cluster.converge();
        assert!(disk.unsynced_bytes() <= 4 << 20, "{} stay unsynced", disk.unsynced_bytes());
    }
}
