//! The file of a summary. It has two parts, because most starts need only the first.
//!
//! ```text
//! u32 LE length of the head | u32 LE length of the table, 0 without one | head | table
//! each part: an S2 block, sealed if the message block has a key | 8 bytes HighwayHash-64 of that
//! ```

use std::io;
use std::path::Path;

use super::MAX_BLOCK_SIZE;
use super::block::Block;
use super::record::CHECKSUM_LEN;
use crate::disk::{Disk, OpenMode, read_full_at};
use crate::store::RandomSource;
use crate::util::s2;

const PREFIX_LEN: usize = 8;
/// A part may take a quarter of its block's space, within these bounds. A longer one saves little,
/// and is not written.
const MIN_ALLOWED_BYTES: u64 = 4 << 10;
const MAX_ALLOWED_BYTES: u64 = MAX_BLOCK_SIZE / 4;
/// Bounds what a forged part can make us allocate.
const MAX_CONTENT_BYTES: usize = MAX_BLOCK_SIZE as usize;

/// A part of a summary file.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Part {
    /// The [`Summary`](super::summary::Summary) itself.
    Head,
    /// The [`MessageTable`](super::message_table::MessageTable).
    Table,
}

/// Builds the summary file of a block whose own file has `file_len` bytes. Returns `None` if the
/// head is too long.
pub(super) fn build(
    head: &[u8],
    table: Option<&[u8]>,
    block: &Block,
    file_len: u64,
    random: &mut dyn RandomSource,
) -> Option<Vec<u8>> {
    let allowed = (file_len / 4).clamp(MIN_ALLOWED_BYTES, MAX_ALLOWED_BYTES);
    let head = seal(head, block, allowed, random)?;
    let table = table.and_then(|table| seal(table, block, allowed, random)).unwrap_or_default();

    let mut file = Vec::with_capacity(PREFIX_LEN + head.len() + table.len());
    file.extend((head.len() as u32).to_le_bytes());
    file.extend((table.len() as u32).to_le_bytes());
    file.extend(head);
    file.extend(table);
    Some(file)
}

/// Reads one part for [`decompress`]. Returns `None` if it is absent, torn, damaged, or not made
/// with the hash and key of `block`.
pub(super) fn read(
    disk: &dyn Disk,
    path: &Path,
    part: Part,
    block: &Block,
) -> io::Result<Option<Vec<u8>>> {
    let file = disk.open(path, OpenMode::Read)?;
    let mut prefix = [0; PREFIX_LEN];
    if read_full_at(&*file, &mut prefix, 0)? < PREFIX_LEN {
        return Ok(None);
    }

    let lengths = u64::from_le_bytes(prefix);
    let (head_len, table_len) = (lengths & u64::from(u32::MAX), lengths >> 32);
    let table_start = PREFIX_LEN as u64 + head_len;
    let (start, len) = match part {
        Part::Head => (PREFIX_LEN as u64, head_len),
        Part::Table => (table_start, table_len),
    };
    if len > MAX_ALLOWED_BYTES || file.len()? != table_start + table_len {
        return Ok(None);
    }

    let mut stored = vec![0; len as usize];
    let got = read_full_at(&*file, &mut stored, start)?;
    stored.truncate(got);
    Ok(open(&stored, block))
}

fn seal(
    content: &[u8],
    block: &Block,
    allowed: u64,
    random: &mut dyn RandomSource,
) -> Option<Vec<u8>> {
    let mut stored = s2::encode_block(content);
    if let Some(key) = &block.key {
        stored = key.seal(&stored, &mut |bytes| random.fill(bytes));
    }
    let sum = block.hash.sum(&stored);
    stored.extend_from_slice(&sum);
    (content.len() <= MAX_CONTENT_BYTES && stored.len() as u64 <= allowed).then_some(stored)
}

fn open(stored: &[u8], block: &Block) -> Option<Vec<u8>> {
    let (sealed, sum) = stored.split_last_chunk::<CHECKSUM_LEN>()?;
    if block.hash.sum(sealed) != *sum {
        return None;
    }
    match &block.key {
        None => Some(sealed.to_vec()),
        Some(key) => key.open(sealed).ok(),
    }
}

/// The content of a part; `None` if it is invalid or too long.
pub(super) fn decompress(packed: &[u8]) -> Option<Vec<u8>> {
    let (len, _) = minlz::decode_len(packed).ok()?;
    if len > MAX_CONTENT_BYTES {
        return None;
    }
    minlz::decode(packed).ok()
}
