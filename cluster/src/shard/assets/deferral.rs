//! Defers the start of an unreplicated consumer while its stream's replica cannot be read.
//! Replicated consumers wait in `ConsumerReplica::start_delivering` instead.
//!
//! Invariant: the client of a deferred change gets a reply, also if the change is never carried out.

use super::Assets;
use super::replies::Reply;
use crate::meta::Change;
use crate::meta::assignment::ConsumerAssignment;
use cluster_replication::changes::Origin;
use cluster_replication::hosting::HostingContext;
use cluster_replication::work::reads::is_linearizable;
use jetstream_api::error::{ApiError, ErrorKind};

/// The most earlier requests that wait for one deferred consumer. Clients that retry while the
/// stream has no quorum would otherwise add requests without end.
const MAX_DEFERRED_REPLIES: usize = 256;

/// Returns whether the change was deferred.
pub(super) fn try_defer(
    change: &Change,
    origin: Origin,
    assets: &mut Assets,
    cx: &mut HostingContext<'_>,
) -> bool {
    let (Change::Consumer(consumer, _) | Change::NoConsumer(consumer, _)) = change else {
        return false;
    };
    let earlier = cx.take_deferred(&consumer.name);
    if matches!(change, Change::NoConsumer(..)) || !consumer.group.has(cx.facts.own) {
        if !earlier.is_empty() {
            cx.remove_stored_consumer(&consumer.name);
            let text = "consumer was deleted or moved before it had started";
            refuse(earlier, &ErrorKind::ConsumerCreate.with(text), cx);
        }
        return false;
    }

    // The latest change suffices, but the clients of earlier ones wait for their replies.
    let is_deferred = must_wait(consumer, assets, cx);
    let (mut kept, mut dropped): (Vec<_>, Vec<_>) = earlier.into_iter().partition(|it| {
        is_deferred && reply_of(it).is_some_and(|reply| reply.group == consumer.group.name)
    });
    dropped.extend(kept.drain(..kept.len().saturating_sub(MAX_DEFERRED_REPLIES)));
    if !dropped.is_empty() {
        refuse(dropped, &ErrorKind::ClusterNotAvail.into(), cx);
    }
    if is_deferred {
        kept.push((change.clone(), origin));
        cx.defer(&consumer.name, kept);
    }
    is_deferred
}

fn reply_of((change, origin): &(Change, Origin)) -> Option<Reply> {
    match change {
        Change::Consumer(new, old) if *origin == Origin::Log => {
            Reply::of_consumer(new, old.as_deref())
        }
        _ => None,
    }
}

fn refuse(changes: Vec<(Change, Origin)>, error: &ApiError, cx: &mut HostingContext<'_>) {
    let Some(stream) = cx.hosted() else { return };
    for reply in changes.iter().filter_map(reply_of) {
        reply.refuse(stream, error.clone(), &mut cx.replication());
    }
}

fn must_wait(
    consumer: &ConsumerAssignment,
    assets: &mut Assets,
    cx: &mut HostingContext<'_>,
) -> bool {
    let (stream, name) = (cx.stream, &consumer.name);
    let Some(id) = cx.hosted() else { return false };
    let Some(group) = assets.replicas().group_id(id) else { return false };
    if consumer.group.is_replicated() || cx.engine().hosted_consumer(id, name).is_some() {
        return false;
    }

    assets.replicas_mut().update_status(group, &mut cx.replication());
    let Some(replica) = cx.engine().stream(id) else { return false };
    // A stored consumer has already chosen its start position, so it can run without a leader
    // unless it must read its pending messages. A stream that removes the messages that no consumer
    // needs must know about the consumer.
    let is_ordered = consumer.consumer.config.max_ack_pending_per_subject().is_some();
    let can_resume =
        (replica.replica_status().is_consistent && !is_ordered) || replica.removes_acknowledged();
    let stored = || cx.engine().files().stored_consumer(&stream.account, &stream.stream, name);
    let is_current = replica.replica_status().is_current;
    if (is_current && !is_linearizable(id, cx.engine()))
        || (can_resume && matches!(stored(), Ok(Some(_))))
    {
        return false;
    }

    let created = consumer.created.to_timestamp();
    !(is_current && assets.replicas_mut().may_start(group, (name, created), &mut cx.replication()))
}
