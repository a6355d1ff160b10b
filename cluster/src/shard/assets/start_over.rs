//! Replaces a mirror that differs from its origin, if the mirror has `mirror_start_over` set.
//!
//! The mirror's leader asks the meta leader, which proposes the two operations that an operator
//! would request: a deletion and a creation. No replica ever reuses a sequence. The leader sends a
//! request with the mirror's creation time instead of forwarding proposals, because a forwarded
//! proposal could delete a newer stream or bring a deleted stream back. A Go meta leader
//! does not know the request.
//!
//! Invariant: a repeated or outdated request changes nothing.

use super::new_assignment;
use crate::meta::DecodeError;
use crate::meta::assignment::StreamAssignment;
use crate::meta::group::Group;
use crate::meta::op::Op;
use crate::meta::planner::group_name;
use crate::shard::ClusterContext;
use cluster_raft::types::PeerId;
use jetstream::shard::{Level, StreamId};
use jetstream_util::time::Timestamp;
use serde::{Deserialize, Serialize};
use serde_json::json;

/// The subject on which the meta leader receives a [`StartOver`].
pub(crate) const SUBJECT: &str = "$SYS.JSC.STREAM.ASSIGNMENT.START_OVER";

#[derive(Serialize, Deserialize)]
struct StartOver {
    account: String,
    stream: String,
    created: Timestamp,
    /// The mirror's leader, which is known to be running.
    from: [u8; 8],
}

/// Asks the meta leader to replace a mirror.
pub(crate) fn request(id: StreamId, cx: &mut ClusterContext<'_>) {
    let Some((entry, mirror)) = cx.engine.entry(id).zip(cx.engine.stream(id)) else { return };
    let (key, created) = (entry.key(), mirror.created());
    let request = StartOver { account: key.account, stream: key.name, created, from: cx.own.0 };
    cx.out.send_system(SUBJECT, json!(request).to_string().as_bytes());
}

/// Serves a [`StartOver`] as the meta leader. The new mirror has the same peers, so a mirror whose
/// peers are changing must ask again.
pub(crate) fn replace(payload: &[u8], cx: &mut ClusterContext<'_>) -> Result<(), DecodeError> {
    let StartOver { account, stream, created, from } =
        serde_json::from_slice(payload).map_err(|error| DecodeError(error.to_string()))?;
    let Ok(old) = cx.meta.planned_stream(&account, &stream) else { return Ok(()) };
    let config = old.stream.config.clone();
    if old.created.to_timestamp() != created
        || !config.starts_over()
        || old.stream.unsupported().is_some()
        || old.group.desired.is_some()
    {
        return Ok(());
    }

    let text = format!(
        "JetStream mirror '{account} > {stream}' starts over, without its messages and consumers"
    );
    cx.out.log(Level::Warn, &text);
    let group = Group {
        name: group_name('S', old.group.peers.len(), config.storage, cx.random),
        peers: old.group.peers.clone(),
        storage: config.storage,
        cluster: old.group.cluster.clone(),
        preferred: Some(PeerId(from)).filter(|peer| old.group.has(*peer)),
        ..Group::default()
    };
    let new = new_assignment(old.client.clone(), cx.now.to_date_time(), config, group, cx);
    let removal = StreamAssignment { reply: String::new(), ..(*old).clone() };
    cx.propose_ops(vec![Op::RemoveStream(removal), Op::AssignStream(new)]);
    Ok(())
}
