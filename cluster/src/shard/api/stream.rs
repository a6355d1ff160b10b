//! The meta leader's handling of requests that create, change and delete streams.

use crate::meta::assignment::{Proposed, Requester, StreamAssignment};
use crate::meta::group::{Group, peer_of};
use crate::meta::nodes::peer_id;
use crate::meta::op::Op;
use crate::meta::placement::Place;
use crate::meta::planner::Departure;
use crate::raft::types::PeerId;
use crate::shard::api::router::Request;
use crate::shard::control::asset;
use crate::shard::{ClusterContext, ClusterState};
use jetstream::api::error::{ApiError, ErrorKind};
use jetstream::api::requests::StreamConfigRequest;
use jetstream::api::subjects::{Call, StreamCall};
use jetstream::config::StreamConfig;
use jetstream::shard::Planned;
use std::sync::Arc;

impl ClusterState {
    /// The assignment of a stream, proposals in flight included.
    pub(crate) fn planned_stream(
        &self,
        account: &str,
        stream: &str,
    ) -> Result<Arc<StreamAssignment>, ApiError> {
        let found = self.meta.planned().stream(account, stream);
        Ok(found.ok_or(ErrorKind::StreamNotFound)?.assignment.clone())
    }

    /// The clusters in which a client's streams may be placed, the nearest first.
    pub(crate) fn nearest_clusters(&self, client: &Requester) -> Vec<String> {
        let first =
            if client.cluster.is_empty() { &self.settings.cluster } else { &client.cluster };
        std::iter::once(first).chain(&client.alternates).cloned().collect()
    }

    pub(crate) fn create_stream(
        &mut self,
        stream: &str,
        StreamConfigRequest { config, pedantic }: StreamConfigRequest,
        request: &Request<'_>,
        cx: &mut ClusterContext<'_>,
    ) -> Result<(), ApiError> {
        let (catalogue, account) = (self.meta.planned(), &request.account);
        let assignment = match cx.services().plan_stream(catalogue, account, &config, pedantic)? {
            Planned::There(_) => {
                self.check_available(&asset(account, stream, None))?;
                (*self.planned_stream(account, stream)?).clone()
            }
            Planned::New(config) => self.assign_new_stream(config, request, cx)?,
        };
        self.propose(Op::AssignStream(requested_by(assignment, request)), cx);
        Ok(())
    }

    /// Places a new stream.
    pub(crate) fn assign_new_stream(
        &mut self,
        config: StreamConfig,
        request: &Request<'_>,
        cx: &ClusterContext<'_>,
    ) -> Result<StreamAssignment, ApiError> {
        let nearest = self.nearest_clusters(&request.client);
        let group = self.plan(|planner, _| planner.stream_group(&config, &nearest))?;
        Ok(self.new_assignment(request.client.clone(), cx.now.to_date_time(), config, group))
    }

    pub(crate) fn new_assignment(
        &mut self,
        client: Requester,
        created: jetstream::util::time::DateTime,
        config: StreamConfig,
        group: Group,
    ) -> StreamAssignment {
        let mut sync = "$JSC.SYNC.".to_owned();
        self.random.append_name(8, &mut sync);
        StreamAssignment::new(client, created, config, group, sync)
    }

    pub(crate) fn update_stream(
        &mut self,
        stream: &str,
        StreamConfigRequest { config, pedantic }: StreamConfigRequest,
        request: &Request<'_>,
        cx: &mut ClusterContext<'_>,
    ) -> Result<(), ApiError> {
        let (catalogue, account) = (self.meta.planned(), &request.account);
        let config =
            cx.services().plan_stream_update(catalogue, account, stream, &config, pedantic)?;
        let old = self.planned_stream(account, stream)?;
        self.reconfigure_stream(&old, config, None, request, cx)
    }

    /// Proposes a stream's new configuration with the change of peers that it needs.
    pub(crate) fn reconfigure_stream(
        &mut self,
        old: &StreamAssignment,
        config: StreamConfig,
        destination: Option<Place>,
        request: &Request<'_>,
        cx: &mut ClusterContext<'_>,
    ) -> Result<(), ApiError> {
        self.check_available(&asset(old.account(), old.name(), None))?;
        let nearest = self.nearest_clusters(&request.client);
        let mut group =
            self.plan(|planner, _| planner.update_stream(old, &config, &nearest, destination))?;
        self.check_single_replica_is_at_rest(old)?;
        self.check_single_move(&group, usize::try_from(config.num_replicas).unwrap_or(1), cx)?;
        if config.num_replicas == 1 && old.group.is_replicated() && self.has_old_peer(&group) {
            self.plan(|planner, planned| {
                let stream = planned.stream(old.account(), old.name());
                planner.drop_old_peers(stream.ok_or(ErrorKind::StreamNotFound)?, &mut group)
            })?;
        }
        let new = StreamAssignment { stream: Proposed::new(config), group, ..old.clone() };
        self.propose_stream_change(requested_by(new, request), cx);
        Ok(())
    }

    /// While a single replica moves from or to a server of version 2.14, any further assignment makes that server
    /// stop replicating.
    fn check_single_replica_is_at_rest(&self, stream: &StreamAssignment) -> Result<(), ApiError> {
        if stream.replicas() == 1 && stream.is_moving() && self.has_old_peer(&stream.group) {
            let text = "a single replica that moves from or to version 2.14 must arrive first";
            return Err(ErrorKind::StreamUpdate.with(text));
        }
        Ok(())
    }

    pub(crate) fn cancel_move(
        &mut self,
        account: &str,
        stream: &str,
        request: &Request<'_>,
        cx: &mut ClusterContext<'_>,
    ) -> Result<(), ApiError> {
        let old = self.planned_stream(account, stream)?;
        self.check_single_replica_is_at_rest(&old)?;
        let new = self.plan(|planner, _| planner.cancel(&old));
        let new = new.ok_or(ErrorKind::StreamReconfigureNotInProgress)?;
        self.propose_stream_change(requested_by(new, request), cx);
        Ok(())
    }

    pub(crate) fn delete_stream(
        &mut self,
        stream: &str,
        request: &Request<'_>,
        cx: &mut ClusterContext<'_>,
    ) -> Result<(), ApiError> {
        let mut assignment = (*self.planned_stream(&request.account, stream)?).clone();
        assignment.client.clone_from(&request.client);
        self.propose(Op::RemoveStream(requested_by(assignment, request)), cx);
        Ok(())
    }

    /// `STREAM.PEER.REMOVE` and `STREAM.PEER.EVACUATE`.
    pub(crate) fn remove_stream_peer(
        &mut self,
        stream: &str,
        peer: Result<String, ApiError>,
        call: &Call<'_>,
        request: &Request<'_>,
        cx: &mut ClusterContext<'_>,
    ) -> Result<(), ApiError> {
        let old = self.planned_stream(&request.account, stream)?;
        let peer = find_peer(&old.group, &peer?)?;
        let departure = match call {
            Call::Stream { call: StreamCall::PeerRemove, .. } => Departure::Remove,
            _ => Departure::Evacuate,
        };
        let group = self.plan(|planner, _| planner.replace_peers(&old, &[peer], departure, &[]));
        let group = group.ok_or(ErrorKind::PeerRemap)?;
        self.check_single_move(&group, old.replicas(), cx)?;
        if group.target(old.replicas()).len() < old.replicas() {
            return Err(ErrorKind::PeerRemap.into());
        }
        self.propose_stream_change(old.with_group(group), cx);
        self.reply_success(call, request, Ok(()), cx);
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
