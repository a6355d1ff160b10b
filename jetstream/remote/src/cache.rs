//! Decides which ranges of objects are downloaded, in which order, and which are kept. It touches
//! no file: `download` does what it decides.
//!
//! A reader polls: [`Cache::request`] queues what is missing, and the reader asks again later.
//!
//! Invariants:
//! * The running and ready entries fit the capacity, unless one entry alone exceeds it.
//! * An entry that a reader waits for is not evicted before that reader could take it, so every
//!   reader makes progress, however many there are.
//! * Reading ahead takes only the threads and the room that no waiting reader needs.

use crate::error::RemoteError;
use crate::name::ObjectName;
use crate::stub::Stub;
use crate::turns::Turns;
use jetstream_util::time::Instant;
use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::ops::Range;
use std::sync::Arc;
use std::time::Duration;

/// The number of threads that download.
pub(crate) const THREADS: usize = 8;
/// The threads that one account may occupy. The others stay free for other accounts.
const THREADS_PER_ACCOUNT: usize = 6;
/// The most downloads that wait for one account, and the most that wait to be read ahead.
const MAX_WAITING: usize = 1_024;
const MAX_WAITING_AHEAD: usize = 64;
/// How long an entry is kept for the reader that has asked for it. Reading ahead also evicts no
/// entry that was used within this time.
const HOLD: Duration = Duration::from_secs(2);
/// After this time, a reader is told that its download is slow. Clients wait for five seconds.
const SLOW_AFTER: Duration = Duration::from_secs(3);
/// The pause before a failed download is repeated.
const RETRY_AFTER: Duration = Duration::from_secs(1);
/// How long a failure is remembered if no reader asks again.
const FAILURE_KEPT: Duration = Duration::from_secs(30);

/// An object, and the start and end of a range of its chunks.
pub(crate) type Key = (ObjectName, u64, u64);

/// The file of a ready entry.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) struct Cached {
    pub key: Key,
    pub file: u64,
    /// The object is missing or altered, and the file has what the bucket has returned.
    pub is_damaged: bool,
}

/// A download that a thread must make, and then report with [`Cache::finish`].
pub(crate) struct Download {
    pub key: Key,
    pub file: u64,
    pub stub: Arc<Stub>,
    account: Arc<str>,
}

enum Phase {
    Waiting(Arc<Stub>),
    Running,
    Ready { cached: Cached, used: Instant, held_until: Instant },
    Failed { at: Instant },
}

struct Entry {
    phase: Phase,
    /// When a reader first waited for the entry; `None` if the entry is only read ahead.
    asked: Option<Instant>,
    /// Why the last attempt has failed.
    failure: Option<String>,
}

/// The downloads of a server. The module documentation gives its rules.
pub(crate) struct Cache {
    capacity: u64,
    /// The bytes of the running and ready entries.
    bytes: u64,
    entries: BTreeMap<Key, Entry>,
    /// The ready entries, least recently used first.
    by_use: BTreeSet<(Instant, Key)>,
    asked: Turns<Key>,
    ahead: VecDeque<(Arc<str>, Key)>,
    next_file: u64,
    /// The files of evicted entries, which the caller must remove.
    evicted: Vec<u64>,
}

fn len(&(_, start, end): &Key) -> u64 {
    end - start
}

fn keys_of(name: ObjectName) -> std::ops::RangeInclusive<Key> {
    (name, 0, 0)..=(name, u64::MAX, u64::MAX)
}

impl Cache {
    pub(crate) fn new(capacity: u64) -> Cache {
        Cache {
            capacity,
            bytes: 0,
            entries: BTreeMap::new(),
            by_use: BTreeSet::new(),
            asked: Turns::new(THREADS_PER_ACCOUNT),
            ahead: VecDeque::new(),
            next_file: 0,
            evicted: Vec::new(),
        }
    }

    pub(crate) fn bytes(&self) -> u64 {
        self.bytes
    }

    /// Returns the entry that has the whole chunks `range` of an object. If there is none, queues
    /// a download, unless one is under way.
    pub(crate) fn request(
        &mut self,
        account: &Arc<str>,
        stub: &Arc<Stub>,
        range: &Range<u64>,
        now: Instant,
    ) -> Result<Cached, RemoteError> {
        let key =
            self.covering(stub.name(), range).unwrap_or((stub.name(), range.start, range.end));
        if let Some(cached) = self.touch(key, now, Instant::EARLIEST) {
            return Ok(cached);
        }

        let known = self.entries.get(&key);
        let must_queue = known.is_none_or(|entry| match entry.phase {
            Phase::Waiting(_) => entry.asked.is_none(),
            Phase::Failed { at } => at.saturating_add(RETRY_AFTER) <= now,
            Phase::Running | Phase::Ready { .. } => false,
        });
        if must_queue && self.asked.waiting(account) >= MAX_WAITING {
            return Err(RemoteError::Unavailable("the account has too many downloads".to_owned()));
        }
        let fresh = Entry { phase: Phase::Running, asked: None, failure: None };
        let entry = self.entries.entry(key).or_insert(fresh);
        if must_queue {
            entry.phase = Phase::Waiting(stub.clone());
            self.asked.push(account, key);
        }

        let asked = *entry.asked.get_or_insert(now);
        Err(match &entry.failure {
            Some(cause) => RemoteError::Unavailable(cause.clone()),
            None if asked.saturating_add(SLOW_AFTER) <= now => RemoteError::Slow,
            None => RemoteError::Fetching,
        })
    }

    /// Queues a whole object that a reader will need soon. Returns whether it was queued.
    pub(crate) fn read_ahead(&mut self, account: &Arc<str>, stub: Arc<Stub>, now: Instant) -> bool {
        let key = (stub.name(), 0, stub.block_bytes());
        if self.entries.contains_key(&key) {
            if let Some(Entry { phase: Phase::Ready { held_until, .. }, .. }) =
                self.entries.get(&key)
            {
                self.touch(key, now, *held_until);
            }
            return false;
        }
        // The oldest hint is the one that its reader has most likely passed.
        if self.ahead.len() >= MAX_WAITING_AHEAD
            && let Some((_, oldest)) = self.ahead.pop_front()
            && self.is_only_ahead(&oldest)
        {
            self.entries.remove(&oldest);
        }
        self.entries.insert(key, Entry { phase: Phase::Waiting(stub), asked: None, failure: None });
        self.ahead.push_back((account.clone(), key));
        true
    }

    /// Makes the entries of an object that a reader has passed the first to be evicted.
    pub(crate) fn pass(&mut self, name: ObjectName) {
        let keys = Vec::from_iter(self.entries.range(keys_of(name)).map(|(key, _)| *key));
        for key in keys {
            match self.entries.get(&key).map(|entry| &entry.phase) {
                Some(Phase::Ready { held_until, .. }) => {
                    self.touch(key, Instant::EARLIEST, *held_until);
                }
                _ if self.is_only_ahead(&key) => drop(self.entries.remove(&key)),
                _ => {}
            }
        }
    }

    /// Returns the next download for which there is room.
    pub(crate) fn start(&mut self, now: Instant) -> Option<Download> {
        // The next reader keeps its turn while it waits for room, so that smaller requests cannot
        // starve it.
        if let Some((_, &key)) = self.asked.peek() {
            if !self.make_room(len(&key), |_, held_until| held_until <= now) {
                return None;
            }
            let (account, key) = self.asked.start()?;
            return self.begin(account, key);
        }

        let mut ahead = std::mem::take(&mut self.ahead);
        ahead.retain(|(_, key)| self.is_only_ahead(key));
        self.ahead = ahead;
        let is_idle = |used: Instant, held_until| used.saturating_add(HOLD).max(held_until) <= now;
        for position in 0..self.ahead.len() {
            let (account, key) = self.ahead[position].clone();
            if !self.asked.start_other(&account) {
                continue;
            }
            if len(&key) > self.capacity || !self.make_room(len(&key), is_idle) {
                self.asked.end(&account);
                return None;
            }
            self.ahead.remove(position);
            return self.begin(account, key);
        }
        None
    }

    /// Whether [`Cache::start`] may return a download later, without a new request.
    pub(crate) fn has_waiting(&self) -> bool {
        self.asked.peek().is_some() || !self.ahead.is_empty()
    }

    /// Records the end of a download: whether the object is damaged, or why the download has failed.
    pub(crate) fn finish(
        &mut self,
        download: &Download,
        outcome: Result<bool, String>,
        now: Instant,
    ) {
        let Download { key, file, .. } = *download;
        self.asked.end(&download.account);
        let entry = self.entries.get_mut(&key).expect("a running entry is never removed");
        match outcome {
            Ok(is_damaged) => {
                let held_until = if entry.asked.is_some() { now.saturating_add(HOLD) } else { now };
                let cached = Cached { key, file, is_damaged };
                entry.phase = Phase::Ready { cached, used: now, held_until };
                entry.failure = None;
                self.by_use.insert((now, key));
            }
            Err(cause) => {
                entry.phase = Phase::Failed { at: now };
                entry.failure = Some(cause);
                self.bytes -= len(&key);
                self.evicted.push(file);
            }
        }
    }

    /// Evicts an entry whose file has turned out to be unusable.
    pub(crate) fn discard(&mut self, cached: Cached) {
        let phase = self.entries.get(&cached.key).map(|entry| &entry.phase);
        if matches!(phase, Some(Phase::Ready { cached: known, .. }) if *known == cached) {
            self.evict(cached.key);
        }
    }

    /// Evicts the ready entries of an object.
    pub(crate) fn forget(&mut self, name: ObjectName) {
        let keys = Vec::from_iter(self.entries.range(keys_of(name)).map(|(key, _)| *key));
        keys.into_iter().for_each(|key| self.evict(key));
    }

    /// Evicts the entries that were last used before `since`, and forgets old failures.
    pub(crate) fn expire(&mut self, since: Instant, now: Instant) {
        let unused = self.by_use.iter().take_while(|(used, _)| *used < since);
        Vec::from_iter(unused.map(|(_, key)| *key)).into_iter().for_each(|key| self.evict(key));
        self.entries.retain(|_, entry| match entry.phase {
            Phase::Failed { at } => now < at.saturating_add(FAILURE_KEPT),
            _ => true,
        });
    }

    /// Takes the files that must be removed.
    pub(crate) fn take_evicted(&mut self) -> Vec<u64> {
        std::mem::take(&mut self.evicted)
    }

    /// The best entry that covers `range`: a ready one, else one under way, else one that waits.
    fn covering(&self, name: ObjectName, range: &Range<u64>) -> Option<Key> {
        let entries = self.entries.range((name, 0, 0)..=(name, range.start, u64::MAX));
        let rank = |key: &Key, entry: &Entry| match entry.phase {
            Phase::Ready { .. } => Some(0),
            Phase::Running => Some(1),
            // A hint that has found no room or has failed must not enlarge a small request.
            _ if entry.asked.is_none() && len(key) > range.end - range.start => None,
            Phase::Waiting(_) | Phase::Failed { .. } => Some(2),
        };
        let covering = entries.filter(|((_, _, end), _)| *end >= range.end);
        let ranked = covering.filter_map(|(key, entry)| Some((rank(key, entry)?, *key)));
        ranked.min().map(|(_, key)| key)
    }

    fn is_only_ahead(&self, key: &Key) -> bool {
        matches!(self.entries.get(key), Some(Entry { phase: Phase::Waiting(_), asked: None, .. }))
    }

    /// Sets the times of an entry, if it is ready.
    fn touch(&mut self, key: Key, time: Instant, until: Instant) -> Option<Cached> {
        let Phase::Ready { cached, used, held_until } = &mut self.entries.get_mut(&key)?.phase
        else {
            return None;
        };
        self.by_use.remove(&(*used, key));
        self.by_use.insert((time, key));
        *used = time;
        *held_until = until;
        Some(*cached)
    }

    fn begin(&mut self, account: Arc<str>, key: Key) -> Option<Download> {
        let entry = self.entries.get_mut(&key).expect("a queued entry is never removed");
        let Phase::Waiting(stub) = std::mem::replace(&mut entry.phase, Phase::Running) else {
            unreachable!("an entry is queued once");
        };
        self.bytes += len(&key);
        self.next_file += 1;
        Some(Download { key, file: self.next_file, stub, account })
    }

    /// Evicts entries until `bytes` more fit. `may_evict` gets the time of an entry's last use, and
    /// the end of its hold. Evicts nothing if that would not make enough room.
    fn make_room(&mut self, bytes: u64, may_evict: impl Fn(Instant, Instant) -> bool) -> bool {
        let mut excess = self.bytes.saturating_sub(self.capacity.saturating_sub(bytes));
        let mut victims = Vec::new();
        for (used, key) in &self.by_use {
            if excess == 0 {
                break;
            }
            if let Some(Entry { phase: Phase::Ready { held_until, .. }, .. }) =
                self.entries.get(key)
                && may_evict(*used, *held_until)
            {
                excess = excess.saturating_sub(len(key));
                victims.push(*key);
            }
        }
        if excess == 0 {
            victims.into_iter().for_each(|key| self.evict(key));
        }
        excess == 0
    }

    /// Removes an entry, if it is ready.
    fn evict(&mut self, key: Key) {
        if let Some(Entry { phase: Phase::Ready { cached, used, .. }, .. }) = self.entries.get(&key)
        {
            self.by_use.remove(&(*used, key));
            self.evicted.push(cached.file);
            self.bytes -= len(&key);
            self.entries.remove(&key);
        }
    }
}
