//! The summaries that a store keeps in memory while it is being opened.
//!
//! Recovery passes over the messages several times: for tombstones, timers, sources and limits.
//! Decoded tables are too large to stay in the block cache, so this cache keeps the compressed
//! parts. No search uses this cache, and the block indexes cannot replace it: recovery needs the
//! tables, also of blocks that have no summary file.
//!
//! Invariant: if a block has a summary file, the cached parts are copies of the file, because
//! recovery uses the file as evidence of data loss. Only a block without a summary file gets parts
//! from its scan.

use std::collections::BTreeMap;

use bytes::Bytes;
use parking_lot::Mutex;

use crate::file::block::summary_file::Part;
use jetstream_api::config::{RetentionPolicy, StreamConfig};

/// A bucket's summary cache may be this many times as large as its block cache. A bucket's
/// summaries are large because of its keys, which use even more memory in the subject tree.
const BUCKET_TIMES: usize = 4;

/// Parts of summaries, compressed and unencrypted. The threads that read the blocks share this
/// cache.
#[derive(Debug)]
pub(in crate::file) struct SummaryCache {
    /// Whether the stream is likely to need its tables, which take time to build.
    needs_tables: bool,
    content: Mutex<Content>,
}

#[derive(Debug)]
struct Content {
    parts: BTreeMap<(u32, Part), Bytes>,
    /// The remaining capacity. Nothing is evicted, because each pass starts at the first block
    /// again.
    free_bytes: usize,
}

impl SummaryCache {
    /// An empty cache for a store whose block cache has `cache_bytes`.
    pub(super) fn new(config: &StreamConfig, cache_bytes: usize) -> SummaryCache {
        let is_bucket = config.max_msgs_per_subject > 0;
        let needs_tables = is_bucket
            || config.allow_msg_ttl
            || config.allow_msg_schedules
            || !config.sources.is_empty()
            || config.retention != RetentionPolicy::Limits;
        let free_bytes = cache_bytes.saturating_mul(if is_bucket { BUCKET_TIMES } else { 1 });
        let content = Mutex::new(Content { parts: BTreeMap::new(), free_bytes });
        SummaryCache { needs_tables, content }
    }

    /// Returns whether a block that must be scanned should also be summarised for this cache.
    pub(super) fn wants_scans(&self) -> bool {
        self.needs_tables && self.content.lock().free_bytes > 0
    }

    /// A part of the summary of the block with this index.
    pub(super) fn get(&self, index: u32, part: Part) -> Option<Bytes> {
        self.content.lock().parts.get(&(index, part)).cloned()
    }

    /// Caches a part if there is room. Once a part does not fit, no further parts are cached.
    pub(super) fn insert(&self, index: u32, part: Part, packed: &[u8]) {
        let mut content = self.content.lock();
        if packed.len() <= content.free_bytes {
            content.parts.insert((index, part), Bytes::copy_from_slice(packed));
        }
        content.free_bytes = content.free_bytes.saturating_sub(packed.len());
    }

    /// Forgets the summary of a block.
    pub(super) fn remove(&self, index: u32) {
        let mut content = self.content.lock();
        content.parts.remove(&(index, Part::Head));
        content.parts.remove(&(index, Part::Table));
    }
}
