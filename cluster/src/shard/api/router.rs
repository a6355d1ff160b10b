//! Which server answers which request to the API.
//!
//! Every server receives every request. The meta leader answers which assets exist, and plans changes; the leader of a
//! stream or consumer answers for its state. A change that the meta leader has proposed is answered by the server that
//! carries it out.
//!
//! Within a server, the meta shard receives the requests. It forwards those for a stream's or consumer's leader to the
//! stream's shard. That sends back what it cannot answer, if this server is the meta leader.

use super::relay;
use super::remote_consumers::RemoteConsumers;
use crate::meta::Assignments;
use crate::meta::assignment::Requester;
use crate::meta::convergence::Asset;
use crate::meta::group::Group;
use crate::meta::op::Op;
use crate::raft::Time;
use crate::raft::types::Index;
use crate::shard::control::asset;
use crate::shard::exchange::META_SHARD;
use crate::shard::{ClusterContext, ClusterState};
use bytes::Bytes;
use jetstream::api::command::{self, Admission, Body, Command};
use jetstream::api::decode::{Object, looks_like_json};
use jetstream::api::error::{ApiError, ErrorKind};
use jetstream::api::responses::{Response, Success};
use jetstream::api::subjects::{Call, ConsumerCall, StreamCall, is_for_cluster};
use jetstream::config::RetentionPolicy;
use jetstream::headers;
use jetstream::shard::{
    ClientId, CompletedRequest, ConsumerEntry, ConsumerId, Incoming, Level, Outgoing,
    Requester as Sender, Target,
};
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};
use serde_json::Value;

/// How long a request waits for the claims of its account, or for a leader.
const REQUEST_WAIT: Time = Time::from_secs(2);
/// The maximum number of requests that wait; further ones are served at once.
const MAX_WAITING: usize = 1_024;

/// A request from a client of this server or of another one.
pub(crate) struct Request<'a> {
    /// The account whose streams the request addresses.
    pub account: String,
    pub subject: &'a str,
    pub message: &'a Incoming,
    pub client: Requester,
    /// The header `Nats-Request-Info`, from which `client` was read.
    pub info: Value,
}

/// What a request waits for.
enum Awaited {
    /// This server has loaded the account.
    Account(String),
    /// This server has applied the meta log up to this entry.
    Applied(Index),
    /// This server leads the stream or consumer, and hears from its quorum.
    Lead(Asset),
    /// The stream or consumer has a leader.
    Election(Asset),
    /// The stream that scales down has chosen the peers that stay.
    Peers(Asset),
    /// Other servers have sent the consumers for a backup of the stream.
    Consumers(Asset, RemoteConsumers),
}

/// A request that this server cannot serve yet.
pub(crate) struct WaitingRequest {
    awaited: Awaited,
    message: Incoming,
    info: Value,
    until: Time,
}

impl WaitingRequest {
    /// Takes in a reply from another server, if this request waits for it.
    pub fn received(&mut self, subject: &str, json: &[u8]) {
        if let Awaited::Consumers(_, remote) = &mut self.awaited {
            remote.received(subject, json);
        }
    }
}

/// The client of a request, as the header `Nats-Request-Info` describes it.
pub(crate) struct RequestInfo<'a>(pub &'a Value);

impl Sender for RequestInfo<'_> {
    fn info(&self) -> Value {
        let mut info = self.0.clone();
        if let Some(members) = info.as_object_mut() {
            members.remove("jwt");
            members.remove("alts");
        }
        info
    }
}

impl<'a> Request<'a> {
    fn new(message: &'a Incoming, info: Value) -> Option<Request<'a>> {
        let subject = std::str::from_utf8(&message.subject).ok()?;
        let client = Requester::decode(info.to_string().as_bytes()).ok()?;
        Some(Request { account: client.owner().to_owned(), subject, message, client, info })
    }

    /// The reply subject, as assignments carry it.
    pub fn reply(&self) -> String {
        String::from_utf8_lossy(&self.message.reply).into_owned()
    }

    /// Decodes and checks the request, as a single server does.
    pub fn parse(&self, call: &Call<'_>, cx: &mut ClusterContext<'_>) -> Result<Command, ApiError> {
        let (header, admission) = (&self.message.header, self.admission(cx));
        self.with_body(cx, |body| command::parse(call, self.subject, header, body, admission))
    }

    fn admission(&self, cx: &ClusterContext<'_>) -> Admission {
        Admission { is_enabled: cx.engine.accounts().is_enabled(&self.account), is_clustered: true }
    }

    fn with_body<T>(
        &self,
        cx: &mut ClusterContext<'_>,
        read: impl FnOnce(&mut Body<'_>) -> T,
    ) -> T {
        let mut body = Body::new(&self.message.payload, cx.engine.settings().strict);
        let value = read(&mut body);
        if let Some(warning) = body.warning(&self.account, self.subject) {
            cx.out.log(Level::Warn, &warning);
        }
        value
    }

    /// Decodes the body of an administration request, which only a cluster has.
    pub fn read<T: DeserializeOwned + Default>(
        &self,
        shape: &'static Object,
        cx: &mut ClusterContext<'_>,
    ) -> Result<T, ApiError> {
        self.with_body(cx, |body| body.read(shape))
    }

    /// Decodes a body that may be missing.
    pub fn read_optional<T: DeserializeOwned + Default>(
        &self,
        shape: &'static Object,
        cx: &mut ClusterContext<'_>,
    ) -> Result<T, ApiError> {
        if looks_like_json(&self.message.payload) { self.read(shape, cx) } else { Ok(T::default()) }
    }

    /// Decodes a body that must be there.
    pub fn read_required<T: DeserializeOwned + Default>(
        &self,
        shape: &'static Object,
        cx: &mut ClusterContext<'_>,
    ) -> Result<T, ApiError> {
        if self.message.payload.trim_ascii().is_empty() {
            return Err(ErrorKind::BadRequest.into());
        }
        self.read(shape, cx)
    }
}

/// The header in which the client's server says who is asking.
fn request_info(message: &Incoming) -> Option<Value> {
    serde_json::from_slice(headers::value(&message.header, headers::REQUEST_INFO)?).ok()
}

/// Whether a message without `Nats-Request-Info` is the request of a user of the system account.
///
/// Go servers send those without an identity. Whatever else can appear in that account differs in its
/// reply subject: traces, events and replies have none, and a request of another account has one that
/// no client may use.
fn is_from_system_user(message: &Incoming) -> bool {
    let reply = &message.reply;
    !(reply.is_empty() || reply.starts_with(b"_R_.") || reply.starts_with(b"$JS.ACK."))
}

/// The stream or consumer whose leader answers a call. For the creation of a consumer see [`ClusterState::is_direct`].
fn asset_of(call: &Call<'_>, account: &str) -> Option<Asset> {
    match *call {
        Call::Stream {
            stream,
            call:
                StreamCall::Info
                | StreamCall::Purge
                | StreamCall::MessageGet
                | StreamCall::MessageDelete
                | StreamCall::LeaderStepdown
                | StreamCall::Snapshot,
        }
        | Call::ConsumerCreate { stream } => Some(asset(account, stream, None)),
        Call::Consumer {
            stream,
            consumer,
            call: ConsumerCall::Info | ConsumerCall::Unpin | ConsumerCall::LeaderStepdown,
        } => Some(asset(account, stream, Some(consumer))),
        _ => None,
    }
}

/// Whether a leader replies to a call from its own state. Other calls need a commit, which proves
/// that it still leads.
fn is_read(call: &Call<'_>) -> bool {
    match call {
        Call::AccountInfo | Call::StreamNames | Call::StreamList => true,
        Call::Stream { call, .. } => matches!(
            call,
            StreamCall::Info
                | StreamCall::MessageGet
                | StreamCall::Snapshot
                | StreamCall::ConsumerNames
                | StreamCall::ConsumerList
        ),
        Call::Consumer { call, .. } => matches!(call, ConsumerCall::Info),
        _ => false,
    }
}

/// Whether a call asks for the info of a stream or consumer. Clients do so while others create it.
fn is_info(call: &Call<'_>) -> bool {
    matches!(
        call,
        Call::Stream { call: StreamCall::Info, .. }
            | Call::Consumer { call: ConsumerCall::Info, .. }
    )
}

/// The consumer that a request asks to reset, if it is such a request.
fn consumer_to_reset(request: &Request<'_>) -> Option<Asset> {
    let (stream, consumer) =
        request.subject.strip_prefix("$JS.API.CONSUMER.RESET.")?.split_once('.')?;
    Some(asset(&request.account, stream, Some(consumer)))
}

impl ClusterState {
    /// Handles an API request from a local client or from another server.
    pub(crate) fn request(
        &mut self,
        account: &str,
        message: Incoming,
        sender: &dyn Sender,
        cx: &mut ClusterContext<'_>,
    ) {
        if account != self.settings.system_account {
            return self.relay_request(account, message, sender, cx);
        }
        let is_administration = std::str::from_utf8(&message.subject).is_ok_and(is_for_cluster);
        match request_info(&message) {
            Some(info) => self.serve(&message, info, true, cx),
            None if is_administration && !is_from_system_user(&message) => {
                cx.out.warn_rate_limited(
                    "Ignored a JetStream administration request without a reply subject of a system user",
                );
            }
            None if is_administration => {
                self.serve(&message, serde_json::json!({ "acc": account }), false, cx);
            }
            // The system account has no streams; one server says so.
            None if self.meta.leads.is_some() => {
                cx.engine.received(Target::Api, account, message, sender, cx.now, cx.out);
            }
            None => {}
        }
    }

    /// Sends the request of a local client to all servers, this one included.
    fn relay_request(
        &mut self,
        account: &str,
        message: Incoming,
        sender: &dyn Sender,
        cx: &mut ClusterContext<'_>,
    ) {
        let mut members = match sender.info() {
            Value::Object(members) => members,
            _ => serde_json::Map::new(),
        };
        members.remove("svc");
        if *members.entry("acc").or_insert_with(|| account.into()) != *account {
            // The client's account imports the API of this one.
            members.insert("svc".to_owned(), account.into());
        }
        let own = &self.settings.cluster;
        members.insert("cluster".to_owned(), own.clone().into());
        let mut alternates = self.nodes.clusters();
        alternates.retain(|cluster| cluster != own);
        if !alternates.is_empty() {
            // Clusters without a gateway connection, such as those of leafnodes, come last.
            let nearest = cx.out.nearest_clusters();
            let distance = |cluster: &String| nearest.iter().position(|other| other == cluster);
            alternates.sort_by_key(|cluster| distance(cluster).unwrap_or(usize::MAX));
            members.insert("alts".to_owned(), alternates.into());
        }
        let info = Value::Object(members);
        let reply = self.relay.expect(account, &message, cx.time);
        let outbound = relay::outbound(message, reply, &info);
        if let Some(call) = std::str::from_utf8(&outbound.subject).ok().and_then(Call::parse)
            && let Err(error) =
                self.large_replies.admit_reply(account, &call, self.meta.assignments(), cx.time)
            && let Some(request) = Request::new(&outbound, info.clone())
        {
            return self.refuse(&call, &request, error, cx);
        }
        relay::publish(&self.settings.system_account, &outbound, cx.out);
        self.serve(&outbound, info, true, cx);
    }

    /// Handles a request that another shard has forwarded.
    pub(crate) fn forwarded(&mut self, message: &Incoming, cx: &mut ClusterContext<'_>) {
        let Some(request) = request_info(message).and_then(|info| Request::new(message, info))
        else {
            return;
        };
        self.shards.shared.forwarded.remove(self.shard.index, &request);
        if !self.is_meta_shard() {
            return self.serve_request(request, true, cx);
        }
        // The stream's shard does not lead the asset. If no other server can, the meta leader says why.
        if self.meta.leads.is_some()
            && let Some(call) = Call::parse(request.subject)
            && let Some(asset) = asset_of(&call, &request.account)
        {
            self.refuse_unavailable(&asset, &call, &request, cx);
        }
    }

    /// Answers as the meta leader, if no server can answer for an asset.
    fn refuse_unavailable(
        &self,
        asset: &Asset,
        call: &Call<'_>,
        request: &Request<'_>,
        cx: &mut ClusterContext<'_>,
    ) {
        self.refuse_as_meta_leader(call, request, self.check_available(asset), cx);
    }

    /// Sends the error of a verdict on an asset, or an earlier one of the request itself.
    fn refuse_as_meta_leader(
        &self,
        call: &Call<'_>,
        request: &Request<'_>,
        verdict: Result<(), ApiError>,
        cx: &mut ClusterContext<'_>,
    ) {
        if let Err(error) = request.admission(cx).check(&request.message.header).and(verdict) {
            // A successor may have created the asset, or reach its servers.
            let is_isolated = self.groups.is_isolated_leader(self.meta.id, cx.time);
            let error = if is_isolated { ErrorKind::ClusterNotAvail.into() } else { error };
            self.refuse(call, request, error, cx);
        }
    }

    /// Whether this server listens for a meta leader, and has heard of none for a while.
    pub(crate) fn is_meta_leaderless(&self, now: Time) -> bool {
        self.meta.is_leaderless(now) && !self.groups.has_failed_log(self.meta.id)
    }

    fn serve(
        &mut self,
        message: &Incoming,
        info: Value,
        may_wait: bool,
        cx: &mut ClusterContext<'_>,
    ) {
        if let Some(request) = Request::new(message, info) {
            self.serve_request(request, may_wait, cx);
        }
    }

    fn serve_request(&mut self, request: Request<'_>, may_wait: bool, cx: &mut ClusterContext<'_>) {
        if self.control.is_disabled() {
            return;
        }
        let may_wait = may_wait && self.control.requests.len() < MAX_WAITING;
        if self.is_meta_shard() {
            self.serve_on_meta_shard(request, may_wait, cx);
        } else {
            self.serve_on_stream_shard(request, may_wait, cx);
        }
    }

    fn wait(&mut self, request: Request<'_>, awaited: Awaited, cx: &ClusterContext<'_>) {
        let (message, until) = (request.message.clone(), cx.time + REQUEST_WAIT);
        self.control.requests.push(WaitingRequest { awaited, message, info: request.info, until });
    }

    fn serve_on_meta_shard(
        &mut self,
        request: Request<'_>,
        may_wait: bool,
        cx: &mut ClusterContext<'_>,
    ) {
        let account = &request.account;
        if may_wait
            && self.meta.leads.is_some()
            && !cx.engine.accounts().is_enabled(account)
            && cx.out.load_account(account)
        {
            let awaited = Awaited::Account(account.clone());
            return self.wait(request, awaited, cx);
        }
        if is_for_cluster(request.subject) {
            return self.administer(&request, cx);
        }
        let call = Call::parse(request.subject);
        let asset = match &call {
            None => consumer_to_reset(&request),
            Some(Call::ConsumerCreate { stream }) if !self.is_direct(stream, &request) => None,
            Some(call) => asset_of(call, account),
        };
        if let Some(asset) = asset {
            if let Some(call) =
                call.filter(|it| is_info(it) && !self.meta.assignments().has(&asset))
            {
                return self.serve_unassigned_info(&asset, &call, request, may_wait, cx);
            }
            // Decide this now: by the time the stream's shard has looked, a later request may have created the asset.
            let is_known = |assignments: &Assignments| assignments.has(&asset);
            let is_unknown = self.meta.leads.is_some()
                && !is_known(self.meta.planned())
                && !is_known(self.meta.assignments());
            if let Some(call) = call.filter(|_| is_unknown) {
                return self.refuse_unavailable(&asset, &call, &request, cx);
            }
            return self.forward(self.shard.holder_of(account, &asset.stream), &request, cx);
        }
        let Some(call) = call else { return };
        if let Call::ConsumerCreate { stream } | Call::ConsumerDurableCreate { stream } = call
            && may_wait
            && self.meta.leads.is_some()
            && self.meta.planned().is_choosing_peers(account, stream)
        {
            // On a peer that leaves, the consumer would have to move while it delivers.
            let awaited = Awaited::Peers(crate::shard::control::asset(account, stream, None));
            return self.wait(request, awaited, cx);
        }
        let may_be_stale = is_read(&call) && self.groups.is_isolated_leader(self.meta.id, cx.time);
        if may_be_stale || self.is_meta_leaderless(cx.time) {
            self.refuse(&call, &request, ErrorKind::ClusterNotAvail.into(), cx);
        } else if self.meta.leads.is_some() && cx.engine.takes_request(account, &call, cx.now) {
            self.serve_as_meta_leader(&call, &request, cx);
        }
    }

    /// A request for the info of an asset whose assignment this server has not applied.
    ///
    /// Until the assignment is committed, the meta leader replies that there is no such asset. After
    /// that it leaves the reply to the peers, so those wait for the entries that they have.
    fn serve_unassigned_info(
        &mut self,
        asset: &Asset,
        call: &Call<'_>,
        request: Request<'_>,
        may_wait: bool,
        cx: &mut ClusterContext<'_>,
    ) {
        let leads = self.meta.leads.is_some();
        if let Some(raft) = self.groups.raft(self.meta.id).filter(|_| may_wait) {
            let (committed, applied) = raft.progress();
            let awaited = if leads { committed } else { raft.last().index };
            if applied < awaited && self.meta.leader.is_some() {
                return self.wait(request, Awaited::Applied(awaited), cx);
            }
        }
        if !leads {
            return self.forward(self.shard.holder_of(&asset.account, &asset.stream), &request, cx);
        }
        let missing = match self.meta.assignments().stream(&asset.account, &asset.stream) {
            Some(_) => ErrorKind::ConsumerNotFound,
            None => ErrorKind::StreamNotFound,
        };
        self.refuse_as_meta_leader(call, &request, Err(missing.into()), cx);
    }

    fn serve_on_stream_shard(
        &mut self,
        request: Request<'_>,
        may_wait: bool,
        cx: &mut ClusterContext<'_>,
    ) {
        let Some(call) = Call::parse(request.subject) else {
            if consumer_to_reset(&request)
                .is_some_and(|consumer| self.leads_asset(&consumer, cx.engine))
            {
                self.pass_on(&request, cx);
            }
            return;
        };
        let Some(asset) = asset_of(&call, &request.account) else { return };
        if is_info(&call) && may_wait && self.awaits_leader(&asset, cx) {
            // A restore or a step-down is confirmed before the election, and tools ask for the info at once.
            return self.wait(request, Awaited::Election(asset), cx);
        }
        if may_wait
            && is_read(&call)
            && self.leads_asset(&asset, cx.engine)
            && !self.serves_reads(&asset, cx)
        {
            // The followers may only be slow. If they have another leader, its reply comes first.
            return self.wait(request, Awaited::Lead(asset), cx);
        }
        self.serve_asset_request(&asset, &call, &request, cx);
    }

    /// Serves the waiting requests that are ready or have timed out.
    pub(crate) fn serve_waiting_requests(&mut self, cx: &mut ClusterContext<'_>) {
        for request in std::mem::take(&mut self.control.requests) {
            let is_there = match &request.awaited {
                Awaited::Account(account) => cx.engine.accounts().is_enabled(account),
                Awaited::Applied(index) => {
                    self.groups.raft(self.meta.id).is_none_or(|raft| raft.progress().1 >= *index)
                }
                Awaited::Election(asset) if self.has_successor(asset, cx.engine) => {
                    // When the request came, the successor may still have left it to this server.
                    relay::publish(&self.settings.system_account, &request.message, cx.out);
                    continue;
                }
                Awaited::Lead(asset) | Awaited::Election(asset) => self.serves_reads(asset, cx),
                Awaited::Peers(Asset { account, stream, .. }) => {
                    !self.meta.planned().is_choosing_peers(account, stream)
                }
                Awaited::Consumers(_, remote) => remote.is_due(cx.time),
            };
            if !is_there && cx.time < request.until {
                self.control.requests.push(request);
            } else if let Awaited::Consumers(stream, remote) = request.awaited {
                if let Some(again) = Request::new(&request.message, request.info) {
                    self.back_up(stream, &again, remote, request.until, cx);
                }
            } else {
                self.serve(&request.message, request.info, false, cx);
            }
        }
    }

    /// Starts a backup once this server has the state of every assigned consumer. Refuses it if
    /// that takes longer than `until`.
    fn back_up(
        &mut self,
        stream: Asset,
        request: &Request<'_>,
        mut remote: RemoteConsumers,
        until: Time,
        cx: &mut ClusterContext<'_>,
    ) {
        let call = Call::Stream { stream: &stream.stream, call: StreamCall::Snapshot };
        let id = cx.engine.hosted(&stream.account, &stream.stream);
        let Some(id) = id.filter(|_| self.leads_asset(&stream, cx.engine)) else {
            return self.refuse(&call, request, ErrorKind::ClusterNotAvail.into(), cx);
        };
        let has_state = |consumer: ConsumerId| {
            !self.groups_of.contains_key(&consumer.into())
                || cx.engine.consumer(consumer).is_some_and(ConsumerEntry::has_start)
        };
        let assigned = self.meta.assignments().stream(&stream.account, &stream.stream);
        let mut wanted: Vec<_> =
            assigned.iter().flat_map(|it| it.consumers.values()).map(|it| &**it).collect();
        wanted.retain(|consumer| {
            // A replica that moves away may be deleted before the engine has copied its state.
            let stays = consumer.group.has(self.own) && consumer.group.desired.is_none();
            !(stays && cx.engine.hosted_consumer(id, &consumer.name).is_some_and(has_state))
        });
        match remote.collect(&wanted, &self.settings.system_account, cx.time, cx.out) {
            Ok(consumers) => {
                if let Some(entry) = cx.engine.entry_mut(id) {
                    entry.set_remote_consumers(consumers);
                }
                self.pass_on(request, cx);
            }
            Err(_) if cx.time < until && self.control.requests.len() < MAX_WAITING => {
                let (message, info) = (request.message.clone(), request.info.clone());
                let awaited = Awaited::Consumers(stream, remote);
                self.control.requests.push(WaitingRequest { awaited, message, info, until });
            }
            Err(name) => {
                let text = format!("the state of consumer {name:?} is not available");
                self.refuse(&call, request, ErrorKind::StreamSnapshot.with(text), cx);
            }
        }
    }

    fn serve_as_meta_leader(
        &mut self,
        call: &Call<'_>,
        request: &Request<'_>,
        cx: &mut ClusterContext<'_>,
    ) {
        let bytes = request.message.payload.len();
        if let Err(error) = self.large_requests.admit(&request.account, bytes, cx.time) {
            return self.refuse(call, request, error, cx);
        }
        let (stream, consumer) = (call.stream(), call.consumer());
        let outcome = request.parse(call, cx).and_then(|command| match command {
            Command::AccountInfo => self.account_info(call, request, cx),
            Command::StreamNames(page) => {
                self.name_streams(&page, request, cx);
                Ok(())
            }
            Command::StreamList(page) => self.list_streams(&page, request, cx),
            Command::CreateStream(body) => self.create_stream(stream, body, request, cx),
            Command::UpdateStream(body) => self.update_stream(stream, body, request, cx),
            Command::DeleteStream => self.delete_stream(stream, request, cx),
            Command::Restore(config) => self.assign_restore(stream, config, request, cx),
            Command::CancelMove => self.cancel_move(&request.account, stream, request, cx),
            Command::RemovePeer(peer) if consumer.is_empty() => {
                self.remove_stream_peer(stream, peer, call, request, cx)
            }
            Command::RemovePeer(peer) => {
                self.remove_consumer_peer(stream, consumer, peer, call, request, cx)
            }
            Command::ConsumerNames(page) => self.name_consumers(stream, &page, request, cx),
            Command::ConsumerList(page) => self.list_consumers(stream, &page, request, cx),
            Command::CreateConsumer(body) => self.create_consumer(stream, body, request, cx),
            Command::DeleteConsumer => self.delete_consumer(stream, consumer, request, cx),
            Command::PauseConsumer(body) => self
                .propose_pause(stream, consumer, &body, request, cx)
                .map(|paused| self.respond(call.response_type(), request, None, paused, cx)),
            // These go to an asset's leader (`asset_of`), or to `administer`.
            Command::StreamInfo(_)
            | Command::PurgeStream(_)
            | Command::GetMessage(_)
            | Command::DeleteMessage(_)
            | Command::Snapshot(_)
            | Command::ConsumerInfo
            | Command::UnpinConsumer(_)
            | Command::StepDown(_)
            | Command::PurgeAccount(_) => Ok(()),
        });
        if let Err(error) = outcome {
            self.refuse(call, request, error, cx);
        }
    }

    /// Lets the local engine answer.
    fn pass_on(&mut self, request: &Request<'_>, cx: &mut ClusterContext<'_>) {
        let (message, sender) = (request.message.clone(), RequestInfo(&request.info));
        cx.engine.received(Target::Api, &request.account, message, &sender, cx.now, cx.out);
    }

    /// A request for the leader of a stream or consumer. Other servers answer only when the leader cannot.
    fn serve_asset_request(
        &mut self,
        asset: &Asset,
        call: &Call<'_>,
        request: &Request<'_>,
        cx: &mut ClusterContext<'_>,
    ) {
        let serves = if is_read(call) {
            self.serves_reads(asset, cx)
        } else {
            self.leads_asset(asset, cx.engine)
        };
        if serves {
            return self.serve_as_leader(asset, call, request, cx);
        }
        if self.is_leaderless_member(asset, cx) {
            if matches!(call, Call::Stream { call: StreamCall::Info, .. }) {
                // Operators need to see the peers of a stream that has lost its quorum.
                self.show_asset(asset, Some(&request.client), cx);
                return self.pass_on(request, cx);
            }
            return self.refuse(call, request, ErrorKind::ClusterNotAvail.into(), cx);
        }
        if self.shards.view.is_led_here {
            self.forward(META_SHARD, request, cx);
        } else if self.shards.view.is_leaderless {
            // The asset may still have a leader, whose reply must arrive first.
            let error = ErrorKind::ClusterNotAvail.into();
            let json = command::error_response(call, call.response_type(), error);
            cx.services().reply_later(&request.message.reply, json);
        }
    }

    /// Why no server can answer for an asset, as far as the meta leader knows.
    pub(crate) fn check_available(&self, asset: &Asset) -> Result<(), ApiError> {
        let stream = self.meta.planned().stream(&asset.account, &asset.stream);
        let stream = stream.ok_or(ErrorKind::StreamNotFound)?;
        let is_offline = |group: &Group| !group.peers.iter().any(|p| self.nodes.is_online(*p));
        let Some(name) = &asset.consumer else {
            return match stream.offline_reason() {
                Some(reason) => Err(ErrorKind::StreamOfflineReason.with(reason)),
                None if is_offline(&stream.assignment.group) => {
                    Err(ErrorKind::StreamOffline.into())
                }
                None => Ok(()),
            };
        };
        let consumer = stream.consumers.get(name).ok_or(ErrorKind::ConsumerNotFound)?;
        match stream.consumer_offline_reason(consumer) {
            Some(reason) => Err(ErrorKind::ConsumerOfflineReason.with(reason)),
            None if is_offline(&consumer.group) => Err(ErrorKind::ConsumerOffline.into()),
            None => Ok(()),
        }
    }

    fn serve_as_leader(
        &mut self,
        asset: &Asset,
        call: &Call<'_>,
        request: &Request<'_>,
        cx: &mut ClusterContext<'_>,
    ) {
        match call {
            Call::Stream { call: StreamCall::LeaderStepdown, .. }
            | Call::Consumer { call: ConsumerCall::LeaderStepdown, .. } => {
                let group = self.group_of(asset, cx.engine);
                let outcome = request.parse(call, cx).and_then(|command| match command {
                    Command::StepDown(body) => self.step_down(group, body, cx),
                    _ => Err(ErrorKind::BadRequest.into()),
                });
                self.reply_success(call, request, outcome, cx);
            }
            Call::Stream { call: StreamCall::Info, .. }
            | Call::Consumer { call: ConsumerCall::Info, .. } => {
                self.show_asset(asset, Some(&request.client), cx);
                self.pass_on(request, cx);
            }
            Call::Stream { call: StreamCall::Snapshot, .. } => {
                cx.services()
                    .set_old_peers(self.meta_members().iter().any(|peer| self.is_old(*peer)));
                // The engine reports what is wrong with a request.
                if matches!(request.parse(call, cx), Ok(Command::Snapshot(Ok(it))) if !it.no_consumers)
                {
                    let remote = RemoteConsumers::new(self.lists.new_inbox());
                    self.back_up(asset.clone(), request, remote, cx.time + REQUEST_WAIT, cx);
                } else {
                    self.pass_on(request, cx);
                }
            }
            _ => {
                if !self.change_stream(&asset.stream, call, request, cx) {
                    self.pass_on(request, cx);
                }
            }
        }
    }

    fn account_info(
        &mut self,
        call: &Call<'_>,
        request: &Request<'_>,
        cx: &mut ClusterContext<'_>,
    ) -> Result<(), ApiError> {
        let info = cx.engine.accounts().account_info_of(self.meta.assignments(), &request.account);
        let mut info = info.ok_or(ErrorKind::NotEnabledForAccount)?;
        if !info.tiers.is_empty() {
            // A consumer counts in the tier of its own replicas.
            info.tiers.values_mut().for_each(|tier| tier.consumers = 0);
            for stream in self.meta.assignments().streams(&request.account) {
                for found in stream.consumers.values() {
                    let replicas = found.consumer.config.replicas(&stream.assignment.stream.config);
                    if let Some(tier) = info.tiers.get_mut(&format!("R{replicas}")) {
                        tier.consumers += 1;
                    }
                }
            }
        }
        let (total, errors) = self.control.usage.remote_api_counts(&request.account);
        info.api.total = info.api.total.saturating_add(total);
        info.api.errors = info.api.errors.saturating_add(errors);
        self.respond(call.response_type(), request, None, info, cx);
        Ok(())
    }

    /// Answers a request with an error.
    pub(crate) fn refuse(
        &self,
        call: &Call<'_>,
        request: &Request<'_>,
        error: ApiError,
        cx: &mut ClusterContext<'_>,
    ) {
        self.send_and_record(
            request,
            &command::error_response(call, call.response_type(), error),
            true,
            cx,
        );
    }

    /// Answers a request with `success` or an error.
    pub(crate) fn reply_success(
        &self,
        call: &Call<'_>,
        request: &Request<'_>,
        outcome: Result<(), ApiError>,
        cx: &mut ClusterContext<'_>,
    ) {
        let body = Success { success: outcome.is_ok() };
        self.respond(call.response_type(), request, outcome.err(), body, cx);
    }

    /// Sends a response of that type, counts it and publishes its audit advisory.
    pub(crate) fn respond(
        &self,
        kind: String,
        request: &Request<'_>,
        error: Option<ApiError>,
        body: impl Serialize,
        cx: &mut ClusterContext<'_>,
    ) {
        let is_error = error.is_some();
        self.send_and_record(request, &Response { kind, error, body }.to_json(), is_error, cx);
    }

    fn send_and_record(
        &self,
        request: &Request<'_>,
        json: &[u8],
        is_error: bool,
        cx: &mut ClusterContext<'_>,
    ) {
        self.send_response(&request.message.reply, json, cx);
        let replied = CompletedRequest {
            account: &request.account,
            subject: request.subject,
            request: &request.message.payload,
            response: json,
            is_error,
            requester: &RequestInfo(&request.info),
        };
        cx.services().record_response(&replied);
    }

    /// Counts the response to a request that went through a log, and publishes its audit advisory. The log does not
    /// carry the request's body.
    pub(crate) fn audit_logged(
        client: &Requester,
        subject: &str,
        response: &[u8],
        is_error: bool,
        cx: &mut ClusterContext<'_>,
    ) {
        let info = serde_json::from_slice(&client.encode_whole()).unwrap_or_default();
        let (account, requester) = (client.owner(), &RequestInfo(&info));
        let replied =
            CompletedRequest { account, subject, request: b"", response, is_error, requester };
        cx.services().record_response(&replied);
    }

    /// Audits the deletion of a stream or consumer that a client has asked for, once the meta group has committed it.
    pub(crate) fn audit_deletion(op: &Op, cx: &mut ClusterContext<'_>) {
        let (client, subject) = match op {
            Op::RemoveStream(gone) if !gone.reply.is_empty() => (&gone.client, &gone.subject),
            Op::RemoveConsumer(gone) if !gone.reply.is_empty() => (&gone.client, &gone.subject),
            _ => return,
        };
        if let Some(call) = Call::parse(subject) {
            let response = Response {
                kind: call.response_type(),
                error: None,
                body: Success { success: true },
            };
            Self::audit_logged(client, subject, &response.to_json(), false, cx);
        }
    }

    /// Sends a reply in the system account, if there is a reply subject.
    pub(crate) fn send_response(&self, reply: &Bytes, json: &[u8], cx: &mut ClusterContext<'_>) {
        if !reply.is_empty() {
            let system = &self.settings.system_account;
            cx.out.send(system, ClientId::API, Outgoing::plain(reply, json));
        }
    }

    /// Whether a request is for a consumer that exists only on the leader of its stream, as those of mirrors and
    /// sources do. On an interest stream or work queue they decide which messages stay, so they are assigned like
    /// any other.
    fn is_direct(&self, stream: &str, request: &Request<'_>) -> bool {
        #[derive(Default, Deserialize)]
        #[serde(default)]
        struct Body {
            config: Config,
        }
        #[derive(Default, Deserialize)]
        #[serde(default)]
        struct Config {
            name: String,
            direct: bool,
            sourcing: bool,
        }
        let body = &request.message.payload;
        // Most consumers are not direct; avoid decoding their requests twice.
        if memchr::memmem::find(body, b"\"direct\"").is_none() {
            return false;
        }
        let Body { config } = serde_json::from_slice(body).unwrap_or_default();
        let origin = self.meta.planned().stream(&request.account, stream);
        let has_retention = origin.is_some_and(|found| {
            found.assignment.stream.config.retention != RetentionPolicy::Limits
        });
        config.direct && !(config.sourcing && !config.name.is_empty() && has_retention)
    }
}
