//! Ends the process when any thread panics.
//!
//! A server that has lost a reactor or a shard would keep its routes and leaderships, but serve
//! only some of its clients. If the server exits instead, its peers and its supervisor can replace
//! it.

use crate::logging::Logger;
use std::sync::{Arc, mpsc};
use std::time::Duration;

/// The exit status after a panic, which is the same as for a Go program.
const EXIT_STATUS: i32 = 2;
/// How long the exit waits for the log.
const LOG_TIMEOUT: Duration = Duration::from_secs(5);

/// Installs the process-wide panic hook: it reports to standard error and to `log`, then exits with
/// status 2. Stores are not closed, since their state in memory may be wrong; they recover as after
/// a kill.
pub fn exit_on_panic(log: Arc<Logger>) {
    let report = std::panic::take_hook();
    std::panic::set_hook(Box::new(move |panic| {
        // Exit from a separate thread, because writing to standard error may block.
        let _ = std::thread::Builder::new().spawn(exit_later);
        report(panic);
        let thread = std::thread::current();
        let text =
            format!("Thread {:?} {panic}", thread.name().unwrap_or_default()).replace('\n', " ");
        let log = log.clone();
        let (done, logged) = mpsc::channel();
        // Log from another thread, because this thread may hold the log's lock. If that fails,
        // standard error still has the report.
        let _ = std::thread::Builder::new().spawn(move || {
            log_fatal!(log, "{text}");
            log.flush();
            done.send(())
        });
        let _ = logged.recv_timeout(LOG_TIMEOUT);
        std::process::exit(EXIT_STATUS);
    }));
}

fn exit_later() {
    std::thread::sleep(2 * LOG_TIMEOUT);
    std::process::exit(EXIT_STATUS);
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_panic_on_any_thread_is_logged_and_ends_the_process() {
        const IN_CHILD: &str = "NATS_TEST_PANIC";
        if std::env::var_os(IN_CHILD).is_some() {
            exit_on_panic(Arc::new(Logger::to_writer(Box::new(std::io::stdout()))));
            let shard = std::thread::Builder::new().name("shard".to_owned());
            let _ = shard.spawn(|| panic!("broken invariant")).expect("a thread").join();
            return;
        }
        let mut child = std::process::Command::new(std::env::current_exe().expect("a path"));
        let output =
            child.arg("a_panic_on_any_thread").env(IN_CHILD, "1").output().expect("it runs");
        let log = String::from_utf8_lossy(&output.stdout);
        assert!(
            log.contains("[FTL] Thread \"shard\" panicked") && log.contains("broken invariant"),
            "{log}"
        );
        assert_eq!(output.status.code(), Some(EXIT_STATUS));
    }
}
