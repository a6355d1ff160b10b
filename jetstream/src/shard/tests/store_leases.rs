//! Long work on a stream's store is done off the engine: others are served meanwhile, and what comes
//! for that stream waits its turn.

use super::*;
use crate::shard::scheduler::job::JobClass;

/// A stream of 1,200 messages on 600 subjects, with its first task taken and not run.
fn lease(request: &str, body: &str) -> (Bench, Job) {
    let mut bench = Bench::new();
    bench.create("other", "");
    bench.create("s", r#","subjects":["s.*"],"allow_direct":true,"allow_rollup_hdrs":true"#);
    for number in 0..1_200 {
        bench.publish_in("$G", &format!("s.{}", number % 600), "", "", "x");
    }
    bench.settle();
    bench.publish_in("$G", &format!("$JS.API.{request}"), "answer", "", body);
    let job = take_job(&mut bench).expect("the work is a task");
    (bench, job)
}

/// Commits, and takes the job that is no sync.
fn take_job(bench: &mut Bench) -> Option<Job> {
    let Bench { engine, world, now, .. } = bench;
    engine.start_commit(*now, world);
    while let Some(job) = engine.next_job() {
        if matches!(job.class(), JobClass::Short | JobClass::Long) {
            return Some(job);
        }
        job.run();
        engine.finish(&job, *now, world);
    }
    None
}

impl Bench {
    /// What was sent to a subject.
    pub(super) fn sent_to(&self, subject: &str) -> Vec<String> {
        let mine = self.world.sent.iter().filter(|(to, ..)| to == subject);
        mine.map(|(.., body)| String::from_utf8_lossy(body).into_owned()).collect()
    }

    fn end(&mut self, job: &Job) {
        job.run();
        self.engine.finish(job, self.now, &mut self.world);
        self.settle();
    }
}

#[test]
fn others_are_served_while_a_stream_is_purged() {
    let (mut bench, job) = lease("STREAM.PURGE.s", r#"{"filter":"s.7"}"#);
    bench.publish_in("$G", "other", "served", "", "x");
    bench.publish_in("$G", "s.7", "stored", "", "new");
    bench.publish_in("$G", "$JS.API.DIRECT.GET.s.s.7", "got", "", "");
    bench.publish_in("$G", "$JS.API.STREAM.INFO.s", "shown", "", "");
    assert!(take_job(&mut bench).is_none(), "one task at a time for a stream");
    assert_eq!(bench.sent_to("served"), [r#"{"stream":"other","seq":1}"#]);
    for waits in ["answer", "stored", "got", "shown"] {
        assert!(bench.sent_to(waits).is_empty(), "{waits}");
    }
    let streams = bench.api("STREAM.LIST", "");
    assert_eq!(streams["streams"][1]["state"]["messages"], 1_200, "as it was");
    bench.end(&job);
    let response: Value = serde_json::from_str(&bench.sent_to("answer")[0]).expect("JSON");
    assert_eq!(response["purged"], 2, "{response}");
    // What came later is there, in the order in which it came.
    assert_eq!(bench.sent_to("stored"), [r#"{"stream":"s","seq":1201}"#]);
    assert_eq!(bench.sent_to("got"), ["new"]);
    let shown: Value = serde_json::from_str(&bench.sent_to("shown")[0]).expect("JSON");
    assert_eq!(shown["state"]["messages"], 1_199);
    bench.engine.streams.values().for_each(|entry| entry.stream.check_invariants());
}

#[test]
fn a_message_that_replaces_others_is_acknowledged_when_they_are_gone() {
    let (mut bench, job) = lease("STREAM.PURGE.s", r#"{"filter":"s.1"}"#);
    bench.end(&job);
    let header = "NATS/1.0\r\nNats-Rollup: sub\r\n\r\n";
    bench.publish_in("$G", "s.2", "rolled", header, "new");
    bench.publish_in("$G", "s.2", "later", "", "newer");
    let job = take_job(&mut bench).expect("the others are removed by a task");
    assert!(bench.sent_to("rolled").is_empty());
    bench.end(&job);
    assert_eq!(bench.sent_to("rolled"), [r#"{"stream":"s","seq":1201}"#]);
    assert_eq!(bench.sent_to("later"), [r#"{"stream":"s","seq":1202}"#]);
    let info = bench.api("STREAM.INFO.s", r#"{"subjects_filter":"s.2"}"#);
    assert_eq!(info["state"]["subjects"]["s.2"], 2, "what came after it stays");
}

#[test]
fn consumers_go_on_when_their_stream_is_back() {
    let (mut bench, job) = lease(
        "CONSUMER.CREATE.s.last",
        r#"{"stream_name":"s","config":{"name":"last","ack_policy":"explicit","deliver_policy":"last_per_subject","filter_subject":"s.*"}}"#,
    );
    bench.end(&job);
    let created: Value = serde_json::from_str(&bench.sent_to("answer")[0]).expect("JSON");
    assert_eq!(created["num_pending"], 600, "{created}");
    bench.world.listeners.push("to".to_owned());
    bench.publish_in("$G", "$JS.API.STREAM.PURGE.s", "purged", "", r#"{"filter":"s.0"}"#);
    bench.publish_in("$G", "$JS.API.CONSUMER.MSG.NEXT.s.last", "to", "", "2");
    let job = take_job(&mut bench).expect("the work is a task");
    assert!(bench.sent_to("to").is_empty());
    bench.after(3);
    bench.end(&job);
    let delivered = bench.world.sent.iter().filter(|(to, ..)| to == "s.1" || to == "to").count();
    assert_eq!(delivered, 2);
}

#[test]
fn a_server_stops_while_a_stream_is_lent_and_finds_it_again() {
    let disk = Arc::new(SimDisk::new(1));
    let mut bench = Bench::on(disk.clone());
    bench.create("s", r#","subjects":["s.*"]"#);
    for number in 0..1_200 {
        bench.publish_in("$G", &format!("s.{}", number % 600), "", "", "x");
    }
    bench.settle();
    bench.publish_in("$G", "$JS.API.STREAM.PURGE.s", "answer", "", r#"{"filter":"s.7"}"#);
    bench.publish_in("$G", "s.9", "stored", "", "x");
    bench.engine.commit(bench.now, &mut bench.world);
    bench.engine.stop(bench.now, &mut bench.world);
    let mut bench = Bench::on(disk);
    assert_eq!(bench.api("STREAM.INFO.s", "")["state"]["messages"], 1_198);
}

#[test]
fn an_account_is_purged_while_its_stream_is_lent() {
    let (mut bench, job) = lease("STREAM.PURGE.s", r#"{"filter":"s.7"}"#);
    bench.publish_in("$G", "s.7", "stored", "", "new");
    bench.engine.remove_account("$G", bench.now, &mut bench.world);
    bench.end(&job);
    assert!(bench.sent_to("stored").is_empty());
    assert_eq!(bench.engine.backlog.queue_count(), 0);
    assert_eq!(bench.engine.backlog.bytes(), 0);
}

#[test]
fn many_subjects_are_subscribed_to_before_the_answer() {
    let mut bench = Bench::new();
    let subjects =
        |name: &str| -> Vec<String> { (0..2_000).map(|n| format!("{name}.{n}")).collect() };
    let config =
        |name: &str| serde_json::json!({"name": "s", "subjects": subjects(name)}).to_string();
    bench.publish_in("$G", "$JS.API.STREAM.CREATE.s", "answer", "", config("a"));
    let count = |bench: &Bench| {
        let is_of_stream =
            |(_, _, target): &&(String, String, Target)| matches!(target, Target::Publish(_));
        bench.world.subscriptions.iter().filter(is_of_stream).count()
    };
    let mut parts = 0;
    while bench.sent_to("answer").is_empty() {
        parts += 1;
        assert!(parts < 100, "it is answered");
        bench.engine.commit(bench.now, &mut bench.world);
        bench.engine.work(bench.now, &mut bench.world);
    }
    assert!(parts > 2, "not all in one turn");
    assert_eq!(count(&bench), 2_000);
    assert_eq!(bench.request("a.1999", "x"), r#"{"stream":"s","seq":1}"#);
    let changed = bench.api("STREAM.UPDATE.s", &config("b"));
    assert_eq!(code(&changed), 0, "{changed}");
    assert_eq!(bench.request("b.7", "x"), r#"{"stream":"s","seq":2}"#);
    assert_eq!(count(&bench), 2_000);
    assert_eq!(bench.api("STREAM.DELETE.s", "")["success"], true);
    let again = bench.api("STREAM.CREATE.s", &config("b"));
    assert_eq!(code(&again), 0, "{again}");
}

#[test]
fn an_update_that_waited_subscribes_to_all_its_subjects() {
    let (mut bench, job) = lease("STREAM.PURGE.s", r#"{"filter":"s.7"}"#);
    let subjects: Vec<String> = (0..2_000).map(|n| format!("new.{n}")).collect();
    let config = serde_json::json!({"name": "s", "subjects": subjects, "allow_direct": true});
    bench.publish_in("$G", "$JS.API.STREAM.UPDATE.s", "updated", "", config.to_string());
    bench.publish_in("$G", "s.1", "stored", "", "x");
    bench.end(&job);
    assert_eq!(bench.sent_to("updated").len(), 1);
    assert_eq!(bench.request("new.1999", "x"), r#"{"stream":"s","seq":1202}"#);
}

#[test]
fn a_store_is_lent_for_its_upkeep_when_somebody_does_it() {
    let mut bench = Bench::new();
    bench.create("s", r#","subjects":["s"],"max_age":60000000000"#);
    bench.publish_in("$G", "s", "", "", "old");
    bench.settle();
    bench.now = Timestamp::from_nanos(bench.now.nanos() + 61_000_000_000);
    let Bench { engine, world, now, .. } = &mut bench;
    engine.tick(*now, world);
    assert!(engine.next_deadline().is_none_or(|at| at > *now), "nothing else is due");
    bench.publish_in("$G", "s", "before", "", "x");
    let Bench { engine, .. } = &mut bench;
    let maintenance = std::iter::from_fn(|| engine.next_job())
        .find(|job| job.class() == JobClass::Maintenance)
        .expect("the upkeep is a job");
    bench.publish_in("$G", "s", "meanwhile", "", "x");
    assert!(bench.sent_to("meanwhile").is_empty());
    bench.end(&maintenance);
    assert_eq!(bench.sent_to("before"), [r#"{"stream":"s","seq":2}"#]);
    assert_eq!(bench.sent_to("meanwhile"), [r#"{"stream":"s","seq":3}"#]);
    assert_eq!(bench.api("STREAM.INFO.s", "")["state"]["messages"], 2);
}

#[test]
fn others_are_served_while_a_batch_is_synced() {
    let mut bench = Bench::new();
    bench.create("other", "");
    bench.create("s", r#","subjects":["s"],"allow_atomic":true"#);
    for (number, commit) in [(1, ""), (2, "Nats-Batch-Commit: 1\r\n")] {
        let header = format!(
            "NATS/1.0\r\nNats-Batch-Id: b\r\nNats-Batch-Sequence: {number}\r\n{commit}\r\n"
        );
        bench.publish_in("$G", "s", "committed", &header, "x");
    }
    bench.publish_in("$G", "s", "later", "", "x");
    bench.publish_in("$G", "other", "served", "", "x");
    let Bench { engine, .. } = &mut bench;
    let sync = engine.next_job().expect("the batch is synced by a job");
    assert_eq!(sync.class(), JobClass::Sync);
    while take_job(&mut bench).is_some() {}
    assert_eq!(bench.sent_to("served"), [r#"{"stream":"other","seq":1}"#]);
    assert!(bench.sent_to("later").is_empty());
    bench.end(&sync);
    let committed = bench.sent_to("committed");
    assert_eq!(
        committed.last().map(String::as_str),
        Some(r#"{"stream":"s","seq":2,"batch":"b","count":2}"#)
    );
    assert_eq!(bench.sent_to("later"), [r#"{"stream":"s","seq":3}"#]);
}
