//! Information about files from `/proc` and `/sys`: which processes use them, and on which mount
//! they are.

use std::ffi::OsStr;
use std::fs;
use std::os::unix::fs::MetadataExt;
use std::path::Path;

/// The maximum number of other processes' open files that are inspected, which takes a few tenths
/// of a second.
const MAX_FILES: usize = 100_000;

/// The process that has locked a file or directory exclusively, according to a line of
/// `/proc/locks`: `1: FLOCK ADVISORY WRITE <process> <device>:<inode> 0 EOF`.
pub fn lock_holder(path: &Path) -> Option<u32> {
    let inode = fs::metadata(path).ok()?.ino().to_string();
    let locks = fs::read_to_string("/proc/locks").ok()?;
    locks.lines().find_map(|line| {
        let fields: Vec<&str> = line.split_ascii_whitespace().collect();
        let [_, "FLOCK", _, "WRITE", process, file, ..] = fields[..] else { return None };
        let is_it = file.rsplit(':').next() == Some(&inode);
        process.parse().ok().filter(|id| is_it && *id > 0)
    })
}

/// Another process that has a file with this extension below `dir` open for writing.
pub fn other_writer(dir: &Path, extension: &str) -> Option<u32> {
    let dir = fs::canonicalize(dir).ok()?;
    let mut left = MAX_FILES;
    for process in fs::read_dir("/proc").ok()?.flatten() {
        let id = process.file_name().to_str().and_then(|name| name.parse::<u32>().ok());
        let Some(id) = id.filter(|id| *id != std::process::id()) else { continue };
        // Files of other users' processes are not shown.
        let Ok(files) = fs::read_dir(process.path().join("fd")) else { continue };
        for file in files.flatten() {
            left = left.checked_sub(1)?;
            let Ok(path) = fs::read_link(file.path()) else { continue };
            if path.extension() == Some(OsStr::new(extension))
                && path.starts_with(&dir)
                && is_same_file(&file.path(), &path)
                && is_written(&process.path(), &file.file_name())
            {
                return Some(id);
            }
        }
    }
    None
}

/// Returns whether two paths lead to the same file. Equal paths are not sufficient, because the
/// path of a process in a container may lead to another file here.
fn is_same_file(one: &Path, other: &Path) -> bool {
    let file_id = |path| fs::metadata(path).ok().map(|found| (found.dev(), found.ino()));
    file_id(one).is_some_and(|one| file_id(other) == Some(one))
}

/// Returns whether a process has a file open for writing, according to the access mode in its
/// `flags`. A backup tool only reads, and so does not count.
fn is_written(process: &Path, file: &OsStr) -> bool {
    let info = fs::read_to_string(process.join("fdinfo").join(file)).unwrap_or_default();
    let flags = info.lines().find_map(|line| line.strip_prefix("flags:"));
    flags.is_some_and(|flags| !flags.trim().ends_with(['0', '4']))
}

/// Identifies the page cache that holds the unsynced writes below `dir`.
///
/// The boot id is not sufficient, because a volume also loses its page cache when it is detached.
/// For ext4 and XFS, Linux creates a directory in sysfs that gets a new inode each time the volume
/// is mounted. The inode of `dir` distinguishes the directory from a copy.
pub fn page_cache_id(dir: &Path) -> Option<String> {
    let boot = fs::read_to_string("/proc/sys/kernel/random/boot_id").ok()?;
    let dir = fs::metadata(dir).ok()?;
    let major = (dir.dev() >> 8) & 0xfff;
    let minor = (dir.dev() & 0xff) | ((dir.dev() >> 12) & 0xf_ff00);
    let device = fs::read_link(format!("/sys/dev/block/{major}:{minor}")).ok()?;
    let device = device.file_name()?;
    let of_kind = |kind| fs::metadata(Path::new("/sys/fs").join(kind).join(device)).ok();
    let mount = of_kind("ext4").or_else(|| of_kind("xfs"))?;
    Some(format!("{} {} {}", boot.trim(), mount.ino(), dir.ino()))
}

#[cfg(test)]
mod tests {
    use super::*;
    use nix::fcntl::{Flock, FlockArg};
    use std::fs::File;
    use std::process::{Child, Command, Stdio};

    struct Running(Child);

    impl Drop for Running {
        fn drop(&mut self) {
            let _ = self.0.kill();
            let _ = self.0.wait();
        }
    }

    fn holding(input: Stdio, output: Stdio) -> Running {
        let child = Command::new("sleep").arg("600").stdin(input).stdout(output).spawn();
        Running(child.expect("started"))
    }

    #[test]
    fn other_writer_detects_another_process_with_a_block_open_for_writing_but_not_for_reading() {
        let store = tempfile::tempdir().expect("a directory");
        let blocks = store.path().join("$G/streams/S/msgs");
        fs::create_dir_all(&blocks).expect("made");
        let block = File::create(blocks.join("1.blk")).expect("made");
        assert_eq!(other_writer(store.path(), "blk"), None, "this process is no other");
        let reader = File::open(blocks.join("1.blk")).expect("opened");
        let reader = holding(reader.into(), Stdio::null());
        assert_eq!(other_writer(store.path(), "blk"), None);
        let other = holding(Stdio::null(), block.into());
        assert_eq!(other_writer(store.path(), "blk"), Some(other.0.id()));
        drop((other, reader));
        assert_eq!(other_writer(store.path(), "blk"), None);
    }

    #[test]
    fn lock_holder_returns_the_pid_that_locked_a_directory() {
        let store = tempfile::tempdir().expect("a directory");
        assert_eq!(lock_holder(store.path()), None);
        let directory = File::open(store.path()).expect("opened");
        let lock = Flock::lock(directory, FlockArg::LockExclusiveNonblock).expect("locked");
        assert_eq!(lock_holder(store.path()), Some(std::process::id()));
        drop(lock);
        assert_eq!(lock_holder(store.path()), None);
    }
}
