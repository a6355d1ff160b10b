//! Ping requests to all servers: which servers answer, and their responses.

use crate::system::{ACCOUNTS, PendingRequest, id};
use serde_json::Value;
use support::Server;

const PING: &str = "$SYS.REQ.SERVER.PING";

/// Starts a server with that name and tags in the cluster `TEST_CLUSTER`. Returns it with a
/// connection for requests.
fn start(name: &str, tags: &str) -> (Server, PendingRequest) {
    let server = Server::start(&format!(
        "{ACCOUNTS}\nserver_name: {name}\nserver_tags: [{tags}]\ncluster {{ name: TEST_CLUSTER }}"
    ));
    let requester = PendingRequest::new(&server, "sys");
    (server, requester)
}

#[test]
fn clients_are_told_the_name_of_the_cluster() {
    let (server, mut requester) = start("S1", "");
    assert_eq!(server.connect().info["cluster"], "TEST_CLUSTER");
    assert_eq!(requester.ask(PING, "")["server"]["cluster"], "TEST_CLUSTER");
}

#[test]
fn every_monitoring_request_accepts_its_options_and_unknown_headers() {
    let (_server, mut requester) = start("S1", "");
    let header = "NATS/1.0\r\nheader: for header sake\r\n\r\n";
    let table: [(&str, &str, &[&str]); 32] = [
        ("VARZ", "", &["now", "cpu", "system_account"]),
        ("SUBSZ", "", &["num_subscriptions", "num_cache"]),
        ("CONNZ", "", &["now", "connections"]),
        ("ROUTEZ", "", &["now", "routes"]),
        ("GATEWAYZ", "", &["now", "outbound_gateways", "inbound_gateways"]),
        ("LEAFZ", "", &["now", "leafs"]),
        ("SUBSZ", "{}", &["num_subscriptions", "num_cache"]),
        ("CONNZ", "{}", &["now", "connections"]),
        ("ROUTEZ", "{}", &["now", "routes"]),
        ("GATEWAYZ", "{}", &["now", "outbound_gateways", "inbound_gateways"]),
        ("LEAFZ", "{}", &["now", "leafs"]),
        ("ACCOUNTZ", "{}", &["now", "accounts"]),
        ("SUBSZ", r#"{"limit":5}"#, &["num_subscriptions", "num_cache"]),
        ("CONNZ", r#"{"limit":5}"#, &["now", "connections"]),
        ("ROUTEZ", r#"{"subscriptions_detail":true}"#, &["now", "routes"]),
        ("GATEWAYZ", r#"{"accounts":true}"#, &["now", "outbound_gateways", "inbound_gateways"]),
        ("LEAFZ", r#"{"subscriptions":true}"#, &["now", "leafs"]),
        ("ACCOUNTZ", r#"{"account":"$SYS"}"#, &["now", "account_detail"]),
        ("LEAFZ", r#"{"account":"$SYS"}"#, &["now", "leafs"]),
        ("ROUTEZ", r#"{"cluster":""}"#, &["now", "routes"]),
        ("ROUTEZ", r#"{"name":""}"#, &["now", "routes"]),
        ("ROUTEZ", r#"{"cluster":"TEST_CLUSTER"}"#, &["now", "routes"]),
        ("ROUTEZ", r#"{"cluster":"CLUSTER"}"#, &["now", "routes"]),
        ("ROUTEZ", r#"{"cluster":"TEST_CLUSTER","subscriptions":true}"#, &["now", "routes"]),
        ("JSZ", "", &["now", "disabled"]),
        ("HEALTHZ", "", &["status"]),
        ("HEALTHZ", r#"{"js-enabled-only":true}"#, &["status"]),
        ("HEALTHZ", r#"{"js-server-only":true}"#, &["status"]),
        ("HEALTHZ", r#"{"js-meta-only":true}"#, &["status"]),
        ("EXPVARZ", "", &["memstats", "cmdline"]),
        ("IPQUEUESZ", "", &["System recvQ"]),
        ("VARZ", "{}", &["now", "cpu", "system_account"]),
    ];
    for (name, options, keys) in table {
        let response = requester.respond_with(&format!("{PING}.{name}"), header, options).json();
        assert_eq!(response["server"]["name"], "S1", "{name} {options}");
        assert!(response.get("error").is_none(), "{name} {options}: {response}");
        for key in keys {
            assert!(!response["data"][key].is_null(), "{name} {options}: {key} in {response}");
        }
    }
}

#[test]
fn statsz_request_filters_match_substrings_and_unknown_options_are_ignored() {
    let (_server, mut requester) = start("A_SRV", "");
    for body in [
        r#"{"cluster":"TEST"}"#,
        r#"{"cluster":"CLUSTER"}"#,
        r#"{"server_name":"SRV"}"#,
        r#"{"server_name":"_"}"#,
        r#"{"host":"127.0.0.1"}"#,
        r#"{"host":"127.0.0.1", "cluster":"CLUSTER", "name":"SRV"}"#,
        "{\n  \"host\": \"127.0.0.1\",\n  \"cluster\": \"CLUSTER\",\n  \"server_name\": \"SRV\"\n}",
    ] {
        let response = requester.ask(PING, body);
        assert_eq!(response["server"]["name"], "A_SRV", "{body}");
        assert!(response["statsz"]["start"].is_string(), "{body}");
    }
    for body in [
        r#"{"cluster":"NOBODYATHOME"}"#,
        r#"{"host":"NOBODYATHOME"}"#,
        r#"{"server_name":"NOBODYATHOME"}"#,
        "{\n  \"cluster\": \"NOBODYATHOME\"\n}",
        "{\n  \"host\": \"NOBODYATHOME\"\n}",
        "{\n  \"server_name\": \"NOBODYATHOME\"\n}",
        r#"{"cluster":"TEST","server_name":"NOBODYATHOME"}"#,
    ] {
        requester.is_ignored(PING, body);
    }
}

#[test]
fn only_servers_that_have_all_requested_tags_respond() {
    let mut servers = [start("srv-A", r#""foo", "bar""#), start("srv-B", r#""bar", "baz""#)];
    for (tags, who) in [
        (r#"["none"]"#, [false, false]),
        (r#"["foo"]"#, [true, false]),
        (r#"["foo","bar"]"#, [true, false]),
        (r#"["baz"]"#, [false, true]),
        (r#"["bar"]"#, [true, true]),
        (r#"["foo","baz"]"#, [false, false]),
    ] {
        let subject = format!("{PING}.VARZ");
        let body = format!(r#"{{"tags":{tags}}}"#);
        for ((server, requester), responses) in servers.iter_mut().zip(who) {
            if responses {
                let response = requester.ask(&subject, &body);
                assert_eq!(response["server"]["id"], id(server), "{tags}");
                assert_eq!(response["data"]["tags"], response["server"]["tags"], "{tags}");
                assert_eq!(response["server"]["tags"].as_array().map(Vec::len), Some(2), "{tags}");
            } else {
                requester.is_ignored(&subject, &body);
            }
        }
    }
}

#[test]
fn an_exact_match_does_not_match_a_name_prefix() {
    let (_one, mut of_one) = start("srv1", "");
    let (_ten, mut of_ten) = start("srv10", "");
    let subject = format!("{PING}.VARZ");
    let exact = |name: &str| format!(r#"{{"server_name":"{name}","exact_match":true}}"#);
    for _ in 0..10 {
        of_one.is_ignored(&subject, &exact("srv10"));
        of_ten.is_ignored(&subject, &exact("srv1"));
        assert_eq!(of_one.ask(&subject, &exact("srv1"))["server"]["name"], "srv1");
        assert_eq!(of_ten.ask(&subject, &exact("srv10"))["server"]["name"], "srv10");
    }
    // Without an exact match, a part of the name is enough.
    assert_eq!(of_ten.ask(&subject, r#"{"server_name":"srv1"}"#)["server"]["name"], "srv10");
}

#[test]
fn statsz_requests_are_not_blocked_by_a_running_cpu_profile() {
    // The long request is a CPU profile, which needs Linux.
    if support::is_portable() {
        return;
    }
    let (server, mut requester) = start("S1", "");
    let id = id(&server);
    // All responses arrive on one connection, so they arrive in the order in which they were sent.
    requester.send(&format!("{PING}.PROFILEZ"), "", r#"{"name":"cpu","duration":2000000000}"#);
    for subject in
        [PING.to_owned(), format!("{PING}.STATSZ"), format!("$SYS.REQ.SERVER.{id}.STATSZ")]
    {
        let response = requester.ask(&subject, "");
        assert!(response["statsz"]["start"].is_string(), "{subject}: {response}");
    }
    let profile: Value = requester.next_response().json();
    assert_eq!(profile["data"]["error"], "");
}

#[test]
fn an_invalid_remote_latency_measurement_is_ignored() {
    let server = Server::start(
        "accounts {
            $SYS { users: [{user: sys, password: x}] },
            A { users: [{user: a, password: x}],
                exports: [{service: svc, latency: results}, {service: silent}] },
            B { users: [{user: b, password: x}], imports: [
                {service: {account: A, subject: svc}}, {service: {account: A, subject: silent}}] }
        }",
    );
    let mut pending = PendingRequest::new(&server, "sys");
    // The service sees the reply subjects of the pending requests.
    let mut service = server.client(&crate::system::user("a"));
    service.send("SUB svc 1\r\nSUB silent 2\r\nSUB results 3\r\n");
    service.expect_nothing();
    let mut requester = server.client(&crate::system::user("b"));
    requester.send("SUB in 1\r\n");
    let mut awaited = vec!["_INBOX.22".to_owned()];
    for subject in ["svc", "silent"] {
        requester.send(format!("PUB {subject} in 0\r\n\r\n"));
        let (line, _) = service.message();
        awaited.push(line.split(' ').nth(3).expect("a reply subject").to_owned());
    }
    // The last token of the subject is the hash of the server's name.
    let subsz = pending.ask(&format!("{PING}.SUBSZ"), r#"{"subscriptions":true,"limit":1000}"#);
    let all = subsz["data"]["subscriptions_list"].as_array().expect("a list").clone();
    let mut subjects = all.iter().filter_map(|s| s.as_str().or_else(|| s["subject"].as_str()));
    let subject = subjects.find(|s| s.starts_with("$SYS.LATENCY.M2.")).expect("it listens");
    let mut bodies = vec![String::new(), "{".to_owned(), "5".to_owned(), "null".to_owned()];
    for account in ["NONSENSE", "A", "B"] {
        for reply in &awaited {
            bodies.push(format!(r#"{{"account":"{account}","req_id":"{reply}"}}"#));
        }
    }
    for body in bodies {
        pending.wire.send(format!("PUB {subject} {}\r\n{body}\r\n", body.len()));
        // Requests are served in order, so the earlier message has been processed by now.
        assert_eq!(pending.ask(&format!("{PING}.IDZ"), "")["id"], id(&server), "{body}");
    }
    service.expect_nothing();
    // The replies are still delivered, and the local measurement is published once.
    for reply in &awaited[1..] {
        service.send(format!("PUB {reply} 2\r\nok\r\n"));
        assert_eq!(requester.message().1, b"ok");
    }
    assert!(service.message().0.starts_with("MSG results "));
    service.expect_nothing();
}

/// A server whose account `F` counts its subscribers.
fn counting() -> Server {
    Server::start(
        "accounts {
            $SYS { users: [{user: sys, password: x}],
                exports: [{service: \"$SYS.DEBUG.SUBSCRIBERS\"}] },
            F { users: [{user: f, password: x}], imports: [
                {service: {account: \"$SYS\", subject: \"$SYS.DEBUG.SUBSCRIBERS\"}}] },
            G { users: [{user: g, password: x}] }
        }",
    )
}

fn count(requester: &mut PendingRequest, what: &str) -> u32 {
    let body = requester.respond("$SYS.DEBUG.SUBSCRIBERS", what).body;
    String::from_utf8(body).expect("text").parse().expect("a number")
}

#[test]
fn an_account_can_count_its_subscribers_with_wildcard_filters() {
    let server = counting();
    let mut requester = PendingRequest::new(&server, "f");
    assert_eq!(count(&mut requester, "foo.bar"), 0);
    let mut clients = Vec::new();
    for n in 1..=50 {
        let mut client = server.client(&crate::system::user("f"));
        client.send(format!("SUB foo.bar.{n} 1\r\nSUB {n} 2\r\n"));
        client.sync();
        clients.push(client);
    }
    // Another account's subscriptions are not counted.
    let mut other = server.client(&crate::system::user("g"));
    other.send("SUB foo.bar.22 1\r\n");
    other.sync();
    assert_eq!(count(&mut requester, "foo.bar.*"), 50);
    assert_eq!(count(&mut requester, "foo.>"), 50);
    assert_eq!(count(&mut requester, "foo.bar.22"), 1);
    let inboxes = count(&mut requester, "_INBOX.*");
    assert_eq!(inboxes, 1, "that of the question");
    assert_eq!(count(&mut requester, ">"), 100 + inboxes);
}

#[test]
fn an_account_counts_its_subscribers_by_queue_group() {
    let server = counting();
    let mut requester = PendingRequest::new(&server, "f");
    let mut clients = Vec::new();
    for (group, of_all, size) in [("day", "spare", 3), ("night", "night", 5)] {
        for n in 1..=size {
            let mut client = server.client(&crate::system::user("f"));
            client.send(format!("SUB job.line.{n} {group} 1\r\nSUB job.all {of_all} 2\r\n"));
            client.sync();
            clients.push(client);
        }
    }
    for (what, expected) in [
        ("job.line.*", 8),
        ("job.line.4 night", 1),
        ("job.line.2", 2),
        ("job.all", 8),
        ("job.all night", 5),
        ("job.line.> day", 3),
        ("*.all night", 5),
        ("job.*.4 night", 1),
        ("job.all day", 0),
    ] {
        assert_eq!(count(&mut requester, what), expected, "{what}");
    }
}
