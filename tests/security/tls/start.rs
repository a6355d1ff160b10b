//! TLS errors and warnings at startup.

use support::Server;
use support::certificates::Authority;

fn failure(config: &str) -> String {
    let config = format!("listen: \"127.0.0.1:-1\"\n{config}\n");
    let (code, output) = Server::launch(Some(&config), &[]).wait_for_exit();
    assert_eq!(code, Some(1), "{output}");
    output
}

#[test]
fn certificates_that_cannot_be_used_fail_the_start() {
    let authority = Authority::new();
    let (cert, key) = authority.write("a", &authority.server("localhost"));
    let (_, other) = authority.write("b", &authority.server("localhost"));
    let table = [
        (
            format!("cert_file: {cert:?}, key_file: {other:?}"),
            "error parsing X509 certificate/key pair: tls: private key does not match public key",
        ),
        (
            format!("cert_file: {key:?}, key_file: {cert:?}"),
            "error parsing X509 certificate/key pair: tls: failed to find certificate PEM data in \
             certificate input, but did find a private key; PEM inputs may have been switched",
        ),
        (format!("cert_file: {cert:?}"), "missing 'key_file' in TLS configuration"),
        (format!("key_file: {key:?}"), "missing 'cert_file' in TLS configuration"),
        (
            format!("cert_file: {cert:?}, key_file: \"/nowhere/key.pem\""),
            "error parsing X509 certificate/key pair: open /nowhere/key.pem: no such file or directory",
        ),
        (
            format!("cert_file: {cert:?}, key_file: {key:?}, ca_file: {key:?}, verify: true"),
            "failed to parse root ca certificate",
        ),
    ];
    for (tls, want) in table {
        let output = failure(&format!("tls {{ {tls} }}"));
        assert!(output.contains(want), "{tls}: {output}");
    }
}

#[test]
fn an_unsupported_cipher_suite_logs_a_warning_at_startup() {
    let authority = Authority::new();
    let files = authority.server_config();
    let server = Server::start(&format!(
        "tls {{ {files}, cipher_suites: [TLS_ECDHE_RSA_WITH_AES_128_CBC_SHA, \
         TLS_ECDHE_RSA_WITH_AES_128_GCM_SHA256] }}"
    ));
    let line = server.wait_for_log(
        "TLS cipher suite TLS_ECDHE_RSA_WITH_AES_128_CBC_SHA is not supported and not offered",
    );
    assert!(line.contains("[WRN]"), "{line}");
}

#[test]
fn flags_configure_tls() {
    let authority = Authority::new();
    let (cert, key) = authority.write("flags", &authority.server("localhost"));
    let text = |path: std::path::PathBuf| path.to_str().unwrap().to_owned();
    let (cert, key) = (text(cert), text(key));
    let ca = text(authority.dir.path().join("ca.pem"));
    let server = Server::start_with(
        "",
        &["--tlsverify", "--tlscert", &cert, "--tlskey", &key, "--tlscacert", &ca],
    );
    let setup =
        support::tls_wire::Setup::new(&authority).with_certificate(&authority.client("jim"));
    support::tls_wire::Secure::client(server.address(), &setup).sync();
}
