//! Authentication of WebSocket clients.

use crate::websocket::wire::{Client, open, port_of};
use crate::websocket::{PLAIN, start};
use data_encoding::BASE64URL_NOPAD;
use nats_base::jwt::account::Scope;
use nats_base::jwt::{UserClaims, UserPermissions, decode_authorization_request};
use nkeys::KeyPair;
use std::io::Write;
use support::realm::{Realm, Tenant, now};
use support::{Server, connect_line};

/// Whether a client with these headers and members of CONNECT is let in.
fn accepts(server: &Server, headers: &str, members: &str) -> bool {
    let mut client = Client::connect(server, headers);
    client.send(connect_line(members));
    let line = client.line();
    assert!(line == "PONG" || line == "-ERR 'Authorization Violation'", "{line}");
    line == "PONG"
}

/// Returns the CONNECT field with the signature that proves possession of the key.
fn signature(client: &Client, key: &KeyPair) -> String {
    let nonce = client.info["nonce"].as_str().expect("a challenge");
    let signature = BASE64URL_NOPAD.encode(&key.sign(nonce.as_bytes()).expect("signs"));
    format!("\"sig\":\"{signature}\"")
}

#[test]
fn the_websocket_block_has_its_own_credentials() {
    // Each case: the block, the rest of the configuration, the CONNECT fields, and whether the
    // WebSocket port and the client port accept them.
    let user = "\"user\":\"w\",\"pass\":\"p\"";
    let table = [
        ("authorization { user: w, password: p }", "", user, true, true),
        ("authorization { user: w, password: p }", "", "", false, true),
        ("authorization { user: w, password: p }", "authorization { token: t }", user, true, false),
        ("authorization { token: w }", "", "\"auth_token\":\"w\"", true, true),
        ("authorization { token: w }", "", "\"auth_token\":\"x\"", false, true),
        ("", "authorization { user: w, password: p }", user, true, true),
        ("", "authorization { user: w, password: p }", "\"user\":\"w\"", false, false),
        ("", "authorization { users: [{user: w, password: p}] }", user, true, true),
    ];
    for (block, others, members, here, elsewhere) in table {
        let server = start(block, others);
        assert_eq!(accepts(&server, "", members), here, "{block} {others} {members}");
        let mut plain = server.connect();
        plain.send(connect_line(members));
        assert_eq!(plain.line() == "PONG", elsewhere, "{block} {others} {members}");
        let required = Client::connect(&server, "").info["auth_required"] == true;
        assert_eq!(required, !(block.is_empty() && others.is_empty()));
    }
}

#[test]
fn the_websocket_block_may_have_its_own_no_auth_user() {
    let accounts = "accounts { A { users: [{user: a, password: p}] }\n\
                    B { users: [{user: b, password: p}] } }\nno_auth_user: a\n\
                    http: \"127.0.0.1:-1\"";
    for (block, account) in [("", "A"), ("no_auth_user: b", "B")] {
        let server = start(block, accounts);
        let mut client = Client::greeted(&server, "", "");
        let connz = server.monitor("/connz?auth=true");
        assert_eq!(connz["connections"][0]["account"], account, "{connz}");
        client.close(1000, "");
        // A client that sends no CONNECT is admitted too.
        let mut client = Client::connect(&server, "");
        client.send("PING\r\n");
        assert_eq!(client.line(), "PONG");
        client.close(1000, "");
    }
}

#[test]
fn users_may_be_restricted_to_websocket() {
    let users = "authorization { users: [\n{user: w, password: p, allowed_connection_types: [WEBSOCKET]}\n\
                 {user: s, password: p, allowed_connection_types: [STANDARD]} ] }";
    let server = start("", users);
    assert!(accepts(&server, "", "\"user\":\"w\",\"pass\":\"p\""));
    assert!(!accepts(&server, "", "\"user\":\"s\",\"pass\":\"p\""));
    let mut plain = server.connect();
    plain.send(connect_line("\"user\":\"w\",\"pass\":\"p\""));
    plain.expect_error("Authorization Violation");
}

#[test]
fn an_nkey_user_must_sign_the_nonce() {
    let key = KeyPair::new_user();
    let server = start("", &format!("authorization {{ users: [{{nkey: {}}}] }}", key.public_key()));
    let mut client = Client::connect(&server, "");
    client.greet(&format!("\"nkey\":\"{}\",{}", key.public_key(), signature(&client, &key)));
    assert!(!accepts(&server, "", &format!("\"nkey\":\"{}\"", key.public_key())));
}

#[test]
fn cookies_supply_credentials_that_connect_omits() {
    let cookies = "user_cookie: u\npass_cookie: p\ntoken_cookie: t";
    let server = start(cookies, "authorization { users: [{user: w, password: secret}] }");
    let cookie = "Cookie: other=1; u=w; p=secret\r\n";
    assert!(accepts(&server, cookie, ""));
    assert!(!accepts(&server, "Cookie: u=w; p=wrong\r\n", ""));
    assert!(!accepts(&server, cookie, "\"pass\":\"wrong\""));
    assert!(accepts(&server, "Cookie: u=w; p=wrong\r\n", "\"pass\":\"secret\""));
    let server = start(cookies, "authorization { token: secret }");
    assert!(accepts(&server, "Cookie: t=secret\r\n", ""));
    assert!(!accepts(&server, "", ""));
}

#[test]
fn a_token_may_come_in_a_cookie() {
    let realm = Realm::new();
    let tenant = Tenant::new("A");
    let block = format!("websocket {{ {PLAIN}, jwt_cookie: jwt }}\n{}", realm.memory(&[&tenant]));
    let server = Server::start(&block);
    let bearer = |kinds: Option<&str>| {
        let kinds = kinds.map(|kind| vec![kind.to_owned()]);
        tenant.user_with(|claims| {
            claims.user.bearer_token = true;
            claims.user.allowed_connection_types = kinds;
        })
    };
    let cookie = |jwt: &str| format!("Cookie: jwt={jwt}\r\n");
    assert!(accepts(&server, &cookie(&bearer(None).jwt), ""));
    assert!(accepts(&server, &cookie(&bearer(Some("WEBSOCKET")).jwt), ""));
    assert!(!accepts(&server, &cookie(&bearer(Some("STANDARD")).jwt), ""));
    assert!(!accepts(&server, "", ""));
    // A user whose JWT is not a bearer token must sign the nonce.
    let user = tenant.user();
    assert!(!accepts(&server, &cookie(&user.jwt), ""));
    let mut client = Client::connect(&server, &cookie(&user.jwt));
    client.greet(&signature(&client, &user.key));
}

#[test]
fn source_ip_restrictions_trust_the_proxy_protocol_but_not_x_forwarded_for() {
    let (realm, tenant) = (Realm::new(), Tenant::new("A"));
    let accounts = realm.memory(&[&tenant]);
    let server = Server::start(&format!(
        "proxy_protocol: true\nwebsocket {{ {PLAIN}, jwt_cookie: jwt }}\n{accounts}"
    ));
    let user = tenant.user_with(|claims| {
        claims.user.bearer_token = true;
        claims.user.sources = Some(vec!["203.0.113.0/24".to_owned()]);
    });
    let headers = format!("Cookie: jwt={}\r\nX-Forwarded-For: 203.0.113.50\r\n", user.jwt);
    assert!(!accepts(&server, &headers, ""));
    for (source, response) in
        [("203.0.113.50", "PONG"), ("198.51.100.7", "-ERR 'Authorization Violation'")]
    {
        let mut stream = open(port_of(&server));
        write!(stream, "PROXY TCP4 {source} 10.0.0.1 54321 443\r\n").expect("sends");
        let mut client = Client::over(stream, &headers);
        client.send(connect_line(""));
        assert_eq!(client.line(), response, "{source}");
    }
}

#[test]
fn a_scoped_signing_key_can_forbid_websocket_connections() {
    let realm = Realm::new();
    for (kind, may) in [("STANDARD", false), ("WEBSOCKET", true)] {
        let (mut tenant, signer) = (Tenant::new("A"), KeyPair::new_account());
        let mut template = UserPermissions::unlimited();
        template.allowed_connection_types = Some(vec![kind.to_owned()]);
        let (role, description) = ("r".to_owned(), String::new());
        let scope = Scope { key: signer.public_key(), role, template, description };
        tenant.claims.account.signing_keys.insert(signer.public_key(), Some(scope));
        let block = format!("websocket {{ {PLAIN} }}\n{}", realm.memory(&[&tenant]));
        let server = Server::start(&block);
        let key = KeyPair::new_user();
        let mut claims = UserClaims::default();
        claims.base.subject = key.public_key();
        claims.issuer_account = tenant.id();
        let jwt = claims.encode(&signer, now()).expect("claims");
        let mut client = Client::connect(&server, "");
        let members = format!("\"jwt\":\"{jwt}\",{}", signature(&client, &key));
        client.send(connect_line(&members));
        assert_eq!(client.line() == "PONG", may, "{kind}");
    }
}

/// Users reported that an authorization service saw no credentials of browsers that log in by
/// cookie (nats-server#5047).
#[test]
fn the_auth_callout_receives_credentials_from_cookies() {
    let issuer = KeyPair::new_account();
    let server = start(
        "user_cookie: u\npass_cookie: p\ntoken_cookie: t",
        &format!(
            "authorization {{ timeout: 20, users: [{{user: auth, password: pwd}}]\n\
             auth_callout {{ issuer: {}, auth_users: [auth] }} }}",
            issuer.public_key()
        ),
    );
    let mut service = server.client("\"user\":\"auth\",\"pass\":\"pwd\"");
    service.send("SUB $SYS.REQ.USER.AUTH 1\r\n");
    service.sync();
    let mut browser = Client::connect(&server, "Cookie: u=someone; p=secret; t=token\r\n");
    browser.send(connect_line("\"pass\":\"own\""));
    let (_, token) = service.message();
    let token = String::from_utf8(token).expect("a token");
    let request = decode_authorization_request(&token).expect("a request");
    assert_eq!(request.client_info.client_type, "websocket");
    let options = request.connect_opts;
    let told = [&options.user, &options.pass, &options.auth_token];
    assert_eq!(told, ["someone", "own", "token"]);
}

#[test]
fn the_websocket_blocks_authentication_timeout_applies() {
    let server =
        start("authorization { timeout: 0.05 }", "authorization { token: t, timeout: 60 }");
    let (lines, goodbye) = Client::connect(&server, "").end();
    assert_eq!(lines, ["-ERR 'Authentication Timeout'"]);
    assert_eq!(goodbye, Some((1008, "Authentication Timeout".to_owned())));
}

#[test]
fn the_authorization_header_is_accepted_only_if_enabled() {
    let (enabled, token) = ("authorization_header: true", "authorization { token: secret }");
    let header = |value: &str| format!("Authorization: {value}\r\n");
    assert!(!accepts(&start("", token), &header("Bearer secret"), ""));
    let server = start(enabled, token);
    assert!(accepts(&server, &header("bearer secret"), ""));
    assert!(!accepts(&server, &header("Bearer secret"), "\"auth_token\":\"wrong\""));
    for value in ["Bearer wrong", "Bearer", "Basic secret", "secret"] {
        assert!(!accepts(&server, &header(value), ""), "{value}");
    }
    let tenant = Tenant::new("A");
    let server = start(enabled, &Realm::new().memory(&[&tenant]));
    for is_bearer in [true, false] {
        let jwt = tenant.user_with(|claims| claims.user.bearer_token = is_bearer).jwt;
        assert_eq!(accepts(&server, &header(&format!("Bearer {jwt}")), ""), is_bearer);
    }
}
