//! The log of one member, on a disk that behaves as badly as the contract in `raft::types` allows.
//!
//! Writes are visible immediately, and are durable when a sync that began after them has ended. A
//! power loss keeps the durable writes and a prefix of the remaining writes. Damage removes data
//! that was durable.

use std::collections::VecDeque;
use std::sync::Arc;

use super::log::{OpenedLog, RealLog};
use crate::types::{
    Condition, Damage, HardState, Index, LogEvent, LogRead, LogSummary, LogWrite, PeerState,
    Position, ReadContent, Record, RecoveredState, Snapshot, WriteId,
};
use jetstream_util::random::Random;
use jetstream_util::time::Time;

/// What the files hold.
#[derive(Clone, Default)]
struct Files {
    hard_state: Option<HardState>,
    peers: Option<PeerState>,
    snapshot: Option<Arc<Snapshot>>,
    entries: VecDeque<Arc<Record>>,
    condition: Condition,
}

/// How files are damaged.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum DiskDamage {
    /// The log ends at its first bad record.
    Tail,
    /// `tav.idx` is gone.
    Votes,
    /// The snapshot cannot be read, which makes the log useless.
    Snapshot,
    /// A new disk.
    Everything,
}

#[derive(Default)]
pub(crate) struct Disk {
    durable: Files,
    written: Files,
    /// Written, but not durable yet.
    pending: VecDeque<(WriteId, LogWrite)>,
    last_write: WriteId,
    /// A position up to which the log was durable some time ago.
    mark: Position,
    /// Mirrors the writes to the real log, which then decides what a restart recovers.
    real: Option<RealLog>,
}

impl Files {
    fn start(&self) -> Position {
        self.snapshot.as_ref().map_or(Position::START, |snapshot| snapshot.last)
    }

    fn last(&self) -> Position {
        self.entries.back().map_or(self.start(), |record| record.entry.position())
    }

    fn apply(&mut self, write: &LogWrite) {
        match write {
            LogWrite::HardState(hard_state) => self.hard_state = Some(*hard_state),
            LogWrite::Peers(peers) => self.peers = Some(peers.clone()),
            LogWrite::Append(record) => {
                assert_eq!(record.entry.previous, self.last(), "entries are appended at the end");
                self.entries.push_back(record.clone());
            }
            LogWrite::Truncate(end) => {
                assert!(*end >= self.start().index);
                self.entries.truncate((end.0 - self.start().index.0) as usize);
            }
            LogWrite::Install(snapshot) => {
                self.entries.clear();
                self.snapshot = Some(snapshot.clone());
            }
            LogWrite::Compact(snapshot) => {
                let covered = snapshot.last.index.0 - self.start().index.0;
                self.entries.drain(..covered as usize);
                self.snapshot = Some(snapshot.clone());
            }
            LogWrite::Condition(condition) => self.condition = *condition,
        }
    }
}

impl Disk {
    /// A disk with a real log on it.
    pub(crate) fn real(seed: u64) -> Disk {
        Disk { real: Some(RealLog::new(seed)), ..Disk::default() }
    }

    pub(crate) fn write(&mut self, write: LogWrite) {
        self.last_write.0 += 1;
        self.written.apply(&write);
        if let Some(real) = &mut self.real {
            real.write(write.clone());
        }
        self.pending.push_back((self.last_write, write));
    }

    /// The last write, if anything waits to be synced.
    pub(crate) fn unsynced(&self) -> Option<WriteId> {
        self.pending.back().map(|(id, _)| *id)
    }

    /// Begins a sync of everything up to [`Disk::unsynced`].
    pub(crate) fn begin_sync(&mut self, now: Time, random: &mut Random) {
        if let Some(real) = &mut self.real {
            real.begin(now, random.below(2) == 0);
        }
    }

    pub(crate) fn synced(&mut self, through: WriteId, random: &mut Random) {
        if let Some(real) = &mut self.real {
            let events = real.finish();
            let told = |event: &LogEvent| matches!(event, LogEvent::Synced(id) if *id == through);
            assert!(events.iter().any(told), "{events:?} instead of {through:?}");
        }
        if random.below(10) == 0 {
            // The mark lags behind the durable end of the log.
            self.mark = self.mark.max(self.durable.last());
        }
        while self.pending.front().is_some_and(|(id, _)| *id <= through) {
            if let Some((_, write)) = self.pending.pop_front() {
                self.durable.apply(&write);
            }
        }
    }

    /// Whether a confirmation up to `position` would outlive a power loss.
    pub(crate) fn has_saved(&self, position: Position) -> bool {
        let start = self.durable.start();
        let at = position.index.0.checked_sub(start.index.0 + 1);
        match at.map(|at| self.durable.entries.get(at as usize)) {
            None => true,
            Some(found) => found.is_some_and(|record| record.entry.position() == position),
        }
    }

    /// Whether a vote would survive a power loss.
    pub(crate) fn has_saved_vote(&self, hard_state: HardState) -> bool {
        let saved = self.durable.hard_state.unwrap_or_default();
        saved == hard_state || saved.term > hard_state.term
    }

    /// Simulates the end of the process. With `power`, unsynced writes may be lost.
    pub(crate) fn stop(&mut self, power: bool, random: &mut Random) {
        if let Some(real) = &mut self.real {
            real.stop(power);
        }
        if power {
            let kept = random.below(self.pending.len() as u64 + 1) as usize;
            for (_, write) in self.pending.drain(..).take(kept) {
                self.durable.apply(&write);
            }
            self.written = self.durable.clone();
        } else {
            self.pending.clear();
            self.durable = self.written.clone();
        }
        self.last_write = WriteId(0);
    }

    /// Damages a stopped member's files. Returns `false` if no detectable damage was possible.
    pub(crate) fn harm(&mut self, harm: DiskDamage, now: Time, random: &mut Random) -> bool {
        if let Some(real) = &mut self.real {
            return real.harm(harm, now, random);
        }

        let files = &mut self.durable;
        match harm {
            DiskDamage::Tail => {
                let marked = self.mark.index.0.saturating_sub(files.start().index.0);
                let kept = marked.saturating_sub(1 + random.below(8)) as usize;
                let mut cut = files.clone();
                cut.entries.truncate(kept);
                if cut.last() >= self.mark {
                    return false;
                }
                *files = cut;
            }
            DiskDamage::Votes if files.hard_state.is_some() => files.hard_state = None,
            DiskDamage::Snapshot if files.snapshot.is_some() => {
                files.snapshot = None;
                files.entries.clear();
                self.mark = self.mark.max(Position::new(0, 1));
            }
            DiskDamage::Votes | DiskDamage::Snapshot => return false,
            DiskDamage::Everything => {
                *files = Files::default();
                self.mark = Position::START;
            }
        }
        self.written = files.clone();
        true
    }

    /// Opens the log. `members` and `was_member` are for an empty disk.
    pub(crate) fn open(
        &mut self,
        members: PeerState,
        was_member: bool,
        now: Time,
    ) -> (RecoveredState, Option<Arc<Snapshot>>) {
        let Some(real) = &mut self.real else {
            return self
                .open_model()
                .unwrap_or_else(|| (RecoveredState::nothing(members, was_member), None));
        };
        let OpenedLog { recovered, snapshot, entries } = real.open(members, was_member, now);
        self.durable = Files {
            hard_state: Some(recovered.hard_state),
            peers: Some(recovered.peers.clone()),
            snapshot: snapshot.clone(),
            entries,
            condition: recovered.condition,
        };
        self.written = self.durable.clone();
        (recovered, snapshot)
    }

    fn open_model(&self) -> Option<(RecoveredState, Option<Arc<Snapshot>>)> {
        let files = &self.durable;
        let peers = files.peers.clone()?;
        let mut log = LogSummary::new(files.start());
        for record in &files.entries {
            assert!(log.push(&record.entry));
        }

        let last = log.last();
        let votes_lost = files.hard_state.is_none() && (last, self.mark) != Default::default();
        let mut hard_state = files.hard_state.unwrap_or_default();
        let noticed = last < self.mark && (votes_lost || self.mark.term <= hard_state.term);
        hard_state.term = hard_state.term.max(last.term);
        let condition = match files.condition {
            Condition::Damaged(damage) => Condition::Damaged(Damage {
                mark: damage.mark.max(self.mark),
                votes_lost: damage.votes_lost || votes_lost,
            }),
            Condition::Sound if noticed || votes_lost => {
                Condition::Damaged(Damage { mark: self.mark, votes_lost })
            }
            Condition::Sound => Condition::Sound,
        };

        let recovered = RecoveredState {
            hard_state,
            committed_peers: peers.peers.clone(),
            peers: files.snapshot.as_ref().map_or(peers, |snapshot| snapshot.peers.clone()),
            snapshot: files.start(),
            log,
            condition,
        };
        Some((recovered, files.snapshot.clone()))
    }

    /// An entry of the log as it is written.
    pub(crate) fn entry(&self, index: Index) -> Option<&Arc<Record>> {
        let at = index.0.checked_sub(self.written.start().index.0 + 1)?;
        self.written.entries.get(at as usize)
    }

    pub(super) fn entries(&self) -> &VecDeque<Arc<Record>> {
        &self.written.entries
    }

    pub(crate) fn read(&self, read: LogRead) -> ReadContent {
        if read.from <= self.written.start().index
            && let Some(snapshot) = &self.written.snapshot
        {
            return ReadContent::Snapshot(snapshot.clone());
        }
        let mut records = Vec::new();
        let mut bytes = 0;
        for index in read.from.0..=read.through.0 {
            let Some(record) = self.entry(Index(index)) else { break };
            records.push(record.clone());
            bytes += 52 + record.entry.entries.iter().map(|entry| entry.data.len()).sum::<usize>();
            if bytes >= read.max_bytes {
                break;
            }
        }
        if records.is_empty() { ReadContent::Nothing } else { ReadContent::Entries(records) }
    }
}
