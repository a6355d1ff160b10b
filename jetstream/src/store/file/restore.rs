//! Unpacking a snapshot's archive into a directory.
//!
//! The archive arrives in chunks and is unpacked in bounded steps, because a small chunk may
//! decompress to a lot of data. Bytes after the end of the archive are ignored. Paths are checked
//! before anything is written, and sizes are reported before the content is read, so that the
//! caller can enforce its limits.

use std::path::{Component, Path, PathBuf};

use super::archive::{ArchiveError, ArchiveEvent, ArchiveReader};
use super::compression::{CompressionError, StreamDecoder};
use super::files::disk_error;
use crate::disk::{DiskFile, OpenMode, SharedDisk};
use crate::store::error::StoreError;
use crate::util::work_counter;

/// Why a restore failed.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum RestoreError {
    /// The compressed stream is damaged.
    #[error("{0}")]
    Compression(CompressionError),
    /// The archive is damaged.
    #[error("{0}")]
    Archive(ArchiveError),
    /// An entry is not one of a snapshot's regular files, or is oversized metadata.
    #[error("unexpected content ({0})")]
    UnexpectedContent(String),
    /// The archive ended before it was complete.
    #[error("unexpected EOF")]
    Incomplete,
    /// The total size of the files exceeds the limit.
    #[error("maximum bytes exceeded")]
    TooLarge,
    /// The disk failed.
    #[error("{0}")]
    Disk(StoreError),
}

/// Bytes that one call of [`Restore::unpack`] processes; its last chunk may exceed this.
const BYTES_AT_A_TIME: usize = 1 << 20;
/// The largest metadata file, which is read into memory as a whole.
const MAX_META_BYTES: u64 = 8 << 20;
/// Files that one call creates at most; each is synced.
const FILES_AT_A_TIME: usize = 16;
/// The cost of creating a file, expressed in bytes copied.
const STEPS_OF_A_FILE: usize = 10_000;

/// An archive being unpacked. For each chunk, call [`Restore::feed`] and then [`Restore::unpack`]
/// until it returns false. At the end, call [`Restore::finish`].
#[derive(Debug)]
pub struct Restore {
    disk: SharedDisk,
    dir: PathBuf,
    decoder: StreamDecoder,
    reader: ArchiveReader,
    file: Option<(PathBuf, Box<dyn DiskFile>, u64)>,
    total: u64,
    max_bytes: u64,
    finished: bool,
    dirs: std::collections::BTreeSet<PathBuf>,
}

impl Restore {
    /// Unpacks into `dir`, creating it if needed. `max_bytes` limits the total size of the files.
    pub fn new(disk: SharedDisk, dir: &Path, max_bytes: u64) -> Restore {
        Restore {
            disk,
            dir: dir.to_path_buf(),
            decoder: StreamDecoder::default(),
            reader: ArchiveReader::default(),
            file: None,
            total: 0,
            max_bytes,
            finished: false,
            dirs: Default::default(),
        }
    }

    /// Takes over from another reader of the same stream: its decoder, and the `content` it had
    /// already decoded.
    pub fn continue_from(&mut self, decoder: StreamDecoder, content: &[u8]) {
        self.decoder = decoder;
        self.reader.feed(content);
    }

    /// The total size of the files so far, as the archive's headers declare it.
    pub fn total_bytes(&self) -> u64 {
        self.total
    }

    /// Adds a chunk of input.
    pub fn feed(&mut self, chunk: &[u8]) {
        if !self.finished {
            self.decoder.feed(chunk);
        }
    }

    /// Unpacks a bounded part of the input. Returns false when nothing is left to unpack.
    ///
    /// # Errors
    /// The archive is invalid or too large, or the disk failed. The caller must remove the unpacked
    /// files.
    pub fn unpack(&mut self) -> Result<bool, RestoreError> {
        let (mut bytes, mut files) = (0, 0);
        while bytes < BYTES_AT_A_TIME && files < FILES_AT_A_TIME {
            if self.finished {
                return Ok(false);
            }
            let Some(event) = self.reader.next_event().map_err(RestoreError::Archive)? else {
                let content = self.decoder.next_chunk().map_err(RestoreError::Compression)?;
                let Some(content) = content else { return Ok(false) };
                bytes += content.len();
                work_counter::count(content.len());
                self.reader.feed(&content);
                continue;
            };
            if let ArchiveEvent::Start { .. } = event {
                files += 1;
                work_counter::count(STEPS_OF_A_FILE);
            }
            self.take(event)?;
        }
        Ok(true)
    }

    /// Ends the input and makes everything unpacked durable.
    ///
    /// # Errors
    /// [`RestoreError::Incomplete`], or the disk failed.
    pub fn finish(self) -> Result<(), RestoreError> {
        if !self.finished {
            return Err(RestoreError::Incomplete);
        }
        for dir in self.dirs.iter().rev() {
            self.disk.sync_dir(dir).map_err(|error| failed("sync", dir, &error))?;
        }
        Ok(())
    }

    fn take(&mut self, event: ArchiveEvent) -> Result<(), RestoreError> {
        match event {
            ArchiveEvent::Start { name, len, regular } => {
                let Some(path) = self.inside(&name).filter(|_| regular) else {
                    return Err(RestoreError::UnexpectedContent(name));
                };
                if path.file_stem().is_some_and(|stem| stem == "meta") && len > MAX_META_BYTES {
                    return Err(RestoreError::UnexpectedContent(name));
                }
                self.total = self.total.saturating_add(len);
                if self.total > self.max_bytes {
                    return Err(RestoreError::TooLarge);
                }
                if let Some(parent) = path.parent() {
                    self.disk
                        .create_dir_all(parent)
                        .map_err(|error| failed("create", parent, &error))?;
                    for dir in parent.ancestors().take_while(|dir| dir.starts_with(&self.dir)) {
                        self.dirs.insert(dir.to_path_buf());
                    }
                }
                let file = self
                    .disk
                    .open(&path, OpenMode::CreateTruncate)
                    .map_err(|error| failed("create", &path, &error))?;
                self.file = Some((path, file, 0));
            }
            ArchiveEvent::Content(content) => {
                if let Some((path, file, written)) = &mut self.file {
                    file.write_at(&content, *written)
                        .map_err(|error| failed("write", path, &error))?;
                    *written += content.len() as u64;
                }
            }
            ArchiveEvent::End => {
                if let Some((path, file, _)) = self.file.take() {
                    file.sync_data().map_err(|error| failed("sync", &path, &error))?;
                }
            }
            ArchiveEvent::Finished => self.finished = true,
        }
        Ok(())
    }

    /// An entry's destination; `None` unless it is a file that snapshots contain.
    fn inside(&self, name: &str) -> Option<PathBuf> {
        let mut path = self.dir.clone();
        for component in Path::new(name).components() {
            match component {
                Component::Normal(part) => path.push(part),
                Component::CurDir => {}
                Component::ParentDir | Component::RootDir | Component::Prefix(_) => return None,
            }
        }
        let parts = path.strip_prefix(&self.dir).ok()?.iter().map(|part| part.to_str());
        // The server trusts other files in these directories, such as the name of a log to replay.
        let is_expected = matches!(
            parts.collect::<Option<Vec<_>>>()?[..],
            ["meta.inf" | "meta.sum" | "errors.txt"]
                | ["msgs", _]
                | ["obs", _, "meta.inf" | "meta.sum" | "o.dat"]
        );
        is_expected.then_some(path)
    }
}

fn failed(action: &str, path: &Path, error: &std::io::Error) -> RestoreError {
    RestoreError::Disk(disk_error(action, path, error))
}
