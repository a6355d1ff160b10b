//! Work that visits all pending messages of a consumer, or all keys that it has to deliver, runs in
//! short turns.

use super::*;
use jetstream_util::work_counter;

pub(crate) const MESSAGES: usize = 20_000;
/// The step limit of a turn. A turn that visited half of the messages would exceed it.
pub(crate) const MAX_STEPS: u64 = 9_000;
/// The number of steps that the simulated disk counts for the creation of a file.
const STEPS_OF_A_NEW_FILE: u64 = 5_000;

fn config(rest: &str) -> String {
    format!(r#"{{"stream_name":"s","config":{{"durable_name":"c","max_ack_pending":-1,{rest}}}}}"#)
}

impl Bench {
    /// Adds the stream `s`, whose messages cycle through the given number of subjects.
    pub(crate) fn with_backlog(mut self, stream: &str, consumer: &str, subjects: usize) -> Bench {
        self.create("o", r#","storage":"memory""#);
        self.create("s", &format!(r#","subjects":["s.>"]{stream}"#));
        if !consumer.is_empty() {
            assert_eq!(code(&self.api("CONSUMER.CREATE.s.c", &config(consumer))), 0);
        }
        for number in 0..MESSAGES {
            let subject = format!("s.{}.{}", number % 2, number % subjects);
            self.publish_in("$G", &subject, "", "", "x");
        }
        self.settle();
        self.world.listeners.push("inbox".to_owned());
        self.world.is_turn_over = true;
        self
    }

    /// Pulls all messages, and returns their ack subjects.
    pub(crate) fn pull_all(&mut self) -> Vec<String> {
        self.world.sent.clear();
        self.in_short_turns("$JS.API.CONSUMER.MSG.NEXT.s.c", &MESSAGES.to_string());
        self.deliveries()
    }

    fn deliveries(&self) -> Vec<String> {
        let replies = self.world.sent.iter().map(|(_, reply, ..)| reply);
        replies.filter(|reply| reply.starts_with("$JS.ACK.")).cloned().collect()
    }

    #[track_caller]
    fn in_short_turns(&mut self, subject: &str, body: &str) {
        self.world.listeners.push("_INBOX.costs".to_owned());
        let longest = self.longest_turn(subject, "", body);
        assert!(longest <= MAX_STEPS, "{subject}: {longest} steps in one turn");
    }

    #[track_caller]
    fn pass_in_short_turns(&mut self, seconds: i64) {
        self.now = self.now.saturating_add(Duration::from_secs(seconds.unsigned_abs()));
        self.in_short_turns("o", "x");
    }

    pub(crate) fn count(&mut self, field: &str) -> usize {
        let info = self.api("CONSUMER.INFO.s.c", "");
        info[field].as_u64().unwrap_or_else(|| panic!("{field} of {info}")) as usize
    }
}

pub(crate) const IN_MEMORY: &str = r#","storage":"memory""#;
pub(crate) const EXPLICIT: &str = r#""ack_policy":"explicit""#;

#[test]
#[ignore = "long"]
fn a_purge_of_a_stream_with_a_large_last_per_subject_consumer_runs_in_bounded_steps() {
    let mut bench = Bench::new().with_backlog(IN_MEMORY, "", MESSAGES);
    let last = format!(r#"{EXPLICIT},"deliver_policy":"last_per_subject","filter_subject":"s.>""#);
    bench.api("CONSUMER.CREATE.s.c", &config(&last));
    bench.in_short_turns("$JS.API.STREAM.PURGE.s", r#"{"filter":"s.0.*"}"#);
    let id = bench.engine.consumer_to_reset("$G", b"$JS.API.CONSUMER.RESET.s.c").expect("it runs");
    let entry = bench.engine.consumer(id).expect("it runs");
    assert!(entry.consumer.holds_deliveries(), "half of the keys are left");
    assert_eq!(bench.count("num_pending"), MESSAGES / 2);
    assert_eq!(bench.pull_all().len(), MESSAGES / 2);
}

#[test]
#[ignore = "long"]
fn ack_all_releases_many_non_contiguous_messages_in_short_turns() {
    let stream = format!(r#"{IN_MEMORY},"retention":"interest""#);
    let mut bench = Bench::new();
    bench.create("s", &format!(r#","subjects":["s.>"]{stream}"#));
    bench.consumer("s", "other", r#","filter_subject":"s.1.*""#);
    let mut bench =
        bench.with_backlog(&stream, r#""ack_policy":"all","filter_subject":"s.0.*""#, 2);
    let mut acks = bench.pull_all();
    bench.api("CONSUMER.PAUSE.s.c", r#"{"pause_until":"2100-01-01T00:00:00Z"}"#);
    bench.pass_in_short_turns(31);
    let (last, before) = (acks.pop().expect("a delivery"), acks.pop().expect("a delivery"));
    bench.in_short_turns(&before, "+ACK");
    assert_eq!(bench.count("num_ack_pending"), 1);
    assert_eq!(bench.api("STREAM.INFO.s", "")["state"]["messages"], MESSAGES / 2 + 1);
    bench.world.sent.clear();
    bench.api("CONSUMER.PAUSE.s.c", "");
    let sequence = |ack: &String| ack.split('.').nth(5).map(str::to_owned);
    assert_eq!(bench.deliveries().iter().map(sequence).collect::<Vec<_>>(), [sequence(&last)]);
}

#[test]
#[ignore = "long"]
fn after_a_deliver_subject_change_unacked_messages_are_resent_in_order_before_new_ones() {
    let push = |to: &str| format!(r#"{EXPLICIT},"deliver_subject":"{to}""#);
    let mut bench = Bench::new();
    bench.world.listeners.extend(["old", "new"].map(str::to_owned));
    let mut bench = bench.with_backlog(IN_MEMORY, &push("old"), 2);
    assert_eq!(bench.count("num_ack_pending"), MESSAGES);
    bench.world.listeners.retain(|listener| listener != "old");
    bench.world.sent.clear();
    let (taken, ()) = work_counter::of(|| {
        bench.publish_in("$G", "$JS.API.CONSUMER.CREATE.s.c", "inbox", "", config(&push("new")));
    });
    assert!(taken <= MAX_STEPS, "{taken} steps");
    bench.in_short_turns("s.0.0", "x");
    let sequences = bench.deliveries().into_iter().map(|ack| ack.split('.').nth(5)?.parse().ok());
    assert!(sequences.eq((1..=MESSAGES + 1).map(Some)));
}

#[test]
#[ignore = "long"]
fn inactive_consumer_is_deleted_only_after_its_last_ack_wait_expires() {
    let rest = format!(r#"{EXPLICIT},"inactive_threshold":5000000000,"ack_wait":60000000000"#);
    let mut bench = Bench::new().with_backlog(IN_MEMORY, &rest, 2);
    let acks = bench.pull_all();
    bench.pass_in_short_turns(40);
    bench.in_short_turns(&acks[MESSAGES - 9], "+WPI");
    for _ in 0..9 {
        bench.pass_in_short_turns(7);
        assert_eq!(bench.count("num_ack_pending"), MESSAGES);
    }
    bench.pass_in_short_turns(7);
    assert_eq!(code(&bench.api("CONSUMER.INFO.s.c", "")), 10014);
}

#[test]
#[ignore = "long"]
fn many_messages_reach_max_deliver_in_short_turns() {
    let rest = format!(r#"{EXPLICIT},"max_deliver":2"#);
    let mut bench = Bench::new().with_backlog(IN_MEMORY, &rest, 2);
    for expected in [MESSAGES, MESSAGES, 0] {
        assert_eq!(bench.pull_all().len(), expected);
        bench.pass_in_short_turns(31);
    }
    assert_eq!((bench.count("num_ack_pending"), bench.count("num_redelivered")), (0, MESSAGES));
}

#[test]
#[ignore = "long"]
fn clock_step_preserves_the_remaining_ack_wait_of_all_messages() {
    let mut bench = Bench::new().with_backlog(IN_MEMORY, EXPLICIT, 2);
    bench.pull_all();
    let wall = bench.now.wall.saturating_add(Duration::from_secs(3_600));
    bench.engine.clock_stepped(bench.now.set_wall(wall));
    bench.pass_in_short_turns(29);
    assert!(bench.pull_all().is_empty());
    bench.pass_in_short_turns(2);
    assert_eq!(bench.deliveries().len(), MESSAGES);
}

#[test]
#[ignore = "long"]
fn enabling_max_ack_pending_per_subject_on_a_large_backlog_takes_short_turns() {
    let mut bench = Bench::new().with_backlog(IN_MEMORY, EXPLICIT, MESSAGES);
    let acks = bench.pull_all();
    let ordered = format!(r#"{EXPLICIT},"metadata":{{"max_ack_pending_per_subject":"1"}}"#);
    bench.in_short_turns("$JS.API.CONSUMER.CREATE.s.c", &config(&ordered));
    for subject in ["s.1.7", "s.1.9", "s.new"] {
        bench.request(subject, "x");
    }
    assert_eq!((bench.pull_all().len(), bench.count("num_held")), (1, 2));
    bench.in_short_turns(&acks[7], "+ACK");
    assert_eq!((bench.deliveries().len(), bench.count("num_held")), (2, 1));
    bench.in_short_turns("$JS.API.CONSUMER.CREATE.s.c", &config(EXPLICIT));
    assert_eq!(bench.deliveries().len(), 3, "the waiting request gets the held message at once");
}

/// Regression test: in the turn in which it started, the consumer counted its messages and dropped
/// the messages that had expired meanwhile.
#[test]
#[ignore = "long"]
fn consumer_with_a_large_backlog_is_recovered_in_short_turns() {
    let disk = Arc::new(SimDisk::new(1));
    let filtered = format!(r#"{EXPLICIT},"filter_subject":"s.0.*""#);
    let limited = r#","max_age":100000000000"#;
    let mut bench = Bench::on(disk).with_backlog(limited, &filtered, MESSAGES);
    bench.pull_all();
    bench.now = bench.now.saturating_add(Duration::from_secs(20));
    for number in 0..MESSAGES {
        bench.publish_in("$G", &format!("s.{}.{number}", number % 2), "", "", "x");
    }
    bench.api("CONSUMER.PAUSE.s.c", r#"{"pause_until":"2100-01-01T00:00:00Z"}"#);
    let Bench { engine, world, now, .. } = &mut bench;
    while let Some(closing) = engine.remove_account_step("$G", *now, world) {
        assert_eq!(closing.run(engine.files().parallel_for(), *now), [] as [String; 0]);
    }
    *now = now.saturating_add(Duration::from_secs(90));
    let opened = engine.account_opener(&deletion::global()).expect("it is gone").open(*now);
    engine.apply_opened_account(deletion::global(), true, Some(opened), *now, world);
    while let (taken, true) = work_counter::of(|| engine.recover_account_step("$G", *now, world)) {
        assert!(taken <= MAX_STEPS, "{taken} steps to start");
    }
    engine.end_recovery("$G");
    // One turn also creates the consumer's change log.
    bench.world.listeners.push("_INBOX.costs".to_owned());
    let longest = bench.longest_turn("$JS.API.CONSUMER.INFO.s.c", "", "");
    assert!(longest <= MAX_STEPS + STEPS_OF_A_NEW_FILE, "{longest} steps in one turn");
    assert_eq!((bench.count("num_ack_pending"), bench.count("num_pending")), (0, MESSAGES / 2));
}

#[test]
fn change_to_interest_retention_indexes_all_consumer_filters_before_new_publishes() {
    const CONSUMERS: usize = 1_200;
    let mut bench = Bench::new();
    bench.create("s", r#","subjects":["s.*"],"storage":"memory""#);
    for number in 0..CONSUMERS {
        bench.consumer("s", &format!("c{number}"), &format!(r#","filter_subject":"s.{number}""#));
    }
    let update = r#"{"name":"s","subjects":["s.*"],"storage":"memory","retention":"interest"}"#;
    bench.publish_in("$G", "$JS.API.STREAM.UPDATE.s", "inbox", "", update);
    assert!(
        bench.engine.streams.values().any(|entry| entry.has_unaware_consumers()),
        "it took one turn"
    );
    for subject in ["s.0", "s.nobody", "s.999"] {
        bench.publish_in("$G", subject, "", "", "x");
    }
    bench.settle();
    assert_eq!(bench.api("STREAM.INFO.s", "")["state"]["messages"], 2);
    bench.request("$JS.API.CONSUMER.MSG.NEXT.s.c0", "1");
    bench.request(&bench.deliveries()[0], "+ACK");
    assert_eq!(bench.api("STREAM.INFO.s", "")["state"]["messages"], 1);
}
