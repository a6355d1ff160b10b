//! The keys and randomness with which a server encrypts its streams and RAFT logs.

use crate::RandomSource;
use crate::file::encryption::Cipher;
use std::sync::Arc;

/// The operator's keys for files at rest.
#[derive(Clone)]
pub struct Keys {
    /// The key.
    pub current: String,
    /// The key that was in use before, or empty.
    pub previous: String,
    /// The cipher of new files.
    pub cipher: Cipher,
}

impl std::fmt::Debug for Keys {
    /// Formats the value without revealing the keys.
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Keys").field("cipher", &self.cipher).finish_non_exhaustive()
    }
}

/// Creates cryptographically secure random sources.
pub type Secrets = Arc<dyn Fn() -> Box<dyn RandomSource + Send> + Send + Sync>;
