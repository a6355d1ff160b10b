//! `.ci/sweep` gives new seeds to every test that takes them from `SEEDS`.

use super::layers::{files, source_of};
use super::read;
use std::path::Path;

#[test]
fn the_ci_sweep_runs_every_module_with_seeded_tests() {
    let script = read(".ci/sweep");
    let (_, rest) = script.split_once("counts=(").expect("the list of simulations");
    let (list, _) = rest.split_once(')').expect("the end of the list");
    // Each entry is PROGRAM/FILTER=COUNT.
    let entries = list.split_whitespace().map(|entry| entry.split_once('=')?.0.split_once('/'));
    let filters: Vec<(&str, &str)> = entries.map(|entry| entry.expect("an entry")).collect();

    let mut seeded = 0;
    for dir in ["src", "cluster", "jetstream"] {
        for (path, text) in files(&Path::new(env!("CARGO_MANIFEST_DIR")).join(dir)) {
            if !text.contains("seeds::chosen(") && !text.contains("run_seeds") {
                continue;
            }
            // Such a file runs the seeds for the tests of other modules.
            if text.contains("fn run_seeds") && !text.contains("#[test]") {
                continue;
            }
            let selects = |(library, filter): &(&str, &str)| {
                path.strip_prefix(source_of(library)).is_ok_and(|file| {
                    let module = file.to_string_lossy().replace(".rs", "/").replace('/', "::");
                    module.contains(filter) || text.contains(&format!("{filter}() {{"))
                })
            };
            assert!(filters.iter().any(selects), "{} is not run", path.display());
            seeded += 1;
        }
    }
    assert!(seeded > 10, "only {seeded} modules take seeds");
}
