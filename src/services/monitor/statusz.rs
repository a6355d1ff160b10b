//! `/statusz`: what the status page at the root shows. The server chooses which connections, streams
//! and consumers these are and measures their rates, so that the page stays small whatever runs here
//! and shows the same to everybody.
//!
//! Rates are the growth of counters since the last sample. The first request after a pause takes two samples,
//! [`FIRST_PAUSE`] apart. Sampling takes at most 1/[`SHARE`] of the time, however many viewers there are.

use super::healthz::{HealthzOptions, healthz};
use super::history::{Counters, INTERVAL, per_second, rates};
use super::jetstream::{running, totals as stored};
use super::jsz::{RequestedDetails, account_details};
use super::status_cluster::Cluster;
use crate::base::format::{since, uptime};
use crate::base::json;
use crate::core::peers::ClientShared;
use crate::services::server::ServerServices;
use jetstream::config::StorageType;
use jetstream::shard::StreamDetail;
use jetstream::util::time::Timestamp;
use parking_lot::Mutex;
use serde::Serialize;
use std::collections::HashMap;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::{Duration, Instant, SystemTime};

/// The number of connections, consumers and streams shown.
const SHOWN_CLIENTS: usize = 10;
const SHOWN_CONSUMERS: usize = 10;
const SHOWN_STREAMS: usize = 10;
/// The pause between the two samples that the first rates are computed from.
const FIRST_PAUSE: Duration = Duration::from_millis(300);
/// A sample older than this is too stale to compute rates from.
const STALE: Duration = Duration::from_secs(15);
/// How long a document is cached, at least.
const FRESH: Duration = Duration::from_secs(1);
const SHARE: u32 = 50;
/// A consumer that would drain its backlog within this many seconds counts as keeping up.
const KEEPS_UP_SECONDS: f64 = 3.0;

/// The last sample and the cached document.
#[derive(Default)]
pub struct Status {
    seen: Mutex<Seen>,
    /// The cached document, with its expiry time.
    made: Mutex<Option<(Instant, Arc<Vec<u8>>)>>,
}

#[derive(Default)]
struct Seen {
    at: Option<Instant>,
    clients: HashMap<u64, Counters>,
    /// The last sequence of each stream, by account and name.
    streams: HashMap<(String, String), i64>,
    /// Messages delivered to each consumer and waiting for it, by account, stream and name.
    consumers: HashMap<(String, String, String), (i64, i64)>,
}

impl Status {
    /// Frees the last sample when nobody has requested the page for a while.
    pub fn tidy(&self, now: Instant) {
        if let Some(mut seen) = self.seen.try_lock()
            && seen.at.is_some_and(|at| now.saturating_duration_since(at) > STALE)
        {
            *seen = Seen::default();
            *self.made.lock() = None;
        }
    }
}

#[derive(Serialize)]
struct Statusz {
    /// Empty for a server that was given none.
    name: String,
    id: String,
    uptime: String,
    healthy: bool,
    error: String,
    cpu: f64,
    cores: usize,
    memory: u64,
    connections: usize,
    subscriptions: u64,
    slow_consumers: u64,
    /// Days until the server's certificate expires; negative once it has.
    #[serde(skip_serializing_if = "Option::is_none")]
    certificate_days: Option<i64>,
    /// Seconds between two entries of `traffic`.
    interval: u64,
    /// Messages in, bytes in, messages out and bytes out by the second, oldest first.
    traffic: Vec<[f64; 4]>,
    clients: Vec<Client>,
    #[serde(skip_serializing_if = "Option::is_none")]
    jetstream: Option<Storage>,
    #[serde(skip_serializing_if = "Option::is_none")]
    cluster: Option<Cluster>,
}

/// A connection; rates are as in [`Statusz::traffic`], seen from the server.
#[derive(Serialize)]
struct Client {
    cid: u64,
    name: String,
    account: String,
    user: String,
    address: String,
    lang: String,
    /// Its share of all client traffic, by messages or by bytes, whichever is larger.
    share: f64,
    rates: [f64; 4],
    pending_bytes: usize,
    subscriptions: usize,
}

#[derive(Serialize)]
struct Storage {
    streams: usize,
    consumers: usize,
    messages: u64,
    bytes: u64,
    max_bytes: i64,
    /// Consumers with something to do, the furthest behind first.
    shown_consumers: Vec<Consumer>,
    /// The number of consumers that are behind, including those not shown.
    behind_count: usize,
    /// Streams, those with the largest consumer backlog first, then the busiest.
    shown_streams: Vec<Stream>,
}

#[derive(Serialize)]
struct Consumer {
    account: String,
    stream: String,
    name: String,
    pending: u64,
    /// Its backlog exceeds what it delivers within `KEEPS_UP_SECONDS`.
    behind: bool,
    /// The growth of its backlog per second; negative while it catches up.
    growth: f64,
    rate: f64,
    unacknowledged: usize,
    redelivered: usize,
    /// It has waiting pull requests or a bound push subscription.
    asked: bool,
    paused: bool,
    /// Seconds since the last delivery.
    #[serde(skip_serializing_if = "Option::is_none")]
    idle: Option<u64>,
}

#[derive(Serialize)]
struct Stream {
    account: String,
    name: String,
    /// In a cluster, the name of its leader.
    #[serde(skip_serializing_if = "Option::is_none")]
    leader: Option<String>,
    messages: u64,
    bytes: u64,
    max_messages: i64,
    max_bytes: i64,
    rate: f64,
    consumers: u64,
    /// Messages that wait for the consumer that is furthest behind.
    behind: u64,
    /// Seconds since the last message.
    #[serde(skip_serializing_if = "Option::is_none")]
    idle: Option<u64>,
}

/// The document.
pub fn statusz(server: &ServerServices) -> Vec<u8> {
    let status = &server.monitor.status;
    let fresh = |until: Instant| Instant::now() < until;
    let made = |good: &dyn Fn(Instant) -> bool| {
        let made = status.made.lock();
        made.as_ref().filter(|(until, _)| good(*until)).map(|(_, body)| body.to_vec())
    };
    if let Some(body) = made(&fresh) {
        return body;
    }
    let mut seen = match status.seen.try_lock() {
        Some(seen) => seen,
        // Another thread is sampling: serve the previous document if there is one.
        None => match made(&|_| true) {
            Some(body) => return body,
            None => status.seen.lock(),
        },
    };
    if let Some(body) = made(&fresh) {
        return body;
    }
    let is_recent = |at: Instant| at.elapsed() < STALE;
    if !seen.at.is_some_and(is_recent) {
        *seen = Seen::default();
        look(server, &mut seen);
        std::thread::sleep(FIRST_PAUSE);
    }
    let begun = Instant::now();
    let document = look(server, &mut seen);
    // A structure in memory always serialises.
    let body = Arc::new(json::to_vec(&document).unwrap_or_default());
    let until = Instant::now() + FRESH.max(begun.elapsed() * SHARE);
    *status.made.lock() = Some((until, body.clone()));
    body.to_vec()
}

/// Builds the document, and stores the counters for the next sample to compare with.
fn look(server: &ServerServices, seen: &mut Seen) -> Statusz {
    let now = Instant::now();
    let passed = seen.at.map_or(Duration::MAX, |at| now.saturating_duration_since(at));
    let info = server.info();
    let options = server.options();
    let used = server.monitor.usage.look(now);
    let (_, health) = healthz(server, &HealthzOptions::default());
    let accounts = server.accounts();
    let subscriptions =
        accounts.iter().fold(0_u64, |n, a| n.saturating_add(a.subscription_count()));
    let document = Statusz {
        name: options.server_name.clone(),
        id: info.server_id.clone(),
        uptime: uptime(server.started.elapsed()),
        healthy: health.status == "ok",
        error: health.error,
        cpu: used.cpu_percent,
        cores: std::thread::available_parallelism().map_or(1, usize::from),
        memory: used.resident_bytes,
        connections: server.client_count(),
        subscriptions,
        slow_consumers: server.stats.slow_consumers.clients.load(Ordering::Relaxed),
        certificate_days: certificate_days(server),
        interval: INTERVAL.as_secs(),
        traffic: server.monitor.history.rates(),
        clients: clients(server, &mut seen.clients, passed),
        jetstream: storage(server, seen, passed),
        cluster: Cluster::of(server),
    };
    seen.at = Some(now);
    document
}

/// Days until the certificate for clients expires, rounded down; `None` without one.
pub fn certificate_days(server: &ServerServices) -> Option<i64> {
    const DAY: i64 = 86_400;
    let end = server.tls()?.not_after?;
    let seconds = |d: Duration| i64::try_from(d.as_secs()).unwrap_or(i64::MAX);
    let left = match end.duration_since(SystemTime::now()) {
        Ok(left) => seconds(left),
        Err(over) => -seconds(over.duration()) - 1,
    };
    Some(left.div_euclid(DAY))
}

fn counters(client: &ClientShared) -> Counters {
    let (out_messages, out_bytes) = client.egress.delivered();
    let (messages, bytes) = (&client.in_messages, &client.in_bytes);
    [messages.load(Ordering::Relaxed), bytes.load(Ordering::Relaxed), out_messages, out_bytes]
}

/// The connections with the largest part of the traffic.
fn clients(
    server: &ServerServices,
    seen: &mut HashMap<u64, Counters>,
    passed: Duration,
) -> Vec<Client> {
    let mut now = HashMap::new();
    let mut all = Vec::new();
    let (mut messages, mut bytes) = (0.0, 0.0);
    for client in server.clients() {
        let counters = counters(&client);
        let (before, passed) = match seen.get(&client.cid) {
            Some(before) => (*before, passed),
            // It connected after the last sample, so all its traffic is new.
            None => ([0; 4], passed.min(since(client.start, SystemTime::now()))),
        };
        let rates = rates(&before, &counters, passed);
        messages += rates[0] + rates[2];
        bytes += rates[1] + rates[3];
        now.insert(client.cid, counters);
        all.push((client, rates));
    }
    *seen = now;
    let part = |own: f64, all: f64| if all > 0.0 { own / all } else { 0.0 };
    let share = |r: &[f64; 4]| part(r[0] + r[2], messages).max(part(r[1] + r[3], bytes));
    all.sort_by(|(a, of_a), (b, of_b)| {
        // On a tie, publishers come first, since they cause the traffic.
        let by_share = share(of_b).total_cmp(&share(of_a));
        by_share.then(of_b[0].total_cmp(&of_a[0])).then(a.cid.cmp(&b.cid))
    });
    all.truncate(SHOWN_CLIENTS);
    let shown = all.into_iter().map(|(client, rates)| {
        let details = client.details();
        Client {
            cid: client.cid,
            name: details.name.into(),
            account: details.account,
            user: details.user,
            address: client.peer().to_string(),
            lang: details.lang.into(),
            share: (share(&rates) * 1000.0).round() / 1000.0,
            rates,
            pending_bytes: client.egress.pending_bytes(),
            subscriptions: client.subscription_count(),
        }
    });
    shown.collect()
}

/// Streams and consumers, those that are behind first.
fn storage(server: &ServerServices, seen: &mut Seen, passed: Duration) -> Option<Storage> {
    let handle = running(server)?;
    let totals = stored(&handle);
    let requested = RequestedDetails {
        accounts: true,
        streams: true,
        consumers: true,
        config: true,
        limit: -1,
        ..RequestedDetails::default()
    };
    let (mut streams, mut consumers) = (Vec::new(), Vec::new());
    let (mut last, mut delivered) = (HashMap::new(), HashMap::new());
    let now = Timestamp::from_nanos(jiff::Timestamp::now().as_nanosecond().try_into().unwrap_or(0));
    let age = |at: Timestamp| (!at.is_zero()).then(|| now.saturating_since(at).as_secs());
    let signed = |n: u64| i64::try_from(n).unwrap_or(i64::MAX);
    for account in account_details(server, &handle, &requested.into(), usize::MAX) {
        for StreamDetail { name, cluster, config, state, consumer_detail, .. } in
            account.stream_detail
        {
            let mut furthest = 0;
            for consumer in &consumer_detail {
                furthest = furthest.max(consumer.num_pending);
                let key = (account.id.clone(), name.clone(), consumer.name.clone());
                let sequence = signed(consumer.delivered.sequence.consumer.get());
                let pending = signed(consumer.num_pending);
                let before = seen.consumers.get(&key).copied();
                let (sequence_before, pending_before) = before.unwrap_or((sequence, pending));
                delivered.insert(key, (sequence, pending));
                if pending == 0 && consumer.num_ack_pending == 0 && !consumer.paused {
                    continue;
                }
                let rate = per_second(sequence_before, sequence, passed);
                #[expect(clippy::cast_precision_loss, reason = "an estimate")]
                let behind = pending as f64 > rate * KEEPS_UP_SECONDS;
                consumers.push(Consumer {
                    account: account.id.clone(),
                    stream: name.clone(),
                    name: consumer.name.clone(),
                    pending: consumer.num_pending,
                    behind,
                    growth: per_second(pending_before, pending, passed)
                        - per_second(pending, pending_before, passed),
                    rate,
                    unacknowledged: consumer.num_ack_pending,
                    redelivered: consumer.num_redelivered,
                    asked: consumer.push_bound || consumer.num_waiting > 0,
                    paused: consumer.paused,
                    idle: consumer.delivered.last_active.and_then(age),
                });
            }
            let key = (account.id.clone(), name.clone());
            let sequence = signed(state.last_seq.get());
            let before = seen.streams.get(&key).copied().unwrap_or(sequence);
            last.insert(key, sequence);
            streams.push(Stream {
                account: account.id.clone(),
                name,
                leader: cluster.filter(|c| !c.raft_group.is_empty()).map(|c| c.leader),
                messages: state.messages,
                bytes: state.bytes,
                max_messages: config.as_ref().map_or(-1, |config| config.max_msgs),
                max_bytes: config.as_ref().map_or(-1, |config| config.max_bytes),
                rate: per_second(before, sequence, passed),
                consumers: state.consumers,
                behind: furthest,
                idle: age(state.last_time),
            });
        }
    }
    (seen.streams, seen.consumers) = (last, delivered);
    let behind_count = consumers.iter().filter(|consumer| consumer.behind).count();
    consumers.sort_by_key(|c| std::cmp::Reverse((c.behind, c.pending, c.unacknowledged)));
    consumers.truncate(SHOWN_CONSUMERS);
    streams.sort_by(|a, b| {
        let by_rate = || b.rate.total_cmp(&a.rate).then(b.messages.cmp(&a.messages));
        b.behind.cmp(&a.behind).then_with(by_rate)
    });
    streams.truncate(SHOWN_STREAMS);
    Some(Storage {
        streams: totals.streams,
        consumers: totals.consumers,
        messages: totals.messages,
        bytes: totals.bytes,
        max_bytes: handle.usage().max(StorageType::File),
        shown_consumers: consumers,
        behind_count,
        shown_streams: streams,
    })
}
