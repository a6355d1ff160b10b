//! The server's identity: its keys and the identifiers derived from them.
//!
//! A server is identified by its Ed25519 public key (`N…`), which is generated at every startup and
//! is also the `server_id` of INFO. A second key pair on Curve25519 (`X…`) is used to encrypt
//! messages to the server. [`nuid`] generates the identifiers of events and inboxes, and
//! [`name_hash`] the short names that RAFT, routes and gateways use for a server or a cluster.

pub mod nuid;

pub use nuid::Nuid;

use data_encoding::BASE64URL_NOPAD;
use jetstream_util::base62::short_hash;
use nkeys::{KeyPair, KeyPairType, XKey};

/// Bytes of randomness each of the two key pairs is made from.
pub const SEED_BYTES: usize = 32;

/// The keys that a server generates for itself at startup.
pub struct ServerIdentity {
    key_pair: KeyPair,
    xkey: XKey,
    id: String,
    xkey_public: String,
}

impl ServerIdentity {
    /// Makes the keys from randomness the caller provides.
    ///
    /// # Errors
    /// The signing key cannot be created from the seed.
    pub fn from_seeds(
        signing: [u8; SEED_BYTES],
        sealing: [u8; SEED_BYTES],
    ) -> Result<Self, nkeys::error::Error> {
        let key_pair = KeyPair::new_from_raw(KeyPairType::Server, signing)?;
        let xkey = XKey::new_from_raw(sealing);
        let id = key_pair.public_key();
        let xkey_public = xkey.public_key();
        Ok(ServerIdentity { key_pair, xkey, id, xkey_public })
    }

    /// The public key, `N…`: the server's identifier.
    pub fn id(&self) -> &str {
        &self.id
    }

    /// The public curve key, `X…`, announced in INFO as `xkey`.
    pub fn xkey_public(&self) -> &str {
        &self.xkey_public
    }

    /// The key pair that signs in the server's name.
    pub fn key_pair(&self) -> &KeyPair {
        &self.key_pair
    }

    /// The key pair that seals and opens messages for the server.
    pub fn xkey(&self) -> &XKey {
        &self.xkey
    }
}

/// Bytes of randomness in a challenge.
pub const NONCE_SEED_BYTES: usize = 11;

/// Returns the challenge that a client signs, from randomness that the caller provides. It has 15
/// characters of URL-safe base64, and the client signs these characters without decoding them.
pub fn nonce(seed: [u8; NONCE_SEED_BYTES]) -> String {
    BASE64URL_NOPAD.encode(&seed)
}

/// Returns the first `length` characters, at most eight, of the [`short_hash`] of a name.
pub fn name_hash(name: &str, length: usize) -> String {
    let mut hash = short_hash(name);
    hash.truncate(length);
    hash
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_server_id_starts_with_n_and_the_xkey_with_x() {
        let identity = ServerIdentity::from_seeds([1; 32], [2; 32]).expect("keys");
        assert!(identity.id().starts_with('N'));
        assert!(identity.xkey_public().starts_with('X'));
        assert_eq!(identity.id().len(), 56);
        assert_eq!(identity.xkey_public().len(), 56);
    }

    #[test]
    fn the_same_seeds_give_the_same_server_id_and_xkey() {
        let first = ServerIdentity::from_seeds([1; 32], [2; 32]).expect("keys");
        let again = ServerIdentity::from_seeds([1; 32], [2; 32]).expect("keys");
        let other = ServerIdentity::from_seeds([3; 32], [4; 32]).expect("keys");
        assert_eq!(first.id(), again.id());
        assert_eq!(first.xkey_public(), again.xkey_public());
        assert_ne!(first.id(), other.id());
        assert_ne!(first.xkey_public(), other.xkey_public());
    }

    #[test]
    fn a_signature_is_verified_with_the_public_key_alone() {
        let identity = ServerIdentity::from_seeds([1; 32], [2; 32]).expect("keys");
        let signature = identity.key_pair().sign(b"nonce").expect("signed");
        let public = KeyPair::from_public_key(identity.id()).expect("a public key");
        assert!(public.verify(b"nonce", &signature).is_ok());
        assert!(public.verify(b"other", &signature).is_err());
    }

    #[test]
    fn a_message_sealed_for_the_xkey_can_be_opened_with_it() {
        let identity = ServerIdentity::from_seeds([1; 32], [2; 32]).expect("keys");
        let sender = XKey::new_from_raw([9; 32]);
        let receiver = XKey::from_public_key(identity.xkey_public()).expect("a public key");
        let sealed = sender.seal(b"secret", &receiver).expect("sealed");
        assert!(sealed.starts_with(b"xkv1"));
        assert_eq!(identity.xkey().open(&sealed, &sender).expect("opened"), b"secret");
    }

    #[test]
    fn nonces_are_url_safe_base64_without_padding() {
        assert_eq!(nonce(*b"hello world"), "aGVsbG8gd29ybGQ");
        assert_eq!(nonce([0xff; 11]), "______________8");
        assert_ne!(nonce([1; 11]), nonce([2; 11]));
    }

    #[test]
    fn name_hashes_match_those_of_other_servers() {
        // SHA-256 of "abc" begins ba 78 16 bf 8f 01 cf ea.
        assert_eq!(short_hash("abc"), "0wM5J1Lm");
        assert_eq!(name_hash("abc", 6), "0wM5J1");
        assert_eq!(short_hash("").len(), 8);
    }
}
