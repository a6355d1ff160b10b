//! The writes that may exceed the storage limits of account and server.
//!
//! An MQTT client frees space only by writing: its session at CONNECT, packet ids and PUBRELs while
//! it receives, and a marker to clear a retained message. Without an allowance, a backlog that has
//! reached a limit would lock out the subscriber who could drain it.
//!
//! Invariant: an allowance is counted from the limit, for all streams together. That bounds it,
//! although any tenant can give a stream one of these names.

use super::Stream;
use super::check::Proposal;
use super::context::Allowance;
use jetstream_api::config::StorageType;
use jetstream_api::stream::publish_headers::{PublishHeaders, given};

/// For the sessions that exist. The server's is larger, because ordinary messages that were in
/// flight may have passed its limit already.
const SESSIONS: Allowance = Allowance { account_bytes: 8 << 20, server_bytes: 64 << 20 };
/// Less than [`SESSIONS`]: only a client that can connect removes its PUBRELs.
const PUBRELS: Allowance = Allowance { account_bytes: 4 << 20, server_bytes: 56 << 20 };
/// For new sessions and empty messages. They may pile up, and must leave room for the others.
const ADDITIONS: Allowance = Allowance { account_bytes: 2 << 20, server_bytes: 48 << 20 };

impl Stream {
    /// Whether a message that a storage limit refuses may be stored all the same.
    #[cold]
    pub(super) fn is_within_allowance(&self, proposal: &Proposal, bytes_in_flight: u64) -> bool {
        let Some(allowance) = allowance_for(&self.config.name, proposal) else { return false };
        let bytes = self.stored_size(proposal).saturating_add(bytes_in_flight);
        self.config.storage == StorageType::File
            && self.context.resources.allows_excess(allowance, self.config.num_replicas, bytes)
    }
}

fn allowance_for(stream: &str, proposal: &Proposal) -> Option<Allowance> {
    match stream {
        "$MQTT_sess" => {
            // Only the first record of a session expects no sequence.
            let fields = PublishHeaders::parse(&proposal.header);
            let exists = given(fields.expected_last_subject_sequence).is_some();
            Some(if exists { SESSIONS } else { ADDITIONS })
        }
        "$MQTT_out" => Some(PUBRELS),
        // The publish that clears a retained message passes through all of these.
        "$MQTT_qos2in" | "$MQTT_msgs" | "$MQTT_rmsgs" => {
            proposal.payload.is_empty().then_some(ADDITIONS)
        }
        _ => None,
    }
}
