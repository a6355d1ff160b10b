//! Whom to connect to, and when.
//!
//! A [`Target`] is a place in the configuration, or one that another server told of. It is dialed as long
//! as no connection leads to the server behind it. A name can stand for several servers, so further
//! connections to a server go to the address at which it was found ([`Reach`]). When it is lost, that
//! address becomes a target: two servers that lose each other, and nobody else, are told of each other by
//! nobody. The reference tries once, and the cluster stays incomplete.

use super::gossip::OVERRIDE;
use super::{ConnectionId, Dial, Effect, Endpoint, Order, Phase, Reason, Routes};
use crate::raft::Time;
use std::collections::BTreeMap;
use std::net::IpAddr;
use std::time::Duration;

/// Time between two attempts, unless it grows.
const BETWEEN_ATTEMPTS: Duration = Duration::from_secs(1);
/// The longest that it grows to.
const BETWEEN_ATTEMPTS_MAX: Duration = Duration::from_secs(30);
/// A lost connection is made again after a random part of this, so that two servers that lost it do not
/// dial at once.
const AFTER_LOSS: Duration = Duration::from_millis(100);

/// So long is a server looked for that was lost and stands in no configuration.
const LOOKED_FOR: Duration = Duration::from_secs(600);
/// Time between two attempts meanwhile, at most.
const BETWEEN_LOOKS: Duration = Duration::from_secs(8);

/// What is dialed.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Goal {
    /// The target of that number.
    Target(u64),
    /// One more connection to the server with that id, in its pool or for an account.
    Server(String, Option<String>),
}

/// A place where a server of the cluster should be.
#[derive(Debug)]
pub(super) struct Target {
    pub(super) endpoint: Endpoint,
    /// It stands in the configuration.
    pub(super) explicit: bool,
    /// What the server that told of it said about telling others: echoed to the new one.
    pub(super) gossip_mode: u8,
    /// The server that answers there, as long as there is a connection to it.
    pub(super) remote: Option<String>,
    /// The server was there: it is looked for until then.
    looked_for: Option<Time>,
    attempt: Attempt,
}

/// How a server can be reached that there is a connection to.
#[derive(Debug)]
pub(super) struct Reach {
    /// The address at which it was found.
    endpoint: Endpoint,
    /// The configuration led to it.
    pub(super) explicit: bool,
    pub(super) gossip_mode: u8,
    pool: Attempt,
    accounts: BTreeMap<String, Attempt>,
}

/// Where it stands with connecting.
#[derive(Debug, Default)]
struct Attempt {
    /// One is being dialed, or was not confirmed by the peer yet.
    busy: bool,
    not_before: Time,
    failures: u32,
}

impl Routes {
    pub(super) fn add_target(&mut self, endpoint: Endpoint, explicit: bool, gossip_mode: u8) {
        let attempt = Attempt::default();
        let target =
            Target { endpoint, explicit, gossip_mode, remote: None, looked_for: None, attempt };
        self.targets.insert(self.next_target, target);
        self.next_target += 1;
    }

    /// Connects where something is missing and nothing is under way.
    pub(super) fn pursue(&mut self, now: Time) {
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
            let (attempt, endpoint) = (attempt.failures + 1, endpoint.clone());
            self.effects.push(Effect::Dial(Dial { goal, explicit, attempt, again }, endpoint));
        }
    }

    /// When [`Routes::tick`] is to be called.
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

    /// Connections that there should be and that this server can make.
    fn missing(&self) -> Vec<Goal> {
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

    /// The user and the way of telling others of a connection that is dialed.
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

    /// A connection that was dialed leads to that server, at that address.
    pub(super) fn reached(&mut self, dial: &Dial, server_id: &str, address: &str) {
        let Goal::Target(number) = dial.goal else { return };
        let Some(target) = self.targets.get_mut(&number) else { return };
        target.remote = Some(server_id.to_owned());
        let Some(remote) = self.remotes.get_mut(server_id) else { return };
        if remote.reach.as_ref().is_none_or(|reach| target.explicit && !reach.explicit) {
            let endpoint =
                Endpoint { address: address.to_owned(), user: target.endpoint.user.clone() };
            remote.reach = Some(Reach {
                endpoint,
                explicit: target.explicit,
                gossip_mode: target.gossip_mode,
                pool: Attempt::default(),
                accounts: BTreeMap::new(),
            });
        }
    }

    /// Nobody answered.
    pub fn dial_failed(&mut self, dial: &Dial, now: Time) {
        self.attempt_failed(dial, now);
        self.pursue(now);
    }

    /// An attempt came to nothing.
    pub(super) fn attempt_failed(&mut self, dial: &Dial, now: Time) {
        let (backoff, retries) = (self.settings.connect_backoff, self.settings.connect_retries);
        let Some((attempt, ..)) = self.attempt_at(&dial.goal) else { return };
        attempt.busy = false;
        attempt.failures += 1;
        attempt.not_before = now + pause(if backoff { attempt.failures } else { 1 });
        let failures = attempt.failures;
        let Goal::Target(number) = dial.goal else { return };
        let Some(target) = self.targets.get_mut(&number).filter(|t| !t.explicit) else { return };
        let gives_up = match target.looked_for {
            None => failures > retries,
            Some(until) => {
                target.attempt.not_before = now + pause(failures).min(BETWEEN_LOOKS);
                now > until
            }
        };
        if gives_up {
            // Others will tell of it again when it is back.
            self.targets.remove(&number);
        }
    }

    /// There is no connection to a server any more.
    pub(super) fn lost(&mut self, server_id: &str, reach: Option<Reach>, now: Time) {
        let mut lost = Vec::new();
        for (number, target) in &mut self.targets {
            if target.remote.take_if(|remote| remote == server_id).is_some() {
                target.looked_for = Some(now + LOOKED_FOR);
                // When it is back, that is news for everybody.
                target.gossip_mode = OVERRIDE;
                lost.push(Goal::Target(*number));
            }
        }
        if let Some(Reach { endpoint, .. }) = reach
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

    /// The attempt is over, and led somewhere: the next one may follow.
    pub(super) fn attempt_succeeded(&mut self, dial: &Dial, now: Time) {
        if let Some((attempt, ..)) = self.attempt_at(&dial.goal) {
            *attempt = Attempt { not_before: now, ..Attempt::default() };
        }
    }

    /// A connection to that server was lost: who can reach it does so in a moment.
    pub(super) fn postpone(&mut self, goal: &Goal, now: Time) {
        let jitter = self.random.between((Duration::ZERO, AFTER_LOSS));
        let Some((attempt, _, explicit)) = self.attempt_at(goal) else { return };
        let pause = jitter + if explicit { BETWEEN_ATTEMPTS } else { Duration::ZERO };
        attempt.not_before = attempt.not_before.max(now + pause);
    }

    /// What was dialed turned out to be this server. A name may stand for others too, or come to: it is
    /// tried again, less and less often. An address is not.
    pub(super) fn reached_itself(&mut self, dial: &Dial, now: Time) {
        let Goal::Target(number) = dial.goal else { return };
        let Some(target) = self.targets.get_mut(&number) else { return };
        let host = target.endpoint.address.rsplit_once(':').map_or("", |(host, _)| host);
        if host.trim_matches(['[', ']']).parse::<IpAddr>().is_ok() {
            self.targets.remove(&number);
            return;
        }
        target.attempt.busy = false;
        target.attempt.failures += 1;
        target.attempt.not_before = now + pause(target.attempt.failures);
    }

    /// Lets this server dial one that has always dialed it, at the address that it announces.
    pub(super) fn reach_back(&mut self, server_id: &str) {
        let Some(remote) = self.remotes.get_mut(server_id) else { return };
        let user = self.settings.user.clone().filter(|_| remote.info.auth_required);
        let endpoint = Endpoint { address: super::gossip::address(&remote.info).to_owned(), user };
        remote.reach.get_or_insert_with(|| Reach {
            endpoint,
            explicit: false,
            gossip_mode: 0,
            pool: Attempt::default(),
            accounts: BTreeMap::new(),
        });
    }

    /// Takes over another list of servers to connect to. Connections to those that are not in it any more
    /// are closed.
    pub fn set_routes(&mut self, routes: Vec<Endpoint>, now: Time) {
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
            // It is not to be looked for either.
            remote.reach = None;
            let connections = remote.pool.values().chain(remote.accounts.values()).copied();
            for connection in connections.collect::<Vec<ConnectionId>>() {
                self.order(connection, Order::Close(Reason::RouteRemoved));
                self.unregister(connection, now);
            }
        }
        // Nor are connections that are on their way there.
        let aimless = self.connections.iter().filter(|(_, connection)| {
            let dial = connection.dial.as_ref();
            connection.phase == Phase::AwaitsInfo && dial.is_some_and(|d| self.terms(d).is_none())
        });
        for connection in aimless.map(|(id, _)| *id).collect::<Vec<ConnectionId>>() {
            self.order(connection, Order::Close(Reason::RouteRemoved));
        }
        for endpoint in &routes {
            let known = |target: &Target| target.explicit && target.endpoint == *endpoint;
            if !self.targets.values().any(known) {
                self.add_target(endpoint.clone(), true, 0);
            }
        }
        self.settings.routes = routes;
        self.pursue(now);
        self.check_invariants();
    }
}

/// How long to wait after so many failures in a row.
fn pause(failures: u32) -> Duration {
    (BETWEEN_ATTEMPTS * (1 << failures.saturating_sub(1).min(5))).min(BETWEEN_ATTEMPTS_MAX)
}
