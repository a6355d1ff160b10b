//! Restoring a stream from a backup in a cluster.
//!
//! The meta leader assigns the stream with `restore_state`. The preferred peer unpacks the archive as a single server
//! would, answers the client, and then joins the stream's group; the other peers do not campaign before they have heard
//! from it, and fetch the messages by catch-up. It then proposes the archive's consumers, with itself as their first
//! leader. Until the catch-up is over, the restored messages are on that one server.

use super::Reply;
use super::assignments::Origin;
use crate::meta::Change;
use crate::meta::assignment::{ConsumerAssignment, StreamAssignment};
use crate::meta::group::Group;
use crate::meta::op::Op;
use crate::raft::Time;
use crate::shard::api::router::Request;
use crate::shard::control::asset;
use crate::shard::{ClusterContext, ClusterState};
use bytes::Bytes;
use jetstream::api::error::{ApiError, ErrorKind};
use jetstream::api::responses::{Response, RestoreStarted};
use jetstream::api::subjects::{Call, StreamCall};
use jetstream::shard::{Level, Planned, RestoreId, StreamEntry};
use std::sync::Arc;

/// How often restored consumers that have no assignment yet are proposed again.
const PROPOSE_AGAIN: Time = Time::from_secs(1);

/// A stream that this server restores.
pub(crate) struct Restore {
    assignment: StreamAssignment,
    /// The restore in the engine, until it has ended.
    unpacking: Option<RestoreId>,
    /// The archive's consumers that have no assignment yet.
    consumers: Vec<ConsumerAssignment>,
    due: Time,
}

impl ClusterState {
    /// Places a stream that is to be restored. Runs on the meta leader.
    pub(crate) fn assign_restore(
        &mut self,
        stream: &str,
        mut config: jetstream::config::StreamConfig,
        request: &Request<'_>,
        cx: &mut ClusterContext<'_>,
    ) -> Result<(), ApiError> {
        let (catalogue, account) = (self.meta.planned(), &request.account);
        if self.meta.planned().stream(account, stream).is_some() {
            return Err(ErrorKind::StreamNameExistRestoreFailed.into());
        }
        // A backup of a sealed stream is restored as one.
        let sealed = std::mem::take(&mut config.sealed);
        let (Planned::New(mut planned) | Planned::There(mut planned)) =
            cx.services().plan_stream(catalogue, account, &config, false)?;
        planned.sealed = sealed;
        jetstream::api::level::copy_required(&config.metadata, &mut planned.metadata);
        let mut assignment = StreamAssignment {
            subject: request.subject.to_owned(),
            reply: request.reply(),
            restore_state: Some(Arc::from(&b"{}"[..])),
            ..self.assign_new_stream(planned, request, cx)?
        };
        // The preferred peer unpacks the archive, and version 2.14 cannot read the format of 2.15.
        let group = &mut assignment.group;
        let candidates = group.preferred.iter().chain(&group.peers).copied();
        let mut readers =
            candidates.filter(|peer| self.nodes.is_online(*peer) && !self.is_old(*peer));
        let reader = readers.next();
        group.preferred = reader.or(group.preferred);
        // Go peers would elect one of themselves while a large archive is unpacked.
        group.scale_up = group.peers.len() > 1;
        self.propose(Op::AssignStream(assignment), cx);
        Ok(())
    }

    /// Follows the assignment of a stream that is to be restored. The preferred peer starts receiving the archive and
    /// returns `None`; any other peer returns an assignment that makes it wait for the preferred peer.
    pub(crate) fn follow_restore(
        &mut self,
        new: &StreamAssignment,
        cx: &mut ClusterContext<'_>,
    ) -> Option<StreamAssignment> {
        if new.group.preferred.or(new.group.peers.first().copied()) != Some(self.own) {
            let group = Group { scale_up: true, ..new.group.clone() };
            return Some(new.with_group(group));
        }
        let client = serde_json::from_slice(&new.client.encode_whole()).unwrap_or_default();
        let (config, created) = (new.running_config(), Some(new.created));
        let (id, body): (RestoreId, RestoreStarted) =
            cx.engine.start_restore(new.account(), config, created, client, cx.now, cx.out);
        let kind = Call::Stream { stream: "", call: StreamCall::Restore }.response_type();
        let json = Response { kind, error: None, body }.to_json();
        self.send_response(&Bytes::from(new.reply.clone()), &json, cx);
        let (assignment, unpacking) = (new.clone(), Some(id));
        self.control.restores.push(Restore {
            assignment,
            unpacking,
            consumers: Vec::new(),
            due: cx.time,
        });
        None
    }

    /// Completes the restores whose archives have ended.
    pub(crate) fn follow_restores(&mut self, cx: &mut ClusterContext<'_>) {
        for mut restore in std::mem::take(&mut self.control.restores) {
            if restore.unpacking.take_if(|id| !cx.engine.is_restoring(*id)).is_some() {
                restore.consumers = self.end_restore(&restore.assignment, cx);
            }
            let (account, stream) = (restore.assignment.account(), restore.assignment.name());
            let assignments = self.meta.assignments();
            restore.consumers.retain(|consumer| {
                assignments.stream(account, stream).is_some()
                    && assignments.consumer(account, stream, &consumer.name).is_none()
            });
            if restore.due <= cx.time && !restore.consumers.is_empty() {
                restore.due = cx.time + PROPOSE_AGAIN;
                for consumer in restore.consumers.clone() {
                    self.forward_proposal(Op::AssignConsumer(consumer), cx);
                }
            }
            if restore.unpacking.is_some() || !restore.consumers.is_empty() {
                self.control.restores.push(restore);
            }
        }
    }

    /// Makes a restored stream a replica, or has its assignment removed. Returns the assignments for its consumers.
    fn end_restore(
        &mut self,
        stream: &StreamAssignment,
        cx: &mut ClusterContext<'_>,
    ) -> Vec<ConsumerAssignment> {
        let (account, name) = (stream.account(), stream.name());
        let assigned = self.meta.assignments().stream(account, name);
        let is_assigned = assigned.is_some_and(|found| found.assignment.created == stream.created);
        let Some(id) = cx.engine.hosted(account, name) else {
            // The client already received the error at the end of its archive.
            let error = ErrorKind::StreamRestore.with("the archive was not restored");
            let reply = Reply::of_stream(stream, None).filter(|_| is_assigned);
            self.report_failure(&asset(account, name, None), error, reply, cx);
            return Vec::new();
        };
        if !is_assigned {
            if cx
                .engine
                .stream(id)
                .is_some_and(|found| found.created() == stream.created.to_timestamp())
            {
                // It was deleted meanwhile.
                cx.engine.remove_hosted_stream(Some(id), None, cx.now, cx.out);
            }
            return Vec::new();
        }
        let mut changes = assigned.map(|found| found.as_changes()).unwrap_or_default();
        if let Some(Change::Stream(first, _)) = changes.first_mut() {
            // The other peers wait for this one, so it campaigns at once.
            Arc::make_mut(first).group.preferred = Some(self.own);
        }
        self.queue_changes(changes, Origin::Recovery);
        let mut consumers = Vec::new();
        for (consumer, created, config) in
            cx.engine.entry(id).map(StreamEntry::running_consumers).unwrap_or_default()
        {
            let mut group = match self.plan(|planner, _| planner.consumer_group(stream, &config)) {
                Ok(group) => group,
                Err(error) => {
                    let text = format!(
                        "Restored consumer '{account} > {name} > {consumer}' has no place: {error}"
                    );
                    cx.out.log(Level::Warn, &text);
                    continue;
                }
            };
            // Only this server has its state.
            if let Some(first) = group.peers.first().copied().filter(|_| !group.has(self.own)) {
                group.peers.retain(|peer| *peer != first);
                group.peers.push(self.own);
            }
            (group.preferred, group.scale_up) = (Some(self.own), group.peers.len() > 1);
            consumers.push(ConsumerAssignment::new(
                stream.client.clone(),
                created,
                name,
                &consumer,
                config,
                group,
            ));
        }
        consumers
    }
}
