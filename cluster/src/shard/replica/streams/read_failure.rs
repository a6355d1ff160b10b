//! Handles a replica whose disk fails to read a block. The replica still applies its log and counts
//! towards the quorum, but leaves consumers, gets and catch-ups to the other replicas.
//!
//! No reader is then left that could notice when the disk works again, so the replica itself
//! retries the block.
//!
//! Invariant: a single failed read never causes a leadership transfer.

use super::state::Lead;
use super::{StreamReplica, StreamReplicas};
use crate::meta::status::UnreadableStream;
use crate::shard::ClusterContext;
use crate::shard::replica::stream_drains;
use crate::shard::successors;
use jetstream::shard::Level;
use jetstream_store::Store;
use jetstream_stream::Stream;
use jetstream_util::time::Time;

/// The amount by which each retry lengthens the delay before the next retry, up to
/// `MAX_RETRY_INTERVAL`. A bad disk may take seconds to fail a read, during which the replica
/// applies nothing.
const RETRY_STEP: Time = Time::from_millis(1_500);
const MAX_RETRY_INTERVAL: Time = Time::from_secs(20);
/// A failure counts as persistent when this many retries have begun, which means that all but the
/// last retry have failed.
const LASTING_AFTER: u32 = 3;
/// The minimum time that a replica leads before it transfers the leadership. The time doubles with
/// each transfer, up to `MAX_TENURE`, because the other replicas may be unable to read too, and
/// publishers need a leader.
const MIN_TENURE: Time = Time::from_secs(1);
const MAX_TENURE: Time = Time::from_secs(60);
/// The maximum number of replicas that a shard reports at a time. If there are more, the replicas
/// take turns.
const MAX_REPORTED: usize = 128;

/// The state of a failed read, kept until a retry succeeds.
pub(super) struct ReadFailure {
    retries: u32,
    retry_due: Time,
    /// How long after its election the replica transfers the leadership.
    tenure: Time,
    /// The time of the last election after which the replica transferred the leadership.
    handed_over: Option<Time>,
}

/// Adds the replicas that still cannot read to the server's status, so that consumers leave these
/// replicas.
pub(in crate::shard::replica) fn report(streams: &StreamReplicas, cx: &mut ClusterContext<'_>) {
    let mut groups = std::mem::take(&mut cx.work.unreadable);
    groups.retain(|id| streams.get(id).is_some_and(StreamReplica::cannot_read));
    if groups.len() > MAX_REPORTED {
        groups.rotate_left(MAX_REPORTED);
    }
    let reported = groups.iter().take(MAX_REPORTED).filter_map(|id| streams.get(id));
    let reported = reported.map(|replica| UnreadableStream {
        account: replica.account.clone(),
        stream: replica.name.clone(),
        group: replica.group.clone(),
    });
    cx.shards.shared().unreadable.lock().insert(cx.shard.index, reported.collect());
    cx.work.unreadable = groups;
}

impl StreamReplica {
    /// Returns whether reading a block has kept failing for several seconds.
    pub(crate) fn cannot_read(&self) -> bool {
        self.read_failure.as_ref().is_some_and(|it| it.retries >= LASTING_AFTER)
    }

    /// Retries the block that the store could not read, and transfers the leadership if the failure
    /// persists.
    pub(super) fn check_reads(&mut self, cx: &mut ClusterContext<'_>) {
        let could_not_read = self.cannot_read();
        self.retry_read(cx);
        if self.cannot_read() != could_not_read {
            let (level, state) = if could_not_read {
                (Level::Info, "can read its messages again")
            } else {
                (
                    Level::Warn,
                    "cannot read some of its messages on this server; using other replicas",
                )
            };
            cx.out.log(level, &format!("JetStream stream {} {state}", self.label()));
        }
        if self.cannot_read() && !could_not_read {
            cx.work.unreadable.push_back(self.id);
        }

        if self.cannot_read()
            && let Some(Lead { since: elected_at, .. }) = self.lead
            && let Some(failure) = &mut self.read_failure
            && failure.handed_over != Some(elected_at)
            && elected_at + failure.tenure <= cx.time
            && let Some(successor) = successors::ready(
                self.id,
                self.stream.into(),
                true,
                failure.handed_over.is_some(),
                cx,
            )
        {
            failure.handed_over = Some(elected_at);
            failure.tenure = MAX_TENURE.min(failure.tenure * 2);
            stream_drains::begin(self, Some(successor), cx);
        }
    }

    fn retry_read(&mut self, cx: &mut ClusterContext<'_>) {
        let Some(first) = cx.engine.stream(self.stream).and_then(Stream::unreadable) else {
            self.read_failure = None;
            return;
        };
        let failure = self.read_failure.get_or_insert(ReadFailure {
            retries: 0,
            retry_due: cx.time,
            tenure: MIN_TENURE,
            handed_over: None,
        });
        if cx.time < failure.retry_due {
            return;
        }

        let retry = move |store: &mut dyn Store| {
            // The store records the outcome.
            let _ = store.scrub(first);
            None
        };
        if cx.with_stream(self.stream, |it, cx| it.spawn_job(retry, cx)) == Some(true) {
            failure.retries = failure.retries.saturating_add(1);
            failure.retry_due = cx.time + MAX_RETRY_INTERVAL.min(RETRY_STEP * failure.retries);
        }
    }
}

#[cfg(test)]
mod tests {
    use crate::shard::tests::repair::{BLOCK, at_rest, payloads};
    use crate::shard::tests::test_cluster::TestCluster;
    use serde_json::json;

    /// Server 0 leads `S` and `S.c`, and cannot read the stream's block.
    fn with_unreadable_leader() -> TestCluster {
        let mut cluster = at_rest(json!({ "allow_direct": true }));
        cluster.add_consumer(json!({}));
        cluster.make_leader("S", 0);
        cluster.make_leader("S.c", 0);
        cluster.discard_log(Some("S"));
        // Wait until the block is evicted from the cache.
        cluster.seconds(130);
        cluster.disk(0).deny(BLOCK);
        cluster
    }

    fn get(cluster: &mut TestCluster) {
        cluster.ask(1, "$JS.API.STREAM.MSG.GET.S", r#"{"seq":1}"#);
    }

    fn elections(cluster: &TestCluster) -> usize {
        cluster.log().matches("new stream leader").count()
    }

    /// Regression test: the leader kept leading and reported itself healthy, while its readers
    /// stalled although two intact replicas existed.
    #[test]
    fn leadership_moves_when_any_kind_of_reader_hits_an_unreadable_block() {
        for reader in ["consumer", "get", "backup", "catch-up", "scrub"] {
            let mut cluster = with_unreadable_leader();
            match reader {
                "consumer" => assert!(cluster.fetch("c", 1).is_empty()),
                "get" => get(&mut cluster),
                "backup" => {
                    cluster.subscribe(0, "backup");
                    cluster.ask(0, "$JS.API.STREAM.SNAPSHOT.S", r#"{"deliver_subject":"backup"}"#);
                }
                "catch-up" => {
                    cluster.wipe(2);
                    cluster.start(2);
                }
                _ => cluster.seconds(400),
            }
            cluster.wait_until(reader, |cluster| {
                cluster.health_problem(0).is_some_and(|it| it.contains("cannot read"))
                    && cluster.elected("S").is_some_and(|leader| leader != 0)
                    && cluster.health_problem(2).is_none()
            });
            let seen: Vec<_> = (0..20).flat_map(|_| cluster.consume("c", 20)).collect();
            assert_eq!(seen, payloads(), "{reader}");
            let subjects = cluster.subjects_of(0, false);
            assert!(!subjects.iter().any(|it| it.contains("DIRECT.GET.S")), "{subjects:?}");
            for name in ["u", "v", "w"] {
                cluster
                    .add_consumer(json!({ "name": name, "ack_policy": "none", "num_replicas": 1 }));
                assert_ne!(cluster.leader(&format!("S.{name}")), 0, "{reader}");
            }

            cluster.disk(0).end_outage();
            cluster.wait_until("a retry", |cluster| cluster.health_problem(0).is_none());
            assert_eq!(cluster.content("S"), payloads(), "{reader}");
        }
    }

    #[test]
    #[ignore = "long"]
    fn a_short_read_failure_moves_no_leader() {
        let mut cluster = with_unreadable_leader();
        let before = elections(&cluster);
        get(&mut cluster);
        cluster.seconds(1);
        cluster.disk(0).end_outage();
        cluster.seconds(10);
        assert_eq!((elections(&cluster), cluster.health_problem(0)), (before, None));
    }

    #[test]
    #[ignore = "long"]
    fn leadership_transfers_back_off_if_a_block_is_unreadable_on_every_replica() {
        let mut cluster = with_unreadable_leader();
        (1..3).for_each(|server| cluster.disk(server).deny(BLOCK));
        let before = elections(&cluster);
        for _ in 0..30 {
            get(&mut cluster);
            cluster.seconds(10);
        }
        let count = elections(&cluster) - before;
        assert!((3..=30).contains(&count), "{count} elections");
    }
}
