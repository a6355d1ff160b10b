//! Turns a seed into a program.
//!
//! Each seed enables a random subset of the operations, settings and faults. A feature that is
//! enabled therefore occurs often, and no other feature suppresses it in every run (Groce et al.,
//! "Swarm Testing", ISSTA 2012).
//!
//! The streams have fixed roles, so each message has one path into each stream: `A` and `B` take
//! publishes, `M` mirrors `A`, `S` sources `A` or `M` and perhaps `B`, and `N` mirrors `S`.

mod vocabulary;

use crate::program::{Answer, FaultStep, Publish, Step, Work};
use crate::{Fault, Program, Setup};
use serde_json::{Map, Value, json};
use std::collections::BTreeMap;

type Operation = fn(&mut Generator);

/// The operations, each with its weight. `true` marks the operations that need a cluster.
const OPERATIONS: [(Operation, usize, bool); 17] = [
    (Generator::update_stream, 3, false),
    (Generator::recreate_stream, 1, false),
    (Generator::purge, 2, false),
    (Generator::delete_message, 2, false),
    (Generator::get, 3, false),
    (Generator::back_up_or_restore, 2, false),
    (Generator::add_consumer, 3, false),
    (Generator::update_consumer, 2, false),
    (Generator::delete_consumer, 1, false),
    (Generator::reset_consumer, 1, false),
    (Generator::pause_consumer, 1, false),
    (Generator::change_worker, 2, false),
    (Generator::read, 1, false),
    (Generator::scale_or_move, 3, true),
    (Generator::move_peers, 3, true),
    (Generator::administer, 1, true),
    (Generator::remove_peer, 1, true),
];

/// The faults. `true` marks the faults that need a cluster.
const FAULTS: [(Fault, bool); 19] = [
    (Fault::Stop, false),
    (Fault::LameDuck, true),
    (Fault::Kill, false),
    (Fault::PowerLoss, false),
    (Fault::PowerLossInWrite, false),
    (Fault::Pause, false),
    (Fault::Isolate, true),
    (Fault::CutLink, true),
    (Fault::LoseMessages, true),
    (Fault::SlowLink, true),
    (Fault::SlowDisk, false),
    (Fault::FullDisk, false),
    (Fault::ReadError, false),
    (Fault::Observer, true),
    (Fault::Wipe, false),
    (Fault::FlipBit, false),
    (Fault::RemoveFile, false),
    (Fault::EmptyFile, false),
    (Fault::OlderDirectory, false),
];

const ANSWERS: [Answer; 6] = [
    Answer::Ack,
    Answer::Nak,
    Answer::NakWithDelay,
    Answer::InProgress,
    Answer::Term,
    Answer::Ignore,
];

/// The program of a seed.
pub fn generate(seed: u64) -> Program {
    let mut generator = Generator { state: seed, ..Generator::default() };
    let setup = generator.choose_setup(seed);
    generator.create_assets();

    let mut operations = vec![Generator::publish as Operation; 8];
    operations.extend([Generator::wait as Operation; 5]);
    for (operation, weight, needs_cluster) in OPERATIONS {
        if generator.one_in(2) && (setup.servers > 1 || !needs_cluster) {
            operations.extend(vec![operation; weight]);
        }
    }
    if !generator.one_in(6) {
        let faults = FAULTS.iter().filter(|(_, needs_cluster)| setup.servers > 1 || !needs_cluster);
        let faults: Vec<Fault> = faults.map(|(fault, _)| *fault).collect();
        generator.faults = (0..=generator.below(4)).map(|_| generator.pick(&faults)).collect();
        operations.extend([Generator::fault as Operation; 6]);
    }

    for phase in 0..=generator.below(3) {
        if phase > 0 {
            generator.steps.push(Step::Check {});
        }
        for _ in 0..12 + generator.below(20) {
            generator.pick(&operations)(&mut generator);
        }
    }
    Program { setup, steps: generator.steps }
}

#[derive(Default)]
struct Generator {
    /// The state of SplitMix64.
    state: u64,
    servers: usize,
    /// Whether each named feature is enabled; decided when the feature is first considered.
    features: BTreeMap<&'static str, bool>,
    faults: Vec<Fault>,
    /// The streams, with the configurations that they were created with.
    streams: BTreeMap<&'static str, Value>,
    consumers: Vec<String>,
    /// The stream whose backup was taken last, and the stream whose directory was copied last.
    backup: Option<String>,
    copied_directory: Option<String>,
    steps: Vec<Step>,
}

impl Generator {
    fn below(&mut self, bound: u64) -> u64 {
        self.state = self.state.wrapping_add(0x9e37_79b9_7f4a_7c15);
        let mixed = (self.state ^ (self.state >> 30)).wrapping_mul(0xbf58_476d_1ce4_e5b9);
        let mixed = (mixed ^ (mixed >> 27)).wrapping_mul(0x94d0_49bb_1331_11eb);
        (mixed ^ (mixed >> 31)) % bound
    }

    fn one_in(&mut self, count: u64) -> bool {
        self.below(count) == 0
    }

    fn pick<T: Clone>(&mut self, choices: &[T]) -> T {
        choices[self.below(choices.len() as u64) as usize].clone()
    }

    /// Whether this seed uses a feature.
    fn has(&mut self, feature: &'static str) -> bool {
        let coin = self.one_in(2);
        *self.features.entry(feature).or_insert(coin)
    }

    /// Draws `count` lines of a table of the vocabulary, and merges the enabled lines.
    fn settings(&mut self, table: &'static str, count: u64, stream: &str) -> Map<String, Value> {
        let lines: Vec<&str> = table.trim().lines().map(str::trim).collect();
        let first_token = if stream == "B" { "B" } else { "A" };
        let mut settings = Map::new();
        for _ in 0..count {
            let line = self.pick(&lines);
            if !self.has(line) {
                continue;
            }
            let text = format!("{{{line}}}").replace("SEC", "000000000").replace('$', first_token);
            let fields: BTreeMap<String, Vec<Value>> = serde_json::from_str(&text).expect(line);
            for (name, values) in fields {
                settings.insert(name, self.pick(&values));
            }
        }
        settings
    }

    fn any_stream(&mut self) -> String {
        self.pick(&Vec::from_iter(self.streams.keys().copied())).to_owned()
    }

    fn any_origin(&mut self) -> &'static str {
        if self.streams.contains_key("B") && self.one_in(3) { "B" } else { "A" }
    }

    /// Any stream, but most often a stream that takes publishes.
    fn busy_stream(&mut self) -> String {
        if self.one_in(3) { self.any_stream() } else { self.any_origin().to_owned() }
    }

    /// The first stream that was created with one replica, or else any stream.
    fn unreplicated_stream(&mut self) -> String {
        let found = self.streams.iter().find(|(_, config)| config["num_replicas"] == 1);
        found.map(|(name, _)| name.to_string()).unwrap_or_else(|| self.any_stream())
    }

    fn any_consumer(&mut self) -> String {
        self.pick(&self.consumers.clone())
    }

    fn any_server(&mut self) -> String {
        format!("s{}", self.below(self.servers as u64))
    }

    fn replicas(&mut self) -> usize {
        self.pick(&[1, 3, 3, self.servers]).min(self.servers)
    }

    fn choose_setup(&mut self, seed: u64) -> Setup {
        self.servers = self.pick(&[1, 1, 3, 3, 3, 5]);
        let mut setup = Setup {
            servers: self.servers,
            seed,

            sync_interval: self.one_in(6),
            encrypted: self.one_in(6),
            short_turns: self.one_in(4),
            ..Setup::default()
        };
        if self.servers > 1 {
            setup.extra_shards = self.pick(&[0, 0, 1, 2]);
            setup.extra_delay = self.pick(&[0, 4, 24]);
            setup.compact_after = self.pick(&[8, 40, 0]);
            setup.fast_elections = self.one_in(2);
        }
        setup
    }

    fn create_assets(&mut self) {
        self.create_stream("A");
        for (name, one_in) in [("B", 3), ("M", 4), ("S", 3)] {
            if self.one_in(one_in) {
                self.create_stream(name);
            }
        }
        if self.streams.contains_key("S") && self.one_in(4) {
            self.create_stream("N");
        }
        for _ in 0..=self.below(3) {
            self.add_consumer();
        }
        // Only a check proves that a copy has its consumer on an interest stream.
        if self.streams.len() > 1 && self.one_in(2) {
            self.steps.push(Step::Check {});
        }
    }

    fn create_stream(&mut self, name: &'static str) {
        let mut config = self.settings(vocabulary::STREAM, 2, name);
        config.extend(self.settings(vocabulary::NEW_STREAM, 2, name));
        config.insert("num_replicas".into(), self.replicas().into());
        if self.has("large messages") && self.one_in(2) {
            // So small a limit means blocks of 32 kB, which large messages soon fill.
            config.insert("max_bytes".into(), 120_000.into());
        }
        match name {
            "M" | "N" => {
                let origin = self.origin(if name == "M" { "A" } else { "S" });
                config.insert("mirror".into(), origin);
                if self.has("mirror_direct") {
                    config.insert("mirror_direct".into(), true.into());
                }
            }
            "S" => {
                let first = if self.streams.contains_key("M") { "M" } else { "A" };
                let mut sources = vec![self.origin(first)];
                if self.streams.contains_key("B") && self.one_in(2) {
                    sources.push(json!({ "name": "B" }));
                }
                config.insert("sources".into(), sources.into());
            }
            _ => {
                config.extend(self.settings(vocabulary::NEW_ORIGIN, 4, name));
                if self.one_in(2) {
                    config.extend(self.settings(vocabulary::RARE_ORIGIN, 1, name));
                }
            }
        }
        self.streams.insert(name, config.clone().into());
        self.steps.push(Step::Stream { name: name.to_owned(), config: config.into() });
    }

    /// The `mirror` of a stream, or one of its `sources`.
    fn origin(&mut self, name: &str) -> Value {
        match self.below(6) {
            0 => json!({ "name": name, "filter_subject": "A.x" }),
            1 => json!({ "name": name, "opt_start_time": "2001-01-01T00:00:00Z" }),
            _ => json!({ "name": name }),
        }
    }

    fn recreate_stream(&mut self) {
        let name = self.pick(&Vec::from_iter(self.streams.keys().copied()));
        self.steps.push(Step::DeleteStream { name: name.to_owned() });
        self.create_stream(name);
    }

    fn update_stream(&mut self) {
        let name = self.any_stream();
        let mut config = self.settings(vocabulary::STREAM, 3, &name);
        if name == "S" && self.streams.contains_key("B") && self.one_in(2) {
            let first = &self.streams["S"]["sources"][0];
            config.insert("sources".into(), json!([first, { "name": "B" }]));
        }
        if self.has("sealed") && self.one_in(20) {
            config.insert("sealed".into(), true.into());
        }
        self.steps.push(Step::UpdateStream { name, config: config.into() });
    }

    fn scale_or_move(&mut self) {
        let step = match self.below(4) {
            0 => Step::Consumer {
                name: self.any_consumer(),
                config: json!({ "num_replicas": self.pick(&[0, 1]) }),
            },
            1 => Step::UpdateStream {
                name: self.any_stream(),
                config: json!({ "num_replicas": 1, "placement": { "tags": [self.any_server()] } }),
            },
            _ => Step::UpdateStream {
                name: self.any_stream(),
                config: json!({ "num_replicas": self.replicas(), "placement": null }),
            },
        };
        self.steps.push(step);
    }

    fn purge(&mut self) {
        let stream = self.any_stream();
        let request = self.settings(vocabulary::PURGE, 1, &stream).into();
        self.steps.push(Step::Purge { stream, request });
    }

    fn delete_message(&mut self) {
        let request = json!({ "seq": 1 + self.below(40), "no_erase": self.one_in(2) });
        let stream = self.any_stream();
        self.steps.push(Step::DeleteMessage { stream, request });
    }

    fn get(&mut self) {
        let stream = self.any_origin();
        let (sequence, subject) = (1 + self.below(40), self.subject(stream));
        let request = self.pick(&[
            json!({ "seq": sequence }),
            json!({ "last_by_subj": subject }),
            json!({ "next_by_subj": subject, "seq": sequence }),
        ]);
        let direct = self.streams[stream]["allow_direct"] == true;
        self.steps.push(Step::Get { stream: stream.to_owned(), direct, request });
    }

    fn back_up_or_restore(&mut self) {
        match self.backup.take() {
            Some(stream) => self.steps.push(Step::Restore { stream }),
            None => {
                let stream = self.any_stream();
                let request = self.settings(vocabulary::BACKUP, 1, &stream).into();
                self.backup = Some(stream.clone());
                self.steps.push(Step::Backup { stream, request });
            }
        }
    }

    fn add_consumer(&mut self) {
        let stream = self.any_stream();
        let name = format!("{stream}.c{}", self.consumers.len());
        let mut config = self.settings(vocabulary::CONSUMER, 2, &stream);
        config.extend(self.settings(vocabulary::NEW_CONSUMER, 1, &stream));
        config.extend(self.settings(vocabulary::DELIVERY, 1, &stream));
        config.entry("ack_wait").or_insert(json!(2_000_000_000));
        self.consumers.push(name.clone());
        self.steps.push(Step::Consumer { name: name.clone(), config: config.into() });
        if !self.one_in(4) {
            self.work(name);
        }
    }

    fn update_consumer(&mut self) {
        let name = self.any_consumer();
        let config = self.settings(vocabulary::CONSUMER, 3, &name[..1]).into();
        self.steps.push(Step::Consumer { name, config });
    }

    fn delete_consumer(&mut self) {
        let name = self.any_consumer();
        self.steps.push(Step::DeleteConsumer { name });
    }

    fn reset_consumer(&mut self) {
        let name = self.any_consumer();
        let request = json!({ "seq": self.pick(&[0, 1, 10]) });
        self.steps.push(Step::ResetConsumer { name, request });
    }

    fn pause_consumer(&mut self) {
        let (name, millis) = (self.any_consumer(), self.pick(&[0, 500, 5_000]));
        self.steps.push(Step::PauseConsumer { name, millis });
    }

    fn change_worker(&mut self) {
        let consumer = self.any_consumer();
        if self.one_in(3) {
            self.steps.push(Step::Work(Work { consumer, ..Work::default() }));
        } else {
            self.work(consumer);
        }
    }

    fn work(&mut self, consumer: String) {
        let mut answers = vec![Answer::AckSync];
        for _ in 0..self.below(4) {
            answers.push(self.pick(&ANSWERS));
        }
        let (batch, expires) = (self.pick(&[1, 10, 0]), self.pick(&[3_000, 0]));
        let keeps_inbox = self.has("keeps_inbox") && self.one_in(2);
        self.steps.push(Step::Work(Work { consumer, answers, batch, expires, keeps_inbox }));
    }

    /// One of these calls, with its placeholders filled in.
    fn call(&mut self, calls: &[(&str, &str)]) -> (String, Value) {
        let (api, body) = self.pick(calls);
        let api = api.replace('$', &self.any_stream()).replace('%', &self.any_consumer());
        (api, body.replace('@', &self.any_server()).parse().expect(body))
    }

    fn read(&mut self) {
        let (api, request) = self.call(&vocabulary::READS);
        self.steps.push(Step::Call { api, request });
    }

    fn move_peers(&mut self) {
        let (api, request) = self.call(&vocabulary::MOVES);
        self.steps.push(Step::Call { api, request });
    }

    fn administer(&mut self) {
        let (api, request) = self.call(&vocabulary::ADMIN);
        self.steps.push(Step::Admin { api, request });
    }

    fn remove_peer(&mut self) {
        let asset = if self.one_in(3) { self.any_consumer() } else { self.any_stream() };
        let server = self.below(self.servers as u64) as usize;
        self.steps.push(Step::RemovePeer { asset, server });
    }

    fn subject(&mut self, stream: &str) -> String {
        format!("{stream}.{}", self.pick(&["x", "x", "y", "z"]))
    }

    fn publish(&mut self) {
        let stream = self.any_origin();
        let config = self.streams[stream].clone();
        let mut publish = Publish {
            subject: self.subject(stream),
            count: self.pick(&[1, 3, 10, 20]),
            every: self.pick(&[0, 0, 20, 200]),
            ..Publish::default()
        };
        if self.has("large messages") {
            publish.padding = self.pick(&[0, 2_000, 9_000]);
        }
        if self.one_in(2) {
            for (name, value) in self.settings(vocabulary::HEADERS, 2, stream) {
                let is_allowed = match name.as_str() {
                    "Nats-Rollup" => config["allow_rollup_hdrs"] == true,
                    "Nats-TTL" => config["allow_msg_ttl"] == true,
                    _ => true,
                };
                if is_allowed || self.one_in(10) {
                    publish.headers.insert(name, value.as_str().expect("a text").to_owned());
                }
            }
        }
        publish.atomic = config["allow_atomic"] == true && self.one_in(3);
        if config["allow_msg_schedules"] == true && self.one_in(4) {
            publish.schedule = self.pick(&[1_000, 6_000]);
            publish.count = publish.count.min(3);
        }
        self.steps.push(Step::Publish(publish));
    }

    fn wait(&mut self) {
        let millis = self.pick(&[20, 200, 1_000, 4_000]);
        self.steps.push(Step::Wait { millis });
    }

    fn fault(&mut self) {
        let mut fault = FaultStep {
            kind: self.pick(&self.faults.clone()),
            after: self.pick(&[0, 0, 20, 100]),
            millis: self.pick(&[0, 300, 2_000, 5_000, 12_000]),
            ..FaultStep::default()
        };
        fault.on = match self.below(8) {
            0..3 => self.any_server(),
            3..6 => self.any_stream(),
            6 => self.any_consumer(),
            _ => "meta".to_owned(),
        };

        match fault.kind {
            Fault::Stop | Fault::Kill | Fault::PowerLoss | Fault::FullDisk if self.one_in(4) => {
                fault.on = "all".to_owned();
            }
            Fault::PowerLossInWrite => fault.choice = self.below(60),
            Fault::ReadError | Fault::FlipBit | Fault::RemoveFile | Fault::EmptyFile => {
                fault.stream = self.busy_stream();
                fault.choice = self.below(1_000_000);
            }
            Fault::OlderDirectory => {
                let stream = match self.copied_directory.clone() {
                    Some(stream) if !self.one_in(4) => stream,
                    _ => {
                        fault.kind = Fault::CopyDirectory;
                        self.unreplicated_stream()
                    }
                };
                self.copied_directory = Some(stream.clone());
                fault = FaultStep {
                    on: stream.clone(),
                    stream,
                    millis: fault.millis.min(300),
                    ..fault
                };
            }
            _ => {}
        }
        self.steps.push(Step::Fault(fault));
    }
}
