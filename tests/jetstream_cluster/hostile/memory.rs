//! A tenant makes JetStream use much memory for few stored bytes.
//!
//! The tests check two conditions. The account's memory meter must stop at its limit. The allocator
//! must have grown by about the amount that the meter shows, so that no large part of the memory
//! goes uncounted.

use crate::across_links::single_leaf;
use serde_json::{Value, json};
use support::Server;
use support::harness::{Client, Cluster, Layout, Port, error_code, eventually};

const MIB: u64 = 1 << 20;
const LIMIT: u64 = 32 * MIB;
/// The part of the limit that pull requests or pending messages may take.
const READERS_SHARE: u64 = LIMIT / 4;
/// The allowance for a server's buffers and caches, and for the memory that one last turn may add
/// after the meter has reached its limit.
const SLACK: u64 = 3 * MIB;

const ACCOUNTS: &str = "accounts {
  SYS { users: [{ user: sys, password: p }] }
  A { jetstream: { max_mem: 8MB, max_file: 8MB }, users: [{ user: a, password: p }] }
  V { jetstream: enabled, users: [{ user: v, password: p }] }
}
system_account: SYS
no_auth_user: a";

fn single_server(limit: u64) -> Cluster {
    let jetstream = format!("max_working_memory: {limit}, shards: 2");
    let layout = Layout { accounts: ACCOUNTS.to_owned(), jetstream, ..Layout::of(1) };
    let mut server = Cluster::plan(layout);
    server.nodes[0].is_clustered = false;
    server.launch(0);
    server
}

fn metered(server: &Server, account: &str, purpose: &str) -> u64 {
    let jsz = server.monitor(&format!("/jsz?acc={account}"));
    jsz["account_details"][0]["working_memory"]["uses"][purpose].as_u64().expect("a figure")
}

fn allocated(server: &Server) -> u64 {
    server.monitor("/debug/vars")["memstats"]["HeapAlloc"].as_u64().expect("a figure")
}

/// Checks that the memory for one purpose has stopped at `bound`, and that the meter accounts for
/// the allocator's growth.
fn assert_bounded(server: &Server, purpose: &str, bound: u64, allocated_before: u64) {
    server.wait_for_log(r#"(working_memory, account "A""#);
    let meter = metered(server, "A", purpose);
    assert!(meter.abs_diff(bound) < SLACK, "{purpose}: the meter shows {meter} bytes");
    assert_eq!(metered(server, "V", purpose), 0);

    // Only jemalloc reports the bytes in use.
    if !cfg!(all(feature = "jemalloc", target_os = "linux", target_arch = "x86_64")) {
        return;
    }
    eventually("an allocator that agrees with the meter", || {
        let grown = allocated(server).saturating_sub(allocated_before);
        let report = format!("{purpose}: the meter shows {meter} bytes, the allocator {grown}");
        println!("{report}");
        (meter / 2..meter / 4 * 5 + SLACK).contains(&grown).then_some(()).ok_or(report)
    });
}

/// Regression test: ten consumers of an account with 8 MB of storage used 365 MB of memory.
#[test]
#[ignore = "long"]
fn held_messages_stay_within_max_working_memory_even_after_a_restart() {
    const MESSAGES: u64 = 30_000;
    let mut server = single_server(LIMIT);
    let mut tenant = server.client(0);
    tenant.create_stream(json!({ "name": "S" }));
    (1..MESSAGES).for_each(|_| tenant.send("S", "", &[], b""));
    tenant.publish("S", "");
    server.restart(0);
    let before = allocated(&server[0]);

    let pull_all = |tenant: &mut Client| {
        tenant.subscribe("out");
        for n in 0..10 {
            tenant.send(&format!("$JS.API.CONSUMER.MSG.NEXT.S.c{n}"), "out", &[], b"10");
        }
    };
    let mut tenant = server.client(0);
    for n in 0..10 {
        let metadata =
            json!({ "max_ack_pending_per_subject": "1", "max_held_messages": "1000000" });
        let config = json!({
            "durable_name": format!("c{n}"), "ack_policy": "explicit", "metadata": metadata,
            "ack_wait": 3_600_000_000_000_u64,
        });
        tenant.create_consumer("S", config);
    }
    pull_all(&mut tenant);
    let delivery = tenant.next_message();
    assert_bounded(&server[0], "pending", READERS_SHARE, before);

    // A consumer that waits for memory still delivers the messages that it holds.
    tenant.ack(&delivery);
    while !tenant.next_message().reply.contains(".1.2.") {}

    server.stop(0);
    server.restart(0);
    let mut tenant = server.client(0);
    pull_all(&mut tenant);
    assert_bounded(&server[0], "pending", READERS_SHARE, before);

    // The last consumer continues when the others have freed their memory.
    for n in 1..10 {
        tenant.api_ok(&format!("CONSUMER.DELETE.S.c{n}"), Value::Null);
    }
    tenant.api_until("CONSUMER.INFO.S.c0", |info| info["num_held"].as_u64() >= Some(MESSAGES - 2));
}

/// Regression test: the pin id was not counted, and pull requests used 580 MB.
#[test]
#[ignore = "long"]
fn waiting_pull_requests_stay_within_max_working_memory() {
    let server = single_server(LIMIT);
    let mut tenant = server.client(0);
    tenant.create_stream(json!({ "name": "S" }));
    for name in ["a", "b", "quiet"] {
        let config = json!({
            "durable_name": name, "ack_policy": "explicit", "max_waiting": 65_536,
            "priority_policy": "pinned_client", "priority_groups": ["g"],
        });
        tenant.create_consumer("S", config);
    }
    tenant.subscribe("out");
    let before = allocated(&server[0]);

    let body = json!({ "batch": 1, "group": "g", "id": "i".repeat(4_000) }).to_string();
    for _ in 0..100 {
        for name in ["a", "b"].repeat(20) {
            tenant.send(
                &format!("$JS.API.CONSUMER.MSG.NEXT.S.{name}"),
                "out",
                &[],
                body.as_bytes(),
            );
        }
        tenant.api_ok("CONSUMER.INFO.S.quiet", Value::Null);
    }
    let refusal = tenant.next_message();
    assert_eq!(refusal.status(), Some(409));
    assert!(refusal.header.contains("working memory is full"), "{}", refusal.header);
    assert_bounded(&server[0], "pulls", READERS_SHARE, before);

    let metrics = server[0].monitor_text("/metrics");
    let has = |name: &str, label: &str| {
        let mut lines = metrics.lines().filter(|it| it.starts_with(name) && it.contains(label));
        lines.any(|line| !line.ends_with(" 0"))
    };
    assert!(has("jetstream_account_working_memory_bytes{", r#"use="pulls""#));
    assert!(has("jetstream_account_working_memory_limit_bytes{", r#"account="A""#));
    assert!(has("gnatsd_interventions_total{", r#"reason="working_memory""#));

    // The account's other consumers and its publishers are still served.
    let mut other = server.client(0);
    other.pull("S", "quiet", json!({ "batch": 1, "group": "g" }));
    other.publish("S", "job");
    assert_eq!(other.next_message().text(), "job");
    other.api_ok("STREAM.DELETE.S", Value::Null);
    eventually("an empty meter", || match metered(&server[0], "A", "pulls") {
        0 => Ok(()),
        bytes => Err(bytes.to_string()),
    });
}

/// Regression test: twenty silent connections held 248 MB in requests that no consumer had.
#[test]
#[ignore = "long"]
fn pull_requests_tracked_by_the_clients_server_stay_within_max_working_memory() {
    const SUBJECT: &str = "$JS.API.CONSUMER.MSG.NEXT.S.c";
    let padding = "p".repeat(400);
    for (subscriptions, requests) in [(1_000, 1), (10, 100)] {
        // Open a leafnode port, because a server tracks its clients' pull requests only if it can
        // have links.
        let port = Port::reserve();
        let extra = format!("leafnodes {{ listen: \"{}\" }}", port.address);
        let server =
            single_leaf("S", Some(&format!("max_working_memory: {LIMIT}")), ACCOUNTS, extra);
        let mut receiver = server.client(0);
        receiver.subscribe(SUBJECT);
        let mut tenants: Vec<_> = (0..20).map(|_| server.client(0)).collect();
        for (n, tenant) in tenants.iter_mut().enumerate() {
            (0..subscriptions).for_each(|sub| tenant.send_subscription(&format!("in.{n}.{sub}")));
            tenant.flush();
        }
        let before = allocated(&server[0]);

        let mut unowned = 0;
        for (n, tenant) in tenants.iter_mut().enumerate() {
            for request in 0..subscriptions * requests {
                let reply = format!("in.{n}.{}", request / requests);
                tenant.send(SUBJECT, &reply, &[("Padding", &padding)], b"1");
            }
            for _ in 0..subscriptions * requests {
                unowned += usize::from(!receiver.next_message().header.contains("Nats-Pull-Owner"));
            }
        }
        assert!(unowned > 0, "all requests have an owner");
        assert_bounded(&server[0], "owned_pulls", READERS_SHARE, before);

        let mut worker = server.client(0);
        worker.pull("S", "c", json!({ "batch": 1 }));
        assert!(receiver.next_message().header.contains("Nats-Pull-Owner"), "an ordinary worker");
        drop(tenants);
        eventually("an empty meter", || match metered(&server[0], "A", "owned_pulls") {
            0 => Ok(()),
            bytes => Err(bytes.to_string()),
        });
    }
}

#[test]
#[ignore = "long"]
fn stored_message_ids_stay_within_max_working_memory() {
    const SMALL_LIMIT: u64 = 8 * MIB;
    let server = single_server(SMALL_LIMIT);
    let mut tenant = server.client(0);
    let window = 3_600_000_000_000_u64;
    tenant.create_stream(
        json!({ "name": "S", "storage": "memory", "max_msgs": 1, "duplicate_window": window }),
    );
    let before = allocated(&server[0]);

    let mut ids = (0..).map(|n| format!("{n:036}"));
    let refused = (0..100).find_map(|_| {
        for id in ids.by_ref().take(1_000) {
            tenant.send("S", "", &[("Nats-Msg-Id", id.as_str())], b"");
        }
        let reply = tenant.ask("S", &[("Nats-Msg-Id", ids.next()?.as_str())], b"").json();
        (error_code(&reply) != 0).then_some(reply)
    });
    assert_eq!(refused.as_ref().map(error_code), Some(10002));
    assert_bounded(&server[0], "message_ids", SMALL_LIMIT, before);
    assert_eq!(error_code(&tenant.request("S", "no id").json()), 0);
}

/// Regression test: servers exceeded 700 MB, and did so again after a restart. The account's memory
/// limit is the default, which is far higher, so it refuses no delivery. Memory stays bounded only
/// if the consumers wait for the target stream.
#[test]
#[ignore = "long"]
fn consumers_that_deliver_into_a_replicated_stream_use_bounded_memory() {
    // Each server may send its window of 16 MiB and 8 MiB of committed deliveries. The target's
    // leader grants credit up to a backlog of 16 MiB, beside 16 MiB in flight. If the consumers do
    // not wait, the proposals stay at their limit of 144 MiB.
    const MAX_PROPOSALS: u64 = (3 * (16 + 8) + 16 + 16) * MIB;
    // With RAFT's entries, buffers and cached blocks, a leader on a busy machine has needed 314 MiB.
    const MAX_GROWTH: u64 = 400 * MIB;
    // jemalloc keeps freed pages for some seconds, so the peak would grow with the machine's speed.
    let variables = &[("_RJEM_MALLOC_CONF", "dirty_decay_ms:0")];
    let mut cluster = Cluster::start_with(Layout { variables, ..Layout::of(3) });
    let mut tenant = cluster.client(0);
    tenant.create_stream(json!({ "name": "S", "num_replicas": 3 }));
    tenant.create_stream(json!({ "name": "T", "num_replicas": 3, "max_msgs": 20 }));
    // With message ids, `T` would drop the redeliveries as duplicates.
    (0..20).for_each(|_| tenant.send("S", "", &[], &vec![b'x'; 100_000]));
    tenant.wait_for_messages("S", 20);
    let before = cluster[0].peak_resident_bytes();
    for name in ["a", "b", "c"] {
        let config = json!({
            "durable_name": name, "deliver_subject": "T", "ack_policy": "explicit", "ack_wait": 1,
        });
        tenant.create_consumer("S", config);
    }

    let check = |cluster: &Cluster| {
        let mut tenant = cluster.client(0);
        let last = |info: &Value| info["state"]["last_seq"].as_u64();
        let first = last(&tenant.api_until("STREAM.INFO.T", |info| last(info).is_some()));
        let mut proposals = Vec::new();
        for step in 1..=10 {
            let goal = first.map(|first| first + step * 300);
            tenant.api_until("STREAM.INFO.T", |info| last(info) > goal);
            proposals.extend((0..3).map(|n| metered(&cluster[n], "A", "proposals")).max());
        }
        // Take the median, because the windows do not apply until the leader's first grant.
        proposals.sort_unstable();
        println!("the proposals have taken {proposals:?} bytes");
        assert!(proposals[proposals.len() / 2] <= MAX_PROPOSALS, "{proposals:?}");
        for n in 0..3 {
            let grown = cluster[n].peak_resident_bytes().saturating_sub(before);
            println!("server {n} has grown by {} MiB", grown / MIB);
            assert!(grown < MAX_GROWTH, "server {n} has grown by {grown} bytes");
            assert_eq!(cluster[n].monitor("/varz")["interventions"]["working_memory"], Value::Null);
        }
    };
    check(&cluster);
    (0..3).for_each(|n| cluster.kill(n));
    cluster.start_all();
    check(&cluster);
}

/// Regression test: each stream could queue 128 MiB while waiting for an unreachable quorum.
#[test]
fn queued_proposals_stay_within_max_working_memory() {
    const SMALL_LIMIT: u64 = 2 * MIB;
    let jetstream = format!("max_working_memory: {SMALL_LIMIT}");
    let mut cluster = Cluster::start_with(Layout { jetstream, ..Layout::of(3) });
    let mut tenant = cluster.client(0);
    tenant.create_stream(json!({ "name": "S", "num_replicas": 3, "storage": "memory" }));
    let leader = cluster.stream_leader("S");
    let mut tenant = cluster.client(leader);
    tenant.subscribe("out");
    tenant.publish("S", "first");

    // The messages below are so small that flow control does not hold them back.
    let followers = (0..3).filter(|n| *n != leader);
    followers.clone().for_each(|n| cluster.pause(n));
    (0..500).for_each(|_| tenant.send("S", "out", &[], &[b'x'; 8_000]));
    let refusal = tenant.next_message();
    let meter = metered(&cluster[leader], "A", "proposals");
    followers.for_each(|n| cluster.resume(n));

    assert_eq!(refusal.status(), Some(429), "{}", refusal.text());
    assert!(meter < SMALL_LIMIT + MIB / 8, "{meter} bytes");
    cluster.wait_for_log(leader, r#"(working_memory, account "A", subject "S")"#);
    eventually("an empty meter", || match metered(&cluster[leader], "A", "proposals") {
        0 => Ok(()),
        bytes => Err(bytes.to_string()),
    });
}
