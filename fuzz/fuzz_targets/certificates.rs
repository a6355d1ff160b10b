//! Validation of certificate chains, and the names that a login takes from a certificate.
#![no_main]

#[path = "../certificates.rs"]
mod certificates;

use libfuzzer_sys::fuzz_target;

fuzz_target!(|input: &[u8]| {
    certificates::check(input);
});
