//! Services whose requestor and responder are on different servers: each of them measures a part (spec 04 §9).
//!
//! The server of the responder times the service itself and tells the other one, which knows the whole way.

use super::{Measurement, Report, Responder, Tracked, sampling::HeaderMap};
use crate::core::peers::ClientShared;
use cluster::links::gateways::replies::way_back;
use parking_lot::Mutex;
use serde::{Deserialize, Serialize};
use std::collections::HashMap;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant};

/// Requests of other servers that are measured at a time; more are not.
const MAX_REQUESTS: usize = 1 << 14;
/// Answers that take longer are not measured.
const PATIENCE: Duration = Duration::from_secs(120);

/// What one of the two servers has measured.
pub enum Half {
    /// The way from the requestor to the answer, and the reply subject of the request.
    Ours(Report, Vec<u8>),
    /// The service, for the other server.
    Theirs(Told),
}

/// What the server of the responder tells.
#[derive(Serialize)]
pub struct Told {
    account: String,
    req_id: String,
    m2: Measurement,
}

impl Told {
    /// Where it is told: the reply subject ends with the name of the other server and `T`.
    pub fn subject(&self) -> Vec<u8> {
        let name = self.req_id.rsplit('.').nth(1).unwrap_or_default();
        format!("$SYS.LATENCY.M2.{name}").into_bytes()
    }

    /// The message.
    pub fn into_json(mut self, id: String) -> Vec<u8> {
        self.m2.id = id;
        // Plain structures in memory always serialise.
        crate::base::json::to_vec(&self).unwrap_or_default()
    }
}

/// The same as it comes from another server.
#[derive(Deserialize)]
struct Heard {
    req_id: String,
    m2: HeardMeasurement,
}

#[derive(Deserialize)]
struct HeardMeasurement {
    #[serde(default)]
    responder: serde_json::Value,
    #[serde(default)]
    service: i64,
}

/// Requests of other servers that were delivered to clients here.
#[derive(Default)]
pub struct Requests {
    any: AtomicBool,
    waiting: Mutex<HashMap<Box<[u8]>, Tracked>>,
}

impl Requests {
    /// Whether a reply subject says that its request is measured.
    pub fn is_measured(reply: &[u8]) -> bool {
        reply.starts_with(b"_R_.") && reply.ends_with(b".T")
    }

    /// A request was delivered.
    pub fn delivered(&self, reply: &[u8]) {
        let mut waiting = self.waiting.lock();
        if waiting.len() >= MAX_REQUESTS {
            waiting.retain(|_, tracked| tracked.since.elapsed() < PATIENCE);
        }
        if waiting.len() < MAX_REQUESTS {
            waiting.insert(reply.into(), Tracked::new(None, false, HeaderMap::new()));
            self.any.store(true, Ordering::Release);
        }
    }

    /// A client answers it.
    pub fn answered(&self, account: &str, reply: &[u8], responder: &ClientShared) -> Option<Told> {
        if !self.any.load(Ordering::Acquire) {
            return None;
        }
        let tracked = self.waiting.lock().remove(reply)?;
        Some(Told {
            account: account.to_owned(),
            req_id: String::from_utf8_lossy(reply).into_owned(),
            m2: tracked.answered(responder),
        })
    }
}

enum Known {
    Ours(Box<Report>),
    Theirs(HeardMeasurement),
}

/// Halves that wait for the other one, by reply subject.
#[derive(Default)]
pub struct Halves(HashMap<Vec<u8>, (Instant, Known)>);

impl Halves {
    /// What this server has measured. The whole, if the other half is there.
    pub fn ours(&mut self, report: Report, reply: Vec<u8>, now: Instant) -> Option<Report> {
        match self.0.remove(&reply) {
            Some((_, Known::Theirs(theirs))) => Some(merged(report, theirs)),
            _ => {
                self.add(reply, Known::Ours(Box::new(report)), now);
                None
            }
        }
    }

    /// What another server has told.
    pub fn theirs(&mut self, message: &[u8], now: Instant) -> Result<Option<Report>, String> {
        let heard: Heard = serde_json::from_slice(message).map_err(|e| e.to_string())?;
        // Servers of the reference name the request with the way back to this cluster.
        let named = heard.req_id.as_bytes();
        let reply = way_back(named).map_or(named, |way| way.subject).to_vec();
        Ok(match self.0.remove(&reply) {
            Some((_, Known::Ours(report))) => Some(merged(*report, heard.m2)),
            _ => {
                self.add(reply, Known::Theirs(heard.m2), now);
                None
            }
        })
    }

    fn add(&mut self, reply: Vec<u8>, known: Known, now: Instant) {
        if self.0.len() >= MAX_REQUESTS {
            self.expire(now);
        }
        if self.0.len() < MAX_REQUESTS {
            self.0.insert(reply, (now, known));
        }
    }

    /// Forgets those whose other half will not come any more.
    pub fn expire(&mut self, now: Instant) {
        self.0.retain(|_, (since, _)| now.saturating_duration_since(*since) < PATIENCE);
    }
}

/// What neither the service nor the way to its responder took is the system's time.
fn merged(mut report: Report, theirs: HeardMeasurement) -> Report {
    let measured = &mut report.measurement;
    let rtt = theirs.responder.get("rtt").and_then(serde_json::Value::as_i64).unwrap_or(0);
    measured.system = measured.service.saturating_sub(theirs.service.saturating_add(rtt)).max(0);
    measured.service = theirs.service.max(0);
    measured.responder = Some(Responder::Elsewhere(theirs.responder));
    report
}
