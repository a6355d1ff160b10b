//! Recovery from transient store errors: a full disk, a lack of file descriptors, a failed read.
//!
//! A message that the store rejects is refused, but other messages may still fit. Messages that the
//! store accepted but could not write stay in memory and are written once the error clears, and the
//! stream then resumes. The Go server accepts no messages until it is restarted.

use super::{ReplicatedMessage, Stream, rules};
use jetstream_store::error::{StoreError, StoreResult};
use jetstream_store::filter::SubjectFilter;
use jetstream_store::{Lookup, Store};
use jetstream_util::time::Now;

impl Stream {
    /// Fails a replica that could not store a committed message. After a transient error,
    /// [`Stream::trouble`] returns the error until the store has room for that message.
    pub(super) fn replica_write_failed(&mut self, message: &ReplicatedMessage, error: &StoreError) {
        self.store_failed(error.clone());
        if error.is_passing() {
            let ReplicatedMessage { subject, header, payload, .. } = message;
            let size =
                rules::stored_size(self.config.storage, subject.len(), header.len(), payload.len());
            self.failure.refused(error.clone(), size);
        }
    }

    /// Flushes the store if that is quick. Returns `true` if a job should sync the store instead;
    /// pass the job's result to [`Stream::synced`].
    pub fn must_make_room(&mut self) -> bool {
        let has_failed = self.write_error().is_some();
        let Some(store) = self.store.get().free() else { return false };
        // Once the store has failed, a sync job is useful only if there are removals that the store
        // has not persisted yet.
        !store.try_flush() && (!has_failed || !store.keeps_removals())
    }

    /// Takes the slow part of a due retry, to be run as a job. Pass the result to
    /// [`Stream::retried`].
    pub fn take_retry(
        &mut self,
        now: Now,
    ) -> Option<impl FnOnce(&mut dyn Store) -> bool + Send + use<>> {
        self.failure.deadline().filter(|deadline| *deadline <= now.steady)?;
        self.failure.retry_later(now.steady);
        let has_failed = self.write_error().is_some();
        let size = self.failure.refusal().map(|it| it.1);
        Some(move |store: &mut dyn Store| {
            if let Err(error) = store.try_again() {
                return !error.is_passing();
            }
            // A failed store resumes even without room for the refused message, because smaller
            // messages may fit.
            size.is_none_or(|size| store.has_room(size)) || has_failed
        })
    }

    /// Completes a retry. The interval until the next retry starts now, so that slow retries leave
    /// time for the other timers.
    pub fn retried(&mut self, has_recovered: bool, now: Now) {
        if has_recovered { self.resume(now) } else { self.failure.retry_later(now.steady) }
    }

    /// Resumes accepting messages if the store has recovered.
    pub(super) fn resume(&mut self, now: Now) {
        self.failure.retry_later(now.steady);
        if let Err(error) = self.store.with(|store| store.try_again()) {
            if error.needs_restart() {
                // The error is now permanent, and the shard must be told.
                self.failure = Default::default();
                self.store_failed(error);
            }
            return;
        }

        let trouble = self.trouble().cloned();
        if self.write_error().is_some() {
            self.failure.set_error(None);
            self.outbox.resume();
            self.rollups.resume();
            if let Err(error) = self.record_last_message().and_then(|()| self.resume_batch(now)) {
                self.store_failed(error);
                return;
            }
        }
        if self
            .failure
            .refusal()
            .is_some_and(|(_, size)| !self.store.with(|store| store.has_room(*size)))
        {
            return;
        }

        self.failure = Default::default();
        if let Some(error) = trouble {
            self.incidents.resumed(&error, self.last_sequence);
        }
        let (account, name) = (&self.context.account, &self.config.name);
        self.outbox.warn(format!("JetStream stores messages on stream '{account} > {name}' again"));
        if self.is_replicated() {
            // Keep the existing links. New links would resume after the stored messages, and
            // duplicate the messages that are proposed but not yet stored.
            self.sourcing.wake_idle(now.steady);
        } else if self.config.mirror.is_some() || !self.config.sources.is_empty() {
            self.start_sourcing(now);
        }
    }

    /// Advances the last sequence past messages that the store has accepted although the write
    /// returned an error, and reports those messages as stored.
    fn record_last_message(&mut self) -> StoreResult<()> {
        self.drain_store();
        let last = self.store.fast_state().last_seq;
        while self.last_sequence < last {
            let next = self.last_sequence.next();
            let Lookup::Found(message) =
                self.store.with(|store| store.load_next(&SubjectFilter::All, next))?
            else {
                self.last_sequence = last;
                break;
            };
            self.last_sequence = message.sequence();
            self.outbox.stored(message.sequence(), message.subject_bytes());
        }
        Ok(())
    }
}
