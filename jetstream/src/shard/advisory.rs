//! Advisories that are about no single stream or consumer.

use super::api::request::CompletedRequest;
use super::{ClientId, Outgoing, ShardContext};
use crate::gojson;
use crate::types::StreamState;
use crate::util::time::Timestamp;
use serde::Serialize;

const AUDIT_SUBJECT: &str = "$JS.EVENT.ADVISORY.API";

#[derive(Serialize)]
struct Audit<'a> {
    r#type: &'static str,
    id: String,
    timestamp: Timestamp,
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
    r#type: &'static str,
    id: String,
    timestamp: Timestamp,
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
    r#type: &'static str,
    id: String,
    timestamp: Timestamp,
    server: &'a str,
    #[serde(skip_serializing_if = "Option::is_none")]
    domain: Option<&'a str>,
    dropped: u64,
}

/// A snapshot or a restore began or ended.
#[derive(Serialize)]
struct Transfer<'a> {
    r#type: &'static str,
    id: String,
    timestamp: Timestamp,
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
    /// Publishes a snapshot or restore advisory, if it has interest.
    pub(super) fn advise_transfer(
        &mut self,
        account: &str,
        stream: &str,
        event: TransferEvent<'_>,
        client: &serde_json::Value,
    ) {
        let (token, r#type) = match event {
            TransferEvent::SnapshotCreate(_) => {
                ("SNAPSHOT_CREATE", "io.nats.jetstream.advisory.v1.snapshot_create")
            }
            TransferEvent::SnapshotComplete(..) => {
                ("SNAPSHOT_COMPLETE", "io.nats.jetstream.advisory.v1.snapshot_complete")
            }
            TransferEvent::RestoreCreate => {
                ("RESTORE_CREATE", "io.nats.jetstream.advisory.v1.restore_create")
            }
            TransferEvent::RestoreComplete(..) => {
                ("RESTORE_COMPLETE", "io.nats.jetstream.advisory.v1.restore_complete")
            }
        };
        let subject = format!("$JS.EVENT.ADVISORY.STREAM.{token}.{stream}");
        if !self.out.has_interest(account, subject.as_bytes()) {
            return;
        }
        let mut error = None;
        let (state, start, bytes) = match event {
            TransferEvent::SnapshotCreate(state) => (Some(state), None, None),
            TransferEvent::SnapshotComplete(start, failed) => {
                error = failed;
                (None, Some(start), None)
            }
            TransferEvent::RestoreCreate => (None, None, None),
            TransferEvent::RestoreComplete(start, bytes) => (None, Some(start), Some(bytes)),
        };
        let advisory = Transfer {
            r#type,
            id: self.random.id(),
            timestamp: self.now,
            stream,
            state,
            start,
            end: start.map(|_| self.now),
            bytes,
            client,
            domain: self.settings.domain.as_deref(),
            error,
        };
        let json = gojson::to_vec(&advisory).unwrap_or_default();
        self.out.send(account, ClientId::API, Outgoing::plain(subject.as_bytes(), &json));
    }

    /// Publishes the audit advisory for a request and its response, if it has interest.
    pub(super) fn audit(&mut self, replied: &CompletedRequest<'_>) {
        let CompletedRequest { account, subject, request, response, requester, .. } = *replied;
        if !self.out.has_interest(account, AUDIT_SUBJECT.as_bytes()) {
            return;
        }
        let id = self.random.id();
        let audit = Audit {
            r#type: "io.nats.jetstream.advisory.v1.api_audit",
            id,
            timestamp: self.now,
            server: &self.settings.server_name,
            client: requester.info(),
            subject: subject.to_owned(),
            request: &String::from_utf8_lossy(request),
            response: &String::from_utf8_lossy(response),
            domain: self.settings.domain.as_deref(),
        };
        let json = gojson::to_vec(&audit).unwrap_or_default();
        self.out.send(account, ClientId::API, Outgoing::plain(AUDIT_SUBJECT.as_bytes(), &json));
    }

    /// Logs dropped requests, and reports them in the system account.
    pub(super) fn advise_dropped(&mut self, dropped: DroppedRequests) {
        let DroppedRequests { queue, count } = dropped;
        let text = format!("{queue} limit reached, dropping {count} requests");
        self.out.log(super::Level::Warn, &text);
        let advisory = LimitReached {
            r#type: "io.nats.jetstream.advisory.v1.api_limit_reached",
            id: self.random.id(),
            timestamp: self.now,
            server: &self.settings.server_name,
            domain: self.settings.domain.as_deref(),
            dropped: count,
        };
        let json = gojson::to_vec(&advisory).unwrap_or_default();
        self.out.send_system("$JS.EVENT.ADVISORY.API.LIMIT_REACHED", &json);
    }

    /// Tells the system account that the disk is full.
    pub(super) fn advise_out_of_space(&mut self, stream: &str) {
        let advisory = OutOfSpace {
            r#type: "io.nats.jetstream.advisory.v1.server_out_of_space",
            id: self.random.id(),
            timestamp: self.now,
            server: &self.settings.server_name,
            server_id: &self.settings.server_id,
            stream,
            cluster: &self.settings.cluster,
            domain: self.settings.domain.as_deref(),
        };
        let json = gojson::to_vec(&advisory).unwrap_or_default();
        self.out.send_system("$JS.EVENT.ADVISORY.SERVER.OUT_OF_STORAGE", &json);
    }
}
