//! Turns the program of a seed into a program for real processes: the seed also chooses edges,
//! importing clients and MQTT devices, and only the faults that need no privileges remain.

use super::{Generator, Style, generate_in};
use crate::mqtt::MqttStep;
use crate::program::{Edge, FaultStep, Step};
use crate::{Fault, Program, Setup};

const TOPICS: [&str; 3] = ["t/a", "t/a", "t/b"];
const FILTERS: [&str; 3] = ["t/a", "t/+", "t/#"];
/// Only shared subscriptions match this topic, so the ledger can tell which group has got a message.
const JOBS: &str = "jobs/a";
/// A worker notices a lost pull after this many milliseconds. The usual 30 s would only make the
/// run longer.
const PULL_EXPIRES: u64 = 3_000;

/// The program of a seed for real processes.
pub fn generate_for_processes(seed: u64) -> Program {
    let Program { setup, steps } = generate_in(seed, Some(Style::Racing));
    let mut generator = Generator { state: !seed, ..Generator::default() };
    let setup = generator.choose_topology(&setup);
    let mut fleet = Fleet { servers: setup.servers + setup.edges.len(), versions: Vec::new() };
    if !generator.one_in(4) {
        generator.add_devices(&mut fleet);
    }

    for mut step in steps {
        match &mut step {
            Step::Fault(fault) => generator.adapt_fault(fault, &setup),
            Step::Work(work) => work.expires = PULL_EXPIRES,
            _ => {}
        }
        // A fault should occur while messages are in flight.
        let is_fault = matches!(step, Step::Fault(_));
        if !fleet.versions.is_empty() && (is_fault || generator.one_in(2)) {
            generator.use_device(&fleet);
            generator.use_device(&fleet);
        }
        generator.steps.push(step);
    }
    Program { setup, steps: generator.steps }
}

/// The MQTT devices of a program.
struct Fleet {
    /// The servers, with the edges.
    servers: usize,
    /// The protocol version of each device.
    versions: Vec<u8>,
}

impl Generator {
    fn choose_topology(&mut self, simulated: &Setup) -> Setup {
        let Setup { servers, seed, extra_shards, sync_interval, encrypted, .. } = *simulated;
        let mut edges = Vec::new();
        if servers > 1 && self.one_in(2) {
            edges.push(Edge::Gateway);
        }
        if self.one_in(2) {
            edges.push(Edge::Leafnode);
        }
        let mut importers = Vec::from_iter(0..servers + edges.len());
        importers.retain(|_| self.has("imports", 2) && self.one_in(2));
        Setup {
            servers,
            seed,
            extra_shards,
            sync_interval,
            encrypted,
            edges,
            importers,
            ..Setup::default()
        }
    }

    fn adapt_fault(&mut self, fault: &mut FaultStep, setup: &Setup) {
        let hits_edge = !setup.edges.is_empty() && self.one_in(3);
        if hits_edge {
            fault.on = format!("s{}", setup.servers as u64 + self.below(setup.edges.len() as u64));
        }
        fault.kind = match fault.kind {
            Fault::FullDisk | Fault::ReadError | Fault::FailedCall | Fault::SlowDisk
                if !hits_edge =>
            {
                Fault::FullDisk
            }
            Fault::LoseMessages | Fault::SlowLink => Fault::CutLink,
            kind @ (Fault::Stop
            | Fault::LameDuck
            | Fault::Kill
            | Fault::Pause
            | Fault::Isolate
            | Fault::CutLink) => kind,
            _ if hits_edge => Fault::Isolate,
            _ if setup.servers > 1 && self.one_in(3) => Fault::CutLink,
            _ => self.pick(&[Fault::Stop, Fault::Kill, Fault::Kill, Fault::Pause]),
        };
        fault.stream.clear();
        let is_cut = matches!(fault.kind, Fault::Isolate | Fault::CutLink);
        fault.choice = if is_cut { self.below(2) } else { 0 };
    }

    fn add_devices(&mut self, fleet: &mut Fleet) {
        for number in 0..2 + self.below(3) as usize {
            fleet.versions.push(self.pick(&[4, 5]));
            let steps = [self.connect_device(fleet, number), self.subscribe_device(fleet, number)];
            self.steps.extend(steps.map(Step::Mqtt));
        }
    }

    fn connect_device(&mut self, fleet: &Fleet, number: usize) -> MqttStep {
        let version = fleet.versions[number];
        MqttStep::Connect {
            device: format!("d{number}"),
            server: self.below(fleet.servers as u64) as usize,
            version,
            window: if version == 5 { self.pick(&[0, 1, 4]) } else { 0 },
            drops_after: if self.has("drops", 2) { self.pick(&[0, 2, 3, 8]) } else { 0 },
            reuses_ids: self.has("reused ids", 2) && self.one_in(2),
        }
    }

    /// A filter with a QoS that the server grants.
    fn topic_filter(&mut self, fleet: &Fleet, number: usize) -> (String, u8) {
        if fleet.versions[number] == 5 && self.has("shared subscriptions", 2) && self.one_in(2) {
            return (format!("$share/g{}/jobs/+", number / 3), 1);
        }
        (self.pick(&FILTERS).to_owned(), self.pick(&[0, 1, 1, 2, 2, 2]))
    }

    fn subscribe_device(&mut self, fleet: &Fleet, number: usize) -> MqttStep {
        let (filter, qos) = self.topic_filter(fleet, number);
        MqttStep::Subscribe { device: format!("d{number}"), filter, qos }
    }

    fn use_device(&mut self, fleet: &Fleet) {
        let number = self.below(fleet.versions.len() as u64) as usize;
        let (device, topic) = (format!("d{number}"), self.pick(&TOPICS).to_owned());
        let step = match self.below(12) {
            0 | 1 => self.connect_device(fleet, number),
            2 if self.has("absences", 2) => {
                MqttStep::Disconnect { device, is_abrupt: self.one_in(2) }
            }
            3 | 4 if self.has("more filters", 2) => self.subscribe_device(fleet, number),
            5 if self.has("more filters", 2) => {
                MqttStep::Unsubscribe { device, filter: self.topic_filter(fleet, number).0 }
            }
            6 if self.has("retained", 2) => {
                MqttStep::Clear { device, topic, qos: self.pick(&[1, 2]) }
            }
            _ => {
                let is_job = self.has("shared subscriptions", 2) && self.one_in(3);
                let retain = self.has("retained", 2) && self.one_in(3);
                MqttStep::Publish {
                    device,
                    topic: if is_job { JOBS.to_owned() } else { topic },
                    // Never retain with QoS 0: without an acknowledgement, the ledger cannot know
                    // that the message has arrived, or has replaced the previous one.
                    qos: self.pick(&[1, 2, 2, if retain { 1 } else { 0 }]),
                    retain,
                    count: self.pick(&[1, 3, 10]),
                    every: self.pick(&[0, 0, 20]),
                }
            }
        };
        self.steps.push(Step::Mqtt(step));
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn generated_programs_round_trip_as_text_and_cover_all_connection_and_fault_kinds() {
        for program in (0..10).map(generate_for_processes) {
            assert_eq!(program.to_string().parse(), Ok(program));
        }
        let all: String = (0..100).map(|seed| generate_for_processes(seed).to_string()).collect();
        let words = "leafnode gateway importers version=4 version=5 $share/ retain=true clear \
                     unsubscribe disconnect stop kill pause cut_link full_disk";
        words.split_whitespace().for_each(|word| assert!(all.contains(word), "{word}"));
    }
}
