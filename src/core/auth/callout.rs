//! Determines which logins are delegated to an authorization service (auth callout).

use super::permissions::Permissions;
use super::{ConnectOptions, User};
use crate::account::Account;
use crate::account::trust::Trust;
use crate::peers::ClientShared;
use crate::server::ServerCore;
use nats_base::closed::ClosedState;
use nats_base::config::options::auth::{AuthCallout, ConnectionType};
use nats_base::jwt::account::ExternalAuthorization;
use std::sync::Arc;

/// The authorization service that accepts or rejects a connection.
#[derive(Clone)]
pub enum Policy {
    /// The service named in the server configuration.
    Configured(Arc<AuthCallout>),
    /// The service named in the claims of the user's account.
    Account(Arc<Account>, ExternalAuthorization),
}

/// The auth callout that applies to a connection after the server's own authentication.
pub struct CalloutTarget {
    /// The service to ask.
    pub policy: Policy,
    /// The name of the single configured user, if the login is for that user.
    pub single_user: Option<String>,
    /// The type of the connection.
    pub kind: ConnectionType,
    /// The user may connect through a trusted proxy only.
    pub proxy_required: bool,
    /// The connection came through a trusted proxy.
    pub trusted_proxy: bool,
    /// When the JWT that the client has presented expires, in seconds since the epoch.
    pub expires: Option<i64>,
}

impl Policy {
    /// Returns whether the login is delegated to the service. `user` is the user that the server
    /// authenticated or, if authentication failed, the user that the connection claims to be.
    /// `account` is that user's account, or `None` if authentication failed or the account is the
    /// global account.
    #[must_use]
    pub(crate) fn delegates(&self, user: &str, account: Option<&str>) -> bool {
        match self {
            Policy::Configured(callout) => {
                let bound = account.is_some_and(|account| {
                    let allowed = &callout.allowed_accounts;
                    !allowed.is_empty() && !allowed.iter().any(|name| name == account)
                });
                !bound && !callout.auth_users.iter().any(|name| name == user)
            }
            Policy::Account(_, external) => !external.auth_users.iter().any(|key| key == user),
        }
    }

    /// Returns the service's account, if it still exists.
    #[must_use]
    pub fn account(&self, server: &ServerCore) -> Option<Arc<Account>> {
        match self {
            Policy::Configured(callout) => server.account(&callout.account),
            Policy::Account(account, _) => Some(account.clone()),
        }
    }

    /// Returns the key for which requests are encrypted, or an empty string without encryption.
    #[must_use]
    pub fn xkey(&self) -> &str {
        match self {
            Policy::Configured(callout) => &callout.xkey,
            Policy::Account(_, external) => &external.xkey,
        }
    }
}

/// The login details that the connection's reactor passes to the callout thread.
#[derive(Clone, Debug)]
pub struct LoginDetails {
    /// The connection's CONNECT options.
    pub options: ConnectOptions,
    /// The nonce that the server sent to the connection in INFO.
    pub nonce: String,
    /// The user that the connection claims to be.
    pub user: String,
    /// The user's name from its JWT.
    pub name_tag: String,
    /// The user's tags from its JWT.
    pub tags: Vec<String>,
}

/// A request to ask an authorization service about a connection.
pub struct CalloutRequest {
    /// The connection.
    pub client: Arc<ClientShared>,
    /// The connection's login details.
    pub presented: LoginDetails,
    /// The callout that applies.
    pub callout_target: CalloutTarget,
}

/// The result of an auth callout.
pub enum Outcome {
    /// The connection is admitted as this user. The name, unless empty, replaces the connection's
    /// user name.
    Granted(Arc<User>, String),
    /// Refused; the details are in the log.
    Refused(ClosedState),
}

/// The subject on which callout requests are published.
pub const SUBJECT: &str = jetstream_api::reserved::AUTH_CALLOUT;
/// The subjects on which the service responds.
const RESPONSES: &str = "$SYS._INBOX.>";

/// Returns the permissions of a user whom a service admits to the service's own account. These
/// permissions hide the callout subjects, because the requests carry the credentials of other
/// users, and a forged response could reject those users' logins.
pub fn hide_callouts(permissions: Option<&Permissions>) -> Arc<Permissions> {
    let mut own = match permissions {
        Some(permissions) => permissions.clone(),
        None => Permissions::compile(&Default::default()).0,
    };
    own.hide(SUBJECT);
    own.hide(RESPONSES);
    Arc::new(own)
}

/// Returns the account's default permissions as they apply to `user`; see [`hide_callouts`].
pub fn default_permissions(user: &User, trust: &Trust) -> Option<Arc<Permissions>> {
    if trust.external.as_ref().is_some_and(|external| !external.auth_users.contains(&user.name)) {
        Some(hide_callouts(trust.default_permissions.as_deref()))
    } else {
        trust.default_permissions.clone()
    }
}

/// Asks authorization services about connections.
pub trait Callouts: Send + Sync {
    /// Starts a callout; the connection's reactor gets the outcome. Returns `false` if it cannot be
    /// started.
    fn ask(&self, ask: CalloutRequest) -> bool;
}

#[cfg(test)]
mod tests {
    use super::*;

    fn configured(allowed: &[&str]) -> Policy {
        let list = |names: &[&str]| names.iter().map(|&n| n.to_owned()).collect();
        Policy::Configured(Arc::new(AuthCallout {
            auth_users: list(&["auth"]),
            allowed_accounts: list(allowed),
            ..AuthCallout::default()
        }))
    }

    #[test]
    fn logins_are_delegated_except_for_auth_users_and_accounts_outside_the_allowed_list() {
        // Columns: the allowed accounts, the user, the account, and whether the login is delegated.
        for (allowed, user, account, delegated) in [
            (&[][..], "u", None, true),
            (&[], "", None, true),
            (&[], "auth", None, false),
            (&[], "auth", Some("A"), false),
            (&[], "u", Some("A"), true),
            (&["A"], "u", Some("A"), true),
            (&["A"], "u", Some("B"), false),
            (&["A"], "u", None, true),
        ] {
            let got = configured(allowed).delegates(user, account);
            assert_eq!(got, delegated, "{allowed:?} {user} {account:?}");
        }
    }

    #[test]
    fn auth_users_in_account_claims_are_not_delegated() {
        let account = Arc::new(Account::new("A", crate::account::AccountLimits::default(), false));
        let external = ExternalAuthorization {
            auth_users: vec!["UAUTH".to_owned()],
            ..ExternalAuthorization::default()
        };
        let policy = Policy::Account(account, external);
        assert!(!policy.delegates("UAUTH", Some("A")));
        assert!(policy.delegates("UOTHER", Some("A")) && policy.delegates("", None));
    }
}
