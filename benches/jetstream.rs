//! JetStream at scale: many consumers on one stream, filters of one consumer, keys, clients of a
//! work queue, lagging or idle consumers, and streams. Also one message at a time.
//!
//! Starts the release binary (or `NATS_SERVER_BIN`, to measure another server of the same protocol)
//! with an empty store, drives it over loopback sockets, and prints the processor time per message,
//! the resident memory, and the time to restart. Arguments select scenarios by a part of their
//! name; `--test` runs each of them briefly. `BENCH_STORAGE` is `memory` (or `file`) for the
//! streams that are consumed from, and `BENCH_SYNC` is the server's `sync_interval`.

mod support;

use loadgen::{Connection, Fallible, write_publish};
use std::thread;
use std::time::{Duration, Instant};
use support::{Server, is_wanted, stream};

const PAYLOAD: &str = "0123456789abcdef";

fn storage() -> String {
    std::env::var("BENCH_STORAGE").unwrap_or_else(|_| "memory".to_owned())
}

fn consumer(name: &str, config: &str) -> (String, String) {
    let body = format!(
        r#"{{"stream_name":"S","config":{{"durable_name":"{name}","replay_policy":"instant",{config}}}}}"#
    );
    (format!("$JS.API.CONSUMER.CREATE.S.{name}"), body)
}

fn report(label: &str, what: &str, server: &Server, cpu: f64, began: Instant, count: usize) {
    let (cpu, took) = (server.cpu() - cpu, began.elapsed().as_secs_f64());
    let (micros, rate) = (cpu * 1e6 / count as f64, count as f64 / took);
    println!("{label}: {micros:.2} us of CPU a {what}, {rate:.0} a second");
}

/// Publishes on a thousand subjects in turn, and waits for the deliveries of push consumers.
/// Deliveries are acknowledged if the stream's retention depends on acknowledgements.
fn deliveries(
    label: &str,
    retention: &str,
    consumers: &[(String, String)],
    messages: usize,
    each: usize,
) -> Fallible<()> {
    let dir = tempfile::tempdir()?;
    let server = Server::start(dir.path())?;
    let mut client = server.client()?;
    let retained = format!(r#","retention":"{retention}""#);
    client.requests(1, std::iter::once(stream("S", &storage(), &retained)))?;
    // A consumer delivers only to a subscription on its exact deliver subject.
    let subject = |body: &str| {
        let found = body.split("\"deliver_subject\":\"").nth(1);
        found.and_then(|rest| rest.split('"').next()).unwrap_or_default().to_owned()
    };
    let listen = |(at, (_, body)): (usize, &(String, String))| {
        format!("SUB {} {}\r\n", subject(body), at + 1)
    };
    let subscriptions: String = consumers.iter().enumerate().map(listen).collect();
    let mut reader = Connection::open(&server.address.to_string())?;
    reader.execute(subscriptions)?;
    client.requests(64, consumers.iter().cloned())?;
    let expected = messages * each;
    let acknowledges = retention != "limits";
    let (cpu, began) = (server.cpu(), Instant::now());
    let reading = thread::spawn(move || -> Fallible<()> {
        let mut acks = Vec::new();
        for _ in 0..expected {
            let reply = reader.message()?.reply;
            if acknowledges {
                write_publish(&mut acks, reply, b"+ACK");
            }
            if !reader.has_message() {
                reader.transport.send(acks.drain(..))?;
            }
        }
        reader.execute(acks)
    });
    let mut batch = Vec::new();
    for number in 0..messages {
        write_publish(&mut batch, format_args!("S.{}", number % 1000), PAYLOAD.as_bytes());
        if batch.len() > 64 << 10 {
            client.transport.send(batch.drain(..))?;
        }
    }
    client.transport.send(batch)?;
    reading.join().map_err(|_| "the reader failed")??;
    // When this request is answered, the acknowledgements have been processed.
    client.request("$JS.API.STREAM.INFO.S", "")?;
    report(label, "delivery", &server, cpu, began, expected);
    Ok(())
}

/// Runs a workload of `loadgen` on a new server, if the workload is wanted.
fn shared_workload(label: &str, workload: &str) -> Fallible<()> {
    if is_wanted(label) {
        let dir = tempfile::tempdir()?;
        let server = Server::start(dir.path())?;
        let address = server.address.to_string();
        println!("{label}: {}", support::measure(&[server], &address, workload)?);
    }
    Ok(())
}

/// A key-value bucket as client libraries create it: puts, then gets, in scattered order.
fn bucket(keys: usize, operations: usize) -> Fallible<()> {
    let dir = tempfile::tempdir()?;
    let server = Server::start(dir.path())?;
    let mut client = server.client()?;
    let config = r#","max_msgs_per_subject":1,"discard":"new","allow_direct":true"#;
    client.requests(1, std::iter::once(stream("S", &storage(), config)))?;
    let value = PAYLOAD.repeat(8);
    let put = |key: usize| (format!("S.{key}"), value.clone());
    client.requests(1024, (0..keys).map(put))?;
    let scattered = |number: usize| number.wrapping_mul(7_919) % keys;
    let (cpu, began) = (server.cpu(), Instant::now());
    client.requests(1024, (0..operations).map(|number| put(scattered(number))))?;
    report(&format!("bucket/keys={keys}/put"), "put", &server, cpu, began, operations);
    let (cpu, began) = (server.cpu(), Instant::now());
    let get = |number| (format!("$JS.API.DIRECT.GET.S.S.{}", scattered(number)), String::new());
    client.requests(1024, (0..operations).map(get))?;
    report(&format!("bucket/keys={keys}/get"), "get", &server, cpu, began, operations);
    Ok(())
}

/// Lagging clients, each at a different position in a file stream, fetch 200 messages at a time.
fn lagging(consumers: usize, stored: usize, messages: usize) -> Fallible<()> {
    const BATCH: usize = 200;
    let dir = tempfile::tempdir()?;
    let server = Server::start(dir.path())?;
    let mut client = server.client()?;
    client.requests(1, std::iter::once(stream("S", "file", "")))?;
    let value = PAYLOAD.repeat(8);
    client
        .requests(1024, (0..stored).map(|number| (format!("S.{}", number % 10), value.clone())))?;
    let place = |number: usize| {
        let start = 1 + number * (stored / (consumers + 1));
        let policy = format!(r#""deliver_policy":"by_start_sequence","opt_start_seq":{start}"#);
        consumer(&format!("c{number}"), &format!(r#"{policy},"ack_policy":"none""#))
    };
    client.requests(1, (0..consumers).map(place))?;
    let mut reader = Connection::subscribed(&server.address.to_string(), "late")?;
    let next = |number| {
        let body = format!(r#"{{"batch":{BATCH}}}"#);
        format!("PUB $JS.API.CONSUMER.MSG.NEXT.S.c{number} late {}\r\n{body}\r\n", body.len())
    };
    let each = messages / consumers / BATCH * BATCH;
    let (cpu, began) = (server.cpu(), Instant::now());
    reader.transport.send((0..consumers).map(next).collect::<String>())?;
    let mut taken = vec![0_usize; consumers];
    for _ in 0..each * consumers {
        let reply = reader.message()?.reply;
        let name = reply.split('.').nth(3).and_then(|name| name.strip_prefix('c'));
        let number: usize = name.ok_or("a message without its consumer")?.parse()?;
        taken[number] += 1;
        if taken[number].is_multiple_of(BATCH) && taken[number] < each {
            reader.transport.send(next(number))?;
        }
    }
    let label = format!("lagging/consumers={consumers}");
    report(&label, "message", &server, cpu, began, each * consumers);
    println!("{label}: {} MiB resident", server.resident() / 1024);
    Ok(())
}

fn idle_consumers(count: usize) -> Fallible<()> {
    let dir = tempfile::tempdir()?;
    let server = Server::start(dir.path())?;
    let mut client = server.client()?;
    client.requests(1, std::iter::once(stream("S", "file", "")))?;
    let (before, began) = (server.resident(), Instant::now());
    let config = r#""ack_policy":"explicit""#;
    client.requests(64, (0..count).map(|number| consumer(&format!("c{number}"), config)))?;
    let took = began.elapsed().as_secs_f64();
    let each = server.resident().saturating_sub(before) as f64 / count as f64;
    thread::sleep(Duration::from_secs(2));
    let cpu = server.cpu();
    thread::sleep(Duration::from_secs(5));
    let idle = (server.cpu() - cpu) / 5.0 * 100.0;
    println!(
        "idle_consumers/count={count}: {each:.2} KiB each, {idle:.1} % of a processor, made in \
         {took:.1} s"
    );
    server.stop()?;
    let server = Server::start(dir.path())?;
    let each = server.resident().saturating_sub(before) as f64 / count as f64;
    println!(
        "idle_consumers/count={count}: back after a stop in {:.2} s with {:.2} s of CPU, {each:.2} \
         KiB each",
        server.start.as_secs_f64(),
        server.cpu()
    );
    Ok(())
}

fn many_streams(count: usize) -> Fallible<()> {
    let dir = tempfile::tempdir()?;
    let server = Server::start(dir.path())?;
    let mut client = server.client()?;
    let began = Instant::now();
    client.requests(64, (0..count).map(|number| stream(&format!("S{number}"), "file", "")))?;
    let made = began.elapsed().as_secs_f64();
    let messages = (0..count).map(|number| (format!("S{number}.x"), PAYLOAD.to_owned()));
    client.requests(64, messages)?;
    let resident = server.resident() / 1024;
    println!("streams/count={count}: made in {made:.1} s, then {resident} MiB resident");
    server.stop()?;
    let server = Server::start(dir.path())?;
    let (start, resident) = (server.start.as_secs_f64(), server.resident() / 1024);
    println!("streams/count={count}: back after a stop in {start:.2} s, {resident} MiB");
    drop(server);
    let server = Server::start(dir.path())?;
    println!("streams/count={count}: back after a kill in {:.2} s", server.start.as_secs_f64());
    Ok(())
}

fn main() -> Fallible<()> {
    let brief = support::is_brief();
    let (messages, many, idle, streams) =
        if brief { (2_000, 10, 100, 20) } else { (200_000, 1_000, 20_000, 10_000) };
    let push = |subject: &str, policy: &str, filter: &str| {
        let policy = format!(r#""ack_policy":"{policy}","max_ack_pending":-1"#);
        format!(r#"{policy},"deliver_subject":"out.{subject}"{filter}"#)
    };
    let numbered = |count: usize, policy: &str, is_filtered: bool| -> Vec<_> {
        let config = |number: usize| {
            let filter = if is_filtered {
                format!(r#","filter_subject":"S.{number}""#)
            } else {
                String::new()
            };
            push(&number.to_string(), policy, &filter)
        };
        (0..count).map(|number| consumer(&format!("c{number}"), &config(number))).collect()
    };
    for (retention, policy) in
        [("limits", "none"), ("interest", "explicit"), ("workqueue", "explicit")]
    {
        let run = |label: &str, consumers: &[(String, String)], messages: usize, each: usize| {
            let label = format!("deliveries/{retention}/{label}");
            if is_wanted(&label) {
                deliveries(&label, retention, consumers, messages, each)
            } else {
                Ok(())
            }
        };
        run("consumers=1", &numbered(1, policy, false), messages, 1)?;
        let filters: Vec<String> = (0..1000).map(|number| format!("\"S.{number}\"")).collect();
        let filter = format!(r#","filter_subjects":[{}]"#, filters.join(","));
        run("filters=1000", &[consumer("one", &push("one", policy, &filter))], messages, 1)?;
        run("consumers=1000/filters=1", &numbered(1000, policy, true), messages, 1)?;
        if retention != "workqueue" {
            let label = format!("consumers={many}/filters=0");
            run(&label, &numbered(many, policy, false), messages / many, many)?;
        }
    }
    let lone_publishes = format!("jspub inflight=1 size=16 msgs={}", messages / 10);
    shared_workload("publish/inflight=1", &lone_publishes)?;
    let workers = "jsfetch retention=workqueue conns=100 batch=1 size=16";
    let work_queue = format!("{workers} storage={} msgs={}", storage(), messages / 4);
    shared_workload("work_queue/clients=100", &work_queue)?;
    if is_wanted("bucket") {
        bucket(messages / 10, messages)?;
    }
    for consumers in [1, 30] {
        if is_wanted(&format!("lagging/consumers={consumers}")) {
            lagging(consumers, 15 * messages, 5 * messages)?;
        }
    }
    if is_wanted("idle_consumers") {
        idle_consumers(idle)?;
    }
    if is_wanted("streams") {
        many_streams(streams)?;
    }
    Ok(())
}
