//! The file of a summary. Its parts are read separately, because startup usually needs only the
//! head, and a search needs only a page of the index.
//!
//! ```text
//! u32 LE length of the head | u32 LE length of the table, 0 without one | head | table
//! u32 LE length of the directory | u32 LE length of the pages | directory | pages
//! each part, and each extent of the pages:
//!     an S2 block, sealed if the message block has a key | 8 bytes HighwayHash-64 of that
//! ```
//! The second line is the index (`block_index`). Version 0.2 wrote no index, and a RAFT log needs
//! no index.

use std::io;
use std::ops::Range;
use std::path::Path;

use super::Block;
use super::block_index::EncodedIndex;
use crate::RandomSource;
use crate::file::format::files::MAX_BLOCK_SIZE;
use crate::file::format::record::CHECKSUM_LEN;
use jetstream_disk::{Disk, DiskFile, OpenMode, read_full_at};
use jetstream_util::s2;

const PREFIX_LEN: usize = 8;
/// The maximum length of a part is the length of its block's records, clamped to these bounds. Even
/// a long summary is worth keeping, because searches read the whole block if the block has no
/// index.
const MIN_ALLOWED_BYTES: u64 = 4 << 10;
const MAX_ALLOWED_BYTES: u64 = MAX_BLOCK_SIZE;
/// Limits the memory that a forged part can make the store allocate.
const MAX_CONTENT_BYTES: usize = MAX_BLOCK_SIZE as usize;

/// A part of a summary file.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(in crate::file) enum Part {
    /// The [`Summary`](crate::file::summary::Summary) itself.
    Head,
    /// The [`MessageTable`](crate::file::block::message_table::MessageTable).
    Table,
}

/// Builds the summary file of a block, without an index. Returns `None` if the head is too long.
pub(in crate::file) fn build(
    head: &[u8],
    table: Option<&[u8]>,
    block: &Block,
    random: &mut dyn RandomSource,
) -> Option<Vec<u8>> {
    let head = seal(head, block, random)?;
    // Omit a table that is too long. No search needs the table, and reading a long table is not
    // much faster than reading the block.
    let max_table_bytes = (allowed_bytes(block) / 4).max(MIN_ALLOWED_BYTES);
    let table = table.and_then(|table| seal(table, block, random));
    let table = table.filter(|it| it.len() as u64 <= max_table_bytes).unwrap_or_default();
    let mut file = Vec::new();
    append_pair(&mut file, &head, &table);
    Some(file)
}

/// Appends an index to a summary file. Returns the offset of its pages, or `None` if it is too
/// long.
pub(in crate::file) fn append_index(
    file: &mut Vec<u8>,
    index: &EncodedIndex,
    block: &Block,
    random: &mut dyn RandomSource,
) -> Option<u64> {
    if index.pages.len() as u64 > 2 * allowed_bytes(block) {
        return None;
    }
    append_pair(file, &seal(&index.directory, block, random)?, &index.pages);
    Some((file.len() - index.pages.len()) as u64)
}

fn append_pair(file: &mut Vec<u8>, first: &[u8], second: &[u8]) {
    file.extend((first.len() as u32).to_le_bytes());
    file.extend((second.len() as u32).to_le_bytes());
    file.extend(first);
    file.extend(second);
}

/// Returns the byte ranges of the two parts whose lengths are stored at `offset`.
fn read_pair(file: &dyn DiskFile, offset: u64) -> io::Result<Option<[Range<u64>; 2]>> {
    let mut prefix = [0; PREFIX_LEN];
    if read_full_at(file, &mut prefix, offset)? < PREFIX_LEN {
        return Ok(None);
    }
    let lengths = u64::from_le_bytes(prefix);
    let start = offset + PREFIX_LEN as u64;
    let middle = start + (lengths & u64::from(u32::MAX));
    Ok(Some([start..middle, middle..middle + (lengths >> 32)]))
}

/// Where the parts of a file are.
struct Layout {
    head: Range<u64>,
    table: Range<u64>,
    /// The index's directory, which is followed by the pages.
    directory: Option<Range<u64>>,
}

impl Layout {
    /// Returns `None` unless the parts end where the file ends.
    fn read(file: &dyn DiskFile) -> io::Result<Option<Layout>> {
        let Some([head, table]) = read_pair(file, 0)? else { return Ok(None) };
        let len = file.len()?;
        if len == table.end {
            return Ok(Some(Layout { head, table, directory: None }));
        }
        let Some([directory, pages]) = read_pair(file, table.end)? else { return Ok(None) };
        Ok((len == pages.end).then_some(Layout { head, table, directory: Some(directory) }))
    }
}

/// Reads one part for [`decompress`]. Returns `None` if the part is absent, torn, corrupt, or was
/// not written with the hash and key of `block`.
pub(in crate::file) fn read(
    disk: &dyn Disk,
    path: &Path,
    part: Part,
    block: &Block,
) -> io::Result<Option<Vec<u8>>> {
    let file = disk.open(path, OpenMode::Read)?;
    let Some(layout) = Layout::read(&*file)? else { return Ok(None) };
    let Range { start, end } = match part {
        Part::Head => layout.head,
        Part::Table => layout.table,
    };
    read_sealed(&*file, start, end - start, block)
}

/// Reads the directory of the index, and returns its content with the offset of the pages. Returns
/// `None` if the summary has no index or is incomplete, which is normal after a power loss.
pub(in crate::file) fn read_directory(
    disk: &dyn Disk,
    path: &Path,
    block: &Block,
) -> io::Result<Option<(Vec<u8>, u64)>> {
    let file = disk.open(path, OpenMode::Read)?;
    let directory = Layout::read(&*file)?.and_then(|layout| layout.directory);
    let Some(Range { start, end }) = directory else { return Ok(None) };
    let packed = read_sealed(&*file, start, end - start, block)?;
    let content = packed.and_then(|packed| decompress(&packed));
    Ok(Some((content.ok_or_else(|| corrupt("its directory is corrupt"))?, end)))
}

/// The error for an index that was read and is not valid.
pub(in crate::file) fn corrupt(reason: &'static str) -> io::Error {
    io::Error::new(io::ErrorKind::InvalidData, reason)
}

/// Reads data that [`seal`] has produced, for [`decompress`].
pub(super) fn read_sealed(
    file: &dyn DiskFile,
    start: u64,
    len: u64,
    block: &Block,
) -> io::Result<Option<Vec<u8>>> {
    if len > MAX_ALLOWED_BYTES {
        return Ok(None);
    }
    let mut stored = vec![0; len as usize];
    let got = read_full_at(file, &mut stored, start)?;
    stored.truncate(got);
    Ok(open(&stored, block))
}

fn allowed_bytes(block: &Block) -> u64 {
    block.file().raw_len().clamp(MIN_ALLOWED_BYTES, MAX_ALLOWED_BYTES)
}

/// The stored form of a part or an extent; `None` if it is too long.
pub(in crate::file) fn seal(
    content: &[u8],
    block: &Block,
    random: &mut dyn RandomSource,
) -> Option<Vec<u8>> {
    let mut stored = s2::encode_block(content);
    if let Some(key) = block.file().key() {
        stored = key.seal(&stored, &mut |bytes| random.fill(bytes));
    }
    let sum = block.file().hash().sum(&stored);
    stored.extend_from_slice(&sum);
    let fits = content.len() <= MAX_CONTENT_BYTES && stored.len() as u64 <= allowed_bytes(block);
    fits.then_some(stored)
}

fn open(stored: &[u8], block: &Block) -> Option<Vec<u8>> {
    let (sealed, sum) = stored.split_last_chunk::<CHECKSUM_LEN>()?;
    if block.file().hash().sum(sealed) != *sum {
        return None;
    }
    match block.file().key() {
        None => Some(sealed.to_vec()),
        Some(key) => key.open(sealed).ok(),
    }
}

/// The content of a part; `None` if it is invalid or too long.
pub(in crate::file) fn decompress(packed: &[u8]) -> Option<Vec<u8>> {
    let (len, _) = minlz::decode_len(packed).ok()?;
    if len > MAX_CONTENT_BYTES {
        return None;
    }
    minlz::decode(packed).ok()
}
