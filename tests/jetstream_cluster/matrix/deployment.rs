//! The servers of each topology.

use crate::domains::{leaves, remotes};
use crate::leafnodes::{listening, through};
use nats_base::jwt::account::JetStreamLimits;
use serde_json::{Value, json};
use std::sync::Once;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;
use support::harness::{Client, Cluster, Layout, Port, Proxy, eventually, peer_program_of};
use support::mqtt_wire::{Device, Hello};
use support::realm::{Realm, Tenant};

/// The client is always on server 0. The numbers are those of `NATS_PEERS`.
#[derive(Clone, Copy, PartialEq, Eq)]
pub enum Topology {
    Single,
    /// A cluster of three, in which server 0 leads nothing that is replicated.
    Follower,
    /// Servers 0 and 1 are 10 ms away from the cluster of 2, 3 and 4, which has the streams.
    Gateway,
    /// Like `Gateway`, but 0 and 1 have no JetStream, and streams have no placement.
    WithoutJetStream,
    /// Server 0 has the domain `edge`, and is a leafnode of server 1. Servers 1, 2 and 3 form the
    /// domain `hub`.
    Leafnode,
    /// Like `Follower`, with accounts and users from JWTs.
    Operator,
}

/// Where a client connects.
#[derive(Clone, Copy)]
pub enum Side {
    /// Server 0.
    Near,
    /// The last server, which is in the cluster of the streams.
    Far,
}

pub struct Deployment {
    pub topology: Topology,
    /// All servers except a leafnode.
    pub cluster: Cluster,
    leaf: Option<Cluster>,
    leaf_proxy: Option<Proxy>,
    mqtt_streams: Once,
    names: AtomicU64,
}

/// On a busy machine, the default timeout would refuse subscriptions.
const MQTT: &str = "mqtt { listen: \"127.0.0.1:-1\", js_api_timeout: \"15s\" }";
/// The server tag of [`Deployment::victim`].
pub const VICTIM_TAG: &str = "victim";

impl Deployment {
    pub fn start(topology: Topology) -> Deployment {
        Deployment::new(topology, false)
    }

    /// A deployment that can [reconnect](Deployment::reconnect).
    pub fn with_proxies(topology: Topology) -> Deployment {
        Deployment::new(topology, true)
    }

    fn new(topology: Topology, proxied: bool) -> Deployment {
        let start = |mut cluster: Cluster| {
            let victim = cluster.nodes.len() - 2;
            cluster.nodes[victim].extra += &format!("\nserver_tags: [{VICTIM_TAG}]");
            cluster.start_all();
            cluster
        };
        let three = Layout { extra: MQTT.to_owned(), ..Layout::of(3) };
        let (mut leaf, mut leaf_proxy) = (None, None);
        let cluster = match topology {
            Topology::Single => {
                let mut single = Cluster::plan(Layout { sizes: vec![1], ..three });
                single.nodes[0].is_clustered = false;
                single.start_all();
                single
            }
            Topology::Follower => start(Cluster::plan(Layout { proxied, ..three })),
            Topology::Gateway | Topology::WithoutJetStream => {
                let gateway_delay = Some(Duration::from_millis(10));
                let mut both = Cluster::plan(Layout { sizes: vec![2, 3], gateway_delay, ..three });
                (0..2).for_each(|n| both.nodes[n].has_jetstream = topology == Topology::Gateway);
                start(both)
            }
            Topology::Leafnode => {
                let port = Port::reserve();
                let mut hub =
                    Cluster::plan(Layout { jetstream: "domain: hub".to_owned(), ..three });
                hub.nodes[0].extra = listening(&port);
                for (node, n) in hub.nodes.iter_mut().zip(1..) {
                    (node.name, node.program) = (format!("S{n}"), peer_program_of(n));
                }
                let hub = start(hub);
                let mut extra = format!("{MQTT}\n{}", remotes(&port, &[("a", "A")], ""));
                if proxied {
                    extra = through(&extra, &port, leaf_proxy.insert(Proxy::to(port.address)));
                }
                let leaf = leaf.insert(leaves(1, "domain: edge", extra));
                leaf.nodes[0].is_clustered = false;
                leaf.start_all();
                hub
            }
            Topology::Operator => {
                let mut tenant = Tenant::new("A");
                tenant.claims.account.limits.jetstream = JetStreamLimits {
                    memory_storage: 64 << 20,
                    disk_storage: 256 << 20,
                    ..JetStreamLimits::default()
                };
                Cluster::start_with(three.signed(&Realm::new(), &tenant))
            }
        };
        if topology != Topology::Single {
            cluster.move_meta_leader_to(cluster.nodes.len() - 1);
        }
        let deployment = Deployment {
            topology,
            cluster,
            leaf,
            leaf_proxy,
            mqtt_streams: Once::new(),
            names: 0.into(),
        };
        deployment.client(Side::Near).api_ok("INFO", Value::Null);
        deployment
    }

    /// The index in [`Deployment::cluster`] of the server before the last. That server is on the far
    /// side, and is not the meta leader.
    pub fn victim(&self) -> usize {
        self.cluster.nodes.len() - 2
    }

    /// Closes the links between server 0 and the far side, and lets the servers connect again.
    pub fn reconnect(&self) {
        match &self.leaf_proxy {
            Some(proxy) => proxy.cut(),
            None if self.topology == Topology::Follower => self.cluster.partition(&[0]),
            None => self.cluster.cut_gateways(),
        }
        self.leaf_proxy.iter().for_each(Proxy::heal);
        self.cluster.heal();
    }

    /// A name that no other case uses.
    pub fn new_name(&self) -> String {
        format!("N{}", self.names.fetch_add(1, Ordering::Relaxed))
    }

    /// The domain of the streams, if clients have to name it.
    pub fn domain(&self) -> Option<&'static str> {
        self.leaf.as_ref().map(|_| "hub")
    }

    /// The members of a stream's configuration that put it on the far side.
    pub fn placement(&self) -> Value {
        match self.topology {
            Topology::Single => json!({ "num_replicas": 1 }),
            Topology::Gateway => json!({ "num_replicas": 3, "placement": { "cluster": "C1" } }),
            _ => json!({ "num_replicas": 3 }),
        }
    }

    /// Moves the leadership of a new asset (`S`, or `S.c`), whose info is given, away from server
    /// 0.
    pub fn lead_elsewhere(&self, asset: &str, info: &Value) {
        if info["cluster"]["leader"] == "S0" && info["cluster"]["replicas"].is_array() {
            self.cluster.settled_peers(asset, 3);
            self.cluster.make_leader(asset, 1);
        }
    }

    fn server(&self, side: Side) -> (&Cluster, usize) {
        match side {
            Side::Near => (self.leaf.as_ref().unwrap_or(&self.cluster), 0),
            Side::Far => (&self.cluster, self.cluster.nodes.len() - 1),
        }
    }

    /// A client that uses the JetStream of its own server.
    pub fn local_client(&self, side: Side) -> Client {
        let (cluster, n) = self.server(side);
        cluster.client(n)
    }

    /// A client that uses the JetStream of the far side.
    pub fn client(&self, side: Side) -> Client {
        let client = self.local_client(side);
        match self.domain() {
            Some(domain) => client.in_domain(domain),
            None => client,
        }
    }

    /// Waits until all servers know the subscriptions that have been made on one side. Links
    /// propagate interest in order, so if a later subscription works, the earlier subscriptions
    /// have arrived.
    pub fn wait_for_interest(&self, side: Side) {
        let (mut subscriber, probe) = (self.client(side), self.new_name());
        subscriber.subscribe(&probe);
        for cluster in self.leaf.iter().chain([&self.cluster]) {
            for (n, node) in cluster.nodes.iter().enumerate() {
                let mut publisher = cluster.client(n);
                eventually("interest", || {
                    publisher.send(&probe, "", &[], node.name.as_bytes());
                    std::iter::from_fn(|| subscriber.try_next_message(Duration::from_millis(100)))
                        .find(|message| message.text() == node.name)
                        .ok_or_else(|| format!("not on {}", node.name))
                });
            }
        }
    }

    /// An MQTT client.
    pub fn device(&self, side: Side, hello: Hello) -> Device {
        let with_login = |hello: Hello| {
            hello.user("a", self.cluster.layout.tokens.get("a").map_or("p", String::as_str))
        };
        // The first device of a domain decides where the MQTT streams are placed, so connect on the
        // far side first.
        self.mqtt_streams.call_once(|| {
            for side in [Side::Far, Side::Near] {
                let (cluster, n) = self.server(side);
                crate::mqtt::connect(cluster, n, &with_login(Hello::clean(&self.new_name())))
                    .leave();
                self.wait_for_interest(side);
            }
        });
        let (cluster, n) = self.server(side);
        Device::connect(&cluster[n], &with_login(hello))
    }
}
