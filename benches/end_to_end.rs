//! Measures the whole server under the loads that `compare.py` does not cover: TLS, permissions,
//! imports, fan-in and large messages. Plain loads are included as a baseline.
//!
//! Starts the release binary (or `NATS_SERVER_BIN`, to measure another server of the same
//! protocol), drives it over loopback sockets and prints, for each scenario, the rate and the
//! server's CPU time per message from `/proc`. Arguments select scenarios by a part of their name;
//! `--test` runs each of them briefly.
//!
//! The overhead of accounts, permissions and imports for a connection that uses none of them is the
//! difference between `fan_out` and `imports/fan_out`:
//!
//! ```text
//! cargo bench --bench end_to_end -- subs=1/size=16
//! ```
//!
//! For other load generators, `--write=<directory>` writes the configurations `plain.conf`,
//! `imports.conf` and `tls.conf` there, the last with its certificate files. All of them admit
//! clients without credentials.

mod support;

use eventloop::rustls::crypto::aws_lc_rs::default_provider;
use eventloop::rustls::pki_types::ServerName;
use eventloop::rustls::{ClientConfig, ClientConnection, RootCertStore, StreamOwned};
use std::fmt::Write as _;
use std::io::{BufRead, BufReader, Read, Write};
use std::net::{SocketAddr, TcpStream};
use std::path::Path;
use std::sync::{Arc, Barrier};
use std::thread;
use std::time::{Duration, Instant};
use support::Fallible;

/// How a server is configured.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Setup {
    /// The default configuration.
    Plain,
    /// Accounts with exports and users with permissions; the account of the clients imports a
    /// thousand streams and a thousand services, of which they use none.
    Imports,
    Tls,
}

/// The number of streams, and of services, that the clients' account imports.
const IMPORTS: usize = 1000;

/// A certificate authority, and a server certificate that the authority issued.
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
            Setup::Plain => String::new(),
            Setup::Tls => format!(
                "tls {{ cert_file: {:?}, key_file: {:?}, timeout: 10 }}\n",
                dir.join("server.pem"),
                dir.join("server-key.pem")
            ),
            Setup::Imports => {
                let mut imports = String::new();
                for n in 0..IMPORTS {
                    // Writing to a `String` cannot fail.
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
    process: support::Server,
    /// The clients' TLS configuration, if TLS is used.
    tls: Option<Arc<ClientConfig>>,
    /// The files of its configuration.
    _dir: tempfile::TempDir,
}

/// Where clients connect, and how.
#[derive(Clone)]
struct Target {
    address: SocketAddr,
    tls: Option<Arc<ClientConfig>>,
    /// A user from the configuration; with `None`, clients connect without credentials.
    user: Option<&'static str>,
}

impl Server {
    fn start(setup: Setup) -> Fallible<Server> {
        let dir = tempfile::tempdir()?;
        let certificates = Certificates::new()?;
        certificates.write(dir.path())?;
        let tls = if setup == Setup::Tls { Some(certificates.client()?) } else { None };
        let process = support::Server::without_jetstream(&setup.text(dir.path()))?;
        Ok(Server { process, tls, _dir: dir })
    }

    fn target(&self) -> Target {
        Target { address: self.process.address, tls: self.tls.clone(), user: None }
    }

    fn target_of(&self, user: &'static str) -> Target {
        Target { user: Some(user), ..self.target() }
    }
}

trait Duplex: Read + Write + Send {}

impl<T: Read + Write + Send> Duplex for T {}

struct Client {
    stream: Box<dyn Duplex>,
}

impl Client {
    fn open(target: &Target) -> Fallible<Client> {
        let socket = TcpStream::connect(target.address)?;
        socket.set_nodelay(true)?;
        socket.set_read_timeout(Some(Duration::from_secs(60)))?;
        let stream: Box<dyn Duplex> = match &target.tls {
            None => Box::new(socket),
            Some(config) => {
                // The INFO comes before the handshake, in one line.
                let mut info = String::new();
                BufReader::with_capacity(1, &socket).read_line(&mut info)?;
                let name = ServerName::try_from("localhost")?;
                let session = ClientConnection::new(config.clone(), name)?;
                Box::new(StreamOwned::new(session, socket))
            }
        };
        let mut client = Client { stream };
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

    /// Sends PING, and discards all input up to the PONG.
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
    subject: &str,
    size: usize,
    messages: usize,
    start: &Barrier,
) -> Fallible<()> {
    let mut client = Client::open(target)?;
    let payload = "x".repeat(size);
    let one = format!("PUB {subject} {size}\r\n{payload}\r\n");
    start.wait();
    let mut out = Vec::with_capacity(80 * 1024);
    for _ in 0..messages {
        out.extend_from_slice(one.as_bytes());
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

/// The publisher and subscribers of a scenario.
struct Way {
    from: Target,
    subject: &'static str,
    to: Target,
    /// The subject on which the subscribers receive the messages.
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
        publish(&self.from, self.subject, size, messages, &start)?;
        for r in readers {
            r.join().map_err(|_| "a subscriber failed")??;
        }
        Ok(messages * subs.max(1))
    }
}

/// The publisher is a user with permissions.
fn user_publishes(server: &Server, size: usize, messages: usize) -> Fallible<usize> {
    let (subject, from) = ("bench.subject", server.target_of("limited"));
    Way { from, subject, to: server.target(), seen_as: subject }.flow(1, size, messages)
}

/// The subscriber is a user who may subscribe only to this subject.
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

/// Several publishers, each with its own subject, and one subscriber that receives all messages.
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
        threads.push(thread::spawn(move || publish(&target, &subject, size, messages, &start)));
    }
    subscriber.skip(expected)?;
    for t in threads {
        t.join().map_err(|_| "a publisher failed")??;
    }
    Ok(messages * publishers)
}

type Scenario = (&'static str, Setup, fn(&Server, usize) -> Fallible<usize>);

const SCENARIOS: &[Scenario] = &[
    ("publish/subs=0/size=16", Setup::Plain, |s, n| flow(s, 0, 16, 200_000 * n)),
    ("fan_out/subs=1/size=16", Setup::Plain, |s, n| flow(s, 1, 16, 100_000 * n)),
    ("fan_out/subs=1/size=1024", Setup::Plain, |s, n| flow(s, 1, 1024, 25_000 * n)),
    ("fan_out/subs=1/size=524288", Setup::Plain, |s, n| flow(s, 1, 524_288, 50 * n)),
    ("fan_out/subs=10/size=16", Setup::Plain, |s, n| flow(s, 10, 16, 20_000 * n)),
    ("fan_in/pubs=20/size=1024", Setup::Plain, |s, n| fan_in(s, 20, 1024, 1_000 * n)),
    ("fan_in/pubs=20/size=131072", Setup::Plain, |s, n| fan_in(s, 20, 131_072, 10 * n)),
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
];

fn main() -> Fallible<()> {
    let arguments: Vec<String> = std::env::args().skip(1).collect();
    // Cargo passes `--bench` when it runs benchmarks.
    let given = |flag: &str| arguments.iter().any(|a| a == flag);
    let brief = given("--test") || !given("--bench");
    if let Some(dir) = arguments.iter().find_map(|a| a.strip_prefix("--write=")) {
        return write_configurations(Path::new(dir));
    }
    let chosen: Vec<&String> = arguments.iter().filter(|a| !a.starts_with('-')).collect();
    println!("{:<44} {:>14} {:>16}", "scenario", "messages/s", "CPU µs/message");
    for &(name, setup, run) in SCENARIOS {
        if !chosen.is_empty() && !chosen.iter().any(|part| name.contains(part.as_str())) {
            continue;
        }
        let server = Server::start(setup)?;
        let cpu = server.process.cpu();
        let begin = Instant::now();
        let messages = run(&server, if brief { 1 } else { 20 })? as f64;
        let seconds = begin.elapsed().as_secs_f64();
        let used = server.process.cpu() - cpu;
        println!("{name:<44} {:>14.0} {:>16.3}", messages / seconds, used * 1e6 / messages);
    }
    Ok(())
}
