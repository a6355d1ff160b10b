//! Tells the server which commit it is built from: `NATS_SERVER_GIT_COMMIT`, as builds outside of
//! the repository set it, or what git says. Debug builds do not ask git, or each commit would build
//! them anew.
//!
//! It also converts the runbook to HTML and, with the feature `console`, builds the console.

use pulldown_cmark::{Event, Options, Parser, Tag, TagEnd, html};
use std::fs;
use std::path::{Path, PathBuf};
use std::process::Command;

fn main() {
    const COMMIT: &str = "NATS_SERVER_GIT_COMMIT";
    println!("cargo::rerun-if-env-changed={COMMIT}");
    println!("cargo::rerun-if-changed=build.rs");
    let commit = match std::env::var(COMMIT) {
        Ok(commit) => commit,
        Err(_) if std::env::var("PROFILE").is_ok_and(|profile| profile == "release") => {
            if let Some(log) = git(&["rev-parse", "--git-path", "logs/HEAD"]) {
                println!("cargo::rerun-if-changed={log}");
            }
            git(&["rev-parse", "--short=7", "HEAD"]).unwrap_or_default()
        }
        Err(_) => String::new(),
    };
    println!("cargo::rustc-env={COMMIT}={}", commit.trim());

    // `src/server/build_output.rs` embeds the files of this directory.
    let out = PathBuf::from(std::env::var_os("OUT_DIR").expect("cargo sets OUT_DIR"));
    build_runbook(&out);
    if std::env::var_os("CARGO_FEATURE_CONSOLE").is_some() {
        build_console(&out);
    }
}

/// Writes `runbook.html`. The page has no styles, because the console's content security policy
/// allows no inline styles.
fn build_runbook(out: &Path) {
    const SOURCE: &str = "docs/runbook.md";
    println!("cargo::rerun-if-changed={SOURCE}");
    let markdown = fs::read_to_string(SOURCE).expect("the runbook is readable");

    let mut events = Vec::new();
    let mut other_page = None;
    for (event, range) in Parser::new_ext(&markdown, Options::ENABLE_TABLES).into_offset_iter() {
        match event {
            // Problems link to their sections.
            Event::Start(Tag::Heading { level, classes, attrs, .. }) => {
                let id = Some(anchor(&markdown[range]).into());
                events.push(Event::Start(Tag::Heading { level, id, classes, attrs }));
            }
            // The server has no other page of the manual, so a link to such a page becomes its path.
            Event::Start(Tag::Link { dest_url, .. }) if !dest_url.starts_with('#') => {
                other_page = Some(dest_url);
            }
            Event::End(TagEnd::Link) => events.push(match other_page.take() {
                Some(path) => Event::InlineHtml(format!(" <small>(docs/{path})</small>").into()),
                None => event,
            }),
            // Browsers indent a quotation without a style.
            Event::Start(Tag::CodeBlock(_)) => {
                events.extend([Event::Start(Tag::BlockQuote(None)), event]);
            }
            Event::End(TagEnd::CodeBlock) => {
                events.extend([event, Event::End(TagEnd::BlockQuote(None))]);
            }
            // A placeholder such as `<name>` is text.
            Event::Html(text) | Event::InlineHtml(text) => events.push(Event::Text(text)),
            _ => events.push(event),
        }
    }

    let mut page = String::from(
        "<!DOCTYPE html>\n<html lang=\"en\">\n<meta charset=\"utf-8\">\n<title>Runbook</title>\n",
    );
    html::push_html(&mut page, events.into_iter());
    fs::write(out.join("runbook.html"), page).expect("OUT_DIR is writable");
}

/// Returns the fragment by which the manual links to the heading on this line of Markdown.
fn anchor(heading: &str) -> String {
    let title = heading.trim_start_matches('#').trim().to_lowercase().replace(' ', "-");
    title.replace(|c: char| !c.is_alphanumeric() && !"-_".contains(c), "")
}

/// Writes the files of the console.
fn build_console(out: &Path) {
    for input in ["build", "bundle.mjs", "package-lock.json", "src", "tsconfig.json"] {
        println!("cargo::rerun-if-changed=console/{input}");
    }
    for shared in ["status.css", "status-views.js"] {
        println!("cargo::rerun-if-changed=src/services/monitor/{shared}");
    }
    let status = Command::new("console/build").arg(out).status().expect("console/build starts");
    assert!(status.success(), "console/build failed; the feature `console` needs Node.js and npm");
}

/// What git prints; `None` where there is no git or no repository.
fn git(arguments: &[&str]) -> Option<String> {
    let output = Command::new("git").args(arguments).output().ok()?;
    let text = String::from_utf8(output.stdout).ok()?;
    (output.status.success() && !text.trim().is_empty()).then(|| text.trim().to_owned())
}
