//! The assets in the store directory, whether they run or not. A clustered server compares them
//! with its assignments.
//!
//! Invariant: the directory of a deletion that was cut short never counts as a stream.

use super::files::{expected_sum, name_of};
use super::paths::{self, StorePaths};
use crate::shard::{DirectoryError, Files, Host, Level, StreamKey};
use jetstream_api::config::ConsumerMeta;
use jetstream_disk::{DirEntry, Disk, FileName, SCRATCH_DIR, may_be_account};
use jetstream_disk::{remove_dir_if_exists, staging_path};
use serde::de::IgnoredAny;
use std::collections::{BTreeMap, BTreeSet};
use std::path::{Path, PathBuf};

/// The names of the stream directories in a store, by account. Listing thousands of directories is
/// slow, so the thread that requests a health check builds the list.
#[derive(Debug, Default)]
pub struct StoredStreams(BTreeMap<String, Vec<String>>);

impl StoredStreams {
    /// Lists the streams of one account, or of all accounts if the name is empty. This function
    /// blocks on the disk.
    pub fn list(disk: &dyn Disk, store: &Path, only: &str) -> StoredStreams {
        // Errors are ignored here, because the shards report the directories that they could not
        // list at startup.
        let entries = |dir: &Path| disk.list(dir).unwrap_or_default().into_iter();
        // The directory of an account may be a link.
        let accounts = entries(store).map(|entry| entry.name);
        let accounts = accounts.filter(|account| only.is_empty() || account == only);
        let with_streams = accounts.map(|account| {
            let dir = StorePaths::new(store).streams(&account);
            let streams = entries(&dir).filter(|entry| is_asset(entry, disk, &dir));
            (account, streams.map(|entry| entry.name).collect())
        });
        StoredStreams(with_streams.collect())
    }

    pub(crate) fn of(&self, account: &str) -> &[String] {
        self.0.get(account).map_or(&[], Vec::as_slice)
    }
}

impl Files {
    /// The directory of an account.
    pub fn account_dir(&self, account: &str) -> PathBuf {
        self.settings().paths().account(account)
    }

    /// The directory of a stream.
    pub fn stream_dir(&self, account: &str, stream: &str) -> PathBuf {
        self.settings().paths().stream(account, stream)
    }

    /// The directory of a consumer, whether it exists or not.
    pub fn consumer_dir(&self, account: &str, stream: &str, consumer: &str) -> PathBuf {
        self.settings().paths().consumers(account, stream).join(FileName::of(consumer))
    }

    /// Whether a file or directory exists.
    ///
    /// # Errors
    /// The disk cannot determine whether the path exists.
    pub fn exists(&self, path: &Path) -> Result<bool, DirectoryError> {
        self.disk().try_exists(path).map_err(|error| DirectoryError::unreadable(path, &error))
    }

    /// The entries of a directory; none if it does not exist.
    ///
    /// # Errors
    /// The directory cannot be listed.
    pub fn list(&self, dir: &Path) -> Result<Vec<DirEntry>, DirectoryError> {
        self.disk().list_if_exists(dir).map_err(|error| DirectoryError::unreadable(dir, &error))
    }

    /// The names of the streams or consumers in `dir`.
    pub(crate) fn subdirectories(&self, dir: &Path) -> Result<Vec<String>, DirectoryError> {
        let entries = self.list(dir)?.into_iter();
        let dirs = entries.filter(|entry| is_asset(entry, self.disk().as_ref(), dir));
        Ok(dirs.map(|entry| entry.name).collect())
    }

    /// The entries of the store that may be directories of accounts, or links to such directories.
    fn account_entries(&self) -> Result<Vec<DirEntry>, DirectoryError> {
        let mut entries = self.list(&self.settings().store_dir)?;
        entries.retain(|entry| may_be_account(&entry.name));
        Ok(entries)
    }

    /// Returns the accounts that may have a directory. A link counts only if it has the name of a
    /// `known` account, or of an account that an operator may have signed. Any other link may lead
    /// to a backup, or to the streams of another account.
    ///
    /// # Errors
    /// The store cannot be listed.
    pub fn stored_accounts(&self, known: &[String]) -> Result<Vec<String>, DirectoryError> {
        let mut entries = self.account_entries()?;
        entries.retain(|it| it.is_dir || is_account_key(&it.name) || known.contains(&it.name));
        let nested = known.iter().filter(|name| name.contains('/')).cloned();
        let names = entries.into_iter().map(|entry| entry.name).chain(nested).collect();
        without_aliases(self.disk().as_ref(), &self.settings().store_dir, names, known)
    }

    /// Returns the account whose directory has a cluster's meta log, if any.
    ///
    /// # Errors
    /// A directory cannot be read.
    pub fn account_with_meta_log(&self) -> Result<Option<String>, DirectoryError> {
        for account in self.account_entries()? {
            if self.exists(&self.settings().paths().meta_log(&account.name))? {
                return Ok(Some(account.name));
            }
        }
        Ok(None)
    }

    /// The accounts and names of the streams that have a directory. For `known` see
    /// [`Files::stored_accounts`].
    ///
    /// # Errors
    /// A directory cannot be listed.
    pub fn stored_stream_names(&self, known: &[String]) -> Result<Vec<StreamKey>, DirectoryError> {
        let mut all = Vec::new();
        for account in self.stored_accounts(known)? {
            let streams = self.subdirectories(&self.settings().paths().streams(&account))?;
            all.extend(streams.iter().map(|stream| StreamKey::new(&account, stream)));
        }
        Ok(all)
    }

    /// Whether a listed directory may be a link or a mount point. An interrupted creation never
    /// leaves a link or a mount point. If such a directory has no files, the reason may therefore
    /// be that its volume is not mounted.
    pub(super) fn may_be_elsewhere(&self, dir: &Path) -> bool {
        self.exists(dir) != Ok(true) || !matches!(self.disk().is_mount_point(dir), Ok(false))
    }

    /// Whether a stream's directory has only what a creation writes before the first message or
    /// consumer. Anything unknown counts as data.
    pub(crate) fn holds_no_data(&self, dir: &Path) -> Result<bool, DirectoryError> {
        let is_of_creation = |entry: &DirEntry| {
            let name = entry.name.trim_end_matches(".tmp");
            matches!(name, "meta.inf" | "meta.sum" | "meta.key" | "sources.db" | "_test_")
                || matches!(name, "msgs" | "obs" | "batches")
        };
        if !self.list(dir)?.iter().all(is_of_creation)
            || !self.list(&paths::consumers(dir))?.is_empty()
            || !self.list(&paths::batches(dir))?.is_empty()
        {
            return Ok(false);
        }

        let blocks = dir.join("msgs");
        for entry in self.list(&blocks)? {
            let path = blocks.join(&entry.name);
            let found = self
                .disk()
                .metadata(&path)
                .map_err(|error| DirectoryError::unreadable(&path, &error))?;
            let is_key = entry.name.trim_end_matches(".tmp").ends_with(".key");
            if found.is_dir || (found.len > 0 && !is_key) {
                return Ok(false);
            }
        }
        Ok(true)
    }

    /// Moves a consumer's directory to a place that no server reads, replacing an earlier directory
    /// of the same name. Returns the new path.
    pub(crate) fn set_consumer_aside(
        &self,
        account: &str,
        stream: &str,
        name: &str,
    ) -> std::io::Result<PathBuf> {
        let aside = paths::damaged_consumers(&self.stream_dir(account, stream));
        let to = aside.join(FileName::of(name));
        self.disk().create_dir_all(&aside)?;
        remove_dir_if_exists(self.disk().as_ref(), &to)?;
        self.disk().rename(&self.consumer_dir(account, stream, name), &to)?;
        self.disk().sync_dir(&aside)?;
        Ok(to)
    }

    /// Removes the leftovers of interrupted deletions: of purged accounts, and in a cluster also of
    /// streams. This waits for the disk, so call it only at startup.
    pub fn remove_hidden(&self, out: &mut dyn Host) {
        let store = &self.settings().store_dir;
        // Earlier versions hid the directories of purged accounts among the other account
        // directories.
        for place in [&store.join(SCRATCH_DIR), store] {
            for dir in self.hidden_in(place, out) {
                if label_of(&name_of(&dir)) == Some(paths::PURGED) {
                    self.remove_dir(&dir, out);
                }
            }
        }

        // A single server finds its hidden streams when it opens their account.
        if self.settings().clustered.is_none() {
            return;
        }
        let accounts = self.account_entries().inspect_err(|error| report_leftovers(error, out));
        for account in accounts.into_iter().flatten() {
            for dir in self.hidden_in(&self.settings().paths().streams(&account.name), out) {
                if let Err(warning) = self.remove_deleted_stream(&dir) {
                    out.log(Level::Warn, &warning);
                }
            }
        }
    }

    /// The hidden directories in `dir`. Logs the error if `dir` cannot be listed.
    fn hidden_in(&self, dir: &Path, out: &mut dyn Host) -> Vec<PathBuf> {
        let entries = self.list(dir).inspect_err(|error| report_leftovers(error, out));
        let hidden =
            entries.into_iter().flatten().filter(|it| it.is_dir && it.name.starts_with('.'));
        hidden.map(|entry| dir.join(entry.name)).collect()
    }

    /// Removes a hidden directory among the streams, if a deletion has left it. The error is a
    /// line for the log.
    pub(super) fn remove_deleted_stream(&self, dir: &Path) -> Result<(), String> {
        let failed = |error| format!("Could not remove {}: {error}", dir.display());
        if !self.is_deleted_stream(dir).map_err(failed)? {
            return Err(format!("Ignoring {}, which no deletion has left", dir.display()));
        }
        remove_dir_if_exists(self.disk().as_ref(), dir).map(drop).map_err(failed)
    }

    /// Whether a hidden directory holds the stream that it is named after, or only the remains of a
    /// stream.
    fn is_deleted_stream(&self, dir: &Path) -> std::io::Result<bool> {
        let name = name_of(dir);
        let Some(label) = label_of(&name) else { return Ok(false) };

        // The checksum depends on the stream's name, so a copy under another name does not match. A
        // power loss can undo the renames of the stream's last change of metadata, so the matching
        // version may be a staged file.
        let versions = |file| -> std::io::Result<Vec<Vec<u8>>> {
            let path = dir.join(file);
            let staged = self.disk().read_if_exists(&staging_path(&path))?;
            Ok(self.disk().read_if_exists(&path)?.into_iter().chain(staged).collect())
        };
        let entries = self.disk().list(dir)?;
        let sums = versions("meta.sum")?;
        let mut is_whole = false;
        for meta in versions("meta.inf")? {
            let expected = expected_sum(Path::new(label), &meta);
            if sums.iter().any(|sum| sum == expected.as_bytes()) {
                return Ok(true);
            }
            let is_cut_short =
                serde_json::from_slice::<IgnoredAny>(&meta).is_err_and(|it| it.is_eof());
            is_whole |= !is_cut_short && sums.iter().any(|sum| sum.len() == expected.len());
        }
        // A power loss can tear metadata that was never synced. An operator's copy of a stream, in
        // contrast, has complete files and a directory of messages.
        if is_whole && entries.iter().any(|it| it.is_dir) {
            return Ok(false);
        }
        Ok(entries.iter().all(|it| paths::is_entry_of_stream(&it.name)))
    }

    /// The stored configuration of a consumer; `None` if it has no directory.
    ///
    /// # Errors
    /// The consumer has a directory that cannot be used.
    pub fn stored_consumer(
        &self,
        account: &str,
        stream: &str,
        name: &str,
    ) -> Result<Option<ConsumerMeta>, DirectoryError> {
        let dir = self.consumer_dir(account, stream, name);
        if !self.exists(&dir)? {
            return Ok(None);
        }
        Ok(Some(self.find_consumer(account, stream, &dir)?.meta))
    }

    /// Deletes the files of a consumer that does not run.
    pub fn remove_stored_consumer(
        &self,
        account: &str,
        stream: &str,
        name: &str,
        out: &mut dyn Host,
    ) {
        self.remove_dir(&self.consumer_dir(account, stream, name), out);
    }

    /// Removes a directory if it exists, and logs a failure.
    pub(crate) fn remove_dir(&self, dir: &Path, out: &mut dyn Host) {
        if let Err(error) = remove_dir_if_exists(self.disk().as_ref(), dir) {
            out.log(Level::Warn, &format!("Could not remove {}: {error}", dir.display()));
        }
    }

    /// Removes an account's empty directories. This needs no sync: if they reappear after a power
    /// loss, they are empty, and the account's next stream syncs the new directories.
    pub(crate) fn remove_empty_dirs(&self, account: &str, out: &mut dyn Host) {
        let streams = self.settings().paths().streams(account);
        let is_empty = |dir: &Path| self.disk().list(dir).is_ok_and(|entries| entries.is_empty());
        let own = self.settings().paths().account(account);
        for dir in [streams, own] {
            // A mount point, or a link to another disk, belongs to the operator.
            if !is_empty(&dir) || !matches!(self.disk().is_mount_point(&dir), Ok(false)) {
                return;
            }
            if let Err(error) = self.disk().remove_dir_all(&dir) {
                let text = format!("Could not remove directory {}: {error}", dir.display());
                return out.log(Level::Warn, &text);
            }
        }
    }
}

/// Whether an entry of `dir` is a stream or a consumer. Deletions that were cut short are hidden.
fn is_asset(entry: &DirEntry, disk: &dyn Disk, dir: &Path) -> bool {
    !entry.name.starts_with('.') && entry.may_hold_asset(disk, dir)
}

/// Removes from `names` the aliases, which are not account names themselves but lead to an
/// account's directory. An example is the target of an account's symbolic link. Under such a name,
/// the account's streams would count as orphans.
fn without_aliases(
    disk: &dyn Disk,
    store: &Path,
    names: Vec<String>,
    known: &[String],
) -> Result<Vec<String>, DirectoryError> {
    let known: BTreeSet<&str> = known.iter().map(String::as_str).collect();
    let is_account = |name: &str| is_account_key(name) || known.contains(name);
    if names.iter().all(|name| is_account(name)) {
        return Ok(names);
    }

    let id_of = |name: &str| {
        let dir = StorePaths::new(store).account(name);
        disk.file_id(&dir).map_err(|error| DirectoryError::unreadable(&dir, &error))
    };
    let mut owned: BTreeSet<(u64, u64)> = BTreeSet::new();
    for name in names.iter().filter(|name| is_account(name)) {
        owned.extend(id_of(name)?);
    }
    let mut kept = Vec::new();
    for name in names {
        if is_account(&name) || id_of(&name)?.is_none_or(|id| !owned.contains(&id)) {
            kept.push(name);
        }
    }
    Ok(kept)
}

/// Whether a name has the form of an account's public key.
fn is_account_key(name: &str) -> bool {
    let is_base32 = |byte: u8| matches!(byte, b'A'..=b'Z' | b'2'..=b'7');
    name.len() == 56 && name.starts_with('A') && name.bytes().all(is_base32)
}

/// Returns the label in a name that [`hide_dir`](jetstream_disk::hide_dir) may have generated.
fn label_of(hidden: &str) -> Option<&str> {
    let name = hidden.strip_prefix('.')?;
    let Some((label, number)) = name.split_once('.') else { return Some(name) };
    // `hide_dir` appends a small number if the name is taken by an earlier deletion. A number that
    // does not fit into 16 bits is more likely a date that an operator has appended.
    number.parse::<u16>().is_ok().then_some(label)
}

fn report_leftovers(error: &DirectoryError, out: &mut dyn Host) {
    out.log(Level::Warn, &format!("The remains of deletions stay until the next start: {error}"));
}

#[cfg(test)]
mod tests {
    use crate::shard::tests::test_server::TestServer;
    use crate::shard::tests::*;
    use jetstream_disk::Disk as _;
    use serde_json::json;
    use std::path::Path;

    #[test]
    fn leftovers_of_an_interrupted_purge_are_removed_at_startup() {
        let disk = Arc::new(SimDisk::new(1));
        let store = settings().store_dir;
        for dir in [".purged/streams/s", ".purged.1", ".snapshot"] {
            disk.create_dir_all(&store.join(dir)).expect("room");
        }
        let mut bench = Bench::on(disk.clone());
        bench.engine.files().remove_hidden(&mut bench.world);
        let left: Vec<String> =
            disk.list(&store).expect("there").into_iter().map(|e| e.name).collect();
        assert_eq!(left, [".snapshot"]);

        disk.deny(&store);
        bench.engine.files().remove_hidden(&mut bench.world);
        assert!(bench.world.log.iter().any(|line| line.contains("remains of deletions stay")));
    }

    #[test]
    fn hidden_directory_is_removed_only_if_left_by_an_interrupted_deletion() {
        let (mut server, streams) = (TestServer::new(), Path::new("/js/$G/streams"));
        let renames = [("A", ".A"), ("B", ".B.1"), ("C", ".C.bak"), ("D", ".saved")];
        for (name, _) in renames {
            server.stream(json!({ "name": name }));
        }
        server.down_while(|disk| {
            for (from, to) in renames {
                disk.rename(&streams.join(from), &streams.join(to)).expect("a stream");
            }
            for dir in [".E/msgs", ".snapshot/daily"] {
                disk.create_dir_all(&streams.join(dir)).expect("room");
            }
        });
        let left = server.disk().list(streams).expect("there").into_iter().map(|it| it.name);
        assert_eq!(Vec::from_iter(left), [".C.bak", ".saved", ".snapshot"]);
        assert_eq!(server.engine.check_health("", "", ""), Ok(()));
    }

    /// Seed 7000488 of the swarm: a stream was deleted just after a change of its metadata, and a
    /// power loss undid the rename of `meta.sum`. Startup mistook the mismatch for an operator's
    /// copy.
    #[test]
    fn stream_deletion_is_completed_at_startup_despite_a_half_written_meta_update() {
        let (mut server, streams) = (TestServer::new(), Path::new("/js/$G/streams"));
        let cases = [("A", ".A", "meta.sum"), ("B", ".B", "meta.inf"), ("C", ".saved", "meta.sum")];
        let mut former = Vec::new();
        for (name, _, file) in cases {
            server.stream(json!({ "name": name }));
            former.push(server.disk().read(&streams.join(name).join(file)).expect("a file"));
            let config = json!({ "name": name, "max_msgs": 5 }).to_string();
            assert!(server.api(&format!("STREAM.UPDATE.{name}"), &config)["error"].is_null());
        }
        server.down_while(|disk| {
            for ((name, hidden, file), former) in cases.iter().zip(&former) {
                let path = streams.join(name).join(file);
                disk.rename(&path, &jetstream_disk::staging_path(&path)).expect("a file");
                jetstream_disk::write_new(disk, &path, former).expect("room");
                disk.rename(&streams.join(name), &streams.join(hidden)).expect("a stream");
            }
        });
        let left = server.disk().list(streams).expect("there").into_iter().map(|it| it.name);
        assert_eq!(Vec::from_iter(left), [".saved"]);
    }

    #[test]
    fn target_of_an_account_link_is_not_listed_as_an_account() {
        let store = tempfile::tempdir().expect("a directory");
        for dir in ["former", "volume"] {
            jetstream_disk::RealDisk.create_dir_all(&store.path().join(dir)).expect("room");
        }
        std::os::unix::fs::symlink("volume", store.path().join("A")).expect("linked");

        let names = ["A", "former", "volume"].map(str::to_owned).to_vec();
        let known = ["A".to_owned()];
        let kept = super::without_aliases(&jetstream_disk::RealDisk, store.path(), names, &known);
        assert_eq!(kept.expect("readable"), ["A", "former"]);
    }

    #[test]
    fn staging_directory_of_restores_is_not_listed_as_a_stream() {
        let mut server = TestServer::new();
        server.stream(json!({"name": "TEST"}));
        assert_eq!(server.engine.check_health("", "", ""), Ok(()));
        let staging = Path::new("/js/.snap-staging/abc");
        server.disk().create_dir_all(staging).expect("a directory");
        assert_eq!(server.engine.check_health("", "", ""), Ok(()));
        server.restart();
        assert_eq!(server.engine.check_health("", "", ""), Ok(()));
        assert_eq!(server.api("STREAM.NAMES", "")["total"], 1);
    }

    #[test]
    fn stream_search_handles_nested_account_names_and_follows_only_account_links() {
        let disk = Arc::new(SimDisk::new(1));
        let bench = Bench::on(disk.clone());
        let files = bench.engine.files();
        let key = "A".repeat(56);
        for account in [key.as_str(), "backup", "linked", "team/a"] {
            disk.create_dir_all(&files.stream_dir(account, "S")).expect("room");
            disk.mount(files.account_dir(account), true);
        }

        let known = ["linked", "team/a"].map(str::to_owned);
        let streams = files.stored_stream_names(&known).expect("readable");
        let accounts = Vec::from_iter(streams.into_iter().map(|it| it.account));
        assert_eq!(accounts, [key.as_str(), "linked", "team/a"]);
    }

    /// Regression test: a linked stream or consumer was skipped, and the server reported itself as
    /// healthy.
    #[test]
    fn any_directory_of_a_stream_may_be_a_link() {
        for linked in Path::new("/js/$G/streams/S/obs/c").ancestors().take(5) {
            let mut server = TestServer::new();
            server.stream(json!({"name": "S"}));
            server.consumer("S", json!({"durable_name": "c", "ack_policy": "explicit"}));
            server.publish_many("S", 3);
            server.down_while(|disk| disk.mount(linked, true));

            assert_eq!(server.consumer_info("S", "c")["num_pending"], 3, "{linked:?}");
            assert_eq!(server.engine.check_health("", "", ""), Ok(()));
            let stored = server.engine.files().stored_stream_names(&["$G".to_owned()]);
            assert_eq!(stored.expect("readable").len(), 1, "{linked:?}");
        }
    }

    #[test]
    fn link_to_an_empty_directory_is_not_treated_as_an_interrupted_creation() {
        for linked in ["/js/$G/streams/T", "/js/$G/streams/S/obs/c"].map(Path::new) {
            let mut server = TestServer::new();
            server.stream(json!({"name": "S"}));
            server.down_while(|disk| {
                disk.create_dir_all(linked).expect("room");
                disk.mount(linked, true);
            });
            assert!(server.engine.check_health("", "", "").is_err(), "{linked:?}");
            assert_eq!(server.engine.files().exists(linked), Ok(true));
        }
    }
}
