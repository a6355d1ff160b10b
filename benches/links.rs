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

use loadgen::{Connection, Fallible};
use rig::reserved_address;
use serde_json::json;
use std::thread;
use std::time::{Duration, Instant};
use support::Server;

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

/// Waits until a server knows of a subscription to `subject`.
fn reach(from: &Server, subject: &str) -> Fallible<()> {
    let (mut client, begun) = (from.client()?, Instant::now());
    let inbox = client.inbox.clone();
    // The client gets its own second message first, unless the request has no responders.
    let probe = format!("PUB {subject} {inbox}.0 0\r\n\r\nPUB {inbox}.1 0\r\n\r\n");
    while begun.elapsed() < Duration::from_secs(120) {
        client.transport.send(&probe)?;
        if client.message()?.status().is_none() {
            return Ok(());
        }
        client.message()?;
        thread::sleep(Duration::from_millis(2));
    }
    Err("nobody is reached".into())
}

/// Runs a workload with its publisher on one server, and its subscribers on the other.
fn messages(way: &str, workload: &str, count: usize) -> Fallible<String> {
    let servers = pair(way)?;
    let workload = format!("{workload} msgs={count} to={}", servers[1].address);
    Ok(support::measure(&servers, &servers[0].address.to_string(), &workload)?.to_string())
}

/// The longest time that clients of a server wait for a SUB and an UNSUB while `work` runs.
fn longest_wait(server: &Server, work: impl FnOnce() -> Fallible<()> + Send) -> Fallible<Duration> {
    // Use enough clients to have one on each reactor.
    let count = 2 * thread::available_parallelism()?.get();
    let mut clients = (0..count).map(|_| server.client()).collect::<Fallible<Vec<_>>>()?;
    thread::scope(|scope| {
        let (work, mut longest) = (scope.spawn(work), Duration::ZERO);
        while !work.is_finished() {
            for client in &mut clients {
                let sent = Instant::now();
                client.execute("SUB bystander 2\r\nUNSUB 2\r\n")?;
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
    let mut client = Connection::open(&first.address.to_string())?;
    client.execute(String::from_iter((0..count).map(|n| format!("SUB interest.{n} {n}\r\n"))))?;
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
    let connect =
        |n| Connection::open_with(&at.to_string(), &json!({ "name": format!("edge{n}") }));
    let _first: Vec<Connection> = (0..10).map(connect).collect::<Fallible<_>>()?;
    let before = hub.resident() as f64;
    let _others: Vec<Connection> = (10..10 + count).map(connect).collect::<Fallible<_>>()?;
    let each = (hub.resident() as f64 - before) / count as f64;
    let cpu = hub.cpu();
    thread::sleep(Duration::from_secs(3));
    Ok(format!("{each:.1} KiB each, {:.2} s CPU in 3 s", hub.cpu() - cpu))
}

fn main() -> Fallible<()> {
    let share = |count: usize| if support::is_brief() { count / 200 } else { count };
    let run = |name: &str, bench: &dyn Fn() -> Fallible<String>| -> Fallible<()> {
        if support::is_wanted(name) {
            println!("{name:<24} {}", bench()?);
        }
        Ok(())
    };
    for way in
        ["route+off", "route+s2_fast", "route+s2_better", "route+s2_best", "leafnode+s2_fast"]
    {
        run(&format!("{way}/size=1024"), &|| messages(way, "pubsub size=1024", share(400_000)))?;
    }
    run("fan-out/subs=100", &|| messages("route", "pubsub subs=100 size=2", share(100_000)))?;
    run("queue/members=16", &|| messages("route", "queue subs=16 size=2", share(2_000_000)))?;
    run("interest/subs=1000000", &|| interest(share(1_000_000)))?;
    run("leafnodes/count=1000", &|| leafnodes(share(1_000).max(20)))?;
    Ok(())
}
