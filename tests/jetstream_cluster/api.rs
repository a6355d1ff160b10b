//! The API in a cluster: which server answers, and its responses.

use serde_json::{Value, json};
use std::time::{Duration, Instant};
use support::harness::{ACCOUNTS, Cluster, Layout, error_code, eventually};

fn stream(name: &str, replicas: usize) -> Value {
    json!({ "name": name, "num_replicas": replicas })
}

/// Regression test: the restore was confirmed before its stream had a leader.
#[test]
#[ignore = "long"]
fn a_restored_stream_and_its_consumer_work_as_soon_as_the_restore_is_confirmed() {
    let cluster = Cluster::start(3);
    let mut owner = cluster.client(0);
    owner.create_stream(stream("S", 3));
    owner.create_consumer("S", json!({ "durable_name": "c", "ack_policy": "explicit" }));
    owner.publish("S", "old");
    owner.send_subscription("backup");
    owner.api_ok("STREAM.SNAPSHOT.S", json!({ "deliver_subject": "backup" }));
    let archive = owner.next_message().payload;

    for n in 0..3 {
        let (mut client, name) = (cluster.client(n), format!("R{n}"));
        let request = json!({ "config": stream(&name, 3), "state": {} });
        let started = client.api_ok(&format!("STREAM.RESTORE.{name}"), request);
        for chunk in [&archive[..], &[]] {
            client.ask(started["deliver_subject"].as_str().expect("a subject"), &[], chunk);
        }
        let ack = client.request(&name, "new");
        assert_eq!(ack.json()["seq"], 2, "{ack:?}");
        let inbox = format!("pulled.{n}");
        client.send_subscription(&inbox);
        client.send(&format!("$JS.API.CONSUMER.MSG.NEXT.{name}.c"), &inbox, &[], b"");
        assert_eq!(client.next_message().text(), "old");
    }
}

#[test]
#[ignore = "long"]
fn streams_and_consumers_are_managed_through_any_server() {
    let cluster = Cluster::start(3);
    let mut clients: Vec<_> = (0..3).map(|n| cluster.client(n)).collect();
    for (name, replicas, storage) in
        [("F1", 1, "file"), ("F3", 3, "file"), ("M1", 1, "memory"), ("M3", 3, "memory")]
    {
        let mut config = json!({ "name": name, "num_replicas": replicas, "storage": storage });
        let created = clients[0]
            .request(&format!("$JS.API.STREAM.CREATE.{name}"), &config.to_string())
            .json();
        assert_eq!(
            (&created["did_create"], cluster.peers_in(&created).len()),
            (&json!(true), replicas)
        );
        let again = clients[1].create_stream(config.clone());
        assert_eq!((&again["created"], &again["type"]), (&created["created"], &created["type"]));
        config["max_msgs"] = 2.into();
        assert_eq!(
            error_code(&clients[2].api(&format!("STREAM.CREATE.{name}"), config.clone())),
            10058
        );
        assert_eq!(
            clients[2].api_ok(&format!("STREAM.UPDATE.{name}"), config)["config"]["max_msgs"],
            2
        );
        for client in &mut clients {
            client.publish(name, "m");
        }

        let consumer = clients[1].create_consumer(name, json!({ "durable_name": "c" }));
        assert_eq!(
            (&consumer["num_pending"], cluster.peers_in(&consumer).len()),
            (&json!(2), replicas)
        );
        let body =
            json!({ "stream_name": name, "config": { "inactive_threshold": 60_000_000_000_u64 } });
        let ephemeral = clients[2].api_ok(&format!("CONSUMER.CREATE.{name}"), body);
        assert_eq!(cluster.peers_in(&ephemeral).len(), 1);
        let changed =
            clients[0].create_consumer(name, json!({ "durable_name": "c", "description": "d" }));
        assert_eq!(changed["config"]["description"], "d");
        let listed = clients[0].api_ok(&format!("CONSUMER.LIST.{name}"), Value::Null);
        assert_eq!(listed["consumers"].as_array().map(Vec::len), Some(2));
        let info = clients[1].api_ok(&format!("STREAM.INFO.{name}"), Value::Null);
        assert_eq!(
            (&info["state"]["messages"], &info["state"]["consumer_count"]),
            (&json!(2), &json!(2))
        );
        assert_eq!(info["cluster"]["name"], "C0");
    }
    let client = &mut clients[1];
    assert_eq!(
        client.api_ok("STREAM.NAMES", json!({ "offset": 1 }))["streams"],
        json!(["F3", "M1", "M3"])
    );
    assert_eq!(client.api_ok("STREAM.NAMES", json!({ "subject": "M1" }))["streams"], json!(["M1"]));
    let listed = client.api_ok("STREAM.LIST", json!({ "offset": 3 }));
    assert_eq!(
        (&listed["total"], &listed["streams"][0]["state"]["messages"]),
        (&json!(4), &json!(2))
    );
    let account = client.api_ok("INFO", Value::Null);
    assert_eq!((&account["streams"], &account["consumers"]), (&json!(4), &json!(8)));

    let consumer = |config: Value, action: &str| json!({ "stream_name": "F3", "config": config, "action": action });
    for (call, body, code) in [
        ("STREAM.CREATE.X", json!({ "name": "X", "subjects": ["F3"] }), 10065),
        ("STREAM.CREATE.X", stream("Y", 1), 10056),
        ("STREAM.CREATE.X", stream("X", 5), 10005),
        ("STREAM.UPDATE.X", stream("X", 1), 10059),
        ("STREAM.UPDATE.F1", json!({ "name": "F1", "subjects": ["F3"] }), 10065),
        ("STREAM.UPDATE.F3", stream("F3", 5), 10005),
        ("STREAM.INFO.X", Value::Null, 10059),
        ("STREAM.DELETE.X", Value::Null, 10059),
        ("STREAM.PURGE.X", Value::Null, 10059),
        ("STREAM.MSG.GET.X", json!({ "seq": 1 }), 10059),
        ("STREAM.LEADER.STEPDOWN.X", Value::Null, 10059),
        ("CONSUMER.NAMES.X", Value::Null, 10059),
        ("CONSUMER.INFO.X.c", Value::Null, 10059),
        ("CONSUMER.INFO.F3.x", Value::Null, 10014),
        ("CONSUMER.DELETE.F3.x", Value::Null, 10014),
        ("CONSUMER.PAUSE.F3.x", Value::Null, 10014),
        ("CONSUMER.CREATE.F3.x", consumer(json!({ "durable_name": "x" }), "update"), 10149),
        ("CONSUMER.CREATE.F3.c", consumer(json!({ "durable_name": "c" }), "create"), 10148),
        (
            "CONSUMER.CREATE.F3.x",
            consumer(json!({ "durable_name": "x", "num_replicas": 5 }), ""),
            10126,
        ),
    ] {
        assert_eq!(error_code(&client.api(call, body.clone())), code, "{call} {body}");
    }
    let too_new = [("Nats-Required-Api-Level", "1000")];
    for call in ["STREAM.INFO.F3", "STREAM.NAMES", "STREAM.DELETE.F3", "STREAM.LEADER.STEPDOWN.F3"]
    {
        let reply =
            client.try_request(&format!("$JS.API.{call}"), &too_new, b"", Duration::from_secs(20));
        assert_eq!(reply.map(|reply| error_code(&reply.json())), Some(10185), "{call}");
    }

    for name in ["F1", "F3", "M1", "M3"] {
        assert_eq!(
            client.api_ok(&format!("CONSUMER.DELETE.{name}.c"), Value::Null)["success"],
            true
        );
        assert_eq!(client.api_ok(&format!("STREAM.DELETE.{name}"), Value::Null)["success"], true);
    }
    assert_eq!(client.api_ok("STREAM.LIST", Value::Null)["total"], 0);
    for node in &cluster.nodes {
        eventually("only the meta group's files are left", || {
            let dirs =
                ["A/streams", "SYS/_js_"].map(|dir| node.store.path().join("jetstream").join(dir));
            let entries = dirs.iter().flat_map(std::fs::read_dir).flatten().flatten();
            let left: Vec<_> = entries
                .filter(|entry| entry.path().is_dir())
                .map(|entry| entry.file_name())
                .collect();
            if left == ["_meta_"] { Ok(()) } else { Err(format!("{left:?}")) }
        });
    }
}

/// The server holds its response to a creation for at most 100 ms, while the interest in the new
/// asset propagates. A slower response does not guarantee that the interest has arrived, so the
/// test checks only the faster ones.
#[test]
#[ignore = "long"]
fn a_new_stream_or_consumer_works_as_soon_as_its_creation_is_confirmed() {
    let cluster = Cluster::start(3);
    let is_quick = |since: Instant| since.elapsed() < Duration::from_millis(100);
    let (mut n, mut checked) = (0, 0);
    while checked < 20 && n < 30 {
        n += 1;
        let (mut client, name, since) = (cluster.client(n % 3), format!("S{n}"), Instant::now());
        client.create_stream(
            json!({ "name": name, "num_replicas": 1 + n % 2 * 2, "storage": "memory" }),
        );
        if is_quick(since) {
            assert_eq!(client.request(&name, "m").json()["seq"], 1);
            checked += 1;
        }
        let since = Instant::now();
        client.create_consumer(&name, json!({ "durable_name": "c", "deliver_policy": "new" }));
        if is_quick(since) {
            let next = client
                .request(&format!("$JS.API.CONSUMER.MSG.NEXT.{name}.c"), r#"{"no_wait":true}"#);
            assert_eq!(next.status(), Some(404));
            checked += 1;
        }
    }
}

#[test]
#[ignore = "long"]
fn streams_are_placed_by_tags_unique_tag_free_space_and_load() {
    let jetstream =
        "unique_tag: \"az:\", max_file_store: 10MB, limits { max_ha_assets: 2 }".to_owned();
    let mut cluster = Cluster::plan(Layout { jetstream, ..Layout::of(5) });
    let tags =
        ["\"az:1\", ssd", "\"az:1\"", "\"az:2\", SSD", "\"az:3\"", "\"az:4\", \"!jetstream\""];
    for (node, tags) in cluster.nodes.iter_mut().zip(tags) {
        node.extra = format!("server_tags: [{tags}]");
    }
    cluster.start_all();
    let mut client = cluster.client(4);
    let mut create = |name: &str, replicas: usize, tags: Value, max_bytes: i64| {
        let config = json!({ "name": name, "num_replicas": replicas, "placement": { "tags": tags }, "max_bytes": max_bytes });
        let response = client.api(&format!("STREAM.CREATE.{name}"), config);
        response["error"]["description"]
            .as_str()
            .map_or(Ok(cluster.peers_in(&response)), |text| Err(text.to_owned()))
    };
    let mut singles: Vec<usize> =
        (0..4).flat_map(|n| create(&format!("R{n}"), 1, json!([]), -1).expect("a place")).collect();
    singles.sort_unstable();
    assert_eq!(singles, [0, 1, 2, 3]);
    assert_eq!(create("A", 2, json!(["ssd"]), 6 << 20), Ok(vec![0, 2]));
    assert_eq!(create("B", 2, json!(["!ssd"]), -1), Ok(vec![1, 3]));
    for (replicas, tags, max_bytes, reason) in [
        (1, json!(["ssd"]), 6 << 20, "insufficient storage"),
        (1, json!(["hdd"]), -1, "tags not matched ['hdd']"),
        (4, json!([]), -1, "server tag not unique"),
        (1, json!(["az:4"]), -1, "exclude tag set"),
    ] {
        let refusal = create("X", replicas, tags, max_bytes).expect_err(reason);
        assert!(
            refusal.starts_with("no suitable peers for placement") && refusal.contains(reason),
            "{refusal}"
        );
    }
    assert_eq!(create("C", 2, json!(["az:1"]), -1), Ok(vec![0, 1]));
    // Both servers in that zone have two replicated assets now.
    assert!(create("X", 3, json!([]), -1).is_err());
    let body = json!({ "stream_name": "C", "config": { "durable_name": "c" } });
    assert_eq!(error_code(&client.api("CONSUMER.CREATE.C.c", body)), 10023);
    let elsewhere = json!({ "name": "X", "placement": { "cluster": "other" } });
    assert_eq!(error_code(&client.api("STREAM.CREATE.X", elsewhere)), 10005);
}

#[test]
#[ignore = "long"]
fn leaders_step_down_to_the_preferred_server_and_publish_advisories() {
    let mut cluster = Cluster::plan(Layout::of(3));
    cluster
        .nodes
        .iter_mut()
        .for_each(|node| node.extra = format!("server_tags: [tag{}]", node.name));
    cluster.start_all();
    let (mut client, mut system) = (cluster.client(0), cluster.system(1));
    client.create_stream(stream("S", 3));
    client.create_consumer("S", json!({ "durable_name": "c" }));
    cluster.settled_peers("S", 3);
    cluster.settled_peers("S.c", 3);
    let prefer = |placement: Value| json!({ "placement": placement });
    let mut events = [cluster.client(2), cluster.system(2)];
    let elected = "$JS.EVENT.ADVISORY.*.LEADER_ELECTED.>";
    for (at, account, subject) in [
        (0, "A", elected),
        (1, "SYS", elected),
        (1, "SYS", "$JS.EVENT.ADVISORY.DOMAIN.LEADER_ELECTED"),
    ] {
        events[at].subscribe(subject);
        cluster.wait_for_interest(2, account, subject);
    }
    for (call, kind) in [
        ("STREAM.LEADER.STEPDOWN.S", "stream"),
        ("CONSUMER.LEADER.STEPDOWN.S.c", "consumer"),
        ("META.LEADER.STEPDOWN", "domain"),
    ] {
        let leader = || match kind {
            "stream" => cluster.stream_leader("S"),
            "consumer" => cluster.consumer_leader("S", "c"),
            _ => cluster.meta_leader(),
        };
        let requester = if kind == "domain" { &mut system } else { &mut client };
        for (placement, text) in [
            (json!({ "preferred": format!("S{}", leader()) }), "is already leader"),
            (json!({ "preferred": "nobody" }), "preferred server \"nobody\" not known"),
            (json!({ "cluster": "other" }), "no replacement peer connected"),
            (json!({ "tags": ["other"] }), "no replacement peer connected"),
        ] {
            let error = &requester.api(call, prefer(placement))["error"];
            assert!(
                error["err_code"] == 10005
                    && error["description"].as_str().is_some_and(|d| d.ends_with(text)),
                "{error}"
            );
        }
        for by_tag in [false, true] {
            let next = (leader() + 1) % 3;
            let placement = if by_tag {
                json!({ "tags": [format!("tagS{next}")] })
            } else {
                json!({ "preferred": format!("S{next}") })
            };
            assert_eq!(requester.api_ok(call, prefer(placement))["success"], true);
            for (events, account) in
                events.iter_mut().zip([Value::Null, json!("A")]).skip(usize::from(kind == "domain"))
            {
                let advisory = events.next_message().json();
                assert_eq!(
                    advisory["type"],
                    format!("io.nats.jetstream.advisory.v1.{kind}_leader_elected")
                );
                assert_eq!(advisory["replicas"].as_array().map(Vec::len), Some(3));
                if kind != "domain" {
                    assert_eq!(
                        (&advisory["leader"], &advisory["account"]),
                        (&json!(format!("S{next}")), &account)
                    );
                }
            }
            eventually("the preferred leader", || {
                if leader() == next { Ok(()) } else { Err(format!("S{next} does not lead")) }
            });
        }
    }
    // Other accounts cannot administer the cluster.
    let leader = cluster.meta_leader();
    client.send("$JS.API.META.LEADER.STEPDOWN", "ignored", &[], b"");
    client.send("$JS.API.ACCOUNT.PURGE.A", "ignored", &[], b"");
    client.create_stream(stream("T", 3));
    assert_eq!(
        (cluster.meta_leader(), &client.api_ok("INFO", Value::Null)["streams"]),
        (leader, &json!(2))
    );
    assert_eq!(system.api_ok("ACCOUNT.PURGE.A", Value::Null)["initiated"], true);
    client.api_until("INFO", |info| info["streams"] == 0 && info["consumers"] == 0);
}

#[test]
#[ignore = "long"]
fn each_change_of_a_replicated_asset_has_one_advisory() {
    let cluster = Cluster::start(3);
    let (mut client, mut events) = (cluster.client(0), cluster.client(0));
    for action in ["CREATED", "UPDATED", "DELETED"] {
        events.subscribe(&format!("$JS.EVENT.ADVISORY.*.{action}.>"));
    }
    let mut audits = cluster.client(0);
    audits.subscribe("$JS.EVENT.ADVISORY.API");
    // Subscriptions reach the other servers in order, so it is enough to wait for the last one.
    cluster.wait_for_interest(0, "A", "$JS.EVENT.ADVISORY.API");
    let mut expect = |subject: &str| {
        assert_eq!(events.next_message().subject, format!("$JS.EVENT.ADVISORY.{subject}"))
    };
    client.create_stream(stream("S", 3));
    expect("STREAM.CREATED.S");
    let audit = audits.next_message().json();
    assert_eq!(
        (&audit["subject"], &audit["client"]["acc"]),
        (&json!("$JS.API.STREAM.CREATE.S"), &json!("A"))
    );
    client.api_ok("STREAM.UPDATE.S", json!({ "name": "S", "num_replicas": 3, "max_msgs": 5 }));
    expect("STREAM.UPDATED.S");
    client.create_consumer("S", json!({ "durable_name": "c" }));
    expect("CONSUMER.CREATED.S.c");
    client.api_ok("CONSUMER.LEADER.STEPDOWN.S.c", Value::Null);
    cluster.settled_peers("S.c", 3);
    client.api_ok("CONSUMER.DELETE.S.c", Value::Null);
    expect("CONSUMER.DELETED.S.c");
    client.api_ok("STREAM.DELETE.S", Value::Null);
    expect("STREAM.DELETED.S");
    client.create_stream(stream("T", 1));
    expect("STREAM.CREATED.T");
}

#[test]
#[ignore = "long"]
fn the_limits_of_an_account_count_all_servers() {
    let limits = "jetstream: { max_file: 100KB, max_streams: 4, max_consumers: 2 }";
    let cluster = Cluster::start_with(Layout {
        accounts: ACCOUNTS.replace("jetstream: enabled", limits),
        ..Layout::of(3)
    });
    let mut client = cluster.client(0);
    let reserving = json!({ "name": "X", "num_replicas": 3, "max_bytes": 40 << 10 });
    assert_eq!(error_code(&client.api("STREAM.CREATE.X", reserving)), 10047);
    client.create_stream(stream("S", 3));
    // Creations that are still in flight count towards the account's stream limit.
    client.subscribe("created");
    for n in 0..6 {
        client.send(
            &format!("$JS.API.STREAM.CREATE.T{n}"),
            "created",
            &[],
            stream(&format!("T{n}"), 1).to_string().as_bytes(),
        );
    }
    let mut codes: Vec<u64> = (0..6).map(|_| error_code(&client.next_message().json())).collect();
    codes.sort_unstable();
    assert_eq!(codes, [0, 0, 0, 10027, 10027, 10027]);
    for (name, code) in [("a", 0), ("b", 0), ("c", 10026)] {
        let body = json!({ "stream_name": "S", "config": { "durable_name": name } });
        assert_eq!(error_code(&client.api(&format!("CONSUMER.CREATE.S.{name}"), body)), code);
    }

    let payload = "x".repeat(30 << 10);
    client.publish("S", &payload);
    let bytes =
        client.api_ok("STREAM.INFO.S", Value::Null)["state"]["bytes"].as_u64().expect("bytes");
    client.api_until("INFO", |info| {
        info["storage"] == 3 * bytes && info["api"]["errors"].as_u64() >= Some(5)
    });
    // Each server has stored less than the limit, and all together have no room for more.
    for n in 0..3 {
        eventually("a refusal", || {
            let ack = client.request(&format!("T{n}"), &payload).json();
            if error_code(&ack) == 10002 {
                return Ok(());
            }
            client.api_ok(&format!("STREAM.PURGE.T{n}"), Value::Null);
            Err(ack.to_string())
        });
    }
    client.api_ok("STREAM.DELETE.S", Value::Null);
    client.api_until("INFO", |info| info["storage"] == 0);
    client.publish("T0", &payload);
}

#[test]
fn a_failed_stream_or_consumer_creation_leaves_no_assignment() {
    let cluster = Cluster::start(3);
    let mut client = cluster.client(0);
    client.create_stream(stream("S", 1));
    // A file blocks the creation of each directory.
    for node in &cluster.nodes {
        let streams = node.store.path().join("jetstream/A/streams");
        std::fs::create_dir_all(&streams).expect("a directory");
        std::fs::write(streams.join("T"), "").expect("a file");
    }
    let stored =
        cluster.nodes[cluster.stream_leader("S")].store.path().join("jetstream/A/streams/S/obs");
    let _ = std::fs::remove_dir(&stored);
    std::fs::write(stored, "").expect("a file");
    assert_eq!(error_code(&client.api("STREAM.CREATE.T", stream("T", 3))), 10049);
    client.api_until("STREAM.NAMES", |names| names["streams"] == json!(["S"]));
    let body = json!({ "stream_name": "S", "config": { "durable_name": "c" } });
    assert_eq!(error_code(&client.api("CONSUMER.CREATE.S.c", body)), 10012);
    client.api_until("CONSUMER.NAMES.S", |names| names["total"] == 0);
}

#[test]
#[ignore = "long"]
fn replicas_are_spread_evenly_until_the_servers_are_full() {
    let jetstream = "max_file_store: 20MB".to_owned();
    let cluster = Cluster::start_with(Layout { jetstream, ..Layout::of(5) });
    let mut client = cluster.client(0);
    let large =
        |n: usize| json!({ "name": format!("S{n}"), "num_replicas": 2, "max_bytes": 10 << 20 });
    let mut replicas = [0; 5];
    for n in 0..5 {
        for peer in cluster.peers_in(&client.create_stream(large(n))) {
            replicas[peer] += 1;
        }
    }
    assert_eq!(replicas, [2; 5]);
    let refusal = client.api("STREAM.CREATE.S5", large(5));
    assert_eq!(
        refusal["error"]["description"],
        "no suitable peers for placement, insufficient storage"
    );
}
