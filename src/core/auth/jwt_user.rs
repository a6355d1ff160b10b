//! Authenticates a connection by its user JWT.

use super::operators::Operators;
use crate::account::Account;
use crate::account::trust::Trust;
use crate::auth::callout::{CalloutTarget, Policy};
use crate::auth::permissions::Permissions;
use crate::auth::{Attempt, Decision, Denial, User, verify_signature};
use ::sublist::permission_list::LimitError;
use nats_base::config::options::auth::{
    ConnectionType, ConnectionTypes, Permissions as Configured, ResponsePermission,
    SubjectPermission,
};
use nats_base::config::text::quote_list;
use nats_base::jwt::account::Scope;
use nats_base::jwt::template::{self, AccountSpec};
use nats_base::jwt::user::{Permissions as Claimed, SubjectLists};
use nats_base::jwt::{UserClaims, decode_user, times};
use std::sync::Arc;
use std::time::Duration;

/// The claims of a user's token that are needed after the login.
#[derive(Clone, Debug)]
pub struct JwtUser {
    /// The human-readable name.
    pub name: String,
    /// Tags.
    pub tags: Vec<String>,
    /// The key that signed the token.
    pub issuer: String,
    /// The signing key's scope at the time of the login.
    pub scope: Option<Scope>,
    /// The issue time, in seconds since the epoch.
    pub issued_at: i64,
    /// The token is a bearer token, which needs no signature.
    pub bearer: bool,
    /// The token specifies no permissions, so the account's default permissions apply.
    pub default_permissions: bool,
    /// The maximum number of subscriptions; -1 for no limit.
    pub max_subscriptions: i64,
    /// The maximum message size in bytes; -1 for no limit.
    pub max_payload: i64,
    /// The time from the login until the user expires.
    pub valid_for: Option<Duration>,
}

/// The reason why an unknown or expired account was not loaded.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum AccountFetchError {
    /// The account has expired, and its claims have not changed. Its users are then checked against
    /// the existing claims.
    #[error("account expired, and its claims are the same")]
    SameClaims,
    /// The account has expired, and was not renewed.
    #[error("account expired")]
    Expired,
    /// The resolver gave no valid claims.
    #[error("{0}")]
    Lookup(String),
    /// The resolver cannot be asked now.
    #[error("{0}")]
    Unavailable(String),
}

/// The result of fetching an unknown or expired account.
pub type FetchResult = Result<(), AccountFetchError>;

/// Called when fetching an account has ended.
pub type FetchCallback = Box<dyn FnOnce(FetchResult) + Send>;

/// Fetches the claims of accounts that are not loaded yet.
pub trait AccountFetcher: Send + Sync {
    /// Fetches an account and calls `done` on another thread. Returns `false` if the server is
    /// stopping.
    fn fetch(&self, account: String, done: FetchCallback) -> bool;

    /// Schedules a request to other servers for the claims that this server has missed. Does not
    /// block.
    fn synchronise(&self);
}

/// Authenticates a login attempt in operator mode. `trusted_proxy` means that a trusted proxy
/// vouches for the connection.
pub(crate) fn decide(
    operators: &Operators,
    attempt: &mut Attempt<'_>,
    trusted_proxy: bool,
) -> Result<Decision, Denial> {
    let now = attempt.now.as_second();
    let sent = decode_user(&attempt.options.jwt);
    let mut claims = match sent {
        Ok(claims) => claims,
        Err(_) if !operators.default_sentinel.is_empty() => {
            attempt.options.jwt.clone_from(&operators.default_sentinel);
            decode_user(&operators.default_sentinel)
                .map_err(|e| denied(format!("User JWT not valid: {e}")))?
        }
        Err(_) => return Err(denied("Authentication requires a user JWT")),
    };

    if claims.user.proxy_required && !trusted_proxy {
        return Err(Denial::proxy_required());
    }
    let issues = claims.validate(now);
    if issues.blocking(true) {
        let texts: Vec<&str> = issues.iter().map(|issue| issue.text.as_str()).collect();
        let issues = texts.join(" ");
        return Err(denied(format!("User JWT no longer valid: &{{Issues:[{issues}]}}")));
    }

    let name = claims.account().to_owned();
    if !operators.pinned.is_empty() && !operators.pinned.contains(&name) {
        let text = format!("Account {name} not listed as operator pinned account");
        return Err(Denial { unpinned: true, ..denied(text) });
    }
    if let Some(Err(error)) = &attempt.fetched {
        let text = format!("Account JWT lookup error: {error}");
        match error {
            AccountFetchError::SameClaims => {}
            AccountFetchError::Unavailable(_) => return Err(Denial::temporary(text)),
            AccountFetchError::Expired | AccountFetchError::Lookup(_) => return Err(denied(text)),
        }
    }

    let is_usable = |account: &Account| {
        let is_opening = account.is_opening.load(std::sync::atomic::Ordering::Relaxed);
        // An account that is still expired after the fetch is rejected below.
        (!account.is_expired() && !is_opening) || attempt.fetched.is_some()
    };
    let known = (attempt.find)(&name);
    let known = known.and_then(|account| account.trust().map(|trust| (account, trust)));
    let Some((account, trust)) = known.filter(|(account, _)| is_usable(account)) else {
        if attempt.fetched.is_some() {
            return Err(denied("Account JWT lookup error: account missing"));
        }
        return Ok(Decision::Fetch(name));
    };

    if !operators.trusted.contains(&trust.issuer) {
        return Err(denied("Account JWT not signed by trusted operator"));
    }
    let scope = check_signer(&mut claims, &trust)?;
    // Check again: the signing key's scope may require a proxy too.
    if claims.user.proxy_required && !trusted_proxy {
        return Err(Denial::proxy_required());
    }
    if account.is_expired() {
        return Err(denied("Account JWT has expired"));
    }
    if claims.user.bearer_token && trust.disallow_bearer {
        return Err(denied("Account does not allow bearer tokens"));
    }

    check_connection(&claims, attempt)?;
    if trust.is_revoked(&claims.base.subject, claims.base.issued_at) {
        return Err(denied("User authentication revoked"));
    }
    if !times::allows_source(&claims.user, attempt.address) {
        let text = format!("Bad src Ip {}", attempt.address);
        return Err(Denial { error: Some(text), ..Denial::plain() });
    }
    let Ok(range) = times::allows_time(&claims.user, attempt.now) else {
        let text = "Outside connect times".to_owned();
        return Err(Denial { error: Some(text), ..Denial::plain() });
    };

    // The service is asked only about valid users of the account. A login that is refused here
    // never reaches the service.
    if let Some(external) = &trust.external {
        attempt.callout_target = Some(CalloutTarget {
            policy: Policy::Account(account.clone(), external.clone()),
            single_user: None,
            kind: attempt.kind,
            proxy_required: claims.user.proxy_required,
            trusted_proxy,
            expires: (claims.base.expires != 0).then_some(claims.base.expires),
        });
    }

    let user = user_of(claims, account, &trust, scope, now, range)
        .map_err(|error| Denial { error: Some(error.to_string()), ..Denial::plain() })?;
    Ok(Decision::Granted(Some(Arc::new(user))))
}

fn denied(text: impl Into<String>) -> Denial {
    Denial::because(text)
}

/// Checks that one of the account's keys signed the user, and applies that key's scope to the
/// claims.
fn check_signer(claims: &mut UserClaims, trust: &Trust) -> Result<Option<Scope>, Denial> {
    let Some(scope) = trust.signer(&claims.base.issuer) else {
        return Err(denied("User JWT issuer is not known"));
    };
    let Some(scope) = scope else { return Ok(None) };
    let invalid = |text: &str| denied(format!("User JWT is not valid: {text}"));
    if claims.base.issuer != scope.key {
        return Err(invalid("issuer not the scoped signer"));
    }
    if !claims.has_empty_permissions() {
        return Err(invalid("scoped users require no permissions or limits set"));
    }
    let facts = AccountSpec { name: &trust.name, tags: &trust.tags };
    claims.user = template::expand(&scope.template, claims, facts)
        .map_err(|_| denied("User JWT generated invalid permissions"))?;
    Ok(Some(scope.clone()))
}

/// Checks the connection type and the signature of the nonce.
fn check_connection(claims: &UserClaims, attempt: &mut Attempt<'_>) -> Result<(), Denial> {
    let (types, unknown) = connection_types(claims);
    if !unknown.is_empty() {
        let text = format!("invalid connection types {}", quote_list(&unknown));
        if types == ConnectionTypes::default() {
            return Err(denied(text));
        }
        attempt.debug = Some(text);
    }
    if !types.allows(attempt.kind) {
        return Err(denied("Connection type not allowed"));
    }
    if claims.user.bearer_token {
        return Ok(());
    }
    verify_signature(&claims.base.subject, attempt.nonce, &attempt.options.sig)
        .map_err(|error| denied(error.to_string()))
}

/// Returns the user's allowed connection types, and the names that are unknown.
pub fn connection_types(claims: &UserClaims) -> (ConnectionTypes, Vec<String>) {
    let mut types = ConnectionTypes::default();
    let mut unknown = Vec::new();
    for name in claims.user.allowed_connection_types.iter().flatten() {
        match ConnectionType::from_name(&name.to_uppercase()) {
            Some(kind) => types.insert(kind),
            None => unknown.push(name.to_uppercase()),
        }
    }
    (types, unknown)
}

/// The permissions in a user's claims exceed a limit. Holds the limit that is exceeded.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
#[error("User permissions have {0}")]
pub struct PermissionLimitError(LimitError);

/// Creates the user from verified claims. Fails if the user's permissions exceed a limit.
pub fn user_of(
    claims: UserClaims,
    account: Arc<Account>,
    trust: &Trust,
    scope: Option<Scope>,
    now: i64,
    range: Option<Duration>,
) -> Result<User, PermissionLimitError> {
    let configured = permissions(&claims.user.permissions);
    let default_permissions = configured.is_none();
    let permissions = match configured {
        Some(configured) => Some(Arc::new(Permissions::of_claims(&configured))),
        None => trust.default_permissions.clone(),
    };
    if let Some(excess) = permissions.as_deref().and_then(Permissions::excess) {
        return Err(PermissionLimitError(excess));
    }

    let expires = (claims.base.expires != 0).then(|| {
        let seconds = claims.base.expires.saturating_sub(now);
        Duration::from_secs(u64::try_from(seconds).unwrap_or(0))
    });
    let valid_for = match (expires, range) {
        (Some(a), Some(b)) => Some(a.min(b)),
        (a, b) => a.or(b),
    };

    let (connection_types, _) = connection_types(&claims);
    let proxy_required = claims.user.proxy_required;
    // The issuer may differ from the account, because an authorization service signs users for
    // accounts whose keys it does not hold.
    let own = claims.account() == claims.base.issuer;
    let issuer = if own { account.name.clone() } else { claims.base.issuer };
    let token = JwtUser {
        name: claims.base.name,
        tags: claims.tags,
        issuer,
        scope,
        issued_at: claims.base.issued_at,
        bearer: claims.user.bearer_token,
        default_permissions,
        max_subscriptions: clamp(claims.user.max_subscriptions),
        max_payload: clamp(claims.user.max_payload),
        valid_for,
    };

    let user = User::new(claims.base.subject, account);
    Ok(User { permissions, connection_types, proxy_required, token: Some(Box::new(token)), ..user })
}

/// Limits are kept in 32 bits.
pub fn clamp(limit: i64) -> i64 {
    limit.clamp(i64::from(i32::MIN), i64::from(i32::MAX))
}

/// Converts the permissions in claims to the configuration's form. Returns `None` if the claims
/// specify none.
#[must_use]
pub fn permissions(claimed: &Claimed) -> Option<Configured> {
    if claimed.is_empty() {
        return None;
    }
    let lists = |lists: &SubjectLists| {
        (!lists.is_empty()).then(|| SubjectPermission {
            allow: lists.allow.clone(),
            deny: lists.deny.clone().unwrap_or_default(),
        })
    };

    let mut publish = lists(&claimed.publish);
    let responses = claimed.responses.map(|responses| {
        // A response permission denies all other publishing, unless there is an allow list.
        publish.get_or_insert_default().allow.get_or_insert_default();
        let default = ResponsePermission::default();
        ResponsePermission {
            max_messages: match responses.max {
                0 => default.max_messages,
                max => max,
            },
            expires: match responses.ttl {
                0 => default.expires,
                nanos => u64::try_from(nanos).ok().map(Duration::from_nanos),
            },
        }
    });
    Some(Configured { publish, subscribe: lists(&claimed.subscribe), responses })
}

#[cfg(test)]
mod tests {
    use super::*;
    use nats_base::jwt::user::Responses;

    fn texts(list: &[&str]) -> Option<Vec<String>> {
        (!list.is_empty()).then(|| list.iter().map(|&s| s.to_owned()).collect())
    }

    #[test]
    fn permissions_in_claims_convert_to_configured_permissions() {
        assert_eq!(permissions(&Claimed::default()), None);
        let claimed = Claimed {
            publish: SubjectLists { allow: texts(&["foo", "bar"]), deny: texts(&["baz"]) },
            subscribe: SubjectLists { allow: texts(&["x"]), deny: None },
            responses: None,
        };
        let got = permissions(&claimed).unwrap();
        let publish = got.publish.unwrap();
        assert_eq!((publish.allow, publish.deny), (texts(&["foo", "bar"]), vec!["baz".to_owned()]));
        assert_eq!(got.subscribe.unwrap().allow, texts(&["x"]));
        assert_eq!(got.responses, None);
    }

    #[test]
    fn a_response_permission_denies_all_other_publishing() {
        let second = 1_000_000_000;
        for (max, ttl, messages, expires) in [
            (22, second / 10, 22, Some(Duration::from_millis(100))),
            (0, 0, 1, Some(Duration::from_secs(120))),
            (-1, -second, -1, None),
        ] {
            let responses = Some(Responses { max, ttl });
            let got = permissions(&Claimed { responses, ..Claimed::default() }).unwrap();
            assert_eq!(got.publish.unwrap().allow, Some(vec![]));
            let responses = got.responses.unwrap();
            assert_eq!((responses.max_messages, responses.expires), (messages, expires));
        }
    }
}
