//! The meta leader's handling of requests that create, change and delete streams.
//!
//! Invariant: a request is checked against the planned assignments, and a rejected request proposes
//! nothing.

use super::departures;
use super::lists::Lists;
use super::peer_support::{check_remote_storage, check_remote_versions};
use super::recalls::Recalls;
use crate::meta::assignment::{ProposedConfig, StreamAssignment};
use crate::meta::convergence::asset;
use crate::meta::group::{Group, peer_of};
use crate::meta::nodes::peer_id;
use crate::meta::op::Op;
use crate::meta::placement::ChosenPeers;
use crate::meta::planner::Departure;
use crate::shard::assets::new_assignment;
use crate::shard::meta::context::LeaderContext;
use crate::shard::meta::reconcile::{Reconciler, check_single_move};
use cluster_raft::types::PeerId;
use cluster_replication::facts::ClusterFacts;
use cluster_replication::request::Request;
use jetstream::shard::PlannedStream;
use jetstream_api::config::StreamConfig;
use jetstream_api::error::{ApiError, ErrorKind};
use jetstream_api::level::copy_required;
use jetstream_api::remote;
use jetstream_api::requests::StreamConfigRequest;
use jetstream_api::stream::config::plan_restored;
use jetstream_api::subjects::{Call, StreamCall};
use std::sync::Arc;
use std::task::Poll;

/// Serves a single request about a stream on the meta leader.
pub(super) struct StreamApi<'a> {
    request: &'a Request<'a>,
    reconciler: &'a mut Reconciler,
}

impl<'a> StreamApi<'a> {
    pub(super) fn new(request: &'a Request<'a>, reconciler: &'a mut Reconciler) -> StreamApi<'a> {
        StreamApi { request, reconciler }
    }

    pub(super) fn create(
        &mut self,
        stream: &str,
        StreamConfigRequest { config, pedantic }: StreamConfigRequest,
        cx: &mut LeaderContext<'_>,
    ) -> Result<(), ApiError> {
        let (catalogue, account) = (cx.meta.planned(&cx.facts.assignments), &self.request.account);
        let assignment = match cx
            .engine
            .context(cx.now, cx.out)
            .plan_stream(catalogue, account, &config, pedantic)?
        {
            PlannedStream::There(_) => {
                cx.check_available(&asset(account, stream, None))?;
                (*cx.planned_stream(account, stream)?).clone()
            }
            PlannedStream::New(config) => {
                let assignment = self.assign_new_stream(config, cx)?;
                if remote::is_requested(&assignment.stream.config) {
                    check_remote_storage(&assignment.group, &cx.facts.nodes)?;
                }
                assignment
            }
        };
        cx.propose(Op::AssignStream(requested_by(assignment, self.request)));
        Ok(())
    }

    /// Chooses the peers for a new stream, and returns the stream's assignment.
    fn assign_new_stream(
        &mut self,
        config: StreamConfig,
        cx: &mut LeaderContext<'_>,
    ) -> Result<StreamAssignment, ApiError> {
        if remote::is_requested(&config) {
            check_remote_versions(cx.meta_members(), &cx.facts.nodes)?;
        }
        let nearest = cx.facts.settings.nearest_clusters(&self.request.client);
        let group = cx.plan(|planner, _| planner.stream_group(&config, &nearest))?;
        Ok(new_assignment(
            self.request.client.clone(),
            cx.now.wall.to_date_time(),
            config,
            group,
            cx.random,
        ))
    }

    /// Returns [`Poll::Pending`] if the request must be served again once the stream's replicas have
    /// said whether its remote blocks fit.
    pub(super) fn update(
        &mut self,
        stream: &str,
        StreamConfigRequest { config, pedantic }: &StreamConfigRequest,
        (recalls, lists): (&mut Recalls, &mut Lists),
        cx: &mut LeaderContext<'_>,
    ) -> Result<Poll<()>, ApiError> {
        let (catalogue, account) = (cx.meta.planned(&cx.facts.assignments), &self.request.account);
        let mut config = cx
            .engine
            .context(cx.now, cx.out)
            .plan_stream_update(catalogue, account, stream, config, *pedantic)?;
        let old = cx.planned_stream(account, stream)?;
        let before = &old.stream.config;

        remote::keep_due_blocks(before, &mut config, cx.now.wall);
        if remote::recalls(before, &config) && recalls.poll_room(&old, lists, cx)?.is_pending() {
            return Ok(Poll::Pending);
        }
        if remote::age(before).is_none()
            && remote::is_requested(&config)
            && let Err(error) = check_remote_versions(cx.meta_members(), &cx.facts.nodes)
                .and_then(|()| check_remote_storage(&old.group, &cx.facts.nodes))
        {
            // A Go meta leader accepts the key without marking the stream. The application that has
            // declared this stream must be able to do so again, and the key stays without effect.
            copy_required(&before.metadata, &mut config.metadata);
            if config != *before {
                return Err(error);
            }
        }
        self.reconfigure(&old, config, None, cx).map(Poll::Ready)
    }

    /// Proposes a stream's new configuration, together with any change of peers that the
    /// configuration requires.
    pub(super) fn reconfigure(
        &mut self,
        old: &StreamAssignment,
        config: StreamConfig,
        destination: Option<ChosenPeers>,
        cx: &mut LeaderContext<'_>,
    ) -> Result<(), ApiError> {
        cx.check_available(&asset(old.account(), old.name(), None))?;
        let nearest = cx.facts.settings.nearest_clusters(&self.request.client);
        let mut group =
            cx.plan(|planner, _| planner.update_stream(old, &config, &nearest, destination))?;
        check_single_replica_is_at_rest(old, cx.facts)?;
        check_single_move(&group, usize::try_from(config.num_replicas).unwrap_or(1), cx.facts)?;
        if config.num_replicas == 1
            && old.group.is_replicated()
            && cx.facts.nodes.has_old_peer(&group)
        {
            cx.plan(|planner, planned| {
                let stream = planned.stream(old.account(), old.name());
                planner.drop_old_peers(stream.ok_or(ErrorKind::StreamNotFound)?, &mut group)
            })?;
        }

        let new = StreamAssignment { stream: ProposedConfig::new(config), group, ..old.clone() };
        self.reconciler.propose_stream_change(requested_by(new, self.request), cx);
        Ok(())
    }

    pub(super) fn cancel_move(
        &mut self,
        account: &str,
        stream: &str,
        cx: &mut LeaderContext<'_>,
    ) -> Result<(), ApiError> {
        let old = cx.planned_stream(account, stream)?;
        check_single_replica_is_at_rest(&old, cx.facts)?;
        let new = cx.plan(|planner, _| planner.cancel(&old));
        let new = new.ok_or(ErrorKind::StreamReconfigureNotInProgress)?;
        self.reconciler.propose_stream_change(requested_by(new, self.request), cx);
        Ok(())
    }

    pub(super) fn delete(
        &mut self,
        stream: &str,
        cx: &mut LeaderContext<'_>,
    ) -> Result<(), ApiError> {
        let assignment = (*cx.planned_stream(&self.request.account, stream)?).clone();
        cx.propose(Op::RemoveStream(requested_by(assignment, self.request)));
        Ok(())
    }

    /// Serves `STREAM.PEER.REMOVE` and `STREAM.PEER.EVACUATE`: replaces `peer` with another server.
    pub(super) fn remove_peer(
        &mut self,
        stream: &str,
        peer: &str,
        call: &Call<'_>,
        cx: &mut LeaderContext<'_>,
    ) -> Result<(), ApiError> {
        let old = cx.planned_stream(&self.request.account, stream)?;
        let peer = find_peer(&old.group, peer)?;
        let departure = match call {
            Call::Stream { call: StreamCall::PeerRemove, .. } => {
                departures::of_removed_peer((old.account(), stream), None, peer, cx)?
            }
            _ => Departure::Evacuate,
        };

        let group = cx.plan(|planner, _| planner.replace_peers(&old, &[peer], departure, &[]));
        let group = group.ok_or(ErrorKind::PeerRemap)?;
        check_single_move(&group, old.replicas(), cx.facts)?;
        if group.target(old.replicas()).len() < old.replicas() {
            return Err(ErrorKind::PeerRemap.into());
        }

        self.reconciler.propose_stream_change(old.with_group(group), cx);
        self.request.reply_success(call, Ok(()), &mut cx.local());
        Ok(())
    }

    /// Places a stream that is to be restored; see [`crate::shard::assets::restore`].
    pub(super) fn restore(
        &mut self,
        stream: &str,
        config: jetstream_api::config::StreamConfig,
        cx: &mut LeaderContext<'_>,
    ) -> Result<(), ApiError> {
        let (catalogue, account) = (cx.meta.planned(&cx.facts.assignments), &self.request.account);
        if cx.planned().stream(account, stream).is_some() {
            // As on a standalone server, an invalid configuration is reported first.
            plan_restored(config, |it| {
                cx.engine.context(cx.now, cx.out).validate_stream(catalogue, account, it)?;
                Ok(it.clone())
            })?;
            return Err(ErrorKind::StreamNameExistRestoreFailed.into());
        }

        let mut planned = plan_restored(config.clone(), |it| {
            let (PlannedStream::New(planned) | PlannedStream::There(planned)) =
                cx.engine.context(cx.now, cx.out).plan_restored_stream(catalogue, account, it)?;
            Ok(planned)
        })?;
        copy_required(&config.metadata, &mut planned.metadata);
        remote::mark_restored(&mut planned);

        let mut assignment = StreamAssignment {
            subject: self.request.subject.to_owned(),
            reply: self.request.reply(),
            restore_state: Some(Arc::from(&b"{}"[..])),
            ..self.assign_new_stream(planned, cx)?
        };

        // A Go server checks the settings that sealing has forced, and would have the stream removed
        // after the restore was confirmed.
        if config.sealed && assignment.group.peers.iter().any(|peer| cx.facts.nodes.is_go(*peer)) {
            let unsealed = StreamConfig { sealed: false, ..config };
            let engine = cx.engine.context(cx.now, cx.out);
            engine.validate_stream(cx.meta.planned(&cx.facts.assignments), account, &unsealed)?;
        }

        // Prefer an online peer that is newer than version 2.14, because the preferred peer unpacks
        // the archive, and version 2.14 cannot read the archive format of 2.15.
        let group = &mut assignment.group;
        let candidates = group.preferred.iter().chain(&group.peers).copied();
        let mut readers = candidates
            .filter(|peer| cx.facts.nodes.is_online(*peer) && !cx.facts.nodes.is_old(*peer));
        let reader = readers.next();
        group.preferred = reader.or(group.preferred);

        // Without `scale_up`, the Go peers would elect a leader among themselves while a large
        // archive is unpacked.
        group.scale_up = group.peers.len() > 1;
        cx.propose(Op::AssignStream(assignment));
        Ok(())
    }
}

/// Returns the peer of `group` that a request names by server name or by peer id.
pub(crate) fn find_peer(group: &Group, peer: &str) -> Result<PeerId, ApiError> {
    let mut candidates = [Some(peer_id(peer)), peer_of(peer)].into_iter().flatten();
    candidates.find(|peer| group.involves(*peer)).ok_or(ErrorKind::ClusterPeerNotMember.into())
}

/// Adds the request's subject and reply subject to the assignment, so that the stream's leader can
/// answer.
fn requested_by(assignment: StreamAssignment, request: &Request<'_>) -> StreamAssignment {
    let client = request.client_in_place_of(&assignment.client);
    StreamAssignment {
        client,
        subject: request.subject.to_owned(),
        reply: request.reply(),
        ..assignment
    }
}

/// Fails while a single replica is moving from or to a server of version 2.14, because any further
/// assignment would make that server stop replicating.
fn check_single_replica_is_at_rest(
    stream: &StreamAssignment,
    facts: &ClusterFacts,
) -> Result<(), ApiError> {
    if stream.replicas() == 1 && stream.is_moving() && facts.nodes.has_old_peer(&stream.group) {
        let text = "a single replica that moves from or to version 2.14 must arrive first";
        return Err(ErrorKind::StreamUpdate.with(text));
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use crate::shard::tests::operator::{assert_has, assert_refused, durable};
    use crate::shard::tests::requests::{at_once, consumer};
    use crate::shard::tests::script::{error_code, numbers};
    use crate::shard::tests::test_cluster::{Profile, TestCluster};
    use cluster_replication::settings::Settings;

    use serde_json::{Value, json};
    use std::time::Duration;

    #[test]
    #[ignore = "long"]
    fn a_valid_update_takes_effect_and_a_refused_update_changes_nothing() {
        let mut cluster =
            TestCluster::with_stream(json!({ "max_msgs": 2, "discard": "new", "placement": {} }));
        cluster.add_stream(json!({ "name": "OTHER" }));
        cluster.fill(0..2);
        assert_refused(&cluster.send("s.a", "", "x"), 10077, "maximum messages");
        let updated = cluster.update("S", json!({ "subjects": ["t"], "max_msgs": 3 }));
        assert_has!(updated["config"], { "subjects": ["t"], "max_msgs": 3, "placement": null });
        assert!(cluster.send_all(&[("s.a", "", "x")]).is_empty());
        assert_has!(cluster.send("t", "", "2"), { "seq": 3 });

        for (changes, code) in [
            (json!({ "subjects": ["t..u"] }), 10052),
            (json!({ "subjects": ["OTHER"] }), 10065),
            (json!({ "subjects": [], "mirror": { "name": "OTHER" } }), 10055),
        ] {
            assert_refused(&cluster.try_update("S", changes), code, "");
        }
        assert_eq!(
            cluster.call_at_once(&[("STREAM.UPDATE.S".to_owned(), json!({ "name": "T" }))]),
            [10056]
        );
        assert_eq!(cluster.info("S")["config"], updated["config"]);
        assert_eq!(cluster.content("S"), numbers(0..3));

        let placed = cluster.update("S", json!({ "placement": { "cluster": "C" } }));
        assert_has!(placed["config"], { "placement": { "cluster": "C" } });
        assert_has!(cluster.update("S", json!({ "placement": {} }))["config"], { "placement": null });
    }

    #[test]
    #[ignore = "long"]
    fn the_meta_leader_refuses_invalid_configurations() {
        let mut cluster = TestCluster::with_stream(json!({}));
        cluster.add_stream(
            json!({ "name": "ONE", "sources": [{ "name": "DECOY" }, { "name": "TWO" }] }),
        );
        cluster.add_stream(json!({ "name": "DECOY", "sources": [{ "name": "MISSING" }] }));
        cluster.add_stream(json!({ "name": "TWO", "sources": [{ "name": "T" }] }));
        let own_api = json!({ "name": "S", "external": { "api": "$JS.API", "deliver": "here" } });
        for (config, code, part) in [
            (
                json!({ "name": "T", "num_replicas": 3, "persist_mode": "async" }),
                10052,
                "on replicated streams",
            ),
            (
                json!({ "name": "T", "allow_rollup_hdrs": true, "deny_purge": true }),
                10052,
                "purge permission",
            ),
            (json!({ "name": "T", "sources": [{ "name": "ONE" }] }), 10052, "detected cycle"),
            (json!({ "name": "T", "mirror": own_api }), 10021, "must not overlap"),
            (json!({ "name": "T", "sources": [own_api] }), 10021, "must not overlap"),
            (json!({ "name": "usr/bin" }), 10128, ""),
            (json!({ "name": "usr\\bin" }), 10128, ""),
        ] {
            assert_refused(&cluster.try_stream(config), code, part);
        }
        for (config, code) in [
            (durable("a/b", json!({})), 10127),
            (durable("a\\b", json!({})), 10127),
            (durable("d", json!({ "deliver_subject": "d", "flow_control": true })), 10108),
        ] {
            assert_refused(&cluster.try_consumer("S", config), code, "");
        }
        cluster.add_consumer(json!({ "max_waiting": 10 }));
        assert_refused(
            &cluster.try_update("S.c", json!({ "max_waiting": 1 })),
            10012,
            "can not be updated",
        );
    }

    #[test]
    fn a_sealed_counter_stream_is_restored_only_if_no_replica_is_on_a_go_server() {
        for (is_like_go, code) in [(false, 0), (true, 10052)] {
            let mut profiles = vec![Profile::default(); 3];
            profiles[2].is_like_go = is_like_go;
            let mut cluster = TestCluster::of(profiles, Settings::default(), 0);
            cluster.make_meta_leader(0);
            let config = json!({
                "name": "T", "num_replicas": 3, "sealed": true, "discard": "new", "allow_msg_counter": true
            });
            assert_eq!(
                error_code(&cluster.call("STREAM.RESTORE.T", json!({ "config": config }))),
                code
            );
        }
    }

    #[test]
    fn meta_leader_rejects_invalid_requests_without_creating_assignments() {
        let mut cluster = TestCluster::with_stream(json!({ "retention": "workqueue" }));
        cluster.add_consumer(json!({ "filter_subject": "s.a" }));
        let per_subject =
            json!({ "name": "T", "discard_new_per_subject": true, "num_replicas": 3 });
        let mut discards_new = per_subject.clone();
        discards_new["discard"] = json!("new");
        let from_one = json!({ "filter_subject": "s.b", "deliver_policy": "by_start_sequence", "opt_start_seq": 1 });
        for (call, body, code) in [
            ("STREAM.CREATE.T", json!({ "name": "T", "num_replicas": -1 }), 10133),
            ("STREAM.UPDATE.S", cluster.edited("S", json!({ "num_replicas": -11 })), 10133),
            ("CONSUMER.CREATE.S.d", consumer("d", json!({ "num_replicas": -1 })), 10133),
            ("CONSUMER.CREATE.S.c", consumer("c", json!({ "num_replicas": -11 })), 10133),
            ("CONSUMER.CREATE.S.d", consumer("d", json!({ "num_replicas": 1 })), 10134),
            ("CONSUMER.CREATE.S.d", consumer("d", json!({ "num_replicas": 4 })), 10126),
            ("CONSUMER.CREATE.S.d", consumer("d", from_one), 10101),
            ("STREAM.CREATE.T", per_subject, 10052),
            ("STREAM.CREATE.T", discards_new, 10052),
            ("STREAM.RESTORE.S", json!({ "config": {} }), 10130),
            ("STREAM.RESTORE.T", json!({ "config": { "name": "OTHER" } }), 10056),
        ] {
            assert_eq!(error_code(&cluster.call(call, body.clone())), code, "{call} {body}");
        }
        assert!(
            (0..3).all(|server| cluster.meta_of(server).facts.assignments.counts("A") == (1, 1))
        );
        let of_system = cluster.administer("STREAM.CREATE.T", r#"{"name":"T"}"#);
        assert_eq!(of_system.iter().map(error_code).collect::<Vec<_>>(), [10039]);
    }

    #[test]
    #[ignore = "long"]
    fn requests_are_validated_against_the_proposals_in_flight() {
        let mut cluster = TestCluster::with_stream(json!({ "max_consumers": 2 }));
        cluster.add_consumer(json!({}));
        cluster.add_stream(json!({ "name": "GONE" }));
        let leader = cluster.leading("");
        let requests = [
            ("CONSUMER.CREATE.S.c", consumer("c", json!({ "description": "updated" })), 0),
            ("CONSUMER.CREATE.S.d", consumer("d", json!({})), 0),
            ("CONSUMER.CREATE.S.e", consumer("e", json!({})), 10026),
            ("STREAM.UPDATE.S", cluster.edited("S", json!({ "sealed": true })), 0),
            ("STREAM.UPDATE.S", cluster.edited("S", json!({})), 10052),
            ("STREAM.CREATE.T", json!({ "name": "T" }), 0),
            // The stream exists only after its assignment is committed.
            ("STREAM.INFO.T", Value::Null, 10059),
            (
                "CONSUMER.CREATE.T.c",
                json!({ "stream_name": "T", "config": { "durable_name": "c" } }),
                0,
            ),
            ("CONSUMER.INFO.T.c", Value::Null, 10059),
            ("STREAM.DELETE.GONE", Value::Null, 0),
            ("CONSUMER.CREATE.GONE", json!({ "stream_name": "GONE", "config": {} }), 10059),
        ];
        (1..3).for_each(|n| cluster.kill((leader + n) % 3, false));
        let responses =
            at_once(&mut cluster, &requests.clone().map(|(call, body, _)| (call.to_owned(), body)));
        for ((call, _, code), response) in requests.iter().zip(responses) {
            assert!(
                error_code(&response) == *code && response.is_null() == (*code == 0),
                "{call}: {response}"
            );
        }
        // The snapshot of a clean shutdown has the committed entries, and the log has the rest.
        cluster.stop(leader);
        cluster.start(leader);
        cluster.start((leader + 1) % 3);
        cluster.leading("");
        cluster.start((leader + 2) % 3);
        cluster.converge();
        assert_eq!(cluster.api(0, "STREAM.NAMES", "")["streams"], json!(["S", "T"]));
        assert_eq!(cluster.api(0, "CONSUMER.NAMES.S", "")["consumers"], json!(["c", "d"]));
        assert_eq!(cluster.info_of("S.c")["config"]["description"], "updated");
        assert_eq!(cluster.info_of("S")["config"]["sealed"], true);
        assert_eq!(cluster.info_of("T.c")["name"], "c");
    }

    #[test]
    #[ignore = "long"]
    fn only_one_of_two_concurrent_creations_with_different_replica_counts_succeeds() {
        let mut cluster = TestCluster::new(3);
        cluster.transit().delay = Duration::from_millis(5);
        for (n, counts) in [[1, 2], [3, 1], [2, 1], [1, 3]].into_iter().enumerate() {
            let name = format!("T{n}");
            let create = |count| {
                (format!("STREAM.CREATE.{name}"), json!({ "name": name, "num_replicas": count }))
            };
            let codes: Vec<u64> =
                at_once(&mut cluster, &counts.map(create)).iter().map(error_code).collect();
            assert!(codes == [0, 10058] || codes == [10058, 0], "{codes:?}");
            let count = counts[usize::from(codes[0] != 0)];
            assert_eq!((cluster.extent(&name)[0], cluster.peers(&name).len()), (0, count));
        }
    }

    #[test]
    #[ignore = "long"]
    fn creating_an_existing_stream_changes_nothing_whichever_server_leads() {
        let config = json!({ "sources": [{ "name": "O", "filter_subject": "o.>" }] });
        let mut cluster = TestCluster::with_stream(config.clone());
        cluster.fill(0..3);
        let (created, group) = (cluster.info_of("S")["created"].take(), cluster.assigned("S").name);
        for server in 0..3 {
            cluster.hand_over("S", server);
            cluster.add_stream(config.clone());
            assert_eq!(
                (&cluster.info_of("S")["created"], &cluster.assigned("S").name),
                (&created, &group)
            );
        }
        assert_eq!(cluster.content("S"), numbers(0..3));
    }
}
