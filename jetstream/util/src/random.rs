//! Randomness for the engines: jitter, elections, inboxes, and the ids of pins, flow control
//! requests and advisories.
//!
//! The randomness comes from a seed, so that a run can be repeated. It is not suitable for
//! security: the generated values must be distinct, but need not be secret.

use crate::base62::digit;
use std::time::Duration;

/// Length of the ids of advisories.
const ID_LEN: usize = 22;
/// Length of the random part of inboxes.
const INBOX_LEN: usize = 8;

/// A generator of 64 bits of state (SplitMix64).
#[derive(Clone, Debug)]
pub struct Random(u64);

impl Random {
    /// A deterministic generator for this seed.
    pub fn new(seed: u64) -> Self {
        Random(seed)
    }

    /// Returns 64 random bits.
    #[expect(clippy::should_implement_trait, reason = "it never ends, and is no iterator")]
    pub fn next(&mut self) -> u64 {
        self.0 = self.0.wrapping_add(0x9e37_79b9_7f4a_7c15);
        let mut mixed = self.0;
        mixed = (mixed ^ (mixed >> 30)).wrapping_mul(0xbf58_476d_1ce4_e5b9);
        mixed = (mixed ^ (mixed >> 27)).wrapping_mul(0x94d0_49bb_1331_11eb);
        mixed ^ (mixed >> 31)
    }

    /// Returns 32 random bits.
    pub fn bits(&mut self) -> u32 {
        (self.next() >> 32) as u32
    }

    /// Returns a number below `bound`, which must not be 0.
    pub fn below(&mut self, bound: u64) -> u64 {
        self.next() % bound.max(1)
    }

    /// A time shorter than `below`.
    pub fn duration(&mut self, below: Duration) -> Duration {
        Duration::from_nanos(self.below(u64::try_from(below.as_nanos()).unwrap_or(u64::MAX)))
    }

    /// A time from `range.0` up to, but not including, `range.1`.
    pub fn between(&mut self, range: (Duration, Duration)) -> Duration {
        let width = range.1.saturating_sub(range.0).as_micros() as u64;
        range.0 + Duration::from_micros(self.below(width))
    }

    /// Appends `len` letters and digits.
    pub fn append_name(&mut self, len: usize, out: &mut String) {
        out.extend((0..len).map(|_| char::from(digit(self.next() >> 32))));
    }

    /// An id for an advisory.
    pub fn id(&mut self) -> String {
        let mut id = String::with_capacity(ID_LEN);
        self.append_name(ID_LEN, &mut id);
        id
    }

    /// Returns a unique subject below `prefix`.
    pub fn inbox(&mut self, prefix: &str) -> String {
        let mut inbox = format!("{prefix}.");
        self.append_name(INBOX_LEN, &mut inbox);
        inbox
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn ids_are_distinct_and_determined_by_the_seed() {
        let (mut one, mut other) = (Random::new(7), Random::new(7));
        let first = one.id();
        assert_eq!(first, other.id());
        assert_ne!(first, one.id());
        assert_ne!(first, Random::new(8).id());
        assert_eq!(first.len(), 22);
        assert!(first.bytes().all(|byte| byte.is_ascii_alphanumeric()));
    }

    #[test]
    fn random_inbox_has_a_fixed_length_and_random_duration_is_below_its_bound() {
        let inbox = Random::new(1).inbox("$JSC.R");
        assert!(inbox.starts_with("$JSC.R."));
        assert_eq!(inbox.len(), "$JSC.R.".len() + 8);
        assert!(Random::new(3).duration(Duration::from_millis(100)) < Duration::from_millis(100));
    }
}
