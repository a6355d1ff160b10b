//! Batches: atomic ones, stored as a whole or not at all, and fast ones, stored
//! message by message with flow control instead of acknowledgements.

mod atomic;
mod commit;
mod context;
mod fast;
mod publish;
mod recovery;
mod reply;
#[cfg(test)]
mod tests;

pub(super) use atomic::{AbandonReason, AtomicBatches};
pub(super) use commit::{PART_BYTES, part_cost};
pub(super) use context::StagingContext;
pub(super) use fast::FastBatches;
pub(super) use reply::FastReply;

/// The longest id of a batch.
const MAX_ID_LEN: usize = 64;
