//! Tells the server which commit it is built from: `NATS_SERVER_GIT_COMMIT`, as builds outside of
//! the repository set it, or what git says. Debug builds do not ask git, or each commit would build
//! them anew.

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
}

/// What git prints; `None` where there is no git or no repository.
fn git(arguments: &[&str]) -> Option<String> {
    let output = Command::new("git").args(arguments).output().ok()?;
    let text = String::from_utf8(output.stdout).ok()?;
    (output.status.success() && !text.trim().is_empty()).then(|| text.trim().to_owned())
}
