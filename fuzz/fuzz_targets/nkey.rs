//! Parses arbitrary text as a key. A public key must have exactly one type, and must not be
//! accepted as a seed.
#![no_main]

use libfuzzer_sys::fuzz_target;
use nats_base::nkey::{is_public, is_user_seed, public_key_type, verifier};

fuzz_target!(|text: &str| {
    if let Some(kind) = public_key_type(text) {
        assert!(is_public(kind, text));
        assert!(!is_user_seed(text));
    } else {
        assert!(verifier(text).is_none());
    }
});
