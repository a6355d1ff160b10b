//! Storing a message or a skip at the end of the stream.

use super::record::Record;
use super::slots::Slot;
use super::{MemoryStore, record};
use crate::error::{StoreError, StoreResult};
use crate::limits::{Admission, StreamUsage};
use crate::{DiscardNewCheck, NewMessage, StoreEffect, StoreReceipt};
use jetstream_api::config::DiscardPolicy;
use jetstream_api::types::{MAX_SEQUENCE, StreamSequence};
use jetstream_util::time::{Now, Timestamp};

impl MemoryStore {
    pub(super) fn store(
        &mut self,
        message: &NewMessage<'_>,
        sequence: StreamSequence,
        timestamp: Timestamp,
        check: DiscardNewCheck,
        now: Now,
    ) -> StoreResult<StoreReceipt> {
        self.check_open()?;
        let bytes = record::accounted_size(
            message.subject.len(),
            message.header.len(),
            message.payload.len(),
        );
        if check == DiscardNewCheck::Enforce {
            self.check_discard_new(message, bytes)?;
        }
        let sequence = self.next_sequence(sequence)?;
        let record = record::encode(message, timestamp, &mut self.scratch)
            .ok_or(StoreError::MessageTooLarge)?;

        if self.slots.is_empty() {
            self.first = sequence;
        }
        let linked = self.link_last(message.subject, sequence);
        let previous = linked.map_or(0, |(previous, _)| previous);
        self.slots.push(sequence, Slot { record, previous, next: 0 });
        self.bytes = self.bytes.saturating_add(bytes);
        self.last = sequence;
        self.last_time = timestamp;
        self.sources.record(message.header, timestamp);
        self.effects.push_back(StoreEffect::Added { sequence: sequence.into(), bytes });

        if let (Some((_, state)), Some(limit)) = (linked, self.max_per_subject()) {
            // Remove the subject's oldest messages, following its links.
            let mut first = state.first;
            for _ in limit..state.messages {
                let next = self.slots.get(first).map_or(0, |slot| slot.next);
                self.remove_one(first);
                first = next;
            }
        }
        self.enforce_stream_limits();
        self.track_expiry(sequence, message.ttl, timestamp, now);
        if let Some(schedules) = &mut self.schedules {
            schedules.on_stored(sequence, message.subject, message.header, timestamp, now.wall);
        }
        Ok(StoreReceipt { sequence: sequence.into(), timestamp, bytes })
    }

    /// Advances the last sequence to `last` without storing anything.
    pub(super) fn skip_to(&mut self, last: u64, now: Now) {
        self.last = last;
        if self.last_time.is_zero() {
            self.last_time = now.wall;
        }
        if self.slots.is_empty() {
            self.first = last.saturating_add(1);
        }
    }

    /// The next message's sequence. Fails if `given` is neither that sequence nor zero.
    pub(super) fn next_sequence(&self, given: StreamSequence) -> StoreResult<u64> {
        let next = self.last.saturating_add(1);
        if given.get() != next && !given.is_zero() {
            return Err(StoreError::SequenceMismatch);
        }
        if next > MAX_SEQUENCE { Err(StoreError::SequencesExhausted) } else { Ok(next) }
    }

    /// Checks whether a stream that discards new messages has room for this one.
    fn check_discard_new(&self, message: &NewMessage<'_>, bytes: u64) -> StoreResult<()> {
        if self.config.discard != DiscardPolicy::New {
            return Ok(());
        }

        let subject =
            if message.subject.is_empty() { None } else { self.subjects.find(message.subject) };
        let of_subject = subject.map_or(0, |subject| subject.messages);
        let held = StreamUsage { messages: self.slots.len(), bytes: self.bytes, of_subject };
        Admission::check(&self.config, held, message.header, bytes)?.confirm(|| {
            let oldest = subject.and_then(|subject| self.slots.get(subject.first));
            Ok(oldest.map_or(0, |slot| Record(&slot.record).accounted_size()))
        })?;
        Ok(())
    }
}
