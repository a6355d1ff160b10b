//! Checking the certificate of a server that this one connects to: its chain, and its status where
//! OCSP is configured.

use super::certificates;
use super::verifier::refuse_as;
use crate::base::config::options::tls::{OcspPeerOptions, TlsOptions};
use crate::base::ocsp::Ocsp;
use crate::base::ocsp::certificate::Certificate;
use crate::base::ocsp::response::{Response, Status};
use eventloop::rustls::client::WebPkiServerVerifier;
use eventloop::rustls::client::danger::{
    HandshakeSignatureValid, ServerCertVerified, ServerCertVerifier,
};
use eventloop::rustls::crypto::aws_lc_rs;
use eventloop::rustls::pki_types::{CertificateDer, ServerName, UnixTime};
use eventloop::rustls::{CertificateError, DigitallySignedStruct, Error, SignatureScheme};
use std::net::IpAddr;
use std::sync::Arc;

/// The clocks of two servers may differ by so many seconds.
const CLOCK_SKEW: i64 = 30;
/// Seconds for which a status holds that does not say so.
const DEFAULT_VALIDITY: i64 = 3600;

/// Verifies the certificate chain and the OCSP status of a server that this one connects to.
#[derive(Clone, Debug)]
pub(crate) struct ServerVerifier {
    /// Checks signatures, times and names.
    chains: Arc<WebPkiServerVerifier>,
    /// The authorities of the block.
    trusted: Vec<Certificate>,
    /// The server must staple a good status; this is the kind of link, for the log.
    needs_staple: Option<&'static str>,
    /// Asks responders.
    ocsp: Arc<Ocsp>,
    /// The rules of `ocsp_peer`, if responders are to be asked. The handshake may wait then.
    peer: Option<OcspPeerOptions>,
    /// The address that was dialed, for which a certificate may be instead of the name.
    address: Option<IpAddr>,
}

impl ServerVerifier {
    /// What a block asks for. There is none where servers are not verified, or no authority is
    /// known.
    pub(crate) fn new(
        options: Option<&TlsOptions>,
        ocsp: &Arc<Ocsp>,
        needs_staple: Option<&'static str>,
    ) -> Option<ServerVerifier> {
        if options.is_some_and(|o| o.insecure) {
            return None;
        }
        let ca = options.and_then(|o| o.ca.as_deref());
        let roots = certificates::roots(ca).ok()?;
        let provider = Arc::new(aws_lc_rs::default_provider());
        Some(ServerVerifier {
            chains: WebPkiServerVerifier::builder_with_provider(roots.into(), provider)
                .build()
                .ok()?,
            trusted: certificates::trusted(ca),
            needs_staple,
            ocsp: ocsp.clone(),
            peer: options.and_then(|o| o.ocsp_peer.clone()).filter(|peer| peer.verify),
            address: None,
        })
    }

    /// A copy for one connection, which also accepts a certificate for the dialed IP `address`.
    #[must_use]
    pub(crate) fn for_address(&self, address: Option<IpAddr>) -> ServerVerifier {
        ServerVerifier { address, ..self.clone() }
    }

    fn check_staple(
        &self,
        kind: &str,
        staple: &[u8],
        presented: &[Certificate],
        now: i64,
    ) -> Result<(), String> {
        if staple.is_empty() {
            return Err(format!("{kind} peer missing OCSP Staple"));
        }

        let (own, others) =
            presented.split_first().ok_or(format!("{kind} peer missing TLS verified chains"))?;
        let issuer =
            others.iter().chain(&self.trusted).find(|issuer| own.check_signed_by(issuer).is_ok());
        let issuer = issuer.ok_or(format!("failed to get issuer certificate for {kind} peer"))?;
        let response = Response::parse(staple, own, issuer)
            .map_err(|e| format!("failed to parse OCSP response from {kind} peer: {e}"))?;
        if !response.has_authorized_signer(issuer, now) {
            return Err(
                "OCSP staple's signer missing authorization by CA to act as OCSP signer".to_owned()
            );
        }

        let from = response.this_update.as_second();
        let until = response.next_update.map_or(from + DEFAULT_VALIDITY, |next| next.as_second());
        if !(from - CLOCK_SKEW..=until + CLOCK_SKEW).contains(&now) {
            return Err(format!("OCSP staple from {kind} peer not current"));
        }
        match response.status {
            Status::Good => Ok(()),
            other => Err(format!("bad status for OCSP Staple from {kind} peer: {}", other.name())),
        }
    }
}

impl ServerCertVerifier for ServerVerifier {
    fn verify_server_cert(
        &self,
        end_entity: &CertificateDer<'_>,
        intermediates: &[CertificateDer<'_>],
        server_name: &ServerName<'_>,
        staple: &[u8],
        now: UnixTime,
    ) -> Result<ServerCertVerified, Error> {
        let verify = |name: &ServerName<'_>| {
            self.chains.verify_server_cert(end_entity, intermediates, name, &[], now)
        };
        let by_address = || verify(&self.address?.into()).ok();
        let verified = verify(server_name).or_else(|error| by_address().ok_or(error))?;

        let all = std::iter::once(end_entity).chain(intermediates);
        let presented: Vec<Certificate> = all.filter_map(|der| Certificate::parse(der)).collect();
        let refuse = |text: &str| {
            refuse_as(text);
            Error::from(CertificateError::ApplicationVerificationFailure)
        };

        if let Some(kind) = self.needs_staple {
            let now = i64::try_from(now.as_secs()).unwrap_or(i64::MAX);
            self.check_staple(kind, staple, &presented, now).map_err(|text| refuse(&text))?;
        }
        if let Some(options) = &self.peer {
            let names = ("Leafnode", "server not OCSP valid");
            self.ocsp.check_peer(names, options, &presented, &self.trusted).map_err(refuse)?;
        }
        Ok(verified)
    }

    fn verify_tls12_signature(
        &self,
        message: &[u8],
        cert: &CertificateDer<'_>,
        dss: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, Error> {
        self.chains.verify_tls12_signature(message, cert, dss)
    }

    fn verify_tls13_signature(
        &self,
        message: &[u8],
        cert: &CertificateDer<'_>,
        dss: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, Error> {
        self.chains.verify_tls13_signature(message, cert, dss)
    }

    fn supported_verify_schemes(&self) -> Vec<SignatureScheme> {
        self.chains.supported_verify_schemes()
    }
}
