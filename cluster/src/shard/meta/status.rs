//! Sends this server's [`Status`], and records the statuses of its peers.
//!
//! ```text
//! $JSC.STATUS:  JSON {protocol, server_name, server_id, status}
//! ```
//!
//! A server sends its status when the status changes, and repeats the status while anything is
//! wrong. A healthy cluster therefore sends no status messages.
//!
//! Invariant: a status applies only to the server process that sent it.

use super::broken_routes::BrokenRoutes;
use crate::meta::nodes::{PROTOCOL, peer_id, statsz_subject};
use crate::meta::status::{REPEAT_INTERVAL, Status};
use crate::shard::meta::context::MembershipContext;
use cluster_raft::types::PeerId;
use jetstream_api::route::Route;
use jetstream_util::time::Time;
use serde::{Deserialize, Serialize};
use serde_json::json;
use std::collections::{BTreeMap, BTreeSet};

pub(crate) const SUBJECT: &str = "$JSC.STATUS";
/// How long a route counts as stalling after a stall, because a route that keeps stalling recovers
/// between stalls.
const STALLING_FOR: Time = Time::from_secs(15);
/// If one shard has more unreadable streams than this, the whole disk counts as failing.
const MAX_UNREADABLE: usize = 16;

#[derive(Serialize, Deserialize)]
struct Message {
    protocol: u32,
    server_name: String,
    server_id: String,
    status: Status,
}

/// Determines this server's status, and sends the status to the peers.
#[derive(Default)]
pub(crate) struct StatusReporter {
    repeat_due: Time,
    broken_routes: BrokenRoutes,
    /// When the route to each server last stalled, within [`STALLING_FOR`].
    stalled_at: BTreeMap<PeerId, Time>,
}

impl StatusReporter {
    /// Updates this server's entry in the peer table, and sends the status to the peers if it has
    /// changed or a repeat is due.
    pub(crate) fn tick(
        &mut self,
        is_full: bool,
        wrong_clocks: &BTreeSet<PeerId>,
        routes: &[Route],
        cx: &mut MembershipContext<'_>,
    ) {
        let stalling = routes.iter().filter(|route| route.is_stalling);
        self.stalled_at.extend(stalling.map(|route| (peer_id(&route.server_name), cx.time)));
        self.stalled_at.retain(|_, at| cx.time < *at + STALLING_FOR);

        let shared = cx.facts.shared.clone();
        let unreadable = shared.unreadable.lock().clone();
        let status = Status {
            is_full,
            is_unwritable: shared.unwritable.get() > 0,
            has_failing_disk: cx.out.has_stalled_disk()
                || unreadable.values().any(|streams| streams.len() > MAX_UNREADABLE),
            is_refilling: shared.refills.get() > 0,
            unreadable: unreadable.into_values().flatten().collect(),
            missing: self.broken_routes.missing(routes, cx),
            stalling: self.stalled_at.keys().copied().collect(),
            cut_off: self.broken_routes.cut_off(cx),
            wrong_clocks: wrong_clocks.clone(),
        };

        let has_changed = cx.facts.nodes.get(cx.facts.own).is_none_or(|own| own.status != status);
        let is_due = has_changed || (status != Status::default() && self.repeat_due <= cx.time);
        if !is_due {
            return;
        }
        self.repeat_due = cx.time + REPEAT_INTERVAL;
        cx.facts.nodes.set_status(cx.facts.own, status.clone(), cx.time);
        if !cx.facts.is_disabled() {
            let server_name = cx.facts.settings.server_name.clone();
            let server_id = cx.facts.settings.server_id.clone();
            let message = Message { protocol: PROTOCOL, server_name, server_id, status };
            cx.out.send_system(SUBJECT, json!(message).to_string().as_bytes());
        }
    }
}

/// Records the status of another server.
pub(crate) fn received(payload: &[u8], cx: &mut MembershipContext<'_>) {
    let Message { server_name, server_id, status, .. } = match serde_json::from_slice(payload) {
        Ok(message) => message,
        Err(error) => {
            return cx
                .out
                .warn_rate_limited(&format!("A message on {SUBJECT} is malformed: {error}"));
        }
    };
    let peer = peer_id(&server_name);
    if peer == cx.facts.own {
        return;
    }

    if cx.facts.nodes.get(peer).is_some_and(|node| node.server_id == server_id) {
        cx.facts.nodes.set_status(peer, status, cx.time);
    } else if server_id.bytes().all(|byte| byte.is_ascii_alphanumeric()) {
        // The link came up after the sender's last statistics, so request new statistics. The
        // sender will repeat its status.
        cx.out.send_system(&statsz_subject(&server_id), b"");
    }
}

#[cfg(test)]
mod tests {
    use crate::meta::nodes::peer_id;
    use crate::shard::tests::test_cluster::TestCluster;
    use serde_json::json;

    fn impaired(cluster: &TestCluster) -> [bool; 3] {
        ["s0", "s1", "s2"].map(|name| cluster.meta_of(1).facts.nodes.is_impaired(peer_id(name)))
    }

    #[test]
    #[ignore = "long"]
    fn only_the_server_whose_routes_all_stall_is_impaired_and_loses_leadership() {
        let mut cluster = TestCluster::with_stream(json!({}));
        cluster.hand_over("S", 0);
        cluster.transit().stalls.extend([(0, 1), (2, 0)]);
        cluster.seconds(10);
        assert_eq!(impaired(&cluster), [true, false, false]);
        assert_ne!(cluster.leading("S"), 0);

        cluster.transit().stalls.clear();
        cluster.seconds(20);
        assert_eq!(impaired(&cluster), [false; 3]);
    }

    #[test]
    #[ignore = "long"]
    fn status_messages_start_only_when_a_server_dies_and_mark_no_live_server_as_impaired() {
        let mut cluster = TestCluster::with_stream(json!({}));
        let statuses = cluster.subscribe_as_system(0, super::SUBJECT);
        cluster.seconds(10);
        assert_eq!(cluster.take(statuses).len(), 0);

        cluster.kill(2, false);
        cluster.seconds(10);
        let last = cluster.take_json(statuses).pop().expect("a status");
        assert_eq!(last["status"]["missing"], json!([peer_id("s2").to_string()]));
        assert_eq!(impaired(&cluster), [false; 3]);
    }

    #[test]
    fn the_status_of_another_process_of_the_same_name_is_ignored() {
        let mut cluster = TestCluster::new(3);
        for (id, counts) in [("EARLIER", false), ("ID0", true)] {
            let status = json!({ "has_failing_disk": true });
            let message =
                json!({ "protocol": 1, "server_name": "s0", "server_id": id, "status": status });
            cluster.publish_as_system(0, super::SUBJECT, "", message.to_string().as_bytes());
            cluster.seconds(1);
            assert_eq!(impaired(&cluster), [counts, false, false]);
        }
    }
}
