//! Handles steps of the wall clock: all timers are shifted, so that requests, heartbeats and ack
//! waits keep their duration. Only `pause_until` is an absolute time, and is not shifted.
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
use super::mode::Mode;
use crate::store::state::ConsumerState;
use jetstream_store::error::StoreResult;
use jetstream_util::clock::ClockStep;
use jetstream_util::time::Timestamp;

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
        now: Timestamp,
    ) -> StoreResult<()> {
        if let Some(written) = written {
            self.replication.convert_times(&mut state, written, now);
        }
        self.restore_committed(state)
    }

    /// Shifts all timers after a step of the wall clock.
    pub fn clock_stepped(&mut self, step: ClockStep) {
        self.recorder.clock_stepped(step);
        self.ack_timer.clock_stepped(step);
        self.inactivity.clock_stepped(step);
        self.reading.clock_stepped(step);
        self.pacer.clock_stepped(step);
        self.passes.clock_stepped(step);
        if let Some(letters) = &mut self.dead_letters {
            letters.clock_stepped(step);
        }
        match &mut self.mode {
            Mode::Push(push) => push.clock_stepped(step),
            Mode::Pull(pull) => pull.clock_stepped(step),
        }

        let mut nanos = 0;
        step.shift_nanos([&mut nanos]);
        self.replication.clock_stepped(nanos, self.outbox.role());
        self.progress.shift_times(nanos);
        // After a restart, the times on disk are compared with the stepped clock, so the stored
        // times are shifted too.
        self.recorder.store_mut().shift_pending(nanos);
    }
}
