//! The events of a message trace. The fields are declared in their JSON order.

use super::HeaderMap;
use crate::events::ServerInfo;
use nats_base::format::{Time, is_default};
use serde::Serialize;
use std::time::SystemTime;

/// A trace of one server.
#[derive(Clone, Debug, Serialize)]
pub(crate) struct ServerTrace {
    /// The reporting server.
    pub server: ServerInfo,
    /// The message.
    pub request: TracedRequest,
    /// The number of servers that the message was forwarded to.
    #[serde(skip_serializing_if = "is_default")]
    pub hops: u32,
    /// The events, in order.
    pub events: Vec<Event>,
    /// The number of events that did not fit. This field is an extension.
    #[serde(skip_serializing_if = "is_default")]
    pub omitted_events: usize,
}

/// The message that is traced.
#[derive(Clone, Debug, Serialize)]
pub(crate) struct TracedRequest {
    /// The message's headers.
    #[serde(skip_serializing_if = "HeaderMap::is_empty")]
    pub header: HeaderMap,
    /// Bytes of headers and body.
    #[serde(skip_serializing_if = "is_default")]
    pub msgsize: usize,
}

/// One thing that happened to a message.
#[derive(Clone, Debug, Serialize)]
pub(crate) struct Event {
    #[serde(rename = "type")]
    kind: &'static str,
    ts: Time,
    /// The event's details.
    #[serde(flatten)]
    pub detail: Detail,
}

/// The kinds of trace events.
#[derive(Clone, Debug, Serialize)]
#[serde(untagged)]
pub(crate) enum Detail {
    /// The message arrived at this server.
    Ingress {
        kind: u8,
        cid: u64,
        #[serde(skip_serializing_if = "String::is_empty")]
        name: String,
        acc: String,
        subj: String,
        #[serde(skip_serializing_if = "String::is_empty")]
        error: String,
    },
    /// The message's subject was mapped.
    SubjectMapping { to: String },
    /// The message crossed into an account that imports a stream.
    StreamExport { acc: String, to: String },
    /// The message crossed into an account that exports a service.
    ServiceImport { acc: String, from: String, to: String },
    /// The message reached a stream.
    JetStream {
        stream: String,
        #[serde(skip_serializing_if = "String::is_empty")]
        subject: String,
        #[serde(skip_serializing_if = "is_default")]
        nointerest: bool,
        #[serde(skip_serializing_if = "String::is_empty")]
        error: String,
    },
    /// The message was delivered or forwarded, or the attempt failed.
    Egress {
        kind: u8,
        cid: u64,
        #[serde(skip_serializing_if = "String::is_empty")]
        name: String,
        #[serde(skip_serializing_if = "String::is_empty")]
        hop: String,
        #[serde(skip_serializing_if = "String::is_empty")]
        acc: String,
        #[serde(skip_serializing_if = "String::is_empty")]
        sub: String,
        #[serde(skip_serializing_if = "String::is_empty")]
        queue: String,
        #[serde(skip_serializing_if = "str::is_empty")]
        error: &'static str,
    },
}

impl Detail {
    fn kind(&self) -> &'static str {
        match self {
            Detail::Ingress { .. } => "in",
            Detail::SubjectMapping { .. } => "sm",
            Detail::StreamExport { .. } => "se",
            Detail::ServiceImport { .. } => "si",
            Detail::JetStream { .. } => "js",
            Detail::Egress { .. } => "eg",
        }
    }
}

impl Event {
    /// Creates an event with the current time.
    pub(crate) fn now(detail: Detail) -> Event {
        Event { kind: detail.kind(), ts: Time::local(SystemTime::now()), detail }
    }
}
