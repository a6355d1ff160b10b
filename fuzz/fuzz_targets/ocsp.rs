//! Checks that only an OCSP response that the responder has signed is accepted. An accepted
//! response must report the signed values, and all other input must be an error.
#![no_main]

use libfuzzer_sys::fuzz_target;
use nats_base::ocsp::certificate::Certificate;
use nats_base::ocsp::request::request;
use nats_base::ocsp::response::{Response, Status};
use std::sync::LazyLock;

static ISSUER: LazyLock<Certificate> = LazyLock::new(|| {
    Certificate::parse(include_bytes!("../ocsp/issuer.der")).expect("a certificate")
});
static LEAF: LazyLock<Certificate> = LazyLock::new(|| {
    Certificate::parse(include_bytes!("../ocsp/leaf.der")).expect("a certificate")
});

fuzz_target!(|bytes: &[u8]| {
    // The corpus has responses of this issuer, all of which say that the certificate is good.
    if let Ok(response) = Response::parse(bytes, &LEAF, &ISSUER) {
        assert_eq!(response.status, Status::Good);
        assert_eq!(response.this_update.as_second(), 1_767_225_600);
    }
    if let Some(certificate) = Certificate::parse(bytes) {
        // The server makes these calls on any certificate, so they must not panic.
        let _ = (certificate.check_signed_by(&certificate), certificate.is_valid_at(0));
        let _ = (certificate.fingerprint(), request(&certificate, &certificate));
    }
});
