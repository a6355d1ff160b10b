//! Tracks how many bytes of one message were converted for each MQTT connection.
//!
//! Every matching subscription gets its own topic and properties, which cannot be shared like a
//! payload. MQTT lets a server send one copy for overlapping subscriptions (3.3.4 in version 5), so
//! a connection gets further copies only while they are cheap.

use std::collections::BTreeMap;

/// The maximum bytes of one message to convert for one connection; further copies are omitted.
const MAX_BYTES: usize = 256 * 1024;
/// Smaller conversions cost no more than any delivery, and are not counted.
const MIN_COUNTED_BYTES: usize = 256;

/// The converted bytes of the message being delivered, by connection id.
#[derive(Default)]
pub struct Conversions(BTreeMap<u64, usize>);

impl Conversions {
    /// Begins the next message.
    #[inline]
    pub(super) fn reset(&mut self) {
        if !self.0.is_empty() {
            self.0.clear();
        }
    }

    /// Whether the connection may get another copy.
    #[inline]
    pub fn has_room(&self, cid: u64) -> bool {
        self.0.get(&cid).is_none_or(|bytes| *bytes < MAX_BYTES)
    }

    /// Counts bytes that are converted for the connection.
    #[inline]
    pub fn record(&mut self, cid: u64, bytes: usize) {
        if bytes >= MIN_COUNTED_BYTES {
            *self.0.entry(cid).or_default() += bytes;
        }
    }
}
