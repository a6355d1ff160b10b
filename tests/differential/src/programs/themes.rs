//! Whole programs: a set-up, and then everyday work mixed with the operations of one theme.

use super::steps::{Names, Operation, Operations, PAYLOADS, PLAIN, SUBJECTS};
use super::steps::{ack, by, just, one_of, subscribe, together, waiting};
use super::{Action, Program, User, vocabulary as table};
use crate::mode::Mode;
use clap::ValueEnum;
use proptest::prelude::*;
use proptest::strategy::ValueTree;
use proptest::test_runner::{Config, RngAlgorithm, TestRng, TestRunner};
use std::iter;

/// The operations of a program between its set-up and its final reads.
const LENGTH: usize = 30;

const A: Names = &["A"];
const STREAMS: Names = &["A", "A", "A", "B"];
const PULLED: Names = &["A.C", "A.C", "A.D"];
const CONSUMERS: Names = &["A.C", "A.C", "A.D", "A.P"];
const NEXT: Names = &["CONSUMER.MSG.NEXT"];
const GETS: Names = &["STREAM.MSG.GET", "DIRECT.GET"];

/// Generates the operations of the set-up, which must succeed.
const USUAL: Operations = Operations { odd_percent: 0 };
const MIXED: Operations = Operations { odd_percent: 15 };
const ODD: Operations = Operations { odd_percent: 70 };

/// What a program concentrates on. The last digit of the seed chooses it.
#[derive(Clone, Copy, PartialEq, Eq, Debug, ValueEnum)]
pub enum Theme {
    Restarts,
    Interest,
    WorkQueue,
    KeyValue,
    Sources,
    Batches,
    Priorities,
    Tenants,
    Timers,
    Validation,
}

/// Returns the program of a seed, with the ways to shrink it.
pub fn generate(seed: u64, mode: Mode) -> Box<dyn ValueTree<Value = Program>> {
    let theme = Theme::of(seed);
    let work = one_of([everyday(), theme.operations()].concat());
    let mut operations = theme.set_up();
    operations.extend(iter::repeat_n(work, LENGTH));
    operations.extend([just(Action::Connections), just(Action::ReadAll)]);

    // Each flag says whether an operation is kept, and the flags shrink before the operations do.
    // They are in reverse order, so that later operations, which may need earlier ones, are dropped
    // first.
    let flags = vec![proptest::bool::weighted(1.0); operations.len()];
    let programs = (flags, operations).prop_map(move |(flags, operations)| {
        let kept = flags.into_iter().rev().zip(operations).filter(|(is_kept, _)| *is_kept);
        let steps = kept.flat_map(|(_, steps)| steps);
        Program { steps: steps.filter_map(|step| mode.restrict(step)).collect() }
    });

    let random = TestRng::from_seed(RngAlgorithm::ChaCha, &seed.to_le_bytes().repeat(4));
    let mut runner = TestRunner::new_with_rng(Config::default(), random);
    Box::new(programs.new_tree(&mut runner).expect("no strategy rejects a value"))
}

impl Theme {
    /// Returns the theme of a seed's program.
    pub fn of(seed: u64) -> Theme {
        let themes = Theme::value_variants();
        themes[(seed % themes.len() as u64) as usize]
    }

    fn set_up(self) -> Vec<Operation> {
        let stream = match self {
            Theme::Interest => r#""retention": ["interest"]"#,
            Theme::WorkQueue => r#""retention": ["workqueue"]"#,
            Theme::Restarts => r#""retention": ["limits", "limits", "interest", "workqueue"]"#,
            Theme::KeyValue => {
                r#""max_msgs_per_subject": [1, 3], "discard": ["new"], "allow_rollup_hdrs": [true]"#
            }
            // Disable direct gets, or either the origin or its mirror would answer them, at random.
            Theme::Sources => r#""allow_direct": [false]"#,
            Theme::Batches => r#""allow_atomic": [true], "allow_batched": [true]"#,
            Theme::Timers => {
                r#""allow_msg_ttl": [true], "allow_msg_schedules": [true], "discard": ["old"]"#
            }
            _ => PLAIN,
        };
        let [first, second] = match self {
            Theme::WorkQueue => [
                r#""filter_subject": ["a.x"], "filter_subjects": [null], "ack_policy": ["explicit"], "deliver_policy": ["all"], "opt_start_seq": [0], "opt_start_time": [null]"#,
                r#""filter_subject": ["a.y", "a.z.*"], "filter_subjects": [null]"#,
            ],
            Theme::Priorities => [
                r#""priority_groups": [["g"]], "priority_policy": ["overflow", "pinned_client", "prioritized"]"#,
                PLAIN,
            ],
            _ => [PLAIN, PLAIN],
        };

        let mut operations = vec![
            USUAL.create_stream("A", stream),
            subscribe(&["push.A.P"]),
            publish(),
            publish(),
            USUAL.create_consumer(&["A.C"], first),
            USUAL.create_consumer(&["A.D", "A.P"], second),
            publish(),
            publish(),
        ];
        let counters = r#""allow_msg_counter": [true]"#;
        match self {
            Theme::Batches => operations.push(USUAL.create_stream("B", counters)),
            Theme::Sources => operations.extend([
                USUAL.create_stream("B", PLAIN),
                MIXED.copy("STREAM.CREATE", r#""name": ["A"]"#),
            ]),
            _ => {}
        }
        operations
    }

    /// Returns what the theme adds to everyday work, whose weights add up to about 100.
    fn operations(self) -> Vec<(u32, Operation)> {
        match self {
            Theme::Restarts => vec![
                (5, together(vec![just(Action::Restart), subscribe(&["push.A.P"])])),
                (3, MIXED.backup()),
                (2, MIXED.api(&["STREAM.LEADER.STEPDOWN"], A, table::STEP_DOWN)),
                (3, MIXED.api(&["CONSUMER.LEADER.STEPDOWN"], CONSUMERS, table::STEP_DOWN)),
            ],
            Theme::Interest | Theme::WorkQueue => vec![(10, ack(&["+ACK", "-NAK"]))],
            Theme::KeyValue => key_value(),
            Theme::Sources => sources(),
            Theme::Batches => vec![
                (20, MIXED.batch()),
                (15, MIXED.publish(&["b.x", "b.y"], &["", "", "", "1"], table::INCREMENT)),
            ],
            Theme::Priorities => vec![
                (40, MIXED.api(NEXT, &["A.C"], table::GROUP_PULL)),
                (6, MIXED.api(&["CONSUMER.UNPIN"], PULLED, table::UNPIN)),
            ],
            Theme::Tenants => tenants(),
            Theme::Timers => timers(),
            Theme::Validation => validation(),
        }
    }
}

fn publish() -> Operation {
    USUAL.publish(SUBJECTS, PAYLOADS, PLAIN)
}

fn everyday() -> Vec<(u32, Operation)> {
    vec![
        (20, publish()),
        (8, MIXED.publish(SUBJECTS, PAYLOADS, table::HEADERS)),
        (15, MIXED.api(NEXT, PULLED, table::PULL)),
        (12, ack(&["+ACK", "", "-NAK", "-NAK", "+TERM"])),
        (3, ack(&["+WPI", "+NXT", "+NXT 2", "+TERM why", "-NAK 1h", "-NAK x", "+OK", "x"])),
        (4, MIXED.update_stream("A", table::STREAM)),
        (4, MIXED.api(&["STREAM.PURGE"], A, table::PURGE)),
        (4, MIXED.api(&["STREAM.MSG.DELETE"], A, table::DELETE)),
        (4, MIXED.api(GETS, A, table::GET)),
        (3, MIXED.api(&["DIRECT.GET"], A, table::GET_MANY)),
        (2, MIXED.api(&["STREAM.INFO"], A, table::STREAM_INFO)),
        (5, MIXED.create_consumer(&["A.C", "A.D", "A.P"], PLAIN)),
        (4, MIXED.update_consumer(CONSUMERS, table::CONSUMER)),
        (3, MIXED.api(&["CONSUMER.INFO", "CONSUMER.DELETE"], CONSUMERS, table::NOTHING)),
        (1, MIXED.api(&["CONSUMER.PAUSE"], CONSUMERS, table::PAUSE)),
        (2, MIXED.api(&["CONSUMER.RESET"], CONSUMERS, table::RESET)),
        (2, subscribe(&["push.A.P", "push.A.P workers", "copy.>"])),
        (1, just(Action::Unsubscribe("push".into(), None))),
        (1, just(Action::Unsubscribe("pull".into(), None))),
    ]
}

fn key_value() -> Vec<(u32, Operation)> {
    let watch = r#""deliver_policy": ["last_per_subject"], "filter_subject": ["a.>", "a.x"], "ack_policy": ["none"]"#;
    let stop_watch = USUAL.api(&["CONSUMER.DELETE"], &["A.P"], PLAIN);
    vec![
        (30, USUAL.publish(SUBJECTS, PAYLOADS, table::KEY_VALUE)),
        (10, MIXED.api(&["DIRECT.GET"], &["A.a.x", "A.a.y", "A.a.z.1", "A.a.*"], table::NOTHING)),
        (10, MIXED.api(&["DIRECT.GET"], A, table::GET_MANY)),
        (6, together(vec![stop_watch, USUAL.create_consumer(&["A.P"], watch)])),
    ]
}

fn sources() -> Vec<(u32, Operation)> {
    let imported = r#""name": ["A"], "external": [{"api": "owner.api", "deliver": "push.copy"}]"#;
    vec![
        (8, USUAL.publish(&["b.x"], PAYLOADS, PLAIN)),
        (3, MIXED.copy("STREAM.UPDATE", r#""name": ["A"]"#)),
        (2, by(User::Neighbour, USUAL.copy("STREAM.CREATE", imported))),
        (3, MIXED.update_stream("M", table::STREAM)),
        (5, MIXED.api(GETS, &["M"], table::GET)),
        (3, MIXED.api(&["STREAM.PURGE"], &["M"], table::PURGE)),
        (2, MIXED.api(&["STREAM.MSG.DELETE"], &["M"], table::DELETE)),
        (3, MIXED.api(&["STREAM.INFO", "STREAM.INFO", "STREAM.DELETE"], &["M"], PLAIN)),
    ]
}

fn tenants() -> Vec<(u32, Operation)> {
    let messaging = one_of(vec![
        (3, subscribe(&["news.x", "news.secret", "news.*", "news.>", "echo", "elsewhere"])),
        (5, USUAL.publish(&["news.x", "news.secret", "echo", "old.x"], PAYLOADS, PLAIN)),
        (1, just(Action::Unsubscribe("echo".into(), Some(2)))),
    ]);
    let anything = one_of(vec![(2, one_of(everyday())), (1, messaging.clone())]);
    vec![
        (40, messaging),
        (120, by(User::Guest, anything.clone())),
        (70, by(User::Limited, anything)),
    ]
}

/// Each operation waits for its timer to fire and then stops it, so that no timer fires during a
/// later step.
fn timers() -> Vec<(u32, Operation)> {
    let short_age = r#""max_age": [100000000], "duplicate_window": [100000000], "subject_delete_marker_ttl": [0]"#;
    let expire = vec![
        waiting(300, USUAL.api(&["STREAM.INFO"], A, PLAIN)),
        waiting(600, USUAL.update_stream("A", short_age)),
        USUAL.update_stream("A", r#""max_age": [0], "duplicate_window": [HOUR]"#),
    ];
    let short_wait = r#""ack_wait": [1000000], "backoff": [null], "max_deliver": [1, 2]"#;
    let redeliver = vec![
        waiting(300, USUAL.update_consumer(&["A.C"], short_wait)),
        USUAL.update_consumer(&["A.C"], r#""ack_wait": [HOUR]"#),
    ];
    let short_pull = r#""batch": [1, 10], "expires": [100000000], "no_wait": [true, false]"#;
    vec![
        (2, together(expire)),
        (4, together(redeliver)),
        (5, waiting(150, USUAL.api(NEXT, PULLED, short_pull))),
        (3, waiting(100, ack(&["-NAK 20ms", r#"-NAK {"delay": 20000000}"#]))),
        (2, waiting(1400, USUAL.publish(SUBJECTS, PAYLOADS, r#""Nats-TTL": ["1s"]"#))),
        (5, waiting(350, MIXED.publish(SUBJECTS, PAYLOADS, table::SCHEDULE))),
    ]
}

fn validation() -> Vec<(u32, Operation)> {
    let delete_stream = USUAL.api(&["STREAM.DELETE"], &["B"], PLAIN);
    let delete_consumer = USUAL.api(&["CONSUMER.DELETE"], &["A.D"], PLAIN);
    let unnamed = r#""name": ["E"], "inactive_threshold": [HOUR]"#;
    let administration = one_of(vec![
        (1, ODD.api(&["SERVER.REMOVE", "SERVER.EVACUATE"], &[""], table::PEER)),
        (1, ODD.api(&["ACCOUNT.STREAM.MOVE"], &["@account.A"], table::MOVE)),
        (1, ODD.api(&["ACCOUNT.STREAM.CANCEL_MOVE"], &["@account.A"], PLAIN)),
        (1, ODD.api(&["ACCOUNT.PURGE"], &["@account"], PLAIN)),
        (1, ODD.api(&["META.RESCUE"], &[""], r#""quorum_needed": [0, -1, MAX]"#)),
        (1, ODD.api(&["META.LEADER.STEPDOWN"], &[""], table::STEP_DOWN)),
    ]);
    vec![
        (50, together(vec![ODD.create_stream("B", PLAIN), delete_stream])),
        (10, ODD.create_stream("B", PLAIN)),
        (40, ODD.update_stream("A", table::STREAM)),
        (40, together(vec![delete_consumer, ODD.create_consumer(&["A.D"], PLAIN)])),
        (20, ODD.create_consumer(&["A.P", "A.P", "B.C", "A.F.a.x"], PLAIN)),
        (4, ODD.create_consumer(A, unnamed)),
        (30, ODD.update_consumer(CONSUMERS, table::CONSUMER)),
        (20, ODD.publish(SUBJECTS, PAYLOADS, table::HEADERS)),
        (10, ODD.api(NEXT, CONSUMERS, table::PULL)),
        (10, ODD.api(GETS, STREAMS, table::GET)),
        (6, ODD.api(GETS, STREAMS, table::GET_MANY)),
        (6, ODD.api(&["INFO"], &[""], table::NOTHING)),
        (10, MIXED.api(&["STREAM.NAMES", "STREAM.LIST"], &[""], table::LIST)),
        (10, MIXED.api(&["CONSUMER.NAMES", "CONSUMER.LIST"], STREAMS, table::LIST)),
        (4, ODD.api(&["STREAM.DELETE", "STREAM.CANCEL_MOVE"], STREAMS, table::NOTHING)),
        (2, ODD.api(&["STREAM.RESTORE"], STREAMS, table::RESTORE)),
        (3, ODD.api(&["STREAM.PEER.REMOVE", "STREAM.PEER.EVACUATE"], STREAMS, table::PEER)),
        (3, ODD.api(&["CONSUMER.PEER.REMOVE", "CONSUMER.PEER.EVACUATE"], CONSUMERS, table::PEER)),
        (6, by(User::System, administration)),
    ]
}
