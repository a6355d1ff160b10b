//! JetStream of one account used from another.

use crate::accounts::{delivered, import, tenants, user};
use crate::{api, client, config, consumer, create, request, start};
use serde_json::json;
use support::{Server, Wire, wait_until};

const ACCOUNTS: &str = "accounts {
 A { jetstream: enabled, users: [ {user: a, password: x} ],
     exports: [ {service: \"$JS.API.>\", response_type: stream}, {service: \"$JS.ACK.>\"},
                {service: \"$JS.FC.>\"}, {stream: \"deliver.>\"} ] }
 B { jetstream: enabled, users: [ {user: b, password: x} ],
     imports: [ {service: {account: A, subject: \"$JS.API.>\"}, to: \"a.api.>\"},
                {service: {account: A, subject: \"$JS.ACK.>\"}},
                {service: {account: A, subject: \"$JS.FC.>\"}},
                {stream: {account: A, subject: \"deliver.>\"}} ] }
}";

fn server(store: &std::path::Path) -> (Server, Wire, Wire) {
    let server = Server::start(&config(store, "", ACCOUNTS));
    let user = |name: &str| client(&server, &format!("\"user\":\"{name}\",\"pass\":\"x\""));
    let (a, b) = (user("a"), user("b"));
    (server, a, b)
}

#[test]
fn mirrors_and_sources_follow_streams_of_another_account() {
    let store = tempfile::tempdir().expect("a directory");
    let (_server, mut a, mut b) = server(store.path());
    create(&mut a, "S", r#","subjects":["s.*"]"#);
    for n in 0..50 {
        request(&mut a, &format!("s.{}", n % 5), &n.to_string());
    }
    let external = |kind: &str| format!(r#"{{"api":"a.api","deliver":"deliver.{kind}"}}"#);
    let mirror = external("mirror");
    create(&mut b, "M", &format!(r#","mirror":{{"name":"S","external":{mirror}}}"#));
    let source = external("source");
    let source = format!(r#"{{"name":"S","filter_subject":"s.1","external":{source}}}"#);
    create(&mut b, "C", &format!(r#","sources":[{source}]"#));
    let has = |b: &mut Wire, stream: &str, messages: u64| {
        wait_until(stream, || {
            let info = api(b, &format!("STREAM.INFO.{stream}"), "");
            (info["state"]["messages"] == messages).then_some(())
        });
    };
    has(&mut b, "M", 50);
    has(&mut b, "C", 10);
    request(&mut a, "s.1", "new");
    has(&mut b, "M", 51);
    has(&mut b, "C", 11);
    let got = api(&mut b, "STREAM.MSG.GET.C", r#"{"seq":11}"#);
    let header = got["message"]["hdrs"].as_str().expect("a header");
    assert!(!header.is_empty(), "it tells where it is from");
}

#[test]
fn fast_batch_publishing_works_through_a_service_import() {
    let store = tempfile::tempdir().expect("a directory");
    let accounts = tenants(json!({
        "depot": {"jetstream": true, "exports": [{"service": "scans"}]},
        "shop": {"imports": [import("service", "depot", "scans", "scans")]},
    }));
    let server = start(store.path(), "", &accounts);
    create(&mut user(&server, "depot"), "scans", r#","allow_batched":true"#);

    for (name, sequence) in [("shop", 1), ("depot", 2)] {
        let mut wire = user(&server, name);
        wire.send("SUB acks.> 2\r\nPUB scans acks.b7.0.fail.1.2.$FI 0\r\n\r\n");
        let expected = format!(r#"{{"stream":"scans","seq":{sequence},"batch":"b7","count":1}}"#);
        assert_eq!(delivered(&mut wire).2, expected, "{name}");
    }
}

#[test]
fn an_account_publishes_to_and_consumes_another_accounts_stream_through_imports() {
    let store = tempfile::tempdir().expect("a directory");
    let accounts = tenants(json!({
        "depot": {"jetstream": true, "exports": [
            {"stream": "belt"}, {"service": "pack.*"}, {"service": "$JS.ACK.>"},
            {"service": "$JS.API.CONSUMER.MSG.NEXT.JOBS.*"},
        ]},
        "shop": {"imports": [
            import("stream", "depot", "belt", "depot.belt"),
            import("service", "depot", "pack.*", "$1.wanted"),
            import("service", "depot", "$JS.ACK.>", "$JS.ACK.>"),
            import("service", "depot", "$JS.API.CONSUMER.MSG.NEXT.JOBS.pull", "depot.fetch"),
        ]},
    }));
    let server = start(store.path(), "", &accounts);
    let mut depot = user(&server, "depot");
    let mut shop = user(&server, "shop");
    create(&mut depot, "JOBS", r#","subjects":["pack.*"]"#);

    let items = ["glue", "nails", "rope"];
    for (sequence, item) in (1..).zip(items) {
        let ack = request(&mut shop, &format!("{item}.wanted"), item);
        assert_eq!(ack, format!(r#"{{"stream":"JOBS","seq":{sequence}}}"#));
    }

    for (name, settings, command, count, ack) in [
        ("push", r#","deliver_subject":"belt""#, "SUB depot.belt 7\r\n", 3, ""),
        ("pull", "", "PUB depot.fetch inbox 0\r\n\r\n", 1, "+ACK"),
    ] {
        consumer(&mut depot, "JOBS", name, settings);
        shop.send(command);
        let messages: Vec<_> = (0..count).map(|_| delivered(&mut shop)).collect();
        for ((subject, reply, body), item) in messages.into_iter().zip(items) {
            assert_eq!((subject, body.as_str()), (format!("pack.{item}"), item));
            assert_eq!(request(&mut shop, &reply, ack), "");
        }
        let info = api(&mut depot, &format!("CONSUMER.INFO.JOBS.{name}"), "");
        assert_eq!(info["ack_floor"]["stream_seq"], count, "{info}");
    }
}

#[test]
fn imported_pull_requests_are_served_and_end_when_the_requester_unsubscribes() {
    let store = tempfile::tempdir().expect("a directory");
    let next = "$JS.API.CONSUMER.MSG.NEXT.jobs.*";
    let exports = json!([{"service": next, "response": "stream"}]);
    let accounts = tenants(json!({
        "depot": {"jetstream": true, "exports": exports},
        "shop": {"imports": [import("service", "depot", next, next)], "exports": exports},
        "kiosk": {"imports": [import("service", "shop", next, next)]},
    }));
    let server = start(store.path(), "", &accounts);
    let mut depot = user(&server, "depot");
    create(&mut depot, "jobs", "");

    for name in ["shop", "kiosk"] {
        // An empty message does not end the response.
        let bodies = ["", "glue", "", "", "rope"];
        for body in bodies {
            request(&mut depot, "jobs", body);
        }
        let mut wire = user(&server, name);
        consumer(&mut depot, "jobs", name, r#","inactive_threshold":300000000"#);
        let pull = format!("PUB {} work 11\r\n{{\"batch\":5}}\r\n", next.replace('*', name));
        wire.send(format!("SUB work 7\r\n{pull}"));
        for expected in bodies {
            let (subject, _, body) = delivered(&mut wire);
            assert_eq!((subject.as_str(), body.as_str()), ("jobs", expected), "{name}");
        }

        // Purge the stream, because unacknowledged messages would keep the consumer alive.
        api(&mut depot, "STREAM.PURGE.jobs", "");
        wire.send(pull.repeat(4));
        wire.expect_nothing();
        let mut info = || api(&mut depot, &format!("CONSUMER.INFO.jobs.{name}"), "");
        assert_eq!(info()["num_waiting"], 4);

        wire.send("UNSUB 7\r\n");
        wait_until("the requests end", || (info()["num_waiting"] == 0).then_some(()));
        wait_until("the consumer ends", || (info()["error"]["err_code"] == 10014).then_some(()));
    }
}

#[test]
fn push_deliveries_through_a_stream_import_keep_their_original_subjects() {
    let store = tempfile::tempdir().expect("a directory");
    let accounts = tenants(json!({
        "depot": {"jetstream": true, "exports": [{"stream": "out.>"}]},
        "shop": {"imports": [
            import("stream", "depot", "out.*.van", "ramp.*"),
            import("stream", "depot", "out.bike", "door.*"),
        ]},
    }));
    let server = start(store.path(), "", &accounts);
    let mut depot = user(&server, "depot");
    let mut shop = user(&server, "shop");
    create(&mut depot, "parcels", r#","storage":"memory""#);
    request(&mut depot, "parcels", "rope");

    for (exported, imported) in [("out.3.van", "ramp.3"), ("out.bike", "door.bike")] {
        for group in ["", "clerks"] {
            let rest = format!(r#","deliver_subject":"{exported}","deliver_group":"{group}""#);
            consumer(&mut depot, "parcels", "courier", &rest);
            shop.send(format!("SUB {imported} {group} 7\r\n"));
            let (subject, _, body) = delivered(&mut shop);
            assert_eq!([subject, body], ["parcels", "rope"], "{exported} {group}");

            shop.send("UNSUB 7\r\n");
            shop.expect_nothing();
            api(&mut depot, "CONSUMER.DELETE.parcels.courier", "");
        }
    }
}

#[test]
fn consumer_is_reset_through_an_import() {
    let store = tempfile::tempdir().expect("a directory");
    let call = "$JS.API.CONSUMER.RESET.parcels.*";
    let accounts = tenants(json!({
        "depot": {"jetstream": true, "exports": [{"service": call, "accounts": ["shop"]}]},
        "shop": {"jetstream": true, "imports": [import("service", "depot", call, "rewind.*")]},
    }));
    let server = start(store.path(), "", &accounts);
    let mut depot = user(&server, "depot");
    create(&mut depot, "parcels", "");
    consumer(&mut depot, "parcels", "courier", "");

    let mut shop = user(&server, "shop");
    let mut reset = |body: &str| -> serde_json::Value {
        serde_json::from_str(&request(&mut shop, "rewind.courier", body)).expect("JSON")
    };
    assert_eq!(reset("{")["error"]["err_code"], 10025);
    let done = reset("");
    assert_eq!((&done["name"], &done["reset_seq"]), (&json!("courier"), &json!(1)), "{done}");
    assert_eq!(done["type"], "io.nats.jetstream.api.v1.consumer_reset_response");
}

#[test]
fn advisories_of_an_account_are_collected_in_another_one() {
    let local = "$JS.EVENT.ADVISORY.>";
    let central = "audit.shop.>";
    let as_service = tenants(json!({
        "office": {"exports": [{"service": "audit.*.>", "account_token_position": 2}]},
        "shop": {"jetstream": true, "imports": [import("service", "office", central, local)]},
    }));
    let as_stream = tenants(json!({
        "office": {"imports": [import("stream", "shop", local, central)]},
        "shop": {"jetstream": true, "exports": [{"stream": local}]},
    }));

    for accounts in [as_service, as_stream] {
        let store = tempfile::tempdir().expect("a directory");
        let server = start(store.path(), "", &accounts);
        let (mut own, mut all) = (user(&server, "shop"), user(&server, "office"));
        // Use a separate connection, so that the listener does not get the other client's replies.
        let mut listener = server.client(r#""headers":true,"user":"shop","pass":"pwd""#);
        listener.send("SUB $JS.EVENT.ADVISORY.> 7\r\n");
        listener.expect_nothing();
        all.send("SUB audit.shop.> 7\r\n");
        all.expect_nothing();
        create(&mut own, "sales", "");
        for (wire, prefix) in [(&mut listener, "$JS.EVENT.ADVISORY"), (&mut all, "audit.shop")] {
            let mut got =
                [delivered(wire), delivered(wire)].map(|(subject, _, body)| (subject, body));
            got.sort();
            assert_eq!(got[0].0, format!("{prefix}.API"));
            assert_eq!(got[1].0, format!("{prefix}.STREAM.CREATED.sales"));
            // A message that came through a service import has a header.
            let body = got[0].1.rsplit("\r\n\r\n").next().expect("a payload");
            let audit: serde_json::Value = serde_json::from_str(body).expect("JSON");
            assert_eq!(audit["client"]["user"], "shop", "{audit}");
            assert!(audit["client"]["host"].is_string(), "{audit}");
        }
    }
}

/// Regression test: the request got both the exporter's response and a "JetStream not enabled"
/// error, and the error often arrived first.
#[test]
fn an_account_that_imports_the_api_gets_exactly_one_response() {
    let store = tempfile::tempdir().expect("a directory");
    let accounts = |imported: &str| {
        tenants(json!({
            "depot": {"jetstream": true, "exports": [{"service": "$JS.API.>"}]},
            "shop": {"imports": [{"service": {"account": "depot", "subject": imported}}]},
        }))
    };
    let config = |imported: &str| config(store.path(), "", &accounts(imported));
    let server = Server::start(&config("$JS.API.>"));
    create(&mut user(&server, "depot"), "S", "");
    let mut wire =
        client(&server, r#""no_responders":true,"headers":true,"user":"shop","pass":"pwd""#);
    wire.send("SUB answer 7\r\n");
    let mut ask = |call: &str| {
        wire.send(format!("PUB $JS.API.{call} answer 0\r\n\r\n"));
        let (_, _, body) = delivered(&mut wire);
        wire.expect_nothing();
        body
    };
    assert!(ask("INFO").contains(r#""streams":1"#));
    assert!(ask("STREAM.NAMES").contains(r#"["S"]"#));
    // An API subject that the account does not import has no responder.
    assert_eq!(server.reload(&config("$JS.API.INFO")), Ok(()));
    assert!(ask("INFO").contains(r#""streams":1"#));
    assert!(ask("STREAM.NAMES").starts_with("NATS/1.0 503"));
    // An account that does not import `$JS.API.INFO` is told that JetStream is not enabled for it.
    assert_eq!(server.reload(&config("$JS.API.STREAM.INFO.S")), Ok(()));
    assert!(ask("STREAM.NAMES").contains("JetStream not enabled for account"));
}
