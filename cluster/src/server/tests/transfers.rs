//! Nothing is lost on its way to a mirror, a source, a backup or another set of replicas.

use super::features::{back_up, restore};
use super::net::Net;
use super::operator::assert_refused;
use super::script::{SECOND, numbers, text};
use serde_json::{Value, json};
use std::time::Duration;

fn copies() -> [Value; 2] {
    let origin = json!({ "name": "S" });
    [json!({ "name": "T", "mirror": origin }), json!({ "name": "T", "sources": [origin] })]
}

/// A follower applied the request, was elected, and replied without a reset. The copy took what the
/// consumer had delivered for stored, and acknowledged it.
#[test]
fn a_copy_of_a_work_queue_misses_nothing_when_its_request_meets_an_election() {
    for config in copies() {
        let mut net = Net::with_stream(json!({ "retention": "workqueue" }));
        net.add_stream(config);
        net.fill(0..2);
        net.seconds(3);
        let name = net.api(0, "CONSUMER.NAMES.S", "")["consumers"][0].take();
        let consumer = format!("S.{}", name.as_str().expect("a consumer"));
        let votes = format!("$NRG.V.{}", net.assigned(&consumer).name);
        net.mute(&["$JS.S.", "$JS.M.", &votes]);
        net.fill(2..5);
        net.api(0, &format!("CONSUMER.LEADER.STEPDOWN.{consumer}"), "");
        let replies = net.subscribe(0, "$JSC.R.*");
        net.step_down("T");
        net.mute(&[]);
        net.leading(&consumer);
        net.fill(5..6);
        net.seconds(8);
        assert_eq!((net.content("T"), net.content("S")), (numbers(0..6), numbers(0..0)));
        // A Go server relies on the reset.
        assert_eq!(net.take_json(replies)[0]["delivered"]["consumer_seq"], 0);
    }
}

/// `S` has ten messages. `T` has later ones from `A`, and has lost the first of them.
fn with_older_origin(sources: &Value, replicas: usize) -> Net {
    let mut net = Net::with_stream(json!({}));
    net.fill(0..10);
    net.mute(&["CONSUMER.CREATE.S"]);
    net.add_stream(json!({ "name": "A" }));
    net.add_stream(json!({ "name": "T", "sources": sources, "num_replicas": replicas }));
    net.send_all(&[("A", "", "first"), ("A", "", "second")]);
    net.call_ok("STREAM.MSG.DELETE.T", json!({ "seq": 1 }));
    net
}

#[test]
fn an_added_source_starts_where_it_is_configured_to() {
    for (start, crashes) in [(Some("2020-01-01T00:00:00Z"), false), (None, false), (None, true)] {
        let mut net = with_older_origin(&json!([{ "name": "A" }]), 3);
        let sources = json!([{ "name": "A" }, { "name": "S", "opt_start_time": start }]);
        net.edit("T", json!({ "sources": sources }));
        if crashes {
            net.restart_all(true);
        }
        net.mute(&[]);
        net.seconds(45);
        assert_eq!(net.content("T")[1..], numbers(0..10), "{start:?} {crashes}");
    }
}

#[test]
fn a_source_that_was_never_reachable_starts_at_its_first_message() {
    for scales in [false, true] {
        let mut net = with_older_origin(&json!([{ "name": "A" }, { "name": "S" }]), 1);
        net.restart_all(true);
        if scales {
            net.edit("T", json!({ "num_replicas": 3 }));
            net.step_down("T");
        }
        net.mute(&[]);
        net.seconds(45);
        assert_eq!(net.content("T")[1..], numbers(0..10), "{scales}");
    }
}

#[test]
fn a_new_replica_of_an_emptied_stream_resumes_its_source_exactly() {
    let mut net = Net::with_stream(json!({}));
    net.add_stream(json!({ "name": "T", "num_replicas": 1, "sources": [{ "name": "S" }] }));
    net.fill(0..5);
    net.api(0, "STREAM.PURGE.T", "");
    net.mute(&["$JS.S."]);
    net.fill(5..8);
    let other = (net.leading("T") + 1) % 3;
    net.edit("T", json!({ "placement": { "tags": [format!("s{other}")] } }));
    net.restart_all(true);
    net.mute(&[]);
    net.seconds(15);
    assert_eq!(net.content("T"), numbers(5..8));
}

#[test]
fn a_restored_stream_resumes_its_sources_exactly() {
    let mut net = Net::new(3);
    for name in ["A", "B"] {
        net.add_stream(json!({ "name": name }));
        net.send(name, "", name);
    }
    net.mute(&["CONSUMER.CREATE.B"]);
    net.add_stream(json!({ "sources": [{ "name": "A" }, { "name": "B" }] }));
    assert_eq!(net.content("S"), ["A"]);
    net.api(0, "STREAM.PURGE.S", "");
    net.fill(0..1);
    let (backup, chunks) = back_up(&mut net);
    net.api(0, "STREAM.DELETE.S", "");
    net.mute(&[]);
    restore(&mut net, &backup["config"], &chunks);
    net.seconds(5);
    assert_eq!(net.content("S"), ["0", "B"]);
}

#[test]
fn a_copy_resumes_within_five_seconds_of_its_origin_being_reachable() {
    for (config, outage) in copies().into_iter().zip([1, 65]) {
        let mut net = Net::with_stream(json!({}));
        net.fill(0..1);
        net.mute(&["CONSUMER.CREATE"]);
        net.add_stream(config);
        net.seconds(outage);
        net.mute(&[]);
        net.seconds(4);
        assert_eq!(net.content("T"), numbers(0..1));
        // Each of these steps takes a second.
        net.step_down("S");
        net.fill(1..2);
        net.seconds(2);
        assert_eq!(net.content("T"), numbers(0..2));
    }
}

#[test]
fn a_backup_has_the_consumers_of_other_servers_or_fails() {
    for old_servers in [vec![], vec![0, 1, 2]] {
        let mut net = Net::with_stream(json!({}));
        net.fill(0..10);
        for n in 0..9 {
            let name = format!("c{n}");
            net.add_durable(&name, json!({ "num_replicas": 1, "ack_wait": SECOND }));
            assert_eq!(net.consume(&name, n + 1), numbers(0..n + 1));
            net.fetch(&name, 1);
        }
        // With those the backup is a tar archive.
        net.old_servers = old_servers;
        net.seconds(11);
        let (backup, chunks) = back_up(&mut net);
        net.mute(&["$JSC.CI."]);
        let refused = net.call("STREAM.SNAPSHOT.S", json!({ "deliver_subject": "x" }));
        net.call_ok("STREAM.SNAPSHOT.S", json!({ "deliver_subject": "x", "no_consumers": true }));
        net.api(0, "STREAM.DELETE.S", "");
        restore(&mut net, &backup["config"], &chunks);
        net.seconds(3);
        assert_eq!(net.api(0, "CONSUMER.NAMES.S", "")["total"], 9);
        for n in 0..9 {
            assert_eq!(net.consume(&format!("c{n}"), 10), numbers(n + 1..10));
        }
        assert_refused(&refused, 10064, "consumer \"c");
    }
}

/// The state was saved before the last step, and later acknowledgements were only in the log.
#[test]
fn a_crash_while_a_consumer_scales_down_undoes_no_acknowledgement() {
    for (power, rounds) in [(false, 0), (true, 0), (true, 1), (true, 2), (true, 3), (true, 4)] {
        let mut net = Net::with_stream(json!({}));
        net.add_consumer(json!({ "ack_wait": 5 * SECOND }));
        net.fill(0..12);
        let host = net.leading("S.c");
        net.make_meta_leader((host + 1) % 3);
        let group = |net: &Net| {
            net.assignments().consumer("A", "S", "c").expect("a consumer").group.clone()
        };
        net.transit().delay = Duration::from_millis(5);
        net.update("S.c", json!({ "num_replicas": 1 }));
        net.run_until(|net| group(net).peers.len() == 1);
        net.mute(&["ASSIGNMENT.RECONCILE"]);
        net.transit().delay = Duration::ZERO;
        net.seconds(1);
        assert!(group(&net).desired.is_some());
        assert_eq!(net.consume("c", 10), numbers(0..10));
        net.mute(&[]);
        net.run_until(|net| group(net).desired.is_none());
        (0..rounds).for_each(|_| _ = net.run_round());
        net.kill(host, power);
        net.start(host);
        net.seconds(12);
        assert_eq!(net.consume("c", 12), numbers(10..12), "{power} {rounds}");
        assert!(net.group_id(host, "S.c").is_none());
    }
}

/// The removals that the leader had proposed or put off ended with its log.
#[test]
fn acknowledged_jobs_leave_a_work_queue_that_scales_down_or_moves() {
    for replicas in [3, 1] {
        let config = json!({ "retention": "workqueue", "num_replicas": replicas });
        let mut net = Net::with_stream(config);
        net.add_consumer(json!({ "ack_wait": 5 * SECOND }));
        net.fill(0..400);
        let (jobs, other) = (net.fetch("c", 400), (net.leading("S") + 1) % 3);
        net.transit().job_time = (0..3).map(|server| (server, Duration::from_millis(6))).collect();
        net.begin_edit(match replicas {
            1 => json!({ "placement": { "tags": [format!("s{other}")] } }),
            _ => json!({ "num_replicas": 1 }),
        });
        for job in jobs {
            net.publish(0, &text(&job.reply), "", "", "+ACK");
            net.run_for(Duration::from_millis(3));
        }
        net.seconds(6);
        net.consume("c", 400);
        assert_eq!(net.content("S"), numbers(0..0), "{replicas}");
    }
}
