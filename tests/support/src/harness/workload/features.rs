//! Clients of the features that keep state besides a stream's messages.
//!
//! | Stream | What must hold |
//! |---|---|
//! | `*_MIRROR`, `*_SOURCE` | has each acknowledged message of its origin once |
//! | `CONFIG` | each message stays as the limit and the transform of its time left it |
//! | `KV_WATCHED` | a new watcher gets every key, and no value that was replaced long before |
//! | `KEYED` | no message is delivered before the previous one of its subject is acknowledged |
//! | `ORDERS` | a backup that succeeds has all messages and all durable consumers |

use super::super::TIMEOUT;
use super::replicas::{Messages, back_up};
use super::{
    ATTEMPT, Client, Cluster, PRODUCERS, Shared, Step, create_stream, create_with, eventually,
    payload, producer,
};
use serde_json::{Value, json};
use std::collections::BTreeMap;
use std::time::{Duration, Instant};

const SECOND: u64 = 1_000_000_000;
/// How far a read may be behind: a replica needs a few heartbeats to notice that it is cut off.
const MAX_STALENESS: Duration = Duration::from_secs(5);
const KEYS: usize = 8;
/// Consumers of `ORDERS` with one replica, so that some are not on the server that sends a backup.
const UNREPLICATED: [&str; 3] = ["idle0", "idle1", "idle2"];

/// A mirror or a stream with one source.
pub struct Copy {
    pub stream: &'static str,
    pub origin: &'static str,
    /// The producers whose messages it copies. The consumers of a work queue must not overlap.
    producers: &'static [&'static str],
}

pub static COPIES: [Copy; 6] = [
    Copy { stream: "ORDERS_MIRROR", origin: "ORDERS", producers: &PRODUCERS },
    Copy { stream: "ORDERS_SOURCE", origin: "ORDERS", producers: &["a"] },
    Copy { stream: "EVENTS_MIRROR", origin: "EVENTS", producers: &["a"] },
    Copy { stream: "EVENTS_SOURCE", origin: "EVENTS", producers: &["a"] },
    Copy { stream: "JOBS_MIRROR", origin: "JOBS", producers: &["m"] },
    Copy { stream: "JOBS_SOURCE", origin: "JOBS", producers: &["s"] },
];

/// What the servers have confirmed to these clients.
#[derive(Default)]
pub struct History {
    /// The subjects of the messages that `CONFIG` must hold, by sequence.
    configured: BTreeMap<u64, String>,
    updates: usize,
    /// The revisions of each key, and when they were acknowledged.
    revisions: BTreeMap<String, Vec<(Instant, u64)>>,
}

pub fn streams() -> impl Iterator<Item = &'static str> {
    COPIES.iter().map(|copy| copy.stream).chain(["CONFIG", "KV_WATCHED", "KEYED"])
}

/// Creates the streams and consumers; returns their clients.
pub fn create(cluster: &Cluster) -> Vec<Step> {
    let client = &mut cluster.client(0);
    COPIES.iter().for_each(|copy| create_copy(client, copy));
    // Wait for the consumers of the mirror and the source. Until they exist, the interest stream
    // keeps no messages for them.
    client.api_until("CONSUMER.LIST.EVENTS", |list| list["consumers"][3].is_object());
    create_stream(client, "CONFIG", "CONFIG.*", "limits", 3);
    let bucket = json!({ "name": "KV_WATCHED", "subjects": ["$KV.WATCHED.*"], "num_replicas": 3,
        "max_msgs_per_subject": 1 });
    create_with(client, &bucket);
    for number in 0..KEYS {
        client.publish(&key(number), "first");
    }
    create_stream(client, "KEYED", "KEYED.*", "limits", 3);
    let ordered = json!({ "durable_name": "worker", "ack_policy": "explicit", "ack_wait": 3 * SECOND,
        "metadata": { "max_ack_pending_per_subject": "1" } });
    client.create_consumer("KEYED", ordered);
    for name in UNREPLICATED {
        let config = json!({ "durable_name": name, "ack_policy": "explicit", "num_replicas": 1 });
        client.create_consumer("ORDERS", config);
    }
    let second = Duration::from_secs(1);
    vec![
        producer("JOBS", "m"),
        producer("JOBS", "s"),
        every(second / 2, producer("KEYED", "fast")),
        every(second, producer("KEYED", "slow")),
        ordered_worker(),
        key_writer(),
        every(second, Box::new(watch)),
        every(MAX_STALENESS, backups()),
    ]
}

fn create_copy(client: &mut Client, copy: &Copy) {
    let mut origin = json!({ "name": copy.origin });
    if let [producer] = copy.producers {
        origin["filter_subject"] = format!("{}.{producer}", copy.origin).into();
    }
    let mut config = json!({ "name": copy.stream, "num_replicas": 3 });
    if copy.stream.ends_with("MIRROR") {
        config["mirror"] = origin;
    } else {
        config["sources"] = json!([origin]);
        // Use a short duplicate window, because message ids would hide messages that are copied
        // twice.
        config["duplicate_window"] = (SECOND / 10).into();
    }
    create_with(client, &config);
}

/// Pauses for `rest` after each operation.
fn every(rest: Duration, mut step: Step) -> Step {
    let mut due = Instant::now();
    Box::new(move |client, shared| {
        if Instant::now() < due {
            return Some(());
        }
        let outcome = step(client, shared);
        due = Instant::now() + rest;
        outcome
    })
}

/// Raises the limit per subject of `CONFIG`, changes its transform, and publishes beyond the limit
/// on a new subject. No server may be paused or cut off: it could deliver an old update later.
pub fn update_config(client: &mut Client, shared: &Shared) {
    const DISPLACED: usize = 2;
    let limit = shared.history().features.updates + 1;
    eventually("an update of CONFIG", || {
        let info = client.try_api("STREAM.INFO.CONFIG", &Value::Null)?;
        let mut config = info["config"].clone();
        config["max_msgs_per_subject"] = limit.into();
        config["subject_transform"] = json!({ "src": "CONFIG.>", "dest": format!("t{limit}.>") });
        let updated = client.try_api("STREAM.UPDATE.CONFIG", &config)?;
        if updated["error"].is_null() { Ok(()) } else { Err(format!("{updated} after {info}")) }
    });
    let subject = format!("CONFIG.{limit}");
    let sequences: Vec<u64> =
        (0..DISPLACED + limit).map(|_| client.publish(&subject, "m")).collect();
    let kept = sequences[DISPLACED..].iter().map(|at| (*at, format!("t{limit}.{limit}")));
    let mut history = shared.history();
    history.features.configured.extend(kept);
    history.features.updates = limit;
    history.count("updates of configuration", 1);
}

fn key(number: usize) -> String {
    format!("$KV.WATCHED.{}", number % KEYS)
}

fn key_writer() -> Step {
    let mut number = 0;
    Box::new(move |client, shared| {
        number += 1;
        let ack = client.try_request(&key(number), &[], b"value", ATTEMPT)?;
        let revision = ack.json()["seq"].as_u64().filter(|revision| *revision > 0)?;
        let mut history = shared.history();
        history.features.revisions.entry(key(number)).or_default().push((Instant::now(), revision));
        Some(())
    })
}

/// A number in `$JS.ACK.<stream>.<consumer>.<deliveries>.<stream sequence>.<…>.<time>.<pending>`.
fn ack_token(reply: &str, index: usize) -> Option<u64> {
    reply.split('.').nth(index)?.parse().ok()
}

/// Reads the initial values as a watcher does: until nothing is pending.
fn watch(client: &mut Client, shared: &Shared) -> Option<()> {
    let began = Instant::now();
    let config = json!({ "deliver_policy": "last_per_subject", "filter_subject": "$KV.WATCHED.*",
        "ack_policy": "none", "num_replicas": 1, "mem_storage": true });
    let request = json!({ "stream_name": "KV_WATCHED", "config": config });
    let info = client.try_api("CONSUMER.CREATE.KV_WATCHED", &request).ok()?;
    let (name, mut pending) = (info["name"].as_str()?, info["num_pending"].as_u64()?);
    let (mut seen, mut deliveries) = (BTreeMap::new(), 0);
    while pending > 0 {
        let message = client.try_fetch("KV_WATCHED", name).ok()?;
        deliveries += 1;
        // After a gap in the consumer sequence, give up and start again, as client libraries do.
        ack_token(&message.reply, 6).filter(|sequence| *sequence == deliveries)?;
        pending = ack_token(&message.reply, 8)?;
        seen.insert(message.subject, ack_token(&message.reply, 5)?);
    }
    let mut history = shared.history();
    history.count("watchers", 1);
    let origin = format!("from {} at {}", info["cluster"]["leader"], info["ts"]);
    if seen.len() < KEYS {
        history.violate("a watcher missed keys".to_owned(), format!("got {} {origin}", seen.len()));
    }
    let staleness = seen.iter().filter_map(|(key, got)| {
        let (at, _) = history.features.revisions.get(key)?.iter().find(|(_, next)| next > got)?;
        Some(began.saturating_duration_since(*at))
    });
    if let Some(age) = staleness.max().filter(|age| *age > MAX_STALENESS) {
        history.violate("a watcher got replaced values".to_owned(), format!("{age:.1?} {origin}"));
    }
    Some(())
}

/// Acknowledges the key `slow` only on redelivery, so that it always has held messages.
fn ordered_worker() -> Step {
    // For each key, the number that follows the last number for which an acknowledgement was sent.
    let mut next: BTreeMap<String, u64> = BTreeMap::new();
    Box::new(move |client, shared| {
        let message = client.try_fetch("KEYED", "worker").ok()?;
        let text = message.text();
        let (key, number) = text.split_once('-')?;
        let (next, number) = (next.entry(key.to_owned()).or_default(), number.parse::<u64>().ok()?);
        shared.history().count("deliveries in order per key", 1);
        if number > *next {
            shared.history().violate(
                "KEYED delivered out of order".to_owned(),
                format!("{text} before {next}"),
            );
        }
        if key != "slow" || ack_token(&message.reply, 4)? > 1 {
            *next = (number + 1).max(*next);
            client.try_request(&message.reply, &[], b"+ACK", ATTEMPT)?;
        }
        Some(())
    })
}

/// Each backup must have what was acknowledged when the previous attempt ended.
fn backups() -> Step {
    let mut acknowledged = BTreeMap::new();
    Box::new(move |client, shared| {
        let backup = back_up(client, "ORDERS", true);
        let mut history = shared.history();
        let latest = history.published.get("ORDERS").cloned().unwrap_or_default();
        let (expected, backup) = (std::mem::replace(&mut acknowledged, latest), backup.ok()?);
        history.count("backups", 1);
        for sequence in missing(&expected, &backup.messages) {
            history.violate("a backup lacks messages".to_owned(), sequence);
        }
        for name in UNREPLICATED.into_iter().chain(["worker"]) {
            if !backup.consumers.contains(name) {
                history.violate("a backup lacks consumers".to_owned(), name);
            }
        }
        Some(())
    })
}

fn missing(expected: &BTreeMap<u64, String>, messages: &Messages) -> Vec<u64> {
    let has = |at: &u64, text: &String| messages.get(at).is_some_and(|it| it.payload == *text);
    expected.iter().filter(|(at, text)| !has(at, text)).map(|(at, _)| *at).collect()
}

/// The acknowledged messages of these producers, by sequence.
fn published_by(
    producers: &[&str],
    stream: &str,
    history: &super::History,
) -> BTreeMap<u64, String> {
    let mut published = history.published.get(stream).cloned().unwrap_or_default();
    published.retain(|_, text| producers.iter().any(|name| text.starts_with(name)));
    published
}

/// Waits until each mirror and source has the last message of its producers. If one does not catch
/// up, the check of the replicas reports it.
pub fn wait_for_copies(client: &mut Client, shared: &Shared) {
    let until = Instant::now() + TIMEOUT;
    let number = |text: String| text.split_once('-')?.1.parse::<u64>().ok();
    for Copy { stream, origin, producers } in &COPIES {
        for producer in *producers {
            let last = published_by(&[producer], origin, &shared.history())
                .into_values()
                .filter_map(number)
                .max();
            let request = json!({ "last_by_subj": format!("{origin}.{producer}") });
            let call = format!("STREAM.MSG.GET.{stream}");
            while payload(&client.api(&call, request.clone())).and_then(number) < last
                && Instant::now() < until
            {
                std::thread::sleep(Duration::from_millis(250));
            }
        }
    }
}

/// The rules that one replica breaks, each with a sequence, a payload or a key. Interest streams
/// and work queues are checked by what their consumers get.
pub fn violations_in(
    stream: &str,
    messages: &Messages,
    history: &super::History,
) -> Vec<(&'static str, String)> {
    const LOST: &str = "lacks acknowledged messages";
    let mut found = Vec::new();
    if let Some(copy) = COPIES.iter().find(|copy| copy.stream == stream) {
        let mut counts: BTreeMap<&[u8], usize> = BTreeMap::new();
        messages.values().for_each(|message| *counts.entry(&message.payload).or_default() += 1);
        for (sequence, text) in published_by(copy.producers, copy.origin, history) {
            match counts.get(text.as_bytes()) {
                None => found.push((LOST, format!("{text} ({sequence})"))),
                Some(1) => {}
                Some(_) => found.push(("has messages twice", text)),
            }
        }
    } else if stream == "CONFIG" {
        let expected = &history.features.configured;
        for (sequence, subject) in expected {
            match messages.get(sequence) {
                None => found.push((LOST, sequence.to_string())),
                Some(message) if message.subject == *subject => {}
                Some(message) => found
                    .push(("has other subjects", format!("{:?} ({sequence})", message.subject))),
            }
        }
        let removed = messages.keys().filter(|sequence| !expected.contains_key(sequence));
        found.extend(removed.map(|sequence| ("has removed messages", sequence.to_string())));
    } else if stream == "KV_WATCHED" {
        for (key, revisions) in &history.features.revisions {
            let last = revisions.last().map_or(0, |(_, revision)| *revision);
            if !messages.range(last..).any(|(_, message)| message.subject == *key) {
                found.push((LOST, key.clone()));
            }
        }
    } else if let ("ORDERS" | "KEYED", Some(published)) = (stream, history.published.get(stream)) {
        found.extend(missing(published, messages).iter().map(|at| (LOST, at.to_string())));
    }
    found
}
