//! Decides which servers a leafnode connects to, and when.
//!
//! While a remote's connection is suspect, its servers are probed: each is dialed, and disconnected
//! after its INFO. The connection is replaced only if it stays silent long after the hub has
//! answered a probe. An outage of the leafnode's own network, or of the only hub server, therefore
//! discards no messages.

use crate::Endpoint;
use jetstream_util::random::Random;
use jetstream_util::time::Time;
use std::time::Duration;

/// The minimum time that a suspect connection gets to recover while the hub is reachable.
const REPLACED_AFTER: Duration = Duration::from_secs(30);

/// A configured remote: one connection to any of several servers.
#[derive(Clone, Debug, Default, PartialEq)]
pub struct RemoteSettings {
    /// The servers.
    pub urls: Vec<Endpoint>,
    /// Try the servers in this order, not in random order.
    pub keeps_order: bool,
    /// Also try the servers that the configured servers advertise.
    pub discovers: bool,
    /// Do not connect to this remote.
    pub disabled: bool,
}

/// A request to connect. The driver then calls [`Remotes::failed`], or [`Remotes::connected`] and
/// later [`Remotes::ended`]. After a probe, the driver calls only [`Remotes::probed`].
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Dial {
    /// The id of the remote.
    pub remote_id: usize,
    /// The server.
    pub endpoint: Endpoint,
    /// The number of this attempt since the last success, from 1.
    pub attempt: u32,
    /// Whether there was an earlier connection to one of the remote's servers.
    pub again: bool,
    /// The connection only tests whether the server answers.
    pub is_probe: bool,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum State {
    Waits(Time),
    Dialing,
    Connected,
    /// Connected, but the peer has fallen silent.
    Suspect(Suspicion),
    /// The suspect connection is to be closed in favour of a server that answers.
    Replaced,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
struct Suspicion {
    since: Time,
    /// `None` while a probe is under way.
    next_probe: Option<Time>,
    /// The hub has answered an earlier probe.
    has_answer: bool,
}

impl State {
    /// When the next dial or probe is due.
    fn next_dial(self) -> Option<Time> {
        match self {
            State::Waits(until) => Some(until),
            State::Suspect(suspicion) => suspicion.next_probe,
            State::Dialing | State::Connected | State::Replaced => None,
        }
    }
}

#[derive(Debug)]
struct Remote {
    settings: RemoteSettings,
    /// The servers to try, in the order of the next attempts.
    urls: Vec<Endpoint>,
    state: State,
    failures: u32,
    was_connected: bool,
}

/// Decides when to dial which server of each configured remote.
#[derive(Debug)]
pub struct Remotes {
    remotes: Vec<Remote>,
    reconnect: Duration,
    random: Random,
    stopped: bool,
}

impl Remotes {
    /// Schedules the first dial of each remote. `reconnect` is the time between two attempts.
    #[must_use]
    pub fn new(configured: Vec<RemoteSettings>, reconnect: Duration, seed: u64) -> Remotes {
        let random = Random::new(seed);
        let mut remotes = Remotes { remotes: Vec::new(), reconnect, random, stopped: false };
        for (number, settings) in configured.into_iter().enumerate() {
            remotes.set(number, settings, Time::ZERO);
        }
        remotes
    }

    /// Adds or replaces the remote at index `number`. An existing connection stays; the caller
    /// closes it if needed.
    pub fn set(&mut self, number: usize, settings: RemoteSettings, now: Time) {
        let mut urls = settings.urls.clone();
        if !settings.keeps_order {
            shuffle(&mut urls, &mut self.random);
        }
        match self.remotes.get_mut(number) {
            Some(remote) => {
                remote.urls = urls;
                remote.settings = settings;
                remote.failures = 0;
                if matches!(remote.state, State::Waits(_)) {
                    remote.state = State::Waits(now);
                }
            }
            None => {
                let state = State::Waits(now);
                self.remotes.push(Remote {
                    settings,
                    urls,
                    state,
                    failures: 0,
                    was_connected: false,
                });
            }
        }
    }

    /// Whether the remote at index `number` has an established connection that is not suspect.
    #[must_use]
    pub fn is_connected(&self, number: usize) -> bool {
        self.remotes.get(number).is_some_and(|remote| remote.state == State::Connected)
    }

    /// Changes the time between two attempts.
    pub fn set_reconnect(&mut self, reconnect: Duration) {
        self.reconnect = reconnect;
    }

    /// Returns the id for a new remote. The ids of removed remotes are not reused.
    #[must_use]
    pub fn next_id(&self) -> usize {
        self.remotes.len()
    }

    /// Disables a remote. It keeps its index.
    pub fn remove(&mut self, number: usize) {
        if let Some(remote) = self.remotes.get_mut(number) {
            remote.settings = RemoteSettings { disabled: true, ..RemoteSettings::default() };
            remote.urls = Vec::new();
        }
    }

    /// Stops dialing.
    pub fn stop(&mut self) {
        self.stopped = true;
    }

    /// When to call [`Remotes::due`] next.
    #[must_use]
    pub fn deadline(&self) -> Option<Time> {
        let waiting = self.remotes.iter().filter(|remote| !remote.settings.disabled);
        let times = waiting.filter_map(|remote| remote.state.next_dial());
        if self.stopped { None } else { times.min() }
    }

    /// Returns the connection attempts that are due.
    pub fn due(&mut self, now: Time) -> Vec<Dial> {
        let mut due = Vec::new();
        if self.stopped {
            return due;
        }
        for (remote_id, remote) in self.remotes.iter_mut().enumerate() {
            if remote.settings.disabled || remote.state.next_dial().is_none_or(|at| at > now) {
                continue;
            }
            let Some(endpoint) = remote.urls.first().cloned() else { continue };
            // The next attempt is for the next server.
            remote.urls.rotate_left(1);
            match &mut remote.state {
                State::Suspect(suspicion) => suspicion.next_probe = None,
                state => *state = State::Dialing,
            }
            due.push(Dial {
                remote_id,
                endpoint,
                attempt: remote.failures + 1,
                again: remote.was_connected,
                is_probe: remote.state != State::Dialing,
            });
        }
        due
    }

    /// Records a failed attempt.
    pub fn failed(&mut self, remote_id: usize, now: Time) {
        let extra = self.random.between((Duration::ZERO, self.reconnect));
        let until = now + self.reconnect + extra;
        if let Some(remote) = self.remotes.get_mut(remote_id) {
            remote.failures += 1;
            remote.state = State::Waits(until);
        }
    }

    /// Records that the connection to a remote is established.
    pub fn connected(&mut self, remote_id: usize) {
        if let Some(remote) = self.remotes.get_mut(remote_id) {
            remote.failures = 0;
            remote.was_connected = true;
            remote.state = State::Connected;
        }
    }

    /// Records whether a remote's established connection is suspect. Returns `true` if the caller
    /// must close the connection, so that a new connection replaces it.
    pub fn review(&mut self, remote_id: usize, is_suspect: bool, now: Time) -> bool {
        let Some(remote) = self.remotes.get_mut(remote_id) else { return false };
        remote.state = match (remote.state, is_suspect) {
            (State::Connected, true) => {
                State::Suspect(Suspicion { since: now, next_probe: Some(now), has_answer: false })
            }
            (State::Suspect(_) | State::Replaced, false) => State::Connected,
            (unchanged, _) => unchanged,
        };
        remote.state == State::Replaced
    }

    /// Records the result of a probe.
    pub fn probed(&mut self, remote_id: usize, has_answered: bool, now: Time) {
        let Some(remote) = self.remotes.get_mut(remote_id) else { return };
        let State::Suspect(suspicion @ Suspicion { next_probe: None, .. }) = &mut remote.state
        else {
            return;
        };
        if !has_answered {
            suspicion.next_probe = Some(now + self.reconnect);
            return;
        }

        // The server that has answered is dialed next.
        if let Some(endpoint) = remote.urls.pop() {
            remote.urls.insert(0, endpoint);
        }
        if suspicion.has_answer {
            remote.state = State::Replaced;
        } else {
            // An outage may just have ended. TCP doubles its retransmission timeout after each
            // attempt, so the connection can stay silent for as long as the outage has already
            // lasted.
            let outage = now.saturating_sub(suspicion.since);
            suspicion.next_probe = Some(now + outage + REPLACED_AFTER);
            suspicion.has_answer = true;
        }
    }

    /// Records that the connection has ended. `delay` overrides the reconnect interval after a
    /// lasting error.
    pub fn ended(&mut self, remote_id: usize, delay: Option<Duration>, now: Time) {
        let until = now + delay.unwrap_or(self.reconnect);
        if let Some(remote) = self.remotes.get_mut(remote_id) {
            remote.state = State::Waits(until);
        }
    }

    /// Records the servers that the peer advertises, as `host:port`.
    pub fn discovered(&mut self, remote_id: usize, told: &[String]) {
        // Limit the number of addresses that a peer can make this server store.
        const MAX: usize = 256;
        let Some(remote) =
            self.remotes.get_mut(remote_id).filter(|remote| remote.settings.discovers)
        else {
            return;
        };
        let configured = &remote.settings.urls;
        // Discovered servers use the configured credentials.
        let user = configured.iter().find_map(|endpoint| endpoint.user.clone());
        let is_new = |url: &&String| !configured.iter().any(|endpoint| endpoint.is_at(url));
        let new = told.iter().filter(is_new).take(MAX);
        let mut urls: Vec<Endpoint> =
            new.map(|url| Endpoint { address: url.clone(), user: user.clone() }).collect();
        urls.extend(configured.iter().cloned());
        remote.urls = urls;
    }
}

fn shuffle(urls: &mut [Endpoint], random: &mut Random) {
    for left in (1..urls.len()).rev() {
        urls.swap(left, random.below(left as u64 + 1) as usize);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const SECOND: Duration = Duration::from_secs(1);

    fn settings(urls: &[&str]) -> RemoteSettings {
        let endpoint = |url: &&str| Endpoint { address: (*url).to_owned(), user: None };
        let urls = urls.iter().map(endpoint).collect();
        RemoteSettings { urls, keeps_order: true, discovers: true, disabled: false }
    }

    fn dialed(remotes: &mut Remotes, now: Time) -> Vec<(String, u32)> {
        remotes.due(now).into_iter().map(|d| (d.endpoint.address, d.attempt)).collect()
    }

    #[test]
    fn servers_are_dialed_in_turn_without_a_limit_on_attempts() {
        let off = RemoteSettings { disabled: true, ..settings(&["x:1"]) };
        let mut remotes = Remotes::new(vec![settings(&["a:1", "b:1"]), off], SECOND, 1);
        assert_eq!(remotes.deadline(), Some(Time::ZERO));
        let mut now = Time::ZERO;
        for attempt in 1..100 {
            let server = if attempt % 2 == 1 { "a:1" } else { "b:1" };
            assert_eq!(dialed(&mut remotes, now), [(server.to_owned(), attempt)]);
            assert_eq!((remotes.deadline(), dialed(&mut remotes, now)), (None, Vec::new()));
            remotes.failed(0, now);
            let next = remotes.deadline().expect("another attempt");
            assert!(next >= now + SECOND && next < now + 2 * SECOND);
            now = next;
        }
    }

    /// Returns the second at which a connection that is suspect from the start is replaced, and the
    /// server that is dialed then. `b:1` answers from second `reachable_from` onwards.
    fn replacement(reachable_from: u32, recovers_at: u32) -> Option<(u32, String)> {
        let mut remotes = Remotes::new(vec![settings(&["a:1", "b:1", "c:1"])], SECOND, 1);
        remotes.due(Time::ZERO);
        remotes.connected(0);
        for second in 0..300 {
            let now = second * SECOND;
            if remotes.review(0, second < recovers_at, now) {
                remotes.ended(0, None, now);
                return Some((second, dialed(&mut remotes, now + SECOND).remove(0).0));
            }
            for probe in remotes.due(now) {
                assert!(probe.is_probe && second < recovers_at);
                remotes.probed(0, probe.endpoint.address == "b:1" && second >= reachable_from, now);
            }
        }
        None
    }

    #[test]
    fn a_silent_hub_connection_is_replaced_only_after_a_hub_has_been_reachable_for_a_while() {
        const NEVER: u32 = u32::MAX;
        assert_eq!(replacement(0, NEVER), Some((31, "b:1".to_owned())), "a vanished server");
        assert_eq!(replacement(0, 25), None, "a stall of one server");
        assert_eq!(replacement(NEVER, NEVER), None, "no server is reachable");
        assert_eq!(replacement(60, 130), None, "TCP resumes late after an outage");
        assert_eq!(replacement(60, NEVER), Some((151, "b:1".to_owned())), "a new address");
    }

    #[test]
    fn remotes_can_be_added_changed_and_removed() {
        let mut remotes = Remotes::new(vec![settings(&["a:1"])], SECOND, 1);
        assert_eq!(dialed(&mut remotes, Time::ZERO), [("a:1".to_owned(), 1)]);
        remotes.connected(0);
        remotes.set(1, settings(&["b:1"]), SECOND);
        remotes.set(0, settings(&["c:1"]), SECOND);
        assert_eq!(dialed(&mut remotes, SECOND), [("b:1".to_owned(), 1)], "the other is in use");
        remotes.ended(0, None, 2 * SECOND);
        assert_eq!(dialed(&mut remotes, 3 * SECOND), [("c:1".to_owned(), 1)]);
        remotes.remove(0);
        remotes.ended(0, None, 4 * SECOND);
        assert_eq!((remotes.deadline(), dialed(&mut remotes, 9 * SECOND)), (None, Vec::new()));
    }

    #[test]
    fn lost_connection_is_redialed_after_the_default_or_error_specific_delay() {
        let mut remotes = Remotes::new(vec![settings(&["a:1"])], SECOND, 1);
        remotes.due(Time::ZERO);
        remotes.connected(0);
        remotes.ended(0, None, 5 * SECOND);
        assert_eq!(remotes.deadline(), Some(6 * SECOND));
        assert_eq!(dialed(&mut remotes, 6 * SECOND), [("a:1".to_owned(), 1)]);
        remotes.ended(0, Some(30 * SECOND), 7 * SECOND);
        assert_eq!(remotes.deadline(), Some(37 * SECOND));
        remotes.stop();
        assert_eq!((remotes.deadline(), remotes.due(40 * SECOND)), (None, Vec::new()));
    }

    #[test]
    fn discovered_servers_are_tried_first_and_configured_servers_are_kept() {
        let mut remotes = Remotes::new(vec![settings(&["a:1"])], SECOND, 1);
        remotes.discovered(0, &["A:1".to_owned(), "c:1".to_owned()]);
        let mut seen = Vec::new();
        for at in 1..4 {
            seen.extend(dialed(&mut remotes, at * 10 * SECOND).into_iter().map(|(url, _)| url));
            remotes.failed(0, at * 10 * SECOND);
        }
        assert_eq!(seen, ["c:1", "a:1", "c:1"]);
    }
}
