//! The processes of a [`Setup`], their configurations, and their faults.
//!
//! The account `A` has the streams, `GUEST` imports JetStream from `A`, and `DEVICES` has the MQTT
//! sessions. Every link between two servers passes through a proxy.

use crate::file_size;
use serde_json::{Value, json};
use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::path::{Path, PathBuf};
use std::time::Duration;
use support::harness::{Cluster, Layout, Port, Proxy};
use swarm::{Edge, Fault, Setup};

/// The prefix under which `GUEST` imports `$JS.API.`.
const IMPORTED_API: &str = "imported.API.";
/// What a client publishes to, besides the API. `reach.>` is for [`crate::processes`].
const SERVICES: [&str; 6] = ["A.>", "B.>", "$JS.ACK.>", "$JS.FC.>", "$JS.SNAPSHOT.>", "reach.>"];
/// What a client subscribes to, besides the replies to its requests.
const DELIVERIES: [&str; 2] = ["push.>", "_INBOX.backup.>"];
const USERS: [(&str, &str); 4] =
    [("A", "a"), ("GUEST", "guest"), ("DEVICES", "device"), ("SYS", "sys")];

/// Only the servers of the hub have JetStream and imports.
fn accounts(is_hub: bool) -> String {
    let mut accounts = json!({});
    for (account, user) in USERS {
        accounts[account] = json!({ "users": [{ "user": user, "password": "p" }] });
    }
    if is_hub {
        let of_a = |subject| json!({ "account": "A", "subject": subject });
        let mut exports = vec![json!({ "service": "$JS.API.>", "response": "stream" })];
        let to = format!("{IMPORTED_API}>");
        let mut imports = vec![json!({ "service": of_a("$JS.API.>"), "to": to })];
        for (kind, subjects) in [("service", &SERVICES[..]), ("stream", &DELIVERIES[..])] {
            exports.extend(subjects.iter().map(|subject| json!({ kind: subject })));
            imports.extend(subjects.iter().map(|subject| json!({ kind: of_a(subject) })));
        }
        accounts["A"]["exports"] = exports.into();
        accounts["GUEST"]["imports"] = imports.into();
        accounts["A"]["jetstream"] = true.into();
        accounts["DEVICES"]["jetstream"] = true.into();
    }
    // Use a long login timeout, or a server would close the connections that waited for their login
    // while it was paused.
    format!("accounts {accounts}\nsystem_account: SYS\nauthorization {{ timeout: 60 }}")
}

pub struct Topology {
    pub setup: Setup,
    /// The binary of all servers, if that is not this server's.
    pub peer: Option<PathBuf>,
    /// The servers with JetStream, and then the server behind the gateway.
    hub: Cluster,
    leaf: Cluster,
    /// The leafnode port of each server with JetStream, and the proxy in front of that port.
    leaf_links: Vec<(Port, Proxy)>,
    mqtt_ports: Vec<Port>,
    /// The fault of each server, and whether cut links fall silent instead of closing.
    faults: BTreeMap<usize, (Fault, bool)>,
}

impl Topology {
    /// Starts the servers, and waits until the hub is ready.
    pub fn start(setup: &Setup, peer: Option<&Path>) -> Topology {
        file_size::survive_limits();
        let has_gateway = setup.edges.contains(&Edge::Gateway);
        let hub = Cluster::plan(Layout {
            sizes: if has_gateway { vec![setup.servers, 1] } else { vec![setup.servers] },
            proxied: setup.servers > 1,
            gateway_delay: has_gateway.then_some(Duration::ZERO),
            accounts: accounts(true),
            ..Layout::of(0)
        });
        let leaves = usize::from(setup.edges.contains(&Edge::Leafnode));
        let leaf = Cluster::plan(Layout { accounts: accounts(false), ..Layout::of(leaves) });
        let link = |port: Port| {
            let proxy = Proxy::to(port.address);
            (port, proxy)
        };
        let mut topology = Topology {
            setup: setup.clone(),
            peer: peer.map(Path::to_owned),
            leaf_links: (0..leaves * setup.servers).map(|_| link(Port::reserve())).collect(),
            mqtt_ports: (0..setup.servers + setup.edges.len()).map(|_| Port::reserve()).collect(),
            hub,
            leaf,
            faults: BTreeMap::new(),
        };

        topology.all().for_each(|server| topology.configure(server));
        topology.hub.start_all();
        topology.leaf.start_all();
        topology
    }

    fn configure(&mut self, server: usize) {
        let (setup, edge) = (&self.setup, self.edge(server));
        let domain = if self.leaf_links.is_empty() { "" } else { "domain: hub" };
        let mut jetstream = format!("{domain}\n");
        if self.peer.is_none() {
            jetstream += &format!("shards: {}\n", 1 + setup.extra_shards);
        }
        if setup.sync_interval {
            jetstream += "sync_interval: 2s\n";
        }
        // Each server has its own key, and the fourth server does not encrypt.
        let cipher = [Some("chacha"), Some("aes"), Some("chacha"), None][server % 4];
        if let Some(cipher) = cipher.filter(|_| setup.encrypted) {
            jetstream += &format!("key: secret{server}\ncipher: {cipher}\n");
        }

        let mut extra = format!(
            "server_tags: [s{server}]\n\
             mqtt {{ listen: \"{}\", ack_wait: 4s, stream_replicas: {}\n{} }}\n",
            self.mqtt_ports[server].address,
            setup.servers.min(3),
            if edge == Some(Edge::Leafnode) { "js_domain: hub" } else { "" },
        );
        extra += &match (edge, self.leaf_links.get(server)) {
            (Some(Edge::Leafnode), _) => self.remotes(),
            (Some(Edge::Gateway), _) => format!("jetstream {{ enabled: false\n{domain} }}"),
            (None, Some((port, _))) => {
                format!("leafnodes {{ listen: \"{}\", no_advertise: true }}", port.address)
            }
            (None, None) => String::new(),
        };

        let is_clustered = setup.servers > 1 && edge != Some(Edge::Leafnode);
        let peer = self.peer.clone();
        let (cluster, n) = self.locate_mut(server);
        let node = &mut cluster.nodes[n];
        node.program = peer.or(node.program.take());
        node.name = format!("s{server}");
        node.extra = extra;
        node.jetstream = jetstream;
        node.has_jetstream = edge.is_none();
        node.is_clustered = is_clustered;
    }

    fn remotes(&self) -> String {
        let shared = USERS.iter().filter(|(account, _)| *account != "SYS");
        let remotes = shared.map(|(account, user)| {
            let proxies = self.leaf_links.iter().map(|(_, proxy)| proxy.address);
            let urls: Value = proxies.map(|at| format!("nats://{user}:p@{at}")).collect();
            json!({ "urls": urls, "account": account })
        });
        format!("leafnodes {{ reconnect: \"250ms\", remotes: {} }}", Value::from_iter(remotes))
    }

    /// The numbers of all servers, with the edges.
    pub fn all(&self) -> std::ops::Range<usize> {
        0..self.mqtt_ports.len()
    }

    fn edge(&self, server: usize) -> Option<Edge> {
        self.setup.edges.get(server.checked_sub(self.setup.servers)?).copied()
    }

    /// The cluster of the harness that has a server, and the server's number there.
    pub fn locate(&self, server: usize) -> (&Cluster, usize) {
        match self.edge(server) {
            Some(Edge::Leafnode) => (&self.leaf, 0),
            _ => (&self.hub, server.min(self.setup.servers)),
        }
    }

    fn locate_mut(&mut self, server: usize) -> (&mut Cluster, usize) {
        match self.edge(server) {
            Some(Edge::Leafnode) => (&mut self.leaf, 0),
            _ => (&mut self.hub, server.min(self.setup.servers)),
        }
    }

    pub fn client_address(&self, server: usize) -> SocketAddr {
        let (cluster, n) = self.locate(server);
        cluster.nodes[n].client_port.address
    }

    pub fn mqtt_addresses(&self) -> Vec<SocketAddr> {
        self.mqtt_ports.iter().map(|port| port.address).collect()
    }

    /// The user of the application's clients on a server, and their prefix of the API.
    pub fn access(&self, server: usize) -> (&'static str, &'static str) {
        match self.edge(server) {
            _ if self.setup.importers.contains(&server) => ("guest", IMPORTED_API),
            Some(Edge::Leafnode) => ("a", "$JS.hub.API."),
            _ => ("a", "$JS.API."),
        }
    }

    pub fn accepts_clients(&self, server: usize) -> bool {
        let fault = self.faults.get(&server).map(|(fault, _)| *fault);
        self.all().contains(&server)
            && !matches!(fault, Some(Fault::Stop | Fault::Kill | Fault::Pause | Fault::LameDuck))
    }

    /// A document of the monitoring port of a running server.
    pub fn monitor(&self, server: usize, path: &str) -> Value {
        let (cluster, n) = self.locate(server);
        cluster[n].monitor(path)
    }

    pub fn begin_fault(&mut self, server: usize, fault: Fault, is_silent: bool) {
        self.faults.insert(server, (fault, is_silent));
        let (cluster, n) = self.locate_mut(server);
        match fault {
            Fault::Stop => cluster.stop(n),
            Fault::LameDuck => cluster[n].signal("USR2"),
            Fault::Kill => cluster.kill(n),
            Fault::Pause => cluster.pause(n),
            Fault::FullDisk => file_size::forbid_writes(cluster[n].pid(), true),
            Fault::Isolate | Fault::CutLink => self.cut_links(),
            _ => panic!("real processes have no fault {fault:?}"),
        }
    }

    pub fn end_fault(&mut self, server: usize, fault: Fault) {
        self.faults.remove(&server);
        let (cluster, n) = self.locate_mut(server);
        match fault {
            Fault::Stop | Fault::Kill => cluster.launch(n),
            Fault::LameDuck => {
                // Use SIGINT, because a server ignores SIGTERM in lame duck mode. The server may
                // already have exited.
                cluster[n].signal("INT");
                cluster.wait_for_exit(n);
                cluster.launch(n);
            }
            Fault::Pause => cluster.resume(n),
            Fault::FullDisk => file_size::forbid_writes(cluster[n].pid(), false),
            _ => {
                self.hub.heal();
                self.leaf_links.iter().for_each(|(_, proxy)| proxy.heal());
                self.cut_links();
            }
        }
    }

    /// Cuts the links of all current faults. An edge loses all its links, and a gateway is never silent.
    fn cut_links(&self) {
        for (&server, &(fault, is_silent)) in &self.faults {
            let next = (server + 1) % self.setup.servers;
            match (self.edge(server), fault) {
                _ if !matches!(fault, Fault::Isolate | Fault::CutLink) => {}
                (Some(Edge::Gateway), _) => self.hub.cut_gateways(),
                (Some(Edge::Leafnode), _) => {
                    let cut = if is_silent { Proxy::stall } else { Proxy::cut };
                    self.leaf_links.iter().for_each(|(_, proxy)| cut(proxy));
                }
                (None, Fault::Isolate) if is_silent => self.hub.stall(&[server]),
                (None, Fault::Isolate) => self.hub.partition(&[server]),
                (None, _) if is_silent => self.hub.stall_between(server, next),
                (None, _) => self.hub.cut_between(server, next),
            }
        }
    }
}
