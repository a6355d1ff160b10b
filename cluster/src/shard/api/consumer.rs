//! The meta leader's handling of requests that create, change and delete consumers.

use super::stream::find_peer;
use crate::meta::assignment::{ConsumerAssignment, Proposed, StreamAssignment};
use crate::meta::consumer_request::ConsumerRequest;
use crate::meta::convergence::Asset;
use crate::meta::op::Op;
use crate::meta::planner::{Departure, consumer_replicas};
use crate::shard::api::router::Request;
use crate::shard::control::asset;
use crate::shard::{ClusterContext, ClusterState};
use jetstream::api::error::{ApiError, ErrorKind};
use jetstream::api::level;
use jetstream::api::requests::{CreateConsumerRequest, PauseRequest};
use jetstream::api::responses::Paused;
use jetstream::api::subjects::{Call, ConsumerCall};
use jetstream::config::ConsumerConfig;
use jetstream::headers;
use jetstream::shard::{Level, PlannedConsumer};
use jetstream::stream::sourcing::names;
use jetstream::util::time::DateTime;
use std::time::Duration;

impl ClusterState {
    /// The assignment of a consumer, proposals in flight included, without the request that made it.
    pub(crate) fn planned_consumer(
        &self,
        account: &str,
        stream: &str,
        name: &str,
    ) -> Result<ConsumerAssignment, ApiError> {
        let stream =
            self.meta.planned().stream(account, stream).ok_or(ErrorKind::StreamNotFound)?;
        let found = stream.consumers.get(name).ok_or(ErrorKind::ConsumerNotFound)?;
        Ok(ConsumerAssignment { reply: String::new(), state: None, ..(**found).clone() })
    }

    pub(crate) fn create_consumer(
        &mut self,
        stream: &str,
        body: CreateConsumerRequest,
        request: &Request<'_>,
        cx: &mut ClusterContext<'_>,
    ) -> Result<(), ApiError> {
        let account = &request.account;
        let parent = self.planned_stream(account, stream)?;
        if body.config.is_internal() {
            check_identity(&parent, request)?;
        }
        let (name, config) =
            match cx.services().plan_consumer(self.meta.planned(), account, body)? {
                PlannedConsumer::There(name) => (name, None),
                PlannedConsumer::Wanted(name, config) => (name, Some(*config)),
            };
        let assignment = match (self.planned_consumer(account, stream, &name), config) {
            (Ok(old), config) => {
                self.check_available(&asset(account, stream, Some(&name)))?;
                match config {
                    Some(config) if takes_away_deliveries(&old, &config, cx) => {
                        return Err(ErrorKind::ConsumerNameExist.into());
                    }
                    Some(config) => self.reconfigure_consumer(&parent, old, config)?,
                    None => old,
                }
            }
            (Err(_), Some(config)) => {
                let found = self.meta.planned().stream(account, stream);
                if let Some(reason) = found.and_then(|stream| stream.offline_reason()) {
                    return Err(ErrorKind::StreamOfflineReason.with(reason));
                }
                let group = self.plan_without_loads(|p| p.consumer_group(&parent, &config))?;
                let (client, created) = (request.client.clone(), cx.now.to_date_time());
                ConsumerAssignment::new(client, created, stream, &name, config, group)
            }
            (Err(error), None) => return Err(error),
        };
        self.propose_consumer_change(requested_by(assignment, request), cx);
        Ok(())
    }

    fn reconfigure_consumer(
        &mut self,
        stream: &StreamAssignment,
        mut old: ConsumerAssignment,
        config: ConsumerConfig,
    ) -> Result<ConsumerAssignment, ApiError> {
        let replicas = consumer_replicas(&config, &stream.stream.config);
        if replicas != consumer_replicas(&old.consumer.config, &stream.stream.config) {
            old.group =
                self.plan_without_loads(|p| p.resize_consumer(stream, &old.group, replicas, None))?;
        }
        Ok(ConsumerAssignment { consumer: Proposed::new(config), ..old })
    }

    pub(crate) fn delete_consumer(
        &mut self,
        stream: &str,
        consumer: &str,
        request: &Request<'_>,
        cx: &mut ClusterContext<'_>,
    ) -> Result<(), ApiError> {
        let mut assignment = self.planned_consumer(&request.account, stream, consumer)?;
        assignment.client.clone_from(&request.client);
        self.propose(Op::RemoveConsumer(requested_by(assignment, request)), cx);
        Ok(())
    }

    /// Assigns a consumer of a backup that a Go server has restored. The request may be repeated.
    pub(crate) fn assign_restored_consumer(
        &mut self,
        request: ConsumerRequest,
        cx: &mut ClusterContext<'_>,
    ) {
        let asset = request.asset.clone();
        let Ok(stream) = self.planned_stream(&asset.account, &asset.stream) else { return };
        if self.meta.planned().has(&asset) {
            return;
        }
        let assignment = request.into_assignment(|config| {
            let group = self.plan_without_loads(|planner| planner.consumer_group(&stream, config));
            group.map_err(|error| error.to_string())
        });
        match assignment {
            Ok(assignment) => self.propose(Op::AssignConsumer(assignment), cx),
            Err(error) => cx.out.log(Level::Warn, &format!("Could not restore {asset}: {error}")),
        }
    }

    /// Removes a consumer that a Go server has found inactive, unless another one has taken its name.
    pub(crate) fn remove_inactive_consumer(
        &mut self,
        request: &ConsumerRequest,
        cx: &mut ClusterContext<'_>,
    ) {
        let Asset { account, stream, consumer: Some(name) } = &request.asset else { return };
        if let Ok(found) = self.planned_consumer(account, stream, name)
            && found.created.to_timestamp() == request.created.to_timestamp()
        {
            self.propose(Op::RemoveConsumer(found), cx);
        }
    }

    pub(crate) fn propose_pause(
        &mut self,
        stream: &str,
        consumer: &str,
        body: &PauseRequest,
        request: &Request<'_>,
        cx: &mut ClusterContext<'_>,
    ) -> Result<Paused, ApiError> {
        let old = self.planned_consumer(&request.account, stream, consumer)?;
        if let Some(reason) = old.consumer.unsupported() {
            return Err(ErrorKind::ConsumerOfflineReason.with(reason));
        }
        let mut config = old.consumer.config.clone();
        config.pause_until =
            body.pause_until.filter(|until| !until.is_zero()).map(DateTime::to_utc);
        let level = config.required_api_level();
        level::set_required(&mut config.metadata, level);
        let until = config.pause_until.map(DateTime::to_timestamp);
        let left = until.map_or(Duration::ZERO, |until| until.saturating_since(cx.now));
        let paused = Paused {
            paused: !left.is_zero(),
            pause_until: config.pause_until.unwrap_or(DateTime::ZERO),
            pause_remaining: i64::try_from(left.as_nanos()).unwrap_or(i64::MAX),
        };
        let new = ConsumerAssignment { consumer: Proposed::new(config), ..old };
        self.propose(Op::AssignConsumer(new), cx);
        Ok(paused)
    }

    /// `CONSUMER.PEER.REMOVE` and `CONSUMER.PEER.EVACUATE`: another peer of the stream takes one's place.
    pub(crate) fn remove_consumer_peer(
        &mut self,
        stream: &str,
        consumer: &str,
        peer: Result<String, ApiError>,
        call: &Call<'_>,
        request: &Request<'_>,
        cx: &mut ClusterContext<'_>,
    ) -> Result<(), ApiError> {
        let parent = self.planned_stream(&request.account, stream)?;
        let old = self.planned_consumer(&request.account, stream, consumer)?;
        let peer = find_peer(&old.group, &peer?)?;
        let departure = match call {
            Call::Consumer { call: ConsumerCall::PeerRemove, .. } => Departure::Remove,
            _ => Departure::Evacuate,
        };
        let group =
            self.plan_without_loads(|p| p.replace_consumer_peer(&parent, &old, peer, departure));
        let group = group.map_err(|_| ErrorKind::PeerRemap)?;
        self.propose_consumer_change(ConsumerAssignment { group, ..old }, cx);
        self.reply_success(call, request, Ok(()), cx);
        Ok(())
    }
}

/// Refuses a source that has read an earlier stream of this name, so that it starts over.
fn check_identity(stream: &StreamAssignment, request: &Request<'_>) -> Result<(), ApiError> {
    let identity = names::identity(stream.created.to_timestamp());
    match headers::value(&request.message.header, headers::STREAM_IDENTITY) {
        Some(meant) if !meant.is_empty() && meant != identity.as_bytes() => {
            Err(ErrorKind::ConsumerStreamIdentityMismatch.with(identity))
        }
        _ => Ok(()),
    }
}

/// Whether an update changes a deliver subject that still has interest. Sourcing consumers are exempt: the former
/// leader of a mirror or source may still be subscribed, and must not block its successor.
fn takes_away_deliveries(
    old: &ConsumerAssignment,
    new: &ConsumerConfig,
    cx: &ClusterContext<'_>,
) -> bool {
    let subject = &old.consumer.config.deliver_subject;
    *subject != new.deliver_subject
        && !new.sourcing
        && cx.out.has_interest(old.account(), subject.as_bytes())
}

/// Adds the request's subject and reply subject to the assignment, so that the consumer's leader can answer.
fn requested_by(assignment: ConsumerAssignment, request: &Request<'_>) -> ConsumerAssignment {
    ConsumerAssignment { subject: request.subject.to_owned(), reply: request.reply(), ..assignment }
}
