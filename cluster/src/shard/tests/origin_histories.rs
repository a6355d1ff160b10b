//! Cases in which an origin stream assigns sequences to new messages, although its mirror or source
//! has already seen those sequences for other messages.
//!
//! A source then stores each message once. A mirror stops, reports the problem, and leaves the new
//! messages and the direct gets to the origin. A mirror with `mirror_start_over` is recreated.

use super::features::{back_up, restore};
use super::script::{merged, numbers, text};
use super::test_cluster::TestCluster;
use crate::shard::assets::start_over;
use jetstream_disk::Disk;
use serde_json::{Value, json};
use std::path::Path;

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
enum Event {
    Restore,
    RestoreWithoutConsumers,
    Recreate,
    /// The origin is in memory, and all its servers restart.
    Restart,
}

fn publish(cluster: &mut TestCluster, count: usize) {
    let acks = cluster.send_all(&vec![("s.a", "", "x"); count]);
    assert_eq!(acks.iter().filter(|ack| ack["error"].is_null()).count(), count);
    cluster.seconds(3);
}

/// How many replicas of any stream answer the direct gets of `S`.
fn answering(cluster: &TestCluster) -> usize {
    cluster.server_subscriptions().iter().filter(|it| *it == "$JS.API.DIRECT.GET.S").count()
}

const STOPPED: &str = "NATS/1.0 503 Mirror Stopped\r\n\r\n";

/// Returns the payload, or else the header, of the reply to a direct get under the name `T`.
fn get_of_copy(cluster: &mut TestCluster, server: usize) -> String {
    let inbox = cluster.subscribe(server, "got");
    cluster.publish(server, "$JS.API.DIRECT.GET.T.s.a", "got", "", "");
    cluster.run_for(std::time::Duration::from_millis(20));
    cluster.unsubscribe(inbox);
    let reply = cluster.take(inbox).pop().expect("a reply");
    text(if reply.payload.is_empty() { &reply.header } else { &reply.payload })
}

/// Returns two clusters, of which the first has the origin `S`.
fn with_remote_origin() -> TestCluster {
    let mut cluster = TestCluster::super_cluster(&[3, 3]);
    cluster.add_stream(json!({ "allow_direct": true, "placement": { "cluster": "C0" } }));
    cluster
}

/// Adds the mirror `T` of `S` to the second cluster.
fn add_remote_mirror(cluster: &mut TestCluster, config: Value) {
    let usual = json!({
        "name": "T", "mirror": { "name": "S" }, "allow_direct": true, "placement": { "cluster": "C1" }
    });
    cluster.add_stream(merged(usual, config));
}

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
enum Reader {
    Source,
    Mirror,
    /// A mirror with `mirror_start_over`.
    RestartingMirror,
}

/// The copy `T` gets four messages of `S`. After the event, `S` gets five more.
fn check(servers: usize, replicas: usize, retention: &str, event: Event, reader: Reader) {
    println!("{servers} servers, R{replicas}, {retention}, {event:?}, {reader:?}");
    let is_mirror = reader != Reader::Source;
    let starts_over = reader == Reader::RestartingMirror;
    let mut cluster =
        if servers == 1 { TestCluster::standalone() } else { TestCluster::new(servers) };
    let storage = if event == Event::Restart { "memory" } else { "file" };
    let origin = json!({
        "retention": retention, "num_replicas": replicas, "storage": storage, "allow_direct": true
    });
    let link = json!({ "name": "S" });
    let link = if is_mirror { json!({ "mirror": link }) } else { json!({ "sources": [link] }) };
    cluster.add_stream(origin.clone());
    let metadata = json!({ "mirror_start_over": starts_over.to_string() });
    let copy =
        json!({ "name": "T", "num_replicas": servers, "metadata": metadata, "allow_direct": true });
    cluster.add_stream(merged(copy, link));
    cluster.seconds(3);
    publish(&mut cluster, 1);
    assert_eq!(answering(&cluster), replicas);

    match event {
        Event::Restore | Event::RestoreWithoutConsumers => {
            let inbox = cluster.subscribe(0, "backup");
            let body =
                json!({ "deliver_subject": "backup", "no_consumers": event != Event::Restore });
            let backup = cluster.api(0, "STREAM.SNAPSHOT.S", &body.to_string());
            cluster.seconds(2);
            let chunks = cluster.take(inbox).into_iter().map(|chunk| chunk.payload);
            let chunks: Vec<_> = chunks.filter(|chunk| !chunk.is_empty()).collect();
            publish(&mut cluster, 3);
            cluster.api(0, "STREAM.DELETE.S", "");
            restore(&mut cluster, &backup["config"], &chunks);
        }
        Event::Recreate => {
            publish(&mut cluster, 3);
            cluster.api(0, "STREAM.DELETE.S", "");
            cluster.add_stream(origin);
        }
        Event::Restart => {
            publish(&mut cluster, 3);
            let hosts = cluster.hosts("S");
            hosts.iter().for_each(|server| cluster.kill(*server, false));
            hosts.iter().for_each(|server| cluster.start(*server));
            cluster.seconds(12);
            cluster.leader_of("S");
        }
    }
    // Wait until the copy has its consumer on the origin, because an interest stream keeps no
    // messages before that.
    if retention == "interest" {
        cluster.seconds(30);
    }
    publish(&mut cluster, 5);
    cluster.seconds(40);

    assert_eq!(answering(&cluster), replicas);
    assert_eq!(get_of_copy(&mut cluster, 0) == STOPPED, reader == Reader::Mirror);
    let state = cluster.api(0, "STREAM.INFO.S", "")["state"].take();
    let left = state["messages"].as_u64();
    let copy = cluster.api(0, "STREAM.INFO.T", "");
    if starts_over {
        assert_eq!(copy["state"]["last_seq"], state["last_seq"], "{copy}");
        assert!(copy["state"]["messages"].as_u64() >= Some(5), "{copy}");
        assert!(copy["mirror"]["error"].is_null(), "{copy}");
        assert_eq!(cluster.log().matches("starts over").count(), 1, "{}", cluster.log());
    } else if is_mirror {
        assert_eq!(copy["state"]["messages"], 4, "{copy}");
        assert!(copy["mirror"]["error"].to_string().contains("other messages"), "{copy}");
        assert!(left >= Some(5), "{left:?}");
    } else {
        assert_eq!(copy["state"]["messages"], 9, "{copy}");
        assert!(retention == "limits" || left == Some(0), "{left:?}");
    }
}

fn check_all(servers: usize, replicas: usize, events: &[Event]) {
    for event in events {
        for retention in ["limits", "workqueue", "interest"] {
            for reader in [Reader::Source, Reader::Mirror, Reader::RestartingMirror] {
                check(servers, replicas, retention, *event, reader);
            }
        }
    }
}

const REPLACEMENTS: [Event; 3] = [Event::Restore, Event::RestoreWithoutConsumers, Event::Recreate];

#[test]
#[ignore = "long"]
fn no_message_of_a_replaced_origin_is_lost_on_a_single_server() {
    check_all(1, 1, &REPLACEMENTS);
}

#[test]
#[ignore = "long"]
fn no_message_of_a_replaced_origin_is_lost_in_a_cluster() {
    check_all(3, 1, &REPLACEMENTS);
    check_all(3, 3, &REPLACEMENTS);
}

#[test]
#[ignore = "long"]
fn copies_miss_no_new_message_after_a_memory_origin_restarts() {
    check_all(3, 1, &[Event::Restart]);
    check_all(3, 3, &[Event::Restart]);
}

/// `S` with its source `T` and its mirror `M`, which are on all three servers.
fn with_copies(origin: Value) -> TestCluster {
    let mut cluster = TestCluster::with_stream(origin);
    cluster.add_stream(json!({ "name": "T", "sources": [{ "name": "S" }] }));
    cluster.add_stream(json!({ "name": "M", "mirror": { "name": "S" } }));
    cluster.seconds(3);
    cluster
}

#[test]
#[ignore = "long"]
fn elections_and_restarts_cause_no_duplicates_in_sources_and_do_not_stop_mirrors() {
    for origin in [
        json!({}),
        json!({ "storage": "memory" }),
        json!({ "retention": "interest" }),
        json!({ "retention": "interest", "num_replicas": 1 }),
    ] {
        let mut cluster = with_copies(origin.clone());
        // Add a consumer that reads nothing, so that the origin keeps its messages and a bug could
        // copy them again.
        cluster.add_consumer(json!({}));
        for round in 0..9 {
            cluster.fill(round * 2..round * 2 + 2);
            let stream = ["S", "T", "M"][round % 3];
            let leader = cluster.leading(stream);
            cluster.kill(leader, round % 2 == 0);
            cluster.seconds([0, 8][round % 2]);
            cluster.start(leader);
            cluster.seconds(12);
        }
        for stream in ["T", "M"] {
            assert_eq!(cluster.content(stream), numbers(0..18), "{stream} of {origin}");
        }
    }
}

/// This case occurs when our server takes over the directory of a Go server to which the stream had
/// moved, because a Go server writes no epoch file.
#[test]
#[ignore = "long"]
fn lost_epoch_file_of_an_origin_causes_no_duplicates_and_does_not_stop_mirrors() {
    let mut cluster = with_copies(json!({ "num_replicas": 1 }));
    cluster.fill(0..3);
    cluster.seconds(3);

    let host = cluster.hosts("S")[0];
    cluster.take_down(host);
    cluster.disk(host).remove_file(Path::new("/js/A/streams/S/epochs.db")).expect("a record");
    cluster.start(host);
    cluster.seconds(12);
    cluster.fill(3..5);
    cluster.seconds(30);
    for stream in ["T", "M"] {
        assert_eq!(cluster.content(stream), numbers(0..5), "{stream}");
    }
}

/// The log that had the epochs is gone, so the epochs must come with the catch-up.
#[test]
#[ignore = "long"]
fn a_rebuilt_replica_knows_the_epochs_of_its_stream_and_of_its_source() {
    for rebuilt in ["S", "T", "M"] {
        let mut cluster = with_copies(json!({}));
        cluster.fill(0..3);
        cluster.seconds(3);
        let (backup, chunks) = back_up(&mut cluster);
        cluster.step_down("S");
        cluster.fill(3..6);
        cluster.seconds(5);

        let follower = cluster.followers(rebuilt)[0];
        cluster.discard_log(Some(rebuilt));
        cluster.kill(follower, false);
        cluster.wipe(follower);
        cluster.start(follower);
        cluster.seconds(20);
        cluster.converge();
        cluster.mute(&["$JS.API.CONSUMER.CREATE."]);
        cluster.make_leader(rebuilt, follower);
        cluster.fill(6..7);
        if rebuilt == "S" {
            cluster.mute(&[]);
        }
        cluster.seconds(15);
        let copied = [cluster.content("T"), cluster.content("M")];
        assert!(copied.iter().all(|it| *it == numbers(0..it.len().max(6))), "{copied:?}");

        cluster.api(0, "STREAM.DELETE.S", "");
        restore(&mut cluster, &backup["config"], &chunks);
        cluster.fill(7..17);
        cluster.mute(&[]);
        cluster.seconds(40);
        let [in_source, in_mirror] = copied;
        assert_eq!(cluster.content("T"), [in_source, numbers(7..17)].concat(), "{rebuilt}");
        assert_eq!(cluster.content("M"), in_mirror, "{rebuilt}");
    }
}

/// A killed replica has the last message in its store, and that message's epoch only in its log.
/// Regression test: the replica lost that log without a catch-up, and kept the former epoch.
#[test]
#[ignore = "long"]
fn a_replica_that_never_replays_its_log_reports_no_outdated_epoch() {
    for gets_new_group in [false, true] {
        let mut cluster = with_copies(json!({}));
        cluster.fill(0..1);
        cluster.seconds(3);
        cluster.discard_log(Some("S"));
        cluster.step_down("S");
        // A large message does not stay in the store's write buffer.
        cluster.send_all(&[("s.a", "", "x".repeat(300_000).as_str())]);
        cluster.seconds(3);

        let victim = cluster.followers("S")[0];
        cluster.kill(victim, false);
        cluster.seconds(10);
        if gets_new_group {
            for replicas in [1, 3] {
                cluster.begin_edit(json!({ "num_replicas": replicas }));
                cluster.seconds(10);
            }
        } else {
            cluster.discard_log(Some("S"));
        }
        cluster.start(victim);
        cluster.seconds(20);
        cluster.converge();
        cluster.make_leader("S", victim);
        cluster.fill(2..3);
        cluster.seconds(30);
        for stream in ["T", "M"] {
            assert_eq!(cluster.content(stream).len(), 3, "{stream}, {gets_new_group}");
        }
    }
}

#[test]
#[ignore = "long"]
fn disconnected_source_misses_no_messages_when_its_origin_is_restored_twice() {
    let mut cluster = with_copies(json!({}));
    cluster.fill(0..3);
    let mut backup = back_up(&mut cluster);
    cluster.fill(3..8);
    cluster.seconds(3);

    cluster.mute(&["$JS.API.CONSUMER.CREATE."]);
    for numbers in [8..18, 18..20] {
        cluster.api(0, "STREAM.DELETE.S", "");
        restore(&mut cluster, &backup.0["config"], &backup.1);
        cluster.fill(numbers);
        backup = back_up(&mut cluster);
    }
    cluster.mute(&[]);
    cluster.seconds(40);
    assert_eq!(cluster.content("T"), numbers(0..20));
}

/// The origin keeps its identity, and has restarted since it lost its messages.
#[test]
#[ignore = "long"]
fn a_source_starts_over_with_an_origin_that_has_lost_all_its_replicas() {
    for replicas in [1, 2] {
        let mut cluster = TestCluster::new(5);
        cluster.add_stream(json!({ "num_replicas": replicas }));
        cluster.add_stream(json!({ "name": "T", "sources": [{ "name": "S" }], "num_replicas": 5 }));
        cluster.fill(0..5);
        cluster.seconds(3);

        cluster.mute(&["$JS.API.CONSUMER.CREATE."]);
        let peers = cluster.peers("S");
        for (is_wiped, numbers) in [(true, 5..12), (false, 12..14)] {
            peers.iter().for_each(|server| cluster.kill(*server, false));
            if is_wiped {
                peers.iter().for_each(|server| cluster.wipe(*server));
            }
            peers.iter().for_each(|server| cluster.start(*server));
            cluster.seconds(30);
            cluster.fill(numbers);
        }
        cluster.mute(&[]);
        cluster.seconds(40);
        assert_eq!(cluster.content("T"), numbers(0..14), "R{replicas}");
    }
}

/// As after a failover, the new origin has a different identity but the same messages.
#[test]
#[ignore = "long"]
fn a_mirror_continues_when_its_origin_is_recreated_with_the_same_messages() {
    let mut cluster = TestCluster::with_stream(json!({}));
    for name in ["T", "SPARE"] {
        cluster.add_stream(json!({ "name": name, "mirror": { "name": "S" } }));
    }
    cluster.fill(0..3);
    assert_eq!(cluster.content("SPARE"), numbers(0..3));

    cluster.call_ok("STREAM.DELETE.S", Value::Null);
    cluster.edit("SPARE", json!({ "mirror": null }));
    cluster.add_stream(json!({ "name": "S", "mirror": { "name": "SPARE" } }));
    cluster.seconds(20);
    cluster.edit("S", json!({ "mirror": null, "subjects": ["s.>"] }));
    cluster.step_down("T");
    cluster.fill(3..5);
    cluster.seconds(5);
    assert_eq!(cluster.content("T"), numbers(0..5));
}

/// Regression test: a mirror did not report where its messages begin, so its own copies skipped the
/// new messages.
#[test]
#[ignore = "long"]
fn a_source_of_a_memory_mirror_misses_no_message_after_all_servers_restart() {
    for (storage, replicas) in [("memory", 1), ("memory", 3), ("file", 1), ("file", 3)] {
        let mut cluster = TestCluster::with_stream(json!({ "storage": storage }));
        cluster.add_stream(json!({
            "name": "M", "mirror": { "name": "S" }, "storage": "memory", "num_replicas": replicas
        }));
        cluster.add_stream(json!({ "name": "T", "sources": [{ "name": "M" }] }));
        cluster.add_stream(json!({ "name": "U", "mirror": { "name": "M" } }));
        cluster.fill(0..3);
        cluster.seconds(5);

        cluster.restart_all(false);
        cluster.fill(3..8);
        cluster.seconds(40);
        assert_eq!(cluster.content("T"), numbers(0..8), "{storage} R{replicas}");
        let mirrored = if storage == "memory" { 3 } else { 8 };
        assert_eq!(cluster.content("U"), numbers(0..mirrored), "{storage} R{replicas}");
    }
}

/// If `T` kept its position in `M` across the restart, `T` would skip messages 3 and 4.
#[test]
#[ignore = "long"]
fn a_source_starts_over_when_its_origin_is_a_memory_stream_refilled_after_a_restart() {
    let mut cluster = TestCluster::with_stream(json!({}));
    cluster.add_stream(json!({ "name": "M", "sources": [{ "name": "S" }], "storage": "memory" }));
    cluster.add_stream(json!({ "name": "T", "sources": [{ "name": "M" }] }));
    cluster.fill(0..3);
    cluster.seconds(5);
    cluster.api(0, "STREAM.PURGE.S", r#"{"keep":1}"#);

    cluster.restart_all(false);
    cluster.fill(3..6);
    cluster.seconds(40);
    assert_eq!(cluster.content("T"), [numbers(0..3), numbers(2..6)].concat());
}

#[test]
#[ignore = "long"]
fn mirror_serves_no_direct_gets_for_its_origin_while_stuck_on_a_refused_message() {
    let mut cluster = with_remote_origin();
    add_remote_mirror(&mut cluster, json!({ "max_msg_size": 100 }));
    publish(&mut cluster, 1);
    cluster.send("s.a", "", &"x".repeat(200));
    assert_eq!(answering(&cluster), 3);
    cluster.step_down("T");
    for _ in 0..20 {
        cluster.seconds(1);
        assert_eq!(answering(&cluster), 3);
    }

    cluster.edit("T", json!({ "max_msg_size": -1 }));
    cluster.seconds(30);
    assert_eq!(answering(&cluster), 6);
    // Regression test: after any update, the mirror's leader stopped answering direct gets for the
    // origin.
    cluster.edit("T", json!({ "description": "changed" }));
    cluster.seconds(3);
    assert_eq!(answering(&cluster), 6);
}

#[test]
#[ignore = "long"]
fn mirror_answers_while_its_origin_is_unreachable() {
    let mut cluster = with_remote_origin();
    add_remote_mirror(&mut cluster, json!({}));
    publish(&mut cluster, 1);
    (0..3).for_each(|server| cluster.kill(server, false));
    for _ in 0..12 {
        cluster.seconds(5);
        assert_eq!((answering(&cluster), &*get_of_copy(&mut cluster, 3)), (3, "x"));
    }
}

#[test]
#[ignore = "long"]
fn mirror_refuses_direct_gets_from_the_deletion_of_its_origin_until_its_promotion() {
    let mut cluster = with_remote_origin();
    add_remote_mirror(&mut cluster, json!({}));
    publish(&mut cluster, 1);
    assert_eq!((answering(&cluster), &*get_of_copy(&mut cluster, 3)), (6, "x"));

    cluster.call_ok("STREAM.DELETE.S", Value::Null);
    for second in 0..70 {
        if second == 30 {
            // The next leader cannot find out for itself that the origin is gone.
            cluster.mute(&["$JS.API.CONSUMER.CREATE."]);
            cluster.step_down("T");
        }
        assert_eq!((answering(&cluster), &*get_of_copy(&mut cluster, 3)), (0, STOPPED), "{second}");
        cluster.seconds(1);
    }
    assert_eq!(cluster.api(3, "STREAM.MSG.GET.T", r#"{"seq":1}"#)["message"]["seq"], 1);

    let promoted = json!({ "name": "T", "num_replicas": 3, "allow_direct": true, "placement": { "cluster": "C1" } });
    cluster.call_ok("STREAM.UPDATE.T", promoted);
    assert_eq!(get_of_copy(&mut cluster, 3), "x");
}

#[test]
#[ignore = "long"]
fn a_stopped_mirror_stays_stopped_after_a_crash_while_its_origin_is_out_of_reach() {
    for replicas in [1, 3] {
        let mut cluster = with_remote_origin();
        add_remote_mirror(&mut cluster, json!({ "num_replicas": replicas }));
        publish(&mut cluster, 1);
        cluster.call_ok("STREAM.DELETE.S", Value::Null);
        cluster.seconds(3);

        cluster.mute(&["$JS.API.CONSUMER.CREATE."]);
        cluster.restart_all(true);
        for _ in 0..30 {
            cluster.seconds(1);
            assert_eq!(answering(&cluster), 0, "R{replicas}");
        }
        assert_eq!(get_of_copy(&mut cluster, 3), STOPPED, "R{replicas}");
    }
}

#[test]
#[ignore = "long"]
fn mirror_answers_again_when_its_origin_is_restored_with_the_same_messages() {
    let mut cluster = with_remote_origin();
    add_remote_mirror(&mut cluster, json!({}));
    publish(&mut cluster, 1);
    let (backup, chunks) = back_up(&mut cluster);
    cluster.call_ok("STREAM.DELETE.S", Value::Null);
    cluster.seconds(20);
    restore(&mut cluster, &backup["config"], &chunks);
    cluster.seconds(45);
    assert_eq!((answering(&cluster), &*get_of_copy(&mut cluster, 3)), (6, "x"));
}

/// Regression test: the partial mirror randomly answered that the origin's other keys had no value.
#[test]
#[ignore = "long"]
fn filtered_mirror_serves_direct_gets_only_for_fully_copied_subjects() {
    for (part, expected) in [
        (json!({ "filter_subject": ">" }), &["", ".>"][..]),
        (json!({ "filter_subject": "s.a" }), &[".s.a"]),
        (json!({ "subject_transforms": [{ "src": "s.a" }, { "src": "s.b" }] }), &[".s.a", ".s.b"]),
        (json!({ "subject_transforms": [{ "src": "s.a", "dest": "s.b" }] }), &[]),
        (json!({ "opt_start_seq": 2 }), &[]),
    ] {
        let mut cluster = with_remote_origin();
        let mirror = merged(json!({ "name": "S" }), part);
        add_remote_mirror(&mut cluster, json!({ "mirror": mirror }));
        publish(&mut cluster, 2);

        let mut all: Vec<_> = (3..6).flat_map(|it| cluster.subjects_of(it, false)).collect();
        all.sort();
        let mut served: Vec<&str> =
            all.iter().filter_map(|it| it.strip_prefix("$JS.API.DIRECT.GET.S")).collect();
        served.dedup();
        assert_eq!(served, expected, "{mirror}");
    }
}

#[test]
#[ignore = "long"]
fn followers_of_a_lagging_mirror_answer_no_direct_gets_for_the_origin() {
    let mut cluster = with_remote_origin();
    cluster.send_all(&vec![("s.a", "", ""); 1_100]);
    add_remote_mirror(&mut cluster, json!({ "max_msgs": 1, "discard": "new" }));
    cluster.seconds(3);
    assert_eq!(answering(&cluster), 3);
    cluster.edit("T", json!({ "max_msgs": -1 }));
    cluster.seconds(30);
    assert_eq!(answering(&cluster), 6);
}

/// Regression test: a mirror has no duplicate window, so its replica needed no catch-up, and forgot
/// its epochs.
#[test]
#[ignore = "long"]
fn replica_catching_up_to_a_purged_mirror_receives_the_origins_epochs() {
    let mut cluster = with_copies(json!({}));
    cluster.fill(0..3);
    let (backup, chunks) = back_up(&mut cluster);
    let follower = cluster.followers("M")[0];
    cluster.take_down(follower);
    cluster.fill(3..8);
    cluster.seconds(30);
    cluster.call_ok("STREAM.PURGE.M", Value::Null);
    cluster.discard_log(Some("M"));
    cluster.start(follower);
    cluster.seconds(20);

    cluster.mute(&["$JS.API.CONSUMER.CREATE."]);
    cluster.make_leader("M", follower);
    cluster.api(0, "STREAM.DELETE.S", "");
    restore(&mut cluster, &backup["config"], &chunks);
    cluster.fill(8..18);
    cluster.mute(&[]);
    cluster.seconds(40);
    let info = cluster.api(0, "STREAM.INFO.M", "");
    assert!(info["mirror"]["error"].to_string().contains("other messages"), "{info}");
}

#[test]
#[ignore = "long"]
fn setting_mirror_start_over_recreates_a_stopped_mirror_on_all_replicas() {
    for (replicas, by_snapshot) in [(1, false), (3, false), (3, true)] {
        let mut cluster = TestCluster::with_stream(json!({ "storage": "memory" }));
        cluster.add_stream(
            json!({ "name": "M", "mirror": { "name": "S" }, "num_replicas": replicas }),
        );
        cluster.try_consumer("M", json!({ "name": "c", "durable_name": "c" }));
        cluster.fill(0..5);
        cluster.seconds(3);
        cluster.restart_all(false);
        cluster.fill(5..7);
        cluster.seconds(100);
        assert_eq!(cluster.content("M"), numbers(0..5));
        let old = cluster.assignment("M");

        let away = cluster.followers("M").first().copied();
        away.into_iter().for_each(|server| cluster.take_down(server));
        cluster.seconds(5);
        let refused =
            cluster.try_update("M", json!({ "metadata": { "mirror_start_over": "yes" } }));
        assert!(refused["error"].to_string().contains("true or false"), "{refused}");
        cluster.update("M", json!({ "metadata": { "mirror_start_over": "true" } }));
        cluster.seconds(5);
        if by_snapshot {
            cluster.discard_log(None);
        }
        away.into_iter().for_each(|server| cluster.start(server));
        cluster.converge();
        assert_eq!(cluster.content("M"), numbers(5..7), "R{replicas}");
        assert_eq!(cluster.api(0, "CONSUMER.NAMES.M", "")["total"], 0);

        // A late request affects neither the new mirror nor a deleted mirror.
        let new = cluster.assignment("M");
        assert_eq!(new.group.peers, old.group.peers);
        for (assignment, exists) in [(&old, true), (&new, false)] {
            if !exists {
                cluster.call_ok("STREAM.DELETE.M", Value::Null);
            }
            let created = assignment.created.to_timestamp();
            let request =
                json!({ "account": "A", "stream": "M", "created": created, "from": ([0; 8]) });
            cluster.publish_as_system(0, start_over::SUBJECT, "", request.to_string().as_bytes());
            cluster.seconds(1);
            let found = cluster.assignments().stream("A", "M").map(|it| it.assignment.created);
            assert_eq!(found, exists.then_some(new.created));
        }
    }
}
