//! Measures the files of streams. A job lists the directories, without the stream's store, so neither
//! a publish nor an info waits for a measurement.

use super::scheduler::job::JobClass;
use super::{Shard, StreamId};
use jetstream_disk::{Disk, if_exists};
use jetstream_stream::Stream;
use jetstream_util::time::Now;
use std::io;
use std::path::PathBuf;
use std::time::Duration;

/// The shortest pause between two measurements of a stream.
const MIN_PAUSE: Duration = Duration::from_secs(3);
/// The pause grows by this much for each file of the stream and for each stream of the shard, so that
/// the measurements take a small share of the time on a server of any size.
const PAUSE_PER_ITEM: Duration = Duration::from_millis(10);

/// The files below some directories.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub struct FileTotals {
    /// The number of files.
    pub files: usize,
    /// The sum of their lengths.
    pub bytes: u64,
}

impl FileTotals {
    /// Adds up all files below `dirs`. Files and directories may vanish meanwhile.
    ///
    /// # Errors
    /// A directory or a file cannot be examined.
    pub fn below(disk: &dyn Disk, mut dirs: Vec<PathBuf>) -> io::Result<FileTotals> {
        let mut totals = FileTotals::default();
        while let Some(dir) = dirs.pop() {
            for entry in disk.list_if_exists(&dir)? {
                let path = dir.join(entry.name);
                if entry.is_dir {
                    dirs.push(path);
                } else if let Some(file) = if_exists(disk.metadata(&path))? {
                    totals.files += 1;
                    totals.bytes = totals.bytes.saturating_add(file.len);
                }
            }
        }
        Ok(totals)
    }
}

/// Starts a job that measures those of `streams` whose measurement is due. `logs` returns the
/// directories of the RAFT logs of a stream and its consumers, as an iterator that the job runs.
pub fn measure_disk_use<Logs: Iterator<Item = PathBuf> + Send + 'static>(
    shard: &mut Shard,
    streams: &[StreamId],
    logs: impl Fn(&Stream) -> Logs,
    now: Now,
) {
    let mut due = Vec::new();
    for &id in streams {
        if let Some(entry) = shard.streams.get_mut(id)
            && entry.stream.begin_measurement(now.steady)
        {
            let own = shard.files.stream_dir(&entry.account, &entry.name);
            due.push((id, logs(&entry.stream).chain([own])));
        }
    }
    if due.is_empty() {
        return;
    }

    let disk = shard.files.disk().clone();
    let measure = move || -> Vec<(StreamId, Option<FileTotals>)> {
        // After an error the size is unknown. The stream reports a failing disk itself.
        let totals = |dirs| FileTotals::below(&*disk, dirs).ok();
        due.into_iter().map(|(id, dirs)| (id, totals(dirs.collect()))).collect()
    };
    shard.jobs.spawn(JobClass::Long, "", measure, |shard, measured, now, _| {
        let streams = shard.streams.len();
        for (id, totals) in measured {
            let items = streams + totals.unwrap_or_default().files;
            let items = u32::try_from(items).unwrap_or(u32::MAX);
            let pause = MIN_PAUSE + PAUSE_PER_ITEM.saturating_mul(items);
            if let Some(entry) = shard.entry_mut(id) {
                entry.stream.end_measurement(totals.map(|it| it.bytes), pause, now.steady);
            }
        }
    });
}

#[cfg(test)]
mod tests {
    use crate::shard::tests::test_server::TestServer;
    use serde_json::json;

    fn measured(server: &mut TestServer, stream: &str) -> Option<u64> {
        let id = server.engine.hosted("$G", stream).expect("a stream");
        super::measure_disk_use(&mut server.engine, &[id], |_| std::iter::empty(), server.now);
        server.seconds(10);
        server.measured(&format!("STREAM.INFO.{stream}"))["disk_bytes"].as_u64()
    }

    #[test]
    fn the_disk_use_follows_the_files_and_not_the_accounted_bytes() {
        let mut server = TestServer::new();
        server.stream(json!({"name": "M", "storage": "memory"}));
        assert_eq!(measured(&mut server, "M"), None);

        for (name, compression, range) in
            [("P", "none", 100_000..110_000), ("C", "s2", 1_000..50_000)]
        {
            server.stream(json!({"name": name, "compression": compression, "max_bytes": 120_000}));
            (0..100).for_each(|_| _ = server.publish(name, &"x".repeat(1_000)));
            server.seconds(10);
            let bytes = measured(&mut server, name).expect("a size");
            assert!(range.contains(&bytes), "{name}: {bytes}");

            server.purge(name, "");
            server.seconds(600);
            let bytes = measured(&mut server, name).expect("a size");
            assert!(bytes < 20_000, "{name}: {bytes}");
        }
    }
}
