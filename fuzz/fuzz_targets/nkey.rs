//! Parses arbitrary text as a key. A public key must have exactly one type, and must not be
//! accepted as a seed.
#![no_main]

use libfuzzer_sys::fuzz_target;
use nats_base::nkey::{decode_public, public_key_type, seed_type, verifier};

fuzz_target!(|text: &str| {
    if let Some(kind) = public_key_type(text) {
        assert!(decode_public(kind, text).is_ok());
        assert!(seed_type(text).is_err());
    } else {
        assert!(verifier(text).is_none());
    }
});
