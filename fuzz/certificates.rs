//! The body of the fuzz target `certificates`. `tests/security/tls/mutations.rs` runs it too.
//!
//! An input has the signed fields of up to five certificates, separated by `~`: first the peer's
//! certificate, last the trusted certificate. The certificates are signed here with the key that
//! all seeds contain, so that a mutation reaches the rules behind the check of the signature.

use data_encoding::BASE64;
use nats_base::ocsp::certificate::Certificate;
use nats_base::tls::{Peer, Purpose, TrustStore};
use nkeys::{KeyPair, KeyPairType};
use std::sync::LazyLock;

const NOW: i64 = 1_800_000_000;
const ED25519: &[u8] = &[0x30, 5, 6, 3, 0x2b, 0x65, 0x70];
static KEY: LazyLock<KeyPair> =
    LazyLock::new(|| KeyPair::new_from_raw(KeyPairType::User, [0; 32]).expect("a key"));

/// Panics if the verifier breaks a rule. Returns the names of a client that the verifier accepts.
pub fn check(input: &[u8]) -> Option<Peer> {
    let all: Vec<_> = input.split(|byte| *byte == b'~').take(5).map(sign).collect::<Option<_>>()?;
    // The server also reads the names of refused certificates, for the log.
    let peer = Peer::of_certificate(&all[0]);
    let (trusted, presented) = all.split_last()?;
    let presented: Vec<_> =
        presented.iter().map(|der| Certificate::parse(der)).collect::<Option<_>>()?;
    let text = BASE64.encode(trusted);
    let pem = format!("-----BEGIN CERTIFICATE-----\n{text}\n-----END CERTIFICATE-----\n");
    let trust = TrustStore::new(Some(pem.as_bytes())).ok()?;

    let is_accepted = |purpose| match trust.verify(&presented, purpose, NOW) {
        Ok(chains) => {
            assert!(!chains.is_empty());
            for chain in chains {
                assert_eq!((&chain[0].der, &chain[chain.len() - 1].der), (&all[0], trusted));
                assert!(chain.iter().all(|certificate| certificate.is_valid_at(NOW)));
                for pair in chain.windows(2) {
                    assert_eq!(pair[0].issuer, pair[1].subject);
                    assert_eq!(pair[0].check_signed_by(pair[1]), Ok(()));
                    assert!(pair[1].is_ca || pair[1].der == *trusted);
                }
            }
            true
        }
        Err(rejection) => {
            assert!(!rejection.to_string().contains(['\r', '\n']), "a peer breaks a log line");
            false
        }
    };
    if is_accepted(Purpose::Server(&["a.shop.test"])) {
        let names = &peer.as_ref().expect("names").dns_names;
        let is_host = |name: &str| matches!(name, "a.shop.test" | "*.shop.test");
        assert!(names.iter().any(|name| is_host(&name.to_ascii_lowercase())), "{names:?}");
    }
    is_accepted(Purpose::Client).then(|| peer.expect("names"))
}

fn sign(fields: &[u8]) -> Option<Vec<u8>> {
    let signed = sequence(fields)?;
    let signature = KEY.sign(&signed).expect("a signature");
    sequence(&[&signed, ED25519, &[3, 65, 0], &signature].concat())
}

fn sequence(content: &[u8]) -> Option<Vec<u8>> {
    let head = match u16::try_from(content.len()).ok()?.to_be_bytes() {
        [0, short @ ..128] => vec![0x30, short],
        [0, long] => vec![0x30, 0x81, long],
        [high, low] => vec![0x30, 0x82, high, low],
    };
    Some([&head, content].concat())
}
