//! `cluster_traffic`, replication in the statistics of accounts, and flow control.

use nats_base::jwt::account::JetStreamLimits;
use serde_json::{Value, json};
use support::harness::{ACCOUNTS, Client, Cluster, Layout, eventually};
use support::realm::{Realm, Tenant};

/// Waits until the groups of `owner` replicate in `account` on all servers.
#[track_caller]
fn wait_for_traffic(cluster: &Cluster, owner: &str, account: &str) {
    for n in cluster.running() {
        eventually(&format!("traffic in {account}"), || {
            let raftz = cluster[n].monitor(&format!("/raftz?acc={owner}"));
            let groups: Vec<&Value> =
                raftz[owner].as_object().into_iter().flat_map(|all| all.values()).collect();
            let is_there = |group: &&Value| {
                group["traffic_account"] == account
                    && group["system_account"] == (account != owner)
                    && group["leader"].is_string()
            };
            if groups.len() == 2 && groups.iter().all(is_there) {
                Ok(())
            } else {
                Err(raftz.to_string())
            }
        });
    }
}

fn create_assets(client: &mut Client) {
    client.create_stream(json!({ "name": "S", "num_replicas": 3 }));
    client.create_consumer("S", json!({ "durable_name": "c", "ack_policy": "explicit" }));
}

#[track_caller]
fn assert_works(client: &mut Client, sequence: u64) {
    assert_eq!(client.publish("S", &sequence.to_string()), sequence);
    let message = client.fetch("S", "c");
    assert_eq!(message.text(), sequence.to_string());
    client.ack(&message);
}

/// Asserts that the leader's statistics, and those of `A` on the leader, count a large message once
/// for each follower. Both totals used to omit the traffic to routes.
#[track_caller]
fn assert_counts_replication(cluster: &Cluster) {
    let leader = cluster.stream_leader("S");
    let sent = || {
        let all = cluster[leader].monitor("/accstatz?unused=1");
        let account =
            all["account_statz"].as_array().into_iter().flatten().find(|found| found["acc"] == "A");
        let sent = &account.expect("the account")["sent"];
        let server = cluster[leader].monitor("/varz");
        [&sent["bytes"], &sent["routes"]["bytes"], &server["out_bytes"]]
            .map(|bytes| bytes.as_u64().unwrap_or(0))
    };
    // Numbers that no compression shrinks below half.
    let payload: String =
        (0..10_000_u64).map(|n| format!("{:x}", n.wrapping_mul(0x9e37_79b9_7f4a_7c15))).collect();
    let (before, size) = (sent(), payload.len() as u64);
    cluster.client(leader).publish("S", &payload);
    eventually("two copies", || {
        let now = sent();
        let is_twice = (0..3).all(|at| (size * 3 / 2..size * 3).contains(&(now[at] - before[at])));
        if is_twice { Ok(()) } else { Err(format!("{before:?}, {now:?}")) }
    });
}

#[test]
#[ignore = "long"]
fn cluster_traffic_owner_sends_and_counts_replication_in_the_streams_account() {
    let owning = ACCOUNTS.replace("jetstream: enabled", "jetstream: { cluster_traffic: owner }");
    let mut cluster = Cluster::start_with(Layout { accounts: owning, ..Layout::of(3) });
    let mut client = cluster.client(0);
    assert_eq!(cluster.system(0).request("$SYS.REQ.SERVER.PING", "").json()["server"]["flags"], 7);
    create_assets(&mut client);
    wait_for_traffic(&cluster, "A", "A");
    assert_works(&mut client, 1);
    let leader = cluster.stream_leader("S");
    cluster.kill(leader);
    let mut client = cluster.client(cluster.other_than(&[]));
    assert_works(&mut client, 2);
    cluster.launch(leader);
    wait_for_traffic(&cluster, "A", "A");
    cluster.settled_peers("S", 3);
    assert_counts_replication(&cluster);
    let mut listener = cluster.client(0);
    listener.subscribe("$NRG.AE.>");
    assert!(!listener.next_message().subject.ends_with("_meta_"));
}

#[test]
fn replication_through_the_system_account_counts_for_the_streams_account() {
    let cluster = Cluster::start(3);
    create_assets(&mut cluster.client(0));
    wait_for_traffic(&cluster, "A", "SYS");
    assert_counts_replication(&cluster);
}

#[test]
#[ignore = "long"]
fn cluster_traffic_follows_the_account_claims_and_survives_a_restart() {
    let (realm, mut tenant) = (Realm::new(), Tenant::new("T"));
    tenant.claims.account.limits.jetstream = JetStreamLimits {
        disk_storage: -1,
        streams: -1,
        consumers: -1,
        ..JetStreamLimits::default()
    };
    "owner".clone_into(&mut tenant.claims.account.cluster_traffic);
    let accounts = realm.memory(&[&tenant]).replace("debug: true", "");
    let mut cluster = Cluster::plan(Layout { accounts, ..Layout::of(3) });
    (0..3).for_each(|n| cluster.launch(n));
    let login = json!({ "jwt": tenant.user_with(|claims| claims.user.bearer_token = true).jwt });
    let connect = |cluster: &Cluster| Client::connect_with(cluster[0].address(), login.clone());
    let (owner, system) = (tenant.id(), realm.system.id());
    create_assets(&mut connect(&cluster));
    for (sequence, setting, account) in [(1, "system", &system), (2, "owner", &owner)] {
        setting.clone_into(&mut tenant.claims.account.cluster_traffic);
        // Change the name too, because pushing unchanged claims would have no effect.
        tenant.claims.base.name = format!("T{sequence}");
        eventually("new claims on all servers", || {
            realm.admin(&cluster[0]).push(&realm, &tenant);
            let has_them = |n: usize| {
                cluster[n].monitor(&format!("/accountz?acc={owner}"))["account_detail"]["name_tag"]
                    == tenant.claims.base.name
            };
            (0..3).all(has_them).then_some(()).ok_or(String::new())
        });
        wait_for_traffic(&cluster, &owner, account);
        assert_works(&mut connect(&cluster), sequence);
    }
    (0..3).for_each(|n| cluster.kill(n));
    (0..3).for_each(|n| cluster.launch(n));
    wait_for_traffic(&cluster, &owner, &owner);
    assert_works(&mut connect(&cluster), 3);
}

/// Publishes like `nats object put`, which keeps 4,000 chunks in flight.
#[test]
#[ignore = "long"]
fn a_publisher_of_large_messages_is_slowed_and_not_refused() {
    const CHUNKS: u64 = 400;
    let cluster = Cluster::start(3);
    let config = json!({ "name": "S", "num_replicas": 3, "max_msgs": 10 });
    cluster.client(0).create_stream(config);
    let (leader, chunk) = (cluster.stream_leader("S"), vec![b'x'; 512 << 10]);
    let server = cluster.other_than(&[leader]);
    let mut client = cluster.client(server);
    client.subscribe("acks");
    cluster.wait_for_interest(leader, "A", "S");
    cluster.wait_for_interest(server, "A", "acks");
    for n in 0..CHUNKS {
        // Each message then waits for the commit of the previous one, so the stream is slower than
        // the client.
        let last = n.to_string();
        client.send("S", "acks", &[("Nats-Expected-Last-Subject-Sequence", &last)], &chunk);
    }
    for sequence in 1..=CHUNKS {
        let ack = client.next_message().json();
        assert_eq!(ack["seq"], sequence, "{ack}");
    }
}
