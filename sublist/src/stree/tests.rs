//! Behaviour of the subject tree.

use std::collections::BTreeMap;

use proptest::prelude::*;

use super::*;

fn tree_of<'a>(subjects: impl IntoIterator<Item = &'a str>) -> SubjectTree<usize> {
    let mut tree = SubjectTree::new();
    for (value, subject) in subjects.into_iter().enumerate() {
        assert_eq!(tree.insert(subject.as_bytes(), value), None);
    }
    tree.check_invariants();
    tree
}

fn matches<V>(tree: &SubjectTree<V>, filter: &str) -> Vec<String> {
    let mut found = Vec::new();
    tree.match_filter(filter.as_bytes(), |subject, _| {
        found.push(String::from_utf8_lossy(subject).into_owned());
    });
    found
}

#[test]
fn inserted_subjects_can_be_found_and_updated() {
    let mut tree = SubjectTree::new();
    assert_eq!(tree.len(), 0);
    assert_eq!(tree.insert(b"hall.lamp", 5), None);
    assert_eq!(tree.len(), 1);
    assert_eq!(tree.find(b"hall.*"), None);
    assert_eq!(tree.find(b"hall.lamp"), Some(&5));
    assert_eq!(tree.insert(b"hall.lamp", 6), Some(5));
    assert_eq!(tree.len(), 1);
    assert_eq!(tree.insert(b"hall", 5), None);
    assert_eq!(tree.len(), 2);
    assert_eq!(tree.find(b"hall"), Some(&5));
    assert_eq!(tree.find(b"hall.lamp"), Some(&6));
    *tree.find_mut(b"hall").unwrap() = 7;
    assert_eq!(tree.find(b"hall"), Some(&7));
    tree.check_invariants();
}

/// A naive, token-by-token implementation of the filter rules.
fn naive_match(filter: &[u8], subject: &[u8]) -> bool {
    let wanted: Vec<&[u8]> = filter.split(|&b| b == b'.').collect();
    let tokens: Vec<&[u8]> = subject.split(|&b| b == b'.').collect();
    for (index, &token) in wanted.iter().enumerate() {
        if token == b">" && index + 1 == wanted.len() {
            return tokens.len() > index;
        }
        let Some(&actual) = tokens.get(index) else { return false };
        let is_last = index + 1 == tokens.len();
        let fits = if token == b"*" { !(actual.is_empty() && is_last) } else { token == actual };
        if !fits {
            return false;
        }
    }
    !filter.is_empty() && wanted.len() == tokens.len()
}

/// Subjects of few distinct bytes, so that they share prefixes, split and collide often.
fn subject() -> impl Strategy<Value = Vec<u8>> {
    let byte = prop_oneof![
        4 => Just(b'.'), 4 => Just(b'a'), 4 => Just(b'b'), 2 => Just(b'c'),
        1 => Just(b'*'), 1 => Just(b'>'), 1 => Just(0u8), 1 => Just(0xffu8),
    ];
    prop_oneof![
        8 => prop::collection::vec(byte, 0..12),
        1 => prop::collection::vec(any::<u8>(), 0..4),
        1 => (0u8..=255).prop_map(|b| vec![b'a', b'.', b]),
    ]
}

fn filter() -> impl Strategy<Value = Vec<u8>> {
    let token = prop_oneof![
        2 => Just(b"*".to_vec()), 1 => Just(b">".to_vec()), 1 => Just(b"*a".to_vec()),
        3 => prop::collection::vec(prop_oneof![Just(b'a'), Just(b'b'), Just(b'c')], 0..3),
    ];
    prop::collection::vec(token, 1..5).prop_map(|tokens| tokens.join(&b'.'))
}

#[derive(Clone, Debug)]
enum Step {
    Insert(Vec<u8>),
    Delete(Vec<u8>),
    /// Deletes the n-th existing subject, so that deletions find their subject.
    DeleteNth(usize),
    Match(Vec<u8>),
    Shrink,
}

fn step() -> impl Strategy<Value = Step> {
    prop_oneof![
        8 => subject().prop_map(Step::Insert),
        1 => subject().prop_map(Step::Delete),
        4 => any::<usize>().prop_map(Step::DeleteNth),
        4 => filter().prop_map(Step::Match),
        1 => Just(Step::Shrink),
    ]
}

proptest! {
    #![proptest_config(ProptestConfig { cases: 256, failure_persistence: None, rng_seed: proptest::test_runner::RngSeed::Fixed(14), ..ProptestConfig::default() })]

    #[test]
    #[ignore = "long"]
    fn tree_behaves_like_a_sorted_map(steps in prop::collection::vec(step(), 0..120)) {
        let mut tree = SubjectTree::new();
        let mut model = BTreeMap::new();
        for (value, step) in steps.into_iter().enumerate() {
            match step {
                Step::Insert(subject) => {
                    let old = tree.insert(&subject, value);
                    if subject.contains(&127) {
                        prop_assert_eq!(old, None);
                    } else {
                        prop_assert_eq!(old, model.insert(subject, value));
                    }
                }
                Step::Delete(subject) => {
                    prop_assert_eq!(tree.delete(&subject), model.remove(&subject));
                }
                Step::DeleteNth(n) => {
                    if let Some(subject) = model.keys().nth(n % model.len().max(1)).cloned() {
                        prop_assert_eq!(tree.find(&subject), model.get(&subject));
                        prop_assert_eq!(tree.delete(&subject), model.remove(&subject));
                    }
                }
                Step::Match(filter) => {
                    let mut found = Vec::new();
                    tree.match_filter(&filter, |subject, value| found.push((subject.to_vec(), *value)));
                    let expected: Vec<_> = model
                        .iter()
                        .filter(|(subject, _)| naive_match(&filter, subject))
                        .map(|(subject, value)| (subject.clone(), *value))
                        .collect();
                    prop_assert_eq!(found, expected);
                }
                Step::Shrink => tree.shrink_to_fit(),
            }
            tree.check_invariants();
            prop_assert_eq!(tree.len(), model.len());
        }
        let mut walked = Vec::new();
        tree.iter_ordered(|subject, value| {
            walked.push((subject.to_vec(), *value));
            true
        });
        prop_assert_eq!(walked, model.into_iter().collect::<Vec<_>>());
    }
}

#[test]
fn wildcards_at_any_position_match_a_single_entry() {
    let tokens = ["home", "hall", "lamp", "7"];
    let tree = tree_of(["home.hall.lamp.7"]);
    for mask in 0..16 {
        let filter = [0, 1, 2, 3].map(|n| if mask & (1 << n) == 0 { tokens[n] } else { "*" });
        assert_eq!(matches(&tree, &filter.join(".")), ["home.hall.lamp.7"], "{filter:?}");
        for length in 0..4 {
            let head = &filter[..length];
            assert!(matches(&tree, &head.join(".")).is_empty(), "{head:?}");
            let open = [head, &[">"]].concat().join(".");
            assert_eq!(matches(&tree, &open), ["home.hall.lamp.7"], "{open}");
        }
    }
}

const SEVEN: [&str; 7] = [
    "hall.lock.2",
    "hall.lamp.4",
    "hall.lamp.1",
    "hall.lock.5",
    "hall.lamp.2",
    "hall.lamp.3",
    "hall.lamp",
];

fn root_node<V>(tree: &SubjectTree<V>) -> Node<'_> {
    match tree.root {
        Some(Link::Node(at)) => Node::read(&tree.arena, at),
        other => panic!("no node at the root: {other:?}"),
    }
}

fn child<'a, V>(tree: &'a SubjectTree<V>, node: Node<'a>, key: u8) -> Node<'a> {
    match node.find(key).map(|index| node.link(index)) {
        Some(Link::Node(at)) => Node::read(&tree.arena, at),
        other => panic!("no node under {key}: {other:?}"),
    }
}

#[test]
fn nodes_grow_and_shrink_to_any_fanout() {
    let subject = |key: u8| [b"foo.bar.", &[key][..]].concat();
    let keys: Vec<u8> = (0..=255).filter(|&key| key != 127).collect();
    let mut tree = SubjectTree::new();
    // An odd factor visits all keys in an order that is not sorted.
    for n in 0..keys.len() {
        let key = keys[n * 101 % keys.len()];
        assert_eq!(tree.insert(&subject(key), key), None);
        tree.check_invariants();
        if n > 0 {
            assert_eq!(root_node(&tree).prefix, b"foo.bar.");
            assert_eq!(root_node(&tree).fanout(), n + 1);
        }
    }
    for (n, &key) in keys.iter().enumerate() {
        assert_eq!(tree.find(&subject(key)), Some(&key));
        assert_eq!(tree.delete(&subject(key)), Some(key));
        assert_eq!(tree.delete(&subject(key)), None);
        assert_eq!(tree.find(&subject(key)), None);
        assert_eq!(tree.len(), keys.len() - n - 1);
        tree.check_invariants();
    }
    assert!(tree.is_empty());
    assert_eq!(tree.heap_bytes(), 0);
}

#[test]
fn a_node_with_one_remaining_leaf_is_replaced_by_that_leaf() {
    let mut tree = tree_of(["hall.lamp.on", "hall.lamp.dim", "hall.lamp.hue"]);
    assert_eq!(tree.delete(b"hall.lamp.hue"), Some(2));
    assert_eq!(tree.delete(b"hall.lamp.dim"), Some(1));
    assert!(matches!(tree.root, Some(Link::Leaf(_))));
    assert_eq!(tree.find(b"hall.lamp.on"), Some(&0));
    assert_eq!(tree.delete(b"hall.lamp.on"), Some(0));
    assert!(tree.root.is_none());
    assert_eq!(tree.delete(b"hall.lamp.on"), None);
}

#[test]
fn prefix_mismatch_splits_a_node() {
    let mut tree = tree_of(["hall.lamp.on", "hall.lamp.dim", "hall.lamp.hue"]);
    assert_eq!(root_node(&tree).prefix, b"hall.lamp.");
    tree.insert(b"hall.fan", 44);
    tree.check_invariants();
    assert_eq!(root_node(&tree).prefix, b"hall.");
    for (subject, value) in
        [("hall.lamp.on", 0), ("hall.lamp.dim", 1), ("hall.lamp.hue", 2), ("hall.fan", 44)]
    {
        assert_eq!(tree.find(subject.as_bytes()), Some(&value), "{subject}");
    }
}

#[test]
fn nodes_share_common_prefixes_and_are_merged_again_after_a_delete() {
    let mut tree = tree_of(SEVEN);
    let root = root_node(&tree);
    assert_eq!((root.prefix, root.keys), (&b"hall.l"[..], &b"ao"[..]));
    let lamp = child(&tree, root, b'a');
    assert_eq!((lamp.prefix, lamp.keys, lamp.terminal.is_some()), (&b"mp"[..], &b"."[..], true));
    let below = child(&tree, lamp, b'.');
    assert_eq!((below.prefix, below.keys), (&b""[..], &b"1234"[..]));
    let lock = child(&tree, root, b'o');
    assert_eq!((lock.prefix, lock.keys, lock.terminal), (&b"ck."[..], &b"25"[..], None));

    assert_eq!(tree.delete(b"hall.lamp"), Some(6));
    tree.check_invariants();
    let lamp = child(&tree, root_node(&tree), b'a');
    assert_eq!((lamp.prefix, lamp.keys, lamp.terminal), (&b"mp."[..], &b"1234"[..], None));
    for (value, subject) in SEVEN[..6].iter().enumerate() {
        assert_eq!(tree.find(subject.as_bytes()), Some(&value));
    }
}

#[test]
fn literal_and_wildcard_filters_match_across_tree_nodes() {
    let six = &SEVEN[..6];
    let cases: [(&str, usize, usize); 13] = [
        (">", 6, 7),
        ("hall.>", 6, 7),
        ("*.*", 0, 1),
        ("*.lamp", 0, 1),
        ("hall.l", 0, 0),
        ("hall.lamp", 0, 1),
        ("hall.lamp.>", 4, 4),
        ("hall.lamp.*", 4, 4),
        ("hall.lock.*", 2, 2),
        ("*.lock.>", 2, 2),
        ("hall.*.2", 2, 2),
        ("hall.lock.5", 1, 1),
        ("hall.lamp.5", 0, 0),
    ];
    for (filter, of_six, of_seven) in cases {
        assert_eq!(matches(&tree_of(six.iter().copied()), filter).len(), of_six, "{filter}");
        assert_eq!(matches(&tree_of(SEVEN), filter).len(), of_seven, "{filter}");
    }
}

#[test]
fn visited_subjects_come_with_their_values() {
    let tree = tree_of(SEVEN);
    let mut seen = Vec::new();
    tree.match_filter(b">", |subject, &value| {
        assert_eq!(subject, SEVEN[value].as_bytes());
        seen.push(value);
    });
    seen.sort();
    assert_eq!(seen, [0, 1, 2, 3, 4, 5, 6]);
}

#[test]
fn matching_stops_when_the_visitor_returns_false() {
    let tree = tree_of(SEVEN);
    let until = |filter: &[u8], stop_after: usize| {
        let mut visited = 0;
        let completed = tree.match_until(filter, |_, _| {
            visited += 1;
            visited < stop_after
        });
        (visited, completed)
    };
    assert_eq!(until(b"hall.>", 3), (3, false));
    assert_eq!(until(b"hall.lamp", 3), (1, true));
    assert_eq!(until(b"hall.lock.*", 3), (2, true));
}

#[test]
fn iteration_is_in_bytewise_order_and_stops_when_the_visitor_returns_false() {
    let tree = tree_of(SEVEN);
    let mut sorted = SEVEN;
    sorted.sort();
    let mut walked = Vec::new();
    assert!(tree.iter_ordered(|subject, &value| {
        assert_eq!(subject, SEVEN[value].as_bytes());
        walked.push(SEVEN[value]);
        true
    }));
    assert_eq!(walked, sorted);
    let mut fast = Vec::new();
    assert!(tree.iter_unordered(|subject, _| {
        fast.push(String::from_utf8(subject.to_vec()).unwrap());
        true
    }));
    fast.sort();
    assert_eq!(fast, sorted);
    for stop_after in [2, 4] {
        let mut visited = 0;
        assert!(!tree.iter_ordered(|_, _| {
            visited += 1;
            visited != stop_after
        }));
        assert_eq!(visited, stop_after);
        visited = 0;
        assert!(!tree.iter_unordered(|_, _| {
            visited += 1;
            visited != stop_after
        }));
        assert_eq!(visited, stop_after);
    }
    let items: Vec<String> = (0..20).map(|n| format!("home.attic.shelf.box{n}")).collect();
    assert_eq!(matches(&tree_of(items.iter().map(|s| &**s)), ">").len(), 20);
}

#[test]
fn values_can_be_changed_without_their_subjects() {
    let mut tree = tree_of(SEVEN);
    tree.values_mut().for_each(|value| *value = 1);
    assert_eq!(tree.values().sum::<usize>(), 7);
}

#[test]
fn subjects_without_a_shared_prefix_are_children_of_the_root() {
    let mut tree = SubjectTree::new();
    for key in b'A'..=b'Z' {
        assert_eq!(tree.insert(&[key], key), None);
    }
    assert_eq!((root_node(&tree).prefix, root_node(&tree).fanout()), (&b""[..], 26));
    assert_eq!(tree.delete(b"B"), Some(b'B'));
    assert_eq!(tree.delete(b"Z"), Some(b'Z'));
    assert_eq!(root_node(&tree).fanout(), 24);
    tree.check_invariants();
}

#[test]
fn a_final_wildcard_matches_a_token_that_is_split_across_nodes() {
    let subjects = ["building-north.floor-12.temp_max", "building-north.floor-12.temp_min"];
    assert_eq!(matches(&tree_of(subjects), "building-north.floor-12.*"), subjects);
}

#[test]
fn wildcard_matches_on_short_tokens_agree_with_a_linear_scan() {
    let subjects: Vec<String> = (1..=10_000u32)
        .map(|n| format!("foo.{}.{n}", n.wrapping_mul(0x9e37_79b9) >> 16 & 0xf))
        .collect();
    let tree = tree_of(subjects.iter().map(|s| &**s));
    assert_eq!(matches(&tree, "foo.*.*").len(), 10_000);
    for filter in ["*.2.*", "*.*.222", "foo.*.10", "foo.1.*"] {
        let mut expected: Vec<&String> = subjects
            .iter()
            .filter(|subject| naive_match(filter.as_bytes(), subject.as_bytes()))
            .collect();
        expected.sort();
        assert!(!expected.is_empty());
        assert!(matches(&tree, filter).iter().eq(expected), "{filter}");
    }
}

#[test]
fn scattered_subjects_stay_findable_after_every_insert() {
    let generated = (0..600u64).map(|n| {
        let noise = |k: u64| (n * 8 + k + 1).wrapping_mul(0x9e37_79b9_7f4a_7c15).rotate_left(23);
        let tokens = (0..noise(7) % 6 + 1).map(|k| format!("{:x}", noise(k) >> (noise(k) % 48)));
        format!("{n:x}{}", tokens.collect::<Vec<_>>().join("."))
    });
    let subjects: Vec<String> = generated.collect();
    let mut tree = SubjectTree::new();
    for (n, subject) in subjects.iter().enumerate() {
        assert_eq!(tree.insert(subject.as_bytes(), n), None, "{subject}");
        assert_eq!(tree.len(), n + 1);
        for (value, earlier) in subjects[..=n].iter().enumerate() {
            assert_eq!(tree.find(earlier.as_bytes()), Some(&value), "{earlier}");
        }
    }
}

#[test]
fn a_literal_token_after_a_wildcard_must_match_completely() {
    let tree = tree_of([
        "eu.a.port.in",
        "eu.a.portal.in",
        "eu.a.portal.out",
        "eu.a.portals.in",
        "eu.bb.porta.in",
        "eu.aport.in",
    ]);
    assert_eq!(matches(&tree, "eu.*.portals.*"), ["eu.a.portals.in"]);
    assert_eq!(matches(&tree, "eu.*.port.*"), ["eu.a.port.in"]);
    assert!(matches(&tree, "eu.*.*.inner.port.>").is_empty());

    let tree = tree_of(["eu.a.rack.up.x.y.fan", "eu.a.rack.down.x.y.fan"]);
    assert_eq!(matches(&tree, "*.a.rack.down.*.*.fan"), ["eu.a.rack.down.x.y.fan"]);
}

#[test]
fn wildcard_characters_that_are_not_a_whole_token_are_literals() {
    let tree = tree_of(["2*.x", "23.x", "a->b", "a.b.c"]);
    assert_eq!(matches(&tree, ">").len(), 4);
    assert_eq!(matches(&tree, "2*.*"), ["2*.x"]);
    assert_eq!(matches(&tree, "a->b"), ["a->b"]);
    for filter in ["a->", ">b", "<>>", "*3.x", "2*.*x", "2*.>x", "2*.>.", "a.>.c", "**", "b.>"] {
        assert!(matches(&tree, filter).is_empty(), "{filter}");
    }
}

#[test]
fn long_tokens_survive_the_deletion_of_their_neighbours() {
    for length in [1, 15, 24, 300] {
        let [left, right] = ["l", "r"].map(|end| format!("key.{}{end}", "-".repeat(length)));
        let mut tree = tree_of([&left, &right, "kin.x", "kin.y"]);
        tree.delete(b"kin.y");
        tree.delete(b"kin.x");
        tree.check_invariants();
        assert_eq!(tree.len(), 2);
        assert_eq!(tree.find(left.as_bytes()), Some(&0));
        assert_eq!(tree.find(right.as_bytes()), Some(&1));
    }
}

#[test]
fn each_subject_is_visited_once() {
    let subjects = ["hall.*", "hall.>", "hall.fan", "hall.lamp"];
    for filter in [">", "*.>", "hall.>", "hall.*"] {
        assert_eq!(matches(&tree_of(subjects), filter), subjects, "{filter}");
    }
}

#[test]
fn every_operation_works_on_an_empty_tree() {
    let mut tree = SubjectTree::<u8>::new();
    assert_eq!((tree.len(), tree.is_empty(), tree.heap_bytes()), (0, true, 0));
    assert_eq!(tree.find(b"foo"), None);
    assert_eq!(tree.delete(b"foo"), None);
    assert!(tree.match_until(b">", |_, _| panic!("nothing is there")));
    assert!(tree.iter_ordered(|_, _| panic!("nothing is there")));
    assert!(tree.iter_unordered(|_, _| panic!("nothing is there")));
    tree.shrink_to_fit();
    tree.check_invariants();
}

#[test]
fn trailing_nulls_are_part_of_a_subject() {
    let mut tree = SubjectTree::new();
    let short = [&b"foo.bar.baz_"[..], &[0; 10]].concat();
    let long = [&b"foo.bar.baz_"[..], &[0; 20]].concat();
    tree.insert(&short, 1);
    tree.insert(&long, 2);
    assert_eq!(tree.find(&short), Some(&1));
    assert_eq!(tree.find(&long), Some(&2));
}

#[test]
fn subjects_with_byte_127_are_not_stored() {
    let mut tree = SubjectTree::new();
    for subject in [&b"foo.bar.baz.\x7f"[..], b"foo\x7fbar", b"\x7f"] {
        assert_eq!(tree.insert(subject, 1), None);
        assert!(tree.entry_or_insert_with(subject, || 1).is_none());
        assert_eq!(tree.find(subject), None);
    }
    assert_eq!(tree.len(), 0);
    assert!(SubjectTree::<u8>::is_indexable(b"foo"));
}

#[test]
fn entry_or_insert_with_inserts_only_missing_subjects() {
    let mut tree = SubjectTree::new();
    assert_eq!(tree.entry_or_insert_with(b"foo", || 1), Some((&mut 1, true)));
    assert_eq!(tree.entry_or_insert_with(b"foo", || panic!("it is there")), Some((&mut 1, false)));
}

#[test]
fn filters_with_empty_tokens_match_nothing() {
    let tree = tree_of(["foo", "foo.bar"]);
    for filter in ["", ".", "..", "foo.", ".foo", "foo.bar."] {
        assert!(matches(&tree, filter).is_empty(), "{filter}");
    }
}

#[test]
fn subjects_that_are_prefixes_of_other_subjects_are_distinct() {
    let mut tree = tree_of(["a", "aa", "aaa", "weatherstation.sensor", "weatherstation.sensors"]);
    for (value, subject) in ["a", "aa", "aaa"].into_iter().enumerate() {
        assert_eq!(tree.find(subject.as_bytes()), Some(&value));
    }
    for subject in ["", "weather", "weatherstation.", "aaaa"] {
        assert_eq!(tree.find(subject.as_bytes()), None, "{subject}");
        assert_eq!(tree.delete(subject.as_bytes()), None, "{subject}");
    }
    assert_eq!(tree.len(), 5);
    assert_eq!(tree.delete(b"aa"), Some(1));
    assert_eq!((tree.find(b"a"), tree.find(b"aaa")), (Some(&0), Some(&2)));
    tree.check_invariants();
}

#[test]
fn clear_forgets_everything_and_leaves_a_usable_tree() {
    let mut tree = tree_of(["foo.bar", "foo.baz", "bar.baz"]);
    tree.clear();
    assert_eq!((tree.len(), tree.heap_bytes()), (0, 0));
    assert_eq!(tree.find(b"foo.bar"), None);
    assert_eq!(tree.insert(b"new.entry", 42), None);
    assert_eq!(tree.find(b"new.entry"), Some(&42));
}

/// Publishers choose the subjects, and each subject may extend the previous one by a byte.
#[test]
#[ignore = "long"]
fn very_deep_trees_do_not_exhaust_the_stack() {
    let longest = vec![b'a'; 4_000];
    let mut tree = SubjectTree::new();
    for len in 1..=longest.len() {
        tree.insert(&longest[..len], len);
    }
    let mut visited = 0;
    tree.match_filter(b"*", |subject, &len| {
        visited += 1;
        assert_eq!((subject.len(), len), (visited, visited));
    });
    assert_eq!(visited, longest.len());
    for len in (1..=longest.len()).rev() {
        assert_eq!(tree.delete(&longest[..len]), Some(len));
    }
}

#[test]
fn a_subject_longer_than_any_block_is_kept() {
    let mut tree = SubjectTree::new();
    let long = vec![b'x'; 300_000];
    let longer = [&long[..], b".y"].concat();
    for (value, subject) in [&long, &longer].into_iter().enumerate() {
        assert_eq!(tree.insert(subject, value), None);
        tree.check_invariants();
    }
    assert_eq!((tree.find(&long), tree.find(&longer)), (Some(&0), Some(&1)));
    assert_eq!(tree.delete(&long), Some(0));
    tree.check_invariants();
    assert_eq!(tree.find(&longer), Some(&1));
}

#[test]
#[ignore = "long"]
fn an_entry_uses_less_than_half_as_much_memory_as_in_the_go_server() {
    // The Go server retains 58.5 bytes per entry for these subjects and an eight-byte value.
    let mut tree = SubjectTree::new();
    for n in 0..250_000u64 {
        tree.insert(format!("account.{}.stream.{n}", n % 1000).as_bytes(), n);
    }
    assert!(tree.heap_bytes() / tree.len() <= 29);
}

#[test]
fn shrinking_gives_memory_back() {
    let mut tree = SubjectTree::new();
    for n in 0..20_000u32 {
        tree.insert(format!("subject.{n}").as_bytes(), n);
    }
    for n in 0..19_900u32 {
        tree.delete(format!("subject.{n}").as_bytes());
    }
    let before = tree.heap_bytes();
    tree.shrink_to_fit();
    tree.check_invariants();
    assert!(tree.heap_bytes() * 10 < before);
    assert!((19_900..20_000).all(|n| tree.find(format!("subject.{n}").as_bytes()) == Some(&n)));
    assert_eq!(tree.len(), 100);
}
