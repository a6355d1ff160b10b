//! Strategies for single operations. There are few names and subjects, so that operations interact.
//!
//! Stream `A` takes `a.>`, `B` takes `b.>`, and `M` mirrors or sources them. Consumers `C` and `D`
//! are pulled from, and `P` pushes. Only lists of settings shrink: each attempt costs a run.

use super::vocabulary::{self as table, setting};
use super::{Action, Fields, Step, User};
use proptest::collection::vec;
use proptest::prelude::*;
use serde_json::{Value, json};
use std::fmt::Debug;
use std::iter;
use std::ops::RangeInclusive;

/// One step, or several that make sense only together.
pub type Operation = BoxedStrategy<Vec<Step>>;
/// Names to choose from. A name that is repeated is chosen more often.
pub type Names = &'static [&'static str];

/// A table with one setting, which has no fields.
pub const PLAIN: &str = "";
pub const SUBJECTS: Names = &["a.x", "a.x", "a.x", "a.y", "a.y", "a.z.1", "a.z.2"];
pub const PAYLOADS: Names =
    &["", "1", "two", "three", "a payload that is longer than forty bytes."];

/// Generates operations. A percentage of their settings is empty, zero, extreme or invalid.
#[derive(Clone, Copy)]
pub struct Operations {
    pub odd_percent: u32,
}

impl Operations {
    /// Chooses a number of settings from a table.
    pub fn some(self, table: &'static str, count: RangeInclusive<usize>) -> BoxedStrategy<Fields> {
        vec(setting(table, self.odd_percent), count).prop_map(merged).boxed()
    }

    /// Creates a stream with a setting of the table `base`, and a few others.
    pub fn create_stream(self, name: &'static str, base: &'static str) -> Operation {
        let subjects = [format!("{}.>", name.to_lowercase())];
        let usual = fields(json!({"subjects": subjects, "allow_direct": true}));
        let parts = vec![Just(usual).boxed(), self.some(table::STREAM, 0..=3), setting(base, 0)];
        stream("STREAM.CREATE", name, parts.prop_map(merged).boxed())
    }

    /// Changes a setting of a stream.
    pub fn update_stream(self, name: &'static str, table: &'static str) -> Operation {
        stream("STREAM.UPDATE", name, self.some(table, 1..=1))
    }

    /// Creates or updates `M` as a mirror or with a source, which has a setting of `origin`.
    pub fn copy(self, call: &'static str, origin: &'static str) -> Operation {
        let source = vec![setting(origin, 0), self.some(table::SOURCE, 0..=1)].prop_map(merged);
        let config = (source, pick(0..4)).prop_map(|(source, kind)| match kind {
            0 | 1 => json!({"mirror": source, "allow_direct": true}),
            2 => json!({"sources": [source], "allow_direct": true}),
            _ => json!({"sources": [source, {"name": "B"}], "max_msgs_per_subject": 2}),
        });
        // The Go server asks the origin for a consumer after a random delay.
        waiting(300, stream(call, "M", config.prop_map(fields).boxed()))
    }

    /// Creates a consumer with a setting of the table `base`, and a few others.
    pub fn create_consumer(self, names: Names, base: &'static str) -> Operation {
        let call = pick(["CONSUMER.CREATE", "CONSUMER.CREATE", "CONSUMER.DURABLE.CREATE"]);
        let parts = vec![
            setting(r#""ack_policy": ["explicit"], "ack_wait": [HOUR]"#, 0),
            self.some(table::CONSUMER_START, 0..=1),
            self.some(table::CONSUMER, 0..=2),
            setting(base, 0),
        ];
        let request = self.some(table::CONSUMER_REQUEST, 0..=1);
        let choices = (call, name(names), parts.prop_map(merged), request);
        single(choices.prop_map(|(call, on, mut config, request)| {
            if on.ends_with(".P") {
                config.entry("deliver_subject").or_insert(json!(format!("push.{on}")));
            }
            Action::Consumer { call: call.into(), on, config, request }
        }))
    }

    /// Changes a setting of a consumer.
    pub fn update_consumer(self, names: Names, table: &'static str) -> Operation {
        single((name(names), self.some(table, 1..=1)).prop_map(|(on, config)| {
            let request = fields(json!({"action": "update"}));
            Action::Consumer { call: "CONSUMER.CREATE".into(), on, config, request }
        }))
    }

    /// Makes one of the calls with a setting of the table, or now and then without a body.
    pub fn api(self, calls: Names, names: Names, table: &'static str) -> Operation {
        let body = one_of(vec![(7, self.some(table, 1..=1)), (1, self.some(table, 0..=0))]);
        let choices = (name(calls), name(names), body);
        single(choices.prop_map(|(call, on, body)| Action::Api { call, on, body }))
    }

    /// Publishes with headers from the table.
    pub fn publish(self, subjects: Names, payloads: Names, table: &'static str) -> Operation {
        let headers = one_of(vec![(3, self.some(table, 1..=1)), (1, self.some(table, 1..=2))]);
        let choices = (name(subjects), name(payloads), headers);
        single(choices.prop_map(|(subject, payload, headers)| Action::Publish {
            subject,
            payload,
            headers,
            fast: String::new(),
        }))
    }

    /// Publishes an atomic or a fast batch, which may have a gap before its end.
    pub fn batch(self) -> Operation {
        let publish = |table| self.publish(SUBJECTS, PAYLOADS, table);
        let messages = vec(one_of(vec![(3, publish(PLAIN)), (1, publish(table::HEADERS))]), 1..=4);
        let flow = pick([None, None, Some("1.ok"), Some("2.fail")]);
        let end = pick([("1", 2), ("1", 2), ("eob", 3)]);
        let choices = (messages, pick(100..1000), flow, end, pick([0, 0, 0, 0, 1]));
        let batch = choices.prop_map(|(messages, id, flow, (commit, last_operation), gap)| {
            let mut steps = messages.concat();
            let count = steps.len();
            for (number, step) in (1..).zip(&mut steps) {
                let Action::Publish { headers, fast, .. } = &mut step.action else { continue };
                let is_last = number == count;
                let sequence = if is_last { number + gap } else { number };

                if let Some(flow) = flow {
                    let operation = if is_last { last_operation } else { u8::from(number > 1) };
                    *fast = format!(".b{id}.{flow}.{sequence}.{operation}.$FI");
                    continue;
                }
                headers.insert("Nats-Batch-Id".into(), json!(format!("b{id}")));
                headers.insert("Nats-Batch-Sequence".into(), json!(sequence.to_string()));
                if is_last {
                    headers.insert("Nats-Batch-Commit".into(), json!(commit));
                }
            }
            steps
        });
        batch.boxed()
    }

    /// Takes a snapshot of `A`, and restores it.
    pub fn backup(self) -> Operation {
        let body = self.some(table::SNAPSHOT, 0..=1);
        single(body.prop_map(|body| Action::Backup { on: "A".into(), body }))
    }
}

/// Answers one of the latest deliveries.
pub fn ack(bodies: Names) -> Operation {
    let choices = (pick([0, 0, 0, 1, 1, 2, 3, 5]), name(bodies));
    single(choices.prop_map(|(back, body)| Action::Ack { back, body }))
}

/// Subscribes to one of the subjects.
pub fn subscribe(subjects: Names) -> Operation {
    single(name(subjects).prop_map(Action::Subscribe))
}

/// Takes an action that has no choices.
pub fn just(action: Action) -> Operation {
    single(Just(action))
}

/// Makes a user other than the owner perform an operation.
pub fn by(by: User, operation: Operation) -> Operation {
    each_step(operation, move |step| Step { by, ..step })
}

/// Gives timers some time after each step of an operation.
pub fn waiting(wait_ms: u64, operation: Operation) -> Operation {
    each_step(operation, move |step| Step { wait_ms, ..step })
}

/// Joins operations into one, which shrinking does not take apart.
pub fn together(operations: Vec<Operation>) -> Operation {
    operations.prop_map(|steps| steps.concat()).boxed()
}

/// Chooses a value, and keeps it while shrinking.
pub fn pick<T: Clone + Debug + 'static>(values: impl IntoIterator<Item = T>) -> BoxedStrategy<T> {
    proptest::sample::select(Vec::from_iter(values)).no_shrink().boxed()
}

/// Chooses a strategy by weight. Unlike `prop_oneof`, it does not try the others while shrinking.
pub fn one_of<T: Debug + 'static>(choices: Vec<(u32, BoxedStrategy<T>)>) -> BoxedStrategy<T> {
    let repeated = |(weight, choice)| iter::repeat_n(choice, weight as usize);
    pick(choices.into_iter().flat_map(repeated)).prop_flat_map(|choice| choice).boxed()
}

fn stream(call: &'static str, name: &'static str, config: BoxedStrategy<Fields>) -> Operation {
    single(config.prop_map(|config| Action::Stream { call: call.into(), on: name.into(), config }))
}

fn single(action: impl Strategy<Value = Action> + 'static) -> Operation {
    action.prop_map(|action| vec![Step { action, by: User::Owner, wait_ms: 0 }]).boxed()
}

fn each_step(operation: Operation, change: impl Fn(Step) -> Step + 'static) -> Operation {
    operation.prop_map(move |steps| steps.into_iter().map(&change).collect()).boxed()
}

fn name(names: Names) -> BoxedStrategy<String> {
    pick(names.iter().map(|name| name.to_string()))
}

fn merged(parts: Vec<Fields>) -> Fields {
    parts.into_iter().flatten().collect()
}

fn fields(object: Value) -> Fields {
    object.as_object().expect("an object").clone()
}
