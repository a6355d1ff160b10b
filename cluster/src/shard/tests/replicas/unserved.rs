use crate::shard::tests::balancing::slow;
use crate::shard::tests::lost_peers::{lose, reports, stored_on};
use crate::shard::tests::rejoin::remove;
use crate::shard::tests::script::numbers;
use crate::shard::tests::test_cluster::TestCluster;
use jetstream_api::problem::Kind;
use jetstream_disk::{Disk, Durability};
use serde_json::json;
use std::path::Path;

#[test]
#[ignore = "long"]
fn new_peers_wait_for_the_most_complete_copy_after_losing_the_original_replica() {
    let mut cluster = slow(5, 1);
    let source = cluster.leading("S");
    cluster.begin_edit(json!({ "num_replicas": 3 }));
    cluster.mute(&["$JSC.SYNC."]);
    cluster.seconds(5);
    let [ahead, behind] = cluster.followers("S")[..] else { panic!("not two new peers") };
    cluster.make_meta_leader(behind);
    cluster.mute(&[]);
    cluster.drop_messages("$JSC.R.", Some(behind));
    cluster.run_until(|cluster| stored_on(cluster, ahead) > 0);

    lose(&mut cluster, source);
    let copied = stored_on(&cluster, ahead);
    cluster.stop(ahead);
    cluster.drop_nothing();
    cluster.seconds(40);
    assert_eq!(stored_on(&cluster, behind), 0, "{}", cluster.log());

    cluster.start(ahead);
    cluster.seconds(30);
    cluster.converge();
    assert_eq!(cluster.content("S").len() as u64, copied);
    assert_eq!(reports(&mut cluster, Kind::MessagesLost), copied < 200);
    assert_eq!(cluster.send("s.a", "", "next")["seq"], 201);
}

/// Regression test: all three replicas were "catching up" permanently, and nothing reported the
/// reason.
#[test]
fn stream_without_files_on_any_replica_is_unavailable_until_loss_accepted_is_set() {
    for dir in ["/js/A/streams/S", "/js/A/streams/S/msgs"] {
        let mut cluster =
            TestCluster::with_stream(json!({ "metadata": { "loss_accepted": "old" } }));
        cluster.fill(0..10);
        cluster.discard_log(Some("S"));
        for server in 0..3 {
            cluster.stop(server);
            remove(&cluster, server, dir);
        }
        (0..3).for_each(|server| cluster.start(server));
        cluster.seconds(40);
        for server in 0..3 {
            let problem = cluster.health_problem(server).unwrap_or_default();
            assert!(problem.contains("no replica has the messages from 1 to 10"), "{problem}");
            assert!(cluster.findings(server).contains(&Kind::StreamUnavailable));
        }

        cluster.begin_edit(json!({ "metadata": { "loss_accepted": "new" } }));
        cluster.converge();
        assert_eq!(cluster.send("s.a", "", "10")["seq"], 11);
        assert_eq!(cluster.content("S"), numbers(10..11));
    }
}

/// Server 0 loses its files and fetches the part of the stream that the other servers have. At
/// the second startup, therefore, no server has an empty store.
#[test]
#[ignore = "long"]
fn lost_messages_stay_reported_across_restarts_while_one_replica_has_no_files() {
    let mut cluster = with_torn_ends(1);
    remove(&cluster, 0, "/js/A/streams/S");
    (0..3).for_each(|server| cluster.start(server));
    for _ in 0..2 {
        cluster.seconds(60);
        for server in 0..3 {
            let problem = cluster.health_problem(server).unwrap_or_default();
            assert!(problem.contains("no replica has the messages from 10 to 10"), "{problem}");
        }
        cluster.restart_all(false);
    }
}

#[test]
#[ignore = "long"]
fn a_stream_whose_end_is_damaged_on_all_replicas_reports_the_loss_and_continues() {
    let mut cluster = with_torn_ends(0);
    (0..3).for_each(|server| cluster.start(server));
    cluster.seconds(40);
    cluster.converge();
    assert!(reports(&mut cluster, Kind::MessagesLost));
    assert_eq!(cluster.send("s.a", "", "10")["seq"], 11);
    assert_eq!(cluster.content("S"), [numbers(0..9), numbers(10..11)].concat());
}

/// Three stopped servers with ten messages. On the servers numbered `first` and higher, the
/// last message is truncated.
fn with_torn_ends(first: usize) -> TestCluster {
    let mut cluster = TestCluster::with_stream(json!({}));
    cluster.fill(0..10);
    cluster.discard_log(Some("S"));
    (0..3).for_each(|server| cluster.stop(server));
    for server in first..3 {
        let disk = cluster.disk(server);
        let block = Path::new("/js/A/streams/S/msgs/1.blk");
        let bytes = disk.read(block).expect("a block");
        disk.write_atomic(block, &bytes[..bytes.len() - 5], Durability::Synced).expect("cut");
        disk.remove_file(&block.with_file_name("index.db")).expect("an index");
    }
    cluster
}
