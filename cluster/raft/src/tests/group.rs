//! A test group that injects no random faults. Messages arrive at once, syncs end at once, and time
//! jumps to the next deadline. Tests cut connections and stop members.

use std::collections::{BTreeSet, VecDeque};
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;

use crate::sim::disk::Disk;
use crate::types::{
    Entry, EntryKind, Inbox, Index, LogEvent, LogReadOutcome, PeerId, PeerState, ReadContent,
    RecoveredState, Snapshot,
};
use crate::{Config, Effects, Event, Incoming, Input, Notice, Outgoing, Raft, State};
use jetstream_util::random::Random;
use jetstream_util::time::Time;

pub(super) struct Group {
    pub(super) now: Time,
    pub(super) members: Vec<Member>,
    /// The members that are cut off from all other members.
    pub(super) cut: BTreeSet<usize>,
    /// All messages that were sent, with their senders.
    pub(super) sent: Vec<(usize, Outgoing)>,
    messages: VecDeque<(usize, Incoming)>,
    managed: bool,
}

pub(super) struct Member {
    pub(super) raft: Option<Raft>,
    pub(super) disk: Disk,
    inboxes: Vec<Inbox>,
    /// Data of the operations that are applied.
    pub(super) applied: Vec<Bytes>,
    committed: Index,
    /// The last snapshot from a leader that the layer above has restored.
    restored: Index,
    /// Whether the layer above applies what is committed.
    pub(super) applies: bool,
    pub(super) leading: bool,
    pub(super) notices: Vec<Notice>,
}

pub(super) fn id(at: usize) -> PeerId {
    PeerId([b'A' + at as u8; 8])
}

pub(super) fn peers(count: usize) -> PeerState {
    PeerState::expecting(count as u32, &(0..count).map(id).collect::<Vec<_>>())
}

impl Group {
    /// Creates a new group, and waits for its first leader.
    pub(super) fn new(count: usize) -> Group {
        let mut group = Group::of(true);
        for at in 0..count {
            group.add(at, &RecoveredState::nothing(peers(count), false), |config| {
                config.initializing = true;
            });
        }
        group.wait_for_leader();
        group
    }

    pub(super) fn of(managed: bool) -> Group {
        Group {
            now: Time::ZERO,
            members: Vec::new(),
            cut: BTreeSet::new(),
            sent: Vec::new(),
            messages: VecDeque::new(),
            managed,
        }
    }

    /// Starts a member that was not there before.
    pub(super) fn add(
        &mut self,
        at: usize,
        recovered: &RecoveredState,
        configure: impl FnOnce(&mut Config),
    ) {
        assert_eq!(at, self.members.len());
        self.members.push(Member {
            raft: None,
            disk: Disk::default(),
            inboxes: Vec::new(),
            applied: Vec::new(),
            committed: Index(0),
            restored: Index(0),
            applies: true,
            leading: false,
            notices: Vec::new(),
        });
        self.start_from(at, recovered, None, configure);
    }

    pub(super) fn start_from(
        &mut self,
        at: usize,
        recovered: &RecoveredState,
        snapshot: Option<Arc<Snapshot>>,
        configure: impl FnOnce(&mut Config),
    ) {
        let mut config = Config::new(id(at), 7, self.now.as_micros() as u64 + at as u64);
        config.managed = self.managed;
        configure(&mut config);
        let mut effects = Effects::default();
        let member = &mut self.members[at];
        member.inboxes.clear();
        member.applied = snapshot.map_or_else(Vec::new, |snapshot| items(&snapshot.data));
        member.committed = recovered.snapshot.index;
        member.leading = false;
        member.raft = Some(Raft::new(config, recovered, self.now, &mut effects));
        self.carry_out(at, effects);
    }

    pub(super) fn stop(&mut self, at: usize) {
        self.members[at].raft = None;
        self.members[at].leading = false;
        self.members[at].disk.stop(false, &mut Random::new(0));
    }

    pub(super) fn restart(&mut self, at: usize) {
        self.stop(at);
        let (recovered, snapshot) =
            self.members[at].disk.open(PeerState::default(), true, self.now);
        self.start_from(at, &recovered, snapshot, |_| {});
    }

    /// Starts a stopped member from `recovered` instead of the state on its disk.
    pub(super) fn start_again(&mut self, at: usize, recovered: &RecoveredState) {
        self.start_from(at, recovered, None, |_| {});
    }

    pub(super) fn raft(&self, at: usize) -> &Raft {
        self.members[at].raft.as_ref().expect("it runs")
    }

    /// Calls the engine, and carries out its effects.
    pub(super) fn with<T>(
        &mut self,
        at: usize,
        call: impl FnOnce(&mut Raft, Time, &mut Effects) -> T,
    ) -> T {
        let mut effects = Effects::default();
        let raft = self.members[at].raft.as_mut().expect("it runs");
        let result = call(raft, self.now, &mut effects);
        self.carry_out(at, effects);
        result
    }

    pub(super) fn step(&mut self, at: usize, input: Input) {
        self.with(at, |raft, now, effects| raft.step(input, now, effects));
    }

    /// Proposes an operation to a leader.
    pub(super) fn propose(&mut self, at: usize, data: &'static str) {
        let operation =
            Entry { kind: EntryKind::Normal, data: Bytes::from_static(data.as_bytes()) };
        self.with(at, |raft, now, effects| {
            raft.propose(raft.hard_state().term, [operation], now, effects).expect("it leads");
        });
    }

    /// Replaces all applied entries with a snapshot.
    pub(super) fn compact(&mut self, at: usize) {
        let data = self.members[at].applied.join(&b',');
        self.with(at, |raft, _, effects| {
            raft.snapshot(raft.progress().1, data.into(), effects).expect("something is applied");
        });
    }

    /// Lets time pass.
    pub(super) fn run(&mut self, duration: Duration) {
        let end = self.now + duration;
        self.run_while(|group| group.now < end, end);
        self.now = end;
    }

    /// Advances the time until `holds` returns `true`, by at most a minute.
    pub(super) fn wait_for(&mut self, what: &str, holds: impl Fn(&Group) -> bool) {
        let end = self.now + Duration::from_secs(60);
        self.run_while(|group| !holds(group), end);
        assert!(holds(self), "{what}");
    }

    fn run_while(&mut self, goes_on: impl Fn(&Group) -> bool, end: Time) {
        loop {
            while let Some((to, message)) = self.messages.pop_front() {
                if self.members[to].raft.is_some() {
                    self.step(to, Input::Message(message));
                }
            }
            if !goes_on(self) {
                return;
            }
            let deadline =
                |(at, member): (usize, &Member)| Some((member.raft.as_ref()?.deadline(), at));
            let next = self.members.iter().enumerate().filter_map(deadline).min();
            let Some((deadline, at)) = next.filter(|(deadline, _)| *deadline < end) else { return };
            self.now = self.now.max(deadline);
            self.step(at, Input::Time);
        }
    }

    pub(super) fn wait_for_leader(&mut self) -> usize {
        self.wait_for("a leader", |group| group.leader().is_some());
        self.leader().expect("waited for")
    }

    /// The leader that is not cut off.
    pub(super) fn leader(&self) -> Option<usize> {
        (0..self.members.len()).find(|at| self.members[*at].leading && !self.cut.contains(at))
    }

    pub(super) fn followers(&self) -> Vec<usize> {
        let leader = self.leader();
        (0..self.members.len()).filter(|at| Some(*at) != leader).collect()
    }

    pub(super) fn applied(&self, at: usize) -> String {
        String::from_utf8(self.members[at].applied.join(&b',')).expect("tests propose text")
    }

    fn carry_out(&mut self, at: usize, effects: Effects) {
        let Effects { writes, reads, messages, events } = effects;
        for write in writes {
            self.members[at].disk.write(write);
        }
        for message in messages {
            self.send(at, message);
        }
        for event in events {
            let member = &mut self.members[at];
            match event {
                Event::Committed(index) => member.committed = index,
                Event::Restore(snapshot) => {
                    member.applied = items(&snapshot.data);
                    member.committed = snapshot.last.index;
                    member.restored = snapshot.last.index;
                }
                Event::Leading(_) => member.leading = true,
                Event::NotLeading(_) => member.leading = false,
                Event::Subscribe(inbox) => member.inboxes.push(inbox),
                Event::Unsubscribe(inbox) => member.inboxes.retain(|other| *other != inbox),
                Event::Notice(notice) => member.notices.push(notice),
                _ => {}
            }
        }
        for read in reads {
            let found = self.members[at].disk.read(read);
            assert!(!matches!(found, ReadContent::Nothing), "{read:?}");
            self.step(at, Input::Log(LogEvent::Read(LogReadOutcome { read, found })));
        }
        if let Some(write) = self.members[at].disk.unsynced() {
            self.members[at].disk.synced(write, &mut Random::new(0));
            self.step(at, Input::Log(LogEvent::Synced(write)));
        }
        self.apply(at);
    }

    pub(super) fn apply(&mut self, at: usize) {
        let member = &mut self.members[at];
        let Some(raft) = &member.raft else { return };
        let from = raft.progress().1.max(member.restored).0 + 1;
        let to = member.committed.0;
        if !member.applies || raft.progress().1.0 == to {
            return;
        }
        for index in from..=to {
            let record = member.disk.entry(Index(index)).expect("committed entries are in the log");
            let operations = record.entry.entries.iter();
            let normal = operations.filter(|entry| entry.kind == EntryKind::Normal);
            member.applied.extend(normal.map(|entry| entry.data.clone()));
        }
        self.step(at, Input::Applied(Index(to)));
    }

    fn send(&mut self, from: usize, message: Outgoing) {
        self.sent.push((from, message.clone()));
        let (to, message) = match message {
            Outgoing::VoteRequest { request, reply } => {
                (None, Incoming::VoteRequest { request, reply })
            }
            Outgoing::VoteResponse { to, response } => (Some(to), Incoming::VoteResponse(response)),
            Outgoing::AppendEntry { to, record, reply } => {
                let message = Incoming::AppendEntry { record, reply: Some(reply), by: to.clone() };
                (to, message)
            }
            Outgoing::AppendEntryResponse { to, response, reply } => {
                (Some(to), Incoming::AppendEntryResponse { response, reply })
            }
            Outgoing::Taken(_) => return,
            Outgoing::Extension { to, message, reply } => {
                (to, Incoming::Extension { message, reply, shard: None })
            }
        };
        for (at, member) in self.members.iter().enumerate() {
            let listens = to.as_ref().is_none_or(|inbox| member.inboxes.contains(inbox));
            if at != from && listens && !self.cut.contains(&from) && !self.cut.contains(&at) {
                self.messages.push_back((at, message.clone()));
            }
        }
    }

    pub(super) fn states(&self) -> Vec<State> {
        self.members.iter().flat_map(|member| &member.raft).map(Raft::state).collect()
    }
}

fn items(data: &Bytes) -> Vec<Bytes> {
    let parts = data.split(|byte| *byte == b',').filter(|item| !item.is_empty());
    parts.map(Bytes::copy_from_slice).collect()
}
