//! A reactor serving frames over real sockets, in the clear and over TLS.
//!
//! The service sends every frame (a four-byte length, then the payload) back to the connection that
//! sent it, or to the connection that has subscribed.

use eventloop::rustls::pki_types::{PrivateKeyDer, PrivatePkcs8KeyDer, ServerName};
use eventloop::rustls::server::UnbufferedServerConnection;
use eventloop::rustls::{self, ClientConfig, ClientConnection, RootCertStore, ServerConfig};
use eventloop::{
    BatchSink, Cause, Core, DeadlineAction, Egress, Handshake, Input, Io, Limits, ListenerId,
    Reactor, Sender, Service, SinkBatch, Slots, Taken, TcpListener, TcpStream, Token, Waiter,
};
use parking_lot::Mutex;
use std::io::{self, Read, Write};
use std::net::{Shutdown, SocketAddr, TcpStream as StdStream};
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::thread::JoinHandle;
use std::time::{Duration, Instant};

const DEADLINE: Duration = Duration::from_secs(20);
const LIMITS: Limits = Limits { max_pending_bytes: 256 << 20, write_deadline_ms: 10_000 };

enum Message {
    /// A step of a handshake has been made.
    Stepped(Token, Handshake),
    /// Sends a goodbye to all connections, and closes them.
    CloseAll,
    /// Resumes all connections.
    Resume,
    Stop,
}

/// The observations that the service records for the test.
#[derive(Default)]
struct Seen {
    ends: Mutex<Vec<String>>,
    max_pending: AtomicUsize,
    reads: AtomicUsize,
    pauses: AtomicUsize,
    /// The number of handshake steps that ran on another thread.
    steps: AtomicUsize,
    /// Handshakes that were kept without running their step.
    kept: Mutex<Vec<(Token, Handshake)>>,
    full: Arc<Queue<true>>,
    roomy: Arc<Queue<false>>,
}

/// An in-process queue that is either always full or never full. The frames `full` and `roomy` go
/// to these two queues.
#[derive(Default)]
struct Queue<const FULL: bool> {
    waiters: Mutex<Vec<Waiter>>,
}

impl<const FULL: bool> BatchSink for Queue<FULL> {
    fn batch(&self) -> SinkBatch {
        Box::new(())
    }

    fn hand_over(&self, _: SinkBatch) -> bool {
        FULL
    }

    fn wait_for_room(&self, waiter: Waiter) -> bool {
        self.waiters.lock().push(waiter);
        FULL
    }
}

/// Where the steps of handshakes run.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Steps {
    Here,
    Elsewhere,
    /// The steps do not run; the handshakes are kept.
    Kept,
}

/// A frame that pauses its connection.
const PAUSE: &[u8] = b"pause";

struct Frames {
    tls: Option<Arc<ServerConfig>>,
    /// The connection that gets the frames of all others.
    sink: Option<Arc<Egress>>,
    holds: bool,
    steps: Steps,
    sender: Sender<Message>,
    seen: Arc<Seen>,
}

impl Service for Frames {
    type Conn = ();
    type Message = Message;

    fn accepted(&mut self, core: &mut Core<Self>, _: ListenerId, stream: TcpStream, _: SocketAddr) {
        let (tls, steps) = (self.tls.clone(), self.steps);
        core.adopt(stream, LIMITS, |io| {
            if let Some(config) = tls {
                let session = UnbufferedServerConnection::new(config).unwrap();
                match steps {
                    Steps::Here => io.start_tls(session),
                    Steps::Elsewhere | Steps::Kept => io.start_tls_elsewhere(session),
                }
            } else {
                io.reply().extend_from_slice(b"hello");
            }
        })
        .unwrap();
    }

    fn accept_failed(&mut self, _: ListenerId, _: &io::Error, _: Duration) {}

    fn input(&mut self, (): &mut (), io: &mut Io<'_>, input: &mut Input<'_>) -> Taken {
        self.seen.reads.fetch_add(1, Ordering::Relaxed);
        let bytes = input.bytes();
        let mut used = 0;
        let mut wanted = 4;
        while let Some(head) = bytes.get(used..used + 4) {
            let len = u32::from_le_bytes(head.try_into().unwrap()) as usize;
            if len == 0 {
                // An empty frame subscribes.
                self.sink = Some(io.egress().clone());
                io.reply().extend_from_slice(b"done");
                used += 4;
                continue;
            }
            let end = used + 4 + len;
            if end > bytes.len() {
                wanted = 4 + len;
                break;
            }
            if bytes.get(used + 4..end) == Some(PAUSE) {
                self.seen.pauses.fetch_add(1, Ordering::Relaxed);
                io.pause();
                used = end;
                break;
            }
            match &bytes[used + 4..end] {
                b"full" => _ = io.stager.batch(&self.seen.full),
                b"roomy" => _ = io.stager.batch(&self.seen.roomy),
                _ => {}
            }
            let to = self.sink.clone().unwrap_or_else(|| io.egress().clone());
            let slice = input.slice(used, 4 + len);
            let (stage, pool) = io.stager.stage(&to);
            if len > 100_000 {
                stage.append_shared(slice, pool);
            } else {
                stage.buffer().extend_from_slice(&slice);
            }
            io.stager.account(4 + len);
            used = end;
        }
        // On a busy machine the reader can miss the hold's deadline, and then publishers no longer
        // wait for it.
        if let Some(sink) = self.sink.as_ref().filter(|sink| !sink.is_lagging()) {
            self.seen.max_pending.fetch_max(sink.pending_bytes(), Ordering::Relaxed);
        }
        Taken { used, wanted, more: false, secure: false }
    }

    fn handshake(&mut self, token: Token, mut handshake: Handshake) {
        self.seen.steps.fetch_add(1, Ordering::Relaxed);
        if self.steps == Steps::Kept {
            return self.seen.kept.lock().push((token, handshake));
        }
        let sender = self.sender.clone();
        std::thread::spawn(move || {
            handshake.step();
            sender.send(Message::Stepped(token, handshake));
        });
    }

    fn secured(&mut self, (): &mut (), io: &mut Io<'_>, session: &rustls::CommonState) {
        assert!(!session.is_handshaking());
        io.reply().extend_from_slice(b"hello");
    }

    fn timer(&mut self, (): &mut (), _: &mut Io<'_>, _: u8) {}

    fn write_deadline(&mut self, (): &mut (), _: usize, _: usize, _: bool) -> DeadlineAction {
        DeadlineAction::Close
    }

    fn stalled(&mut self, (): &mut (), _: &Arc<Egress>) {}

    fn holds_producer(&self, _conn: &Self::Conn) -> bool {
        self.holds
    }

    fn closed(&mut self, (): (), _: &mut Io<'_>, cause: Cause) {
        let mut ends = self.seen.ends.lock();
        ends.push(match cause {
            Cause::Eof => "eof".to_owned(),
            Cause::Tls { .. } => "tls".to_owned(),
            other => format!("{other:?}"),
        });
    }

    fn message(&mut self, core: &mut Core<Self>, message: Message) {
        match message {
            Message::Stepped(token, handshake) => core.resume_handshake(self, token, handshake),
            Message::CloseAll => core.for_each(self, |_, (), io| {
                io.reply().extend_from_slice(b"goodbye");
                io.close(true);
            }),
            Message::Resume => core.for_each(self, |_, (), io| io.resume()),
            Message::Stop => core.stop(),
        }
    }

    fn pass_ended(&mut self, _took: Duration) {}
}

struct Running {
    address: SocketAddr,
    sender: Sender<Message>,
    seen: Arc<Seen>,
    thread: Option<JoinHandle<()>>,
}

impl Drop for Running {
    fn drop(&mut self) {
        self.sender.send(Message::Stop);
        if let Some(t) = self.thread.take()
            && !std::thread::panicking()
        {
            t.join().unwrap();
        }
    }
}

fn run(tls: Option<Arc<ServerConfig>>, holds: bool) -> Running {
    run_with(tls, holds, Steps::Here)
}

fn run_with(tls: Option<Arc<ServerConfig>>, holds: bool, steps: Steps) -> Running {
    let listener = std::net::TcpListener::bind("127.0.0.1:0").unwrap();
    listener.set_nonblocking(true).unwrap();
    let address = listener.local_addr().unwrap();
    let mut reactor = Reactor::<Frames>::new(Arc::new(Slots::default())).unwrap();
    reactor.core().listen(ListenerId(0), TcpListener::from_std(listener)).unwrap();
    let sender = reactor.sender();
    let seen = Arc::new(Seen::default());
    let own = (reactor.sender(), seen.clone());
    let mut service = Frames { tls, sink: None, holds, steps, sender: own.0, seen: own.1 };
    let thread = std::thread::spawn(move || reactor.run(&mut service).unwrap());
    Running { address, sender, seen, thread: Some(thread) }
}

fn connect(address: SocketAddr) -> StdStream {
    let s = StdStream::connect(address).unwrap();
    s.set_nodelay(true).unwrap();
    s.set_read_timeout(Some(DEADLINE)).unwrap();
    s.set_write_timeout(Some(DEADLINE)).unwrap();
    s
}

fn expect(stream: &mut impl Read, bytes: &[u8]) {
    let mut got = vec![0; bytes.len()];
    stream.read_exact(&mut got).unwrap();
    assert!(got == bytes, "{} bytes differ", bytes.len());
}

fn frame(payload: &[u8]) -> Vec<u8> {
    let mut f = (payload.len() as u32).to_le_bytes().to_vec();
    f.extend_from_slice(payload);
    f
}

fn pattern(len: usize) -> Vec<u8> {
    (0..len).map(|n| (n * 31 + n / 251) as u8).collect()
}

fn until(what: &str, mut holds: impl FnMut() -> bool) {
    let end = Instant::now() + DEADLINE;
    while !holds() {
        assert!(Instant::now() < end, "timed out: {what}");
        std::thread::yield_now();
    }
}

/// Returns a server configuration with a self-signed certificate for localhost, and a client
/// configuration that trusts it.
fn tls() -> (Arc<ServerConfig>, Arc<ClientConfig>) {
    let made = rcgen::generate_simple_self_signed(["localhost".to_owned()]).unwrap();
    let key = PrivateKeyDer::Pkcs8(PrivatePkcs8KeyDer::from(made.signing_key.serialize_der()));
    let provider = Arc::new(rustls::crypto::aws_lc_rs::default_provider());
    let mut roots = RootCertStore::empty();
    roots.add(made.cert.der().clone()).unwrap();
    let server = ServerConfig::builder_with_provider(provider.clone())
        .with_safe_default_protocol_versions()
        .unwrap()
        .with_no_client_auth()
        .with_single_cert(vec![made.cert.der().clone()], key)
        .unwrap();
    let client = ClientConfig::builder_with_provider(provider)
        .with_safe_default_protocol_versions()
        .unwrap()
        .with_root_certificates(roots)
        .with_no_client_auth();
    (Arc::new(server), Arc::new(client))
}

fn secured(
    address: SocketAddr,
    config: Arc<ClientConfig>,
) -> rustls::StreamOwned<ClientConnection, StdStream> {
    let name = ServerName::try_from("localhost").unwrap();
    rustls::StreamOwned::new(ClientConnection::new(config, name).unwrap(), connect(address))
}

/// Frame sizes around every boundary: small sizes, the size of a block, and sizes far beyond a
/// block.
const SIZES: [usize; 9] = [1, 5, 4_096, 65_531, 65_532, 65_533, 100_001, 1 << 20, 5_000_000];

#[test]
#[ignore = "long"]
fn frames_of_any_size_are_echoed_intact() {
    let server = run(None, true);
    let mut s = connect(server.address);
    expect(&mut s, b"hello");
    for size in SIZES {
        let f = frame(&pattern(size));
        let mut writer = s.try_clone().unwrap();
        let sent = f.clone();
        let thread = std::thread::spawn(move || writer.write_all(&sent).unwrap());
        expect(&mut s, &f);
        thread.join().unwrap();
    }
}

#[test]
fn frames_may_be_split_across_reads_at_any_byte() {
    let server = run(None, true);
    let mut s = connect(server.address);
    expect(&mut s, b"hello");
    let mut bytes = frame(b"abc");
    bytes.extend(frame(&pattern(300)));
    for cut in bytes.chunks(1) {
        s.write_all(cut).unwrap();
    }
    expect(&mut s, &bytes);
}

#[test]
#[ignore = "long"]
fn frames_of_any_size_are_echoed_intact_over_tls() {
    let (config, client) = tls();
    let server = run(Some(config), true);
    let mut s = secured(server.address, client);
    expect(&mut s, b"hello");
    for size in SIZES {
        let f = frame(&pattern(size));
        // The client is single-threaded, so data that exceeds the socket buffers must be sent in
        // pieces.
        let mut got = Vec::new();
        let mut piece = vec![0; 32 * 1024];
        for chunk in f.chunks(32 * 1024) {
            s.write_all(chunk).unwrap();
        }
        while got.len() < f.len() {
            let n = s.read(&mut piece).unwrap();
            got.extend_from_slice(&piece[..n]);
        }
        assert!(got == f, "{size} bytes differ");
    }
    s.conn.send_close_notify();
    s.flush().unwrap();
    until("the end is seen", || *server.seen.ends.lock() == ["eof"]);
}

#[test]
fn a_peer_that_breaks_the_tls_protocol_is_closed_without_affecting_others() {
    let (config, client) = tls();
    let server = run(Some(config), true);
    let mut good = secured(server.address, client);
    expect(&mut good, b"hello");
    let mut bad = connect(server.address);
    bad.write_all(b"GET / HTTP/1.1\r\n\r\n").unwrap();
    until("the end is seen", || *server.seen.ends.lock() == ["tls"]);
    let mut rest = Vec::new();
    // Expect an alert and then the end of the stream; a reset also counts as the end.
    let _ = bad.read_to_end(&mut rest);
    good.write_all(&frame(b"still here")).unwrap();
    expect(&mut good, &frame(b"still here"));
}

#[test]
fn eof_from_a_peer_is_reported() {
    let server = run(None, true);
    let s = connect(server.address);
    s.shutdown(Shutdown::Write).unwrap();
    until("the end is seen", || *server.seen.ends.lock() == ["eof"]);
}

#[test]
fn a_publisher_is_throttled_to_the_pace_of_a_steady_reader() {
    let server = run(None, true);
    let mut sink = connect(server.address);
    expect(&mut sink, b"hello");
    sink.write_all(&frame(b"")).unwrap();
    expect(&mut sink, b"done");
    let mut source = connect(server.address);
    expect(&mut source, b"hello");
    const FRAMES: usize = 4_000;
    let f = frame(&pattern(10_000));
    let sent = f.clone();
    let thread = std::thread::spawn(move || {
        for _ in 0..FRAMES {
            source.write_all(&sent).unwrap();
        }
    });
    for n in 0..FRAMES {
        expect(&mut sink, &f);
        // At most 50 MB/s, which is slower than the publisher.
        if n % 5 == 0 {
            std::thread::sleep(Duration::from_millis(1));
        }
    }
    thread.join().unwrap();
    let max = server.seen.max_pending.load(Ordering::Relaxed);
    assert!(max < 20_000_000, "{max} bytes were pending");
}

#[test]
fn a_reader_that_stops_does_not_stop_the_publisher() {
    let server = run(None, true);
    let mut sink = connect(server.address);
    expect(&mut sink, b"hello");
    sink.write_all(&frame(b"")).unwrap();
    expect(&mut sink, b"done");
    let mut source = connect(server.address);
    expect(&mut source, b"hello");
    // Send far more than the socket buffers hold, while the peer is not reading.
    let f = frame(&pattern(10_000));
    for _ in 0..5_000 {
        source.write_all(&f).unwrap();
    }
    for _ in 0..5_000 {
        expect(&mut sink, &f);
    }
}

#[test]
fn a_paused_connection_is_not_read_until_it_resumes() {
    let server = run(None, true);
    let (mut paused, mut other) = (connect(server.address), connect(server.address));
    expect(&mut paused, b"hello");
    expect(&mut other, b"hello");
    paused.write_all(&[frame(PAUSE), frame(b"kept")].concat()).unwrap();
    until("it pauses", || server.seen.pauses.load(Ordering::Relaxed) == 1);
    paused.write_all(&frame(b"unread")).unwrap();
    // Others are served meanwhile.
    for n in 0..100_u32 {
        let f = frame(&n.to_le_bytes());
        other.write_all(&f).unwrap();
        expect(&mut other, &f);
    }
    paused.set_nonblocking(true).unwrap();
    let early = paused.read(&mut [0; 1]);
    assert!(early.is_err_and(|e| e.kind() == io::ErrorKind::WouldBlock));
    paused.set_nonblocking(false).unwrap();
    server.sender.send(Message::Resume);
    expect(&mut paused, &[frame(b"kept"), frame(b"unread")].concat());
}

/// Regression test: the close of the connection was handled first, and the kept input was dropped.
#[test]
fn input_that_a_paused_peer_sent_before_closing_is_processed() {
    let server = run(None, true);
    let (mut sink, mut brief) = (connect(server.address), connect(server.address));
    expect(&mut sink, b"hello");
    sink.write_all(&frame(b"")).unwrap();
    expect(&mut sink, b"done");
    expect(&mut brief, b"hello");
    brief.write_all(&[frame(PAUSE), frame(b"kept")].concat()).unwrap();
    drop(brief);
    until("it pauses", || server.seen.pauses.load(Ordering::Relaxed) == 1);
    server.sender.send(Message::Resume);
    expect(&mut sink, &frame(b"kept"));
    until("the end is seen", || !server.seen.ends.lock().is_empty());
}

#[test]
fn a_disconnect_of_a_paused_peer_is_detected_on_resume() {
    let server = run(None, true);
    let mut s = connect(server.address);
    s.write_all(&frame(PAUSE)).unwrap();
    until("it pauses", || server.seen.pauses.load(Ordering::Relaxed) == 1);
    drop(s);
    server.sender.send(Message::Resume);
    until("the end is seen", || !server.seen.ends.lock().is_empty());
}

#[test]
fn tls_handshakes_can_run_on_other_threads() {
    let (config, client) = tls();
    let server = run_with(Some(config.clone()), true, Steps::Elsewhere);
    for size in [1, 5_000, 300_000] {
        let mut s = secured(server.address, client.clone());
        // Data that directly follows the handshake is not lost.
        let f = frame(&pattern(size));
        s.write_all(&f).unwrap();
        expect(&mut s, b"hello");
        expect(&mut s, &f);
    }
    // Each client takes at least two steps: its hello, and the end of its handshake.
    assert!(server.seen.steps.load(Ordering::Relaxed) >= 6);
    let mut garbage = connect(server.address);
    garbage.write_all(b"no TLS at all").unwrap();
    until("the end", || server.seen.ends.lock().contains(&"tls".to_owned()));
}

#[test]
fn a_connection_whose_handshake_is_on_another_thread_writes_nothing_and_can_be_closed() {
    let (config, client) = tls();
    let server = run_with(Some(config), true, Steps::Kept);
    let mut waiting = secured(server.address, client.clone());
    waiting.sock.set_nonblocking(true).unwrap();
    // The hello goes out, and there is no answer to be read.
    let _ = waiting.conn.complete_io(&mut waiting.sock);
    until("the step", || server.seen.kept.lock().len() == 1);
    let kept = std::mem::take(&mut *server.seen.kept.lock());
    // Closing writes nothing unencrypted, and the returning handshake finds no connection.
    server.sender.send(Message::CloseAll);
    let mut left = Vec::new();
    waiting.sock.set_nonblocking(false).unwrap();
    waiting.sock.read_to_end(&mut left).unwrap();
    assert_eq!(left, b"");
    for (token, mut handshake) in kept {
        handshake.step();
        server.sender.send(Message::Stepped(token, handshake));
    }
    let _again = secured(server.address, client);
    assert_eq!(*server.seen.ends.lock(), ["Requested"]);
}

/// Regression test: one full queue held back every connection that had staged for any queue in the
/// same pass, such as the publishers of another shard, or a route with RAFT traffic.
#[test]
fn a_full_queue_pauses_only_the_connections_that_write_to_that_queue() {
    let running = run(None, true);
    let [mut filler, mut other] = [&b"full"[..], b"roomy"].map(|queue| {
        let mut stream = connect(running.address);
        expect(&mut stream, b"hello");
        // Paused connections resume together, so both stage in one pass.
        stream.write_all(&[frame(PAUSE), frame(queue)].concat()).unwrap();
        stream
    });
    until("both are paused", || running.seen.pauses.load(Ordering::Relaxed) == 2);
    running.sender.send(Message::Resume);
    expect(&mut filler, &frame(b"full"));
    expect(&mut other, &frame(b"roomy"));
    other.write_all(&frame(b"more")).unwrap();
    expect(&mut other, &frame(b"more"));
    assert_eq!(running.seen.full.waiters.lock().len(), 1);
}
