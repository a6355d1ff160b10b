//! Messages that a shard has taken from an inbox and not yet handed to its engine.
//!
//! An inbox holds up to 8 MiB, which is tens of milliseconds of work, and seconds if they are
//! requests. So a pass dispatches only what fits into a slice of time, and accounts take turns: a
//! message waits behind those of its own account, not behind another one's flood.
//!
//! A *round* is what was there when it began. Batches that arrive during it are served too, but do
//! not prolong it.
//!
//! Invariants: the messages of an account keep their order. A batch without a lane, which is for
//! several accounts or for the system account, overtakes nothing and is not overtaken: in a
//! cluster, the system account brings requests about the streams of other accounts.

use crate::core::internal::{Batch, Inbox, Received};
use ahash::RandomState;
use std::collections::{HashMap, VecDeque};
use std::sync::Arc;

/// The cost, in bytes stored, after which the clock is read again and the next account follows:
/// some 20 small messages.
pub(super) const COST_BETWEEN_CHECKS: usize = 8 << 10;

/// The id of the account whose batches a lane holds. `None` keeps the order with all others.
type LaneKey = Option<u32>;

#[derive(Default)]
struct Lane {
    /// Each with its number in the order of arrival.
    batches: VecDeque<(u64, Box<Batch>)>,
    /// Messages of the first batch that were dispatched.
    done: usize,
}

/// The batches that were taken from one inbox.
pub(super) struct Backlog {
    inbox: Arc<Inbox>,
    /// Whether accounts take turns.
    is_fair: bool,
    /// The id of the system account.
    system: Option<u32>,
    /// Batches that must not be served yet, in the order of arrival.
    arrived: VecDeque<Box<Batch>>,
    /// The number of batches that have left `arrived`.
    admitted: u64,
    /// None is empty.
    lanes: HashMap<LaneKey, Lane, RandomState>,
    /// The lanes in the order of their turns.
    turns: VecDeque<LaneKey>,
    /// The number of the first batch after the round, and how many of the round are unfinished.
    round_end: u64,
    left_in_round: usize,
}

impl Backlog {
    /// A backlog that is served in the order of arrival.
    pub fn new(inbox: Arc<Inbox>) -> Backlog {
        Backlog {
            inbox,
            is_fair: false,
            system: None,
            arrived: VecDeque::new(),
            admitted: 0,
            lanes: HashMap::default(),
            turns: VecDeque::new(),
            round_end: 0,
            left_in_round: 0,
        }
    }

    /// A backlog whose accounts take turns, except the one with the id `system`.
    pub fn fair(inbox: Arc<Inbox>, system: Option<u32>) -> Backlog {
        Backlog { is_fair: true, system, ..Backlog::new(inbox) }
    }

    pub fn is_empty(&self) -> bool {
        self.arrived.is_empty() && self.lanes.is_empty()
    }

    /// Whether everything that was there when the last round began is dispatched.
    pub fn is_round_over(&self) -> bool {
        self.left_in_round == 0
    }

    /// Takes everything that the inbox has, and begins a round if the last one is over.
    pub fn refill(&mut self) {
        self.inbox.take(&mut self.arrived);
        if self.is_round_over() {
            let in_lanes: usize = self.lanes.values().map(|lane| lane.batches.len()).sum();
            self.left_in_round = in_lanes + self.arrived.len();
            self.round_end = self.admitted + self.arrived.len() as u64;
        }
        self.admit();
    }

    /// Moves batches into their lanes, up to one that must wait for all before it.
    fn admit(&mut self) {
        while let Some(next) = self.arrived.front() {
            let key = next.account().filter(|id| self.is_fair && self.system != Some(*id));
            // The lane without an account never runs beside another one.
            if self.turns.front().is_some_and(|other| other.is_none() != key.is_none()) {
                return;
            }
            let lane = self.lanes.entry(key).or_default();
            if lane.batches.is_empty() {
                self.turns.push_back(key);
            }
            lane.batches.extend(self.arrived.pop_front().map(|batch| (self.admitted, batch)));
            self.admitted += 1;
        }
    }

    /// Dispatches messages until the round is over or `is_over` says so; at least one. `dispatch`
    /// returns the cost of a message. A finished batch goes back to the inbox, which then has room
    /// for more.
    pub fn serve(
        &mut self,
        mut is_over: impl FnMut() -> bool,
        mut dispatch: impl FnMut(Received<'_>) -> usize,
    ) {
        let mut cost = 0;
        while !self.is_round_over()
            && let Some(key) = self.turns.front().copied()
            && let Some(lane) = self.lanes.get_mut(&key)
            && let Some((number, batch)) = lane.batches.front()
        {
            if cost >= COST_BETWEEN_CHECKS {
                if is_over() {
                    return;
                }
                cost = 0;
            }
            let mut messages = batch.iter_from(lane.done);
            while cost < COST_BETWEEN_CHECKS {
                let Some(message) = messages.next() else {
                    lane.done = batch.len();
                    break;
                };
                lane.done += 1;
                cost += dispatch(message);
            }
            drop(messages);
            if lane.done >= batch.len() {
                self.left_in_round -= usize::from(*number < self.round_end);
                lane.done = 0;
                if let Some((_, batch)) = lane.batches.pop_front() {
                    self.inbox.settle(batch);
                }
            }
            if lane.batches.is_empty() {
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
    use crate::base::config::environment::ProcessEnvironment;
    use crate::base::config::options::Options;
    use crate::base::logging::Logger;
    use crate::core::delivery::Kind;
    use crate::core::internal::{Client, INBOX_HOLD_BYTES, Outgoing, Publisher};
    use crate::core::server::ServerCore;
    use eventloop::BatchSink;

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
            let backlog = Backlog::fair(inbox.clone(), Some(senders[&'s'].account().id));
            Rig { senders, publisher: Publisher::new(server), inbox, backlog }
        }

        /// Hands over batches. The first letter of a subject is its account.
        fn send(&mut self, batches: &[&str]) {
            for batch in batches {
                for subject in batch.split(' ') {
                    let from = &self.senders[&subject.chars().next().expect("a letter")];
                    let message = Outgoing { subject: subject.as_bytes(), ..Outgoing::default() };
                    assert!(self.publisher.publish(from, &message));
                }
                self.publisher.hand_over();
            }
        }

        /// The subjects of one pass, which has time for two messages.
        fn pass(&mut self) -> String {
            let mut subjects = Vec::new();
            self.backlog.refill();
            let dispatch = |message: Received<'_>| {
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
    fn a_pass_that_is_over_leaves_the_rest_to_the_next_one() {
        let mut rig = Rig::new();
        rig.send(&["a1 a2 a3", "a4 a5"]);
        assert_eq!(rig.pass(), "a1 a2");
        assert!(rig.inbox.pending_bytes() > 0, "a backlog still holds publishers back");
        assert_eq!(rig.passes(), ["a3 a4", "a5"]);
        assert!(rig.backlog.is_empty() && rig.inbox.pending_bytes() == 0);
    }

    /// A message waited for up to 8 MiB of another account.
    #[test]
    fn accounts_take_turns() {
        let mut rig = Rig::new();
        rig.send(&["a1 a2 a3", "a4 a5 a6 a7 a8", "b1"]);
        assert_eq!([rig.pass(), rig.pass()], ["a1 a2", "b1 a3"]);
        rig.send(&["b2", "b3"]);
        assert_eq!(rig.passes(), ["a4 a5", "b2 b3", "a6 a7", "a8"]);
    }

    #[test]
    fn batches_of_several_accounts_or_the_system_account_keep_their_place() {
        for middle in ["b1 a5", "s1 s2"] {
            let mut rig = Rig::new();
            rig.send(&["a1 a2 a3 a4", middle, "b2"]);
            assert_eq!(rig.passes(), ["a1 a2", "a3 a4", middle, "b2"]);
            assert_eq!(rig.inbox.pending_bytes(), 0);
        }
    }

    #[test]
    fn later_batches_do_not_prolong_a_round() {
        let mut rig = Rig::new();
        rig.send(&["a1 a2 a3"]);
        assert_eq!(rig.pass(), "a1 a2");
        rig.send(&["a4", "b1 b2 b3"]);
        assert_eq!(rig.pass(), "a3");
        assert!(rig.backlog.is_round_over() && !rig.backlog.is_empty());
        assert_eq!(rig.passes(), ["a4 b1", "b2 b3"]);
    }

    #[test]
    fn a_full_inbox_pauses_only_the_accounts_that_have_much_in_it() {
        let mut rig = Rig::new();
        let is_paused = |rig: &mut Rig, account: char, bytes: usize| {
            // A batch from another inbox is handed over directly, to see the result.
            let other = Inbox::new();
            let from = rig.senders[&account].clone();
            let to = Client::new(rig.publisher.server(), Kind::JetStream, from.account(), &other);
            let interest = to.subscribe(b"x.y", None, 1).expect("subscribes");
            let body = &vec![0; bytes];
            rig.publisher
                .publish(&from, &Outgoing { subject: b"x.y", body, ..Outgoing::default() });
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
