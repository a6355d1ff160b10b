//! Confirmations of acknowledgements that wait until a replicated work queue has removed their jobs.
//!
//! Until then only the consumer's log says that a job is done, and the consumer may be deleted. The
//! stream holds them, so they outlast the consumer and its leadership.
//!
//! Invariant: a held confirmation is sent only when its job is gone from the local replica, or the
//! queue has got a mirror or source. Otherwise it is dropped, and its client may ask again.

use super::{Outbound, QueueReaders, Stream, StreamEffect};
use crate::config::RetentionPolicy;
use crate::types::StreamSequence;
use crate::util::clock::ClockStep;
use crate::util::time::Timestamp;
use bytes::Bytes;
use std::collections::BTreeMap;
use std::time::Duration;

/// How often the stream looks for jobs that a purge, a limit or a snapshot has removed.
const SWEEP_INTERVAL: Duration = Duration::from_millis(250);
/// A confirmation is dropped after so many sweeps, which outlast elections and a client's patience.
const MAX_SWEEPS: u8 = 120;
/// The bytes of one stream's reply subjects, each counted with [`OVERHEAD`] more.
const MAX_BYTES: usize = 4 << 20;
const OVERHEAD: usize = 128;

/// The confirmations that one stream holds.
#[derive(Default)]
pub(super) struct HeldConfirmations {
    /// Each job and reply subject, with the number of sweeps that it has waited.
    waiting: BTreeMap<(StreamSequence, Bytes), u8>,
    bytes: usize,
    sweep_at: Option<Timestamp>,
}

impl HeldConfirmations {
    pub(super) fn deadline(&self) -> Option<Timestamp> {
        self.sweep_at
    }

    pub(super) fn clock_stepped(&mut self, step: ClockStep) {
        step.shift(&mut self.sweep_at);
    }

    fn insert(&mut self, job: StreamSequence, reply: Bytes, sweeps: u8, now: Timestamp) {
        let bytes = reply.len() + OVERHEAD;
        if sweeps >= MAX_SWEEPS || self.bytes + bytes > MAX_BYTES {
            return;
        }
        if self.waiting.insert((job, reply), sweeps).is_none() {
            self.bytes += bytes;
        }
        self.sweep_at.get_or_insert(now.saturating_add(SWEEP_INTERVAL));
    }

    /// Takes one of the reply subjects that wait for `job`.
    fn pop(&mut self, job: StreamSequence) -> Option<Bytes> {
        let (key, _) = self.waiting.range((job, Bytes::new())..).next()?;
        let key = (key.0 == job).then(|| key.clone())?;
        self.waiting.remove(&key);
        self.bytes -= key.1.len() + OVERHEAD;
        Some(key.1)
    }
}

impl Stream {
    /// Whether the confirmation of an acknowledgement means that its job is removed. A job stays for
    /// a mirror or source, which must not hold up the workers.
    pub fn confirms_removals(&self) -> bool {
        self.config.retention == RetentionPolicy::WorkQueue
            && self.is_replicated()
            && self.replica_status().readers != QueueReaders::Copies
    }

    /// Whether clients wait for the removal of their jobs.
    pub fn holds_confirmations(&self) -> bool {
        !self.confirmations.waiting.is_empty()
    }

    /// Holds the confirmation of a committed acknowledgement, or returns its subject if it need not
    /// wait. The stream's deadline may have changed.
    pub(crate) fn hold_confirmation(
        &mut self,
        job: StreamSequence,
        reply: Bytes,
        now: Timestamp,
    ) -> Option<Bytes> {
        if !self.confirms_removals() || self.has_removed(job) {
            return Some(reply);
        }
        self.confirmations.insert(job, reply, 0, now);
        None
    }

    /// Sends the confirmations for a job whose removal is applied.
    pub(super) fn confirm_removal(&mut self, job: StreamSequence) {
        while let Some(reply) = self.confirmations.pop(job) {
            self.send_confirmation(reply);
        }
    }

    /// Sends the confirmations that need not wait any longer, and drops the old ones.
    pub(super) fn sweep_confirmations(&mut self, now: Timestamp) {
        let is_copied = self.replica_status().readers == QueueReaders::Copies;
        for ((job, reply), sweeps) in std::mem::take(&mut self.confirmations).waiting {
            if is_copied || self.has_removed(job) {
                self.send_confirmation(reply);
            } else {
                self.confirmations.insert(job, reply, sweeps + 1, now);
            }
        }
    }

    fn send_confirmation(&mut self, reply: Bytes) {
        self.outbox.push(StreamEffect::Send(Outbound::answer(reply, Bytes::new())));
    }

    /// Whether a message is known to be removed, rather than lost or still to come.
    fn has_removed(&mut self, job: StreamSequence) -> bool {
        !self.store.is_leased()
            && self.replica_status().is_consistent
            && self.lost().is_none()
            && job <= self.position().min(self.last_sequence)
            && self.store.next_sequence_from(job) != Some(job)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn held_confirmations_are_bounded_and_leave_with_their_own_job() {
        let mut held = HeldConfirmations::default();
        let reply = Bytes::from(vec![b'r'; MAX_BYTES / 2 - OVERHEAD]);
        for (job, sweeps) in [(1, MAX_SWEEPS), (2, 0), (2, 0), (3, 0), (4, 0)] {
            held.insert(StreamSequence::new(job), reply.clone(), sweeps, Timestamp::ZERO);
        }
        let found = [1, 2, 2, 3, 4].map(|job| held.pop(StreamSequence::new(job)).is_some());
        assert_eq!((found, held.bytes), ([false, true, false, true, false], 0));
    }
}
