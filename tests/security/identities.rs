//! The server reports the user whom a login has authenticated, whatever else the CONNECT names.

use crate::limits::open_leaf_port;
use crate::{accepted, connect_line};
use data_encoding::BASE64URL_NOPAD;
use nkeys::KeyPair;
use serde_json::{Value, json};
use support::realm::{Realm, Tenant};
use support::{Server, Wire};

const MONITOR: &str = "http: \"127.0.0.1:-1\"\n";
const SERVICE: &str = "V { users: [{user: v, password: p}], exports: [{service: who}] }";
const IMPORT: &str = "imports: [{service: {account: V, subject: who}, share: true}]";

fn start(config: &str, leaf_login: &str) -> Server {
    Server::start(&format!(
        "{MONITOR}leafnodes {{ listen: \"127.0.0.1:-1\"\n{leaf_login} }}\n{config}"
    ))
}

/// Logs in with `credentials`, combined with each false identity that the credentials leave room
/// for. Checks the user in `/connz`, and in the `Nats-Request-Info` that `service` receives.
fn check(
    server: &Server,
    open: fn(&Server) -> Wire,
    (credentials, key): (&Value, &KeyPair),
    mut service: Option<&mut Wire>,
    expected: &str,
) {
    let other = KeyPair::new_user().public_key();
    for (field, claim) in [("user", &*other), ("user", "boss"), ("nkey", &other), ("unused", "")] {
        if credentials.get(field).is_some() {
            continue;
        }
        let mut wire = open(server);
        let nonce = wire.info["nonce"].as_str().unwrap_or_default();
        let name = KeyPair::new_server().public_key();
        let mut connect = credentials.clone();
        connect[field] = claim.into();
        connect["name"] = name.as_str().into();
        connect["sig"] = BASE64URL_NOPAD.encode(&key.sign(nonce.as_bytes()).unwrap()).into();
        wire.send(format!("CONNECT {connect}\r\nPING\r\n"));
        let is_leafnode = wire.until_pong().iter().all(|line| line != "+OK");

        if let Some(service) = &mut service {
            wire.send(format!("{} who reply 0\r\n\r\n", if is_leafnode { "LMSG" } else { "PUB" }));
            let header = String::from_utf8(service.message().1).unwrap();
            assert!(header.contains(&format!(r#""user":"{expected}""#)), "{connect}: {header}");
        }
        let connz = server.monitor("/connz?auth=1");
        let all = connz["connections"].as_array().unwrap();
        let shown = all.iter().find(|shown| shown["name"] == name).expect("the connection");
        assert_eq!(shown["authorized_user"], expected, "{connect}");
    }
}

fn serve(mut wire: Wire) -> Wire {
    wire.send("SUB who 1\r\n");
    wire.expect_nothing();
    wire
}

#[test]
fn a_jwt_user_is_identified_by_the_key_in_its_jwt() {
    use nats_base::jwt::ExportKind::Service;
    use nats_base::jwt::import_export::{Export, Import};

    let (mut exporter, mut importer) = (Tenant::new("V"), Tenant::new("A"));
    let subject = || "who".to_owned();
    exporter.claims.account.exports.push(Export {
        subject: subject(),
        share: Service,
        ..Export::default()
    });
    importer.claims.account.imports.push(Import {
        account: exporter.id(),
        subject: subject(),
        share: Service,
        share_connection: true,
        ..Import::default()
    });
    let server = start(&Realm::new().memory(&[&exporter, &importer]), "");
    let mut service = serve(exporter.user().accepted(&server));
    let user = importer.user();
    for open in [open_leaf_port, Server::connect] {
        let login = (&json!({"jwt": user.jwt}), &user.key);
        check(&server, open, login, Some(&mut service), &user.id());
    }
}

#[test]
fn configured_users_have_their_configured_names() {
    let key = KeyPair::new_user();
    let id = key.public_key();
    for (user, credentials, expected) in [
        (format!("nkey: {id}"), json!({"nkey": id}), &*id),
        ("user: ann, password: p".to_owned(), json!({"user": "ann", "pass": "p"}), "ann"),
    ] {
        let accounts = format!("accounts {{ {SERVICE}, A {{ users: [{{{user}}}], {IMPORT} }} }}");
        for leaf_login in [String::new(), format!("authorization {{ {user}, account: A }}")] {
            let server = start(&accounts, &leaf_login);
            let mut service = serve(accepted(&server, r#""user":"v","pass":"p","headers":true"#));
            for open in [open_leaf_port, Server::connect] {
                check(&server, open, (&credentials, &key), Some(&mut service), expected);
            }
        }
    }
}

#[test]
fn a_single_user_or_token_login_cannot_claim_another_identity() {
    for (login, credentials, expected) in [
        ("token: t", json!({"auth_token": "t"}), "[REDACTED]"),
        ("user: ann, password: p", json!({"user": "ann", "pass": "p"}), "ann"),
    ] {
        let server = start(&format!("authorization {{ {login} }}"), "");
        for open in [Server::connect, open_leaf_port] {
            check(&server, open, (&credentials, &KeyPair::new_user()), None, expected);
        }
    }
}

/// This matters because latency results and advisories read a connection's identity some time after
/// its request.
#[test]
fn a_refused_second_connect_does_not_change_the_user_shown_in_connz() {
    let server = start("authorization { user: ann, password: p }", "");
    let mut wire = accepted(&server, r#""user":"ann","pass":"p""#);
    wire.send(connect_line(r#""user":"boss""#));
    wire.expect_error("Authorization Violation");
    let is_there = |connz: &Value| connz["connections"].get(0).is_some();
    let closed = server.wait_for_monitor("/connz?state=closed&auth=1", is_there);
    assert_eq!(closed["connections"][0]["authorized_user"], "ann");
}
