//! For every kind of stream, startup after a kill reads the summaries and not the blocks.

use super::*;
use crate::Access;
use crate::message::MessageMetadata;
use jetstream_api::config::StreamSource;
use jetstream_disk::Fault;

const MESSAGES: u64 = 300;
const PAYLOAD_BYTES: u64 = 4_000;
const TWENTIETH: u64 = MESSAGES * PAYLOAD_BYTES / 20;
const BLOCK_BYTES: u64 = 64_000;
const SECOND: i64 = 1_000_000_000;

fn header(fields: &str) -> String {
    format!("NATS/1.0\r\n{fields}\r\n\r\n")
}

fn add_sources(config: &mut StreamConfig) {
    let source = |name: &str| StreamSource { name: name.to_owned(), ..StreamSource::default() };
    config.sources = ["A", "B"].into_iter().map(source).collect();
}

/// Stores about 20 blocks, which compress to half. Message N is on `key.N`, modulo `keys`.
fn fill(rig: &mut Rig, keys: u64, fields: impl Fn(u64) -> String) {
    let mut random = TestRandom(1);
    for number in 1..=MESSAGES {
        let half =
            Vec::from_iter((0..PAYLOAD_BYTES / 32).map(|_| format!("{:016x}", random.next())));
        let subject = format!("key.{}", number % keys);
        rig.put_with(&subject, &header(&fields(number)), &half.concat().repeat(2));
    }
}

fn plain(_: u64) -> String {
    "A: b".to_owned()
}

/// Kills the store, reopens it after `seconds`, and checks how much the startup reads.
fn restart_after(rig: &mut Rig, seconds: f64) {
    // The last block is always read, and would be too large a share of such a small stream.
    rig.roll();
    rig.sum_up();
    rig.store().sync().unwrap();
    rig.close_roughly();
    rig.wait(seconds);
    assert!(rig.assert_same_without_summaries("killed") > 0);

    let read = rig.bytes_read_by(Rig::open);
    assert!(read < TWENTIETH, "{read} bytes");
}

/// Like [`restart_after`], for a stream that must come back as it was.
fn restart(rig: &mut Rig) {
    let before = (rig.state(), rig.store().subjects_totals(b">"), rig.timers_and_sources());
    restart_after(rig, 0.0);
    assert_eq!((rig.state(), rig.store().subjects_totals(b">"), rig.timers_and_sources()), before);
}

#[test]
#[ignore = "long"]
fn startup_of_a_bucket_with_scattered_overwrites_reads_summaries_instead_of_blocks() {
    // With a byte limit, the replaced values have tombstones.
    for (history, max_bytes) in [(1_u64, -1), (3, -1), (1, 1 << 30)] {
        let check = |rig: &mut Rig| {
            fill(rig, MESSAGES / history, plain);
            for key in (1..MESSAGES / history).step_by(5) {
                rig.put_many(&format!("key.{key}"), 2);
            }
            restart(rig);
        };
        let limits = (history as i64, max_bytes);
        Rig::each(BLOCK_BYTES, |it| (it.max_msgs_per_subject, it.max_bytes) = limits, check);
    }
}

#[test]
#[ignore = "long"]
fn startup_of_a_stream_with_ttls_reads_summaries_instead_of_blocks() {
    let check = |rig: &mut Rig| {
        fill(rig, 2, |number| format!("Nats-TTL: {}h", 1 + number / 4 % 2));
        restart(rig);
        rig.tick_after(3_600.0);
        assert_eq!(rig.shape().0, (1..=MESSAGES).map(|number| number / 4 % 2).sum::<u64>());
    };
    Rig::each(BLOCK_BYTES, |config| config.allow_msg_ttl = true, check);
}

#[test]
#[ignore = "long"]
fn startup_of_a_stream_with_schedules_reads_summaries_instead_of_blocks() {
    let mut rig = Rig::small(BLOCK_BYTES, |config| config.allow_msg_schedules = true);
    fill(&mut rig, MESSAGES, |number| match number % 8 {
        0 => "Nats-Schedule: @yearly\r\nNats-Schedule-Time-Zone: Asia/Tokyo".to_owned(),
        _ => "Nats-Schedule: @every 1h".to_owned(),
    });
    restart(&mut rig);
    assert_eq!(rig.store().expiry.schedules().unwrap().len() as u64, MESSAGES);
}

/// A stream in which message 100 is the only one from source B.
fn sourced() -> Rig {
    let mut rig = Rig::small(BLOCK_BYTES, add_sources);
    fill(&mut rig, 2, |number| {
        format!("Nats-Stream-Source: {} {number} > > key", if number == 100 { "B" } else { "A" })
    });
    rig
}

#[test]
#[ignore = "long"]
fn startup_of_a_stream_with_sources_reads_summaries_instead_of_blocks() {
    let mut rig = sourced();
    assert!(rig.remove(100));
    restart(&mut rig);
    assert_eq!(rig.store().source_positions().get("B > >").unwrap().sequence, 100);
}

#[test]
fn recovering_a_source_position_skips_blocks_without_messages_from_that_source() {
    let mut rig = sourced();
    restart(&mut rig);
    let is_wanted = |header: &[u8]| memchr::memmem::find(header, b": B ").is_some();
    let read = rig.bytes_read_by(|rig| {
        let span = rig.store().previous_span_from_source(seq(MESSAGES), &is_wanted);
        assert_eq!(span, Some((seq(86), seq(102))));
        assert_eq!(rig.store().previous_span_from_source(seq(85), &is_wanted), None);
    });
    assert!(read < TWENTIETH, "{read} bytes");
}

#[test]
fn startup_with_expired_messages_reads_summaries_instead_of_blocks() {
    let mut rig = Rig::small(BLOCK_BYTES, |config| config.max_age = 60 * SECOND);
    fill(&mut rig, 2, |number| if number == 99 { "Nats-TTL: never".into() } else { plain(number) });
    restart_after(&mut rig, 60.0);
    assert_eq!(rig.sequences(), [99]);
}

#[test]
#[ignore = "long"]
fn startup_and_first_operations_of_a_queue_with_scattered_acks_read_few_blocks() {
    let check = |rig: &mut Rig| {
        rig.cache_bytes = 100_000;
        fill(rig, 2, plain);
        for number in (1..=MESSAGES).step_by(3) {
            assert!(rig.remove(number));
        }
        restart(rig);

        // A consumer counts its pending messages.
        let read = rig.bytes_read_by(|rig| {
            let pending = rig.store().num_pending(seq(145), &filter("key.0"), false).unwrap();
            assert_eq!(pending.total, 52);
        });
        assert!(read < BLOCK_BYTES + TWENTIETH, "{read} bytes");

        // Retention looks at each delivered message.
        let read = rig.bytes_read_by(|rig| {
            for number in (1..=MESSAGES).filter(|number| number % 3 != 1) {
                rig.store().prefetch(&Access::Remove(seq(number)));
                assert!(rig.store().is_cached(&Access::Remove(seq(number))));
                let subject = rig.store().subject_for_sequence(seq(number)).unwrap().unwrap();
                assert_eq!(&subject[..], format!("key.{}", number % 2).as_bytes());
            }
        });
        assert!(read < TWENTIETH, "{read} bytes");
        rig.tick_after(11.0);
        assert!(rig.store().blocks.iter().all(|block| block.cached().table().is_none()));

        // A replica truncates the messages that its log will replay.
        let now = rig.time();
        let read = rig.bytes_read_by(|rig| rig.store().truncate(seq(299), now).unwrap());
        assert!(read < 4 * BLOCK_BYTES, "{read} bytes");
    };
    Rig::each(BLOCK_BYTES, |_| {}, check);
}

#[test]
#[ignore = "long"]
fn metadata_of_all_messages_is_read_from_summaries() {
    let check = |rig: &mut Rig| {
        fill(rig, 2, plain);
        for number in (1..=MESSAGES).step_by(3) {
            assert!(rig.remove(number));
        }
        let expected = Vec::from_iter((1..=MESSAGES + 1).map(|start| {
            let next = rig.store().load_next(&filter(">"), seq(start)).unwrap();
            (seq(start), next.found().map(MessageMetadata::from))
        }));
        restart(rig);
        rig.tick_after(11.0);

        let read = rig.bytes_read_by(|rig| {
            for (start, metadata) in &expected {
                rig.store().prefetch(&Access::Metadata(*start));
                assert!(rig.store().is_cached(&Access::Metadata(*start)));
                assert_eq!(&rig.store().next_metadata(*start).unwrap(), metadata);
            }
        });
        assert!(read < TWENTIETH, "{read} bytes");
    };
    Rig::each(BLOCK_BYTES, |_| {}, check);
}

/// The bytes of the files in the message directory whose names end like this.
fn size_of_files(rig: &Rig, suffix: &str) -> u64 {
    rig.files(suffix).iter().map(|name| rig.read_file(name).len() as u64).sum()
}

/// Regression test: the keys are a large part of such a bucket, and each recovery pass read them
/// again.
#[test]
#[ignore = "long"]
fn startup_of_a_bucket_of_small_values_reads_each_block_summary_once() {
    let mut rig = Rig::small(BLOCK_BYTES, |config| config.max_msgs_per_subject = 1);
    let mut random = TestRandom(1);
    for _ in 0..4_000 {
        rig.put(&format!("user.{}", random.below(15_000)), &"x".repeat(256));
    }
    rig.put_many("user.0", 2);
    rig.sum_up();
    let state = rig.state();
    // The last block is read for recovery, and again for its index.
    let once =
        size_of_files(&rig, ".fss") + 2 * rig.store().blocks.back().unwrap().file().raw_len();

    rig.cache_bytes = 100_000;
    let read = rig.bytes_read_by(Rig::kill_after_sync);
    assert!(read < once + 5_000, "{read} bytes instead of {once}");
    assert_eq!(rig.state(), state);

    // The stream then looks for the start of its duplicate window.
    let read = rig.bytes_read_by(|rig| {
        assert_eq!(rig.store().sequence_from_time(state.first_time), Ok(state.first_seq));
    });
    assert!(read < BLOCK_BYTES / 4, "{read} bytes");
}

/// Regression test: tombstones, TTLs, sources and the per-subject limit each caused all blocks to
/// be read again.
#[test]
#[ignore = "long"]
fn startup_without_block_summaries_reads_each_block_only_once() {
    let edit = |config: &mut StreamConfig| {
        add_sources(config);
        config.allow_msg_ttl = true;
        config.max_msgs_per_subject = 1;
    };
    Rig::each(BLOCK_BYTES, edit, |rig| {
        fill(rig, MESSAGES, |it| format!("Nats-TTL: 1h\r\nNats-Stream-Source: A {it} > > key"));
        for number in (1..MESSAGES).step_by(15) {
            assert!(rig.remove(number));
        }
        for key in (5..MESSAGES).step_by(15) {
            rig.put_many(&format!("key.{key}"), 2);
        }
        rig.sum_up();
        rig.store().sync().unwrap();
        for name in rig.files(".fss") {
            rig.disk.remove_file(&rig.file(&name)).unwrap();
        }
        let (state, stored) = (rig.state(), size_of_files(rig, ".blk"));

        // The summary cache gets no memory, too little memory, and enough memory.
        let [none, some, all] = [0, 500, 100_000].map(|cache_bytes| {
            rig.close_roughly();
            rig.cache_bytes = cache_bytes;
            let read = rig.bytes_read_by(Rig::open);
            assert_eq!(rig.state(), state);
            (read, rig.timers_and_sources())
        });
        // The last block is read again for its index.
        let last = rig.store().blocks.back().unwrap().file().raw_len();
        assert!(all.0 < stored + last + BLOCK_BYTES / 4, "{} of {stored} bytes", all.0);
        assert!(some.0 > all.0);
        assert_eq!([&some.1, &all.1], [&none.1; 2]);
    });
}

/// Without summaries, the search for a source walks backwards. Regression test: each message cost a
/// read of 16 KiB.
#[test]
fn iterating_backwards_reads_each_block_about_once() {
    let mut rig = Rig::small(BLOCK_BYTES, |_| {});
    rig.cache_bytes = 100_000;
    rig.reopen();
    fill(&mut rig, 2, plain);
    rig.unload();

    let read = rig.bytes_read_by(|rig| {
        for number in (1..=MESSAGES).rev() {
            let found = rig.store().load_previous(&SubjectFilter::All, seq(number)).unwrap();
            assert_eq!(found.found().unwrap().sequence(), seq(number));
        }
    });
    assert!(read < size_of_files(&rig, ".blk") * 3 / 2, "{read} bytes");
}

/// Makes one random call. The call may fail because of a crash or a missing message.
fn step(rig: &mut Rig, random: &mut TestRandom) {
    let pick = 1 + random.below(rig.shape().2);
    let fields = match random.below(8) {
        0 | 1 => header(&format!("Nats-TTL: {}s", 1 + random.below(400))),
        2 => header("Nats-TTL: never"),
        3 => header("Nats-Schedule: @every 1000h\r\nNats-TTL: 1h"),
        4 => header(&format!("Nats-Stream-Source: A {pick} > > key")),
        5 => header(&format!("Nats-TTL: 90s\r\nNats-Stream-Source: B {pick} > > key")),
        6 => super::schedules::firing(&format!("key.{}", pick % 30), "2100-01-01T00:00:00Z"),
        _ => String::new(),
    };
    let _ = match random.below(20) {
        0..=11 => {
            let subject = format!("key.{}", random.below(30));
            rig.try_put(&subject, &fields, &"x".repeat(random.below(90) as usize)).map(drop)
        }
        12..=14 => {
            rig.store().prefetch(&Access::Remove(seq(pick)));
            rig.store().remove(seq(pick)).map(drop)
        }
        15 => rig.store().erase(seq(pick), &mut TestRandom(pick)).map(drop),
        _ => {
            rig.wait(random.below(20) as f64);
            let now = rig.time();
            rig.store().sync().and_then(|_| rig.store().tick(now))
        }
    };
}

#[test]
fn recovery_after_any_crash_gives_the_same_state_with_and_without_summaries() {
    for seed in jetstream_util::seeds::chosen(0..6_u64) {
        let edit = |config: &mut StreamConfig| {
            add_sources(config);
            config.allow_msg_ttl = true;
            config.allow_msg_schedules = true;
            config.max_msgs_per_subject = (seed % 3) as i64;
            config.max_age = (seed % 2) as i64 * 300 * SECOND;
            config.max_bytes = if seed % 6 < 4 { -1 } else { 3_000 };
        };
        let mut random = TestRandom(seed);
        let mut summaries = 0;
        Rig::each(700, edit, |rig| {
            rig.summaries_from = 0;
            rig.cache_bytes = 1 << random.below(20);
            rig.reopen();
            for crash in 0..8 {
                rig.disk.set_fault(rig.disk.calls() + random.below(300), Fault::Crash);
                for _ in 0..150 {
                    if !rig.disk.is_crashed() {
                        step(rig, &mut random);
                    }
                }
                rig.close_roughly();
                rig.disk.power_loss();
                rig.wait(random.below(100) as f64);
                summaries +=
                    rig.assert_same_without_summaries(&format!("seed {seed} crash {crash}"));
                rig.open();
            }
        });
        assert!(summaries > 0, "seed {seed}");
    }
}
