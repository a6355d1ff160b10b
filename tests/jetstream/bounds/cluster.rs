//! The bounds of what waits in a cluster for a server that does not answer.

use super::{MIB, Meter, heap, long_subject, settled};
use serde_json::{Value, json};
use std::time::{Duration, Instant};
use support::harness::{Client, Cluster, Layout, TIMEOUT, error_code};
use support::{Server, wait_until};

/// Starts a cluster whose server 0 leads the meta group, and whose stream `S` is only on `host`.
fn start(host: usize) -> (Cluster, Client) {
    start_with(Layout { jetstream: "shards: 1".into(), ..Layout::of(3) }, host)
}

/// Like [`start`], with the given layout.
fn start_with(layout: Layout, host: usize) -> (Cluster, Client) {
    let mut cluster = Cluster::plan(layout);
    cluster.nodes[host].extra = "server_tags: [host]".into();
    cluster.start_all();
    cluster.move_meta_leader_to(0);
    let mut client = cluster.client(0);
    client
        .create_stream(json!({"name": "S", "storage": "memory", "placement": {"tags": ["host"]}}));
    (cluster, client)
}

/// Waits until the server has taken in the client's earlier API requests.
fn drain(client: &mut Client) {
    client.flush();
    client.api("STREAM.NAMES", Value::Null);
}

/// Starts a push consumer of `S` for `work`. Returns how many messages it delivers before it waits.
fn deliver_until_stalled(client: &mut Client) -> u64 {
    client.create_consumer(
        "S",
        json!({"name": "c", "deliver_subject": "work", "ack_policy": "none"}),
    );
    settled("a consumer that waits", || {
        let info = client.api_ok("CONSUMER.INFO.S.c", Value::Null);
        info["delivered"]["stream_seq"].as_u64().expect("a sequence")
    })
}

#[test]
#[ignore = "long"]
fn relayed_requests_stay_within_their_bound() {
    let (mut cluster, mut client) = start(1);
    cluster.pause(1);
    let meter = Meter::start(&cluster[0]);
    for n in 0..15_000 {
        client.send("$JS.API.STREAM.MSG.GET.S", &long_subject(n, 3500), &[], br#"{"seq":1}"#);
        if n % 500 == 0 {
            drain(&mut client);
        }
    }
    drain(&mut client);
    // The requests also wait in the route to the paused server.
    meter.check("relayed requests", 8 + 8);
}

/// A waiting request must not keep the messages that have arrived together with it.
#[test]
#[ignore = "long"]
fn lists_in_progress_stay_within_their_bound() {
    let (mut cluster, mut client) = start(1);
    cluster.pause(1);
    let meter = Meter::start(&cluster[0]);
    let (padded, large) = (format!("{{{}}}", " ".repeat(16_000)), vec![b' '; 400_000]);
    for n in 0..200 {
        client.send("$JS.API.STREAM.LIST", &long_subject(n, 3500), &[], padded.as_bytes());
        client.send("$JS.API.STREAM.NAMES", "nobody", &[], &large);
    }
    drain(&mut client);

    // The requests also wait in the routes to the paused server.
    let routes = cluster[0].monitor("/routez")["routes"].take();
    let routes = routes.as_array().into_iter().flatten();
    let queued: u64 = routes.filter_map(|route| route["pending_size"].as_u64()).sum();
    let loaded = heap(&cluster[0]).saturating_sub(queued as usize);
    assert_eq!(meter.excess("lists in progress", 16, loaded), None);
}

#[test]
#[ignore = "long"]
fn requests_for_a_consumer_without_a_leader_stay_within_their_bound() {
    let (mut cluster, mut client) = start(1);
    client.create_consumer("S", json!({"durable_name": "c", "ack_policy": "explicit"}));
    let mut puller = cluster.client(0);
    puller.subscribe("r.>");
    cluster.kill(1);
    let meter = Meter::start(&cluster[0]);
    let padded = format!("+NAK {}", " ".repeat(300_000));
    for n in 0..15_000 {
        client.send("$JS.API.CONSUMER.MSG.NEXT.S.c", &long_subject(n, 3500), &[], b"1");
        if n % 50 == 0 {
            client.send("$JS.ACK.S.c.1.1.1.1.0", "", &[], padded.as_bytes());
            puller.flush();
        }
    }
    client.flush();
    meter.check("requests that wait for consumers' leaders", 8);
}

#[test]
#[ignore = "long"]
fn deliveries_for_a_stalled_route_stay_within_their_bound() {
    let (mut cluster, mut client) = start(0);
    (0..100).for_each(|_| _ = client.publish("S", &"x".repeat(800_000)));
    let mut worker = cluster.client(1);
    worker.subscribe("work");
    cluster.wait_for_interest(1, "A", "work");
    cluster.pause(1);
    let meter = Meter::start(&cluster[0]);
    let delivered = deliver_until_stalled(&mut client);
    assert!(delivered < 50, "{delivered}");
    meter.check("deliveries for a route", 2 + 2);
}

#[test]
#[ignore = "long"]
fn deliveries_for_a_stalled_gateway_stay_within_their_bound() {
    let layout = Layout { sizes: vec![3, 2], jetstream: "shards: 1".into(), ..Layout::of(3) };
    let (mut cluster, mut client) = start_with(layout, 0);
    (0..100).for_each(|_| _ = client.publish("S", &"x".repeat(800_000)));
    let mut worker = cluster.client(3);
    worker.subscribe("work");
    wait_until("interest behind the gateway", || {
        client.send("work", "", &[], b"");
        client.flush();
        worker.try_next_message(Duration::from_millis(100))
    });

    // The gateway may lead to either server of the other cluster.
    cluster.pause(3);
    cluster.pause(4);
    let meter = Meter::start(&cluster[0]);
    let delivered = deliver_until_stalled(&mut client);
    assert!((3..50).contains(&delivered), "{delivered}");
    meter.check("deliveries for a gateway", 2 + 2);
}

/// The leader has 22 MB of reply subjects, of which a follower gets only the first 256 KiB.
#[test]
#[ignore = "long"]
fn the_pull_requests_that_a_follower_keeps_stay_within_their_bound() {
    // A machine that starves the leader causes an election, which ends the requests.
    assert!((0..4).any(|_| check_kept_pull_requests()), "no leader has lasted");
}

/// Returns `false`, and checks nothing, if the consumer's leader has changed meanwhile.
fn check_kept_pull_requests() -> bool {
    const INFO: &str = "CONSUMER.INFO.S.c";
    const LIST_BYTES: usize = 256 << 10;
    const REPLY_BYTES: usize = 16_000;
    const PULLS: usize = 1400;

    let extra = "max_control_line: 32KB".into();
    let cluster =
        Cluster::start_with(Layout { jetstream: "shards: 1".into(), extra, ..Layout::of(3) });
    let mut client = cluster.client(0);
    client.create_stream(json!({"name": "S", "storage": "memory", "num_replicas": 3}));
    let config = json!({"durable_name": "c", "ack_policy": "explicit", "max_waiting": 2 * PULLS});
    client.create_consumer("S", config);
    let first = client.api_until(INFO, |info| info["cluster"]["leader_since"].is_string());
    let has_first_leader =
        |info: &Value| info["cluster"]["leader_since"] == first["cluster"]["leader_since"];
    let leader = cluster.number_of(&first["cluster"]["leader"]).expect("a leader");
    let follower = cluster.other_than(&[leader]);
    let mut puller = cluster.client(leader);
    puller.subscribe("r.>");

    let meter = Meter::start(&cluster[follower]);
    let pull = |puller: &mut Client, n| {
        puller.send("$JS.API.CONSUMER.MSG.NEXT.S.c", &long_subject(n, REPLY_BYTES), &[], b"1");
    };
    for n in 1..=PULLS {
        pull(&mut puller, n);
        // Small rounds leave the leader time for its heartbeats.
        if n % 20 == 0 {
            let is_settled = |info: &Value| info["num_waiting"] == n || !has_first_leader(info);
            if !has_first_leader(&puller.api_until(INFO, is_settled)) {
                return false;
            }
        }
    }

    // One more request makes the leader send its list again.
    let mut observer = cluster.system(follower);
    observer.subscribe("$JSC.PULLS.*");
    cluster.wait_for_interest(follower, "SYS", "$JSC.PULLS.*");
    pull(&mut puller, 0);
    puller.flush();
    let list = observer.try_next_message(TIMEOUT);
    if !has_first_leader(&puller.api_until(INFO, |_| true)) {
        return false;
    }
    let list_bytes = list.expect("a list").text().len();
    // The request that reaches the bound is the last in the list.
    assert!((LIST_BYTES..LIST_BYTES + 2 * REPLY_BYTES).contains(&list_bytes), "{list_bytes}");
    meter.check("lists of waiting pulls", 1);
    true
}

/// Each load has at least ten times the size that may pass at once.
#[test]
#[ignore = "long"]
fn large_requests_and_infos_stay_within_their_rate() {
    let (cluster, mut client) = start(0);
    let metadata = json!({"a": "x".repeat(120_000)});
    client.create_stream(json!({"name": "L", "storage": "memory", "metadata": metadata, "placement": {"tags": ["host"]}}));
    client.subscribe("out");
    let large = json!({"name": "T", "description": "x".repeat(400_000)}).to_string();
    for (call, body, bytes, count) in
        [("STREAM.INFO.L", "", 120_000, 400), ("STREAM.CREATE.T", &*large, 400_000, 120)]
    {
        let (meter, began) = (Meter::start(&cluster[0]), Instant::now());
        let subject = client.api_subject(call);
        let mut served = 0;
        // Rounds keep the requests from filling the shard's inbox, which has a bound of its own.
        for _ in 0..count / 20 {
            (0..20).for_each(|_| client.send(&subject, "out", &[], body.as_bytes()));
            let codes = (0..20).map(|_| error_code(&client.next_message().json()));
            served += codes.filter(|code| *code != 10167).count();
        }
        // A busy machine only raises the allowance. The last request may overdraw it.
        let allowed = (4 + began.elapsed().as_secs() as usize + 2) * MIB;
        assert!((1..=allowed).contains(&(served * bytes)), "{call}: {served}");
        meter.check(call, 4);
    }
}

/// Returns the bytes that the account's working memory shows for one use.
fn metered(server: &Server, purpose: &str) -> usize {
    let jsz = server.monitor("/jsz?acc=A");
    let bytes = &jsz["account_details"][0]["working_memory"]["uses"][purpose];
    bytes.as_u64().expect("a figure") as usize
}

/// Starts a cluster in which one server leads the replicated stream `S` and its consumer `c`.
/// Returns that server's number, and its client that has subscribed to `r.>`.
fn start_replicated(working_memory: &str) -> (Cluster, usize, Client) {
    let jetstream = format!("shards: 1, max_working_memory: {working_memory}");
    let cluster = Cluster::start_with(Layout { jetstream, ..Layout::of(3) });
    let mut client = cluster.client(0);
    client.create_stream(json!({"name": "S", "storage": "memory", "num_replicas": 3}));
    client.create_consumer("S", json!({"durable_name": "c", "ack_policy": "explicit"}));
    let leader = cluster.stream_leader("S");
    cluster.make_leader("S.c", leader);
    let mut client = cluster.client(leader);
    client.subscribe("r.>");
    (cluster, leader, client)
}

#[test]
#[ignore = "long"]
fn gets_that_wait_for_a_quorum_stay_within_their_share_of_the_working_memory() {
    let (mut cluster, leader, mut client) = start_replicated("2MB");
    client.publish("S", "");
    (0..3).filter(|n| *n != leader).for_each(|n| cluster.pause(n));
    let meter = Meter::start(&cluster[leader]);
    for n in 0..10_000 {
        client.send("$JS.API.STREAM.MSG.GET.S", &long_subject(n, 3500), &[], br#"{"seq":1}"#);
        if n % 200 == 0 {
            client.flush();
            let bytes = metered(&cluster[leader], "replies");
            assert!(bytes < MIB / 2 + MIB / 8, "{bytes}");
        }
    }
    client.flush();
    cluster.wait_for_log(leader, r#"(working_memory, account "A""#);
    meter.check("gets that wait for a quorum", 1);
}

#[test]
#[ignore = "long"]
fn deliveries_that_wait_for_a_quorum_stay_within_their_bound() {
    for (working_memory, bound_mib) in [("8MB", 2), ("1GB", 8)] {
        let (mut cluster, leader, mut client) = start_replicated(working_memory);
        (0..60).for_each(|_| _ = client.publish("S", &"x".repeat(500_000)));
        (0..3).filter(|n| *n != leader).for_each(|n| cluster.pause(n));
        let meter = Meter::start(&cluster[leader]);
        client.send("$JS.API.CONSUMER.MSG.NEXT.S.c", "r.work", &[], b"100");
        client.flush();

        let mut highest = 0;
        settled("a consumer that waits", || {
            highest = highest.max(metered(&cluster[leader], "deliveries"));
            highest as u64
        });
        // The turn that reaches the bound adds its messages.
        assert!(highest < (bound_mib + 2) * MIB, "{highest}");
        meter.check("deliveries that wait for a quorum", bound_mib);
    }
}

/// A client of server 0 sends 300 MB to a stream on server 1, and waits for no acknowledgement.
#[test]
#[ignore = "long"]
fn payloads_that_are_sent_ahead_of_a_leader_stay_within_their_bound() {
    let jetstream = "shards: 1, max_cache_memory: 16MB".into();
    let (cluster, mut client) = start_with(Layout { jetstream, ..Layout::of(3) }, 1);
    let placement = json!({"tags": ["host"]});
    client.create_stream(json!({"name": "T", "max_msgs": 1, "placement": placement}));
    let payload = "x".repeat(500_000);
    (0..20).for_each(|_| _ = client.publish("T", &payload));

    let meters = [Meter::start(&cluster[0]), Meter::start(&cluster[1])];
    for _ in 0..12 {
        (0..50).for_each(|_| client.send("T", "", &[], payload.as_bytes()));
        meters[0].check("payloads in the sender's route", 16);
        // The leader grants credit while its backlog is below 16 MiB, and it has a cache.
        meters[1].check("payloads at the leader", 16 + 16 + 16);
    }
    client.flush();
    client.api_until("STREAM.INFO.T", |info| info["state"]["last_seq"] == 620);
}
