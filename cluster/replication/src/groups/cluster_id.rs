//! The id by which the members of a meta group recognise the messages of their own cluster.

use jetstream_util::time::Now;
use serde::{Deserialize, Serialize};
use std::fmt;
use xxhash_rust::xxh64::xxh64;

/// The identity of a meta group. The low 16 bits are a checksum, so that a corrupt file does not
/// make a member look foreign.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct ClusterId(u64);

impl ClusterId {
    /// Generates a new id, seeded from the server's random id.
    pub fn generate(server_id: &str, now: Now) -> ClusterId {
        let seed = now.wall.nanos().cast_unsigned();
        ClusterId::with_checksum(xxh64(server_id.as_bytes(), seed))
    }

    fn with_checksum(bits: u64) -> ClusterId {
        let high = bits & !0xffff;
        ClusterId(high | (xxh64(&high.to_le_bytes(), 0) & 0xffff))
    }

    /// Returns whether the id's checksum is correct.
    pub fn is_intact(self) -> bool {
        self == ClusterId::with_checksum(self.0)
    }

    /// Reads an id from its text form.
    pub fn parse(token: &[u8]) -> Option<ClusterId> {
        let digits = std::str::from_utf8(token).ok().filter(|it| it.len() == 16)?;
        u64::from_str_radix(digits, 16).ok().map(ClusterId)
    }

    /// Splits a subject into its leading tokens and the id in its last token. Returns `None` if the
    /// last token is not an id.
    pub fn split_off(subject: &[u8]) -> Option<(&[u8], ClusterId)> {
        let dot = subject.iter().rposition(|byte| *byte == b'.')?;
        Some((subject.get(..dot)?, ClusterId::parse(subject.get(dot + 1..)?)?))
    }
}

impl fmt::Display for ClusterId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{:016x}", self.0)
    }
}
