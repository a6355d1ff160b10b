//! Log lines about streams that gain or lose peers, or that lose their messages with their only peer.

use crate::meta::Change;
use crate::meta::assignment::StreamAssignment;
use crate::meta::nodes::Nodes;
use crate::raft::types::PeerId;
use jetstream::config::StorageType;
use jetstream::shard::{Host, Level};

/// Logs the peers that committed changes add to streams and remove from them. Consumers follow their streams.
pub(crate) fn log(changes: &[Change], nodes: &Nodes, out: &mut dyn Host) {
    let without = |peers: &[PeerId], others: &[PeerId]| -> Vec<PeerId> {
        peers.iter().copied().filter(|peer| !others.contains(peer)).collect()
    };
    for change in changes {
        let Change::Stream(new, Some(old)) = change else { continue };
        let (before, after) = (&old.group.peers, &new.group.peers);
        let (added, removed) = (without(after, before), without(before, after));
        for (verb, peers) in [("added", &added), ("removed", &removed)] {
            if !peers.is_empty() {
                let (stream, peers) = (label(new), nodes.names(peers));
                out.log(Level::Info, &format!("JetStream {stream} {verb} peers: {peers}"));
            }
        }
        if !removed.is_empty() && removed == *before {
            let text = format!(
                "JetStream {} is re-created EMPTY on {}: its messages were only on {}",
                label(new),
                nodes.names(after),
                nodes.names(before),
            );
            out.log(Level::Error, &text);
        }
    }
}

/// Logs that `server` has started without the messages of a stream of which it has the only replica.
pub(crate) fn log_recreated(stream: &StreamAssignment, server: &str, out: &mut dyn Host) {
    let (level, why) = match stream.stream.config.storage {
        StorageType::File => (Level::Error, "its files are missing"),
        StorageType::Memory => (Level::Warn, "it was in memory"),
    };
    let stream = label(stream);
    let text = format!(
        "JetStream {stream} is re-created EMPTY on {server}: {why}, and it has no other replica"
    );
    out.log(level, &text);
}

fn label(stream: &StreamAssignment) -> String {
    format!("stream '{} > {}'", stream.account(), stream.name())
}
