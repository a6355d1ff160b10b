//! Serves the requests by which a stream shard of any server has the meta leader replace a mirror or
//! move a watcher.

use crate::meta::DecodeError;
use crate::meta::assignment::StreamAssignment;
use crate::meta::group::Group;
use crate::meta::op::Op;
use crate::meta::planner::group_name;
use crate::shard::assets::new_assignment;
use crate::shard::assets::start_over::StartOver;
use crate::shard::assets::watchers::{Move, destinations, is_watcher_on, move_op};
use crate::shard::meta::context::LeaderContext;
use cluster_raft::types::PeerId;
use jetstream::shard::Level;

/// Serves a [`StartOver`] as the meta leader. The new mirror has the same peers, so a mirror whose
/// peers are changing must ask again.
pub(crate) fn replace_mirror(
    payload: &[u8],
    cx: &mut LeaderContext<'_>,
) -> Result<(), DecodeError> {
    let StartOver { account, stream, created, from } =
        serde_json::from_slice(payload).map_err(|error| DecodeError(error.to_string()))?;
    let Ok(old) = cx.planned_stream(&account, &stream) else { return Ok(()) };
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
    let new =
        new_assignment(old.client.clone(), cx.now.wall.to_date_time(), config, group, cx.random);
    let removal = StreamAssignment { reply: String::new(), ..(*old).clone() };
    cx.propose_ops(vec![Op::RemoveStream(removal), Op::AssignStream(new)]);
    Ok(())
}

/// Serves a [`Move`] as the meta leader. A repeated or outdated request changes nothing.
pub(crate) fn move_watcher(payload: &[u8], cx: &mut LeaderContext<'_>) -> Result<(), DecodeError> {
    let request: Move =
        serde_json::from_slice(payload).map_err(|error| DecodeError(error.to_string()))?;
    let Move { account, stream, consumer, group, from, .. } = &request;
    let Ok(parent) = cx.planned_stream(account, stream) else { return Ok(()) };
    let Ok(moved) = cx.planned_consumer(account, stream, consumer) else {
        return Ok(());
    };
    let peers = destinations(&parent.group, PeerId(*from), cx.facts);
    if moved.group.name == *group && is_watcher_on(PeerId(*from), &moved) && !peers.is_empty() {
        let op = move_op(moved, peers, &request, cx.facts, cx.random);
        cx.forward_proposal(op);
    }
    Ok(())
}
