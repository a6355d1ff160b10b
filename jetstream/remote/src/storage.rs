//! The remote storage of a server, which all its streams share, and the threads that use the bucket.
//!
//! No lock is held during a request to the bucket, and no lock is taken under another, except that
//! the housekeeping thread holds its own state throughout.

use crate::cache::{self, Cache};
use crate::folder::FolderState;
use crate::name::{FolderId, OwnerId};
use crate::objects::ObjectStore;
use crate::owners::{CHECK_INTERVAL, Owners};
use crate::turns::Turns;
use crate::upload::{self, Transfer, UploadError};
use jetstream_disk::{SharedDisk, remove_dir_if_exists};
use jetstream_util::time::Instant;
use parking_lot::{Condvar, Mutex};
use std::collections::BTreeMap;
use std::io;
use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Weak};
use std::time::Duration;

/// The directory in a store directory that has the ids of its objects, and its deleted streams.
///
/// It is in the global account's directory, because a single Go server fails its health check for
/// any entry of the store directory that is no account.
pub const STATE_DIR: &str = "$G/.remote";
/// The pause between two rounds of housekeeping. A round that deletes anything costs a listing.
const HOUSEKEEPING_INTERVAL: Duration = Duration::from_secs(2);
/// How often a download that waits for room is tried again.
const ROOM_INTERVAL: Duration = Duration::from_millis(20);
/// A cached range that nobody reads is removed after this time.
const CACHE_EXPIRY: Duration = Duration::from_secs(600);
/// A failed transfer stops counting as a problem after this time, if no other has failed since.
const FAILURE_EXPIRY: Duration = Duration::from_secs(30);

/// How many bytes the objects of an account may take, for each server.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub struct AccountLimits {
    /// The limits of single accounts.
    pub named: BTreeMap<String, u64>,
    /// The limit of the other accounts. By default, an account may put as many bytes into the
    /// bucket as onto the disks.
    pub others: Option<u64>,
}

/// The settings of a [`RemoteStorage`].
pub struct RemoteOptions {
    /// The bucket.
    pub objects: Box<dyn ObjectStore>,
    /// The bucket's URL.
    pub location: String,
    /// The disk of the store directory, without its journal.
    pub disk: SharedDisk,
    /// The directory of all accounts.
    pub store_dir: PathBuf,
    /// The disk space for downloads.
    pub cache_bytes: u64,
    /// The limits of the accounts.
    pub limits: AccountLimits,
    /// The monotonic clock.
    pub clock: Box<dyn Fn() -> Instant + Send + Sync>,
    /// Fills a buffer with cryptographically secure random bytes.
    pub fill_random: FillRandom,
    /// Logs a warning.
    pub warn: Box<dyn Fn(&str) + Send + Sync>,
}

type FillRandom = Box<dyn Fn(&mut [u8]) + Send + Sync>;

/// The counters and the state of a [`RemoteStorage`].
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub struct RemoteStats {
    /// The objects that were uploaded and verified.
    pub uploads: u64,
    /// The bytes of those objects.
    pub uploaded_bytes: u64,
    /// The ranges that were downloaded for readers.
    pub downloads: u64,
    /// The bytes of those ranges.
    pub downloaded_bytes: u64,
    /// The objects that were deleted.
    pub deletions: u64,
    /// The uploads, downloads and rounds of housekeeping that have failed.
    pub failures: u64,
    /// The downloads that have found an object missing or altered.
    pub damaged_objects: u64,
    /// The bytes of this server's objects, including those that wait for their deletion.
    pub bytes: u64,
    /// The bytes in the cache.
    pub cached_bytes: u64,
    /// Why the bucket is failing now.
    pub problem: Option<String>,
}

/// The kinds of work that can fail on their own, for example for lack of one permission.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Activity {
    Check,
    Upload,
    Download,
    Deletion,
}

/// Wakes the threads of one kind.
#[derive(Default)]
pub(crate) struct Signal {
    /// The number of wake-ups so far.
    count: Mutex<u64>,
    changed: Condvar,
}

impl Signal {
    pub(crate) fn wake(&self) {
        *self.count.lock() += 1;
        self.changed.notify_one();
    }
}

#[derive(Default)]
struct Housekeeping {
    owners: Owners,
    check_at: Option<Instant>,
}

/// The bucket of a server, with its queues and its cache. Any thread may call it, and only its own
/// threads wait for the bucket.
pub struct RemoteStorage {
    pub(crate) options: RemoteOptions,
    cache: Mutex<Cache>,
    pub(crate) uploads: Mutex<Turns<Weak<Transfer>>>,
    pub(crate) folders: Mutex<BTreeMap<FolderId, FolderState>>,
    housekeeping: Mutex<Housekeeping>,
    /// The id for new objects, or why there is none.
    active_owner: Mutex<Result<OwnerId, UploadError>>,
    /// The limit of each account that has a limit for files.
    file_limits: Mutex<BTreeMap<String, u64>>,
    stats: Mutex<RemoteStats>,
    /// The latest failure of each activity that is failing.
    failures: Mutex<BTreeMap<Activity, (Instant, String)>>,
    pub(crate) downloads_due: Signal,
    pub(crate) uploads_due: Signal,
    housekeeping_due: Signal,
    is_stopped: AtomicBool,
}

impl std::fmt::Debug for RemoteStorage {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(f, "RemoteStorage({})", self.options.location)
    }
}

impl RemoteStorage {
    /// Touches no file and sends no request. Without [`RemoteStorage::start`], the storage serves
    /// only reads that wait.
    pub fn new(options: RemoteOptions) -> Arc<RemoteStorage> {
        Arc::new(RemoteStorage {
            cache: Mutex::new(Cache::new(options.cache_bytes)),
            options,
            uploads: Mutex::new(Turns::new(upload::THREADS_PER_ACCOUNT)),
            folders: Mutex::default(),
            housekeeping: Mutex::default(),
            active_owner: Mutex::new(Err(UploadError::Starting)),
            file_limits: Mutex::default(),
            stats: Mutex::default(),
            failures: Mutex::default(),
            downloads_due: Signal::default(),
            uploads_due: Signal::default(),
            housekeeping_due: Signal::default(),
            is_stopped: AtomicBool::new(false),
        })
    }

    /// Removes the cache of an earlier run, and starts the threads.
    ///
    /// # Errors
    /// The cache cannot be removed, or a thread cannot be started.
    pub fn start(self: &Arc<Self>) -> io::Result<()> {
        remove_dir_if_exists(self.options.disk.as_ref(), &self.cache_dir())?;
        for number in 0..cache::THREADS {
            self.spawn(
                format!("remote-get-{number}"),
                |it| &it.downloads_due,
                |storage| {
                    if storage.download_next() {
                        return Some(Duration::ZERO);
                    }
                    storage.cache.lock().has_waiting().then_some(ROOM_INTERVAL)
                },
            )?;
        }
        for number in 0..upload::THREADS {
            let upload = |storage: &Self| storage.upload_next().then_some(Duration::ZERO);
            self.spawn(format!("remote-put-{number}"), |it| &it.uploads_due, upload)?;
        }
        self.spawn(
            "remote".to_owned(),
            |it| &it.housekeeping_due,
            |storage| {
                Some(if storage.keep_house() { HOUSEKEEPING_INTERVAL } else { Duration::ZERO })
            },
        )
    }

    /// Makes the threads end after their current requests, and does not wait for that.
    pub fn stop(&self) {
        self.is_stopped.store(true, Ordering::Relaxed);
        for signal in [&self.downloads_due, &self.uploads_due, &self.housekeeping_due] {
            signal.wake();
            signal.changed.notify_all();
        }
    }

    /// The directory of all accounts.
    pub fn store_dir(&self) -> &Path {
        &self.options.store_dir
    }

    /// Sets the bytes that an account may store in files, which is its default limit in the bucket.
    pub fn set_file_limit(&self, account: &str, bytes: Option<u64>) {
        let mut limits = self.file_limits.lock();
        match bytes {
            Some(bytes) => limits.insert(account.to_owned(), bytes),
            None => limits.remove(account),
        };
    }

    /// Why the bucket is failing now, if it is.
    pub fn problem(&self) -> Option<String> {
        self.failures.lock().values().next().map(|(_, cause)| cause.clone())
    }

    /// The counters and the current state.
    pub fn stats(&self) -> RemoteStats {
        let counted = self.stats.lock().clone();
        let bytes = self.folders.lock().values().map(|state| state.bytes).sum();
        let cached_bytes = self.cache.lock().bytes();
        RemoteStats { bytes, cached_bytes, problem: self.problem(), ..counted }
    }

    /// Checks the markers and deletes objects, as far as that is due. Returns `false` if more is
    /// due at once.
    pub(crate) fn keep_house(&self) -> bool {
        let now = self.now();
        self.with_cache(|cache, _| cache.expire(now.saturating_sub(CACHE_EXPIRY), now));
        self.failures.lock().retain(|_, (at, _)| now < at.saturating_add(FAILURE_EXPIRY));

        let Housekeeping { owners, check_at } = &mut *self.housekeeping.lock();
        if check_at.is_none_or(|at| at <= now) {
            let checked = self.check_owners(owners).map_err(|error| error.to_string());
            self.record(Activity::Check, checked.as_ref().err());
            *check_at = checked.is_ok().then(|| now.saturating_add(CHECK_INTERVAL));
            *self.active_owner.lock() = checked.map_err(UploadError::Bucket);
        }
        if check_at.is_none() || owners.deletes_from.is_some_and(|from| now < from) {
            return true;
        }

        let deleted = self.delete_unneeded(owners).map_err(|error| error.to_string());
        self.record(Activity::Deletion, deleted.as_ref().err());
        deleted.unwrap_or(true)
    }

    pub(crate) fn now(&self) -> Instant {
        (self.options.clock)()
    }

    pub(crate) fn random(&self) -> u64 {
        let mut bytes = [0; 8];
        (self.options.fill_random)(&mut bytes);
        u64::from_le_bytes(bytes)
    }

    pub(crate) fn active_owner(&self) -> Result<OwnerId, UploadError> {
        self.active_owner.lock().clone()
    }

    pub(crate) fn limit_of(&self, account: &str) -> u64 {
        let AccountLimits { named, others } = &self.options.limits;
        let of_files = || self.file_limits.lock().get(account).copied();
        named.get(account).copied().or(*others).or_else(of_files).unwrap_or(u64::MAX)
    }

    /// Uses the cache, and then removes the files that it has evicted.
    pub(crate) fn with_cache<T>(&self, change: impl FnOnce(&mut Cache, Instant) -> T) -> T {
        let mut cache = self.cache.lock();
        let result = change(&mut cache, self.now());
        let evicted = cache.take_evicted();
        drop(cache);
        for file in evicted {
            // The file of a failed download may not exist, and the next start removes any leftover.
            let _ = self.options.disk.remove_file(&self.cache_file(file));
        }
        result
    }

    pub(crate) fn count(&self, change: impl FnOnce(&mut RemoteStats)) {
        change(&mut self.stats.lock());
    }

    /// Records the outcome of an activity, and logs the first of a run of failures.
    pub(crate) fn record(&self, activity: Activity, failure: Option<&String>) {
        let Some(cause) = failure else {
            self.failures.lock().remove(&activity);
            return;
        };
        self.count(|stats| stats.failures += 1);
        let earlier = self.failures.lock().insert(activity, (self.now(), cause.clone()));
        if earlier.is_none() {
            (self.options.warn)(&format!(
                "Remote storage {} fails: {cause}",
                self.options.location
            ));
        }
    }

    /// Starts a thread that repeats `work`. `work` returns the longest pause before the next call,
    /// or `None` to wait for the signal.
    fn spawn(
        self: &Arc<Self>,
        name: String,
        signal: fn(&Self) -> &Signal,
        work: fn(&Self) -> Option<Duration>,
    ) -> io::Result<()> {
        let storage = self.clone();
        let run = move || {
            let signal = signal(&storage);
            loop {
                let seen = *signal.count.lock();
                if storage.is_stopped.load(Ordering::Relaxed) {
                    return;
                }
                let pause = work(&storage);
                let mut count = signal.count.lock();
                match pause {
                    _ if *count != seen => {}
                    Some(Duration::ZERO) => {}
                    Some(pause) => drop(signal.changed.wait_for(&mut count, pause)),
                    None => signal.changed.wait(&mut count),
                }
            }
        };
        std::thread::Builder::new().name(name).spawn(run).map(drop)
    }
}
