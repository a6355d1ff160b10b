//! Base-62 digits for generated names, and a hash of names that is the same on all servers.

use sha2::{Digest, Sha256};

const DIGITS: &[u8; 62] = b"0123456789ABCDEFGHIJKLMNOPQRSTUVWXYZabcdefghijklmnopqrstuvwxyz";
/// The number of characters in a [`short_hash`].
pub const HASH_LEN: usize = 8;

/// Returns the least significant base-62 digit of `number`, in ASCII.
#[inline]
pub fn digit(number: u64) -> u8 {
    DIGITS[(number % 62) as usize]
}

/// Returns the digits of `number` in ASCII, least significant first, followed by endless zeros.
#[inline]
pub fn digits(number: u64) -> impl Iterator<Item = u8> {
    std::iter::successors(Some(number), |rest| Some(rest / 62)).map(digit)
}

/// Returns one digit for each of the first [`HASH_LEN`] bytes of the SHA-256 digest of `name`.
///
/// The distribution is slightly uneven, but the Go server derives the same subjects and ids.
pub fn hash_digits(name: &[u8]) -> [u8; HASH_LEN] {
    let digest = Sha256::digest(name);
    std::array::from_fn(|at| digit(digest[at].into()))
}

/// Returns the [`hash_digits`] of a name as text: `icujg7CJ` for `foo`.
pub fn short_hash(name: &str) -> String {
    short_hash_of_bytes(name.as_bytes())
}

/// Returns the [`short_hash`] of a name that need not be UTF-8.
pub fn short_hash_of_bytes(name: &[u8]) -> String {
    hash_digits(name).into_iter().map(char::from).collect()
}
