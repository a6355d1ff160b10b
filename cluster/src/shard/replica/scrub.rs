//! The scrub, which reads all replicas in the background so that [`super::streams::repair`] finds
//! corruption early.
//!
//! Invariant: a shard reads one block at a time, and the server reads no faster than
//! [`Scrub::bytes_per_second`].

use super::streams::StreamReplicas;
use crate::shard::ClusterContext;
use jetstream::shard::{GroupId, Level, StreamId};
use jetstream_api::config::StorageType;
use jetstream_api::types::StreamSequence;
use jetstream_store::ScrubProgress;
use jetstream_store::error::StoreResult;
use jetstream_util::time::Time;

/// The pace at which a server reads all its replicas to find corruption, and compares the replicas
/// of the streams that it leads.
#[derive(Clone, Copy, Debug)]
pub struct Scrub {
    /// The delay between server startup and the first pass.
    pub first_after: Time,
    /// The delay between two passes.
    pub pause: Time,
    /// The read rate within a pass.
    pub bytes_per_second: u64,
}

impl Default for Scrub {
    fn default() -> Scrub {
        Scrub {
            first_after: Time::from_secs(600),
            pause: Time::from_secs(24 * 3_600),
            bytes_per_second: 4 << 20,
        }
    }
}

/// The scrub's position.
#[derive(Default)]
pub(crate) struct ScrubCursor {
    /// The result of the last job, until the next check of the replicas.
    outcome: Option<StoreResult<Option<ScrubProgress>>>,
    group: GroupId,
    next: StreamSequence,
    /// When the next block is due; `None` before the first pass.
    due: Option<Time>,
}

impl ScrubCursor {
    /// Starts a job that reads and checks the next block of a replica, if a block is due.
    pub(crate) fn start(&mut self, streams: &StreamReplicas, cx: &mut ClusterContext<'_>) {
        let settings = cx.settings.scrub;
        if cx.time < *self.due.get_or_insert(settings.first_after) {
            return;
        }

        let is_on_disk = |stream: StreamId| {
            cx.engine
                .stream(stream)
                .is_some_and(|stream| stream.config().storage == StorageType::File)
        };
        let next = streams.range(self.group..).find(|(_, replica)| is_on_disk(replica.stream()));
        let Some((&group, replica)) = next else {
            *self = ScrubCursor { due: Some(cx.time + settings.pause), ..ScrubCursor::default() };
            return;
        };

        if group != self.group {
            self.group = group;
            self.next = StreamSequence::ZERO;
        }
        if cx.with_stream(replica.stream(), |it, cx| it.start_scrub(self.next, cx)).unwrap_or(false)
        {
            // No other block is due until `end` has the result of this job.
            self.due = Some(Time::MAX);
        }
    }

    /// Handles the result of a scrub job.
    pub(crate) fn end(&mut self, streams: &StreamReplicas, cx: &mut ClusterContext<'_>) {
        let Some(scrubbed) = self.outcome.take() else { return };
        self.due = Some(cx.time);
        match scrubbed {
            Ok(Some(block)) => {
                let shards = cx.shard.stream_shards().len() as u64;
                let rate = (cx.settings.scrub.bytes_per_second / shards).max(1);
                self.due = Some(cx.time + Time::from_millis(block.bytes * 1_000 / rate));
                self.next = block.next;
                cx.work.repairs.scrubbed_bytes += block.bytes;
                return;
            }
            Ok(None) => {}
            Err(error) => {
                let label = streams.get(&self.group).map(|replica| replica.label());
                let text = format!("Scrub of stream {} failed: {error}", label.unwrap_or_default());
                cx.out.log(Level::Warn, &text);
            }
        }
        self.group = self.group.next();
        self.next = StreamSequence::ZERO;
    }

    /// Keeps the result of a job for [`ScrubCursor::end`].
    pub(crate) fn record(&mut self, outcome: StoreResult<Option<ScrubProgress>>) {
        self.outcome = Some(outcome);
    }
}

#[cfg(test)]
mod tests {
    use crate::shard::tests::repair::{at_rest, counts, damage, payloads};
    use crate::shard::tests::script::text;
    use jetstream_disk::Disk;
    use serde_json::json;
    use std::path::Path;

    #[test]
    #[ignore = "long"]
    fn the_scrub_finds_corruption_and_only_the_corrupt_messages_are_fetched() {
        let mut cluster = at_rest(json!({}));
        let advisories = cluster.subscribe(0, "$JS.EVENT.ADVISORY.STREAM.*.S");
        [0, 7, 19].into_iter().for_each(|number| damage(&cluster, 1, number));
        cluster.seconds(500);
        assert_eq!(counts(&mut cluster), [(0, 0), (3, 0), (0, 0)], "{}", cluster.log());
        let told = cluster.take(advisories).into_iter().map(|advisory| text(&advisory.subject));
        let told: Vec<String> = told.filter(|subject| subject.contains("REPLICA")).collect();
        assert_eq!(
            told,
            ["DAMAGED", "REPAIRED"]
                .map(|kind| format!("$JS.EVENT.ADVISORY.STREAM.REPLICA_{kind}.S"))
        );
        assert_eq!(cluster.content("S"), payloads());
        // The repaired messages are also in the files.
        cluster.kill(1, true);
        cluster.disk(1).remove_file(Path::new("/js/A/streams/S/msgs/index.db")).ok();
        cluster.start(1);
        assert_eq!(cluster.content("S"), payloads());
        assert_eq!(counts(&mut cluster), [(0, 0); 3]);
    }
}
