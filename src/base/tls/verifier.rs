//! Checking clients' certificates, and remembering which ones were refused: the log names them,
//! while the error of the session does not.
//!
//! A handshake's step and the report of its failure happen on one thread without another handshake
//! in between, so what was refused last on a thread belongs to the failure that is reported next. A
//! step that was made on another thread brings its [`Refusal`] along.

use super::chain_limit::is_tangled;
use super::legacy::{LegacyVerifier, has_signed};
use super::{certificates, peer};
use crate::base::config::options::tls::OcspPeerOptions;
use crate::base::ocsp::Ocsp;
use crate::base::ocsp::certificate::Certificate;
use eventloop::rustls::client::danger::HandshakeSignatureValid;
use eventloop::rustls::pki_types::{CertificateDer, UnixTime};
use eventloop::rustls::server::danger::{ClientCertVerified, ClientCertVerifier};
use eventloop::rustls::{
    CertificateError, DigitallySignedStruct, DistinguishedName, Error, SignatureScheme,
};
use std::cell::RefCell;
use std::sync::Arc;
use x509_parser::certificate::X509Certificate;
use x509_parser::prelude::FromDer;

/// What the log says of certificates that are not good.
const REFUSED: &str = "tls: failed to verify certificate: x509";
/// The Go server's words for chains that take too long to find.
const TANGLED: &str = "signature check attempts limit reached while verifying certificate chain";

/// What the log says of a handshake that failed, beyond the error of the session.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Refusal {
    /// The certificates that were refused, as `<subject> SHA-256: <hex>`.
    pub certificates: Vec<String>,
    /// What the failure is called instead of what the session calls it.
    pub instead: Option<String>,
}

thread_local! {
    static REFUSAL: RefCell<Refusal> = const {
        RefCell::new(Refusal { certificates: Vec::new(), instead: None })
    };
}

/// What was refused last on this thread; tells it once.
pub(crate) fn take_refusal() -> Refusal {
    REFUSAL.with(|refusal| std::mem::take(&mut *refusal.borrow_mut()))
}

/// Makes this what was refused last on this thread.
pub(crate) fn set_refusal(refusal: Refusal) {
    REFUSAL.with(|last| *last.borrow_mut() = refusal);
}

/// The failure that follows on this thread is called like this.
pub(crate) fn refuse_as(text: &str) {
    set_refusal(Refusal { certificates: Vec::new(), instead: Some(text.to_owned()) });
}

/// Clients whose certificates' status is asked for.
#[derive(Debug)]
pub(crate) struct StatusCheck {
    /// The server's OCSP state, which asks the responders.
    pub ocsp: Arc<Ocsp>,
    /// The rules.
    pub options: OcspPeerOptions,
    /// The authorities of the block.
    pub trusted: Vec<Certificate>,
}

impl StatusCheck {
    /// May wait for responders.
    fn check(
        &self,
        end_entity: &CertificateDer<'_>,
        intermediates: &[CertificateDer<'_>],
    ) -> Result<(), Error> {
        let all = std::iter::once(end_entity).chain(intermediates);
        let presented: Vec<Certificate> = all.filter_map(|der| Certificate::parse(der)).collect();
        self.ocsp.check_client(&self.options, &presented, &self.trusted).map_err(|text| {
            refuse_as(text);
            // The error whose alert is the one that clients of the Go server get.
            Error::InvalidCertificate(CertificateError::NotValidForName)
        })
    }
}

/// A verifier that remembers what it refuses.
#[derive(Debug)]
pub(crate) struct RecordingVerifier {
    /// Checks signatures and times.
    pub inner: Arc<dyn ClientCertVerifier>,
    /// Checks the certificates that `inner` refuses.
    pub legacy: LegacyVerifier,
    /// The OCSP check of verified certificates, if it is configured.
    pub status: Option<StatusCheck>,
}

/// What the log says if the certificate has an RSA key that is too short.
fn short_key(der: &[u8]) -> Option<String> {
    let (_, parsed) = X509Certificate::from_der(der).ok()?;
    let text = certificates::short_rsa_key(&parsed)?;
    let described = peer::description(&CertificateDer::from(der));
    Some(format!("{REFUSED}: {text} ({described})"))
}

/// The failure that follows on this thread is called like this; the client hears that its
/// certificate is bad.
fn too_short(text: &str) -> Error {
    refuse_as(text);
    CertificateError::NotValidForName.into()
}

impl ClientCertVerifier for RecordingVerifier {
    fn offer_client_auth(&self) -> bool {
        self.inner.offer_client_auth()
    }

    fn client_auth_mandatory(&self) -> bool {
        self.inner.client_auth_mandatory()
    }

    fn root_hint_subjects(&self) -> &[DistinguishedName] {
        self.inner.root_hint_subjects()
    }

    fn verify_client_cert(
        &self,
        end_entity: &CertificateDer<'_>,
        intermediates: &[CertificateDer<'_>],
        now: UnixTime,
    ) -> Result<ClientCertVerified, Error> {
        if is_tangled(end_entity, intermediates) {
            let own = peer::description(end_entity);
            refuse_as(&format!("{REFUSED}: {TANGLED} ({own})"));
            return Err(CertificateError::UnknownIssuer.into());
        }

        let verified =
            self.inner.verify_client_cert(end_entity, intermediates, now).or_else(|error| {
                let now = i64::try_from(now.as_secs()).unwrap_or(i64::MAX);
                let good = self.legacy.is_good(end_entity, now);
                if good { Ok(ClientCertVerified::assertion()) } else { Err(error) }
            });

        if verified.is_err() {
            let all = || std::iter::once(end_entity).chain(intermediates);
            let issuers = all().filter_map(|der| self.legacy.issuer_of(der));
            let presented = all().find_map(|der| short_key(der));
            if let Some(text) = presented.or_else(|| issuers.into_iter().find_map(short_key)) {
                return Err(too_short(&text));
            }
            let certificates = all().map(|der| peer::description(der)).collect();
            set_refusal(Refusal { certificates, instead: None });
        } else if let Some(status) = &self.status {
            status.check(end_entity, intermediates)?;
        }
        verified.map_err(with_known_alert)
    }

    fn verify_tls12_signature(
        &self,
        message: &[u8],
        cert: &CertificateDer<'_>,
        dss: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, Error> {
        or_legacy(self.inner.verify_tls12_signature(message, cert, dss), message, cert, dss)
    }

    fn verify_tls13_signature(
        &self,
        message: &[u8],
        cert: &CertificateDer<'_>,
        dss: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, Error> {
        let verified = self.inner.verify_tls13_signature(message, cert, dss);
        // TLS 1.3 does not allow PKCS #1 padding in handshake signatures.
        if matches!(
            dss.scheme,
            SignatureScheme::RSA_PKCS1_SHA256
                | SignatureScheme::RSA_PKCS1_SHA384
                | SignatureScheme::RSA_PKCS1_SHA512
        ) {
            return verified;
        }
        or_legacy(verified, message, cert, dss)
    }

    fn supported_verify_schemes(&self) -> Vec<SignatureScheme> {
        self.inner.supported_verify_schemes()
    }
}

/// The error whose alert is the one that clients of the Go server get: a foreign authority of the
/// same name as ours is unknown like any other.
fn with_known_alert(error: Error) -> Error {
    use CertificateError as E;
    match error {
        Error::InvalidCertificate(E::BadSignature) => E::UnknownIssuer.into(),
        Error::InvalidCertificate(E::InvalidPurpose | E::InvalidPurposeContext { .. }) => {
            E::NotValidForName.into()
        }
        other => other,
    }
}

/// The verdict about a signature, unless that is about the certificate's version.
fn or_legacy(
    verified: Result<HandshakeSignatureValid, Error>,
    message: &[u8],
    cert: &CertificateDer<'_>,
    dss: &DigitallySignedStruct,
) -> Result<HandshakeSignatureValid, Error> {
    verified.or_else(|error| {
        if has_signed(cert, dss.scheme, message, dss.signature()) {
            return Ok(HandshakeSignatureValid::assertion());
        }
        Err(short_key(cert).map_or(error, |text| too_short(&text)))
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_key_that_is_too_short_is_named_with_its_owner() {
        let old = certificates::chain(include_bytes!("short_rsa.pem"));
        let text = short_key(&old[0]).unwrap();
        let want = "tls: failed to verify certificate: x509: RSA key of 1024 bits is too short: it \
                    needs 2048 at least (CN=old device SHA-256: ";
        assert!(text.starts_with(want), "{text}");
        let usual = rcgen::generate_simple_self_signed(["localhost".to_owned()]).unwrap();
        assert_eq!(short_key(usual.cert.der()), None);
    }
}
