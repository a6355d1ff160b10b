//! Decides which server answers each API request.
//!
//! Every server receives every request, except a read that the client's own server can answer. The
//! meta leader answers requests about which assets exist, and plans changes. The leader of a stream
//! or consumer answers requests about that asset's state. When the meta leader has proposed a
//! change, the server that carries out the change sends the reply.
//!
//! Within a server, the meta shard receives all requests, and forwards requests for a stream or
//! consumer leader to the [stream's shard](super::stream_router). If this server is the meta leader, the stream's shard
//! sends back the requests that it cannot answer.

use super::admin::Admin;
use super::calls::{asset_of, consumer_to_reset, is_info, is_read, is_repeatable};
use super::consumer::ConsumerApi;
use super::delayed_replies::{DelayedReplies, PauseQuery, ReplyCondition};
use super::large_requests::LargeRequests;
use super::lists::{self, Lists};
use super::peer_support;
use super::recalls::Recalls;
use super::stream::StreamApi;
use super::waiting::{WaitingRequest, WaitingRequests};
use crate::meta::Assignments;
use crate::meta::convergence::Asset;
use crate::meta::convergence::asset;
use crate::shard::meta::context::LeaderContext;
use crate::shard::meta::foreign_cluster;
use crate::shard::meta::membership::{expects_servers, usable_servers};
use crate::shard::meta::reconcile::Reconciler;
use crate::shard::monitor::usage::Usage;
use crate::shard::requests::forwarding;
use crate::shard::requests::passed_requests::is_copy;
use crate::shard::requests::relay::{self, Relay, RepeatPolicy};
use cluster_raft::types::Index;
use cluster_replication::context::LocalContext;
use cluster_replication::facts::ClusterFacts;
use cluster_replication::request::Request;
use cluster_replication::request::request_info;
use cluster_replication::settings::Settings;
use jetstream::shard::{Requester as Sender, Target};
use jetstream_api::command::Command;
use jetstream_api::config::RetentionPolicy;
use jetstream_api::error::{ApiError, ErrorKind};
use jetstream_api::message::Incoming;
use jetstream_api::subjects::{Call, is_for_cluster};
use jetstream_util::random::Random;
use jetstream_util::time::Time;
use serde::Deserialize;
use serde_json::Value;

/// The period after this server's startup during which other servers may be starting too.
const START_PERIOD: Time = Time::from_secs(30);

/// What a request waits for.
enum WaitCondition {
    /// This server has loaded the account.
    Account(String),
    /// This server has applied the meta log up to this entry.
    Applied(Index),
    /// This server has applied or dropped the provisional changes of the consumer that it holds.
    Confirmation(Asset),
    /// This server, as the new meta leader, has committed the provisional changes that it holds.
    Inheritance,
    /// This server, which was elected meta leader, has applied its log.
    MetaLead,
    /// This server is the meta leader, and either has more than this number of usable servers or
    /// [expects](expects_servers) no further servers.
    Servers(usize),
    /// The stream that is scaling down has chosen which peers stay.
    Peers(Asset),
    /// The replicas of the group with this name have said whether a recall fits.
    Recall(String),
}

/// Returns whether a message without `Nats-Request-Info` is a request from a user of the system
/// account.
///
/// Go servers send such requests without an identity. The reply subject distinguishes them from
/// every other message that can appear in the system account: traces, events and replies have no
/// reply subject, and a request from another account has a reply subject that no client may use.
fn is_from_system_user(message: &Incoming) -> bool {
    let reply = &message.reply;
    !(reply.is_empty() || reply.starts_with(b"_R_.") || reply.starts_with(b"$JS.ACK."))
}

/// Returns how to repeat a local client's request that a starting cluster may drop, or `None` if
/// the request is not repeated.
///
/// After a reconnect, nats.js asks for its consumer's info, and nats.go replaces an ordered
/// consumer. Both back off for a long time if they get no reply.
fn repeat_at_start(
    account: &str,
    request: &Incoming,
    cx: &LeaderContext<'_>,
) -> Option<RepeatPolicy> {
    let assignments = &cx.facts.assignments;
    let is_recovering = assignments.is_recovering();
    if !is_recovering && START_PERIOD <= cx.time {
        return None;
    }

    let call = Call::parse(std::str::from_utf8(&request.subject).ok()?)?;
    if matches!(call, Call::ConsumerCreate { .. }) {
        // Repeat only once, because each request costs an entry in the meta log.
        return (is_recovering && creates_named_watcher(&request.payload))
            .then_some(RepeatPolicy::Once);
    }
    let stream = assignments.stream(account, call.stream());
    let is_old = stream
        .is_some_and(|it| cx.facts.started_after(it.assignment.created.to_timestamp(), cx.now));
    (is_info(&call) && (is_recovering || is_old)).then_some(RepeatPolicy::UntilAnswered)
}

/// Returns whether a request is for a stream or consumer that this server leads, and may be sent
/// again if that leadership has just ended. A request that changes anything is never sent again, so
/// all servers get it at once.
fn is_local_read(account: &str, request: &Incoming, facts: &ClusterFacts) -> bool {
    let call = std::str::from_utf8(&request.subject).ok().and_then(Call::parse);
    let Some(asset) = call.filter(is_repeatable).and_then(|call| asset_of(&call, account)) else {
        return false;
    };
    let Some((group, _)) = facts.assigned_group(&asset) else { return false };
    let is_only_peer = group.peers[..] == [facts.own] && group.desired.is_none();
    !facts.is_disabled()
        && !facts.assignments.is_recovering()
        && (is_only_peer || facts.shared.led.lock().contains(&asset))
}

/// The fields of a requested consumer's configuration that decide how the request is routed.
#[derive(Default, Deserialize)]
#[serde(default)]
struct RequestedConsumer {
    name: String,
    durable_name: Option<String>,
    ack_policy: Option<String>,
    direct: bool,
    sourcing: bool,
}

impl RequestedConsumer {
    /// Parses a request body. Returns `None` for a malformed body; the server that serves the
    /// request reports the error.
    fn of(body: &[u8]) -> Option<RequestedConsumer> {
        #[derive(Deserialize)]
        struct Body {
            config: RequestedConsumer,
        }
        serde_json::from_slice::<Body>(body).ok().map(|body| body.config)
    }
}

/// Returns whether the body requests a named ephemeral consumer without acknowledgements. Such a
/// request is safe to repeat: the repeat finds the existing consumer, or, if the consumer was
/// deleted meanwhile, creates nothing permanent.
fn creates_named_watcher(body: &[u8]) -> bool {
    RequestedConsumer::of(body).is_some_and(|config| {
        !config.name.is_empty()
            && config.durable_name.as_deref().is_none_or(str::is_empty)
            && config.ack_policy.as_deref() == Some("none")
            && !config.direct
    })
}

/// Returns whether the cause of an error can disappear when a server joins or comes back.
fn is_for_lack_of_servers(error: &ApiError) -> bool {
    use ErrorKind::{ClusterNoPeers, ConsumerOffline, InsufficientResources, StreamOffline};
    [ClusterNoPeers, InsufficientResources, StreamOffline, ConsumerOffline]
        .into_iter()
        .any(|kind| error.is(kind))
}

/// The parts of a shard that requests are passed to.
pub(crate) struct Handlers<'a> {
    pub reconciler: &'a mut Reconciler,
    pub usage: &'a Usage,
}

/// Routes the API requests that pass through one shard, and holds the requests that must wait.
pub(crate) struct Router {
    relay: Relay,
    lists: Lists,
    admin: Admin,
    delayed: DelayedReplies,
    recalls: Recalls,
    waiting: WaitingRequests<WaitCondition>,
    /// The per-account budgets for large requests to this meta leader.
    large_requests: LargeRequests,
    /// The per-account budgets for large replies to this server's clients.
    large_replies: LargeRequests,
}

impl Router {
    pub(crate) fn new(settings: &Settings, random: &mut Random) -> Router {
        Router {
            relay: Relay::new(settings, random),
            lists: Lists::new(random),
            admin: Admin::default(),
            delayed: DelayedReplies::default(),
            recalls: Recalls::default(),
            waiting: WaitingRequests::new(),
            large_requests: LargeRequests::default(),
            large_replies: LargeRequests::default(),
        }
    }

    /// Returns two reply subjects: the first for the relay, the second for lists and backups.
    pub(crate) fn subjects(&self) -> [&str; 2] {
        [self.relay.subject(), self.lists.subject()]
    }

    pub(crate) fn admin_mut(&mut self) -> &mut Admin {
        &mut self.admin
    }

    /// Returns the number of waiting requests, including requests whose replies are delayed.
    pub(crate) fn waiting(&self) -> usize {
        self.waiting.len() + self.delayed.count()
    }

    /// Returns when [`Router::tick`] must be called next, or `None` if nothing is pending.
    pub(crate) fn deadline(&self) -> Option<Time> {
        [self.relay.deadline(), self.lists.deadline()].into_iter().flatten().min()
    }

    /// Finishes the lists that have timed out, and expires or repeats the relayed requests that are
    /// due.
    pub(crate) fn tick(&mut self, to: &mut Handlers<'_>, cx: &mut LeaderContext<'_>) {
        self.lists.tick(&mut cx.local());
        self.relay.tick(&mut cx.local());

        let can_reply = cx.meta.leader().is_some() && !cx.facts.assignments.is_recovering();
        for outbound in self.relay.take_repetitions(can_reply, cx.time) {
            let Some(info) = request_info(&outbound) else { continue };
            relay::publish(&cx.facts.settings.system_account, &outbound, cx.out);
            self.serve(&outbound, info, true, to, cx);
        }
    }

    /// Continues the pending request to balance the cluster, if any.
    pub(crate) fn tick_balance(&mut self, reconciler: &mut Reconciler, cx: &mut LeaderContext<'_>) {
        self.admin.balance_mut().tick(&mut self.lists, reconciler, cx);
    }

    /// Follows the recalls of remote blocks.
    pub(crate) fn tick_recalls(&mut self, cx: &mut LeaderContext<'_>) {
        self.recalls.tick(&mut self.lists, cx);
    }

    /// Handles a reply from another server. Returns `false` if the message is not addressed to one
    /// of this router's reply subjects.
    pub(crate) fn on_reply(
        &mut self,
        subject: &str,
        message: &Incoming,
        cx: &mut LocalContext<'_>,
    ) -> bool {
        if !self.lists.is_for(subject) {
            return self.relay.forward_reply(message, cx);
        }

        self.admin.balance_mut().on_reply(subject, &message.payload);
        self.delayed.info_received(subject, &message.payload, cx.facts);
        self.recalls.on_reply(subject, &message.payload);
        self.lists.listed(message, cx);
        true
    }

    /// Handles an API request from a local client or from another server.
    pub(crate) fn request(
        &mut self,
        account: &str,
        message: Incoming,
        sender: &dyn Sender,
        to: &mut Handlers<'_>,
        cx: &mut LeaderContext<'_>,
    ) {
        if account != cx.facts.settings.system_account {
            return self.relay_request(account, message, sender, to, cx);
        }
        if foreign_cluster::is_foreign_request(&message, cx.groups) {
            return;
        }

        let is_administration = std::str::from_utf8(&message.subject).is_ok_and(is_for_cluster);
        match request_info(&message) {
            Some(info) => self.serve(&message, info, true, to, cx),
            None if is_administration && !is_from_system_user(&message) => {
                cx.out.warn_rate_limited(
                    "Ignored a JetStream administration request without a reply subject of a system user",
                );
            }
            None if is_administration => {
                self.serve(&message, serde_json::json!({ "acc": account }), false, to, cx);
            }
            // The system account has no streams. Only the meta leader replies with the error.
            None if cx.meta.leads() => {
                cx.engine.received(Target::Api, account, message, sender, cx.now, cx.out);
            }
            None => {}
        }
    }

    /// Sends a local client's request to all servers, including this server. The other servers get
    /// a [local read](is_local_read) only if this server has not answered it in time.
    fn relay_request(
        &mut self,
        account: &str,
        message: Incoming,
        sender: &dyn Sender,
        to: &mut Handlers<'_>,
        cx: &mut LeaderContext<'_>,
    ) {
        let mut members = match sender.info() {
            Value::Object(members) => members,
            _ => serde_json::Map::new(),
        };
        members.remove("svc");
        if *members.entry("acc").or_insert_with(|| account.into()) != *account {
            // The client's account imports the API of `account`.
            members.insert("svc".to_owned(), account.into());
        }

        let own = &cx.facts.settings.cluster;
        members.insert("cluster".to_owned(), own.clone().into());
        let mut alternates = cx.facts.nodes.clusters();
        alternates.retain(|cluster| cluster != own);
        if !alternates.is_empty() {
            // Clusters without a gateway connection, such as leafnode clusters, come last.
            let nearest = cx.out.nearest_clusters();
            let distance = |cluster: &String| nearest.iter().position(|other| other == cluster);
            alternates.sort_by_key(|cluster| distance(cluster).unwrap_or(usize::MAX));
            members.insert("alts".to_owned(), alternates.into());
        }

        let info = Value::Object(members);
        let reply = self.relay.expect(account, &message, cx.time);
        let mut outbound = relay::outbound(message, reply, &info);
        foreign_cluster::address_request(&mut outbound, cx.facts, cx.groups);
        if let Some(call) = std::str::from_utf8(&outbound.subject).ok().and_then(Call::parse)
            && let Err(error) = self
                .large_replies
                .admit_reply(account, &call, &cx.facts.assignments, cx.time)
                .and_then(|()| {
                    peer_support::check(&call, (account, &outbound.payload), true, cx.facts)
                })
            && let Some(request) = Request::new(&outbound, info.clone())
        {
            return request.refuse(&call, error, &mut cx.local());
        }

        let is_local = is_local_read(account, &outbound, cx.facts);
        let repeat = match is_local {
            true => Some(RepeatPolicy::Withheld),
            false => repeat_at_start(account, &outbound, cx),
        };
        let is_kept = repeat.is_some_and(|repeat| self.relay.keep_copy(&outbound, repeat));
        if !(is_local && is_kept) {
            relay::publish(&cx.facts.settings.system_account, &outbound, cx.out);
        }
        self.serve(&outbound, info, true, to, cx);
    }

    /// Handles a request that the stream's shard has sent back because it does not lead the asset. If
    /// no other server can lead the asset either, the meta leader replies with the reason.
    pub(crate) fn forwarded(message: &Incoming, cx: &mut LeaderContext<'_>) {
        if let Some(request) = forwarding::receive(message, cx.facts)
            && cx.meta.leads()
            && let Some(call) = Call::parse(request.subject)
            && let Some(asset) = asset_of(&call, &request.account)
        {
            refuse_unavailable(&request, &asset, &call, cx);
        }
    }

    /// Handles the copy of a request that a former leader has passed on.
    pub(crate) fn passed(
        &mut self,
        copy: &Incoming,
        to: &mut Handlers<'_>,
        cx: &mut LeaderContext<'_>,
    ) {
        if let Some(info) = request_info(copy) {
            self.serve(copy, info, true, to, cx);
        }
    }

    fn serve(
        &mut self,
        message: &Incoming,
        info: Value,
        may_wait: bool,
        to: &mut Handlers<'_>,
        cx: &mut LeaderContext<'_>,
    ) {
        if let Some(request) = Request::new(message, info) {
            self.serve_request(&request, may_wait, to, cx);
        }
    }

    /// Holds a request that the meta leader would reject with `error`, if an expected server may
    /// change the result. Returns whether the request is held.
    fn hold_for_servers(
        &mut self,
        request: &Request<'_>,
        error: &ApiError,
        cx: &LeaderContext<'_>,
    ) -> bool {
        let waits = is_for_lack_of_servers(error) && expects_servers(cx);
        if waits {
            self.waiting.hold(request, WaitCondition::Servers(usable_servers(cx)), cx.time);
        }
        waits
    }

    /// Holds an update of `stream` until the stream's replicas have said whether a recall fits.
    fn hold_for_recall(
        &mut self,
        request: &Request<'_>,
        stream: &str,
        cx: &LeaderContext<'_>,
    ) -> Result<(), ApiError> {
        if !self.waiting.has_room() {
            return Err(ErrorKind::StreamTooManyRequests.into());
        }
        let group = cx.planned_stream(&request.account, stream)?.group.name.clone();
        self.waiting.hold(request, WaitCondition::Recall(group), cx.time);
        Ok(())
    }

    fn serve_request(
        &mut self,
        request: &Request<'_>,
        may_wait: bool,
        to: &mut Handlers<'_>,
        cx: &mut LeaderContext<'_>,
    ) {
        if cx.facts.is_disabled() {
            return;
        }
        let may_wait = may_wait && self.waiting.has_room();
        let account = &request.account;
        if may_wait
            && cx.meta.leads()
            && !cx.engine.accounts().is_enabled(account)
            && cx.out.load_account(account)
        {
            let awaited = WaitCondition::Account(account.clone());
            return self.waiting.hold(request, awaited, cx.time);
        }

        if is_for_cluster(request.subject) {
            return self.admin.serve(request, to.reconciler, &mut self.delayed, cx);
        }

        if may_wait && cx.meta.is_inheriting() {
            return self.waiting.hold(request, WaitCondition::Inheritance, cx.time);
        }

        let call = Call::parse(request.subject);
        // The client's server has not made this check if it is a Go server, or of an earlier version.
        if let Some(call) = &call
            && let Err(error) =
                peer_support::check(call, (account, &request.message.payload), false, cx.facts)
        {
            return request.refuse(call, error, &mut cx.local());
        }

        let asset = match &call {
            None => consumer_to_reset(request),
            Some(Call::ConsumerCreate { stream })
                if !creates_direct_consumer(stream, request, cx) =>
            {
                None
            }
            Some(call) => asset_of(call, account),
        };
        if let Some(asset) = asset {
            if let Some(call) = call.filter(|it| is_info(it) && !cx.facts.assignments.has(&asset)) {
                return self.serve_unassigned_info(&asset, &call, request, may_wait, cx);
            }

            // Decide here whether the asset is unknown. By the time the stream's shard sees the
            // request, a later request may have created the asset.
            let is_known = |assignments: &Assignments| assignments.has(&asset);
            let is_unknown =
                cx.meta.leads() && !is_known(cx.planned()) && !is_known(&cx.facts.assignments);
            if let Some(call) = call
                && is_unknown
            {
                return refuse_unavailable(request, &asset, &call, cx);
            }
            if may_wait
                && cx.meta.leads()
                && let Err(error) = cx.check_available(&asset)
                && self.hold_for_servers(request, &error, cx)
            {
                return;
            }
            return forwarding::forward(
                cx.facts.shard.holder_of(account, &asset.stream),
                request,
                &mut cx.local(),
            );
        }

        if is_copy(request.message) {
            return;
        }
        let Some(call) = call else { return };
        if may_wait && !cx.meta.leads() && cx.meta.leader() == Some(cx.facts.own) {
            // This server was elected meta leader but is not ready to serve yet. Hold the request,
            // because the other servers already expect this server to reply.
            return self.waiting.hold(request, WaitCondition::MetaLead, cx.time);
        }
        if let Call::ConsumerCreate { stream } | Call::ConsumerDurableCreate { stream } = call
            && may_wait
            && cx.meta.leads()
            && cx.planned().is_choosing_peers(account, stream)
        {
            // Wait until the stream has chosen which peers stay. A consumer that is placed on a
            // departing peer would have to move while it delivers.
            let awaited =
                WaitCondition::Peers(crate::meta::convergence::asset(account, stream, None));
            return self.waiting.hold(request, awaited, cx.time);
        }

        let may_be_stale = is_read(&call) && cx.groups.is_isolated_leader(cx.meta.id(), cx.time);
        if may_be_stale
            || cx.meta.is_leaderless(cx.groups, cx.time)
            || cx.meta.lacks_successor(cx.groups)
        {
            request.refuse(&call, ErrorKind::ClusterNotAvail.into(), &mut cx.local());
        } else if cx.meta.leads() && cx.engine.takes_request(account, &call, cx.now) {
            let Err(error) = self.serve_as_meta_leader(&call, request, to, cx) else { return };
            if !(may_wait && self.hold_for_servers(request, &error, cx)) {
                request.refuse(&call, error, &mut cx.local());
            }
        }
    }

    /// Serves a request for the info of an asset whose assignment this server has not applied.
    ///
    /// Until the assignment is committed, the meta leader replies that the asset does not exist.
    /// After the commit, the meta leader leaves the reply to the asset's peers, so each follower
    /// first waits until it has applied the meta entries and the offers that it has received.
    fn serve_unassigned_info(
        &mut self,
        asset: &Asset,
        call: &Call<'_>,
        request: &Request<'_>,
        may_wait: bool,
        cx: &mut LeaderContext<'_>,
    ) {
        let leads = cx.meta.leads();
        if let Some(raft) = cx.groups.raft(cx.meta.id())
            && may_wait
        {
            let (committed, applied) = raft.progress();
            let awaited = if leads { committed } else { raft.last().index };
            if applied < awaited && cx.meta.leader().is_some() {
                return self.waiting.hold(request, WaitCondition::Applied(awaited), cx.time);
            }
        }

        if !leads && may_wait && cx.meta.provisional.holds(asset) {
            return self.waiting.hold(request, WaitCondition::Confirmation(asset.clone()), cx.time);
        }
        if !leads {
            return forwarding::forward(
                cx.facts.shard.holder_of(&asset.account, &asset.stream),
                request,
                &mut cx.local(),
            );
        }
        let missing = match cx.facts.assignments.stream(&asset.account, &asset.stream) {
            Some(_) => ErrorKind::ConsumerNotFound,
            None => ErrorKind::StreamNotFound,
        };
        // The Go server checks the body first for a consumer, but not for a stream.
        let malformed =
            asset.consumer.as_ref().and_then(|_| request.parse(call, &mut cx.local()).err());
        refuse_as_meta_leader(request, call, Err(malformed.unwrap_or_else(|| missing.into())), cx);
    }

    /// Serves the waiting requests that are ready or have timed out.
    pub(crate) fn serve_waiting_requests(
        &mut self,
        to: &mut Handlers<'_>,
        cx: &mut LeaderContext<'_>,
    ) {
        self.delayed.tick(&mut cx.local());
        for WaitingRequest { awaited, request, until } in self.waiting.take() {
            let is_ready = match &awaited {
                WaitCondition::Account(account) => cx.engine.accounts().is_enabled(account),
                WaitCondition::Applied(index) => {
                    cx.groups.raft(cx.meta.id()).is_none_or(|raft| raft.progress().1 >= *index)
                }
                WaitCondition::Confirmation(asset) => !cx.meta.provisional.holds(asset),
                WaitCondition::Inheritance => !cx.meta.is_inheriting(),
                WaitCondition::MetaLead => {
                    cx.meta.leads() || cx.meta.leader() != Some(cx.facts.own)
                }
                WaitCondition::Servers(usable) => {
                    usable_servers(cx) > *usable || !expects_servers(cx)
                }
                WaitCondition::Peers(Asset { account, stream, .. }) => {
                    !cx.planned().is_choosing_peers(account, stream)
                }
                WaitCondition::Recall(group) => !self.recalls.is_asking(group, cx.time),
            };

            if !is_ready && cx.time < until {
                self.waiting.push(WaitingRequest { awaited, request, until });
            } else {
                // A new meta leader may have to wait for an account and for several servers in
                // turn. The request keeps its original deadline.
                let may_wait = cx.time < until
                    && matches!(
                        awaited,
                        WaitCondition::Account(_)
                            | WaitCondition::Inheritance
                            | WaitCondition::MetaLead
                            | WaitCondition::Servers(_)
                    );
                let held = self.waiting.len();
                request.resume(|it| self.serve_request(&it, may_wait, to, cx));
                self.waiting.iter_mut().skip(held).for_each(|again| again.until = until);
            }
        }
        self.recalls.forget_results(cx.time);
    }

    /// Serves a request, or returns the reason to reject it. A rejected request proposes nothing.
    fn serve_as_meta_leader(
        &mut self,
        call: &Call<'_>,
        request: &Request<'_>,
        to: &mut Handlers<'_>,
        cx: &mut LeaderContext<'_>,
    ) -> Result<(), ApiError> {
        self.large_requests.admit(&request.account, request.message.payload.len(), cx.time)?;

        let (stream, consumer) = (call.stream(), call.consumer());
        let mut streams = StreamApi::new(request, to.reconciler);
        let consumers = ConsumerApi::new(request, stream);
        match request.parse(call, &mut cx.local())? {
            Command::AccountInfo => account_info(call, request, to.usage, &mut cx.local()),
            Command::StreamNames(page) => {
                lists::name_streams(&page, request, &mut cx.local());
                Ok(())
            }
            Command::StreamList(page) => self.lists.list_streams(&page, request, cx),
            Command::CreateStream(body) => streams.create(stream, body, cx),
            Command::UpdateStream(body) => {
                let served =
                    streams.update(stream, &body, (&mut self.recalls, &mut self.lists), cx);
                if served?.is_pending() {
                    self.hold_for_recall(request, stream, cx)
                } else {
                    Ok(())
                }
            }
            Command::DeleteStream => streams.delete(stream, cx),
            Command::Restore(config) => streams.restore(stream, config, cx),
            Command::CancelMove => streams.cancel_move(&request.account, stream, cx),
            Command::RemovePeer(peer) if consumer.is_empty() => {
                streams.remove_peer(stream, &peer, call, cx)
            }
            Command::RemovePeer(peer) => consumers.remove_peer(consumer, &peer, call, cx),
            Command::ConsumerNames(page) => {
                lists::name_consumers(stream, &page, request, &mut cx.local())
            }
            Command::ConsumerList(page) => self.lists.list_consumers(stream, &page, request, cx),
            Command::CreateConsumer(body) => consumers.create(body, cx),
            Command::DeleteConsumer => consumers.delete(consumer, cx),
            Command::PauseConsumer(body) => consumers.pause(consumer, &body, cx).map(|paused| {
                let meta = cx.meta.id();
                let kind = call.response_type();
                let consumer = asset(&request.account, stream, Some(consumer));
                let query = PauseQuery::new(consumer, self.lists.new_inbox());
                self.delayed.hold(
                    meta,
                    ReplyCondition::PauseApplied(query),
                    request,
                    kind,
                    paused,
                    &mut cx.local(),
                );
            }),
            // These commands go to an asset's leader (`asset_of`) or to `Admin::serve`.
            Command::StreamInfo(_)
            | Command::PurgeStream(_)
            | Command::GetMessage(_)
            | Command::DeleteMessage(_)
            | Command::Snapshot(_)
            | Command::ConsumerInfo
            | Command::ConsumerUnacked(_)
            | Command::Redeliver(_)
            | Command::UnpinConsumer(_)
            | Command::StepDown(_)
            | Command::PurgeAccount(_) => Ok(()),
        }
    }
}

fn account_info(
    call: &Call<'_>,
    request: &Request<'_>,
    usage: &Usage,
    cx: &mut LocalContext<'_>,
) -> Result<(), ApiError> {
    let info = cx.engine.accounts().account_info_of(&cx.facts.assignments, &request.account);
    let mut info = info.ok_or(ErrorKind::NotEnabledForAccount)?;

    if !info.tiers.is_empty() {
        // A consumer counts in the tier of its own replica count, which may differ from its
        // stream's.
        info.tiers.values_mut().for_each(|tier| tier.consumers = 0);
        for stream in cx.facts.assignments.streams(&request.account) {
            for found in stream.consumers.values() {
                let replicas = found.consumer.config.replicas(&stream.assignment.stream.config);
                if let Some(tier) = info.tiers.get_mut(&format!("R{replicas}")) {
                    tier.consumers += 1;
                }
            }
        }
    }

    let (total, errors) = usage.remote_api_counts(&request.account);
    info.api.total = info.api.total.saturating_add(total);
    info.api.errors = info.api.errors.saturating_add(errors);
    request.respond(call.response_type(), None, info, cx);
    Ok(())
}

/// Returns whether a request creates a consumer that exists only on the leader of its stream, as
/// the consumers of mirrors and sources do. On an interest stream or work queue, such consumers
/// decide which messages are retained, so they are assigned like any other consumer.
fn creates_direct_consumer(stream: &str, request: &Request<'_>, cx: &LeaderContext<'_>) -> bool {
    let body = &request.message.payload;
    // Most consumers are not direct; avoid decoding their requests twice.
    if memchr::memmem::find(body, b"\"direct\"").is_none() {
        return false;
    }

    let Some(config) = RequestedConsumer::of(body) else { return false };
    let origin = cx.planned().stream(&request.account, stream);
    let has_retention = origin
        .is_some_and(|found| found.assignment.stream.config.retention != RetentionPolicy::Limits);
    config.direct && !(config.sourcing && !config.name.is_empty() && has_retention)
}

/// Replies with an error, as the meta leader, if no server can reply for an asset.
fn refuse_unavailable(
    request: &Request<'_>,
    asset: &Asset,
    call: &Call<'_>,
    cx: &mut LeaderContext<'_>,
) {
    let verdict = cx.check_available(asset);
    refuse_as_meta_leader(request, call, verdict, cx);
}

/// Replies with the error in `verdict`, if any. An admission error of the request itself takes
/// precedence.
fn refuse_as_meta_leader(
    request: &Request<'_>,
    call: &Call<'_>,
    verdict: Result<(), ApiError>,
    cx: &mut LeaderContext<'_>,
) {
    if let Err(error) = request.admission(cx.engine).check(&request.message.header).and(verdict) {
        // Report the cluster as unavailable if this meta leader is isolated, because its error
        // may be stale: a successor may have created the asset, or may be able to reach the
        // asset's servers.
        let is_isolated = cx.groups.is_isolated_leader(cx.meta.id(), cx.time);
        let error = if is_isolated { ErrorKind::ClusterNotAvail.into() } else { error };
        request.refuse(call, error, &mut cx.local());
    }
}

#[cfg(test)]
mod tests {

    use crate::shard::tests::script::error_code;

    use crate::shard::tests::test_cluster::{Profile, TestCluster};

    use serde_json::{Value, json};
    use std::time::Duration;

    const UNAVAILABLE: u64 = 10008;

    #[test]
    fn requests_beyond_info_queue_limit_are_dropped_and_counted_in_an_advisory() {
        let configure = |settings: &mut jetstream::shard::Settings| settings.info_queue_limit = 20;
        let mut cluster = TestCluster::three_of(Profile { configure, ..Profile::default() });
        let advisories = cluster.subscribe_as_system(0, "$JS.EVENT.ADVISORY.API.LIMIT_REACHED");
        assert_eq!(cluster.send_all(&[("$JS.API.STREAM.NAMES", "", ""); 70]).len(), 20);
        assert_eq!(cluster.send_all(&[("$JS.API.STREAM.NAMES", "", ""); 20]).len(), 20);
        let advisory: Value =
            serde_json::from_slice(&cluster.take(advisories)[0].payload).expect("JSON");
        assert_eq!(advisory["dropped"], 50);
    }

    #[test]
    #[ignore = "long"]
    fn info_requests_during_a_transfer_of_leadership_get_one_reply_each() {
        let mut cluster = TestCluster::with_stream(json!({}));
        cluster.add_consumer(json!({}));
        cluster.transit().job_time =
            (0..3).map(|server| (server, Duration::from_millis(20))).collect();
        let inbox = cluster.subscribe(0, "info");
        cluster.fill(0..1);
        for (kind, name, call, body) in [
            ("STREAM", "S", "INFO", ""),
            ("CONSUMER", "S.c", "INFO", ""),
            ("STREAM", "S", "MSG.GET", r#"{"seq":1}"#),
        ] {
            cluster.publish(0, &format!("$JS.API.{kind}.LEADER.STEPDOWN.{name}"), "nobody", "", "");
            for _ in 0..50 {
                cluster.run_for(Duration::from_millis(4));
                cluster.publish(0, &format!("$JS.API.{kind}.{call}.{name}"), "info", "", body);
            }
            cluster.seconds(4);
            assert_eq!(
                cluster.take_json(inbox).iter().map(error_code).collect::<Vec<_>>(),
                [0; 50]
            );
        }
    }

    /// Regression test: a leader that was cut off from its followers served reads until it stepped
    /// down, up to 20 s later.
    #[test]
    #[ignore = "long"]
    fn a_leader_that_is_cut_off_stops_serving_reads_before_the_election_timeout() {
        let reads = [
            ("STREAM.MSG.GET.S", r#"{"last_by_subj":"s.a"}"#),
            ("STREAM.SNAPSHOT.S", r#"{"deliver_subject":"backup"}"#),
            ("CONSUMER.INFO.S.c", ""),
            ("STREAM.INFO.NEW", ""),
            ("STREAM.NAMES", ""),
            ("CONSUMER.LIST.S", ""),
            ("STREAM.INFO.S", ""),
            ("DIRECT.GET.S.s.a", ""),
        ];
        let mut stale = Vec::new();
        for (call, body) in reads {
            let metadata = json!({ "read_consistency": "eventual" });
            let mut cluster =
                TestCluster::with_stream(json!({ "allow_direct": true, "metadata": metadata }));
            cluster.add_consumer(json!({}));
            cluster.fill(0..3);
            ["", "S", "S.c"].into_iter().for_each(|asset| cluster.hand_over(asset, 0));
            cluster.cut_off(0, true);
            cluster.run_for(Duration::from_millis(3_990));
            let reply = cluster.ask(0, &format!("$JS.API.{call}"), body);
            let is_right = match (call, &reply) {
                ("DIRECT.GET.S.s.a", _) => reply.is_none(),
                ("STREAM.INFO.S", Some(info)) => {
                    info["cluster"]["leader"].is_null() && info["cluster"]["replicas"].is_array()
                }
                _ => reply.as_ref().map(error_code) == Some(UNAVAILABLE),
            };
            if !is_right {
                stale.push(call);
            }
        }
        assert!(stale.is_empty(), "{stale:?}");
    }

    /// Regression test: the server's closed logs heard from no leaders, so the server replied as a
    /// member of leaderless groups.
    #[test]
    #[ignore = "long"]
    fn follower_with_a_full_disk_does_not_disturb_api_replies_of_the_leaders() {
        for spare_bytes in [0, 20_000] {
            let mut cluster = TestCluster::with_stream(json!({}));
            cluster.add_consumer(json!({}));
            ["", "S", "S.c"].into_iter().for_each(|asset| cluster.hand_over(asset, 0));
            cluster.disk(2).set_capacity(Some(cluster.disk(2).used() + spare_bytes));
            cluster.update("S", json!({ "metadata": { "large": "x".repeat(50_000) } }));
            for stored in 1..=20 {
                cluster.send("s.a", "", &"x".repeat(50_000));
                assert_eq!(cluster.consume("c", 1).len(), 1);
                assert_eq!(cluster.api(2, "STREAM.INFO.S", "")["state"]["messages"], stored);
                assert_eq!(
                    cluster.api(2, "STREAM.LIST", "")["streams"][0]["state"]["messages"],
                    stored
                );
                cluster.api(2, "STREAM.MSG.GET.S", &json!({ "seq": stored }).to_string());
                cluster.api(2, "CONSUMER.INFO.S.c", "");
            }
            assert!(!cluster.log().contains("NO quorum"), "{}", cluster.log());
        }
    }

    #[test]
    fn a_request_for_a_missing_stream_gets_not_found_even_if_the_next_request_creates_it() {
        let mut cluster = TestCluster::new(3);
        let leader = cluster.leading("");
        let inbox = cluster.subscribe(leader, "info");
        cluster.publish(leader, "$JS.API.STREAM.INFO.S", "info", "", "");
        cluster.api(leader, "STREAM.CREATE.S", r#"{"name":"S"}"#);
        assert_eq!(cluster.take_json(inbox)[0]["error"]["err_code"], 10059);
    }

    /// Workers that start together each ask for their consumer, and create it if it is missing.
    #[test]
    #[ignore = "long"]
    fn every_info_request_gets_a_reply_while_its_asset_is_created() {
        let millis = std::time::Duration::from_millis;
        for replicas in [1, 3] {
            let mut cluster = TestCluster::with_stream(json!({}));
            cluster.transit().delay = millis(1);
            cluster.transit().delays_commands = false;
            cluster.transit().job_time.extend((0..3).map(|server| (server, millis(5))));
            let stream = json!({ "name": "T", "num_replicas": replicas });
            let config = json!({ "durable_name": "d", "num_replicas": replicas });
            let consumer = json!({ "stream_name": "S", "config": config });
            for (create, body, info) in [
                ("STREAM.CREATE.T", stream, "STREAM.INFO.T"),
                ("CONSUMER.CREATE.S.d", consumer, "CONSUMER.INFO.S.d"),
            ] {
                cluster.publish(0, &format!("$JS.API.{create}"), "created", "", &body.to_string());
                let mut clients = Vec::new();
                for n in 0..100 {
                    let reply = format!("{info}.{n}");
                    clients.push(cluster.subscribe(n % 3, &reply));
                    cluster.publish(n % 3, &format!("$JS.API.{info}"), &reply, "", "");
                    cluster.run_for(millis(1) / 2);
                }
                cluster.seconds(1);
                let first = |client| cluster.take_json(client).first().map(error_code);
                let codes: Vec<_> = clients.into_iter().map(first).collect();
                let is_true = |code: &Option<u64>| matches!(code, Some(0 | 10014 | 10059));
                assert!(codes.iter().all(is_true), "{info}, {replicas}: {codes:?}");
                assert_eq!(codes.last(), Some(&Some(0)));
            }
        }
    }

    /// Regression test: requests during cluster startup got no reply, after which nats.js slept for
    /// half a minute.
    #[test]
    #[ignore = "long"]
    fn api_requests_sent_during_cluster_startup_get_at_most_one_reply_each() {
        for replicas in [1, 3] {
            let mut cluster = TestCluster::with_stream(json!({}));
            cluster.add_consumer(json!({ "num_replicas": replicas }));
            cluster.seconds(2);
            (0..3).for_each(|server| cluster.kill(server, false));
            cluster.start(0);

            let config = json!({ "name": "w", "ack_policy": "none", "num_replicas": 1 });
            let watcher = json!({ "stream_name": "S", "config": config }).to_string();
            let requests = [
                ("CONSUMER.INFO.S.c", "", vec![0_u64]),
                ("STREAM.INFO.S", "", vec![0]),
                ("CONSUMER.INFO.S.other", "", vec![10014]),
                ("CONSUMER.CREATE.S.w", watcher.as_str(), vec![0]),
                ("CONSUMER.DELETE.S.c", "", vec![]),
            ];
            let inboxes = requests.map(|(call, body, expected)| {
                cluster.publish(0, &format!("$JS.API.{call}"), call, "", body);
                (call, cluster.subscribe(0, call), expected)
            });
            cluster.deliver_queued();
            (1..3).for_each(|server| cluster.start(server));
            cluster.seconds(12);

            for (call, inbox, expected) in inboxes {
                let codes: Vec<_> = cluster.take_json(inbox).iter().map(error_code).collect();
                assert_eq!(codes, expected, "R{replicas} {call}");
            }
        }
    }
}
