//! Leafnodes, which extend accounts to other servers.

use crate::servers::Member;
use std::net::SocketAddr;
use support::certificates::Authority;
use support::{Server, Wire, wait_until};

const HEADERS: &str = "\"headers\":true,\"no_responders\":true";

/// Starts a server that accepts leafnodes, and returns it with its leafnode address.
pub fn hub(leafnodes: &str, others: &str) -> (Server, SocketAddr) {
    let server = Server::start(&format!(
        "http: \"127.0.0.1:-1\"\n{others}\nleafnodes {{ listen: \"127.0.0.1:-1\"\n{leafnodes} }}"
    ));
    let line = server.wait_for_log("Listening for leafnode connections on ");
    let address = line.rsplit(' ').next().and_then(|at| at.parse().ok()).expect("an address");
    (server, address)
}

/// Starts a leafnode of the server at that address. `remote` is added to the remote's configuration
/// block.
pub fn spoke(hub: SocketAddr, remote: &str, others: &str) -> Server {
    let url = if remote.contains("url") { String::new() } else { format!("url: \"nats://{hub}\"") };
    Server::start(&format!(
        "http: \"127.0.0.1:-1\"\n{others}\n\
         leafnodes {{ reconnect: \"50ms\", remotes: [{{ {url}\n{remote} }}] }}"
    ))
}

pub fn wait_for_leafs(server: &Server, count: usize) {
    server.wait_for_monitor("/leafz", |leafz| leafz["leafnodes"] == count);
}

/// Waits until the other side has announced that many subscriptions on this subject.
pub fn wait_for_interest(server: &Server, subject: &str, count: usize) {
    wait_until(&format!("{count} subscriptions to {subject}"), || {
        let document = server.monitor("/leafz?subs=1");
        let leafs = document["leafs"].as_array().expect("a list").iter();
        let lists = leafs.filter_map(|leaf| leaf["subscriptions_list"].as_array());
        (lists.flatten().filter(|told| *told == subject).count() == count).then_some(())
    });
}

/// Messages of any size, with and without headers, cross once in both directions.
pub fn check_both_ways(sides: [&Server; 2], login: [&str; 2]) {
    for (from, to) in [(0, 1), (1, 0)] {
        let options = |side: usize| format!("{HEADERS}{}", login[side]);
        let mut subscriber = sides[to].client(&options(to));
        subscriber.send("SUB a.* 1\r\n");
        subscriber.sync();
        wait_for_interest(sides[from], "a.*", 1);
        let mut publisher = sides[from].client(&options(from));
        for size in [0, 600, 9_000, 200_000] {
            let body = "x".repeat(size);
            let head = "NATS/1.0\r\nK: v\r\n\r\n";
            let total = head.len() + size;
            publisher.send(format!("PUB a.b {size}\r\n{body}\r\n"));
            publisher.send(format!("HPUB a.b r {} {total}\r\n{head}{body}\r\n", head.len()));
            publisher.sync();
            let (line, got) = subscriber.message();
            assert_eq!(line, format!("MSG a.b 1 {size}"));
            assert!(got == body.as_bytes());
            let (line, got) = subscriber.message();
            assert_eq!(line, format!("HMSG a.b 1 r {} {total}", head.len()));
            assert!(got == format!("{head}{body}").as_bytes());
        }
        subscriber.expect_nothing();
        drop(subscriber);
        wait_for_interest(sides[from], "a.*", 0);
    }
}

#[test]
#[ignore = "long"]
fn messages_cross_both_ways_whatever_the_compression() {
    for compression in ["off", "s2_auto", "s2_best", "accept"] {
        let compression = format!("compression: {compression}");
        let (hub, address) = hub(&compression, "");
        let spoke = spoke(address, "", "");
        check_both_ways([&hub, &spoke], ["", ""]);
    }
}

#[test]
#[ignore = "long"]
fn a_soliciting_server_can_act_as_the_hub_over_tls() {
    let authority = Authority::new();
    let (cert, key) = authority.write("hub", &authority.server("localhost"));
    let tls = format!("tls {{ cert_file: {cert:?}, key_file: {key:?} }}");
    let (accepts, address) = hub(&tls, "");
    let remote = format!(
        "hub: true, url: \"nats://localhost:{}\", tls {{ {} }}",
        address.port(),
        authority.ca_config()
    );
    let dials = spoke(address, &remote, "");
    check_both_ways([&accepts, &dials], ["", ""]);
    assert_eq!(accepts.monitor("/leafz")["leafs"][0]["is_spoke"], true);
    assert_eq!(dials.monitor("/leafz")["leafs"][0]["is_spoke"], serde_json::Value::Bool(false));
}

const ACCOUNTS: &str = "accounts {\n\
    A { users: [{ user: a, password: a }, { user: edge, password: secret, permissions: {\n\
        publish: [\"up.>\", \"_INBOX.>\"], subscribe: [\"down.>\", \"_INBOX.>\"] } }] }\n\
    B { users: [{ user: b, password: b }] } }";

#[test]
fn a_leafnodes_user_determines_its_account_and_permissions() {
    let (hub, address) = hub("", ACCOUNTS);
    let spoke = spoke(address, &format!("url: \"nats://edge:secret@{address}\""), "");
    let (mut here, mut there) = (hub.client("\"user\":\"a\",\"pass\":\"a\""), spoke.client(""));
    here.send("SUB > 1\r\n");
    here.sync();
    there.send("SUB down.a 2\r\nSUB other 3\r\n");
    there.sync();
    wait_for_interest(&hub, "down.a", 1);
    wait_for_interest(&spoke, ">", 1);
    there.send("PUB other.b 1\r\nx\r\nPUB up.a 1\r\ny\r\n");
    there.sync();
    assert_eq!(here.message().0, "MSG up.a 1 1");
    here.send("PUB other 1\r\nx\r\nPUB down.a 1\r\ny\r\n");
    here.sync();
    assert_eq!(there.message().0, "MSG down.a 2 1");
    assert_eq!(hub.monitor("/leafz")["leafs"][0]["account"], "A");
    // Other accounts are not affected.
    let mut stranger = hub.client("\"user\":\"b\",\"pass\":\"b\"");
    stranger.send("PUB down.a 1\r\nz\r\n");
    stranger.sync();
    there.expect_nothing();
}

#[test]
fn a_leafnode_with_the_wrong_password_is_refused_and_retries() {
    let (hub, address) = hub("authorization { user: leaf, password: right }", "");
    let _wrong = spoke(address, &format!("url: \"nats://leaf:wrong@{address}\""), "");
    hub.wait_for_log("Leafnode connection closed: Authentication Failure");
    assert_eq!(hub.monitor("/leafz")["leafnodes"], 0);
    let _right = spoke(address, &format!("url: \"nats://leaf:right@{address}\""), "");
    wait_for_leafs(&hub, 1);
}

#[test]
fn deny_imports_and_deny_exports_block_matching_messages() {
    let (hub, address) = hub("", "");
    let spoke = spoke(address, "deny_imports: [\"in.no\"], deny_exports: [\"out.no\"]", "");
    let (mut here, mut there) = (hub.client(""), spoke.client(""));
    here.send("SUB out.* 1\r\n");
    here.sync();
    there.send("SUB in.* 2\r\n");
    there.sync();
    wait_for_interest(&hub, "in.*", 1);
    wait_for_interest(&spoke, "out.*", 1);
    here.send("PUB in.no 1\r\nx\r\nPUB in.yes 1\r\ny\r\n");
    there.send("PUB out.no 1\r\nx\r\nPUB out.yes 1\r\ny\r\n");
    assert_eq!(there.message().0, "MSG in.yes 2 1");
    assert_eq!(here.message().0, "MSG out.yes 1 1");
}

/// With a hub and two leafnodes, one leafnode's interest reaches the other through the hub, and
/// queue groups get each message once.
#[test]
fn leafnodes_of_one_hub_exchange_messages() {
    let (hub, address) = hub("", "");
    let leafs = ["x", "y"].map(|name| spoke(address, "", &format!("server_name: {name}")));
    let mut subscriber = leafs[0].client("");
    subscriber.send("SUB a 1\r\nSUB job q 2\r\n");
    subscriber.sync();
    let mut worker = hub.client("");
    worker.send("SUB job q 3\r\n");
    worker.sync();
    wait_for_interest(&leafs[1], "a", 1);
    wait_for_interest(&leafs[1], "job", 1);
    let mut publisher = leafs[1].client("");
    publisher.send("PUB job 1\r\nj\r\n".repeat(20) + "PUB a 1\r\nx\r\n");
    publisher.sync();
    let mut jobs = 0;
    while subscriber.message().0 != "MSG a 1 1" {
        jobs += 1;
    }
    while jobs < 20 {
        assert_eq!(worker.message().0, "MSG job 3 1");
        jobs += 1;
    }
    worker.expect_nothing();
    subscriber.expect_nothing();
}

#[test]
fn a_loop_of_leafnodes_is_detected_and_broken() {
    let (first, first_at) = hub("", "server_name: first");
    let second = Server::start(&format!(
        "server_name: second\nhttp: \"127.0.0.1:-1\"\n\
         leafnodes {{ listen: \"127.0.0.1:-1\", remotes: [{{ url: \"nats://{first_at}\" }}] }}"
    ));
    let line = second.wait_for_log("Listening for leafnode connections on ");
    let second_at = line.rsplit(' ').next().expect("an address");
    wait_for_leafs(&first, 1);
    let urls = format!("{{ url: \"nats://{first_at}\" }}, {{ url: \"nats://{second_at}\" }}");
    let third = Server::start(&format!("server_name: third\nleafnodes {{ remotes: [{urls}] }}"));
    wait_until("the circle is noticed", || {
        let says = |server: &Server| {
            server
                .log_lines()
                .iter()
                .any(|line| line.contains("Loop detected for leafnode account"))
        };
        [&first, &second, &third].into_iter().any(says).then_some(())
    });
}

#[test]
fn a_leafnode_resends_its_interest_after_a_reconnect() {
    let (hub, address) = hub("", "");
    let spoke = spoke(address, "", "");
    let mut subscriber = spoke.client("");
    subscriber.send("SUB a 1\r\n");
    subscriber.sync();
    wait_for_interest(&hub, "a", 1);
    let id = hub.monitor("/leafz")["leafs"][0]["id"].as_u64().expect("an id");
    drop(hub);
    spoke.wait_for_log("Leafnode connection closed");
    let again =
        Server::start(&format!("http: \"127.0.0.1:-1\"\nleafnodes {{ listen: \"{address}\" }}"));
    wait_for_interest(&again, "a", 1);
    let mut publisher = again.client("");
    publisher.send("PUB a 1\r\nx\r\n");
    assert_eq!(subscriber.message().0, "MSG a 1 1");
    assert!(id > 0);
}

#[test]
fn streams_of_both_sides_stay_apart_and_are_addressed_by_domain() {
    let jetstream = |domain: &str| {
        format!("server_name: {domain}\njetstream {{ domain: {domain}, store_dir: js }}")
    };
    let (hub, address) = hub("", &jetstream("hub"));
    let spoke = spoke(address, "", &jetstream("edge"));
    wait_for_leafs(&hub, 1);
    let mut client = spoke.client(HEADERS);
    client.send("SUB inbox.* 1\r\n");
    client.sync();
    wait_for_interest(&hub, "inbox.*", 1);
    let create = "{\"name\":\"S\",\"subjects\":[\"s\"],\"storage\":\"memory\"}";
    let ask = |client: &mut Wire, subject: &str, body: &str| {
        client.send(format!("PUB {subject} inbox.1 {}\r\n{body}\r\n", body.len()));
        let (_, response) = client.message();
        String::from_utf8(response).expect("text")
    };
    wait_for_interest(&spoke, "$JS.hub.API.STREAM.>", 1);
    let made = ask(&mut client, "$JS.hub.API.STREAM.CREATE.S", create);
    assert!(made.contains("stream_create_response") && !made.contains("error"), "{made}");
    let own = ask(&mut client, "$JS.API.STREAM.NAMES", "");
    assert!(own.contains("\"total\":0"), "the stream is the hub's: {own}");
    let other = ask(&mut client, "$JS.hub.API.STREAM.NAMES", "");
    assert!(other.contains("\"streams\":[\"S\"]"), "{other}");
}

#[test]
fn messages_reach_all_servers_of_a_cluster_and_their_leafnodes() {
    let members = crate::servers::cluster(2, "", "leafnodes { listen: \"127.0.0.1:-1\" }");
    let leaf_port = |member: &Member| -> SocketAddr {
        let line = member.wait_for_log("Listening for leafnode connections on ");
        line.rsplit(' ').next().and_then(|at| at.parse().ok()).expect("an address")
    };
    let leafs = ["x", "y"].map(|name| {
        let member = &members[usize::from(name == "y")];
        spoke(leaf_port(member), "ignore_discovered_servers: true", &format!("server_name: {name}"))
    });
    let mut all: Vec<Wire> = leafs.iter().map(|leaf| leaf.client("")).collect();
    all.extend(members.iter().map(|member| member.client("")));
    for (n, wire) in all.iter_mut().enumerate() {
        wire.send(format!("SUB a 1\r\nSUB from.{n} 2\r\n"));
        wire.sync();
    }
    // Every server learns of all other servers' interest.
    for n in 0..all.len() {
        let subject = format!("from.{n}");
        for (at, leaf) in leafs.iter().enumerate().filter(|(at, _)| *at != n) {
            let _ = at;
            wait_for_interest(leaf, &subject, 1);
        }
    }
    members[0].wait_for_interest("from.1", 1);
    members[1].wait_for_interest("from.0", 1);
    members[0].wait_for_interest("from.3", 1);
    members[1].wait_for_interest("from.2", 1);
    for n in 0..all.len() {
        all[n].send("PUB a 1\r\nx\r\n");
        for wire in &mut all {
            assert_eq!(wire.message().0, "MSG a 1 1", "from {n}");
        }
    }
    all.iter_mut().for_each(Wire::expect_nothing);
}
