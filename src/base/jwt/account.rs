//! The claims of accounts.

use super::EncodeError;
use super::check::{self, Issues};
use super::import_export::{Export, Import, validate_exports, validate_imports};
use super::token::Token;
use super::user::{Permissions, UNLIMITED, UserPermissions};
use super::{Base, ClaimsKind, DecodeError, Nats, encode_as, tags};
use crate::format::is_default;
use crate::nkey::{self, KeyType};
use nkeys::KeyPair;
use parser::compat::json_read::{Json, JsonError, Object};
use parser::compat::quote::quote;
use serde::ser::SerializeSeq;
use serde::{Serialize, Serializer};
use std::collections::BTreeMap;

/// Limits of JetStream, or of one of its tiers. A storage limit of 0 allows no storage.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize)]
pub struct JetStreamLimits {
    /// Bytes in memory.
    #[serde(rename = "mem_storage", skip_serializing_if = "is_default")]
    pub memory_storage: i64,
    /// Bytes on disk.
    #[serde(skip_serializing_if = "is_default")]
    pub disk_storage: i64,
    /// Streams.
    #[serde(skip_serializing_if = "is_default")]
    pub streams: i64,
    /// Consumers.
    #[serde(rename = "consumer", skip_serializing_if = "is_default")]
    pub consumers: i64,
    /// Messages without acknowledgement.
    #[serde(skip_serializing_if = "is_default")]
    pub max_ack_pending: i64,
    /// Bytes of one stream in memory; 0 or less for no limit.
    #[serde(rename = "mem_max_stream_bytes", skip_serializing_if = "is_default")]
    pub memory_max_stream_bytes: i64,
    /// Bytes of one stream on disk; 0 or less for no limit.
    #[serde(skip_serializing_if = "is_default")]
    pub disk_max_stream_bytes: i64,
    /// Streams must be limited in size.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub max_bytes_required: bool,
}

impl JetStreamLimits {
    fn read(object: &Object<'_>) -> Result<JetStreamLimits, DecodeError> {
        Ok(JetStreamLimits {
            memory_storage: object.integer("mem_storage")?,
            disk_storage: object.integer("disk_storage")?,
            streams: object.integer("streams")?,
            consumers: object.integer("consumer")?,
            max_ack_pending: object.integer("max_ack_pending")?,
            memory_max_stream_bytes: object.integer("mem_max_stream_bytes")?,
            disk_max_stream_bytes: object.integer("disk_max_stream_bytes")?,
            max_bytes_required: object.boolean("max_bytes_required")?,
        })
    }

    /// Whether anything may be stored.
    #[must_use]
    pub fn is_enabled(&self) -> bool {
        self.memory_storage != 0 || self.disk_storage != 0
    }
}

/// The limits that the operator sets. -1 means unlimited; a missing limit is 0, which allows
/// nothing.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize)]
pub struct Limits {
    /// Subscriptions of a connection.
    #[serde(skip_serializing_if = "is_default")]
    pub subs: i64,
    /// A limit in bytes that is preserved but never enforced.
    #[serde(skip_serializing_if = "is_default")]
    pub data: i64,
    /// Bytes of a message.
    #[serde(skip_serializing_if = "is_default")]
    pub payload: i64,
    /// Imports.
    #[serde(skip_serializing_if = "is_default")]
    pub imports: i64,
    /// Exports.
    #[serde(skip_serializing_if = "is_default")]
    pub exports: i64,
    /// Exports may have wildcards.
    #[serde(rename = "wildcards", skip_serializing_if = "std::ops::Not::not")]
    pub wildcard_exports: bool,
    /// Bearer tokens are not accepted.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub disallow_bearer: bool,
    /// Connections of clients.
    #[serde(rename = "conn", skip_serializing_if = "is_default")]
    pub connections: i64,
    /// Connections of leafnodes.
    #[serde(rename = "leaf", skip_serializing_if = "is_default")]
    pub leafnodes: i64,
    /// JetStream without tiers.
    #[serde(flatten)]
    pub jetstream: JetStreamLimits,
    /// JetStream by tier.
    #[serde(rename = "tiered_limits", skip_serializing_if = "BTreeMap::is_empty")]
    pub tiers: BTreeMap<String, JetStreamLimits>,
}

impl Limits {
    /// No limit, and no JetStream.
    #[must_use]
    pub fn unlimited() -> Limits {
        Limits {
            subs: UNLIMITED,
            data: UNLIMITED,
            payload: UNLIMITED,
            imports: UNLIMITED,
            exports: UNLIMITED,
            wildcard_exports: true,
            connections: UNLIMITED,
            leafnodes: UNLIMITED,
            ..Limits::default()
        }
    }

    fn read(object: &Object<'_>, version: i64) -> Result<Limits, DecodeError> {
        let mut limits = Limits {
            subs: object.integer("subs")?,
            data: object.integer("data")?,
            payload: object.integer("payload")?,
            imports: object.integer("imports")?,
            exports: object.integer("exports")?,
            wildcard_exports: object.boolean("wildcards")?,
            disallow_bearer: object.boolean("disallow_bearer")?,
            connections: object.integer("conn")?,
            leafnodes: object.integer("leaf")?,
            ..Limits::default()
        };

        if version > 1 {
            for (tier, value) in object.object("tiered_limits")?.members() {
                let value = Object::of(*value, "JetStreamLimits")?;
                limits.tiers.insert(tier.clone(), JetStreamLimits::read(&value)?);
            }
            let flat = JetStreamLimits::read(object)?;
            if limits.tiers.is_empty() {
                limits.jetstream = flat;
            }
        }
        Ok(limits)
    }
}

/// A scoped signing key: the users that it signs get their permissions from its template.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize)]
#[serde(tag = "kind", rename = "user_scope")]
pub struct Scope {
    /// The key.
    pub key: String,
    /// The name of the role, for display.
    pub role: String,
    /// The permissions of users signed with this key.
    pub template: UserPermissions,
    /// A description, for display.
    pub description: String,
}

/// Signing keys, each with its scope if it has one.
pub type SigningKeys = BTreeMap<String, Option<Scope>>;

fn write_signing_keys<S: Serializer>(keys: &SigningKeys, serializer: S) -> Result<S::Ok, S::Error> {
    let mut list = serializer.serialize_seq(Some(keys.len()))?;
    for (key, scope) in keys {
        match scope {
            None => list.serialize_element(key)?,
            Some(scope) => list.serialize_element(scope)?,
        }
    }
    list.end()
}

fn read_signing_keys(object: &Object<'_>) -> Result<SigningKeys, DecodeError> {
    let mut keys = SigningKeys::new();
    for item in object.array("signing_keys")?.unwrap_or_default() {
        if let Some(key) = item.text() {
            keys.insert(key, None);
        } else if item.is_object() {
            let scope = Object::of(item, "UserScope")?;
            if scope.value("kind").and_then(Json::text).as_deref() != Some("user_scope") {
                let kind = scope.value("type").and_then(Json::text);
                return Err(DecodeError::Scope(kind.unwrap_or_else(|| "%!q(<nil>)".to_owned())));
            }
            let key = scope.text("key")?;
            let template = UserPermissions::read(&scope.object("template")?, UNLIMITED)?;
            let role = scope.text("role")?;
            let description = scope.text("description")?;
            keys.insert(key.clone(), Some(Scope { key, role, template, description }));
        }
    }
    Ok(keys)
}

/// A destination of a subject mapping.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize)]
pub struct WeightedMapping {
    /// The destination subject.
    pub subject: String,
    /// Percentage; 0 is 100.
    #[serde(skip_serializing_if = "is_default")]
    pub weight: i64,
    /// The cluster in which this destination applies.
    #[serde(skip_serializing_if = "String::is_empty")]
    pub cluster: String,
}

impl WeightedMapping {
    /// The percentage.
    #[must_use]
    pub fn percent(&self) -> i64 {
        if self.weight == 0 { 100 } else { self.weight }
    }
}

/// The auth callout settings of an account.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize)]
pub struct ExternalAuthorization {
    /// The users that bypass the callout.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub auth_users: Vec<String>,
    /// Accounts that users may be put into; `*` for all.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub allowed_accounts: Vec<String>,
    /// The key to seal requests with.
    #[serde(skip_serializing_if = "String::is_empty")]
    pub xkey: String,
}

/// The destination for message traces that are requested by trace headers.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize)]
pub struct Trace {
    /// The subject.
    #[serde(rename = "dest", skip_serializing_if = "String::is_empty")]
    pub destination: String,
    /// Percentage; 0 is 100.
    #[serde(skip_serializing_if = "is_default")]
    pub sampling: i64,
}

/// The claims of an account.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct AccountClaims {
    /// The claims that all tokens have.
    pub base: Base,
    /// The claims that only accounts have.
    pub account: Account,
}

/// The `nats` object of an account JWT.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize)]
pub struct Account {
    /// The streams and services that the account imports.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub imports: Vec<Import>,
    /// The streams and services that the account exports.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub exports: Vec<Export>,
    /// The limits that the operator sets.
    pub limits: Limits,
    /// The keys that may sign for the account.
    #[serde(skip_serializing_if = "BTreeMap::is_empty", serialize_with = "write_signing_keys")]
    pub signing_keys: SigningKeys,
    /// Revoked users: the user key or `*`, and the revocation time in seconds since the epoch.
    #[serde(skip_serializing_if = "BTreeMap::is_empty")]
    pub revocations: BTreeMap<String, i64>,
    /// The permissions of users whose JWTs specify no permissions.
    pub default_permissions: Permissions,
    /// Subject mappings.
    #[serde(skip_serializing_if = "BTreeMap::is_empty")]
    pub mappings: BTreeMap<String, Vec<WeightedMapping>>,
    /// The auth callout settings.
    pub authorization: ExternalAuthorization,
    /// Where message traces go.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub trace: Option<Trace>,
    /// `system` or `owner`.
    #[serde(skip_serializing_if = "String::is_empty")]
    pub cluster_traffic: String,
    /// A description, for display.
    #[serde(skip_serializing_if = "String::is_empty")]
    pub description: String,
    /// A link to more information.
    #[serde(skip_serializing_if = "String::is_empty")]
    pub info_url: String,
    /// Tags.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub tags: Vec<String>,
}

impl AccountClaims {
    /// The claims of an account without limits, and without JetStream.
    #[must_use]
    pub fn new(subject: &str) -> AccountClaims {
        AccountClaims {
            base: Base { subject: subject.to_owned(), ..Base::default() },
            account: Account { limits: Limits::unlimited(), ..Account::default() },
        }
    }

    pub(super) fn read(claims: &Object<'_>, version: i64) -> Result<AccountClaims, DecodeError> {
        let nats = claims.object("nats")?;
        let mut account = Account {
            limits: Limits::read(&nats.object("limits")?, version)?,
            signing_keys: read_signing_keys(&nats)?,
            revocations: nats.numbers("revocations")?,
            tags: tags(claims, &nats, version)?,
            ..Account::default()
        };

        for item in nats.array("imports")?.unwrap_or_default() {
            account.imports.push(Import::read(item)?);
        }
        for item in nats.array("exports")?.unwrap_or_default() {
            account.exports.push(Export::read(item)?);
        }

        if version > 1 {
            let authorization = nats.object("authorization")?;
            account.default_permissions = Permissions::read(&nats.object("default_permissions")?)?;
            account.mappings = mappings(&nats)?;
            account.authorization = ExternalAuthorization {
                auth_users: authorization.texts("auth_users")?.unwrap_or_default(),
                allowed_accounts: authorization.texts("allowed_accounts")?.unwrap_or_default(),
                xkey: authorization.text("xkey")?,
            };
            account.trace = nats.optional("trace", |trace| {
                Ok(Trace { destination: trace.text("dest")?, sampling: trace.integer("sampling")? })
            })?;
            account.cluster_traffic = nats.text("cluster_traffic")?;
            account.description = nats.text("description")?;
            account.info_url = nats.text("info_url")?;
        }
        Ok(AccountClaims { base: Base::read(claims)?, account })
    }

    /// Returns the validation issues of the claims at `now` (seconds since the epoch).
    #[must_use]
    pub fn validate(&self, now: i64) -> Issues {
        let mut issues = Issues::default();
        self.base.check_times(now, &mut issues);
        self.account.validate(&self.base.subject, &mut issues);
        if nkey::is_public(KeyType::Account, &self.base.issuer)
            && self.account.limits != Limits::default()
        {
            issues.warn("self-signed account JWTs shouldn't contain operator limits");
        }
        issues
    }

    /// Signs the claims.
    ///
    /// # Errors
    /// The subject is not an account key, or the key cannot sign.
    pub fn encode(&self, key: &KeyPair, now: i64) -> Result<String, EncodeError> {
        if !nkey::is_public(KeyType::Account, &self.base.subject) {
            return Err(EncodeError::WrongSubject("account public key"));
        }
        encode_as(&self.base, &self.account, ClaimsKind::Account, key, now)
    }
}

impl Serialize for AccountClaims {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        Token { base: &self.base, nats: &Nats::new(&self.account, ClaimsKind::Account) }
            .serialize(serializer)
    }
}

fn mappings(nats: &Object<'_>) -> Result<BTreeMap<String, Vec<WeightedMapping>>, DecodeError> {
    let mut mappings = BTreeMap::new();
    let object = nats.object("mappings")?;
    for source in object.members().keys() {
        let mut destinations = Vec::new();
        // Member lookups ignore case, but prefer an exact match. `source` is one of the object's
        // own keys, so the lookup finds exactly that member.
        for item in object.array(source)?.unwrap_or_default() {
            let mapping = Object::of(item, "WeightedMapping")?;
            let weight = mapping.integer("weight")?;
            if !(0..=255).contains(&weight) {
                let found = format!("number {weight}");
                return Err(JsonError::wrong_type(&found, "WeightedMapping.weight", "uint8").into());
            }
            let subject = mapping.text("subject")?;
            let cluster = mapping.text("cluster")?;
            destinations.push(WeightedMapping { subject, weight, cluster });
        }
        mappings.insert(source.clone(), destinations);
    }
    Ok(mappings)
}

impl Account {
    /// Whether the account has an auth callout.
    #[must_use]
    pub fn has_external_authorization(&self) -> bool {
        !self.authorization.auth_users.is_empty()
    }

    fn validate(&self, subject: &str, issues: &mut Issues) {
        validate_imports(&self.imports, subject, issues);
        validate_exports(&self.exports, issues);
        if !self.limits.tiers.is_empty() {
            if self.limits.jetstream != JetStreamLimits::default() {
                issues.error("JetStream Limits and tiered JetStream Limits are mutually exclusive");
            }
            if self.limits.tiers.contains_key("") {
                issues.error("Tiered JetStream Limits can not contain a blank \"\" tier name");
            }
        }

        self.default_permissions.validate(issues);
        self.validate_mappings(issues);
        self.authorization.validate(issues);
        self.validate_trace(issues);
        self.validate_counts(issues);

        for (key, scope) in &self.signing_keys {
            match scope {
                Some(scope) if !nkey::is_public(KeyType::Account, &scope.key) => {
                    issues.error(format!("{} is not an account public key", scope.key));
                }
                None if !nkey::is_public(KeyType::Account, key) => {
                    issues.error(format!("{} is not a valid account signing key", quote(key)));
                }
                _ => {}
            }
        }

        check::info(&self.description, &self.info_url, issues);
        if !matches!(self.cluster_traffic.as_str(), "" | "system" | "owner") {
            let option = quote(&self.cluster_traffic);
            issues.error(format!("unknown cluster traffic option: {option}"));
        }
    }

    fn validate_mappings(&self, issues: &mut Issues) {
        for (source, destinations) in &self.mappings {
            check::subject(source, issues);
            let name = quote(source);
            let mut by_cluster: BTreeMap<&str, i64> = BTreeMap::new();
            for destination in destinations {
                check::subject(&destination.subject, issues);
                let percent = destination.percent();
                if percent > 100 {
                    issues.error(format!("Mapping {name} has a weight {percent} that exceeds 100"));
                }

                let cluster = destination.cluster.as_str();
                let total = by_cluster.entry(cluster).or_default();
                *total += percent;
                if *total > 100 && !cluster.is_empty() {
                    issues.error(format!(
                        "Mapping {name} in cluster {} exceeds 100% among all of it's weighted to \
                         mappings",
                        quote(cluster)
                    ));
                }
            }

            if by_cluster.get("").is_some_and(|total| *total > 100) {
                issues.error(format!(
                    "Mapping {name} exceeds 100% among all of it's weighted to mappings"
                ));
            }
        }
    }

    fn validate_trace(&self, issues: &mut Issues) {
        let Some(trace) = &self.trace else { return };
        let mut found = Issues::default();
        check::subject(&trace.destination, &mut found);
        if let Some(issue) = found.iter().next() {
            issues.error(format!("the account Trace.Destination {}", issue.text));
        }
        if check::has_wildcards(&trace.destination) {
            issues.error(format!(
                "the account Trace.Destination subject {} is not a valid publish subject",
                quote(&trace.destination)
            ));
        }
        if !(0..=100).contains(&trace.sampling) {
            issues.error(format!(
                "the account Trace.Sampling value '{}' is not valid, should be in the range \
                 [1..100]",
                trace.sampling
            ));
        }
    }

    fn validate_counts(&self, issues: &mut Issues) {
        let count = |items: usize| i64::try_from(items).unwrap_or(i64::MAX);
        let limits = &self.limits;
        let too_many_imports = count(self.imports.len()) > limits.imports;
        let text = "the account contains more imports than allowed by the operator";
        if *limits != Limits::default() && limits.imports >= 0 && too_many_imports {
            issues.error(text);
        }
        if limits.imports != UNLIMITED && too_many_imports {
            issues.error(text);
        }

        if limits.exports == UNLIMITED {
            return;
        }
        if count(self.exports.len()) > limits.exports {
            issues.error("the account contains more exports than allowed by the operator");
        }
        if !limits.wildcard_exports {
            for _ in self.exports.iter().filter(|e| check::has_wildcards(&e.subject)) {
                issues.error(
                    "the account contains wildcard exports that are not allowed by the operator",
                );
            }
        }
    }
}

impl ExternalAuthorization {
    fn validate(&self, issues: &mut Issues) {
        if !self.allowed_accounts.is_empty() && self.auth_users.is_empty() {
            issues.error("External authorization cannot have accounts without users specified");
        }
        for user in &self.auth_users {
            if !nkey::is_public(KeyType::User, user) {
                let user = quote(user);
                issues.error(format!("AuthUser {user} is not a valid user public key"));
            }
        }
        for account in &self.allowed_accounts {
            if account == "*" {
                if self.allowed_accounts.len() > 1 {
                    issues.error("AllowedAccounts can only be a list of accounts or \"*\"");
                }
            } else if !nkey::is_public(KeyType::Account, account) {
                let account = quote(account);
                issues.error(format!("Account {account} is not a valid account public key"));
            }
        }
        if !self.xkey.is_empty() && !nkey::is_public(KeyType::Curve, &self.xkey) {
            issues.error(format!("XKey {} is not a valid public xkey", quote(&self.xkey)));
        }
    }
}
