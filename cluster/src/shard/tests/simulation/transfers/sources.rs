//! `COPY` mirrors or sources `ORIGIN`; both can have any retention policy. `LATE` has older
//! messages, and becomes an additional source during the run.
//!
//! `COPY` stores every acknowledged message once, and resumes soon after the cluster has healed. An
//! origin that removes acknowledged messages is empty at the end.

use super::clients::{Producer, Worker, check_empty};
use super::{Workload, pick};
use crate::shard::tests::test_cluster::TestCluster;
use jetstream_util::random::Random;
use jetstream_util::time::Timestamp;
use serde_json::{Value, json};
use std::time::Duration;

const RETENTIONS: [&str; 3] = ["limits", "workqueue", "interest"];
/// The time limit for the copy after the cluster has healed: five seconds to resume copying, and
/// two seconds for the worker to consume the backlog.
const COPIED_WITHIN: Duration = Duration::from_secs(7);

pub(super) struct Sources {
    random: Random,
    origin: Producer,
    origin_ends_empty: bool,
    /// The producer of `LATE`, with that stream's entry in the sources. `None` for a mirror.
    late: Option<(Producer, Value)>,
    worker: Worker,
    healthy_since: Option<Timestamp>,
}

impl Sources {
    /// Asks to add `LATE` to the sources. Returns whether it was still missing.
    fn add_late_source(&self, cluster: &mut TestCluster) -> bool {
        let Some(((_, source), leader)) = self.late.as_ref().zip(cluster.meta_leader()) else {
            return false;
        };
        let mut config = json!(cluster.assignment("COPY").stream.config);
        let is_missing = config["sources"][1].is_null();
        if is_missing {
            config["sources"] = json!([config["sources"][0], source]);
            cluster.record("LATE is added");
            cluster.publish(
                leader,
                "$JS.API.STREAM.UPDATE.COPY",
                "nobody",
                "",
                &config.to_string(),
            );
        }
        is_missing
    }
}

impl Workload for Sources {
    fn start(cluster: &mut TestCluster, mut random: Random) -> Sources {
        let retention = pick(&mut random, &RETENTIONS);
        let origin = Producer::new(cluster, "ORIGIN", retention, 3);
        let mut copy = json!({ "name": "COPY", "retention": pick(&mut random, &RETENTIONS) });
        let mut late = None;
        if random.below(3) == 0 {
            copy["mirror"] = json!({ "name": "ORIGIN" });
        } else {
            copy["sources"] = json!([{ "name": "ORIGIN" }]);
            let mut producer =
                Producer::new(cluster, "LATE", pick(&mut random, &RETENTIONS[..2]), 1);
            (0..5).for_each(|_| producer.publish(cluster));
            let start = pick(&mut random, &[None, Some("2020-01-01T00:00:00Z")]);
            late = Some((producer, json!({ "name": "LATE", "opt_start_time": start })));
        }
        cluster.record(&copy.to_string());
        cluster.add_stream(copy);
        let worker = Worker::new(cluster, "COPY", "c", 0);
        // Wait for the copy to create its consumer, because an interest stream keeps no messages
        // until that consumer exists.
        cluster.seconds(1);
        let origin_ends_empty = retention != "limits";
        Sources { random, origin, origin_ends_empty, late, worker, healthy_since: None }
    }

    fn act(&mut self, cluster: &mut TestCluster, produces: bool) {
        if produces {
            self.origin.publish(cluster);
        }
        if self.random.below(150) == 0 {
            self.add_late_source(cluster);
        }
        self.worker.act(cluster);
    }

    fn check_end(&mut self, cluster: &mut TestCluster) -> Result<(), String> {
        if self.add_late_source(cluster) {
            return Err("LATE is no source".to_owned());
        }
        let since = *self.healthy_since.get_or_insert(cluster.now);
        self.origin.check(cluster, self.worker.delivered())?;
        if let Some((producer, _)) = &mut self.late {
            producer.check(cluster, self.worker.delivered())?;
        }
        let took = cluster.now.saturating_since(since);
        assert!(took <= COPIED_WITHIN, "COPY was complete only after {took:?}");
        self.healthy_since = None;
        cluster.common_content("COPY")?;
        if self.origin_ends_empty { check_empty(cluster, "ORIGIN") } else { Ok(()) }
    }
}
