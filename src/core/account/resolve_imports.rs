//! Resolves the imports of accounts against the exports of other accounts.
//!
//! [`link`] rebuilds the imports of one account from its definition. Unchanged imports are kept, so
//! that connections unaffected by a change lose no messages. An import that cannot be resolved, or
//! has become invalid, is left out and reported.
//!
//! Only one thread at a time resolves imports; see `Accounts::changing`.

use super::Account;
use super::import_export::{ExportAuth, RequestedImport};
use super::imports::{ServiceImport, StreamImport};
use crate::subscription::{Destination, Subscription};
use ::sublist::subject::{
    is_subset_match, is_valid_subject, subject_has_wildcard, subjects_collide,
};
use ::sublist::transform::transform_untokenize;
use nats_base::config::options::account as wanted;
use nats_base::config::options::account::cycle::{self, NumberedAccount};
use nats_base::config::options::account::subject_index::SubjectIndex;
use parser::compat::quote::{quote, quote_bytes};
use std::cell::RefCell;
use std::collections::{HashMap, HashSet};
use std::rc::Rc;
use std::sync::Arc;
use std::sync::atomic::Ordering;

/// Whether an import or export is about streams or services.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum ShareKind {
    /// Streams.
    Stream,
    /// Services.
    Service,
}

impl ShareKind {
    /// The name used in messages.
    #[must_use]
    pub fn name(self) -> &'static str {
        match self {
            ShareKind::Stream => "stream",
            ShareKind::Service => "service",
        }
    }
}

/// An import that could not be resolved.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct UnlinkedImport {
    /// The importing account.
    pub importer: String,
    /// The exporting account.
    pub exporter: String,
    /// Stream or service.
    pub kind: ShareKind,
    /// The subject in the exporting account.
    pub subject: String,
    /// The reason why the import failed.
    pub reason: String,
    /// The exporting account is not known.
    pub missing: bool,
}

/// An import that needs an activation.
pub struct ActivationRequest<'a> {
    /// The account that exports.
    pub exporter: &'a Account,
    /// The terms of the export.
    pub terms: &'a ExportAuth,
    /// The account that imports.
    pub importer: &'a str,
    /// The activation, a JWT; or empty.
    pub token: &'a str,
    /// Stream or service.
    pub kind: ShareKind,
    /// The subject in the exporting account.
    pub subject: &'a str,
}

/// Validates the activation tokens of imports.
pub trait Activations {
    /// Whether the import has a valid activation.
    fn accept(&self, import: &ActivationRequest<'_>) -> bool;
}

/// Accepts no activations, because activations exist only in operator mode.
pub(crate) struct NoActivations;

impl Activations for NoActivations {
    fn accept(&self, _: &ActivationRequest<'_>) -> bool {
        false
    }
}

/// The result of linking one account.
#[derive(Default)]
pub(crate) struct LinkOutcome {
    /// The imports that could not be resolved.
    pub unlinked: Vec<UnlinkedImport>,
    /// The account's stream imports changed, so shadow subscriptions must be renewed.
    pub streams_changed: bool,
}

/// Subject indexes of each account's imports, for cycle checks. Built on demand and reused while
/// several accounts are linked.
#[derive(Default)]
pub(super) struct Paths {
    streams: RefCell<HashMap<u32, Rc<SubjectIndex>>>,
    services: RefCell<HashMap<u32, Rc<SubjectIndex>>>,
}

impl Paths {
    fn of<S: AsRef<[u8]>>(
        known: &RefCell<HashMap<u32, Rc<SubjectIndex>>>,
        account: &Account,
        subjects: impl Iterator<Item = S>,
    ) -> Rc<SubjectIndex> {
        let mut known = known.borrow_mut();
        known.entry(account.id).or_insert_with(|| Rc::new(subjects.collect())).clone()
    }

    /// Drops the indexes of an account whose imports have changed.
    fn forget(&self, account: &Account) {
        self.streams.borrow_mut().remove(&account.id);
        self.services.borrow_mut().remove(&account.id);
    }
}

/// The imports resolved so far for the account that is being linked.
struct ResolvedImports<T> {
    imports: Vec<Arc<T>>,
    /// The imports, indexed by their `to` subject.
    by_subject: SubjectIndex,
    /// The imports, indexed by exporter and subject, for detecting duplicates.
    known: HashMap<(u32, Vec<u8>), usize>,
}

impl<T> ResolvedImports<T> {
    fn new() -> ResolvedImports<T> {
        ResolvedImports {
            imports: Vec::new(),
            by_subject: SubjectIndex::default(),
            known: HashMap::new(),
        }
    }

    fn find(&self, exporter: &Account, subject: &[u8]) -> Option<&Arc<T>> {
        self.imports.get(*self.known.get(&(exporter.id, subject.to_vec()))?)
    }

    fn push(&mut self, import: Arc<T>, exporter: &Account, subject: &[u8], to_subject: &[u8]) {
        self.known.entry((exporter.id, subject.to_vec())).or_insert(self.imports.len());
        self.by_subject.push(to_subject);
        self.imports.push(import);
    }
}

/// Resolves the imports of an account. `find` looks up accounts by name.
pub(super) fn link(
    account: &Arc<Account>,
    find: &dyn Fn(&str) -> Option<Arc<Account>>,
    activations: &dyn Activations,
    paths: &Paths,
) -> LinkOutcome {
    let definition = account.definition();
    let mut linked = LinkOutcome::default();
    let before = account.stream_imports();
    let of_before = before.iter().map(|import| ((import.exporter.id, &*import.from), import));
    let known: HashMap<(u32, &[u8]), &Arc<StreamImport>> = of_before.collect();

    let mut made: ResolvedImports<StreamImport> = ResolvedImports::new();
    for import in &definition.stream_imports {
        let wanted = &import.import;
        let failed =
            |why| unlinked(account, ShareKind::Stream, &wanted.account, &wanted.subject, why);
        let Some(exporter) = find(&wanted.account) else {
            linked.unlinked.push(failed(None));
            continue;
        };
        let there = wanted.subject.as_bytes();
        let known = known.get(&(exporter.id, there)).copied();
        match resolve_stream(account, &exporter, import, known, &made, activations, paths) {
            Ok(import) => {
                let to_subject = import.to.clone();
                made.push(import, &exporter, there, &to_subject);
            }
            Err(reason) => linked.unlinked.push(failed(Some(reason))),
        }
    }

    let streams = made.imports;
    linked.streams_changed = !before.iter().map(Arc::as_ptr).eq(streams.iter().map(Arc::as_ptr));
    if linked.streams_changed {
        account.set_stream_imports(streams);
    }

    link_services(account, find, activations, paths, &mut linked);
    account.has_unlinked_imports.store(!linked.unlinked.is_empty(), Ordering::Relaxed);
    paths.forget(account);
    linked
}

/// Describes a failed import. If no reason is given, the exporting account is missing.
fn unlinked(
    account: &Account,
    kind: ShareKind,
    exporter: &str,
    subject: &str,
    reason: Option<String>,
) -> UnlinkedImport {
    UnlinkedImport {
        importer: account.name.clone(),
        exporter: exporter.to_owned(),
        kind,
        subject: subject.to_owned(),
        missing: reason.is_none(),
        reason: reason.unwrap_or_else(|| "account missing".to_owned()),
    }
}

fn resolve_stream(
    importer: &Arc<Account>,
    exporter: &Arc<Account>,
    import: &RequestedImport<wanted::StreamImport>,
    before: Option<&Arc<StreamImport>>,
    made: &ResolvedImports<StreamImport>,
    activations: &dyn Activations,
    paths: &Paths,
) -> Result<Arc<StreamImport>, String> {
    let wanted = &import.import;
    let there = wanted.subject.as_str();
    if !import.automatic {
        let allowed = is_valid_subject(there.as_bytes())
            && exporter.definition().stream_export(there).is_some_and(|(export, exact)| {
                let activated = ActivationRequest {
                    exporter,
                    terms: &export.terms,
                    importer: &importer.name,
                    token: &import.token,
                    kind: ShareKind::Stream,
                    subject: there,
                };
                let activated = || activations.accept(&activated);
                export.terms.admit(&importer.name, there, exact, activated)
            });
        if !allowed {
            return Err("stream import not authorized".to_owned());
        }
    }

    let here = StreamImport::local_subject(wanted)?;
    for subject in [here.as_bytes(), there.as_bytes()] {
        let next_hop = |account: &Arc<Account>, to: &[u8]| {
            next_stream_hops(importer, made, account, to, paths)
        };
        cycle::check(importer.id as usize, numbered(exporter), subject, next_hop)
            .map_err(|error| error.to_string())?;
    }

    if made.find(exporter, there.as_bytes()).is_some() {
        return Err("stream import already exists".to_owned());
    }
    let same = |m: &&Arc<StreamImport>| m.wanted == *wanted && Arc::ptr_eq(&m.exporter, exporter);
    if let Some(same) = before.filter(same) {
        return Ok(same.clone());
    }
    Ok(Arc::new(StreamImport::new(exporter, wanted)?))
}

/// Returns the next hops of the cycle check: the stream imports that deliver `to` into `account`.
/// `made` holds the imports of `importer` that have been resolved but not installed yet.
fn next_stream_hops(
    importer: &Account,
    made: &ResolvedImports<StreamImport>,
    account: &Account,
    to: &[u8],
    paths: &Paths,
) -> Vec<NextHop> {
    if account.definition().exported_streams().covering(to).is_none() {
        return Vec::new();
    }
    let next_hop = |i: &Arc<StreamImport>| next_hop(&i.exporter, to, &i.to, &i.to);
    if account.id == importer.id {
        return found(&made.imports, &made.by_subject, to, next_hop);
    }
    let live = account.stream_imports();
    let index = Paths::of(&paths.streams, account, live.iter().map(|import| &import.to));
    found(&live, &index, to, next_hop)
}

/// Applies `next_hop` to the imports whose subjects collide with `subject`.
fn found<T>(
    imports: &[Arc<T>],
    index: &SubjectIndex,
    subject: &[u8],
    next_hop: impl Fn(&Arc<T>) -> Option<NextHop>,
) -> Vec<NextHop> {
    let places = index.colliding(subject).into_iter();
    places.filter_map(|place| next_hop(imports.get(place)?)).collect()
}

/// A hop of the cycle check: an exporting account, and the subject to follow there.
type NextHop = (NumberedAccount<Arc<Account>>, Vec<u8>);

fn numbered(account: &Arc<Account>) -> NumberedAccount<Arc<Account>> {
    (account.id as usize, account.clone())
}

/// Returns the next hop of the cycle check, which leads to `exporter`, if the import's subject `to`
/// overlaps `subject`. The check continues with `narrowed` if that is a subset of `subject`, and
/// otherwise with `subject`.
fn next_hop(
    exporter: &Arc<Account>,
    subject: &[u8],
    to: &[u8],
    narrowed: &[u8],
) -> Option<NextHop> {
    subjects_collide(subject, to).then(|| {
        let next = if is_subset_match(narrowed, subject) { narrowed } else { subject };
        (numbered(exporter), next.to_vec())
    })
}

fn link_services(
    account: &Arc<Account>,
    find: &dyn Fn(&str) -> Option<Arc<Account>>,
    activations: &dyn Activations,
    paths: &Paths,
    linked: &mut LinkOutcome,
) {
    let definition = account.definition();
    let before = account.service_imports();
    let mut kept = vec![false; before.len()];
    let mut known: HashMap<(u32, &str), Vec<usize>> = HashMap::new();
    for (place, import) in before.iter().enumerate() {
        if let Some(import) = service_of(import) {
            known.entry((import.exporter.id, &import.wanted.to)).or_default().push(place);
        }
    }

    let mut services: ResolvedImports<Subscription> = ResolvedImports::new();
    for import in &definition.service_imports {
        let wanted = &import.import;
        let failed =
            |why| unlinked(account, ShareKind::Service, &wanted.account, &wanted.subject, why);
        let Some(exporter) = find(&wanted.account) else {
            linked.unlinked.push(failed(None));
            continue;
        };

        let export = check_service(account, &exporter, import, &services, activations, paths);
        let made = export.and_then(|export| {
            let same = |old: &Arc<Subscription>| match &old.to {
                Destination::Service(s) => {
                    s.wanted == *wanted
                        && Arc::ptr_eq(&s.exporter, &exporter)
                        && Arc::ptr_eq(&s.export, &export)
                }
                _ => false,
            };
            let alike = known.get(&(exporter.id, wanted.to.as_str())).into_iter().flatten();
            if let Some(at) = alike.copied().find(|place| before.get(*place).is_some_and(same))
                && let Some((kept, old)) = kept.get_mut(at).zip(before.get(at))
                && !std::mem::replace(kept, true)
            {
                return Ok(old.clone());
            }

            let import = ServiceImport::new(account, &exporter, export, wanted, import.automatic)?;
            let subject = import.from.clone();
            let to = Destination::Service(Arc::new(import));
            let subscription = Arc::new(account.own_subscription(&subject, to));
            account.subscribe(&subscription).map_err(|_| "invalid subject".to_owned())?;
            Ok(subscription)
        });
        match made {
            Ok(subscription) => {
                if let Some(import) = service_of(&subscription).cloned() {
                    services.push(subscription, &exporter, &import.from, &import.to);
                }
            }
            Err(reason) => linked.unlinked.push(failed(Some(reason))),
        }
    }

    account.set_service_imports(services.imports);
    for (old, kept) in before.iter().zip(kept) {
        if !kept {
            old.close();
            // The subscription was inserted when it was created, and nothing else removes it.
            account.unsubscribe(old);
        }
    }
    end_withdrawn_responses(account, &before);
}

/// Ends the multi-part responses of the imports that `account` has lost.
fn end_withdrawn_responses(account: &Account, before: &[Arc<Subscription>]) {
    let current = account.service_imports();
    let remaining: HashSet<(u32, &[u8])> =
        current.iter().filter_map(service_of).map(|it| (it.exporter.id, &*it.to)).collect();

    let mut visited = HashSet::new();
    for old in before.iter().filter_map(service_of) {
        if !old.automatic
            && !remaining.contains(&(old.exporter.id, &*old.to))
            && visited.insert(old.exporter.id)
            && let Some(responses) = old.exporter.existing_responses()
        {
            responses.end_multi_part(account, |to| remaining.contains(&(old.exporter.id, to)));
        }
    }
}

/// Checks a service import and returns the export that allows it.
fn check_service(
    importer: &Arc<Account>,
    exporter: &Arc<Account>,
    import: &RequestedImport<wanted::ServiceImport>,
    made: &ResolvedImports<Subscription>,
    activations: &dyn Activations,
    paths: &Paths,
) -> Result<Arc<super::import_export::ServiceExport>, String> {
    let wanted = &import.import;
    let (here, there) = (wanted.to.as_bytes(), wanted.subject.as_bytes());
    if !is_valid_subject(here) || !is_valid_subject(there) {
        return Err("invalid subject".to_owned());
    }

    let definition = exporter.definition();
    let found = definition.service_export(&wanted.subject);
    let allowed = found.filter(|(export, exact)| {
        let activated = ActivationRequest {
            exporter,
            terms: &export.terms,
            importer: &importer.name,
            token: &import.token,
            kind: ShareKind::Service,
            subject: &wanted.subject,
        };
        let activated = || activations.accept(&activated);
        import.automatic || export.terms.admit(&importer.name, &wanted.subject, *exact, activated)
    });
    let Some((export, _)) = allowed else {
        return Err("service import not authorized".to_owned());
    };

    let searched =
        if subject_has_wildcard(there) { transform_untokenize(here).0 } else { here.to_vec() };
    let next_hop = |account: &Arc<Account>, from: &[u8]| {
        next_service_hops(importer, made, account, from, paths)
    };
    cycle::check(importer.id as usize, numbered(exporter), &searched, next_hop)
        .map_err(|error| error.to_string())?;

    if let Some(duplicate) = made.find(exporter, here).and_then(service_of) {
        return Err(format!(
            "duplicate service import subject {}, previously used in import for account {}, \
             subject {}",
            quote_bytes(here),
            quote(&exporter.name),
            quote_bytes(&duplicate.to)
        ));
    }
    Ok(export.clone())
}

fn service_of(subscription: &Arc<Subscription>) -> Option<&Arc<ServiceImport>> {
    match &subscription.to {
        Destination::Service(import) => Some(import),
        _ => None,
    }
}

/// Returns the next hops of the cycle check: the service imports that forward `from` out of
/// `account`. `made` holds the imports of `importer` that are not installed yet.
fn next_service_hops(
    importer: &Account,
    made: &ResolvedImports<Subscription>,
    account: &Account,
    from: &[u8],
    paths: &Paths,
) -> Vec<NextHop> {
    let next_hop = |import: &Arc<Subscription>| {
        let import = service_of(import)?;
        next_hop(&import.exporter, from, &import.to, &import.from)
    };
    if account.id == importer.id {
        return found(&made.imports, &made.by_subject, from, next_hop);
    }
    let live = account.service_imports();
    let subjects = live.iter().map(|import| service_of(import).map_or(&[][..], |i| &i.to));
    let index = Paths::of(&paths.services, account, subjects);
    found(&live, &index, from, next_hop)
}

#[cfg(test)]
mod tests;
