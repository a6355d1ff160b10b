//! Tests of valid and invalid responses from a callout service.

use super::*;
use nats_base::jwt::account::Scope;
use nats_base::jwt::{AuthorizationResponse, Base};
use nats_core::account::AccountLimits;
use nkeys::KeyPair;
use std::net::Ipv4Addr;

const NOW: i64 = 1_700_000_000;
const ARRIVAL: Arrival = Arrival {
    kind: ConnectionType::Standard,
    address: IpAddr::V4(Ipv4Addr::LOCALHOST),
    proxy_required: false,
    trusted_proxy: false,
};

struct Case {
    service: KeyPair,
    server: KeyPair,
    user: KeyPair,
}

impl Case {
    fn new() -> Case {
        Case {
            service: KeyPair::new_account(),
            server: KeyPair::new_server(),
            user: KeyPair::new_user(),
        }
    }

    fn user(&self) -> UserClaims {
        let mut claims = UserClaims::new(&self.user.public_key());
        claims.base.audience = "APP".to_owned();
        claims
    }

    fn response(&self, user: &UserClaims) -> AuthorizationResponse {
        AuthorizationResponse {
            base: Base {
                subject: self.user.public_key(),
                audience: self.server.public_key(),
                ..Base::default()
            },
            jwt: user.encode(&self.service, NOW).unwrap(),
            ..AuthorizationResponse::default()
        }
    }

    fn validate_as(
        &self,
        response: &AuthorizationResponse,
        authority: Authority<'_>,
    ) -> Result<String, String> {
        let body = response.encode(&self.service, NOW).unwrap();
        self.validate_bytes(body.as_bytes(), None, authority)
    }

    fn validate_bytes(
        &self,
        body: &[u8],
        open: Option<Decryptor<'_>>,
        authority: Authority<'_>,
    ) -> Result<String, String> {
        let (user_key, server_id) = (self.user.public_key(), self.server.public_key());
        let expected = Expectation {
            account: "AUTH",
            user_key: &user_key,
            server_id: &server_id,
            authority,
            arrival: ARRIVAL,
            now: Timestamp::from_second(NOW).unwrap(),
        };
        validate(body, open, &expected).map(|j| j.placement).map_err(|r| r.text)
    }

    fn validate(&self, response: &AuthorizationResponse) -> Result<String, String> {
        self.validate_as(response, Authority::Issuer(&self.service.public_key()))
    }
}

#[test]
fn a_valid_response_yields_the_account_of_the_user() {
    let case = Case::new();
    assert_eq!(case.validate(&case.response(&case.user())), Ok("APP".to_owned()));
}

#[test]
fn invalid_responses_are_refused_with_the_reason() {
    let case = Case::new();
    let other = KeyPair::new_user().public_key();
    let refused = |edit: &dyn Fn(&mut AuthorizationResponse, &mut UserClaims), text: &str| {
        let mut user = case.user();
        let mut response = case.response(&user);
        edit(&mut response, &mut user);
        if user != case.user() {
            response.jwt = user.encode(&case.service, NOW).unwrap();
        }
        assert_eq!(case.validate(&response), Err(text.to_owned()));
    };
    refused(
        &|r, _| r.base.subject.clone_from(&other),
        "Auth callout violation: auth callout response is not for expected user",
    );
    refused(
        &|r, _| r.base.audience = KeyPair::new_server().public_key(),
        "Auth callout violation: auth callout response is not for server",
    );
    refused(
        &|r, _| r.base.audience = "x".to_owned(),
        "Authorization response had validation errors: Audience must be a server public key",
    );
    refused(
        &|r, _| r.jwt = String::new(),
        "Authorization response had validation errors: Error or Jwt is required",
    );
    refused(
        &|r, _| r.error = "no".to_owned(),
        "Authorization response had validation errors: Only Error or Jwt can be set",
    );
    refused(
        &|r, _| (r.jwt, r.error) = (String::new(), "no".to_owned()),
        "Auth callout service returned an error: no",
    );
    refused(
        &|r, _| r.base.expires = NOW - 5,
        "Authorization response had validation errors: claim is expired",
    );
    refused(&|r, _| r.jwt = "x".to_owned(), "Expected 3 chunks");
    refused(
        &|_, u| u.base.subject.clone_from(&other),
        &format!(
            "Expected authorized user of \"{}\" but got \"{other}\" on account \"AUTH\"",
            case.user.public_key()
        ),
    );
    refused(&|_, u| u.base.expires = NOW - 1, "Error validating user JWT: claim is expired");
    refused(&|_, u| u.user.proxy_required = true, "Proxy connection required");
    refused(
        &|_, u| u.user.allowed_connection_types = Some(vec!["X".to_owned()]),
        "Authorized user on account \"AUTH\" using invalid connection type",
    );
    refused(
        &|_, u| u.user.allowed_connection_types = Some(vec!["MQTT".to_owned()]),
        "Authorized user on account \"AUTH\" using invalid connection type",
    );
    refused(
        &|_, u| u.user.sources = Some(vec!["10.0.0.0/8".to_owned()]),
        "Authorized user on account \"AUTH\" connects from 127.0.0.1, which it may not",
    );
    let range =
        nats_base::jwt::user::TimeRange { start: "00:00:00".into(), end: "00:00:00".into() };
    refused(
        &|_, u| u.user.times = Some(vec![range.clone()]),
        "Authorized user on account \"AUTH\" outside of valid connect times",
    );
    refused(
        &|_, u| u.issuer_account = KeyPair::new_account().public_key(),
        "Error non operator mode account \"AUTH\": attempted to use issuer_account",
    );
    assert_eq!(
        case.validate_bytes(b"", None, Authority::Issuer("A")),
        Err("Auth callout violation: \"no reason supplied\" on account \"AUTH\"".to_owned())
    );
    let response = case.response(&case.user());
    assert_eq!(
        case.validate_as(&response, Authority::Issuer("AX")),
        Err(format!(
            "Wrong issuer for auth callout response on account \"AUTH\", expected \"AX\" got \
             \"{}\"",
            case.service.public_key()
        ))
    );
}

#[test]
fn an_encrypted_response_is_decrypted() {
    let case = Case::new();
    let body = case.response(&case.user()).encode(&case.service, NOW).unwrap();
    let issuer = case.service.public_key();
    let good: Decryptor<'_> = &|sealed: &[u8]| {
        assert_eq!(sealed, b"sealed");
        Ok(body.clone().into_bytes())
    };
    let validated = case.validate_bytes(b"sealed", Some(good), Authority::Issuer(&issuer));
    assert_eq!(validated, Ok("APP".to_owned()));
    // An unencrypted response is accepted without decryption.
    let never: Decryptor<'_> = &|_| Err("no".to_owned());
    let validated = case.validate_bytes(body.as_bytes(), Some(never), Authority::Issuer(&issuer));
    assert_eq!(validated, Ok("APP".to_owned()));
    assert_eq!(
        case.validate_bytes(b"sealed", Some(never), Authority::Issuer(&issuer)),
        Err("Error decrypting auth callout response on account \"AUTH\": no".to_owned())
    );
}

#[test]
fn in_operator_mode_the_account_or_its_signing_key_signs_the_response() {
    let case = Case::new();
    let me = case.service.public_key();
    let mut trust = Trust::default();
    let response = case.response(&case.user());
    let refused = case.validate_as(&response, Authority::Account(&trust, &[]));
    assert_eq!(refused, Err("Auth callout signing key is unknown".to_owned()));
    trust.signing_keys.insert(me.clone(), None);
    let text = format!(
        "Account \"{me}\" not permitted as valid account option for auth callout for account \
         \"AUTH\""
    );
    assert_eq!(case.validate_as(&response, Authority::Account(&trust, &[])), Err(text));
    for allowed in ["*".to_owned(), me.clone()] {
        let validated = case.validate_as(&response, Authority::Account(&trust, &[allowed]));
        assert_eq!(validated, Ok(me.clone()));
    }
}

#[test]
fn the_user_has_the_permissions_and_limits_of_its_token() {
    let case = Case::new();
    let account = Arc::new(Account::new("APP", AccountLimits::default(), false));
    let mut claims = case.user();
    claims.user.permissions.publish.allow = Some(vec!["x".to_owned()]);
    claims.user.max_subscriptions = 1;
    claims.user.max_payload = 0;
    claims.base.expires = NOW + 10;
    let now = Timestamp::from_second(NOW).unwrap();
    let user = place(claims, account, &ARRIVAL, "AUTH", now).ok().unwrap();
    assert!(user.permissions.as_ref().is_some_and(|p| p.may_publish(b"x") && !p.may_publish(b"y")));
    let token = user.token.unwrap();
    assert_eq!((token.max_subscriptions, token.max_payload), (1, 0));
    assert_eq!(token.valid_for, Some(std::time::Duration::from_secs(10)));
}

#[test]
fn in_operator_mode_the_user_must_be_signed_by_a_key_of_the_account() {
    let case = Case::new();
    let account = Arc::new(Account::new("APP", AccountLimits::default(), false));
    account.set_trust(Trust::default());
    let claims = decode_user(&case.user().encode(&case.service, NOW).unwrap()).unwrap();
    let now = Timestamp::from_second(NOW).unwrap();
    let refused = place(claims, account, &ARRIVAL, "AUTH", now).err().unwrap();
    assert_eq!(
        refused.text,
        format!("User JWT issuer \"{}\" is not known", case.service.public_key())
    );
}

/// Regression test: the restrictions of a scope, and revocations of all users, were not applied to
/// users admitted by a callout service.
#[test]
fn signing_key_scopes_and_revocations_apply_to_callout_users() {
    let case = Case::new();
    let signer = case.service.public_key();
    let now = Timestamp::from_second(NOW).unwrap();
    let refused = |edit: &dyn Fn(&mut UserPermissions, &mut Trust)| {
        let (mut template, mut trust) = (UserPermissions::unlimited(), Trust::default());
        edit(&mut template, &mut trust);
        let scope = Scope { key: signer.clone(), template, ..Scope::default() };
        trust.signing_keys.insert(signer.clone(), Some(scope));
        let account = Arc::new(Account::new("APP", AccountLimits::default(), false));
        account.set_trust(trust);
        let claims = UserClaims { user: UserPermissions::default(), ..case.user() };
        let claims = decode_user(&claims.encode(&case.service, NOW).unwrap()).unwrap();
        place(claims, account, &ARRIVAL, "AUTH", now).err().map(|refusal| refusal.text)
    };
    assert_eq!(refused(&|_, _| {}), None);
    let texts = |text: &str| Some(vec![text.to_owned()]);
    let range =
        nats_base::jwt::user::TimeRange { start: "00:00:00".into(), end: "00:00:00".into() };
    let on_account = |what: &str| Some(format!("Authorized user on account \"AUTH\" {what}"));
    assert_eq!(
        refused(&|user, _| user.proxy_required = true),
        Some("Proxy connection required".to_owned())
    );
    assert_eq!(
        refused(&|user, _| user.times = Some(vec![range.clone()])),
        on_account("outside of valid connect times")
    );
    assert_eq!(
        refused(&|user, _| user.allowed_connection_types = texts("MQTT")),
        on_account("using invalid connection type")
    );
    assert_eq!(
        refused(&|user, _| user.sources = texts("10.0.0.0/8")),
        on_account("connects from 127.0.0.1, which it may not")
    );
    assert_eq!(
        refused(&|_, trust| _ = trust.revocations.insert("*".to_owned(), NOW)),
        on_account("has been revoked")
    );
}
