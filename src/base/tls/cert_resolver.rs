//! Which of several certificates a client gets (`certs`).

use crate::base::ocsp::staple::Staple;
use eventloop::rustls::client::verify_server_name;
use eventloop::rustls::pki_types::ServerName;
use eventloop::rustls::server::{ClientHello, ParsedCertificate, ResolvesServerCert};
use eventloop::rustls::sign::CertifiedKey;
use std::sync::Arc;

/// Certificates in the order of the configuration, of which the first may be stapled.
#[derive(Debug)]
pub(crate) struct Certificates {
    all: Vec<Arc<CertifiedKey>>,
    staple: Option<Arc<Staple>>,
}

impl Certificates {
    /// The certificates of a listener; with none, every handshake fails.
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
        let parsed = certificate.cert.first().map(ParsedCertificate::try_from);
        match (parsed, ServerName::try_from(name)) {
            (Some(Ok(parsed)), Ok(name)) => verify_server_name(&parsed, &name).is_ok(),
            _ => false,
        }
    });
    named && certificate.key.choose_scheme(hello.signature_schemes()).is_some()
}

impl ResolvesServerCert for Certificates {
    /// The first that has the name the client asked for and a key it can check, else the first.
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
