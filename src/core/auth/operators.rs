//! The trusted operators.

use nats_base::config::options::Options;
use std::collections::BTreeSet;

/// The trusted operator keys, and the options that go with them.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Operators {
    /// Keys that may issue accounts.
    pub trusted: BTreeSet<String>,
    /// The signing keys of operators with strict signing key usage. In strict mode, neither the
    /// operator's identity key nor an account's identity key may sign.
    pub strict: BTreeSet<String>,
    /// The only accounts whose users may connect; empty for all.
    pub pinned: BTreeSet<String>,
    /// The user JWT for connections that present none, or empty.
    pub default_sentinel: String,
    /// The first operator's identity key, if that operator is strict. The key may then not issue
    /// accounts.
    pub strict_identity: Option<String>,
    /// The first operator's keys, which may request the deletion of accounts.
    pub deleters: BTreeSet<String>,
}

impl Operators {
    /// Reads the trusted operators from the options; `None` without operators and trusted keys.
    #[must_use]
    pub fn of(o: &Options) -> Option<Operators> {
        if o.trusted_keys.is_empty() {
            return None;
        }
        let strict = o.operators.iter().filter(|op| op.claims.strict_signing_key_usage);
        let first = o.operators.first().map(|op| &op.claims);
        let strict_identity = first
            .filter(|claims| claims.strict_signing_key_usage)
            .map(|claims| claims.subject.clone());
        let mut deleters: BTreeSet<String> =
            first.into_iter().flat_map(|claims| claims.signing_keys.iter().cloned()).collect();
        if let Some(claims) = first.filter(|claims| !claims.strict_signing_key_usage) {
            deleters.insert(claims.subject.clone());
        }
        Some(Operators {
            trusted: o.trusted_keys.iter().cloned().collect(),
            strict: strict.flat_map(|op| op.claims.signing_keys.iter().cloned()).collect(),
            pinned: o.resolver_pinned_accounts.clone(),
            default_sentinel: o.default_sentinel.clone(),
            strict_identity,
            deleters,
        })
    }
}
