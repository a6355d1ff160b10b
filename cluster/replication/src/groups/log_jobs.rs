//! Hands the reads and writes of the groups' logs to other threads, and takes the results back.

use super::Groups;
use super::SELF;
use super::event::GroupEvent;
use super::group::Group;
use super::job::GroupWork;
use super::work_queue::WorkQueue;
use cluster_raft::Input;
use cluster_raft::types::{LogEvent, ReadContent};
use jetstream::shard::{GroupId, Host, Level};
use jetstream_util::time::{Now, Time};

/// The maximum bytes of a catch-up that one job writes to a log. The rest of the write budget is
/// left for the stores.
const MAX_REFILL_BYTES: usize = crate::write_budget::MAX_BYTES / 2;

impl Groups {
    pub(super) fn record_log_deadline(&mut self, id: GroupId) {
        if let Some(group) = self.groups.get_mut(&id) {
            group.record_log_deadline(id, &mut self.logs_due);
        }
    }

    pub(super) fn record_work(&mut self, id: GroupId) {
        if let Some(group) = self.groups.get_mut(&id)
            && !std::mem::replace(&mut group.has_work, true)
        {
            self.work.push_log(id);
        }
    }

    /// Returns the queue of work for other threads.
    pub fn work(&self) -> &WorkQueue {
        &self.work
    }

    /// See [`WorkQueue::gives_way`].
    pub(crate) fn gives_way(&mut self) -> bool {
        self.work.gives_way()
    }

    /// See [`WorkQueue::next`].
    pub(crate) fn next_work(&mut self, now: Now) -> Option<GroupWork> {
        let work = self.work.next(&mut |id| {
            let group = self.groups.get_mut(&id)?;
            group.has_work = false;
            if group.is_out {
                return None;
            }

            if group.refills && group.reservation.is_none() {
                let reservation = self.budget.reserve(group.log.part_bytes(MAX_REFILL_BYTES));
                if !reservation.is_granted() {
                    self.awaiting_budget.push_back((reservation.ticket(), id));
                }
                group.reservation = Some(reservation);
            }
            let job = match &group.reservation {
                Some(reservation) if !reservation.is_granted() => return None,
                Some(reservation) => group.log.begin_part(reservation.bytes(), now),
                None => group.log.begin(now),
            };

            if job.is_some() {
                group.is_out = true;
                group.unwritten_bytes = group.log.part_bytes(usize::MAX);
                group.refills = group.unwritten_bytes > 0;
                group.count_memory();
            } else {
                group.reservation = None;
                group.refills = false;
                group.record_log_deadline(id, &mut self.logs_due);
            }
            job
        })?;
        if let GroupWork::Logs(jobs) = &work {
            self.log_jobs_began(jobs);
        }
        Some(work)
    }

    /// Returns whether a log waits for [`Groups::resume_refills`].
    #[inline]
    pub fn awaits_budget(&self) -> bool {
        !self.awaiting_budget.is_empty()
    }

    /// Queues the logs that have been granted their part of the budget.
    #[inline]
    pub fn resume_refills(&mut self) {
        while let Some((ticket, id)) = self.awaiting_budget.front().copied()
            && !self.budget.is_waiting(ticket)
        {
            self.awaiting_budget.pop_front();
            self.record_work(id);
        }
    }

    /// Handles the results of work that another thread has done.
    pub(crate) fn finish(&mut self, work: GroupWork, now: Time, out: &mut dyn Host) {
        let jobs = match work {
            GroupWork::Open(opening) => return self.opened(*opening, now, out),
            GroupWork::Logs(jobs) => jobs,
            GroupWork::Remove(_, dir) => return self.work.removed(&dir),
            GroupWork::Encode { id, record, payload_crlf } => {
                let Some(Group { transport, .. }) = self.groups.get_mut(&id) else { return };
                let next = transport.send_encoded(&record, payload_crlf, now, out);
                return self.work.push_record(id, next);
            }
        };

        self.work.end_log_jobs(jobs.len());
        for (id, job) in jobs {
            let Some(group) = self.groups.get_mut(&id) else {
                self.work.returned(id);
                continue;
            };

            group.is_out = false;
            group.reservation = None;
            let events = group.log.finish(job);
            let fails_again = group.log.failure().is_some() && self.failed.contains(id);
            let warnings = group.log.take_warnings();
            if !fails_again {
                for warning in warnings {
                    out.log(Level::Warn, &warning);
                }
            }

            for event in events {
                match event {
                    LogEvent::Read(outcome) if outcome.read.peer == SELF => {
                        self.read_again(id, outcome.found);
                    }
                    LogEvent::Read(outcome) => self.send_read(id, outcome, now, out),
                    event => self.step(id, Input::Log(event), now, out),
                }
            }

            self.record_log_deadline(id);
            if self.groups.get(&id).is_some_and(|group| group.log.has_work()) {
                self.record_work(id);
            }
        }
    }

    /// Accepts committed entries that were read back from the log because they were no longer in
    /// memory.
    fn read_again(&mut self, id: GroupId, found: ReadContent) {
        let Some(group) = self.groups.get_mut(&id) else { return };
        group.reads = false;
        match found {
            ReadContent::Entries(entries) => {
                group.unapplied.add_read(entries);
                self.ready.insert(id);
            }
            // A snapshot has replaced the entries, and is handed to the owner separately.
            ReadContent::Snapshot(_) => drop(self.ready.insert(id)),
            ReadContent::Nothing => {
                let text = "failed to read committed entries from the RAFT log".to_owned();
                self.failed.set_broken(id);
                self.events.push_back((id, GroupEvent::Failed(text)));
            }
        }
    }
}
