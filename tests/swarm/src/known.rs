//! The expected failures: open defects that the swarm finds.
//!
//! Each file in `tests/swarm/known_defects` is a program that shows one defect. Its comments
//! describe the kind of failure, not a seed, so a change of timing does not turn a known defect into
//! a new failure:
//!
//! ```text
//! # kinds: Lost, ReplicasDiffer
//! # after: missing file
//! # text: sequence
//! ```
//!
//! A violation matches if it has one of the `kinds`, one of the events of `after` in its history,
//! and one of the alternatives of `text` in its text. `after` and `text` are optional.

use crate::{Program, Violation};
use std::fs;

/// An open defect.
pub struct KnownDefect {
    /// The name of the file, without its extension.
    pub name: String,
    /// A program that shows the defect.
    pub program: Program,
    kinds: Vec<String>,
    after: Vec<String>,
    texts: Vec<String>,
}

impl KnownDefect {
    /// Reads all open defects.
    ///
    /// # Panics
    ///
    /// If a file is unreadable or malformed.
    pub fn all() -> Vec<KnownDefect> {
        let dir = concat!(env!("CARGO_MANIFEST_DIR"), "/known_defects");
        let mut defects = Vec::new();
        // Git keeps no empty directory.
        if !fs::exists(dir).expect(dir) {
            return defects;
        }
        for entry in fs::read_dir(dir).expect(dir) {
            let path = entry.expect(dir).path();
            let name = path.file_stem().expect("a name").to_string_lossy().into_owned();
            let text = fs::read_to_string(&path).expect(&name);
            let list = |key: &str| {
                let values = text.lines().filter_map(|line| line.strip_prefix(key));
                values.flat_map(|it| it.split(',')).map(|it| it.trim().to_owned()).collect()
            };
            defects.push(KnownDefect {
                program: text.parse().expect(&name),
                name,
                kinds: list("# kinds:"),
                after: list("# after:"),
                texts: list("# text:"),
            });
        }
        defects.sort_by(|one, other| one.name.cmp(&other.name));
        defects
    }

    /// Whether this defect explains a violation.
    pub fn explains(&self, violation: &Violation) -> bool {
        let has_happened = |event: &String| violation.history.contains(event.as_str());
        let is_in_text = |text: &String| violation.text.contains(text.as_str());
        self.kinds.contains(&format!("{:?}", violation.kind))
            && (self.after.is_empty() || self.after.iter().any(has_happened))
            && (self.texts.is_empty() || self.texts.iter().any(is_in_text))
    }
}
