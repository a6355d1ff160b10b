//! Two views of a disk: one shows stubs as blocks, and one notices the removal of a stream that
//! has objects.

use crate::deletion::record_deletion;
use crate::download::Recalled;
use crate::error::RemoteError;
use crate::name::ObjectName;
use crate::record::FolderRecord;
use crate::storage::RemoteStorage;
use crate::stub::Stub;
use jetstream_disk::{
    DirEntry, Disk, DiskFile, Journal, Metadata, OpenMode, SharedDisk, SideFile, if_exists,
};
use std::io;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

/// How deep a stream may be below a directory that is removed.
const MAX_DEPTH: usize = 4;

/// Implements the methods of [`Disk`] that neither view changes.
macro_rules! forward_to_disk {
    () => {
        forward_to_disk! {
            create_dir_all(path: &Path) -> io::Result<()>;
            list(dir: &Path) -> io::Result<Vec<DirEntry>>;
            rename(from: &Path, to: &Path) -> io::Result<()>;
            discard(dir: &Path, to: &Path) -> io::Result<()>;
            hard_link(from: &Path, to: &Path) -> io::Result<()>;
            remove_file(path: &Path) -> io::Result<()>;
            sync_dir(dir: &Path) -> io::Result<()>;
            sync_removals(dir: &Path) -> io::Result<()>;
            sync_file_system(dir: &Path) -> io::Result<()>;
            has_bulk_sync(dir: &Path) -> bool;
            is_mount_point(path: &Path) -> io::Result<bool>;
            file_id(path: &Path) -> io::Result<Option<(u64, u64)>>;
            free_bytes(path: &Path) -> Option<u64>;
            cache_id(dir: &Path) -> Option<String>;
            journal() -> Option<&Journal>;
            read_ahead(path: &Path) -> ();
            evict(path: &Path) -> ();
        }
    };
    ($($method:ident($($name:ident: $type:ty),*) -> $result:ty;)*) => {
        $(fn $method(&self, $($name: $type),*) -> $result {
            self.disk.$method($($name),*)
        })*
    };
}

/// The disk of one stream, on which a stub has the length and the bytes of its block. A stub can be
/// renamed, linked, replaced and removed like any file, but not changed in place.
///
/// A read of bytes that are not in the cache fails with a [`RemoteError`].
#[derive(Debug)]
pub struct RemoteDisk {
    disk: SharedDisk,
    storage: Option<Arc<RemoteStorage>>,
    account: Arc<str>,
    waits: AtomicBool,
}

impl RemoteDisk {
    /// Wraps `disk` for a stream of `account`. Without a `storage`, every read of a remote block
    /// fails.
    pub fn new(
        disk: SharedDisk,
        storage: Option<Arc<RemoteStorage>>,
        account: Arc<str>,
    ) -> RemoteDisk {
        RemoteDisk { disk, storage, account, waits: AtomicBool::new(false) }
    }

    /// Sets whether reads wait for the bucket instead of using the cache. Such a read returns zeros
    /// for whatever is missing or altered.
    pub fn set_waiting(&self, waits: bool) {
        self.waits.store(waits, Ordering::Relaxed);
    }

    /// Reads the stub at `path`. Returns `None` if the file is a block, or does not exist.
    ///
    /// # Errors
    /// The file is unreadable.
    pub fn stub(&self, path: &Path) -> io::Result<Option<Stub>> {
        Ok(if_exists(Stub::read(self.disk.as_ref(), path))?.flatten())
    }

    /// Succeeds if the whole block at `path` can be read now, and otherwise queues its download.
    ///
    /// # Errors
    /// A [`RemoteError`], or the stub is unreadable.
    pub fn request_block(&self, path: &Path) -> io::Result<()> {
        let Some(stub) = self.stub(path)?.filter(|_| !self.is_waiting()) else { return Ok(()) };
        let whole = 0..stub.block_bytes();
        if self.storage()?.request(&self.account, &Arc::new(stub), &whole)?.is_damaged {
            return Err(RemoteError::Damaged.into());
        }
        Ok(())
    }

    /// Hints that the whole block at `path` will be read soon.
    pub fn read_block_ahead(&self, path: &Path) {
        // The read itself reports an unreadable stub.
        if let (Some(storage), Ok(Some(stub))) = (&self.storage, self.stub(path))
            && !self.is_waiting()
            && storage.with_cache(|cache, now| cache.read_ahead(&self.account, stub.into(), now))
        {
            storage.downloads_due.wake();
        }
    }

    /// Hints that an object will not be read again soon.
    pub fn pass(&self, name: ObjectName) {
        if let Some(storage) = &self.storage {
            storage.with_cache(|cache, _| cache.pass(name));
        }
    }

    /// Returns what is left of the block that `stub` stands for, or queues its download.
    ///
    /// # Errors
    /// The block is not in the cache yet. The error is never [`RemoteError::Damaged`].
    pub fn recall(&self, stub: Stub) -> Result<Recalled, RemoteError> {
        let storage = self.storage()?;
        if self.is_waiting() {
            let mut bytes = vec![0; stub.block_bytes() as usize];
            storage.read_waiting(&stub, 0, &mut bytes)?;
            return Ok(Recalled { bytes, is_damaged: false });
        }
        storage.recall(&self.account, &Arc::new(stub))
    }

    fn is_waiting(&self) -> bool {
        self.waits.load(Ordering::Relaxed)
    }

    fn storage(&self) -> Result<&Arc<RemoteStorage>, RemoteError> {
        self.storage.as_ref().ok_or_else(RemoteError::not_configured)
    }
}

fn is_block(path: &Path) -> bool {
    path.extension().is_some_and(|it| it == "blk")
}

impl Disk for RemoteDisk {
    forward_to_disk!();

    fn open(&self, path: &Path, mode: OpenMode) -> io::Result<Box<dyn DiskFile>> {
        let file = self.disk.open(path, mode)?;
        let stub = if is_block(path) { Stub::read_from(file.as_ref())? } else { None };
        let Some(stub) = stub else { return Ok(file) };
        Ok(Box::new(RemoteFile {
            stub: Arc::new(stub),
            file,
            storage: self.storage.clone(),
            account: self.account.clone(),
            waits: self.is_waiting(),
        }))
    }

    fn metadata(&self, path: &Path) -> io::Result<Metadata> {
        let found = self.disk.metadata(path)?;
        let stub = if is_block(path) && !found.is_dir { self.stub(path)? } else { None };
        Ok(Metadata { len: stub.map_or(found.len, |stub| stub.block_bytes()), ..found })
    }

    fn remove_dir_all(&self, path: &Path) -> io::Result<()> {
        self.disk.remove_dir_all(path)
    }
}

/// An open stub.
#[derive(Debug)]
struct RemoteFile {
    stub: Arc<Stub>,
    file: Box<dyn DiskFile>,
    storage: Option<Arc<RemoteStorage>>,
    account: Arc<str>,
    waits: bool,
}

fn read_only() -> io::Error {
    RemoteError::Unavailable("a remote block cannot be changed in place".to_owned()).into()
}

impl DiskFile for RemoteFile {
    fn read_at(&self, buf: &mut [u8], offset: u64) -> io::Result<usize> {
        let len = self.stub.block_bytes().saturating_sub(offset).min(buf.len() as u64);
        let buffer = &mut buf[..len as usize];
        if buffer.is_empty() {
            return Ok(0);
        }
        match (self.stub.own_bytes(&(offset..offset + len)), &self.storage) {
            (Some(bytes), _) => buffer.copy_from_slice(bytes),
            (None, None) => return Err(RemoteError::not_configured().into()),
            (None, Some(storage)) if self.waits => {
                storage.read_waiting(&self.stub, offset, buffer)?
            }
            (None, Some(storage)) => {
                storage.read_cached(&self.account, &self.stub, offset, buffer)?
            }
        }
        Ok(buffer.len())
    }

    fn write_at(&self, _data: &[u8], _offset: u64) -> io::Result<()> {
        Err(read_only())
    }

    fn set_len(&self, _len: u64) -> io::Result<()> {
        Err(read_only())
    }

    fn len(&self) -> io::Result<u64> {
        Ok(self.stub.block_bytes())
    }

    fn sync_data(&self) -> io::Result<()> {
        self.file.sync_data()
    }
}

/// The disk of a server, which [records](record_deletion) the removal of a stream's directory that
/// has objects. It needs no bucket, so a later run with a bucket still deletes the objects.
#[derive(Debug)]
pub struct DeletionDisk {
    disk: SharedDisk,
    store_dir: PathBuf,
}

impl DeletionDisk {
    /// Wraps `disk` for the directory of all accounts.
    pub fn new(disk: SharedDisk, store_dir: PathBuf) -> DeletionDisk {
        DeletionDisk { disk, store_dir }
    }

    /// Collects the records of the streams in `dir`, which may be a whole account.
    fn find_records(&self, dir: &Path, depth: usize, found: &mut Vec<io::Result<FolderRecord>>) {
        // The removal reports a directory that cannot be listed.
        let Ok(entries) = self.disk.list(dir) else { return };
        let has = |name: &str| entries.iter().any(|entry| entry.name == name);
        if has(SideFile::Remote.name()) {
            let record = FolderRecord::read(self.disk.as_ref(), dir).transpose();
            found
                .extend(record.filter(|it| !it.as_ref().is_ok_and(|it| self.may_be_copy(dir, it))));
        } else if depth > 0 && !has("meta.inf") {
            for entry in entries.iter().filter(|entry| entry.is_dir) {
                self.find_records(&dir.join(&entry.name), depth - 1, found);
            }
        }
    }

    /// Whether `dir` may be a copy of a stream that still exists.
    fn may_be_copy(&self, dir: &Path, record: &FolderRecord) -> bool {
        let home = self.store_dir.join(&record.home);
        let is_same = |it: Option<FolderRecord>| it.is_some_and(|it| it.folder == record.folder);
        home != dir && FolderRecord::read(self.disk.as_ref(), &home).map_or(true, is_same)
    }
}

impl Disk for DeletionDisk {
    forward_to_disk!();

    fn open(&self, path: &Path, mode: OpenMode) -> io::Result<Box<dyn DiskFile>> {
        self.disk.open(path, mode)
    }

    fn metadata(&self, path: &Path) -> io::Result<Metadata> {
        self.disk.metadata(path)
    }

    fn remove_dir_all(&self, path: &Path) -> io::Result<()> {
        let mut records = Vec::new();
        self.find_records(path, MAX_DEPTH, &mut records);
        let record = |found: &io::Result<FolderRecord>| match found {
            Ok(record) => record_deletion(&self.disk, &self.store_dir, record),
            Err(error) => Err(io::Error::other(format!(
                "the files are gone, but a stream's objects stay in remote storage, because its {} \
                 could not be read: {error}",
                SideFile::Remote.name()
            ))),
        };
        records.retain(|it| record(it).is_err());
        records.sort_by_key(Result::is_err);
        self.disk.remove_dir_all(path)?;
        // A full disk has room for the records only now.
        records.iter().try_for_each(record)
    }
}
