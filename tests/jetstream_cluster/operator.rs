//! Clusters in operator mode: tiers, new claims, expiry, and servers without JetStream.

use crate::super_cluster::outages::assert_interest_only_after_reconnects;
use crate::super_cluster::{durable, in_region, plan, try_create, wait_until_in};
use nats_base::jwt::account::JetStreamLimits;
use serde_json::{Value, json};
use std::sync::atomic::Ordering;
use support::harness::{
    Client, Cluster, Layout, assert_contains, assert_error, error_code, eventually, merged,
};
use support::realm::{Realm, Tenant, now};

/// A directory resolver whose periodic synchronisation never runs during a test.
const FULL: &str = "type: full, interval: \"1h\"";

fn limits(bytes: i64, streams: i64, consumers: i64) -> JetStreamLimits {
    JetStreamLimits {
        disk_storage: bytes,
        memory_storage: bytes,
        streams,
        consumers,
        ..JetStreamLimits::default()
    }
}

fn with_tiers(one: JetStreamLimits, three: JetStreamLimits) -> Tenant {
    let mut tenant = Tenant::new("T");
    tenant.claims.account.limits.tiers = [("R1".to_owned(), one), ("R3".to_owned(), three)].into();
    tenant
}

fn stream(name: &str, replicas: usize, max_bytes: i64) -> Value {
    json!({ "name": name, "num_replicas": replicas, "max_bytes": max_bytes })
}

/// Starts servers that each store the claims in their own directory, which survives a restart.
fn start_with_directories(cluster: &mut Cluster, realm: &Realm, tenant: &Tenant) {
    let head = realm.head().replace("debug: true", "");
    cluster.layout.accounts = head.clone() + &realm.preload(&[&realm.system, tenant]);
    for node in &mut cluster.nodes {
        let dir = node.store.path().join("jwt");
        node.extra += &format!("resolver {{ {FULL}, dir: {dir:?} }}");
    }
    cluster.start_all();
    cluster.layout.accounts = head;
}

/// Sends the claims of an account, and waits until all servers use them.
fn push(cluster: &Cluster, realm: &Realm, tenant: &Tenant) {
    let (token, mut system) = (realm.token(tenant), cluster.system(0));
    system.subscribe("updated");
    system.send(
        &format!("$SYS.REQ.ACCOUNT.{}.CLAIMS.UPDATE", tenant.id()),
        "updated",
        &[],
        token.as_bytes(),
    );
    for _ in cluster.running() {
        assert_contains(&system.next_message().json(), json!({ "data": { "code": 200 } }));
    }
}

#[test]
#[ignore = "long"]
fn the_first_request_of_an_account_waits_until_other_servers_have_loaded_the_account() {
    let new_tenant = || with_tiers(limits(2_000, 1, 1), limits(2_000, 1, 1));
    let (realm, first) = (Realm::new(), new_tenant());
    let mut cluster = Cluster::plan(Layout::of(3).signed(&realm, &first));
    start_with_directories(&mut cluster, &realm, &first);

    // The client's subscription makes the meta leader load the account just as the request arrives.
    for n in 0..30_usize {
        let tenant = new_tenant();
        push(&cluster, &realm, &tenant);
        let token = tenant.user_with(|claims| claims.user.bearer_token = true).jwt;
        let mut client = Client::connect_with(cluster[n % 3].address(), json!({ "jwt": token }));
        let response = client.api("INFO", Value::Null);
        assert_eq!(error_code(&response), 0, "account {n}: {response}");
    }
}

#[test]
#[ignore = "long"]
fn each_tier_limits_and_counts_its_streams_consumers_and_bytes() {
    let tenant = with_tiers(limits(2_000, 2, 2), limits(2_000, 1, 3));
    let cluster = Cluster::start_with(Layout::of(3).signed(&Realm::new(), &tenant));
    let mut client = cluster.client(0);
    for (name, replicas, code) in [
        ("A", 1, 0),
        ("B", 1, 0),
        ("C", 3, 0),
        ("X", 1, 10027),
        ("X", 3, 10027),
        ("X", 2, 10120),
        ("X", 5, 10120),
    ] {
        assert_eq!(error_code(&try_create(&mut client, stream(name, replicas, -1))), code);
    }
    // A consumer counts in the tier for its own number of replicas, and the limit applies to each
    // stream.
    let consumers = [
        ("C", 3, 0),
        ("C", 3, 0),
        ("C", 1, 0),
        ("C", 3, 0),
        ("C", 1, 0),
        ("C", 3, 10026),
        ("C", 1, 10026),
        ("A", 0, 0),
        ("A", 0, 0),
        ("A", 0, 10026),
    ];
    for (n, (stream, replicas, code)) in consumers.into_iter().enumerate() {
        let config = merged(durable(&format!("c{n}")), json!({ "num_replicas": replicas }));
        let response = client.api(
            &format!("CONSUMER.CREATE.{stream}.c{n}"),
            json!({ "stream_name": stream, "config": config }),
        );
        assert_eq!(error_code(&response), code, "consumer {n}: {response}");
    }
    // Each message takes 1,000 bytes in a file.
    for name in ["A", "B", "C", "C"] {
        assert_contains(&client.ask(name, &[], &[0; 969]).json(), json!({ "error": null }));
    }
    let shown = |streams: u8, consumers: u8| {
        json!({
            "max_memory": 2_000, "max_storage": 2_000, "max_streams": streams, "max_consumers": consumers,
            "max_ack_pending": -1, "memory_max_stream_bytes": -1, "storage_max_stream_bytes": -1, "max_bytes_required": false,
        })
    };
    client.wait_for("INFO", json!({
        "memory": 0, "storage": 8_000, "streams": 3, "consumers": 7,
        "limits": { "max_memory": 0, "max_storage": 0, "max_streams": 0, "max_consumers": 0, "max_ack_pending": 0 },
        "tiers": {
            "R1": { "memory": 0, "storage": 2_000, "streams": 2, "consumers": 4, "limits": shown(2, 2) },
            "R3": { "memory": 0, "storage": 6_000, "streams": 1, "consumers": 3, "limits": shown(1, 3) },
        },
    }));
    wait_for_usage(&cluster, &tenant, json!({ "storage": 8_000 }));
    for name in ["A", "C"] {
        assert_error(
            &client.ask(name, &[], b"m").json(),
            10002,
            "resource limits exceeded for account",
        );
    }
    ["A", "B"]
        .iter()
        .for_each(|name| _ = client.api_ok(&format!("STREAM.DELETE.{name}"), Value::Null));
    client.wait_for("INFO", json!({ "tiers": { "R1": { "streams": 0, "consumers": 2 } } }));
}

/// Servers tell each other their usage with a delay.
fn wait_for_usage(cluster: &Cluster, tenant: &Tenant, usage: Value) {
    for n in cluster.running() {
        cluster.wait_for_monitor(
            n,
            &format!("/jsz?acc={}", tenant.id()),
            json!({ "account_details": [usage] }),
        );
    }
}

#[test]
#[ignore = "long"]
fn tier_limits_count_reserved_bytes_once_regardless_of_replicas() {
    let tenant = with_tiers(limits(100_000, -1, -1), limits(100_000, -1, -1));
    let cluster = Cluster::start_with(Layout::of(3).signed(&Realm::new(), &tenant));
    let mut client = cluster.client(0);
    for (storage, no_room, reserved) in
        [("file", 10047, "reserved_storage"), ("memory", 10028, "reserved_memory")]
    {
        let name = |n: u8| format!("{storage}{n}");
        let config = |n, replicas, bytes| {
            merged(stream(&name(n), replicas, bytes), json!({ "storage": storage }))
        };
        client.create_stream(config(0, 3, -1));
        // Servers report their usage periodically, and the account's info shows the meta leader's
        // view.
        let leader = cluster.meta_leader();
        cluster.make_leader(&name(0), leader);
        let mut publisher = cluster.client(leader);
        let mut publish = || error_code(&publisher.ask(&name(0), &[], &[0; 9_900]).json());
        assert_eq!([(); 10].map(|()| publish()), [0; 10]);
        let bytes =
            client.wait_for_messages(&name(0), 10)["state"]["bytes"].as_u64().expect("a number");
        let used = reserved.trim_start_matches("reserved_");
        client.wait_for("INFO", json!({ "tiers": { "R3": { used: 3 * bytes } } }));
        assert_eq!(publish(), 10002);
        client.wait_for_messages(&name(0), 10);
        client.api_ok(&format!("STREAM.DELETE.{}", name(0)), Value::Null);

        client.create_stream(config(1, 3, 100_000));
        assert_error(&try_create(&mut client, config(2, 3, 30_000)), no_room, "insufficient");
        client.api_ok(&format!("STREAM.UPDATE.{}", name(1)), config(1, 3, 40_000));
        client.create_stream(config(2, 3, 30_000));
        client.create_stream(config(3, 1, 30_000));
        client.api_ok(&format!("STREAM.UPDATE.{}", name(3)), config(3, 3, 30_000));
        client.create_stream(config(4, 1, 7_000));
        let tiers = json!({ "R1": { reserved: 7_000 }, "R3": { reserved: 100_000 } });
        assert_contains(&client.api_ok("INFO", Value::Null)["tiers"], tiers);
    }
}

#[test]
#[ignore = "long"]
fn a_stream_can_scale_into_an_enlarged_tier_and_out_of_a_removed_tier() {
    let (realm, mut tenant) = (Realm::new(), with_tiers(limits(2_000, 1, 1), limits(1_999, 1, 1)));
    let mut cluster = Cluster::plan(Layout::of(3).signed(&realm, &tenant));
    start_with_directories(&mut cluster, &realm, &tenant);
    let mut client = cluster.client(0);
    let assert_streams = |client: &mut Client, one: u8, three: u8| {
        let tiers = json!({ "R1": { "streams": one }, "R3": { "streams": three } });
        assert_contains(&client.api_ok("INFO", Value::Null)["tiers"], tiers);
    };
    client.create_stream(stream("S", 1, 2_000));
    assert_error(&client.api("STREAM.UPDATE.S", stream("S", 3, 2_000)), 10047, "");
    tenant.claims.account.limits.tiers.insert("R3".to_owned(), limits(2_000, 1, 1));
    push(&cluster, &realm, &tenant);
    assert_streams(&mut client, 1, 0);
    client.api_ok("STREAM.UPDATE.S", stream("S", 3, 2_000));
    assert_streams(&mut client, 0, 1);
    client.api_ok("STREAM.DELETE.S", Value::Null);

    client.create_stream(stream("T", 1, 2_000));
    assert_eq!(client.publish("T", "m"), 1);
    tenant.claims.account.limits.tiers.remove("R1");
    push(&cluster, &realm, &tenant);
    assert_streams(&mut client, 1, 0);
    assert_error(&client.ask("T", &[], b"m").json(), 10120, "");
    client.api_ok("STREAM.UPDATE.T", stream("T", 3, 2_000));
    assert_eq!(client.publish("T", "m"), 2);
    let bytes = client.wait_for_messages("T", 2)["state"]["bytes"].as_u64().expect("a number");
    client.wait_for(
        "INFO",
        json!({ "tiers": { "R1": null, "R3": { "streams": 1, "storage": 3 * bytes } } }),
    );
}

#[test]
#[ignore = "long"]
fn streams_that_fill_the_account_limits_can_be_moved_via_a_server_without_jetstream() {
    let (realm, mut tenant) = (Realm::new(), with_tiers(limits(1_000, 1, 1), limits(1_000, 1, 1)));
    let mut cluster = plan(&[4, 4], Layout::of(0).signed(&realm, &tenant));
    [0, 4].into_iter().for_each(|n| cluster.nodes[n].has_jetstream = false);
    start_with_directories(&mut cluster, &realm, &tenant);
    let (mut client, streams) = (cluster.client(4), [("ONE", 1), ("THREE", 3)]);
    for (name, replicas) in streams {
        assert_eq!(client.create_stream(in_region(name, replicas, "C0"))["cluster"]["name"], "C0");
        client.create_consumer(name, durable("c"));
        ["C1", "C0"].iter().for_each(|payload| _ = client.publish(name, payload));
    }
    let mut move_to = |region: &str| {
        for (name, replicas) in streams {
            client.api_ok(&format!("STREAM.UPDATE.{name}"), in_region(name, replicas, region));
        }
        for (name, replicas) in streams {
            wait_until_in(&cluster, name, replicas, region);
            wait_until_in(&cluster, &format!("{name}.c"), replicas, region);
            client.wait_for_messages(name, 2);
            let message = client.fetch(name, "c");
            assert_eq!(message.text(), region);
            client.ack(&message);
        }
    };
    move_to("C1");
    tenant.claims.account.limits.tiers.clear();
    tenant.claims.account.limits.jetstream = limits(4_000, 2, 2);
    push(&cluster, &realm, &tenant);
    move_to("C0");
    assert_interest_only_after_reconnects(&cluster, &[&tenant.id()]);
}

#[test]
#[ignore = "long"]
fn api_requests_still_cross_gateways_after_the_system_account_claims_change() {
    let (mut realm, tenant) = (Realm::new(), with_tiers(limits(1_000, 1, 1), limits(1_000, 1, 1)));
    let (url, fetches) = realm.serve_claims(&[&tenant]);
    let mut cluster = plan(&[3, 3], Layout::of(0).signed(&realm, &tenant));
    cluster.layout.accounts =
        format!("{}resolver: URL(\"{url}\")", realm.head().replace("debug: true", ""));
    (0..3).for_each(|n| cluster.nodes[n].has_jetstream = false);
    cluster.start_all();
    let (mut clients, mut system) = ([0, 1, 2, 3].map(|n| cluster.client(n)), cluster.system(0));
    assert_eq!(clients[0].create_stream(stream("S", 3, -1))["cluster"]["name"], "C1");
    let accountz = format!("/accountz?acc={}", realm.system.id());
    let mut assert_api_works = || {
        for (n, client) in clients.iter_mut().enumerate() {
            assert_eq!(client.api_ok("INFO", Value::Null)["streams"], 1);
            assert_eq!(client.request("nobody", "").status(), Some(503));
            let exports = cluster[n].monitor(&accountz)["account_detail"]["exports"].to_string();
            assert!(exports.contains("\"$JS.API.>\""), "server {n}: {exports}");
        }
    };
    assert_api_works();
    let before = fetches.load(Ordering::Relaxed);
    realm.system.claims.base.name.push('2');
    push(&cluster, &realm, &realm.system);
    assert_api_works();
    system.flush();
    assert_eq!(fetches.load(Ordering::Relaxed), before);
}

#[test]
#[ignore = "long"]
fn an_expired_account_leaves_servers_healthy_after_a_restart_and_can_be_renewed() {
    for size in [3, 1] {
        let (realm, mut tenant) =
            (Realm::new(), with_tiers(limits(1_000, 1, 1), limits(1_000, 1, 1)));
        let mut cluster = Cluster::plan(Layout::of(size).signed(&realm, &tenant));
        cluster.nodes[0].is_clustered = size > 1;
        cluster.start_all();
        cluster.client(0).create_stream(stream("S", size, -1));
        cluster.client(0).create_consumer("S", durable("c"));
        cluster.client(0).publish("S", "kept");
        (0..size).for_each(|n| cluster.stop(n));
        tenant.claims.base.expires = now() - 10;
        cluster.layout = Layout::of(size).signed(&realm, &tenant);
        (0..size).for_each(|n| cluster.launch(n));
        for n in 0..size {
            cluster.wait_for_monitor(n, "/healthz", json!({ "status": "ok" }));
            let error = format!("JetStream account '{}' is expired", tenant.id());
            let path = format!("/healthz?account={}", tenant.id());
            cluster.wait_for_monitor(n, &path, json!({ "status": "unavailable", "error": error }));
            tenant.user().refused(&cluster[n]);
        }
        tenant.claims.base.expires = 0;
        cluster.layout = Layout::of(size).signed(&realm, &tenant);
        (0..size).for_each(|n| cluster.reload(n));
        let mut client = cluster.client(0);
        assert_eq!(client.fetch("S", "c").text(), "kept");
    }
}

/// Regression test: a revoked user was admitted for a minute, or until the next push if the server
/// had a cache or the whole cluster had missed the revocation.
#[test]
fn servers_fetch_a_revocation_that_they_missed_while_offline() {
    for (sizes, resolver, restarts) in [
        (vec![2], FULL, true),
        (vec![2], FULL, false),
        (vec![2], "type: cache", true),
        (vec![1, 2], FULL, true),
    ] {
        let (realm, mut tenant) = (Realm::new(), Tenant::new("T"));
        let layout = Layout { sizes, proxied: !restarts, ..Layout::of(0) };
        let mut cluster = Cluster::plan(layout.signed(&realm, &tenant));
        cluster.nodes.iter_mut().for_each(|node| node.has_jetstream = false);
        start_with_directories(&mut cluster, &realm, &tenant);
        let (user, away) = (tenant.user(), 1..cluster.nodes.len());
        user.accepted(&cluster[1]);
        if restarts {
            away.clone().for_each(|n| cluster.kill(n));
        } else {
            cluster.partition(&[0]);
        }
        cluster.wait_for_monitor(0, "/routez", json!({ "num_routes": 0 }));

        // Issue the claims one second ahead, because claims from the same second do not count as
        // newer.
        tenant.claims.account.revocations.insert(user.id(), now());
        let token = tenant.claims.encode(&realm.operator, now() + 1).expect("claims");
        let response = cluster.system(0).request("$SYS.REQ.CLAIMS.UPDATE", &token).json();
        assert_contains(&response, json!({ "data": { "code": 200 } }));

        cluster.nodes[1].extra = cluster.nodes[1].extra.replace(FULL, resolver);
        cluster.heal();
        cluster.start_all();
        for n in away {
            eventually("the refusal of the user", || match user.login(&cluster[n]).try_line() {
                Some(line) if line.contains("Authorization Violation") => Ok(()),
                line => Err(format!("{resolver}, server {n}: {line:?}")),
            });
        }
    }
}

/// Regression test: after the push, the account's streams started only with the next lookup of its
/// claims. That took 30 s in a cluster, and needed a login on a single server.
#[test]
#[ignore = "long"]
fn pushing_lost_account_claims_starts_the_streams_of_the_account() {
    for size in [1, 3] {
        let (realm, tenant) = (Realm::new(), with_tiers(limits(1_000, 1, 1), limits(1_000, 1, 1)));
        let mut cluster = Cluster::plan(Layout::of(size).signed(&realm, &tenant));
        cluster.nodes[0].is_clustered = size > 1;
        start_with_directories(&mut cluster, &realm, &tenant);
        cluster.client(0).create_stream(stream("S", size, -1));
        cluster.client(0).publish("S", "kept");
        for n in 0..size {
            cluster.stop(n);
            let file = cluster.nodes[n].store.path().join(format!("jwt/{}.jwt", tenant.id()));
            std::fs::remove_file(file).expect("it was stored");
        }

        (0..size).for_each(|n| cluster.launch(n));
        for n in 0..size {
            cluster.wait_for_log(n, "Account fetch failed");
        }
        let token = realm.token(&tenant);
        for n in 0..size {
            cluster.system(n).request("$SYS.REQ.CLAIMS.UPDATE", &token);
        }
        for n in 0..size {
            cluster.wait_for_monitor(n, "/jsz", json!({ "messages": 1 }));
        }
    }
}
