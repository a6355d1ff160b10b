//! The memory that a consumer charges to the [working memory](jetstream_api::working_memory) of its
//! account.
//!
//! The charges are recomputed from the consumer's state whenever the driver has drained the
//! effects, so the code that changes the state need not update the charges. A follower is charged
//! too, but is never refused.

use jetstream_api::working_memory::{Use, WorkingMemory};
use jetstream_util::meter::{Charge, ROUNDING_BYTES};

/// The size of a pending message's record, including its redelivery count. The consumer's progress,
/// its store and its committed state each have a copy.
const RECORD_BYTES: u64 = 28;
/// The size of a pending message's entries in the index for order per key, whose pages are partly
/// empty.
const ORDER_BYTES: u64 = 48;

/// The charges of one consumer. Most consumers are too small to be charged, and allocate nothing.
#[derive(Default)]
pub(super) struct Charges(Option<Box<Amounts>>);

struct Amounts {
    pulls: Charge,
    pending: Charge,
    /// Whether the consumer has reported that it waits for memory.
    has_reported_wait: bool,
}

impl Charges {
    /// Sets the charges for `pulls` bytes of pull requests, for `records` records of pending
    /// messages, and for `ordered` messages in the index for order per key.
    pub(super) fn update(
        &mut self,
        pulls: u64,
        records: usize,
        ordered: usize,
        memory: &WorkingMemory,
    ) {
        let pending = records as u64 * RECORD_BYTES + ordered as u64 * ORDER_BYTES;
        if pulls.max(pending) < ROUNDING_BYTES {
            self.0 = None;
            return;
        }
        let charges = self.0.get_or_insert_with(|| {
            Box::new(Amounts {
                pulls: memory.charge(Use::Pulls),
                pending: memory.charge(Use::Pending),
                has_reported_wait: false,
            })
        });
        charges.pulls.set_rounded(pulls);
        charges.pending.set_rounded(pending);
    }

    /// Returns whether the account has room for another waiting pull request.
    pub(super) fn admits_pull(&self, memory: &WorkingMemory) -> bool {
        self.0.as_ref().is_none_or(|it| memory.admits(Use::Pulls, &it.pulls))
    }

    /// Returns whether the account has room for further pending messages.
    pub(super) fn admits_pending(&self, memory: &WorkingMemory) -> bool {
        self.0.as_ref().is_none_or(|it| memory.admits(Use::Pending, &it.pending))
    }

    /// Records that new messages wait for memory, and returns whether the wait must be reported.
    /// The consumer retries every few milliseconds, so the wait is reported only once until the
    /// charges have been released.
    pub(super) fn begin_wait(&mut self) -> bool {
        self.0.as_mut().is_some_and(|it| !std::mem::replace(&mut it.has_reported_wait, true))
    }
}
