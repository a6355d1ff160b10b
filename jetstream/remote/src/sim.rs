//! A bucket in memory that can fail, and a [`RemoteStorage`] without threads or a real clock.

use crate::objects::ObjectStore;
use crate::storage::{AccountLimits, RemoteOptions, RemoteStorage};
use jetstream_disk::SharedDisk;
use jetstream_util::time::Instant;
use parking_lot::Mutex;
use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::ops::Range;
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;
use xxhash_rust::xxh64::xxh64;

/// How a [`SimBucket`] fails.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub enum BucketFault {
    /// All requests succeed.
    #[default]
    None,
    /// All requests fail, and have no effect.
    Down,
    /// Every request with this number modulo 7 has its effect, and then fails.
    LosesReplies(u64),
    /// Each download has another flipped bit.
    Garbles,
}

/// The content of a [`SimBucket`].
#[derive(Clone, Default)]
pub struct BucketState {
    /// All objects, including the markers.
    pub objects: BTreeMap<String, Vec<u8>>,
    /// How the bucket fails.
    pub fault: BucketFault,
    /// The number of all requests so far.
    pub requests: u64,
    /// The object and the length of each download so far.
    pub downloads: Vec<(String, u64)>,
    /// The number of random words so far. It outlives a server, so that no name repeats.
    draws: u64,
}

/// A bucket in memory. Its clones share their objects.
#[derive(Clone, Default)]
pub struct SimBucket(pub Arc<Mutex<BucketState>>);

impl SimBucket {
    /// The names of the objects of blocks.
    pub fn blocks(&self) -> Vec<String> {
        let names = Vec::from_iter(self.0.lock().objects.keys().cloned());
        names.into_iter().filter(|name| name.matches('/').count() == 2).collect()
    }

    /// Sets how the bucket fails from now on.
    pub fn fail(&self, fault: BucketFault) {
        self.0.lock().fault = fault;
    }

    /// An independent copy.
    pub fn fork(&self) -> SimBucket {
        SimBucket(Arc::new(Mutex::new(self.0.lock().clone())))
    }

    fn serve<T>(&self, request: impl FnOnce(&mut BucketState) -> T) -> io::Result<T> {
        let state = &mut *self.0.lock();
        state.requests += 1;
        if state.fault == BucketFault::Down {
            return Err(io::Error::other("connection refused"));
        }
        let reply = request(state);
        if state.fault == BucketFault::LosesReplies(state.requests % 7) {
            return Err(io::Error::other("connection reset"));
        }
        Ok(reply)
    }
}

impl ObjectStore for SimBucket {
    fn put(&self, name: &str, bytes: &[u8]) -> io::Result<()> {
        self.serve(|state| drop(state.objects.insert(name.to_owned(), bytes.to_vec())))
    }

    fn get(&self, name: &str, range: Range<u64>) -> io::Result<Option<Vec<u8>>> {
        self.serve(|state| {
            state.downloads.push((name.to_owned(), range.end - range.start));
            let object = state.objects.get(name)?;
            let clamp = |offset: u64| object.len().min(offset as usize);
            let mut bytes = object[clamp(range.start)..clamp(range.end)].to_vec();
            if state.fault == BucketFault::Garbles && !bytes.is_empty() {
                let at = state.requests as usize % bytes.len();
                bytes[at] ^= 1;
            }
            Some(bytes)
        })
    }

    fn contains(&self, name: &str) -> io::Result<bool> {
        self.serve(|state| state.objects.contains_key(name))
    }

    fn delete(&self, name: &str) -> io::Result<()> {
        self.serve(|state| drop(state.objects.remove(name)))
    }

    fn list(&self, folder: &str) -> io::Result<Vec<String>> {
        self.serve(|state| {
            let below =
                state.objects.keys().filter_map(|it| it.strip_prefix(folder)?.strip_prefix('/'));
            let names = below.filter_map(|it| it.split('/').next()).map(str::to_owned);
            Vec::from_iter(BTreeSet::from_iter(names))
        })
    }
}

/// A [`RemoteStorage`] whose work and time a test controls.
pub struct SimRemote {
    /// The storage.
    pub storage: Arc<RemoteStorage>,
    /// The warnings so far.
    pub warnings: Arc<Mutex<Vec<String>>>,
    now: Arc<Mutex<Instant>>,
}

impl SimRemote {
    /// Starts a run of a server with a cache of 1 MiB and no limits.
    pub fn new(bucket: &SimBucket, disk: SharedDisk, store_dir: &Path) -> SimRemote {
        SimRemote::with(bucket, disk, store_dir, |_| {})
    }

    /// Like [`SimRemote::new`], with the options that `change` leaves.
    pub fn with(
        bucket: &SimBucket,
        disk: SharedDisk,
        store_dir: &Path,
        change: impl FnOnce(&mut RemoteOptions),
    ) -> SimRemote {
        let now =
            Arc::new(Mutex::new(Instant::EARLIEST.saturating_add(Duration::from_secs(86_400))));
        let warnings = Arc::<Mutex<Vec<String>>>::default();
        let (clock, log, draws) = (now.clone(), warnings.clone(), bucket.clone());
        let mut options = RemoteOptions {
            objects: Box::new(bucket.clone()),
            location: "s3://bucket".to_owned(),
            disk,
            store_dir: store_dir.to_owned(),
            cache_bytes: 1 << 20,
            limits: AccountLimits::default(),
            clock: Box::new(move || *clock.lock()),
            fill_random: Box::new(move |bytes| {
                for word in bytes.chunks_mut(8) {
                    let state = &mut *draws.0.lock();
                    state.draws += 1;
                    word.copy_from_slice(&xxh64(b"", state.draws).to_le_bytes()[..word.len()]);
                }
            }),
            warn: Box::new(move |text| log.lock().push(text.to_owned())),
        };
        change(&mut options);
        SimRemote { storage: RemoteStorage::new(options), warnings, now }
    }

    /// Moves the clock forward.
    pub fn advance(&self, time: Duration) {
        let mut now = self.now.lock();
        *now = now.saturating_add(time);
    }

    /// Makes one download. Returns whether one was due.
    pub fn download(&self) -> bool {
        self.storage.download_next()
    }

    /// Does all that the threads would do now.
    pub fn work(&self) {
        self.storage.keep_house();
        while self.storage.upload_next() || self.storage.download_next() {}
    }
}
