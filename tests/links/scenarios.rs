//! Failures that other people's clusters have had, and that need no replicated stream. This table
//! lists the test for each scenario:
//!
//! | Scenario | Test |
//! |---|---|
//! | 32 interest ends equal to the subscriptions | `faults::interest_converges_after_a_route_was_cut_while_it_changed`, and whole clusters in `cluster_links::sim` |
//! | 34 interest ends with its connection on every server | `route_protocol::existing_subscriptions_are_announced_and_all_end_with_their_client` |
//! | 36 the time for a login begins when the server gets to the client | [`logins_queued_for_password_hashing_do_not_hit_the_auth_timeout`] |
//! | 37 one name as the only route | [`one_host_name_as_the_only_route_discovers_all_servers`], `route_discovery::a_server_detects_a_route_to_itself` |
//! | 38 a route that fell behind | `faults::a_subscription_flood_from_a_route_does_not_block_clients`, [`a_slow_consumer_does_not_cause_the_route_to_its_server_to_close`] |
//! | 39 an account added server by server | `messages::an_account_added_later_gets_the_interest_that_was_announced_earlier` |
//! | 40 the level of compression under load | `cluster_links::compression`, the tests of `AutoLevel` |
//! | 41 renewed certificates | [`renewed_certificates_reach_links_without_closing_them`] |
//! | 42 addresses behind NAT | `route_discovery::the_advertised_address_is_announced_to_others` |
//! | 44 every phase of a link has a deadline | `faults::every_phase_of_a_handshake_has_a_timeout`, `leaf_protocol::a_silent_hub_is_disconnected_and_redialed` |
//! | 45 one of several leafnodes restarted | [`a_queue_group_stays_reachable_when_one_of_its_leafnodes_disconnects`] |
//! | 46 slow links | `faults::a_route_that_is_dead_in_one_direction_is_detected_and_reconnected`, `cluster_links::heartbeat` |
//! | 47 a restart further along a chain | [`a_restart_in_a_leafnode_chain_neither_loses_interest_nor_leaves_stale_interest`] |
//! | 48 an edge that was offline | `leaf_streams::mirrors_and_sources_of_a_leafnode_stream_resume_after_a_reconnect` |
//! | 49 two links from one cluster | `leaf_topologies::a_leaf_cluster_gets_each_message_once_and_balances_queue_groups` |
//! | 50 only a real loop counts | [`several_remotes_of_a_cluster_are_not_a_loop`], `leafnodes::a_loop_of_leafnodes_is_detected_and_broken` |
//! | 51 JetStream on both sides | `leafnodes::streams_of_both_sides_stay_apart_and_are_addressed_by_domain` |
//! | 52 a queue group spread over a leaf cluster | `leaf_topologies::a_leaf_cluster_gets_each_message_once_and_balances_queue_groups` |
//!
//! 33, 35 and 43 need replicated streams.

use crate::leafnodes::{hub, spoke, wait_for_interest, wait_for_leafs};
use crate::script::listening;
use crate::servers::{Member, cluster, config};
use rcgen::{DnType, ExtendedKeyUsagePurpose, SanType};
use support::certificates::Authority;
use support::{Server, Wire, wait_until};

#[test]
fn one_host_name_as_the_only_route_discovers_all_servers() {
    let at = support::reserved_address();
    let first = config(&[], "", "").replacen(
        "listen: \"127.0.0.1:-1\", routes",
        &format!("listen: \"{at}\", routes"),
        1,
    );
    let first = Member::start(&first);
    let by_name = |_| {
        Member::start(
            &config(&[], "", "")
                .replace("routes: []", &format!("routes: [\"nats://localhost:{}\"]", at.port())),
        )
    };
    let others: Vec<Member> = (0..2).map(by_name).collect();
    first.wait_for_peers(2);
    others.iter().for_each(|member| member.wait_for_peers(2));
}

#[test]
#[ignore = "long"]
fn logins_queued_for_password_hashing_do_not_hit_the_auth_timeout() {
    let hash = "$2a$11$3kIDaCxw.Glsl1.u5nKa6eUnNDLV5HV9tIuUp7EHhMt6Nm9myW1aS";
    let server =
        Server::start(&format!("authorization {{ user: u, password: \"{hash}\", timeout: 2 }}"));
    let connect = |_| {
        let mut wire = server.connect();
        wire.send("CONNECT {\"user\":\"u\",\"pass\":\"wrong\"}\r\n");
        wire
    };
    let mut waiting: Vec<Wire> = (0..16).map(connect).collect();
    for wire in &mut waiting {
        let line = std::iter::from_fn(|| wire.try_line()).find(|line| line.starts_with("-ERR"));
        assert_eq!(line.as_deref(), Some("-ERR 'Authorization Violation'"));
    }
}

#[test]
fn a_slow_consumer_does_not_cause_the_route_to_its_server_to_close() {
    let members = cluster(2, "pool_size: 1", "write_deadline: \"300ms\", max_pending: 2000000");
    let (mut slow, mut quick) = (members[0].client(""), members[0].client(""));
    slow.send("SUB load 1\r\n");
    slow.sync();
    quick.send("SUB quick 1\r\n");
    quick.sync();
    members[1].wait_for_interest("load", 1);
    members[1].wait_for_interest("quick", 1);
    let routes = members[1].monitor("/routez")["routes"][0]["rid"].clone();
    let mut publisher = members[1].client("");
    let message = format!("PUB load 50000\r\n{}\r\n", "x".repeat(50_000));
    for _ in 0..600 {
        publisher.send(&message);
    }
    publisher.send("PUB quick 1\r\nx\r\n");
    assert_eq!(quick.message().0, "MSG quick 1 1");
    members[0].wait_for_log("Slow Consumer");
    assert_eq!(members[1].monitor("/routez")["routes"][0]["rid"], routes);
    drop(slow);
}

#[test]
#[ignore = "long"]
fn renewed_certificates_reach_links_without_closing_them() {
    let authority = Authority::new();
    let issue = |name: &str| {
        authority.issue(|params| {
            params.distinguished_name.push(DnType::CommonName, name);
            params.subject_alt_names =
                vec![SanType::IpAddress(std::net::Ipv4Addr::LOCALHOST.into())];
            params.extended_key_usages =
                vec![ExtendedKeyUsagePurpose::ServerAuth, ExtendedKeyUsagePurpose::ClientAuth];
        })
    };
    let (cert, key) = authority.write("node", &issue("old"));
    let tls =
        format!("tls {{ cert_file: {cert:?}, key_file: {key:?}, {} }}", authority.ca_config());
    let first = Member::start(&config(&[], &tls, ""));
    let second_config = config(&[first.routes], &tls, "");
    let second = Member::start(&second_config);
    first.wait_for_peers(1);
    // Poll, because under load `/varz` can count the peer before `/routez` lists its connection.
    let before = wait_until("a route", || first.monitor("/routez")["routes"][0]["rid"].as_u64());
    authority.write("node", &issue("new"));
    first.reload(&config(&[], &tls, "")).expect("a reload");
    second.reload(&second_config).expect("a reload");
    assert_eq!(first.monitor("/routez")["routes"][0]["rid"], before);
    let third = Member::start(&config(&[first.routes], &tls, ""));
    third.wait_for_peers(2);
}

#[test]
fn a_queue_group_stays_reachable_when_one_of_its_leafnodes_disconnects() {
    let (hub, at) = hub("", "server_name: hub");
    let edges = ["x", "y"].map(|name| spoke(at, "", &format!("server_name: {name}")));
    let mut workers: Vec<Wire> = edges.iter().map(|edge| edge.client("")).collect();
    for worker in &mut workers {
        worker.send("SUB job q 1\r\n");
        worker.sync();
    }
    wait_for_interest(&hub, "job", 2);
    let [gone, stays] = edges;
    drop(gone);
    wait_for_interest(&hub, "job", 1);
    let mut publisher = hub.client("");
    publisher.send("PUB job 1\r\nx\r\n".repeat(10));
    for _ in 0..10 {
        assert_eq!(workers[1].message().0, "MSG job 1 1");
    }
    drop(stays);
    wait_for_leafs(&hub, 0);
}

#[test]
fn a_restart_in_a_leafnode_chain_neither_loses_interest_nor_leaves_stale_interest() {
    let (top, at) = hub("", "server_name: top");
    let middle = |listen: &str| {
        Server::start(&format!(
            "server_name: middle\nhttp: \"127.0.0.1:-1\"\nleafnodes {{ listen: \"{listen}\", reconnect: \"50ms\", \
             remotes: [{{ url: \"nats://{at}\" }}] }}"
        ))
    };
    let first = middle("127.0.0.1:-1");
    let listen = listening(&first, "leafnode");
    let bottom = spoke(listen, "", "server_name: bottom");
    let mut client = bottom.client("");
    client.send("SUB stays 1\r\nSUB goes 2\r\n");
    client.sync();
    wait_for_interest(&top, "goes", 1);
    drop(first);
    wait_for_interest(&top, "stays", 0);
    client.send("UNSUB 2\r\nSUB comes 3\r\n");
    client.sync();
    let _again = middle(&listen.to_string());
    wait_for_interest(&top, "comes", 1);
    wait_for_interest(&top, "stays", 1);
    wait_for_interest(&top, "goes", 0);
    top.client("").send("PUB stays 1\r\nx\r\n");
    assert_eq!(client.message().0, "MSG stays 1 1");
}

#[test]
fn several_remotes_of_a_cluster_are_not_a_loop() {
    let hubs = cluster(2, "", "leafnodes { listen: \"127.0.0.1:-1\" }");
    let ats: Vec<String> =
        hubs.iter().map(|hub| format!("\"nats://{}\"", listening(hub, "leafnode"))).collect();
    let accounts = "accounts { A { users: [{ user: a, password: p }] }, B { users: [{ user: b, password: p }] } }\nno_auth_user: a";
    let remotes = format!(
        "{accounts}\nleafnodes {{ remotes: [{{ urls: [{0}], account: A }}, {{ urls: [{0}], account: B }}] }}",
        ats.join(", ")
    );
    let named = |routes: &[std::net::SocketAddr]| {
        Member::start(&config(routes, "", &remotes).replace("name: C,", "name: L,"))
    };
    let first = named(&[]);
    let second = named(&[first.routes]);
    first.wait_for_peers(1);
    wait_until("all connections", || {
        let count = |hub: &Member| hub.monitor("/leafz")["leafnodes"].as_u64().unwrap_or(0);
        (hubs.iter().map(count).sum::<u64>() == 4).then_some(())
    });
    let mut client = second.client("");
    client.expect_nothing();
    for server in hubs.iter().chain([&first, &second]) {
        let lines = server.log_lines();
        assert!(!lines.iter().any(|line| line.contains("Loop detected")), "{lines:?}");
    }
}
