//! Behaviour of the generic subject list.

use parking_lot::RwLock;
use std::collections::BTreeSet;

use proptest::prelude::*;

use super::*;

fn list_of<'a>(subjects: impl IntoIterator<Item = &'a str>) -> GenericSublist<usize> {
    let mut list = GenericSublist::new();
    for (value, subject) in subjects.into_iter().enumerate() {
        list.insert(subject.as_bytes(), value).unwrap();
    }
    list.check_invariants();
    list
}

fn matched<T: Ord + Clone>(list: &GenericSublist<T>, subject: &str) -> Vec<T> {
    let mut values = Vec::new();
    list.match_subject(subject.as_bytes(), |value| values.push(value.clone()));
    values.sort();
    assert_eq!(list.num_interest(subject.as_bytes()), values.len(), "{subject}");
    assert_eq!(list.has_interest(subject.as_bytes()), !values.is_empty(), "{subject}");
    values
}

/// The longest path from the root.
fn levels<T>(list: &GenericSublist<T>) -> usize {
    let mut pending = vec![(list.root, 0)];
    let mut deepest = 0;
    while let Some((at, depth)) = pending.pop() {
        deepest = deepest.max(depth);
        let node = &list.nodes[at];
        let children = node.literals.values().copied().chain(node.partial()).chain(node.full());
        pending.extend(children.map(|child| (child, depth + 1)));
    }
    deepest
}

#[test]
fn new_list_is_empty() {
    let list = SimpleSublist::new();
    assert_eq!(list.count(), 0);
    assert!(!list.has_interest(b"foo"));
}

#[test]
fn count_follows_inserts_and_removes() {
    let mut list = list_of(["foo", "bar", "foo.bar"]);
    assert_eq!(list.count(), 3);
    // The same value under the same subject counts again, but can be removed only once.
    list.insert(b"foo", 0).unwrap();
    assert_eq!(list.count(), 4);
    assert_eq!(matched(&list, "foo"), [0]);
    assert_eq!(list.remove(b"foo", &0), Ok(()));
    assert_eq!(list.remove(b"foo", &0), Err(GenericSublistError::NotFound));
    assert_eq!(list.count(), 3);
}

#[test]
fn literal_and_wildcard_subjects_match() {
    let cases: [(&[&str], &str, &[usize]); 9] = [
        (&["hall", "hall.fan.7"], "hall", &[0]),
        (&["hall", "hall.fan.7"], "hall.fan.7", &[1]),
        (&["*.fan.7", "hall.*.7", "hall.*.8"], "hall.fan.7", &[0, 1]),
        (&["hall.*", "hall.fan", "*"], "hall.fan", &[0, 1]),
        (&["yard.>", "hall.>", "hall.fan.7"], "hall.fan.7", &[1, 2]),
        // A wildcard in the queried subject is an ordinary token.
        (&["a.b.c", "a.>"], "a.>", &[1]),
        (&["foo"], "foo.bar", &[]),
        (&["foo.*", "foo.bar", "*.*", "*.>"], "foo.*", &[0, 2, 3]),
        (&["foo.>"], "foo", &[]),
    ];
    for (subjects, subject, expected) in cases {
        let list = list_of(subjects.iter().copied());
        assert_eq!(matched(&list, subject), expected, "{subjects:?} {subject}");
    }
}

#[test]
fn a_literal_filter_no_longer_matches_after_it_is_removed() {
    let mut list = list_of(["hall.fan.7"]);
    assert_eq!(list.count(), 1);
    assert_eq!(matched(&list, "hall.fan.7"), [0]);
    list.remove(b"hall.fan.7", &0).unwrap();
    assert_eq!(list.count(), 0);
    assert!(matched(&list, "hall.fan.7").is_empty());
}

#[test]
fn removing_filters_one_by_one_removes_only_their_matches() {
    let subjects = ["hall.fan.7", "*.fan.*", "hall.>"];
    let mut list = list_of(subjects);
    assert_eq!(matched(&list, "hall.fan.7"), [0, 1, 2]);
    list.remove(b"*.fan.*", &1).unwrap();
    assert_eq!((list.count(), matched(&list, "hall.fan.7")), (2, vec![0, 2]));
    list.remove(b"hall.>", &2).unwrap();
    assert_eq!((list.count(), matched(&list, "hall.fan.7")), (1, vec![0]));
    list.remove(b"hall.fan.7", &0).unwrap();
    assert_eq!((list.count(), matched(&list, "hall.fan.7")), (0, vec![]));
}

#[test]
fn remove_prunes_empty_levels() {
    for subject in ["eu.oslo.home.hall.fan.7", "*.oslo.*.*.fan.>"] {
        let mut list = GenericSublist::new();
        assert_eq!(levels(&list), 0);
        list.insert(subject.as_bytes(), ()).unwrap();
        assert_eq!(levels(&list), 6);
        list.remove(subject.as_bytes(), &()).unwrap();
        assert_eq!(levels(&list), 0);
        list.check_invariants();
    }
}

#[test]
fn invalid_subjects_are_refused_and_leave_the_list_unchanged() {
    let mut list = GenericSublist::new();
    for subject in
        ["", ".hall", "hall.", "hall..lamp", "yard..gate.2", "hall.>.7", ">.hall", "a.b..d"]
    {
        let refused = Err(GenericSublistError::InvalidSubject);
        assert_eq!(list.insert(subject.as_bytes(), ()), refused, "{subject}");
        assert_eq!(list.remove(subject.as_bytes(), &()), refused, "{subject}");
    }
    assert_eq!((list.count(), levels(&list)), (0, 0));
    assert_eq!(GenericSublistError::InvalidSubject.to_string(), "gsl: invalid subject");
    assert_eq!(GenericSublistError::NotFound.to_string(), "gsl: no matches found");
}

#[test]
fn remove_of_unknown_subject_or_value_is_not_found() {
    let mut list = list_of(["foo.bar"]);
    for (subject, value) in [("foo", 0), ("foo.bar.baz", 0), ("foo.*", 0), ("foo.bar", 1), ("x", 0)]
    {
        let result = list.remove(subject.as_bytes(), &value);
        assert_eq!(result, Err(GenericSublistError::NotFound), "{subject} {value}");
    }
    assert_eq!(list.count(), 1);
}

#[test]
fn wildcard_characters_inside_tokens_are_literals() {
    for subject in ["foo.*r", "foo.>="] {
        let mut list = list_of([subject]);
        assert!(matched(&list, "foo.bar").is_empty());
        assert_eq!(matched(&list, subject), [0]);
        assert_eq!(list.remove(b"foo.bar", &0), Err(GenericSublistError::NotFound));
        assert_eq!(list.count(), 1);
        assert_eq!(list.remove(subject.as_bytes(), &0), Ok(()));
        assert_eq!(list.count(), 0);
    }
}

#[test]
fn subjects_with_empty_tokens_match_nothing() {
    let list = list_of([">"]);
    for subject in ["", ".hall", "..hall", "hall..", "hall.", "hall..lamp", "hall...lamp.7"] {
        assert!(matched(&list, subject).is_empty(), "{subject}");
    }
}

#[test]
fn literal_and_wildcard_filters_match_only_until_they_are_removed() {
    let mut list = GenericSublist::new();
    let cases: [(&str, &[&str], &[&str]); 6] = [
        ("*", &["hall", "yard"], &["hall.fan"]),
        ("*.fan", &["hall.fan", "yard.fan"], &["fan", "hall.lamp", "hall.fan.7"]),
        ("*.>", &["hall.fan", "yard.lamp.7"], &["hall"]),
        ("hall", &["hall"], &["yard", "hall.fan"]),
        ("hall.*", &["hall.fan"], &["hall", "hall.fan.7"]),
        ("hall.fan.>", &["hall.fan.7", "hall.fan.7.rpm"], &["hall.fan"]),
    ];
    for (subject, with, without) in cases {
        list.insert(subject.as_bytes(), 7).unwrap();
        for requested in with {
            assert_eq!(matched(&list, requested), [7], "{subject} {requested}");
        }
        for requested in without {
            assert!(matched(&list, requested).is_empty(), "{subject} {requested}");
        }
        list.remove(subject.as_bytes(), &7).unwrap();
        for requested in with.iter().chain(without) {
            assert!(matched(&list, requested).is_empty(), "{subject} {requested}");
        }
    }
}

#[test]
fn a_longer_literal_filter_still_matches_when_a_shorter_wildcard_shares_its_prefix() {
    let list = list_of(["hall.fan.rpm", "hall.*"]);
    assert!(list.has_interest(b"hall.fan.rpm"));
    assert!(list.has_interest(b"hall.fan"));
    assert!(!list.has_interest(b"hall.fan.amps"));
}

#[test]
fn list_behind_a_lock_serves_readers_during_changes() {
    let list = RwLock::new(list_of(["hall.lamp.7", "hall.*.7", "hall.>"]));
    std::thread::scope(|scope| {
        scope.spawn(|| {
            for value in 1000..2000 {
                let mut list = list.write();
                list.insert(b"yard.gate", value).unwrap();
                list.insert(b"hall.*.dim", value).unwrap();
                list.remove(b"yard.gate", &value).unwrap();
            }
        });
        for _ in 0..2 {
            scope.spawn(|| {
                for _ in 0..1000 {
                    let list = list.read();
                    assert!(!list.has_interest(b"roof.fan"));
                    assert!(list.has_interest(b"hall.lamp.7"));
                }
            });
        }
    });
    let list = list.into_inner();
    assert_eq!(list.count(), 3 + 1000);
    list.check_invariants();
}

/// Filters of many tokens come from API requests; neither matching nor dropping may recurse.
#[test]
fn very_deep_filters_do_not_exhaust_the_stack() {
    let filter = vec!["*"; 20_000].join(".");
    let subject = vec!["a"; 20_000].join(".");
    let mut list = SimpleSublist::new();
    list.insert(filter.as_bytes(), ()).unwrap();
    list.insert(subject.as_bytes(), ()).unwrap();
    assert_eq!(list.num_interest(subject.as_bytes()), 2);
    assert!(!list.has_interest(filter.strip_suffix(".*").unwrap().as_bytes()));
    list.remove(filter.as_bytes(), &()).unwrap();
    assert_eq!(list.num_interest(subject.as_bytes()), 1);
}

fn naive_match(filter: &str, subject: &str) -> bool {
    let filter: Vec<&str> = filter.split('.').collect();
    let subject: Vec<&str> = subject.split('.').collect();
    if subject.iter().any(|token| token.is_empty()) {
        return false;
    }
    let (head, open) = match filter.split_last() {
        Some((&">", head)) => (head, true),
        _ => (&filter[..], false),
    };
    let fits = head.len() <= subject.len()
        && head.iter().zip(&subject).all(|(&want, &token)| want == "*" || want == token);
    fits && if open { subject.len() > head.len() } else { subject.len() == head.len() }
}

proptest! {
    #![proptest_config(ProptestConfig {
        cases: 256,
        failure_persistence: None,
        rng_seed: proptest::test_runner::RngSeed::Fixed(14),
        ..ProptestConfig::default()
    })]

    #[test]
    #[ignore = "long"]
    fn list_behaves_like_a_set_of_filters(
        steps in prop::collection::vec((any::<bool>(), "([ab*]\\.){0,3}[ab*>]", 0u8..3), 0..60),
        subjects in prop::collection::vec("([abc]\\.){0,4}[abc]?", 1..10),
        others in prop::collection::vec("([abc*]\\.){0,4}[abc*>]", 1..10),
    ) {
        let mut list = GenericSublist::new();
        let mut model = BTreeSet::new();
        let mut count = 0;
        for (add, filter, value) in steps {
            if add {
                list.insert(filter.as_bytes(), value).unwrap();
                model.insert((filter, value));
                count += 1;
            } else {
                let present = model.remove(&(filter.clone(), value));
                prop_assert_eq!(list.remove(filter.as_bytes(), &value).is_ok(), present);
                count -= usize::from(present);
            }
            list.check_invariants();
        }
        prop_assert_eq!(list.count(), count);
        for subject in subjects {
            let mut expected: Vec<u8> = model
                .iter()
                .filter(|(filter, _)| naive_match(filter, &subject))
                .map(|&(_, value)| value)
                .collect();
            expected.sort();
            prop_assert_eq!(matched(&list, &subject), expected);
        }
        for other in others {
            let overlaps =
                |filter: &str| subject::subjects_overlap(filter.as_bytes(), other.as_bytes());
            let mut expected: Vec<u8> =
                model.iter().filter(|(filter, _)| overlaps(filter)).map(|&(_, v)| v).collect();
            expected.sort();
            let mut found = Vec::new();
            let all = list.overlapping_until(other.as_bytes(), |value| {
                found.push(*value);
                true
            });
            found.sort();
            let is_none = list.overlapping_until(other.as_bytes(), |_| false);
            prop_assert_eq!(is_none, expected.is_empty());
            prop_assert_eq!((all, found), (true, expected));
        }
    }
}
