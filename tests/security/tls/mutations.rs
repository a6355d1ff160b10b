//! The fuzz target `certificates`, on its seeds and on changes of single bytes.

#[path = "../../../fuzz/certificates.rs"]
mod certificates;

use certificates::check;

const SUBJECT: &str = "CN=admin,OU=unit,O=guests";

fn seed(name: &str) -> Vec<u8> {
    std::fs::read(format!("{}/fuzz/corpus/certificates/{name}", env!("CARGO_MANIFEST_DIR")))
        .unwrap()
}

#[test]
fn fuzz_seed_certificates_are_accepted_or_refused_as_intended() {
    for name in ["plain_chain", "constrained_chain", "trusted_itself"] {
        assert_eq!(check(&seed(name)).expect(name).subject, SUBJECT);
    }
    for name in ["universal_string_in_subject", "empty_part_in_subject", "excluded_name"] {
        assert_eq!(check(&seed(name)), None, "{name}");
    }
}

#[test]
#[ignore = "long"]
fn a_mutated_certificate_causes_no_panic_and_is_never_accepted_with_a_truncated_subject() {
    let seed = seed("constrained_chain");
    // Exempt the bytes of attribute identifiers. Changing one makes the attribute unknown, and
    // unknown attributes are left out of the user's name.
    let is_attribute_id = |at: usize| {
        (2..=4).any(|back| seed[at.saturating_sub(back)..].starts_with(&[6, 3, 0x55, 4]))
    };
    for at in 0..seed.len() {
        for bit in [0x01, 0x10, 0x80] {
            let mut input = seed.clone();
            input[at] ^= bit;
            if let Some(peer) = check(&input)
                && !is_attribute_id(at)
            {
                assert!(peer.subject.len() >= SUBJECT.len(), "{at} ^ {bit}: {}", peer.subject);
            }
        }
    }
}
