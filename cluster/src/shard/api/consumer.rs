//! The meta leader's handling of requests that create, change and delete consumers.
//!
//! Invariant: a request is checked against the planned assignments, and a rejected request proposes
//! nothing.

use super::departures;
use super::stream::find_peer;
use crate::meta::assignment::{ConsumerAssignment, ProposedConfig, StreamAssignment};
use crate::meta::consumer_request::ConsumerRequest;
use crate::meta::convergence::Asset;
use crate::meta::convergence::asset;
use crate::meta::op::Op;
use crate::meta::planner::{Departure, consumer_replicas};
use crate::shard::meta::context::LeaderContext;
use crate::shard::meta::provisional::leader::{offer_creation, offer_removal};
use crate::shard::meta::reconcile::propose_consumer_change;
use cluster_replication::request::Request;
use jetstream::shard::{Level, PlannedConsumer};
use jetstream_api::command::check_identity;
use jetstream_api::config::ConsumerConfig;
use jetstream_api::error::{ApiError, ErrorKind};
use jetstream_api::level;
use jetstream_api::requests::{CreateConsumerRequest, PauseRequest};
use jetstream_api::responses::PauseResponse;
use jetstream_api::stream::source_names;
use jetstream_api::subjects::{Call, ConsumerCall};
use jetstream_util::time::DateTime;

/// Serves a single request about a consumer of `stream` on the meta leader.
pub(super) struct ConsumerApi<'a> {
    request: &'a Request<'a>,
    stream: &'a str,
}

impl<'a> ConsumerApi<'a> {
    pub(super) fn new(request: &'a Request<'a>, stream: &'a str) -> ConsumerApi<'a> {
        ConsumerApi { request, stream }
    }

    pub(super) fn create(
        &self,
        mut body: CreateConsumerRequest,
        cx: &mut LeaderContext<'_>,
    ) -> Result<(), ApiError> {
        let ConsumerApi { request, stream } = *self;
        let account = &request.account;
        let parent = cx.planned_stream(account, stream)?;
        if body.config.is_internal() {
            check_identity(
                &source_names::identity(parent.created.to_timestamp()),
                &request.message.header,
            )?;
        }

        body.config.record_deliver_account(&request.info);
        let planned = cx.engine.context(cx.now, cx.out).plan_consumer(
            cx.meta.planned(&cx.facts.assignments),
            account,
            body,
        );
        let (name, config) = match planned? {
            PlannedConsumer::There(name) => (name, None),
            PlannedConsumer::Wanted(name, config) => (name, Some(*config)),
        };

        let assignment = match (cx.planned_consumer(account, stream, &name), config) {
            (Ok(old), config) => {
                cx.check_available(&asset(account, stream, Some(&name)))?;
                match config {
                    Some(config) if takes_away_deliveries(&old, &config, cx) => {
                        return Err(ErrorKind::ConsumerNameExist.into());
                    }
                    Some(config) => reconfigure_consumer(&parent, old, config, cx)?,
                    None => old,
                }
            }
            (Err(_), Some(config)) => {
                let found = cx.planned().stream(account, stream);
                if let Some(reason) = found.and_then(|stream| stream.offline_reason()) {
                    return Err(ErrorKind::StreamOfflineReason.with(reason));
                }
                let group = cx.plan_without_loads(|p| p.consumer_group(&parent, &config))?;
                let (client, created) = (request.client.clone(), cx.now.wall.to_date_time());
                ConsumerAssignment::new(client, created, stream, &name, config, group)
            }
            (Err(error), None) => return Err(error),
        };

        let assignment = requested_by(assignment, request);
        let is_new = cx.planned().consumer(account, stream, &name).is_none();
        if !(is_new && offer_creation(&assignment, &parent, cx)) {
            propose_consumer_change(assignment, cx);
        }
        Ok(())
    }

    pub(super) fn delete(
        &self,
        consumer: &str,
        cx: &mut LeaderContext<'_>,
    ) -> Result<(), ApiError> {
        let ConsumerApi { request, stream } = *self;
        let assignment = cx.planned_consumer(&request.account, stream, consumer)?;
        let assignment = requested_by(assignment, request);
        if !offer_removal(&assignment, cx) {
            cx.propose(Op::RemoveConsumer(assignment));
        }
        Ok(())
    }

    pub(super) fn pause(
        &self,
        consumer: &str,
        body: &PauseRequest,
        cx: &mut LeaderContext<'_>,
    ) -> Result<PauseResponse, ApiError> {
        let ConsumerApi { request, stream } = *self;
        let old = cx.planned_consumer(&request.account, stream, consumer)?;
        if let Some(reason) = old.consumer.unsupported() {
            return Err(ErrorKind::ConsumerOfflineReason.with(reason));
        }

        let mut config = old.consumer.config.clone();
        config.pause_until =
            body.pause_until.filter(|until| !until.is_zero()).map(DateTime::to_utc);
        let level = config.required_api_level();
        level::set_required(&mut config.metadata, level);
        let paused = PauseResponse::new(&config, cx.now.wall);

        let new = ConsumerAssignment { consumer: ProposedConfig::new(config), ..old };
        cx.propose(Op::AssignConsumer(new));
        Ok(paused)
    }

    /// Serves `CONSUMER.PEER.REMOVE` and `CONSUMER.PEER.EVACUATE`: replaces `peer` with another
    /// peer of the stream.
    pub(super) fn remove_peer(
        &self,
        consumer: &str,
        peer: &str,
        call: &Call<'_>,
        cx: &mut LeaderContext<'_>,
    ) -> Result<(), ApiError> {
        let ConsumerApi { request, stream } = *self;
        let parent = cx.planned_stream(&request.account, stream)?;
        let old = cx.planned_consumer(&request.account, stream, consumer)?;
        let peer = find_peer(&old.group, peer)?;
        let departure = match call {
            Call::Consumer { call: ConsumerCall::PeerRemove, .. } => {
                departures::of_removed_peer((old.account(), stream), Some(&old.group), peer, cx)?
            }
            _ => Departure::Evacuate,
        };

        let group =
            cx.plan_without_loads(|p| p.replace_consumer_peer(&parent, &old, peer, departure));
        let group = group.map_err(|_| ErrorKind::PeerRemap)?;
        propose_consumer_change(ConsumerAssignment { group, ..old }, cx);
        request.reply_success(call, Ok(()), &mut cx.local());
        Ok(())
    }
}

/// Returns whether an update changes a deliver subject that still has interest. Sourcing consumers
/// are exempt: the former leader of a mirror or source may still be subscribed, and must not block
/// its successor.
fn takes_away_deliveries(
    old: &ConsumerAssignment,
    new: &ConsumerConfig,
    cx: &LeaderContext<'_>,
) -> bool {
    let subject = &old.consumer.config.deliver_subject;
    *subject != new.deliver_subject
        && !new.sourcing
        && cx.out.has_interest(old.account(), subject.as_bytes())
}

/// Adds the request's client, subject and reply subject to the assignment, so that the consumer's
/// leader can answer.
fn requested_by(assignment: ConsumerAssignment, request: &Request<'_>) -> ConsumerAssignment {
    let client = request.client_in_place_of(&assignment.client);
    ConsumerAssignment {
        client,
        subject: request.subject.to_owned(),
        reply: request.reply(),
        ..assignment
    }
}

fn reconfigure_consumer(
    stream: &StreamAssignment,
    mut old: ConsumerAssignment,
    config: ConsumerConfig,
    cx: &mut LeaderContext<'_>,
) -> Result<ConsumerAssignment, ApiError> {
    let replicas = consumer_replicas(&config, &stream.stream.config);
    if replicas != consumer_replicas(&old.consumer.config, &stream.stream.config) {
        old.group =
            cx.plan_without_loads(|p| p.resize_consumer(stream, &old.group, replicas, None))?;
    }
    Ok(ConsumerAssignment { consumer: ProposedConfig::new(config), ..old })
}

/// Assigns a consumer from a backup that a Go server has restored. A repeated request has no
/// effect.
pub(crate) fn assign_restored_consumer(request: ConsumerRequest, cx: &mut LeaderContext<'_>) {
    let asset = request.asset.clone();
    let Ok(stream) = cx.planned_stream(&asset.account, &asset.stream) else { return };
    if cx.planned().has(&asset) {
        return;
    }
    let assignment = request.into_assignment(|config| {
        let group = cx.plan_without_loads(|planner| planner.consumer_group(&stream, config));
        group.map_err(|error| error.to_string())
    });
    match assignment {
        Ok(assignment) => cx.propose(Op::AssignConsumer(assignment)),
        Err(error) => cx.out.log(Level::Warn, &format!("Could not restore {asset}: {error}")),
    }
}

/// Removes a consumer that a Go server has found inactive, unless a newer consumer has taken its
/// name.
pub(crate) fn remove_inactive_consumer(request: &ConsumerRequest, cx: &mut LeaderContext<'_>) {
    let Asset { account, stream, consumer: Some(name) } = &request.asset else { return };
    if let Ok(found) = cx.planned_consumer(account, stream, name)
        && found.created.to_timestamp() == request.created.to_timestamp()
    {
        cx.propose(Op::RemoveConsumer(found));
    }
}

#[cfg(test)]
mod tests {
    use crate::shard::tests::inspection::figures;
    use crate::shard::tests::operator::durable;
    use crate::shard::tests::script::{SECOND, error_code};
    use crate::shard::tests::test_cluster::TestCluster;

    use serde_json::{Value, json};

    #[test]
    fn invalid_request_body_is_reported_before_a_missing_stream_or_consumer() {
        let mut cluster = TestCluster::with_stream(json!({}));
        for (call, body, code) in [
            ("CONSUMER.INFO.S.x", json!({ "a": 1 }), 10038),
            ("CONSUMER.INFO.X.x", json!({ "a": 1 }), 10038),
            ("CONSUMER.PEER.EVACUATE.S.x", json!({ "peer": 1 }), 10025),
            ("CONSUMER.PEER.REMOVE.S.x", json!({ "peer": "s0" }), 10014),
            ("STREAM.PEER.REMOVE.X", json!({ "peer": "" }), 10003),
            ("STREAM.PEER.REMOVE.X", json!({ "peer": "s0" }), 10059),
        ] {
            assert_eq!(error_code(&cluster.call(call, body)), code, "{call}");
        }
    }

    #[test]
    #[ignore = "long"]
    fn concurrent_requests_to_create_the_same_consumer_all_succeed() {
        let mut cluster = TestCluster::with_stream(json!({}));
        let config = durable("c", json!({ "deliver_subject": "d", "deliver_group": "q" }));
        let request =
            ("CONSUMER.CREATE.S.c".to_owned(), json!({ "stream_name": "S", "config": config }));
        for _ in 0..2 {
            assert_eq!(cluster.call_at_once(&vec![request.clone(); 10]), [0; 10]);
        }
        assert_eq!(cluster.settled("S.c"), [0, 1, 2]);
        assert_eq!(
            cluster.meta_shard(0).meta_report(cluster.true_now()).expect("a report").ha_assets,
            3
        );
    }

    #[test]
    fn the_action_of_a_request_decides_between_creating_and_updating_a_consumer() {
        for replicas in [1, 3] {
            let mut cluster = TestCluster::with_stream(json!({ "num_replicas": replicas }));
            for (name, action, field, value, code) in [
                ("c", "create", "description", "first", 0),
                ("c", "create", "description", "first", 0),
                ("c", "create", "description", "second", 10148),
                ("c", "update", "description", "second", 0),
                ("d", "update", "description", "second", 10149),
                ("c", "", "deliver_policy", "new", 10012),
            ] {
                let config = json!({ "name": name, "filter_subject": "s.a", field: value });
                let request = json!({ "stream_name": "S", "config": config, "action": action });
                let response =
                    cluster.call(&format!("CONSUMER.CREATE.S.{name}.s.a"), request.clone());
                assert_eq!(error_code(&response), code, "{request}");
                assert!(
                    code != 0 || (response["name"] == name && response["config"]["name"] == name)
                );
            }
        }
    }

    #[test]
    fn consumer_limits_are_inherited_and_cannot_be_lowered_below_existing_consumers() {
        let limits = |pending: u64, seconds: i64| json!({ "consumer_limits": { "max_ack_pending": pending, "inactive_threshold": seconds * SECOND } });
        let mut cluster = TestCluster::with_stream(limits(20, 100));
        let inherited = cluster.add_consumer(json!({}));
        assert_eq!(
            figures(&inherited["config"], "max_ack_pending inactive_threshold"),
            [20, 100_000_000_000]
        );
        assert_eq!(cluster.consumer_refusal("d", json!({ "max_ack_pending": 21 })), 10121);
        assert_eq!(
            cluster.consumer_refusal("d", json!({ "inactive_threshold": 101 * SECOND })),
            10153
        );
        for (pending, seconds, code, then) in
            [(10, 100, 10069, 20), (20, 50, 10069, 20), (30, 100, 0, 30), (0, 100, 0, 0)]
        {
            assert_eq!(error_code(&cluster.try_update("S", limits(pending, seconds))), code);
            assert_eq!(
                figures(&cluster.edited("S", json!({})), "consumer_limits/max_ack_pending"),
                [then]
            );
        }
    }

    #[test]
    fn ack_floor_of_a_new_ack_none_consumer_is_just_before_its_start_sequence() {
        let mut cluster = TestCluster::with_stream(json!({}));
        cluster.send("s.a", "", "earlier");
        cluster.add_durable("c", json!({ "ack_policy": "none", "deliver_policy": "new" }));
        cluster.seconds(1);
        assert_eq!(cluster.info_of("S.c")["ack_floor"]["stream_seq"], 1);
    }

    #[test]
    fn the_audit_advisory_of_an_update_names_the_client_that_made_it() {
        let mut cluster = TestCluster::with_stream(json!({}));
        cluster.add_durable("c", json!({}));
        cluster.seconds(1);
        let audits = cluster.subscribe(0, "$JS.EVENT.ADVISORY.API");

        cluster.user = Some("editor");
        cluster.edit("S", json!({ "description": "changed" }));
        cluster.add_durable("c", json!({ "description": "changed" }));
        cluster.seconds(1);
        let audits = cluster.take_json(audits);
        assert!(audits.len() >= 2, "{audits:?}");
        for audit in audits {
            assert_eq!(audit["client"]["user"], "editor", "{audit}");
        }
    }

    #[test]
    #[ignore = "long"]
    fn lowering_the_consumer_limit_keeps_existing_consumers() {
        let mut cluster = TestCluster::with_stream(json!({}));
        ["c", "d"].into_iter().for_each(|name| cluster.add_durable(name, json!({})));
        cluster.edit("S", json!({ "max_consumers": 1 }));
        cluster.restart_all(false);
        assert_eq!(cluster.consumer_refusal("e", json!({})), 10026);
        cluster.add_durable("d", json!({ "max_ack_pending": 1_001 }));
        cluster.api(0, "CONSUMER.DELETE.S.d", "");
        cluster.add_durable("c", json!({ "max_ack_pending": 1_001 }));
        assert_eq!(cluster.consumer_refusal("d", json!({})), 10026);
        cluster.edit("S", json!({ "max_consumers": -1 }));
        ["d", "e"].into_iter().for_each(|name| cluster.add_durable(name, json!({})));
        assert_eq!(cluster.info_of("S")["state"]["consumer_count"], 3);
    }

    /// Regression test: each replica checked for subscribers itself, after the change was
    /// committed, and stayed unhealthy.
    #[test]
    fn a_deliver_subject_in_use_is_not_changed() {
        let mut cluster = TestCluster::with_stream(json!({}));
        let listener = cluster.subscribe(1, "old");
        cluster.add_consumer(json!({ "deliver_subject": "old" }));
        assert_eq!(cluster.consumer_refusal("c", json!({ "deliver_subject": "new" })), 10013);
        cluster.converge();
        cluster.unsubscribe(listener);
        assert_eq!(
            cluster.add_consumer(json!({ "deliver_subject": "new" }))["config"]["deliver_subject"],
            "new"
        );
    }

    #[test]
    fn only_one_of_concurrent_work_queue_consumers_with_the_same_subject_is_created() {
        let mut cluster =
            TestCluster::with_stream(json!({ "retention": "workqueue", "num_replicas": 1 }));
        for n in 0..9 {
            let config = json!({ "durable_name": format!("c{n}"), "filter_subject": "s.a", "ack_policy": "explicit" });
            let request = json!({ "stream_name": "S", "config": config }).to_string();
            cluster.publish(
                n % 3,
                &format!("$JS.API.CONSUMER.CREATE.S.c{n}"),
                "nobody",
                "",
                &request,
            );
        }
        cluster.seconds(2);
        assert_eq!(cluster.info_of("S")["state"]["consumer_count"], 1);
        assert_eq!(cluster.call_ok("CONSUMER.NAMES.S", Value::Null)["total"], 1);
    }
}
