//! Latency tracking of services.

use crate::accepted;
use nats_base::jwt::ExportKind;
use nats_base::jwt::import_export::{Export, Import, Latency};
use serde_json::{Value, json};
use support::realm::{Realm, Tenant};
use support::{Server, Wire, wait_until};

/// An account with a tracked service, an account that imports it, and a subscriber to the results.
struct Services {
    server: Server,
    results: Wire,
}

fn config(export: &str, import: &str) -> String {
    format!(
        "server_name: S\naccounts {{ \
         A {{ exports = [ {{service: req, {export}}} ], users = [ {{user: a, password: p}} ] }}, \
         B {{ imports = [ {{service: {{account: A, subject: req}}, {import}}} ], \
         users = [ {{user: b, password: p}} ] }} }}"
    )
}

fn client(server: &Server, user: &str) -> Wire {
    let members = format!(
        r#""user":"{user}","pass":"p","headers":true,"no_responders":true,"name":"n-{user}","lang":"rust","version":"1""#
    );
    let mut wire = server.connect();
    wire.reply_to_pings();
    wire.send(crate::connect_line(&members));
    assert_eq!(wire.until_pong(), Vec::<String>::new());
    wire
}

impl Services {
    fn start(export: &str, import: &str) -> Services {
        let server = Server::start(&config(export, import));
        let mut results = client(&server, "a");
        results.send("SUB results 1\r\n");
        results.expect_nothing();
        Services { server, results }
    }

    fn responder(&self) -> Wire {
        let mut wire = client(&self.server, "a");
        wire.send("SUB req 1\r\n");
        wire.expect_nothing();
        wire
    }

    fn requestor(&self) -> Wire {
        let mut wire = client(&self.server, "b");
        wire.send("SUB inbox 1\r\n");
        wire.expect_nothing();
        wire
    }

    /// The next result, as it came and as JSON.
    fn next(&mut self) -> (String, Value) {
        let (line, body) = self.results.message();
        assert!(line.starts_with("MSG results 1 "), "{line}");
        let text = String::from_utf8(body).expect("text");
        let json = serde_json::from_str(&text).expect("JSON");
        (text, json)
    }
}

/// The reply subject of the next request.
fn request(responder: &mut Wire) -> String {
    let (line, _) = responder.message();
    line.split(' ').nth(3).expect("a reply subject").to_owned()
}

fn respond(responder: &mut Wire, reply: &str) {
    responder.send(format!("PUB {reply} 2\r\nok\r\n"));
    responder.expect_nothing();
}

fn hpub(subject: &str, lines: &str) -> String {
    let header = format!("NATS/1.0\r\n{lines}\r\n");
    format!("HPUB {subject} {0} {0}\r\n{header}\r\n", header.len())
}

/// Checks that the keys appear in the text in this order.
fn in_order(text: &str, keys: &[&str]) {
    let mut rest = text;
    for key in keys {
        let quoted = format!("\"{key}\":");
        let at = rest.find(&quoted).unwrap_or_else(|| panic!("{key} is not next in {rest}"));
        rest = &rest[at + quoted.len()..];
    }
}

/// Asserts that the result has only the requestor fields that are reported without sharing.
fn is_not_shared(requestor: &Value) {
    let keys: Vec<&String> = requestor.as_object().expect("an object").keys().collect();
    assert_eq!(keys, ["acc", "rtt"]);
    assert_eq!(requestor["acc"], "B");
    assert!(requestor["rtt"].as_u64().is_some_and(|rtt| rtt > 0));
}

fn is_shared(who: &Value, account: &str, user: &str) {
    assert_eq!((&who["acc"], &who["user"]), (&json!(account), &json!(user)));
    assert_eq!(who["name"], format!("n-{user}"));
    assert_eq!((&who["lang"], &who["ver"]), (&json!("rust"), &json!("1")));
    assert_eq!((&who["server"], &who["host"]), (&json!("S"), &json!("127.0.0.1")));
    assert_eq!((&who["kind"], &who["client_type"]), (&json!("Client"), &json!("nats")));
    assert!(who["start"].is_string() && who["id"].is_u64() && who["rtt"].is_u64());
}

#[test]
fn latency_is_measured_between_requestor_and_responder() {
    let mut services = Services::start("latency: results", "");
    let (mut responder, mut requestor) = (services.responder(), services.requestor());
    // Delay the response with round trips instead of a sleep, so that the service time eventually
    // exceeds its connection's round-trip time.
    let mut round_trips = 0;
    wait_until("a service that takes time", || {
        requestor.send("PUB req inbox 2\r\nhi\r\n");
        requestor.expect_nothing();
        let reply = request(&mut responder);
        assert!(reply.starts_with("_R_.") && reply.ends_with(".T"), "{reply}");
        let parts: Vec<usize> = reply.split('.').map(str::len).collect();
        assert_eq!(parts, [3, 6, 6, 8, 1]);
        round_trips += 20;
        for _ in 0..round_trips {
            responder.expect_nothing();
        }
        respond(&mut responder, &reply);
        requestor.expect("MSG inbox 1 2\r\nok\r\n");
        let (text, result) = services.next();
        in_order(
            &text,
            &[
                "type",
                "id",
                "timestamp",
                "status",
                "requestor",
                "responder",
                "start",
                "service",
                "system",
                "total",
            ],
        );
        assert_eq!(result["type"], "io.nats.server.metric.v1.service_latency");
        assert_eq!(result["status"], 200);
        assert!(result.get("description").is_none() && result.get("header").is_none());
        assert_eq!(result["id"].as_str().map(str::len), Some(22));
        is_not_shared(&result["requestor"]);
        is_shared(&result["responder"], "A", "a");
        for time in ["timestamp", "start"] {
            assert!(result[time].as_str().is_some_and(|t| t.ends_with('Z')), "{result}");
        }
        let number = |value: &Value| value.as_i64().expect("a number");
        let (service, total) = (number(&result["service"]), number(&result["total"]));
        let rtts = number(&result["requestor"]["rtt"]) + number(&result["responder"]["rtt"]);
        assert!(service >= 0 && number(&result["system"]) > 0);
        (service > 0).then(|| assert_eq!(total, rtts + service + number(&result["system"])))
    });
    // There was only one response, so there is only one result.
    services.results.expect_nothing();
}

#[test]
fn requestor_details_are_reported_only_while_the_import_shares_them() {
    let mut services = Services::start("latency: results", "share: true");
    let (mut responder, mut requestor) = (services.responder(), services.requestor());
    for shared in [true, false] {
        requestor.send("PUB req inbox 0\r\n\r\n");
        requestor.expect_nothing();
        let reply = request(&mut responder);
        respond(&mut responder, &reply);
        requestor.expect("MSG inbox 1 2\r\nok\r\n");
        let (_, result) = services.next();
        is_shared(&result["responder"], "A", "a");
        if shared {
            is_shared(&result["requestor"], "B", "b");
        } else {
            is_not_shared(&result["requestor"]);
        }
        assert_eq!(services.server.reload(&config("latency: results", "")), Ok(()));
    }
}

/// A result without a reply, and without times.
fn is_failure(result: &Value, status: u16, description: &str) {
    assert_eq!((&result["status"], &result["description"]), (&json!(status), &json!(description)));
    assert!(result.get("responder").is_none());
    for time in ["service", "system", "total"] {
        assert_eq!(result[time], 0, "{result}");
    }
}

#[test]
fn unanswered_requests_produce_a_latency_result_with_an_error_status() {
    for share in [false, true] {
        let import = if share { "share: true" } else { "" };
        let mut services = Services::start("latency: results, threshold: \"20ms\"", import);
        let mut requestor = services.requestor();
        let who = |result: &Value| {
            if share {
                is_shared(&result["requestor"], "B", "b");
            } else {
                is_not_shared(&result["requestor"]);
            }
        };
        // A request without a reply subject, whether or not it has a subscriber.
        requestor.send("PUB req 2\r\n1h\r\n");
        let (text, result) = services.next();
        is_failure(&result, 400, "Bad Request");
        who(&result);
        in_order(&text, &["status", "description", "requestor", "start"]);
        // There is no responder.
        requestor.send("PUB req inbox 2\r\n1h\r\n");
        assert!(requestor.message().0.starts_with("HMSG inbox 1 "));
        let (_, result) = services.next();
        is_failure(&result, 503, "Service Unavailable");
        who(&result);
        // There is a responder, but it does not answer in time.
        let mut responder = services.responder();
        requestor.send("PUB req inbox 2\r\n1h\r\n");
        let late = request(&mut responder);
        let (_, result) = services.next();
        is_failure(&result, 504, "Service Timeout");
        who(&result);
        respond(&mut responder, &late);
        requestor.expect_nothing();
        services.results.expect_nothing();
    }
}

#[test]
fn unsubscribing_from_the_reply_subject_produces_a_latency_result() {
    let mut services = Services::start("latency: results", "");
    let mut responder = services.responder();
    let ends: [(&str, &str); 4] = [
        // The requestor's subscription to the reply subject ends, in one of several ways.
        ("SUB r.1 7\r\n", "UNSUB 7\r\n"),
        ("SUB r.* 7\r\n", "UNSUB 7\r\n"),
        ("SUB r.1 7\r\nUNSUB 7 1\r\n", "PUB r.1 0\r\n\r\n"),
        // The connection ends.
        ("SUB > 7\r\n", ""),
    ];
    for (begin, end) in ends {
        let mut requestor = client(&services.server, "b");
        requestor.send(format!("{begin}PUB req r.1 0\r\n\r\n"));
        let late = request(&mut responder);
        if end.is_empty() {
            drop(requestor);
        } else {
            requestor.send(end);
        }
        let (_, result) = services.next();
        is_failure(&result, 408, "Request Timeout");
        is_not_shared(&result["requestor"]);
        respond(&mut responder, &late);
        services.results.expect_nothing();
    }
    // The reply is awaited as long as another connection of the account subscribes to it.
    let (mut first, mut second) = (client(&services.server, "b"), client(&services.server, "b"));
    second.send("SUB r.> 8\r\n");
    second.expect_nothing();
    first.send("SUB r.1 7\r\nPUB req r.1 0\r\n\r\nUNSUB 7\r\n");
    first.expect_nothing();
    let reply = request(&mut responder);
    respond(&mut responder, &reply);
    second.expect("MSG r.1 8 2\r\nok\r\n");
    assert_eq!(services.next().1["status"], 200);
}

#[test]
fn tracing_headers_trigger_a_latency_measurement() {
    for share in [true, false] {
        measured_by_header(share);
    }
}

fn measured_by_header(share: bool) {
    let import = if share { "share: true" } else { "" };
    let mut services = Services::start("latency: {sampling: headers, subject: results}", import);
    let mut requestor = services.requestor();
    let trace = "80f198ee56343ba864fe8b2a57d3eff7";
    let span = "00f067aa0ba902b7";
    let table: [(String, Value); 8] = [
        (
            "Uber-Trace-Id: a:b:0:1\r\nuberctx-x: foo\r\n".to_owned(),
            json!({"Uber-Trace-Id": ["a:b:0:1"], "Uberctx-X": ["foo"]}),
        ),
        ("X-B3-Sampled: 1\r\n".to_owned(), json!({"X-B3-Sampled": ["1"]})),
        (format!("X-B3-TraceId: {trace}\r\n"), json!({"X-B3-Traceid": [trace]})),
        (
            format!("X-B3-TraceId: {trace}\r\nX-B3-ParentSpanId: p\r\nX-B3-SpanId: s\r\n"),
            json!({"X-B3-Traceid": [trace], "X-B3-Parentspanid": ["p"], "X-B3-Spanid": ["s"]}),
        ),
        (format!("B3: {trace}-e457-1-05e3\r\n"), json!({"B3": [format!("{trace}-e457-1-05e3")]})),
        (
            format!("traceparent: 00-{trace}-{span}-01\r\n"),
            json!({"Traceparent": [format!("00-{trace}-{span}-01")]}),
        ),
        (
            format!("Traceparent: 00-{trace}-{span}-01\r\nTracestate: a=b\r\n"),
            json!({"Traceparent": [format!("00-{trace}-{span}-01")], "Tracestate": ["a=b"]}),
        ),
        ("Other: x\r\n".to_owned(), Value::Null),
    ];
    for (lines, header) in table {
        let lines = format!("Shelf-Mark: value\r\n{lines}");
        let measured = !header.is_null();
        let mut expect = |status: u16| {
            if measured {
                let (_, result) = services.next();
                assert_eq!((&result["status"], &result["header"]), (&json!(status), &header));
                if share {
                    is_shared(&result["requestor"], "B", "b");
                } else {
                    is_not_shared(&result["requestor"]);
                }
            } else {
                services.results.expect_nothing();
            }
        };
        requestor.send(hpub("req inbox", &lines));
        assert!(requestor.message().0.starts_with("HMSG inbox 1 "), "no responders");
        expect(503);
        requestor.send(hpub("req", &lines));
        requestor.expect_nothing();
        expect(400);
        let mut responder = services_responder(&services.server);
        requestor.send(hpub("req inbox", &lines));
        let reply = request(&mut responder);
        assert_eq!(reply.ends_with(".T"), measured, "{reply}");
        respond(&mut responder, &reply);
        requestor.expect("MSG inbox 1 2\r\nok\r\n");
        let mut expect = |status: u16| {
            if measured {
                let (_, result) = services.next();
                assert_eq!((&result["status"], &result["header"]), (&json!(status), &header));
                is_shared(&result["responder"], "A", "a");
            } else {
                services.results.expect_nothing();
            }
        };
        expect(200);
        responder.send("UNSUB 1\r\n");
        responder.expect_nothing();
    }
}

fn services_responder(server: &Server) -> Wire {
    let mut wire = client(server, "a");
    wire.send("SUB req 1\r\n");
    wire.expect_nothing();
    wire
}

#[test]
#[ignore = "long"]
fn a_percentage_of_the_requests_is_measured() {
    let mut services = Services::start("latency: {sampling: \"50%\", subject: results}", "");
    let (mut responder, mut requestor) = (services.responder(), services.requestor());
    const REQUESTS: usize = 1000;
    let mut tracked = 0;
    for _ in 0..REQUESTS {
        requestor.send("PUB req inbox 0\r\n\r\n");
        let reply = request(&mut responder);
        tracked += usize::from(reply.ends_with(".T"));
        respond(&mut responder, &reply);
        requestor.expect("MSG inbox 1 2\r\nok\r\n");
    }
    for _ in 0..tracked {
        assert_eq!(services.next().1["status"], 200);
    }
    services.results.expect_nothing();
    // The bounds are six standard deviations around the sampling rate of 51 percent.
    assert!((415..=605).contains(&tracked), "{tracked} of {REQUESTS}");
}

#[test]
fn out_of_order_responses_are_matched_to_the_right_latency_results() {
    let mut services = Services::start(
        "latency: {sampling: headers, subject: results}, threshold: \"300ms\"",
        "share: true",
    );
    let (mut responder, mut requestor) = (services.responder(), services.requestor());
    let ask = hpub("req inbox", "X-B3-Sampled: 1\r\n");
    requestor.send(&ask);
    let _first = request(&mut responder);
    requestor.send(&ask);
    let second = request(&mut responder);
    respond(&mut responder, &second);
    requestor.expect("MSG inbox 1 2\r\nok\r\n");
    let (_, replied) = services.next();
    let (_, late) = services.next();
    assert_eq!((&replied["status"], &late["status"]), (&json!(200), &json!(504)));
    let start = |result: &Value| result["start"].as_str().expect("a time").to_owned();
    assert!(start(&late) < start(&replied), "{late} {replied}");
    requestor.expect_nothing();
}

#[test]
fn each_service_of_a_chain_is_measured_in_its_own_account() {
    let server = Server::start(
        "server_name: S\naccounts { \
         A { exports = [ {service: deep, latency: results} ], users = [ {user: a, password: p} ] }, \
         B { imports = [ {service: {account: A, subject: deep}, to: mid} ], \
             exports = [ {service: mid, latency: results} ], users = [ {user: b, password: p} ] }, \
         C { imports = [ {service: {account: B, subject: mid}} ], users = [ {user: c, password: p} ] } }",
    );
    let (mut a, mut b, mut c) = (client(&server, "a"), client(&server, "b"), client(&server, "c"));
    for wire in [&mut a, &mut b] {
        wire.send("SUB results 9\r\n");
        wire.expect_nothing();
    }
    a.send("SUB deep 1\r\n");
    a.expect_nothing();
    c.send("SUB inbox 1\r\nPUB mid inbox 0\r\n\r\n");
    let reply = request(&mut a);
    a.send(format!("PUB {reply} 2\r\nok\r\n"));
    c.expect("MSG inbox 1 2\r\nok\r\n");
    for wire in [&mut a, &mut b] {
        let result: Value = serde_json::from_slice(&wire.message().1).expect("JSON");
        assert_eq!((&result["status"], &result["requestor"]["acc"]), (&json!(200), &json!("C")));
        assert_eq!(result["responder"]["user"], "a");
    }
}

#[test]
fn results_may_be_exported_as_a_stream() {
    let server = Server::start(
        "accounts { \
         A { exports = [ {service: req, latency: results}, {stream: results} ], \
             users = [ {user: a, password: p} ] }, \
         B { imports = [ {service: {account: A, subject: req}}, \
             {stream: {account: A, subject: results}, prefix: of.a} ], \
             users = [ {user: b, password: p} ] } }",
    );
    let mut b = client(&server, "b");
    b.send("SUB of.a.results 1\r\nPUB req 0\r\n\r\n");
    let (line, body) = b.message();
    assert!(line.starts_with("MSG of.a.results 1 "), "{line}");
    assert!(String::from_utf8_lossy(&body).contains("\"status\":400"));
}

#[test]
fn a_trace_only_request_is_measured_as_having_no_responder() {
    let mut services = Services::start("latency: {sampling: headers, subject: results}", "");
    let (mut responder, mut requestor) = (services.responder(), services.requestor());
    let lines = "X-B3-Sampled: 1\r\nNats-Trace-Dest: traces\r\nNats-Trace-Only: true\r\n";
    requestor.send(hpub("req inbox", lines));
    assert!(requestor.message().0.starts_with("HMSG inbox 1 "), "no responders");
    is_failure(&services.next().1, 503, "Service Unavailable");
    responder.expect_nothing();
}

#[test]
fn a_reload_enables_and_disables_latency_tracking() {
    let server = Server::start(&config("", ""));
    let mut services = Services { results: client(&server, "a"), server };
    services.results.send("SUB results 1\r\n");
    services.results.expect_nothing();
    let (mut responder, mut requestor) = (services.responder(), services.requestor());
    for export in ["", "latency: results", ""] {
        assert_eq!(services.server.reload(&config(export, "")), Ok(()));
        requestor.send("PUB req inbox 0\r\n\r\n");
        let reply = request(&mut responder);
        respond(&mut responder, &reply);
        requestor.expect("MSG inbox 1 2\r\nok\r\n");
        if export.is_empty() {
            services.results.expect_nothing();
        } else {
            assert_eq!(services.next().1["status"], 200);
        }
    }
}

#[test]
fn claim_updates_enable_and_disable_latency_tracking() {
    let realm = Realm::new();
    let (mut a, mut b) = (Tenant::new("A"), Tenant::new("B"));
    let export = |latency: Option<Latency>| Export {
        subject: "req.*".to_owned(),
        share: ExportKind::Service,
        latency,
        ..Export::default()
    };
    a.claims.account.exports = vec![export(None)];
    b.claims.account.imports = vec![Import {
        account: a.id(),
        subject: "req.echo".to_owned(),
        local_subject: "request".to_owned(),
        share: ExportKind::Service,
        ..Import::default()
    }];
    let server = realm.server(&[&a, &b]);
    let mut admin = realm.admin(&server);
    let responder_user = a.user();
    let mut responder = responder_user.accepted(&server);
    responder.send("SUB req.echo 1\r\n");
    responder.expect_nothing();
    let mut results = a.user().accepted(&server);
    results.send("SUB results 1\r\n");
    results.expect_nothing();
    let mut requestor = b.user().accepted(&server);
    requestor.send("SUB inbox 1\r\n");
    requestor.expect_nothing();
    let mut ask = |lines: &str| {
        requestor.send(hpub("request inbox", lines));
        let reply = request(&mut responder);
        respond(&mut responder, &reply);
        requestor.expect("MSG inbox 1 2\r\nok\r\n");
    };
    let latency = |sampling| Some(Latency { sampling, results: "results".to_owned() });
    ask("");
    results.expect_nothing();
    a.claims.account.exports = vec![export(latency(100))];
    admin.push(&realm, &a);
    ask("");
    let result: Value = serde_json::from_slice(&results.message().1).expect("JSON");
    assert_eq!((&result["status"], &result["requestor"]["acc"]), (&json!(200), &json!(b.id())));
    let who = &result["responder"];
    assert_eq!((&who["acc"], &who["user"]), (&json!(a.id()), &json!(responder_user.id())));
    assert_eq!((&who["issuer_key"], &who["jwt"]), (&json!(a.id()), &json!(responder_user.jwt)));
    // With a sampling rate of 0, only requests with a tracing header are tracked.
    a.claims.account.exports = vec![export(latency(0))];
    admin.push(&realm, &a);
    ask("Share: Me\r\n");
    results.expect_nothing();
    ask("X-B3-Sampled: 1\r\nShare: Me\r\n");
    let result: Value = serde_json::from_slice(&results.message().1).expect("JSON");
    assert_eq!(result["header"], json!({"X-B3-Sampled": ["1"]}));
    let requestor_keys: Vec<&String> =
        result["requestor"].as_object().expect("an object").keys().collect();
    assert_eq!(requestor_keys, ["acc", "rtt"]);
    // Tracking is switched off. The requestor now shares its details, which changes nothing.
    b.claims.account.imports[0].share_connection = true;
    admin.push(&realm, &b);
    ask("X-B3-Sampled: 1\r\n");
    let result: Value = serde_json::from_slice(&results.message().1).expect("JSON");
    for key in ["start", "host", "id", "user", "jwt", "issuer_key"] {
        assert!(result["requestor"].get(key).is_some(), "{key} in {result}");
    }
    a.claims.account.exports = vec![export(None)];
    admin.push(&realm, &a);
    ask("X-B3-Sampled: 1\r\n");
    results.expect_nothing();
}

#[test]
fn requests_are_answered_even_if_the_results_have_no_subscriber() {
    // Nobody has subscribed to the results.
    let server = Server::start(&config("latency: results", ""));
    let mut responder = services_responder(&server);
    let mut requestor = accepted(&server, r#""user":"b","pass":"p""#);
    requestor.send("SUB inbox 1\r\nPUB req inbox 0\r\n\r\n");
    let reply = request(&mut responder);
    assert!(reply.ends_with(".T"));
    respond(&mut responder, &reply);
    requestor.expect("MSG inbox 1 2\r\nok\r\n");
}
