//! Associates values with some of an account's streams, for publishers to look up by subject.

use ::sublist::gsl::GenericSublist;
use parking_lot::RwLock;
use std::collections::HashMap;
use std::sync::Arc;

/// A stream's value and its subjects.
type TableEntry<T> = (Arc<T>, Arc<[String]>);

/// A table of values by stream. It allocates nothing while it is empty, which is the case in most
/// accounts.
pub(super) struct StreamTable<T>(RwLock<Option<Box<Streams<T>>>>);

/// `by_subject` contains exactly the subjects of `by_name`. The subjects are valid, so changing
/// `by_subject` cannot fail.
struct Streams<T> {
    by_name: HashMap<Arc<str>, TableEntry<T>>,
    by_subject: GenericSublist<Arc<str>>,
}

impl<T> Default for StreamTable<T> {
    fn default() -> Self {
        StreamTable(RwLock::new(None))
    }
}

impl<T> StreamTable<T> {
    pub(super) fn is_empty(&self) -> bool {
        self.0.read().is_none()
    }

    pub(super) fn get(&self, name: &str) -> Option<TableEntry<T>> {
        self.0.read().as_ref()?.by_name.get(name).cloned()
    }

    /// The value of the stream that stores this subject.
    pub(super) fn of_subject(&self, subject: &[u8]) -> Option<Arc<T>> {
        let streams = self.0.read();
        let streams = streams.as_ref()?;
        let mut found = None;
        streams.by_subject.match_subject(subject, |name| found = streams.by_name.get(name));
        found.map(|(value, _)| value.clone())
    }

    /// Adds or replaces a stream.
    pub(super) fn insert(&self, name: &str, subjects: &Arc<[String]>, value: Arc<T>) {
        let mut all = self.0.write();
        let empty = || Streams { by_name: HashMap::new(), by_subject: GenericSublist::new() };
        let streams = all.get_or_insert_with(|| Box::new(empty()));
        streams.remove(name);
        let name: Arc<str> = name.into();
        for subject in subjects.iter() {
            let _ = streams.by_subject.insert(subject.as_bytes(), name.clone());
        }
        streams.by_name.insert(name, (value, subjects.clone()));
    }

    pub(super) fn remove(&self, name: &str) {
        let mut all = self.0.write();
        let Some(streams) = all.as_mut() else { return };
        streams.remove(name);
        if streams.by_name.is_empty() {
            *all = None;
        }
    }
}

impl<T> Streams<T> {
    fn remove(&mut self, name: &str) {
        let Some((name, (_, subjects))) = self.by_name.remove_entry(name) else { return };
        for subject in subjects.iter() {
            let _ = self.by_subject.remove(subject.as_bytes(), &name);
        }
    }
}
