//! The cache of OCSP responses about peers' certificates (`ocsp_cache`). It is kept in memory and,
//! with the type `local`, in a file that the Go server also reads and writes.
//!
//! The file is an object in JSON, indented by one blank. Its keys are the certificates'
//! fingerprints; `resp` is the response in DER, in the S2 stream format and then in base64:
//!
//! ```text
//! {
//!  "<SHA-256 of the certificate, base64>": {
//!   "subject": "CN=a",
//!   "cached_at": "2025-11-21T15:38:24Z",
//!   "resp_status": "good",
//!   "resp_expires": "2025-11-22T15:38:24Z",
//!   "resp": "/wYAAFMyc1R3TwE…"
//!  }
//! }
//! ```
//!
//! A cache is replaced at each reload, after the previous cache has saved its contents.

use super::response::{Response, Status};
use crate::config::options::ocsp::OcspCacheOptions;
use crate::logging::Logger;
use crate::process::errno::error_text;
use data_encoding::BASE64;
use jiff::Timestamp;
use minlz::s2;
use parking_lot::{Condvar, Mutex};
use parser::compat::json_write;
use serde::{Deserialize, Deserializer, Serialize, Serializer};
use std::collections::BTreeMap;
use std::io::{self, Read, Write};
use std::os::unix::fs::OpenOptionsExt;
use std::path::{Path, PathBuf};
use std::sync::Arc;

/// The name of the file.
const FILE: &str = "cache.json";
/// The name prefix of temporary files.
const TEMPORARY: &str = "ocsprc-";
/// The longest response that is taken from a file.
const MAX_RESPONSE_BYTES: u64 = 1024 * 1024;
/// The maximum number of cached responses. Each response belongs to a certificate that a peer has
/// presented and that a trusted CA has issued. When the cache is full, expired responses are
/// evicted first.
const MAX_RESPONSES: usize = 1 << 16;
/// The timestamp that means "no time".
const NO_TIME: &str = "0001-01-01T00:00:00Z";

/// A response in the cache.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
struct CachedResponse {
    #[serde(default, skip_serializing_if = "String::is_empty")]
    subject: String,
    #[serde(default = "no_time")]
    cached_at: String,
    #[serde(
        default = "unknown",
        serialize_with = "status_name",
        deserialize_with = "named_status"
    )]
    resp_status: Status,
    #[serde(default = "no_time")]
    resp_expires: String,
    #[serde(default)]
    resp: String,
}

fn no_time() -> String {
    NO_TIME.to_owned()
}

fn unknown() -> Status {
    Status::Unknown
}

fn status_name<S: Serializer>(status: &Status, serializer: S) -> Result<S::Ok, S::Error> {
    serializer.serialize_str(status.name())
}

fn named_status<'de, D: Deserializer<'de>>(deserializer: D) -> Result<Status, D::Error> {
    String::deserialize(deserializer).map(|name| Status::of(&name))
}

/// Numbers for monitoring.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Stats {
    /// Lookups that the cache could answer.
    pub hits: i64,
    /// Lookups that the cache could not answer.
    pub misses: i64,
    /// All cached responses.
    pub responses: i64,
    /// Cached responses with the status `revoked`.
    pub revoked: i64,
    /// Cached responses with the status `good`.
    pub good: i64,
    /// Cached responses with the status `unknown`.
    pub unknown: i64,
}

#[derive(Debug, Default)]
struct CacheState {
    /// The cache stores and serves responses.
    online: bool,
    entries: BTreeMap<String, CachedResponse>,
    hits: i64,
    misses: i64,
    /// The cache has changes that are not saved to the file.
    dirty: bool,
    /// The cache is not used any more.
    ended: bool,
}

/// The cache of OCSP responses about peers' certificates.
#[derive(Debug)]
pub struct Cache {
    options: OcspCacheOptions,
    log: Arc<Logger>,
    state: Mutex<CacheState>,
    ended: Condvar,
    /// Held while the file is written, so that shutdown waits for a save in progress.
    saving: Mutex<()>,
}

impl Cache {
    /// A cache that is not online yet.
    #[must_use]
    pub fn new(options: OcspCacheOptions, log: Arc<Logger>) -> Arc<Cache> {
        Arc::new(Cache {
            options,
            log,
            state: Mutex::default(),
            ended: Condvar::new(),
            saving: Mutex::new(()),
        })
    }

    /// `local` or `none`.
    #[must_use]
    pub fn kind(&self) -> &'static str {
        if self.options.local { "local" } else { "none" }
    }

    /// Loads the file, goes online, and starts a thread that saves changes periodically.
    ///
    /// # Errors
    /// The thread cannot be spawned. The cache is still online, and is saved when it stops.
    pub fn start(self: &Arc<Cache>) -> io::Result<()> {
        let mut saving = Ok(());
        if self.options.local {
            log_debug!(self.log, "Starting OCSP peer cache");
            self.load();
            let cache = self.clone();
            let thread = std::thread::Builder::new().name("ocsp-cache".to_owned());
            saving = thread.spawn(move || cache.save_at_intervals()).map(|_| ());
        }
        self.state.lock().online = true;
        log_notice!(self.log, "OCSP peer cache online, type [{}]", self.kind());
        saving
    }

    /// Goes offline, and saves any changes.
    pub fn stop(&self) {
        if self.options.local {
            log_debug!(self.log, "Stopping OCSP peer cache");
        }
        {
            let mut state = self.state.lock();
            state.online = false;
            state.ended = true;
            self.ended.notify_all();
        }
        self.save();
    }

    fn save_at_intervals(&self) {
        loop {
            {
                let mut state = self.state.lock();
                if !state.ended {
                    self.ended.wait_for(&mut state, self.options.save_interval);
                }
                if state.ended {
                    return;
                }
            }
            log_debug!(self.log, "OCSP peer cache save timer expired");
            self.save();
        }
    }

    /// The response that is kept under a fingerprint.
    #[must_use]
    pub fn get(&self, key: &str) -> Option<Vec<u8>> {
        let entry = {
            let mut state = self.state.lock();
            if !state.online || !self.options.local {
                return None;
            }
            let entry = state.entries.get(key).cloned();
            if entry.is_some() {
                state.hits += 1
            } else {
                state.misses += 1
            }
            entry
        };

        let Some(entry) = entry else {
            log_debug!(self.log, "OCSP peer cache miss for key [{key}]");
            return None;
        };
        log_debug!(self.log, "OCSP peer cache hit for key [{key}]");
        match decompress(&entry.resp) {
            Ok(response) => Some(response),
            Err(e) => {
                log_error!(self.log, "Unable to decompress OCSP response for key [{key}]: {e}");
                None
            }
        }
    }

    /// Keeps a response.
    pub fn put(&self, key: &str, response: &Response, subject: &str) {
        if !self.options.local || !self.state.lock().online {
            return;
        }

        log_debug!(self.log, "Caching OCSP response for [{subject}], key [{key}]");
        let compressed = match compress(&response.raw) {
            Ok(compressed) => compressed,
            Err(e) => {
                return log_error!(
                    self.log,
                    "Unable to compress OCSP response for key [{key}]: {e}"
                );
            }
        };
        let ratio = compressed.len() as f64 / response.raw.len().max(1) as f64;
        log_debug!(self.log, "OCSP response compression ratio: [{ratio:.6}]");

        let now = Timestamp::now();
        let seconds = now.round(jiff::Unit::Second).unwrap_or(now);
        let entry = CachedResponse {
            subject: subject.to_owned(),
            cached_at: seconds.to_string(),
            resp_status: response.status,
            resp_expires: response.next_update.map_or_else(no_time, |at| at.to_string()),
            resp: BASE64.encode(&compressed),
        };

        let mut state = self.state.lock();
        if state.entries.len() >= MAX_RESPONSES && !state.entries.contains_key(key) {
            let holds = |entry: &CachedResponse| {
                entry.resp_expires.parse::<Timestamp>().is_ok_and(|until| until > now)
            };
            state.entries.retain(|_, entry| holds(entry));
            if state.entries.len() >= MAX_RESPONSES {
                return;
            }
        }
        state.entries.insert(key.to_owned(), entry);
        state.dirty = true;
    }

    /// Removes an unusable response, unless `preserve_revoked` keeps it. The lookup that found it
    /// then counts as a miss.
    pub fn forget(&self, key: &str) {
        let mut state = self.state.lock();
        if !state.online || !self.options.local {
            return;
        }
        let Some(entry) = state.entries.get(key) else { return };
        let preserved = entry.resp_status == Status::Revoked && self.options.preserve_revoked;
        state.hits -= 1;
        state.misses += 1;
        if !preserved {
            state.entries.remove(key);
            state.dirty = true;
        }
        drop(state);

        if preserved {
            log_debug!(self.log, "Revoked OCSP response for key [{key}] preserved by cache policy");
        } else {
            log_debug!(self.log, "Deleting OCSP peer cached response for key [{key}]");
        }
    }

    /// Returns the statistics for monitoring, or `None` if the cache is not online yet or stores
    /// nothing.
    #[must_use]
    pub fn stats(&self) -> Option<Stats> {
        let state = self.state.lock();
        if !self.options.local || !(state.online || state.ended) {
            return None;
        }
        let mut stats = Stats { hits: state.hits, misses: state.misses, ..Stats::default() };
        for entry in state.entries.values() {
            stats.responses += 1;
            match entry.resp_status {
                Status::Good => stats.good += 1,
                Status::Revoked => stats.revoked += 1,
                Status::Unknown => stats.unknown += 1,
            }
        }
        Some(stats)
    }

    // ---- the file ----

    fn directory(&self) -> &Path {
        let configured = self.options.local_store.as_str();
        Path::new(if configured.is_empty() { "_rc_" } else { configured })
    }

    fn path(&self) -> io::Result<PathBuf> {
        std::path::absolute(self.directory().join(FILE))
    }

    fn load(&self) {
        let warn = |e: &dyn std::fmt::Display| {
            log_warn!(self.log, "Unable to load OCSP peer cache: {e}");
        };
        let path = match self.path() {
            Ok(path) => path,
            Err(e) => return warn(&error_text(&e)),
        };

        log_debug!(self.log, "Loading OCSP peer cache [{}]", path.display());
        let text = match std::fs::read(&path) {
            Ok(text) => text,
            Err(e) if e.kind() == io::ErrorKind::NotFound => {
                return log_debug!(self.log, "No OCSP peer cache found, starting with empty cache");
            }
            Err(e) => return warn(&format!("open {}: {}", path.display(), error_text(&e))),
        };

        let loaded = serde_json::from_slice::<Option<BTreeMap<String, CachedResponse>>>(&text);
        let mut state = self.state.lock();
        match loaded {
            Ok(entries) => state.entries = entries.unwrap_or_default(),
            Err(e) => {
                // The file is replaced by the next save.
                state.dirty = true;
                warn(&e);
            }
        }
    }

    fn save(&self) {
        let _saving = self.saving.lock();
        let entries = {
            let mut state = self.state.lock();
            if !state.dirty || !self.options.local {
                return;
            }
            state.dirty = false;
            state.entries.clone()
        };

        log_debug!(self.log, "OCSP peer cache is dirty, saving");
        match self.write(&entries) {
            Ok(bytes) => {
                log_debug!(self.log, "Saved OCSP peer cache successfully ({bytes} bytes)");
            }
            Err(e) => {
                self.state.lock().dirty = true;
                log_error!(self.log, "Unable to save OCSP peer cache: {}", error_text(&e));
            }
        }
    }

    /// Writes a temporary file, and renames it over the cache file.
    fn write(&self, entries: &BTreeMap<String, CachedResponse>) -> io::Result<usize> {
        let path = self.path()?;
        let directory = self.directory();
        log_debug!(self.log, "Saving OCSP peer cache [{}]", path.display());
        match std::fs::create_dir(directory) {
            Err(e) if e.kind() != io::ErrorKind::AlreadyExists => return Err(e),
            _ => {}
        }
        let text = json_write::to_vec_indented(entries, " ").map_err(io::Error::other)?;
        write_and_rename(directory, TEMPORARY, &path, &text)?;
        Ok(text.len())
    }
}

/// Writes `bytes` to a temporary file in `directory`, syncs the file, and renames it to its final
/// name.
///
/// # Errors
/// Any error of the file system; the temporary file is then removed.
pub(super) fn write_and_rename(
    directory: &Path,
    prefix: &str,
    path: &Path,
    bytes: &[u8],
) -> io::Result<()> {
    let mut random = [0; 8];
    getrandom::fill(&mut random).map_err(|e| io::Error::other(e.to_string()))?;
    let temporary = directory.join(format!("{prefix}{}", u64::from_le_bytes(random)));
    let written = (|| {
        let mut options = std::fs::OpenOptions::new();
        let mut file = options.write(true).create_new(true).mode(0o600).open(&temporary)?;
        file.write_all(bytes)?;
        file.sync_all()?;
        std::fs::rename(&temporary, path)
    })();
    if written.is_err() {
        // The temporary file may not have been created.
        let _ = std::fs::remove_file(&temporary);
    }
    written
}

fn compress(bytes: &[u8]) -> io::Result<Vec<u8>> {
    let mut out = Vec::new();
    let mut writer = s2::Writer::new(&mut out);
    writer.write_all(bytes)?;
    writer.flush()?;
    drop(writer);
    Ok(out)
}

fn decompress(text: &str) -> Result<Vec<u8>, String> {
    let failed = |e: &dyn std::fmt::Display| format!("error reading compression reader: {e}");
    let compressed = BASE64.decode(text.as_bytes()).map_err(|e| failed(&e))?;
    let mut out = Vec::new();
    let reader = s2::Reader::new(compressed.as_slice());
    reader.take(MAX_RESPONSE_BYTES).read_to_end(&mut out).map_err(|e| failed(&e))?;
    Ok(out)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn cache(directory: &Path, preserve_revoked: bool) -> Arc<Cache> {
        let options = OcspCacheOptions {
            local_store: directory.to_str().unwrap().to_owned(),
            preserve_revoked,
            ..OcspCacheOptions::default()
        };
        let cache = Cache::new(options, Arc::new(Logger::new()));
        cache.load();
        cache.state.lock().online = true;
        cache
    }

    fn response(status: Status) -> Response {
        let at = Timestamp::from_second(1_763_739_504).unwrap();
        Response::unsigned(b"response".to_vec(), status, at, None)
    }

    #[test]
    fn cached_responses_are_counted_and_persisted() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("rc");
        let one = cache(&path, false);
        assert_eq!(one.get("a"), None);
        one.put("a", &response(Status::Good), "CN=a");
        one.put("b", &response(Status::Revoked), "CN=b");
        one.put("b", &response(Status::Unknown), "CN=b");
        assert_eq!(one.get("a").unwrap(), b"response");
        let counted = Stats { hits: 1, misses: 1, responses: 2, good: 1, unknown: 1, revoked: 0 };
        assert_eq!(one.stats(), Some(counted));
        one.stop();
        assert_eq!(one.get("a"), None, "offline");
        let text = std::fs::read_to_string(path.join("cache.json")).unwrap();
        assert!(text.starts_with("{\n \"a\": {\n  \"subject\": \"CN=a\",\n  \"cached_at\": \""));
        assert!(
            text.contains(
                "\"resp_expires\": \"0001-01-01T00:00:00Z\",\n  \"resp\": \"/wYAAFMyc1R3Tw"
            )
        );
        assert_eq!(std::fs::read_dir(&path).unwrap().count(), 1);
        let two = cache(&path, false);
        assert_eq!(two.get("b").unwrap(), b"response");
        assert_eq!(two.stats().unwrap().unknown, 1);
    }

    #[test]
    fn s2_streams_written_by_the_go_server_are_read() {
        let stream = "/wYAAFMyc1R3TwASAACcUWuk8AEUaGVsbG8gEQYVANo=";
        assert_eq!(decompress(stream).unwrap(), "hello ".repeat(40).as_bytes());
        assert!(decompress("/wYAAFMyc1R3TwASAACcUWuk8AEUaGVsbG8gEQYVANs=").is_err());
        assert!(decompress("no base64").is_err());
    }

    #[test]
    fn forgetting_an_entry_counts_as_a_miss_and_preserve_revoked_keeps_revoked_entries() {
        let dir = tempfile::tempdir().unwrap();
        for (preserve, left) in [(false, 0), (true, 1)] {
            let cache = cache(dir.path(), preserve);
            cache.put("a", &response(Status::Good), "CN=a");
            cache.put("b", &response(Status::Revoked), "CN=b");
            for key in ["a", "b", "c"] {
                let _ = cache.get(key);
                cache.forget(key);
            }
            let stats = cache.stats().unwrap();
            assert_eq!((stats.hits, stats.misses), (0, 3));
            assert_eq!((stats.responses, stats.revoked), (left, left));
        }
    }

    #[test]
    fn an_invalid_cache_file_is_replaced() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("cache.json");
        for text in ["[]", "{\"a\": 1}", "", "{\"a\": {\"resp_status\": 5}}"] {
            std::fs::write(&path, text).unwrap();
            let cache = cache(dir.path(), false);
            assert_eq!(cache.stats().unwrap().responses, 0, "{text}");
            cache.stop();
            assert_eq!(std::fs::read_to_string(&path).unwrap(), "{}");
        }
        // An entry with a missing or invalid response gives no result.
        std::fs::write(&path, "{\"a\": {\"resp_status\": \"odd\", \"resp\": \"AAAA\"}, \"b\": {}}")
            .unwrap();
        let cache = cache(dir.path(), false);
        assert_eq!(cache.stats().unwrap().unknown, 2);
        assert_eq!(cache.get("a"), None);
    }
}
