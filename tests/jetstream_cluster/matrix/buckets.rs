//! Key-value and object stores, with the requests that client libraries make (ADR-8, ADR-20).

use super::deployment::Side::{Far, Near};
use super::{Case, Session};
use serde_json::{Value, json};
use std::time::Duration;
use support::harness::{Message, assert_error, cases, eventually, merged};

pub const CASES: &[Case] = &cases![
    keys_are_created_updated_and_read,
    a_delete_keeps_the_history_of_a_key_and_a_purge_does_not,
    a_watcher_gets_the_latest_values_and_then_updates,
    a_watcher_learns_that_a_key_has_expired,
    an_object_is_read_as_it_was_put,
    a_replaced_object_leaves_nothing_behind,
];

fn keys_are_created_updated_and_read(s: &mut Session<'_>) {
    create_bucket(s, json!({}));
    let revision = |n| [("Nats-Expected-Last-Subject-Sequence", n)];
    assert_eq!(put(s, "a", &revision("0"), "one")["seq"], 1);
    assert_eq!(put(s, "b", &revision("0"), "other")["seq"], 2);
    assert_error(&put(s, "a", &revision("0"), "again"), 10071, "wrong last sequence: 1");
    assert_eq!(put(&mut s.on(Far), "a", &revision("1"), "two")["seq"], 3);
    let entry = get(s, "$KV.%.a", "3");
    assert_eq!((&*entry.text(), entry.value("Nats-Subject")), ("two", &*s.expand("$KV.%.a")));
    assert_eq!(s.call("DIRECT.GET.%.$KV.%.unknown", Value::Null).status(), Some(404));
}

fn a_delete_keeps_the_history_of_a_key_and_a_purge_does_not(s: &mut Session<'_>) {
    create_bucket_with_strong_reads(s);
    ["1", "2", "3"].iter().for_each(|value| _ = put(s, "a", &[], value));
    put(s, "a", &[("KV-Operation", "DEL")], "");
    assert_eq!(get(s, "$KV.%.a", "4").value("KV-Operation"), "DEL");
    let mut history = ordered_consumer(s, json!({ "filter_subject": "$KV.%.a" }));
    ["2", "3", ""].iter().for_each(|value| assert_eq!(next(&mut history).text(), *value));
    put(s, "a", &[("KV-Operation", "PURGE"), ("Nats-Rollup", "sub")], "");
    s.wait_for_state(json!({ "messages": 1, "first_seq": 5 }));
}

fn a_watcher_gets_the_latest_values_and_then_updates(s: &mut Session<'_>) {
    create_bucket_with_strong_reads(s);
    for (key, value) in [("a", "old"), ("b", "1"), ("a", "22")] {
        put(s, key, &[], value);
    }
    let latest = json!({ "deliver_policy": "last_per_subject", "filter_subject": "$KV.%.>" });
    let mut watcher = ordered_consumer(s, latest.clone());
    let mut keys = ordered_consumer(s, merged(latest, json!({ "headers_only": true })));
    put(&mut s.on(Far), "c", &[], "333");
    for (key, value) in [("$KV.%.b", "1"), ("$KV.%.a", "22"), ("$KV.%.c", "333")] {
        let (entry, listed) = (next(&mut watcher), next(&mut keys));
        assert_eq!((&entry.subject, &*entry.text()), (&s.expand(key), value));
        assert_eq!((&listed.subject, &*listed.text()), (&entry.subject, ""));
        assert_eq!(listed.value("Nats-Msg-Size"), value.len().to_string());
    }
}

fn a_watcher_learns_that_a_key_has_expired(s: &mut Session<'_>) {
    create_bucket(
        s,
        json!({
            "max_msgs_per_subject": 1, "allow_msg_ttl": true, "subject_delete_marker_ttl": 60_000_000_000_u64,
        }),
    );
    let mut watcher = ordered_consumer(s, json!({}));
    put(s, "a", &[("Nats-TTL", "1s")], "brief");
    // On a slow machine, the value may be removed before it is delivered.
    let marker = std::iter::repeat_with(|| next(&mut watcher)).find(|m| m.text() != "brief");
    assert_eq!(marker.expect("a marker").value("Nats-Marker-Reason"), "MaxAge");
}

/// The object is larger than the first window of flow control.
fn an_object_is_read_as_it_was_put(s: &mut Session<'_>) {
    create_object_store(s);
    let chunks: Vec<_> = (10..42).map(|n| n.to_string().repeat(64 << 10)).collect();
    put_object(s, "id", &chunks);
    assert_eq!(get(s, "$O.%.M.name", "33").text(), "id");
    let mut reader = ordered_consumer(s, json!({ "filter_subject": "$O.%.C.id" }));
    for (n, chunk) in chunks.iter().enumerate() {
        assert!(next(&mut reader).payload == chunk.as_bytes(), "chunk {n} differs");
    }
}

fn a_replaced_object_leaves_nothing_behind(s: &mut Session<'_>) {
    create_object_store(s);
    put_object(s, "old", &["1".into(), "2".into()]);
    put_object(s, "new", &["3".into()]);
    assert_eq!(s.api("STREAM.PURGE.%", json!({ "filter": "$O.%.C.old" }))["purged"], 2);
    assert_eq!(get(s, "$O.%.M.name", "5").text(), "new");
    s.wait_for_state(json!({ "messages": 2, "first_seq": 4 }));
}

fn create_bucket(s: &mut Session<'_>, options: Value) {
    let config = json!({
        "subjects": ["$KV.%.>"], "max_msgs_per_subject": 3, "discard": "new",
        "allow_rollup_hdrs": true, "allow_direct": true,
    });
    s.create_stream(merged(config, options));
}

/// Without strong reads, a new consumer may start on a replica that still has a replaced value.
fn create_bucket_with_strong_reads(s: &mut Session<'_>) {
    create_bucket(s, json!({ "metadata": { "read_consistency": "strong" } }));
}

fn create_object_store(s: &mut Session<'_>) {
    create_bucket(s, json!({ "subjects": ["$O.%.C.>", "$O.%.M.>"], "max_msgs_per_subject": -1 }));
}

/// `$KV.>` does not cross between domains, so libraries put the domain's prefix in front.
#[track_caller]
fn put(s: &mut Session<'_>, key: &str, headers: &[(&str, &str)], value: &str) -> Value {
    let mut subject = format!("$KV.%.{key}");
    if s.deployment.domain().is_some() {
        subject = s.client.api_subject(&subject);
    }
    s.ask(&subject, headers, value).json()
}

fn put_object(s: &mut Session<'_>, id: &str, chunks: &[String]) {
    let subject = format!("$O.%.C.{id}");
    s.store(&subject, &chunks[0]);
    chunks[1..].iter().for_each(|chunk| s.send(&subject, chunk));
    assert!(s.ask("$O.%.M.name", &[("Nats-Rollup", "sub")], id).json()["error"].is_null());
}

/// Repeats a direct get until a replica that has the revision replies.
#[track_caller]
fn get(s: &mut Session<'_>, subject: &str, revision: &str) -> Message {
    let subject = s.client.api_subject(&s.expand(&format!("DIRECT.GET.%.{subject}")));
    eventually(&subject, || {
        let entry =
            s.client.try_request(&subject, &[], b"", Duration::from_secs(2)).ok_or("no reply")?;
        if entry.value("Nats-Sequence") == revision { Ok(entry) } else { Err(entry.header) }
    })
}

/// A connection that subscribes and at once creates a consumer for that subscription.
fn ordered_consumer<'a>(s: &Session<'a>, options: Value) -> Session<'a> {
    let (mut reader, name) = (s.on(Near), s.deployment.new_name());
    reader.client.send_subscription(&name);
    let config = json!({
        "durable_name": null, "deliver_subject": name, "ack_policy": "none", "max_deliver": 1,
        "flow_control": true, "idle_heartbeat": 30_000_000_000_u64, "num_replicas": 1, "mem_storage": true,
    });
    reader.create_consumer(&name, merged(config, options));
    reader
}

/// The next message of an ordered consumer. Replies to flow control on the way.
#[track_caller]
fn next(reader: &mut Session<'_>) -> Message {
    loop {
        let message = reader.client.next_message();
        if message.status().is_none() {
            return message;
        }
        assert!(!message.reply.is_empty(), "the consumer is idle: {message:?}");
        reader.send(&message.reply, "");
    }
}
