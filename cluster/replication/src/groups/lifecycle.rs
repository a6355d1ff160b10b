//! Opens the log of a group, reopens it after a failure, and leaves the group.

use super::Groups;
use super::event::GroupEvent;
use super::group::{Group, UnopenedGroup, has_extensions};
use super::job::OpeningJob;
use super::transport::Transport;
use super::unapplied::UnappliedEntries;
use cluster_raft::storage::LogJob;
use cluster_raft::{Config, Effects, Raft};
use jetstream::shard::{GroupId, Host, Level, Target};
use jetstream_disk::SharedDisk;
use jetstream_store::memory_budget::Purpose;
use jetstream_util::parallel::ParallelFor;
use jetstream_util::time::{Now, Time};
use parking_lot::Mutex;
use smallvec::SmallVec;
use std::path::PathBuf;

/// The maximum number of idle logs to close at shutdown. Closing a log may take two fsyncs, and an
/// idle log is complete even if it is not closed.
const MAX_CLOSED_AT_STOP: usize = 1_024;

/// Whether the log of a group that this server leaves is kept or deleted.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Files {
    /// The log stays on the disk.
    Keep,
    /// The log is deleted.
    Delete,
}

impl Groups {
    /// Queues the opening of a group under an unused `id`. [`GroupEvent::Opened`] reports when the
    /// group is open.
    pub fn open(&mut self, id: GroupId, config: Config, opening: OpeningJob) {
        let name = opening.name().to_owned();
        let options = opening.options().clone();
        let account = self.account.clone();
        self.opening.insert(id, UnopenedGroup { name, account, config, options });
        self.work.push_opening(opening);
    }

    /// Starts the group whose log a job has opened, or records the job's failure.
    pub(super) fn opened(&mut self, opening: OpeningJob, now: Time, out: &mut dyn Host) {
        let (id, result) = opening.finish();
        let Some(unopened) = self.opening.remove(&id) else { return self.work.returned(id) };
        let (mut log, mut recovered, snapshot) = match result {
            Ok(opened) => opened,
            Err(error) => {
                let text = format!("Could not open the RAFT log '{}': {error}", unopened.name);
                if error.is_io() {
                    self.opening.insert(id, unopened);
                    return self.failed.retry_later(id, &text, now, out);
                }
                out.log(Level::Error, &text);
                self.failed.give_up(id);
                return self.events.push_back((id, GroupEvent::Failed(error.to_string())));
            }
        };

        let UnopenedGroup { name, account, mut config, options } = unopened;
        config.shard = self.partners.own();
        config.has_extensions = has_extensions(&self.go_servers, &config, &recovered.peers);
        for warning in log.take_warnings() {
            out.log(Level::Warn, &warning);
        }
        self.failed.opened(id, now);

        let earlier = self.groups.remove(&id);
        if let Some(earlier) = &earlier {
            earlier.raft.record_losses(&mut recovered);
        }
        let mut transport = Transport::new(id, name, account, self.large_record_bytes, out);
        transport.set_cluster_id(self.cluster_id);
        let mut effects = Effects::default();
        let mut raft = Raft::new(config.clone(), &recovered, now, &mut effects);

        if self.is_old_copy && earlier.is_none() && options.was_member {
            raft.assume_damage(now, &mut effects);
        }

        let unapplied = match earlier {
            // The owner keeps its state, and gets the entries that follow that state.
            Some(earlier) => {
                // A joining member is already an observer, and must leave the observer state by
                // itself. The flag is therefore set only if it differs.
                if raft.is_observer() != earlier.raft.is_observer() {
                    raft.set_observer(earlier.raft.is_observer(), now);
                }
                raft.set_loss_notice(earlier.raft.loss_notice());
                UnappliedEntries::after(earlier.unapplied.handed_over())
            }
            None => {
                self.events.push_back((id, GroupEvent::Opened(snapshot)));
                UnappliedEntries::after(recovered.snapshot.index)
            }
        };

        let group = Group {
            transport,
            raft,
            log,
            deadline: Time::MAX,
            log_deadline: None,
            crowd: Default::default(),
            unapplied,
            unwritten_bytes: 0,
            memory: options.memory.charge(Purpose::RaftEntries),
            refills: false,
            unacknowledged_bytes: 0,
            reservation: None,
            origin: Box::new((config, options)),
            reads: false,
            has_work: false,
            is_out: false,
            partners: SmallVec::new(),
            elects_until: Time::ZERO,
        };
        self.groups.insert(id, group);
        self.carry_out(id, effects, now, out);
        self.record_log_deadline(id);
    }

    /// Treats every log from before this start as damaged, including those that are opened later,
    /// because the store directory is an old copy.
    pub fn distrust_logs(&mut self, now: Time, out: &mut dyn Host) {
        self.is_old_copy = true;
        for id in self.groups.keys().copied().collect::<Vec<_>>() {
            self.with_raft(id, now, out, Raft::assume_damage);
        }
    }

    /// Returns whether the logs have been distrusted, and are all open and sound again.
    pub fn are_repaired(&self) -> bool {
        self.is_old_copy
            && self.opening.is_empty()
            && self.groups.values().all(|group| !group.raft.damaged())
    }

    /// Suspends this server's participation in a group after a transient log failure, such as a
    /// full disk, until the log can be reopened.
    pub(super) fn close_for_now(&mut self, id: GroupId, out: &mut dyn Host) {
        let Some(group) = self.groups.get(&id) else { return };
        let (mut config, mut options) = (*group.origin).clone();
        config.seed = config.seed.wrapping_add(1);
        config.initializing = false;
        options.was_member = true;
        if config.managed {
            config.assigned.clone_from(&group.raft.members().peers);
        }
        let name = group.transport.name().to_owned();
        let account = group.transport.account().clone();
        self.opening.insert(id, UnopenedGroup { name, account, config, options });
        out.unsubscribe_all(Target::Group(id));
        self.events.push_back((id, GroupEvent::Leader(None)));
    }

    /// Retries opening the logs that failed for a transient reason, such as a full disk.
    pub fn reopen_due(&mut self, now: Time, clocks: Now, out: &mut dyn Host) {
        for group in self.failed.take_recovered(now).iter().filter_map(|id| self.groups.get(id)) {
            let name = group.transport.name();
            out.log(Level::Info, &format!("RAFT [{name}] reopened its log"));
        }
        for id in self.failed.take_due(now) {
            if let Some(unopened) = self.opening.get(&id) {
                let kept = self.groups.get(&id).and_then(|group| group.log.kept_entries());
                let opening = OpeningJob::new(id, unopened.options.clone(), clocks);
                self.work.push_reopening(opening.with_entries(kept));
            }
        }
    }

    /// Queues a directory for removal by another thread.
    pub fn remove_dir(&mut self, disk: SharedDisk, dir: PathBuf) {
        self.work.remove_dir(disk, dir);
    }

    /// Leaves a group, and keeps or removes the directory of its log.
    pub fn leave(
        &mut self,
        id: GroupId,
        log: Files,
        disk: SharedDisk,
        dir: PathBuf,
        out: &mut dyn Host,
    ) {
        // Send the held messages before leaving, because the last of them may be a leadership
        // transfer.
        self.send_held(id, out);

        let was_postponed = self.work.cancel_opening(id);
        let awaited_retry = self.failed.forget(id);
        let is_waiting = was_postponed || awaited_retry;
        let is_opening = self.opening.remove(&id).is_some() && !is_waiting;
        let group = self.groups.remove(&id);
        let is_out = group.as_ref().is_some_and(|group| group.is_out) || is_opening;
        if let Some(group) = group {
            self.due.remove(&(group.deadline, id));
            group.partners.into_iter().for_each(|partner| self.partners.set(partner, id, None));
        }
        self.ready.remove(&id);
        self.events.retain(|(other, _)| *other != id);
        out.unsubscribe_all(Target::Group(id));

        match (log == Files::Keep, is_out) {
            (true, true) => self.work.keep_dir_until_returned(id, dir),
            (true, false) => {}
            (false, true) => self.work.remove_dir_when_returned(id, disk, dir),
            (false, false) => self.work.remove_dir(disk, dir),
        }
    }

    /// Finishes the pending work of all logs and syncs them for a clean shutdown. Blocks until the
    /// disk has finished.
    pub fn stop(&mut self, now: Now, parallel_for: &ParallelFor) {
        let begun = self.work.take_lone_jobs();
        self.run_at_once(begun, parallel_for);

        let mut closed = 0..MAX_CLOSED_AT_STOP;
        let groups = self.groups.iter_mut();
        let groups = groups.filter(|(_, it)| !it.log.only_closes() || closed.next().is_some());
        let last = groups.filter_map(|(id, group)| Some((*id, group.log.begin_last(now)?)));
        let last: Vec<_> = last.collect();
        self.run_at_once(last, parallel_for);
    }

    /// Runs jobs on several threads, and returns the files to their logs. The events of the jobs
    /// are discarded.
    fn run_at_once(
        &mut self,
        jobs: impl IntoIterator<Item = (GroupId, LogJob)>,
        parallel_for: &ParallelFor,
    ) {
        let jobs: Vec<_> = jobs.into_iter().map(|(id, job)| (id, Mutex::new(job))).collect();
        parallel_for(jobs.len(), &|at| jobs[at].1.lock().run());
        for (id, job) in jobs {
            if let Some(group) = self.groups.get_mut(&id) {
                group.log.finish(job.into_inner());
            }
        }
    }
}
