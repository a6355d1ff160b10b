//! Reading and searching blocks without loading them.
//!
//! * `point_read` reads single records.
//! * `index_search` finds the matches of a filter in the index of a block.
//! * `growing_index` indexes a block that has no summary file yet.

use super::FileStore;
use super::block::Block;
use super::block_list::BlockList;
use super::cache::BlockCache;
use super::effects::Effects;
use super::store_files::StoreFiles;
use super::subjects::Subjects;
use super::summaries::Summaries;
use crate::error::StoreResult;
use crate::read_budget::ReadMeter;
use jetstream_util::meter::Meter;

pub(super) mod growing_index;
pub(super) mod index_search;
pub(super) mod point_read;

/// Reads parts of blocks and their indexes, and caches the results.
///
/// It writes no file, and cannot change the totals or subjects of the store or declare a message
/// lost. If a read finds anything unexpected, the caller loads the block, which handles corruption.
pub(super) struct ColdReader<'a> {
    files: &'a StoreFiles,
    meter: &'a ReadMeter,
    subjects: &'a Subjects,
    index_bytes: &'a Meter,
    blocks: &'a mut BlockList,
    cache: &'a mut BlockCache,
    summaries: &'a mut Summaries,
    effects: &'a mut Effects,
    block_size: u64,
    /// The stream has a per-subject limit, as a key-value bucket does.
    is_bucket: bool,
    is_log: bool,
    now: i64,
}

impl FileStore {
    #[inline]
    pub(super) fn cold(&mut self) -> ColdReader<'_> {
        ColdReader {
            files: &self.files,
            meter: &self.meter,
            subjects: &self.subjects,
            index_bytes: &self.index_bytes,
            blocks: &mut self.blocks,
            cache: &mut self.cache,
            summaries: &mut self.maintenance.summaries,
            effects: &mut self.effects,
            block_size: self.block_size.get(),
            is_bucket: self.config.max_msgs_per_subject > 0,
            is_log: self.is_log,
            now: self.now,
        }
    }
}

impl ColdReader<'_> {
    pub(super) fn meter(&self) -> &ReadMeter {
        self.meter
    }

    pub(super) fn block(&self, position: usize) -> &Block {
        &self.blocks[position]
    }

    pub(super) fn block_mut(&mut self, position: usize) -> &mut Block {
        &mut self.blocks[position]
    }

    /// See [`BlockList::pay_for_index`].
    pub(super) fn pay_for_index(&self, position: usize) -> StoreResult<()> {
        self.blocks.pay_for_index(self.meter, position)
    }
}
