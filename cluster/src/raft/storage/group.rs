//! The files of one group: applying the engine's writes to them, and recovering from them at start.

use std::io;
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use jetstream::config::StorageType;
use jetstream::disk::remove_dir_if_exists;
use jetstream::store::error::{StoreError, StoreResult};
use jetstream::store::file::disk_error;
use jetstream::util::time::Timestamp;

use super::LogOptions;
use super::entries::{self, Entries};
use super::journal::{Frame, Lease, Recorded};
use super::location::LogLocation;
use super::mark::MarkFile;
use super::snapshots::SnapshotFiles;
use super::votes::{Content, VoteFiles};
use crate::raft::types::{
    Condition, Damage, Found, HardState, Index, LogRead, LogWrite, Position, Record, Recovered,
};

/// How long a log may rely on the journal. With one second, the syncs of 1,000 busy logs took most
/// of the disk's time. The journal's size does not depend on this: a full part recalls its leases.
const LEASE_WITHIN: Duration = Duration::from_secs(16);

/// The files of one group. Every call may wait for the disk.
#[derive(Debug)]
pub(super) struct GroupFiles {
    location: Arc<LogLocation>,
    entries: Entries,
    snapshots: SnapshotFiles,
    votes: VoteFiles,
    /// What `votes` is to hold.
    promised: Content,
    mark: MarkFile,
    /// The position of the last entry, or the snapshot's.
    end: Position,
    /// Parts of the journal that this log still needs.
    leases: Vec<Arc<Lease>>,
    /// When the log took the first of these leases.
    leased_at: Timestamp,
}

/// How much maintenance a group's files still need.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Rest {
    /// The journal is needed, or the mark is behind.
    Unsettled,
    /// Everything is synced, but the store is still open.
    Open,
    /// Nothing is left to do.
    Closed,
}

impl GroupFiles {
    /// Opens a group's directory, or makes it. What is damaged is cut off, and the damage noted.
    pub fn open(options: LogOptions, now: Timestamp) -> StoreResult<(GroupFiles, Recovered)> {
        let (mut files, recovered, _) = GroupFiles::open_with(options, &Recorded::default(), now)?;
        // A log in memory is lost with every restart, and a new member has nothing to lose.
        if recovered.condition != Condition::Sound
            && recovered.hard_state != HardState::default()
            && files.location.storage == StorageType::File
        {
            files
                .entries
                .warn("the log may lack confirmed entries, and needs a leader to repair it");
        }
        Ok((files, recovered))
    }

    /// As [`GroupFiles::open`], with what the journal has of the group. Also returns the number
    /// of entries appended.
    fn open_with(
        options: LogOptions,
        recorded: &Recorded,
        now: Timestamp,
    ) -> StoreResult<(GroupFiles, Recovered, usize)> {
        let LogOptions { metadata, bootstrap, was_member, .. } = options;
        let LogOptions { disk, dir, group, storage, keys, secrets, .. } = options;
        let location = Arc::new(LogLocation { disk, dir, group, storage, keys, secrets });
        let is_kept = storage == StorageType::File;
        let mut entries = Entries::open(&location, metadata, now)?;
        if !is_kept {
            prepare_memory_group(&location)
                .map_err(|error| disk_error("create", &location.dir, &error))?;
        }
        let votes = VoteFiles::open(&location)?;
        let mark = MarkFile::open(&location);
        let (snapshots, found) = SnapshotFiles::open(&location)?;
        let start = snapshots.last();
        // Make the directory durable before any vote or entry is stored in it.
        entries.sync(now)?;
        let found_entries = entries.find(start, now)?;
        let end = found_entries.log.last();
        let tail = entries.find_tail(&found_entries, recorded, now)?;
        let mut promised = votes.content().clone();
        promised.hard_state = latest(promised.hard_state, recorded.hard_state);
        let has_voted = promised.hard_state.is_some();
        let mut hard_state = promised.hard_state.unwrap_or_default();
        if hard_state.term < end.term {
            hard_state = HardState { term: end.term, vote: None };
        }
        let was_used = was_member || end > Position::START || mark.marked() > Position::START;
        let votes_lost = (!has_voted && was_used) || recorded.is_damaged;
        let mut reached = found_entries.headless.max(found.damaged.unwrap_or_default());
        // A mark with a term that the member never saw is left over from an earlier use of this directory.
        if votes_lost || mark.marked().term <= hard_state.term {
            reached = reached.max(mark.marked());
        }
        // The mark also covers entries that were durable only in the journal.
        let log_lost = tail.is_incomplete || reached > tail.end || (has_voted && !is_kept);
        if votes_lost || log_lost {
            promised.condition = promised.condition.with(Damage { mark: reached, votes_lost });
        }
        promised.peers = promised.peers.or(bootstrap);
        let members = found.snapshot.map(|snapshot| snapshot.peers).or(promised.peers.clone());
        let committed_peers = promised.peers.clone().unwrap_or_default().peers;
        let (condition, leases) = (promised.condition, Vec::new());
        if tail.is_only_copy {
            promised.condition = condition.with(Damage { mark: tail.end, votes_lost: false });
        }
        let mut files = GroupFiles {
            location,
            entries,
            snapshots,
            votes,
            promised,
            mark,
            end,
            leases,
            leased_at: now,
        };
        // Record the damage before truncation removes the evidence.
        files.keep_promises()?;
        files.entries.cut(&found_entries, now)?;
        let mut log = found_entries.log;
        for record in &tail.entries {
            files.append(record, now)?;
            log.push(&record.entry);
        }
        files.entries.sync(now)?;
        files.promised.condition = condition;
        files.keep_promises()?;
        files.entries.rest();
        let peers = members.unwrap_or_default();
        Ok((
            files,
            Recovered { hard_state, peers, committed_peers, snapshot: start, log, condition },
            tail.entries.len(),
        ))
    }

    /// Replays the journal's records into a closed group. Returns the number of entries appended.
    pub fn take_over(
        options: LogOptions,
        recorded: &Recorded,
        now: Timestamp,
    ) -> StoreResult<usize> {
        GroupFiles::open_with(options, recorded, now).map(|(.., taken)| taken)
    }

    /// Performs a write. Entries, terms and votes become durable with the next [`GroupFiles::sync`], or when the
    /// journal has synced `shared`; all other writes are durable on return.
    pub fn carry_out(
        &mut self,
        write: &LogWrite,
        shared: Option<&mut Frame>,
        now: Timestamp,
    ) -> StoreResult<()> {
        if let LogWrite::HardState(state) = write {
            self.promised.hard_state = Some(*state);
            return shared
                .map_or(Ok(()), |frame| frame.add_hard_state(&self.location.group, state));
        }
        if let (LogWrite::Append(record), Some(frame)) = (write, shared) {
            frame.add_entry(&self.location.group, record)?;
            return self.append(record, now);
        }
        // The log must never have a term that `tav.idx` does not know.
        self.keep_promises()?;
        match write {
            LogWrite::HardState(_) => Ok(()),
            LogWrite::Append(record) => self.append(record, now),
            LogWrite::Peers(peers) => {
                self.promised.peers = Some(peers.clone());
                self.keep_promises()
            }
            LogWrite::Condition(condition) => {
                self.promised.condition = *condition;
                self.keep_promises()
            }
            LogWrite::Truncate(last) => self.truncate(*last, now),
            LogWrite::Install(snapshot) => {
                entries::check(snapshot.last.index)?;
                self.snapshots.write(snapshot)?;
                self.entries.begin_after(snapshot.last.index, now)?;
                self.end = snapshot.last;
                Ok(())
            }
            LogWrite::Compact(snapshot) => {
                self.snapshots.write(snapshot)?;
                self.entries.compact(snapshot.last.index, now)
            }
        }
    }

    /// Appends an entry.
    pub fn append(&mut self, record: &Record, now: Timestamp) -> StoreResult<()> {
        self.entries.append(record, now)?;
        self.end = record.entry.position();
        Ok(())
    }

    fn truncate(&mut self, last: Index, now: Timestamp) -> StoreResult<()> {
        let snapshot = self.snapshots.last();
        if last >= self.end.index {
            return Ok(());
        }
        if last == snapshot.index {
            self.end = snapshot;
        } else if last == Index(0) {
            // The group is being reset. A snapshot left behind without its log does no harm.
            self.entries.begin_after(last, now)?;
            self.end = Position::START;
            return self.snapshots.clear();
        } else if last < snapshot.index {
            let text =
                format!("truncation to {} below the snapshot at {}", last.0, snapshot.index.0);
            return Err(StoreError::Other(text));
        } else {
            let entry = self.entries.read(last, now);
            let lost =
                || StoreError::Other(format!("raft: could not load entry {} from WAL", last.0));
            self.end = entry.ok_or_else(lost)?.entry.position();
        }
        self.entries.truncate(last, now)
    }

    fn keep_promises(&mut self) -> StoreResult<()> {
        if self.promised == *self.votes.content() {
            return Ok(());
        }
        self.votes.write(self.promised.clone())
    }

    /// Makes everything durable in the group's own files.
    pub fn sync(&mut self, now: Timestamp) -> StoreResult<()> {
        self.keep_promises()?;
        self.entries.sync(now)
    }

    /// Writes what the journal has synced to the group's own files too, without a sync. A Go server
    /// reads only these, and must find everything after this process was killed.
    pub fn flush(&mut self, now: Timestamp) -> StoreResult<()> {
        if let Some(state) = self.promised.hard_state {
            self.votes.write_unsynced(state)?;
        }
        self.entries.flush(now)
    }

    /// Relies on the journal for what was written last.
    pub fn lean_on(&mut self, lease: &Arc<Lease>, now: Timestamp) {
        if self.leases.is_empty() {
            self.leased_at = now;
        }
        if self.leases.last().is_none_or(|held| !Arc::ptr_eq(held, lease)) {
            lease.take();
            self.leases.push(lease.clone());
        }
    }

    /// Whether the log may go on relying on the journal instead of syncing its own files.
    pub fn may_keep_leases(&self, now: Timestamp) -> bool {
        let until = self.leased_at.saturating_add(self.staggered(LEASE_WITHIN));
        !self.leases.is_empty()
            && (self.leased_at..until).contains(&now)
            && !self.leases.iter().any(|lease| lease.is_recalled())
    }

    /// Records that the log is durable up to its end, in its own files or in the journal.
    pub fn write_mark(&mut self) {
        // Without a mark, a later loss goes unnoticed. That is no reason to stop the group.
        let _ = self.mark.write(self.end);
    }

    /// A time between half of `longest` and `longest` that differs from group to group, so that
    /// groups that were used together do not ask for the disk together.
    pub fn staggered(&self, longest: Duration) -> Duration {
        longest / 2 + longest / 2 / 256 * u32::from(self.location.seed() as u8)
    }

    /// What [`GroupFiles::settle`] has to do, and how soon.
    pub fn rest(&self) -> Rest {
        match () {
            () if !self.leases.is_empty() || self.mark.marked() != self.end => Rest::Unsettled,
            () if !self.entries.is_closed() => Rest::Open,
            () => Rest::Closed,
        }
    }

    /// Syncs, writes the mark and returns the journal leases. If that is already done, closes the store.
    pub fn settle(&mut self, now: Timestamp) -> StoreResult<()> {
        if self.rest() != Rest::Unsettled {
            return self.entries.close(now);
        }
        self.sync(now)?;
        self.leases.drain(..).for_each(|lease| lease.give_back());
        self.write_mark();
        self.entries.rest();
        Ok(())
    }

    /// Reads for a member that catches up.
    pub fn read(&mut self, read: &LogRead, now: Timestamp) -> Found {
        let mut found = Vec::new();
        let (mut next, mut bytes) = (read.from, 0);
        while next <= read.through
            && (found.is_empty() || bytes < read.max_bytes)
            && let Some(record) = self.entries.read(next, now)
        {
            bytes = bytes.saturating_add(record.bytes().map_or(0, |encoded| encoded.len()));
            found.push(Arc::new(record));
            next = next.next();
        }
        if !found.is_empty() {
            return Found::Entries(found);
        }
        let snapshot = self.snapshots.read().filter(|snapshot| snapshot.last.index >= read.from);
        snapshot.map_or(Found::Nothing, |snapshot| Found::Snapshot(Arc::new(snapshot)))
    }

    /// Removes the group's directory.
    pub fn delete(mut self: Box<Self>) -> StoreResult<()> {
        self.leases.drain(..).for_each(|lease| lease.give_back());
        let LogLocation { disk, dir, .. } = &*self.location;
        remove_dir_if_exists(disk.as_ref(), dir)
            .and_then(|_| dir.parent().map_or(Ok(()), |above| disk.sync_dir(above)))
            .map_err(|error| disk_error("remove", dir, &error))
    }

    /// The state of the store of the entries, unless it is closed.
    pub fn state(&mut self) -> Option<jetstream::types::StreamState> {
        self.entries.state()
    }

    /// Takes the warnings collected since the last call.
    pub fn take_warnings(&mut self) -> Vec<String> {
        self.entries.take_warnings()
    }
}

/// Of two terms with their votes, the later one; in the same term, the one with a vote. If both
/// have one, the journal's: an unsynced write of `tav.idx` may be torn.
fn latest(known: Option<HardState>, recorded: Option<HardState>) -> Option<HardState> {
    let rank = |state: &HardState| (state.term, state.vote.is_some());
    [known, recorded].into_iter().flatten().max_by_key(rank)
}

/// A group in memory has a directory for term, vote and members. Its snapshots went with its log.
fn prepare_memory_group(location: &LogLocation) -> io::Result<()> {
    let LogLocation { disk, dir, .. } = location;
    remove_dir_if_exists(disk.as_ref(), &dir.join("snapshots"))?;
    let missing: Vec<&Path> = dir.ancestors().take_while(|above| !disk.exists(above)).collect();
    disk.create_dir_all(dir)?;
    // Sync the outermost first: a durable entry is lost if its parent directory is not durable.
    missing.iter().rev().filter_map(|made| made.parent()).try_for_each(|above| disk.sync_dir(above))
}
