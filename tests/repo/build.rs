//! What the build of the server contains, and what an edit recompiles.

use crate::files_below;
use std::fs;
use std::path::Path;

/// The folders of the root package, and of the test crates.
const ROOT_AND_TESTS: [&str; 4] = ["src/server", "tests", "benches", "examples"];

/// Returns whether Rust code embeds a Markdown file, or makes a build script depend on one.
fn depends_on_a_page(code: &str) -> bool {
    ["include_str!", "include_bytes!", "rerun-if-changed"].iter().any(|word| {
        let mut uses = code.split(word).skip(1).filter_map(|rest| rest.split(')').next());
        uses.any(|argument| argument.contains(".md") || argument.contains("docs/"))
    })
}

#[test]
fn embedded_pages_are_found_in_macros_and_build_scripts() {
    assert!(depends_on_a_page("include_str!(\n    \"docs/runbook.md\"\n)"));
    assert!(depends_on_a_page("#![doc = include_str!(\"README.md\")]"));
    assert!(depends_on_a_page("println!(\"cargo::rerun-if-changed=../docs/\");"));
    assert!(!depends_on_a_page("include_str!(\"help.txt\"); // See docs/metrics.md."));
}

#[test]
fn editing_the_manual_recompiles_no_crate_below_the_root_package() {
    let root = Path::new(env!("CARGO_MANIFEST_DIR"));
    let mut files = files_below(root);
    files.retain(|file| {
        file.extension().is_some_and(|extension| extension == "rs")
            && *file != root.join("build.rs")
            && !ROOT_AND_TESTS.iter().any(|folder| file.starts_with(root.join(folder)))
    });
    assert!(files.contains(&root.join("src/base/runbook.rs")));

    files.retain(|file| depends_on_a_page(&fs::read_to_string(file).expect("text")));
    assert!(files.is_empty(), "pass the page down in src/server/build_output.rs: {files:#?}");
}

#[test]
fn a_release_build_compiles_no_simulator() {
    const MODULES: [&str; 4] = ["sim", "simulation", "simulator", "test_cluster"];
    const GATES: [&str; 2] = ["#[cfg(test)]", "#[cfg(any(test, debug_assertions))]"];
    let root = Path::new(env!("CARGO_MANIFEST_DIR"));
    let files = ["jetstream", "cluster", "src"].map(|folder| files_below(&root.join(folder)));

    let mut simulators = 0;
    for file in files.iter().flatten() {
        if file.strip_prefix(root).expect("a prefix").iter().any(|part| part == "tests") {
            continue;
        }
        let text = fs::read_to_string(file).expect("text");
        let lines: Vec<&str> = text.lines().collect();
        for (number, line) in lines.iter().enumerate() {
            if MODULES.iter().any(|name| line.ends_with(&format!("mod {name};"))) {
                let above = lines[..number].iter().rev();
                let mut attributes = above.take_while(|it| !it.is_empty() && !it.ends_with(';'));
                assert!(attributes.any(|it| GATES.contains(it)), "{}: {line}", file.display());
                simulators += 1;
            }
        }
    }
    assert!(simulators >= 4, "{simulators} simulators");
}
