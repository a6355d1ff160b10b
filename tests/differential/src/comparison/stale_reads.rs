//! Finds replies that precede their effects.
//!
//! A read directly after a step's reply is stale if the same side answers differently once the step
//! has settled. Each side is compared with itself, so deliberate differences play no part.

use super::{Difference, Mismatch, compare};
use crate::mode::Mode;
use crate::programs::Step;
use serde_json::Value;
use std::collections::BTreeSet;

/// The stale reads after one step.
pub struct StaleReads {
    call: String,
    /// The stale places of each side. In each mismatch, the left value is the immediate one and the
    /// right value the settled one.
    sides: [Vec<Mismatch>; 2],
}

impl StaleReads {
    /// Compares each side's `first` replies, by API call, with its `settled` replies.
    pub fn new(step: &Step, first: &[Value; 2], settled: &[Value; 2]) -> StaleReads {
        let sides = [0, 1].map(|side| {
            let mut stale = Vec::new();
            compare("read", Some(&first[side]), Some(&settled[side]), &mut stale);
            stale
        });
        StaleReads { call: step.call().into(), sides }
    }

    /// Names the kinds of read that were stale on each side, such as `STREAM.INFO after ack`.
    pub fn kinds(&self) -> [BTreeSet<String>; 2] {
        self.sides.each_ref().map(|stale| stale.iter().map(|at| self.kind(at)).collect())
    }

    /// Returns the reads that are stale on our server and current on the other side.
    pub fn difference(&self, mode: Mode, step: usize) -> Option<Difference> {
        let [left, right] = &self.sides;
        let ours = if matches!(mode, Mode::Go | Mode::GoCluster) { 1 } else { 2 };
        let sides = [("left", left, right), ("right", right, left)];
        sides.into_iter().take(ours).find_map(|(name, stale, other)| {
            let mut mismatches = stale.clone();
            mismatches.retain(|at| other.iter().all(|theirs| theirs.path != at.path));
            let signature = format!("stale on the {name}: {}", self.kind(mismatches.first()?));
            Some(Difference { step, signature, mismatches, logs: None })
        })
    }

    fn kind(&self, at: &Mismatch) -> String {
        let read = at.asset().split_once(".A").map_or(at.asset(), |(call, _)| call);
        format!("{read} after {}", self.call)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use serde_json::json;

    #[test]
    fn a_stale_read_counts_as_a_difference_unless_the_go_servers_read_is_stale_too() {
        let step = serde_json::from_value(json!({"ack": {"back": 0, "body": ""}})).expect("a step");
        let reads =
            |counts: [u64; 2]| counts.map(|count| json!({"STREAM.INFO.A": {"messages": count}}));
        for (mode, first, expected) in [
            (Mode::Go, [0, 0], None),
            (Mode::Go, [1, 0], Some("stale on the left: STREAM.INFO after ack")),
            (Mode::Go, [0, 1], None),
            (Mode::Go, [1, 1], None),
            (Mode::Replicas, [0, 1], Some("stale on the right: STREAM.INFO after ack")),
        ] {
            let stale = StaleReads::new(&step, &reads(first), &reads([0, 0]));
            assert_eq!(stale.difference(mode, 1).map(|it| it.signature).as_deref(), expected);
        }
    }
}
