//! Messages that a shard has taken from an inbox and not yet passed to its engine.
//!
//! An inbox holds up to 8 MiB, which is tens of milliseconds of work, or seconds if the messages
//! are requests. A pass therefore dispatches only what fits into a time slice, and accounts take
//! turns: a message waits behind the messages of its own account, but not behind a flood from
//! another account.
//!
//! A *round* consists of the batches that were queued when it began. Batches that arrive during a
//! round are served too, but do not prolong it.
//!
//! In a cluster, the system account relays the requests of other accounts, from other servers and
//! from the meta shard. A relayed request counts as a message of the account that it is for.
//!
//! Invariants: the messages of an account keep their order. The system account's own messages are
//! never reordered with any other message, because they may concern any account.

use ahash::RandomState;
use nats_core::internal::{Batch, Inbox, ReceivedMessage};
use nats_core::server::ServerCore;
use serde::Deserialize;
use std::collections::hash_map::Entry;
use std::collections::{HashMap, VecDeque};
use std::ops::Range;
use std::sync::Arc;

/// The cost, in stored bytes, after which the clock is read again and the next account is served:
/// about 20 small messages.
pub(super) const COST_BETWEEN_CHECKS: usize = 8 << 10;

/// The id of the account whose messages a lane holds. The lane `None` holds the messages that must
/// keep their order relative to all other messages.
type LaneKey = Option<u32>;

/// Consecutive messages of a batch that are for one lane, and not dispatched yet.
struct Run {
    lane: LaneKey,
    /// The number of the batch, in the order of arrival.
    batch: u64,
    messages: Range<usize>,
}

/// The accounts in `Nats-Request-Info`.
#[derive(Default, Deserialize)]
#[serde(default)]
struct RequestAccounts {
    acc: String,
    /// The account whose API the client's account imports, if any.
    svc: String,
}

/// The id of the account that a relayed request is for, if this server has loaded it.
fn owner_of(request_info: &[u8], server: &ServerCore) -> Option<u32> {
    let RequestAccounts { acc, svc } = serde_json::from_slice(request_info).ok()?;
    Some(server.account(if svc.is_empty() { &acc } else { &svc })?.id)
}

/// The batches that were taken from one inbox.
pub(super) struct Backlog {
    inbox: Arc<Inbox>,
    /// The server, if this backlog serves the server's accounts in turns.
    server: Option<Arc<ServerCore>>,
    /// Empty between calls; kept for its capacity.
    taken: VecDeque<Box<Batch>>,
    /// The unfinished batches by number, each with the number of its unfinished runs.
    batches: HashMap<u64, (Box<Batch>, usize), RandomState>,
    next_batch: u64,
    /// Runs that must not be served yet, in the order of arrival.
    arrived: VecDeque<Run>,
    /// The runs that may be served, by lane. No lane is empty.
    lanes: HashMap<LaneKey, VecDeque<Run>, RandomState>,
    /// The lanes in the order of their turns.
    turns: VecDeque<LaneKey>,
    /// The number of the first batch after the round, and the number of unfinished batches in the
    /// round.
    round_end: u64,
    left_in_round: usize,
}

impl Backlog {
    /// A backlog that is served in the order of arrival.
    pub fn new(inbox: Arc<Inbox>) -> Backlog {
        Backlog {
            inbox,
            server: None,
            taken: VecDeque::new(),
            batches: HashMap::default(),
            next_batch: 0,
            arrived: VecDeque::new(),
            lanes: HashMap::default(),
            turns: VecDeque::new(),
            round_end: 0,
            left_in_round: 0,
        }
    }

    /// A backlog in which the accounts of `server` take turns.
    pub fn fair(inbox: Arc<Inbox>, server: Arc<ServerCore>) -> Backlog {
        Backlog { server: Some(server), ..Backlog::new(inbox) }
    }

    pub fn is_empty(&self) -> bool {
        self.batches.is_empty()
    }

    /// Returns whether all batches of the last round have been dispatched.
    pub(crate) fn is_round_over(&self) -> bool {
        self.left_in_round == 0
    }

    /// Returns whether a message of the system account is blocking other accounts' messages.
    pub(crate) fn has_barrier(&self) -> bool {
        !self.arrived.is_empty()
    }

    /// Takes all batches from the inbox, and begins a new round if the previous round has ended.
    pub fn refill(&mut self) {
        self.inbox.take(&mut self.taken);
        while let Some(batch) = self.taken.pop_front() {
            let before = self.arrived.len();
            self.add_runs(self.next_batch, &batch);
            self.batches.insert(self.next_batch, (batch, self.arrived.len() - before));
            self.next_batch += 1;
        }

        if self.is_round_over() {
            self.left_in_round = self.batches.len();
            self.round_end = self.next_batch;
        }
        self.admit();
    }

    /// Splits a batch into one or more runs.
    fn add_runs(&mut self, number: u64, batch: &Batch) {
        let mut rest = Run { lane: None, batch: number, messages: 0..batch.len() };
        let Some(server) = &self.server else { return self.arrived.push_back(rest) };
        let system = server.system_account().map(|account| account.id);
        if batch.account().is_some() && batch.account() != system {
            return self.arrived.push_back(Run { lane: batch.account(), ..rest });
        }

        // A flood of requests repeats the same client details, so parse them only once.
        let mut last_info = None;
        let mut last_owner = None;
        for (at, message) in batch.iter().enumerate() {
            let mut lane = message.account().map(|account| account.id);
            if lane == system {
                let info = message.claimed_request_info();
                if info != last_info {
                    last_info = info;
                    last_owner = info.and_then(|info| owner_of(info, server));
                }
                lane = last_owner.filter(|owner| Some(*owner) != system);
            }
            if at > 0 && lane != rest.lane {
                self.arrived.push_back(Run { messages: rest.messages.start..at, ..rest });
                rest.messages.start = at;
            }
            rest.lane = lane;
        }
        self.arrived.push_back(rest);
    }

    /// Moves runs into their lanes, stopping at a run that must wait for all earlier runs.
    fn admit(&mut self) {
        while let Some(key) = self.arrived.front().map(|next| next.lane) {
            // The lane `None` is never served together with another lane.
            if self.turns.front().is_some_and(|other| other.is_none() != key.is_none()) {
                return;
            }
            let lane = self.lanes.entry(key).or_default();
            if lane.is_empty() {
                self.turns.push_back(key);
            }
            lane.extend(self.arrived.pop_front());
        }
    }

    /// Dispatches at least one message, and continues until the round ends or `is_over` returns
    /// `true`. `dispatch` returns the cost of a message. A finished batch is returned to the inbox,
    /// which frees room there.
    pub fn serve(
        &mut self,
        mut is_over: impl FnMut() -> bool,
        mut dispatch: impl FnMut(ReceivedMessage<'_>) -> usize,
    ) {
        let mut cost = 0;
        while !self.is_round_over()
            && let Some(key) = self.turns.front().copied()
            && let Some(lane) = self.lanes.get_mut(&key)
            && let Some(run) = lane.front_mut()
            && let Entry::Occupied(mut entry) = self.batches.entry(run.batch)
        {
            if cost >= COST_BETWEEN_CHECKS {
                if is_over() {
                    return;
                }
                cost = 0;
            }

            let (batch, runs) = entry.get_mut();
            let mut messages = batch.iter_from(run.messages.start);
            while cost < COST_BETWEEN_CHECKS && run.messages.next().is_some() {
                cost += messages.next().map_or(0, &mut dispatch);
            }
            drop(messages);

            if run.messages.is_empty() {
                *runs -= 1;
                if *runs == 0 {
                    self.left_in_round -= usize::from(run.batch < self.round_end);
                    self.inbox.settle(entry.remove().0);
                }
                lane.pop_front();
            }
            if lane.is_empty() {
                self.lanes.remove(&key);
                self.turns.pop_front();
                self.admit();
            } else if cost >= COST_BETWEEN_CHECKS {
                self.turns.rotate_left(1);
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use eventloop::BatchSink;
    use jetstream_api::admission::Cause;
    use nats_base::config::environment::ProcessEnvironment;
    use nats_base::config::options::Options;
    use nats_base::logging::Logger;
    use nats_core::delivery::Kind;
    use nats_core::internal::{Client, INBOX_HOLD_BYTES, OutgoingMessage, Publisher};

    /// The accounts `a`, `b` and the system account `s`, which all subscribe with one inbox.
    struct Rig {
        senders: HashMap<char, Arc<Client>>,
        publisher: Publisher,
        inbox: Arc<Inbox>,
        backlog: Backlog,
    }

    impl Rig {
        fn new() -> Rig {
            let mut options = Options::default();
            let text = "accounts { a {}, b {}, s {} }\nsystem_account: s";
            options.load_text(&ProcessEnvironment, text).expect("valid");
            options.apply_defaults();
            let server =
                ServerCore::new(Arc::new(options), Arc::new(Logger::new())).expect("a server");
            let inbox = Inbox::with_priority();
            let sender = |name: char| {
                let account = server.account(&name.to_string()).expect("configured");
                let [from, to] =
                    [(); 2].map(|()| Client::new(&server, Kind::JetStream, &account, &inbox));
                to.subscribe(b"*", None, 1).expect("subscribes");
                (name, from)
            };
            let senders: HashMap<_, _> = ['a', 'b', 's'].map(sender).into();
            let backlog = Backlog::fair(inbox.clone(), server.clone());
            Rig { senders, publisher: Publisher::new(server), inbox, backlog }
        }

        /// Sends batches. The first letter of a subject names its account. A letter after a colon
        /// names the account whose request the message claims to relay.
        fn send(&mut self, batches: &[&str]) {
            for batch in batches {
                for subject in batch.split(' ') {
                    let from = &self.senders[&subject.chars().next().expect("a letter")];
                    let header = subject.split_once(':').map_or(String::new(), |(_, account)| {
                        format!("NATS/1.0\r\nNats-Request-Info: {{\"acc\":\"{account}\"}}\r\n\r\n")
                    });
                    let message = OutgoingMessage {
                        subject: subject.as_bytes(),
                        header: header.as_bytes(),
                        ..OutgoingMessage::default()
                    };
                    assert!(self.publisher.publish(from, Cause::Request, &message));
                }
                self.publisher.hand_over();
            }
        }

        /// Runs a pass that has time for two messages, and returns their subjects.
        fn pass(&mut self) -> String {
            let mut subjects = Vec::new();
            self.backlog.refill();
            let dispatch = |message: ReceivedMessage<'_>| {
                subjects.push(String::from_utf8_lossy(message.subject).into_owned());
                COST_BETWEEN_CHECKS / 2
            };
            self.backlog.serve(|| true, dispatch);
            subjects.join(" ")
        }

        fn passes(&mut self) -> Vec<String> {
            std::iter::from_fn(|| Some(self.pass()).filter(|pass| !pass.is_empty())).collect()
        }
    }

    #[test]
    fn a_pass_that_runs_out_of_time_leaves_the_remaining_messages_to_the_next_pass() {
        let mut rig = Rig::new();
        rig.send(&["a1 a2 a3", "a4 a5"]);
        assert_eq!(rig.pass(), "a1 a2");
        assert!(rig.inbox.pending_bytes() > 0, "a backlog still holds publishers back");
        assert_eq!(rig.passes(), ["a3 a4", "a5"]);
        assert!(rig.backlog.is_empty() && rig.inbox.pending_bytes() == 0);
    }

    /// Regression test: a message waited behind up to 8 MiB from another account.
    #[test]
    fn messages_of_different_accounts_are_processed_round_robin() {
        let mut rig = Rig::new();
        rig.send(&["a1 a2 a3", "a4 a5 a6 a7 a8", "b1"]);
        assert_eq!([rig.pass(), rig.pass()], ["a1 a2", "b1 a3"]);
        rig.send(&["b2", "b3"]);
        assert_eq!(rig.passes(), ["a4 a5", "b2 b3", "a6 a7", "a8"]);
    }

    /// Regression test: one account's 2,000 gets of a large message delayed the publishes of all
    /// other accounts for seconds.
    #[test]
    fn relayed_requests_and_multi_account_batches_are_queued_per_account() {
        let mut rig = Rig::new();
        rig.send(&["a1", "s2:a s3:a s1:b s4:a", "a5:b b2 a6"]);
        assert_eq!(rig.passes(), ["a1 s2:a", "s1:b b2", "s3:a s4:a", "a5:b a6"]);
        assert!(rig.backlog.is_empty() && rig.inbox.pending_bytes() == 0);
    }

    #[test]
    fn system_account_messages_that_are_not_relayed_requests_are_not_reordered() {
        for middle in ["s1:s s2:unknown", "s1 s2"] {
            let mut rig = Rig::new();
            rig.send(&["a1 a2 a3 a4", middle, "b2"]);
            assert_eq!(rig.passes(), ["a1 a2", "a3 a4", middle, "b2"]);
            assert_eq!(rig.inbox.pending_bytes(), 0);
        }
    }

    #[test]
    fn batches_that_arrive_during_a_round_wait_for_the_next_round() {
        let mut rig = Rig::new();
        rig.send(&["a1 a2 a3"]);
        assert_eq!(rig.pass(), "a1 a2");
        rig.send(&["a4", "b1 b2 b3"]);
        assert_eq!(rig.pass(), "a3");
        assert!(rig.backlog.is_round_over() && !rig.backlog.is_empty());
        assert_eq!(rig.passes(), ["a4 b1", "b2 b3"]);
    }

    #[test]
    fn a_full_inbox_pauses_only_accounts_with_a_large_backlog() {
        let mut rig = Rig::new();
        let is_paused = |rig: &mut Rig, account: char, bytes: usize| {
            // Build the batch in another inbox, and then hand it to the shard's inbox directly,
            // because only that call tells whether the sender is paused.
            let other = Inbox::new();
            let from = rig.senders[&account].clone();
            let to = Client::new(rig.publisher.server(), Kind::JetStream, from.account(), &other);
            let interest = to.subscribe(b"x.y", None, 1).expect("subscribes");
            let body = &vec![0; bytes];
            rig.publisher.publish(
                &from,
                Cause::Request,
                &OutgoingMessage { subject: b"x.y", body, ..OutgoingMessage::default() },
            );
            rig.publisher.hand_over();
            interest.end();
            let mut batches = VecDeque::new();
            other.take(&mut batches);
            rig.inbox.hand_over(batches.pop_front().expect("a batch"))
        };
        assert!(is_paused(&mut rig, 'a', INBOX_HOLD_BYTES));
        assert!(!is_paused(&mut rig, 'b', 100));
        assert!(is_paused(&mut rig, 'a', 100));
        assert!(is_paused(&mut rig, 'b', INBOX_HOLD_BYTES / 8));
        rig.passes();
        assert!(is_paused(&mut rig, 'a', INBOX_HOLD_BYTES));
        assert!(!is_paused(&mut rig, 'b', 100), "its earlier messages count no more");
        is_paused(&mut rig, 'a', 4 * INBOX_HOLD_BYTES);
        assert!(is_paused(&mut rig, 'b', 100), "many light accounts must not fill the memory");
    }
}
