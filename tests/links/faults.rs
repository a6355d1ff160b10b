//! Faulty connections between servers: cut in the middle of a message, silent, flooded, or to an
//! unexpected peer. Other connections are not affected.

use crate::script::{Actor, listening, play};
use crate::servers::{Member, cluster, config};
use support::harness::Proxy;
use support::{Server, Wire, wait_until};

/// Starts two servers whose route goes through a proxy.
fn over_a_line(options: &str) -> (Member, Member, Proxy) {
    let first = Member::start(&config(&[], options, ""));
    let line = Proxy::to(first.routes);
    let second = Member::start(&config(&[line.address], options, ""));
    first.wait_for_peers(1);
    (first, second, line)
}

#[test]
#[ignore = "long"]
fn a_route_cut_in_the_middle_of_a_message_loses_that_message_and_reconnects() {
    let (first, second, line) = over_a_line("pool_size: -1");
    let mut subscriber = first.client("");
    subscriber.send("SUB foo 1\r\n");
    subscriber.sync();
    second.wait_for_interest("foo", 1);
    let mut publisher = second.client("");
    let body = "x".repeat(100_000);
    for cut_after in [10, 5_000, 60_000] {
        line.cut_after(Some(cut_after));
        publisher.send(format!("PUB foo 100000\r\n{body}\r\n"));
        publisher.sync();
        first.wait_for_peers(0);
        // Wait until the second server has noticed the cut too. Until then it still shows the
        // interest of the former connection.
        second.wait_for_peers(0);
        line.cut_after(None);
        second.wait_for_interest("foo", 1);
        publisher.send("PUB foo 2\r\nok\r\n");
        assert_eq!(subscriber.message(), ("MSG foo 1 2".to_owned(), b"ok".to_vec()), "{cut_after}");
    }
    subscriber.expect_nothing();
}

#[test]
fn a_route_that_is_dead_in_one_direction_is_detected_and_reconnected() {
    for way in [0, 1] {
        let (first, second, line) =
            over_a_line("pool_size: -1, ping_interval: \"100ms\", ping_max: 2");
        let before = line.connections();
        line.stall_direction(way);
        wait_until("another connection", || (line.connections() > before).then_some(()));
        line.heal();
        first.wait_for_peers(1);
        second.wait_for_peers(1);
    }
}

#[test]
fn interest_converges_after_a_route_was_cut_while_it_changed() {
    let (first, second, line) = over_a_line("");
    let mut client = first.client("");
    for round in 0..5 {
        for sid in 0..500 {
            client.send(format!("SUB s.{} {sid}\r\n", sid % 100 + round));
        }
        line.close_oldest(usize::MAX);
        for sid in 0..500 {
            client.send(format!("UNSUB {sid}\r\n"));
        }
        client.send(format!("SUB last.{round} {}\r\n", 1000 + round));
        client.sync();
    }
    wait_until("the same interest", || {
        let routes = second.monitor("/routez?subs=1");
        let lists =
            routes["routes"].as_array()?.iter().filter_map(|r| r["subscriptions_list"].as_array());
        let mut subjects: Vec<String> = lists
            .flatten()
            .filter_map(|s| Some(s.as_str()?.to_owned()))
            .filter(|s| !s.starts_with(['$', '_']))
            .collect();
        subjects.sort();

        (subjects == ["last.0", "last.1", "last.2", "last.3", "last.4"]).then_some(())
    });
}

#[test]
#[ignore = "long"]
fn a_subscription_flood_from_a_route_does_not_block_clients() {
    let server = Server::start("cluster { name: C, listen: \"127.0.0.1:-1\" }");
    let at = listening(&server, "route");
    let mut r = Actor::route(at, "");
    let mut flood = String::new();
    for n in 0..50_000 {
        flood.push_str(&format!("RS+ $G flood.{n}\r\n"));
    }
    let flooding = std::thread::spawn(move || {
        r.say(flood);
        r.sync();
        r
    });
    let (mut subscriber, mut publisher) = (server.client(""), server.client(""));
    subscriber.send("SUB foo 1\r\n");
    subscriber.sync();
    let begun = std::time::Instant::now();
    while !flooding.is_finished() {
        let sent = std::time::Instant::now();
        publisher.send("PUB foo 1\r\nx\r\n");
        subscriber.message();
        assert!(sent.elapsed().as_secs() < 5, "after {:?}", begun.elapsed());
    }
    let mut r = flooding.join().expect("no panic");
    let mut a = Actor::client(&server, "");
    play(
        "the flood counts",
        &mut [('a', &mut a), ('r', &mut r)],
        "r< RS+ $G foo\na> PUB flood.7 1|x\nr< RMSG $G flood.7 1|x",
    );
}

#[test]
fn a_peer_that_claims_to_be_this_server_is_refused() {
    let members = cluster(2, "", "server_name: \"\"");
    let id = members[0].monitor("/varz")["server_id"].as_str().expect("an id").to_owned();
    for (id, name, log) in [
        (id.as_str(), "x", "Router connection closed: Duplicate Route"),
        ("OTHER", id.as_str(), "Remote server has a duplicate name"),
    ] {
        let mut wire = Wire::open(members[0].routes);
        wire.send("CONNECT {\"name\":\"X\",\"cluster\":\"C\"}\r\n");
        wire.send(format!("INFO {{\"server_id\":\"{id}\",\"server_name\":\"{name}\"}}\r\n"));
        while wire.try_line().is_some() {}
        members[0].wait_for_log(log);
    }
    members[0].wait_for_peers(1);
    members[1].wait_for_peers(1);
}

/// The peer never answers the first INFO, or the CONNECT.
#[test]
fn every_phase_of_a_handshake_has_a_timeout() {
    let server = Server::start(
        "gateway { name: A, listen: \"127.0.0.1:-1\", authorization { user: g, password: p, timeout: 0.1 } }\n\
         cluster { name: A, listen: \"127.0.0.1:-1\", authorization { user: r, password: p, timeout: 0.1 } }",
    );
    for port in ["gateways", "route"] {
        let mut wire = Wire::open(listening(&server, port));
        wire.expect_error("Authentication Timeout");
        wire.expect_close();
    }
}

#[test]
fn random_bytes_on_any_port_close_that_connection_only() {
    let server = Server::start(
        "gateway { name: A, listen: \"127.0.0.1:-1\" }\nsystem_account: SYS\n\
         accounts { SYS { users: [{ user: s, password: s }] } }\n\
         cluster { name: A, listen: \"127.0.0.1:-1\" }\nleafnodes { listen: \"127.0.0.1:-1\" }",
    );
    ["rid:", "gid:", "lid:"].into_iter().for_each(|link| server.allow_fault(link));
    let mut random = 0x9e37_79b9_7f4a_7c15_u64;
    let connects = [
        ("route", "CONNECT {\"cluster\":\"A\"}\r\nINFO {\"server_id\":\"X\"}\r\n"),
        ("gateways", "CONNECT {\"gateway\":\"B\"}\r\nINFO {\"gateway\":\"B\"}\r\n"),
        ("leafnode", "CONNECT {}\r\n"),
    ];
    let verbs = [
        "RS+ ", "RS- ", "RMSG ", "HMSG ", "LMSG ", "LS+ ", "LS- ", "A+ ", "A- ", "INFO ",
        "CONNECT ", "",
    ];
    for round in 0..150 {
        let (port, connect) = connects[round % connects.len()];
        let mut wire = Wire::open(listening(&server, port));
        wire.send(connect);
        for _ in 0..5 {
            let mut junk = verbs[round % verbs.len()].as_bytes().to_vec();
            for _ in 0..random % 40 {
                random = random.wrapping_mul(6_364_136_223_846_793_005).wrapping_add(1);
                let bytes = b"$G foo.*> 0123|+\r\n{}\":\xff\0";
                junk.push(bytes[(random >> 33) as usize % bytes.len()]);
            }
            junk.extend_from_slice(b"\r\n");
            wire.try_send(&junk);
        }
    }
    let mut a = Actor::client(&server, "");
    play("still there", &mut [('a', &mut a)], "a> SUB x 1\na> PUB x 1|y\na< MSG x 1 1|y\na=");
}
