//! Other Unix systems.

#![expect(unsafe_code, reason = "`sysconf` has no safe interface for the size of memory")]

use crate::DiskSpace;
use nix::errno::Errno;
use nix::sys::statvfs::fstatvfs;
use nix::time::{ClockId, clock_gettime};
use std::ffi::c_void;
use std::fs::{self, File};
use std::io;
use std::os::unix::net::SocketAddr;
use std::path::Path;
use std::time::Duration;

/// Checks that the disk has room for `len` bytes from `offset` on. It allocates nothing, so another
/// writer can still take that room.
///
/// # Errors
/// The disk is full.
pub fn reserve(file: &File, offset: u64, len: u64) -> io::Result<()> {
    let growth = offset.saturating_add(len).saturating_sub(file.metadata()?.len());
    let free = DiskSpace::from_blocks(&fstatvfs(file)?).free_bytes;
    if growth > free { Err(Errno::ENOSPC.into()) } else { Ok(()) }
}

/// Leaves reading ahead to the kernel, which takes no advice here.
pub fn read_ahead(_: &File) {}

/// Leaves the file in the page cache: the kernel takes no advice here.
pub fn evict(_: &File) {}

/// Makes everything below `dir` durable, file by file: `sync` may return before the disk has the
/// data.
///
/// # Errors
/// A file cannot be opened, or the disk reports an error.
pub fn sync_tree(dir: &Path) -> io::Result<()> {
    crate::tree::sync_each(dir)
}

/// The machine's memory in bytes.
pub fn memory_bytes() -> Option<u64> {
    // SAFETY: `sysconf` only returns a number.
    let number = |name| u64::try_from(unsafe { libc::sysconf(name) }).ok();
    number(libc::_SC_PHYS_PAGES)?.checked_mul(number(libc::_SC_PAGESIZE)?)
}

/// The time since a fixed moment, usually the machine's boot.
pub fn uptime() -> Option<Duration> {
    clock_gettime(ClockId::CLOCK_MONOTONIC).ok().map(Duration::from)
}

/// How many descriptors the process holds; `None` without `/dev/fd`.
pub fn open_descriptors() -> Option<u64> {
    // Reading the directory takes one itself.
    Some(fs::read_dir("/dev/fd").ok()?.count().saturating_sub(1) as u64)
}

/// The address of the Unix socket at a path.
///
/// # Errors
/// The path is too long, or it is an abstract name, which begins with `@`.
pub fn socket_address(name: &str) -> io::Result<SocketAddr> {
    if name.starts_with('@') {
        return Err(io::Error::new(io::ErrorKind::Unsupported, "abstract sockets need Linux"));
    }
    SocketAddr::from_pathname(name)
}

/// `None`: only Linux has ids of threads that a signal handler may ask for.
pub fn thread_id() -> Option<i32> {
    None
}

/// `None`: each system lays out the context of a signal in its own way.
///
/// # Safety
/// Any pointer will do; the signature is that of Linux.
pub unsafe fn interrupted_at(_: *mut c_void) -> Option<usize> {
    None
}
