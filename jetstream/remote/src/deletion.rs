//! Deleting the objects that no stub names.
//!
//! | Objects | How they are found |
//! |---|---|
//! | of a block that was dropped or recalled | the store releases them |
//! | that a crash or a failed upload has left | a *sweep* lists an open folder, after it was opened and then daily |
//! | of a deleted stream | the stream's `remote.db` is in `.remote/deleted` |
//!
//! The absence of a stream never deletes anything: its volume may only be unmounted.

use crate::name::{FolderId, ObjectName};
use crate::objects::write_durably;
use crate::owners::Owners;
use crate::record::FolderRecord;
use crate::storage::{RemoteStorage, STATE_DIR};
use jetstream_disk::{SharedDisk, if_exists, remove_file_if_exists};
use std::collections::BTreeSet;
use std::io;
use std::path::{Path, PathBuf};
use std::time::Duration;

const SWEEP_INTERVAL: Duration = Duration::from_secs(24 * 3600);
/// A round of deletions ends after this time, so that the markers are checked in time.
const MAX_ROUND: Duration = Duration::from_secs(5);

fn deleted_dir(store_dir: &Path) -> PathBuf {
    store_dir.join(STATE_DIR).join("deleted")
}

/// Durably records that the objects of a stream are to be deleted once its directory no longer has
/// `record`.
///
/// # Errors
/// The record cannot be written.
pub fn record_deletion(
    disk: &SharedDisk,
    store_dir: &Path,
    record: &FolderRecord,
) -> io::Result<()> {
    write_durably(disk, &deleted_dir(store_dir).join(record.folder.to_string()), &record.encode()?)
}

/// Durably undoes [`record_deletion`] for a stream that has kept its folder after all.
///
/// # Errors
/// The record cannot be removed.
pub fn cancel_deletion(disk: &SharedDisk, store_dir: &Path, folder: FolderId) -> io::Result<()> {
    let dir = deleted_dir(store_dir);
    if remove_file_if_exists(disk.as_ref(), &dir.join(folder.to_string()))? {
        disk.sync_dir(&dir)?;
    }
    Ok(())
}

/// One round of deletions.
struct Round<'a> {
    storage: &'a RemoteStorage,
    owners: &'a Owners,
    ends: jetstream_util::time::Instant,
    is_alone: bool,
}

impl RemoteStorage {
    /// Deletes objects for a limited time. Returns whether it has finished.
    pub(crate) fn delete_unneeded(&self, owners: &Owners) -> io::Result<bool> {
        let ends = self.now().saturating_add(MAX_ROUND);
        let mut round = Round { storage: self, owners, ends, is_alone: false };
        let ids = Vec::from_iter(self.folders.lock().keys().copied());

        // One folder's failure must not keep the objects of the others.
        let mut outcome = round.delete_streams();
        for id in ids {
            if round.is_over() {
                break;
            }
            let done = round.delete_released(id).and_then(|()| round.sweep(id));
            outcome = outcome.and(done);
        }
        outcome.map(|()| !round.is_over())
    }
}

impl Round<'_> {
    fn is_over(&self) -> bool {
        self.storage.now() >= self.ends
    }

    /// Deletes an object of `folder`, unless it belongs to the original of a copied directory.
    fn delete(&mut self, folder: FolderId, name: ObjectName) -> io::Result<()> {
        self.storage.with_cache(|cache, _| cache.forget(name));
        if name.folder != folder || !self.owners.present.contains(&name.owner) {
            return Ok(());
        }
        if !self.is_alone {
            self.storage.check_alone(self.owners)?;
            self.is_alone = true;
        }
        self.storage.options.objects.delete(&name.to_string())?;
        self.storage.count(|stats| stats.deletions += 1);
        Ok(())
    }

    fn list(&self, folder: FolderId) -> io::Result<BTreeSet<ObjectName>> {
        let mut names = BTreeSet::new();
        for &owner in &self.owners.present {
            let entries = self.storage.options.objects.list(&owner.folder(folder))?;
            // A directory that is absent, or not mounted, lists as empty.
            self.storage.check_bucket(owner)?;
            names.extend(entries.iter().filter_map(|it| ObjectName::listed(owner, folder, it)));
        }
        Ok(names)
    }

    fn delete_released(&mut self, id: FolderId) -> io::Result<()> {
        let storage = self.storage;
        let next = || {
            let first = |state: &mut crate::folder::FolderState| {
                state.released.keys().next().copied().filter(|_| state.pins == 0)
            };
            storage.with_folder(id, first).flatten()
        };
        while !self.is_over()
            && let Some(name) = next()
        {
            self.delete(id, name)?;
            storage
                .with_folder(id, |state| state.bytes -= state.released.remove(&name).unwrap_or(0));
        }
        Ok(())
    }

    /// Compares the listing of an open folder with its stubs, if that is due.
    fn sweep(&mut self, id: FolderId) -> io::Result<()> {
        let now = self.storage.now();
        let begun = self.storage.with_folder(id, |state| {
            let opened_by = state.opened_by.filter(|_| state.sweep_at <= now && state.pins == 0)?;
            state.sweep_at = now.saturating_add(SWEEP_INTERVAL);
            Some((opened_by, Vec::from_iter(state.kept.keys().copied())))
        });
        let Some((opened_by, expected)) = begun.flatten() else { return Ok(()) };

        let listed = self.list(id).inspect_err(|_| {
            self.storage.with_folder(id, |state| state.sweep_at = now);
        })?;
        let is_listable =
            |it: &ObjectName| it.folder == id && self.owners.present.contains(&it.owner);
        self.storage.with_folder(id, |state| {
            if state.opened_by != Some(opened_by) {
                return;
            }
            let missing = expected.into_iter().filter(|it| is_listable(it) && !listed.contains(it));
            state.missing.extend(missing.filter(|it| state.kept.contains_key(it)));
            for name in listed {
                if !state.kept.contains_key(&name) && !state.uploading.contains_key(&name) {
                    state.released.entry(name).or_insert(0);
                }
            }
        });
        self.delete_released(id)
    }

    fn delete_streams(&mut self) -> io::Result<()> {
        let options = &self.storage.options;
        let dir = deleted_dir(&options.store_dir);
        let mut outcome = Ok(());
        for entry in options.disk.list_if_exists(&dir)? {
            let path = dir.join(&entry.name);
            // A staged file is about to be renamed, or belongs to a removal that will be repeated.
            if !entry.name.ends_with(".tmp") && !self.is_over() {
                let done = self.delete_stream(&path);
                outcome = outcome.and(done);
            }
        }
        outcome
    }

    fn delete_stream(&mut self, path: &Path) -> io::Result<()> {
        let (storage, options) = (self.storage, &self.storage.options);
        let FolderRecord { folder, home, .. } = FolderRecord::decode(&options.disk.read(path)?)
            .map_err(|error| io::Error::other(format!("{}: {error}", path.display())))?;
        let home = options.store_dir.join(home);
        let is_busy = storage.with_folder(folder, |state| {
            state.opened_by.is_some() || state.pins > 0 || !state.uploading.is_empty()
        });
        let at_home = FolderRecord::read(options.disk.as_ref(), &home)?;
        if is_busy == Some(true) || at_home.is_some_and(|record| record.folder == folder) {
            return Ok(());
        }
        // A power loss must not bring the stream back.
        for dir in home.ancestors().take(2) {
            if_exists(options.disk.sync_dir(dir))?;
        }

        for name in self.list(folder)? {
            if self.is_over() {
                return Ok(());
            }
            self.delete(folder, name)?;
        }
        for owner in &self.owners.present {
            options.objects.remove_folder(&owner.folder(folder))?;
        }
        storage.folders.lock().remove(&folder);
        remove_file_if_exists(options.disk.as_ref(), path).map(drop)
    }
}
