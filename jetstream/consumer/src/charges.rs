//! What a consumer charges to the [working memory](jetstream_api::working_memory) of its account.
//!
//! The charges are computed from the consumer's state whenever its effects have been drained, so no
//! change of that state can forget them. A follower is charged too, but is never refused.

use super::subject_order::IndexState;
use super::{Consumer, ConsumerEffect, Mode};
use jetstream_api::consumer::subjects::next_subscription;
use jetstream_api::working_memory::{Use, WorkingMemory};
use jetstream_util::meter::{Charge, ROUNDING_BYTES};

/// The size of a pending message's record, including its redelivery count. The consumer's progress,
/// its store and its committed state each have a copy.
const RECORD_BYTES: u64 = 28;
/// The size of a pending message's entries in the index for order per key, whose pages are partly
/// empty.
const ORDER_BYTES: u64 = 48;

/// The charges of one consumer. Most consumers are too small to have any.
pub(super) struct Charges {
    pulls: Charge,
    pending: Charge,
    /// Whether the consumer has reported that it waits for memory.
    has_reported_wait: bool,
}

impl Consumer {
    /// The working memory of the consumer's account.
    pub fn working_memory(&self) -> &WorkingMemory {
        &self.context.memory
    }

    /// Brings the charges up to date.
    pub(super) fn update_charges(&mut self) {
        let pulls = match &self.mode {
            Mode::Pull(pull) => {
                pull.waiting.bytes() + pull.absent.as_ref().map_or(0, |it| it.bytes)
            }
            Mode::Push(_) => 0,
        };
        let committed = self.committed_store().map_or(0, |it| it.last_state().pending.len());
        let records = self.progress.pending.len() + self.store.last_state().pending.len();
        // An index that a job is still building is charged too, or other users could take its
        // memory.
        let has_order = self.subject_order.is_some() || self.index_state != IndexState::Current;
        let ordered = if has_order { self.progress.pending.len() } else { 0 };
        let pending = (records + committed) as u64 * RECORD_BYTES + ordered as u64 * ORDER_BYTES;

        if pulls.max(pending) < ROUNDING_BYTES {
            self.charges = None;
            return;
        }
        let memory = &self.context.memory;
        let charges = self.charges.get_or_insert_with(|| {
            Box::new(Charges {
                pulls: memory.charge(Use::Pulls),
                pending: memory.charge(Use::Pending),
                has_reported_wait: false,
            })
        });
        charges.pulls.set_rounded(pulls);
        charges.pending.set_rounded(pending);
    }

    /// Returns whether the account has room for another waiting pull request.
    pub(super) fn has_memory_for_pull(&self) -> bool {
        self.charges.as_ref().is_none_or(|it| self.context.memory.admits(Use::Pulls, &it.pulls))
    }

    /// Returns whether the account has room for further pending messages.
    pub(super) fn has_memory_for_pending(&self) -> bool {
        self.charges.as_ref().is_none_or(|it| self.context.memory.admits(Use::Pending, &it.pending))
    }

    /// Reports that new messages wait for memory. The consumer retries every few milliseconds, so
    /// it reports only once until its charges have been released.
    pub(super) fn report_wait_for_memory(&mut self) {
        let Some(charges) = &mut self.charges else { return };
        if !std::mem::replace(&mut charges.has_reported_wait, true) {
            self.report_lack_of_memory();
        }
    }

    /// Reports a refusal under the subject of the consumer's requests or deliveries.
    pub(super) fn report_lack_of_memory(&mut self) {
        let subject = match &self.mode {
            Mode::Pull(_) => next_subscription(self.stream(), self.name()).into(),
            Mode::Push(push) => push.subject.clone(),
        };
        self.effect(ConsumerEffect::OutOfMemory(subject));
    }
}
