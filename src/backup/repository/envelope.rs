//! The envelope of every object, which binds the object's content to its name:
//! ```text
//! "NATSBKP1" 'p' | content | SHA-256 of name, a zero byte and content
//! "NATSBKP1" 'e' | key id, 8 | nonce, 24 | XChaCha20-Poly1305 of content, with the name as its AAD
//! ```

use crate::error::{Error, Result};
use chacha20poly1305::aead::{Aead, Payload};
use chacha20poly1305::{KeyInit, XChaCha20Poly1305};
use hmac::{Hmac, Mac};
use sha2::{Digest, Sha256};
use std::path::Path;

const MAGIC: &[u8] = b"NATSBKP";
const VERSION: u8 = b'1';
const PLAIN: u8 = b'p';
const ENCRYPTED: u8 = b'e';
/// The minimum length of a key. The key is not stretched, so a short password could be guessed.
const MIN_KEY_BYTES: usize = 32;

/// The key of an encrypted repository.
pub(crate) struct Key {
    cipher: XChaCha20Poly1305,
    /// Distinguishes a wrong key from a corrupt object.
    id: [u8; 8],
}

impl Key {
    pub(crate) fn read(path: &Path) -> Result<Key> {
        let content = std::fs::read(path).map_err(|error| Error::file(path, error))?;
        let advice = "a key needs at least 32 random bytes: use `openssl rand -hex 32`";
        Key::derive(content.trim_ascii()).ok_or_else(|| Error::file(path, advice))
    }

    pub(crate) fn derive(secret: &[u8]) -> Option<Key> {
        if secret.len() < MIN_KEY_BYTES {
            return None;
        }
        let mac = Hmac::<Sha256>::new_from_slice(secret).ok()?;
        let derive = |purpose: &str| mac.clone().chain_update(purpose).finalize().into_bytes();
        let cipher = XChaCha20Poly1305::new(&derive("nats-server backup: encryption"));
        Some(Key { cipher, id: *derive("nats-server backup: key id").first_chunk()? })
    }
}

fn checksum(object: &str, content: &[u8]) -> [u8; 32] {
    Sha256::new().chain_update(object).chain_update([0]).chain_update(content).finalize().into()
}

pub(super) fn seal(key: Option<&Key>, object: &str, content: &[u8]) -> Result<Vec<u8>> {
    let Some(key) = key else {
        return Ok([MAGIC, &[VERSION, PLAIN], content, &checksum(object, content)].concat());
    };
    let nonce = crate::random::<24>()?;
    let sealed =
        key.cipher.encrypt(&nonce.into(), Payload { msg: content, aad: object.as_bytes() });
    let sealed = sealed.map_err(|_| Error::Refused(format!("cannot encrypt {object}")))?;
    Ok([MAGIC, &[VERSION, ENCRYPTED], &key.id, &nonce, &sealed].concat())
}

/// Like [`open`], but reports one flipped bit in the version or the key id as damage. Neither is
/// covered by the checksum, so the bit would otherwise pass for a later format or another key, and
/// stop every `save`. A later format must therefore cover its version by its checksum.
pub(super) fn open_checked(key: Option<&Key>, object: &str, mut bytes: Vec<u8>) -> Result<Vec<u8>> {
    let error = match open(key, object, &bytes) {
        Err(error @ (Error::UnknownVersion(_) | Error::Refused(_))) => error,
        opened => return opened,
    };
    let version = MAGIC.len()..MAGIC.len() + 1;
    let key_id = version.end + 1..version.end + 9;
    let suspects = if matches!(error, Error::UnknownVersion(_)) { version } else { key_id };
    for (at, bit) in suspects.flat_map(|at| (0..8).map(move |bit| (at, 1 << bit))) {
        let flip = |bytes: &mut [u8]| bytes.get_mut(at).into_iter().for_each(|byte| *byte ^= bit);
        flip(&mut bytes);
        if open(key, object, &bytes).is_ok() {
            return Err(Error::damaged(object, "it is corrupt"));
        }
        flip(&mut bytes);
    }
    Err(error)
}

/// Returns the content of an object. A wrong key or a newer format version is not reported as
/// [`Error::Damaged`], because `save` would react to that error by starting a new chain.
fn open(key: Option<&Key>, object: &str, bytes: &[u8]) -> Result<Vec<u8>> {
    let corrupt = || Error::damaged(object, "it is corrupt");
    let refused = |reason: &str| Err(Error::Refused(format!("object {object}: {reason}")));
    let Some([version, mode, rest @ ..]) = bytes.strip_prefix(MAGIC) else { return Err(corrupt()) };
    if *version != VERSION {
        return Err(Error::UnknownVersion(object.to_owned()));
    }

    match (*mode, key) {
        (PLAIN, None) => match rest.split_last_chunk() {
            Some((content, sum)) if *sum == checksum(object, content) => Ok(content.to_vec()),
            _ => Err(corrupt()),
        },
        (ENCRYPTED, Some(key)) => {
            let (id, rest) = rest.split_first_chunk().ok_or_else(corrupt)?;
            let (nonce, msg) = rest.split_first_chunk::<24>().ok_or_else(corrupt)?;
            if *id != key.id {
                return refused("it is encrypted with another key");
            }
            let payload = Payload { msg, aad: object.as_bytes() };
            key.cipher.decrypt(nonce.into(), payload).map_err(|_| corrupt())
        }
        // With a key, refuse unencrypted objects. Otherwise anyone who can write to the repository
        // could forge a point.
        (PLAIN, Some(_)) => refused("it is not encrypted, but --key-file is given"),
        (ENCRYPTED, None) => refused("it is encrypted: use --key-file"),
        _ => Err(corrupt()),
    }
}
