//! Handles steps of the wall clock. The delivery times of pending messages are timestamps, because
//! they are stored and replicated. A step shifts them, so that ack waits keep their duration.
//! `pause_until` is an absolute time, and is not shifted.
//!
//! The log and the snapshots of a replicated consumer contain times of the leader's clock. The
//! leader's clock may be ahead of this server's clock, because the clocks differ or because this
//! server's clock has been set back. Each replica converts these times to its own clock. Otherwise,
//! the replica would redeliver too late after becoming leader. A replica cannot simply cap the
//! times at the current time, because a NAK with a delay is recorded as a delivery in the future.
//!
//! The times in `o.dat` are converted in the same way when the file is read. Otherwise, if the
//! clock was behind at startup, the step that corrects the clock would move those times into the
//! future.

use super::Consumer;
use crate::store::state::ConsumerState;
use jetstream_store::error::StoreResult;
use jetstream_util::clock::ClockStep;
use jetstream_util::time::{Now, Timestamp};

impl Consumer {
    /// Adopts the state of a snapshot. `written` is the earliest time at which the snapshot can
    /// have been written, by its writer's clock.
    ///
    /// # Errors
    /// The state is inconsistent.
    pub fn restore_snapshot(
        &mut self,
        mut state: ConsumerState,
        written: Option<Timestamp>,
        now: Now,
    ) -> StoreResult<()> {
        if let Some(written) = written {
            self.replication.convert_times(&mut state, written, now.wall);
        }
        self.restore_committed(state)
    }

    /// Shifts the delivery times and the reported times after a step of the wall clock.
    pub fn clock_stepped(&mut self, step: ClockStep) {
        self.progress.shift_times(step.nanos());
        self.recorder.clock_stepped(step);
        self.replication.clock_stepped(step.nanos(), self.outbox.role());
        if let Some(pull) = self.mode.pull_mut() {
            pull.pinning_mut().clock_stepped(step);
        }
    }
}
