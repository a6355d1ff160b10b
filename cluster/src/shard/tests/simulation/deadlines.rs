//! Keys that expire and schedules that fall due, with writes aimed at those deadlines, clocks that
//! differ, and the usual outages. `SEEDS=200..300` chooses the seeds.
//!
//! Strong reads must show that no value expires early, and that no expired value returns. A
//! schedule that has replaced a due schedule must exist at the end.

use super::outages::Outages;
use super::{Coverage, ROUND, ROUNDS, explaining, settings};
use crate::shard::tests::operator::header_of;
use crate::shard::tests::script::{SECOND, header};
use crate::shard::tests::test_cluster::TestCluster;
use jetstream_api::message::Incoming;
use jetstream_util::random::Random;
use jetstream_util::time::Timestamp;
use serde_json::{Value, json};
use std::collections::BTreeSet;
use std::time::Duration;

const KEYS: usize = 8;
const LIFETIME: Duration = Duration::from_secs(1);
const MAX_SKEW: Duration = Duration::from_millis(400);
/// How long after its deadline a timer of a store may run.
const TIMER_LAG: Duration = Duration::from_millis(300);
const EXPIRED: &str = "reads of an expired key";
const REPLACED: &str = "replaced schedules";

/// What clients know of a key.
#[derive(Clone, Copy, Default, Debug)]
struct Key {
    /// The sequence of the last acknowledged write.
    revision: u64,
    /// When that write was sent.
    written: Timestamp,
    /// The last revision that a read has shown to be gone.
    expired: u64,
    next_write: Timestamp,
}

#[derive(Clone, Copy)]
enum Request {
    Put(usize),
    /// A get, with what was known of the key when the get was sent.
    Get(usize, Key),
    Schedule,
    /// The replacement of a schedule, with the number of the request that created the schedule.
    Replace(usize),
}

struct Clients {
    random: Random,
    inbox: usize,
    /// The header lines of a put.
    lifetime: &'static str,
    requests: Vec<(Request, Timestamp)>,
    keys: [Key; KEYS],
    /// The numbers of the requests whose schedules were acknowledged.
    acknowledged: BTreeSet<usize>,
    /// When to replace each acknowledged schedule.
    schedules: Vec<(Timestamp, usize)>,
    /// The payloads of the acknowledged replacements.
    replacements: Vec<String>,
}

impl Clients {
    fn send(&mut self, cluster: &mut TestCluster, request: Request) {
        let number = self.requests.len();
        let schedule = |number: usize, wait| {
            let at = cluster.now.saturating_add(wait);
            let lines = format!("Nats-Schedule: @at {at}\r\nNats-Schedule-Target: s.fired");
            (format!("s.schedule.{number}"), lines + "\r\nNats-TTL: never")
        };
        let (subject, lines) = match request {
            Request::Put(key) => (format!("s.{key}"), self.lifetime.to_owned()),
            Request::Get(key, _) => (format!("$JS.API.DIRECT.GET.S.s.{key}"), String::new()),
            Request::Schedule => schedule(number, LIFETIME),
            Request::Replace(first) => schedule(first, 3_600 * LIFETIME),
        };
        let is_get = matches!(request, Request::Get(..));
        let body = if is_get { String::new() } else { number.to_string() };

        let server = self.random.below(3) as usize;
        if cluster.runs(server) {
            cluster.publish(server, &subject, &format!("R.{number}"), &header(&lines), &body);
            self.requests.push((request, cluster.now));
        }
    }

    /// Returns a time close to the expiry timer of a message that was sent at `sent`.
    fn near_deadline(&mut self, sent: Timestamp) -> Timestamp {
        sent.saturating_add(LIFETIME - ROUND + self.random.duration(TIMER_LAG))
    }

    fn act(&mut self, cluster: &mut TestCluster) {
        let now = cluster.now;
        for key in 0..KEYS {
            if self.keys[key].next_write <= now {
                self.keys[key].next_write = self.near_deadline(now);
                self.send(cluster, Request::Put(key));
            }
            if self.random.below(4) == 0 {
                self.send(cluster, Request::Get(key, self.keys[key]));
            }
        }
        if self.random.below(8) == 0 {
            self.send(cluster, Request::Schedule);
        }
        while let Some(due) = self.schedules.iter().position(|(at, _)| *at <= now) {
            let (_, first) = self.schedules.swap_remove(due);
            self.send(cluster, Request::Replace(first));
        }
    }

    fn check(&mut self, cluster: &mut TestCluster, coverage: &mut Coverage) {
        for (to, reply) in cluster.take_routed(self.inbox) {
            let number: usize = to[2..].parse().expect("a number");
            let (request, sent) = self.requests[number];
            let ack: Value = serde_json::from_slice(&reply.payload).unwrap_or_default();
            let sequence = if ack["error"].is_null() { ack["seq"].as_u64() } else { None };
            match (request, sequence) {
                (Request::Get(key, known), _) if shows_expiry(&reply, known, cluster.now) => {
                    self.keys[key].expired = self.keys[key].expired.max(known.revision);
                    *coverage.entry(EXPIRED).or_default() += 1;
                }
                (Request::Put(key), Some(revision)) if revision > self.keys[key].revision => {
                    self.keys[key] = Key { revision, written: sent, ..self.keys[key] };
                }
                // Count only the first acknowledgement of a schedule. A new leader may repeat an
                // acknowledgement of its predecessor, and replacing the schedule twice would remove
                // the first replacement.
                (Request::Schedule, Some(_)) if self.acknowledged.insert(number) => {
                    let at = self.near_deadline(sent);
                    self.schedules.push((at, number));
                }
                (Request::Replace(_), Some(_)) => {
                    self.replacements.push(number.to_string());
                    *coverage.entry(REPLACED).or_default() += 1;
                }
                _ => {}
            }
        }
    }
}

/// Checks the reply to a get against what was `known` before. Returns whether that value is gone.
fn shows_expiry(reply: &Incoming, known: Key, now: Timestamp) -> bool {
    let is_marker = !header_of(reply, "Nats-Marker-Reason").is_empty();
    if let Ok(revision) = header_of(reply, "Nats-Sequence").parse::<u64>() {
        assert!(revision >= known.revision && revision > known.expired, "{revision}: {known:?}");
    }
    let is_gone = known.revision > 0 && (is_marker || reply.header.starts_with(b"NATS/1.0 404"));
    let age = now.saturating_since(known.written);
    assert!(!is_gone || age + MAX_SKEW >= LIFETIME, "gone after {age:?}: {known:?}");
    is_gone
}

fn run(seed: u64, coverage: &mut Coverage) {
    let mut random = Random::new(seed);
    let mut cluster = TestCluster::with(3, settings(&mut random), seed << 16);
    cluster.clocks_ahead = (0..3).map(|server| (server, random.duration(MAX_SKEW))).collect();
    cluster.seconds(2);
    let mut outages = Outages::choose(3, Random::new(random.next()));
    outages.choose_sync_interval(seed, &mut cluster);
    let (max_age, lifetime) = if seed & 2 == 0 { (SECOND, "") } else { (0, "Nats-TTL: 1s") };
    cluster.add_stream(json!({
        "storage": if outages.spares_memory { "memory" } else { "file" },
        "max_age": max_age,
        "max_msgs_per_subject": 1 + random.below(2),
        "subject_delete_marker_ttl": if seed & 1 == 0 { SECOND } else { 0 },
        "allow_msg_ttl": true, "allow_msg_schedules": true, "allow_direct": true,
        "metadata": { "read_consistency": "strong" },
    }));
    let mut clients = Clients {
        random,
        inbox: cluster.subscribe(0, "R.*"),
        lifetime,
        requests: Vec::new(),
        keys: Default::default(),
        acknowledged: BTreeSet::new(),
        schedules: Vec::new(),
        replacements: Vec::new(),
    };

    explaining(seed, &mut cluster, |cluster| {
        outages.begin(cluster);
        // Writes must be in flight long enough to meet a timer.
        cluster.transit().delay = 2 * ROUND;
        for _ in 0..ROUNDS {
            clients.act(cluster);
            outages.strike(cluster);
            cluster.run_for(ROUND);
            clients.check(cluster, coverage);
        }
        outages.heal(cluster);
        let content = cluster.content("S");
        let lost = clients.replacements.iter().find(|it| !content.contains(it));
        assert_eq!(lost, None, "a schedule is gone");
        cluster.assert_space_comes_back();
    });
}

#[test]
fn expiry_never_removes_a_newer_write_and_expired_values_never_return() {
    // In the last two seeds, two leaders acknowledge the same schedule.
    let usual = (0..4).chain([5_200_123, 5_200_155]);
    let (count, coverage) = super::run_seeds(usual, run);
    assert!(count < 4 || (coverage[EXPIRED] > 20 && coverage[REPLACED] > 20));
}
