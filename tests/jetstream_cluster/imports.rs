//! What imports carry into another account's JetStream, on one server and over each kind of link.

use crate::across_links::single_leaf;
use crate::domains::remotes;
use crate::harness::{Client, Cluster, Layout, Port, eventually};
use serde_json::{Value, json};
use std::time::Duration;

/// The accounts `A` and `V` with these exports and imports.
fn accounts(mut a: Value, mut v: Value) -> String {
    for (account, user) in [(&mut a, "a"), (&mut v, "v")] {
        account["jetstream"] = true.into();
        account["users"] = json!([{ "user": user, "password": "p" }]);
    }
    let system = json!({ "users": [{ "user": "sys", "password": "p" }] });
    format!("accounts {}\nsystem_account: SYS", json!({ "A": a, "V": v, "SYS": system }))
}

/// An account that exports all subjects, and has these stream imports from `exporter`.
fn importing(exporter: &str, subjects: &[&str]) -> Value {
    let import = |subject| json!({ "stream": { "account": exporter, "subject": subject } });
    let imports: Vec<Value> = subjects.iter().map(import).collect();
    json!({ "exports": [{ "stream": ">" }], "imports": imports })
}

/// Servers 0 and 1 are a cluster, and server 2 is behind a gateway. Server 0 accepts leafnodes.
fn start(accounts: String) -> (Cluster, Port) {
    let mut cluster = Cluster::plan(Layout { sizes: vec![2, 1], accounts, ..Layout::of(0) });
    let port = Port::reserve();
    cluster.nodes[0].extra = format!("leafnodes {{ listen: \"{}\" }}\n", port.address);
    for (n, node) in cluster.nodes.iter_mut().enumerate() {
        node.extra += &format!("server_tags: [n{n}]");
    }
    cluster.start_all();
    (cluster, port)
}

/// The configuration of a stream on server `n`.
fn stream(n: usize, name: &str, subjects: &[&str]) -> Value {
    json!({
        "name": name, "subjects": subjects, "storage": "memory", "allow_direct": true,
        "placement": { "tags": [format!("n{n}")] },
    })
}

/// Creates the stream `S` on server 0, with three messages on `subject` and the consumer `c`.
fn fill(client: &mut Client, subject: &str) {
    client.create_stream(stream(0, "S", &[subject]));
    client.fill_stream(subject, 3);
    client.create_consumer("S", json!({ "durable_name": "c", "ack_policy": "explicit" }));
}

/// Repeats a message until it arrives. By then the sender's server knows the earlier subscriptions
/// of the receiver's server, and the sender's earlier messages have arrived.
fn wait_for_path(from: &mut Client, mut to: Client, subject: &str) {
    to.subscribe(subject);
    eventually(subject, || {
        from.send(subject, "", &[], b"");
        to.try_next_message(Duration::from_millis(50)).ok_or(String::new())
    });
}

/// When the exporter deleted its own bucket, the importer's bucket of that name was deleted too.
#[test]
fn a_broad_stream_import_carries_no_commands_to_the_importers_jetstream() {
    for imported in [">", "$JS.>"] {
        let (cluster, port) = start(accounts(importing("V", &[]), importing("A", &[imported])));
        let unshared = accounts(json!({}), json!({}));
        let remote = remotes(&port, &[("v", "V")], "");
        let leaf = single_leaf("L", Some("domain: leaf"), &unshared, remote);
        let mut victims = [cluster.client_as(0, "v"), leaf.client_as(0, "v")];
        for (victim, subject) in victims.iter_mut().zip(["hub", "leaf"]) {
            fill(victim, subject);
            victim.fetch("S", "c");
        }
        let mut observer = cluster.client_as(0, "v");
        observer.subscribe("$JS.API.STREAM.DELETE.S");
        fill(&mut cluster.client_as(0, "a"), "own");

        for n in 0..3 {
            let mut exporter = cluster.client_as(n, "a");
            wait_for_path(&mut exporter, leaf.client_as(0, "v"), &format!("$JS.before.{n}"));
            let message = exporter.fetch("S", "c");
            exporter.ack(&message);
            for _ in 0..20 {
                let got = exporter.request("$JS.API.DIRECT.GET.S", r#"{"seq":1}"#);
                assert_eq!(got.value("Nats-Subject"), "own");
            }
            exporter.send("$JS.leaf.API.STREAM.DELETE.S", "reply", &[], b"");
            wait_for_path(&mut exporter, leaf.client_as(0, "v"), &format!("$JS.after.{n}"));
        }
        cluster.client_as(0, "a").api("STREAM.DELETE.S", Value::Null);
        observer.next_message();

        for victim in &mut victims {
            let info = victim.api("CONSUMER.INFO.S.c", Value::Null);
            let counts = json!([info["num_ack_pending"], info["num_pending"]]);
            assert_eq!(counts, json!([1, 2]), "{imported}: {info}");
        }
    }
}

#[test]
fn stream_imports_that_name_commands_reach_consumers_and_direct_gets_but_not_the_api() {
    let commands = importing("A", &["$JS.API.>", "$JS.ACK.S.>", "path.*"]);
    let (cluster, _port) = start(accounts(importing("V", &["_INBOX.>"]), commands));
    let mut owner = cluster.client_as(0, "v");
    fill(&mut owner, "jobs");

    for n in 0..3 {
        let mut guest = cluster.client_as(n, "a");
        wait_for_path(&mut guest, cluster.client_as(0, "v"), &format!("path.{n}"));
        wait_for_path(&mut owner, cluster.client_as(n, "a"), &format!("_INBOX.path.{n}"));
        guest.api("STREAM.DELETE.S", Value::Null);
        let message = guest.fetch("S", "c");
        guest.ack(&message);
        let got = guest.request("$JS.API.DIRECT.GET.S", r#"{"seq":1}"#);
        assert_eq!(got.value("Nats-Subject"), "jobs");
    }
    owner.wait_for("CONSUMER.INFO.S.c", json!({ "ack_floor": { "stream_seq": 3 } }));
}
