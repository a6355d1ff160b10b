//! Builds OCSP requests (RFC 6960, 4.1). Each request is for one certificate, identified by SHA-1
//! hashes of its issuer, as responders expect.

use super::certificate::Certificate;
use aws_lc_rs::digest::{SHA1_FOR_LEGACY_USE_ONLY, digest};

const SEQUENCE: u8 = 0x30;
const INTEGER: u8 = 0x02;
const OCTETS: u8 = 0x04;
/// The algorithm SHA-1 without parameters, in DER.
const SHA1: [u8; 11] = [0x30, 0x09, 0x06, 0x05, 0x2b, 0x0e, 0x03, 0x02, 0x1a, 0x05, 0x00];

/// The request, in DER.
#[must_use]
pub fn request(certificate: &Certificate, issuer: &Certificate) -> Vec<u8> {
    let sha1 = |bytes: &[u8]| digest(&SHA1_FOR_LEGACY_USE_ONLY, bytes).as_ref().to_vec();
    let mut id = SHA1.to_vec();
    id.extend(element(OCTETS, &sha1(&issuer.subject)));
    id.extend(element(OCTETS, &sha1(&issuer.key.bits)));
    id.extend(element(INTEGER, &certificate.serial));
    // Wrap the id in five nested sequences: `CertID`, `Request`, `requestList`, `TBSRequest` and
    // `OCSPRequest`.
    (0..5).fold(id, |inner, _| element(SEQUENCE, &inner))
}

/// An element with that tag, in DER.
pub(crate) fn element(tag: u8, content: &[u8]) -> Vec<u8> {
    let mut out = vec![tag];
    match u8::try_from(content.len()) {
        Ok(short @ 0..=0x7f) => out.push(short),
        _ => {
            let bytes = content.len().to_be_bytes();
            let zeros = bytes.iter().take_while(|b| **b == 0).count();
            let digits = bytes.get(zeros..).unwrap_or_default();
            out.push(0x80 | u8::try_from(digits.len()).unwrap_or(0));
            out.extend_from_slice(digits);
        }
    }
    out.extend_from_slice(content);
    out
}
