//! The servers and accounts under attack, and the findings so far.
//!
//! Servers 0 and 1 are a cluster, and server 2 is behind a gateway. The attacked streams are led by
//! server 0, so a message that enters at server 1 crosses a route. `B` is a second account of the
//! tenant `A`.

use crate::hostile::connection::Connection;
use serde_json::{Value, json};
use std::net::SocketAddr;
use std::time::Duration;
use support::harness::{Client, Cluster, Layout, Message, eventually};
use support::mqtt_wire::{Device, Hello};

/// The servers that the tenant connects to.
pub const ENTRIES: [usize; 2] = [0, 1];

const ACCOUNTS: &str = r#"accounts {
  SYS { users: [{ user: sys, password: p }] }
  V {
    jetstream: enabled, users: [{ user: v, password: p }]
    exports: [{ service: in.A }, { service: pushed.c }, { stream: private.event }, { stream: _INBOX_A.1 }]
    imports: [
      { stream: { account: A, subject: shared.A } }
      { stream: { account: A, subject: "sync.>" } }
      { service: { account: A, subject: "$JS.API.CONSUMER.>" }, to: "a.API.CONSUMER.>" }
      { service: { account: A, subject: "$JS.ACK.ORIGIN.>" } }
      { service: { account: A, subject: "receipts.>" } }
    ]
  }
  A {
    jetstream: { cluster_traffic: owner }
    mappings: { "mapped.>": "$NRG.>" }
    exports: [
      { stream: shared.A }, { stream: "sync.>" }, { service: "$NRG.>" }, { service: "receipts.>" }
      { service: "$JS.API.CONSUMER.>" }, { service: "$JS.ACK.ORIGIN.>" }
    ]
    imports: [
      { service: { account: V, subject: in.A } }
      { service: { account: V, subject: pushed.c } }
      { stream: { account: V, subject: private.event } }
      { stream: { account: V, subject: _INBOX_A.1 } }
      { stream: { account: B, subject: "stream.>" }, to: "$NRG.>" }
    ]
    users: [
      { user: a, password: p }
      { user: edge, password: p, permissions: { publish: ["$JS.API.DIRECT.GET.D.d.ok.>", "ok.>", "d.ok.>"] } }
      { user: reader, password: p, permissions: { subscribe: ["d.ok.>", "hostile.>"] } }
    ]
  }
  B {
    users: [{ user: b, password: p }]
    exports: [{ stream: "stream.>" }]
    imports: [{ service: { account: A, subject: "$NRG.>" }, to: "service.>" }]
  }
}
system_account: SYS
no_auth_user: a
read_permissions: true"#;

const LISTENERS: &str = r#"
mqtt { listen: "127.0.0.1:-1", stream_replicas: 1 }
leafnodes { listen: "127.0.0.1:-1" }
http_gateway { listen: "127.0.0.1:-1", no_tls: true }"#;

pub struct Servers {
    pub cluster: Cluster,
    findings: Vec<String>,
}

impl Servers {
    pub fn start() -> Servers {
        let accounts = ACCOUNTS.to_owned();
        let mut cluster = Cluster::plan(Layout { sizes: vec![2, 1], accounts, ..Layout::of(0) });
        for n in ENTRIES {
            cluster.nodes[n].extra = format!("server_tags: [n{n}]{LISTENERS}");
        }
        cluster.start_all();
        Servers { cluster, findings: Vec::new() }
    }

    /// Returns the address on which server `n` listens for `what`, as its log names that listener.
    pub fn listener(&self, n: usize, what: &str) -> SocketAddr {
        let line = self.cluster[n].wait_for_log(&format!("Listening for {what}"));
        line.rsplit([' ', '/']).next().and_then(|it| it.parse().ok()).expect("an address")
    }

    pub fn login(&self, n: usize, user: &str) -> Connection {
        Connection::login(self.cluster[n].address(), user).with_long_timeout()
    }

    /// An MQTT client of server `n` that has got its session.
    pub fn device(&self, n: usize, hello: &Hello) -> Device {
        eventually("an MQTT session", || {
            let mut device = Device::open(&self.cluster[n]);
            device.send(hello.packet());
            let accepted = device.packet().filter(|(_, body)| body[1] == 0);
            accepted.map(|_| device).ok_or(String::new())
        })
    }

    /// A leafnode connection of a server with that id.
    pub fn leaf(&self, n: usize, user: &str, id: &str) -> Connection {
        let connect = json!({ "user": user, "pass": "p", "headers": true, "server_id": id });
        Connection::leaf(self.listener(n, "leafnode"), &connect)
    }

    /// A client of server 0 whose subscriptions server 1 knows.
    pub fn watch(&self, account: &str, subjects: &[&str]) -> Client {
        let mut client = self.cluster.client_as(0, &account.to_lowercase());
        for subject in subjects {
            client.subscribe(subject);
            self.cluster.wait_for_interest(0, account, subject);
        }
        client
    }

    /// Records a finding if `holds` is false. The test continues, so that one run reports all
    /// findings.
    pub fn expect(&mut self, holds: bool, finding: String) {
        if !holds {
            println!("FINDING {finding:.300}");
            self.findings.push(finding);
        }
    }

    pub fn assert_no_findings(self) {
        assert!(self.findings.is_empty(), "{} findings, printed above", self.findings.len());
    }
}

/// The configuration of a memory stream on server `n`.
pub fn on_server(n: usize, mut config: Value) -> Value {
    config["storage"] = "memory".into();
    config["placement"] = json!({ "tags": [format!("n{n}")] });
    config
}

/// The messages that a client has got so far.
pub fn received(client: &mut Client) -> Vec<Message> {
    client.flush();
    std::iter::from_fn(|| client.try_next_message(Duration::ZERO)).collect()
}

/// Waits until a stream's last message has this payload, and returns its subject.
pub fn stored_as(client: &mut Client, stream: &str, payload: &str) -> Value {
    let data = data_encoding::BASE64.encode(payload.as_bytes());
    eventually(&format!("{stream} stores {payload}"), || {
        let call = format!("STREAM.MSG.GET.{stream}");
        let last = &client.try_api(&call, &json!({ "last_by_subj": ">" }))?["message"];
        if last["data"] == data { Ok(last["subject"].clone()) } else { Err(last.to_string()) }
    })
}
