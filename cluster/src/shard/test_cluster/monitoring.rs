//! What the monitoring endpoints of a simulated server show.

use super::{ACCOUNT, TestCluster};
use crate::shard::Availability;
use jetstream::shard::{DetailOptions, Inspection};
use jetstream_api::problem::{Finding, Kind};
use serde_json::{Value, json};

impl TestCluster {
    /// The account as `/jsz` of one server shows it, with streams and consumers.
    pub fn jsz(&mut self, server: usize) -> Value {
        let wanted = DetailOptions {
            accounts: true,
            streams: true,
            consumers: true,
            direct_consumers: true,
            ..DetailOptions::default()
        };
        let mut parts = Vec::new();
        self.drive_all(server, |member, now, out| {
            let mut part =
                member.engine_mut().account_detail(ACCOUNT, &wanted, &Default::default(), now, out);
            part.iter_mut().for_each(|part| member.add_cluster_details(part, true, now));
            assert!(part.as_ref().is_none_or(|part| part.rest.is_none()), "too many for one part");
            parts.extend(part);
        });
        json!(parts.into_iter().reduce(|mut whole, part| {
            whole.stream_detail.extend(part.stream_detail);
            whole
        }))
    }

    /// Returns the reason why a server's `/healthz` fails, if it does.
    pub fn health_problem(&self, server: usize) -> Option<String> {
        let mut problems = self.shards(server).iter().filter_map(|shard| {
            let mut check = crate::shard::HealthCheck::default();
            while !check.is_done {
                shard.check_assets(
                    ["", "", ""],
                    &Default::default(),
                    &mut check,
                    self.now_of(server),
                );
            }
            Some(check.problems).filter(|problems| !problems.is_empty())
        });
        self.meta_shard(server)
            .meta_problem(self.now_of(server))
            .or_else(|| Some(format!("{:?}", problems.next()?)))
            .or_else(|| {
                let routes = self.router.routes(server);
                self.shards(server).iter().find_map(|shard| shard.interest_problem(&routes))
            })
    }

    /// The list of problems of a server.
    pub fn problems(&mut self, server: usize) -> Vec<Finding> {
        let (mut inspection, mut findings) = (Inspection::default(), Vec::new());
        self.drive_all(server, |shard, now, _| {
            findings.extend(shard.availability(now).iter().flat_map(Availability::findings));
            shard.inspect(&mut inspection, now);
            assert!(inspection.is_between_shards());
        });
        findings.extend(inspection.finish().0);
        findings
    }

    /// The kinds of the problems of a server.
    pub(crate) fn findings(&mut self, server: usize) -> Vec<Kind> {
        self.problems(server).iter().map(|finding| finding.kind).collect()
    }
}
