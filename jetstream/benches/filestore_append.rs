//! Compares an append with writing the same bytes to a plain file, with the same writes and syncs.
//!
//! The two alternate, so that a busy machine affects both equally, and the shortest time of all
//! rounds is reported. Two figures go to standard output: the processor time of this thread,
//! including its time in the kernel, and the wall-clock time, which matters when the thread waits
//! for the disk.

use jetstream_api::config::{StorageType, StreamConfig};
use jetstream_disk::{DiskJob, RealDisk};
use jetstream_store::file::{FileStore, FileStoreOptions};
use jetstream_store::{NewMessage, RandomSource, Store};
use jetstream_util::time::{DateTime, Now};
use std::error::Error;
use std::fs::{self, File};
use std::hint::black_box;
use std::io::Write;
use std::path::Path;
use std::sync::Arc;
use std::sync::mpsc::{Receiver, SyncSender, sync_channel};
use std::time::Instant;

type Outcome<T> = Result<T, Box<dyn Error>>;

const NOW: Now = Now::from_seconds(1_700_000_000);
const PAYLOAD: [u8; 128] = [b'x'; 128];

#[derive(Debug)]
struct Zeros;

impl RandomSource for Zeros {
    fn fill(&mut self, buffer: &mut [u8]) {
        buffer.fill(0);
    }
}

fn open(dir: &Path) -> Outcome<FileStore> {
    let config = StreamConfig {
        name: "S".to_owned(),
        subjects: vec![">".to_owned()].into(),
        storage: StorageType::File,
        num_replicas: 1,
        ..StreamConfig::default()
    };
    let created = DateTime::parse("2024-01-01T00:00:00Z")?;
    let options =
        FileStoreOptions::new(Arc::new(RealDisk), dir.join("S"), created, Box::new(Zeros));
    Ok(FileStore::open(options, config, NOW)?)
}

/// The duration of a run, in nanoseconds.
#[derive(Clone, Copy)]
struct Taken {
    processor: u64,
    clock: u64,
}

impl Taken {
    const MAX: Taken = Taken { processor: u64::MAX, clock: u64::MAX };

    fn least(self, other: Taken) -> Taken {
        Taken { processor: self.processor.min(other.processor), clock: self.clock.min(other.clock) }
    }
}

/// Returns the processor time of this thread, in nanoseconds.
fn processor_nanoseconds() -> Outcome<u64> {
    let times = fs::read_to_string("/proc/thread-self/schedstat")?;
    Ok(times.split_whitespace().next().ok_or("no time")?.parse()?)
}

fn timed(work: impl FnOnce() -> Outcome<()>) -> Outcome<Taken> {
    let (start, before) = (Instant::now(), processor_nanoseconds()?);
    work()?;
    let clock = u64::try_from(start.elapsed().as_nanos())?;
    Ok(Taken { processor: processor_nanoseconds()? - before, clock })
}

/// When appended messages are made durable.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
enum Syncs {
    Never,
    AtTheEnd,
    /// After each thousand messages, before anything else is done.
    EachThousand,
    /// After each thousand messages, while the next thousand are appended, as in the server.
    EachThousandBeside,
}

const GROUP: usize = 1_000;

/// Starts a commit on the other thread after the previous commit has finished.
fn spawn_commit(
    store: &mut FileStore,
    jobs: &SyncSender<Arc<DiskJob>>,
    done: &Receiver<()>,
    under_way: &mut bool,
) -> Outcome<()> {
    if std::mem::take(under_way) {
        done.recv()?;
        store.end_sync()?;
    }
    if let Some(job) = store.start_sync()? {
        jobs.send(job)?;
        *under_way = true;
    }
    Ok(())
}

/// Runs the store once, and removes its files afterwards.
fn store(dir: &Path, messages: usize, subjects: &[String], syncs: Syncs) -> Outcome<Taken> {
    let mut store = open(dir)?;
    let (jobs, waiting) = sync_channel::<Arc<DiskJob>>(1);
    let (tell, done) = sync_channel(1);
    let disk = std::thread::spawn(move || {
        for job in waiting {
            // The caller that ends the sync gets the result.
            let _ = job.run();
            if tell.send(()).is_err() {
                return;
            }
        }
    });
    let mut under_way = false;
    let taken = timed(|| {
        for n in 0..messages {
            let subject = subjects.get(n % subjects.len()).ok_or("no subject")?;
            let subject = subject.as_bytes();
            let message = NewMessage { subject, payload: &PAYLOAD, ..NewMessage::default() };
            store.store_message(message, NOW)?;
            while let Some(effect) = store.poll_effect() {
                black_box(effect);
            }
            if (n + 1) % GROUP == 0 {
                match syncs {
                    Syncs::Never | Syncs::AtTheEnd => {}
                    Syncs::EachThousand => {
                        store.sync()?;
                    }
                    Syncs::EachThousandBeside => {
                        spawn_commit(&mut store, &jobs, &done, &mut under_way)?;
                    }
                }
            }
        }
        if syncs == Syncs::Never {
            store.flush()?;
        } else {
            store.sync()?;
        }
        Ok(())
    })?;
    drop((jobs, done));
    disk.join().map_err(|_| "the other thread panicked")?;
    drop(store);
    fs::remove_dir_all(dir.join("S"))?;
    Ok(taken)
}

/// The size of the store's writes while no sync is needed.
const PIECE: usize = 256 << 10;

/// Appends records of the same length as the store's to a plain file, and writes `gathered` bytes
/// at a time.
fn plain(
    dir: &Path,
    messages: usize,
    subject: &str,
    syncs: Syncs,
    gathered: usize,
) -> Outcome<Taken> {
    let record = vec![b'x'; 30 + subject.len() + PAYLOAD.len()];
    let path = dir.join("plain");
    let mut file = File::create(&path)?;
    let taken = timed(|| {
        let mut piece = Vec::with_capacity(300 << 10);
        for n in 0..messages {
            piece.extend_from_slice(black_box(&record));
            let commits = matches!(syncs, Syncs::EachThousand | Syncs::EachThousandBeside)
                && (n + 1) % GROUP == 0;
            if piece.len() >= gathered || commits {
                file.write_all(&piece)?;
                piece.clear();
            }
            if commits {
                file.sync_data()?;
            }
        }
        file.write_all(&piece)?;
        if syncs != Syncs::Never {
            file.sync_data()?;
        }
        Ok(())
    })?;
    drop(file);
    fs::remove_file(&path)?;
    Ok(taken)
}

fn main() -> Outcome<()> {
    // With this argument the benchmark is only smoke-tested, as in criterion, so a small store
    // suffices.
    let tried_out = std::env::args().any(|argument| argument == "--test");
    let (messages, rounds) = if tried_out { (2_000, 1) } else { (1_000_000, 5) };
    let scratch = tempfile::tempdir()?;
    for (count, syncs) in [
        (1, Syncs::Never),
        (1_000, Syncs::Never),
        (messages, Syncs::Never),
        (1, Syncs::AtTheEnd),
        (1, Syncs::EachThousand),
        (1, Syncs::EachThousandBeside),
    ] {
        let subjects: Vec<String> = (0..count).map(|n| format!("orders.region.{n}")).collect();
        let longest = subjects.last().ok_or("no subject")?;
        let (mut ours, mut bare, mut one_by_one) = (Taken::MAX, Taken::MAX, Taken::MAX);
        for _ in 0..rounds {
            bare = bare.least(plain(scratch.path(), messages, longest, syncs, PIECE)?);
            one_by_one = one_by_one.least(plain(scratch.path(), messages, longest, syncs, 1)?);
            ours = ours.least(store(scratch.path(), messages, &subjects, syncs)?);
        }
        let each = |taken: u64| taken as f64 / messages as f64;
        println!("append, {count} subjects, synced: {syncs:?}");
        for (name, taken) in [
            ("processor", [ours.processor, bare.processor, one_by_one.processor]),
            ("clock", [ours.clock, bare.clock, one_by_one.clock]),
        ] {
            let [ours, bare, one_by_one] = taken.map(each);
            let share = |plain: f64| 100.0 * plain / ours;
            println!(
                "  {name}: {ours:.0} ns, plain file {bare:.0} ns ({:.0} % of its rate), written \
                 message by message {one_by_one:.0} ns ({:.0} %)",
                share(bare),
                share(one_by_one)
            );
        }
    }
    Ok(())
}
