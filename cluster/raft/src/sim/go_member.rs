//! A member that behaves as the Go server does. It confirms entries before it syncs them, and
//! counts confirmations index by index. While it catches up, it ignores new entries and never
//! confirms the entries of the catch-up. As a leader, it sends one window and waits to be asked
//! again. When it receives an entry that it already has, it truncates the entries that follow.
//!
//! In this model the membership is fixed, and the member is only ever killed. A power loss would
//! lose entries that it had confirmed, and reordered messages would make it truncate its log. Both
//! are properties of the Go server itself.

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::sync::Arc;

use bytes::Bytes;

use super::member::Member;
use crate::types::{
    AppendEntry, AppendEntryResponse, Entry, EntryKind, HardState, Inbox, Index, LogWrite, PeerId,
    PeerState, Position, Record, RecoveredState, Snapshot, Term, VoteRequest, VoteResponse,
};
use crate::{Config, Effects, Event, Incoming, Input, Outgoing, Parameters, RaftError, State};
use jetstream_util::random::Random;
use jetstream_util::time::Time;

pub(super) struct GoMember {
    id: PeerId,
    parameters: Parameters,
    random: Random,
    hard_state: HardState,
    peers: PeerState,
    snapshot: Option<Arc<Snapshot>>,
    entries: VecDeque<Arc<Record>>,
    last: Position,
    commit: u64,
    applied: u64,
    role: Role,
    leader: Option<PeerId>,
    catch_up: Option<CatchUp>,
    election_due: Time,
    transfer: bool,
    new: bool,
    vote_inbox: Inbox,
    append_inbox: Inbox,
}

enum Role {
    Follower,
    Candidate { full: BTreeSet<PeerId>, empty: BTreeSet<PeerId> },
    Leader(Leader),
}

struct Leader {
    first: u64,
    announced: bool,
    acks: BTreeMap<u64, BTreeSet<PeerId>>,
    sending: BTreeMap<PeerId, CatchUpTransfer>,
    active: Time,
    heartbeat_due: Time,
}

/// A catch-up in progress for one member.
struct CatchUpTransfer {
    inbox: Inbox,
    next: u64,
    last: u64,
    outstanding: BTreeMap<u64, usize>,
    due: Time,
}

struct CatchUp {
    inbox: Inbox,
    target: Position,
    at: u64,
    active: Time,
}

impl GoMember {
    pub(super) fn new(
        config: Config,
        recovered: &RecoveredState,
        snapshot: Option<Arc<Snapshot>>,
        entries: VecDeque<Arc<Record>>,
        now: Time,
        effects: &mut Effects,
    ) -> GoMember {
        let mut random = Random::new(config.seed);
        let mut inbox = |prefix: &str| Inbox(format!("{prefix}{:x}", random.next()).into());
        let (vote_inbox, append_inbox) = (inbox("$NRG.R."), inbox("$NRG.R."));
        effects.events.push(Event::Subscribe(vote_inbox.clone()));
        effects.events.push(Event::Subscribe(append_inbox.clone()));
        effects.writes.push(LogWrite::Peers(recovered.peers.clone()));
        let timeout = random.between(config.parameters.election_timeout);
        GoMember {
            id: config.id,
            parameters: config.parameters,
            random,
            hard_state: recovered.hard_state,
            peers: recovered.peers.clone(),
            snapshot,
            entries,
            last: recovered.log.last(),
            commit: recovered.snapshot.index.0,
            applied: recovered.snapshot.index.0,
            role: Role::Follower,
            leader: None,
            catch_up: None,
            election_due: now + timeout,
            transfer: false,
            new: config.initializing && !config.joining,
            vote_inbox,
            append_inbox,
        }
    }

    fn start(&self) -> Position {
        self.snapshot.as_ref().map_or(Position::START, |snapshot| snapshot.last)
    }

    fn entry(&self, index: u64) -> Option<&Arc<Record>> {
        let at = index.checked_sub(self.start().index.0 + 1)?;
        self.entries.get(at as usize)
    }

    fn quorum(&self) -> usize {
        self.peers.cluster_size as usize / 2 + 1
    }

    fn reset_election(&mut self, now: Time) {
        self.election_due = now + self.random.between(self.parameters.election_timeout);
    }

    fn save(&mut self, hard_state: HardState, effects: &mut Effects) {
        if self.hard_state != hard_state {
            self.hard_state = hard_state;
            effects.writes.push(LogWrite::HardState(hard_state));
        }
    }

    fn follow(&mut self, leader: Option<PeerId>, now: Time, effects: &mut Effects) {
        if let Role::Leader(Leader { announced: true, .. }) = &self.role {
            effects.events.push(Event::NotLeading(self.hard_state.term));
        }
        self.role = Role::Follower;
        self.leader = leader;
        self.transfer = false;
        self.reset_election(now);
    }

    fn cancel_catch_up(&mut self, effects: &mut Effects) {
        if let Some(catch_up) = self.catch_up.take() {
            effects.events.push(Event::Unsubscribe(catch_up.inbox));
        }
    }

    fn truncate(&mut self, end: Position, effects: &mut Effects) {
        self.entries.truncate((end.index.0 - self.start().index.0) as usize);
        self.last = end;
        effects.writes.push(LogWrite::Truncate(end.index));
        assert!(self.commit <= end.index.0, "the Go server loses what is committed");
    }

    fn store(&mut self, record: Arc<Record>, effects: &mut Effects) {
        self.last = record.entry.position();
        self.new = false;
        self.entries.push_back(record.clone());
        effects.writes.push(LogWrite::Append(record));
    }

    fn commit_to(&mut self, index: u64, effects: &mut Effects) {
        if index > self.commit {
            assert!(index <= self.last.index.0, "the Go server resets a log that lacks an entry");
            self.commit = index;
            effects.events.push(Event::Committed(Index(index)));
        }
    }

    fn respond(
        &self,
        to: Option<Inbox>,
        position: Position,
        success: bool,
        reply: Option<Inbox>,
        effects: &mut Effects,
    ) {
        if let Some(to) = to {
            let response = AppendEntryResponse { position, peer: self.id, success };
            effects.messages.push(Outgoing::AppendEntryResponse { to, response, reply });
        }
    }

    fn request_catch_up(
        &mut self,
        entry: &AppendEntry,
        to: Option<Inbox>,
        now: Time,
        effects: &mut Effects,
    ) {
        self.cancel_catch_up(effects);
        let inbox = Inbox(format!("$NRG.CR.{:x}", self.random.next()).into());
        effects.events.push(Event::Subscribe(inbox.clone()));
        let target = entry.previous;
        let at = self.last.index.0;
        self.catch_up = Some(CatchUp { inbox: inbox.clone(), target, at, active: now });
        self.respond(to, self.last, false, Some(inbox), effects);
    }

    fn on_append_entry(
        &mut self,
        record: Arc<Record>,
        reply: Option<Inbox>,
        by: Option<Inbox>,
        now: Time,
        effects: &mut Effects,
    ) {
        if !self.transfer {
            self.reset_election(now);
        }

        let entry = &record.entry;
        let term = entry.leader_term();
        let new = by.is_none();
        if !matches!(self.role, Role::Follower) {
            if term >= self.hard_state.term {
                if term > self.hard_state.term {
                    self.save(HardState { term, vote: None }, effects);
                }
                self.follow(entry.leader, now, effects);
            } else if matches!(self.role, Role::Leader(_)) {
                let position = Position { term: self.hard_state.term, index: self.last.index };
                return self.respond(reply, position, false, None, effects);
            }
        }

        let current = self.catch_up.as_ref().map(|catch_up| &catch_up.inbox) == by.as_ref();
        let old = entry.sender_term == Term(0) || entry.previous.index < self.last.index;
        if !new && old && !current {
            return;
        }
        if term > self.hard_state.term {
            self.save(HardState { term, vote: None }, effects);
        } else if term < self.hard_state.term && (new || entry.sender_term != Term(0)) {
            if new {
                let position = Position { term: self.hard_state.term, index: self.last.index };
                self.respond(reply, position, false, None, effects);
            }
            return;
        }

        let mut catching_up = false;
        if let Some(catch_up) = &mut self.catch_up {
            let target = catch_up.target;
            if self.last.term >= target.term && self.last.index >= target.index {
                self.cancel_catch_up(effects);
            } else {
                catching_up = true;
                if new {
                    let stalled = catch_up.at == self.last.index.0
                        && now > catch_up.active + self.parameters.catch_up_stall;
                    if catch_up.at != self.last.index.0 {
                        catch_up.at = self.last.index.0;
                        catch_up.active = now;
                    }
                    if stalled {
                        self.request_catch_up(entry, reply, now, effects);
                    }
                    return;
                }
            }
        }

        if new && self.leader != entry.leader {
            self.leader = entry.leader;
            effects.events.push(Event::Leader(entry.leader));
        }

        let previous = entry.previous;
        if previous != self.last {
            if previous.index <= self.last.index {
                if previous.index.0 < self.commit {
                    return;
                }
                let known = self.entry(previous.index.0).map(|known| known.entry.position());
                match known.or((self.start() == previous).then_some(previous)) {
                    Some(known) if known.term == previous.term => self.truncate(previous, effects),
                    Some(known) => {
                        let before = self.entry(known.index.0).map(|known| known.entry.previous);
                        self.truncate(before.expect("found above"), effects);
                        return self.cancel_catch_up(effects);
                    }
                    None => panic!("the Go server resets its log: {record:?} on {:?}", self.last),
                }
            } else if catching_up {
                return self.take_snapshot(entry, effects);
            } else {
                return self.request_catch_up(entry, reply, now, effects);
            }
        }

        if !entry.entries.is_empty() {
            self.store(record.clone(), effects);
        }
        let chosen = |entry: &Entry| {
            entry.kind == EntryKind::LeaderTransfer && entry.data.as_ref() == self.id.0.as_slice()
        };
        if new && record.entry.entries.iter().any(chosen) {
            self.transfer = true;
            self.election_due = now + self.parameters.transfer_timeout;
        }

        self.commit_to(record.entry.commit.0, effects);
        if new {
            self.respond(reply, self.last, true, None, effects);
        }
    }

    fn take_snapshot(&mut self, entry: &AppendEntry, effects: &mut Effects) {
        let [data, peers] = entry.entries.as_slice() else {
            return self.cancel_catch_up(effects);
        };
        if (data.kind, peers.kind) != (EntryKind::Snapshot, EntryKind::PeerState) {
            return self.cancel_catch_up(effects);
        }
        let peers = PeerState::decode(&peers.data).expect("members as they were sent");
        let snapshot = Snapshot { last: entry.previous, peers, data: data.data.clone() };
        let snapshot = Arc::new(snapshot);
        self.entries.clear();
        self.last = entry.previous;
        self.commit = entry.previous.index.0;
        self.snapshot = Some(snapshot.clone());
        self.new = false;
        effects.writes.push(LogWrite::Install(snapshot.clone()));
        effects.events.push(Event::Restore(snapshot));
    }

    fn on_vote_request(
        &mut self,
        request: VoteRequest,
        to: Inbox,
        now: Time,
        effects: &mut Effects,
    ) {
        let empty = self.last == Position::START && !self.new;
        if request.term > self.hard_state.term {
            if !matches!(self.role, Role::Follower) {
                self.follow(None, now, effects);
            }
            self.cancel_catch_up(effects);
            self.save(HardState { term: request.term, vote: None }, effects);
        }

        let vote = self.hard_state.vote;
        let free = vote.is_none_or(|vote| vote == request.candidate);
        let granted = request.term == self.hard_state.term && free && request.last >= self.last;
        if granted {
            let vote = Some(request.candidate);
            self.save(HardState { vote, ..self.hard_state }, effects);
            self.reset_election(now);
        } else if request.term == self.hard_state.term && vote.is_none() {
            self.election_due = now + self.random.between(self.parameters.campaign_timeout);
        }

        let term = self.hard_state.term;
        let response = VoteResponse { term, voter: self.id, granted, empty };
        effects.messages.push(Outgoing::VoteResponse { to, response });
    }

    fn campaign(&mut self, now: Time, effects: &mut Effects) {
        if self.applied < self.commit || self.catch_up.is_some() {
            self.cancel_catch_up(effects);
            self.election_due = now + self.parameters.campaign_retry;
            return;
        }
        self.follow(None, now, effects);
        let term = Term(self.hard_state.term.0 + 1);
        self.save(HardState { term, vote: Some(self.id) }, effects);
        self.role = Role::Candidate { full: [self.id].into(), empty: BTreeSet::new() };
        let request = VoteRequest { term, last: self.last, candidate: self.id };
        let reply = self.vote_inbox.clone();
        effects.messages.push(Outgoing::VoteRequest { request, reply });
    }

    fn on_vote(&mut self, response: VoteResponse, now: Time, effects: &mut Effects) {
        if response.term > self.hard_state.term {
            self.save(HardState { term: response.term, vote: None }, effects);
            return self.follow(None, now, effects);
        }
        let quorum = self.quorum();
        let size = self.peers.cluster_size as usize;
        let Role::Candidate { full, empty } = &mut self.role else { return };
        if response.granted && response.term == self.hard_state.term {
            let votes = if response.empty { &mut *empty } else { &mut *full };
            votes.insert(response.voter);
            if full.len() >= quorum || full.len() + empty.len() == size {
                self.leader = Some(self.id);
                self.role = Role::Leader(Leader {
                    first: self.last.index.0 + 1,
                    announced: false,
                    acks: BTreeMap::new(),
                    sending: BTreeMap::new(),
                    active: now,
                    heartbeat_due: now + self.parameters.heartbeat,
                });
                let data = self.peers.encode().into();
                self.send(vec![Entry { kind: EntryKind::PeerState, data }], now, effects);
            }
        }
    }

    fn send(&mut self, entries: Vec<Entry>, now: Time, effects: &mut Effects) {
        let record = Arc::new(Record::new(AppendEntry {
            leader: Some(self.id),
            term: self.hard_state.term,
            commit: Index(self.commit),
            previous: self.last,
            entries,
            sender_term: Term(0),
        }));
        if !record.entry.entries.is_empty() {
            self.store(record.clone(), effects);
            if let Role::Leader(leader) = &mut self.role {
                leader.active = now;
            }
        }
        let reply = self.append_inbox.clone();
        effects.messages.push(Outgoing::AppendEntry { to: None, record, reply });
    }

    fn on_response(
        &mut self,
        response: AppendEntryResponse,
        reply: Option<Inbox>,
        now: Time,
        effects: &mut Effects,
    ) {
        let AppendEntryResponse { position, peer, success } = response;
        let quorum = self.quorum();
        let Role::Leader(leader) = &mut self.role else { return };

        if success {
            if let Some(sending) = leader.sending.get_mut(&peer) {
                sending.outstanding.remove(&position.index.0);
                sending.due = now + self.parameters.catch_up_stall;
            }
            if position.index.0 > self.commit && position.term == self.hard_state.term {
                let acks = leader.acks.entry(position.index.0).or_default();
                acks.insert(peer);
                if acks.len() + 1 >= quorum {
                    leader.acks = leader.acks.split_off(&(position.index.0 + 1));
                    self.commit_to(position.index.0, effects);
                    self.send(Vec::new(), now, effects);
                }
            }
            self.send_window(peer, now, effects);
        } else if let Some(inbox) = reply {
            self.catch_follower_up(peer, position, inbox, now, effects);
        } else if position.term > self.hard_state.term {
            self.save(HardState { term: position.term, vote: None }, effects);
            self.follow(None, now, effects);
        }
    }

    fn catch_follower_up(
        &mut self,
        peer: PeerId,
        from: Position,
        inbox: Inbox,
        now: Time,
        effects: &mut Effects,
    ) {
        let mut next = from.index.0 + 1;
        if next <= self.start().index.0
            && let Some(snapshot) = self.snapshot.clone()
        {
            let entries = vec![
                Entry { kind: EntryKind::Snapshot, data: snapshot.data.clone() },
                Entry { kind: EntryKind::PeerState, data: snapshot.peers.encode().into() },
            ];
            let entry = AppendEntry {
                leader: Some(self.id),
                term: self.hard_state.term,
                commit: Index(self.commit),
                previous: snapshot.last,
                entries,
                sender_term: Term(0),
            };
            let record = Arc::new(Record::new(entry));
            let reply = self.append_inbox.clone();
            effects.messages.push(Outgoing::AppendEntry { to: Some(inbox.clone()), record, reply });
            next = snapshot.last.index.0 + 1;
            if next > self.last.index.0 {
                return;
            }
        }

        if next > self.last.index.0 {
            panic!("the Go server steps down: {peer} asks for {next} after {:?}", self.last);
        }
        let last = self.last.index.0;
        let due = now + self.parameters.catch_up_stall;
        if let Role::Leader(leader) = &mut self.role {
            let outstanding = BTreeMap::new();
            leader.sending.insert(peer, CatchUpTransfer { inbox, next, last, outstanding, due });
        }
        self.send_window(peer, now, effects);
    }

    fn send_window(&mut self, peer: PeerId, now: Time, effects: &mut Effects) {
        let window = self.parameters.catch_up_window;
        let term = self.hard_state.term;
        let Role::Leader(leader) = &mut self.role else { return };
        let Some(mut sending) = leader.sending.remove(&peer) else { return };
        while sending.outstanding.values().sum::<usize>() <= window && sending.next <= sending.last
        {
            let Some(record) = self.entry(sending.next) else { return };
            let entry = AppendEntry { sender_term: term, ..record.entry.clone() };
            let bytes = 52 + entry.entries.iter().map(|entry| entry.data.len() + 5).sum::<usize>();
            sending.outstanding.insert(sending.next, bytes);
            sending.next += 1;
            let record = Arc::new(Record::new(entry));
            let reply = self.append_inbox.clone();
            let to = Some(sending.inbox.clone());
            effects.messages.push(Outgoing::AppendEntry { to, record, reply });
        }
        if sending.next <= sending.last
            && sending.due > now
            && let Role::Leader(leader) = &mut self.role
        {
            leader.sending.insert(peer, sending);
        }
    }
}

impl Member for GoMember {
    fn step(&mut self, input: Input, now: Time, effects: &mut Effects) {
        match input {
            Input::Time => match &mut self.role {
                Role::Leader(leader) => {
                    let idle = now >= leader.active + self.parameters.heartbeat;
                    leader.heartbeat_due = now + self.parameters.heartbeat;
                    leader.sending.retain(|_, sending| sending.due > now);
                    if idle {
                        self.send(Vec::new(), now, effects);
                    }
                }
                _ if self.election_due <= now => self.campaign(now, effects),
                _ => {}
            },
            Input::Message(Incoming::VoteRequest { request, reply }) => {
                self.on_vote_request(request, reply, now, effects);
            }
            Input::Message(Incoming::VoteResponse(response)) => {
                self.on_vote(response, now, effects);
            }
            Input::Message(Incoming::AppendEntry { record, reply, by }) => {
                self.on_append_entry(record, reply, by, now, effects);
            }
            Input::Message(Incoming::AppendEntryResponse { response, reply }) => {
                self.on_response(response, reply, now, effects);
            }
            Input::Applied(index) => {
                self.applied = self.applied.max(index.0);
                if let Role::Leader(leader) = &mut self.role
                    && !leader.announced
                    && leader.first <= self.applied
                {
                    leader.announced = true;
                    effects.events.push(Event::Leading(self.hard_state.term));
                }
            }
            _ => {}
        }
    }

    fn deadline(&self) -> Time {
        match &self.role {
            Role::Leader(leader) => leader.heartbeat_due,
            _ => self.election_due,
        }
    }

    fn state(&self) -> State {
        match self.role {
            Role::Follower => State::Follower,
            Role::Candidate { .. } => State::Candidate,
            Role::Leader(_) => State::Leader,
        }
    }

    fn hard_state(&self) -> HardState {
        self.hard_state
    }

    fn leader(&self) -> Option<PeerId> {
        self.leader
    }

    fn last(&self) -> Position {
        self.last
    }

    fn log_start(&self) -> Position {
        self.start()
    }

    fn progress(&self) -> (Index, Index) {
        (Index(self.commit), Index(self.applied))
    }

    fn members(&self) -> PeerState {
        self.peers.clone()
    }

    fn committed_members(&self) -> PeerState {
        self.peers.clone()
    }

    fn membership_change_in_progress(&self) -> bool {
        false
    }

    fn damaged(&self) -> bool {
        false
    }

    fn current(&self, _: Time) -> bool {
        self.leader.is_some() && self.applied == self.commit && self.catch_up.is_none()
    }

    fn propose(
        &mut self,
        _: Term,
        operations: Vec<Entry>,
        now: Time,
        effects: &mut Effects,
    ) -> Result<(), RaftError> {
        if !matches!(self.role, Role::Leader(Leader { announced: true, .. })) {
            return Err(RaftError::NotLeader);
        }
        self.send(operations, now, effects);
        Ok(())
    }

    fn snapshot(
        &mut self,
        index: Index,
        data: Bytes,
        effects: &mut Effects,
    ) -> Result<(), RaftError> {
        let start = self.start().index.0;
        let covered = self.entry(index.0).ok_or(RaftError::NoSnapshot)?.entry.position();
        self.entries.drain(..(index.0 - start) as usize);
        let snapshot = Arc::new(Snapshot { last: covered, peers: self.peers.clone(), data });
        self.snapshot = Some(snapshot.clone());
        effects.writes.push(LogWrite::Compact(snapshot));
        Ok(())
    }

    fn step_down(&mut self, preferred: PeerId, now: Time, effects: &mut Effects) {
        if matches!(self.role, Role::Leader(_)) && self.peers.peers.contains(&preferred) {
            let data = Bytes::copy_from_slice(&preferred.0);
            self.send(vec![Entry { kind: EntryKind::LeaderTransfer, data }], now, effects);
        }
        self.follow(None, now, effects);
    }

    fn change(&mut self, _: PeerId, _: bool, _: Time, _: &mut Effects) {}

    fn assign(&mut self, _: Vec<PeerId>, _: Time, _: &mut Effects) {}
}
