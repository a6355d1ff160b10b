//! Behaviour that spans several shards of one server. The tests choose the order in which shards
//! run.

use super::*;

pub(crate) const SHARDS: usize = 3;

/// The shards of one server, each with its own host.
pub(crate) struct Server {
    pub shards: Vec<(Shard, World)>,
    pub now: Now,
    pub requests: u64,
}

pub(crate) fn spec(name: &str, limits: Option<Tiers>) -> AccountSpec {
    AccountSpec {
        name: name.to_owned(),
        limits,
        is_system: name == "$SYS",
        asks_elsewhere: false,
        owns_cluster_traffic: false,
    }
}

/// The `nth` name of a stream of `$G` that belongs to a shard.
pub(crate) fn nth_name_on(shard: usize, nth: usize) -> String {
    let names = (0..).map(|n| format!("S{n}"));
    names.filter(|name| shard_of_stream("$G", name, SHARDS) == shard).nth(nth).expect("no end")
}

/// One name for each shard.
pub(crate) fn names() -> [String; SHARDS] {
    std::array::from_fn(|shard| nth_name_on(shard, 0))
}

pub(crate) fn incoming(subject: &str, reply: &str, body: &str) -> Incoming {
    let bytes = |text: &str| Bytes::copy_from_slice(text.as_bytes());
    Incoming {
        subject: bytes(subject),
        reply: bytes(reply),
        payload: bytes(body),
        ..Incoming::default()
    }
}

pub(crate) fn stream(name: &str, rest: &str) -> String {
    format!(r#"{{"name":"{name}"{rest}}}"#)
}

impl Server {
    pub(crate) fn with(
        count: usize,
        disk: SharedDisk,
        settings: &Settings,
        limits: AccountLimits,
    ) -> Server {
        let secrets: Secrets = Arc::new(|| Box::new(CountingSource(0)));
        let engines = Shard::shards(count, settings, &disk, &secrets, 7).into_iter();
        let mut server = Server {
            shards: engines.map(|engine| (engine, World::default())).collect(),
            now: Now::from_seconds(1_700_000_000),
            requests: 0,
        };
        assert!(server.set_account(&spec("$SYS", None)));
        assert!(server.set_account(&spec("$G", tiers(limits))));
        server
    }

    pub(crate) fn limited(limits: AccountLimits) -> Server {
        Server::with(SHARDS, Arc::new(SimDisk::new(1)), &settings(), limits)
    }

    pub(crate) fn new() -> Server {
        Server::limited(AccountLimits::UNLIMITED)
    }

    pub(crate) fn set_account(&mut self, spec: &AccountSpec) -> bool {
        let (first, _) = &mut self.shards[0];
        let is_admitted = first.admit_account(spec, self.now, &mut World::default()).is_ok();
        for (engine, world) in &mut self.shards {
            engine.apply_account(spec.clone(), is_admitted, self.now, world);
        }
        self.settle();
        is_admitted
    }

    /// Passes a message to the shards that subscribe to it, without running them further. Returns
    /// its reply subject.
    pub(crate) fn send_in(&mut self, account: &str, subject: &str, body: &str) -> String {
        self.requests += 1;
        let reply = format!("_INBOX.{}", self.requests);
        let chosen = shard_of_request(account, subject.as_bytes(), self.shards.len());
        for (index, (engine, world)) in self.shards.iter_mut().enumerate() {
            let matching = world.subscriptions.iter().filter(|(a, s, target)| {
                a == account
                    && match_literal(subject.as_bytes(), s.as_bytes())
                    && (*target != Target::Api || index == chosen)
            });
            for target in matching.map(|(.., target)| *target).collect::<Vec<_>>() {
                let message = incoming(subject, &reply, body);
                engine.received(target, account, message, &NoRequester, self.now, world);
            }
        }
        reply
    }

    pub(crate) fn send(&mut self, call: &str, body: &str) -> String {
        self.send_in("$G", &format!("$JS.API.{call}"), body)
    }

    /// Delivers one shard's messages for the other shards. Returns whether there were any.
    pub(crate) fn deliver_from(&mut self, shard: usize) -> bool {
        let messages = self.shards[shard].0.take_shard_messages();
        let any = !messages.is_empty();
        for (to, message) in messages {
            let (engine, world) = &mut self.shards[to];
            engine.shard_message(message, self.now, world);
        }
        any
    }

    pub(crate) fn settle(&mut self) {
        let mut goes_on = true;
        while std::mem::take(&mut goes_on) {
            for index in 0..self.shards.len() {
                let (engine, world) = &mut self.shards[index];
                engine.commit(self.now, world);
                goes_on |= engine.has_work();
                engine.work(self.now, world);
                engine.check_invariants();
                goes_on |= self.deliver_from(index);
            }
        }
    }

    /// Returns the only reply to a request, once everything has settled.
    pub(crate) fn respond(&mut self, reply: &str) -> Value {
        self.settle();
        let sent = self.shards.iter().flat_map(|(_, world)| &world.sent);
        let responses: Vec<_> = sent.filter(|(to, ..)| to == reply).collect();
        assert_eq!(responses.len(), 1, "answers to {reply}");
        serde_json::from_slice(&responses[0].3).expect("JSON")
    }

    pub(crate) fn api(&mut self, call: &str, body: &str) -> Value {
        let reply = self.send(call, body);
        self.respond(&reply)
    }

    /// The error code of a creation; 0 for none.
    pub(crate) fn create(&mut self, name: &str, rest: &str) -> u64 {
        code(&self.api(&format!("STREAM.CREATE.{name}"), &stream(name, rest)))
    }

    pub(crate) fn update(&mut self, name: &str, rest: &str) -> u64 {
        code(&self.api(&format!("STREAM.UPDATE.{name}"), &stream(name, rest)))
    }

    pub(crate) fn delete(&mut self, name: &str) {
        assert_eq!(self.api(&format!("STREAM.DELETE.{name}"), "")["success"], true);
    }

    pub(crate) fn publish(&mut self, subject: &str, body: &str) -> Value {
        let reply = self.send_in("$G", subject, body);
        self.respond(&reply)
    }

    pub(crate) fn reserved(&self) -> i64 {
        self.shards[0].0.usage().reserved.get(StorageType::File)
    }
}

#[test]
fn streams_are_spread_evenly_over_shards_and_requests_go_to_their_streams_shard() {
    for count in [2, 3, 8, 16] {
        let held = |streams: usize, pattern: &str| {
            let mut held = vec![0; count];
            for name in (0..streams).map(|n| pattern.replace('#', &n.to_string())) {
                held[shard_of_stream("$G", &name, count)] += 1;
            }
            held
        };
        for pattern in ["S#", "S#0000", "#S", "S#99999999999999999999"] {
            let held = held(count * 400, pattern);
            assert!(held.iter().all(|streams| (320..480).contains(streams)), "{pattern}: {held:?}");
        }
        // Regression test: with two shards, seven of the load generator's eight streams were on the
        // same shard.
        assert_eq!(held(count, "LG#"), vec![1; count]);
    }
    for (shard, name) in names().iter().enumerate() {
        for call in [
            "STREAM.CREATE.#",
            "STREAM.RESTORE.#",
            "STREAM.MSG.GET.#",
            "CONSUMER.LIST.#",
            "CONSUMER.CREATE.#.c.a.b",
            "CONSUMER.DURABLE.CREATE.#.c",
            "CONSUMER.INFO.#.c",
            "CONSUMER.RESET.#.c",
        ] {
            let subject = format!("$JS.API.{}", call.replace('#', name));
            assert_eq!(shard_of_request("$G", subject.as_bytes(), SHARDS), shard, "{subject}");
        }
    }
}

/// The store of a large stream takes a new configuration on another thread. The request is handled
/// a second time afterwards, and at that point the stream must still have its subjects, and its
/// reservation must not be counted twice.
#[test]
fn old_and_new_subjects_and_max_bytes_stay_reserved_while_an_update_runs_in_the_background() {
    let settings = Settings { max_memory: 10 << 20, ..settings() };
    let disk = Arc::new(SimDisk::new(1));
    let mut server = Server::with(SHARDS, disk, &settings, AccountLimits::UNLIMITED);
    let [a, b, _] = names();
    assert_eq!(server.create(&a, r#","storage":"memory","subjects":["old"]"#), 0);
    for _ in 0..jetstream_store::limits::LARGE {
        server.send_in("$G", "old", "");
    }
    server.settle();
    let larger = stream(&a, r#","storage":"memory","subjects":["new"],"max_bytes":8000000"#);
    let update = server.send(&format!("STREAM.UPDATE.{a}"), &larger);
    assert!(server.shards[0].0.has_jobs(), "the store is lent");
    let others = [
        (r#","subjects":["new"]"#, 10065),
        (r#","subjects":["old"]"#, 10065),
        (r#","storage":"memory","max_bytes":8000000"#, 10028),
    ]
    .map(|(rest, expected)| {
        (server.send(&format!("STREAM.CREATE.{b}"), &stream(&b, rest)), expected)
    });
    assert_eq!(code(&server.respond(&update)), 0);
    for (reply, expected) in others {
        assert_eq!(code(&server.respond(&reply)), expected);
    }
    assert_eq!(server.create(&b, r#","subjects":["old"]"#), 0);
}

#[test]
fn messages_of_all_shards_count_against_limits() {
    let limits = AccountLimits { max_storage: 350, ..AccountLimits::UNLIMITED };
    let (mut server, [a, b, c]) = (Server::limited(limits), names());
    let payload = "x".repeat(100);
    for name in [&a, &b, &c] {
        assert_eq!(server.create(name, ""), 0);
    }
    assert_eq!([&a, &b, &c].map(|name| code(&server.publish(name, &payload))), [0, 0, 10002]);
    server.api(&format!("STREAM.PURGE.{a}"), "");
    assert_eq!(code(&server.publish(&c, &payload)), 0);
}

#[test]
fn sources_are_checked_against_streams_of_other_shards() {
    let (mut server, [a, b, c]) = (Server::new(), names());
    let source = |name: &str| format!(r#","sources":[{{"name":"{name}"}}]"#);
    assert_eq!(server.create(&a, &source(&b)), 0);
    assert_eq!(server.create(&b, &source(&c)), 0);
    let cycle = server.api(&format!("STREAM.CREATE.{c}"), &stream(&c, &source(&a)));
    assert_eq!(cycle["error"]["description"], "detected cycle");
}

#[test]
fn streams_are_recovered_with_any_number_of_shards() {
    let disk = Arc::new(SimDisk::new(1));
    // One shard's reservations at startup must not keep the next shard from admitting the account.
    let settings = Settings { max_store: 12_000, ..settings() };
    let limits = AccountLimits { max_storage: 12_000, ..AccountLimits::UNLIMITED };
    for (start, count) in [3, 1, 8, 2].into_iter().enumerate() {
        let mut server = Server::with(count, disk.clone(), &settings, limits);
        for name in (0..12).map(|n| format!("S{n}")) {
            assert_eq!(server.create(&name, r#","max_bytes":1000"#), 0);
            assert_eq!(server.publish(&name, "x")["seq"], start + 1);
        }
        assert_eq!(server.reserved(), 12_000);
        let totals = server.shards.iter().map(|(engine, _)| engine.totals());
        let totals = totals.fold(Totals::default(), Totals::with_shard);
        assert_eq!((totals.accounts, totals.streams), (1, 12));
        assert_eq!(server.api("INFO", "")["storage"], totals.bytes);
        for (engine, world) in &mut server.shards {
            assert_eq!(engine.check_health("", "", ""), Ok(()));
            assert_eq!(engine.check_health("$G", "S0", ""), Ok(()));
            engine.stop(server.now, world);
        }
    }
}

#[test]
fn account_usage_is_counted_once_when_shards_reload_the_account_one_by_one() {
    let mut server = Server::new();
    for name in names() {
        server.create(&name, r#","max_bytes":1000"#);
        server.publish(&name, "x");
    }
    let before = server.api("INFO", "")["storage"].clone();
    for (engine, world) in &mut server.shards {
        engine.remove_account("$G", server.now, world);
        engine.apply_account(spec("$G", tiers(AccountLimits::UNLIMITED)), true, server.now, world);
    }
    assert_eq!(server.api("INFO", "")["storage"], before);
    assert_eq!(server.reserved(), 3000);
}

#[test]
fn snapshots_of_all_shards_count_against_their_account() {
    let (mut server, names) = (Server::new(), names());
    for name in &names {
        server.create(name, "");
    }
    let snapshot = |name: &String| {
        code(&server.api(&format!("STREAM.SNAPSHOT.{name}"), r#"{"deliver_subject":"nobody"}"#))
    };
    let codes: Vec<u64> = names.iter().cycle().take(18).map(snapshot).collect();
    assert_eq!(codes.iter().filter(|code| **code == 0).count(), 16, "{codes:?}");
}

/// Regression test: the stores of an account that was added by a reload or a login were opened
/// while the shards' locks were held.
#[test]
fn streams_of_a_re_added_account_are_opened_outside_the_shard_locks() {
    let disk = Arc::new(SimDisk::new(1));
    let mut server = Server::with(SHARDS, disk.clone(), &settings(), AccountLimits::UNLIMITED);
    for name in names() {
        assert_eq!(server.create(&name, ""), 0);
        server.publish(&name, "x");
    }
    let (back, now) = (spec("$G", tiers(AccountLimits::UNLIMITED)), server.now);
    let mut opened = Vec::new();
    for (engine, world) in &mut server.shards {
        assert!(engine.account_opener(&back).is_none(), "its streams run");
        engine.remove_account("$G", now, world);
        let opener = engine.account_opener(&back).expect("its streams are stored");
        assert!(engine.account_opener(&back).is_none(), "a store is opened once");
        opened.push(opener.open(now));
    }
    let purge = server.send_in("$SYS", "$JS.API.ACCOUNT.PURGE.$G", "");
    assert_eq!(code(&server.respond(&purge)), 10051, "open stores keep their files");
    for (((engine, world), opened), name) in server.shards.iter_mut().zip(opened).zip(names()) {
        // Hide `meta.sum`, so that the test fails if the shard opens the stream itself instead of
        // using the opened store.
        let dir = engine.settings().paths().stream("$G", &name);
        jetstream_disk::Disk::rename(&*disk, &dir.join("meta.sum"), &dir.join("away"))
            .expect("there");
        engine.apply_opened_account(back.clone(), true, Some(opened), now, world);
        while engine.recover_account_step("$G", now, world) {}
        engine.end_recovery("$G");
    }
    for name in names() {
        assert_eq!(server.publish(&name, "x")["seq"], 2);
    }
    assert!(!server.shards[0].0.catalog.is_opening("$G"));
}
