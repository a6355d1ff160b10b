//! Reads every replica of a stream: each leads in turn, and sends a backup.

use super::{ATTEMPT, Client, Cluster, Shared, eventually, features};
use jetstream::backup::{BackupItem, BackupMessage, BackupReader};
use serde_json::{Value, json};
use std::collections::{BTreeMap, BTreeSet};
use std::sync::atomic::{AtomicU64, Ordering};

/// Replicas are read one after the other, and a removal may be committed in between.
const MAX_READS: usize = 3;

/// The messages of a stream by sequence.
pub type Messages = BTreeMap<u64, BackupMessage>;

/// What a complete backup holds.
#[derive(Default)]
pub struct Backup {
    pub consumers: BTreeSet<String>,
    pub messages: Messages,
}

/// One attempt to take a backup.
pub fn back_up(client: &mut Client, stream: &str, has_consumers: bool) -> Result<Backup, String> {
    static BACKUPS: AtomicU64 = AtomicU64::new(0);
    let inbox = format!("backup.{}", BACKUPS.fetch_add(1, Ordering::Relaxed));
    client.send_subscription(&inbox);
    let request = json!({ "deliver_subject": inbox, "no_consumers": !has_consumers });
    let response = client.try_api(&format!("STREAM.SNAPSHOT.{stream}"), &request)?;
    if !response["error"].is_null() {
        return Err(response.to_string());
    }
    let mut reader = BackupReader::new(1 << 20);
    let mut backup = Backup::default();
    loop {
        let chunk = client.try_next_message(2 * ATTEMPT).ok_or("no chunk")?;
        if chunk.subject != inbox {
            continue;
        }
        if chunk.payload.is_empty() {
            return reader.check_end().map(|()| backup).map_err(|error| error.0);
        }
        if !chunk.reply.is_empty() {
            client.send(&chunk.reply, "", &[], b"");
        }
        reader.feed(&chunk.payload);
        while let Some(item) = reader.next_item().map_err(|error| error.0)? {
            match item {
                BackupItem::Consumer(consumer) => {
                    backup.consumers.insert(consumer.name);
                }
                BackupItem::Message(message) => {
                    backup.messages.insert(message.sequence.get(), message);
                }
                BackupItem::State(_) => {}
                BackupItem::End => break,
            }
        }
    }
}

fn read(cluster: &Cluster, stream: &str, server: usize) -> Messages {
    let mut client = cluster.client(server);
    eventually(&format!("{stream} on server {server}"), || {
        cluster.make_leader(stream, server);
        let backup = back_up(&mut client, stream, false)?;
        // Servers also rebalance their leaders, so check that this server still leads.
        let info = client.try_api(&format!("STREAM.INFO.{stream}"), &Value::Null)?;
        let leads = cluster.number_of(&info["cluster"]["leader"]) == Some(server);
        if leads { Ok(backup.messages) } else { Err(info.to_string()) }
    })
}

/// The sequences at which replicas differ in presence, subject, header, payload or time.
fn differences(replicas: &[(usize, Messages)]) -> BTreeSet<u64> {
    let differs = |at: &u64| replicas.windows(2).any(|two| two[0].1.get(at) != two[1].1.get(at));
    replicas.iter().flat_map(|(_, messages)| messages.keys().copied()).filter(differs).collect()
}

/// Compares the replicas of each stream with each other, and with what was acknowledged.
pub fn check(cluster: &Cluster, streams: impl Iterator<Item = &'static str>, shared: &Shared) {
    let check_one = |stream| {
        let mut replicas = Vec::new();
        for _ in 0..MAX_READS {
            let peers = cluster.settled_peers(stream, 3).into_iter();
            replicas = peers.map(|server| (server, read(cluster, stream, server))).collect();
            if differences(&replicas).is_empty() {
                break;
            }
        }
        let mut history = shared.history();
        for sequence in differences(&replicas) {
            history.violate(format!("the replicas of {stream} differ"), sequence);
        }
        for (server, messages) in &replicas {
            history.count("replicas", 1);
            history.count("messages in replicas", messages.len());
            for (rule, case) in features::violations_in(stream, messages, &history) {
                history.violate(format!("{stream} on S{server} {rule}"), case);
            }
        }
    };
    std::thread::scope(|scope| {
        for stream in streams {
            scope.spawn(move || check_one(stream));
        }
    });
}
