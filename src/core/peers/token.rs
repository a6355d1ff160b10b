//! What several documents show of tokens: of a user's, or of an account's.

use crate::base::format::is_default;
use serde::Serialize;

/// A token and what it says of its bearer. What there is none of is left out.
#[derive(Clone, Debug, Default, Serialize)]
pub struct ShownToken {
    /// The token itself, unless it is good for anyone who bears it.
    #[serde(skip_serializing_if = "is_default")]
    pub jwt: String,
    /// Who signed it.
    #[serde(skip_serializing_if = "is_default")]
    pub issuer_key: String,
    /// The name for people.
    #[serde(skip_serializing_if = "is_default")]
    pub name_tag: String,
    /// Tags.
    #[serde(skip_serializing_if = "is_default")]
    pub tags: Vec<String>,
}
