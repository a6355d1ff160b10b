//! Several shards of one server: what spans them. The tests choose the order in which shards run.

use super::*;
use serde_json::json;

const SHARDS: usize = 3;

/// The shards of one server, each with an outside of its own.
struct Server {
    shards: Vec<(Shard, World)>,
    now: Timestamp,
    requests: u64,
}

pub(super) fn facts(name: &str, limits: Option<Tiers>) -> AccountSpec {
    AccountSpec {
        name: name.to_owned(),
        limits,
        is_system: name == "$SYS",
        asks_elsewhere: false,
        owns_cluster_traffic: false,
    }
}

/// The `nth` name of a stream of `$G` that belongs to a shard.
fn nth_name_on(shard: usize, nth: usize) -> String {
    let names = (0..).map(|n| format!("S{n}"));
    names.filter(|name| shard_of_stream("$G", name, SHARDS) == shard).nth(nth).expect("no end")
}

/// One name for each shard.
fn names() -> [String; SHARDS] {
    std::array::from_fn(|shard| nth_name_on(shard, 0))
}

fn incoming(subject: &str, reply: &str, body: &str) -> Incoming {
    let bytes = |text: &str| Bytes::copy_from_slice(text.as_bytes());
    Incoming {
        subject: bytes(subject),
        reply: bytes(reply),
        payload: bytes(body),
        ..Incoming::default()
    }
}

fn stream(name: &str, rest: &str) -> String {
    format!(r#"{{"name":"{name}"{rest}}}"#)
}

impl Server {
    fn with(count: usize, disk: SharedDisk, settings: &Settings, limits: AccountLimits) -> Server {
        let secrets: Secrets = Arc::new(|| Box::new(Counting(0)));
        let engines = Shard::shards(count, settings, &disk, &secrets, 7).into_iter();
        let mut server = Server {
            shards: engines.map(|engine| (engine, World::default())).collect(),
            now: Timestamp::from_seconds(1_700_000_000),
            requests: 0,
        };
        assert!(server.set_account(&facts("$SYS", None)));
        assert!(server.set_account(&facts("$G", tiers(limits))));
        server
    }

    fn limited(limits: AccountLimits) -> Server {
        Server::with(SHARDS, Arc::new(SimDisk::new(1)), &settings(), limits)
    }

    fn new() -> Server {
        Server::limited(AccountLimits::UNLIMITED)
    }

    fn set_account(&mut self, facts: &AccountSpec) -> bool {
        let (first, _) = &mut self.shards[0];
        let is_admitted = first.admit_account(facts, self.now, &mut World::default()).is_ok();
        for (engine, world) in &mut self.shards {
            engine.apply_account(facts.clone(), is_admitted, self.now, world);
        }
        self.settle();
        is_admitted
    }

    /// Hands a message to the shards that get it, and no more. Returns its reply subject.
    fn send_in(&mut self, account: &str, subject: &str, body: &str) -> String {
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

    fn send(&mut self, call: &str, body: &str) -> String {
        self.send_in("$G", &format!("$JS.API.{call}"), body)
    }

    /// Delivers what one shard has for the others. Whether there was anything.
    fn deliver_from(&mut self, shard: usize) -> bool {
        let messages = self.shards[shard].0.take_shard_messages();
        let any = !messages.is_empty();
        for (to, message) in messages {
            let (engine, world) = &mut self.shards[to];
            engine.shard_message(message, self.now, world);
        }
        any
    }

    fn settle(&mut self) {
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

    /// The one answer to a request, when everything has settled.
    fn respond(&mut self, reply: &str) -> Value {
        self.settle();
        let sent = self.shards.iter().flat_map(|(_, world)| &world.sent);
        let responses: Vec<_> = sent.filter(|(to, ..)| to == reply).collect();
        assert_eq!(responses.len(), 1, "answers to {reply}");
        serde_json::from_slice(&responses[0].3).expect("JSON")
    }

    fn api(&mut self, call: &str, body: &str) -> Value {
        let reply = self.send(call, body);
        self.respond(&reply)
    }

    /// The error code of a creation; 0 for none.
    fn create(&mut self, name: &str, rest: &str) -> u64 {
        code(&self.api(&format!("STREAM.CREATE.{name}"), &stream(name, rest)))
    }

    fn update(&mut self, name: &str, rest: &str) -> u64 {
        code(&self.api(&format!("STREAM.UPDATE.{name}"), &stream(name, rest)))
    }

    fn delete(&mut self, name: &str) {
        assert_eq!(self.api(&format!("STREAM.DELETE.{name}"), "")["success"], true);
    }

    fn publish(&mut self, subject: &str, body: &str) -> Value {
        let reply = self.send_in("$G", subject, body);
        self.respond(&reply)
    }

    fn reserved(&self) -> i64 {
        self.shards[0].0.usage().reserved.get(StorageType::File)
    }
}

#[test]
fn names_spread_evenly_and_requests_follow_their_stream() {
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
        // Seven of the load generator's eight streams once shared one of two shards.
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

#[test]
fn subjects_overlap_with_those_of_other_shards() {
    let (mut server, [a, b, c]) = (Server::new(), names());
    assert_eq!(server.create(&a, r#","subjects":["x.*"]"#), 0);
    assert_eq!(server.create(&b, r#","subjects":["x.y"]"#), 10065);
    assert_eq!(server.create(&b, r#","subjects":["b"]"#), 0);
    assert_eq!(server.update(&b, r#","subjects":["b","x.y"]"#), 10065);
    assert_eq!(server.update(&a, r#","subjects":["a"]"#), 0);
    assert_eq!(server.update(&b, r#","subjects":["b","x.y"]"#), 0);
    assert_eq!(server.create(&c, r#","subjects":["x.>"]"#), 10065);
    server.delete(&b);
    assert_eq!(server.create(&c, r#","subjects":["x.>"]"#), 0);
    assert_eq!(server.publish("x.y", "")["stream"], c);
}

/// A stream subscribes to a hundred subjects a turn. The others were free for the taking meanwhile.
#[test]
fn subjects_are_taken_before_their_stream_has_subscribed_to_them() {
    let (mut server, [a, b, _]) = (Server::new(), names());
    let subjects: Vec<String> = (0..500).map(|n| format!("s.{n}")).collect();
    let many = stream(&a, &format!(r#","subjects":{}"#, json!(subjects)));
    let first = server.send(&format!("STREAM.CREATE.{a}"), &many);
    let second =
        server.send(&format!("STREAM.CREATE.{b}"), &stream(&b, r#","subjects":["s.499"]"#));
    assert_eq!((code(&server.respond(&first)), code(&server.respond(&second))), (0, 10065));
}

/// The store of a large stream takes a new configuration on another thread. The request is handled a second time
/// afterwards, and must then neither have lost its subjects nor count its reservation twice.
#[test]
fn an_update_keeps_what_it_was_granted_while_its_store_is_lent() {
    let settings = Settings { max_memory: 10 << 20, ..settings() };
    let disk = Arc::new(SimDisk::new(1));
    let mut server = Server::with(SHARDS, disk, &settings, AccountLimits::UNLIMITED);
    let [a, b, _] = names();
    assert_eq!(server.create(&a, r#","storage":"memory","subjects":["old"]"#), 0);
    for _ in 0..crate::stream::LARGE {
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
fn streams_and_reservations_of_all_shards_count_against_limits() {
    let limits = AccountLimits { max_streams: 2, max_storage: 1000, ..AccountLimits::UNLIMITED };
    let (mut server, [a, b, c]) = (Server::limited(limits), names());
    assert_eq!(server.create(&a, r#","max_bytes":600"#), 0);
    assert_eq!(server.create(&b, r#","max_bytes":600"#), 10047);
    assert_eq!(server.create(&b, r#","max_bytes":400"#), 0);
    assert_eq!(server.create(&c, r#","storage":"memory""#), 10027);
    assert_eq!(server.update(&a, r#","max_bytes":601"#), 10047);
    assert_eq!(server.reserved(), 1000);
    server.delete(&b);
    assert_eq!(server.update(&a, r#","max_bytes":700"#), 0);
    assert_eq!(server.create(&c, r#","storage":"memory""#), 0);
    assert_eq!(server.reserved(), 700);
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
fn a_creation_that_fails_frees_its_subjects_and_its_reservation() {
    let disk = Arc::new(SimDisk::new(1));
    let mut server = Server::with(SHARDS, disk.clone(), &settings(), AccountLimits::UNLIMITED);
    let [a, b, _] = names();
    let streams = std::path::Path::new("/js/$G/streams");
    disk.create_dir_all(streams).expect("a directory");
    let in_the_way = disk.write_atomic(&streams.join(&a), b"", crate::disk::Durability::Synced);
    in_the_way.expect("a file");
    let rest = r#","subjects":["x"],"max_bytes":1000"#;
    assert_eq!(server.create(&a, rest), 10049);
    assert_eq!(server.reserved(), 0);
    assert_eq!(server.create(&b, rest), 0);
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
fn lists_and_account_info_are_those_of_a_server_with_one_shard() {
    let responses = |count| {
        let disk = Arc::new(SimDisk::new(1));
        let mut server = Server::with(count, disk, &settings(), AccountLimits::UNLIMITED);
        for n in 0..300 {
            let rest =
                format!(r#","storage":"memory","max_bytes":1000,"subjects":["s.{}.{n}"]"#, n % 7);
            assert_eq!(server.create(&format!("S{n}"), &rest), 0);
        }
        for n in 0..20 {
            server.publish(&format!("s.{}.{n}", n % 7), "x");
            let consumer = format!(r#"{{"stream_name":"S{n}","config":{{"durable_name":"c"}}}}"#);
            assert_eq!(code(&server.api(&format!("CONSUMER.CREATE.S{n}.c"), &consumer)), 0);
            assert_eq!(code(&server.api(&format!("STREAM.INFO.T{n}"), "")), 10059);
        }
        let mut responses = vec![server.api("INFO", "")];
        for body in ["", r#"{"offset":290}"#, r#"{"offset":900}"#, r#"{"subject":"s.3.*"}"#, "{"] {
            responses.extend(["STREAM.NAMES", "STREAM.LIST"].map(|call| server.api(call, body)));
        }
        responses
    };
    let sharded = responses(SHARDS);
    assert_eq!((&sharded[0]["streams"], &sharded[0]["consumers"]), (&json!(300), &json!(20)));
    assert_eq!(sharded[2]["streams"].as_array().map(Vec::len), Some(256));
    assert!(sharded == responses(1));
}

#[test]
fn lists_that_wait_for_other_shards_are_answered_in_order() {
    let (mut server, [a, ..]) = (Server::new(), names());
    server.create(&a, "");
    let replies: Vec<String> = (0..100).map(|_| server.send("STREAM.LIST", "")).collect();
    server.settle();
    let sent = server.shards.iter().flat_map(|(_, world)| &world.sent);
    let replied: Vec<&String> = sent.map(|(to, ..)| to).filter(|to| replies.contains(to)).collect();
    assert_eq!(replied, replies.iter().collect::<Vec<_>>());
}

#[test]
fn a_stream_that_is_deleted_while_it_is_listed_is_left_out() {
    let mut server = Server::new();
    let requested = shard_of_request("$G", b"$JS.API.STREAM.LIST", SHARDS);
    let (kept, deleted) = (nth_name_on(requested, 0), nth_name_on((requested + 1) % SHARDS, 0));
    server.create(&kept, "");
    server.create(&deleted, "");
    let list = server.send("STREAM.LIST", "");
    assert!(server.deliver_from(requested), "the other shards tell their names");
    server.send(&format!("STREAM.DELETE.{deleted}"), "");
    let list = server.respond(&list);
    assert_eq!(list["streams"].as_array().map(Vec::len), Some(1));
    assert_eq!(list["streams"][0]["config"]["name"], kept);
}

#[test]
fn an_account_is_purged_on_all_shards() {
    let disk = Arc::new(SimDisk::new(1));
    let mut server = Server::with(SHARDS, disk.clone(), &settings(), AccountLimits::UNLIMITED);
    for name in names() {
        assert_eq!(server.create(&name, r#","max_bytes":1000"#), 0);
    }
    let purge = server.send_in("$SYS", "$JS.API.ACCOUNT.PURGE.$G", "");
    assert_eq!(server.respond(&purge)["initiated"], true);
    assert_eq!(server.api("STREAM.NAMES", "")["total"], 0);
    assert_eq!(server.reserved(), 0);
    assert!(!disk.exists(std::path::Path::new("/js/$G")));
}

#[test]
fn a_stream_that_is_created_while_its_account_is_purged_keeps_its_files() {
    let disk = Arc::new(SimDisk::new(1));
    let mut server = Server::with(SHARDS, disk.clone(), &settings(), AccountLimits::UNLIMITED);
    let subject = "$JS.API.ACCOUNT.PURGE.$G";
    let requested = shard_of_request("$SYS", subject.as_bytes(), SHARDS);
    let (old, new) = (nth_name_on(0, 0), nth_name_on(0, 1));
    server.create(&old, "");
    let purge = server.send_in("$SYS", subject, "");
    server.deliver_from(requested);
    assert!(!server.shards[0].0.has_streams("$G"), "the first shard has deleted its stream");
    server.send(&format!("STREAM.CREATE.{new}"), &stream(&new, ""));
    // The purge ends while a task has created the files, and the stream does not run yet.
    let jobs: Vec<Job> = std::iter::from_fn(|| server.shards[0].0.next_job()).collect();
    jobs.iter().for_each(Job::run);
    while (0..SHARDS).any(|shard| server.deliver_from(shard)) {}
    let (engine, world) = &mut server.shards[0];
    jobs.iter().for_each(|job| engine.finish(job, server.now, world));
    let published = server.send_in("$G", &new, "x");
    assert_eq!(server.respond(&purge)["initiated"], true);
    assert_eq!(server.respond(&published)["seq"], 1);
    drop(server);
    disk.power_loss();
    let mut server = Server::with(SHARDS, disk, &settings(), AccountLimits::UNLIMITED);
    assert_eq!(server.api("STREAM.NAMES", "")["streams"], json!([new]));
    assert_eq!(server.api(&format!("STREAM.INFO.{new}"), "")["state"]["messages"], 1);
}

#[test]
fn streams_come_back_on_any_number_of_shards() {
    let disk = Arc::new(SimDisk::new(1));
    // What one shard has reserved at the start must not keep the next from admitting the account.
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
fn an_account_that_one_shard_removes_and_adds_before_the_others_is_counted_once() {
    let mut server = Server::new();
    for name in names() {
        server.create(&name, r#","max_bytes":1000"#);
        server.publish(&name, "x");
    }
    let before = server.api("INFO", "")["storage"].clone();
    for (engine, world) in &mut server.shards {
        engine.remove_account("$G", server.now, world);
        engine.apply_account(facts("$G", tiers(AccountLimits::UNLIMITED)), true, server.now, world);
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

#[test]
fn a_shard_that_may_not_write_ends_all_of_them() {
    let mut server = Server::new();
    let (engine, world) = &mut server.shards[1];
    engine
        .context(server.now, world)
        .store_failed("S", StoreError::PermissionDenied("read-only".to_owned()));
    server.settle();
    for (engine, world) in &server.shards {
        assert!(engine.failed().is_some() && world.subscriptions.is_empty());
    }
}

/// Each shard runs on a thread. What is asserted holds for every interleaving.
#[test]
fn of_streams_that_race_for_one_subject_one_at_a_time_has_it() {
    use std::sync::atomic::{AtomicUsize, Ordering};
    let mut server = Server::new();
    let (now, owners, created) = (server.now, AtomicUsize::new(0), AtomicUsize::new(0));
    let race = |engine: &mut Shard, world: &mut World, name: &str| {
        let mut request = |call: &str, body: &str| {
            let message = incoming(&format!("$JS.API.STREAM.{call}.{name}"), "reply", body);
            engine.received(Target::Api, "$G", message, &NoRequester, now, world);
            engine.commit(now, world);
            let (.., response) = world.sent.pop().expect("an answer");
            code(&serde_json::from_slice(&response).expect("JSON"))
        };
        for _ in 0..100 {
            // The deletion of one stream removes the account's directory while another stream is made in it.
            match request("CREATE", &stream(name, r#","subjects":["x"],"max_bytes":1000"#)) {
                0 => created.fetch_add(1, Ordering::SeqCst),
                10065 => continue,
                other => panic!("error {other}"),
            };
            assert_eq!(owners.fetch_add(1, Ordering::SeqCst), 0);
            assert_eq!(request("INFO", ""), 0);
            owners.fetch_sub(1, Ordering::SeqCst);
            assert_eq!(request("DELETE", ""), 0);
        }
    };
    std::thread::scope(|scope| {
        for ((engine, world), name) in server.shards.iter_mut().zip(names()) {
            scope.spawn(move || race(engine, world, &name));
        }
    });
    assert!(created.into_inner() > 0);
    assert_eq!(server.reserved(), 0);
    assert_eq!(server.create("last", r#","subjects":["x"]"#), 0);
}

#[test]
fn publishes_pulls_acknowledgements_and_direct_gets_never_lock_control() {
    let mut server =
        Server::limited(AccountLimits { max_storage: 1 << 20, ..AccountLimits::UNLIMITED });
    for (shard, name) in names().into_iter().enumerate() {
        assert_eq!(server.create(&name, r#","allow_direct":true,"retention":"workqueue""#), 0);
        let config =
            json!({"stream_name": name, "config": {"durable_name": "c", "ack_policy": "explicit"}});
        assert_eq!(code(&server.api(&format!("CONSUMER.CREATE.{name}.c"), &config.to_string())), 0);
        let catalog = server.shards[shard].0.catalog.clone();
        let times_locked = || catalog.times_locked.load(std::sync::atomic::Ordering::Relaxed);
        let before = times_locked();
        assert_eq!(server.publish(&name, "7")["seq"], 1);
        assert_eq!(server.api(&format!("DIRECT.GET.{name}"), r#"{"seq":1}"#), 7);
        server.shards[shard].1.listeners.push("_INBOX.*".to_owned());
        assert_eq!(server.api(&format!("CONSUMER.MSG.NEXT.{name}.c"), "1"), 7);
        let mut sent = server.shards[shard].1.sent.iter();
        let ack =
            sent.find(|(_, reply, ..)| reply.starts_with("$JS.ACK.")).expect("delivered").1.clone();
        server.send_in("$G", &ack, "+ACK");
        server.settle();
        assert_eq!(server.shards[shard].0.totals().bytes, 0, "the work queue is empty");
        assert_eq!(times_locked(), before);
    }
}

/// An account that came with a reload or a login used to have its stores opened under the locks of the shards.
#[test]
fn the_streams_of_an_account_that_comes_back_are_opened_beside_the_shards() {
    let disk = Arc::new(SimDisk::new(1));
    let mut server = Server::with(SHARDS, disk.clone(), &settings(), AccountLimits::UNLIMITED);
    for name in names() {
        assert_eq!(server.create(&name, ""), 0);
        server.publish(&name, "x");
    }
    let (back, now) = (facts("$G", tiers(AccountLimits::UNLIMITED)), server.now);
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
        // A shard that opened the stream itself would miss this file.
        let dir = crate::shard::recovery::paths::stream(&engine.settings().store_dir, "$G", &name);
        crate::disk::Disk::rename(&*disk, &dir.join("meta.sum"), &dir.join("away")).expect("there");
        engine.apply_opened_account(back.clone(), true, Some(opened), now, world);
        while engine.recover_account_step("$G", now, world) {}
        engine.end_recovery("$G");
    }
    for name in names() {
        assert_eq!(server.publish(&name, "x")["seq"], 2);
    }
    assert!(!server.shards[0].0.catalog.is_opening("$G"));
}
