//! Decides which objects this store directory may delete.
//!
//! A copy of a store directory has stubs for the original's objects. It reads them, but must never
//! delete them. Two rules hold that:
//!
//! * `.remote/owners.json` records the path and inode at which each id was made. A copy of the
//!   files differs in those, and makes an id of its own.
//! * A copy of a whole volume differs in nothing. So each run of the server keeps a marker
//!   `<id>/run-<random>` in the bucket, and removes that of the run before. If that run is still
//!   alive, it writes its marker again within [`CHECK_INTERVAL`]. A server deletes nothing for
//!   [`GRACE`] after it has removed a marker, and nothing while it sees another run's marker.
//!
//! An operator who has moved the directory creates the file `.remote/adopt`. The directory then
//! takes over all its ids, and removes the markers of other runs.

use crate::name::OwnerId;
use crate::objects::write_durably;
use crate::storage::{RemoteStorage, STATE_DIR};
use jetstream_disk::remove_file_if_exists;
use jetstream_util::time::Instant;
use serde::{Deserialize, Serialize};
use std::collections::BTreeSet;
use std::io;
use std::path::PathBuf;
use std::time::Duration;

/// How often a server looks for its markers.
pub(crate) const CHECK_INTERVAL: Duration = Duration::from_secs(20);
pub(crate) const GRACE: Duration = Duration::from_secs(60);
const RUN_PREFIX: &str = "run-";
const MARKER_TEXT: &[u8] = b"nats-server needs this object. Do not delete it.\n";

/// One id in `owners.json`.
#[derive(Clone, PartialEq, Debug, Serialize, Deserialize)]
struct Owner {
    id: OwnerId,
    /// The path and inode of the directory that has made or adopted the id.
    place: String,
    /// The bucket for which the id was made.
    location: String,
    /// Whether the id's marker was written. It is written once, so that its absence has a meaning.
    is_marked: bool,
    /// The runs of this directory whose markers may exist.
    runs: BTreeSet<u64>,
}

/// The ids of this store directory, as far as they were checked. Only one thread uses them.
#[derive(Default)]
pub(crate) struct Owners {
    run: Option<u64>,
    /// The ids that belong to this directory and are in this bucket.
    pub present: Vec<OwnerId>,
    /// Nothing is deleted before this time.
    pub deletes_from: Option<Instant>,
}

fn run_marker(run: u64) -> String {
    format!("{RUN_PREFIX}{run:016x}")
}

impl RemoteStorage {
    /// Fails unless the bucket is the one that has the objects of `owner`.
    pub(crate) fn check_bucket(&self, owner: OwnerId) -> io::Result<()> {
        if self.options.objects.contains(&owner.marker())? {
            return Ok(());
        }
        Err(io::Error::other(format!(
            "the object {} is missing, so the url may be wrong",
            owner.marker()
        )))
    }

    /// Brings `owners.json` and the markers up to date. Returns the id for new objects.
    pub(crate) fn check_owners(&self, owners: &mut Owners) -> io::Result<OwnerId> {
        let is_first = owners.run.is_none();
        let run = *owners.run.get_or_insert_with(|| self.random());
        let (place, location) = (self.place()?, &self.options.location);
        let adopts = self.options.disk.try_exists(&self.state_file("adopt"))?;
        let mut list = self.read_owners()?;
        let stored = list.clone();

        if adopts {
            list.iter_mut().for_each(|owner| owner.place.clone_from(&place));
        }
        let is_active = |owner: &Owner| owner.place == place && owner.location == *location;
        if !list.iter().any(is_active) {
            let (id, place, location) = (OwnerId(self.random()), place.clone(), location.clone());
            list.push(Owner { id, place, location, is_marked: false, runs: BTreeSet::new() });
        }
        if is_first && let Some(other) = list.iter().find(|owner| owner.place != place) {
            (self.options.warn)(&format!(
                "This store directory was copied or moved from {}, and deletes none of the objects \
                 that were written there. If the original is gone for good, create the file {:?}",
                other.place,
                self.state_file("adopt")
            ));
        }
        // A run is recorded before its marker exists, so that the next run removes the marker.
        for owner in list.iter_mut().filter(|owner| owner.place == place) {
            owner.runs.insert(run);
        }
        let stored = self.save_owners(&list, stored)?;

        let mut present = Vec::new();
        let active = list.iter().rfind(|it| is_active(it)).expect("one was added above").id;
        for owner in list.iter_mut().filter(|owner| owner.place == place) {
            if owner.id == active {
                self.mark_once(owner)?;
                self.check_bucket(owner.id)?;
            } else if !self.options.objects.contains(&owner.id.marker())? {
                continue;
            }
            if self.renew_run(owner, run, adopts)? {
                owners.deletes_from = Some(self.now().saturating_add(GRACE));
            }
            present.push(owner.id);
        }
        self.save_owners(&list, stored)?;
        if adopts {
            self.folders.lock().values_mut().for_each(|folder| folder.sweep_at = Instant::EARLIEST);
            remove_file_if_exists(self.options.disk.as_ref(), &self.state_file("adopt"))?;
        }
        owners.present = present;
        Ok(active)
    }

    /// Fails if another server runs on a copy of this directory, or has run on one.
    pub(crate) fn check_alone(&self, owners: &Owners) -> io::Result<()> {
        let own = owners.run.map(run_marker);
        for id in &owners.present {
            if let Some(other) =
                self.run_markers(*id)?.into_iter().find(|it| Some(it) != own.as_ref())
            {
                return Err(io::Error::other(format!(
                    "nothing is deleted, because {id}/{other} shows a server on a copy of this \
                     store directory; if that copy is gone for good, create {STATE_DIR}/adopt"
                )));
            }
        }
        Ok(())
    }

    fn mark_once(&self, owner: &mut Owner) -> io::Result<()> {
        if !owner.is_marked {
            self.options.objects.put(&owner.id.marker(), MARKER_TEXT)?;
            owner.is_marked = true;
        }
        Ok(())
    }

    /// Makes sure that the marker of `run` exists, and removes those of earlier runs, or of all
    /// other runs if the directory `adopts` the id. Returns whether there were such runs.
    fn renew_run(&self, owner: &mut Owner, run: u64, adopts: bool) -> io::Result<bool> {
        let (objects, own) = (&self.options.objects, run_marker(run));
        let path = |marker: &str| format!("{}/{marker}", owner.id);
        if !objects.contains(&path(&own))? {
            objects.put(&path(&own), MARKER_TEXT)?;
        }

        let mut others = BTreeSet::from_iter(owner.runs.iter().copied().map(run_marker));
        if adopts {
            others.extend(self.run_markers(owner.id)?);
        }
        others.remove(&own);
        others.iter().try_for_each(|marker| objects.delete(&path(marker)))?;
        owner.runs = BTreeSet::from([run]);
        Ok(!others.is_empty())
    }

    fn run_markers(&self, id: OwnerId) -> io::Result<Vec<String>> {
        let mut names = self.options.objects.list(&id.to_string())?;
        names.retain(|name| name.starts_with(RUN_PREFIX));
        Ok(names)
    }

    /// Describes this directory. The number of its device may change with each mount.
    fn place(&self) -> io::Result<String> {
        let dir = self.options.store_dir.join(STATE_DIR);
        self.options.disk.create_dir_all(&dir)?;
        let (_, inode) = self.options.disk.file_id(&dir)?.unwrap_or_default();
        Ok(format!("{} (inode {inode})", std::path::absolute(&self.options.store_dir)?.display()))
    }

    fn read_owners(&self) -> io::Result<Vec<Owner>> {
        let path = self.state_file("owners.json");
        let Some(file) = self.options.disk.read_if_exists(&path)? else { return Ok(Vec::new()) };
        serde_json::from_slice(&file).map_err(|error| {
            io::Error::other(format!("{STATE_DIR}/owners.json is damaged, remove it: {error}"))
        })
    }

    /// Writes `list`, unless it equals `stored`. Returns what the file has.
    fn save_owners(&self, list: &[Owner], stored: Vec<Owner>) -> io::Result<Vec<Owner>> {
        if list != stored {
            let file = serde_json::to_vec_pretty(list)?;
            write_durably(&self.options.disk, &self.state_file("owners.json"), &file)?;
        }
        Ok(list.to_vec())
    }

    fn state_file(&self, name: &str) -> PathBuf {
        self.options.store_dir.join(STATE_DIR).join(name)
    }
}
