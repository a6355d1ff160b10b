//! A consumer's persistent state: delivered sequences, ack floor and pending messages.
//!
//! [`state`] holds the rules, [`codec`] the form of `o.dat` and of snapshots,
//! [`files`] the consumer's directory. [`ConsumerStore`] ties them together for its driver, the
//! consumer: it has no clock and no thread.
//!
//! With files, changes are written by [`ConsumerStore::start_write`], which is due at
//! [`ConsumerStore::next_deadline`]: at once after the first change, then no sooner than a tenth
//! of a second after the last write. An explicitly set position ([`ConsumerStore::set_starting`],
//! [`ConsumerStore::reset`], [`ConsumerStore::force_update`]), a new configuration and a new
//! durable consumer are due at once, and their API responses wait for
//! [`ConsumerStore::is_written`].

pub mod codec;
pub mod files;
pub(crate) mod paged_map;
pub(crate) mod pending_map;
pub mod run;
pub mod state;

use files::{ConsumerDirectory, ConsumerFiles};
use jetstream_api::config::ConsumerConfig;
use jetstream_api::types::{ConsumerSequence, SequencePair, StreamSequence};
use jetstream_disk::{DiskJob, is_file_name};
use jetstream_store::error::{StoreError, StoreResult};
use jetstream_util::clock::{ClockStep, offset_from};
use jetstream_util::time::{DateTime, Timestamp};
use run::DeliveryRun;
use state::{ConsumerState, PendingDelivery};
use std::sync::Arc;
use std::time::Duration;

/// The minimum time between two writes of the state.
const WRITE_INTERVAL: Duration = Duration::from_millis(100);
/// See [`ConsumerStore::linger`].
const LINGER: Duration = Duration::from_millis(10);

/// The store of one consumer.
#[derive(Debug)]
pub struct ConsumerStore {
    config: ConsumerConfig,
    state: ConsumerState,
    /// Where the state is kept; `None` for a consumer in memory.
    files: Option<Box<ConsumerFiles>>,
    /// Whether the state differs from what was written.
    dirty: bool,
    /// Whether the state was set explicitly or read from the files.
    was_set: bool,
    /// When the next write may happen.
    write_from: Timestamp,
    closed: bool,
}

impl ConsumerStore {
    /// A store in memory.
    ///
    /// # Errors
    /// [`StoreError::BadConsumerConfig`] without a name.
    pub fn in_memory(name: &str, config: ConsumerConfig) -> StoreResult<Self> {
        Self::with(name, config, |_| Ok((None, None)))
    }

    /// Creates or recovers a store in files.
    ///
    /// # Errors
    /// [`StoreError::BadConsumerConfig`] if the name is not a valid file name; any error from
    /// creating or reading the directory; [`StoreError::CorruptState`] or
    /// [`StoreError::UnsupportedVersion`] if the state cannot be decoded.
    pub fn in_files(
        directory: Arc<ConsumerDirectory>,
        name: &str,
        created: DateTime,
        config: ConsumerConfig,
    ) -> StoreResult<Self> {
        if !is_file_name(name) {
            return Err(StoreError::BadConsumerConfig);
        }
        Self::with(name, config, |config| {
            let (files, state) = ConsumerFiles::open(directory, name, created, config)?;
            Ok((Some(files), state))
        })
    }

    fn with(
        name: &str,
        config: ConsumerConfig,
        open: impl FnOnce(
            &ConsumerConfig,
        ) -> StoreResult<(Option<ConsumerFiles>, Option<ConsumerState>)>,
    ) -> StoreResult<Self> {
        if name.is_empty() {
            return Err(StoreError::BadConsumerConfig);
        }
        let (files, state) = open(&config)?;
        let write_from = Timestamp::ZERO;
        Ok(ConsumerStore {
            config,
            was_set: state.is_some(),
            state: state.unwrap_or_default(),
            files: files.map(Box::new),
            dirty: false,
            write_from,
            closed: false,
        })
    }

    fn check_open(&self) -> StoreResult<()> {
        if self.closed { Err(StoreError::Closed) } else { Ok(()) }
    }

    /// Records whether the state changed, and passes a result through.
    fn changed<T>(&mut self, changed: bool, result: T) -> T {
        self.dirty |= changed && self.files.is_some();
        result
    }

    /// The state.
    ///
    /// # Errors
    /// [`StoreError::Closed`].
    pub fn state(&self) -> StoreResult<&ConsumerState> {
        self.check_open()?;
        Ok(&self.state)
    }

    /// Returns the state, also after the store has been closed.
    pub fn last_state(&self) -> &ConsumerState {
        &self.state
    }

    /// The current configuration.
    pub fn config(&self) -> &ConsumerConfig {
        &self.config
    }

    /// Whether anything was ever delivered or written.
    pub fn has_state(&self) -> bool {
        self.was_set || self.state.has_delivered()
    }

    /// Whether the opening has replaced files that were torn before their first sync.
    pub fn was_torn(&self) -> bool {
        self.files.as_ref().is_some_and(|files| files.was_torn)
    }

    /// Sets the consumer's start position, and makes a write due immediately.
    ///
    /// # Errors
    /// The write failed.
    pub fn set_starting(&mut self, sequence: StreamSequence, now: Timestamp) -> StoreResult<()> {
        self.check_open()?;
        self.state.set_starting(sequence);
        self.write(now)
    }

    /// Moves the start forward; nothing happens when it is not ahead.
    pub fn update_starting(&mut self, sequence: StreamSequence) {
        let changed = self.state.update_starting(self.config.ack_policy, sequence);
        self.changed(changed, ());
    }

    /// Clears the state and restarts at `sequence`, and makes a write due immediately.
    ///
    /// # Errors
    /// The write failed.
    pub fn reset(&mut self, sequence: StreamSequence, now: Timestamp) -> StoreResult<()> {
        self.reset_in_stream(sequence, StreamSequence::ZERO, now)
    }

    /// Like [`ConsumerStore::reset`], with a [`ConsumerState::stream_end`].
    pub(super) fn reset_in_stream(
        &mut self,
        sequence: StreamSequence,
        stream_end: StreamSequence,
        now: Timestamp,
    ) -> StoreResult<()> {
        self.check_open()?;
        self.state = ConsumerState { stream_end, ..ConsumerState::default() };
        self.set_starting(sequence, now)
    }

    /// Sets [`ConsumerState::stream_end`].
    pub(super) fn set_stream_end(&mut self, end: StreamSequence) {
        self.state.stream_end = end;
        self.changed(true, ());
    }

    /// The state's run of deliveries.
    pub(super) fn run(&self) -> Option<DeliveryRun> {
        self.state.run
    }

    /// Begins or ends a run of deliveries.
    pub(super) fn set_run(&mut self, run: Option<DeliveryRun>) {
        let former = std::mem::replace(&mut self.state.run, run);
        self.changed(former != run, ());
    }

    /// Records the `count`th delivery of a message, which happened at `timestamp`.
    ///
    /// # Errors
    /// [`StoreError::NoAckPolicy`] for a redelivery by a consumer without acknowledgements.
    pub fn update_delivered(
        &mut self,
        consumer: ConsumerSequence,
        stream: StreamSequence,
        count: u64,
        timestamp: Timestamp,
    ) -> StoreResult<()> {
        self.check_open()?;
        let changed =
            self.state.update_delivered(&self.config, consumer, stream, count, timestamp)?;
        self.changed(changed, Ok(()))
    }

    /// Like [`ConsumerStore::update_delivered`] for a `count` beyond the leader's `max_deliver`.
    pub(super) fn update_exhausted(
        &mut self,
        consumer: ConsumerSequence,
        stream: StreamSequence,
        count: u64,
        timestamp: Timestamp,
    ) -> StoreResult<()> {
        self.check_open()?;
        let changed =
            self.state.update_delivered(&self.config, consumer, stream, count, timestamp)?;
        if changed {
            self.state.pending.remove(&stream);
        }
        self.changed(changed, Ok(()))
    }

    /// Records the acknowledgement of a message.
    ///
    /// # Errors
    /// [`StoreError::NoAckPolicy`], or [`StoreError::MessageNotFound`] if the message was not
    /// pending. In the latter case, its redelivery count is still forgotten.
    pub fn update_acks(
        &mut self,
        consumer: ConsumerSequence,
        stream: StreamSequence,
    ) -> StoreResult<()> {
        self.check_open()?;
        let (changed, result) = self.state.update_acks(self.config.ack_policy, consumer, stream);
        self.changed(changed, result)
    }

    /// Forgets a message that is gone from the stream, and returns its delivery if it was pending.
    /// The floor stays.
    pub fn remove_pending(&mut self, stream: StreamSequence) -> Option<PendingDelivery> {
        let removed = self.state.pending.remove(&stream);
        let was_redelivered = self.state.redelivered.remove(&stream).is_some();
        self.changed(removed.is_some() || was_redelivered, removed)
    }

    /// Forgets an unacknowledged message that the stream may still have. The run then begins after
    /// the message; otherwise the run would wrongly prove an acknowledgement.
    pub(super) fn drop_unacknowledged(&mut self, stream: StreamSequence) {
        self.remove_pending(stream);
        let rest = self.run().map(|run| DeliveryRun { first: run.first.max(stream.next()), ..run });
        self.set_run(rest);
    }

    /// Moves the last delivery and the floor forward, and forgets the pending messages up to that
    /// floor.
    pub fn advance(&mut self, delivered: SequencePair, floor: SequencePair) {
        self.state.advance(delivered, floor);
        self.changed(true, ());
    }

    /// Moves the times of the pending messages by `nanos`.
    pub fn shift_pending(&mut self, nanos: i64) {
        self.state.pending.shift(nanos);
        self.changed(!self.state.pending.is_empty(), ());
    }

    /// If the clock is behind the clock that wrote the state that was just read, shifts the state's
    /// times back by the difference. This causes no write, because the times in the file may be the
    /// correct ones.
    pub fn convert_stored_times(&mut self, now: Timestamp) {
        if let Some(written) = self.files.as_mut().and_then(|files| files.written.take()) {
            self.state.pending.shift(offset_from(written, now));
        }
    }

    /// Forgets the redeliveries of messages below `sequence`; 0 forgets none.
    pub fn remove_redelivered_below(&mut self, sequence: StreamSequence) {
        let changed = self.state.remove_redelivered_below(sequence);
        self.changed(changed, ());
    }

    /// Adopts a state that is not older than the current state, except for its
    /// [`ConsumerState::stream_end`].
    ///
    /// # Errors
    /// The errors of an invalid state, and [`StoreError::OldUpdate`].
    pub fn update(&mut self, state: ConsumerState) -> StoreResult<()> {
        self.check_open()?;
        state.check()?;
        if state.is_older_than(&self.state) {
            return Err(StoreError::OldUpdate);
        }
        self.state.record_move(state.delivered.stream);
        self.state = ConsumerState { stream_end: self.state.stream_end, ..state };
        self.changed(true, Ok(()))
    }

    /// Adopts a state, even an older state, and makes a write due immediately.
    ///
    /// # Errors
    /// The state is invalid, or the write failed.
    pub fn force_update(&mut self, state: ConsumerState, now: Timestamp) -> StoreResult<()> {
        self.check_open()?;
        state.check()?;
        self.state = state;
        self.was_set = true;
        self.write(now)
    }

    /// Adopts a configuration, and makes a write due immediately.
    ///
    /// # Errors
    /// [`StoreError::Closed`].
    pub fn update_config(&mut self, config: ConsumerConfig) -> StoreResult<()> {
        self.check_open()?;
        self.config = config;
        self.write_from = Timestamp::ZERO;
        match &mut self.files {
            Some(files) => files.change_meta(&self.config),
            None => Ok(()),
        }
    }

    /// Changes the configuration without writing it, for values that are reported but derived again
    /// at each start.
    pub fn amend_config(&mut self, change: impl FnOnce(&mut ConsumerConfig)) {
        change(&mut self.config);
    }

    /// Returns the time at which [`ConsumerStore::start_write`] is next due. Returns `None` if
    /// nothing has changed, or while a write is in progress.
    pub fn next_deadline(&self) -> Option<Timestamp> {
        (self.has_changes() && !self.closed && !self.is_writing()).then_some(self.write_from)
    }

    /// Shifts the time of the next write after a step of the wall clock.
    pub fn clock_stepped(&mut self, step: ClockStep) {
        step.shift([&mut self.write_from]);
    }

    /// Whether the state is kept in files.
    pub fn is_in_files(&self) -> bool {
        self.files.is_some()
    }

    pub(super) fn set_directory(&mut self, directory: &Arc<ConsumerDirectory>) {
        if let Some(files) = &mut self.files {
            files.set_directory(directory.clone());
        }
    }

    /// Whether anything must still be written.
    fn has_changes(&self) -> bool {
        self.dirty || self.files.as_deref().is_some_and(ConsumerFiles::is_awaited)
    }

    /// Whether all changes are written.
    pub fn is_written(&self) -> bool {
        !self.has_changes() && !self.is_writing()
    }

    /// Whether a write is under way.
    pub fn is_writing(&self) -> bool {
        self.files.as_ref().is_some_and(|files| files.under_way.is_some())
    }

    /// Replaces the write that is in progress, and returns the previous write. A store in memory
    /// has no writes.
    fn replace_write(&mut self, job: Option<Arc<DiskJob>>) -> Option<Arc<DiskJob>> {
        std::mem::replace(&mut self.files.as_mut()?.under_way, job)
    }

    /// Makes the next write due at once.
    pub fn hurry(&mut self) {
        self.write_from = Timestamp::ZERO;
    }

    /// Makes the next write due no sooner than `until`, unless it is hurried later.
    pub(super) fn postpone(&mut self, until: Timestamp) {
        self.write_from = self.write_from.max(until);
    }

    /// Whether the next write was made due at once.
    pub fn is_hurried(&self) -> bool {
        self.write_from == Timestamp::ZERO
    }

    /// Delays the write for an upcoming delivery slightly. An acknowledgement that follows
    /// immediately then does not have to wait for that write before its own write.
    pub fn linger(&mut self, now: Timestamp) {
        if !self.dirty && !self.is_hurried() {
            self.postpone(now.saturating_add(LINGER));
        }
    }

    /// Starts to write the state if that is due. Run the job on any thread, then call
    /// [`ConsumerStore::end_write`]. `durable` is the stream's last durable sequence, if a crash
    /// could lose later messages.
    pub fn start_write(
        &mut self,
        durable: Option<StreamSequence>,
        now: Timestamp,
    ) -> Option<Arc<DiskJob>> {
        if self.next_deadline().is_none_or(|deadline| deadline > now) {
            return None;
        }
        let mut state = self.dirty.then(|| self.state.clone());
        if let Some((state, durable)) = state.as_mut().zip(durable) {
            state.undo_skips_after(durable);
        }

        let job = Arc::new(self.files.as_mut()?.job(state, now));
        self.write_from = now.saturating_add(WRITE_INTERVAL);
        self.was_set |= self.dirty;
        self.dirty = false;
        self.replace_write(Some(job.clone()));
        Some(job)
    }

    /// Ends a write whose job was run. Nothing happens when none is under way.
    ///
    /// # Errors
    /// The write failed; the state remains dirty.
    pub fn end_write(&mut self) -> StoreResult<()> {
        let Some(job) = self.replace_write(None) else { return Ok(()) };
        let (Err(failure), Some(files)) = (job.run(), &mut self.files) else { return Ok(()) };
        self.dirty = true;
        // The failed job may have included the configuration.
        files.change_meta(&self.config)?;
        Err(files.state_error(&failure.error()))
    }

    /// Makes a write of the state due immediately.
    fn write(&mut self, now: Timestamp) -> StoreResult<()> {
        let Some(files) = &mut self.files else { return Ok(()) };
        self.write_from = Timestamp::ZERO;
        // The state is no longer the one that was read.
        files.written = None;
        let is_written = files.write_first_state(&self.state, now)?;
        self.dirty = !is_written;
        self.was_set |= is_written;
        Ok(())
    }

    /// Writes any unwritten changes, and closes the store. Repeated calls do nothing.
    ///
    /// # Errors
    /// The write failed; the store is closed regardless.
    pub fn stop(&mut self, now: Timestamp) -> StoreResult<()> {
        let Some(job) = self.start_stop(now) else { return Ok(()) };
        self.replace_write(Some(job));
        self.end_write()
    }

    /// The asynchronous form of [`ConsumerStore::stop`]. Returns a job for any remaining write.
    pub fn start_stop(&mut self, now: Timestamp) -> Option<Arc<DiskJob>> {
        if self.closed {
            return None;
        }
        // If that write has failed, its changes are written again now.
        let _ = self.end_write();
        self.hurry();
        let job = self.start_write(None, now);
        self.closed = true;
        self.replace_write(None);
        job
    }

    /// Closes the store and removes its directory.
    ///
    /// # Errors
    /// The directory could not be removed.
    pub fn delete(&mut self) -> StoreResult<()> {
        if self.closed {
            return Ok(());
        }
        self.closed = true;
        // A file that is still being written would keep its directory from being removed.
        if let Some(job) = self.replace_write(None) {
            job.abandon();
        }
        self.files.as_deref_mut().map_or(Ok(()), ConsumerFiles::remove)
    }

    /// Closes the store of a stream that is being deleted with everything in it.
    pub fn stream_deleted(&mut self) {
        self.closed = true;
        // The job must not touch the files of a new consumer with the same path.
        if let Some(job) = self.replace_write(None) {
            job.abandon();
        }
    }
}

#[cfg(test)]
mod tests;
