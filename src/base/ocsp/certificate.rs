//! A parsed certificate, for verifying its chain and checking its status.

use super::signature::{self, PublicKey, SignatureError, SignatureKind};
use crate::tls::extensions::Extensions;
use crate::tls::{certificates, dn, syntax};
use data_encoding::BASE64;
use sha2::{Digest, Sha256};
use x509_parser::certificate::X509Certificate;
use x509_parser::der_parser::asn1_rs::Any;
use x509_parser::extensions::{GeneralName, ParsedExtension};
use x509_parser::prelude::FromDer;
use x509_parser::x509::X509Version;

/// The access method that names a responder.
const RESPONDER: &str = "1.3.6.1.5.5.7.48.1";
/// The extension that lists the TLS extensions a certificate is to be used with.
const TLS_FEATURE: &str = "1.3.6.1.5.5.7.1.24";
/// The TLS extension that asks for a status.
const STATUS_REQUEST: u8 = 5;

/// The fields of an X.509 certificate that verification and OCSP need.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Certificate {
    /// The whole certificate in DER.
    pub der: Vec<u8>,
    /// The subject's name in DER.
    pub subject: Vec<u8>,
    /// The issuer's name in DER.
    pub issuer: Vec<u8>,
    /// The serial number as it is encoded.
    pub serial: Vec<u8>,
    /// The subject's key.
    pub key: PublicKey,
    /// The addresses of the responders that know the certificate's status, with any URL scheme.
    pub responders: Vec<String>,
    /// The certificate may sign certificates.
    pub is_ca: bool,
    /// The certificate may sign responses for its issuer.
    pub signs_responses: bool,
    /// The certificate must be presented with a stapled status.
    pub must_staple: bool,
    /// The subject's name as text, see [`dn::regrouped`].
    pub subject_text: String,
    /// The issuer's name as text.
    pub issuer_text: String,
    /// The start and end of the validity period, in seconds since the epoch.
    pub validity: (i64, i64),
    /// The certificate is of a version that has no extensions.
    pub(crate) is_before_version_3: bool,
    /// The names and restrictions of the certificate.
    pub(crate) extensions: Extensions,
    /// The text for the operator, if the key is too short to be used.
    pub short_key: Option<String>,
    signed: Vec<u8>,
    signature: Vec<u8>,
    signature_kind: SignatureKind,
}

impl Certificate {
    /// Parses a certificate. Returns `None` if it is malformed.
    #[must_use]
    pub fn parse(der: &[u8]) -> Option<Certificate> {
        if !syntax::is_certificate(der) {
            return None;
        }
        let ([], parsed) = X509Certificate::from_der(der).ok()? else { return None };
        let is_before_version_3 = match parsed.version() {
            X509Version::V3 => false,
            X509Version::V1 | X509Version::V2 if parsed.extensions().is_empty() => true,
            _ => return None,
        };
        let has_negative_serial = *parsed.raw_serial().first()? >= 0x80;
        if has_negative_serial || parsed.signature_algorithm != parsed.tbs_certificate.signature {
            return None;
        }

        let mut responders = Vec::new();
        let mut must_staple = false;
        for extension in parsed.extensions() {
            if let ParsedExtension::AuthorityInfoAccess(access) = extension.parsed_extension() {
                for description in &access.accessdescs {
                    if let GeneralName::URI(uri) = &description.access_location
                        && description.access_method.to_id_string() == RESPONDER
                    {
                        responders.push((*uri).to_owned());
                    }
                }
            }
            if extension.oid.to_id_string() == TLS_FEATURE {
                must_staple = lists_status_request(extension.value);
            }
        }

        let constraints = parsed.basic_constraints().ok().flatten();
        let usage = parsed.extended_key_usage().ok().flatten();
        let validity = parsed.validity();
        Some(Certificate {
            der: der.to_vec(),
            subject: parsed.subject().as_raw().to_vec(),
            issuer: parsed.issuer().as_raw().to_vec(),
            serial: parsed.raw_serial().to_vec(),
            key: PublicKey::of(parsed.public_key()),
            responders,
            is_ca: constraints.is_some_and(|constraints| constraints.value.ca),
            signs_responses: usage.is_some_and(|usage| usage.value.ocsp_signing),
            must_staple,
            subject_text: dn::regrouped(parsed.subject()),
            issuer_text: dn::regrouped(parsed.issuer()),
            validity: (validity.not_before.timestamp(), validity.not_after.timestamp()),
            is_before_version_3,
            extensions: Extensions::of(&parsed)?,
            short_key: certificates::short_rsa_key(&parsed),
            signed: parsed.tbs_certificate.as_ref().to_vec(),
            signature: parsed.signature_value.data.to_vec(),
            signature_kind: SignatureKind::of(&parsed.signature_algorithm),
        })
    }

    /// Returns the SHA-256 of the certificate in base64, which is its key in the cache.
    #[must_use]
    pub fn fingerprint(&self) -> String {
        BASE64.encode(&Sha256::digest(&self.der))
    }

    /// Checks that `issuer` has signed this certificate.
    ///
    /// # Errors
    /// Returns the reason why the signature is not valid.
    pub fn check_signed_by(&self, issuer: &Certificate) -> Result<(), SignatureError> {
        signature::check(self.signature_kind, &issuer.key, &self.signed, &self.signature)
    }

    /// Returns whether the certificate is valid at the given time, in seconds since the epoch.
    #[must_use]
    pub fn is_valid_at(&self, now: i64) -> bool {
        (self.validity.0..=self.validity.1).contains(&now)
    }
}

/// Returns whether the TLS feature extension, a sequence of integers, contains the status request.
fn lists_status_request(value: &[u8]) -> bool {
    let Ok((rest, sequence)) = Any::from_der(value) else { return false };
    let mut features = sequence.data;
    let mut found = false;
    while !features.is_empty() {
        let Ok((after, feature)) = Any::from_der(features) else { return false };
        found |= feature.data == [STATUS_REQUEST];
        features = after;
    }
    rest.is_empty() && found
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn must_staple_is_detected_only_in_a_well_formed_tls_feature_extension() {
        for (value, want) in [
            (&[0x30, 3, 2, 1, 5][..], true),
            (&[0x30, 6, 2, 1, 17, 2, 1, 5], true),
            (&[0x30, 3, 2, 1, 17], false),
            (&[0x30, 3, 2, 1, 5, 0], false),
            (&[0x30, 4, 2, 1, 5], false),
            (&[0x30, 4, 2, 1, 5, 2], false),
            (&[], false),
        ] {
            assert_eq!(lists_status_request(value), want, "{value:?}");
        }
    }

    #[test]
    fn malformed_certificates_are_not_parsed() {
        assert_eq!(Certificate::parse(b""), None);
        assert_eq!(Certificate::parse(&[0x30, 3, 2, 1, 5]), None);
    }
}
