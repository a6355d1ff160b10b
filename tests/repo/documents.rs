//! The repository is self-contained: every document that it names exists in it.

use crate::files_below;
use std::fs;
use std::path::Path;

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
    let mut files = files_below(root);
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

/// The anchor that GitHub gives a heading.
fn anchor(heading: &str) -> String {
    let kept = |c: &char| c.is_alphanumeric() || " -_".contains(*c);
    heading.trim().to_lowercase().chars().filter(kept).collect::<String>().replace(' ', "-")
}

#[test]
fn every_link_leads_to_a_file_and_a_heading() {
    let mut broken = Vec::new();
    let files = files_below(Path::new(env!("CARGO_MANIFEST_DIR")));
    for page in files.iter().filter(|file| file.extension().is_some_and(|it| it == "md")) {
        let text = fs::read_to_string(page).expect("text");
        let links = text.split("](").skip(1).filter_map(|rest| Some(rest.split_once(')')?.0));
        for link in links.filter(|link| !link.contains("://")) {
            let (name, fragment) = link.split_once('#').unwrap_or((link, ""));
            let target = if name.is_empty() { page.clone() } else { page.with_file_name(name) };
            let has_heading = || {
                let text = fs::read_to_string(&target).expect("text");
                let mut headings = text.lines().filter(|line| line.starts_with('#'));
                headings.any(|heading| anchor(heading.trim_start_matches('#')) == fragment)
            };
            if !target.exists() || !(fragment.is_empty() || has_heading()) {
                broken.push(format!("{}: {link}", page.display()));
            }
        }
    }
    assert!(broken.is_empty(), "{broken:#?}");
}

#[test]
fn the_index_lists_every_page_of_the_manual() {
    let index = crate::read("docs/README.md");
    for page in fs::read_dir(Path::new(env!("CARGO_MANIFEST_DIR")).join("docs")).expect("docs") {
        let name = page.expect("an entry").file_name().into_string().expect("a name");
        let is_page = name.ends_with(".md") && name != "README.md";
        assert!(!is_page || index.contains(&format!("]({name})")), "{name}");
    }
}

#[test]
fn every_reason_to_drop_or_rewrite_a_message_is_documented() {
    let page = crate::read("docs/compatibility.md");
    for reason in jetstream_api::intervention::Intervention::ALL {
        assert!(page.contains(&format!("\n| `{}` |", reason.name())), "{reason:?}");
    }
}
