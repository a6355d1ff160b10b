//! Converts an account's claims to its limits, mappings, exports and imports.

use ::sublist::gsl::SimpleSublist;
use ::sublist::subject::{is_subset_match, is_valid_publish_subject};
use jetstream::shard::accounts::usage::UNTIERED;
use jetstream_api::responses::AccountLimits as AccountStorage;
use jetstream_api::responses::Tiers;
use nats_base::config::options::account::{
    InvalidMapping, MapDestination, Mapping, ResponseType, ServiceImport, ServiceLatency,
    StreamImport,
};
use nats_base::jwt::DecodeError;
use nats_base::jwt::account::JetStreamLimits;
use nats_base::jwt::import_export::{Export, Import};
use nats_base::jwt::user::UNLIMITED;
use nats_base::jwt::{
    AccountClaims, ActivationClaims, ExportKind, decode_account, decode_activation,
};
use nats_base::jwt::{import_export, is_revoked};
use nats_base::logging::Logger;
use nats_core::account::import_export::{
    DEFAULT_RESPONSE_THRESHOLD, ExportAuth, RequestedImport, ServiceExport, StreamExport,
};
use nats_core::account::resolve_imports::{ActivationRequest, Activations, ShareKind};
use nats_core::account::trust::Trust;
use nats_core::account::{Account, AccountLimits, Definition, Mappings};
use nats_core::auth::jwt_user::{clamp, permissions};
use nats_core::auth::operators::Operators;
use nats_core::auth::permissions::Permissions;
use nats_core::message_trace::AccountDestination;
use parser::compat::quote::quote;
use std::sync::Arc;
use std::time::Duration;

/// The reason why an account's claims are refused.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum ClaimsError {
    /// The token is not a correctly signed account JWT.
    #[error(transparent)]
    Decode(#[from] DecodeError),
    /// The claims have an untrusted issuer, belong to another account, or fail validation.
    #[error("account validation failed")]
    Invalid,
}

/// Decodes an account's claims and checks them, their subject, their time and their issuer. `now`
/// is in seconds since the epoch.
///
/// # Errors
/// Returns why the claims are invalid.
pub(crate) fn verify(
    operators: &Operators,
    account: &str,
    token: &str,
    now: i64,
) -> Result<AccountClaims, ClaimsError> {
    let claims = decode_account(token)?;
    let is_trusted = operators.trusted.contains(&claims.base.issuer);
    if !is_trusted || claims.base.subject != account || claims.validate(now).blocking(true) {
        return Err(ClaimsError::Invalid);
    }
    Ok(claims)
}

/// Returns whether a token contains claims for that account which are valid except that they have
/// expired.
#[must_use]
pub(crate) fn has_expired(operators: &Operators, account: &str, token: &str, now: i64) -> bool {
    decode_account(token).is_ok_and(|AccountClaims { base, .. }| {
        (1..=now).contains(&base.expires)
            && verify(operators, account, token, base.expires - 1).is_ok()
    })
}

/// Extracts the user-related part of the claims.
#[must_use]
pub(crate) fn trust(operators: &Operators, claims: &AccountClaims, token: &str) -> Trust {
    let a = &claims.account;
    let mut signing_keys = a.signing_keys.clone();
    if !operators.strict.contains(&claims.base.issuer) {
        signing_keys.insert(claims.base.subject.clone(), None);
    }
    let defaults = permissions(&a.default_permissions);
    Trust {
        token: token.to_owned(),
        issuer: claims.base.issuer.clone(),
        issued_at: claims.base.issued_at,
        expires: claims.base.expires,
        name: claims.base.name.clone(),
        tags: a.tags.clone(),
        signing_keys,
        revocations: a.revocations.clone(),
        disallow_bearer: a.limits.disallow_bearer,
        default_permissions: defaults.map(|p| Arc::new(Permissions::of_claims(&p))),
        jetstream: jetstream_limits(claims),
        owns_cluster_traffic: a.cluster_traffic == "owner",
        external: a.has_external_authorization().then(|| a.authorization.clone()),
    }
}

/// The account's limits.
#[must_use]
pub(crate) fn limits(claims: &AccountClaims) -> AccountLimits {
    let limits = &claims.account.limits;
    AccountLimits {
        max_subscriptions: clamp(limits.subs),
        max_payload: clamp(limits.payload),
        max_connections: none_or_clamp(limits.connections),
        max_leafnodes: none_or_clamp(limits.leafnodes),
    }
}

/// Converts a connection limit: -1 is unlimited, and other negative values allow no connections.
fn none_or_clamp(limit: i64) -> i64 {
    if limit == UNLIMITED { UNLIMITED } else { clamp(limit).max(0) }
}

/// The account's JetStream limits, untiered or by tier; `None` if it may not use JetStream.
pub(super) fn jetstream_limits(claims: &AccountClaims) -> Option<Tiers> {
    let limits = &claims.account.limits;
    let all: Tiers = if limits.tiers.is_empty() {
        [(UNTIERED.to_owned(), tier(&limits.jetstream))].into()
    } else {
        limits.tiers.iter().map(|(name, limits)| (name.clone(), tier(limits))).collect()
    };
    let is_enabled = |limits: &AccountStorage| limits.max_memory != 0 || limits.max_storage != 0;
    all.values().any(is_enabled).then_some(all)
}

fn tier(claimed: &JetStreamLimits) -> AccountStorage {
    // For these limits, zero means unlimited.
    let or_none = |limit: i64| if limit <= 0 { -1 } else { limit };
    AccountStorage {
        max_memory: claimed.memory_storage,
        max_storage: claimed.disk_storage,
        max_streams: claimed.streams,
        max_consumers: claimed.consumers,
        max_ack_pending: or_none(claimed.max_ack_pending),
        memory_max_stream_bytes: or_none(claimed.memory_max_stream_bytes),
        storage_max_stream_bytes: or_none(claimed.disk_max_stream_bytes),
        max_bytes_required: claimed.max_bytes_required,
    }
}

/// The account's trace destination, for messages with an external trace header.
#[must_use]
pub(crate) fn trace_destination(claims: &AccountClaims) -> AccountDestination {
    let Some(trace) = &claims.account.trace else { return AccountDestination::default() };
    if !is_valid_publish_subject(trace.destination.as_bytes()) {
        return AccountDestination::default();
    }
    let sampling = u8::try_from(trace.sampling).ok().filter(|percent| (1..=100).contains(percent));
    AccountDestination { subject: trace.destination.clone(), sampling: sampling.unwrap_or(100) }
}

/// Returns the account's mappings. An invalid mapping is passed to `on_invalid` and skipped.
#[must_use]
pub fn mappings(
    claims: &AccountClaims,
    cluster: &str,
    mut on_invalid: impl FnMut(&str, InvalidMapping),
) -> Option<Mappings> {
    let mut possible = Vec::new();
    for (source, destinations) in &claims.account.mappings {
        let destinations = destinations.iter().map(|d| MapDestination {
            subject: d.subject.clone(),
            weight: u8::try_from(d.percent()).unwrap_or(100),
            cluster: d.cluster.clone(),
        });
        let mapping = Mapping { source: source.clone(), destinations: destinations.collect() };
        match mapping.resolve() {
            Ok(_) => possible.push(mapping),
            Err(error) => on_invalid(source, error),
        }
    }
    Mappings::new(&possible, cluster).ok().flatten()
}

/// The account's exports and imports.
#[must_use]
pub fn definition(claims: &AccountClaims, has_system_account: bool) -> Definition {
    let mut definition = Definition::default();
    let mut services = SimpleSublist::new();
    for export in claims.account.exports.iter().filter(|e| e.share == ExportKind::Service) {
        // Validated claims have only valid subjects.
        let _ = services.insert(export.subject.as_bytes(), ());
    }

    for export in &claims.account.exports {
        let terms = ExportAuth {
            accounts: Vec::new(),
            token_position: u64::try_from(export.account_token_position).unwrap_or(0),
            token_required: export.token_required,
            revocations: export.revocations.clone(),
        };
        let subject = export.subject.clone();
        match export.share {
            ExportKind::Stream => {
                definition.stream_exports.push(Arc::new(StreamExport { subject, terms }));
            }
            ExportKind::Service => {
                let service = service_export(export, terms, &services, has_system_account);
                definition.service_exports.push(Arc::new(service));
            }
            // Claims with such an export are not valid.
            ExportKind::Unknown => {}
        }
    }

    for import in &claims.account.imports {
        match import.share {
            ExportKind::Stream => definition.stream_imports.push(stream_import(import)),
            ExportKind::Service => definition.service_imports.push(service_import(import)),
            ExportKind::Unknown => {}
        }
    }
    definition
}

fn service_export(
    export: &Export,
    terms: ExportAuth,
    services: &SimpleSublist,
    has_system_account: bool,
) -> ServiceExport {
    let response_type = match export.response_type.as_str() {
        "Stream" => ResponseType::Streamed,
        "Chunked" => ResponseType::Chunked,
        _ => ResponseType::Singleton,
    };
    let response_threshold = match u64::try_from(export.response_threshold) {
        Ok(nanos) if nanos > 0 => Duration::from_nanos(nanos),
        _ => DEFAULT_RESPONSE_THRESHOLD,
    };
    let latency = export.latency.as_ref().filter(|latency| {
        has_system_account
            && response_type == ResponseType::Singleton
            && is_valid_publish_subject(latency.results.as_bytes())
            // The results subject must not match an exported service, or each published measurement
            // would itself be a request to that service.
            && !services.has_interest(latency.results.as_bytes())
    });

    ServiceExport {
        subject: export.subject.clone(),
        response_type,
        response_threshold,
        latency: latency.map(|latency| ServiceLatency {
            sampling: u8::try_from(latency.sampling).unwrap_or(100),
            subject: latency.results.clone(),
        }),
        allow_trace: export.allow_trace,
        terms,
    }
}

fn stream_import(import: &Import) -> RequestedImport<StreamImport> {
    // An import without `local_subject` is in the old format, where `to` is a subject prefix.
    let prefix = if import.local_subject.is_empty() { import.to.clone() } else { String::new() };
    let wanted = StreamImport {
        account: import.account.clone(),
        subject: import.subject.clone(),
        prefix,
        to: import.local_subject.clone(),
        allow_trace: import.allow_trace,
    };
    RequestedImport { import: wanted, token: import.token.clone(), automatic: false }
}

fn service_import(import: &Import) -> RequestedImport<ServiceImport> {
    let (here, there) = if !import.local_subject.is_empty() {
        (&import.local_subject, &import.subject)
    } else if import.to.is_empty() {
        (&import.subject, &import.subject)
    } else {
        (&import.subject, &import.to)
    };
    let wanted = ServiceImport {
        account: import.account.clone(),
        subject: there.clone(),
        to: here.clone(),
        share: import.share_connection,
    };
    RequestedImport { import: wanted, token: import.token.clone(), automatic: false }
}

/// Checks activations at a point in time.
pub(crate) struct ActivationCheck<'a> {
    /// Seconds since the epoch.
    pub now: i64,
    /// The log for invalid activations.
    pub log: &'a Logger,
}

impl Activations for ActivationCheck<'_> {
    fn accept(&self, import: &ActivationRequest<'_>) -> bool {
        let ActivationRequest { exporter, terms, importer, token, kind, subject } = *import;
        if token.is_empty() {
            return false;
        }
        let Ok(activation) = decode_activation(token) else { return false };

        // Validate against a synthetic import, since the importer's claims do not describe the
        // export.
        let import = Import {
            account: exporter.name.clone(),
            subject: subject.to_owned(),
            token: token.to_owned(),
            share: match kind {
                ShareKind::Stream => ExportKind::Stream,
                ShareKind::Service => ExportKind::Service,
            },
            ..Import::default()
        };
        let mut issues = nats_base::jwt::Issues::default();
        import.validate(importer, &mut issues);

        let over = activation.base.expires != 0 && activation.base.expires <= self.now;
        !issues.blocking(true)
            && is_subset_match(subject.as_bytes(), activation.subject.as_bytes())
            && self.is_trusted(exporter, &activation)
            && !activation.validate(self.now).blocking(true)
            && !over
            && !is_revoked(&terms.revocations, &activation.base.subject, activation.base.issued_at)
    }
}

impl ActivationCheck<'_> {
    fn is_trusted(&self, exporter: &Account, activation: &ActivationClaims) -> bool {
        if activation.issuer_account.is_empty() {
            return true;
        }
        if activation.issuer_account != exporter.name {
            log_error!(
                self.log,
                "Invalid issuer account {} in activation claim (subject: {} - type: {}) for \
                 account {}",
                quote(&activation.issuer_account),
                quote(&activation.subject),
                quote(activation.share.name()),
                quote(&exporter.name)
            );
            return false;
        }
        exporter.trust().is_some_and(|trust| trust.signer(&activation.base.issuer).is_some())
    }
}

/// Returns when the account's next activation expires, in seconds since the epoch.
#[must_use]
pub(crate) fn next_activation_end(definition: &Definition, now: i64) -> Option<i64> {
    let streams = definition.stream_imports.iter().map(|w| &w.token);
    let services = definition.service_imports.iter().map(|w| &w.token);
    let tokens = streams.chain(services).filter(|token| !token.is_empty());
    let ends = tokens.filter_map(|token| Some(decode_activation(token).ok()?.base.expires));
    ends.filter(|end| *end > now).min()
}

/// Returns the accounts from which this account imports. Their claims must be loaded too.
pub(crate) fn exporters(claims: &AccountClaims) -> impl Iterator<Item = &str> {
    claims.account.imports.iter().map(|import: &import_export::Import| import.account.as_str())
}

#[cfg(test)]
mod tests {
    use super::*;
    use nats_base::jwt::account::Trace;
    use nats_base::jwt::import_export::Latency;

    fn claims() -> AccountClaims {
        AccountClaims::new("ACCOUNT")
    }

    #[test]
    fn jetstream_is_enabled_if_any_tier_has_capacity() {
        let mut claims = claims();
        assert_eq!(jetstream_limits(&claims), None);
        claims.account.limits.jetstream.disk_storage = 1024;
        let flat = jetstream_limits(&claims).unwrap();
        let limits = flat[UNTIERED];
        assert_eq!((limits.max_storage, limits.max_memory, limits.max_streams), (1024, 0, 0));
        assert_eq!((limits.max_ack_pending, limits.storage_max_stream_bytes), (-1, -1));
        let tier = JetStreamLimits { memory_storage: -1, streams: 2, ..JetStreamLimits::default() };
        claims.account.limits.jetstream = JetStreamLimits::default();
        claims.account.limits.tiers =
            [("R1".to_owned(), tier), ("R3".to_owned(), JetStreamLimits::default())].into();
        let tiers = jetstream_limits(&claims).unwrap();
        assert_eq!((tiers["R1"].max_memory, tiers["R1"].max_streams), (-1, 2));
        assert_eq!(tiers["R3"].max_storage, 0);
    }

    #[test]
    fn invalid_trace_destinations_are_ignored_and_sampling_defaults_to_100_percent() {
        let of = |destination: &str, sampling: i64| {
            let mut claims = claims();
            let destination = destination.to_owned();
            claims.account.trace = Some(Trace { destination, sampling });
            let AccountDestination { subject, sampling } = trace_destination(&claims);
            (subject, sampling)
        };
        let some = |sampling: u8| ("traces".to_owned(), sampling);
        assert_eq!(of("traces", 20), some(20));
        for sampling in [0, -1, 101, 1000] {
            assert_eq!(of("traces", sampling), some(100));
        }
        for destination in ["", "a..b", "a.*", "a.>"] {
            assert_eq!(of(destination, 20), (String::new(), 0), "{destination}");
        }
        assert_eq!(trace_destination(&claims()), AccountDestination::default());
    }

    fn service(subject: &str, edit: impl FnOnce(&mut Export)) -> Export {
        let mut export =
            Export { subject: subject.to_owned(), share: ExportKind::Service, ..Export::default() };
        edit(&mut export);
        export
    }

    #[test]
    fn account_limits_above_32_bits_are_clamped_to_i32_max() {
        let mut claims = claims();
        let l = &mut claims.account.limits;
        let more = i64::from(i32::MAX) + 1;
        l.connections = more;
        l.leafnodes = more;
        l.subs = more;
        l.payload = more;
        let max = i64::from(i32::MAX);
        let limits = limits(&claims);
        assert_eq!((limits.max_connections, limits.max_leafnodes), (max, max));
        assert_eq!((limits.max_subscriptions, limits.max_payload), (max, max));
    }

    #[test]
    fn only_minus_one_means_unlimited_connections() {
        let mut claims = claims();
        for (claimed, limit) in [(-1, -1), (-5, 0), (0, 0), (5, 5)] {
            claims.account.limits.connections = claimed;
            assert_eq!(limits(&claims).max_connections, limit);
        }
    }

    #[test]
    fn service_response_types_follow_the_claims() {
        let mut claims = claims();
        claims.account.exports = vec![
            service("stream", |e| e.response_type = "Stream".to_owned()),
            service("chunk", |e| e.response_type = "Chunked".to_owned()),
            service("single", |e| {
                e.response_type = "Singleton".to_owned();
                e.token_required = true;
                e.response_threshold = 20_000_000;
            }),
            service("old", |_| {}),
        ];
        let definition = definition(&claims, true);
        let got: Vec<_> = definition
            .service_exports
            .iter()
            .map(|e| (e.subject.as_str(), e.response_type, e.terms.token_required))
            .collect();
        assert_eq!(
            got,
            [
                ("stream", ResponseType::Streamed, false),
                ("chunk", ResponseType::Chunked, false),
                ("single", ResponseType::Singleton, true),
                ("old", ResponseType::Singleton, false),
            ]
        );
        let thresholds: Vec<_> =
            definition.service_exports.iter().map(|e| e.response_threshold).collect();
        assert_eq!(thresholds[2], Duration::from_millis(20));
        assert_eq!(thresholds[3], DEFAULT_RESPONSE_THRESHOLD);
    }

    #[test]
    fn invalid_latency_tracking_settings_are_ignored() {
        let mut claims = claims();
        let latency = |results: &str| Some(Latency { sampling: 0, results: results.to_owned() });
        claims.account.exports = vec![
            service("good", |e| e.latency = latency("results")),
            service("itself", |e| e.latency = latency("good")),
            service("wild", |e| e.latency = latency("a.*")),
            service("many", |e| {
                e.latency = latency("results");
                e.response_type = "Stream".to_owned();
            }),
        ];
        let measured = |has_system: bool| {
            let definition = definition(&claims, has_system);
            let some = definition.service_exports.iter().filter(|e| e.latency.is_some());
            some.map(|e| e.subject.clone()).collect::<Vec<_>>()
        };
        assert_eq!(measured(true), ["good"]);
        assert_eq!(measured(false), Vec::<String>::new());
    }

    /// Regression test: an activation for `p.*` allowed an import of `p.>`.
    #[test]
    fn an_activation_allows_an_import_only_if_it_covers_the_whole_import_subject() {
        use ::sublist::subject::match_literal;
        const FILTERS: [&str; 9] = [">", "*", "p", "p.>", "p.*", "p.a", "*.*", "p.*.>", "p.*.*"];
        const LITERALS: [&str; 8] = ["p", "q", "p.a", "p.b", "q.a", "p.a.b", "q.a.b", "p.a.b.c"];
        let key = nkeys::KeyPair::new_account();
        let exporter = Account::new(&key.public_key(), AccountLimits::default(), false);
        let importer = nkeys::KeyPair::new_account().public_key();
        let (log, terms) = (Logger::new(), ExportAuth::default());
        let check = ActivationCheck { now: 1, log: &log };

        for (kind, share) in
            [(ShareKind::Stream, ExportKind::Stream), (ShareKind::Service, ExportKind::Service)]
        {
            for granted in FILTERS {
                let mut activation =
                    ActivationClaims { subject: granted.to_owned(), share, ..Default::default() };
                activation.base.subject.clone_from(&importer);
                let token = activation.encode(&key, 1).unwrap();
                for subject in FILTERS {
                    let is_covered = LITERALS.iter().all(|literal| {
                        !match_literal(literal.as_bytes(), subject.as_bytes())
                            || match_literal(literal.as_bytes(), granted.as_bytes())
                    });
                    let import = ActivationRequest {
                        exporter: &exporter,
                        terms: &terms,
                        importer: &importer,
                        token: &token,
                        kind,
                        subject,
                    };
                    assert_eq!(check.accept(&import), is_covered, "{subject} by {granted}");
                }
            }
        }
    }
}
