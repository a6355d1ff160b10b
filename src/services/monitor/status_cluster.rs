//! The JetStream cluster on the status page: its servers, the meta leader, and the streams whose replicas are
//! behind or missing.

use super::jetstream::running;
use crate::services::server::ServerServices;
use cluster::shard::DegradedStream;
use serde::Serialize;

/// Degraded streams that are shown.
const SHOWN_STREAMS: usize = 10;

/// The member `cluster` of `/statusz`.
#[derive(Serialize)]
pub(super) struct Cluster {
    name: String,
    /// The name of the meta leader; empty without one.
    leader: String,
    size: u32,
    quorum: usize,
    /// The members of the meta group, by name.
    servers: Vec<Server>,
    /// The streams that this server leads.
    led_streams: usize,
    /// The consumers that this server leads.
    led_consumers: usize,
    /// All degraded streams, those that are not shown included.
    degraded_count: usize,
    degraded: Vec<DegradedStream>,
}

#[derive(Serialize)]
struct Server {
    name: String,
    own: bool,
    offline: bool,
    /// Entries of the meta group that it lacks; only the meta leader knows.
    lag: u64,
    /// Seconds since the meta leader heard from it; 0 on other servers.
    silent: u64,
}

impl Cluster {
    /// `None` where JetStream is not clustered or does not answer.
    pub(super) fn of(server: &ServerServices) -> Option<Cluster> {
        let shards = running(server)?.call_all(|member, now, _| {
            (member.meta_report(now), member.leader_counts(), member.degraded_streams(now))
        })?;
        let (mut meta, mut led_streams, mut led_consumers, mut degraded) = (None, 0, 0, Vec::new());
        for (report, (streams, consumers), part) in shards {
            meta = meta.or(report);
            led_streams += streams;
            led_consumers += consumers;
            degraded.extend(part);
        }
        let meta = meta?;
        degraded.sort_by(|a, b| {
            (!a.unavailable, &a.account, &a.name).cmp(&(!b.unavailable, &b.account, &b.name))
        });
        let name = server.info().server_name.clone();
        let others = meta.replicas.into_iter().filter(|replica| replica.name != name);
        let mut servers: Vec<Server> = others
            .map(|replica| Server {
                name: replica.name,
                own: false,
                offline: replica.offline,
                lag: replica.lag,
                silent: std::time::Duration::from_nanos(replica.active).as_secs(),
            })
            .collect();
        servers.push(Server { name, own: true, offline: false, lag: 0, silent: 0 });
        servers.sort_by(|a, b| a.name.cmp(&b.name));
        let degraded_count = degraded.len();
        degraded.truncate(SHOWN_STREAMS);
        Some(Cluster {
            name: meta.name,
            leader: meta.leader,
            size: meta.cluster_size,
            quorum: meta.quorum_needed,
            servers,
            led_streams,
            led_consumers,
            degraded_count,
            degraded,
        })
    }
}
