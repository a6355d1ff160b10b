//! Backups of a stream whose consumers are spread over its servers.
//!
//! A successful backup has every consumer, and every message that was acknowledged before the
//! backup was requested. None of its consumers counts an undelivered message as acknowledged.

use super::Workload;
use super::clients::{Producer, Requests, Worker};
use crate::shard::tests::script::text;
use crate::shard::tests::test_cluster::TestCluster;
use jetstream::backup::{BackupItem, BackupReader};
use jetstream_util::random::Random;
use serde_json::json;
use std::collections::{BTreeMap, BTreeSet};

pub(super) struct Backups {
    random: Random,
    producer: Producer,
    workers: BTreeMap<&'static str, Worker>,
    requests: Requests<()>,
    /// For each request, the subscription for its archive and the messages that it must have.
    requested: Vec<(usize, BTreeSet<String>)>,
    has_backup_after_faults: bool,
}

impl Backups {
    /// Checks an archive, which is so small that it is a single chunk.
    fn check(&self, archive: &[u8], mut missing: BTreeSet<String>) {
        let mut reader = BackupReader::new(1_024);
        reader.feed(archive);
        let mut consumers = BTreeSet::new();
        while let Some(item) = reader.next_item().expect("a valid backup") {
            match item {
                BackupItem::Message(message) => _ = missing.remove(&text(&message.payload)),
                BackupItem::Consumer(consumer) => {
                    let (name, state) = (consumer.name, consumer.state);
                    let delivered = self.workers[name.as_str()].delivered();
                    let skipped = (1..=state.delivered.stream.get()).find(|sequence| {
                        !delivered.contains_key(sequence)
                            && !state.pending.contains_key(&(*sequence).into())
                    });
                    assert_eq!(skipped, None, "{name} would skip a message");
                    assert!(consumers.insert(name), "a consumer is there twice");
                }
                BackupItem::State(_) | BackupItem::End => {}
            }
        }
        assert!(reader.is_complete() && missing.is_empty(), "the backup lacks {missing:?}");
        assert_eq!(consumers.len(), self.workers.len(), "the backup has only {consumers:?}");
    }
}

impl Workload for Backups {
    fn start(cluster: &mut TestCluster, random: Random) -> Backups {
        let producer = Producer::new(cluster, "DATA", "limits", 3);
        let workers = [("a", 0), ("b", 1), ("c", 1)]
            .map(|(name, replicas)| (name, Worker::new(cluster, "DATA", name, replicas)));
        Backups {
            random,
            producer,
            workers: workers.into(),
            requests: Requests::new(cluster, "backup".to_owned()),
            requested: Vec::new(),
            has_backup_after_faults: false,
        }
    }

    fn act(&mut self, cluster: &mut TestCluster, produces: bool) {
        if produces && self.random.below(3) == 0 {
            self.producer.publish(cluster);
        }
        self.workers.values_mut().for_each(|worker| worker.act(cluster));
        for (inbox, expected) in &self.requested {
            for chunk in cluster.take(*inbox).iter().filter(|chunk| !chunk.payload.is_empty()) {
                self.check(&chunk.payload, expected.clone());
                self.has_backup_after_faults = !produces;
            }
        }
        if self.random.below(12) == 0 {
            let subject = format!("archive.{}", self.requested.len());
            let expected = self.producer.acknowledged(cluster).clone();
            self.requested.push((cluster.subscribe(0, &subject), expected));
            let body = json!({ "deliver_subject": subject }).to_string();
            self.requests.send(cluster, (), "$JS.API.STREAM.SNAPSHOT.DATA", "", &body);
        }
    }

    fn check_end(&mut self, _: &mut TestCluster) -> Result<(), String> {
        if self.has_backup_after_faults { Ok(()) } else { Err("no backup succeeds".to_owned()) }
    }
}
