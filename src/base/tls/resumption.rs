//! Resuming the sessions of clients that presented a certificate.
//!
//! A ticket contains the client's certificates, and a client that presents a ticket presents no
//! certificate. The server therefore verifies the certificates again at the current time, so a
//! certificate that has expired since the ticket was issued is not accepted. Without a usable
//! ticket the handshake continues as a full handshake, so a client with a new certificate notices
//! nothing.

use super::verifier::take_refusal;
use eventloop::rustls::pki_types::{CertificateDer, UnixTime};
use eventloop::rustls::server::ProducesTickets;
use eventloop::rustls::server::danger::ClientCertVerifier;
use std::sync::Arc;
use x509_parser::certificate::X509Certificate;
use x509_parser::prelude::FromDer;

/// The first byte of a certificate, which is the tag of a sequence.
const SEQUENCE: u8 = 0x30;
/// The size of the length prefix that precedes the next certificate.
const LENGTH_BYTES: usize = 3;

/// Issues tickets, and accepts only tickets whose certificates are still valid.
#[derive(Debug)]
pub(crate) struct VerifiedTickets {
    /// Encrypts the tickets.
    pub inner: Arc<dyn ProducesTickets>,
    /// The verifier that checked the certificates when they were first presented.
    pub verifier: Arc<dyn ClientCertVerifier>,
}

impl VerifiedTickets {
    fn is_good(&self, session: &[u8], now: UnixTime) -> bool {
        let certificates = client_certificates(session);
        // With `verify: optional`, a client without a certificate makes a full handshake each time.
        let Some((own, others)) = certificates.split_first() else { return false };
        let verified = self.verifier.verify_client_cert(own, others, now);
        if verified.is_err() {
            // Only the ticket is rejected, and a full handshake follows. Discard the refusal that
            // the verifier has recorded for the log.
            take_refusal();
        }
        verified.is_ok()
    }
}

impl ProducesTickets for VerifiedTickets {
    fn enabled(&self) -> bool {
        self.inner.enabled()
    }

    fn lifetime(&self) -> u32 {
        self.inner.lifetime()
    }

    fn encrypt(&self, session: &[u8]) -> Option<Vec<u8>> {
        self.inner.encrypt(session)
    }

    fn decrypt(&self, ticket: &[u8]) -> Option<Vec<u8>> {
        self.inner.decrypt(ticket).filter(|session| self.is_good(session, UnixTime::now()))
    }
}

/// Extracts the certificates from a session as the TLS library serialises it, the client's own
/// first.
///
/// The format is internal to the library. The certificates are preceded by a host name, which has
/// only printable characters, and a random secret; neither can be mistaken for a certificate.
fn client_certificates(session: &[u8]) -> Vec<CertificateDer<'_>> {
    let certificate = |at: usize| {
        let from = session.get(at..)?;
        let (rest, _) = X509Certificate::from_der(from).ok()?;
        from.get(..from.len().checked_sub(rest.len())?)
    };
    let starts = (0..session.len()).filter(|at| session.get(*at) == Some(&SEQUENCE));
    let mut found = Vec::new();
    let mut next = starts.into_iter().find(|at| certificate(*at).is_some());
    while let Some((at, der)) = next.and_then(|at| Some((at, certificate(at)?))) {
        found.push(CertificateDer::from(der));
        next = Some(at + der.len() + LENGTH_BYTES);
    }
    found
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_client_certificate_chain_is_extracted_in_order_from_a_stored_tls_session() {
        let made = |name: &str| {
            let made = rcgen::generate_simple_self_signed([name.to_owned()]).unwrap();
            made.cert.der().clone()
        };
        let (own, issuer) = (made("client"), made("authority"));
        let length = |der: &CertificateDer<'_>| u32::try_from(der.len()).unwrap().to_be_bytes();
        let mut session = b"\x01\x0a00.example\x03\x04\x30\x30\x82\x01".to_vec();
        assert!(client_certificates(&session).is_empty());
        for der in [&own, &issuer] {
            session.extend_from_slice(&length(der)[1..]);
            session.extend_from_slice(der);
        }
        session.extend_from_slice(&[0, 0, 0, 0x30, 0x82]);
        assert_eq!(client_certificates(&session), [own, issuer]);
    }
}
