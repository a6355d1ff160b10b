use crate::shard::tests::large_streams::crowded;
use crate::shard::tests::scaling::{half_consumed, replicas};
use crate::shard::tests::script::{SECOND, error_code, numbers};
use crate::shard::tests::test_cluster::TestCluster;
use cluster_replication::settings::Settings;
use jetstream_disk::Disk;
use serde_json::{Value, json};
use std::time::Duration;

/// Scales a stream under load, and cuts the power of its leader or of all servers after `steps`
/// steps. Returns whether the change was still in progress at that time.
fn scale_with_power_loss((from, to): (usize, usize), steps: u64, hits_all: bool) -> bool {
    let cluster = TestCluster::with(3, Settings::default(), steps << 8);
    let mut cluster = half_consumed(cluster, replicas(from), json!({}));
    let (leader, acks) = (cluster.leading("S"), cluster.subscribe(0, "acks.*"));
    cluster.transit().delay = Duration::from_millis(4);
    cluster.transit().job_time = (0..3).map(|server| (server, Duration::from_millis(4))).collect();
    cluster.begin_edit(replicas(to));
    for step in 0..steps {
        cluster.publish(0, "s.a", &format!("acks.{step}"), "", &format!("step {step}"));
        cluster.run_for(Duration::from_millis(12));
    }
    let is_under_way = cluster.assigned("S").desired.is_some();
    let victims = if hits_all { 0..3 } else { leader..leader + 1 };
    victims.clone().for_each(|server| cluster.kill(server, true));
    cluster.seconds(3);
    victims.for_each(|server| cluster.start(server));
    cluster.converge();
    cluster.fill(10..11);
    cluster.content("S");
    let stored = cluster.common_content("S").expect("equal replicas");
    let case = format!("{from} to {to} after {steps} steps, all: {hits_all}");
    for (reply, ack) in cluster.take_routed(acks) {
        let ack: Value = serde_json::from_slice(&ack.payload).expect("JSON");
        if let Some(sequence) = ack["seq"].as_u64()
            && error_code(&ack) == 0
        {
            assert_eq!(stored.get(&sequence), Some(&reply.replace("acks.", "step ")), "{case}");
        }
    }
    cluster.leading("S.c");
    assert_eq!(cluster.consume("c", 6), numbers(4..10), "{case}\n{}", cluster.log());
    is_under_way
}

/// Regression test: a server that lost power just as it became the only replica mistook its last
/// log for an orphan, and deleted the log during replay. `SCALING_STRIDE=1` tests every step.
#[test]
#[ignore = "long"]
fn power_loss_at_any_step_of_scaling_loses_no_acknowledged_data() {
    let stride =
        std::env::var("SCALING_STRIDE").map_or(5, |steps| steps.parse().expect("a number"));
    for change in [(3, 1), (1, 3)] {
        let (mut interrupted, mut late) = (0, 0);
        // The last runs lose power just after the change has ended.
        for steps in (1..200).step_by(stride) {
            let is_under_way = scale_with_power_loss(change, steps, steps % 2 == 0);
            interrupted += u32::from(is_under_way);
            late += u32::from(!is_under_way && interrupted > 0);
            if late == 4 {
                break;
            }
        }
        assert!(interrupted > 5 && late == 4, "{change:?}: {interrupted} {late}");
    }
}

#[test]
#[ignore = "long"]
fn an_unreplicated_stream_accepts_messages_only_after_all_its_consumers_are_open() {
    let mut cluster = crowded(1);
    cluster.restart_all(false);
    assert_eq!(cluster.send("s.69", "", "again")["seq"], 2);
    assert_eq!(cluster.consume("c69", 2), ["for the last", "again"]);
}

/// Regression test: a source's consumer releases its acknowledged messages when it is opened, and
/// did so before the other consumer was open.
#[test]
#[ignore = "long"]
fn interest_stream_keeps_messages_at_startup_until_all_consumers_are_open() {
    let mut cluster =
        TestCluster::with_stream(json!({ "num_replicas": 1, "retention": "interest" }));
    cluster.add_consumer(json!({ "name": "z", "durable_name": "z" }));
    cluster.add_stream(json!({ "name": "COPY", "num_replicas": 1, "sources": [{ "name": "S" }] }));
    cluster.seconds(3);
    cluster.fill(0..3);
    cluster.seconds(10);
    assert_eq!(cluster.content("COPY").len(), 3);
    cluster.restart_all(false);
    assert_eq!(cluster.consume("z", 3).len(), 3);
}

#[test]
#[ignore = "long"]
fn a_restarted_server_applies_the_creations_updates_and_deletions_that_it_missed() {
    for by_snapshot in [false, true] {
        let mut cluster = TestCluster::with_stream(json!({}));
        cluster.add_stream(json!({ "name": "T", "subjects": ["t"] }));
        cluster.send_all(&[("t", "", "old"); 5]);
        ["c", "gone", "again"].into_iter().for_each(|name| cluster.add_durable(name, json!({})));
        cluster.add_durable("push", json!({ "deliver_subject": "before" }));
        cluster.fill(0..3);
        assert_eq!((cluster.consume("c", 1).len(), cluster.consume("again", 3).len()), (1, 3));
        let away = (cluster.leading("") + 1) % 3;
        cluster.stop(away);
        cluster.seconds(6);
        cluster.edit("S", json!({ "description": "updated" }));
        for call in ["STREAM.DELETE.T", "CONSUMER.DELETE.S.gone", "CONSUMER.DELETE.S.again"] {
            cluster.api(cluster.any(), call, "");
        }
        cluster.add_stream(json!({ "name": "T", "subjects": ["u"] }));
        cluster.send("u", "", "new");
        ["again", "new"].into_iter().for_each(|name| cluster.add_durable(name, json!({})));
        cluster.add_durable("push", json!({ "deliver_subject": "after" }));
        let inboxes = ["before", "after"].map(|subject| cluster.subscribe(cluster.any(), subject));
        if by_snapshot {
            cluster.outdate_log("");
        }
        cluster.start(away);
        cluster.converge();
        assert_eq!(
            (cluster.content("S"), cluster.content("T")),
            (numbers(0..3), vec!["new".to_owned()])
        );
        assert_eq!(cluster.stored_logs(away), cluster.stored_logs((away + 1) % 3));
        let member = cluster.running(away);
        let entry = member.engine().hosted("A", "S").and_then(|id| member.engine().entry(id));
        let consumers = entry.expect("a replica").consumers().public();
        let names: Vec<&str> = consumers.map(|consumer| consumer.name()).collect();
        assert_eq!(names, ["again", "c", "new", "push"]);
        ["S.c", "S.again", "S.push"].into_iter().for_each(|name| cluster.hand_over(name, away));
        assert_eq!(
            (cluster.consume("c", 3), cluster.consume("again", 3)),
            (numbers(1..3), numbers(0..3))
        );
        assert_eq!(inboxes.map(|inbox| cluster.take(inbox).is_empty()), [true, false]);
    }
}

#[test]
#[ignore = "long"]
fn meta_log_replay_opens_only_the_latest_version_of_a_recreated_stream() {
    let mut cluster = TestCluster::with_stream(json!({}));
    ["c", "d"].into_iter().for_each(|name| cluster.add_durable(name, json!({})));
    // The snapshot has the first stream; all later changes are only in the log.
    cluster.seconds(3);
    cluster.api(0, "CONSUMER.DELETE.S.d", "");
    cluster.try_update("S", json!({ "num_replicas": 1 }));
    for config in [json!({}), json!({ "num_replicas": 1, "subjects": ["s.a"] })] {
        cluster.api(0, "STREAM.DELETE.S", "");
        cluster.add_stream(config);
    }
    cluster.add_consumer(json!({}));
    let config = cluster.info_of("S")["config"].take();
    cluster.restart_all(true);
    cluster.converge();
    assert_eq!(cluster.info_of("S")["config"], config);
    assert_eq!(cluster.api(0, "CONSUMER.NAMES.S", "")["consumers"], json!(["c"]));
    assert!((0..3).all(|server| cluster.stored_logs(server).is_empty()));
}

/// Regression test: the consumer's state was saved before the last step of the scale-down, so later
/// acknowledgements were only in the log.
#[test]
#[ignore = "long"]
fn a_crash_while_a_consumer_scales_down_undoes_no_acknowledgement() {
    for (power, rounds) in [(false, 0), (true, 0), (true, 1), (true, 2), (true, 3), (true, 4)] {
        let mut cluster = TestCluster::with_stream(json!({}));
        cluster.add_consumer(json!({ "ack_wait": 5 * SECOND }));
        cluster.fill(0..12);
        let host = cluster.leading("S.c");
        cluster.make_meta_leader((host + 1) % 3);
        let group = |cluster: &TestCluster| {
            cluster.assignments().consumer("A", "S", "c").expect("a consumer").group.clone()
        };
        cluster.transit().delay = Duration::from_millis(5);
        cluster.update("S.c", json!({ "num_replicas": 1 }));
        cluster.run_until(|cluster| group(cluster).peers.len() == 1);
        cluster.mute(&["ASSIGNMENT.RECONCILE"]);
        cluster.transit().delay = Duration::ZERO;
        cluster.seconds(1);
        assert!(group(&cluster).desired.is_some());
        assert_eq!(cluster.consume("c", 10), numbers(0..10));
        cluster.mute(&[]);
        cluster.run_until(|cluster| group(cluster).desired.is_none());
        (0..rounds).for_each(|_| _ = cluster.run_round());
        cluster.kill(host, power);
        cluster.start(host);
        cluster.seconds(12);
        assert_eq!(cluster.consume("c", 12), numbers(10..12), "{power} {rounds}");
        assert!(cluster.group_id(host, "S.c").is_none());
    }
}

#[test]
#[ignore = "long"]
fn a_replica_that_could_not_be_created_is_tried_again() {
    let mut cluster = TestCluster::with_stream(json!({ "num_replicas": 2 }));
    cluster.fill(0..3);
    let full = (0..3).find(|server| !cluster.hosts("S").contains(server)).expect("a third server");
    cluster.seconds(10);
    // A file blocks the creation of the replica's directory.
    let dir = cluster.running(full).engine().files().stream_dir("A", "S");
    cluster.disk(full).create_dir_all(dir.parent().expect("a parent")).expect("room");
    cluster.disk(full).write_atomic(&dir, b"", jetstream_disk::Durability::Lazy).expect("room");
    cluster.begin_edit(json!({ "num_replicas": 3 }));
    cluster.seconds(3);
    assert!(cluster.log().contains("could not run stream"), "{}", cluster.log());
    cluster.disk(full).remove_file(&dir).expect("the file");
    cluster.converge();
    assert_eq!((cluster.hosts("S").len(), cluster.content("S").len()), (3, 3));
}

#[test]
fn record_of_a_retired_log_is_dropped_when_its_consumer_is_deleted() {
    let mut cluster = TestCluster::with_stream(json!({}));
    cluster.add_consumer(json!({}));
    cluster.seconds(1);
    cluster.inside(0, "S", |state, cx| {
        let stream = cx.engine.hosted("A", "S").expect("a stream");
        let id = cx.engine.hosted_consumer(stream, "c").expect("a consumer");
        state.hosting.retired_logs.insert(id, "C-R3F-retired".to_owned());
    });
    let remembered = |cluster: &mut TestCluster| {
        cluster.seconds(1);
        cluster.inside(0, "S", |state, _| state.hosting.retired_logs.len())
    };
    assert_eq!(remembered(&mut cluster), 1);

    cluster.api(0, "CONSUMER.DELETE.S.c", "");
    assert_eq!(remembered(&mut cluster), 0);
}
