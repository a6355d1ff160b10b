//! A work queue or interest stream, and a stream with limits, each with a worker.
//!
//! Every acknowledged message is delivered, no confirmed acknowledgement is undone, `JOBS` ends
//! empty, and `EVENTS` stores each id once.

use super::clients::{Producer, Worker, check_empty};
use super::{Workload, pick};
use crate::shard::tests::test_cluster::TestCluster;
use jetstream::util::random::Random;

pub(super) struct Queues {
    random: Random,
    jobs: (Producer, Worker),
    events: (Producer, Worker),
    last_id: u64,
}

impl Workload for Queues {
    fn start(cluster: &mut TestCluster, mut random: Random) -> Queues {
        let retention = pick(&mut random, &["workqueue", "interest"]);
        let [jobs, events] =
            [("JOBS", retention), ("EVENTS", "limits")].map(|(name, retention)| {
                let producer = Producer::new(cluster, name, retention, pick(&mut random, &[1, 3]));
                (producer, Worker::new(cluster, name, "c", 0))
            });
        Queues { random, jobs, events, last_id: 0 }
    }

    fn act(&mut self, cluster: &mut TestCluster, produces: bool) {
        if produces {
            self.jobs.0.publish(cluster);
            self.last_id += 1;
            for id in [self.last_id, self.last_id.saturating_sub(self.random.below(40))] {
                self.events.0.publish_with_id(cluster, id);
            }
        }
        self.jobs.1.act(cluster);
        self.events.1.act(cluster);
    }

    fn check_end(&mut self, cluster: &mut TestCluster) -> Result<(), String> {
        let events = cluster.common_content("EVENTS")?;
        self.events.0.check(cluster, &events)?;
        for (producer, worker) in [&mut self.jobs, &mut self.events] {
            producer.check(cluster, worker.delivered())?;
        }
        check_empty(cluster, "JOBS")
    }
}
