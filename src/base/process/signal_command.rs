//! `--signal command[=pid]`.
//!
//! Decides which processes get which signal. Listing processes and sending signals go through
//! [`ProcessTable`]. Errors are the texts printed after `nats-server: `.
//!
//! A deliberate difference: the Go server passes any number to `kill(2)`. This server rejects a
//! process id that is not positive, because it would address a process group or all processes.

use std::process::{Command, Stdio};

use nix::errno::Errno;
use nix::sys::signal::{Signal, kill};
use nix::unistd::Pid;

use super::errno::errno_text;
use parser::compat::quote::quoted;

/// The process name that is searched for.
const PROCESS_NAME: &str = "nats-server";

/// The processes of the machine.
pub trait ProcessTable {
    /// Lists the id of every process whose name contains `name`, one per line. Returns an empty
    /// text if there is none, and `None` if the processes cannot be listed.
    fn find(&self, name: &str) -> Option<String>;
    /// Sends a signal.
    fn kill(&self, pid: i64, signal: Signal) -> Result<(), Errno>;
    /// The calling process, which is never a target.
    fn own_pid(&self) -> i64;
}

/// The processes of this machine.
pub struct SystemProcesses;

impl ProcessTable for SystemProcesses {
    fn find(&self, name: &str) -> Option<String> {
        let mut command = Command::new("pgrep");
        command.arg(name).stdin(Stdio::null()).stderr(Stdio::null());
        // pgrep fails when it finds nothing, so only a failure to run it is an error.
        let output = command.output().ok()?;
        String::from_utf8(output.stdout).ok()
    }

    fn kill(&self, pid: i64, signal: Signal) -> Result<(), Errno> {
        let pid = i32::try_from(pid).map_err(|_| Errno::ESRCH)?;
        kill(Pid::from_raw(pid), signal)
    }

    fn own_pid(&self) -> i64 {
        i64::from(std::process::id())
    }
}

/// The reason why `--signal` failed.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum SignalError {
    /// The argument has more than one `=`. Holds the extra parts.
    #[error("invalid signal parameters: [{}]", .0.join(" "))]
    ExtraParameters(Vec<String>),
    /// The command is not the name of a signal.
    #[error("unknown signal {}", quoted(.0))]
    UnknownCommand(String),
    /// The process id is not a number.
    #[error("invalid pid: {0}")]
    InvalidPid(String),
    /// The running servers cannot be listed.
    #[error("unable to resolve pid, try providing one")]
    Lookup,
    /// No server is running.
    #[error("no {PROCESS_NAME} processes running")]
    NoProcess,
    /// Several servers are running, and the argument selects none of them.
    #[error("multiple {PROCESS_NAME} processes running:{}", pid_lines(.0))]
    SeveralProcesses(Vec<i64>),
    /// The signal could not be sent to some processes.
    #[error("{}", failure_lines(.command, .failures))]
    NotSent {
        /// The name of the signal.
        command: String,
        /// The id and the error of each such process.
        failures: Vec<(i64, Errno)>,
    },
}

fn pid_lines(pids: &[i64]) -> String {
    pids.iter().map(|pid| format!("\n{pid}")).collect()
}

fn failure_lines(command: &str, failures: &[(i64, Errno)]) -> String {
    let line = |&(pid, errno): &(i64, Errno)| {
        format!("\nsignal {} {pid}: {}", quoted(command), errno_text(errno as i32))
    };
    failures.iter().map(line).collect()
}

/// Carries out the value of `--signal`. The part behind `=` may be a process id, an expression
/// ending in `*`, or a file that holds either.
///
/// # Errors
/// The caller prints the error, and exits with status 1.
pub fn run(argument: &str, processes: &dyn ProcessTable) -> Result<(), SignalError> {
    let parts: Vec<&str> = argument.split('=').collect();
    match parts.as_slice() {
        [] => send("", "", processes),
        [command] => send(command, "", processes),
        [command, pid] => {
            match crate::files::read_text(pid).as_deref().map(str::trim) {
                // An empty expression would select any server.
                Ok("") => Err(SignalError::InvalidPid(format!("{pid} is empty"))),
                Ok(content) => send(command, content, processes),
                Err(_) => send(command, pid, processes),
            }
        }
        [_, _, rest @ ..] => {
            Err(SignalError::ExtraParameters(rest.iter().map(|&part| part.to_owned()).collect()))
        }
    }
}

fn send(command: &str, expression: &str, processes: &dyn ProcessTable) -> Result<(), SignalError> {
    let (prefix, is_glob) = match expression.strip_suffix('*') {
        Some(prefix) => (prefix, true),
        None => (expression, false),
    };
    let given = match prefix {
        "" => None,
        text => Some(text.parse().map_err(|_| SignalError::InvalidPid(text.to_owned()))?),
    };

    let pids = match given {
        Some(pid) if !is_glob => vec![pid],
        _ => resolve(processes)?,
    };
    if pids.len() > 1 && !is_glob {
        return Err(SignalError::SeveralProcesses(pids));
    }
    if pids.is_empty() {
        return Err(SignalError::NoProcess);
    }

    let signal =
        signal_of(command).ok_or_else(|| SignalError::UnknownCommand(command.to_owned()))?;
    let mut failures = Vec::new();
    for pid in pids {
        if is_glob && !pid.to_string().starts_with(prefix) {
            continue;
        }
        // Refuse ids of 0 or less, which `kill` would interpret as process groups.
        let sent = if pid > 0 { processes.kill(pid, signal) } else { Err(Errno::ESRCH) };
        if let Err(errno) = sent {
            failures.push((pid, errno));
        }
    }
    if !failures.is_empty() {
        return Err(SignalError::NotSent { command: command.to_owned(), failures });
    }
    Ok(())
}

/// The signal a command stands for.
pub(crate) fn signal_of(command: &str) -> Option<Signal> {
    match command {
        "stop" => Some(Signal::SIGKILL),
        "quit" => Some(Signal::SIGINT),
        "term" => Some(Signal::SIGTERM),
        "reopen" => Some(Signal::SIGUSR1),
        "reload" => Some(Signal::SIGHUP),
        "ldm" => Some(Signal::SIGUSR2),
        _ => None,
    }
}

fn parse_pid(text: &str) -> Option<i64> {
    text.parse().ok().filter(|pid| *pid > 0)
}

fn resolve(processes: &dyn ProcessTable) -> Result<Vec<i64>, SignalError> {
    let listing = processes.find(PROCESS_NAME).ok_or(SignalError::Lookup)?;
    let mut pids = Vec::new();
    for line in listing.split('\n').filter(|line| !line.is_empty()) {
        let pid = parse_pid(line).ok_or(SignalError::Lookup)?;
        if pid != processes.own_pid() {
            pids.push(pid);
        }
    }
    Ok(pids)
}

#[cfg(test)]
mod tests {
    use std::cell::RefCell;

    use super::*;

    const OWN: i64 = 999;

    struct Table {
        listing: Option<&'static str>,
        refuses: Option<Errno>,
        killed: RefCell<Vec<(i64, Signal)>>,
    }

    fn table(listing: Option<&'static str>) -> Table {
        Table { listing, refuses: None, killed: RefCell::default() }
    }

    impl ProcessTable for Table {
        fn find(&self, name: &str) -> Option<String> {
            assert_eq!(name, "nats-server");
            self.listing.map(str::to_owned)
        }

        fn kill(&self, pid: i64, signal: Signal) -> Result<(), Errno> {
            self.killed.borrow_mut().push((pid, signal));
            self.refuses.map_or(Ok(()), Err)
        }

        fn own_pid(&self) -> i64 {
            OWN
        }
    }

    #[track_caller]
    fn fails(argument: &str, processes: &Table, expected: &str) {
        assert_eq!(run(argument, processes).unwrap_err().to_string(), expected);
    }

    #[test]
    fn every_command_sends_its_signal_to_the_given_process() {
        let commands = [
            ("stop", Signal::SIGKILL),
            ("quit", Signal::SIGINT),
            ("term", Signal::SIGTERM),
            ("reopen", Signal::SIGUSR1),
            ("reload", Signal::SIGHUP),
            ("ldm", Signal::SIGUSR2),
        ];
        for (command, signal) in commands {
            let processes = table(None);
            assert_eq!(run(&format!("{command}=123"), &processes), Ok(()));
            assert_eq!(*processes.killed.borrow(), [(123, signal)]);
        }
    }

    #[test]
    fn signalling_fails_if_no_server_is_running() {
        fails("stop", &table(Some("")), "no nats-server processes running");
        fails("stop", &table(Some("999\n")), "no nats-server processes running");
        fails("stop=*", &table(Some("999\n")), "no nats-server processes running");
    }

    #[test]
    fn signalling_without_a_pid_fails_if_several_servers_are_running() {
        let expected = "multiple nats-server processes running:\n123\n456";
        fails("stop", &table(Some("123\n456\n999\n")), expected);
    }

    #[test]
    fn a_star_as_pid_signals_all_servers_except_the_caller() {
        let processes = Table { refuses: Some(Errno::ESRCH), ..table(Some("123\n456\n999\n")) };
        let expected =
            "\nsignal \"stop\" 123: no such process\nsignal \"stop\" 456: no such process";
        fails("stop=*", &processes, expected);
        assert_eq!(processes.killed.borrow().len(), 2);
    }

    #[test]
    fn a_prefix_expression_signals_all_matching_process_ids() {
        let processes = table(Some("123\n124\n456\n999\n"));
        assert_eq!(run("reload=12*", &processes), Ok(()));
        let expected = [(123, Signal::SIGHUP), (124, Signal::SIGHUP)];
        assert_eq!(*processes.killed.borrow(), expected);
    }

    #[test]
    fn a_single_process_is_found_by_name() {
        let processes = table(Some("123\n999\n"));
        assert_eq!(run("stop", &processes), Ok(()));
        assert_eq!(*processes.killed.borrow(), [(123, Signal::SIGKILL)]);
    }

    #[test]
    fn processes_that_cannot_be_listed_are_an_error() {
        fails("stop", &table(None), "unable to resolve pid, try providing one");
        fails("stop", &table(Some("12x")), "unable to resolve pid, try providing one");
    }

    #[test]
    fn errors_name_the_invalid_signal_or_pid() {
        fails("invalid=123", &table(None), "unknown signal \"invalid\"");
        fails("stop=abc", &table(None), "invalid pid: abc");
        fails("stop=abc*", &table(Some("1\n")), "invalid pid: abc");
        fails("stop=1=2=3", &table(None), "invalid signal parameters: [2 3]");
        for pid in ["-1", "0"] {
            let processes = table(None);
            let expected = format!("\nsignal \"stop\" {pid}: no such process");
            fails(&format!("stop={pid}"), &processes, &expected);
            assert!(processes.killed.borrow().is_empty());
        }
    }

    #[test]
    fn the_pid_may_come_from_a_file() {
        let dir = tempfile::tempdir().expect("a temporary directory");
        let path = dir.path().join("nats.pid");
        let argument = format!("ldm={}", path.display());
        for content in ["77", "77\n", "\u{feff}77 \r\n"] {
            std::fs::write(&path, content).expect("written");
            let processes = table(None);
            assert_eq!(run(&argument, &processes), Ok(()));
            assert_eq!(*processes.killed.borrow(), [(77, Signal::SIGUSR2)]);
        }
        std::fs::write(&path, "\n").expect("written");
        fails(&argument, &table(None), &format!("invalid pid: {} is empty", path.display()));
    }

    #[test]
    fn a_process_of_another_owner_is_reported() {
        let processes = Table { refuses: Some(Errno::EPERM), ..table(None) };
        fails("stop=5", &processes, "\nsignal \"stop\" 5: operation not permitted");
    }
}
