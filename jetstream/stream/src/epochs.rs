//! When a stream begins an [epoch](jetstream_store::epochs), and how its record reaches the disk and
//! the other replicas.
//!
//! A new epoch becomes *due* whenever an unreplicated stream starts, a leader is elected, or a
//! mirror is promoted. Mirrors and sources learn of the new epoch immediately, but it is recorded
//! only with its first message, so an idle stream writes nothing. A mirror begins no epochs: it
//! records the epochs of its origin.
//!
//! Invariants:
//! * A message is delivered only when its epoch is as durable as the message. A leader proposes its
//!   changes right before the next message, so a replica that misses them also misses a message.
//! * A replica that gets messages without their epochs, as from a Go server, forgets all epochs.

use super::Stream;
use super::removal::PurgedStore;
use crate::sourcing::gaps;
use jetstream_api::config::ConsumerConfig;
use jetstream_api::headers;
use jetstream_api::types::StreamSequence;
use jetstream_store::deletes::ReplicatedState;
use jetstream_store::epochs::{EpochId, EpochRecord, Epochs, SourceEpochs};
use jetstream_util::random::Random;
use jetstream_util::time::Timestamp;
use serde::{Deserialize, Serialize};
use std::collections::BTreeSet;
use std::sync::Arc;

/// When the record has this many more entries than the stream has sources, the entries that no
/// source needs are removed. The value is twice the number of former sources that a stream
/// remembers.
const MAX_SPARE_SOURCES: usize = 512;
/// Unneeded entries are also removed when the index names, which contain the sources' transforms,
/// exceed this size. The names of all present and former sources always fit.
const MAX_NAMES_BYTES: usize = 2 * 1024 * 1024;

/// The epoch state of one stream; see the module documentation.
#[derive(Debug, Default)]
pub(super) struct EpochState {
    /// The record of the store. A replica's record follows its log.
    recorded: Arc<EpochRecord>,
    /// Set if the store of a single server has no record, which means that the stream is in its
    /// first epoch. In a cluster, a missing record proves nothing: a Go server copies a stream
    /// without the record.
    has_first_epoch: bool,
    /// The epoch that begins with the next message.
    due: Option<EpochId>,
    plan: Option<Box<Plan>>,
}

/// The record of a leader, which is ahead of its log.
#[derive(Debug)]
struct Plan {
    record: EpochRecord,
    /// Set if the record has changed since the last proposal, with the sources that have changed.
    unproposed: Option<BTreeSet<String>>,
}

impl EpochState {
    pub(super) fn new(stored: Option<Arc<EpochRecord>>, is_clustered: bool) -> EpochState {
        let has_first_epoch = stored.is_none() && !is_clustered;
        EpochState { recorded: stored.unwrap_or_default(), has_first_epoch, due: None, plan: None }
    }

    /// Returns the current record, including a leader's uncommitted changes.
    pub(super) fn record(&self) -> &EpochRecord {
        self.plan.as_ref().map_or(&self.recorded, |plan| &plan.record)
    }

    /// The last sequence that a mirror which ends at `last` has taken from its origin.
    pub(super) fn copied_through(&self, last: u64) -> u64 {
        self.recorded.copied_through(last)
    }

    /// Lets only the RAFT log change the record from now on.
    pub(super) fn follow_log(&mut self) {
        self.has_first_epoch = false;
        self.due = None;
        self.plan = None;
    }
}

/// The history that an origin reports to a mirror or source, in [`headers::STREAM_EPOCHS`]. A Go
/// server reports none.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
#[serde(default)]
pub(super) struct OriginHistory {
    pub(super) epochs: Epochs,
    /// The sequence of the first message; in an empty stream, the next sequence.
    pub(super) first: u64,
    pub(super) last: u64,
    /// This server is the stream's writer, so it is not missing any later message.
    pub(super) is_writer: bool,
    pub(super) is_mirror: bool,
    /// See [`EpochRecord::restored_through`].
    pub(super) restored_through: Option<u64>,
    /// After this sequence, the reader should receive a message for every sequence, so a gap is a
    /// loss. Absent if gaps are normal.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(super) gapless_after: Option<u64>,
}

impl OriginHistory {
    /// The history in an origin's reply, if the reply has a valid one.
    pub(super) fn of_header(header: &[u8]) -> Option<OriginHistory> {
        serde_json::from_slice(headers::value(header, headers::STREAM_EPOCHS)?).ok()
    }
}

impl Stream {
    /// Makes this server the writer of the stream, alone or as the leader.
    pub(super) fn start_epoch(&mut self, now: Timestamp) {
        let is_mirror = self.config.mirror.is_some();
        let is_replicated = self.is_replicated();
        let epochs = &mut self.epochs;
        if std::mem::take(&mut epochs.has_first_epoch) && !is_mirror {
            Arc::make_mut(&mut epochs.recorded).own = Epochs::of(EpochId::first(self.created));
        }

        // The first proposal carries the whole record, which repairs the record of every replica.
        epochs.plan = is_replicated.then(|| {
            let record = EpochRecord::clone(&epochs.recorded);
            let unproposed = record.has_epochs().then(|| record.sources.keys().cloned().collect());
            Box::new(Plan { record, unproposed })
        });
        self.renew_epoch(now);
    }

    /// Makes a new epoch due, unless the stream is a mirror.
    pub(super) fn renew_epoch(&mut self, now: Timestamp) {
        // Mix in the time, because two clones of a virtual machine have the same random generator.
        let seed = self.random.clone().next() ^ now.nanos().cast_unsigned();
        let id = EpochId::new(Random::new(seed.wrapping_add(self.last_sequence.get())).next());
        self.epochs.due = self.config.mirror.is_none().then_some(id);
    }

    /// Lets a stream that a single server has just created stay in its first epoch, which needs no
    /// file. In a cluster, an empty store may also be that of an old stream.
    pub fn keep_first_epoch(&mut self) {
        if self.store.peek(|store| store.epochs()).is_none() {
            self.epochs.due = None;
        }
    }

    /// Records the epoch changes that are due. Must be called before storing or proposing a
    /// message, and before proposing a gap.
    #[inline]
    pub(super) fn record_epochs(&mut self) {
        if let Some(id) = self.epochs.due.take() {
            let last = self.expected_last();
            self.change_epochs(None, |record| {
                record.own.begin(id, last.saturating_add(1));
                record.restored_through = record.restored_through.filter(|it| *it <= last);
            });
        }
        if let Some(plan) = &mut self.epochs.plan
            && let Some(names) = plan.unproposed.take()
        {
            let EpochRecord { own, restored_through, sources, .. } = &plan.record;
            let changed = names.iter().filter_map(|name| sources.get_key_value(name));
            let changes = EpochRecord {
                own: own.clone(),
                restored_through: *restored_through,
                purged_ahead: None,
                sources: changed.map(|(name, source)| (name.clone(), source.clone())).collect(),
            };
            self.propose_epochs(changes);
        }
    }

    /// Changes the current record. Among its sources, `change` may modify only the entry `source`.
    fn change_epochs(&mut self, source: Option<&str>, change: impl FnOnce(&mut EpochRecord)) {
        if let Some(mut plan) = self.epochs.plan.take() {
            change(&mut plan.record);
            let unproposed = plan.unproposed.get_or_insert_default();
            unproposed.extend(source.map(str::to_owned));
            if self.remove_spare_sources(&mut plan.record) {
                unproposed.retain(|name| plan.record.sources.contains_key(name));
            }
            self.epochs.plan = Some(plan);
        } else {
            let mut record = EpochRecord::clone(&self.epochs.recorded);
            change(&mut record);
            self.set_epochs(record);
        }
    }

    /// Removes the entries that no source needs if `record` is too large, and returns whether it was.
    fn remove_spare_sources(&self, record: &mut EpochRecord) -> bool {
        let is_too_large = record.sources.len() > self.config.sources.len() + MAX_SPARE_SOURCES
            || record.sources.keys().map(String::len).sum::<usize>() > MAX_NAMES_BYTES;
        if is_too_large {
            let positions = self.store.peek(|store| store.source_positions());
            let needed: BTreeSet<&[u8]> = positions.index_names().collect();
            record.sources.retain(|name, _| needed.contains(name.as_bytes()));
        }
        is_too_large
    }

    fn set_epochs(&mut self, mut record: EpochRecord) {
        self.remove_spare_sources(&mut record);
        if record != *self.epochs.recorded {
            self.epochs.recorded = Arc::new(record);
            let record = self.epochs.recorded.clone();
            self.store.notify(move |store| store.set_epochs(record));
        }
    }

    /// Records the epochs of a mirror.
    pub(super) fn set_mirrored_epochs(&mut self, epochs: Epochs) {
        if epochs != self.epochs.record().own {
            self.change_epochs(None, |record| record.own = epochs);
        }
    }

    /// Records the sequences by which a client's purge has advanced a mirror.
    pub(super) fn record_purged_ahead(&mut self, purged: &PurgedStore) {
        let (before, last) = (purged.last_before.get(), self.store.fast_state().last_seq.get());
        if self.config.mirror.is_some() && before < last {
            self.set_epochs(self.epochs.recorded.after_purge_ahead(before, last));
        }
    }

    /// Records what is known of the source with this index name.
    pub(super) fn set_source_epochs(&mut self, name: &str, source: SourceEpochs) {
        let blank = SourceEpochs::default();
        if source != *self.epochs.record().sources.get(name).unwrap_or(&blank) {
            self.change_epochs(Some(name), |it| _ = it.sources.insert(name.to_owned(), source));
        }
    }

    /// Whether an unreplicated stream has epochs that a crash could lose. If so, its next commit
    /// must be a sync.
    pub fn has_unsaved_epochs(&self) -> bool {
        !self.is_replicated() && self.store.peek(|store| store.has_unsaved_epochs())
    }

    /// Applies a committed [`Change::Epochs`](super::Change::Epochs).
    pub fn apply_epochs(&mut self, changes: &EpochRecord) {
        self.abandon_batch();
        let mut sources = self.epochs.recorded.sources.clone();
        sources.extend(changes.sources.clone());
        let (own, restored_through) = (changes.own.clone(), changes.restored_through);
        let purged_ahead = self.epochs.recorded.purged_ahead.clone();
        self.set_epochs(EpochRecord { own, restored_through, purged_ahead, sources });
    }

    /// The record that goes with this replica's messages, for [`Stream::import_epochs`].
    pub fn export_epochs(&self) -> &EpochRecord {
        &self.epochs.recorded
    }

    /// Takes over the record of the peer that has sent a catch-up; a Go server sends none. Returns
    /// whether the store needs a sync for the record.
    pub fn import_epochs(&mut self, record: Option<EpochRecord>) -> bool {
        match record {
            Some(record) => self.set_epochs(record),
            None => self.forget_epochs(),
        }
        self.store.peek(|store| store.has_unsaved_epochs())
    }

    /// Forgets all epochs, because this replica advances past sequences whose epochs it has not
    /// received.
    pub fn forget_epochs(&mut self) {
        if self.epochs.recorded.has_epochs() {
            self.set_epochs(self.epochs.recorded.without_epochs());
        }
    }

    /// Prepares for a snapshot. If that has no messages, the replica may reach its end without the
    /// catch-up that would bring the epochs.
    pub fn expect_snapshot(&mut self, state: &ReplicatedState) {
        if self.last_sequence < state.last && state.last < state.first {
            self.forget_epochs();
        }
    }

    /// Whether a message with this sequence and timestamp has come from a backup. A Go server does
    /// not record that, but in a cluster a restored stream is younger than its messages.
    pub(crate) fn is_from_backup(&self, sequence: StreamSequence, stored: Timestamp) -> bool {
        match self.epochs.record().restored_through {
            Some(last) => sequence.get() <= last,
            // A mirror's messages have the timestamps of its origin.
            None => self.config.mirror.is_none() && stored < self.created,
        }
    }

    /// Whether this server is known to be the one that stores the next message. A leader that is
    /// cut off may have been replaced.
    fn is_writer(&self) -> bool {
        self.config.mirror.is_none() && self.leads() && self.replica_status().is_current
    }

    /// The newest epoch in [`Stream::history_header`].
    pub fn announced_epoch(&self) -> EpochId {
        match self.epochs.due {
            _ if self.replica_status().has_go_member => EpochId::UNKNOWN,
            Some(id) if self.is_writer() => id,
            _ => self.epochs.record().own.newest(),
        }
    }

    /// The header that tells a mirror or source which stream of this name it reads.
    pub fn identity_header(&self) -> Vec<u8> {
        let mut header = Vec::new();
        headers::append(&mut header, headers::STREAM_IDENTITY, &self.identity());
        header
    }

    /// [`Stream::identity_header`], and the stream's history for the reader of a consumer.
    pub fn history_header(&self, reader: Option<&ConsumerConfig>) -> Vec<u8> {
        let mut header = self.identity_header();
        // A Go server could take the consumer over, and would not tell its reader of later epochs.
        if self.replica_status().has_go_member {
            return header;
        }

        let (state, record) = (self.store.fast_state(), self.epochs.record());
        let mut epochs = record.own.clone();
        if let Some(id) = self.epochs.due
            && self.is_writer()
        {
            epochs.begin(id, self.expected_last().saturating_add(1));
        }
        let first = if state.messages == 0 { state.last_seq.next() } else { state.first_seq };
        let history = OriginHistory {
            epochs,
            first: first.get(),
            last: state.last_seq.get(),
            is_writer: self.is_writer(),
            is_mirror: self.config.mirror.is_some(),
            restored_through: record.restored_through,
            gapless_after: reader.and_then(|it| gaps::gapless_after(&self.config, &state, it)),
        };
        let json = serde_json::json!(history).to_string();
        headers::append(&mut header, headers::STREAM_EPOCHS, &json);
        header
    }
}
