//! The engine leaves waiting for the disk, and file work that grows with a stream, to its jobs.

use super::*;
use crate::shard::entry::slow_read::MAX_UNFINISHED;
use crate::shard::{GroupId, StreamEntry};
use jetstream_api::types::StreamSequence;
use jetstream_store::Access;
use jetstream_store::file::encryption::Cipher;
use std::sync::mpsc;

/// Counts of the disk operations.
#[derive(Clone, Copy, Default, Debug)]
pub(crate) struct DiskWork {
    pub(crate) syncs: u64,
    pub(crate) calls: u64,
    bytes_read: u64,
}

/// An engine that counts the disk work done outside its jobs.
pub(crate) struct WatchedBench {
    pub(crate) bench: Bench,
    pub(crate) disk: Arc<SimDisk>,
    in_jobs: DiskWork,
}

impl WatchedBench {
    pub(crate) fn new() -> WatchedBench {
        WatchedBench::with(settings())
    }

    pub(crate) fn with(settings: Settings) -> WatchedBench {
        let disk = Arc::new(SimDisk::new(1));
        let bench = Bench::with(disk.clone(), settings, &[("$G", tiers(AccountLimits::UNLIMITED))]);
        WatchedBench { bench, disk, in_jobs: DiskWork::default() }
    }

    fn total(&self) -> DiskWork {
        let counts = self.disk.sync_counts();
        let (calls, bytes_read) = (self.disk.calls(), self.disk.bytes_read());
        DiskWork { syncs: counts.files + counts.directories, calls, bytes_read }
    }

    pub(crate) fn run(&mut self, job: &Job) {
        let before = self.total();
        job.run();
        self.in_jobs.syncs += self.total().syncs - before.syncs;
        self.in_jobs.calls += self.total().calls - before.calls;
        self.in_jobs.bytes_read += self.total().bytes_read - before.bytes_read;
        self.bench.engine.finish(job, self.bench.now, &mut self.bench.world);
    }

    pub(crate) fn settle(&mut self) {
        loop {
            for job in self.bench.start_commit() {
                self.run(&job);
            }
            let Bench { engine, world, now, .. } = &mut self.bench;
            if !(engine.has_work() || engine.has_uncommitted() || engine.has_jobs()) {
                return;
            }
            engine.work(*now, world);
        }
    }

    /// Returns the disk work that `action` and all its consequences do outside jobs.
    pub(crate) fn under_lock(&mut self, action: impl FnOnce(&mut WatchedBench)) -> DiskWork {
        let before = self.total();
        self.in_jobs = DiskWork::default();
        action(self);
        self.settle();
        DiskWork {
            syncs: self.total().syncs - before.syncs - self.in_jobs.syncs,
            calls: self.total().calls - before.calls - self.in_jobs.calls,
            bytes_read: self.total().bytes_read - before.bytes_read - self.in_jobs.bytes_read,
        }
    }

    pub(crate) fn ask(&mut self, call: &str, body: &str) {
        self.bench.publish_in("$G", &format!("$JS.API.{call}"), "answer", "", body);
    }

    pub(crate) fn messages(&mut self) -> Value {
        self.bench.api("STREAM.INFO.S", "")["state"]["messages"].clone()
    }

    fn tick_after(&mut self, seconds: i64) {
        self.bench.now = self.bench.now.saturating_add(Duration::from_secs(seconds.unsigned_abs()));
        self.bench.engine.tick(self.bench.now, &mut self.bench.world);
    }
}

/// Regression test: the periodic sync and the sync for a reply each queued the same job. The second
/// completion then ran the next sync.
#[test]
fn periodic_and_requested_syncs_of_a_stream_share_one_job() {
    for is_periodic_first in [true, false] {
        let mut watched = WatchedBench::with(lazy_settings(Duration::from_secs(1)));
        watched.bench.create("S", "");
        watched.bench.request("S", "x");
        let id = watched.bench.engine.hosted("$G", "S").expect("the stream");
        let mut jobs = Vec::new();
        for is_periodic in [is_periodic_first, !is_periodic_first] {
            let Bench { engine, world, now, .. } = &mut watched.bench;
            if is_periodic {
                for id in
                    engine.commits.take_late(now.steady.saturating_add(Duration::from_secs(2)))
                {
                    engine.with_stream(
                        id,
                        now.saturating_add(Duration::from_secs(2)),
                        world,
                        StreamEntry::sync_late,
                    );
                }
            } else {
                engine
                    .with_stream(id, *now, world, |it, cx| it.mark_stream(GroupId::new(7), cx))
                    .expect("it runs")
                    .expect("a state");
            }
            jobs.extend(watched.bench.start_commit());
        }
        assert_eq!(jobs.len(), 1);
        watched.bench.publish_in("$G", "S", "stored", "", "x");
        assert_eq!(watched.under_lock(|watched| watched.run(&jobs[0])).syncs, 0);
        let event = watched.bench.engine.outbox().poll_event();
        assert!(matches!(event, Some(ShardEvent::Reached(mark, true)) if mark.get() == 7));
        assert_eq!(watched.bench.got("stored").len(), 1);
    }
}

#[test]
fn files_of_dropped_blocks_are_unlinked_in_a_background_job() {
    let mut watched = WatchedBench::new();
    // The low limit gives the stream its smallest blocks, which grow once the first is dropped.
    watched.bench.create("S", r#","max_bytes":100000"#);
    let payload = "x".repeat(20_000);
    for _ in 0..30 {
        watched.bench.publish_in("$G", "S", "", "", &payload);
    }
    let blocks = |disk: &SimDisk| disk.list("/js/$G/streams/S/msgs".as_ref()).expect("files").len();
    assert!(blocks(&watched.disk) >= 8);
    let work = watched.under_lock(|_| {});
    assert!(work.calls < 5, "{work:?}");
    assert!(blocks(&watched.disk) < 7);
}

#[test]
fn a_confirmed_purge_survives_a_crash_although_the_stream_has_a_sync_interval() {
    let requests = [("", 0), (r#"{"seq":4}"#, 4), (r#"{"seq":20}"#, 0), (r#"{"keep":1}"#, 1)];
    for (request, left) in requests {
        let mut watched = WatchedBench::with(lazy_settings(Duration::from_secs(120)));
        // Three messages fill a block.
        watched.bench.create("S", r#","max_bytes":120000"#);
        for _ in 0..7 {
            assert!(watched.bench.stores("S", &"x".repeat(9_000)));
        }

        watched.ask("STREAM.PURGE.S", request);
        let mut jobs = Vec::new();
        let is_confirmed = (0..20).any(|_| {
            if jobs.is_empty() {
                let Bench { engine, world, now, .. } = &mut watched.bench;
                engine.work(*now, world);
                jobs.extend(watched.bench.start_commit());
            } else {
                watched.run(&jobs.remove(0));
            }
            watched.bench.got("answer").concat().contains(r#""success":true"#)
        });
        assert!(is_confirmed, "{request}");

        let WatchedBench { bench, disk, .. } = watched;
        drop((bench, jobs));
        let state = &Bench::on(disk).api("STREAM.INFO.S", "")["state"];
        assert_eq!(state["messages"], left, "{request}");
    }
}

#[test]
fn api_requests_for_a_small_stream_never_sync_under_the_shard_lock() {
    let update = r#"{"name":"S","subjects":["S"],"description":"new"}"#;
    let requests: [(&[(&str, &str)], u64); 5] = [
        (&[("STREAM.MSG.DELETE.S", r#"{"seq":4}"#)], 2),
        (&[("STREAM.PURGE.S", r#"{"seq":5}"#)], 1),
        (&[("STREAM.PURGE.S", ""), ("STREAM.PURGE.S", "")], 0),
        (&[("STREAM.UPDATE.S", r#"{"name":"S"}"#), ("STREAM.UPDATE.S", update)], 3),
        (&[("STREAM.SNAPSHOT.S", r#"{"deliver_subject":"to"}"#)], 3),
    ];
    for (calls, left) in requests {
        let mut watched = WatchedBench::with(Settings { tar_backups: true, ..settings() });
        watched.bench.create("S", r#","max_msgs":3"#);
        let work = watched.under_lock(|watched| {
            (0..5).for_each(|_| watched.bench.publish_in("$G", "S", "", "", "x"));
            calls.iter().for_each(|(call, body)| watched.ask(call, body));
        });
        assert_eq!(work.syncs, 0, "{calls:?}");
        let responses = watched.bench.got("answer");
        assert_eq!(responses.len(), calls.len());
        assert!(!responses.concat().contains("error"), "{responses:?}");
        assert_eq!(watched.messages(), left, "{calls:?}");
    }
}

#[test]
fn a_purge_of_a_small_stream_does_not_wait_for_long_tasks() {
    let mut watched = WatchedBench::new();
    watched.bench.create("S", "");
    watched.bench.request("S", "x");
    (0..4).for_each(|_| watched.bench.engine.jobs.spawn_free("$G", ()));
    let long = watched.bench.start_commit();
    assert_eq!(long.len(), 2);
    watched.ask("STREAM.PURGE.S", r#"{"filter":"S"}"#);
    watched.settle();
    assert_eq!(watched.bench.got("answer").len(), 1);
    assert!(!watched.bench.engine.has_jobs(), "the other long tasks still wait");
}

#[test]
fn interest_stream_is_emptied_in_the_background_when_its_last_consumer_is_deleted() {
    let mut watched = WatchedBench::new();
    watched.bench.create("S", r#","retention":"interest""#);
    watched.bench.consumer("S", "c", "");
    watched.bench.request("S", "x");
    watched.ask("CONSUMER.DELETE.S.c", "");
    assert!(!watched.disk.exists("/js/$G/streams/S/__new_msgs__".as_ref()));
    watched.settle();
    assert_eq!(watched.messages(), 0);
}

/// Regression test: the first removal after a limit had displaced a message synced twice.
#[test]
fn an_acknowledgement_in_a_full_work_queue_syncs_only_in_jobs() {
    let mut watched = WatchedBench::new();
    watched.bench.create("S", r#","retention":"workqueue","max_msgs":3"#);
    watched.bench.consumer("S", "c", "");
    (0..5).for_each(|_| drop(watched.bench.request("S", "x")));
    watched.bench.request_in("$G", "$JS.API.CONSUMER.MSG.NEXT.S.c", "", "1");
    let ack = watched.bench.world.sent.last().map(|(_, reply, ..)| reply.clone());
    let work = watched.under_lock(|watched| {
        watched.bench.publish_in("$G", &ack.expect("a delivery"), "", "", "+ACK");
        // The new message takes the place of the acknowledged message, and displaces no message.
        watched.bench.publish_in("$G", "S", "", "", "x");
    });
    assert_eq!(work.syncs, 0);
    drop(watched.bench);
    watched.disk.power_loss();
    let state = Bench::on(watched.disk).api("STREAM.INFO.S", "")["state"].clone();
    assert_eq!((&state["messages"], &state["first_seq"]), (&3.into(), &4.into()));
}

#[test]
fn removals_from_a_bucket_at_its_limit_sync_only_in_jobs() {
    type Action = fn(&mut WatchedBench);
    let actions: [(Action, u64); 3] = [
        (|watched| watched.ask("STREAM.MSG.DELETE.S", r#"{"seq":4,"no_erase":true}"#), 1),
        (
            |watched| {
                let header = "NATS/1.0\r\nNats-Rollup: sub\r\n\r\n";
                watched.bench.publish_in("$G", "S", "", header, "x");
            },
            1,
        ),
        // The messages expire, and a delete marker takes their place.
        (|watched| watched.tick_after(61), 1),
    ];
    for (number, (action, left)) in actions.into_iter().enumerate() {
        let mut watched = WatchedBench::new();
        let limits = r#","max_msgs_per_subject":2,"max_age":60000000000,"allow_rollup_hdrs":true"#;
        watched.bench.create("S", &format!(r#"{limits},"subject_delete_marker_ttl":60000000000"#));
        (0..5).for_each(|_| drop(watched.bench.request("S", "x")));
        assert_eq!(watched.under_lock(action).syncs, 0, "action {number}");
        watched.bench.after(1);
        assert_eq!(watched.messages(), left, "action {number}");
    }
}

/// A subject's first and last block say nothing about the blocks between them. Regression test: a
/// single turn read all those blocks.
#[test]
#[ignore = "long"]
fn a_consumer_searches_a_few_blocks_in_each_turn() {
    let mut watched = WatchedBench::new();
    watched.bench.create("S", r#","subjects":["S.*"],"max_bytes":16000000,"max_msg_size":600000"#);
    let payload = "x".repeat(500_000);
    watched.bench.request("S.rare", "first");
    (0..30).for_each(|_| watched.bench.publish_in("$G", "S.other", "", "", &payload));
    watched.bench.request("S.rare", "last");
    watched.bench.consumer("S", "c", r#","filter_subject":"S.rare""#);
    watched.bench.after(30);
    watched.bench.world.listeners.push("inbox".to_owned());
    let before = watched.disk.bytes_read();
    let request = r#"{"batch":2,"no_wait":true}"#;
    watched.bench.publish_in("$G", "$JS.API.CONSUMER.MSG.NEXT.S.c", "inbox", "", request);
    let mut read = before;
    while watched.bench.engine.has_work() {
        watched.bench.engine.work(watched.bench.now, &mut watched.bench.world);
        watched.bench.start_commit().iter().for_each(|job| watched.run(job));
        let in_turn = watched.disk.bytes_read() - read;
        assert!(in_turn < 8_500_000, "{in_turn} bytes");
        read += in_turn;
    }
    assert!(read - before > 10_000_000, "the blocks were not loaded");
    assert_eq!(watched.bench.got("inbox"), ["first", "last"]);
}

#[test]
fn update_in_progress_is_not_refused_by_account_limits_lowered_meanwhile() {
    let mut bench = Bench::new();
    bench.create("s", "");
    let update = r#"{"name":"s","max_bytes":100000}"#;
    bench.publish_in("$G", "$JS.API.STREAM.UPDATE.s", "updated", "", update);
    let spec = AccountSpec {
        name: "$G".to_owned(),
        limits: tiers(AccountLimits {
            storage_max_stream_bytes: 1_000,
            ..AccountLimits::UNLIMITED
        }),
        is_system: false,
        asks_elsewhere: false,
        owns_cluster_traffic: false,
    };
    bench.engine.set_account(spec, bench.now, &mut bench.world).expect("there is room");
    bench.settle();
    assert!(!bench.sent_to("updated")[0].contains("error"), "{:?}", bench.sent_to("updated"));
    assert_eq!(bench.api("STREAM.INFO.s", "")["config"]["max_bytes"], 100_000);
}

#[test]
fn snapshots_beyond_the_concurrency_limit_are_refused_before_any_file_is_created() {
    const STREAMS: usize = 20;
    let mut bench = Bench::new();
    for number in 0..STREAMS {
        bench.create(&format!("s{number}"), "");
    }
    for number in 0..STREAMS {
        let subject = format!("$JS.API.STREAM.SNAPSHOT.s{number}");
        bench.publish_in("$G", &subject, "started", "", r#"{"deliver_subject":"archive"}"#);
    }
    let refused = bench.sent_to("started");
    assert_eq!(
        refused.iter().filter(|response| response.contains("too many snapshots")).count(),
        4
    );
    for job in bench.start_commit() {
        job.run();
        bench.engine.finish(&job, bench.now, &mut bench.world);
    }
    assert_eq!(
        bench.sent_to("started").iter().filter(|response| !response.contains("error")).count(),
        16
    );
}

#[test]
fn account_purge_removes_a_stream_whose_files_are_being_created() {
    let disk = Arc::new(SimDisk::new(1));
    let accounts = [("$G", tiers(AccountLimits::UNLIMITED)), ("$SYS", None)];
    let mut bench = Bench::with(disk.clone(), settings(), &accounts);
    bench.publish_in("$G", "$JS.API.STREAM.CREATE.S", "", "", r#"{"name":"S"}"#);
    let purged = bench.request_in("$SYS", "$JS.API.ACCOUNT.PURGE.$G", "", "");
    assert!(purged.concat().contains(r#""initiated":true"#), "{purged:?}");
    assert!(!bench.engine.has_streams("$G") && !disk.exists("/js/$G".as_ref()));
}

/// Regression test: a purge between the move of a restored stream and its assignment removed the
/// files of a stream whose restore then succeeded.
#[test]
fn account_purge_after_any_job_of_a_restore_leaves_no_stream_without_files() {
    let mut restored = 0;
    for purge_after in 0.. {
        let disk = Arc::new(SimDisk::new(1));
        let accounts = [("$G", tiers(AccountLimits::UNLIMITED)), ("$SYS", None)];
        let mut bench = Bench::with(disk.clone(), settings(), &accounts);
        bench.create("S", "");
        bench.request("S", "x");
        let (_, archive) = bench.snapshot("S", "");
        bench.api("STREAM.DELETE.S", "");
        let to = bench.start_restore("S", r#"{"config":{"name":"S"}}"#);
        bench.chunk(&to, &archive);

        bench.publish_in("$G", &to, "restored", "", "");
        let mut finished = 0;
        while bench.engine.has_work() || bench.engine.has_uncommitted() || bench.engine.has_jobs() {
            for job in bench.start_commit() {
                job.run();
                if finished == purge_after {
                    bench.publish_in("$SYS", "$JS.API.ACCOUNT.PURGE.$G", "purged", "", "");
                    bench.engine.work(bench.now, &mut bench.world);
                }
                bench.engine.finish(&job, bench.now, &mut bench.world);
                finished += 1;
            }
            bench.engine.work(bench.now, &mut bench.world);
        }
        if finished <= purge_after {
            break;
        }
        assert_eq!((bench.sent_to("restored").len(), bench.sent_to("purged").len()), (1, 1));
        let has_stream = code(&bench.api("STREAM.INFO.S", "")) == 0;
        assert_eq!(has_stream, disk.exists("/js/$G/streams/S".as_ref()), "job {purge_after}");
        restored += usize::from(has_stream);
    }
    assert!(restored > 0, "some purge comes while the stream is being moved");
}

#[test]
fn full_request_queue_of_one_account_does_not_block_another_account() {
    let settings = Settings { info_queue_limit: 3, ..settings() };
    let accounts = ["A", "B"].map(|name| (name, tiers(AccountLimits::UNLIMITED)));
    let mut bench = Bench::with(Arc::new(SimDisk::new(1)), settings, &accounts);
    for account in ["A", "B"] {
        (0..5).for_each(|_| bench.publish_in(account, "$JS.API.INFO", account, "", ""));
    }
    assert_eq!((bench.got("A").len(), bench.got("B").len()), (3, 3));
}

/// The number of messages in a stream of three blocks. They cycle through 50 subjects, starting
/// with `S.0`.
pub(crate) const STORED: usize = 100;

/// A stream whose blocks are not loaded or marked, as after a startup.
pub(crate) fn cold_stream(config: &str, prepare: impl FnOnce(&mut Bench)) -> WatchedBench {
    let WatchedBench { mut bench, disk, .. } = WatchedBench::new();
    bench.create("S", &format!(r#","subjects":["S.*"],"allow_direct":true{config}"#));
    prepare(&mut bench);
    for number in 0..STORED {
        let payload = format!("{number:04}").repeat(25_000);
        bench.request(&format!("S.{}", number % 50), &payload);
        bench.now = bench.now.saturating_add(Duration::from_secs(1));
    }
    bench.engine.stop(bench.now, &mut bench.world);
    drop(bench);
    WatchedBench::restarted(disk)
}

/// Messages of 100 KB that fill a block of 4 MiB.
const IN_BLOCK: u64 = 42;

/// Stores about `count` blocks of 4 MiB under the subject `S.0`.
pub(crate) fn add_blocks(bench: &mut Bench, count: u64) {
    (0..count * IN_BLOCK).for_each(|_| drop(bench.request("S.0", &"x".repeat(100_000))));
}

impl WatchedBench {
    /// Starts after the duplicate window has passed, so that no message is read for its id.
    pub(crate) fn restarted(disk: Arc<SimDisk>) -> WatchedBench {
        let (accounts, later) = ([("$G", tiers(AccountLimits::UNLIMITED))], 1_700_010_000);
        let bench = Bench::started(disk.clone(), settings(), &accounts, Now::from_seconds(later));
        WatchedBench { bench, disk, in_jobs: DiskWork::default() }
    }

    /// Removes the indexes of the first `count` blocks, so that a search must load those blocks.
    fn remove_indexes(&self, count: u64) {
        for block in 1..=count {
            let summary = format!("/js/$G/streams/S/msgs/{block}.summary.fss");
            self.disk.remove_file(summary.as_ref()).expect("a summary");
        }
    }

    /// Checks that `action` makes a job load a block, and reads no more than a few windows itself.
    pub(crate) fn check_loads_in_jobs(
        &mut self,
        what: &str,
        action: impl FnOnce(&mut WatchedBench),
    ) {
        let work = self.under_lock(action);
        assert!(work.bytes_read < 1 << 20, "{what}: {work:?}");
        assert!(self.in_jobs.bytes_read > 1 << 20, "{what} needed no block");
    }

    /// The numbers that the payloads sent to `to` begin with.
    pub(crate) fn numbers(&self, to: &str) -> Vec<usize> {
        let sent = self.bench.world.sent.iter().filter(|(subject, ..)| subject == to);
        sent.filter_map(|(.., body)| str::from_utf8(body.get(..4)?).ok()?.parse().ok()).collect()
    }
}

#[test]
#[ignore = "long"]
fn a_consumer_and_its_acknowledgements_load_blocks_only_in_jobs() {
    let consumer = |bench: &mut Bench| drop(bench.consumer("S", "c", r#","filter_subject":"*.7""#));
    let mut watched = cold_stream(r#","retention":"workqueue""#, consumer);
    watched.bench.world.listeners.push("answer".to_owned());
    // Starting the consumer may have loaded blocks.
    watched.bench.after(60);
    watched.check_loads_in_jobs("pull", |watched| watched.ask("CONSUMER.MSG.NEXT.S.c", "2"));
    assert_eq!(watched.numbers("answer"), [7, 57]);

    let consumer = |bench: &mut Bench| drop(bench.consumer("S", "c", ""));
    let mut watched = cold_stream(r#","retention":"workqueue""#, consumer);
    watched.bench.request("$JS.API.CONSUMER.MSG.NEXT.S.c", "1");
    let ack = watched.bench.world.sent.last().map(|(_, reply, ..)| reply.clone());
    watched.check_loads_in_jobs("acknowledgement", |watched| {
        watched.bench.publish_in("$G", &ack.expect("a delivery"), "", "", "+ACK");
    });
    assert_eq!(watched.messages(), STORED - 1);
}

#[test]
#[ignore = "long"]
fn an_atomic_batch_loads_blocks_only_in_jobs() {
    let mut watched = cold_stream(r#","allow_atomic":true,"max_msgs_per_subject":2"#, |_| {});
    let members = [
        ("S.7", "Nats-Expected-Last-Subject-Sequence: 58"),
        ("S.1", "A: b"),
        ("S.45", "Nats-Batch-Commit: 1"),
    ];
    watched.check_loads_in_jobs("batch", |watched| {
        for (number, (subject, line)) in (1..).zip(members) {
            let header = format!(
                "NATS/1.0\r\nNats-Batch-Id: b\r\nNats-Batch-Sequence: {number}\r\n{line}\r\n\r\n"
            );
            watched.bench.publish_in("$G", subject, "answer", &header, "x");
        }
    });
    let response = watched.bench.got("answer").pop().expect("an answer");
    assert!(response.contains(r#""seq":103"#), "{response}");
    assert_eq!(watched.messages(), STORED);
}

/// Regression test: the permission to load a block was left over from the first block, and was used
/// for the second.
#[test]
#[ignore = "long"]
fn atomic_batch_that_needs_several_blocks_loads_each_in_a_job() {
    let mut watched = cold_stream(r#","allow_atomic":true,"max_msgs_per_subject":9"#, |_| {});
    watched.check_loads_in_jobs("batch", |watched| {
        for (number, subject, rest) in [(1, "S.7", "58"), (2, "S.45", "96\r\nNats-Batch-Commit: 1")]
        {
            let header = format!(
                "NATS/1.0\r\nNats-Batch-Id: b\r\nNats-Batch-Sequence: {number}\r\n\
                 Nats-Expected-Last-Subject-Sequence: {rest}\r\n\r\n"
            );
            watched.bench.publish_in("$G", subject, "answer", &header, "x");
        }
    });
    assert_eq!(watched.messages(), STORED + 2);
}

#[test]
#[ignore = "long"]
fn a_dead_letter_loads_its_block_in_a_job() {
    let consumer = |bench: &mut Bench| {
        bench.create("D", r#","storage":"memory""#);
        bench.consumer("S", "c", r#","metadata":{"dead_letter_subject":"D"}"#);
    };
    let mut watched = cold_stream("", consumer);
    watched.bench.request_in("$G", "$JS.API.CONSUMER.MSG.NEXT.S.c", "", "60");
    let sent = watched.bench.world.sent.iter().map(|(_, reply, ..)| reply);
    let ack = sent.filter(|reply| reply.starts_with("$JS.ACK.")).nth(29).cloned();
    watched.bench.engine.stop(watched.bench.now, &mut watched.bench.world);
    let mut watched = WatchedBench::restarted(watched.disk);
    watched.bench.world.listeners.push("D".to_owned());
    watched.check_loads_in_jobs("TERM", |watched| {
        watched.bench.publish_in("$G", &ack.expect("a delivery"), "", "", "+TERM");
    });
    assert_eq!(watched.numbers("D"), [29]);
}

#[test]
#[ignore = "long"]
fn get_that_loads_one_block_does_not_wait_for_long_background_jobs() {
    let mut watched = cold_stream(r#","max_msgs_per_subject":2"#, |_| {});
    (0..4).for_each(|_| watched.bench.engine.jobs.spawn_free("$G", ()));
    assert_eq!(watched.bench.start_commit().len(), 2);
    watched.ask("DIRECT.GET.S", r#"{"seq":1,"next_by_subj":"*.7"}"#);
    watched.settle();
    assert_eq!(watched.numbers("answer"), [7]);
}

/// A cluster applies entries right after each turn of the engine, so in an earlier version the
/// replica got the store every time.
#[test]
#[ignore = "long"]
fn a_replica_and_its_consumer_take_turns_at_loading_blocks() {
    const BLOCKS: u64 = 10;
    let mut watched = cold_stream(r#","retention":"workqueue""#, |bench| {
        bench.consumer("S", "c", r#","filter_subject":"*.7""#);
        for _ in 0..BLOCKS {
            bench.request("S.7", "x");
            add_blocks(bench, 1);
        }
    });
    watched.remove_indexes(BLOCKS);
    watched.bench.world.listeners.push("answer".to_owned());
    watched.bench.after(60);
    let id = watched.bench.engine.hosted("$G", "S").expect("the stream");
    watched.ask("CONSUMER.MSG.NEXT.S.c", &BLOCKS.to_string());
    // The consumer has a match in each block, and reads from the first block forwards. Each of the
    // replica's entries needs one block, from the last block backwards.
    let mut entries = (0..BLOCKS).rev().map(|n| StreamSequence::new(n * IN_BLOCK + 5)).peekable();
    let mut borrowers = String::new();
    for _ in 0..100 {
        let Bench { engine, world, now, .. } = &mut watched.bench;
        engine.work(*now, world);
        let borrower = if engine.can_apply(id) { 'r' } else { 'c' };
        while engine.can_apply(id)
            && entries
                .next_if(|n| {
                    !engine
                        .with_stream(id, *now, world, |it, cx| {
                            it.awaits_prefetch(Access::Read(*n), cx)
                        })
                        .expect("it runs")
                })
                .is_some()
        {}
        if !engine.can_apply(id) {
            borrowers.push(borrower);
        }
        watched.bench.start_commit().iter().for_each(|job| watched.run(job));
    }
    assert!(borrowers.starts_with("rcrcr") || borrowers.starts_with("crcrc"), "{borrowers}");
}

/// Regression test: each get leased the store before the maintenance could start, so the
/// maintenance gave up.
#[test]
#[ignore = "long"]
fn messages_expire_during_a_series_of_gets_that_load_blocks() {
    const BLOCKS: u64 = 6;
    let config = r#","retention":"workqueue","max_age":10100000000000"#;
    let mut watched = cold_stream(config, |bench| add_blocks(bench, BLOCKS));
    watched.remove_indexes(BLOCKS);
    for block in 0..BLOCKS {
        let body = format!(r#"{{"seq":{},"next_by_subj":"*.0"}}"#, block * IN_BLOCK + 5);
        watched.ask("DIRECT.GET.S", &body);
    }
    let id = watched.bench.engine.hosted("$G", "S").expect("the stream");
    watched.bench.now = watched.bench.now.saturating_add(Duration::from_secs(110));
    while watched.bench.engine.stream(id).is_some_and(|s| s.state().messages > STORED as u64) {
        let Bench { engine, world, now, .. } = &mut watched.bench;
        engine.tick(*now, world);
        engine.work(*now, world);
        watched.bench.start_commit().iter().for_each(|job| watched.run(job));
    }
    assert!(watched.bench.got("answer").len() <= 3);
    watched.settle();
    assert_eq!(watched.bench.got("answer").len(), BLOCKS as usize);
}

#[test]
#[ignore = "long"]
fn concurrent_batch_gets_are_limited_and_end_when_the_client_is_gone() {
    let mut bench = Bench::new();
    bench.create("S", r#","allow_direct":true,"storage":"memory""#);
    (0..2).for_each(|_| drop(bench.request("S", &"x".repeat(300_000))));
    let get = |bench: &mut Bench, reply: &str, body: &str| {
        bench.world.sent.clear();
        bench.publish_in("$G", "$JS.API.DIRECT.GET.S", reply, "", body);
        String::from_utf8_lossy(&bench.world.sent[0].2).contains("429 Too Many Requests")
    };
    let batch = r#"{"seq":1,"batch":2}"#;
    get(&mut bench, "nobody", batch);
    assert!(bench.world.sent.len() == 1 && !bench.engine.has_work());

    assert!((0..MAX_UNFINISHED).all(|_| !get(&mut bench, "answer", batch)));
    assert!(get(&mut bench, "answer", batch) && !get(&mut bench, "answer", r#"{"seq":1}"#));
    assert!(!bench.engine.is_congested());
    bench.world.is_turn_over = true;
    (0..=MAX_UNFINISHED).for_each(|_| {
        bench.engine.work(bench.now, &mut bench.world);
        bench.world.sent.clear();
    });
    assert!(!get(&mut bench, "answer", batch));
}

/// Regression test: when a turn ended between two readers, the stream stayed ahead of some readers
/// in the run queue, and one reader leased the store again.
#[test]
#[ignore = "long"]
fn waiting_replica_gets_the_store_before_the_next_consumer() {
    let mut watched = cold_stream(r#","retention":"workqueue""#, |bench| {
        bench.consumer("S", "a", r#","filter_subject":"*.7""#);
        bench.consumer("S", "b", r#","filter_subject":"*.8""#);
        add_blocks(bench, 4);
    });
    watched.bench.world.listeners.push("answer".to_owned());
    watched.bench.after(60);
    let id = watched.bench.engine.hosted("$G", "S").expect("the stream");
    watched.ask("CONSUMER.MSG.NEXT.S.a", "1");
    watched.ask("CONSUMER.MSG.NEXT.S.b", "1");
    while watched.bench.engine.can_apply(id) {
        watched.bench.engine.work(watched.bench.now, &mut watched.bench.world);
    }
    watched.bench.start_commit().iter().for_each(|job| watched.run(job));
    let Bench { engine, world, now, .. } = &mut watched.bench;
    let entry = Access::Read(StreamSequence::new(3 * IN_BLOCK + 5));
    world.is_turn_over = true;
    engine.work(*now, world);
    assert!(
        engine
            .with_stream(id, *now, world, |it, cx| it.awaits_prefetch(entry, cx))
            .expect("it runs")
            && engine.can_apply(id)
    );
    world.is_turn_over = false;
    engine.work(*now, world);
    assert!(engine.can_apply(id), "a reader has the store again");
}

impl WatchedBench {
    /// Publishes a traced message to `S`. The receiver gets the error text of its trace.
    fn trace(
        &mut self,
        subject: &str,
        lines: &str,
        only: bool,
    ) -> mpsc::Receiver<(String, String)> {
        let (sender, receiver) = mpsc::channel();
        let trace = Trace::new(only, move |stream, traced| {
            sender.send((stream.to_owned(), traced.error.clone())).expect("the test listens");
        });
        let message = Incoming {
            subject: Bytes::copy_from_slice(subject.as_bytes()),
            reply: Bytes::from_static(b"answer"),
            header: format!("NATS/1.0\r\n{lines}\r\n\r\n").into(),
            payload: Bytes::from_static(b"x"),
        };
        let Bench { engine, world, now, .. } = &mut self.bench;
        let target = Target::Publish(engine.hosted("$G", "S").expect("the stream"));
        engine.received_traced(target, message, trace, *now, world);
        receiver
    }
}

/// Returns the error that a trace has reported for the stream `S`.
fn error_of(trace: &mpsc::Receiver<(String, String)>) -> String {
    let (stream, error) = trace.try_recv().expect("a report");
    assert_eq!(stream, "S");
    error
}

/// Regression test: the second trace had no outcome, because the store was leased.
#[test]
#[ignore = "long"]
fn traced_publishes_that_wait_for_a_block_load_report_their_outcomes_in_order() {
    let mut watched = cold_stream(r#","max_msgs_per_subject":2"#, |_| {});
    let mut traces = Vec::new();
    watched.check_loads_in_jobs("traced", |watched| {
        for only in [true, false, false] {
            traces.push(watched.trace("S.7", "Nats-Expected-Last-Subject-Sequence: 58", only));
        }
    });
    let errors: Vec<String> = traces.iter().map(error_of).collect();
    assert_eq!(errors, ["", "", "last sequence by subject mismatch: 58 vs 101"]);
}

#[test]
fn wildcard_expectation_of_a_traced_message_is_looked_up_in_the_background() {
    let mut watched = WatchedBench::new();
    watched.bench.create("S", r#","subjects":["S.*"]"#);
    (0..1_000).for_each(|n| watched.bench.publish_in("$G", &format!("S.{n}"), "", "", "x"));
    watched.settle();
    let lines = "Nats-Expected-Last-Subject-Sequence: 1000\r\n\
                 Nats-Expected-Last-Subject-Sequence-Subject: S.*";
    let traces = [true, false, true].map(|only| watched.trace("S.0", lines, only));
    assert!(traces[0].try_recv().is_err(), "the lookup has not run");
    watched.settle();
    let errors = traces.each_ref().map(error_of);
    assert_eq!(errors, ["", "", "last sequence by subject mismatch: 1000 vs 1001"]);
}

#[test]
fn a_trace_is_still_reported_if_the_stream_is_deleted_while_the_message_is_queued() {
    let mut watched = WatchedBench::new();
    watched.bench.create("S", "");
    watched.ask("STREAM.PURGE.S", "");
    watched.ask("STREAM.DELETE.S", "");
    let trace = watched.trace("S", "A: b", false);
    watched.settle();
    assert_eq!(trace.try_iter().collect::<Vec<_>>(), [Default::default()]);
}

fn encrypted() -> Settings {
    let keys = Keys { current: "s3cret".to_owned(), previous: String::new(), cipher: Cipher::Aes };
    Settings { keys: Some(keys), ..settings() }
}

#[test]
fn a_traced_batch_of_an_encrypted_stream_syncs_only_in_jobs() {
    for (last, error, messages) in [("A: b", "", 2), ("Nats-Expected-Stream: T", "not match", 0)] {
        let mut watched = WatchedBench::with(encrypted());
        watched.bench.create("S", r#","allow_atomic":true"#);
        let mut traces = Vec::new();
        let work = watched.under_lock(|watched| {
            for rest in ["1".to_owned(), format!("2\r\nNats-Batch-Commit: 1\r\n{last}")] {
                let lines = format!("Nats-Batch-Id: b\r\nNats-Batch-Sequence: {rest}");
                traces.push(watched.trace("S", &lines, false));
            }
        });
        assert_eq!((work.syncs, error_of(&traces[0])), (0, String::new()));
        let told = error_of(&traces[1]);
        assert!(told.contains(error) && told.is_empty() == error.is_empty(), "{told}");
        assert_eq!(watched.messages(), messages);
    }
}

#[test]
fn block_keys_are_written_without_a_sync_under_the_shard_lock() {
    let mut watched = WatchedBench::with(encrypted());
    // The low limit gives the stream its smallest blocks, and each message fills one.
    watched.bench.create("S", r#","max_bytes":100000"#);
    let work = watched.under_lock(|watched| {
        (0..4).for_each(|_| watched.bench.publish_in("$G", "S", "", "", "x".repeat(20_000)));
    });
    assert_eq!((work.syncs, watched.messages()), (0, 4.into()));
}

/// Regression test: each commit read and verified a whole block in its step, to erase the
/// acknowledged message in place.
#[test]
fn a_work_queue_on_a_full_disk_makes_room_only_in_jobs() {
    let mut watched = WatchedBench::new();
    watched.bench.create("S", r#","retention":"workqueue","max_bytes":100000"#);
    watched.bench.consumer("S", "c", r#","mem_storage":true"#);
    let body = "x".repeat(9_000);
    (0..10).for_each(|_| assert!(watched.bench.stores("S", &body)));
    watched.disk.set_reports_room(true);
    watched.disk.fill_up();
    watched.tick_after(2);
    assert!(!watched.bench.stores("S", &body.repeat(10)));
    for left in (0..10).rev() {
        watched.bench.request_in("$G", "$JS.API.CONSUMER.MSG.NEXT.S.c", "", "1");
        let ack = watched.bench.world.sent.last().map(|(_, reply, ..)| reply.clone());
        let work = watched.under_lock(|watched| {
            watched.bench.publish_in("$G", &ack.expect("a delivery"), "", "", "+ACK");
            watched.bench.publish_in("$G", "S", "", "", body.repeat(10));
            watched.settle();
            watched.tick_after(2);
        });
        assert_eq!((work.syncs, work.bytes_read), (0, 0), "{left} left");
        assert_eq!(watched.messages(), left);
        watched.disk.fill_up();
    }
    let after_power_loss = |disk: &SimDisk| {
        let disk = Arc::new(disk.fork_unsynced(1));
        disk.power_loss();
        disk.set_capacity(None);
        let state = Bench::on(disk).api("STREAM.INFO.S", "")["state"].clone();
        [&state["messages"], &state["last_seq"]].map(Value::as_u64)
    };
    // The last message remains, because only its record preserves the stream's last sequence. It is
    // removed once the disk has room for a tombstone.
    assert_eq!(after_power_loss(&watched.disk), [Some(1), Some(10)]);
    watched.disk.set_capacity(None);
    assert_eq!(watched.under_lock(|watched| watched.tick_after(2)).syncs, 0);
    assert_eq!(after_power_loss(&watched.disk), [Some(0), Some(10)]);
    assert!(watched.bench.stores("S", &body));
}
