//! Which servers a leafnode connects to, and when.

use crate::links::Endpoint;
use crate::raft::Time;
use jetstream::util::random::Random;
use std::time::Duration;

/// A configured remote: one connection to any of several servers.
#[derive(Clone, Debug, Default, PartialEq)]
pub struct RemoteSettings {
    /// The servers.
    pub urls: Vec<Endpoint>,
    /// Try the servers in this order, not in random order.
    pub keeps_order: bool,
    /// Also try the servers that they advertise.
    pub discovers: bool,
    /// Do not connect to this remote.
    pub disabled: bool,
}

/// A request to connect. The driver then calls [`Remotes::failed`], or [`Remotes::connected`] and
/// later [`Remotes::ended`].
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Dial {
    /// The id of the remote.
    pub remote_id: usize,
    /// The server.
    pub endpoint: Endpoint,
    /// The number of this attempt since the last success, from 1.
    pub attempt: u32,
    /// There was a connection to one of its servers before.
    pub again: bool,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum State {
    Waits(Time),
    Dialing,
    Connected,
}

#[derive(Debug)]
struct Remote {
    settings: RemoteSettings,
    /// Where to try next, in this order.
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

    /// Whether the remote at index `number` has an established connection.
    #[must_use]
    pub fn is_connected(&self, number: usize) -> bool {
        self.remotes.get(number).is_some_and(|remote| remote.state == State::Connected)
    }

    /// Changes the time between two attempts.
    pub fn set_reconnect(&mut self, reconnect: Duration) {
        self.reconnect = reconnect;
    }

    /// The id for a new remote. Those of removed ones are not used again.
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
        let times = waiting.filter_map(|remote| match remote.state {
            State::Waits(until) => Some(until),
            State::Dialing | State::Connected => None,
        });
        times.min().filter(|_| !self.stopped)
    }

    /// Returns the connection attempts that are due.
    pub fn due(&mut self, now: Time) -> Vec<Dial> {
        let mut due = Vec::new();
        if self.stopped {
            return due;
        }
        for (remote_id, remote) in self.remotes.iter_mut().enumerate() {
            if remote.settings.disabled
                || !matches!(remote.state, State::Waits(until) if until <= now)
            {
                continue;
            }
            let Some(endpoint) = remote.urls.first().cloned() else { continue };
            // The next attempt is for the next server.
            remote.urls.rotate_left(1);
            remote.state = State::Dialing;
            due.push(Dial {
                remote_id,
                endpoint,
                attempt: remote.failures + 1,
                again: remote.was_connected,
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
        // Bounds what a peer can make us remember.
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
    fn servers_take_turns_and_attempts_never_end() {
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

    #[test]
    fn places_come_change_and_go() {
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
    fn a_lost_connection_is_made_again_after_what_the_peer_said() {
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
    fn servers_that_were_told_of_come_first_and_the_configured_ones_stay() {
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
