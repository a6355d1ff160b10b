//! The log texts for failed handshakes. They are the Go server's, because operators search for them
//! and alert on them.

use super::verifier;
use crate::process::errno::{connection_error, error_text};
use eventloop::rustls::{
    AlertDescription, CertificateError, Error, InvalidMessage, PeerIncompatible,
};
use std::io;
use std::net::SocketAddr;

/// A handshake that failed.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Failure {
    /// The text that follows `TLS handshake error: `.
    pub text: String,
    /// The peer did not speak TLS at all, or sent nothing. Health probes behave like this, so the
    /// failure is not logged as an error.
    pub probe: bool,
}

impl Failure {
    fn error(text: impl Into<String>) -> Failure {
        Failure { text: text.into(), probe: false }
    }

    /// The peer closed the connection.
    #[must_use]
    pub fn end() -> Failure {
        Failure::error("EOF")
    }

    /// The time for the handshake has passed.
    #[must_use]
    pub fn timeout() -> Failure {
        Failure { text: "i/o timeout".to_owned(), probe: true }
    }

    /// The peer's certificate is not pinned.
    #[must_use]
    pub fn not_pinned() -> Failure {
        Failure::error("certificate not pinned")
    }

    /// Reading or writing, as `call` says, failed on the connection between `local` and `peer`.
    #[must_use]
    pub fn socket(
        call: &str,
        local: io::Result<SocketAddr>,
        peer: SocketAddr,
        error: &io::Error,
    ) -> Failure {
        let outcome = format!("{call}: {}", error_text(error));
        Failure::error(connection_error(call, local, peer, &outcome))
    }

    /// Describes a failed session; `greeted` is set if the peer's hello was understood. Must be
    /// called on the handshake's thread, before another handshake runs there.
    #[must_use]
    pub fn session(error: &Error, greeted: bool) -> Failure {
        let refusal = verifier::take_refusal();
        if let Some(text) = refusal.instead {
            return Failure::error(text);
        }
        if !greeted && is_not_tls(error) {
            let text = "tls: first record does not look like a TLS handshake".to_owned();
            return Failure { text, probe: true };
        }
        Failure::error(text(error))
    }
}

/// Returns whether the first bytes are not a TLS record.
fn is_not_tls(error: &Error) -> bool {
    matches!(
        error,
        Error::InvalidMessage(
            InvalidMessage::InvalidContentType
                | InvalidMessage::UnknownProtocolVersion
                | InvalidMessage::InvalidEmptyPayload
        )
    )
}

fn text(error: &Error) -> String {
    let own = match error {
        Error::AlertReceived(alert) => return format!("remote error: tls: {}", alert_text(*alert)),
        Error::InvalidCertificate(CertificateError::BadSignature) => {
            "invalid signature by the peer's certificate"
        }
        Error::NoCertificatesPresented => "client didn't provide a certificate",
        Error::PeerIncompatible(e) => match e {
            PeerIncompatible::NoCipherSuitesInCommon => {
                "no cipher suite supported by both client and server"
            }
            PeerIncompatible::NoKxGroupsInCommon => {
                "no ECDHE curve supported by both client and server"
            }
            PeerIncompatible::NoSignatureSchemesInCommon => {
                "peer doesn't support any of the certificate's signature algorithms"
            }
            PeerIncompatible::Tls12NotOffered
            | PeerIncompatible::Tls12NotOfferedOrEnabled
            | PeerIncompatible::Tls13RequiredForQuic
            | PeerIncompatible::SupportedVersionsExtensionRequired => {
                "client offered only unsupported versions"
            }
            _ => return format!("tls: {error}"),
        },
        Error::General(text) if text.contains("no server certificate chain resolved") => {
            "no certificates configured"
        }
        Error::InappropriateMessage { .. } | Error::InappropriateHandshakeMessage { .. } => {
            "unexpected message"
        }
        Error::DecryptError => "bad record MAC",
        Error::PeerSentOversizedRecord => "oversized record received",
        _ => return format!("tls: {error}"),
    };
    format!("tls: {own}")
}

fn alert_text(alert: AlertDescription) -> String {
    use AlertDescription as A;
    match alert {
        A::CloseNotify => "close notify",
        A::UnexpectedMessage => "unexpected message",
        A::BadRecordMac => "bad record MAC",
        A::DecryptionFailed => "decryption failed",
        A::RecordOverflow => "record overflow",
        A::DecompressionFailure => "decompression failure",
        A::HandshakeFailure => "handshake failure",
        A::BadCertificate => "bad certificate",
        A::UnsupportedCertificate => "unsupported certificate",
        A::CertificateRevoked => "revoked certificate",
        A::CertificateExpired => "expired certificate",
        A::CertificateUnknown => "unknown certificate",
        A::IllegalParameter => "illegal parameter",
        A::UnknownCA => "unknown certificate authority",
        A::AccessDenied => "access denied",
        A::DecodeError => "error decoding message",
        A::DecryptError => "error decrypting message",
        A::ExportRestriction => "export restriction",
        A::ProtocolVersion => "protocol version not supported",
        A::InsufficientSecurity => "insufficient security level",
        A::InternalError => "internal error",
        A::InappropriateFallback => "inappropriate fallback",
        A::UserCanceled => "user canceled",
        A::NoRenegotiation => "no renegotiation",
        A::MissingExtension => "missing extension",
        A::UnsupportedExtension => "unsupported extension",
        A::CertificateUnobtainable => "certificate unobtainable",
        A::UnrecognisedName => "unrecognized name",
        A::BadCertificateStatusResponse => "bad certificate status response",
        A::BadCertificateHashValue => "bad certificate hash value",
        A::UnknownPSKIdentity => "unknown PSK identity",
        A::CertificateRequired => "certificate required",
        A::NoApplicationProtocol => "no application protocol",
        A::EncryptedClientHelloRequired => "encrypted client hello required",
        other => return format!("alert({})", u8::from(other)),
    }
    .to_owned()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_non_tls_first_record_counts_as_a_probe() {
        let garbage = Error::InvalidMessage(InvalidMessage::InvalidContentType);
        let probe = Failure::session(&garbage, false);
        assert!(probe.probe);
        assert_eq!(probe.text, "tls: first record does not look like a TLS handshake");
        assert!(!Failure::session(&garbage, true).probe);
        assert!(!Failure::session(&Error::NoCertificatesPresented, false).probe);
        assert!(Failure::timeout().probe && !Failure::end().probe && !Failure::not_pinned().probe);
    }

    #[test]
    fn tls_errors_are_mapped_to_the_expected_log_texts() {
        let table = [
            (
                Error::AlertReceived(AlertDescription::BadCertificate),
                "remote error: tls: bad certificate",
            ),
            (Error::NoCertificatesPresented, "tls: client didn't provide a certificate"),
            (
                Error::PeerIncompatible(PeerIncompatible::NoCipherSuitesInCommon),
                "tls: no cipher suite supported by both client and server",
            ),
            (Error::AlertReceived(AlertDescription::Unknown(99)), "remote error: tls: alert(99)"),
        ];
        for (error, want) in table {
            assert_eq!(Failure::session(&error, true).text, want);
        }
    }
}
