//! Downloading ranges of objects into the files of the cache, and reading them from there.
//!
//! A cached file has the object's own bytes, so it stays encrypted. Every read verifies its chunks
//! again, because a store would take damage in the cache for a loss.

use crate::cache::{Cached, Download};
use crate::error::RemoteError;
use crate::storage::{Activity, RemoteStorage};
use crate::stub::Stub;
use jetstream_disk::{OpenMode, is_full, read_full_at, write_new};
use std::io;
use std::ops::Range;
use std::path::PathBuf;
use std::sync::Arc;

/// The bytes of a whole block file, from its object.
pub struct Recalled {
    /// The bytes, with zeros for whatever was missing or altered.
    pub bytes: Vec<u8>,
    /// Whether anything was missing or altered.
    pub is_damaged: bool,
}

impl RemoteStorage {
    /// Makes one download, if any is due. Returns whether one was.
    pub(crate) fn download_next(&self) -> bool {
        let Some(download) = self.with_cache(|cache, now| cache.start(now)) else { return false };
        let outcome = self.download(&download).map_err(|error| error.to_string());
        self.record(Activity::Download, outcome.as_ref().err());
        self.with_cache(|cache, now| cache.finish(&download, outcome, now));
        true
    }

    /// Returns whether the object is damaged.
    fn download(
        &self,
        Download { key: (_, start, end), file, stub, .. }: &Download,
    ) -> io::Result<bool> {
        let (bytes, is_damaged) = self.fetch(stub, &(*start..*end))?;
        let disk = self.options.disk.as_ref();
        let write = || {
            disk.create_dir_all(&self.cache_dir())?;
            write_new(disk, &self.cache_file(*file), &bytes)
        };
        let mut written = write();
        if written.as_ref().is_err_and(is_full) {
            self.empty_cache();
            written = write();
        }
        written.map_err(|error| io::Error::other(format!("cannot write to the cache: {error}")))?;
        Ok(is_damaged)
    }

    /// Gets whole chunks of an object from the bucket. Also returns whether they are damaged.
    ///
    /// Damage makes a store give up messages, so it must be certain: a second request must return
    /// the same, and the bucket must be the one that the object was written to.
    fn fetch(&self, stub: &Stub, range: &Range<u64>) -> io::Result<(Vec<u8>, bool)> {
        let get = || -> io::Result<Vec<u8>> {
            let bytes = self.options.objects.get(&stub.name().to_string(), range.clone())?;
            let bytes = bytes.unwrap_or_default();
            self.count(|stats| {
                stats.downloads += 1;
                stats.downloaded_bytes += bytes.len() as u64;
            });
            Ok(bytes)
        };
        let first = get()?;
        if stub.confirms(range, &first) {
            return Ok((first, false));
        }

        self.check_bucket(stub.name().owner)?;
        let second = get()?;
        if stub.confirms(range, &second) {
            return Ok((second, false));
        }
        self.check_bucket(stub.name().owner)?;
        if first != second {
            return Err(io::Error::other("the bucket returns other bytes for each request"));
        }
        self.count(|stats| stats.damaged_objects += 1);
        Ok((second, true))
    }

    /// Returns bytes of a block from the cache, or queues their download.
    pub(crate) fn read_cached(
        &self,
        account: &Arc<str>,
        stub: &Arc<Stub>,
        offset: u64,
        buffer: &mut [u8],
    ) -> Result<(), RemoteError> {
        let chunks = stub.chunks_of(&(offset..offset + buffer.len() as u64));
        let cached = self.request(account, stub, &chunks)?;
        if cached.is_damaged {
            return Err(RemoteError::Damaged);
        }

        if chunks.end - chunks.start == buffer.len() as u64 {
            self.read_verified(stub, cached, &chunks, buffer)?;
        } else {
            let mut bytes = vec![0; (chunks.end - chunks.start) as usize];
            self.read_verified(stub, cached, &chunks, &mut bytes)?;
            buffer.copy_from_slice(&bytes[(offset - chunks.start) as usize..][..buffer.len()]);
        }
        stub.apply_seal(buffer, offset);
        Ok(())
    }

    /// Like [`RemoteStorage::read_cached`], but waits for the bucket. Damaged chunks read as zeros.
    pub(crate) fn read_waiting(
        &self,
        stub: &Stub,
        offset: u64,
        buffer: &mut [u8],
    ) -> Result<(), RemoteError> {
        let chunks = stub.chunks_of(&(offset..offset + buffer.len() as u64));
        let fetched = self.fetch(stub, &chunks);
        let (mut bytes, _) =
            fetched.map_err(|error| RemoteError::Unavailable(error.to_string()))?;
        stub.salvage(&chunks, &mut bytes);
        buffer.copy_from_slice(&bytes[(offset - chunks.start) as usize..][..buffer.len()]);
        Ok(())
    }

    /// Returns a whole block from the cache, even a damaged one, or queues its download.
    pub(crate) fn recall(
        &self,
        account: &Arc<str>,
        stub: &Arc<Stub>,
    ) -> Result<Recalled, RemoteError> {
        let whole = 0..stub.block_bytes();
        let cached = self.request(account, stub, &whole)?;
        let mut bytes;
        if cached.is_damaged {
            let read = self.options.disk.read(&self.cache_file(cached.file));
            bytes = read.map_err(|_| self.discard(cached))?;
            stub.salvage(&whole, &mut bytes);
        } else {
            bytes = vec![0; whole.end as usize];
            self.read_verified(stub, cached, &whole, &mut bytes)?;
            stub.apply_seal(&mut bytes, 0);
        }
        Ok(Recalled { bytes, is_damaged: cached.is_damaged })
    }

    pub(crate) fn request(
        &self,
        account: &Arc<str>,
        stub: &Arc<Stub>,
        chunks: &Range<u64>,
    ) -> Result<Cached, RemoteError> {
        let found = self.with_cache(|cache, now| cache.request(account, stub, chunks, now));
        found.inspect_err(|_| self.downloads_due.wake())
    }

    fn read_verified(
        &self,
        stub: &Stub,
        cached: Cached,
        chunks: &Range<u64>,
        buffer: &mut [u8],
    ) -> Result<(), RemoteError> {
        let (_, start, _) = cached.key;
        let file = self.options.disk.open(&self.cache_file(cached.file), OpenMode::Read);
        let read = file.and_then(|file| read_full_at(file.as_ref(), buffer, chunks.start - start));
        match read {
            Ok(len) if stub.confirms(chunks, &buffer[..len]) => Ok(()),
            // Another thread may have just evicted the file.
            Err(error) if error.kind() == io::ErrorKind::NotFound => Err(self.discard(cached)),
            Ok(_) | Err(_) => {
                self.discard(cached);
                Err(RemoteError::Unavailable("the cache cannot be read".to_owned()))
            }
        }
    }

    /// Drops an entry, so that the next read downloads it again.
    fn discard(&self, cached: Cached) -> RemoteError {
        self.with_cache(|cache, _| cache.discard(cached));
        RemoteError::Fetching
    }

    /// Frees the disk space of all finished downloads.
    pub fn empty_cache(&self) {
        self.with_cache(|cache, now| {
            cache.expire(now.saturating_add(std::time::Duration::from_secs(1)), now)
        });
    }

    pub(crate) fn cache_dir(&self) -> PathBuf {
        self.options.store_dir.join(jetstream_disk::SCRATCH_DIR).join("remote")
    }

    pub(crate) fn cache_file(&self, file: u64) -> PathBuf {
        self.cache_dir().join(file.to_string())
    }
}
