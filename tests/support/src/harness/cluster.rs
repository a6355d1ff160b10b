//! The servers of a test: their configurations, and the operations on them.

use super::{Client, Port, Proxy, contains, eventually};
use crate::Server;
use crate::realm::{Realm, Tenant};
use serde_json::{Value, json};
use std::collections::{BTreeMap, BTreeSet};
use std::path::PathBuf;
use std::time::Duration;

/// The accounts of a [`Layout`] that names no others. Every password is `p`.
pub const ACCOUNTS: &str = "accounts {
  SYS { users: [{ user: sys, password: p }] }
  A { jetstream: enabled, users: [{ user: a, password: p }] }
}
system_account: SYS
no_auth_user: a";

/// The default pool of three, and the route of the system account.
const ROUTES_TO_A_PEER: usize = 4;

/// The other server binaries that `NATS_PEER_BIN` names.
pub fn peer_programs() -> Vec<PathBuf> {
    std::env::var_os("NATS_PEER_BIN").iter().flat_map(std::env::split_paths).collect()
}

/// The binary of the server with that number, if `NATS_PEERS` lists it.
pub fn peer_program_of(n: usize) -> Option<PathBuf> {
    let peers = std::env::var("NATS_PEERS").unwrap_or_default();
    let place = peers.split(',').position(|number| number.parse() == Ok(n))?;
    peer_programs().into_iter().cycle().nth(place)
}

/// Returns whether `NATS_CASES` is unset, or lists a text (`move,_01`) that the name of this case
/// contains.
pub fn is_wanted(case: &str) -> bool {
    std::env::var("NATS_CASES").unwrap_or_default().split(',').any(|part| case.contains(part))
}

/// What a cluster looks like. Changes take effect when a server starts.
#[derive(Clone)]
pub struct Layout {
    /// The number of servers in each cluster. Several clusters (`C0`, `C1`, …) are joined by
    /// gateways.
    pub sizes: Vec<usize>,
    /// Whether routes go through proxies, which [`Cluster::partition`] needs.
    pub proxied: bool,
    /// The delay that the proxies of routes add in each direction.
    pub route_delay: Duration,
    /// If set, gateways go through proxies that add this delay in each direction.
    pub gateway_delay: Option<Duration>,
    /// Accounts and users.
    pub accounts: String,
    /// In operator mode, the bearer tokens that stand for user names.
    pub tokens: BTreeMap<&'static str, String>,
    /// Added to every `jetstream` block.
    pub jetstream: String,
    /// The environment variables of every server.
    pub variables: &'static [(&'static str, &'static str)],
    /// Added to every configuration.
    pub extra: String,
}

impl Layout {
    /// One cluster of that many servers.
    pub fn of(size: usize) -> Layout {
        Layout {
            sizes: vec![size],
            proxied: false,
            route_delay: Duration::ZERO,
            gateway_delay: None,
            accounts: ACCOUNTS.to_owned(),
            tokens: BTreeMap::new(),
            variables: &[],
            jetstream: String::new(),
            extra: String::new(),
        }
    }

    /// This layout in operator mode, with `tenant` in place of the account `A`.
    pub fn signed(self, realm: &Realm, tenant: &Tenant) -> Layout {
        let bearer = |of: &Tenant| of.user_with(|claims| claims.user.bearer_token = true).jwt;
        let tokens = [("a", bearer(tenant)), ("sys", bearer(&realm.system))].into();
        Layout { accounts: realm.memory(&[tenant]).replace("debug: true", ""), tokens, ..self }
    }
}

/// One server, running or not.
pub struct Node {
    pub name: String,
    /// The name of its cluster.
    pub cluster: String,
    /// Added to its configuration.
    pub extra: String,
    /// Added to its `jetstream` block.
    pub jetstream: String,
    /// Whether it has a `jetstream` block.
    pub has_jetstream: bool,
    /// Whether it has a `cluster` block.
    pub is_clustered: bool,
    /// Another binary than the server under test.
    pub program: Option<PathBuf>,
    pub store: tempfile::TempDir,
    pub client_port: Port,
    pub route_port: Port,
    pub gateway_port: Port,
    gateway_proxy: Option<Proxy>,
    http_port: Port,
    server: Option<Server>,
    is_paused: bool,
    /// What its earlier processes logged.
    earlier_log: Vec<String>,
}

impl Node {
    /// Where other clusters connect to it.
    fn gateway_address(&self) -> std::net::SocketAddr {
        self.gateway_proxy.as_ref().map_or(self.gateway_port.address, |proxy| proxy.address)
    }
}

/// See the module [`super`].
pub struct Cluster {
    pub layout: Layout,
    pub nodes: Vec<Node>,
    /// The proxies, by dialing server and dialed server.
    proxies: BTreeMap<(usize, usize), Proxy>,
    /// The address that proxied servers advertise, so that gossip cannot bypass the proxies.
    nowhere: Port,
}

impl std::ops::Index<usize> for Cluster {
    type Output = Server;

    fn index(&self, n: usize) -> &Server {
        self.nodes[n].server.as_ref().expect("the server runs")
    }
}

impl Cluster {
    /// Starts one cluster of that many servers, and waits until it can place streams on all of
    /// them.
    pub fn start(size: usize) -> Cluster {
        Cluster::start_with(Layout::of(size))
    }

    /// Like `start`, with routes that [`Cluster::partition`] can cut.
    pub fn start_proxied(size: usize) -> Cluster {
        Cluster::start_with(Layout { proxied: true, ..Layout::of(size) })
    }

    /// Like `start`, for any layout.
    pub fn start_with(layout: Layout) -> Cluster {
        let mut cluster = Cluster::plan(layout);
        cluster.start_all();
        cluster
    }

    /// A cluster whose servers do not run yet, so that a test can change [`Cluster::nodes`] first.
    pub fn plan(layout: Layout) -> Cluster {
        let sizes = layout.sizes.clone();
        let nowhere = Port::reserve();
        let mut cluster = Cluster { layout, nodes: Vec::new(), proxies: BTreeMap::new(), nowhere };
        for (number, size) in sizes.into_iter().enumerate() {
            for _ in 0..size {
                cluster.add(&format!("C{number}"));
            }
        }
        cluster
    }

    /// Adds a server that does not run yet; returns its number.
    pub fn add(&mut self, cluster: &str) -> usize {
        let n = self.nodes.len();
        let gateway_port = Port::reserve();
        let proxy = |delay| Proxy::with_delay(gateway_port.address, delay);
        self.nodes.push(Node {
            name: format!("S{n}"),
            cluster: cluster.to_owned(),
            extra: String::new(),
            jetstream: String::new(),
            has_jetstream: true,
            is_clustered: true,
            program: peer_program_of(n),
            store: tempfile::tempdir().expect("a directory"),
            client_port: Port::reserve(),
            route_port: Port::reserve(),
            gateway_proxy: self.layout.gateway_delay.map(proxy),
            gateway_port,
            http_port: Port::reserve(),
            server: None,
            is_paused: false,
            earlier_log: Vec::new(),
        });
        if self.layout.proxied {
            for (from, to) in (0..n).flat_map(|other| [(n, other), (other, n)]) {
                let target = self.nodes[to].route_port.address;
                self.proxies.insert((from, to), Proxy::with_delay(target, self.layout.route_delay));
            }
        }
        n
    }

    /// The configuration of a server.
    pub fn config(&self, n: usize) -> String {
        let (node, Layout { accounts, jetstream, extra, .. }) = (&self.nodes[n], &self.layout);
        let mut text = format!(
            "server_name: {}\nlisten: \"{}\"\nhttp: \"{}\"\n{accounts}\n{extra}\n{}\n{}\n",
            node.name,
            node.client_port.address,
            node.http_port.address,
            node.extra,
            std::env::var("NATS_TEST_CONFIG").unwrap_or_default(),
        );
        if node.has_jetstream {
            let (store, own) = (node.store.path().display(), &node.jetstream);
            text += &format!("jetstream {{\n store_dir: \"{store}\"\n {jetstream}\n {own}\n}}\n");
        }
        if node.is_clustered {
            text += &self.cluster_block(n);
            text += &self.gateway_block(n);
        }
        text
    }

    fn cluster_block(&self, n: usize) -> String {
        let node = &self.nodes[n];
        let members = self.nodes.iter().enumerate().filter(|(_, to)| to.cluster == node.cluster);
        // A new meta group expects as many members as the server has configured routes, including
        // the route to itself.
        let routes = members.map(|(m, to)| {
            let proxy = self.proxies.get(&(n, m));
            format!("\"nats://{}\"", proxy.map_or(to.route_port.address, |proxy| proxy.address))
        });
        let advertise = format!("advertise: \"{}\"", self.nowhere.address);
        format!(
            "cluster {{\n name: {}\n listen: \"{}\"\n routes: [{}]\n {}\n}}\n",
            node.cluster,
            node.route_port.address,
            routes.collect::<Vec<_>>().join(", "),
            if self.layout.proxied { advertise.as_str() } else { "" },
        )
    }

    fn gateway_block(&self, n: usize) -> String {
        let names: BTreeSet<&String> = self.nodes.iter().map(|node| &node.cluster).collect();
        if names.len() == 1 {
            return String::new();
        }
        let remotes = names.iter().map(|name| {
            let members = self.nodes.iter().filter(|node| node.cluster == **name);
            let urls: Vec<String> =
                members.map(|node| format!("\"nats://{}\"", node.gateway_address())).collect();
            format!("{{ name: {name}, urls: [{}] }}", urls.join(", "))
        });
        format!(
            "gateway {{\n name: {}\n listen: \"{}\"\n advertise: \"{}\"\n gateways: [{}]\n}}\n",
            self.nodes[n].cluster,
            self.nodes[n].gateway_port.address,
            self.nodes[n].gateway_address(),
            remotes.collect::<Vec<_>>().join(", "),
        )
    }

    /// Starts the servers that do not run, and waits until the cluster is ready.
    pub fn start_all(&mut self) {
        for n in 0..self.nodes.len() {
            if self.nodes[n].server.is_none() {
                self.launch(n);
            }
        }
        self.wait_until_ready();
    }

    /// Starts a server, and waits only until it accepts clients.
    pub fn launch(&mut self, n: usize) {
        assert!(self.nodes[n].server.is_none(), "server {n} runs");
        let config = self.config(n);
        let node = &mut self.nodes[n];
        node.server = Some(Server::start_program_with_variables(
            node.program.as_deref(),
            self.layout.variables,
            &config,
        ));
    }

    /// Kills a server if it runs, and starts it with the same directory and ports.
    pub fn restart(&mut self, n: usize) {
        self.kill(n);
        self.launch(n);
    }

    /// Has a server load its configuration as it is now.
    pub fn reload(&self, n: usize) {
        std::fs::write(self[n].path("server.conf"), self.config(n)).expect("configuration file");
        self[n].reload_file().expect("the reload succeeds");
    }

    /// `kill -9`.
    pub fn kill(&mut self, n: usize) {
        let node = &mut self.nodes[n];
        node.earlier_log.extend(node.server.take().iter().flat_map(Server::log_lines));
        node.is_paused = false;
    }

    /// Shuts a server down gracefully.
    pub fn stop(&mut self, n: usize) {
        self[n].signal("TERM");
        self.wait_for_exit(n);
    }

    /// Waits until a server ends by itself.
    pub fn wait_for_exit(&mut self, n: usize) {
        self.nodes[n].server.as_mut().expect("the server runs").wait_for_exit();
        self.kill(n);
    }

    /// Kills a server and empties its store directory.
    pub fn wipe(&mut self, n: usize) {
        self.kill(n);
        self.nodes[n].store = tempfile::tempdir().expect("a directory");
    }

    /// `kill -STOP`.
    pub fn pause(&mut self, n: usize) {
        self[n].signal("STOP");
        self.nodes[n].is_paused = true;
    }

    /// `kill -CONT`.
    pub fn resume(&mut self, n: usize) {
        self[n].signal("CONT");
        self.nodes[n].is_paused = false;
    }

    /// The proxies between the servers of `side` and all others.
    fn border(&self, side: &[usize]) -> impl Iterator<Item = &Proxy> {
        assert!(self.layout.proxied, "the routes do not go through proxies");
        let crosses = |(from, to): &(usize, usize)| side.contains(from) != side.contains(to);
        self.proxies.iter().filter(move |(ends, _)| crosses(ends)).map(|(_, proxy)| proxy)
    }

    /// Closes the routes between the servers of `side` and all others, and keeps them closed.
    pub fn partition(&self, side: &[usize]) {
        self.border(side).for_each(Proxy::cut);
    }

    /// Silences the routes between the servers of `side` and all others without closing them.
    pub fn stall(&self, side: &[usize]) {
        self.border(side).for_each(Proxy::stall);
    }

    /// Closes only the routes between two servers, and keeps them closed.
    pub fn cut_between(&self, a: usize, b: usize) {
        [(a, b), (b, a)].iter().for_each(|ends| self.proxies[ends].cut());
    }

    /// Silences only the routes between two servers, without closing them.
    pub fn stall_between(&self, a: usize, b: usize) {
        [(a, b), (b, a)].iter().for_each(|ends| self.proxies[ends].stall());
    }

    fn gateway_proxies(&self) -> impl Iterator<Item = &Proxy> {
        self.nodes.iter().filter_map(|node| node.gateway_proxy.as_ref())
    }

    /// Closes all gateway connections, and keeps them closed.
    pub fn cut_gateways(&self) {
        assert!(self.layout.gateway_delay.is_some(), "the gateways do not go through proxies");
        self.gateway_proxies().for_each(Proxy::cut);
    }

    /// Ends partitions and stalls.
    pub fn heal(&self) {
        self.proxies.values().chain(self.gateway_proxies()).for_each(Proxy::heal);
    }

    /// The servers that run and are not paused.
    pub fn running(&self) -> Vec<usize> {
        let runs = |n: &usize| self.nodes[*n].server.is_some() && !self.nodes[*n].is_paused;
        (0..self.nodes.len()).filter(runs).collect()
    }

    /// A running server that is not one of these.
    pub fn other_than(&self, these: &[usize]) -> usize {
        self.running().into_iter().find(|n| !these.contains(n)).expect("another server")
    }

    /// The number of the server with that name.
    pub fn number_of(&self, name: &Value) -> Option<usize> {
        self.nodes.iter().position(|node| *name == node.name)
    }

    /// A client of the account `A`.
    pub fn client(&self, n: usize) -> Client {
        self.client_as(n, "a")
    }

    /// A client of the system account.
    pub fn system(&self, n: usize) -> Client {
        self.client_as(n, "sys")
    }

    /// A client with that user.
    pub fn client_as(&self, n: usize, user: &str) -> Client {
        match self.layout.tokens.get(user) {
            Some(token) => Client::connect_with(self[n].address(), json!({ "jwt": token })),
            None => Client::connect(self[n].address(), user),
        }
    }

    /// Waits until all links are up, and every running server with JetStream knows the others and
    /// gets replies from a meta leader.
    pub fn wait_until_ready(&self) {
        for n in self.running() {
            if self.nodes[n].is_clustered {
                self.wait_for_routes(n);
                self.wait_for_gateways(n);
            }
            if self.nodes[n].has_jetstream {
                self.wait_for_meta_leader(n);
                self.client(n).api("INFO", Value::Null);
                self.wait_for_members(n);
            }
        }
    }

    /// `meta_cluster` of a server's `/jsz`; an error while its JetStream does not answer.
    fn meta_report(&self, n: usize) -> Result<Value, String> {
        let jsz = self[n].monitor("/jsz");
        if jsz["error"].is_null() { Ok(jsz["meta_cluster"].clone()) } else { Err(jsz.to_string()) }
    }

    /// Waits until server `n` knows a meta leader. An earlier request would get no reply, and its
    /// client would wait for seconds.
    #[track_caller]
    fn wait_for_meta_leader(&self, n: usize) {
        eventually("a meta leader", || {
            let meta = self.meta_report(n)?;
            let has_leader = meta["leader"].as_str().is_some_and(|name| !name.is_empty());
            if meta.is_null() || has_leader { Ok(()) } else { Err(meta.to_string()) }
        });
    }

    /// The running servers besides `n` that have a `cluster` block.
    fn peers_of(&self, n: usize) -> impl Iterator<Item = &Node> {
        let others = self.running().into_iter().filter(move |other| *other != n);
        others.map(|other| &self.nodes[other]).filter(|node| node.is_clustered)
    }

    /// Waits for all routes of server `n`. JetStream needs only the system account's route, so it
    /// can be ready before other accounts are connected.
    fn wait_for_routes(&self, n: usize) {
        for peer in self.peers_of(n).filter(|peer| peer.cluster == self.nodes[n].cluster) {
            eventually("all routes", || {
                let routez = self[n].monitor("/routez");
                let routes = routez["routes"].as_array().into_iter().flatten();
                let count = routes.filter(|route| route["remote_name"] == peer.name).count();
                if count >= ROUTES_TO_A_PEER { Ok(()) } else { Err(routez.to_string()) }
            });
        }
    }

    fn wait_for_gateways(&self, n: usize) {
        for peer in self.peers_of(n).filter(|peer| peer.cluster != self.nodes[n].cluster) {
            self[n].wait_for_monitor("/gatewayz", |gatewayz| {
                gatewayz["outbound_gateways"][&peer.cluster].is_object()
            });
        }
    }

    /// Waits until the members are known. A meta leader needs only a quorum, and places nothing on
    /// a server that it has not heard from yet.
    fn wait_for_members(&self, n: usize) {
        for peer in self.peers_of(n).filter(|peer| peer.has_jetstream) {
            eventually("all members of the meta group", || {
                let meta = self.meta_report(n)?;
                let is_online =
                    |member: &Value| member["name"] == peer.name && member["offline"] != true;
                // A Go server lists the members only while it leads.
                let is_known =
                    meta["replicas"].as_array().is_none_or(|all| all.iter().any(is_online));
                if is_known { Ok(()) } else { Err(meta.to_string()) }
            });
        }
    }

    /// Waits until the other servers of `n`'s cluster know of a subscription that a client of `n`
    /// has made.
    #[track_caller]
    pub fn wait_for_interest(&self, n: usize, account: &str, subject: &str) {
        let others = self.running().into_iter().filter(|other| *other != n);
        for other in others.filter(|other| self.nodes[*other].cluster == self.nodes[n].cluster) {
            eventually(&format!("interest in {subject}"), || {
                let routez = self[other].monitor("/routez?subs=1");
                let routes = routez["routes"].as_array().into_iter().flatten();
                let found = routes
                    .filter(|route| route["remote_name"] == self.nodes[n].name)
                    // Only the system account has a route of its own.
                    .filter(|route| route["account"].is_string() == (account == "SYS"))
                    .filter_map(|route| route["subscriptions_list"].as_array())
                    .flatten()
                    .any(|known| known == subject);
                if found { Ok(()) } else { Err(format!("not on server {other}")) }
            });
        }
    }

    /// Waits until a running server says in its log that it is the meta leader, and has not heard
    /// of another since.
    #[track_caller]
    pub fn meta_leader(&self) -> usize {
        let leads = |n: &usize| {
            let mut lines = self[*n].log_lines().into_iter().rev();
            let last = lines.find(|line| line.contains("metadata leader"));
            last.is_some_and(|line| line.contains("Self is new"))
        };
        eventually("a meta leader", || {
            match self.running().into_iter().filter(leads).collect::<Vec<_>>()[..] {
                [leader] => Ok(leader),
                ref leaders => Err(format!("{leaders:?} lead")),
            }
        })
    }

    /// Hands the leadership of the meta group to a server.
    #[track_caller]
    pub fn move_meta_leader_to(&self, n: usize) {
        let body = json!({ "placement": { "preferred": self.nodes[n].name } });
        eventually("the preferred meta leader", || {
            if self.meta_leader() == n {
                return Ok(());
            }
            Err(self.system(n).try_api("META.LEADER.STEPDOWN", &body)?.to_string())
        });
    }

    /// Waits until a monitoring document of a server [contains] `expected`.
    #[track_caller]
    pub fn wait_for_monitor(&self, n: usize, path: &str, expected: Value) -> Value {
        eventually(&format!("{expected} in {path} of server {n}"), || {
            let found = self[n].monitor(path);
            if contains(&found, &expected) { Ok(found) } else { Err(found.to_string()) }
        })
    }

    /// Waits until the status page of server `n` lists no problem in the whole cluster.
    #[track_caller]
    pub fn wait_for_no_problems(&self, n: usize) {
        self.wait_for_monitor(n, "/statusz?list=problems", json!({ "problems": { "total": 0 } }));
    }

    /// The servers in the `cluster` object of an info, sorted.
    pub fn peers_in(&self, info: &Value) -> Vec<usize> {
        let replicas = info["cluster"]["replicas"].as_array().into_iter().flatten();
        let names = replicas.map(|replica| &replica["name"]).chain([&info["cluster"]["leader"]]);
        names.filter_map(|name| self.number_of(name)).collect::<BTreeSet<_>>().into_iter().collect()
    }

    /// Waits until an asset (`"S"`, or `"S.c"` for a consumer) has `count` peers, all current, and
    /// no change of peers under way; returns them, sorted.
    #[track_caller]
    pub fn settled_peers(&self, asset: &str, count: usize) -> Vec<usize> {
        self.settled_on(asset, |peers| peers.len() == count)
    }

    /// Like `settled_peers`, for any peers that `is` accepts.
    #[track_caller]
    pub fn settled_on(&self, asset: &str, is: impl Fn(&[usize]) -> bool) -> Vec<usize> {
        let kind = if asset.contains('.') { "CONSUMER" } else { "STREAM" };
        let info =
            self.client(self.other_than(&[])).api_until(&format!("{kind}.INFO.{asset}"), |info| {
                let mut replicas = info["cluster"]["replicas"].as_array().into_iter().flatten();
                info["cluster"]["leader"].is_string()
                    && info["cluster"]["desired"].is_null()
                    && replicas.all(|replica| replica["current"] == true)
                    && is(&self.peers_in(info))
            });
        self.peers_in(&info)
    }

    /// Makes a server the leader of a stream or consumer (`"S.c"`).
    #[track_caller]
    pub fn make_leader(&self, asset: &str, server: usize) {
        let kind = if asset.contains('.') { "CONSUMER" } else { "STREAM" };
        let (mut client, wanted) = (self.client(server), &self.nodes[server].name);
        eventually(&format!("{wanted} leads {asset}"), || {
            let info = client.try_api(&format!("{kind}.INFO.{asset}"), &Value::Null)?;
            if info["cluster"]["leader"] == *wanted {
                return Ok(());
            }
            let body = json!({ "placement": { "preferred": wanted } });
            client.try_api(&format!("{kind}.LEADER.STEPDOWN.{asset}"), &body)?;
            // Pause before retrying, because a step-down request during the election would only
            // start another election.
            std::thread::sleep(Duration::from_millis(500));
            Err(info["cluster"].to_string())
        });
    }

    /// Waits until a stream of the account `A` has a leader that runs; returns its number.
    #[track_caller]
    pub fn stream_leader(&self, stream: &str) -> usize {
        self.leader_in(&format!("STREAM.INFO.{stream}"))
    }

    /// Like `stream_leader`, for a consumer.
    #[track_caller]
    pub fn consumer_leader(&self, stream: &str, consumer: &str) -> usize {
        self.leader_in(&format!("CONSUMER.INFO.{stream}.{consumer}"))
    }

    #[track_caller]
    fn leader_in(&self, call: &str) -> usize {
        let mut client = self.client(self.other_than(&[]));
        eventually(&format!("a leader in {call}"), || {
            let info = client.try_api(call, &Value::Null)?;
            let leader = self.number_of(&info["cluster"]["leader"]);
            leader.filter(|n| self.running().contains(n)).ok_or_else(|| info.to_string())
        })
    }

    /// What all processes of a server have logged.
    pub fn whole_log(&self, n: usize) -> Vec<String> {
        let node = &self.nodes[n];
        let current = node.server.iter().flat_map(Server::log_lines);
        node.earlier_log.iter().cloned().chain(current).collect()
    }

    /// Waits until the log of a running server has a line with `text`; returns the line.
    #[track_caller]
    pub fn wait_for_log(&self, n: usize, text: &str) -> String {
        eventually(text, || {
            let line = self[n].log_lines().into_iter().find(|line| line.contains(text));
            line.ok_or_else(|| format!("not in the log of server {n}"))
        })
    }
}

impl Drop for Cluster {
    fn drop(&mut self) {
        for n in 0..self.nodes.len() {
            self.kill(n);
        }
        if std::thread::panicking() {
            for node in &self.nodes {
                let kept =
                    if std::env::var_os("NATS_WHOLE_LOGS").is_some() { usize::MAX } else { 200 };
                let skipped = node.earlier_log.len().saturating_sub(kept);
                eprintln!("---- {}\n{}", node.name, node.earlier_log[skipped..].join("\n"));
            }
        }
    }
}
