//! Tests of the engine on a simulated disk, with a host that records its calls.

use jetstream_api::message::{Incoming, Outgoing};
use jetstream_api::responses::Tiers;
use jetstream_store::RandomSource;
use jetstream_store::keys::Keys;

pub(crate) mod backlogs;
pub(crate) mod backups;
pub(crate) mod consumers;
pub(crate) mod corrupt_backups;
pub(crate) mod crash_points;
pub(crate) mod damage;
pub(crate) mod deletion;
pub(crate) mod delivery;
mod epochs;
pub(crate) mod expiry;
pub(crate) mod large_states;
pub(crate) mod management;
mod memory_budget;
pub(crate) mod mirrors;
mod operation_costs;
pub(crate) mod origins;
mod problems;
pub(crate) mod publish;
mod purge_costs;
pub(crate) mod queries;
mod remote;
pub(crate) mod sharding;
mod small_batches;
mod source_consumers;
pub(crate) mod store_leases;
mod tar_backups;
pub(crate) mod test_server;
pub(crate) mod turn_budget;

pub(super) use super::*;
pub(crate) use bytes::Bytes;
pub(crate) use jetstream_api::config::StorageType;
pub(crate) use jetstream_api::guarantees::{Commit, Guarantees};
pub(crate) use jetstream_api::responses::AccountLimits;
pub(crate) use jetstream_disk::{Disk as _, SimDisk};
pub(crate) use serde_json::Value;
pub(crate) use std::collections::{BTreeMap, VecDeque};
pub(crate) use std::time::Duration;
pub(crate) use sublist::subject::match_literal;

pub(crate) mod disk_errors;
pub(crate) mod disk_jobs;
pub(crate) mod durable_changes;
pub(crate) mod group_commit;
pub(crate) mod offline;
pub(crate) mod random;
pub(crate) mod requests;
pub(crate) mod sync_counts;
pub(crate) mod system;
pub(crate) mod transfers;

/// A host that records the engine's calls, with the subscriptions by subject.
#[derive(Default)]
pub(crate) struct World {
    pub subscriptions: Vec<(String, String, Target)>,
    /// Subjects that somebody else listens on.
    pub listeners: Vec<String>,
    pub sent: Vec<(String, String, Vec<u8>, Vec<u8>)>,
    pub log: Vec<String>,
    pub watched: BTreeMap<Watcher, (String, Option<String>)>,
    pub is_turn_over: bool,
}

impl Host for World {
    fn send(&mut self, _: &str, _: ClientId, message: Outgoing<'_>) -> bool {
        let text = |b: &[u8]| String::from_utf8_lossy(b).into_owned();
        self.sent.push((
            text(message.to),
            text(message.reply),
            message.header.to_vec(),
            message.payload.to_vec(),
        ));
        message.to != b"nobody"
    }

    fn send_system(&mut self, subject: &str, payload: &[u8]) {
        self.sent.push((subject.to_owned(), String::new(), Vec::new(), payload.to_vec()));
    }

    fn has_interest(&self, _: &str, subject: &[u8]) -> bool {
        self.listeners.iter().any(|listener| match_literal(subject, listener.as_bytes()))
    }

    fn subscribe(
        &mut self,
        account: &str,
        _: ClientId,
        subject: &str,
        _: Option<&str>,
        target: Target,
    ) {
        self.subscriptions.push((account.to_owned(), subject.to_owned(), target));
    }

    fn unsubscribe(&mut self, account: &str, subject: &str, target: Target) {
        self.subscriptions
            .retain(|(a, s, t)| (a.as_str(), s.as_str(), *t) != (account, subject, target));
    }

    fn unsubscribe_all(&mut self, target: Target) {
        self.subscriptions.retain(|(_, _, t)| *t != target);
    }

    fn watch(&mut self, _: &str, delivery: Option<Delivery<'_>>, consumer: Watcher) -> bool {
        let Some(Delivery { subject, queue }) = delivery else {
            self.watched.remove(&consumer);
            return false;
        };
        self.watched.insert(consumer, (subject.to_owned(), queue.map(str::to_owned)));
        let listener = queue.map_or(subject.to_owned(), |queue| format!("{subject} {queue}"));
        self.listeners.contains(&listener)
    }

    fn is_turn_over(&self) -> bool {
        self.is_turn_over
    }

    fn log(&mut self, _: Level, text: &str) {
        self.log.push(text.to_owned());
    }
}

pub(crate) struct CountingSource(pub u8);

impl RandomSource for CountingSource {
    fn fill(&mut self, buffer: &mut [u8]) {
        for byte in buffer {
            self.0 = self.0.wrapping_add(1);
            *byte = self.0;
        }
    }
}

/// An engine with its host, and a clock that only the test advances.
pub(crate) struct Bench {
    pub engine: Shard,
    pub world: World,
    pub now: Now,
    pub inboxes: u64,
}

fn lazy_settings(interval: Duration) -> Settings {
    let guarantees = Guarantees { commit: Commit::Lazy(interval), ..Guarantees::default() };
    Settings { guarantees, ..settings() }
}

pub(crate) fn settings() -> Settings {
    Settings::new("/js", 1 << 20, 1 << 30)
}

pub(crate) fn tiers(limits: AccountLimits) -> Option<Tiers> {
    Some(Tiers::from([(accounts::usage::UNTIERED.to_owned(), limits)]))
}

impl Shard {
    /// Lists the store and checks it, as `/healthz` does.
    pub fn check_health(
        &self,
        account: &str,
        stream: &str,
        consumer: &str,
    ) -> Result<(), Vec<HealthProblem>> {
        let stored = StoredStreams::list(self.disk().as_ref(), &self.settings().store_dir, account);
        self.check_assets([account, stream, consumer], &stored)
    }
}

/// A disk with an open journal, as a server has it after its start.
pub(super) fn journaled(disk: &SimDisk) -> SharedDisk {
    let disk = jetstream_disk::JournaledDisk::new(Arc::new(disk.clone()), settings().store_dir);
    let journal = jetstream_disk::Disk::journal(&disk).expect("it has one");
    assert!(!journal.recover(|| Ok(())).expect("the disk works").is_damaged);
    journal.open();
    Arc::new(disk)
}

impl Bench {
    pub(super) fn with(
        disk: SharedDisk,
        settings: Settings,
        accounts: &[(&str, Option<Tiers>)],
    ) -> Bench {
        Bench::started(disk, settings, accounts, Now::from_seconds(1_700_000_000))
    }

    pub(super) fn started(
        disk: SharedDisk,
        settings: Settings,
        accounts: &[(&str, Option<Tiers>)],
        now: Now,
    ) -> Bench {
        let secrets: Secrets = Arc::new(|| Box::new(CountingSource(0)));
        let mut bench = Bench {
            engine: Shard::new(settings, disk, secrets, 7),
            world: World::default(),
            now,
            inboxes: 0,
        };
        for (name, limits) in accounts {
            let spec = AccountSpec {
                name: (*name).to_owned(),
                limits: limits.clone(),
                is_system: *name == "$SYS",
                asks_elsewhere: false,
                owns_cluster_traffic: false,
            };
            let added = bench.engine.set_account(spec, bench.now, &mut bench.world);
            added.expect("the server has room");
        }
        bench.settle();
        bench
    }

    pub(super) fn on(disk: SharedDisk) -> Bench {
        Bench::with(disk, settings(), &[("$G", tiers(AccountLimits::UNLIMITED))])
    }

    pub(super) fn new() -> Bench {
        Bench::on(Arc::new(SimDisk::new(1)))
    }

    /// Publishes as a client of an account would; the message goes to whoever subscribed.
    pub(super) fn publish_in(
        &mut self,
        account: &str,
        subject: &str,
        reply: &str,
        header: &str,
        body: impl AsRef<[u8]>,
    ) {
        let matching = |(a, s, _): &&(String, String, Target)| {
            a == account && match_literal(subject.as_bytes(), s.as_bytes())
        };
        let targets: Vec<Target> =
            self.world.subscriptions.iter().filter(matching).map(|(.., t)| *t).collect();
        for target in targets {
            let message = Incoming {
                subject: Bytes::copy_from_slice(subject.as_bytes()),
                reply: Bytes::copy_from_slice(reply.as_bytes()),
                header: Bytes::copy_from_slice(header.as_bytes()),
                payload: Bytes::copy_from_slice(body.as_ref()),
            };
            let (now, world) = (self.now, &mut self.world);
            self.engine.received(target, account, message, &NoRequester, now, world);
        }
    }

    /// Commits, and delivers until there is nothing more to deliver.
    pub(super) fn settle(&mut self) {
        loop {
            if self.engine.next_deadline().is_some_and(|at| at <= self.now.steady) {
                self.engine.tick(self.now, &mut self.world);
            }
            self.engine.commit(self.now, &mut self.world);
            if !self.engine.has_work() {
                return;
            }
            self.engine.work(self.now, &mut self.world);
        }
    }

    /// Publishes a message, and returns the replies that are sent to its reply subject.
    pub(super) fn request_in(
        &mut self,
        account: &str,
        subject: &str,
        header: &str,
        body: &str,
    ) -> Vec<String> {
        self.inboxes += 1;
        let inbox = format!("_INBOX.{}", self.inboxes);
        self.world.listeners.push(inbox.clone());
        self.publish_in(account, subject, &inbox, header, body);
        self.settle();
        let mine = self.world.sent.iter().filter(|(to, ..)| *to == inbox);
        mine.map(|(_, _, header, body)| {
            String::from_utf8_lossy(&[&header[..], &body[..]].concat()).into_owned()
        })
        .collect()
    }

    pub(super) fn request(&mut self, subject: &str, body: &str) -> String {
        let mut responses = self.request_in("$G", subject, "", body);
        assert_eq!(responses.len(), 1, "{subject}: {responses:?}");
        responses.remove(0)
    }

    pub(super) fn api(&mut self, call: &str, body: &str) -> Value {
        let response = self.request(&format!("$JS.API.{call}"), body);
        serde_json::from_str(&response).expect("JSON")
    }

    pub(super) fn create(&mut self, name: &str, rest: &str) -> Value {
        let body = format!(r#"{{"name":"{name}"{rest}}}"#);
        self.api(&format!("STREAM.CREATE.{name}"), &body)
    }

    pub(super) fn consumer(&mut self, stream: &str, name: &str, rest: &str) -> Value {
        let body = format!(
            r#"{{"stream_name":"{stream}","config":{{"durable_name":"{name}","ack_policy":"explicit"{rest}}}}}"#
        );
        self.api(&format!("CONSUMER.CREATE.{stream}.{name}"), &body)
    }

    pub(super) fn after(&mut self, seconds: i64) {
        self.now = self.now.saturating_add(Duration::from_secs(seconds.unsigned_abs()));
        while self.engine.next_deadline().is_some_and(|at| at <= self.now.steady) {
            self.engine.tick(self.now, &mut self.world);
            self.settle();
        }
    }
}

pub(crate) fn code(response: &Value) -> u64 {
    response["error"]["err_code"].as_u64().unwrap_or(0)
}

#[test]
fn stream_supports_create_publish_get_purge_and_delete() {
    let mut bench = Bench::new();
    let created = bench.create("S", r#","subjects":["s.*"]"#);
    assert_eq!(created["did_create"], true);
    assert_eq!(bench.request("s.a", "one"), r#"{"stream":"S","seq":1}"#);
    assert_eq!(bench.request("s.b", "two"), r#"{"stream":"S","seq":2}"#);
    let info = bench.api("STREAM.INFO.S", r#"{"subjects_filter":">"}"#);
    assert_eq!(info["state"]["messages"], 2);
    assert_eq!(info["state"]["subjects"]["s.a"], 1);
    assert_eq!(info["total"], 2);
    assert_eq!(info["cluster"]["leader"], "server");
    let got = bench.api("STREAM.MSG.GET.S", r#"{"seq":2}"#);
    assert_eq!(got["message"]["data"], "dHdv");
    assert_eq!(bench.api("STREAM.PURGE.S", "")["purged"], 2);
    assert_eq!(bench.api("STREAM.DELETE.S", "")["success"], true);
    assert_eq!(code(&bench.api("STREAM.DELETE.S", "")), 10059);
    assert!(bench.world.subscriptions.iter().all(|(.., target)| *target == Target::Api));
}

#[test]
fn publishes_are_acknowledged_only_after_the_commit() {
    let mut bench = Bench::new();
    bench.create("S", "");
    for reply in ["a", "b"] {
        bench.publish_in("$G", "S", reply, "", "x");
    }
    let acked =
        |bench: &Bench| bench.world.sent.iter().filter(|(to, ..)| to == "a" || to == "b").count();
    assert_eq!(acked(&bench), 0);
    bench.engine.commit(bench.now, &mut bench.world);
    assert_eq!(acked(&bench), 2);
}

#[test]
fn lazy_commit_acknowledges_without_a_sync_and_syncs_after_the_interval() {
    let disk = Arc::new(SimDisk::new(1));
    let interval = std::time::Duration::from_secs(120);
    let settings = lazy_settings(interval);
    let mut bench = Bench::with(disk.clone(), settings, &[("$G", tiers(AccountLimits::UNLIMITED))]);
    bench.create("S", "");
    bench.request("S", "reserves sequences");
    let before = disk.sync_counts().files;
    assert_eq!(bench.request("S", "x"), r#"{"stream":"S","seq":2}"#);
    assert_eq!(disk.sync_counts().files, before, "acknowledged without a sync");
    bench.after(121);
    assert_ne!(disk.sync_counts().files, before);
}

#[test]
fn file_streams_and_consumers_are_recovered_after_a_restart() {
    let disk = Arc::new(SimDisk::new(1));
    let mut bench = Bench::on(disk.clone());
    bench.create("S", r#","subjects":["s.*"],"metadata":{"a":"b"}"#);
    bench.create("M", r#","storage":"memory""#);
    bench.consumer("S", "c", "");
    for n in 0..5 {
        bench.request("s.a", &n.to_string());
    }
    let first = bench.request_in("$G", "$JS.API.CONSUMER.MSG.NEXT.S.c", "", "2");
    assert_eq!(first, ["0", "1"]);
    let acks: Vec<String> = bench.world.sent.iter().map(|(_, reply, ..)| reply.clone()).collect();
    let acks: Vec<String> = acks.into_iter().filter(|r| r.starts_with("$JS.ACK.")).collect();
    for ack in &acks {
        bench.publish_in("$G", ack, "", "", "+ACK");
    }
    bench.settle();
    bench.engine.stop(bench.now, &mut bench.world);
    let mut bench = Bench::on(disk);
    assert_eq!(bench.api("STREAM.NAMES", "")["streams"], serde_json::json!(["S"]));
    let info = bench.api("STREAM.INFO.S", "");
    assert_eq!(info["state"]["messages"], 5);
    assert_eq!(info["config"]["metadata"]["a"], "b");
    let info = bench.api("CONSUMER.INFO.S.c", "");
    assert_eq!(info["ack_floor"]["stream_seq"], 2);
    assert_eq!(info["num_pending"], 3);
    let next = bench.request_in("$G", "$JS.API.CONSUMER.MSG.NEXT.S.c", "", "1");
    assert_eq!(next, ["2"]);
}

#[test]
fn acknowledged_messages_survive_a_power_loss() {
    let disk = Arc::new(SimDisk::new(1));
    let mut bench = Bench::on(disk.clone());
    bench.create("S", "");
    for n in 0..20 {
        assert!(bench.request("S", &n.to_string()).contains("\"seq\""));
    }
    drop(bench);
    disk.power_loss();
    let mut bench = Bench::on(disk);
    assert_eq!(bench.api("STREAM.INFO.S", "")["state"]["messages"], 20);
}

#[test]
fn interest_stream_keeps_only_messages_that_a_consumer_needs() {
    let mut bench = Bench::new();
    bench.create("I", r#","retention":"interest""#);
    bench.request("I", "nobody");
    let messages = |bench: &mut Bench| bench.api("STREAM.INFO.I", "")["state"]["messages"].clone();
    assert_eq!(messages(&mut bench), 0);
    bench.consumer("I", "a", "");
    bench.consumer("I", "b", "");
    bench.request("I", "both");
    assert_eq!(messages(&mut bench), 1);
    for consumer in ["a", "b"] {
        let subject = format!("$JS.API.CONSUMER.MSG.NEXT.I.{consumer}");
        assert_eq!(bench.request_in("$G", &subject, "", "1"), ["both"]);
        bench.publish_in("$G", &format!("$JS.ACK.I.{consumer}.1.2.1.0.0"), "", "", "+ACK");
        bench.settle();
        assert_eq!(messages(&mut bench), if consumer == "a" { 1 } else { 0 });
    }
    bench.request("I", "again");
    bench.api("CONSUMER.DELETE.I.a", "");
    assert_eq!(messages(&mut bench), 1);
    bench.api("CONSUMER.DELETE.I.b", "");
    assert_eq!(messages(&mut bench), 0, "the last consumer is gone");
}

#[test]
fn push_consumer_delivers_only_once_it_has_a_subscriber() {
    let mut bench = Bench::new();
    bench.create("S", "");
    bench.consumer("S", "p", r#","deliver_subject":"out""#);
    bench.request("S", "1");
    let delivered = |bench: &Bench| bench.world.sent.iter().filter(|(to, ..)| to == "out").count();
    assert_eq!(delivered(&bench), 0);
    let (consumer, subject) = bench.world.watched.pop_first().expect("its interest is watched");
    assert_eq!(subject, ("out".to_owned(), None));
    bench.world.listeners.push("out".to_owned());
    bench.engine.interest_changed(consumer, true, bench.now, &mut bench.world);
    bench.settle();
    assert_eq!(delivered(&bench), 1);
}

/// Regression test: a consumer with a deliver group waited for a plain subscription, and never
/// delivered to a group that subscribed later.
#[test]
fn a_consumer_with_deliver_group_delivers_only_while_that_queue_group_has_members() {
    let mut bench = Bench::new();
    bench.create("S", "");
    bench.world.listeners.push("out".to_owned());
    bench.consumer("S", "q", r#","deliver_subject":"out","deliver_group":"workers""#);
    bench.request("S", "1");
    let delivered = |bench: &Bench| bench.world.sent.iter().filter(|(to, ..)| to == "out").count();
    assert_eq!(delivered(&bench), 0, "who listens is no member");
    let (consumer, delivery) = bench.world.watched.pop_first().expect("its interest is watched");
    assert_eq!(delivery, ("out".to_owned(), Some("workers".to_owned())));
    bench.engine.interest_changed(consumer, true, bench.now, &mut bench.world);
    bench.settle();
    assert_eq!(delivered(&bench), 1);
    bench.engine.interest_changed(consumer, false, bench.now, &mut bench.world);
    bench.request("S", "2");
    assert_eq!(delivered(&bench), 1, "the members are gone");
    // A group that already exists counts immediately.
    bench.world.listeners.push("there workers".to_owned());
    let created =
        bench.consumer("S", "r", r#","deliver_subject":"there","deliver_group":"workers""#);
    assert_eq!(created["push_bound"], true);
}

/// Regression test: such requests got no reply, as if the consumer did not exist.
#[test]
fn pull_requests_to_a_push_consumer_are_refused() {
    let mut bench = Bench::new();
    bench.create("S", "");
    bench.consumer("S", "p", r#","deliver_subject":"out""#);
    let response = bench.request_in("$G", "$JS.API.CONSUMER.MSG.NEXT.S.p", "", "1");
    assert_eq!(response, ["NATS/1.0 409 Consumer is push based\r\n\r\n"]);
}

/// Regression test: a stream unsubscribed when it was sealed. Publishers got "no responders",
/// whereas the Go server sends them an error.
#[test]
fn publishers_to_a_sealed_stream_get_an_error() {
    let mut bench = Bench::new();
    bench.create("S", "");
    let sealed = bench.api("STREAM.UPDATE.S", r#"{"name":"S","subjects":["S"],"sealed":true}"#);
    assert_eq!(sealed["config"]["sealed"], true);
    assert!(bench.world.subscriptions.iter().any(|(_, subject, _)| subject == "S"));
    let response: Value = serde_json::from_str(&bench.request("S", "late")).expect("JSON");
    assert_eq!(response["error"]["err_code"], 10109);
}

#[test]
fn idle_consumers_are_deleted_with_their_subscriptions() {
    let mut bench = Bench::new();
    bench.create("S", "");
    let before = bench.world.subscriptions.len();
    let body = r#"{"stream_name":"S","config":{"ack_policy":"explicit"}}"#;
    let created = bench.api("CONSUMER.CREATE.S", body);
    assert_eq!(created["name"].as_str().map(str::len), Some(8));
    assert!(bench.world.subscriptions.len() > before);
    bench.after(30);
    assert_eq!(bench.api("CONSUMER.NAMES.S", "")["total"], 0);
    assert_eq!(bench.world.subscriptions.len(), before);
}

#[test]
fn damaged_stream_is_reported_and_left_untouched() {
    let disk = Arc::new(SimDisk::new(1));
    let mut bench = Bench::on(disk.clone());
    bench.create("S", "");
    bench.create("T", "");
    bench.engine.stop(bench.now, &mut bench.world);
    let sum = std::path::Path::new("/js/$G/streams/S/meta.sum");
    disk.write_atomic(sum, b"0000000000000000", jetstream_disk::Durability::Synced)
        .expect("writes");
    let mut bench = Bench::on(disk);
    assert_eq!(bench.api("STREAM.NAMES", "")["streams"], serde_json::json!(["S", "T"]));
    assert!(bench.world.log.iter().any(|line| line.contains("checksums do not match")));
    assert_eq!(
        bench.engine.check_health("", "", ""),
        Err(vec![HealthProblem {
            missing: false,
            account: "$G".to_owned(),
            stream: "S".to_owned(),
            consumer: String::new(),
            error: "JetStream stream '$G > S' could not be recovered".to_owned(),
        }])
    );
    assert!(matches!(
        bench.engine.check_health("$G", "nope", "").as_ref().map_err(|w| &w[0]),
        Err(HealthProblem { missing: true, .. })
    ));
}
