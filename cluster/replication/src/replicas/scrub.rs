//! The scrub, which reads all replicas in the background so that [`super::streams::repair`] finds
//! corruption early.
//!
//! Invariant: a shard reads one block at a time, and the server reads no faster than
//! [`Scrub::bytes_per_second`].

use crate::context::LocalContext;
use crate::stream::StreamReplicas;
use crate::work::RepairCounts;
use jetstream::shard::{GroupId, Level, StreamId};
use jetstream_api::config::StorageType;
use jetstream_api::types::StreamSequence;
use jetstream_store::ScrubProgress;
use jetstream_store::error::StoreResult;
use jetstream_util::time::Time;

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
    pub(crate) fn start(&mut self, streams: &StreamReplicas, cx: &mut LocalContext<'_>) {
        let settings = cx.facts.settings.scrub;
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
    pub(crate) fn end(
        &mut self,
        streams: &StreamReplicas,
        counts: &mut RepairCounts,
        cx: &mut LocalContext<'_>,
    ) {
        let Some(scrubbed) = self.outcome.take() else { return };
        self.due = Some(cx.time);
        match scrubbed {
            Ok(Some(block)) => {
                let shards = cx.facts.shard.stream_shards().len() as u64;
                let rate = (cx.facts.settings.scrub.bytes_per_second / shards).max(1);
                self.due = Some(cx.time + Time::from_millis(block.bytes * 1_000 / rate));
                self.next = block.next;
                counts.scrubbed_bytes += block.bytes;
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
