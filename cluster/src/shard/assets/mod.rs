//! The RAFT groups of this server's streams and consumers as the control side sees them: which asset each belongs
//! to, who leads it, and which client waits for it.

pub(crate) mod assignments;
pub(crate) mod consumer_barrier;
pub(crate) mod leadership;
pub(crate) mod migration;
pub(crate) mod orphans;
pub(crate) mod restore;
pub(crate) mod scale_down_marker;

use crate::meta::assignment::{ConsumerAssignment, Requester, StreamAssignment};
use crate::meta::convergence::Asset;
use crate::meta::group::Group;
use crate::raft::types::{Entry, EntryKind, Index, Term};
use crate::raft::{Raft, Time};
use crate::shard::api::router::RequestInfo;
use crate::shard::groups::GroupEvent;
use crate::shard::{ClusterContext, ClusterState};
use assignments::Files;
use jetstream::shard::{
    Announcement, AssetId, ConsumerEntry, ConsumerId, GroupId, Level, ReplyTo, Shard, StreamEntry,
};
use jetstream::stream::Stream;
use jetstream::util::time::Timestamp;
use std::collections::{BTreeMap, BTreeSet};

/// A group counts as leaderless after this long, which is enough for a leadership transfer to finish.
const LEADERLESS_AFTER: Time = Time::from_secs(1);
/// A group that is leaderless this long has lost its quorum. A new group gets the same time to reach one.
const QUORUM_LOST_AFTER: Time = Time::from_secs(10);
/// How often the loss is reported again.
const QUORUM_LOST_REPEAT: Time = Time::from_secs(60);

/// A client that waits to hear that its asset was created or updated.
#[derive(Clone, Debug)]
pub(crate) struct Reply {
    pub subject: String,
    request_subject: String,
    client: Requester,
    pub announcement: Announcement,
    /// The name of the group in the assignment.
    pub group: String,
    /// It need not wait for the stream's leader any more: see [`consumer_barrier`].
    is_confirmed: bool,
}

impl Reply {
    /// Steps of a migration repeat the reply subject of the request that began it; that is answered once.
    pub fn of_stream(new: &StreamAssignment, old: Option<&StreamAssignment>) -> Option<Reply> {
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
            announcement,
        })
    }

    pub fn of_consumer(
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
            announcement: if old.is_some() { Announcement::Updated } else { Announcement::Created },
        })
    }
}

/// A stream or consumer with a RAFT group on this server.
pub(crate) struct Replicated {
    pub asset: Asset,
    /// Its id in the engine.
    pub local: AssetId,
    /// The name of its group.
    pub group: String,
    /// The term in which this server leads it, and since when.
    pub leads: Option<(Term, Timestamp)>,
    /// This server starts the first election.
    is_preferred: bool,
    /// Another server starts it. A second early candidate would split the votes when the third peer is down.
    prefers_other: bool,
    pub has_had_leader: bool,
    has_led: bool,
    replies: Vec<Reply>,
    /// Another leader was heard of since the last reply was added. It is expected to send `replies`.
    is_left_to_leader: bool,
}

/// A group without a known leader.
struct Leaderless {
    since: Time,
    next_report: Time,
}

/// The replicated assets on this server, by group id.
#[derive(Default)]
pub(crate) struct Assets {
    groups: BTreeMap<GroupId, Replicated>,
    /// The group ids in asset order: a stream, then its consumers.
    by_asset: BTreeMap<Asset, GroupId>,
    leaderless: BTreeMap<GroupId, Leaderless>,
    /// Groups that this server leads and that have replies to send.
    replying: BTreeSet<GroupId>,
}

/// The maximum number of replies that wait for one group. Beyond that the oldest is dropped: its client has given up.
const MAX_REPLIES: usize = 1_024;

impl Assets {
    pub fn get(&self, id: GroupId) -> Option<&Replicated> {
        self.groups.get(&id)
    }

    pub fn iter(&self) -> impl Iterator<Item = (GroupId, &Replicated)> {
        self.groups.iter().map(|(id, found)| (*id, found))
    }

    /// The groups of a stream and of its consumers.
    pub fn of_stream(&self, stream: &Asset) -> impl Iterator<Item = GroupId> {
        let from = self.by_asset.range(stream..);
        let own =
            from.take_while(|(a, _)| a.account == stream.account && a.stream == stream.stream);
        own.map(|(_, id)| *id)
    }

    pub fn of_account(&self, account: &str) -> impl Iterator<Item = GroupId> {
        let from = self.by_asset.range(super::control::asset(account, "", None)..);
        from.take_while(move |(asset, _)| asset.account == account).map(|(_, id)| *id)
    }
}

/// The id that the engine has for an asset.
pub(crate) fn local_id(asset: &Asset, engine: &Shard) -> Option<AssetId> {
    let stream = engine.hosted(&asset.account, &asset.stream)?;
    asset
        .consumer
        .as_ref()
        .map_or(Some(stream.into()), |name| engine.hosted_consumer(stream, name).map(AssetId::from))
}

impl ClusterState {
    /// The number of an asset's RAFT group on this server.
    pub(crate) fn group_of(&self, asset: &Asset, engine: &Shard) -> Option<GroupId> {
        self.groups_of.get(&local_id(asset, engine)?).copied()
    }

    /// Whether this server leads an asset, or has its only replica.
    pub(crate) fn leads_asset(&self, asset: &Asset, engine: &Shard) -> bool {
        let Some(local) = local_id(asset, engine) else { return false };
        self.groups_of.get(&local).is_none_or(|id| {
            self.control.assets.get(*id).is_some_and(|group| group.leads.is_some())
                && self.consumers.get(id).is_none_or(|consumer| consumer.delivers)
        })
    }

    /// Whether this server is about to create an asset, has a replica of one whose election is under way,
    /// or has just been elected to lead it.
    pub(crate) fn awaits_leader(&self, asset: &Asset, cx: &ClusterContext<'_>) -> bool {
        if local_id(asset, cx.engine).is_none() {
            let changes = &self.control.changes;
            return (changes.has_queued() || changes.is_blocked(&asset.account, &asset.stream))
                && self.assigned_group(asset).is_some_and(|(group, _)| group.has(self.own));
        }
        let Some(id) = self.group_of(asset, cx.engine) else { return false };
        self.groups.raft(id).and_then(Raft::leader).is_none_or(|leader| leader == self.own)
            && !self.leads_asset(asset, cx.engine)
            && !self.is_leaderless_member(asset, cx)
    }

    /// Whether this server has led an asset that another one leads now.
    pub(crate) fn has_successor(&self, asset: &Asset, engine: &Shard) -> bool {
        let Some(id) = self.group_of(asset, engine) else { return false };
        self.control.assets.get(id).is_some_and(|group| group.has_led)
            && self.groups.raft(id).and_then(Raft::leader).is_some_and(|leader| leader != self.own)
    }

    /// Whether this server has a replica of an asset whose group has no leader with a quorum.
    pub(crate) fn is_leaderless_member(&self, asset: &Asset, cx: &ClusterContext<'_>) -> bool {
        let assets = &self.control.assets;
        let Some(id) = self.group_of(asset, cx.engine) else { return false };
        let had_leader = assets.get(id).is_some_and(|group| group.has_had_leader);
        let grace = if had_leader { LEADERLESS_AFTER } else { QUORUM_LOST_AFTER };
        let sees_no_leader =
            assets.leaderless.get(&id).is_some_and(|found| found.since + grace <= cx.time);
        (sees_no_leader && !self.groups.has_failed_log(id))
            || self.groups.is_isolated_leader(id, cx.time)
    }

    /// Whether this server leads an asset, and has no reason to suspect a successor.
    pub(crate) fn serves_reads(&self, asset: &Asset, cx: &ClusterContext<'_>) -> bool {
        let is_isolated = |id| self.groups.is_isolated_leader(id, cx.time);
        self.leads_asset(asset, cx.engine)
            && !self.group_of(asset, cx.engine).is_some_and(is_isolated)
    }

    /// Registers the group of a local asset while its log is being opened.
    pub(crate) fn group_joined(
        &mut self,
        asset: Asset,
        local: AssetId,
        group: &Group,
        cx: &ClusterContext<'_>,
    ) {
        let Some(id) = self.groups_of.get(&local).copied() else { return };
        let preferred = group.desired.as_ref().map_or(group.preferred, |desired| desired.preferred);
        let assets = &mut self.control.assets;
        assets.by_asset.insert(asset.clone(), id);
        let replicated = Replicated {
            asset,
            local,
            group: group.name.clone(),
            leads: None,
            is_preferred: preferred == Some(self.own),
            prefers_other: preferred
                .is_some_and(|peer| peer != self.own && self.nodes.is_online(peer)),
            has_had_leader: false,
            has_led: false,
            replies: Vec::new(),
            is_left_to_leader: false,
        };
        assets.groups.insert(id, replicated);
        let next_report = cx.time + QUORUM_LOST_AFTER;
        assets.leaderless.insert(id, Leaderless { since: cx.time, next_report });
    }

    /// Stops taking part in a group.
    pub(crate) fn stop_group(&mut self, id: GroupId, log: Files, cx: &mut ClusterContext<'_>) {
        let assets = &mut self.control.assets;
        let Some(stopped) = assets.groups.remove(&id) else { return };
        assets.by_asset.remove(&stopped.asset);
        assets.leaderless.remove(&id);
        assets.replying.remove(&id);
        self.control.migrations.forget(id);
        if stopped.leads.is_some() && self.assigned_group(&stopped.asset).is_some() {
            self.withdraw(id, cx);
        }
        if log == Files::Keep {
            self.groups.keep_log(id);
        }
        match stopped.local {
            AssetId::Consumer(consumer) => self.leave_consumer_group(consumer, cx),
            AssetId::Stream(stream) => self.leave_group(stream, cx),
        }
    }

    /// Called once a local asset matches its assignment. The asset's leader sends `reply`.
    pub(crate) fn assignment_hosted(
        &mut self,
        asset: Asset,
        local: AssetId,
        reply: Option<Reply>,
        cx: &mut ClusterContext<'_>,
    ) {
        let Some(id) = self.groups_of.get(&local).copied() else {
            return reply.into_iter().for_each(|reply| self.send_reply(&asset, local, &reply, cx));
        };
        self.control.migrations.check_soon(id, cx.time);
        // A leader that this assignment removes does not answer; its successor does.
        let stays =
            |peer: &_| self.assigned_group(&asset).is_none_or(|(group, _)| group.has(*peer));
        let leader = self.groups.raft(id).and_then(|raft| raft.leader()).filter(stays);
        let assets = &mut self.control.assets;
        let (Some(group), Some(reply)) = (assets.groups.get_mut(&id), reply) else { return };
        if leader.is_none_or(|leader| leader == self.own) {
            if group.replies.len() == MAX_REPLIES {
                group.replies.remove(0);
            }
            group.replies.push(reply);
            group.is_left_to_leader = false;
            assets.replying.extend(group.leads.map(|_| id));
        }
    }

    /// Sends the waiting replies of the groups that this server leads; for a consumer, once its start is committed and
    /// its messages are counted; for a stream, once its new limits are committed and enforced.
    pub(crate) fn send_replies(&mut self, cx: &mut ClusterContext<'_>) {
        for id in std::mem::take(&mut self.control.assets.replying) {
            let assets = &mut self.control.assets;
            let Some(group) = assets.groups.get_mut(&id).filter(|g| g.leads.is_some()) else {
                continue;
            };
            let waits = match group.local {
                AssetId::Stream(stream) => {
                    if group.replies.iter().any(|reply| reply.announcement == Announcement::Updated)
                    {
                        cx.with_stream(stream, StreamEntry::propose_limits);
                    }
                    cx.engine.stream(stream).is_some_and(Stream::has_limits_in_flight)
                }
                AssetId::Consumer(consumer) => {
                    let replica = self.consumers.get(&id);
                    replica.is_some_and(|it| {
                        !it.delivers
                            || !cx.engine.consumer(consumer).is_some_and(ConsumerEntry::has_start)
                    }) || cx.engine.consumer(consumer).is_some_and(ConsumerEntry::is_counting)
                }
            };
            if waits {
                assets.replying.insert(id);
                if group
                    .local
                    .consumer()
                    .and_then(|it| cx.engine.consumer(it))
                    .is_some_and(|it| !it.has_start())
                {
                    self.confirm_before_start(id, cx);
                }
                continue;
            }
            let (asset, local) = (group.asset.clone(), group.local);
            for reply in std::mem::take(&mut group.replies) {
                self.send_reply(&asset, local, &reply, cx);
            }
        }
    }

    /// Forgets the replies that are left to another server, once that can send them: an entry of its term is committed,
    /// and a consumer's start. If it falls before that, its successor replies. So a leader
    /// proposes a consumer's start only when the reply can follow: see [`Self::delays_start`].
    pub(crate) fn forget_sent_replies(&mut self, id: GroupId, engine: &Shard) {
        let Some(group) = self.control.assets.groups.get_mut(&id) else { return };
        let other_has_committed = |raft: &Raft| {
            raft.leader().is_some_and(|leader| leader != self.own)
                && raft.is_of_current_term(self.groups.handed_over(id))
        };
        if group.is_left_to_leader
            && self.groups.raft(id).is_some_and(other_has_committed)
            && group
                .local
                .consumer()
                .is_none_or(|it| engine.consumer(it).is_some_and(ConsumerEntry::has_start))
        {
            (group.replies, group.is_left_to_leader) = (Vec::new(), false);
        }
    }

    fn send_reply(
        &mut self,
        asset: &Asset,
        local: AssetId,
        reply: &Reply,
        cx: &mut ClusterContext<'_>,
    ) {
        if !self.awaits_confirmation(asset, local, reply, cx) {
            self.announce(asset, local, reply, cx);
        }
    }

    pub(crate) fn announce(
        &mut self,
        asset: &Asset,
        local: AssetId,
        reply: &Reply,
        cx: &mut ClusterContext<'_>,
    ) {
        self.show_asset(asset, None, cx);
        let requested = ReplyTo { account: &self.settings.system_account, reply: &reply.subject };
        let client = serde_json::from_slice(&reply.client.encode_whole()).unwrap_or_default();
        let request = (reply.request_subject.as_str(), &RequestInfo(&client) as _);
        cx.with_stream(local, |it, cx| {
            it.announce(local, requested, reply.announcement, request, cx)
        });
    }

    /// Follows the leadership of an asset's group.
    pub(crate) fn on_asset_event(
        &mut self,
        id: GroupId,
        events: &GroupEvent,
        cx: &mut ClusterContext<'_>,
    ) {
        let (assets, time) = (&mut self.control.assets, cx.time);
        let Some(group) = assets.groups.get_mut(&id) else { return };
        match events {
            GroupEvent::Opened(_) => {
                if group.is_preferred {
                    self.groups.call(id, time, cx.out, |raft, _| raft.campaign_now(time));
                } else if group.prefers_other {
                    self.groups.call(id, time, cx.out, |raft, _| raft.postpone_campaign(time));
                }
                self.apply_observer_rules(id, cx);
            }
            GroupEvent::Leads(term) => {
                group.leads = Some((*term, cx.now));
                assets.replying.extend((!group.replies.is_empty()).then_some(id));
                let (asset, local, name) = (group.asset.clone(), group.local, group.group.clone());
                if self.assigned_group(&asset).is_some_and(|(assigned, _)| assigned.name != name) {
                    // This was the stream's last log, which is applied now.
                    self.requeue(&asset.account, Some(&asset.stream));
                }
                if let AssetId::Consumer(local) = local {
                    self.seed_consumer_log(id, local, *term, cx);
                }
                self.advise_leader(id, cx);
            }
            GroupEvent::Follows => group.has_led |= group.leads.take().is_some(),
            GroupEvent::Leader(Some(leader)) => {
                group.has_had_leader = true;
                assets.leaderless.remove(&id);
                group.is_left_to_leader = *leader != self.own;
                self.forget_sent_replies(id, cx.engine);
            }
            GroupEvent::Leader(None) => {
                let next_report = time + QUORUM_LOST_AFTER;
                assets.leaderless.entry(id).or_insert(Leaderless { since: time, next_report });
            }
            _ => return,
        }
        self.control.migrations.check_soon(id, time);
    }

    /// A consumer that was unreplicated has a state that its new log lacks. Its first entry gives it to the peers.
    fn seed_consumer_log(
        &mut self,
        id: GroupId,
        local: ConsumerId,
        term: Term,
        cx: &mut ClusterContext<'_>,
    ) {
        let has_snapshot =
            self.groups.raft(id).is_some_and(|raft| raft.log_start().index > Index(0));
        if has_snapshot {
            return;
        }
        if let Some(state) = cx.engine.consumer_mut(local).and_then(|it| it.encode_state(cx.now)) {
            let (entry, time) = (Entry { kind: EntryKind::Snapshot, data: state }, cx.time);
            // If the leadership has ended already, the state is proposed with the next one.
            self.groups
                .call(id, time, cx.out, |raft, effects| raft.propose(term, [entry], time, effects));
        }
    }

    /// Reports the groups that have lost their quorum.
    pub(crate) fn tick_leaderless(&mut self, cx: &mut ClusterContext<'_>) {
        let mut due = Vec::new();
        for (id, leaderless) in &mut self.control.assets.leaderless {
            if leaderless.next_report <= cx.time && !self.groups.has_failed_log(*id) {
                leaderless.next_report = cx.time + QUORUM_LOST_REPEAT;
                due.push(*id);
            }
        }
        for id in due {
            let Some(group) = self.control.assets.get(id) else { continue };
            let text = format!("JetStream cluster {} has NO quorum, stalled", group.asset);
            cx.out.log(Level::Warn, &text);
            self.advise_quorum_lost(id, cx);
            self.groups.call(id, cx.time, cx.out, |raft, _| raft.campaign_unapplied());
        }
    }
}
