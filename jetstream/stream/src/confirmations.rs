//! Confirmations of acknowledgements that wait until a replicated work queue has removed their
//! jobs.
//!
//! A confirmation is the reply to a consumer's acknowledgement. Until a job is removed, only the
//! consumer's log records that the job is done, and that record is lost if the consumer is deleted.
//! The stream holds the confirmations, so that they survive the deletion of the consumer and a
//! change of its leader.
//!
//! Invariant: a held confirmation is sent only when its job is gone from the local replica, or a
//! mirror or source has begun to read the queue. Otherwise the confirmation is dropped, and the
//! client may retry.

use super::outbox::Outbox;
use super::{OutboundMessage, QueueReaders, Stream, StreamEffect};
use bytes::Bytes;
use jetstream_api::config::RetentionPolicy;
use jetstream_api::intervention::Intervention;
use jetstream_api::types::StreamSequence;
use jetstream_api::working_memory::{Use, WorkingMemory};
use jetstream_util::meter::Charge;
use jetstream_util::time::Instant;
use std::collections::BTreeMap;
use std::time::Duration;

/// How often the stream looks for jobs that a purge, a limit or a snapshot has removed.
const SWEEP_INTERVAL: Duration = Duration::from_millis(250);
/// A confirmation is dropped after this many sweeps. That is 30 seconds, which is longer than an
/// election or a client's timeout.
const MAX_SWEEPS: u8 = 120;
/// The bytes that a held confirmation takes besides its reply subject.
const OVERHEAD: usize = 128;

/// The confirmations that one stream holds.
pub(super) struct HeldConfirmations {
    /// Each job and reply subject, with the number of sweeps that it has waited.
    waiting: BTreeMap<(StreamSequence, Bytes), u8>,
    bytes: usize,
    charge: Charge,
    sweep_at: Option<Instant>,
}

impl HeldConfirmations {
    pub(super) fn new(memory: &WorkingMemory) -> Self {
        let charge = memory.charge(Use::Replies);
        HeldConfirmations { waiting: BTreeMap::new(), bytes: 0, charge, sweep_at: None }
    }

    pub(super) fn deadline(&self) -> Option<Instant> {
        self.sweep_at
    }

    fn is_empty(&self) -> bool {
        self.waiting.is_empty()
    }

    /// Holds a confirmation, or drops it if the account's working memory is exhausted. The
    /// acknowledgement itself is applied in any case, and its client may ask again.
    fn hold(
        &mut self,
        job: StreamSequence,
        reply: Bytes,
        memory: &WorkingMemory,
        outbox: &mut Outbox,
        now: Instant,
    ) {
        if memory.admits(Use::Replies, &self.charge) {
            self.insert(job, reply, 0, now);
        } else {
            outbox.intervene(Intervention::WorkingMemory, reply);
        }
    }

    /// Sends the confirmations for a job whose removal has been applied.
    pub(super) fn confirm(&mut self, job: StreamSequence, outbox: &mut Outbox) {
        while let Some(reply) = self.pop(job) {
            outbox.push(confirmation(reply));
        }
    }

    /// Sends the confirmations of the jobs for which `is_due` holds, and drops the confirmations
    /// that have waited too long.
    pub(super) fn sweep(
        &mut self,
        mut is_due: impl FnMut(StreamSequence) -> bool,
        memory: &WorkingMemory,
        outbox: &mut Outbox,
        now: Instant,
    ) {
        for ((job, reply), sweeps) in std::mem::replace(self, Self::new(memory)).waiting {
            if is_due(job) {
                outbox.push(confirmation(reply));
            } else {
                self.insert(job, reply, sweeps + 1, now);
            }
        }
    }

    /// Panics if confirmations wait without a timer, or bytes are counted without a confirmation.
    pub(super) fn check_invariants(&self) {
        assert!(self.is_empty() || self.sweep_at.is_some(), "confirmations are never swept");
        assert_eq!(self.is_empty(), self.bytes == 0, "bytes of confirmations");
    }

    fn insert(&mut self, job: StreamSequence, reply: Bytes, sweeps: u8, now: Instant) {
        let bytes = reply.len() + OVERHEAD;
        if sweeps >= MAX_SWEEPS {
            return;
        }
        if self.waiting.insert((job, reply), sweeps).is_none() {
            self.bytes += bytes;
            self.charge.set_rounded(self.bytes as u64);
        }
        self.sweep_at.get_or_insert(now.saturating_add(SWEEP_INTERVAL));
    }

    /// Takes one of the reply subjects that wait for `job`.
    fn pop(&mut self, job: StreamSequence) -> Option<Bytes> {
        let (key, _) = self.waiting.range((job, Bytes::new())..).next()?;
        let key = (key.0 == job).then(|| key.clone())?;
        self.waiting.remove(&key);
        self.bytes -= key.1.len() + OVERHEAD;
        self.charge.set_rounded(self.bytes as u64);
        Some(key.1)
    }
}

fn confirmation(reply: Bytes) -> StreamEffect {
    StreamEffect::Send(OutboundMessage::answer(reply, Bytes::new()))
}

impl Stream {
    /// Whether the confirmation of an acknowledgement means that its job is removed. This is not
    /// the case if jobs are kept for a mirror or source, which must not delay the workers.
    pub fn confirms_removals(&self) -> bool {
        self.config.retention == RetentionPolicy::WorkQueue
            && self.is_replicated()
            && self.replica_status().readers != QueueReaders::Copies
    }

    /// Whether clients wait for the removal of their jobs.
    pub fn holds_confirmations(&self) -> bool {
        !self.confirmations.is_empty()
    }

    /// Holds the confirmation of a committed acknowledgement, or returns the reply subject if the
    /// confirmation need not wait. This call may change [`Stream::next_deadline`].
    pub fn hold_confirmation(
        &mut self,
        job: StreamSequence,
        reply: Bytes,
        now: Instant,
    ) -> Option<Bytes> {
        if !self.confirms_removals()
            || self.replication.has_removed(job, &mut self.store, self.last_sequence)
        {
            return Some(reply);
        }
        self.confirmations.hold(job, reply, &self.context.memory, &mut self.outbox, now);
        None
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn delayed_ack_confirmations_count_as_working_memory_until_their_message_is_removed() {
        let memory = WorkingMemory::default();
        let mut held = HeldConfirmations::new(&memory);
        let reply = Bytes::from(vec![b'r'; (1 << 20) - OVERHEAD]);
        for (job, sweeps) in [(1, MAX_SWEEPS), (2, 0), (2, 0), (3, 0)] {
            held.insert(StreamSequence::new(job), reply.clone(), sweeps, Instant::EARLIEST);
        }
        assert_eq!(memory.report().used, 2 << 20);
        let found = [1, 2, 2, 3].map(|job| held.pop(StreamSequence::new(job)).is_some());
        assert_eq!((found, memory.report().used), ([false, true, false, true], 0));
    }
}
