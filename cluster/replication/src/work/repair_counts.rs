//! Counters of repairs, of the scrub and of the comparison of replicas.

/// Counters of repairs and the scrub since the server started.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct RepairCounts {
    /// The number of times that a replica was found damaged.
    pub damaged: u64,
    /// The number of messages restored from peers.
    pub restored: u64,
    /// The number of messages that all replicas had lost.
    pub unrecoverable: u64,
    /// The number of bytes that the scrub has read.
    pub scrubbed_bytes: u64,
    /// The number of stream parts whose digests a follower has compared with its leader's digests.
    pub compared: u64,
    /// The number of compared parts whose digests differed from the leader's digests.
    pub mismatched: u64,
}

impl RepairCounts {
    /// Returns the sum of two shards' counters.
    #[must_use]
    pub fn with_shard(self, other: RepairCounts) -> RepairCounts {
        RepairCounts {
            damaged: self.damaged + other.damaged,
            restored: self.restored + other.restored,
            unrecoverable: self.unrecoverable + other.unrecoverable,
            scrubbed_bytes: self.scrubbed_bytes + other.scrubbed_bytes,
            compared: self.compared + other.compared,
            mismatched: self.mismatched + other.mismatched,
        }
    }
}
