//! Scenarios of JetStream. Each creates its streams anew.

use crate::connection::{Connection, Message, new_inbox, write_publish};
use crate::load::{Arguments, Fallible, Latencies, Load, payload, random_numbers};
use crate::transport::TIMEOUT;
use serde_json::{Value, json};
use std::sync::{Arc, OnceLock};
use std::time::{Duration, Instant};

const STREAM: &str = "LOAD0";
/// The subjects of a stream.
const KEYS: usize = 100;
/// The messages that a worker asks for. It asks again after half, as `Consume()` of nats.go does.
const WORKER_BATCH: usize = 500;
/// The API's errors while a cluster forms: no peers, not available, not the leader.
const NOT_READY: [u64; 3] = [10005, 10008, 10009];

/// Repeats a request until `accepts` its reply, because a new cluster has no leaders yet.
fn request(
    address: &str,
    subject: &str,
    (header, body): (&str, &str),
    accepts: impl Fn(&Message) -> bool,
) -> Fallible<Message> {
    let (inbox, began) = (new_inbox(), Instant::now());
    let mut connection = Connection::subscribed(address, &inbox)?;
    let sizes = format!("{} {}", header.len(), header.len() + body.len());
    loop {
        connection
            .transport
            .send(format!("HPUB {subject} {inbox} {sizes}\r\n{header}{body}\r\n"))?;
        match connection.message_within(Duration::from_secs(2))? {
            Some(reply) if reply.status() != Some(b"503") && accepts(&reply) => return Ok(reply),
            reply if began.elapsed() > TIMEOUT => {
                let reply = reply.map_or("no reply".to_owned(), |reply| reply.to_error());
                return Err(format!("{subject}: {reply}").into());
            }
            _ => std::thread::sleep(Duration::from_millis(50)),
        }
    }
}

/// Calls the API. Returns the reply if it is an error.
fn call(address: &str, call: &str, body: &str) -> Fallible<Option<String>> {
    let code = |reply: &Message| {
        serde_json::from_slice::<Value>(&reply.payload).ok()?["error"]["err_code"].as_u64()
    };
    let is_final = |reply: &Message| code(reply).is_none_or(|code| !NOT_READY.contains(&code));
    let reply = request(address, &format!("$JS.API.{call}"), ("NATS/1.0\r\n\r\n", body), is_final)?;
    Ok(code(&reply).map(|_| reply.to_error()))
}

fn create(address: &str, subject: &str, body: &Value) -> Fallible<()> {
    call(address, subject, &body.to_string())?.map_or(Ok(()), |error| Err(error.into()))
}

/// Waits until `subject` is served: in a cluster the reply to a creation may overtake the interest.
/// The probe is refused, as a publish for another stream and as a malformed request.
fn wait_until_served(address: &str, subject: &str) -> Fallible<()> {
    let probe = ("NATS/1.0\r\nNats-Expected-Stream: none\r\n\r\n", "{");
    request(address, subject, probe, |_| true).map(drop)
}

/// The options that all scenarios have.
struct Streams<'a> {
    address: &'a str,
    replicas: usize,
    storage: String,
    retention: &'static str,
    size: usize,
    messages: usize,
}

impl Streams<'_> {
    fn new(arguments: &Arguments) -> Fallible<Streams<'_>> {
        Ok(Streams {
            address: &arguments.address,
            replicas: arguments.count("replicas", 1)?,
            storage: arguments.take("storage", "file".to_owned())?,
            retention: "limits",
            size: arguments.take("size", 128)?,
            messages: arguments.count("msgs", 200_000)?,
        })
    }

    /// Creates a stream, and returns its subjects.
    fn create(&self, name: &str) -> Fallible<Vec<String>> {
        // The error says that there is none.
        call(self.address, &format!("STREAM.DELETE.{name}"), "")?;
        let config = json!({
            "name": name, "subjects": [format!("{name}.*")], "storage": self.storage,
            "num_replicas": self.replicas, "allow_direct": true, "retention": self.retention,
        });
        create(self.address, &format!("STREAM.CREATE.{name}"), &config)?;
        wait_until_served(self.address, &format!("{name}.0"))?;
        Ok((0..KEYS).map(|key| format!("{name}.{key}")).collect())
    }

    /// Creates [`STREAM`] with so many messages, and returns its subjects.
    fn fill(&self, count: usize) -> Fallible<Vec<String>> {
        let (subjects, (mut publisher, inbox)) = (self.create(STREAM)?, self.requester()?);
        publisher.requests(&inbox, (count, 1024), &subjects, &payload(self.size))?;
        Ok(subjects)
    }

    /// Creates a pull consumer, and returns the subject of its pull requests.
    fn create_consumer(&self, stream: &str) -> Fallible<String> {
        let config =
            json!({ "durable_name": "c", "ack_policy": "explicit", "max_ack_pending": 20_000 });
        let body = json!({ "stream_name": stream, "config": config });
        create(self.address, &format!("CONSUMER.CREATE.{stream}.c"), &body)?;
        let next = format!("$JS.API.CONSUMER.MSG.NEXT.{stream}.c");
        wait_until_served(self.address, &next)?;
        Ok(next)
    }

    fn requester(&self) -> Fallible<(Connection, String)> {
        let inbox = new_inbox();
        Ok((Connection::subscribed(self.address, &format!("{inbox}.*"))?, inbox))
    }
}

pub fn publish(arguments: &Arguments) -> Fallible<Load> {
    let (streams, window) = (Streams::new(arguments)?, arguments.count("inflight", 1024)?);
    let (count, publishers) = (arguments.count("streams", 1)?, arguments.count("pubs", 1)?);
    let each = streams.messages / (count * publishers);
    let mut load = Load::new(each * count * publishers);
    for number in 0..count {
        let subjects = streams.create(&format!("LOAD{number}"))?;
        for _ in 0..publishers {
            let (mut publisher, inbox) = streams.requester()?;
            let (subjects, payload) = (subjects.clone(), payload(streams.size));
            load.add_timed(move || publisher.requests(&inbox, (each, window), &subjects, &payload));
        }
    }
    Ok(load)
}

pub fn fetch(arguments: &Arguments) -> Fallible<Load> {
    let (streams, workers) = (Streams::new(arguments)?, arguments.count("conns", 1)?);
    let (batch, each) = (arguments.count("batch", 500)?, streams.messages / workers);
    streams.fill(streams.messages)?;
    let next = streams.create_consumer(STREAM)?;
    let mut load = Load::new(each * workers);
    for _ in 0..workers {
        let (mut worker, inbox) = streams.requester()?;
        let (pull, mut out) = (format!("{next} {inbox}.0"), Vec::new());
        load.add(move || {
            for done in (0..each).step_by(batch) {
                let wanted = batch.min(each - done);
                write_publish(&mut out, &pull, wanted.to_string().as_bytes());
                for _ in 0..wanted {
                    if !worker.has_message() {
                        worker.transport.send(out.drain(..))?;
                    }
                    write_publish(&mut out, delivery(&mut worker)?.reply, b"+ACK");
                }
            }
            worker.transport.send(out)?;
            worker.flush()
        });
    }
    Ok(load)
}

/// When the jobs of an open loop are due. It begins when it is first asked.
struct Schedule {
    began: OnceLock<Instant>,
    per_second: usize,
}

impl Schedule {
    fn due(&self, job: usize) -> Instant {
        let offset = Duration::from_secs_f64(job as f64 / self.per_second as f64);
        *self.began.get_or_init(Instant::now) + offset
    }
}

/// Publishes jobs to random work queues at a fixed rate, however slow the server is. A latency is
/// the time from when a job was due until its delivery.
pub fn jobs(arguments: &Arguments) -> Fallible<Load> {
    let streams = Streams { retention: "workqueue", ..Streams::new(arguments)? };
    let queues = arguments.count("streams", 1)?;
    let per_second = arguments.count("rate", 1000)?;
    let schedule = Arc::new(Schedule { began: OnceLock::new(), per_second });
    let count = streams.messages;
    let targets: Vec<usize> = random_numbers().map(|n| n % queues).take(count).collect();
    let mut load = Load::new(count);

    for queue in 0..queues {
        let name = format!("LOAD{queue}");
        streams.create(&name)?;
        let next = streams.create_consumer(&name)?;
        let (worker, inbox) = streams.requester()?;
        let pull = format!("{next} {inbox}.0");
        let own: Vec<usize> = (0..count).filter(|job| targets[*job] == queue).collect();
        let schedule = schedule.clone();
        load.add_timed(move || work(worker, &pull, &own, &schedule));
    }

    // The acknowledgements have their own connection, so that the publisher never waits for one.
    let (mut acks, inbox) = streams.requester()?;
    load.add(move || {
        for _ in 0..count {
            let ack = acks.message()?;
            if ack.is_error() {
                return Err(ack.to_error().into());
            }
        }
        Ok(())
    });

    let mut publisher = Connection::open(streams.address)?;
    let body = payload(streams.size);
    load.add(move || {
        let mut out = Vec::new();
        for (job, queue) in targets.into_iter().enumerate() {
            std::thread::sleep(schedule.due(job).saturating_duration_since(Instant::now()));
            write_publish(&mut out, format_args!("LOAD{queue}.0 {inbox}.0"), &body);
            publisher.transport.send(out.drain(..))?;
        }
        publisher.flush()
    });
    Ok(load)
}

/// Receives and acknowledges the jobs of one queue, which come in the order of their numbers.
fn work(
    mut worker: Connection,
    pull: &str,
    numbers: &[usize],
    schedule: &Schedule,
) -> Fallible<Latencies> {
    let mut latencies = Vec::with_capacity(numbers.len());
    let mut out = Vec::new();
    let mut requested = 0;
    for job in numbers {
        if requested <= WORKER_BATCH / 2 {
            write_publish(&mut out, pull, (WORKER_BATCH - requested).to_string().as_bytes());
            requested = WORKER_BATCH;
        }
        worker.transport.send(out.drain(..))?;

        let message = delivery(&mut worker)?;
        latencies.push(schedule.due(*job).elapsed());
        requested -= 1;
        write_publish(&mut out, message.reply, b"+ACK");
    }

    worker.transport.send(out)?;
    worker.flush()?;
    Ok(latencies)
}

/// Reads the stream through a consumer like the clients' ordered ones, without flow control.
pub fn ordered(arguments: &Arguments) -> Fallible<Load> {
    let streams = Streams::new(arguments)?;
    streams.fill(streams.messages)?;
    let (mut reader, inbox) = streams.requester()?;
    let (address, count) = (arguments.address.clone(), streams.messages);
    let mut load = Load::new(count);
    load.add(move || {
        let config = json!({
            "deliver_subject": format!("{inbox}.0"), "ack_policy": "none",
            "num_replicas": 1, "mem_storage": true,
        });
        let body = json!({ "stream_name": STREAM, "config": config });
        create(&address, &format!("CONSUMER.CREATE.{STREAM}"), &body)?;
        (0..count).try_for_each(|_| delivery(&mut reader).map(drop))
    });
    Ok(load)
}

/// The get of a key-value bucket.
pub fn direct_get(arguments: &Arguments) -> Fallible<Load> {
    let (streams, readers) = (Streams::new(arguments)?, arguments.count("conns", 16)?);
    let get = |key: &String| format!("$JS.API.DIRECT.GET.{STREAM}.{key}");
    let gets: Vec<String> = streams.fill(10 * KEYS)?.iter().map(get).collect();
    wait_until_served(streams.address, &gets[0])?;
    let each = streams.messages / readers;
    let mut load = Load::new(each * readers);
    for _ in 0..readers {
        let ((mut reader, inbox), gets) = (streams.requester()?, gets.clone());
        load.add_timed(move || reader.requests(&inbox, (each, 1), &gets, b""));
    }
    Ok(load)
}

fn delivery(connection: &mut Connection) -> Fallible<Message> {
    let message = connection.message()?;
    if message.reply.is_empty() { Err(message.to_error().into()) } else { Ok(message) }
}
