//! Advisories that are about no single stream or consumer.

use super::api::request::CompletedRequest;
use super::{ClientId, Outgoing, ShardContext};
use crate::gojson;
use crate::types::StreamState;
use crate::util::time::Timestamp;
use serde::Serialize;

const AUDIT_SUBJECT: &str = "$JS.EVENT.ADVISORY.API";

/// The fields that every advisory begins with, and its own.
#[derive(Serialize)]
struct Advisory<T> {
    r#type: String,
    id: String,
    timestamp: Timestamp,
    #[serde(flatten)]
    body: T,
}

#[derive(Serialize)]
struct Audit<'a> {
    server: &'a str,
    client: serde_json::Value,
    subject: String,
    #[serde(skip_serializing_if = "str::is_empty")]
    request: &'a str,
    response: &'a str,
    #[serde(skip_serializing_if = "Option::is_none")]
    domain: Option<&'a str>,
}

#[derive(Serialize)]
struct OutOfSpace<'a> {
    server: &'a str,
    server_id: &'a str,
    #[serde(skip_serializing_if = "str::is_empty")]
    stream: &'a str,
    cluster: &'a str,
    #[serde(skip_serializing_if = "Option::is_none")]
    domain: Option<&'a str>,
}

/// Requests that were dropped.
pub(super) struct DroppedRequests {
    /// The queue that was full.
    pub queue: &'static str,
    /// How many.
    pub count: u64,
}

#[derive(Serialize)]
struct LimitReached<'a> {
    server: &'a str,
    #[serde(skip_serializing_if = "Option::is_none")]
    domain: Option<&'a str>,
    dropped: u64,
}

/// A snapshot or a restore began or ended.
#[derive(Serialize)]
struct Transfer<'a> {
    stream: &'a str,
    #[serde(skip_serializing_if = "Option::is_none")]
    state: Option<&'a StreamState>,
    #[serde(skip_serializing_if = "Option::is_none")]
    start: Option<Timestamp>,
    #[serde(skip_serializing_if = "Option::is_none")]
    end: Option<Timestamp>,
    #[serde(skip_serializing_if = "Option::is_none")]
    bytes: Option<u64>,
    client: &'a serde_json::Value,
    #[serde(skip_serializing_if = "Option::is_none")]
    domain: Option<&'a str>,
    #[serde(skip_serializing_if = "Option::is_none")]
    error: Option<&'a str>,
}

/// The event that a snapshot or restore advisory reports.
#[derive(Clone, Copy)]
pub(super) enum TransferEvent<'a> {
    /// A snapshot begins.
    SnapshotCreate(&'a StreamState),
    /// A snapshot ended: its start time, and its error if it is incomplete.
    SnapshotComplete(Timestamp, Option<&'a str>),
    /// A restore begins.
    RestoreCreate,
    /// A restore ended: its start time, and the bytes received.
    RestoreComplete(Timestamp, u64),
}

impl ShardContext<'_> {
    fn advisory(&mut self, kind: &str, body: impl Serialize) -> Vec<u8> {
        let r#type = format!("io.nats.jetstream.advisory.v1.{kind}");
        let advisory = Advisory { r#type, id: self.random.id(), timestamp: self.now, body };
        gojson::to_vec(&advisory).unwrap_or_default()
    }

    /// Publishes a snapshot or restore advisory, if it has interest.
    pub(super) fn advise_transfer(
        &mut self,
        account: &str,
        stream: &str,
        event: TransferEvent<'_>,
        client: &serde_json::Value,
    ) {
        let (kind, state, start, bytes, error) = match event {
            TransferEvent::SnapshotCreate(state) => {
                ("snapshot_create", Some(state), None, None, None)
            }
            TransferEvent::SnapshotComplete(start, error) => {
                ("snapshot_complete", None, Some(start), None, error)
            }
            TransferEvent::RestoreCreate => ("restore_create", None, None, None, None),
            TransferEvent::RestoreComplete(start, bytes) => {
                ("restore_complete", None, Some(start), Some(bytes), None)
            }
        };
        let subject = format!("$JS.EVENT.ADVISORY.STREAM.{}.{stream}", kind.to_uppercase());
        if !self.out.has_interest(account, subject.as_bytes()) {
            return;
        }
        let (end, domain) = (start.map(|_| self.now), self.settings.domain.as_deref());
        let json = self
            .advisory(kind, Transfer { stream, state, start, end, bytes, client, domain, error });
        self.out.send(account, ClientId::API, Outgoing::plain(subject.as_bytes(), &json));
    }

    /// Publishes the audit advisory for a request and its response, if it has interest.
    pub(super) fn audit(&mut self, replied: &CompletedRequest<'_>) {
        let CompletedRequest { account, subject, request, response, requester, .. } = *replied;
        if !self.out.has_interest(account, AUDIT_SUBJECT.as_bytes()) {
            return;
        }
        let audit = Audit {
            server: &self.settings.server_name,
            client: requester.info(),
            subject: subject.to_owned(),
            request: &String::from_utf8_lossy(request),
            response: &String::from_utf8_lossy(response),
            domain: self.settings.domain.as_deref(),
        };
        let json = self.advisory("api_audit", audit);
        self.out.send(account, ClientId::API, Outgoing::plain(AUDIT_SUBJECT.as_bytes(), &json));
    }

    /// Logs dropped requests, and reports them in the system account.
    pub(super) fn advise_dropped(&mut self, dropped: DroppedRequests) {
        let DroppedRequests { queue, count } = dropped;
        let text = format!("{queue} limit reached, dropping {count} requests");
        self.out.log(super::Level::Warn, &text);
        let advisory = LimitReached {
            server: &self.settings.server_name,
            domain: self.settings.domain.as_deref(),
            dropped: count,
        };
        let json = self.advisory("api_limit_reached", advisory);
        self.out.send_system("$JS.EVENT.ADVISORY.API.LIMIT_REACHED", &json);
    }

    /// Tells the system account that the disk is full.
    pub(super) fn advise_out_of_space(&mut self, stream: &str) {
        let advisory = OutOfSpace {
            server: &self.settings.server_name,
            server_id: &self.settings.server_id,
            stream,
            cluster: &self.settings.cluster,
            domain: self.settings.domain.as_deref(),
        };
        let json = self.advisory("server_out_of_space", advisory);
        self.out.send_system("$JS.EVENT.ADVISORY.SERVER.OUT_OF_STORAGE", &json);
    }
}
