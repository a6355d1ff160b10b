//! Information about the peer of a TLS connection: its certificates, the names in its own
//! certificate, and whether its key is pinned.

use super::PinError;
use super::dn::{self, DistinguishedName};
use data_encoding::HEXLOWER;
use eventloop::rustls::pki_types::CertificateDer;
use eventloop::rustls::{CommonState, ProtocolVersion};
use sha2::{Digest, Sha256};
use std::collections::BTreeSet;
use x509_parser::certificate::X509Certificate;
use x509_parser::extensions::GeneralName;
use x509_parser::prelude::FromDer;
use x509_parser::x509::X509Name;

/// A certificate the peer presented, as monitoring shows it.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct PeerCertificate {
    /// The subject, see [`dn::shown`].
    pub subject: String,
    /// SHA-256 of the SubjectPublicKeyInfo, lower-case hex.
    pub spki_sha256: String,
    /// SHA-256 of the certificate, lower-case hex.
    pub cert_sha256: String,
}

/// The names in the peer's certificate that can be mapped to a user.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Peer {
    /// The certificate's e-mail addresses.
    pub emails: Vec<String>,
    /// The certificate's DNS names.
    pub dns_names: Vec<String>,
    /// The certificate's URIs.
    pub uris: Vec<String>,
    /// The certificate's subject for matching; `None` where that is not possible.
    pub name: Option<DistinguishedName>,
    /// See [`dn::regrouped_with_domain_components`].
    pub subject_with_domain_components: Option<String>,
    /// See [`dn::regrouped`].
    pub subject: String,
}

/// A way to find the user of a certificate.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Candidate<'a> {
    /// The user name equals this e-mail address.
    Email(&'a str),
    /// The user name equals this DNS name.
    Dns(&'a str),
    /// The user name equals this URI.
    Uri(&'a str),
    /// The user name, parsed as a distinguished name, equals this name: with the parts in the same
    /// order, or else in any order.
    Name(&'a DistinguishedName),
    /// The user name equals this text form of the subject.
    Subject(&'a str),
}

impl Peer {
    /// Returns whether the certificate has no names, so that no user is looked up.
    #[must_use]
    pub fn is_nameless(&self) -> bool {
        self.emails.is_empty()
            && self.dns_names.is_empty()
            && self.uris.is_empty()
            && self.subject.is_empty()
            && self.subject_with_domain_components.is_none()
    }

    /// The ways to find the user, in the order in which they are tried.
    pub fn candidates(&self) -> impl Iterator<Item = Candidate<'_>> {
        let emails = self.emails.iter().map(|e| Candidate::Email(e));
        let dns = self.dns_names.iter().map(|d| Candidate::Dns(d));
        let uris = self.uris.iter().map(|u| Candidate::Uri(u));
        let name = self.name.iter().map(Candidate::Name);
        let longer = self.subject_with_domain_components.iter().map(|s| Candidate::Subject(s));
        let subject = std::iter::once(Candidate::Subject(self.subject.as_str()));
        emails.chain(dns).chain(uris).chain(name).chain(longer).chain(subject)
    }

    /// Returns the names that are derived from a certificate's subject.
    pub fn of_subject(subject: &X509Name<'_>) -> Peer {
        Peer {
            name: DistinguishedName::from_subject(subject),
            subject_with_domain_components: dn::regrouped_with_domain_components(subject),
            subject: dn::regrouped(subject),
            ..Peer::default()
        }
    }

    /// The names in a certificate in DER. The names are complete only if the verifier has accepted
    /// the certificate.
    #[must_use]
    pub fn of_certificate(der: &[u8]) -> Option<Peer> {
        let (_, certificate) = X509Certificate::from_der(der).ok()?;
        let mut peer = Peer::of_subject(certificate.subject());
        // An error can be ignored here, because the verifier has already refused any certificate
        // whose alternative names cannot be read.
        if let Ok(Some(names)) = certificate.subject_alternative_name() {
            for name in &names.value.general_names {
                match name {
                    GeneralName::RFC822Name(email) => peer.emails.push((*email).to_owned()),
                    GeneralName::DNSName(name) => peer.dns_names.push((*name).to_owned()),
                    GeneralName::URI(uri) => peer.uris.push((*uri).to_owned()),
                    _ => {}
                }
            }
        }
        Some(peer)
    }
}

/// The negotiated parameters of a TLS connection, and its peer.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct TlsState {
    /// `1.2` or `1.3`.
    pub version: &'static str,
    /// The cipher suite's registered name.
    pub cipher_suite: String,
    /// The handshake came before the first INFO.
    pub first: bool,
    /// The certificates the peer presented, its own first.
    pub certificates: Vec<PeerCertificate>,
    /// The certificates that the peer presented, in DER, its own first.
    pub presented: Vec<Box<[u8]>>,
    /// The names in the peer's own certificate.
    pub peer: Option<Peer>,
}

impl TlsState {
    /// The state of a session whose handshake is complete.
    #[must_use]
    pub fn of(session: &CommonState, first: bool) -> TlsState {
        let version = match session.protocol_version() {
            Some(ProtocolVersion::TLSv1_3) => "1.3",
            _ => "1.2",
        };
        let suite = session.negotiated_cipher_suite().map(|suite| suite.suite());
        let cipher_suite = suite
            .and_then(|suite| suite.as_str())
            .map_or_else(String::new, |name| name.replacen("TLS13_", "TLS_", 1));
        let presented = session.peer_certificates().unwrap_or_default();
        let peer = presented.first().and_then(|first| Peer::of_certificate(first));
        let certificates = presented.iter().map(|c| summary(c)).collect();
        let presented = presented.iter().map(|c| c.as_ref().into()).collect();
        TlsState { version, cipher_suite, first, certificates, presented, peer }
    }

    /// Checks that the peer's key is pinned. Any key is accepted if `pinned` is empty.
    ///
    /// # Errors
    /// The peer has no certificate, or its key is not pinned.
    pub fn check_pins(&self, pinned: &BTreeSet<String>) -> Result<(), PinError> {
        if pinned.is_empty() {
            return Ok(());
        }
        match self.certificates.first() {
            None => Err(PinError::NoCertificate),
            Some(own) if pinned.contains(&own.spki_sha256) => Ok(()),
            Some(own) => Err(PinError::UnknownKey(own.spki_sha256.clone())),
        }
    }
}

fn summary(certificate: &CertificateDer<'_>) -> PeerCertificate {
    let hex = |bytes: &[u8]| HEXLOWER.encode(&Sha256::digest(bytes));
    let cert_sha256 = hex(certificate);
    match X509Certificate::from_der(certificate) {
        Ok((_, parsed)) => PeerCertificate {
            subject: dn::shown(parsed.subject()),
            spki_sha256: hex(parsed.public_key().raw),
            cert_sha256,
        },
        Err(_) => {
            PeerCertificate { subject: String::new(), spki_sha256: String::new(), cert_sha256 }
        }
    }
}

/// A certificate as the log names it: `<subject> SHA-256: <hex>`.
#[must_use]
pub(crate) fn description(certificate: &CertificateDer<'_>) -> String {
    let PeerCertificate { subject, cert_sha256, .. } = summary(certificate);
    format!("{subject} SHA-256: {cert_sha256}")
}

#[cfg(test)]
mod tests {
    use super::*;
    use rcgen::{CertificateParams, DnType, KeyPair, SanType};

    fn peer(names: Vec<SanType>, common_name: &str) -> Peer {
        let mut params = CertificateParams::default();
        params.subject_alt_names = names;
        params.distinguished_name = rcgen::DistinguishedName::new();
        if !common_name.is_empty() {
            params.distinguished_name.push(DnType::CommonName, common_name);
        }
        let made = params.self_signed(&KeyPair::generate().unwrap()).unwrap();
        Peer::of_certificate(made.der()).unwrap()
    }

    #[test]
    fn user_name_candidates_are_ordered_by_email_dns_uri_and_subject() {
        let peer = peer(
            vec![
                SanType::URI("spiffe://localhost/a".try_into().unwrap()),
                SanType::DnsName("a.example".try_into().unwrap()),
                SanType::Rfc822Name("a@example".try_into().unwrap()),
                SanType::DnsName("b.example".try_into().unwrap()),
            ],
            "a",
        );
        let candidates: Vec<_> = peer.candidates().collect();
        let name = DistinguishedName::parse("CN=a").unwrap();
        let want = [
            Candidate::Email("a@example"),
            Candidate::Dns("a.example"),
            Candidate::Dns("b.example"),
            Candidate::Uri("spiffe://localhost/a"),
            Candidate::Name(&name),
            Candidate::Subject("CN=a"),
        ];
        assert_eq!(candidates, want);
        assert!(!peer.is_nameless());
    }

    #[test]
    fn a_certificate_without_subject_or_alt_names_has_no_user_name() {
        assert!(peer(Vec::new(), "").is_nameless());
    }

    #[test]
    fn pinned_certs_are_matched_against_the_sha256_of_the_peers_public_key() {
        let pins = |pins: &[&str]| pins.iter().map(|p| (*p).to_owned()).collect::<BTreeSet<_>>();
        let mut state = TlsState::default();
        assert_eq!(state.check_pins(&pins(&[])), Ok(()));
        assert_eq!(
            state.check_pins(&pins(&["aa"])).unwrap_err().to_string(),
            "Failed pinned cert test as client did not provide a certificate"
        );
        let made = CertificateParams::default().self_signed(&KeyPair::generate().unwrap()).unwrap();
        let summary = summary(made.der());
        let key = summary.spki_sha256.clone();
        assert_eq!(key.len(), 64);
        assert_ne!(key, summary.cert_sha256);
        state.certificates.push(summary);
        assert_eq!(state.check_pins(&pins(&["aa", &key])), Ok(()));
        assert_eq!(
            state.check_pins(&pins(&["aa"])).unwrap_err().to_string(),
            format!("Failed pinned cert test for key id: {key}")
        );
    }
}
