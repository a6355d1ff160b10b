//! The meta leader's handling of requests that create, change and delete streams.
//!
//! Invariant: a request is checked against the planned assignments, and one that is refused
//! proposes nothing.

use super::request::Request;
use crate::meta::assignment::{Proposed, Requester, StreamAssignment};
use crate::meta::group::{Group, peer_of};
use crate::meta::nodes::peer_id;
use crate::meta::op::Op;
use crate::meta::placement::Place;
use crate::meta::planner::Departure;
use crate::raft::types::PeerId;
use crate::shard::ClusterContext;
use crate::shard::control::asset;
use crate::shard::meta::reconcile::{Reconciler, check_single_move};
use jetstream::api::error::{ApiError, ErrorKind};
use jetstream::api::requests::StreamConfigRequest;
use jetstream::api::subjects::{Call, StreamCall};
use jetstream::config::StreamConfig;
use jetstream::shard::Planned;
use std::sync::Arc;

/// The meta leader's work on one request about a stream.
pub(super) struct StreamApi<'a> {
    request: &'a Request<'a>,
    reconciler: &'a mut Reconciler,
}

impl<'a> StreamApi<'a> {
    pub fn new(request: &'a Request<'a>, reconciler: &'a mut Reconciler) -> StreamApi<'a> {
        StreamApi { request, reconciler }
    }

    pub fn create(
        &mut self,
        stream: &str,
        StreamConfigRequest { config, pedantic }: StreamConfigRequest,
        cx: &mut ClusterContext<'_>,
    ) -> Result<(), ApiError> {
        let (catalogue, account) = (cx.meta.planned(), &self.request.account);
        let assignment = match cx
            .engine
            .context(cx.now, cx.out)
            .plan_stream(catalogue, account, &config, pedantic)?
        {
            Planned::There(_) => {
                cx.meta.check_available(&asset(account, stream, None), cx.nodes)?;
                (*cx.meta.planned_stream(account, stream)?).clone()
            }
            Planned::New(config) => self.assign_new_stream(config, cx)?,
        };
        cx.propose(Op::AssignStream(requested_by(assignment, self.request)));
        Ok(())
    }

    /// Places a new stream.
    fn assign_new_stream(
        &mut self,
        config: StreamConfig,
        cx: &mut ClusterContext<'_>,
    ) -> Result<StreamAssignment, ApiError> {
        let nearest = cx.settings.nearest_clusters(&self.request.client);
        let group = cx.plan(|planner, _| planner.stream_group(&config, &nearest))?;
        Ok(new_assignment(self.request.client.clone(), cx.now.to_date_time(), config, group, cx))
    }

    pub fn update(
        &mut self,
        stream: &str,
        StreamConfigRequest { config, pedantic }: StreamConfigRequest,
        cx: &mut ClusterContext<'_>,
    ) -> Result<(), ApiError> {
        let (catalogue, account) = (cx.meta.planned(), &self.request.account);
        let config = cx
            .engine
            .context(cx.now, cx.out)
            .plan_stream_update(catalogue, account, stream, &config, pedantic)?;
        let old = cx.meta.planned_stream(account, stream)?;
        self.reconfigure(&old, config, None, cx)
    }

    /// Proposes a stream's new configuration with the change of peers that it needs.
    pub fn reconfigure(
        &mut self,
        old: &StreamAssignment,
        config: StreamConfig,
        destination: Option<Place>,
        cx: &mut ClusterContext<'_>,
    ) -> Result<(), ApiError> {
        cx.meta.check_available(&asset(old.account(), old.name(), None), cx.nodes)?;
        let nearest = cx.settings.nearest_clusters(&self.request.client);
        let mut group =
            cx.plan(|planner, _| planner.update_stream(old, &config, &nearest, destination))?;
        check_single_replica_is_at_rest(old, cx)?;
        check_single_move(&group, usize::try_from(config.num_replicas).unwrap_or(1), cx)?;
        if config.num_replicas == 1 && old.group.is_replicated() && cx.nodes.has_old_peer(&group) {
            cx.plan(|planner, planned| {
                let stream = planned.stream(old.account(), old.name());
                planner.drop_old_peers(stream.ok_or(ErrorKind::StreamNotFound)?, &mut group)
            })?;
        }
        let new = StreamAssignment { stream: Proposed::new(config), group, ..old.clone() };
        self.reconciler.propose_stream_change(requested_by(new, self.request), cx);
        Ok(())
    }

    pub fn cancel_move(
        &mut self,
        account: &str,
        stream: &str,
        cx: &mut ClusterContext<'_>,
    ) -> Result<(), ApiError> {
        let old = cx.meta.planned_stream(account, stream)?;
        check_single_replica_is_at_rest(&old, cx)?;
        let new = cx.plan(|planner, _| planner.cancel(&old));
        let new = new.ok_or(ErrorKind::StreamReconfigureNotInProgress)?;
        self.reconciler.propose_stream_change(requested_by(new, self.request), cx);
        Ok(())
    }

    pub fn delete(&mut self, stream: &str, cx: &mut ClusterContext<'_>) -> Result<(), ApiError> {
        let mut assignment = (*cx.meta.planned_stream(&self.request.account, stream)?).clone();
        assignment.client.clone_from(&self.request.client);
        cx.propose(Op::RemoveStream(requested_by(assignment, self.request)));
        Ok(())
    }

    /// `STREAM.PEER.REMOVE` and `STREAM.PEER.EVACUATE`.
    pub fn remove_peer(
        &mut self,
        stream: &str,
        peer: Result<String, ApiError>,
        call: &Call<'_>,
        cx: &mut ClusterContext<'_>,
    ) -> Result<(), ApiError> {
        let old = cx.meta.planned_stream(&self.request.account, stream)?;
        let peer = find_peer(&old.group, &peer?)?;
        let departure = match call {
            Call::Stream { call: StreamCall::PeerRemove, .. } => Departure::Remove,
            _ => Departure::Evacuate,
        };
        let group = cx.plan(|planner, _| planner.replace_peers(&old, &[peer], departure, &[]));
        let group = group.ok_or(ErrorKind::PeerRemap)?;
        check_single_move(&group, old.replicas(), cx)?;
        if group.target(old.replicas()).len() < old.replicas() {
            return Err(ErrorKind::PeerRemap.into());
        }
        self.reconciler.propose_stream_change(old.with_group(group), cx);
        self.request.reply_success(call, Ok(()), cx);
        Ok(())
    }

    /// Places a stream that is to be restored; see [`crate::shard::assets::restore`].
    pub fn restore(
        &mut self,
        stream: &str,
        mut config: jetstream::config::StreamConfig,
        cx: &mut ClusterContext<'_>,
    ) -> Result<(), ApiError> {
        let (catalogue, account) = (cx.meta.planned(), &self.request.account);
        if cx.meta.planned().stream(account, stream).is_some() {
            return Err(ErrorKind::StreamNameExistRestoreFailed.into());
        }
        // A backup of a sealed stream is restored as one.
        let sealed = std::mem::take(&mut config.sealed);
        let (Planned::New(mut planned) | Planned::There(mut planned)) =
            cx.engine.context(cx.now, cx.out).plan_stream(catalogue, account, &config, false)?;
        planned.sealed = sealed;
        jetstream::api::level::copy_required(&config.metadata, &mut planned.metadata);
        let mut assignment = StreamAssignment {
            subject: self.request.subject.to_owned(),
            reply: self.request.reply(),
            restore_state: Some(Arc::from(&b"{}"[..])),
            ..self.assign_new_stream(planned, cx)?
        };
        // The preferred peer unpacks the archive, and version 2.14 cannot read the format of 2.15.
        let group = &mut assignment.group;
        let candidates = group.preferred.iter().chain(&group.peers).copied();
        let mut readers =
            candidates.filter(|peer| cx.nodes.is_online(*peer) && !cx.nodes.is_old(*peer));
        let reader = readers.next();
        group.preferred = reader.or(group.preferred);
        // Go peers would elect one of themselves while a large archive is unpacked.
        group.scale_up = group.peers.len() > 1;
        cx.propose(Op::AssignStream(assignment));
        Ok(())
    }
}

/// The peer of `group` that a request names, by server name or by peer id.
pub(crate) fn find_peer(group: &Group, peer: &str) -> Result<PeerId, ApiError> {
    let mut candidates = [Some(peer_id(peer)), peer_of(peer)].into_iter().flatten();
    candidates.find(|peer| group.involves(*peer)).ok_or(ErrorKind::ClusterPeerNotMember.into())
}

/// Adds the request's subject and reply subject to the assignment, so that the stream's leader can answer.
fn requested_by(assignment: StreamAssignment, request: &Request<'_>) -> StreamAssignment {
    StreamAssignment { subject: request.subject.to_owned(), reply: request.reply(), ..assignment }
}

pub(crate) fn new_assignment(
    client: Requester,
    created: jetstream::util::time::DateTime,
    config: StreamConfig,
    group: Group,
    cx: &mut ClusterContext<'_>,
) -> StreamAssignment {
    let mut sync = "$JSC.SYNC.".to_owned();
    cx.random.append_name(8, &mut sync);
    StreamAssignment::new(client, created, config, group, sync)
}

/// While a single replica moves from or to a server of version 2.14, any further assignment makes that server
/// stop replicating.
fn check_single_replica_is_at_rest(
    stream: &StreamAssignment,
    cx: &ClusterContext<'_>,
) -> Result<(), ApiError> {
    if stream.replicas() == 1 && stream.is_moving() && cx.nodes.has_old_peer(&stream.group) {
        let text = "a single replica that moves from or to version 2.14 must arrive first";
        return Err(ErrorKind::StreamUpdate.with(text));
    }
    Ok(())
}
