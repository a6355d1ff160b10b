//! The user-related part of an account's claims: signing keys, revocations and default permissions.

use crate::auth::permissions::Permissions;
use jetstream_api::responses::Tiers;
use nats_base::jwt::account::{ExternalAuthorization, Scope, SigningKeys};
use nats_base::jwt::is_revoked;
use std::collections::BTreeMap;
use std::sync::Arc;

/// The user-related part of one account's current claims.
#[derive(Default)]
pub struct Trust {
    /// The account JWT; empty for an account that must exist but has no claims yet.
    pub token: String,
    /// The issuer of the claims.
    pub issuer: String,
    /// The issue time, in seconds since the epoch.
    pub issued_at: i64,
    /// The expiry time, in seconds since the epoch; 0 for never.
    pub expires: i64,
    /// The human-readable name.
    pub name: String,
    /// Tags.
    pub tags: Vec<String>,
    /// The account's signing keys.
    pub signing_keys: SigningKeys,
    /// Revoked users, each with the issue time up to which its JWTs are revoked.
    pub revocations: BTreeMap<String, i64>,
    /// Bearer tokens are rejected.
    pub disallow_bearer: bool,
    /// The permissions of users whose JWTs specify no permissions.
    pub default_permissions: Option<Arc<Permissions>>,
    /// The account's JetStream limits; `None` if it may not use JetStream.
    pub jetstream: Option<Tiers>,
    /// `cluster_traffic: owner`: the account's streams and consumers replicate in this account.
    pub owns_cluster_traffic: bool,
    /// The auth callout settings for the account's users.
    pub external: Option<ExternalAuthorization>,
}

impl Trust {
    /// Returns `None` if `key` is not a signing key of the account, or else the key's optional
    /// scope.
    #[must_use]
    pub fn signer(&self, key: &str) -> Option<Option<&Scope>> {
        self.signing_keys.get(key).map(Option::as_ref)
    }

    /// Whether a user's JWT issued at that time is revoked.
    #[must_use]
    pub fn is_revoked(&self, user: &str, issued_at: i64) -> bool {
        is_revoked(&self.revocations, user, issued_at)
    }
}
