//! Runs the programs of many seeds, repeats those that differ, and shrinks one for each signature.

use crate::Options;
use crate::comparison::{Difference, Divergence};
use crate::execution::{Pace, Pair};
use crate::programs::{self, Program};
use crate::report::{self, Report};
use parking_lot::Mutex;
use std::{fs, io, iter, thread};

/// Runs all seeds, prints the report, and returns whether the sides did the same.
pub fn run(options: &Options) -> io::Result<bool> {
    fs::create_dir_all(&options.reports)?;
    let seeds = Mutex::new(options.seeds());
    let report = Mutex::new(Report::default());
    let work = || {
        let pair = Pair::new(options.mode, options.immediate)?;
        let mut job = Job { options, report: &report, pair };
        iter::from_fn(|| seeds.lock().next()).try_for_each(|seed| job.examine(seed))
    };
    let result = thread::scope(|scope| {
        let jobs: Vec<_> = (0..options.jobs.get()).map(|_| scope.spawn(work)).collect();
        jobs.into_iter().try_for_each(|job| job.join().expect("no job panics"))
    });

    let report = report.lock();
    println!("{report}");
    result.map(|()| report.has_passed())
}

/// One thread of the search, with its servers.
struct Job<'a> {
    options: &'a Options,
    report: &'a Mutex<Report>,
    pair: Pair,
}

impl Job<'_> {
    fn examine(&mut self, seed: u64) -> io::Result<()> {
        let program = programs::generate(seed, self.options.mode).current();
        for difference in self.repeated_differences(seed, &program)? {
            if self.report.lock().confirm(seed, &difference) {
                let name = format!("{:?}-{seed}-{}.txt", self.options.mode, difference.step);
                let (program, difference) = self.shrink(seed, difference)?;
                report::publish(&self.options.reports.join(name), &program, &difference)?;
            }
        }
        Ok(())
    }

    /// Reruns a program at slower paces while it shows a new difference. Returns the differences
    /// that the last two runs had in common, and those whose signatures are already confirmed.
    fn repeated_differences(
        &mut self,
        seed: u64,
        program: &Program,
    ) -> io::Result<Vec<Difference>> {
        let mut run = self.pair.run(program, Pace::QUICK)?;
        // Count the stale reads of the first run only. Only our server's stale reads cause a rerun,
        // so counting reruns would bias the totals.
        self.report.lock().add_stale_reads(&run);
        let mut suspected = Vec::new();
        for pace in [Pace::CAREFUL, Pace::SLOW] {
            if run.differences.iter().all(|it| self.report.lock().is_confirmed(it)) {
                break;
            }
            suspected = run.differences;
            run = self.pair.run(program, pace)?;
            for gone in suspected.iter().filter(|it| !is_among(it, &run.differences)) {
                self.report.lock().add_unrepeated(seed, gone);
            }
        }

        if let Some(Divergence { cause, difference }) = &run.divergence {
            let taken = Program { steps: program.steps[..difference.step].to_vec() };
            let file =
                self.options.reports.join(format!("{:?}-{seed}-ended.txt", self.options.mode));
            fs::write(file, format!("{taken}ended by: {cause}\n{difference}"))?;
        }

        let mut report = self.report.lock();
        report.add_run(seed, program, &run);
        let counts = |it: &Difference| is_among(it, &suspected) || report.is_confirmed(it);
        let (repeated, new): (Vec<_>, Vec<_>) = run.differences.into_iter().partition(counts);
        for difference in new {
            println!(
                "=== seed {seed} differs in another way each time, which does not count\n{difference}"
            );
            report.add_unrepeated(seed, &difference);
        }
        Ok(repeated)
    }

    /// Returns the smallest program found that has a difference with the same signature.
    fn shrink(
        &mut self,
        seed: u64,
        mut difference: Difference,
    ) -> io::Result<(Program, Difference)> {
        let mut tree = programs::generate(seed, self.options.mode);
        let mut smallest = tree.current();
        smallest.steps.truncate(difference.step);

        let mut runs = 0;
        let mut has_candidate = tree.simplify();
        while has_candidate && runs < self.options.shrink {
            let mut candidate = tree.current();
            candidate.steps.truncate(smallest.steps.len());
            if candidate != smallest {
                runs += 1;
                let mut found = self.pair.run(&candidate, Pace::QUICK)?.differences.into_iter();
                let Some(same) = found.find(|it| it.signature == difference.signature) else {
                    has_candidate = tree.complicate() || tree.simplify();
                    continue;
                };
                candidate.steps.truncate(same.step);
                smallest = candidate;
                difference = same;
            }
            has_candidate = tree.simplify();
        }
        Ok((smallest, difference))
    }
}

fn is_among(difference: &Difference, others: &[Difference]) -> bool {
    others.iter().any(|other| other.repeats(difference))
}
