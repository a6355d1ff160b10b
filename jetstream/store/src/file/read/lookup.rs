//! Loading messages and finding the next, previous and last ones.

use bytes::Bytes;

use crate::error::{StoreError, StoreResult};
use crate::file::FileStore;
use crate::file::block::Block;
use crate::file::block::costs::{COST_OF_SEEK, LOADED_DISCOUNT};
use crate::file::block::records::LoadedRecords;
use crate::file::block::sketch::SketchPatterns;
use crate::file::block::subject_index::SubjectHash;
use crate::file::cold::index_search::SearchPlan;
use crate::file::contents::block_list::corrupt_message;
use crate::file::contents::subjects::{
    Candidate, LAST_BLOCK_IS_BOUND, MAX_REQUESTED, sublist_indexes,
};
use crate::file::format::record::{RawRecord, RecordError};
use crate::filter::SubjectFilter;
use crate::message::{MessageLayout, MessageMetadata, StoredMessage};
use crate::read_budget::{COST_OF_VISIT, ReadMeter};
use crate::{Lookup, Search};
use jetstream_api::types::StreamSequence;
use jetstream_util::time::Timestamp;
use jetstream_util::work_counter;

/// Like [`MAX_REQUESTED`], when sketches can speed up the scan.
const FEW_ASKED: usize = 32;

/// A sequence with the position of its block.
pub(super) type SequenceLocation = (u64, usize);

/// Where a forward search has stopped.
enum Stop {
    Match(SequenceLocation),
    End,
    /// The allowance is used up. The search continues at this sequence.
    Pause(u64),
}

impl FileStore {
    /// The message at `seq`; 0 means the first.
    pub(in crate::file) fn load_message(&mut self, seq: u64) -> StoreResult<Option<StoredMessage>> {
        self.check_open()?;
        let totals = &self.totals;
        let seq = if seq == 0 { totals.first.seq } else { seq };
        if seq > totals.last.seq {
            return Ok(None);
        }
        if self.lost.sequences().contains(&seq) {
            return Err(self.blocks.lost_message(seq));
        }
        self.blocks.position_of(seq).map(|position| self.read_message(seq, position)).transpose()
    }

    /// Reads a live message. A message that fails its checksum is declared lost.
    pub(in crate::file) fn read_message(
        &mut self,
        seq: u64,
        position: usize,
    ) -> StoreResult<StoredMessage> {
        let is_remote = self.is_remote(position);
        if is_remote {
            self.follow_reader(position, seq);
            self.files.take_remote_miss();
        }
        if let Some(cold) = self.cold().read_cold(position, seq)
            && let Some(message) = message_of(&cold.raw, cold.bytes, seq)
        {
            return Ok(message);
        }
        if is_remote && let Some(miss) = self.files.take_remote_miss() {
            return Err(self.remote_read_failed(self.blocks[position].index(), miss));
        }
        if let Some(block) = self.blocks.get_mut(position)
            && block.has_tail_from(seq)
            && let Ok(message) = read_live(block, seq)
        {
            self.cache.record_read(block, self.now.steady);
            return Ok(message);
        }

        let was_loaded = self.blocks.get(position).is_some_and(|block| block.is_loaded());
        self.load_block(position)?;
        if !was_loaded {
            self.cold().keep_unpacked_window(position, seq);
        }
        for last_try in [false, true] {
            let Some(block) = self.blocks.get_mut(position).filter(|b| b.is_live(seq)) else {
                break;
            };
            let index = block.index();
            match read_live(block, seq) {
                Ok(message) => return Ok(message),
                Err(error) if last_try => return Err(corrupt_message(index, error)),
                // The corruption may be in another record and only hide the requested record, so
                // verify the whole block and try again.
                Err(_) => self.find_damage(position),
            }
        }
        Err(self.blocks.lost_message(seq))
    }

    /// The first match at or after `start`.
    pub(in crate::file) fn next_message(
        &mut self,
        filter: &SubjectFilter,
        start: u64,
    ) -> StoreResult<Lookup> {
        // Fast path for the oldest message of a subject, which the leader of a full bucket looks up
        // for each put.
        if let SubjectFilter::Literal(subject) = filter
            && start <= self.totals.first.seq
            && self.config.max_msgs_per_subject > 0
            && !self.cache.fits(&self.blocks)
            && let Some(message) = self.oldest_message(subject)?
        {
            self.lost.check_not_lost(&self.blocks, start, message.sequence().get())?;
            return Ok(Lookup::Found(message));
        }

        let mut start = start;
        loop {
            let mut allowance = u64::MAX;
            match self.search_message(filter, start, &mut allowance)? {
                Search::Ended(found) => return Ok(found),
                Search::Paused(next) => start = next.get(),
            }
        }
    }

    /// The oldest message of a subject; `None` if the subject tree has none, or it is damaged.
    fn oldest_message(&mut self, subject: &[u8]) -> StoreResult<Option<StoredMessage>> {
        self.check_open()?;
        let Some(seq) = self.first_of_subject(subject)? else { return Ok(None) };
        match self.load_message(seq) {
            Err(StoreError::CorruptMessage { .. }) => Ok(None),
            loaded => loaded,
        }
    }

    /// Implements [`crate::Store::next_metadata`].
    pub(in crate::file) fn find_metadata(
        &mut self,
        start: u64,
    ) -> StoreResult<Option<MessageMetadata>> {
        self.check_open()?;
        if let Some((seq, position)) = self.find_next(&SubjectFilter::All, start)?
            && self.maintenance.summaries.has(self.blocks[position].index())
        {
            self.lost.check_not_lost(&self.blocks, start, seq)?;
            self.load_outlines(position)?;
            if let Some(outline) = self.blocks.get(position).and_then(|block| block.listed(seq)) {
                return Ok(Some(MessageMetadata {
                    sequence: seq.into(),
                    timestamp: Timestamp::from_nanos(outline.timestamp),
                    subject: Bytes::copy_from_slice(outline.subject),
                }));
            }
        }
        Ok(self.next_message(&SubjectFilter::All, start)?.found().map(MessageMetadata::from))
    }

    /// Searches for the first match at or after `start`, within an allowance of bytes.
    pub(in crate::file) fn search_message(
        &mut self,
        filter: &SubjectFilter,
        start: u64,
        allowance: &mut u64,
    ) -> StoreResult<Search> {
        self.check_open()?;
        let search = self.next_readable(filter, start, allowance)?;
        let reached = match &search {
            Search::Ended(found) => found.sequence(),
            Search::Paused(next) => next.previous(),
        };
        self.lost.check_not_lost(&self.blocks, start, reached.get())?;
        Ok(search)
    }

    fn next_readable(
        &mut self,
        filter: &SubjectFilter,
        mut start: u64,
        allowance: &mut u64,
    ) -> StoreResult<Search> {
        loop {
            let (seq, position) = match self.find_within(filter, start, allowance)? {
                Stop::Match(found) => found,
                Stop::End => {
                    return Ok(Search::Ended(Lookup::Exhausted(self.totals.last.seq.into())));
                }
                Stop::Pause(next) => return Ok(Search::Paused(next.into())),
            };
            match self.read_message(seq, position) {
                Ok(message) => return Ok(Search::Ended(Lookup::Found(message))),
                // The message is lost and already accounted for. The reader continues with the next
                // message.
                Err(StoreError::CorruptMessage { .. }) => start = seq + 1,
                Err(error) => return Err(error),
            }
        }
    }

    /// The last match at or before `start`.
    pub(in crate::file) fn previous_message(
        &mut self,
        filter: &SubjectFilter,
        start: u64,
    ) -> StoreResult<Lookup> {
        self.check_open()?;
        let mut start = start;
        loop {
            let Some((seq, position)) = self.find_previous(filter, start)? else {
                return Ok(Lookup::Exhausted(StreamSequence::new(self.totals.first.seq)));
            };
            if self.cold().is_read_backwards(position, seq) {
                self.load_block(position)?;
            }
            match self.read_message(seq, position) {
                Ok(message) => return Ok(Lookup::Found(message)),
                Err(StoreError::CorruptMessage { .. }) => start = seq - 1,
                Err(error) => return Err(error),
            }
        }
    }

    /// Locates the last message that matches. Fails if a later match may be lost.
    pub(in crate::file) fn find_last(
        &mut self,
        filter: &SubjectFilter,
    ) -> StoreResult<Option<SequenceLocation>> {
        self.check_open()?;
        let seq = match filter {
            SubjectFilter::All if self.blocks.position_of(self.totals.last.seq).is_some() => {
                Some(self.totals.last.seq)
            }
            _ => self.last_matching(filter, u64::MAX)?,
        };
        let found = seq.and_then(|seq| Some((seq, self.blocks.position_of(seq)?)));
        // The subject of a lost message is unknown, so a later lost message may be the last match.
        self.lost.check_not_lost(&self.blocks, seq.unwrap_or(0), u64::MAX)?;
        let losses = self.lost_subjects.matching(filter, u64::MAX);
        if let Some((_, lost)) = losses.iter().find(|(_, lost)| Some(*lost) > seq) {
            return Err(self.blocks.lost_message(*lost));
        }
        Ok(found)
    }

    /// The last message that matches.
    pub(in crate::file) fn last_message(
        &mut self,
        filter: &SubjectFilter,
    ) -> StoreResult<Option<StoredMessage>> {
        let Some((seq, position)) = self.find_last(filter)? else { return Ok(None) };
        let message = self.read_message(seq, position)?;
        if !filter.matches(message.subject()) {
            // An index contradicts the record.
            self.blocks[position].unload();
            self.load_block_thoroughly(position)?;
            return Err(self.blocks.lost_message(seq));
        }
        Ok(Some(message))
    }

    /// The first live match at or after `start`, with the position of its block.
    pub(in crate::file) fn find_next(
        &mut self,
        filter: &SubjectFilter,
        start: u64,
    ) -> StoreResult<Option<SequenceLocation>> {
        let mut allowance = u64::MAX;
        Ok(match self.find_within(filter, start, &mut allowance)? {
            Stop::Match(found) => Some(found),
            // No store is large enough to use up this allowance.
            Stop::End | Stop::Pause(_) => None,
        })
    }

    /// Finds the first live match at or after `start`, within an allowance of bytes.
    ///
    /// The subject tree knows only a subject's first and last block, so the search checks the index
    /// of each block in between.
    fn find_within(
        &mut self,
        filter: &SubjectFilter,
        start: u64,
        allowance: &mut u64,
    ) -> StoreResult<Stop> {
        let mut start = start.max(self.totals.first.seq).max(1);
        if self.totals.messages == 0 || start > self.totals.last.seq {
            return Ok(Stop::End);
        }

        let mut position = self.blocks.position_at_or_after(start);
        // Subjects that are not indexed need a scan.
        let unindexed = is_unindexed(filter);
        let mut candidates: Option<Vec<Candidate>> = match filter {
            SubjectFilter::Literal(_) if !unindexed => {
                Some(self.subjects.candidates(&self.meter, filter)?)
            }
            _ => None,
        };

        while position < self.blocks.len() {
            let block = &self.blocks[position];
            if block.is_empty() || block.last().seq < start {
                position += 1;
                continue;
            }
            if filter.is_all() {
                match block.next_live(start) {
                    Some(seq) => return Ok(Stop::Match((seq, position))),
                    None => {
                        position += 1;
                        continue;
                    }
                }
            }

            // Skip the blocks that can hold none of the matching subjects.
            if let Some(candidates) = &candidates
                && !candidates.iter().any(|one| one.may_be_in(block.index()))
            {
                let firsts = candidates.iter().map(|one| one.first_block);
                let next = firsts.filter(|first| *first > block.index()).min();
                let Some(next) = next else { return Ok(Stop::End) };
                position = self.blocks.partition_point(|block| block.index() < next);
                continue;
            }

            if *allowance == 0 {
                return Ok(Stop::Pause(start.max(block.first().seq)));
            }
            let (len, is_in_tail) = (block.file().raw_len(), block.has_tail_from(start));
            let was_loaded = is_in_tail || block.is_loaded();
            let is_whole_block = start <= block.first().seq;
            if !was_loaded && candidates.is_none() && !unindexed && self.is_costly_to_search(block)
            {
                candidates = Some(self.subjects.candidates(&self.meter, filter)?);
                continue;
            }

            let prepared = if is_in_tail {
                self.cache.record_read(&mut self.blocks[position], self.now.steady);
                SearchPlan::Loaded
            } else {
                self.prepare_search(position, filter, candidates.as_deref())?
            };
            let found = match prepared {
                SearchPlan::RuledOut => None,
                SearchPlan::Listed => self.blocks[position].next_listed(start),
                SearchPlan::Loaded => {
                    *allowance = allowance.saturating_sub(if was_loaded { 0 } else { len });
                    self.next_in_loaded(position, filter, candidates.as_deref(), start)?
                }
            };
            if let Some(seq) = found {
                return Ok(Stop::Match((seq, position)));
            }

            let cost = match prepared {
                SearchPlan::RuledOut => 0,
                SearchPlan::Listed => COST_OF_SEEK.min(len / LOADED_DISCOUNT),
                SearchPlan::Loaded => len / LOADED_DISCOUNT,
            };
            *allowance = allowance.saturating_sub(cost);
            start = start.max(self.blocks[position].last().seq.saturating_add(1));
            position += 1;
            if position < self.blocks.len() {
                self.meter.spend(cost)?;
                if candidates.is_none() && !unindexed {
                    candidates =
                        self.subjects.candidates_after_miss(&self.meter, filter, is_whole_block)?;
                }
            }
        }
        Ok(Stop::End)
    }

    /// Whether searching a block requires reading the whole block. In that case the search first
    /// checks whether the subject tree rules the block out.
    #[inline]
    fn is_costly_to_search(&self, block: &Block) -> bool {
        !block.is_loaded()
            && !self.maintenance.summaries.may_have_index(block)
            && !self.cache.fits(&self.blocks)
    }

    /// The first match at or after `start` in a block whose records are in memory from there on.
    #[inline]
    fn next_in_loaded(
        &mut self,
        position: usize,
        filter: &SubjectFilter,
        candidates: Option<&[Candidate]>,
        start: u64,
    ) -> StoreResult<Option<u64>> {
        let Some(block) = self.blocks.get(position) else { return Ok(None) };
        let requested = candidates.filter(|all| prefers_index(block, filter, all.len()));
        if block.cached().loaded().is_some_and(LoadedRecords::deserves_index)
            || requested.is_some_and(|all| all.len() > 1)
        {
            self.blocks.pay_for_index(&self.meter, position)?;
        }

        let Some(block) = self.blocks.get_mut(position) else { return Ok(None) };
        Ok(match requested {
            Some(candidates) => first_of_candidates(block, candidates, start),
            None => next_in_block(block, filter, start, &self.meter),
        })
    }

    /// The last live match at or before `start`, with the position of its block.
    pub(super) fn find_previous(
        &mut self,
        filter: &SubjectFilter,
        start: u64,
    ) -> StoreResult<Option<SequenceLocation>> {
        let start = start.min(self.totals.last.seq);
        if self.totals.messages == 0 || start < self.totals.first.seq {
            return Ok(None);
        }

        let unindexed = is_unindexed(filter);
        let mut candidates: Option<Vec<Candidate>> = match filter {
            SubjectFilter::Literal(_) if !unindexed => {
                Some(self.subjects.candidates(&self.meter, filter)?)
            }
            _ => None,
        };

        let mut position = self.blocks.position_at_or_after(start).min(self.blocks.len() - 1) + 1;
        while position > 0 {
            position -= 1;
            let block = &self.blocks[position];
            if block.is_empty() || block.first().seq > start {
                continue;
            }
            if filter.is_all() {
                match block.previous_live(start) {
                    Some(seq) => return Ok(Some((seq, position))),
                    None => continue,
                }
            }

            if candidates.is_none() && !unindexed && self.is_costly_to_search(block) {
                candidates = Some(self.subjects.candidates(&self.meter, filter)?);
            }
            let (index, is_whole_block) = (block.index(), start >= block.last().seq);
            if candidates.as_ref().is_some_and(|all| !all.iter().any(|one| one.may_be_in(index))) {
                continue;
            }

            let requested = candidates.as_deref().filter(|all| all.len() <= MAX_REQUESTED);
            let found = match self.prepare_search(position, filter, requested)? {
                SearchPlan::RuledOut => None,
                SearchPlan::Listed => self.blocks[position].last_listed(start),
                SearchPlan::Loaded => {
                    self.meter.spend(self.blocks[position].file().raw_len() / LOADED_DISCOUNT)?;
                    if let Some(candidates) = requested {
                        self.load_for_index(position)?;
                        last_of_candidates(&mut self.blocks[position], candidates, start)
                    } else {
                        previous_in_block(&mut self.blocks[position], filter, start, &self.meter)
                    }
                }
            };
            if let Some(seq) = found {
                return Ok(Some((seq, position)));
            }
            if candidates.is_none() && !unindexed {
                candidates =
                    self.subjects.candidates_after_miss(&self.meter, filter, is_whole_block)?;
            }
        }
        Ok(None)
    }

    /// The first sequence of a subject.
    pub(in crate::file) fn first_of_subject(&mut self, subject: &[u8]) -> StoreResult<Option<u64>> {
        let Some(info) = self.subjects.find(subject).copied() else { return Ok(None) };
        if info.total == 1 && info.last != 0 && info.last != LAST_BLOCK_IS_BOUND {
            return Ok(Some(info.last));
        }

        let mut position = self.blocks.partition_point(|block| block.index() < info.first_block);
        while let Some(block) = self.blocks.get(position) {
            let index = block.index();
            if index > info.last_block {
                break;
            }
            if !block.is_empty()
                && let Some(seq) = self.first_in_block(position, subject)?
            {
                if let Some(info) = self.subjects.find_mut(subject) {
                    info.first_block = index;
                }
                return Ok(Some(seq));
            }
            position += 1;
        }
        Ok(None)
    }

    /// Returns the first live sequence of a subject in one block. A limit is about to remove that
    /// message, so this first checks the message's record for corruption.
    fn first_in_block(&mut self, position: usize, subject: &[u8]) -> StoreResult<Option<u64>> {
        match self.prepare_subject_search(position, subject)? {
            SearchPlan::RuledOut => return Ok(None),
            SearchPlan::Listed => {
                let Some(seq) = self.blocks[position].listed_from(0).next() else {
                    return Ok(None);
                };
                self.unpack_for_removal(position, seq)?;
                if self.cold().confirms_subject(position, seq, subject) {
                    return Ok(Some(seq));
                }
                self.load_for_index(position)?;
            }
            SearchPlan::Loaded => {}
        }
        let loaded = self.blocks[position].cached_mut().loaded_mut();
        Ok(loaded.and_then(|loaded| loaded.first_of(subject, SubjectHash::of(subject), 0)))
    }

    /// The last sequence of one subject. For many, use [`FileStore::resolve_lasts`].
    pub(in crate::file) fn last_of_subject(&mut self, subject: &[u8]) -> StoreResult<Option<u64>> {
        let Some(info) = self.subjects.find_mut(subject) else { return Ok(None) };
        if info.last != 0 && info.last != LAST_BLOCK_IS_BOUND {
            return Ok(Some(info.last));
        }

        // Usually the message is in the subject's last known block, and that block is indexed.
        let position = self.blocks.binary_search_by_key(&info.last_block, |block| block.index());
        if let Some(block) = position.ok().and_then(|position| self.blocks.get_mut(position))
            && block.is_loaded()
            && block.cached().loaded().is_some_and(|loaded| loaded.unindexed() == 0)
            && let Some(seq) = last_in_block(block, subject, u64::MAX)
        {
            info.last = seq;
            return Ok(Some(seq));
        }

        let info = *info;
        let mut position = self.blocks.partition_point(|block| block.index() <= info.last_block);
        while position > 0 {
            position -= 1;
            let block = &self.blocks[position];
            if block.index() < info.first_block {
                break;
            }
            if block.is_empty() {
                continue;
            }

            let (index, was_loaded) = (block.index(), block.is_loaded());
            let found = match self.prepare_subject_search(position, subject)? {
                SearchPlan::RuledOut => None,
                SearchPlan::Listed => self.blocks[position].last_listed(u64::MAX),
                SearchPlan::Loaded => {
                    if !was_loaded && info.last == 0 && !self.cache.fits(&self.blocks) {
                        self.subjects.learn_last(&mut self.blocks[position]);
                    }
                    last_in_block(&mut self.blocks[position], subject, u64::MAX)
                }
            };
            if let Some(seq) = found {
                if let Some(info) = self.subjects.find_mut(subject) {
                    info.last = seq;
                    info.last_block = index;
                }
                return Ok(Some(seq));
            }
        }
        Ok(None)
    }

    /// The highest sequence of all subjects that match.
    pub(super) fn last_matching(
        &mut self,
        filter: &SubjectFilter,
        to: u64,
    ) -> StoreResult<Option<u64>> {
        if let SubjectFilter::Literal(subject) = filter
            && sublist_indexes(subject)
        {
            return self.last_of_subject(subject);
        }
        Ok(self.find_previous(filter, to)?.map(|(seq, _)| seq))
    }

    /// The first sequence stored at or after `time`.
    pub(in crate::file) fn first_since(&mut self, time: Timestamp) -> StoreResult<u64> {
        self.check_open()?;
        let nanos = time.nanos();
        let last = self.totals.last.seq;
        let mut position = 0;
        while let Some(block) = self.blocks.get(position) {
            if block.is_empty() || block.last().timestamp < nanos {
                position += 1;
                continue;
            }

            self.load_outlines(position)?;
            let block = &self.blocks[position];
            // Timestamps increase with sequences, except after a step of the clock.
            let (mut low, mut high) = (block.first().seq, block.last().seq + 1);
            let mut found = None;
            while low < high {
                let middle = low + (high - low) / 2;
                match block.next_live(middle).filter(|seq| *seq < high) {
                    None => high = middle,
                    Some(seq) if block.timestamp(seq).unwrap_or(i64::MAX) >= nanos => {
                        found = Some(seq);
                        high = middle;
                    }
                    Some(seq) => low = seq + 1,
                }
            }
            match found {
                Some(seq) => return Ok(seq),
                // The block's last timestamp is that of a removed message.
                None => position += 1,
            }
        }
        Ok(last + 1)
    }
}

/// A live message as a slice of its block.
fn read_live(block: &mut Block, seq: u64) -> Result<StoredMessage, RecordError> {
    let raw = block.verified(seq)?;
    let loaded = block.cached_mut().loaded_mut().ok_or(RecordError::TooShort)?;
    let buffer = loaded.shared(seq, raw.payload.end).ok_or(RecordError::Overrun)?;
    message_of(&raw, buffer, seq).ok_or(RecordError::Overrun)
}

pub(in crate::file) fn message_of(
    raw: &RawRecord,
    buffer: Bytes,
    seq: u64,
) -> Option<StoredMessage> {
    let layout = MessageLayout {
        subject_start: raw.subject.start as u32,
        subject_len: raw.subject.len() as u16,
        header_start: raw.header.start as u32,
        header_len: raw.header.len() as u32,
        payload_start: raw.payload.start as u32,
    };
    let sequence = StreamSequence::new(seq);
    let timestamp = Timestamp::from_nanos(raw.timestamp);
    StoredMessage::new(buffer, layout, sequence, timestamp)
}

fn is_unindexed(filter: &SubjectFilter) -> bool {
    matches!(filter, SubjectFilter::Literal(subject) if !sublist_indexes(subject))
}

pub(super) fn last_in_block(block: &mut Block, subject: &[u8], to: u64) -> Option<u64> {
    block.cached_mut().loaded_mut()?.last_of(subject, SubjectHash::of(subject), to)
}

/// Returns whether to look up the matching subjects individually in the block's index. Building an
/// index costs more than many sketch searches, and an existing index is faster only for a few
/// subjects.
fn prefers_index(block: &Block, filter: &SubjectFilter, subjects: usize) -> bool {
    let indexed = block.cached().loaded().is_some_and(LoadedRecords::deserves_index);
    match filter {
        SubjectFilter::Literal(_) => true,
        _ if indexed && subjects <= FEW_ASKED => true,
        _ => subjects <= MAX_REQUESTED && SketchPatterns::of(filter).is_none(),
    }
}

/// Returns the first message of any of these subjects at or after `start`. Building an index costs
/// more than scanning all records a few times.
fn first_of_candidates(block: &mut Block, candidates: &[Candidate], start: u64) -> Option<u64> {
    let index = block.index();
    let loaded = block.cached_mut().loaded_mut()?;
    if let [only] = candidates
        && !loaded.deserves_index()
    {
        let mut found = None;
        loaded.visit_from(start, |seq, subject| {
            found = (*subject == *only.subject).then_some(seq);
            found.is_none()
        });
        return found;
    }
    candidates
        .iter()
        .filter(|one| one.may_be_in(index))
        .filter_map(|one| loaded.first_of(&one.subject, one.hash, start))
        .min()
}

fn last_of_candidates(block: &mut Block, candidates: &[Candidate], to: u64) -> Option<u64> {
    let index = block.index();
    let loaded = block.cached_mut().loaded_mut()?;
    candidates
        .iter()
        .filter(|one| one.may_be_in(index))
        .filter_map(|one| loaded.last_of(&one.subject, one.hash, to))
        .max()
}

/// Returns the first match in a loaded block at or after `start`. Scans the records in order. If
/// the block has few subjects, the index takes over once the scan has cost as much as the index
/// would.
fn next_in_block(
    block: &mut Block,
    filter: &SubjectFilter,
    start: u64,
    meter: &ReadMeter,
) -> Option<u64> {
    let (first_seq, last_seq, messages) = (block.first().seq, block.last().seq, block.messages());
    let loaded = block.cached_mut().loaded_mut()?;
    if loaded.deserves_index() {
        let distinct = loaded.count_subjects() as u64;
        // Use the index only if the block has few subjects. A reader would visit all subjects of
        // the index again for each message, whereas a scan continues where it stopped.
        let cost = filter.cost_of(distinct);
        if distinct * 4 < messages && cost <= MAX_REQUESTED as u64 {
            let start = start.max(first_seq);
            let end = start.saturating_add(distinct).min(last_seq.saturating_add(1));
            let is_match = |seq: &u64| {
                work_counter::count(1);
                loaded.subject_of(*seq).is_some_and(|subject| meter.matches(filter, subject))
            };
            let near = (start..end).find(is_match);
            if near.is_some() || end > last_seq {
                return near;
            }

            meter.spend(cost * COST_OF_VISIT / 4).ok()?;
            let mut names: Vec<Box<[u8]>> = Vec::new();
            loaded.visit_subjects(|subject, _| {
                if meter.matches(filter, subject) {
                    names.push(subject.into());
                }
            });
            let mut first = |name: &[u8]| loaded.first_of(name, SubjectHash::of(name), start);
            return names.iter().filter_map(|name| first(name)).min();
        }
    }

    let loaded = block.cached_mut().loaded_mut()?;
    if loaded.deserves_sketches()
        && let Some(wanted) = SketchPatterns::of(filter)
    {
        return loaded.next_by_sketch(start, &wanted, |subject| meter.matches(filter, subject));
    }

    let prefix = filter.literal_prefix();
    let mut found = None;
    loaded.visit_from(start, |seq, subject| {
        if subject.starts_with(prefix) && meter.matches(filter, subject) {
            found = Some(seq);
        }
        found.is_none()
    });
    found
}

/// The last match in a loaded block at or before `start`.
fn previous_in_block(
    block: &mut Block,
    filter: &SubjectFilter,
    start: u64,
    meter: &ReadMeter,
) -> Option<u64> {
    let prefix = filter.literal_prefix();
    let mut seq = block.previous_live(start)?;
    loop {
        let subject = block.cached().loaded()?.subject_of(seq);
        if subject
            .is_some_and(|subject| subject.starts_with(prefix) && meter.matches(filter, subject))
        {
            return Some(seq);
        }
        seq = block.previous_live(seq.checked_sub(1)?)?;
    }
}
