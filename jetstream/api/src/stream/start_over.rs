//! The metadata with which a mirror starts over instead of stopping (docs/extensions.md).

use crate::config::StreamConfig;

/// Metadata key: `true` or `false`.
pub const MIRROR_START_OVER: &str = "mirror_start_over";

impl StreamConfig {
    /// Returns whether the stream is a mirror that is deleted and recreated when its origin has
    /// different messages under the same sequences.
    pub fn starts_over(&self) -> bool {
        self.mirror.is_some()
            && !self.sealed
            && self.metadata.get(MIRROR_START_OVER) == Some("true")
    }
}

/// Returns the error text if the key has an invalid value in a requested configuration. A stream
/// that is not a mirror may have the key, so that a mirror can be promoted with its metadata.
pub(crate) fn problem(config: &StreamConfig) -> Option<String> {
    let is_valid = matches!(config.metadata.get(MIRROR_START_OVER), None | Some("true" | "false"));
    (!is_valid).then(|| format!("metadata {MIRROR_START_OVER} must be true or false"))
}
