//! Reading and searching blocks without loading them.
//!
//! * `point_read` reads single records.
//! * `index_search` finds the matches of a filter in the index of a block.
//! * `growing_index` indexes a block that has no summary file yet.

use crate::error::StoreResult;
use crate::file::block::Block;
use crate::file::cache::BlockCache;
use crate::file::contents::block_list::BlockList;
use crate::file::contents::subjects::Subjects;
use crate::file::directory::effects::Effects;
use crate::file::directory::store_files::StoreFiles;
use crate::file::summary::summaries::Summaries;
use crate::read_budget::ReadMeter;
use jetstream_util::meter::Meter;
use jetstream_util::time::Instant;

pub(super) mod growing_index;
pub(super) mod index_search;
pub(super) mod point_read;

/// Reads parts of blocks and their indexes, and caches the results.
///
/// It writes no file, and cannot change the totals or subjects of the store or declare a message
/// lost. If a read finds anything unexpected, the caller loads the block, which handles corruption.
pub(super) struct ColdReader<'a> {
    pub(super) files: &'a StoreFiles,
    pub(super) meter: &'a ReadMeter,
    pub(super) subjects: &'a Subjects,
    pub(super) index_bytes: &'a Meter,
    pub(super) blocks: &'a mut BlockList,
    pub(super) cache: &'a mut BlockCache,
    pub(super) summaries: &'a mut Summaries,
    pub(super) effects: &'a mut Effects,
    pub(super) block_size: u64,
    /// The stream has a per-subject limit, as a key-value bucket does.
    pub(super) is_bucket: bool,
    pub(super) is_log: bool,
    pub(super) now: Instant,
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
