//! Fetching claims from an account server or a directory, including failures.

use super::{Realm, Tenant, full, now};
use eventloop::rustls::crypto::aws_lc_rs;
use eventloop::rustls::server::WebPkiClientVerifier;
use eventloop::rustls::{RootCertStore, ServerConfig, ServerConnection, StreamOwned};
use nats_base::jwt::ExportKind;
use nats_base::jwt::import_export::{Export, Import};
use nkeys::KeyPair;
use parking_lot::Mutex;
use std::collections::BTreeMap;
use std::io::{Read, Write};
use std::net::{TcpListener, TcpStream};
use std::sync::Arc;
use support::certificates::Authority;
use support::{Server, wait_until};

/// The claims that an account server has, and the requests that it has received.
#[derive(Default)]
struct Known {
    /// The claims by account. The entry without an account is the response to the reachability
    /// check.
    responses: BTreeMap<String, String>,
    requested: Vec<String>,
    /// The connections that are left without a response.
    waiting: Vec<TcpStream>,
}

/// An account server. It never answers for accounts whose claims are `?`.
#[derive(Clone)]
struct Source {
    url: String,
    known: Arc<Mutex<Known>>,
}

impl Source {
    fn start(realm: &Realm, tenants: &[&Tenant]) -> Source {
        let listener = TcpListener::bind("127.0.0.1:0").expect("a port");
        let url = format!("http://{}/A/", listener.local_addr().expect("an address"));
        let source = Source { url, known: Arc::default() };
        source.set("", "ok");
        for tenant in tenants.iter().copied().chain([&realm.system]) {
            source.set(&tenant.id(), &realm.token(tenant));
        }
        let known = source.known.clone();
        std::thread::spawn(move || {
            for stream in listener.incoming() {
                let Ok(mut stream) = stream else { break };
                if serve(&mut stream, &known) == Served::Waits {
                    known.lock().waiting.push(stream);
                }
            }
        });
        source
    }

    /// Starts an account server with TLS, which requires a client certificate from the authority.
    fn start_encrypted(realm: &Realm, tenants: &[&Tenant], authority: &Authority) -> Source {
        let listener = TcpListener::bind("127.0.0.1:0").expect("a port");
        let port = listener.local_addr().expect("an address").port();
        let source = Source::start(realm, tenants);
        let known = source.known.clone();
        let pair = authority.server("localhost");
        let mut roots = RootCertStore::empty();
        roots.add(authority.der()).expect("an authority");
        let provider = Arc::new(aws_lc_rs::default_provider());
        let clients = WebPkiClientVerifier::builder_with_provider(roots.into(), provider.clone());
        let config = ServerConfig::builder_with_provider(provider)
            .with_safe_default_protocol_versions()
            .expect("versions")
            .with_client_cert_verifier(clients.build().expect("a verifier"))
            .with_single_cert(vec![pair.der()], pair.key_der())
            .expect("a certificate");
        let config = Arc::new(config);
        std::thread::spawn(move || {
            for stream in listener.incoming() {
                let Ok(stream) = stream else { break };
                let session = ServerConnection::new(config.clone()).expect("a session");
                let mut stream = StreamOwned::new(session, stream);
                serve(&mut stream, &known);
                stream.conn.send_close_notify();
                let _ = stream.flush();
            }
        });
        Source { url: format!("https://localhost:{port}/A/"), known: source.known }
    }

    fn set(&self, account: &str, token: &str) {
        self.known.lock().responses.insert(account.to_owned(), token.to_owned());
    }

    fn forget(&self, account: &str) {
        self.known.lock().responses.remove(account);
    }

    /// How often it was asked for these claims.
    fn requested(&self, account: &str) -> usize {
        self.known.lock().requested.iter().filter(|a| *a == account).count()
    }

    fn total(&self) -> usize {
        self.known.lock().requested.len()
    }

    fn config(&self, realm: &Realm) -> String {
        format!("{}resolver: URL(\"{}\")\n", realm.head(), self.url)
    }
}

#[derive(PartialEq, Eq)]
enum Served {
    Done,
    Waits,
}

fn serve(stream: &mut (impl Read + Write), known: &Mutex<Known>) -> Served {
    let mut request = Vec::new();
    let mut chunk = [0; 1024];
    while !request.ends_with(b"\r\n\r\n") {
        match support::uninterrupted(|| stream.read(&mut chunk)) {
            Ok(n) if n > 0 => request.extend_from_slice(&chunk[..n]),
            _ => return Served::Done,
        }
    }
    let text = String::from_utf8_lossy(&request);
    let path = text.split(' ').nth(1).unwrap_or_default();
    let account = path.strip_prefix("/A/").unwrap_or("no path of ours").to_owned();
    let response = {
        let mut known = known.lock();
        let response = known.responses.get(&account).cloned();
        known.requested.push(account);
        response
    };
    let response = match response.as_deref() {
        Some("?") => return Served::Waits,
        Some(body) => format!("HTTP/1.1 200 OK\r\nContent-Length: {}\r\n\r\n{body}", body.len()),
        None => "HTTP/1.1 404 Not Found\r\nContent-Length: 0\r\n\r\n".to_owned(),
    };
    let _ = stream.write_all(response.as_bytes());
    Served::Done
}

#[test]
fn claims_are_fetched_over_tls_with_a_client_certificate() {
    let realm = Realm::new();
    let a = Tenant::new("A");
    let authority = Authority::new();
    let source = Source::start_encrypted(&realm, &[&a], &authority);
    let (cert, key) = authority.write("resolver", &authority.client("resolver"));
    let ca = authority.dir.path().join("ca.pem");
    let config = source.config(&realm);
    let server = Server::start(&format!(
        "{config}resolver_tls {{ cert_file: {cert:?}, key_file: {key:?}, ca_file: {ca:?} }}\n"
    ));
    let wire = a.user().accepted(&server);
    assert_eq!(wire.info["remote_account"], a.id());
    let without = format!("port: -1\n{config}resolver_tls {{ ca_file: {ca:?} }}\n");
    let (code, output) = Server::launch(Some(&without), &[]).wait_for_exit();
    assert_eq!(code, Some(1));
    assert!(output.contains("could not fetch"), "{output}");
}

#[test]
fn a_reload_changes_the_resolver_url_and_its_tls_settings() {
    let realm = Realm::new();
    let [a, b, c] = ["A", "B", "C"].map(Tenant::new);
    let authority = Authority::new();
    let source = Source::start_encrypted(&realm, &[&a, &b], &authority);
    let (cert, key) = authority.write("resolver", &authority.client("resolver"));
    let ca = authority.dir.path().join("ca.pem");
    let config = source.config(&realm);
    let shown = format!(
        "{config}resolver_tls {{ cert_file: {cert:?}, key_file: {key:?}, ca_file: {ca:?} }}\n"
    );
    let server = Server::start(&shown);
    a.user().accepted(&server);
    assert_eq!(server.reload(&config), Ok(()));
    b.user().login(&server).expect_close();
    assert_eq!(server.reload(&shown), Ok(()));
    b.user().accepted(&server);
    let another = Source::start(&realm, &[&c]);
    assert_eq!(server.reload(&another.config(&realm)), Ok(()));
    c.user().accepted(&server);
    assert_eq!(another.requested(&c.id()), 1);
}

#[test]
fn claims_are_fetched_on_the_first_login_and_not_on_reload() {
    let realm = Realm::new();
    let a = Tenant::new("A");
    let source = Source::start(&realm, &[&a]);
    let server = Server::start(&source.config(&realm));
    assert_eq!((source.requested(""), source.requested(&a.id())), (1, 0));
    let mut wire = a.user().accepted(&server);
    a.user().accepted(&server);
    assert_eq!(source.requested(&a.id()), 1);
    let before = source.total();
    assert_eq!(server.reload(&format!("max_payload: 1000\n{}", source.config(&realm))), Ok(()));
    a.user().accepted(&server);
    wire.expect_nothing();
    assert_eq!(source.total(), before);
    // At the next startup, the account server is unreachable.
    let gone = TcpListener::bind("127.0.0.1:0").expect("a port");
    let url = format!("http://{}/A/", gone.local_addr().expect("an address"));
    drop(gone);
    let config = format!("port: -1\n{}resolver: URL(\"{url}\")\n", realm.head());
    let (code, output) = Server::launch(Some(&config), &[]).wait_for_exit();
    assert_eq!(code, Some(1));
    assert!(output.contains("could not fetch"), "{output}");
}

#[test]
fn a_hanging_fetch_for_one_account_does_not_delay_other_accounts() {
    let realm = Realm::new();
    let source = Source::start(&realm, &[]);
    let server =
        Server::start(&format!("{}authorization {{ timeout: 30 }}\n", source.config(&realm)));
    // Retry, because on a slow machine the hanging fetches may time out before the other users have
    // logged in.
    wait_until("others come in meanwhile", || {
        let (hung, also_hung, fast, faster) =
            (Tenant::new("H"), Tenant::new("I"), Tenant::new("F"), Tenant::new("G"));
        for tenant in [&hung, &also_hung] {
            source.set(&tenant.id(), "?");
        }
        for tenant in [&fast, &faster] {
            source.set(&tenant.id(), &realm.token(tenant));
        }
        let mut waits = hung.user().login(&server);
        let _waits_too = hung.user().login(&server);
        let _also_waits = also_hung.user().login(&server);
        wait_until("both are asked for", || {
            (source.requested(&hung.id()) > 0 && source.requested(&also_hung.id()) > 0)
                .then_some(())
        });
        fast.user().accepted(&server);
        faster.user().accepted(&server);
        let requested = source.requested(&hung.id());
        let still_waits = waits.has_nothing_yet();
        // Two users of one account wait for one request.
        still_waits.then(|| assert_eq!(requested, 1))
    });
}

#[test]
fn a_login_is_refused_when_the_claims_fetch_times_out() {
    let realm = Realm::new();
    let (a, b) = (Tenant::new("A"), Tenant::new("B"));
    let source = Source::start(&realm, &[&a]);
    source.set(&b.id(), "?");
    let server =
        Server::start(&format!("{}authorization {{ timeout: 30 }}\n", source.config(&realm)));
    let mut other = a.user().accepted(&server);
    let mut waits = b.user().login(&server);
    wait_until("it is asked", || (source.requested(&b.id()) > 0).then_some(()));
    // Existing connections are not affected.
    other.expect_nothing();
    // The client gets no authorization error, after which it would stop reconnecting.
    waits.expect_close();
    server.wait_for_log("could not fetch");
}

#[test]
fn an_import_becomes_active_when_its_exporter_is_fetched_on_a_later_attempt() {
    let (realm, (a, b)) = (Realm::new(), exporter_and_importer());
    let source = Source::start(&realm, &[&a, &b]);
    source.forget(&a.id());
    let server = Server::start(&source.config(&realm));
    let mut importer = b.user().accepted(&server);
    importer.send("SUB test 1\r\n");
    importer.expect_nothing();
    assert_eq!(source.requested(&a.id()), 1);
    source.set(&a.id(), &realm.token(&a));
    let mut exporter = a.user().accepted(&server);
    assert_eq!(source.requested(&a.id()), 2);
    wait_until("the import is made", || {
        exporter.send("PUB test 0\r\n\r\n");
        exporter.expect_nothing();
        (!importer.sync().is_empty()).then_some(())
    });
}

/// An account that exports the stream `test`, and one that imports it.
fn exporter_and_importer() -> (Tenant, Tenant) {
    let (mut a, mut b) = (Tenant::new("A"), Tenant::new("B"));
    a.claims.account.exports =
        vec![Export { subject: "test".to_owned(), share: ExportKind::Stream, ..Export::default() }];
    b.claims.account.imports = vec![Import {
        account: a.id(),
        subject: "test".to_owned(),
        share: ExportKind::Stream,
        ..Import::default()
    }];
    (a, b)
}

#[test]
fn an_import_becomes_active_when_its_missing_export_is_pushed() {
    let (realm, (mut a, b)) = (Realm::new(), exporter_and_importer());
    let exports = std::mem::take(&mut a.claims.account.exports);
    let source = Source::start(&realm, &[&a, &b]);
    let server = Server::start(&source.config(&realm));
    let (mut importer, mut exporter) = (b.user().accepted(&server), a.user().accepted(&server));
    importer.send("SUB test 1\r\n");
    importer.expect_nothing();
    let mut arrives = || {
        exporter.send("PUB test 0\r\n\r\n");
        exporter.expect_nothing();
        !importer.sync().is_empty()
    };
    assert!(!arrives());
    a.claims.account.exports = exports;
    let update = format!("$SYS.REQ.ACCOUNT.{}.CLAIMS.UPDATE", a.id());
    realm.admin(&server).ask_json(&update, &realm.token(&a));
    wait_until("the import is made", || arrives().then_some(()));
}

#[test]
fn a_subscription_on_another_server_gets_messages_once_the_accounts_are_fetched() {
    let (realm, (a, b)) = (Realm::new(), exporter_and_importer());
    let source = Source::start(&realm, &[&a, &b]);
    let member = |routes: &str| {
        let cluster = format!("cluster {{ name: C, listen: '127.0.0.1:-1', routes: [{routes}] }}");
        Server::start(&format!("{}http: '127.0.0.1:-1'\n{cluster}", source.config(&realm)))
    };
    let first = member("");
    let line = first.wait_for_log("Listening for route connections on ");
    let second = member(&format!("'nats://{}'", line.rsplit(' ').next().expect("an address")));
    second.wait_for_monitor("/varz", |varz| varz["routes"] == 4);
    let mut subscriber = b.user().accepted(&first);
    subscriber.send("SUB test 1\r\n");
    subscriber.expect_nothing();
    for tenant in [&b, &a] {
        let mut publisher = tenant.user().accepted(&second);
        let message = format!("PUB test {}\r\n{}\r\n", tenant.id().len(), tenant.id());
        wait_until("a message over the route", || {
            publisher.send(&message);
            publisher.expect_nothing();
            subscriber.sync().iter().any(|line| line.contains(&tenant.id())).then_some(())
        });
    }
    assert_eq!(
        (source.requested(&a.id()), source.requested(&b.id())),
        (2, 2),
        "once by each server"
    );
}

#[test]
fn imports_without_an_export_are_not_retried_forever() {
    let realm = Realm::new();
    let (mut a, mut b) = (Tenant::new("A"), Tenant::new("B"));
    let test = |of: &Tenant| Import {
        account: of.id(),
        subject: "test".to_owned(),
        share: ExportKind::Stream,
        ..Import::default()
    };
    let (of_a, of_b) = (test(&a), test(&b));
    a.claims.account.imports = vec![of_b];
    b.claims.account.imports = vec![of_a];
    let source = Source::start(&realm, &[&a, &b]);
    let server = Server::start(&source.config(&realm));
    let (mut one, mut two) = (a.user().accepted(&server), b.user().accepted(&server));
    let text = "Error adding stream import to account";
    server.wait_for_log(text);
    let mut admin = realm.admin(&server);
    for tenant in [&mut a, &mut b] {
        tenant.claims.base.name.push('2');
        admin.push(&realm, tenant);
    }
    one.expect_nothing();
    two.expect_nothing();
    // Each account was fetched when it was needed, and not again and again.
    assert_eq!((source.requested(&a.id()), source.requested(&b.id())), (1, 1));
    assert!(server.log_lines().iter().filter(|line| line.contains(text)).count() <= 8);
}

#[test]
fn expired_claims_are_fetched_again_at_a_login() {
    let realm = Realm::new();
    let mut a = Tenant::new("A");
    a.claims.account.limits.connections = 10;
    let source = Source::start(&realm, &[&a]);
    let server = Server::start(&source.config(&realm));
    // The first login fetches the claims. The server's startup must not use up the time until the
    // claims expire.
    a.claims.base.expires = now() + 4;
    source.set(&a.id(), &realm.token(&a));
    let wires = [(); 4].map(|()| a.user().accepted(&server));
    for mut wire in wires {
        wire.expect_error("Account Authentication Expired");
        wire.expect_close();
    }
    a.user().refused(&server);
    a.claims.base.expires = now() + 1000;
    a.claims.account.limits.connections = 2;
    source.set(&a.id(), &realm.token(&a));
    let first = wait_until("it is fetched again", || {
        let mut wire = a.user().login(&server);
        (wire.line() == "PONG").then_some(wire)
    });
    let _second = a.user().accepted(&server);
    let mut third = a.user().login(&server);
    third.expect_error("maximum account active connections exceeded");
    third.expect_close();
    drop(first);
}

#[test]
fn a_login_is_refused_in_time_if_no_server_has_the_claims() {
    let realm = Realm::new();
    let a = Tenant::new("A");
    for kind in ["full", "cache"] {
        let server = Server::start(&format!(
            "{}resolver: {{ type: {kind}, dir: \"./jwt\", timeout: \"100ms\" }}\n{}",
            realm.head(),
            realm.preload(&[&realm.system])
        ));
        a.user().refused(&server);
        server.wait_for_log("Account fetch failed: ");
        realm.admin(&server);
    }
}

#[test]
fn accounts_can_be_deleted_from_full_and_cache_resolvers() {
    let mut realm = Realm::new();
    let signer = KeyPair::new_operator();
    realm.claims.signing_keys = vec![signer.public_key()];
    let a = Tenant::new("A");
    let by_signer = |tenant: &Tenant| tenant.claims.encode(&signer, now()).expect("claims");
    for resolver in ["type: full, allow_delete: true", "type: cache"] {
        let server = Server::start(&format!(
            "{}resolver: {{ {resolver}, dir: \"./jwt\" }}\nresolver_preload: {{ {}: {}\n{}: {} }}\n",
            realm.head(),
            realm.system.id(),
            by_signer(&realm.system),
            a.id(),
            by_signer(&a)
        ));
        let mut wire = a.user().accepted(&server);
        let mut admin = realm.admin(&server);
        let mut delete = |key: &KeyPair, accounts: &[String]| {
            let base = nats_base::jwt::Base { subject: key.public_key(), ..Default::default() };
            let body = serde_json::json!({ "accounts": accounts });
            let token = nats_base::jwt::encode(&base, &body, key, now()).expect("claims");
            let response = admin.ask_json("$SYS.REQ.CLAIMS.DELETE", &token);
            let list = admin.ask_json("$SYS.REQ.CLAIMS.LIST", "")["data"].to_string();
            assert!(list.contains(&realm.system.id()), "{list}");
            let text = response["data"]["message"].as_str().unwrap_or_else(|| panic!("{response}"));
            (text.to_owned(), list.contains(&a.id()))
        };
        assert_eq!(delete(&realm.operator, &[]), ("deleted 0 accounts".to_owned(), true));
        // An account that is already gone counts as deleted.
        for _ in 0..2 {
            assert_eq!(delete(&signer, &[a.id()]), ("deleted 1 accounts".to_owned(), false));
        }
        wire.expect_error("Account Authentication Expired");
        wire.expect_close();
    }
}

#[test]
fn a_delete_request_is_refused_without_allow_delete() {
    let realm = Realm::new();
    let a = Tenant::new("A");
    let config = format!("{}{}", full(&realm, ""), realm.preload(&[&realm.system, &a]));
    let server = Server::start(&config);
    let base = nats_base::jwt::Base { subject: realm.operator.public_key(), ..Default::default() };
    let body = serde_json::json!({ "accounts": [a.id()] });
    let token = nats_base::jwt::encode(&base, &body, &realm.operator, now()).expect("claims");
    let mut admin = realm.admin(&server);
    let response = admin.ask_json("$SYS.REQ.CLAIMS.DELETE", &token);
    let text = response["error"]["description"].as_str().expect("an error");
    assert!(text.ends_with("delete must be enabled in server config"), "{response}");
    a.user().accepted(&server);
}
