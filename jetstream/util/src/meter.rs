//! Counting the memory that many owners hold for one account or server (docs/limits.md).
//!
//! Invariant: the total of a [`Meter`] is the sum of its live [`Charge`]s. A charge is stored next
//! to the data that it counts, so dropping the data always releases the charge.

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

/// The unit of [`Charge::set_rounded`].
pub const ROUNDING_BYTES: u64 = 16 << 10;

/// A sum of bytes that threads share. A clone is the same meter.
#[derive(Clone, Debug, Default)]
pub struct Meter(Arc<Total>);

/// The total has its own cache line, so that one shard's meter does not slow down another shard's.
#[derive(Debug, Default)]
#[repr(align(64))]
struct Total(AtomicU64);

impl Meter {
    /// The bytes of all charges.
    pub fn total(&self) -> u64 {
        self.0.0.load(Ordering::Relaxed)
    }

    /// Counts `bytes` until the result is dropped.
    pub fn charge(&self, bytes: u64) -> Charge {
        let mut charge = Charge { meter: self.clone(), bytes: 0 };
        charge.set(bytes);
        charge
    }
}

/// One owner's part of a [`Meter`].
#[derive(Debug, Default)]
pub struct Charge {
    meter: Meter,
    bytes: u64,
}

impl Charge {
    /// Replaces the number of bytes. The meter is written only if the number changes.
    pub fn set(&mut self, bytes: u64) {
        if bytes != self.bytes {
            // Both the subtraction and the addition wrap around, so the total decreases if the
            // charge shrinks.
            self.meter.0.0.fetch_add(bytes.wrapping_sub(self.bytes), Ordering::Relaxed);
            self.bytes = bytes;
        }
    }

    /// The bytes of this charge.
    pub fn bytes(&self) -> u64 {
        self.bytes
    }

    /// The bytes of the meter's other charges.
    pub fn others(&self) -> u64 {
        self.meter.total().saturating_sub(self.bytes)
    }

    /// Whether the charge counts nothing.
    pub fn is_zero(&self) -> bool {
        self.bytes == 0
    }

    /// Like [`Charge::set`], but rounds down to a multiple of [`ROUNDING_BYTES`]. Use this on the
    /// message path, where shards must rarely write to shared memory.
    pub fn set_rounded(&mut self, bytes: u64) {
        self.set(bytes - bytes % ROUNDING_BYTES);
    }
}

impl Drop for Charge {
    fn drop(&mut self) {
        self.set(0);
    }
}
