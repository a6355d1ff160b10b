//! The user of a connection, as requests, events, monitoring and the log report it.

use super::{ConnectOptions, User, verify_signature};
use nats_base::config::text::quote;
use nats_base::nkey::{self, KeyType};
use std::fmt;

/// The credential in a CONNECT that a login verifies. The other fields of the CONNECT are not
/// verified.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Credential {
    /// The port requires no authentication.
    None,
    /// The single token.
    Token,
    /// The user name, verified by a password. With a certificate or an OIDC token, the server fills
    /// in the name.
    UserName,
    /// The nkey, verified by a signature.
    Nkey,
    /// The user JWT.
    Jwt,
    /// An authorization service or an embedding program decides, without naming the user.
    External,
}

/// The user of a connection.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Identity {
    /// The connection has presented no credential.
    Anonymous,
    /// The holder of a token, which is secret.
    Token,
    /// A user name.
    User(Box<str>),
    /// A public nkey.
    Nkey(Box<str>),
    /// The public key in a user JWT.
    Jwt(Box<str>),
}

impl Identity {
    /// Returns the identity of a connection that was admitted as `user` based on the `checked`
    /// credential.
    pub(super) fn proven(
        checked: Credential,
        options: &ConnectOptions,
        nonce: &str,
        user: Option<&User>,
    ) -> Identity {
        match checked {
            Credential::None => Identity::claimed(options),
            Credential::Token => Identity::Token,
            Credential::UserName => Identity::User(options.user.as_str().into()),
            Credential::Nkey => Identity::Nkey(options.nkey.as_str().into()),
            Credential::Jwt => {
                user.map_or(Identity::Anonymous, |user| Identity::Jwt(user.name.as_str().into()))
            }
            // Trust a user name, which only the authorization service can verify. Report a key only
            // if it has signed the nonce, which this server can verify.
            Credential::External => {
                let has_signed = |key: &str| verify_signature(key, nonce, &options.sig).is_ok();
                let ConnectOptions { nkey, user, auth_token, .. } = options;
                let is_unproven_key = nkey::is_public(KeyType::User, user) && !has_signed(user);
                let nkey = if has_signed(nkey) { nkey } else { "" };
                Identity::first_of(nkey, if is_unproven_key { "" } else { user }, auth_token)
            }
        }
    }

    /// The identity that a CONNECT claims. Nothing is verified.
    pub(super) fn claimed(options: &ConnectOptions) -> Identity {
        Identity::first_of(&options.nkey, &options.user, &options.auth_token)
    }

    fn first_of(nkey: &str, user: &str, token: &str) -> Identity {
        match (nkey, user, token) {
            ("", "", "") => Identity::Anonymous,
            ("", "", _) => Identity::Token,
            ("", user, _) => Identity::User(user.into()),
            (nkey, _, _) => Identity::Nkey(nkey.into()),
        }
    }

    /// The `user` of requests, events and monitoring.
    pub fn name(&self) -> &str {
        match self {
            Identity::Anonymous => "",
            Identity::Token => "[REDACTED]",
            Identity::User(name) | Identity::Nkey(name) | Identity::Jwt(name) => name,
        }
    }

    /// The user in the label of the connection's log lines.
    pub fn label(&self) -> Option<String> {
        match self {
            Identity::Anonymous => None,
            Identity::Token => Some("token".to_owned()),
            Identity::User(name) => Some(format!("user:{name}")),
            Identity::Nkey(key) => Some(format!("nkey:{key}")),
            Identity::Jwt(key) => Some(format!("jwt:{key}")),
        }
    }
}

/// Formats the identity for the text of a log line, such as `User "ann"`.
impl fmt::Display for Identity {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let kind = match self {
            Identity::Anonymous => return f.write_str("User \"N/A\""),
            Identity::Token => "Token",
            Identity::User(_) => "User",
            Identity::Nkey(_) => "Nkey",
            Identity::Jwt(_) => "JWT User",
        };
        write!(f, "{kind} {}", quote(self.name()))
    }
}
