//! Consumers, mirrors and sources whose stream is in another cluster.

use super::{durable, in_region, plan, run, start};
use crate::across_links::single_leaf;
use crate::domains::remotes;
use serde_json::{Value, json};
use std::time::Duration;
use support::harness::{
    ACCOUNTS, Client, Cluster, Layout, Port, assert_contains, cases, eventually, merged,
};

#[test]
#[ignore = "long"]
fn streams_can_be_consumed_and_mirrored_from_other_clusters() {
    let cluster = start(&[3, 3, 3], "");
    run(
        &cluster,
        &cases![
            copies_leave_no_consumers_behind,
            pauses_have_one_advisory_each,
            pulls_and_pushes_cross_gateways,
            the_nearest_mirror_comes_first
        ],
    );

    // A server replies only if the account has connections there. Mirrors and sources do not count
    // as connections.
    let mut system = cluster.system(0);
    for n in 0..9 {
        cluster.wait_for_monitor(
            n,
            "/accountz?acc=A",
            json!({ "account_detail": { "client_connections": 0 } }),
        );
    }
    let reply =
        system.try_request("$SYS.REQ.ACCOUNT.A.CONNS", &[], b"", Duration::from_millis(300));
    assert!(reply.is_none(), "{:?}", reply.map(|reply| reply.text()));
}

fn pulls_and_pushes_cross_gateways(cluster: &Cluster) {
    let mut client = cluster.client(0);
    let info = cluster.client(4).create_stream(json!({ "name": "S", "num_replicas": 3 }));
    assert_eq!(info["cluster"]["name"], "C1");
    client.create_consumer("S", durable("pull"));
    client.fill_stream("S", 91);
    client.wait_for_messages("S", 91);
    for n in 0..9 {
        assert_pulls_on_new_inboxes(&mut cluster.client(n), "S", 10);
    }

    let copy =
        json!({ "name": "COPY", "sources": [{ "name": "S" }], "placement": { "cluster": "C2" } });
    assert_eq!(client.create_stream(copy)["cluster"]["name"], "C2");
    client.create_consumer("COPY", durable("pull"));
    for n in 3..6 {
        let header = cluster.client(n).fetch("COPY", "pull").header;
        let names: Vec<_> =
            header.lines().filter_map(|line| Some(line.split_once(':')?.0)).collect();
        assert_eq!(names, ["Nats-Stream-Source"]);
    }

    client.send_subscription("pushed");
    client.create_consumer("S", merged(durable("push"), json!({ "deliver_subject": "pushed" })));
    client.publish("S", "92");
    (1..=92).for_each(|n| assert_eq!(client.next_message().text(), n.to_string()));
    client.wait_for(
        "CONSUMER.INFO.S.push",
        json!({ "delivered": { "consumer_seq": 92 }, "num_ack_pending": 92 }),
    );
}

/// Interest and requests travel on different connections, so a pull can overtake the interest in
/// its inbox. Only the first pull may be repeated, while the client's server does not know the
/// consumer yet.
#[track_caller]
fn assert_pulls_on_new_inboxes(client: &mut Client, stream: &str, count: usize) {
    client.fetch(stream, "pull");
    for _ in 1..count {
        client.pull(stream, "pull", json!({ "batch": 1 }));
        let message = client.next_message();
        assert_eq!((&*message.subject, &*message.header), (stream, ""));
        client.unsubscribe_after(0);
    }
}

fn the_nearest_mirror_comes_first(cluster: &Cluster) {
    let mut client = cluster.client(0);
    let bucket = json!({ "subjects": ["key.*"], "allow_direct": true, "storage": "memory" });
    client.create_stream(merged(in_region("K0", 3, "C0"), bucket));
    client.fill_stream("key.a", 7);
    for config in [in_region("K1", 1, "C1"), in_region("K2", 3, "C2")] {
        let info = client.create_stream(merged(config, json!({ "mirror": { "name": "K0" } })));
        assert_eq!(info["config"]["mirror_direct"], true);
    }
    for n in 0..3 {
        let mut client = cluster.client(3 * n + 1);
        let nearest = json!({ "name": format!("K{n}"), "cluster": format!("C{n}") });
        let info = client.wait_for("STREAM.INFO.K0", json!({ "alternates": [nearest, {}, {}] }));
        let mut clusters = [0, 1, 2].map(|at| info["alternates"][at]["cluster"].as_str());
        clusters.sort_unstable();
        assert_eq!(clusters, ["C0", "C1", "C2"].map(Some));
        eventually("a reply from the client's cluster", || {
            let entry = client.request("$JS.API.DIRECT.GET.K0", r#"{"last_by_subj":"key.a"}"#);
            let found =
                ["Nats-Stream", "Nats-Subject", "Nats-Sequence"].map(|name| entry.value(name));
            let is_nearest = found == [&format!("K{n}"), "key.a", "7"] && entry.text() == "7";
            if is_nearest { Ok(()) } else { Err(entry.header) }
        });
    }
}

fn copies_leave_no_consumers_behind(cluster: &Cluster) {
    let mut client = cluster.client(0);
    client.create_stream(in_region("O", 3, "C0"));
    let source = json!({ "sources": [{ "name": "O" }] });
    client.create_stream(merged(in_region("NEAR", 1, "C0"), source.clone()));
    client.create_stream(merged(in_region("FAR", 2, "C1"), source));
    client
        .create_stream(merged(in_region("MIRROR", 2, "C1"), json!({ "mirror": { "name": "O" } })));
    for round in 1..=2 {
        for copy in ["FAR", "MIRROR"] {
            let (peers, leader) = (cluster.settled_peers(copy, 2), cluster.stream_leader(copy));
            cluster.make_leader(copy, peers[usize::from(peers[0] == leader)]);
        }
        client.publish("O", "m");
        ["NEAR", "FAR", "MIRROR"].iter().for_each(|copy| _ = client.wait_for_messages(copy, round));
    }
    let leader = cluster.stream_leader("O");
    let wait_for_consumers = |count: usize| {
        eventually(&format!("{count} consumers"), || {
            let jsz = cluster[leader].monitor("/jsz?acc=A&consumers=1&direct-consumers=1&config=1");
            let mut streams =
                jsz["account_details"][0]["stream_detail"].as_array().into_iter().flatten();
            let origin = streams.find(|stream| stream["name"] == "O").expect("the origin");
            let found = origin["direct_consumer_detail"].as_array().cloned().unwrap_or_default();
            if found.len() == count { Ok(found) } else { Err(origin.to_string()) }
        })
    };
    // Subscribe and unsubscribe locally. Each consumer must still track the interest behind the
    // gateways afterwards.
    for consumer in wait_for_consumers(3) {
        assert_eq!(consumer["push_bound"], true);
        client.subscribe(consumer["config"]["deliver_subject"].as_str().expect("a subject"));
        client.unsubscribe_after(0);
    }
    for copy in ["NEAR", "FAR", "MIRROR"] {
        client.api_ok(&format!("STREAM.DELETE.{copy}"), Value::Null);
    }
    wait_for_consumers(0);
}

fn pauses_have_one_advisory_each(cluster: &Cluster) {
    let mut client = cluster.client(7);
    client.subscribe("$JS.EVENT.ADVISORY.CONSUMER.PAUSE.P.c");
    client.create_stream(in_region("P", 3, "C0"));
    // The pauses are long, so that none ends before a busy cluster has applied it.
    for (round, seconds) in [8, 8, 3_600].into_iter().enumerate() {
        let until = jiff::Timestamp::from_second(support::realm::now() + seconds).expect("a time");
        let pause = json!({ "pause_until": until.to_string() });
        if round == 0 {
            client.create_consumer("P", merged(durable("c"), pause.clone()));
        } else {
            assert_contains(&client.api_ok("CONSUMER.PAUSE.P.c", pause.clone()), pause.clone());
        }
        for is_paused in [true, false].into_iter().take(if round < 2 { 2 } else { 1 }) {
            let expected = json!({ "stream": "P", "consumer": "c", "paused": is_paused });
            assert_contains(&client.next_message().json(), merged(expected, pause.clone()));
        }
    }
    assert!(client.try_next_message(Duration::from_millis(100)).is_none());
}

/// The only server of `C0` dials only one server of `C1`, so the interest of the other `C1` server
/// arrives indirectly.
#[test]
fn pulls_on_new_inboxes_reach_a_leafnode_behind_a_gateway() {
    let accounts = ACCOUNTS.replace("  A {", "B { users: [{ user: b, password: p }] }\n A {");
    let (mut hub, port) = (plan(&[1, 2], Layout { accounts, ..Layout::of(0) }), Port::reserve());
    hub.nodes[0].extra += &format!("leafnodes {{ listen: \"{}\" }}", port.address);
    hub.start_all();
    let _leaf = single_leaf("L", Some("domain: edge"), ACCOUNTS, remotes(&port, &[("b", "A")], ""));
    for (n, stream) in [(1, "S"), (2, "T")] {
        let mut client = hub.client_as(n, "b").in_domain("edge");
        client.create_stream(json!({ "name": stream }));
        client.create_consumer(stream, durable("pull"));
        client.fill_stream(stream, 50);
        client.wait_for(&format!("CONSUMER.INFO.{stream}.pull"), json!({ "num_pending": 50 }));
        assert_pulls_on_new_inboxes(&mut client, stream, 50);
    }
}
