//! Imports, latency tracking and tracing between accounts on different servers. Each test runs on
//! every kind of link.

use crate::script::{listening, wait_for_taker, wait_until_reached};
use serde_json::Value;
use std::collections::BTreeSet;
use support::{Server, Wire, wait_until};

/// How the two servers are connected.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Way {
    Route,
    Gateway,
    /// The second server is a leafnode of the first.
    Below,
    /// The first server is a leafnode of the second.
    Above,
}

pub const WAYS: [Way; 4] = [Way::Route, Way::Gateway, Way::Below, Way::Above];

/// `A` exports a stream, a service with latency tracking, and a service that may be traced. `B`
/// imports them.
pub const ACCOUNTS: &str = "accounts {\n\
    A { users: [{ user: a, password: p }], exports: [\n\
        { stream: \"news.>\" }, { service: \"svc.x\", allow_trace: true, latency: { sampling: 100%, subject: results } },\n\
        { service: \"many\", response: stream }] }\n\
    B { users: [{ user: b, password: p }], imports: [\n\
        { stream: { account: A, subject: \"news.>\" }, prefix: from, allow_trace: true },\n\
        { service: { account: A, subject: \"svc.x\" }, to: ask }, { service: { account: A, subject: many } },\n\
        { service: { account: SYS, subject: \"$SYS.DEBUG.SUBSCRIBERS\" }, to: count }] }\n\
    SYS { users: [{ user: sys, password: p }], exports: [{ service: \"$SYS.DEBUG.SUBSCRIBERS\" }] } }\n\
    system_account: SYS\nno_auth_user: a\nhttp: \"127.0.0.1:-1\"";

/// Two servers that are connected in that way, with the same accounts.
pub fn pair(way: Way, others: &str) -> [Server; 2] {
    let start = |name: &str, links: String| {
        Server::start(&format!("server_name: {name}\n{others}\n{links}"))
    };
    let pair = match way {
        Way::Route => {
            let block = |routes: &str| {
                format!("cluster {{ name: C, listen: \"127.0.0.1:-1\", routes: [{routes}] }}")
            };
            let first = start("one", block(""));
            let at = listening(&first, "route");
            let second = start("two", block(&format!("\"nats://{at}\"")));
            [first, second]
        }
        Way::Gateway => {
            let block = |name: &str, remotes: &str| {
                format!(
                    "gateway {{ name: {name}, listen: \"127.0.0.1:-1\", gateways: [{remotes}] }}"
                )
            };
            let first = start("one", block("X", ""));
            let at = listening(&first, "gateways");
            let remote = format!("{{ name: X, url: \"nats://{at}\" }}");
            let second = start("two", block("Y", &remote));
            [first, second]
        }
        Way::Below | Way::Above => {
            let hub = start("hub", "leafnodes { listen: \"127.0.0.1:-1\" }".to_owned());
            let at = listening(&hub, "leafnode");
            let remotes: Vec<String> = [("a", "A"), ("sys", "SYS")]
                .map(|(user, account)| {
                    format!("{{ url: \"nats://{user}:p@{at}\", account: {account} }}")
                })
                .into();
            let remotes = remotes.join(", ");
            let edge = start("edge", format!("leafnodes {{ remotes: [{remotes}] }}"));
            if way == Way::Below { [hub, edge] } else { [edge, hub] }
        }
    };
    for server in &pair {
        server.wait_for_monitor("/varz", |varz| match way {
            Way::Route => varz["remotes"] == 1,
            Way::Gateway => server.monitor("/gatewayz")["outbound_gateways"]
                .as_object()
                .is_some_and(|outbound| outbound.len() == 1),
            Way::Below | Way::Above => varz["leafnodes"] == 2,
        });
    }
    pair
}

pub fn client(server: &Server, user: &str) -> Wire {
    let login = format!("\"user\":\"{user}\",\"pass\":\"p\",\"name\":\"n-{user}\",\"lang\":\"x\"");
    server.client(&format!("\"headers\":true,\"no_responders\":true,{login}"))
}

fn login(user: &str) -> String {
    format!("\"user\":\"{user}\",\"pass\":\"p\"")
}

/// Waits until `from` knows the subscriptions of the system account of `to`. They travel on a
/// different connection than the subscriptions of other accounts, or of the other direction.
pub fn wait_for_system_interest(from: &Server, to: &Server) {
    let mut subscriber = client(to, "sys");
    subscriber.send("SUB ready 1\r\n");
    wait_until_reached(from, &login("sys"), "ready", &mut subscriber);
}

fn json(message: &(String, Vec<u8>)) -> Value {
    serde_json::from_slice(&message.1).unwrap_or_else(|e| panic!("{e}: {message:?}"))
}

#[test]
#[ignore = "long"]
fn a_service_import_works_across_servers_and_reports_latency() {
    for way in WAYS {
        println!("{way:?}");
        let [here, there] = pair(way, ACCOUNTS);
        let (mut asks, mut responses) = (client(&here, "b"), client(&there, "a"));
        responses.send("SUB svc.x 1\r\n");
        responses.sync();
        wait_until_reached(&here, &login("a"), "svc.x", &mut responses);
        wait_for_system_interest(&there, &here);
        let mut results = client(&here, "a");
        results.send("SUB results 1\r\n");
        results.sync();
        asks.send("SUB inbox.* 7\r\nPUB ask inbox.1 1\r\n?\r\n");
        let (line, _) = responses.message();
        let reply = line.split(' ').nth(3).expect("a reply").to_owned();
        assert!(reply.starts_with("_R_."), "{way:?}: {line}");
        responses.send(format!("PUB {reply} 2\r\nok\r\n"));
        assert_eq!(asks.message(), ("MSG inbox.1 7 2".to_owned(), b"ok".to_vec()), "{way:?}");
        let result = json(&results.message());
        assert_eq!(result["status"], 200, "{way:?}: {result}");
        assert_eq!(result["requestor"]["acc"], "B", "{way:?}: {result}");
        if matches!(way, Way::Route | Way::Gateway) {
            // The responder's server has reported the responder's identity.
            assert_eq!(result["responder"]["name"], "n-a", "{way:?}: {result}");
            assert_eq!(result["responder"]["server"], "two", "{way:?}: {result}");
        }
        assert!(result["total"].as_i64() >= result["service"].as_i64(), "{way:?}: {result}");
        asks.expect_nothing();
    }
}

#[test]
#[ignore = "long"]
fn a_remote_queue_group_can_send_streamed_responses_through_a_service_import() {
    for way in WAYS {
        println!("{way:?}");
        let [here, there] = pair(way, ACCOUNTS);
        let mut asks = client(&here, "b");
        let mut workers = [client(&there, "a"), client(&there, "a")];
        for worker in &mut workers {
            worker.send("SUB many q 1\r\n");
            worker.sync();
        }
        wait_for_taker(&here, &login("a"), "many");
        asks.send("SUB inbox.* 7\r\n");
        for n in 0..20 {
            asks.send(format!("PUB many inbox.{n} 1\r\n?\r\n"));
        }
        asks.sync();
        let mut requested = 0;
        wait_until("all requests", || {
            for worker in &mut workers {
                let lines = worker.sync();
                for line in lines.iter().filter(|line| line.starts_with("HMSG many 1 _R_.")) {
                    let reply = line.split(' ').nth(3).expect("a reply");
                    worker.send(format!("PUB {reply} 1\r\n1\r\nPUB {reply} 1\r\n2\r\n"));
                    requested += 1;
                }
            }
            (requested == 20).then_some(())
        });
        for _ in 0..40 {
            assert!(asks.message().0.starts_with("MSG inbox."), "{way:?}");
        }
        asks.expect_nothing();
    }
}

#[test]
fn an_imported_message_from_another_server_reaches_each_subscription_once() {
    for way in [Way::Route, Way::Gateway] {
        let [here, there] = pair(way, ACCOUNTS);
        let mut reads = client(&here, "b");
        reads.send("SUB from.news.> 1\r\nSUB from.news.* 2\r\n");
        reads.sync();
        wait_until_reached(&there, &login("a"), "news.x", &mut reads);
        let mut writes = client(&there, "a");
        writes.send("PUB news.y 2\r\nhi\r\n");
        writes.sync();
        let mut got = [reads.message().0, reads.message().0];
        got.sort();
        assert_eq!(got, ["MSG from.news.y 1 2", "MSG from.news.y 2 2"], "{way:?}");
        reads.expect_nothing();
    }
}

#[test]
fn subscribers_are_counted_on_all_servers() {
    for way in [Way::Route, Way::Gateway] {
        let [here, there] = pair(way, ACCOUNTS);
        let mut subscribers = [client(&here, "b"), client(&there, "b"), client(&there, "b")];
        for wire in &mut subscribers {
            wire.send("SUB foo 1\r\nSUB foo q 2\r\nSUB foo.bar 3\r\n");
            wire.sync();
        }
        let mut asks = client(&here, "b");
        asks.send("SUB inbox 1\r\n");
        let mut count = |what: &str| {
            asks.send(format!("PUB count inbox {}\r\n{what}\r\n", what.len()));
            String::from_utf8(asks.message().1).expect("text")
        };
        wait_until("both servers to count", || (count("foo") == "6").then_some(()));
        assert_eq!(count("foo q"), "3", "{way:?}");
        assert_eq!(count("foo.*"), "3", "{way:?}");
        assert_eq!(count("nobody"), "0", "{way:?}");
    }
}

/// The numbers of hops and the kinds of connections of a trace.
fn way_of(trace: &Value) -> Vec<(String, u64, String)> {
    let events = trace["events"].as_array().expect("events").iter();
    let text = |event: &Value, key: &str| event[key].as_str().unwrap_or_default().to_owned();
    events
        .filter(|event| event["type"] == "in" || event["type"] == "eg")
        .map(|event| {
            (text(event, "type"), event["kind"].as_u64().expect("a kind"), text(event, "hop"))
        })
        .collect()
}

#[test]
#[ignore = "long"]
fn a_trace_follows_the_message_to_the_other_server() {
    for way in WAYS {
        println!("{way:?}");
        let [here, there] = pair(way, ACCOUNTS);
        let kind = match way {
            Way::Route => 1,
            Way::Gateway => 2,
            Way::Below | Way::Above => 4,
        };
        let mut subscriber = client(&there, "a");
        subscriber.send("SUB foo 1\r\n");
        subscriber.sync();
        wait_until_reached(&here, &login("a"), "foo", &mut subscriber);
        let mut traces = client(&here, "a");
        traces.send("SUB trace.to 9\r\n");
        traces.sync();
        wait_until_reached(&there, &login("a"), "trace.to", &mut traces);
        let mut publisher = client(&here, "a");
        for only in ["", "Nats-Trace-Only: true\r\n"] {
            let header = format!("NATS/1.0\r\nNats-Trace-Dest: trace.to\r\n{only}\r\n");
            let sizes = (header.len(), header.len() + 5);
            publisher.send(format!("HPUB foo {} {}\r\n{header}hello\r\n", sizes.0, sizes.1));
            publisher.sync();
            let mut found = [json(&traces.message()), json(&traces.message())];
            found.sort_by_key(|trace| trace["hops"].as_u64().unwrap_or(0));
            let [second, first] = found;
            assert_eq!(first["hops"], 1, "{way:?}: {first}");
            let event =
                |kind_of: &str, kind: u64, hop: &str| (kind_of.to_owned(), kind, hop.to_owned());
            assert_eq!(way_of(&first), [event("in", 0, ""), event("eg", kind, "1")], "{way:?}");
            assert_eq!(second["request"]["header"]["Nats-Trace-Hop"][0], "1", "{way:?}: {second}");
            assert_eq!(way_of(&second), [event("in", kind, ""), event("eg", 0, "")], "{way:?}");
            assert_ne!(first["server"]["id"], second["server"]["id"]);
            if only.is_empty() {
                assert!(subscriber.message().0.starts_with("HMSG foo 1 "), "{way:?}");
            }
            subscriber.expect_nothing();
        }
        traces.expect_nothing();
    }
}

#[test]
fn traces_from_both_servers_reach_the_requesting_account() {
    for way in [Way::Route, Way::Gateway] {
        let [here, there] = pair(way, ACCOUNTS);
        let mut responses = client(&there, "a");
        responses.send("SUB svc.x 1\r\n");
        responses.sync();
        wait_until_reached(&here, &login("a"), "svc.x", &mut responses);
        let mut asks = client(&here, "b");
        asks.send("SUB trace.to 9\r\nSUB inbox 1\r\n");
        asks.sync();
        // The other server must first learn of the interest in the traces.
        let header = "NATS/1.0\r\nNats-Trace-Dest: trace.to\r\nNats-Trace-Only: 1\r\n\r\n";
        let request = format!("HPUB ask inbox {0} {0}\r\n{header}\r\n", header.len());
        let mut last_seen = BTreeSet::new();
        let servers = wait_until("traces of both servers", || {
            asks.send(&request);
            for line in (0..20).flat_map(|_| asks.sync()).filter(|line| line.starts_with('{')) {
                let trace: Value = serde_json::from_str(&line).expect("JSON");
                last_seen.insert(trace["server"]["name"].as_str().unwrap_or_default().to_owned());
            }
            (last_seen.len() == 2).then(|| last_seen.clone())
        });
        assert_eq!(servers, ["one".to_owned(), "two".to_owned()].into(), "{way:?}");
    }
}
