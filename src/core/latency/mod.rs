//! How long services take to answer, as they want to know it (spec 03 §19, spec 04 §9).
//!
//! A request to a service with `latency` may be picked by [`sampling`]; what is needed to measure it
//! is [`Tracked`] beside the answer that is waited for. When the answer comes, or when it is known
//! that none will, a [`Measurement`] is left to the thread of the system account, which publishes it
//! in the account of the service. Nothing is built for a subject that nobody has subscribed to.
//!
//! Answers of parts of this server are not measured, as in the reference.

mod halves;
pub mod sampling;

pub use halves::{Half, Halves, Requests};

use crate::base::format::{Time, nanos};
use crate::core::account::{Account, ServiceExport};
use crate::core::events::Events;
use crate::core::peers::{ClientInfo, ClientShared};
use sampling::HeaderMap;
use serde::Serialize;
use std::sync::{Arc, OnceLock};
use std::time::{Instant, SystemTime};

const TYPE: &str = "io.nats.server.metric.v1.service_latency";

/// A request that is measured, until its answer comes.
pub struct Tracked {
    requestor: Option<Arc<ClientShared>>,
    share: bool,
    header: HeaderMap,
    at: SystemTime,
    since: Instant,
}

/// Why there is no answer to measure.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Failure {
    /// The request does not say where to answer.
    NoReply,
    /// The requestor does not wait any longer.
    InterestLost,
    /// Nobody got the request.
    NoDelivery,
    /// The answer took too long.
    Timeout,
}

impl Failure {
    fn status(self) -> (u16, &'static str) {
        match self {
            Failure::NoReply => (400, "Bad Request"),
            Failure::InterestLost => (408, "Request Timeout"),
            Failure::NoDelivery => (503, "Service Unavailable"),
            Failure::Timeout => (504, "Service Timeout"),
        }
    }
}

impl Tracked {
    /// A request that comes now, with the headers that made it be measured. `share` tells that the
    /// service may know all about the requestor.
    pub fn new(requestor: Option<&Arc<ClientShared>>, share: bool, header: HeaderMap) -> Tracked {
        Tracked {
            requestor: requestor.cloned(),
            share,
            header,
            at: SystemTime::now(),
            since: Instant::now(),
        }
    }

    /// The headers that made it be measured.
    pub fn header(&self) -> &HeaderMap {
        &self.header
    }

    /// The answer has come from another server, which measures the rest.
    fn answered_elsewhere(&self) -> Measurement {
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

    /// The answer has come from that client.
    fn answered(&self, responder: &ClientShared) -> Measurement {
        let (now, elapsed) = (Instant::now(), self.since.elapsed());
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

/// Who has answered.
#[derive(Clone, Debug, Serialize)]
#[serde(untagged)]
enum Responder {
    /// A client of this server.
    Here(Box<ClientInfo>),
    /// A client of another server, as that has described it.
    Elsewhere(serde_json::Value),
}

/// What is published about one request. Times are in nanoseconds.
#[derive(Clone, Debug, Serialize)]
pub struct Measurement {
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

/// A measurement and where it goes.
pub struct Report {
    /// The account of the service.
    pub account: Arc<Account>,
    /// The subject.
    pub subject: String,
    measurement: Measurement,
}

impl Report {
    /// The event, under that id.
    pub fn into_json(self, id: String) -> Vec<u8> {
        let event = Measurement { id, ..self.measurement };
        // Plain structures in memory always serialise.
        crate::base::json::to_vec(&event).unwrap_or_default()
    }
}

/// Where results are left: one for all accounts of a server.
#[derive(Default)]
pub struct Results {
    system: OnceLock<Arc<dyn Events>>,
    /// What reply subjects of measured requests end with: the name of this server.
    suffix: OnceLock<Vec<u8>>,
    /// Requests of other servers' clients that are measured.
    pub requests: Requests,
}

impl Results {
    /// From now on results are published, by a server of that name.
    pub fn connect(&self, system: Arc<dyn Events>, server_name: &str) {
        // A server starts once.
        let hash = crate::base::identity::node_hash(server_name);
        let _ = self.suffix.set(format!(".{hash}.T").into_bytes());
        let _ = self.system.set(system);
    }

    /// What the reply subject of a measured request ends with, so that another server that has the
    /// responder knows whom to tell.
    pub fn suffix(&self) -> &[u8] {
        self.suffix.get().map(Vec::as_slice).unwrap_or_default()
    }

    /// The answer to a request of `export`, a service of `account`, has come.
    pub fn answered(
        &self,
        account: &Arc<Account>,
        export: &ServiceExport,
        tracked: &Tracked,
        responder: &ClientShared,
    ) {
        self.leave(account, export, || tracked.answered(responder));
    }

    /// The answer to a request of `export`, sent with that reply subject, has come from another server.
    pub fn answered_elsewhere(
        &self,
        account: &Arc<Account>,
        export: &ServiceExport,
        tracked: &Tracked,
        reply: &[u8],
    ) {
        let report = self.report(account, export, || tracked.answered_elsewhere());
        if let (Some(system), Some(report)) = (self.system.get(), report) {
            system.half_measured(Half::Ours(report, reply.to_vec()));
        }
    }

    /// A client answers a request; if another server measures it, that is told.
    #[cold]
    pub fn answers(&self, account: &Account, reply: &[u8], responder: &ClientShared) {
        if let Some(system) = self.system.get()
            && let Some(told) = self.requests.answered(&account.name, reply, responder)
        {
            system.half_measured(Half::Theirs(told));
        }
    }

    /// There is no answer.
    pub fn failed(
        &self,
        account: &Arc<Account>,
        export: &ServiceExport,
        tracked: &Tracked,
        why: Failure,
    ) {
        let (status, description) = why.status();
        self.leave(account, export, || tracked.measurement(status, description));
    }

    fn leave(
        &self,
        account: &Arc<Account>,
        export: &ServiceExport,
        measure: impl FnOnce() -> Measurement,
    ) {
        if let (Some(system), Some(report)) =
            (self.system.get(), self.report(account, export, measure))
        {
            system.measured(report);
        }
    }

    /// A report, if somebody wants it.
    fn report(
        &self,
        account: &Arc<Account>,
        export: &ServiceExport,
        measure: impl FnOnce() -> Measurement,
    ) -> Option<Report> {
        let latency = export.latency.as_ref()?;
        let is_heard = account.sublist().has_interest(latency.subject.as_bytes());
        is_heard.then(|| Report {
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
    fn a_failure_has_a_status_and_no_times() {
        let tracked = Tracked::new(None, false, HeaderMap::new());
        let (status, description) = Failure::Timeout.status();
        let json = crate::base::json::to_vec(&tracked.measurement(status, description)).unwrap();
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
