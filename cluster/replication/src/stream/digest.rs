//! Compares the replicas of a stream in the background.
//!
//! The leader proposes a [`Marker::Digest`]. At that entry, every replica hashes the same bounded
//! part of its messages. The leader then proposes its hash in a [`Marker::Compare`], and a follower
//! with a different hash reports the difference, and starts a [dispute](super::dispute).
//!
//! Under a Go leader, each replica expires messages by its own clock. The hash therefore leaves out
//! messages with a TTL, and messages older than half of `max_age`. A replica that cannot be sure of
//! its hash produces no hash.

use jetstream_api::headers;
use jetstream_api::types::StreamSequence;
use jetstream_store::Store;
use jetstream_store::filter::SubjectFilter;
use jetstream_util::time::{Now, Time};
use std::sync::{Arc, OnceLock};
use xxhash_rust::xxh64::Xxh64;

/// The size of one part, which is limited because the stream waits while the part is read. All
/// replicas must agree on this value and on `MESSAGE_BYTES`, so changing either requires a new
/// marker.
const MAX_PART_BYTES: u64 = 1 << 20;
/// The bytes charged for each message in addition to its own size.
const MESSAGE_BYTES: u64 = 128;
/// The minimum time between two reports from one replica.
const REPORT_INTERVAL: Time = Time::from_secs(60);

/// A replica's result for one part of a stream.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct Digest {
    pub(crate) hash: Option<u64>,
    pub first: StreamSequence,
    pub last: StreamSequence,
    pub(crate) bytes: u64,
    /// The replica's first sequence.
    pub(crate) start: StreamSequence,
}

impl Digest {
    fn of(store: &mut dyn Store, first: StreamSequence, since: i64, now: Now) -> Digest {
        let start = store.fast_state().first_seq;
        // Comparing remote blocks would download all of them in every pass.
        if let Some(remote) = store.remote().filter(|remote| first.get() <= remote.last_seq) {
            return Digest { hash: None, first, last: remote.last_seq.into(), bytes: 0, start };
        }

        let max_age = store.config().max_age;
        let mut is_sure = max_age <= 0 || now.wall.nanos().saturating_sub(max_age) < since;
        let mut hasher = Xxh64::new(0);
        let mut hashed = 0;
        let mut skipped = 0;
        let mut last = first.previous();
        while hashed < MAX_PART_BYTES && skipped < MAX_PART_BYTES {
            let found = store.load_next(&SubjectFilter::All, last.next());
            is_sure &= found.is_ok();
            let Some(message) = found.ok().and_then(|found| found.found()) else {
                last = store.fast_state().last_seq;
                break;
            };

            last = message.sequence();
            let parts = [message.subject(), message.header(), message.payload()];
            let bytes = MESSAGE_BYTES + parts.iter().map(|part| part.len() as u64).sum::<u64>();
            let time = message.timestamp().nanos();
            if time < since || headers::value(message.header(), headers::TTL).is_some() {
                skipped += bytes;
                continue;
            }

            hashed += bytes;
            hasher.update(&last.get().to_le_bytes());
            hasher.update(&time.to_le_bytes());
            for part in parts {
                hasher.update(&(part.len() as u64).to_le_bytes());
                hasher.update(part);
            }
        }

        // If the skipped messages reach the size limit of the part, the part may end at a different
        // sequence on another replica.
        is_sure &= skipped < MAX_PART_BYTES && store.lost().is_none();
        let hash = is_sure.then(|| hasher.digest());
        Digest { hash, first, last, bytes: hashed + skipped, start }
    }
}

/// One replica's latest digest.
#[derive(Default)]
pub(crate) struct ReplicaDigest {
    pub(crate) latest: Option<(u64, Arc<OnceLock<Digest>>)>,
    next_report: Time,
}

impl ReplicaDigest {
    /// Returns the work for a [`Marker::Digest`], which must run before the next entry is applied.
    pub(super) fn begin(
        &mut self,
        id: u64,
        from: u64,
        since: i64,
        now: Now,
    ) -> impl FnOnce(&mut dyn Store) + Send + use<> {
        let result = Arc::new(OnceLock::new());
        self.latest = Some((id, result.clone()));
        move |store: &mut dyn Store| {
            result.get_or_init(|| Digest::of(store, from.into(), since, now));
        }
    }

    pub(crate) fn result(&self, id: u64) -> Option<Digest> {
        self.latest.as_ref().filter(|(latest, _)| *latest == id)?.1.get().copied()
    }

    /// Returns this replica's digest for a [`Marker::Compare`], and whether the digest matches the
    /// leader's `hash`. Returns `None` if this replica has no hash for the part.
    pub(crate) fn compare(&self, id: u64, hash: u64) -> Option<(Digest, bool)> {
        let digest = self.result(id)?;
        Some((digest, digest.hash? == hash))
    }

    /// Returns whether a difference should be reported now. Reports are rate-limited because a
    /// large stream may differ in every part.
    pub(super) fn may_report(&mut self, now: Time) -> bool {
        let is_due = self.next_report <= now;
        if is_due {
            self.next_report = now + REPORT_INTERVAL;
        }
        is_due
    }
}
