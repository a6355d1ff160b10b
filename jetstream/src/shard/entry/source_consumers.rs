//! An origin's part when a mirror or source gets another consumer.
//!
//! Invariant: a consumer makes way only for one that holds the same backlog.

use crate::shard::{ConsumerId, ShardContext, StreamEntry};

/// Tells the consumers of mirrors and sources of their stream's new retention policy.
pub(super) fn follow_retention(entry: &mut StreamEntry, cx: &mut ShardContext<'_>) {
    let retention = entry.stream.config().retention;
    for id in entry.consumers.sourcing().clone() {
        entry.with_consumer(id, cx, |it, turn| it.consumer.review_kind(retention, turn.now));
    }
}

/// Removes the direct consumers of a mirror or source, if it has just asked for the durable `id`.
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
