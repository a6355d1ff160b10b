//! The engine's view of its log: first and last position, the term of each entry, and how much is
//! durable. It holds no entries.
//!
//! Invariants: `terms` is in ascending order of term and index. `last` either equals `start` or
//! belongs to the last term in `terms`. The writes in flight are newer than the durable state, and
//! no entry in flight was truncated.

use std::collections::VecDeque;
use std::sync::Arc;

use super::durable::Durable;
use super::effects::Effects;
use super::types::{
    HardState, Inbox, Index, LogSummary, LogWrite, Position, Record, Snapshot, Term, WriteId,
};

pub(super) struct LogView {
    /// The position before the first entry: the snapshot's last entry, or (0, 0).
    start: Position,
    last: Position,
    /// Where each term begins, after `start`.
    terms: Vec<Position>,
    /// The last entry up to which everything is durable.
    durable_last: Position,
    durable_hard_state: HardState,
    in_flight: VecDeque<(WriteId, PendingWrite)>,
    last_write: WriteId,
    /// Whether the safeguard `TruncationVoidsSyncs` is disabled.
    keeps_truncated: bool,
}

/// A write whose completion the engine waits for.
#[derive(Debug)]
enum PendingWrite {
    HardState(HardState),
    Entry {
        position: Position,
        /// Where to send the confirmation.
        response: Option<Inbox>,
    },
    Snapshot(Position),
}

/// What a sync has made durable.
#[derive(Default)]
pub(super) struct SyncResult {
    /// Confirmations to send.
    pub(super) responses: Vec<(Inbox, Durable<Position>)>,
    /// Whether term and vote became durable.
    pub(super) hard_state: bool,
    /// Whether the durable end of the log has moved.
    pub(super) entries: bool,
}

impl LogView {
    pub(super) fn new(summary: &LogSummary, hard_state: HardState) -> LogView {
        LogView {
            start: summary.start,
            last: summary.last,
            terms: summary.terms.clone(),
            durable_last: summary.last,
            durable_hard_state: hard_state,
            in_flight: VecDeque::new(),
            last_write: WriteId(0),
            keeps_truncated: false,
        }
    }

    /// Disables the safeguard `TruncationVoidsSyncs`.
    #[cfg(any(test, debug_assertions))]
    pub(super) fn keep_truncated(&mut self) {
        self.keeps_truncated = true;
    }

    pub(super) fn start(&self) -> Position {
        self.start
    }

    pub(super) fn last(&self) -> Position {
        self.last
    }

    /// The last entry up to which everything is durable.
    pub(super) fn durable_last(&self) -> Durable<Position> {
        Durable::reported(self.durable_last)
    }

    /// Returns the last entry, and the term and vote, that may have been promised to other members.
    pub(super) fn promised(&self) -> (Position, HardState) {
        (self.durable_last, self.durable_hard_state)
    }

    /// Returns the term and vote, if their current values are durable.
    pub(super) fn durable_hard_state(&self, now: HardState) -> Option<Durable<HardState>> {
        (self.durable_hard_state == now).then(|| Durable::reported(now))
    }

    /// Returns the term of an entry, or `None` if the index is before the log's start or after its
    /// end.
    pub(super) fn term_at(&self, index: Index) -> Option<Term> {
        if index == self.start.index {
            return Some(self.start.term);
        }
        if index < self.start.index || index > self.last.index {
            return None;
        }
        let run = self.terms.partition_point(|run| run.index <= index).checked_sub(1)?;
        self.terms.get(run).map(|run| run.term)
    }

    pub(super) fn contains(&self, position: Position) -> bool {
        self.term_at(position.index) == Some(position.term)
    }

    /// Returns the last position up to which this log may match a log that contains `position`. The
    /// later entries of this log have a higher index or term. A position before the start is
    /// assumed to match.
    pub(super) fn may_agree(&self, position: Position) -> Position {
        if position.index < self.start.index {
            return position;
        }
        let mut end = self.last.index.min(position.index);
        let mut run = self.terms.partition_point(|run| run.index <= end);
        while let Some(begin) = run.checked_sub(1).and_then(|run| self.terms.get(run)) {
            if begin.term <= position.term {
                return Position { term: begin.term, index: end };
            }
            end = begin.index.before();
            run -= 1;
        }
        self.start
    }

    /// Returns the last entry that precedes the term of the entry at `index`.
    pub(super) fn before_term_of(&self, index: Index) -> Position {
        let run = self.terms.partition_point(|run| run.index <= index);
        let Some(begin) = run.checked_sub(1).and_then(|run| self.terms.get(run)) else {
            return self.start;
        };
        let index = begin.index.before();
        Position { term: self.term_at(index).unwrap_or_default(), index }
    }

    pub(super) fn write(&mut self, write: LogWrite, effects: &mut Effects) -> WriteId {
        self.last_write.0 += 1;
        effects.writes.push(write);
        self.last_write
    }

    pub(super) fn save(&mut self, hard_state: HardState, effects: &mut Effects) {
        let id = self.write(LogWrite::HardState(hard_state), effects);
        self.in_flight.push_back((id, PendingWrite::HardState(hard_state)));
    }

    /// Appends an entry at the end. `response` gets the confirmation when the entry is durable.
    pub(super) fn append(
        &mut self,
        record: Arc<Record>,
        response: Option<Inbox>,
        effects: &mut Effects,
    ) {
        let position = record.entry.position();
        assert_eq!(record.entry.previous, self.last, "an entry is appended at the end of the log");
        if self.terms.last().is_none_or(|run| run.term != position.term) {
            self.terms.push(position);
        }
        self.last = position;
        let id = self.write(LogWrite::Append(record), effects);
        self.in_flight.push_back((id, PendingWrite::Entry { position, response }));
    }

    /// Removes the entries after `end`. Syncs in flight no longer confirm the removed entries,
    /// because a late sync would otherwise confirm the new entries at the same indexes.
    pub(super) fn truncate(&mut self, end: Index, effects: &mut Effects) {
        let Some(term) = self.term_at(end) else { return };
        self.last = Position { term, index: end };
        self.terms.retain(|run| run.index <= end);
        if self.durable_last.index > end {
            self.durable_last = self.last;
        }
        if !self.keeps_truncated {
            self.in_flight.retain(
                |(_, write)| !matches!(write, PendingWrite::Entry { position, .. } if position.index > end),
            );
        }
        self.write(LogWrite::Truncate(end), effects);
    }

    /// Replaces the whole log with the leader's snapshot.
    pub(super) fn install(&mut self, snapshot: Arc<Snapshot>, effects: &mut Effects) {
        self.start = snapshot.last;
        self.last = snapshot.last;
        self.terms.clear();
        self.durable_last = Position::START;
        self.in_flight.retain(|(_, write)| matches!(write, PendingWrite::HardState(_)));
        let id = self.write(LogWrite::Install(snapshot), effects);
        self.in_flight.push_back((id, PendingWrite::Snapshot(self.last)));
    }

    /// Compacts the entries that this member's own snapshot covers.
    pub(super) fn compact(&mut self, snapshot: Arc<Snapshot>, effects: &mut Effects) {
        let end = snapshot.last;
        debug_assert!(self.contains(end) && end.index > self.start.index);
        let following = self.term_at(end.index.next());
        self.terms.retain(|run| run.index > end.index);
        if let Some(term) = following
            && self.terms.first().is_none_or(|run| run.term != term)
        {
            self.terms.insert(0, Position { term, index: end.index.next() });
        }
        self.start = end;
        self.write(LogWrite::Compact(snapshot), effects);
    }

    /// Records that all writes up to `id` are durable.
    pub(super) fn synced(&mut self, id: WriteId) -> SyncResult {
        let mut synced = SyncResult::default();
        while self.in_flight.front().is_some_and(|(write, _)| *write <= id) {
            match self.in_flight.pop_front() {
                Some((_, PendingWrite::HardState(hard_state))) => {
                    self.durable_hard_state = hard_state;
                    synced.hard_state = true;
                }
                Some((_, PendingWrite::Entry { mut position, response })) => {
                    if self.keeps_truncated {
                        let Some(term) = self.term_at(position.index) else { continue };
                        position.term = term;
                    }
                    self.durable_last = position;
                    synced.entries = true;
                    if let Some(response) = response {
                        synced.responses.push((response, self.durable_last()));
                    }
                }
                Some((_, PendingWrite::Snapshot(last))) => {
                    self.durable_last = last;
                    synced.entries = true;
                }
                None => {}
            }
        }
        synced
    }

    /// Drops the pending confirmations, because the leader has changed.
    pub(super) fn forget_replies(&mut self) {
        for (_, write) in &mut self.in_flight {
            if let PendingWrite::Entry { response, .. } = write {
                *response = None;
            }
        }
    }

    pub(super) fn check_invariants(&self) {
        assert!(self.start.index <= self.last.index && self.start.term <= self.last.term);
        assert!(self.terms.is_sorted_by(|a, b| a.term < b.term && a.index < b.index));
        assert!(self.terms.iter().all(|run| run.index > self.start.index));
        match self.terms.last() {
            Some(run) => assert!(run.term == self.last.term && run.index <= self.last.index),
            None => assert_eq!(self.start, self.last),
        }
        assert!(self.durable_last.index <= self.last.index);
        assert!(self.in_flight.iter().is_sorted_by(|a, b| a.0 < b.0));

        for (_, write) in &self.in_flight {
            if let PendingWrite::Entry { position, .. } | PendingWrite::Snapshot(position) = write {
                let exists = position.index <= self.last.index;
                assert!(exists || self.keeps_truncated, "a sync would confirm a truncated entry");
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::types::AppendEntry;

    fn entry(term: u64, previous: Position) -> Arc<Record> {
        Arc::new(Record::new(AppendEntry {
            leader: None,
            term: Term(term),
            commit: Index(0),
            previous,
            entries: Vec::new(),
            sender_term: Term(0),
        }))
    }

    fn log(terms: &[u64]) -> LogView {
        let mut log = LogView::new(&LogSummary::default(), HardState::default());
        for term in terms {
            log.append(entry(*term, log.last()), None, &mut Effects::default());
            log.check_invariants();
        }
        log
    }

    #[test]
    fn term_lookup_is_correct_before_and_after_compaction_and_truncation() {
        let mut log = log(&[1, 1, 3, 3, 3, 4]);
        let terms = |log: &LogView| {
            (0..8).map(|index| log.term_at(Index(index)).map(|term| term.0)).collect::<Vec<_>>()
        };
        assert_eq!(
            terms(&log),
            [Some(0), Some(1), Some(1), Some(3), Some(3), Some(3), Some(4), None]
        );
        let snapshot = Snapshot {
            last: Position::new(3, 4),
            peers: Default::default(),
            data: Default::default(),
        };
        log.compact(Arc::new(snapshot), &mut Effects::default());
        log.check_invariants();
        assert_eq!(terms(&log), [None, None, None, None, Some(3), Some(3), Some(4), None]);
        log.truncate(Index(4), &mut Effects::default());
        log.check_invariants();
        assert_eq!(log.last(), Position::new(3, 4));
    }

    #[test]
    fn may_agree_returns_the_last_entry_at_or_below_the_peers_term_and_index() {
        let log = log(&[1, 1, 3, 3, 5, 5]);
        for (theirs, agree) in [
            ((5, 6), (5, 6)),
            ((5, 9), (5, 6)),
            ((4, 6), (3, 4)),
            ((3, 3), (3, 3)),
            ((2, 6), (1, 2)),
            ((0, 0), (0, 0)),
        ] {
            let found = log.may_agree(Position::new(theirs.0, theirs.1));
            assert_eq!(found, Position::new(agree.0, agree.1), "{theirs:?}");
        }
    }

    /// Regression test: a follower truncated an entry whose sync was in progress, and stored
    /// another entry in its place. The completion of that sync confirmed the new entry, which was
    /// lost in the next power loss.
    #[test]
    fn sync_started_before_a_truncation_does_not_make_replacement_entries_durable() {
        let mut log = log(&[1, 1]);
        let inbox = Inbox(bytes::Bytes::from_static(b"leader"));
        log.synced(WriteId(2));
        log.append(entry(1, log.last()), Some(inbox.clone()), &mut Effects::default());
        log.truncate(Index(2), &mut Effects::default());
        log.append(entry(2, log.last()), Some(inbox), &mut Effects::default());
        assert!(log.synced(WriteId(3)).responses.is_empty());
        assert_eq!(log.durable_last().get(), Position::new(1, 2));
        let synced = log.synced(WriteId(5));
        assert_eq!(synced.responses.first().map(|(_, last)| last.get()), Some(Position::new(2, 3)));
    }
}
