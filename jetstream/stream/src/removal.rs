//! Removing messages from a stream: delete and purge.

use super::Stream;
use super::message::StreamEffect;
use jetstream_api::config::StorageType;
use jetstream_api::error::{ApiError, ErrorKind};
use jetstream_api::types::MAX_SEQUENCE;
use jetstream_api::types::StreamSequence;
use jetstream_store::error::{StoreError, StoreResult};
use jetstream_store::filter::SubjectFilter;
use jetstream_store::limits::LARGE;
use jetstream_store::{Access, BulkCause, PurgeRequest, Store, StoreEffect};
use jetstream_util::time::Now;

/// The result of purging a store.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct PurgedStore {
    messages: StoreResult<u64>,
    /// The store's last sequence before the purge.
    pub(super) last_before: StreamSequence,
    /// The first remaining message that matches the filter.
    matching_first: StreamSequence,
    /// The effects that the store reported. If the effects stayed in the store, consumers would
    /// receive them as soon as a job returns the store, and before they are told of the purge.
    effects: Vec<StoreEffect>,
}

impl PurgedStore {
    /// Purges a store. If the purge replaces the directory of a file store, this function also
    /// waits until the replacement is complete, so that the next access does not have to wait.
    pub fn of(store: &mut dyn Store, request: &PurgeRequest) -> PurgedStore {
        save_purged_ahead(store, request);
        let purged = PurgedStore::without_sync(store, request);
        if store.has_unfinished_purge() && store.fast_state().messages == 0 {
            // The store remembers any error.
            let _ = store.sync();
        } else if request.keep > 0 {
            // A Go server skips a purge with `keep` when it replays the log, so flush the
            // tombstones, which must be in the files after a crash. The next flush reports any
            // error.
            store.try_flush();
        }
        purged
    }

    /// Returns the number of messages that a failed purge has removed before the error.
    pub(super) fn removed_before_error(&self) -> Option<u64> {
        let counts = self.effects.iter().map(|effect| match effect {
            StoreEffect::Removed { .. } => 1,
            StoreEffect::RemovedMany { messages, .. } => *messages,
            _ => 0,
        });
        self.messages.is_err().then(|| counts.sum())
    }

    fn without_sync(store: &mut dyn Store, request: &PurgeRequest) -> PurgedStore {
        let last_before = store.fast_state().last_seq;
        // A stream cannot continue at a sequence that is too large for a record. A purge up to such
        // a sequence therefore has no upper bound, and leaves the last sequence unchanged.
        let has_no_end = request.below.is_zero() || request.below.get() > MAX_SEQUENCE;
        let messages = if request.filter.is_all() && has_no_end && request.keep == 0 {
            store.purge()
        } else {
            store.purge_matching(request)
        };
        let first = store.fast_state().first_seq;
        let matching_first = match &messages {
            Ok(_) if !request.filter.is_all() => {
                store.filtered_state(first, &request.filter).map(|state| state.first)
            }
            _ => Ok(first),
        };
        let effects = std::iter::from_fn(|| store.poll_effect()).collect();
        let matching_first = matching_first.unwrap_or(first);
        PurgedStore { messages, last_before, matching_first, effects }
    }
}

/// Saves the sequences that a purge is about to make a mirror skip. If the purge survived a crash
/// without this record, the mirror would mistake the sequences for copied messages.
fn save_purged_ahead(store: &mut dyn Store, request: &PurgeRequest) {
    let before = store.fast_state().last_seq.get();
    let last = request.below.get().saturating_sub(1);
    let skips = request.filter.is_all() && before < last && last < MAX_SEQUENCE;
    if skips && store.config().mirror.is_some() {
        let record = store.epochs().unwrap_or_default().after_purge_ahead(before, last);
        store.set_epochs(record.into());
        // The store remembers any error. Continue, because the purge may free the missing space.
        let _ = store.sync();
    }
}

impl Stream {
    /// Whether clients may delete messages.
    ///
    /// # Errors
    /// `10109` when sealed, `10057` when deleting is denied.
    pub fn check_delete(&self) -> Result<(), ApiError> {
        if self.config.sealed {
            return Err(ErrorKind::StreamSealed.into());
        }
        if self.config.deny_delete {
            return Err(ErrorKind::StreamMsgDeleteFailed.with("message delete not permitted"));
        }
        Ok(())
    }

    /// Returns whether erasing a message does more than removing it. An encrypted record is never
    /// overwritten, but must be kept out of remote storage.
    pub fn erases(&self) -> bool {
        use jetstream_api::remote::{is_marked, is_requested};
        let config = &self.config;
        let is_encrypted =
            self.context.is_encrypted && config.storage == jetstream_api::config::StorageType::File;
        !is_encrypted || is_requested(config) || is_marked(config)
    }

    /// Completes a client's delete with the store's result.
    ///
    /// # Errors
    /// `10057` if the removal has failed, `10043` if there was no such message.
    pub fn end_delete(
        &mut self,
        sequence: StreamSequence,
        removed: StoreResult<bool>,
        now: Now,
    ) -> Result<(), ApiError> {
        self.settle(now);
        match removed {
            Ok(true) => Ok(()),
            Ok(false) => Err(ErrorKind::SequenceNotFound.with(sequence)),
            Err(StoreError::Closed) => Err(ErrorKind::StreamMsgDeleteFailed.with("stream closed")),
            Err(error) => Err(ErrorKind::StreamMsgDeleteFailed.with(error)),
        }
    }

    /// Whether clients may purge.
    ///
    /// # Errors
    /// `10003` if the request has both a sequence and a number of messages to keep, `10109` if the
    /// stream is sealed, `10110` if purging is denied.
    pub fn check_purge(&self, request: &PurgeRequest) -> Result<(), ApiError> {
        if !request.below.is_zero() && request.keep > 0 {
            return Err(ErrorKind::BadRequest.into());
        }
        if self.config.sealed {
            return Err(ErrorKind::StreamSealed.into());
        }
        if self.config.deny_purge {
            return Err(ErrorKind::StreamPurgeFailed.with("stream purge not permitted"));
        }
        Ok(())
    }

    /// Completes a client's purge with the store's result. Returns the number of messages removed.
    ///
    /// # Errors
    /// `10051` if the purge has failed.
    pub fn end_purge(
        &mut self,
        request: PurgeRequest,
        purged: PurgedStore,
        now: Now,
    ) -> Result<u64, ApiError> {
        self.epochs.record_purged_ahead(purged.last_before, &self.config, &mut self.store);
        let purged = self.store_purged(request, purged);
        if purged.is_ok() && self.failure.deadline().is_some() {
            self.resume(now);
        }
        self.settle(now);
        purged.map_err(|error| match error {
            StoreError::Closed => ErrorKind::StreamGeneral.with("stream closed"),
            error => ErrorKind::StreamGeneral.with(error),
        })
    }

    /// Removes all messages, for example when an interest stream has lost its last consumer. If
    /// that may take long or wait for the disk, the purge is deferred; see
    /// [`has_rollup`](Stream::has_rollup).
    ///
    /// # Errors
    /// Any store error.
    pub fn purge_all(&mut self, now: Now) -> StoreResult<()> {
        let below = self.last_sequence.next();
        let request = PurgeRequest { filter: SubjectFilter::All, below, keep: 0 };
        if self.config.storage == StorageType::Memory && self.store.fast_state().messages < LARGE {
            self.purge_store(request)?;
        } else {
            self.rollups.push(request);
        }
        self.settle(now);
        Ok(())
    }

    /// Purges the store, and tells consumers where to continue.
    pub(super) fn purge_store(&mut self, request: PurgeRequest) -> StoreResult<u64> {
        let purged = self.store.with(|store| PurgedStore::without_sync(store, &request));
        self.store_purged(request, purged)
    }

    pub(super) fn store_purged(
        &mut self,
        request: PurgeRequest,
        purged: PurgedStore,
    ) -> StoreResult<u64> {
        let PurgedStore { messages, matching_first, effects, .. } = purged;

        // Report the purge before its bulk removal. Otherwise consumers would attribute the removal
        // to a limit, and report each unacknowledged message as terminated.
        let mut in_bulk = Vec::new();
        let mut listed = None;
        for effect in effects {
            match effect {
                StoreEffect::RemovedMany { bytes, .. } if messages.is_ok() => in_bulk.push(bytes),
                StoreEffect::Listed(messages) => listed = Some(messages),
                _ => self.take_store_effect(effect),
            }
        }
        let messages = messages?;
        if messages == 0 {
            listed = Some(Box::default());
        }
        // Drop the list if another job already has the store. That job may count a consumer's
        // pending messages, and its count would already reflect this purge.
        let listed = if self.store.is_leased() { None } else { listed };
        // If the purge has found corrupt messages, the store reports them as another bulk removal,
        // which neither the filter nor the list covers.
        let is_own = in_bulk.len() == 1 && (messages > 1 || request.filter.is_all());
        let cause = match &listed {
            _ if !is_own => BulkCause::Other,
            Some(listed) if !listed.is_empty() => BulkCause::ListedPurge,
            _ => BulkCause::Purge,
        };

        let state = self.store.fast_state();
        // A purge up to a sequence beyond the end of the stream advances the last sequence.
        self.last_sequence = self.last_sequence.max(state.last_seq);
        self.outbox.push(StreamEffect::Purged {
            filter: request.filter,
            stream_first: state.first_seq,
            matching_first,
            last: state.last_seq,
            listed,
        });
        for bytes in in_bulk {
            self.record_removed(bytes);
            self.outbox.push(StreamEffect::RemovedMany(cause));
        }
        self.drain_store();
        Ok(messages)
    }

    /// Purges the messages that a rollup replaces. If that may take long or wait for the disk, the
    /// purge is deferred, and the new message is not committed until it is done.
    pub(super) fn replace(&mut self, request: PurgeRequest) -> StoreResult<()> {
        let is_empty_after = request.filter.is_all() && request.keep == 0;
        let waits = self.store.peek(|store| store.removal_waits())
            || (is_empty_after && self.config.storage == StorageType::File);
        let is_small = !waits && self.store.fast_state().messages < LARGE;
        if !is_small && let SubjectFilter::Literal(subject) = &request.filter {
            let totals = self.store.with(|store| store.subjects_totals(subject))?;
            if totals.iter().all(|(_, messages)| *messages <= request.keep) {
                return Ok(());
            }
        }

        if is_small || self.store.with(|store| store.is_cached(&Access::Purge(request.clone()))) {
            match self.purge_store(request.clone()) {
                // After a read error, defer the purge. A deferred purge is retried until it
                // succeeds.
                Err(error) if error.is_failed_read() => {}
                purged => return purged.map(drop),
            }
        }

        // Messages stored in the meantime must stay, so bound the purge by sequence.
        let last = self.last_sequence;
        let below = if request.keep == 0 { last.next() } else { last };
        self.rollups.push(PurgeRequest { below, keep: 0, ..request });
        Ok(())
    }

    /// Whether a deferred purge is waiting and can run. A replica postpones the purge while it has
    /// a write error.
    pub fn has_rollup(&self) -> bool {
        self.rollups.has_waiting() && (self.write_error().is_none() || !self.is_replicated())
    }

    /// Takes the next deferred purge. The caller runs it and calls
    /// [`rolled_up`](Stream::rolled_up).
    pub fn take_rollup(&mut self) -> Option<PurgeRequest> {
        if self.has_rollup() { self.rollups.pop() } else { None }
    }

    /// Runs the deferred purges at once, for a caller that may wait for the disk. A purge that fails
    /// stays deferred, so that [`rolled_up`](Stream::rolled_up) handles its error.
    pub(super) fn run_rollups(&mut self) {
        while let Some(request) = self.take_rollup() {
            if self.purge_store(request.clone()).is_err() {
                return self.rollups.retry_first(request);
            }
        }
    }

    /// Completes a deferred purge.
    pub fn rolled_up(&mut self, request: PurgeRequest, purged: PurgedStore, now: Now) {
        if let Err(error) = self.store_purged(request.clone(), purged) {
            if self.is_replicated() {
                // If the purge were skipped, this replica would keep messages that the other
                // replicas have purged.
                self.rollups.retry_first(request);
                self.failure.retry_later(now.steady);
            } else if error.is_passing() {
                self.rollups.retry_on_resume(request);
                self.failure.retry_later(now.steady);
            }
            self.store_failed(error);
        }
        self.settle(now);
    }
}
