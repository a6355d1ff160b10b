//! Fleets of MQTT devices: connections that do nothing, and thousands of sessions that begin at
//! once and come back after a restart. `compare.py` measures their messages.
//!
//! Starts the release binary (or `NATS_SERVER_BIN`) with its default settings. Arguments select
//! scenarios by a part of their name; `--test` runs each of them briefly.
//!
//! ```text
//! cargo bench --bench mqtt -- sessions
//! ```

mod support;

use loadgen::{Device, Fallible, Session, Transport};
use nix::sys::resource::{Resource, getrlimit, setrlimit};
use rig::reserved_address;
use socket2::{Domain, Socket, Type};
use std::net::{Ipv4Addr, SocketAddr};
use std::ops::Range;
use std::path::Path;
use std::thread;
use std::time::{Duration, Instant};
use support::{Server, is_wanted};

/// Devices that connect at the same time.
const MAX_CONNECTING: usize = 100;
/// File descriptors that the server needs besides those of connections that stay.
const RESERVED_FILES: usize = 500;
/// How long connections are idle before their memory is read. By then the store has dropped its
/// cache of session records, and the allocator has returned the free pages.
const IDLE_FOR: Duration = Duration::from_secs(25);

/// Starts a server whose `address` is its MQTT port.
fn start(dir: &Path) -> Fallible<Server> {
    let address = reserved_address();
    let config = format!(
        "server_name: bench\nlisten: \"127.0.0.1:-1\"\nmqtt {{ listen: \"{address}\" }}\n\
         jetstream {{ store_dir: {dir:?} }}\n"
    );
    Server::launch(dir, address, &config)
}

/// Connects the devices with these numbers, each with a persistent session and a subscription to
/// its own topic. Returns the devices below `kept`; the others disconnect.
fn connect_devices(
    address: SocketAddr,
    numbers: Range<usize>,
    source: Ipv4Addr,
    Fleet { qos, kept, .. }: Fleet,
    session: Session,
) -> Fallible<Vec<Device>> {
    let mut devices = Vec::new();
    for number in numbers {
        let socket = Socket::new(Domain::IPV4, Type::STREAM, None)?;
        socket.bind(&SocketAddr::from((source, 0)).into())?;
        socket.connect(&address.into())?;
        let mut device = Device::connect(Transport::over(socket.into())?, number, session)?;
        if session == Session::New {
            device.subscribe(&format!("device/{number:08}"), qos)?;
        }
        if number < kept {
            devices.push(device);
        }
    }
    Ok(devices)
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

    /// Connects all devices, [`MAX_CONNECTING`] at a time. Each thread has a loopback address of
    /// its own: above 14,000 connections from one address, Linux searches longer for a free port
    /// than the server takes for a session.
    fn connect(self, address: SocketAddr, session: Session) -> Fallible<Vec<Device>> {
        let each = self.count.div_ceil(MAX_CONNECTING);
        let start = |(first, host): (usize, u8)| {
            let (numbers, source) = (first..self.count.min(first + each), [127, 0, 1, host].into());
            thread::spawn(move || connect_devices(address, numbers, source, self, session))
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
    Device::connect(Transport::connect(&server.address.to_string())?, fleet.count, Session::Clean)?;
    let before = server.resident() as f64;
    let devices = fleet.connect(server.address, Session::New)?;
    thread::sleep(rest);
    Ok((server.resident() as f64 - before) / devices.len() as f64)
}

/// Measures how long sessions with one QoS 1 subscription each take to be created, and to be
/// resumed after a restart.
fn sessions(count: usize) -> Fallible<()> {
    let dir = tempfile::tempdir()?;
    let (server, fleet) = (start(dir.path())?, Fleet::new(count, 1)?);
    let began = Instant::now();
    let devices = fleet.connect(server.address, Session::New)?;
    let (took, cpu) = (began.elapsed().as_secs_f64(), server.cpu());
    println!("{count} sessions: connected in {took:.1} s, {cpu:.1} s of CPU; {} stay", fleet.kept);
    let stopped = Instant::now();
    server.stop()?;
    let server = start(dir.path())?;
    drop(devices);
    let ready = stopped.elapsed().as_secs_f64();
    let _devices = fleet.connect(server.address, Session::Resumed)?;
    let (back, cpu) = (stopped.elapsed().as_secs_f64(), server.cpu());
    println!(
        "{count} sessions: ready {ready:.1} s and all back {back:.1} s after SIGTERM, {cpu:.1} s of CPU"
    );
    Ok(())
}

fn main() -> Fallible<()> {
    let brief = support::is_brief();
    for qos in [0, 1] {
        let name = format!("idle/qos{qos}");
        if is_wanted(&name) {
            let (count, rest) = if brief { (10, Duration::ZERO) } else { (10_000, IDLE_FOR) };
            let dir = tempfile::tempdir()?;
            let kib = idle(&start(dir.path())?, Fleet::new(count, qos)?, rest)?;
            println!("{name:<28} {kib:>10.2} KiB each");
        }
    }
    if is_wanted("sessions") {
        sessions(if brief { 20 } else { 20_000 })?;
    }
    Ok(())
}
