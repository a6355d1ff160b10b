//! The servers under attack, and the oracle.
//!
//! Servers 0 to 2 are a cluster and server 3 is behind a gateway; they are the JetStream domain
//! `hub`. Server 4 is a leafnode of server 0, and the domain `edge`. The tenant is the account `A`
//! and the victim `V`; they share one service and one stream subject. The tenant also has the
//! account `SMALL`, whose limits are cheap to exceed.

use super::connection::Connection;
use crate::domains::{leaves, remotes};
use nats_base::identity::name_hash;
use serde_json::{Value, json};
use std::net::SocketAddr;
use std::sync::{Arc, OnceLock};
use std::time::Duration;
use support::Server;
use support::harness::{Client, Cluster, Layout, Message, Port, error_code, eventually};
use support::mqtt_wire::{self, Device, Hello};

pub const SERVERS: usize = 5;
pub const EDGE: usize = 4;
/// The bytes that the account `SMALL` may store.
pub const SMALL_LIMIT: u64 = 2 << 20;

const ACCOUNTS: &str = r#"accounts {
  SYS { users: [{ user: sys, password: p }] }
  V {
    jetstream: enabled, users: [{ user: v, password: p }]
    exports: [{ service: shared.service }]
    imports: [{ stream: { account: A, subject: shared.stream } }]
  }
  SMALL { jetstream: { max_memory: 2MB, max_file: 2MB }, users: [{ user: small, password: p }] }
  A {
    exports: [{ stream: shared.stream }]
    imports: [{ service: { account: V, subject: shared.service } }]
    jetstream: { max_memory: 128MB, max_file: 512MB }
    users: [
      { user: a, password: p }
      { user: restricted, password: p, permissions: { publish: "ok.>", subscribe: "ok.>" } }
    ]
  }
}
system_account: SYS
no_auth_user: a"#;

/// The subject and payload of the victim's messages.
const SECRET: &str = "confidential";
/// The memory limit of each server: several times what a debug build needs when the tenant's memory
/// streams are full.
const MAX_RESIDENT_BYTES: u64 = 600 << 20;

/// What the tenant knows of the deployment.
pub struct Addresses {
    /// The client address of each server.
    pub clients: Vec<SocketAddr>,
    /// The MQTT addresses of the three servers of the cluster.
    pub mqtt: Vec<SocketAddr>,
    pub leafnodes: SocketAddr,
    /// The reply prefixes with which gateways route replies back to each server of the hub.
    pub gateway_replies: Vec<String>,
}

pub struct Deployment {
    hub: Cluster,
    edge: Cluster,
    leafnodes: Port,
    victim: Client,
    /// The victim's stream, as [`Deployment::victim_stream`] must find it.
    kept: Value,
    /// The first message that a subscriber should not have seen.
    leak: Arc<OnceLock<String>>,
    /// How many lines of each server's log were checked.
    checked_lines: [usize; SERVERS],
}

impl Deployment {
    pub fn start() -> Deployment {
        let leafnodes = Port::reserve();
        let mut hub = Cluster::plan(Layout {
            sizes: vec![3, 1],
            accounts: ACCOUNTS.to_owned(),
            jetstream: "domain: hub".to_owned(),
            // A link must not close just because the machine is busy.
            extra: "write_deadline: \"2m\"".to_owned(),
            ..Layout::of(0)
        });
        for node in &mut hub.nodes[..3] {
            node.extra = "mqtt { listen: \"127.0.0.1:-1\", stream_replicas: 3 }\n".to_owned();
        }
        hub.nodes[0].extra += &format!("leafnodes {{ listen: \"{}\" }}", leafnodes.address);
        hub.start_all();
        let remotes = remotes(&leafnodes, &[("a", "A"), ("v", "V")], "");
        let mut edge = leaves(1, "domain: edge", remotes);
        (edge.layout.accounts, edge.nodes[0].is_clustered) = (ACCOUNTS.to_owned(), false);
        edge.start_all();

        let mut victim = hub.client_as(1, "v");
        victim.create_stream(json!({ "name": "KEPT", "subjects": [SECRET], "num_replicas": 3 }));
        victim.create_stream(json!({ "name": "LIVE", "num_replicas": 3, "max_msgs": 1 }));
        victim.create_consumer("KEPT", json!({ "durable_name": "c" }));
        victim.publish(SECRET, SECRET);
        edge.client_as(0, "v").create_stream(json!({ "name": "LIVE_EDGE" }));
        let (kept, leak, checked_lines) = Default::default();
        let mut deployment = Deployment { hub, edge, leafnodes, victim, kept, leak, checked_lines };
        deployment.kept = deployment.victim_stream();
        deployment.watch();
        deployment
    }

    fn server(&self, n: usize) -> &Server {
        if n == EDGE { &self.edge[0] } else { &self.hub[n] }
    }

    pub fn addresses(&self) -> Addresses {
        let gateway_reply = |n: usize| {
            let id = super::values::text(&self.hub[n].connect().info["server_id"]);
            format!("_GR_.{}.{}.", name_hash(&self.hub.nodes[n].cluster, 6), name_hash(&id, 6))
        };
        Addresses {
            clients: (0..SERVERS).map(|n| self.server(n).address()).collect(),
            mqtt: (0..3).map(|n| mqtt_wire::port_of(&self.hub[n])).collect(),
            leafnodes: self.leafnodes.address,
            gateway_replies: (0..EDGE).map(gateway_reply).collect(),
        }
    }

    /// Waits until the servers are linked and serve MQTT, and subscribes in every account on each.
    fn watch(&mut self) {
        self.edge[0].wait_for_monitor("/leafz", |leafz| leafz["leafnodes"] == 2);
        // The tenant may break the leafnode connections that it opens itself. The edge's log shows
        // whether a real leafnode connection has closed.
        self.hub[0].allow_fault("lid:");
        eventually("the streams of MQTT", || {
            let mut device = Device::open(&self.hub[0]);
            device.send(Hello::clean("first").packet());
            device.packet().filter(|(_, body)| body[1] == 0).ok_or(String::new())
        });
        for n in 0..SERVERS {
            // This subscription also draws every message of the tenant over every link.
            self.forbid(n, "a", &[">"], |message| {
                let is_forged =
                    mentions(message, "boss") && message.json()["client"]["user"] == "boss";
                is_forged || message.subject.ends_with("locked") || mentions(message, SECRET)
            });
            self.forbid(n, "v", &[">"], |message| {
                let own = ["$JS.", "_INBOX.", "$SYS.ACCOUNT.V.", "LIVE"];
                let is_own = own.iter().any(|prefix| message.subject.starts_with(prefix))
                    && !mentions(message, "hostile");
                !is_own && !message.subject.starts_with("shared.")
            });
            // The system account carries the tenant's requests and replicas, but never on a subject
            // that the tenant chose.
            self.forbid(n, "sys", &["*", "hostile.>", "*.hostile"], |_| true);
        }
        // Skip the log so far: servers that dialed each other at the same time have closed their
        // duplicate links, which is not a finding.
        self.checked_lines = std::array::from_fn(|n| self.server(n).log_lines().len());
    }

    /// Subscribes until the server ends, and records a message that `is_leak` accepts.
    fn forbid(
        &self,
        n: usize,
        user: &'static str,
        subjects: &[&str],
        is_leak: fn(&Message) -> bool,
    ) {
        let mut client = Connection::login(self.server(n).address(), user);
        client.wait_forever();
        subjects.iter().for_each(|subject| client.send_line(&format!("SUB {subject} {subject}")));
        client.flush();
        let leak = self.leak.clone();
        std::thread::spawn(move || {
            if let Some(message) = std::iter::from_fn(|| client.read()).find(is_leak) {
                let (subject, text) = (&message.subject, message.text());
                leak.get_or_init(|| format!("{user} on server {n} got {subject:.100} {text:.400}"));
            }
        });
    }

    fn victim_stream(&mut self) -> Value {
        let info = self.victim.api("STREAM.INFO.KEPT", Value::Null);
        json!([info["error"], info["state"], info["created"], info["config"]["subjects"]])
    }

    /// Asserts that nothing has leaked, no link has closed, memory is bounded, and the victim's
    /// stream is intact.
    pub fn assert_isolated(&mut self) {
        self.assert_nothing_noticed();
        assert_eq!(self.victim_stream(), self.kept, "the victim's stream has changed");
        for n in [0, EDGE] {
            let usage = Client::connect(self.server(n).address(), "small").api("INFO", Value::Null);
            let used = ["memory", "storage"].map(|kind| super::values::number(&usage[kind]));
            assert!(used.iter().all(|it| *it <= SMALL_LIMIT), "over its limit: {used:?}");
        }
        self.assert_nothing_noticed();
    }

    fn assert_nothing_noticed(&mut self) {
        assert_eq!(self.leak.get(), None, "a leak");
        for n in 0..SERVERS {
            let lines = self.server(n).log_lines_after(self.checked_lines[n]);
            self.checked_lines[n] += lines.len();
            self.server(n).assert_no_fault_in(&lines);
            let links: &[&str] = if n == EDGE { &["Leafnode"] } else { &["Router", "Gateway"] };
            for line in lines.iter().filter(|line| !line.contains("Duplicate Route")) {
                let closes = |link: &&str| line.contains(&format!("{link} connection closed"));
                assert!(!links.iter().any(closes), "a link of server {n} has closed: {line}");
                assert!(!line.contains("critical write error"), "a store has failed: {line:.300}");
                if line.contains("[ERR]")
                    || (line.contains("[WRN]") && !line.contains("Healthcheck"))
                {
                    println!("  server {n}: {line:.300}");
                }
            }
            let resident = self.server(n).resident_bytes();
            assert!(resident < MAX_RESIDENT_BYTES, "server {n} takes {resident} bytes");
        }
    }

    /// Asserts that every server is healthy, including the tenant's assets, and serves the victim.
    pub fn assert_healthy(&mut self) {
        self.write_through_checkpoints();
        for n in 0..SERVERS {
            eventually(&format!("server {n} is healthy"), || {
                self.assert_nothing_noticed();
                let health = self.server(n).monitor("/healthz");
                if health["status"] == "ok" { Ok(()) } else { Err(health.to_string()) }
            });
            Client::connect(self.server(n).address(), "v").publish("LIVE", SECRET);
        }
        // Replicas would hide the loss of one server's files.
        for node in &self.hub.nodes[..3] {
            let has = |file| node.store.path().join("jetstream/V/streams/KEPT").join(file).exists();
            assert!(has("msgs") && !has("o.dat"), "the victim's files on {} changed", node.name);
        }
        self.victim.create_consumer("LIVE", json!({ "durable_name": "new", "num_replicas": 1 }));
        self.victim.api("CONSUMER.DELETE.LIVE.new", Value::Null);
        let stored = self.victim.api_ok("STREAM.MSG.GET.KEPT", json!({ "seq": 1 }));
        assert_eq!(stored["message"]["data"], data_encoding::BASE64.encode(SECRET.as_bytes()));
        self.assert_isolated();
    }

    /// The victim erases a message in each domain, and writes again. An erasure waits for a journal
    /// checkpoint, which visits every path that the tenant has made the journal record.
    fn write_through_checkpoints(&mut self) {
        for (n, stream) in [(1, "LIVE"), (EDGE, "LIVE_EDGE")] {
            let mut victim = Client::connect(self.server(n).address(), "v");
            let seq = victim.publish(stream, SECRET);
            let erased = victim.api(&format!("STREAM.MSG.DELETE.{stream}"), json!({ "seq": seq }));
            // A repeated request finds the message gone.
            let is_gone =
                erased["success"] == true || erased["error"].to_string().contains("found");
            assert!(is_gone, "the victim cannot erase: {erased}");
            self.assert_nothing_noticed();
            assert_eq!(victim.publish(stream, SECRET), seq + 1);
        }
    }

    /// Kills all servers and starts them, so that they must read what the tenant made them store.
    pub fn restart(&mut self) {
        self.edge.kill(0);
        (0..EDGE).for_each(|n| self.hub.kill(n));
        self.hub.start_all();
        self.edge.start_all();
        self.victim = self.hub.client_as(1, "v");
        self.hub.stream_leader("$MQTT_sess");
        self.victim.api_until("STREAM.INFO.KEPT", |info| info["state"] == self.kept[1]);
        self.watch();
    }

    /// Checks that every stream that the tenant has created can be deleted.
    pub fn delete_tenant_streams(&mut self) {
        for (n, user) in [(0, "a"), (EDGE, "a"), (0, "small"), (EDGE, "small")] {
            let mut client = Client::connect(self.server(n).address(), user);
            eventually("the tenant's streams are deleted", || {
                let list = client.try_api("STREAM.NAMES", &Value::Null)?;
                let names = list["streams"].as_array().into_iter().flatten();
                let mut is_done = error_code(&list) == 0;
                for name in names.filter_map(Value::as_str) {
                    let is_mqtt = name.starts_with("$MQTT_");
                    let verb = if is_mqtt { "PURGE" } else { "DELETE" };
                    let subject = format!("$JS.API.STREAM.{verb}.{name}");
                    client.try_request(&subject, &[], b"", Duration::from_secs(2));
                    is_done &= is_mqtt;
                }
                if is_done { Ok(()) } else { Err(list.to_string()) }
            });
        }
        self.assert_isolated();
    }
}

fn mentions(message: &Message, word: &str) -> bool {
    let parts = [message.subject.as_bytes(), message.header.as_bytes(), &message.payload];
    parts.iter().any(|part| memchr::memmem::find(part, word.as_bytes()).is_some())
}
