//! Clients' certificates: verified, pinned, shown.

use data_encoding::HEXLOWER;
use eventloop::rustls::HandshakeKind;
use eventloop::rustls::version::{TLS12, TLS13};
use sha2::{Digest, Sha256};
use std::time::{Duration, SystemTime};
use support::certificates::{Authority, Pair};
use support::tls_wire::{Secure, Setup};
use support::{Server, wait_until};
use x509_parser::prelude::FromDer;

fn start(authority: &Authority, tls: &str, others: &str) -> Server {
    let (files, ca) = (authority.server_config(), authority.ca_config());
    Server::start(&format!("debug: true\n{others}\ntls {{ {files}, {ca}, {tls} }}"))
}

fn spki_sha256(pair: &support::certificates::Pair) -> String {
    let der = pair.der();
    let (_, parsed) = x509_parser::certificate::X509Certificate::from_der(&der).unwrap();
    HEXLOWER.encode(&Sha256::digest(parsed.public_key().raw))
}

#[test]
fn verify_requires_a_client_certificate_from_the_configured_ca() {
    let authority = Authority::new();
    let server = start(&authority, "verify: true", "");
    let own = authority.client("jim");
    for version in [&TLS12, &TLS13] {
        let mut setup = Setup::new(&authority);
        setup.versions = vec![version];
        assert!(Secure::try_client(server.address(), &setup, "").is_err());
        let setup = setup.with_certificate(&own);
        let mut client = Secure::client(server.address(), &setup);
        assert_eq!(client.info["tls_verify"], true);
        client.sync();
    }
    server.wait_for_log("TLS handshake error: tls: client didn't provide a certificate");
    server.wait_for_log("Client connection closed: TLS Handshake Failure");
}

#[test]
fn verify_optional_admits_a_client_without_a_certificate_but_not_with_an_untrusted_one() {
    let authority = Authority::new();
    let server = start(&authority, "verify: Optional", "http: \"127.0.0.1:-1\"");
    let (own, stranger) = (authority.client("jim"), Authority::new().client("mallory"));
    let mut clients = Vec::new();
    for version in [&TLS12, &TLS13] {
        let setup = Setup { versions: vec![version], ..Setup::new(&authority) };
        clients.push(Secure::client(server.address(), &setup));
        clients.push(Secure::client(server.address(), &setup.clone().with_certificate(&own)));
        assert!(
            Secure::try_client(server.address(), &setup.with_certificate(&stranger), "").is_err()
        );
    }
    assert!(clients[0].info.get("tls_verify").is_none());
    assert_eq!(server.monitor_text("/connz?auth=1").matches("CN=jim").count(), 2);
}

#[test]
fn a_certificate_from_an_unknown_ca_is_refused_and_named_in_the_log() {
    let authority = Authority::new();
    let server = start(&authority, "verify: true", "");
    let stranger = Authority::new().client("mallory");
    let setup = Setup::new(&authority).with_certificate(&stranger);
    assert!(Secure::try_client(server.address(), &setup, "").is_err());
    let line = server.wait_for_log(
        "TLS handshake error: tls: failed to verify certificate: \
         x509: certificate signed by unknown authority",
    );
    let fingerprint = HEXLOWER.encode(&Sha256::digest(stranger.der()));
    assert!(line.ends_with(&format!(" (CN=mallory,O=Sawmill SHA-256: {fingerprint})")), "{line}");
    assert!(line.contains("[ERR]"), "{line}");
}

/// Client libraries show the alert to their users.
#[test]
fn clients_are_told_what_is_wrong_with_their_certificate() {
    let authority = Authority::named("one name");
    let server = start(&authority, "verify: true", "");
    let old = authority.issue(|params| params.not_after = rcgen::date_time_ymd(2020, 1, 2));
    let cases = [
        (Authority::new().client("mallory"), "UnknownCA"),
        (Authority::named("one name").client("mallory"), "UnknownCA"),
        (old, "CertificateExpired"),
        (authority.server("localhost"), "BadCertificate"),
    ];
    for version in [&TLS12, &TLS13] {
        for (certificate, alert) in &cases {
            let mut setup = Setup::new(&authority).with_certificate(certificate);
            setup.versions = vec![version];
            let refused = Secure::try_client(server.address(), &setup, "").err();
            let refused = refused.expect("a refusal").to_string();
            assert!(refused.ends_with(alert), "{refused} instead of {alert}");
        }
    }
    server.wait_for_log("x509: certificate specifies an incompatible key usage (CN=localhost");
}

/// `openssl req -x509` creates CA certificates, which clients then present.
#[test]
fn a_self_signed_ca_certificate_in_ca_file_is_accepted_as_a_client_certificate() {
    let (authority, own) = (Authority::new(), Authority::new());
    let all = authority.pem() + &own.pem();
    std::fs::write(authority.dir.path().join("ca.pem"), all).unwrap();
    let server = start(&authority, "verify: true", "");
    let certificate = |of: &Authority| Pair { chain: of.pem(), key: of.key().serialize_pem() };
    for version in [&TLS12, &TLS13] {
        let mut setup = Setup::new(&authority).with_certificate(&certificate(&own));
        setup.versions = vec![version];
        Secure::client(server.address(), &setup).sync();
    }
    let setup = Setup::new(&authority).with_certificate(&certificate(&Authority::new()));
    assert!(Secure::try_client(server.address(), &setup, "").is_err());
}

#[test]
fn an_expired_certificate_is_refused() {
    let authority = Authority::new();
    let server = start(&authority, "verify: true", "");
    let old = authority.issue(|params| params.not_after = rcgen::date_time_ymd(2020, 1, 2));
    let setup = Setup::new(&authority).with_certificate(&old);
    assert!(Secure::try_client(server.address(), &setup, "").is_err());
    let line = server.wait_for_log("x509: certificate has expired or is not yet valid");
    assert!(line.contains(" is after 2020-01-02T00:00:00Z"), "{line}");
}

#[test]
fn only_pinned_keys_are_accepted() {
    let authority = Authority::new();
    let (pinned, other) = (authority.client("pinned"), authority.client("other"));
    let pin = spki_sha256(&pinned).to_uppercase();
    let server = start(&authority, &format!("verify: true, pinned_certs: [\"{pin}\"]"), "");
    let setup = Setup::new(&authority).with_certificate(&pinned);
    Secure::client(server.address(), &setup).sync();
    let setup = Setup::new(&authority).with_certificate(&other);
    assert!(Secure::try_client(server.address(), &setup, "").is_err());
    let line = server.wait_for_log("TLS handshake error: certificate not pinned");
    assert!(line.contains("[ERR]"), "{line}");
    let line = server.wait_for_log("Failed pinned cert test for key id: ");
    assert!(line.ends_with(&spki_sha256(&other)), "{line}");
    server.wait_for_log("Client connection closed: TLS Handshake Failure");
}

#[test]
fn pinned_certs_refuses_a_client_without_a_certificate() {
    let authority = Authority::new();
    let pin = "a".repeat(64);
    let server = start(&authority, &format!("pinned_certs: [\"{pin}\"]"), "");
    assert!(Secure::try_client(server.address(), &Setup::new(&authority), "").is_err());
    server.wait_for_log("Failed pinned cert test as client did not provide a certificate");
}

#[test]
fn monitoring_shows_the_session_and_the_certificate() {
    let authority = Authority::new();
    let server = start(&authority, "verify: true", "http: \"127.0.0.1:-1\"");
    let own = authority.client("jim");
    let setup = Setup::new(&authority).with_certificate(&own);
    let mut client = Secure::client(server.address(), &setup);
    let shown = server.monitor("/connz?auth=1")["connections"][0].clone();
    assert_eq!(shown["tls_version"], "1.3");
    assert_eq!(shown["tls_cipher_suite"], "TLS_AES_128_GCM_SHA256");
    assert!(shown.get("tls_first").is_none());
    let certificate = &shown["tls_peer_certs"][0];
    assert_eq!(certificate["subject"], "CN=jim,O=Sawmill");
    assert_eq!(certificate["spki_sha256"], spki_sha256(&own));
    assert_eq!(certificate["cert_sha256"], HEXLOWER.encode(&Sha256::digest(own.der())));
    assert!(server.monitor("/connz")["connections"][0].get("tls_peer_certs").is_none());
    let varz = server.monitor("/varz");
    assert_eq!((&varz["tls_required"], &varz["tls_verify"]), (&true.into(), &true.into()));
    assert!(varz["tls_cert_not_after"].as_str().unwrap().ends_with('Z'));
    client.sync();
    drop(client);
    let closed = wait_until("the connection is closed", || {
        let closed = server.monitor("/connz?state=closed&auth=1");
        closed["connections"].get(0).cloned()
    });
    assert_eq!(closed["tls_version"], "1.3");
    assert!(closed.get("tls_peer_certs").is_none());
}

#[test]
fn resumed_sessions_keep_the_clients_identity() {
    let authority = Authority::new();
    let server = start(&authority, "verify: true", "http: \"127.0.0.1:-1\"");
    let own = authority.client("jim");
    let setup = Setup::new(&authority).with_certificate(&own);
    // Tickets are kept from one connection to the next.
    let config = setup.config();
    let mut kinds = Vec::new();
    for _ in 0..2 {
        let mut client = Secure::connect_with(server.address(), &config);
        client.try_greet("").unwrap();
        kinds.push(client.stream.conn.handshake_kind());
        let shown = server.monitor("/connz?auth=1&sort=start");
        let last = shown["connections"].as_array().unwrap().last().unwrap().clone();
        assert_eq!(last["tls_peer_certs"][0]["subject"], "CN=jim,O=Sawmill");
    }
    assert_eq!(kinds[1], Some(HandshakeKind::Resumed));
}

/// Regression test: a client with a ticket no longer needed a valid certificate, and got a new
/// ticket each time.
#[test]
#[ignore = "long"]
fn sessions_are_not_resumed_when_the_certificate_has_expired() {
    let authority = Authority::new();
    let server = start(&authority, "verify: true", "");
    for version in [&TLS12, &TLS13] {
        // On a busy machine, the certificate may expire before the client connects.
        let config = wait_until("a client is let in", || {
            let end = SystemTime::now() + Duration::from_secs(2);
            let brief = authority.issue(|params| params.not_after = end.into());
            let mut setup = Setup::new(&authority).with_certificate(&brief);
            setup.versions = vec![version];
            let config = setup.config();
            let come = |kind| {
                let mut client = Secure::try_connect_with(server.address(), &config).ok()?;
                client.try_greet("").ok()?;
                (client.stream.conn.handshake_kind() == Some(kind)).then_some(())
            };
            come(HandshakeKind::Full)?;
            come(HandshakeKind::Resumed)?;
            Some(config)
        });
        wait_until("it is let in no more", || {
            let client = Secure::try_connect_with(server.address(), &config);
            client.and_then(|mut client| client.try_greet("")).is_err().then_some(())
        });
    }
    server.wait_for_log("x509: certificate has expired or is not yet valid");
}

/// Regression test: 30 CAs with one name, made by the client, kept a reactor busy for 80 ms.
#[test]
fn a_chain_with_many_same_named_cas_is_refused_at_the_signature_check_limit() {
    let authority = Authority::named("X");
    let server = start(&authority, "verify: true", "");
    let mut pair = Authority::named("X").client("jim");
    for _ in 0..30 {
        pair.chain.push_str(&Authority::named("X").pem());
    }
    let setup = Setup::new(&authority).with_certificate(&pair);
    assert!(Secure::try_client(server.address(), &setup, "").is_err());
    let line = server.wait_for_log("signature check attempts limit reached while verifying");
    assert!(line.contains(" (CN=jim,O=Sawmill SHA-256: "), "{line}");
}

/// Instead of a CA, the file may list the certificates of the allowed clients.
#[test]
fn a_client_certificate_listed_in_the_ca_file_is_accepted() {
    let (authority, unknown) = (Authority::new(), Authority::new());
    let (own, other) = (unknown.client("own"), unknown.client("other"));
    let all = authority.pem() + &own.chain;
    std::fs::write(authority.dir.path().join("ca.pem"), all).unwrap();
    let server = start(&authority, "verify: true", "");
    for version in [&TLS12, &TLS13] {
        let with = |pair: &Pair| {
            let mut setup = Setup::new(&authority).with_certificate(pair);
            setup.versions = vec![version];
            Secure::try_client(server.address(), &setup, "")
        };
        with(&own).expect("is let in").sync();
        assert!(with(&other).is_err());
    }
}

#[test]
fn verify_and_map_maps_a_certificate_to_a_user() {
    let authority = Authority::new();
    let users = "authorization { users: [ { user: \"a@example\" }, { user: \"spiffe://x/b\" }, \
                 { user: \"O=Sawmill,CN=jim\", permissions: { publish: foo } }, \
                 { user: \"c.example\", password: secret }, { user: \"d.example\" }, \
                 { user: \"w@example\", allowed_connection_types: [WEBSOCKET] } ] }";
    let server = start(&authority, "verify_and_map: true", users);
    let with_name =
        |name: rcgen::SanType| authority.issue(|params| params.subject_alt_names = vec![name]);
    let email = with_name(rcgen::SanType::Rfc822Name("a@example".try_into().unwrap()));
    let uri = with_name(rcgen::SanType::URI("spiffe://x/b".try_into().unwrap()));
    let dns = with_name(rcgen::SanType::DnsName("c.example".try_into().unwrap()));
    let refused = "-ERR 'Authorization Violation'".to_owned();
    let outcome = |pair: &support::certificates::Pair, options: &str| {
        let setup = Setup::new(&authority).with_certificate(pair);
        let client = Secure::try_client(server.address(), &setup, options);
        client.map(|_| ()).map_err(|e| e.to_string())
    };
    for pair in [&email, &uri, &authority.client("jim")] {
        assert_eq!(outcome(pair, ""), Ok(()));
    }
    assert_eq!(outcome(&authority.client("joe"), ""), Err(refused.clone()));
    server.wait_for_log("User in cert [\"CN=joe,O=Sawmill\"], not found");
    assert!(Secure::try_client(server.address(), &Setup::new(&authority), "").is_err());
    // Of several names, the first that matches a user is used. The subject is tried last.
    let unknown = || rcgen::SanType::DnsName("x.example".try_into().unwrap());
    let second = authority.issue(|params| {
        let known = rcgen::SanType::DnsName("d.example".try_into().unwrap());
        params.subject_alt_names = vec![unknown(), known];
    });
    assert_eq!(outcome(&second, ""), Ok(()));
    let subject = authority.issue(|params| {
        params.distinguished_name.push(rcgen::DnType::CommonName, "jim");
        params.distinguished_name.push(rcgen::DnType::OrganizationName, "Sawmill");
        params.subject_alt_names = vec![unknown()];
    });
    // The client gets the permissions of the user that its certificate maps to.
    let setup = Setup::new(&authority).with_certificate(&subject);
    let mut jim = Secure::client(server.address(), &setup);
    jim.send("PUB foo 0\r\n\r\nPUB bar 0\r\n\r\n");
    assert_eq!(jim.line(), "-ERR 'Permissions Violation for Publish to \"bar\"'");
    jim.sync();
    let elsewhere = with_name(rcgen::SanType::Rfc822Name("w@example".try_into().unwrap()));
    assert_eq!(outcome(&elsewhere, ""), Err(refused.clone()));
    // The user's password is still required, and a user name in CONNECT is ignored.
    assert_eq!(outcome(&dns, ""), Err(refused));
    assert_eq!(outcome(&dns, "\"user\":\"other\",\"pass\":\"secret\""), Ok(()));
}
