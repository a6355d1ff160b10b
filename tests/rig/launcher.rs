//! Starts server processes for the tests and benches that are written in Rust. The other files of
//! this directory do the same for Go, Python and JavaScript.

use nix::fcntl::{FcntlArg, OFlag, fcntl};
use nix::poll::{PollFd, PollFlags, PollTimeout, poll};
use nix::sys::signal::{Signal, kill};
use nix::unistd::Pid;
use parking_lot::{Condvar, Mutex, MutexGuard};
use socket2::{Domain, Socket, Type};
use std::fs::File;
use std::io::{self, ErrorKind, Read};
use std::net::SocketAddr;
use std::os::fd::{AsFd, OwnedFd};
use std::process::{Child, Command, ExitStatus, Stdio};
use std::sync::Arc;
use std::time::{Duration, Instant};

/// The longest wait for something that must happen. Only a failing test waits so long.
pub const DEADLINE: Duration = Duration::from_secs(20);

/// A server process and its output. Dropping the value kills the process.
pub struct ServerProcess {
    child: Child,
    log: Arc<Log>,
}

impl ServerProcess {
    /// Runs `command`, and collects its standard output and standard error.
    pub fn spawn(command: &mut Command) -> io::Result<ServerProcess> {
        command.stdin(Stdio::null()).stdout(Stdio::piped()).stderr(Stdio::piped());
        let mut child = command.spawn()?;
        let log = Log::of(&mut child);
        Ok(ServerProcess { child, log })
    }

    /// The process id.
    pub fn pid(&self) -> u32 {
        self.child.id()
    }

    /// Sends a signal that is named without its prefix, such as `TERM`.
    pub fn signal(&self, name: &str) -> io::Result<()> {
        let signal: Signal = format!("SIG{name}").parse()?;
        Ok(kill(Pid::from_raw(self.pid().cast_signed()), signal)?)
    }

    /// Returns the exit status, or `None` while the process runs.
    pub fn try_wait(&mut self) -> io::Result<Option<ExitStatus>> {
        self.child.try_wait()
    }

    /// Waits until the process has ended, without a deadline.
    pub fn wait(&mut self) -> io::Result<ExitStatus> {
        self.child.wait()
    }

    /// Kills the process unless it has ended, and waits for its end.
    pub fn kill(&mut self) -> io::Result<ExitStatus> {
        self.child.kill()?;
        self.wait()
    }

    /// Returns the first line of the log that contains `text`.
    ///
    /// # Errors
    /// With the whole log, if the output ends or [`DEADLINE`] passes first.
    pub fn wait_for_log(&self, text: &str) -> Result<String, String> {
        let line = |printed: &Printed| printed.lines.iter().find(|l| l.contains(text)).cloned();
        self.log.wait_for(line).map_err(|all| format!("no log line with {text:?} in:\n{all}"))
    }

    /// Returns the whole log when the output has ended.
    ///
    /// # Errors
    /// With the log so far, after [`DEADLINE`].
    pub fn wait_for_whole_log(&self) -> Result<String, String> {
        self.log.wait_for(|printed| printed.pipes.is_empty().then(|| printed.lines.join("\n")))
    }

    /// Returns the lines of the log after the first `count` lines.
    pub fn log_lines_after(&self, count: usize) -> Vec<String> {
        self.log.read().lines[count..].to_vec()
    }

    /// Returns a figure of `/proc/PID/status` in bytes, such as `VmRSS`. Only Linux has that file.
    pub fn status_bytes(&self, field: &str) -> io::Result<u64> {
        let status = std::fs::read_to_string(format!("/proc/{}/status", self.pid()))?;
        let value = status.lines().find_map(|line| line.strip_prefix(field)?.strip_prefix(':'));
        let kib = value.and_then(|text| text.split_whitespace().next()?.parse::<u64>().ok());
        kib.map(|kib| kib * 1024).ok_or_else(|| io::Error::other(format!("no {field} in {status}")))
    }
}

impl Drop for ServerProcess {
    fn drop(&mut self) {
        if let Err(error) = self.kill() {
            eprintln!("server {} is left running: {error}", self.pid());
        }
    }
}

/// An address that nobody listens on yet, and that no other socket gets while this process runs. A
/// server can listen on it, because both set `SO_REUSEADDR`.
pub fn reserved_address() -> SocketAddr {
    static RESERVED: Mutex<Vec<Socket>> = Mutex::new(Vec::new());
    let socket = Socket::new(Domain::IPV4, Type::STREAM, None).expect("a socket");
    socket.bind(&SocketAddr::from(([127, 0, 0, 1], 0)).into()).expect("a free port");
    socket.set_reuse_address(true).expect("SO_REUSEADDR");
    let address = socket.local_addr().ok().and_then(|at| at.as_socket()).expect("an address");
    RESERVED.lock().push(socket);
    address
}

/// The output of a server. Each query first reads the pipes, so the query sees all earlier output.
/// Between queries, a thread keeps the pipes from filling up.
struct Log {
    printed: Mutex<Printed>,
    changed: Condvar,
}

struct Printed {
    lines: Vec<String>,
    /// The open pipes, each with its incomplete last line.
    pipes: Vec<(Arc<File>, Vec<u8>)>,
}

impl Log {
    fn of(child: &mut Child) -> Arc<Log> {
        let fds: [OwnedFd; 2] = [
            child.stderr.take().expect("piped").into(),
            child.stdout.take().expect("piped").into(),
        ];
        let pipes = fds.map(|fd| {
            let nonblocking = FcntlArg::F_SETFL(OFlag::O_NONBLOCK);
            fcntl(&fd, nonblocking).expect("a pipe can be read without waiting");
            (Arc::new(File::from(fd)), Vec::new())
        });
        let printed = Printed { lines: Vec::new(), pipes: pipes.into() };
        let log = Arc::new(Log { printed: Mutex::new(printed), changed: Condvar::new() });
        let reader = log.clone();
        std::thread::spawn(move || {
            loop {
                let pipes: Vec<Arc<File>> =
                    reader.read().pipes.iter().map(|(pipe, _)| pipe.clone()).collect();
                if pipes.is_empty() {
                    return;
                }
                let mut fds: Vec<PollFd> =
                    pipes.iter().map(|pipe| PollFd::new(pipe.as_fd(), PollFlags::POLLIN)).collect();
                let _ = poll(&mut fds, PollTimeout::NONE);
            }
        });
        log
    }

    fn read(&self) -> MutexGuard<'_, Printed> {
        let mut printed = self.printed.lock();
        let Printed { lines, pipes } = &mut *printed;
        pipes.retain_mut(|(pipe, begun)| {
            let ended = match (&**pipe).read_to_end(begun) {
                Ok(_) => true,
                Err(error) => error.kind() != ErrorKind::WouldBlock,
            };
            let whole = begun.iter().rposition(|byte| *byte == b'\n').map_or(0, |end| end + 1);
            let text: Vec<u8> = begun.drain(..if ended { begun.len() } else { whole }).collect();
            lines.extend(String::from_utf8_lossy(&text).lines().map(str::to_owned));
            !ended
        });
        self.changed.notify_all();
        printed
    }

    /// Waits until `find` matches the output, or the output ends.
    fn wait_for<T>(&self, find: impl Fn(&Printed) -> Option<T>) -> Result<T, String> {
        let until = Instant::now() + DEADLINE;
        let mut printed = self.read();
        loop {
            if let Some(found) = find(&printed) {
                return Ok(found);
            }
            let now = Instant::now();
            if now >= until || printed.pipes.is_empty() {
                return Err(printed.lines.join("\n"));
            }
            self.changed.wait_until(&mut printed, until);
        }
    }
}
