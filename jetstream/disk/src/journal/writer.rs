//! Group commit: records that arrive during a sync share the next sync.

use parking_lot::{Condvar, Mutex};
use std::io;
use std::path::Path;

use super::format::frame;
use crate::{Disk, DiskFile, OpenMode};

/// Small frames are written over zeros that are durable already, so that their sync changes no
/// metadata. The file grows by this much at a time.
const PREALLOCATED_LEN: u64 = 64 << 10;

/// The file to which frames are written.
#[derive(Debug)]
pub(super) struct Segment {
    number: u64,
    file: Box<dyn DiskFile>,
    /// The offset at which the frames end, and the offset at which the preallocated zeros end.
    len: u64,
    file_len: u64,
}

impl Segment {
    /// Creates a segment. `file` must be empty, and its name must be durable.
    pub(super) fn new(number: u64, file: Box<dyn DiskFile>) -> Segment {
        Segment { number, file, len: 0, file_len: 0 }
    }

    /// Frees the disk space that the segment at `path` has reserved for its replay.
    pub(super) fn release_room(disk: &dyn Disk, path: &Path) -> io::Result<()> {
        let file = disk.open(path, OpenMode::ReadWrite)?;
        file.set_len(file.len()?)?;
        // A file system may not reuse the space until the truncation is durable.
        file.sync_data()
    }

    fn write(&mut self, records: &[u8]) -> io::Result<()> {
        let mut frame = frame(records, self.len, self.number);
        let end = self.len + frame.len() as u64;
        if end > self.file_len && (frame.len() as u64) < PREALLOCATED_LEN / 4 {
            frame.resize((end.next_multiple_of(PREALLOCATED_LEN) - self.len) as usize, 0);
        }
        if end > self.file_len {
            // A power loss frees the space of unsynced writes, and other writers may take that
            // space before the replay. A segment therefore reserves as much space after its end as
            // it occupies, and replay releases that space.
            let with_replay = 2 * (self.len + frame.len() as u64);
            let from = 2 * self.file_len;
            self.file.reserve(from, with_replay - from)?;
        }

        self.file.write_at(&frame, self.len)?;
        self.file.sync_data()?;
        self.file_len = self.file_len.max(self.len + frame.len() as u64);
        self.len = end;
        Ok(())
    }
}

/// Lets one of the waiting threads write and sync the records of all waiting threads.
///
/// Invariant: frames are numbered and synced in order. After a failure, which leaves the end of the
/// file unknown, nothing more is written to that segment.
#[derive(Debug, Default)]
pub(super) struct Writer {
    state: Mutex<State>,
    written: Condvar,
}

#[derive(Debug, Default)]
struct State {
    /// The current segment. `None` while a thread writes to the segment, and if there is no
    /// segment.
    segment: Option<Segment>,
    is_writing: bool,
    /// The number of bytes submitted to the segment.
    len: u64,
    /// The records that wait for the next frame, whose number is `begun + 1`.
    pending: Vec<u8>,
    begun: u64,
    synced: u64,
    waiting: usize,
}

impl Writer {
    /// Switches to another segment, or to no segment. No [`Writer::commit`] may be in progress.
    pub(super) fn switch_to(&self, segment: Option<Segment>) {
        *self.state.lock() = State { segment, ..State::default() };
    }

    /// Returns the number of bytes in the segment, or `None` if there is no writable segment.
    pub(super) fn len(&self) -> Option<u64> {
        let state = self.state.lock();
        (state.is_writing || state.segment.is_some()).then_some(state.len)
    }

    /// Waits until `records` are durable. Returns `false` if they may not be durable.
    pub(super) fn commit(&self, records: &[u8]) -> bool {
        let mut state = self.state.lock();
        state.pending.extend_from_slice(records);
        state.len += records.len() as u64;
        let own = state.begun + 1;

        while state.synced < own {
            if state.is_writing {
                state.waiting += 1;
                self.written.wait(&mut state);
                state.waiting -= 1;
                continue;
            }

            let records = std::mem::take(&mut state.pending);
            let Some(mut segment) = state.segment.take() else { return false };
            debug_assert_eq!(state.synced + 1, own, "a frame follows one that is not durable");
            state.is_writing = true;
            state.begun = own;
            // Other threads add the records of the next frame during the write.
            drop(state);
            let written = segment.write(&records);

            state = self.state.lock();
            state.is_writing = false;
            if written.is_ok() {
                state.segment = Some(segment);
                state.synced = own;
            }
            if state.waiting > 0 {
                self.written.notify_all();
            }
        }
        true
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::sync::mpsc::{Receiver, SyncSender, sync_channel};

    /// A file whose syncs block until the test supplies their results.
    #[derive(Debug)]
    struct SlowFile(Mutex<Receiver<io::Result<()>>>);

    impl DiskFile for SlowFile {
        fn read_at(&self, _: &mut [u8], _: u64) -> io::Result<usize> {
            Ok(0)
        }

        fn write_at(&self, _: &[u8], _: u64) -> io::Result<()> {
            Ok(())
        }

        fn set_len(&self, _: u64) -> io::Result<()> {
            Ok(())
        }

        fn len(&self) -> io::Result<u64> {
            Ok(0)
        }

        fn sync_data(&self) -> io::Result<()> {
            self.0.lock().recv().expect("no sync beyond those expected")
        }
    }

    /// Commits on six threads, five of which arrive during the first sync.
    fn commit_together(end_syncs: impl FnOnce(SyncSender<io::Result<()>>)) -> usize {
        let (writer, (results, received)) = (Writer::default(), sync_channel(0));
        writer.switch_to(Some(Segment::new(1, Box::new(SlowFile(Mutex::new(received))))));
        std::thread::scope(|scope| {
            let threads = [(); 6].map(|()| scope.spawn(|| writer.commit(b"record")));
            while writer.state.lock().waiting < 5 {
                std::thread::yield_now();
            }
            end_syncs(results);
            threads.into_iter().map(|it| usize::from(it.join().expect("no panic"))).sum()
        })
    }

    #[test]
    fn commits_that_arrive_during_a_sync_share_the_next_sync() {
        assert_eq!(commit_together(|syncs| (0..2).for_each(|_| _ = syncs.send(Ok(())))), 6);
    }

    #[test]
    fn a_failed_sync_fails_all_commits_that_share_it() {
        let fail_second = |syncs: SyncSender<_>| {
            let _ = syncs.send(Ok(()));
            let _ = syncs.send(Err(io::Error::other("failed")));
        };
        assert_eq!(commit_together(fail_second), 1);
    }
}
