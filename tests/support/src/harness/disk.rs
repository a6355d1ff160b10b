//! A file system whose power can be cut. Needs root, loop devices, `mkfs.ext4` and `xfs_io`.

use std::path::{Path, PathBuf};
use std::process::Command;
use tempfile::NamedTempFile;

/// A sparse file: only what is written takes room.
const SIZE_BYTES: u64 = 4 << 30;

/// An ext4 image, mounted until it is dropped.
pub struct Disk {
    image: NamedTempFile,
    directory: PathBuf,
}

#[track_caller]
fn run(command: &mut Command) {
    let output = command.output().unwrap_or_else(|error| panic!("{command:?}: {error}"));
    assert!(output.status.success(), "{command:?}: {output:?}");
}

impl Disk {
    /// Mounts an empty file system.
    pub fn mount_at(directory: &Path) -> Disk {
        let image = NamedTempFile::new().expect("a file");
        image.as_file().set_len(SIZE_BYTES).expect("room");
        run(Command::new("mkfs.ext4").args(["-q", "-E", "lazy_journal_init"]).arg(image.path()));
        let disk = Disk { image, directory: directory.to_owned() };
        disk.mount();
        disk
    }

    fn mount(&self) {
        let mut mount = Command::new("mount");
        run(mount.args(["-o", "loop,noinit_itable"]).arg(self.image.path()).arg(&self.directory));
    }

    /// Writes everything to the image.
    pub fn sync(&self) {
        run(Command::new("sync").arg("--file-system").arg(&self.directory));
    }

    /// Shuts the file system down without writing its journal or its dirty pages
    /// (`EXT4_IOC_SHUTDOWN`).
    pub fn cut_power(&self) {
        run(Command::new("xfs_io").args(["-x", "-c", "shutdown"]).arg(&self.directory));
    }

    /// Mounts what had reached the image. No process may have a file open.
    pub fn restore_power(&self) {
        run(Command::new("umount").arg(&self.directory));
        self.mount();
    }
}

impl Drop for Disk {
    fn drop(&mut self) {
        let _ = Command::new("umount").arg("--lazy").arg(&self.directory).status();
    }
}
