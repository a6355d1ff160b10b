//! What imports carry into another account's JetStream, on one server and over each kind of link.

use crate::across_links::single_leaf;
use crate::domains::remotes;
use serde_json::{Value, json};
use std::time::Duration;
use support::harness::{Client, Cluster, Layout, Port, eventually};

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

/// Regression test: when the exporter deleted its own bucket, the importer's bucket of that name
/// was deleted too.
#[test]
#[ignore = "long"]
fn a_wildcard_stream_import_does_not_run_api_requests_in_the_importing_account() {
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
fn stream_imports_of_jetstream_subjects_allow_pulls_and_direct_gets_but_no_admin_api() {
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

/// Regression test: only replies with the prefix `_INBOX` were routed back, so the publish was
/// never acknowledged.
#[test]
#[ignore = "long"]
fn the_pub_ack_of_an_imported_message_reaches_only_its_publisher_whatever_the_inbox_prefix() {
    let mut a = importing("V", &["app.inbox.>"]);
    let mut v = importing("A", &["jobs", "path.*"]);
    // Import a service under the reply subject. An imported stream's message never continues into a
    // service import, and its acknowledgement must not do so either.
    let service =
        json!({ "service": { "account": "V", "subject": "service" }, "to": "app.inbox.1" });
    a["imports"].as_array_mut().expect("a list").push(service);
    v["exports"].as_array_mut().expect("a list").push(json!({ "service": "service" }));
    let (cluster, _port) = start(accounts(a, v));
    let mut owner = cluster.client_as(0, "v");
    let mut config = stream(0, "S", &["jobs"]);
    config["allow_batched"] = true.into();
    owner.create_stream(config);
    let mut bystander = cluster.client_as(0, "v");
    bystander.subscribe("app.inbox.>");
    bystander.subscribe("service");

    for n in 0..3 {
        let mut publisher = cluster.client_as(n, "a");
        publisher.subscribe("app.inbox.>");
        wait_for_path(&mut publisher, cluster.client_as(0, "v"), &format!("path.{n}"));
        // Check the return path too. Over a gateway, the interest in the replies travels on a
        // different connection than the probe above.
        let back = format!("back.{n}");
        wait_for_path(&mut cluster.client_as(0, "a"), cluster.client_as(n, "a"), &back);
        // The second reply subject commits a fast batch of one message.
        for reply in ["app.inbox.1".to_owned(), format!("app.inbox.b{n}.0.fail.1.2.$FI")] {
            publisher.send("jobs", &reply, &[], b"job");
            let ack = std::iter::repeat_with(|| publisher.next_message())
                .find(|message| message.subject == reply)
                .expect("endless");
            assert_eq!(ack.json()["stream"], "S", "via {n}: {}", ack.text());
        }
    }
    owner.wait_for_messages("S", 6);
    owner.send("app.inbox.end", "", &[], b"");
    assert_eq!(bystander.next_message().subject, "app.inbox.end");
    for n in 0..3 {
        assert_eq!(cluster[n].monitor("/varz")["interventions"], Value::Null, "server {n}");
    }
}

/// Each kind of import, with each kind of receiver on each kind of server.
#[test]
#[ignore = "long"]
fn a_cross_account_push_is_stored_under_its_deliver_subject_if_the_stream_owns_the_original() {
    // A push consumer needs a literal subscription, so each deliver subject has an import.
    let services = ["to0", "to1", "to2", "covered", "path.*"]
        .map(|it| json!({ "service": { "account": "V", "subject": format!("service.{it}") } }));
    let mut sender = importing("V", &[]);
    sender["imports"] = json!(services);
    let streams = ["stream.to0", "stream.to1", "stream.to2", "stream.covered", "stream.path.*"];
    let mut receiver = importing("A", &streams);
    receiver["exports"] = json!([{ "service": "service.>" }]);
    let (cluster, _port) = start(accounts(sender, receiver));
    let mut sender = cluster.client_as(0, "a");
    let mut owner = cluster.client_as(0, "v");

    for import in ["service", "stream"] {
        let covered = format!("{import}.covered");
        sender.create_stream(stream(0, import, &["other", "guarded", &covered]));
        for subject in ["other", "guarded", &covered] {
            sender.publish(subject, subject);
        }

        for n in 0..3 {
            let to = format!("{import}.to{n}");
            let name = format!("{import}{n}");
            owner.create_stream(stream(n, &name, &[&to, "guarded", &covered]));
            let mut subscriber = cluster.client_as(n, "v");
            subscriber.subscribe(&to);
            wait_for_path(&mut sender, cluster.client_as(n, "v"), &format!("{import}.path.{n}"));
            let push = json!({ "name": name, "deliver_subject": to, "ack_policy": "none" });
            sender.create_consumer(import, push);

            owner.wait_for_messages(&name, 3);
            let expected = [("other", "other"), ("guarded", &to), (&covered, &covered)];
            for ((shown, stored), sequence) in expected.into_iter().zip(1..) {
                assert_eq!(subscriber.next_message().subject, shown, "{name}");
                let got =
                    owner.api_ok(&format!("STREAM.MSG.GET.{name}"), json!({ "seq": sequence }));
                assert_eq!(got["message"]["subject"], stored, "{name}");
            }
            owner.api_ok(&format!("STREAM.DELETE.{name}"), Value::Null);
        }
        sender.api_ok(&format!("STREAM.DELETE.{import}"), Value::Null);
    }
}
