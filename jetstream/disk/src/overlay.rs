//! A disk that shows the files of a lower disk, but never writes changes to the lower disk.
//! Recovery runs on this disk to inspect a store directory (docs/store.md).
//!
//! Invariant: the lower disk is only listed and read.
//!
//! A sector that the storage medium has lost reads as zeros, so that the checksums determine which
//! parts of the file are still valid. See [`OverlayDisk::take_unreadable`].

use parking_lot::Mutex;
use std::collections::{BTreeMap, BTreeSet};
use std::fmt;
use std::io::{self, ErrorKind};
use std::path::{Path, PathBuf};
use std::sync::{Arc, Weak};

use nix::errno::Errno;

use super::{DirEntry, Disk, DiskFile, Metadata, OpenMode, SharedDisk, if_exists, read_full_at};

/// The unit in which changed bytes are kept.
const PAGE_BYTES: u64 = 16 << 10;
/// Changed pages beyond this many bytes go to the scratch file.
const MEMORY_BYTES: u64 = 8 << 20;
/// The unit in which a medium loses data.
const SECTOR_BYTES: usize = 4 << 10;

/// Creates an empty temporary file, which is gone once it is closed.
pub type Scratch = Arc<dyn Fn() -> io::Result<Box<dyn DiskFile>> + Send + Sync>;

/// A writable view of a disk that is never written to. Dropping it drops the changes.
#[derive(Debug)]
pub struct OverlayDisk {
    lower: SharedDisk,
    /// The changed paths. For a path without a node, the nearest ancestor with a node applies.
    nodes: Mutex<BTreeMap<PathBuf, Node>>,
    /// The unchanged files that are open, by their paths on the lower disk. They are tracked so
    /// that an open handle sees later changes to its file.
    readers: Mutex<BTreeMap<PathBuf, Weak<Mutex<Content>>>>,
    pages: Arc<Mutex<Pages>>,
    unreadable: Arc<Mutex<BTreeSet<PathBuf>>>,
}

#[derive(Clone, Debug)]
enum Node {
    Absent,
    /// The unchanged file or directory at this path of the lower disk.
    Lower(PathBuf),
    NewDir,
    File(Arc<Mutex<Content>>),
}

/// A file, represented as a file of the lower disk and the changes to that file.
#[derive(Debug, Default)]
struct Content {
    lower: Option<PathBuf>,
    /// How much of the lower file has not been truncated away.
    lower_len: u64,
    len: u64,
    /// The address in [`Pages`] of each changed page, by its offset. Bytes beyond `len` are zero.
    changed: BTreeMap<u64, u64>,
}

/// The changed pages of all files: the first in memory, the others in the scratch file.
struct Pages {
    memory: Vec<u8>,
    scratch: Scratch,
    file: Option<Box<dyn DiskFile>>,
    len: u64,
}

#[derive(Debug)]
struct OverlayFile {
    content: Arc<Mutex<Content>>,
    lower: Option<Box<dyn DiskFile>>,
    pages: Arc<Mutex<Pages>>,
    unreadable: Arc<Mutex<BTreeSet<PathBuf>>>,
}

impl OverlayDisk {
    /// Creates an overlay without changes. `scratch` is called only if the changes outgrow the
    /// overlay's memory.
    pub fn new(lower: SharedDisk, scratch: Scratch) -> Arc<OverlayDisk> {
        let pages = Pages { memory: Vec::new(), scratch, file: None, len: 0 };
        Arc::new(OverlayDisk {
            lower,
            nodes: Mutex::default(),
            readers: Mutex::default(),
            pages: Arc::new(Mutex::new(pages)),
            unreadable: Arc::default(),
        })
    }

    /// Creates a second overlay on top of this overlay, so that its changes can be dropped without
    /// dropping the changes of this overlay.
    pub fn layer(self: &Arc<Self>) -> Arc<OverlayDisk> {
        OverlayDisk::new(self.clone(), self.pages.lock().scratch.clone())
    }

    /// Takes the paths of the files in which lost sectors were read as zeros.
    pub fn take_unreadable(&self) -> BTreeSet<PathBuf> {
        std::mem::take(&mut self.unreadable.lock())
    }

    fn node(&self, path: &Path) -> Node {
        let nodes = self.nodes.lock();
        match path.ancestors().find_map(|above| nodes.get_key_value(above)) {
            None => Node::Lower(path.to_owned()),
            Some((at, node)) if at == path => node.clone(),
            Some((at, Node::Lower(lower))) => Node::Lower(moved(path, at, lower)),
            Some(_) => Node::Absent,
        }
    }

    /// Sets the node of a path. Returns the former nodes at and below it.
    fn replace(&self, path: &Path, node: Node) -> Vec<(PathBuf, Node)> {
        let former = self.subtree(path);
        let mut nodes = self.nodes.lock();
        for (below, _) in &former {
            nodes.remove(below);
        }
        nodes.insert(path.to_owned(), node);
        former
    }

    fn subtree(&self, root: &Path) -> Vec<(PathBuf, Node)> {
        let nodes = self.nodes.lock();
        let inside = nodes.range(root.to_owned()..).take_while(|(path, _)| path.starts_with(root));
        inside.map(|(path, node)| (path.clone(), node.clone())).collect()
    }

    fn content(&self, path: &Path) -> io::Result<Arc<Mutex<Content>>> {
        let Metadata { len, is_dir } = self.metadata(path)?;
        match self.node(path) {
            Node::File(content) => Ok(content),
            Node::Lower(lower) if !is_dir => {
                if let Some(open) = self.readers.lock().get(&lower).and_then(Weak::upgrade) {
                    return Ok(open);
                }
                let content =
                    Content { lower: Some(lower), lower_len: len, len, changed: BTreeMap::new() };
                Ok(Arc::new(Mutex::new(content)))
            }
            _ => Err(ErrorKind::IsADirectory.into()),
        }
    }

    fn check_parent(&self, path: &Path) -> io::Result<()> {
        let is_dir = self.metadata(path.parent().unwrap_or(path))?.is_dir;
        if is_dir { Ok(()) } else { Err(ErrorKind::NotADirectory.into()) }
    }
}

/// Returns the new name of `path` after its ancestor `from` was renamed to `to`.
fn moved(path: &Path, from: &Path, to: &Path) -> PathBuf {
    to.components().chain(path.components().skip(from.components().count())).collect()
}

impl Disk for OverlayDisk {
    fn open(&self, path: &Path, mode: OpenMode) -> io::Result<Box<dyn DiskFile>> {
        let content = match mode {
            OpenMode::Read | OpenMode::ReadWrite => self.content(path)?,
            OpenMode::Create | OpenMode::CreateTruncate => {
                self.check_parent(path)?;
                if_exists(self.content(path))?.unwrap_or_default()
            }
        };
        if mode == OpenMode::CreateTruncate {
            *content.lock() = Content::default();
        }
        if mode != OpenMode::Read {
            self.replace(path, Node::File(content.clone()));
        } else if let Node::Lower(lower) = self.node(path) {
            let mut readers = self.readers.lock();
            readers.retain(|_, content| content.strong_count() > 0);
            readers.insert(lower, Arc::downgrade(&content));
        }

        let lower = content.lock().lower.clone();
        Ok(Box::new(OverlayFile {
            content,
            lower: lower.map(|lower| self.lower.open(&lower, OpenMode::Read)).transpose()?,
            pages: self.pages.clone(),
            unreadable: self.unreadable.clone(),
        }))
    }

    fn create_dir_all(&self, path: &Path) -> io::Result<()> {
        if let Some(found) = if_exists(self.metadata(path))? {
            return if found.is_dir { Ok(()) } else { Err(ErrorKind::AlreadyExists.into()) };
        }
        if let Some(parent) = path.parent() {
            self.create_dir_all(parent)?;
        }
        self.replace(path, Node::NewDir);
        Ok(())
    }

    fn list(&self, dir: &Path) -> io::Result<Vec<DirEntry>> {
        let lower = match self.node(dir) {
            Node::Absent => return Err(ErrorKind::NotFound.into()),
            Node::File(_) => return Err(ErrorKind::NotADirectory.into()),
            Node::NewDir => Vec::new(),
            Node::Lower(lower) => self.lower.list(&lower)?,
        };

        let mut entries = BTreeMap::from_iter(lower.into_iter().map(|it| (it.name, it.is_dir)));
        for (path, _) in self.subtree(dir).iter().filter(|(path, _)| path.parent() == Some(dir)) {
            let Some(name) = path.file_name().and_then(|name| name.to_str()) else { continue };
            match if_exists(self.metadata(path))? {
                Some(found) => entries.insert(name.to_owned(), found.is_dir),
                None => entries.remove(name),
            };
        }
        Ok(entries.into_iter().map(|(name, is_dir)| DirEntry { name, is_dir }).collect())
    }

    fn metadata(&self, path: &Path) -> io::Result<Metadata> {
        match self.node(path) {
            Node::Absent => Err(ErrorKind::NotFound.into()),
            Node::Lower(lower) => self.lower.metadata(&lower),
            Node::NewDir => Ok(Metadata { len: 0, is_dir: true }),
            Node::File(content) => Ok(Metadata { len: content.lock().len, is_dir: false }),
        }
    }

    fn rename(&self, from: &Path, to: &Path) -> io::Result<()> {
        self.metadata(from)?;
        self.check_parent(to)?;
        if from != to && !self.list_if_exists(to)?.is_empty() {
            return Err(ErrorKind::DirectoryNotEmpty.into());
        }

        let node = self.node(from);
        let below = self.replace(from, Node::Absent);
        self.replace(to, node);
        self.nodes.lock().extend(below.into_iter().map(|(at, node)| (moved(&at, from, to), node)));
        Ok(())
    }

    fn hard_link(&self, from: &Path, to: &Path) -> io::Result<()> {
        let file = Node::File(self.content(from)?);
        self.check_parent(to)?;
        if self.try_exists(to)? {
            return Err(ErrorKind::AlreadyExists.into());
        }
        self.replace(from, file.clone());
        self.replace(to, file);
        Ok(())
    }

    fn remove_file(&self, path: &Path) -> io::Result<()> {
        self.content(path)?;
        self.replace(path, Node::Absent);
        Ok(())
    }

    fn remove_dir_all(&self, path: &Path) -> io::Result<()> {
        self.metadata(path)?;
        self.replace(path, Node::Absent);
        Ok(())
    }

    fn sync_dir(&self, dir: &Path) -> io::Result<()> {
        self.metadata(dir).map(drop)
    }

    fn sync_file_system(&self, dir: &Path) -> io::Result<()> {
        self.sync_dir(dir)
    }

    fn cache_id(&self, dir: &Path) -> Option<String> {
        self.lower.cache_id(dir)
    }
}

impl OverlayFile {
    /// Fills `buf` with the bytes at `offset`, and with zeros beyond the end.
    fn fill(&self, content: &Content, buf: &mut [u8], offset: u64) -> io::Result<()> {
        let unchanged = content.lower_len.saturating_sub(offset).min(buf.len() as u64) as usize;
        let read = self.read_lower(content, &mut buf[..unchanged], offset)?;
        buf[read..].fill(0);

        let end = offset + buf.len() as u64;
        for (page, address) in content.changed.range(offset - offset % PAGE_BYTES..end) {
            let (from, to) = (offset.max(*page), end.min(page + PAGE_BYTES));
            let part = &mut buf[(from - offset) as usize..(to - offset) as usize];
            self.pages.lock().read(part, address + (from - page))?;
        }
        Ok(())
    }

    fn read_lower(&self, content: &Content, buf: &mut [u8], offset: u64) -> io::Result<usize> {
        let Some(lower) = &self.lower else { return Ok(0) };
        match read_full_at(&**lower, buf, offset) {
            Err(error) if error.raw_os_error() == Some(Errno::EIO as i32) => {}
            read => return read,
        }

        buf.fill(0);
        for (at, sector) in (offset..).step_by(SECTOR_BYTES).zip(buf.chunks_mut(SECTOR_BYTES)) {
            if read_full_at(&**lower, sector, at).is_err() {
                self.unreadable.lock().extend(content.lower.clone());
            }
        }
        Ok(buf.len())
    }

    /// Writes bytes that lie within one page.
    fn write_part(&self, content: &mut Content, part: &[u8], offset: u64) -> io::Result<()> {
        let within = offset % PAGE_BYTES;
        if let Some(address) = content.changed.get(&(offset - within)) {
            return self.pages.lock().write(part, address + within);
        }

        let mut page = vec![0; PAGE_BYTES as usize];
        self.fill(content, &mut page, offset - within)?;
        let old = &mut page[within as usize..][..part.len()];
        // Replaying a journal mostly writes bytes that are already there.
        if old != part {
            old.copy_from_slice(part);
            content.changed.insert(offset - within, self.pages.lock().add(&page)?);
        }
        Ok(())
    }
}

impl DiskFile for OverlayFile {
    fn read_at(&self, buf: &mut [u8], offset: u64) -> io::Result<usize> {
        let content = self.content.lock();
        let len = content.len.saturating_sub(offset).min(buf.len() as u64) as usize;
        self.fill(&content, &mut buf[..len], offset)?;
        Ok(len)
    }

    fn write_at(&self, mut data: &[u8], mut offset: u64) -> io::Result<()> {
        i64::try_from(offset).map_err(|_| ErrorKind::FileTooLarge)?;
        let mut content = self.content.lock();
        while !data.is_empty() {
            let room = (PAGE_BYTES - offset % PAGE_BYTES) as usize;
            let (part, rest) = data.split_at(data.len().min(room));
            self.write_part(&mut content, part, offset)?;
            offset += part.len() as u64;
            content.len = content.len.max(offset);
            data = rest;
        }
        Ok(())
    }

    fn set_len(&self, len: u64) -> io::Result<()> {
        i64::try_from(len).map_err(|_| ErrorKind::FileTooLarge)?;
        let mut content = self.content.lock();
        content.len = len;
        content.lower_len = content.lower_len.min(len);
        content.changed.retain(|page, _| *page < len);
        self.write_part(&mut content, &vec![0; (PAGE_BYTES - len % PAGE_BYTES) as usize], len)
    }

    fn len(&self) -> io::Result<u64> {
        Ok(self.content.lock().len)
    }

    fn sync_data(&self) -> io::Result<()> {
        Ok(())
    }
}

impl Pages {
    /// Stores a page, and returns its address.
    fn add(&mut self, page: &[u8]) -> io::Result<u64> {
        let address = self.len;
        self.len += PAGE_BYTES;
        self.memory.resize(self.len.min(MEMORY_BYTES) as usize, 0);
        self.write(page, address)?;
        Ok(address)
    }

    fn write(&mut self, part: &[u8], address: u64) -> io::Result<()> {
        if let Some(offset) = address.checked_sub(MEMORY_BYTES) {
            return self.in_file(|file| file.write_at(part, offset));
        }
        self.memory[address as usize..][..part.len()].copy_from_slice(part);
        Ok(())
    }

    fn read(&mut self, part: &mut [u8], address: u64) -> io::Result<()> {
        if let Some(offset) = address.checked_sub(MEMORY_BYTES) {
            return self.in_file(|file| read_full_at(file, part, offset).map(drop));
        }
        part.copy_from_slice(&self.memory[address as usize..][..part.len()]);
        Ok(())
    }

    /// Runs `call` on the scratch file. The kind of an error is discarded, because a store would
    /// attribute it to the store's own files.
    fn in_file(&mut self, call: impl FnOnce(&dyn DiskFile) -> io::Result<()>) -> io::Result<()> {
        let failed = |error| io::Error::other(format!("the temporary file has failed: {error}"));
        let file = self.file.take().map_or_else(|| (self.scratch)(), Ok).map_err(failed)?;
        call(&**self.file.insert(file)).map_err(failed)
    }
}

impl fmt::Debug for Pages {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Pages").field("len", &self.len).finish_non_exhaustive()
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::{RealDisk, SimDisk, write_new};
    use jetstream_util::random::Random;

    fn overlay() -> Arc<OverlayDisk> {
        let scratch = || SimDisk::new(1).open(Path::new("/scratch"), OpenMode::Create);
        OverlayDisk::new(Arc::new(RealDisk), Arc::new(scratch))
    }

    /// The names and contents of everything in the directories of `root`.
    fn tree(disk: &dyn Disk, root: &Path) -> Vec<(DirEntry, Vec<u8>)> {
        let mut all = Vec::new();
        for dir in disk.list(root).unwrap() {
            let path = root.join(&dir.name);
            all.push((dir, Vec::new()));
            for file in disk.list(&path).unwrap() {
                let content = disk.read(&path.join(&file.name)).unwrap();
                all.push((file, content));
            }
        }
        all
    }

    fn change(disk: &dyn Disk, root: &Path, seed: u64) -> io::Result<()> {
        let mut random = Random::new(seed);
        let mut below = |end: u64| random.next() % end;
        let [dir, other_dir] = [0; 2].map(|_| root.join(below(3).to_string()));
        let [file, other] = [&dir, &other_dir].map(|dir| dir.join(below(2).to_string()));
        let offset = below(6) * PAGE_BYTES / 2 + below(2);
        match below(12) {
            0 | 1 => disk.create_dir_all(&dir),
            2 => disk.remove_dir_all(&dir),
            3 => disk.rename(&dir, &other_dir),
            4 => disk.rename(&file, &other),
            5 => disk.remove_file(&file),
            6 => write_new(disk, &file, b"new"),
            7 | 8 => disk.open(&file, OpenMode::ReadWrite)?.set_len(offset),
            _ => {
                let data = vec![below(3) as u8; below(2 * PAGE_BYTES) as usize];
                disk.open(&file, OpenMode::Create)?.write_at(&data, offset)
            }
        }
    }

    #[test]
    #[ignore = "long"]
    fn overlay_behaves_like_a_file_system_and_does_not_change_the_lower_disk() {
        for round in 0..20 {
            let [lower, model] = [0; 2].map(|_| tempfile::tempdir().unwrap());
            let (lower, model) = (lower.path(), model.path());
            for seed in round * 100..round * 100 + 50 {
                let _ = [lower, model].map(|root| change(&RealDisk, root, seed));
            }

            let (disk, before) = (overlay(), tree(&RealDisk, lower));
            for seed in round * 100 + 50..round * 100 + 100 {
                let expected = change(&RealDisk, model, seed).map_err(|error| error.kind());
                assert_eq!(change(&*disk, lower, seed).map_err(|it| it.kind()), expected, "{seed}");
                assert!(tree(&*disk, lower) == tree(&RealDisk, model), "{seed}");
            }
            assert!(tree(&RealDisk, lower) == before);
        }
    }

    #[test]
    fn open_reader_sees_later_writes_to_its_file() {
        let (lower, path) = (overlay(), Path::new("/file"));
        write_new(&*lower, path, b"one").unwrap();
        let disk = lower.layer();
        let reader = disk.open(path, OpenMode::Read).unwrap();
        disk.open(path, OpenMode::ReadWrite).unwrap().write_at(b"two", 3).unwrap();
        assert_eq!(reader.read_at(&mut [0; 9], 0).unwrap(), 6);
    }

    #[test]
    fn large_changes_spill_to_the_scratch_file() {
        let (disk, path) = (overlay(), Path::new("/large"));
        let data = b"1234567".repeat(MEMORY_BYTES as usize / 6);
        write_new(&*disk, path, &data).unwrap();
        assert!(disk.layer().read(path).unwrap() == data);
        assert_eq!(disk.pages.lock().memory.len() as u64, MEMORY_BYTES);
    }

    /// A file of ones whose second sector is lost.
    #[derive(Debug)]
    struct DamagedFile;

    impl DiskFile for DamagedFile {
        fn read_at(&self, buf: &mut [u8], offset: u64) -> io::Result<usize> {
            if (offset..offset + buf.len() as u64).contains(&(SECTOR_BYTES as u64)) {
                return Err(Errno::EIO.into());
            }
            buf.fill(1);
            Ok(buf.len())
        }

        fn write_at(&self, _: &[u8], _: u64) -> io::Result<()> {
            unreachable!()
        }

        fn set_len(&self, _: u64) -> io::Result<()> {
            unreachable!()
        }

        fn len(&self) -> io::Result<u64> {
            unreachable!()
        }

        fn sync_data(&self) -> io::Result<()> {
            unreachable!()
        }
    }

    #[test]
    fn a_lost_sector_reads_as_zeros_and_is_reported() {
        let (disk, len) = (overlay(), 3 * SECTOR_BYTES as u64);
        let content = Content { lower: Some("/f".into()), lower_len: len, len, changed: [].into() };
        let file = OverlayFile {
            content: Arc::new(Mutex::new(content)),
            lower: Some(Box::new(DamagedFile)),
            pages: disk.pages.clone(),
            unreadable: disk.unreadable.clone(),
        };
        let mut read = vec![9; 3 * SECTOR_BYTES];
        file.read_at(&mut read, 0).unwrap();
        assert!(read == [1, 0, 1].map(|byte| [byte; SECTOR_BYTES]).concat());
        assert_eq!(disk.take_unreadable(), [PathBuf::from("/f")].into());
    }
}
