//! A small atomic batch has no staging files, and is still whole or absent after any fault.

use super::*;
use jetstream_disk::{Disk, Fault, OpenMode};
use jetstream_store::file::encryption::Cipher;
use std::path::Path;

const KEYS: [&str; 4] = ["k.a", "k.b", "k.c", "k.d"];
const BLOCK: &str = "/js/$G/streams/S/msgs/1.blk";

/// How the server keeps its files.
#[derive(Clone, Copy, Debug)]
enum Storage {
    Plain,
    Journaled,
    Encrypted,
}

fn start(disk: &SimDisk, storage: Storage) -> Bench {
    let mut settings = settings();
    let disk: SharedDisk = match storage {
        Storage::Journaled => journaled(disk),
        Storage::Plain | Storage::Encrypted => Arc::new(disk.clone()),
    };
    if let Storage::Encrypted = storage {
        let (current, previous) = ("key".into(), String::new());
        settings.keys = Some(Keys { current, previous, cipher: Cipher::ChaCha });
    }
    Bench::with(disk, settings, &[("$G", tiers(AccountLimits::UNLIMITED))])
}

/// Sets all keys to a value of `bytes` bytes, in one batch.
fn set_all(bench: &mut Bench, bytes: usize) {
    for (number, key) in (1..).zip(KEYS) {
        let (commit, reply) =
            if number == KEYS.len() { ("Nats-Batch-Commit: 1\r\n", "acks") } else { ("", "") };
        let header = format!(
            "NATS/1.0\r\nNats-Batch-Id: b\r\nNats-Batch-Sequence: {number}\r\n{commit}\r\n"
        );
        bench.publish_in("$G", key, reply, &header, "x".repeat(bytes));
    }
    bench.settle();
}

/// Returns the size of the value that all keys have.
fn common_size(bench: &mut Bench, case: &str) -> usize {
    let sizes = KEYS.map(|key| {
        let found = bench.api("STREAM.MSG.GET.S", &format!(r#"{{"last_by_subj":"{key}"}}"#));
        // Base64 has four characters for three bytes.
        found["message"]["data"].as_str().map_or(0, |data| data.len() / 4 * 3)
    });
    assert!(sizes.iter().all(|size| *size == sizes[0]), "{case}: {sizes:?}");
    sizes[0]
}

fn with_stream(disk: &SimDisk, storage: Storage, config: &str) -> Bench {
    let mut bench = start(disk, storage);
    bench.create("S", &format!(r#","subjects":["k.*"],"allow_atomic":true{config}"#));
    bench
}

fn has_cut(bench: &Bench) -> bool {
    bench.world.log.iter().any(|line| line.contains("discarding the batch"))
}

#[test]
#[ignore = "long"]
fn a_batch_and_what_it_displaces_are_whole_after_a_fault_at_any_call() {
    // With these limits, a block takes two batches.
    let configs = [
        "",
        r#","max_msgs_per_subject":1"#,
        r#","max_msgs":4,"max_bytes":100000"#,
        r#","max_msgs_per_subject":1,"max_bytes":100000"#,
    ];
    let mut cuts = 0;
    for config in configs {
        for storage in [Storage::Plain, Storage::Journaled, Storage::Encrypted] {
            for (seed, fault) in
                (0..).zip([Fault::Crash, Fault::Crash, Fault::NoSpace, Fault::Fail])
            {
                for step in 0.. {
                    let case = format!("{config} {storage:?} {fault:?} {seed} at {step}");
                    let disk = SimDisk::new(1_000 * seed + step);
                    let mut bench = with_stream(&disk, storage, config);
                    set_all(&mut bench, 3_000);

                    let fails_at = disk.calls() + step;
                    disk.set_fault(fails_at, fault);
                    let mut confirmed = 3_000;
                    for bytes in [3_003, 3_006, 3_009] {
                        let before = bench.sent_to("acks").len();
                        set_all(&mut bench, bytes);
                        let ack = bench.sent_to("acks").split_off(before).pop();
                        if ack.is_some_and(|ack| !ack.contains("error")) && !disk.is_crashed() {
                            confirmed = bytes;
                        }
                    }
                    if disk.calls() <= fails_at {
                        break;
                    }

                    drop(bench);
                    if seed == 0 {
                        disk.kill_process()
                    } else {
                        disk.power_loss()
                    }
                    disk.clear_faults();
                    let mut bench = start(&disk, storage);
                    cuts += usize::from(has_cut(&bench));
                    assert!(common_size(&mut bench, &case) >= confirmed, "{case}");

                    set_all(&mut bench, 30);
                    drop(bench);
                    disk.power_loss();
                    assert_eq!(common_size(&mut start(&disk, storage), &case), 30, "{case}");
                }
            }
        }
    }
    assert!(cuts >= 10, "{cuts} batches were cut");
}

/// The third message of the batch displaces one in a block that is not loaded.
#[test]
fn a_batch_that_a_read_error_interrupts_is_completed_after_a_restart() {
    let mut interruptions = 0;
    for step in 0.. {
        let disk = SimDisk::new(step);
        let mut bench = with_stream(&disk, Storage::Plain, r#","max_msgs":10,"max_bytes":120000"#);
        (0..4).for_each(|_| _ = bench.request("k.old", &"x".repeat(15_000)));
        set_all(&mut bench, 3_000);
        (0..2).for_each(|_| _ = bench.request("k.old", "x"));
        bench.after(600);

        disk.plan_outage(step, true);
        set_all(&mut bench, 30);
        let staged = disk.list(Path::new("/js/$G/streams/S/batches"));
        interruptions += usize::from(staged.is_ok_and(|found| !found.is_empty()));
        // Stopping writes the first messages of the batch to the block.
        bench.engine.stop(bench.now, &mut bench.world);
        if disk.end_outage().is_none() {
            break;
        }
        drop(bench);
        disk.kill_process();
        common_size(&mut start(&disk, Storage::Plain), &format!("at {step}"));
    }
    assert!(interruptions > 0, "the case came up");
}

/// Returns a killed server's disk with two batches, and where the second is in the block.
fn with_two_batches() -> (SimDisk, std::ops::Range<u64>) {
    let disk = SimDisk::new(1);
    let mut bench = with_stream(&disk, Storage::Plain, r#","max_msgs_per_subject":1"#);
    let [start, end] = [30, 33].map(|bytes| {
        set_all(&mut bench, bytes);
        disk.read(Path::new(BLOCK)).expect("a block").len() as u64
    });
    (disk, start..end)
}

#[test]
fn a_batch_that_ends_early_is_cut_and_the_values_that_it_replaces_return() {
    let (disk, second) = with_two_batches();
    let mut sizes = Vec::new();
    for len in second.clone().step_by(13).chain([second.end]) {
        let copy = disk.fork(len);
        let block = copy.open(Path::new(BLOCK), OpenMode::ReadWrite).expect("a block");
        block.set_len(len).expect("it works");
        sizes.push(common_size(&mut start(&copy, Storage::Plain), &format!("{len} bytes")));
    }
    sizes.dedup();
    assert_eq!(sizes, [30, 33]);
}

#[test]
fn a_batch_that_lacks_any_one_sector_is_cut() {
    const SECTOR: u64 = 512;
    for storage in [Storage::Plain, Storage::Encrypted] {
        let disk = SimDisk::new(1);
        let mut bench = with_stream(&disk, storage, r#","max_msgs_per_subject":1"#);
        let [first_end, end] = [30, 1_500].map(|bytes| {
            set_all(&mut bench, bytes);
            disk.read(Path::new(BLOCK)).expect("a block").len() as u64
        });
        for sector in first_end / SECTOR..end.div_ceil(SECTOR) {
            let lost = first_end.max(sector * SECTOR)..end.min((sector + 1) * SECTOR);
            let copy = disk.fork(sector);
            let block = copy.open(Path::new(BLOCK), OpenMode::ReadWrite).expect("a block");
            let zeros = vec![0; (lost.end - lost.start) as usize];
            block.write_at(&zeros, lost.start).expect("it works");
            let case = format!("{storage:?} without {lost:?}");
            assert_eq!(common_size(&mut start(&copy, storage), &case), 30, "{case}");
        }
    }
}

#[test]
fn a_flipped_bit_in_a_confirmed_batch_costs_one_message_and_is_reported() {
    let (disk, second) = with_two_batches();
    let block = disk.read(Path::new(BLOCK)).expect("a block");
    let last_value = block.iter().rposition(|byte| *byte == b'x').expect("a value");
    assert!(
        second.contains(&(last_value as u64)) && disk.flip_bit(Path::new(BLOCK), last_value, 0)
    );

    for _ in 0..2 {
        disk.kill_process();
        let mut bench = start(&disk, Storage::Plain);
        let info = bench.api("STREAM.INFO.S", "");
        assert!(!has_cut(&bench) && info["state"]["last_seq"] == 8, "{info}");
        assert_eq!(bench.api("STREAM.MSG.GET.S", r#"{"seq":7}"#)["message"]["subject"], "k.c");
    }
}

#[test]
fn with_a_sync_interval_a_small_batch_needs_no_sync() {
    let disk = SimDisk::new(1);
    let mut bench = with_stream(&disk, Storage::Journaled, r#","metadata":{"sync_interval":"2m"}"#);
    set_all(&mut bench, 30);
    let before = durable_changes::syncs(&disk);
    set_all(&mut bench, 33);
    assert_eq!((durable_changes::syncs(&disk), common_size(&mut bench, "")), (before, 33));
}
