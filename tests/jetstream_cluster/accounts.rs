//! Accounts in a cluster: claims that are loaded on demand, limits by tier, imports, reloads.

use nats_base::jwt::account::JetStreamLimits;
use serde_json::{Value, json};
use support::harness::{ACCOUNTS, Client, Cluster, Layout, TIMEOUT, error_code, eventually};
use support::realm::{Realm, Tenant};

fn tier(disk_storage: i64, streams: i64) -> JetStreamLimits {
    JetStreamLimits { disk_storage, streams, consumers: -1, ..JetStreamLimits::default() }
}

#[test]
#[ignore = "long"]
fn servers_load_account_claims_on_demand_and_enforce_tier_limits() {
    let (realm, mut tenant) = (Realm::new(), Tenant::new("T"));
    let tiers = [("R1".to_owned(), tier(100 << 10, 2)), ("R3".to_owned(), tier(50 << 10, 1))];
    tenant.claims.account.limits.tiers = tiers.into();
    let mut cluster = Cluster::plan(Layout {
        accounts: realm.memory(&[&tenant]).replace("debug: true", ""),
        ..Layout::of(3)
    });
    (0..3).for_each(|n| cluster.launch(n));
    let user = tenant.user_with(|claims| claims.user.bearer_token = true);
    // Only this server has a client of the account, and it is not the meta leader.
    let entry = cluster.other_than(&[cluster.meta_leader()]);
    let connect = |cluster: &Cluster| {
        Client::connect_with(cluster[entry].address(), json!({ "jwt": user.jwt }))
    };
    let mut client = connect(&cluster);
    let stream = |name: &str, replicas: usize| json!({ "name": name, "num_replicas": replicas });
    client.create_stream(stream("THREE", 3));
    client.create_stream(stream("ONE", 1));
    for (config, code) in [
        (stream("X", 3), 10027),
        (stream("X", 2), 10120),
        (json!({ "name": "X", "max_bytes": 200 << 10 }), 10047),
    ] {
        assert_eq!(error_code(&client.api("STREAM.CREATE.X", config.clone())), code, "{config}");
    }
    assert_eq!(error_code(&client.api("STREAM.UPDATE.ONE", stream("ONE", 3))), 10027);
    let payload = "x".repeat(30 << 10);
    client.publish("THREE", &payload);
    client.publish("ONE", &payload);
    let bytes =
        |info: &Value, tier: &str| info["tiers"][tier]["storage"].as_u64().unwrap_or(0) >> 10;
    let info = client.api_until("INFO", |info| (bytes(info, "R1"), bytes(info, "R3")) == (30, 90));
    assert_eq!(
        (&info["tiers"]["R1"]["streams"], &info["tiers"]["R3"]["streams"]),
        (&json!(1), &json!(1))
    );
    eventually("the tier is full", || {
        let ack = client.request("THREE", &payload).json();
        if error_code(&ack) == 10002 { Ok(()) } else { Err(ack.to_string()) }
    });
    assert_eq!(client.publish("ONE", &payload), 2);

    (0..3).for_each(|n| cluster.kill(n));
    (0..3).for_each(|n| cluster.launch(n));
    assert_eq!(connect(&cluster).publish("ONE", "m"), 3);
}

const THREE_ACCOUNTS: &str = "accounts {
  SYS { users: [{ user: sys, password: p }] }
  A { jetstream: enabled, users: [{ user: a, password: p }], exports: [{ service: \"$JS.API.>\" }] }
  B { jetstream: enabled, users: [{ user: b, password: p }] }
  GUEST { users: [{ user: guest, password: p }], imports: [{ service: { account: A, subject: \"$JS.API.>\" } }] }
  PLAIN { users: [{ user: plain, password: p }] }
}
system_account: SYS";

#[test]
#[ignore = "long"]
fn api_requests_act_only_on_the_clients_account_or_the_account_it_imports_from() {
    let mut cluster =
        Cluster::plan(Layout { accounts: THREE_ACCOUNTS.to_owned(), ..Layout::of(3) });
    cluster.nodes[2].has_jetstream = false;
    cluster.start_all();
    for n in [0, 2] {
        let name = format!("S{n}");
        cluster.client_as(n, "guest").create_stream(json!({ "name": name, "num_replicas": 2 }));
        assert_eq!(cluster.client(1).publish(&name, "m"), 1);
        assert_eq!(
            error_code(&cluster.client_as(n, "plain").api("STREAM.NAMES", Value::Null)),
            10039
        );
        // A client cannot name another account in the header that servers add.
        let mut forger = cluster.client_as(n, "b");
        for claim in [
            r#"{"acc":"A"}"#,
            r#"{"acc":"B","svc":"A"}"#,
            r#"{"acc":"B","SVC":"A"}"#,
            r#"{"acc":"B","ACC":"A"}"#,
        ] {
            let headers = [("Nats-Request-Info", claim), ("Nats-Request-Info", claim)];
            let names = forger
                .try_request("$JS.API.STREAM.NAMES", &headers, b"", TIMEOUT)
                .expect("an answer");
            assert_eq!(names.json()["total"], 0, "{claim} on server {n}: {}", names.text());
        }
    }
    assert_eq!(error_code(&cluster.system(0).api("STREAM.NAMES", Value::Null)), 10039);
}

#[test]
#[ignore = "long"]
fn streams_keep_their_data_when_their_account_is_removed_and_added_again() {
    let with_b = ACCOUNTS
        .replace("  A {", "  B { jetstream: enabled, users: [{ user: b, password: p }] }\n  A {");
    let mut cluster = Cluster::start_with(Layout { accounts: with_b.clone(), ..Layout::of(3) });
    let mut client = cluster.client_as(0, "b");
    client.create_stream(json!({ "name": "S", "num_replicas": 3 }));
    client.create_consumer("S", json!({ "durable_name": "c", "ack_policy": "explicit" }));
    client.publish("S", "one");
    for accounts in [ACCOUNTS, &with_b] {
        accounts.clone_into(&mut cluster.layout.accounts);
        (0..3).for_each(|n| cluster.reload(n));
    }
    let mut client = cluster.client_as(1, "b");
    assert_eq!(client.publish("S", "two"), 2);
    assert_eq!(client.fetch("S", "c").text(), "one");
}

#[test]
fn the_sum_of_account_limits_may_exceed_the_capacity_of_one_server() {
    let limited = "jetstream: { max_file: 600MB }";
    let accounts =
        ACCOUNTS.replace("A { jetstream: enabled", &format!("B {{ {limited} }}\nA {{ {limited}"));
    let jetstream = "max_file_store: 1GB".to_owned();
    let cluster = Cluster::start_with(Layout { accounts, jetstream, ..Layout::of(3) });
    cluster.client(0).create_stream(json!({ "name": "S", "max_bytes": 500 << 20 }));
}

/// Regression test: the next message was sent to the departed client, so a consumer without
/// acknowledgements lost it.
#[test]
#[ignore = "long"]
fn an_imported_pull_request_ends_when_its_client_disconnects_from_another_server() {
    let cluster =
        Cluster::start_with(Layout { accounts: THREE_ACCOUNTS.to_owned(), ..Layout::of(3) });
    let mut owner = cluster.client(0);
    owner.create_stream(json!({ "name": "S" }));
    owner.create_consumer("S", json!({ "durable_name": "c", "ack_policy": "none" }));
    let leader = cluster.consumer_leader("S", "c");
    let entry = cluster.other_than(&[leader]);
    let next = "$JS.API.CONSUMER.MSG.NEXT.S.c";

    let mut guest = cluster.client_as(entry, "guest");
    guest.subscribe("_INBOX.work");
    cluster.wait_for_interest(entry, "GUEST", "_INBOX.work");
    cluster.wait_for_interest(leader, "A", next);
    guest.send(next, "_INBOX.work", &[], b"1");
    owner.wait_for("CONSUMER.INFO.S.c", json!({ "num_waiting": 1 }));

    drop(guest);
    owner.wait_for("CONSUMER.INFO.S.c", json!({ "num_waiting": 0 }));
    owner.publish("S", "job");
    assert_eq!(owner.fetch("S", "c").text(), "job");
}
