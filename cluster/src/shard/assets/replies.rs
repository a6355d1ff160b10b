//! Holds the replies to clients that have created or updated a stream or consumer. Every replica
//! keeps the replies, and the group's leader sends them.
//!
//! Invariant: while a replica is in its group, it drops a reply only if it has sent the reply,
//! another leader is able to send the reply, or too many replies are waiting. A leader sends its
//! replies before it transfers leadership, unless they take longer than [`MAX_TRANSFER_DELAY`].

use super::Assets;
use super::consumer_barrier::WaitingReply;
use super::info::show_asset;
use super::registry::Registry;
use crate::meta::assignment::{ConsumerAssignment, Requester, StreamAssignment};
use crate::meta::convergence::Asset;
use cluster_raft::Raft;
use cluster_raft::types::PeerId;
use cluster_replication::context::ReplicationContext;
use cluster_replication::request::RequestInfo;
use jetstream::shard::{
    Announcement, AssetId, ConsumerEntry, GroupId, ReplyTo, StreamEntry, StreamId,
};
use jetstream_api::config::ConsumerConfig;
use jetstream_api::error::ApiError;
use jetstream_api::message::Incoming;
use jetstream_consumer::index::filters;
use jetstream_store::limits::Limits;
use jetstream_stream::Stream;
use jetstream_util::time::Time;
use std::collections::{BTreeMap, BTreeSet, VecDeque};
use sublist::subject::is_subset_match;

/// The maximum number of replies that wait for one group. Beyond the limit, the oldest reply is
/// dropped, because its client has given up.
const MAX_REPLIES: usize = 1_024;
/// How long a follower keeps the reply to an update that its leader is expected to send. The leader
/// may have begun a leadership transfer before it applies the update. If the leader has replied
/// after all, the relay drops the second reply.
const STANDBY: Time = Time::from_secs(1);
/// How long a leadership transfer waits for the leader's replies. The wait is limited because the
/// leader may be transferring leadership because of a fault that also blocks the replies.
const MAX_TRANSFER_DELAY: Time = Time::from_secs(1);

/// The pending reply to a client that has created or updated an asset.
#[derive(Clone, Debug)]
pub(crate) struct Reply {
    pub subject: String,
    request_subject: String,
    client: Requester,
    pub announcement: Announcement,
    /// The name of the group in the assignment.
    pub group: String,
    /// Whether the update removes subjects from a consumer's filters.
    pub narrows_filters: bool,
    /// Whether the reply no longer needs to wait for the stream's leader; see
    /// [`super::consumer_barrier`].
    is_confirmed: bool,
    /// Whether sending the reply has no side effects. The reply to a creation publishes an
    /// advisory, and the reply to a source's request resets the source's consumer.
    is_repeatable: bool,
    /// Whether an earlier leader was expected to send the reply. That leader may have written later
    /// updates to the log that this server does not know about yet.
    is_inherited: bool,
}

impl Reply {
    /// Returns the reply that a new stream assignment requires, or `None` if no client is waiting.
    /// The steps of a migration repeat the reply subject of the request that began the migration,
    /// and that request is answered only once.
    pub(crate) fn of_stream(
        new: &StreamAssignment,
        old: Option<&StreamAssignment>,
    ) -> Option<Reply> {
        let announcement = match old {
            None => Announcement::Created,
            Some(_) if new.subject.starts_with("$JS.API.STREAM.CREATE.") => Announcement::Exists,
            Some(_) => Announcement::Updated,
        };
        let is_new = !new.reply.is_empty() && old.is_none_or(|old| old.reply != new.reply);
        is_new.then(|| Reply {
            subject: new.reply.clone(),
            request_subject: new.subject.clone(),
            client: new.client.clone(),
            group: new.group.name.clone(),
            is_confirmed: false,
            is_inherited: false,
            is_repeatable: old.is_some(),
            narrows_filters: false,
            announcement,
        })
    }

    pub(crate) fn of_consumer(
        new: &ConsumerAssignment,
        old: Option<&ConsumerAssignment>,
    ) -> Option<Reply> {
        let is_new = !new.reply.is_empty() && old.is_none_or(|old| old.reply != new.reply);
        is_new.then(|| Reply {
            subject: new.reply.clone(),
            request_subject: new.subject.clone(),
            client: new.client.clone(),
            group: new.group.name.clone(),
            is_confirmed: false,
            is_inherited: false,
            is_repeatable: old.is_some() && !new.consumer.config.sourcing,
            narrows_filters: old
                .is_some_and(|old| narrows_filters(&old.consumer.config, &new.consumer.config)),
            announcement: if old.is_some() { Announcement::Updated } else { Announcement::Created },
        })
    }

    /// Answers the request for a consumer of `stream` with an error.
    pub(super) fn refuse(
        &self,
        stream: StreamId,
        error: ApiError,
        cx: &mut ReplicationContext<'_>,
    ) {
        let requested = ReplyTo::new(&cx.facts.settings.system_account, &self.subject);
        let client = serde_json::from_slice(&self.client.encode_whole()).unwrap_or_default();
        let request = (self.request_subject.as_str(), &RequestInfo(&client) as _);
        cx.with_stream(stream, |it, cx| requested.refuse_consumer(it, error, request, cx));
    }
}

/// Returns whether the new filters may leave out a subject that the old filters match.
fn narrows_filters(old: &ConsumerConfig, new: &ConsumerConfig) -> bool {
    // Compare each old filter with only this many new filters, because comparing all pairs would
    // stall the shard for a consumer with thousands of filters.
    const MAX_COMPARED: usize = 16;
    let kept: BTreeSet<&str> = filters(new).collect();
    filters(old).any(|old| {
        let covers = |new: &&str| is_subset_match(old.as_bytes(), new.as_bytes());
        !kept.contains(old) && !kept.iter().take(MAX_COMPARED).any(covers)
    })
}

/// A leadership transfer that waits until the leader has sent its replies.
struct DelayedTransfer {
    successor: Option<PeerId>,
    until: Time,
}

/// The replies that wait for a leader, by group.
#[derive(Default)]
pub(super) struct Replies {
    waiting: BTreeMap<GroupId, Vec<Reply>>,
    /// The groups that have learned of another leader since their last reply was added. That leader
    /// is expected to send the replies.
    left_to_leader: BTreeSet<GroupId>,
    /// Groups that this server leads and that have replies to send.
    due: BTreeSet<GroupId>,
    /// The most recent replies that a known leader is expected to send, each with the time at which
    /// its [`STANDBY`] period ends.
    standby: VecDeque<(Time, GroupId, Reply)>,
    transfers: BTreeMap<GroupId, DelayedTransfer>,
}

impl Replies {
    fn add(&mut self, id: GroupId, reply: Reply, leads: bool) {
        let replies = self.waiting.entry(id).or_default();
        if replies.len() == MAX_REPLIES {
            replies.remove(0);
        }
        replies.push(reply);
        self.left_to_leader.remove(&id);
        if leads {
            self.due.insert(id);
        }
    }

    fn of(&self, id: GroupId) -> &[Reply] {
        self.waiting.get(&id).map_or(&[], Vec::as_slice)
    }

    fn stand_by(&mut self, id: GroupId, reply: Reply, now: Time) {
        let is_over = |(until, ..): &(Time, _, _)| *until <= now;
        while self.standby.len() == MAX_REPLIES || self.standby.front().is_some_and(is_over) {
            self.standby.pop_front();
        }
        self.standby.push_back((now + STANDBY, id, reply));
    }

    /// Records that this server has begun to lead a group.
    pub(super) fn elected(&mut self, id: GroupId, now: Time) {
        for (until, group, reply) in std::mem::take(&mut self.standby) {
            if until <= now {
                continue;
            }
            if group == id {
                self.add(id, Reply { is_inherited: true, ..reply }, true);
            } else {
                self.standby.push_back((until, group, reply));
            }
        }

        if !self.of(id).is_empty() {
            self.due.insert(id);
        }
    }

    /// Records that a group has a leader. `is_other` says whether the leader is another server.
    pub(super) fn leader_known(&mut self, id: GroupId, is_other: bool) {
        if is_other && self.waiting.contains_key(&id) {
            self.left_to_leader.insert(id);
        } else {
            self.left_to_leader.remove(&id);
        }
    }

    /// Delays a group's leadership transfer until [`Assets::resume_transfers`].
    pub(super) fn delay_transfer(&mut self, id: GroupId, successor: Option<PeerId>, now: Time) {
        let until = now + MAX_TRANSFER_DELAY;
        self.transfers.entry(id).or_insert(DelayedTransfer { successor, until });
    }

    /// Removes and returns the replies of a group.
    pub(super) fn take(&mut self, id: GroupId) -> Vec<Reply> {
        self.left_to_leader.remove(&id);
        self.waiting.remove(&id).unwrap_or_default()
    }

    /// Panics if the state is inconsistent.
    pub(super) fn check_invariants(&self, registry: &Registry) {
        for (id, replies) in &self.waiting {
            assert!(registry.get(*id).is_some(), "{id:?} was left, but keeps replies");
            assert!(replies.len() <= MAX_REPLIES, "{id:?} keeps {} replies", replies.len());
        }
        assert!(
            self.left_to_leader.iter().all(|id| self.waiting.contains_key(id)),
            "only replies are left to a leader"
        );
        assert!(self.standby.len() <= MAX_REPLIES, "{} replies stand by", self.standby.len());
        assert!(
            self.standby.iter().is_sorted_by_key(|(until, ..)| *until),
            "the oldest reply ends first"
        );
    }
}

impl Assets {
    /// Called once a local asset matches its assignment. The asset's leader sends `reply`.
    pub(crate) fn assignment_hosted(
        &mut self,
        asset: Asset,
        local: AssetId,
        reply: Option<Reply>,
        cx: &mut ReplicationContext<'_>,
    ) {
        let Some(id) = self.replicas.group_id(local) else {
            if let Some(reply) = reply {
                self.send_reply(&asset, local, &reply, cx);
            }
            return;
        };
        self.migrations.check_soon(id, cx.time);

        // If this assignment removes the current leader from the group, the leader's successor
        // sends the reply.
        let assigned = cx.facts.assigned_group(&asset);
        let stays = |peer: &_| assigned.is_none_or(|(group, _)| group.has(*peer));
        let leader = cx.groups.raft(id).and_then(Raft::leader).filter(stays);
        let (Some(group), Some(reply)) = (self.registry.get(id), reply) else { return };
        if leader.is_none_or(|leader| leader == cx.facts.own) {
            self.replies.add(id, reply, group.leads.is_some());
        } else if reply.is_repeatable {
            self.replies.stand_by(id, reply, cx.time);
        }
    }

    /// Sends the waiting replies of the groups that this server leads. A consumer's reply is sent
    /// after its start position is committed and its messages are counted. A stream's reply is sent
    /// after its new limits are committed and enforced.
    pub(crate) fn send_replies(&mut self, cx: &mut ReplicationContext<'_>) {
        for id in std::mem::take(&mut self.replies.due) {
            let Some(group) = self.registry.get(id).filter(|it| it.leads.is_some()) else {
                continue;
            };
            let (waits, lacks_start) = match group.local {
                AssetId::Stream(stream) => {
                    let replies = self.replies.of(id).iter();
                    let mut updates = replies.filter(|it| it.announcement == Announcement::Updated);
                    let has_updates = updates.clone().next().is_some();
                    if updates.any(|it| !it.is_inherited) {
                        cx.with_stream(stream, StreamEntry::propose_limits);
                    }
                    // For an inherited reply, the periodic replica checks propose the limits when
                    // it is safe.
                    let lags = |it: &Stream| {
                        it.has_limits_in_flight()
                            || (has_updates && it.limits_in_force() != Limits::of(it.config()))
                    };
                    (cx.engine.stream(stream).is_some_and(lags), false)
                }
                AssetId::Consumer(consumer) => {
                    let entry = cx.engine.consumer(consumer);
                    let has_start = entry.is_some_and(ConsumerEntry::has_start);
                    let starts =
                        self.replicas.consumer(id).is_some_and(|it| !it.delivers() || !has_start);
                    (
                        starts || entry.is_some_and(ConsumerEntry::is_counting),
                        entry.is_some() && !has_start,
                    )
                }
            };

            if waits {
                self.replies.due.insert(id);
                // Request a new consumer's confirmations now, because its start position is not
                // proposed until they have arrived.
                if let Some(replies) = self.replies.waiting.get_mut(&id)
                    && lacks_start
                {
                    let (asset, local) = (&group.asset, group.local);
                    replies.retain(|reply| {
                        reply.is_confirmed
                            || !self.confirmations.hold(asset, local, reply, &mut self.replicas, cx)
                    });
                }
                continue;
            }

            let (asset, local) = (group.asset.clone(), group.local);
            for reply in self.replies.take(id) {
                self.send_reply(&asset, local, &reply, cx);
            }
        }
    }

    /// Returns whether this server leads a group and has yet to reply to a creation or an update.
    /// The followers may have forgotten that reply, so a successor would not send it.
    pub(crate) fn owes_reply(&self, id: GroupId) -> bool {
        self.registry.get(id).is_some_and(|group| {
            group.leads.is_some()
                && (!self.replies.of(id).is_empty() || self.confirmations.holds_reply(group.local))
        })
    }

    /// Returns whether a leadership transfer is waiting for replies.
    pub(crate) fn has_delayed_transfers(&self) -> bool {
        !self.replies.transfers.is_empty()
    }

    /// Begins the delayed leadership transfers whose groups owe no reply any more, and the
    /// transfers whose deadline is at or before `limit`.
    pub(crate) fn resume_transfers(&mut self, limit: Time, cx: &mut ReplicationContext<'_>) {
        for (id, transfer) in std::mem::take(&mut self.replies.transfers) {
            if limit < transfer.until && self.owes_reply(id) {
                self.replies.transfers.insert(id, transfer);
            } else {
                self.begin_transfer(id, transfer.successor, cx);
            }
        }
    }

    /// Drops the replies that another leader is expected to send, as soon as that leader is able to
    /// send them. A leader is able to do so once an entry of its term is committed and, for a
    /// consumer, the start position is committed too. If the leader fails before that, its
    /// successor replies. A leader therefore proposes a consumer's start position only when it can
    /// send the reply immediately afterwards; see [`Confirmations::delays_start`].
    ///
    /// [`Confirmations::delays_start`]: super::consumer_barrier::Confirmations::delays_start
    pub(crate) fn forget_sent_replies(&mut self, id: GroupId, cx: &ReplicationContext<'_>) {
        let other_has_committed = |raft: &Raft| {
            raft.leader().is_some_and(|leader| leader != cx.facts.own)
                && raft.is_of_current_term(cx.groups.handed_over(id))
        };
        let has_start = |it| cx.engine.consumer(it).is_some_and(ConsumerEntry::has_start);
        if self.replies.left_to_leader.contains(&id)
            && cx.groups.raft(id).is_some_and(other_has_committed)
            && self.registry.get(id).and_then(|group| group.local.consumer()).is_none_or(has_start)
        {
            self.replies.take(id);
        }
    }

    /// Requests the missing confirmations again, and sends the replies that no longer need a
    /// confirmation.
    pub(crate) fn retry_confirmations(&mut self, cx: &mut ReplicationContext<'_>) {
        for key in self.confirmations.keys() {
            if let Some(waiting) = self.confirmations.retry(key, &mut self.replicas, cx) {
                self.end_confirmation(waiting, cx);
            }
        }
    }

    /// Handles a request for a confirmation, or the reply to such a request.
    pub(crate) fn confirmation_message(
        &mut self,
        subject: &str,
        message: &Incoming,
        cx: &mut ReplicationContext<'_>,
    ) {
        if let Some(waiting) =
            self.confirmations.on_message(subject, message, &mut self.replicas, cx)
        {
            self.end_confirmation(waiting, cx);
        }
    }

    fn send_reply(
        &mut self,
        asset: &Asset,
        local: AssetId,
        reply: &Reply,
        cx: &mut ReplicationContext<'_>,
    ) {
        if reply.is_confirmed
            || !self.confirmations.hold(asset, local, reply, &mut self.replicas, cx)
        {
            self.announce(asset, local, reply, cx);
        }
    }

    fn end_confirmation(&mut self, waiting: WaitingReply, cx: &mut ReplicationContext<'_>) {
        let WaitingReply { asset, local, reply, .. } = waiting;
        let has_start = |id| cx.engine.consumer(id).is_some_and(ConsumerEntry::has_start);
        if local.consumer().is_none_or(has_start) {
            self.announce(&asset, local, &reply, cx);
        } else {
            self.assignment_hosted(asset, local, Some(Reply { is_confirmed: true, ..reply }), cx);
        }
    }

    fn announce(
        &self,
        asset: &Asset,
        local: AssetId,
        reply: &Reply,
        cx: &mut ReplicationContext<'_>,
    ) {
        show_asset(asset, None, self, cx);
        let requested = ReplyTo::new(&cx.facts.settings.system_account, &reply.subject);
        let client = serde_json::from_slice(&reply.client.encode_whole()).unwrap_or_default();
        let request = (reply.request_subject.as_str(), &RequestInfo(&client) as _);
        cx.with_stream(local, |it, cx| {
            requested.announce(it, local, reply.announcement, request, cx)
        });
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::shard::tests::fixtures::stream;

    fn reply(subject: usize) -> Reply {
        let new = StreamAssignment { reply: subject.to_string(), ..stream("S") };
        Reply::of_stream(&new, None).expect("a reply")
    }

    #[test]
    fn repeated_assignment_does_not_answer_the_same_request_again() {
        let new = StreamAssignment { reply: "r".to_owned(), ..stream("S") };
        assert!(Reply::of_stream(&new, Some(&stream("S"))).is_some());
        assert!(Reply::of_stream(&new, Some(&new)).is_none());
    }

    #[test]
    fn a_group_whose_replies_were_left_to_another_leader_still_sends_a_new_reply_if_elected() {
        let (mut replies, id) = (Replies::default(), GroupId::new(1));
        replies.add(id, reply(0), false);
        replies.leader_known(id, true);
        assert!(replies.left_to_leader.contains(&id) && replies.due.is_empty());
        replies.add(id, reply(1), false);
        assert!(replies.left_to_leader.is_empty());
        replies.elected(id, Time::ZERO);
        assert!(replies.due.contains(&id));
    }

    #[test]
    fn a_new_leader_sends_only_the_recent_replies_of_its_group() {
        let (mut replies, [id, other]) = (Replies::default(), [1, 2].map(GroupId::new));
        replies.stand_by(id, reply(0), Time::ZERO);
        replies.stand_by(id, reply(1), STANDBY / 2);
        replies.stand_by(other, reply(2), STANDBY / 2);
        for (group, expected) in [(id, "1"), (other, "2")] {
            replies.elected(group, STANDBY);
            let sent: Vec<String> = replies.take(group).into_iter().map(|it| it.subject).collect();
            assert_eq!(sent, [expected]);
        }
    }

    #[test]
    fn the_oldest_of_too_many_replies_is_dropped() {
        let (mut replies, id) = (Replies::default(), GroupId::new(1));
        (0..=MAX_REPLIES).for_each(|n| replies.add(id, reply(n), false));
        let kept = replies.take(id);
        assert_eq!((kept.len(), kept[0].subject.as_str()), (MAX_REPLIES, "1"));
    }
}
