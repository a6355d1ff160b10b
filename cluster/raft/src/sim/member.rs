//! The simulator's interface to a member: our engine or the model of the Go server.

use bytes::Bytes;

use crate::types::{Entry, HardState, Index, PeerId, PeerState, Position, Term};
use crate::{Effects, Input, Raft, RaftError, ReadTicket, State};
use jetstream_util::time::Time;

pub(super) trait Member {
    fn step(&mut self, input: Input, now: Time, effects: &mut Effects);
    fn deadline(&self) -> Time;
    fn state(&self) -> State;
    fn hard_state(&self) -> HardState;
    fn leader(&self) -> Option<PeerId>;
    fn last(&self) -> Position;
    fn log_start(&self) -> Position;
    fn progress(&self) -> (Index, Index);
    fn members(&self) -> PeerState;
    fn committed_members(&self) -> PeerState;
    fn membership_change_in_progress(&self) -> bool;
    fn damaged(&self) -> bool;
    fn current(&self, now: Time) -> bool;
    fn propose(
        &mut self,
        term: Term,
        operations: Vec<Entry>,
        now: Time,
        effects: &mut Effects,
    ) -> Result<(), RaftError>;
    fn snapshot(
        &mut self,
        index: Index,
        data: Bytes,
        effects: &mut Effects,
    ) -> Result<(), RaftError>;
    fn step_down(&mut self, preferred: PeerId, now: Time, effects: &mut Effects);
    fn change(&mut self, peer: PeerId, add: bool, now: Time, effects: &mut Effects);
    fn assign(&mut self, peers: Vec<PeerId>, now: Time, effects: &mut Effects);

    fn read(&mut self, _now: Time, _effects: &mut Effects) -> Option<ReadTicket> {
        None
    }

    fn can_read(&self, _ticket: ReadTicket) -> bool {
        false
    }
}

impl Member for Raft {
    fn read(&mut self, now: Time, effects: &mut Effects) -> Option<ReadTicket> {
        self.read(now, effects)
    }

    fn can_read(&self, ticket: ReadTicket) -> bool {
        self.can_read(ticket)
    }

    fn step(&mut self, input: Input, now: Time, effects: &mut Effects) {
        self.step(input, now, effects);
    }

    fn deadline(&self) -> Time {
        self.deadline()
    }

    fn state(&self) -> State {
        self.state()
    }

    fn hard_state(&self) -> HardState {
        self.hard_state()
    }

    fn leader(&self) -> Option<PeerId> {
        self.leader()
    }

    fn last(&self) -> Position {
        self.last()
    }

    fn log_start(&self) -> Position {
        self.log_start()
    }

    fn progress(&self) -> (Index, Index) {
        self.progress()
    }

    fn members(&self) -> PeerState {
        self.members().clone()
    }

    fn committed_members(&self) -> PeerState {
        self.committed_members()
    }

    fn membership_change_in_progress(&self) -> bool {
        self.membership_change_in_progress()
    }

    fn damaged(&self) -> bool {
        self.damaged()
    }

    fn current(&self, now: Time) -> bool {
        self.current(now)
    }

    fn propose(
        &mut self,
        term: Term,
        operations: Vec<Entry>,
        now: Time,
        effects: &mut Effects,
    ) -> Result<(), RaftError> {
        self.propose(term, operations, now, effects)
    }

    fn snapshot(
        &mut self,
        index: Index,
        data: Bytes,
        effects: &mut Effects,
    ) -> Result<(), RaftError> {
        self.snapshot(index, data, effects)
    }

    fn step_down(&mut self, preferred: PeerId, now: Time, effects: &mut Effects) {
        let _refused = self.step_down(Some(preferred), now, effects);
    }

    fn change(&mut self, peer: PeerId, add: bool, now: Time, effects: &mut Effects) {
        // Refused while another change is under way. The next round tries again.
        let _refused = if add {
            self.add_peer(peer, now, effects)
        } else {
            self.remove_peer(peer, now, effects)
        };
    }

    fn assign(&mut self, peers: Vec<PeerId>, now: Time, effects: &mut Effects) {
        self.assign(peers, now, effects);
    }
}
