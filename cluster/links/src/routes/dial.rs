//! Decides which servers to dial, and when.
//!
//! A [`Target`] is a configured or discovered address, which is dialed until a connection to its
//! server exists. A host name can resolve to several servers, so further connections go to the
//! address at which the server was found ([`Reach`]). When the server is lost, that address becomes
//! a target, because gossip does not reconnect two servers that have lost only their connection to
//! each other. In that case the Go server tries once, and may leave the mesh incomplete.

use super::gossip::OVERRIDE;
use super::{Command, ConnectionId, Dial, Effect, Endpoint, Phase, Reason, Routes};
use jetstream_util::time::Time;
use std::collections::BTreeMap;
use std::net::IpAddr;
use std::time::Duration;

/// The pause between two attempts, before backoff.
const BETWEEN_ATTEMPTS: Duration = Duration::from_secs(1);
/// The longest pause with backoff.
const BETWEEN_ATTEMPTS_MAX: Duration = Duration::from_secs(30);
/// A lost connection is redialed after a random fraction of this time, so that the two servers do
/// not dial each other at the same moment.
const AFTER_LOSS: Duration = Duration::from_millis(100);
/// The delay before the other addresses of a host name are dialed. These addresses may lead to the
/// same server, and competing dials for the slots of that server's pool would close connections
/// that already carry messages.
const BEFORE_OTHER_ADDRESSES: Duration = Duration::from_millis(500);

/// How long a lost server that is not configured is redialed.
const LOOKED_FOR: Duration = Duration::from_secs(600);
/// The longest pause between the attempts to redial a lost server.
const BETWEEN_LOOKS: Duration = Duration::from_secs(8);

/// How long a starting server waits for routes that are still missing.
const MAX_JOINING: Duration = Duration::from_secs(5);

/// The purpose of a dial.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Goal {
    /// Connect to the target with this number.
    Target(u64),
    /// Open another connection to the server with this id, either for its pool or for a pinned
    /// account.
    Server(String, Option<String>),
}

/// An address at which a server of the cluster is expected.
#[derive(Debug)]
pub(super) struct Target {
    pub(super) endpoint: Endpoint,
    /// The target is configured rather than discovered.
    pub(super) explicit: bool,
    /// The gossip mode with which the target was announced. Echoed to the target.
    pub(super) gossip_mode: u8,
    /// The server that answers at this address, as long as there is a connection to it.
    pub(super) remote: Option<String>,
    /// Set once the server was lost: the time until which it is redialed.
    looked_for: Option<Time>,
    /// Whether the last failed dial found only this server at the address.
    is_own: bool,
    attempt: Attempt,
}

/// How to reach a connected server.
#[derive(Debug)]
pub(super) struct Reach {
    /// The address at which the server was found.
    endpoint: Endpoint,
    /// A configured route led to the server.
    pub(super) explicit: bool,
    pub(super) gossip_mode: u8,
    pool: Attempt,
    accounts: BTreeMap<String, Attempt>,
}

impl Reach {
    fn new(endpoint: Endpoint, explicit: bool, gossip_mode: u8) -> Reach {
        Reach {
            endpoint,
            explicit,
            gossip_mode,
            pool: Attempt::default(),
            accounts: BTreeMap::new(),
        }
    }
}

/// The state of dialing one goal.
#[derive(Debug, Default)]
struct Attempt {
    /// A connection is being dialed, or was not confirmed by the peer yet.
    busy: bool,
    not_before: Time,
    failures: u32,
}

impl Routes {
    pub(super) fn add_target(&mut self, endpoint: Endpoint, explicit: bool, gossip_mode: u8) {
        let attempt = Attempt::default();
        let target = Target {
            endpoint,
            explicit,
            gossip_mode,
            remote: None,
            looked_for: None,
            is_own: false,
            attempt,
        };
        self.targets.insert(self.next_target, target);
        self.next_target += 1;
    }

    /// Dials every missing connection that is due and not being dialed already.
    pub(super) fn dial_missing(&mut self, now: Time) {
        if self.stopped {
            return;
        }
        for goal in self.missing() {
            let again = match &goal {
                Goal::Target(number) => {
                    self.targets.get(number).is_some_and(|t| t.looked_for.is_some())
                }
                Goal::Server(..) => true,
            };
            let Some((attempt, endpoint, explicit)) = self.attempt_at(&goal) else { continue };
            if attempt.busy || now < attempt.not_before {
                continue;
            }
            attempt.busy = true;
            let attempt = attempt.failures + 1;
            let endpoint = endpoint.clone();
            self.effects.push(Effect::Dial(Dial { goal, explicit, attempt, again }, endpoint));
        }
    }

    /// Returns when [`Routes::tick`] must be called next.
    #[must_use]
    pub fn deadline(&mut self) -> Option<Time> {
        if self.stopped {
            return None;
        }
        let missing = self.missing().into_iter();
        let times = missing.filter_map(|goal| {
            let (attempt, ..) = self.attempt_at(&goal)?;
            (!attempt.busy).then_some(attempt.not_before)
        });
        times.min()
    }

    /// Returns whether this server is still establishing its first routes, so that some accounts do
    /// not reach some of the running servers. Once false, the result stays false, because clients
    /// should not avoid this server just because another server restarts.
    pub fn is_joining(&mut self, now: Time) -> bool {
        let is_untried = |target: &Target| target.remote.is_none() && target.attempt.failures == 0;
        let is_partial = |remote: &super::Remote| {
            let mut pinned = self.settings.pinned_accounts.iter();
            let has_pinned = pinned.all(|account| remote.accounts.contains_key(account));
            !remote.all_in_one && (remote.pool.len() < remote.pool_size as usize || !has_pinned)
        };
        if !self.targets.values().any(is_untried) && !self.remotes.values().any(is_partial) {
            self.joined_at = Some(Time::ZERO);
        }
        now < *self.joined_at.get_or_insert(now + MAX_JOINING)
    }

    /// Returns the addresses of the configured routes that have no connection to another server.
    /// A route to this server itself needs no connection.
    #[must_use]
    pub fn unconnected(&self) -> Vec<String> {
        let is_connected = |target: &Target| {
            // The other server may have dialed this server.
            self.remotes.iter().any(|(server_id, remote)| {
                target.remote.as_ref() == Some(server_id)
                    || target.endpoint.is_at(super::gossip::address(&remote.info))
            })
        };
        let targets = self.targets.values().filter(|it| it.explicit && !it.is_own);
        targets.filter(|it| !is_connected(it)).map(|it| it.endpoint.address.clone()).collect()
    }

    /// Returns the required connections that are missing and that this server can make.
    pub(super) fn missing(&self) -> Vec<Goal> {
        let is_connected = |target: &Target| {
            target.remote.as_ref().is_some_and(|remote| self.remotes.contains_key(remote))
        };
        let targets = self.targets.iter().filter(|(_, target)| !is_connected(target));
        let mut missing: Vec<Goal> = targets.map(|(number, _)| Goal::Target(*number)).collect();
        for (server_id, remote) in &self.remotes {
            if remote.reach.is_none() || remote.all_in_one {
                continue;
            }
            if remote.pool.len() < remote.pool_size as usize {
                missing.push(Goal::Server(server_id.clone(), None));
            }
            let pinned = self.settings.pinned_accounts.iter();
            let pinned = pinned.filter(|account| !remote.accounts.contains_key(*account));
            missing.extend(pinned.map(|a| Goal::Server(server_id.clone(), Some(a.clone()))));
        }
        missing
    }

    fn attempt_at(&mut self, goal: &Goal) -> Option<(&mut Attempt, &Endpoint, bool)> {
        match goal {
            Goal::Target(number) => {
                let target = self.targets.get_mut(number)?;
                Some((&mut target.attempt, &target.endpoint, target.explicit))
            }
            Goal::Server(server_id, account) => {
                let reach = self.remotes.get_mut(server_id)?.reach.as_mut()?;
                let attempt = match account {
                    None => &mut reach.pool,
                    Some(account) => reach.accounts.entry(account.clone()).or_default(),
                };
                Some((attempt, &reach.endpoint, reach.explicit))
            }
        }
    }

    /// The endpoint and gossip mode for a dial.
    pub(super) fn terms(&self, dial: &Dial) -> Option<(&Endpoint, u8)> {
        match &dial.goal {
            Goal::Target(number) => {
                self.targets.get(number).map(|target| (&target.endpoint, target.gossip_mode))
            }
            Goal::Server(server_id, _) => {
                let reach = self.remotes.get(server_id)?.reach.as_ref()?;
                Some((&reach.endpoint, reach.gossip_mode))
            }
        }
    }

    /// Records which server a dial has reached, and at which address.
    pub(super) fn reached(&mut self, dial: &Dial, server_id: &str, address: &str) {
        let Goal::Target(number) = dial.goal else { return };
        let Some(target) = self.targets.get_mut(&number) else { return };
        target.remote = Some(server_id.to_owned());
        let Some(remote) = self.remotes.get_mut(server_id) else { return };
        if remote.reach.as_ref().is_none_or(|reach| target.explicit && !reach.explicit) {
            let endpoint =
                Endpoint { address: address.to_owned(), user: target.endpoint.user.clone() };
            remote.reach = Some(Reach::new(endpoint, target.explicit, target.gossip_mode));
        }
    }

    /// After a dial to a configured host name has succeeded, treats the name's other addresses as
    /// discovered servers. If each server dialed only one address of a shared name, as the Go
    /// server does, the servers could form groups that never learn of each other.
    pub fn resolved(&mut self, dial: &Dial, others: Vec<String>, now: Time) {
        let Goal::Target(number) = dial.goal else { return };
        let Some(target) = self.targets.get(&number).filter(|it| it.explicit) else { return };
        let user = target.endpoint.user.clone();

        for address in others {
            let is_known = self.targets.values().any(|it| it.endpoint.is_at(&address))
                || self.remotes.values().any(|it| super::gossip::address(&it.info) == address);
            if !is_known {
                self.add_target(Endpoint { address, user: user.clone() }, false, OVERRIDE);
                if let Some(mut added) = self.targets.last_entry() {
                    added.get_mut().attempt.not_before = now + BEFORE_OTHER_ADDRESSES;
                }
            }
        }
    }

    /// Records that a dial could not connect.
    pub fn dial_failed(&mut self, dial: &Dial, now: Time) {
        self.attempt_failed(dial, now);
        self.dial_missing(now);
    }

    /// Records that a dial was not made, because all addresses of its name are this server's.
    pub fn dial_found_itself(&mut self, dial: &Dial, now: Time) {
        self.dial_failed(dial, now);
        if let Goal::Target(number) = dial.goal
            && let Some(target) = self.targets.get_mut(&number)
        {
            target.is_own = true;
        }
    }

    /// Records a failed attempt and schedules the next.
    pub(super) fn attempt_failed(&mut self, dial: &Dial, now: Time) {
        let backoff = self.settings.connect_backoff;
        let retries = self.settings.connect_retries;
        let Some((attempt, ..)) = self.attempt_at(&dial.goal) else { return };
        attempt.busy = false;
        attempt.failures += 1;
        attempt.not_before = now + pause(if backoff { attempt.failures } else { 1 });
        let failures = attempt.failures;

        let Goal::Target(number) = dial.goal else { return };
        let Some(target) = self.targets.get_mut(&number) else { return };
        target.is_own = false;
        if target.explicit {
            return;
        }
        let gives_up = match target.looked_for {
            None => failures > retries,
            Some(until) => {
                target.attempt.not_before = now + pause(failures).min(BETWEEN_LOOKS);
                now > until
            }
        };
        if gives_up {
            // Gossip will announce the server again when the server returns.
            self.targets.remove(&number);
        }
    }

    /// Sets the ids of the servers that belong to another cluster with the same name. When such a
    /// server is lost, only a configured route is redialed, because any other dial would restore a
    /// link that was removed.
    pub fn set_foreign(&mut self, server_ids: Vec<String>) {
        self.foreign = server_ids;
    }

    /// Schedules the redialing of a server to which no connection is left.
    pub(super) fn lost(&mut self, server_id: &str, reach: Option<Reach>, now: Time) {
        let is_foreign = self.foreign.iter().any(|it| it == server_id);
        if is_foreign {
            self.targets.retain(|_, it| it.explicit || it.remote.as_deref() != Some(server_id));
        }

        let mut lost = Vec::new();
        for (number, target) in &mut self.targets {
            if target.remote.take_if(|remote| remote == server_id).is_some() {
                target.looked_for = Some(now + LOOKED_FOR);
                // All servers must be notified when the lost server returns.
                target.gossip_mode = OVERRIDE;
                lost.push(Goal::Target(*number));
            }
        }

        if let Some(Reach { endpoint, .. }) = reach
            && !is_foreign
            && !self.targets.values().any(|target| target.endpoint.is_at(&endpoint.address))
        {
            lost.push(Goal::Target(self.next_target));
            self.add_target(endpoint, false, OVERRIDE);
            if let Some(mut last) = self.targets.last_entry() {
                let target = last.get_mut();
                target.looked_for = Some(now + LOOKED_FOR);
            }
        }
        lost.iter().for_each(|goal| self.postpone(goal, now));
    }

    /// Records a successful attempt, which allows the next attempt.
    pub(super) fn attempt_succeeded(&mut self, dial: &Dial, now: Time) {
        if let Some((attempt, ..)) = self.attempt_at(&dial.goal) {
            *attempt = Attempt { not_before: now, ..Attempt::default() };
        }
    }

    /// Delays redialing after a lost connection.
    pub(super) fn postpone(&mut self, goal: &Goal, now: Time) {
        let jitter = self.random.between((Duration::ZERO, AFTER_LOSS));
        let Some((attempt, _, explicit)) = self.attempt_at(goal) else { return };
        let pause = jitter + if explicit { BETWEEN_ATTEMPTS } else { Duration::ZERO };
        attempt.not_before = attempt.not_before.max(now + pause);
    }

    /// Handles a dial that reached this server itself. A host name may also resolve to other
    /// servers, so the name is retried with backoff; an IP address is dropped.
    pub(super) fn reached_itself(&mut self, dial: &Dial, now: Time) {
        let Goal::Target(number) = dial.goal else {
            // The dial was for a known server. The address has led to that server before and now
            // leads to this server, so it may belong to a load balancer. Retry the address.
            return self.attempt_failed(dial, now);
        };
        let Some(target) = self.targets.get_mut(&number) else { return };
        let host = target.endpoint.address.rsplit_once(':').map_or("", |(host, _)| host);
        if host.trim_matches(['[', ']']).parse::<IpAddr>().is_ok() {
            self.targets.remove(&number);
            return;
        }
        target.is_own = true;
        target.attempt.busy = false;
        target.attempt.failures += 1;
        target.attempt.not_before = now + pause(target.attempt.failures);
    }

    /// Lets this server dial a peer that has so far always been the dialing side, at the address
    /// that the peer announces.
    pub(super) fn reach_back(&mut self, server_id: &str) {
        let Some(remote) = self.remotes.get_mut(server_id) else { return };
        let user = if remote.info.auth_required { self.settings.user.clone() } else { None };
        let endpoint = Endpoint { address: super::gossip::address(&remote.info).to_owned(), user };
        remote.reach.get_or_insert_with(|| Reach::new(endpoint, false, 0));
    }

    /// Replaces the list of servers to connect to. Connections to servers that are no longer in the
    /// list are closed.
    pub(crate) fn set_routes(&mut self, routes: Vec<Endpoint>, now: Time) {
        let is_gone = |target: &Target| target.explicit && !routes.contains(&target.endpoint);
        let gone: Vec<u64> =
            self.targets.iter().filter(|(_, t)| is_gone(t)).map(|(number, _)| *number).collect();
        for number in gone {
            let Some(server_id) = self.targets.remove(&number).and_then(|t| t.remote) else {
                continue;
            };
            let others = |target: &Target| target.remote.as_ref() == Some(&server_id);
            if self.targets.values().any(others) {
                continue;
            }
            let Some(remote) = self.remotes.get_mut(&server_id) else { continue };
            // Do not redial the removed server either.
            remote.reach = None;
            let connections = remote.pool.values().chain(remote.accounts.values()).copied();
            for connection in connections.collect::<Vec<ConnectionId>>() {
                self.command(connection, Command::Close(Reason::RouteRemoved));
                self.unregister(connection, now);
            }
        }

        // Close pending handshakes with removed targets too.
        let aimless = self.connections.iter().filter(|(_, connection)| {
            let dial = connection.dial.as_ref();
            connection.phase == Phase::AwaitsInfo && dial.is_some_and(|d| self.terms(d).is_none())
        });
        for connection in aimless.map(|(id, _)| *id).collect::<Vec<ConnectionId>>() {
            self.command(connection, Command::Close(Reason::RouteRemoved));
        }

        for endpoint in &routes {
            let known = |target: &Target| target.explicit && target.endpoint == *endpoint;
            if !self.targets.values().any(known) {
                self.add_target(endpoint.clone(), true, 0);
            }
        }
        self.settings.routes = routes;
        self.dial_missing(now);
        self.check_invariants();
    }
}

/// Returns how long to wait after `failures` consecutive failures.
fn pause(failures: u32) -> Duration {
    (BETWEEN_ATTEMPTS * (1 << failures.saturating_sub(1).min(5))).min(BETWEEN_ATTEMPTS_MAX)
}
