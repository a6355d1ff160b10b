//! Traced messages that reach streams.

use crate::{api, client, consumer, create, start};
use serde_json::{Value, json};
use support::{Server, Wire};

/// A connection that gets the traces sent to `trace.to`.
fn tracer(server: &Server) -> Wire {
    let mut wire = server.client(r#""headers":true,"no_responders":true,"name":"Tracer""#);
    wire.send("SUB trace.to 9\r\n");
    wire.expect_nothing();
    wire
}

/// Publishes a traced message with these additional header lines, and returns the trace.
fn trace(wire: &mut Wire, subject: &str, only: bool, headers: &str, body: &str) -> Value {
    let only = if only { "Nats-Trace-Only: true\r\n" } else { "" };
    let header = format!("NATS/1.0\r\nNats-Trace-Dest: trace.to\r\n{only}{headers}\r\n");
    let (len, size) = (header.len(), header.len() + body.len());
    wire.send(format!("HPUB {subject} {len} {size}\r\n{header}{body}\r\n"));
    let (line, payload) = wire.message();
    assert!(line.starts_with("MSG trace.to "), "{line}");
    serde_json::from_slice(&payload).expect("a trace")
}

/// Returns the stream's event without its timestamp. It must be the second of two events.
fn stored(trace: &Value) -> Value {
    let events = trace["events"].as_array().expect("events");
    assert_eq!(events.len(), 2, "{trace}");
    assert_eq!((&events[0]["type"], &events[0]["name"]), (&json!("in"), &json!("Tracer")));
    let mut event = events[1].clone();
    let time = event.as_object_mut().and_then(|event| event.remove("ts")).expect("a time");
    assert!(time.as_str().is_some_and(|time| time.starts_with("20")));
    event
}

fn messages(wire: &mut Wire, stream: &str) -> u64 {
    let info = api(wire, &format!("STREAM.INFO.{stream}"), "");
    info["state"]["messages"].as_u64().expect("a number")
}

#[test]
fn a_traced_message_is_stored_but_a_trace_only_message_is_not() {
    let store = tempfile::tempdir().expect("a directory");
    let server = start(store.path(), "", "server_name: S1");
    let mut wire = client(&server, "");
    create(&mut wire, "T", r#","subjects":["foo"],"subject_transform":{"src":"foo","dest":"bar"}"#);
    let mut tracing = tracer(&server);
    let expected = json!({"type": "js", "stream": "T", "subject": "bar"});
    for (only, count) in [(true, 0), (false, 1)] {
        let told = trace(&mut tracing, "foo", only, "", "hello");
        assert_eq!(stored(&told), expected);
        assert_eq!(told["server"]["name"], "S1");
        assert_eq!(messages(&mut wire, "T"), count);
    }
}

#[test]
fn the_trace_reports_why_a_message_was_not_stored() {
    let store = tempfile::tempdir().expect("a directory");
    let server = start(store.path(), "", "");
    let mut wire = client(&server, "");
    create(&mut wire, "T", r#","subjects":["foo"],"max_msg_size":200"#);
    let mut tracing = tracer(&server);
    trace(&mut tracing, "foo", false, "Nats-Msg-Id: MyId\r\n", "one");
    let long = "x".repeat(200);
    for (headers, body, error) in [
        ("Nats-Expected-Stream: WRONG\r\n", "x", "expected stream does not match"),
        ("Nats-Msg-Id: MyId\r\n", "x", "msgid is duplicate"),
        (
            "Nats-Expected-Last-Subject-Sequence: 10\r\n",
            "x",
            "last sequence by subject mismatch: 10 vs 1",
        ),
        ("Nats-Expected-Last-Sequence: 10\r\n", "x", "last sequence mismatch: 10 vs 1"),
        ("Nats-Expected-Last-Msg-Id: No\r\n", "x", "last msgid mismatch: \"No\" vs \"MyId\""),
        ("Nats-Rollup: sub\r\n", "x", "rollup not permitted"),
        ("", &long, "maximum payload exceeded"),
    ] {
        for only in [true, false] {
            let told = stored(&trace(&mut tracing, "foo", only, headers, body));
            assert_eq!(told, json!({"type": "js", "stream": "T", "error": error}), "{headers}");
        }
        assert_eq!(messages(&mut wire, "T"), 1, "{headers}");
    }
    let sealed =
        api(&mut wire, "STREAM.UPDATE.T", r#"{"name":"T","subjects":["foo"],"sealed":true}"#);
    assert!(sealed.get("error").is_none(), "{sealed}");
    let told = stored(&trace(&mut tracing, "foo", true, "", "x"));
    assert_eq!(told["error"], "invalid operation on sealed stream (10109)");
}

#[test]
fn the_trace_reports_exceeded_server_limits() {
    let store = tempfile::tempdir().expect("a directory");
    let server = start(store.path(), "max_memory_store: 270, max_file_store: 1GB", "");
    let mut wire = client(&server, "");
    create(&mut wire, "T", r#","subjects":["foo"],"storage":"memory""#);
    let mut tracing = tracer(&server);
    let told = trace(&mut tracing, "foo", false, "", &"x".repeat(300));
    assert!(stored(&told)["error"].is_string() || stored(&told)["subject"] == "foo", "{told}");
    let told = stored(&trace(&mut tracing, "foo", true, "", "x"));
    assert_eq!(told["error"], "insufficient resources (10023)");
}

#[test]
fn the_trace_reports_a_message_without_interest() {
    let store = tempfile::tempdir().expect("a directory");
    let server = start(store.path(), "", "");
    let mut wire = client(&server, "");
    create(&mut wire, "I", r#","subjects":["baz"],"retention":"interest""#);
    let mut tracing = tracer(&server);
    let told = stored(&trace(&mut tracing, "baz", true, "", "x"));
    let expected = json!({"type": "js", "stream": "I", "subject": "baz", "nointerest": true});
    assert_eq!(told, expected);
}

#[test]
fn the_stored_copy_of_a_traced_message_starts_no_new_trace() {
    let store = tempfile::tempdir().expect("a directory");
    let server = start(store.path(), "", "");
    let mut wire = client(&server, "");
    create(&mut wire, "D", r#","subjects":["disabled"]"#);
    consumer(&mut wire, "D", "dur", "");
    let mut tracing = tracer(&server);
    let told = stored(&trace(&mut tracing, "disabled", false, "", "hello"));
    assert_eq!(told, json!({"type": "js", "stream": "D", "subject": "disabled"}));
    wire.send("PUB $JS.API.CONSUMER.MSG.NEXT.D.dur inbox 0\r\n\r\n");
    let (_, payload) = wire.message();
    let text = String::from_utf8_lossy(&payload).into_owned();
    assert!(text.contains("Nats-Trace-Dest: trace disabled\r\n"), "{text}");
    assert!(text.ends_with("hello"));
    tracing.expect_nothing();
}

#[test]
fn one_trace_covers_streams_and_subscribers() {
    let store = tempfile::tempdir().expect("a directory");
    let server = start(store.path(), "", "mappings { in: foo }");
    let mut wire = client(&server, "");
    create(&mut wire, "T", r#","subjects":["foo"]"#);
    let mut subscriber = client(&server, "");
    subscriber.send("SUB foo 5\r\n");
    subscriber.expect_nothing();
    let mut tracing = tracer(&server);
    let told = trace(&mut tracing, "in", false, "", "hello");
    let mut kinds: Vec<&str> =
        told["events"].as_array().unwrap().iter().filter_map(|e| e["type"].as_str()).collect();
    kinds.sort_unstable();
    assert_eq!(kinds, ["eg", "in", "js", "sm"]);
    // The subscriber gets the message as it was sent.
    let (_, payload) = subscriber.message();
    assert!(String::from_utf8_lossy(&payload).contains("Nats-Trace-Dest: trace.to\r\n"));
}

#[test]
fn a_trace_only_message_is_neither_delivered_nor_answered() {
    let store = tempfile::tempdir().expect("a directory");
    let server = start(store.path(), "", "");
    let mut wire = client(&server, "");
    create(&mut wire, "T", r#","subjects":["foo"]"#);
    let mut tracing = tracer(&server);
    tracing.send("SUB answers 10\r\n");
    let told = trace(&mut tracing, "foo answers", true, "", "hello");
    assert_eq!(stored(&told)["subject"], "foo");
    tracing.expect_nothing();
    assert_eq!(messages(&mut wire, "T"), 0);
}

#[test]
fn a_trace_follows_a_service_import_into_a_stream() {
    let store = tempfile::tempdir().expect("a directory");
    let server = start(
        store.path(),
        "",
        "accounts {
            A { users: [{user: a, password: x}], jetstream: enabled,
                exports: [{service: foo, allow_trace: true}] }
            B { users: [{user: b, password: x}],
                imports: [{service: {account: A, subject: foo}, to: ask}] }
            $SYS { users: [{user: s, password: x}] }
        }",
    );
    let user = |name: &str| format!("\"user\":\"{name}\",\"pass\":\"x\"");
    let mut owner = client(&server, &user("a"));
    create(&mut owner, "T", r#","subjects":["foo"]"#);
    let mut requester = client(&server, &user("b"));
    requester.send("SUB trace.to 9\r\n");
    requester.expect_nothing();
    let told = trace(&mut requester, "ask", false, "", "hello");
    let events = told["events"].as_array().expect("events");
    let last = events.last().expect("an event");
    assert_eq!(
        (&last["type"], &last["stream"], &last["subject"]),
        (&json!("js"), &json!("T"), &json!("foo"))
    );
    assert!(events.iter().any(|event| event["type"] == "si" && event["acc"] == "A"), "{told}");
    assert_eq!(messages(&mut owner, "T"), 1);
}

#[test]
fn trace_only_api_requests_are_not_executed() {
    let store = tempfile::tempdir().expect("a directory");
    let server = start(store.path(), "", "");
    let mut wire = client(&server, "");
    let mut tracing = tracer(&server);
    tracing.send("SUB answers 10\r\n");
    let subject = "$JS.API.STREAM.CREATE.T";
    for only in [true, false] {
        let body = r#"{"name":"T","subjects":["foo"]}"#;
        let (only_line, mut trace, mut response) =
            (if only { "Nats-Trace-Only: true\r\n" } else { "" }, None, None);
        let header = format!("NATS/1.0\r\nNats-Trace-Dest: trace.to\r\n{only_line}\r\n");
        let (len, size) = (header.len(), header.len() + body.len());
        tracing.send(format!("HPUB {subject} answers {len} {size}\r\n{header}{body}\r\n"));
        while trace.is_none() || response.is_none() {
            let (line, payload) = tracing.message();
            if line.contains(" trace.to ") {
                trace = serde_json::from_slice::<Value>(&payload).ok();
            } else {
                response = Some(String::from_utf8_lossy(&payload).into_owned());
            }
        }
        let (trace, response) = (trace.expect("a trace"), response.expect("an answer"));
        let crossed = &trace["events"][1];
        assert_eq!((&crossed["type"], &crossed["acc"]), (&json!("si"), &json!("$SYS")), "{trace}");
        assert_eq!((&crossed["from"], &crossed["to"]), (&json!(subject), &json!(subject)));
        assert_eq!(trace["events"].as_array().map(Vec::len), Some(2));
        assert_eq!(response.starts_with("NATS/1.0 503"), only, "{response}");
        let names = api(&mut wire, "STREAM.NAMES", "");
        assert_eq!(names["total"], u32::from(!only));
    }
}
