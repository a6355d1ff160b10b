//! Which server answers what, and what the leader of the meta group makes of requests (spec 08b §11, §12).
//!
//! Every server gets every request. What is there and what there is to be, the leader of the meta group says;
//! what is in a stream, the server that leads it. Proposals of the leader are answered by whoever has made what
//! was proposed.

use super::{Cluster, Turn, relay};
use crate::meta::assignment::{ConsumerAssignment, Requester, StreamAssignment};
use crate::meta::group::Group;
use crate::meta::nodes::peer_id;
use crate::meta::op::Op;
use crate::meta::placement::{Choice, Wanted};
use crate::raft::types::PeerId;
use bytes::Bytes;
use jetstream::api::requests::{
    CreateConsumerRequest, PageRequest, PauseRequest, StreamConfigRequest,
};
use jetstream::api::responses::{
    ConsumerNames, NAMES_LIMIT, Nothing, Page, Paused, Response, StreamNames, Success,
};
use jetstream::api::shapes;
use jetstream::api::subjects::{Call, ConsumerCall, StreamCall};
use jetstream::api_error::{ApiError, ErrorKind};
use jetstream::api_level;
use jetstream::config::{StorageType, StreamConfig};
use jetstream::consumers::config::request;
use jetstream::headers;
use jetstream::server::{
    ClientId, Incoming, Outgoing, Planned, PlannedConsumer, Requester as Sender, Scope, Target,
};
use jetstream::time::DateTime;
use serde::{Deserialize, Serialize};
use serde_json::Value;
use std::time::Duration;
use sublist::subject::subjects_collide;

/// What requests are told that this version cannot serve.
const NOT_THERE: &str = "this request is not there yet in a cluster";

/// A request that came in, from a client of this server or of another one.
pub(super) struct Request<'a> {
    pub account: String,
    pub subject: &'a str,
    pub message: &'a Incoming,
    pub client: Requester,
    /// The same as it came.
    pub info: Value,
}

/// Who asks, as another server tells it.
struct Told<'a>(&'a Value);

impl Sender for Told<'_> {
    fn info(&self) -> Value {
        let mut info = self.0.clone();
        if let Some(members) = info.as_object_mut() {
            members.remove("jwt");
            members.remove("alts");
        }
        info
    }
}

impl Request<'_> {
    /// The clusters where something of the client may be placed, the closest first.
    fn clusters(&self, own: &str) -> Vec<String> {
        let alternates = self.info.get("alts").and_then(Value::as_array).into_iter().flatten();
        let alternates = alternates.filter_map(Value::as_str).map(str::to_owned);
        let first = match self.client.cluster.as_str() {
            "" => own.to_owned(),
            cluster => cluster.to_owned(),
        };
        std::iter::once(first).chain(alternates).collect()
    }
}

impl Cluster {
    /// A request to the API, from a client in an account or from another server.
    pub(super) fn request(
        &mut self,
        account: &str,
        message: Incoming,
        sender: &dyn Sender,
        turn: &mut Turn<'_>,
    ) {
        let system = self.settings.system_account.clone();
        let value = headers::value(&message.header, headers::REQUEST_INFO);
        let told = value.and_then(|value| serde_json::from_slice::<Value>(value).ok());
        if account != system {
            // What a client says of itself does not count.
            let mut header = message.header.to_vec();
            if told.is_some() {
                headers::remove(&mut header, headers::REQUEST_INFO);
            }
            let message = Incoming { header: header.into(), ..message };
            let mut info = sender.info();
            if let Some(members) = info.as_object_mut() {
                members.entry("acc").or_insert_with(|| account.into());
                members.insert("cluster".to_owned(), self.settings.cluster.clone().into());
            } else {
                info = serde_json::json!({ "acc": account, "cluster": self.settings.cluster });
            }
            let reply = self.relay.expect(account, &message.reply, turn.time);
            let outbound = relay::outbound(message, reply, &info);
            relay::publish(&system, &outbound, turn.out);
            return self.serve(&outbound, info, turn);
        }
        match told {
            Some(info) => self.serve(&message, info, turn),
            None if self.administer(&message, turn) => {}
            None => turn.engine.received(Target::Api, account, message, sender, turn.now, turn.out),
        }
    }

    fn serve(&mut self, message: &Incoming, info: Value, turn: &mut Turn<'_>) {
        let Ok(subject) = std::str::from_utf8(&message.subject) else { return };
        let Ok(client) = Requester::decode(info.to_string().as_bytes()) else { return };
        let account = client.owner().to_owned();
        let request = Request { account, subject, message, client, info };
        let Some(call) = Call::parse(subject) else {
            // Only who has the consumer can reset it.
            return self.pass_on(&request, turn);
        };
        let is_leaderless = self.meta.is_leaderless(turn.time);
        match call {
            Call::Stream { stream, call: what } => match what {
                StreamCall::Info
                | StreamCall::Purge
                | StreamCall::MessageGet
                | StreamCall::MessageDelete
                | StreamCall::LeaderStepdown
                | StreamCall::Snapshot => self.ask_stream(stream, &call, &request, turn),
                _ if is_leaderless => self.answer_leaderless(&call, &request, turn),
                _ if self.meta.leads.is_none() => {}
                _ => self.plan_for_stream(stream, what, &call, &request, turn),
            },
            Call::Consumer {
                stream,
                consumer,
                call: ConsumerCall::Info | ConsumerCall::Unpin | ConsumerCall::LeaderStepdown,
            } => {
                self.ask_consumer(stream, consumer, &call, &request, turn);
            }
            Call::ConsumerCreate { stream } if is_direct(&message.payload) => {
                // What mirrors and sources read with is known to nobody but the server that they read from.
                let found = self.meta.planned().stream(&request.account, stream);
                if found.is_some_and(|found| self.leads(&found.assignment.group)) {
                    self.pass_on(&request, turn);
                }
            }
            _ if is_leaderless => self.answer_leaderless(&call, &request, turn),
            _ if self.meta.leads.is_none() => {}
            Call::AccountInfo => self.account_info(&call, &request, turn),
            Call::StreamNames => {
                let names = self.stream_names(&request, turn);
                self.answer(&call, &request, names, StreamNames::default(), turn);
            }
            Call::StreamList => self.list_streams(&request, turn),
            Call::ConsumerCreate { stream } | Call::ConsumerDurableCreate { stream } => {
                if let Err(error) = self.create_consumer(stream, &request, turn) {
                    self.refuse(&call, &request, error, turn);
                }
            }
            Call::Consumer { stream, consumer, call: ConsumerCall::Pause } => {
                let paused = self.pause_consumer(stream, consumer, &request, turn);
                let nothing =
                    Paused { paused: false, pause_until: DateTime::ZERO, pause_remaining: 0 };
                self.answer(&call, &request, paused, nothing, turn);
            }
            Call::Consumer { call: ConsumerCall::PeerEvacuate, .. } => {
                let error = ErrorKind::StreamGeneral.with(NOT_THERE);
                self.refuse(&call, &request, error, turn);
            }
            Call::Consumer { stream, consumer, .. } => {
                let removed = self.delete_consumer(stream, consumer, &request, turn);
                if let Err(error) = removed {
                    self.answer(&call, &request, Err(error), Success::default(), turn);
                }
            }
            Call::AccountPurge { .. } | Call::System => {}
        }
    }

    /// Lets the engine of this server's streams answer.
    fn pass_on(&mut self, request: &Request<'_>, turn: &mut Turn<'_>) {
        let (message, sender) = (request.message.clone(), Told(&request.info));
        let account = &request.account;
        turn.engine.received(Target::Api, account, message, &sender, turn.now, turn.out);
    }

    /// A question about a stream, or what is in it: whoever leads it answers. That there is none, the leader of
    /// the meta group says.
    fn ask_stream(
        &mut self,
        stream: &str,
        call: &Call<'_>,
        request: &Request<'_>,
        turn: &mut Turn<'_>,
    ) {
        let found = self.meta.planned().stream(&request.account, stream);
        let found = found.map(|stream| stream.assignment.group.clone());
        match found {
            Some(group) if self.leads(&group) => {
                if let Some(id) = turn.engine.hosted(&request.account, stream) {
                    self.show_copies(id, turn);
                }
                if let Call::Stream { call: StreamCall::LeaderStepdown, .. } = call {
                    self.step_down(&group, call, request, turn);
                } else if !self.change_stream(stream, call, request, turn) {
                    self.pass_on(request, turn);
                }
            }
            Some(group) => {
                let is_gone = group.peers.iter().all(|peer| !self.nodes.is_online(*peer));
                if is_gone && self.meta.leads.is_some() {
                    self.refuse(call, request, ErrorKind::StreamOffline.into(), turn);
                }
            }
            None if self.meta.leads.is_some() => self.pass_on(request, turn),
            None if self.meta.is_leaderless(turn.time) => {
                self.answer_leaderless(call, request, turn);
            }
            None => {}
        }
    }

    /// The same for a consumer.
    fn ask_consumer(
        &mut self,
        stream: &str,
        consumer: &str,
        call: &Call<'_>,
        request: &Request<'_>,
        turn: &mut Turn<'_>,
    ) {
        let found = self.meta.planned().consumer(&request.account, stream, consumer);
        match found.map(|found| found.group.clone()) {
            Some(group) if self.leads(&group) => {
                if let Call::Consumer { call: ConsumerCall::LeaderStepdown, .. } = call {
                    self.step_down(&group, call, request, turn);
                } else {
                    self.pass_on(request, turn);
                }
            }
            Some(_) => {}
            None if self.meta.leads.is_some() => {
                let has_stream = self.meta.planned().stream(&request.account, stream).is_some();
                let error = if has_stream {
                    ErrorKind::ConsumerNotFound
                } else {
                    ErrorKind::StreamNotFound
                };
                self.refuse(call, request, error.into(), turn);
            }
            None if self.meta.is_leaderless(turn.time) => {
                self.answer_leaderless(call, request, turn);
            }
            None => {}
        }
    }

    /// Has another server lead a group. One that has only this server goes on as it is.
    fn step_down(
        &mut self,
        group: &Group,
        call: &Call<'_>,
        request: &Request<'_>,
        turn: &mut Turn<'_>,
    ) {
        let streams = self.copies.iter().map(|(id, copy)| (*id, &copy.group));
        let consumers = self.consumers.iter().map(|(id, copy)| (*id, &copy.group));
        let found = streams.chain(consumers).find(|(_, name)| **name == group.name);
        if let Some(id) = found.map(|(id, _)| id) {
            self.hand_over_group(id, &request.message.payload, turn);
        }
        self.answer(call, request, Ok(Success { success: true }), Success::default(), turn);
    }

    /// Has another server lead a group, the one that a request prefers if it names one.
    fn hand_over_group(&mut self, id: u64, body: &[u8], turn: &mut Turn<'_>) {
        let wanted = serde_json::from_slice::<Value>(body).unwrap_or_default();
        let preferred = wanted.pointer("/placement/preferred").and_then(Value::as_str);
        let (preferred, time) = (preferred.map(peer_id), turn.time);
        self.groups.call(id, time, turn.out, |raft, effects| {
            // It may have lost its lead just now.
            let _refused = raft.step_down(preferred, time, effects);
        });
    }

    /// Requests of the system account about the cluster itself. Whether it was one.
    fn administer(&mut self, message: &Incoming, turn: &mut Turn<'_>) -> bool {
        if &*message.subject != b"$JS.API.META.LEADER.STEPDOWN" {
            return false;
        }
        if self.meta.leads.is_some() {
            self.hand_over_group(self.meta.id, &message.payload, turn);
            let kind = "io.nats.jetstream.api.v1.meta_leader_stepdown_response".to_owned();
            let body = Success { success: true };
            let json = Response { kind, error: None, body }.to_json();
            self.send_answer(&message.reply, &json, turn);
        }
        true
    }

    /// Lets a consumer rest until a moment, or wakes it.
    fn pause_consumer(
        &mut self,
        stream: &str,
        consumer: &str,
        request: &Request<'_>,
        turn: &mut Turn<'_>,
    ) -> Result<Paused, ApiError> {
        turn.engine.admit_request(&request.account, &request.message.header)?;
        let asked: PauseRequest = match &*request.message.payload {
            body if body.trim_ascii().is_empty() => PauseRequest::default(),
            body => {
                let shape = &shapes::CONSUMER_PAUSE_REQUEST;
                turn.engine.read_request(request.subject, body, shape, turn.out)?
            }
        };
        let found = self.meta.planned().consumer(&request.account, stream, consumer);
        let assignment = (**found.ok_or(ErrorKind::ConsumerNotFound)?).clone();
        let mut config = assignment.consumer.config.clone();
        config.pause_until =
            asked.pause_until.filter(|until| !until.is_zero()).map(DateTime::to_utc);
        let level = config.required_api_level();
        api_level::set_required(&mut config.metadata, level);
        let until = config.pause_until.map(DateTime::to_timestamp);
        let left = until.map_or(Duration::ZERO, |until| until.saturating_since(turn.now));
        let paused = Paused {
            paused: !left.is_zero(),
            pause_until: config.pause_until.unwrap_or(DateTime::ZERO),
            pause_remaining: i64::try_from(left.as_nanos()).unwrap_or(i64::MAX),
        };
        let assignment = ConsumerAssignment {
            consumer: crate::meta::assignment::Proposed::new(config),
            reply: String::new(),
            ..assignment
        };
        self.propose(Op::AssignConsumer(assignment), turn);
        Ok(paused)
    }

    /// Whether this server answers for a group.
    pub(super) fn leads(&self, group: &Group) -> bool {
        let leads_stream =
            self.copies.values().any(|copy| copy.group == group.name && copy.leads.is_some());
        let mut consumers = self.consumers.values();
        group.peers == [self.own]
            || leads_stream
            || consumers.any(|copy| copy.group == group.name && copy.leads.is_some())
    }

    fn answer_leaderless(&mut self, call: &Call<'_>, request: &Request<'_>, turn: &mut Turn<'_>) {
        self.refuse(call, request, ErrorKind::ClusterNotAvail.into(), turn);
    }

    fn refuse(
        &mut self,
        call: &Call<'_>,
        request: &Request<'_>,
        error: ApiError,
        turn: &mut Turn<'_>,
    ) {
        self.answer(call, request, Err(error), Nothing {}, turn);
    }

    /// Answers a request; `empty` stands beside an error.
    pub(super) fn answer<T: Serialize>(
        &mut self,
        call: &Call<'_>,
        request: &Request<'_>,
        outcome: Result<T, ApiError>,
        empty: T,
        turn: &mut Turn<'_>,
    ) {
        let (body, error) = match outcome {
            Ok(body) => (body, None),
            Err(error) => (empty, Some(error)),
        };
        let json = Response { kind: call.response_type(), error, body }.to_json();
        self.send_answer(&request.message.reply, &json, turn);
    }

    pub(super) fn send_answer(&self, reply: &Bytes, json: &[u8], turn: &mut Turn<'_>) {
        if !reply.is_empty() {
            let system = &self.settings.system_account;
            turn.out.send(system, ClientId::API, Outgoing::plain(reply, json));
        }
    }

    fn stream_names(
        &mut self,
        request: &Request<'_>,
        turn: &mut Turn<'_>,
    ) -> Result<StreamNames, ApiError> {
        let (names, asked) = self.named_streams(request, turn)?;
        let (page, part) = Page::of(&names, asked.offset, NAMES_LIMIT);
        Ok(StreamNames { page, streams: (!part.is_empty()).then(|| part.to_vec()) })
    }

    /// The account's streams that a request asks for, by name.
    pub(super) fn named_streams(
        &mut self,
        request: &Request<'_>,
        turn: &mut Turn<'_>,
    ) -> Result<(Vec<String>, PageRequest), ApiError> {
        turn.engine.admit_request(&request.account, &request.message.header)?;
        let asked: PageRequest = match &*request.message.payload {
            body if body.trim_ascii().is_empty() => PageRequest::default(),
            body => {
                let shape = &shapes::STREAM_NAMES_REQUEST;
                turn.engine.read_request(request.subject, body, shape, turn.out)?
            }
        };
        let collides = |own: &String| subjects_collide(own.as_bytes(), asked.subject.as_bytes());
        let wanted = |config: &&StreamConfig| {
            asked.subject.is_empty() || config.subjects.iter().any(collides)
        };
        let streams = self.meta.assignments().streams(&request.account);
        let configs = streams.map(|stream| &stream.assignment.stream.config);
        let names = configs.filter(wanted).map(|config| config.name.clone()).collect();
        Ok((names, asked))
    }

    /// Everything about one stream that has to be agreed on.
    fn plan_for_stream(
        &mut self,
        stream: &str,
        what: StreamCall,
        call: &Call<'_>,
        request: &Request<'_>,
        turn: &mut Turn<'_>,
    ) {
        let outcome = match what {
            StreamCall::Create => self.create_stream(stream, request, turn),
            StreamCall::Update => self.update_stream(stream, request, turn),
            StreamCall::Delete => {
                let deleted = self.delete_stream(stream, request, turn);
                if let Err(error) = deleted {
                    self.answer(call, request, Err(error), Success::default(), turn);
                }
                return;
            }
            StreamCall::ConsumerNames => {
                let names = self.consumer_names(stream, request, turn);
                return self.answer(call, request, names, ConsumerNames::default(), turn);
            }
            StreamCall::ConsumerList => return self.list_consumers(stream, request, turn),
            _ => Err(ErrorKind::StreamGeneral.with(NOT_THERE)),
        };
        if let Err(error) = outcome {
            self.refuse(call, request, error, turn);
        }
    }

    fn read_stream(
        &mut self,
        stream: &str,
        request: &Request<'_>,
        turn: &mut Turn<'_>,
    ) -> Result<StreamConfigRequest, ApiError> {
        turn.engine.admit_request(&request.account, &request.message.header)?;
        let (body, shape) = (&request.message.payload, &shapes::STREAM_CONFIG_REQUEST);
        let asked: StreamConfigRequest =
            turn.engine.read_request(request.subject, body, shape, turn.out)?;
        if asked.config.name != stream {
            return Err(ErrorKind::StreamMismatch.into());
        }
        Ok(asked)
    }

    fn create_stream(
        &mut self,
        stream: &str,
        request: &Request<'_>,
        turn: &mut Turn<'_>,
    ) -> Result<(), ApiError> {
        let asked = self.read_stream(stream, request, turn)?;
        if stream.contains(['/', '\\']) {
            return Err(ErrorKind::StreamNameContainsPathSeparators.into());
        }
        let planned = self.meta.planned();
        let scope = Scope::Cluster(planned);
        let account = &request.account;
        let assignment =
            match turn.engine.plan_stream(scope, account, &asked.config, asked.pedantic)? {
                Planned::There(config) => {
                    let found = planned.stream(account, &config.name);
                    (*found.ok_or(ErrorKind::StreamNotFound)?.assignment).clone()
                }
                Planned::New(config) => {
                    let group = self.place(&config, request)?;
                    let mut sync = "$JSC.SYNC.".to_owned();
                    self.random.append_name(8, &mut sync);
                    let created = turn.now.to_date_time();
                    StreamAssignment::new(request.client.clone(), created, config, group, sync)
                }
            };
        self.propose(Op::AssignStream(asked_by(assignment, request)), turn);
        Ok(())
    }

    /// Chooses the servers of a new stream.
    fn place(&mut self, config: &StreamConfig, request: &Request<'_>) -> Result<Group, ApiError> {
        let replicas = usize::try_from(config.num_replicas).unwrap_or(1).max(1);
        let placement = config.placement.clone().unwrap_or_default();
        let clusters = match placement.cluster.as_str() {
            "" => request.clusters(&self.settings.cluster),
            cluster => vec![cluster.to_owned()],
        };
        let members = self.groups.raft(self.meta.id).map(|raft| raft.members().peers.clone());
        let members = members.unwrap_or_default();
        let loads = self.meta.planned().loads();
        let choice = Choice {
            members: &members,
            nodes: &self.nodes,
            loads: &loads,
            rules: &self.settings.rules,
        };
        let wanted = Wanted {
            replicas,
            clusters: &clusters,
            storage: config.storage,
            max_bytes: u64::try_from(config.max_bytes).unwrap_or(0),
            tags: &placement.tags,
            present: &[],
            ignored: &[],
        };
        let place = choice.place(&wanted, &mut self.random);
        let place = place.map_err(|error| ErrorKind::ClusterNoPeers.with(error))?;
        Ok(Group {
            name: self.group_name('S', place.peers.len(), config.storage),
            peers: place.peers,
            storage: config.storage,
            cluster: place.cluster,
            preferred: place.preferred,
            ..Group::default()
        })
    }

    fn group_name(&mut self, kind: char, peers: usize, storage: StorageType) -> String {
        let letter = match storage {
            StorageType::File => 'F',
            StorageType::Memory => 'M',
        };
        let mut name = format!("{kind}-R{peers}{letter}-");
        self.random.append_name(8, &mut name);
        name
    }

    fn update_stream(
        &mut self,
        stream: &str,
        request: &Request<'_>,
        turn: &mut Turn<'_>,
    ) -> Result<(), ApiError> {
        let asked = self.read_stream(stream, request, turn)?;
        let planned = self.meta.planned();
        let (scope, account) = (Scope::Cluster(planned), &request.account);
        let config =
            turn.engine.plan_stream_update(scope, account, &asked.config, asked.pedantic)?;
        let found = planned.stream(account, stream).ok_or(ErrorKind::StreamNotFound)?;
        let before = &found.assignment;
        if before.stream.config.num_replicas != config.num_replicas
            || before.stream.config.placement != config.placement
        {
            let text = "changing replicas or placement of a stream is not there yet";
            return Err(ErrorKind::StreamUpdate.with(text));
        }
        let assignment = StreamAssignment {
            stream: crate::meta::assignment::Proposed::new(config),
            ..(**before).clone()
        };
        self.propose(Op::UpdateStream(asked_by(assignment, request)), turn);
        Ok(())
    }

    fn delete_stream(
        &mut self,
        stream: &str,
        request: &Request<'_>,
        turn: &mut Turn<'_>,
    ) -> Result<(), ApiError> {
        self.admit_empty(request, turn)?;
        let found = self.meta.planned().stream(&request.account, stream);
        let assignment = (*found.ok_or(ErrorKind::StreamNotFound)?.assignment).clone();
        self.propose(Op::RemoveStream(asked_by(assignment, request)), turn);
        Ok(())
    }

    fn admit_empty(&self, request: &Request<'_>, turn: &mut Turn<'_>) -> Result<(), ApiError> {
        turn.engine.admit_request(&request.account, &request.message.header)?;
        if request.message.payload.trim_ascii().is_empty() {
            Ok(())
        } else {
            Err(ErrorKind::NotEmptyRequest.into())
        }
    }

    fn consumer_names(
        &mut self,
        stream: &str,
        request: &Request<'_>,
        turn: &mut Turn<'_>,
    ) -> Result<ConsumerNames, ApiError> {
        let (names, asked) = self.named_consumers(stream, request, turn)?;
        let names = names.ok_or(ErrorKind::StreamNotFound)?;
        let (page, part) = Page::of(&names, asked.offset, NAMES_LIMIT);
        Ok(ConsumerNames { page, consumers: part.to_vec() })
    }

    /// The consumers of a stream by name, if there is the stream.
    pub(super) fn named_consumers(
        &mut self,
        stream: &str,
        request: &Request<'_>,
        turn: &mut Turn<'_>,
    ) -> Result<(Option<Vec<String>>, PageRequest), ApiError> {
        turn.engine.admit_request(&request.account, &request.message.header)?;
        let asked: PageRequest = match &*request.message.payload {
            body if body.trim_ascii().is_empty() => PageRequest::default(),
            body => {
                let shape = &shapes::CONSUMERS_REQUEST;
                turn.engine.read_request(request.subject, body, shape, turn.out)?
            }
        };
        let found = self.meta.assignments().stream(&request.account, stream);
        Ok((found.map(|found| found.consumers.keys().cloned().collect()), asked))
    }

    fn create_consumer(
        &mut self,
        stream: &str,
        request: &Request<'_>,
        turn: &mut Turn<'_>,
    ) -> Result<(), ApiError> {
        let (body, shape) = (&request.message.payload, &shapes::CREATE_CONSUMER_REQUEST);
        let mut asked: CreateConsumerRequest =
            turn.engine.read_request(request.subject, body, shape, turn.out)?;
        turn.engine.admit_request(&request.account, &request.message.header)?;
        match request::check(request.subject, &asked.stream_name, &mut asked.config) {
            Ok(()) => {}
            Err(Some(error)) => return Err(error),
            Err(None) => return Ok(()),
        }
        let account = &request.account;
        let planned = self.meta.planned();
        let found = planned.stream(account, stream).ok_or(ErrorKind::StreamNotFound)?;
        let (hosts, storage) = (found.assignment.group.clone(), found.assignment.group.storage);
        let (found, existing) = (found.clone(), found.consumers.clone());
        let assignment = match turn.engine.plan_consumer(planned, account, asked)? {
            PlannedConsumer::There(name) => {
                (**existing.get(&name).ok_or(ErrorKind::ConsumerNotFound)?).clone()
            }
            PlannedConsumer::Wanted(name, config) => match existing.get(&name) {
                Some(before) => ConsumerAssignment {
                    consumer: crate::meta::assignment::Proposed::new(*config),
                    ..(**before).clone()
                },
                None => {
                    let storage = if config.mem_storage { StorageType::Memory } else { storage };
                    let stream_config = &found.assignment.stream.config;
                    let replicas = usize::try_from(config.replicas(stream_config)).unwrap_or(1);
                    let group = self.place_consumer(hosts, replicas.max(1), storage)?;
                    let (client, created) = (request.client.clone(), turn.now.to_date_time());
                    ConsumerAssignment::new(client, created, stream, &name, *config, group)
                }
            },
        };
        let assignment = ConsumerAssignment {
            subject: request.subject.to_owned(),
            reply: text(&request.message.reply),
            ..assignment
        };
        self.propose(Op::AssignConsumer(assignment), turn);
        Ok(())
    }

    /// Chooses among the servers of a stream those of a new consumer (spec 08b §13).
    fn place_consumer(
        &mut self,
        hosts: Group,
        replicas: usize,
        storage: StorageType,
    ) -> Result<Group, ApiError> {
        let mut peers = hosts.peers;
        let online = peers.iter().filter(|peer| self.nodes.is_online(**peer)).count();
        if online < replicas / 2 + 1 {
            return Err(ErrorKind::InsufficientResources.into());
        }
        // Those that are there come first, in any order.
        let mut key = |peer: &PeerId| (!self.nodes.is_online(*peer), self.random.next());
        peers.sort_by_cached_key(&mut key);
        let preferred = peers.first().copied();
        if replicas < peers.len() {
            peers.truncate(replicas);
        }
        Ok(Group {
            name: self.group_name('C', peers.len(), storage),
            storage,
            preferred,
            peers,
            cluster: hosts.cluster,
            ..Group::default()
        })
    }

    fn delete_consumer(
        &mut self,
        stream: &str,
        consumer: &str,
        request: &Request<'_>,
        turn: &mut Turn<'_>,
    ) -> Result<(), ApiError> {
        self.admit_empty(request, turn)?;
        let found = self.meta.assignments().stream(&request.account, stream);
        let found = found.ok_or(ErrorKind::StreamNotFound)?.consumers.get(consumer);
        let assignment = ConsumerAssignment {
            subject: request.subject.to_owned(),
            reply: text(&request.message.reply),
            ..(**found.ok_or(ErrorKind::ConsumerNotFound)?).clone()
        };
        self.propose(Op::RemoveConsumer(assignment), turn);
        Ok(())
    }

    fn account_info(&mut self, call: &Call<'_>, request: &Request<'_>, turn: &mut Turn<'_>) {
        let account = &request.account;
        let admitted = turn.engine.admit_request(account, &request.message.header);
        let outcome = admitted.and_then(|()| {
            let info = turn.engine.account_info_of(self.meta.assignments(), account);
            info.ok_or_else(|| ErrorKind::NotEnabledForAccount.into())
        });
        match outcome {
            Ok(info) => {
                let json =
                    Response { kind: call.response_type(), error: None, body: info }.to_json();
                self.send_answer(&request.message.reply, &json, turn);
            }
            Err(error) => self.refuse(call, request, error, turn),
        }
    }
}

/// Whether a request is for a consumer of a mirror or source.
fn is_direct(request: &[u8]) -> bool {
    #[derive(Default, Deserialize)]
    #[serde(default)]
    struct Asked {
        config: Config,
    }
    #[derive(Default, Deserialize)]
    #[serde(default)]
    struct Config {
        direct: bool,
    }
    // Most are not, and need not be read twice.
    memchr::memmem::find(request, b"\"direct\"").is_some()
        && serde_json::from_slice::<Asked>(request).is_ok_and(|asked| asked.config.direct)
}

fn text(subject: &Bytes) -> String {
    String::from_utf8_lossy(subject).into_owned()
}

/// An assignment whose outcome a client waits for.
fn asked_by(assignment: StreamAssignment, request: &Request<'_>) -> StreamAssignment {
    StreamAssignment {
        subject: request.subject.to_owned(),
        reply: text(&request.message.reply),
        ..assignment
    }
}
