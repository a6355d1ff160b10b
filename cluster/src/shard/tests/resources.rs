//! Limits of accounts and servers in a cluster, and the servers that streams are placed on.

use super::operator::{assert_has, assert_refused, durable, ephemeral, peers_in};
use super::script::error_code;
use super::test_cluster::{Profile, TestCluster};
use crate::meta::placement::Rules;
use cluster_replication::settings::Settings;
use jetstream_api::responses::AccountLimits;
use serde_json::{Value, json};
use std::time::Duration;

const GB: i64 = 1 << 30;

fn limited(limits: AccountLimits) -> TestCluster {
    TestCluster::three_of(Profile { limits: Some(limits), ..Profile::default() })
}

fn storage_of(max_storage: i64) -> AccountLimits {
    AccountLimits { max_storage, ..AccountLimits::UNLIMITED }
}

fn reserving(name: &str, replicas: i64, max_bytes: i64) -> Value {
    json!({ "name": name, "num_replicas": replicas, "max_bytes": max_bytes })
}

fn create(config: Value) -> (String, Value) {
    (format!("STREAM.CREATE.{}", config["name"].as_str().expect("a name")), config)
}

#[test]
#[ignore = "long"]
fn requests_in_flight_count_towards_the_limits_on_streams_and_consumers() {
    let mut cluster =
        limited(AccountLimits { max_streams: 3, max_consumers: 2, ..AccountLimits::UNLIMITED });
    let same = create(json!({ "name": "S", "num_replicas": 3, "max_consumers": 1 }));
    assert_eq!(cluster.call_at_once(&vec![same.clone(); 5]), [0; 5]);
    cluster.add_stream(json!({ "name": "T" }));
    let others: Vec<_> = (0..4).map(|n| create(json!({ "name": format!("U{n}") }))).collect();
    assert_eq!(cluster.call_at_once(&others), [0, 10027, 10027, 10027]);
    assert_eq!(
        cluster.call_at_once(&vec![same; 5]),
        [0; 5],
        "a stream that exists is no further one"
    );

    for (stream, codes) in [("S", [0, 10026, 10026, 10026]), ("T", [0, 0, 10026, 10026])] {
        let request = json!({ "stream_name": stream, "config": { "deliver_subject": "d" } });
        assert_eq!(
            cluster.call_at_once(&vec![(format!("CONSUMER.CREATE.{stream}"), request); 4]),
            codes
        );
    }
}

#[test]
#[ignore = "long"]
fn a_stream_reserves_its_max_bytes_for_each_replica() {
    let mut cluster = limited(storage_of(3 * GB));
    assert_refused(&cluster.try_stream(reserving("S", 3, 3 * GB)), 10047, "");
    for (replicas, all) in [(3, GB), (1, 3 * GB)] {
        cluster.add_stream(reserving("S", replicas, all));
        cluster.update("S", json!({}));
        assert_refused(&cluster.try_update("S", json!({ "max_bytes": all + 1 })), 10047, "");
        assert_refused(&cluster.try_stream(reserving("T", replicas, 1_024)), 10047, "");
        cluster.update("S", json!({ "max_bytes": all / 2 }));
        cluster.add_stream(reserving("T", replicas, all / 2));
        assert_refused(&cluster.try_stream(reserving("U", replicas, 1_024)), 10047, "");
        assert_refused(&cluster.try_update("T", json!({ "max_bytes": all / 2 + 1 })), 10047, "");
        cluster.call_ok("STREAM.DELETE.S", Value::Null);
        cluster.call_ok("STREAM.DELETE.T", Value::Null);
    }
    cluster.add_stream(reserving("S", 3, GB));
    cluster.update("S", json!({ "num_replicas": 1, "max_bytes": 2 * GB }));
    cluster.call_ok("STREAM.DELETE.S", Value::Null);
    assert_eq!(
        cluster.call_at_once(&["S", "T"].map(|name| create(reserving(name, 3, GB)))),
        [0, 10047]
    );
}

#[test]
#[ignore = "long"]
fn a_stream_over_a_lowered_account_limit_can_still_rebuild_a_replica_and_shrink_max_bytes() {
    let mut cluster = limited(storage_of(3 * GB));
    cluster.add_stream(reserving("S", 3, GB));
    cluster.send("S", "", "0");
    cluster.set_limits(storage_of(GB / 2));
    cluster.wipe(2);
    cluster.start(2);
    assert_eq!(cluster.settled("S"), [0, 1, 2]);
    assert_eq!(cluster.content("S"), ["0"]);
    assert_refused(&cluster.try_update("S", json!({ "max_bytes": 2 * GB })), 10047, "");
    cluster.update("S", json!({ "max_bytes": GB / 8 }));
}

#[test]
#[ignore = "long"]
fn full_servers_refuse_messages() {
    let mut cluster = TestCluster::three_of(Profile {
        max_memory: 100_000,
        max_store: 200_000,
        ..Profile::default()
    });
    let body = "x".repeat(4_000);
    for (storage, max) in [("memory", 100_000), ("file", 200_000)] {
        cluster.add_stream(json!({ "name": storage, "storage": storage }));
        let refusal = (0..60)
            .map(|_| cluster.ask(0, storage, &body).expect("an answer"))
            .find(|ack| error_code(ack) != 0);
        assert_refused(&refusal.expect("a refusal"), 10023, "insufficient resources");
        let bytes = cluster.info(storage)["state"]["bytes"].as_u64().expect("a number");
        assert!((max - 4_100..max + 4_100).contains(&bytes), "{bytes}");
        assert_eq!(cluster.settled(storage), [0, 1, 2]);
    }
}

#[test]
#[ignore = "long"]
fn a_stream_needs_room_on_its_assigned_servers_but_not_on_the_meta_leader() {
    let mut profiles = Profile::clusters(&[2, 2]);
    for (profile, max) in profiles.iter_mut().zip([1_024, 1_024, 512, 512]) {
        (profile.max_memory, profile.max_store) = (max, max);
    }
    let mut servers = TestCluster::of(profiles, Settings::default(), 0);
    for (meta_leader, storage) in [(0, "file"), (0, "memory"), (3, "file"), (3, "memory")] {
        servers.make_meta_leader(meta_leader);
        let config = |cluster: &str, max_bytes: i64| {
            let placement = json!({ "tags": [cluster] });
            json!({ "name": "S", "num_replicas": 2, "storage": storage, "max_bytes": max_bytes, "placement": placement })
        };
        for too_large in [config("C1", 513), config("C0", 1_025)] {
            assert_refused(&servers.try_stream(too_large), 10005, "insufficient storage");
        }
        assert_eq!(peers_in(&servers.try_stream(config("C0", 1_024))), [0, 1]);
        servers.call_ok("STREAM.DELETE.S", Value::Null);
    }
}

#[test]
#[ignore = "long"]
fn streams_that_are_created_at_once_overflow_into_another_cluster() {
    let mut profiles = Profile::clusters(&[3, 3]);
    profiles.iter_mut().for_each(|profile| profile.max_store = 2 * GB);
    let mut cluster = TestCluster::of(profiles, Settings::default(), 0);
    assert_eq!(
        cluster.call_at_once(&["S", "T"].map(|name| create(reserving(name, 3, 2 * GB)))),
        [0, 0]
    );
    assert_ne!(cluster.settled("S"), cluster.settled("T"));
}

/// Regression test: the meta leader passed the servers' refusal on to the client, although other
/// clusters had room.
#[test]
#[ignore = "long"]
fn stream_refused_for_lack_of_storage_is_placed_in_the_next_cluster() {
    for (placement, full, outcome) in [
        (Value::Null, &["C0", "C1"][..], 0),
        (Value::Null, &["C0", "C1", "C2"], 10047),
        (json!({ "cluster": "C0" }), &["C0"], 10047),
    ] {
        let mut servers = TestCluster::super_cluster(&[2, 2, 2]);
        // Block the elections, so that no stream leader can answer the request.
        servers.drop_messages("$NRG.V.S-", None);
        let inbox = servers.subscribe(0, "created");
        let config = json!({ "name": "S", "num_replicas": 2, "placement": placement });
        servers.publish(0, "$JS.API.STREAM.CREATE.S", "created", "", &config.to_string());
        for cluster in full {
            servers.run_for(Duration::from_millis(10));
            assert_eq!(servers.assignment("S").group.cluster, *cluster);
            // Both peers report the failure, as Go servers do.
            let error =
                json!({ "code": 500, "err_code": 10047, "description": "insufficient storage" });
            let report =
                json!({ "account": "A", "stream": "S", "create_response": { "error": error } })
                    .to_string();
            for _ in 0..2 {
                servers.publish_as_system(
                    0,
                    "$SYS.JSC.STREAM.ASSIGNMENT.RESULT",
                    "",
                    report.as_bytes(),
                );
            }
        }
        servers.run_for(Duration::ZERO);
        servers.drop_nothing();
        servers.seconds(10);
        assert_eq!(servers.take_json(inbox).iter().map(error_code).collect::<Vec<_>>(), [outcome]);
        assert_eq!(servers.hosts("S"), if outcome == 0 { &[4, 5][..] } else { &[] });
    }
}

/// Regression test: other clusters were chosen in the order of their names.
#[test]
fn placement_and_alternates_prefer_the_nearest_other_cluster() {
    let mut profiles = Profile::clusters(&[1, 2, 2]);
    profiles[0].nearest = vec!["C2".to_owned(), "C1".to_owned()];
    let mut servers = TestCluster::of(profiles, Settings::default(), 0);
    assert_eq!(peers_in(&servers.try_stream(json!({ "name": "S", "num_replicas": 2 }))), [3, 4]);
    for (name, cluster) in [("FAR", "C1"), ("NEAR", "C0")] {
        servers.try_stream(
            json!({ "name": name, "mirror": { "name": "S" }, "placement": { "cluster": cluster } }),
        );
    }
    let info = servers.info("S");
    assert_eq!([0, 1, 2].map(|n| &info["alternates"][n]["name"]), ["NEAR", "S", "FAR"]);
}

#[test]
fn a_stream_that_most_of_its_servers_refuse_is_not_created() {
    let mut profiles = vec![Profile::default(); 3];
    profiles[1].limits = None;
    profiles[2].limits = None;
    let mut cluster = TestCluster::of(profiles, Settings::default(), 0);
    cluster.make_meta_leader(0);
    for report in [&b"{no JSON"[..], br#"{"account":"MISSING","stream":"S"}"#] {
        cluster.publish_as_system(1, "$SYS.JSC.STREAM.ASSIGNMENT.RESULT", "", report);
    }
    assert_refused(&cluster.try_stream(json!({ "name": "S", "num_replicas": 3 })), 10039, "");
    cluster.seconds(1);
    assert_has!(cluster.call("STREAM.NAMES", Value::Null), { "total": 0 });
    assert!(cluster.hosts("S").is_empty());
}

#[test]
#[ignore = "long"]
fn stream_is_placed_in_the_clients_cluster_unless_its_placement_says_otherwise() {
    let mut profiles = Profile::clusters(&[2, 2, 2]);
    let tags = [["disk:hdd", "site:lima"], ["disk:ssd", "site:oslo"], ["disk:tape", "site:pune"]];
    for (server, profile) in profiles.iter_mut().enumerate() {
        profile.tags = tags[server / 2].map(str::to_owned).into();
    }
    let mut servers = TestCluster::of(profiles, Settings::default(), 0);
    for (client, placement, cluster) in [
        (3, Value::Null, "C1"),
        (3, json!({ "cluster": "C2" }), "C2"),
        (3, json!({ "tags": ["disk:hdd"] }), "C0"),
        (3, json!({ "tags": ["site:pune"] }), "C2"),
        (0, json!({ "tags": ["Disk:SSD", "site:OSLO"] }), "C1"),
    ] {
        let config = json!({ "name": "S", "num_replicas": 2, "placement": placement });
        assert_has!(servers.api(client, "STREAM.CREATE.S", &config.to_string()), { "cluster": { "name": cluster } });
        servers.send("S", "", "0");
        servers.add_consumer(json!({}));
        assert_eq!(servers.consume("c", 1), ["0"]);
        servers.call_ok("STREAM.DELETE.S", Value::Null);
    }
    for (tags, named) in [
        (json!(["disk:ssd", "site:lima"]), "tags not matched ['disk:ssd', 'site:lima']"),
        (json!(["site:moon"]), "tags not matched ['site:moon']"),
    ] {
        assert_refused(
            &servers.try_stream(json!({ "name": "S", "placement": { "tags": tags } })),
            10005,
            named,
        );
    }
}

#[test]
#[ignore = "long"]
fn a_server_with_the_exclusion_tag_gets_no_stream_until_the_tag_is_gone() {
    let mut profiles = vec![Profile::default(); 3];
    profiles[2].tags = vec!["!jetstream".to_owned()];
    let mut cluster = TestCluster::of(profiles, Settings::default(), 0);
    for config in [
        json!({ "name": "S", "placement": { "tags": ["s2"] } }),
        json!({ "name": "S", "num_replicas": 3 }),
    ] {
        assert_refused(&cluster.try_stream(config), 10005, "exclude tag set");
    }
    cluster.add_stream(json!({ "num_replicas": 2 }));
    assert_refused(
        &cluster.try_update("S", json!({ "num_replicas": 3 })),
        10005,
        "exclude tag set",
    );
    cluster.profiles[2].tags.clear();
    cluster.seconds(11);
    cluster.update("S", json!({ "num_replicas": 3 }));
    assert_eq!(cluster.settled("S"), [0, 1, 2]);
}

#[test]
#[ignore = "long"]
fn replicas_need_different_values_of_unique_tag_unless_the_placement_names_one_value() {
    let mut profiles = Profile::clusters(&[2, 4]);
    for (profile, zone) in
        profiles.iter_mut().zip(["rack:only", "rack:only", "rack:1", "rack:2", "rack:1", "rack:1"])
    {
        profile.tags = vec![zone.to_owned()];
    }
    let rules = Rules { unique_tag: "rack".to_owned(), ..Rules::default() };
    let mut cluster = TestCluster::of(profiles, Settings { rules, ..Settings::default() }, 0);
    let config = |replicas: usize, tag: &str| {
        let placement = (!tag.is_empty()).then(|| json!({ "tags": [tag] }));
        json!({ "name": "S", "num_replicas": replicas, "placement": placement })
    };
    for (replicas, tag) in [(2, "C0"), (3, "C1"), (3, "")] {
        assert_refused(&cluster.try_stream(config(replicas, tag)), 10005, "server tag not unique");
    }
    for (replicas, tag, among) in
        [(1, "C0", &[][..]), (2, "rack:only", &[0, 1]), (3, "rack:1", &[2, 4, 5]), (2, "", &[3])]
    {
        let peers = peers_in(&cluster.try_stream(config(replicas, tag)));
        assert!(
            peers.len() == replicas && among.iter().all(|peer| peers.contains(peer)),
            "{tag}: {peers:?}"
        );
        cluster.call_ok("STREAM.DELETE.S", Value::Null);
    }
    for _ in 0..6 {
        cluster.add_stream(config(1, "C1"));
        cluster.update("S", json!({ "num_replicas": 2 }));
        assert!(cluster.settled("S").contains(&3), "the only server in the second zone");
        cluster.call_ok("STREAM.DELETE.S", Value::Null);
    }
}

#[test]
#[ignore = "long"]
fn max_ha_assets_bounds_the_replicated_streams_and_consumers_of_a_server() {
    let rules = Rules { max_ha_assets: 2, ..Rules::default() };
    let mut cluster =
        TestCluster::of(Profile::clusters(&[3, 3]), Settings { rules, ..Settings::default() }, 0);
    let pinned = |name, replicas| json!({ "name": name, "num_replicas": replicas, "placement": { "cluster": "C0" } });
    [pinned("SINGLE", 1), pinned("S", 3), pinned("T", 3)]
        .into_iter()
        .for_each(|config| cluster.add_stream(config));
    assert_refused(&cluster.try_stream(pinned("U", 3)), 10005, "miscellaneous issue");
    cluster.call_ok("STREAM.DELETE.T", Value::Null);
    cluster.add_consumer(json!({}));
    assert_refused(&cluster.try_consumer("S", durable("d", json!({}))), 10023, "");
    cluster.add_consumer(ephemeral());
    cluster.update("S", json!({ "description": "needs no further group" }));
    for name in ["U", "V"] {
        assert_eq!(
            peers_in(&cluster.try_stream(json!({ "name": name, "num_replicas": 3 }))),
            [3, 4, 5]
        );
    }
    assert_refused(
        &cluster.try_update("S", json!({ "placement": { "cluster": "C1" } })),
        10005,
        "miscellaneous issue",
    );
    assert!((0..6).all(|server| {
        cluster
            .meta_shard(server)
            .meta_report(cluster.true_now())
            .is_some_and(|meta| meta.ha_assets == 3)
    }));
}

#[test]
#[ignore = "long"]
fn new_streams_are_spread_evenly_and_led_by_a_server_that_is_online() {
    let mut cluster = TestCluster::new(3);
    let mut counts = [0; 3];
    for n in 0..30 {
        counts[peers_in(&cluster.try_stream(json!({ "name": format!("T{n}") })))[0]] += 1;
    }
    assert_eq!(counts, [10; 3]);
    cluster.take_down(2);
    for n in 0..8 {
        let (name, before) = (format!("R{n}"), cluster.now);
        cluster.add_stream(json!({ "name": name }));
        assert!(
            cluster.now.saturating_since(before).as_millis() < 500,
            "no election timeout has passed"
        );
    }
}
