//! The phases of programs in lockstep. They are longer than racing phases because the model's
//! verdicts, unlike the ledger's, do not weaken with every step.

use super::{Generator, Operation, Style, vocabulary};
use crate::program::{FaultStep, Step};

impl Generator {
    pub(super) fn add_lockstep_phases(&mut self) {
        // Use a single phase if a fault may lose data: a mirror may then stop, and the model could
        // not resume after the next check.
        let may_end = !self.faults.is_empty() && !self.spares_data;
        let is_short = may_end || self.servers > 1 || self.style == Style::Portable;
        let phases = if is_short { 1 } else { self.pick(&[1, 1, 1, 1, 2, 2, 5]) };
        for phase in 0..phases {
            if phase > 0 {
                self.steps.push(Step::Check {});
            }
            self.add_lockstep_phase();
        }
        // The clients race on the state that lockstep has built.
        if !self.faults.is_empty() && self.one_in(12) {
            self.steps.extend([Step::Check {}, Step::Race {}]);
            self.add_racing_phase();
        }
    }

    fn add_lockstep_phase(&mut self) {
        self.has_begun = true;
        self.has_replaced_stream = false;
        self.fill();
        if self.consumers.len() < 2 {
            self.add_consumer();
        }

        let mut actions = vec![Generator::operate as Operation; 5];
        actions.extend([Generator::publish as Operation; 6]);
        actions.extend([Generator::wait, Generator::wait, Generator::get, Generator::add_reader]);
        actions.extend([Generator::inspect, Generator::inspect, Generator::remove_some]);
        if !self.faults.is_empty() {
            actions.extend([Generator::fault as Operation; 1]);
        }
        for _ in 0..8 + self.below(
            if self.servers == 1 && (self.spares_data || self.faults.is_empty()) { 20 } else { 6 },
        ) {
            self.pick(&actions)(self);
        }
        if !self.faults.is_empty() {
            self.fault();
        }
    }

    /// Adds a consumer to a stream that is already in use, so that the consumer's start position
    /// matters.
    fn add_reader(&mut self) {
        if self.consumers.len() < 4 {
            self.add_consumer();
        }
    }

    /// Removes messages whatever the workload is, so that streams have gaps.
    fn remove_some(&mut self) {
        let removals: [Operation; 3] =
            [Generator::purge, Generator::delete_message, Generator::lower_limit];
        self.pick(&removals)(self);
    }

    /// Adds the reads whose replies only the model can judge.
    fn inspect(&mut self) {
        let stream = self.any_stream();
        let request = self.one_setting(vocabulary::STREAM_DETAILS, stream).into();
        self.steps.push(Step::Call { api: format!("STREAM.INFO.{stream}"), request });

        let stream = self.any_origin();
        if self.streams[stream]["allow_direct"] == true && !self.streams.contains_key("M") {
            for _ in 0..2 {
                let request = self.one_setting(vocabulary::GET_MANY, stream).into();
                self.steps.push(Step::Get { stream: stream.to_owned(), direct: true, request });
            }
        }
        if self.style != Style::Portable {
            let api = format!("CONSUMER.UNACKED.{}", self.any_consumer());
            let request = self.one_setting(vocabulary::UNACKED, stream).into();
            self.steps.push(Step::Call { api, request });
        }
    }

    /// Adds a fault, with requests at its start, and perhaps at its end.
    pub(super) fn interrupt(&mut self, mut fault: FaultStep) {
        fault.after = self.pick(&[0, 0, 10, 20, 50]);
        let millis = (fault.after + fault.millis).saturating_sub(20);
        self.steps.push(Step::Fault(fault));
        if self.one_in(4) {
            self.steps.push(Step::Wait { millis });
        }
        let requests: [Operation; 4] =
            [Generator::publish, Generator::publish, Generator::purge, Generator::delete_message];
        for _ in 0..self.below(3) {
            let request = self.pick(&requests);
            self.nest(request);
        }
    }
}
