//! Runs a mirror or a stream with sources against origins that answer at random. The stream checks
//! its invariants after every step, and the simulation checks the stream's subscriptions.
//!
//! `SIMULATION_LOG=1` prints every effect and every status, so that the output of two commits can
//! be compared.

use crate::tests::{Bench, START, config, header};
use crate::{Change, InboundMessage, StreamContext, StreamEffect, SubscriptionId};
use bytes::Bytes;
use jetstream_api::config::{
    DiscardPolicy, RetentionPolicy, StreamConsumerSource, StreamSource, SubjectTransformConfig,
};
use jetstream_api::error::{ApiError, ErrorKind};
use jetstream_api::headers;
use jetstream_api::stream::start_over::MIRROR_START_OVER;
use jetstream_store::PurgeRequest;
use jetstream_store::error::StoreError;
use jetstream_store::filter::SubjectFilter;
use jetstream_util::random::Random;
use jetstream_util::seeds;
use serde_json::{Value, json};
use std::collections::BTreeMap;
use std::time::Duration;

const STEPS: usize = 300;

/// What an origin knows about one of the stream's subscriptions.
#[derive(Default)]
struct Subscription {
    subject: Bytes,
    /// The consumer configurations of the requests with this reply subject. A reset or a deletion
    /// has `Value::Null`.
    requests: Vec<Value>,
    stream_sequence: u64,
    consumer_sequence: u64,
}

struct Simulation {
    bench: Bench,
    random: Random,
    subscriptions: BTreeMap<SubscriptionId, Subscription>,
    /// The sequence after which the most recently confirmed consumer starts.
    consumer_start: u64,
    /// Selects the origins' identity and epochs.
    history: usize,
    is_logged: bool,
}

fn pick<T: Copy>(random: &mut Random, choices: &[T]) -> T {
    choices[random.below(choices.len() as u64) as usize]
}

fn random_source(random: &mut Random, name: &str) -> StreamSource {
    let mut source = StreamSource { name: name.to_owned(), ..StreamSource::default() };
    match random.below(8) {
        0 => source.filter_subject = "a.*".to_owned(),
        1 => {
            let destination = "b.{{random(9)}}".to_owned();
            let transform = SubjectTransformConfig { source: "a.*".to_owned(), destination };
            source.subject_transforms = vec![transform].into();
        }
        2 => {
            let deliver_subject = format!("deliver.{name}");
            source.consumer = Some(StreamConsumerSource { name: "C".to_owned(), deliver_subject });
        }
        3 => source.opt_start_seq = 5,
        4 => source.opt_start_time = Some(START.wall.to_date_time()),
        _ => {}
    }
    source
}

fn random_sources(random: &mut Random) -> Vec<StreamSource> {
    let names = pick(random, &[&["A"][..], &["A"], &["B"], &["A", "B"]]);
    names.iter().map(|name| random_source(random, name)).collect()
}

impl Simulation {
    fn new(seed: u64) -> Simulation {
        let mut random = Random::new(seed);
        let mut config = config(&[]);
        if random.below(2) == 0 {
            config.mirror = Some(random_source(&mut random, "A"));
            config.mirror_direct = random.below(3) > 0;
        } else {
            config.sources = random_sources(&mut random);
            config.retention =
                pick(&mut random, &[RetentionPolicy::Limits, RetentionPolicy::WorkQueue]);
        }
        if random.below(3) == 0 {
            config.max_msgs = 4;
            config.discard = DiscardPolicy::New;
        }

        let mut bench = Bench::with(config, StreamContext { seed, ..StreamContext::default() });
        if random.below(4) == 0 {
            bench.stream.set_emptied();
        }
        if random.below(3) == 0 {
            bench.stream.replicate(Default::default(), START);
            bench.stream.set_leads(true, START);
        }
        let is_logged = std::env::var_os("SIMULATION_LOG").is_some();
        let subscriptions = BTreeMap::new();
        Simulation { bench, random, subscriptions, consumer_start: 0, history: 0, is_logged }
    }

    fn is_one_in(&mut self, count: u64) -> bool {
        self.random.below(count) == 0
    }

    fn step(&mut self) {
        let now = self.bench.now;
        let action = if self.subscriptions.is_empty() { 60 } else { 0 };
        match action + self.random.below(100 - action) {
            0..60 => self.send_from_origin(),
            60..82 => {
                let millis =
                    pick(&mut self.random, &[200, 200, 1_000, 2_200, 4_000, 12_000, 31_000]);
                self.bench.wait(Duration::from_millis(millis));
            }
            82..92 => self.commit_proposals(),
            92..94 => self.update_config(),
            94 => self.history = self.random.below(4) as usize,
            95 => _ = self.bench.stream.store_failed(StoreError::NoSpace("full".to_owned())),
            96 if self.bench.stream.is_replicated() => {
                self.bench.stream.set_leads(false, now);
                self.bench.stream.set_leads(true, now);
            }
            96 => self.bench.stream.start(now),
            97 => {
                let wall = now.wall.saturating_add(Duration::from_secs(1_000));
                self.bench.stream.clock_stepped(self.bench.now.set_wall(wall));
            }
            _ if self.bench.stream.is_replicated() => self.commit_proposals(),
            _ => {
                let request = PurgeRequest { filter: SubjectFilter::All, below: 0.into(), keep: 1 };
                // A stream with a write error refuses the purge.
                _ = self.bench.stream.purge(request, now);
            }
        }
        self.bench.stream.check_invariants();
        self.take_effects();
    }

    fn send_from_origin(&mut self) {
        let ids: Vec<_> = self.subscriptions.keys().copied().collect();
        let id = pick(&mut self.random, &ids);
        let message = match self.subscriptions[&id].requests.len() as u64 {
            0 if self.is_one_in(4) => self.control_message(id),
            0 => self.delivery(id),
            count => {
                let request = self.random.below(count) as usize;
                self.response(self.subscriptions[&id].requests[request].clone())
            }
        };
        self.bench.stream.received(id, message, self.bench.now);
    }

    fn response(&mut self, mut config: Value) -> InboundMessage {
        if self.is_one_in(25) {
            return InboundMessage { payload: "not JSON".into(), ..InboundMessage::default() };
        }
        if self.is_one_in(5) {
            let kinds = [
                ErrorKind::RequiredApiLevel,
                ErrorKind::RequiredApiLevel,
                ErrorKind::ConsumerStreamIdentityMismatch,
                ErrorKind::ClusterNotAvail,
                ErrorKind::StreamNotFound,
            ];
            let body = json!({ "error": ApiError::from(pick(&mut self.random, &kinds)) });
            return InboundMessage {
                payload: body.to_string().into(),
                ..InboundMessage::default()
            };
        }

        let requested = config["opt_start_seq"].as_u64().unwrap_or(1) - 1;
        self.consumer_start = requested + pick(&mut self.random, &[0, 0, 0, 0, 3]);
        if config.is_null() {
            let policy = if self.is_one_in(8) { "none" } else { "flow_control" };
            config = json!({ "ack_policy": policy });
        }
        if self.is_one_in(2) {
            config["durable_name"] = "C".into();
        }
        let delivered = json!({ "stream_seq": self.consumer_start });
        let body = json!({ "name": "C", "config": config, "delivered": delivered });

        let history = json!({
            "epochs": (["a:1", "a:1,b:4", "c:1", "a:1"][self.history]),
            "first": pick(&mut self.random, &[1, 1, self.consumer_start + 1]),
            "last": pick(&mut self.random, &[2, 1_000, 1_000]),
            "is_writer": !self.is_one_in(4),
            "gapless_after": pick(&mut self.random, &[None, Some(0)]),
        });
        let history = history.to_string();
        let identity = ["first", "first", "second", "third"][self.history];
        let fields = [(headers::STREAM_IDENTITY, identity), (headers::STREAM_EPOCHS, &history)];
        let header = header(&fields[..pick(&mut self.random, &[0, 1, 2, 2, 2])]);
        InboundMessage { header, payload: body.to_string().into(), ..InboundMessage::default() }
    }

    fn delivery(&mut self, id: SubscriptionId) -> InboundMessage {
        let random = &mut self.random;
        let subscription = self.subscriptions.get_mut(&id).expect("subscribed");
        subscription.consumer_sequence += 1;
        subscription.stream_sequence += 1;
        let (mut count, mut subject, mut fields) = ("1", "a.x", &[][..]);
        match random.below(40) {
            0..3 => subscription.stream_sequence += 2,
            3..5 => subscription.stream_sequence = subscription.stream_sequence.max(3) - 2,
            5 => subscription.consumer_sequence += 1,
            6 => subscription.consumer_sequence = 1,
            7 => count = "01",
            8 => count = "2",
            9 => subject = "other",
            10 => fields = &[("Nats-Rollup", "invalid")],
            11 => fields = &[("Nats-Msg-Id", "repeated")],
            _ => {}
        }

        let Subscription { stream_sequence, consumer_sequence, .. } = subscription;
        let time = self.bench.now.wall.nanos();
        let pending = pick(random, &[0, 20, 5_000, 5_000]);
        let reply =
            format!("$JS.ACK.A.C.{count}.{stream_sequence}.{consumer_sequence}.{time}.{pending}");
        let (subject, header) = (subject.into(), header(fields));
        InboundMessage {
            subject,
            reply: reply.into(),
            header,
            payload: "x".into(),
            ..InboundMessage::default()
        }
    }

    fn control_message(&mut self, id: SubscriptionId) -> InboundMessage {
        let delivered = self.subscriptions[&id].consumer_sequence;
        let heartbeat = |delivered: u64, more: &str| {
            format!("NATS/1.0 100 Idle Heartbeat\r\nNats-Last-Consumer: {delivered}\r\n{more}\r\n")
        };
        let (header, reply) = match self.random.below(16) {
            0 => (headers::ORIGIN_STEPS_DOWN.to_owned(), ""),
            1 => (heartbeat(0, ""), ""),
            2 => (heartbeat(delivered, "Nats-New-Epoch: 1\r\n"), ""),
            3..7 => ("NATS/1.0 100 FlowControl Request\r\n\r\n".to_owned(), "$JS.FC.A.C.x"),
            7..13 => (heartbeat(delivered, "Nats-Consumer-Stalled: $JS.FC.A.C.x\r\n"), ""),
            _ => (heartbeat(delivered, ""), ""),
        };
        InboundMessage { header: header.into(), reply: reply.into(), ..InboundMessage::default() }
    }

    /// Commits a leader's proposals. The leader steps down if it cannot apply a proposal.
    fn commit_proposals(&mut self) {
        let Bench { stream, now } = &mut self.bench;
        for change in stream.take_proposals() {
            if self.is_logged {
                println!("{change:?}");
            }
            let applied = match change {
                Change::Message(message) => stream.apply_committed(&message, true, *now),
                Change::Gap { first, count } => stream.apply_gap(first, count, *now),
                Change::Epochs(changes) => {
                    stream.apply_epochs(&changes);
                    Ok(())
                }
                _ => Ok(()),
            };
            if applied.is_err() {
                stream.set_leads(false, *now);
                return stream.set_leads(true, *now);
            }
        }
    }

    fn update_config(&mut self) {
        let mut config = self.bench.stream.config().clone();
        if config.mirror.is_none() {
            config.sources.truncate(self.random.below(3) as usize);
            for source in random_sources(&mut self.random) {
                let is_same = |it: &StreamSource| {
                    it.name == source.name
                        && it.filter_subject == source.filter_subject
                        && it.subject_transforms == source.subject_transforms
                };
                if !config.sources.iter().any(is_same) {
                    config.sources.push(source);
                }
            }
        } else if self.is_one_in(8) {
            config.mirror = None;
            config.mirror_direct = false;
        } else {
            let starts_over = (!config.starts_over()).to_string();
            config.metadata = BTreeMap::from([(MIRROR_START_OVER.to_owned(), starts_over)]).into();
        }
        self.bench.stream.update_config(config, self.bench.now).expect("a memory store");
    }

    fn take_effects(&mut self) {
        let effects = self.bench.effects();
        if self.is_logged {
            let Bench { stream, now } = &mut self.bench;
            let findings = stream.findings(*now);
            println!("{effects:?} {:?} {:?}", stream.mirror_info(*now), stream.sources_info(*now));
            println!("{:?} {:?} {findings:?}", stream.next_deadline(*now), stream.served_origin());
            println!("{:?} {:?}", stream.state(), stream.export_epochs());
        }

        for effect in effects {
            match effect {
                StreamEffect::Subscribe { id, subject } => {
                    let stream_sequence = self.consumer_start;
                    let new = Subscription { subject, stream_sequence, ..Subscription::default() };
                    assert!(self.subscriptions.insert(id, new).is_none(), "{id:?} is reused");
                }
                StreamEffect::Unsubscribe { id } => _ = self.subscriptions.remove(&id),
                StreamEffect::Send(request) => {
                    let mut subscriptions = self.subscriptions.values_mut();
                    if let Some(inbox) = subscriptions.find(|it| it.subject == request.reply) {
                        let body: Value =
                            serde_json::from_slice(&request.payload).unwrap_or(Value::Null);
                        inbox.requests.push(body["config"].clone());
                    }
                }
                _ => {}
            }
        }
    }
}

#[test]
fn random_origins_break_no_invariant_and_a_deleted_stream_leaves_no_subscription() {
    for seed in seeds::chosen(0..40) {
        println!("seed {seed}");
        let mut simulation = Simulation::new(seed);
        for _ in 0..STEPS {
            simulation.step();
        }

        simulation.bench.stream.start_delete(simulation.bench.now).expect("a memory store");
        simulation.take_effects();
        assert!(simulation.subscriptions.is_empty(), "seed {seed}");
    }
}
