//! Measures how expensive work on one stream of 5 M messages, or on 10,000 consumers and 2,000
//! streams, affects the publishers of other streams.
//!
//! Two probes publish one message per millisecond to memory streams of another account: one on the
//! shard of the large stream, one on the next shard. A blocked probe misses publishes, which count
//! with the time that they would have waited. Each output line also has the longest step of any
//! shard, and the highest processor time of a step. Other times are wall-clock times, so they
//! include waiting for a processor: `spinning`, a thread that only computes, shows the effect of
//! the scheduler alone. A witness thread that only sleeps, and shares nothing with the server,
//! shows how long the machine itself stalled.
//!
//! The arguments `file`, `memory`, `reads`, `ids`, `pending`, `backlog`, `crowd` and `replicated`
//! select groups of scenarios; without any, all run.

mod replicated;

use super::{BURST, Fallible, PAYLOAD, Publisher, WINDOW, has_argument, start};
use jetstream::shard::accounts::usage::UNTIERED;
use jetstream::shard::{AccountSpec, shard_of_stream};
use jetstream_api::admission::{Cause, Receiver};
use jetstream_api::responses::AccountLimits;
use nats_core::internal::{OutgoingMessage, SubscribeOptions, Wake};
use nats_server::server::Server;
use nats_services::jetstream::LongestStep;
use nats_services::monitor::jsz::{JszOptions, RequestedDetails, jsz};
use std::path::Path;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant};

const ACCOUNTS: &str = "accounts { PROBES { jetstream: enabled }, BULK { jetstream: enabled } }";
const LARGE: &str = "LARGE";
const SUBJECTS: usize = 1_000;
const INTERVAL: Duration = Duration::from_millis(1);
/// A consumer that has sent nothing for this long has sent everything.
const QUIET: Duration = Duration::from_millis(500);
const CHUNK_BYTES: usize = 128 << 10;

struct Bench<'a> {
    server: &'a Server,
    probes: Vec<Publisher>,
}

/// What was observed during some work, or several repetitions of it.
#[derive(Default)]
struct Figures {
    took: Duration,
    longest_step: LongestStep,
    longest_stall: Duration,
    /// The latencies of each probe.
    latencies: [Vec<Duration>; 2],
}

impl Figures {
    fn print(self, name: &str) {
        let Figures { took, longest_step, longest_stall, latencies } = self;
        let LongestStep { wall, processor } = longest_step;
        print!(
            "beside/{name}: {took:.0?}, longest step {wall:.1?} (processor {processor:.1?}), witness {longest_stall:.1?}"
        );
        for (shard, mut latencies) in ["same", "next"].into_iter().zip(latencies) {
            latencies.sort_unstable();
            let at = |percent: usize| latencies[(latencies.len() - 1) * percent / 100].as_micros();
            print!("; {shard} shard p50 {} p99 {} max {} µs", at(50), at(99), at(100));
        }
        println!();
    }
}

impl Bench<'_> {
    /// Runs `work` while the probes publish, and prints their latencies.
    fn measure<T>(&mut self, name: &str, work: impl FnOnce() -> Fallible<T>) -> Fallible<T> {
        let mut figures = Figures::default();
        let outcome = self.observe(&mut figures, work)?;
        figures.print(name);
        Ok(outcome)
    }

    /// Runs `work` while the probes publish, and adds to `figures`.
    fn observe<T>(
        &mut self,
        figures: &mut Figures,
        work: impl FnOnce() -> Fallible<T>,
    ) -> Fallible<T> {
        let handle = self.server.services().jetstream().ok_or("JetStream does not run")?;
        handle.take_longest_step();
        let (began, is_over) = (Instant::now(), AtomicBool::new(false));
        let (outcome, stalled, latencies) = std::thread::scope(|scope| {
            let witness = scope.spawn(|| longest_stall(&is_over));
            let probes = self.probes.iter_mut().map(|one| scope.spawn(|| one.probe(&is_over)));
            let probes: Vec<_> = probes.collect();
            let outcome = work();
            is_over.store(true, Ordering::Relaxed);
            (
                outcome,
                witness.join(),
                probes.into_iter().map(|probe| probe.join()).collect::<Vec<_>>(),
            )
        });
        figures.took += began.elapsed();
        figures.longest_step = figures.longest_step.max(handle.take_longest_step());
        let stalled = stalled.map_err(|_| "the witness panicked")?;
        figures.longest_stall = figures.longest_stall.max(stalled);
        for (all, latencies) in figures.latencies.iter_mut().zip(latencies) {
            all.extend(latencies.map_err(|_| "a probe panicked")??);
        }
        outcome
    }
}

/// Returns the longest time by which a short sleep overran.
fn longest_stall(is_over: &AtomicBool) -> Duration {
    let mut longest = Duration::ZERO;
    while !is_over.load(Ordering::Relaxed) {
        let began = Instant::now();
        std::thread::sleep(INTERVAL);
        longest = longest.max(began.elapsed().saturating_sub(INTERVAL));
    }
    longest
}

impl Publisher {
    fn probe(&mut self, is_over: &AtomicBool) -> Fallible<Vec<Duration>> {
        let (subject, mut latencies) = (self.name.clone(), Vec::new());
        loop {
            let sent = Instant::now();
            self.send(&subject, &PAYLOAD)?;
            self.receive()?;
            let waited = sent.elapsed();
            latencies
                .extend(std::iter::successors(Some(waited), |left| left.checked_sub(INTERVAL)));
            if is_over.load(Ordering::Relaxed) {
                return Ok(latencies);
            }
            std::thread::sleep(INTERVAL);
        }
    }

    fn fill(&mut self, messages: usize) -> Fallible<()> {
        let subjects: Vec<String> = (0..SUBJECTS).map(|n| format!("large.{}.{n}", n % 2)).collect();
        self.flood(messages, |publisher, n| publisher.send(&subjects[n % SUBJECTS], &PAYLOAD[..16]))
    }

    /// Publishes messages that each have a subject and a `Nats-Msg-Id` of their own.
    fn fill_with_ids(&mut self, messages: usize) -> Fallible<()> {
        self.flood(messages, |publisher, n| {
            let header = format!("NATS/1.0\r\nNats-Msg-Id: {n}\r\n\r\n");
            publisher.send_with(&format!("large.{}.{n}", n % 2), header.as_bytes(), &PAYLOAD[..16])
        })
    }

    fn flood(
        &mut self,
        messages: usize,
        send: impl Fn(&mut Publisher, usize) -> Fallible<()>,
    ) -> Fallible<()> {
        let (mut sent, mut acknowledged) = (0, 0);
        while acknowledged < messages {
            while sent < messages && sent - acknowledged + BURST <= 8 * WINDOW {
                (sent..sent + BURST).try_for_each(|n| send(self, n))?;
                self.context.publisher.hand_over();
                sent += BURST;
            }
            acknowledged += self.receive()?;
        }
        Ok(())
    }

    /// Waits for messages, and returns their subjects, reply subjects and bodies.
    fn messages(&mut self) -> Fallible<Vec<[Vec<u8>; 3]>> {
        if self.context.wait(Some(Instant::now() + Duration::from_secs(60))) != Wake::Messages {
            return Err("no answer".into());
        }
        let mut messages = Vec::new();
        while let Some(batch) = self.context.next_batch() {
            messages.extend(batch.iter().map(|m| [m.subject, m.reply, m.body].map(<[u8]>::to_vec)));
            self.context.settle(batch);
        }
        Ok(messages)
    }

    fn ask(&mut self, call: &str, body: &str) -> Fallible<serde_json::Value> {
        self.send(&format!("$JS.API.STREAM.{call}.{LARGE}"), body.as_bytes())?;
        let [.., response] = self.messages()?.pop().ok_or("no answer")?;
        Ok(serde_json::from_slice(&response)?)
    }

    /// Sends a request, and waits for the given number of replies.
    fn ask_for(&mut self, subject: &str, body: &str, mut responses: usize) -> Fallible<()> {
        self.send(subject, body.as_bytes())?;
        while responses > 0 {
            responses = responses.saturating_sub(self.receive()?);
        }
        Ok(())
    }

    /// Sends requests, 16 at a time.
    fn request_all(&mut self, requests: impl Iterator<Item = (String, String)>) -> Fallible<()> {
        let mut waiting = 0_usize;
        for (subject, body) in requests {
            self.send(&subject, body.as_bytes())?;
            waiting += 1;
            while waiting >= 16 {
                waiting = waiting.checked_sub(self.receive()?).ok_or("too many answers")?;
            }
        }
        while waiting > 0 {
            waiting = waiting.checked_sub(self.receive()?).ok_or("too many answers")?;
        }
        Ok(())
    }

    /// Creates or updates the consumer `c`, which has no limit on pending messages.
    fn set_consumer(&mut self, fields: &str) -> Fallible<()> {
        let config = format!(r#"{{"durable_name":"c","max_ack_pending":-1,{fields}}}"#);
        let body = format!(r#"{{"stream_name":"{LARGE}","config":{config}}}"#);
        self.ask_for(&format!("$JS.API.CONSUMER.CREATE.{LARGE}.c"), &body, 1)
    }

    /// Pulls messages from `c`, and returns the ack subject of the last.
    fn pull(&mut self, messages: usize) -> Fallible<String> {
        let next = format!("$JS.API.CONSUMER.MSG.NEXT.{LARGE}.c");
        (1..messages / BURST).try_for_each(|_| self.ask_for(&next, &BURST.to_string(), BURST))?;
        self.ask_for(&next, &(BURST - 1).to_string(), BURST - 1)?;
        self.send(&next, b"1")?;
        let [_, ack, _] = self.messages()?.pop().ok_or("no delivery")?;
        Ok(String::from_utf8(ack)?)
    }

    fn expect_messages(&mut self, messages: usize) -> Fallible<()> {
        let info = self.ask("INFO", "")?;
        if info["state"]["messages"] == messages { Ok(()) } else { Err(info.to_string().into()) }
    }

    fn snapshot(&mut self) -> Fallible<Vec<u8>> {
        let interest = self.client.subscribe(b"archive", None, 2)?;
        self.send(
            &format!("$JS.API.STREAM.SNAPSHOT.{LARGE}"),
            br#"{"deliver_subject":"archive"}"#,
        )?;
        let mut archive = Vec::new();
        loop {
            for [subject, reply, chunk] in self.messages()? {
                if subject != b"archive" {
                    continue;
                }
                if chunk.is_empty() {
                    interest.end();
                    return Ok(archive);
                }
                archive.extend_from_slice(&chunk);
                if !reply.is_empty() {
                    let ack = OutgoingMessage { subject: &reply, ..OutgoingMessage::default() };
                    self.context.publisher.publish(&self.client, Cause::Request, &ack);
                }
            }
        }
    }

    fn restore(&mut self, config: &str, archive: &[u8]) -> Fallible<()> {
        let started = self.ask("RESTORE", &format!(r#"{{"config":{config}}}"#))?;
        let subject = started["deliver_subject"].as_str().ok_or_else(|| started.to_string())?;
        for chunk in archive.chunks(CHUNK_BYTES).chain([&[][..]]) {
            self.send(subject, chunk)?;
            self.receive()?;
        }
        Ok(())
    }
}

/// Removes the account of the large stream from JetStream.
fn stop_account(server: &Server) -> Fallible<()> {
    server
        .services()
        .jetstream()
        .ok_or("JetStream does not run")?
        .remove_account("BULK".to_owned());
    set_accounts(server, Vec::new())
}

fn start_account(server: &Server) -> Fallible<()> {
    let facts = AccountSpec {
        name: "BULK".to_owned(),
        limits: Some([(UNTIERED.to_owned(), AccountLimits::UNLIMITED)].into()),
        is_system: false,
        asks_elsewhere: false,
        owns_cluster_traffic: false,
    };
    set_accounts(server, vec![facts])
}

/// Changes accounts as a reload does, and waits for it.
fn set_accounts(server: &Server, accounts: Vec<AccountSpec>) -> Fallible<()> {
    let (done, is_done) = std::sync::mpsc::channel();
    server
        .services()
        .jetstream()
        .ok_or("JetStream does not run")?
        .set_accounts(accounts, move || _ = done.send(()));
    Ok(is_done.recv()?)
}

fn is_wanted(group: &str) -> bool {
    let groups = ["file", "memory", "reads", "ids", "pending", "backlog", "crowd", "replicated"];
    has_argument(group) || !groups.into_iter().any(has_argument)
}

fn scenarios(server: &Server, store: &Path, messages: usize, idle: Duration) -> Fallible<()> {
    let shards = server.services().jetstream().ok_or("JetStream does not run")?.shard_count();
    let account = |name| server.core().account(name).ok_or("no account");
    let mut bench = Bench { server, probes: Vec::new() };
    for distance in 0..2 {
        let shard = (shard_of_stream("BULK", LARGE, shards) + distance) % shards;
        let mut names = (0..).map(|n| format!("P{distance}-{n}"));
        let name =
            names.find(|name| shard_of_stream("PROBES", name, shards) == shard).ok_or("no name")?;
        let mut probe = Publisher::new(server, &account("PROBES")?, &name)?;
        probe.request(
            "CREATE",
            &format!(r#"{{"name":"{name}","storage":"memory","max_msgs":100}}"#),
        )?;
        bench.probes.push(probe);
    }
    bench.measure("nothing", || {
        std::thread::sleep(idle);
        Ok(())
    })?;
    bench.measure("spinning", || {
        let began = Instant::now();
        while began.elapsed() < idle {}
        Ok(())
    })?;
    let mut bulk = Publisher::new(server, &account("BULK")?, LARGE)?;
    if is_wanted("file") {
        in_files(&mut bench, &mut bulk, store, messages)?;
    }
    if is_wanted("memory") {
        in_memory(&mut bench, &mut bulk, messages, idle)?;
    }
    if is_wanted("reads") {
        reads(&mut bench, &mut bulk, store, messages)?;
    }
    if is_wanted("ids") {
        with_ids(&mut bench, &mut bulk, messages, idle)?;
    }
    if is_wanted("pending") {
        with_pending(&mut bench, &mut bulk, (messages / 5).next_multiple_of(BURST), idle)?;
    }
    if is_wanted("backlog") {
        with_backlogs(&mut bench, &mut bulk, (messages / 5).next_multiple_of(2 * BURST), idle)?;
    }
    if is_wanted("crowd") {
        crowds(&mut bench, bulk, (messages / 500).max(50))?;
    }
    Ok(())
}

fn config(storage: &str) -> String {
    format!(r#"{{"name":"{LARGE}","subjects":["large.>"],"storage":"{storage}"}}"#)
}

fn in_files(
    bench: &mut Bench<'_>,
    bulk: &mut Publisher,
    store: &Path,
    messages: usize,
) -> Fallible<()> {
    let server = bench.server;
    let (in_files, half) = (config("file"), r#"{"filter":"large.0.*"}"#);
    bulk.request("CREATE", &in_files)?;
    bench.measure("file/fill", || bulk.fill(messages))?;
    bench.measure("file/stop_account", || stop_account(server))?;
    std::fs::remove_file(store.join("jetstream/BULK/streams/LARGE/msgs/index.db"))?;
    bench.measure("file/open_without_index", || start_account(server))?;
    bulk.expect_messages(messages)?;
    let archive = bench.measure("file/snapshot", || bulk.snapshot())?;
    bench.measure("file/purge", || bulk.request("PURGE", ""))?;
    bulk.request("DELETE", "")?;
    bench.measure("file/restore", || bulk.restore(&in_files, &archive))?;
    bulk.expect_messages(messages)?;
    bench.measure("file/purge_half", || bulk.request("PURGE", half))?;
    bulk.expect_messages(messages / 2)?;
    bench.measure("file/delete", || bulk.request("DELETE", ""))
}

fn in_memory(
    bench: &mut Bench<'_>,
    bulk: &mut Publisher,
    messages: usize,
    idle: Duration,
) -> Fallible<()> {
    bulk.request("CREATE", &config("memory"))?;
    bench.measure("memory/fill", || bulk.fill(messages))?;
    // Purge twenty times to collect enough latencies. One purge yields only about 140, so with five
    // purges, two stalls of the machine were enough to determine the 99th percentile.
    let (mut purges, mut afterwards) = (Figures::default(), Figures::default());
    for _ in 0..20 {
        bench.observe(&mut purges, || bulk.request("PURGE", ""))?;
        // The allocator returns the freed memory over ten seconds. This sleep covers a part of that
        // time, and the next fill covers the rest. A purge within that time would compete with the
        // allocator for the second processor.
        bench.observe(&mut afterwards, || {
            std::thread::sleep(3 * idle);
            Ok(())
        })?;
        bulk.fill(messages)?;
    }
    purges.print("memory/twenty_purges");
    afterwards.print("memory/after_purges");
    bench.measure("memory/delete", || bulk.request("DELETE", ""))
}

/// Restarts the large stream, so that none of its blocks are in the server's memory or in the page
/// cache.
fn make_cold(server: &Server, store: &Path) -> Fallible<()> {
    stop_account(server)?;
    start_account(server)?;
    #[cfg(target_os = "linux")]
    for entry in std::fs::read_dir(store.join("jetstream/BULK/streams/LARGE/msgs"))? {
        use nix::fcntl::{PosixFadviseAdvice::POSIX_FADV_DONTNEED, posix_fadvise};
        posix_fadvise(std::fs::File::open(entry?.path())?, 0, 0, POSIX_FADV_DONTNEED)?;
    }
    Ok(())
}

/// Lookups and publishes in a bucket with five values for each key.
fn reads(
    bench: &mut Bench<'_>,
    bulk: &mut Publisher,
    store: &Path,
    messages: usize,
) -> Fallible<()> {
    let keys = messages / 5;
    let key = |n: usize| format!("large.{}.{}", n % keys, n % keys % 1000);
    let scattered = |count: usize| (1..=count).map(move |n| n * 611_953 % messages);
    for storage in ["file", "memory"] {
        let mut config: serde_json::Value = serde_json::from_str(&config(storage))?;
        (config["allow_direct"], config["max_msgs_per_subject"]) = (true.into(), 5.into());
        bulk.request("CREATE", &config.to_string())?;
        bulk.flood(messages, |publisher, n| publisher.send(&key(n), &PAYLOAD[..16]))?;
        let mut measure = |name: &str, requests: Vec<(String, String)>, responses: usize| {
            if storage == "file" {
                make_cold(bench.server, store)?;
            }
            bench.measure(&format!("reads/{storage}/{name}"), || {
                requests
                    .iter()
                    .try_for_each(|(subject, body)| bulk.ask_for(subject, body, responses))
            })
        };
        let gets = |count: usize, body: &dyn Fn(usize) -> String| {
            scattered(count).map(|n| (format!("$JS.API.DIRECT.GET.{LARGE}"), body(n))).collect()
        };
        measure("by_sequence", gets(300, &|n| format!(r#"{{"seq":{}}}"#, n + 1)), 1)?;
        measure("by_key", gets(300, &|n| format!(r#"{{"last_by_subj":"{}"}}"#, key(n))), 1)?;
        let batch = |n| format!(r#"{{"seq":{},"batch":2,"next_by_subj":"large.*.7"}}"#, n / 2);
        measure("wildcard_batch", gets(3, &batch), 3)?;
        let earlier = |_| format!(r#"{{"multi_last":["*.7.*"],"up_to_seq":{}}}"#, messages / 2);
        measure("earlier_values", gets(3, &earlier), 2)?;
        let filter = r#""ack_policy":"none","filter_subject":"*.7.*""#;
        let body =
            format!(r#"{{"stream_name":"{LARGE}","config":{{"durable_name":"c",{filter}}}}}"#);
        let create = (format!("$JS.API.CONSUMER.CREATE.{LARGE}.c"), body);
        let pull = (format!("$JS.API.CONSUMER.MSG.NEXT.{LARGE}.c"), "1".to_owned());
        measure("sparse_consumer", [vec![create], vec![pull; 5]].concat(), 1)?;
        measure("put", scattered(300).map(|n| (key(n), "new".to_owned())).collect(), 1)?;
        bulk.request("DELETE", "")?;
    }
    Ok(())
}

/// The duplicate window and the index of subjects grow with every message. Then all ids expire at
/// once.
fn with_ids(
    bench: &mut Bench<'_>,
    bulk: &mut Publisher,
    messages: usize,
    idle: Duration,
) -> Fallible<()> {
    bulk.request("CREATE", &config("file"))?;
    bench.measure("ids/fill", || bulk.fill_with_ids(messages))?;
    let short =
        format!(r#"{{"name":"{LARGE}","subjects":["large.>"],"duplicate_window":100000000}}"#);
    bench.measure("ids/expire", || {
        bulk.request("UPDATE", &short)?;
        std::thread::sleep(idle);
        Ok(())
    })?;
    bench.measure("ids/delete", || bulk.request("DELETE", ""))
}

/// A consumer without a limit on pending messages is sent all messages, and acknowledges none.
fn with_pending(
    bench: &mut Bench<'_>,
    bulk: &mut Publisher,
    messages: usize,
    idle: Duration,
) -> Fallible<()> {
    bulk.request("CREATE", &config("file"))?;
    bulk.fill(messages)?;
    bulk.set_consumer(r#""ack_policy":"explicit","ack_wait":5000000000"#)?;
    bench.measure("pending/deliver", || bulk.pull(messages))?;
    bench.measure("pending/expire", || {
        std::thread::sleep(3 * idle);
        Ok(())
    })?;
    bench.measure("pending/info", || {
        bulk.ask_for(&format!("$JS.API.CONSUMER.INFO.{LARGE}.c"), "", 1)
    })?;
    bench.measure("pending/purge", || bulk.request("PURGE", r#"{"filter":"large.0.*"}"#))?;
    bench.measure("pending/delete", || bulk.request("DELETE", ""))
}

/// Measures other operations that visit all pending messages of a consumer, or all keys that the
/// consumer has to deliver.
fn with_backlogs(
    bench: &mut Bench<'_>,
    bulk: &mut Publisher,
    messages: usize,
    idle: Duration,
) -> Fallible<()> {
    let server = bench.server;
    let then_wait = |done: Fallible<()>| done.map(|()| std::thread::sleep(idle));
    let delete = format!("$JS.API.CONSUMER.DELETE.{LARGE}.c");
    let explicit =
        r#""ack_policy":"explicit","ack_wait":600000000000,"filter_subject":"large.*.*""#;
    bulk.request("CREATE", &config("file"))?;
    bulk.fill_with_ids(messages)?;

    bulk.set_consumer(&format!(r#"{explicit},"inactive_threshold":60000000000"#))?;
    bulk.pull(messages)?;
    let inactive = format!(r#"{explicit},"inactive_threshold":100000000"#);
    bench.measure("backlog/inactivity", || then_wait(bulk.set_consumer(&inactive)))?;
    let ordered = format!(r#"{explicit},"metadata":{{"max_ack_pending_per_subject":"1"}}"#);
    bench.measure("backlog/order_per_key", || then_wait(bulk.set_consumer(&ordered)))?;
    bench.measure("backlog/stop_account", || stop_account(server))?;
    bench.measure("backlog/start_account", || then_wait(start_account(server)))?;
    bulk.ask_for(&delete, "", 1)?;

    let options = SubscribeOptions::of(Receiver::Source);
    let deliveries = bulk.client.subscribe_as(b"old", None, 3, options)?;
    let push = |to: &str| format!(r#"{explicit},"deliver_subject":"{to}""#);
    bulk.set_consumer(&push("old"))?;
    while bulk.context.wait(Some(Instant::now() + idle.max(QUIET))) == Wake::Messages {
        while let Some(batch) = bulk.context.next_batch() {
            bulk.context.settle(batch);
        }
    }
    deliveries.end();
    bench.measure("backlog/new_deliver_subject", || then_wait(bulk.set_consumer(&push("new"))))?;
    bulk.ask_for(&delete, "", 1)?;

    bench.measure("backlog/last_per_subject", || {
        bulk.set_consumer(&format!(r#"{explicit},"deliver_policy":"last_per_subject""#))
    })?;
    bench
        .measure("backlog/purge_its_keys", || bulk.request("PURGE", r#"{"filter":"large.0.*"}"#))?;
    bulk.request("DELETE", "")?;

    // The stream skips every second sequence, which leaves as many gaps as messages.
    bulk.request("CREATE", &config("memory").replace('}', r#","retention":"interest"}"#))?;
    bulk.set_consumer(
        r#""ack_policy":"all","ack_wait":600000000000,"filter_subject":"large.0.*""#,
    )?;
    bulk.fill(2 * messages)?;
    let last = bulk.pull(messages)?;
    bench.measure("backlog/acknowledge_all", || {
        bulk.ask_for(&last, "+ACK", 1)?;
        bulk.expect_messages(0)
    })?;
    bulk.request("DELETE", "")
}

/// One interest stream with `count` consumers, and a fifth as many small streams.
fn crowds(bench: &mut Bench<'_>, mut bulk: Publisher, count: usize) -> Fallible<()> {
    let server = bench.server;
    let config = format!(r#"{{"name":"{LARGE}","subjects":["large.>"],"retention":"interest"}}"#);
    bulk.request("CREATE", &config)?;
    let consumer = |n| {
        let config = format!(
            r#"{{"durable_name":"c{n}","ack_policy":"explicit","filter_subject":"large.*.{n}"}}"#
        );
        let body = format!(r#"{{"stream_name":"{LARGE}","config":{config}}}"#);
        (format!("$JS.API.CONSUMER.CREATE.{LARGE}.c{n}"), body)
    };
    bench.measure("crowd/create_consumers", || bulk.request_all((0..count).map(consumer)))?;
    let stream = |n| (format!("$JS.API.STREAM.CREATE.S{n}"), format!(r#"{{"name":"S{n}"}}"#));
    bench.measure("crowd/create_streams", || bulk.request_all((0..count / 5).map(stream)))?;
    bulk.fill(count.next_multiple_of(BURST) * 10)?;
    let wanted =
        RequestedDetails { consumers: true, config: true, ..RequestedDetails::default() }.into();
    bench.measure("crowd/jsz", || {
        Ok(jsz(server.services(), &JszOptions { leader_only: false, wanted })?)
    })?;
    for call in
        ["STREAM.NAMES", "STREAM.LIST", "CONSUMER.NAMES.LARGE", "CONSUMER.LIST.LARGE", "INFO"]
    {
        bench.measure(&format!("crowd/{call}"), || {
            bulk.ask_for(&format!("$JS.API.{call}"), "", 1)
        })?;
    }
    let limited = config.replace(r#""retention""#, r#""max_msgs":1000000,"retention""#);
    bench.measure("crowd/update", || bulk.request("UPDATE", &limited))?;
    bulk.request("UPDATE", &config.replace("interest", "limits"))?;
    bench.measure("crowd/retention", || bulk.request("UPDATE", &config))?;
    bench.measure("crowd/stop_account", || stop_account(server))?;
    bench.measure("crowd/start_account", || start_account(server))?;
    let archive = bench.measure("crowd/snapshot", || bulk.snapshot())?;
    bench.measure("crowd/delete_stream", || bulk.request("DELETE", ""))?;
    bench.measure("crowd/restore", || bulk.restore(&config, &archive))?;
    let info = bulk.ask("INFO", "")?;
    if info["state"]["consumer_count"] != count {
        return Err(info.to_string().into());
    }
    let system = server.core().system_account().ok_or("no system account")?;
    let mut operator = Publisher::new(server, system, "operator")?;
    let purge = ("$JS.API.ACCOUNT.PURGE.BULK".to_owned(), String::new());
    bench.measure("crowd/purge_account", || operator.request_all([purge].into_iter()))
}

pub fn run(is_test: bool) -> Fallible<()> {
    let (messages, idle) =
        if is_test { (4 * BURST, INTERVAL) } else { (5_000_000, Duration::from_secs(2)) };
    let store = tempfile::tempdir()?;
    let server = start(store.path(), ACCOUNTS)?;
    let outcome = scenarios(&server, store.path(), messages, idle);
    server.shutdown();
    outcome?;
    if is_wanted("replicated") { replicated::run(messages / 5, idle) } else { Ok(()) }
}
