//! Collects the facts that an evacuation needs to choose a server with enough free space: the size
//! of the next stream, and the bytes that servers have received since their last statistics.
//!
//! Assignments do not record the size of a stream, so the meta leader asks for the size when the
//! stream is the next one to be moved.
//!
//! Invariant: each evacuated server has one inquiry at a time, which ends after [`TIMEOUT`].

use crate::meta::assignment::StreamAssignment;
use crate::shard::api::asset_infos::WITH_MEASURES;
use crate::shard::meta::context::LeaderContext;
use cluster_raft::types::PeerId;
use cluster_replication::context::LocalContext;
use jetstream_api::config::StreamConfig;
use jetstream_api::remote;
use jetstream_util::time::Time;
use serde::Deserialize;
use serde_json::Value;
use std::collections::{BTreeMap, BTreeSet};
use std::task::Poll;

/// The token that follows the inbox prefix in the subject of a reply.
pub(crate) const REPLY_TOKEN: &str = "size";
/// How long a stream has to report its size.
const TIMEOUT: Time = Time::from_secs(2);
/// If a stream is still waiting for a destination after this long, its size is requested again.
const VALID_FOR: Time = Time::from_secs(10);

/// The stream sizes and recent arrivals from which evacuations judge the free space of servers.
#[derive(Default)]
pub(crate) struct EvacuationRoom {
    /// The inquiries, by evacuated server.
    inquiries: BTreeMap<PeerId, Inquiry>,
    /// The number of inquiries so far.
    sent: u64,
    /// By server: the bytes that were moved to the server, and when the server was last seen busy
    /// with a move.
    arrivals: BTreeMap<PeerId, (u64, Time)>,
}

struct Inquiry {
    group: String,
    reply: String,
    asked_at: Time,
    bytes: Option<u64>,
}

/// Returns the bytes that a replica needs on its disk according to a stream's info, or `None` if the
/// info names no leader.
pub(crate) fn size_in(info: &[u8]) -> Option<u64> {
    let info: Value = serde_json::from_slice(info).ok()?;
    let bytes = info.pointer("/cluster/leader").and(info.pointer("/state/bytes"))?.as_u64()?;
    let Some(remote_bytes @ 1..) = info["remote"]["bytes"].as_u64() else { return Some(bytes) };
    if !StreamConfig::deserialize(&info["config"]).is_ok_and(|it| remote::age(&it).is_some()) {
        return Some(bytes);
    }

    // Compressed objects are smaller than their messages, so the difference may be far too large.
    let measured = info["disk_bytes"].as_u64().unwrap_or(u64::MAX);
    Some(bytes.saturating_sub(remote_bytes).min(measured))
}

impl EvacuationRoom {
    /// Forgets old sizes, and the arrivals that the servers' statistics now include. `busy` lists
    /// the servers that streams are joining or leaving.
    pub(crate) fn expire(&mut self, busy: &BTreeSet<PeerId>, cx: &LeaderContext<'_>) {
        self.inquiries.retain(|_, it| cx.time < it.asked_at + VALID_FOR);
        self.arrivals.retain(|peer, (_, busy_at)| {
            if busy.contains(peer) {
                *busy_at = cx.time;
            }
            cx.facts.nodes.get(*peer).is_some_and(|node| node.seen <= *busy_at)
        });
    }

    /// Polls for the size of the stream that leaves `from` next. The result is `None` if no leader
    /// has reported the size in time. The reply subject starts with `inbox`.
    pub(crate) fn poll_size(
        &mut self,
        stream: &StreamAssignment,
        from: PeerId,
        inbox: &str,
        cx: &mut LocalContext<'_>,
    ) -> Poll<Option<u64>> {
        if let Some(it) = self.inquiries.get(&from).filter(|it| it.group == stream.group.name) {
            let has_ended = it.bytes.is_some() || it.asked_at + TIMEOUT <= cx.time;
            return if has_ended { Poll::Ready(it.bytes) } else { Poll::Pending };
        }

        self.sent += 1;
        let reply = format!("{inbox}{REPLY_TOKEN}.{}", self.sent);
        cx.send_request(
            &format!("$JSC.SI.{}.{}", stream.account(), stream.name()),
            &reply,
            WITH_MEASURES,
        );
        let group = stream.group.name.clone();
        self.inquiries.insert(from, Inquiry { group, reply, asked_at: cx.time, bytes: None });
        Poll::Pending
    }

    /// Handles a reply to an inquiry.
    pub(crate) fn on_reply(&mut self, subject: &str, payload: &[u8]) {
        if let Some(inquiry) = self.inquiries.values_mut().find(|it| it.reply == subject) {
            inquiry.bytes = size_in(payload).or(inquiry.bytes);
        }
    }

    /// Returns an upper bound on the bytes that evacuations have moved to a server and that the
    /// server's statistics do not include yet.
    pub(crate) fn unreported(&self, peer: PeerId) -> u64 {
        self.arrivals.get(&peer).map_or(0, |(bytes, _)| *bytes)
    }

    /// Records that a stream of size `bytes` has begun to move to a server.
    pub(crate) fn record_arrival(&mut self, peer: PeerId, bytes: u64, now: Time) {
        let sum = self.unreported(peer).saturating_add(bytes);
        self.arrivals.insert(peer, (sum, now));
    }
}

#[cfg(test)]
mod tests {
    use crate::shard::tests::balancing::{finish, grown};
    use crate::shard::tests::membership::dismiss;
    use crate::shard::tests::test_cluster::TestCluster;
    use serde_json::json;

    /// Regression test: the stream moved to a server whose limit it exceeded, and that server then
    /// refused all publishes.
    #[test]
    #[ignore = "long"]
    fn an_evacuated_stream_moves_only_to_a_server_with_enough_space() {
        for replicas in [1, 3] {
            let mut cluster = TestCluster::new(5);
            cluster.add_stream(json!({ "num_replicas": replicas }));
            cluster.fill(0..100);
            let peers = cluster.settled("S");
            let spare: Vec<usize> = (0..5).filter(|server| !peers.contains(server)).collect();
            spare.iter().for_each(|server| cluster.profiles[*server].max_store = 1_000);
            cluster.seconds(11);
            dismiss(&mut cluster, "SERVER.EVACUATE", peers[0]);
            finish(&mut cluster);
            assert_eq!(cluster.settled("S"), peers);
            assert!(cluster.log().contains("no server has room"));

            cluster.profiles[spare[0]].max_store = 100_000;
            cluster.seconds(11);
            dismiss(&mut cluster, "SERVER.EVACUATE", peers[0]);
            let counts = finish(&mut cluster);
            assert_eq!((counts[peers[0]], counts[spare[0]]), (0, 1));
        }
    }

    #[test]
    fn a_stream_that_does_not_report_its_size_is_still_evacuated() {
        let mut cluster = grown(2, 1);
        cluster.drop_messages(".size.", None);
        dismiss(&mut cluster, "SERVER.EVACUATE", 0);
        assert_eq!(finish(&mut cluster), [0, 2, 2, 2]);
    }
}
