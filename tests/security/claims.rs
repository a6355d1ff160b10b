//! The effects of account claims on users, over the claims' lifecycle.

use nats_base::jwt::account::WeightedMapping;
use nats_base::jwt::import_export::{Export, Import};
use nats_base::jwt::{ActivationClaims, ExportKind, UserClaims};
use nkeys::KeyPair;
use support::realm::{Credentials, Realm, Tenant, now};
use support::{Server, Wire, wait_until};

fn import(of: &Tenant, subject: &str, share: ExportKind) -> Import {
    Import { account: of.id(), subject: subject.to_owned(), share, ..Import::default() }
}

fn export(subject: &str, share: ExportKind) -> Export {
    Export { subject: subject.to_owned(), share, ..Export::default() }
}

/// Returns an activation for `importer`, signed by `key`.
fn activation(
    importer: &Tenant,
    subject: &str,
    share: ExportKind,
    key: &KeyPair,
    edit: impl FnOnce(&mut ActivationClaims),
) -> String {
    let mut claims =
        ActivationClaims { subject: subject.to_owned(), share, ..ActivationClaims::default() };
    claims.base.subject = importer.id();
    edit(&mut claims);
    claims.encode(key, now()).expect("claims")
}

/// Publishes on `from`, and returns the messages that `to` received.
fn passes(from: &mut Wire, to: &mut Wire, publish: &str) -> Vec<String> {
    from.send(format!("PUB {publish} 2\r\nhi\r\n"));
    from.sync();
    to.sync()
}

#[test]
fn an_activation_is_valid_only_for_its_account_and_subject() {
    let realm = Realm::new();
    let (mut a, other) = (Tenant::new("A"), Tenant::new("other"));
    a.claims.account.exports = ["events.>", "foo"]
        .map(|s| Export { token_required: true, ..export(s, ExportKind::Stream) })
        .to_vec();
    // Activations issued for another account, for another subject, and for a subject that is not
    // exported.
    for (misuse, subject) in [(true, "events.>"), (false, "foo"), (false, "nothing")] {
        let mut b = Tenant::new("B");
        let whom = if misuse { &other } else { &b };
        let token = activation(whom, subject, ExportKind::Stream, &a.key, |_| {});
        b.claims.account.imports =
            vec![Import { token, ..import(&a, "events.>", ExportKind::Stream) }];
        let server = realm.server(&[&a, &b]);
        b.user().refused(&server);
        a.user().accepted(&server);
    }
}

#[test]
fn activations_of_a_signing_key_are_valid_as_long_as_the_key_is() {
    let realm = Realm::new();
    let (mut a, mut b) = (Tenant::new("A"), Tenant::new("B"));
    let signer = KeyPair::new_account();
    a.claims.account.signing_keys.insert(signer.public_key(), None);
    a.claims.account.exports = vec![
        Export { token_required: true, ..export("ask", ExportKind::Service) },
        Export { token_required: true, ..export("news", ExportKind::Stream) },
    ];
    let token = |subject: &str, share: ExportKind| {
        activation(&b, subject, share, &signer, |claims| claims.issuer_account = a.id())
    };
    let (ask, news) = (token("ask", ExportKind::Service), token("news", ExportKind::Stream));
    b.claims.account.imports = vec![
        Import { token: ask, ..import(&a, "ask", ExportKind::Service) },
        Import { token: news, ..import(&a, "news", ExportKind::Stream) },
    ];
    let server = realm.server(&[&a, &b]);
    let (mut importer, mut exporter) = (b.user().accepted(&server), a.user().accepted(&server));
    exporter.send("SUB ask 1\r\n");
    exporter.expect_nothing();
    importer.send("SUB news 1\r\n");
    importer.expect_nothing();
    assert_eq!(passes(&mut exporter, &mut importer, "news"), ["MSG news 1 2", "hi"]);
    assert!(passes(&mut importer, &mut exporter, "ask")[0].starts_with("HMSG ask 1 "));
    a.claims.account.signing_keys.clear();
    realm.admin(&server).push(&realm, &a);
    wait_until("the stream is gone", || {
        passes(&mut exporter, &mut importer, "news").is_empty().then_some(())
    });
    assert!(passes(&mut importer, &mut exporter, "ask").is_empty());
}

#[test]
fn an_activation_whose_issuer_is_not_the_exporter_makes_the_account_invalid() {
    let realm = Realm::new();
    let (mut a, mut b) = (Tenant::new("A"), Tenant::new("B"));
    let signer = KeyPair::new_account();
    a.claims.account.signing_keys.insert(signer.public_key(), None);
    a.claims.account.exports =
        vec![Export { token_required: true, ..export("news", ExportKind::Stream) }];
    let own = b.id();
    let token =
        activation(&b, "news", ExportKind::Stream, &signer, |claims| claims.issuer_account = own);
    b.claims.account.imports = vec![Import { token, ..import(&a, "news", ExportKind::Stream) }];
    let server = realm.server(&[&a, &b]);
    b.user().refused(&server);
}

#[test]
fn users_of_an_unscoped_signing_key_are_valid_while_the_account_lists_the_key() {
    let realm = Realm::new();
    let mut a = Tenant::new("A");
    let server = realm.server(&[&a]);
    let signer = KeyPair::new_account();
    let by_signer = || {
        let key = KeyPair::new_user();
        let mut claims = UserClaims::new(&key.public_key());
        claims.issuer_account = a.id();
        let jwt = claims.encode(&signer, now()).expect("claims");
        Credentials { key, jwt }
    };
    let (early, late) = (by_signer(), by_signer());
    early.refused(&server);
    let own = a.user();
    let mut stays = own.accepted(&server);
    let mut admin = realm.admin(&server);
    a.claims.account.signing_keys.insert(signer.public_key(), None);
    admin.push(&realm, &a);
    let mut wire = late.accepted(&server);
    a.claims.account.signing_keys.clear();
    admin.push(&realm, &a);
    // The connection is closed without an error message.
    wire.expect_close();
    stays.expect_nothing();
}

#[test]
fn an_export_with_an_account_token_position_admits_only_the_named_account() {
    let realm = Realm::new();
    let (mut a, mut b, mut c) = (Tenant::new("A"), Tenant::new("B"), Tenant::new("C"));
    let exports = |position| {
        [("ask.*", ExportKind::Service), ("news.*", ExportKind::Stream)]
            .map(|(s, share)| Export { account_token_position: position, ..export(s, share) })
            .to_vec()
    };
    a.claims.account.exports = exports(2);
    for tenant in [&mut b, &mut c] {
        // Both accounts import the subject that belongs to B.
        tenant.claims.account.imports = Vec::new();
    }
    let (ask, news) = (format!("ask.{}", b.id()), format!("news.{}", b.id()));
    for tenant in [&mut b, &mut c] {
        tenant.claims.account.imports =
            vec![import(&a, &ask, ExportKind::Service), import(&a, &news, ExportKind::Stream)];
    }
    let server = realm.server(&[&a, &b, &c]);
    let mut exporter = a.user().accepted(&server);
    exporter.send("SUB ask.* 1\r\n");
    exporter.expect_nothing();
    let (mut right, mut wrong) = (b.user().accepted(&server), c.user().accepted(&server));
    for wire in [&mut right, &mut wrong] {
        wire.send(format!("SUB {news} 1\r\n"));
        wire.expect_nothing();
    }
    assert!(passes(&mut right, &mut exporter, &ask)[0].starts_with("HMSG ask."));
    assert!(passes(&mut wrong, &mut exporter, &ask).is_empty());
    assert!(!passes(&mut exporter, &mut right, &news).is_empty());
    wrong.expect_nothing();
    // Without the token position the export is public; with the position restored it is private
    // again.
    let mut admin = realm.admin(&server);
    a.claims.account.exports = exports(0);
    admin.push(&realm, &a);
    wait_until("open to all", || {
        (!passes(&mut exporter, &mut wrong, &news).is_empty()).then_some(())
    });
    assert!(!passes(&mut wrong, &mut exporter, &ask).is_empty());
    a.claims.account.exports = exports(2);
    admin.push(&realm, &a);
    wait_until("closed again", || {
        passes(&mut exporter, &mut wrong, &news).is_empty().then_some(())
    });
    assert!(passes(&mut wrong, &mut exporter, &ask).is_empty());
}

#[test]
fn imports_map_wildcards_as_specified_in_the_claims() {
    let realm = Realm::new();
    // The cases are the old form of an import, the new form, and a form that changes the order.
    // Each has its local and remote subjects.
    for (old, ask, requested, news, delivered) in [
        (true, "my.1.2.bar", "ask.1.in.2.bar", "prefix", "prefix.news.1.in.2.bar"),
        (false, "my.1.2.bar", "ask.1.in.2.bar", "got.*.*.>", "got.1.2.bar"),
        (false, "my.1.2.bar", "ask.2.in.1.bar", "got.$2.$1.>", "got.2.1.bar"),
    ] {
        let (mut a, mut b) = (Tenant::new("A"), Tenant::new("B"));
        a.claims.account.exports = vec![
            export("ask.*.in.*.>", ExportKind::Service),
            export("news.*.in.*.>", ExportKind::Stream),
        ];
        let mut service = import(&a, "ask.*.in.*.>", ExportKind::Service);
        let mut stream = import(&a, "news.*.in.*.>", ExportKind::Stream);
        if old {
            service.to = std::mem::replace(&mut service.subject, "my.*.*.>".to_owned());
            stream.to = news.to_owned();
        } else {
            let turned = requested.starts_with("ask.2");
            let local = if turned { "my.$2.$1.>" } else { "my.*.*.>" };
            service.local_subject = local.to_owned();
            stream.local_subject = news.to_owned();
        }
        b.claims.account.imports = vec![service, stream];
        let server = realm.server(&[&a, &b]);
        let (mut exporter, mut importer) = (a.user().accepted(&server), b.user().accepted(&server));
        exporter.send(format!("SUB {requested} 1\r\n"));
        exporter.expect_nothing();
        let got = passes(&mut importer, &mut exporter, ask);
        assert!(got[0].starts_with(&format!("HMSG {requested} 1 ")), "{got:?}");
        importer.send(format!("SUB {delivered} 2\r\n"));
        importer.expect_nothing();
        let got = passes(&mut exporter, &mut importer, "news.1.in.2.bar");
        assert_eq!(got, [format!("MSG {delivered} 2 2"), "hi".to_owned()]);
    }
}

#[test]
fn accounts_that_import_from_each_other_are_loaded_together() {
    let realm = Realm::new();
    let (mut a, mut b) = (Tenant::new("A"), Tenant::new("B"));
    a.claims.account.exports = vec![export("of.a", ExportKind::Service)];
    b.claims.account.exports = vec![export("of.b", ExportKind::Service)];
    a.claims.account.imports = vec![import(&b, "of.b", ExportKind::Service)];
    b.claims.account.imports = vec![import(&a, "of.a", ExportKind::Service)];
    let server = realm.server(&[&a, &b]);
    let (mut one, mut two) = (a.user().accepted(&server), b.user().accepted(&server));
    for (wire, subject) in [(&mut one, "of.a"), (&mut two, "of.b")] {
        wire.send(format!("SUB {subject} 1\r\n"));
        wire.expect_nothing();
    }
    assert!(!passes(&mut one, &mut two, "of.b").is_empty());
    assert!(!passes(&mut two, &mut one, "of.a").is_empty());
}

#[test]
fn an_import_becomes_active_when_its_missing_exporter_is_loaded() {
    let realm = Realm::new();
    let (mut a, mut b) = (Tenant::new("A"), Tenant::new("B"));
    a.claims.account.exports = vec![export("news", ExportKind::Stream)];
    b.claims.account.imports = vec![import(&a, "news", ExportKind::Stream)];
    let server = Server::start(&format!(
        "{}resolver: {{ type: full, dir: \"./jwt\" }}\nhttp: \"127.0.0.1:-1\"\n{}",
        realm.head(),
        realm.preload(&[&realm.system, &b])
    ));
    let mut importer = b.user().accepted(&server);
    importer.send("SUB news 1\r\n");
    importer.expect_nothing();
    server.wait_for_log(&format!("Can't locate account [{}] for import of [news] stream", a.id()));
    let accountz = format!("/accountz?acc={}", b.id());
    assert_eq!(server.monitor(&accountz)["account_detail"]["complete"], false);
    realm.admin(&server).push(&realm, &a);
    // The push alone completes the importer. It must not need a login of the exporter, whose users
    // may all be on other servers.
    server.wait_for_monitor(&accountz, |it| it["account_detail"]["complete"] == true);
    let mut exporter = a.user().accepted(&server);
    wait_until("the import is made", || {
        (!passes(&mut exporter, &mut importer, "news").is_empty()).then_some(())
    });
}

#[test]
fn mappings_in_claims_can_be_added_and_removed() {
    let realm = Realm::new();
    let mut a = Tenant::new("A");
    let server = realm.server(&[&a]);
    let mut admin = realm.admin(&server);
    let mut wire = a.user().accepted(&server);
    wire.send("SUB bar1 1\r\nSUB bar2 2\r\n");
    wire.expect_nothing();
    let mut map = |a: &mut Tenant, source: &str, to: &str| {
        a.claims.account.mappings.clear();
        if !source.is_empty() {
            let to = WeightedMapping { subject: to.to_owned(), ..WeightedMapping::default() };
            a.claims.account.mappings.insert(source.to_owned(), vec![to]);
        }
        a.claims.base.name = format!("with {source}");
        admin.push(&realm, a);
    };
    let mut gets = |subject: &str| {
        wire.send(format!("PUB {subject} 0\r\n\r\n"));
        wire.sync().first().cloned().unwrap_or_default()
    };
    map(&mut a, "foo1", "bar1");
    assert_eq!(gets("foo1"), "MSG bar1 1 0");
    map(&mut a, "foo2", "bar2");
    assert_eq!((gets("foo1"), gets("foo2")), (String::new(), "MSG bar2 2 0".to_owned()));
    map(&mut a, "", "");
    assert_eq!(gets("foo2"), "");
    map(&mut a, "foo3", "{{nothing(1)}}");
    server.wait_for_log("Ignoring the mapping for \"foo3\" of account");
}

#[test]
fn lower_server_limits_override_the_limits_in_the_claims() {
    let realm = Realm::new();
    let mut a = Tenant::new("A");
    a.claims.account.limits.subs = 10;
    a.claims.account.limits.payload = 8;
    let server =
        Server::start(&format!("max_subscriptions: 2\nmax_payload: 4\n{}", realm.memory(&[&a])));
    let mut wire = a.user().accepted(&server);
    wire.send("SUB a 1\r\nSUB b 2\r\nSUB c 3\r\n");
    assert_eq!(wire.sync(), ["-ERR 'maximum subscriptions exceeded'"]);
    wire.send("PUB x 6\r\n");
    wire.expect_error("Maximum Payload Violation");
}

#[test]
fn the_log_names_the_account_of_a_user_refused_by_a_subscription_limit_of_zero() {
    let realm = Realm::new();
    let mut a = Tenant::new("A");
    a.claims.account.limits.subs = 0;
    let server = realm.server(&[&a]);
    let mut wire = a.user().login(&server);
    wire.expect_error("maximum subscriptions exceeded");
    let line = server.wait_for_log("maximum subscriptions exceeded");
    assert!(line.contains(&a.id()), "{line}");
}

/// An inactive import is not listed.
#[test]
fn account_info_omits_a_service_import_that_has_no_matching_export() {
    let realm = Realm::new();
    let (mut a, mut b) = (Tenant::new("A"), Tenant::new("B"));
    a.claims.account.exports = vec![export("open", ExportKind::Service)];
    b.claims.account.imports =
        vec![import(&a, "open", ExportKind::Service), import(&a, "closed", ExportKind::Service)];
    let server = realm.server(&[&a, &b]);
    b.user().accepted(&server);
    let info = realm.admin(&server).ask_json(&format!("$SYS.REQ.ACCOUNT.{}.INFO", b.id()), "");
    let imports = info["data"]["imports"].as_array().expect("imports").clone();
    let of_a: Vec<_> = imports.iter().filter(|import| import["account"] == a.id()).collect();
    assert_eq!(of_a.len(), 1, "{imports:?}");
    assert_eq!(of_a[0]["to"], "open");
}

#[test]
fn a_connection_above_a_lowered_subscription_limit_gets_an_error_and_is_closed() {
    let realm = Realm::new();
    let mut a = Tenant::new("A");
    a.claims.account.limits.subs = 10;
    let server = realm.server(&[&a]);
    let mut wire = a.user().accepted(&server);
    for n in 0..10 {
        wire.send(format!("SUB foo {n}\r\n"));
    }
    wire.expect_nothing();
    wire.send("SUB foo 22\r\n");
    assert_eq!(wire.sync(), ["-ERR 'maximum subscriptions exceeded'"]);
    a.claims.account.limits.subs = 5;
    realm.admin(&server).push(&realm, &a);
    wire.expect_error("maximum subscriptions exceeded");
    wire.expect_close();
}

#[test]
fn a_service_export_switches_between_public_and_activation_only() {
    let realm = Realm::new();
    let (mut a, mut b) = (Tenant::new("A"), Tenant::new("B"));
    a.claims.account.exports = vec![export("usage.*", ExportKind::Service)];
    b.claims.account.imports =
        vec![Import { to: "usage.B".to_owned(), ..import(&a, "usage", ExportKind::Service) }];
    let server = realm.server(&[&a, &b]);
    let (mut importer, mut exporter) = (b.user().accepted(&server), a.user().accepted(&server));
    exporter.send("SUB usage.* 1\r\n");
    exporter.expect_nothing();
    let mut admin = realm.admin(&server);
    let mut asks = || passes(&mut importer, &mut exporter, "usage").first().cloned();
    assert!(asks().is_some_and(|line| line.starts_with("HMSG usage.B 1 ")));
    a.claims.account.exports[0].token_required = true;
    admin.push(&realm, &a);
    assert_eq!(asks(), None);
    a.claims.account.exports[0].token_required = false;
    a.claims.base.name = "open".to_owned();
    admin.push(&realm, &a);
    assert!(asks().is_some());
}

#[test]
fn claims_pushed_with_headers_are_accepted() {
    let realm = Realm::new();
    let a = Tenant::new("A");
    let server = Server::start(&format!(
        "{}resolver: {{ type: full, dir: \"./jwt\", allow_delete: true }}\n{}",
        realm.head(),
        realm.preload(&[&realm.system])
    ));
    let mut admin = realm.admin(&server);
    let header = "NATS/1.0\r\nkey: value\r\n\r\n";
    let mut ask = |subject: &str, body: &str| {
        let (h, all) = (header.len(), header.len() + body.len());
        admin.wire.send(format!("HPUB {subject} answers.1 {h} {all}\r\n{header}{body}\r\n"));
        let response: serde_json::Value =
            serde_json::from_slice(&admin.wire.message().1).expect("JSON");
        response["data"]["message"].as_str().unwrap_or_else(|| panic!("{response}")).to_owned()
    };
    assert_eq!(ask("$SYS.REQ.CLAIMS.UPDATE", &realm.token(&a)), "jwt updated");
    let base = nats_base::jwt::Base {
        subject: realm.operator.public_key(),
        ..nats_base::jwt::Base::default()
    };
    let body = serde_json::json!({"accounts": [a.id()]});
    let token = nats_base::jwt::encode(&base, &body, &realm.operator, now()).expect("claims");
    assert_eq!(ask("$SYS.REQ.CLAIMS.DELETE", &token), "deleted 1 accounts");
}

#[test]
fn a_reload_applies_changed_resolver_preload_claims() {
    let realm = Realm::new();
    let mut a = Tenant::new("A");
    let server = realm.server(&[&a]);
    let user = a.user();
    let (mut stays, mut revoked) = (a.user().accepted(&server), user.accepted(&server));
    revoked.send("SUB foo 1\r\n");
    revoked.expect_nothing();
    a.claims.account.revocations.insert(user.id(), now());
    server.rewrite_config(&realm.memory(&[&a]));
    server.signal("HUP");
    // All changes are in effect when this line is logged.
    server.wait_for_log("Reloaded server configuration");
    stays.send("PUB foo 0\r\n\r\n");
    stays.expect_nothing();
    revoked.expect_error("User Authentication Revoked");
    revoked.expect_close();
    a.user().accepted(&server);
}

#[test]
fn a_reload_disconnects_users_of_an_account_removed_from_resolver_preload() {
    let realm = Realm::new();
    let (a, b) = (Tenant::new("A"), Tenant::new("B"));
    let server = realm.server(&[&a]);
    let mut wire = a.user().accepted(&server);
    server.rewrite_config(&realm.memory(&[&b]));
    server.signal("HUP");
    wire.expect_error("Authorization Violation");
    wire.expect_close();
    server.wait_for_log(&format!("Reloaded: deleting account [removed]: \"{}\"", a.id()));
    b.user().accepted(&server);
    a.user().refused(&server);
}

#[test]
fn limits_beyond_32_bits_act_as_unlimited() {
    let realm = Realm::new();
    let a = Tenant::new("A");
    let server = realm.server(&[&a]);
    let more = i64::from(i32::MAX) + 1;
    let mut wire = a
        .user_with(|claims| {
            claims.user.max_subscriptions = more;
            claims.user.max_payload = more;
        })
        .accepted(&server);
    wire.send("SUB foo 1\r\nPUB foo 5\r\nhello\r\n");
    assert_eq!(wire.sync(), ["MSG foo 1 5", "hello"]);
}

#[test]
fn an_account_can_query_system_services_only_about_itself() {
    let realm = Realm::new();
    let mut a = Tenant::new("A");
    let import_as = |subject: String, local: &str| Import {
        local_subject: local.to_owned(),
        ..import(&realm.system, &subject, ExportKind::Service)
    };
    a.claims.account.imports = vec![
        import_as(format!("$SYS.REQ.ACCOUNT.{}.CONNZ", realm.system.id()), "other"),
        import_as("$SYS.REQ.ACCOUNT.*.CONNZ".to_owned(), "any.*"),
        import_as(format!("$SYS.REQ.ACCOUNT.{}.CONNZ", a.id()), "own"),
    ];
    let server = realm.server(&[&a]);
    let mut wire = a.user().accepted(&server);
    wire.send("SUB inbox 1\r\n");
    wire.expect_nothing();
    let mut admin = realm.admin(&server);
    let mut asks = |subject: &str| {
        wire.send(format!("PUB {subject} inbox 0\r\n\r\n"));
        let (_, body) = wire.message();
        // Match the whole status line. A search for `503` could also find a time or size in the
        // reply.
        !body.starts_with(b"NATS/1.0 503") && !body.is_empty()
    };
    assert!(asks("own") && asks("$SYS.REQ.ACCOUNT.PING.CONNZ"));
    assert!(!asks("other") && !asks(&format!("any.{}", a.id())));
    // The same services remain reachable after the claims change.
    a.claims.base.name = "changed".to_owned();
    admin.push(&realm, &a);
    assert!(asks("$SYS.REQ.SERVER.PING.CONNZ") && !asks("other"));
}

#[test]
fn user_info_returns_the_users_account_permissions_and_expiry() {
    let realm = Realm::new();
    let a = Tenant::new("A");
    let server = realm.server(&[&a]);
    let user = a.user_with(|claims| {
        claims.base.name = "joe".to_owned();
        claims.base.expires = now() + 60;
        claims.user.permissions.publish.deny = Some(vec!["x".to_owned()]);
    });
    let mut wire = user.accepted(&server);
    wire.send("SUB inbox 1\r\nPUB $SYS.REQ.USER.INFO inbox 0\r\n\r\n");
    let response: serde_json::Value = serde_json::from_slice(&wire.message().1).expect("JSON");
    let data = &response["data"];
    assert_eq!(data["user"], user.id());
    assert_eq!((&data["account"], &data["account_name"]), (&a.id().into(), &"A".into()));
    assert_eq!(data["user_name"], "joe");
    assert_eq!(
        data["permissions"],
        serde_json::json!({"publish": {"deny": ["x"]}, "subscribe": {}})
    );
    let expires = data["expires"].as_i64().expect("a time") / 1_000_000_000;
    assert!((50..=60).contains(&expires), "{response}");
}
