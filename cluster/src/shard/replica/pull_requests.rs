//! Pull requests across a change of a consumer's leader.
//!
//! A leader that steps down ends the requests it holds with `409 Leadership Change`. One that dies cannot, so its
//! followers keep the reply subjects, and the next leader ends them. The reference writes each request into the
//! consumer's log. Here the leader sends the list of open requests as a plain message, so that an idle consumer
//! writes nothing to the disk:
//!
//! ```text
//! $JSC.PULLS.<peer id of the follower>:  group name · for each request: ' ' reply subject
//! ```

use crate::raft::Time;
use crate::raft::types::PeerId;
use crate::shard::{ClusterContext, ClusterState};
use bytes::Bytes;
use jetstream::shard::{ConsumerEntry, GroupId, Outgoing};

/// The subject prefix of these messages.
pub(crate) const PREFIX: &str = "$JSC.PULLS.";
/// The least time between two lists of a consumer. Requests that are served sooner are never shared.
const INTERVAL: Time = Time::from_millis(50);
/// Requests of one consumer that a follower keeps.
pub(crate) const MAX_KEPT: usize = 4_096;

/// The subject on which a server gets the lists.
pub(crate) fn subject(peer: PeerId) -> String {
    format!("{PREFIX}{peer}")
}

impl ClusterState {
    /// Records that a consumer led by this server has received a pull request.
    pub(crate) fn record_new_requests(&mut self, id: GroupId, cx: &ClusterContext<'_>) {
        if self.replication.new_requests.is_empty() {
            self.replication.requests_due = cx.time + INTERVAL;
        }
        self.replication.new_requests.insert(id);
    }

    /// Sends followers the open requests of each consumer that has received new ones.
    pub(crate) fn share_requests(&mut self, cx: &mut ClusterContext<'_>) {
        if cx.time < self.replication.requests_due {
            return;
        }
        for id in std::mem::take(&mut self.replication.new_requests) {
            let Some((replica, raft)) = self.consumers.get(&id).zip(self.groups.raft(id)) else {
                continue;
            };
            let mut list = replica.group.clone().into_bytes();
            for reply in cx
                .engine
                .consumer(replica.consumer)
                .map(ConsumerEntry::open_requests)
                .unwrap_or_default()
                .iter()
                .take(MAX_KEPT)
            {
                list.push(b' ');
                list.extend_from_slice(reply);
            }
            for peer in raft.members().peers.iter().filter(|peer| **peer != self.own) {
                let subject = subject(*peer);
                let message = Outgoing::plain(subject.as_bytes(), &list);
                cx.out.send(&self.settings.system_account, id.client(), message);
            }
        }
    }

    /// Stores a leader's list of open requests.
    pub(crate) fn requests_shared(&mut self, list: &[u8]) {
        let mut parts = list.split(|byte| *byte == b' ');
        let group = parts.next().and_then(|name| std::str::from_utf8(name).ok());
        let id = group.and_then(|name| self.replication.consumer_groups.get(name));
        if let Some(replica) = id.and_then(|id| self.consumers.get_mut(id)) {
            replica.requests = parts.take(MAX_KEPT).map(Bytes::copy_from_slice).collect();
        }
    }
}
