//! Servers of one cluster on free ports.

use std::net::SocketAddr;
use support::{Server, wait_until};

/// A server that can have routes.
pub struct Member {
    pub server: Server,
    /// Where it listens for routes.
    pub routes: SocketAddr,
}

impl std::ops::Deref for Member {
    type Target = Server;

    fn deref(&self) -> &Server {
        &self.server
    }
}

/// Returns the configuration of a server with routes to the given addresses. `cluster` is added to
/// the `cluster` block.
pub fn config(routes: &[SocketAddr], cluster: &str, others: &str) -> String {
    let urls: Vec<String> = routes.iter().map(|at| format!("\"nats://{at}\"")).collect();
    format!(
        "http: \"127.0.0.1:-1\"\n{others}\n\
         cluster {{ name: C, listen: \"127.0.0.1:-1\", routes: [{}]\n{cluster}\n}}",
        urls.join(", ")
    )
}

impl Member {
    /// Starts a member with a complete configuration.
    pub fn start(config: &str) -> Member {
        let server = Server::start(config);
        let line = server.wait_for_log("Listening for route connections on ");
        let routes = line.rsplit(' ').next().and_then(|at| at.parse().ok()).expect("an address");
        Member { server, routes }
    }

    /// How many connections to other servers there are.
    pub fn route_count(&self) -> u64 {
        self.monitor("/varz")["routes"].as_u64().expect("a number")
    }

    /// Waits until there are routes to that many servers.
    pub fn wait_for_peers(&self, count: usize) {
        self.wait_for_monitor("/varz", |varz| varz["remotes"] == count);
    }

    /// Waits until peers have announced that many subscriptions on this subject.
    pub fn wait_for_interest(&self, subject: &str, count: usize) {
        wait_until(&format!("{count} subscriptions to {subject}"), || {
            let document = self.monitor("/routez?subs=1");
            let routes = document["routes"].as_array().expect("a list").iter();
            let lists = routes.filter_map(|route| route["subscriptions_list"].as_array());
            (lists.flatten().filter(|told| *told == subject).count() == count).then_some(())
        });
    }
}

/// Starts servers that each have a route to the first, and returns when they form a full mesh.
pub fn cluster(size: usize, cluster: &str, others: &str) -> Vec<Member> {
    let mut members = vec![Member::start(&config(&[], cluster, others))];
    while members.len() < size {
        members.push(Member::start(&config(&[members[0].routes], cluster, others)));
    }
    members.iter().for_each(|member| member.wait_for_peers(size - 1));
    members
}
