//! How storing scales with processors: 1, 2 and 8 threads inside the process each publish to a memory stream of
//! their own and wait for the acknowledgements. No socket takes part; matching, inboxes, shards and the delivery of
//! acknowledgements are the server's.
//!
//! Compare `taskset -c 0` with more processors: the server has one shard for each processor that it may use, or
//! `BENCH_SHARDS`. With the argument `beside`, the scenarios of [`beside`] run instead. `--test` runs all of them
//! briefly.

mod beside;

use jetstream::server::shard_of_stream;
use nats_server::base::config::environment::ProcessEnvironment;
use nats_server::base::config::options::Options;
use nats_server::base::logging::Logger;
use nats_server::core::account::Account;
use nats_server::core::delivery::Kind;
use nats_server::core::internal::{Client, Context, Inbox, Outgoing, Wake};
use nats_server::server::Server;
use nix::sys::resource::{UsageWho, getrusage};
use nix::sys::time::TimeValLike;
use std::io::Write;
use std::sync::Arc;
use std::time::{Duration, Instant};

type Fallible<T> = Result<T, Box<dyn std::error::Error + Send + Sync>>;

/// Messages that a publisher sends together, and the most that are unacknowledged.
const BURST: usize = 500;
const WINDOW: usize = 4 * BURST;
const PAYLOAD: [u8; 128] = [b'x'; 128];

/// A client on a thread of the bench.
struct Publisher {
    context: Context,
    client: Arc<Client>,
    name: String,
    sent: usize,
    reply: Vec<u8>,
}

impl Publisher {
    fn new(server: &Server, account: &Arc<Account>, name: &str) -> Fallible<Publisher> {
        let inbox = Inbox::new();
        let client = Client::new(server, Kind::JetStream, account, &inbox);
        client.subscribe(format!("_INBOX.{name}.*").as_bytes(), None, 1)?;
        let context = Context::new(server.core().clone(), inbox);
        Ok(Publisher { context, client, name: name.to_owned(), sent: 0, reply: Vec::new() })
    }

    /// Publishes with a reply subject of its own, as client libraries do.
    fn send(&mut self, subject: &str, body: &[u8]) -> Fallible<()> {
        self.send_with(subject, b"", body)
    }

    fn send_with(&mut self, subject: &str, header: &[u8], body: &[u8]) -> Fallible<()> {
        self.sent += 1;
        self.reply.clear();
        write!(self.reply, "_INBOX.{}.{}", self.name, self.sent)?;
        let message = Outgoing { subject: subject.as_bytes(), reply: &self.reply, header, body };
        let is_taken = self.context.publisher.publish(&self.client, &message);
        if is_taken { Ok(()) } else { Err(format!("nobody takes {subject}").into()) }
    }

    /// Waits for answers, and counts them.
    fn receive(&mut self) -> Fallible<usize> {
        if self.context.wait(Some(Instant::now() + Duration::from_secs(60))) != Wake::Messages {
            return Err("no answer".into());
        }
        let mut answers = 0;
        while let Some(batch) = self.context.next_batch() {
            let is_error = |body: &[u8]| memchr::memmem::find(body, b"\"error\"").is_some();
            if let Some(answer) = batch.iter().last().filter(|answer| is_error(answer.body)) {
                return Err(String::from_utf8_lossy(answer.body).into());
            }
            answers += batch.len();
            self.context.settle(batch);
        }
        Ok(answers)
    }

    fn request(&mut self, call: &str, body: &str) -> Fallible<()> {
        self.send(&format!("$JS.API.STREAM.{call}.{}", self.name), body.as_bytes())?;
        self.receive().map(drop)
    }

    fn publish(&mut self, messages: usize) -> Fallible<()> {
        let (subject, mut sent, mut acknowledged) = (self.name.clone(), 0, 0);
        while acknowledged < messages {
            while sent < messages && sent - acknowledged + BURST <= WINDOW {
                (0..BURST).try_for_each(|_| self.send(&subject, &PAYLOAD))?;
                self.context.publisher.hand_over();
                sent += BURST;
            }
            acknowledged += self.receive()?;
        }
        Ok(())
    }
}

fn processor_seconds() -> Fallible<f64> {
    let usage = getrusage(UsageWho::RUSAGE_SELF)?;
    Ok((usage.user_time() + usage.system_time()).num_microseconds() as f64 / 1e6)
}

fn run(server: &Server, shards: usize, streams: usize, messages: usize) -> Fallible<()> {
    let account = &server.global_account().name;
    let mut publishers = Vec::new();
    for stream in 0..streams {
        // Few streams could all hash to one shard; these take the shards in turn.
        let mut names = (0..).map(|n| format!("B{streams}-{stream}-{n}"));
        let name = names.find(|name| shard_of_stream(account, name, shards) == stream % shards);
        let name = name.ok_or("no name")?;
        let mut publisher = Publisher::new(server, server.global_account(), &name)?;
        let config = format!(r#"{{"name":"{name}","storage":"memory","max_msgs":10000}}"#);
        publisher.request("CREATE", &config)?;
        publishers.push(publisher);
    }
    let (began, used) = (Instant::now(), processor_seconds()?);
    std::thread::scope(|scope| {
        let threads =
            publishers.iter_mut().map(|one| scope.spawn(|| one.publish(messages / streams)));
        let threads: Vec<_> = threads.collect();
        threads
            .into_iter()
            .try_for_each(|thread| thread.join().map_err(|_| "a publisher panicked")?)
    })?;
    let (took, used) = (began.elapsed().as_secs_f64(), processor_seconds()? - used);
    println!(
        "publish/shards={shards}/streams={streams}: {:.0} messages/s, {:.2} µs of processor time each, \
         {:.2} processors",
        messages as f64 / took,
        used * 1e6 / messages as f64,
        used / took,
    );
    publishers.iter_mut().try_for_each(|publisher| publisher.request("DELETE", ""))
}

/// Starts a server with JetStream in `store`, and the rest of its configuration.
fn start(store: &std::path::Path, rest: &str) -> Fallible<Arc<Server>> {
    let shards = std::env::var("BENCH_SHARDS").map(|n| format!("shards: {n}")).unwrap_or_default();
    let text = format!(
        "listen: \"127.0.0.1:-1\"\njetstream {{\nstore_dir: {store:?}\n{shards}\n}}\n{rest}"
    );
    let mut options = Options::default();
    options.load_text(&ProcessEnvironment, &text).map_err(|error| error.to_string())?;
    options.set_baseline();
    let server = Server::new(Arc::new(options), Arc::new(Logger::new()))?;
    server.start()?;
    Ok(server)
}

fn has_argument(wanted: &str) -> bool {
    std::env::args().any(|argument| argument == wanted)
}

fn main() -> Fallible<()> {
    let is_test = has_argument("--test");
    if has_argument("beside") {
        return beside::run(is_test);
    }
    let store = tempfile::tempdir()?;
    let server = start(store.path(), "")?;
    let shards = server.jetstream().ok_or("JetStream does not run")?.shard_count();
    let messages = if is_test { 8 * BURST } else { 4_000_000 };
    let outcome =
        [1, 2, 8].into_iter().try_for_each(|streams| run(&server, shards, streams, messages));
    server.shutdown();
    if is_test { outcome.and_then(|()| beside::run(true)) } else { outcome }
}
