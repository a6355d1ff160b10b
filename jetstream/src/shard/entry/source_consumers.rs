//! Replaces the consumer of a mirror or source. This code runs on the origin stream.
//!
//! Invariant: a consumer is replaced only by a consumer that holds the same backlog.

use super::retention::Release;
use crate::shard::scheduler::store_queue::Phase;
use crate::shard::{ConsumerId, ShardContext, StreamEntry};
use jetstream_api::types::StreamSequence;

/// Notifies the consumers of mirrors and sources that their stream has a new retention policy.
pub(super) fn follow_retention(entry: &mut StreamEntry, cx: &mut ShardContext<'_>) {
    let retention = entry.stream.config().retention;
    for id in entry.consumers.sourcing().clone() {
        entry.with_consumer(id, cx, |it, turn| it.consumer.review_kind(retention, turn.now));
    }
}

/// Returns the header with the stream's history, for the reply to the mirror or source that reads
/// the consumer `id`.
pub(crate) fn tell_history(entry: &mut StreamEntry, id: ConsumerId) -> Vec<u8> {
    tell_epoch(entry, id);
    let reader = entry.consumers.get(id).map(|it| it.consumer.config());
    entry.stream.history_header(reader)
}

/// Records that a consumer's reader knows the current epoch, so that the consumer stops marking its
/// deliveries until the stream begins another epoch.
pub(crate) fn tell_epoch(entry: &mut StreamEntry, id: ConsumerId) {
    if let Some(told) = entry.consumers.get_mut(id) {
        told.consumer.tell_epoch(entry.stream.announced_epoch());
    }
}

/// Removes the direct consumers of a mirror or source, if that mirror or source has just requested
/// the durable consumer `id`.
pub(super) fn remove_replaced(entry: &mut StreamEntry, id: ConsumerId, cx: &mut ShardContext<'_>) {
    let consumers = &entry.consumers;
    let Some(durable) = consumers.get(id).filter(|it| it.consumer.config().is_source_durable())
    else {
        return;
    };

    let direct = consumers.direct().iter().filter_map(|id| consumers.get(*id));
    let replaced: Vec<ConsumerId> =
        direct.filter(|it| it.consumer.is_replaced_by(durable.name())).map(|it| it.id).collect();
    for id in replaced {
        // A failure is logged, and no request waits for this.
        let _ = entry.remove_consumer(id, cx);
    }
}

/// Removes the messages of a work queue, from `first` on, that another consumer has acknowledged
/// and that were kept only for the deleted durable consumer of a mirror or source.
pub(super) fn release_jobs(
    entry: &mut StreamEntry,
    first: StreamSequence,
    cx: &mut ShardContext<'_>,
) {
    let first = first.max(entry.sync.kept.through.next());
    let last = entry.consumers.furthest_position().min(entry.stream.last_sequence());
    // Remove nothing while the stream is starting, because consumers that are not open yet may need
    // the messages.
    if first > last || entry.queue.phase() != Phase::Running {
        return;
    }

    if entry.stream.is_replicated() {
        entry.stream.request_review(first, last);
    } else {
        entry.queue.push_release(Release::consumed(first, last), cx.backlog, cx.ready);
    }
}
