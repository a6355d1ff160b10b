//! Gateways: connections to other clusters.
//!
//! Every server connects to one server of each other cluster. Messages leave on this outbound
//! connection, and the remote interest comes back on it. Any server can therefore send directly to
//! another cluster, and any server of that cluster can receive.
//!
//! Peers since 2.9 use interest-only mode for every account, as this server does: a cluster gets
//! only messages that it has subscribed to. Older peers expect every message until they refuse it
//! ([`optimistic`]).
//!
//! - [`handshake`]: validation of the peer;
//! - [`interest`]: propagation of subscriptions;
//! - [`replies`]: routing of replies that overtake the requester's interest;
//! - [`Gateways`]: the known clusters, and which servers to dial.

pub mod handshake;
pub mod interest;
pub mod optimistic;
pub mod replies;

use crate::Endpoint;
use jetstream_util::random::Random;
use jetstream_util::time::Time;
use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

/// The pause between two rounds of attempts, before backoff.
const BETWEEN_ROUNDS: Duration = Duration::from_secs(1);
/// The longest pause with backoff.
const BETWEEN_ROUNDS_MAX: Duration = Duration::from_secs(30);
/// The maximum random delay before redialing a connection that was lost again within one round.
const AFTER_LOSS: Duration = Duration::from_millis(100);
/// The limit on discovered clusters, and on the addresses taken from one announcement.
const MAX_REPORTED: usize = 1024;

/// The gateway configuration.
#[derive(Clone, Debug, Default, PartialEq)]
pub struct Settings {
    /// The name of this cluster.
    pub name: String,
    /// Other clusters, and where their servers are.
    pub remotes: Vec<(String, Vec<Endpoint>)>,
    /// How often to retry a discovered cluster.
    pub connect_retries: u32,
    /// Wait longer after each round.
    pub connect_backoff: bool,
    /// Reject clusters that are not configured.
    pub reject_unknown: bool,
}

/// A request to connect. The driver then calls [`Gateways::failed`], or [`Gateways::connected`] and
/// later [`Gateways::ended`].
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Dial {
    /// The cluster.
    pub name: String,
    /// The server.
    pub endpoint: Endpoint,
    /// Whether the cluster is configured, as opposed to discovered.
    pub explicit: bool,
    /// The number of this round since the last success, from 1.
    pub attempt: u32,
    /// There was a connection to the cluster before.
    pub again: bool,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum State {
    Waits(Time),
    /// The cluster is being dialed, or is connected.
    Busy,
}

#[derive(Debug)]
struct Remote {
    explicit: bool,
    configured: Vec<Endpoint>,
    told: BTreeSet<String>,
    /// Still to be tried in this round.
    round: Vec<Endpoint>,
    state: State,
    failures: u32,
    was_connected: bool,
    /// When the last outbound connection ended.
    lost_at: Option<Time>,
    /// The number of inbound connections from the cluster.
    inbound: u32,
    /// Whether the cluster was announced during this round of dial attempts. If so, the cluster may
    /// have come back after the earlier attempts of the round failed.
    is_announced: bool,
}

/// Tracks the remote clusters and decides when to dial which of their servers.
#[derive(Debug)]
pub struct Gateways {
    settings: Settings,
    remotes: BTreeMap<String, Remote>,
    random: Random,
    stopped: bool,
}

impl Gateways {
    /// Creates the state of a server without gateway connections.
    #[must_use]
    pub fn new(settings: Settings, seed: u64) -> Gateways {
        let named = |(name, _): &&(String, Vec<Endpoint>)| *name != settings.name;
        let remote =
            |(name, urls): &(String, Vec<Endpoint>)| (name.clone(), explicit(urls.clone()));
        let remotes = settings.remotes.iter().filter(named).map(remote).collect();
        Gateways { settings, remotes, random: Random::new(seed), stopped: false }
    }

    /// Stops dialing.
    pub fn stop(&mut self) {
        self.stopped = true;
    }

    /// Whether the cluster may connect.
    #[must_use]
    pub fn admits(&self, name: &str) -> bool {
        !self.settings.reject_unknown || self.is_configured(name)
    }

    /// Whether the cluster is configured, as opposed to discovered.
    #[must_use]
    pub fn is_configured(&self, name: &str) -> bool {
        self.remotes.get(name).is_some_and(|remote| remote.explicit)
    }

    /// Returns the other clusters, with the addresses of their servers.
    pub fn others(&self) -> impl Iterator<Item = (&String, Vec<String>)> {
        self.remotes.iter().map(|(name, remote)| {
            let configured = remote.configured.iter().map(|endpoint| endpoint.address.clone());
            let all: BTreeSet<String> = remote.told.iter().cloned().chain(configured).collect();
            (name, all.into_iter().collect())
        })
    }

    /// When to call [`Gateways::due`] next.
    #[must_use]
    pub fn deadline(&self) -> Option<Time> {
        let times = self.remotes.values().filter_map(|remote| match remote.state {
            State::Waits(until) => Some(until),
            State::Busy => None,
        });
        if self.stopped { None } else { times.min() }
    }

    /// Returns the connection attempts that are due.
    pub fn due(&mut self, now: Time) -> Vec<Dial> {
        let mut due = Vec::new();
        if self.stopped {
            return due;
        }

        for (name, remote) in &mut self.remotes {
            if !matches!(remote.state, State::Waits(until) if until <= now) {
                continue;
            }

            if remote.round.is_empty() {
                remote.is_announced = false;
                let user = remote.configured.iter().find_map(|endpoint| endpoint.user.clone());
                let is_new = |url: &&String| !remote.configured.iter().any(|e| e.is_at(url));
                let told = remote.told.iter().filter(is_new);
                remote.round = told
                    .map(|url| Endpoint { address: url.clone(), user: user.clone() })
                    .chain(remote.configured.iter().cloned())
                    .collect();
            }
            if remote.round.is_empty() {
                // No address is known yet. An inbound connection may announce one.
                remote.state = State::Waits(now + BETWEEN_ROUNDS_MAX);
                continue;
            }

            let at = self.random.below(remote.round.len() as u64) as usize;
            let endpoint = remote.round.swap_remove(at);
            remote.state = State::Busy;
            let explicit = remote.explicit;
            let attempt = remote.failures + 1;
            due.push(Dial {
                name: name.clone(),
                endpoint,
                explicit,
                attempt,
                again: remote.was_connected,
            });
        }
        due
    }

    /// Records a failed attempt.
    pub fn failed(&mut self, name: &str, now: Time) {
        let settings = &self.settings;
        let Some(remote) = self.remotes.get_mut(name) else { return };
        if !remote.round.is_empty() {
            // Try the round's remaining addresses at once.
            remote.state = State::Waits(now);
            return;
        }

        remote.failures += 1;
        let doublings = if settings.connect_backoff { (remote.failures - 1).min(5) } else { 0 };
        let pause = (BETWEEN_ROUNDS * (1 << doublings)).min(BETWEEN_ROUNDS_MAX);
        remote.state = State::Waits(now + pause);
        let gives_up = remote.failures > settings.connect_retries && remote.inbound == 0;
        if !remote.explicit && !remote.is_announced && gives_up {
            // Gossip will announce the cluster again when the cluster returns.
            self.remotes.remove(name);
        }
    }

    /// Records that the outbound connection to a cluster is established.
    pub fn connected(&mut self, name: &str) {
        if let Some(remote) = self.remotes.get_mut(name) {
            remote.failures = 0;
            remote.was_connected = true;
            remote.round.clear();
        }
    }

    /// Records that the outbound connection to a cluster has ended, and schedules the next dial.
    pub fn ended(&mut self, name: &str, now: Time) {
        let jitter = self.random.between((Duration::ZERO, AFTER_LOSS));
        if let Some(remote) = self.remotes.get_mut(name) {
            // Messages for the cluster are lost until it is redialed, so redial quickly. However, a
            // peer that refuses the login closes every connection, and must not be dialed in a
            // tight loop.
            let is_repeated =
                remote.lost_at.replace(now).is_some_and(|at| now < at + BETWEEN_ROUNDS);
            remote.state = State::Waits(if is_repeated { now + jitter } else { now });
        }
    }

    /// Records that a server of the named cluster has connected, or that its connection has ended.
    pub fn inbound(&mut self, name: &str, there: bool) {
        if let Some(remote) = self.remotes.get_mut(name) {
            remote.inbound = remote.inbound.saturating_add_signed(if there { 1 } else { -1 });
        }
    }

    /// Records discovered addresses of a cluster; if `all` is set, they replace the earlier
    /// addresses. Returns whether anything changed.
    pub fn told_of(&mut self, name: &str, urls: &[String], all: bool, now: Time) -> bool {
        if name.is_empty() || name == self.settings.name || urls.is_empty() || !self.admits(name) {
            return false;
        }

        let has_room = self.remotes.len() < MAX_REPORTED;
        if !self.remotes.contains_key(name) {
            if !has_room {
                return false;
            }
            let remote =
                Remote { explicit: false, state: State::Waits(now), ..explicit(Vec::new()) };
            self.remotes.insert(name.to_owned(), remote);
        }

        let Some(remote) = self.remotes.get_mut(name) else { return false };
        remote.is_announced = true;
        let mut told = if all { BTreeSet::new() } else { remote.told.clone() };
        told.extend(urls.iter().take(MAX_REPORTED).cloned());
        if told == remote.told || told.len() > 2 * MAX_REPORTED {
            return false;
        }

        remote.told = told;
        if let State::Waits(until) = remote.state {
            remote.state = State::Waits(until.min(now));
        }
        true
    }
}

/// A configured cluster.
fn explicit(configured: Vec<Endpoint>) -> Remote {
    Remote {
        explicit: true,
        configured,
        told: BTreeSet::new(),
        round: Vec::new(),
        state: State::Waits(Time::ZERO),
        failures: 0,
        was_connected: false,
        lost_at: None,
        inbound: 0,
        is_announced: false,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const SECOND: Duration = Duration::from_secs(1);

    fn settings(remotes: &[(&str, &[&str])]) -> Settings {
        let endpoint = |url: &&str| Endpoint { address: (*url).to_owned(), user: None };
        let remote = |(name, urls): &(&str, &[&str])| {
            ((*name).to_owned(), urls.iter().map(endpoint).collect())
        };
        let remotes = remotes.iter().map(remote).collect();
        Settings { name: "A".to_owned(), remotes, ..Settings::default() }
    }

    fn dialed(gateways: &mut Gateways, now: Time) -> Vec<(String, String, u32)> {
        let due = gateways.due(now).into_iter();
        due.map(|dial| (dial.name, dial.endpoint.address, dial.attempt)).collect()
    }

    #[test]
    fn configured_clusters_are_retried_forever_and_each_round_tries_every_server() {
        let mut gateways =
            Gateways::new(settings(&[("A", &["self:1"]), ("B", &["b:1", "b:2"])]), 1);
        let mut now = Time::ZERO;
        for round in 1..50 {
            let mut seen = BTreeSet::new();
            for _ in 0..2 {
                let tried = dialed(&mut gateways, now);
                assert_eq!((tried.len(), tried[0].0.as_str(), tried[0].2), (1, "B", round));
                seen.insert(tried[0].1.clone());
                gateways.failed("B", now);
            }
            assert_eq!(seen.len(), 2);
            assert_eq!(gateways.deadline(), Some(now + SECOND));
            now += SECOND;
        }
    }

    #[test]
    fn discovered_clusters_are_dialed_and_eventually_given_up() {
        let mut gateways = Gateways::new(settings(&[]), 1);
        let urls = ["c:1".to_owned()];
        assert!(gateways.told_of("C", &urls, false, SECOND));
        assert!(!gateways.told_of("C", &urls, false, SECOND), "no news");
        assert!(!gateways.told_of("A", &urls, false, SECOND), "itself");
        assert_eq!(dialed(&mut gateways, SECOND), [("C".to_owned(), "c:1".to_owned(), 1)]);
        gateways.inbound("C", true);
        gateways.failed("C", SECOND);
        assert!(gateways.deadline().is_some(), "it is there, since it has connected");
        gateways.inbound("C", false);
        gateways.due(10 * SECOND);
        gateways.failed("C", 10 * SECOND);
        assert_eq!((gateways.deadline(), gateways.others().count()), (None, 0));
        let strict = Settings { reject_unknown: true, ..settings(&[("B", &["b:1"])]) };
        let mut strict = Gateways::new(strict, 1);
        assert!(!strict.told_of("C", &urls, false, SECOND) && !strict.admits("C"));
        assert!(strict.told_of("B", &["b:2".to_owned()], true, SECOND) && strict.admits("B"));
    }

    #[test]
    fn a_gateway_that_is_gossiped_again_during_a_failing_dial_gets_one_more_attempt() {
        let mut gateways = Gateways::new(settings(&[]), 1);
        let urls = ["c:1".to_owned()];
        gateways.told_of("C", &urls, false, Time::ZERO);
        assert_eq!(gateways.due(Time::ZERO).len(), 1);
        gateways.told_of("C", &urls, false, Time::ZERO);
        gateways.failed("C", Time::ZERO);
        assert_eq!(dialed(&mut gateways, SECOND), [("C".to_owned(), "c:1".to_owned(), 2)]);
        gateways.failed("C", SECOND);
        assert_eq!(gateways.deadline(), None);
    }

    #[test]
    fn a_lost_connection_is_redialed_soon() {
        let mut gateways = Gateways::new(settings(&[("B", &["b:1"])]), 1);
        gateways.due(Time::ZERO);
        gateways.connected("B");
        assert_eq!(gateways.deadline(), None);
        gateways.ended("B", SECOND);
        assert_eq!(gateways.due(SECOND).len(), 1);
        gateways.connected("B");
        gateways.ended("B", SECOND);
        assert!(gateways.deadline().is_some_and(|at| SECOND < at && at <= SECOND + AFTER_LOSS));
    }

    #[test]
    fn pauses_between_attempts_double_with_connect_backoff() {
        let backoff = Settings { connect_backoff: true, ..settings(&[("B", &["b:1"])]) };
        let (mut gateways, mut now) = (Gateways::new(backoff, 1), Time::ZERO);
        for seconds in [1, 2, 4, 8, 16, 30, 30] {
            assert_eq!(gateways.due(now).len(), 1);
            gateways.failed("B", now);
            now += seconds * SECOND;
            assert_eq!(gateways.deadline(), Some(now));
        }
    }
}
