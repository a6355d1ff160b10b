//! Reloading accounts, their imports and exports, and their limits.

use crate::reload::{closed, refused};
use support::{Server, Wire};

fn user(name: &str) -> String {
    format!("\"user\":\"{name}\",\"pass\":\"x\"")
}

fn subscribed(server: &Server, name: &str, subjects: &[&str]) -> Wire {
    let mut wire = server.client(&user(name));
    for (sid, subject) in subjects.iter().enumerate() {
        wire.send(format!("SUB {subject} {}\r\n", sid + 1));
    }
    wire.expect_nothing();
    wire
}

#[test]
fn moving_a_user_to_another_account_disconnects_only_that_user() {
    let server = Server::start(
        "accounts { A { users: [{user: a, password: x}, {user: m, password: x}] }
         B { users: [{user: b, password: x}] } }",
    );
    let (mut a, mut b) = (subscribed(&server, "a", &["foo"]), subscribed(&server, "b", &["foo"]));
    let mut moved = server.client(&user("m"));
    let config = "accounts { A { users: [{user: a, password: x}] }
         B { users: [{user: b, password: x}, {user: m, password: x}] }, C {} }";
    assert_eq!(server.reload(config), Ok(()));
    closed(&mut moved);
    let mut moved = server.client(&user("m"));
    moved.send("PUB foo 1\r\nm\r\n");
    assert_eq!(b.message().1, b"m");
    a.expect_nothing();
    a.send("PUB foo 1\r\na\r\n");
    assert_eq!(a.message().1, b"a");
    b.expect_nothing();
}

#[test]
fn a_reload_closes_the_connections_of_a_removed_account() {
    let server = Server::start(
        "http: \"127.0.0.1:-1\"\naccounts { A { users: [{user: a, password: x}] }
         B { users: [{user: b, password: x}] } }",
    );
    let (mut a, mut b) = (server.client(&user("a")), server.client(&user("b")));
    let config = "http: \"127.0.0.1:-1\"\naccounts { A { users: [{user: a, password: x}] } }";
    assert_eq!(server.reload(config), Ok(()));
    closed(&mut b);
    a.expect_nothing();
    let names = server.monitor("/accountz")["accounts"].clone();
    assert_eq!(names, serde_json::json!(["$G", "$SYS", "A"]));
}

#[test]
fn a_reload_keeps_anonymous_clients_if_only_the_system_account_has_users() {
    let config = "accounts { $SYS { users: [{user: system, password: x}] } }";
    let server = Server::start(config);
    let mut client = server.client("");
    assert_eq!(server.reload(config), Ok(()));
    client.expect_nothing();
}

#[test]
fn the_system_account_cannot_be_changed() {
    let server = Server::start("accounts { S { users: [{user: s, password: x}] } }");
    let refusal =
        server.reload("system_account: S\naccounts { S { users: [{user: s, password: x}] } }");
    let text = "config reload not supported for SystemAccount: old=, new=S";
    assert_eq!(refusal, Err(text.to_owned()));
}

#[test]
fn mappings_change_for_connected_clients() {
    let config = |mappings: &str| {
        format!("accounts {{ A {{ users: [{{user: a, password: x}}], {mappings} }} }}")
    };
    let server = Server::start(&config("mappings: { foo: bar }"));
    let mut client = subscribed(&server, "a", &["foo", "bar", "baz"]);
    let mut publish = |to: &str| {
        client.send("PUB foo 1\r\nx\r\n");
        assert_eq!(client.message().0, to);
        client.expect_nothing();
    };
    publish("MSG bar 2 1");
    assert_eq!(server.reload(&config("mappings: { foo: baz }")), Ok(()));
    publish("MSG baz 3 1");
    assert_eq!(server.reload(&config("")), Ok(()));
    publish("MSG foo 1 1");
    assert_eq!(server.reload(&config("mappings: { foo: bar }")), Ok(()));
    publish("MSG bar 2 1");
}

#[test]
fn mappings_of_the_global_account_change_too() {
    let server = Server::start("mappings: { foo: bar }");
    let mut client = server.client("");
    client.send("SUB > 1\r\nPUB foo 1\r\nx\r\n");
    assert_eq!(client.message().0, "MSG bar 1 1");
    assert_eq!(server.reload(""), Ok(()));
    client.send("PUB foo 1\r\nx\r\n");
    assert_eq!(client.message().0, "MSG foo 1 1");
    assert_eq!(server.reload("mappings: { foo: baz }"), Ok(()));
    client.send("PUB foo 1\r\nx\r\n");
    assert_eq!(client.message().0, "MSG baz 1 1");
}

#[test]
fn adding_and_removing_a_stream_import_affects_existing_subscriptions() {
    let config = |import: &str| {
        format!(
            "accounts {{
                A {{ users: [{{user: a, password: x}}], exports: [{{stream: \"pub.>\"}}, {{stream: \"more\"}}] }}
                B {{ users: [{{user: b, password: x}}], {import} }} }}"
        )
    };
    let all = "imports: [{stream: {account: A, subject: \"pub.>\"}}]";
    let server = Server::start(&config(""));
    let mut b = subscribed(&server, "b", &["pub.*", "more"]);
    let mut a = server.client(&user("a"));
    let mut publish = |subject: &str, b: &mut Wire, expected: &[&str]| {
        a.send(format!("PUB {subject} 1\r\nx\r\n"));
        a.expect_nothing();
        let lines: Vec<String> = b.sync().into_iter().filter(|l| l.starts_with("MSG")).collect();
        assert_eq!(lines, expected);
    };
    publish("pub.one", &mut b, &[]);
    assert_eq!(server.reload(&config(all)), Ok(()));
    publish("pub.one", &mut b, &["MSG pub.one 1 1"]);
    let other = "imports: [{stream: {account: A, subject: \"more\"}}]";
    assert_eq!(server.reload(&config(other)), Ok(()));
    publish("pub.one", &mut b, &[]);
    publish("more", &mut b, &["MSG more 2 1"]);
    assert_eq!(server.reload(&config(all)), Ok(()));
    publish("pub.one", &mut b, &["MSG pub.one 1 1"]);
    publish("more", &mut b, &[]);
}

#[test]
fn an_imported_stream_follows_changes_of_its_prefix_and_of_subscribe_permissions() {
    let config = |export: &str, deny: &str, import: &str, prefix: &str| {
        format!(
            "no_system_account: true\nhttp: \"127.0.0.1:-1\"\naccounts {{
                A {{ users: [{{user: a, password: x}}],
                     exports: [{{stream: \"private.>\", accounts: [B]}}, {{stream: {export:?}}}] }}
                B {{ users: [{{user: b, password: x, permissions: {{subscribe: {{deny: {deny}}}}}}}],
                     imports: [{{stream: {{account: A, subject: {import:?}}}}}
                               {{stream: {{account: A, subject: \"private.b.*\"}}, prefix: {prefix}}}]
                }} }}"
        )
    };
    let server = Server::start(&config("foo.*", "none", "foo.*", "one"));
    let mut b =
        subscribed(&server, "b", &["foo.bar", "foo.baz", "foo.bat", "one.private.b.*", "own"]);
    let mut a = subscribed(&server, "a", &["own"]);
    let subjects = ["foo.bar", "foo.baz", "foo.bat", "private.b.foo"];
    let mut deliveries = |b: &mut Wire| {
        for subject in subjects {
            a.send(format!("PUB {subject} 1\r\nx\r\n"));
        }
        a.expect_nothing();
        let lines = b.sync();
        for wire in [&mut a, &mut *b] {
            wire.send("PUB own 1\r\nx\r\n");
            assert!(wire.message().0.starts_with("MSG own "));
        }
        lines
            .iter()
            .filter_map(|l| l.strip_prefix("MSG ")?.split(' ').next().map(str::to_owned))
            .collect::<Vec<_>>()
    };
    // The number of account A's subscriptions that would get a message, which are those of the
    // imports.
    let imported = || {
        subjects.map(|s| server.monitor(&format!("/subsz?subs=1&acc=A&test={s}"))["total"].as_u64())
    };
    assert_eq!(deliveries(&mut b), ["foo.bar", "foo.baz", "foo.bat", "one.private.b.foo"]);
    assert_eq!(imported(), [Some(1); 4]);
    assert_eq!(server.reload(&config("foo.*", "foo.bat", "foo.baz", "two")), Ok(()));
    b.expect_error("Permissions Violation for Subscription to \"foo.bat\" (sid \"3\")");
    assert_eq!(deliveries(&mut b), ["foo.baz"]);
    assert_eq!(imported(), [Some(0), Some(1), Some(0), Some(0)]);
    assert_eq!(server.reload(&config("other", "foo.bat", "other", "one")), Ok(()));
    assert_eq!(deliveries(&mut b), ["one.private.b.foo"]);
    assert_eq!(imported(), [Some(0), Some(0), Some(0), Some(1)]);
}

#[test]
fn service_imports_can_be_added_and_removed() {
    let config = |exports: &str, imports: &str| {
        format!(
            "accounts {{
                A {{ users: [{{user: a, password: x}}], exports: [{exports}] }}
                B {{ users: [{{user: b, password: x}}], imports: [{imports}] }} }}"
        )
    };
    let (export, import) =
        ("{service: \"req.>\"}", "{service: {account: A, subject: \"req.one\"}, to: \"ask\"}");
    let server = Server::start(&config(export, import));
    let mut service = subscribed(&server, "a", &["req.*"]);
    let mut b = subscribed(&server, "b", &["answer"]);
    let ask = |b: &mut Wire| {
        b.send("PUB ask answer 1\r\n?\r\n");
        b.expect_nothing();
    };
    ask(&mut b);
    let (line, _) = service.message();
    let reply = line.split(' ').nth(3).unwrap().to_owned();
    service.send(format!("PUB {reply} 1\r\n!\r\n"));
    assert_eq!(b.message().1, b"!");
    assert_eq!(server.reload(&config(export, "")), Ok(()));
    ask(&mut b);
    service.expect_nothing();
    assert_eq!(server.reload(&config(export, import)), Ok(()));
    ask(&mut b);
    assert!(service.message().0.starts_with("MSG req.one 1 "));
    // An import without a matching export is a configuration error, and nothing changes.
    assert!(server.reload(&config("", import)).is_err());
    ask(&mut b);
    assert!(service.message().0.starts_with("MSG req.one 1 "));
}

#[test]
fn reloaded_account_limits_apply_to_new_and_existing_connections() {
    let config = |limit: &str| {
        format!("accounts {{ A {{ users: [{{user: a, password: x}}], limits: {{ {limit} }} }} }}")
    };
    let server = Server::start(&config("max_conn: 2"));
    let (mut one, mut two) = (server.client(&user("a")), server.client(&user("a")));
    let mut third = server.connect();
    let connect = format!("CONNECT {{\"verbose\":false,{}}}\r\nPING\r\n", user("a"));
    third.send(&connect);
    third.expect_error("maximum account active connections exceeded");
    assert_eq!(server.reload(&config("max_conn: 3, max_payload: 2")), Ok(()));
    server.client(&user("a")).expect_nothing();
    one.send("PUB foo 3\r\nxyz\r\n");
    one.expect_error("Maximum Payload Violation");
    two.expect_nothing();
    let mut wrong = server.connect();
    wrong.send("CONNECT {\"verbose\":false}\r\nPING\r\n");
    refused(&mut wrong);
}

#[test]
fn the_newest_connections_beyond_a_lower_limit_of_an_account_are_closed() {
    let config = |max: usize| {
        format!(
            "accounts {{ A {{ users: [{{user: a, password: x}}], limits: {{ max_conn: {max} }} }}, \
             B {{ users: [{{user: b, password: x}}] }} }}"
        )
    };
    let server = Server::start(&config(4));
    let mut clients: Vec<Wire> = (0..4).map(|_| server.client(&user("a"))).collect();
    let mut other = server.client(&user("b"));
    assert_eq!(server.reload(&config(2)), Ok(()));
    for newest in &mut clients[2..] {
        newest.expect_error("maximum account active connections exceeded");
        newest.expect_close();
    }
    clients[..2].iter_mut().chain([&mut other]).for_each(Wire::expect_nothing);
}

#[test]
fn connections_with_more_subscriptions_than_their_account_allows_are_closed() {
    let config = |max: i32| {
        format!(
            "accounts {{ A {{ users: [{{user: a, password: x}}], limits: {{ max_subs: {max} }} }} }}"
        )
    };
    let server = Server::start(&config(-1));
    let (mut many, mut few) =
        (subscribed(&server, "a", &["x", "y", "z"]), subscribed(&server, "a", &["x"]));
    assert_eq!(server.reload(&config(2)), Ok(()));
    many.expect_error("maximum subscriptions exceeded");
    many.expect_close();
    few.expect_nothing();
}

#[test]
fn no_cross_account_request_is_lost_during_reloads() {
    let server = Server::start(
        "accounts {
            A { users: [{user: a, password: x}], exports: [{service: HELP}] }
            B { users: [{user: b, password: x}], imports: [{service: {account: A, subject: HELP}}] }
            $SYS { users: [{user: admin, password: s}] } }",
    );
    let mut service = subscribed(&server, "a", &["HELP"]);
    let done = std::sync::atomic::AtomicBool::new(false);
    let mut client = subscribed(&server, "b", &["answers"]);
    let (requests, responses) = std::thread::scope(|scope| {
        scope.spawn(|| {
            while let Some(line) = service.try_line() {
                let Some(reply) = line.strip_prefix("MSG HELP 1 ") else { continue };
                let reply = reply.split(' ').next().unwrap_or_default();
                if !service.try_send(format!("PUB {reply} 2\r\nOK\r\n")) {
                    break;
                }
            }
        });
        let asking = scope.spawn(|| {
            let (mut requests, mut responses) = (0, 0);
            while !done.load(std::sync::atomic::Ordering::Relaxed) {
                client.send("PUB HELP answers 4\r\nHELP\r\n");
                requests += 1;
                responses += usize::from(client.message().1 == b"OK");
            }
            (requests, responses)
        });
        for _ in 0..30 {
            assert_eq!(server.reload_file(), Ok(()));
        }
        done.store(true, std::sync::atomic::Ordering::Relaxed);
        let counted = asking.join().expect("it asks");
        server.signal("TERM");
        counted
    });
    assert!(requests > 0);
    assert_eq!(responses, requests);
}
