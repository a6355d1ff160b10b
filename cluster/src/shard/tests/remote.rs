//! The meta leader's rules for streams with `remote_after`.

use super::operator::assert_refused;
use super::script::error_code;
use super::test_cluster::{Profile, TestCluster};
use crate::meta::assignment::ProposedConfig;
use crate::meta::nodes::{Implementation, Node, peer_id};
use crate::meta::op::Op;
use crate::shard::meta::evacuation_room::size_in;
use cluster_replication::settings::Settings;
use jetstream_api::level::REQUIRED_LEVEL;
use jetstream_api::message::Incoming;
use jetstream_api::remote::{self, REMOTE_AFTER, REMOTE_LEVEL, RemoteInfo};
use jetstream_api::responses::AccountLimits;
use jetstream_remote::sim::{BucketFault, SimBucket, SimRemote};
use serde_json::{Value, json};
use std::collections::BTreeMap;
use std::ops::{Deref, DerefMut};
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

/// A cluster in which some servers have a bucket each. The first server is the meta leader.
struct Site {
    cluster: TestCluster,
    buckets: Vec<SimBucket>,
    remotes: BTreeMap<usize, SimRemote>,
}

impl Deref for Site {
    type Target = TestCluster;

    fn deref(&self) -> &TestCluster {
        &self.cluster
    }
}

impl DerefMut for Site {
    fn deref_mut(&mut self) -> &mut TestCluster {
        &mut self.cluster
    }
}

impl Site {
    fn of(profiles: Vec<Profile>, with_storage: &[usize]) -> Site {
        let buckets = profiles.iter().map(|_| SimBucket::default()).collect();
        let cluster = TestCluster::started(profiles, Settings::default(), 0);
        let mut site = Site { cluster, buckets, remotes: BTreeMap::new() };
        for &server in with_storage {
            site.kill(server, false);
            site.start_with_storage(server);
        }
        site.notify();
        site.leading("");
        site.make_meta_leader(0);
        site
    }

    fn new(servers: usize, with_storage: &[usize]) -> Site {
        Site::of(vec![Profile::default(); servers], with_storage)
    }

    fn start_with_storage(&mut self, server: usize) {
        let disk = Arc::new(self.disk(server).clone());
        let remote = SimRemote::new(&self.buckets[server], disk, Path::new("/js"));
        self.profiles[server].remote = Some(remote.storage.clone());
        self.remotes.insert(server, remote);
        self.start(server);
    }

    /// Runs the servers, and the threads of their remote storage.
    fn work(&mut self, seconds: u64) {
        const STEP: Duration = Duration::from_millis(250);
        for _ in 0..4 * seconds {
            for remote in self.remotes.values() {
                remote.advance(STEP);
                remote.work();
            }
            self.allowing_syncs(|cluster| cluster.run_for(STEP));
        }
    }

    fn remote(&mut self, server: usize) -> RemoteInfo {
        let engine = self.running(server).engine();
        let entry = engine.entry(engine.hosted("A", "S").expect("a replica")).expect("an entry");
        entry.stream().remote().unwrap_or_default()
    }

    fn is_marked(&self, stream: &str) -> bool {
        remote::is_marked(&self.assignment(stream).stream.config)
    }

    /// Creates `S`, and lets each of its three replicas move some blocks.
    fn offload(&mut self) {
        self.add_stream(json!({ "max_bytes": 120_000, "metadata": { REMOTE_AFTER: "1s" } }));
        self.leader_of("S");
        let body = "x".repeat(10_000);
        assert_eq!(self.send_all(&[("s.a", "", body.as_str()); 10]).len(), 10);
        self.work(3);
        for server in self.hosts("S") {
            assert!(self.remote(server).blocks > 0, "{:?}", self.remote(server));
        }
    }
}

fn after(value: &str) -> Value {
    json!({ "metadata": { REMOTE_AFTER: value } })
}

fn remote_stream(name: &str, replicas: usize) -> Value {
    json!({ "name": name, "num_replicas": replicas, "metadata": { REMOTE_AFTER: "1h" } })
}

#[test]
fn remote_after_is_refused_beside_a_go_server_or_an_earlier_version() {
    for (is_like_go, text) in [(true, "s2 is a Go server"), (false, "s2 runs an earlier version")] {
        let mut profiles = vec![Profile::default(); 3];
        profiles[2] = Profile { is_like_go, protocol: 1, ..Profile::default() };
        let mut site = Site::of(profiles, &[0, 1]);
        site.add_stream(json!({ "num_replicas": 1, "placement": { "tags": ["s0"] } }));

        assert_refused(&site.try_stream(remote_stream("T", 1)), 10052, text);
        assert_refused(&site.try_update("S", after("1h")), 10052, text);
        let restore = json!({ "config": remote_stream("T", 1) });
        assert_refused(&site.call("STREAM.RESTORE.T", restore), 10052, text);
        site.update("S", after("never"));
        assert!(!site.is_marked("S"));

        // A Go meta leader stores the key without a mark, and that declaration can be repeated.
        let mut stream = site.assignment("S");
        let mut config = stream.stream.config;
        config.metadata.insert(REMOTE_AFTER, "1h");
        stream.stream = ProposedConfig::new(config.clone());
        site.inside_meta(0, |shard, call| {
            shard.services.leader(call).propose(Op::UpdateStream(stream));
        });
        site.seconds(1);
        site.update("S", after("1h"));
        assert_eq!(error_code(&site.call("STREAM.CREATE.S", json!(config))), 0);
        assert!(!site.is_marked("S"));
        assert_refused(&site.try_update("S", after("2h")), 10052, text);
    }
}

#[test]
fn remote_after_is_refused_while_a_connected_server_has_not_reported_its_version() {
    let mut site = Site::new(3, &[0, 1, 2]);
    site.inside_meta(0, |shard, _| {
        let nodes = &mut shard.services.facts.nodes;
        let known = nodes.get(peer_id("s2")).expect("a server").clone();
        nodes.insert(Node { implementation: Implementation::Unknown, ..known });
    });
    let refusal = site.try_stream(remote_stream("T", 1));
    assert_refused(&refusal, 10005, "s2 has not reported its version");
}

#[test]
fn a_marked_stream_gets_only_servers_with_remote_storage() {
    let mut site = Site::new(3, &[0, 1]);
    let lacking = "no remote_storage on ['s2']";
    assert_refused(&site.try_stream(remote_stream("T", 3)), 10005, lacking);
    site.add_stream(json!({}));
    assert_refused(&site.try_update("S", after("1h")), 10052, "s2 has not reported it");

    site.add_stream(remote_stream("T", 2));
    assert_eq!(site.settled("T"), [0, 1]);
    assert_refused(&site.try_update("T", json!({ "num_replicas": 3 })), 10005, lacking);
    let moved = json!({ "placement": { "tags": ["!s0"] } });
    assert_refused(&site.try_update("T", moved), 10005, lacking);
    assert_eq!(error_code(&site.call("STREAM.PEER.REMOVE.T", json!({ "peer": "s1" }))), 10075);
}

#[test]
fn without_any_remote_storage_only_a_restore_takes_the_key() {
    for mut cluster in [TestCluster::new(3), TestCluster::standalone()] {
        assert_refused(&cluster.try_stream(remote_stream("T", 1)), 10052, "needs remote_storage");
        cluster.add_stream(json!({ "num_replicas": 1 }));
        cluster.send("s.a", "", "x");
        let (mut config, archive) = backup(&mut cluster);

        let level = REMOTE_LEVEL.to_string();
        for (value, saved, restored) in [("1h", "0", &*level), ("never", &*level, "0")] {
            cluster.call_ok("STREAM.DELETE.S", Value::Null);
            config["metadata"] = json!({ REMOTE_AFTER: value, REQUIRED_LEVEL: saved });
            let started = cluster.call_ok("STREAM.RESTORE.S", json!({ "config": config }));
            let subject = started["deliver_subject"].as_str().expect("a subject");
            for chunk in [archive.clone(), Vec::new()] {
                cluster.publish_bytes(0, subject, "restored", chunk.into());
                cluster.allowing_syncs(|cluster| cluster.seconds(1));
            }
            let info = cluster.info("S");
            assert_eq!(info["config"]["metadata"][REQUIRED_LEVEL], restored, "{info}");
            assert_eq!(info["state"]["messages"], 1);
        }
    }
}

/// Returns the configuration and the archive of `S`, which must fit one window of a snapshot.
fn backup(cluster: &mut TestCluster) -> (Value, Vec<u8>) {
    let chunks = cluster.subscribe(0, "chunks");
    cluster.seconds(1);
    let started = cluster.call_ok("STREAM.SNAPSHOT.S", json!({ "deliver_subject": "chunks" }));
    cluster.seconds(1);
    let archive = cluster.take(chunks).iter().flat_map(|chunk| chunk.payload.to_vec()).collect();
    (started["config"].clone(), archive)
}

#[test]
fn a_stream_with_remote_storage_reserves_nothing_on_its_servers() {
    let profile = Profile { max_store: 1 << 20, ..Profile::default() };
    let mut site = Site::of(vec![profile; 3], &[0, 1, 2]);
    site.add_stream(json!({ "max_bytes": 1 << 30, "metadata": { REMOTE_AFTER: "1h" } }));
    site.add_stream(json!({ "name": "T", "max_bytes": 1 << 19 }));
}

#[test]
fn a_move_needs_room_only_for_the_blocks_that_stay_local() {
    for (value, disk_bytes, needed) in [("1h", 500, 300), ("1h", 50, 50), ("never", 50, 1000)] {
        let metadata = json!({ REMOTE_AFTER: value, REQUIRED_LEVEL: REMOTE_LEVEL.to_string() });
        let info = json!({
            "config": { "name": "S", "metadata": metadata },
            "cluster": { "leader": "s0" },
            "state": { "bytes": 1000 },
            "remote": { "bytes": 700 },
            "disk_bytes": disk_bytes,
        });
        assert_eq!(size_in(info.to_string().as_bytes()), Some(needed), "{info}");
    }
}

#[test]
#[ignore = "long"]
fn a_recall_is_refused_unless_it_fits_each_replica_that_reports() {
    let mut site = Site::new(3, &[0, 1, 2]);
    site.offload();
    site.make_leader("S", 0);
    site.stop(2);
    site.profiles[2].limits =
        Some(AccountLimits { max_storage: 60_000, ..AccountLimits::UNLIMITED });
    site.start_with_storage(2);
    site.work(3);
    assert_eq!(error_code(&site.try_update("S", after("never"))), 10047);
    assert!(remote::age(&site.assignment("S").stream.config).is_some());

    site.pause(2);
    site.update("S", after("never"));
}

#[test]
#[ignore = "long"]
fn simultaneous_recalls_cannot_count_on_the_same_room() {
    let profile = Profile { max_store: 170_000, ..Profile::default() };
    let mut site = Site::of(vec![profile; 3], &[0, 1, 2]);
    site.offload();
    let metadata = json!({ REMOTE_AFTER: "1s" });
    site.add_stream(json!({ "name": "T", "max_bytes": 120_000, "metadata": metadata }));
    site.leader_of("T");
    let body = "x".repeat(10_000);
    assert_eq!(site.send_all(&[("T", "", body.as_str()); 10]).len(), 10);
    site.work(3);

    let inbox = site.subscribe(0, "r");
    for name in ["S", "T"] {
        let mut config = site.edited(name, after("never"));
        config["max_bytes"] = json!(-1);
        site.publish(0, &format!("$JS.API.STREAM.UPDATE.{name}"), "r", "", &config.to_string());
    }
    site.work(3);
    let code =
        |reply: &Incoming| error_code(&serde_json::from_slice(&reply.payload).expect("JSON"));
    let mut codes = Vec::from_iter(site.take(inbox).iter().map(code));
    codes.sort_unstable();
    assert_eq!(codes, [0, 10047]);
}

#[test]
#[ignore = "long"]
fn a_higher_age_keeps_no_old_block_on_a_new_replica() {
    let mut site = Site::new(3, &[0, 1, 2]);
    site.offload();
    site.update("S", json!({ "num_replicas": 1 }));
    site.work(5);
    site.update("S", after("1000h"));
    // An application that declares its stream sends neither key.
    site.update("S", json!({ "num_replicas": 3, "metadata": {} }));
    site.work(10);
    assert_eq!(site.hosts("S").len(), 3);
    for server in 0..3 {
        assert!(site.remote(server).blocks > 0, "{:?}", site.remote(server));
    }
}

#[test]
#[ignore = "long"]
fn the_replay_of_a_removed_remote_message_needs_no_bucket() {
    let mut site = Site::new(3, &[0, 1, 2]);
    site.offload();
    site.buckets.iter().for_each(|bucket| bucket.fail(BucketFault::Down));
    let deleted = site.call("STREAM.MSG.DELETE.S", json!({ "seq": 2, "no_erase": true }));
    assert_eq!(error_code(&deleted), 0, "{deleted}");
    let body = "x".repeat(10_000);
    assert_eq!(site.send_all(&[("s.a", "", body.as_str()); 2]).len(), 2);
    site.work(6);

    (0..3).for_each(|server| site.kill(server, false));
    (0..3).for_each(|server| site.start_with_storage(server));
    site.notify();
    site.work(10);
    assert!(!site.log().contains("ritical write"), "{}", site.log());
    assert_eq!(site.send_all(&[("s.a", "", "new")]).len(), 1);
    assert_eq!(site.info("S")["state"]["messages"], 12);
}

#[test]
#[ignore = "long"]
fn the_mark_stays_until_every_replica_has_reported_the_end_of_its_recall() {
    let mut site = Site::new(3, &[0, 1, 2]);
    site.offload();
    site.make_leader("S", 0);
    site.buckets[2].fail(BucketFault::Down);
    site.update("S", after("never"));
    site.work(4);
    assert!(!site.remote(0).is_marked && site.remote(2).blocks > 0 && site.is_marked("S"));

    // A silent replica keeps the mark too, and another meta leader continues to ask.
    site.stop(2);
    site.make_meta_leader(1);
    site.work(4);
    assert!(site.is_marked("S"));

    site.buckets[2].fail(BucketFault::None);
    site.start_with_storage(2);
    site.work(8);
    assert!(!site.is_marked("S"), "{:?}\n{}", site.remote(2), site.log());
    assert_eq!(site.info("S")["config"]["metadata"][REQUIRED_LEVEL], "0");
    assert_eq!(site.content("S").len(), 10);
}

#[test]
fn many_recalls_take_turns_behind_those_that_cannot_finish() {
    let mut site = Site::new(3, &[0, 1, 2]);
    let names = ["A", "B", "C", "D", "E"];
    for (name, server) in names.iter().zip(["s2", "s2", "s0", "s1", "s1"]) {
        let mut config = remote_stream(name, 1);
        config["placement"] = json!({ "tags": [server] });
        site.add_stream(config);
    }
    site.pause(2);
    for name in names {
        let config = site.edited(name, after("never"));
        site.publish(0, &format!("$JS.API.STREAM.UPDATE.{name}"), "r", "", &config.to_string());
    }
    site.work(8);
    assert_eq!(names.map(|name| site.is_marked(name)), [true, true, false, false, false]);
}
