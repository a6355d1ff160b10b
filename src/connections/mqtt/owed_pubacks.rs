//! Tracks the additional PUBACKs that a client will send for resent copies of messages that it has
//! already acknowledged.
//!
//! In MQTT 3.1.1 a packet is resent on the same connection, and a client acknowledges each copy.
//! The id must not go to another message before the last of those PUBACKs, which would otherwise
//! acknowledge the new message before the client has seen it. Some clients answer all copies with
//! one PUBACK, so the oldest ids are eventually released.

use parser::mqtt::PacketId;
use std::collections::BTreeMap;

/// The number of packet ids in each of the two maps of `OwedPubacks`. Together the maps reserve at
/// most half of all ids, and leave the rest for other messages.
pub(super) const GENERATION: usize = 16_384;

/// The number of missing PUBACKs by packet id; see the module.
#[derive(Default)]
pub(super) struct OwedPubacks {
    newer: BTreeMap<PacketId, u32>,
    older: BTreeMap<PacketId, u32>,
}

impl OwedPubacks {
    pub(super) fn contains(&self, id: PacketId) -> bool {
        self.newer.contains_key(&id) || self.older.contains_key(&id)
    }

    /// Expects `count` PUBACKs, at least one. Returns the ids that are released to make room.
    pub(super) fn insert(&mut self, id: PacketId, count: u32) -> Vec<PacketId> {
        self.newer.insert(id, count);
        if self.newer.len() < GENERATION {
            return Vec::new();
        }
        let full = std::mem::take(&mut self.newer);
        std::mem::replace(&mut self.older, full).into_keys().collect()
    }

    /// Counts a PUBACK. Returns whether the PUBACK was expected for a resent copy.
    pub(super) fn settle(&mut self, id: PacketId) -> bool {
        for generation in [&mut self.newer, &mut self.older] {
            if let Some(count) = generation.remove(&id) {
                if count > 1 {
                    generation.insert(id, count - 1);
                }
                return true;
            }
        }
        false
    }
}
