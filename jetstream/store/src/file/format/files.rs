//! The files of a store directory: names, reading and replacing message blocks.

use std::borrow::Cow;
use std::io;
use std::path::{Path, PathBuf};

use bytes::Bytes;

use super::compression;
use super::compression::CompressionError;
use super::encryption::AssetKey;
use super::record::{NamedHash, Record};
use crate::error::{RemoteError, StoreError};
use jetstream_disk::{
    DirEntry, Disk, DiskFile, Durability, OpenMode, SideFile, is_exhausted, is_full, read_full_at,
};

/// The longest block content that is read. Blocks hold 8 MiB, or one record of 32 MiB.
pub(in crate::file) const MAX_BLOCK_CONTENT: u64 = 256 << 20;

/// The suffix that follows a block's number in the name of its summary file.
pub(in crate::file) const SUMMARY_SUFFIX: &str = ".summary.fss";

/// The suffix of the empty file which records that a remote block is being unlinked. A crash may
/// leave its stub without its summary, and recovery would otherwise have to download the block.
pub(in crate::file) const DROPPED_SUFFIX: &str = ".dropped";

/// The largest block size that is accepted, in bytes.
pub const MAX_BLOCK_SIZE: u64 = 8 << 20;

/// The maximum number of sequences that a block may span. The value is far beyond what writers
/// produce, and bounds the memory that a corrupt or malicious file can make the store allocate.
pub(in crate::file) const MAX_SPAN: u64 = 1 << 24;

/// The paths of one store.
#[derive(Debug, Clone)]
pub(in crate::file) struct Paths {
    pub dir: PathBuf,
    pub msgs: PathBuf,
}

impl Paths {
    pub(in crate::file) fn new(dir: &Path) -> Paths {
        Paths { dir: dir.to_path_buf(), msgs: dir.join("msgs") }
    }

    pub(in crate::file) fn block(&self, index: u32) -> PathBuf {
        self.msgs.join(format!("{index}.blk"))
    }

    pub(in crate::file) fn block_key(&self, index: u32) -> PathBuf {
        self.msgs.join(format!("{index}.key"))
    }

    pub(in crate::file) fn summary(&self, index: u32) -> PathBuf {
        self.msgs.join(format!("{index}{SUMMARY_SUFFIX}"))
    }

    pub(in crate::file) fn dropped(&self, index: u32) -> PathBuf {
        self.msgs.join(format!("{index}{DROPPED_SUFFIX}"))
    }

    /// All files that a block may have, in the order in which they must be unlinked.
    pub(in crate::file) fn files_of(&self, index: u32) -> [PathBuf; 3] {
        [self.summary(index), self.block(index), self.block_key(index)]
    }

    pub(in crate::file) fn index_db(&self) -> PathBuf {
        self.msgs.join("index.db")
    }

    pub(in crate::file) fn ttl_db(&self) -> PathBuf {
        self.msgs.join("thw.db")
    }

    pub(in crate::file) fn schedules_db(&self) -> PathBuf {
        self.msgs.join("sched.db")
    }

    pub(in crate::file) fn sources_db(&self) -> PathBuf {
        self.dir.join("sources.db")
    }

    pub(in crate::file) fn lost_db(&self) -> PathBuf {
        SideFile::Lost.path(&self.dir)
    }

    pub(in crate::file) fn consumers(&self) -> PathBuf {
        self.dir.join("obs")
    }

    pub(in crate::file) fn purged(&self) -> PathBuf {
        self.dir.join("__msgs__")
    }

    pub(in crate::file) fn new_msgs(&self) -> PathBuf {
        self.dir.join("__new_msgs__")
    }

    pub(in crate::file) fn meta(&self) -> PathBuf {
        self.dir.join("meta.inf")
    }

    pub(in crate::file) fn meta_sum(&self) -> PathBuf {
        self.dir.join("meta.sum")
    }

    pub(in crate::file) fn meta_key(&self) -> PathBuf {
        self.dir.join("meta.key")
    }
}

/// Returns the number in a name like `12.blk`. Accepts only the exact form that the server writes.
pub(in crate::file) fn numbered(name: &str, suffix: &str) -> Option<u32> {
    let number = name.strip_suffix(suffix)?;
    let parsed: u32 = number.parse().ok()?;
    (number.bytes().all(|b| b.is_ascii_digit())).then_some(parsed)
}

/// The numbers of the entries that are [`numbered`] with this suffix, ascending.
pub(in crate::file) fn numbers_of(entries: &[DirEntry], suffix: &str) -> Vec<u32> {
    let mut numbers = Vec::from_iter(entries.iter().filter_map(|it| numbered(&it.name, suffix)));
    numbers.sort_unstable();
    numbers.dedup();
    numbers
}

/// The decrypted and decompressed content of a block file.
#[derive(Debug)]
pub(in crate::file) struct BlockContent {
    pub data: Bytes,
    /// The length of the file, which may be compressed.
    pub file_len: u64,
    pub compressed: bool,
    /// The error that stopped decompression. `data` is the content before the error.
    pub damage: Option<CompressionError>,
    /// The number of content bytes that are missing because of the decompression error.
    pub missing: u64,
}

/// Opens a block file for reading. A block counts as deleted only if its directory exists. If the
/// directory is missing too, the volume may be temporarily unavailable, and may return with all
/// messages.
fn open_block(disk: &dyn Disk, path: &Path) -> io::Result<Box<dyn DiskFile>> {
    match disk.open(path, OpenMode::Read) {
        Err(error) if error.kind() == io::ErrorKind::NotFound => {
            if !disk.try_exists(path.parent().unwrap_or(path))? {
                return Err(io::Error::other("its directory is missing"));
            }
            // The directory may have just become available again.
            disk.open(path, OpenMode::Read)
        }
        opened => opened,
    }
}

/// Reads a block file. [`io::ErrorKind::NotFound`] means that the file is permanently gone.
pub(in crate::file) fn read_block(
    disk: &dyn Disk,
    path: &Path,
    key: Option<&AssetKey>,
    hash: &NamedHash,
) -> io::Result<BlockContent> {
    read_block_into(Vec::new(), disk, path, key, hash)
}

/// Like [`read_block`], but reuses the memory of `data`. The page faults of a new buffer cost
/// several times as much as the read.
pub(in crate::file) fn read_block_into(
    mut data: Vec<u8>,
    disk: &dyn Disk,
    path: &Path,
    key: Option<&AssetKey>,
    hash: &NamedHash,
) -> io::Result<BlockContent> {
    let file = open_block(disk, path)?;
    let len = file.len()?;
    if len > MAX_BLOCK_CONTENT {
        let text = StoreError::BlockSizeExceeded.to_string();
        return Err(io::Error::new(io::ErrorKind::InvalidData, text));
    }

    let len = len as usize;
    if data.is_empty() {
        data = vec![0; len];
    } else {
        data.reserve_exact(len.saturating_sub(data.len()));
        data.resize(len, 0);
    }
    let got = read_full_at(file.as_ref(), &mut data, 0)?;
    data.truncate(got);
    if let Some(key) = key {
        key.apply_keystream(&mut data, 0);
    }
    Ok(open_content(data, hash))
}

/// Decompresses what was read from a block file, if it is compressed.
pub(in crate::file) fn open_content(data: Vec<u8>, hash: &NamedHash) -> BlockContent {
    let file_len = data.len() as u64;
    if !compression::has_block_header(&data) || Record::read(&data, hash).is_ok() {
        return BlockContent {
            data: Bytes::from(data),
            file_len,
            compressed: false,
            damage: None,
            missing: 0,
        };
    }
    let salvaged = compression::decompress_block(&data, MAX_BLOCK_CONTENT as usize);
    let missing = match salvaged.damage {
        None => 0,
        Some(_) => salvaged
            .stated
            .clamp(1, MAX_BLOCK_CONTENT)
            .saturating_sub(salvaged.data.len() as u64)
            .max(1),
    };
    BlockContent {
        data: salvaged.data.into(),
        file_len,
        compressed: true,
        damage: salvaged.damage,
        missing,
    }
}

/// Replaces a whole block file. The new content is durable before it is renamed to the block's
/// name. The rename becomes durable with the next sync of the directory.
pub(in crate::file) fn replace_block<'a>(
    disk: &dyn Disk,
    path: &Path,
    key: Option<&AssetKey>,
    content: impl Into<Cow<'a, [u8]>>,
) -> io::Result<()> {
    let mut content = content.into();
    if let Some(key) = key {
        key.apply_keystream(content.to_mut(), 0);
    }
    disk.write_atomic(path, &content, Durability::Lazy)
}

/// Converts a disk error into the error that the store reports.
pub fn disk_error(action: &str, path: &Path, error: &io::Error) -> StoreError {
    if let Some(remote) = RemoteError::of(error) {
        return StoreError::Remote(remote.clone());
    }
    let path = jetstream_disk::shown_path(path).display();
    match error.kind() {
        _ if is_full(error) => {
            StoreError::NoSpace(format!("{action} {path}: no space left on device"))
        }
        _ if jetstream_disk::NameConflict::is_cause_of(error) => StoreError::NameConflict,
        _ if is_exhausted(error) => StoreError::Exhausted(format!("{action} {path}: {error}")),
        io::ErrorKind::PermissionDenied => {
            StoreError::PermissionDenied(format!("{action} {path}: permission denied"))
        }
        _ => StoreError::Io(format!("{action} {path}: {error}")),
    }
}
