use crate::shard::tests::script::{numbers, text};
use crate::shard::tests::test_cluster::TestCluster;
use jetstream_util::random::Random;
use serde_json::json;
use std::time::Duration;

const STEP_DOWN: &str = "$JS.API.STREAM.LEADER.STEPDOWN.S";

/// Four servers with a slow network and slow disks. The stream `S` is on three of them.
fn slow_cluster(seed: u64) -> TestCluster {
    let mut cluster = TestCluster::new(4);
    cluster.add_stream(json!({}));
    cluster.reports_no_responders = true;
    let transit = cluster.transit();
    transit.random = Random::new(seed);
    transit.delay = Duration::from_millis(1 + seed * 4);
    transit.job_time = (0..4).map(|server| (server, Duration::from_millis(10))).collect();
    cluster
}

/// Publishes from every server for 400 ms, and calls `change` after the first 50 ms. Each
/// publisher has its own subject and numbers its messages. Returns the replies.
fn publish_through(
    cluster: &mut TestCluster,
    mut change: impl FnMut(&mut TestCluster),
) -> Vec<String> {
    let inboxes = [0, 1, 2, 3].map(|server| cluster.subscribe(server, &format!("r{server}.*")));
    for number in 0..80 {
        if number == 10 {
            change(cluster);
        }
        for server in 0..4 {
            let reply = format!("r{server}.{number}");
            cluster.publish(server, "s.a", &reply, "", &format!("{server} {number}"));
        }
        cluster.run_for(Duration::from_millis(5));
    }
    cluster.seconds(6);
    let replies = inboxes.into_iter().flat_map(|inbox| cluster.take(inbox));
    replies.map(|reply| text(&reply.header) + &text(&reply.payload)).collect()
}

/// The numbers of one publisher's stored messages.
fn stored_from(content: &[String], server: usize) -> Vec<String> {
    let own = content.iter().filter_map(|it| it.strip_prefix(&format!("{server} ")));
    own.map(str::to_owned).collect()
}

#[test]
#[ignore = "long"]
fn a_step_down_or_lame_duck_mode_stores_every_publish_once_and_in_order() {
    for seed in 0..4 {
        let mut cluster = slow_cluster(seed);
        if seed == 3 {
            cluster.shorten_turns();
        }
        let leader = cluster.leading("S");
        let replies = publish_through(&mut cluster, |cluster| match seed % 2 {
            0 => cluster.drive_all(leader, |it, now, out| _ = it.enter_lame_duck(now, out)),
            _ => cluster.publish(0, STEP_DOWN, "nobody", "", ""),
        });
        let failed: Vec<_> = replies.iter().filter(|it| !it.starts_with(r#"{"stream""#)).collect();
        assert!(failed.is_empty() && replies.len() == 320, "seed {seed}: {failed:?}");
        assert_ne!(cluster.leading("S"), leader);
        let content = cluster.content("S");
        (0..4).for_each(|server| assert_eq!(stored_from(&content, server), numbers(0..80)));
    }
}

#[test]
#[ignore = "long"]
fn scaling_from_or_to_one_replica_stores_every_publish_once_and_in_order() {
    for (seed, from, to) in [(0, 1, 3), (1, 1, 3), (0, 3, 1), (1, 3, 1)] {
        let mut cluster = slow_cluster(seed);
        cluster.update("S", json!({ "num_replicas": from }));
        cluster.settled("S");

        let config = json!({ "name": "S", "subjects": ["s.>"], "num_replicas": to });
        cluster.publish(0, "$JS.API.STREAM.UPDATE.S", "nobody", "", &config.to_string());
        for number in 0..600 {
            cluster.publish(3, "s.a", "", "", &number.to_string());
            cluster.run_for(Duration::from_millis(5));
        }
        let group = cluster.assignment("S").group;
        assert!(group.desired.is_none() && group.peers.len() == to, "{group:?}");
        cluster.seconds(2);
        assert_eq!(cluster.content("S"), numbers(0..600), "seed {seed}, {from} to {to}");
    }
}

#[test]
#[ignore = "long"]
fn a_scale_down_waits_for_a_slow_disk() {
    let mut cluster = slow_cluster(0);
    let leader = cluster.leading("S");
    cluster.transit().job_time.insert(leader, Duration::from_millis(900));

    let config = json!({ "name": "S", "subjects": ["s.>"], "num_replicas": 1 });
    cluster.publish(0, "$JS.API.STREAM.UPDATE.S", "nobody", "", &config.to_string());
    for number in 0..600 {
        cluster.publish(3, "s.a", "", "", &number.to_string());
        cluster.run_for(Duration::from_millis(50));
    }
    assert_eq!(cluster.assignment("S").group.peers.len(), 1);

    cluster.transit().job_time.clear();
    cluster.seconds(5);
    assert_eq!(cluster.content("S"), numbers(0..600));
}

#[test]
#[ignore = "long"]
fn a_stream_answers_direct_gets_throughout_a_scale_up() {
    let mut cluster = slow_cluster(0);
    cluster.update("S", json!({ "num_replicas": 1, "allow_direct": true }));
    cluster.settled("S");
    cluster.send("s.a", "", "value");
    let inbox = cluster.subscribe(3, "reply");

    let config =
        json!({ "name": "S", "subjects": ["s.>"], "num_replicas": 3, "allow_direct": true });
    cluster.publish(0, "$JS.API.STREAM.UPDATE.S", "nobody", "", &config.to_string());
    for _ in 0..600 {
        cluster.publish(3, "$JS.API.DIRECT.GET.S.s.a", "reply", "", "");
        cluster.run_for(Duration::from_millis(5));
    }
    assert_eq!(cluster.assignment("S").group.peers.len(), 3);

    cluster.seconds(1);
    let replies = cluster.take(inbox);
    assert_eq!(replies.iter().filter(|it| text(&it.payload) == "value").count(), 600);
}

#[test]
#[ignore = "long"]
fn identical_publishes_without_a_reply_subject_are_all_stored_during_a_step_down() {
    let mut cluster = TestCluster::with_stream(json!({}));
    let leader = cluster.leading("S");
    cluster.publish(0, STEP_DOWN, "nobody", "", "");
    for _ in 0..100 {
        cluster.run_for(Duration::from_millis(1));
        cluster.publish(0, "s.a", "", "", "same");
    }
    cluster.seconds(1);
    assert_ne!(cluster.leading("S"), leader);
    assert_eq!(cluster.content("S").len(), 100);
}

#[test]
#[ignore = "long"]
fn a_failed_leadership_transfer_stores_no_publish_twice_and_leaves_no_subscription() {
    for loses_final_notice in [true, false] {
        let mut cluster = slow_cluster(1);
        let leader = cluster.leading("S");
        let subscribers = |cluster: &TestCluster| {
            let has_subject =
                |it: &usize| cluster.subjects_of(*it, false).iter().any(|it| it.starts_with("s."));
            (0..4).filter(has_subject).count()
        };
        publish_through(&mut cluster, |cluster| {
            cluster.publish(0, STEP_DOWN, "nobody", "", "");
            cluster.run_until(|cluster| subscribers(cluster) == 2);
            if loses_final_notice {
                cluster.mute(&["$JSC.STANDBY."]);
            } else {
                cluster.kill(leader, false);
            }
        });
        cluster.leading("S");
        assert_eq!(subscribers(&cluster), 1);
        assert!(cluster.log().contains("transfer of its stream's leadership"), "{}", cluster.log());

        if !loses_final_notice {
            cluster.start(leader);
        }
        cluster.send("s.a", "", "last");
        let mut content = cluster.content("S");
        content.sort();
        assert!(content.windows(2).all(|pair| pair[0] != pair[1]), "{content:?}");
        assert_eq!(content.last().map(String::as_str), Some("last"));
    }
}
