//! The API in a cluster: what the meta leader accepts and refuses, also while earlier requests are in flight.

use super::inspection::figures;
use super::script::{SECOND, error_code, numbers, text};
use super::test_cluster::{Profile, TestCluster};
use crate::meta::placement::Rules;
use crate::shard::Settings;
use serde_json::{Value, json};
use std::time::Duration;

fn consumer(name: &str, mut config: Value) -> Value {
    (config["durable_name"], config["ack_policy"]) = (json!(name), json!("explicit"));
    json!({ "stream_name": "S", "config": config })
}

/// Sends requests at the same moment, each from another server than the one before; returns the replies in their
/// order, null where none came.
fn at_once(cluster: &mut TestCluster, requests: &[(String, Value)]) -> Vec<Value> {
    let prefix = format!("at.{}", cluster.now.nanos());
    let running: Vec<usize> =
        (0..cluster.servers()).filter(|server| cluster.runs(*server)).collect();
    let inbox = cluster.subscribe(running[0], &format!("{prefix}.*"));
    for (n, (call, body)) in requests.iter().enumerate() {
        let body = if body.is_null() { String::new() } else { body.to_string() };
        cluster.publish(
            running[n % running.len()],
            &format!("$JS.API.{call}"),
            &format!("{prefix}.{n}"),
            "",
            &body,
        );
    }
    cluster.seconds(2);
    let mut responses = vec![Value::Null; requests.len()];
    for (to, response) in cluster.take_routed(inbox) {
        let n: usize = to[prefix.len() + 1..].parse().expect("a number");
        assert!(responses[n].is_null(), "{:?} is answered twice", requests[n]);
        responses[n] = serde_json::from_slice(&response.payload).expect("JSON");
    }
    responses
}

#[test]
fn the_meta_leader_refuses_what_a_single_server_refuses_and_assigns_nothing() {
    let mut cluster = TestCluster::with_stream(json!({ "retention": "workqueue" }));
    cluster.add_consumer(json!({ "filter_subject": "s.a" }));
    let per_subject = json!({ "name": "T", "discard_new_per_subject": true, "num_replicas": 3 });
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
    assert!((0..3).all(|server| cluster.meta_of(server).meta.assignments().counts("A") == (1, 1)));
    let of_system = cluster.administer("STREAM.CREATE.T", r#"{"name":"T"}"#);
    assert_eq!(of_system.iter().map(error_code).collect::<Vec<_>>(), [10039]);
}

#[test]
fn a_negative_offset_is_the_first_page() {
    let mut cluster = TestCluster::with_stream(json!({}));
    cluster.add_consumer(json!({}));
    cluster.fill(0..1);
    for (call, body, list) in [
        ("STREAM.NAMES", json!({ "offset": -1 }), "/streams/0"),
        ("STREAM.LIST", json!({ "offset": -1 }), "/streams/0"),
        ("STREAM.INFO.S", json!({ "offset": -1, "subjects_filter": ">" }), "/state/subjects/s.a"),
        ("CONSUMER.NAMES.S", json!({ "offset": -1 }), "/consumers/0"),
        ("CONSUMER.LIST.S", json!({ "offset": -1 }), "/consumers/0"),
    ] {
        let page = cluster.call(call, body.clone());
        assert!(
            page["offset"] == 0 && page["total"] == 1 && page.pointer(list).is_some(),
            "{page}"
        );
    }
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
            let response = cluster.call(&format!("CONSUMER.CREATE.S.{name}.s.a"), request.clone());
            assert_eq!(error_code(&response), code, "{request}");
            assert!(code != 0 || (response["name"] == name && response["config"]["name"] == name));
        }
    }
}

#[test]
fn consumers_inherit_the_limits_of_their_stream_which_cannot_fall_below_them() {
    let limits = |pending: u64, seconds: i64| json!({ "consumer_limits": { "max_ack_pending": pending, "inactive_threshold": seconds * SECOND } });
    let mut cluster = TestCluster::with_stream(limits(20, 100));
    let inherited = cluster.add_consumer(json!({}));
    assert_eq!(
        figures(&inherited["config"], "max_ack_pending inactive_threshold"),
        [20, 100_000_000_000]
    );
    assert_eq!(cluster.consumer_refusal("d", json!({ "max_ack_pending": 21 })), 10121);
    assert_eq!(cluster.consumer_refusal("d", json!({ "inactive_threshold": 101 * SECOND })), 10153);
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
fn a_lowered_limit_of_consumers_keeps_those_that_exist() {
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

#[test]
fn requests_are_judged_with_the_proposals_in_flight() {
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
        // It exists once it is committed.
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
    // The snapshot of a clean stop has what is committed, and the log the rest.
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
fn many_clients_that_create_the_same_asset_at_once_get_one_group() {
    let mut cluster = TestCluster::new(3);
    cluster.transit().delay = Duration::from_millis(5);
    let stream = json!({ "name": "S", "subjects": ["s.>"], "num_replicas": 3 });
    for request in [
        ("STREAM.CREATE.S".to_owned(), stream),
        ("CONSUMER.CREATE.S.c".to_owned(), consumer("c", json!({}))),
    ] {
        let responses = at_once(&mut cluster, &vec![request; 30]);
        let facts = |response: &Value| {
            (response["created"].clone(), response["cluster"]["raft_group"].clone())
        };
        assert!(responses[0]["created"].is_string(), "{}", responses[0]);
        assert!(
            responses.iter().all(|response| facts(response) == facts(&responses[0])),
            "{responses:?}"
        );
    }
    // All replicas agree on the subject for catch-ups too.
    let away = cluster.followers("S")[0];
    cluster.stop(away);
    cluster.fill(0..10);
    cluster.outdate_log("S");
    cluster.start(away);
    assert_eq!(cluster.content("S"), numbers(0..10));
    let groups = vec![cluster.assigned("S.c").name, cluster.assigned("S").name];
    assert!((0..3).all(|server| cluster.stored_logs(server) == groups));
}

#[test]
fn of_two_clients_that_create_a_stream_with_different_replicas_one_wins() {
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
fn the_limit_of_replicated_assets_holds_for_requests_at_once() {
    let rules = Rules { max_ha_assets: 2, ..Rules::default() };
    let mut cluster = TestCluster::with(3, Settings { rules, ..Settings::default() }, 0);
    cluster.transit().delay = Duration::from_millis(5);
    let create =
        |n| (format!("STREAM.CREATE.T{n}"), json!({ "name": format!("T{n}"), "num_replicas": 3 }));
    let mut codes: Vec<u64> =
        at_once(&mut cluster, &[0, 1, 2, 3, 4].map(create)).iter().map(error_code).collect();
    codes.sort_unstable();
    assert_eq!(codes, [0, 0, 10005, 10005, 10005]);
}

#[test]
fn a_new_stream_is_ready_without_an_election_timeout_and_answers_for_its_info_meanwhile() {
    let mut cluster = TestCluster::new(3);
    cluster.transit().delay = Duration::from_millis(4);
    let (created, infos) = (cluster.subscribe(0, "created"), cluster.subscribe(1, "info"));
    cluster.publish(
        0,
        "$JS.API.STREAM.CREATE.S",
        "created",
        "",
        r#"{"name":"S","num_replicas":3}"#,
    );
    cluster.wait_until("the assignment", |cluster| {
        (0..3).all(|at| cluster.running(at).engine().hosted("A", "S").is_some())
    });
    for _ in 0..10 {
        cluster.publish(1, "$JS.API.STREAM.INFO.S", "info", "", "");
        cluster.run_for(Duration::from_millis(10));
    }
    assert_eq!(cluster.take(created).len(), 1);
    cluster.seconds(3);
    let infos = cluster.take_json(infos);
    assert!(
        infos.len() == 10 && infos.iter().all(|info| info["cluster"]["leader"].is_string()),
        "{infos:?}"
    );
}

#[test]
fn creating_a_stream_again_changes_nothing_whoever_leads() {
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

#[test]
fn every_server_refuses_a_bad_request_for_a_rescue() {
    let mut cluster = TestCluster::new(3);
    for (body, code) in [("", 10003), (r#"{"quorum_needed":4}"#, 10224)] {
        let codes: Vec<u64> =
            cluster.administer("META.RESCUE", body).iter().map(error_code).collect();
        assert_eq!(codes, [code; 3], "{body}");
    }
}

#[test]
fn a_flood_of_requests_is_answered_up_to_the_queue_limit_and_the_rest_is_reported() {
    let configure = |settings: &mut jetstream::shard::Settings| settings.info_queue_limit = 20;
    let mut cluster = TestCluster::three_of(Profile { configure, ..Profile::default() });
    let advisories = cluster.subscribe_as_system(0, "$JS.EVENT.ADVISORY.API.LIMIT_REACHED");
    assert_eq!(cluster.send_all(&[("$JS.API.STREAM.NAMES", "", ""); 70]).len(), 20);
    assert_eq!(cluster.send_all(&[("$JS.API.STREAM.NAMES", "", ""); 20]).len(), 20);
    let advisory: Value =
        serde_json::from_slice(&cluster.take(advisories)[0].payload).expect("JSON");
    assert_eq!(advisory["dropped"], 50);
}

#[test]
fn pull_requests_end_when_their_consumer_or_stream_is_deleted() {
    let mut cluster = TestCluster::with_stream(json!({}));
    ["c", "d"].into_iter().for_each(|name| cluster.add_durable(name, json!({})));
    for (name, call) in [("c", "CONSUMER.DELETE.S.c"), ("d", "STREAM.DELETE.S")] {
        let inbox = cluster.pull(name, json!({ "batch": 1, "expires": 60 * SECOND }));
        cluster.seconds(1);
        cluster.api(0, call, "");
        let statuses: Vec<String> =
            cluster.take(inbox).iter().map(|status| text(&status.header)).collect();
        assert!(
            statuses.len() == 1 && statuses[0].starts_with("NATS/1.0 409 Consumer Deleted"),
            "{statuses:?}"
        );
    }
}

#[test]
fn deleted_assets_leave_no_group_log_subscription_or_reservation() {
    let mut servers = TestCluster::new(3);
    let traces = |servers: &TestCluster| {
        let of = |server| {
            let (member, cluster) = (servers.running(server), servers.replicas_of(server));
            let reserved =
                member.engine().usage().reserved.get(jetstream::config::StorageType::File);
            let groups = cluster.count() + cluster.groups().len();
            (
                servers.subjects_of(server, true),
                servers.subjects_of(server, false),
                servers.stored_logs(server),
                groups,
                reserved,
            )
        };
        [0, 1, 2].map(of)
    };
    let (empty, mut names) = (traces(&servers), std::collections::BTreeSet::new());
    for (replicas, storage) in [(3, "file"), (3, "file"), (3, "memory"), (1, "file")] {
        let config = json!({ "num_replicas": replicas, "storage": storage, "retention": "interest", "max_bytes": 1 << 20 });
        servers.add_stream(config);
        assert!(names.insert(servers.assigned("S").name));
        servers.seconds(1);
        let without_consumers = traces(&servers);
        for _ in 0..2 {
            servers.add_consumer(json!({ "deliver_subject": "deliver" }));
            assert!(names.insert(servers.assigned("S.c").name));
            servers.api(0, "CONSUMER.DELETE.S.c", "");
            servers.seconds(1);
            assert_eq!(traces(&servers), without_consumers);
        }
        servers.add_consumer(json!({}));
        servers.fill(0..3);
        servers.api(0, "STREAM.DELETE.S", "");
        servers.seconds(1);
        assert_eq!(traces(&servers), empty);
    }
}

#[test]
fn a_removed_server_listens_to_no_group_and_keeps_no_log() {
    let mut cluster = TestCluster::with_stream(json!({}));
    cluster.add_consumer(json!({}));
    let removed = (cluster.leading("") + 1) % 3;
    cluster.administer("SERVER.REMOVE", &format!(r#"{{"peer":"s{removed}"}}"#));
    cluster.seconds(2);
    let subjects = cluster.subjects_of(removed, true);
    assert!(
        !subjects
            .iter()
            .any(|subject| subject.starts_with("$NRG.") || subject.starts_with("$JSC.SYNC.")),
        "{subjects:?}"
    );
    assert_eq!(cluster.log_bytes(removed), 0);
    assert!(!jetstream::disk::Disk::exists(cluster.disk(removed), "/js/$SYS/_js_/_meta_".as_ref()));
}

#[test]
fn direct_gets_can_be_allowed_later() {
    let mut cluster =
        TestCluster::with_stream(json!({ "max_msgs_per_subject": 1, "discard": "new" }));
    cluster.send("s.key", "", "7");
    assert!((0..3).all(|server| {
        !cluster.subjects_of(server, false).iter().any(|subject| subject.contains("DIRECT"))
    }));
    cluster.edit("S", json!({ "allow_direct": true }));
    assert!((0..6).all(|n| cluster.ask(n % 3, "$JS.API.DIRECT.GET.S.s.key", "") == Some(json!(7))));
}

#[test]
fn advisories_tell_a_hand_over_from_the_loss_of_the_quorum() {
    let mut cluster = TestCluster::with_stream(json!({}));
    let follower = cluster.followers("S")[0];
    let advisories = cluster.subscribe((follower + 1) % 3, "$JS.EVENT.ADVISORY.STREAM.>");
    // A hand-over is no loss of the quorum, however long the group is watched.
    cluster.hand_over("S", follower);
    cluster.seconds(30);
    let subjects = |cluster: &mut TestCluster| {
        cluster.take(advisories).iter().map(|found| text(&found.subject)).collect::<Vec<_>>()
    };
    assert_eq!(subjects(&mut cluster), ["$JS.EVENT.ADVISORY.STREAM.LEADER_ELECTED.S"]);
    cluster.kill(follower, false);
    cluster.kill((follower + 2) % 3, false);
    cluster.seconds(30);
    assert_eq!(subjects(&mut cluster), ["$JS.EVENT.ADVISORY.STREAM.QUORUM_LOST.S"]);
}

/// Each replica once looked for listeners itself, after the change was committed, and stayed unhealthy.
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
fn of_consumers_that_want_the_same_subject_of_a_work_queue_at_once_one_is_created() {
    let mut cluster =
        TestCluster::with_stream(json!({ "retention": "workqueue", "num_replicas": 1 }));
    for n in 0..9 {
        let config = json!({ "durable_name": format!("c{n}"), "filter_subject": "s.a", "ack_policy": "explicit" });
        let request = json!({ "stream_name": "S", "config": config }).to_string();
        cluster.publish(n % 3, &format!("$JS.API.CONSUMER.CREATE.S.c{n}"), "nobody", "", &request);
    }
    cluster.seconds(2);
    assert_eq!(cluster.info_of("S")["state"]["consumer_count"], 1);
    assert_eq!(cluster.call_ok("CONSUMER.NAMES.S", Value::Null)["total"], 1);
}
