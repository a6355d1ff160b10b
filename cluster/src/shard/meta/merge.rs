//! Dissolves a meta group without streams when it encounters another meta group, so that its
//! servers join the other group.
//!
//! Empty servers create a new meta group as soon as all servers in their configuration have
//! connected. They cannot know about leafnodes, or about other servers that connect a moment later
//! and are members of the real meta group. A server that hears another [`ClusterId`] therefore
//! sends a report about its own group, and each leader decides whether to dissolve its group. The
//! members of a dissolved group start over like empty servers whose configured routes list the
//! servers of both groups, which keeps them from creating yet another group.
//!
//! Invariant: this module never makes a server give up its meta log while the server knows of a
//! stream.

use super::foreign_cluster::is_local_peer;
use crate::meta::nodes::peer_id;
use crate::shard::assets::orphans::all_stored_streams;
use crate::shard::meta::context::MembershipContext;
use cluster_raft::types::{PeerId, PeerState};
use cluster_replication::context::LocalContext;
use cluster_replication::facts::ClusterFacts;
use cluster_replication::groups::cluster_id::ClusterId;
use jetstream_util::time::Time;
use serde::{Deserialize, Serialize};
use serde_json::json;

/// The subject of a [`Notice`]. Go servers do not subscribe.
pub(crate) const SUBJECT: &str = "$JSC.FOREIGN";
/// For how many heartbeats a leader waits before it dissolves its group. By then, the followers
/// have the group's id and have carried out the last deletion.
const DISSOLVE_AFTER: u32 = 3;

/// The message that a server sends when it hears from another meta group.
#[derive(Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
enum Notice {
    Runs(Report),
    Dissolved(Dissolution),
}

/// The description of a meta group by one of its servers.
#[derive(Serialize, Deserialize)]
struct Report {
    id: ClusterId,
    server: String,
    leads: bool,
    members: Vec<[u8; 8]>,
    has_streams: bool,
}

/// A leader's decision to dissolve its group.
#[derive(Clone, Copy, Serialize, Deserialize)]
pub(crate) struct Dissolution {
    id: ClusterId,
    /// The number of servers in both groups.
    servers: u32,
}

/// The action that a notice requires of this server.
pub(crate) enum Outcome {
    /// This server must give up its meta log.
    Dissolve(Dissolution),
    /// This server's cluster runs a different meta group than the group in this store directory.
    WrongDirectory,
}

/// This server's state in the exchange of notices between meta groups.
#[derive(Default)]
pub(crate) struct Merge {
    /// When this server may send its next notice.
    next_notice: Time,
    /// The time since which this server has led a group that it may dissolve, as checked at every
    /// report from the other group.
    unused_since: Option<Time>,
    /// The group that this server has given up.
    left: Option<Dissolution>,
}

impl Merge {
    /// Returns the state of a server that has just given up its group.
    pub(crate) fn after(dissolution: Dissolution) -> Merge {
        Merge { left: Some(dissolution), ..Merge::default() }
    }

    /// Returns the initial membership of an empty meta log.
    pub(crate) fn first_members(&self, facts: &ClusterFacts) -> PeerState {
        match self.left {
            Some(left) => PeerState::expecting(left.servers.max(2), &[facts.own]),
            None => facts.settings.first_members(facts.own),
        }
    }

    /// Like [`ClusterId::is_foreign`], but a server without an id also treats the group that it has
    /// left as foreign. Otherwise the server would fetch the old log again from a slower member.
    pub(crate) fn is_foreign(&self, id: ClusterId, cx: &MembershipContext<'_>) -> bool {
        let has_left = self.left.is_some_and(|left| left.id == id);
        cx.groups.is_foreign(id) || (has_left && cx.groups.cluster_id().is_none())
    }

    /// Responds to any message from the foreign group `other` with a notice, at most twice per
    /// heartbeat interval.
    pub(crate) fn answer(&mut self, other: ClusterId, cx: &mut MembershipContext<'_>) {
        cx.facts.has_met_foreign_group = true;
        if cx.time < self.next_notice {
            return;
        }
        self.next_notice = cx.time + cx.facts.settings.raft.heartbeat / 2;

        if let Some(left) = self.left.filter(|left| left.id == other) {
            Notice::Dissolved(left).send(&mut cx.local());
        }
        if let Some(id) = cx.groups.cluster_id() {
            let report = Report {
                id,
                server: cx.facts.settings.server_name.clone(),
                leads: cx.meta.leads(),
                members: cx.meta_members().iter().map(|peer| peer.0).collect(),
                has_streams: has_streams(cx),
            };
            Notice::Runs(report).send(&mut cx.local());
        }
    }

    /// Handles a message on [`SUBJECT`]. Returns the action that this server must take, if any.
    pub(crate) fn received(
        &mut self,
        payload: &[u8],
        cx: &mut MembershipContext<'_>,
    ) -> Option<Outcome> {
        match serde_json::from_slice::<Notice>(payload).ok()? {
            Notice::Runs(report) if self.is_foreign(report.id, cx) => self.on_report(&report, cx),
            Notice::Runs(_) => None,
            Notice::Dissolved(dissolution) => {
                let follows = cx.groups.cluster_id() == Some(dissolution.id) && !has_streams(cx);
                follows.then_some(Outcome::Dissolve(dissolution))
            }
        }
    }

    fn on_report(&mut self, report: &Report, cx: &mut MembershipContext<'_>) -> Option<Outcome> {
        self.answer(report.id, cx);
        let id = cx.groups.cluster_id()?;
        let sender = peer_id(&report.server);
        let node = cx.facts.nodes.get(sender)?;
        if sender == cx.facts.own || node.domain != cx.facts.settings.domain {
            return None;
        }
        let is_routed = node.cluster == cx.facts.settings.cluster;
        let server_id = node.server_id.clone();
        cx.facts.nodes.mark_foreign(sender, cx.time);

        // Never dissolve the group for a sender that is one of its own members. Such a member has a
        // different id because it has changed its volume, and the other members may be about to do
        // the same. If the other members joined that member's group as empty servers, their own
        // volumes would later be refused as old copies.
        if cx.meta_members().contains(&sender) {
            // If this server is starting without a leader, and the routed group with the streams
            // lists it as a member, this server has the wrong directory. Without this check, the
            // server would go on to serve the streams in that directory, which belong to another
            // cluster.
            let is_starting = cx.facts.assignments.is_recovering() && cx.meta.leader().is_none();
            let is_expected = report.leads && report.has_streams && report.has_member(cx.facts.own);
            return (is_starting && is_routed && is_expected).then_some(Outcome::WrongDirectory);
        }

        if is_routed && report.has_streams && has_streams(cx) {
            cx.out.report_foreign_server(&server_id);
        }
        if !leads_unused_group(cx) {
            self.unused_since = None;
            return None;
        }
        let since = *self.unused_since.get_or_insert(cx.time);
        let is_due = since + cx.facts.settings.raft.heartbeat * DISSOLVE_AFTER <= cx.time;
        let has_left = self.left.is_some_and(|left| left.id == report.id);
        if !is_due || has_left || !report.outranks(id, cx) {
            return None;
        }

        let only_here = cx.meta_members().iter().filter(|peer| !report.has_member(**peer)).count();
        let servers = u32::try_from(report.members.len() + only_here).ok()?;
        let dissolution = Dissolution { id, servers };
        Notice::Dissolved(dissolution).send(&mut cx.local());
        Some(Outcome::Dissolve(dissolution))
    }
}

impl Report {
    fn has_member(&self, peer: PeerId) -> bool {
        self.members.contains(&peer.0)
    }

    /// Returns whether the group `own`, which has no streams, must dissolve in favour of the
    /// reported group.
    fn outranks(&self, own: ClusterId, cx: &MembershipContext<'_>) -> bool {
        // Leafnodes that have their own meta group join their hub's group. The hub never joins the
        // leafnodes' group.
        let is_near = self
            .members
            .iter()
            .any(|it| is_local_peer(PeerId(*it), cx.facts, cx.out) == Some(true));
        is_near
            && (self.has_streams || self.has_member(cx.facts.own) || (self.leads && self.id > own))
    }
}

impl Notice {
    fn send(self, cx: &mut LocalContext<'_>) {
        cx.out.send_system(SUBJECT, json!(self).to_string().as_bytes());
    }
}

/// Returns whether this server knows of any stream. Until a leader has confirmed the assignments,
/// stored stream files count too, and so does an unreadable directory.
fn has_streams(cx: &MembershipContext<'_>) -> bool {
    let assignments = &cx.facts.assignments;
    assignments.all().next().is_some()
        || (assignments.is_recovering()
            && !all_stored_streams(cx.engine).is_ok_and(|it| it.is_empty()))
}

/// Returns whether this server leads a group that has no assigned or proposed stream and no Go
/// server. A Go server would keep its log when the group dissolves.
fn leads_unused_group(cx: &MembershipContext<'_>) -> bool {
    let id = cx.meta.id();
    cx.meta.leads()
        && !cx.groups.is_isolated_leader(id, cx.time)
        && cx.groups.raft(id).is_some_and(|raft| raft.progress().1 == raft.last().index)
        && cx.groups.go_server_in(id).is_none()
        && !has_streams(cx)
}
