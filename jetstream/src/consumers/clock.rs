//! Handles steps of the wall clock: all timers are shifted, so that requests, heartbeats and ack waits keep their
//! duration. Only `pause_until` is an absolute time and stays.
//!
//! The log and the snapshots of a replicated consumer carry times of the leader's clock, which may be ahead of this
//! server's: the clocks differ, or this server's was set back since. Each replica converts them, or it would redeliver
//! late when it leads. It cannot simply cut them off at the present, because a NAK with a delay is recorded as a
//! delivery in the future.

use super::replicated::Agreement;
use super::subject_order::NEVER_DELIVERED;
use super::{Consumer, Mode};
use crate::clock::ClockStep;
use crate::consumer::state::ConsumerState;
use crate::error::StoreResult;
use crate::time::Timestamp;
use crate::types::ConsumerSequence;

/// The time of a pending message, `nanos` later.
pub(super) fn moved(time: Timestamp, nanos: i64) -> Timestamp {
    if time == NEVER_DELIVERED {
        return time;
    }
    Timestamp::from_nanos(time.nanos().saturating_add(nanos))
}

fn move_pending(state: &mut ConsumerState, nanos: i64) {
    for pending in state.pending.values_mut() {
        pending.timestamp = moved(pending.timestamp, nanos);
    }
}

impl Agreement {
    /// Learns how far the leader's clock is ahead from a delivery. One with a new consumer sequence carries the
    /// leader's present; a NAK repeats an earlier sequence.
    pub(super) fn compare_clocks(
        &mut self,
        delivery: ConsumerSequence,
        at: Timestamp,
        now: Timestamp,
    ) {
        let is_new = self.store.state().is_ok_and(|state| delivery > state.delivered.consumer);
        if is_new && at != NEVER_DELIVERED {
            self.clock_offset = now.nanos().saturating_sub(at.nanos()).min(0);
        }
    }

    fn clock_stepped(&mut self, step: ClockStep) {
        let mut nanos = 0;
        step.shift_nanos([&mut nanos]);
        if self.asleep {
            self.clock_offset = self.clock_offset.saturating_add(nanos).min(0);
        }
        if let Some(mut state) = self.store.state().ok().filter(|s| !s.pending.is_empty()).cloned()
        {
            move_pending(&mut state, nanos);
            // Other times cannot make a state invalid.
            let _ = self.store.force_update(state, Timestamp::ZERO);
        }
    }
}

impl Consumer {
    /// Takes over the state of a snapshot that was `written` at that time of its writer's clock, or later.
    ///
    /// # Errors
    /// The state is inconsistent.
    pub fn restore_snapshot(
        &mut self,
        mut state: ConsumerState,
        written: Option<Timestamp>,
        now: Timestamp,
    ) -> StoreResult<()> {
        if let (Some(agreement), Some(written)) = (&mut self.agreement, written) {
            agreement.clock_offset = now.nanos().saturating_sub(written.nanos()).min(0);
            move_pending(&mut state, agreement.clock_offset);
        }
        self.restore_agreement(state)
    }

    /// The wall clock was set.
    pub fn clock_stepped(&mut self, step: ClockStep) {
        step.shift(self.last_delivery.iter_mut().chain(&mut self.last_ack));
        step.shift(self.pending_deadline.iter_mut().chain(&mut self.delete_deadline));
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
                if let Some(pin) = &mut pull.pin {
                    step.shift([&mut pin.since].into_iter().chain(&mut pin.deadline));
                }
            }
        }
        self.store.clock_stepped(step);
        if let Some(agreement) = &mut self.agreement {
            agreement.clock_stepped(step);
        }
        if !self.progress.pending.is_empty() {
            let times = self.progress.pending.values_mut().map(|pending| &mut pending.timestamp);
            step.shift(times.filter(|time| **time != NEVER_DELIVERED));
            // After a restart the times on disk are compared with the clock as it is now.
            self.record_state("setting the clock");
        }
    }
}
