//! JetStream's shards, measured inside the process. No socket takes part; matching, inboxes, shards
//! and the delivery of acknowledgements are the server's.
//!
//! Without arguments [`scaling`] runs, and with `beside` the scenarios of [`beside`]. `--test` runs
//! all of them briefly. A server has one shard for each processor that it may use, or
//! `BENCH_SHARDS`.

mod beside;
mod scaling;

use jetstream_api::admission::{Cause, Receiver};
use loadgen::Fallible;
use nats_base::config::environment::ProcessEnvironment;
use nats_base::config::options::Options;
use nats_base::logging::Logger;
use nats_core::account::Account;
use nats_core::delivery::Kind;
use nats_core::internal::{Client, Context, Inbox, OutgoingMessage, SubscribeOptions, Wake};
use nats_server::server::Server;
use std::io::Write;
use std::sync::Arc;
use std::time::{Duration, Instant};

/// The number of messages that a publisher sends together, and the maximum number of unacknowledged
/// messages.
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
        let client = Client::new(server.core(), Kind::JetStream, account, &inbox);
        let options = SubscribeOptions::of(Receiver::Source);
        client.subscribe_as(format!("_INBOX.{name}.*").as_bytes(), None, 1, options)?;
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
        let message =
            OutgoingMessage { subject: subject.as_bytes(), reply: &self.reply, header, body };
        let is_taken = self.context.publisher.publish(&self.client, Cause::Request, &message);
        if is_taken { Ok(()) } else { Err(format!("nobody takes {subject}").into()) }
    }

    /// Waits for replies, and counts them. Status messages are not counted, because a consumer's
    /// new leader may end a finished pull request.
    fn receive(&mut self) -> Fallible<usize> {
        if self.context.wait(Some(Instant::now() + Duration::from_secs(60))) != Wake::Messages {
            return Err("no answer".into());
        }
        let mut responses = 0;
        while let Some(batch) = self.context.next_batch() {
            let is_error = |body: &[u8]| memchr::memmem::find(body, b"\"error\"").is_some();
            if let Some(response) = batch.iter().last().filter(|response| is_error(response.body)) {
                return Err(String::from_utf8_lossy(response.body).into());
            }
            responses += batch.iter().filter(|it| !it.header.starts_with(b"NATS/1.0 409")).count();
            self.context.settle(batch);
        }
        Ok(responses)
    }

    fn request(&mut self, call: &str, body: &str) -> Fallible<()> {
        self.send(&format!("$JS.API.STREAM.{call}.{}", self.name), body.as_bytes())?;
        while self.receive()? == 0 {}
        Ok(())
    }
}

/// Starts a server with JetStream in `store`, and the rest of its configuration.
fn start(store: &std::path::Path, rest: &str) -> Fallible<Arc<Server>> {
    let shards = std::env::var("BENCH_SHARDS").map(|n| format!("shards: {n}")).unwrap_or_default();
    let text = format!(
        "listen: \"127.0.0.1:-1\"\njetstream {{\nstore_dir: {store:?}\n{shards}\n}}\n{rest}"
    );
    let mut options = Options::default();
    options.load_text(&ProcessEnvironment, &text).map_err(|error| error.to_string())?;
    options.apply_defaults();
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
    scaling::run(is_test)?;
    if is_test { beside::run(true) } else { Ok(()) }
}
