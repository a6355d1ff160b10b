//! Streams with `read_consistency: strong`. Each case is compared with the same case without that
//! setting.

use super::script::{SECOND, error_code, header, merged, text};
use super::test_cluster::{Profile, TestCluster};
use serde_json::{Value, json};
use std::time::Duration;

fn config(consistency: &str) -> Value {
    json!({ "allow_direct": true, "metadata": { "read_consistency": consistency } })
}

/// Returns the payloads of the replies that a client of a server gets for a request. For a reply
/// without a payload, returns the header.
fn replies(
    cluster: &mut TestCluster,
    server: usize,
    request: [&str; 3],
    millis: u64,
) -> Vec<String> {
    let ([subject, lines, body], reply) = (request, format!("reply.{}", cluster.now.nanos()));
    let inbox = cluster.subscribe(server, &reply);
    cluster.publish(server, subject, &reply, &header(lines), body);
    cluster.run_for(Duration::from_millis(millis));
    let messages = cluster.take(inbox).into_iter();
    messages.map(|it| text(if it.payload.is_empty() { &it.header } else { &it.payload })).collect()
}

fn put(cluster: &mut TestCluster, server: usize, value: &str) {
    let acks = replies(cluster, server, ["s.key", "", value], 10);
    assert!(matches!(&acks[..], [ack] if !ack.contains("error")), "{acks:?}");
}

const GET: [&str; 3] = ["$JS.API.DIRECT.GET.S.s.key", "", ""];

#[test]
#[ignore = "long"]
fn a_strong_read_on_a_lagging_follower_waits_for_the_missing_entries() {
    for (consistency, is_stale) in [("eventual", true), ("strong", false)] {
        let mut cluster = TestCluster::with_stream(config(consistency));
        let (leader, behind) = (cluster.leading("S"), cluster.followers("S")[0]);
        cluster.seconds(3);
        cluster.drop_messages("$NRG.AE.S-", Some(behind));
        put(&mut cluster, leader, "new");
        let inbox = cluster.subscribe(behind, "got");
        (0..30).for_each(|_| cluster.publish(behind, GET[0], "got", "", ""));
        cluster.run_for(Duration::from_millis(100));
        cluster.drop_nothing();
        cluster.seconds(2);
        let got = cluster.take(inbox);
        assert_eq!((got.len(), got.iter().any(|it| it.payload != "new")), (30, is_stale));
    }
}

#[test]
#[ignore = "long"]
fn a_new_consumer_on_a_lagging_follower_counts_all_acknowledged_messages() {
    for (consistency, replicas, is_stale) in
        [("eventual", 1, true), ("strong", 1, false), ("strong", 3, false)]
    {
        let mut cluster = TestCluster::with_stream(config(consistency));
        let (leader, behind) = (cluster.leading("S"), cluster.followers("S")[0]);
        cluster.seconds(1);
        cluster.drop_messages("$NRG.AE.S-", Some(behind));
        put(&mut cluster, leader, "new");
        let inbox = cluster.subscribe(leader, "created");
        for name in (0..12).map(|number| format!("c{number}")) {
            let config =
                json!({ "name": name, "num_replicas": replicas, "ack_policy": "explicit" });
            let body = json!({ "stream_name": "S", "config": config }).to_string();
            cluster.publish(
                leader,
                &format!("$JS.API.CONSUMER.CREATE.S.{name}"),
                "created",
                "",
                &body,
            );
        }
        cluster.run_for(Duration::from_millis(200));
        cluster.drop_nothing();
        cluster.seconds(2);
        let infos = cluster.take(inbox);
        let has_missed = infos.iter().any(|it| !text(&it.payload).contains(r#""num_pending":1"#));
        assert_eq!((infos.len(), has_missed), (12, is_stale), "{consistency} {replicas}");
    }
}

#[test]
#[ignore = "long"]
fn a_leader_without_a_quorum_answers_strong_reads_with_errors() {
    let message_get = ["$JS.API.STREAM.MSG.GET.S", "", r#"{"last_by_subj":"s.key"}"#];
    let update = ["s.key", "Nats-Expected-Last-Subject-Sequence: 7", ""];
    for (request, of_eventual, of_strong) in [
        (GET, "old", "503 No Quorum"),
        (message_get, r#""seq":1"#, "10008"),
        (update, "wrong last sequence", "503 No Quorum"),
    ] {
        for (consistency, expected) in [("eventual", of_eventual), ("strong", of_strong)] {
            let mut cluster = TestCluster::with_stream(config(consistency));
            let leader = cluster.leading("S");
            put(&mut cluster, leader, "old");
            let with_quorum = replies(&mut cluster, leader, request, 10);
            assert!(
                matches!(&with_quorum[..], [it] if it.contains(of_eventual)),
                "{with_quorum:?}"
            );
            cluster.cut_off(leader, true);
            let got = replies(&mut cluster, leader, request, 2_200);
            assert!(matches!(&got[..], [it] if it.contains(expected)), "{consistency}: {got:?}");
        }
    }
}

#[test]
fn a_deposed_leader_answers_a_conditional_publish_with_503_instead_of_a_stale_mismatch() {
    let mut cluster = TestCluster::with_stream(config("strong"));
    let (old, other) = (cluster.leading("S"), cluster.followers("S")[0]);
    put(&mut cluster, old, "first");
    cluster.cut_off(old, true);
    cluster.wait_until("a new leader", |cluster| {
        let leader = |server| cluster.raft_of(server, "S").and_then(|raft| raft.leader());
        leader(other).is_some_and(|new| Some(new) != leader(old))
    });
    cluster.run_for(Duration::from_millis(100));
    put(&mut cluster, other, "second");
    let inbox = cluster.subscribe(old, "got");
    cluster.publish(old, "s.key", "got", &header("Nats-Expected-Last-Subject-Sequence: 2"), "");
    cluster.run_for(Duration::from_millis(10));
    cluster.cut_off(old, false);
    cluster.seconds(3);
    let got: Vec<_> = cluster.take(inbox).iter().map(|it| text(&it.header)).collect();
    assert!(matches!(&got[..], [it] if it.contains("503 No Quorum")), "{got:?}");
}

/// Guards against the bug in etcd issue 9566.
#[test]
#[ignore = "long"]
fn strong_reads_are_batched_wake_no_group_and_survive_a_leader_crash() {
    let mut cluster = TestCluster::with_stream(config("strong"));
    let leader = cluster.leading("S");
    put(&mut cluster, leader, "value");
    cluster.wait_until("quiescence", |cluster| cluster.awake_members() == 0);
    let (tap, inbox) =
        (cluster.subscribe_as_system(0, "$NRG.*.*"), cluster.subscribe(leader, "got"));
    (0..100).for_each(|_| cluster.publish(leader, GET[0], "got", "", ""));
    cluster.run_for(Duration::from_millis(10));
    assert_eq!((cluster.take(inbox).len(), cluster.awake_members()), (100, 0));
    assert!(cluster.take(tap).len() < 30);
    cluster.unsubscribe(tap);

    cluster.kill(leader, false);
    assert_eq!(replies(&mut cluster, (leader + 1) % 3, GET, 1_900), ["value"]);
}

#[test]
#[ignore = "long"]
fn stream_info_reports_read_consistency_and_the_reason_for_eventual_reads() {
    let of = |cluster: &mut TestCluster| cluster.api(0, "STREAM.INFO.S", "")["guarantees"].clone();
    assert_eq!(of(&mut TestCluster::with_stream(json!({}))), Value::Null);
    for mut cluster in [TestCluster::new(3), TestCluster::standalone()] {
        let replicas = cluster.servers();
        cluster.add_stream(merged(config("strong"), json!({ "num_replicas": replicas })));
        assert_eq!(
            of(&mut cluster),
            json!({ "sync_interval": "always", "read_consistency": "strong" })
        );
        let mirror = json!({ "name": "S" });
        cluster.add_stream(
            json!({ "name": "M", "num_replicas": 1, "mirror": mirror, "mirror_direct": true }),
        );
        assert_eq!(of(&mut cluster)["reason"], "the mirror M answers direct gets");
    }

    let configure = |settings: &mut jetstream::shard::Settings| {
        settings.guarantees.reads = jetstream_api::guarantees::ReadConsistency::Strong;
    };
    let mut profiles = vec![Profile { configure, ..Profile::default() }; 3];
    profiles[2].is_like_go = true;
    let mut cluster = TestCluster::of(profiles, Default::default(), 1);
    cluster.add_stream(json!({ "allow_direct": true }));
    cluster.hand_over("S", 0);
    let guarantees = of(&mut cluster);
    assert_eq!(
        [&guarantees["read_consistency"], &guarantees["reason"]],
        ["eventual", "s2 is a Go server"]
    );
    put(&mut cluster, 0, "value");
    assert_eq!(replies(&mut cluster, 0, GET, 10), ["value"]);

    let invalid = json!({ "name": "T", "metadata": { "read_consistency": "yes" } }).to_string();
    assert_eq!(
        error_code(&cluster.ask(0, "$JS.API.STREAM.CREATE.T", &invalid).expect("a reply")),
        10052
    );
}

#[test]
#[ignore = "long"]
fn a_lock_expires_by_the_clock_of_the_leader_alone() {
    for storage in ["file", "memory"] {
        let lock = json!({ "storage": storage, "max_age": 3 * SECOND });
        let mut cluster = TestCluster::with_stream(merged(config("strong"), lock));
        let (leader, ahead) = (cluster.leading("S"), cluster.followers("S")[0]);
        cluster.clocks_ahead.insert(ahead, Duration::from_secs(1));
        // Wait first, because the followers of a new stream do not answer direct gets.
        cluster.seconds(3);
        put(&mut cluster, leader, "held");
        for (millis, expected) in [(2_500, "held"), (1_000, "404")] {
            cluster.run_for(Duration::from_millis(millis));
            let got = get_from_all(&mut cluster);
            assert!(got.len() == 3 && got.iter().all(|it| it.contains(expected)), "{got:?}");
        }
    }
}

/// The replies to three gets, for which the replicas take turns.
fn get_from_all(cluster: &mut TestCluster) -> Vec<String> {
    let inbox = cluster.subscribe(0, "got");
    (0..3).for_each(|_| cluster.publish(0, GET[0], "got", "", ""));
    cluster.run_for(Duration::from_millis(20));
    cluster.unsubscribe(inbox);
    cluster.take(inbox).iter().map(|it| text(&it.header) + &text(&it.payload)).collect()
}

#[test]
fn publish_that_expects_a_revision_fails_while_that_revision_is_being_deleted() {
    let mut cluster = TestCluster::with_stream(config("strong"));
    put(&mut cluster, 0, "held");
    cluster.mute(&["$NRG.R."]);
    replies(&mut cluster, 0, ["$JS.API.STREAM.MSG.DELETE.S", "", r#"{"seq":1}"#], 10);
    replies(&mut cluster, 0, ["s.key", "Nats-Expected-Last-Subject-Sequence: 1", "again"], 10);
    cluster.mute(&[]);
    cluster.seconds(3);
    assert_eq!(cluster.extent("S"), [0, 2, 1]);
}

#[test]
fn a_strong_read_on_a_single_replica_returns_a_value_only_after_it_is_synced() {
    for get in [GET, ["$JS.API.STREAM.MSG.GET.S", "", r#"{"seq":1}"#]] {
        let mut cluster = TestCluster::standalone();
        cluster.add_stream(merged(config("strong"), json!({ "num_replicas": 1 })));
        cluster.seconds(1);
        cluster.transit().job_time.insert(0, Duration::from_secs(1));
        let inbox = cluster.subscribe(0, "got");
        cluster.publish(0, "s.key", "", "", "value");
        cluster.publish(0, get[0], "got", "", get[2]);
        cluster.run_for(Duration::ZERO);
        assert!(cluster.take(inbox).is_empty(), "{get:?}");
        cluster.seconds(5);
        assert_eq!(cluster.take(inbox).len(), 1);
    }
}

#[test]
#[ignore = "long"]
fn the_reply_to_enabling_strong_reads_waits_until_the_followers_have_the_setting() {
    let mut cluster = TestCluster::with_stream(config("eventual"));
    let leader = cluster.leading("");
    cluster.hand_over("S", leader);
    cluster.drop_messages("_meta_", Some((leader + 1) % 3));
    let inbox = cluster.subscribe(leader, "updated");
    let strong = cluster.edited("S", config("strong")).to_string();
    cluster.publish(leader, "$JS.API.STREAM.UPDATE.S", "updated", "", &strong);
    cluster.run_for(Duration::from_millis(300));
    assert!(cluster.take(inbox).is_empty());
    cluster.drop_nothing();
    cluster.seconds(2);
    assert_eq!(cluster.take_json(inbox).iter().map(error_code).collect::<Vec<_>>(), [0]);
}
