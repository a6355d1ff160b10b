//! The cost of monitoring.
//!
//! * `document`: fetching a monitoring document over one persistent connection, with various
//!   numbers of clients;
//! * `crowd`: `/connz` with 50,000 clients, most of which have no socket of their own, and messages
//!   between two clients while `/connz` is requested continuously;
//! * `subscriptions`: the documents that list subscriptions, with a million subscriptions;
//! * `delivered`: messages between two clients beside 1,000 connections, without monitoring
//!   (`quiet`), and with all endpoints polled each second and a subscriber to statistics
//!   (`polled`). Polled may take 3 % longer: `cargo bench --bench monitoring -- delivered`

#![allow(missing_docs)] // The functions that criterion's macros generate have no docs.

use criterion::measurement::WallTime;
use criterion::{
    BenchmarkGroup, BenchmarkId, Criterion, Throughput, criterion_group, criterion_main,
};
use loadgen::Connection;
use nats_base::config::options::Options;
use nats_base::config::options::listen::Port;
use nats_base::logging::{ConnectionKind, ConnectionLabel, Logger};
use nats_base::process::allocator::Allocator;
use nats_core::peers::ClientShared;
use nats_server::server::Server;
use std::io::{BufRead, BufReader, Read, Write};
use std::net::{SocketAddr, TcpStream};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant};

#[global_allocator]
static ALLOCATOR: Allocator = Allocator;

struct Running {
    server: Arc<Server>,
    _clients: Vec<Connection>,
}

impl Drop for Running {
    fn drop(&mut self) {
        self.server.shutdown();
    }
}

impl Running {
    /// Adds clients that are listed like others but have no socket of their own, because not every
    /// system lets a process open that many sockets.
    fn crowd(&self, clients: usize) {
        let like = self.server.core().clients().first().expect("a client").clone();
        for _ in 0..clients {
            let cid = self.server.core().next_cid();
            let label = ConnectionLabel::new(ConnectionKind::Client, like.peer(), None, cid);
            let egress = like.egress.clone();
            let server = self.server.core().clone();
            let client = ClientShared::new(server, cid, like.peer(), egress, 0, label);
            assert!(self.server.core().client_opened(&Arc::new(client)), "there is room");
        }
    }

    fn start(clients: usize) -> Running {
        let mut options = Options {
            host: "127.0.0.1".into(),
            port: Port::RANDOM,
            http_port: Port::RANDOM,
            ..Options::default()
        };
        options.apply_defaults();
        let server = Server::new(Arc::new(options), Arc::new(Logger::new())).expect("a server");
        server.start().expect("it starts");
        let address = server.core().address().expect("it listens");
        let connect = |n| Connection::subscribed(&address.to_string(), &format!("foo.{n}"));
        let _clients = (0..clients).map(|n| connect(n).expect("a client")).collect();
        Running { server, _clients }
    }
}

/// Asks for a document; returns its length.
fn get(stream: &mut BufReader<TcpStream>, path: &str) -> usize {
    let request = format!("GET {path} HTTP/1.1\r\nHost: x\r\n\r\n");
    stream.get_mut().write_all(request.as_bytes()).expect("sent");
    let (mut line, mut length) = (String::new(), None);
    while line != "\r\n" {
        line.clear();
        stream.read_line(&mut line).expect("a header");
        if let Some(value) = line.to_ascii_lowercase().strip_prefix("content-length:") {
            length = Some(value.trim().parse::<usize>().expect("a number"));
        }
    }
    let skip = |stream: &mut BufReader<TcpStream>, len: usize| {
        let copied = std::io::copy(&mut stream.take(len as u64), &mut std::io::sink());
        assert_eq!(copied.expect("a body"), len as u64);
    };
    if let Some(length) = length {
        skip(stream, length);
        return length;
    }
    // Chunked encoding: each chunk has a hexadecimal length, and ends with a line ending.
    let mut total = 0;
    loop {
        line.clear();
        stream.read_line(&mut line).expect("the length of a chunk");
        let chunk = usize::from_str_radix(line.trim(), 16).expect("a number");
        skip(stream, chunk + 2);
        if chunk == 0 {
            return total;
        }
        total += chunk;
    }
}

/// Clients beside the two that are measured.
const BYSTANDERS: usize = 1_000;
/// The messages in one measurement: more than a second's worth, so that every measurement includes
/// polls.
const MESSAGES: usize = 1_500_000;
/// Clients that are listed in `crowd`.
const CROWD: usize = 50_000;
/// All monitoring endpoints.
const ENDPOINTS: [&str; 17] = [
    "/",
    "/varz",
    "/connz?limit=1000&subs=1&auth=1",
    "/connz?state=closed",
    "/routez",
    "/gatewayz",
    "/leafz",
    "/subsz?subs=1",
    "/accountz?acc=$G",
    "/accstatz?unused=1",
    "/jsz?consumers=1&config=1",
    "/healthz",
    "/ipqueuesz?all=1",
    "/raftz",
    "/stacksz",
    "/debug/vars",
    "/metrics",
];

/// Polls all endpoints each second until `stop` is set.
fn poll(address: SocketAddr, stop: &AtomicBool) {
    let mut stream = BufReader::new(TcpStream::connect(address).expect("a connection"));
    while !stop.load(Ordering::Relaxed) {
        let began = Instant::now();
        for path in ENDPOINTS {
            get(&mut stream, path);
        }
        std::thread::sleep(Duration::from_secs(1).saturating_sub(began.elapsed()));
    }
}

/// Sends messages between two new clients, and returns how long the delivery took.
fn deliver(address: SocketAddr) -> Duration {
    let load = loadgen::prepare(&address.to_string(), &format!("pubsub msgs={MESSAGES}"));
    load.and_then(|load| load.run(&[])).expect("all messages arrive").time
}

/// Measures messages while another thread repeats an action until it is stopped.
fn beside(
    group: &mut BenchmarkGroup<'_, WallTime>,
    name: &str,
    address: SocketAddr,
    store_queue: impl FnOnce(&AtomicBool) + Send,
) {
    let stop = AtomicBool::new(false);
    std::thread::scope(|scope| {
        scope.spawn(|| store_queue(&stop));
        group.bench_function(name, |b| {
            b.iter_custom(|times| (0..times).map(|_| deliver(address)).sum());
        });
        stop.store(true, Ordering::Relaxed);
    });
}

fn delivered(c: &mut Criterion) {
    let running = Running::start(BYSTANDERS);
    let monitoring = running.server.services().monitor_address().expect("monitoring");
    let address = running.server.core().address().expect("it listens");
    let mut group = c.benchmark_group("delivered");
    group.throughput(Throughput::Elements(MESSAGES as u64)).sample_size(10);
    group.measurement_time(Duration::from_secs(30));
    beside(&mut group, "quiet", address, |_| {});
    beside(&mut group, "polled", address, |stop| poll(monitoring, stop));
    group.finish();
}

fn crowd(c: &mut Criterion) {
    let running = Running::start(10);
    running.crowd(CROWD);
    let monitoring = running.server.services().monitor_address().expect("monitoring");
    let address = running.server.core().address().expect("it listens");
    let mut group = c.benchmark_group("crowd");
    group.sample_size(10);
    let whole = format!("/connz?limit={}", 2 * CROWD);
    let mut stream = BufReader::new(TcpStream::connect(monitoring).expect("a connection"));
    for path in ["/connz", "/connz?sort=bytes_to", &whole] {
        group.bench_function(BenchmarkId::new(path, CROWD), |b| b.iter(|| get(&mut stream, path)));
    }
    group.throughput(Throughput::Elements(MESSAGES as u64));
    beside(&mut group, "delivered/quiet", address, |_| {});
    beside(&mut group, "delivered/asked", address, |stop| {
        while !stop.load(Ordering::Relaxed) {
            get(&mut stream, &whole);
        }
    });
    group.finish();
}

fn subscriptions(c: &mut Criterion) {
    const SUBSCRIPTIONS: usize = 1_000_000;
    let running = Running::start(0);
    let address = running.server.core().address().expect("it listens");
    let mut client = Connection::open(&address.to_string()).expect("a connection");
    let commands = (0..SUBSCRIPTIONS).map(|n| format!("SUB foo.{}.{n} {n}\r\n", n % 1000));
    client.execute(String::from_iter(commands)).expect("the subscriptions");
    let monitoring = running.server.services().monitor_address().expect("monitoring");
    let mut stream = BufReader::new(TcpStream::connect(monitoring).expect("a connection"));
    let mut group = c.benchmark_group("subscriptions");
    group.sample_size(10);
    for path in ["/subsz", "/subsz?subs=1", "/subsz?subs=1&test=foo.1.1", "/connz?subs=1"] {
        group.bench_function(BenchmarkId::new(path, SUBSCRIPTIONS), |b| {
            b.iter(|| get(&mut stream, path));
        });
    }
    group.finish();
}

fn documents(c: &mut Criterion) {
    for clients in [10, 1_000] {
        let running = Running::start(clients);
        let address = running.server.services().monitor_address().expect("monitoring");
        let mut group = c.benchmark_group("document");
        for path in ["/varz", "/connz?limit=1000", "/connz?limit=1000&subs=1", "/metrics"] {
            let mut stream = BufReader::new(TcpStream::connect(address).expect("a connection"));
            group.throughput(Throughput::Bytes(get(&mut stream, path) as u64));
            group.bench_function(BenchmarkId::new(path, clients), |b| {
                b.iter(|| get(&mut stream, path));
            });
        }
        group.finish();
    }
}

criterion_group!(benches, documents, crowd, subscriptions, delivered);
criterion_main!(benches);
