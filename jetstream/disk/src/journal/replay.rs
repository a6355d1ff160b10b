//! Replaying the journal to restore the data that the files have lost in a crash.
//!
//! Replay may be interrupted and repeated.

use std::collections::{BTreeMap, HashMap};
use std::io;
use std::path::{Path, PathBuf};

use super::directory::Contents;
use super::failures::PathErrors;
use super::format::{ANCHOR_LEN, Kind, Record};
use crate::mounts::mount_points;
use crate::{
    Disk, OpenMode, is_exhausted, is_full, read_full_at, remove_file_if_exists, staging_path,
};

/// The result of a replay.
#[derive(Debug, Default, PartialEq, Eq)]
pub struct ReplayReport {
    /// The number of files and directories that lacked data from the journal.
    pub restored: usize,
    /// Records were unreadable or did not fit their files, so confirmed changes may be lost.
    pub is_damaged: bool,
    /// The journal was not replayed, because another server has used the directory since.
    pub was_stale: bool,
    /// The paths that could not be restored, with the reasons. These paths keep their records for
    /// the next startup, and cannot be used until then.
    pub unrestored: Vec<(PathBuf, String)>,
}

/// A record, merged with the appends that directly follow its data.
pub(super) struct Change {
    kind: Kind,
    offset: u64,
    data: Vec<u8>,
}

/// Replays the records, and syncs the affected file systems other than the file system of `root`.
pub(super) fn replay(
    disk: &dyn Disk,
    root: &Path,
    contents: &Contents,
) -> io::Result<ReplayReport> {
    let mut replay = Replay { disk, is_intact: contents.is_intact, has_mismatch: false };
    let mut restored = 0;
    let mut done = Vec::new();
    let mut errors = PathErrors::new();
    for (path, changes) in fold(&contents.records) {
        let path = root.join(path);
        if path.ancestors().any(|above| errors.contains_key(above)) {
            continue;
        }
        let apply = |any, change| replay.apply(&path, change).map(|is_changed| any | is_changed);
        match changes.iter().try_fold(false, apply) {
            Ok(is_restored) => {
                restored += usize::from(is_restored);
                done.push(path);
            }
            Err(error) => _ = errors.insert(path, error),
        }
    }

    // A shortage of resources affects all paths, so it fails the whole replay. So does any error if
    // the journal is corrupt, because a corrupt journal cannot be kept for only some paths.
    let is_damaged = !contents.is_intact || replay.has_mismatch;
    let fatal = errors.iter().find(|(_, it)| is_damaged || is_full(it) || is_exhausted(it));
    if let Some((path, error)) = fatal {
        return Err(io::Error::new(error.kind(), format!("restore {}: {error}", path.display())));
    }

    for mount in mount_points(disk, root, done.iter().filter_map(|path| path.parent()))? {
        disk.sync_file_system(mount)?;
    }
    let unrestored = errors.into_iter().map(|(path, error)| (path, error.to_string())).collect();
    Ok(ReplayReport { restored, is_damaged, was_stale: false, unrestored })
}

/// Rewrites the recorded bytes of a file, while the file's owner may be appending to it. Returns
/// the offset at which the recorded bytes end.
pub(super) fn rewrite(disk: &dyn Disk, path: &Path, changes: &[Change]) -> io::Result<u64> {
    let file = disk.open(path, OpenMode::ReadWrite)?;
    let mut end = 0;
    for change in changes {
        let bytes = change.split().1;
        file.write_at(bytes, change.offset)?;
        if matches!(change.kind, Kind::Put | Kind::Replace) {
            file.set_len(bytes.len() as u64)?;
        }
        end = change.offset.saturating_add(bytes.len() as u64).max(end);
    }
    Ok(end)
}

/// Removes the invalidated records, and the `Forget` and `ForgetOne` records that invalidate them.
pub(super) fn retain_in_force(records: &mut Vec<Record>) {
    let voids = |it: &mut Record| matches!(it.kind, Kind::Forget | Kind::ForgetOne);
    let voiding: Vec<Record> = records.extract_if(.., voids).collect();
    let mut forgotten: HashMap<(&Path, Kind), u64> = HashMap::new();
    for record in &voiding {
        let epoch = forgotten.entry((&record.path, record.kind)).or_default();
        *epoch = record.epoch.max(*epoch);
    }

    records.retain(|Record { path, epoch, .. }| {
        let above = path.ancestors().map(|above| (above, Kind::Forget));
        let mut keys = above.chain([(path.as_path(), Kind::ForgetOne)]);
        !keys.any(|key| forgotten.get(&key).is_some_and(|last| epoch <= last))
    });
}

/// Combines the records that are not void into a list of changes for each path. Directories come
/// before their entries.
pub(super) fn fold(records: &[Record]) -> BTreeMap<&Path, Vec<Change>> {
    let mut folded: BTreeMap<&Path, Vec<Change>> = BTreeMap::new();
    for Record { kind, offset, path, data, .. } in records {
        let changes = folded.entry(path).or_default();
        let mut kind = *kind;
        if kind != Kind::Append {
            let is_created = |change: &Change| matches!(change.kind, Kind::Create | Kind::Put);
            if kind == Kind::Replace && changes.iter().any(is_created) {
                kind = Kind::Put;
            }
            changes.clear();
        } else if let Some(last) = changes.last_mut()
            && last.kind == Kind::Append
            && *offset == last.offset.saturating_add(last.split().1.len() as u64)
        {
            last.data.extend(data.get(ANCHOR_LEN.min(*offset) as usize..).unwrap_or_default());
            continue;
        }
        changes.push(Change { kind, offset: *offset, data: data.to_vec() });
    }
    folded
}

impl Change {
    /// The anchor, and the bytes that belong at the offset.
    fn split(&self) -> (&[u8], &[u8]) {
        self.data.split_at(self.data.len().min(ANCHOR_LEN.min(self.offset) as usize))
    }
}

struct Replay<'a> {
    disk: &'a dyn Disk,
    /// Whether no frame is lost. A lost frame may have replaced or voided any other record.
    is_intact: bool,
    has_mismatch: bool,
}

impl Replay<'_> {
    /// Returns whether anything had to be changed.
    fn apply(&mut self, path: &Path, change: &Change) -> io::Result<bool> {
        let (disk, kind) = (self.disk, change.kind);
        let exists = disk.try_exists(path)?;
        // Only these kinds of record create their path, and only if the parent exists. In all other
        // cases, a missing path was removed after the record was written, and stays removed.
        let creates = matches!(kind, Kind::Dir | Kind::Create | Kind::Put)
            && disk.try_exists(path.parent().unwrap_or(path))?;
        if kind == Kind::Dir && creates && !exists {
            return disk.create_dir_all(path).map(|()| true);
        } else if kind == Kind::Dir || !(exists || creates) {
            return Ok(false);
        }

        let is_whole = matches!(kind, Kind::Put | Kind::Replace);
        if is_whole {
            // Remove any leftover staged copy first, because on a full disk the restored content
            // needs its space.
            remove_file_if_exists(disk, &staging_path(path))?;
        }

        let file = disk.open(path, OpenMode::Create)?;
        let (anchor, bytes) = change.split();
        let mut found = vec![0; change.data.len() + usize::from(is_whole)];
        let len = read_full_at(file.as_ref(), &mut found, change.offset - anchor.len() as u64)?;
        found.truncate(len);
        let Some((_, found)) = found.split_at_checked(anchor.len()).filter(|(found, _)| {
            // One flipped bit in the anchor does not mean that this is a different file.
            found.iter().zip(anchor).filter(|(found, recorded)| found != recorded).count() <= 1
        }) else {
            self.has_mismatch = true;
            return Ok(false);
        };

        let has_other_bytes = || {
            let mut recorded = bytes.iter().chain(std::iter::repeat(&0));
            found.iter().any(|byte| recorded.next() != Some(byte) && *byte != 0)
        };
        if found == bytes {
            // Write anyway: after a failed sync, the page cache may show bytes that it will never
            // write. A full copy-on-write file system refuses even this write, which must not
            // prevent startup.
            return match file.write_at(bytes, change.offset) {
                Err(error) if !is_full(&error) => Err(error),
                _ => Ok(!exists),
            };
        }

        if !self.is_intact && has_other_bytes() {
            return Ok(!exists);
        }
        file.write_at(bytes, change.offset)?;
        if kind != Kind::Append {
            file.set_len(bytes.len() as u64)?;
        }
        Ok(true)
    }
}
