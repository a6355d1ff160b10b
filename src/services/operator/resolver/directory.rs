//! Account claims in a directory: one file `<account>.jwt` for each.
//!
//! The directory is indexed when it is opened; files added later are indexed on first use. A file
//! is written under a temporary name and renamed, so a crash leaves the old or the new version. An
//! update or deletion is durable before it is acknowledged.
//!
//! Claims are untrusted input. They are stored only under a valid account public key, because any
//! other name could be a path. They are also stored only if a trusted operator issued them, because
//! untrusted claims would replace valid claims and lock the account's users out after the next
//! start.

use super::ResolverError;
use crate::operator::claims::jetstream_limits;
use jetstream_disk::{Durability, RealDisk, SharedDisk};
use nats_base::config::options::operator::{DeleteMode, DirectoryResolver};
use nats_base::jwt::{Base, decode_account, decode_generic};
use nats_base::nkey::{self, KeyType};
use nats_base::process::errno::error_text;
use nats_base::{credentials, files};
use parser::compat::quote::quote;
use sha2::{Digest, Sha256};
use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

/// The maximum interval between two checks for expired claims, in seconds.
const LONGEST_CHECK: i64 = 60;
/// The expiry time of an entry that never expires.
const NEVER: i64 = i64::MAX;
/// The error for claims whose subject is not an account key.
const NO_ACCOUNT: &str = "subject is not a public account key";
/// The error for claims that no trusted operator issued.
const NOT_TRUSTED: &str = "account validation failed";

struct StoredJwt {
    hash: [u8; 32],
    /// When the entry is removed, in seconds since the epoch.
    until: i64,
    /// When the claims expire, in seconds since the epoch; 0 for never.
    expires: i64,
    /// The value of the directory's use counter at the last use, for LRU eviction.
    used: u64,
}

/// A resolver's directory of account claims, with its index.
pub struct Directory {
    disk: SharedDisk,
    path: PathBuf,
    /// The trusted operator keys.
    trusted: BTreeSet<String>,
    limit: usize,
    /// Whether the directory is a cache, which evicts the least recently used entry when full. With
    /// `ttl`, it also drops entries unused for that many seconds.
    evicts: bool,
    ttl: Option<i64>,
    delete: DeleteMode,
    /// The interval between synchronisations; `None` for a cache.
    pub interval: Option<Duration>,
    /// How long to wait for other servers.
    pub fetch_timeout: Duration,
    entries: BTreeMap<String, StoredJwt>,
    uses: u64,
    /// The files that the last scan has passed over.
    ignored: Vec<IgnoredFile>,
}

/// A file `*.jwt` whose claims cannot be used.
#[derive(Debug, thiserror::Error)]
#[error("Ignoring the account file {path:?}: {cause}")]
pub(crate) struct IgnoredFile {
    path: PathBuf,
    cause: String,
}

impl Directory {
    /// Opens the directory, creating it if necessary. It accepts only claims issued by the
    /// `trusted` keys.
    ///
    /// # Errors
    /// The directory cannot be created or listed.
    pub fn open(
        o: &DirectoryResolver,
        cache: bool,
        trusted: BTreeSet<String>,
        now: i64,
    ) -> Result<Directory, ResolverError> {
        Directory::open_on(Arc::new(RealDisk), o, cache, trusted, now)
    }

    fn open_on(
        disk: SharedDisk,
        o: &DirectoryResolver,
        cache: bool,
        trusted: BTreeSet<String>,
        now: i64,
    ) -> Result<Directory, ResolverError> {
        let path = std::path::absolute(&o.directory).map_err(ResolverError::Path)?;
        disk.create_dir_all(&path)
            .map_err(|error| ResolverError::CreateDirectory(path.clone(), error))?;

        let ttl = o.ttl.map(|ttl| i64::try_from(ttl.as_secs()).unwrap_or(NEVER).max(1));
        let mut directory = Directory {
            disk,
            path,
            trusted,
            limit: usize::try_from(o.limit).unwrap_or(usize::MAX),
            evicts: cache,
            ttl: if cache { ttl } else { None },
            delete: if cache { DeleteMode::Hard } else { o.delete },
            interval: (!cache).then_some(o.interval),
            fetch_timeout: o.fetch_timeout,
            entries: BTreeMap::new(),
            uses: 0,
            ignored: Vec::new(),
        };
        directory.reread(now)?;
        Ok(directory)
    }

    /// The absolute path of the directory.
    #[must_use]
    pub fn path(&self) -> &Path {
        &self.path
    }

    /// Whether accounts may be deleted.
    #[must_use]
    pub(crate) fn allows_delete(&self) -> bool {
        self.delete != DeleteMode::None
    }

    /// The path of an account's file; `None` if the name is not an account public key.
    fn file(&self, account: &str) -> Option<PathBuf> {
        let is_account = nkey::is_public(KeyType::Account, account);
        is_account.then(|| self.path.join(format!("{account}.jwt")))
    }

    fn read(&self, account: &str) -> Option<String> {
        self.read_token(&self.file(account)?).ok()
    }

    fn read_token(&self, file: &Path) -> io::Result<String> {
        let content = self.disk.read(file)?;
        Ok(credentials::jwt(&files::decode(&content)).to_owned())
    }

    /// Decodes a JWT's base claims. Returns `None` for an untrusted issuer, so that the file counts
    /// as missing and trusted claims can replace it.
    fn trusted_base(&self, token: &str) -> Option<Base> {
        self.verify(token).ok()
    }

    fn verify(&self, token: &str) -> Result<Base, String> {
        let base = decode_generic(token).map_err(|error| error.to_string())?.base;
        match self.trusted.contains(&base.issuer) {
            true => Ok(base),
            false => Err("its issuer is not a trusted operator".to_owned()),
        }
    }

    /// Rescans the directory and forgets files that are gone. Returns the accounts whose claims
    /// have changed.
    ///
    /// # Errors
    /// The directory cannot be listed.
    pub(crate) fn reread(&mut self, now: i64) -> Result<Vec<String>, ResolverError> {
        let failed = |error| ResolverError::ListDirectory(self.path.clone(), error);
        let mut found = BTreeSet::new();
        let mut changed = Vec::new();
        let files = self.disk.list(&self.path).map_err(failed)?;
        self.ignored.clear();
        for file in files {
            // Ignore files with other names.
            let Some(account) = file.name.strip_suffix(".jwt") else { continue };
            match self.index_file(account, now) {
                Ok(has_changed) => {
                    changed.extend(has_changed.then(|| account.to_owned()));
                    found.insert(account.to_owned());
                }
                Err(cause) => {
                    self.ignored.push(IgnoredFile { path: self.path.join(&file.name), cause });
                }
            }
        }
        self.entries.retain(|account, _| found.contains(account));
        Ok(changed)
    }

    /// Indexes an account's file. Returns whether its claims have changed.
    fn index_file(&mut self, account: &str, now: i64) -> Result<bool, String> {
        let file = self.file(account).ok_or("its name is not the public key of an account")?;
        let token = self.read_token(&file).map_err(|error| error_text(&error))?;
        let hash: [u8; 32] = Sha256::digest(token.as_bytes()).into();
        let has_changed = self.entries.get(account).is_none_or(|entry| entry.hash != hash);
        if has_changed {
            let base = self.verify(&token)?;
            self.index(account, hash, &base, now);
        }
        Ok(has_changed)
    }

    /// Returns the files that the last scan has passed over, unless they were returned before.
    pub(crate) fn take_ignored(&mut self) -> Vec<IgnoredFile> {
        std::mem::take(&mut self.ignored)
    }

    fn index(&mut self, account: &str, hash: [u8; 32], base: &Base, now: i64) {
        self.uses += 1;
        let until = match (self.ttl, base.expires) {
            (Some(ttl), _) => now.saturating_add(ttl),
            (None, 0) => NEVER,
            (None, expires) => expires,
        };
        self.entries.insert(
            account.to_owned(),
            StoredJwt { hash, until, expires: base.expires, used: self.uses },
        );
    }

    /// The claims of an account.
    pub fn load(&mut self, account: &str, now: i64) -> Option<String> {
        let token = self.read(account)?;
        if !self.touch(account, now) {
            let base = self.trusted_base(&token)?;
            self.index(account, Sha256::digest(token.as_bytes()).into(), &base, now);
        }
        Some(token)
    }

    /// Marks claims as used, which renews their TTL. Returns whether they are indexed.
    fn touch(&mut self, account: &str, now: i64) -> bool {
        let Some(entry) = self.entries.get_mut(account) else { return false };
        self.uses += 1;
        entry.used = self.uses;
        if let Some(ttl) = self.ttl {
            entry.until = now.saturating_add(ttl);
        }
        true
    }

    /// Stores claims unless the existing claims are the same or newer. Returns whether the claims
    /// were stored.
    ///
    /// # Errors
    /// Returns a message for the sender.
    pub(crate) fn save_if_newer(
        &mut self,
        account: &str,
        token: &str,
        now: i64,
    ) -> Result<bool, String> {
        let new = decode_generic(token).map_err(|e| e.to_string())?.base;
        if new.subject != account {
            return Err("jwt subject nkey and provided nkey do not match".to_owned());
        }
        let existing = self.read(account);
        if let Some(old) = existing.and_then(|token| self.trusted_base(&token)) {
            if old.id == new.id || old.issued_at > new.issued_at {
                return Ok(false);
            }
            if old.subject != new.subject {
                return Err("subject of existing and new jwt do not match".to_owned());
            }
        }
        self.put(account, token, &new, now)
    }

    /// Stores explicitly pushed claims, regardless of their age. Returns whether they differ from
    /// the existing claims.
    ///
    /// # Errors
    /// Returns a message for the sender.
    pub(crate) fn save(&mut self, account: &str, token: &str, now: i64) -> Result<bool, String> {
        let base = decode_generic(token).map_err(|e| e.to_string())?.base;
        self.put(account, token, &base, now)
    }

    fn put(&mut self, account: &str, token: &str, base: &Base, now: i64) -> Result<bool, String> {
        let file = self.file(account).ok_or(NO_ACCOUNT)?;
        if !self.trusted.contains(&base.issuer) {
            return Err(NOT_TRUSTED.to_owned());
        }

        let hash: [u8; 32] = Sha256::digest(token.as_bytes()).into();
        self.touch(account, now);
        if self.entries.get(account).is_some_and(|entry| entry.hash == hash) {
            return Ok(false);
        }

        if !self.entries.contains_key(account) && self.entries.len() >= self.limit {
            if !self.evicts {
                return Err("jwt store is full".to_owned());
            }
            let least_recent = self.entries.iter().min_by_key(|(_, entry)| entry.used);
            if let Some(account) = least_recent.map(|(account, _)| account.clone()) {
                self.remove(&account, DeleteMode::Hard).map_err(|e| error_text(&e))?;
            }
        }

        self.disk
            .write_atomic(&file, token.as_bytes(), Durability::Synced)
            .map_err(|e| error_text(&e))?;
        self.index(account, hash, base, now);
        Ok(true)
    }

    /// Deletes the claims of accounts; missing claims count as deleted. Returns the deleted
    /// accounts, and the errors for the other accounts.
    pub fn delete(&mut self, accounts: &[String]) -> (Vec<String>, Vec<String>) {
        if !self.allows_delete() {
            let refused = accounts.iter().map(|_| "store is not set up to for delete".to_owned());
            return (Vec::new(), refused.collect());
        }

        let mut deleted = Vec::new();
        let mut errors = Vec::new();
        for account in accounts {
            match self.remove(account, self.delete) {
                Ok(()) => deleted.push(account.clone()),
                Err(e) => errors.push(error_text(&e)),
            }
        }

        // Deleted accounts must not reappear after a power loss.
        if !deleted.is_empty()
            && let Err(e) = self.disk.sync_dir(&self.path)
        {
            errors.push(error_text(&e));
        }
        (deleted, errors)
    }

    /// Removes an account's file. The removal is not durable until the directory is synced.
    fn remove(&mut self, account: &str, mode: DeleteMode) -> io::Result<()> {
        let Some(file) = self.file(account) else { return Ok(()) };
        let gone = match mode {
            DeleteMode::None => Ok(()),
            DeleteMode::Hard => self.disk.remove_file(&file),
            DeleteMode::Rename => {
                self.disk.rename(&file, &self.path.join(format!("{account}.jwt.deleted")))
            }
        };
        match gone {
            Err(e) if e.kind() != io::ErrorKind::NotFound => Err(e),
            _ => {
                self.entries.remove(account);
                Ok(())
            }
        }
    }

    fn may_have_streams(&self, account: &str) -> bool {
        let claims = self.read(account).and_then(|token| decode_account(&token).ok());
        claims.is_some_and(|claims| jetstream_limits(&claims).is_some())
    }

    /// Removes expired entries and returns their accounts. A `full` resolver keeps the file of an
    /// account with JetStream: after a restart, only that file distinguishes the account's streams
    /// from those of an account that cannot be looked up.
    pub fn expire(&mut self, now: i64) -> Vec<String> {
        let over = self.entries.iter().filter(|(_, entry)| entry.until <= now);
        let over: Vec<String> = over.map(|(account, _)| account.clone()).collect();
        for account in &over {
            if self.evicts || !self.may_have_streams(account) {
                // If the removal fails, it is retried at the next startup.
                let _ = self.remove(account, DeleteMode::Hard);
            }
            self.entries.remove(account);
        }
        over
    }

    /// The interval of expiry checks, in seconds.
    #[must_use]
    pub(crate) fn check_interval(&self) -> i64 {
        self.ttl.map_or(LONGEST_CHECK, |ttl| (ttl / 2).clamp(1, LONGEST_CHECK))
    }

    /// Returns a hash of all claims that does not depend on their order.
    #[must_use]
    pub fn hash(&self) -> [u8; 32] {
        let mut all = [0; 32];
        for entry in self.entries.values() {
            for (sum, byte) in all.iter_mut().zip(entry.hash) {
                *sum ^= byte;
            }
        }
        all
    }

    /// Returns the keys of the accounts whose claims have not expired.
    #[must_use]
    pub fn accounts(&self, now: i64) -> Vec<String> {
        let current = |entry: &StoredJwt| entry.expires == 0 || entry.expires > now;
        let current = self.entries.iter().filter(|(_, entry)| current(entry));
        current.map(|(account, _)| account.clone()).collect()
    }

    /// Returns the line `account|claims` to send to other servers, or `None` if the claims are
    /// gone.
    #[must_use]
    pub fn line(&self, account: &str) -> Option<String> {
        self.read(account).map(|token| format!("{account}|{token}"))
    }

    /// Merges a line `account|claims` from another server, unless the local claims are newer.
    /// Returns the account if its claims changed.
    ///
    /// # Errors
    /// The text for the log.
    pub(crate) fn merge(&mut self, line: &str, now: i64) -> Result<Option<String>, String> {
        let Some((account, token)) = line.split_once('|').filter(|(_, t)| !t.contains('|')) else {
            let line = quote(line);
            return Err(format!("line in package didn't contain 2 entries: {line}"));
        };
        if !nkey::is_public(KeyType::Account, account) {
            return Err("key to merge is not a valid public account key".to_owned());
        }
        let is_stored = self.save_if_newer(account, token, now)?;
        Ok(is_stored.then(|| account.to_owned()))
    }
}

#[cfg(test)]
mod eviction_tests;
#[cfg(test)]
mod tests;
