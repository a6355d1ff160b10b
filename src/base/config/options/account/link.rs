//! Matches imports with exports.
//!
//! A running server repeats this resolution with its own data structures. The configuration loader
//! resolves imports in order to reject imports without a matching export, unauthorized imports, and
//! cycles.

use super::cycle::{self, NumberedAccount};
use super::subject_index::SubjectIndex;
use super::{AccountOptions, ServiceExport, ServiceImport, StreamImport};
use crate::config::options::Options;
use crate::config::text::quote;
use ::sublist::subject::{
    is_subset_match, is_valid_publish_subject, is_valid_subject, subject_has_wildcard,
    subjects_collide,
};
use ::sublist::transform::{
    SubjectTransform, TransformError, transform_tokenize, transform_untokenize,
};
use std::collections::HashMap;

const INVALID_SUBJECT: &str = "sublist: invalid subject";

/// An import that passed the checks.
struct LinkedImport {
    /// The exporting account.
    account: usize,
    /// The importer's subject for a service; the exporter's subject for a stream.
    from: String,
    /// The exporter's subject for a service; the importer's subject for a stream.
    to: String,
}

impl LinkedImport {
    /// If `to` overlaps `subject`, returns the exporter and the subject to follow there: `narrowed`
    /// if that is a subset of `subject`, else `subject` itself.
    fn behind(
        &self,
        subject: &[u8],
        to: &str,
        narrowed: &str,
    ) -> Option<(NumberedAccount<usize>, Vec<u8>)> {
        let narrowed = narrowed.as_bytes();
        if !subjects_collide(subject, to.as_bytes()) {
            return None;
        }
        let next = if is_subset_match(narrowed, subject) { narrowed } else { subject };
        Some(((self.account, self.account), next.to_vec()))
    }
}

/// The imports of an account that passed the checks.
#[derive(Default)]
struct LinkedImports {
    links: Vec<LinkedImport>,
    /// Indexes into `links`, by the subject `to`.
    by_subject: SubjectIndex,
    /// Indexes into `links`, by exporting account and the subject `from`, which must be unique.
    known: HashMap<(usize, String), usize>,
}

impl LinkedImports {
    fn find(&self, exporter: usize, from: &str) -> Option<&LinkedImport> {
        self.links.get(*self.known.get(&(exporter, from.to_owned()))?)
    }

    fn push(&mut self, link: LinkedImport) {
        self.known.entry((link.account, link.from.clone())).or_insert(self.links.len());
        self.by_subject.push(link.to.as_bytes());
        self.links.push(link);
    }

    fn colliding(&self, subject: &[u8]) -> impl Iterator<Item = &LinkedImport> {
        let indexes = self.by_subject.colliding(subject).into_iter();
        indexes.filter_map(|index| self.links.get(index))
    }
}

/// The exports of an account, indexed by subject.
struct Exports {
    streams: SubjectIndex,
    services: SubjectIndex,
}

impl Exports {
    fn of(account: &AccountOptions) -> Exports {
        Exports {
            streams: account.stream_exports.iter().map(|export| &export.subject).collect(),
            services: account.service_exports.iter().map(|export| &export.subject).collect(),
        }
    }
}

struct Linker<'o> {
    accounts: &'o [AccountOptions],
    /// If several accounts have the same name, the last one is used.
    by_name: HashMap<&'o str, usize>,
    exports: Vec<Exports>,
    streams: Vec<LinkedImports>,
    services: Vec<LinkedImports>,
}

/// Checks exports and imports of the accounts from `first` on. Returns the errors.
pub(super) fn check(options: &Options, first: usize) -> Vec<String> {
    let accounts = options.accounts.as_slice();
    let by_name = accounts.iter().enumerate().map(|(i, a)| (a.name.as_str(), i)).collect();
    let empty = || accounts.iter().map(|_| LinkedImports::default()).collect();
    let exports = accounts.iter().map(Exports::of).collect();
    let mut linker = Linker { accounts, by_name, exports, streams: empty(), services: empty() };
    let mut errors = Vec::new();
    let own = || accounts.iter().enumerate().skip(first);

    for (_, account) in own() {
        for export in &account.stream_exports {
            linker.check_accounts(&mut errors, "stream", export.accounts.as_deref());
            let subject = &export.subject;
            if let Err(error) = check_token_position(subject, export.account_token_position) {
                errors.push(format!("Error adding stream export {}: {error}", quote(subject)));
            }
        }
    }
    for (_, account) in own() {
        for export in &account.service_exports {
            linker.check_accounts(&mut errors, "service", export.accounts.as_deref());
            if let Err(error) = check_service_export(options, account, export) {
                errors.push(error);
            }
        }
    }

    for (index, account) in own() {
        for import in &account.stream_imports {
            if let Err(reason) = linker.stream_import(index, import) {
                errors.push(import_error("stream", &import.account, &import.subject, reason));
            }
        }
    }
    for (index, account) in own() {
        for import in &account.service_imports {
            if let Err(reason) = linker.service_import(index, import) {
                errors.push(import_error("service", &import.account, &import.subject, reason));
            }
        }
    }

    errors
}

/// The reason why an import is refused.
enum ImportError {
    /// The exporting account is not defined.
    UnknownAccount,
    /// Any other reason, as text for the operator.
    Invalid(String),
}

/// The error text for a refused import of `subject` from `account`.
fn import_error(kind: &str, account: &str, subject: &str, reason: ImportError) -> String {
    match reason {
        ImportError::UnknownAccount => {
            format!("{} account not defined for {kind} import", quote(account))
        }
        ImportError::Invalid(reason) => {
            format!("Error adding {kind} import {}: {reason}", quote(subject))
        }
    }
}

/// Checks that the token at the account token position is a wildcard.
fn check_token_position(subject: &str, position: u64) -> Result<(), &'static str> {
    if position == 0 {
        return Ok(());
    }
    let index = usize::try_from(position - 1).unwrap_or(usize::MAX);
    match subject.split('.').nth(index) {
        Some("*") => Ok(()),
        _ => Err(INVALID_SUBJECT),
    }
}

/// Checks that a message can be mapped from one subject to the other and back, as imports require.
/// Unnumbered wildcards in `to` correspond to the wildcards in `from`, in order.
fn check_reversible(from: &str, to: &str) -> Result<(), TransformError> {
    let numbered = transform_tokenize(to.as_bytes());
    SubjectTransform::new_strict(from.as_bytes(), &numbered).map(|_| ())
}

/// Returns the subject with its wildcard references replaced by wildcards.
fn with_wildcards(subject: &str) -> String {
    let (subject, _) = transform_untokenize(subject.as_bytes());
    String::from_utf8_lossy(&subject).into_owned()
}

fn check_service_export(
    options: &Options,
    account: &AccountOptions,
    export: &ServiceExport,
) -> Result<(), String> {
    let subject = quote(&export.subject);
    check_token_position(&export.subject, export.account_token_position)
        .map_err(|error| format!("Error adding service export {subject}: {error}"))?;

    let Some(latency) = &export.latency else { return Ok(()) };
    if options.no_system_account {
        return Err(format!(
            "Error adding service latency sampling for {subject}: system account not setup"
        ));
    }

    let results = latency.subject.as_str();
    let exported = |results: &str| {
        let known = account.service_exports.iter();
        let mut known = known.take_while(|other| !std::ptr::eq(*other, export)).chain([export]);
        known.any(|other| {
            other.subject == results
                || is_subset_match(results.as_bytes(), other.subject.as_bytes())
        })
    };

    // Latency results must not be published to the measured service itself.
    let error = if !is_valid_publish_subject(results.as_bytes()) || exported(results) {
        "invalid publish subject"
    } else if export.response_type != super::ResponseType::Singleton {
        "bad service response type"
    } else {
        return Ok(());
    };
    let results = quote(results);
    Err(format!(
        "Error adding service latency sampling for {subject} on subject {results}: {error}"
    ))
}

impl Linker<'_> {
    fn check_accounts(&self, errors: &mut Vec<String>, kind: &str, names: Option<&[String]>) {
        for name in names.unwrap_or_default() {
            if !self.by_name.contains_key(name.as_str()) {
                errors.push(format!("{} account not defined for {kind} export", quote(name)));
            }
        }
    }

    fn name(&self, account: usize) -> &str {
        self.accounts.get(account).map_or("", |account| account.name.as_str())
    }

    /// Returns whether the export that covers the subject allows the importer. `terms` returns the
    /// accounts and the token position of the export at an index of `exports`.
    fn may_import<'e>(
        &self,
        importer: usize,
        subject: &str,
        exports: &SubjectIndex,
        terms: impl Fn(usize) -> Option<(&'e Option<Vec<String>>, u64)>,
    ) -> bool {
        let exact = exports.exact(subject.as_bytes());
        let export = exact.or_else(|| exports.covering(subject.as_bytes()));
        let Some((accounts, position)) = export.and_then(terms) else { return false };

        let name = self.name(importer);
        if position > 0 {
            // The import must have the importer's name at the token position. An import that equals
            // the exported subject has a wildcard there instead, and is refused.
            let index = usize::try_from(position - 1).unwrap_or(usize::MAX);
            return exact.is_none() && subject.split('.').nth(index) == Some(name);
        }

        let is_known = |name: &&String| self.by_name.contains_key(name.as_str());
        let known: Vec<_> = accounts.iter().flatten().filter(is_known).collect();
        known.is_empty() || known.iter().any(|known| *known == name)
    }

    fn may_import_stream(&self, importer: usize, exporter: usize, subject: &str) -> bool {
        let Some(exports) = self.exports.get(exporter) else { return false };
        is_valid_subject(subject.as_bytes())
            && self.may_import(importer, subject, &exports.streams, |index| {
                let export = self.accounts.get(exporter)?.stream_exports.get(index)?;
                Some((&export.accounts, export.account_token_position))
            })
    }

    fn may_import_service(&self, importer: usize, exporter: usize, subject: &str) -> bool {
        let Some(exports) = self.exports.get(exporter) else { return false };
        self.may_import(importer, subject, &exports.services, |index| {
            let export = self.accounts.get(exporter)?.service_exports.get(index)?;
            Some((&export.accounts, export.account_token_position))
        })
    }

    /// Checks a stream import, and records it for the checks of later imports.
    fn stream_import(&mut self, importer: usize, import: &StreamImport) -> Result<(), ImportError> {
        let exporter =
            *self.by_name.get(import.account.as_str()).ok_or(ImportError::UnknownAccount)?;
        let from = import.subject.as_str();
        if !self.may_import_stream(importer, exporter, from) {
            return Err(ImportError::Invalid("stream import not authorized".to_owned()));
        }

        let to = if import.prefix.is_empty() {
            if import.to.is_empty() { from.to_owned() } else { import.to.clone() }
        } else {
            if subject_has_wildcard(import.prefix.as_bytes()) {
                let text = "stream import prefix can not contain wildcard tokens";
                return Err(ImportError::Invalid(text.to_owned()));
            }
            format!("{}.{from}", import.prefix.strip_suffix('.').unwrap_or(&import.prefix))
        };

        for subject in [to.as_str(), from] {
            let behind = |account: &usize, to: &[u8]| self.streams_behind(*account, to);
            cycle::check(importer, (exporter, exporter), subject.as_bytes(), behind)
                .map_err(|error| ImportError::Invalid(error.to_string()))?;
        }

        let mut here = to.clone();
        if subject_has_wildcard(from.as_bytes()) && to != from {
            check_reversible(from, &to).map_err(|error| {
                let (from, to) = (quote(from), quote(&to));
                ImportError::Invalid(format!(
                    "failed to create mapping transform for stream import subject from {from} to \
                     {to}: {error}"
                ))
            })?;
            here = with_wildcards(&to);
        }

        let Some(linked) = self.streams.get_mut(importer) else { return Ok(()) };
        if linked.find(exporter, from).is_some() {
            return Err(ImportError::Invalid("stream import already exists".to_owned()));
        }
        linked.push(LinkedImport { account: exporter, from: from.to_owned(), to: here });
        Ok(())
    }

    /// Returns the stream imports that deliver the subject to an account.
    fn streams_behind(&self, account: usize, to: &[u8]) -> Vec<(NumberedAccount<usize>, Vec<u8>)> {
        let exports = self.exports.get(account);
        if exports.is_none_or(|exports| exports.streams.covering(to).is_none()) {
            return Vec::new();
        }
        let linked = self.streams.get(account).into_iter().flat_map(|links| links.colliding(to));
        linked.filter_map(|linked| linked.behind(to, &linked.to, &linked.to)).collect()
    }

    /// Checks a service import, and records it for the checks of later imports.
    fn service_import(
        &mut self,
        importer: usize,
        import: &ServiceImport,
    ) -> Result<(), ImportError> {
        let exporter =
            *self.by_name.get(import.account.as_str()).ok_or(ImportError::UnknownAccount)?;
        let mut from = import.to.clone();
        let mut to = import.subject.clone();
        if !is_valid_subject(from.as_bytes()) || !is_valid_subject(to.as_bytes()) {
            return Err(ImportError::Invalid(INVALID_SUBJECT.to_owned()));
        }
        if !self.may_import_service(importer, exporter, &to) {
            return Err(ImportError::Invalid("service import not authorized".to_owned()));
        }

        let searched =
            if subject_has_wildcard(to.as_bytes()) { with_wildcards(&from) } else { from.clone() };
        let behind = |account: &usize, from: &[u8]| self.services_behind(*account, from);
        cycle::check(importer, (exporter, exporter), searched.as_bytes(), behind)
            .map_err(|error| ImportError::Invalid(error.to_string()))?;

        let name = self.name(exporter).to_owned();
        let linked = self.services.get(importer);
        if let Some(duplicate) = linked.and_then(|linked| linked.find(exporter, &from)) {
            let (from, to) = (quote(&from), quote(&duplicate.to));
            return Err(ImportError::Invalid(format!(
                "duplicate service import subject {from}, previously used in import for account \
                 {}, subject {to}",
                quote(&name)
            )));
        }

        if subject_has_wildcard(to.as_bytes()) && to != from {
            to = with_wildcards(&to);
            check_reversible(&to, &from).map_err(|error| {
                let (from, to) = (quote(&from), quote(&to));
                ImportError::Invalid(format!(
                    "failed to create mapping transform for service import subject from {from} to \
                     {to}: {error}"
                ))
            })?;
            from = with_wildcards(&from);
        }

        if let Some(linked) = self.services.get_mut(importer) {
            linked.push(LinkedImport { account: exporter, from, to });
        }
        Ok(())
    }

    /// Returns the service imports that forward the subject from an account.
    fn services_behind(
        &self,
        account: usize,
        from: &[u8],
    ) -> Vec<(NumberedAccount<usize>, Vec<u8>)> {
        let linked = self.services.get(account).into_iter().flat_map(|l| l.colliding(from));
        linked.filter_map(|linked| linked.behind(from, &linked.to, &linked.from)).collect()
    }
}
