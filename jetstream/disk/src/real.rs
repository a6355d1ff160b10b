//! The operating system's file system.

use std::fs::{self, DirBuilder, File, OpenOptions};
use std::io;
use std::os::fd::AsRawFd;
use std::os::unix::fs::{DirBuilderExt, FileExt, MetadataExt, OpenOptionsExt};
use std::path::Path;
use std::sync::LazyLock;

use nix::sys::resource::{Resource, getrlimit};
use platform::DiskSpace;

use super::{DirEntry, Disk, DiskFile, Metadata, OpenMode};

/// The file system of this machine. Files are created with mode 0600, directories with 0700.
#[derive(Debug, Default, Clone, Copy)]
pub struct RealDisk;

#[derive(Debug)]
struct RealFile(File);

/// Idle open files may use half of the process's descriptors; the rest is for connections and for
/// files in use.
fn max_idle_files() -> u64 {
    static MAX: LazyLock<u64> =
        LazyLock::new(|| getrlimit(Resource::RLIMIT_NOFILE).map_or(u64::MAX, |(soft, _)| soft / 2));
    *MAX
}

/// Adjusts the error of a listing, so that a directory behind a dangling link does not count as
/// absent, and therefore as empty.
fn listing_error(dir: &Path, error: io::Error) -> io::Error {
    let is_behind_broken_link = || {
        let nearest = dir.ancestors().find(|path| fs::symlink_metadata(path).is_ok());
        nearest.is_some_and(|path| !path.exists() && path.is_symlink())
    };
    if error.kind() == io::ErrorKind::NotFound && is_behind_broken_link() {
        io::Error::other("the target of a symbolic link is missing")
    } else {
        error
    }
}

impl DiskFile for RealFile {
    fn read_at(&self, buf: &mut [u8], offset: u64) -> io::Result<usize> {
        self.0.read_at(buf, offset)
    }

    fn write_at(&self, data: &[u8], offset: u64) -> io::Result<()> {
        self.0.write_all_at(data, offset)
    }

    fn set_len(&self, len: u64) -> io::Result<()> {
        self.0.set_len(len)
    }

    fn len(&self) -> io::Result<u64> {
        Ok(self.0.metadata()?.len())
    }

    fn sync_data(&self) -> io::Result<()> {
        self.0.sync_data()
    }

    fn reserve(&self, offset: u64, len: u64) -> io::Result<()> {
        platform::reserve(&self.0, offset, len)
    }

    fn is_unlinked(&self) -> bool {
        self.0.metadata().is_ok_and(|found| found.nlink() == 0)
    }

    fn may_stay_open(&self) -> bool {
        // The kernel assigns the lowest free descriptor, so a high number means that most are
        // taken.
        u64::try_from(self.0.as_raw_fd()).is_ok_and(|number| number < max_idle_files())
    }
}

impl Disk for RealDisk {
    fn open(&self, path: &Path, mode: OpenMode) -> io::Result<Box<dyn DiskFile>> {
        let mut options = OpenOptions::new();
        options.read(true).mode(0o600);
        match mode {
            OpenMode::Read => {}
            OpenMode::ReadWrite => {
                options.write(true);
            }
            OpenMode::Create => {
                options.write(true).create(true);
            }
            OpenMode::CreateTruncate => {
                options.write(true).create(true).truncate(true);
            }
        }
        Ok(Box::new(RealFile(options.open(path)?)))
    }

    fn evict(&self, path: &Path) {
        if let Ok(file) = File::open(path) {
            platform::evict(&file);
        }
    }

    fn read_ahead(&self, path: &Path) {
        if let Ok(file) = File::open(path) {
            platform::read_ahead(&file);
        }
    }

    fn create_dir_all(&self, path: &Path) -> io::Result<()> {
        DirBuilder::new().recursive(true).mode(0o700).create(path)
    }

    fn list(&self, dir: &Path) -> io::Result<Vec<DirEntry>> {
        let mut entries = Vec::new();
        for entry in fs::read_dir(dir).map_err(|error| listing_error(dir, error))? {
            let entry = entry?;
            if let Ok(name) = entry.file_name().into_string() {
                entries.push(DirEntry { name, is_dir: entry.file_type()?.is_dir() });
            }
        }
        entries.sort();
        Ok(entries)
    }

    fn metadata(&self, path: &Path) -> io::Result<Metadata> {
        let found = fs::metadata(path)?;
        let is_dir = found.is_dir();
        Ok(Metadata { len: if is_dir { 0 } else { found.len() }, is_dir })
    }

    fn rename(&self, from: &Path, to: &Path) -> io::Result<()> {
        fs::rename(from, to)
    }

    fn hard_link(&self, from: &Path, to: &Path) -> io::Result<()> {
        fs::hard_link(from, to)
    }

    fn remove_file(&self, path: &Path) -> io::Result<()> {
        fs::remove_file(path)
    }

    fn remove_dir_all(&self, path: &Path) -> io::Result<()> {
        // The kernel frees a directory's blocks when the last reference is dropped, which can wait
        // for the disk. Without this handle, `rmdir` would drop the last reference. `rmdir` holds
        // the parent's lock and would block shards that create or rename their streams there.
        let _last_user = File::open(path);
        fs::remove_dir_all(path)
    }

    fn sync_file_system(&self, dir: &Path) -> io::Result<()> {
        platform::sync_tree(dir)
    }

    fn has_bulk_sync(&self, dir: &Path) -> bool {
        platform::has_bulk_sync(dir)
    }

    fn file_id(&self, path: &Path) -> io::Result<Option<(u64, u64)>> {
        Ok(super::if_exists(fs::metadata(path))?.map(|found| (found.dev(), found.ino())))
    }

    fn is_mount_point(&self, path: &Path) -> io::Result<bool> {
        let compare = || -> io::Result<bool> {
            let own = fs::symlink_metadata(path)?;
            if own.is_symlink() {
                return Ok(fs::metadata(path)?.is_dir());
            }
            Ok(own.is_dir() && own.dev() != fs::metadata(path.parent().unwrap_or(path))?.dev())
        };
        match compare() {
            Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(false),
            compared => compared,
        }
    }

    fn sync_dir(&self, dir: &Path) -> io::Result<()> {
        platform::sync_dir_if_supported(dir)
    }

    fn cache_id(&self, dir: &Path) -> Option<String> {
        platform::page_cache_id(dir)
    }

    fn free_bytes(&self, path: &Path) -> Option<u64> {
        Some(DiskSpace::of(path).ok()?.free_bytes)
    }
}
