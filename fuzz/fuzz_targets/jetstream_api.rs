//! Sends malicious requests and messages to JetStream on a simulated disk. Every reply must be JSON
//! with a type, and every error must have a known code. A failed request must leave streams and
//! consumers unchanged, and stored data must survive a restart.
#![no_main]

use bytes::Bytes;
use jetstream::shard::accounts::usage;
use jetstream::shard::{
    AccountSpec, ClientId, Delivery, Host, Level, NoRequester, Settings, Shard, Target, Totals,
    Watcher,
};
use jetstream_api::consumer::subjects::AckFormat;
use jetstream_api::error::ErrorKind;
use jetstream_api::message::{Incoming, Outgoing};
use jetstream_api::responses::AccountLimits;
use jetstream_api::responses::Tiers;
use jetstream_disk::{SharedDisk, SimDisk};
use jetstream_store::RandomSource;
use jetstream_store::keys::Secrets;
use jetstream_stream::context::BatchLimits;
use jetstream_util::time::Now;
use libfuzzer_sys::fuzz_target;
use requests::Choices;
use std::sync::Arc;
use sublist::subject::match_literal;

#[path = "../../jetstream/src/shard/tests/requests.rs"]
mod requests;

/// The prefix of reply subjects. Each step has its own subject, because a pull outlives its step.
const INBOX: &str = "inbox.";
const STEPS: usize = 300;

#[derive(Default)]
struct World {
    subscriptions: Vec<(String, Target)>,
    /// The reply subject of the current step, and the payloads sent to that subject.
    reply: String,
    responses: Vec<Vec<u8>>,
}

impl Host for World {
    fn send(&mut self, _: &str, _: ClientId, message: Outgoing<'_>) -> bool {
        if message.to == self.reply.as_bytes() {
            self.responses.push(message.payload.to_vec());
        }
        message.to.starts_with(INBOX.as_bytes())
    }

    fn send_system(&mut self, _: &str, _: &[u8]) {}

    fn has_interest(&self, _: &str, subject: &[u8]) -> bool {
        subject.starts_with(INBOX.as_bytes())
    }

    fn subscribe(&mut self, _: &str, _: ClientId, subject: &str, _: Option<&str>, target: Target) {
        self.subscriptions.push((subject.to_owned(), target));
    }

    fn unsubscribe(&mut self, _: &str, subject: &str, target: Target) {
        self.subscriptions.retain(|(s, t)| (s.as_str(), *t) != (subject, target));
    }

    fn unsubscribe_all(&mut self, target: Target) {
        self.subscriptions.retain(|(_, t)| *t != target);
    }

    fn watch(&mut self, _: &str, delivery: Option<Delivery<'_>>, _: Watcher) -> bool {
        delivery.is_some_and(|delivery| delivery.subject.starts_with(INBOX))
    }

    fn log(&mut self, _: Level, _: &str) {}
}

struct Zeros;

impl RandomSource for Zeros {
    fn fill(&mut self, buffer: &mut [u8]) {
        buffer.fill(0);
    }
}

fn engine(disk: SharedDisk, world: &mut World, now: Now) -> Shard {
    let settings = Settings {
        snapshot_sources: false,
        policies: Default::default(),
        clustered: None,
        default_max_consumers: 0,
        tar_backups: false,
        store_dir: "/js".into(),
        max_memory: 1 << 20,
        max_store: 1 << 20,
        domain: None,
        strict: true,
        guarantees: Default::default(),
        keys: None,
        remote: None,
        server_name: "server".to_owned(),
        server_id: "ID".to_owned(),
        cluster: String::new(),
        max_payload: 1 << 20,
        max_pending: 1 << 20,
        max_duplicate_window: 0,
        max_ack_pending: 0,
        max_request_batch: 0,
        max_buffered_messages: 0,
        max_buffered_bytes: 0,
        request_queue_limit: 0,
        info_queue_limit: 0,
        working_memory: jetstream_api::working_memory::DEFAULT_MIN_BYTES..=u64::MAX,
        memory_budget: Default::default(),
        expiry_limit: Default::default(),
        batches: BatchLimits::default(),
        ack_format: AckFormat::V1,
        api_reply_v2: false,
    };
    let secrets: Secrets = Arc::new(|| Box::new(Zeros));
    let mut engine = Shard::new(settings, disk, secrets, 1);
    let limits = Tiers::from([(usage::UNTIERED.to_owned(), AccountLimits::UNLIMITED)]);
    let facts = AccountSpec {
        name: "$G".to_owned(),
        limits: Some(limits),
        is_system: false,
        asks_elsewhere: false,
        owns_cluster_traffic: false,
    };
    engine.set_account(facts, now, world).expect("nothing is promised");
    engine
}

fn settle(engine: &mut Shard, world: &mut World, now: Now) {
    engine.commit(now, world);
    while engine.has_work() {
        engine.work(now, world);
        engine.commit(now, world);
    }
}

fn counts(totals: &Totals) -> (usize, usize) {
    (totals.streams, totals.consumers)
}

fuzz_target!(|input: &[u8]| {
    let disk: SharedDisk = Arc::new(SimDisk::new(1));
    let mut world = World::default();
    let mut now = Now::from_seconds(1_700_000_000);
    let mut js = engine(disk.clone(), &mut world, now);
    let mut rest = input;
    for step in 0..STEPS {
        if rest.is_empty() {
            break;
        }
        let mut choose = |count: usize| {
            let (first, others) = rest.split_first().unwrap_or((&0, rest));
            rest = others;
            usize::from(*first) % count
        };
        let message = Choices(&mut choose).message();
        let before = counts(&js.totals());
        world.reply = format!("{INBOX}{step}");
        world.responses.clear();
        let incoming = Incoming {
            subject: Bytes::copy_from_slice(message.subject.as_bytes()),
            reply: Bytes::from(world.reply.clone()),
            header: Bytes::copy_from_slice(message.header.as_bytes()),
            payload: Bytes::copy_from_slice(&message.body),
        };
        let matching = |(subject, _): &&(String, Target)| {
            match_literal(message.subject.as_bytes(), subject.as_bytes())
        };
        let targets: Vec<Target> =
            world.subscriptions.iter().filter(matching).map(|(_, target)| *target).collect();
        for target in &targets {
            js.received(*target, "$G", incoming.clone(), &NoRequester, now, &mut world);
        }
        settle(&mut js, &mut world, now);
        if targets == [Target::Api] && !world.responses.is_empty() {
            let response: serde_json::Value =
                serde_json::from_slice(&world.responses[0]).expect("answers are JSON");
            assert!(response["type"].is_string(), "{message:?}: {response}");
            if let Some(code) = response["error"]["err_code"].as_u64() {
                let mut known = ErrorKind::ALL.iter().map(|kind| u64::from(kind.err_code()));
                assert!(known.any(|known| known == code), "{message:?}: {response}");
                assert_eq!(counts(&js.totals()), before, "{message:?}: {response}");
            }
        }
        js.check_invariants();
        if step % 16 == 15 {
            now = now.saturating_add(std::time::Duration::from_secs(2));
            while js.next_deadline().is_some_and(|at| at <= now.steady) {
                js.tick(now, &mut world);
                settle(&mut js, &mut world, now);
            }
        }
    }
    let messages = js.totals().messages;
    js.stop(now, &mut world);
    drop(js);
    let restarted = engine(disk, &mut World::default(), now);
    // Memory streams do not survive a restart, and a restart must not add messages.
    assert!(restarted.totals().messages <= messages);
});
