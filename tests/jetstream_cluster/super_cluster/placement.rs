//! Which cluster and which servers get a stream.

use super::{durable, ephemeral, in_region, plan, start, try_create, wait_until_in};
use serde_json::{Value, json};
use support::harness::{ACCOUNTS, Client, Layout, assert_error, eventually, merged};

fn tagged(name: &str, replicas: usize, tags: &[&str]) -> Value {
    json!({ "name": name, "num_replicas": replicas, "placement": { "tags": tags } })
}

#[test]
#[ignore = "long"]
fn streams_are_placed_by_tags_and_overflow_into_other_clusters() {
    let accounts =
        ACCOUNTS.replace("jetstream: enabled", "jetstream: { max_bytes_required: true }");
    let jetstream = "max_file_store: 10MB".to_owned();
    let mut cluster = plan(&[3, 3, 3], Layout { accounts, jetstream, ..Layout::of(0) });
    cluster.start_all();
    let mut client = cluster.client(4);
    assert_error(&try_create(&mut client, json!({ "name": "S" })), 10113, "");

    let small = |tags| merged(tagged("S", 1, tags), json!({ "max_bytes": 1024 }));
    for (tags, name) in [(&["region:C0"][..], "C0"), (&["REGION:c2", "Rack:1"], "C2")] {
        assert_eq!(client.create_stream(small(tags))["cluster"]["name"], name);
        client.api_ok("STREAM.DELETE.S", Value::Null);
    }
    for tags in [&["region:C0", "S8"][..], &["Unknown"]] {
        let response = try_create(&mut client, small(tags));
        assert_error(&response, 10005, "no suitable peers for placement, tags not matched");
        tags.iter().for_each(|tag| assert_error(&response, 10005, tag));
    }

    let large =
        |name, replicas| json!({ "name": name, "num_replicas": replicas, "max_bytes": 8 << 20 });
    assert_eq!(client.create_stream(large("A", 2))["cluster"]["name"], "C1");
    let pinned = merged(large("B", 3), json!({ "placement": { "cluster": "C1" } }));
    assert_error(&try_create(&mut client, pinned), 10005, "insufficient storage");
    // Two concurrent requests must not both reserve the same space.
    let names = std::thread::scope(|scope| {
        let requests = [(cluster.client(3), large("B", 3)), (cluster.client(5), large("C", 3))];
        let threads =
            requests.map(|(mut client, config)| scope.spawn(move || client.create_stream(config)));
        threads.map(|thread| thread.join().expect("a stream")["cluster"]["name"].clone())
    });
    assert!(names == ["C0", "C2"] || names == ["C2", "C0"], "{names:?}");
    assert_eq!(client.create_stream(large("D", 1))["cluster"]["name"], "C1");
}

#[test]
#[ignore = "long"]
fn placement_respects_unique_tag_and_server_storage_limits() {
    let mut cluster =
        plan(&[3, 4], Layout { jetstream: "unique_tag: zone".to_owned(), ..Layout::of(0) });
    for (node, zone) in cluster.nodes.iter_mut().zip("xxxaaab".chars()) {
        node.extra = node.extra.replace('[', &format!("[\"zone:{zone}\", "));
        let room = if zone == 'x' { 4_000 } else { 2_000 };
        node.jetstream = format!("max_mem_store: {room}, max_file_store: {room}");
    }
    cluster.start_all();
    cluster.move_meta_leader_to(0);
    let mut client = cluster.client(0);
    for (replicas, tags, expected) in [
        (1, &["region:C0"][..], Some("C0")),
        (2, &["region:C0"], None),
        (1, &["zone:x"], Some("C0")),
        (2, &["zone:x", "region:C0"], Some("C0")),
        (2, &[], Some("C1")),
        (2, &["region:C1"], Some("C1")),
        (3, &[], None),
        (3, &["region:C1"], None),
        (3, &["zone:a"], Some("C1")),
    ] {
        let info = try_create(&mut client, tagged("S", replicas, tags));
        assert_eq!(info["cluster"]["name"].as_str(), expected, "{tags:?}: {info}");
        if expected.is_none() {
            assert_error(&info, 10005, "server tag not unique");
            continue;
        }
        let needs_zone_b = (replicas, expected) == (2, Some("C1"));
        assert_eq!(cluster.peers_in(&info).contains(&6), needs_zone_b, "{info}");
        client.api_ok("STREAM.DELETE.S", Value::Null);
    }

    for (n, storage) in (0..7).flat_map(|n| [(n, "file"), (n, "memory")]) {
        let options = json!({ "max_bytes": 2_001, "storage": storage });
        let response =
            try_create(&mut client, merged(tagged("S", 1, &[&format!("S{n}")]), options));
        assert_eq!(
            client.api_ok("STREAM.NAMES", Value::Null)["total"],
            u8::from(n < 3),
            "{response}"
        );
        if n < 3 {
            client.api_ok("STREAM.DELETE.S", Value::Null);
        } else {
            assert_error(&response, 10005, "insufficient storage");
        }
    }

    for name in ["A", "B", "C", "D"] {
        client.create_stream(in_region(name, 1, "C1"));
        client.api_ok(&format!("STREAM.UPDATE.{name}"), in_region(name, 2, "C1"));
        assert!(wait_until_in(&cluster, name, 2, "C1").contains(&6));
    }
}

#[test]
#[ignore = "long"]
fn streams_beyond_max_ha_assets_go_to_another_cluster_and_are_refused_if_all_are_full() {
    let cluster = start(&[3, 3], "limits { max_ha_assets: 2 }");
    let (mut client, mut system) = (cluster.client(0), cluster.system(0));
    // The statistics count the meta group too.
    let mut wait_for_groups = |counts: [u64; 2]| {
        for n in 0..6 {
            let request = json!({ "server_name": format!("S{n}") }).to_string();
            eventually("the count of groups", || {
                let stats = &system.request("$SYS.REQ.SERVER.PING", &request).json()["statsz"]["jetstream"]
                    ["stats"];
                if stats["ha_assets"] == counts[n / 3] { Ok(()) } else { Err(stats.to_string()) }
            });
        }
    };
    let assert_no_durable = |client: &mut Client, stream: &str| {
        let body = json!({ "stream_name": stream, "config": durable("more") });
        assert_error(&client.api(&format!("CONSUMER.CREATE.{stream}.more"), body), 10023, "");
    };
    for (name, replicas, groups) in [("ONE", 1, 1), ("A", 3, 2), ("B", 3, 3)] {
        client.create_stream(in_region(name, replicas, "C0"));
        wait_for_groups([groups, 1]);
    }
    assert_error(&try_create(&mut client, in_region("C", 3, "C0")), 10005, "miscellaneous issue");
    client.api_ok("STREAM.DELETE.B", Value::Null);
    wait_for_groups([2, 1]);
    client.create_consumer("A", durable("c"));
    wait_for_groups([3, 1]);
    assert_no_durable(&mut client, "A");
    client.create_consumer("A", ephemeral("e"));
    client
        .api_ok("STREAM.UPDATE.A", json!({ "name": "A", "num_replicas": 3, "description": "new" }));
    for (name, groups) in [("C", 2), ("D", 3)] {
        let info = client.create_stream(json!({ "name": name, "num_replicas": 3 }));
        assert_eq!(info["cluster"]["name"], "C1");
        wait_for_groups([3, groups]);
    }
    assert_no_durable(&mut client, "C");
    assert_error(
        &client.api("STREAM.UPDATE.A", in_region("A", 3, "C1")),
        10005,
        "miscellaneous issue",
    );
}
