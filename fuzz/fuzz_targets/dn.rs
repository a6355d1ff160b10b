//! Parses arbitrary text as a distinguished name, and checks that a valid name equals itself.
#![no_main]

use libfuzzer_sys::fuzz_target;
use nats_base::tls::dn::DistinguishedName;

fuzz_target!(|text: &str| {
    if let Some(name) = DistinguishedName::parse(text) {
        assert!(name.equals(&name));
        assert!(name.equals_in_any_order(&name));
    }
});
