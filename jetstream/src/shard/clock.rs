//! How the engine handles a step of the wall clock.

use super::Shard;
use crate::util::clock::ClockStep;

impl Shard {
    /// Shifts all running timers after a step of the wall clock. Call it before giving the engine the new time.
    pub fn clock_stepped(&mut self, step: ClockStep) {
        for entry in self.streams.values_mut() {
            entry.stream.clock_stepped(step);
            entry.consumers.values_mut().for_each(|found| found.consumer.clock_stepped(step));
        }
        for snapshot in self.snapshots.values_mut() {
            snapshot.clock_stepped(step);
        }
        for restoring in self.restores.values_mut() {
            restoring.clock_stepped(step);
        }
        self.schedule.clock_stepped(step);
        self.requests.clock_stepped(step);
        self.commits.clock_stepped(step);
        self.replies.clock_stepped(step);
    }
}
