//! Completes an atomic batch whose commit was interrupted by a crash or a failed write.
//!
//! After a crash, the newest message in the stream identifies the batch to complete. Later members
//! of the batch may be absent because no consumer wanted them, or because they have expired. A
//! finished batch can therefore look like an interrupted batch, and a later batch may have reused
//! its id. To tell these cases apart, the timestamp field of each staged message holds the stream's
//! next sequence at the time of staging. That sequence shows whether a stored message came from
//! this staging store. The Go server ignores that field.

use super::atomic::{COMMIT, END_OF_BATCH};
use crate::Stream;
use crate::apply::{BatchMember, StorePosition};
use crate::check::{Proposal, committed_header, without_request_info};
use crate::message::PublishOutcome;
use bytes::Bytes;
use jetstream_api::headers;
use jetstream_api::stream::publish_headers::{PublishHeaders, given, number};
use jetstream_store::Store;
use jetstream_store::error::{StoreError, StoreResult};
use jetstream_store::filter::SubjectFilter;
use jetstream_util::base62::short_hash_of_bytes;
use jetstream_util::time::Now;

impl Stream {
    /// Stores the rest of a batch whose commit was interrupted by a failed write, usually on a full
    /// disk.
    pub(crate) fn resume_batch(&mut self, now: Now) -> StoreResult<()> {
        let last = self.last_sequence;
        if self.is_replicated() {
            return Ok(());
        }
        let Some(mut batch) = self.atomic.take_interrupted(last) else {
            return Ok(());
        };

        let stored = last.get().saturating_sub(batch.span.before.get());
        let ended = match self.recover_batch(&mut *batch.store, stored, now) {
            // As at startup, the stream keeps running if a limit refuses the rest of the batch.
            Err(StoreError::Other(reason)) if self.write_error().is_none() => {
                let label = self.context.label(&self.config);
                self.outbox.warn(format!("Error recovering a batch of stream {label}: {reason}"));
                batch.span.last = self.last_sequence;
                Ok(())
            }
            ended => ended.map(drop),
        };
        self.atomic.keep_until_durable(batch);
        ended
    }

    /// Completes the batch whose commit was interrupted by a crash, if any. Call this at startup,
    /// once the stream knows the interest of its consumers. `open` returns the staging store with
    /// the given name, if it exists. On success, all staging stores can be deleted: their messages
    /// are durable or were never committed.
    ///
    /// # Errors
    /// The stream or the staging store cannot be read, or the messages cannot be stored. The stream
    /// may then end with a partial batch, and the caller must keep the staging stores.
    pub fn finish_batch(
        &mut self,
        open: impl FnOnce(&str) -> StoreResult<Option<Box<dyn Store>>>,
        now: Now,
    ) -> StoreResult<()> {
        if !self.config.allow_atomic || self.config.num_replicas > 1 {
            return Ok(());
        }
        let last = self.last_sequence;
        let newest = match self.store.with(|store| store.load_previous(&SubjectFilter::All, last)) {
            // A block leaves the disk only when a later block has messages, so the newest message
            // is remote only after a later request has removed those.
            Err(StoreError::Remote(_)) => return Ok(()),
            newest => newest?,
        };
        let Some(newest) = newest.found() else { return Ok(()) };
        let fields = PublishHeaders::parse(newest.header());
        let member = given(fields.batch_id).zip(fields.batch_sequence.and_then(number));
        let (Some((id, member)), None) = (member, given(fields.batch_commit)) else {
            return Ok(());
        };

        let sequence = newest.sequence().get();
        let absent = self.last_sequence.get().saturating_sub(sequence);
        let has_staged_newest = |stage: &dyn Store| {
            (1..=sequence.cast_signed()).contains(&stage.fast_state().last_time.nanos())
        };
        let mut stage = match open(&short_hash_of_bytes(id)) {
            // The stream's last sequence belongs to a member that does not commit the batch, so the
            // commit was interrupted. This test also works for a staging store that the Go server
            // has written.
            opened if absent == 0 => opened?.ok_or(StoreError::MessageNotFound)?,
            Ok(Some(stage)) if has_staged_newest(&*stage) => stage,
            Err(error) if error.is_io() => return Err(error),
            // The batch is finished. A later batch with the same id may have left a partial staging
            // store.
            _ => return Ok(()),
        };
        self.recover_batch(&mut *stage, member.saturating_add(absent), now).map(drop)
    }

    /// Skips the first `stored` messages of the staging store `stage`, stores and syncs the
    /// remaining messages, and returns their number.
    pub(super) fn recover_batch(
        &mut self,
        stage: &mut dyn Store,
        stored: u64,
        now: Now,
    ) -> Result<u64, StoreError> {
        let end = stage.fast_state().last_seq;
        let commit = stage.load(end)?.ok_or(StoreError::MessageNotFound)?;
        let commit = headers::value(commit.header(), headers::BATCH_COMMIT).map(<[u8]>::to_vec);
        let without_message = match commit.as_deref() {
            Some(COMMIT) => false,
            Some(END_OF_BATCH) => true,
            _ => return Err(StoreError::Other("batch without its end".to_owned())),
        };
        let last = if without_message { end.previous() } else { end };

        if stored > 0 {
            self.finish_rollups();
        }
        let mut recovered = 0;
        for sequence in stored.saturating_add(1)..=last.get() {
            self.run_rollups();
            let message = stage.load(sequence.into())?.ok_or(StoreError::MessageNotFound)?;
            let mut header = without_request_info(message.header_bytes());
            if without_message && sequence == last.get() {
                header = committed_header(&header);
            }
            let subject = self.transform.apply(message.subject_bytes(), &mut self.random);
            let payload = message.payload_bytes();
            let reply = Bytes::new();
            let mut proposal = Proposal { subject, reply, header, payload, trusted: false };
            self.checker().redo_changes(&mut proposal, now.wall)?;

            // The resource limits were checked for the whole batch before its commit began.
            let fields = PublishHeaders::parse(&proposal.header);
            let member = BatchMember::of(&fields);
            match self.apply_as(&proposal, StorePosition::Next, member, now) {
                PublishOutcome::Failed(error) => return Err(error),
                PublishOutcome::Refused(error) => return Err(StoreError::Other(error.to_string())),
                _ => {}
            }
            recovered += 1;
        }

        self.settle(now);
        self.sync()?;
        Ok(recovered)
    }
}
