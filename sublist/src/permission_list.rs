//! One allow or deny list of a user or a leafnode connection.
//!
//! A tenant writes these lists, in a JWT or a CONNECT, and also chooses the subjects that are
//! checked against them. A long list is therefore indexed, [`check`] limits the costs that an index
//! cannot reduce, and searches count their [`steps`].

use crate::gsl::{GenericSublist, Patterns};
use crate::steps;
use crate::subject::{is_valid_subject, match_literal, num_tokens, subjects_overlap};
use std::sync::Arc;

/// Lists of up to this many entries are scanned without an index, which is faster. Nearly every
/// connection has a few entries, for JetStream and MQTT.
const MAX_SCANNED: usize = 16;
/// Comparing this many bytes counts as one step.
const BYTES_PER_STEP: usize = 16;
/// In a search for overlaps, comparing a subject costs one extra step per this many bytes.
const LONG_SUBJECT_BYTES: usize = 256;

/// The maximum [`Patterns::steps`] of a list. The limit allows every placement of `*` in nine
/// tokens.
pub const MAX_STEPS: usize = 1_024;
/// The maximum number of tokens in a list. Each token can need a node in the index.
const MAX_TOKENS: usize = 128 * 1_024;
/// The maximum total bytes of a list's queue names, which are compared one by one.
const MAX_QUEUE_BYTES: usize = 16 * 1_024;
/// The bytes that each queue name counts beyond its length.
const QUEUE_OVERHEAD_BYTES: usize = 8;

/// A subject with an optional queue group.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct Entry {
    /// The subject, which may have wildcards.
    pub subject: Box<[u8]>,
    /// The entry is only about the queue groups that match this name, which may have wildcards.
    pub queue: Option<Arc<[u8]>>,
}

impl Entry {
    /// Reads `subject` or `subject queue`.
    pub fn new(text: &str) -> Entry {
        let mut parts = text.split_ascii_whitespace().map(str::as_bytes);
        let subject = parts.next().unwrap_or_default().into();
        Entry { subject, queue: parts.next().map(Into::into) }
    }
}

/// Distinct entries with valid subjects. A clone shares them.
#[derive(Clone, Debug, Default)]
pub struct List {
    entries: Arc<[Entry]>,
    /// The positions of the entries by subject, if there are more than [`MAX_SCANNED`].
    index: Option<Arc<GenericSublist<usize>>>,
}

impl List {
    /// Reads entries as [`Entry::new`] does.
    pub fn new(texts: &[String]) -> List {
        List::of(texts.iter().map(|text| Entry::new(text)))
    }

    /// Skips invalid subjects, as the permissions of a client do.
    fn of(entries: impl Iterator<Item = Entry>) -> List {
        let mut entries: Vec<Entry> = entries.filter(|it| is_valid_subject(&it.subject)).collect();
        entries.sort_unstable();
        entries.dedup();

        let index = (entries.len() > MAX_SCANNED).then(|| {
            let mut index = GenericSublist::new();
            for (position, entry) in entries.iter().enumerate() {
                let inserted = index.insert(&entry.subject, position);
                debug_assert!(inserted.is_ok(), "only invalid subjects are refused");
            }
            Arc::new(index)
        });
        List { entries: entries.into(), index }
    }

    /// Returns the list with further entries.
    pub fn with<'a>(&self, texts: impl IntoIterator<Item = &'a str>) -> List {
        List::of(self.entries.iter().cloned().chain(texts.into_iter().map(Entry::new)))
    }

    /// Returns the entries that no entry with a queue group matches. The result is empty if the
    /// list names no queue group at all.
    pub fn beyond_groups(&self) -> List {
        let grouped = self.entries.iter().filter(|entry| entry.queue.is_some());
        let grouped =
            List::of(grouped.map(|it| Entry { subject: it.subject.clone(), queue: None }));
        if grouped.is_empty() {
            return grouped;
        }
        List::of(self.entries.iter().filter(|entry| !grouped.has_plain(&entry.subject)).cloned())
    }

    /// Whether the list has no valid entry.
    pub fn is_empty(&self) -> bool {
        self.entries.is_empty()
    }

    /// Calls `visit` for each entry that matches `subject`, whose wildcards are ordinary tokens.
    #[inline]
    pub fn matching(&self, subject: &[u8], mut visit: impl FnMut(&Entry)) {
        let reading = 1 + subject.len() / BYTES_PER_STEP;
        if let Some(index) = &self.index {
            let visited = index.match_counting(subject, |position| {
                if let Some(entry) = self.entries.get(*position) {
                    visit(entry);
                }
            });
            return steps::add(reading + visited);
        }

        for entry in self.entries.iter() {
            // Compare the first byte first: every message is compared with the JetStream subjects,
            // and nearly all subjects differ from them in that byte.
            let first = entry.subject.first();
            if first == subject.first() || matches!(first, Some(b'*' | b'>')) {
                steps::add(reading);
                if match_literal(subject, &entry.subject) {
                    visit(entry);
                }
            }
        }
    }

    /// Returns whether `counts` is true for any [matching](List::matching) entry.
    #[inline]
    pub fn any_match(&self, subject: &[u8], counts: impl Fn(&Entry) -> bool) -> bool {
        let mut is_found = false;
        self.matching(subject, |entry| is_found = is_found || counts(entry));
        is_found
    }

    /// Whether an entry without a queue group matches `subject`.
    #[inline]
    pub fn has_plain(&self, subject: &[u8]) -> bool {
        self.any_match(subject, |entry| entry.queue.is_none())
    }

    /// Appends the queue names of the entries that match `subject`. Returns whether an entry
    /// without a queue name matches.
    #[inline]
    pub fn collect_queues(&self, subject: &[u8], names: &mut Vec<Arc<[u8]>>) -> bool {
        let mut has_plain = false;
        self.matching(subject, |entry| match &entry.queue {
            Some(name) => {
                steps::add(1 + name.len() / BYTES_PER_STEP);
                names.push(name.clone());
            }
            None => has_plain = true,
        });
        has_plain
    }

    /// Returns whether `counts` is true for an entry that overlaps `filter`. Also returns `true` if
    /// that cannot be ruled out within `max_steps`.
    pub fn may_overlap(
        &self,
        filter: &[u8],
        max_steps: usize,
        counts: impl Fn(&Entry) -> bool,
    ) -> bool {
        let weight = 1 + filter.len() / LONG_SUBJECT_BYTES;
        let Some(index) = &self.index else {
            return self.entries.iter().any(|it| {
                steps::add(weight + it.subject.len() / LONG_SUBJECT_BYTES);
                subjects_overlap(filter, &it.subject) && counts(it)
            });
        };
        let max_nodes = max_steps / weight;
        let mut left = max_nodes;
        let goes_on = |position: &usize| !self.entries.get(*position).is_some_and(&counts);
        let has_none = index.overlapping_within(filter, &mut left, goes_on);
        steps::add((max_nodes - left) * weight);
        has_none != Some(true)
    }
}

/// The limit that a permission list exceeds.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub enum LimitError {
    /// The subjects of the list have too many tokens in total.
    #[error("too many tokens")]
    Tokens,
    /// A search of the list could take more than [`MAX_STEPS`] steps.
    #[error("wildcards in too many different places")]
    Wildcards,
    /// The queue groups of the list take too much memory.
    #[error("too many queue groups")]
    QueueGroups,
}

/// Checks that the index of a list has a bounded size, and that each search takes bounded time. The
/// error names the limit that the list exceeds.
pub fn check(texts: &[String]) -> Result<(), LimitError> {
    let entries: Vec<Entry> = texts.iter().map(|text| Entry::new(text)).collect();
    check_entries(&entries)
}

/// Like [`check`], for a caller that has read the entries itself.
pub fn check_entries(entries: &[Entry]) -> Result<(), LimitError> {
    let subjects = entries.iter().map(|entry| &*entry.subject);
    let queues = entries.iter().filter_map(|entry| entry.queue.as_deref());

    if subjects.clone().map(num_tokens).sum::<usize>() > MAX_TOKENS {
        Err(LimitError::Tokens)
    } else if Patterns::of(subjects).steps > MAX_STEPS {
        Err(LimitError::Wildcards)
    } else if queues.map(|it| it.len() + QUEUE_OVERHEAD_BYTES).sum::<usize>() > MAX_QUEUE_BYTES {
        Err(LimitError::QueueGroups)
    } else {
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn texts(count: usize, text: impl Fn(usize) -> String) -> Vec<String> {
        (0..count).map(text).collect()
    }

    #[test]
    fn indexed_and_unindexed_lists_give_the_same_results() {
        let subjects = ["a", "b", "*", ">", "a.b", "a.*", "*.b", "a.>", "a.b.c", "*.*.>", "*z"];
        let padding = List::new(&texts(MAX_SCANNED, |n| format!("padding q{n}")));
        for entry in subjects {
            let scanned = List::default().with([entry, "", "a..b"]);
            let indexed = padding.with([entry, "", "a..b"]);
            assert!(scanned.index.is_none() && indexed.index.is_some());
            for subject in subjects {
                let answers = |list: &List| {
                    let subject = subject.as_bytes();
                    let overlaps = list.may_overlap(subject, MAX_STEPS, |it| it.queue.is_none());
                    (list.has_plain(subject), overlaps)
                };
                assert_eq!(answers(&indexed), answers(&scanned), "{subject} in {entry}");
            }
        }
    }

    /// Regression test: each entry was compared with the whole subject.
    #[test]
    fn the_cost_of_a_search_does_not_grow_with_the_number_of_entries() {
        let list = List::new(&texts(10_000, |n| format!("*.{n}")));
        let subject = format!("{}.b", "a".repeat(4_000));
        let (spent, is_found) = steps::of(|| list.has_plain(subject.as_bytes()));
        assert!(!is_found && spent < MAX_STEPS, "{spent}");

        assert!(list.may_overlap(b"a.*.b", MAX_STEPS, |_| true));
        assert!(!list.may_overlap(b"a.*.b", usize::MAX, |_| true));
    }

    #[test]
    fn long_lists_are_refused_only_if_they_cannot_be_indexed_efficiently() {
        assert_eq!(check(&texts(30_000, |n| format!("site.{n}.*.>"))), Ok(()));
        assert_eq!(check(&texts(500, |n| format!("work.{n} workers-{n}"))), Ok(()));

        let mixed = |n: usize| format!("{n:010b}z").replace('0', "a.").replace('1', "*.");
        let refusal = |texts: &[String]| check(texts).unwrap_err().to_string();
        assert_eq!(refusal(&texts(1_024, mixed)), "wildcards in too many different places");
        assert_eq!(refusal(&texts(2_000, |n| format!("> q{n}"))), "too many queue groups");
        assert_eq!(refusal(&["a.".repeat(MAX_TOKENS)]), "too many tokens");
    }
}
