//! Measures the latencies and the memory of a file store with many messages on many subjects.
//! `FILESTORE_LARGE_MESSAGES` and `FILESTORE_LARGE_SUBJECTS` change the size, and
//! `FILESTORE_LARGE_CACHE` changes the bytes of loaded blocks that are kept.
//!
//! Every step runs once, since each is long enough by itself; the figures go to standard output.

use jetstream_api::config::{StorageType, StreamConfig};
use jetstream_api::types::StreamSequence;
use jetstream_disk::RealDisk;
use jetstream_store::file::{FileStore, FileStoreOptions};
use jetstream_store::filter::SubjectFilter;
use jetstream_store::memory_budget::MemoryBudget;
use jetstream_store::{NewMessage, RandomSource, Store};
use jetstream_util::time::{DateTime, Now, Timestamp};
use std::error::Error;
use std::fs;
use std::hint::black_box;
use std::path::Path;
use std::sync::Arc;
use std::time::Instant;

type Outcome<T> = Result<T, Box<dyn Error>>;

const START: i64 = 1_700_000_000_000_000_000;

#[derive(Debug)]
struct Zeros;

impl RandomSource for Zeros {
    fn fill(&mut self, buffer: &mut [u8]) {
        buffer.fill(0);
    }
}

/// A pseudo-random generator that yields the same numbers in every run.
struct Numbers(u64);

impl Numbers {
    fn below(&mut self, bound: u64) -> u64 {
        self.0 =
            self.0.wrapping_mul(6_364_136_223_846_793_005).wrapping_add(1_442_695_040_888_963_407);
        (self.0 >> 33) % bound
    }
}

fn setting(name: &str, default: u64) -> u64 {
    std::env::var(name).ok().and_then(|value| value.parse().ok()).unwrap_or(default)
}

fn resident_megabytes() -> Outcome<f64> {
    let status = fs::read_to_string("/proc/self/status")?;
    let line = status.lines().find(|line| line.starts_with("VmRSS:")).ok_or("no VmRSS")?;
    let kilobytes: f64 = line.split_whitespace().nth(1).ok_or("no value")?.parse()?;
    Ok(kilobytes / 1024.0)
}

/// Returns the processor time of this thread in nanoseconds, which a busy machine does not distort.
fn processor_nanoseconds() -> Outcome<f64> {
    let times = fs::read_to_string("/proc/thread-self/schedstat")?;
    Ok(times.split_whitespace().next().ok_or("no time")?.parse()?)
}

fn timed<T>(name: &str, count: u64, work: impl FnOnce() -> Outcome<T>) -> Outcome<T> {
    let (start, used) = (Instant::now(), processor_nanoseconds()?);
    let result = work()?;
    let (taken, used) = (start.elapsed(), processor_nanoseconds()? - used);
    let each = |nanoseconds: f64| nanoseconds / count as f64;
    let (wall, processor) = (each(taken.as_nanos() as f64), each(used));
    println!("{name}: {wall:.0} ns, processor {processor:.0} ns ({count} in {taken:.2?})");
    Ok(result)
}

/// Runs the calls in parallel, like a server that has no other stream to open.
fn with_threads(count: usize, call: &(dyn Fn(usize) + Sync)) {
    std::thread::scope(|scope| {
        for number in 0..count {
            scope.spawn(move || call(number));
        }
    });
}

fn open(dir: &Path, cache_bytes: usize) -> Outcome<FileStore> {
    let config = StreamConfig {
        name: "S".to_owned(),
        subjects: vec![">".to_owned()].into(),
        storage: StorageType::File,
        num_replicas: 1,
        ..StreamConfig::default()
    };
    let created = DateTime::parse("2024-01-01T00:00:00Z")?;
    let mut options =
        FileStoreOptions::new(Arc::new(RealDisk), dir.join("S"), created, Box::new(Zeros));
    // Make the budget four times the wanted cache size, because one stream may keep blocks loaded
    // up to a quarter of the budget.
    options.memory = MemoryBudget::new(4 * cache_bytes as u64);
    options.parallel_for = Arc::new(with_threads);
    Ok(FileStore::open(options, config, Now::from_wall(Timestamp::from_nanos(START)))?)
}

fn is_test() -> bool {
    std::env::args().any(|argument| argument == "--test")
}

/// Returns how often a call is repeated: `count` times, or less if the benchmark is only
/// smoke-tested.
fn times(count: u64) -> u64 {
    if is_test() { count / 100 } else { count }
}

fn subject(number: u64) -> String {
    format!("orders.{}.{}", number / 1000, number % 1000)
}

fn write(dir: &Path, cache: usize, total: u64, subjects: u64) -> Outcome<()> {
    let mut store = open(dir, cache)?;
    let before = resident_megabytes()?;
    timed("write", total, || {
        for number in 0..total {
            let subject = subject(number * 7919 % subjects);
            let message = NewMessage {
                subject: subject.as_bytes(),
                payload: &[b'x'; 128],
                ..NewMessage::default()
            };
            store.store_message(
                message,
                Now::from_wall(Timestamp::from_nanos(START + number as i64)),
            )?;
            while let Some(effect) = store.poll_effect() {
                black_box(effect);
            }
        }
        store.sync()?;
        Ok(())
    })?;
    println!("resident after writing: {:.1} MB", resident_megabytes()? - before);
    store.stop(Now::from_wall(Timestamp::from_nanos(START)))?;
    Ok(())
}

fn read(dir: &Path, cache: usize, total: u64, subjects: u64) -> Outcome<()> {
    let before = resident_megabytes()?;
    let mut store = timed("open with index", 1, || open(dir, cache))?;
    println!("resident after opening: {:.1} MB", resident_megabytes()? - before);
    let mut numbers = Numbers(12_345);
    for (name, count) in
        [("load random, cold", times(20_000)), ("load random, warm", times(1_000_000))]
    {
        timed(name, count, || {
            for _ in 0..count {
                black_box(store.load(StreamSequence::new(numbers.below(total) + 1))?);
            }
            Ok(())
        })?;
    }
    println!("resident: {:.1} MB", resident_megabytes()? - before);
    for (name, count) in [("load last, cold", times(1000)), ("load last, warm", times(1_000_000))] {
        timed(name, count, || {
            for _ in 0..count {
                let filter = SubjectFilter::new(subject(numbers.below(subjects)));
                black_box(store.load_last(&filter)?);
            }
            Ok(())
        })?;
    }
    let groups = (subjects / 1000).max(1);
    type Name = fn(u64) -> String;
    let searches: [(&str, Name, u64); 3] = [
        ("next by orders.N.*", |n| format!("orders.{n}.*"), groups),
        ("next by orders.*.N", |n| format!("orders.*.{n}"), 1000.min(subjects)),
        ("next by literal", subject, subjects),
    ];
    for ((name, make, bound), pass) in
        searches.into_iter().flat_map(|search| [(search, "cold"), (search, "warm")])
    {
        timed(&format!("{name}, {pass}"), times(2000), || {
            for _ in 0..times(2000) {
                let filter = SubjectFilter::new(make(numbers.below(bound)));
                let start = StreamSequence::new(numbers.below(total / 2) + 1);
                let found = store.load_next(&filter, start)?.found().ok_or("nothing found")?;
                black_box(found);
            }
            Ok(())
        })?;
    }
    let filter = SubjectFilter::new("orders.0.*");
    let count = store.num_pending(StreamSequence::new(0), &filter, false)?.total;
    timed("all of orders.0.* in order, warm", count, || {
        let (mut start, mut found) = (StreamSequence::ZERO, 0);
        while let Some(message) = store.load_next(&filter, start)?.found() {
            start = message.sequence().next();
            found += 1;
        }
        if found == count { Ok(()) } else { Err("messages are missing".into()) }
    })?;
    for pass in ["cold", "warm"] {
        timed(&format!("num pending of orders.N.*, {pass}"), 50, || {
            for _ in 0..50 {
                let filter = SubjectFilter::new(format!("orders.{}.*", numbers.below(groups)));
                let start = StreamSequence::new(numbers.below(total) + 1);
                black_box(store.num_pending(start, &filter, false)?);
            }
            Ok(())
        })?;
    }
    timed("everything in order", total, || {
        let (mut start, mut found) = (StreamSequence::ZERO, 0);
        while let Some(message) = store.load_next(&SubjectFilter::All, start)?.found() {
            start = message.sequence().next();
            found += 1;
        }
        if found == total { Ok(()) } else { Err("messages are missing".into()) }
    })?;
    println!("resident: {:.1} MB", resident_megabytes()? - before);
    timed("stop", 1, || Ok(store.stop(Now::from_wall(Timestamp::from_nanos(START)))?))?;
    drop(store);
    fs::remove_file(dir.join("S/msgs/index.db"))?;
    let before = resident_megabytes()?;
    let mut store = timed("open without index", 1, || open(dir, cache))?;
    println!("resident after opening: {:.1} MB", resident_megabytes()? - before);
    timed("stop", 1, || Ok(store.stop(Now::from_wall(Timestamp::from_nanos(START)))?))?;
    Ok(())
}

fn main() -> Outcome<()> {
    // With this argument the benchmark is only smoke-tested, as in criterion, so a small store
    // suffices.
    let (total, subjects) = if is_test() { (4_000, 2_000) } else { (10_000_000, 1_000_000) };
    let total = setting("FILESTORE_LARGE_MESSAGES", total);
    let subjects = setting("FILESTORE_LARGE_SUBJECTS", subjects);
    let cache = usize::try_from(setting("FILESTORE_LARGE_CACHE", 8 << 30))?;
    // If a directory is given, it is kept after the run and is not filled again.
    let kept = std::env::var_os("FILESTORE_LARGE_DIR");
    let scratch = if kept.is_none() { Some(tempfile::tempdir()?) } else { None };
    let dir = match (&kept, &scratch) {
        (Some(dir), _) => Path::new(dir),
        (None, Some(scratch)) => scratch.path(),
        (None, None) => return Err("no directory".into()),
    };
    if !dir.join("S").exists() {
        write(dir, cache, total, subjects)?;
    }
    read(dir, cache, total, subjects)
}
