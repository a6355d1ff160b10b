//! Subjects of a tree in which a subject list has interest.

use super::SubjectTree;
use super::walk::{Filter, NextByte};
use crate::gsl::{GenericSublist, Interest};
use crate::subject::TOKEN_SEPARATOR;

/// Calls `visit` once for every subject of the tree that the list has interest in, in bytewise
/// order. Stops and returns false as soon as `visit` returns false.
pub fn intersect_gsl<V, T: Ord>(
    tree: &SubjectTree<V>,
    list: &GenericSublist<T>,
    visit: impl FnMut(&[u8], &V) -> bool,
) -> bool {
    tree.walk_until(Interested { list }, visit)
}

/// A filter that accepts the subjects a list has interest in. It follows the list token by token,
/// so the walk abandons a subtree at the first byte that rules out interest.
struct Interested<'a, T> {
    list: &'a GenericSublist<T>,
}

#[derive(Clone)]
struct Progress {
    /// The match state after the complete tokens read so far.
    interest: Interest,
    /// The offset of the token being read.
    token_start: usize,
}

impl<T> Filter for Interested<'_, T> {
    type State = Progress;

    fn start(&self) -> Progress {
        Progress { interest: Interest::start(self.list), token_start: 0 }
    }

    fn advance(&self, state: &Progress, key: &[u8], from: usize) -> Option<Progress> {
        let mut state = state.clone();
        for end in memchr::memchr_iter(TOKEN_SEPARATOR, &key[from..]) {
            let end = from + end;
            let token = &key[state.token_start..end];
            // No list has interest in a subject with an empty token.
            if token.is_empty() || !state.interest.read_token(self.list, token) {
                return None;
            }
            state.token_start = end + 1;
        }
        let begun = &key[state.token_start..];
        state.interest.leads_on_from(self.list, begun).then_some(state)
    }

    fn accepts(&self, state: &Progress, key: &[u8]) -> bool {
        let last = &key[state.token_start..];
        !last.is_empty() && state.interest.ends_with(self.list, last)
    }

    fn next(&self, _state: &Progress) -> NextByte {
        NextByte::Any
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn tree_of<V: Clone>(entries: &[(&str, V)]) -> SubjectTree<V> {
        let mut tree = SubjectTree::new();
        for (subject, value) in entries {
            assert!(tree.insert(subject.as_bytes(), value.clone()).is_none());
        }
        tree
    }

    const SUBJECTS: [&str; 7] = ["a.a.b", "a.b", "a.b.a", "a.b.a.b", "a.b.b", "b", "b.a"];

    fn list_of(subjects: &[&str]) -> GenericSublist<usize> {
        let mut list = GenericSublist::new();
        for (value, subject) in subjects.iter().enumerate() {
            list.insert(subject.as_bytes(), value).unwrap();
        }
        list
    }

    #[test]
    fn subjects_with_interest_are_visited_once() {
        // Every filter of up to three tokens, and some longer ones.
        let mut filters = vec!["a.*.*.b".to_owned(), "*.b.a.*".to_owned(), "a.b.a.>".to_owned()];
        let heads = ["", "a.", "b.", "*."];
        for first in heads {
            for second in heads {
                filters.extend(["a", "b", "*", ">"].map(|last| format!("{first}{second}{last}")));
            }
        }

        let filters: Vec<&str> = filters.iter().map(String::as_str).collect();
        let pairs = filters.iter().flat_map(|&a| filters.iter().map(move |&b| vec![a, b]));
        let larger = filters.windows(7).map(<[_]>::to_vec);
        let tree = tree_of(&SUBJECTS.map(|subject| (subject, ())));
        for set in pairs.chain(larger).chain([vec![]]) {
            let mut found = Vec::new();
            assert!(intersect_gsl(&tree, &list_of(&set), |subject, ()| {
                found.push(String::from_utf8_lossy(subject).into_owned());
                true
            }));

            let mut expected = SUBJECTS.to_vec();
            expected.retain(|subject| {
                set.iter().any(|filter| {
                    crate::subject::match_literal(subject.as_bytes(), filter.as_bytes())
                })
            });
            assert_eq!(found, expected, "{set:?}");
        }
    }

    #[test]
    fn intersection_stops_when_the_visitor_returns_false() {
        let tree = tree_of(&SUBJECTS.map(|subject| (subject, ())));
        let mut visited = 0;
        assert!(!intersect_gsl(&tree, &list_of(&[">"]), |_, ()| {
            visited += 1;
            false
        }));
        assert_eq!(visited, 1);
    }

    use proptest::prelude::*;

    proptest! {
        #![proptest_config(ProptestConfig {
            cases: 256,
            failure_persistence: None,
            rng_seed: proptest::test_runner::RngSeed::Fixed(14),
            ..ProptestConfig::default()
        })]

        #[test]
        #[ignore = "long"]
        fn the_intersection_contains_exactly_the_subjects_with_interest(
            subjects in prop::collection::btree_set("([ab]{0,2}\\.){0,3}[abc*>]{0,2}", 0..30),
            filters in prop::collection::vec("([ab]{1,2}\\.|\\*\\.){0,3}([abc]{1,2}|\\*|>)", 0..6),
        ) {
            let mut tree = SubjectTree::new();
            for subject in &subjects {
                tree.insert(subject.as_bytes(), ());
            }
            let filters: Vec<&str> = filters.iter().map(|filter| &**filter).collect();
            let list = list_of(&filters);
            let mut found = Vec::new();
            intersect_gsl(&tree, &list, |subject, ()| {
                found.push(String::from_utf8_lossy(subject).into_owned());
                true
            });
            let expected: Vec<String> = subjects
                .into_iter()
                .filter(|subject| list.has_interest(subject.as_bytes()))
                .collect();
            prop_assert_eq!(found, expected);
        }
    }
}
