//! The types that own a shard's parts stay small (ARCHITECTURE.md, "Where things are in a shard"):
//! new state and new behaviour belong to one of the parts.

use super::layers::{files, identifier};
use std::path::Path;

const MAX_FIELDS: usize = 25;
const MAX_METHODS: usize = 150;
const MAX_FILES: usize = 12;

/// Each type with its folder, and how many of its fields other modules may see.
const OWNERS: [(&str, &str, usize); 7] = [
    ("jetstream/src/shard", "Shard", 0),
    ("jetstream/src/shard", "StreamEntry", 12),
    ("jetstream/src/shard", "ShardContext", 19),
    ("cluster/src/shard", "MetaShard", 10),
    ("cluster/src/shard", "StreamShard", 4),
    ("cluster/replication/src", "Replicas", 0),
    ("cluster/replication/src", "StreamReplica", 0),
];

fn is_test(root: &Path, path: &Path) -> bool {
    path.starts_with(root.join("tests")) || path.ends_with("tests.rs")
}

/// The lines one level inside the top-level blocks of formatted code whose first line `is_wanted`.
fn members(text: &str, is_wanted: impl Fn(&str) -> bool) -> Vec<&str> {
    let (mut found, mut is_inside) = (Vec::new(), false);
    for line in text.lines() {
        if line.starts_with(|first: char| first != ' ') {
            is_inside = line.ends_with('{') && is_wanted(line);
        } else if is_inside
            && let Some(member) = line.strip_prefix("    ")
            && member.starts_with(char::is_alphabetic)
        {
            found.push(member);
        }
    }
    found
}

/// Counts the fields, the non-private fields and the inherent methods of the type `name` in one
/// file.
fn count(text: &str, name: &str) -> (usize, usize, usize) {
    let is_named = |rest: &str| identifier(rest) == name;
    let fields = members(text, |line| line.split("struct ").nth(1).is_some_and(is_named));
    let methods = members(text, |line| line.strip_prefix("impl ").is_some_and(is_named));
    let shared = fields.iter().filter(|line| identifier(line) == "pub").count();
    (fields.len(), shared, methods.iter().filter(|line| line.contains("fn ")).count())
}

#[test]
fn shard_types_stay_within_their_field_method_and_file_limits() {
    for (dir, name, max_shared) in OWNERS {
        let root = Path::new(env!("CARGO_MANIFEST_DIR")).join(dir);
        let (mut fields, mut shared, mut methods, mut spread) = (0, 0, 0, 0);
        for (path, text) in files(&root) {
            if !is_test(&root, &path) {
                let (own_fields, own_shared, own_methods) = count(&text, name);
                fields += own_fields;
                shared += own_shared;
                methods += own_methods;
                spread += usize::from(own_methods > 0);
            }
        }
        assert!((1..=MAX_FIELDS).contains(&fields), "{name} has {fields} fields");
        assert!((1..=MAX_METHODS).contains(&methods), "{name} has {methods} methods");
        assert!(shared <= max_shared, "{name} has {shared} fields that are not private");
        assert!(spread <= MAX_FILES, "{name} has methods in {spread} files");
    }
}

#[test]
fn the_member_counter_counts_only_fields_and_methods_of_the_named_type() {
    let text = "pub struct A {\n    /// One.\n    a: u8,\n\n    pub b: u8,\n}\n\
                struct AB {\n    c: u8,\n}\n\
                impl A {\n    pub fn one(\n        &self,\n    ) {\n        fn inner() {}\n    }\n}\n\
                impl AB {\n    fn other() {}\n}\n";
    assert_eq!(count(text, "A"), (2, 1, 1));
}
