//! The threads that render monitoring documents, so that the monitoring reactor stays responsive
//! and a probe never waits behind a large document.

use super::endpoints;
use super::request::{Method, Request};
use crate::server::ServerServices;
use parking_lot::Mutex;
use std::io;
use std::sync::Arc;
use std::sync::mpsc::{Receiver, Sender, channel};
use std::time::SystemTime;

/// Threads for documents of any size.
const DOCUMENT_THREADS: usize = 2;
/// The endpoints that have their own thread, because probes time out after a few seconds.
const PROBES: [&str; 2] = ["/healthz", "/varz"];

/// A reply, ready to be sent.
pub(crate) struct RenderedResponse {
    /// The encoded head and body.
    pub bytes: Vec<u8>,
    /// The connection is closed after this response.
    pub closes: bool,
    /// The peer may still be sending, so it is given time to read this response before the
    /// connection ends.
    pub lingers: bool,
}

type RenderCallback = Box<dyn FnOnce(RenderedResponse) + Send>;
type RenderJob = (Request, RenderCallback);

/// The render threads. When this is dropped, they end after their current jobs.
///
/// The queues are bounded because each connection has one request in progress at a time.
pub(crate) struct RenderThreads {
    probes: Sender<RenderJob>,
    documents: Sender<RenderJob>,
}

impl RenderThreads {
    /// Starts the threads.
    ///
    /// # Errors
    /// The system cannot create a thread.
    pub(crate) fn start(server: &Arc<ServerServices>) -> io::Result<RenderThreads> {
        Ok(RenderThreads {
            probes: spawn_threads(server, "monitor-probes", 1)?,
            documents: spawn_threads(server, "monitor-docs", DOCUMENT_THREADS)?,
        })
    }

    /// Queues a request for rendering; `done` is called on another thread.
    pub(crate) fn respond(&self, request: Request, done: RenderCallback) {
        let is_probe = PROBES.iter().any(|path| request.path.ends_with(path));
        let queue = if is_probe { &self.probes } else { &self.documents };
        // The threads keep receiving as long as `self` exists.
        let _ = queue.send((request, done));
    }
}

fn spawn_threads(
    server: &Arc<ServerServices>,
    name: &str,
    count: usize,
) -> io::Result<Sender<RenderJob>> {
    let (sender, receiver) = channel();
    let receiver = Arc::new(Mutex::new(receiver));
    for _ in 0..count {
        let server = server.clone();
        let receiver = receiver.clone();
        let thread = std::thread::Builder::new().name(name.to_owned());
        thread.spawn(move || work(&server, &receiver))?;
    }
    Ok(sender)
}

fn work(server: &Arc<ServerServices>, jobs: &Mutex<Receiver<RenderJob>>) {
    loop {
        // One thread waits for a job while it holds the lock; the others wait for the lock.
        let Ok((request, done)) = jobs.lock().recv() else { return };
        let mut bytes = Vec::new();
        let response = endpoints::respond(server, &request);
        let closes = response.encode(&request, SystemTime::now(), &mut bytes);
        let lingers = !matches!(request.method, Method::Get | Method::Head);
        done(RenderedResponse { bytes, closes, lingers });
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::monitor::http::{Event, HttpConnection};
    use nats_base::config::options::Options;
    use nats_base::logging::Logger;
    use nats_connections::server::ServerConnections;
    use nats_core::server::ServerCore;
    use std::sync::mpsc::channel;
    use std::time::Instant;

    fn get(path: &str) -> Request {
        let mut http = HttpConnection::new(Instant::now());
        http.receive(format!("GET {path} HTTP/1.0\r\n\r\n").as_bytes(), Instant::now());
        match http.next_event(Instant::now()) {
            Some(Event::Request(request)) => request,
            _ => panic!("no request"),
        }
    }

    #[test]
    fn health_probes_do_not_wait_behind_slow_monitoring_requests() {
        let options = Arc::new(Options { no_system_account: true, ..Options::with_defaults() });
        let core = ServerCore::new(options, Arc::new(Logger::new())).expect("a server");
        let server = ServerServices::new(ServerConnections::new(core).unwrap());
        let render_threads = RenderThreads::start(&server).expect("threads");
        let (busy, release) = channel::<()>();
        let release = Arc::new(Mutex::new(release));
        let (responses, replied) = channel();
        for _ in 0..2 * DOCUMENT_THREADS {
            let (release, responses) = (release.clone(), responses.clone());
            let slow = move |response: RenderedResponse| {
                // Block until all senders are dropped.
                let _ = release.lock().recv();
                responses.send(response.bytes).expect("somebody waits");
            };
            render_threads.respond(get("/subsz"), Box::new(slow));
        }
        let (probed, probe) = channel();
        for path in ["/healthz", "/nats/varz"] {
            let probed = probed.clone();
            render_threads
                .respond(get(path), Box::new(move |a| probed.send(a.bytes).expect("waits")));
        }
        for _ in 0..2 {
            assert!(probe.recv().expect("an answer").starts_with(b"HTTP/1.0 "));
        }
        drop((busy, responses));
        assert_eq!(replied.iter().count(), 2 * DOCUMENT_THREADS);
    }
}
