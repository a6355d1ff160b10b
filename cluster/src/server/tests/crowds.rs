//! Streams with many consumers or messages, whose changes take several turns.

use super::net::Net;
use super::script::{SECOND, error_code};
use crate::meta::nodes::peer_id;
use crate::server::HealthCheck;
use crate::server::groups::LARGE_RECORD_BYTES;
use jetstream::api::responses::AccountLimits;
use jetstream::disk::Disk;
use serde_json::json;
use std::time::Duration;

const CONSUMERS: usize = 70;

/// An interest stream whose consumer `cN` takes `s.N`.
fn crowded(replicas: usize) -> Net {
    let mut net = Net::with_stream(json!({ "num_replicas": replicas, "retention": "interest" }));
    for number in 0..CONSUMERS {
        let (name, filter) = (format!("c{number:02}"), format!("s.{number}"));
        net.add_consumer(json!({ "name": name, "durable_name": name, "filter_subject": filter }));
    }
    assert_eq!(net.send("s.69", "", "for the last")["seq"], 1);
    net
}

#[test]
fn a_stream_with_many_replicated_consumers_is_deleted_and_created_again() {
    let mut net = crowded(3);
    let inbox = net.subscribe(0, "deleted");
    net.publish(0, "$JS.API.STREAM.DELETE.S", "deleted", "", "");
    net.seconds(2);
    let answers = net.take(inbox);
    assert!(!answers.is_empty() && answers.iter().all(|m| m.payload.ends_with(b"true}")));
    for server in 0..3 {
        assert_eq!(net.stored_logs(server), [] as [String; 0]);
        assert!(!net.disk(server).exists(&net.running(server).stream_dir("A", "S")));
    }
    net.add_stream(json!({}));
    net.fill(0..2);
    assert_eq!(net.content("S").len(), 2);
}

#[test]
fn an_unreplicated_stream_starts_when_it_has_all_its_consumers() {
    let mut net = crowded(1);
    net.restart_all(false);
    assert_eq!(net.send("s.69", "", "again")["seq"], 2);
    assert_eq!(net.consume("c69", 2), ["for the last", "again"]);
}

#[test]
fn an_account_with_many_groups_goes_and_comes_back() {
    let mut net = crowded(3);
    for server in 0..3 {
        net.allowing_syncs(|net| {
            net.drive_all(server, |member, now, out| {
                while let Some(closing) = member.remove_account_part("A", now, out) {
                    assert_eq!(closing.run(&member.spread(), now), [] as [String; 0]);
                }
            });
        });
        assert!(net.running(server).hosted("A", "S").is_none());
        assert_eq!(net.stored_logs(server).len(), CONSUMERS + 1);
    }
    net.set_limits(AccountLimits::UNLIMITED);
    net.seconds(15);
    assert_eq!(net.consume("c69", 1), ["for the last"]);
}

#[test]
fn tasks_lower_the_limits_of_a_large_stream_and_scale_it() {
    let mut net = Net::with_stream(json!({}));
    assert_eq!(net.send_all(&[("s.a", "", "x"); 1_200]).len(), 1_200);
    net.edit("S", json!({ "max_msgs": 1_100 }));
    assert_eq!(net.content("S").len(), 1_100);
    net.edit("S", json!({ "num_replicas": 1 }));
    net.restart_all(true);
    net.edit("S", json!({ "num_replicas": 3 }));
    assert_eq!((net.hosts("S").len(), net.content("S").len()), (3, 1_100));
}

/// A source's consumer releases what it has acknowledged when it is opened. The other consumer was not there yet.
#[test]
fn no_consumer_releases_messages_before_the_others_are_open() {
    let mut net = Net::with_stream(json!({ "num_replicas": 1, "retention": "interest" }));
    net.add_consumer(json!({ "name": "z", "durable_name": "z" }));
    net.add_stream(json!({ "name": "COPY", "num_replicas": 1, "sources": [{ "name": "S" }] }));
    net.seconds(3);
    net.fill(0..3);
    net.seconds(10);
    assert_eq!(net.content("COPY").len(), 3);
    net.restart_all(false);
    assert_eq!(net.consume("z", 3).len(), 3);
}

const BACKLOG: usize = 6_000;

/// A stream whose messages take turns at `s.0` and `s.1`.
fn fill_backlog(net: &mut Net) {
    for _ in 0..BACKLOG / 1_000 {
        assert_eq!(
            net.send_all(&[[("s.0", "", "x"), ("s.1", "", "y")]; 500].concat()).len(),
            1_000
        );
    }
}

#[test]
fn tasks_start_consumers_that_search_a_large_stream() {
    const KEYS: usize = 3_000;
    let mut net = Net::with_stream(json!({}));
    let keys: Vec<String> = (0..KEYS).map(|key| format!("s.{key}")).collect();
    let puts: Vec<_> = keys.iter().map(|key| (key.as_str(), "", "x")).collect();
    for part in puts.chunks(1_000).chain([&puts[..10]]) {
        assert_eq!(net.send_all(part).len(), part.len());
    }
    for (name, replicas) in [("alone", 1), ("replicated", 3)] {
        let inbox = net.subscribe(0, name);
        let info = net.add_consumer(json!({
            "name": name, "durable_name": name, "num_replicas": replicas, "deliver_subject": name,
            "filter_subject": "s.*", "deliver_policy": "last_per_subject", "max_ack_pending": -1
        }));
        assert_eq!(info["num_pending"], KEYS, "{info}");
        net.seconds(1);
        assert_eq!(net.take(inbox).len(), KEYS, "{name}");
    }
}

#[test]
fn a_large_state_survives_elections_snapshots_and_restarts() {
    let mut net = Net::with_stream(json!({ "retention": "workqueue" }));
    net.add_consumer(
        json!({ "filter_subject": "s.*", "max_ack_pending": -1, "ack_wait": 3_600 * SECOND }),
    );
    fill_backlog(&mut net);
    let absent = net.follower("S.c");
    net.take_down(absent);
    let acks = net.fetch("c", BACKLOG - 10);
    assert_eq!(acks.len(), BACKLOG - 10);
    // A snapshot replaces the log, so the absent server gets that.
    net.seconds(125);
    net.start(absent);
    net.seconds(10);
    let expected = json!({ "num_ack_pending": BACKLOG - 10 });
    net.assert_on_replicas("S.c", expected.clone());
    net.make_leader("S.c", absent);
    assert_eq!(net.info("S.c")["num_pending"], 10);
    net.restart_all(true);
    net.assert_on_replicas("S.c", expected.clone());
    for replicas in [1, 3] {
        net.edit("S", json!({ "num_replicas": replicas }));
        net.assert_on_replicas("S.c", expected.clone());
    }
    assert_eq!(net.consume("c", 20).len(), 10);
}

#[test]
fn one_acknowledgement_of_all_releases_many_replicated_messages() {
    let mut net = Net::with_stream(json!({ "retention": "interest" }));
    net.add_consumer(
        json!({ "filter_subject": "s.0", "max_ack_pending": -1, "ack_policy": "all" }),
    );
    net.add_consumer(json!({ "name": "d", "durable_name": "d", "filter_subject": "s.1" }));
    fill_backlog(&mut net);
    let last = net.fetch("c", BACKLOG / 2).pop().expect("a delivery");
    net.ask(0, std::str::from_utf8(&last.reply).expect("text"), "+ACK").expect("a confirmation");
    assert_eq!(net.content("S"), ["y"; BACKLOG / 2]);
}

#[test]
fn health_is_checked_in_parts_and_misses_no_consumer() {
    const MANY: usize = 530;
    let mut net = Net::with_stream(json!({ "num_replicas": 1 }));
    let host = net.hosts("S")[0];
    let requests: Vec<_> = (0..MANY)
        .map(|number| {
            let config = json!({ "durable_name": format!("c{number}"), "mem_storage": true, "num_replicas": 1 });
            (format!("CONSUMER.CREATE.S.c{number}"), json!({ "stream_name": "S", "config": config }))
        })
        .collect();
    assert_eq!(net.call_at_once(&requests), [0; MANY]);
    net.seconds(6);
    assert_eq!(net.health_problem(host), None);
    let (mut check, mut calls) = (HealthCheck::default(), 0);
    let shard = net.holder(host, "S");
    let stream = net.shards(host)[shard].hosted("A", "S").expect("it runs");
    net.drive_all(host, |member, now, out| {
        for number in 0..MANY {
            let id = member.hosted_consumer(stream, &format!("c{number}"));
            member.remove_hosted_consumer(id, None, now, out);
        }
    });
    while !check.is_done {
        net.shards(host)[shard].check_assets(
            ["", "", ""],
            &Default::default(),
            &mut check,
            net.now,
        );
        calls += 1;
    }
    assert_eq!((calls, check.problems.len()), (2, MANY));
}

#[test]
fn the_answer_to_a_change_of_replicas_waits_for_the_count() {
    let mut net = Net::with_stream(json!({}));
    fill_backlog(&mut net);
    net.add_consumer(json!({ "filter_subject": "s.1" }));
    for replicas in [1, 3] {
        let info = net.update("S.c", json!({ "num_replicas": replicas }));
        assert_eq!(info["num_pending"], BACKLOG / 2, "{replicas} replicas");
        net.settled("S.c");
    }
}

/// The acknowledgement was confirmed, and neither stored nor replicated.
#[test]
fn an_acknowledgement_of_all_counts_although_its_message_was_deleted() {
    for replicas in [1, 3] {
        let mut net = Net::with_stream(json!({ "num_replicas": replicas }));
        net.add_consumer(json!({ "ack_policy": "all", "max_deliver": 5 }));
        net.fill(0..5);
        let last = net.fetch("c", 5).pop().expect("a delivery");
        net.call_ok("STREAM.MSG.DELETE.S", json!({ "seq": 5 }));
        net.ask(0, std::str::from_utf8(&last.reply).expect("text"), "+ACK")
            .expect("a confirmation");
        net.restart_all(true);
        assert_eq!(net.info("S.c")["num_ack_pending"], 0, "{replicas} replicas");
    }
}

/// The batch was checked against a message that the log had purged by then.
#[test]
fn a_purge_between_two_parts_of_a_batch_refuses_the_batch() {
    const MEMBERS: usize = 900;
    let mut net = Net::with_stream(json!({ "allow_atomic": true }));
    net.fill(0..1);
    let leader = net.leader_of("S");
    let inbox = net.subscribe(leader, "committed");
    for number in 1..=MEMBERS {
        let (reply, end) =
            if number == MEMBERS { ("committed", "Nats-Batch-Commit: 1\r\n") } else { ("", "") };
        let lines = format!("Nats-Batch-Id: b\r\nNats-Batch-Sequence: {number}\r\n{end}");
        net.publish(leader, "s.a", reply, &format!("NATS/1.0\r\n{lines}\r\n"), "x");
    }
    net.publish(leader, "$JS.API.STREAM.PURGE.S", "purged", "", "");
    assert_eq!(net.content("S"), [] as [String; 0]);
    assert_eq!(net.take_json(inbox)[0]["error"]["err_code"], 10176);
}

/// The rest of a record that the end of a turn had cut was applied as by a follower.
#[test]
fn a_leader_that_steps_down_acknowledges_what_it_has_committed() {
    const MESSAGES: usize = 8_000;
    let mut net = Net::with_stream(json!({}));
    let leader = net.leader_of("S");
    let inbox = net.subscribe(leader, "acks");
    net.shorten_turns();
    for _ in 0..MESSAGES {
        net.publish(leader, "s.a", "acks", "", "x");
    }
    let stored = |net: &Net| {
        let shard = &net.shards(leader)[net.holder(leader, "S")];
        shard.hosted("A", "S").and_then(|id| shard.state_of_stream(id)).expect("it runs").messages
    };
    net.settle_until(|net| stored(net) > 0);
    assert!(stored(&net) < MESSAGES as u64 / 4);
    net.publish(leader, "$JS.API.STREAM.LEADER.STEPDOWN.S", "stepped", "", "");
    assert_eq!(net.content("S").len(), MESSAGES);
    assert!(net.take(inbox).len() >= MESSAGES);
}

/// The meta leader used to give all consumers their new peers in one step.
#[test]
fn consumers_get_their_peers_in_parts_and_from_the_next_meta_leader() {
    let mut net = crowded(1);
    net.shorten_turns();
    let moving = |net: &Net| {
        let consumers = net.assignments().stream("A", "S").expect("the stream").consumers.values();
        consumers.filter(|it| it.group.desired.is_some() || it.group.peers.len() > 1).count()
    };
    let host = net.leader("S");
    net.make_meta_leader((host + 1) % 3);
    let mut config = json!(net.assignment("S").stream.config);
    config["num_replicas"] = json!(3);
    net.publish(host, "$JS.API.STREAM.UPDATE.S", "updated", "", &config.to_string());
    net.settle_until(|net| moving(net) > 0);
    assert!((1..CONSUMERS / 2).contains(&moving(&net)), "{}", moving(&net));
    net.kill((host + 1) % 3, false);
    net.start((host + 1) % 3);
    assert_eq!(net.settled("S"), [0, 1, 2]);
    assert_eq!((moving(&net), net.settled("S.c69")), (CONSUMERS, vec![0, 1, 2]));
    net.update("S", json!({ "num_replicas": 1 }));
    assert_eq!((net.settled("S").len(), moving(&net)), (1, 0));
    assert_eq!(net.consume("c69", 1), ["for the last"]);
}

#[test]
fn requests_for_many_streams_are_answered_after_their_last_part() {
    let mut net = Net::new(4);
    (0..12).for_each(|number| net.add_stream(json!({ "name": format!("S{number}") })));
    net.shorten_turns();
    let leaving = peer_id("s3");
    let staying = |net: &Net| {
        net.assignments().all().filter(|it| it.assignment.target_peers().contains(&leaving)).count()
    };
    let streams = |net: &Net| net.assignments().all().count();
    type Count<'a> = &'a dyn Fn(&Net) -> usize;
    let requests: [(_, _, Count<'_>); 2] =
        [("SERVER.EVACUATE", r#"{"peer":"s3"}"#, &staying), ("ACCOUNT.PURGE.A", "", &streams)];
    for (call, body, left) in requests {
        let (inbox, before) = (net.subscribe_as_system(0, call), left(&net));
        net.publish_as_system(0, &format!("$JS.API.{call}"), call, body.as_bytes());
        net.settle_until(|net| left(net) < before);
        assert_eq!((left(&net), net.take(inbox).len()), (before - 1, 0), "{call}");
        net.run_for(Duration::ZERO);
        let answers: Vec<_> = net.take_json(inbox).iter().map(error_code).collect();
        assert_eq!((left(&net), answers), (0, vec![0]), "{call}");
    }
}

#[test]
fn consumers_follow_a_peer_that_returns_between_two_parts() {
    let mut net = Net::new(4);
    net.add_stream(json!({}));
    (0..8).for_each(|n| {
        _ = net.add_consumer(json!({ "name": format!("c{n}") , "durable_name": format!("c{n}") }))
    });
    net.shorten_turns();
    let (leader, peers) = (net.leader("S"), net.settled("S"));
    let followers = peers.iter().filter(|peer| **peer != leader);
    let meta_leader = net.meta_leader().expect("a meta leader");
    // The only server that can replace the second is the first.
    let spare = (0..4).filter(|peer| !peers.contains(peer));
    for peer in followers.take(1).copied().chain(spare) {
        let body = json!({ "peer": format!("s{peer}") }).to_string();
        net.publish(meta_leader, "$JS.API.STREAM.PEER.REMOVE.S", "removed", "", &body);
    }
    assert_eq!(net.settled("S"), peers);
    assert_eq!((net.settled("S.c7"), net.hosts("S.c7")), (peers.clone(), peers));
}

#[test]
fn a_lame_duck_hands_its_groups_over_in_parts() {
    let mut net = crowded(3);
    net.shorten_turns();
    let led = |net: &Net, server| {
        let clusters = net.shards(server).iter().filter_map(|shard| shard.cluster.as_deref());
        let rafts = clusters.flat_map(|it| it.consumers.keys().map(move |id| (it, *id)));
        rafts
            .filter(|(it, id)| it.groups.raft(*id).and_then(|raft| raft.leader()) == Some(it.own))
            .count()
    };
    let duck = (0..3).max_by_key(|server| led(&net, *server)).expect("a server");
    let before = led(&net, duck);
    net.drive_all(duck, |member, now, out| _ = member.enter_lame_duck(now, out));
    assert!(led(&net, duck) + 2 >= before);
    net.seconds(2);
    assert_eq!((led(&net, duck), (0..3).map(|it| led(&net, it)).sum()), (0, CONSUMERS));
}

#[test]
fn a_job_encodes_a_large_append_entry() {
    let mut net = Net::with_stream(json!({}));
    let (leader, copies, shares) = (net.leader_of("S"), net.large_copies(), net.large_shares());
    let large = "x".repeat(LARGE_RECORD_BYTES);
    net.saturated = Some(leader);
    net.publish(leader, "s.a", "", "", &large);
    net.run_for(Duration::from_millis(10));
    net.publish(leader, "s.a", "", "", "small");
    net.run_for(Duration::from_millis(10));
    net.saturated = None;
    assert_eq!(net.send("s.a", "", "last")["seq"], 3);
    assert_eq!(net.content("S").len(), 3);
    assert_eq!((net.large_copies(), net.large_shares()), (copies, shares + 1));
}

#[test]
fn a_leader_without_a_free_thread_sends_a_large_entry_with_its_next_heartbeat() {
    let mut net = Net::with_stream(json!({}));
    let (leader, before) = (net.leader_of("S"), net.large_copies());
    net.saturated = Some(leader);
    net.publish(leader, "s.a", "", "", &"x".repeat(LARGE_RECORD_BYTES));
    net.run_for(Duration::from_secs(2));
    assert_eq!(net.large_copies(), before + 1);
    net.saturated = None;
    assert_eq!(net.send("s.a", "", "last")["seq"], 2);
    assert_eq!(net.leader_of("S"), leader);
}

#[test]
fn no_more_than_two_large_entries_wait_for_jobs() {
    let mut net = Net::with_stream(json!({}));
    let (leader, before) = (net.leader_of("S"), net.large_copies());
    net.saturated = Some(leader);
    // Large enough, also when compressed, to be proposed while others are in flight.
    let large: String =
        (0..20_000_u64).map(|n| n.wrapping_mul(0x9e37_79b9_7f4a_7c15).to_string()).collect();
    for sent in [0, 0, 3] {
        net.publish(leader, "s.a", "", "", &large);
        net.settle_until(|_| false);
        assert_eq!(net.large_copies(), before + sent);
    }
    net.saturated = None;
    assert_eq!(net.send("s.a", "", "last")["seq"], 4);
}

/// Followers would see a gap, and ask for a catch-up.
#[test]
fn no_message_of_a_group_overtakes_its_large_entry() {
    let mut net = Net::with_stream(json!({}));
    let leader = net.leader_of("S");
    let entries =
        net.subscribe_as_system(0, &format!("$NRG.AE.{}", net.assignment("S").group.name));
    net.saturated = Some(leader);
    net.publish(leader, "s.a", "", "", &"x".repeat(LARGE_RECORD_BYTES));
    net.run_for(Duration::from_millis(10));
    net.inside(leader, "S", |cluster, turn| {
        let id = *cluster.copies.keys().next().expect("the stream's group");
        cluster.groups.step_down(id, None, turn.time, turn.out);
    });
    net.run_for(Duration::from_millis(10));
    assert_eq!(net.take(entries).len(), 0);
    net.saturated = None;
    net.member(leader);
    net.run_for(Duration::from_millis(10));
    let sent = net.take(entries);
    let is_large: Vec<_> = sent.iter().map(|it| it.payload.len() >= LARGE_RECORD_BYTES).collect();
    assert!(is_large.starts_with(&[true, false]), "{is_large:?}");
}

#[test]
fn a_server_that_leaves_a_group_sends_the_messages_it_holds() {
    let mut net = Net::with_stream(json!({}));
    let (leader, before) = (net.leader_of("S"), net.large_copies());
    net.saturated = Some(leader);
    net.publish(leader, "s.a", "", "", &"x".repeat(LARGE_RECORD_BYTES));
    net.run_for(Duration::from_millis(10));
    assert_eq!(net.large_copies(), before);
    net.publish(leader, "$JS.API.STREAM.DELETE.S", "deleted", "", "");
    net.run_for(Duration::from_millis(10));
    assert_eq!(net.large_copies(), before + 1);
}

#[test]
fn a_catch_up_is_sent_and_stored_in_parts() {
    const MESSAGES: usize = 500;
    for shortens_sender in [false, true] {
        let mut net = Net::with_stream(json!({}));
        let absent = net.follower("S");
        net.take_down(absent);
        assert_eq!(net.send_all(&[("s.a", "", "x"); MESSAGES]).len(), MESSAGES);
        net.discard_log(Some("S"));
        let (leader, sent) = (net.leader("S"), net.subscribe_as_system(absent, "$JSC.R.>"));
        net.start(absent);
        if shortens_sender {
            net.shorten_turns();
        }
        net.run_until(|net| {
            net.running(leader).cluster.as_ref().is_some_and(|it| !it.replication.served.is_empty())
        });
        net.shorten_turns();
        net.run_round();
        let (sent, shard) = (net.take(sent).len(), net.running(absent));
        let state = shard.hosted("A", "S").and_then(|id| shard.state_of_stream(id));
        let stored = state.expect("it runs").messages as usize;
        assert_eq!(sent < MESSAGES, shortens_sender, "{sent} were sent");
        assert!((1..MESSAGES).contains(&stored), "{stored} were stored");
        assert_eq!(net.content("S").len(), MESSAGES);
    }
}

/// A vote is written by a job of its own. Those waited until all logs were open: 40 s behind 5,000 new consumers.
#[test]
fn a_group_elects_a_leader_while_the_logs_of_others_are_opened() {
    let mut net = Net::with_stream(json!({}));
    let (leader, slow) = (net.leader("S"), net.follower("S"));
    net.saturated = Some(slow);
    let requests: Vec<_> = (0..CONSUMERS)
        .map(|number| {
            let config = json!({ "durable_name": format!("c{number}") });
            (
                format!("CONSUMER.CREATE.S.c{number}"),
                json!({ "stream_name": "S", "config": config }),
            )
        })
        .collect();
    net.call_at_once(&requests);
    net.kill(leader, false);
    for _ in 0..CONSUMERS / 2 {
        net.run_one_job(slow);
        net.run_for(Duration::from_millis(200));
    }
    assert!(net.elected("S").is_some(), "{}", net.log());
}
