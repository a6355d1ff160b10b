//! Turns a seed into a program.
//!
//! Each seed enables a random subset of the operations, settings and faults. A feature that is
//! enabled therefore occurs often, and no other feature suppresses it in every run (Groce et al.,
//! "Swarm Testing", ISSTA 2012). Most defects need several steps that concern one stream, so a seed
//! enables few features, and aims most steps and faults at `A`.
//!
//! The streams have fixed roles, so each message has one path into each stream: `A` and `B` take
//! publishes, `M` mirrors `A`, `S` sources `A` or `M` and perhaps `B`, and `N` mirrors `S`.

mod processes;
mod vocabulary;

pub use processes::generate_for_processes;

use crate::program::{Answer, FaultStep, Publish, Step, Work};
use crate::{Fault, Program, Setup};
use serde_json::{Map, Value, json};
use std::collections::BTreeMap;
use vocabulary::Table;

type Operation = fn(&mut Generator);

/// The operations. `true` marks the operations that need a cluster.
const OPERATIONS: [(Operation, bool); 21] = [
    (Generator::update_stream, false),
    (Generator::change_retention, false),
    (Generator::recreate_stream, false),
    (Generator::purge, false),
    (Generator::delete_message, false),
    (Generator::put_and_delete, false),
    (Generator::get, false),
    (Generator::back_up_or_restore, false),
    (Generator::add_consumer, false),
    (Generator::update_consumer, false),
    (Generator::change_filter, false),
    (Generator::replace_consumer, false),
    (Generator::reset_consumer, false),
    (Generator::pause_consumer, false),
    (Generator::change_worker, false),
    (Generator::read, false),
    (Generator::scale, true),
    (Generator::scale_or_move, true),
    (Generator::move_peers, true),
    (Generator::administer, true),
    (Generator::remove_peer, true),
];

/// The faults, each with its weight. `true` marks the faults that need a cluster.
const FAULTS: [(Fault, usize, bool); 20] = [
    (Fault::Stop, 3, false),
    (Fault::LameDuck, 1, true),
    (Fault::Kill, 3, false),
    (Fault::PowerLoss, 3, false),
    (Fault::PowerLossInWrite, 1, false),
    (Fault::Pause, 3, true),
    (Fault::Isolate, 2, true),
    (Fault::CutLink, 1, true),
    (Fault::LoseMessages, 1, true),
    (Fault::SlowLink, 1, true),
    (Fault::SlowDisk, 1, false),
    (Fault::FullDisk, 1, false),
    (Fault::ReadError, 1, false),
    (Fault::MissingDirectory, 1, false),
    (Fault::Observer, 1, true),
    (Fault::Wipe, 1, false),
    (Fault::FlipBit, 1, false),
    (Fault::RemoveFile, 2, false),
    (Fault::EmptyFile, 1, false),
    (Fault::OlderDirectory, 1, false),
];

const ANSWERS: [Answer; 9] = [
    Answer::Ack,
    Answer::AckLate,
    Answer::AckLate,
    Answer::Nak,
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

    let is_cluster = setup.servers > 1;
    let mut operations = vec![Generator::publish as Operation; 6];
    operations.extend([Generator::wait as Operation; 4]);
    let rarity = generator.pick(&[3, 5]);
    for (operation, needs_cluster) in OPERATIONS {
        if generator.one_in(rarity) && (is_cluster || !needs_cluster) {
            let weight = generator.pick(&[1, 3, 3]);
            generator.operations.extend(vec![operation; weight]);
        }
    }
    operations.extend(generator.operations.clone());
    if !generator.one_in(6) {
        let faults = FAULTS.iter().filter(|(.., needs_cluster)| is_cluster || !needs_cluster);
        let faults = Vec::from_iter(faults.flat_map(|(fault, weight, _)| vec![*fault; *weight]));
        generator.faults = (0..=generator.below(3)).map(|_| generator.pick(&faults)).collect();
        operations.extend([Generator::fault as Operation; 4]);
    }

    for phase in 0..generator.pick(&[1, 1, 2, 2, 3]) {
        if phase > 0 {
            generator.steps.push(Step::Check {});
        }
        if generator.has("steady traffic", 2) {
            generator.publish_steadily();
        }
        for _ in 0..10 + generator.below(16) {
            generator.pick(&operations)(&mut generator);
        }
        if !generator.faults.is_empty() && generator.one_in(if is_cluster { 8 } else { 2 }) {
            generator.restart_at_rest();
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
    /// The enabled operations, as often as their weights say.
    operations: Vec<Operation>,
    faults: Vec<Fault>,
    /// The streams, with the configurations that they were created with.
    streams: BTreeMap<&'static str, Value>,
    consumers: Vec<String>,
    /// The subject that was published to last.
    last_subject: Option<String>,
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

    /// Whether this seed uses a feature, as one in `rarity` seeds does.
    fn has(&mut self, feature: &'static str, rarity: u64) -> bool {
        let coin = self.one_in(rarity);
        *self.features.entry(feature).or_insert(coin)
    }

    /// The lines of a table that this seed uses.
    fn enabled(&mut self, table: Table) -> Vec<&'static str> {
        let lines = table.lines.trim().lines().map(str::trim);
        lines.filter(|line| self.has(line, table.rarity)).collect()
    }

    /// Chooses the values of a line's fields.
    fn values(&mut self, line: &str, stream: &str) -> Map<String, Value> {
        let first_token = if stream == "B" { "B" } else { "A" };
        let text = format!("{{{line}}}").replace("SEC", "000000000").replace('$', first_token);
        let fields: BTreeMap<String, Vec<Value>> = serde_json::from_str(&text).expect(line);
        fields.into_iter().map(|(name, values)| (name, self.pick(&values))).collect()
    }

    /// Merges most of the enabled lines of a table.
    fn some_settings(&mut self, table: Table, stream: &str) -> Map<String, Value> {
        let mut settings = Map::new();
        for line in self.enabled(table) {
            if !self.one_in(3) {
                settings.extend(self.values(line, stream));
            }
        }
        settings
    }

    /// Draws one of the enabled lines of a table, or any line if none is enabled.
    fn one_setting(&mut self, table: Table, stream: &str) -> Map<String, Value> {
        let mut lines = self.enabled(table);
        if lines.is_empty() {
            lines.extend(table.lines.trim().lines());
        }
        let line = self.pick(&lines);
        self.values(line, stream)
    }

    fn any_stream(&mut self) -> &'static str {
        if self.one_in(2) { "A" } else { self.pick(&Vec::from_iter(self.streams.keys().copied())) }
    }

    fn any_origin(&mut self) -> &'static str {
        if self.streams.contains_key("B") && self.one_in(4) { "B" } else { "A" }
    }

    /// The first stream that was created with one replica, or else any stream.
    fn unreplicated_stream(&mut self) -> String {
        let found = self.streams.iter().find(|(_, config)| config["num_replicas"] == 1);
        found.map(|(name, _)| name.to_string()).unwrap_or_else(|| self.any_stream().to_owned())
    }

    fn any_consumer(&mut self) -> String {
        if self.consumers.is_empty() {
            self.add_consumer();
        }
        self.pick(&self.consumers.clone())
    }

    fn any_server(&mut self) -> String {
        format!("s{}", self.below(self.servers as u64))
    }

    fn replicas(&mut self) -> usize {
        self.pick(&[1, 3, 3, self.servers]).min(self.servers)
    }

    fn choose_setup(&mut self, seed: u64) -> Setup {
        // A standalone server costs a fraction of a cluster.
        self.servers = self.pick(&[[1; 14].as_slice(), &[3; 5], &[5]].concat());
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
        for (name, one_in) in [("B", 6), ("M", 4), ("S", 3)] {
            if self.one_in(one_in) {
                self.create_stream(name);
            }
        }
        if self.streams.contains_key("S") && self.one_in(5) {
            self.create_stream("N");
        }
        for _ in 0..self.pick(&[0, 1, 1, 2, 3]) {
            self.add_consumer();
        }
        // Only a check proves that a copy has its consumer on an interest stream.
        if ["M", "S"].iter().any(|it| self.streams.contains_key(it)) && !self.one_in(8) {
            self.steps.push(Step::Check {});
        }
    }

    fn create_stream(&mut self, name: &'static str) {
        let mut config = Map::new();
        if !self.one_in(3) {
            config = self.some_settings(vocabulary::STREAM, name);
        }
        config.insert("num_replicas".into(), self.replicas().into());
        if self.one_in(if matches!(name, "A" | "B") { 2 } else { 5 }) {
            config.insert("retention".into(), self.pick(&["interest", "workqueue"]).into());
        }
        if self.one_in(7) {
            config.insert("storage".into(), "memory".into());
        }
        if self.has("large messages", 4) && !self.one_in(4) {
            // So small a limit means blocks of 32 kB, which large messages soon fill.
            config.insert("max_bytes".into(), 120_000.into());
        }
        if !matches!(name, "A" | "B") && self.one_in(8) {
            config.extend(self.values(r#""discard": ["new"], "max_msgs": [10, 60]"#, name));
        }
        match name {
            "M" | "N" => {
                let origin = self.origin(if name == "M" { "A" } else { "S" });
                config.insert("mirror".into(), origin);
                if self.has("mirror_direct", 2) {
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
                config.extend(self.some_settings(vocabulary::NEW_ORIGIN, name));
                config.extend(self.some_settings(vocabulary::RARE_ORIGIN, name));
            }
        }
        self.streams.insert(name, config.clone().into());
        self.steps.push(Step::Stream { name: name.to_owned(), config: config.into() });
    }

    /// The `mirror` of a stream, or one of its `sources`.
    fn origin(&mut self, name: &str) -> Value {
        match self.below(6) {
            0 | 2 => json!({ "name": name, "filter_subject": "A.x" }),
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
        let mut config = self.one_setting(vocabulary::STREAM, name);
        // A lowered limit meets what the stream already has.
        if self.has("lowered limits", 2) && self.one_in(2) {
            config = self.one_setting(vocabulary::LOW_LIMIT, name);
        }
        if name == "S" && self.streams.contains_key("B") && self.one_in(2) {
            let first = &self.streams["S"]["sources"][0];
            config.insert("sources".into(), json!([first, { "name": "B" }]));
        }
        if self.has("sealed", 2) && self.one_in(20) {
            config.insert("sealed".into(), true.into());
        }
        self.update(name, config.into());
    }

    fn update(&mut self, name: &str, config: Value) {
        self.steps.push(Step::UpdateStream { name: name.to_owned(), config });
    }

    fn change_retention(&mut self) {
        let (name, retention) = (self.any_stream(), self.pick(&["interest", "interest", "limits"]));
        self.update(name, json!({ "retention": retention }));
    }

    fn scale(&mut self) {
        let (name, replicas) = (self.any_stream(), self.pick(&[1, 1, 3, self.servers]));
        self.update(name, json!({ "num_replicas": replicas, "placement": null }));
    }

    fn scale_or_move(&mut self) {
        match self.below(3) {
            0 => {
                let name = self.any_consumer();
                let config = json!({ "num_replicas": self.pick(&[0, 1]) });
                self.steps.push(Step::Consumer { name, config });
            }
            1 => {
                let (name, server) = (self.any_stream(), self.any_server());
                self.update(name, json!({ "num_replicas": 1, "placement": { "tags": [server] } }));
            }
            _ => self.scale(),
        }
    }

    fn purge(&mut self) {
        let stream = self.any_stream().to_owned();
        let request = self.one_setting(vocabulary::PURGE, &stream).into();
        self.steps.push(Step::Purge { stream, request });
        self.read_back();
    }

    /// Deletes any message, or undoes the latest publish.
    fn delete_message(&mut self) {
        let (stream, sequence) = match self.last_subject.clone() {
            Some(subject) if !self.one_in(3) => (subject[..1].to_owned(), json!(subject)),
            _ => (self.any_stream().to_owned(), json!(1 + self.below(40))),
        };
        let request = json!({ "seq": sequence, "no_erase": self.one_in(2) });
        self.steps.push(Step::DeleteMessage { stream, request });
        self.read_back();
    }

    /// Writes a key and deletes the value again, as the user of a lock does, and reads in between.
    fn put_and_delete(&mut self) {
        let subject = self.pick(&["A.y", "A.z"]).to_owned();
        self.steps.push(Step::Publish(Publish {
            subject: subject.clone(),
            count: 1,
            ..Publish::default()
        }));
        self.read_latest(&subject);
        if !self.one_in(3) {
            let request = json!({ "seq": subject, "no_erase": true });
            self.steps.push(Step::DeleteMessage { stream: "A".to_owned(), request });
            self.read_latest(&subject);
        }
    }

    fn get(&mut self) {
        let stream = self.any_origin();
        let (sequence, subject) = (1 + self.below(40), self.subject(stream));
        let request = self.pick(&[
            json!({ "seq": sequence }),
            json!({ "last_by_subj": subject }),
            json!({ "next_by_subj": subject, "seq": sequence }),
        ]);
        self.get_from(stream, request);
    }

    fn get_from(&mut self, stream: &str, request: Value) {
        let direct = self.streams[stream]["allow_direct"] == true && !self.one_in(4);
        self.steps.push(Step::Get { stream: stream.to_owned(), direct, request });
    }

    /// Reads the latest subject right after a change, as the user of a bucket does.
    fn read_back(&mut self) {
        if let Some(subject) = self.last_subject.clone()
            && self.has("reads back", 3)
        {
            self.read_latest(&subject);
        }
    }

    fn read_latest(&mut self, subject: &str) {
        self.get_from(&subject[..1], json!({ "last_by_subj": subject }));
        self.get_from(&subject[..1], json!({ "next_by_subj": subject, "seq": subject }));
    }

    fn back_up_or_restore(&mut self) {
        match self.backup.take() {
            Some(stream) => {
                let mut config = json!({});
                if self.servers > 1 && self.one_in(2) {
                    config = json!({ "num_replicas": self.pick(&[1, 3]), "placement": null });
                }
                self.steps.push(Step::Restore { stream, config });
            }
            None => {
                let stream = self.any_stream().to_owned();
                let request = self.some_settings(vocabulary::BACKUP, &stream).into();
                self.backup = Some(stream.clone());
                self.steps.push(Step::Backup { stream, request });
            }
        }
    }

    fn add_consumer(&mut self) {
        let mut stream = self.any_stream();
        // The ledger cannot tell whether a worker or a copy gets a job.
        if self.streams[stream]["retention"] == "workqueue"
            && !self.one_in(8)
            && let Some(copy) = ["S", "M"].into_iter().find(|it| self.streams.contains_key(it))
        {
            stream = copy;
        }
        let name = format!("{stream}.c{}", self.consumers.len());
        let mut config = Map::new();
        if self.has("filters", 2) && !self.one_in(4) {
            config = self.one_setting(vocabulary::FILTER, stream);
        }
        config.extend(self.some_settings(vocabulary::CONSUMER, stream));
        config.extend(self.some_settings(vocabulary::NEW_CONSUMER, stream));
        if !self.enabled(vocabulary::DELIVERY).is_empty() && !self.one_in(3) {
            config.extend(self.one_setting(vocabulary::DELIVERY, stream));
        }
        if self.has("failing jobs", 3) && self.one_in(2) {
            config.insert("max_deliver".into(), 2.into());
            config.remove("backoff");
        }
        // Most often, leave out what the server would refuse.
        let retention = self.streams[stream]["retention"].clone();
        if !retention.is_null() && !self.one_in(8) {
            config.remove("num_replicas");
            if retention == "workqueue" {
                config.retain(|name, _| !name.ends_with("_policy") || name.starts_with("priority"));
                config.retain(|name, _| !name.starts_with("opt_start"));
            }
        }
        config.entry("ack_wait").or_insert(json!(2_000_000_000));
        self.consumers.push(name.clone());
        self.steps.push(Step::Consumer { name: name.clone(), config: config.into() });
        if !self.one_in(4) {
            self.work(name);
        }
    }

    fn update_consumer(&mut self) {
        let name = self.any_consumer();
        let config = self.one_setting(vocabulary::CONSUMER, &name[..1]).into();
        self.steps.push(Step::Consumer { name, config });
    }

    fn change_filter(&mut self) {
        let name = self.any_consumer();
        let config = self.one_setting(vocabulary::FILTER, &name[..1]).into();
        self.steps.push(Step::Consumer { name, config });
    }

    /// Deletes a consumer, most often the latest, and most often adds another.
    fn replace_consumer(&mut self) {
        let any = self.any_consumer();
        let latest = self.consumers[self.consumers.len() - 1].clone();
        let name = if self.one_in(3) { any } else { latest };
        self.steps.push(Step::DeleteConsumer { name });
        if !self.one_in(3) {
            self.add_consumer();
        }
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
        let repeats_answers = self.one_in(3) || (self.has("failing jobs", 3) && !self.one_in(3));
        let mut answers = vec![Answer::AckSync];
        if self.has("failing jobs", 3) {
            answers =
                vec![Answer::Nak, self.pick(&[Answer::AckSync, Answer::AckLate, Answer::AckLate])];
        }
        for _ in 0..self.below(4).saturating_sub(answers.len() as u64 - 1) {
            let position = self.below(answers.len() as u64 + 1) as usize;
            answers.insert(position, self.pick(&ANSWERS));
        }
        if self.one_in(8) {
            answers = vec![Answer::Ignore];
        }
        let (batch, expires) = (self.pick(&[1, 10, 0]), self.pick(&[3_000, 0]));
        let keeps_inbox = self.has("keeps_inbox", 2) && self.one_in(2);
        self.steps.push(Step::Work(Work {
            consumer,
            answers,
            repeats_answers,
            batch,
            expires,
            keeps_inbox,
        }));
    }

    /// One of these calls, with its placeholders filled in.
    fn call(&mut self, calls: &[(&str, &str)]) -> (String, Value) {
        let (api, body) = self.pick(calls);
        let mut api = api.replace('$', self.any_stream());
        if api.contains('%') {
            api = api.replace('%', &self.any_consumer());
        }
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
        let asset = if self.one_in(3) { self.any_consumer() } else { self.any_stream().to_owned() };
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
            count: self.pick(&[1, 1, 3, 10]),
            every: self.pick(&[0, 0, 20, 200]),
            ..Publish::default()
        };
        if self.has("bursts", 3) && self.one_in(6) {
            publish.count = 80;
            publish.every = 0;
        } else if self.has("large messages", 4) {
            publish.padding = self.pick(&[0, 2_000, 9_000]);
        }
        if self.one_in(2) {
            for (name, value) in self.some_settings(vocabulary::HEADERS, stream) {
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
        if config["allow_msg_schedules"] == true && self.one_in(3) {
            publish.schedule = self.pick(&[1_000, 6_000]);
            publish.count = publish.count.min(3);
        }
        self.last_subject = Some(publish.subject.clone());
        let cancellation = Publish {
            subject: publish.subject.clone(),
            count: 1,
            cancels: true,
            ..Publish::default()
        };
        let is_cancelled = publish.schedule > 0 && self.one_in(3);
        self.steps.push(Step::Publish(publish));
        self.read_back();
        if is_cancelled {
            let millis = self.pick(&[200, 200, 1_000]);
            self.steps.extend([Step::Wait { millis }, Step::Publish(cancellation)]);
        }
    }

    /// Starts a producer that goes on through the steps and faults up to the next check.
    fn publish_steadily(&mut self) {
        let mut publish = Publish {
            subject: self.pick(&["A.x", "A.*"]).to_owned(),
            count: 70,
            every: self.pick(&[100, 300]),
            steady: true,
            ..Publish::default()
        };
        if self.streams["A"]["allow_msg_schedules"] == true && self.one_in(2) {
            publish.schedule = 1_000;
        } else if self.has("large messages", 4) {
            publish.padding = self.pick(&[0, 1_500, 1_500]);
        }
        self.steps.push(Step::Publish(publish));
    }

    fn wait(&mut self) {
        let mut millis = self.pick(&[20, 200, 200, 1_000, 1_000, 4_000]);
        // Idle streams drop their caches, and idle groups become quiescent.
        if self.has("idleness", 4) && self.one_in(4) {
            millis = 12_000;
        }
        self.steps.push(Step::Wait { millis });
    }

    fn fault(&mut self) {
        use Fault::*;
        let kind = self.pick(&self.faults.clone());
        let stops = matches!(
            kind,
            Stop | Kill | PowerLoss | Wipe | FlipBit | RemoveFile | EmptyFile | OlderDirectory
        );
        let mut fault = FaultStep {
            kind,
            after: self.pick(&[0, 0, 20, 100]),
            millis: self.pick(&[300, 2_000, 4_500, 4_500, 12_000]),
            ..FaultStep::default()
        };
        // A long pause is like an isolation. After a short one, the former leader still leads.
        if kind == Pause && fault.millis != 300 {
            fault.millis = fault.millis.clamp(4_000, 4_500);
        }
        if stops && self.one_in(2) {
            fault.millis = self.pick(&[0, 300]);
        }
        fault.on = match self.below(8) {
            0..2 => self.any_server(),
            2 if !self.consumers.is_empty() => self.any_consumer(),
            3 => "meta".to_owned(),
            _ => self.any_stream().to_owned(),
        };

        match fault.kind {
            Stop | Kill | PowerLoss | FullDisk if self.one_in(5) => fault.on = "all".to_owned(),
            PowerLossInWrite | Pause => fault.choice = self.below(60),
            ReadError | MissingDirectory | FlipBit | RemoveFile | EmptyFile => {
                fault.stream = self.any_stream().to_owned();
                fault.choice = self.below(1_000_000);
            }
            OlderDirectory => {
                let stream = match self.copied_directory.clone() {
                    Some(stream) if !self.one_in(4) => stream,
                    _ => {
                        fault.kind = CopyDirectory;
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

        // Without any server, the next steps would do nothing.
        let is_outage = stops && (self.servers == 1 || fault.on == "all");
        let end = fault.after + fault.millis;

        // The fault interrupts an operation, or an operation meets the fault.
        if stops && self.one_in(2) {
            self.operate();
        }
        self.steps.push(Step::Fault(fault));
        if is_outage && end > 0 && !self.one_in(8) {
            self.steps.push(Step::Wait { millis: end });
        } else if !stops && !self.one_in(4) {
            if matches!(kind, ReadError | MissingDirectory) {
                self.get();
            }
            // A new consumer involves the meta group, the stream and a new group.
            if self.servers > 1 && self.one_in(3) { self.add_consumer() } else { self.operate() }
        }
        if self.one_in(2) {
            self.publish();
        }
    }

    /// Restarts all servers once the workers have had time for their work. A check follows.
    fn restart_at_rest(&mut self) {
        let (kind, on) = (self.pick(&[Fault::Stop, Fault::Kill]), "all".to_owned());
        self.steps.push(Step::Wait { millis: 1_000 });
        self.steps.push(Step::Fault(FaultStep { kind, on, ..FaultStep::default() }));
    }

    fn operate(&mut self) {
        if !self.operations.is_empty() {
            self.pick(&self.operations.clone())(self);
        }
    }
}
