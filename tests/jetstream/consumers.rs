//! Consumers: pull, push, acknowledgements.

use crate::{api, client, consumer, create, request, start};
use support::wait_until;

#[test]
fn a_work_queue_keeps_a_message_until_it_is_acknowledged() {
    let store = tempfile::tempdir().expect("a directory");
    let server = start(store.path(), "", "");
    let mut wire = client(&server, "");
    create(&mut wire, "W", r#","retention":"workqueue""#);
    consumer(&mut wire, "W", "c", "");
    request(&mut wire, "W", "job");
    wire.send("PUB $JS.API.CONSUMER.MSG.NEXT.W.c inbox 1\r\n1\r\n");
    let (line, _) = wire.message();
    assert_eq!(api(&mut wire, "STREAM.INFO.W", "")["state"]["messages"], 1);
    let ack = line.split(' ').nth(3).expect("where to acknowledge").to_owned();
    assert_eq!(request(&mut wire, &ack, "+ACK"), "");
    assert_eq!(api(&mut wire, "STREAM.INFO.W", "")["state"]["messages"], 0);
}

/// The Java client does not pull again after a reconnect. Regression test: only a server with links
/// kept the request.
#[test]
fn a_pull_request_with_heartbeats_continues_after_its_client_has_reconnected() {
    let store = tempfile::tempdir().expect("a directory");
    let server = start(store.path(), "", "");
    let mut admin = client(&server, "");
    create(&mut admin, "S", "");
    consumer(&mut admin, "S", "c", "");
    let mut waiting = || api(&mut admin, "CONSUMER.INFO.S.c", "")["num_waiting"].clone();

    let pull = r#"{"batch":2,"expires":600000000000,"idle_heartbeat":300000000000}"#;
    let mut worker = server.client(r#""headers":true"#);
    worker.send("SUB jobs 1\r\n");
    worker.send(format!("PUB $JS.API.CONSUMER.MSG.NEXT.S.c jobs {}\r\n{pull}\r\n", pull.len()));
    wait_until("the request waits", || (waiting() == 1).then_some(()));
    drop(worker);
    wait_until("the request has lost its client", || (waiting() == 0).then_some(()));
    request(&mut admin, "S", "job");

    let mut worker = server.client(r#""headers":true"#);
    worker.send("SUB jobs 1\r\n");
    // A heartbeat may come first.
    let is_job = |(_, payload): (String, Vec<u8>)| payload == b"job";
    assert!(is_job(worker.message()) || is_job(worker.message()));
}

#[test]
fn push_consumers_resume_after_a_restart() {
    let store = tempfile::tempdir().expect("a directory");
    let mut server = start(store.path(), "", "");
    let mut wire = client(&server, "");
    create(&mut wire, "S", "");
    consumer(&mut wire, "S", "p", r#","deliver_subject":"out""#);
    server.signal("TERM");
    server.wait_for_exit();
    let server = start(store.path(), "", "");
    let mut wire = client(&server, "");
    let mut receiver = server.client("");
    receiver.send("SUB out 1\r\n");
    receiver.expect_nothing();
    request(&mut wire, "S", "first");
    assert_eq!(receiver.message().1, b"first");
}

#[test]
#[ignore = "long"]
fn unsubscribing_during_heavy_push_delivery_does_not_block_the_stream() {
    let store = tempfile::tempdir().expect("a directory");
    let server = start(store.path(), "", "");
    let mut wire = client(&server, "");
    create(&mut wire, "S", "");
    wire.send("PUB S 3\r\nOK!\r\n".repeat(5000));
    request(&mut wire, "S", "last");
    consumer(&mut wire, "S", "c", r#","deliver_subject":"out","max_ack_pending":-1"#);
    let mut reader = server.client("");
    reader.send("SUB out 5\r\nUNSUB 5 10\r\n");
    for n in 1..=10 {
        assert!(reader.message().0.starts_with(&format!("MSG S 5 $JS.ACK.S.c.1.{n}.{n}.")));
    }
    assert_eq!(request(&mut wire, "S", "x"), r#"{"stream":"S","seq":5002}"#);
    let unbound = || api(&mut wire, "CONSUMER.INFO.S.c", "")["push_bound"].is_null().then_some(());
    support::wait_until("nobody listens", unbound);
}

#[test]
fn waiting_pull_requests_are_notified_of_shutdown() {
    let store = tempfile::tempdir().expect("a directory");
    let server = start(store.path(), "", "");
    let mut wire = client(&server, "");
    create(&mut wire, "S", "");
    consumer(&mut wire, "S", "c", "");
    wire.send("PUB $JS.API.CONSUMER.MSG.NEXT.S.c inbox 2\r\n10\r\n");
    wire.expect_nothing();
    server.signal("INT");
    let (line, told) = wire.message();
    assert!(line.starts_with("HMSG inbox "), "{line}");
    let told = String::from_utf8(told).expect("text");
    assert!(
        told.starts_with("NATS/1.0 409 Server Shutdown\r\nNats-Pending-Messages: 10\r\n"),
        "{told}"
    );
    server.wait_for_log("JetStream Shutdown");
}

/// A worker of nats-py never fetches again if the status and the close arrive together. The pause is
/// a lower bound, which a slow machine cannot break.
#[test]
fn a_connection_outlasts_the_status_that_ends_its_pull_request_at_shutdown() {
    let store = tempfile::tempdir().expect("a directory");
    let mut server = start(store.path(), "", "");
    let mut wire = client(&server, "");
    create(&mut wire, "S", "");
    consumer(&mut wire, "S", "c", "");
    wire.send("PUB $JS.API.CONSUMER.MSG.NEXT.S.c inbox 2\r\n10\r\n");
    wire.expect_nothing();
    server.signal("TERM");
    assert!(wire.message().1.starts_with(b"NATS/1.0 409 Server Shutdown"));
    wire.expect_close();

    let (_, log) = server.wait_for_exit();
    let time_of = |text: &str| {
        let line = log.lines().rfind(|line| line.ends_with(text)).expect(text);
        let words: Vec<&str> = line.split(' ').collect();
        let time = format!("{}T{}Z", words[1].replace('/', "-"), words[2]);
        time.parse::<jiff::Timestamp>().expect("a time")
    };
    let pause = time_of("Server Exiting..").duration_since(time_of("JetStream Shutdown"));
    assert!(pause.as_millis() >= 50, "{log}");
}

/// These consumers deliver into a stream, which never acknowledges, so only their read speed limits
/// them.
#[test]
#[ignore = "long"]
fn consumers_that_deliver_into_a_stream_use_bounded_memory() {
    let store = tempfile::tempdir().expect("a directory");
    let server = start(store.path(), "shards: 1", "");
    let mut wire = client(&server, "");
    create(&mut wire, "S", r#","storage":"memory""#);
    create(&mut wire, "T", r#","storage":"memory","max_msgs":2"#);
    for name in ["a", "b", "c", "d"] {
        consumer(&mut wire, "S", name, r#","deliver_subject":"T","ack_wait":1"#);
    }
    let before = server.peak_resident_bytes();

    for _ in 0..4 {
        request(&mut wire, "S", &"x".repeat(500_000));
    }
    support::wait_until("800 MB of deliveries", || {
        let info = api(&mut wire, "CONSUMER.INFO.S.a", "");
        info["delivered"]["consumer_seq"].as_u64().filter(|count| *count > 400)
    });

    let grown = server.peak_resident_bytes() - before;
    assert!(grown < 64 << 20, "{grown} bytes");
}

#[test]
#[ignore = "long"]
fn a_push_consumer_pauses_instead_of_overflowing_a_slow_leafnode_connection() {
    let store = tempfile::tempdir().expect("a directory");
    let server =
        start(store.path(), "", "write_deadline: \"1m\"\nleafnodes { listen: \"127.0.0.1:-1\" }");
    let port = server.monitor("/varz")["leaf"]["port"].clone();
    let mut deaf = support::Wire::raw(format!("127.0.0.1:{port}").parse().expect("an address"));
    deaf.line();
    deaf.send("CONNECT {\"name\":\"L\",\"server_id\":\"L\",\"headers\":true}\r\nLS+ out\r\n");
    let mut wire = client(&server, "");
    create(&mut wire, "S", r#","storage":"memory""#);
    for _ in 0..4 {
        request(&mut wire, "S", &"x".repeat(500_000));
    }

    consumer(&mut wire, "S", "c", r#","deliver_subject":"out","ack_wait":1"#);
    let mut before = 0;
    support::wait_until("deliveries that stop after 48 MiB", || {
        let infos = (0..100).map(|_| api(&mut wire, "CONSUMER.INFO.S.c", ""));
        let count = infos.filter_map(|info| info["delivered"]["consumer_seq"].as_u64()).max()?;
        (count > 100 && count == std::mem::replace(&mut before, count)).then_some(())
    });

    assert_eq!(server.monitor("/leafz")["leafnodes"], 1);
}

#[test]
fn a_delivery_through_a_service_import_cannot_forge_a_subject_or_an_ack_subject() {
    let accounts = r#"accounts {
        A { jetstream: true, users: [{ user: a, password: p }], exports: [{ service: "$JS.ACK.>" }]
            imports: [{ service: { account: V, subject: in.A } }] }
        V { jetstream: true, users: [{ user: v, password: p }], exports: [{ service: in.A }]
            imports: [{ service: { account: A, subject: "$JS.ACK.>" } }] }
    }"#;
    let store = tempfile::tempdir().expect("a directory");
    let server = start(store.path(), "", accounts);
    let login = |name| client(&server, &format!(r#""user":"{name}","pass":"p""#));
    let (mut sender, mut receiver) = (login("a"), login("v"));
    create(&mut receiver, "BOTH", "");
    consumer(&mut receiver, "BOTH", "c", "");
    receiver.send("SUB in.* 2\r\n");
    receiver.expect_nothing();
    let mut deliver = |stream: &str, subject: &str| {
        create(&mut sender, stream, &format!(r#","subjects":["{subject}"]"#));
        request(&mut sender, subject, "job");
        consumer(&mut sender, stream, "c", "");
        sender.send(format!("PUB $JS.API.CONSUMER.MSG.NEXT.{stream}.c in.A 1\r\n1\r\n"));
        receiver.message().0
    };

    let line = deliver("HONEST", "jobs");
    assert!(line.contains("MSG jobs 2 $JS.ACK.HONEST.c."), "{line}");

    let mut exact = login("v");
    exact.send("SUB in.A 2\r\n");
    exact.expect_nothing();
    for (stream, subject) in [("FORGED", "in.B"), ("BOTH", "other")] {
        let line = deliver(stream, subject);
        assert!(line.contains("MSG in.A 2 ") && !line.contains("$JS.ACK"), "{stream}: {line}");
    }
    // This subscriber must not mistake the first delivery for a publish on `in.B`.
    let line = exact.message().0;
    assert!(line.contains("MSG in.B 2 $JS.ACK.FORGED.c."), "{line}");

    server.wait_for_log(r#"(hidden_subject, account "V", subject "in.B"); import that subject"#);
    server.wait_for_log(r#"(ack_collision, account "V", subject "$JS.ACK.BOTH.c."#);
    let counts = serde_json::json!({ "hidden_subject": 1, "ack_collision": 1 });
    assert_eq!(server.monitor("/varz")["interventions"], counts);
}
