//! The swarm test on simulated servers. `docs/internals/swarm.md` explains the variables:
//! `SEEDS`, `WITH`, `PROGRAM`, `SHRINK` and `SIMULATION_LOG`.

mod blind_spots;
mod coverage;
mod simulator;

use jetstream_util::seeds;
use simulator::Simulator;
use std::ops::Range;
use std::path::Path;
use std::sync::LazyLock;
use std::{env, fs};
use swarm::{Fault, Kind, KnownDefect, Program, Setup, Tally, Violation, generate, shrink};

const USUAL_SEEDS: Range<u64> = 22..44;

/// The runs that the shrinker may use for one failure, unless `SHRINK` says otherwise.
const SHRINK_RUNS: usize = 400;

/// The percentage of uncertain verdicts, on messages and on deliveries, must be lower than this.
const UNCERTAIN_PERCENT: u64 = 10;

/// That limit applies to the usual seeds, and to sweeps of at least this many seeds. In a smaller
/// sweep, the share depends on how many of the programs happen to race.
const REPRESENTATIVE_SEEDS: usize = 1_000;

/// Returns the outcome of a program, and its log.
fn simulate(program: &Program, tally: &mut Tally) -> (Result<(), Violation>, String) {
    let mut simulator = Simulator::new(&program.setup);
    let mut own = Tally::default();
    let mut outcome = swarm::run(program, &mut simulator, &mut own);
    tally.merge(&own);
    let uncertain = own.sum("messages: uncertain") + own.sum("deliveries: uncertain");
    if outcome.is_ok() && program.is_calm() && uncertain > 0 {
        let text = format!("{uncertain} verdicts are uncertain without a fault");
        outcome = Err(Violation::new(Kind::Uncertain, "", text));
    }
    (outcome, simulator.log())
}

fn violation_of(program: &Program) -> Option<Violation> {
    simulate(program, &mut Tally::default()).0.err()
}

fn read_program(path: &Path) -> Program {
    let text = fs::read_to_string(path).map_err(|error| error.to_string());
    text.and_then(|text| text.parse()).unwrap_or_else(|error| panic!("{}: {error}", path.display()))
}

fn defect_name(violation: &Violation) -> Option<&'static str> {
    static DEFECTS: LazyLock<Vec<KnownDefect>> = LazyLock::new(KnownDefect::all);
    DEFECTS.iter().find(|defect| defect.explains(violation)).map(|defect| defect.name.as_str())
}

/// Shrinks a failing program, saves the result, and prints the command that replays it.
fn explain(program: Program, violation: &Violation, runs: usize) {
    let is_same = |other: Violation| {
        (other.kind, &other.stream) == (violation.kind, &violation.stream)
            && defect_name(&other) == defect_name(violation)
    };
    let program = shrink(program, runs, |candidate| violation_of(candidate).is_some_and(is_same));
    let violation = violation_of(&program).expect("a program runs the same way twice");

    let path =
        Path::new(env!("CARGO_TARGET_TMPDIR")).join(format!("swarm-{}.txt", program.setup.seed));
    let text = format!("# {}\n{program}", violation.to_string().replace('\n', " "));
    fs::write(&path, &text).expect("the target directory is writable");
    println!("{text}PROGRAM={} cargo test -p swarm --test simulated generated\n", path.display());
}

#[test]
fn generated_programs_break_no_rule() {
    let mut programs: Vec<Program> = match env::var_os("PROGRAM") {
        Some(path) => vec![read_program(Path::new(&path))],
        None => seeds::chosen(USUAL_SEEDS).into_iter().map(generate).collect(),
    };
    let words = env::var("WITH").unwrap_or_default();
    programs.retain(|program| {
        let has = |word: &str| program.to_string().contains(word);
        words
            .split_whitespace()
            .all(|it| it.strip_prefix('-').map_or_else(|| has(it), |it| !has(it)))
    });
    assert!(!programs.is_empty(), "no program has {words}");
    let shrink_runs = env::var("SHRINK").ok().map(|runs| runs.parse().expect("a number"));
    let is_usual = !seeds::are_chosen() && env::var_os("PROGRAM").is_none();
    let is_single = programs.len() == 1;
    let has_statistics = words.is_empty()
        && ((is_usual && seeds::includes_long_tests()) || programs.len() >= REPRESENTATIVE_SEEDS);

    let (mut tally, mut failed) = (Tally::default(), Vec::new());
    for program in programs {
        let seed = program.setup.seed;
        let (outcome, log) = simulate(&program, &mut tally);
        if env::var_os("SIMULATION_LOG").is_some() {
            println!("{program}{log}");
        }
        let Err(violation) = outcome else {
            tally.add("runs: passed", 1);
            continue;
        };

        // A single program fails also for a known defect, so that the defect can be studied.
        if let Some(name) = defect_name(&violation)
            && !is_single
        {
            println!("seed {seed} has the known defect {name}: {violation}");
            tally.add(format!("runs: {name}"), 1);
            continue;
        }
        println!("seed {seed} fails: {violation}");
        let is_first = failed.is_empty() && env::var_os("PROGRAM").is_none();
        let runs = shrink_runs.unwrap_or(if is_first { SHRINK_RUNS } else { 0 });
        if runs > 0 {
            explain(program, &violation, runs);
        }
        failed.push(seed);
    }

    println!("{tally}");
    assert!(failed.is_empty(), "failed seeds: {failed:?}");
    for subject in ["messages", "deliveries"] {
        let is_weak = has_statistics && tally.uncertain_percent(subject) >= UNCERTAIN_PERCENT;
        assert!(!is_weak, "too many verdicts on {subject} are uncertain");
    }
}

/// Searches further seeds for each kind of fault, because the usual seeds are too few to include
/// the rare kinds.
#[test]
#[ignore = "long"]
fn each_fault_is_injected_and_breaks_no_rule() {
    let mut tally = Tally::default();
    for fault in Fault::ALL.into_iter().rev() {
        let name = serde_json::json!(fault).to_string();
        let mut programs =
            (USUAL_SEEDS.end..2_000).map(generate).filter(|it| it.to_string().contains(&name));
        while tally.sum(&format!("fault: {fault:?}")) == 0 {
            let program = programs.next().unwrap_or_else(|| panic!("no program injects {name}"));
            assert_eq!(simulate(&program, &mut tally).0, Ok(()), "seed {}", program.setup.seed);
        }
    }
}

/// Searches further seeds, because few of the usual seeds race in a cluster.
#[test]
#[ignore = "long"]
fn servers_with_different_clocks_or_protocols_break_no_rule() {
    let kinds: [fn(&Setup) -> bool; 3] = [
        |setup| setup.clocks_ahead.iter().any(|millis| (1..60_000).contains(millis)),
        |setup| setup.clocks_ahead.iter().any(|millis| *millis > 60_000),
        |setup| setup.has_go_peer,
    ];
    for is_wanted in kinds {
        let programs = (USUAL_SEEDS.end..).map(generate).filter(|it| is_wanted(&it.setup));
        for program in programs.take(2) {
            assert_eq!(violation_of(&program), None, "seed {}", program.setup.seed);
        }
    }
}

/// Meanwhile, clients publish, acknowledge, and swap the values of a bucket.
#[test]
#[ignore = "long"]
fn replicas_catch_up_and_agree_when_each_server_is_killed_under_load() {
    let program = r#"
        setup servers=3 compact_after=8 fast_elections=true
        stream name="A" config={"num_replicas":3}
        stream name="B" config={"num_replicas":3,"max_msgs_per_subject":3}
        consumer name="A.c" config={"ack_wait":1000000000}
        work consumer="A.c" answers=["ack_sync","ack_sync","nak"]
        publish subject="A.*" count=120 every=100 headers={"Nats-Msg-Id":"a"}
        publish subject="B.*" count=120 every=100 headers={"Nats-Expected-Last-Subject-Sequence":"last"}
        fault kind="kill" on="s0" after=500 millis=3000
        fault kind="kill" on="s1" after=4500 millis=3000
        fault kind="kill" on="s2" after=8500 millis=3000
    "#;
    let (outcome, log) = simulate(&program.parse().expect("a program"), &mut Tally::default());
    assert_eq!(outcome, Ok(()));
    assert!(log.contains("stream 'A > A': caught up with its leader"), "{log}");
}

#[test]
#[ignore = "long"]
fn a_program_runs_the_same_way_twice() {
    for program in (0..2).map(generate) {
        let run = || simulate(&program, &mut Tally::default());
        assert!(run() == run(), "{program}");
    }
}

#[test]
#[ignore = "long"]
fn the_programs_of_fixed_defects_pass() {
    let dir = concat!(env!("CARGO_MANIFEST_DIR"), "/regressions");
    for entry in fs::read_dir(dir).expect(dir) {
        let path = entry.expect(dir).path();
        assert_eq!(violation_of(&read_program(&path)), None, "{}", path.display());
    }
}

/// The file of a fixed defect must be deleted, because the file would hide a regression.
#[test]
fn each_known_defect_still_occurs() {
    for defect in KnownDefect::all() {
        // Try several seeds, because a change in the server can move the timing that a defect needs
        // to another seed.
        let occurs = (defect.program.setup.seed..).take(50).any(|seed| {
            let mut program = defect.program.clone();
            program.setup.seed = seed;
            violation_of(&program).is_some_and(|violation| defect.explains(&violation))
        });
        assert!(occurs, "known_defects/{}.txt passes now: move it to regressions", defect.name);
    }
}
