//! The files of one group: applying the engine's writes to them, and recovering from them at start.

use std::collections::VecDeque;
use std::io;
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use jetstream_api::config::StorageType;
use jetstream_disk::{DiskJob, Journal, MAX_JOB_BYTES, remove_dir_if_exists};
use jetstream_store::error::{StoreError, StoreResult};
use jetstream_store::file::disk_error;
use jetstream_util::time::Now;

use super::entries::{self, Entries};
use super::location::LogLocation;
use super::mark::MarkFile;
use super::snapshots::SnapshotFiles;
use super::votes::{Content, VoteFiles};
use super::{LogOptions, cache};
use crate::types::{
    Condition, Damage, HardState, Index, LogRead, LogWrite, Position, ReadContent, Record,
    RecoveredState, Snapshot,
};

/// The files of one group. Every call may wait for the disk.
#[derive(Debug)]
pub(super) struct GroupFiles {
    location: Arc<LogLocation>,
    entries: Entries,
    snapshots: SnapshotFiles,
    votes: VoteFiles,
    /// The content that the files in `votes` must hold.
    promised: Content,
    mark: MarkFile,
    /// The position of the last entry, or of the snapshot if the log has no entries.
    end: Position,
}

/// The jobs that make a group's writes durable.
pub(super) struct PendingSync {
    /// Nothing has to be durable yet.
    is_skipped: bool,
    entries: Option<Arc<DiskJob>>,
    votes: Option<DiskJob>,
}

impl PendingSync {
    const SKIPPED: PendingSync = PendingSync { is_skipped: true, entries: None, votes: None };

    /// Returns the jobs to run. The job for the entries comes first, because it makes a new group's
    /// directory durable.
    pub(super) fn jobs(&self) -> impl Iterator<Item = &DiskJob> {
        self.entries.as_deref().into_iter().chain(&self.votes)
    }
}

/// How much maintenance a group's files still need.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Rest {
    /// Entries were confirmed without a sync.
    Unsynced,
    /// The mark lags behind the log.
    Unsettled,
    /// Everything is synced, but the store is still open.
    Open,
    /// Nothing is left to do.
    Closed,
}

impl GroupFiles {
    /// Opens a group's directory, or creates it. Truncates corrupt data, and records the damage.
    /// Also returns the snapshot that the entries follow.
    pub(super) fn open(
        options: LogOptions,
        now: Now,
    ) -> StoreResult<(GroupFiles, RecoveredState, Option<Snapshot>)> {
        GroupFiles::open_with(options, None, now)
    }

    /// Like [`GroupFiles::open`], but for reopening an in-memory log after a failure: the log gets
    /// back its `kept` entries and keeps its snapshot.
    pub(super) fn open_with(
        options: LogOptions,
        kept: Option<&[Record]>,
        now: Now,
    ) -> StoreResult<(GroupFiles, RecoveredState, Option<Snapshot>)> {
        let location = LogLocation::new(&options);
        let is_in_files = options.storage == StorageType::File;
        let LogOptions { metadata, bootstrap, was_member, .. } = options;
        let starts_empty = !is_in_files && kept.is_none();
        if starts_empty {
            prepare_memory_group(&location)
                .map_err(|error| disk_error("create", &location.dir, &error))?;
        }
        let votes = VoteFiles::open(&location)?;
        let mark = MarkFile::open(&location)?;
        let synced = synced_through(votes.content(), mark.marked());
        let mut entries = Entries::open(&location, metadata, synced, now)?;
        if let Some(kept @ [first, ..]) = kept {
            entries.begin_after(first.entry.previous.index, now)?;
            kept.iter().try_for_each(|record| entries.append(record, now))?;
        }
        let (snapshots, found) = SnapshotFiles::open(&location)?;
        let start = snapshots.last();
        let found_entries = entries.find(start, now)?;
        let end = found_entries.log.last();

        let mut promised = votes.content().clone();
        let has_voted = promised.hard_state.is_some();
        let mut hard_state = promised.hard_state.unwrap_or_default();
        if hard_state.term < end.term {
            hard_state = HardState { term: end.term, vote: None };
        }

        let was_used = was_member || end > Position::START || mark.marked() > Position::START;
        let votes_lost = !has_voted && was_used;
        let mut reached = found_entries.headless.max(found.damaged.unwrap_or_default());
        // A mark with a term that the member never saw is left over from an earlier use of this
        // directory.
        if votes_lost || mark.marked().term <= hard_state.term {
            reached = reached.max(mark.marked());
        }
        let had_unsynced = std::mem::take(&mut promised.has_unsynced);
        let log_lost = (had_unsynced && !cache::has_survived(&location))
            || found_entries.is_incomplete
            || reached > end
            || (has_voted && starts_empty);
        if votes_lost || log_lost {
            promised.condition = promised.condition.with(Damage { mark: reached, votes_lost });
        }

        promised.peers = promised.peers.or(bootstrap);
        let members = found.snapshot.as_ref().map(|it| it.peers.clone()).or(promised.peers.clone());
        let committed_peers = promised.peers.clone().unwrap_or_default().peers;
        let condition = promised.condition;
        let mut files = GroupFiles { location, entries, snapshots, votes, promised, mark, end };
        // Skip the syncs for a new log, which has promised nothing yet. Such a log becomes durable
        // with its first vote.
        if was_used || has_voted || condition != Condition::Sound {
            // Record the damage before truncation removes the evidence.
            files.sync(now)?;
            files.entries.cut(&found_entries, now)?;
            files.sync(now)?;
            files.entries.rest();
        }

        // Do not warn about an in-memory log, which is lost with every restart, or about a new
        // member, which has nothing to lose.
        if condition != Condition::Sound && hard_state != HardState::default() && is_in_files {
            files
                .entries
                .warn("the log may lack confirmed entries, and needs a leader to repair it");
        }
        let peers = members.unwrap_or_default();
        let log = found_entries.log;
        Ok((
            files,
            RecoveredState { hard_state, peers, committed_peers, snapshot: start, log, condition },
            found.snapshot,
        ))
    }

    /// Records in the directory of a closed group that it may lack entries and votes.
    pub(super) fn mark_damaged(options: LogOptions) -> StoreResult<()> {
        let location = LogLocation::new(&options);
        let mut votes = VoteFiles::open(&location)?;
        let damage = Damage { mark: MarkFile::open(&location)?.marked(), votes_lost: true };
        let content = votes.content().clone();
        votes.write(Content { condition: content.condition.with(damage), ..content })
    }

    /// Takes writes from the front of `writes` and performs them, stopping at a write that must
    /// wait until the earlier writes are durable. The caller must run the returned jobs, and then
    /// call [`GroupFiles::end_sync`]. If `lazy` is set, the function first records durably that the
    /// log has unsynced entries, and from then on does not sync entries.
    pub(super) fn write(
        &mut self,
        writes: &mut VecDeque<LogWrite>,
        lazy: bool,
        is_refill: bool,
        now: Now,
    ) -> StoreResult<PendingSync> {
        // Skip the sync if the writes only repeat the known members. This is safe even for a new
        // log that was never synced, because after a crash it is opened with the same members.
        let known = self.promised.peers.as_ref();
        let is_redundant =
            |write: &LogWrite| matches!(write, LogWrite::Peers(peers) if Some(peers) == known);
        if writes.iter().all(is_redundant) {
            writes.clear();
            return Ok(PendingSync::SKIPPED);
        }

        let lazy = lazy && self.location.storage == StorageType::File;
        if lazy && !self.promised.has_unsynced {
            cache::record(&self.location);
            self.promised.has_unsynced = true;
        }

        while let Some(write) = writes.front() {
            match write {
                LogWrite::HardState(state) => self.promised.hard_state = Some(*state),
                LogWrite::Peers(peers) => self.promised.peers = Some(peers.clone()),
                LogWrite::Condition(condition) => self.promised.condition = *condition,
                // Stop until the changed term, vote and members are durable, because the log must
                // never have a term that is later than the term in `tav.idx`.
                _ if self.promised != *self.votes.content() => break,
                LogWrite::Append(record) => {
                    self.append(record, now)?;
                    if is_refill {
                        self.entries.mark_refill();
                    }
                }
                LogWrite::Truncate(last) => self.truncate(*last, now)?,
                LogWrite::Install(snapshot) => {
                    entries::check(snapshot.last.index)?;
                    self.snapshots.write(snapshot)?;
                    self.entries.begin_after(snapshot.last.index, now)?;
                    self.end = snapshot.last;
                }
                LogWrite::Compact(snapshot) => {
                    self.snapshots.write(snapshot)?;
                    self.entries.compact(snapshot.last.index, now)?;
                }
            }
            writes.pop_front();
        }

        if lazy && self.promised == *self.votes.content() {
            self.entries.flush(now)?;
            return Ok(PendingSync::SKIPPED);
        }
        self.start_sync(now)
    }

    /// Returns the entries after the snapshot if the log is in memory.
    pub(super) fn entries_in_memory(&mut self, now: Now) -> Option<Arc<[Record]>> {
        if self.location.storage == StorageType::File {
            return None;
        }
        // If an entry cannot be read, the log starts empty and counts as damaged.
        let indexes = self.snapshots.last().index.next().0..=self.end.index.0;
        indexes.map(|index| self.entries.read(Index(index), now).ok().flatten()).collect()
    }

    /// Makes the next startup count the unsynced entries as lost, even if only the process has
    /// ended.
    pub(super) fn distrust_cache(&self) {
        if self.promised.has_unsynced {
            cache::forget(&self.location);
        }
    }

    /// See [`GroupLog::mark_erased`](super::GroupLog::mark_erased).
    pub(super) fn mark_erased(&mut self) {
        // Include the next index, because the entry with the erased message may still be among the
        // pending writes of this job.
        self.entries.mark_erased(self.end.index.next());
    }

    fn append(&mut self, record: &Record, now: Now) -> StoreResult<()> {
        self.entries.append(record, now)?;
        self.end = record.entry.position();
        Ok(())
    }

    fn truncate(&mut self, last: Index, now: Now) -> StoreResult<()> {
        let snapshot = self.snapshots.last();
        if last >= self.end.index {
            return Ok(());
        }

        if last == snapshot.index {
            self.end = snapshot;
        } else if last == Index(0) {
            // The group is being reset. Clear the entries first: if a crash then leaves the
            // snapshot behind without its log, no harm is done.
            self.entries.begin_after(last, now)?;
            self.end = Position::START;
            return self.snapshots.clear();
        } else if last < snapshot.index {
            let text =
                format!("truncation to {} below the snapshot at {}", last.0, snapshot.index.0);
            return Err(StoreError::Other(text));
        } else {
            let entry = self.entries.read(last, now)?;
            let lost =
                || StoreError::Other(format!("raft: could not load entry {} from WAL", last.0));
            self.end = entry.ok_or_else(lost)?.entry.position();
        }
        self.entries.truncate(last, now)
    }

    fn start_sync(&mut self, now: Now) -> StoreResult<PendingSync> {
        let entries = self.entries.start_sync(now)?;
        Ok(PendingSync {
            is_skipped: false,
            entries,
            votes: self.votes.start_write(&self.promised),
        })
    }

    /// Makes everything durable, by doing the work that remains after the jobs.
    pub(super) fn end_sync(&mut self, sync: PendingSync, now: Now) -> StoreResult<()> {
        if sync.is_skipped {
            return Ok(());
        }
        self.entries.sync(now)?;
        sync.votes.map_or(Ok(()), |job| self.votes.end_write(&job, self.promised.clone()))
    }

    fn sync(&mut self, now: Now) -> StoreResult<()> {
        let sync = self.start_sync(now)?;
        DiskJob::run_together(&sync.jobs().collect::<Vec<_>>());
        self.end_sync(sync, now)
    }

    /// Returns a time between half of `longest` and `longest` that differs from group to group, so
    /// that groups that were used at the same time do not all access the disk at the same time.
    pub(super) fn staggered(&self, longest: Duration) -> Duration {
        longest / 2 + longest / 2 / 256 * u32::from(self.location.seed() as u8)
    }

    /// See [`Journal::room_for_refill`].
    pub(super) fn room_for_refill(&self) -> u64 {
        self.location.disk.journal().map_or(MAX_JOB_BYTES, Journal::room_for_refill)
    }

    /// Whether the next entry has to open the store again, which reads a dozen files.
    pub(super) fn opens_slowly(&self) -> bool {
        self.entries.opens_slowly()
    }

    /// Returns what [`GroupFiles::settle`] has to do, which also determines how soon it is due.
    pub(super) fn rest(&self) -> Rest {
        if self.promised.has_unsynced {
            Rest::Unsynced
        } else if self.mark.marked() != self.end {
            Rest::Unsettled
        } else if !self.entries.is_closed() {
            Rest::Open
        } else {
            Rest::Closed
        }
    }

    /// Makes everything durable and writes the mark. If that is already done, closes the store.
    pub(super) fn settle(&mut self, now: Now) -> StoreResult<()> {
        match self.rest() {
            Rest::Unsynced => {
                // The entries must be durable before `checked.idx` says that they are.
                self.sync(now)?;
                self.promised.has_unsynced = false;
                self.sync(now)?;
            }
            Rest::Unsettled => {}
            Rest::Open | Rest::Closed => return self.entries.close(now),
        }
        // Ignore a failure to write the mark. Without the mark a later loss of entries would go
        // unnoticed, but that is no reason to stop the group.
        let _ = self.mark.write(self.end);
        self.entries.rest();
        Ok(())
    }

    /// Reads entries for a member that is catching up.
    pub(super) fn read(&mut self, read: &LogRead, now: Now) -> ReadContent {
        let mut found = Vec::new();
        let mut next = read.from;
        let mut bytes = 0;
        while next <= read.through && (found.is_empty() || bytes < read.max_bytes) {
            let record = match self.entries.read(next, now) {
                Ok(Some(record)) => record,
                Ok(None) => break,
                Err(error) => {
                    self.entries.warn(&format!("entry {} cannot be read: {error}", next.0));
                    break;
                }
            };
            bytes = bytes.saturating_add(record.bytes().map_or(0, |encoded| encoded.len()));
            found.push(Arc::new(record));
            next = next.next();
        }

        if !found.is_empty() {
            return ReadContent::Entries(found);
        }
        let snapshot = self.snapshots.read().filter(|snapshot| snapshot.last.index >= read.from);
        snapshot.map_or(ReadContent::Nothing, |snapshot| ReadContent::Snapshot(Arc::new(snapshot)))
    }

    /// Whether the server's memory budget is nearly used up.
    pub(super) fn is_memory_tight(&self) -> bool {
        self.location.memory.is_tight()
    }

    /// See [`Entries::release_memory`].
    pub(super) fn release_memory(&mut self) {
        self.entries.release_memory();
    }

    /// The state of the store of the entries, unless it is closed.
    pub(super) fn state(&mut self) -> Option<jetstream_api::types::StreamState> {
        self.entries.state()
    }

    /// Takes the warnings collected since the last call.
    pub(super) fn take_warnings(&mut self) -> Vec<String> {
        self.entries.take_warnings()
    }
}

/// Returns the index up to which the mark proves that the log is durable. The mark proves nothing
/// if the entries may have been truncated and rewritten since the mark was written, either in a
/// later term or after damage.
fn synced_through(votes: &Content, mark: Position) -> Option<Index> {
    let is_same_term = votes.hard_state.is_some_and(|state| state.term == mark.term);
    let is_sound = votes.condition == Condition::Sound && !votes.has_unsynced;
    (is_same_term && is_sound && mark > Position::START).then_some(mark.index)
}

/// Prepares the directory of a group in memory, which holds the term, vote and members. The group's
/// snapshots were lost together with its log.
fn prepare_memory_group(location: &LogLocation) -> io::Result<()> {
    let LogLocation { disk, dir, .. } = location;
    remove_dir_if_exists(disk.as_ref(), &dir.join("snapshots"))?;
    let missing: Vec<&Path> =
        dir.ancestors().take(jetstream_disk::missing_levels(disk.as_ref(), dir)?).collect();
    disk.create_dir_all(dir)?;
    // Sync the outermost directory first, because a synced directory entry is lost if its parent
    // directory is not durable.
    missing.iter().rev().filter_map(|made| made.parent()).try_for_each(|above| disk.sync_dir(above))
}
