//! Handles steps of the wall clock: all timers are shifted, so that requests, heartbeats and ack waits keep their
//! duration. Only `pause_until` is an absolute time and stays.

use super::subject_order::NEVER_DELIVERED;
use super::{Consumer, Mode};
use crate::clock::ClockStep;

impl Consumer {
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
        if !self.progress.pending.is_empty() {
            let times = self.progress.pending.values_mut().map(|pending| &mut pending.timestamp);
            step.shift(times.filter(|time| **time != NEVER_DELIVERED));
            // After a restart the times on disk are compared with the clock as it is now.
            self.record_state("setting the clock");
        }
    }
}
