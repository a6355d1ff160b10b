//! Batches of messages. An atomic batch is stored completely or not at all. A fast batch is stored
//! message by message, with flow control instead of an acknowledgement for each message.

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
pub(super) use commit::{STEP_BYTES, step_cost};
pub(super) use context::StagingContext;
pub(super) use fast::FastBatches;
pub(super) use reply::FastReply;

/// The longest id of a batch.
const MAX_ID_LEN: usize = 64;
