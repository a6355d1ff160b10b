//! Messages between clients of different servers.

use crate::servers::{Member, cluster};
use rcgen::{DnType, ExtendedKeyUsagePurpose, SanType};
use support::Wire;
use support::certificates::Authority;

const HEADERS: &str = "\"headers\":true,\"no_responders\":true";

/// Every subscriber gets each message once, whatever its size, and headers stay.
fn check_messages(members: &[Member]) {
    let mut subscribers: Vec<Wire> = members.iter().map(|member| member.client(HEADERS)).collect();
    for wire in &mut subscribers {
        wire.send("SUB a.* 1\r\nSUB a.> 2\r\n");
        wire.sync();
    }
    for member in members {
        member.wait_for_interest("a.>", members.len() - 1);
        member.wait_for_interest("a.*", members.len() - 1);
    }
    for member in members {
        let mut publisher = member.client(HEADERS);
        for size in [0, 5, 600, 9_000, 300_000] {
            let body = "x".repeat(size);
            publisher.send(format!("PUB a.b {size}\r\n{body}\r\n"));
            let head = "NATS/1.0\r\nK: v\r\n\r\n";
            let total = head.len() + size;
            publisher.send(format!("HPUB a.b r {} {total}\r\n{head}{body}\r\n", head.len()));
            publisher.sync();
            for wire in &mut subscribers {
                let mut got: Vec<(String, Vec<u8>)> = (0..4).map(|_| wire.message()).collect();
                got.sort();
                let lines: Vec<&str> = got.iter().map(|(line, _)| line.as_str()).collect();
                let with = |sid| format!("HMSG a.b {sid} r {} {total}", head.len());
                let without = |sid| format!("MSG a.b {sid} {size}");
                assert_eq!(lines, [with(1), with(2), without(1), without(2)]);
                assert!(got[0].1 == format!("{head}{body}").as_bytes(), "headers and body");
                assert!(got[3].1 == body.as_bytes(), "the body");
            }
        }
    }
    subscribers.iter_mut().for_each(Wire::expect_nothing);
}

#[test]
fn every_subscriber_gets_a_message_once() {
    check_messages(&cluster(3, "", ""));
}

#[test]
#[ignore = "long"]
fn messages_are_delivered_with_any_pool_size_pinned_accounts_and_compression() {
    for options in [
        "pool_size: 1, compression: s2_best",
        "pool_size: -1, compression: s2_auto",
        "pool_size: 5, accounts: [\"$G\"], compression: s2_better",
    ] {
        check_messages(&cluster(2, options, ""));
    }
}

#[test]
#[ignore = "long"]
fn routes_are_encrypted_and_both_sides_show_a_certificate() {
    let authority = Authority::new();
    let pair = authority.issue(|params| {
        params.distinguished_name.push(DnType::CommonName, "server");
        params.subject_alt_names = vec![SanType::IpAddress(std::net::Ipv4Addr::LOCALHOST.into())];
        params.extended_key_usages =
            vec![ExtendedKeyUsagePurpose::ServerAuth, ExtendedKeyUsagePurpose::ClientAuth];
    });
    let (cert, key) = authority.write("route", &pair);
    let tls = |ca: &str| {
        format!("compression: on, tls {{ cert_file: {cert:?}, key_file: {key:?}, {ca} }}")
    };
    let members = cluster(2, &tls(&authority.ca_config()), "");
    check_messages(&members);
    // A server whose certificate is from another CA is refused.
    let stranger = Authority::new();
    let own = stranger.write("route", &stranger.client("x"));
    let tls = format!(
        "tls {{ cert_file: {:?}, key_file: {:?}, {} }}",
        own.0,
        own.1,
        authority.ca_config()
    );
    let other = Member::start(&crate::servers::config(&[members[0].routes], &tls, ""));
    members[0].wait_for_log("TLS route handshake error: tls: failed to verify certificate");
    assert_eq!(other.route_count(), 0);
    members[0].wait_for_peers(1);
}

#[test]
fn one_member_of_a_queue_group_gets_a_message_wherever_it_was_published() {
    let members = cluster(3, "", "");
    let mut workers: Vec<Wire> = members[1..].iter().map(|member| member.client("")).collect();
    for wire in &mut workers {
        wire.send("SUB job q 1\r\nSUB end 2\r\n");
        wire.sync();
    }
    for member in &members {
        let others = if member.port() == members[0].port() { 2 } else { 1 };
        member.wait_for_interest("job", others);
        member.wait_for_interest("end", others);
    }
    let publish = |wire: &mut Wire, jobs: usize| {
        wire.send("PUB job 1\r\nx\r\n".repeat(jobs) + "PUB end 0\r\n\r\n");
        wire.sync();
    };
    let jobs_of = |wire: &mut Wire| {
        let mut jobs = 0;
        while !wire.message().0.starts_with("MSG end ") {
            jobs += 1;
        }
        jobs
    };
    for member in &members {
        publish(&mut member.client(""), 400);
        let shares: Vec<usize> = workers.iter_mut().map(jobs_of).collect();
        assert_eq!(shares.iter().sum::<usize>(), 400, "{shares:?}");
        assert!(shares.iter().all(|share| *share > 100), "they share: {shares:?}");
    }
}

#[test]
fn requests_are_answered_and_no_responders_is_reported_at_once() {
    let members = cluster(2, "", "");
    let (mut asks, mut responses) = (members[0].client(HEADERS), members[1].client(HEADERS));
    responses.send("SUB service 1\r\n");
    responses.sync();
    members[0].wait_for_interest("service", 1);
    asks.send("SUB inbox.* 7\r\n");
    asks.sync();
    asks.send("PUB service inbox.1 2\r\nhi\r\n");
    let (line, body) = responses.message();
    assert_eq!((line.as_str(), &body[..]), ("MSG service 1 inbox.1 2", &b"hi"[..]));
    responses.send("PUB inbox.1 2\r\nho\r\n");
    assert_eq!(asks.message(), ("MSG inbox.1 7 2".to_owned(), b"ho".to_vec()));
    // The interest ends with the connection, and requests then get "no responders" at once.
    drop(responses);
    members[0].wait_for_interest("service", 0);
    asks.send("PUB service inbox.2 2\r\nhi\r\n");
    let (line, body) = asks.message();
    assert!(line.starts_with("HMSG inbox.2 7 ") && body.starts_with(b"NATS/1.0 503\r\n"), "{line}");
}

/// Servers have their configuration reloaded one by one (nats-server#8560).
#[test]
fn an_account_added_later_gets_the_interest_that_was_announced_earlier() {
    const USERS: &str = "accounts { A { users: [{ user: a, password: a }] }";
    const BOTH: &str = "\nB { users: [{ user: b, password: b }] }";
    let first = Member::start(&crate::servers::config(&[], "", &format!("{USERS}{BOTH} }}")));
    let config = crate::servers::config(&[first.routes], "", &format!("debug: true\n{USERS} }}"));
    let second = Member::start(&config);
    first.wait_for_peers(1);
    let login = "\"user\":\"b\",\"pass\":\"b\"";
    let mut subscriber = first.client(login);
    subscriber.send("SUB news 1\r\n");
    subscriber.sync();
    second.wait_for_log("Unknown account \"B\" for remote subject \"news\"");
    second.reload(&config.replace(USERS, &format!("{USERS}{BOTH}"))).expect("a reload");
    second.wait_for_interest("news", 1);
    let mut publisher = second.client(login);
    publisher.send("PUB news 2\r\nhi\r\n");
    publisher.sync();
    assert_eq!(subscriber.message(), ("MSG news 1 2".to_owned(), b"hi".to_vec()));
}
