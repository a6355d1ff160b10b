//! What a search has found, grouped by signature.

use crate::comparison::Difference;
use crate::coverage::Coverage;
use crate::execution::Run;
use crate::programs::Program;
use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet};
use std::path::Path;
use std::{fmt, fs, io};

/// The seeds that showed each signature or sentence.
type Groups = BTreeMap<String, BTreeSet<u64>>;

/// The totals of all programs.
#[derive(Default)]
pub struct Report {
    programs: usize,
    finished_programs: usize,
    /// The finished programs in which a consumer was recreated.
    repaired_programs: usize,
    generated_steps: usize,
    compared_steps: usize,
    coverage: Coverage,
    deliberate: Groups,
    recreations: Groups,
    /// The programs that ended early, each under one cause.
    ended: Groups,
    unrepeated: Groups,
    confirmed: Groups,
    /// The number of steps that were followed by immediate reads.
    read_steps: usize,
    /// How often each kind of immediate read was stale, on the left and on the right.
    stale_reads: BTreeMap<String, [usize; 2]>,
}

impl Report {
    /// Counts the last run of a seed's program.
    pub fn add_run(&mut self, seed: u64, program: &Program, run: &Run) {
        self.programs += 1;
        self.generated_steps += program.steps.len();
        self.compared_steps += run.observations.len();
        for (step, observation) in program.steps.iter().zip(&run.observations) {
            self.coverage.add(step, observation);
        }
        for sentence in &run.deliberate {
            add(&mut self.deliberate, sentence, seed);
        }
        for sentence in &run.recreations {
            add(&mut self.recreations, sentence, seed);
        }
        match &run.divergence {
            Some(divergence) => add(&mut self.ended, divergence.cause, seed),
            None => {
                self.finished_programs += 1;
                self.repaired_programs += usize::from(!run.recreations.is_empty());
            }
        }
    }

    /// Counts the immediate reads of a run.
    pub fn add_stale_reads(&mut self, run: &Run) {
        self.read_steps += run.stale_reads.len();
        for stale in &run.stale_reads {
            for (side, kinds) in stale.kinds().into_iter().enumerate() {
                for kind in kinds {
                    self.stale_reads.entry(kind).or_default()[side] += 1;
                }
            }
        }
    }

    /// Notes a difference that a slower run did not show again.
    pub fn add_unrepeated(&mut self, seed: u64, difference: &Difference) {
        add(&mut self.unrepeated, &difference.signature, seed);
    }

    /// Records a confirmed difference, and returns whether it is the first with its signature.
    pub fn confirm(&mut self, seed: u64, difference: &Difference) -> bool {
        let is_first = !self.is_confirmed(difference);
        add(&mut self.confirmed, &difference.signature, seed);
        is_first
    }

    /// Returns whether a difference with the same signature is already confirmed.
    pub fn is_confirmed(&self, difference: &Difference) -> bool {
        self.confirmed.contains_key(&difference.signature)
    }

    /// Returns whether programs have run, and no difference is confirmed.
    pub fn has_passed(&self) -> bool {
        self.programs > 0 && self.confirmed.is_empty()
    }
}

/// Prints a difference with its program, and saves both for `--replay`.
pub fn publish(file: &Path, program: &Program, difference: &Difference) -> io::Result<()> {
    let text = format!("{program}{difference}");
    println!("=== {}\n{text}", file.display());
    fs::write(file, text)
}

fn add(groups: &mut Groups, name: &str, seed: u64) {
    groups.entry(name.into()).or_default().insert(seed);
}

impl fmt::Display for Report {
    fn fmt(&self, out: &mut fmt::Formatter) -> fmt::Result {
        writeln!(out, "{}", self.coverage)?;
        if self.read_steps > 0 {
            writeln!(out, "{} steps were followed by immediate reads", self.read_steps)?;
        }
        for (kind, [left, right]) in &self.stale_reads {
            writeln!(out, "stale: {kind} ({left} times left, {right} times right)")?;
        }
        for (title, groups) in [
            ("deliberate", &self.deliberate),
            ("recreated a consumer after", &self.recreations),
            ("ended by", &self.ended),
            ("did not repeat", &self.unrepeated),
            ("DIFFERENT", &self.confirmed),
        ] {
            let mut groups = Vec::from_iter(groups);
            groups.sort_by_key(|(_, seeds)| Reverse(seeds.len()));
            for (name, seeds) in groups {
                let first: Vec<_> = seeds.iter().take(3).collect();
                writeln!(out, "{title}: {name} ({} programs, as {first:?})", seeds.len())?;
            }
        }
        let Report { programs, finished_programs, compared_steps, generated_steps, .. } = self;
        let percent = 100 * finished_programs / programs.max(&1);
        write!(out, "{finished_programs} of {programs} programs ran to their end ({percent} %), ")?;
        write!(out, "{} of them with a recreated consumer, ", self.repaired_programs)?;
        write!(out, "{compared_steps} of {generated_steps} steps compared, ")?;
        write!(out, "{} kinds of difference", self.confirmed.len())
    }
}
