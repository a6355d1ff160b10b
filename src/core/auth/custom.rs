//! Custom authentication by a program that embeds the server; see docs/embedding.md.

use super::{Attempt, Configured, ConnectOptions, Decision, Denial, Permissions, User};
use crate::account::GLOBAL_ACCOUNT;
use nats_base::config::options::auth::ConnectionType;
use nats_base::tls::peer::Peer;
use std::net::IpAddr;
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::sync::Arc;

/// The credentials and details that a connection presents.
#[non_exhaustive]
pub struct LoginRequest<'a> {
    /// The connection's CONNECT, with user, password, token, nkey and signature. None of these
    /// fields has been verified.
    pub connect: &'a ConnectOptions,
    /// The nonce that the server sent to the connection in INFO.
    pub nonce: &'a str,
    /// The connection type.
    pub kind: ConnectionType,
    /// The connection's address; `None` for in-process and Unix socket connections.
    pub address: Option<IpAddr>,
    /// The names in the connection's TLS certificate, if it presented one.
    pub certificate: Option<&'a Peer>,
}

/// The account and permissions of an admitted connection. The default is unrestricted access to the
/// global account.
#[derive(Clone, Debug, Default)]
pub struct Grant {
    /// A configured account.
    pub account: Option<String>,
    /// The subjects that the connection may publish and subscribe to.
    pub permissions: Option<Configured>,
}

/// Admits a connection, or refuses it with `None`.
pub type CustomAuthenticator = Arc<dyn Fn(&LoginRequest<'_>) -> Option<Grant> + Send + Sync>;

pub(super) fn decide(custom: &CustomAuthenticator, attempt: &Attempt<'_>) -> Decision {
    let request = LoginRequest {
        connect: attempt.options,
        nonce: attempt.nonce,
        kind: attempt.kind,
        address: Some(attempt.address).filter(|address| !address.is_unspecified()),
        certificate: attempt.peer,
    };
    // The peer controls the input, and must not be able to crash a reactor by causing a panic.
    let user = match catch_unwind(AssertUnwindSafe(|| custom(&request))) {
        Ok(None) => return Decision::Denied(Denial::plain()),
        Ok(Some(grant)) => user_of(&grant, attempt),
        Err(_) => Err("it panicked".to_owned()),
    };
    match user {
        Ok(user) => Decision::Granted(Some(Arc::new(user))),
        Err(text) => {
            let error = Some(format!("Custom authenticator failed: {text}"));
            Decision::Denied(Denial { error, ..Denial::plain() })
        }
    }
}

fn user_of(grant: &Grant, attempt: &Attempt<'_>) -> Result<User, String> {
    let name = grant.account.as_deref().unwrap_or(GLOBAL_ACCOUNT);
    let account = (attempt.find)(name).ok_or_else(|| format!("there is no account {name:?}"))?;
    let permissions = match grant.permissions.as_ref().map(Permissions::compile) {
        Some((_, errors)) if !errors.is_empty() => return Err(errors.join("; ")),
        compiled => compiled.map(|(permissions, _)| Arc::new(permissions)),
    };
    let ConnectOptions { nkey, user, .. } = &*attempt.options;
    let name = if nkey.is_empty() { user } else { nkey };
    Ok(User { permissions, ..User::new(name.clone(), account) })
}
