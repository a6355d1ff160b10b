//! Finds the exports or imports whose subjects overlap a given subject, without comparing it with
//! each of them. An account may have thousands of exports, and its importers thousands of imports.

use ::sublist::gsl::GenericSublist;
use ::sublist::subject::is_subset_match;
use ahash::RandomState;
use jetstream_util::work_counter;
use std::collections::HashMap;

/// An index from the subjects of a list to their positions.
#[derive(Clone, Debug, Default)]
pub struct SubjectIndex {
    subjects: Vec<Box<[u8]>>,
    /// The last index of each subject.
    last: HashMap<Box<[u8]>, usize, RandomState>,
    list: GenericSublist<usize>,
}

impl SubjectIndex {
    /// Adds the subject that comes next in the list.
    pub fn push(&mut self, subject: &[u8]) {
        let index = self.subjects.len();
        self.subjects.push(subject.into());
        self.last.insert(subject.into(), index);
        // An invalid subject matches nothing.
        let _ = self.list.insert(subject, index);
    }

    /// The last index of exactly this subject.
    #[must_use]
    pub fn exact(&self, subject: &[u8]) -> Option<usize> {
        self.last.get(subject).copied()
    }

    /// Returns the first index whose subject matches every subject that `subject` matches.
    #[must_use]
    pub fn covering(&self, subject: &[u8]) -> Option<usize> {
        let mut first = None;
        self.list.match_subject(subject, |index| {
            work_counter::count(1);
            let is_earlier = first.is_none_or(|first| *index < first);
            if is_earlier && self.subjects.get(*index).is_some_and(|s| is_subset_match(subject, s))
            {
                first = Some(*index);
            }
        });
        first
    }

    /// The indexes of the subjects that overlap `subject`, lowest first.
    #[must_use]
    pub fn colliding(&self, subject: &[u8]) -> Vec<usize> {
        let mut indexes = Vec::new();
        self.list.overlapping_until(subject, |index| {
            work_counter::count(1);
            indexes.push(*index);
            true
        });
        indexes.sort_unstable();
        indexes
    }
}

impl<S: AsRef<[u8]>> FromIterator<S> for SubjectIndex {
    fn from_iter<I: IntoIterator<Item = S>>(subjects: I) -> SubjectIndex {
        let mut index = SubjectIndex::default();
        for subject in subjects {
            index.push(subject.as_ref());
        }
        index
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use ::sublist::subject::subjects_collide;

    #[test]
    fn the_index_agrees_with_a_linear_search() {
        let tokens = ["a", "b", "*", ">"];
        let mut all: Vec<String> = tokens.map(str::to_owned).to_vec();
        for _ in 0..2 {
            let longer: Vec<String> = all
                .iter()
                .filter(|subject| !subject.ends_with('>'))
                .flat_map(|subject| tokens.map(|token| format!("{subject}.{token}")))
                .collect();
            all.extend(longer);
        }
        all.sort_unstable();
        all.dedup();
        let index: SubjectIndex = all.iter().collect();
        for subject in &all {
            let subject = subject.as_bytes();
            let indexes = |is_it: &dyn Fn(&[u8]) -> bool| -> Vec<usize> {
                all.iter()
                    .enumerate()
                    .filter(|(_, s)| is_it(s.as_bytes()))
                    .map(|(n, _)| n)
                    .collect()
            };
            assert_eq!(index.colliding(subject), indexes(&|s| subjects_collide(s, subject)));
            let first = indexes(&|s| is_subset_match(subject, s)).first().copied();
            assert_eq!(index.covering(subject), first, "{}", String::from_utf8_lossy(subject));
            assert_eq!(index.exact(subject), indexes(&|s| s == subject).last().copied());
        }
        assert_eq!(index.exact(b"c"), None);
        assert_eq!(index.covering(b"c..d"), None);
    }
}
