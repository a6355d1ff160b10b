//! Measures the traffic between two servers that `compare.py` does not cover: compressed messages,
//! fan-out behind a route, interest propagation to a new peer, and the memory of many leafnodes.
//!
//! Prints the rate, and the CPU time of both servers together per message. `NATS_SERVER_BIN`
//! measures another server of the same protocol; arguments select scenarios by a part of their
//! name; `--test` runs each of them briefly:
//!
//! ```text
//! cargo bench --bench links -- route+
//! NATS_SERVER_BIN=/path/to/other cargo bench --bench links -- route+
//! ```

mod support;

use rig::reserved_address;
use std::io::{Read, Write};
use std::net::TcpStream;
use std::thread;
use std::time::{Duration, Instant};
use support::{Fallible, Server};

/// Starts two servers that are connected by the kind of link that `way` names. In `way`, a `+` and
/// a compression mode may follow the kind.
fn pair(way: &str) -> Fallible<[Server; 2]> {
    let (first, second) = (reserved_address(), reserved_address());
    let (way, mode) = way.split_once('+').unwrap_or((way, "off"));
    let cluster = |at| format!("name: C, listen: \"{at}\", compression: {mode}");
    let configs = match way {
        "route" => [
            format!("cluster {{ {} }}", cluster(first)),
            format!("cluster {{ {}, routes: [\"nats://{first}\"] }}", cluster(second)),
        ],
        _ => [
            format!("leafnodes {{ listen: \"{first}\", compression: {mode} }}"),
            format!(
                "leafnodes {{ remotes: [{{ url: \"nats://{first}\", compression: {mode} }}] }}"
            ),
        ],
    };
    Ok([Server::without_jetstream(&configs[0])?, Server::without_jetstream(&configs[1])?])
}

fn contains(bytes: &[u8], part: &[u8]) -> bool {
    bytes.windows(part.len()).any(|window| window == part)
}

struct Client(TcpStream);

impl Client {
    fn open(server: &Server) -> Fallible<Client> {
        let socket = TcpStream::connect(server.address)?;
        socket.set_nodelay(true)?;
        socket.set_read_timeout(Some(Duration::from_secs(60)))?;
        let mut client = Client(socket);
        client.0.write_all(
            b"CONNECT {\"verbose\":false,\"headers\":true,\"no_responders\":true}\r\n",
        )?;
        client.sync()?;
        Ok(client)
    }

    /// Sends PING, and returns all input up to the PONG.
    fn sync(&mut self) -> Fallible<Vec<u8>> {
        self.0.write_all(b"PING\r\n")?;
        let (mut seen, mut chunk) = (Vec::new(), [0; 4096]);
        while !contains(&seen, b"PONG\r\n") {
            match self.0.read(&mut chunk)? {
                0 => return Err("closed".into()),
                n => seen.extend_from_slice(&chunk[..n]),
            }
        }
        Ok(seen)
    }

    /// Reads and discards the given number of bytes.
    fn skip(&mut self, mut bytes: usize) -> Fallible<()> {
        let mut chunk = vec![0; 256 * 1024];
        while bytes > 0 {
            let room = bytes.min(chunk.len());
            match self.0.read(&mut chunk[..room])? {
                0 => return Err("closed".into()),
                n => bytes -= n,
            }
        }
        Ok(())
    }
}

/// Waits until a request has a responder, and returns how long that took.
fn reach(from: &Server, subject: &str) -> Fallible<Duration> {
    let (mut client, begun) = (Client::open(from)?, Instant::now());
    client.0.write_all(b"SUB probe 1\r\n")?;
    loop {
        client.0.write_all(format!("PUB {subject} probe 0\r\n\r\n").as_bytes())?;
        if !contains(&client.sync()?, b"HMSG probe") {
            return Ok(begun.elapsed());
        }
        if begun.elapsed() > Duration::from_secs(120) {
            return Err("nobody is reached".into());
        }
        thread::sleep(Duration::from_millis(2));
    }
}

fn cpu(servers: &[Server; 2]) -> f64 {
    servers[0].cpu() + servers[1].cpu()
}

/// One publisher on one server, and one subscriber on the other.
fn messages(way: &str, size: usize, count: usize) -> Fallible<String> {
    let servers = pair(way)?;
    let mut subscriber = Client::open(&servers[1])?;
    subscriber.0.write_all(b"SUB foo 2\r\n")?;
    subscriber.sync()?;
    reach(&servers[0], "foo")?;
    subscriber.sync()?;
    let line = format!("MSG foo 2 {size}\r\n");
    let mut publisher = Client::open(&servers[0])?;
    let one = format!("PUB foo {size}\r\n{}\r\n", "x".repeat(size));
    let batch = one.repeat((64 * 1024 / one.len()).max(1));
    let in_batch = batch.len() / one.len();
    let rounds = count.div_ceil(in_batch);
    let (before, begun) = (cpu(&servers), Instant::now());
    let sending = thread::spawn(move || -> Fallible<()> {
        for _ in 0..rounds {
            publisher.0.write_all(batch.as_bytes())?;
        }
        publisher.sync()?;
        Ok(())
    });
    subscriber.skip(rounds * in_batch * (line.len() + size + 2))?;
    let (took, used) = (begun.elapsed().as_secs_f64(), cpu(&servers) - before);
    sending.join().map_err(|_| "the publisher failed")??;
    let count = (rounds * in_batch) as f64;
    Ok(format!(
        "{:>10.0}/s  {:.2} µs CPU of both servers a message",
        count / took,
        used * 1e6 / count
    ))
}

/// One publisher on one server, and many subscriptions on the other. Each message goes to all of
/// them or, in a queue group, to one.
fn fan_out(subscriptions: usize, queue: &str, count: usize) -> Fallible<String> {
    let servers = pair("route")?;
    let mut subscriber = Client::open(&servers[1])?;
    for sid in 0..subscriptions {
        subscriber.0.write_all(format!("SUB foo {queue} {sid:04}\r\n").as_bytes())?;
    }
    subscriber.sync()?;
    reach(&servers[0], "foo")?;
    subscriber.sync()?;
    let mut publisher = Client::open(&servers[0])?;
    let copies = if queue.is_empty() { subscriptions } else { 1 };
    let (before, begun) = (cpu(&servers), Instant::now());
    let (batch, rounds) = ("PUB foo 2\r\nok\r\n".repeat(1000), count.div_ceil(1000 * copies));
    for _ in 0..rounds {
        publisher.0.write_all(batch.as_bytes())?;
        subscriber.skip(1000 * copies * "MSG foo 0000 2\r\nok\r\n".len())?;
    }
    let (took, used) = (begun.elapsed().as_secs_f64(), cpu(&servers) - before);
    let count = (rounds * 1000 * copies) as f64;
    Ok(format!(
        "{:>10.0}/s  {:.2} µs CPU of both servers a delivery",
        count / took,
        used * 1e6 / count
    ))
}

/// The longest time that clients of a server wait for a SUB and an UNSUB while `work` runs.
fn longest_wait(server: &Server, work: impl FnOnce() -> Fallible<()> + Send) -> Fallible<Duration> {
    // Use enough clients to have one on each reactor.
    let count = 2 * thread::available_parallelism()?.get();
    let mut clients: Vec<Client> =
        (0..count).map(|_| Client::open(server)).collect::<Fallible<_>>()?;
    thread::scope(|scope| {
        let (work, mut longest) = (scope.spawn(work), Duration::ZERO);
        while !work.is_finished() {
            for client in &mut clients {
                let sent = Instant::now();
                client.0.write_all(b"SUB bystander 1\r\nUNSUB 1\r\n")?;
                client.sync()?;
                longest = longest.max(sent.elapsed());
            }
            thread::sleep(Duration::from_millis(5));
        }
        work.join().map_err(|_| "the work failed")??;
        Ok(longest)
    })
}

/// Measures how long a new server takes to learn all subscriptions.
fn interest(count: usize) -> Fallible<String> {
    let at = reserved_address();
    let first = Server::without_jetstream(&format!(
        "cluster {{ name: C, listen: \"{at}\", pool_size: 1 }}"
    ))?;
    let mut client = Client::open(&first)?;
    let mut lines = String::new();
    for n in 0..count {
        lines.push_str(&format!("SUB interest.{n} {n}\r\n"));
    }
    client.0.write_all(lines.as_bytes())?;
    client.sync()?;
    let before = first.cpu();
    let config = format!(
        "cluster {{ name: C, listen: \"{}\", pool_size: 1, routes: [\"nats://{at}\"] }}",
        reserved_address()
    );
    let begun = Instant::now();
    let mut second = None;
    let arrival = || -> Fallible<()> {
        let second = second.insert(Server::without_jetstream(&config)?);
        // Subscriptions arrive in no particular order, so the loop waits for a sample of 200 of
        // them. When the whole sample has arrived, about 99% or more of all subscriptions have
        // arrived.
        for n in (0..count).step_by(count / 200) {
            reach(second, &format!("interest.{n}"))?;
        }
        Ok(())
    };
    let wait = longest_wait(&first, arrival)?;
    let took = begun.elapsed().as_secs_f64();
    let second = second.ok_or("no second server")?;
    let used = first.cpu() - before + second.cpu();
    let wait_at_loss = longest_wait(&second, || {
        drop(first);
        thread::sleep(begun.elapsed());
        Ok(())
    })?;
    Ok(format!(
        "{took:.2} s, {used:.2} s CPU; clients waited at most {wait:.0?} on the sender, \
         and {wait_at_loss:.0?} on the receiver when the sender was killed"
    ))
}

/// The memory of leafnodes that do nothing, and their CPU time.
fn leafnodes(count: usize) -> Fallible<String> {
    let at = reserved_address();
    let mut hub = Server::without_jetstream(&format!("leafnodes {{ listen: \"{at}\" }}"))?;
    // The server opens its client port first, so the leafnode port may not be open yet.
    hub.wait_for_listener(at)?;
    let connect = |n: usize| -> Fallible<TcpStream> {
        let mut socket = TcpStream::connect(at)?;
        socket.write_all(format!("CONNECT {{\"name\":\"edge{n}\"}}\r\nPING\r\n").as_bytes())?;
        let (mut seen, mut chunk) = (Vec::new(), [0; 4096]);
        while !contains(&seen, b"PONG\r\n") {
            match socket.read(&mut chunk)? {
                0 => return Err("closed".into()),
                n => seen.extend_from_slice(&chunk[..n]),
            }
        }
        Ok(socket)
    };
    let _first: Vec<TcpStream> = (0..10).map(connect).collect::<Fallible<_>>()?;
    let before = hub.resident() as f64;
    let _sockets: Vec<TcpStream> = (10..10 + count).map(connect).collect::<Fallible<_>>()?;
    let each = (hub.resident() as f64 - before) / count as f64;
    let cpu = hub.cpu();
    thread::sleep(Duration::from_secs(3));
    Ok(format!("{each:.1} KiB each, {:.2} s CPU in 3 s", hub.cpu() - cpu))
}

fn main() -> Fallible<()> {
    let arguments: Vec<String> = std::env::args().skip(1).collect();
    let brief = arguments.iter().any(|a| a == "--test");
    let wanted: Vec<&String> = arguments.iter().filter(|a| !a.starts_with("--")).collect();
    let share = |count: usize| if brief { count / 200 } else { count };
    let run = |name: &str, bench: &dyn Fn() -> Fallible<String>| -> Fallible<()> {
        if wanted.is_empty() || wanted.iter().any(|part| name.contains(part.as_str())) {
            println!("{name:<24} {}", bench()?);
        }
        Ok(())
    };
    for way in
        ["route+off", "route+s2_fast", "route+s2_better", "route+s2_best", "leafnode+s2_fast"]
    {
        run(&format!("{way}/size=1024"), &|| messages(way, 1024, share(400_000)))?;
    }
    run("fan-out/subs=100", &|| fan_out(100, "", share(10_000_000)))?;
    run("queue/members=16", &|| fan_out(16, "q", share(2_000_000)))?;
    run("interest/subs=1000000", &|| interest(share(1_000_000)))?;
    run("leafnodes/count=1000", &|| leafnodes(share(1_000).max(20)))?;
    Ok(())
}
