//! JetStream and the reload of the configuration.

use crate::{api, client, config, create, request, start};
use support::{Server, wait_until};

#[test]
fn a_reload_disables_and_re_enables_jetstream() {
    let store = tempfile::tempdir().expect("a directory");
    let server = start(store.path(), "", "");
    let mut wire = client(&server, "");
    create(&mut wire, "S", "");
    request(&mut wire, "S", "x");
    let without = "http: \"127.0.0.1:-1\"\njetstream: disabled\n";
    assert_eq!(server.reload(without), Ok(()));
    for subject in ["$JS.API.INFO", "S"] {
        let none = request(&mut wire, subject, "");
        assert!(none.starts_with("NATS/1.0 503"), "{subject}: {none}");
    }
    assert!(server.client("").info.get("jetstream").is_none());
    assert_eq!(server.reload(&config(store.path(), "", "")), Ok(()));
    assert_eq!(server.client("").info["jetstream"], true);
    assert_eq!(api(&mut wire, "STREAM.INFO.S", "")["state"]["messages"], 1);
    assert_eq!(request(&mut wire, "S", "x"), r#"{"stream":"S","seq":2}"#);
}

#[test]
fn a_reload_can_enable_disable_and_change_jetstream_for_accounts() {
    let store = tempfile::tempdir().expect("a directory");
    let accounts = |a: &str, b: &str, c: &str| {
        let account = |name: &str, jetstream: &str| {
            format!("{name} {{ {jetstream} users: [ {{user: {name}, password: x}} ] }}\n")
        };
        let all = [account("a", a), account("b", b), account("c", c)].concat();
        let limits = "max_mem_store: 64GB, max_file_store: 10TB";
        config(store.path(), limits, &format!("accounts {{ {all} }}"))
    };
    let small = "jetstream: {max_streams: 7, max_consumers: 2k, max_mem: 3GB, max_store: 2TB},";
    let large = "jetstream: {max_streams: 90, max_consumers: 5k, max_mem: 20GB, max_store: 300GB},";
    let server = Server::start(&accounts("jetstream: enabled,", small, ""));
    let user = |name: &str| client(&server, &format!("\"user\":\"{name}\",\"pass\":\"x\""));
    let [mut a, mut b, mut c] = ["a", "b", "c"].map(user);
    create(&mut a, "S", "");
    let limits = |wire: &mut support::Wire| {
        let info = api(wire, "INFO", "");
        let of = |name: &str| info["limits"][name].as_i64();
        let gib = |name: &str| of(name).map(|bytes| bytes >> 30);
        match info["error"]["err_code"].as_u64() {
            None => {
                Ok([gib("max_memory"), gib("max_storage"), of("max_streams"), of("max_consumers")])
            }
            Some(code) => Err(code),
        }
    };
    let of_small = Ok([Some(3), Some(2048), Some(7), Some(2000)]);
    assert_eq!((limits(&mut b), limits(&mut c)), (of_small, Err(10039)));
    assert_eq!(server.reload(&accounts("jetstream: disabled,", large, small)), Ok(()));
    assert_eq!(limits(&mut a), Err(10039));
    assert_eq!(limits(&mut b), Ok([Some(20), Some(300), Some(90), Some(5000)]));
    assert_eq!(limits(&mut c), of_small);
    assert_eq!(server.reload(&accounts("jetstream: enabled,", "", "")), Ok(()));
    assert_eq!(request(&mut a, "S", "x"), r#"{"stream":"S","seq":1}"#);
    assert_eq!((limits(&mut b), limits(&mut c)), (Err(10039), Err(10039)));
}

#[test]
fn a_re_added_account_gets_its_streams_back() {
    let store = tempfile::tempdir().expect("a directory");
    let accounts = |names: &[&str]| {
        let account = |name: &&str| {
            format!("{name} {{ jetstream: enabled, users: [ {{user: {name}, password: x}} ] }}\n")
        };
        let all: String = names.iter().map(account).collect();
        config(store.path(), "", &format!("accounts {{ {all} }}"))
    };
    let server = Server::start(&accounts(&["a", "b"]));
    let user = || client(&server, r#""user":"b","pass":"x""#);
    let mut b = user();
    create(&mut b, "S", "");
    crate::consumer(&mut b, "S", "c", "");
    request(&mut b, "S", "kept");
    assert_eq!(server.reload(&accounts(&["a"])), Ok(()));
    assert_eq!(server.monitor("/jsz")["streams"], 0);
    assert_eq!(server.reload(&accounts(&["a", "b"])), Ok(()));
    let mut b = user();
    assert_eq!(request(&mut b, "S", "x"), r#"{"stream":"S","seq":2}"#);
    let got = request(&mut b, "$JS.API.CONSUMER.MSG.NEXT.S.c", "");
    assert_eq!(got, "kept");
    assert_eq!(server.monitor("/jsz")["messages"], 2);
}

#[test]
fn domain_api_subjects_still_work_after_a_reload_changes_mappings() {
    let store = tempfile::tempdir().expect("a directory");
    let accounts = |mapped: &str| {
        let a = format!("A {{ jetstream: enabled, users: [{{user: a, password: x}}] {mapped} }}");
        let sys = format!("$SYS {{ users: [{{user: sys, password: x}}] {mapped} }}");
        config(store.path(), "domain: hub", &format!("accounts {{ {a}, {sys} }}"))
    };
    let server = Server::start(&accounts(""));
    let mut wire = client(&server, "\"user\":\"a\",\"pass\":\"x\"");
    let mut system = client(&server, "\"user\":\"sys\",\"pass\":\"x\"");
    let mut check = |create: bool| {
        // A user of the system account can also address one specific domain.
        let responses = ["$JS.hub.API.INFO", "$JS.API.INFO"].map(|to| request(&mut system, to, ""));
        assert!(responses[0].contains("account_info_response"), "{responses:?}");
        assert_eq!(responses[0], responses[1]);
        let response = request(&mut wire, "$JS.hub.API.STREAM.NAMES", "");
        assert!(response.contains("stream_names_response"), "{response}");
        if !create {
            let mapped = request(&mut wire, "from", "");
            assert!(mapped.contains("account_info_response"), "{mapped}");
        }
    };
    check(true);
    assert_eq!(server.reload(&accounts(", mappings: { from: \"$JS.API.INFO\" }")), Ok(()));
    check(false);
}

#[test]
fn the_default_limit_of_consumers_can_be_changed() {
    let store = tempfile::tempdir().expect("a directory");
    let limit =
        |n: i64| config(store.path(), &format!("limits {{ default_max_consumers: {n} }}"), "");
    let server = Server::start(&limit(1));
    let mut wire = client(&server, "");
    create(&mut wire, "S", "");
    create(&mut wire, "T", r#","max_consumers":2"#);
    let mut ask = |stream: &str, name: &str| {
        let body = format!(r#"{{"stream_name":"{stream}","config":{{"name":"{name}"}}}}"#);
        let response = api(&mut wire, &format!("CONSUMER.CREATE.{stream}.{name}"), &body);
        response["error"]["err_code"].as_u64()
    };
    assert_eq!([ask("S", "a"), ask("S", "b")], [None, Some(10026)]);
    assert_eq!([ask("T", "a"), ask("T", "b"), ask("T", "c")], [None, None, Some(10026)]);
    assert_eq!(server.reload(&limit(2)), Ok(()));
    server.wait_for_log("Reloaded: JetStream default_max_consumers = 2");
    assert_eq!([ask("S", "b"), ask("S", "c")], [None, Some(10026)]);
    assert_eq!(server.reload(&limit(-1)), Ok(()));
    assert_eq!(ask("S", "c"), None);
}

#[test]
fn a_reload_can_raise_but_not_lower_jetstream_limits() {
    let store = tempfile::tempdir().expect("a directory");
    let limits =
        |bytes: u64| config(store.path(), &format!("max_file: {bytes}, max_mem: {bytes}"), "");
    let server = Server::start(&limits(1 << 20));
    let mut wire = client(&server, "");
    let mut ask = |storage: &str| {
        let body = format!(r#"{{"name":"{storage}","storage":"{storage}","max_bytes":2000000}}"#);
        api(&mut wire, &format!("STREAM.CREATE.{storage}"), &body)
    };
    for (storage, code) in [("file", 10047), ("memory", 10028)] {
        assert_eq!(ask(storage)["error"]["err_code"], code);
    }
    assert_eq!(server.reload(&limits(4 << 20)), Ok(()));
    for storage in ["file", "memory"] {
        let created = ask(storage);
        assert_eq!(created["did_create"], true, "{created}");
    }
    let refused = server.reload(&limits(1 << 20)).expect_err("it would shrink");
    let text = "config reload not supported for decreasing jetstream max memory and store";
    assert!(refused.contains(text), "{refused}");
    let shown = server.monitor("/varz")["jetstream"]["config"].clone();
    assert_eq!(
        (&shown["max_storage"], &shown["max_memory"]),
        (&(4 << 20).into(), &(4 << 20).into())
    );
}

#[test]
fn streams_can_be_used_and_created_after_a_reload() {
    let store = tempfile::tempdir().expect("a directory");
    let users = |password: &str| {
        let users = format!("[ {{user: anonymous}}, {{user: u, password: {password}}} ]");
        let rest = format!("authorization {{ users: {users} }}\nno_auth_user: anonymous");
        config(store.path(), "", &rest)
    };
    let server = Server::start(&users("a"));
    let mut wire = client(&server, "");
    create(&mut wire, "S", "");
    for n in 1..=10 {
        let ack = request(&mut wire, "S", "x");
        assert_eq!(ack, format!(r#"{{"stream":"S","seq":{n}}}"#));
    }
    assert_eq!(server.reload(&users("b")), Ok(()));
    let mut wire = client(&server, "");
    create(&mut wire, "T", "");
    assert_eq!(request(&mut wire, "S", "x"), r#"{"stream":"S","seq":11}"#);
    assert_eq!(api(&mut wire, "INFO", "")["streams"], 2);
}

#[test]
fn a_stream_gets_no_messages_from_an_import_that_a_reload_removed() {
    let store = tempfile::tempdir().expect("a directory");
    let accounts = |exports: &str, imports: &str| {
        let rest = format!(
            "accounts {{ A {{ users: [ {{user: a, password: x}} ] {exports} }}
             B {{ jetstream: enabled, users: [ {{user: b, password: x}} ] {imports} }} }}"
        );
        config(store.path(), "", &rest)
    };
    let server = Server::start(&accounts(
        ", exports: [ {stream: \"news.>\"} ]",
        ", imports: [ {stream: {account: A, subject: \"news.>\"}} ]",
    ));
    let mut a = client(&server, "\"user\":\"a\",\"pass\":\"x\"");
    let mut b = client(&server, "\"user\":\"b\",\"pass\":\"x\"");
    create(&mut b, "news", r#","subjects":["news.>"]"#);
    a.send("PUB news.1 1\r\nx\r\n");
    wait_until("the message", || {
        (api(&mut b, "STREAM.INFO.news", "")["state"]["messages"] == 1).then_some(())
    });
    assert_eq!(server.reload(&accounts("", "")), Ok(()));
    a.send("PUB news.2 1\r\nx\r\n");
    a.expect_nothing();
    // The account's own message gets sequence 2, so the other account's message was not stored.
    assert_eq!(request(&mut b, "news.3", "x"), r#"{"stream":"news","seq":2}"#);
}

#[test]
fn re_enabling_jetstream_with_unchanged_settings_is_accepted() {
    // Regression test: after JetStream had been disabled, `max_concurrent_io` was compared with its
    // default, so the unchanged configuration was refused.
    let store = tempfile::tempdir().expect("a directory");
    let operations = |n: u32| config(store.path(), &format!("max_concurrent_io: {n}"), "");
    let without = "http: \"127.0.0.1:-1\"\n";
    let server = Server::start(&operations(128));
    for _ in 0..2 {
        assert_eq!(server.reload(without), Ok(()));
    }
    assert_eq!(server.reload(&operations(128)), Ok(()));
    assert_eq!(server.client("").info["jetstream"], true);
    let refused = server.reload(&operations(256)).expect_err("it has changed");
    assert!(refused.contains("JetStreamConcurrentIOs: old=128, new=256"), "{refused}");
}

#[test]
fn shutdown_is_safe_while_accounts_are_being_enabled() {
    let store = tempfile::tempdir().expect("a directory");
    let accounts = |jetstream: &str| {
        let a = format!("A {{ users: [ {{user: a, password: x}} ] {jetstream} }}");
        let b = "B { users: [ {user: b, password: x} ] }";
        config(store.path(), "", &format!("accounts {{ {a}, {b} }}"))
    };
    for _ in 0..5 {
        let mut server = Server::start(&accounts(""));
        server.rewrite_config(&accounts(", jetstream: enabled"));
        server.signal("HUP");
        server.signal("TERM");
        server.wait_for_exit();
        let log = server.log_lines();
        assert!(log.iter().any(|line| line.contains("Server Exiting..")), "{log:?}");
        assert!(!log.iter().any(|line| line.contains("panicked")), "{log:?}");
    }
}

#[test]
fn the_first_user_of_an_account_that_a_reload_adds_can_use_jetstream() {
    let store = tempfile::tempdir().expect("a directory");
    let account = |n| format!("A{n} {{ jetstream: on, users: [{{ user: u{n}, password: p }}] }}\n");
    let accounts = |last| format!("accounts {{ {} }}", (0..=last).map(account).collect::<String>());
    let server = start(store.path(), "", &accounts(0));
    for n in 1..=10 {
        std::thread::scope(|scope| {
            scope.spawn(|| server.reload(&config(store.path(), "", &accounts(n))));
            let mut wire = loop {
                let mut wire = server.connect();
                let login = format!(r#"{{"verbose":false,"user":"u{n}","pass":"p"}}"#);
                wire.send(format!("CONNECT {login}\r\nSUB inbox 1\r\nPING\r\n"));
                if wire.try_line().is_some_and(|line| line == "PONG") {
                    break wire;
                }
            };
            let info = request(&mut wire, "$JS.API.INFO", "");
            assert!(!info.contains("\"error\""), "{info}");
        });
    }
}
