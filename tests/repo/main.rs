//! Rules of the repository itself: layers, packaging, documents and ledgers.

mod build;
mod configuration;
mod documents;
mod layers;
mod packaging;
mod parity;
mod store_layers;
mod structure;
mod sweep;

use std::fs;
use std::path::{Path, PathBuf};

/// The text of a file of the repository.
fn read(path: &str) -> String {
    fs::read_to_string(Path::new(env!("CARGO_MANIFEST_DIR")).join(path)).expect(path)
}

/// The Rust and Markdown files below `dir`.
fn files_below(dir: &Path) -> Vec<PathBuf> {
    /// Folders that builds, fuzzers and package managers fill.
    const GENERATED: [&str; 4] = ["target", "node_modules", "corpus", "artifacts"];
    let mut found = Vec::new();
    for entry in fs::read_dir(dir).expect("a directory") {
        let entry = entry.expect("an entry");
        let (path, name) = (entry.path(), entry.file_name().to_string_lossy().into_owned());
        if entry.file_type().expect("a type").is_dir() {
            if !GENERATED.contains(&name.as_str()) && !name.starts_with('.') {
                found.extend(files_below(&path));
            }
        } else if name.ends_with(".rs") || name.ends_with(".md") {
            found.push(path);
        }
    }
    found
}
