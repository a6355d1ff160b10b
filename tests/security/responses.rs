//! The pending responses of services to other accounts and when they expire, and cross-account
//! traffic in the statistics of both accounts.

use crate::accepted;
use serde_json::{Value, json};
use support::{Server, Wire, wait_until};

fn start(exports: &str, imports: &str) -> Server {
    Server::start(&format!(
        "http: \"127.0.0.1:-1\"\naccounts {{ \
         A {{ exports = [ {exports} ], users = [ {{user: a, password: p}} ] }}, \
         B {{ imports = [ {imports} ], users = [ {{user: b, password: p}} ] }} }}"
    ))
}

fn two_services() -> Server {
    start(
        "{service: foo}, {service: bar}",
        "{service: {account: A, subject: foo}}, {service: {account: A, subject: bar}, to: baz}",
    )
}

fn user(server: &Server, name: &str) -> Wire {
    let mut wire = accepted(server, &format!(r#""user":"{name}","pass":"p","headers":true"#));
    wire.reply_to_pings();
    wire
}

/// Returns the pending responses of account A, by subject.
fn owed(server: &Server) -> serde_json::Map<String, Value> {
    let document = server.monitor("/accountz?acc=A");
    let responses = document["account_detail"]["responses"].clone();
    responses.as_object().cloned().unwrap_or_default()
}

fn none_is_owed(server: &Server) {
    wait_until("nothing is owed", || owed(server).is_empty().then_some(()));
}

/// The reply subject of the next request.
fn reply(responder: &mut Wire) -> String {
    responder.message().0.split(' ').nth(3).expect("a reply").to_owned()
}

#[test]
fn unanswered_requests_are_shown_until_they_are_answered() {
    let server = two_services();
    let (mut a, mut b) = (user(&server, "a"), user(&server, "b"));
    a.send("SUB foo 1\r\nSUB bar 2\r\n");
    a.expect_nothing();
    b.send("PUB foo reply 0\r\n\r\n".repeat(5));
    b.send("PUB baz reply 0\r\n\r\n".repeat(17));
    b.expect_nothing();
    let requests: Vec<(String, String)> = (0..22)
        .map(|_| {
            let (line, _) = a.message();
            let words: Vec<&str> = line.split(' ').collect();
            (words[1].to_owned(), words[3].to_owned())
        })
        .collect();
    assert_eq!(requests.iter().filter(|(subject, _)| subject == "foo").count(), 5);
    assert_eq!(requests.iter().filter(|(subject, _)| subject == "bar").count(), 17);
    let replies: Vec<String> = requests.into_iter().map(|(_, reply)| reply).collect();
    let owed_now = owed(&server);
    assert_eq!(owed_now.len(), 22);
    for reply in &replies {
        let expected = json!({
            "subject": "reply", "account": "B", "to": reply, "local_subject": reply, "type": 2,
            "invalid": false, "share": false, "tracking": false
        });
        assert_eq!(owed_now[reply], expected);
    }
    // Each reply removes one pending response.
    for reply in &replies[..5] {
        a.send(format!("PUB {reply} 0\r\n\r\n"));
    }
    a.expect_nothing();
    assert_eq!(owed(&server).len(), 17);
}

#[test]
fn accountz_shows_the_latency_tracking_settings_of_pending_responses() {
    let server = start(
        "{service: req, latency: {sampling: headers, subject: results}}",
        "{service: {account: A, subject: req}, share: true}",
    );
    let (mut a, mut b) = (user(&server, "a"), user(&server, "b"));
    a.send("SUB req 1\r\n");
    a.expect_nothing();
    let header = "NATS/1.0\r\nx-b3-sampled: 1\r\nOther: x\r\n\r\n";
    b.send(format!("HPUB req inbox {0} {0}\r\n{header}\r\n", header.len()));
    let reply = reply(&mut a);
    assert_eq!(
        owed(&server)[&reply],
        json!({
            "subject": "inbox", "account": "B", "to": reply, "local_subject": reply, "type": 2,
            "invalid": false, "share": true, "tracking": true,
            "tracking_header": {"X-B3-Sampled": ["1"]},
            "latency": {"sampling": "headers", "results": "results"}
        })
    );
    let of_b = server.monitor("/accountz?acc=B");
    let imports = of_b["account_detail"]["imports"].as_array().expect("imports").clone();
    let import = imports.iter().find(|i| i["subject"] == "req").expect("the import");
    assert_eq!(import["latency"], json!({"sampling": "headers", "results": "results"}));
    assert_eq!((&import["type"], &import["tracking"]), (&json!("service"), &json!(false)));
}

#[test]
fn no_response_is_pending_without_a_responder_or_a_reply_subject() {
    let server = two_services();
    let (mut a, mut b) = (user(&server, "a"), user(&server, "b"));
    b.send("PUB foo reply 0\r\n\r\n".repeat(10));
    b.expect_nothing();
    assert!(owed(&server).is_empty(), "nobody is there");
    a.send("SUB foo 1\r\n");
    a.expect_nothing();
    b.send("PUB foo 0\r\n\r\n".repeat(10));
    b.expect_nothing();
    assert!(owed(&server).is_empty(), "no reply subject");
    // These requestors unsubscribe before there is a reply.
    for n in 0..10 {
        b.send(format!("SUB r.{n} {n}\r\nUNSUB {n} 1\r\nPUB foo r.{n} 0\r\n\r\n"));
    }
    b.expect_nothing();
    assert_eq!(owed(&server).len(), 10);
    for n in 0..10 {
        b.send(format!("UNSUB {n}\r\n"));
    }
    b.expect_nothing();
    none_is_owed(&server);
}

#[test]
fn a_pending_response_is_dropped_when_its_reply_subject_loses_its_last_subscriber() {
    let server = two_services();
    let mut a = user(&server, "a");
    a.send("SUB foo 1\r\n");
    a.expect_nothing();
    let (mut one, mut other) = (user(&server, "b"), user(&server, "b"));
    one.send("SUB in.*.x 1\r\nSUB in.> 2\r\n");
    for n in 0..3 {
        one.send(format!("PUB foo in.{n}.x 0\r\n\r\n"));
    }
    one.send("PUB foo elsewhere 0\r\n\r\n");
    one.expect_nothing();
    other.send("SUB in.2.* q 1\r\n");
    other.expect_nothing();
    assert_eq!(owed(&server).len(), 4);
    one.send("UNSUB 1\r\n");
    one.expect_nothing();
    assert_eq!(owed(&server).len(), 4, "another one of its subscriptions hears them");
    one.send("UNSUB 2\r\n");
    one.expect_nothing();
    let left = |server: &Server| {
        let mut left: Vec<String> = owed(server)
            .values()
            .map(|response| response["subject"].as_str().expect("text").to_owned())
            .collect();
        left.sort();
        left
    };
    assert_eq!(left(&server), ["elsewhere", "in.2.x"]);
    drop(other);
    wait_until("the connection ends", || (left(&server) == ["elsewhere"]).then_some(()));
    // Wildcards in a reply subject have no special meaning here.
    one.send("SUB w.* 3\r\nPUB foo w.* 0\r\n\r\nUNSUB 3\r\n");
    one.expect_nothing();
    one.send("SUB > 4\r\nUNSUB 4\r\n");
    one.expect_nothing();
    none_is_owed(&server);
}

#[test]
#[ignore = "long"]
fn many_pending_responses_are_dropped_when_their_inboxs_connection_closes() {
    let server = two_services();
    let mut a = user(&server, "a");
    a.send("SUB foo 1\r\n");
    a.expect_nothing();
    let (mut b, mut stays) = (user(&server, "b"), user(&server, "b"));
    b.send("SUB inbox.b.* 1\r\n");
    stays.send("SUB inbox.s.* 1\r\n");
    const MANY: usize = 5_000;
    let mut requests = String::new();
    for n in 0..MANY {
        requests.push_str(&format!("PUB foo inbox.b.{n} 0\r\n\r\n"));
    }
    b.send(&requests);
    stays.send("PUB foo inbox.s.1 0\r\n\r\n");
    stays.expect_nothing();
    wait_until("all are there", || {
        a.sync();
        (owed(&server).len() == MANY + 1).then_some(())
    });
    drop(b);
    wait_until("those of the connection that ended are forgotten", || {
        (owed(&server).len() == 1).then_some(())
    });
}

/// Messages sent and received, as an account's statistics have them.
fn traffic(server: &Server, account: &str) -> (i64, i64, i64, i64) {
    let document = server.monitor("/accstatz?unused=1");
    let all = document["account_statz"].as_array().expect("a list").clone();
    let of = all.iter().find(|stat| stat["acc"] == account).expect("the account");
    let number = |direction: &str, what: &str| of[direction][what].as_i64().expect("a number");
    (
        number("received", "msgs"),
        number("received", "bytes"),
        number("sent", "msgs"),
        number("sent", "bytes"),
    )
}

#[test]
fn cross_account_messages_count_in_the_account_where_they_are_delivered() {
    let server = start(
        "{service: req}, {stream: news}",
        "{service: {account: A, subject: req}}, {stream: {account: A, subject: news}}",
    );
    let (mut a, mut b) = (user(&server, "a"), user(&server, "b"));
    a.send("SUB req 1\r\n");
    b.send("SUB inbox 1\r\nSUB news 2\r\n");
    a.expect_nothing();
    b.expect_nothing();
    b.send("PUB req inbox 4\r\nhelp\r\n");
    b.expect_nothing();
    let (line, payload) = a.message();
    let size = i64::try_from(payload.len()).expect("a size");
    assert_eq!(traffic(&server, "B"), (1, 4, 0, 0));
    assert_eq!(traffic(&server, "A"), (0, 0, 1, size));
    let reply = line.split(' ').nth(3).expect("a reply");
    a.send(format!("PUB {reply} 2\r\nok\r\n"));
    a.expect_nothing();
    b.expect("MSG inbox 1 2\r\nok\r\n");
    assert_eq!(traffic(&server, "B"), (1, 4, 1, 2));
    assert_eq!(traffic(&server, "A"), (1, 2, 1, size));
    // Messages of an imported stream count for the publishing account.
    a.send("PUB news 3\r\nabc\r\n");
    a.expect_nothing();
    b.expect("MSG news 2 3\r\nabc\r\n");
    assert_eq!(traffic(&server, "B"), (1, 4, 1, 2));
    assert_eq!(traffic(&server, "A"), (2, 5, 2, size + 3));
    // The server counts each delivery once.
    let varz = server.monitor("/varz");
    assert_eq!((&varz["out_msgs"], &varz["out_bytes"]), (&json!(3), &json!(size + 5)));
}

#[test]
fn a_streamed_response_stops_when_a_reload_removes_its_service_import() {
    let config = |imports: &str| {
        format!(
            "accounts {{ A {{ exports = [ {{service: foo, response_type: stream}}, \
             {{service: bar}} ], users = [ {{user: a, password: p}} ] }}, \
             B {{ imports = [ {imports} ], users = [ {{user: b, password: p}} ] }} }}"
        )
    };
    let import = "{service: {account: A, subject: foo}}";
    let other = "{service: {account: A, subject: bar}}";
    let both = format!("{import}, {other}");
    let server = Server::start(&config(import));
    let (mut service, mut requester) = (user(&server, "a"), user(&server, "b"));
    service.send("SUB foo 1\r\n");
    service.expect_nothing();
    requester.send("SUB inbox 1\r\nPUB foo inbox 0\r\n\r\n");
    let (line, _) = service.message();
    let reply = line.split(' ').nth(3).expect("a reply subject");

    for (imports, arrives) in [(both.as_str(), true), (import, true), (other, false)] {
        server.reload(&config(imports)).expect("reloads");
        service.send(format!("PUB {reply} 4\r\npart\r\n"));
        service.expect_nothing();
        assert_eq!(requester.sync().iter().any(|it| it == "part"), arrives, "{imports}");
    }
}
