//! The envelope of every object, which binds the object's content to its name:
//! ```text
//! "NATSBKP1" 'p' | content | SHA-256 of name, a zero byte and content
//! "NATSBKP1" 'e' | key id, 8 | nonce, 24 | XChaCha20-Poly1305 of content, with the name as its AAD
//! ```

use crate::error::{Error, Result};
use chacha20poly1305::aead::{Aead, Payload};
use chacha20poly1305::{KeyInit, XChaCha20Poly1305};
use hmac::{Hmac, Mac};
use nats_base::files;
use sha2::{Digest, Sha256};
use std::cell::Cell;
use std::path::Path;

const MAGIC: &[u8] = b"NATSBKP";
const VERSION: u8 = b'1';
const PLAIN: u8 = b'p';
const ENCRYPTED: u8 = b'e';
/// The minimum length of a key. The key is not stretched, so a short password could be guessed.
const MIN_KEY_BYTES: usize = 32;

/// The key of an encrypted repository.
///
/// A key file may be binary, so its bytes are a key. If an editor has changed the encoding of the
/// file, its text is a second key. An object names the key that opens it.
pub(crate) struct Key {
    of_bytes: Cipher,
    of_text: Option<Cipher>,
    /// Whether an object was encrypted with `of_bytes`. New objects then use that key too, so that
    /// a repository keeps one key.
    uses_bytes: Cell<bool>,
}

struct Cipher {
    cipher: XChaCha20Poly1305,
    /// Distinguishes a wrong key from a corrupt object.
    id: [u8; 8],
}

impl Key {
    pub(crate) fn read(path: &Path) -> Result<Key> {
        let content = files::read_bytes(path, files::MAX_BYTES);
        let content = content.map_err(|error| Error::file(path, error))?;
        let advice = "a key needs at least 32 random bytes: use `openssl rand -hex 32`";
        Key::derive(&content).ok_or_else(|| Error::file(path, advice))
    }

    pub(crate) fn derive(content: &[u8]) -> Option<Key> {
        let text = Some(files::decode(content)).filter(|text| !text.contains(files::UNDECODABLE));
        Some(Key {
            of_bytes: Cipher::derive(content.trim_ascii())?,
            of_text: text.and_then(|text| Cipher::derive(text.trim_ascii().as_bytes())),
            uses_bytes: Cell::new(false),
        })
    }

    fn for_sealing(&self) -> &Cipher {
        match &self.of_text {
            Some(of_text) if !self.uses_bytes.get() => of_text,
            _ => &self.of_bytes,
        }
    }

    fn for_opening(&self, id: &[u8; 8]) -> Option<&Cipher> {
        if *id == self.of_bytes.id {
            self.uses_bytes.set(true);
            return Some(&self.of_bytes);
        }
        self.of_text.as_ref().filter(|of_text| of_text.id == *id)
    }
}

impl Cipher {
    fn derive(secret: &[u8]) -> Option<Cipher> {
        if secret.len() < MIN_KEY_BYTES {
            return None;
        }
        let mac = Hmac::<Sha256>::new_from_slice(secret).ok()?;
        let derive = |purpose: &str| mac.clone().chain_update(purpose).finalize().into_bytes();
        let cipher = XChaCha20Poly1305::new(&derive("nats-server backup: encryption"));
        Some(Cipher { cipher, id: *derive("nats-server backup: key id").first_chunk()? })
    }
}

fn checksum(object: &str, content: &[u8]) -> [u8; 32] {
    Sha256::new().chain_update(object).chain_update([0]).chain_update(content).finalize().into()
}

pub(super) fn seal(key: Option<&Key>, object: &str, content: &[u8]) -> Result<Vec<u8>> {
    let Some(key) = key.map(Key::for_sealing) else {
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
            let Some(key) = key.for_opening(id) else {
                return refused("it is encrypted with another key");
            };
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

#[cfg(test)]
mod tests {
    use super::*;

    const CLEAN: &str = "6f1d0c9a7be24438a5f0d1c2b3a49586\n";

    fn saved_again() -> [Vec<u8>; 2] {
        let marked = format!("\u{feff}{}\r\n", CLEAN.trim());
        [marked.encode_utf16().flat_map(u16::to_le_bytes).collect(), marked.into_bytes()]
    }

    fn opens(file: &[u8], sealed: &[u8]) -> bool {
        open(Key::derive(file).as_ref(), "o", sealed).is_ok_and(|content| content == b"data")
    }

    #[test]
    fn a_key_file_in_another_encoding_is_the_same_key() {
        for file in saved_again() {
            let seal_with = |file| seal(Key::derive(file).as_ref(), "o", b"data").unwrap();
            assert!(opens(&file, &seal_with(CLEAN.as_bytes())));
            assert!(opens(CLEAN.as_bytes(), &seal_with(&file)));
        }
    }

    #[test]
    fn a_repository_that_is_encrypted_with_the_bytes_of_a_file_keeps_that_key() {
        for file in saved_again().into_iter().chain([vec![0xfe; 32]]) {
            let of_bytes = Cipher::derive(file.trim_ascii()).unwrap();
            let raw = Key { of_bytes, of_text: None, uses_bytes: Cell::new(true) };
            let key = Key::derive(&file).unwrap();
            assert_eq!(open(Some(&key), "o", &seal(Some(&raw), "o", b"1").unwrap()).unwrap(), b"1");
            assert_eq!(open(Some(&raw), "o", &seal(Some(&key), "o", b"2").unwrap()).unwrap(), b"2");
        }
    }
}
