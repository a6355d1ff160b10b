//! The whole server under the loads of users: one publisher with no, one, ten or a hundred
//! subscribers, a queue group, request and reply, many subjects, idle connections.
//!
//! Starts the release binary (or `NATS_SERVER_BIN`, to measure another server of the same
//! protocol), drives it over loopback sockets and prints, for each scenario, the rate and the
//! server's CPU time per message from `/proc`. Arguments select scenarios by a part of their name;
//! `--test` runs each of them briefly.
//!
//! What accounts, permissions and imports cost a connection that uses none of them is the difference
//! between `fan_out` and `imports/fan_out`:
//!
//! ```text
//! cargo bench --bench end_to_end -- subs=1/size=16
//! ```
//!
//! `tls/` and `websocket/` are the same loads over TLS and WebSocket. For other generators, `--write=<directory>` writes the
//! configurations `plain.conf`, `imports.conf` and `tls.conf` there, the last one with its files:
//! clients without credentials are let in by all of them.

mod support;

use eventloop::rustls::crypto::aws_lc_rs::default_provider;
use eventloop::rustls::pki_types::ServerName;
use eventloop::rustls::{ClientConfig, ClientConnection, RootCertStore, StreamOwned};
use parser::websocket::{BINARY, Decoder, Event, FINAL, write_frame};
use std::fmt::Write as _;
use std::io::{BufRead, BufReader, Read, Write};
use std::net::{SocketAddr, TcpStream};
use std::path::Path;
use std::process::{Child, Command, Stdio};
use std::sync::{Arc, Barrier};
use std::thread;
use std::time::{Duration, Instant};
use support::free_address;

type Fallible<T> = Result<T, Box<dyn std::error::Error + Send + Sync>>;

/// How a server is configured.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Setup {
    /// Not at all.
    Plain,
    /// Accounts with exports and users with permissions; the account of the clients imports a
    /// thousand streams and a thousand services, of which they use none.
    Imports,
    Tls,
    WebSocket,
}

/// Streams, and services, that the account of the clients imports.
const IMPORTS: usize = 1000;

/// An authority and the certificate of a server that it issued.
struct Certificates {
    authority: rcgen::CertifiedIssuer<'static, rcgen::KeyPair>,
    server: rcgen::Certificate,
    key: rcgen::KeyPair,
}

impl Certificates {
    fn new() -> Fallible<Certificates> {
        let mut params = rcgen::CertificateParams::default();
        params.is_ca = rcgen::IsCa::Ca(rcgen::BasicConstraints::Unconstrained);
        let own = rcgen::KeyPair::generate()?;
        let authority = rcgen::CertifiedIssuer::self_signed(params, own)?;
        let key = rcgen::KeyPair::generate()?;
        let params = rcgen::CertificateParams::new(vec!["localhost".to_owned()])?;
        let server = params.signed_by(&key, &authority)?;
        Ok(Certificates { authority, server, key })
    }

    fn client(&self) -> Fallible<Arc<ClientConfig>> {
        let mut roots = RootCertStore::empty();
        roots.add(self.authority.der().clone())?;
        let builder = ClientConfig::builder_with_provider(Arc::new(default_provider()));
        let builder = builder.with_safe_default_protocol_versions()?;
        Ok(Arc::new(builder.with_root_certificates(roots).with_no_client_auth()))
    }

    fn write(&self, dir: &Path) -> Fallible<()> {
        std::fs::write(dir.join("ca.pem"), self.authority.pem())?;
        std::fs::write(dir.join("server.pem"), self.server.pem())?;
        std::fs::write(dir.join("server-key.pem"), self.key.serialize_pem())?;
        Ok(())
    }
}

impl Setup {
    /// The configuration, whose files are in `dir`.
    fn text(self, dir: &Path) -> String {
        match self {
            // The port for WebSocket is an argument of its own.
            Setup::Plain | Setup::WebSocket => String::new(),
            Setup::Tls => format!(
                "tls {{ cert_file: {:?}, key_file: {:?}, timeout: 10 }}\n",
                dir.join("server.pem"),
                dir.join("server-key.pem")
            ),
            Setup::Imports => {
                let mut imports = String::new();
                for n in 0..IMPORTS {
                    // A string takes every write.
                    let _ = write!(
                        imports,
                        "    {{service: {{account: SHARES, subject: service.{n}}}, to: ask.{n}}}\n    \
                         {{stream: {{account: SHARES, subject: \"stream.{n}.*\"}}, prefix: of}}\n"
                    );
                }
                format!(
                    "accounts {{\n  SHARES {{\n    exports: [{{service: \"service.>\"}}, \
                     {{stream: \"stream.>\"}}]\n    users: [{{user: shares, password: x, \
                     permissions: {{publish: \"stream.>\", subscribe: \"service.>\"}}}}]\n  }}\n  \
                     CLIENTS {{\n    users: [{{user: bench, password: x}}, {{user: limited, \
                     password: x, permissions: {{publish: {{deny: \"secret.>\"}}, \
                     subscribe: {{deny: \"secret.>\"}}}}}}]\n    imports: [\n{imports}    ]\n  \
                     }}\n}}\nno_auth_user: bench\n"
                )
            }
        }
    }
}

/// Writes all configurations.
fn write_configurations(dir: &Path) -> Fallible<()> {
    std::fs::create_dir_all(dir)?;
    Certificates::new()?.write(dir)?;
    for (name, setup) in [("plain", Setup::Plain), ("imports", Setup::Imports), ("tls", Setup::Tls)]
    {
        std::fs::write(dir.join(format!("{name}.conf")), setup.text(dir))?;
    }
    Ok(())
}

struct Server {
    child: Child,
    address: SocketAddr,
    /// How clients encrypt, if they do.
    tls: Option<Arc<ClientConfig>>,
    websocket: bool,
    /// The files of its configuration.
    _dir: tempfile::TempDir,
}

/// Where clients connect, and how.
#[derive(Clone)]
struct Target {
    address: SocketAddr,
    tls: Option<Arc<ClientConfig>>,
    websocket: bool,
    /// Of the configuration; without one, clients come without credentials.
    user: Option<&'static str>,
}

impl Server {
    fn start(setup: Setup) -> Fallible<Server> {
        let binary = std::env::var("NATS_SERVER_BIN")
            .unwrap_or_else(|_| env!("CARGO_BIN_EXE_nats-server").to_owned());
        let mut address = free_address()?;
        let port = address.port().to_string();
        let websocket = setup == Setup::WebSocket;
        let dir = tempfile::tempdir()?;
        let certificates = Certificates::new()?;
        certificates.write(dir.path())?;
        let config = dir.path().join("server.conf");
        let mut text = setup.text(dir.path());
        if websocket {
            address = free_address()?;
            text = format!("websocket {{ listen: \"{address}\", no_tls: true }}\n");
        }
        std::fs::write(&config, text)?;
        let tls = if setup == Setup::Tls { Some(certificates.client()?) } else { None };
        let child = Command::new(binary)
            .args(["-a", "127.0.0.1", "-p", &port, "-c"])
            .arg(&config)
            .stdin(Stdio::null())
            .stdout(Stdio::null())
            .stderr(Stdio::null())
            .spawn()?;
        let server = Server { child, address, tls, websocket, _dir: dir };
        let until = Instant::now() + Duration::from_secs(10);
        while TcpStream::connect(address).is_err() {
            if Instant::now() > until {
                return Err("the server does not listen".into());
            }
            thread::sleep(Duration::from_millis(5));
        }
        Ok(server)
    }

    fn target(&self) -> Target {
        let (tls, websocket) = (self.tls.clone(), self.websocket);
        Target { address: self.address, tls, websocket, user: None }
    }

    fn target_of(&self, user: &'static str) -> Target {
        Target { user: Some(user), ..self.target() }
    }

    /// CPU seconds used, and resident KiB.
    fn usage(&self) -> (f64, u64) {
        let pid = self.child.id();
        let stat = std::fs::read_to_string(format!("/proc/{pid}/stat")).unwrap_or_default();
        let fields: Vec<&str> =
            stat.rsplit(')').next().unwrap_or_default().split_ascii_whitespace().collect();
        let ticks = |n: usize| fields.get(n).and_then(|v| v.parse::<f64>().ok()).unwrap_or(0.0);
        let status = std::fs::read_to_string(format!("/proc/{pid}/status")).unwrap_or_default();
        let resident = status
            .lines()
            .find_map(|l| l.strip_prefix("VmRSS:"))
            .and_then(|v| v.split_ascii_whitespace().next()?.parse().ok());
        ((ticks(11) + ticks(12)) / 100.0, resident.unwrap_or(0))
    }
}

impl Drop for Server {
    fn drop(&mut self) {
        // The process may have ended by itself; then there is nothing to stop.
        let _ = self.child.kill();
        let _ = self.child.wait();
    }
}

trait Duplex: Read + Write + Send {}

impl<T: Read + Write + Send> Duplex for T {}

/// Messages in frames of WebSocket.
struct Framed {
    socket: TcpStream,
    decoder: Decoder,
}

impl Framed {
    fn upgrade(mut socket: TcpStream) -> Fallible<Framed> {
        socket.write_all(
            b"GET / HTTP/1.1\r\nHost: localhost\r\nUpgrade: websocket\r\nConnection: Upgrade\r\n\
              Sec-WebSocket-Key: dGhlIHNhbXBsZSBub25jZQ==\r\nSec-WebSocket-Version: 13\r\n\r\n",
        )?;
        let mut line = String::new();
        let mut response = BufReader::with_capacity(1, socket.try_clone()?);
        while line != "\r\n" {
            line.clear();
            response.read_line(&mut line)?;
        }
        Ok(Framed { socket, decoder: Decoder::new(false, false) })
    }
}

impl Read for Framed {
    fn read(&mut self, buffer: &mut [u8]) -> std::io::Result<usize> {
        loop {
            let n = self.socket.read(buffer)?;
            let (mut pos, mut filled) = (0, 0);
            while let Some(event) = self
                .decoder
                .next(&mut buffer[..n], &mut pos, filled)
                .map_err(std::io::Error::other)?
            {
                if let Event::Data { len, .. } = event {
                    filled += len;
                }
            }
            if filled > 0 || n == 0 {
                return Ok(filled);
            }
        }
    }
}

impl Write for Framed {
    fn write(&mut self, bytes: &[u8]) -> std::io::Result<usize> {
        let mut frame = Vec::with_capacity(bytes.len() + 14);
        write_frame(&mut frame, FINAL | BINARY, bytes, Some([1, 2, 3, 4]));
        self.socket.write_all(&frame)?;
        Ok(bytes.len())
    }

    fn flush(&mut self) -> std::io::Result<()> {
        Ok(())
    }
}

struct Client {
    /// The socket beneath.
    socket: TcpStream,
    stream: Box<dyn Duplex>,
}

impl Client {
    fn open(target: &Target) -> Fallible<Client> {
        let socket = TcpStream::connect(target.address)?;
        socket.set_nodelay(true)?;
        socket.set_read_timeout(Some(Duration::from_secs(60)))?;
        let stream: Box<dyn Duplex> = match &target.tls {
            None if target.websocket => Box::new(Framed::upgrade(socket.try_clone()?)?),
            None => Box::new(socket.try_clone()?),
            Some(config) => {
                // The INFO comes before the handshake, in one line.
                let mut info = String::new();
                BufReader::with_capacity(1, &socket).read_line(&mut info)?;
                let name = ServerName::try_from("localhost")?;
                let session = ClientConnection::new(config.clone(), name)?;
                Box::new(StreamOwned::new(session, socket.try_clone()?))
            }
        };
        let mut client = Client { socket, stream };
        let credentials =
            target.user.map_or(String::new(), |user| format!(r#","user":"{user}","pass":"x""#));
        client.send(format!(
            "CONNECT {{\"verbose\":false,\"pedantic\":false,\"protocol\":0{credentials}}}\r\n"
        ))?;
        client.sync()?;
        Ok(client)
    }

    fn send(&mut self, bytes: impl AsRef<[u8]>) -> Fallible<()> {
        self.stream.write_all(bytes.as_ref())?;
        Ok(self.stream.flush()?)
    }

    /// PING, and everything up to its PONG is thrown away.
    fn sync(&mut self) -> Fallible<()> {
        self.send("PING\r\n")?;
        let mut seen = Vec::new();
        let mut chunk = [0; 4096];
        while !seen.ends_with(b"PONG\r\n") {
            let n = self.stream.read(&mut chunk)?;
            if n == 0 {
                return Err("closed".into());
            }
            seen.extend_from_slice(&chunk[..n]);
            let keep = seen.len().saturating_sub(6);
            seen.drain(..keep);
        }
        Ok(())
    }

    fn skip(&mut self, mut bytes: usize) -> Fallible<()> {
        let mut chunk = vec![0; 256 * 1024];
        while bytes > 0 {
            let want = bytes.min(chunk.len());
            let n = self.stream.read(&mut chunk[..want])?;
            if n == 0 {
                return Err("closed".into());
            }
            bytes -= n;
        }
        Ok(())
    }
}

fn publish(
    target: &Target,
    subjects: &[String],
    size: usize,
    messages: usize,
    start: &Barrier,
) -> Fallible<()> {
    let mut client = Client::open(target)?;
    let payload = "x".repeat(size);
    let one: Vec<String> =
        subjects.iter().map(|s| format!("PUB {s} {size}\r\n{payload}\r\n")).collect();
    start.wait();
    let mut out = Vec::with_capacity(80 * 1024);
    for n in 0..messages {
        out.extend_from_slice(one[n.wrapping_mul(7919) % one.len()].as_bytes());
        if out.len() > 64 * 1024 {
            client.send(&out)?;
            out.clear();
        }
    }
    client.send(&out)?;
    client.sync()
}

/// One publisher of one subject, and subscribers to it.
fn flow(server: &Server, subs: usize, size: usize, messages: usize) -> Fallible<usize> {
    let subject = "bench.subject";
    let way = Way { from: server.target(), subject, to: server.target(), seen_as: subject };
    way.flow(subs, size, messages)
}

/// From whom to whom messages go.
struct Way {
    from: Target,
    subject: &'static str,
    to: Target,
    /// The subject under which the subscribers get them.
    seen_as: &'static str,
}

impl Way {
    fn flow(&self, subs: usize, size: usize, messages: usize) -> Fallible<usize> {
        let start = Arc::new(Barrier::new(subs + 1));
        let seen_as = self.seen_as;
        let line = format!("MSG {seen_as} 1 {size}\r\n").len() + size + 2;
        let mut readers = Vec::new();
        for _ in 0..subs {
            let (start, target) = (start.clone(), self.to.clone());
            readers.push(thread::spawn(move || -> Fallible<()> {
                let mut client = Client::open(&target)?;
                client.send(format!("SUB {seen_as} 1\r\n"))?;
                client.sync()?;
                start.wait();
                client.skip(line * messages)
            }));
        }
        publish(&self.from, &[self.subject.to_owned()], size, messages, &start)?;
        for r in readers {
            r.join().map_err(|_| "a subscriber failed")??;
        }
        Ok(messages * subs.max(1))
    }
}

/// A user with permissions publishes what others read.
fn user_publishes(server: &Server, size: usize, messages: usize) -> Fallible<usize> {
    let (subject, from) = ("bench.subject", server.target_of("limited"));
    Way { from, subject, to: server.target(), seen_as: subject }.flow(1, size, messages)
}

/// A user reads who may not read other subjects than this one.
fn user_reads(server: &Server, size: usize, messages: usize) -> Fallible<usize> {
    let (subject, to) = ("bench.subject", server.target_of("limited"));
    Way { from: server.target(), subject, to, seen_as: subject }.flow(1, size, messages)
}

/// Requests go to a service of another account.
fn imported_service(server: &Server, size: usize, messages: usize) -> Fallible<usize> {
    let (from, to) = (server.target(), server.target_of("shares"));
    Way { from, subject: "ask.7", to, seen_as: "service.7" }.flow(1, size, messages)
}

/// Messages come from a stream of another account.
fn imported_stream(server: &Server, size: usize, messages: usize) -> Fallible<usize> {
    let (from, to) = (server.target_of("shares"), server.target());
    Way { from, subject: "stream.7.a", to, seen_as: "of.stream.7.a" }.flow(1, size, messages)
}

/// Several publishers of subjects of their own, all received by one subscriber.
fn fan_in(server: &Server, publishers: usize, size: usize, messages: usize) -> Fallible<usize> {
    let mut subscriber = Client::open(&server.target())?;
    subscriber.send("SUB fan.in.* 1\r\n")?;
    subscriber.sync()?;
    let start = Arc::new(Barrier::new(publishers));
    let mut expected = 0;
    let mut threads = Vec::new();
    for n in 0..publishers {
        let subject = format!("fan.in.{n}");
        expected += messages * (format!("MSG {subject} 1 {size}\r\n").len() + size + 2);
        let (target, start) = (server.target(), start.clone());
        threads.push(thread::spawn(move || publish(&target, &[subject], size, messages, &start)));
    }
    subscriber.skip(expected)?;
    for t in threads {
        t.join().map_err(|_| "a publisher failed")??;
    }
    Ok(messages * publishers)
}

fn request_reply(server: &Server, requests: usize) -> Fallible<usize> {
    let mut responder = Client::open(&server.target())?;
    responder.send("SUB bench.service 1\r\n")?;
    responder.sync()?;
    let mut requester = Client::open(&server.target())?;
    requester.send("SUB bench.inbox 1\r\n")?;
    requester.sync()?;
    let request = b"PUB bench.service bench.inbox 2\r\nhi\r\n";
    let delivered = b"MSG bench.service 1 bench.inbox 2\r\nhi\r\n".len();
    let reply = b"PUB bench.inbox 2\r\nho\r\n";
    let replied = b"MSG bench.inbox 1 2\r\nho\r\n".len();
    for _ in 0..requests {
        requester.send(request)?;
        responder.skip(delivered)?;
        responder.send(reply)?;
        requester.skip(replied)?;
    }
    Ok(requests * 2)
}

fn many_subjects(server: &Server, subscriptions: usize, messages: usize) -> Fallible<usize> {
    let mut subscriber = Client::open(&server.target())?;
    let subjects: Vec<String> =
        (0..subscriptions).map(|n| format!("bench.{}.{}.{n}", n % 100, n / 100 % 100)).collect();
    for chunk in subjects.chunks(1000) {
        let lines: String =
            chunk.iter().enumerate().map(|(n, s)| format!("SUB {s} {s}.{n}\r\n")).collect();
        subscriber.send(lines)?;
    }
    subscriber.sync()?;
    let stream = subscriber.socket.try_clone()?;
    thread::spawn(move || {
        let mut stream = stream;
        let mut chunk = vec![0; 256 * 1024];
        while stream.read(&mut chunk).is_ok_and(|n| n > 0) {}
    });
    publish(&server.target(), &subjects, 16, messages, &Barrier::new(1))?;
    Ok(messages)
}

fn idle(server: &Server, connections: usize) -> Fallible<usize> {
    let (_, before) = server.usage();
    let open: Fallible<Vec<Client>> = (0..connections)
        .map(|n| {
            let mut c = Client::open(&server.target())?;
            c.send(format!("SUB bench.idle.{n} 1\r\n"))?;
            c.sync()?;
            Ok(c)
        })
        .collect();
    let open = open?;
    let (_, after) = server.usage();
    let each = after.saturating_sub(before) as f64 / open.len() as f64;
    println!("{:<44} {each:>8.2} KiB resident per connection", "");
    Ok(connections)
}

type Scenario = (&'static str, Setup, fn(&Server, usize) -> Fallible<usize>);

const SCENARIOS: [Scenario; 25] = [
    ("publish/subs=0/size=16", Setup::Plain, |s, n| flow(s, 0, 16, 200_000 * n)),
    ("publish/subs=0/size=1024", Setup::Plain, |s, n| flow(s, 0, 1024, 50_000 * n)),
    ("fan_out/subs=1/size=16", Setup::Plain, |s, n| flow(s, 1, 16, 100_000 * n)),
    ("fan_out/subs=1/size=1024", Setup::Plain, |s, n| flow(s, 1, 1024, 25_000 * n)),
    ("fan_out/subs=1/size=524288", Setup::Plain, |s, n| flow(s, 1, 524_288, 50 * n)),
    ("fan_out/subs=10/size=16", Setup::Plain, |s, n| flow(s, 10, 16, 20_000 * n)),
    ("fan_out/subs=100/size=128", Setup::Plain, |s, n| flow(s, 100, 128, 2_000 * n)),
    ("fan_in/pubs=20/size=1024", Setup::Plain, |s, n| fan_in(s, 20, 1024, 1_000 * n)),
    ("fan_in/pubs=20/size=131072", Setup::Plain, |s, n| fan_in(s, 20, 131_072, 10 * n)),
    ("request_reply/inflight=1", Setup::Plain, |s, n| request_reply(s, 2_000 * n)),
    ("scattered_subjects/subs=100000", Setup::Plain, |s, n| many_subjects(s, 100_000, 50_000 * n)),
    ("idle_connections/conns=500", Setup::Plain, |s, _| idle(s, 500)),
    ("imports/publish/subs=0/size=16", Setup::Imports, |s, n| flow(s, 0, 16, 200_000 * n)),
    ("imports/fan_out/subs=1/size=16", Setup::Imports, |s, n| flow(s, 1, 16, 100_000 * n)),
    ("imports/fan_out/subs=1/size=1024", Setup::Imports, |s, n| flow(s, 1, 1024, 25_000 * n)),
    ("imports/service/size=16", Setup::Imports, |s, n| imported_service(s, 16, 100_000 * n)),
    ("imports/stream/size=16", Setup::Imports, |s, n| imported_stream(s, 16, 100_000 * n)),
    ("permissions/publish/size=0", Setup::Imports, |s, n| user_publishes(s, 0, 100_000 * n)),
    ("permissions/subscribe/size=16", Setup::Imports, |s, n| user_reads(s, 16, 100_000 * n)),
    ("tls/fan_out/subs=10/size=16", Setup::Tls, |s, n| flow(s, 10, 16, 20_000 * n)),
    ("tls/fan_out/subs=1/size=16", Setup::Tls, |s, n| flow(s, 1, 16, 100_000 * n)),
    ("tls/fan_out/subs=1/size=1024", Setup::Tls, |s, n| flow(s, 1, 1024, 25_000 * n)),
    ("websocket/fan_out/subs=1/size=16", Setup::WebSocket, |s, n| flow(s, 1, 16, 100_000 * n)),
    ("websocket/fan_out/subs=1/size=1024", Setup::WebSocket, |s, n| flow(s, 1, 1024, 25_000 * n)),
    ("websocket/idle_connections/conns=500", Setup::WebSocket, |s, _| idle(s, 500)),
];

fn main() -> Fallible<()> {
    let arguments: Vec<String> = std::env::args().skip(1).collect();
    // Cargo says `--bench` when it is to measure.
    let given = |flag: &str| arguments.iter().any(|a| a == flag);
    let brief = given("--test") || !given("--bench");
    if let Some(dir) = arguments.iter().find_map(|a| a.strip_prefix("--write=")) {
        return write_configurations(Path::new(dir));
    }
    let chosen: Vec<&String> = arguments.iter().filter(|a| !a.starts_with('-')).collect();
    println!("{:<44} {:>14} {:>16}", "scenario", "messages/s", "CPU µs/message");
    for (name, setup, run) in SCENARIOS {
        if !chosen.is_empty() && !chosen.iter().any(|part| name.contains(part.as_str())) {
            continue;
        }
        let server = Server::start(setup)?;
        let (cpu, _) = server.usage();
        let begin = Instant::now();
        let messages = run(&server, if brief { 1 } else { 20 })? as f64;
        let seconds = begin.elapsed().as_secs_f64();
        let used = server.usage().0 - cpu;
        println!("{name:<44} {:>14.0} {:>16.3}", messages / seconds, used * 1e6 / messages);
    }
    Ok(())
}
