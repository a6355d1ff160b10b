//! Provisional consumers cause no sync, and keep the guarantees of other consumers.

use super::script::{SECOND, error_code, merged, text};
use super::test_cluster::{Profile, TestCluster};
use crate::meta::convergence::asset;
use crate::meta::op::Op;
use crate::shard::meta::provisional::message::PREFIX;
use cluster_replication::settings::Settings;
use jetstream_api::responses::AccountLimits;
use jetstream_util::random::Random;
use jetstream_util::seeds;
use serde_json::{Value, json};
use std::collections::BTreeMap;
use std::time::Duration;

const LEADER: usize = 0;
/// The server of the stream `S`, and so of its consumers.
const HOST: usize = 1;
const OTHER: usize = 2;

const NOT_FOUND: u64 = 10014;
const LIMIT_REACHED: u64 = 10026;
const EXISTS: u64 = 10148;

fn ms(millis: u64) -> Duration {
    Duration::from_millis(millis)
}

/// Adds the stream `S` with three messages, and lets the servers come to rest.
fn prepare(mut cluster: TestCluster, stream: Value) -> TestCluster {
    let placement = json!({ "num_replicas": 1, "placement": { "tags": [format!("s{HOST}")] } });
    cluster.add_stream(merged(placement, stream));
    cluster.fill(0..3);
    cluster.hand_over("", LEADER);
    cluster.seconds(60);
    cluster
}

fn cluster() -> TestCluster {
    prepare(TestCluster::new(3), json!({}))
}

/// Returns the call and the body that create the watcher `name`.
fn creation(name: &str, changes: Value) -> (String, String) {
    let usual = json!({
        "name": name, "ack_policy": "none", "num_replicas": 1, "mem_storage": true,
        "inactive_threshold": 600 * SECOND,
    });
    let body = json!({ "stream_name": "S", "config": merged(usual, changes), "action": "create" });
    (format!("CONSUMER.CREATE.S.{name}"), body.to_string())
}

fn watcher(name: &str) -> (String, String) {
    creation(name, json!({}))
}

fn bare(call: &str) -> (String, String) {
    (call.to_owned(), String::new())
}

/// Sends a request, and returns the subscription for its replies.
fn send(cluster: &mut TestCluster, server: usize, (call, body): (String, String)) -> usize {
    let reply = format!("reply.{}", cluster.transit().random.next());
    let inbox = cluster.subscribe(server, &reply);
    cluster.publish(server, &format!("$JS.API.{call}"), &reply, "", &body);
    inbox
}

/// Sends a request, and returns as soon as the reply has arrived.
#[track_caller]
fn ask(cluster: &mut TestCluster, server: usize, request: (String, String)) -> Value {
    let inbox = send(cluster, server, request);
    let reply = (0..5_000).find_map(|waited| {
        cluster.run_for(ms(waited.min(1)));
        cluster.take_json(inbox).pop()
    });
    reply.unwrap_or_else(|| panic!("no reply\n{}", cluster.log()))
}

#[track_caller]
fn code(cluster: &mut TestCluster, server: usize, request: (String, String)) -> u64 {
    error_code(&ask(cluster, server, request))
}

/// Creates the watcher `w`, which is provisional when this returns.
#[track_caller]
fn add_provisional(cluster: &mut TestCluster) -> Value {
    let created = ask(cluster, HOST, watcher("w"));
    assert_eq!(error_code(&created), 0, "{created}");
    assert!(is_provisional(cluster, HOST, "w"));
    created
}

fn is_provisional(cluster: &TestCluster, server: usize, name: &str) -> bool {
    let services = cluster.meta_of(server);
    let logged = services.meta.provisional.logged(&services.facts.assignments);
    knows(cluster, server, name) && logged.consumer("A", "S", name).is_none()
}

fn knows(cluster: &TestCluster, server: usize, name: &str) -> bool {
    cluster.meta_of(server).facts.assignments.consumer("A", "S", name).is_some()
}

fn holds(cluster: &TestCluster, server: usize, name: &str) -> bool {
    cluster.meta_of(server).meta.provisional.holds(&asset("A", "S", Some(name)))
}

/// Asserts that the log has settled `name` on all running servers, and that one server runs the
/// consumer if it `exists`.
#[track_caller]
fn assert_settled(cluster: &TestCluster, name: &str, exists: bool) {
    for server in (0..cluster.servers()).filter(|server| cluster.runs(*server)) {
        assert_eq!(knows(cluster, server, name), exists, "{name} on {server}\n{}", cluster.log());
        assert!(
            !is_provisional(cluster, server, name) && !holds(cluster, server, name),
            "{server}"
        );
    }
    assert_eq!(cluster.hosts(&format!("S.{name}")).len(), usize::from(exists), "{name}");
}

fn syncs(cluster: &TestCluster) -> u64 {
    (0..cluster.servers()).map(|server| cluster.syncs_of(server)).sum()
}

fn meta_entries(cluster: &TestCluster) -> u64 {
    cluster.meta_of(HOST).facts.progress.completed.index.0
}

/// Returns the next message of the watcher `w`.
fn next_message(cluster: &mut TestCluster) -> String {
    let reply = format!("pull.{}", cluster.transit().random.next());
    let inbox = cluster.pull_at(HOST, "w", &reply, json!({ "batch": 1 }));
    cluster.run_for(ms(1));
    text(&cluster.take(inbox).pop().expect("a delivery").payload)
}

/// Sends a request, and makes `server` lose the confirmation and all later messages about offers.
fn lose_confirmation(cluster: &mut TestCluster, server: usize, request: (String, String)) -> usize {
    let last_to_hold = if server == HOST { OTHER } else { HOST };
    cluster.pause(last_to_hold);
    let inbox = send(cluster, LEADER, request);
    cluster.run_for(Duration::ZERO);
    assert!(holds(cluster, server, "w"));
    cluster.drop_messages(PREFIX, Some(server));
    cluster.resume(last_to_hold);
    cluster.run_for(Duration::ZERO);
    inbox
}

#[test]
#[ignore = "long"]
fn short_lived_watchers_cause_no_sync() {
    for replicas in [1, 3] {
        let stream = json!({ "num_replicas": replicas, "placement": null });
        let mut cluster = prepare(TestCluster::new(3), stream);
        let before = (syncs(&cluster), meta_entries(&cluster));
        for server in [0, 1, 2, 0, 1, 2] {
            let start = cluster.now;
            assert_eq!(ask(&mut cluster, server, watcher("w"))["num_pending"], 3);
            assert_eq!(next_message(&mut cluster), "0");
            cluster.run_for(ms(50));
            assert_eq!(ask(&mut cluster, server, bare("CONSUMER.DELETE.S.w"))["success"], true);
            assert!(cluster.now.saturating_since(start) < ms(55), "a request waits for a timer");
        }
        cluster.seconds(5);
        assert_eq!((syncs(&cluster), meta_entries(&cluster)), before, "R{replicas}");
        assert_settled(&cluster, "w", false);
    }
}

#[test]
#[ignore = "long"]
fn other_consumers_are_in_the_log_before_their_reply() {
    for (stream, consumer) in [
        (json!({ "retention": "interest" }), json!({})),
        (json!({ "retention": "workqueue" }), json!({ "ack_policy": "explicit" })),
        (json!({}), json!({ "mem_storage": false })),
        (json!({}), json!({ "durable_name": "w" })),
        (
            json!({}),
            json!({ "description": "x".repeat(4_000), "metadata": { "x": "x".repeat(16_000) } }),
        ),
    ] {
        let mut cluster = prepare(TestCluster::new(3), stream.clone());
        assert_eq!(code(&mut cluster, HOST, creation("w", consumer)), 0, "{stream}");
        assert_settled(&cluster, "w", true);
    }
}

#[test]
#[ignore = "long"]
fn a_watcher_takes_the_log_at_once_unless_every_member_is_near_and_knows_offers() {
    let usual = Profile::default;
    for (third, is_down) in [
        (Profile { is_like_go: true, ..usual() }, false),
        (Profile { protocol: 1, ..usual() }, false),
        (Profile { cluster: "far".to_owned(), ..usual() }, false),
        (usual(), true),
    ] {
        let cluster = TestCluster::of(vec![usual(), usual(), third], Settings::default(), 0);
        let stream = json!({ "placement": { "cluster": "C", "tags": [format!("s{HOST}")] } });
        let mut cluster = prepare(cluster, stream);
        if is_down {
            cluster.kill(OTHER, false);
            cluster.seconds(5);
        }
        let start = cluster.now;
        assert_eq!(code(&mut cluster, HOST, watcher("w")), 0);
        assert!(cluster.now.saturating_since(start) < ms(50));
        assert_settled(&cluster, "w", true);
    }
}

#[test]
#[ignore = "long"]
fn every_server_finds_a_provisional_consumer_and_its_name_and_the_account_limit_hold() {
    let mut cluster = cluster();
    cluster.set_limits(AccountLimits { max_consumers: 1, ..AccountLimits::UNLIMITED });
    add_provisional(&mut cluster);
    for server in 0..3 {
        assert_eq!(ask(&mut cluster, server, bare("CONSUMER.INFO.S.w"))["name"], "w");
        assert_eq!(ask(&mut cluster, server, bare("CONSUMER.NAMES.S"))["consumers"], json!(["w"]));
        assert_eq!(ask(&mut cluster, server, bare("CONSUMER.LIST.S"))["consumers"][0]["name"], "w");
        assert_eq!(ask(&mut cluster, server, bare("INFO"))["consumers"], 1);
        let namesake = creation("w", json!({ "description": "other" }));
        assert_eq!(code(&mut cluster, server, namesake), EXISTS);
        assert_eq!(code(&mut cluster, server, watcher("x")), LIMIT_REACHED);
    }
    assert!(is_provisional(&cluster, HOST, "w"));

    // The limit also counts the consumers that are not confirmed yet.
    assert_eq!(code(&mut cluster, HOST, bare("CONSUMER.DELETE.S.w")), 0);
    let inboxes = [0, 1, 2].map(|n| send(&mut cluster, n, watcher(&format!("x{n}"))));
    cluster.run_for(ms(10));
    let mut codes = inboxes.map(|inbox| error_code(&cluster.take_json(inbox)[0]));
    codes.sort_unstable();
    assert_eq!(codes, [0, LIMIT_REACHED, LIMIT_REACHED]);
}

#[test]
#[ignore = "long"]
fn watchers_that_live_on_enter_the_log_together_and_unnoticed() {
    let mut cluster = cluster();
    let advisories = cluster.subscribe(HOST, "$JS.EVENT.ADVISORY.CONSUMER.>");
    let before = meta_entries(&cluster);
    let inboxes = ["w", "x", "y"].map(|name| send(&mut cluster, HOST, watcher(name)));
    cluster.run_for(ms(10));
    assert_eq!(next_message(&mut cluster), "0");
    assert_eq!(meta_entries(&cluster), before);

    cluster.run_for(ms(100));
    assert_eq!(meta_entries(&cluster), before + 1);
    assert_eq!(inboxes.map(|inbox| cluster.take(inbox).len()), [1; 3]);
    assert_eq!(cluster.take(advisories).len(), 3);
    assert_eq!(next_message(&mut cluster), "1");
    cluster.restart_all(true);
    assert_settled(&cluster, "w", true);
}

#[test]
#[ignore = "long"]
fn a_provisional_deletion_is_audited_once() {
    let mut cluster = cluster();
    add_provisional(&mut cluster);
    let audits = cluster.subscribe(HOST, "$JS.EVENT.ADVISORY.API");
    assert_eq!(code(&mut cluster, HOST, bare("CONSUMER.DELETE.S.w")), 0);
    cluster.seconds(2);
    let subjects: Vec<_> =
        cluster.take_json(audits).iter().map(|it| it["subject"].clone()).collect();
    assert_eq!(subjects, ["$JS.API.CONSUMER.DELETE.S.w"]);
}

#[test]
#[ignore = "long"]
fn a_new_meta_leader_keeps_a_provisional_consumer_and_its_position() {
    for (is_killed, is_unconfirmed_at_other) in [(true, false), (true, true), (false, false)] {
        let mut cluster = prepare(TestCluster::new(3), json!({ "max_consumers": 1 }));
        if is_unconfirmed_at_other {
            let inbox = lose_confirmation(&mut cluster, OTHER, watcher("w"));
            cluster.run_for(ms(10));
            assert_eq!(error_code(&cluster.take_json(inbox)[0]), 0);
        } else {
            add_provisional(&mut cluster);
        }
        assert_eq!(next_message(&mut cluster), "0");

        // No report arrives, so the new leader has only its own knowledge.
        cluster.mute(&[PREFIX]);
        cluster.inside_meta(HOST, |shard, call| {
            let cx = &mut shard.services.leader(call);
            cx.with_raft(cx.meta.id(), |raft, now, _| raft.set_observer(true, now));
        });
        if is_killed {
            cluster.kill(LEADER, true);
        } else {
            cluster.inside_meta(LEADER, |shard, call| {
                crate::shard::meta::leadership::withdraw(&mut shard.services.leader(call))
            });
        }
        cluster.transit().sync_time = ms(20);
        cluster.run_until(|cluster| cluster.meta_of(OTHER).meta.leads());

        let requests = [bare("CONSUMER.INFO.S.w"), bare("CONSUMER.NAMES.S"), watcher("x")];
        let inboxes = requests.map(|request| send(&mut cluster, OTHER, request));
        cluster.seconds(2);
        let [info, names, second] = inboxes.map(|inbox| cluster.take_json(inbox).remove(0));
        assert_eq!((error_code(&info), error_code(&second)), (0, LIMIT_REACHED));
        assert_eq!(names["consumers"], json!(["w"]));
        assert_settled(&cluster, "w", true);
        assert_eq!(next_message(&mut cluster), "1");
    }
}

#[test]
#[ignore = "long"]
fn a_new_meta_leader_does_not_bring_back_a_deleted_consumer() {
    for loser in [HOST, OTHER] {
        let mut cluster = cluster();
        add_provisional(&mut cluster);
        lose_confirmation(&mut cluster, loser, bare("CONSUMER.DELETE.S.w"));
        assert!(knows(&cluster, loser, "w") && !knows(&cluster, LEADER, "w"));
        cluster.kill(LEADER, true);
        cluster.drop_nothing();
        cluster.seconds(12);
        assert_settled(&cluster, "w", false);
    }
}

/// Restarts the meta leader while `w` is provisional, and has it elected again.
fn restart_leader(cluster: &mut TestCluster) {
    for server in [HOST, OTHER] {
        cluster.inside_meta(server, |shard, call| {
            let cx = &mut shard.services.leader(call);
            cx.with_raft(cx.meta.id(), |raft, now, _| raft.set_observer(true, now));
        });
    }
    cluster.kill(LEADER, true);
    cluster.start(LEADER);
    cluster.run_until(|cluster| cluster.meta_of(LEADER).meta.leads());
}

#[test]
#[ignore = "long"]
fn a_meta_leader_that_has_restarted_learns_of_a_provisional_consumer_at_once() {
    let mut cluster = cluster();
    add_provisional(&mut cluster);
    assert_eq!(next_message(&mut cluster), "0");
    restart_leader(&mut cluster);
    cluster.run_for(ms(5));
    assert_settled(&cluster, "w", true);
    assert_eq!(next_message(&mut cluster), "1");
}

#[test]
#[ignore = "long"]
fn a_consumer_that_is_reported_too_late_yields_its_name_and_its_room() {
    for successor in ["w", "x"] {
        let mut cluster = prepare(TestCluster::new(3), json!({ "max_consumers": 1 }));
        add_provisional(&mut cluster);
        cluster.mute(&[PREFIX]);
        restart_leader(&mut cluster);
        cluster.seconds(2);
        let new = creation(successor, json!({ "deliver_policy": "new", "mem_storage": false }));
        assert_eq!(ask(&mut cluster, HOST, new)["num_pending"], 0);

        cluster.drop_nothing();
        cluster.seconds(2);
        assert_settled(&cluster, successor, true);
        assert_settled(&cluster, "w", successor == "w");
    }
}

#[test]
#[ignore = "long"]
fn a_delayed_report_does_not_bring_back_a_deleted_consumer() {
    let mut cluster = cluster();
    add_provisional(&mut cluster);
    let messages = cluster.subscribe_as_system(LEADER, &format!("{PREFIX}*"));
    restart_leader(&mut cluster);
    cluster.seconds(1);
    assert_eq!(code(&mut cluster, HOST, bare("CONSUMER.DELETE.S.w")), 0);

    let report = cluster.take(messages).pop().expect("a report");
    cluster.publish_as_system(HOST, &text(&report.subject), "", &report.payload);
    cluster.seconds(1);
    assert_settled(&cluster, "w", false);
}

#[test]
#[ignore = "long"]
fn the_log_gets_an_unconfirmed_removal_before_the_consumer_that_takes_its_room() {
    let mut cluster = prepare(TestCluster::new(3), json!({ "max_consumers": 1 }));
    add_provisional(&mut cluster);
    cluster.mute(&[PREFIX]);
    send(&mut cluster, HOST, bare("CONSUMER.DELETE.S.w"));
    assert_eq!(code(&mut cluster, HOST, creation("x", json!({ "mem_storage": false }))), 0);
    cluster.kill(LEADER, true);
    cluster.seconds(12);
    assert_settled(&cluster, "w", false);
    assert_settled(&cluster, "x", true);
}

#[test]
#[ignore = "long"]
fn no_reply_precedes_the_log_if_a_member_lacks_the_offer() {
    let mut cluster = cluster();
    cluster.drop_messages(PREFIX, Some(OTHER));
    let inbox = send(&mut cluster, HOST, watcher("w"));
    cluster.run_for(ms(90));
    assert!(cluster.take(inbox).is_empty() && !knows(&cluster, HOST, "w"));
    cluster.run_for(ms(20));
    assert_eq!(cluster.take_json(inbox)[0]["num_pending"], 3);
    assert_settled(&cluster, "w", true);

    // The next request does not wait for that member.
    let start = cluster.now;
    assert_eq!(code(&mut cluster, HOST, watcher("x")), 0);
    assert!(cluster.now.saturating_since(start) < ms(50));
}

#[test]
#[ignore = "long"]
fn a_member_that_has_lost_an_offer_does_not_vouch_for_it_with_the_next() {
    let mut cluster = cluster();
    cluster.drop_messages(PREFIX, Some(OTHER));
    let inbox = send(&mut cluster, HOST, watcher("w"));
    cluster.run_for(ms(10));
    cluster.drop_nothing();
    send(&mut cluster, HOST, watcher("x"));
    cluster.run_for(ms(10));
    assert!(cluster.take(inbox).is_empty());
    cluster.run_for(ms(100));
    ["w", "x"].into_iter().for_each(|name| assert_settled(&cluster, name, true));
}

#[test]
#[ignore = "long"]
fn the_log_makes_up_for_a_lost_confirmation() {
    let mut cluster = cluster();
    let created = lose_confirmation(&mut cluster, HOST, watcher("w"));
    let info = send(&mut cluster, OTHER, bare("CONSUMER.INFO.S.w"));
    cluster.run_for(ms(150));
    assert_eq!([created, info].map(|it| error_code(&cluster.take_json(it)[0])), [0, 0]);
    assert_settled(&cluster, "w", true);

    let mut cluster = self::cluster();
    add_provisional(&mut cluster);
    let deleted = lose_confirmation(&mut cluster, HOST, bare("CONSUMER.DELETE.S.w"));
    cluster.seconds(1);
    assert_eq!(cluster.take_json(deleted)[0]["success"], true);
    assert_settled(&cluster, "w", false);
}

#[test]
#[ignore = "long"]
fn an_update_of_a_provisional_consumer_keeps_its_position() {
    let mut cluster = cluster();
    add_provisional(&mut cluster);
    assert_eq!(next_message(&mut cluster), "0");
    let (call, body) = creation("w", json!({ "description": "new" }));
    assert_eq!(code(&mut cluster, HOST, (call, body.replace("\"create\"", "\"update\""))), 0);
    assert_settled(&cluster, "w", true);
    cluster.seconds(1);
    assert_eq!(cluster.info_of("S.w")["config"]["description"], "new");
    assert_eq!(next_message(&mut cluster), "1");
}

#[test]
#[ignore = "long"]
fn a_provisional_consumer_follows_its_stream() {
    let mut cluster = cluster();
    add_provisional(&mut cluster);
    assert_eq!(code(&mut cluster, HOST, bare("STREAM.DELETE.S")), 0);
    cluster.add_stream(json!({}));
    cluster.seconds(2);
    assert_settled(&cluster, "w", false);

    let mut cluster = self::cluster();
    add_provisional(&mut cluster);
    assert_eq!(next_message(&mut cluster), "0");
    cluster.edit("S", json!({ "placement": { "tags": [format!("s{OTHER}")] } }));
    assert_eq!(cluster.hosts("S.w"), [OTHER]);
    assert_eq!(next_message(&mut cluster), "1");
}

#[test]
fn a_forwarded_removal_of_a_provisional_consumer_is_final() {
    let mut cluster = cluster();
    add_provisional(&mut cluster);
    let mut gone = (**cluster.assignments().consumer("A", "S", "w").expect("a watcher")).clone();
    gone.reply.clear();
    cluster.propose_to_meta(&Op::RemoveConsumer(gone));
    cluster.seconds(2);
    assert_settled(&cluster, "w", false);
}

#[test]
#[ignore = "long"]
fn a_snapshot_has_no_provisional_consumer() {
    let mut cluster = cluster();
    cluster.add_stream(json!({ "name": "T", "num_replicas": 1 }));
    add_provisional(&mut cluster);
    for server in 0..3 {
        cluster.inside_meta(server, |shard, call| {
            shard.meta_snapshots.take(&mut shard.services.leader(call))
        });
    }
    assert_eq!(code(&mut cluster, HOST, bare("CONSUMER.DELETE.S.w")), 0);
    cluster.seconds(1);
    cluster.restart_all(true);
    assert_settled(&cluster, "w", false);
}

#[test]
#[ignore = "long"]
fn a_member_that_catches_up_by_a_snapshot_neither_restarts_nor_revives_a_provisional_consumer() {
    for is_deleted in [false, true] {
        let mut cluster = cluster();
        add_provisional(&mut cluster);
        assert_eq!(next_message(&mut cluster), "0");
        cluster.cut_off(HOST, true);
        cluster.seconds(1);
        if is_deleted {
            send(&mut cluster, LEADER, bare("CONSUMER.DELETE.S.w"));
        }
        cluster.seconds(12);
        cluster.discard_log(None);
        assert!(is_provisional(&cluster, HOST, "w"));

        cluster.cut_off(HOST, false);
        cluster.seconds(12);
        assert_settled(&cluster, "w", !is_deleted);
        if !is_deleted {
            assert_eq!(next_message(&mut cluster), "1");
        }
    }
}

/// Clients create and delete watchers while messages are late or lost, and meta leaders step down,
/// are cut off, or crash. `SEEDS=0..100` chooses the seeds.
#[test]
#[ignore = "long"]
fn replies_about_watchers_stay_true_under_faults() {
    const MAX_CONSUMERS: usize = 6;
    let mut provisional = 0;
    for seed in seeds::chosen(0..4) {
        let random = &mut Random::new(seed);
        let cluster = TestCluster::with(3 + 2 * (seed as usize % 2), Settings::default(), seed);
        let mut cluster = prepare(cluster, json!({ "max_consumers": MAX_CONSUMERS }));
        cluster.transit().delay = ms(1 + random.below(4));
        cluster.transit().delays_commands = false;
        cluster.transit().sync_time = ms(random.below(10));
        cluster.transit().loss = [0, 0, 5, 30][random.below(4) as usize];

        // What the last reply has said of each name. `None` while a request has no reply.
        let mut exists: BTreeMap<String, Option<bool>> = BTreeMap::new();
        let mut waiting: Vec<(usize, String, bool)> = Vec::new();
        for round in 0..900 {
            let name = format!("w{}", random.below(10));
            let known = exists.entry(name.clone()).or_insert(Some(false));
            if let Some(is_there) = known.take() {
                let delete = bare(&format!("CONSUMER.DELETE.S.{name}"));
                let inbox =
                    send(&mut cluster, HOST, if is_there { delete } else { watcher(&name) });
                waiting.push((inbox, name, !is_there));
            }
            if round % 150 == 149 {
                cluster.run_for(ms(random.below(12)));
                disturb_meta_leader(&mut cluster, random);
            }
            cluster.run_for(ms(random.below(12)));

            waiting.retain(|(inbox, name, creates)| {
                let Some(reply) = cluster.take_json(*inbox).pop() else { return true };
                assert_ne!(error_code(&reply), NOT_FOUND, "seed {seed}: {name} has vanished");
                provisional += usize::from(is_provisional(&cluster, HOST, name));
                exists.insert(name.clone(), Some(*creates == (error_code(&reply) == 0)));
                false
            });
            let confirmed = exists.values().filter(|it| **it == Some(true)).count();
            assert!(confirmed <= MAX_CONSUMERS, "seed {seed}: {confirmed} consumers");

            if round % 150 == 149 {
                println!("seed {seed}, round {round}");
                let loss = std::mem::take(&mut cluster.transit().loss);
                cluster.seconds(12);
                waiting.clear();
                for (name, known) in &mut exists {
                    let is_there = *known.get_or_insert(knows(&cluster, HOST, name));
                    assert_settled(&cluster, name, is_there);
                }
                assert!(cluster.assignments().counts("A").1 <= MAX_CONSUMERS, "seed {seed}");
                cluster.transit().loss = loss;
            }
        }
    }
    assert!(provisional > 0 || seeds::are_chosen(), "no reply has preceded the log");
    println!("{provisional} replies have preceded the log");
}

/// Ends the meta leader's term. All servers run and are connected when this returns.
fn disturb_meta_leader(cluster: &mut TestCluster, random: &mut Random) {
    let leader = cluster.leading("");
    match random.below(3) {
        1 if leader != HOST => {
            cluster.kill(leader, true);
            cluster.seconds(12);
            cluster.start(leader);
        }
        2 => {
            cluster.cut_off(leader, true);
            cluster.seconds(12);
            cluster.cut_off(leader, false);
        }
        _ => cluster.inside_meta(leader, |shard, call| {
            crate::shard::meta::leadership::step_down(None, &mut shard.services.leader(call))
        }),
    }
}
