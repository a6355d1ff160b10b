//! The number of syncs that common requests take with the journal, and checks that these syncs are
//! sufficient.

use super::*;
use jetstream_disk::{Disk, JOURNAL_DIR};
use std::path::Path;

/// Returns the syncs that the server makes for the messages that `requests` publishes. The bench
/// runs jobs one after the other, so no jobs overlap.
fn syncs_of(bench: &mut Bench, disk: &SimDisk, requests: impl FnOnce(&mut Bench)) -> u64 {
    let count = || disk.sync_counts().files + disk.sync_counts().directories;
    let before = count();
    requests(bench);
    bench.settle();
    count() - before
}

fn with_queue() -> (Bench, SimDisk) {
    let disk = SimDisk::new(1);
    let mut bench = Bench::on(journaled(&disk));
    bench.create("Q", r#","subjects":["q"],"retention":"workqueue""#);
    bench.consumer("Q", "c", "");
    (bench, disk)
}

fn after_power_loss(bench: Bench, disk: &SimDisk) -> Bench {
    drop(bench);
    disk.power_loss();
    Bench::on(journaled(disk))
}

#[test]
#[ignore = "long"]
fn one_publish_to_each_of_100_streams_takes_one_sync() {
    let (mut bench, disk) = with_queue();
    (0..100).for_each(|n| _ = bench.create(&format!("S{n}"), ""));
    for round in 1..=2 {
        let publish = |bench: &mut Bench| {
            (0..100).for_each(|n| bench.publish_in("$G", &format!("S{n}"), "acks", "", "x"));
        };
        assert_eq!(syncs_of(&mut bench, &disk, publish), 1);
        assert_eq!(bench.got("acks").len(), 100 * round);
    }
    let mut bench = after_power_loss(bench, &disk);
    (0..100).for_each(|n| {
        assert_eq!(bench.api(&format!("STREAM.INFO.S{n}"), "")["state"]["messages"], 2)
    });
}

#[test]
#[ignore = "long"]
fn the_first_publishes_to_100_restarted_streams_need_no_sync_per_epoch_file() {
    let (mut bench, disk) = with_queue();
    (0..100).for_each(|n| _ = bench.create(&format!("S{n}"), ""));
    let publish = |bench: &mut Bench| {
        (0..100).for_each(|n| bench.publish_in("$G", &format!("S{n}"), "acks", "", "x"));
    };
    syncs_of(&mut bench, &disk, publish);
    let mut bench = after_power_loss(bench, &disk);
    let [first, second] = [(); 2].map(|()| syncs_of(&mut bench, &disk, publish));
    // The first commit of a process also begins a segment of the journal.
    assert!(first <= 4 && second == 1, "{first} and {second} syncs");

    drop(after_power_loss(bench, &disk));
    assert_eq!(disk.file_paths().iter().filter(|path| path.ends_with("epochs.db")).count(), 100);
}

#[test]
fn creating_a_stream_or_a_consumer_takes_one_sync() {
    let (mut bench, disk) = with_queue();
    assert_eq!(syncs_of(&mut bench, &disk, |bench| _ = bench.create("S", "")), 1);
    assert_eq!(syncs_of(&mut bench, &disk, |bench| _ = bench.consumer("S", "c", "")), 1);
    assert_eq!(after_power_loss(bench, &disk).api("CONSUMER.INFO.S.c", "")["name"], "c");
}

#[test]
fn updating_a_stream_or_a_consumer_takes_one_sync() {
    for is_new in [true, false] {
        let (mut bench, disk) = with_queue();
        bench.create("S", r#","max_msgs":5"#);
        bench.consumer("S", "c", "");
        (0..3).for_each(|_| _ = bench.request("S", "x"));
        if !is_new {
            bench.engine.files.disk().journal().expect("open").checkpoint().expect("it works");
        }

        for max in [5, 9, 2] {
            let config = format!(r#"{{"name":"S","description":"new","max_msgs":{max}}}"#);
            let update = |bench: &mut Bench| _ = bench.api("STREAM.UPDATE.S", &config);
            assert_eq!(syncs_of(&mut bench, &disk, update), 1, "new: {is_new}, {max} messages");
        }
        let update = |bench: &mut Bench| _ = bench.consumer("S", "c", r#","description":"new""#);
        assert_eq!(syncs_of(&mut bench, &disk, update), 1, "new: {is_new}");

        let mut bench = after_power_loss(bench, &disk);
        let info = bench.api("STREAM.INFO.S", "");
        assert_eq!([&info["config"]["max_msgs"], &info["state"]["messages"]], [2, 2]);
        assert_eq!(bench.api("CONSUMER.INFO.S.c", "")["config"]["description"], "new");
    }
}

#[test]
fn a_small_batch_takes_one_sync() {
    let (mut bench, disk) = with_queue();
    bench.create("S", r#","allow_atomic":true"#);
    for id in ["a", "b", "b"] {
        let publish = |bench: &mut Bench| publish_batch(bench, id, 1, "acks");
        assert_eq!(syncs_of(&mut bench, &disk, publish), 1, "batch {id}");
    }
    assert_eq!(after_power_loss(bench, &disk).api("STREAM.INFO.S", "")["state"]["messages"], 9);
}

#[test]
fn the_small_batches_of_eight_clients_share_one_sync() {
    let (mut bench, disk) = with_queue();
    bench.create("S", r#","allow_atomic":true"#);
    let publish =
        |bench: &mut Bench| (0..8).for_each(|n| publish_batch(bench, &format!("{n}"), 1, "acks"));
    assert_eq!(syncs_of(&mut bench, &disk, publish), 1);
    assert_eq!(bench.got("acks").len(), 8);
}

/// Publishes an atomic batch of three messages of `bytes` bytes on the subject `S`.
pub(super) fn publish_batch(bench: &mut Bench, id: &str, bytes: usize, reply: &str) {
    for number in 1..=3 {
        let (commit, reply) =
            if number == 3 { ("Nats-Batch-Commit: 1\r\n", reply) } else { ("", "") };
        let header = format!(
            "NATS/1.0\r\nNats-Batch-Id: {id}\r\nNats-Batch-Sequence: {number}\r\n{commit}\r\n"
        );
        bench.publish_in("$G", "S", reply, &header, "x".repeat(bytes));
    }
}

/// While the journal has records of an asset, its deletion takes a second sync, which voids them.
#[test]
fn a_deletion_takes_at_most_two_syncs_and_leaves_none_to_a_successor() {
    for (is_new, expected) in [(true, 2), (false, 1)] {
        for call in ["CONSUMER.DELETE.S.c", "STREAM.DELETE.S"] {
            let (mut bench, disk) = with_queue();
            bench.create("S", "");
            bench.consumer("S", "c", "");
            bench.request("S", "x");
            if !is_new {
                bench.engine.files.disk().journal().expect("open").checkpoint().expect("it works");
            }

            let delete = |bench: &mut Bench| assert_eq!(bench.api(call, "")["success"], true);
            assert_eq!(syncs_of(&mut bench, &disk, delete), expected, "{call}, new: {is_new}");
            for seed in 0..4 {
                let copy = disk.fork_unsynced(seed);
                copy.power_loss();
                let found = Bench::on(journaled(&copy)).api("CONSUMER.INFO.S.c", "");
                assert_eq!(code(&found), if call.starts_with("STREAM") { 10059 } else { 10014 });
            }

            if call.starts_with("STREAM") {
                assert_eq!(syncs_of(&mut bench, &disk, |bench| _ = bench.create("S", "")), 1);
            }
            let create = |bench: &mut Bench| _ = bench.consumer("S", "c", "");
            assert_eq!(syncs_of(&mut bench, &disk, create), 1, "after {call}, new: {is_new}");
            assert_eq!(after_power_loss(bench, &disk).api("CONSUMER.INFO.S.c", "")["name"], "c");
        }
    }
}

/// An erasure waits for a checkpoint, which covers every stream that has journal records.
#[test]
fn the_syncs_of_an_erasure_do_not_grow_with_the_other_streams() {
    for streams in [1, 5, 20, 50] {
        let disk = SimDisk::new(1);
        let mut bench = Bench::on(journaled(&disk));
        (0..streams).for_each(|n| _ = bench.create(&format!("S{n}"), ""));
        bench.engine.files.disk().journal().expect("open").checkpoint().expect("it works");
        (0..streams).for_each(|n| _ = bench.request(&format!("S{n}"), "x"));
        bench.request("S0", "y");

        let erase = |bench: &mut Bench| {
            assert_eq!(bench.api("STREAM.MSG.DELETE.S0", r#"{"seq":1}"#)["success"], true);
        };
        let syncs = syncs_of(&mut bench, &disk, erase);
        assert!(syncs <= 13, "{syncs} syncs beside {streams} streams");
        let mut bench = after_power_loss(bench, &disk);
        for n in 0..streams {
            assert_eq!(bench.api(&format!("STREAM.INFO.S{n}"), "")["state"]["messages"], 1);
        }
    }
}

#[test]
fn a_fetch_and_a_confirmed_ack_on_a_work_queue_take_one_sync() {
    let (mut bench, disk) = with_queue();
    (0..3).for_each(|_| _ = bench.request("q", "job"));
    let work = |bench: &mut Bench| {
        assert_eq!(bench.request_in("$G", "$JS.API.CONSUMER.MSG.NEXT.Q.c", "", "1").len(), 1);
        let mut replies = bench.world.sent.iter().map(|(_, reply, ..)| reply.clone());
        let ack = replies.rfind(|to| to.starts_with("$JS.ACK.Q.")).expect("a delivery");
        bench.publish_in("$G", &ack, "confirmed", "", "+ACK");
    };
    for round in 1..=2 {
        assert_eq!(syncs_of(&mut bench, &disk, work), 1);
        assert_eq!(bench.got("confirmed").len(), round);
    }
    let mut bench = after_power_loss(bench, &disk);
    assert_eq!(bench.api("STREAM.INFO.Q", "")["state"]["messages"], 1);
    assert_eq!(bench.api("CONSUMER.INFO.Q.c", "")["ack_floor"]["stream_seq"], 2);
}

/// Returns a work queue with the `metadata` whose consumer has `waiting` unacknowledged jobs.
fn with_waiting_jobs(waiting: usize, metadata: &str) -> (Bench, SimDisk) {
    let disk = SimDisk::new(1);
    let mut bench = Bench::on(journaled(&disk));
    bench.create("Q", &format!(r#","subjects":["q"],"retention":"workqueue"{metadata}"#));
    bench.consumer("Q", "c", r#","max_ack_pending":-1,"ack_wait":3600000000000"#);
    (0..waiting).for_each(|_| bench.publish_in("$G", "q", "", "", "job"));
    let batch = waiting.to_string();
    assert_eq!(bench.request_in("$G", "$JS.API.CONSUMER.MSG.NEXT.Q.c", "", &batch).len(), waiting);
    bench.after(5);
    (bench, disk)
}

/// Publishes and fetches a job, and returns the subject that acknowledges the job.
fn next_job(bench: &mut Bench) -> String {
    bench.request("q", "job");
    assert_eq!(bench.request_in("$G", "$JS.API.CONSUMER.MSG.NEXT.Q.c", "", "1").len(), 1);
    let mut replies = bench.world.sent.iter().map(|(_, reply, ..)| reply);
    replies.rfind(|to| to.starts_with("$JS.ACK.Q.")).expect("a delivery").clone()
}

const WITH_INTERVAL: &str = r#","metadata":{"sync_interval":"2m"}"#;

/// Regression test: each confirmed acknowledgement replaced `o.dat`, with all pending messages.
#[test]
#[ignore = "long"]
fn the_cost_of_a_confirmed_ack_does_not_grow_with_the_pending_messages() {
    const JOBS: u64 = 100;
    for (metadata, syncs_of_a_job) in [("", 2), (WITH_INTERVAL, 0)] {
        let [few, many] = [200, 5_000].map(|waiting| {
            let (mut bench, disk) = with_waiting_jobs(waiting, metadata);
            let run_job = |bench: &mut Bench| {
                let ack = next_job(bench);
                bench.request(&ack, "+ACK");
                pass_millis(bench, 5);
            };
            // The journal grows in steps, so both runs begin with a new segment.
            bench
                .engine
                .files
                .disk()
                .journal()
                .expect("open")
                .checkpoint()
                .expect("the disk works");
            run_job(&mut bench);

            let before = disk.bytes_written();
            let (work, syncs) = jetstream_util::work_counter::of(|| {
                syncs_of(&mut bench, &disk, |bench| (0..JOBS).for_each(|_| run_job(bench)))
            });
            assert!(syncs <= JOBS * syncs_of_a_job + 1, "{metadata}, {waiting}: {syncs} syncs");
            [disk.bytes_written() - before, work]
        });
        for (few, many) in few.into_iter().zip(many) {
            assert!(many <= few + few / 10, "{metadata}: {few} and {many}");
        }
    }
}

#[test]
fn with_a_sync_interval_an_ack_is_confirmed_without_a_sync_and_survives_a_kill() {
    let (mut bench, disk) = with_waiting_jobs(3, WITH_INTERVAL);
    let acks = [(); 3].map(|()| next_job(&mut bench));

    // The disk hangs from here on, also in a write of `o.dat`.
    let before = disk.sync_counts();
    for (number, ack) in acks.iter().enumerate() {
        bench.now = bench.now.saturating_add(Duration::from_millis(200));
        bench.engine.tick(bench.now, &mut bench.world);
        bench.publish_in("$G", ack, "confirmed", "", "+ACK");
        bench.engine.start_commit(bench.now, &mut bench.world);
        assert_eq!(bench.got("confirmed").len(), number + 1);
    }
    let after = disk.sync_counts();
    assert_eq!((after.files, after.directories), (before.files, before.directories));
    assert!(bench.engine.has_jobs());

    let mut bench = Bench::on(journaled(&disk.fork(1)));
    assert_eq!(bench.api("STREAM.INFO.Q", "")["state"]["messages"], 3);
    let info = bench.api("CONSUMER.INFO.Q.c", "");
    assert_eq!(info["num_ack_pending"], 3, "{info}");
    assert_eq!(info["delivered"]["stream_seq"], 6, "{info}");
}

/// A Go server reads only `o.dat`. With a `sync_interval`, that file also bounds what a power loss
/// can undo.
#[test]
fn the_state_file_is_at_most_a_second_behind_during_a_steady_flow_of_confirmed_acks() {
    for metadata in ["", WITH_INTERVAL] {
        let (mut bench, disk) = with_waiting_jobs(1, metadata);
        let stored = || {
            let file = disk.read(Path::new("/js/$G/streams/Q/obs/c/o.dat")).expect("a state");
            jetstream_consumer::store::codec::decode(&file).expect("sound").delivered.stream.get()
        };
        for _ in 0..140 {
            let ack = next_job(&mut bench);
            bench.request(&ack, "+ACK");
            pass_millis(&mut bench, 8);
        }
        assert!(stored() > 100, "{metadata}: {}", stored());
        bench.after(2);
        assert_eq!(stored(), 141, "{metadata}");
    }
}

fn pass_millis(bench: &mut Bench, millis: u64) {
    bench.now = bench.now.saturating_add(std::time::Duration::from_millis(millis));
    bench.after(0);
}

/// Publishes, fetches and acknowledges a job every 105 ms. Confirmations go to `reply`, if any.
fn run_jobs(bench: &mut Bench, count: u64, reply: &str) {
    for _ in 0..count {
        pass_millis(bench, 105);
        bench.request("q", "job");
        assert_eq!(bench.request_in("$G", "$JS.API.CONSUMER.MSG.NEXT.Q.c", "", "1").len(), 1);
        let mut replies = bench.world.sent.iter().map(|(_, reply, ..)| reply.clone());
        let ack = replies.rfind(|to| to.starts_with("$JS.ACK.Q.")).expect("a delivery");
        bench.publish_in("$G", &ack, reply, "", "+ACK");
        bench.settle();
    }
}

#[test]
fn work_queue_job_costs_one_sync_under_steady_load() {
    let (mut bench, disk) = with_queue();
    run_jobs(&mut bench, 12, "");
    assert_eq!(syncs_of(&mut bench, &disk, |bench| run_jobs(bench, 20, "")), 20);

    // Each publish has made the preceding acknowledgement durable.
    let info = after_power_loss(bench, &disk).api("CONSUMER.INFO.Q.c", "");
    assert!(info["ack_floor"]["consumer_seq"].as_u64() >= Some(31), "{info}");
}

#[test]
fn the_last_ack_of_a_burst_is_durable_once_it_is_confirmed_or_traffic_pauses() {
    for (reply, pause) in [("confirmed", 0), ("", 125)] {
        let (mut bench, disk) = with_queue();
        run_jobs(&mut bench, 12, "");
        run_jobs(&mut bench, 1, reply);
        // Two pauses are needed: after the first, the write of the consumer's state is only
        // deferred.
        pass_millis(&mut bench, pause);
        pass_millis(&mut bench, pause);

        let id = bench.engine.hosted("$G", "Q").expect("the stream");
        let entry = bench.engine.entry_mut(id).expect("it runs");
        assert!(!entry.stream.store().with(|store| store.has_unsynced()), "{reply:?}");
        let info = after_power_loss(bench, &disk).api("CONSUMER.INFO.Q.c", "");
        assert_eq!(info["ack_floor"]["consumer_seq"], 13, "{reply:?}");
    }
}

const ROLLUP: &str = "NATS/1.0\r\nNats-Rollup: sub\r\n\r\n";

#[test]
#[ignore = "long"]
fn a_small_removal_costs_one_sync_by_default_and_none_with_a_sync_interval() {
    let removals = [
        ("s.0", ROLLUP, "marker"),
        ("$JS.API.STREAM.MSG.DELETE.S", "", r#"{"seq":29,"no_erase":true}"#),
        ("$JS.API.STREAM.PURGE.S", "", r#"{"filter":"s.0"}"#),
        ("$JS.API.STREAM.PURGE.S", "", r#"{"seq":29}"#),
        ("$JS.API.STREAM.PURGE.S", "", r#"{"keep":1}"#),
        ("$JS.API.STREAM.PURGE.S", "", ""),
    ];
    for (interval, expected) in [("always", 1), ("2m", 0)] {
        for limit in [r#""max_msgs_per_subject":3"#, r#""max_msgs":9"#, r#""max_bytes":400"#] {
            for (subject, header, body) in removals {
                let context = format!("{interval}, {limit}, {subject} {body}");
                let (mut bench, disk) = with_queue();
                let config = format!(
                    r#","subjects":["s.*"],"allow_rollup_hdrs":true,{limit},
                    "metadata":{{"sync_interval":"{interval}"}}"#
                );
                bench.create("S", &config);
                (0..30).for_each(|n| _ = bench.request(&format!("s.{}", n % 3), "value"));
                let state = |bench: &mut Bench| bench.api("STREAM.INFO.S", "")["state"].clone();
                let before = state(&mut bench)["messages"].as_u64();

                let remove =
                    |bench: &mut Bench| bench.publish_in("$G", subject, "done", header, body);
                assert_eq!(syncs_of(&mut bench, &disk, remove), expected, "{context}");
                assert_eq!(bench.got("done").len(), 1, "{context}");
                let after = state(&mut bench)["messages"].as_u64();
                assert!(after < before, "{context}");

                drop(bench);
                if expected == 0 {
                    disk.kill_process()
                } else {
                    disk.power_loss()
                }
                let mut bench = Bench::on(journaled(&disk));
                assert_eq!(state(&mut bench)["messages"].as_u64(), after, "{context}");
            }
        }
    }
}

/// Regression test: after each rollup, every consumer wrote its whole state, and the next
/// confirmation waited for that sync.
#[test]
fn a_rollup_adds_nothing_to_the_cost_of_a_confirmed_ack() {
    for metadata in ["", WITH_INTERVAL] {
        let [plain, rolled_up] = ["", ROLLUP].map(|header| {
            let (mut bench, disk) = with_queue();
            bench
                .create("S", &format!(r#","subjects":["s.*"],"allow_rollup_hdrs":true{metadata}"#));
            bench.consumer("S", "c", "");
            (0..900).for_each(|_| bench.publish_in("$G", "s.pending", "", "", "x"));
            bench.request_in("$G", "$JS.API.CONSUMER.MSG.NEXT.S.c", "", "900");
            bench.after(5);

            let run = |bench: &mut Bench| {
                bench.request_in("$G", "s.key", header, "value");
                bench.request_in("$G", "$JS.API.CONSUMER.MSG.NEXT.S.c", "", "1");
                let mut replies = bench.world.sent.iter().map(|(_, reply, ..)| reply.clone());
                let ack = replies.rfind(|to| to.starts_with("$JS.ACK.S.")).expect("a delivery");
                bench.request(&ack, "+ACK");
                pass_millis(bench, 5);
            };
            run(&mut bench);
            let before = disk.bytes_written();
            let syncs = syncs_of(&mut bench, &disk, |bench| (0..20).for_each(|_| run(bench)));
            (syncs, disk.bytes_written() - before)
        });
        assert_eq!(rolled_up.0, plain.0, "syncs with {metadata}");
        assert!(
            rolled_up.1 <= plain.1 + 20 * 300,
            "bytes with {metadata}: {plain:?}, {rolled_up:?}"
        );
    }
}

#[test]
#[ignore = "long"]
fn rollups_in_a_large_stream_need_no_background_job_and_share_one_sync() {
    for (storage, limit) in [("file", -1), ("file", 2), ("memory", -1)] {
        let (mut bench, disk) = with_queue();
        let config = format!(
            r#","subjects":["s.*"],"allow_rollup_hdrs":true,"storage":"{storage}",
            "max_msgs_per_subject":{limit}"#
        );
        bench.create("S", &config);
        (0..1_800).for_each(|n| bench.publish_in("$G", &format!("s.{}", n % 600), "", "", "x"));
        bench.settle();

        let roll_up = |bench: &mut Bench| {
            (0..50).for_each(|n| bench.publish_in("$G", &format!("s.{n}"), "acks", ROLLUP, "x"));
            assert!(bench.engine.next_job().is_none(), "{storage}, {limit}");
        };
        assert_eq!(syncs_of(&mut bench, &disk, roll_up), u64::from(storage == "file"));
        assert_eq!(bench.got("acks").len(), 50);
        let info = bench.api("STREAM.INFO.S", r#"{"subjects_filter":"s.49"}"#);
        assert_eq!(info["state"]["subjects"]["s.49"], 1);
    }
}

#[test]
fn removing_a_job_from_a_queue_at_its_limit_adds_no_sync() {
    let (mut bench, disk) = with_queue();
    bench.api(
        "STREAM.UPDATE.Q",
        r#"{"name":"Q","subjects":["q"],"retention":"workqueue","max_msgs":3}"#,
    );
    (0..5).for_each(|_| _ = bench.request("q", "job"));
    let work = |bench: &mut Bench| {
        assert_eq!(bench.request_in("$G", "$JS.API.CONSUMER.MSG.NEXT.Q.c", "", "1").len(), 1);
        let mut replies = bench.world.sent.iter().map(|(_, reply, ..)| reply.clone());
        let ack = replies.rfind(|to| to.starts_with("$JS.ACK.Q.")).expect("a delivery");
        bench.publish_in("$G", &ack, "confirmed", "", "+ACK");
    };
    assert_eq!(syncs_of(&mut bench, &disk, work), 1);
    assert_eq!(after_power_loss(bench, &disk).api("STREAM.INFO.Q", "")["state"]["messages"], 2);
}

fn journal_has(disk: &SimDisk, text: &str) -> bool {
    let dir = settings().store_dir.join(JOURNAL_DIR);
    let read = |name: &Path| disk.read(&dir.join(name)).expect("listed");
    let segments = disk.list(&dir).expect("a journal");
    segments
        .iter()
        .any(|it| memchr::memmem::find(&read(it.name.as_ref()), text.as_bytes()).is_some())
}

#[test]
fn an_erased_message_is_not_left_in_the_journal() {
    let (mut bench, disk) = with_queue();
    bench.request("q", "a secret");
    assert!(journal_has(&disk, "a secret"));
    assert_eq!(bench.api("STREAM.MSG.DELETE.Q", r#"{"seq":1}"#)["success"], true);
    disk.power_loss();
    assert!(!journal_has(&disk, "a secret"));
}

/// Regression test: erasures occupied all threads of a shard, and other accounts' publishes waited
/// for seconds.
#[test]
fn at_most_two_erasures_run_concurrently() {
    let (mut bench, _) = with_queue();
    for n in 0..12 {
        bench.create(&format!("S{n}"), "");
        bench.request(&format!("S{n}"), "x");
    }
    for n in 0..12 {
        let subject = format!("$JS.API.STREAM.MSG.DELETE.S{n}");
        bench.publish_in("$G", &subject, "erased", "", r#"{"seq":1}"#);
    }
    let jobs: Vec<_> = std::iter::from_fn(|| bench.engine.next_job()).collect();
    assert_eq!(jobs.len(), 2);
    for job in jobs {
        job.run();
        bench.engine.finish(&job, bench.now, &mut bench.world);
    }
    bench.settle();
    assert_eq!(bench.got("erased").len(), 12);
}

#[test]
fn an_erasure_in_an_encrypted_stream_is_no_long_job() {
    let mut settings = settings();
    let cipher = jetstream_store::file::encryption::Cipher::ChaCha;
    settings.keys = Some(Keys { current: "key".into(), previous: String::new(), cipher });
    let accounts = [("$G", tiers(AccountLimits::UNLIMITED))];
    let mut bench = Bench::with(journaled(&SimDisk::new(1)), settings, &accounts);
    bench.create("S", "");
    (0..2).for_each(|_| _ = bench.request("S", "x"));

    let before = bench.engine.jobs.long_finished;
    assert_eq!(bench.api("STREAM.MSG.DELETE.S", r#"{"seq":1}"#)["success"], true);
    assert_eq!(bench.engine.jobs.long_finished, before);
    assert_eq!(bench.api("STREAM.INFO.S", "")["state"]["messages"], 1);
}

#[test]
fn the_journal_of_an_encrypted_store_is_encrypted() {
    let (disk, mut settings) = (SimDisk::new(1), settings());
    let cipher = jetstream_store::file::encryption::Cipher::ChaCha;
    settings.keys = Some(Keys { current: "key".into(), previous: String::new(), cipher });
    let accounts = [("$G", tiers(AccountLimits::UNLIMITED))];
    let mut bench = Bench::with(journaled(&disk), settings, &accounts);
    bench.create("S", r#","description":"a secret""#);
    assert!(bench.request("S", "a secret").contains("\"seq\""));
    assert!(journal_has(&disk, "S/msgs/1.blk") && !journal_has(&disk, "a secret"));
}

/// Regression test: after each rollup, a consumer searched all its pending messages, and recounted
/// the subjects of a memory stream.
#[test]
#[ignore = "long"]
fn the_work_of_a_rollup_does_not_grow_with_subjects_or_pending_messages() {
    for (storage, history) in [("file", 1), ("file", 3), ("memory", 1), ("memory", 3)] {
        let [few, many] = [1_200, 6_000].map(|subjects| {
            let (mut bench, _) = with_queue();
            let config = r#","subjects":["s.*"],"allow_rollup_hdrs":true"#;
            bench.create("S", &format!(r#"{config},"storage":"{storage}""#));
            bench.consumer("S", "c", r#","filter_subject":"s.*","max_ack_pending":-1"#);
            (0..subjects).for_each(|n| bench.publish_in("$G", &format!("s.{n}"), "", "", "x"));
            bench.request_in("$G", "$JS.API.CONSUMER.MSG.NEXT.S.c", "", &subjects.to_string());
            for n in 0..20 * history {
                bench.publish_in("$G", &format!("s.key{}", n % 20), "", "", "x");
            }
            bench.settle();

            let (steps, ()) = jetstream_util::work_counter::of(|| {
                (0..20).for_each(|n| _ = bench.request_in("$G", &format!("s.key{n}"), ROLLUP, "x"));
            });
            let info = bench.api("CONSUMER.INFO.S.c", "");
            assert_eq!(info["num_pending"], 20);
            assert_eq!(info["num_ack_pending"], subjects);

            // A rollup of a pending message still ends that delivery.
            bench.publish_in("$G", "s.7", "", "", "x");
            bench.request_in("$G", "s.7", ROLLUP, "x");
            let info = bench.api("CONSUMER.INFO.S.c", "");
            assert_eq!(info["num_pending"], 21);
            assert_eq!(info["num_ack_pending"], subjects - 1);
            steps
        });
        assert!(many <= few + few / 4, "{storage}, {history}: {few} and {many} steps");
    }
}
