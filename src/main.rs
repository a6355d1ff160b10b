//! The `nats-server` command.

use nats_base::config::cli::{self, Action, Exit};
use nats_base::config::environment::ProcessEnvironment;
use nats_base::jwt::VerifiedClaims;
use nats_base::process::allocator::{self, Allocator};
use nats_base::process::signal_command::{self, SystemProcesses};
use nats_server::server::Launch;
use nats_server::server::{backup_tool, build_output, startup, store_tool};
use std::io::Write;
use std::process::ExitCode;

#[global_allocator]
static ALLOCATOR: Allocator = Allocator;

/// The linker prefers these definitions to the C library's definitions. Linking musl's `memmove`
/// would also link its `memcpy`, so both functions are replaced.
#[cfg(all(target_env = "musl", target_arch = "x86_64"))]
#[expect(unsafe_code, reason = "only assembly can give a function several names")]
mod memory_functions {
    use nats_base::process::memory_functions::{compare, copy};

    std::arch::global_asm!(
        ".globl memcpy, memmove, memcmp, bcmp",
        "memcpy: memmove: jmp {copy}",
        "memcmp: bcmp: jmp {compare}",
        copy = sym copy,
        compare = sym compare,
    );
}

fn main() -> ExitCode {
    allocator::declare_global();
    build_output::install();
    if std::env::args_os().nth(1).is_some_and(|word| word == store_tool::COMMAND) {
        return store_tool::run(std::env::args_os().skip(1));
    }
    if std::env::args_os().nth(1).is_some_and(|word| word == backup_tool::COMMAND) {
        return backup_tool::run(std::env::args_os().skip(1));
    }

    let mut arguments: Vec<String> =
        std::env::args_os().map(|a| a.to_string_lossy().into_owned()).collect();
    let argv0 = if arguments.is_empty() { String::new() } else { arguments.remove(0) };

    match cli::evaluate(&arguments, &ProcessEnvironment, &VerifiedClaims) {
        Action::Exit(exit) => finish(&exit),
        Action::Signal(request) => {
            let argument = match &request.target {
                Some(target) => format!("{}={target}", request.command),
                None => request.command,
            };
            match signal_command::run(&argument, &SystemProcesses) {
                Ok(()) => ExitCode::SUCCESS,
                Err(error) => finish(&Exit::failure(&error.to_string())),
            }
        }
        Action::Check(start) => finish(&startup::check(*start)),
        Action::CheckMigration(start) => finish(&startup::check_migration(*start)),
        Action::CheckReload(old, new) => finish(&startup::check_reload(*old, *new)),
        Action::Recover(start) => finish(&startup::recover(*start)),
        Action::Run(start) => {
            if !start.report.is_empty() {
                // Standard error may be closed, which must not prevent the server from starting.
                let _ = write!(std::io::stderr(), "{}", start.report);
            }
            match startup::run(start.options, Launch::new(arguments, argv0)) {
                Ok(()) => ExitCode::SUCCESS,
                Err(exit) => finish(&exit),
            }
        }
    }
}

fn finish(exit: &Exit) -> ExitCode {
    // Ignore errors: if the stream is closed, there is nowhere to report that.
    if !exit.stderr.is_empty() {
        // Skip empty output, because even an empty write would wait for a blocked log line.
        let _ = std::io::stderr().write_all(exit.stderr.as_bytes());
    }
    let _ = std::io::stdout().write_all(exit.stdout.as_bytes());
    ExitCode::from(exit.code)
}
