//! Latency tracking for exported services.
//!
//! [`sampling`] selects some of the requests to a service that has the `latency` option. The state
//! of a selected request is a [`TrackedRequest`], which is stored with the pending response. When
//! the response arrives or the request fails, a [`Measurement`] goes to the system account's
//! thread, which publishes it in the service's account. No measurement is built if its subject has
//! no subscribers.
//!
//! Responses of internal clients are not measured, as in the Go server.

mod partial;
pub(crate) mod sampling;

pub use partial::{PartialLatencies, PartialLatency, Requests};

use crate::account::{Account, ServiceExport};
use crate::events::Events;
use crate::peers::{ClientInfo, ClientShared};
use nats_base::format::{Time, nanos};
use parser::compat::json_write;
use sampling::HeaderMap;
use serde::Serialize;
use std::sync::{Arc, OnceLock, Weak};
use std::time::{Instant, SystemTime};

const TYPE: &str = "io.nats.server.metric.v1.service_latency";

/// A sampled request that is waiting for its response.
pub struct TrackedRequest {
    requestor: Option<Arc<ClientShared>>,
    share: bool,
    header: HeaderMap,
    at: SystemTime,
    since: Instant,
}

/// The reason why there is no response to measure.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum MissingReply {
    /// The request has no reply subject.
    NoReply,
    /// The requestor has unsubscribed from the reply subject.
    InterestLost,
    /// No subscriber received the request.
    NoDelivery,
    /// The reply took too long.
    Timeout,
}

impl MissingReply {
    fn status(self) -> (u16, &'static str) {
        match self {
            MissingReply::NoReply => (400, "Bad Request"),
            MissingReply::InterestLost => (408, "Request Timeout"),
            MissingReply::NoDelivery => (503, "Service Unavailable"),
            MissingReply::Timeout => (504, "Service Timeout"),
        }
    }
}

impl TrackedRequest {
    /// Starts tracking a request; `header` holds the headers that triggered the sampling. `share`
    /// means that the service receives full details of the requestor.
    pub fn new(
        requestor: Option<&Arc<ClientShared>>,
        share: bool,
        header: HeaderMap,
    ) -> TrackedRequest {
        TrackedRequest {
            requestor: requestor.cloned(),
            share,
            header,
            at: SystemTime::now(),
            since: Instant::now(),
        }
    }

    /// The headers that triggered the sampling.
    pub fn header(&self) -> &HeaderMap {
        &self.header
    }

    /// Measures a response that came from another server, which measures the service itself.
    fn replied_elsewhere(&self) -> Measurement {
        let elapsed = self.since.elapsed();
        let mut measured = self.measurement(200, "");
        let requestor_rtt = measured.requestor.as_ref().map(ClientInfo::rtt).unwrap_or_default();
        measured.service = nanos(elapsed);
        measured.total = nanos(requestor_rtt.saturating_add(elapsed));
        measured
    }

    fn measurement(&self, status: u16, description: &'static str) -> Measurement {
        let requestor = self.requestor.as_ref().map(|client| ClientInfo::shown(client, self.share));
        let rtt = requestor.as_ref().map(ClientInfo::rtt).unwrap_or_default();
        Measurement {
            kind: TYPE,
            id: String::new(),
            timestamp: Time::utc(SystemTime::now()),
            status,
            description,
            requestor,
            responder: None,
            header: self.header.clone(),
            start: Time::utc(self.at.checked_sub(rtt).unwrap_or(self.at)),
            service: 0,
            system: 0,
            total: 0,
        }
    }

    /// Measures a response from a local client.
    fn replied(&self, responder: &ClientShared) -> Measurement {
        let now = Instant::now();
        let elapsed = self.since.elapsed();
        let responder = ClientInfo::shown(responder, true);
        let mut measured = self.measurement(200, "");
        let requestor_rtt = measured.requestor.as_ref().map(ClientInfo::rtt).unwrap_or_default();
        let responder_rtt = responder.rtt();
        measured.service = nanos(elapsed.saturating_sub(responder_rtt));
        let mut total = requestor_rtt.saturating_add(elapsed);
        if !responder_rtt.is_zero() {
            let system = now.elapsed();
            measured.system = nanos(system);
            total = total.saturating_add(system);
        }
        measured.total = nanos(total);
        measured.responder = Some(Responder::Here(Box::new(responder)));
        measured
    }
}

/// The responder of a measured request.
#[derive(Clone, Debug, Serialize)]
#[serde(untagged)]
enum Responder {
    /// A client of this server.
    Here(Box<ClientInfo>),
    /// A client of another server, as described by that server.
    Elsewhere(serde_json::Value),
}

/// The latency metric that is published for one request. Times are in nanoseconds.
#[derive(Clone, Debug, Serialize)]
pub(crate) struct Measurement {
    #[serde(rename = "type")]
    kind: &'static str,
    id: String,
    timestamp: Time,
    status: u16,
    #[serde(skip_serializing_if = "str::is_empty")]
    description: &'static str,
    #[serde(skip_serializing_if = "Option::is_none")]
    requestor: Option<ClientInfo>,
    #[serde(skip_serializing_if = "Option::is_none")]
    responder: Option<Responder>,
    #[serde(skip_serializing_if = "HeaderMap::is_empty")]
    header: HeaderMap,
    start: Time,
    service: i64,
    system: i64,
    total: i64,
}

impl Measurement {
    fn text_bytes(&self) -> usize {
        let responder = match &self.responder {
            Some(Responder::Here(client)) => client.text_bytes(),
            Some(Responder::Elsewhere(client)) => client.to_string().len(),
            None => 0,
        };
        let requestor = self.requestor.as_ref().map_or(0, ClientInfo::text_bytes);
        requestor + responder + sampling::header_bytes(&self.header)
    }
}

/// A measurement and its destination.
pub struct LatencyReport {
    /// The account of the service.
    pub account: Arc<Account>,
    /// The subject.
    pub subject: String,
    measurement: Measurement,
}

impl LatencyReport {
    /// Returns the total size of the strings that clients control.
    pub fn text_bytes(&self) -> usize {
        self.measurement.text_bytes()
    }

    /// Serialises the measurement as an event with this id.
    pub fn into_json(self, id: String) -> Vec<u8> {
        let event = Measurement { id, ..self.measurement };
        // Plain structures in memory always serialise.
        json_write::to_vec(&event).unwrap_or_default()
    }
}

/// The sink for latency measurements, shared by all accounts of a server.
#[derive(Default)]
pub struct Results {
    system: OnceLock<Weak<dyn Events>>,
    /// The suffix of measured requests' reply subjects, which holds the hash of this server's name.
    suffix: OnceLock<Vec<u8>>,
    /// Requests of other servers' clients that are measured.
    pub requests: Requests,
}

impl Results {
    /// Starts publishing results through `system`, under this server's name.
    pub fn connect(&self, system: Weak<dyn Events>, server_name: &str) {
        // This is called once, at startup, so setting the two cells cannot fail.
        let hash = jetstream_util::base62::short_hash(server_name);
        let _ = self.suffix.set(format!(".{hash}.T").into_bytes());
        let _ = self.system.set(system);
    }

    /// The suffix of a measured request's reply subject, which tells the responder's server where
    /// to report.
    pub fn suffix(&self) -> &[u8] {
        self.suffix.get().map(Vec::as_slice).unwrap_or_default()
    }

    /// Reports a local client's response to a request of `export`, a service of `account`.
    pub fn replied(
        &self,
        account: &Arc<Account>,
        export: &ServiceExport,
        tracked: &TrackedRequest,
        responder: &ClientShared,
    ) {
        self.publish(account, export, || tracked.replied(responder));
    }

    /// Reports a response from another server to a request of `export` that had that reply subject.
    pub(crate) fn replied_elsewhere(
        &self,
        account: &Arc<Account>,
        export: &ServiceExport,
        tracked: &TrackedRequest,
        reply: &[u8],
    ) {
        let report = self.report(account, export, || tracked.replied_elsewhere());
        if let (Some(system), Some(report)) = (self.system.get().and_then(Weak::upgrade), report) {
            system.half_measured(PartialLatency::Ours(report, reply.to_vec()));
        }
    }

    /// If another server is measuring the request that a local client responds to, sends this
    /// server's half of the measurement to that server.
    #[cold]
    pub fn responses(&self, account: &Account, reply: &[u8], responder: &ClientShared) {
        if let Some(system) = self.system.get().and_then(Weak::upgrade)
            && let Some(told) = self.requests.replied(&account.name, reply, responder)
        {
            system.half_measured(PartialLatency::Theirs(told));
        }
    }

    /// Reports a request that got no response.
    pub fn failed(
        &self,
        account: &Arc<Account>,
        export: &ServiceExport,
        tracked: &TrackedRequest,
        why: MissingReply,
    ) {
        let (status, description) = why.status();
        self.publish(account, export, || tracked.measurement(status, description));
    }

    fn publish(
        &self,
        account: &Arc<Account>,
        export: &ServiceExport,
        measure: impl FnOnce() -> Measurement,
    ) {
        if let (Some(system), Some(report)) =
            (self.system.get().and_then(Weak::upgrade), self.report(account, export, measure))
        {
            system.measured(report);
        }
    }

    /// Builds a report if the export's latency subject has interest.
    fn report(
        &self,
        account: &Arc<Account>,
        export: &ServiceExport,
        measure: impl FnOnce() -> Measurement,
    ) -> Option<LatencyReport> {
        let latency = export.latency.as_ref()?;
        let is_seen = account.sublist().has_interest(latency.subject.as_bytes());
        is_seen.then(|| LatencyReport {
            account: account.clone(),
            subject: latency.subject.clone(),
            measurement: measure(),
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_measurement_of_a_failed_request_has_a_status_and_zero_durations() {
        let tracked = TrackedRequest::new(None, false, HeaderMap::new());
        let (status, description) = MissingReply::Timeout.status();
        let json = json_write::to_vec(&tracked.measurement(status, description)).unwrap();
        let json: serde_json::Value = serde_json::from_slice(&json).unwrap();
        assert_eq!(json["status"], 504);
        assert_eq!(json["description"], "Service Timeout");
        assert_eq!(
            (&json["service"], &json["system"], &json["total"]),
            (&0.into(), &0.into(), &0.into())
        );
        for absent in ["requestor", "responder", "header"] {
            assert!(json.get(absent).is_none(), "{absent}");
        }
    }
}
