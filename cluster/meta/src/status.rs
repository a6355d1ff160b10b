//! What a server tells its peers about its health (docs/internals/peer-protocol.md).

use super::group::peer_of;
use cluster_raft::types::PeerId;
use jetstream_util::time::Time;
use serde::{Deserialize, Serialize};
use std::collections::BTreeSet;

/// How often a server repeats a status that is not the default.
pub const REPEAT_INTERVAL: Time = Time::from_secs(1);
/// How long a status stays valid unless a newer status replaces it.
pub const VALID_FOR: Time = Time::from_secs(4);

/// The health that a server reports about itself. The default value describes a healthy server.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct Status {
    /// The disk is so full that the server has released its reserved disk space.
    pub is_full: bool,
    /// The disk is full or refuses writes, or a disk error has stopped a replica.
    pub is_unwritable: bool,
    /// The disk hangs, or fails the reads of many streams.
    pub has_failing_disk: bool,
    /// A replica on this server is fetching messages from its leader, so a consumer on this server
    /// might have to wait.
    pub is_refilling: bool,
    /// The streams that have a block which the server cannot read.
    pub unreadable: Vec<UnreadableStream>,
    /// The servers that this server should be able to reach, but cannot.
    #[serde(with = "peer_ids")]
    pub missing: BTreeSet<PeerId>,
    /// The servers to which one route connection has recently stalled while another route
    /// connection kept responding.
    #[serde(with = "peer_ids")]
    pub stalling: BTreeSet<PeerId>,
    /// Other servers that cannot reach a server which this server knows to be running.
    #[serde(with = "peer_ids")]
    pub cut_off: BTreeSet<PeerId>,
    /// The servers whose clocks differ from the time that this server shares with most others.
    #[serde(with = "peer_ids")]
    pub wrong_clocks: BTreeSet<PeerId>,
}

/// A stream in [`Status::unreadable`].
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct UnreadableStream {
    /// The stream's account.
    pub account: String,
    /// The stream's name.
    pub stream: String,
    /// The name of the stream's RAFT group.
    pub group: String,
}

/// Writes peer ids as strings, as assignments do.
mod peer_ids {
    use super::{BTreeSet, PeerId, peer_of};
    use serde::de::Error;
    use serde::{Deserialize, Deserializer, Serializer};

    pub(super) fn serialize<S: Serializer>(
        peers: &BTreeSet<PeerId>,
        out: S,
    ) -> Result<S::Ok, S::Error> {
        out.collect_seq(peers.iter().map(PeerId::to_string))
    }

    pub(super) fn deserialize<'de, D: Deserializer<'de>>(
        input: D,
    ) -> Result<BTreeSet<PeerId>, D::Error> {
        let texts = Vec::<String>::deserialize(input)?;
        let parse = |text: &String| peer_of(text).ok_or_else(|| D::Error::custom("not a peer id"));
        texts.iter().map(parse).collect()
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use serde_json::json;

    #[test]
    fn a_status_may_lack_fields_and_have_unknown_ones() {
        let text = json!({ "is_full": true, "missing": ["S1Nunr6R"], "of_a_later_version": 1 });
        let missing = [PeerId(*b"S1Nunr6R")].into();
        let expected = Status { is_full: true, missing, ..Status::default() };
        assert_eq!(serde_json::from_value::<Status>(text).expect("a status"), expected);
        assert!(serde_json::from_value::<Status>(json!({ "missing": ["short"] })).is_err());
    }
}
