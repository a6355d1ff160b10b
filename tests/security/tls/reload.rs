//! TLS that changes while the server runs.

use eventloop::rustls::version::TLS12;
use support::certificates::Authority;
use support::tls_wire::{Secure, Setup, open};
use support::{Server, Wire};

fn members(authority: &Authority, name: &str) -> String {
    let (cert, key) = authority.write(name, &authority.server("localhost"));
    format!("cert_file: {cert:?}, key_file: {key:?}")
}

#[test]
fn tls_is_switched_on_and_off_for_new_connections() {
    let authority = Authority::new();
    let on = format!("tls {{ {} }}", members(&authority, "a"));
    let server = Server::start("");
    let mut plain = server.client("");
    assert_eq!(server.reload(&on), Ok(()));
    server.wait_for_log("Reloaded: tls = enabled");
    // With TLS there is more time to authenticate.
    server.wait_for_log("Reloaded: authorization timeout = 3");
    plain.expect_nothing();
    let mut secure = Secure::client(server.address(), &Setup::new(&authority));
    assert_eq!(secure.info["tls_required"], true);
    assert_eq!(server.reload(""), Ok(()));
    server.wait_for_log("Reloaded: tls = disabled");
    assert!(server.connect().info.get("tls_required").is_none());
    server.client("").expect_nothing();
    secure.send("SUB foo 1\r\nPUB foo 5\r\nhello\r\n");
    secure.expect("MSG foo 1 5\r\nhello\r\n");
}

#[test]
fn a_new_certificate_and_new_rules_apply_to_new_handshakes() {
    let (one, two) = (Authority::new(), Authority::new());
    let server = Server::start(&format!("tls {{ {} }}", members(&one, "a")));
    let mut before = Secure::client(server.address(), &Setup::new(&one));
    before.send("SUB foo 1\r\n");
    before.sync();
    let config = format!("tls {{ {}, {}, verify: true }}", members(&two, "b"), two.ca_config());
    assert_eq!(server.reload(&config), Ok(()));
    assert!(Secure::try_client(server.address(), &Setup::new(&one), "").is_err());
    let setup = Setup::new(&two);
    assert!(Secure::try_client(server.address(), &setup, "").is_err(), "no certificate");
    let mut after = Secure::client(server.address(), &setup.with_certificate(&two.client("c")));
    assert_eq!(after.info["tls_verify"], true);
    after.send("PUB foo 5\r\nhello\r\n");
    before.expect("MSG foo 1 5\r\nhello\r\n");
}

#[test]
fn renewed_certificate_files_take_effect_without_a_reload() {
    let (one, two) = (Authority::new(), Authority::new());
    let config = format!("tls {{ {} }}", members(&one, "server"));
    let server = Server::start(&config);
    Secure::client(server.address(), &Setup::new(&one)).sync();
    let renewed = two.server("localhost");
    let (cert, _) = one.write("server", &renewed);
    server.wait_for_log("Reloaded: certificates have changed");
    Secure::client(server.address(), &Setup::new(&two)).sync();
    // An unusable file changes nothing.
    std::fs::write(cert, "nonsense").expect("written");
    server.wait_for_log("Certificates have changed but cannot be used, the old ones stay: ");
    assert!(server.reload(&config).is_err());
    Secure::client(server.address(), &Setup::new(&two)).sync();
}

#[test]
fn several_certificates_can_be_added_and_removed() {
    let (one, two) = (Authority::new(), Authority::new());
    let pair = |authority: &Authority| {
        let (cert, key) = authority.write("pair", &authority.server("localhost"));
        format!("{{cert_file: {cert:?}, key_file: {key:?}}}")
    };
    let server = Server::start(&format!("tls {{ certs: [{}] }}", pair(&one)));
    Secure::client(server.address(), &Setup::new(&one)).sync();
    assert_eq!(
        server.reload(&format!("tls {{ certs: [{}, {}] }}", pair(&two), pair(&one))),
        Ok(())
    );
    Secure::client(server.address(), &Setup::new(&two)).sync();
    let wrong = server.reload("tls { certs: [{cert_file: \"/nonexistent\", key_file: \"k\"}] }");
    assert!(wrong.is_err_and(|e| e.contains("nonexistent")));
    Secure::client(server.address(), &Setup::new(&two)).sync();
}

#[test]
fn a_reload_accepts_handshake_options_but_not_verify_and_map_or_connection_rate_limit() {
    let authority = Authority::new();
    let files = members(&authority, "a");
    let server = Server::start(&format!("tls {{ {files} }}"));
    let pin = "ab".repeat(32);
    let config = format!(
        "tls {{ {files}, timeout: 1.5, pinned_certs: [\"{pin}\"], handshake_first: \"200ms\" }}"
    );
    assert_eq!(server.reload(&config), Ok(()));
    for line in [
        "Reloaded: tls timeout = 1.5",
        "Reloaded: 1 pinned_certs",
        "Reloaded: Client TLS handshake first: true",
        "Reloaded: Client TLS handshake first fallback delay: 200ms",
    ] {
        server.wait_for_log(line);
    }
    let ca = authority.ca_config();
    for (member, field) in [
        (format!("{ca}, verify_and_map: true"), "TLSMap: old=false, new=true"),
        ("connection_rate_limit: 5".to_owned(), "TLSRateLimit: old=0, new=5"),
    ] {
        let refusal = server.reload(&format!("tls {{ {files}, {member} }}"));
        assert_eq!(refusal, Err(format!("config reload not supported for {field}")));
    }
    assert_eq!(
        server.reload(&format!("allow_non_tls: true\ntls {{ {files} }}")),
        Err("config reload not supported for AllowNonTLS: old=false, new=true".to_owned())
    );
}

#[test]
fn allow_non_tls_stays_in_effect_after_a_reload() {
    let authority = Authority::new();
    let tls = format!("tls {{ {} }}\nallow_non_tls: true", members(&authority, "a"));
    let server = Server::start(&format!("ping_interval: \"10s\"\n{tls}"));
    let check = || {
        let info = server.connect().info;
        assert_eq!(info["tls_available"], true);
        assert!(info.get("tls_required").is_none(), "{info}");
        server.client("").expect_nothing();
    };
    check();
    assert_eq!(server.reload(&format!("ping_interval: \"20s\"\n{tls}")), Ok(()));
    check();
}

#[test]
fn a_reload_changes_handshake_first_and_connz_shows_tls_first() {
    const MONITOR: &str = "http: \"127.0.0.1:-1\"";
    let authority = Authority::new();
    let members = members(&authority, "a");
    let config = |first: &str| {
        format!("{MONITOR}\nallow_non_tls: true\ntls {{ {members}, handshake_first: {first} }}")
    };
    let setup = Setup::new(&authority);
    let server = Server::start(&config("false"));
    let first = || {
        let mut client = Secure::upgrade(open(server.address()), &setup)?;
        client.line();
        client.try_greet("").map(|()| client)
    };
    let shown = || {
        let connz = server.monitor("/connz?sort=uptime");
        connz["connections"][0]["tls_first"].as_bool().unwrap_or(false)
    };
    let _waits_for_info = Secure::client(server.address(), &setup);
    assert!(!shown());
    assert_eq!(server.reload(&config("true")), Ok(()));
    let _begins = first().expect("the handshake comes first");
    assert!(shown());
    // With `handshake_first: true`, a client that waits for INFO is not served, even where TLS is
    // optional.
    assert_eq!(server.reload(&config("true, timeout: 0.2")), Ok(()));
    Wire::raw(server.address()).expect_close();
    // With a delay, the server accepts both clients that begin with the handshake and clients that
    // wait for INFO. Where TLS is optional, it accepts plaintext clients too.
    assert_eq!(server.reload(&config("100ms")), Ok(()));
    let _waits_for_info = Secure::client(server.address(), &setup);
    assert!(!shown());
    let _begins = first().expect("the handshake comes first");
    assert!(shown());
    server.client("").expect_nothing();
}

#[test]
fn a_new_minimum_version_applies_to_new_handshakes() {
    let authority = Authority::new();
    let members = members(&authority, "a");
    let config = |version: &str| format!("tls {{ {members}, min_version: \"{version}\" }}");
    let mut old = Setup::new(&authority);
    old.versions = vec![&TLS12];
    let server = Server::start(&config("1.3"));
    assert!(Secure::try_connect(server.address(), &old).is_err());
    for wrong in ["1.0", "1.4"] {
        assert!(server.reload(&config(wrong)).is_err(), "{wrong}");
    }
    assert_eq!(server.reload(&config("1.2")), Ok(()));
    Secure::client(server.address(), &old).sync();
    Secure::client(server.address(), &Setup::new(&authority)).sync();
}
