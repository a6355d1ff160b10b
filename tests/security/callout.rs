//! The authorization callout.

use crate::{accepted, connect_line, login};
use data_encoding::BASE64URL_NOPAD;
use eventloop::rustls::pki_types::CertificateDer;
use eventloop::rustls::pki_types::pem::PemObject;
use nats_base::jwt::{
    AuthorizationRequest, AuthorizationResponse, Base, UserClaims, decode_authorization_request,
};
use nkeys::{KeyPair, XKey};
use std::time::{SystemTime, UNIX_EPOCH};
use support::certificates::Authority;
use support::tls_wire::{Secure, Setup};
use support::{Server, Wire};

fn now() -> i64 {
    let since = SystemTime::now().duration_since(UNIX_EPOCH).expect("after the epoch");
    i64::try_from(since.as_secs()).expect("before its end")
}

/// The service, on a connection of its own.
struct Service {
    wire: Wire,
    issuer: KeyPair,
    xkey: Option<XKey>,
}

/// A request that waits for its reply.
struct CalloutRequest {
    reply: String,
    request: AuthorizationRequest,
    /// The request's JWT, as received.
    token: String,
    /// The key that the server wants answers sealed for.
    server_xkey: Option<String>,
}

impl Service {
    fn new(server: &Server, issuer: KeyPair, members: &str) -> Service {
        let members = format!("{members},\"headers\":true");
        let mut wire = accepted(server, &members);
        wire.send("SUB $SYS.REQ.USER.AUTH 1\r\n");
        wire.expect_nothing();
        Service { wire, issuer, xkey: None }
    }

    fn next(&mut self) -> CalloutRequest {
        let (line, mut payload) = self.wire.message();
        let fields: Vec<&str> = line.split(' ').collect();
        let mut server_xkey = None;
        if fields[0] == "HMSG" {
            let body = payload.split_off(fields[4].parse().expect("a length"));
            let header = String::from_utf8(payload).expect("text");
            let key = header.split("Nats-Server-Xkey: ").nth(1).expect("a key");
            server_xkey = Some(key.trim().to_owned());
            payload = body;
        }
        if let (Some(own), Some(sender)) = (&self.xkey, &server_xkey) {
            let sender = XKey::from_public_key(sender).expect("a key");
            payload = own.open(&payload, &sender).expect("opens");
        }
        let token = String::from_utf8(payload).expect("text");
        let request = decode_authorization_request(&token).expect("a request");
        CalloutRequest { reply: fields[3].to_owned(), request, token, server_xkey }
    }

    fn response(&self, requested: &CalloutRequest) -> AuthorizationResponse {
        AuthorizationResponse {
            base: Base {
                subject: requested.request.user_nkey.clone(),
                audience: requested.request.server_id.id.clone(),
                ..Base::default()
            },
            ..AuthorizationResponse::default()
        }
    }

    fn send(&mut self, requested: &CalloutRequest, body: &[u8]) {
        self.wire.send(format!("PUB {} {}\r\n", requested.reply, body.len()));
        self.wire.send(body);
        self.wire.send("\r\n");
    }

    fn respond(&mut self, requested: &CalloutRequest, response: &AuthorizationResponse) {
        let token = response.encode(&self.issuer, now()).expect("claims");
        let body = match (&self.xkey, &requested.server_xkey) {
            (Some(own), Some(server)) => {
                let server = XKey::from_public_key(server).expect("a key");
                own.seal(token.as_bytes(), &server).expect("seals")
            }
            _ => token.into_bytes(),
        };
        self.send(requested, &body);
    }

    /// Admits a user.
    fn grant(&mut self, requested: &CalloutRequest, edit: impl FnOnce(&mut UserClaims)) {
        let mut claims = UserClaims::new(&requested.request.user_nkey);
        edit(&mut claims);
        let jwt = claims.encode(&self.issuer, now()).expect("claims");
        let response = AuthorizationResponse { jwt, ..self.response(requested) };
        self.respond(requested, &response);
    }

    fn refuse(&mut self, requested: &CalloutRequest, error: &str) {
        let response =
            AuthorizationResponse { error: error.to_owned(), ..self.response(requested) };
        self.respond(requested, &response);
    }
}

/// A server whose service is in account AUTH; the account APP has a user of its own.
fn server(issuer: &KeyPair, more: &str) -> Server {
    Server::start(&format!(
        "debug: true\nhttp: \"127.0.0.1:-1\"\n\
         server_tags: [ foo, bar ]\ncluster {{ name: HUB }}\n\
         accounts {{ AUTH {{ users = [ {{user: auth, password: pw}} ] }}, \
         APP {{ users = [ {{user: app, password: pw}} ] }}, OTHER {{}} }}\n\
         authorization {{ timeout: 4s, auth_callout {{ issuer: {}, account: AUTH, \
         auth_users: [ auth ] {more} }} }}\n",
        issuer.public_key()
    ))
}

const AUTH: &str = r#""user":"auth","pass":"pw""#;

fn refused_by(wire: &mut Wire) {
    wire.expect_error("Authorization Violation");
    wire.expect_close();
}

#[test]
fn the_service_gets_the_client_certificate_and_its_verified_chain() {
    let issuer = KeyPair::new_account();
    let authority = Authority::named("staff");
    let (files, ca) = (authority.server_config(), authority.ca_config());
    let server = Server::start(&format!(
        "server_name: T\nallow_non_tls: true\ntls {{ {files}, {ca}, verify: true }}\n\
         accounts {{ AUTH {{ users = [ {{user: auth, password: pw}} ] }}, FOO {{}} }}\n\
         authorization {{ timeout: 10s, auth_callout {{ issuer: {}, account: AUTH, \
         auth_users: [ auth ] }} }}\n",
        issuer.public_key()
    ));
    let mut service = Service::new(&server, issuer, AUTH);
    // Regression check: a CA that the client had made itself was reported as verified, because its
    // name matched.
    let mut pair = authority.client("example.com");
    pair.chain.push_str(&Authority::named("staff").pem());
    let setup = Setup::new(&authority).with_certificate(&pair);
    let address = server.address();
    let client = std::thread::spawn(move || Secure::try_client(address, &setup, ""));
    let requested = service.next();
    let request = &requested.request;
    assert_eq!(request.server_id.name, "T");
    assert_eq!(request.client_info.host, "127.0.0.1");
    let claims = requested.token.split('.').nth(1).expect("claims");
    let claims = BASE64URL_NOPAD.decode(claims.as_bytes()).expect("base64");
    let claims: serde_json::Value = serde_json::from_slice(&claims).expect("JSON");
    let tls = &claims["nats"]["client_tls"];
    assert!(tls.get("certs").is_none(), "they are verified");
    let chains = tls["verified_chains"].as_array().expect("chains");
    assert_eq!(chains.len(), 1);
    let ders: Vec<CertificateDer<'_>> = chains[0]
        .as_array()
        .expect("a chain")
        .iter()
        .map(|pem| pem.as_str().expect("PEM"))
        .map(|pem| CertificateDer::from_pem_slice(pem.as_bytes()).expect("a certificate"))
        .collect();
    assert_eq!(ders.len(), 2);
    assert_eq!(ders[1], authority.der());
    service.grant(&requested, |claims| {
        claims.base.name = "dev".to_owned();
        claims.base.audience = "FOO".to_owned();
    });
    let mut client = client.join().expect("a thread").expect("is let in");
    client.send("SUB inbox 1\r\nPUB $SYS.REQ.USER.INFO inbox 0\r\n\r\n");
    let mut line = client.line();
    while line == "PING" {
        line = client.line();
    }
    assert!(line.starts_with("MSG inbox 1 "), "{line}");
    let response: serde_json::Value = serde_json::from_str(&client.line()).expect("JSON");
    assert_eq!(
        (&response["data"]["user"], &response["data"]["account"]),
        (&"dev".into(), &"FOO".into())
    );
}

fn leafnode_port(server: &Server) -> std::net::SocketAddr {
    let line = server.wait_for_log("Listening for leafnode connections on");
    line.rsplit(' ').next().and_then(|address| address.parse().ok()).expect("an address")
}

#[test]
fn the_callout_authorizes_leafnodes_and_assigns_their_account() {
    let issuer = KeyPair::new_account();
    let server = Server::start(&format!(
        "http: \"127.0.0.1:-1\"\nleafnodes {{ listen: \"127.0.0.1:-1\" }}\n\
         accounts {{ AUTH {{ users = [ {{user: auth, password: pw}} ] }}, APP {{}} }}\n\
         authorization {{ auth_callout {{ issuer: {}, account: AUTH, auth_users: [ auth ] }} }}",
        issuer.public_key()
    ));
    let mut service = Service::new(&server, issuer, AUTH);
    let connect = || {
        let mut leaf = Wire::open(leafnode_port(&server));
        leaf.reply_to_pings();
        leaf.send("CONNECT {\"user\":\"edge\",\"pass\":\"x\"}\r\n");
        leaf
    };
    let mut refused = connect();
    let requested = service.next();
    assert_eq!(requested.request.client_info.kind, "Leafnode");
    service.refuse(&requested, "no");
    while !refused.line().contains("Authorization Violation") {}
    let _granted = connect();
    let requested = service.next();
    service.grant(&requested, |claims| claims.base.audience = "APP".to_owned());
    server.wait_for_monitor("/leafz", |leafz| leafz["leafs"][0]["account"] == "APP");
}

#[test]
fn the_callout_authorizes_users_that_are_not_configured() {
    let issuer = KeyPair::new_account();
    let server = server(&issuer, "");
    let mut service = Service::new(&server, issuer, AUTH);
    let mut user =
        login(&server, r#""user":"joe","pass":"secret","name":"app","lang":"x","protocol":1"#);
    let requested = service.next();
    let request = &requested.request;
    assert_eq!(request.base.audience, "nats-authorization-request");
    assert_eq!(request.base.subject, service.issuer.public_key());
    assert_eq!(request.base.issuer, request.server_id.id);
    assert_eq!(request.server_id.id, user.info["server_id"].as_str().expect("an id"));
    assert_eq!(request.server_id.tags, ["foo", "bar"]);
    assert_eq!(request.server_id.cluster, "HUB");
    assert_eq!(request.server_id.version, user.info["version"].as_str().expect("a version"));
    assert!(request.server_id.xkey.is_empty() && requested.server_xkey.is_none());
    assert_eq!(request.client_info.user, "joe");
    assert_eq!(request.client_info.host, "127.0.0.1");
    assert_eq!(
        (request.client_info.kind.as_str(), request.client_info.name.as_str()),
        ("Client", "app")
    );
    let options = &request.connect_opts;
    assert_eq!((options.user.as_str(), options.pass.as_str()), ("joe", "secret"));
    assert!(requested.reply.starts_with("$SYS._INBOX."), "{}", requested.reply);
    service.grant(&requested, |claims| {
        claims.base.audience = "APP".to_owned();
        claims.base.name = "joseph".to_owned();
        claims.user.permissions.publish.deny = Some(vec!["no".to_owned()]);
    });
    assert_eq!(user.until_pong(), Vec::<String>::new());
    assert_eq!(user.info["remote_account"], "APP");
    user.send("PUB no 0\r\n\r\n");
    assert_eq!(user.sync(), ["-ERR 'Permissions Violation for Publish to \"no\"'"]);
    let connz = server.monitor("/connz?auth=1&acc=APP");
    assert_eq!(connz["connections"][0]["authorized_user"], "joseph");
}

#[test]
fn refusals_and_invalid_responses_close_the_connection() {
    let issuer = KeyPair::new_account();
    let server = server(&issuer, "");
    let mut service = Service::new(&server, issuer, AUTH);
    let mut events = accepted(&server, AUTH);
    events.send("SUB $SYS.ACCOUNT.CLIENT.AUTH.ERR 1\r\n");
    events.expect_nothing();
    let mut user = login(&server, r#""user":"joe""#);
    let requested = service.next();
    service.refuse(&requested, "not you");
    refused_by(&mut user);
    let event: serde_json::Value = serde_json::from_slice(&events.message().1).expect("JSON");
    assert_eq!(event["reason"], "Auth callout service returned an error: not you");
    let mut user = login(&server, r#""user":"joe""#);
    let requested = service.next();
    service.grant(&requested, |claims| {
        claims.base.audience = "APP".to_owned();
        claims.user.proxy_required = true;
    });
    refused_by(&mut user);
    let event: serde_json::Value = serde_json::from_slice(&events.message().1).expect("JSON");
    assert_eq!(event["reason"], "Proxy connection required");
    server.wait_for_log("Auth callout service returned an error: not you");
    let mut user = login(&server, r#""auth_token":"t""#);
    let requested = service.next();
    assert_eq!(requested.request.client_info.user, "[REDACTED]");
    assert_eq!(requested.request.connect_opts.auth_token, "t");
    service.send(&requested, b"");
    refused_by(&mut user);
    server.wait_for_log("Auth callout violation: \"no reason supplied\" on account \"AUTH\"");
    let mut user = login(&server, "");
    let requested = service.next();
    service.send(&requested, b"nonsense");
    refused_by(&mut user);
    let mut user = login(&server, "");
    let requested = service.next();
    service.grant(&requested, |claims| claims.base.audience = "NOWHERE".to_owned());
    refused_by(&mut user);
    server.wait_for_log(
        "No valid account \"NOWHERE\" for auth callout response on account \"AUTH\": account missing",
    );
    service.wire.expect_nothing();
}

#[test]
fn the_callout_checks_the_passwords_of_all_users_except_auth_users() {
    let issuer = KeyPair::new_account();
    let server = server(&issuer, "");
    crate::refused(&server, r#""user":"auth","pass":"wrong""#);
    let mut service = Service::new(&server, issuer, AUTH);
    let mut user = login(&server, r#""user":"app","pass":"wrong""#);
    let requested = service.next();
    service.grant(&requested, |claims| claims.base.audience = "OTHER".to_owned());
    user.until_pong();
    // A correct password is sent to the service too.
    let mut user = login(&server, r#""user":"app","pass":"pw""#);
    let requested = service.next();
    service.refuse(&requested, "no");
    refused_by(&mut user);
    // The connection is shown with the account that the server itself would have assigned.
    let closed = server.wait_for_monitor("/connz?state=closed&auth=true", |document| {
        document["connections"].as_array().is_some_and(|all| all.len() == 2)
    });
    assert_eq!(closed["connections"][1]["account"], "APP");
}

#[test]
fn configured_users_outside_allowed_accounts_bypass_the_callout_if_their_password_is_right() {
    let issuer = KeyPair::new_account();
    let server = server(&issuer, ", allowed_accounts: [ OTHER ]");
    let mut service = Service::new(&server, issuer, AUTH);
    accepted(&server, r#""user":"app","pass":"pw""#);
    service.wire.expect_nothing();
    let mut user = login(&server, r#""user":"app","pass":"wrong""#);
    let requested = service.next();
    service.refuse(&requested, "no");
    refused_by(&mut user);
}

#[test]
fn clients_cannot_publish_auth_callout_requests() {
    let issuer = KeyPair::new_account();
    let server = server(&issuer, "");
    let mut service = Service::new(&server, issuer, AUTH);
    service.wire.send("PUB $SYS.REQ.USER.AUTH 0\r\n\r\n");
    let violation = "-ERR 'Permissions Violation for Publish to \"$SYS.REQ.USER.AUTH\"'";
    assert_eq!(service.wire.sync(), [violation]);
    let mut user = login(&server, "");
    let requested = service.next();
    service.grant(&requested, |claims| claims.base.audience = "AUTH".to_owned());
    user.until_pong();
    user.send("PUB $SYS.REQ.USER.AUTH 0\r\n\r\n");
    assert_eq!(user.sync(), [violation]);
}

#[test]
fn a_user_in_the_callout_account_cannot_see_other_login_requests() {
    let issuer = KeyPair::new_account();
    let server = server(&issuer, "");
    let mut service = Service::new(&server, issuer, AUTH);
    let mut admit = || {
        let mut user = login(&server, r#""user":"ann","pass":"secret""#);
        let requested = service.next();
        service.grant(&requested, |claims| claims.base.audience = "AUTH".to_owned());
        user.until_pong();
        user.reply_to_pings();
        user
    };
    let mut observer = admit();
    observer.send("SUB $SYS.*.USER.* 1\r\nSUB *._INBOX.> 2\r\n");
    observer.expect_nothing();
    let _other = admit();
    observer.expect_nothing();

    observer.send("SUB $SYS.REQ.USER.AUTH 3\r\nPUB $SYS._INBOX.a.b 0\r\n\r\n");
    observer.expect_error("Permissions Violation for Subscription to \"$SYS.REQ.USER.AUTH\"");
    observer.expect_error("Permissions Violation for Publish to \"$SYS._INBOX.a.b\"");
}

#[test]
fn a_login_is_refused_if_the_callout_times_out() {
    let issuer = KeyPair::new_account();
    let server = server(&issuer, "");
    // Without a service, the refusal is temporary. A service's silence is an authorization error.
    login(&server, "").expect_close();
    server.wait_for_log("Authorization callout response not received in time on account \"AUTH\"");
    let mut service = Service::new(&server, issuer, AUTH);
    let mut events = accepted(&server, AUTH);
    events.send("SUB $SYS.ACCOUNT.CLIENT.AUTH.ERR 1\r\n");
    events.expect_nothing();
    let mut user = login(&server, r#""user":"joe""#);
    let requested = service.next();
    refused_by(&mut user);
    // A late reply is ignored.
    service.grant(&requested, |claims| claims.base.audience = "APP".to_owned());
    service.wire.expect_nothing();
    let (_, body) = events.message();
    let event: serde_json::Value = serde_json::from_slice(&body).expect("JSON");
    assert_eq!((&event["client"]["user"], &event["reason"]), (&"joe".into(), &"".into()));
}

#[test]
fn requests_and_responses_are_encrypted_if_an_xkey_is_configured() {
    let issuer = KeyPair::new_account();
    let xkey = XKey::new();
    let server = server(&issuer, &format!(", xkey: {}", xkey.public_key()));
    let mut service = Service::new(&server, issuer, AUTH);
    service.xkey = Some(xkey);
    let mut user = login(&server, r#""user":"joe""#);
    let requested = service.next();
    assert_eq!(requested.server_xkey.as_deref(), user.info["xkey"].as_str());
    assert_eq!(requested.request.server_id.xkey, user.info["xkey"].as_str().expect("a key"));
    service.grant(&requested, |claims| claims.base.audience = "APP".to_owned());
    assert_eq!(user.until_pong(), Vec::<String>::new());
    let shown = server.monitor("/connz?auth=true&acc=APP")["connections"][0].clone();
    assert_eq!(shown["issuer_key"], "APP");
    // A response sealed for another key is not opened; an unsealed response is accepted.
    let mut user = login(&server, "");
    let requested = service.next();
    service.send(&requested, &[b'x'; 100]);
    refused_by(&mut user);
    let line = server.wait_for_log("Error decrypting auth callout response on account \"AUTH\"");
    assert!(line.contains("nkeys: encrypted input wrong version"), "{line}");
    service.xkey = None;
    let mut user = login(&server, "");
    let (line, _) = service.wire.message();
    assert!(line.starts_with("HMSG "), "{line}");
    user.expect_error("Authorization Violation");
}

#[test]
fn a_user_expires_at_the_time_set_by_the_callout() {
    let issuer = KeyPair::new_account();
    let server = server(&issuer, "");
    let mut service = Service::new(&server, issuer, AUTH);
    let mut user = server.connect();
    user.reply_to_pings();
    user.send(connect_line(""));
    let requested = service.next();
    service.grant(&requested, |claims| {
        claims.base.audience = "APP".to_owned();
        claims.base.expires = now() + 4;
    });
    user.until_pong();
    user.expect_error("User Authentication Expired");
    user.expect_close();
}

/// The libraries for JWTs omit a limit of 0.
#[test]
fn a_limit_of_zero_from_the_callout_allows_no_subscription() {
    let issuer = KeyPair::new_account();
    let server = server(&issuer, "");
    let mut service = Service::new(&server, issuer, AUTH);
    let mut user = server.connect();
    user.reply_to_pings();
    user.send(connect_line(""));
    let requested = service.next();
    service.grant(&requested, |claims| {
        claims.base.audience = "APP".to_owned();
        claims.user.max_subscriptions = 0;
    });
    user.until_pong();
    user.send("SUB news 1\r\n");
    user.expect_error("maximum subscriptions exceeded");
}

#[test]
fn commands_after_connect_wait_for_the_response() {
    let issuer = KeyPair::new_account();
    let server = server(&issuer, "");
    let mut service = Service::new(&server, issuer, AUTH);
    let mut user = server.connect();
    user.send(format!("{}SUB a 1\r\nPUB a 2\r\nhi\r\nPING\r\n", connect_line("")));
    let requested = service.next();
    service.grant(&requested, |claims| claims.base.audience = "APP".to_owned());
    assert_eq!(user.until_pong(), Vec::<String>::new());
    assert_eq!(user.until_pong(), ["MSG a 1 2", "hi"]);
}

#[test]
fn a_no_auth_user_connection_goes_to_the_callout_before_its_first_command() {
    let issuer = KeyPair::new_account();
    let server = Server::start(&format!(
        "accounts {{ AUTH {{ users = [ {{user: auth, password: pw}} ] }}, \
         APP {{ users = [ {{user: app, password: pw}} ] }} }}\nno_auth_user: app\n\
         authorization {{ timeout: 4s, auth_callout {{ issuer: {}, account: AUTH, \
         auth_users: [ auth ] }} }}\n",
        issuer.public_key()
    ));
    let mut service = Service::new(&server, issuer, AUTH);
    let mut user = server.connect();
    user.send("PING\r\n");
    let requested = service.next();
    service.send(&requested, b"");
    refused_by(&mut user);
    let mut user = server.connect();
    user.send("PING\r\n");
    let requested = service.next();
    service.grant(&requested, |claims| {
        claims.base.audience = "APP".to_owned();
        claims.base.expires = now() + 4;
    });
    user.reply_to_pings();
    user.until_pong();
    user.expect_error("User Authentication Expired");
    user.expect_close();
}

mod with_operators {
    use super::*;
    use data_encoding::BASE64URL_NOPAD;
    use nats_base::jwt::{AccountClaims, OperatorClaims};

    /// A user's key and token.
    struct Token {
        key: KeyPair,
        jwt: String,
    }

    fn token(account: &KeyPair, edit: impl FnOnce(&mut UserClaims)) -> Token {
        let key = KeyPair::new_user();
        let mut claims = UserClaims::new(&key.public_key());
        edit(&mut claims);
        let jwt = claims.encode(account, now()).expect("claims");
        Token { key, jwt }
    }

    fn login_with(server: &Server, token: &Token, more: &str) -> Wire {
        let mut wire = server.connect();
        wire.reply_to_pings();
        let nonce = wire.info["nonce"].as_str().expect("a nonce").to_owned();
        let signature = BASE64URL_NOPAD.encode(&token.key.sign(nonce.as_bytes()).expect("signs"));
        let jwt = &token.jwt;
        wire.send(connect_line(&format!(
            r#""jwt":"{jwt}","sig":"{signature}","headers":true{more}"#
        )));
        wire
    }

    struct World {
        server: Server,
        service: Service,
        sentinel: Token,
        app: KeyPair,
    }

    fn world(allowed: bool) -> World {
        let operator = KeyPair::new_operator();
        let (system, auth, app) =
            (KeyPair::new_account(), KeyPair::new_account(), KeyPair::new_account());
        let mut op = OperatorClaims::default();
        op.base.subject = operator.public_key();
        let op = op.encode(&operator, now()).expect("claims");
        let user = token(&auth, |_| {});
        let mut claims = AccountClaims::new(&auth.public_key());
        claims.account.authorization.auth_users = vec![user.key.public_key()];
        if allowed {
            claims.account.authorization.allowed_accounts = vec![app.public_key()];
        }
        let line = |key: &KeyPair, claims: &AccountClaims| {
            format!("{}: {}\n", key.public_key(), claims.encode(&operator, now()).expect("claims"))
        };
        let plain = |key: &KeyPair| line(key, &AccountClaims::new(&key.public_key()));
        let server = Server::start(&format!(
            "operator: {op}\nsystem_account: {}\nresolver: MEMORY\n\
             leafnodes {{ listen: \"127.0.0.1:-1\" }}\n\
             resolver_preload: {{ {}{}{} }}\n",
            system.public_key(),
            plain(&system),
            plain(&app),
            line(&auth, &claims)
        ));
        let mut wire = login_with(&server, &user, "");
        assert_eq!(wire.until_pong(), Vec::<String>::new());
        wire.send("SUB $SYS.REQ.USER.AUTH 1\r\n");
        wire.expect_nothing();
        let sentinel = token(&auth, |claims| claims.base.name = "sentinel".to_owned());
        let service = Service { wire, issuer: auth, xkey: None };
        World { server, service, sentinel, app }
    }

    /// Grants with a token that the target account signs.
    fn grant(world: &mut World, requested: &CalloutRequest) {
        let mut claims = UserClaims::new(&requested.request.user_nkey);
        claims.base.name = "joe".to_owned();
        let jwt = claims.encode(&world.app, now()).expect("claims");
        let response = AuthorizationResponse { jwt, ..world.service.response(requested) };
        world.service.respond(requested, &response);
    }

    #[test]
    fn the_callout_authorizes_a_leafnode_with_a_jwt() {
        let mut world = world(true);
        for is_signed in [true, false] {
            let mut leaf = Wire::open(leafnode_port(&world.server));
            leaf.reply_to_pings();
            let nonce = if is_signed { leaf.info["nonce"].as_str() } else { None };
            let nonce = nonce.unwrap_or("another");
            let signature =
                BASE64URL_NOPAD.encode(&world.sentinel.key.sign(nonce.as_bytes()).expect("signs"));
            let jwt = &world.sentinel.jwt;
            leaf.send(format!("CONNECT {{\"jwt\":\"{jwt}\",\"sig\":\"{signature}\",\"auth_token\":\"t\"}}\r\nPING\r\n"));
            if !is_signed {
                while !leaf.line().contains("Authorization Violation") {}
                return;
            }
            let requested = world.service.next();
            assert_eq!(requested.request.client_info.kind, "Leafnode");
            assert_eq!(requested.request.connect_opts.auth_token, "t");
            grant(&mut world, &requested);
            let account = world.app.public_key();
            while !leaf.line().contains(&account) {}

            leaf.until_pong();
            world.server.reload_file().expect("reloads");
            assert!(!leaf.sync().iter().any(|line| line.starts_with("-ERR")));
        }
    }

    #[test]
    fn the_account_of_the_user_jwt_selects_the_callout_service() {
        let mut world = world(true);
        let mut user = login_with(&world.server, &world.sentinel, r#","protocol":1,"user":"joe""#);
        let requested = world.service.next();
        assert_eq!(requested.request.client_info.name_tag, "sentinel");
        assert_eq!(requested.request.connect_opts.jwt, world.sentinel.jwt);
        assert_eq!(requested.request.base.subject, world.service.issuer.public_key());
        // The user's target account is fetched on demand.
        grant(&mut world, &requested);
        assert_eq!(user.until_pong(), Vec::<String>::new());
        assert_eq!(user.info["remote_account"], world.app.public_key());
        world.service.wire.expect_nothing();
    }

    #[test]
    fn the_callout_can_assign_users_only_to_its_allowed_accounts_or_its_own_account() {
        let mut world = world(false);
        let mut user = login_with(&world.server, &world.sentinel, "");
        let requested = world.service.next();
        grant(&mut world, &requested);
        user.expect_error("Authorization Violation");
        world.server.wait_for_log("not permitted as valid account option for auth callout");
        let mut user = login_with(&world.server, &world.sentinel, r#","protocol":1"#);
        let requested = world.service.next();
        world.service.grant(&requested, |_| {});
        assert_eq!(user.until_pong(), Vec::<String>::new());
        assert_eq!(user.info["remote_account"], world.service.issuer.public_key());
        user.send("PUB $SYS.REQ.USER.AUTH 0\r\n\r\n");
        user.expect_error("Permissions Violation for Publish to \"$SYS.REQ.USER.AUTH\"");
    }
}

mod refusals;
mod tenants;
mod users;

#[test]
fn a_client_cannot_bypass_the_service_by_sending_no_connect() {
    let issuer = KeyPair::new_account().public_key();
    let callout = format!("auth_callout {{ issuer: {issuer}, auth_users: [ auth ] }}");
    let server = Server::start(&format!("authorization {{ {callout} }}"));
    let mut wire = server.connect();
    wire.send("SUB > 1\r\nPING\r\n");
    refused_by(&mut wire);
}

#[test]
fn a_client_cannot_claim_another_users_nkey_if_the_callout_sets_no_name() {
    let issuer = KeyPair::new_account();
    let server = server(&issuer, "");
    let mut service = Service::new(&server, issuer, AUTH);
    let other = KeyPair::new_user().public_key();
    for (members, expected) in [
        (format!(r#""user":"joe","pass":"x","nkey":"{other}""#), "joe"),
        (format!(r#""auth_token":"t","user":"{other}""#), "[REDACTED]"),
    ] {
        let mut wire = login(&server, &members);
        let requested = service.next();
        service.grant(&requested, |claims| claims.base.audience = "APP".to_owned());
        assert_eq!(wire.until_pong(), Vec::<String>::new());
        wire.send("SUB reply 1\r\nPUB $SYS.REQ.USER.INFO reply 0\r\n\r\n");
        let info: serde_json::Value = serde_json::from_slice(&wire.message().1).expect("JSON");
        assert_eq!(info["data"]["user"], expected, "{info}");
    }
}
