//! Callout responses that admit no user, each with its reason.

use super::{AUTH, CalloutRequest, Service, now, refused_by};
use crate::{accepted, login};
use nats_base::jwt::account::Scope;
use nats_base::jwt::user::TimeRange;
use nats_base::jwt::{AuthorizationResponse, UserClaims, UserPermissions};
use nkeys::{KeyPair, XKey};
use support::realm::{Realm, Tenant};
use support::{Server, Wire};

/// Returns the user claims that the service of a configured server issues, for the account APP.
fn user_of(requested: &CalloutRequest) -> UserClaims {
    let mut claims = UserClaims::new(&requested.request.user_nkey);
    claims.base.audience = "APP".to_owned();
    claims
}

/// Asserts that the reason appears in the log and in the event, and nowhere else.
fn expect_refusal(server: &Server, events: &mut Wire, user: &mut Wire, reason: &str) {
    refused_by(user);
    let event: serde_json::Value = serde_json::from_slice(&events.message().1).expect("JSON");
    let told = event["reason"].as_str().unwrap_or_default();
    assert!(told.starts_with(reason), "{told:?} instead of {reason:?}");
    server.wait_for_log(reason);
}

#[test]
fn each_invalid_response_is_refused_with_its_reason() {
    let issuer = KeyPair::new_account();
    let server = Server::start(&format!(
        "accounts {{ AUTH {{ users = [ {{user: auth, password: pw}} ] }}, APP {{}}, \
         FULL {{ limits {{ max_conn: 0 }} }} }}\n\
         authorization {{ timeout: 10s, auth_callout {{ issuer: {}, account: AUTH, \
         auth_users: [ auth ] }} }}\n",
        issuer.public_key()
    ));
    let stranger = KeyPair::new_account();
    let mut service = Service::new(&server, issuer, AUTH);
    let mut events = accepted(&server, AUTH);
    events.send("SUB $SYS.ACCOUNT.CLIENT.AUTH.ERR 1\r\n");
    events.expect_nothing();
    type Edit<'a> = &'a dyn Fn(&mut AuthorizationResponse);
    let responses: [(Edit<'_>, &str); 5] = [
        (
            &|r| r.jwt.clear(),
            "Authorization response had validation errors: Error or Jwt is required",
        ),
        (
            &|r| r.error = "no".to_owned(),
            "Authorization response had validation errors: Only Error or Jwt can be set",
        ),
        (
            &|r| r.base.audience = "me".to_owned(),
            "Authorization response had validation errors: Audience must be a server public key",
        ),
        (
            &|r| r.base.subject = KeyPair::new_user().public_key(),
            "Auth callout violation: auth callout response is not for expected user",
        ),
        (
            &|r| r.base.audience = KeyPair::new_server().public_key(),
            "Auth callout violation: auth callout response is not for server",
        ),
    ];
    for (edit, reason) in responses {
        let mut user = login(&server, r#""user":"joe""#);
        let requested = service.next();
        let jwt = user_of(&requested).encode(&service.issuer, now()).expect("claims");
        let mut response = AuthorizationResponse { jwt, ..service.response(&requested) };
        edit(&mut response);
        service.respond(&requested, &response);
        expect_refusal(&server, &mut events, &mut user, reason);
    }
    type EditUser<'a> = &'a dyn Fn(&mut UserClaims);
    let never = || TimeRange { start: "00:00:00".to_owned(), end: "00:00:00".to_owned() };
    let users: [(EditUser<'_>, &str); 7] = [
        (&|c| c.base.expires = 1, "Error validating user JWT: claim is expired"),
        (&|c| c.base.subject = KeyPair::new_user().public_key(), "Expected authorized user of \"U"),
        (
            &|c| c.user.times = Some(vec![never()]),
            "Authorized user on account \"AUTH\" outside of valid connect times",
        ),
        (
            &|c| c.user.allowed_connection_types = Some(vec!["TELEPATHY".to_owned()]),
            "Authorized user on account \"AUTH\" using invalid connection type",
        ),
        (
            &|c| c.issuer_account = KeyPair::new_account().public_key(),
            "Error non operator mode account \"AUTH\": attempted to use issuer_account",
        ),
        (
            &|c| c.base.audience = "NOWHERE".to_owned(),
            "No valid account \"NOWHERE\" for auth callout response on account \"AUTH\"",
        ),
        (&|c| c.user.proxy_required = true, "Proxy connection required"),
    ];
    for (edit, reason) in users {
        let mut user = login(&server, r#""user":"joe""#);
        let requested = service.next();
        service.grant(&requested, |claims| {
            *claims = user_of(&requested);
            edit(claims);
        });
        expect_refusal(&server, &mut events, &mut user, reason);
    }
    let mut user = login(&server, r#""user":"joe""#);
    let requested = service.next();
    let jwt = user_of(&requested).encode(&stranger, now()).expect("claims");
    service.respond(&requested, &AuthorizationResponse { jwt, ..service.response(&requested) });
    let reason = "Wrong issuer for auth callout response on account \"AUTH\", expected \"A";
    expect_refusal(&server, &mut events, &mut user, reason);
    let mut user = login(&server, r#""user":"joe""#);
    let requested = service.next();
    service.grant(&requested, |claims| claims.base.audience = "FULL".to_owned());
    user.expect_error("maximum account active connections exceeded");
}

/// With an invalid callout account or user, no user can log in, so the log must say why.
#[test]
fn an_invalid_callout_account_or_user_is_logged_at_startup() {
    let server = Server::start(&format!(
        "authorization {{ users: [{{user: a, password: p}}], auth_callout {{ issuer: {}, \
         account: NONE, auth_users: [ nobody ] }} }}\n",
        KeyPair::new_account().public_key()
    ));
    for text in ["account \"NONE\" not valid", "user \"nobody\" not valid"] {
        let line = server.wait_for_log(&format!("Authorization callout {text}"));
        assert!(line.contains("[ERR]"), "{line}");
    }
}

#[test]
fn responses_that_cannot_be_decrypted_are_refused() {
    let (issuer, xkey) = (KeyPair::new_account(), XKey::new());
    let server = super::server(&issuer, &format!(", xkey: {}", xkey.public_key()));
    let mut service = Service::new(&server, issuer, AUTH);
    service.xkey = Some(xkey);
    for (body, error) in [
        (&b"nonsense"[..], "nkeys: encrypted input is not valid"),
        (&[b'x'; 100], "nkeys: encrypted input wrong version"),
        (&[b"xkv1".to_vec(), vec![7; 100]].concat(), "nkeys: could not decrypt input"),
    ] {
        let mut user = login(&server, "");
        let requested = service.next();
        service.send(&requested, body);
        refused_by(&mut user);
        let text = "Error decrypting auth callout response on account \"AUTH\": ";
        server.wait_for_log(&format!("{text}{error}"));
    }
}

#[test]
fn callout_responses_signed_by_unknown_or_invalid_keys_are_refused() {
    let (realm, mut auth, mut app) = (Realm::new(), Tenant::new("AUTH"), Tenant::new("APP"));
    let user = auth.user();
    auth.claims.account.authorization.auth_users = vec![user.id()];
    auth.claims.account.authorization.allowed_accounts = vec!["*".to_owned()];
    let (stranger, scoped, broken) =
        (KeyPair::new_account(), KeyPair::new_account(), KeyPair::new_account());
    let mut scope = |key: &KeyPair, denied: Option<&str>| {
        let mut template = UserPermissions::unlimited();
        template.permissions.publish.deny = denied.map(|subject| vec![subject.to_owned()]);
        let key = key.public_key();
        let scope = Scope { key: key.clone(), template, ..Scope::default() };
        app.claims.account.signing_keys.insert(key, Some(scope));
    };
    scope(&scoped, None);
    scope(&broken, Some("{{tag(no)}}"));
    let server = realm.server(&[&auth, &app]);
    let mut wire = user.accepted(&server);
    wire.send("SUB $SYS.REQ.USER.AUTH 1\r\n");
    wire.expect_nothing();
    let issuer = KeyPair::from_seed(&auth.key.seed().expect("a seed")).expect("a key");
    let mut service = Service { wire, issuer, xkey: None };
    let sentinel = auth.user_with(|claims| claims.user.bearer_token = true).jwt;
    let members = format!(r#""jwt":"{sentinel}","auth_token":"secret""#);
    let unlimited = |requested: &CalloutRequest| UserClaims::new(&requested.request.user_nkey);
    let empty = |requested: &CalloutRequest| {
        let mut claims = UserClaims::default();
        claims.base.subject.clone_from(&requested.request.user_nkey);
        claims
    };
    type Make<'a> = &'a dyn Fn(&CalloutRequest) -> UserClaims;
    let rows: [(&KeyPair, Make<'_>, &str); 4] = [
        (&stranger, &unlimited, "User JWT issuer \"A"),
        (
            &scoped,
            &unlimited,
            "User JWT is not valid: scoped users require no permissions or limits set",
        ),
        (&broken, &empty, "User JWT generated invalid permissions: "),
        (&scoped, &empty, ""),
    ];
    for (signer, claims, reason) in rows {
        let mut user = login(&server, &members);
        let requested = service.next();
        let mut claims = claims(&requested);
        claims.issuer_account = app.id();
        let jwt = claims.encode(signer, now()).expect("claims");
        service.respond(&requested, &AuthorizationResponse { jwt, ..service.response(&requested) });
        if reason.is_empty() {
            assert_eq!(user.until_pong(), Vec::<String>::new());
        } else {
            refused_by(&mut user);
            server.wait_for_log(reason);
        }
    }
    // The response that wraps the user's JWT must also be signed by a key of the account.
    let mut user = login(&server, &members);
    let requested = service.next();
    let jwt = unlimited(&requested).encode(&service.issuer, now()).expect("claims");
    let response = AuthorizationResponse { jwt, ..service.response(&requested) };
    let token = response.encode(&stranger, now()).expect("claims");
    service.send(&requested, token.as_bytes());
    refused_by(&mut user);
    server.wait_for_log("Auth callout signing key is unknown");
}
