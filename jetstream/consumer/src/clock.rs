//! Handles steps of the wall clock: all timers are shifted, so that requests, heartbeats and ack
//! waits keep their duration. Only `pause_until` is an absolute time and stays.
//!
//! The log and the snapshots of a replicated consumer carry times of the leader's clock, which may
//! be ahead of this server's clock, because the clocks differ or this server's clock has been set
//! back. Each replica converts these times; otherwise it would redeliver late when it becomes
//! leader. It cannot simply cap them at the current time, because a NAK with a delay is recorded as
//! a delivery in the future.
//!
//! The times in `o.dat` are converted in the same way when the file is read. Otherwise, if the
//! clock was behind at startup, the step that corrects it would move those times into the future.

use super::pending_scan::Pass;
use super::replicated::CommittedState;
use super::slow_read::Reading;
use super::{Consumer, Mode};
use crate::store::pending_map::NEVER_DELIVERED;
use crate::store::state::ConsumerState;
use jetstream_api::types::ConsumerSequence;
use jetstream_store::error::StoreResult;
use jetstream_util::clock::{ClockStep, offset_from};
use jetstream_util::time::Timestamp;

impl CommittedState {
    /// Uses a delivery to measure how far the leader's clock is ahead. A delivery with a new
    /// consumer sequence carries the leader's current time; a NAK repeats an earlier sequence.
    pub(super) fn compare_clocks(
        &mut self,
        delivery: ConsumerSequence,
        at: Timestamp,
        now: Timestamp,
    ) {
        let is_new = self.store.state().is_ok_and(|state| delivery > state.delivered.consumer);
        if is_new && at != NEVER_DELIVERED {
            self.clock_offset = offset_from(at, now);
        }
    }

    fn clock_stepped(&mut self, nanos: i64) {
        if self.asleep {
            self.clock_offset = self.clock_offset.saturating_add(nanos).min(0);
        }
        self.encoded = None;
        self.store.shift_pending(nanos);
    }
}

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
        if let (Some(committed), Some(written)) = (&mut self.committed, written) {
            committed.clock_offset = offset_from(written, now);
            state.pending.shift(committed.clock_offset);
        }
        self.restore_committed(state)
    }

    /// Shifts all timers after a step of the wall clock.
    pub fn clock_stepped(&mut self, step: ClockStep) {
        step.shift(self.last_delivery.iter_mut().chain(&mut self.last_ack));
        step.shift(&mut self.pending_deadline);
        self.inactivity.clock_stepped(step);
        if let Reading::RetryAt(at) | Reading::BackedUpUntil(at) = &mut self.reading {
            step.shift([at]);
        }
        if let Some(pacing) = &mut self.pacing {
            pacing.clock_stepped(step);
        }
        if let Some(letters) = &mut self.dead_letters {
            letters.clock_stepped(step);
        }

        match &mut self.mode {
            Mode::Push(push) => step.shift(&mut push.heartbeat),
            Mode::Pull(pull) => {
                pull.waiting.clock_stepped(step);
                step.shift([&mut pull.last_used, &mut pull.last_checked]);
                if let Some(absent) = &mut pull.absent {
                    absent.clock_stepped(step);
                }
                if let Some(pin) = &mut pull.pin {
                    step.shift([&mut pin.since].into_iter().chain(&mut pin.deadline));
                }
            }
        }

        self.store.clock_stepped(step);
        for pass in &mut self.passes {
            if let Pass::FindActivity { latest, .. } = pass {
                step.shift([latest]);
            }
        }

        let mut nanos = 0;
        step.shift_nanos([&mut nanos]);
        if let Some(committed) = &mut self.committed {
            committed.clock_stepped(nanos);
        }
        self.progress.pending.shift(nanos);
        // After a restart, the times on disk are compared with the stepped clock, so shift them
        // too.
        self.store.shift_pending(nanos);
    }
}
