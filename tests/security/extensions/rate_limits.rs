//! Rate limits. Only lower bounds of times are asserted, which hold on any machine.

use crate::extensions::{
    MONITOR, admin_request, assert_invalid, jetstream, mqtt, mqtt_publish, user,
};
use std::time::{Duration, Instant};
use support::realm::{Realm, Tenant};
use support::{Server, Wire};

fn users(account: &str, ann: &str) -> String {
    format!(
        "accounts {{ A {{ jetstream: enabled\n{account}\nusers: [ {{ user: admin, password: admin }}, \
         {{ user: ann, password: ann\n{ann} }} ] }} }}"
    )
}

fn numbered(subject: &str, numbers: std::ops::Range<usize>) -> String {
    numbers.map(|n| format!("PUB {subject} 4\r\n{n:04}\r\n")).collect()
}

fn subscriber(server: &Server, subject: &str) -> Wire {
    let mut wire = user(server, "admin");
    wire.send(format!("UNSUB 1\r\nSUB {subject} 2\r\n"));
    wire.expect_nothing();
    wire
}

fn expect_numbers(wire: &mut Wire, numbers: std::ops::Range<usize>) {
    for n in numbers {
        assert!(wire.message().1.ends_with(format!("{n:04}").as_bytes()), "message {n}");
    }
}

fn await_delay(server: &Server) {
    support::wait_until("a delay", || server.monitor("/varz")["rate_limits"]["delays"].as_u64());
}

#[test]
fn a_user_is_slowed_over_all_connections_and_loses_nothing() {
    // The client's PONGs wait behind its messages. That delay must not make the connection stale.
    let pings = "ping_interval: \"200ms\"\nping_max: 2\n";
    let server =
        Server::start(&format!("{MONITOR}{pings}{}", users("", "rate_limit { msgs: 100 }")));
    let began = Instant::now();
    let mut publishers = [user(&server, "ann"), user(&server, "ann")];
    publishers[1].send(format!("SUB b 2\r\n{}", numbered("b", 0..200)));
    publishers[0].send(format!("SUB a 2\r\n{}", numbered("a", 0..50)));
    std::thread::scope(|scope| {
        for (wire, count) in publishers.iter_mut().zip([50, 200]) {
            scope.spawn(move || expect_numbers(wire, 0..count));
        }
    });
    assert!(began.elapsed() >= Duration::from_millis(1500));
    let all = server.monitor("/connz?state=all");
    let shown = all["connections"].as_array().and_then(|all| all.last()).expect("a connection");
    assert_eq!(shown["rate_limit"]["user"]["msgs"], 100, "{shown}");
    assert!(shown["rate_limit"]["delays"].as_u64() > Some(0), "{shown}");
    assert!(server.monitor_text("/metrics").contains("varz_rate_limits_delays{"));
}

#[test]
fn a_throttled_user_does_not_slow_others_and_resumes_when_a_reload_lifts_the_limit() {
    let config = |ann| format!("{MONITOR}{}", users("rate_limit { bytes: 200KB }", ann));
    let server = Server::start(&config("rate_limit { bytes: 4 }"));
    let (mut reader, mut ann) = (subscriber(&server, "a"), user(&server, "ann"));
    // This message uses seven hours of the user's budget. It is larger than one read, and has
    // unusual formatting.
    ann.send(format!("pub \t a  100000\r\n{}0000\r\n", "x".repeat(99_996)));
    ann.send(numbered("a", 1..3));
    await_delay(&server);
    // A new connection does not reset the user's budget.
    let mut again = user(&server, "ann");
    again.send(numbered("b", 0..1));
    let mut other = subscriber(&server, "b");
    other.send(numbered("b", 1..1000));
    expect_numbers(&mut other, 1..1000);
    reader.expect_nothing();
    // The data that the user has sent counts even after she disconnects.
    drop(again);
    server.reload(&config("")).expect("a reload");
    expect_numbers(&mut reader, 0..3);
    expect_numbers(&mut other, 0..1);
}

#[test]
fn an_account_rate_limit_also_covers_mqtt_and_short_lived_connections() {
    let store = tempfile::tempdir().expect("a directory");
    let listener = "server_name: s\nmqtt { listen: \"127.0.0.1:-1\" }\n";
    let accounts = users("rate_limit { msgs: 20 }", "");
    let server = Server::start(&format!("{}{listener}{accounts}", jetstream(&store)));
    let (mut reader, mut device) = (subscriber(&server, "a"), mqtt(&server, "ann", "ann"));
    let began = Instant::now();
    (0..30).for_each(|n| device.send(mqtt_publish("a", &format!("{n:04}"))));
    expect_numbers(&mut reader, 0..30);
    for n in 30..40 {
        user(&server, "ann").send(numbered("a", n..n + 1));
        expect_numbers(&mut reader, n..n + 1);
    }
    assert!(began.elapsed() >= Duration::from_secs(1));
}

#[test]
fn a_top_level_rate_limit_applies_to_the_global_account() {
    let server = Server::start("rate_limit { bytes: 400 }");
    let (mut wire, began) = (server.client(""), Instant::now());
    wire.send(format!("SUB a 1\r\n{}", numbered("a", 0..150)));
    expect_numbers(&mut wire, 0..150);
    assert!(began.elapsed() >= Duration::from_millis(500));
}

#[test]
fn a_stream_rate_limit_throttles_only_its_publishers_and_survives_a_restart() {
    let store = tempfile::tempdir().expect("a directory");
    let config = format!("{}{}", jetstream(&store), users("mappings { alias: s.a }", ""));
    let stream =
        |metadata| format!(r#"{{"name":"S","subjects":["s.*"],"metadata":{{{metadata}}}}}"#);
    let server = Server::start(&config);
    let mut admin = user(&server, "admin");
    let invalid = stream(r#""rate_limit_msgs":"fast""#);
    admin.send(format!(
        "PUB $JS.API.STREAM.CREATE.S _INBOX.admin {}\r\n{invalid}\r\n",
        invalid.len()
    ));
    let response = String::from_utf8_lossy(&admin.message().1).into_owned();
    assert!(response.contains("rate_limit_msgs must be a positive number"), "{response}");
    admin_request(&mut admin, "$JS.API.STREAM.CREATE.S", &stream(r#""rate_limit_bytes":"1""#));
    drop(server);

    let server = Server::start(&config);
    let (mut reader, mut ann) = (subscriber(&server, "s.a"), user(&server, "ann"));
    ann.send(format!("PUB alias 3600\r\n{}0000\r\n", "x".repeat(3596)));
    await_delay(&server);
    let mut admin = user(&server, "admin");
    admin.send(format!("SUB other 2\r\n{}", numbered("other", 0..1000)));
    expect_numbers(&mut admin, 0..1000);
    reader.expect_nothing();
    admin_request(&mut admin, "$JS.API.STREAM.UPDATE.S", &stream(""));
    expect_numbers(&mut reader, 0..1);
}

#[test]
fn a_user_who_may_not_publish_to_a_stream_cannot_use_up_its_budget() {
    let store = tempfile::tempdir().expect("a directory");
    let accounts = users("", "permissions { publish { deny: S } }");
    let server = Server::start(&format!("{}{accounts}", jetstream(&store)));
    let (mut admin, mut ann) = (user(&server, "admin"), user(&server, "ann"));
    let stream = r#"{"name":"S","metadata":{"rate_limit_bytes":"10"}}"#;
    admin_request(&mut admin, "$JS.API.STREAM.CREATE.S", stream);
    ann.send(format!("PUB S 36000\r\n{}\r\n", "x".repeat(36_000)));
    ann.expect_error("Permissions Violation for Publish to \"S\"");
    assert_eq!(admin_request(&mut admin, "S", "x")["seq"], 1);
}

#[test]
fn jwt_tags_set_rate_limits_for_users_and_accounts() {
    let (realm, free, mut limited) = (Realm::new(), Tenant::new("free"), Tenant::new("limited"));
    limited.claims.account.tags = vec!["rate_limit_bytes:400".to_owned()];
    let server = realm.server(&[&free, &limited]);
    let tags = ["rate_limit_msgs:100", "rate_limit_bytes:many"].map(str::to_owned);
    for user in [free.user_with(|claims| claims.tags = tags.to_vec()), limited.user()] {
        let (mut wire, began) = (user.accepted(&server), Instant::now());
        wire.send(format!("SUB a 1\r\n{}", numbered("a", 0..150)));
        expect_numbers(&mut wire, 0..150);
        assert!(began.elapsed() >= Duration::from_millis(500));
    }
    server.wait_for_log("Ignoring tag rate_limit_bytes");
}

#[test]
fn the_config_check_reports_an_invalid_rate_limit() {
    assert_invalid("rate_limit { msgs: 0 }", "rate_limit msgs must be a positive number");
    assert_invalid(&users("rate_limit { bytes: -1 }", ""), "must be a positive number");
    assert_invalid(&users("", "rate_limit { mgs: 1 }"), "unknown field \"mgs\"");
}
