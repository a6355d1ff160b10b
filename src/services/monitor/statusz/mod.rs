//! `/statusz`: the figures of the status page, for the whole cluster.
//!
//! * [`gather`] asks the servers for their monitoring documents, of which [`reports`] reads a part;
//! * [`snapshot`] joins them into rows of [`servers`], [`assets`] (streams and consumers) and
//!   [`links`], and adds this server's [`clients`] and the [`problems`] of all servers;
//! * [`selection`] filters, sorts and cuts the rows for one request.
//!
//! The port has no login, so requests must not determine how much work the cluster does. All
//! requests are answered from one cached snapshot. One thread at a time gathers the next snapshot,
//! and only while requests arrive. The pause between two snapshots grows with the size of the
//! previous snapshot. A figure that no server has reported is `null`.

mod assets;
mod clients;
mod gather;
mod links;
mod problems;
mod reports;
mod selection;
mod servers;
mod snapshot;

pub(crate) use reports::extended_varz;

use super::response::{self, Response};
use crate::server::ServerServices;
use nats_base::http::query::Query;
use parking_lot::{Condvar, Mutex};
use parser::compat::json_write;
use selection::Selection;
use serde::Serialize;
use snapshot::Snapshot;
use std::sync::Arc;
use std::time::{Duration, Instant};

/// The minimum pause between gathering two snapshots.
const MIN_PAUSE: Duration = Duration::from_secs(1);
/// The pause for each replica, account or leafnode that was gathered: 7.5 s for 10,000 consumers
/// with three replicas.
const PAUSE_PER_ITEM: Duration = Duration::from_micros(250);
/// A snapshot is dropped when no request has come for this long after its pause.
const KEPT: Duration = Duration::from_secs(15);
/// How long the request that triggers a new snapshot waits for it, before it is answered from the
/// previous snapshot.
const SHORT_WAIT: Duration = Duration::from_millis(150);
/// How long a request waits when there is no previous snapshot. It holds one of the few render
/// threads meanwhile.
const FIRST_WAIT: Duration = Duration::from_secs(10);

/// The cached snapshot.
#[derive(Default)]
pub struct SnapshotCache {
    cache: Mutex<Cache>,
    gathered: Condvar,
}

#[derive(Default)]
struct Cache {
    snapshot: Option<Arc<Snapshot>>,
    /// The earliest time to gather the next snapshot.
    due: Option<Instant>,
    is_gathering: bool,
}

/// The condition of a server, stream, consumer or link, from the best to the worst.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize)]
#[serde(rename_all = "lowercase")]
enum Condition {
    Ok,
    /// A stream or consumer was just created, and no leader has reported it yet.
    Starting,
    /// A consumer is paused.
    Paused,
    /// A consumer has more pending messages than it delivers within a few seconds.
    Behind,
    /// A consumer has pending messages, but no client is requesting or acknowledging messages.
    Stalled,
    /// The server that has the information has not reported.
    Unknown,
    /// A replica is missing or behind, a server fails its health check, or a problem is a warning.
    Degraded,
    /// A server, stream or consumer runs, but has a critical problem.
    Failing,
    /// A stream or consumer has no leader or no quorum, or a server or link cannot be reached.
    Unavailable,
}

impl Cache {
    /// Returns whether the caller must start gathering a snapshot.
    fn begin(&mut self, now: Instant) -> bool {
        let begins = !self.is_gathering && self.due.is_none_or(|due| due <= now);
        self.is_gathering |= begins;
        begins
    }

    /// Records that a snapshot with that many items has been gathered.
    fn end(&mut self, items: usize, now: Instant) {
        let pause = PAUSE_PER_ITEM.saturating_mul(u32::try_from(items).unwrap_or(u32::MAX));
        self.is_gathering = false;
        self.due = Some(now + pause.max(MIN_PAUSE));
    }
}

impl SnapshotCache {
    /// Frees the snapshot when nobody has requested the page for a while.
    pub fn tidy(&self, now: Instant) {
        let mut cache = self.cache.lock();
        if !cache.is_gathering && cache.due.is_some_and(|due| due + KEPT < now) {
            *cache = Cache::default();
        }
    }

    /// Returns the latest snapshot, or `None` if the first snapshot is not ready in time. Starts
    /// gathering a new snapshot if one is due.
    fn snapshot(&self, server: &Arc<ServerServices>) -> Option<Arc<Snapshot>> {
        let mut cache = self.cache.lock();
        let begins = cache.begin(Instant::now());
        if begins {
            let server = server.clone();
            let previous = cache.snapshot.clone();
            let thread = std::thread::Builder::new().name("monitor-status".to_owned());
            if thread.spawn(move || renew(&server, previous.as_deref())).is_err() {
                cache.end(0, Instant::now());
            }
        }
        if begins || cache.snapshot.is_none() {
            let wait = if cache.snapshot.is_none() { FIRST_WAIT } else { SHORT_WAIT };
            self.gathered.wait_while_for(&mut cache, |cache| cache.is_gathering, wait);
        }
        cache.snapshot.clone()
    }
}

/// Gathers a snapshot and caches it. Rates are the growth of counters since `previous`.
fn renew(server: &ServerServices, previous: Option<&Snapshot>) {
    let snapshot = Snapshot::new(server, gather::gather(server), previous);
    let status = &server.monitor.status;
    let mut cache = status.cache.lock();
    cache.end(snapshot.items, Instant::now());
    cache.snapshot = Some(Arc::new(snapshot));
    status.gathered.notify_all();
}

/// The error text while the first snapshot is not ready.
pub(crate) const NOT_READY: &str = "The figures are still being gathered";

/// Returns the JSON for a query, or `None` if the first snapshot is not ready in time. See
/// `docs/monitoring-a-cluster.md` for the parameters. The call waits for the thread `system`.
///
/// # Errors
/// Returns the body of the 400 response.
pub(crate) fn document(
    server: &Arc<ServerServices>,
    query: &Query,
) -> Result<Option<Vec<u8>>, String> {
    let selection = Selection::from_query(query)?;
    let Some(snapshot) = server.monitor.status.snapshot(server) else { return Ok(None) };
    // A structure in memory always serialises.
    Ok(Some(json_write::to_vec(&selection.document(&snapshot)?).unwrap_or_default()))
}

/// Answers a request over HTTP.
///
/// # Errors
/// Returns the body of the 400 response.
pub(crate) fn statusz(server: &Arc<ServerServices>, query: &Query) -> Result<Response, String> {
    Ok(match document(server, query)? {
        Some(body) => Response::json(response::Status::Ok, body),
        None => Response::error(response::Status::ServiceUnavailable, NOT_READY),
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn status_snapshots_never_overlap_and_a_larger_one_delays_the_next_one_longer() {
        let (mut cache, start) = (Cache::default(), Instant::now());
        let at = |milliseconds| start + Duration::from_millis(milliseconds);
        assert!(cache.begin(at(0)));
        assert!(!cache.begin(at(60_000)), "the first one has not ended");
        cache.end(3, at(60_000));
        assert!(!cache.begin(at(60_999)));
        assert!(cache.begin(at(61_000)));
        cache.end(30_000, at(62_000));
        assert!(!cache.begin(at(69_499)));
        assert!(cache.begin(at(69_500)));
    }
}
