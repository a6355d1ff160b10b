//! `.ci/sweep` gives new seeds to every test that takes them from a variable.

use super::layers::files;
use super::read;
use std::path::Path;

#[test]
fn the_sweep_sets_each_variable_of_seeds_and_runs_its_tests() {
    let script = read(".ci/sweep");
    let filters: Vec<&str> = script.split_whitespace().filter(|it| it.ends_with("::")).collect();
    for dir in ["src", "cluster/src", "jetstream/src"] {
        let root = Path::new(env!("CARGO_MANIFEST_DIR")).join(dir);
        for (path, text) in files(&root) {
            let file = path.strip_prefix(&root).expect("below the root").to_string_lossy();
            let module = file.replace(".rs", "/").replace('/', "::");
            for name in text.split('"').filter_map(|it| it.strip_suffix("_SEEDS")) {
                assert!(script.contains(&format!(" {name}=")), "{name}_SEEDS is not set");
                assert!(filters.iter().any(|it| module.contains(*it)), "{module} is not run");
            }
        }
    }
}
