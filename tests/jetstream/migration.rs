//! `--migrate`: the check before switching between server implementations.

use crate::extensions::fetch;
use crate::{client, config, consumer, create, request, start};
use jetstream_store::file::record::NamedHash;
use nats_base::jwt::import_export::Import;
use nats_base::jwt::{ActivationClaims, ExportKind};
use std::fs;
use support::Server;
use support::certificates::Authority;
use support::realm::{Realm, Tenant, now};

/// The status and the lines of the check.
fn checked(config: &str) -> (Option<i32>, Vec<String>) {
    let (code, output) = Server::launch(Some(config), &["-t", "--migrate"]).wait_for_exit();
    (code, output.lines().map(str::to_owned).collect())
}

/// The line of that kind with that text.
fn line<'a>(lines: &'a [String], kind: &str, text: &str) -> Option<&'a String> {
    lines.iter().find(|line| line.starts_with(kind) && line.contains(text))
}

#[track_caller]
fn expect(lines: &[String], expected: &[(&str, &str)]) {
    for (kind, text) in expected {
        assert!(line(lines, kind, text).is_some(), "{kind}: {text} in {lines:#?}");
    }
}

/// Writes the configuration of a stream of the account `A` into a store.
fn write_stream(store: &std::path::Path, name: &str, rest: &str) {
    let meta = format!(r#"{{"Created":"2026-01-01T00:00:00Z","name":"{name}"{rest}}}"#);
    let sum = u64::from_be_bytes(NamedHash::new(name).sum(meta.as_bytes()));
    let dir = store.join("jetstream/A/streams").join(name);
    fs::create_dir_all(&dir).expect("made");
    fs::write(dir.join("meta.inf"), meta).expect("written");
    fs::write(dir.join("meta.sum"), format!("{sum:016x}")).expect("written");
}

#[test]
fn the_migration_check_reads_a_store_in_use_without_disturbing_the_server() {
    let store = tempfile::tempdir().expect("a directory");
    let server = start(store.path(), "", "");
    let mut wire = client(&server, "");
    create(&mut wire, "ORDERS", "");
    consumer(&mut wire, "ORDERS", "worker", r#","metadata":{"dead_letter_subject":"dead"}"#);
    let (code, lines) = checked(&config(store.path(), "max_file_store: 1000TB", ""));
    assert_eq!(code, Some(0), "{lines:#?}");
    expect(
        &lines,
        &[
            ("store", "streams: 1, consumers: 1"),
            ("differs", "acknowledged after it is synced"),
            ("unwise", "the system may empty"),
            ("unwise", "MiB free"),
            ("way back", "`dead_letter_subject` of $G > ORDERS > worker"),
            ("way back", "js_tar_backups"),
        ],
    );
    // Only Linux shows which process uses a directory.
    if !support::is_portable() {
        expect(&lines, &[("unwise", &format!("process {} uses", server.pid()))]);
    }
    create(&mut wire, "LATER", "");
    drop(server);
    let (_, lines) = checked(&config(store.path(), "sync_interval: always", ""));
    assert_eq!(line(&lines, "unwise", " uses "), None);
    assert_eq!(line(&lines, "differs", ""), None);
}

#[test]
fn the_check_says_that_gets_need_a_quorum_unless_reads_are_eventual() {
    let store = tempfile::tempdir().expect("a directory");
    write_stream(store.path(), "PAIR", r#","num_replicas":2"#);
    write_stream(store.path(), "TRIO", r#","num_replicas":3"#);
    let eventual = r#","num_replicas":2,"metadata":{"read_consistency":"eventual"}"#;
    write_stream(store.path(), "CACHE", eventual);
    let rest = "server_name: a\ncluster { name: C, port: -1, routes: [\"nats://127.0.0.1:1\"] }\n\
                accounts { A { jetstream: on } }";

    let (_, lines) = checked(&config(store.path(), "", rest));
    expect(&lines, &[("differs", "a get needs a quorum"), ("may break", "eventual` (A > PAIR)")]);
    let (_, lines) = checked(&config(store.path(), "read_consistency: eventual", rest));
    assert_eq!([line(&lines, "differs", "quorum"), line(&lines, "may break", "gets")], [None; 2]);
}

#[test]
fn the_check_warns_of_acks_before_fsync_only_for_a_positive_sync_interval() {
    let store = tempfile::tempdir().expect("a directory");
    let cluster = "server_name: a\ncluster { name: C, port: -1, routes: [\"nats://127.0.0.1:1\"] }";
    for (interval, is_early) in [("\"2m\"", true), ("\"0s\"", false), ("always", false)] {
        let (_, lines) =
            checked(&config(store.path(), &format!("sync_interval: {interval}"), cluster));
        expect(&lines, &[("way back", "js_tar_backups")]);
        let said = line(&lines, "differs", "acknowledged before they are synced");
        assert_eq!(said.is_some(), is_early, "{interval}: {lines:#?}");
    }
}

#[test]
fn the_cluster_flag_keeps_the_login_of_routes_and_the_check_reports_that() {
    let warning = "--cluster keeps the login";
    let with_login = "cluster { name: C, authorization { user: route, password: secret } }";
    let plain_url = "nats://127.0.0.1:-1";
    for (text, url, is_reported) in [
        (with_login, plain_url, true),
        (with_login, "nats://route:secret@127.0.0.1:-1", false),
        ("cluster { name: C }", plain_url, false),
    ] {
        let (code, output) =
            Server::launch(Some(text), &["--migrate", "--cluster", url]).wait_for_exit();
        assert_eq!(code, Some(0), "{output}");
        assert_eq!(output.contains(&format!("may break: {warning}")), is_reported, "{output}");
    }

    let server = Server::start_with(with_login, &["--cluster", plain_url, "-m", "-1"]);
    let port = server.monitor("/varz")["cluster"]["cluster_port"].to_string();
    let route = |login: &str| {
        format!("cluster {{ name: C, port: -1, routes: [\"nats://{login}127.0.0.1:{port}\"] }}")
    };
    Server::start(&route("")).wait_for_log("Authorization Violation");
    let _peer = Server::start(&route("route:secret@"));
    support::wait_until("a route", || (server.monitor("/varz")["remotes"] == 1).then_some(()));
}

#[test]
fn unreadable_or_unsupported_streams_are_reported_as_problems() {
    let store = tempfile::tempdir().expect("a directory");
    let write = |path: &str, text: &str| {
        let path = store.path().join("jetstream").join(path);
        fs::create_dir_all(path.parent().expect("a parent")).expect("made");
        fs::write(path, text).expect("written");
    };
    let stream = |name, rest| write_stream(store.path(), name, rest);
    stream("NEW", r#","metadata":{"_nats.req.level":"99"}"#);
    stream("CUT", r#","subjects":"#);
    stream("THREE", r#","num_replicas":3,"discard_new_per_subject":true"#);
    stream("SECRET", "");
    write("A/streams/SECRET/meta.key", "key");
    write("A/streams/.DELETED/meta.inf", "");
    write(".journal/1", "entries");
    // Unlike file permissions, a symbolic link loop also stops root.
    std::os::unix::fs::symlink("B", store.path().join("jetstream/B")).expect("linked");
    let (code, lines) = checked(&config(store.path(), "", ""));
    assert_eq!(code, Some(1), "{lines:#?}");
    expect(
        &lines,
        &[
            ("store", "streams: 4,"),
            ("problem", "jetstream/B cannot be read"),
            ("problem", "A > NEW needs a newer server"),
            ("problem", "meta.inf of A > CUT cannot be read"),
            ("problem", "A > SECRET cannot be read: stream metafile is encrypted"),
            ("way back", "A > THREE with several replicas"),
            ("way back", "oldest messages of each subject of A > THREE"),
            ("way back", "read the journal"),
        ],
    );
}

#[test]
fn findings_about_settings_include_their_position_in_the_config_file() {
    let authority = Authority::new();
    let expired = authority.issue(|params| params.not_after = rcgen::date_time_ymd(2020, 1, 1));
    let (cert, key) = authority.write("old", &expired);
    let (code, lines) = checked(&format!(
        "log_format: json\n\
         authorization {{ users: [{{ user: a, password: 1234, connection_types: [HTTP] }}] }}\n\
         max_connections: 2000000000\n\
         tls {{ cert_file: {cert:?}, key_file: {key:?}, \
                cipher_suites: [TLS_ECDHE_ECDSA_WITH_AES_128_GCM_SHA256, TLS_ECDHE_RSA_WITH_AES_128_CBC_SHA] }}"
    ));
    assert_eq!(code, Some(0), "{lines:#?}");
    expect(&lines, &[("way back", "connection type `HTTP`")]);
    for (kind, text, place) in [
        ("way back", "`log_format`", "server.conf:1:"),
        ("way back", "without quotes", "server.conf:2:"),
        ("unwise", "plain text", "server.conf:2:"),
        ("unwise", "allow at least 2000000000", "server.conf:3:"),
        ("unwise", "has expired", "server.conf:4:"),
        ("differs", "AES_128_CBC_SHA is not supported", "server.conf:4:"),
    ] {
        let found = line(&lines, kind, text);
        assert!(found.is_some_and(|line| line.contains(place)), "{text} at {place} in {lines:#?}");
    }
    let (code, lines) = checked(&format!("tls {{ {} }}", authority.server_config()));
    assert_eq!((code, line(&lines, "unwise", "certificate")), (Some(0), None));
}

#[test]
fn ocsp_stapling_on_routes_is_reported_as_incompatible_with_go_servers() {
    let authority = Authority::new();
    let tls = format!("tls {{ {}, {} }}", authority.server_config(), authority.ca_config());
    for (mode, is_problem) in [("always", true), ("must", false)] {
        let config = format!("ocsp {{ mode: {mode} }}\ncluster {{ name: C, port: -1, {tls} }}");
        let (code, lines) = checked(&config);
        assert_eq!(line(&lines, "problem", "no OCSP staple").is_some(), is_problem, "{lines:#?}");
        assert_eq!(code, Some(i32::from(is_problem)));
    }
}

#[test]
fn a_configuration_that_startup_refuses_fails_this_check_too() {
    let (code, lines) = checked("max_payload: 9000\nmax_pending: 8000");
    assert_eq!(code, Some(1));
    assert!(line(&lines, "", "cannot be higher than max_pending").is_some(), "{lines:#?}");
}

#[test]
fn the_recover_flag_refuses_a_store_in_use_and_lists_damaged_raft_logs() {
    let store = tempfile::tempdir().expect("a directory");
    let config = config(store.path(), "", "");
    let recover = |status, text: &str| {
        let (code, output) = Server::launch(Some(&config), &["--recover"]).wait_for_exit();
        assert!(code == Some(status) && output.contains(text), "{code:?}: {output}");
    };
    recover(1, "No such file");
    let server = start(store.path(), "", "");
    recover(1, "is in use");
    drop(server);
    recover(0, "is ready for a Go server");
    for file in [".snap-staging/journal/1", "$SYS/_js_/S-R3F-group/meta.inf"] {
        let path = store.path().join("jetstream").join(file);
        fs::create_dir_all(path.parent().expect("a parent")).expect("made");
        fs::write(path, "garbage".repeat(10)).expect("written");
    }
    expect(&checked(&config).1, &[("way back", "`--recover`")]);
    for _ in 0..2 {
        recover(1, "logs S-R3F-group may lack confirmed entries");
    }
}

#[test]
fn messages_held_by_max_ack_pending_per_subject_are_reported_if_go_would_skip_them() {
    for (max_deliver, skips) in [(1, true), (2, false)] {
        let store = tempfile::tempdir().expect("a directory");
        let server = start(store.path(), "", "");
        let mut wire = client(&server, "");
        create(&mut wire, "S", r#","subjects":["k.*"]"#);
        let order = r#""metadata":{"max_ack_pending_per_subject":"1"}"#;
        consumer(&mut wire, "S", "c", &format!(r#","max_deliver":{max_deliver},{order}"#));
        for subject in ["k.a", "k.a", "k.b"] {
            request(&mut wire, subject, subject);
        }
        // Wait for a confirmed ack, which syncs the consumer's state. That state includes the
        // second message on `k.a`, which the consumer holds back.
        let (_, ack) = fetch(&mut wire, "S.c").pop().expect("a delivery");
        request(&mut wire, &ack, "+ACK");
        drop(server);

        let config = config(store.path(), "", "");
        let text = "the held messages of $G > S > c";
        assert_eq!(line(&checked(&config).1, "way back", text).is_some(), skips);
        let (code, output) = Server::launch(Some(&config), &["--recover"]).wait_for_exit();
        assert_eq!((code, output.contains(text)), (Some(i32::from(skips)), skips), "{output}");
    }
}

#[test]
fn requested_redeliveries_are_reported_until_they_are_acknowledged() {
    let store = tempfile::tempdir().expect("a directory");
    let server = start(store.path(), "", "");
    let mut wire = client(&server, "");
    create(&mut wire, "S", "");
    consumer(&mut wire, "S", "c", "");
    request(&mut wire, "S", "an order");
    let config = config(store.path(), "", "");
    let text = "the requested redeliveries of $G > S > c (unacknowledged: 1)";
    for _ in 0..2 {
        let (_, ack) = fetch(&mut wire, "S.c").pop().expect("a delivery");
        request(&mut wire, &ack, "+ACK");
        assert_eq!(line(&checked(&config).1, "way back", text), None);

        request(&mut wire, "$JS.API.CONSUMER.REDELIVER.S.c", r#"{"seqs":[1]}"#);
        expect(&checked(&config).1, &[("way back", text)]);
    }
}

#[test]
fn the_certificate_of_the_http_gateway_is_checked() {
    let authority = Authority::new();
    let expired = authority.issue(|params| params.not_after = rcgen::date_time_ymd(2020, 1, 1));
    let (cert, key) = authority.write("old", &expired);
    let tls = format!("tls {{ cert_file: {cert:?}, key_file: {key:?} }}");
    let (_, lines) = checked(&format!("http_gateway {{ port: 8080, {tls} }}"));
    expect(&lines, &[("unwise", "has expired")]);
}

/// Asserts that the `may break` lines are exactly these, each given by two parts of its text.
#[track_caller]
fn expect_breaking(config: &str, expected: &[(&str, &str)]) {
    let (code, lines) = checked(config);
    assert_eq!(code, Some(0), "{lines:#?}");
    for (difference, who) in expected {
        let found = line(&lines, "may break", difference);
        assert!(found.is_some_and(|line| line.contains(who)), "{difference} {who} in {lines:#?}");
    }
    let count = lines.iter().filter(|line| line.starts_with("may break")).count();
    assert_eq!(count, expected.len(), "{lines:#?}");
}

#[test]
#[ignore = "long"]
fn certificates_are_verified_against_the_names_of_routes_and_gateways() {
    let authority = Authority::new();
    let name = rcgen::SanType::DnsName("*.nats-headless".try_into().unwrap());
    let pair = authority.issue(|params| params.subject_alt_names = vec![name]);
    let (cert, key) = authority.write("wildcard", &pair);
    let wildcard = format!("cert_file: {cert:?}, key_file: {key:?}");
    let ca = authority.ca_config();
    let cluster = |files: &str, host: &str, rest: &str| {
        format!(
            "cluster {{ name: C, port: -1, tls {{ {files}, {ca} }}, routes: [\"tls://{host}:1\"], {rest} }}"
        )
    };
    let short = "nats-0.nats-headless";
    let long = "nats-0.nats-headless.default.svc";
    let advertise = format!("advertise: \"{long}\"");
    let mismatch = format!("valid for *.nats-headless, not {long}");
    expect_breaking(&cluster(&wildcard, short, "advertise: \"10.0.0.1:1\""), &[]);
    expect_breaking(&cluster(&wildcard, long, ""), &[("routes to", &mismatch)]);
    expect_breaking(&cluster(&wildcard, short, &advertise), &[("routes to", &mismatch)]);
    let for_servers = cluster(&authority.server_config(), "localhost", "");
    expect_breaking(&for_servers, &[("routes from", "incompatible key usage")]);

    let gateway = |name: &str| {
        let remote = format!("{{ name: {name}, url: \"tls://{long}:1\" }}");
        format!("gateway {{ name: C, port: -1, tls {{ {wildcard}, {ca} }}, gateways: [{remote}] }}")
    };
    expect_breaking(&gateway("C"), &[("gateways to", &mismatch)]);
    expect_breaking(&gateway("OTHER"), &[]);

    let old = concat!(env!("CARGO_MANIFEST_DIR"), "/src/base/tls/short_rsa.pem");
    let remote =
        format!("leafnodes {{ remotes: [{{ url: \"tls://hub\", tls {{ ca_file: {old:?} }} }}] }}");
    expect_breaking(&remote, &[("1024 bits", "CN=old device")]);
}

#[test]
fn permissions_that_are_stricter_than_on_a_go_server_are_reported() {
    let users = r#"authorization { users: [
        { user: narrow, password: p, permissions: { subscribe: ["a.*", "$MQTT.>"] } }
        { user: wide, password: p, permissions: { subscribe: ["a.*", ">"], publish: { deny: "$KV.>" } } }
        { user: queue, password: p, permissions: { subscribe: ["jobs q", "$MQTT.>"] } }
        { user: denied, password: p, permissions: { publish: { deny: "$KV.secrets.>" } } }
        { user: raft, password: p, permissions: { publish: ["$NRG.R.*"] } }
        { user: app, password: p, permissions: { publish: "a" }, allowed_connection_types: [STANDARD] }
    ] }"#;
    let narrow = ("ends in `*`", "(a.* of user narrow)");
    expect_breaking(users, &[narrow]);

    let store = tempfile::tempdir().expect("a directory");
    let hub = format!("server_name: hub\nleafnodes {{ port: -1 }}\nmqtt {{ port: -1 }}\n{users}");
    expect_breaking(
        &config(store.path(), "", &hub),
        &[
            narrow,
            ("other groups", "(user queue)"),
            ("hub's domain", "(user denied)"),
            ("`$NRG.R.>`", "(user raft)"),
            ("`$MQTT.` subjects", "(user raft)"),
            ("no wildcards", "(MQTT clients)"),
        ],
    );
    let routes = r#"cluster { name: C, port: -1, permissions { import: "$NRG.*.*" } }"#;
    expect_breaking(routes, &[("`$NRG.R.>`", "(routes)")]);
}

#[test]
fn denials_and_exports_that_a_go_server_lets_users_bypass_are_reported() {
    let accounts = r#"accounts {
      A { users: [
        { user: keys, password: p, permissions: { publish: { deny: "$JS.API.DIRECT.GET.KV_B.$KV.B.k" } } }
        { user: level, password: p, permissions: { publish: "$JS.API.CONSUMER.CREATE.S.*.a.*" } }
        { user: calls, password: p, permissions: { publish: "$JS.API.*.*.KV_B.*.*.*.*" } }
        { user: whole, password: p, permissions: { publish: { deny: "$JS.API.DIRECT.GET.KV_B.>" } } }
        { user: service, password: p, permissions: { allow_responses: true } } ]
        exports: [{ service: "$JS.API.CONSUMER.>" }, { stream: "copy.>" }] }
      ADMINISTERED { exports: [{ service: "$JS.API.>" }, { stream: "copy.>" }] } }"#;
    expect_breaking(
        accounts,
        &[
            ("a filter with wildcards", "(user calls, user keys, user level)"),
            ("own request", "(user service)"),
            ("an importer's push consumer", "(account A)"),
        ],
    );
}

#[test]
fn a_remote_that_keeps_wills_from_its_hub_is_reported() {
    let config = r#"server_name: edge
      mqtt { listen: "127.0.0.1:-1", js_domain: hub }
      leafnodes { remotes: [{ url: "nats://127.0.0.1:1", deny_exports: "$MQTT.qos2.>" }] }"#;
    let of_any_port = ("no wildcards in topic filters", "(MQTT clients)");
    expect_breaking(config, &[("a device with a will", "(leafnodes.remotes)"), of_any_port]);
}

#[test]
fn jwts_in_the_resolver_and_in_credentials_are_checked() {
    let realm = Realm::new();
    let [exporter, mut tenant] = ["A", "B"].map(Tenant::new);
    let share = ExportKind::Stream;
    let mut activation = ActivationClaims { subject: "a.*".into(), share, ..Default::default() };
    activation.base.subject = tenant.id();
    let token = activation.encode(&exporter.key, now()).expect("an activation");
    let import =
        Import { account: exporter.id(), subject: "a.>".into(), token, share, ..Import::default() };
    tenant.claims.account.imports.push(import);
    tenant.claims.account.authorization.auth_users = vec![tenant.user().id()];
    tenant.claims.account.default_permissions.subscribe.allow =
        Some(vec![format!("a {}", "q".repeat(20_000))]);

    let dir = tempfile::tempdir().expect("a directory");
    fs::write(dir.path().join(tenant.id() + ".jwt"), realm.token(&tenant)).expect("written");
    fs::write(dir.path().join(exporter.id() + ".jwt"), "garbage").expect("written");
    let resolver = format!("resolver {{ type: full, dir: {:?} }}", dir.path());
    expect_breaking(
        &format!("{}{}{resolver}", realm.head(), realm.preload(&[&realm.system])),
        &[
            ("its activation covers", &tenant.id()),
            ("auth callout", &tenant.id()),
            ("exceeds a fixed limit", &tenant.id()),
            ("cannot be checked", &exporter.id()),
        ],
    );

    let user = tenant.user_with(|claims| {
        claims.user.permissions.publish.deny = Some(vec!["$KV.secrets.>".into()])
    });
    let block = |title, text| format!("-----BEGIN {title}-----\n{text}\n------END {title}------\n");
    let file = dir.path().join("leaf.creds");
    let seed = user.key.seed().expect("a seed");
    fs::write(&file, block("NATS USER JWT", &user.jwt) + &block("USER NKEY SEED", &seed))
        .expect("written");
    let leaf =
        format!("leafnodes {{ remotes: [{{ url: \"nats://hub\", credentials: {file:?} }}] }}");
    expect_breaking(&leaf, &[("hub's domain", "leaf.creds")]);
}

#[test]
fn streams_and_imports_that_behave_differently_than_on_a_go_server_are_reported() {
    let store = tempfile::tempdir().expect("a directory");
    let accounts = r#"no_auth_user: a, accounts {
        A { jetstream: on, users: [{ user: a, password: p }], exports: [{ stream: "out.>" }, { service: "in.>" }] }
        B { exports: [{ stream: ">" }], imports: [
            { stream: { account: A, subject: "out.>" } }, { service: { account: A, subject: "in.>" } }] }
        ALL { imports: [{ stream: { account: B, subject: ">" } }] }
        PREFIXED { imports: [{ stream: { account: B, subject: ">" }, prefix: b }] }
    }"#;
    let server = start(store.path(), "", accounts);
    let mut wire = client(&server, "");
    create(
        &mut wire,
        "S",
        r#","subjects":["in.all"],"allow_rollup_hdrs":true,"allow_direct":true"#,
    );
    create(&mut wire, "PART", r#","subjects":["in.part","own"],"allow_rollup_hdrs":true"#);
    consumer(&mut wire, "S", "far", r#","deliver_subject":"out.s""#);
    consumer(&mut wire, "S", "near", r#","deliver_subject":"here""#);
    drop(server);

    // Write these streams directly to the store, because only a Go server would create some of
    // them.
    let tags = format!(r#""placement":{{"tags":{:?}}}"#, vec!["tag"; 1_001]);
    for (name, rest) in [
        ("TAGS", tags.as_str()),
        ("EVENTS", r#""republish":{"src":">","dest":"$JS.EVENT.>"}"#),
        ("TIMER", r#""retention":"interest","allow_msg_schedules":true"#),
        ("SEALED", r#""sealed":true,"allow_msg_ttl":true"#),
        ("LATE", r#""mirror_direct":true,"mirror":{"name":"S","opt_start_seq":9}"#),
        ("WHOLE", r#""mirror_direct":true,"mirror":{"name":"S"}"#),
    ] {
        write_stream(store.path(), name, &format!(",{rest}"));
    }
    expect_breaking(
        &config(store.path(), "", accounts),
        &[
            ("stream import of `>`", "(account ALL)"),
            ("rollups and schedules", "(A > PART)"),
            ("without its subject", "(A > S > far)"),
            ("exceeds a fixed limit", "(A > TAGS)"),
            ("reserved subject", "(A > EVENTS)"),
            ("refuses a schedule", "(A > TIMER)"),
            ("past their TTL", "(A > SEALED)"),
            ("direct gets", "(A > LATE)"),
        ],
    );
    let (_, lines) = checked(&config(store.path(), "", accounts));
    expect(&lines, &[("differs", "A > WHOLE: a mirror answers no direct gets")]);
}

#[test]
fn both_checks_report_a_value_that_a_go_server_reads_differently() {
    let config = "ping_interval: 2m\nmax_payload: 0.5MB";
    let (code, lines) = checked(config);
    assert_eq!(code, Some(0), "{lines:#?}");
    expect(&lines, &[("way back", "2m is 2m0s here"), ("way back", "\"0.5MB\"; write 524288")]);

    let (code, output) = Server::launch(Some(config), &["-t"]).wait_for_exit();
    assert!(code == Some(0) && output.contains("the number 2000000 to a Go server"), "{output}");
}

#[test]
fn streams_of_an_account_that_was_named_with_a_byte_order_mark_are_not_left_behind() {
    let store = tempfile::tempdir().expect("a directory");
    fs::create_dir_all(store.path().join("jetstream/\u{feff}A/streams/ORDERS")).expect("made");
    let named =
        |name| config(store.path(), "", &format!("accounts {{ {name} {{ jetstream: on }} }}"));
    for arguments in [&["-t"][..], &[]] {
        let (code, output) = Server::launch(Some(&named("A")), arguments).wait_for_exit();
        assert!(code == Some(1) && output.contains(r#"write the name as "\ufeffA""#), "{output}");
    }
    let (code, output) = Server::launch(Some(&named(r#""\ufeffA""#)), &["-t"]).wait_for_exit();
    assert_eq!(code, Some(0), "{output}");
}

#[test]
fn a_stored_transform_is_applied_or_reported() {
    let store = tempfile::tempdir().expect("a directory");
    let stream = |subject: &str, function: &str| {
        format!(
            r#","subjects":["{subject}.*"],"storage":"file","retention":"limits","num_replicas":1,"subject_transform":{{"src":"{subject}.*","dest":"to.{{{{{function}(1,2)}}}}"}}"#
        )
    };
    write_stream(store.path(), "LEFT", &stream("a", "left"));
    write_stream(store.path(), "OTHER", &stream("b", "other"));
    let accounts = "accounts { A { jetstream: on, users: [{ user: a, password: p }] } }";
    let problem = "A > OTHER";
    expect(&checked(&config(store.path(), "", accounts)).1, &[("problem", problem)]);

    let server = start(store.path(), "", accounts);
    assert!(server.wait_for_log("is ignored: invalid mapping destination").contains(problem));
    let mut client = support::harness::Client::connect(server.address(), "a");
    let mut updated = client.api_ok("STREAM.INFO.LEFT", serde_json::json!({}))["config"].clone();
    updated["description"] = "updated".into();
    client.api_ok("STREAM.UPDATE.LEFT", updated);
    client.publish("a.1234", "");
    let stored = client.api_ok("STREAM.MSG.GET.LEFT", serde_json::json!({ "seq": 1 }));
    assert_eq!(stored["message"]["subject"], "to.12");
}
