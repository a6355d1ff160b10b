//! System events about certificates that fail the OCSP check. The fields are declared in their JSON
//! order.

use data_encoding::BASE64;
use nats_base::format::Time;
use nats_base::ocsp::certificate::Certificate;
use nats_core::events::ServerInfo;
use serde::Serialize;
use std::time::SystemTime;

const REJECTED: &str = "io.nats.server.advisory.v1.ocsp_peer_reject";
const INVALID: &str = "io.nats.server.advisory.v1.ocsp_peer_link_invalid";

/// A certificate.
#[derive(Clone, Debug, Serialize)]
struct CertificateInfo {
    #[serde(skip_serializing_if = "String::is_empty")]
    subject: String,
    #[serde(skip_serializing_if = "String::is_empty")]
    issuer: String,
    fingerprint: String,
    raw: String,
}

impl CertificateInfo {
    fn of(certificate: &Certificate) -> CertificateInfo {
        CertificateInfo {
            subject: certificate.subject_text.clone(),
            issuer: certificate.issuer_text.clone(),
            fingerprint: certificate.fingerprint(),
            raw: BASE64.encode(&certificate.der),
        }
    }
}

/// An event about the OCSP status of a client's certificates.
#[derive(Clone, Debug, Serialize)]
pub(crate) struct OcspEvent {
    #[serde(rename = "type")]
    event: &'static str,
    id: String,
    timestamp: Time,
    #[serde(skip_serializing_if = "Option::is_none")]
    kind: Option<&'static str>,
    #[serde(skip_serializing_if = "Option::is_none")]
    link: Option<CertificateInfo>,
    peer: CertificateInfo,
    server: Option<ServerInfo>,
    reason: String,
}

impl OcspEvent {
    /// A client was refused.
    pub(crate) fn rejected(kind: &'static str, peer: &Certificate, reason: &str) -> OcspEvent {
        OcspEvent {
            event: REJECTED,
            id: String::new(),
            timestamp: Time::utc(SystemTime::now()),
            kind: Some(kind),
            link: None,
            peer: CertificateInfo::of(peer),
            server: None,
            reason: reason.to_owned(),
        }
    }

    /// A certificate in a client's chain failed the check.
    pub(crate) fn invalid(peer: &Certificate, link: &Certificate, reason: &str) -> OcspEvent {
        OcspEvent {
            event: INVALID,
            kind: None,
            link: Some(CertificateInfo::of(link)),
            ..OcspEvent::rejected("", peer, reason)
        }
    }

    /// The last tokens of the event's subject.
    pub(crate) fn subject(&self) -> &'static str {
        if self.link.is_some() { "OCSP.PEER.LINK.INVALID" } else { "OCSP.PEER.CONN.REJECT" }
    }

    /// Adds the event id and the `server` block.
    #[must_use]
    pub(crate) fn stamped(mut self, id: String, server: ServerInfo) -> OcspEvent {
        self.id = id;
        self.server = Some(server);
        self
    }
}
