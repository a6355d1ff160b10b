//! The compression level of a link, which its reactor changes and monitoring reads.

use cluster_links::compression::Mode;
use std::sync::Arc;
use std::sync::atomic::{AtomicU8, Ordering};

/// The level of a connection, which can change while it is used.
#[derive(Clone, Debug)]
pub struct CompressionLevel(Arc<AtomicU8>);

const LEVELS: [Mode; 4] = [Mode::Uncompressed, Mode::Fast, Mode::Better, Mode::Best];

impl CompressionLevel {
    /// Creates a level with that mode.
    pub fn new(mode: Mode) -> CompressionLevel {
        let level = CompressionLevel(Arc::default());
        level.set(mode);
        level
    }

    /// Changes the mode.
    pub fn set(&self, mode: Mode) {
        let at = LEVELS.iter().position(|level| *level == mode).unwrap_or(1);
        self.0.store(at as u8, Ordering::Relaxed);
    }

    /// The mode in use.
    pub fn get(&self) -> Mode {
        LEVELS.get(usize::from(self.0.load(Ordering::Relaxed))).copied().unwrap_or(Mode::Fast)
    }
}
