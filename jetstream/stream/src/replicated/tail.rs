//! The last messages of a replica's store, after a power loss that may have removed their entries
//! from all logs.
//!
//! Replay truncates these last messages, but cannot restore the older messages that they have
//! replaced. The last messages are therefore read before the replay, and the leader proposes those
//! messages again.

use super::{ApplyError, Change, ReplicatedMessage, StoreRules, Verdict};
use crate::{Stream, rules};
use bytes::{Buf, BufMut, Bytes};
use jetstream_api::headers;
use jetstream_api::types::StreamSequence;
use jetstream_store::error::{StoreError, StoreResult};
use jetstream_store::limits::Limits;
use jetstream_store::{NewMessage, Store};
use jetstream_util::time::{Now, Timestamp};
use std::cmp::Reverse;
use std::collections::BTreeSet;

/// The last messages of a store, the newest first. `after` is their sequence.
///
/// Invariant: the tail does not end within an atomic batch.
#[derive(Debug, Default)]
pub struct StoreTail(Vec<ReplicatedMessage>);

impl StoreTail {
    /// Reads the messages after `position`, or the last `max_bytes` of them.
    ///
    /// # Errors
    /// A block cannot be read. A message that has not reached the disk is skipped without an error.
    pub fn read(store: &mut dyn Store, position: u64, max_bytes: usize) -> StoreResult<StoreTail> {
        let is_mirror = store.config().mirror.is_some();
        let mut messages = Vec::<ReplicatedMessage>::new();
        let mut bytes = 0;
        for sequence in (position.saturating_add(1)..=store.fast_state().last_seq.get()).rev() {
            let stored = match store.load(sequence.into()) {
                Ok(Some(stored)) => stored,
                Ok(None) => continue,
                Err(StoreError::CorruptMessage { .. }) => {
                    // A mirror or source must fetch the lost message and all later messages from
                    // its origin again.
                    let is_sourced =
                        |header: &[u8]| headers::has_value(header, headers::STREAM_SOURCE);
                    messages.retain(|later| !is_mirror && !is_sourced(&later.header));
                    continue;
                }
                Err(error) => return Err(error),
            };
            let has = |name| headers::has_value(stored.header(), name);
            if messages.is_empty() && has(headers::BATCH_ID) && !has(headers::BATCH_COMMIT) {
                continue;
            }

            // Copy the data, so that the blocks can be freed.
            messages.push(ReplicatedMessage {
                after: sequence,
                timestamp: stored.timestamp(),
                subject: Bytes::copy_from_slice(stored.subject()),
                header: Bytes::copy_from_slice(stored.header()),
                payload: Bytes::copy_from_slice(stored.payload()),
                from_mirror: is_mirror,
                verdict: Verdict::Store,
                ..ReplicatedMessage::default()
            });
            bytes += stored.subject().len() + stored.header().len() + stored.payload().len();
            if bytes >= max_bytes {
                break;
            }
        }
        Ok(StoreTail(messages))
    }

    /// Whether the tail has no message.
    pub fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    /// Reads the messages that [`StoreTail::save_missing`] has put into `copy`.
    pub fn load(copy: &mut dyn Store, is_mirror: bool) -> StoreResult<StoreTail> {
        let mut messages = Vec::new();
        for number in 1..=copy.fast_state().last_seq.get() {
            let Some(saved) = copy.load_unless_lost(number.into())? else { continue };
            let mut payload = saved.payload();
            let (Ok(after), Ok(time)) = (payload.try_get_u64_le(), payload.try_get_i64_le()) else {
                return Err(StoreError::CorruptState);
            };
            messages.push(ReplicatedMessage {
                after,
                timestamp: Timestamp::from_nanos(time),
                subject: Bytes::copy_from_slice(saved.subject()),
                header: Bytes::copy_from_slice(saved.header()),
                payload: Bytes::copy_from_slice(payload),
                from_mirror: is_mirror,
                verdict: Verdict::Store,
                ..ReplicatedMessage::default()
            });
        }
        Ok(StoreTail::default().joined(StoreTail(messages)))
    }

    /// Durably appends the messages that are missing from `copy`, whose current contents are
    /// `saved`. The missing messages may belong between the saved messages, so each payload begins
    /// with the message's sequence and time.
    pub fn save_missing(
        &self,
        saved: &StoreTail,
        copy: &mut dyn Store,
        now: Now,
    ) -> StoreResult<()> {
        let known: BTreeSet<u64> = saved.0.iter().map(|message| message.after).collect();
        for message in self.0.iter().rev().filter(|it| !known.contains(&it.after)) {
            let mut payload = Vec::new();
            payload.put_u64_le(message.after);
            payload.put_i64_le(message.timestamp.nanos());
            payload.put_slice(&message.payload);
            let (subject, header) = (&message.subject, &message.header);
            let new = NewMessage { subject, header, payload: &payload, ..NewMessage::default() };
            copy.store_message(new, now)?;
        }
        copy.sync().map(drop)
    }

    /// Adds the messages of `other` whose sequences this tail lacks.
    pub fn joined(mut self, other: StoreTail) -> StoreTail {
        self.0.extend(other.0);
        self.0.sort_by_key(|message| Reverse(message.after));
        self.0.dedup_by_key(|message| message.after);
        self
    }
}

impl Stream {
    /// Whether storing a message can remove older ones.
    pub fn replaces_messages(&self) -> bool {
        rules::allows_rollup(&self.config) || self.limits_in_force() != Limits::default()
    }

    /// Removes the messages whose entries the log has lost.
    ///
    /// # Errors
    /// See [`ApplyError`].
    pub fn cut_tail(&mut self, now: Now) -> Result<(), ApplyError> {
        // Truncate nothing if the log is empty. A store that was restored or scaled up has messages
        // from before its log began, and may be their only copy.
        let is_log_empty = self.position() == StreamSequence::new(self.config.first_seq).previous();
        if is_log_empty {
            return Ok(());
        }
        // Forget the epochs, because the lost entries may have begun new epochs. The sequences of
        // those entries are skipped afterwards, so no sequence is reused.
        self.forget_epochs();
        self.begin_purge(now)
    }

    /// Returns the changes that store the messages of `tail` that the log lacks, and then skip
    /// `skipped` sequences. A mirror skips no sequences, because it uses the sequences of its
    /// origin.
    pub fn changes_after_loss(&self, tail: &StoreTail, skipped: u64) -> Vec<Change> {
        let failed = self.replication.failed();
        let rules = StoreRules {
            limits: self.limits_in_force(),
            allows_rollup: rules::allows_rollup(&self.config),
            subject: Bytes::new(),
        };

        let mut changes = Vec::new();
        let mut next = self.position().next().get();
        for message in tail.0.iter().rev().filter(|it| it.after > self.position().get()) {
            let sequence = message.after;
            if sequence > next {
                changes.push(Change::Gap { first: next, count: sequence - next });
            }
            changes.push(Change::Message(ReplicatedMessage {
                after: (sequence - 1).saturating_add(failed),
                rules: Some(rules.clone()),
                ..message.clone()
            }));
            next = sequence + 1;
        }
        if self.config.mirror.is_none() {
            changes.push(Change::Gap { first: next, count: skipped });
        }
        changes
    }
}
