//! Latency tracking when the requestor and the responder are on different servers. Each server
//! measures one half.
//!
//! The responder's server times the service itself and reports to the requestor's server, which
//! knows the total time.

use super::{LatencyReport, Measurement, Responder, TrackedRequest, sampling::HeaderMap};
use crate::peers::ClientShared;
use cluster_links::gateways::replies::routed_reply;
use parking_lot::Mutex;
use parser::compat::json_write;
use serde::{Deserialize, Serialize};
use std::collections::HashMap;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant};

/// The maximum number of cross-server requests that are measured at a time; further requests are
/// not measured.
const MAX_REQUESTS: usize = 1 << 14;
/// No server generates a longer reply subject for a measured request, but a leafnode may send any
/// subject.
const MAX_REPLY_BYTES: usize = 128;
/// Replies that take longer are not measured.
const TIMEOUT: Duration = Duration::from_secs(120);
/// The shortest time between two scans of a full table for entries that have timed out.
const SCAN_INTERVAL: Duration = Duration::from_secs(1);

/// The half of a measurement that one of the two servers has taken.
pub enum PartialLatency {
    /// The requestor's side: the time until the response, and the request's reply subject.
    Ours(LatencyReport, Vec<u8>),
    /// The responder's side: the service time, to be sent to the other server.
    Theirs(SentMeasurement),
}

impl PartialLatency {
    /// Returns the total size of the strings that clients control.
    pub fn text_bytes(&self) -> usize {
        match self {
            PartialLatency::Ours(report, _) => report.text_bytes(),
            PartialLatency::Theirs(sent) => sent.m2.text_bytes(),
        }
    }
}

/// The measurement that the responder's server sends.
#[derive(Serialize)]
pub struct SentMeasurement {
    account: String,
    req_id: String,
    m2: Measurement,
}

impl SentMeasurement {
    /// Returns the subject for sending the measurement, built from the other server's name hash,
    /// which precedes `.T` in the reply subject.
    pub fn subject(&self) -> Vec<u8> {
        let name = self.req_id.rsplit('.').nth(1).unwrap_or_default();
        format!("$SYS.LATENCY.M2.{name}").into_bytes()
    }

    /// Serialises the measurement as an event with the given id.
    pub fn into_json(mut self, id: String) -> Vec<u8> {
        self.m2.id = id;
        // Plain structures in memory always serialise.
        json_write::to_vec(&self).unwrap_or_default()
    }
}

/// A `SentMeasurement` as received from another server.
#[derive(Deserialize)]
struct ReceivedLatency {
    req_id: String,
    m2: ReceivedMeasurement,
}

#[derive(Deserialize)]
struct ReceivedMeasurement {
    #[serde(default)]
    responder: serde_json::Value,
    #[serde(default)]
    service: i64,
}

/// The measured requests that came from other servers and were delivered to local clients.
#[derive(Default)]
pub struct Requests {
    any: AtomicBool,
    waiting: Mutex<OpenMeasurements<TrackedRequest>>,
}

impl Requests {
    /// Returns whether a reply subject has the suffix that marks a measured request.
    pub(crate) fn is_measured(reply: &[u8]) -> bool {
        reply.starts_with(b"_R_.") && reply.ends_with(b".T") && reply.len() <= MAX_REPLY_BYTES
    }

    /// Starts timing a request that was delivered to a local client.
    pub fn delivered(&self, reply: &[u8]) {
        let tracked = TrackedRequest::new(None, false, HeaderMap::new());
        let now = tracked.since;
        self.waiting.lock().add(reply.to_vec(), tracked, now);
        self.any.store(true, Ordering::Release);
    }

    /// Ends the timing when a local client responds.
    pub fn replied(
        &self,
        account: &str,
        reply: &[u8],
        responder: &ClientShared,
    ) -> Option<SentMeasurement> {
        if !self.any.load(Ordering::Acquire) {
            return None;
        }
        let tracked = self.waiting.lock().remove(reply)?;
        Some(SentMeasurement {
            account: account.to_owned(),
            req_id: String::from_utf8_lossy(reply).into_owned(),
            m2: tracked.replied(responder),
        })
    }
}

enum KnownHalf {
    Ours(Box<LatencyReport>),
    Theirs(ReceivedMeasurement),
}

/// Partial measurements that wait for their other half, by reply subject.
#[derive(Default)]
pub struct PartialLatencies(OpenMeasurements<KnownHalf>);

impl PartialLatencies {
    /// Adds this server's half. Returns the complete report if the other half has arrived.
    pub fn ours(
        &mut self,
        report: LatencyReport,
        reply: Vec<u8>,
        now: Instant,
    ) -> Option<LatencyReport> {
        match self.0.remove(&reply) {
            Some(KnownHalf::Theirs(theirs)) => Some(merged(report, theirs)),
            _ => {
                self.0.add(reply, KnownHalf::Ours(Box::new(report)), now);
                None
            }
        }
    }

    /// Adds another server's half. Returns the complete report if this server's half is there.
    pub fn theirs(
        &mut self,
        message: &[u8],
        now: Instant,
    ) -> Result<Option<LatencyReport>, serde_json::Error> {
        let received: ReceivedLatency = serde_json::from_slice(message)?;
        // Go servers include the gateway routing prefix in the request id.
        let named = received.req_id.as_bytes();
        let reply = routed_reply(named).map_or(named, |way| way.subject).to_vec();
        Ok(match self.0.remove(&reply) {
            Some(KnownHalf::Ours(report)) => Some(merged(*report, received.m2)),
            _ => {
                self.0.add(reply, KnownHalf::Theirs(received.m2), now);
                None
            }
        })
    }

    /// Drops the partial measurements whose other half has timed out.
    pub fn expire(&mut self, now: Instant) {
        self.0.expire(now);
    }
}

/// Unfinished measurements by reply subject.
///
/// Invariant: there are at most [`MAX_REQUESTS`].
struct OpenMeasurements<T> {
    entries: HashMap<Vec<u8>, (Instant, T)>,
    next_scan: Option<Instant>,
}

impl<T> Default for OpenMeasurements<T> {
    fn default() -> Self {
        OpenMeasurements { entries: HashMap::new(), next_scan: None }
    }
}

impl<T> OpenMeasurements<T> {
    /// Adds an entry if there is room.
    fn add(&mut self, reply: Vec<u8>, entry: T, now: Instant) {
        if self.entries.len() >= MAX_REQUESTS && self.next_scan.is_none_or(|at| at <= now) {
            self.expire(now);
        }
        if self.entries.len() < MAX_REQUESTS {
            self.entries.insert(reply, (now, entry));
        }
    }

    fn remove(&mut self, reply: &[u8]) -> Option<T> {
        self.entries.remove(reply).map(|(_, entry)| entry)
    }

    fn expire(&mut self, now: Instant) {
        self.entries.retain(|_, (since, _)| now.saturating_duration_since(*since) < TIMEOUT);
        self.next_scan = Some(now + SCAN_INTERVAL);
    }
}

/// Combines both halves. The system time is the total minus the service time and the responder's
/// round trip.
fn merged(mut report: LatencyReport, theirs: ReceivedMeasurement) -> LatencyReport {
    let measured = &mut report.measurement;
    let rtt = theirs.responder.get("rtt").and_then(serde_json::Value::as_i64).unwrap_or(0);
    measured.system = measured.service.saturating_sub(theirs.service.saturating_add(rtt)).max(0);
    measured.service = theirs.service.max(0);
    measured.responder = Some(Responder::Elsewhere(theirs.responder));
    report
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_full_table_is_scanned_for_expired_measurements_once_per_interval() {
        let start = Instant::now();
        let mut waiting = OpenMeasurements::<()>::default();
        for n in 0..MAX_REQUESTS {
            waiting.add(n.to_le_bytes().to_vec(), (), start);
        }

        let scanned = start + (TIMEOUT - SCAN_INTERVAL / 2);
        waiting.add(b"a".to_vec(), (), scanned);
        waiting.add(b"b".to_vec(), (), start + TIMEOUT);
        assert_eq!(waiting.entries.len(), MAX_REQUESTS);

        waiting.add(b"c".to_vec(), (), scanned + SCAN_INTERVAL);
        assert_eq!(waiting.remove(b"c"), Some(()));
        assert!(waiting.entries.is_empty());
    }
}
