//! Validation of an authorization service's response.
//!
//! [`validate`] makes all checks that do not need the user's target account; [`place`] makes the
//! rest.

use jiff::Timestamp;
use nats_base::closed::ClosedState;
use nats_base::config::options::auth::ConnectionType;
use nats_base::config::text::quote;
use nats_base::jwt::template::{self, AccountSpec};
use nats_base::jwt::{
    UserClaims, UserPermissions, decode_authorization_response, decode_user, times,
};
use nats_core::account::Account;
use nats_core::account::trust::Trust;
use nats_core::auth::User;
use nats_core::auth::callout::hide_callouts;
use nats_core::auth::jwt_user::{connection_types, user_of};
use std::net::IpAddr;
use std::sync::Arc;

/// The values that a response must match: its signer, the user and the server.
pub(crate) struct Expectation<'a> {
    /// The account in which the request was sent to the service.
    pub account: &'a str,
    /// The public key that identifies the user.
    pub user_key: &'a str,
    /// The server's id.
    pub server_id: &'a str,
    /// The keys that may sign the response.
    pub authority: Authority<'a>,
    /// How the client connected.
    pub arrival: Arrival,
    /// The current time.
    pub now: Timestamp,
}

/// How a client connected, which its user's claims may restrict.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Arrival {
    /// The connection type.
    pub kind: ConnectionType,
    /// The client's address.
    pub address: IpAddr,
    /// A trusted proxy is required, regardless of the service's response.
    pub proxy_required: bool,
    /// The client came through a trusted proxy.
    pub trusted_proxy: bool,
}

/// The keys that may sign a response.
pub(crate) enum Authority<'a> {
    /// This key must sign the user JWT.
    Issuer(&'a str),
    /// The service's account, and the other accounts in which it may place users.
    Account(&'a Trust, &'a [String]),
}

/// A rejected login: the state in which the connection is closed, and the reason for the log.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct Refusal {
    /// The state in which the connection is closed.
    pub state: ClosedState,
    /// The reason for the log.
    pub text: String,
}

impl Refusal {
    fn because(text: impl Into<String>) -> Refusal {
        let text: String = text.into();
        let mut letters = text.chars();
        // Capitalize the first letter.
        let text = match letters.next() {
            Some(first) => first.to_uppercase().chain(letters).collect(),
            None => text,
        };
        Refusal { state: ClosedState::AuthenticationViolation, text }
    }
}

/// A response that has passed the checks that do not need the target account.
pub(crate) struct ValidatedResponse {
    /// The user.
    pub claims: UserClaims,
    /// The name of the target account.
    pub placement: String,
}

/// Decrypts a sealed response.
pub(crate) type Decryptor<'a> = &'a dyn Fn(&[u8]) -> Result<Vec<u8>, String>;

/// Validates a response. `open` is given if the request was encrypted.
///
/// # Errors
/// Returns the reason if the connection is refused.
pub(crate) fn validate(
    body: &[u8],
    open: Option<Decryptor<'_>>,
    expected: &Expectation<'_>,
) -> Result<ValidatedResponse, Refusal> {
    let account = quote(expected.account);
    let refuse = |text: String| Err(Refusal::because(text));
    if body.is_empty() {
        return refuse(format!(
            "auth callout violation: \"no reason supplied\" on account {account}"
        ));
    }

    let mut sealed = false;
    let mut token = body.to_vec();
    if let Some(open) = open
        && !body.starts_with(b"eyJ")
    {
        token = open(body).map_err(|e| {
            Refusal::because(format!(
                "error decrypting auth callout response on account {account}: {e}"
            ))
        })?;
        sealed = true;
    }

    let response = decode_authorization_response(&String::from_utf8_lossy(&token))
        .map_err(|e| Refusal::because(e.to_string()))?;
    let now = expected.now.as_second();
    if let Some(issue) = response.validate(now).iter().next() {
        let text = &issue.text;
        return refuse(format!("authorization response had validation errors: {text}"));
    }
    if response.base.subject != expected.user_key {
        return refuse(
            "auth callout violation: auth callout response is not for expected user".to_owned(),
        );
    }
    if response.base.audience != expected.server_id {
        return refuse(
            "auth callout violation: auth callout response is not for server".to_owned(),
        );
    }
    if !response.error.is_empty() {
        return refuse(format!("auth callout service returned an error: {}", response.error));
    }

    if let Authority::Account(trust, _) = &expected.authority
        && !sealed
    {
        let signer = match response.issuer_account.as_str() {
            "" => &response.base.issuer,
            issuer => issuer,
        };
        if signer != expected.account && trust.signer(signer).is_none() {
            return refuse("auth callout signing key is unknown".to_owned());
        }
    }

    let claims = decode_user(&response.jwt).map_err(|e| Refusal::because(e.to_string()))?;
    check_user(&claims, expected)?;
    let placement = placement(&claims, expected)?;
    Ok(ValidatedResponse { claims, placement })
}

fn check_user(claims: &UserClaims, expected: &Expectation<'_>) -> Result<(), Refusal> {
    let account = quote(expected.account);
    let refuse = |text: String| Err(Refusal::because(text));
    check_proxy(&claims.user, &expected.arrival)?;
    if let Some(issue) = claims.validate(expected.now.as_second()).iter().next() {
        return refuse(format!("Error validating user JWT: {}", issue.text));
    }
    if claims.base.subject != expected.user_key {
        return refuse(format!(
            "Expected authorized user of {} but got {} on account {account}",
            quote(expected.user_key),
            quote(&claims.base.subject)
        ));
    }
    check_arrival(claims, &expected.arrival, expected.account, expected.now)
}

fn check_proxy(user: &UserPermissions, arrival: &Arrival) -> Result<(), Refusal> {
    if (arrival.proxy_required || user.proxy_required) && !arrival.trusted_proxy {
        let refusal = Refusal::because("proxy connection required");
        return Err(Refusal { state: ClosedState::ProxyRequired, ..refusal });
    }
    Ok(())
}

/// Checks the user's time, connection type and source restrictions.
fn check_arrival(
    claims: &UserClaims,
    arrival: &Arrival,
    account: &str,
    now: Timestamp,
) -> Result<(), Refusal> {
    let account = quote(account);
    let refuse =
        |what: &str| Err(Refusal::because(format!("authorized user on account {account} {what}")));
    if times::allows_time(&claims.user, now).is_err() {
        return refuse("outside of valid connect times");
    }
    let (types, unknown) = connection_types(claims);
    if (!unknown.is_empty() && types.is_empty()) || !types.allows(arrival.kind) {
        return refuse("using invalid connection type");
    }
    if !times::allows_source(&claims.user, arrival.address) {
        return refuse(&format!("connects from {}, which it may not", arrival.address));
    }
    Ok(())
}

fn placement(claims: &UserClaims, expected: &Expectation<'_>) -> Result<String, Refusal> {
    let account = quote(expected.account);
    match &expected.authority {
        Authority::Issuer(issuer) => {
            if !claims.issuer_account.is_empty() {
                return Err(Refusal::because(format!(
                    "error non operator mode account {account}: attempted to use issuer_account"
                )));
            }
            if claims.base.issuer != **issuer {
                return Err(Refusal::because(format!(
                    "wrong issuer for auth callout response on account {account}, expected {} got \
                     {}",
                    quote(issuer),
                    quote(&claims.base.issuer)
                )));
            }
            Ok(claims.base.audience.clone())
        }
        Authority::Account(_, allowed) => {
            let target = claims.account();
            let permitted = match *allowed {
                [any] if any == "*" => true,
                names => names.iter().any(|name| name == target),
            };
            if target != expected.account && !permitted {
                return Err(Refusal::because(format!(
                    "account {} not permitted as valid account option for auth callout for \
                     account {account}",
                    quote(&claims.base.issuer)
                )));
            }
            Ok(target.to_owned())
        }
    }
}

/// The refusal for a target account that does not exist.
#[must_use]
pub(crate) fn no_account(placement: &str, account: &str, error: &str) -> Refusal {
    let (placement, account) = (quote(placement), quote(account));
    Refusal::because(format!(
        "no valid account {placement} for auth callout response on account {account}: {error}"
    ))
}

/// Creates the response's user in its target account. `requested` is the account of the service.
///
/// # Errors
/// Returns the reason if the connection is refused.
pub(crate) fn place(
    mut claims: UserClaims,
    account: Arc<Account>,
    arrival: &Arrival,
    requested: &str,
    now: Timestamp,
) -> Result<User, Refusal> {
    let trust = account.trust();
    let mut scope = None;
    if let Some(trust) = &trust {
        let Some(found) = trust.signer(&claims.base.issuer) else {
            let issuer = quote(&claims.base.issuer);
            return Err(Refusal::because(format!("user JWT issuer {issuer} is not known")));
        };
        if let Some(found) = found {
            let invalid = |text: &str| Refusal::because(format!("user JWT is not valid: {text}"));
            if claims.base.issuer != found.key {
                return Err(invalid("issuer not the scoped signer"));
            }
            if !claims.has_empty_permissions() {
                return Err(invalid("scoped users require no permissions or limits set"));
            }
            let facts = AccountSpec { name: &trust.name, tags: &trust.tags };
            claims.user = template::expand(&found.template, &claims, facts).map_err(|e| {
                Refusal::because(format!("user JWT generated invalid permissions: {e}"))
            })?;
            scope = Some(found.clone());
            // Repeat these checks, because the scope's template may have added restrictions.
            check_proxy(&claims.user, arrival)?;
            check_arrival(&claims, arrival, requested, now)?;
        }

        if trust.is_revoked(&claims.base.subject, claims.base.issued_at) {
            let requested = quote(requested);
            let text = format!("authorized user on account {requested} has been revoked");
            return Err(Refusal::because(text));
        }
    }

    let range = times::allows_time(&claims.user, now).unwrap_or(None);
    claims.user.bearer_token = false;

    let none = Trust::default();
    let trust = trust.as_deref().unwrap_or(&none);
    let mut user = user_of(claims, account, trust, scope, now.as_second(), range)
        .map_err(|error| Refusal::because(error.to_string()))?;
    if user.account.name == requested || trust.external.is_some() {
        user.permissions = Some(hide_callouts(user.permissions.as_deref()));
    }
    Ok(user)
}

#[cfg(test)]
mod tests;
