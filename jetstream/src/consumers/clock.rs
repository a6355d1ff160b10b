//! What a consumer does when the wall clock is set: everything that runs moves along, so that requests,
//! heartbeats and waits for acknowledgements last as long as they should. Only the end of a rest
//! (`pause_until`) is a time of day and stays what it is.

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
