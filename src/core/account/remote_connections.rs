//! An account's connection counts on other servers, as those servers report them.

use parking_lot::Mutex;
use std::collections::HashMap;
use std::sync::atomic::{AtomicUsize, Ordering};

/// The connection counts of an account on one or more servers.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Connections {
    /// Clients.
    pub clients: usize,
    /// Leafnodes.
    pub leafnodes: usize,
}

/// An account's connection counts by server. Each server reports absolute counts, so the next
/// report corrects the effect of a lost report.
#[derive(Default)]
pub struct RemoteConnections {
    servers: Mutex<HashMap<Box<str>, Connections>>,
    clients: AtomicUsize,
    leafnodes: AtomicUsize,
}

impl RemoteConnections {
    /// Sets the account's connection counts on one server.
    pub fn set(&self, server: &str, connections: Connections) {
        let mut servers = self.servers.lock();
        if connections == Connections::default() {
            servers.remove(server);
        } else {
            servers.insert(server.into(), connections);
        }
        self.clients.store(servers.values().map(|c| c.clients).sum(), Ordering::Relaxed);
        self.leafnodes.store(servers.values().map(|c| c.leafnodes).sum(), Ordering::Relaxed);
    }

    /// The sum over all other servers.
    pub fn total(&self) -> Connections {
        Connections {
            clients: self.clients.load(Ordering::Relaxed),
            leafnodes: self.leafnodes.load(Ordering::Relaxed),
        }
    }

    /// The number of other servers on which the account has connections.
    pub fn servers(&self) -> usize {
        self.servers.lock().len()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_remote_connection_total_is_the_sum_of_each_servers_latest_report() {
        let remote_connections = RemoteConnections::default();
        let of = |clients, leafnodes| Connections { clients, leafnodes };
        for (server, told, total) in [
            ("a", of(3, 0), of(3, 0)),
            ("b", of(1, 2), of(4, 2)),
            ("a", of(1, 0), of(2, 2)),
            ("b", of(0, 0), of(1, 0)),
        ] {
            remote_connections.set(server, told);
            assert_eq!(remote_connections.total(), total);
        }
        assert_eq!(remote_connections.servers(), 1);
    }
}
