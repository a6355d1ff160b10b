//! Checking an index file against the block files, without scanning the blocks.

use crate::file::block::{Block, Mark};
use crate::file::contents::block_list::BlockList;
use crate::file::directory::store_files::BlockKey;
use crate::file::format::compression;
use crate::file::format::files::MAX_BLOCK_CONTENT;
use crate::file::format::index_db::IndexFile;
use crate::file::summary::block_source::BlockSource;
use jetstream_disk::{OpenMode, read_full_at};

/// Builds the list of blocks from an index file. The store adopts the list only if every check has
/// passed.
pub(super) struct IndexCheck<'a> {
    source: BlockSource<'a>,
    blocks: BlockList,
}

impl IndexCheck<'_> {
    /// Returns the blocks that `index` lists. `numbers` are the numbers of the block files.
    ///
    /// # Errors
    /// The index does not match the files. The error is the warning to log.
    pub(super) fn blocks_of(
        source: BlockSource<'_>,
        index: &IndexFile,
        numbers: &[u32],
    ) -> Result<BlockList, String> {
        let mut check = IndexCheck { source, blocks: BlockList::default() };
        check.add_blocks(index, numbers)?;
        Ok(check.blocks)
    }

    fn add_blocks(&mut self, index: &IndexFile, numbers: &[u32]) -> Result<(), String> {
        if numbers.last().is_some_and(|last| *last > index.last_block) {
            return Err("Stream state outdated, found extra blocks, will rebuild".into());
        }
        for listed in &index.blocks {
            if numbers.binary_search(&listed.index).is_err() {
                return Err(format!(
                    "Stream state detected prior state, could not locate msg block {}",
                    listed.index
                ));
            }
        }

        for listed in &index.blocks {
            let key = self.source.block_key(listed.index).map_err(|error| error.to_string())?;
            let Some(BlockKey { key, convert: false }) = key else {
                return Err("Stream state outdated, encryption changed, will rebuild".into());
            };
            let hash = self.source.hash_for_block(listed.index);
            let mut block = Block::from_index(listed, hash, key);
            let path = self.source.files().paths().block(listed.index);
            let len =
                self.source.files().disk().metadata(&path).map_err(|error| error.to_string())?.len;
            block.file_mut().learn_length(len, false);
            self.blocks.push_back(block);
        }

        let mut previous = 0;
        for block in self.blocks.iter_mut() {
            // A block's file holds no message below the end of the previous block.
            block.file_mut().learn_first_seq(previous + 1);
            if block.last().seq < previous {
                block.empty_at(Mark { seq: previous, ..block.last() });
            }
            previous = block.last().seq;
        }

        self.check_last_block(index)?;
        if let Some(short) = self.blocks.iter().find(|block| block.file().raw_len() < block.bytes())
        {
            let index = short.index();
            return Err(format!("Stream state lists more than block {index} holds, will rebuild"));
        }
        Ok(())
    }

    /// Compares the last block's checksum with the one in the index, and detects which blocks are
    /// compressed.
    fn check_last_block(&mut self, index: &IndexFile) -> Result<(), String> {
        let outdated =
            || "Stream state outdated, last block has additional entries, will rebuild".to_owned();
        let Some(block) = self.blocks.back_mut() else { return Err(outdated()) };
        let path = self.source.files().paths().block(block.index());
        let file = self
            .source
            .files()
            .disk()
            .open(&path, OpenMode::Read)
            .map_err(|error| error.to_string())?;

        let mut checksum = [0u8; 8];
        if block.file().raw_len() > 0 && block.file().raw_len() < checksum.len() as u64 {
            // The file is too short for a checksum: the block was empty when the index was written,
            // and now holds the start of a torn record.
            return Err(outdated());
        }
        if let Some(at) = block.file().raw_len().checked_sub(8) {
            let got = read_full_at(file.as_ref(), &mut checksum, at);
            if got.map_err(|error| error.to_string())? != checksum.len() {
                return Err(outdated());
            }
            if let Some(key) = block.file().key() {
                key.apply_keystream(&mut checksum, at);
            }
        }
        if checksum != index.last_checksum {
            return Err(outdated());
        }
        block.file_mut().learn_last_checksum(checksum);

        let mut start = [0u8; compression::MAX_HEADER_LEN];
        for block in self.blocks.iter_mut() {
            if block.file().raw_len() == 0 {
                continue;
            }
            let path = self.source.files().paths().block(block.index());
            let file = self
                .source
                .files()
                .disk()
                .open(&path, OpenMode::Read)
                .map_err(|e| e.to_string())?;
            let got = read_full_at(file.as_ref(), &mut start, 0).map_err(|e| e.to_string())?;
            if let Some(key) = block.file().key() {
                key.apply_keystream(&mut start, 0);
            }
            let start = &start[..got];
            let stated = compression::stated_len(start).map(|len| len.min(MAX_BLOCK_CONTENT));
            let raw_len = stated.unwrap_or(block.file().raw_len());
            block.file_mut().learn_length(raw_len, compression::is_compressed(start));
        }
        Ok(())
    }
}
