//! Streams.

use super::deployment::Side::Near;
use super::{Case, Session};
use serde_json::{Value, json};
use support::harness::{assert_contains, assert_error, cases, eventually, merged};

pub const CASES: &[Case] = &cases![
    a_stream_is_created_updated_listed_and_deleted,
    pipelined_publishes_are_acknowledged_once_and_in_order,
    duplicates_and_wrong_expectations_are_not_stored,
    limits_remove_old_messages_or_refuse_new_ones,
    messages_are_read_deleted_and_purged,
    a_direct_get_returns_a_batch_to_a_new_inbox,
    stored_messages_are_transformed_and_republished,
    an_atomic_batch_is_stored_at_its_commit,
    a_counter_adds_up,
    a_mirror_and_a_source_near_the_client_follow_the_stream,
    a_backup_restores_messages_and_consumers,
];

fn a_stream_is_created_updated_listed_and_deleted(s: &mut Session<'_>) {
    let mut advisories = s.subscriber(Near, "$JS.EVENT.ADVISORY.STREAM.UPDATED.%");
    let config = s.create_stream(json!({}));
    s.api("STREAM.CREATE.%", config.clone());
    let changed = merged(config, json!({ "subjects": ["%_new"] }));
    assert_error(&s.call("STREAM.CREATE.%", changed.clone()).json(), 10058, "");
    s.api("STREAM.UPDATE.%", changed);
    assert_eq!(advisories.client.next_message().json()["action"], "modify");
    assert_eq!(s.store("%_new", "m"), 1);
    assert_eq!(s.api("STREAM.NAMES", json!({ "subject": "%_new" }))["streams"], json!([s.name]));
    let list = s.api("STREAM.LIST", json!({ "subject": "%_new" }));
    assert_contains(&list, json!({ "streams": [{ "state": { "messages": 1 } }] }));
    s.api("STREAM.DELETE.%", Value::Null);
    s.client.wait_for(&s.expand("STREAM.INFO.%"), json!({ "error": { "err_code": 10059 } }));
}

fn pipelined_publishes_are_acknowledged_once_and_in_order(s: &mut Session<'_>) {
    s.create_stream(json!({}));
    s.store("%.a", "first");
    let mut publisher = s.subscriber(Near, "acks.%.*");
    let inbox = |n| format!("acks.{}.{n}", s.name);
    (2..300).for_each(|n| publisher.client.send(&s.expand("%.a"), &inbox(n), &[], b"m"));
    for n in 2..300 {
        let ack = publisher.client.next_message();
        assert_contains(&ack.json(), json!({ "seq": n, "domain": s.deployment.domain() }));
        assert_eq!(ack.subject, inbox(n));
    }
}

fn duplicates_and_wrong_expectations_are_not_stored(s: &mut Session<'_>) {
    s.create_stream(json!({}));
    let error = |code: u64| json!({ "error": { "err_code": code } });
    for (header, ack) in [
        (("Nats-Msg-Id", "x"), json!({ "seq": 1, "duplicate": null })),
        (("Nats-Msg-Id", "x"), json!({ "seq": 1, "duplicate": true })),
        (("Nats-Expected-Stream", "other"), error(10060)),
        (("Nats-Expected-Last-Sequence", "1"), json!({ "seq": 2 })),
        (("Nats-Expected-Last-Sequence", "1"), error(10071)),
    ] {
        assert_contains(&s.ask("%.a", &[header], "m").json(), ack);
    }
    assert_eq!(s.store("%.a", "m"), 3);
}

fn limits_remove_old_messages_or_refuse_new_ones(s: &mut Session<'_>) {
    let config = s.create_stream(json!({ "max_msgs": 2, "max_msg_size": 4, "storage": "memory" }));
    (1..=3).for_each(|n| assert_eq!(s.store("%.a", "m"), n));
    s.wait_for_state(json!({ "first_seq": 2, "messages": 2 }));
    assert_error(&s.ask("%.a", &[], "large").json(), 10054, "");
    s.api("STREAM.UPDATE.%", merged(config, json!({ "discard": "new" })));
    assert_error(&s.ask("%.a", &[], "m").json(), 10077, "maximum messages exceeded");
}

fn messages_are_read_deleted_and_purged(s: &mut Session<'_>) {
    s.create_stream(json!({}));
    ["%.a", "%.b", "%.a", "%.a"].iter().for_each(|subject| _ = s.store(subject, "abc"));
    let found = s.api("STREAM.MSG.GET.%", json!({ "last_by_subj": "%.b" }));
    assert_contains(&found["message"], json!({ "seq": 2, "data": "YWJj", "hdrs": null }));
    s.api("STREAM.MSG.DELETE.%", json!({ "seq": 2 }));
    assert_error(&s.call("STREAM.MSG.GET.%", json!({ "seq": 2 })).json(), 10037, "");
    assert_eq!(s.api("STREAM.PURGE.%", json!({ "filter": "%.a", "keep": 1 }))["purged"], 2);
    s.wait_for_state(json!({ "first_seq": 4, "messages": 1 }));
}

fn a_direct_get_returns_a_batch_to_a_new_inbox(s: &mut Session<'_>) {
    s.create_stream(json!({ "allow_direct": true }));
    ["1", "2", "3"].iter().for_each(|payload| _ = s.store("%.a", payload));
    let subject = s.client.api_subject(&s.expand("DIRECT.GET.%"));
    eventually("a replica that has all messages", || {
        let (mut client, inbox) = (s.deployment.client(Near), s.deployment.new_name());
        client.send_subscription(&inbox);
        client.send(&subject, &inbox, &[], br#"{"seq":2,"batch":5}"#);
        let next = || client.try_next_message(std::time::Duration::from_secs(1));
        let batch: Vec<_> =
            std::iter::from_fn(next).take(3).map(|m| (m.text(), m.status())).collect();
        let expected = [("2".into(), None), ("3".into(), None), (String::new(), Some(204))];
        if batch == expected { Ok(()) } else { Err(format!("{batch:?}")) }
    });
}

fn stored_messages_are_transformed_and_republished(s: &mut Session<'_>) {
    let mut subscriber = s.subscriber(Near, "out.%.>");
    s.create_stream(json!({
        "subject_transform": { "src": "%.*", "dest": "%.new.{{wildcard(1)}}" },
        "republish": { "src": "%.>", "dest": "out.%.>" },
    }));
    for n in ["1", "2"] {
        s.store("%.a", n);
        assert_eq!(subscriber.expect("out.%.new.a", n).value("Nats-Sequence"), n);
    }
}

fn an_atomic_batch_is_stored_at_its_commit(s: &mut Session<'_>) {
    s.create_stream(json!({ "allow_atomic": true }));
    let part = |n| vec![("Nats-Batch-Id", "b"), ("Nats-Batch-Sequence", n)];
    ["1", "2"].into_iter().for_each(|n| assert_eq!(s.ask("%.a", &part(n), "m").text(), ""));
    assert_eq!(s.api("STREAM.INFO.%", Value::Null)["state"]["messages"], 0);
    let ack = s.ask("%.a", &[part("3"), vec![("Nats-Batch-Commit", "1")]].concat(), "m");
    assert_contains(&ack.json(), json!({ "seq": 3, "batch": "b", "count": 3 }));
}

fn a_counter_adds_up(s: &mut Session<'_>) {
    s.create_stream(json!({ "allow_msg_counter": true }));
    for (increment, total) in [("+5", "5"), ("-7", "-2")] {
        assert_eq!(s.ask("%.a", &[("Nats-Incr", increment)], "").json()["val"], total);
    }
}

fn a_mirror_and_a_source_near_the_client_follow_the_stream(s: &mut Session<'_>) {
    s.create_stream(json!({}));
    s.store("%.a", "before");
    let external =
        s.deployment.domain().map(|domain| json!({ "api": format!("$JS.{domain}.API") }));
    let origin = json!({ "name": s.name, "external": external });
    let filtered = merged(origin.clone(), json!({ "filter_subject": s.expand("%.a") }));
    let (mut local, mirror, source) =
        (s.deployment.local_client(Near), s.expand("%M"), s.expand("%S"));
    local.create_stream(json!({ "name": mirror, "mirror": origin }));
    local.create_stream(json!({ "name": source, "sources": [filtered] }));
    local.wait_for_messages(&mirror, 1);
    ["%.b", "%.a"].iter().for_each(|subject| _ = s.store(subject, "abc"));
    for (copy, count) in [(mirror, 3), (source, 2)] {
        local.wait_for_messages(&copy, count);
        let last = local.api_ok(&format!("STREAM.MSG.GET.{copy}"), json!({ "seq": count }));
        assert_contains(&last["message"], json!({ "subject": s.expand("%.a"), "data": "YWJj" }));
    }
}

fn a_backup_restores_messages_and_consumers(s: &mut Session<'_>) {
    s.create_stream(json!({}));
    s.create_consumer("c", json!({}));
    s.client.fill_stream(&s.expand("%.a"), 200);
    s.client.send_subscription(&s.expand("backup.%"));
    let backup =
        s.api("STREAM.SNAPSHOT.%", json!({ "deliver_subject": "backup.%", "chunk_size": 1024 }));
    let mut chunks = Vec::new();
    while chunks.last().is_none_or(|last: &Vec<u8>| !last.is_empty()) {
        let chunk = s.client.next_message();
        assert!(matches!(chunk.status(), None | Some(204)), "{chunk:?}");
        if !chunk.reply.is_empty() {
            s.send(&chunk.reply, "");
        }
        chunks.push(chunk.payload);
    }
    s.api("STREAM.DELETE.%", Value::Null);
    let restore =
        s.api("STREAM.RESTORE.%", json!({ "config": backup["config"], "state": backup["state"] }));
    for chunk in chunks {
        let reply =
            s.client.ask(restore["deliver_subject"].as_str().expect("a subject"), &[], &chunk);
        assert!(reply.json()["error"].is_null(), "{}", reply.text());
    }
    s.wait_for_state(json!({ "messages": 200 }));
    s.wait_for_consumer("c", json!({ "num_pending": 200 }));
}
