//! A work queue or interest stream, and a stream with limits, each with a worker.
//!
//! Every acknowledged message is delivered, no confirmed acknowledgement is undone, `JOBS` ends
//! empty, and `EVENTS` stores each id once.

use super::clients::{Producer, Worker, check_empty};
use super::{Workload, pick};
use crate::server::tests::net::Net;
use jetstream::random::Random;

pub(super) struct Queues {
    random: Random,
    jobs: (Producer, Worker),
    events: (Producer, Worker),
    last_id: u64,
}

impl Workload for Queues {
    fn start(net: &mut Net, mut random: Random) -> Queues {
        let retention = pick(&mut random, &["workqueue", "interest"]);
        let [jobs, events] =
            [("JOBS", retention), ("EVENTS", "limits")].map(|(name, retention)| {
                let producer = Producer::new(net, name, retention, pick(&mut random, &[1, 3]));
                (producer, Worker::new(net, name, "c", 0))
            });
        Queues { random, jobs, events, last_id: 0 }
    }

    fn act(&mut self, net: &mut Net, produces: bool) {
        if produces {
            self.jobs.0.publish(net);
            self.last_id += 1;
            for id in [self.last_id, self.last_id.saturating_sub(self.random.below(40))] {
                self.events.0.publish_with_id(net, id);
            }
        }
        self.jobs.1.act(net);
        self.events.1.act(net);
    }

    fn check_end(&mut self, net: &mut Net) -> Result<(), String> {
        let events = net.agreed_content("EVENTS")?;
        self.events.0.check(net, &events)?;
        for (producer, worker) in [&mut self.jobs, &mut self.events] {
            producer.check(net, worker.delivered())?;
        }
        check_empty(net, "JOBS")
    }
}
