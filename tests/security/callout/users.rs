//! Users that a callout service authenticates, in operator mode and without it.

use super::{AUTH, CalloutRequest, Service, now, refused_by};
use crate::{accepted, login};
use data_encoding::BASE64URL_NOPAD;
use nats_base::jwt::account::Scope;
use nats_base::jwt::user::Responses;
use nats_base::jwt::{AuthorizationResponse, UserClaims, UserPermissions};
use nkeys::{KeyPair, XKey};
use std::collections::BTreeMap;
use support::realm::{Credentials, Realm, Tenant};
use support::{Server, Wire};

/// An operator's server, whose account AUTH has the service for users of TEST.
struct World {
    realm: Realm,
    auth: Tenant,
    app: Tenant,
    server: Server,
    service: Service,
    /// The JWT sent by users that have no token of their own.
    sentinel: String,
}

fn world(edit: impl FnOnce(&mut Tenant, &mut Tenant)) -> World {
    let realm = Realm::new();
    let (mut auth, mut app) = (Tenant::new("AUTH"), Tenant::new("TEST"));
    let user = auth.user();
    let authorization = &mut auth.claims.account.authorization;
    authorization.auth_users = vec![user.id()];
    authorization.allowed_accounts = vec![app.id()];
    edit(&mut auth, &mut app);
    let server = realm.server(&[&auth, &app]);
    let mut wire = user.accepted(&server);
    wire.send("SUB $SYS.REQ.USER.AUTH 1\r\n");
    wire.expect_nothing();
    let issuer = KeyPair::from_seed(&auth.key.seed().expect("a seed")).expect("a key");
    let service = Service { wire, issuer, xkey: None };
    let sentinel = auth.user_with(|claims| claims.user.bearer_token = true).jwt;
    World { realm, auth, app, server, service, sentinel }
}

impl World {
    /// Starts a login with this secret.
    fn login(&self, secret: &str) -> Wire {
        let sentinel = &self.sentinel;
        let members =
            format!(r#""jwt":"{sentinel}","auth_token":"{secret}","headers":true,"protocol":1"#);
        let mut wire = login(&self.server, &members);
        wire.reply_to_pings();
        wire
    }

    /// The service places the requesting user in TEST.
    fn grant(&mut self, requested: &CalloutRequest) {
        let claims = UserClaims::new(&requested.request.user_nkey);
        let jwt = claims.encode(&self.app.key, now()).expect("claims");
        let response = AuthorizationResponse { jwt, ..self.service.response(requested) };
        self.service.respond(requested, &response);
    }

    /// Returns a user that the service has admitted to TEST, and its key.
    fn user(&mut self) -> (Wire, String) {
        let mut wire = self.login("secret");
        let requested = self.service.next();
        assert_eq!(requested.request.connect_opts.auth_token, "secret");
        self.grant(&requested);
        assert_eq!(wire.until_pong(), Vec::<String>::new());
        assert_eq!(wire.info["remote_account"], self.app.id());
        (wire, requested.request.user_nkey)
    }
}

/// What the server says about the user itself.
fn user_info(wire: &mut Wire) -> serde_json::Value {
    wire.send("SUB _INBOX.info 99\r\nPUB $SYS.REQ.USER.INFO _INBOX.info 0\r\n\r\n");
    let (_, body) = wire.message();
    let response: serde_json::Value = serde_json::from_slice(&body).expect("JSON");
    wire.send("UNSUB 99\r\n");
    response["data"].clone()
}

#[test]
fn callout_requests_are_encrypted_with_the_xkey_in_the_account_claims() {
    let key = XKey::new();
    let mut world = world(|auth, _| {
        auth.claims.account.authorization.xkey = key.public_key();
    });
    world.service.xkey = Some(key);
    world.user();
    // An unencrypted response is accepted.
    let mut wire = world.login("secret");
    let requested = world.service.next();
    assert_eq!(requested.server_xkey.as_deref(), Some(requested.request.server_id.xkey.as_str()));
    world.service.xkey = None;
    world.grant(&requested);
    assert_eq!(wire.until_pong(), Vec::<String>::new());
}

#[test]
fn user_info_shows_the_name_from_the_jwt_that_the_client_presented() {
    let mut world = world(|_, _| {});
    world.sentinel = {
        let named = |claims: &mut UserClaims| {
            claims.base.name = "sentinel".to_owned();
            claims.tags = vec!["one".to_owned()];
            claims.user.bearer_token = true;
        };
        world.auth.user_with(named).jwt
    };
    let mut wire = world.login("secret");
    let requested = world.service.next();
    let mut claims = UserClaims::new(&requested.request.user_nkey);
    claims.base.name = "joe".to_owned();
    let jwt = claims.encode(&world.app.key, now()).expect("claims");
    let response = AuthorizationResponse { jwt, ..world.service.response(&requested) };
    world.service.respond(&requested, &response);
    assert_eq!(wire.until_pong(), Vec::<String>::new());
    let info = user_info(&mut wire);
    assert_eq!((&info["user"], &info["user_name"]), (&"joe".into(), &"sentinel".into()), "{info}");
    assert_eq!((&info["account"], &info["account_name"]), (&world.app.id().into(), &"TEST".into()));
}

#[test]
fn a_callout_user_expires_with_the_jwt_that_the_client_presented() {
    let mut world = world(|_, _| {});
    let expiring = world.auth.user_with(|claims| {
        claims.user.bearer_token = true;
        claims.base.expires = now() + 5;
    });
    world.sentinel = expiring.jwt;
    let users = [0, now() + 3600].map(|expires| {
        let wire = world.login("secret");
        let requested = world.service.next();
        let mut claims = UserClaims::new(&requested.request.user_nkey);
        claims.base.expires = expires;
        let jwt = claims.encode(&world.app.key, now()).expect("claims");
        let response = AuthorizationResponse { jwt, ..world.service.response(&requested) };
        world.service.respond(&requested, &response);
        wire
    });
    for mut user in users {
        user.until_pong();
        user.expect_error("User Authentication Expired");
    }
}

#[test]
fn a_refused_client_is_not_told_the_reason() {
    let mut world = world(|_, _| {});
    let mut wire = world.login("x");
    let requested = world.service.next();
    world.service.send(&requested, b"");
    refused_by(&mut wire);
    let mut wire = world.login("x");
    let requested = world.service.next();
    world.service.refuse(&requested, "not today");
    refused_by(&mut wire);
}

#[test]
fn callout_users_can_be_revoked() {
    let mut world = world(|_, _| {});
    let ((mut first, id), (mut second, _), (mut third, _)) =
        (world.user(), world.user(), world.user());
    let mut admin = world.realm.admin(&world.server);
    let revoke = |app: &mut Tenant, whom: Option<&str>| {
        let until = now() + 60;
        app.claims.account.revocations = whom.map(|w| (w.to_owned(), until)).into_iter().collect();
    };
    revoke(&mut world.app, Some(&id));
    admin.push(&world.realm, &world.app);
    first.expect_error("User Authentication Revoked");
    first.expect_close();
    revoke(&mut world.app, None);
    admin.push(&world.realm, &world.app);
    second.expect_nothing();
    third.expect_nothing();
    revoke(&mut world.app, Some("*"));
    admin.push(&world.realm, &world.app);
    for wire in [&mut second, &mut third] {
        wire.expect_error("User Authentication Revoked");
        wire.expect_close();
    }
}

#[test]
fn an_auth_user_with_an_invalid_nonce_signature_is_refused() {
    let realm = Realm::new();
    let mut auth = Tenant::new("AUTH");
    let user = auth.user();
    auth.claims.account.authorization.auth_users = vec![user.id()];
    auth.claims.account.authorization.allowed_accounts = vec!["*".to_owned()];
    let server = realm.server(&[&auth]);
    let stolen = Credentials { key: KeyPair::new_user(), jwt: user.jwt.clone() };
    stolen.refused(&server);
    user.accepted(&server);
}

/// Regression test: the service was asked about any client that named the account, and could admit
/// clients that the server had refused.
#[test]
fn clients_with_an_invalid_jwt_are_refused_without_a_callout_request() {
    let (revoked, bearer) = (KeyPair::new_user(), |claims: &mut UserClaims| {
        claims.user.bearer_token = true;
    });
    let mut world = world(|auth, _| {
        let until = now() + 60;
        auth.claims.account.revocations = [(revoked.public_key(), until)].into();
    });
    let token = |edit: &dyn Fn(&mut UserClaims)| world.auth.user_with(edit).jwt;
    let mut claims = UserClaims::new(&revoked.public_key());
    bearer(&mut claims);
    let forged = claims.clone();
    let stranger = Tenant::new("STRANGER");
    let refused = [
        ("no signature", token(&|_| {})),
        ("revoked", claims.encode(&world.auth.key, now()).expect("claims")),
        (
            "another address",
            token(&|claims| {
                bearer(claims);
                claims.user.sources = Some(vec!["10.0.0.0/8".to_owned()]);
            }),
        ),
        (
            "another kind of connection",
            token(&|claims| {
                bearer(claims);
                claims.user.allowed_connection_types = Some(vec!["MQTT".to_owned()]);
            }),
        ),
        ("signed by somebody else", {
            let mut claims = forged;
            claims.issuer_account = world.auth.id();
            claims.encode(&stranger.key, now()).expect("claims")
        }),
    ];
    for (why, jwt) in refused {
        let mut wire = login(&world.server, &format!(r#""jwt":"{jwt}","user":"ok""#));
        wire.expect_error("Authorization Violation");
        wire.expect_close();
        assert_eq!(world.service.wire.sync(), Vec::<String>::new(), "{why}");
    }
}

#[test]
fn callout_users_can_be_signed_with_a_scoped_signing_key() {
    for all in [false, true] {
        let (signer, sentinel_signer) = (KeyPair::new_account(), KeyPair::new_account());
        let scope = |key: &KeyPair, template: UserPermissions| {
            let key = key.public_key();
            Some(Scope { key, role: "r".to_owned(), template, description: String::new() })
        };
        let texts = |list: &[&str]| Some(list.iter().map(|&s| s.to_owned()).collect());
        let mut template = UserPermissions::unlimited();
        let p = &mut template.permissions;
        p.publish.allow = texts(&["foo.>", "$SYS.REQ.USER.INFO"]);
        p.subscribe.allow = texts(&["foo.>", "_INBOX.>"]);
        p.responses = Some(Responses { max: 1, ttl: 0 });
        (template.max_subscriptions, template.max_payload) = (10, 512);
        let mut nothing = UserPermissions { bearer_token: true, ..UserPermissions::default() };
        nothing.permissions.publish.deny = texts(&[">"]);
        nothing.permissions.subscribe.deny = texts(&[">"]);
        let mut world = world(|auth, app| {
            let keys = &mut app.claims.account.signing_keys;
            keys.insert(signer.public_key(), scope(&signer, template));
            let keys = &mut auth.claims.account.signing_keys;
            keys.insert(sentinel_signer.public_key(), scope(&sentinel_signer, nothing));
            if all {
                auth.claims.account.authorization.allowed_accounts = vec!["*".to_owned()];
            }
        });
        let scoped = |subject: &str, account: &Tenant, signer: &KeyPair| {
            let mut claims = UserClaims::default();
            claims.base.subject = subject.to_owned();
            claims.base.name = "scoped".to_owned();
            claims.issuer_account = account.id();
            claims.encode(signer, now()).expect("claims")
        };
        let anybody = KeyPair::new_user().public_key();
        world.sentinel = scoped(&anybody, &world.auth, &sentinel_signer);
        let mut wire = world.login("secret");
        let requested = world.service.next();
        let jwt = scoped(&requested.request.user_nkey, &world.app, &signer);
        let response = AuthorizationResponse { jwt, ..world.service.response(&requested) };
        world.service.respond(&requested, &response);
        assert_eq!(wire.until_pong(), Vec::<String>::new());
        assert_eq!(wire.info["max_payload"], 512, "the limit of the scope");
        let info = user_info(&mut wire);
        assert_eq!(info["account"], world.app.id(), "{info}");
        let allowed = &info["permissions"]["publish"]["allow"];
        assert_eq!(allowed.as_array().map(Vec::len), Some(2), "{info}");
        wire.send("SUB foo.> 1\r\nPUB foo.bar 2\r\nhi\r\nPUB bar 0\r\n\r\n");
        assert_eq!(
            wire.sync(),
            ["MSG foo.bar 1 2", "hi", "-ERR 'Permissions Violation for Publish to \"bar\"'"]
        );
    }
}

#[test]
fn a_reload_does_not_revert_default_permissions_changed_by_a_claims_update() {
    let mut world = world(|_, _| {});
    let (mut wire, _) = world.user();
    world.app.claims.account.default_permissions.publish.deny = Some(vec!["no".to_owned()]);
    world.realm.admin(&world.server).push(&world.realm, &world.app);
    world.server.reload(&world.realm.memory(&[&world.auth, &world.app])).expect("reloads");
    // This reload changes no claims.
    world.server.reload_file().expect("reloads");
    wire.send("PUB no 0\r\n\r\n");
    assert_eq!(wire.sync(), ["-ERR 'Permissions Violation for Publish to \"no\"'"]);
}

#[test]
fn removing_the_callout_from_the_claims_stops_callout_requests() {
    let mut world = world(|_, _| {});
    world.user();
    world.auth.claims.account.authorization = Default::default();
    world.realm.admin(&world.server).push(&world.realm, &world.auth);
    let mut wire = world.login("secret");
    assert_eq!(wire.until_pong(), Vec::<String>::new());
    assert_eq!(wire.info["remote_account"], world.auth.id());
    assert!(!world.service.wire.sync().iter().any(|line| line.contains("$SYS.REQ.USER.AUTH")));
}

fn configured(issuer: &KeyPair, accounts: &str, auth_users: &str) -> Server {
    Server::start(&format!(
        "accounts {{ AUTH {{ users = [ {{user: auth, password: pw}} ] }}, {accounts} }}\n\
         authorization {{ auth_callout {{ issuer: {}, account: AUTH, \
         auth_users: [ {auth_users} ] }} }}\n",
        issuer.public_key()
    ))
}

#[test]
fn connect_and_disconnect_events_of_callout_users_appear_in_their_accounts() {
    let issuer = KeyPair::new_account();
    let accounts = "FOO {}, BAR {}, $SYS { users = [ {user: admin, password: s} ] }";
    let server = configured(&issuer, accounts, "auth, admin");
    let mut service = Service::new(&server, issuer, AUTH);
    let mut events = accepted(&server, r#""user":"admin","pass":"s","protocol":1"#);
    events.reply_to_pings();
    events.send("SUB $SYS.ACCOUNT.*.CONNECT 1\r\nSUB $SYS.ACCOUNT.*.DISCONNECT 2\r\n");
    events.send("SUB $SYS.SERVER.ACCOUNT.*.CONNS 3\r\nSUB $SYS.ACCOUNT.*.SERVER.CONNS 4\r\n");
    events.expect_nothing();
    for (user, account) in [("dev", "FOO"), ("sam", "BAR")] {
        // The next three events about the account, by the subscription that got them.
        let mut three = || -> BTreeMap<String, serde_json::Value> {
            let mut found = BTreeMap::new();
            while found.len() < 3 {
                let (line, body) = events.message();
                if line.contains(&format!(".{account}.")) {
                    let sid = line.split(' ').nth(2).expect("a subscription").to_owned();
                    let event = serde_json::from_slice(&body).expect("JSON");
                    assert!(found.insert(sid, event).is_none(), "twice: {line}");
                }
            }
            found
        };
        let mut wire = login(&server, &format!(r#""user":"{user}","pass":"x""#));
        let requested = service.next();
        service.grant(&requested, |claims| claims.base.audience = account.to_owned());
        assert_eq!(wire.until_pong(), Vec::<String>::new());
        let came = three();
        assert_eq!(came["1"]["client"]["user"], user);
        assert_eq!(came["1"]["client"]["acc"], account);
        for sid in ["3", "4"] {
            assert_eq!((&came[sid]["acc"], &came[sid]["conns"]), (&account.into(), &1.into()));
        }
        drop(wire);
        let went = three();
        assert_eq!(went["2"]["client"]["acc"], account);
        for sid in ["3", "4"] {
            assert_eq!((&went[sid]["acc"], &went[sid]["conns"]), (&account.into(), &0.into()));
        }
        events.expect_nothing();
    }
}

#[test]
fn proxy_required_applies_even_if_the_callout_accepts_the_user() {
    let issuer = KeyPair::new_account();
    let app = "APP { users = [ {user: proxy, password: pw, proxy_required: true} ] }";
    let server = configured(&issuer, app, "auth");
    let mut service = Service::new(&server, issuer, AUTH);
    let mut events = accepted(&server, AUTH);
    events.send("SUB $SYS.ACCOUNT.CLIENT.AUTH.ERR 1\r\n");
    events.expect_nothing();
    let mut wire = login(&server, r#""user":"proxy","pass":"pw""#);
    let requested = service.next();
    service.grant(&requested, |claims| claims.base.audience = "APP".to_owned());
    refused_by(&mut wire);
    let event: serde_json::Value = serde_json::from_slice(&events.message().1).expect("JSON");
    assert_eq!(event["reason"], "Proxy connection required", "{event}");
    service.wire.expect_nothing();
}

#[test]
fn the_callout_receives_the_nonce_and_signature_of_an_nkey_user() {
    let (issuer, user) = (KeyPair::new_account(), KeyPair::new_user());
    let id = user.public_key();
    let server = Server::start(&format!(
        "authorization {{ timeout: 10, users: [ {{user: auth, password: pw}}, {{nkey: {id}}} ]\n\
         auth_callout {{ issuer: {}, auth_users: [ auth ] }} }}\n",
        issuer.public_key()
    ));
    let mut service = Service::new(&server, issuer, AUTH);
    let mut wire = server.connect();
    let nonce = wire.info["nonce"].as_str().expect("a nonce").to_owned();
    let signature = BASE64URL_NOPAD.encode(&user.sign(nonce.as_bytes()).expect("signs"));
    wire.send(crate::connect_line(&format!(r#""nkey":"{id}","sig":"{signature}""#)));
    let requested = service.next();
    assert_eq!(requested.request.client_info.nonce, nonce);
    assert_eq!(requested.request.connect_opts.sig, signature);
    service.grant(&requested, |claims| claims.base.audience = "$G".to_owned());
    assert_eq!(wire.until_pong(), Vec::<String>::new());
    wire.reply_to_pings();
    let info = user_info(&mut wire);
    assert_eq!((&info["user"], &info["account"]), (&id.into(), &"$G".into()), "{info}");
    let denied = serde_json::json!(["$SYS.REQ.USER.AUTH", "$SYS._INBOX.>"]);
    assert_eq!(info["permissions"]["publish"]["deny"], denied, "{info}");
}

/// Regression test: a client with a valid password or token could also name one of the service's
/// own users, and so bypass the service.
#[test]
fn naming_an_auth_user_in_connect_does_not_bypass_the_callout() {
    let issuer = KeyPair::new_account();
    let server = configured(&issuer, "APP { users = [ {user: app, password: pw} ] }", "auth");
    let mut service = Service::new(&server, issuer, AUTH);
    let mut wire = login(&server, r#""user":"app","pass":"pw","nkey":"auth""#);
    let requested = service.next();
    service.refuse(&requested, "no");
    refused_by(&mut wire);

    let mut world = world(|_, _| {});
    let service_user = world.auth.claims.account.authorization.auth_users[0].clone();
    let sentinel = &world.sentinel;
    for member in ["nkey", "user"] {
        let members = format!(r#""jwt":"{sentinel}","{member}":"{service_user}""#);
        let mut wire = login(&world.server, &members);
        let requested = world.service.next();
        world.service.refuse(&requested, "no");
        refused_by(&mut wire);
    }
}

/// Regression test: these users were disconnected, because the configuration has no users with
/// their names.
#[test]
fn a_reload_keeps_callout_users_connected() {
    let issuer = KeyPair::new_account();
    let config = |accounts: &str| {
        format!(
            "accounts {{ AUTH {{ users = [ {{user: auth, password: pw}} ] }}, {accounts} }}\n\
             authorization {{ timeout: 30, auth_callout {{ issuer: {}, account: AUTH, \
             auth_users: [ auth ] }} }}\n",
            issuer.public_key()
        )
    };
    let server = Server::start(&config("APP {}"));
    let service_key = KeyPair::from_seed(&issuer.seed().expect("a seed")).expect("a key");
    let mut service = Service::new(&server, service_key, AUTH);
    let mut users = ["joseph", ""].map(|name| {
        let mut wire = login(&server, r#""user":"joe","pass":"secret""#);
        wire.reply_to_pings();
        let requested = service.next();
        service.grant(&requested, |claims| {
            claims.base.audience = "APP".to_owned();
            claims.base.name = name.to_owned();
            claims.user.permissions.publish.deny = Some(vec!["no".to_owned()]);
        });
        assert_eq!(wire.until_pong(), Vec::<String>::new());
        wire
    });
    let more = "APP { users = [ {user: more, password: pw} ] }";
    assert_eq!(server.reload(&config(more)), Ok(()));
    for wire in &mut users {
        wire.send("PUB no 0\r\n\r\n");
        assert_eq!(wire.sync(), ["-ERR 'Permissions Violation for Publish to \"no\"'"]);
    }
    service.wire.expect_nothing();
    // They are disconnected only if their account is removed.
    assert_eq!(server.reload(&config("OTHER {}")), Ok(()));
    for wire in &mut users {
        wire.expect_close();
    }
}

/// The keys that may sign are looked up when the response arrives, not when the login begins.
#[test]
fn a_removed_signing_key_cannot_answer_logins_in_progress() {
    let (old, new) = (KeyPair::new_account(), KeyPair::new_account());
    let mut world = world(|auth, _| {
        auth.claims.account.signing_keys.insert(old.public_key(), None);
    });
    world.service.issuer = old;
    world.user();
    let mut waiting = ["first", "second"].map(|secret| {
        let wire = world.login(secret);
        (wire, world.service.next())
    });
    let keys = &mut world.auth.claims.account.signing_keys;
    keys.clear();
    keys.insert(new.public_key(), None);
    world.realm.admin(&world.server).push(&world.realm, &world.auth);
    let [(first, asked_first), (second, asked_second)] = &mut waiting;
    world.grant(asked_first);
    refused_by(first);
    world.service.issuer = new;
    world.grant(asked_second);
    assert_eq!(second.until_pong(), Vec::<String>::new());
}

/// The reload is refused, so that an issuer that was replaced in the configuration can never remain
/// partly in effect.
#[test]
fn a_reload_cannot_change_the_callout_issuer() {
    let (old, new) = (KeyPair::new_account(), KeyPair::new_account());
    let config = |issuer: &KeyPair| {
        format!(
            "accounts {{ AUTH {{ users = [ {{user: auth, password: pw}} ] }} }}\n\
             authorization {{ auth_callout {{ issuer: {}, account: AUTH, auth_users: [ auth ] }} }}\n",
            issuer.public_key()
        )
    };
    let server = Server::start(&config(&old));
    let refused = server.reload(&config(&new)).expect_err("it is another service");
    assert!(refused.contains("AuthCallout"), "{refused}");
}
