//! Opening the stored streams of an account that comes while the server runs, without holding the shard.
//!
//! A store without an index is read from end to end, which takes seconds. So the driver asks each shard for an
//! [`AccountOpener`], runs it on a thread that holds no lock, and gives the result to
//! [`JetStream::apply_opened_account`]. It must change no account in between.

use super::control::Control;
use super::files::{Files, FoundStream, Opened};
use super::{AccountFacts, JetStream, Secrets, Settings, Shard, Spread, layout};
use crate::disk::{SharedDisk, remove_dir_if_exists};
use crate::time::Timestamp;
use std::path::PathBuf;
use std::sync::Arc;

/// Everything that opening one shard's streams of an account needs.
pub struct AccountOpener {
    claim: OpeningClaim,
    disk: SharedDisk,
    settings: Settings,
    secrets: Secrets,
    spread: Spread,
}

/// One shard's streams of an account, open but not yet running.
pub struct OpenedAccount {
    pub(super) dirs: StreamDirs,
    /// What each of the directories holds.
    pub(super) found: Vec<Result<FoundStream, String>>,
    pub(super) opened: Opened,
    pub(super) claim: OpeningClaim,
}

/// Keeps an account purge away from the directories until it is dropped.
pub(super) struct OpeningClaim {
    control: Arc<Control>,
    account: String,
    shard: Shard,
}

impl Drop for OpeningClaim {
    fn drop(&mut self) {
        self.control.end_opening(&self.account, self.shard.index);
    }
}

/// The directories of one shard's streams of an account.
#[derive(Default)]
pub(super) struct StreamDirs {
    pub paths: Vec<PathBuf>,
    pub warnings: Vec<String>,
}

impl Files<'_> {
    /// Lists a shard's streams of an account, and removes those whose deletion was cut short.
    pub fn stream_dirs(&self, account: &str, shard: Shard) -> StreamDirs {
        let dir = layout::streams(&self.settings.store_dir, account);
        let mut dirs = StreamDirs::default();
        for entry in self.disk.list(&dir).unwrap_or_default() {
            let deleted = entry.name.strip_prefix('.');
            if !entry.is_dir || !shard.holds(account, deleted.unwrap_or(&entry.name)) {
                continue;
            }
            let path = dir.join(&entry.name);
            if deleted.is_none() {
                dirs.paths.push(path);
            } else if let Err(error) = remove_dir_if_exists(self.disk.as_ref(), &path) {
                dirs.warnings.push(format!("Could not remove {}: {error}", path.display()));
            }
        }
        dirs
    }
}

impl AccountOpener {
    /// Opens the streams and their consumers. It waits for the disk.
    pub fn open(self, now: Timestamp) -> OpenedAccount {
        let AccountOpener { claim, disk, settings, secrets, spread } = self;
        let files = Files { disk: &disk, settings: &settings, secrets: &secrets, spread: &spread };
        claim.control.await_directory_removal();
        let dirs = files.stream_dirs(&claim.account, claim.shard);
        let (found, opened) = files.open_together(&claim.account, &dirs.paths, now);
        OpenedAccount { dirs, found, opened, claim }
    }
}

impl JetStream {
    /// What opens this shard's streams of an account, if these facts would make it bring them back. In a cluster
    /// the assignments decide that instead.
    pub fn account_opener(&self, facts: &AccountFacts) -> Option<AccountOpener> {
        let (name, limits) = (&facts.name, facts.limits.as_ref()?);
        let recovers =
            self.accounts.get(name).is_none_or(|known| !known.enabled && known.streams.is_empty());
        let opens = recovers
            && self.settings.clustered.is_none()
            && self.check_promise(name, limits).is_ok()
            && self.control.begin_opening(name, self.shard.index);
        opens.then(|| AccountOpener {
            claim: OpeningClaim {
                control: self.control.clone(),
                account: name.clone(),
                shard: self.shard,
            },
            disk: self.disk.clone(),
            settings: self.settings.clone(),
            secrets: self.secrets.clone(),
            spread: self.spread.clone(),
        })
    }
}
