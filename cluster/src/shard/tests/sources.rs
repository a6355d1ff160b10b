//! Mirrors and sources, and the consumers that they have on their origins.

use super::script::{SECOND, merged, numbers, text};
use super::test_cluster::TestCluster;
use serde_json::{Value, json};

/// The configurations of `T` as a mirror of `S`, and with `S` as its source.
fn both(origin: Value) -> [Value; 2] {
    let origin = merged(json!({ "name": "S" }), origin);
    [json!({ "name": "T", "mirror": origin }), json!({ "name": "T", "sources": [origin] })]
}

fn consumer_names(cluster: &mut TestCluster) -> Vec<String> {
    cluster.seconds(3);
    serde_json::from_value(cluster.api(cluster.any(), "CONSUMER.NAMES.S", "")["consumers"].take())
        .expect("names")
}

#[test]
#[ignore = "long"]
fn mirrors_and_sources_copy_any_retention_with_or_without_a_user_provided_consumer() {
    for (retention, replicas) in
        [("limits", 3), ("interest", 3), ("workqueue", 3), ("workqueue", 1)]
    {
        for is_provided in [true, false] {
            let provided = json!({ "consumer": { "name": "c", "deliver_subject": "deliver" } });
            for config in both(if is_provided { provided } else { json!({}) }) {
                let mut cluster = TestCluster::with_stream(
                    json!({ "retention": retention, "num_replicas": replicas }),
                );
                let flow = json!({ "deliver_subject": "deliver", "ack_policy": "flow_control", "idle_heartbeat": SECOND });
                cluster.add_consumer(if is_provided { flow } else { json!({}) });
                cluster.fill(0..2);
                cluster.add_stream(config);
                cluster.fill(2..4);
                cluster.seconds(3);
                assert_eq!(cluster.content("T"), numbers(0..4), "{retention} {is_provided}");
                let info = cluster.info_of("T");
                assert!(info["mirror"]["error"].is_null() && info["sources"][0]["error"].is_null());
                let is_needed = retention == "limits" || (retention == "interest" && !is_provided);
                assert!(
                    cluster.content("S").is_empty() != is_needed
                        || retention == "workqueue" && !is_provided
                );
            }
        }
    }
}

/// Regression test: the origin's leader created the mirror's consumer locally, unknown to the other
/// servers. The next leader then dropped messages of an interest stream that no consumer seemed to
/// need.
#[test]
#[ignore = "long"]
fn an_interest_stream_keeps_messages_for_a_mirror_over_changes_of_leader() {
    for config in both(json!({})) {
        let mut cluster = TestCluster::with_stream(json!({ "retention": "interest" }));
        cluster.add_stream(config);
        assert_eq!(consumer_names(&mut cluster).len(), 1);
        for round in 0..3 {
            if round == 2 {
                cluster.restart_all(true)
            } else {
                cluster.step_down("S")
            }
            cluster.fill(round * 3..round * 3 + 3);
            cluster.seconds(30);
            assert_eq!(
                (cluster.content("T"), cluster.content("S")),
                (numbers(0..round * 3 + 3), numbers(0..0))
            );
        }
    }
}

/// Regression test: the origin's leader dropped the consumer silently, which takes the copy 3.5 s
/// to notice.
#[test]
#[ignore = "long"]
fn mirror_or_source_resumes_at_once_when_the_origins_leader_steps_down() {
    for config in both(json!({})) {
        let mut cluster = TestCluster::with_stream(json!({}));
        cluster.add_stream(config);
        cluster.seconds(3);
        cluster.fill(0..2);
        cluster.step_down("S");
        cluster.fill(2..4);
        assert_eq!(cluster.info_of("T")["state"]["messages"], 4);
        assert_eq!(cluster.content("T"), numbers(0..4));
    }
}

#[test]
#[ignore = "long"]
fn a_source_starts_over_with_a_recreated_work_queue() {
    let mut cluster = TestCluster::with_stream(json!({ "retention": "workqueue" }));
    cluster.add_stream(json!({ "name": "T", "sources": [{ "name": "S" }] }));
    cluster.fill(0..5);
    assert_eq!(cluster.content("T"), numbers(0..5));
    cluster.api(0, "STREAM.DELETE.S", "");
    cluster.add_stream(json!({ "retention": "workqueue" }));
    cluster.fill(5..7);
    cluster.seconds(30);
    assert_eq!((cluster.content("T"), cluster.content("S")), (numbers(0..7), numbers(0..0)));
}

#[test]
#[ignore = "long"]
fn the_consumer_on_a_work_queue_is_deleted_with_its_mirror_or_source() {
    for (config, removal) in
        both(json!({})).into_iter().zip([json!({ "mirror": null }), json!({ "sources": null })])
    {
        for is_deleted in [true, false] {
            let mut cluster = TestCluster::with_stream(json!({ "retention": "workqueue" }));
            cluster.add_stream(config.clone());
            assert_eq!(consumer_names(&mut cluster).len(), 1);
            if is_deleted {
                drop(cluster.api(0, "STREAM.DELETE.T", ""))
            } else {
                cluster.edit("T", removal.clone())
            }
            assert_eq!(consumer_names(&mut cluster).len(), 0, "{config} {is_deleted}");
        }
    }
}

#[test]
#[ignore = "long"]
fn removing_a_source_deletes_its_consumer_on_the_origin_unless_the_user_provided_it() {
    let mut cluster = TestCluster::with_stream(json!({ "retention": "workqueue" }));
    cluster.add_stream(json!({ "name": "T", "sources": [{ "name": "S" }] }));
    let first = consumer_names(&mut cluster);
    cluster.edit("T", json!({ "sources": [{ "name": "S", "filter_subject": "s.a" }, { "name": "S", "filter_subject": "s.b" }] }));
    let second = consumer_names(&mut cluster);
    assert!(second.len() == 2 && !second.contains(&first[0]), "{first:?} {second:?}");
    cluster.add_consumer(json!({ "deliver_subject": "deliver", "ack_policy": "flow_control", "idle_heartbeat": SECOND }));
    cluster.edit("T", json!({ "sources": [{ "name": "S", "consumer": { "name": "c", "deliver_subject": "deliver" } }] }));
    cluster.api(0, "STREAM.DELETE.T", "");
    assert_eq!(consumer_names(&mut cluster), ["c"]);
}

#[test]
#[ignore = "long"]
fn mirror_or_source_keeps_copying_through_retention_changes_of_its_origin() {
    for config in both(json!({})) {
        let mut cluster = TestCluster::with_stream(json!({}));
        cluster.add_stream(config);
        cluster.seconds(3);
        for (round, retention) in ["interest", "limits", "interest"].into_iter().enumerate() {
            cluster.edit("S", json!({ "retention": retention }));
            cluster.fill(round * 4..round * 4 + 2);
            assert_eq!(consumer_names(&mut cluster).len(), 1, "{round}");
            cluster.step_down("T");
            cluster.fill(round * 4 + 2..round * 4 + 4);
            cluster.seconds(8);
            assert_eq!(cluster.content("T"), numbers(0..round * 4 + 4));
            assert_eq!(cluster.content("S").is_empty(), retention == "interest", "{round}");
        }
    }
}

#[test]
#[ignore = "long"]
fn a_source_misses_no_message_when_an_update_changes_the_name_of_its_consumer() {
    for retention in ["interest", "workqueue"] {
        let own = json!({ "name": "S" });
        let far = json!({ "name": "S", "external": { "api": "far.API" } });
        let mut cluster = TestCluster::with_stream(json!({ "retention": retention }));
        cluster.add_stream(json!({ "name": "T", "sources": [own] }));
        cluster.seconds(3);
        for (round, sources) in [json!([own, far]), json!([own])].into_iter().enumerate() {
            cluster.update("T", json!({ "sources": sources }));
            cluster.fill(round * 3..round * 3 + 3);
            cluster.seconds(5);
            assert_eq!(consumer_names(&mut cluster).len(), 1, "{retention} {round}");
            assert_eq!(cluster.content("T"), numbers(0..round * 3 + 3));
            assert_eq!(cluster.content("S"), numbers(0..0));
        }
    }
}

#[test]
#[ignore = "long"]
fn source_added_again_after_a_leader_change_does_not_copy_purged_messages_again() {
    let mut cluster = TestCluster::with_stream(json!({}));
    cluster.fill(0..2);
    let sources = json!([{ "name": "S" }]);
    cluster.add_stream(json!({ "name": "T", "retention": "workqueue", "sources": sources }));
    cluster.seconds(3);
    cluster.call_ok("STREAM.PURGE.T", Value::Null);
    cluster.edit("T", json!({ "sources": null }));
    cluster.step_down("T");
    cluster.fill(2..3);
    cluster.edit("T", json!({ "sources": sources }));
    cluster.seconds(5);
    assert_eq!(cluster.content("T"), numbers(2..3));
}

#[test]
#[ignore = "long"]
fn a_wider_source_filter_does_not_recopy_messages_that_another_consumer_retains() {
    for retention in ["interest", "workqueue"] {
        let mut cluster = TestCluster::with_stream(json!({ "retention": retention }));
        cluster.add_consumer(json!({}));
        cluster.fill(0..2);
        cluster.add_stream(both(json!({ "filter_subject": "s.a" }))[1].clone());
        cluster.seconds(5);
        cluster.edit("T", json!({ "sources": [{ "name": "S" }] }));
        cluster.seconds(3);
        cluster.send("s.b", "", "2");
        cluster.seconds(5);
        assert_eq!(cluster.content("T"), numbers(0..3), "{retention}");
    }
}

#[test]
#[ignore = "long"]
fn mirror_consumer_is_exempt_from_max_consumers_and_work_queue_filter_checks() {
    let filtered = json!({ "subject_transforms": [{ "src": "s.a" }, { "src": "s.b" }] });
    for (origin, filters) in [(json!({}), &[""][..]), (filtered, &["s.a", "s.b"])] {
        let mut cluster = TestCluster::with_stream(
            json!({ "retention": "workqueue", "max_consumers": filters.len() }),
        );
        cluster.add_stream(both(origin)[0].clone());
        assert_eq!(consumer_names(&mut cluster).len(), 1);
        for (n, filter) in filters.iter().enumerate() {
            cluster.add_durable(&format!("c{n}"), json!({ "filter_subject": filter }));
        }
        assert_eq!(cluster.consumer_refusal("more", json!({ "filter_subject": "s.c" })), 10026);
    }
}

#[test]
#[ignore = "long"]
fn a_filtered_source_leaves_other_messages_and_schedules_in_a_work_queue() {
    for replicas in [1, 3] {
        let config = json!({ "retention": "workqueue", "allow_msg_schedules": true, "num_replicas": replicas });
        let mut cluster = TestCluster::with_stream(config);
        let schedule = |cluster: &TestCluster, seconds| {
            let at = cluster.now.saturating_add(std::time::Duration::from_secs(seconds));
            format!("Nats-Schedule: @at {at}\r\nNats-Schedule-Target: s.target")
        };
        let (soon, never) = (schedule(&cluster, 2), schedule(&cluster, 3_600));
        cluster.send_all(&[
            ("s.target", "", "0"),
            ("s.other", "", "other"),
            ("s.keep", &never, "later"),
            ("s.fire", &soon, "1"),
        ]);
        cluster.seconds(3);
        cluster.add_stream(
            json!({ "name": "T", "sources": [{ "name": "S", "filter_subject": "s.target" }] }),
        );
        cluster.seconds(4);
        assert_eq!(cluster.content("T"), numbers(0..2));
        assert_eq!(cluster.content("S"), ["other", "later"]);
    }
}

#[test]
#[ignore = "long"]
fn a_copy_with_opt_start_time_does_not_fetch_purged_messages_again_after_a_restart() {
    for config in both(json!({ "opt_start_time": "2020-01-01T00:00:00Z" })) {
        let mut cluster = TestCluster::with_stream(json!({}));
        cluster.add_stream(config);
        cluster.fill(0..10);
        assert_eq!(cluster.content("T"), numbers(0..10));
        cluster.api(0, "STREAM.PURGE.T", "");
        cluster.restart_all(false);
        cluster.fill(10..11);
        cluster.seconds(5);
        assert_eq!(cluster.content("T"), ["10"]);
    }
}

#[test]
fn two_streams_source_each_others_subjects() {
    let mut cluster = TestCluster::with_stream(json!({}));
    cluster.add_stream(json!({ "name": "T", "subjects": ["t.>"], "sources": [{ "name": "S", "filter_subject": "s.>" }] }));
    cluster.edit("S", json!({ "sources": [{ "name": "T", "filter_subject": "t.>" }] }));
    cluster.send("s.a", "", "0");
    cluster.send("t.a", "", "1");
    assert_eq!((cluster.content("S"), cluster.content("T")), (numbers(0..2), numbers(0..2)));
}

#[test]
#[ignore = "long"]
fn a_message_ttl_is_copied_and_applies_only_in_streams_that_allow_ttls() {
    for allows in [true, false] {
        for config in both(json!({})) {
            let mut cluster = TestCluster::with_stream(json!({ "allow_msg_ttl": true }));
            cluster.add_stream(merged(config, json!({ "allow_msg_ttl": allows })));
            cluster.send("s.a", "Nats-TTL: 4s", "0");
            assert!(cluster.header_of("T", 1).contains("Nats-TTL: 4s"));
            cluster.seconds(4);
            assert_eq!(cluster.content("T").is_empty(), allows);
        }
    }
}

#[test]
#[ignore = "long"]
fn a_source_waits_at_discard_new_per_subject_and_skips_duplicate_message_ids() {
    let mut cluster = TestCluster::with_stream(json!({ "duplicate_window": SECOND / 10 }));
    cluster.add_stream(json!({
        "name": "T", "sources": [{ "name": "S" }], "storage": "memory", "duplicate_window": 100 * SECOND,
        "max_msgs_per_subject": 1, "discard": "new", "discard_new_per_subject": true,
    }));
    cluster.fill(0..2);
    assert_eq!(cluster.content("T"), ["0"]);
    cluster.api(0, "STREAM.PURGE.T", "");
    cluster.seconds(5);
    for (subject, id, body) in
        [("s.b", "same", "2"), ("s.c", "same", "duplicate"), ("s.d", "other", "3")]
    {
        assert!(cluster.send(subject, &format!("Nats-Msg-Id: {id}"), body)["duplicate"].is_null());
    }
    assert_eq!(cluster.content("T"), numbers(1..4));
}

#[test]
#[ignore = "long"]
fn a_healthy_source_keeps_its_consumer_and_ignores_repeated_deliveries() {
    let mut cluster = TestCluster::with_stream(json!({}));
    let (requests, deliveries) = (
        cluster.subscribe_as_system(0, "$JS.API.CONSUMER.CREATE.>"),
        cluster.subscribe(0, "$JS.S.>"),
    );
    cluster.add_stream(json!({ "name": "T", "sources": [{ "name": "S" }] }));
    cluster.fill(0..5);
    let (to, third) = cluster
        .take_routed(deliveries)
        .into_iter()
        .find(|(_, message)| message.payload == "2")
        .expect("a delivery");
    // Change the meta leader and restart a server, because both events trigger a search for
    // orphans.
    let other = (0..3)
        .find(|server| ![cluster.leading("S"), cluster.leading("T")].contains(server))
        .expect("a third server");
    cluster.hand_over("", other);
    cluster.stop(other);
    cluster.start(other);
    cluster.seconds(30);
    cluster.publish(0, &to, &text(&third.reply), "", "2");
    cluster.fill(5..6);
    assert_eq!((cluster.content("T"), cluster.take(requests).len()), (numbers(0..6), 1));
}

#[test]
#[ignore = "long"]
fn step_down_with_messages_in_flight_causes_no_loss_or_duplicates_in_a_copy() {
    for config in both(json!({ "filter_subject": "s.a" })) {
        let mut cluster = TestCluster::with_stream(json!({}));
        cluster.add_stream(config);
        cluster.transit().delay = std::time::Duration::from_millis(6);
        for round in 0..6 {
            cluster.converge();
            for n in round * 4..round * 4 + 4 {
                // A mirror proposes a gap for each message that its filter skips.
                cluster.publish(0, "s.other", "", "", "x");
                cluster.publish(0, "s.a", "", "", &n.to_string());
            }
            cluster.run_for(std::time::Duration::from_millis(3 * round as u64));
            cluster.step_down("T");
            cluster.seconds(3);
        }
        assert_eq!(cluster.content("T"), numbers(0..24));
    }
}

#[test]
#[ignore = "long"]
fn a_mirror_skips_a_huge_gap_with_one_entry() {
    let mut cluster = TestCluster::with_stream(json!({}));
    cluster.add_stream(json!({ "name": "T", "mirror": { "name": "S" } }));
    cluster.fill(0..1);
    cluster.api(0, "STREAM.PURGE.S", r#"{"seq":100000001}"#);
    cluster.fill(1..2);
    assert_eq!(cluster.extent("T"), [2, 1, 100_000_001]);
    cluster.restart_all(true);
    assert_eq!(cluster.extent("T"), [2, 1, 100_000_001]);
}

/// Regression test: the next leader restarted its count of deliveries. The source skipped the
/// deliveries until the new count had reached the old count, and then acknowledged them all.
#[test]
#[ignore = "long"]
fn a_source_of_a_work_queue_misses_nothing_when_its_consumer_changes_leader_or_is_reset() {
    for is_reset in [false, true] {
        let mut cluster = TestCluster::with_stream(json!({ "retention": "workqueue" }));
        cluster.add_stream(json!({ "name": "T", "sources": [{ "name": "S" }] }));
        cluster.fill(0..3);
        let consumer = format!("S.{}", consumer_names(&mut cluster)[0]);
        let call = if is_reset { "RESET" } else { "LEADER.STEPDOWN" };
        cluster.api(0, &format!("CONSUMER.{call}.{consumer}"), "");
        cluster.fill(3..10);
        cluster.seconds(5);
        assert_eq!((cluster.content("T"), cluster.content("S")), (numbers(0..10), numbers(0..0)));
    }
}

#[test]
#[ignore = "long"]
fn source_retries_if_its_origin_cannot_read_the_block_for_its_start_time() {
    let mut cluster =
        TestCluster::with_stream(json!({ "retention": "workqueue", "num_replicas": 1 }));
    cluster.fill(0..2);
    cluster.add_stream(json!({ "name": "T", "sources": [{ "name": "S", "opt_start_seq": 99 }] }));
    // Wait until the block is evicted from the cache.
    cluster.seconds(30);

    let host = cluster.leader_of("S");
    cluster.synced_disk(host).deny("/js/A/streams/S/msgs/1.blk");
    let earlier = json!({ "name": "S", "opt_start_time": "2020-01-01T00:00:00Z" });
    cluster.update("T", json!({ "sources": [earlier] }));
    cluster.seconds(2);
    cluster.disk(host).end_outage();
    cluster.seconds(30);
    assert_eq!(cluster.content("T"), numbers(0..2), "{}", cluster.log());
}

/// Regression test: the durable consumer continued after the messages that the copy had
/// acknowledged before it lost them.
#[test]
#[ignore = "long"]
fn restarted_memory_mirror_or_source_copies_its_origins_remaining_messages_again() {
    for (retention, replicas) in [("limits", 3), ("interest", 3), ("interest", 1), ("workqueue", 3)]
    {
        for config in both(json!({})) {
            let mut cluster = TestCluster::with_stream(json!({ "retention": retention }));
            cluster.add_consumer(json!({}));
            cluster.fill(0..3);
            let config = merged(config, json!({ "storage": "memory", "num_replicas": replicas }));
            cluster.add_stream(config.clone());
            cluster.seconds(5);

            cluster.restart_all(false);
            cluster.fill(3..4);
            cluster.seconds(30);
            assert_eq!(cluster.content("T"), numbers(0..4), "{retention} {config}");
        }
    }
}

/// Returns a cluster whose stream `S` has limits retention, and the connected copy `T`.
fn with_copy(origin: Value, copy: Value) -> TestCluster {
    let mut cluster = TestCluster::with_stream(origin);
    cluster.add_stream(copy);
    cluster.fill(0..1);
    assert_eq!(cluster.content("T"), numbers(0..1));
    cluster
}

/// The copy cannot request its durable consumer, so only the log tells the next leader of the copy.
#[test]
#[ignore = "long"]
fn the_next_leader_keeps_messages_for_a_copy_after_a_change_to_interest() {
    for (config, storage) in both(json!({})).into_iter().zip(["file", "memory"]) {
        for changes_first in [true, false] {
            let mut cluster = with_copy(json!({ "storage": storage }), config.clone());
            cluster.drop_messages("CONSUMER.CREATE", None);
            if changes_first {
                cluster.edit("S", json!({ "retention": "interest" }));
            }
            cluster.step_down("S");
            if !changes_first {
                cluster.edit("S", json!({ "retention": "interest" }));
            }
            cluster.fill(1..5);
            cluster.seconds(5);
            assert_eq!(cluster.content("T"), numbers(0..1), "the copy is cut off");

            cluster.drop_nothing();
            cluster.seconds(20);
            assert_eq!(cluster.content("T"), numbers(0..5), "{config} {changes_first}");
            assert_eq!(cluster.content("S"), numbers(0..0), "{config} {changes_first}");
        }
    }
}

#[test]
#[ignore = "long"]
fn an_interest_stream_waits_five_minutes_for_a_copy_even_after_a_power_loss() {
    let [config, _] = both(json!({}));
    let mut cluster = with_copy(json!({}), config);
    cluster.drop_messages("CONSUMER.CREATE", None);
    cluster.edit("S", json!({ "retention": "interest" }));
    cluster.restart_all(true);
    cluster.fill(1..3);
    cluster.seconds(240);
    assert_eq!(cluster.content("S"), numbers(0..3));
    cluster.seconds(70);
    assert_eq!(cluster.content("S"), numbers(0..0));

    cluster.step_down("S");
    cluster.fill(3..4);
    assert_eq!(cluster.content("S"), numbers(0..0), "the next leader does not wait again");
}

#[test]
#[ignore = "long"]
fn a_deleted_copy_holds_no_messages_of_an_interest_stream() {
    let [config, _] = both(json!({}));
    let mut cluster = with_copy(json!({}), config);
    cluster.api(0, "STREAM.DELETE.T", "");
    cluster.seconds(30);
    cluster.step_down("S");
    cluster.edit("S", json!({ "retention": "interest" }));
    cluster.fill(1..2);
    cluster.seconds(2);
    assert_eq!(cluster.content("S"), numbers(0..0));
}

#[test]
#[ignore = "long"]
fn a_copy_that_was_deleted_just_before_an_election_holds_messages_for_half_a_minute() {
    let [config, _] = both(json!({}));
    let mut cluster = with_copy(json!({}), config);
    cluster.api(0, "STREAM.DELETE.T", "");
    cluster.step_down("S");
    cluster.edit("S", json!({ "retention": "interest" }));
    cluster.fill(1..2);
    cluster.seconds(32);
    assert_eq!(cluster.content("S"), numbers(0..0));
}

#[test]
#[ignore = "long"]
fn a_promoted_mirror_keeps_the_messages_before_a_copied_rollup_after_a_scale_down() {
    let [config, _] = both(json!({}));
    let mut cluster = with_copy(json!({ "allow_rollup_hdrs": true }), config);
    cluster.send("s.a", "Nats-Rollup: all", "1");
    assert_eq!(cluster.content("T"), numbers(0..2));
    cluster.edit("T", json!({ "mirror": null, "subjects": ["t"], "allow_rollup_hdrs": true }));
    cluster.edit("T", json!({ "num_replicas": 1 }));
    cluster.seconds(10);
    cluster.restart_all(false);
    assert_eq!(cluster.content("T"), numbers(0..2));
}
