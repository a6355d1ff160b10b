//! Tests the budget through the driver, as the engine uses it.

use super::*;
use crate::jetstream::driver::{Driver, Subscriptions};
use crate::jetstream::routing::ApiRouter;
use crate::jetstream::timed_disk::DiskTimes;
use jetstream::shard::{ClientId, Host};
use nats_base::config::environment::ProcessEnvironment;
use nats_base::config::options::Options;
use nats_base::logging::Logger;
use nats_core::delivery::Kind;
use nats_core::internal::Inbox;

/// A shard's driver for the accounts `a`, `b` and the system account `s`.
struct Rig {
    subscriptions: Subscriptions,
    publisher: Publisher,
    /// Where the messages of all subscribers arrive.
    inbox: Arc<Inbox>,
}

/// Returns a subject that visits every trie branch of [`Rig::add_overlapping`], and matches no
/// subscription.
fn costly(number: usize) -> String {
    format!("{}{number}", "a.".repeat(208))
}

impl Rig {
    fn new() -> Rig {
        let mut options = Options::default();
        let text = "accounts { a {}, b {}, s {} }\nsystem_account: s";
        options.load_text(&ProcessEnvironment, text).expect("valid");
        options.apply_defaults();
        let server = ServerCore::new(Arc::new(options), Arc::new(Logger::new())).expect("a server");
        let (router, times) = (ApiRouter::new(1, false), Arc::new(DiskTimes::new()));
        let subscriptions =
            Subscriptions::new(&server, &router, &router.inboxes()[0], None, false, times);
        Rig { subscriptions, publisher: Publisher::new(server), inbox: Inbox::new() }
    }

    fn account(&self, name: &str) -> Arc<Account> {
        self.publisher.server().account(name).expect("configured")
    }

    fn subscribe(&self, account: &str, subject: &str) {
        let server = self.publisher.server();
        let client = Client::new(server, Kind::JetStream, &self.account(account), &self.inbox);
        client.subscribe(subject.as_bytes(), None, 1).expect("subscribes");
    }

    /// Makes the match of a [`costly`] subject take a fifth of the budget.
    fn add_overlapping(&self, account: &str) {
        for mix in 0..256_u32 {
            let start: String =
                (0..8).map(|bit| if mix & (1 << bit) == 0 { "a." } else { "*." }).collect();
            self.subscribe(account, &format!("{start}{}z", "*.".repeat(200)));
        }
    }

    fn host(&mut self) -> Driver<'_> {
        Driver::new(&mut self.subscriptions, &mut self.publisher)
    }

    fn send(&mut self, account: &str, subject: &str, payload: &[u8]) -> bool {
        self.host().send(
            account,
            ClientId::API,
            Outgoing::new(Cause::Request, subject.as_bytes(), payload),
        )
    }

    fn spend_budget(&mut self, account: &str) {
        self.add_overlapping(account);
        for number in 0..10 {
            self.send(account, &costly(number), b"");
        }
    }

    /// Ends a pass, and returns the subjects that have arrived in it.
    fn end_pass(&mut self) -> Vec<String> {
        let (spent, ()) = steps::of(|| self.subscriptions.budget.end_pass(&mut self.publisher));
        assert!(spent < 2 * BUDGET_STEPS, "{spent} steps");
        self.publisher.hand_over();

        let (mut batches, mut subjects) = (VecDeque::new(), Vec::new());
        self.inbox.take(&mut batches);
        for batch in batches {
            subjects
                .extend(batch.iter().map(|it| String::from_utf8_lossy(it.subject).into_owned()));
            self.inbox.settle(batch);
        }
        subjects
    }

    fn drain(&mut self) -> Vec<String> {
        let mut subjects = Vec::new();
        while self.subscriptions.budget.has_deferred() {
            subjects.extend(self.end_pass());
        }
        subjects
    }
}

/// Regression test: the acknowledgements of one sync blocked a shard for half a minute.
#[test]
fn costly_messages_are_sent_in_order_over_several_passes_without_blocking_others() {
    let mut rig = Rig::new();
    rig.add_overlapping("a");
    rig.subscribe("a", ">");
    rig.subscribe("b", ">");
    let sent: Vec<String> = (0..20).flat_map(|n| [costly(n), format!("cheap.{n}")]).collect();
    let (spent, is_taken) = steps::of(|| sent.iter().all(|subject| rig.send("a", subject, b"")));
    assert!(is_taken && spent < 2 * BUDGET_STEPS, "{spent} steps");

    assert!(rig.send("b", "other", b""));
    let mut arrived = rig.end_pass();
    arrived.remove(arrived.iter().position(|it| it == "other").expect("in the first pass"));
    assert!(rig.send("a", "last", b""));
    arrived.extend(rig.drain());
    assert_eq!(arrived.pop().as_deref(), Some("last"));
    assert_eq!(arrived, sent);
    assert!(rig.subscriptions.budget.accounts.get_mut().is_empty());
}

#[test]
fn a_large_fan_out_counts_against_the_match_budget_even_if_the_match_is_cached() {
    let mut rig = Rig::new();
    (0..1_000).for_each(|_| rig.subscribe("a", "wide"));
    assert!((0..70).all(|_| rig.send("a", "wide", b"")));
    assert!(rig.subscriptions.budget.has_deferred());
    assert_eq!(rig.drain().len(), 70_000);
}

#[test]
fn cheap_calls_and_the_system_account_are_not_charged() {
    let mut rig = Rig::new();
    (0..10).for_each(|_| rig.subscribe("a", "*.b"));
    assert!(rig.send("a", "a.b", b"") && !rig.host().has_interest("a", b"a.c"));
    rig.spend_budget("s");
    assert!(rig.subscriptions.budget.accounts.get_mut().is_empty());
}

/// Regression test: a consumer info request matched the reply subjects of all waiting pull requests
/// in one turn.
#[test]
fn requests_wait_once_the_lookup_budget_is_spent() {
    let mut rig = Rig::new();
    rig.add_overlapping("a");
    for _ in 0..2 {
        let host = rig.host();
        assert!(!host.is_backed_up("a", b"to"));
        let is_dropped = |n: &usize| !host.has_interest("a", costly(*n).as_bytes());
        let (spent, dropped) = steps::of(|| (0..100).filter(is_dropped).count());
        assert!(dropped >= 3 && spent < 2 * BUDGET_STEPS, "{dropped} in {spent} steps");
        assert!(host.is_backed_up("a", b"to") && !host.has_literal_interest("a", b"to"));
        assert!(!host.is_backed_up("b", b"to") && !host.has_interest("b", b"to"));
        rig.end_pass();
    }
}

#[test]
fn deferred_deliveries_apply_backpressure_to_consumers_but_not_to_publishers() {
    let mut rig = Rig::new();
    rig.spend_budget("a");
    let (account, payload) = (rig.account("a"), vec![0; MAX_DELIVERY_BYTES]);
    let delivery = Outgoing { to: b"to", ..Outgoing::new(Cause::Request, b"stored", &payload) };
    assert!(rig.host().send("a", ClientId::API, delivery));
    assert!(rig.host().is_backed_up("a", b"to"));
    assert!(!rig.subscriptions.budget.throttle(&mut rig.publisher, &account));
    rig.drain();
    assert!(!rig.host().is_backed_up("a", b"to"));
}

#[test]
fn an_account_that_falls_behind_is_slowed_down_before_it_loses_messages() {
    let mut rig = Rig::new();
    rig.spend_budget("a");
    let (account, payload) = (rig.account("a"), vec![0; THROTTLE_BYTES]);
    assert!(rig.send("a", "large", &payload) && !rig.host().is_backed_up("a", b"to"));
    assert!(rig.subscriptions.budget.throttle(&mut rig.publisher, &account));

    let taken = (0..100).take_while(|_| rig.send("a", "large", &payload)).count();
    assert_eq!(taken + 1, MAX_DEFERRED_BYTES / THROTTLE_BYTES);
    assert!(rig.host().is_backed_up("a", b"to"));
}
