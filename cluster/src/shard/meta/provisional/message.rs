//! The messages about provisional consumers.
//!
//! ```text
//! $JSC.PROVISIONAL.<peer id>:  a [`Message`] as JSON
//! ```

use crate::meta::DecodeError;
use crate::meta::assignment::ConsumerAssignment;
use crate::meta::op::Op;
use cluster_raft::types::PeerId;
use cluster_replication::context::LocalContext;
use serde::{Deserialize, Serialize};
use serde_json::json;
use std::sync::Arc;

pub(crate) const PREFIX: &str = "$JSC.PROVISIONAL.";

/// Returns the subject on which `peer` receives the messages.
pub(crate) fn subject(peer: PeerId) -> String {
    format!("{PREFIX}{peer}")
}

#[derive(Deserialize, Serialize)]
#[serde(rename_all = "snake_case")]
pub(crate) enum Message {
    Offer(Offer),
    /// The member `peer` holds this offer, and the earlier offers that it depends on.
    Held {
        peer: [u8; 8],
        offer: OfferId,
    },
    /// All members hold this offer, and the earlier offers that it depends on.
    Confirmed(OfferId),
    /// The changes that the log has not settled on a member, which has applied the log up to the
    /// entry with this term and index.
    Unsettled {
        applied: (u64, u64),
        changes: Vec<(OfferId, ProvisionalChange)>,
    },
}

impl Message {
    /// Sends the message to each of `peers`, except to this server.
    pub(crate) fn send(&self, peers: &[PeerId], cx: &mut LocalContext<'_>) {
        let payload = json!(self).to_string();
        let own = cx.facts.own;
        for peer in peers.iter().filter(|peer| **peer != own) {
            cx.send_request(&subject(*peer), "", payload.as_bytes());
        }
    }
}

/// Identifies an offer. A leader numbers the offers of its term from 1.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Deserialize, Serialize)]
pub(crate) struct OfferId {
    pub term: u64,
    pub number: u64,
}

/// A change that the meta leader asks all members to hold.
#[derive(Clone, Deserialize, Serialize)]
pub(crate) struct Offer {
    pub leader: [u8; 8],
    pub id: OfferId,
    /// The index of the leader's last entry, which has the offer's term.
    pub after: u64,
    /// Whether an earlier offer is unconfirmed. A member must then hold the preceding offer too.
    pub follows: bool,
    pub change: ProvisionalChange,
}

/// The creation or the removal of a provisional consumer.
#[derive(Clone, Deserialize, Serialize)]
#[serde(into = "EncodedChange", try_from = "EncodedChange")]
pub(crate) struct ProvisionalChange {
    pub consumer: Arc<ConsumerAssignment>,
    pub is_removal: bool,
}

impl ProvisionalChange {
    /// Returns the removal of `consumer`, for which no client waits.
    pub(crate) fn removal_of(consumer: &ConsumerAssignment) -> ProvisionalChange {
        let consumer = ConsumerAssignment { reply: String::new(), ..consumer.clone() };
        ProvisionalChange { consumer: Arc::new(consumer), is_removal: true }
    }

    /// Returns the same change as an operation of the log.
    pub(crate) fn to_op(&self) -> Op {
        let consumer = ConsumerAssignment::clone(&self.consumer);
        if self.is_removal { Op::RemoveConsumer(consumer) } else { Op::AssignConsumer(consumer) }
    }

    pub(crate) fn is_in_stream(&self, account: &str, stream: &str) -> bool {
        self.consumer.stream == stream && self.consumer.account() == account
    }

    /// Returns whether the change concerns `other`, or another consumer with the same name.
    pub(crate) fn has_name_of(&self, other: &ConsumerAssignment) -> bool {
        self.consumer.name == other.name && self.is_in_stream(other.account(), &other.stream)
    }

    /// Returns whether the change concerns `other` itself.
    pub(crate) fn is_about(&self, other: &ConsumerAssignment) -> bool {
        self.has_name_of(other) && self.consumer.group.name == other.group.name
    }
}

#[derive(Deserialize, Serialize)]
struct EncodedChange {
    /// The JSON of the assignment, as the log would have it.
    consumer: String,
    is_removal: bool,
}

impl From<ProvisionalChange> for EncodedChange {
    fn from(change: ProvisionalChange) -> EncodedChange {
        let consumer = String::from_utf8_lossy(&change.consumer.encode()).into_owned();
        EncodedChange { consumer, is_removal: change.is_removal }
    }
}

impl TryFrom<EncodedChange> for ProvisionalChange {
    type Error = DecodeError;

    fn try_from(encoded: EncodedChange) -> Result<ProvisionalChange, DecodeError> {
        let consumer = Arc::new(ConsumerAssignment::decode(encoded.consumer.as_bytes())?);
        Ok(ProvisionalChange { consumer, is_removal: encoded.is_removal })
    }
}
