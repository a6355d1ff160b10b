//! Scenarios of JetStream. Each creates its streams anew.

use crate::connection::{Connection, Message, new_inbox, write_publish};
use crate::load::{Arguments, Fallible, Latencies, Load, payload, random_numbers};
use crate::transport::TIMEOUT;
use serde_json::{Value, json};
use std::sync::{Arc, OnceLock};
use std::time::{Duration, Instant};

const STREAM: &str = "LOAD0";
/// The number of subjects in a stream.
const KEYS: usize = 100;
/// The number of messages that a worker requests. The worker sends its next request after half of
/// them have arrived, as `Consume()` of nats.go does.
const WORKER_BATCH: usize = 500;
/// The size of the messages into which the clients cut an object.
const CHUNK_SIZE: usize = 128 * 1024;
/// The number of streams that are created concurrently.
const CREATIONS_IN_FLIGHT: usize = 20;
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

/// Waits until `subject` has a responder. In a cluster, the reply to a create request may arrive
/// before the interest in the subject has propagated. The probe has no effect: a stream refuses it
/// as a publish for another stream, and the API refuses it as a malformed request.
fn wait_until_served(address: &str, subject: &str) -> Fallible<()> {
    let probe = ("NATS/1.0\r\nNats-Expected-Stream: none\r\n\r\n", "{");
    request(address, subject, probe, |_| true).map(drop)
}

/// Calls `create` with the names of `count` streams, and returns the results in their order.
/// Calls overlap, because in a cluster each waits for an election.
fn create_all<T: Send>(
    count: usize,
    create: &(impl Fn(&str) -> Fallible<T> + Sync),
) -> Fallible<Vec<T>> {
    let names: Vec<String> = (0..count).map(|number| format!("LOAD{number}")).collect();
    std::thread::scope(|scope| {
        let mut results = Vec::new();
        for batch in names.chunks(CREATIONS_IN_FLIGHT) {
            let threads: Vec<_> = batch.iter().map(|name| scope.spawn(|| create(name))).collect();
            for thread in threads {
                results.push(thread.join().map_err(|_| "a creation has panicked")??);
            }
        }
        Ok(results)
    })
}

/// The options that all scenarios have.
struct Streams<'a> {
    address: &'a str,
    replicas: usize,
    storage: String,
    /// What a scenario adds to the configuration of its streams.
    settings: Value,
    size: usize,
    messages: usize,
}

impl Streams<'_> {
    fn new(arguments: &Arguments) -> Fallible<Streams<'_>> {
        Ok(Streams {
            address: &arguments.address,
            replicas: arguments.count("replicas", 1)?,
            storage: arguments.take("storage", "file".to_owned())?,
            settings: json!({}),
            size: arguments.take("size", 128)?,
            messages: arguments.count("msgs", 200_000)?,
        })
    }

    /// Creates a stream, and returns its subjects.
    fn create(&self, name: &str) -> Fallible<Vec<String>> {
        // An error only means that the stream does not exist.
        call(self.address, &format!("STREAM.DELETE.{name}"), "")?;
        let mut config = json!({
            "name": name, "subjects": [format!("{name}.*")], "storage": self.storage,
            "num_replicas": self.replicas, "allow_direct": true,
        });
        for (key, value) in self.settings.as_object().into_iter().flatten() {
            config[key] = value.clone();
        }
        create(self.address, &format!("STREAM.CREATE.{name}"), &config)?;
        wait_until_served(self.address, &format!("{name}.0"))?;
        Ok((0..KEYS).map(|key| format!("{name}.{key}")).collect())
    }

    /// Creates [`STREAM`] with `count` messages, and returns its subjects.
    fn fill(&self, count: usize) -> Fallible<Vec<String>> {
        let (subjects, mut publisher) = (self.create(STREAM)?, self.requester()?);
        publisher.repeat_requests((count, 1024), &subjects, &payload(self.size))?;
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

    fn requester(&self) -> Fallible<Connection> {
        Connection::requester(self.address)
    }
}

pub fn publish(arguments: &Arguments) -> Fallible<Load> {
    let compression = arguments.take("compression", "none".to_owned())?;
    let settings =
        json!({ "max_bytes": arguments.take("max_bytes", -1_i64)?, "compression": compression });
    let streams = Streams { settings, ..Streams::new(arguments)? };
    let window = arguments.count("inflight", 1024)?;
    let (count, publishers) = (arguments.count("streams", 1)?, arguments.count("pubs", 1)?);
    let each = streams.messages / (count * publishers);
    let mut load = Load::new(each * count * publishers);
    for subjects in create_all(count, &|name| streams.create(name))? {
        for _ in 0..publishers {
            let mut publisher = streams.requester()?;
            let (subjects, payload) = (subjects.clone(), payload(streams.size));
            load.add_timed(move || publisher.repeat_requests((each, window), &subjects, &payload));
        }
    }
    Ok(load)
}

/// Fills a stream that is configured as a key-value bucket, each message under a new key.
pub fn keys(arguments: &Arguments) -> Fallible<Load> {
    let settings = json!({
        "max_msgs_per_subject": 1, "discard": "new", "allow_rollup_hdrs": true, "deny_delete": true,
    });
    let streams = Streams { settings, ..Streams::new(arguments)? };
    let window = arguments.count("inflight", 1024)?;
    streams.create(STREAM)?;

    let keys: Vec<String> = (0..streams.messages).map(|key| format!("{STREAM}.{key}")).collect();
    let mut publisher = streams.requester()?;
    let value = payload(streams.size);
    let mut load = Load::new(keys.len());
    load.add_timed(move || publisher.repeat_requests((keys.len(), window), &keys, &value));
    Ok(load)
}

/// Each writer replaces an object of its own, again and again.
pub fn objects(arguments: &Arguments) -> Fallible<Load> {
    let settings = json!({ "discard": "new", "allow_rollup_hdrs": true });
    let streams = Streams { settings, ..Streams::new(arguments)? };
    let writers = arguments.count("conns", 4)?;
    streams.create(STREAM)?;
    wait_until_served(streams.address, &format!("$JS.API.DIRECT.GET.{STREAM}.{STREAM}.0"))?;

    let each = streams.messages / writers;
    let mut load = Load::new(each * writers);
    for number in 0..writers {
        let connection = streams.requester()?;
        let inbox = connection.inbox.clone();
        let mut writer = ObjectWriter {
            connection,
            reply: format!("{inbox}.0"),
            subject: format!("{STREAM}.{number}"),
            content: payload(streams.size),
        };
        load.add_timed(move || (0..each).map(|version| writer.put(version)).collect());
    }
    Ok(load)
}

/// Makes the requests of an object store's client, for one object.
struct ObjectWriter {
    connection: Connection,
    reply: String,
    /// The subject of the object's metadata. The subject of its chunks has the version appended.
    subject: String,
    content: Vec<u8>,
}

impl ObjectWriter {
    /// Gets the old description, publishes the chunks and the new description, and purges the old
    /// chunks. Returns how long that took.
    fn put(&mut self, version: usize) -> Fallible<Duration> {
        let ObjectWriter { connection, reply, subject, content } = self;
        let began = Instant::now();
        let mut out = Vec::new();

        write_publish(&mut out, format_args!("$JS.API.DIRECT.GET.{STREAM}.{subject} {reply}"), b"");
        connection.transport.send(out.drain(..))?;
        let old = connection.message()?;
        if old.is_error() && old.status() != Some(b"404") {
            return Err(old.to_error().into());
        }

        for chunk in content.chunks(CHUNK_SIZE) {
            write_publish(&mut out, format_args!("{subject}-{version} {reply}"), chunk);
        }
        let header = "NATS/1.0\r\nNats-Rollup: sub\r\n\r\n";
        let body = json!({ "name": subject, "nuid": version, "size": content.len() }).to_string();
        let sizes = format!("{} {}", header.len(), header.len() + body.len());
        out.extend(format!("HPUB {subject} {reply} {sizes}\r\n{header}{body}\r\n").bytes());
        connection.transport.send(out.drain(..))?;
        let chunks = content.len().div_ceil(CHUNK_SIZE);
        receive_acks(connection, chunks + 1)?;

        if let Some(previous) = version.checked_sub(1) {
            let filter = json!({ "filter": format!("{subject}-{previous}") }).to_string();
            let purge = format!("$JS.API.STREAM.PURGE.{STREAM} {reply}");
            write_publish(&mut out, purge, filter.as_bytes());
            connection.transport.send(out)?;
            let result = connection.message()?;
            if serde_json::from_slice::<Value>(&result.payload)?["purged"] != chunks {
                return Err(result.to_error().into());
            }
        }
        Ok(began.elapsed())
    }
}

fn receive_acks(connection: &mut Connection, count: usize) -> Fallible<()> {
    (0..count).try_for_each(|_| connection.reply().map(drop))
}

pub fn fetch(arguments: &Arguments) -> Fallible<Load> {
    let settings = json!({ "retention": arguments.take("retention", "limits".to_owned())? });
    let streams = Streams { settings, ..Streams::new(arguments)? };
    let workers = arguments.count("conns", 1)?;
    let (batch, each) = (arguments.count("batch", 500)?, streams.messages / workers);
    streams.fill(streams.messages)?;
    let next = streams.create_consumer(STREAM)?;
    let mut load = Load::new(each * workers);
    for _ in 0..workers {
        let mut worker = streams.requester()?;
        let inbox = worker.inbox.clone();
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

/// The due times of the jobs in an open loop. The schedule starts on first use.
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
    let streams =
        Streams { settings: json!({ "retention": "workqueue" }), ..Streams::new(arguments)? };
    let queues = arguments.count("streams", 1)?;
    let per_second = arguments.count("rate", 1000)?;
    let schedule = Arc::new(Schedule { began: OnceLock::new(), per_second });
    let count = streams.messages;
    let targets: Vec<usize> = random_numbers().map(|n| n % queues).take(count).collect();
    let mut load = Load::new(count);

    let pull_subjects = create_all(queues, &|name| {
        streams.create(name)?;
        streams.create_consumer(name)
    })?;
    for (queue, next) in pull_subjects.iter().enumerate() {
        let worker = streams.requester()?;
        let inbox = worker.inbox.clone();
        let pull = format!("{next} {inbox}.0");
        let own: Vec<usize> = (0..count).filter(|job| targets[*job] == queue).collect();
        let schedule = schedule.clone();
        load.add_timed(move || work(worker, &pull, &own, &schedule));
    }

    // The acknowledgements have their own connection, so that the publisher never waits for one.
    let mut acks = streams.requester()?;
    let inbox = acks.inbox.clone();
    load.add(move || receive_acks(&mut acks, count));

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

/// Reads the stream through a consumer that resembles the ordered consumer of the client libraries,
/// but has no flow control.
pub fn ordered(arguments: &Arguments) -> Fallible<Load> {
    let streams = Streams::new(arguments)?;
    streams.fill(streams.messages)?;
    let mut reader = streams.requester()?;
    let inbox = reader.inbox.clone();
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
        let (mut reader, gets) = (streams.requester()?, gets.clone());
        load.add_timed(move || reader.repeat_requests((each, 1), &gets, b""));
    }
    Ok(load)
}

fn delivery(connection: &mut Connection) -> Fallible<Message> {
    let message = connection.message()?;
    if message.reply.is_empty() { Err(message.to_error().into()) } else { Ok(message) }
}
