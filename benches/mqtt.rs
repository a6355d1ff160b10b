//! The whole server under clients of MQTT: one publisher with no, one or two subscribers, QoS 0 and 1, and
//! connections that do nothing, and thousands of sessions that begin at once and come back after a restart.
//!
//! Starts the release binary (or `NATS_SERVER_BIN`) and prints, for each scenario, the rate and the server's CPU
//! time per message, or the memory per connection. Arguments select scenarios by a part of their name;
//! `--test` runs each of them briefly. The server has its default settings: it syncs before it acknowledges.
//!
//! ```text
//! cargo bench --bench mqtt -- qos1/subs=1
//! ```

mod support;

use nix::sys::resource::{Resource, getrlimit, setrlimit};
use socket2::{Domain, Socket, Type};
use std::io::{Read, Write};
use std::net::{Ipv4Addr, SocketAddr, TcpStream};
use std::ops::Range;
use std::process::{Child, Command, Stdio};
use std::sync::{Arc, Barrier};
use std::thread;
use std::time::{Duration, Instant};
use support::free_address;

type Fallible<T> = Result<T, Box<dyn std::error::Error + Send + Sync>>;

/// Messages with QoS 1 that a publisher does not wait for.
const IN_FLIGHT: usize = 512;
/// Devices that connect at the same time.
const MAX_CONNECTING: usize = 100;
/// File descriptors that the server needs besides those of connections that stay.
const RESERVED_FILES: usize = 500;
/// How long connections are idle before their memory is read. By then the store has dropped its cache of session
/// records, and the allocator has returned the free pages.
const IDLE_FOR: Duration = Duration::from_secs(25);

struct Server {
    child: Child,
    address: SocketAddr,
    dir: Arc<tempfile::TempDir>,
}

impl Server {
    fn start() -> Fallible<Server> {
        Server::start_in(Arc::new(tempfile::tempdir()?))
    }

    /// Ends it as an operator does, and starts it again with what it has stored.
    fn restart(mut self) -> Fallible<Server> {
        Command::new("kill").arg(self.child.id().to_string()).status()?;
        self.child.wait()?;
        Server::start_in(self.dir.clone())
    }

    fn start_in(dir: Arc<tempfile::TempDir>) -> Fallible<Server> {
        let binary = std::env::var("NATS_SERVER_BIN")
            .unwrap_or_else(|_| env!("CARGO_BIN_EXE_nats-server").to_owned());
        let address = free_address()?;
        let config = dir.path().join("server.conf");
        let store = dir.path().join("store");
        std::fs::write(
            &config,
            format!(
                "server_name: bench\nlisten: \"127.0.0.1:-1\"\nmqtt {{ listen: \"{address}\" }}\n\
                 jetstream {{ store_dir: {store:?} }}\n"
            ),
        )?;
        let child = Command::new(binary)
            .arg("-c")
            .arg(&config)
            .stdin(Stdio::null())
            .stdout(Stdio::null())
            .stderr(Stdio::null())
            .spawn()?;
        let server = Server { child, address, dir };
        let until = Instant::now() + Duration::from_secs(60);
        while TcpStream::connect(address).is_err() {
            if Instant::now() > until {
                return Err("the server does not listen".into());
            }
            thread::sleep(Duration::from_millis(5));
        }
        Ok(server)
    }

    /// CPU seconds used, and resident KiB.
    fn usage(&self) -> (f64, f64) {
        let read = |name: &str| {
            let path = format!("/proc/{}/{name}", self.child.id());
            std::fs::read_to_string(path).unwrap_or_default()
        };
        let stat = read("stat");
        let fields: Vec<f64> = stat
            .rsplit(')')
            .next()
            .map(|rest| rest.split(' ').filter_map(|field| field.parse().ok()).collect())
            .unwrap_or_default();
        // Without the process's state, which is no number: user and system time, in hundredths.
        let ticks = fields.get(10).unwrap_or(&0.0) + fields.get(11).unwrap_or(&0.0);
        let status = read("status");
        let resident = status.lines().find_map(|line| line.strip_prefix("VmRSS:"));
        let resident = resident.and_then(|line| line.split_whitespace().next()?.parse().ok());
        (ticks / 100.0, resident.unwrap_or(0.0))
    }
}

impl Drop for Server {
    fn drop(&mut self) {
        let _ = self.child.kill();
        let _ = self.child.wait();
    }
}

fn packet(first: u8, parts: &[&[u8]]) -> Vec<u8> {
    let body = parts.concat();
    let (mut out, mut len) = (vec![first], body.len());
    while len >= 128 {
        out.push((len % 128) as u8 | 128);
        len /= 128;
    }
    out.push(len as u8);
    [out, body].concat()
}

/// A client that is connected, with a clean session.
fn connect(address: SocketAddr, id: usize) -> Fallible<TcpStream> {
    let mut stream = TcpStream::connect(address)?;
    stream.set_nodelay(true)?;
    let id = format!("{id:08}");
    stream.write_all(&packet(0x10, &[b"\0\x04MQTT\x04\x02\0\0\0\x08", id.as_bytes()]))?;
    let mut response = [0; 4];
    stream.read_exact(&mut response)?;
    if response == [0x20, 2, 0, 0] { Ok(stream) } else { Err("not connected".into()) }
}

fn subscribe(stream: &mut TcpStream, qos: u8) -> Fallible<()> {
    stream.write_all(&packet(0x82, &[&[0, 1, 0, 5], b"bench", &[qos]]))?;
    let mut response = [0; 5];
    Ok(stream.read_exact(&mut response)?)
}

/// One publisher, and subscribers that acknowledge what they get.
fn flow(server: &Server, subs: usize, qos: u8, size: usize, messages: usize) -> Fallible<usize> {
    let start = Arc::new(Barrier::new(subs + 1));
    let len = 7 + 2 * usize::from(qos) + size;
    let len = packet(0, &[&vec![0; len]]).len();
    let mut readers = Vec::new();
    for n in 0..subs {
        let mut stream = connect(server.address, n + 1)?;
        subscribe(&mut stream, qos)?;
        let start = start.clone();
        readers.push(thread::spawn(move || -> Fallible<()> {
            let (mut buffer, mut filled, mut seen) = (vec![0; 256 * 1024], 0, 0);
            start.wait();
            while seen < messages {
                let n = stream.read(&mut buffer[filled..])?;
                if n == 0 {
                    return Err("closed".into());
                }
                filled += n;
                let whole = filled / len;
                if qos > 0 {
                    // The packet id stands between topic and payload.
                    let id = |n: usize| (n + 1) * len - size - 2;
                    let acks: Vec<u8> = (0..whole)
                        .flat_map(|n| [0x40, 2, buffer[id(n)], buffer[id(n) + 1]])
                        .collect();
                    stream.write_all(&acks)?;
                }
                seen += whole;
                buffer.copy_within(whole * len..filled, 0);
                filled -= whole * len;
            }
            Ok(())
        }));
    }
    let mut stream = connect(server.address, 0)?;
    let payload = vec![b'x'; size];
    start.wait();
    let mut responses = vec![0; 4 * IN_FLIGHT];
    for first in (0..messages).step_by(IN_FLIGHT) {
        let count = IN_FLIGHT.min(messages - first);
        let mut out = Vec::with_capacity(count * (size + 16));
        for n in 1..=count {
            let id = (n as u16).to_be_bytes();
            let id: &[u8] = if qos > 0 { &id } else { &[] };
            out.extend(packet(0x30 | qos << 1, &[b"\0\x05bench", id, &payload]));
        }
        stream.write_all(&out)?;
        if qos > 0 {
            stream.read_exact(&mut responses[..4 * count])?;
        }
    }
    stream.write_all(&[0xc0, 0])?;
    stream.read_exact(&mut responses[..2])?;
    for reader in readers {
        reader.join().map_err(|_| "a subscriber failed")??;
    }
    Ok(messages * subs.max(1))
}

/// Connects the devices with these numbers, each with a persistent session and a subscription to a topic of its own.
/// `known` says that the server has their sessions. Returns the connections of those below `kept`; the others leave.
fn connect_devices(
    address: SocketAddr,
    numbers: Range<usize>,
    source: Ipv4Addr,
    Fleet { qos, kept, .. }: Fleet,
    known: bool,
) -> Fallible<Vec<TcpStream>> {
    let mut streams = Vec::new();
    for n in numbers {
        let socket = Socket::new(Domain::IPV4, Type::STREAM, None)?;
        socket.bind(&SocketAddr::from((source, 0)).into())?;
        socket.connect(&address.into())?;
        let mut stream = TcpStream::from(socket);
        let id = format!("{n:08}");
        stream.write_all(&packet(0x10, &[b"\0\x04MQTT\x04\0\0\0\0\x08", id.as_bytes()]))?;
        let mut response = [0; 5];
        stream.read_exact(&mut response[..4])?;
        if response[..4] != [0x20, 2, u8::from(known), 0] {
            return Err(format!("{id}: CONNACK {response:?}").into());
        }
        if !known {
            let topic = format!("device/{id}");
            stream.write_all(&packet(0x82, &[&[0, 1, 0, 15], topic.as_bytes(), &[qos]]))?;
            stream.read_exact(&mut response)?;
            if response != [0x90, 3, 0, 1, qos] {
                return Err(format!("{id}: SUBACK {response:?}").into());
            }
        }
        if n < kept {
            streams.push(stream);
        }
    }
    Ok(streams)
}

/// Devices with one subscription each.
#[derive(Clone, Copy)]
struct Fleet {
    count: usize,
    /// How many of them stay connected: as many as the limit of open files allows.
    kept: usize,
    qos: u8,
}

impl Fleet {
    fn new(count: usize, qos: u8) -> Fallible<Fleet> {
        let (_, files) = getrlimit(Resource::RLIMIT_NOFILE)?;
        setrlimit(Resource::RLIMIT_NOFILE, files, files)?;
        let max = usize::try_from(files).unwrap_or(usize::MAX).saturating_sub(RESERVED_FILES);
        Ok(Fleet { count, kept: count.min(max), qos })
    }

    /// Connects all devices, [`MAX_CONNECTING`] at a time. Each thread has a loopback address of its own: above
    /// 14,000 connections from one address, Linux searches longer for a free port than the server takes for a session.
    fn connect(self, address: SocketAddr, known: bool) -> Fallible<Vec<TcpStream>> {
        let each = self.count.div_ceil(MAX_CONNECTING);
        let start = |(first, host): (usize, u8)| {
            let (numbers, source) = (first..self.count.min(first + each), [127, 0, 1, host].into());
            thread::spawn(move || connect_devices(address, numbers, source, self, known))
        };
        let threads: Vec<_> = (0..self.count).step_by(each).zip(1..).map(start).collect();
        let mut all = Vec::new();
        for thread in threads {
            all.extend(thread.join().map_err(|_| "a device failed")??);
        }
        Ok(all)
    }
}

/// Resident KiB for each connection of the fleet, after it has been idle for `rest`.
fn idle(server: &Server, fleet: Fleet, rest: Duration) -> Fallible<f64> {
    // The first client makes the server create its streams.
    drop(connect(server.address, fleet.count)?);
    let (_, before) = server.usage();
    let streams = fleet.connect(server.address, false)?;
    thread::sleep(rest);
    Ok((server.usage().1 - before) / streams.len() as f64)
}

/// Sessions with a subscription of QoS 1 each: how long they take to begin, and to be back after a restart.
fn sessions(count: usize) -> Fallible<()> {
    let (server, fleet) = (Server::start()?, Fleet::new(count, 1)?);
    let began = Instant::now();
    let streams = fleet.connect(server.address, false)?;
    let (took, cpu) = (began.elapsed().as_secs_f64(), server.usage().0);
    println!("{count} sessions: connected in {took:.1} s, {cpu:.1} s of CPU; {} stay", fleet.kept);
    let stopped = Instant::now();
    let server = server.restart()?;
    drop(streams);
    let ready = stopped.elapsed().as_secs_f64();
    let _streams = fleet.connect(server.address, true)?;
    let (back, cpu) = (stopped.elapsed().as_secs_f64(), server.usage().0);
    println!(
        "{count} sessions: ready {ready:.1} s and all back {back:.1} s after SIGTERM, {cpu:.1} s of CPU"
    );
    Ok(())
}

fn main() -> Fallible<()> {
    let arguments: Vec<String> = std::env::args().skip(1).filter(|a| a != "--bench").collect();
    let brief = arguments.iter().any(|argument| argument == "--test");
    let wanted: Vec<&String> = arguments.iter().filter(|a| !a.starts_with("--")).collect();
    let is_wanted =
        |name: &str| wanted.is_empty() || wanted.iter().any(|part| name.contains(*part));
    for qos in [0, 1] {
        for (subs, size) in [(0, 16), (1, 16), (1, 1024), (2, 128)] {
            let name = format!("qos{qos}/subs={subs}/size={size}");
            if !is_wanted(&name) {
                continue;
            }
            let messages = if brief { 1000 } else { [1_000_000, 100_000][usize::from(qos)] };
            let server = Server::start()?;
            let (began, (cpu, _)) = (Instant::now(), server.usage());
            let delivered = flow(&server, subs, qos, size, messages)? as f64;
            let (seconds, cpu) = (began.elapsed().as_secs_f64(), server.usage().0 - cpu);
            let (rate, cpu) = (delivered / seconds, cpu * 1e6 / delivered);
            println!("{name:<28} {rate:>10.0} messages/s {cpu:>8.2} µs of CPU each");
        }
        let name = format!("idle/qos{qos}");
        if is_wanted(&name) {
            let (count, rest) = if brief { (10, Duration::ZERO) } else { (10_000, IDLE_FOR) };
            let kib = idle(&Server::start()?, Fleet::new(count, qos)?, rest)?;
            println!("{name:<28} {kib:>10.2} KiB each");
        }
    }
    if is_wanted("sessions") {
        sessions(if brief { 20 } else { 20_000 })?;
    }
    Ok(())
}
