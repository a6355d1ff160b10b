//! The fields of user and account JWTs that several monitoring documents show.

use nats_base::format::is_default;
use serde::Serialize;
use std::time::SystemTime;

/// A JWT and selected claims. Empty fields are omitted.
#[derive(Clone, Debug, Default, PartialEq, Serialize)]
pub struct ShownToken {
    /// The JWT itself, unless it is a bearer token.
    #[serde(skip_serializing_if = "is_default")]
    pub jwt: String,
    /// The key that signed the JWT.
    #[serde(skip_serializing_if = "is_default")]
    pub issuer_key: String,
    /// The human-readable name.
    #[serde(skip_serializing_if = "is_default")]
    pub name_tag: String,
    /// Tags.
    #[serde(skip_serializing_if = "is_default")]
    pub tags: Vec<String>,
}

/// The user JWT of a connection.
#[derive(Clone, Debug, Default, PartialEq)]
pub struct UserToken {
    /// The fields that monitoring and events show. For an nkey user, `issuer_key` is the account.
    pub shown: ShownToken,
    /// When the user expires.
    pub expires: Option<SystemTime>,
}

impl UserToken {
    /// Returns the token's memory use.
    pub(super) fn bytes(&self) -> usize {
        size_of::<UserToken>() + self.shown.text_bytes()
    }
}

impl ShownToken {
    /// Returns the memory that the token's strings use, in bytes.
    pub(super) fn text_bytes(&self) -> usize {
        let ShownToken { jwt, issuer_key, name_tag, tags } = self;
        let tags: usize = tags.iter().map(|tag| size_of::<String>() + tag.len()).sum();
        jwt.len() + issuer_key.len() + name_tag.len() + tags
    }
}
