//! The periodic connection count events of accounts, for servers that missed a change or joined
//! later.

use super::events::accounts_in_use;
use nats_core::account::Account;
use nats_core::server::ServerCore;
use std::sync::Arc;
use std::time::{Duration, Instant};

/// The interval of the heartbeat.
const INTERVAL: Duration = Duration::from_secs(30);

/// The timer of the connection count events, shared by all accounts of a server.
#[derive(Clone, Copy, Debug)]
pub(super) struct Heartbeat {
    next: Instant,
}

impl Heartbeat {
    /// Creates the schedule of a server that starts now.
    pub(super) fn new(now: Instant) -> Heartbeat {
        Heartbeat { next: now + INTERVAL }
    }

    /// When the next heartbeat is due.
    pub(super) fn next(&self) -> Instant {
        self.next
    }

    /// Returns the accounts with connections if a heartbeat is due, and no accounts otherwise.
    pub(super) fn due(&mut self, now: Instant, server: &ServerCore) -> Vec<Arc<Account>> {
        if now < self.next {
            return Vec::new();
        }
        // Missed heartbeats are skipped.
        self.next = now + INTERVAL;
        accounts_in_use(server)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use nats_base::config::options::Options;
    use nats_base::logging::Logger;

    fn server() -> Arc<ServerCore> {
        let options = Arc::new(Options::with_defaults());
        ServerCore::new(options, Arc::new(Logger::new())).expect("a server")
    }

    /// Polls the heartbeat once for each second, and counts how often an account is reported.
    fn told(heartbeat: &mut Heartbeat, server: &ServerCore, from: Instant, seconds: u64) -> usize {
        let times = (1..=seconds).map(|s| from + Duration::from_secs(s));
        times.map(|now| heartbeat.due(now, server).iter().filter(|a| a.name == "A").count()).sum()
    }

    #[test]
    fn accounts_with_connections_are_reported_every_30_seconds() {
        let server = server();
        let account = server.account_registry().get_or_make("A");
        let start = Instant::now();
        let minute = |n: u64| start + Duration::from_secs(60 * n);
        let mut heartbeat = Heartbeat::new(start);
        assert_eq!(told(&mut heartbeat, &server, minute(0), 60), 0);
        for cid in [7, 8] {
            account.add_client(cid).expect("no limit");
        }
        assert_eq!(told(&mut heartbeat, &server, minute(1), 300), 10, "however many they are");
        account.remove_client(7);
        assert_eq!(told(&mut heartbeat, &server, minute(6), 60), 2);
        account.remove_client(8);
        assert_eq!(told(&mut heartbeat, &server, minute(7), 300), 0);
    }

    #[test]
    fn missed_heartbeats_are_skipped() {
        let server = server();
        server.account_registry().get_or_make("A").add_client(7).expect("no limit");
        let start = Instant::now();
        let mut heartbeat = Heartbeat::new(start);
        let late = start + Duration::from_secs(301);
        assert_eq!(heartbeat.due(late, &server).len(), 1);
        assert_eq!(heartbeat.due(late, &server).len(), 0);
        assert_eq!(heartbeat.next(), late + INTERVAL);
    }

    #[test]
    fn the_global_account_is_not_reported() {
        let server = server();
        server.global_account().add_client(7).expect("no limit");
        let start = Instant::now();
        assert_eq!(Heartbeat::new(start).due(start + INTERVAL, &server).len(), 0);
    }
}
