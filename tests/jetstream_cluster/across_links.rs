//! Requests, deliveries and acknowledgements that cross gateways, accounts, leafnodes and domains.

use crate::domains::{BOTH_ACCOUNTS, hub, leaves, remotes};
use serde_json::{Value, json};
use std::time::Duration;
use support::Server;
use support::harness::{ACCOUNTS, Client, Cluster, Layout, Message, Port, error_code, eventually};

/// One attempt of a request, which may be lost while interest is on its way.
fn attempt(client: &mut Client, subject: &str, body: &str) -> Result<Message, &'static str> {
    client.try_request(subject, &[], body.as_bytes(), Duration::from_secs(5)).ok_or("no reply")
}

/// Repeats a request with a JSON body until `is` accepts the response. `null` is an empty body.
#[track_caller]
fn request_until(
    client: &mut Client,
    subject: &str,
    body: Value,
    is: impl Fn(&Value) -> bool,
) -> Value {
    let body = if body.is_null() { String::new() } else { body.to_string() };
    eventually(subject, || {
        let reply = attempt(client, subject, &body)?;
        if is(&reply.json()) { Ok(reply.json()) } else { Err(reply.header.clone() + &reply.text()) }
    })
}

/// Repeats a request to the API of a domain until it succeeds.
#[track_caller]
fn api_in(client: &mut Client, domain: &str, call: &str, body: Value) -> Value {
    let succeeded = |response: &Value| response.is_object() && error_code(response) == 0;
    request_until(client, &format!("$JS.{domain}.API.{call}"), body, succeeded)
}

/// Pulls one message through any subject, and checks that no link has altered it.
#[track_caller]
fn assert_pulls(client: &mut Client, next: &str, inbox: &str, subject: &str) {
    client.subscribe(inbox);
    let message = eventually(next, || {
        client.send(next, inbox, &[], br#"{"batch":1,"no_wait":true}"#);
        let message = client.try_next_message(Duration::from_secs(5)).ok_or("no reply")?;
        if message.status().is_none() { Ok(message) } else { Err(message.header) }
    });
    assert_eq!(message.subject, subject);
    assert!(
        message.reply.starts_with("$JS.ACK.") && !message.reply.ends_with(subject),
        "{message:?}"
    );
    client.ack(&message);
}

fn pull_consumer(name: &str) -> Value {
    json!({ "durable_name": name, "ack_policy": "explicit", "ack_wait": 1_000_000_000 })
}

/// Regression test: behind a gateway, the messages of a new consumer had the deliver subject as
/// their subject.
#[test]
#[ignore = "long"]
fn streams_are_read_from_every_server_of_a_super_cluster() {
    let mut cluster = Cluster::start_with(Layout { sizes: vec![2, 2], ..Layout::of(0) });
    let (mut near, mut far) = (cluster.client(0), cluster.client(2));
    far.subscribe("backup");
    let origin = "with@at";
    near.create_stream(json!({
        "name": origin, "subjects": ["s.>"], "num_replicas": 2, "max_bytes": 1_024, "allow_direct": true,
        "placement": { "cluster": "C0" },
    }));
    near.create_consumer(origin, pull_consumer("also@at"));
    for copy in [
        json!({ "name": "M", "mirror": { "name": origin } }),
        json!({ "name": "T", "sources": [{ "name": origin }] }),
    ] {
        assert_eq!(far.create_stream(copy)["cluster"]["name"], "C1");
    }
    far.create_consumer("T", json!({ "durable_name": "c" }));
    for n in 0..4 {
        let mut client = cluster.client(n);
        client.publish("s.with@at", "m");
        assert_pulls(
            &mut client,
            "$JS.API.CONSUMER.MSG.NEXT.with@at.also@at",
            &format!("in.{n}"),
            "s.with@at",
        );
    }
    for n in 0..2 {
        let sourced = cluster.client(n).fetch("T", "c");
        assert!(sourced.header.contains("Nats-Stream-Source: with@at "));
        assert_eq!(sourced.subject, "s.with@at");
    }

    for (client, nearest) in [(&mut near, origin), (&mut far, "M")] {
        eventually("an answer from the client's cluster", || {
            let response = attempt(client, "$JS.API.DIRECT.GET.with@at", r#"{"seq":4}"#)?.header;
            if response.contains(&format!("Nats-Stream: {nearest}\r")) {
                Ok(())
            } else {
                Err(response)
            }
        });
    }

    far.api_ok("STREAM.SNAPSHOT.with@at", json!({ "deliver_subject": "backup" }));
    assert!(!far.next_message().payload.is_empty());

    // Mirrors and sources do not count as connections of the account.
    drop((near, far));
    let mut system = cluster.system(0);
    for name in ["S0", "S1", "S2", "S3"] {
        let request = json!({ "server_name": name, "account": "A" });
        request_until(&mut system, "$SYS.REQ.SERVER.PING.ACCOUNTZ", request, |response| {
            response["data"]["account_detail"]["client_connections"] == 0
        });
    }
    let mut wait_for_active = |count: u64| {
        let request = json!({ "server_name": "S0" });
        request_until(&mut system, "$SYS.REQ.SERVER.PING", request, |response| {
            response["statsz"]["active_servers"] == count
        });
    };
    wait_for_active(4);
    cluster.stop(1);
    wait_for_active(3);
    cluster.launch(1);
    wait_for_active(4);
}

#[test]
#[ignore = "long"]
fn a_push_consumer_delivers_to_its_subscriber_on_any_server_of_a_super_cluster() {
    let cluster = Cluster::start_with(Layout { sizes: vec![2, 2], ..Layout::of(0) });
    let mut owner = cluster.client(0);
    owner
        .create_stream(json!({ "name": "S", "num_replicas": 2, "placement": { "cluster": "C0" } }));
    for (name, group) in [("plain", ""), ("queue", "workers")] {
        let config = json!({
            "durable_name": name, "deliver_subject": name, "deliver_group": group, "deliver_policy": "new",
            "ack_policy": "explicit", "ack_wait": 1_000_000_000,
        });
        owner.create_consumer("S", config);
        let info = format!("CONSUMER.INFO.S.{name}");
        // A subscriber outside the group does not count as interest.
        let mut outsider = cluster.client(cluster.consumer_leader("S", name));
        outsider.subscribe(if group.is_empty() { "unrelated" } else { name });
        for n in 0..4 {
            owner.api_until(&info, |info| info["push_bound"].is_null());
            owner.publish("S", &n.to_string());
            owner.api_until(&info, |info| info["num_pending"] == 1);
            let mut subscriber = cluster.client(n);
            subscriber.subscribe(&format!("{name} {group}"));
            let message = subscriber.next_message();
            assert_eq!((&*message.subject, message.text()), ("S", n.to_string()));
            subscriber.ack(&message);
            owner.api_until(&info, |info| info["num_ack_pending"] == 0);
        }
    }
}

const SHARING_ACCOUNTS: &str = r#"accounts {
  SYS { users: [{ user: sys, password: p }] }
  A {
    jetstream: enabled, users: [{ user: a, password: p }]
    exports: [
      { service: "$JS.API.>", response: stream }, { service: "$JS.hub.API.CONSUMER.>", response: stream },
      { service: "$JS.FC.>" }, { service: "$JS.ACK.>" }, { service: S }, { stream: ">" }
    ]
  }
  B {
    jetstream: enabled, users: [{ user: b, password: p }]
    imports: [
      { service: { account: A, subject: "$JS.API.>" }, to: "plain.API.>" },
      { service: { account: A, subject: "$JS.hub.API.CONSUMER.>" }, to: "domain.API.CONSUMER.>" },
      { service: { account: A, subject: "$JS.FC.>" } }, { stream: { account: A, subject: "sync.>" } }
    ]
  }
  GUEST {
    users: [{ user: guest, password: p }]
    imports: [
      { service: { account: A, subject: "$JS.API.>" } }, { service: { account: A, subject: "$JS.ACK.>" } },
      { service: { account: A, subject: S } }, { stream: { account: A, subject: "push.>" } }
    ]
  }
  OBSERVER { users: [{ user: observer, password: p }], imports: [{ stream: { account: A, subject: ">" } }] }
}
system_account: SYS"#;

/// A server with these accounts whose leafnode connections log in at a hub as these users.
pub fn single_leaf(name: &str, jetstream: Option<&str>, accounts: &str, extra: String) -> Cluster {
    let mut leaf = leaves(1, jetstream.unwrap_or_default(), extra);
    accounts.clone_into(&mut leaf.layout.accounts);
    let node = &mut leaf.nodes[0];
    (node.name, node.has_jetstream, node.is_clustered) =
        (name.to_owned(), jetstream.is_some(), false);
    leaf.launch(0);
    leaf
}

#[test]
#[ignore = "long"]
fn other_accounts_copy_and_consume_a_stream_through_imports() {
    let (accounts, jetstream) = (SHARING_ACCOUNTS.to_owned(), "domain: hub".to_owned());
    let mut cluster =
        Cluster::plan(Layout { sizes: vec![2, 1], accounts, jetstream, ..Layout::of(0) });
    let port = Port::reserve();
    cluster.nodes[2].extra = format!("leafnodes {{ listen: \"{}\" }}", port.address);
    cluster.start_all();
    // One leafnode connects the importing account. The other leafnode connects the stream's
    // account, and applies the import locally.
    let leaves = [("guest", "GUEST"), ("a", "A")].map(|user| {
        let accounts = SHARING_ACCOUNTS.replace("jetstream: enabled,", "");
        single_leaf(user.1, None, &accounts, remotes(&port, &[user], ""))
    });
    let mut observer = cluster.client_as(2, "observer");
    observer.subscribe(">");

    let mut guest = cluster.client_as(0, "guest");
    guest.create_stream(json!({ "name": "S", "num_replicas": 2 }));
    guest.create_consumer("S", pull_consumer("c"));
    assert_eq!(guest.api_ok("STREAM.NAMES", Value::Null)["streams"], json!(["S"]));
    for n in 0..3 {
        guest.publish("S", "m");
        assert_pulls(
            &mut cluster.client_as(n, "guest"),
            "$JS.API.CONSUMER.MSG.NEXT.S.c",
            &format!("in.{n}"),
            "S",
        );
    }
    guest.publish("S", "m");
    assert_pulls(&mut leaves[1].client(0), "$JS.hub.API.CONSUMER.MSG.NEXT.S.c", "in.leaf", "S");

    let servers = [(&cluster, 0), (&cluster, 1), (&cluster, 2), (&leaves[0], 0), (&leaves[1], 0)];
    for (n, (servers, server)) in servers.into_iter().enumerate() {
        for group in ["", "workers"] {
            let (name, subject) = (format!("p{n}{group}"), format!("push.{n}{group}"));
            let mut config = pull_consumer(&name);
            (config["deliver_subject"], config["deliver_group"]) =
                (subject.as_str().into(), group.into());
            guest.create_consumer("S", config);
            let mut subscriber = servers.client_as(server, "guest");
            subscriber.subscribe(&format!("{subject} {group}"));
            let message = subscriber.next_message();
            assert!(message.subject == "S" && !message.reply.contains('@'), "{name}: {message:?}");
        }
    }
    drop(observer);

    // Publish more data than the flow control window holds.
    let (mut owner, mut other) = (cluster.client_as(1, "a"), cluster.client_as(0, "b"));
    (0..40).for_each(|_| assert!(owner.publish("S", &"x".repeat(100_000)) > 4));
    let origin = |api: &str| json!({ "name": "S", "external": { "api": format!("{api}.API"), "deliver": format!("sync.{api}") } });
    other.create_stream(json!({ "name": "M", "mirror": origin("domain") }));
    other.create_stream(json!({ "name": "T", "sources": [origin("plain")] }));
    for stream in ["M", "T"] {
        other.wait_for_messages(stream, 44);
    }
    request_until(&mut other, "plain.API.CONSUMER.INFO.S.c", Value::Null, |info| {
        info["num_pending"] == 40
    });
}

#[test]
#[ignore = "long"]
fn mirrors_and_sources_connect_the_domains_of_a_hub_and_its_spokes() {
    let (hub, port) = hub("domain: hub");
    let spokes = ["one", "two"].map(|name| {
        single_leaf(
            name,
            Some(&format!("domain: {name}")),
            ACCOUNTS,
            remotes(&port, &BOTH_ACCOUNTS, ""),
        )
    });
    let (mut centre, mut one, mut two) = (hub.client(1), spokes[0].client(0), spokes[1].client(0));
    let from = |name: &str, domain: &str| json!({ "name": name, "external": { "api": format!("$JS.{domain}.API") } });

    assert!(one.create_stream(json!({ "name": "S", "subjects": ["one"] }))["cluster"].is_null());
    api_in(&mut centre, "two", "STREAM.CREATE.S", json!({ "name": "S", "subjects": ["two"] }));
    assert_eq!(api_in(&mut centre, "two", "STREAM.INFO.S", Value::Null)["domain"], "two");
    let all = json!({ "name": "ALL", "num_replicas": 2, "allow_direct": true, "sources": [from("S", "one"), from("S", "two")] });
    assert_eq!(api_in(&mut one, "hub", "STREAM.CREATE.ALL", all)["cluster"]["name"], "C0");
    api_in(&mut two, "one", "INFO", Value::Null);
    two.create_stream(json!({ "name": "M", "mirror": from("S", "one") }));
    two.create_stream(json!({ "name": "BACK", "sources": [from("ALL", "hub")] }));
    let elsewhere = json!({ "name": "X", "placement": { "cluster": "one" } });
    assert_eq!(error_code(&centre.api("STREAM.CREATE.X", elsewhere)), 10005);

    centre.publish("one", "");
    centre.wait_for_messages("ALL", 1);
    centre.publish("two", "second");
    let sources = centre.wait_for_messages("ALL", 2)["sources"].to_string();
    assert!(sources.contains("$JS.one.API") && sources.contains("$JS.two.API"), "{sources}");
    assert_eq!(two.wait_for_messages("M", 1)["mirror"]["external"]["api"], "$JS.one.API");
    two.wait_for_messages("BACK", 2);
    api_in(&mut centre, "hub", "STREAM.INFO.ALL", Value::Null);
    eventually("a direct get from the hub", || {
        let message = attempt(&mut one, "$JS.hub.API.DIRECT.GET.ALL.two", "")?;
        if message.text() == "second" { Ok(()) } else { Err(message.header) }
    });
}

#[test]
#[ignore = "long"]
fn an_account_without_jetstream_reaches_the_domain_across_its_leafnode_connection() {
    let accounts = |with: &str, without: &str| {
        format!(
            "accounts {{ SYS {{ users: [{{ user: sys, password: p }}] }}
               {with} {{ jetstream: enabled, users: [{{ user: a, password: p }}] }}
               {without} {{ users: [{{ user: plain, password: p }}] }} }}
             system_account: SYS"
        )
    };
    let (port, jetstream) = (Port::reserve(), "domain: hub".to_owned());
    let mut hub = Cluster::plan(Layout {
        sizes: vec![2, 1],
        accounts: accounts("A", "B"),
        jetstream,
        ..Layout::of(0)
    });
    hub.nodes[0].extra = format!("leafnodes {{ listen: \"{}\" }}", port.address);
    hub.start_all();
    // Each account has JetStream on one side of its connection only.
    let both = remotes(&port, &[("a", "A"), ("plain", "B")], "");
    let edge = single_leaf("edge", Some("domain: edge"), &accounts("B", "A"), both.clone());
    let bare =
        single_leaf("bare", None, &accounts("B", "A").replace("jetstream: enabled,", ""), both);

    for leaf in [&edge, &bare] {
        let mut client = leaf.client_as(0, "plain");
        assert_eq!(api_in(&mut client, "hub", "INFO", Value::Null)["domain"], "hub");
        let created = api_in(
            &mut client,
            "hub",
            "STREAM.CREATE.S",
            json!({ "name": "S", "num_replicas": 2 }),
        );
        assert_eq!(created["cluster"]["name"], "C0");
        api_in(&mut client, "hub", "STREAM.PURGE.S", Value::Null);
    }
    assert_eq!(edge.client(0).api_ok("STREAM.NAMES", Value::Null)["total"], 0);

    // This client connects behind a gateway.
    let mut far = hub.client_as(2, "plain");
    api_in(&mut far, "edge", "STREAM.CREATE.E", json!({ "name": "E" }));
    assert_eq!(api_in(&mut far, "edge", "STREAM.INFO.E", Value::Null)["domain"], "edge");
    api_in(
        &mut far,
        "edge",
        "CONSUMER.CREATE.E.c",
        json!({ "stream_name": "E", "config": pull_consumer("c") }),
    );
    for n in 0..5 {
        far.publish("E", "m");
        assert_pulls(&mut far, "$JS.edge.API.CONSUMER.MSG.NEXT.E.c", &format!("in.{n}"), "E");
    }
    assert_eq!(error_code(&far.api("STREAM.NAMES", Value::Null)), 10039);
}

#[test]
#[ignore = "long"]
fn admin_requests_reach_another_domain_only_through_that_domains_api_prefix() {
    let (hub, port) = hub("domain: hub");
    let mut leaves = leaves(2, "domain: edge", remotes(&port, &BOTH_ACCOUNTS, ""));
    leaves.start_all();
    for (own, other, domain, peer) in [(&hub, &leaves, "edge", "L0"), (&leaves, &hub, "hub", "S0")]
    {
        let mut system = own.system(0);
        assert_eq!(error_code(&system.api("SERVER.REMOVE", json!({ "peer": peer }))), 10044);
        let evacuated = api_in(&mut system, domain, "SERVER.EVACUATE", json!({ "peer": peer }));
        assert_eq!(evacuated["success"], true);
        other.system(0).api_ok("SERVER.EVACUATE", json!({ "peer": peer }));
    }
}

/// Regression test: the hub did not recognise an account that has a different name on the leafnode.
#[test]
#[ignore = "long"]
fn a_leafnode_extending_a_domain_may_use_another_account_name_and_the_admin_api() {
    let (hub, port) = hub("domain: hub");
    let mut leaves =
        leaves(2, "domain: hub", remotes(&port, &[("a", "LOCAL"), ("sys", "SYS")], ""));
    leaves.layout.accounts = ACCOUNTS.replace(" A {", " LOCAL {");
    leaves.start_all();
    hub.client(0).create_stream(json!({ "name": "S" }));
    leaves.client(0).api_until("INFO", |info| info["streams"] == 1);

    let mut system = leaves.system(0);
    for subject in ["$JS.API.SERVER.EVACUATE", "$JS.hub.API.SERVER.EVACUATE"] {
        request_until(&mut system, subject, json!({ "peer": "L1" }), |response| {
            response["success"] == true
        });
    }
}

#[test]
fn a_route_listed_twice_counts_once_in_the_expected_meta_group_size() {
    let cluster = Cluster::plan(Layout::of(2));
    let again = format!("routes: [\"nats://{}\", ", cluster.nodes[0].route_port.address);
    let servers = [0, 1]
        .map(|n| Server::start_program(None, &cluster.config(n).replace("routes: [", &again)));
    Client::connect(servers[0].address(), "a").api_ok("INFO", Value::Null);
}

#[test]
#[ignore = "long"]
fn a_leafnode_without_the_system_account_mirrors_a_bucket_of_its_hub() {
    let (hub, port) = hub("domain: hub");
    let leaf = single_leaf("L", Some("domain: edge"), ACCOUNTS, remotes(&port, &[("a", "A")], ""));
    let (mut centre, mut edge) = (hub.client(1), leaf.client(0));
    centre.create_stream(
        json!({ "name": "S", "num_replicas": 2, "max_msgs_per_subject": 10, "allow_direct": true }),
    );
    api_in(&mut edge, "hub", "INFO", Value::Null);
    let origin = json!({ "name": "S", "external": { "api": "$JS.hub.API" } });
    edge.create_stream(
        json!({ "name": "M", "mirror": origin, "max_msgs_per_subject": 10, "mirror_direct": true }),
    );
    (1..=20).for_each(|n| assert_eq!(centre.publish("S", "m"), n));
    edge.api_until("STREAM.INFO.M", |info| {
        info["state"]["last_seq"] == 20 && info["state"]["messages"] == 10
    });

    // The edge reads its copy under the origin's name.
    let got = edge.request("$JS.API.DIRECT.GET.S.S", "");
    assert_eq!([got.value("Nats-Stream"), got.value("Nats-Sequence")], ["M", "20"]);

    // A backup crosses the connection too.
    edge.subscribe("backup");
    hub.wait_for_interest(0, "A", "backup");
    api_in(
        &mut edge,
        "hub",
        "STREAM.SNAPSHOT.S",
        json!({ "deliver_subject": "backup", "chunk_size": 1_024 }),
    );
    let mut bytes = 0;
    let end = loop {
        let chunk = edge.next_message();
        if chunk.payload.is_empty() {
            break chunk;
        }
        bytes += chunk.payload.len();
        edge.send(&chunk.reply, "", &[], b"");
    };
    assert!(bytes > 0 && end.status().is_none_or(|status| status == 204), "{end:?}");
}

#[test]
#[ignore = "long"]
fn a_replicated_mirror_in_a_leaf_cluster_starts_at_a_huge_sequence() {
    let (hub, port) = hub("domain: hub");
    let mut edge = leaves(2, "domain: edge", remotes(&port, &[("a", "A")], ""));
    edge.start_all();
    hub.client(1).create_stream(json!({ "name": "S", "first_seq": 1_000_000_000 }));
    assert_eq!(hub.client(1).publish("S", "m"), 1_000_000_000);
    let (mut client, origin) =
        (edge.client(0), json!({ "name": "S", "external": { "api": "$JS.hub.API" } }));
    api_in(&mut client, "hub", "INFO", Value::Null);
    client.create_stream(json!({ "name": "M", "num_replicas": 2, "mirror": origin }));
    assert_eq!(client.wait_for_messages("M", 1)["state"]["first_seq"], 1_000_000_000);
}

/// Regression test: during a leader change, the leafnode knew of no interest in acknowledgements,
/// and dropped them.
#[test]
#[ignore = "long"]
fn acknowledgements_from_a_leafnode_survive_step_downs() {
    let (hub, port) = hub("domain: hub");
    let leaf = single_leaf("L", Some("domain: edge"), ACCOUNTS, remotes(&port, &[("a", "A")], ""));
    let (mut owner, mut worker) = (hub.client(0), leaf.client(0));
    owner.create_stream(json!({ "name": "S", "num_replicas": 2 }));
    owner.fill_stream("S", 40);
    worker.subscribe("work");
    let config = json!({
        "durable_name": "c", "ack_policy": "explicit", "deliver_subject": "work",
        "max_ack_pending": 1,
    });
    owner.create_consumer("S", config);

    for n in 1..=40 {
        let message = worker.next_message();
        assert!(message.reply.contains(&format!(".S.c.1.{n}.")), "{message:?}");
        if n % 5 == 0 {
            owner.api_ok("CONSUMER.LEADER.STEPDOWN.S.c", Value::Null);
        }
        worker.send(&message.reply, "", &[], b"+ACK");
    }
}

/// Regression test: a gateway remembers for two seconds where a reply subject came from, and that
/// counted as interest in the inbox of a client that had disconnected.
#[test]
#[ignore = "long"]
fn a_pull_request_gets_no_message_after_its_client_in_another_cluster_disconnects() {
    let cluster = Cluster::start_with(Layout { sizes: vec![2, 2], ..Layout::of(0) });
    let mut owner = cluster.client(0);
    owner.create_stream(json!({ "name": "S", "placement": { "cluster": "C0" } }));
    owner.create_consumer("S", json!({ "durable_name": "c", "ack_policy": "explicit" }));
    let host = cluster.consumer_leader("S", "c");
    let wait_for_interest = |server: usize, subject: &str, exists: bool| {
        cluster[server].wait_for_monitor("/gatewayz?acc_name=A&subs=detail", |gatewayz| {
            gatewayz["outbound_gateways"].to_string().contains(subject) == exists
        });
    };
    let next = "$JS.API.CONSUMER.MSG.NEXT.S.c";
    wait_for_interest(2, next, true);

    for inbox in ["worker.1", "worker.*"] {
        let mut worker = cluster.client(2);
        worker.subscribe(inbox);
        worker.send(next, "worker.1", &[], b"1");
        owner.wait_for("CONSUMER.INFO.S.c", json!({ "num_waiting": 1 }));
        wait_for_interest(host, inbox, true);
        drop(worker);
        wait_for_interest(host, inbox, false);

        owner.publish("S", "");
        owner.wait_for("CONSUMER.INFO.S.c", json!({ "num_waiting": 0, "num_pending": 1 }));
        owner.api_ok("STREAM.PURGE.S", Value::Null);
    }
}
