//! The log as an operator sees it: destinations, switches, rotation and re-opening.

use parking_lot::Mutex;
use std::fs;
use std::io::Write;
use std::net::UdpSocket;
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};
use std::sync::Arc;
use std::thread;
use std::time::{Duration, Instant};

use nats_base::logging::rate_limit::TICK;
use nats_base::logging::{
    ConnectIdentity, ConnectionKind, ConnectionLabel, Level, LogOptions, Logger,
};
use nats_base::{log_debug, log_error, log_fatal, log_notice, log_trace, log_warn};

/// A destination whose content can be looked at.
#[derive(Clone, Default)]
struct Captured(Arc<Mutex<Vec<u8>>>);

impl Captured {
    fn take(&self) -> String {
        let mut bytes = self.0.lock();
        String::from_utf8(std::mem::take(&mut bytes)).expect("lines are text")
    }
}

impl Write for Captured {
    fn write(&mut self, bytes: &[u8]) -> std::io::Result<usize> {
        self.0.lock().write(bytes)
    }

    fn flush(&mut self) -> std::io::Result<()> {
        Ok(())
    }
}

fn captured() -> (Logger, Captured) {
    let captured = Captured::default();
    (Logger::to_writer(Box::new(captured.clone())), captured)
}

fn to_file(path: &Path) -> LogOptions {
    LogOptions { log_file: Some(path.to_path_buf()), ..LogOptions::default() }
}

fn configured(options: &LogOptions) -> Logger {
    let logger = Logger::new();
    logger.configure(options).expect("the destination opens");
    logger
}

fn read(path: &Path) -> String {
    fs::read_to_string(path).expect("the log is there")
}

/// The files of a directory other than the log itself, oldest name first.
fn backups(log: &Path) -> Vec<PathBuf> {
    let directory = log.parent().expect("the log is in a directory");
    let entries = fs::read_dir(directory).expect("the directory is there");
    let mut found: Vec<PathBuf> = entries.map(|entry| entry.expect("readable").path()).collect();
    found.retain(|path| path != log);
    found.sort();
    found
}

#[test]
fn every_level_reaches_the_destination_with_its_label() {
    let (logger, out) = captured();
    logger.set_levels(true, true, false);
    log_notice!(logger, "sample {}", "Notice");
    log_warn!(logger, "sample Warning");
    log_error!(logger, "sample Error");
    log_debug!(logger, "sample Debug");
    log_trace!(logger, "sample Trace");
    log_fatal!(logger, "sample Fatal");
    let expected = "[INF] sample Notice\n[WRN] sample Warning\n[ERR] sample Error\n\
                    [DBG] sample Debug\n[TRC] sample Trace\n[FTL] sample Fatal\n";
    assert_eq!(out.take(), expected);
    logger.set_levels(false, false, false);
    log_debug!(logger, "muted debug");
    log_trace!(logger, "muted trace");
    assert_eq!(out.take(), "");
}

#[test]
fn debug_and_trace_lines_are_written_only_if_enabled() {
    let (logger, out) = captured();
    log_debug!(logger, "hidden");
    log_trace!(logger, "hidden");
    log_debug!(logger, "hidden");
    assert_eq!(out.take(), "");
    logger.set_levels(true, false, false);
    log_debug!(logger, "foo {}", "bar");
    log_trace!(logger, "hidden");
    assert_eq!(out.take(), "[DBG] foo bar\n");
    logger.set_levels(false, true, true);
    assert!(logger.trace_verbose_enabled());
    log_debug!(logger, "hidden");
    log_trace!(logger, "foo");
    assert_eq!(out.take(), "[TRC] foo\n");
}

#[test]
fn debug_and_trace_options_set_the_log_levels() {
    let dir = tempfile::tempdir().expect("a temporary directory");
    let mut options = to_file(&dir.path().join("nats.log"));
    let logger = configured(&options);
    assert!(!logger.debug_enabled() && !logger.trace_enabled());
    (options.debug, options.trace, options.trace_verbose) = (true, true, true);
    logger.configure(&options).expect("opens");
    assert!(logger.debug_enabled() && logger.trace_enabled() && logger.trace_verbose_enabled());
    (options.debug, options.trace, options.trace_verbose) = (false, false, false);
    logger.configure(&options).expect("opens");
    assert!(!logger.debug_enabled() && !logger.trace_enabled());
}

/// Set in the child process of a stderr test, which logs while the parent checks the output.
const CHILD: &str = "NATS_LOG_TEST_CHILD";

/// Runs the calling test again in a process of its own, where it logs to stderr with the given
/// options; returns that process's id and what it wrote. None in the child itself.
fn stderr_of_child(test: &str, options: &LogOptions) -> Option<(u32, String)> {
    if std::env::var_os(CHILD).is_some() {
        let logger = configured(options);
        log_notice!(logger, "foo");
        log_debug!(logger, "foo {}", "bar");
        log_trace!(logger, "foo");
        return None;
    }
    let mut command = Command::new(std::env::current_exe().expect("this test"));
    command.args(["--exact", &format!("logging::{test}"), "--nocapture"]).env(CHILD, "1");
    command.stdout(Stdio::null()).stderr(Stdio::piped());
    let child = command.spawn().expect("started");
    let id = child.id();
    let output = child.wait_with_output().expect("waited for");
    assert!(output.status.success());
    Some((id, String::from_utf8(output.stderr).expect("text")))
}

#[test]
fn stderr_gets_plain_lines_when_it_is_not_a_terminal() {
    let test = "stderr_gets_plain_lines_when_it_is_not_a_terminal";
    if let Some((pid, text)) = stderr_of_child(test, &LogOptions::default()) {
        assert_eq!(text, format!("[{pid}] [INF] foo\n"));
    }
}

#[test]
fn stderr_gets_time_debug_and_trace_when_asked_for() {
    let test = "stderr_gets_time_debug_and_trace_when_asked_for";
    let options = LogOptions { logtime: true, debug: true, trace: true, ..LogOptions::default() };
    let Some((pid, text)) = stderr_of_child(test, &options) else { return };
    let lines: Vec<&str> = text.lines().collect();
    let endings = [" [INF] foo", " [DBG] foo bar", " [TRC] foo"];
    assert_eq!(lines.len(), endings.len());
    for (line, ending) in lines.iter().zip(endings) {
        let rest = line.strip_prefix(&format!("[{pid}] ")).expect("the process id");
        let stamp = rest.strip_suffix(ending).expect("label and message");
        assert_eq!(stamp.len(), "2006/01/02 15:04:05.000000".len());
    }
}

#[test]
fn file_lines_have_pid_and_message_and_no_time_unless_asked_for() {
    let dir = tempfile::tempdir().expect("a temporary directory");
    let path = dir.path().join("nats-server:log");
    let logger = configured(&to_file(&path));
    log_notice!(logger, "foo");
    assert_eq!(read(&path), format!("[{}] [INF] foo\n", std::process::id()));
}

#[test]
fn file_lines_are_stamped_to_the_microsecond() {
    let dir = tempfile::tempdir().expect("a temporary directory");
    let path = dir.path().join("nats.log");
    let logger = configured(&LogOptions { logtime: true, ..to_file(&path) });
    log_error!(logger, "foo");
    let text = read(&path);
    let stamp = text
        .strip_prefix(&format!("[{}] ", std::process::id()))
        .and_then(|rest| rest.strip_suffix(" [ERR] foo\n"))
        .expect("pid, stamp and message");
    let shape: String = stamp.chars().map(|c| if c.is_ascii_digit() { '9' } else { c }).collect();
    assert_eq!(shape, "9999/99/99 99:99:99.999999");
}

#[test]
fn a_file_is_rotated_once_it_exceeds_the_limit() {
    let dir = tempfile::tempdir().expect("a temporary directory");
    let path = dir.path().join("nats.log");
    let logger = configured(&LogOptions { log_size_limit: 1000, logtime: true, ..to_file(&path) });
    for _ in 0..50 {
        log_notice!(logger, "one more entry to fill the log");
    }
    let last = backups(&path).pop().expect("the file was rotated");
    let expected = format!("[INF] Rotated log, backup saved as \"{}\"\r\n", last.display());
    let first_line = read(&path).split_inclusive('\n').next().map(str::to_owned);
    assert!(first_line.is_some_and(|line| line.ends_with(&expected)));
}

#[test]
fn a_file_without_limit_is_never_rotated() {
    let dir = tempfile::tempdir().expect("a temporary directory");
    let path = dir.path().join("nats.log");
    let logger = configured(&to_file(&path));
    for line in 0..50 {
        log_notice!(logger, "This is line {line} in the log file");
    }
    assert!(backups(&path).is_empty());
}

#[test]
fn a_log_file_already_above_the_size_limit_is_rotated_immediately() {
    let dir = tempfile::tempdir().expect("a temporary directory");
    let path = dir.path().join("nats.log");
    fs::write(&path, "x".repeat(1001)).expect("written");
    let _logger = configured(&LogOptions { log_size_limit: 1000, ..to_file(&path) });
    let last = backups(&path).pop().expect("the file was rotated");
    assert!(read(&last).ends_with("[INF] Rotating logfile...\n"));
    let text = read(&path);
    assert!(text.contains("Rotated log") && text.contains(&*last.to_string_lossy()));
}

#[test]
fn at_most_the_configured_number_of_files_is_kept() {
    // Every line exceeds the limit, so eight lines rotate eight times.
    let table = [(0, 9), (-42, 9), (1, 1), (5, 5), (100, 9)];
    for (log_max_num, expected) in table {
        let dir = tempfile::tempdir().expect("a temporary directory");
        let path = dir.path().join("nats-server.log");
        let options = LogOptions { log_size_limit: 100, log_max_num, ..to_file(&path) };
        let logger = configured(&options);
        for _ in 0..8 {
            log_notice!(logger, "{}", "x".repeat(100));
        }
        let files = backups(&path).len() + 1;
        assert_eq!(files, expected, "log_max_num {log_max_num}");
        let purged = read(&path).matches("[INF] Purged log file \"nats-server.log.").count();
        assert_eq!(purged, usize::from(expected < 9), "one backup goes per rotation");
    }
}

#[test]
fn reopening_follows_a_file_that_was_moved() {
    let dir = tempfile::tempdir().expect("a temporary directory");
    let path = dir.path().join("nats.log");
    let logger = configured(&to_file(&path));
    log_notice!(logger, "sample Notice");
    let moved = dir.path().join("nats.log.bak");
    fs::rename(&path, &moved).expect("renamed");
    log_notice!(logger, "still to the moved file");
    logger.reopen().expect("opens");
    log_notice!(logger, "to the fresh file");
    let pid = std::process::id();
    let old = format!("[{pid}] [INF] sample Notice\n[{pid}] [INF] still to the moved file\n");
    assert_eq!(read(&moved), old);
    let new = format!("[{pid}] [INF] File log re-opened\n[{pid}] [INF] to the fresh file\n");
    assert_eq!(read(&path), new);
}

#[test]
fn reopening_the_log_keeps_the_size_limit_file_count_and_log_levels() {
    let dir = tempfile::tempdir().expect("a temporary directory");
    let path = dir.path().join("nats.log");
    let options = LogOptions {
        log_size_limit: 1000,
        log_max_num: 2,
        trace: true,
        trace_verbose: true,
        ..to_file(&path)
    };
    let logger = configured(&options);
    log_notice!(logger, "before reopening");
    logger.reopen().expect("opens");
    assert!(read(&path).ends_with("File log re-opened\n"));
    assert!(logger.trace_enabled() && logger.trace_verbose_enabled());
    logger.set_levels(true, false, false);
    logger.reopen().expect("opens");
    assert!(logger.debug_enabled() && !logger.trace_enabled(), "set apart from the options");
    for fill in ["A", "B", "C", "D"] {
        log_notice!(logger, "{}", fill.repeat(800));
    }
    let text = read(&path);
    assert!(!text.contains("CCCCC") && !text.contains("DDDDD"), "{text}");
    assert!(text.contains("Rotated log, backup saved"), "{text}");
    assert_eq!(backups(&path).len(), 1);
}

#[test]
fn reopening_the_log_is_ignored_if_the_destination_is_not_a_file() {
    let (logger, out) = captured();
    logger.reopen().expect("nothing is opened");
    assert_eq!(out.take(), "[INF] File log re-open ignored, not a file logger\n");
    Logger::new().reopen().expect("without destination there is nothing to do");
}

#[test]
fn a_file_that_cannot_be_reopened_leaves_the_old_one_in_use() {
    let dir = tempfile::tempdir().expect("a temporary directory");
    let logs = dir.path().join("logs");
    fs::create_dir(&logs).expect("created");
    let path = logs.join("nats.log");
    let logger = configured(&to_file(&path));
    let moved = dir.path().join("moved");
    fs::rename(&logs, &moved).expect("renamed");
    let error = logger.reopen().expect_err("the directory is gone");
    let expected =
        format!("error opening file: open {}: no such file or directory", path.display());
    assert_eq!(error.to_string(), expected);
    log_notice!(logger, "still here");
    assert!(read(&moved.join("nats.log")).ends_with("[INF] still here\n"));
}

/// A UDP syslog daemon, and a logger configured to send to it.
fn with_remote_syslog(debug: bool, trace: bool) -> (UdpSocket, Logger) {
    let daemon = UdpSocket::bind("127.0.0.1:0").expect("a loopback port");
    daemon.set_read_timeout(Some(Duration::from_secs(30))).expect("set");
    let address = daemon.local_addr().expect("bound");
    let options = LogOptions {
        remote_syslog: Some(format!("udp://{address}")),
        debug,
        trace,
        ..LogOptions::default()
    };
    (daemon, configured(&options))
}

/// Priority and message of the next datagram.
fn receive(daemon: &UdpSocket) -> (String, String) {
    let mut buffer = [0; 4096];
    let length = support::uninterrupted(|| daemon.recv(&mut buffer)).expect("a datagram");
    let text = String::from_utf8(buffer[..length].to_vec()).expect("text");
    let (head, message) = text.split_once("]: ").expect("tag, pid and message");
    let tag = format!("[{}", std::process::id());
    assert!(head.ends_with(&tag), "{head}");
    let (priority, _) = head.split_once('>').expect("a priority");
    (priority.to_owned(), message.to_owned())
}

#[test]
fn remote_syslog_gets_every_level_with_its_priority() {
    let (daemon, logger) = with_remote_syslog(true, true);
    assert!(logger.debug_enabled() && logger.trace_enabled());
    log_notice!(logger, "foo {}", "bar");
    assert_eq!(receive(&daemon), ("<5".into(), "foo bar\n".into()));
    log_debug!(logger, "foo {}", "qux");
    assert_eq!(receive(&daemon), ("<7".into(), "foo qux\n".into()));
    log_trace!(logger, "foo {}", "quux");
    assert_eq!(receive(&daemon), ("<5".into(), "foo quux\n".into()));
    log_fatal!(logger, "fatal");
    assert_eq!(receive(&daemon), ("<2".into(), "fatal\n".into()));
}

#[test]
fn remote_syslog_gets_no_lines_of_disabled_levels() {
    let (daemon, logger) = with_remote_syslog(false, false);
    assert!(!logger.debug_enabled() && !logger.trace_enabled());
    log_debug!(logger, "foo");
    log_trace!(logger, "foo");
    log_notice!(logger, "the only one");
    assert_eq!(receive(&daemon).1, "the only one\n");
}

#[test]
fn a_log_file_takes_precedence_over_a_remote_syslog() {
    let (daemon, _) = with_remote_syslog(false, false);
    let dir = tempfile::tempdir().expect("a temporary directory");
    let path = dir.path().join("nats.log");
    let address = daemon.local_addr().expect("bound");
    let options = LogOptions { remote_syslog: Some(format!("udp://{address}")), ..to_file(&path) };
    log_notice!(configured(&options), "to the file");
    assert!(read(&path).ends_with("[INF] to the file\n"));
}

#[test]
fn a_bad_remote_syslog_is_refused_and_the_log_stays_as_it_was() {
    let (logger, out) = captured();
    let remote_syslog = Some("http://foo".to_owned());
    let options = LogOptions { remote_syslog, ..LogOptions::default() };
    let error = logger.configure(&options).expect_err("no such network");
    assert_eq!(error.to_string(), "error invalid network type: \"http\"");
    log_notice!(logger, "still here");
    assert_eq!(out.take(), "[INF] still here\n");
}

#[test]
fn the_no_log_option_discards_all_lines() {
    let dir = tempfile::tempdir().expect("a directory");
    let path = dir.path().join("nats.log");
    let logger = configured(&LogOptions { no_log: true, ..to_file(&path) });
    log_notice!(logger, "nowhere");
    log_fatal!(logger, "nowhere");
    assert!(!path.exists());
}

#[test]
fn repeated_log_lines_are_suppressed_for_one_interval() {
    let (logger, out) = captured();
    let start = Instant::now();
    let mut label = ConnectionLabel::new(
        ConnectionKind::Client,
        "127.0.0.1:5000".parse().expect("an address"),
        None,
        7,
    );
    label.set_account_and_user(Some("A"), Some("user:joe"));
    label.append_connect(ConnectIdentity { lang: "go", ..ConnectIdentity::default() });
    for n in 0..3 {
        logger.limited(Level::Warn, start, format_args!("the same"));
        logger.limited_by_key(Level::Error, start, "by key", format_args!("number {n}"));
        logger.limited_for(Level::Error, start, &label, format_args!("of a connection"));
        logger.limited(Level::Debug, start, format_args!("hidden"));
    }
    let expected = "[WRN] the same\n[ERR] number 0\n\
                    [ERR] 127.0.0.1:5000 - cid:7 - \"go\" - \"A/user:joe\" - \
                    of a connection - Account:A - user:joe\n";
    assert_eq!(out.take(), expected);
    logger.limited(Level::Warn, start + TICK, format_args!("the same"));
    assert_eq!(out.take(), "[WRN] the same\n");
}

#[test]
fn lines_of_many_threads_never_mix() {
    let dir = tempfile::tempdir().expect("a temporary directory");
    let path = dir.path().join("nats.log");
    let logger = Arc::new(configured(&LogOptions { logtime: true, ..to_file(&path) }));
    let threads: Vec<_> = (0..8u32)
        .map(|number| {
            let logger = Arc::clone(&logger);
            thread::spawn(move || {
                let text = number.to_string().repeat(200);
                for _ in 0..200 {
                    log_notice!(logger, "{text}");
                }
            })
        })
        .collect();
    for thread in threads {
        thread.join().expect("no panic");
    }
    let text = read(&path);
    assert_eq!(text.lines().count(), 1600);
    for line in text.lines() {
        let (_, message) = line.split_once("[INF] ").expect("a label");
        let first = message.chars().next().expect("not empty");
        assert!(message.len() == 200 && message.chars().all(|c| c == first), "{line}");
    }
}

#[test]
fn a_line_formatted_during_a_reconfiguration_obeys_the_new_log_levels() {
    struct Replacing<'a>(&'a Logger, &'a LogOptions);
    impl std::fmt::Display for Replacing<'_> {
        fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
            self.0.configure(self.1).unwrap();
            f.write_str("of before")
        }
    }
    let dir = tempfile::tempdir().unwrap();
    let quiet = to_file(&dir.path().join("quiet.log"));
    let traced = LogOptions { trace: true, ..to_file(&dir.path().join("traced.log")) };
    let verbose = LogOptions { trace: true, debug: true, trace_verbose: true, ..traced.clone() };
    let logger = configured(&verbose);
    logger.trace_verbose(format_args!("{}", Replacing(&logger, &traced)));
    assert_eq!(read(traced.log_file.as_ref().unwrap()), "");
    log_trace!(logger, "{}", Replacing(&logger, &quiet));
    logger.configure(&verbose).unwrap();
    log_debug!(logger, "{}", Replacing(&logger, &quiet));
    assert_eq!(read(quiet.log_file.as_ref().unwrap()), "");
    log_notice!(logger, "{}", Replacing(&logger, &quiet));
    assert!(read(quiet.log_file.as_ref().unwrap()).contains("of before"));
}

#[test]
fn logging_from_inside_the_formatting_of_a_log_message_does_not_deadlock() {
    struct Logs<'a>(&'a Logger);

    impl std::fmt::Display for Logs<'_> {
        fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
            log_warn!(self.0, "inner");
            f.write_str("outer")
        }
    }

    let (logger, out) = captured();
    log_notice!(logger, "{}", Logs(&logger));
    assert_eq!(out.take(), "[WRN] inner\n[INF] outer\n");
}

/// Regression test: a NAK of one megabyte produced a log line of four megabytes.
#[test]
fn long_log_lines_are_truncated_and_newlines_cannot_forge_a_line() {
    let (logger, out) = captured();
    log_warn!(logger, "{}", "x".repeat(10_000));
    assert_eq!(out.take(), format!("[WRN] {}... (1808 more bytes)\n", "x".repeat(8_192)));
    log_warn!(logger, "bad name: a\n[INF] Server Exiting..");
    assert_eq!(out.take(), "[WRN] bad name: a\n\t[INF] Server Exiting..\n");
}

/// Regression test: a full pipe blocked every thread that logged. For a shard, that stopped all its
/// streams.
#[test]
fn a_blocking_destination_drops_lines_and_blocks_no_thread() {
    const LINES: usize = 1_000;
    let (logger, out) = captured();
    logger.start_thread().expect("a thread");
    let blocked = out.0.lock();
    for _ in 0..LINES {
        log_notice!(logger, "{}", "x".repeat(8_000));
    }
    drop(blocked);

    let (mut written, mut dropped) = (0_usize, 0_usize);
    support::wait_until("every line is written or counted", || {
        logger.flush();
        for line in out.take().lines() {
            match line.strip_prefix("[WRN] Dropped ").and_then(|rest| rest.split_once(' ')) {
                Some((count, _)) => dropped += count.parse::<usize>().expect("a number"),
                None => written += 1,
            }
        }
        (written + dropped == LINES).then_some(())
    });
    assert!(written > 0 && dropped > written, "{written} written, {dropped} dropped");
}
