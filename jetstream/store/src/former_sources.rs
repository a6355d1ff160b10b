//! The positions of the sources that were removed from a work queue or an interest stream.
//!
//! A position belongs to an index name, which changes with the filters and destinations, so an
//! edited source starts from the beginning. The stream has already removed its finished jobs, so
//! those jobs would run again. The new source therefore skips the messages that its
//! [`Predecessor`]s have stored.
//!
//! Invariant: an entry never has a higher position than its source has copied. An entry may be
//! missing or too low, which only causes duplicates.
//!
//! The entries are saved and exported among the positions, as `.<start time> <index name>`. A
//! stream name cannot contain a dot, so a Go server and version 0.1 match the entries to no source.

use crate::source_positions::SourcePosition;
use jetstream_api::config::{RetentionPolicy, StreamConfig, StreamSource};
use jetstream_api::stream::source_names::{index_name, old_origin_name};
use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet};
use sublist::subject::match_literal;

/// The maximum number of entries per stream. The entry that has stored nothing for the longest time
/// is dropped first.
const MAX_ENTRIES: usize = 256;
/// The maximum length of a key. Each sync of `sources.db` writes all keys.
const MAX_KEY_BYTES: usize = 1_024;
/// The maximum number of entries with which each delivery of a source is compared.
const MAX_PREDECESSORS: usize = 8;

/// A former source with the same origin and start as a current source.
#[derive(Clone, Debug)]
pub struct Predecessor {
    /// The filters of the former source, separated by form feeds as in an index name.
    filters: Vec<u8>,
    /// The [`index_name`] of the former source.
    pub index_name: String,
    /// How far the former source has copied.
    pub position: SourcePosition,
}

impl Predecessor {
    /// Whether the former source has copied the origin's message with this sequence and subject.
    pub fn covers(&self, sequence: u64, subject: &[u8]) -> bool {
        let mut filters = self.filters.split(|byte| *byte == b'\x0c');
        sequence <= self.position.sequence && filters.any(|filter| match_literal(subject, filter))
    }
}

/// The last positions of a stream's former sources.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub(super) struct FormerSources {
    entries: BTreeMap<Vec<u8>, SourcePosition>,
}

impl FormerSources {
    /// Whether the name of a saved position is the key of a former source.
    pub(super) fn is_key(name: &[u8]) -> bool {
        name.starts_with(b".")
    }

    /// Adds an entry, unless a newer entry has the same key.
    pub(super) fn insert(&mut self, key: &[u8], position: SourcePosition) {
        let is_older = self.entries.get(key).is_some_and(|known| position.stored < known.stored);
        if is_older || key.len() > MAX_KEY_BYTES {
            return;
        }

        self.entries.insert(key.to_vec(), position);
        if self.entries.len() > MAX_ENTRIES {
            let oldest = self.entries.iter().min_by_key(|(_, position)| position.stored);
            if let Some(key) = oldest.map(|(key, _)| key.clone()) {
                self.entries.remove(&key);
            }
        }
    }

    /// The keys and positions, to be saved.
    pub(super) fn entries(&self) -> impl Iterator<Item = (&[u8], &SourcePosition)> {
        self.entries.iter().map(|(key, position)| (key.as_slice(), position))
    }

    /// Drops the entries that `is_lost` selects.
    pub(super) fn forget(&mut self, is_lost: impl Fn(&SourcePosition) -> bool) {
        self.entries.retain(|_, position| !is_lost(position));
    }

    /// Returns the most recent predecessors of `source`. The source skips the messages that they
    /// have stored.
    pub(super) fn predecessors(&self, source: &StreamSource) -> Vec<Predecessor> {
        let Some(start) = start_of(source) else { return Vec::new() };
        let prefix = format!("{start} {} ", old_origin_name(source));
        let all = self.entries.iter().filter_map(|(key, position)| {
            let rest = key.strip_prefix(prefix.as_bytes())?;
            Some((key.as_slice(), rest.split(|byte| *byte == b' ').next()?, position))
        });

        let mut all: Vec<(&[u8], &[u8], &SourcePosition)> = all.collect();
        all.sort_by_key(|(.., position)| Reverse(position.stored));
        all.into_iter()
            .take(MAX_PREDECESSORS)
            .map(|(key, filters, at)| Predecessor {
                filters: filters.to_vec(),
                index_name: String::from_utf8_lossy(index_name_in(key)).into_owned(),
                position: at.clone(),
            })
            .collect()
    }
}

/// The index name in the key of a former source.
pub(super) fn index_name_in(key: &[u8]) -> &[u8] {
    key.splitn(2, |byte| *byte == b' ').nth(1).unwrap_or_default()
}

/// Returns the first field of a source's key. Returns `None` for a source that specifies its
/// position explicitly, with a start sequence or a provided consumer.
fn start_of(source: &StreamSource) -> Option<String> {
    let time = source.opt_start_time.map_or(0, |time| time.to_timestamp().nanos());
    (source.opt_start_seq == 0 && source.consumer.is_none()).then(|| format!(".{time}"))
}

/// The index names and keys of the sources that an update removes, and that are to be remembered.
pub(super) fn removed_sources(old: &StreamConfig, new: &StreamConfig) -> Vec<(String, String)> {
    if new.retention == RetentionPolicy::Limits || old.sources == new.sources {
        return Vec::new();
    }

    // Do not remember a source if its origin had several sources and any of them had transforms.
    // Such sources may turn one message into different jobs, and one source may lag behind another.
    let mut origins: BTreeMap<String, (usize, bool)> = BTreeMap::new();
    for source in &old.sources {
        let (count, transforms) = origins.entry(old_origin_name(source)).or_default();
        *count += 1;
        *transforms |= !source.subject_transforms.is_empty();
    }

    let staying: BTreeSet<String> = new.sources.iter().map(index_name).collect();
    let removed = old.sources.iter().filter_map(|source| {
        let may_fan_out = matches!(origins.get(&old_origin_name(source)), Some((2.., true)));
        let name = index_name(source);
        let key = format!("{} {name}", start_of(source)?);
        (!may_fan_out && !staying.contains(&name)).then_some((name, key))
    });
    removed.collect()
}

#[cfg(test)]
mod tests {
    use super::*;
    use jetstream_api::config::SubjectTransformConfig;
    use jetstream_util::time::Timestamp;

    #[test]
    fn removed_source_is_not_remembered_if_another_source_copied_the_same_messages() {
        let queue = |destinations: &[&str]| {
            let sources = destinations.iter().map(|to| {
                let destination = (*to).to_owned();
                let transform = SubjectTransformConfig { source: "a".to_owned(), destination };
                let subject_transforms = vec![transform].into();
                StreamSource { name: "O".to_owned(), subject_transforms, ..StreamSource::default() }
            });
            let retention = RetentionPolicy::Interest;
            StreamConfig { retention, sources: sources.collect(), ..StreamConfig::default() }
        };
        assert_eq!(removed_sources(&queue(&["x"]), &queue(&["y"])).len(), 1);
        assert!(removed_sources(&queue(&["x", "y"]), &queue(&["y"])).is_empty());
    }

    #[test]
    fn only_the_most_recent_former_sources_are_kept() {
        let mut former = FormerSources::default();
        for number in 1..=300 {
            let stored = Timestamp::from_nanos(number);
            let position = SourcePosition { sequence: 1, stored, identity: String::new() };
            former.insert(format!(".0 O {number} >").as_bytes(), position);
        }
        assert_eq!(former.entries().count(), MAX_ENTRIES);

        let source = StreamSource { name: "O".to_owned(), ..StreamSource::default() };
        let found = former.predecessors(&source);
        assert_eq!(found.len(), MAX_PREDECESSORS);
        assert!(found[0].covers(1, b"300") && !found[0].covers(2, b"300"));
    }
}
