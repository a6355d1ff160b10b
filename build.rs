//! Tells the server which commit it is built from: `NATS_SERVER_GIT_COMMIT`, as builds outside of
//! the repository set it, or what git says. Debug builds do not ask git, or each commit would build
//! them anew.
//!
//! With the feature `console`, it also builds the console.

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

    if std::env::var_os("CARGO_FEATURE_CONSOLE").is_some() {
        build_console();
    }
}

/// Makes the files that `src/server/build_output.rs` embeds.
fn build_console() {
    for input in ["build", "bundle.mjs", "package-lock.json", "src", "tsconfig.json"] {
        println!("cargo::rerun-if-changed=console/{input}");
    }
    for shared in ["status.css", "status-views.js"] {
        println!("cargo::rerun-if-changed=src/services/monitor/{shared}");
    }
    let out = std::env::var_os("OUT_DIR").expect("cargo sets OUT_DIR");
    let status = Command::new("console/build").arg(out).status().expect("console/build starts");
    assert!(status.success(), "console/build failed; the feature `console` needs Node.js and npm");
}

/// What git prints; `None` where there is no git or no repository.
fn git(arguments: &[&str]) -> Option<String> {
    let output = Command::new("git").args(arguments).output().ok()?;
    let text = String::from_utf8(output.stdout).ok()?;
    (output.status.success() && !text.trim().is_empty()).then(|| text.trim().to_owned())
}
