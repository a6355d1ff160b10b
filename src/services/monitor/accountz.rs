//! `/accountz`: the list of accounts, or the details of one account.

use super::jetstream::running;
use crate::server::ServerServices;
use ::sublist::SublistStats;
use ::sublist::transform::SubjectMapping;
use nats_base::config::options::account::ResponseType;
use nats_base::format::{Time, is_default};
use nats_base::jwt::{AccountClaims, Issue, IssueLevel, decode_account};
use nats_core::account::import_export::ExportAuth;
use nats_core::account::responses::Response;
use nats_core::account::{Account, Definition, ServiceExport, ServiceImport};
use nats_core::peers::token::ShownToken;
use nats_core::subscription::Destination as To;
use serde::Serialize;
use std::collections::BTreeMap;
use std::sync::atomic::Ordering;
use std::time::{Duration, SystemTime};

/// The subjects of the API of JetStream.
const API: &str = "$JS.API.>";

/// The details of an account. Empty fields are omitted.
#[derive(Clone, Debug, Serialize)]
pub(crate) struct AccountInfo {
    account_name: String,
    update_time: Time,
    #[serde(skip_serializing_if = "is_default")]
    is_system: bool,
    expired: bool,
    complete: bool,
    jetstream_enabled: bool,
    leafnode_connections: usize,
    client_connections: usize,
    subscriptions: u32,
    #[serde(skip_serializing_if = "BTreeMap::is_empty")]
    mappings: BTreeMap<String, Vec<DestinationInfo>>,
    #[serde(skip_serializing_if = "Vec::is_empty")]
    exports: Vec<ExportInfo>,
    #[serde(skip_serializing_if = "Vec::is_empty")]
    imports: Vec<ImportInfo>,
    #[serde(flatten)]
    token: ShownToken,
    #[serde(skip_serializing_if = "Option::is_none")]
    decoded_jwt: Option<AccountClaims>,
    #[serde(skip_serializing_if = "Vec::is_empty")]
    validation_result_jwt: Vec<Finding>,
    #[serde(skip_serializing_if = "BTreeMap::is_empty")]
    revoked_user: BTreeMap<String, Time>,
    sublist_stats: SublistStats,
    #[serde(skip_serializing_if = "BTreeMap::is_empty")]
    responses: BTreeMap<String, ImportInfo>,
}

/// An issue found by validating the claims.
#[derive(Clone, Debug, Serialize)]
struct Finding {
    description: String,
    blocking: bool,
    time_check: bool,
}

impl From<&Issue> for Finding {
    fn from(issue: &Issue) -> Finding {
        Finding {
            description: issue.text.clone(),
            blocking: issue.level == IssueLevel::Blocking,
            time_check: issue.level == IssueLevel::Time,
        }
    }
}

/// Converts revocation times for display, by revoked key.
fn revocations(revoked: &BTreeMap<String, i64>) -> BTreeMap<String, Time> {
    let at = |seconds: i64| {
        let seconds = Duration::from_secs(u64::try_from(seconds).unwrap_or(0));
        Time::local(SystemTime::UNIX_EPOCH + seconds)
    };
    revoked.iter().map(|(key, seconds)| (key.clone(), at(*seconds))).collect()
}

/// A destination of a mapping. The weights are cumulative: each is the upper bound of the
/// destination's share.
#[derive(Clone, Debug, Serialize)]
struct DestinationInfo {
    subject: String,
    weight: u8,
    #[serde(skip_serializing_if = "String::is_empty")]
    cluster: String,
}

/// The latency tracking settings of a service.
#[derive(Clone, Debug, Serialize)]
struct Latency {
    sampling: Sampling,
    results: String,
}

/// A percentage, or `headers` if request headers control the sampling.
#[derive(Clone, Debug, Serialize)]
#[serde(untagged)]
enum Sampling {
    Percent(u8),
    Headers(&'static str),
}

/// An export of the account.
#[derive(Clone, Debug, Serialize)]
struct ExportInfo {
    subject: String,
    #[serde(rename = "type")]
    kind: &'static str,
    #[serde(skip_serializing_if = "is_default")]
    token_req: bool,
    #[serde(skip_serializing_if = "str::is_empty")]
    response_type: &'static str,
    #[serde(skip_serializing_if = "Option::is_none")]
    service_latency: Option<Latency>,
    #[serde(skip_serializing_if = "Vec::is_empty")]
    approved_accounts: Vec<String>,
    #[serde(skip_serializing_if = "BTreeMap::is_empty")]
    revoked_activations: BTreeMap<String, Time>,
}

impl ExportInfo {
    fn new(subject: &str, kind: &'static str, terms: &ExportAuth) -> ExportInfo {
        ExportInfo {
            subject: subject.to_owned(),
            kind,
            token_req: terms.token_required,
            response_type: "",
            service_latency: None,
            approved_accounts: terms.accounts.clone(),
            revoked_activations: revocations(&terms.revocations),
        }
    }

    fn of_service(export: &ServiceExport) -> ExportInfo {
        let response_type = match export.response_type {
            ResponseType::Singleton => "Singleton",
            ResponseType::Streamed => "Streamed",
            ResponseType::Chunked => "Chunked",
        };
        ExportInfo {
            response_type,
            service_latency: Latency::of(export),
            ..ExportInfo::new(&export.subject, "service", &export.terms)
        }
    }
}

impl Latency {
    fn of(export: &ServiceExport) -> Option<Latency> {
        export.latency.as_ref().map(|l| Latency {
            sampling: match l.sampling {
                0 => Sampling::Headers("headers"),
                percent => Sampling::Percent(percent),
            },
            results: l.subject.clone(),
        })
    }
}

/// The type of an import. For pending responses, the Go server shows a number instead of the name.
#[derive(Clone, Copy, Debug, Serialize)]
#[serde(untagged)]
enum ImportKind {
    Named(&'static str),
    Numbered(u8),
}

/// An import, or a pending response.
#[derive(Clone, Debug, Serialize)]
struct ImportInfo {
    #[serde(skip_serializing_if = "String::is_empty")]
    subject: String,
    #[serde(skip_serializing_if = "String::is_empty")]
    account: String,
    #[serde(skip_serializing_if = "String::is_empty")]
    to: String,
    #[serde(skip_serializing_if = "String::is_empty")]
    local_subject: String,
    #[serde(rename = "type")]
    kind: ImportKind,
    invalid: bool,
    share: bool,
    tracking: bool,
    #[serde(skip_serializing_if = "BTreeMap::is_empty")]
    tracking_header: BTreeMap<String, Vec<String>>,
    #[serde(skip_serializing_if = "Option::is_none")]
    latency: Option<Latency>,
}

impl ImportInfo {
    /// A service import with the exporter's subject `there` and the local subject `here`.
    fn of_service(there: String, exporter: &str, here: String) -> ImportInfo {
        ImportInfo {
            subject: there,
            account: exporter.to_owned(),
            to: here.clone(),
            local_subject: here,
            kind: ImportKind::Named("service"),
            invalid: false,
            share: false,
            tracking: false,
            tracking_header: BTreeMap::new(),
            latency: None,
        }
    }
}

fn text(bytes: &[u8]) -> String {
    String::from_utf8_lossy(bytes).into_owned()
}

fn mappings(account: &Account) -> BTreeMap<String, Vec<DestinationInfo>> {
    let Some(mappings) = account.mappings() else { return BTreeMap::new() };
    let of = |mapping: &SubjectMapping| {
        let destinations = mapping.shares().map(|(transform, weight, cluster)| DestinationInfo {
            subject: text(transform.destination()),
            weight,
            cluster: cluster.to_owned(),
        });
        (text(mapping.source()), destinations.collect())
    };
    mappings.iter().map(of).collect()
}

fn exports(definition: &Definition) -> Vec<ExportInfo> {
    let streams = definition.stream_exports.iter();
    let streams = streams.map(|e| ExportInfo::new(&e.subject, "stream", &e.terms));
    definition.service_exports.iter().map(|e| ExportInfo::of_service(e)).chain(streams).collect()
}

/// Returns the active imports.
fn imports(account: &Account) -> Vec<ImportInfo> {
    let streams = account.stream_imports();
    let mut all: Vec<ImportInfo> = streams
        .iter()
        .map(|import| ImportInfo {
            to: String::new(),
            kind: ImportKind::Named("stream"),
            ..ImportInfo::of_service(text(&import.from), &import.exporter.name, text(&import.to))
        })
        .collect();

    let services = account.service_imports();
    let linked: Vec<&ServiceImport> = services
        .iter()
        .filter_map(|subscription| match &subscription.to {
            To::Service(import) => Some(&**import),
            _ => None,
        })
        .collect();
    all.extend(linked.iter().map(|import| ImportInfo {
        share: import.share,
        latency: Latency::of(&import.export),
        ..ImportInfo::of_service(text(&import.to), &import.exporter.name, text(&import.from))
    }));
    all
}

/// Returns the pending responses from the account's services to other accounts.
fn responses(account: &Account) -> BTreeMap<String, ImportInfo> {
    let Some(responses) = account.existing_responses() else { return BTreeMap::new() };
    let shown = responses.shown().into_iter();
    let of = |(subject, response): (Box<[u8]>, Response)| {
        let subject = text(&subject);
        let tracked = response.tracked.as_deref();
        let reply = text(&response.reply);
        let requestor = &response.requestor.name;
        let import = ImportInfo {
            kind: ImportKind::Numbered(2),
            share: response.share,
            tracking: tracked.is_some(),
            tracking_header: tracked.map(|t| t.header().clone()).unwrap_or_default(),
            latency: tracked.and_then(|_| Latency::of(&response.export)),
            ..ImportInfo::of_service(reply, requestor, subject.clone())
        };
        (subject, import)
    };
    shown.map(of).collect()
}

/// The document at `/accountz`.
#[derive(Clone, Debug, Serialize)]
pub(crate) struct Accountz {
    server_id: String,
    now: Time,
    #[serde(skip_serializing_if = "String::is_empty")]
    system_account: String,
    #[serde(skip_serializing_if = "Vec::is_empty")]
    accounts: Vec<String>,
    #[serde(skip_serializing_if = "Option::is_none")]
    account_detail: Option<AccountInfo>,
}

/// Returns the details of the named account, or all account names if `name` is empty.
///
/// # Errors
/// Returns the body of the 400 response.
pub(crate) fn accountz(server: &ServerServices, name: &str) -> Result<Accountz, String> {
    let mut document = Accountz {
        server_id: server.core().info().server_id.clone(),
        now: Time::utc(SystemTime::now()),
        system_account: server.core().system_account_name(),
        accounts: Vec::new(),
        account_detail: None,
    };
    if name.is_empty() {
        document.accounts = server.core().accounts().iter().map(|a| a.name.clone()).collect();
        document.accounts.sort_unstable();
        return Ok(document);
    }
    let account =
        server.core().account(name).ok_or_else(|| format!("Account {name} does not exist"))?;
    document.account_detail = Some(account_info(server, &account));
    Ok(document)
}

/// Returns the details of an account.
pub(crate) fn account_info(server: &ServerServices, account: &Account) -> AccountInfo {
    let stats = account.subscription_stats();
    let definition = account.definition();
    let trust = account.trust().unwrap_or_default();
    let claims = decode_account(&trust.token).ok();
    let now = SystemTime::now().duration_since(SystemTime::UNIX_EPOCH).unwrap_or_default();
    let now = i64::try_from(now.as_secs()).unwrap_or(i64::MAX);
    let issues = claims.as_ref().map(|claims| claims.validate(now)).unwrap_or_default();

    let mut exports = exports(&definition);
    let mut imports = imports(account);
    if let Some(system) = server.core().system_account()
        && running(server).is_some()
    {
        // Show the Go server's JetStream API import and export, although in this server each
        // account subscribes to the API itself.
        if server.core().is_system_account(account) {
            exports.push(ExportInfo {
                response_type: "Singleton",
                ..ExportInfo::new(API, "service", &ExportAuth::default())
            });
        } else {
            let api = ImportInfo::of_service(API.to_owned(), &system.name, API.to_owned());
            imports.push(ImportInfo { share: true, ..api });
        }
    }

    AccountInfo {
        account_name: account.name.clone(),
        update_time: Time::utc(account.updated()),
        is_system: server.core().is_system_account(account),
        expired: account.is_expired(),
        complete: account.is_complete(),
        jetstream_enabled: crate::jetstream::is_enabled_for(server, &account.name),
        leafnode_connections: account.leafnodes.load(Ordering::Relaxed),
        client_connections: account.client_count(),
        subscriptions: stats.num_subscriptions,
        mappings: mappings(account),
        exports,
        imports,
        token: ShownToken {
            jwt: trust.token.clone(),
            issuer_key: trust.issuer.clone(),
            name_tag: account.name_tag(),
            tags: trust.tags.clone(),
        },
        decoded_jwt: claims,
        validation_result_jwt: issues.iter().map(Finding::from).collect(),
        revoked_user: revocations(&trust.revocations),
        sublist_stats: stats,
        responses: responses(account),
    }
}
