//! JetStream of one account used from another.

use crate::accounts::{delivered, user};
use crate::{api, client, config, consumer, create, request, start};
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
fn batches_are_published_fast_through_an_import() {
    let store = tempfile::tempdir().expect("a directory");
    let accounts = "accounts {
     A { jetstream: enabled, users: [ {user: a, password: x} ], exports: [ {service: foo} ] }
     B { users: [ {user: b, password: x} ], imports: [ {service: {account: A, subject: foo}} ] } }";
    let server = Server::start(&config(store.path(), "", accounts));
    let user = |name: &str| client(&server, &format!("\"user\":\"{name}\",\"pass\":\"x\""));
    create(&mut user("a"), "TEST", r#","subjects":["foo"],"allow_batched":true"#);
    for (name, sequence) in [("a", 1), ("b", 2)] {
        let mut wire = user(name);
        wire.send("SUB batch.> 2\r\nPUB foo batch.uuid.0.fail.1.2.$FI 0\r\n\r\n");
        let (_, ack) = wire.message();
        let expected = format!(r#"{{"stream":"TEST","seq":{sequence},"batch":"uuid","count":1}}"#);
        assert_eq!(String::from_utf8_lossy(&ack), expected, "{name}");
    }
}

#[test]
fn account_takes_part_in_a_stream_of_another_one() {
    let store = tempfile::tempdir().expect("a directory");
    let accounts = "accounts {
     JS { jetstream: enabled, users: [ {user: dlc, password: pwd} ], exports: [
        {service: \"ORDERS.*\"}, {service: \"$JS.API.CONSUMER.MSG.NEXT.*.*\"},
        {stream: \"deliver.ORDERS\"},
        {service: \"$JS.ACK.ORDERS.*.>\"}, {service: \"$JS.ACK.*.*.ORDERS.*.>\"} ] }
     IU { users: [ {user: rip, password: pwd} ], imports: [
        {service: {subject: \"ORDERS.*\", account: JS}, to: \"my.orders.$1\"},
        {service: {subject: \"$JS.API.CONSUMER.MSG.NEXT.ORDERS.d\", account: JS}, to: \"nxt.msg\"},
        {stream: {subject: \"deliver.ORDERS\", account: JS}, to: \"d\"},
        {service: {subject: \"$JS.ACK.ORDERS.*.>\", account: JS}},
        {service: {subject: \"$JS.ACK.*.*.ORDERS.*.>\", account: JS}} ] } }";
    let server = start(store.path(), "", accounts);
    let (mut own, mut other) = (user(&server, "dlc"), user(&server, "rip"));
    create(&mut own, "ORDERS", r#","subjects":["ORDERS.*"]"#);
    for (sequence, kind) in [(1, "foo"), (2, "bar")] {
        let ack = request(&mut other, &format!("my.orders.{kind}"), &format!("ORDERS-{sequence}"));
        assert_eq!(ack, format!(r#"{{"stream":"ORDERS","seq":{sequence}}}"#));
    }
    consumer(&mut own, "ORDERS", "d", "");
    other.send("PUB nxt.msg inbox 0\r\n\r\n");
    let (subject, ack, body) = delivered(&mut other);
    assert_eq!((subject.as_str(), body.as_str()), ("ORDERS.foo", "ORDERS-1"));
    assert_eq!(request(&mut other, &ack, "+ACK"), "");
    let info = api(&mut own, "CONSUMER.INFO.ORDERS.d", "");
    assert_eq!(info["ack_floor"]["stream_seq"], 1, "{info}");
    consumer(&mut own, "ORDERS", "p", r#","deliver_subject":"deliver.ORDERS""#);
    other.send("SUB d 7\r\n");
    let messages = [delivered(&mut other), delivered(&mut other)];
    let seen = messages.each_ref().map(|(subject, _, body)| (subject.as_str(), body.as_str()));
    assert_eq!(seen, [("ORDERS.foo", "ORDERS-1"), ("ORDERS.bar", "ORDERS-2")]);
    for (_, ack, _) in messages {
        assert_eq!(request(&mut other, &ack, ""), "");
    }
    let info = api(&mut own, "CONSUMER.INFO.ORDERS.p", "");
    assert_eq!(info["ack_floor"]["stream_seq"], 2, "{info}");
}

#[test]
fn requests_through_imports_are_served_and_end_with_the_interest_of_who_asked() {
    let store = tempfile::tempdir().expect("a directory");
    let accounts = "accounts {
     JS { jetstream: enabled, users: [ {user: dlc, password: pwd} ],
          exports: [ {service: \"$JS.API.CONSUMER.MSG.NEXT.>\", response: stream} ] }
     IU { users: [ {user: near, password: pwd} ],
          imports: [ {service: {subject: \"$JS.API.CONSUMER.MSG.NEXT.*.*\", account: JS}} ],
          exports: [ {service: \"$JS.API.CONSUMER.MSG.NEXT.>\", response: stream} ] }
     IU2 { users: [ {user: far, password: pwd} ],
          imports: [ {service: {subject: \"$JS.API.CONSUMER.MSG.NEXT.*.*\", account: IU}} ] } }";
    let server = start(store.path(), "", accounts);
    let mut own = user(&server, "dlc");
    create(&mut own, "PC", r#","subjects":["foo"]"#);
    for name in ["near", "far"] {
        // An empty message is no end of the reply.
        for n in 0..10 {
            request(&mut own, "foo", if n % 2 == 0 { "" } else { "OK" });
        }
        consumer(&mut own, "PC", name, r#","inactive_threshold":300000000"#);
        let mut wire = user(&server, name);
        let ask = format!("PUB $JS.API.CONSUMER.MSG.NEXT.PC.{name} xx 12\r\n{{\"batch\":10}}\r\n");
        wire.send(format!("SUB xx 7\r\n{ask}"));
        for n in 0..10 {
            let (subject, _, body) = delivered(&mut wire);
            assert_eq!((subject.as_str(), body.is_empty()), ("foo", n % 2 == 0), "{name} {n}");
        }
        // What waits for acknowledgements would keep the consumer.
        api(&mut own, "STREAM.PURGE.PC", "");
        wire.send(ask.repeat(10));
        wire.expect_nothing();
        let call = format!("CONSUMER.INFO.PC.{name}");
        let waiting = |own: &mut Wire| api(own, &call, "")["num_waiting"].clone();
        assert_eq!(waiting(&mut own), 10);
        wire.send("UNSUB 7\r\n");
        wait_until("the requests end", || (waiting(&mut own) == 0).then_some(()));
        wait_until("nobody uses the consumer", || {
            (api(&mut own, &call, "")["error"]["err_code"] == 10014).then_some(())
        });
    }
}

#[test]
fn messages_keep_their_subjects_when_they_are_delivered_to_an_imported_one() {
    let store = tempfile::tempdir().expect("a directory");
    let accounts = "accounts {
     JS { jetstream: enabled, users: [ {user: js, password: pwd} ],
          exports: [ {stream: \"deliver.*\"}, {stream: \"foo.*\"} ] }
     IM { users: [ {user: im, password: pwd} ], imports: [
          {stream: {account: JS, subject: \"deliver.ORDERS\"}, to: \"d.*\"},
          {stream: {account: JS, subject: \"foo.*\"}, to: \"bar.*\"} ] } }";
    let server = start(store.path(), "", accounts);
    let (mut own, mut other) = (user(&server, "js"), user(&server, "im"));
    create(&mut own, "ORDERS", r#","subjects":["foo"],"storage":"memory""#);
    request(&mut own, "foo", "OK");
    let cases = [("deliver.ORDERS", "d.ORDERS"), ("foo.ORDERS", "bar.ORDERS")];
    for (n, (there, here)) in cases.into_iter().enumerate() {
        for group in ["", "queue"] {
            let rest = format!(r#","deliver_subject":"{there}","deliver_group":"{group}""#);
            let name = format!("c{n}{group}");
            consumer(&mut own, "ORDERS", &name, &rest);
            other.send(format!("SUB {here} {group} 7\r\n"));
            let (subject, _, body) = delivered(&mut other);
            assert_eq!((subject.as_str(), body.as_str()), ("foo", "OK"), "{there} {group}");
            other.send("UNSUB 7\r\n");
            other.expect_nothing();
            api(&mut own, &format!("CONSUMER.DELETE.ORDERS.{name}"), "");
        }
    }
}

#[test]
fn consumer_is_reset_through_an_import() {
    let store = tempfile::tempdir().expect("a directory");
    let accounts = "accounts {
     A { jetstream: enabled, users: [ {user: a, password: pwd} ],
         exports: [ {service: \"$JS.API.CONSUMER.RESET.TEST.*\", accounts: [B]} ] }
     B { jetstream: enabled, users: [ {user: b, password: pwd} ], imports: [
         {service: {account: A, subject: \"$JS.API.CONSUMER.RESET.TEST.*\"},
          to: \"$JS.REMOTE.API.CONSUMER.RESET.TEST.*\"} ] } }";
    let server = start(store.path(), "", accounts);
    let (mut own, mut other) = (user(&server, "a"), user(&server, "b"));
    create(&mut own, "TEST", r#","subjects":["foo"]"#);
    consumer(&mut own, "TEST", "CONSUMER", "");
    let mut reset = |body: &str| -> serde_json::Value {
        let response = request(&mut other, "$JS.REMOTE.API.CONSUMER.RESET.TEST.CONSUMER", body);
        serde_json::from_str(&response).expect("JSON")
    };
    let done = reset("");
    assert_eq!((&done["name"], &done["reset_seq"]), (&"CONSUMER".into(), &1.into()), "{done}");
    assert_eq!(done["type"], "io.nats.jetstream.api.v1.consumer_reset_response");
    assert_eq!(reset("{")["error"]["err_code"], 10025);
}

#[test]
fn advisories_of_an_account_are_collected_in_another_one() {
    let as_service = "accounts {
     JS { jetstream: enabled, users: [ {user: pp, password: pwd} ], imports: [
          {service: {account: AGG, subject: \"$JS.EVENT.ADVISORY.ACC.JS.>\"},
           to: \"$JS.EVENT.ADVISORY.>\"} ] }
     AGG { users: [ {user: agg, password: pwd} ], exports: [
          {service: \"$JS.EVENT.ADVISORY.ACC.*.>\", response: Singleton,
           account_token_position: 5} ] } }";
    let as_stream = "accounts {
     JS { jetstream: enabled, users: [ {user: pp, password: pwd} ],
          exports: [ {stream: \"$JS.EVENT.ADVISORY.>\"} ] }
     AGG { users: [ {user: agg, password: pwd} ], imports: [
          {stream: {account: JS, subject: \"$JS.EVENT.ADVISORY.>\"},
           to: \"$JS.EVENT.ADVISORY.ACC.JS.>\"} ] } }";
    for accounts in [as_service, as_stream] {
        let store = tempfile::tempdir().expect("a directory");
        let server = start(store.path(), "", accounts);
        let (mut own, mut all) = (user(&server, "pp"), user(&server, "agg"));
        // The replies in this account are none of its business.
        let mut listener = server.client(r#""headers":true,"user":"pp","pass":"pwd""#);
        listener.send("SUB $JS.EVENT.ADVISORY.> 7\r\n");
        listener.expect_nothing();
        all.send("SUB $JS.EVENT.ADVISORY.ACC.JS.> 7\r\n");
        all.expect_nothing();
        create(&mut own, "ORDERS", r#","subjects":["ORDERS.*"]"#);
        for (wire, prefix) in
            [(&mut listener, "$JS.EVENT.ADVISORY"), (&mut all, "$JS.EVENT.ADVISORY.ACC.JS")]
        {
            let mut got =
                [delivered(wire), delivered(wire)].map(|(subject, _, body)| (subject, body));
            got.sort();
            assert_eq!(got[0].0, format!("{prefix}.API"));
            assert_eq!(got[1].0, format!("{prefix}.STREAM.CREATED.ORDERS"));
            // What came through a service has a header.
            let body = got[0].1.rsplit("\r\n\r\n").next().expect("a payload");
            let audit: serde_json::Value = serde_json::from_str(body).expect("JSON");
            assert_eq!(audit["client"]["user"], "pp", "{audit}");
            assert!(audit["client"]["host"].is_string(), "{audit}");
        }
    }
}

/// Both servers answered: the one that said that JetStream was not enabled was often the first.
#[test]
fn account_that_imports_the_api_has_one_answer() {
    let store = tempfile::tempdir().expect("a directory");
    let accounts = |imported: &str| {
        format!(
            "accounts {{
             JS {{ jetstream: enabled, users: [ {{user: js, password: pwd}} ],
                  exports: [ {{service: \"$JS.API.>\"}} ] }}
             IM {{ users: [ {{user: im, password: pwd}} ],
                  imports: [ {{service: {{account: JS, subject: \"{imported}\"}}}} ] }} }}"
        )
    };
    let config = |imported: &str| config(store.path(), "", &accounts(imported));
    let server = Server::start(&config("$JS.API.>"));
    create(&mut user(&server, "js"), "S", "");
    let mut wire =
        client(&server, r#""no_responders":true,"headers":true,"user":"im","pass":"pwd""#);
    wire.send("SUB answer 7\r\n");
    let mut ask = |call: &str| {
        wire.send(format!("PUB $JS.API.{call} answer 0\r\n\r\n"));
        let (_, _, body) = delivered(&mut wire);
        wire.expect_nothing();
        body
    };
    assert!(ask("INFO").contains(r#""streams":1"#));
    assert!(ask("STREAM.NAMES").contains(r#"["S"]"#));
    // What it does not import has no responder.
    assert_eq!(server.reload(&config("$JS.API.INFO")), Ok(()));
    assert!(ask("INFO").contains(r#""streams":1"#));
    assert!(ask("STREAM.NAMES").starts_with("NATS/1.0 503"));
    // One that does not ask elsewhere is told why it has no streams.
    assert_eq!(server.reload(&config("$JS.API.STREAM.INFO.S")), Ok(()));
    assert!(ask("STREAM.NAMES").contains("JetStream not enabled for account"));
}
