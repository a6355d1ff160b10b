//! One account's callout service cannot harm other accounts.

use super::{Service, now};
use crate::login;
use nats_base::jwt::account::Scope;
use nats_base::jwt::{AuthorizationResponse, UserClaims, UserPermissions};
use nkeys::KeyPair;
use support::realm::{Credentials, Realm, Tenant};
use support::{Server, Wire};

/// Returns an account with its own callout service, and the service's user.
fn tenant(name: &str) -> (Tenant, Credentials) {
    let mut tenant = Tenant::new(name);
    let user = tenant.user();
    tenant.claims.account.authorization.auth_users = vec![user.id()];
    (tenant, user)
}

fn start(tenants: &[&Tenant]) -> Server {
    Server::start(&format!("{}authorization {{ timeout: 120 }}\n", Realm::new().memory(tenants)))
}

fn service(server: &Server, tenant: &Tenant, user: &Credentials) -> Service {
    let mut wire = user.accepted(server);
    wire.reply_to_pings();
    wire.send("SUB $SYS.REQ.USER.AUTH 1\r\n");
    wire.sync();
    let issuer = KeyPair::from_seed(&tenant.key.seed().expect("a seed")).expect("a key");
    Service { wire, issuer, xkey: None }
}

fn begin_login(server: &Server, tenant: &Tenant) -> Wire {
    let jwt = tenant.user_with(|claims| claims.user.bearer_token = true).jwt;
    login(server, &format!(r#""jwt":"{jwt}""#))
}

/// Regression test: responses were served in arrival order, so the logins of other accounts timed
/// out.
#[test]
fn expensive_callout_responses_of_one_account_do_not_delay_another_account() {
    const LOGINS: usize = 60;
    let (mut hostile, hostile_user) = tenant("A");
    let (victim, victim_user) = tenant("V");
    let signer = KeyPair::new_account();
    let mut template = UserPermissions::unlimited();
    let subject = ["{{tag(a)}}.{{tag(b)}}", &".*.a".repeat(14)].concat();
    template.permissions.publish.deny = Some(vec![subject]);
    let key = signer.public_key();
    let scope = Scope { key, role: "r".to_owned(), template, description: String::new() };
    hostile.claims.account.signing_keys.insert(signer.public_key(), Some(scope));

    let server = start(&[&hostile, &victim]);
    let mut flooding = service(&server, &hostile, &hostile_user);
    let mut other = service(&server, &victim, &victim_user);
    let _waiting = begin_login(&server, &victim);
    let of_victim = other.next();

    let _flood: Vec<Wire> = (0..=LOGINS).map(|_| begin_login(&server, &hostile)).collect();
    let last = flooding.next();
    let mut grants = String::new();
    for _ in 0..LOGINS {
        let requested = flooding.next();
        let tags = (0..64).flat_map(|n| [format!("a:{n}"), format!("b:{n}")]).collect();
        let mut claims = UserClaims { tags, issuer_account: hostile.id(), ..UserClaims::default() };
        claims.base.subject.clone_from(&requested.request.user_nkey);
        let jwt = claims.encode(&signer, now()).expect("claims");
        let response = AuthorizationResponse { jwt, ..flooding.response(&requested) };
        let token = response.encode(&flooding.issuer, now()).expect("claims");
        grants += &format!("PUB {} {}\r\n{token}\r\n", requested.reply, token.len());
    }

    // The log shows the order of the two refusals.
    flooding.wire.send(grants);
    flooding.refuse(&last, "verdict of A");
    flooding.wire.sync();
    other.refuse(&of_victim, "verdict of V");
    let first = server.wait_for_log("verdict of ");
    assert!(first.contains("verdict of V"), "{first}");
}

#[test]
#[ignore = "long"]
fn a_services_refusals_count_against_its_accounts_log_budget() {
    let (hostile, user) = tenant("A");
    let server = start(&[&hostile]);
    let mut refusing = service(&server, &hostile, &user);
    let reason = "x".repeat(9_000);
    let is_spent = (0..1_000).any(|_| {
        let _waiting = begin_login(&server, &hostile);
        let requested = refusing.next();
        refusing.refuse(&requested, &reason);
        let lines = server.log_lines();
        lines.iter().any(|line| line.ends_with(": too many"))
    });
    assert!(is_spent);
}
