//! Requests of sessions to JetStream: which are unanswered, until when, and which wait.

use super::{Effect, Failure, IdHash, Outcome, Request, Settings};
use ahash::RandomState;
use std::collections::{HashMap, VecDeque};

/// Requests that wait for an answer at a time. JetStream drops what exceeds its own queue.
pub const MAX_ASKED: usize = 256;

/// What a request is for.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Purpose {
    /// Whatever comes of it.
    Nothing,
    /// The streams: which one, and whether it is to be created.
    Stream(usize, bool),
    /// What older servers have left.
    TakeOver,
    /// The record of the session.
    Load,
    /// The same is stored.
    Save,
    /// Something of the session's past is removed.
    Remove,
    /// A consumer, by its place among those that are wanted.
    Create(usize),
    /// Subjects of retained messages for a filter.
    List(usize),
    /// A retained message for a filter.
    Retained(usize),
    /// Subjects that are looked through, from there on.
    SweptList(u64),
    /// A message that is looked at.
    Swept,
}

struct Asked {
    session: Option<IdHash>,
    purpose: Purpose,
    kind: &'static str,
    subject: String,
}

/// What all sessions of an account work with.
pub(super) struct Desk {
    pub settings: Settings,
    pub effects: VecDeque<Effect>,
    /// Milliseconds.
    pub now: u64,
    asked: HashMap<u64, Asked, RandomState>,
    /// When an answer is late, in the order of the requests.
    deadlines: VecDeque<(u64, u64)>,
    /// No request is late before this time: the timeout starts again whenever JetStream answers the
    /// oldest request. On a slow disk, [`MAX_ASKED`] new consumers take longer than one timeout.
    patient_until: u64,
    /// Requests that wait for their turn.
    backlog: VecDeque<(u64, Request)>,
    sent: usize,
    last_id: u64,
    random: u64,
}

impl Desk {
    pub fn new(settings: Settings, seed: u64) -> Desk {
        Desk {
            settings,
            effects: VecDeque::new(),
            now: 0,
            asked: HashMap::default(),
            deadlines: VecDeque::new(),
            patient_until: 0,
            backlog: VecDeque::new(),
            sent: 0,
            last_id: 0,
            random: seed,
        }
    }

    pub fn effect(&mut self, effect: Effect) {
        self.effects.push_back(effect);
    }

    pub fn tell(&mut self, connection: u64, outcome: Outcome) {
        self.effect(Effect::Tell(connection, outcome));
    }

    /// A unique id as other servers make them.
    pub fn name(&mut self) -> String {
        const DIGITS: &[u8; 62] = b"0123456789ABCDEFGHIJKLMNOPQRSTUVWXYZabcdefghijklmnopqrstuvwxyz";
        let mut digit = || {
            // splitmix64
            self.random = self.random.wrapping_add(0x9e37_79b9_7f4a_7c15);
            let mut z = self.random;
            z = (z ^ (z >> 30)).wrapping_mul(0xbf58_476d_1ce4_e5b9);
            z = (z ^ (z >> 27)).wrapping_mul(0x94d0_49bb_1331_11eb);
            let at = usize::try_from((z ^ (z >> 31)) % 62).unwrap_or(0);
            DIGITS.get(at).copied().map_or('0', char::from)
        };
        (0..22).map(|_| digit()).collect()
    }

    /// Asks JetStream. The answer goes to the session's flow, or to the streams if there is none.
    pub fn ask(&mut self, session: Option<IdHash>, purpose: Purpose, request: Request) {
        self.last_id += 1;
        let id = self.last_id;
        let (kind, subject) = (request.kind, request.subject.clone());
        self.asked.insert(id, Asked { session, purpose, kind, subject });
        self.backlog.push_back((id, request));
        self.send_some();
    }

    fn send_some(&mut self) {
        while self.sent < MAX_ASKED
            && let Some((id, request)) = self.backlog.pop_front()
        {
            self.sent += 1;
            self.deadlines.push_back((self.now + self.settings.timeout_ms, id));
            self.effects.push_back(Effect::Ask(id, request));
        }
    }

    /// Whom an answer is for, if it is awaited.
    pub fn answered(&mut self, id: u64) -> Option<(Option<IdHash>, Purpose)> {
        if self.deadlines.front().is_some_and(|(_, oldest)| *oldest == id) {
            self.patient_until = self.now + self.settings.timeout_ms;
        }
        self.remove(id)
    }

    fn remove(&mut self, id: u64) -> Option<(Option<IdHash>, Purpose)> {
        let asked = self.asked.remove(&id)?;
        self.sent -= 1;
        while let Some((_, first)) = self.deadlines.front()
            && !self.asked.contains_key(first)
        {
            self.deadlines.pop_front();
        }
        self.send_some();
        Some((asked.session, asked.purpose))
    }

    pub fn next_deadline(&self) -> Option<u64> {
        self.deadlines.front().map(|(at, _)| self.patient_until.max(*at))
    }

    /// The next request whose answer did not come in time.
    pub fn next_late(&mut self) -> Option<(Option<IdHash>, Purpose, Failure)> {
        while let Some((at, id)) = self.deadlines.front().copied()
            && at.max(self.patient_until) <= self.now
        {
            self.deadlines.pop_front();
            let Some(Asked { kind, subject, .. }) = self.asked.get(&id) else { continue };
            let seconds = self.settings.timeout_ms as f64 / 1e3;
            let text = format!("timeout after {seconds}s: request type {kind:?} on {subject:?}");
            let (session, purpose) = self.remove(id)?;
            return Some((session, purpose, Failure::Other(text)));
        }
        None
    }

    pub fn check_invariants(&self) {
        assert!(self.sent <= MAX_ASKED);
        assert_eq!(self.asked.len(), self.sent + self.backlog.len());
        assert!(self.backlog.is_empty() || self.sent == MAX_ASKED);
    }
}
