//! Servers whose streams are on several shards. The simulation of whole servers varies the number of shards too.

use super::test_cluster::{Profile, TestCluster};
use jetstream::disk::{Disk, JOURNAL_DIR};
use serde_json::json;
use std::path::Path;

const LOGS: &str = "/js/$SYS/_js_";

fn name(n: usize) -> String {
    format!("S{n}")
}

/// Three servers with different numbers of shards, and so many streams with a message and a consumer each.
fn with_streams(shards: [usize; 3], streams: usize, replicas: usize) -> TestCluster {
    let profiles = shards.map(|shards| Profile { shards, ..Profile::default() });
    let mut cluster = TestCluster::of(profiles.to_vec(), Default::default(), 0);
    for name in (0..streams).map(name) {
        cluster.add_stream(json!({ "name": name, "num_replicas": replicas }));
        let consumer = cluster.try_consumer(
            &name,
            json!({ "name": "c", "durable_name": "c", "ack_policy": "explicit" }),
        );
        assert_eq!(consumer["name"], "c", "{consumer}");
        assert_eq!(cluster.send(&name, "", &name)["seq"], 1);
    }
    cluster
}

fn assert_all_served(cluster: &mut TestCluster, streams: usize) {
    cluster.converge();
    let list = cluster.api(1, "STREAM.LIST", "");
    assert_eq!(
        (list["streams"].as_array().map(Vec::len), list.get("missing")),
        (Some(streams), None)
    );
    for (n, name) in (0..streams).map(name).enumerate() {
        assert_eq!(cluster.api(n % 3, &format!("CONSUMER.INFO.{name}.c"), "")["num_pending"], 1);
        assert_eq!(cluster.common_content(&name).map(|content| content[&1].clone()), Ok(name));
    }
}

#[test]
fn streams_are_spread_over_the_shards_and_found_again_when_their_number_changes() {
    let mut cluster = with_streams([4, 2, 3], 16, 3);
    for server in 0..3 {
        let held: Vec<usize> =
            cluster.shards(server).iter().map(|shard| shard.engine().totals().streams).collect();
        assert!(held[0] == 0 && held[1..].iter().all(|count| *count > 0), "{held:?}");
        assert_eq!(held.iter().sum::<usize>(), 16);
        assert_eq!(
            cluster.meta_shard(server).meta_report(cluster.now).expect("a report").ha_assets,
            33
        );
    }
    assert_all_served(&mut cluster, 16);
    cluster
        .profiles
        .iter_mut()
        .zip([1, 5, 2])
        .for_each(|(profile, shards)| profile.shards = shards);
    cluster.restart_all(false);
    assert_all_served(&mut cluster, 16);
    assert!(!cluster.log().contains("orphan"), "{}", cluster.log());
}

#[test]
fn a_server_that_was_away_removes_deleted_streams_and_logs_on_all_shards() {
    let mut cluster = with_streams([3; 3], 9, 3);
    cluster.kill(2, false);
    cluster.seconds(12);
    (3..9).for_each(|n| drop(cluster.api(0, &format!("STREAM.DELETE.{}", name(n)), "")));
    cluster.discard_log(None);
    cluster.start(2);
    assert_all_served(&mut cluster, 3);
    assert_eq!(cluster.meta_shard(2).engine().files().stored_stream_names().len(), 3);
    assert_eq!(cluster.stored_logs(2).len(), 6);
}

/// Each shard proposes its own streams, and none may take the others' for orphans meanwhile.
#[test]
fn servers_without_meta_state_offer_the_streams_of_all_shards() {
    let mut cluster = with_streams([3; 3], 12, 1);
    for server in 0..3 {
        cluster.stop(server);
        cluster.disk(server).remove_dir_all(Path::new(LOGS)).expect("the logs");
    }
    (0..3).for_each(|server| cluster.start(server));
    cluster.seconds(15);
    assert_all_served(&mut cluster, 12);
    assert!((0..3).all(|server| !cluster.disk(server).exists(&Path::new(LOGS).join("adopting"))));
}

/// No shard leads three groups more than a peer, yet the server does.
#[test]
fn leaders_spread_by_the_surplus_of_all_shards() {
    let mut cluster = with_streams([16; 3], 6, 3);
    cluster.stop(2);
    // Simulated servers keep their ids. A real one comes back with a new id, which starts the balancing.
    let earlier = json!({ "server": { "name": "s2", "id": "OLD", "cluster": "C", "flags": 1 } });
    cluster.publish_as_system(0, "$SYS.SERVER.OLD.STATSZ", "", earlier.to_string().as_bytes());
    cluster.seconds(12);
    cluster.start(2);
    cluster.seconds(30);
    let led = |server| {
        let counts = cluster.shards(server).iter().map(|shard| shard.leader_counts());
        counts.map(|(streams, consumers)| streams + consumers).sum::<usize>()
    };
    assert!((0..3).all(|server| (3..=5).contains(&led(server))), "{:?}", [0, 1, 2].map(led));
}

/// A Go server does not read the journal, and `--migrate` warns of one that is there.
#[test]
fn a_clean_stop_leaves_no_journal() {
    let mut cluster = with_streams([2; 3], 8, 3);
    let names: Vec<String> = (0..8).map(name).collect();
    cluster.send_all(&names.iter().map(|name| (name.as_str(), "", "together")).collect::<Vec<_>>());
    let parts = |cluster: &TestCluster| {
        cluster.disk(0).list(&Path::new("/js").join(JOURNAL_DIR)).unwrap_or_default().len()
    };
    assert_eq!(parts(&cluster), 1);
    cluster.stop(0);
    assert_eq!(parts(&cluster), 0);
}

/// Forwarding does not pause a client, and a full inbox would pause the publishers of all accounts.
#[test]
fn a_flood_of_requests_is_dropped_before_it_fills_the_inbox_of_a_shard() {
    let mut cluster = TestCluster::with_stream(json!({}));
    cluster.fill(0..1);
    let (inbox, body) =
        (cluster.subscribe(0, "answers"), format!(r#"{{"seq":1}}{}"#, " ".repeat(1 << 20)));
    (0..8).for_each(|_| cluster.publish(0, "$JS.API.STREAM.MSG.GET.S", "answers", "", &body));
    cluster.seconds(1);
    assert_eq!(cluster.take(inbox).len(), 4);
    assert_eq!(cluster.api(0, "STREAM.INFO.S", "")["state"]["messages"], 1);
}

#[test]
fn a_request_for_a_missing_stream_is_answered_although_the_next_one_creates_it() {
    let mut cluster = TestCluster::new(3);
    let leader = cluster.leading("");
    let inbox = cluster.subscribe(leader, "info");
    cluster.publish(leader, "$JS.API.STREAM.INFO.S", "info", "", "");
    cluster.api(leader, "STREAM.CREATE.S", r#"{"name":"S"}"#);
    assert_eq!(cluster.take_json(inbox)[0]["error"]["err_code"], 10059);
}
