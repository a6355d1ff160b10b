//! Selects one of several certificates for a peer (`certs`).

use super::trust::check_host;
use crate::ocsp::certificate::Certificate;
use crate::ocsp::staple::Staple;
use eventloop::rustls::SignatureScheme;
use eventloop::rustls::client::ResolvesClientCert;
use eventloop::rustls::server::{ClientHello, ResolvesServerCert};
use eventloop::rustls::sign::CertifiedKey;
use std::sync::Arc;

/// Certificates in the order of the configuration, of which the first may be stapled.
#[derive(Debug)]
pub(crate) struct Certificates {
    all: Vec<Arc<CertifiedKey>>,
    staple: Option<Arc<Staple>>,
}

impl Certificates {
    /// Creates a resolver for the certificates of a listener. Without a certificate, every
    /// handshake fails.
    #[must_use]
    pub(crate) fn new(certificates: Vec<Arc<CertifiedKey>>) -> Certificates {
        Certificates { all: certificates, staple: None }
    }

    /// Sets the OCSP staple of the first certificate.
    pub(crate) fn set_staple(&mut self, staple: Option<Arc<Staple>>) {
        self.staple = staple;
    }

    /// The first certificate of the configuration.
    #[must_use]
    pub(crate) fn first(&self) -> Option<&Arc<CertifiedKey>> {
        self.all.first()
    }
}

fn suits(certificate: &CertifiedKey, hello: &ClientHello<'_>) -> bool {
    let named = hello.server_name().is_none_or(|name| {
        let parsed = certificate.cert.first().and_then(|der| Certificate::parse(der));
        parsed.is_some_and(|parsed| check_host(&parsed, &[name]).is_ok())
    });
    named && certificate.key.choose_scheme(hello.signature_schemes()).is_some()
}

impl ResolvesServerCert for Certificates {
    /// Returns the first certificate that has the name the client requested and a key that the
    /// client can verify, or else the first certificate.
    fn resolve(&self, hello: ClientHello<'_>) -> Option<Arc<CertifiedKey>> {
        let suiting = match &*self.all {
            [only] => Some(only),
            all => all.iter().find(|certificate| suits(certificate, &hello)),
        };
        let chosen = suiting.or(self.all.first())?;
        match &self.staple {
            Some(staple) if self.first().is_some_and(|first| Arc::ptr_eq(first, chosen)) => {
                Some(staple.certified())
            }
            _ => Some(chosen.clone()),
        }
    }
}

impl ResolvesClientCert for Certificates {
    /// Returns the first certificate from an authority that the dialed server names, or else the
    /// first certificate.
    fn resolve(&self, hints: &[&[u8]], schemes: &[SignatureScheme]) -> Option<Arc<CertifiedKey>> {
        let suiting = self.all.iter().find(|certificate| {
            let mut chain = certificate.cert.iter().filter_map(|der| Certificate::parse(der));
            certificate.key.choose_scheme(schemes).is_some()
                && (hints.is_empty() || chain.any(|link| hints.contains(&link.issuer.as_slice())))
        });
        suiting.or(self.all.first()).cloned()
    }

    fn has_certs(&self) -> bool {
        !self.all.is_empty()
    }
}
