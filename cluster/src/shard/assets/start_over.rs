//! Replaces a mirror that differs from its origin, if the mirror has `mirror_start_over` set.
//!
//! The mirror's leader asks the meta leader, which proposes the two operations that an operator
//! would request: a deletion and a creation. No replica ever reuses a sequence. The leader sends a
//! request with the mirror's creation time instead of forwarding proposals, because a forwarded
//! proposal could delete a newer stream or bring a deleted stream back. A Go meta leader
//! does not know the request.
//!
//! Invariant: a repeated or outdated request changes nothing.

use cluster_replication::context::LocalContext;
use jetstream::shard::StreamId;
use jetstream_util::time::Timestamp;
use serde::{Deserialize, Serialize};
use serde_json::json;

/// The subject on which the meta leader receives a [`StartOver`].
pub(crate) const SUBJECT: &str = "$SYS.JSC.STREAM.ASSIGNMENT.START_OVER";

#[derive(Serialize, Deserialize)]
pub(crate) struct StartOver {
    pub(crate) account: String,
    pub(crate) stream: String,
    pub(crate) created: Timestamp,
    /// The mirror's leader, which is known to be running.
    pub(crate) from: [u8; 8],
}

/// Asks the meta leader to replace a mirror.
pub(crate) fn request(id: StreamId, cx: &mut LocalContext<'_>) {
    let Some((entry, mirror)) = cx.engine.entry(id).zip(cx.engine.stream(id)) else { return };
    let (key, created) = (entry.key(), mirror.created());
    let request =
        StartOver { account: key.account, stream: key.name, created, from: cx.facts.own.0 };
    cx.out.send_system(SUBJECT, json!(request).to_string().as_bytes());
}
