//! The close reasons of connections that are unauthorized or violate a restriction.

use crate::connect_line;
use support::{Server, Wire};

/// Checks the error text, if there is one, and the reason that monitoring shows.
#[test]
fn each_close_cause_has_the_expected_error_text_and_connz_reason() {
    let key = nkeys::KeyPair::new_user().public_key();
    let server = Server::start(&format!(
        "http: \"127.0.0.1:-1\"\nauthorization {{ timeout: 0.2 }}\nproxies {{ trusted: [{{key: {key}}}] }}\n\
         accounts {{\n\
         A {{ limits {{ max_payload: 4 }}, users: [{{user: a, password: p}}, \
         {{user: far, password: p, proxy_required: true}}] }}\n\
         FULL {{ limits {{ max_connections: 0 }}, users: [{{user: full, password: p}}] }}\n\
         DEAF {{ limits {{ max_subscriptions: 0 }}, users: [{{user: deaf, password: p}}] }}\n}}\n"
    ));
    let login =
        |user: &str, more: &str| connect_line(&format!(r#""user":"{user}","pass":"p"{more}"#));
    let rows = [
        (String::new(), "Authentication Timeout", "Authentication Timeout"),
        (login("nobody", ""), "Authorization Violation", "Authentication Failure"),
        ("PUB foo 0\r\n\r\n".to_owned(), "Authorization Violation", "Authentication Failure"),
        (login("far", ""), "Authorization Violation", "Proxy Required"),
        (login("far", r#","proxy_sig":"AA""#), "Authorization Violation", "Proxy Not Trusted"),
        (
            login("full", ""),
            "maximum account active connections exceeded",
            "Maximum Account Connections Exceeded",
        ),
        (login("deaf", ""), "maximum subscriptions exceeded", "Maximum Subscriptions Exceeded"),
        (
            login("a", "") + "PUB foo 5\r\nhello\r\n",
            "Maximum Payload Violation",
            "Maximum Message Payload Exceeded",
        ),
    ];
    for (count, (sent, error, reason)) in rows.iter().enumerate() {
        let mut wire: Wire = server.connect();
        wire.send(sent);
        let mut lines = Vec::new();
        while let Some(line) = wire.try_line() {
            lines.push(line);
        }
        assert!(lines.contains(&format!("-ERR '{error}'")), "{reason}: {lines:?}");
        let closed = server.wait_for_monitor("/connz?state=closed&sort=stop", |document| {
            document["connections"].as_array().is_some_and(|all| all.len() == count + 1)
        });
        let reasons = closed["connections"].as_array().into_iter().flatten();
        assert!(reasons.map(|closed| &closed["reason"]).any(|r| r == reason), "{reason}: {closed}");
    }
}
