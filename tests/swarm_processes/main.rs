//! The swarm test on real processes, with imports, leafnodes, gateways and MQTT.
//! `docs/internals/swarm.md` explains the variables: `SEEDS`, `WITH`, `PROGRAM`, `SHRINK`, `JOBS`
//! and `SIMULATION_LOG`.

mod clients;
mod file_size;
mod mqtt;
mod processes;
mod socket;
mod topology;

use jetstream_util::seeds;
use parking_lot::Mutex;
use processes::Processes;
use std::ops::Range;
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::path::{Path, PathBuf};
use std::sync::LazyLock;
use std::time::Instant;
use std::{env, fs, thread};
use swarm::{
    Kind, KnownDefect, Program, Tally, Violation, generate_for_processes, generate_portable, shrink,
};

const DIRECTORY: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/tests/swarm_processes");

/// The programs that run at once, unless `JOBS` says otherwise. A run mostly waits.
const JOBS: usize = 3;

/// The seeds that run against the Go server.
const PORTABLE_SEEDS: Range<u64> = 0..12;

fn number(variable: &str) -> Option<usize> {
    env::var(variable).ok().map(|value| value.parse().expect(variable))
}

fn read_program(path: PathBuf) -> (String, Program) {
    let text = fs::read_to_string(&path).map_err(|error| error.to_string());
    let program = text.and_then(|text| text.parse());
    let name = path.file_stem().expect("a file").to_string_lossy().into_owned();
    (name, program.unwrap_or_else(|error| panic!("{}: {error}", path.display())))
}

/// The programs with their names. The usual programs are files, so that a change of the generator
/// changes neither their duration nor what they cover.
fn chosen_programs() -> Vec<(String, Program)> {
    let mut programs: Vec<(String, Program)> = if let Some(path) = env::var_os("PROGRAM") {
        vec![read_program(path.into())]
    } else if seeds::are_chosen() {
        let seeds = seeds::chosen([]).into_iter();
        seeds.map(|seed| (seed.to_string(), generate_for_processes(seed))).collect()
    } else {
        let files = fs::read_dir(format!("{DIRECTORY}/programs")).expect(DIRECTORY);
        files.map(|entry| read_program(entry.expect(DIRECTORY).path())).collect()
    };
    let words = env::var("WITH").unwrap_or_default();
    programs.retain(|(_, it)| words.split_whitespace().all(|word| it.to_string().contains(word)));
    assert!(!programs.is_empty(), "no program has {words}");
    programs
}

/// Returns the outcome of a program, and its log.
fn execute(
    program: &Program,
    peer: Option<&Path>,
    tally: &mut Tally,
) -> (Result<(), Violation>, String) {
    let mut log = String::new();
    // The harness panics if a server does not start, or has logged a panic of its own.
    let outcome = catch_unwind(AssertUnwindSafe(|| {
        let mut processes = Processes::start(&program.setup, peer);
        let outcome = swarm::run(program, &mut processes, tally);
        log = processes.log();
        outcome
    }));
    let failure = || Violation::new(Kind::Panic, "", "the harness has panicked: see above");
    (outcome.unwrap_or_else(|_| Err(failure())), log)
}

fn defect_name(violation: &Violation) -> Option<&'static str> {
    static DEFECTS: LazyLock<Vec<KnownDefect>> = LazyLock::new(KnownDefect::all);
    DEFECTS.iter().find(|defect| defect.explains(violation)).map(|defect| defect.name.as_str())
}

fn save(name: &str, text: &str) -> String {
    let path = Path::new(env!("CARGO_TARGET_TMPDIR")).join(format!("swarm-processes-{name}"));
    fs::write(&path, text).expect("the target directory is writable");
    path.display().to_string()
}

/// Prints a failing program, and the command that replays the program.
fn explain(name: &str, program: Program, peer: Option<&Path>, violation: &Violation, log: &str) {
    let program = shrink(program, number("SHRINK").unwrap_or(0), |candidate| {
        execute(candidate, peer, &mut Tally::default()).0.is_err_and(|it| it.kind == violation.kind)
    });
    let text = format!("# {}\n{program}", violation.to_string().replace('\n', " "));
    println!(
        "{text}The log of the run is {}.\n\
         Real time is not deterministic, so a replay may need several attempts:\n\
         PROGRAM={} cargo test --test swarm_processes -- --include-ignored\n",
        save(&format!("{name}.log"), log),
        save(&format!("{name}.txt"), &text),
    );
}

#[test]
#[ignore = "long"]
fn programs_break_no_rule_on_real_processes() {
    run_all(chosen_programs(), None);
}

/// Checks the model itself, if `NATS_PEER_BIN` names the Go server.
#[test]
#[ignore = "long"]
fn the_model_predicts_the_go_server() {
    for peer in support::harness::peer_programs() {
        let programs = match env::var_os("PROGRAM") {
            Some(path) => vec![read_program(path.into())],
            None => Vec::from_iter(
                seeds::chosen(PORTABLE_SEEDS)
                    .into_iter()
                    .map(|it| (format!("go-{it}"), generate_portable(it))),
            ),
        };
        run_all(programs, Some(&peer));
    }
}

fn run_all(programs: Vec<(String, Program)>, peer: Option<&Path>) {
    // A single program fails even if its defect is known, so that the defect can be studied.
    let is_sweep = seeds::are_chosen() && programs.len() > 1;
    let waiting = Mutex::new(programs.into_iter());
    let next = || waiting.lock().next();
    let (total, failed) = (Mutex::new(Tally::default()), Mutex::new(Vec::new()));

    let work = || {
        while let Some((name, program)) = next() {
            let (start, mut tally) = (Instant::now(), Tally::default());
            let (outcome, log) = execute(&program, peer, &mut tally);
            total.lock().merge(&tally);
            if env::var_os("SIMULATION_LOG").is_some() {
                println!("the log of {name} is {}", save(&format!("{name}.log"), &log));
            }
            let Err(violation) = outcome else {
                println!("{name} has passed in {:.0?}", start.elapsed());
                continue;
            };
            if let Some(defect) = defect_name(&violation)
                && is_sweep
            {
                println!("{name} has the known defect {defect}: {violation}");
                continue;
            }
            println!("{name} fails: {violation}");
            explain(&name, program, peer, &violation, &log);
            failed.lock().push(name);
        }
    };
    thread::scope(|scope| {
        for _ in 0..number("JOBS").unwrap_or(JOBS) {
            scope.spawn(work);
        }
    });

    println!("{}", total.into_inner());
    let failed = failed.into_inner();
    assert!(failed.is_empty(), "failed programs: {failed:?}");
}
