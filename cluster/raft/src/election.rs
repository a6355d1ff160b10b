//! Elections: campaigning, voting, rescue.
//!
//! Unlike in the Go server, a candidate repeats its request within the term, and gives up early if
//! it can no longer win the term or there is a second candidate. A lost message or a split vote
//! therefore costs less than a second.
//!
//! Before a member raises its term, a majority must confirm that they have no leader either. This
//! is the pre-vote of Ongaro's thesis, section 9.6. A server that returns from a partition or a
//! pause therefore does not depose the leader. Logs are compared only in the election itself,
//! because the vote requests also tell damaged members how long the other logs are.

use super::durable::{Durable, refuse};
use super::effects::{Effects, Event, Notice, Outgoing};
use super::engine::{Candidacy, Raft, Role};
use super::error::RaftError;
use super::follower::Follower;
use super::parameters::Safeguard;
use super::quiescence::Liveness;
use super::quorum::{Outcome, Tally, Vote};
use super::types::{
    Extension, ExtensionKind, HardState, Inbox, Index, PeerId, Position, Term, VoteRequest,
    VoteResponse,
};
use jetstream_util::time::Time;

/// A server outside the group campaigns once it has refused candidates for this many terms. A
/// single failed election does not show that the members need the server.
const REFUSED_TERMS: u64 = 2;
/// A new cluster serves no client before its first election, so its election timeouts are divided
/// by this number. Later terms have the usual timeouts, because servers that are far apart need
/// them to avoid split votes.
const QUICK_DIVISOR: u32 = 6;
const QUICK_TERMS: Term = Term(4);

/// The state of a candidate.
pub(super) struct Candidate {
    votes: Tally,
    /// The [`Raft::required_voters`] that have voted for the candidate.
    approvals: Vec<PeerId>,
    /// Whether the candidate's own vote is durable. The candidate cannot win before that.
    is_saved: bool,
    /// When the vote request is repeated. The value is `Time::MAX` until the request may be sent.
    pub(super) repeat_due: Time,
}

/// A follower's pre-vote, which asks the other members whether they have a leader.
pub(super) struct PreVote {
    /// The members that have no leader.
    granted: Vec<PeerId>,
    pub(super) repeat_due: Time,
}

impl Raft {
    /// Campaigns soon. The layer above calls this on the member that it prefers as leader.
    pub fn campaign(&mut self, now: Time) {
        let mut delay = self.random.between(self.parameters.campaign_timeout);
        if self.is_new_meta_group() && self.hard_state.term < QUICK_TERMS {
            delay /= QUICK_DIVISOR;
        }
        self.election_due = self.election_due.min(now + delay);
    }

    fn is_new_meta_group(&self) -> bool {
        !self.managed && self.log.last() == Position::START
    }

    /// Campaigns as soon as a new group's other members have had time to open the group. A
    /// candidate repeats its request for members that take longer.
    pub fn campaign_now(&mut self, now: Time) {
        self.election_due = self.election_due.min(now + self.parameters.transfer_timeout);
    }

    /// Lets a leader that was elected with an empty log propose before its first entry is committed,
    /// so that its first proposals can share the sync of that entry. The election has shown that no
    /// entry was ever committed, so there is nothing to apply first.
    pub fn lead_new_log(&mut self, effects: &mut Effects) {
        if let Role::Leader(leader) = &mut self.role
            && leader.first == Index(1)
            && !std::mem::replace(&mut leader.announced, true)
        {
            effects.events.push(Event::Leading(self.hard_state.term));
        }
    }

    /// Postpones this member's campaign by one election timeout. The layer above calls this so that
    /// its preferred member can win the first election.
    pub fn postpone_campaign(&mut self, now: Time) {
        self.election_due = now + self.random.between(self.parameters.election_timeout);
    }

    /// Changes the expected size of a group that has never had a leader.
    pub fn expect_members(&mut self, count: u32, now: Time, effects: &mut Effects) {
        if self.log.last() != Position::START || !self.members.incomplete() {
            return;
        }
        let members =
            super::types::PeerState { cluster_size: count, ..self.members.current().clone() };
        self.members.replace(members.clone());
        self.log.write(super::types::LogWrite::Peers(members), effects);
        self.check_recovery(now, effects);
        self.campaign(now);
    }

    /// Lowers the quorum of a group that has permanently lost most of its members. The lower quorum
    /// applies until these members are removed, or for five minutes. Entries that only the lost
    /// members had are lost. Returns the old and the new quorum.
    pub fn rescue(&mut self, quorum: usize, now: Time) -> Result<(usize, usize), RaftError> {
        let before = self.quorum();
        if matches!(self.role, Role::Closed) {
            return Err(RaftError::Closed);
        }
        if quorum == 0 || quorum > before {
            return Err(RaftError::RescueQuorum);
        }
        if self.leader().is_some() {
            return Err(RaftError::LeaderKnown);
        }
        if self.is_observer() || !self.members.contains(self.id) {
            return Err(RaftError::NotVoting);
        }
        if self.log.last() == Position::START {
            return Err(RaftError::EmptyLog);
        }

        self.rescue = Some((quorum, now + self.parameters.rescue));
        self.campaign(now);
        Ok((before, quorum))
    }

    /// Records the members that the meta layer has dropped from the assignment. These members
    /// delete their logs, so an election that needs every member's vote does not wait for their
    /// votes. An entry that the damaged members have lost, and that only a dropped member had, is
    /// permanently lost. Unlike [`Raft::evict`], this call does not change the quorum. A member
    /// counts as dropped until [`Raft::assign`] names it again.
    pub fn record_dropped(&mut self, peers: &[PeerId]) {
        self.dropped = peers.to_vec();
    }

    /// Removes members from a managed group without writing a log entry, when these members prevent
    /// the group from electing a leader. The meta layer must already have removed them from the
    /// assignment. If no member is left, this server becomes the only member. Returns the peers
    /// that were evicted.
    ///
    /// The next election needs the votes of all [assigned](Raft::assign) peers, whether or not they
    /// are members. There are two reasons: the evicted members may have committed entries together
    /// with any one of these peers, and each peer may believe that it is the only member. The
    /// additional votes are not needed if every quorum of the remaining members was also a quorum
    /// before the eviction, for example if two of three members remain.
    pub fn evict(
        &mut self,
        peers: &[PeerId],
        now: Time,
        effects: &mut Effects,
    ) -> Result<Vec<PeerId>, RaftError> {
        if !self.managed {
            return Err(RaftError::NotManaged);
        }
        if self.leader().is_some() {
            return Err(RaftError::NotLeaderless);
        }
        // Check both memberships, because an uncommitted membership change counts in elections too,
        // and the commit index is lost in a restart.
        let committed = self.members.at(self.commit);
        let before = self.members.current().clone();
        let others_are_quorum = |voters: &[PeerId]| {
            let others = voters.iter().filter(|peer| **peer != self.id && !peers.contains(peer));
            others.count() > voters.len() / 2
        };
        if others_are_quorum(&committed.peers) || others_are_quorum(&before.peers) {
            return Err(RaftError::QuorumPossible);
        }

        let evicted: Vec<PeerId> = peers
            .iter()
            .filter(|peer| **peer != self.id && self.may_be_member(**peer))
            .copied()
            .collect();
        if !evicted.is_empty() {
            self.members.evict(&evicted, self.id, self.commit);
            self.record_removed(&before, now);
            self.assigned.retain(|peer| !evicted.contains(peer));
            let keeps_quorum = self.log.last() != Position::START
                && self.members.majority() > before.cluster_size as usize / 2
                && self.members.current().peers.iter().all(|peer| before.peers.contains(peer));
            if *self.members.current() != before && !keeps_quorum {
                self.evicted_in = Some(self.log.last().term);
            }
            if let Some(recovery) = &mut self.recovery {
                recovery.forget(&evicted);
            }
            let members = self.members.current().clone();
            self.log.write(super::types::LogWrite::Peers(members), effects);
        }
        Ok(evicted)
    }

    /// Lets a joining member campaign with its empty log, because the peer that was going to supply
    /// its data has been removed. The member needs the votes of all assigned peers, so it wins only
    /// if none of them has an entry. Returns whether the member was still joining.
    pub fn stop_joining(&mut self, now: Time) -> bool {
        if self.candidacy != Candidacy::Joining {
            return false;
        }
        self.evicted_in = Some(self.log.last().term);
        self.set_observer(false, now);
        true
    }

    /// The peers whose votes a candidate needs besides a quorum; see [`Raft::evict`].
    pub(super) fn required_voters(&self) -> impl Iterator<Item = PeerId> {
        let last = self.log.last();
        let is_unsettled = self.evicted_in.is_some_and(|term| last.term <= term);
        self.assigned.iter().copied().filter(move |peer| is_unsettled && *peer != self.id)
    }

    /// Lets this member campaign before it has applied all committed entries, until the group has a
    /// leader. Call this for a group that has been leaderless for a long time: the member may need
    /// a leader before it can continue applying entries, and may at the same time be the only
    /// member that can win an election.
    pub fn campaign_unapplied(&mut self) {
        self.campaigns_unapplied = self.leader().is_none();
    }

    /// Handles the election timeout.
    pub(super) fn campaign_if_allowed(&mut self, now: Time, effects: &mut Effects) {
        if self.is_observer() || (self.applied < self.commit && !self.campaigns_unapplied) {
            self.election_due = now + self.parameters.campaign_retry;
            if !self.has_live_leader(now) {
                // Forget the silent leader, because the layer above intervenes in a group only once
                // the group is known to have no leader.
                if self.managed && self.leader().is_some() {
                    self.become_follower(now, effects);
                }
                self.call_leader(effects);
            }
        } else if !self.is_needed_as_candidate() {
            self.become_follower(now, effects);
            self.election_due = now + self.parameters.election_timeout.0;
            self.call_leader(effects);
        } else if self.needs_pre_vote() {
            self.start_pre_vote(now, effects);
        } else {
            self.start_campaign(now, effects);
        }
    }

    /// Returns whether a campaign begins with a pre-vote. The pre-vote is skipped if the group has
    /// Go servers, because they would not reply. It is also skipped by a named successor, which is
    /// meant to replace its leader, and in the first term, which has no leader to depose.
    fn needs_pre_vote(&self) -> bool {
        self.has_extensions
            && !self.transfer
            && self.rescue.is_none()
            && self.hard_state.term > Term(0)
    }

    /// Whether this member is a leader that is in contact with a quorum, or has recently heard from
    /// a leader.
    pub fn has_live_leader(&self, now: Time) -> bool {
        match &self.role {
            Role::Leader(_) => !self.is_isolated_leader(now),
            Role::Follower(follower) => {
                follower.leader_seen().is_some_and(|seen| now < seen + self.parameters.silence())
                    && follower.leader_shard().is_none_or(Liveness::is_connected)
            }
            Role::Candidate(_) | Role::Closed => false,
        }
    }

    fn start_pre_vote(&mut self, now: Time, effects: &mut Effects) {
        self.become_follower(now, effects);
        self.election_due = now + self.random.between(self.parameters.election_timeout);
        if let Role::Follower(follower) = &mut self.role {
            follower.pre_vote = Some(PreVote { granted: Vec::new(), repeat_due: now });
        }
        self.request_pre_votes(now, effects);
        self.count_pre_vote(self.id, now, effects);
    }

    pub(super) fn request_pre_votes(&mut self, now: Time, effects: &mut Effects) {
        let Role::Follower(Follower { pre_vote: Some(pre_vote), .. }) = &mut self.role else {
            return;
        };
        if pre_vote.repeat_due > now {
            return;
        }
        pre_vote.repeat_due = now + self.parameters.vote_repeat;
        if self.has_extensions {
            self.send_extension(None, ExtensionKind::PreVote, (0, Index(0)), effects);
        } else {
            // Give up the pre-vote and campaign directly, because a member has turned out to be a
            // Go server, which does not answer pre-votes.
            self.campaign_if_allowed(now, effects);
        }
    }

    /// Answers a request for a pre-vote. Changes neither term nor vote.
    pub(super) fn on_pre_vote(
        &mut self,
        from: PeerId,
        reply: Inbox,
        now: Time,
        effects: &mut Effects,
    ) {
        if self.has_live_leader(now) {
            self.offer_to_lead(from, now, effects);
        } else {
            self.send_extension(Some(reply), ExtensionKind::PreVoteGrant, (0, Index(0)), effects);
        }
        self.wake_as_leader(now);
    }

    /// Whether this member would campaign at once if its leader named it as the successor.
    pub fn accepts_transfer(&self) -> bool {
        !self.is_observer() && !self.fitness.is_unfit
    }

    /// Handles the entry `index`, which names this member as the successor. An observer or an unfit
    /// member declines.
    pub(super) fn on_transfer(&mut self, index: Index, now: Time, effects: &mut Effects) {
        let declines = self.has_extensions && !self.accepts_transfer();
        if declines {
            self.send_extension(None, ExtensionKind::TransferDeclined, (0, index), effects);
        }
        if !self.is_observer() {
            let delay =
                if declines { self.unfit_delay() } else { self.parameters.transfer_timeout };
            self.transfer = true;
            self.election_due = now + delay;
        }
    }

    /// Returns how long an unfit member waits after a declined transfer, so that other members
    /// campaign first.
    fn unfit_delay(&mut self) -> Time {
        2 * self.parameters.campaign_retry + self.random.between(self.parameters.campaign_timeout)
    }

    /// Campaigns in place of a successor that has declined. The other followers go first, then the
    /// former leader, then the unfit members.
    pub(super) fn on_declined_transfer(&mut self, message: Extension, now: Time) {
        let is_current =
            message.term == self.hard_state.term && self.members.contains(message.from);
        if !is_current || self.is_observer() || !matches!(self.role, Role::Follower(_)) {
            return;
        }

        self.end_quiescence(now);
        self.transfer = true;
        if self.fitness.is_unfit {
            let due = now + self.unfit_delay();
            self.election_due = self.election_due.min(due);
        } else if self.handed_over_in == Some(message.term) {
            self.election_due = self.election_due.min(now + self.parameters.campaign_retry);
        } else {
            self.campaign(now);
        }
    }

    pub(super) fn on_pre_vote_grant(&mut self, grant: Extension, now: Time, effects: &mut Effects) {
        let Role::Follower(follower) = &mut self.role else { return };
        let Some(pre_vote) = follower.pre_vote.take() else { return };
        if grant.term > self.hard_state.term && self.is_plausible(grant.term, effects) {
            self.adopt_term(grant.term, now, effects);
        }
        if let Role::Follower(follower) = &mut self.role {
            follower.pre_vote = Some(pre_vote);
        }
        self.count_pre_vote(grant.from, now, effects);
    }

    fn count_pre_vote(&mut self, voter: PeerId, now: Time, effects: &mut Effects) {
        let counts = self.may_vote(voter);
        let quorum = self.quorum();
        let Role::Follower(Follower { pre_vote: Some(pre_vote), .. }) = &mut self.role else {
            return;
        };
        if counts && !pre_vote.granted.contains(&voter) {
            pre_vote.granted.push(voter);
        }
        if pre_vote.granted.len() >= quorum && !self.is_observer() {
            self.start_campaign(now, effects);
        }
    }

    fn may_vote(&self, voter: PeerId) -> bool {
        self.members.contains(voter) || self.members.incomplete()
    }

    /// Returns whether this server is a member, or the group may be unable to elect a leader
    /// without it. A server outside the group does not count its own vote, and transfers the
    /// leadership as soon as it has committed an entry.
    fn is_needed_as_candidate(&self) -> bool {
        // A member that is being removed may be the only one with the removal entry. In that case
        // no other member can be elected, and the removal completes only if this member leads once
        // more. A Go server waits forever in this situation.
        let is_member = self.may_be_member(self.id);
        // A server that believes it is no longer a member also campaigns if it blocks elections,
        // which can happen in two ways. First, the commit index is lost in a restart, so the server
        // may not know that other members still rely on it. Second, a damaged member refuses a
        // candidate if the member has heard from any server with a more up-to-date log.
        is_member || self.blocks_elections()
    }

    /// Returns whether this server is blocking elections: it refused a candidate whose log was less
    /// up to date, several terms have since passed without a leader, and the server has not
    /// campaigned itself.
    pub fn blocks_elections(&self) -> bool {
        self.refusing_since.is_some_and(|since| self.hard_state.term.0 >= since.0 + REFUSED_TERMS)
    }

    fn start_campaign(&mut self, now: Time, effects: &mut Effects) {
        self.become_follower(now, effects);
        self.refusing_since = None;
        self.overrun = false;
        // A client waits for a new group's first leader, so the request is sent immediately, and
        // the voters sync their votes in parallel with the candidate.
        let repeat_due = if self.initializing { now } else { Time::MAX };

        self.role = Role::Candidate(Candidate {
            votes: Tally::default(),
            approvals: Vec::new(),
            is_saved: false,
            repeat_due,
        });
        self.election_due = now + self.random.between(self.parameters.election_timeout);
        let term = Term(self.hard_state.term.0.saturating_add(1));
        self.set_hard_state(HardState { term, vote: Some(self.id) }, effects);
        if !self.guards(Safeguard::VotesAreSaved) {
            self.vote_saved(now, effects);
        }
        self.request_votes(now, effects);
    }

    /// Sends the vote or vote request that waited for term and vote to become durable.
    pub(super) fn vote_saved(&mut self, now: Time, effects: &mut Effects) {
        let Some(saved) = self.saved_vote() else { return };
        if let Some(to) = self.waiting_candidate.take() {
            let response = saved.grant(self.id, self.votes_empty());
            effects.messages.push(Outgoing::VoteResponse { to, response });
        }
        if let Role::Candidate(candidate) = &mut self.role
            && !std::mem::replace(&mut candidate.is_saved, true)
        {
            candidate.repeat_due = now;
            self.request_votes(now, effects);
            self.count_own_vote(now, effects);
            self.decide(now, effects);
        }
    }

    /// Counts the candidate's own vote once it is durable. Like any damaged voter, a damaged
    /// candidate must first ask the other servers about their logs, because its own log may have
    /// lost the entry that added a member.
    pub(super) fn count_own_vote(&mut self, now: Time, effects: &mut Effects) {
        let Role::Candidate(candidate) = &self.role else { return };
        let voters: Vec<PeerId> = candidate.votes.granted().collect();
        let may_vote = self.rescue.is_some() || self.is_best_log(self.log.last(), &voters);
        if candidate.is_saved && may_vote {
            let is_empty = self.recovery.is_some() || self.votes_empty();
            self.count(self.id, if is_empty { Vote::Empty } else { Vote::Full }, now, effects);
        }
    }

    fn saved_vote(&self) -> Option<Durable<HardState>> {
        if self.guards(Safeguard::VotesAreSaved) {
            self.log.durable_hard_state(self.hard_state)
        } else {
            Some(Durable::reported(self.hard_state))
        }
    }

    pub(super) fn request_votes(&mut self, now: Time, effects: &mut Effects) {
        let last = self.log.last();
        let reply = self.vote_inbox.clone();
        if let Role::Candidate(candidate) = &mut self.role
            && candidate.repeat_due <= now
        {
            candidate.repeat_due = now + self.parameters.vote_repeat;
            let request = VoteRequest { term: self.hard_state.term, last, candidate: self.id };
            effects.messages.push(Outgoing::VoteRequest { request, reply });
        }
    }

    /// Whether this member marks its votes as empty, because its log may lack confirmed entries.
    fn votes_empty(&self) -> bool {
        let damaged = self.recovery.is_some() && self.guards(Safeguard::DamagedVotesAreEmpty);
        damaged || self.missed_the_beginning()
    }

    /// Returns whether the log is empty although the group may have entries.
    fn missed_the_beginning(&self) -> bool {
        self.log.last() == Position::START && !self.initializing
    }

    pub(super) fn on_vote_request(
        &mut self,
        request: VoteRequest,
        reply: Inbox,
        now: Time,
        effects: &mut Effects,
    ) {
        if request.candidate == self.id {
            return effects.notice(Notice::SameId);
        }
        if !self.is_plausible(request.term, effects) {
            return;
        }

        if request.term > self.hard_state.term {
            self.adopt_term(request.term, now, effects);
        }
        self.wake_as_leader(now);

        if !self.may_vote_for(&request) {
            if self.is_new_meta_group() && request.last == Position::START && self.has_extensions {
                // The candidate has heard from all servers, so they can now answer this member's
                // inquiry too.
                self.inquire(now, effects);
            }
            // This member may not vote yet. It sends no reply, because the candidate will repeat
            // its request.
            return;
        }

        let vote = self.hard_state.vote;
        let free = vote.is_none_or(|vote| vote == request.candidate);
        let good = request.last >= self.log.last() || !self.guards(Safeguard::BetterLogsWin);
        let good = good && !(self.has_only_state && request.last == Position::START);
        if request.term == self.hard_state.term && free && good {
            self.election_due = now + self.random.between(self.parameters.election_timeout);
            if vote.is_none() {
                let term = request.term;
                self.set_hard_state(HardState { term, vote: Some(request.candidate) }, effects);
            }
            self.waiting_candidate = Some(reply);
            return self.vote_saved(now, effects);
        }

        if request.term == self.hard_state.term && vote.is_none() {
            // This member's log is more up to date. Unless it campaigns, candidates with worse logs
            // keep trying.
            self.refusing_since.get_or_insert(request.term);
            self.campaign(now);
        } else if self.outranks_rival(&request) {
            // The vote is split. Campaign again soon instead of waiting for a tie-breaking vote,
            // because the member that could cast it may be the leader that has just died.
            self.campaign(now);
        }
        let response = refuse(self.hard_state.term, self.id, self.votes_empty());
        effects.messages.push(Outgoing::VoteResponse { to: reply, response });
    }

    /// Returns whether this member is a candidate in the term of `rival`, and is the one of the two
    /// candidates that retries. If both retried, slow disks could split their votes again and
    /// again.
    fn outranks_rival(&self, rival: &VoteRequest) -> bool {
        matches!(self.role, Role::Candidate(_))
            && rival.term == self.hard_state.term
            && (self.log.last(), self.id) > (rival.last, rival.candidate)
    }

    pub(super) fn on_vote_response(
        &mut self,
        response: VoteResponse,
        now: Time,
        effects: &mut Effects,
    ) {
        if !self.is_plausible(response.term, effects) {
            return;
        }
        if response.term > self.hard_state.term {
            return self.adopt_term(response.term, now, effects);
        }
        if response.term == self.hard_state.term && response.voter != self.id {
            let vote = match (response.granted, response.empty) {
                (false, _) => Vote::Refused,
                (true, false) if !self.missed_the_beginning() => Vote::Full,
                // If this candidate's own log is empty although the group may have entries, as
                // after a restart while joining, count every vote as empty. Otherwise new members,
                // which vote even for an empty log, could elect this candidate.
                (true, _) => Vote::Empty,
            };
            self.count(response.voter, vote, now, effects);
            if self.recovery.is_some() {
                self.count_own_vote(now, effects);
            }
        }
    }

    fn count(&mut self, voter: PeerId, vote: Vote, now: Time, effects: &mut Effects) {
        let is_member = self.may_vote(voter);
        let is_required = self.required_voters().any(|peer| peer == voter);
        let Role::Candidate(candidate) = &mut self.role else { return };
        if is_member {
            candidate.votes.take(voter, vote);
        }
        if is_required && !candidate.approvals.contains(&voter) {
            if vote == Vote::Refused {
                return self.campaign(now);
            }
            candidate.approvals.push(voter);
        }
        if is_member || is_required {
            self.decide(now, effects);
        }
    }

    fn decide(&mut self, now: Time, effects: &mut Effects) {
        let Role::Candidate(candidate @ Candidate { is_saved: true, .. }) = &self.role else {
            return;
        };

        let members = self.members.current().cluster_size as usize;
        // The rescue quorum counts empty votes too, provided that this member's log has entries.
        let rescued = self.rescue.is_some_and(|(quorum, _)| {
            self.log.last() != Position::START && candidate.votes.granted().count() >= quorum
        });
        let majority = self.rescue.map_or_else(|| self.members.majority(), |(quorum, _)| quorum);
        let mut dropped = self.dropped.clone();
        dropped.retain(|peer| self.members.contains(*peer));
        let is_approved = self.required_voters().all(|peer| candidate.approvals.contains(&peer));

        match candidate.votes.outcome(majority, members, &dropped) {
            Outcome::Won if !is_approved => {}
            Outcome::Won => {
                if candidate.votes.outcome(majority, members, &[]) != Outcome::Won {
                    effects.notice(Notice::ElectedWithout(dropped));
                }
                self.win(now, effects);
            }
            _ if rescued => self.win(now, effects),
            Outcome::Lost => self.campaign(now),
            Outcome::Open => {}
        }
    }

    fn win(&mut self, now: Time, effects: &mut Effects) {
        let role = std::mem::replace(&mut self.role, Role::Follower(Follower::default()));
        if let Role::Candidate(candidate) = role {
            let voters: Vec<PeerId> = candidate.votes.granted().collect();
            self.campaigns_unapplied = false;
            effects.events.push(Event::Leader(Some(self.id)));
            let members = self.members.current().cluster_size as usize;
            let may_lack_entries =
                candidate.votes.may_lack_entries(self.members.majority(), members)
                    && self.log.last() != Position::START;
            self.become_leader(&voters, may_lack_entries, now, effects);
        }
    }
}
