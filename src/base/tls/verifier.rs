//! Verifies clients' certificates, and records the refused certificates, because the log names them
//! and the session's error does not.
//!
//! A handshake step and the report of its failure run on one thread, with no other handshake in
//! between. So the thread's last recorded refusal belongs to the failure that is reported next. A
//! step that ran on another thread returns its [`Refusal`].

use super::trust::{self, Purpose, Rejection, TrustStore};
use super::{handshake_signature, peer};
use crate::config::options::tls::OcspPeerOptions;
use crate::ocsp::Ocsp;
use eventloop::rustls::client::danger::HandshakeSignatureValid;
use eventloop::rustls::pki_types::{CertificateDer, UnixTime};
use eventloop::rustls::server::danger::{ClientCertVerified, ClientCertVerifier};
use eventloop::rustls::{
    CertificateError, DigitallySignedStruct, DistinguishedName, Error, SignatureScheme,
};
use std::cell::RefCell;
use std::sync::Arc;

/// The log names at most this many of the certificates that a peer has sent.
const MAX_SHOWN_CERTIFICATES: usize = 5;
/// An error for which the TLS library sends the alert "bad certificate".
const BAD_CERTIFICATE: CertificateError = CertificateError::NotValidForName;

/// The details of a failed handshake for the log, beyond the session's error.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Refusal {
    /// A text that replaces the session's error.
    pub instead: Option<String>,
}

thread_local! {
    static REFUSAL: RefCell<Refusal> = const {
        RefCell::new(Refusal { instead: None })
    };
}

/// Takes and clears the last refusal recorded on this thread.
pub(crate) fn take_refusal() -> Refusal {
    REFUSAL.with(|refusal| std::mem::take(&mut *refusal.borrow_mut()))
}

/// Records the last refusal on this thread.
pub fn set_refusal(refusal: Refusal) {
    REFUSAL.with(|last| *last.borrow_mut() = refusal);
}

/// Sets the text of the next failure reported on this thread.
pub(crate) fn refuse_as(text: &str) {
    set_refusal(Refusal { instead: Some(text.to_owned()) });
}

/// Records why the `presented` certificates are refused, and returns the error whose alert the Go
/// server sends for that reason.
pub(super) fn reject<'a>(
    rejection: &Rejection,
    presented: impl Iterator<Item = &'a CertificateDer<'a>>,
) -> Error {
    let shown: Vec<_> = presented.take(MAX_SHOWN_CERTIFICATES).map(peer::description).collect();
    let shown = shown.join("; ");
    refuse_as(&format!("tls: failed to verify certificate: x509: {rejection} ({shown})"));
    Error::InvalidCertificate(match rejection {
        Rejection::UnknownAuthority
        | Rejection::WrongAuthority(_)
        | Rejection::WrongSignature(_) => CertificateError::UnknownIssuer,
        Rejection::Expired(_) => CertificateError::Expired,
        _ => BAD_CERTIFICATE,
    })
}

/// Verifies the certificates of peers that connect to this server.
#[derive(Debug)]
pub(crate) struct ClientVerifier {
    /// The authorities of the block.
    pub trust: TrustStore,
    /// The CA names that are sent to clients.
    pub hints: Vec<DistinguishedName>,
    /// A client without a certificate is refused.
    pub is_mandatory: bool,
    /// The server's OCSP state, which asks the responders.
    pub ocsp: Arc<Ocsp>,
    /// The rules of `ocsp_peer`, if responders must be queried. The handshake may then block.
    pub status: Option<OcspPeerOptions>,
}

impl ClientCertVerifier for ClientVerifier {
    fn client_auth_mandatory(&self) -> bool {
        self.is_mandatory
    }

    fn root_hint_subjects(&self) -> &[DistinguishedName] {
        &self.hints
    }

    fn verify_client_cert(
        &self,
        end_entity: &CertificateDer<'_>,
        intermediates: &[CertificateDer<'_>],
        now: UnixTime,
    ) -> Result<ClientCertVerified, Error> {
        let now = i64::try_from(now.as_secs()).unwrap_or(i64::MAX);
        let all = || std::iter::once(end_entity).chain(intermediates);
        let rejected = |rejection: Rejection| reject(&rejection, all());
        let presented = trust::parse_all(all()).map_err(rejected)?;
        let chains = self.trust.verify(&presented, Purpose::Client, now).map_err(rejected)?;

        if let Some(options) = &self.status
            && let Err(text) = self.ocsp.check_client(options, &chains)
        {
            refuse_as(text);
            return Err(BAD_CERTIFICATE.into());
        }
        Ok(ClientCertVerified::assertion())
    }

    fn verify_tls12_signature(
        &self,
        message: &[u8],
        cert: &CertificateDer<'_>,
        dss: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, Error> {
        handshake_signature::check_tls12(message, cert, dss)
    }

    fn verify_tls13_signature(
        &self,
        message: &[u8],
        cert: &CertificateDer<'_>,
        dss: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, Error> {
        handshake_signature::check_tls13(message, cert, dss)
    }

    fn supported_verify_schemes(&self) -> Vec<SignatureScheme> {
        handshake_signature::schemes()
    }
}
