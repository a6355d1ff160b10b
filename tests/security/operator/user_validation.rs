//! The checks of a user's token at login, and their order.

use nats_base::jwt::account::Scope;
use nats_base::jwt::user::TimeRange;
use nats_base::jwt::{UserClaims, UserPermissions};
use nkeys::KeyPair;
use std::collections::BTreeMap;
use support::Server;
use support::realm::{Credentials, Realm, Tenant, now};

/// Each token has all the faults from one row of this table onwards, and is refused for the first
/// of those faults.
#[test]
fn a_jwt_with_several_errors_is_refused_with_only_the_first_error() {
    let (realm, mut a, stranger) = (Realm::new(), Tenant::new("A"), KeyPair::new_account());
    let revoked = KeyPair::new_user();
    a.claims.account.revocations = BTreeMap::from([(revoked.public_key(), now() + 60)]);
    a.claims.account.limits.disallow_bearer = true;
    let server = Server::start(&format!("http: \"127.0.0.1:-1\"\n{}", realm.memory(&[&a])));
    type Edit<'a> = &'a dyn Fn(&mut UserClaims);
    let never = || TimeRange { start: "00:00:00".to_owned(), end: "00:00:00".to_owned() };
    let faults: [(Edit<'_>, &str); 9] = [
        (&|c| c.user.proxy_required = true, "proxy connection required"),
        (&|c| c.base.expires = 1, "User JWT no longer valid: "),
        (&|_| {}, "User JWT issuer is not known"),
        (&|c| c.user.bearer_token = true, "Account does not allow bearer tokens"),
        (
            &|c| c.user.allowed_connection_types = Some(vec!["MQTT".to_owned()]),
            "Connection type not allowed",
        ),
        (&|_| {}, "Signature not verified"),
        (&|_| {}, "User authentication revoked"),
        (&|c| c.user.sources = Some(vec!["192.0.2.0/24".to_owned()]), "Bad src Ip 127.0.0.1"),
        (&|c| c.user.times = Some(vec![never()]), "Outside connect times"),
    ];
    let place = |text: &str| faults.iter().position(|(_, fault)| *fault == text).expect("a fault");
    for (first, (_, text)) in faults.iter().enumerate() {
        let has = |text: &str| first <= place(text);
        let copy = |key: &KeyPair| KeyPair::from_seed(&key.seed().expect("a seed")).expect("a key");
        let key =
            if has("User authentication revoked") { copy(&revoked) } else { KeyPair::new_user() };
        let mut claims = UserClaims::new(&key.public_key());
        claims.issuer_account = a.id();
        for (edit, _) in &faults[first..] {
            edit(&mut claims);
        }
        let signer = if has("User JWT issuer is not known") { &stranger } else { &a.key };
        let jwt = claims.encode(signer, now()).expect("claims");
        let key = if has("Signature not verified") { KeyPair::new_user() } else { key };
        Credentials { key, jwt }.refused(&server);
        server.wait_for_log(text);
        let lines = server.log_lines();
        for (_, later) in &faults[first + 1..] {
            assert!(!lines.iter().any(|line| line.contains(later)), "{later} before {text}");
        }
    }
    let closed = server.wait_for_monitor("/connz?state=closed&sort=cid", |document| {
        document["connections"].as_array().is_some_and(|all| all.len() == faults.len())
    });
    let reasons: Vec<_> = closed["connections"]
        .as_array()
        .into_iter()
        .flatten()
        .map(|connection| connection["reason"].as_str().unwrap_or_default())
        .collect();
    assert_eq!(reasons[0], "Proxy Required");
    assert!(reasons[1..].iter().all(|reason| *reason == "Authentication Failure"), "{reasons:?}");
}

#[test]
fn users_of_a_scoped_key_may_have_no_permissions_of_their_own() {
    let (realm, mut a) = (Realm::new(), Tenant::new("A"));
    let (scoped, broken) = (KeyPair::new_account(), KeyPair::new_account());
    for (key, denied) in [(&scoped, "$JS.API.>"), (&broken, "{{tag(no)}}")] {
        let mut template = UserPermissions::unlimited();
        template.permissions.publish.deny = Some(vec![denied.to_owned()]);
        let key = key.public_key();
        let scope = Scope { key: key.clone(), template, ..Scope::default() };
        a.claims.account.signing_keys.insert(key, Some(scope));
    }
    let server = realm.server(&[&a]);
    let user = |signer: &KeyPair, mut claims: UserClaims| {
        let key = KeyPair::new_user();
        claims.base.subject = key.public_key();
        claims.issuer_account = a.id();
        Credentials { jwt: claims.encode(signer, now()).expect("claims"), key }
    };
    user(&scoped, UserClaims::new("")).refused(&server);
    server.wait_for_log("User JWT is not valid: scoped users require no permissions or limits set");
    user(&broken, UserClaims::default()).refused(&server);
    server.wait_for_log("User JWT generated invalid permissions");
    user(&scoped, UserClaims::default()).accepted(&server);
    server.wait_for_log("has JetStream denied on pub: [$JS.API.>] sub: []");
}

/// Otherwise the operator would not notice the unusable claims until a user complains.
#[test]
fn unusable_preloaded_claims_are_logged_at_startup_and_on_reload() {
    let (realm, mut late, mut later) = (Realm::new(), Tenant::new("late"), Tenant::new("later"));
    late.claims.base.expires = 1;
    later.claims.base.expires = 1;
    let server = realm.server(&[&late]);
    let line = server.wait_for_log("has validation issues:");
    assert!(line.contains("[WRN]") && line.contains(&late.id()), "{line}");
    server.wait_for_log("  - claim is expired");
    assert_eq!(server.reload(&realm.memory(&[&later])), Ok(()));
    server.wait_for_log(&format!("Account [{}] has validation issues:", later.id()));
}

/// The template of a scoped key may impose the same restrictions as a token.
#[test]
fn a_scoped_key_may_require_a_trusted_proxy() {
    let (realm, mut a) = (Realm::new(), Tenant::new("A"));
    let (proxy, signer) = (KeyPair::new_server(), KeyPair::new_account());
    let template = UserPermissions { proxy_required: true, ..UserPermissions::unlimited() };
    let key = signer.public_key();
    let scope = Scope { key: key.clone(), template, ..Scope::default() };
    a.claims.account.signing_keys.insert(key, Some(scope));
    let trusted = format!("proxies {{ trusted = [ {{key: {}}} ] }}\n", proxy.public_key());
    let server = Server::start(&(trusted + &realm.memory(&[&a])));
    let key = KeyPair::new_user();
    let mut claims = UserClaims::default();
    claims.base.subject = key.public_key();
    claims.issuer_account = a.id();
    let user = Credentials { jwt: claims.encode(&signer, now()).expect("claims"), key };
    user.refused(&server);
    server.wait_for_log("proxy connection required");
    let mut wire = server.connect();
    let nonce = wire.info["nonce"].as_str().expect("a nonce").to_owned();
    let signed = |key: &KeyPair| {
        data_encoding::BASE64URL_NOPAD.encode(&key.sign(nonce.as_bytes()).expect("signs"))
    };
    let (sig, proxy_sig, jwt) = (signed(&user.key), signed(&proxy), &user.jwt);
    let members = format!(r#""jwt":"{jwt}","sig":"{sig}","proxy_sig":"{proxy_sig}""#);
    wire.send(crate::connect_line(&members));
    assert_eq!(wire.until_pong(), Vec::<String>::new());
}
