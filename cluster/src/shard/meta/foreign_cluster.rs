//! Keeps the meta group separate from the meta group of another cluster that has become reachable
//! through a link or a wrong volume.
//!
//! All meta groups have the same name, and RAFT messages do not say which cluster they belong to. A
//! member that followed the other cluster's leader would take that leader's assignments and give up
//! its own streams. Each request therefore carries the [`ClusterId`] in its reply subject, and a
//! request with a different id is ignored. [`super::directories`] explains how a group gets its id,
//! and [`super::merge`] explains when one group dissolves to join the other.
//!
//! If either side has no id, as with Go servers, a member ignores leaders and candidates from
//! outside its group as long as its own leader is alive. The member cannot ignore them permanently,
//! because it may have missed the entry that added them. Members that started empty and founded a
//! new group have no id for a short time. The leader of such a group is recognized as foreign by
//! its term or by its short log.
//!
//! Leafnodes may have their own meta group and then, one by one, start to extend their hub's
//! domain. They keep their own group as long as it has a leader, and then all leave the group
//! together. A leafnode that left earlier would fetch the old log again, and a leafnode that never
//! left would splice two unrelated logs. Leafnodes never leave their group while they have streams
//! that the hub cannot take over. If a server knows about such streams early enough, it sends no
//! JetStream traffic over the leafnode connection, because a hub of Go servers would follow the
//! leafnodes' leader.
//!
//! Invariant: a follower that does not hear from its own leader ignores foreign peers for no longer
//! than the timeout, unless the peers have a different id or belong to the follower's hub.

use super::merge::Merge;
use crate::meta::Assignments;
use crate::shard::meta::context::MembershipContext;
use cluster_raft::Raft;
use cluster_raft::State;
use cluster_raft::types::{Index, PeerId, Record, Term, VoteRequest};
use cluster_replication::facts::ClusterFacts;
use cluster_replication::groups::Groups;
use cluster_replication::groups::cluster_id::ClusterId;
use jetstream::shard::Host;
use jetstream::shard::Level;
use jetstream_api::config::StorageType;
use jetstream_api::headers;
use jetstream_api::message::Incoming;
use jetstream_api::problem::{Finding, Kind};
use jetstream_util::time::Time;

/// For how many heartbeats a foreign peer is ignored while the group's own leader is not heard
/// from. This is less than an election timeout, so a member that is merely behind does not disrupt
/// its group.
const TIMEOUT: u32 = 3;
/// The number of ignored entries or heartbeats after which the other cluster is reported in the
/// server log. The report repeats after ten times as many.
const REPORT_AFTER: u32 = 10;
/// The header of a relayed API request that only one meta group may serve.
const ID_HEADER: &str = "Nats-Cluster-Id";

/// Marks a relayed API request for this meta group only, if another meta group may also receive the
/// request.
pub(crate) fn address_request(request: &mut Incoming, facts: &ClusterFacts, groups: &Groups) {
    if let Some(id) = groups.cluster_id()
        && facts.has_met_foreign_group
    {
        let mut header = request.header.to_vec();
        headers::append(&mut header, ID_HEADER, &id.to_string());
        request.header = header.into();
    }
}

/// Returns whether an API request is marked for another meta group.
pub(crate) fn is_foreign_request(request: &Incoming, groups: &Groups) -> bool {
    let id = headers::value(&request.header, ID_HEADER).and_then(ClusterId::parse);
    id.is_some_and(|id| groups.is_foreign(id))
}

/// Tracks the messages that this server has received from outside its meta group.
#[derive(Default)]
pub(crate) struct ForeignPeers {
    /// When the first foreign message arrived after the group's own leader was last heard from.
    since: Option<Time>,
    /// The last term whose leader has sent the group's id.
    term_with_id: Term,
    ignored: u32,
    /// The text that was logged about a foreign leader, and the time until which the text applies.
    report: Option<(String, Time)>,
    pub(crate) merge: Merge,
}

/// The leader or candidate that sent a message.
struct Claimant {
    peer: PeerId,
    leads: bool,
    term: Term,
    /// The last index of the sender's log before this message.
    last: Index,
}

/// Returns the sender of a message if the sender claims to lead or asks for votes. Returns `None`
/// for inquiries and for candidates with an empty log, which are harmless.
fn claimant(message: &Incoming) -> Option<Claimant> {
    if message.subject.starts_with(b"$NRG.AE.") {
        let record = Record::decode(message.payload.clone()).ok()?;
        let term = record.entry.leader_term();
        let (peer, last) = (record.entry.leader?, record.entry.previous.index);
        (term > Term(0)).then_some(Claimant { peer, leads: true, term, last })
    } else if message.subject.starts_with(b"$NRG.V.") {
        let VoteRequest { term, last, candidate } = VoteRequest::decode(&message.payload).ok()?;
        let last = last.index;
        (last > Index(0)).then_some(Claimant { peer: candidate, leads: false, term, last })
    } else {
        None
    }
}

/// Returns whether the meta group has a non-empty log, and has only [local](is_local_peer) members.
pub(crate) fn is_local_group(meta: Option<&Raft>, facts: &ClusterFacts, out: &dyn Host) -> bool {
    let Some(raft) = meta else { return false };
    let peers = &raft.members().peers;
    // Judge only by the members whose cluster is known, provided that they are a majority. The
    // cluster of a member that has been down since this server's start is unknown.
    let known: Vec<bool> =
        peers.iter().filter_map(|peer| is_local_peer(*peer, facts, out)).collect();
    raft.last().index > Index(0)
        && peers.len() > 1
        && known.len() > peers.len() / 2
        && !known.contains(&false)
}

/// Returns whether no member of the meta group is behind a leafnode connection, or `None` while
/// that is unknown.
pub(crate) fn has_only_local_members(cx: &MembershipContext<'_>) -> Option<bool> {
    let mut verdict =
        is_local_group(cx.groups.raft(cx.meta.id()), cx.facts, cx.out).then_some(true);
    for peer in cx.meta_members() {
        match is_local_peer(*peer, cx.facts, cx.out) {
            Some(true) => {}
            Some(false) => return Some(false),
            None => verdict = None,
        }
    }
    verdict
}

/// Returns whether another meta group could take over all streams, which requires every stream to
/// have a single replica with file storage.
pub(crate) fn are_adoptable(assignments: &Assignments) -> bool {
    assignments.all().map(|stream| &stream.assignment).all(|it| {
        it.replicas() <= 1 && !it.group.is_replicated() && it.group.storage == StorageType::File
    })
}

/// Returns whether a server is reached by routes or gateways, and is therefore not a hub. Returns
/// `None` if the server's cluster is unknown.
pub(crate) fn is_local_peer(peer: PeerId, facts: &ClusterFacts, out: &dyn Host) -> Option<bool> {
    let name = cluster_of(peer, facts)?;
    Some(name == facts.settings.cluster || out.nearest_clusters().iter().any(|it| it == name))
}

fn cluster_of(peer: PeerId, facts: &ClusterFacts) -> Option<&str> {
    facts.nodes.get(peer).map(|node| node.cluster.as_str()).filter(|name| !name.is_empty())
}

/// What to do with a message for a group.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Verdict {
    Take,
    Ignore,
    /// Give up this meta group and join the hub's meta group, whose leader has sent the message.
    JoinHub,
}

impl ForeignPeers {
    /// Decides what to do with a message for a group. `extends_hub` means that this server is meant
    /// to be in its hub's meta group.
    pub(crate) fn judge(
        &mut self,
        message: &Incoming,
        extends_hub: bool,
        cx: &mut MembershipContext<'_>,
    ) -> Verdict {
        let id = cx.meta.id();
        let claimed = ClusterId::split_off(&message.reply).map(|(_, claimed)| claimed);
        let foreign = claimed.filter(|claimed| self.merge.is_foreign(*claimed, cx));
        if let Some(foreign) = foreign {
            self.merge.answer(foreign, cx);
        }
        let is_foreign = foreign.is_some();

        let Some(raft) = cx.groups.raft(id) else { return Verdict::Take };
        let Some(Claimant { peer, leads, term, last }) = claimant(message) else {
            // Ignore inquiries while this group is about to be given up, because a member that has
            // joined the hub a moment earlier must not receive the old group's log.
            let is_leaving = extends_hub && self.since.is_some() && !raft.has_live_leader(cx.time);
            let is_inquiry = message.subject.starts_with(b"$NRG.AE.");
            let ignores = is_foreign
                || (is_leaving
                    && is_inquiry
                    && is_local_group(cx.groups.raft(cx.meta.id()), cx.facts, cx.out));
            return if ignores { Verdict::Ignore } else { Verdict::Take };
        };

        let members = raft.members();
        let is_member = members.peers.contains(&peer);
        if !is_foreign && (is_member || raft.leader() == Some(peer)) {
            if !leads {
                return Verdict::Take;
            }
            // Ignore a leader without a cluster id if this term's leader has already sent the id,
            // or if the sender lacks committed entries. The real leader of this group keeps its id
            // for the whole term, and has all committed entries.
            let (commit, _) = raft.progress();
            let is_outdated = term <= self.term_with_id || last < commit;
            match (cx.groups.cluster_id(), claimed) {
                (Some(_), Some(_)) => self.term_with_id = term,
                (Some(_), None) if is_outdated => return Verdict::Ignore,
                _ => {}
            }
            self.since = None;
            return Verdict::Take;
        }
        let is_new =
            raft.last().index == Index(0) || members.peers.len() < members.cluster_size as usize;
        if !is_foreign && is_new {
            // A server that has never been in a complete group follows any leader.
            return Verdict::Take;
        }

        if raft.state() == State::Leader {
            self.since = None;
        }
        if cx.time
            >= *self.since.get_or_insert(cx.time) + cx.facts.settings.raft.heartbeat * TIMEOUT
        {
            // If the sender has this server's cluster id, this server is already in the hub's
            // group. That group can still look local, if this leafnode has missed the replacement
            // of its servers.
            let has_joined = claimed.is_some() && claimed == cx.groups.cluster_id();
            let awaits_hub = extends_hub
                && !has_joined
                && is_local_group(cx.groups.raft(cx.meta.id()), cx.facts, cx.out);
            let is_local = is_local_peer(peer, cx.facts, cx.out);
            if !is_foreign && (!awaits_hub || is_local == Some(true)) {
                return Verdict::Take;
            }
            if awaits_hub
                && leads
                && is_local == Some(false)
                && are_adoptable(&cx.facts.assignments)
            {
                return Verdict::JoinHub;
            }
        }

        if leads {
            self.record_leader(peer, extends_hub, cx);
        }
        Verdict::Ignore
    }

    /// Counts an ignored message from a foreign leader, and logs an error if such messages persist.
    fn record_leader(&mut self, leader: PeerId, extends_hub: bool, cx: &mut MembershipContext<'_>) {
        let until = cx.time + cx.facts.settings.raft.heartbeat * TIMEOUT;
        if let Some((_, end)) = &mut self.report {
            *end = until;
        }
        self.ignored = (self.ignored + 1) % (10 * REPORT_AFTER);
        if self.ignored != REPORT_AFTER {
            return;
        }

        let advice = if cx.meta_members().contains(&leader) {
            "either that server or this server started on an empty or wrong volume. Keep this \
             directory, which may have the last copy of its streams, and see \
             docs/runbook.md#foreign_cluster"
        } else if extends_hub && !are_adoptable(&cx.facts.assignments) {
            "the hub takes over only streams with one replica in files, so remove the connection"
        } else if extends_hub {
            "connect the system account of every server of this cluster to the hub"
        } else {
            "remove the links between the two clusters"
        };
        let text = format!(
            "JetStream is ignoring the metadata leader {}, which is not in this meta group: \
             {advice}",
            cx.facts.nodes.names(&[leader]),
        );
        cx.out.log(Level::Error, &text);
        self.report = Some((text, until));
    }

    /// Returns the `ForeignCluster` problem while this server hears from the leader of another meta
    /// group.
    pub(crate) fn finding(&self, now: Time) -> Option<Finding> {
        let (text, _) = self.report.as_ref().filter(|(_, until)| now < *until)?;
        Some(Finding::new(Kind::ForeignCluster, format!("{text}.")))
    }
}

#[cfg(test)]
mod tests {
    use crate::shard::tests::script::numbers;
    use crate::shard::tests::test_cluster::{Profile, TestCluster};
    use cluster_replication::settings::Settings;
    use jetstream_api::problem::Kind;
    use jetstream_disk::SimDisk;
    use serde_json::json;

    /// Regression test: the two meta groups merged without any log message. The merged group had
    /// different assignments on its members, and no quorum when the route was removed.
    #[test]
    #[ignore = "long"]
    fn two_clusters_with_the_same_name_stay_separate_when_a_route_joins_them() {
        for (elections, compacts) in [(0, false), (1, false), (3, true)] {
            let mut cluster = TestCluster::with(
                3,
                Settings { expected_servers: 3, ..Settings::default() },
                elections,
            );
            let border = || (0..3).flat_map(|left| (3..6).map(move |right| (left, right)));
            cluster.transit().cuts.extend(border());
            (3..6).for_each(|server| assert_eq!(cluster.add_server(), server));
            cluster.seconds(15);
            let sides = [(0, "LEFT"), (3, "RIGHT")];
            for (server, name) in sides {
                cluster.api(
                    server,
                    &format!("STREAM.CREATE.{name}"),
                    &json!({ "name": name, "num_replicas": 3 }).to_string(),
                );
                assert_eq!(cluster.ask(server, name, "before").expect("an answer")["seq"], 1);
            }
            (0..elections).for_each(|_| drop(cluster.administer("META.LEADER.STEPDOWN", "")));
            if compacts {
                cluster.discard_log(None);
            }
            cluster.transit().cuts.clear();
            cluster.seconds(15);
            assert!(
                cluster.log().contains("remove the links between the two clusters"),
                "{}",
                cluster.log()
            );
            for server in 0..6 {
                cluster.stop(server);
                cluster.seconds(2);
                cluster.start(server);
                cluster.converge();
            }
            for other in 1..6 {
                let is_foreign = cluster.log().contains(&format!("[0] does not redial ID{other}"));
                assert_eq!(is_foreign, other >= 3, "{other}\n{}", cluster.log());
            }
            cluster.transit().cuts.extend(border());
            cluster.converge();
            for (server, name) in sides {
                assert_eq!(
                    cluster.api(server, "STREAM.NAMES", "")["streams"],
                    json!([name]),
                    "{}",
                    cluster.log()
                );
                assert_eq!(cluster.ask(server, name, "after").expect("an answer")["seq"], 2);
                assert_eq!(cluster.content(name), ["before", "after"]);
            }
            assert!((0..6).all(|server| cluster.cluster_of(server).facts.view.members.len() == 3));
        }
    }

    #[test]
    fn returning_member_follows_a_leader_that_joined_while_the_member_was_down() {
        let mut cluster = TestCluster::with_stream(json!({}));
        let away = (cluster.leading("") + 1) % 3;
        cluster.stop(away);
        let new = cluster.add_server();
        cluster.wait_until("four members", |cluster| {
            cluster.meta_leader().is_some() && cluster.meta_size() == 4
        });
        cluster.converge();
        cluster.hand_over("", new);
        cluster.start(away);
        cluster.converge();
        assert_eq!(cluster.cluster_of(away).facts.view.members.len(), 4);
    }

    /// Returns two clusters, of the servers 0 to 2 and 3 to 5, that created the streams `LEFT` and
    /// `RIGHT` before a link joined them.
    fn linked_clusters() -> TestCluster {
        let settings = Settings { expected_servers: 3, ..Settings::default() };
        let mut cluster = TestCluster::started(Profile::clusters(&[3, 3]), settings, 0);
        cluster.transit().cuts.extend((0..3).flat_map(|left| (3..6).map(move |it| (left, it))));
        cluster.seconds(25);
        for (server, name) in [(0, "LEFT"), (3, "RIGHT")] {
            let config = json!({ "name": name, "num_replicas": 3 }).to_string();
            cluster.api(server, &format!("STREAM.CREATE.{name}"), &config);
            assert_eq!(cluster.ask(server, name, "kept").expect("an answer")["seq"], 1);
        }
        cluster.transit().cuts.clear();
        cluster.seconds(15);
        cluster
    }

    /// Regression test: both leaders replied to each request, and a site that restarted followed
    /// the other site's leader.
    #[test]
    #[ignore = "long"]
    fn accidentally_linked_clusters_keep_their_own_streams_and_report_a_foreign_cluster() {
        let mut cluster = linked_clusters();
        (3..6).for_each(|server| cluster.stop(server));
        for server in 3..6 {
            cluster.start(server);
            cluster.seconds(15);
        }
        cluster.converge();
        for server in 0..6 {
            let name = if server < 3 { "LEFT" } else { "RIGHT" };
            assert_eq!(cluster.api(server, "STREAM.NAMES", "")["streams"], json!([name]));
            cluster.api(server, &format!("STREAM.INFO.{name}"), "");
            assert!(cluster.findings(server).contains(&Kind::ForeignCluster), "{server}");
        }

        (3..6).for_each(|server| cluster.stop(server));
        cluster.seconds(5);
        assert!(!cluster.findings(0).contains(&Kind::ForeignCluster));
    }

    /// Regression test: the foreign volume took over the meta group with its higher term, or the
    /// two logs were spliced.
    #[test]
    #[ignore = "long"]
    fn volume_from_another_cluster_disables_jetstream_only_on_the_server_that_mounts_it() {
        for (elections, restarts_all) in [(0, false), (4, false), (4, true)] {
            let profile = Profile { id_suffix: "x", ..Profile::default() };
            let mut other = TestCluster::of(vec![profile; 3], Settings::default(), 100);
            other.add_stream(json!({ "name": "OTHER" }));
            other.seconds(2);
            (0..elections).for_each(|_| drop(other.administer("META.LEADER.STEPDOWN", "")));
            other.stop(0);

            let mut cluster = TestCluster::with_stream(json!({}));
            cluster.fill(0..5);
            cluster.stop(0);
            let own = cluster.swap_disk(0, other.swap_disk(0, SimDisk::new(0)));
            if restarts_all {
                cluster.restart_all(false);
            } else {
                cluster.start(0);
            }
            cluster.seconds(20);
            let reason = cluster.meta_shard(0).disabled_reason();
            assert!(reason.is_some_and(|it| it.contains("another cluster")), "{}", cluster.log());
            assert_eq!(cluster.api(0, "STREAM.NAMES", "")["streams"], json!(["S"]));

            other.swap_disk(0, cluster.swap_disk(0, own));
            for (mut servers, name, count) in [(cluster, "S", 5), (other, "OTHER", 0)] {
                servers.start(0);
                servers.converge();
                assert_eq!(servers.content(name), numbers(0..count));
            }
        }
    }

    /// Regression test: all replicated streams were set aside.
    #[test]
    #[ignore = "long"]
    fn leafnodes_join_the_hubs_meta_group_only_if_the_hub_can_adopt_all_their_streams() {
        let mut cluster = linked_clusters();
        let extend = |cluster: &mut TestCluster, extends: bool| {
            cluster.allowing_syncs(|cluster| {
                for server in 0..3 {
                    cluster.inside_meta(server, |shard, call| shard.observe_meta(extends, call));
                }
                cluster.seconds(30);
            });
        };
        let has_reset = |cluster: &TestCluster| cluster.log().contains("this server is reset");

        // Check right after a restart, because the leafnode connection calls `needs_own_meta_group`
        // before there is a meta leader.
        cluster.stop(0);
        cluster.start(0);
        cluster.run_for(std::time::Duration::ZERO);
        assert!(cluster.meta_shard(0).needs_own_meta_group());
        cluster.converge();

        extend(&mut cluster, true);
        assert!(!has_reset(&cluster));
        assert!(cluster.findings(0).contains(&Kind::ForeignCluster));
        assert_eq!(cluster.content("LEFT"), ["kept"]);

        extend(&mut cluster, false);
        cluster.api(0, "STREAM.UPDATE.LEFT", r#"{"name":"LEFT","num_replicas":1}"#);
        cluster.converge();
        assert!(!cluster.meta_shard(0).needs_own_meta_group());
        extend(&mut cluster, true);
        assert!(has_reset(&cluster));
        assert_eq!(cluster.api(0, "STREAM.NAMES", "")["streams"], json!(["LEFT", "RIGHT"]));
        assert_eq!(cluster.content("LEFT"), ["kept"]);
    }
}
