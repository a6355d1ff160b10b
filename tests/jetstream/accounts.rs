//! JetStream of one account used from another, and by users with permissions.

use crate::{api, client, create, request, start};
use support::{Wire, wait_until};

pub(super) fn user(server: &support::Server, name: &str) -> Wire {
    client(server, &format!(r#""user":"{name}","pass":"pwd""#))
}

/// The subject, the reply subject and the payload of the next message.
pub(super) fn delivered(wire: &mut Wire) -> (String, String, String) {
    let (line, body) = wire.message();
    let fields: Vec<&str> = line.split(' ').collect();
    let reply = if fields.len() > 4 { fields[3] } else { "" };
    (fields[1].to_owned(), reply.to_owned(), String::from_utf8_lossy(&body).into_owned())
}

fn messages(wire: &mut Wire, stream: &str) -> serde_json::Value {
    api(wire, &format!("STREAM.INFO.{stream}"), "")["state"]["messages"].clone()
}

#[test]
fn import_of_a_deliver_subject_is_no_interest_until_somebody_listens() {
    let store = tempfile::tempdir().expect("a directory");
    let server = start(
        store.path(),
        "",
        "accounts { \
         A { jetstream: enabled, users: [ {user: a, password: pwd} ], exports: [ {stream: \"_d_\"} ] }, \
         B { users: [ {user: b, password: pwd} ], \
             imports: [ {stream: {account: A, subject: \"_d_\"}, to: \"foo\"} ] } }",
    );
    let mut a = user(&server, "a");
    create(&mut a, "TEST", r#","subjects":["foo"]"#);
    for _ in 0..50 {
        request(&mut a, "foo", "OK");
    }
    let config = r#"{"durable_name":"dlc","deliver_subject":"_d_"}"#;
    let body = format!(r#"{{"stream_name":"TEST","config":{config}}}"#);
    assert_eq!(api(&mut a, "CONSUMER.CREATE.TEST.dlc", &body)["name"], "dlc");
    // Publishing once more gives the consumer a reason to look.
    request(&mut a, "foo", "OK");
    let info = api(&mut a, "CONSUMER.INFO.TEST.dlc", "");
    assert_eq!(info["num_pending"], 51);
    assert_eq!(info["delivered"]["consumer_seq"], 0);
    let mut b = user(&server, "b");
    b.send("SUB foo 3\r\n");
    for _ in 0..51 {
        assert_eq!(delivered(&mut b).2, "OK");
    }
    let info = api(&mut a, "CONSUMER.INFO.TEST.dlc", "");
    assert_eq!(info["num_pending"], 0);
    assert_eq!(info["delivered"]["consumer_seq"], 51);
}

#[test]
fn bucket_is_shared_through_imports() {
    let store = tempfile::tempdir().expect("a directory");
    let server = start(
        store.path(),
        "",
        "accounts { \
         A { jetstream: enabled, users: [ {user: a, password: pwd} ], exports: [ \
             {service: '$JS.API.>'}, {service: '$KV.>'}, {stream: 'accI.>'} ] }, \
         I { users: [ {user: i, password: pwd} ], imports: [ \
             {service: {account: A, subject: '$JS.API.>'}, to: 'fromA.>'}, \
             {service: {account: A, subject: '$KV.>'}, to: 'fromA.$KV.>'}, \
             {stream: {subject: 'accI.>', account: A}} ] } }",
    );
    let mut a = user(&server, "a");
    let mut i = user(&server, "i");
    let bucket = r#"{"name":"KV_Map","subjects":["$KV.Map.>"],"max_msgs_per_subject":10,
        "allow_rollup_hdrs":true,"allow_direct":true,"discard":"new"}"#;
    let created = request(&mut i, "fromA.STREAM.CREATE.KV_Map", bucket);
    assert!(created.contains(r#""did_create":true"#), "{created}");
    // Each account watches; the watcher of the other one delivers to what it imports.
    a.send("SUB watch 8\r\n");
    a.expect_nothing();
    i.send("SUB accI.watch 8\r\n");
    i.expect_nothing();
    let watch = |deliver: &str| {
        format!(
            r#"{{"stream_name":"KV_Map","config":{{"deliver_subject":"{deliver}","ack_policy":"none","filter_subject":"$KV.Map.map","deliver_policy":"last_per_subject"}}}}"#
        )
    };
    assert!(!request(&mut a, "$JS.API.CONSUMER.CREATE.KV_Map", &watch("watch")).contains("error"));
    let created = request(&mut i, "fromA.CONSUMER.CREATE.KV_Map", &watch("accI.watch"));
    assert!(!created.contains("error"), "{created}");
    for value in ["value", "updated"] {
        i.send(format!("PUB fromA.$KV.Map.map inbox {}\r\n{value}\r\n", value.len()));
        // The acknowledgement and the update come in either order.
        let mut got =
            [delivered(&mut i), delivered(&mut i)].map(|(subject, _, body)| (subject, body));
        got.sort();
        assert_eq!(got[0], ("$KV.Map.map".to_owned(), value.to_owned()));
        assert!(got[1].1.contains(r#""stream":"KV_Map""#), "{got:?}");
        assert_eq!(delivered(&mut a).2, value);
        for (wire, subject) in [
            (&mut a, "$JS.API.DIRECT.GET.KV_Map.$KV.Map.map"),
            (&mut i, "fromA.DIRECT.GET.KV_Map.$KV.Map.map"),
        ] {
            let got = request(wire, subject, "");
            assert!(got.ends_with(value), "{got}");
        }
    }
    let purged = request(&mut i, "fromA.STREAM.PURGE.KV_Map", r#"{"filter":"$KV.Map.map"}"#);
    assert!(purged.contains(r#""purged":2"#), "{purged}");
    assert_eq!(messages(&mut a, "KV_Map"), 0);
}

#[test]
fn removed_import_no_longer_fills_a_stream() {
    let store = tempfile::tempdir().expect("a directory");
    let config = |export: &str, import: &str| {
        format!(
            "http: \"127.0.0.1:-1\"\njetstream {{ store_dir: \"{}\" }}\naccounts {{ \
             account_a {{ users: [ {{user: a, password: pwd}} ] {export} }}, \
             account_b {{ users: [ {{user: b, password: pwd}} ], jetstream: enabled {import} }} }}",
            store.path().display()
        )
    };
    let server = support::Server::start(&config(
        ", exports: [ {stream: \"news.>\"} ]",
        ", imports: [ {stream: {subject: \"news.>\", account: account_a}} ]",
    ));
    let mut a = user(&server, "a");
    let mut b = user(&server, "b");
    create(&mut b, "news", r#","subjects":["news.>"]"#);
    a.send("PUB news.article 0\r\n\r\n");
    wait_until("the message is stored", || (messages(&mut b, "news") == 1).then_some(()));
    server.reload(&config("", "")).expect("reloads");
    a.send("PUB news.article 0\r\n\r\n");
    a.expect_nothing();
    // What was published before this is stored before this.
    request(&mut b, "news.own", "x");
    assert_eq!(messages(&mut b, "news"), 2);
}

#[test]
fn permissions_on_create_subjects_limit_what_a_consumer_gets() {
    let store = tempfile::tempdir().expect("a directory");
    let server = start(
        store.path(),
        "",
        "accounts { A { jetstream: enabled, users: [ { user: u, password: pwd, permissions { publish { \
         allow: [ 'ID.>', '$JS.API.INFO', '$JS.API.STREAM.>', '$JS.API.CONSUMER.INFO.>', \
                  '$JS.API.CONSUMER.CREATE.TEST.VIN-xxx.ID.foo.>' ], \
         deny: [ '$JS.API.CONSUMER.CREATE.*', '$JS.API.CONSUMER.DURABLE.CREATE.*.*' ] } } } ] } }",
    );
    let mut wire = user(&server, "u");
    create(&mut wire, "TEST", r#","subjects":["ID.*.*"]"#);
    for n in 0..10 {
        for name in ["foo", "bar", "baz"] {
            request(&mut wire, &format!("ID.{name}.{n}"), "");
        }
    }
    let body = |filter: &str| {
        format!(
            r#"{{"stream_name":"TEST","config":{{"filter_subject":"{filter}","deliver_policy":"last","ack_policy":"explicit"}}}}"#
        )
    };
    let mut denied = |call: &str, filter: &str| {
        let body = body(filter);
        wire.send(format!("PUB $JS.API.CONSUMER.{call} inbox {}\r\n{body}\r\n", body.len()));
        let text = format!("Permissions Violation for Publish to \"$JS.API.CONSUMER.{call}\"");
        wire.expect_error(&text);
    };
    denied("CREATE.TEST", "ID.foo.*");
    denied("DURABLE.CREATE.TEST.dlc", "ID.foo.*");
    denied("CREATE.TEST.VIN-zzz.ID.foo.*", "ID.foo.*");
    denied("CREATE.TEST.VIN-xxx.ID.bar.*", "ID.bar.*");
    let created = api(&mut wire, "CONSUMER.CREATE.TEST.VIN-xxx.ID.foo.*", &body("ID.foo.*"));
    assert_eq!(created["name"], "VIN-xxx", "{created}");
    assert!(created["config"]["inactive_threshold"].as_u64() > Some(0));
    assert!(created["config"]["durable_name"].is_null());
    let refused = api(&mut wire, "CONSUMER.CREATE.TEST.VIN-xxx.ID.foo.*", &body("ID.bar.*"));
    assert_eq!(refused["error"]["err_code"], 10131, "{refused}");
}

#[test]
fn direct_gets_by_subject_obey_permissions_and_are_answered_by_mirrors_too() {
    let store = tempfile::tempdir().expect("a directory");
    let server = start(
        store.path(),
        "",
        "accounts { A { jetstream: enabled, users: [ {user: admin, password: pwd}, \
         {user: user, password: pwd, permissions: { \
            publish: {allow: \"$JS.API.DIRECT.GET.KV.vid.22.>\"} } } ] } }",
    );
    let mut admin = user(&server, "admin");
    create(
        &mut admin,
        "KV",
        r#","subjects":["vid.*.>"],"storage":"memory","max_msgs_per_subject":1,"allow_direct":true"#,
    );
    create(&mut admin, "M", r#","storage":"memory","mirror":{"name":"KV"},"mirror_direct":true"#);
    request(&mut admin, "vid.22.speed", "100");
    request(&mut admin, "vid.33.speed", "55");
    let mut wire = user(&server, "user");
    let got = request(&mut wire, "$JS.API.DIRECT.GET.KV.vid.22.speed", "");
    assert!(got.ends_with("100"), "{got}");
    wire.send("PUB $JS.API.DIRECT.GET.KV.vid.33.speed inbox 0\r\n\r\n");
    wire.expect_error(
        "Permissions Violation for Publish to \"$JS.API.DIRECT.GET.KV.vid.33.speed\"",
    );
    wait_until("an answer of the mirror", || {
        let got = request(&mut wire, "$JS.API.DIRECT.GET.KV.vid.22.speed", "");
        assert!(got.ends_with("100"), "{got}");
        got.contains("Nats-Stream: M\r\n").then_some(())
    });
}

#[test]
fn mirrors_follow_streams_of_another_account_with_filters_and_transforms() {
    let store = tempfile::tempdir().expect("a directory");
    let exports: String = ["a", "b", "c"]
        .map(|s| {
            format!(
                "{{service: \"$JS.API.CONSUMER.CREATE.S.*.public.{s}\", response_type: stream, \
                 accounts: [\"INTERNAL\"]}}, "
            )
        })
        .concat();
    let imports: String = ["a", "b", "c"]
        .map(|s| {
            format!(
                "{{service: {{account: PUBLIC, subject: \"$JS.API.CONSUMER.CREATE.S.*.public.{s}\"}}, \
                 to: \"JS.PUBLIC.CONSUMER.CREATE.S.*.public.{s}\"}}, "
            )
        })
        .concat();
    let accounts = format!(
        "accounts {{ \
         PUBLIC {{ jetstream: enabled, users: [ {{user: public, password: pwd}} ], exports: [ {exports} \
            {{service: \"$JS.FC.>\"}}, {{stream: \"shared.public.>\", accounts: [\"INTERNAL\"]}} ] }}, \
         INTERNAL {{ jetstream: enabled, users: [ {{user: internal, password: pwd}} ], \
            imports: [ {imports} \
            {{service: {{account: PUBLIC, subject: \"$JS.FC.>\"}}, to: \"$JS.FC.>\"}}, \
            {{stream: {{account: PUBLIC, subject: \"shared.public.>\"}}, to: \"shared.public.>\"}} ] }} }}"
    );
    let mut server = start(store.path(), "", &accounts);
    let mut public = user(&server, "public");
    let mut internal = user(&server, "internal");
    create(&mut public, "S", r#","subjects":["public.>"]"#);
    let external = r#""external":{"api":"JS.PUBLIC","deliver":"shared.public"}"#;
    let mirrors = [
        ("M1", "public.a", "public.a", r#""filter_subject":"public.a""#),
        ("M2", "public.b", "public.b", r#""subject_transforms":[{"src":"public.b"}]"#),
        (
            "M3",
            "public.c",
            "public.d",
            r#""subject_transforms":[{"src":"public.c","dest":"public.d"}]"#,
        ),
    ];
    for restarted in [false, true] {
        for (name, subject, _, what) in mirrors {
            if !restarted {
                let rest = format!(r#","mirror":{{"name":"S",{what},{external}}}"#);
                create(&mut internal, name, &rest);
            }
            request(&mut public, subject, "hello");
        }
        for (n, (name, _, stored, _)) in mirrors.into_iter().enumerate() {
            let expected = 1 + u64::from(restarted);
            wait_until("the mirror", || (messages(&mut internal, name) == expected).then_some(()));
            for round in 0..expected {
                let body = format!(r#"{{"seq":{}}}"#, n as u64 + 1 + 3 * round);
                let got = api(&mut internal, &format!("STREAM.MSG.GET.{name}"), &body);
                assert_eq!(got["message"]["subject"], stored, "{name}: {got}");
            }
        }
        if !restarted {
            server.signal("TERM");
            server.wait_for_exit();
            server = start(store.path(), "", &accounts);
            public = user(&server, "public");
            internal = user(&server, "internal");
        }
    }
}

#[test]
fn flow_control_of_sources_in_two_accounts_is_answered_to_each() {
    let store = tempfile::tempdir().expect("a directory");
    let origin = |name: &str| {
        format!(
            "ACCT_{name} {{ jetstream: enabled, users: [ {{user: usr{name}, password: pwd}} ], \
             exports: [ {{service: \"$JS.API.CONSUMER.>\"}}, {{stream: \"RI.DELIVER.{name}.>\"}}, \
             {{service: \"$JS.FC.>\"}} ] }}"
        )
    };
    let import = |name: &str| {
        format!(
            "{{service: {{account: ACCT_{name}, subject: \"$JS.API.CONSUMER.>\"}}, \
             to: \"RI.JS.{name}.API.CONSUMER.>\"}}, \
             {{stream: {{account: ACCT_{name}, subject: \"RI.DELIVER.{name}.>\"}}}}, \
             {{service: {{account: ACCT_{name}, subject: \"$JS.FC.>\"}}}}"
        )
    };
    let server = start(
        store.path(),
        "",
        &format!(
            "accounts {{ {}, {}, SOURCER {{ jetstream: enabled, \
             users: [ {{user: src, password: pwd}} ], imports: [ {}, {} ] }} }}",
            origin("A"),
            origin("B"),
            import("A"),
            import("B")
        ),
    );
    let payload = "X".repeat(256 * 1024);
    for name in ["A", "B"] {
        let mut owner = user(&server, &format!("usr{name}"));
        create(&mut owner, "TEST", &format!(r#","subjects":["{name}"]"#));
        // More than may be on its way before the first reply.
        for _ in 0..10 {
            request(&mut owner, name, &payload);
        }
    }
    let source = |name: &str| {
        format!(
            r#"{{"name":"TEST","external":{{"api":"RI.JS.{name}.API","deliver":"RI.DELIVER.{name}"}}}}"#
        )
    };
    let mut wire = user(&server, "src");
    create(&mut wire, "DEST", &format!(r#","sources":[{},{}]"#, source("A"), source("B")));
    wait_until("all messages", || (messages(&mut wire, "DEST") == 20).then_some(()));
    let info = api(&mut wire, "STREAM.INFO.DEST", "");
    let sources = info["sources"].as_array().expect("sources");
    assert_eq!(sources.len(), 2);
    assert!(sources.iter().all(|source| source["lag"] == 0), "{info}");
}
