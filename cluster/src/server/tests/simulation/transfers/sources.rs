//! `COPY` mirrors or sources `ORIGIN`; both have any retention. `LATE` has older messages, and
//! becomes a further source during the run.
//!
//! `COPY` stores every acknowledged message once, and resumes soon after the cluster has healed.
//! An origin that removes what was acknowledged ends empty.

use super::clients::{Producer, Worker, check_empty};
use super::{Workload, pick};
use crate::server::tests::net::Net;
use jetstream::random::Random;
use jetstream::time::Timestamp;
use serde_json::{Value, json};
use std::time::Duration;

const RETENTIONS: [&str; 3] = ["limits", "workqueue", "interest"];
/// Five seconds to resume, and two for the worker to get the backlog.
const COPIED_WITHIN: Duration = Duration::from_secs(7);

pub(super) struct Sources {
    random: Random,
    origin: Producer,
    origin_ends_empty: bool,
    /// With its entry in the sources. `None` for a mirror.
    late: Option<(Producer, Value)>,
    worker: Worker,
    healthy_since: Option<Timestamp>,
}

impl Sources {
    /// Asks to add `LATE` to the sources. Returns whether it was still missing.
    fn add_late_source(&self, net: &mut Net) -> bool {
        let Some(((_, source), leader)) = self.late.as_ref().zip(net.meta_leader()) else {
            return false;
        };
        let mut config = json!(net.assignment("COPY").stream.config);
        let is_missing = config["sources"][1].is_null();
        if is_missing {
            config["sources"] = json!([config["sources"][0], source]);
            net.note("LATE is added");
            net.publish(leader, "$JS.API.STREAM.UPDATE.COPY", "nobody", "", &config.to_string());
        }
        is_missing
    }
}

impl Workload for Sources {
    fn start(net: &mut Net, mut random: Random) -> Sources {
        let retention = pick(&mut random, &RETENTIONS);
        let origin = Producer::new(net, "ORIGIN", retention, 3);
        let mut copy = json!({ "name": "COPY", "retention": pick(&mut random, &RETENTIONS) });
        let mut late = None;
        if random.below(3) == 0 {
            copy["mirror"] = json!({ "name": "ORIGIN" });
        } else {
            copy["sources"] = json!([{ "name": "ORIGIN" }]);
            let mut producer = Producer::new(net, "LATE", pick(&mut random, &RETENTIONS[..2]), 1);
            (0..5).for_each(|_| producer.publish(net));
            let start = pick(&mut random, &[None, Some("2020-01-01T00:00:00Z")]);
            late = Some((producer, json!({ "name": "LATE", "opt_start_time": start })));
        }
        net.note(&copy.to_string());
        net.add_stream(copy);
        let worker = Worker::new(net, "COPY", "c", 0);
        // An interest stream keeps nothing until the consumer of its copy exists.
        net.seconds(1);
        let origin_ends_empty = retention != "limits";
        Sources { random, origin, origin_ends_empty, late, worker, healthy_since: None }
    }

    fn act(&mut self, net: &mut Net, produces: bool) {
        if produces {
            self.origin.publish(net);
        }
        if self.random.below(150) == 0 {
            self.add_late_source(net);
        }
        self.worker.act(net);
    }

    fn check_end(&mut self, net: &mut Net) -> Result<(), String> {
        if self.add_late_source(net) {
            return Err("LATE is no source".to_owned());
        }
        let since = *self.healthy_since.get_or_insert(net.now);
        self.origin.check(net, self.worker.delivered())?;
        if let Some((producer, _)) = &mut self.late {
            producer.check(net, self.worker.delivered())?;
        }
        let took = net.now.saturating_since(since);
        assert!(took <= COPIED_WITHIN, "COPY was complete only after {took:?}");
        self.healthy_since = None;
        net.agreed_content("COPY")?;
        if self.origin_ends_empty { check_empty(net, "ORIGIN") } else { Ok(()) }
    }
}
