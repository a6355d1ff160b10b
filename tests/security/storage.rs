//! The JetStream limits in account claims.

use nats_base::jwt::ExportKind;
use nats_base::jwt::account::JetStreamLimits;
use nats_base::jwt::import_export::{Export, Import};
use serde_json::{Value, json};
use support::realm::{Realm, Tenant, now};
use support::{Server, Wire, wait_until};

const UNLIMITED: JetStreamLimits = JetStreamLimits {
    memory_storage: -1,
    disk_storage: -1,
    streams: -1,
    consumers: -1,
    max_ack_pending: 0,
    memory_max_stream_bytes: 0,
    disk_max_stream_bytes: 0,
    max_bytes_required: false,
};

fn config(realm: &Realm, tenants: &[&Tenant], store: &std::path::Path) -> String {
    format!(
        "http: \"127.0.0.1:-1\"\njetstream {{ max_mem_store: 256MB, max_file_store: 2GB, \
         store_dir: {store:?} }}\n{}",
        realm.memory(tenants)
    )
}

/// A user of an account with JetStream.
struct User(Wire);

impl User {
    fn of(tenant: &Tenant, server: &Server) -> User {
        let mut wire = tenant.user().accepted(server);
        wire.send("SUB answers.* 1\r\n");
        wire.expect_nothing();
        User(wire)
    }

    fn request(&mut self, subject: &str, body: &[u8]) -> Value {
        self.0.send(format!("PUB {subject} answers.1 {}\r\n", body.len()));
        self.0.send(body);
        self.0.send("\r\n");
        let (line, response) = self.0.message();
        serde_json::from_slice(&response).unwrap_or_else(|e| panic!("{e}: {line}"))
    }

    fn api(&mut self, what: &str, body: &Value) -> Value {
        self.request(&format!("$JS.API.{what}"), body.to_string().as_bytes())
    }

    fn add_stream(&mut self, name: &str, more: &Value) -> Value {
        let mut stream =
            json!({"name": name, "subjects": [name], "storage": "file", "num_replicas": 1});
        let members = stream.as_object_mut().expect("an object");
        members.extend(more.as_object().cloned().unwrap_or_default());
        self.api(&format!("STREAM.CREATE.{name}"), &stream)
    }

    fn add_consumer(&mut self, stream: &str, name: &str, max_ack_pending: i64) -> Value {
        let config = json!({
            "durable_name": name, "ack_policy": "all", "max_ack_pending": max_ack_pending
        });
        let request = json!({"stream_name": stream, "config": config});
        self.api(&format!("CONSUMER.DURABLE.CREATE.{stream}.{name}"), &request)
    }

    fn held(&mut self, tier: &str) -> u64 {
        let info = self.api("INFO", &json!({}));
        info["tiers"][tier]["storage"].as_u64().unwrap_or_else(|| panic!("{info}"))
    }
}

fn is_ok(response: &Value) {
    assert!(response.get("error").is_none(), "{response}");
}

fn fails(response: &Value, text: &str) {
    assert_eq!(response["error"]["description"], text, "{response}");
}

#[test]
fn tier_limits_on_streams_consumers_and_bytes_are_enforced_and_can_be_updated() {
    const STREAMS: &str = "maximum number of streams reached";
    const CONSUMERS: &str = "maximum consumers limit reached";
    const BYTES: &str = "resource limits exceeded for account";
    let realm = Realm::new();
    let mut a = Tenant::new("A");
    let tier = |disk_storage, consumers, streams| {
        let limits =
            JetStreamLimits { disk_storage, consumers, streams, ..JetStreamLimits::default() };
        [("R1".to_owned(), limits)].into()
    };
    a.claims.account.limits.tiers = tier(1100, 2, 2);
    let store = tempfile::tempdir().expect("a directory");
    let server = Server::start(&config(&realm, &[&a], store.path()));
    let mut admin = realm.admin(&server);
    let mut user = User::of(&a, &server);
    is_ok(&user.add_stream("single-1", &json!({})));
    is_ok(&user.add_stream("single-2", &json!({})));
    fails(&user.add_stream("single-3", &json!({})), STREAMS);
    is_ok(&user.add_consumer("single-1", "dur1", 0));
    is_ok(&user.add_consumer("single-1", "dur3", 0));
    fails(&user.add_consumer("single-1", "dur4", 0), CONSUMERS);
    let message = [0; 512];
    is_ok(&user.request("single-1", &message));
    is_ok(&user.request("single-2", &message));
    assert_eq!(user.held("R1"), 1100);
    fails(&user.request("single-1", b"1"), BYTES);
    assert_eq!(user.held("R1"), 1100);
    a.claims.account.limits.tiers = tier(1650, 1, 3);
    admin.push(&realm, &a);
    is_ok(&user.add_stream("single-3", &json!({})));
    fails(&user.add_stream("single-4", &json!({})), STREAMS);
    is_ok(&user.add_consumer("single-3", "dur6", 0));
    fails(&user.add_consumer("single-3", "dur7", 0), CONSUMERS);
    is_ok(&user.request("single-3", &message));
    assert_eq!(user.held("R1"), 1650);
    fails(&user.request("single-3", b"1"), BYTES);
    assert_eq!(user.held("R1"), 1650);
    // When the tiers are removed, existing usage still counts.
    a.claims.account.limits.tiers.clear();
    a.claims.account.limits.jetstream = JetStreamLimits { disk_storage: 1700, ..UNLIMITED };
    admin.push(&realm, &a);
    let info = user.api("INFO", &json!({}));
    assert_eq!((&info["storage"], &info["limits"]["max_storage"]), (&json!(1650), &json!(1700)));
    assert!(info.get("tiers").is_none(), "{info}");
    is_ok(&user.request("single-3", b"1"));
    fails(&user.request("single-3", &message), BYTES);
}

#[test]
fn unacknowledged_messages_of_consumers_are_limited() {
    const TOO_MANY: &str = "consumer max ack pending exceeds system limit of 1000";
    let realm = Realm::new();
    let mut a = Tenant::new("A");
    let tier = |max_ack_pending| {
        [("R1".to_owned(), JetStreamLimits { max_ack_pending, ..UNLIMITED })].into()
    };
    a.claims.account.limits.tiers = tier(1000);
    let store = tempfile::tempdir().expect("a directory");
    let server = Server::start(&config(&realm, &[&a], store.path()));
    let mut admin = realm.admin(&server);
    let mut user = User::of(&a, &server);
    is_ok(&user.add_stream("foo", &json!({})));
    fails(&user.add_consumer("foo", "dur1", 2000), TOO_MANY);
    assert_eq!(user.add_consumer("foo", "dur2", 500)["config"]["max_ack_pending"], 500);
    fails(&user.add_consumer("foo", "dur2", 2000), TOO_MANY);
    a.claims.account.limits.tiers = tier(2000);
    admin.push(&realm, &a);
    assert_eq!(user.add_consumer("foo", "dur2", 2000)["config"]["max_ack_pending"], 2000);
}

#[test]
fn streams_are_limited_in_bytes() {
    let realm = Realm::new();
    let mut a = Tenant::new("A");
    let tier = |disk_storage, disk_max_stream_bytes, max_bytes_required| {
        let limits = JetStreamLimits {
            disk_storage,
            disk_max_stream_bytes,
            max_bytes_required,
            ..UNLIMITED
        };
        [("R1".to_owned(), limits)].into()
    };
    a.claims.account.limits.tiers = tier(1024, 1024, false);
    let store = tempfile::tempdir().expect("a directory");
    let server = Server::start(&config(&realm, &[&a], store.path()));
    let mut admin = realm.admin(&server);
    let mut user = User::of(&a, &server);
    let too_large = user.add_stream("foo", &json!({"max_bytes": 2048}));
    assert!(too_large.get("error").is_some(), "{too_large}");
    is_ok(&user.add_stream("foo", &json!({"max_bytes": 1024})));
    is_ok(&user.request("foo", &[0; 900]));
    // At the account's limit, this server accepts a message that displaces an older one. The Go
    // server refuses it.
    is_ok(&user.request("foo", &[0; 900]));
    a.claims.account.limits.tiers = tier(3072, 2048, true);
    admin.push(&realm, &a);
    let too_large = user.add_stream("bar", &json!({"max_bytes": 3000}));
    assert!(too_large.get("error").is_some(), "{too_large}");
    is_ok(&user.add_stream("bar", &json!({"max_bytes": 2048})));
    assert_eq!(user.held("R1"), 933);
    is_ok(&user.request("foo", &[b'A'; 991]));
    assert_eq!(user.held("R1"), 1024);
    is_ok(&user.request("bar", &[b'A'; 2015]));
    assert_eq!(user.held("R1"), 3072);
    is_ok(&user.request("bar", b"1"));
    assert_eq!(user.held("R1"), 1024 + 34);
    let update = json!({"name": "bar", "subjects": ["bar"], "storage": "file", "num_replicas": 1});
    fails(
        &user.api("STREAM.UPDATE.bar", &update),
        "account requires a stream config to have max bytes set",
    );
}

#[test]
fn internal_jetstream_clients_do_not_count_as_connections_of_the_account() {
    let realm = Realm::new();
    let mut a = Tenant::new("A");
    a.claims.account.limits.jetstream = UNLIMITED;
    a.claims.account.limits.connections = 5;
    let store = tempfile::tempdir().expect("a directory");
    let server = Server::start(&config(&realm, &[&a], store.path()));
    let mut admin = realm.admin(&server);
    let mut user = User::of(&a, &server);
    is_ok(&user.add_stream("foo", &json!({})));
    is_ok(&user.request("foo", b""));
    a.claims.account.limits.connections = 1;
    admin.push(&realm, &a);
    is_ok(&user.request("foo", b""));
    drop(user);
    server.wait_for_monitor("/connz", |connz| connz["num_connections"] == 1);
    let mut user = User::of(&a, &server);
    is_ok(&user.request("foo", b""));
}

#[test]
fn claim_updates_enable_and_disable_jetstream_for_an_account() {
    let realm = Realm::new();
    let mut a = Tenant::new("A");
    let store = tempfile::tempdir().expect("a directory");
    let server = Server::start(&config(&realm, &[&a], store.path()));
    let mut admin = realm.admin(&server);
    let mut user = User::of(&a, &server);
    const DISABLED: &str = "JetStream not enabled for account";
    fails(&user.add_stream("foo", &json!({})), DISABLED);
    let enabled = |server: &Server, a: &Tenant| {
        let document = server.monitor(&format!("/accountz?acc={}", a.id()));
        document["account_detail"]["jetstream_enabled"].clone()
    };
    assert_eq!(enabled(&server, &a), false);
    a.claims.account.limits.jetstream = UNLIMITED;
    admin.push(&realm, &a);
    assert_eq!(enabled(&server, &a), true);
    is_ok(&user.add_stream("foo", &json!({})));
    is_ok(&user.request("foo", b"1"));
    a.claims.account.limits.jetstream = JetStreamLimits::default();
    admin.push(&realm, &a);
    fails(&user.api("STREAM.INFO.foo", &json!({})), DISABLED);
    a.claims.account.limits.jetstream = UNLIMITED;
    admin.push(&realm, &a);
    assert_eq!(user.request("foo", b"2"), json!({"stream": "foo", "seq": 2}));
}

#[test]
fn streams_of_accounts_without_logins_are_recovered_after_a_restart() {
    let realm = Realm::new();
    let mut a = Tenant::new("A");
    a.claims.account.limits.jetstream = UNLIMITED;
    let store = tempfile::tempdir().expect("a directory");
    let config = config(&realm, &[&a], store.path());
    let mut server = Server::start(&config);
    let mut user = User::of(&a, &server);
    is_ok(&user.add_stream("foo", &json!({})));
    is_ok(&user.request("foo", b"kept"));
    server.signal("TERM");
    server.wait_for_exit();
    let server = Server::start(&config);
    wait_until("the stream is back", || (server.monitor("/jsz")["messages"] == 1).then_some(()));
    let mut user = User::of(&a, &server);
    assert_eq!(user.api("STREAM.INFO.foo", &json!({}))["state"]["messages"], 1);
}

/// Returns a configuration whose JetStream has this much capacity for all accounts together.
fn small(realm: &Realm, tenants: &[&Tenant], store: &std::path::Path, room: &str) -> String {
    format!(
        "jetstream {{ max_mem_store: {room}, max_file_store: {room}, store_dir: {store:?} }}\n{}",
        realm.memory(tenants)
    )
}

#[test]
fn limits_that_exceed_the_servers_capacity_leave_the_previous_limits_in_effect() {
    const KIB: i64 = 1024;
    let limits = |memory: i64, disk: i64, streams: i64, consumers: i64| JetStreamLimits {
        memory_storage: memory * KIB,
        disk_storage: disk * KIB,
        streams,
        consumers,
        ..JetStreamLimits::default()
    };
    let shown = |user: &mut User| {
        let info = user.api("INFO", &json!({}));
        let of = |name: &str| info["limits"][name].as_i64().unwrap_or_else(|| panic!("{info}"));
        let (memory, disk) = (of("max_memory") / KIB, of("max_storage") / KIB);
        (memory, disk, of("max_streams"), of("max_consumers"))
    };
    let realm = Realm::new();
    let mut a = Tenant::new("A");
    a.claims.account.limits.jetstream = limits(1024, 2048, 1, 2);
    let store = tempfile::tempdir().expect("a directory");
    let server = Server::start(&small(&realm, &[&a], store.path(), "10Mb"));
    let mut admin = realm.admin(&server);
    let mut user = User::of(&a, &server);
    assert_eq!(shown(&mut user), (1024, 2048, 1, 2));
    let good = limits(4096, 8192, 3, 4);
    let exceeding = limits(8192, 16384, 5, 6);
    let mut set = |jetstream: JetStreamLimits| {
        a.claims.account.limits.jetstream = jetstream;
        admin.push(&realm, &a);
    };
    // The account's existing reservation is not counted twice when the same limits are pushed
    // again.
    for _ in 0..2 {
        set(good);
        assert_eq!(shown(&mut user), (4096, 8192, 3, 4));
    }
    set(exceeding);
    assert_eq!(shown(&mut user), (4096, 8192, 3, 4));
    let disabled = "JetStream not enabled for account";
    set(JetStreamLimits::default());
    fails(&user.api("INFO", &json!({})), disabled);
    set(good);
    assert_eq!(shown(&mut user), (4096, 8192, 3, 4));
    set(JetStreamLimits::default());
    fails(&user.api("INFO", &json!({})), disabled);
    // Without earlier limits to fall back on, the account has no API, as on a server without
    // JetStream.
    set(exceeding);
    user.0.send("PUB $JS.API.INFO answers.1 0\r\n\r\n");
    assert!(user.0.message().1.starts_with(b"NATS/1.0 503"));
    set(good);
    assert_eq!(shown(&mut user), (4096, 8192, 3, 4));
    set(exceeding);
    drop(server);
    let server = Server::start(&small(&realm, &[&a], store.path(), "20Mb"));
    assert_eq!(shown(&mut User::of(&a, &server)), (8192, 16384, 5, 6));
    // A server without JetStream has no API, whatever claims say.
    let server = Server::start(&realm.memory(&[&a]));
    let mut admin = realm.admin(&server);
    let mut user = User::of(&a, &server);
    for jetstream in [exceeding, good] {
        a.claims.account.limits.jetstream = jetstream;
        admin.push(&realm, &a);
        user.0.send("PUB $JS.API.INFO answers.1 0\r\n\r\n");
        let (_, response) = user.0.message();
        assert!(response.starts_with(b"NATS/1.0 503"));
    }
}

/// Regression test: streams got the messages of imports that existed when they were created, but
/// not of imports added later.
#[test]
fn an_existing_stream_receives_messages_from_imports_added_later() {
    let realm = Realm::new();
    let (mut exporter, mut importer) = (Tenant::new("E"), Tenant::new("I"));
    importer.claims.account.limits.jetstream = UNLIMITED;
    importer.claims.account.imports = vec![Import {
        account: exporter.id(),
        subject: "foo".to_owned(),
        share: ExportKind::Stream,
        ..Import::default()
    }];
    let store = tempfile::tempdir().expect("a directory");
    let config = config(&realm, &[&exporter, &importer], store.path());
    let mut server = Server::start(&config);
    is_ok(&User::of(&importer, &server).add_stream("TEST", &json!({"subjects": ["foo"]})));
    server.signal("TERM");
    server.wait_for_exit();
    let server = Server::start(&config);
    let mut user = User::of(&importer, &server);
    let messages = |user: &mut User| {
        user.api("STREAM.INFO.TEST", &json!({}))["state"]["messages"].as_u64().expect("a number")
    };
    assert_eq!(messages(&mut user), 0);
    let mut publisher = exporter.user().accepted(&server);
    let mut admin = realm.admin(&server);
    let export =
        Export { subject: "foo".to_owned(), share: ExportKind::Stream, ..Export::default() };
    for (exports, expected) in [(vec![], 0), (vec![export], 1), (vec![], 1)] {
        exporter.claims.account.exports = exports;
        exporter.claims.base.name.push('x');
        admin.push(&realm, &exporter);
        publisher.send("PUB foo 0\r\n\r\n");
        publisher.expect_nothing();
        wait_until("the message is stored", || (messages(&mut user) == expected).then_some(()));
    }
    // The same applies to imports in the configuration.
    let configured = |export: &str| {
        format!(
            "jetstream {{ store_dir: {:?} }}\naccounts {{ E {{ exports: [{{stream: bar}} {export}], \
             users: [{{user: e, password: p}}] }}, I {{ jetstream: enabled, \
             imports: [{{stream: {{account: E, subject: bar}}}} {}], \
             users: [{{user: i, password: p}}] }} }}\n",
            store.path().join("configured"),
            if export.is_empty() { "" } else { ", {stream: {account: E, subject: foo}}" }
        )
    };
    let server = Server::start(&configured(""));
    let mut wire = crate::accepted(&server, r#""user":"i","pass":"p""#);
    wire.reply_to_pings();
    wire.send("SUB answers.* 1\r\n");
    wire.expect_nothing();
    let mut user = User(wire);
    is_ok(&user.add_stream("TEST", &json!({"subjects": ["foo"]})));
    let mut publisher = crate::accepted(&server, r#""user":"e","pass":"p""#);
    assert_eq!(server.reload(&configured(", {stream: foo}")), Ok(()));
    publisher.send("PUB foo 0\r\n\r\n");
    publisher.expect_nothing();
    wait_until("the message is stored", || (messages(&mut user) == 1).then_some(()));
}

/// Starts a server whose accounts are pushed and deleted by requests.
fn with_directory(realm: &Realm, store: &std::path::Path, room: &str) -> Server {
    Server::start(&format!(
        "http: \"127.0.0.1:-1\"\n\
         jetstream {{ max_mem_store: {room}, max_file_store: {room}, store_dir: {store:?} }}\n{}\
         resolver: {{ type: full, dir: \"./jwt\", allow_delete: true }}\n{}",
        realm.head(),
        realm.preload(&[&realm.system])
    ))
}

/// Asks a server to delete an account.
fn delete(realm: &Realm, admin: &mut support::realm::Admin, tenant: &Tenant) {
    let key = &realm.operator;
    let claims = nats_base::jwt::Base { subject: key.public_key(), ..Default::default() };
    let body = json!({"accounts": [tenant.id()]});
    let deletion = nats_base::jwt::encode(&claims, &body, key, now()).expect("claims");
    let response = admin.ask_json("$SYS.REQ.CLAIMS.DELETE", &deletion);
    assert_eq!(response["data"]["message"], "deleted 1 accounts", "{response}");
}

/// Regression test: a deleted account still received requests for its streams, and each such
/// account left a subscription behind.
#[test]
fn deleting_an_account_frees_its_subscriptions_and_reserved_storage() {
    const MIB: i64 = 1 << 20;
    let realm = Realm::new();
    let store = tempfile::tempdir().expect("a directory");
    let server = with_directory(&realm, store.path(), "10MB");
    let mut admin = realm.admin(&server);
    let subscriptions =
        |server: &Server| server.monitor("/subsz")["num_subscriptions"].as_i64().expect("a number");
    // The first request to the system account leaves one subscription for replies.
    let before = subscriptions(&server) + 1;
    for _ in 0..4 {
        let mut a = Tenant::new("A");
        // There is room for one such account.
        a.claims.account.limits.jetstream =
            JetStreamLimits { memory_storage: 7 * MIB, disk_storage: 7 * MIB, ..UNLIMITED };
        admin.push(&realm, &a);
        let mut user = User::of(&a, &server);
        assert_eq!(user.api("INFO", &json!({}))["limits"]["max_memory"], 7 * MIB);
        drop(user);
        delete(&realm, &mut admin, &a);
        wait_until("the subscriptions end", || (subscriptions(&server) <= before).then_some(()));
    }
}

#[test]
fn an_expired_account_keeps_its_streams_and_the_server_stays_healthy() {
    let realm = Realm::new();
    let mut a = Tenant::new("A");
    a.claims.account.limits.jetstream = UNLIMITED;
    let store = tempfile::tempdir().expect("a directory");
    let server = with_directory(&realm, store.path(), "10MB");
    let mut admin = realm.admin(&server);
    admin.push(&realm, &a);
    let mut user = User::of(&a, &server);
    is_ok(&user.add_stream("TEST", &json!({})));
    is_ok(&user.request("TEST", b"hello"));
    a.claims.base.expires = now() + 2;
    admin.push(&realm, &a);
    user.0.expect_error("Account Authentication Expired");
    a.user().refused(&server);
    let shown = |server: &Server| {
        let all = server.monitor(&format!("/accountz?acc={}", a.id()));
        let detail = &all["account_detail"];
        (detail["expired"].clone(), detail["jetstream_enabled"].clone())
    };
    assert_eq!(shown(&server), (json!(true), json!(true)));
    let health = |query: &str| server.monitor(&format!("/healthz?{query}"));
    assert_eq!(health("")["status"], "ok");
    let account = format!("account={}", a.id());
    let one = health(&account);
    assert_eq!(one["status"], "unavailable", "{one}");
    let detailed = health(&format!("{account}&stream=TEST&details=true"));
    assert_eq!(detailed["errors"][0]["type"], "ACCOUNT", "{detailed}");
    assert_eq!(detailed["errors"].as_array().map(Vec::len), Some(1));
    a.claims.base.expires = now() + 3600;
    admin.push(&realm, &a);
    let all = server.monitor(&format!("/accountz?acc={}", a.id()));
    assert_eq!(all["account_detail"]["expired"], false);
    let mut user = User::of(&a, &server);
    assert_eq!(user.request("TEST", b"hello"), json!({"stream": "TEST", "seq": 2}));
}

#[test]
fn an_account_with_a_zero_disk_limit_cannot_use_file_storage() {
    let realm = Realm::new();
    let mut a = Tenant::new("A");
    a.claims.account.limits.jetstream =
        JetStreamLimits { memory_storage: 1024, disk_storage: 0, ..UNLIMITED };
    let store = tempfile::tempdir().expect("a directory");
    let server = Server::start(&config(&realm, &[&a], store.path()));
    let mut user = User::of(&a, &server);
    fails(&user.add_stream("disk", &json!({})), "insufficient storage resources available");
    is_ok(&user.add_stream("memory", &json!({"storage": "memory"})));
}

#[test]
fn a_deleted_account_gets_its_streams_back_when_new_claims_are_pushed() {
    let realm = Realm::new();
    let mut a = Tenant::new("A");
    a.claims.account.limits.jetstream = UNLIMITED;
    let store = tempfile::tempdir().expect("a directory");
    let server = with_directory(&realm, store.path(), "256MB");
    let mut admin = realm.admin(&server);
    let token = realm.token(&a);
    let update = |admin: &mut support::realm::Admin, token: &str| {
        let response = admin.ask_json("$SYS.REQ.CLAIMS.UPDATE", token);
        assert_eq!(response["data"]["message"], "jwt updated", "{response}");
    };
    update(&mut admin, &token);
    let mut user = User::of(&a, &server);
    is_ok(&user.add_stream("foo", &json!({})));
    is_ok(&user.request("foo", b"Hello World"));
    is_ok(&user.request("foo", b"Hello Again"));
    delete(&realm, &mut admin, &a);
    user.0.expect_error("Account Authentication Expired");
    user.0.expect_close();
    a.user().refused(&server);
    update(&mut admin, &token);
    a.user().refused(&server);
    a.claims.account.limits.jetstream = JetStreamLimits { disk_storage: 10 << 20, ..UNLIMITED };
    update(&mut admin, &realm.token(&a));
    let mut user = User::of(&a, &server);
    let info = user.api("INFO", &json!({}));
    assert_eq!((&info["limits"]["max_storage"], &info["streams"]), (&json!(10 << 20), &json!(1)));
    let stream = user.api("STREAM.INFO.foo", &json!({}));
    assert_eq!(stream["state"]["messages"], 2);
    let message = user.api("STREAM.MSG.GET.foo", &json!({"seq": 1}));
    assert_eq!(message["message"]["data"], "SGVsbG8gV29ybGQ=");
}
