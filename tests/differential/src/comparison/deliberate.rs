//! The differences that are meant. Each quotes docs/compatibility.md, and is counted in the report.
//! In the modes with the Go server, ours is the left side.

use super::{Context, Mismatch};
use crate::mode::Mode;

/// A documented difference, and how to recognise it.
pub struct Deliberate {
    /// Words of docs/compatibility.md.
    pub sentence: &'static str,
    pub effect: Effect,
    modes: &'static [Mode],
    applies: fn(&Context, &Mismatch) -> bool,
}

/// What a deliberate difference means for the rest of the program.
#[derive(Clone, Copy, PartialEq, Eq)]
pub enum Effect {
    /// Only this value differs. Everything else is still compared.
    Shows,
    /// The sides now hold different things, and the program ends.
    Diverges,
}

const WITH_GO: &[Mode] = &[Mode::Go, Mode::GoCluster];

const TABLE: &[Deliberate] = &[];

/// Returns the deliberate difference that a mismatch is a case of.
pub(super) fn explain(context: &Context, mismatch: &Mismatch) -> Option<&'static Deliberate> {
    TABLE
        .iter()
        .find(|entry| entry.modes.contains(&context.mode) && (entry.applies)(context, mismatch))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn every_deliberate_difference_is_documented() {
        let page = include_str!("../../../../docs/compatibility.md");
        let page = page.split_whitespace().collect::<Vec<_>>().join(" ");
        for entry in TABLE {
            assert!(page.contains(entry.sentence), "{}", entry.sentence);
        }
    }
}
