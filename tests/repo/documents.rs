//! The repository stands on its own: a reader can open every document that it names.

use std::fs;
use std::path::{Path, PathBuf};

/// Folders that builds, fuzzers and package managers fill.
const GENERATED: [&str; 5] = [".git", "target", "node_modules", "corpus", "artifacts"];

fn sources(dir: &Path, found: &mut Vec<PathBuf>) {
    for entry in fs::read_dir(dir).expect("a directory") {
        let entry = entry.expect("an entry");
        let (path, name) = (entry.path(), entry.file_name().to_string_lossy().into_owned());
        if entry.file_type().expect("a type").is_dir() {
            if !GENERATED.contains(&name.as_str()) && !name.starts_with('.') {
                sources(&path, found);
            }
        } else if name.ends_with(".rs") || name.ends_with(".md") {
            found.push(path);
        }
    }
}

/// The relative paths of Markdown files in a text.
fn cited(text: &str) -> impl Iterator<Item = &str> {
    text.split(|c: char| !c.is_ascii_alphanumeric() && !"/._-:".contains(c))
        .map(|word| word.trim_end_matches(['.', ':']))
        .filter(|word| word.len() > 3 && word.ends_with(".md") && !word.contains("://"))
}

#[test]
fn citations_are_found_in_links_and_sentences() {
    let text = "See [it](../README.md#top), docs/limits.md. Not https://example.com/README.md.";
    assert_eq!(cited(text).collect::<Vec<_>>(), ["../README.md", "docs/limits.md"]);
}

#[test]
fn every_cited_document_exists() {
    let root = Path::new(env!("CARGO_MANIFEST_DIR"));
    let mut files = Vec::new();
    sources(root, &mut files);
    files.retain(|file| !file.ends_with(file!()));
    let mut missing = Vec::new();
    for file in &files {
        let text = fs::read_to_string(file).expect("text");
        let exists = |name| root.join(name).exists() || file.with_file_name(name).exists();
        missing.extend(cited(&text).filter(|name| !exists(*name)).map(|it| (file, it.to_owned())));
    }
    assert!(files.contains(&root.join("README.md")));
    assert!(missing.is_empty(), "{missing:#?}");
}
