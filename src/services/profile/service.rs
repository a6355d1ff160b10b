//! The profiling port: HTTP below `/debug/`, for `go tool pprof` and the like.
//!
//! A profile runs for the requested duration, so each connection is served by its own thread. The
//! limits are [`MAX_CONNECTIONS`] connections, and [`MAX_SECONDS`] for one profile.

use super::CpuProfile;
use super::runtime_profiles::SnapshotProfile;
use crate::monitor::debug;
use crate::monitor::http::{Event, HttpConnection};
use crate::monitor::request::Request;
use crate::monitor::response::{Response, Status};
use nats_base::listen::ListenError;
use nats_base::listen::listen;
use nats_base::process::errno::error_text;
use nats_core::server::ServerCore;
use std::fmt::Write as _;
use std::io::{self, Read, Write};
use std::net::{SocketAddr, TcpListener, TcpStream};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};
use std::thread::JoinHandle;
use std::time::{Duration, Instant, SystemTime};

/// The maximum number of concurrent connections. Further connections are closed immediately.
const MAX_CONNECTIONS: usize = 8;
/// The longest profile, in seconds.
const MAX_SECONDS: u64 = 300;
/// The default duration of a profile, in seconds.
const DEFAULT_SECONDS: u64 = 30;
/// How long a peer may take to send a request, and to take a reply.
const PEER_TIMEOUT: Duration = Duration::from_secs(5);
/// How often a running profile checks for shutdown.
const TICK: Duration = Duration::from_millis(100);

fn index() -> Response {
    let mut page = "<html>\n<head><title>/debug/pprof/</title></head>\n<body>\n<ul>\n".to_owned();
    for named in SnapshotProfile::ALL {
        let name = named.name();
        let description = named.description();
        // Writing to a `String` cannot fail.
        let _ = writeln!(page, "<li><a href=\"{name}?debug=1\">{name}</a>: {description}</li>");
    }
    page.push_str(
        "<li><a href=\"profile?seconds=10\">profile</a>: where the processor spends its time; \
         <code>seconds</code> says how long to look</li>\n\
         <li><a href=\"cmdline\">cmdline</a>: the command line</li>\n</ul>\n</body>\n</html>\n",
    );
    Response::html(page.into_bytes())
}

/// A profiling port that is being served.
pub struct ProfilePort {
    /// The address on which the port listens.
    pub address: SocketAddr,
    closing: Arc<AtomicBool>,
}

impl ProfilePort {
    /// Closes the port. Profiles that are being made end early.
    pub fn close(&self) {
        self.closing.store(true, Ordering::Relaxed);
        // Connect to the port, so that the accepting thread wakes up and sees `closing`. If
        // connecting fails, accepting fails too, which also wakes the thread.
        let _ = TcpStream::connect_timeout(&self.address, PEER_TIMEOUT);
    }
}

/// The reason why the profiling port cannot be served.
#[derive(Debug, thiserror::Error)]
pub enum ProfilePortError {
    /// The port cannot be opened.
    #[error(transparent)]
    Listen(#[from] ListenError),
    /// The operating system has refused a socket option or a thread.
    #[error("{}", error_text(.0))]
    System(#[from] std::io::Error),
}

/// Listens on the configured port, if there is one, and serves it from a new thread.
///
/// # Errors
/// The port cannot be opened, or the thread cannot be started.
pub fn start(
    server: &Arc<ServerCore>,
) -> Result<Option<(ProfilePort, JoinHandle<()>)>, ProfilePortError> {
    let options = server.options();
    if !options.prof_port.is_set() {
        return Ok(None);
    }
    let (listener, address) = listen(&options.host, options.prof_port)?;
    listener.set_nonblocking(false)?;
    let closing = Arc::new(AtomicBool::new(false));
    let port = ProfilePort { address, closing: closing.clone() };
    let thread = std::thread::Builder::new()
        .name("profile".into())
        .spawn(move || accept(&listener, &closing))?;
    Ok(Some((port, thread)))
}

fn accept(listener: &TcpListener, closing: &Arc<AtomicBool>) {
    let open = Arc::new(AtomicUsize::new(0));
    for stream in listener.incoming() {
        if closing.load(Ordering::Relaxed) {
            return;
        }
        let Ok(stream) = stream else {
            // Accepting fails if too many files are open. That may be temporary, so retry after a
            // pause.
            std::thread::sleep(TICK);
            continue;
        };
        if open.load(Ordering::Relaxed) >= MAX_CONNECTIONS {
            continue;
        }

        open.fetch_add(1, Ordering::Relaxed);
        let closing = closing.clone();
        let held = ConnectionGuard(open.clone());
        let thread = std::thread::Builder::new().name("profile".into());
        // If the thread cannot be spawned, dropping the closure closes the connection.
        let _ = thread.spawn(move || {
            let _held = held;
            // An I/O error only ends this connection.
            let _ = serve(stream, Instant::now() + PEER_TIMEOUT, &closing);
        });
    }
}

/// Decrements the count of open connections when dropped.
struct ConnectionGuard(Arc<AtomicUsize>);

impl Drop for ConnectionGuard {
    fn drop(&mut self) {
        self.0.fetch_sub(1, Ordering::Relaxed);
    }
}

/// Answers the requests of a connection. The first must be complete by `deadline`, and each later
/// one [`PEER_TIMEOUT`] after the previous reply. Unlike [`HttpConnection::deadline`], this covers
/// bodies and idle time too, because a connection holds one of few threads.
fn serve(mut stream: TcpStream, mut deadline: Instant, closing: &AtomicBool) -> io::Result<()> {
    stream.set_write_timeout(Some(PEER_TIMEOUT))?;
    let mut http = HttpConnection::new(Instant::now());
    let mut block = [0; 4096];

    loop {
        let left = deadline.saturating_duration_since(Instant::now());
        if left.is_zero() {
            return Err(io::ErrorKind::TimedOut.into());
        }
        stream.set_read_timeout(Some(left))?;
        let read = stream.read(&mut block)?;
        let Some(bytes) = block.get(..read).filter(|bytes| !bytes.is_empty()) else {
            return Ok(());
        };
        http.receive(bytes, Instant::now());

        while let Some(event) = http.next_event(Instant::now()) {
            let mut out = Vec::new();
            let ends = match event {
                Event::Request(request) => {
                    let response = respond(&request, closing);
                    response.encode(&request, SystemTime::now(), &mut out)
                }
                Event::Reject(bytes) => {
                    out = bytes;
                    true
                }
            };
            stream.write_all(&out)?;
            if ends || closing.load(Ordering::Relaxed) {
                return Ok(());
            }
            deadline = Instant::now() + PEER_TIMEOUT;
        }
    }
}

fn respond(request: &Request, closing: &AtomicBool) -> Response {
    match request.path.as_str() {
        "/debug/pprof/" => index(),
        "/debug/pprof/cmdline" => Response::error(Status::Ok, &debug::arguments().join("\0")),
        "/debug/pprof/profile" => profile(request.query.get("seconds"), closing),
        // Profiles come with the names of their functions, so there is nothing to look up.
        "/debug/pprof/symbol" => Response::error(Status::Ok, "num_symbols: 0\n"),
        "/debug/pprof/trace" => Response::error(
            Status::NotFound,
            "Execution traces are a feature of the Go runtime; this server has none\n",
        ),
        "/debug/vars" => Response::variables(debug::vars()),
        path => match path.strip_prefix("/debug/pprof/") {
            Some(name) => named(name, request.query.get("debug")),
            None => Response::not_found(),
        },
    }
}

fn named(name: &str, debug: &str) -> Response {
    let Some(named) = SnapshotProfile::parse(name) else {
        return Response::error(Status::NotFound, "Unknown profile\n");
    };
    let debug = debug.parse().unwrap_or(0);
    match named.make(debug) {
        Ok(text) if debug > 0 => Response::error(Status::Ok, &String::from_utf8_lossy(&text)),
        Ok(bytes) => Response::download(named.name(), bytes),
        Err(text) => Response::error(Status::InternalServerError, &format!("{text}\n")),
    }
}

fn profile(seconds: &str, closing: &AtomicBool) -> Response {
    let seconds = seconds.parse().ok().filter(|s| *s > 0).unwrap_or(DEFAULT_SECONDS);
    let failed = |text: String| {
        Response::error(
            Status::InternalServerError,
            &format!("Could not enable CPU profiling: {text}\n"),
        )
    };
    let profile = match CpuProfile::start() {
        Ok(profile) => profile,
        Err(text) => return failed(text),
    };
    // Starting may take a while, because symbols are read.
    let end = Instant::now() + Duration::from_secs(seconds.min(MAX_SECONDS));
    while Instant::now() < end && !closing.load(Ordering::Relaxed) {
        std::thread::sleep(TICK.min(end.saturating_duration_since(Instant::now())));
    }
    match profile.finish() {
        Ok(bytes) => Response::download("profile", bytes),
        Err(text) => failed(text),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn more_input_does_not_extend_the_deadline_of_a_request() {
        let listener = TcpListener::bind("127.0.0.1:0").unwrap();
        let mut peer = TcpStream::connect(listener.local_addr().unwrap()).unwrap();
        let (stream, _) = listener.accept().unwrap();
        peer.write_all(b"GET /debug").unwrap();
        drop(peer);

        let ended = serve(stream, Instant::now(), &AtomicBool::new(false));
        assert_eq!(ended.unwrap_err().kind(), io::ErrorKind::TimedOut);
    }
}
