//! Clients' certificates that the TLS library refuses for what they are, whoever has signed them:
//! those of version 1, which `openssl x509 -req` makes unless it is given extensions, and those of
//! authorities, which `openssl req -x509` makes. The Go server takes both, and they are in use.
//!
//! Such a certificate is good if it is itself one of the trusted ones or if one of these has signed
//! it; what may stand between them is for certificates of the usual kind. These are refused by the
//! library where they are trusted themselves and whoever issued them is not.

use crate::base::ocsp::certificate::Certificate;
use crate::base::ocsp::chains::chains;
use crate::base::ocsp::signature::{PublicKey, SignatureKind, check};
use eventloop::rustls::SignatureScheme;
use x509_parser::certificate::X509Certificate;
use x509_parser::extensions::ParsedExtension;
use x509_parser::prelude::FromDer;
use x509_parser::x509::X509Version;

/// Checks certificates of these kinds.
#[derive(Debug)]
pub(crate) struct LegacyVerifier {
    trusted: Vec<Certificate>,
}

impl LegacyVerifier {
    /// With the certificates that are trusted.
    #[must_use]
    pub(crate) fn new(mut trusted: Vec<Certificate>) -> LegacyVerifier {
        // Whether a name is among those that an authority may sign for is not looked at here.
        trusted.retain(|certificate| {
            let parsed = X509Certificate::from_der(&certificate.der);
            parsed.is_ok_and(|(_, parsed)| matches!(parsed.name_constraints(), Ok(None)))
        });
        LegacyVerifier { trusted }
    }

    /// The trusted certificate that is called like the issuer of this one.
    #[must_use]
    pub(crate) fn issuer_of(&self, der: &[u8]) -> Option<&[u8]> {
        let certificate = Certificate::parse(der)?;
        let issuer = self.trusted.iter().find(|other| other.subject == certificate.issuer);
        issuer.map(|issuer| issuer.der.as_slice())
    }

    /// Whether it is such a certificate, and a good one. `now` is in seconds since the epoch.
    #[must_use]
    pub(crate) fn is_good(&self, der: &[u8], now: i64) -> bool {
        let Ok((_, parsed)) = X509Certificate::from_der(der) else { return false };
        let Some(certificate) = Certificate::parse(der) else { return false };
        let for_clients = match parsed.extended_key_usage() {
            Ok(usage) => usage.is_none_or(|usage| usage.value.client_auth || usage.value.any),
            Err(_) => false,
        };
        let understood = parsed.extensions().iter().all(|extension| {
            let parsed = extension.parsed_extension();
            !extension.critical
                || !(parsed.unsupported() || matches!(parsed, ParsedExtension::ParseError { .. }))
        });
        let is_trusted = self.trusted.iter().any(|trusted| trusted.der == der);
        (is_first_version(&parsed) || certificate.is_ca || is_trusted)
            && understood
            && for_clients
            && certificate.is_valid_at(now)
            && !chains(std::slice::from_ref(&certificate), &self.trusted, now).is_empty()
    }
}

fn is_first_version(certificate: &X509Certificate<'_>) -> bool {
    certificate.version() == X509Version::V1
}

/// Whether the peer has signed with the key of its certificate, if that is of version 1: the
/// library does not take the key out of those.
#[must_use]
pub(crate) fn has_signed(
    der: &[u8],
    scheme: SignatureScheme,
    message: &[u8],
    signature: &[u8],
) -> bool {
    let kind = match scheme {
        SignatureScheme::RSA_PKCS1_SHA256 => SignatureKind::Rsa(256),
        SignatureScheme::RSA_PKCS1_SHA384 => SignatureKind::Rsa(384),
        SignatureScheme::RSA_PKCS1_SHA512 => SignatureKind::Rsa(512),
        SignatureScheme::RSA_PSS_SHA256 => SignatureKind::RsaPss(256),
        SignatureScheme::RSA_PSS_SHA384 => SignatureKind::RsaPss(384),
        SignatureScheme::RSA_PSS_SHA512 => SignatureKind::RsaPss(512),
        SignatureScheme::ECDSA_NISTP256_SHA256 => SignatureKind::Ecdsa(256),
        SignatureScheme::ECDSA_NISTP384_SHA384 => SignatureKind::Ecdsa(384),
        SignatureScheme::ECDSA_NISTP521_SHA512 => SignatureKind::Ecdsa(512),
        SignatureScheme::ED25519 => SignatureKind::Ed25519,
        _ => return false,
    };
    let Ok((_, parsed)) = X509Certificate::from_der(der) else { return false };
    let key = PublicKey::of(parsed.public_key());
    is_first_version(&parsed) && check(kind, &key, message, signature).is_ok()
}

#[cfg(test)]
pub(super) mod tests {
    use super::*;
    use rcgen::{BasicConstraints, CertificateParams, CertifiedIssuer, IsCa, KeyPair, SigningKey};

    /// A value in DER.
    fn der(tag: u8, parts: &[&[u8]]) -> Vec<u8> {
        let content = parts.concat();
        let length = u16::try_from(content.len()).unwrap().to_be_bytes();
        let head = match length {
            [0, short @ ..128] => vec![tag, short],
            [0, long] => vec![tag, 0x81, long],
            [high, low] => vec![tag, 0x82, high, low],
        };
        [head, content].concat()
    }

    /// A certificate of version 1 for the key of `subject`, signed by `issuer`: everything of
    /// another one but what came with later versions.
    pub(crate) fn first_version(subject: &[u8], issuer: &impl SigningKey) -> Vec<u8> {
        const ECDSA_WITH_SHA256: [u8; 12] = [0x30, 10, 6, 8, 0x2a, 0x86, 0x48, 0xce, 0x3d, 4, 3, 2];
        let (_, parsed) = X509Certificate::from_der(subject).unwrap();
        let time = |text: &[u8]| der(0x17, &[text]);
        let validity = der(0x30, &[&time(b"200101000000Z"), &time(b"490101000000Z")]);
        let signed = der(
            0x30,
            &[
                &[2, 1, 7],
                &ECDSA_WITH_SHA256,
                parsed.issuer().as_raw(),
                &validity,
                parsed.subject().as_raw(),
                parsed.public_key().raw,
            ],
        );
        let signature = issuer.sign(&signed).unwrap();
        der(0x30, &[&signed, &ECDSA_WITH_SHA256, &der(3, &[&[0], &signature])])
    }

    fn authority(name: &str) -> CertifiedIssuer<'static, KeyPair> {
        let mut params = CertificateParams::default();
        params.distinguished_name.push(rcgen::DnType::CommonName, name);
        params.is_ca = IsCa::Ca(BasicConstraints::Unconstrained);
        CertifiedIssuer::self_signed(params, KeyPair::generate().unwrap()).unwrap()
    }

    fn trusting(issuer: &CertifiedIssuer<'static, KeyPair>) -> LegacyVerifier {
        LegacyVerifier::new(vec![Certificate::parse(issuer.der()).unwrap()])
    }

    const NOW: i64 = 1_800_000_000;

    #[test]
    fn certificates_of_version_1_are_good_if_a_trusted_one_has_signed_them() {
        let (issuer, other) = (authority("ours"), authority("ours"));
        let key = KeyPair::generate().unwrap();
        let usual = CertificateParams::default().signed_by(&key, &issuer).unwrap();
        let old = first_version(usual.der(), issuer.key());
        assert!(trusting(&issuer).is_good(&old, NOW));
        assert!(!trusting(&other).is_good(&old, NOW), "signed by another one of that name");
        assert!(!trusting(&issuer).is_good(&old, i64::MAX), "out of time");
        assert!(!trusting(&issuer).is_good(usual.der(), NOW), "the library's business");
        let signature = key.sign(b"hello").unwrap();
        let scheme = SignatureScheme::ECDSA_NISTP256_SHA256;
        assert!(has_signed(&old, scheme, b"hello", &signature));
        assert!(!has_signed(&old, scheme, b"others", &signature));
        assert!(!has_signed(usual.der(), scheme, b"hello", &signature));
    }

    /// A list of the clients that may come, instead of who issues their certificates.
    #[test]
    fn a_usual_certificate_is_good_if_it_is_a_trusted_one() {
        let issuer = authority("theirs");
        let made = || {
            let key = KeyPair::generate().unwrap();
            CertificateParams::default().signed_by(&key, &issuer).unwrap()
        };
        let (own, other) = (made(), made());
        let trusting = LegacyVerifier::new(vec![Certificate::parse(own.der()).unwrap()]);
        assert!(trusting.is_good(own.der(), NOW));
        assert!(!trusting.is_good(other.der(), NOW));
        assert!(!trusting.is_good(own.der(), i64::MAX), "out of time");
    }

    #[test]
    fn a_certificate_of_an_authority_is_good_if_it_is_a_trusted_one() {
        let (issuer, other) = (authority("ours"), authority("theirs"));
        assert!(trusting(&issuer).is_good(issuer.der(), NOW));
        assert!(!trusting(&issuer).is_good(other.der(), NOW));
    }
}
