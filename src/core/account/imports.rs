//! Services and streams imported from other accounts.
//!
//! A *stream import* has no subscription of its own: every subscription in the importing account
//! that could match it gets a shadow in the exporting account, see
//! [`StreamImport::shadow_subject`]. A *service import* is a subscription in the importing account
//! whose messages are forwarded to the exporting account. The module [`super::resolve_imports`]
//! decides which imports an account has.

use super::Account;
use super::import_export::ServiceExport;
use crate::shares::ShareName;
use crate::subscription::{Destination, Shadow, Subscription};
use ::sublist::Subscription as _;
use ::sublist::subject::{is_subset_match, is_valid_subject, subject_has_wildcard};
use ::sublist::transform::{SubjectTransform, transform_tokenize, transform_untokenize};
use ahash::RandomState;
use jetstream_api::reserved::is_command;
use nats_base::config::options::account::{
    ServiceImport as WantedService, StreamImport as WantedStream,
};
use parser::compat::quote::quote_bytes;
use std::collections::{HashMap, HashSet};
use std::sync::{Arc, Weak};

/// A service of another account, implemented as a subscription in the importing account.
pub struct ServiceImport {
    /// The name of the importing account.
    pub importer_name: String,
    /// The importing account, which owns the subscription for this import.
    importer: Weak<Account>,
    /// The account that exports the service.
    pub exporter: Arc<Account>,
    /// The export that allows this import.
    pub export: Arc<ServiceExport>,
    /// The import as configured.
    pub wanted: WantedService,
    /// The subject in the importing account, possibly with wildcards.
    pub from: Vec<u8>,
    /// The subject in the exporting account, possibly with wildcards.
    pub to: Arc<[u8]>,
    target: SubjectRewrite,
    /// The service receives full details of the requesting connection.
    pub share: bool,
    /// The server added this import, which leads to a service of the system account.
    pub automatic: bool,
}

/// How an import maps a message's subject into the other account.
enum SubjectRewrite {
    /// The subject is unchanged.
    Same,
    /// Every message gets this subject.
    Fixed(Vec<u8>),
    Transformed(SubjectTransform),
}

impl SubjectRewrite {
    fn of(&self, subject: &[u8]) -> Vec<u8> {
        match self {
            SubjectRewrite::Same => subject.to_vec(),
            SubjectRewrite::Fixed(to) => to.clone(),
            // Transforms of imports have no random parts.
            SubjectRewrite::Transformed(transform) => transform.transform(subject, || 0),
        }
    }
}

fn no_transform(kind: &str, from: &[u8], to: &[u8], reason: &str) -> String {
    let (from, to) = (quote_bytes(from), quote_bytes(to));
    format!(
        "failed to create mapping transform for {kind} import subject from {from} to {to}: {reason}"
    )
}

impl ServiceImport {
    /// Creates an import that `export` allows.
    ///
    /// # Errors
    /// A subject is invalid, or no transform can map one subject to the other.
    pub(super) fn new(
        importer: &Arc<Account>,
        exporter: &Arc<Account>,
        export: Arc<ServiceExport>,
        wanted: &WantedService,
        automatic: bool,
    ) -> Result<ServiceImport, String> {
        let mut to = wanted.subject.as_bytes().to_vec();
        let mut from = wanted.to.as_bytes().to_vec();
        if !is_valid_subject(&from) || !is_valid_subject(&to) {
            return Err("invalid subject".to_owned());
        }

        let target = if !subject_has_wildcard(&to) {
            SubjectRewrite::Fixed(to.clone())
        } else if from == to {
            SubjectRewrite::Same
        } else {
            // Placeholders may appear on either side; build the transform from the side with
            // wildcards, then reverse it.
            to = transform_untokenize(&to).0;
            let transform = SubjectTransform::new_strict(&to, &transform_tokenize(&from))
                .map_err(|e| no_transform("service", &from, &to, &e.to_string()))?
                .and_then(|t| t.reverse())
                .ok_or_else(|| no_transform("service", &from, &to, "invalid subject"))?;
            from = transform_untokenize(&from).0;
            SubjectRewrite::Transformed(transform)
        };

        Ok(ServiceImport {
            importer_name: importer.name.clone(),
            importer: Arc::downgrade(importer),
            exporter: exporter.clone(),
            export,
            wanted: wanted.clone(),
            from,
            to: to.into(),
            target,
            share: wanted.share,
            automatic,
        })
    }

    /// The account that imports.
    pub fn importer(&self) -> Option<Arc<Account>> {
        self.importer.upgrade()
    }

    /// The subject that a request has in the exporting account.
    pub fn target(&self, subject: &[u8]) -> Vec<u8> {
        self.target.of(subject)
    }
}

/// A stream of another account.
pub struct StreamImport {
    /// The account that exports the stream.
    pub exporter: Arc<Account>,
    /// The import as configured.
    pub wanted: WantedStream,
    /// The subject in the exporting account.
    pub from: Vec<u8>,
    /// The subject in the importing account, possibly with wildcards.
    pub to: Vec<u8>,
    target: SubjectRewrite,
    /// Maps the importer's subjects to the exporter's, where they differ.
    reverse: Option<SubjectTransform>,
}

impl StreamImport {
    /// Creates an import that has already been authorized.
    ///
    /// # Errors
    /// The prefix has wildcards, or no transform maps one subject to the other.
    pub(super) fn new(
        exporter: &Arc<Account>,
        wanted: &WantedStream,
    ) -> Result<StreamImport, String> {
        let from = wanted.subject.as_bytes().to_vec();
        let here = StreamImport::local_subject(wanted)?.into_bytes();
        let (target, reverse, to) = if !subject_has_wildcard(&from) {
            (SubjectRewrite::Fixed(here.clone()), None, here)
        } else if here == from {
            (SubjectRewrite::Same, None, here)
        } else {
            let transform = SubjectTransform::new_strict(&from, &transform_tokenize(&here))
                .map_err(|e| no_transform("stream", &from, &here, &e.to_string()))?
                .ok_or_else(|| no_transform("stream", &from, &here, "invalid subject"))?;
            let reverse = transform.reverse();
            (SubjectRewrite::Transformed(transform), reverse, transform_untokenize(&here).0)
        };
        Ok(StreamImport {
            exporter: exporter.clone(),
            wanted: wanted.clone(),
            from,
            to,
            target,
            reverse,
        })
    }

    /// Returns the configured subject in the importing account.
    ///
    /// # Errors
    /// The prefix has wildcards.
    pub(super) fn local_subject(wanted: &WantedStream) -> Result<String, String> {
        let WantedStream { subject, prefix, to, .. } = wanted;
        if !prefix.is_empty() {
            if subject_has_wildcard(prefix.as_bytes()) {
                let text = "stream import prefix can not contain wildcard tokens";
                return Err(text.to_owned());
            }
            Ok(format!("{}.{subject}", prefix.strip_suffix('.').unwrap_or(prefix)))
        } else if to.is_empty() {
            Ok(subject.clone())
        } else {
            Ok(to.clone())
        }
    }

    /// Returns the subject that a message of the stream has in the importing account.
    pub(crate) fn delivered_subject(&self, subject: &[u8]) -> Vec<u8> {
        self.target.of(subject)
    }

    /// Returns whether a message on `subject` must be withheld from a subscription of the importer.
    ///
    /// An import of `>` or `$JS.>` also matches the commands that the exporter sends to its own
    /// JetStream. Clients and streams may observe those commands, but the importer's JetStream must
    /// not execute them. An import that names commands, such as `$JS.ACK.>`, is intended to carry
    /// the commands.
    pub(crate) fn withholds(&self, subject: &[u8], receiver: &Subscription) -> bool {
        let may_execute = match &receiver.to {
            Destination::Internal(endpoint) => !endpoint.stores(),
            // Assume that a leafnode would execute the command, because its server cannot tell that
            // the message was imported.
            Destination::Link(_) => true,
            Destination::Client(_) | Destination::Mqtt(_) => false,
            Destination::Shadow(_) | Destination::Service(_) | Destination::Responses(_) => true,
        };
        may_execute && is_command(subject) && !is_command(&self.to)
    }

    /// Returns the subject of the shadow subscription in the exporting account for a subscription
    /// to `subject`, or `None` if no message of the stream can match it.
    pub fn shadow_subject(&self, subject: &[u8]) -> Option<Vec<u8>> {
        if subject == self.to {
            return Some(self.from.clone());
        }
        if is_subset_match(subject, &self.to) {
            return Some(self.subject_there(subject));
        }
        if !subject_has_wildcard(subject) {
            return None;
        }
        if is_subset_match(&self.to, subject) {
            return Some(self.from.clone());
        }
        let overlap = overlap(subject, &self.to);
        is_subset_match(&overlap, &self.to).then(|| self.subject_there(&overlap))
    }

    fn subject_there(&self, subject: &[u8]) -> Vec<u8> {
        match (&self.target, &self.reverse) {
            (SubjectRewrite::Same, _) => subject.to_vec(),
            (SubjectRewrite::Transformed(_), Some(reverse)) => reverse.transform(subject, || 0),
            _ => self.from.clone(),
        }
    }
}

/// Creates the shadows of a subscription in `account` for its stream imports, each paired with the
/// exporting account to subscribe in.
pub fn shadows<'a>(
    account: &'a Arc<Account>,
    subscription: &'a Arc<Subscription>,
    imports: &'a [Arc<StreamImport>],
) -> impl Iterator<Item = (&'a Arc<Account>, Arc<Subscription>)> + 'a {
    imports.iter().filter_map(move |import| {
        let there = import.shadow_subject(subscription.subject())?;
        // Create no shadow for a queue member whose subject the import withholds. Other servers
        // would choose that member for direct gets, which it never receives.
        if subscription.queue().is_some() && import.withholds(subscription.subject(), subscription)
        {
            return None;
        }

        let shadow = Shadow {
            import: import.clone(),
            importer: account.clone(),
            parent: subscription.clone(),
        };
        let to = Destination::Shadow(Box::new(shadow));
        let share = subscription.queue().and_then(ShareName::parse);
        let renamed = share.map(|share| share.imported_by(&account.name));
        let (queue, sid) = (renamed.as_deref().or(subscription.queue()), subscription.sid());
        let shadow = Arc::new(Subscription::new(&there, queue, sid, to));
        Some((&import.exporter, shadow))
    })
}

/// The subscriptions of leafnodes and internal clients in an account, and their shadows in the
/// exporting accounts. Client connections manage their own shadows.
///
/// Sublists are locked while this struct's lock is held, because a subscription must not end while
/// its shadows are being created.
#[derive(Default)]
pub(super) struct ShadowedSubscriptions {
    subscriptions: Vec<Weak<Subscription>>,
    /// The shadows of each subscription that has any, by the subscription's address.
    shadows: HashMap<usize, Vec<Arc<Subscription>>, RandomState>,
}

impl ShadowedSubscriptions {
    /// Creates the shadows of a new subscription. The shadows are renewed when the account's
    /// imports change.
    pub(super) fn add(&mut self, account: &Arc<Account>, subscription: &Arc<Subscription>) {
        if self.subscriptions.len() == self.subscriptions.capacity() {
            // Drop ended subscriptions before growing the vector.
            self.subscriptions.retain(|known| known.strong_count() > 0);
            // Leave room for the vector to double; otherwise every new subscription could cause a
            // scan of all subscriptions.
            self.subscriptions.reserve(self.subscriptions.len());
        }
        self.subscriptions.push(Arc::downgrade(subscription));
        self.renew(account, subscription);
    }

    /// Updates all shadows to match the account's current stream imports.
    pub(super) fn renew_all(&mut self, account: &Arc<Account>) {
        let all: Vec<_> = self.subscriptions.iter().filter_map(Weak::upgrade).collect();
        for subscription in all {
            self.renew(account, &subscription);
        }
    }

    fn renew(&mut self, account: &Arc<Account>, subscription: &Arc<Subscription>) {
        let imports = account.stream_imports();
        if subscription.is_closed() {
            return;
        }

        let mut current = self.take(subscription);
        let of = |shadow: &Arc<Subscription>| match &shadow.to {
            Destination::Shadow(s) => Some(s.import.clone()),
            _ => None,
        };
        let wanted: HashSet<_, RandomState> = imports.iter().map(Arc::as_ptr).collect();
        let stays = |shadow: &mut Arc<Subscription>| {
            of(&*shadow).is_some_and(|own| wanted.contains(&Arc::as_ptr(&own)))
        };
        let gone: Vec<_> = current.extract_if(.., |shadow| !stays(shadow)).collect();
        remove_shadows(gone);

        let present: Vec<_> = current.iter().filter_map(of).collect();
        let present: HashSet<_, RandomState> = present.iter().map(Arc::as_ptr).collect();
        let is_new = |import: &&Arc<StreamImport>| !present.contains(&Arc::as_ptr(import));
        let new: Vec<_> = imports.iter().filter(is_new).cloned().collect();
        for (exporter, shadow) in shadows(account, subscription, &new) {
            // One exporter with a full sublist must not block the other imports.
            if exporter.subscribe(&shadow).is_ok() {
                current.push(shadow);
            }
        }

        if !current.is_empty() {
            self.shadows.insert(Arc::as_ptr(subscription) as usize, current);
        }
    }

    /// Propagates the weight of a leafnode's queue subscription to its shadows.
    pub(super) fn weight_changed(&self, subscription: &Arc<Subscription>) {
        let shadows = self.shadows.get(&(Arc::as_ptr(subscription) as usize));
        for shadow in shadows.into_iter().flatten() {
            if let Destination::Shadow(of) = &shadow.to {
                // Do not call `Account::weight_changed`, which takes this lock. A shadow has no
                // shadows of its own anyway.
                of.import.exporter.recount(shadow);
            }
        }
    }

    /// Removes and returns the shadows of a subscription.
    pub(super) fn take(&mut self, subscription: &Arc<Subscription>) -> Vec<Arc<Subscription>> {
        self.shadows.remove(&(Arc::as_ptr(subscription) as usize)).unwrap_or_default()
    }
}

/// Removes shadows from the accounts that they are in.
pub(crate) fn remove_shadows(shadows: impl IntoIterator<Item = Arc<Subscription>>) {
    for shadow in shadows {
        shadow.close();
        if let Destination::Shadow(s) = &shadow.to {
            // The shadow may have been removed already; removing it again is harmless.
            s.import.exporter.unsubscribe(&shadow);
        }
    }
}

/// Narrows the first wildcard subject token by token with the second subject, and returns the
/// resulting intersection.
fn overlap(subject: &[u8], other: &[u8]) -> Vec<u8> {
    let mut tokens: Vec<&[u8]> = ::sublist::subject::tokens(subject).collect();
    let others: Vec<&[u8]> = ::sublist::subject::tokens(other).collect();
    for (token, other) in tokens.iter_mut().zip(&others) {
        if *token == b"*" && *other != b">" {
            *token = other;
        }
    }
    if tokens.last() == Some(&&b">"[..]) && others.len() >= tokens.len() {
        let from = tokens.len() - 1;
        tokens.pop();
        tokens.extend(others.get(from..).unwrap_or_default());
    }
    tokens.join(&b'.')
}

#[cfg(test)]
mod tests;
