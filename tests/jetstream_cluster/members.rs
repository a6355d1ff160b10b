//! Servers join and leave the meta group, lose their disks, and restart.

use serde_json::{Value, json};
use std::path::PathBuf;
use support::harness::{Cluster, Layout, error_code, eventually};

fn stream(name: &str, replicas: usize) -> Value {
    json!({ "name": name, "num_replicas": replicas })
}

fn stored(cluster: &Cluster, n: usize, path: &str) -> PathBuf {
    cluster.nodes[n].store.path().join("jetstream").join(path)
}

/// The streams in a directory of streams that were set aside.
fn set_aside(cluster: &Cluster, n: usize, dir: &str) -> Vec<String> {
    let entries = std::fs::read_dir(stored(cluster, n, dir)).into_iter().flatten().flatten();
    let name = |entry: std::fs::DirEntry| {
        entry.file_name().to_string_lossy().rsplit('.').next().map(str::to_owned)
    };
    let mut names: Vec<String> = entries.filter_map(name).collect();
    names.sort();
    names
}

/// Waits until exactly these streams are set aside as orphans; a background job moves them.
#[track_caller]
fn wait_for_orphans(cluster: &Cluster, n: usize, expected: &[&str]) {
    eventually("orphans", || match set_aside(cluster, n, "SYS/.orphans") {
        found if found == expected => Ok(()),
        found => Err(format!("{found:?}")),
    });
}

fn messages(cluster: &Cluster, stream: &str) -> Value {
    let mut client = cluster.client(cluster.other_than(&[]));
    let info = client
        .api_until(&format!("STREAM.INFO.{stream}"), |info| info["cluster"]["leader"].is_string());
    info["state"]["messages"].clone()
}

/// Three servers, each with its name as its tag.
fn named_servers() -> Cluster {
    let mut cluster = Cluster::plan(Layout::of(3));
    cluster.nodes.iter_mut().for_each(|node| node.extra = format!("server_tags: [{}]", node.name));
    cluster.start_all();
    cluster
}

fn stream_on(name: &str, server: &str) -> Value {
    json!({ "name": name, "placement": { "tags": [server] } })
}

/// Without a quorum, the log names the missing servers. Restarting servers under the old names
/// restores the quorum.
#[test]
#[ignore = "long"]
fn the_log_says_which_servers_are_missing() {
    let mut cluster = Cluster::plan(Layout::of(3));
    cluster.launch(0);
    cluster.wait_for_log(0, "no metadata leader: 1 of 3 servers available");
    cluster.start_all();
    cluster.client(0).create_stream(stream("S", 3));
    cluster.client(0).publish("S", "kept");
    // The two servers that lose their disks could be the only ones that have confirmed the message.
    cluster.settled_peers("S", 3);
    eventually("the names are saved", || {
        let names = std::fs::read_to_string(stored(&cluster, 0, "SYS/_js_/members.json"));
        names.ok().filter(|names| names.contains("S1") && names.contains("S2")).ok_or(String::new())
    });
    cluster.kill(0);
    for n in [1, 2] {
        cluster.wipe(n);
    }
    cluster.launch(0);
    let line = cluster.wait_for_log(0, "1 of 3 servers available, 2 needed; missing: ");
    assert!(line.contains("S1") && line.contains("S2") && line.contains("META.RESCUE"), "{line}");
    cluster.start_all();
    cluster.settled_peers("S", 3);
    assert_eq!(messages(&cluster, "S"), 1);
}

/// Empty servers never outvote the one that has the data, and say that they are empty.
#[test]
#[ignore = "long"]
fn two_wiped_servers_that_start_first_recover_their_data_from_the_third() {
    let mut cluster = Cluster::start(3);
    let mut client = cluster.client(0);
    client.create_stream(stream("S", 3));
    client.create_consumer("S", json!({ "durable_name": "c", "ack_policy": "explicit" }));
    client.publish("S", "one");
    client.publish("S", "two");
    let first = client.fetch("S", "c");
    client.ack(&first);
    cluster.settled_peers("S", 3);
    cluster.settled_peers("S.c", 3);
    cluster.stop(2);
    for n in [0, 1] {
        cluster.wipe(n);
        cluster.launch(n);
    }
    cluster.wait_for_log(0, "no metadata leader: 2 of 3 servers available");
    cluster.start_all();
    cluster.wait_for_log(0, "started with an empty meta state");
    cluster.settled_peers("S", 3);
    cluster.settled_peers("S.c", 3);
    cluster.kill(2);
    assert_eq!(messages(&cluster, "S"), 2);
    assert_eq!(cluster.client(0).fetch("S", "c").text(), "two");
}

/// Regression test: the only copy of a stream was lost with a disk or a removed server, and nothing
/// was logged.
#[test]
#[ignore = "long"]
fn the_log_reports_joining_and_leaving_servers_and_streams_that_start_empty() {
    let mut cluster = named_servers();
    let mut client = cluster.client(0);
    client.create_stream(stream("SHARED", 3));
    client.create_stream(stream_on("ALONE", "S2"));
    client.publish("ALONE", "lost");
    cluster.settled_peers("SHARED", 3);
    cluster.kill(2);
    // Wait for the new leader, because a publish that is still routed to the killed leader gets no
    // reply.
    cluster.stream_leader("SHARED");
    client.fill_stream("SHARED", 5);
    cluster.launch(2);
    cluster.wait_for_log(2, "stream 'A > SHARED': caught up with its leader at entry ");
    client.wait_for_messages("ALONE", 1);
    assert!(!cluster[2].log_lines().concat().contains("EMPTY"), "a restart loses nothing");

    cluster.wipe(2);
    cluster.launch(2);
    let line = cluster.wait_for_log(2, "stream 'A > ALONE' is re-created EMPTY on S2: ");
    assert!(line.contains("[ERR]"), "{line}");

    let added = cluster.add("C0");
    cluster.nodes[added].extra = "server_tags: [S2]".to_owned();
    cluster.start_all();
    cluster.wait_for_log(0, "JetStream cluster added server S3");
    let refusal = cluster.system(0).api("SERVER.REMOVE", json!({ "peer": "S2" }));
    assert_eq!(error_code(&refusal), 10075, "the running server has the only replica");
    cluster.stop(2);
    cluster.wait_until_ready();
    cluster.system(0).api_ok("SERVER.REMOVE", json!({ "peer": "S2" }));
    cluster.wait_for_log(0, "JetStream cluster removed server S2");
    let lost = "stream 'A > ALONE' is re-created EMPTY on S3: its messages were only on S2";
    assert!(cluster.wait_for_log(0, lost).contains("[ERR]"));
}

/// A removed server stops its JetStream, and comes back empty.
#[test]
#[ignore = "long"]
fn a_removed_server_disables_jetstream_and_its_replicas_move_to_other_servers() {
    let mut cluster = Cluster::start(4);
    let mut client = cluster.client(0);
    client.create_stream(stream("S", 3));
    client.publish("S", "one");
    let removed = cluster.settled_peers("S", 3)[2];
    let mut system = cluster.system(0);
    system.subscribe("$JS.EVENT.ADVISORY.SERVER.REMOVED");
    cluster.wait_for_interest(0, "SYS", "$JS.EVENT.ADVISORY.SERVER.REMOVED");
    for (body, code) in [(Value::Null, 10003), (json!({ "peer": "nobody" }), 10044)] {
        assert_eq!(error_code(&system.api("SERVER.REMOVE", body)), code);
    }
    let name = cluster.nodes[removed].name.clone();
    assert_eq!(system.api_ok("SERVER.REMOVE", json!({ "peer": name }))["success"], true);
    assert_eq!(system.next_message().json()["server"], name);
    cluster
        .wait_for_log(removed, "JetStream being DISABLED, our server was removed from the cluster");
    cluster.settled_on("S", |peers| peers.len() == 3 && !peers.contains(&removed));
    wait_for_orphans(&cluster, removed, &["S"]);
    // The removed server's clients still reach JetStream on the other servers.
    assert_eq!(
        cluster.client(removed).api_ok("STREAM.INFO.S", Value::Null)["state"]["messages"],
        1
    );
    assert_eq!(error_code(&client.api("STREAM.CREATE.T", stream("T", 4))), 10005);

    cluster.restart(removed);
    cluster.system(0).api_ok("META.LEADER.STEPDOWN", Value::Null);
    assert_eq!(cluster.client(removed).publish("S", "two"), 2);
    assert!(!stored(&cluster, removed, "A/streams/S").exists());
}

#[test]
#[ignore = "long"]
fn a_meta_group_that_has_lost_its_majority_is_rescued() {
    let mut cluster = Cluster::start(3);
    let survivor = cluster.other_than(&[cluster.meta_leader()]);
    let mut client = cluster.client(survivor);
    client.create_stream(stream("S", 3));
    client.publish("S", "kept");
    cluster.settled_peers("S", 3);
    let mut system = cluster.system(survivor);
    let refused = system.api("META.RESCUE", json!({ "quorum_needed": 1 }));
    assert_eq!(
        refused["error"]["description"],
        "JetStream system rescue not applied: raft: leader is known"
    );
    let lost: Vec<usize> = (0..3).filter(|n| *n != survivor).collect();
    lost.iter().for_each(|n| cluster.kill(*n));
    system.subscribe("$JS.EVENT.ADVISORY.SERVER.META_RESCUE");
    assert_eq!(error_code(&system.api("META.RESCUE", json!({ "quorum_needed": 3 }))), 10224);
    let rescued = eventually("a rescue", || {
        let response = system.try_api("META.RESCUE", &json!({ "quorum_needed": 1 }))?;
        if error_code(&response) == 0 { Ok(response) } else { Err(response.to_string()) }
    });
    assert_eq!((&rescued["prev_quorum"], &rescued["new_quorum"]), (&json!(2), &json!(1)));
    assert_eq!(system.next_message().json()["server"], cluster.nodes[survivor].name);
    assert_eq!(cluster.meta_leader(), survivor);
    for n in lost {
        system.api_ok("SERVER.REMOVE", json!({ "peer": cluster.nodes[n].name }));
    }
    assert_eq!(client.publish("S", "more"), 2);
    client.create_stream(stream("T", 1));
    let meta = &cluster[survivor].monitor("/jsz")["meta_cluster"];
    assert!(meta["quorum_needed"] == 1 && meta["rescue"] != true, "the rescue has ended: {meta}");
}

#[test]
#[ignore = "long"]
fn streams_can_be_created_while_a_server_is_down_and_its_replicas_catch_up_later() {
    let mut cluster = Cluster::start(3);
    let down = cluster.other_than(&[cluster.meta_leader()]);
    cluster.stop(down);
    let mut client = cluster.client(cluster.other_than(&[]));
    client.create_stream(stream("S", 3));
    client.create_consumer("S", json!({ "durable_name": "c", "ack_policy": "explicit" }));
    client.publish("S", "one");
    for n in 0..6 {
        let single = client.create_stream(stream(&format!("R1_{n}"), 1));
        assert_ne!(cluster.peers_in(&single), [down]);
        client.create_consumer("S", json!({ "name": format!("watcher{n}") }));
    }
    cluster.launch(down);
    cluster.settled_peers("S", 3);
    cluster.settled_peers("S.c", 3);
    cluster.make_leader("S", down);
    let info = client.api_until("STREAM.INFO.S", |info| {
        cluster.number_of(&info["cluster"]["leader"]) == Some(down)
    });
    assert_eq!(info["state"]["messages"], 1);
}

#[test]
#[ignore = "long"]
fn single_servers_that_become_a_cluster_keep_their_streams() {
    let mut cluster = Cluster::plan(Layout::of(3));
    for n in [0, 1] {
        cluster.nodes[n].is_clustered = false;
        cluster.launch(n);
        let mut client = cluster.client(n);
        client.create_stream(stream("BOTH", 1));
        if n == 0 {
            client.create_stream(json!({ "name": "S", "retention": "interest" }));
            client.create_consumer("S", json!({ "durable_name": "c", "ack_policy": "explicit" }));
            for text in ["one", "two", "three"] {
                client.publish("S", text);
            }
            let first = client.fetch("S", "c");
            client.ack(&first);
        }
        cluster.stop(n);
        cluster.nodes[n].is_clustered = true;
    }
    cluster.start_all();
    let mut client = cluster.client(2);
    cluster.settled_on("S", |peers| peers == [0]);
    let second = client.fetch("S", "c");
    assert_eq!(second.text(), "two");
    client.ack(&second);
    client.api_ok(
        "STREAM.UPDATE.S",
        json!({ "name": "S", "retention": "interest", "num_replicas": 3 }),
    );
    cluster.settled_peers("S", 3);
    cluster.settled_peers("S.c", 3);
    // One of the two streams with the same name is the cluster's, and the other one is kept.
    eventually("a conflict", || {
        let kept = [0, 1].map(|n| set_aside(&cluster, n, "SYS/.conflicts")).concat();
        if kept == ["BOTH"] { Ok(()) } else { Err(format!("{kept:?}")) }
    });
    cluster.settled_peers("BOTH", 1);
    cluster.kill(0);
    assert_eq!(client.fetch("S", "c").text(), "three");
}

/// Assets deleted while a server was down are removed, but a lost meta state removes nothing.
#[test]
#[ignore = "long"]
fn a_server_that_returns_drops_deleted_assets_and_keeps_the_others() {
    let mut cluster = named_servers();
    let mut client = cluster.client(0);
    for name in ["KEPT", "DELETED", "RECREATED"] {
        client.create_stream(stream_on(name, "S2"));
        client.create_consumer(name, json!({ "durable_name": "gone" }));
        client.publish(name, "old");
    }
    cluster.stop(2);
    client.api_until("STREAM.INFO.KEPT", |info| error_code(info) == 10118);
    let list = client.api_ok("STREAM.LIST", Value::Null);
    assert_eq!(list["missing"], json!(["DELETED", "KEPT", "RECREATED"]));
    assert_eq!(list["streams"][1]["cluster"]["replicas"][0]["offline"], true);
    assert_eq!(error_code(&client.api("CONSUMER.INFO.KEPT.gone", Value::Null)), 10119);
    for call in ["STREAM.DELETE.DELETED", "STREAM.DELETE.RECREATED", "CONSUMER.DELETE.KEPT.gone"] {
        assert_eq!(client.api_ok(call, Value::Null)["success"], true);
    }
    client.create_stream(stream("RECREATED", 3));
    // After these restarts the deletions are in no log, only missing from snapshots.
    for n in [0, 1] {
        cluster.stop(n);
    }
    cluster.start_all();
    cluster.settled_peers("RECREATED", 3);
    assert_eq!((messages(&cluster, "KEPT"), messages(&cluster, "RECREATED")), (json!(1), json!(0)));
    wait_for_orphans(&cluster, 2, &["DELETED", "RECREATED"]);
    let consumer = stored(&cluster, 2, "A/streams/KEPT/obs/gone");
    eventually("the consumer is deleted", || {
        (!consumer.exists()).then_some(()).ok_or(String::new())
    });

    // Stop the server cleanly. After a kill, replaying the journal could recreate the directory
    // that the test removes.
    cluster.stop(2);
    std::fs::remove_dir_all(stored(&cluster, 2, "SYS/_js_/_meta_")).expect("removed");
    cluster.launch(2);
    assert_eq!(messages(&cluster, "KEPT"), 1);
}

/// Streams do not need the meta leader, even after a restart.
#[test]
#[ignore = "long"]
fn a_server_without_a_meta_quorum_serves_its_own_streams() {
    let mut cluster = named_servers();
    let mut client = cluster.client(0);
    client.create_stream(stream_on("S", "S0"));
    client.create_consumer("S", json!({ "durable_name": "c", "ack_policy": "explicit" }));
    client.publish("S", "one");
    (0..3).for_each(|n| cluster.stop(n));
    cluster.launch(0);
    let mut client = cluster.client(0);
    assert_eq!(client.publish("S", "two"), 2);
    assert_eq!(client.fetch("S", "c").text(), "one");
    assert_eq!(client.api_ok("STREAM.INFO.S", Value::Null)["state"]["messages"], 2);
    cluster.wait_for_log(0, "missing: ");
    eventually("a refusal", || {
        let refusal = client.try_api("STREAM.NAMES", &Value::Null).expect_err("no meta leader");
        if refusal.contains("10008") { Ok(()) } else { Err(refusal) }
    });
}

/// Lame duck mode transfers leadership at once, a later kill does no harm, and leaders are
/// rebalanced afterwards.
#[test]
#[ignore = "long"]
fn a_rolling_restart_transfers_leaders_and_rebalances_them() {
    let mut cluster = Cluster::start_with(Layout {
        extra: "lame_duck_duration: 120s\nlame_duck_grace_period: 90s".to_owned(),
        ..Layout::of(3)
    });
    let names: Vec<String> = (0..12).map(|n| format!("S{n}")).collect();
    let mut client = cluster.client(0);
    for name in &names {
        client.create_stream(stream(name, 3));
    }
    let leaders = |cluster: &Cluster, through: usize| {
        let list = cluster.client(through).api_ok("STREAM.LIST", Value::Null);
        let streams = list["streams"].as_array().cloned().unwrap_or_default();
        [0, 1, 2].map(|n| {
            streams.iter().filter(|s| cluster.number_of(&s["cluster"]["leader"]) == Some(n)).count()
        })
    };
    for n in 0..3 {
        // This client's connection keeps the server in lame duck mode.
        let (_held, other) = (cluster.client(n), (n + 1) % 3);
        cluster[n].signal("USR2");
        eventually("a hand-over", || match leaders(&cluster, other) {
            counts if counts[n] == 0 && counts.iter().sum::<usize>() == 12 => Ok(()),
            counts => Err(format!("{counts:?}")),
        });
        assert!(!cluster[n].log_lines().iter().any(|line| line.contains("Initiating Shutdown")));
        cluster.restart(n);
        let mut client = cluster.client(other);
        for name in &names {
            assert_eq!(client.publish(name, "m"), n as u64 + 1);
            cluster.settled_peers(name, 3);
        }
    }
    eventually("spread leaders", || match leaders(&cluster, 0) {
        counts if counts.iter().all(|count| (2..=6).contains(count)) => Ok(()),
        counts => Err(format!("{counts:?}")),
    });
}

/// A corrupt peer id does not become a member, and a corrupt term is not adopted.
#[test]
fn corrupt_raft_messages_change_neither_members_nor_term() {
    let cluster = Cluster::start(3);
    let leader = cluster.meta_leader();
    let mut system = cluster.system(leader);
    system.subscribe("$NRG.AE._meta_");
    let inbox = system.next_message().reply;
    for (term, success) in [(1_u64, 1_u8), (u64::MAX / 2, 0)] {
        let response = [&term.to_le_bytes()[..], &1_u64.to_le_bytes(), b"XXXXXXXX", &[success]];
        system.send(&inbox, "", &[], &response.concat());
    }
    cluster.wait_for_log(leader, "invalid term");
    assert_eq!(error_code(&system.api("SERVER.REMOVE", json!({ "peer_id": "XXXXXXXX" }))), 10044);
    assert_eq!(cluster.meta_leader(), leader);
}

/// A stream that needs a newer server is offline and keeps its files; others work.
#[test]
#[ignore = "long"]
fn a_stream_of_a_newer_server_is_offline_and_untouched() {
    let mut cluster = Cluster::plan(Layout::of(3));
    for (n, node) in cluster.nodes.iter_mut().enumerate() {
        node.name = format!("nats-{n}");
    }
    cluster.start_all();
    let (mut client, mut system) = (cluster.client(0), cluster.system(cluster.meta_leader()));
    let config = client.create_stream(stream("S", 3))["config"].clone();
    client.publish("S", "kept");
    let info = client.api_ok("STREAM.INFO.S", Value::Null);
    // The test proposes updates as a meta leader of a newer version would.
    let mut update = |config: &Value| {
        let peers = ["S1Nunr6R", "yrzKKRBu", "cnrtt3eg"];
        let assignment = json!({
            "client": { "acc": "A" }, "created": info["created"], "stream": config, "sync": "$JSC.SYNC.test",
            "group": { "name": info["cluster"]["raft_group"], "peers": peers, "store": "file", "cluster": "C0" },
        });
        system.send("$NRG.P._meta_", "", &[], format!("\x0b{assignment}").as_bytes());
    };
    let mut newer = config.clone();
    newer["teleport"] = true.into();
    update(&newer);
    let offline = client.api_until("STREAM.INFO.S", |info| error_code(info) == 10194);
    let reason = "unsupported - config error: unknown field \"teleport\"";
    assert_eq!(offline["error"]["description"], format!("stream is offline: {reason}"));
    assert_eq!(client.api_ok("STREAM.LIST", Value::Null)["offline"], json!({ "S": reason }));
    client.create_stream(stream("T", 3));
    assert_eq!(client.publish("T", "m"), 1);
    update(&config);
    assert_eq!(client.publish("S", "more"), 2);
}
