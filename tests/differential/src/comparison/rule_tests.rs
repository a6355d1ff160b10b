//! A deliberate difference is recognised after its cause, and not otherwise.

use super::{Context, Repair, Verdict, judge};
use crate::mode::Mode;
use crate::programs::Step;
use serde_json::{Value, json};

/// Steps, with what the left side showed after each.
#[derive(Clone, Default)]
struct History {
    steps: Vec<Step>,
    seen: Vec<Value>,
}

impl History {
    /// Begins with the stream `A`, which has four messages, and a consumer.
    fn new(stream: Value, consumer: Value) -> History {
        let state = json!({"state": {"messages": 4, "first_seq": 1, "last_seq": 4}});
        History::default().create("A", stream, state).create("A.C", consumer, position(0))
    }

    fn create(self, asset: &str, mut config: Value, state: Value) -> History {
        config["name"] = json!(asset.trim_start_matches("A."));
        let reply = json!([{"body": {"config": config}}]);
        self.then(api("CREATE")).with("reply", reply).with(&format!("state/{asset}"), state)
    }

    /// Adds a step that leaves the state as it is.
    fn then(mut self, step: Value) -> History {
        let state = self.seen.last().map(|it| it["state"].clone());
        self.steps.push(serde_json::from_value(step).expect("a step"));
        self.seen.push(json!({"state": state}));
        self
    }

    /// Changes what the last step showed.
    fn with(mut self, path: &str, value: Value) -> History {
        let last = self.seen.last_mut().expect("a step");
        *path.split('/').fold(last, |place, name| &mut place[name]) = value;
        self
    }

    /// Returns whether the right side may show this number after the last step.
    fn allows(&self, mode: Mode, path: &str, number: u64) -> bool {
        self.verdict(mode, &self.clone().with(path, json!(number))).difference.is_none()
    }

    /// Judges the last step, with `other` as the right side.
    fn verdict(&self, mode: Mode, other: &History) -> Verdict {
        let right = other.seen.last().expect("a step");
        let (step, earlier) = self.steps.split_last().expect("a step");
        let (left, history) = self.seen.split_last().expect("a step");
        let context =
            Context { mode, step, number: self.steps.len(), left, right, earlier, history };
        judge(&context, &Verdict::default())
    }
}

const MESSAGES: &str = "state/A/state/messages";

fn api(call: &str) -> Value {
    json!({"api": {"call": call, "on": "A", "body": {}}})
}

fn ack() -> Value {
    json!({"ack": {"back": 0, "body": ""}})
}

fn backup() -> Value {
    json!({"backup": {"on": "A", "body": {}}})
}

fn restart() -> Value {
    json!({"restart": null})
}

fn interest() -> Value {
    json!({"retention": "interest"})
}

fn position(sequence: u64) -> Value {
    json!({"delivered": {"stream_seq": sequence}, "num_pending": 4 - sequence})
}

/// Adds a successful request for the consumer `A.C`.
fn configure(history: History, action: &str) -> History {
    let request = json!({"call": "CONSUMER.CREATE", "on": "A.C", "config": {}, "request": {"action": action}});
    history
        .then(json!({"consumer": request}))
        .with("reply", json!([{"body": {"config": {"name": "C"}}}]))
}

#[test]
fn a_diverged_consumer_is_recreated_only_if_it_is_the_only_difference_and_a_known_one() {
    let created = configure(History::new(json!({}), json!({})), "create");
    let creation = created.steps.last().expect("a step").clone();
    let delivered = "state/A.C/delivered/consumer_seq";
    let ours = configure(created, "update").then(api("STREAM.PURGE")).with(delivered, json!(2));
    let repair = |theirs: History| ours.verdict(Mode::Go, &theirs).repair;

    let stalled = || ours.clone().with(delivered, json!(1));
    assert_eq!(repair(stalled()), Some(Repair::Recreate { consumer: "A.C".into(), creation }));
    assert_eq!(repair(stalled().with(MESSAGES, json!(3))), None);
    assert_eq!(repair(stalled().with("state/A.D", position(1))), None);
    assert_eq!(repair(ours.clone().with(delivered, json!(3))), None);
}

#[test]
fn a_stale_go_reply_is_tolerated_only_for_the_first_consumer_update_after_a_restart() {
    let reply = json!([{"body": {"config": {"name": "C", "max_deliver": 2}}}]);
    let outdated = |ours: &History| ours.clone().with("reply", reply.clone());
    let first = configure(History::new(json!({}), json!({})).then(restart()), "update");
    let verdict = first.verdict(Mode::Go, &outdated(&first));
    assert!(verdict.difference.is_none() && verdict.divergence.is_none());
    assert_eq!(verdict.repair, Some(Repair::Reread("A.C".into())));

    let wrong_state = outdated(&first).with("state/A.C/num_pending", json!(1));
    assert!(first.verdict(Mode::Go, &wrong_state).difference.is_some());
    let second = configure(first, "update");
    assert!(second.verdict(Mode::Go, &outdated(&second)).difference.is_some());
}

#[test]
fn a_stream_of_another_account_is_not_mistaken_for_one_of_the_same_name() {
    let state = json!({"state": {"consumer_count": 0}, "sources": {"0": {"seq": 9}}});
    for (by, is_allowed) in [("Neighbour", true), ("Owner", false)] {
        let history = History::default()
            .create("M", interest(), state.clone())
            .then(json!({"stream": {"call": "STREAM.CREATE", "on": "M", "config": {}}, "by": by}))
            .with("reply", json!([{"body": {"config": {"name": "M", "retention": "limits"}}}]));
        assert_eq!(history.allows(Mode::Go, "state/M/sources/0/seq", 8), is_allowed);
    }
}

#[test]
fn a_difference_after_a_retention_change_is_tolerated_only_if_a_copy_already_existed() {
    let state = json!({"state": {"consumer_count": 2, "messages": 4, "last_seq": 4}});
    let copy = |history: History| history.create("M", json!({}), state.clone());
    let change = |history: History| history.create("A", interest(), state.clone());
    let fresh = || History::new(json!({"retention": "limits"}), json!({}));
    let count = "state/A/state/consumer_count";
    assert!(!copy(fresh()).allows(Mode::Go, count, 1));
    assert!(!copy(change(fresh())).allows(Mode::Go, count, 1));

    let changed = change(copy(fresh()));
    assert!(changed.allows(Mode::Go, count, 1));
    assert!(changed.allows(Mode::Go, MESSAGES, 3));
    assert!(!changed.allows(Mode::Go, MESSAGES, 5));
    assert!(!changed.allows(Mode::Go, "state/M/state/messages", 5));
}

#[test]
fn a_difference_after_a_purge_is_tolerated_only_if_a_redelivery_was_due() {
    let delivery = json!([{"reply_to": {"stream": "A", "consumer": "C", "stream_seq": "1"}}]);
    let pull = |it: History| it.then(api("CONSUMER.MSG.NEXT")).with("reply", delivery.clone());
    let purge = |it: History| it.then(api("STREAM.PURGE"));
    let nak = |it: History| {
        it.then(ack()).with("events/ADVISORY.CONSUMER.MSG_NAKED.A.C", json!([{"stream_seq": 1}]))
    };
    let state = json!({"num_ack_pending": 1, "num_waiting": 0});
    let fresh = || pull(History::new(json!({}), json!({}))).with("state/A.C", state.clone());

    let histories = [purge(nak(fresh())), nak(purge(fresh())), pull(purge(nak(fresh())))];
    let allowed = histories.map(|it| {
        let refused = it.then(api("CONSUMER.MSG.NEXT")).with("reply", json!(["Exceeds MaxBytes"]));
        refused.allows(Mode::Go, "state/A.C/num_waiting", 1)
    });
    assert_eq!(allowed, [true, false, false]);
}

#[test]
fn standalone_go_may_drop_work_queue_messages_skipped_by_a_reset_only_on_restore() {
    let queue = History::new(json!({"retention": "workqueue"}), json!({}));
    let reset = || queue.clone().then(api("CONSUMER.RESET"));
    assert!(reset().then(backup()).allows(Mode::Go, MESSAGES, 2));
    assert!(reset().then(restart()).allows(Mode::GoCluster, MESSAGES, 2));
    assert!(!reset().then(restart()).allows(Mode::Go, MESSAGES, 2));
    assert!(!reset().then(backup()).allows(Mode::Go, MESSAGES, 5));
    assert!(!queue.then(backup()).allows(Mode::Go, MESSAGES, 2));
}

#[test]
fn messages_at_max_deliver_may_differ_only_after_an_ack() {
    let fresh = History::new(interest(), json!({"ack_policy": "all", "max_deliver": 1}));
    let exhausted = fresh.clone().with("events/ADVISORY.CONSUMER.MAX_DELIVERIES.A.C", json!([{}]));
    assert!(exhausted.clone().then(ack()).allows(Mode::Go, MESSAGES, 5));
    assert!(!exhausted.then(restart()).allows(Mode::Go, MESSAGES, 5));
    assert!(!fresh.then(ack()).allows(Mode::Go, MESSAGES, 5));
}

#[test]
fn last_per_subject_may_differ_only_while_its_initial_messages_are_delivered() {
    let fresh = History::new(interest(), json!({"deliver_policy": "last_per_subject"}));
    let pull =
        |last| fresh.clone().then(api("CONSUMER.MSG.NEXT")).with("state/A.C", position(last));
    assert!(pull(4).allows(Mode::Go, MESSAGES, 5));
    assert!(!pull(4).then(ack()).allows(Mode::Go, MESSAGES, 5));
    assert!(pull(3).allows(Mode::Replicas, MESSAGES, 3));
    assert!(!pull(4).allows(Mode::Replicas, MESSAGES, 3));
    assert!(pull(3).then(restart()).allows(Mode::Go, "state/A.C/num_pending", 2));
    assert!(!pull(4).then(restart()).allows(Mode::Go, "state/A.C/num_pending", 2));
}

#[test]
fn interest_stream_message_counts_may_differ_only_after_a_memory_consumer_was_lost() {
    let body = json!({"mem_storage": true});
    let in_memory = json!({"api": {"call": "CREATE", "on": "A.C", "body": body}});
    for step in [restart(), backup()] {
        let kept = History::new(interest(), json!({})).then(in_memory.clone()).then(step);
        let lost = kept.clone().with("state/A.C", Value::Null);
        let drained = lost.clone().then(ack()).with("state/A/state/first_seq", json!(5));
        let allowed =
            [kept, lost, drained].map(|it| it.then(restart()).allows(Mode::Go, MESSAGES, 3));
        assert_eq!(allowed, [false, true, false]);
    }
}

#[test]
fn a_missing_delete_marker_is_tolerated_only_with_a_size_limit() {
    for (size, is_allowed) in [(40, true), (-1, false)] {
        let config = json!({"subject_delete_marker_ttl": 1, "max_msg_size": size});
        let publish = json!({"subject": "a.x", "payload": "", "headers": {"Nats-TTL": "1s"}});
        let history = History::new(config, json!({})).then(json!({"publish": publish}));
        assert_eq!(history.allows(Mode::Go, MESSAGES, 5), is_allowed);
    }
}

#[test]
fn messages_skipped_by_last_per_subject_may_differ_only_with_ack_all_and_pending_acks() {
    for (policy, pending, is_allowed) in
        [("all", 2, true), ("all", 0, false), ("explicit", 2, false)]
    {
        let config = json!({"deliver_policy": "last_per_subject", "ack_policy": policy});
        let history = History::new(interest(), config)
            .with("state/A.C", position(4))
            .with("state/A.C/num_ack_pending", json!(pending));
        assert_eq!(history.then(ack()).allows(Mode::Go, MESSAGES, 5), is_allowed);
    }
}

#[test]
fn only_a_memory_consumer_may_skip_its_backlog_after_a_go_cluster_restart() {
    for in_memory in [true, false] {
        let config = json!({"deliver_policy": "new", "mem_storage": in_memory});
        let history = History::new(interest(), config).then(restart());
        assert_eq!(history.allows(Mode::GoCluster, "state/A.C/num_pending", 0), in_memory);
    }
}

#[test]
fn a_difference_after_changing_a_sources_start_is_tolerated_only_if_nothing_was_copied() {
    let config = |start: u64| json!({"sources": [{"name": "A", "opt_start_seq": start}]});
    for (copied, start, is_allowed) in [(None, 2, true), (None, 4, false), (Some(4), 2, false)] {
        let history = History::default()
            .create("M", config(4), json!({"sources": [{"seq": copied}]}))
            .create("M", config(start), json!({"sources": {"0": {"seq": 9}}}));
        assert_eq!(history.allows(Mode::Go, "state/M/sources/0/seq", 8), is_allowed);
    }
}

#[test]
fn an_extra_audit_advisory_does_not_excuse_a_wrong_step_down_advisory() {
    let step: Step = serde_json::from_value(api("STREAM.LEADER.STEPDOWN")).expect("a step");
    let [update, own, other] = ["UPDATE", "LEADER.STEPDOWN", "PURGE"]
        .map(|call| json!({"subject": format!("$JS.API.STREAM.{call}.A")}));
    for (audits, is_allowed) in [
        (json!([own, update]), true),
        (json!([update, own]), true),
        (json!([update]), false),
        (json!([update, other]), false),
        (json!([other, own]), false),
    ] {
        let left = &json!({"events": {"ADVISORY.API": audits}});
        let right = &json!({"events": {"ADVISORY.API": [own]}});
        let context = Context {
            mode: Mode::GoCluster,
            step: &step,
            number: 1,
            left,
            right,
            earlier: &[],
            history: &[],
        };
        assert_eq!(judge(&context, &Verdict::default()).difference.is_none(), is_allowed, "{left}");
    }
}
