//! Restoring from the journal what a crash has taken from the files.
//!
//! Replay writes only where a file differs from its records, so after a kill it changes next to
//! nothing. It may be interrupted and repeated.

use std::collections::{BTreeMap, HashMap};
use std::io;
use std::path::{Path, PathBuf};

use super::format::{ANCHOR_LEN, Kind, Record, read_segment};
use crate::disk::{Disk, OpenMode, read_full_at, remove_file_if_exists, staging_path};

/// What a replay has found.
#[derive(Debug, Default, PartialEq, Eq)]
pub struct Replayed {
    /// How many files and directories lacked what the journal had.
    pub restored: usize,
    /// Records were unreadable or did not fit their files, so confirmed changes may be lost.
    pub is_damaged: bool,
    /// The journal was not replayed, because a Go server has used the directory since.
    pub was_stale: bool,
}

/// A record, with the appends that continue it.
struct Change {
    kind: Kind,
    offset: u64,
    data: Vec<u8>,
}

/// Replays the segments, which are given by number and path, the oldest first. Syncs nothing.
pub(super) fn replay(
    disk: &dyn Disk,
    root: &Path,
    segments: &[(u64, PathBuf)],
) -> io::Result<Replayed> {
    let (mut records, mut is_intact) = (Vec::new(), true);
    for (number, path) in segments {
        is_intact &= read_segment(&disk.read(path)?.into(), *number, &mut records)?;
    }
    let mut replay = Replay { disk, is_intact, has_mismatch: false };
    let mut restored = 0;
    for (path, changes) in fold(&records) {
        let path = root.join(path);
        let in_context = |error: io::Error| {
            io::Error::new(error.kind(), format!("restore {}: {error}", path.display()))
        };
        let mut is_restored = false;
        for change in changes {
            is_restored |= replay.apply(&path, &change).map_err(in_context)?;
        }
        restored += usize::from(is_restored);
    }
    Ok(Replayed { restored, is_damaged: !is_intact || replay.has_mismatch, was_stale: false })
}

/// What is in force for each path. Directories come before their entries.
fn fold(records: &[Record]) -> BTreeMap<&Path, Vec<Change>> {
    let mut forgotten: HashMap<(&Path, Kind), u64> = HashMap::new();
    for record in records.iter().filter(|it| matches!(it.kind, Kind::Forget | Kind::ForgetOne)) {
        let epoch = forgotten.entry((&record.path, record.kind)).or_default();
        *epoch = record.epoch.max(*epoch);
    }
    let mut folded: BTreeMap<&Path, Vec<Change>> = BTreeMap::new();
    for Record { kind, epoch, offset, path, data } in records {
        let above = path.ancestors().map(|above| (above, Kind::Forget));
        let mut voiding = above.chain([(path.as_path(), Kind::ForgetOne)]);
        if voiding.any(|key| forgotten.get(&key).is_some_and(|last| epoch <= last)) {
            continue;
        }
        let (changes, mut kind) = (folded.entry(path).or_default(), *kind);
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

/// Unlike [`Disk::exists`], it does not take an error for a removal: that would drop the path's
/// records.
fn is_there(disk: &dyn Disk, path: &Path) -> io::Result<bool> {
    disk.metadata(path)
        .map(|_| true)
        .or_else(|error| if super::is_gone(&error) { Ok(false) } else { Err(error) })
}

struct Replay<'a> {
    disk: &'a dyn Disk,
    /// No frame is lost. A lost one may have replaced or voided any other record.
    is_intact: bool,
    has_mismatch: bool,
}

impl Replay<'_> {
    /// Returns whether anything had to be changed.
    fn apply(&mut self, path: &Path, change: &Change) -> io::Result<bool> {
        let (disk, kind) = (self.disk, change.kind);
        let exists = is_there(disk, path)?;
        // What is missing otherwise was removed after the record was written.
        let creates = matches!(kind, Kind::Dir | Kind::Create | Kind::Put)
            && is_there(disk, path.parent().unwrap_or(path))?;
        if kind == Kind::Dir && creates && !exists {
            return disk.create_dir_all(path).map(|()| true);
        } else if kind == Kind::Dir || !(exists || creates) {
            return Ok(false);
        }
        let is_whole = matches!(kind, Kind::Put | Kind::Replace);
        if is_whole {
            // On a full disk, its room is what the content needs.
            remove_file_if_exists(disk, &staging_path(path))?;
        }
        let file = disk.open(path, OpenMode::Create)?;
        let (anchor, bytes) = change.split();
        let mut found = vec![0; change.data.len() + usize::from(is_whole)];
        let len = read_full_at(file.as_ref(), &mut found, change.offset - anchor.len() as u64)?;
        found.truncate(len);
        let Some((_, found)) = found.split_at_checked(anchor.len()).filter(|(found, _)| {
            // One flipped bit does not make it another file.
            found.iter().zip(anchor).filter(|(found, recorded)| found != recorded).count() <= 1
        }) else {
            self.has_mismatch = true;
            return Ok(false);
        };
        let has_other_bytes = || {
            let mut recorded = bytes.iter().chain(std::iter::repeat(&0));
            found.iter().any(|byte| recorded.next() != Some(byte) && *byte != 0)
        };
        if found == bytes || (!self.is_intact && has_other_bytes()) {
            return Ok(!exists);
        }
        file.write_at(bytes, change.offset)?;
        if kind != Kind::Append {
            file.set_len(bytes.len() as u64)?;
        }
        Ok(true)
    }
}
