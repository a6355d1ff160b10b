//! The server's own statistics, `STATSZ`, and when they are sent.

use super::peer_settings::SharedSettings;
use crate::jetstream::settings::is_clustered;
use crate::monitor::accstatz::MessagesBytes;
use crate::monitor::jetstream::{JetStream, running};
use crate::monitor::varz::{ByKind, totals};
use crate::server::ServerServices;
use nats_base::format::{Time, is_default};
use nats_core::account::Account;
use nats_core::delivery::Kind;
use nats_core::events::ServerInfo;
use nats_core::peers::Link;
use serde::Serialize;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::{Duration, Instant};

/// The delay between startup and the first statistics.
const FIRST: Duration = Duration::from_millis(250);
/// The maximum interval between statistics. The interval doubles until it reaches this value.
const INTERVAL: Duration = Duration::from_secs(10);
/// The minimum time between two broadcasts.
const LIMIT: Duration = Duration::from_secs(1);

/// The body of a `STATSZ` event or reply.
#[derive(Clone, Debug, Serialize)]
pub(crate) struct StatszMessage {
    server: ServerInfo,
    statsz: Statsz,
}

#[derive(Clone, Debug, Serialize)]
struct Statsz {
    start: Time,
    mem: u64,
    cores: usize,
    cpu: f64,
    connections: usize,
    total_connections: u64,
    active_accounts: usize,
    subscriptions: u32,
    sent: MessagesBytes,
    sent_to_clients: MessagesBytes,
    received: MessagesBytes,
    received_from_clients: MessagesBytes,
    slow_consumers: u64,
    #[serde(skip_serializing_if = "is_default")]
    slow_consumer_stats: ByKind,
    #[serde(skip_serializing_if = "is_default")]
    stale_connections: u64,
    #[serde(skip_serializing_if = "is_default")]
    stale_connection_stats: ByKind,
    #[serde(skip_serializing_if = "is_default")]
    stalled_clients: i64,
    #[serde(skip_serializing_if = "Vec::is_empty")]
    routes: Vec<RouteStat>,
    #[serde(skip_serializing_if = "Vec::is_empty")]
    gateways: Vec<GatewayStat>,
    active_servers: usize,
    #[serde(skip_serializing_if = "Option::is_none")]
    jetstream: Option<JetStream>,
    gomaxprocs: usize,
    /// Tells the other JetStream servers that this server is not a Go server, and which protocol it
    /// speaks.
    #[serde(skip_serializing_if = "Option::is_none")]
    peer_protocol: Option<u32>,
    /// Tells the meta leader that this server can run streams with `remote_after`.
    #[serde(skip_serializing_if = "is_default")]
    remote_storage: bool,
    #[serde(flatten)]
    settings: SharedSettings,
}

/// A route.
#[derive(Clone, Debug, Serialize)]
struct RouteStat {
    rid: u64,
    #[serde(skip_serializing_if = "String::is_empty")]
    name: String,
    sent: MessagesBytes,
    received: MessagesBytes,
    pending: usize,
}

impl RouteStat {
    fn of(link: &Arc<Link>) -> RouteStat {
        let (msgs, bytes) = link.egress.delivered();
        let received = link.shown.received.each_ref().map(|count| count.load(Ordering::Relaxed));
        RouteStat {
            rid: link.id,
            name: link.shown.server_name.clone(),
            sent: MessagesBytes { msgs, bytes },
            received: MessagesBytes { msgs: received[0], bytes: received[1] },
            pending: link.egress.pending_bytes(),
        }
    }
}

/// The traffic with another cluster: sent on the outbound connection, and received on the inbound
/// connections.
#[derive(Clone, Debug, Serialize)]
struct GatewayStat {
    gwid: u64,
    name: String,
    sent: MessagesBytes,
    received: MessagesBytes,
    inbound_connections: usize,
}

impl GatewayStat {
    fn all(links: &[Arc<Link>]) -> Vec<GatewayStat> {
        let of = |outbound: &Arc<Link>| {
            let name = outbound.shown.cluster.clone();
            let is_inbound = |link: &&Arc<Link>| link.shown.accepted && link.shown.cluster == name;
            let inbound: Vec<RouteStat> =
                links.iter().filter(is_inbound).map(RouteStat::of).collect();
            GatewayStat {
                gwid: outbound.id,
                name,
                sent: RouteStat::of(outbound).sent,
                received: MessagesBytes {
                    msgs: inbound.iter().map(|stat| stat.received.msgs).sum(),
                    bytes: inbound.iter().map(|stat| stat.received.bytes).sum(),
                },
                inbound_connections: inbound.len(),
            }
        };
        links.iter().filter(|link| !link.shown.accepted).map(of).collect()
    }
}

impl StatszMessage {
    /// The statistics now.
    pub(crate) fn of(server: &ServerServices, stamp: ServerInfo) -> StatszMessage {
        let stats = &server.core().stats;
        let used = server.monitor.usage.look(Instant::now());
        let slow = ByKind::of(&stats.slow_consumers);
        let stale = ByKind::of(&stats.stale_connections);
        let (all, clients) = totals(server);
        let received = |t: [i64; 4]| MessagesBytes { msgs: t[0], bytes: t[1] };
        let sent = |t: [i64; 4]| MessagesBytes { msgs: t[2], bytes: t[3] };

        let accounts = server.core().accounts();
        let jetstream = running(server);
        // An account with streams has internal clients, like the system account, so it counts as
        // active.
        let in_use = jetstream.as_deref().map(|handle| handle.accounts()).unwrap_or_default();
        let is_active = |account: &Account| {
            account.client_count() > 0
                || server.core().is_system_account(account)
                || in_use.with_streams.contains(&account.name)
        };

        let subscriptions =
            accounts.iter().fold(0_u64, |n, a| n.saturating_add(a.subscription_count()));
        let options = server.core().options();
        let statsz = Statsz {
            start: Time::local(server.core().start),
            mem: used.resident_bytes,
            cores: std::thread::available_parallelism().map_or(1, usize::from),
            cpu: used.cpu_percent,
            connections: server.core().client_count(),
            total_connections: stats.total_connections.load(Ordering::Relaxed),
            active_accounts: accounts.iter().filter(|account| is_active(account)).count(),
            subscriptions: u32::try_from(subscriptions).unwrap_or(u32::MAX),
            sent: sent(all),
            sent_to_clients: sent(clients),
            received: received(all),
            received_from_clients: received(clients),
            slow_consumers: slow.sum(),
            slow_consumer_stats: slow,
            stale_connections: stale.sum(),
            stale_connection_stats: stale,
            stalled_clients: stats.stalled.load(Ordering::Relaxed),
            routes: server.core().links.of_kind(Kind::Router).iter().map(RouteStat::of).collect(),
            gateways: GatewayStat::all(&server.core().links.of_kind(Kind::Gateway)),
            active_servers: 1 + server.system().map_or(0, |system| system.others()),
            jetstream: jetstream.map(|_| JetStream::of(server).for_statsz()),
            gomaxprocs: server.connections().reactors.count(),
            peer_protocol: (options.jetstream.enabled && is_clustered(&options))
                .then_some(cluster::meta::nodes::PROTOCOL),
            remote_storage: options.jetstream.enabled && options.jetstream.remote_storage.is_some(),
            settings: SharedSettings::of(&options, server.declarations.is_adopting(&options)),
        };
        StatszMessage { server: stamp, statsz }
    }
}

/// When broadcasts are due.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Schedule {
    interval: Duration,
    next: Instant,
    sent: Option<Instant>,
}

impl Schedule {
    /// Creates the schedule of a server that starts now.
    pub(crate) fn new(now: Instant) -> Schedule {
        Schedule { interval: FIRST, next: now + FIRST, sent: None }
    }

    /// When the next broadcast is due.
    pub(crate) fn next(&self) -> Instant {
        self.next
    }

    /// Schedules the next broadcast, doubling the interval up to its maximum.
    pub(crate) fn beat(&mut self, now: Instant) {
        self.interval = (self.interval * 2).min(INTERVAL);
        self.next = now + self.interval;
    }

    /// Whether a broadcast may be sent now. If not, it is rescheduled for the earliest allowed
    /// time.
    pub(crate) fn admits(&mut self, now: Instant) -> bool {
        let apart = LIMIT.min(self.interval);
        if let Some(sent) = self.sent {
            let since = now.saturating_duration_since(sent);
            if since < apart {
                self.next = now + (apart - since);
                return false;
            }
        }
        self.sent = Some(now);
        true
    }

    /// Lifts the rate limit for the next broadcast.
    pub(crate) fn forget_last(&mut self) {
        self.sent = None;
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_statsz_interval_doubles_up_to_ten_seconds() {
        let start = Instant::now();
        let mut schedule = Schedule::new(start);
        let mut at = start;
        let mut intervals = Vec::new();
        for _ in 0..8 {
            intervals.push((schedule.next() - at).as_millis());
            at = schedule.next();
            schedule.beat(at);
        }
        assert_eq!(intervals, [250, 500, 1000, 2000, 4000, 8000, 10_000, 10_000]);
    }

    #[test]
    fn statsz_broadcasts_are_at_least_a_second_apart_unless_requested() {
        let start = Instant::now();
        let at = |ms: u64| start + Duration::from_millis(ms);
        let mut schedule = Schedule::new(start);
        (0..6).for_each(|_| schedule.beat(start));
        assert!(schedule.admits(at(0)));
        assert!(!schedule.admits(at(400)));
        assert_eq!(schedule.next(), at(1000), "the one that was held back");
        schedule.forget_last();
        assert!(schedule.admits(at(500)));
        assert!(!schedule.admits(at(1400)));
        assert!(schedule.admits(at(1500)));
    }
}
