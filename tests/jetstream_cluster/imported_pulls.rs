//! A pull request through a service import ends with its client, wherever the consumer runs.

use crate::across_links::single_leaf;
use crate::domains::remotes;
use serde_json::json;
use support::harness::{Client, Cluster, Layout, Port, eventually};

/// `A` has the streams. `B` imports their API, and `C` imports it from `B`, once under a name that does
/// not look like a pull request.
const ACCOUNTS: &str = r#"
accounts {
  SYS { users: [{ user: sys, password: p }] }
  A {
    jetstream: enabled, users: [{ user: a, password: p }]
    exports: [{ service: "$JS.API.CONSUMER.MSG.NEXT.>", response_type: stream }]
  }
  B {
    users: [{ user: b, password: p }]
    imports: [
      { service: { account: A, subject: "$JS.API.CONSUMER.MSG.NEXT.>" }, to: "A.CONSUMER.MSG.NEXT.>" }
      { service: { account: A, subject: "$JS.API.CONSUMER.MSG.NEXT.S.c" }, to: "jobs" }
    ]
    exports: [{ service: "A.>", response_type: stream }, { service: "jobs", response_type: stream }]
  }
  C {
    users: [{ user: c, password: p }]
    imports: [{ service: { account: B, subject: "A.>" } }, { service: { account: B, subject: "jobs" } }]
  }
}
system_account: SYS
no_auth_user: a
"#;
/// A leafnode with the first import of the chain.
const LEAF_ACCOUNTS: &str = r#"
accounts {
  B { exports: [{ service: "A.>", response_type: stream }] }
  C { users: [{ user: c, password: p }], imports: [{ service: { account: B, subject: "A.>" } }] }
}
"#;
const NEXT: &str = "A.CONSUMER.MSG.NEXT.S.c";

/// Servers 0 and 1 are a cluster, and server 2 is behind a gateway. Server 0 has the consumer, which
/// delivers each message once. Server 1 accepts leafnodes.
fn start() -> (Cluster, Port) {
    let layout = Layout { sizes: vec![2, 1], accounts: ACCOUNTS.to_owned(), ..Layout::of(0) };
    let mut cluster = Cluster::plan(layout);
    let port = Port::reserve();
    cluster.nodes[0].extra = "server_tags: [home]".to_owned();
    cluster.nodes[1].extra = format!("leafnodes {{ listen: \"{}\" }}", port.address);
    cluster.start_all();

    let mut owner = cluster.client(0);
    owner.create_stream(json!({ "name": "S", "placement": { "tags": ["home"] } }));
    let consumer = json!({ "durable_name": "c", "ack_policy": "none" });
    owner.create_consumer("S", consumer);
    (cluster, port)
}

/// Leaves a request for five messages waiting, with an inbox that has a prefix of its own.
fn open_request(worker: &mut Client, subject: &str, owner: &mut Client) {
    worker.subscribe("app.inbox");
    eventually("an answer to a request", || {
        worker.send(subject, "app.inbox", &[], br#"{"no_wait":true}"#);
        let status = worker.try_next_message(std::time::Duration::from_secs(1));
        if status.is_some_and(|it| it.status() == Some(404)) { Ok(()) } else { Err(String::new()) }
    });
    worker.send(subject, "app.inbox", &[], b"5");
    owner.wait_for("CONSUMER.INFO.S.c", json!({ "num_waiting": 1 }));
}

#[track_caller]
fn expect_next_worker_to_get_the_job(owner: &mut Client, job: &str) {
    owner.wait_for("CONSUMER.INFO.S.c", json!({ "num_waiting": 0 }));
    owner.publish("S", job);
    assert_eq!(owner.fetch("S", "c").text(), job);
}

#[test]
fn a_request_is_withdrawn_when_its_worker_exits() {
    let (cluster, port) = start();
    let leaf = single_leaf("L", None, LEAF_ACCOUNTS, remotes(&port, &[("b", "B")], ""));
    let mut owner = cluster.client(0);
    for (path, mut worker, subject) in [
        ("route", cluster.client_as(1, "b"), NEXT),
        ("gateway", cluster.client_as(2, "b"), NEXT),
        ("chain", cluster.client_as(1, "c"), NEXT),
        ("renaming chain", cluster.client_as(1, "c"), "jobs"),
        ("chain over a leafnode", leaf.client_as(0, "c"), NEXT),
    ] {
        open_request(&mut worker, subject, &mut owner);
        drop(worker);
        expect_next_worker_to_get_the_job(&mut owner, path);
    }
}

#[test]
#[ignore = "long"]
fn a_request_is_withdrawn_when_its_import_is_removed() {
    let (mut cluster, _port) = start();
    let (mut owner, mut worker) = (cluster.client(0), cluster.client_as(1, "b"));
    open_request(&mut worker, NEXT, &mut owner);

    cluster.layout.accounts = ACCOUNTS.replace(r#"NEXT.>" }, to"#, r#"NEXT.T.>" }, to"#);
    cluster.reload(1);
    expect_next_worker_to_get_the_job(&mut owner, "job");
}

#[test]
#[ignore = "long"]
fn a_client_cannot_withdraw_the_request_of_another_client() {
    let (cluster, _port) = start();
    let (mut owner, mut other) = (cluster.client(0), cluster.client_as(1, "b"));
    let mut worker = cluster.client_as(1, "b");
    open_request(&mut worker, NEXT, &mut owner);

    for reply in ["app.inbox", "_R_.>", "_R_.*.*", ">"] {
        other.send(NEXT, "", &[("Nats-Pull-Withdrawn", reply)], b"");
    }
    // The answer shows that the consumer has seen those messages.
    other.ask(NEXT, &[], br#"{"no_wait":true}"#);
    owner.publish("S", "job");
    assert_eq!(worker.next_message().text(), "job");
}
