//! Comparing presented passwords and tokens with configured ones.
//!
//! A configured secret is either plain text, compared in constant time, or a bcrypt hash. Checking
//! a hash takes tens of milliseconds by design, so a reactor never does it: [`Check`] says whether
//! a hash is needed, and [`super::pool`] computes the hash.

use nats_base::config::secret::Secret;
use nats_base::process::banner::is_bcrypt;

/// The length of a bcrypt hash; further characters are ignored.
const HASH_LEN: usize = 60;
/// Stored hashes shorter than this match nothing.
const MIN_HASH_LEN: usize = 59;
/// The costs that are accepted.
const COSTS: std::ops::RangeInclusive<u32> = 4..=31;

/// The result of a comparison, or the hash check that is still needed.
#[derive(Debug)]
pub enum Check {
    /// The result is known immediately.
    Done(bool),
    /// The comparison requires a hash; see [`HashComparison::verify`].
    Slow(HashComparison),
}

/// A presented secret to be checked against a stored hash.
#[derive(Debug)]
pub struct HashComparison {
    hash: Secret,
    presented: Secret,
}

impl HashComparison {
    /// The stored hash.
    pub fn hash(&self) -> &Secret {
        &self.hash
    }

    /// Returns whether the presented secret matches the hash. The duration depends on the hash's
    /// cost factor. A malformed hash matches nothing.
    pub fn verify(&self) -> bool {
        let hash = self.hash.expose();
        if hash.len() < MIN_HASH_LEN || !cost(hash).is_some_and(|cost| COSTS.contains(&cost)) {
            return false;
        }
        let Some(hash) = hash.get(..HASH_LEN) else { return false };
        // An error means that the hash is malformed.
        bcrypt::verify(self.presented.expose(), hash).unwrap_or(false)
    }
}

fn cost(hash: &str) -> Option<u32> {
    hash.get(4..6)?.parse().ok()
}

/// Compares a presented secret with the configured one.
pub fn check(configured: &Secret, presented: &str) -> Check {
    if is_bcrypt(configured.expose()) {
        Check::Slow(HashComparison { hash: configured.clone(), presented: presented.into() })
    } else {
        Check::Done(configured.matches(presented.as_bytes()))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn matches(stored: &str, presented: &str) -> bool {
        match check(&stored.into(), presented) {
            Check::Done(same) => same,
            Check::Slow(hashed) => hashed.verify(),
        }
    }

    fn hashed(password: &str) -> String {
        bcrypt::hash(password, 4).unwrap()
    }

    #[test]
    fn plain_secrets_match_only_as_a_whole() {
        for (stored, presented, same) in [
            ("secret", "secret", true),
            ("secret", "Secret", false),
            ("secret", "secre", false),
            ("secret", "secrets", false),
            ("secret", "", false),
            ("", "", true),
            ("", "x", false),
            ("$2a$nothash", "$2a$nothash", true),
        ] {
            assert_eq!(matches(stored, presented), same, "{stored:?} and {presented:?}");
        }
    }

    #[test]
    fn hashes_of_every_variant_match_their_password() {
        let hash = hashed("edith");
        for variant in ["2a", "2b", "2x", "2y"] {
            let stored = format!("${variant}${}", &hash[4..]);
            assert!(matches(&stored, "edith"), "{variant}");
            assert!(!matches(&stored, "edith2"), "{variant}");
            assert!(!matches(&stored, ""), "{variant}");
        }
    }

    #[test]
    fn presenting_the_hash_as_the_password_does_not_match() {
        let hash = hashed("edith");
        assert!(!matches(&hash, &hash));
    }

    #[test]
    fn only_the_first_72_bytes_of_a_password_count() {
        let long = "x".repeat(72);
        let hash = hashed(&long);
        assert!(matches(&hash, &format!("{long}and more")));
        assert!(!matches(&hash, &long[1..]));
    }

    #[test]
    fn malformed_hashes_match_nothing() {
        let hash = hashed("edith");
        let bad = [
            hash[..58].to_owned(),
            hash[..59].to_owned(),
            format!("$2a$03${}", &hash[7..]),
            format!("$2a$32${}", &hash[7..]),
            format!("{}!{}", &hash[..20], &hash[21..]),
            "$2a$04$".to_owned(),
            hash[..30].to_owned(),
        ];
        for stored in bad {
            assert!(!matches(&stored, "edith"), "{stored}");
        }
        assert!(matches(&format!("{hash}trailing"), "edith"));
    }
}
