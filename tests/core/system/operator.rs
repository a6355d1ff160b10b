//! The system account and monitoring of a server whose accounts have claims (operator mode).

use crate::system::PendingRequest;
use nats_base::jwt::account::Trace;
use nats_base::jwt::import_export::{Export, Import};
use nats_base::jwt::{ExportKind, UserClaims};
use nkeys::KeyPair;
use serde_json::{Value, json};
use support::realm::{Credentials, Realm, Tenant, now};
use support::{Server, Wire, connect_line, wait_until};

/// A server with monitoring that knows these accounts.
fn start(realm: &Realm, tenants: &[&Tenant]) -> Server {
    Server::start(&format!("http: \"127.0.0.1:-1\"\n{}", realm.memory(tenants)))
}

fn named(credentials: &Credentials, server: &Server) -> Wire {
    let mut wire = credentials.login(server);
    assert_eq!(wire.until_pong(), Vec::<String>::new());
    wire
}

fn service(subject: &str) -> Export {
    Export { subject: subject.to_owned(), share: ExportKind::Service, ..Export::default() }
}

fn stream(subject: &str) -> Export {
    Export { subject: subject.to_owned(), share: ExportKind::Stream, ..Export::default() }
}

fn import(of: &Tenant, export: &Export) -> Import {
    let (subject, share) = (export.subject.clone(), export.share);
    Import { account: of.id(), subject, share, ..Import::default() }
}

#[test]
fn claims_pushed_to_either_subject_change_the_limits_of_an_account() {
    for subject in ["$SYS.REQ.ACCOUNT.{}.CLAIMS.UPDATE", "$SYS.ACCOUNT.{}.CLAIMS.UPDATE"] {
        let realm = Realm::new();
        let mut a = Tenant::new("A");
        a.claims.account.limits.connections = 1;
        let server = start(&realm, &[&a]);
        let mut admin = realm.admin(&server);
        let _first = a.user().accepted(&server);
        let mut second = a.user().login(&server);
        second.expect_error("maximum account active connections exceeded");
        a.claims.account.limits.connections = 2;
        let response = admin.ask_json(&subject.replace("{}", &a.id()), &realm.token(&a));
        assert_eq!(response["data"]["message"], "jwt updated", "{subject}");
        a.user().accepted(&server);
    }
}

#[test]
fn claims_are_refused_by_a_server_without_operators() {
    let realm = Realm::new();
    let (known, unknown) = (Tenant::new("A"), Tenant::new("B"));
    let server = Server::start(&format!(
        "system_account: S\naccounts {{ S {{ users: [{{user: sys, password: x}}] }}, {} {{}} }}",
        known.id()
    ));
    let mut admin = PendingRequest::new(&server, "sys");
    for subject in ["$SYS.REQ.ACCOUNT.{}.CLAIMS.UPDATE", "$SYS.ACCOUNT.{}.CLAIMS.UPDATE"] {
        let mut ask = |of: &Tenant, body: &str| {
            let response = admin.ask(&subject.replace("{}", &of.id()), body);
            let said =
                if response["error"].is_null() { &response["data"] } else { &response["error"] };
            assert_eq!(said["account"], of.id(), "{response}");
            let text = if response["error"].is_null() { "message" } else { "description" };
            format!("{} {}", said["code"], said[text].as_str().expect("a text"))
        };
        assert_eq!(ask(&known, ""), "500 jwt update error - request body is empty");
        let failed = "500 jwt update resulted in error - ";
        assert_eq!(ask(&known, "a.b"), format!("{failed}expected 3 chunks"));
        let other = ask(&known, &realm.token(&unknown));
        assert_eq!(other, format!("{failed}subject does not match jwt content"));
        let own = ask(&known, &realm.token(&known));
        assert_eq!(own, format!("{failed}account validation failed"));
        assert_eq!(ask(&unknown, &realm.token(&unknown)), "200 jwt update skipped");
    }
}

#[test]
fn internal_clients_do_not_count_towards_the_system_accounts_connection_limit() {
    let mut realm = Realm::new();
    let server = start(&realm, &[]);
    realm.system.claims.account.limits.connections = 10;
    let mut admin = realm.admin(&server);
    admin.push(&realm, &realm.system);
    drop(admin);
    server.wait_for_monitor("/connz", |connz| connz["num_connections"] == 0);
    let wires: Vec<Wire> = (0..10).map(|_| named(&realm.system.user(), &server)).collect();
    let mut one_more = realm.system.user().login(&server);
    one_more.expect_error("maximum account active connections exceeded");
    one_more.expect_close();
    server.wait_for_monitor("/connz", |connz| connz["num_connections"] == 10);
    drop(wires);
    server.wait_for_monitor("/connz", |connz| connz["num_connections"] == 0);
    named(&realm.system.user(), &server).expect_nothing();
}

#[test]
fn the_newest_connections_beyond_a_lower_limit_are_closed() {
    let realm = Realm::new();
    let mut a = Tenant::new("A");
    a.claims.account.limits.connections = 6;
    let server = start(&realm, &[&a]);
    let mut admin = realm.admin(&server);
    let mut old: Vec<Wire> = (0..3).map(|_| named(&a.user(), &server)).collect();
    let mut new: Vec<Wire> = (0..3).map(|_| named(&a.user(), &server)).collect();
    a.claims.account.limits.connections = 3;
    admin.push(&realm, &a);
    for wire in &mut new {
        wire.expect_error("maximum account active connections exceeded");
        wire.expect_close();
    }
    for wire in &mut old {
        wire.expect_nothing();
    }
    let connz = server.wait_for_monitor(&format!("/connz?acc={}", a.id()), |c| c["total"] == 3);
    let mut shown: Vec<u64> =
        connz["connections"].as_array().unwrap().iter().filter_map(|c| c["cid"].as_u64()).collect();
    shown.sort_unstable();
    let ids: Vec<u64> = old.iter().filter_map(|wire| wire.info["client_id"].as_u64()).collect();
    assert_eq!(shown, ids, "the old ones alone");
}

#[test]
fn claims_pushed_again_and_again_leave_no_subscriptions_behind() {
    let realm = Realm::new();
    let (mut a, mut b) = (Tenant::new("A"), Tenant::new("B"));
    a.claims.account.exports.push(service("req.*"));
    b.claims.account.imports.push(import(&a, &service("req.1")));
    let server = start(&realm, &[&a, &b]);
    // An account is loaded when one of its users connects.
    a.user().accepted(&server);
    b.user().accepted(&server);
    let mut admin = realm.admin(&server);
    server.wait_for_monitor("/connz", |connz| connz["num_connections"] == 1);
    let before = server.monitor("/varz")["subscriptions"].clone();
    for limit in 1..=10 {
        b.claims.account.limits.connections = limit;
        admin.push(&realm, &b);
    }
    assert_eq!(server.monitor("/varz")["subscriptions"], before);
}

#[test]
fn accountz_shows_the_claims_of_an_account() {
    let realm = Realm::new();
    let (mut a, mut b) = (Tenant::new("A"), Tenant::new("B"));
    a.claims.account.exports.push(service("req.*"));
    a.claims.account.tags = vec!["red".to_owned()];
    a.claims.account.revocations.insert("*".to_owned(), 1_700_000_000);
    b.claims.account.imports.push(import(&a, &service("req.1")));
    let (token_a, token_b) = (realm.token(&a), realm.token(&b));
    let preload: String = [(&a, &token_a), (&b, &token_b)]
        .map(|(tenant, token)| format!("{}: {token}\n", tenant.id()))
        .concat();
    let system = realm.system.id();
    let server = Server::start(&format!(
        "http: \"127.0.0.1:-1\"\n{}resolver: MEMORY\nresolver_preload: {{\n{preload}{system}: {}\n}}",
        realm.head(),
        realm.token(&realm.system)
    ));
    let mut admin = realm.admin(&server);
    drop(b.user().accepted(&server));
    server.wait_for_monitor("/connz", |connz| connz["num_connections"] == 1);
    let mut describe = |tenant: &Tenant| {
        let response = admin.ask_json(&format!("$SYS.REQ.ACCOUNT.{}.INFO", tenant.id()), "");
        assert!(response["server"]["seq"].as_u64().is_some_and(|seq| seq > 1));
        let info = response["data"].clone();
        assert_eq!(info["account_name"], tenant.id());
        assert_eq!(info["name_tag"], tenant.claims.base.name);
        assert_eq!(info["issuer_key"], realm.operator.public_key());
        assert_eq!((&info["complete"], &info["expired"]), (&json!(true), &json!(false)));
        for none in ["client_connections", "leafnode_connections"] {
            assert_eq!(info[none], 0, "{none}");
        }
        assert_eq!(info["jetstream_enabled"], false);
        info
    };
    let info = describe(&a);
    assert_eq!(info["jwt"], token_a);
    let own = json!({"subject": "req.*", "type": "service", "response_type": "Singleton"});
    assert_eq!(info["exports"], json!([own]));
    assert_eq!(info["imports"].as_array().map(Vec::len), Some(4));
    assert_eq!(info["subscriptions"], 4);
    assert_eq!(info["tags"], json!(["red"]));
    assert_eq!(info["decoded_jwt"]["sub"], a.id());
    assert_eq!(info["decoded_jwt"]["nats"]["exports"][0]["subject"], "req.*");
    assert_eq!(info["decoded_jwt"]["nats"]["type"], "account");
    let revoked = info["revoked_user"]["*"].as_str().expect("a time");
    assert!(revoked.starts_with("2023-11-1"), "{revoked}");
    let info = describe(&b);
    assert_eq!(info["jwt"], token_b);
    assert!(info.get("exports").is_none());
    let imports = info["imports"].as_array().expect("imports");
    assert_eq!((imports.len(), &info["subscriptions"]), (5, &json!(5)));
    let found = imports.iter().find(|import| import["subject"] == "req.1").expect("its own");
    assert_eq!((&found["type"], &found["account"]), (&json!("service"), &json!(a.id())));
    // The HTTP endpoint shows the same.
    let http = server.monitor(&format!("/accountz?acc={}", b.id()));
    assert_eq!(http["account_detail"]["jwt"], token_b);
    let system = server.monitor(&format!("/accountz?acc={}", realm.system.id()));
    assert_eq!(system["system_account"], realm.system.id());
    assert_eq!(system["account_detail"]["is_system"], true);
    assert_eq!(system["account_detail"]["name_tag"], "SYS");
    let names = server.monitor("/accountz")["accounts"].clone();
    let mut expected = vec!["$G".to_owned(), a.id(), b.id(), realm.system.id()];
    expected.sort_unstable();
    assert_eq!(names, json!(expected));
}

#[test]
fn accountz_shows_the_new_issuer_key_after_the_claims_are_signed_by_another_key() {
    let mut realm = Realm::new();
    let (one, two) = (KeyPair::new_operator(), KeyPair::new_operator());
    realm.claims.signing_keys = vec![one.public_key(), two.public_key()];
    let a = Tenant::new("A");
    let (system, account) = (realm.system.id(), a.id());
    let system_token = realm.token(&realm.system);
    let config = |signer: &KeyPair| {
        let token = a.claims.encode(signer, now()).expect("claims");
        format!(
            "http: \"127.0.0.1:-1\"\n{}resolver: MEMORY\nresolver_preload: {{\n{account}: {token}\n\
             {system}: {system_token}\n}}",
            realm.head()
        )
    };
    let server = Server::start(&config(&one));
    let _user = a.user().accepted(&server);
    let path = format!("/accountz?acc={account}");
    assert_eq!(server.monitor(&path)["account_detail"]["issuer_key"], one.public_key());
    server.reload(&config(&two)).expect("reloads");
    server
        .wait_for_monitor(&path, |shown| shown["account_detail"]["issuer_key"] == two.public_key());
}

#[test]
fn monitoring_endpoints_show_both_the_public_key_and_the_name_of_an_account() {
    let realm = Realm::new();
    let a = Tenant::new("APP");
    let server = start(&realm, &[&a]);
    let mut wire = a.user().accepted(&server);
    wire.send("SUB foo 1\r\n");
    wire.expect_nothing();
    let tag = |account: &Value| match account.as_str() {
        Some("$G") => "$G",
        Some(id) if id == a.id() => "APP",
        Some(id) if id == realm.system.id() => "SYS",
        other => panic!("an unknown account: {other:?}"),
    };
    let statz = server.monitor("/accstatz?unused=1")["account_statz"].clone();
    assert_eq!(statz.as_array().map(Vec::len), Some(3));
    for account in statz.as_array().unwrap() {
        assert_eq!(account["name"], tag(&account["acc"]));
        let is_ours = account["acc"] == a.id();
        assert_eq!(account["conns"], u64::from(is_ours), "{account}");
        assert!(!is_ours || account["num_subscriptions"].as_u64() > Some(0));
    }
    let list = server.monitor("/subsz?subs=1")["subscriptions_list"].clone();
    for subscription in list.as_array().expect("subscriptions") {
        assert_eq!(subscription["account_tag"], tag(&subscription["account"]));
    }
    assert!(list.as_array().unwrap().iter().any(|s| s["account"] == a.id()));
    let connz = server.monitor("/connz?auth=1");
    let shown = &connz["connections"][0];
    assert_eq!((&shown["account"], &shown["name_tag"]), (&json!(a.id()), &json!("APP")));
}

#[test]
fn connz_filters_open_and_closed_connections_by_the_users_public_key() {
    let realm = Realm::new();
    let a = Tenant::new("A");
    let server = start(&realm, &[&a]);
    let (one, two) = (a.user(), a.user());
    let mut wires: Vec<Wire> = (0..2).map(|_| one.accepted(&server)).collect();
    wires.extend((0..3).map(|_| two.accepted(&server)));
    let found = |path: &str, user: &Credentials| {
        let connz = server.monitor(&format!("{path}&user={}", user.id()));
        let connections = connz["connections"].as_array().expect("connections").clone();
        assert!(connections.iter().all(|c| c["authorized_user"] == user.id()), "{connz}");
        connections.len()
    };
    assert_eq!((found("/connz?auth=1", &one), found("/connz?auth=1", &two)), (2, 3));
    drop(wires);
    wait_until("they are closed", || {
        (found("/connz?auth=1&state=closed", &one) == 2).then_some(())
    });
    assert_eq!(found("/connz?auth=1", &one), 0);
}

#[test]
fn user_tokens_are_shown_unless_they_are_bearer_tokens() {
    let realm = Realm::new();
    let a = Tenant::new("A");
    let tagged = |bearer: bool| {
        a.user_with(|claims: &mut UserClaims| {
            claims.base.name = "ada".to_owned();
            claims.tags = vec!["blue".to_owned()];
            claims.user.bearer_token = bearer;
        })
    };
    for bearer in [false, true] {
        let server = start(&realm, &[&a]);
        let user = tagged(bearer);
        let jwt = if bearer { Value::Null } else { json!(user.jwt) };
        let wire = user.accepted(&server);
        let open = server.monitor("/connz?auth=1")["connections"][0].clone();
        assert_eq!((&open["jwt"], &open["issuer_key"]), (&jwt, &json!(a.id())));
        assert_eq!((&open["tags"], &open["name_tag"]), (&json!(["blue"]), &json!("A")));
        let plain = server.monitor("/connz")["connections"][0].clone();
        for hidden in ["jwt", "issuer_key", "tags", "name_tag", "authorized_user"] {
            assert!(plain.get(hidden).is_none(), "{hidden}");
        }
        drop(wire);
        let closed = server.wait_for_monitor("/connz?state=closed", |c| c["total"] == 1);
        let closed = &closed["connections"][0];
        // A closed connection shows all these fields, with the user's name as `name_tag`.
        assert_eq!((&closed["jwt"], &closed["issuer_key"]), (&jwt, &json!(a.id())));
        assert_eq!((&closed["tags"], &closed["name_tag"]), (&json!(["blue"]), &json!("ada")));
        let closed = server.monitor("/connz?state=closed&auth=1")["connections"][0].clone();
        assert_eq!((&closed["jwt"], &closed["name_tag"]), (&jwt, &json!("A")));
    }
}

#[test]
fn connect_events_include_the_user_jwt_and_its_issuer_key() {
    let realm = Realm::new();
    let mut a = Tenant::new("A");
    let signer = KeyPair::new_account();
    a.claims.account.signing_keys.insert(signer.public_key(), None);
    let server = start(&realm, &[&a]);
    let mut admin = realm.admin(&server);
    admin.wire.send(format!("SUB $SYS.ACCOUNT.{}.CONNECT 5\r\n", a.id()));
    admin.wire.expect_nothing();
    let key = KeyPair::new_user();
    let mut claims = UserClaims::new(&key.public_key());
    claims.issuer_account = a.id();
    claims.tags = vec!["blue".to_owned()];
    let jwt = claims.encode(&signer, now()).expect("claims");
    let _wire = Credentials { key, jwt: jwt.clone() }.accepted(&server);
    let (_, event) = crate::system::event(&mut admin.wire);
    let client = &event["client"];
    assert_eq!((&client["jwt"], &client["issuer_key"]), (&json!(jwt), &json!(signer.public_key())));
    assert_eq!((&client["tags"], &client["name_tag"]), (&json!(["blue"]), &json!("A")));
}

#[test]
fn the_operator_is_shown_with_its_claims() {
    let mut realm = Realm::new();
    realm.claims.signing_keys = vec![KeyPair::new_operator().public_key()];
    realm.claims.operator_service_urls = vec!["nats://example.org:4222".to_owned()];
    let server = start(&realm, &[]);
    let varz = server.monitor("/varz");
    let jwt = realm.claims.encode(&realm.operator, realm.born).expect("claims");
    assert_eq!(varz["trusted_operators_jwt"], json!([jwt]));
    let claims = &varz["trusted_operators_claim"][0];
    let expected = json!({
        "jti": claims["jti"], "iat": realm.born, "iss": realm.operator.public_key(),
        "name": "op", "sub": realm.operator.public_key(),
        "nats": {
            "signing_keys": realm.claims.signing_keys,
            "operator_service_urls": ["nats://example.org:4222"],
            "type": "operator", "version": 2,
        },
    });
    assert_eq!(*claims, expected);
    assert_eq!(varz["system_account"], realm.system.id());
}

#[test]
fn a_reload_can_replace_the_default_sentinel() {
    let realm = Realm::new();
    let (a, b) = (Tenant::new("A"), Tenant::new("B"));
    let sentinel = |of: &Tenant| of.user_with(|claims| claims.user.bearer_token = true).jwt;
    let accounts = realm.memory(&[&a, &b]);
    let config = |of: &Tenant| format!("{accounts}default_sentinel: {}\n", sentinel(of));
    let account = |server: &Server| {
        let mut wire = server.connect();
        wire.send(connect_line(r#""protocol":1"#));
        wire.until_pong();
        wire.info["remote_account"].clone()
    };
    let server = Server::start(&config(&a));
    assert_eq!(account(&server), a.id());
    server.reload(&config(&b)).expect("reloads");
    assert_eq!(account(&server), b.id());
}

#[test]
fn a_reload_cannot_remove_operators_or_trusted_keys() {
    let realm = Realm::new();
    let a = Tenant::new("A");
    let preload = realm.preload(&[&realm.system, &a]);
    let system = format!("system_account: {}\n", realm.system.id());
    let rest = format!("{system}resolver: MEMORY\n{preload}");
    let keys = format!("trusted_keys: [\"{}\"]\n", realm.operator.public_key());
    for (head, name) in
        [(realm.head(), "TrustedOperators"), (format!("{keys}{system}"), "TrustedKeys")]
    {
        let server = Server::start(&format!("{head}resolver: MEMORY\n{preload}"));
        let refused = server.reload(&rest).expect_err("it is refused");
        assert!(refused.contains(&format!("not supported for {name}")), "{refused}");
        // The operators and keys are still trusted.
        a.user().accepted(&server);
        server.rewrite_config(&format!("{head}resolver: MEMORY\n{preload}"));
        assert_eq!(server.reload_file(), Ok(()));
        a.user().accepted(&server);
    }
}

/// A message that asks to be traced, and its trace.
fn trace(from: &mut Wire, to: &str) -> Value {
    let header = "NATS/1.0\r\nNats-Trace-Dest: trace.to\r\n\r\n";
    from.send(format!("HPUB {to} {} {}\r\n{header}hi\r\n", header.len(), header.len() + 2));
    loop {
        let (line, payload) = from.message();
        if line.starts_with("MSG trace.to ") {
            return serde_json::from_slice(&payload).expect("a trace");
        }
    }
}

fn events(trace: &Value, kind: &str) -> Vec<Value> {
    let all = trace["events"].as_array().expect("events");
    all.iter().filter(|event| event["type"] == kind).cloned().collect()
}

#[test]
fn a_trace_follows_a_service_import_only_while_the_claims_allow_tracing() {
    let realm = Realm::new();
    let (mut a, mut b) = (Tenant::new("A"), Tenant::new("B"));
    a.claims.account.exports.push(service("req"));
    b.claims.account.imports.push(import(&a, &service("req")));
    let server = start(&realm, &[&a, &b]);
    let mut admin = realm.admin(&server);
    let mut responder = a.user().accepted(&server);
    responder.send("SUB req 1\r\n");
    responder.expect_nothing();
    let mut requester = b.user().accepted(&server);
    requester.send("SUB trace.to 1\r\nSUB answer 2\r\n");
    requester.expect_nothing();
    for allowed in [false, true, false] {
        a.claims.account.exports[0].allow_trace = allowed;
        admin.push(&realm, &a);
        let trace = trace(&mut requester, "req answer");
        assert_eq!(events(&trace, "in")[0]["acc"], b.id());
        let crossed = events(&trace, "si");
        assert_eq!((crossed.len(), &crossed[0]["acc"]), (1, &json!(a.id())));
        let reached = events(&trace, "eg");
        assert_eq!(reached.len(), usize::from(allowed), "{trace}");
        if allowed {
            assert_eq!((&reached[0]["acc"], &reached[0]["sub"]), (&json!(a.id()), &json!("req")));
        }
        // It is delivered and answered whether or not it is traced.
        let (line, _) = responder.message();
        let reply = line.split(' ').nth(3).expect("a reply subject").to_owned();
        responder.send(format!("PUB {reply} 2\r\nok\r\n"));
        let (line, payload) = requester.message();
        assert!(line.starts_with("MSG answer ") && payload == b"ok", "{line}");
    }
}

#[test]
fn a_trace_follows_a_stream_import_only_while_the_claims_allow_tracing() {
    let realm = Realm::new();
    let (mut a, mut b) = (Tenant::new("A"), Tenant::new("B"));
    a.claims.account.exports.push(stream("info"));
    b.claims.account.imports.push(Import { to: "b".to_owned(), ..import(&a, &stream("info")) });
    let server = start(&realm, &[&a, &b]);
    let mut admin = realm.admin(&server);
    let mut publisher = a.user().accepted(&server);
    publisher.send("SUB trace.to 1\r\n");
    publisher.expect_nothing();
    let mut subscriber = b.user().accepted(&server);
    subscriber.send("SUB b.info 1\r\n");
    subscriber.expect_nothing();
    for allowed in [false, true, false] {
        b.claims.account.imports[0].allow_trace = allowed;
        admin.push(&realm, &b);
        // The subscriber's connection is updated a moment after its account.
        let trace = wait_until("the import follows its claims", || {
            let trace = trace(&mut publisher, "info");
            if events(&trace, "se").is_empty() {
                // The message arrived after the old import was removed and before the new one was
                // added.
                return None;
            }
            assert!(subscriber.message().0.starts_with("HMSG b.info "));
            (events(&trace, "eg").len() == usize::from(allowed)).then_some(trace)
        });
        let crossed = events(&trace, "se");
        assert_eq!(crossed.len(), 1, "{trace}");
        assert_eq!((&crossed[0]["acc"], &crossed[0]["to"]), (&json!(b.id()), &json!("b.info")));
        let reached = events(&trace, "eg");
        if allowed {
            assert_eq!((&reached[0]["acc"], &reached[0]["sub"]), (&json!(b.id()), &json!("info")));
        }
    }
}

#[test]
fn an_nkey_user_is_shown_by_its_key() {
    let key = KeyPair::new_user();
    let server = Server::start(&format!(
        "http: \"127.0.0.1:-1\"\naccounts {{ A {{ users: [{{nkey: {}}}] }} }}",
        key.public_key()
    ));
    let mut wire = server.connect();
    let nonce = wire.info["nonce"].as_str().expect("a nonce").to_owned();
    let signature = key.sign(nonce.as_bytes()).expect("signs");
    let signature = data_encoding::BASE64URL_NOPAD.encode(&signature);
    let id = key.public_key();
    wire.send(connect_line(&format!(r#""nkey":"{id}","sig":"{signature}""#)));
    assert_eq!(wire.until_pong(), Vec::<String>::new());
    let shown = server.monitor("/connz?auth=true")["connections"][0].clone();
    assert_eq!((&shown["authorized_user"], &shown["account"]), (&json!(id), &json!("A")));
    // For an nkey user without a JWT, the account is shown as the issuer.
    assert_eq!(shown["issuer_key"], "A");
    // A password user who also sends a key is not shown as an nkey user.
    let server = Server::start("http: \"127.0.0.1:-1\"\nauthorization { user: u, password: p }");
    let mut wire = server.connect();
    wire.send(connect_line(r#""user":"u","pass":"p","nkey":"x""#));
    assert_eq!(wire.until_pong(), Vec::<String>::new());
    let shown = server.monitor("/connz?auth=true")["connections"][0].clone();
    assert_eq!((&shown["authorized_user"], &shown["issuer_key"]), (&json!("u"), &json!(null)));
}

#[test]
fn an_accounts_trace_destination_and_sampling_follow_its_claims() {
    const MESSAGES: usize = 400;
    let realm = Realm::new();
    let mut a = Tenant::new("A");
    let server = start(&realm, &[&a]);
    let mut admin = realm.admin(&server);
    let mut sees = a.user().accepted(&server);
    sees.send("SUB acc.traces 1\r\n");
    sees.expect_nothing();
    let mut publisher = a.user().accepted(&server);
    let header = "NATS/1.0\r\ntraceparent: \
                  00-4bf92f3577b34da6a3ce929d0e0e4736-00f067aa0ba902b7-01\r\n\r\n";
    let (len, size) = (header.len(), header.len() + 2);
    let message = format!("HPUB foo {len} {size}\r\n{header}hi\r\n");
    let traced = |sampling: i64| Some(Trace { destination: "acc.traces".to_owned(), sampling });
    for (trace, least, max) in [
        (None, 0, 0),
        (traced(0), MESSAGES, MESSAGES),
        (traced(25), 1, MESSAGES / 2),
        (traced(0), MESSAGES, MESSAGES),
        (None, 0, 0),
    ] {
        if a.claims.account.trace != trace {
            a.claims.account.trace = trace;
            admin.push(&realm, &a);
        }
        publisher.send(message.repeat(MESSAGES));
        publisher.expect_nothing();
        let lines = sees.sync();
        let traces = lines.iter().filter(|line| line.starts_with("MSG acc.traces ")).count();
        assert!((least..=max).contains(&traces), "{traces}");
    }
}

#[test]
fn an_accounts_jetstream_usage_is_shown_by_key_and_by_name() {
    let store = tempfile::tempdir().expect("a directory");
    let realm = Realm::new();
    let mut a = Tenant::new("APP");
    let limits = &mut a.claims.account.limits.jetstream;
    (limits.memory_storage, limits.disk_storage) = (-1, -1);
    (limits.streams, limits.consumers) = (-1, -1);
    let directory = store.path().display();
    let accounts = realm.memory(&[&a]);
    let server = Server::start(&format!(
        "http: \"127.0.0.1:-1\"\njetstream {{ store_dir: \"{directory}\" }}\n{accounts}"
    ));
    let mut wire = a.user().accepted(&server);
    wire.send("SUB inbox 1\r\n");
    let body = r#"{"name":"my-stream","subjects":["foo","bar"],"max_bytes":1024}"#;
    wire.send(format!("PUB $JS.API.STREAM.CREATE.my-stream inbox {}\r\n{body}\r\n", body.len()));
    let (_, response) = wire.message();
    let response: Value = serde_json::from_slice(&response).expect("JSON");
    assert_eq!(response["did_create"], true, "{response}");
    let jsz = server.monitor("/jsz?accounts=1&streams=1");
    let details = jsz["account_details"].as_array().expect("accounts");
    assert_eq!(details.len(), 1, "{jsz}");
    assert_eq!((&details[0]["id"], &details[0]["name"]), (&json!(a.id()), &json!("APP")));
    assert_eq!(details[0]["stream_detail"][0]["name"], "my-stream");
}
