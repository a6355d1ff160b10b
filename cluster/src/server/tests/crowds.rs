//! Streams with many consumers or messages, whose changes take several turns.

use super::net::Net;
use jetstream::api::responses::AccountLimits;
use jetstream::disk::Disk;
use serde_json::json;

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
        net.drive_all(server, |member, now, out| {
            while let Some(closing) = member.remove_account_part("A", now, out) {
                assert_eq!(closing.run(&member.spread(), now), [] as [String; 0]);
            }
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
