//! The parts of a shard that the work on one stream may use.

use super::api::overload::Requests;
use super::backup::snapshot::Snapshots;
use super::catalog::Catalog;
use super::commit::group_commit::GroupCommit;
use super::commit::pending_replies::PendingReplies;
use super::consumer_set::Parents;
use super::ids::IdSource;
use super::scheduler::job::JobClass;
use super::scheduler::job_queue::JobQueue;
use super::scheduler::run_queue::RunQueue;
use super::scheduler::store_queue::Backlog;
use super::timers::Schedule;
use super::{
    Accounts, ClusterOutbox, DecodedState, Files, GroupId, Host, JobId, Level, Settings,
    ShardEvent, ShardId,
};
use bytes::Bytes;
use jetstream_store::error::StoreError;
use jetstream_util::random::Random;
use jetstream_util::time::Now;

/// The services of a shard, during one call from its driver.
///
/// Invariant: the context gives no access to any stream. The work on a stream therefore cannot
/// change another stream, or remove its own stream. Work that needs the whole shard is queued as a
/// job or a step.
pub struct ShardContext<'a> {
    pub(super) now: Now,
    /// The rest of the server.
    pub out: &'a mut dyn Host,
    pub(super) shard: ShardId,
    /// The settings of the server's JetStream.
    pub settings: &'a Settings,
    pub(super) catalog: &'a Catalog,
    /// The store directory.
    pub files: &'a Files,
    pub(super) accounts: &'a Accounts,
    pub(super) requests: &'a Requests,
    pub(super) backlog: &'a Backlog,
    pub(super) parents: &'a mut Parents,
    pub(super) random: &'a mut Random,
    pub(super) ids: &'a mut IdSource,
    pub(super) jobs: &'a mut JobQueue,
    pub(super) ready: &'a mut RunQueue,
    pub(super) schedule: &'a mut Schedule,
    pub(super) commits: &'a mut GroupCommit,
    pub(super) replies: &'a mut PendingReplies,
    pub(super) snapshots: &'a mut Snapshots,
    pub(super) for_cluster: &'a mut ClusterOutbox,
}

impl ShardContext<'_> {
    /// Queues a job that waits for the disk. Nothing waits for its completion.
    pub fn spawn_write(&mut self, write: impl FnOnce() + Send + 'static) {
        self.jobs.spawn(JobClass::Short, "", write, |_, (), _, _| {});
    }

    /// Sets whether the unreplicated file streams of all shards refuse messages, because the
    /// remaining disk space is reserved. Logs any change of this state.
    pub fn set_disk_full(&mut self, is_full: bool) {
        if self.catalog.usage.is_disk_full.swap(is_full, std::sync::atomic::Ordering::Relaxed)
            == is_full
        {
            return;
        }
        if is_full {
            self.out
                .log(Level::Error, "JetStream is out of disk space: purge streams or add space");
            self.advise_out_of_space("");
        } else {
            self.out.log(Level::Info, "JetStream has disk space again");
        }
    }

    /// Handles a failed store. Other stores keep running, and deletions free space.
    pub(super) fn store_failed(&mut self, stream: &str, error: &StoreError) {
        self.out.log(
            Level::Error,
            &format!("JetStream failed to store messages of '{stream}': {error}"),
        );
        if matches!(error, StoreError::NoSpace(_)) {
            self.advise_out_of_space(stream);
        }
    }

    /// Starts a job that encodes a snapshot; [`ShardEvent::Encoded`] follows with `mark`.
    pub fn spawn_encode(
        &mut self,
        account: &str,
        mark: GroupId,
        encode: impl FnOnce() -> Vec<u8> + Send + 'static,
    ) {
        self.jobs.spawn(JobClass::Long, account, encode, move |shard, encoded, _, _| {
            shard.for_cluster.push(ShardEvent::Encoded(mark, encoded));
        });
    }

    /// Starts a job that decodes a consumer's snapshot; [`ShardEvent::Decoded`] follows with the id
    /// that it returns.
    pub fn spawn_decode(&mut self, account: &str, encoded: Bytes) -> JobId {
        let id = self.ids.next(JobId::new);
        let decode = move || DecodedState::of(&encoded);
        self.jobs.spawn(JobClass::Long, account, decode, move |shard, decoded, _, _| {
            shard.for_cluster.push(ShardEvent::Decoded(id, decoded));
        });
        id
    }
}

#[cfg(test)]
mod tests {
    use crate::shard::tests::*;
    use jetstream_disk::Fault;

    #[test]
    fn failed_write_stops_only_the_affected_stream() {
        let disk = Arc::new(SimDisk::new(1));
        let mut bench = Bench::on(disk.clone());
        bench.create("S", "");
        bench.create("T", "");
        assert!(bench.request("S", "stored").contains("\"seq\":1"));
        disk.set_fault(disk.calls(), Fault::FailFromNow);
        assert_eq!(bench.api_error("S", "lost")["err_code"], 10077);
        disk.clear_faults();
        assert_eq!(bench.api_error("S", "refused")["err_code"], 10077);
        assert!(bench.request("T", "stored").contains("\"seq\":1"));
        let wrong = bench.engine.check_health("", "", "").expect_err("it is told");
        assert!(!wrong[0].missing && wrong[0].error.contains("'$G > S'"), "{wrong:?}");

        assert!(bench.engine.needs_restart());
        assert_eq!(code(&bench.api("STREAM.DELETE.S", "")), 0);
        assert!(!bench.engine.needs_restart());
    }

    #[test]
    fn denied_write_stops_only_the_affected_stream() {
        let disk = Arc::new(SimDisk::new(1));
        let mut bench = Bench::on(disk.clone());
        bench.create("S", "");
        bench.create("T", "");
        disk.set_fault(disk.calls(), Fault::Denied);
        assert!(bench.request("S", "refused").contains("permission denied"));
        disk.clear_faults();
        assert!(bench.request("T", "stored").contains("\"seq\":1"));
        assert!(bench.engine.needs_restart());
    }

    /// Regression test: a sync that has found the disk full cannot be retried, but was treated as a
    /// transient error.
    #[test]
    fn stream_recovers_or_requires_a_restart_after_a_full_disk_at_any_call() {
        let needs_restart = |call: u64| {
            let disk = Arc::new(SimDisk::new(1));
            let mut bench = Bench::on(disk.clone());
            bench.create("S", "");
            disk.set_fault(disk.calls() + call, Fault::NoSpace);
            bench.request("S", "in doubt");
            disk.clear_faults();
            bench.after(3);
            let has_healed = !bench.request("S", "next").contains("error");
            assert_ne!(has_healed, bench.engine.needs_restart(), "call {call}");
            !has_healed
        };
        assert!((0..4).filter(|call| needs_restart(*call)).count() > 0);
    }
}
