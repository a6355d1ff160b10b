//! Decides which changes the meta leader offers, confirms them, and puts them into the log.

use super::message::{Message, Offer, OfferId, ProvisionalChange};
use crate::meta::assignment::{ConsumerAssignment, StreamAssignment};
use crate::meta::nodes::{Implementation, PROVISIONAL_PROTOCOL};
use crate::shard::meta::context::LeaderContext;
use cluster_raft::types::{PeerId, Position};
use cluster_replication::facts::ClusterFacts;
use cluster_replication::request::audit_deletion;
use jetstream_api::config::RetentionPolicy;
use jetstream_api::requests::{ConsumerAction, CreateConsumerRequest};
use std::sync::Arc;

/// The largest configuration of a provisional consumer, which bounds the memory of the members and
/// the size of their reports.
const MAX_CONFIG_BYTES: usize = 16 << 10;
/// The maximum number of changes in one report.
const MAX_REPORTED: usize = 32;

/// Offers the creation of a consumer. Returns `false` if the caller must propose it instead.
pub(crate) fn offer_creation(
    new: &ConsumerAssignment,
    stream: &StreamAssignment,
    cx: &mut LeaderContext<'_>,
) -> bool {
    is_eligible(new, stream) && cx.meta.offers.may_create(new) && offer(new, false, cx)
}

/// Offers the removal of a consumer. Returns `false` if the caller must propose it instead.
pub(crate) fn offer_removal(gone: &ConsumerAssignment, cx: &mut LeaderContext<'_>) -> bool {
    cx.meta.offers.may_remove(gone) && offer(gone, true, cx)
}

/// Returns whether a consumer may be provisional: it leaves nothing on a disk, and no message
/// depends on it.
fn is_eligible(consumer: &ConsumerAssignment, stream: &StreamAssignment) -> bool {
    let (config, group) = (&consumer.consumer.config, &consumer.group);
    config.mem_storage
        && !config.is_durable()
        && !config.is_internal()
        && consumer.consumer.bytes() <= MAX_CONFIG_BYTES
        && !group.is_replicated()
        && group.shares_peer_with(&stream.group)
        && stream.stream.config.retention == RetentionPolicy::Limits
        && stream.group.desired.is_none()
}

fn knows_offers(peer: PeerId, facts: &ClusterFacts) -> bool {
    let implementation = facts.nodes.get(peer).map(|node| node.implementation);
    matches!(implementation, Some(Implementation::Ours(PROVISIONAL_PROTOCOL..)))
}

/// Returns whether a member will answer an offer soon. An answer from another cluster can take
/// longer than a commit, which needs only the nearest majority.
fn takes_offers(peer: PeerId, facts: &ClusterFacts) -> bool {
    knows_offers(peer, facts)
        && facts.nodes.takes_work(peer)
        && facts.nodes.get(peer).is_some_and(|node| node.cluster == facts.settings.cluster)
}

fn offer(consumer: &ConsumerAssignment, is_removal: bool, cx: &mut LeaderContext<'_>) -> bool {
    let (own, members) = (cx.facts.own, cx.meta_members().to_vec());
    let Some(last) = last_position(cx) else { return false };
    if cx.meta.offers.is_paused(cx.time)
        || !members.iter().all(|peer| *peer == own || takes_offers(*peer, cx.facts))
    {
        return false;
    }
    // Use the assignment as the other members will decode it.
    let decoded = ConsumerAssignment::decode(&consumer.encode());
    let Some(consumer) = decoded.ok().filter(|it| it.consumer.unsupported().is_none()) else {
        return false;
    };

    let change = ProvisionalChange { consumer: Arc::new(consumer), is_removal };
    let follows = cx.meta.offers.has_unconfirmed();
    let id = OfferId { term: last.term.0, number: cx.meta.offers.add(change.clone(), cx.time) };
    cx.meta.record_proposals(vec![change.to_op()], std::iter::empty(), &cx.facts.assignments);

    let offer = Offer { leader: own.0, id, after: last.index.0, follows, change };
    cx.meta.provisional.receive(offer.clone());
    Message::Offer(offer).send(&members, &mut cx.local());
    true
}

/// Returns the end of the log, if this server leads and has written an entry in its term.
fn last_position(cx: &LeaderContext<'_>) -> Option<Position> {
    let last = cx.groups.raft(cx.meta.id())?.last();
    (Some(last.term) == cx.meta.term()).then_some(last)
}

/// Records that a member holds an offer. Returns the last offer that is now confirmed, which this
/// server must apply too.
pub(crate) fn held(peer: PeerId, offer: OfferId, cx: &mut LeaderContext<'_>) -> Option<OfferId> {
    if cx.meta.term()?.0 != offer.term {
        return None;
    }
    let members = cx.meta_members().to_vec();
    cx.meta.offers.record_held(peer, offer.number);
    let (number, removals) = cx.meta.offers.confirm(&members)?;

    let confirmed = OfferId { number, ..offer };
    Message::Confirmed(confirmed).send(&members, &mut cx.local());
    for removal in removals {
        audit_deletion(&removal.to_op(), &mut cx.engine.context(cx.now, cx.out));
    }
    Some(confirmed)
}

/// Proposes the offers that have stayed outside the log for long enough.
pub(crate) fn propose_due(cx: &mut LeaderContext<'_>) {
    let due = cx.meta.offers.take_due(cx.time);
    cx.propose_offers(due);
}

/// Proposes the changes of earlier terms that this server, as the new leader, holds or has applied.
pub(crate) fn inherit(cx: &mut LeaderContext<'_>) {
    let Some(term) = cx.meta.term() else { return };
    let earlier = cx.meta.provisional.unsettled(term, cx.time).filter(|(id, _)| id.term < term.0);
    let ops = earlier.map(|(_, change)| change.to_op()).collect();
    cx.propose_ops(ops);
}

/// Asks the meta leader to settle the changes that should be in the log by now.
pub(crate) fn report_unsettled(cx: &mut LeaderContext<'_>) {
    let applied = cx.facts.progress.completed;
    let Some(leader) = cx.meta.leader() else { return };
    // The entries that this server has not applied may settle the changes.
    if cx.groups.raft(cx.meta.id()).is_none_or(|raft| raft.last() != applied) {
        return;
    }
    if leader == cx.facts.own {
        return inherit(cx);
    }

    let unsettled = cx.meta.provisional.unsettled(applied.term, cx.time);
    let changes: Vec<_> = unsettled.take(MAX_REPORTED).collect();
    if cx
        .facts
        .nodes
        .get(leader)
        .is_some_and(|it| it.implementation.is_before(PROVISIONAL_PROTOCOL))
    {
        // Such a leader does not check a proposal, so only a removal is safe.
        for (_, change) in changes {
            cx.forward_proposal(ProvisionalChange::removal_of(&change.consumer).to_op());
        }
    } else if !changes.is_empty() {
        let applied = (applied.term.0, applied.index.0);
        Message::Unsettled { applied, changes }.send(&[leader], &mut cx.local());
    }
}

/// Settles the changes that a member has reported. The log gets a consumer of an earlier term if
/// there is still room for it, and otherwise its removal.
pub(crate) fn settle(
    applied: (u64, u64),
    changes: Vec<(OfferId, ProvisionalChange)>,
    cx: &mut LeaderContext<'_>,
) {
    // An entry that the member has not applied may have removed the consumers.
    if last_position(cx).is_none_or(|last| (last.term.0, last.index.0) != applied) {
        return;
    }

    for (id, change) in changes {
        let consumer = &*change.consumer;
        let planned = cx.planned().consumer(consumer.account(), &consumer.stream, &consumer.name);
        if planned.is_some_and(|it| change.is_about(it)) {
            continue;
        }
        let is_name_free = planned.is_none();
        if change.is_removal {
            cx.propose(change.to_op());
        } else if id.term < applied.0 {
            let stays = is_name_free && has_room(consumer, cx);
            let change = if stays { change } else { ProvisionalChange::removal_of(consumer) };
            cx.propose(change.to_op());
        }
    }
}

/// Returns whether the stream, and the limits on its consumers, still allow a consumer.
fn has_room(consumer: &ConsumerAssignment, cx: &mut LeaderContext<'_>) -> bool {
    let account = consumer.account();
    if !cx.planned_stream(account, &consumer.stream).is_ok_and(|it| is_eligible(consumer, &it)) {
        return false;
    }
    let request = CreateConsumerRequest {
        stream_name: consumer.stream.clone(),
        config: consumer.consumer.config.clone(),
        action: ConsumerAction::Create,
        pedantic: false,
    };
    let planned = cx.meta.planned(&cx.facts.assignments);
    let checked = cx.engine.context(cx.now, cx.out).plan_consumer(planned, account, request);
    checked.is_ok()
}
