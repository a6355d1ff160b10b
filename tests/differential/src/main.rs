//! Runs generated programs of client operations on two sides, and reports where they differ.
//! docs/development.md says how to use it.
//!
//! [`programs`] turns a seed into steps. [`execution`] takes each step on real servers, and
//! [`comparison`] finds where the observations differ. [`search`] repeats and shrinks what differs,
//! and [`report`] prints it.

mod comparison;
mod coverage;
mod execution;
mod mode;
mod programs;
mod report;
mod search;

use clap::Parser;
use execution::{Pace, Pair};
use mode::Mode;
use programs::{Program, Theme};
use std::num::{NonZeroUsize, ParseIntError};
use std::ops::Range;
use std::path::{Path, PathBuf};
use std::process::ExitCode;
use std::{fs, io};

/// Runs generated programs on NATS_SERVER_BIN and, in the modes with Go, on NATS_PEER_BIN.
#[derive(Parser)]
struct Options {
    /// The two sides.
    mode: Mode,
    /// One program for each, as in 0..100,274.
    #[arg(long, default_value = "0..100", value_delimiter = ',', value_parser = seed_range)]
    seeds: Vec<Range<u64>>,
    /// Leaves out the seeds of these themes.
    #[arg(long, value_delimiter = ',')]
    skip: Vec<Theme>,
    /// Also reads directly after each reply, without polling, and reports the stale reads.
    #[arg(long)]
    immediate: bool,
    /// Programs that run at once, each on servers of its own.
    #[arg(long, default_value = "4")]
    jobs: NonZeroUsize,
    /// The most runs that are spent on shrinking one program.
    #[arg(long, default_value_t = 80)]
    shrink: usize,
    /// The directory for shrunk programs.
    #[arg(long, default_value = "target/differential")]
    reports: PathBuf,
    /// Runs the program in this file, and prints what each step did.
    #[arg(long)]
    replay: Option<PathBuf>,
    /// Prints the programs, and runs nothing.
    #[arg(long)]
    print: bool,
}

impl Options {
    fn seeds(&self) -> impl Iterator<Item = u64> + Send {
        let seeds = self.seeds.iter().cloned().flatten();
        seeds.filter(|seed| !self.skip.contains(&Theme::of(*seed)))
    }
}

fn seed_range(text: &str) -> Result<Range<u64>, ParseIntError> {
    match text.split_once("..") {
        Some((first, end)) => Ok(first.parse()?..end.parse()?),
        None => text.parse().map(|seed: u64| seed..seed.saturating_add(1)),
    }
}

fn main() -> ExitCode {
    let options = Options::parse();
    if options.print {
        for seed in options.seeds() {
            println!("{}", programs::generate(seed, options.mode).current());
        }
        return ExitCode::SUCCESS;
    }

    let is_same = match &options.replay {
        Some(file) => replay(&options, file),
        None => search::run(&options),
    };
    match is_same {
        Ok(true) => ExitCode::SUCCESS,
        Ok(false) => ExitCode::FAILURE,
        Err(error) => {
            eprintln!("{error}");
            ExitCode::from(2)
        }
    }
}

/// Runs a saved program, and returns whether both sides did the same.
fn replay(options: &Options, file: &Path) -> io::Result<bool> {
    let program: Program = fs::read_to_string(file)?.parse()?;
    let run = Pair::new(options.mode, options.immediate)?.run(&program, Pace::CAREFUL)?;
    for (step, observation) in program.steps.iter().zip(&run.observations) {
        println!("{step}\n    {observation}");
    }
    for difference in &run.differences {
        println!("{difference}");
    }
    for sentence in &run.deliberate {
        println!("deliberate: {sentence}");
    }
    for sentence in &run.recreations {
        println!("recreated a consumer after: {sentence}");
    }
    if let Some(divergence) = &run.divergence {
        println!("ended by: {}\n{}", divergence.cause, divergence.difference);
    }
    Ok(run.differences.is_empty())
}
