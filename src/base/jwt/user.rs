//! The claims of users, and what they may do.

use super::EncodeError;
use super::check::{self, Issues};
use super::{Base, ClaimsKind, DecodeError, encode_as, tags};
use crate::format::is_default;
use crate::nkey::{self, KeyType};
use nkeys::KeyPair;
use parser::compat::json_read::{Json, JsonError, Object};
use parser::compat::quote::quote;
use serde::Serialize;

/// No limit.
pub const UNLIMITED: i64 = -1;

/// Allowed and denied subjects. The difference between a missing list and an empty list matters
/// only for a user who must have no permissions at all.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize)]
pub struct SubjectLists {
    /// The allowed subjects.
    #[serde(skip_serializing_if = "has_none")]
    pub allow: Option<Vec<String>>,
    /// The denied subjects.
    #[serde(skip_serializing_if = "has_none")]
    pub deny: Option<Vec<String>>,
}

fn has_none<T>(list: &Option<Vec<T>>) -> bool {
    list.as_ref().is_none_or(Vec::is_empty)
}

impl SubjectLists {
    pub(super) fn read(object: &Object<'_>) -> Result<SubjectLists, DecodeError> {
        Ok(SubjectLists { allow: object.texts("allow")?, deny: object.texts("deny")? })
    }

    /// Whether nothing is restricted.
    #[must_use]
    pub fn is_empty(&self) -> bool {
        has_none(&self.allow) && has_none(&self.deny)
    }

    fn validate(&self, with_queues: bool, issues: &mut Issues) {
        let lists = [&self.allow, &self.deny];
        for text in lists.into_iter().flatten().flatten() {
            let parts: Vec<&str> = text.split(' ').collect();
            match parts.as_slice() {
                [subject] => check::subject(subject, issues),
                [subject, queue] => {
                    check::subject(subject, issues);
                    check::subject(queue, issues);
                    if !with_queues {
                        issues.error(format!(
                            "Permission Subject \"{text}\" is not allowed to contain queue"
                        ));
                    }
                }
                _ => {
                    issues.error(format!("Permission Subject \"{text}\" contains too many spaces"))
                }
            }
        }
    }
}

/// The limits on publishing to reply subjects.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize)]
pub struct Responses {
    /// Messages per reply subject.
    pub max: i64,
    /// How long a reply subject may be used, in nanoseconds.
    pub ttl: i64,
}

/// Permissions without limits, as used for users and as the default permissions of accounts.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize)]
pub struct Permissions {
    /// Publishing.
    #[serde(rename = "pub")]
    pub publish: SubjectLists,
    /// Subscribing.
    #[serde(rename = "sub")]
    pub subscribe: SubjectLists,
    /// Publishing to reply subjects.
    #[serde(rename = "resp", skip_serializing_if = "Option::is_none")]
    pub responses: Option<Responses>,
}

impl Permissions {
    pub(super) fn read(object: &Object<'_>) -> Result<Permissions, DecodeError> {
        let responses = object.optional("resp", |responses| {
            Ok(Responses { max: responses.integer("max")?, ttl: responses.integer("ttl")? })
        })?;
        Ok(Permissions {
            publish: SubjectLists::read(&object.object("pub")?)?,
            subscribe: SubjectLists::read(&object.object("sub")?)?,
            responses,
        })
    }

    /// Whether no permission is set.
    #[must_use]
    pub fn is_empty(&self) -> bool {
        self.publish.is_empty() && self.subscribe.is_empty() && self.responses.is_none()
    }

    pub(super) fn validate(&self, issues: &mut Issues) {
        self.subscribe.validate(true, issues);
        self.publish.validate(false, issues);
    }
}

/// A time of the day, from and to, each `HH:MM:SS`.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize)]
pub struct TimeRange {
    /// The start of the range.
    #[serde(skip_serializing_if = "String::is_empty")]
    pub start: String,
    /// The end of the range.
    #[serde(skip_serializing_if = "String::is_empty")]
    pub end: String,
}

/// The permissions and limits of a user, or of all users that a scoped key signs.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize)]
pub struct UserPermissions {
    /// Subjects.
    #[serde(flatten)]
    pub permissions: Permissions,
    /// The networks from which the user may connect, in CIDR notation.
    #[serde(rename = "src", skip_serializing_if = "has_none")]
    pub sources: Option<Vec<String>>,
    /// The times at which the user may be connected.
    #[serde(skip_serializing_if = "has_none")]
    pub times: Option<Vec<TimeRange>>,
    /// The IANA name of the time zone of `times`; empty for the server's.
    #[serde(skip_serializing_if = "String::is_empty")]
    pub times_location: String,
    /// The maximum number of subscriptions; -1 is unlimited, and 0 allows none.
    #[serde(rename = "subs", skip_serializing_if = "is_default")]
    pub max_subscriptions: i64,
    /// A limit in bytes that is preserved but never enforced.
    #[serde(rename = "data", skip_serializing_if = "is_default")]
    pub max_data: i64,
    /// Bytes of a message; -1 is no limit.
    #[serde(rename = "payload", skip_serializing_if = "is_default")]
    pub max_payload: i64,
    /// The token alone authenticates the user, who need not sign the nonce.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub bearer_token: bool,
    /// The user must connect through a trusted proxy.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub proxy_required: bool,
    /// Kinds of connections; all if empty.
    #[serde(skip_serializing_if = "has_none")]
    pub allowed_connection_types: Option<Vec<String>>,
}

impl UserPermissions {
    /// Nothing is restricted.
    #[must_use]
    pub fn unlimited() -> UserPermissions {
        UserPermissions {
            max_subscriptions: UNLIMITED,
            max_data: UNLIMITED,
            max_payload: UNLIMITED,
            ..UserPermissions::default()
        }
    }

    /// Reads permissions and limits. A missing limit becomes `default`.
    pub(super) fn read(object: &Object<'_>, default: i64) -> Result<UserPermissions, DecodeError> {
        let times = object.array("times")?.map(|items| {
            let ranges = items.into_iter().map(|item| {
                let range = Object::of(item, "TimeRange")?;
                Ok(TimeRange { start: range.text("start")?, end: range.text("end")? })
            });
            ranges.collect::<Result<Vec<_>, DecodeError>>()
        });
        Ok(UserPermissions {
            permissions: Permissions::read(object)?,
            sources: sources(object)?,
            times: times.transpose()?,
            times_location: object.text("times_location")?,
            max_subscriptions: object.integer_or("subs", default)?,
            max_data: object.integer_or("data", default)?,
            max_payload: object.integer_or("payload", default)?,
            bearer_token: object.boolean("bearer_token")?,
            proxy_required: object.boolean("proxy_required")?,
            allowed_connection_types: object.texts("allowed_connection_types")?,
        })
    }

    fn validate(&self, issues: &mut Issues) {
        self.permissions.validate(issues);
        for text in self.sources.iter().flatten() {
            if super::times::Network::parse(text).is_none() {
                issues.error(format!("invalid cidr {} in user src limits", quote(text)));
            }
        }

        for range in self.times.iter().flatten() {
            for (name, text) in [("start", &range.start), ("end", &range.end)] {
                if text.is_empty() {
                    issues.error(format!(
                        "time ranges {name} must contain {} {name}",
                        if name == "start" { "a" } else { "an" }
                    ));
                } else if super::times::parse_time(text).is_none() {
                    issues.error(format!("{name} in time range is invalid {}", quote(text)));
                }
            }
        }
        if !self.times_location.is_empty()
            && let Err(error) = super::times::zone(&self.times_location)
        {
            issues.error(format!("could not parse iana time zone by name: {error}"));
        }
    }
}

/// An array, or a text with commas.
fn sources(object: &Object<'_>) -> Result<Option<Vec<String>>, JsonError> {
    let Some(text) = object.value("src").and_then(Json::text) else { return object.texts("src") };
    let mut list: Vec<String> = Vec::new();
    for part in text.to_lowercase().split(',').map(str::trim) {
        if !part.is_empty() && !list.iter().any(|other| other == part) {
            list.push(part.to_owned());
        }
    }
    Ok(Some(list))
}

/// The claims of a user.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize)]
pub struct UserClaims {
    /// The claims that all tokens have.
    #[serde(skip)]
    pub base: Base,
    /// The user's permissions and limits.
    #[serde(flatten)]
    pub user: UserPermissions,
    /// The account, if one of its signing keys issued the token.
    #[serde(skip_serializing_if = "String::is_empty")]
    pub issuer_account: String,
    /// Tags.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub tags: Vec<String>,
}

impl UserClaims {
    /// The claims of a user without any restriction.
    #[must_use]
    pub fn new(subject: &str) -> UserClaims {
        UserClaims {
            base: Base { subject: subject.to_owned(), ..Base::default() },
            user: UserPermissions::unlimited(),
            ..UserClaims::default()
        }
    }

    pub(super) fn read(claims: &Object<'_>, version: i64) -> Result<UserClaims, DecodeError> {
        let nats = claims.object("nats")?;
        let is_version_1 = version == 1;
        let with_issuer = if is_version_1 { claims } else { &nats };
        let mut user = UserPermissions::read(&nats, if is_version_1 { UNLIMITED } else { 0 })?;
        if is_version_1 {
            user.proxy_required = false;
            user.allowed_connection_types = None;
        }
        Ok(UserClaims {
            base: Base::read(claims)?,
            user,
            issuer_account: with_issuer.text("issuer_account")?,
            tags: tags(claims, &nats, version)?,
        })
    }

    /// The public key of the user's account.
    #[must_use]
    pub fn account(&self) -> &str {
        if self.issuer_account.is_empty() { &self.base.issuer } else { &self.issuer_account }
    }

    /// Whether the claims set no permissions or limits, as with a scoped signing key.
    #[must_use]
    pub fn has_empty_permissions(&self) -> bool {
        self.user == UserPermissions::default()
    }

    /// Returns the validation issues of the claims at `now` (seconds since the epoch).
    #[must_use]
    pub fn validate(&self, now: i64) -> Issues {
        let mut issues = Issues::default();
        self.base.check_times(now, &mut issues);
        self.user.validate(&mut issues);
        if !self.issuer_account.is_empty()
            && !nkey::is_public(KeyType::Account, &self.issuer_account)
        {
            issues.error("account_id is not an account public key");
        }
        issues
    }

    /// Signs the claims.
    ///
    /// # Errors
    /// The subject is not a user key, or the key cannot sign.
    pub fn encode(&self, key: &KeyPair, now: i64) -> Result<String, EncodeError> {
        if !nkey::is_public(KeyType::User, &self.base.subject) {
            return Err(EncodeError::WrongSubject("user public key"));
        }
        encode_as(&self.base, self, ClaimsKind::User, key, now)
    }
}
