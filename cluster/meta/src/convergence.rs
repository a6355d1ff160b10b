//! Moves a group from its current peers to the desired ones, one step at a time.
//!
//! The group's leader computes the [`next`] step: a RAFT membership change, or a [`ReconcileRequest`]
//! request to the meta leader, which answers with a new assignment ([`reconcile`]). Every request
//! carries the id of the current desired state and the leader's term, so a stale leader is refused.

use super::DecodeError;
use super::group::{DesiredState, Group, Origin, peer_of, peer_text};
use super::json::{Fields, Object};
use cluster_raft::types::PeerId;
use std::time::Duration;

/// A server that was heard from within this time can safely be added.
const HEARD: Duration = Duration::from_secs(3);

/// A request from a group's leader to the meta leader.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct ReconcileRequest {
    /// The desired state that the leader has seen; empty if there was none.
    pub id: String,
    /// The term of the group's leader.
    pub term: u64,
    /// The servers that remain after a scale-down.
    pub scale_down_peers: Option<Vec<PeerId>>,
    /// The servers that should run the asset now.
    pub meta_peers: Option<Vec<PeerId>>,
    /// The members that are online. Only a Go meta leader reads this field, to wait for a majority.
    pub members: Option<Vec<PeerId>>,
    /// Whether `meta_peers` are the members of the group.
    pub matches: bool,
}

/// A stream or a consumer. A stream sorts before its consumers.
#[derive(Clone, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub struct Asset {
    /// The account.
    pub account: String,
    /// The stream.
    pub stream: String,
    /// The consumer's name, if the asset is a consumer.
    pub consumer: Option<String>,
}

impl std::fmt::Display for Asset {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        let Asset { account, stream, consumer } = self;
        match consumer {
            None => write!(f, "stream '{account} > {stream}'"),
            Some(name) => write!(f, "consumer '{account} > {stream} > {name}'"),
        }
    }
}

fn peers_of(fields: &mut Fields<'_>, name: &str) -> Result<Option<Vec<PeerId>>, DecodeError> {
    let texts: Option<Vec<String>> = fields.take(name)?;
    let Some(texts) = texts else { return Ok(None) };
    let peers: Option<Vec<PeerId>> = texts.iter().map(|text| peer_of(text)).collect();
    peers.map(Some).ok_or_else(|| DecodeError(format!("{name}: no peer id")))
}

impl ReconcileRequest {
    /// From the payload on `$SYS.JSC.STREAM.ASSIGNMENT.RECONCILE` or `…CONSUMER…`.
    ///
    /// # Errors
    /// The JSON is malformed. Unknown fields are ignored.
    pub fn decode(json: &[u8]) -> Result<(Asset, ReconcileRequest), DecodeError> {
        let mut fields = Fields::of(json)?;
        let asset = Asset {
            account: fields.take("account")?,
            stream: fields.take("stream")?,
            consumer: fields.take("consumer")?,
        };
        let request = ReconcileRequest {
            id: fields.take("id")?,
            term: fields.take("term")?,
            scale_down_peers: peers_of(&mut fields, "scale_down_peers")?,
            meta_peers: peers_of(&mut fields, "meta_peers")?,
            members: peers_of(&mut fields, "members")?,
            matches: fields.take("match")?,
        };
        Ok((asset, request))
    }

    /// Encodes the request for `asset` as JSON.
    pub fn encode(&self, asset: &Asset) -> Vec<u8> {
        let texts = |peers: &Vec<PeerId>| peers.iter().copied().map(peer_text).collect::<Vec<_>>();
        let mut object = Object::new();
        object.field("account", &asset.account).field("stream", &asset.stream);
        if let Some(consumer) = &asset.consumer {
            object.field("consumer", consumer);
        }
        object.unless_default("id", &self.id).field("term", &self.term);
        if let Some(peers) = &self.scale_down_peers {
            object.field("scale_down_peers", &texts(peers));
        }
        if let Some(peers) = &self.meta_peers {
            object.field("meta_peers", &texts(peers));
        }
        if let Some(peers) = &self.members {
            object.field("members", &texts(peers));
        }
        object.unless_default("match", &self.matches).end()
    }
}

fn is_same_set(a: &[PeerId], b: &[PeerId]) -> bool {
    let sorted = |peers: &[PeerId]| {
        let mut peers = peers.to_vec();
        peers.sort_unstable();
        peers
    };
    sorted(a) == sorted(b)
}

/// Computes the meta leader's reply: the group's new assignment, or `None` if nothing changes.
/// `replicas` is the configured number of replicas. `settled` is true if no consumer still has to
/// follow the stream. `new_id` generates an id for the new desired state.
pub fn reconcile(
    group: &Group,
    replicas: usize,
    request: &ReconcileRequest,
    settled: bool,
    new_id: &mut dyn FnMut() -> String,
) -> Option<Group> {
    if request.term == 0 || (request.scale_down_peers.is_some() && request.meta_peers.is_some()) {
        return None;
    }
    let mut next = group.clone();
    let Some(desired) = &mut next.desired else {
        // A request with an id refers to a desired state that was already reached or cancelled.
        if !request.id.is_empty() {
            return None;
        }
        return Some(begin(group, replicas, request.term, new_id()));
    };
    if request.term < desired.term || desired.id.is_empty() || request.id != desired.id {
        return None;
    }

    // A Go meta leader lists the reported members here, and a Go group leader waits until that list
    // is complete. This server keeps no such list, so it must not pass on an outdated list.
    let had_members = desired.unknown.remove("members");
    if desired.term < request.term || had_members {
        // Record the new term first. A request is accepted only after the leader has seen its term
        // in the assignment.
        desired.id = new_id();
        desired.term = request.term;
        return Some(next);
    }

    if desired.scale_down {
        let stays = request.scale_down_peers.as_ref().filter(|peers| !peers.is_empty())?;
        if !stays.iter().all(|peer| desired.peers.contains(peer)) {
            return None;
        }
        desired.id = new_id();
        desired.scale_down = false;
        desired.peers.clone_from(stays);
        return Some(next);
    }

    let peers = request.meta_peers.as_ref().filter(|peers| !peers.is_empty())?;
    if is_same_set(peers, &desired.peers) && request.matches && settled {
        let desired = next.desired.take()?;
        next.peers = desired.peers;
        next.cluster = desired.cluster;
        next.preferred = None;
        if next.peers.len() >= replicas {
            next.excluded.clear();
        }
        return Some(next);
    }

    if is_same_set(peers, &group.peers) {
        return None;
    }
    desired.id = new_id();
    desired.removed.retain(|peer| !peers.contains(peer));
    next.scale_up |= peers.iter().any(|peer| !group.has(*peer));
    next.peers.clone_from(peers);
    Some(next)
}

/// Creates the desired state for a group that has none. Version 2.14 expresses a move by listing
/// more peers than replicas.
fn begin(group: &Group, replicas: usize, term: u64, id: String) -> Group {
    let mut next = group.clone();
    let is_move = group.peers.len() > replicas;
    let from = group.peers.len().saturating_sub(replicas);
    let target = if is_move { group.peers.get(from..) } else { Some(&*group.peers) };
    let origin = is_move.then(|| Origin {
        peers: group.peers.iter().copied().take(replicas).collect(),
        cluster: group.cluster.clone(),
        replicas: i64::try_from(replicas).unwrap_or(i64::MAX),
        ..Origin::default()
    });
    next.desired = Some(Box::new(DesiredState {
        id,
        term,
        peers: target.unwrap_or_default().to_vec(),
        cluster: group.cluster.clone(),
        is_move,
        origin,
        ..DesiredState::default()
    }));
    next
}

/// A member of the group, as its leader sees it.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Member {
    /// The member's id.
    pub peer: PeerId,
    /// Whether its server is online.
    pub online: bool,
    /// The number of log entries that the member lacks.
    pub lag: u64,
    /// Whether the member's server has the stream's messages, including those that are no longer in
    /// any log.
    pub has_messages: bool,
}

/// The facts from which a group's leader chooses the next step.
pub struct View<'a> {
    /// The leader itself.
    pub own: PeerId,
    /// The leader's term.
    pub term: u64,
    /// The assignment.
    pub group: &'a Group,
    /// The configured number of replicas.
    pub replicas: usize,
    /// The members of the group, with the leader, in the order in which they were added.
    pub members: &'a [Member],
    /// The other members, the best successor of the leader first.
    pub successors: &'a [PeerId],
    /// A change of members is not committed yet.
    pub is_changing: bool,
    /// The uncommitted change adds the last entry of `members`, and the leader can revert that
    /// change.
    pub is_adding: bool,
    /// The log has a snapshot.
    pub has_snapshot: bool,
    /// The leader has read its whole stream from disk during this change, and no message is
    /// missing.
    pub is_verified: bool,
    /// Whether a server is known to be unable to read a block of the stream.
    pub cannot_read: &'a dyn Fn(PeerId) -> bool,
    /// The members of the meta group.
    pub servers: &'a [PeerId],
    /// Returns the time since a server was last heard from.
    pub silence: &'a dyn Fn(PeerId) -> Option<Duration>,
    /// What the group belongs to.
    pub kind: Kind<'a>,
}

/// What a group belongs to.
pub enum Kind<'a> {
    /// A stream, with the servers of each of its consumers.
    Stream(&'a [(&'a str, &'a [PeerId])]),
    /// A consumer of a stream that is on these servers.
    Consumer(&'a [PeerId]),
}

/// The next step of the leader of a migrating group.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum MigrationAction {
    /// The group is as it should be.
    Done,
    /// Wait for a condition. The fields are the type and text of `desired.status`.
    Wait(&'static str, String),
    /// Take a snapshot of the state.
    Snapshot,
    /// Read and verify the leader's copy of the stream, which is or will soon be the only copy.
    Verify,
    /// Propose this server as a member.
    Add(PeerId),
    /// Propose that this member leaves.
    Remove(PeerId),
    /// Transfer leadership, to this member if given.
    StepDown(Option<PeerId>),
    /// Ask the meta leader.
    Ask(ReconcileRequest),
    /// Propose these peers as the final assignment, which is how version 2.14 ends a move.
    Finish(Vec<PeerId>),
}

impl View<'_> {
    fn member(&self, peer: PeerId) -> Option<&Member> {
        self.members.iter().find(|member| member.peer == peer)
    }

    fn member_peers(&self) -> Vec<PeerId> {
        self.members.iter().map(|member| member.peer).collect()
    }

    /// Whether the group differs from its target.
    pub fn is_migrating(&self) -> bool {
        self.group.desired.is_some()
            || self.group.peers.len() > self.replicas
            || self.members.len() > self.replicas
            || self.group.peers.iter().any(|peer| self.member(*peer).is_none())
    }

    fn has_messages(&self, peer: PeerId) -> bool {
        self.member(peer).is_some_and(|member| member.has_messages)
    }

    fn is_current(&self, peer: PeerId) -> bool {
        self.member(peer).is_some_and(|it| it.online && it.has_messages && it.lag == 0)
    }

    /// Whether a majority of `peers` is online and caught up.
    fn majority_is_current(&self, peers: &[PeerId]) -> bool {
        let current = peers.iter().filter(|peer| self.is_current(**peer)).count();
        current > peers.len() / 2
    }

    /// Returns whether a member responds. Unlike [`Member::online`], this includes a member in lame
    /// duck mode.
    fn is_heard(&self, peer: PeerId) -> bool {
        peer == self.own || (self.silence)(peer).is_some_and(|ago| ago < HEARD)
    }

    /// Whether the leader's copy of a stream may have damage that another member could repair.
    fn needs_verification(&self) -> bool {
        matches!(self.kind, Kind::Stream(_)) && self.members.len() > 1 && !self.is_verified
    }

    /// Whether this is a stream with a consumer on `peer`, which would be deleted with the replica.
    fn has_consumer_on(&self, peer: PeerId) -> bool {
        matches!(&self.kind, Kind::Stream(all) if all.iter().any(|(_, on)| on.contains(&peer)))
    }

    /// Picks a caught-up successor from `among`.
    fn successor(&self, among: &[PeerId]) -> Option<PeerId> {
        let suits =
            |peer: &PeerId| among.contains(peer) && *peer != self.own && self.is_current(*peer);
        self.successors.iter().copied().find(suits)
    }

    fn ask(&self, desired: &DesiredState) -> ReconcileRequest {
        ReconcileRequest { id: desired.id.clone(), term: self.term, ..ReconcileRequest::default() }
    }

    /// Asks that the asset be assigned to `peers`.
    fn ask_for(&self, peers: Vec<PeerId>, desired: &DesiredState) -> ReconcileRequest {
        let members = self.members.iter().filter(|it| it.online).map(|it| it.peer).collect();
        ReconcileRequest { meta_peers: Some(peers), members: Some(members), ..self.ask(desired) }
    }
}

/// The next step for a group's leader. The steps are checked in order, because each depends on the
/// previous ones.
pub fn next(view: &View<'_>) -> MigrationAction {
    if !view.is_migrating() {
        return MigrationAction::Done;
    }
    let Some(desired) = view.group.desired.as_deref().filter(|desired| !desired.id.is_empty())
    else {
        return MigrationAction::Ask(ReconcileRequest {
            term: view.term,
            ..ReconcileRequest::default()
        });
    };
    if desired.term != view.term {
        return MigrationAction::Ask(view.ask(desired));
    }
    if let Some(peer) = blocking_newcomer(view, desired) {
        return MigrationAction::Remove(peer);
    }

    if !view.has_snapshot {
        return MigrationAction::Snapshot;
    }
    if view.is_changing {
        return MigrationAction::Wait(
            "membership",
            "waiting for membership change to commit".to_owned(),
        );
    }

    let is_gone = |peer: PeerId| !view.group.has(peer) || !view.servers.contains(&peer);
    let gone: Vec<PeerId> = view.member_peers().into_iter().filter(|peer| is_gone(*peer)).collect();
    if let Some(step) = drop_one(view, &gone, &desired.peers) {
        return step;
    }
    if let Some(step) = add_one(view, desired) {
        return step;
    }

    if desired.scale_down {
        // A leader that finds corruption transfers leadership, so the peer to keep is always chosen
        // by a leader with an intact copy.
        if view.replicas == 1 && desired.peers.contains(&view.own) && view.needs_verification() {
            return MigrationAction::Verify;
        }
        let mut stays = desired.peers.clone();
        stays.sort_by_key(|peer| match view.member(*peer) {
            Some(member) => {
                (!member.online, (view.cannot_read)(*peer), *peer != view.own, member.lag)
            }
            None => (true, true, true, u64::MAX),
        });
        stays.truncate(view.replicas);
        return MigrationAction::Ask(ReconcileRequest {
            scale_down_peers: Some(stays),
            ..view.ask(desired)
        });
    }

    let missing: Vec<PeerId> =
        desired.peers.iter().copied().filter(|peer| !view.group.has(*peer)).collect();
    if !missing.is_empty() {
        if let Kind::Consumer(hosts) = &view.kind
            && !missing.iter().all(|peer| hosts.contains(peer))
        {
            return MigrationAction::Wait(
                "blocked",
                "waiting for stream to migrate first".to_owned(),
            );
        }
        let peers = view.group.peers.iter().copied().chain(missing).collect();
        return MigrationAction::Ask(view.ask_for(peers, desired));
    }

    let members = view.member_peers();
    let matches = is_same_set(&members, &view.group.peers);
    let unwanted: Vec<PeerId> =
        members.iter().copied().filter(|peer| !desired.peers.contains(peer)).collect();
    if matches && !unwanted.is_empty() {
        return leave_behind(view, desired, &unwanted);
    }
    // A peer that is no longer a member stays assigned until its consumers have left it.
    if view.group.peers.iter().any(|peer| !members.contains(peer) && view.has_consumer_on(*peer)) {
        return MigrationAction::Ask(view.ask_for(view.group.peers.clone(), desired));
    }
    MigrationAction::Ask(ReconcileRequest { matches, ..view.ask_for(members, desired) })
}

/// Returns the next step for a group that involves a server of version 2.14, which does not support
/// desired states. The members follow the assignment. If the assignment lists more peers than
/// replicas, the last peers stay.
pub fn next_without_desired_state(view: &View<'_>) -> MigrationAction {
    let peers = &view.group.peers;
    let members = view.member_peers();
    if is_same_set(peers, &members) && peers.len() <= view.replicas {
        return MigrationAction::Done;
    }
    if !view.has_snapshot {
        return MigrationAction::Snapshot;
    }
    if view.is_changing {
        return MigrationAction::Wait(
            "membership",
            "waiting for membership change to commit".to_owned(),
        );
    }

    let target = view.group.target(view.replicas);
    let gone: Vec<PeerId> = members.iter().copied().filter(|peer| !peers.contains(peer)).collect();
    let wanted = DesiredState { peers: target.to_vec(), ..DesiredState::default() };
    if let Some(step) = drop_one(view, &gone, target).or_else(|| add_one(view, &wanted)) {
        return step;
    }

    if !view.majority_is_current(target) {
        return MigrationAction::Wait(
            "catchup",
            "waiting for desired peers to catch up".to_owned(),
        );
    }
    if !target.contains(&view.own) {
        return MigrationAction::StepDown(view.successor(target));
    }
    if let Kind::Stream(consumers) = &view.kind
        && let Some((name, _)) =
            consumers.iter().find(|(_, on)| on.iter().any(|p| !target.contains(p)))
    {
        return MigrationAction::Wait(
            "blocked",
            format!("waiting for consumer '{name}' to migrate"),
        );
    }

    // The departing peers delete their logs when they apply the final assignment, so they must be
    // removed from the group first.
    let leaving: Vec<PeerId> = members.into_iter().filter(|peer| !target.contains(peer)).collect();
    drop_one(view, &leaving, target).unwrap_or_else(|| MigrationAction::Finish(target.to_vec()))
}

/// Returns the member that was added last, if that member is unresponsive and the group can regain
/// its quorum only by removing it. The leader must remove this member before stepping down for lack
/// of a quorum, because no leader could be elected afterwards. A peer that is still wanted stays
/// assigned, and [`add_one`] adds it when it responds again.
fn blocking_newcomer(view: &View<'_>, desired: &DesiredState) -> Option<PeerId> {
    let newcomer = view.members.last()?.peer;
    let heard = view.members.iter().filter(|member| view.is_heard(member.peer)).count();
    if view.is_heard(newcomer) || 2 * heard != view.members.len() {
        return None;
    }
    if view.is_changing {
        return view.is_adding.then_some(newcomer);
    }

    // A newcomer whose addition is committed may be removed only under three conditions. The group
    // keeps the configured number of replicas. No scale-down is still choosing the peers to keep.
    // And the newcomer's copy is not needed: either it is a desired peer, which keeps its copy, or
    // a majority of the desired peers is current.
    let is_spare = view.members.len() > view.replicas
        && !desired.scale_down
        && (desired.peers.contains(&newcomer) || view.majority_is_current(&desired.peers));
    is_spare.then_some(newcomer)
}

/// Removes one of the `gone` members. This server is removed last.
fn drop_one(view: &View<'_>, gone: &[PeerId], wanted: &[PeerId]) -> Option<MigrationAction> {
    let others = gone.iter().filter_map(|peer| view.member(*peer));
    let others = others.filter(|member| member.peer != view.own);
    if let Some(worst) = others.max_by_key(|member| (!member.online, member.lag)) {
        return Some(MigrationAction::Remove(worst.peer));
    }
    gone.contains(&view.own).then(|| MigrationAction::StepDown(view.successor(wanted)))
}

/// Adds one of the servers that are both assigned and desired, but are not members yet.
fn add_one(view: &View<'_>, desired: &DesiredState) -> Option<MigrationAction> {
    let missing = view.group.peers.iter().copied();
    let missing =
        missing.filter(|peer| desired.peers.contains(peer) && view.member(*peer).is_none());
    let missing: Vec<PeerId> = missing.collect();
    let first = *missing.first()?;
    let silence =
        |peer: &PeerId| (view.silence)(*peer).filter(|ago| *ago < HEARD).map(|ago| (ago, *peer));
    if let Some((_, peer)) = missing.iter().filter_map(silence).min() {
        return Some(MigrationAction::Add(peer));
    }
    let there = view.members.iter().filter(|member| member.online).count();
    if there > view.members.len().div_ceil(2) {
        return Some(MigrationAction::Add(first));
    }
    Some(MigrationAction::Wait("quorum", "waiting for quorum to add peer".to_owned()))
}

/// Removes an unwanted member once the remaining members no longer need it.
fn leave_behind(view: &View<'_>, desired: &DesiredState, unwanted: &[PeerId]) -> MigrationAction {
    if matches!(view.kind, Kind::Stream(_)) {
        if unwanted.iter().any(|peer| view.has_consumer_on(*peer)) {
            // The request prompts the meta leader to move those consumers. A Go server moves
            // them only to peers that were reported as members.
            return MigrationAction::Ask(view.ask_for(view.group.peers.clone(), desired));
        }
        let stays = view.group.peers.iter().copied();
        let stays: Vec<PeerId> = stays.filter(|peer| desired.peers.contains(peer)).collect();

        // A move of a balancing or an evacuation ends only when the copy is complete; otherwise the
        // next move would run concurrently with it. The new peer may lag in the log, because the
        // slowest member of a busy stream always does.
        let newcomer = desired.paced_move.and_then(|paced| paced.to);
        if !view.majority_is_current(&stays) || newcomer.is_some_and(|it| !view.has_messages(it)) {
            let text = "waiting for desired peers to catch up".to_owned();
            return MigrationAction::Wait("catchup", text);
        }

        // When a single replica moves, the copy to the new peer has already read the whole stream.
        let is_copied = view.replicas == 1 && (desired.is_move || newcomer.is_some());
        if let [only] = stays[..] {
            if only == view.own && !is_copied && view.needs_verification() {
                return MigrationAction::Verify;
            }
            if (view.cannot_read)(only) {
                let text = "waiting for the remaining peer to read its messages".to_owned();
                return MigrationAction::Wait("catchup", text);
            }
        }

        if unwanted.contains(&view.own) {
            // Leadership moves with the replica, so that new servers get their share of leaders.
            let newcomer = newcomer.filter(|peer| view.is_current(*peer));
            return match newcomer.or_else(|| view.successor(&stays)) {
                Some(peer) => MigrationAction::StepDown(Some(peer)),
                None => {
                    let text = "waiting for a desired peer to step down to".to_owned();
                    MigrationAction::Wait("membership", text)
                }
            };
        }
    } else if !desired.peers.iter().any(|peer| view.has_messages(*peer)) {
        // Keep the consumer on its old peers for now, because on the desired peers it could not
        // deliver any message until the stream has been copied there.
        return MigrationAction::Wait(
            "catchup",
            "waiting for a desired peer to have the stream".to_owned(),
        );
    }
    drop_one(view, unwanted, &desired.peers).unwrap_or(MigrationAction::Done)
}

/// Builds the name of a stream or, if `consumer` is given, of one of the stream's consumers.
pub fn asset(account: &str, stream: &str, consumer: Option<&str>) -> Asset {
    let (account, stream) = (account.to_owned(), stream.to_owned());
    Asset { account, stream, consumer: consumer.map(str::to_owned) }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::group::PacedMove;

    const A: PeerId = PeerId(*b"aaaaaaaa");
    const B: PeerId = PeerId(*b"bbbbbbbb");
    const C: PeerId = PeerId(*b"cccccccc");
    const D: PeerId = PeerId(*b"dddddddd");

    fn group(peers: &[PeerId], desired: Option<DesiredState>) -> Group {
        Group {
            name: "S-R3F-x".to_owned(),
            peers: peers.to_vec(),
            cluster: "C".to_owned(),
            desired: desired.map(Box::new),
            ..Group::default()
        }
    }

    fn desired(peers: &[PeerId], scale_down: bool) -> DesiredState {
        let (id, cluster) = ("i1".to_owned(), "C".to_owned());
        DesiredState { id, cluster, peers: peers.to_vec(), scale_down, ..DesiredState::default() }
    }

    #[test]
    fn reconcile_drops_members_but_keeps_unknown_fields_in_a_desired_state_written_by_go() {
        let json = br#"{"name":"S-R1F-x","peers":["aaaaaaaa","bbbbbbbb"],"store":"file",
            "desired":{"id":"i1","term":1,"peers":["bbbbbbbb"],"members":["aaaaaaaa"],"x":1}}"#;
        let begun = Group::decode(json).expect("a group");
        let report = |group: &Group, id: &str| {
            let request = ReconcileRequest {
                id: id.to_owned(),
                term: 1,
                meta_peers: Some(vec![A, B]),
                members: Some(vec![A, B]),
                ..ReconcileRequest::default()
            };
            reconcile(group, 1, &request, true, &mut || "i2".to_owned())
        };

        let next = report(&begun, "i1").expect("a new assignment");
        let text = String::from_utf8(next.encode()).expect("JSON");
        assert!(!text.contains("members") && text.contains(r#""x":1"#), "{text}");
        assert_eq!(next.peers, begun.peers);
        assert!(report(&next, "i2").is_none());
    }

    /// Runs the steps of a stream's leader and the meta leader until nothing is left to do, with
    /// members that catch up immediately. Returns the assignment, the members and the leader.
    fn converge(
        mut group: Group,
        replicas: usize,
        members: &[PeerId],
    ) -> (Group, Vec<PeerId>, PeerId) {
        let mut members = members.to_vec();
        let mut own = members[0];
        let (mut term, mut ids) = (7, 1);
        for _ in 0..50 {
            let seen: Vec<Member> = members
                .iter()
                .map(|peer| Member { peer: *peer, online: true, lag: 0, has_messages: true })
                .collect();
            let view = View {
                own,
                term,
                group: &group,
                replicas,
                members: &seen,
                successors: &[A, B, C, D],
                is_changing: false,
                is_adding: false,
                has_snapshot: true,
                is_verified: true,
                cannot_read: &|_| false,
                servers: &[A, B, C, D],
                silence: &|_| Some(Duration::ZERO),
                kind: Kind::Stream(&[]),
            };
            match next(&view) {
                MigrationAction::Done => return (group, members, own),
                MigrationAction::Add(peer) => members.push(peer),
                MigrationAction::Remove(peer) => members.retain(|other| *other != peer),
                MigrationAction::StepDown(to) => {
                    own = to.expect("somebody who has everything");
                    term += 1;
                }
                MigrationAction::Ask(request) => {
                    let (_, again) =
                        ReconcileRequest::decode(&request.encode(&Asset::default())).unwrap();
                    assert_eq!(again, request);
                    // Go 2.15.3 does not accept peers without the list of members.
                    assert_eq!(request.members.is_some(), request.meta_peers.is_some());
                    let mut new_id = || {
                        ids += 1;
                        format!("i{ids}")
                    };
                    if let Some(next) = reconcile(&group, replicas, &request, true, &mut new_id) {
                        group = next;
                    }
                }
                step => panic!("{step:?}"),
            }
        }
        panic!("no end: {group:?} {members:?}");
    }

    #[test]
    fn a_stream_grows_from_one_replica_to_three() {
        let start = group(&[A], Some(desired(&[A, B, C], false)));
        let (end, members, _) = converge(start, 3, &[A]);
        assert_eq!((&*end.peers, &*members), (&[A, B, C][..], &[A, B, C][..]));
        assert!(end.desired.is_none() && end.scale_up);
    }

    #[test]
    fn scale_down_to_one_replica_keeps_the_leader() {
        let start = group(&[A, B, C], Some(desired(&[A, B, C], true)));
        let (end, members, own) = converge(start, 1, &[B, A, C]);
        assert_eq!((&*end.peers, &*members, own), (&[B][..], &[B][..], B));
    }

    #[test]
    fn moving_a_single_replica_ends_with_the_new_peer_as_only_member_and_leader() {
        let start = group(&[A], Some(DesiredState { is_move: true, ..desired(&[D], false) }));
        let (end, members, own) = converge(start, 1, &[A]);
        assert_eq!((&*end.peers, &*members, own), (&[D][..], &[D][..], D));
    }

    #[test]
    fn a_stream_move_started_by_go_2_14_is_completed() {
        let (end, members, _) = converge(group(&[A, B, C, D], None), 2, &[A, B]);
        assert!(is_same_set(&end.peers, &[C, D]) && is_same_set(&members, &[C, D]));
    }

    #[test]
    fn reconcile_request_with_an_old_term_or_a_stale_id_is_ignored() {
        let start = group(&[A], Some(DesiredState { term: 5, ..desired(&[A, B], false) }));
        let mut new_id = || "new".to_owned();
        let mut ask = |id: &str, term, peers: &[PeerId]| {
            let meta_peers = Some(peers.to_vec());
            let request = ReconcileRequest {
                id: id.to_owned(),
                term,
                meta_peers,
                ..ReconcileRequest::default()
            };
            reconcile(&start, 2, &request, true, &mut new_id)
        };
        assert_eq!(ask("i1", 4, &[A, B]), None);
        assert_eq!(ask("i0", 5, &[A, B]), None);
        assert_eq!(ask("", 5, &[A, B]), None);
        // The first request of a new leader only records its term, so the leader has to ask again.
        assert_eq!(ask("i1", 6, &[A, B]).expect("noted").peers, [A]);
        assert_eq!(ask("i1", 5, &[A, B]).expect("taken").peers, [A, B]);
    }

    #[test]
    fn no_member_is_removed_before_the_others_have_caught_up() {
        let assigned = group(&[A, B], Some(DesiredState { term: 1, ..desired(&[B], false) }));
        let mut members =
            [A, B].map(|peer| Member { peer, online: true, lag: 0, has_messages: peer == A });
        let step = |members: &[Member]| {
            next(&View {
                own: A,
                term: 1,
                group: &assigned,
                replicas: 1,
                members,
                successors: &[A, B, C, D],
                is_changing: false,
                is_adding: false,
                has_snapshot: true,
                is_verified: true,
                cannot_read: &|_| false,
                servers: &[A, B],
                silence: &|_| Some(Duration::ZERO),
                kind: Kind::Stream(&[]),
            })
        };
        assert!(matches!(step(&members), MigrationAction::Wait("catchup", _)));
        members[1].has_messages = true;
        assert_eq!(step(&members), MigrationAction::StepDown(Some(B)));
    }

    #[test]
    fn a_paced_move_waits_until_the_new_peer_has_the_messages_but_not_for_zero_lag() {
        let paced = PacedMove { from: A, to: Some(D), is_evacuation: false, bytes: 0, total: 1 };
        let desired =
            DesiredState { term: 1, paced_move: Some(paced), ..desired(&[B, C, D], false) };
        let assigned = group(&[A, B, C, D], Some(desired));
        let current = |peer| Member { peer, online: true, lag: 0, has_messages: true };
        let step = |has_messages, lag| {
            let newcomer = Member { has_messages, lag, ..current(D) };
            next(&View {
                own: A,
                term: 1,
                group: &assigned,
                replicas: 3,
                members: &[current(A), current(B), current(C), newcomer],
                successors: &[A, B, C, D],
                is_changing: false,
                is_adding: false,
                has_snapshot: true,
                is_verified: true,
                cannot_read: &|_| false,
                servers: &[A, B, C, D],
                silence: &|_| Some(Duration::ZERO),
                kind: Kind::Stream(&[]),
            })
        };
        assert!(matches!(step(false, 0), MigrationAction::Wait("catchup", _)));
        assert_eq!(step(true, 2), MigrationAction::StepDown(Some(B)));
        assert_eq!(step(true, 0), MigrationAction::StepDown(Some(D)));
    }

    /// The step of the leader `A`, which has not verified its copy, among current members.
    fn unverified_step(
        replicas: usize,
        desired: DesiredState,
        unreadable: &[PeerId],
    ) -> MigrationAction {
        let assigned = group(&[A, B, C], Some(DesiredState { term: 1, ..desired }));
        let members =
            [A, B, C].map(|peer| Member { peer, online: true, lag: 0, has_messages: true });
        next(&View {
            own: A,
            term: 1,
            group: &assigned,
            replicas,
            members: &members,
            successors: &[A, B, C, D],
            is_changing: false,
            is_adding: false,
            has_snapshot: true,
            is_verified: false,
            cannot_read: &|peer| unreadable.contains(&peer),
            servers: &[A, B, C],
            silence: &|_| Some(Duration::ZERO),
            kind: Kind::Stream(&[]),
        })
    }

    #[test]
    fn scale_down_or_evacuation_never_keeps_only_an_unverified_or_unreadable_replica() {
        let all = || desired(&[A, B, C], true);
        assert_eq!(unverified_step(1, all(), &[]), MigrationAction::Verify);
        let step = unverified_step(2, all(), &[A]);
        let MigrationAction::Ask(request) = &step else { panic!("{step:?}") };
        assert_eq!(request.scale_down_peers, Some(vec![B, C]));

        // These cases are evacuations that found no replacement server.
        assert_eq!(unverified_step(3, desired(&[A], false), &[]), MigrationAction::Verify);
        let to_b = |unreadable: &[PeerId]| unverified_step(3, desired(&[B], false), unreadable);
        assert_eq!(to_b(&[]), MigrationAction::StepDown(Some(B)));
        assert!(matches!(to_b(&[B]), MigrationAction::Wait("catchup", _)));
    }

    /// The step of the leader `A`, whose stream is assigned to `A` and the silent `B`.
    fn step_without_b(
        members: &[PeerId],
        target: &[PeerId],
        is_adding: bool,
        consumer: &[PeerId],
    ) -> MigrationAction {
        let member =
            |peer: &PeerId| Member { peer: *peer, online: *peer == A, lag: 0, has_messages: true };
        let members: Vec<Member> = members.iter().map(member).collect();
        let assigned = group(&[A, B], Some(DesiredState { term: 1, ..desired(target, false) }));
        let consumers = [("c", consumer)];
        next(&View {
            own: A,
            term: 1,
            group: &assigned,
            replicas: target.len(),
            members: &members,
            successors: &[A, B, C, D],
            is_changing: is_adding,
            is_adding,
            has_snapshot: true,
            is_verified: true,
            cannot_read: &|_| false,
            servers: &[A, B],
            silence: &|_| None,
            kind: Kind::Stream(&consumers),
        })
    }

    #[test]
    fn an_offline_new_member_is_removed_unless_it_is_committed_and_both_peers_are_targets() {
        for (target, is_adding, is_removed) in [
            (vec![B], true, true),
            (vec![B], false, true),
            (vec![A], false, true),
            (vec![A, B], true, true),
            (vec![A, B], false, false),
        ] {
            let step = step_without_b(&[A, B], &target, is_adding, &[B]);
            assert_eq!(step == MigrationAction::Remove(B), is_removed, "{target:?} {is_adding}");
        }
        assert!(matches!(
            step_without_b(&[A], &[B], false, &[A]),
            MigrationAction::Wait("quorum", _)
        ));
    }

    #[test]
    fn a_peer_removed_from_the_raft_group_stays_assigned_while_it_hosts_a_consumer() {
        for (host, assigned) in [(B, vec![A, B]), (A, vec![A])] {
            let step = step_without_b(&[A], &[A], false, &[host]);
            let MigrationAction::Ask(request) = &step else { panic!("{step:?}") };
            assert_eq!(request.meta_peers, Some(assigned));
        }
    }

    #[test]
    fn a_reconcile_request_may_have_unknown_fields_but_no_field_of_the_wrong_type() {
        assert!(ReconcileRequest::decode(br#"{"account":"A","stream":"S","term":1}"#).is_ok());
        assert!(
            ReconcileRequest::decode(br#"{"account":"A","stream":"S","term":1,"x":1}"#).is_ok()
        );
        assert!(ReconcileRequest::decode(br#"{"account":"A","stream":"S","term":"1"}"#).is_err());
    }
}
