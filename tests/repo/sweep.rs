//! `.ci/sweep` gives new seeds to every test that takes them from `SEEDS`.

use super::layers::files;
use super::read;
use std::path::Path;

#[test]
fn the_sweep_runs_each_module_that_takes_seeds() {
    let script = read(".ci/sweep");
    let (_, rest) = script.split_once("counts=(").expect("the list of simulations");
    let (list, _) = rest.split_once(')').expect("the end of the list");
    let entries = list.split_whitespace().map(|entry| entry.split_once('=').expect("FILTER=COUNT"));
    let filters: Vec<&str> = entries.map(|(filter, _)| filter).collect();

    let mut seeded = 0;
    for dir in ["src", "cluster/src", "jetstream/src"] {
        let root = Path::new(env!("CARGO_MANIFEST_DIR")).join(dir);
        for (path, text) in files(&root) {
            if !text.contains("seeds::chosen(") && !text.contains("run_seeds") {
                continue;
            }
            let file = path.strip_prefix(&root).expect("below the root").to_string_lossy();
            let module = file.replace(".rs", "/").replace('/', "::");
            let selects =
                |filter: &&str| module.contains(filter) || text.contains(&format!("{filter}() {{"));
            assert!(filters.iter().any(selects), "{module} is not run");
            seeded += 1;
        }
    }
    assert!(seeded > 10, "only {seeded} modules take seeds");
}
