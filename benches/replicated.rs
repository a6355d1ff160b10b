//! Measures streams with three replicas on three servers of one machine: the cost of a thousand
//! streams, and how long publishers wait when a leader is lost. `compare.py` measures publishing
//! and consuming.
//!
//! CPU is that of all three servers. `NATS_SERVER_BIN` measures another server of the same
//! protocol, `BENCH_SYNC` sets its `sync_interval`. Arguments select scenarios by a part of their
//! name; `--test` runs each of them briefly.

mod support;

use std::io::{Read, Write};
use std::net::{SocketAddr, TcpStream};
use std::thread;
use std::time::{Duration, Instant};

use loadgen::Fallible;
use rig::reserved_address;
use serde_json::Value;
use support::{Server, stream};
use tempfile::TempDir;

const PAYLOAD_BYTES: usize = 128;
/// How long anything may take before the bench gives up.
const TIMEOUT: Duration = Duration::from_secs(180);

struct Cluster {
    servers: Vec<Server>,
    places: Vec<Place>,
}

/// The settings that a server keeps across a restart.
struct Place {
    dir: TempDir,
    clients: SocketAddr,
    routes: SocketAddr,
    monitoring: SocketAddr,
}

impl Cluster {
    fn start() -> Fallible<Cluster> {
        let place = |_| {
            let (clients, routes, monitoring) =
                (reserved_address(), reserved_address(), reserved_address());
            Ok(Place { dir: tempfile::tempdir()?, clients, routes, monitoring })
        };
        let places = (0..3).map(place).collect::<Fallible<_>>()?;
        let mut cluster = Cluster { servers: Vec::new(), places };
        cluster.start_all()?;
        // Stream placement needs the statistics of all three servers, which arrive after the
        // election.
        let mut client = cluster.servers[0].client()?;
        client.transport.socket.set_read_timeout(Some(Duration::from_secs(2)))?;
        until("a first stream", || client.requests(1, [replicated("S")].into_iter()).is_ok())?;
        Ok(cluster)
    }

    fn start_all(&mut self) -> Fallible<()> {
        let cluster = &*self;
        self.servers = thread::scope(|scope| {
            let starts = [0, 1, 2].map(|at| scope.spawn(move || cluster.start_server(at)));
            starts
                .into_iter()
                .map(|start| start.join().map_err(|_| "no start")?)
                .collect::<Fallible<_>>()
        })?;
        self.wait_until_healthy()
    }

    fn start_server(&self, at: usize) -> Fallible<Server> {
        let Place { dir, clients, routes, monitoring } = &self.places[at];
        let urls: Vec<_> = self.places.iter().map(|to| format!("nats://{}", to.routes)).collect();
        let config = format!(
            "server_name: n{at}\nhttp: \"{monitoring}\"\n\
             cluster {{ name: C, listen: \"{routes}\", routes: {urls:?} }}\n"
        );
        Server::start_with(dir.path(), *clients, &config)
    }

    fn wait_until_healthy(&mut self) -> Fallible<()> {
        let complaint = |place: &Place| -> Fallible<Option<String>> {
            let mut socket = TcpStream::connect(place.monitoring)?;
            socket.write_all(b"GET /healthz HTTP/1.0\r\n\r\n")?;
            let mut response = String::new();
            socket.read_to_string(&mut response)?;
            Ok((response.get(9..12) != Some("200")).then_some(response))
        };
        let mut last = None;
        let waited = until("health", || {
            let ask = |place| complaint(place).unwrap_or_else(|error| Some(error.to_string()));
            last = self.places.iter().find_map(ask);
            last.is_none() || self.servers.iter_mut().any(|server| server.check_running().is_err())
        });
        self.servers.iter_mut().try_for_each(Server::check_running)?;
        waited.map_err(|error| format!("{error}: {}", last.unwrap_or_default()).into())
    }

    fn cpu(&self) -> f64 {
        self.servers.iter().map(Server::cpu).sum()
    }

    /// The server that leads the stream `S`.
    fn leader(&self) -> Fallible<usize> {
        let reply = self.servers[0].client()?.request("$JS.API.STREAM.INFO.S", "")?;
        let info: Value = serde_json::from_slice(&reply.payload)?;
        let name = info["cluster"]["leader"].as_str().and_then(|name| name.strip_prefix('n'));
        Ok(name.ok_or("the stream has no leader")?.parse()?)
    }
}

fn until(what: &str, mut holds: impl FnMut() -> bool) -> Fallible<()> {
    let began = Instant::now();
    while !holds() {
        if began.elapsed() > TIMEOUT {
            return Err(format!("gave up waiting for {what}").into());
        }
        thread::sleep(Duration::from_millis(100));
    }
    Ok(())
}

fn replicated(name: &str) -> (String, String) {
    stream(name, "file", r#","num_replicas":3"#)
}

fn consumer(stream: &str, config: &str) -> (String, String) {
    let body = format!(r#"{{"stream_name":"{stream}","config":{{"name":"c",{config}}}}}"#);
    (format!("$JS.API.CONSUMER.CREATE.{stream}.c"), body)
}

fn durable(stream: &str) -> (String, String) {
    consumer(stream, r#""durable_name":"c","ack_policy":"explicit","max_ack_pending":-1"#)
}

fn message(stream: &str) -> (String, String) {
    (format!("{stream}.x"), "x".repeat(PAYLOAD_BYTES))
}

/// Returns the median latency of a single publish to the leader.
fn lone_publish(cluster: &Cluster, count: usize) -> Fallible<Duration> {
    let mut client = cluster.servers[cluster.leader()?].client()?;
    let mut times = client.requests(1, std::iter::repeat_n(message("S"), count))?;
    times.sort_unstable();
    Ok(times[count / 2])
}

/// Creates streams with a consumer each, lets them idle, publishes beside them, and restarts all
/// servers.
fn many_streams(count: usize, idle: Duration, publishes: usize) -> Fallible<String> {
    let mut cluster = Cluster::start()?;
    let alone = lone_publish(&cluster, publishes)?;
    let (mut client, began) = (cluster.servers[0].client()?, Instant::now());
    client.requests(64, (0..count).map(|number| replicated(&format!("S{number}"))))?;
    client.requests(64, (0..count).map(|number| durable(&format!("S{number}"))))?;
    let created = began.elapsed();
    cluster.wait_until_healthy()?;
    let load = |time: Duration| {
        let cpu = cluster.cpu();
        thread::sleep(time);
        (cluster.cpu() - cpu) / time.as_secs_f64() * 100.0
    };
    // Measure the CPU load in two periods. In the first (three minutes), every new log syncs its
    // own files, takes its first snapshot and closes the files. In the second, the logs are idle.
    let (settling, percent) = (load(18 * idle), load(2 * idle));
    let beside = lone_publish(&cluster, publishes)?;
    let resident = cluster.servers.iter().map(Server::resident).sum::<u64>() / 1024;
    cluster.servers.iter().try_for_each(|server| server.signal("TERM"))?;
    cluster.servers.drain(..).try_for_each(Server::stop)?;
    let began = Instant::now();
    cluster.start_all()?;
    Ok(format!(
        "created in {created:.1?}; {settling:.1} % of a processor while the logs settle, then {percent:.1} %; \
         {resident} MiB; a publish {beside:.0?} ({alone:.0?} without them); healthy {:.1?} after a restart",
        began.elapsed()
    ))
}

/// Sends a signal to the stream's leader, and measures the longest time without an acknowledgement.
/// The publisher is connected to another server, and retries every 20 ms.
fn leader_goes(signal: &str, rounds: usize) -> Fallible<String> {
    let mut cluster = Cluster::start()?;
    let mut waits = Vec::new();
    for _ in 0..rounds {
        let leader = cluster.leader()?;
        let mut client = cluster.servers[(leader + 1) % 3].client()?;
        client.requests(1, [message("S")].into_iter())?;
        client.transport.socket.set_read_timeout(Some(Duration::from_millis(20)))?;
        let (began, mut longest) = (Instant::now(), Duration::ZERO);
        let mut acknowledged = began;
        cluster.servers[leader].signal(signal)?;
        // The old leader may still acknowledge some publishes after the signal, so the first
        // acknowledgement does not end the round. Keep publishing for 500 ms beyond the longest
        // wait.
        while acknowledged < began + longest + Duration::from_millis(500) {
            if client.requests(1, [message("S")].into_iter()).is_ok() {
                longest = longest.max(acknowledged.elapsed());
                acknowledged = Instant::now();
            } else if began.elapsed() > TIMEOUT {
                return Err("the stream takes no messages".into());
            }
            thread::sleep(Duration::from_millis(2));
        }
        waits.push(longest);
        drop(cluster.servers.remove(leader));
        cluster.servers.insert(leader, cluster.start_server(leader)?);
        cluster.wait_until_healthy()?;
    }
    waits.sort_unstable();
    Ok(format!(
        "publishers wait {:.0?} (median), {:.0?} at most",
        waits[rounds / 2],
        waits[rounds - 1]
    ))
}

fn main() -> Fallible<()> {
    let brief = support::is_brief();
    let run = |name: &str, bench: &dyn Fn() -> Fallible<String>| -> Fallible<()> {
        if support::is_wanted(name) {
            println!("{name:<24} {}", bench()?);
        }
        Ok(())
    };
    let share = |count: usize| if brief { count.div_ceil(500) } else { count };
    let idle = Duration::from_millis(share(10_000) as u64);
    run("many_streams", &|| many_streams(share(1000), idle, share(1000)))?;
    run("leader/stop", &|| leader_goes("TERM", share(7)))?;
    if !brief {
        run("leader/lame_duck", &|| leader_goes("USR2", 7))?;
        run("leader/kill", &|| leader_goes("KILL", 7))?;
    }
    Ok(())
}
