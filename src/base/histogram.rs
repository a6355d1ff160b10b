//! A lock-free histogram that any thread may update and read.

use std::sync::atomic::{AtomicU64, Ordering};

/// The number of buckets (classes), excluding the overflow bucket.
pub(crate) const CLASSES: usize = 12;

/// The upper bound of the first bucket in a histogram of durations, in nanoseconds.
pub const FIRST_NANOS: u64 = 1_000;

/// Counts values in buckets (classes). Each bucket's upper bound is four times the bound of the
/// previous bucket.
#[derive(Debug)]
pub struct Histogram {
    first: u64,
    counts: [AtomicU64; CLASSES + 1],
    sum: AtomicU64,
}

/// The counts of a histogram at one point in time.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Snapshot {
    /// The upper bound of each bucket, with the cumulative number of values up to that bound.
    pub classes: Vec<(u64, u64)>,
    /// The total number of values.
    pub count: u64,
    /// The sum of all values.
    pub sum: u64,
}

impl Histogram {
    /// An empty histogram whose first class ends at `first`.
    pub const fn new(first: u64) -> Histogram {
        Histogram {
            first,
            counts: [const { AtomicU64::new(0) }; CLASSES + 1],
            sum: AtomicU64::new(0),
        }
    }

    /// Counts a value.
    pub fn record(&self, value: u64) {
        let mut class = 0;
        let mut end = self.first;
        while class < CLASSES && value > end {
            end = end.saturating_mul(4);
            class += 1;
        }
        if let Some(count) = self.counts.get(class) {
            count.fetch_add(1, Ordering::Relaxed);
        }
        self.sum.fetch_add(value, Ordering::Relaxed);
    }

    /// Returns the current counts.
    pub fn snapshot(&self) -> Snapshot {
        let mut classes = Vec::with_capacity(CLASSES);
        let mut end = self.first;
        let mut count = 0_u64;
        for (at, n) in self.counts.iter().enumerate() {
            count = count.saturating_add(n.load(Ordering::Relaxed));
            if at < CLASSES {
                classes.push((end, count));
                end = end.saturating_mul(4);
            }
        }
        Snapshot { classes, count, sum: self.sum.load(Ordering::Relaxed) }
    }
}

impl Snapshot {
    /// Adds the counts of `other`, which must have the same classes.
    pub fn add(&mut self, other: &Snapshot) {
        for ((_, count), (_, more)) in self.classes.iter_mut().zip(&other.classes) {
            *count = count.saturating_add(*more);
        }
        self.count = self.count.saturating_add(other.count);
        self.sum = self.sum.saturating_add(other.sum);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn bucket_counts_are_cumulative() {
        let histogram = Histogram::new(10);
        for value in [0, 10, 11, 40, 41, u64::MAX / 8] {
            histogram.record(value);
        }
        let mut snapshot = histogram.snapshot();
        assert_eq!(snapshot.classes[..4], [(10, 2), (40, 4), (160, 5), (640, 5)]);
        assert_eq!(snapshot.classes.len(), CLASSES);
        assert_eq!(snapshot.count, 6);
        let other = snapshot.clone();
        snapshot.add(&other);
        assert_eq!((snapshot.classes[1], snapshot.count), ((40, 8), 12));
    }
}
