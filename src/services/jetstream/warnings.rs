//! Summarises a shard's repeated warnings and errors, because an outage affects each of its
//! thousands of groups in the same way.
//!
//! Invariant: every warning is either logged or counted in a later summary.

use nats_base::logging::line::confined;
use std::collections::BTreeMap;
use std::time::{Duration, Instant};

/// How many warnings of one kind are logged in a period.
const MAX_LOGGED: u64 = 25;
const PERIOD: Duration = Duration::from_secs(10);
/// Text chosen by a tenant can create any number of kinds. Above this many kinds, warnings are
/// grouped only by their opening words, which the server writes. Above twice as many kinds, all
/// warnings form one group.
const MAX_KINDS: usize = 64;
const MAX_KIND_CHARS: usize = 256;

/// The warnings of the current period.
#[derive(Default)]
pub(super) struct Warnings {
    /// For each kind: the number of warnings, and the first suppressed warning.
    kinds: BTreeMap<String, (u64, Option<String>)>,
    ends: Option<Instant>,
}

/// Returns the text without numbers, and without quoted or bracketed parts.
fn kind_of(text: &str) -> String {
    let outside = text.split(['\'', '"', '[', ']']).step_by(2);
    outside
        .flat_map(str::chars)
        .filter(|letter| !letter.is_ascii_digit())
        .take(MAX_KIND_CHARS)
        .collect()
}

impl Warnings {
    /// Counts a warning. Returns whether it is to be logged.
    pub fn admit(&mut self, text: &str, now: Instant) -> bool {
        let mut kind = kind_of(text);
        if self.kinds.len() >= MAX_KINDS && !self.kinds.contains_key(&kind) {
            kind = kind_of(text.split(['\'', '"', '[', ':']).next().unwrap_or_default());
        }
        if self.kinds.len() >= 2 * MAX_KINDS && !self.kinds.contains_key(&kind) {
            kind.clear();
        }
        self.ends.get_or_insert(now + PERIOD);
        let (count, example) = self.kinds.entry(kind).or_default();
        *count += 1;
        if *count > MAX_LOGGED {
            example.get_or_insert_with(|| {
                String::from_utf8_lossy(&confined(text.as_bytes())).into_owned()
            });
        }
        *count <= MAX_LOGGED
    }

    /// When the period ends, if one has begun.
    pub fn deadline(&self) -> Option<Instant> {
        self.ends
    }

    /// Ends the period, and returns a summary line for each kind that had suppressed warnings.
    pub(crate) fn take_summaries(&mut self) -> impl Iterator<Item = String> + use<> {
        std::mem::take(self).kinds.into_values().filter_map(|(count, example)| {
            let more = count.saturating_sub(MAX_LOGGED);
            let example = example?;
            Some(format!("{more} more warnings, shown at the debug level, were like: {example}"))
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn repeated_warnings_are_summarised_without_suppressing_other_kinds() {
        let (mut warnings, now) = (Warnings::default(), Instant::now());
        let text = |n| format!("RAFT [C-{}] 'A > S > c{n}' lacks {n}", "x".repeat(n));
        assert_eq!((0..100).filter(|n| warnings.admit(&text(*n), now)).count(), 25);
        assert!(warnings.admit("The disk is full", now));
        let summaries: Vec<_> = warnings.take_summaries().collect();
        assert!(matches!(&summaries[..], [it] if it.starts_with("75 ") && it.ends_with(&text(25))));
        assert!(warnings.deadline().is_none() && warnings.admit(&text(0), now));
    }

    #[test]
    fn an_unbounded_number_of_warning_kinds_is_summarised_too() {
        let (mut warnings, now) = (Warnings::default(), Instant::now());
        let text = |n| format!("JetStream consumer 'A > S > c'{}' has failed", "x".repeat(n));
        assert_eq!((1..200).filter(|n| warnings.admit(&text(*n), now)).count(), MAX_KINDS + 25);
        assert!(warnings.admit("The disk is full", now));
    }
}
