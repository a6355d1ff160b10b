//! `reserved.db`: the sequences that an unreplicated stream may give out before it syncs them.
//!
//! With a `sync_interval`, a power loss can remove messages whose sequences clients, mirrors and
//! sources have seen. After a power loss, the stream therefore continues after its last reserved
//! sequence, so that no sequence is used for two messages. The [side file](SideFile) has two lines:
//! the last reserved sequence, and the id of the [page cache](jetstream_disk::Disk::cache_id),
//! which distinguishes a process kill from a power loss.
//!
//! Invariant: a sequence is acknowledged or delivered only when its message or its reservation is
//! durable.

use jetstream_api::types::MAX_SEQUENCE;
use jetstream_api::types::StreamSequence;
use jetstream_disk::{Disk, DiskJob, SharedDisk, SideFile};
use jetstream_store::error::StoreResult;
use jetstream_store::file::disk_error;
use std::path::{Path, PathBuf};

/// The number of sequences in the first reservation. Each further reservation is twice as large, so
/// that a slow stream gets a small gap, and a fast stream seldom waits for a sync.
const MIN_COUNT: u64 = 1 << 10;
const MAX_COUNT: u64 = 1 << 20;

/// One stream's reservation; see the module.
#[derive(Debug, Default)]
pub(super) struct Reservation {
    /// The last sequence that this process has reserved durably.
    last: StreamSequence,
    /// The number of sequences in the latest reservation.
    count: u64,
    may_have_file: bool,
}

impl Reservation {
    pub(super) fn covers(&self, sequence: StreamSequence) -> bool {
        sequence <= self.last
    }

    pub(super) fn may_have_file(&self) -> bool {
        self.may_have_file
    }

    /// Reads the reservation of the previous run, for a stream that ends with `stored`. Returns the
    /// last sequence that the previous run may have assigned.
    pub(super) fn recover(
        &mut self,
        disk: &dyn Disk,
        dir: &Path,
        stored: StreamSequence,
    ) -> StoreResult<StreamSequence> {
        let path = SideFile::Reserved.path(dir);
        let file = disk.read_if_exists(&path).map_err(|error| disk_error("read", &path, &error))?;
        let Some(file) = file else { return Ok(stored) };
        self.may_have_file = true;

        // If the file is damaged, assume that the previous run made the largest possible
        // reservation.
        let largest = stored.get().saturating_add(MAX_COUNT).min(MAX_SEQUENCE);
        let Ok(content) = SideFile::Reserved.decode(&file) else {
            return Ok(stored.max(largest.into()));
        };
        let text = String::from_utf8_lossy(content);
        let mut lines = text.lines();
        let last: Option<u64> = lines.next().and_then(|line| line.parse().ok());
        if disk.cache_id(dir).is_some_and(|cache| lines.next() == Some(&*cache)) {
            return Ok(stored);
        }
        Ok(stored.max(last.unwrap_or(largest).min(MAX_SEQUENCE).into()))
    }

    /// Returns a function that reserves the sequences up to `needed` plus a further range, and
    /// blocks on the disk. Pass the function's result to [`Reservation::extended`].
    pub(super) fn extend(
        &mut self,
        disk: SharedDisk,
        dir: PathBuf,
        needed: StreamSequence,
    ) -> impl FnOnce() -> Option<StreamSequence> + Send + use<> {
        self.may_have_file = true;
        self.count = (2 * self.count).clamp(MIN_COUNT, MAX_COUNT);
        let last = needed.get().saturating_add(self.count);
        move || {
            let content = format!("{last}\n{}\n", disk.cache_id(&dir).unwrap_or_default());
            let file = SideFile::Reserved.encode(content.as_bytes());
            let files = vec![(SideFile::Reserved.path(&dir), file)];
            let mut job = DiskJob::default();
            job.replace_together(disk, dir, files);
            job.run().is_ok().then_some(last.into())
        }
    }

    /// Records the last sequence of a new reservation; `None` if it could not be written.
    pub(super) fn extended(&mut self, last: Option<StreamSequence>) {
        self.last = last.unwrap_or(self.last);
    }

    /// Gives up the reservation by appending the removal of its file to `job`. All messages must be
    /// durable before that removal runs.
    pub(super) fn release(&mut self, disk: &SharedDisk, dir: PathBuf, job: &mut DiskJob) {
        *self = Reservation::default();
        job.remove_file(disk.clone(), SideFile::Reserved.path(&dir));
        job.sync_dir(disk.clone(), dir);
    }
}

#[cfg(test)]
mod tests {
    use super::MIN_COUNT;
    use crate::shard::tests::test_server::TestServer;
    use crate::shard::tests::*;
    use serde_json::json;

    fn with_unsynced(messages: u64) -> TestServer {
        let mut server = TestServer::new();
        server.stream(json!({"name": "S", "metadata": {"sync_interval": "10s"}}));
        server.publish_many("S", messages);
        server
    }

    #[test]
    #[ignore = "long"]
    fn no_sequence_is_used_again_after_a_power_loss() {
        let mut last = MIN_COUNT + 10;
        let mut server = with_unsynced(last);
        for crashes in [1, 2, 1] {
            (0..crashes).for_each(|_| server.crash());
            let next = server.publish("S", "");
            assert!(next > last + 1, "{next} after {last}");
            last = next;
        }
    }

    #[test]
    fn kill_clean_stop_or_idle_power_loss_leaves_no_sequence_gap() {
        let disk = with_unsynced(3).disk().clone();
        disk.kill_process();
        let mut server =
            TestServer::on(disk, settings(), &[("$G", tiers(AccountLimits::UNLIMITED))]);
        assert_eq!(server.publish("S", ""), 4);
        server.down_while(SimDisk::power_loss);
        assert_eq!(server.publish("S", ""), 5);
        server.seconds(75);
        server.crash();
        assert_eq!(server.publish("S", ""), 6);
    }

    #[test]
    fn messages_are_synced_at_once_if_the_sequence_reservation_file_cannot_be_written() {
        let mut server = with_unsynced(0);
        server.disk().deny("/js/$G/streams/S/reserved.db.tmp");
        server.publish_many("S", 20);
        server.crash();
        assert_eq!(server.publish("S", ""), 21);
    }
}
