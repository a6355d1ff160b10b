//! Creating, updating, listing and deleting streams and consumers; accounts and their limits.

use super::damage::reconfigure;
use super::test_server::{Message, TestServer, both};
use super::*;
use jetstream_disk::Fault;
use serde_json::json;

#[test]
fn names_of_streams_are_single_tokens_without_wildcards() {
    let mut server = TestServer::new();
    for name in ["foo.bar", "foo.bar.", "foo.*", "foo.>", "*", ">", "*>", "a b", "a/b", "a\\b", ""]
    {
        // The subject cannot carry such a name, so the name in the body never matches the subject.
        let refused = server.api("STREAM.CREATE.x", json!({"name": name}));
        assert!(matches!(code(&refused), 10052 | 10056), "{name}: {refused}");
        assert_eq!(server.api("STREAM.NAMES", "")["total"], 0);
    }
}

#[test]
fn subjects_of_streams_must_be_valid() {
    let mut server = TestServer::new();
    for subject in ["foo.bar.", "..", ".*", ".>", " x", "y "] {
        let config = json!({"name": "MyStream", "storage": "memory", "subjects": [subject]});
        let refused = server.create(config);
        assert_eq!(code(&refused), 10052, "{subject}");
        assert_eq!(refused["error"]["description"], "invalid subject", "{subject}");
    }
}

#[test]
fn streams_of_an_account_share_no_subjects() {
    let mut server = TestServer::new();
    let config = json!({
        "name": "ok", "storage": "memory", "subjects": ["log.eu.>", "job.*", "alarm"]
    });
    server.stream(config.clone());
    server.stream(config);
    for (name, subjects) in [
        ("alarm", json!(null)),
        ("a", json!(["free", "alarm"])),
        ("b", json!([">"])),
        ("c", json!(["job.new"])),
        ("d", json!(["*.new"])),
        ("e", json!(["*.>"])),
        ("f", json!(["log.eu", "*.*.db"])),
    ] {
        let refused = server.create(json!({"name": name, "subjects": subjects, "no_ack": true}));
        assert_eq!(code(&refused), 10065, "{name}: {refused}");
        assert_eq!(
            refused["error"]["description"], "subjects overlap with an existing stream",
            "{name}"
        );
    }
    // An update may not take another stream's subjects either.
    server.stream(json!({"name": "other", "subjects": ["mine"]}));
    let refused = server.try_change("other", &json!({"subjects": ["mine", "job.old"]}));
    assert_eq!(code(&refused), 10065);
    server.change("other", &json!({"subjects": ["mine", "job"]}));
}

#[test]
fn account_info_ignores_the_headers_and_body_of_the_request() {
    let mut server = TestServer::new();
    let fields = [("Content-Language", "pt"), ("Shift", "night")];
    let response = server.request_with("$JS.API.INFO", &fields, "no JSON at all").body;
    let info: Value = serde_json::from_str(&response).expect("JSON");
    assert!(info["error"].is_null(), "{info}");
    assert_eq!(info["type"], "io.nats.jetstream.api.v1.account_info_response");
}

#[test]
fn stream_and_its_consumers_work_through_the_whole_api_lifecycle() {
    let mut server = TestServer::new();
    let info = server.api("INFO", "");
    assert_eq!(info["api"]["level"], jetstream_api::level::API_LEVEL);
    let config = json!({"name": "DRINKS", "subjects": ["tea", "milk", "soda"], "max_msgs": 64});
    let created = server.stream(config.clone());
    assert_eq!(created["created"], "2023-11-14T22:13:20Z");
    assert_eq!(code(&server.api("STREAM.CREATE.OTHER", &config)), 10056);
    server.change("DRINKS", &json!({"max_bytes": 3_000_000}));
    let unknown = server.update(json!({"name": "ABSENT", "subjects": ["tea"]}));
    assert_eq!(unknown["error"]["code"], 404);
    assert_eq!(server.api("INFO", "")["streams"], 1);
    let names = server.api("STREAM.NAMES", "");
    assert_eq!(names["streams"], json!(["DRINKS"]));
    for (field, value) in [("total", 1), ("offset", 0), ("limit", 1024)] {
        assert_eq!(names[field], value, "{field}");
    }
    let list = server.api("STREAM.LIST", "");
    assert_eq!(list["streams"][0]["config"]["name"], "DRINKS");
    for (field, value) in [("total", 1), ("offset", 0), ("limit", 256)] {
        assert_eq!(list[field], value, "{field}");
    }
    server.publish_many("tea", 10);
    assert_eq!(server.messages("DRINKS"), 10);
    assert_eq!(code(&server.api("STREAM.INFO.OTHER", "")), 10059);

    let request = json!({"stream_name": "DRINKS", "config": {"deliver_subject": "d"}});
    let created = server.api("CONSUMER.CREATE.DRINKS", &request);
    assert!(created["error"].is_null(), "nobody has to listen: {created}");
    let inbox = server.subscribe("d");
    assert_eq!(server.take(inbox).len(), 10);
    assert_eq!(code(&server.api("CONSUMER.CREATE.OTHER", &request)), 10056);
    let names = server.api("CONSUMER.NAMES.DRINKS", "");
    let name = names["consumers"][0].as_str().expect("a name").to_owned();
    assert_eq!(names["total"], 1);
    let info = server.consumer_info("DRINKS", &name);
    assert_eq!(name.len(), 8);
    assert!(info["config"]["durable_name"].is_null());
    assert_eq!(info["config"]["deliver_subject"], "d");
    assert_eq!(info["delivered"]["consumer_seq"], 10);
    assert_eq!(info["ack_floor"]["consumer_seq"], 10);
    server.delete_consumer("DRINKS", &name);

    let durable = json!({
        "stream_name": "DRINKS", "config": {"durable_name": "waiter", "deliver_subject": "d"}
    });
    assert_eq!(code(&server.api("CONSUMER.CREATE.DRINKS", &durable)), 10020);
    let created = server.api("CONSUMER.DURABLE.CREATE.DRINKS.waiter", &durable);
    assert_eq!(created["name"], "waiter", "{created}");
    assert_eq!(code(&server.api("CONSUMER.DURABLE.CREATE.DRINKS.waiter", &request)), 10018);

    server.delete_message("DRINKS", 2);
    assert_eq!(server.purge("DRINKS", ""), 9);
    assert_eq!(server.api("STREAM.DELETE.DRINKS", "")["success"], true);
    assert_eq!(server.api("INFO", "")["streams"], 0);
    for empty in ["", "{}", " {} ", " { } "] {
        let gone = server.api("STREAM.DELETE.ABSENT", empty);
        assert_eq!(gone["error"]["code"], 404, "{empty:?}");
    }
}

#[test]
fn streams_are_listed_by_subject() {
    let mut server = TestServer::new();
    for (name, subjects) in [
        ("AIR", json!(["air"])),
        ("RAIL", json!(["rail"])),
        ("SEA", json!(["sea"])),
        ("TRIPS", json!(["air.*", "rail.*"])),
        ("VANS", json!(["van.7", "truck.9"])),
    ] {
        server.stream(json!({"name": name, "subjects": subjects}));
    }
    for (filter, expected) in [
        ("air", vec!["AIR"]),
        ("rail", vec!["RAIL"]),
        ("sea", vec!["SEA"]),
        ("*", vec!["AIR", "RAIL", "SEA"]),
        (">", vec!["AIR", "RAIL", "SEA", "TRIPS", "VANS"]),
        ("*.*", vec!["TRIPS", "VANS"]),
        ("*.7", vec!["TRIPS", "VANS"]),
    ] {
        let names = server.api("STREAM.NAMES", json!({"subject": filter}));
        assert_eq!(names["streams"], json!(expected), "{filter}");
        assert_eq!(names["total"], expected.len(), "{filter}");
    }
}

#[test]
fn update_changes_limits_and_subjects_but_not_name_storage_or_work_queue_retention() {
    both(|server, storage| {
        let hour = 3_600_000_000_000_u64;
        let config = json!({
            "name": "foo", "subjects": ["foo"], "storage": storage, "max_age": hour
        });
        server.stream(config.clone());
        assert_eq!(code(&server.api("STREAM.UPDATE.foo", json!({"name": "bar"}))), 10056);
        assert_eq!(code(&server.api("STREAM.UPDATE.foo", json!({"name": "b r"}))), 10052);
        let other = if storage == "file" { "memory" } else { "file" };
        for (change, text) in [
            (json!({"storage": other}), "stream configuration update can not change storage type"),
            (
                json!({"retention": "workqueue"}),
                "stream configuration update can not change retention policy to/from workqueue",
            ),
        ] {
            let refused = server.try_change("foo", &change);
            assert_eq!(refused["error"]["description"], text, "{change}");
        }
        let refused = server.try_change("foo", &json!({"num_replicas": 10}));
        assert!(refused["error"]["description"].to_string().contains("maximum replicas"));

        for _ in 0..100 {
            server.publish("foo", "0123456789");
        }
        let bytes = server.state("foo")["bytes"].as_u64().expect("a number");
        let mut set = |change: Value, messages: u64| {
            server.change("foo", &json!({"max_msgs": -1, "max_bytes": -1, "max_age": hour}));
            server.change("foo", &change);
            server.seconds(3);
            let state = server.state("foo");
            assert_eq!(state["messages"], messages, "{change}");
            assert_eq!(state["bytes"], bytes / 100 * messages, "{change}");
            for (field, value) in change.as_object().expect("fields") {
                assert_eq!(server.info("foo")["config"][field], *value);
            }
        };
        set(json!({"max_msgs": 200}), 100);
        set(json!({"max_msgs": 50}), 50);
        set(json!({"max_bytes": bytes / 4}), 25);
        set(json!({"max_age": 1_000_000_000, "duplicate_window": 1_000_000_000}), 0);
        server.change("foo", &json!({"max_msgs": -1, "max_bytes": -1, "max_age": hour}));

        server.publish_many("foo", 100);
        server.change("foo", &json!({"subjects": ["foo", "bar"]}));
        server.publish("foo", "0123456789");
        server.publish("bar", "0123456789");
        server.change("foo", &json!({"subjects": ["baz"]}));
        assert_eq!(server.responses("foo", "").len(), 0);
        assert_eq!(server.responses("bar", "").len(), 0);
        server.publish("baz", "0123456789");
        assert_eq!(server.messages("foo"), 103);
        if storage == "file" {
            server.change(
                "foo",
                &json!({
                    "subjects": ["foo", "bar"], "max_msgs": 2222, "max_bytes": 3_333_333,
                    "max_age": 22 * hour
                }),
            );
            let before = server.info("foo")["config"].clone();
            server.restart();
            assert_eq!(server.info("foo")["config"], before);
        }
    });
}

#[test]
fn deleted_messages_are_gone_before_and_after_a_restart() {
    both(|server, storage| {
        server.stream(json!({"name": "foo", "storage": storage}));
        let ten = |server: &mut TestServer| {
            for _ in 0..10 {
                server.publish("foo", "Hello World!");
            }
        };
        ten(server);
        let size = server.state("foo")["bytes"].as_u64().expect("a number") / 10;
        let delete = |server: &mut TestServer, sequence: u64, first: u64| {
            let before = server.state("foo");
            server.delete_message("foo", sequence);
            let after = server.state("foo");
            assert_eq!(after["messages"].as_u64(), before["messages"].as_u64().map(|n| n - 1));
            assert_eq!(after["bytes"].as_u64(), before["bytes"].as_u64().map(|n| n - size));
            assert_eq!(after["first_seq"], first);
            assert_eq!(after["last_seq"], before["last_seq"]);
            assert_eq!(code(&server.api("STREAM.MSG.GET.foo", json!({"seq": sequence}))), 10037);
            assert_eq!(
                server.api("STREAM.MSG.GET.foo", json!({"seq": first}))["message"]["seq"],
                first
            );
        };
        for (sequence, first) in [(5, 1), (1, 2), (10, 2), (3, 2), (2, 4)] {
            delete(server, sequence, first);
        }
        server.purge("foo", "");
        ten(server);
        for sequence in [11, 15, 16, 20] {
            delete(server, sequence, 12);
        }
        if storage == "memory" {
            return;
        }
        server.restart();
        let state = server.state("foo");
        for (field, value) in [
            ("messages", 6),
            ("bytes", 6 * size),
            ("first_seq", 12),
            ("last_seq", 20),
            ("num_subjects", 1),
        ] {
            assert_eq!(state[field], value, "{field}");
        }
        let inbox = server.subscribe("d");
        server.consumer("foo", json!({"deliver_subject": "d", "filter_subject": "foo"}));
        let sequences: Vec<u64> = server.take(inbox).iter().map(Message::stream_sequence).collect();
        assert_eq!(sequences, [12, 13, 14, 17, 18, 19]);
    });
}

#[test]
fn reserved_storage_tracks_changes_of_max_bytes() {
    let mut net = TestServer::new();
    net.stream(json!({"name": "FILE0"}));
    net.stream(json!({"name": "MEM0", "storage": "memory"}));
    let reserved = |net: &mut TestServer, expected: u64| {
        let info = net.api("INFO", "");
        for field in ["reserved_storage", "reserved_memory"] {
            assert_eq!(info[field].as_u64().unwrap_or(0), expected, "{field}: {info}");
        }
        let server = &net.engine.usage().reserved;
        assert_eq!(server.get(StorageType::File), expected.cast_signed());
        assert_eq!(server.get(StorageType::Memory), expected.cast_signed());
    };
    reserved(&mut net, 0);
    net.stream(json!({"name": "FILE", "max_bytes": 1024}));
    net.stream(json!({"name": "MEM", "storage": "memory", "max_bytes": 1024}));
    reserved(&mut net, 1024);
    for (bytes, expected) in [(0, 0), (512, 512), (-1, 0)] {
        for stream in ["FILE", "MEM"] {
            net.change(stream, &json!({"max_bytes": bytes}));
        }
        reserved(&mut net, expected);
    }
}

#[test]
fn account_with_limits_counts_streams_and_consumers() {
    let limits = AccountLimits {
        max_memory: 1024,
        max_storage: 8192,
        max_streams: 10,
        max_consumers: 10,
        ..AccountLimits::UNLIMITED
    };
    let mut server = TestServer::limited(limits);
    for n in 0..10 {
        server.stream(json!({"name": n.to_string(), "storage": "memory"}));
    }
    assert_eq!(code(&server.create(json!({"name": "11", "storage": "memory"}))), 10027);
    for n in 0..10 {
        server.api(&format!("STREAM.DELETE.{n}"), "");
    }
    let large = json!({"name": "22", "storage": "memory", "max_bytes": 16384});
    assert_eq!(code(&server.create(large)), 10028);
    assert_eq!(code(&server.create(json!({"name": "22", "num_replicas": 10}))), 10052);
    // The smaller of the account's limit and the stream's limit applies.
    for (of_stream, allowed) in [(-1, 10), (5, 5), (10, 10)] {
        server.stream(json!({
            "name": "22", "storage": "memory", "subjects": ["foo.22"], "max_consumers": of_stream
        }));
        let consumer = |n: u64| json!({"durable_name": format!("O:{n}"), "ack_policy": "explicit"});
        for n in 0..allowed {
            server.consumer("22", consumer(n));
        }
        assert_eq!(code(&server.create_consumer("22", consumer(22))), 10026);
        server.api("STREAM.DELETE.22", "");
    }
}

#[test]
#[ignore = "long"]
fn account_usage_equals_the_bytes_of_its_streams() {
    for (storage, field) in [("memory", "memory"), ("file", "storage")] {
        let limits =
            AccountLimits { max_memory: 8192, max_storage: 9600, ..AccountLimits::UNLIMITED };
        let mut server = TestServer::limited(limits);
        for name in ["STAYER", "GONER"] {
            server.stream(json!({"name": name, "storage": storage, "retention": "workqueue"}));
        }
        let used =
            |server: &mut TestServer| server.api("INFO", "")[field].as_u64().expect("a number");
        let bytes = |server: &mut TestServer, name: &str| {
            server.state(name)["bytes"].as_u64().expect("bytes")
        };
        for _ in 0..80 {
            server.publish("STAYER", "twelve bytes");
            server.publish("GONER", "twelve bytes");
        }
        assert_eq!(server.api("INFO", "")["streams"], 2);
        let sum = bytes(&mut server, "STAYER") + bytes(&mut server, "GONER");
        assert_eq!(used(&mut server), sum);
        server.api("STREAM.DELETE.GONER", "");
        assert_eq!(used(&mut server), bytes(&mut server, "STAYER"));
        server.consumer("STAYER", json!({"durable_name": "WQ", "ack_policy": "explicit"}));
        for _ in 0..80 {
            let message = server.pull_one("STAYER", "WQ");
            server.ack(&message);
        }
        assert_eq!(server.messages("STAYER"), 0);
        assert_eq!(used(&mut server), 0);
        // Publishes are refused before the limit is exceeded.
        let refused = (0..200).find_map(|_| {
            let ack = server.publish_with("STAYER", &[], "one more, until the account is full up");
            ack["error"]["err_code"].as_u64()
        });
        assert_eq!(refused, Some(10002), "{storage}");
        let limit = if storage == "memory" { 8192 } else { 9600 };
        assert!(used(&mut server) <= limit);
        assert_eq!(used(&mut server), bytes(&mut server, "STAYER"));
    }
}

#[test]
fn stream_is_refused_if_no_tier_of_its_account_applies() {
    let limits = AccountLimits { max_memory: 8192, max_storage: 9600, ..AccountLimits::UNLIMITED };
    for (tier, code_of) in [("nottheer", 10120), ("R1", 0)] {
        let tiers = Some(Tiers::from([(tier.to_owned(), limits)]));
        let mut server = TestServer::with(settings(), &[("$G", tiers)]);
        let response = server.create(json!({"name": "LIMITS", "retention": "workqueue"}));
        assert_eq!(code(&response), code_of, "{response}");
        if code_of != 0 {
            assert_eq!(
                response["error"]["description"],
                "no JetStream default or applicable tiered limit present"
            );
        }
    }
}

/// Regression test: after a stream was configured for three replicas, its removed bytes were
/// subtracted three times.
#[test]
fn a_standalone_server_counts_usage_once_for_a_stream_configured_with_three_replicas() {
    let limits = AccountLimits::UNLIMITED;
    let tiered = Tiers::from([("R1".to_owned(), limits), ("R3".to_owned(), limits)]);
    for tiers in [tiers(limits), Some(tiered)] {
        let mut server = TestServer::with(settings(), &[("$G", tiers)]);
        server.stream(json!({"name": "TEST"}));
        for _ in 0..10 {
            server.publish("TEST", "message");
        }
        // Pretend that the stream was in a cluster before.
        server.down_while(|disk| reconfigure(disk, &json!({"num_replicas": 3})));
        server.change("TEST", &json!({"max_msgs_per_subject": 3}));
        let info = server.api("INFO", "");
        assert_eq!(info["storage"], server.state("TEST")["bytes"]);
        if info["tiers"].is_object() {
            assert_eq!(info["tiers"]["R1"]["storage"], 0);
        }
    }
}

#[test]
fn stored_stream_with_an_oversized_configuration_runs_and_can_be_updated() {
    let mut server = TestServer::new();
    server.stream(json!({"name": "TEST", "subjects": ["s.*"]}));
    server.publish("s.a", "kept");
    let republish = json!({"src": "s.*", "dest": (["$1"].repeat(200_000).join("."))});
    server.down_while(|disk| reconfigure(disk, &json!({"republish": republish})));
    assert_eq!(server.publish("s.b", "new"), 2);
    assert_eq!(server.api("STREAM.LIST", "")["streams"][0]["state"]["messages"], 2);
    let updated = server.api("STREAM.UPDATE.TEST", json!({"name": "TEST", "subjects": ["s.*"]}));
    assert!(updated["error"].is_null(), "{updated}");
}

/// A Go server accepts any number of subjects, and clients recreate their streams when they start.
/// That request used to be refused for a stream from a Go server, as if the stream were new.
#[test]
fn repeated_create_succeeds_for_an_existing_stream_above_the_subject_limit() {
    let mut server = TestServer::new();
    server.stream(json!({"name": "TEST"}));
    let subjects: Vec<String> = (0..=10_000).map(|n| format!("s{n}")).collect();
    server.down_while(|disk| reconfigure(disk, &json!({"subjects": subjects})));
    let config = server.info("TEST")["config"].clone();
    assert_eq!(config["subjects"].as_array().map(Vec::len), Some(10_001));
    let again = server.api("STREAM.CREATE.TEST", config.clone());
    assert!(again["error"].is_null(), "{}", again["error"]);
    let mut other = config;
    other["name"] = json!("OTHER");
    let refused = server.api("STREAM.CREATE.OTHER", other);
    assert_eq!(refused["error"]["err_code"], 10052);
}

#[test]
fn server_and_account_limits_act_as_defaults_and_as_maximums() {
    let account = AccountLimits { max_ack_pending: 900, ..AccountLimits::UNLIMITED };
    for (of_server, limits) in [(900, AccountLimits::UNLIMITED), (0, account)] {
        let settings = Settings {
            max_duplicate_window: 60_000_000_000,
            max_request_batch: 120,
            max_ack_pending: of_server,
            ..settings()
        };
        let mut server = TestServer::with(settings, &[("$G", tiers(limits))]);
        let text = |response: Value| response["error"]["description"].as_str().map(str::to_owned);
        let window = Some("duplicates window can not be larger then server limit of 1m0s".into());
        let batch = Some("consumer max request batch exceeds server limit of 120".into());
        let pending = Some("consumer max ack pending exceeds system limit of 900".into());
        let seconds = 1_000_000_000_u64;
        server.stream(json!({"name": "foo"}));
        assert_eq!(server.info("foo")["config"]["duplicate_window"], 60 * seconds);
        server.stream(json!({"name": "bar", "duplicate_window": seconds * 3 / 2}));
        assert_eq!(server.info("bar")["config"]["duplicate_window"], seconds * 3 / 2);
        let long = json!({"name": "bar", "duplicate_window": 120 * seconds});
        assert_eq!(text(server.update(long)), window);
        let long = json!({"name": "baz", "duplicate_window": 120 * seconds});
        assert_eq!(text(server.create(long)), window);

        let created = server.create_consumer(
            "foo",
            json!({
                "durable_name": "plain", "ack_policy": "explicit"
            }),
        );
        assert_eq!(created["config"]["max_ack_pending"], 900);
        assert_eq!(created["config"]["max_batch"], 120);
        let refused = server.create_consumer(
            "foo",
            json!({
                "durable_name": "modest", "ack_policy": "explicit", "max_batch": 300
            }),
        );
        assert_eq!(text(refused), batch);
        let consumer = |name: &str, pending: u64| json!({"durable_name": name, "ack_policy": "explicit", "max_ack_pending": pending});
        let created = server.create_consumer("foo", consumer("modest", 300));
        assert_eq!(created["config"]["max_ack_pending"], 300);
        assert_eq!(text(server.create_consumer("foo", consumer("modest", 901))), pending);
        assert_eq!(text(server.create_consumer("foo", consumer("greedy", 901))), pending);
    }
}

#[test]
fn stream_whose_files_cannot_be_created_is_refused_and_does_not_exist() {
    let mut server = TestServer::new();
    for call in 1..=6 {
        let at = server.disk().calls() + call;
        server.disk().set_fault(at, Fault::Fail);
        let response = server.create(json!({"name": "TEST"}));
        server.disk().clear_faults();
        if response["error"].is_null() {
            assert!(call > 1, "the first call matters");
            server.api("STREAM.DELETE.TEST", "");
            continue;
        }
        assert_eq!(response["error"]["code"], 500, "{response}");
        assert_eq!(server.api("STREAM.NAMES", "")["total"], 0, "{response}");
    }
    server.stream(json!({"name": "TEST"}));
    server.publish("TEST", "x");
}

#[test]
fn overlapping_stream_subjects_and_overlapping_mirror_transforms_are_refused() {
    let mut server = TestServer::new();
    let overlaps = |response: Value| {
        let text = response["error"]["description"].as_str().unwrap_or_default().to_owned();
        assert!(text.contains("overlap"), "{response}");
    };
    overlaps(server.create(json!({"name": "TEST", "subjects": ["bus.*", "bus.7"]})));
    server.stream(json!({"name": "TEST", "subjects": ["bus.*"]}));
    overlaps(server.try_change("TEST", &json!({"subjects": ["bus.*", "bus.7"]})));
    overlaps(server.try_change("TEST", &json!({"subjects": ["bus.stop.*", "bus.*.stop"]})));
    server.change("TEST", &json!({"subjects": ["bus.>"]}));
    overlaps(server.create(json!({
        "name": "COPY",
        "mirror": {"name": "TEST", "subject_transforms": [
            {"src": "bus.*.stop", "dest": "halt"}, {"src": "bus.stop.*", "dest": "halt"}
        ]}
    })));
}

#[test]
fn external_source_is_not_compared_with_the_local_stream_of_the_same_name() {
    let mut server = TestServer::new();
    server.stream(json!({"name": "stream", "subjects": ["hub"]}));
    for filter in ["leaf", "foo"] {
        server.change(
            "stream",
            &json!({"sources": [{
                "name": "stream", "filter_subject": filter, "external": {"api": "$JS.barn.API"}
            }]}),
        );
        server.seconds(1);
        assert_eq!(server.info("stream")["config"]["sources"][0]["filter_subject"], filter);
    }
}

#[test]
fn purge_of_a_subject_reduces_account_usage() {
    both(|server, storage| {
        server.stream(json!({"name": "TEST", "subjects": ["*"], "storage": storage}));
        for _ in 0..100 {
            server.publish("foo", "accounting");
            server.publish("bar", "accounting");
        }
        let field = if storage == "file" { "storage" } else { "memory" };
        let used =
            |server: &mut TestServer| server.api("INFO", "")[field].as_u64().expect("a number");
        let before = used(server);
        server.purge("TEST", json!({"filter": "foo"}));
        assert_eq!(used(server), before / 2);
    });
}

#[test]
fn lowering_stream_limits_reduces_account_usage() {
    for limit in ["max_msgs", "max_bytes"] {
        both(|server, storage| {
            server.stream(json!({"name": "TEST", "subjects": ["foo"], "storage": storage}));
            for _ in 0..10 {
                server.publish("foo", &"x".repeat(1000));
            }
            let field = if storage == "file" { "storage" } else { "memory" };
            let held = |server: &mut TestServer| {
                let bytes = server.info("TEST")["state"]["bytes"].as_u64().expect("a number");
                assert_eq!(server.api("INFO", "")[field], bytes);
                bytes
            };
            let all = held(server);
            let one = all / 10;
            let value = if limit == "max_msgs" { 1 } else { one };
            server.change("TEST", &json!({limit: value}));
            assert_eq!(held(server), one, "{limit}");
        });
    }
}

#[test]
#[ignore = "long"]
fn lowering_max_msgs_per_subject_reduces_usage_and_keeps_every_subject() {
    both(|server, storage| {
        server.stream(json!({
            "name": "KV_TEST", "subjects": ["$KV.TEST.>"], "storage": storage,
            "max_msgs_per_subject": 4, "allow_direct": true
        }));
        let value = "ABC".repeat(330);
        // Keys arrive in a scattered order, so that the remaining messages of each key lie between
        // those of other keys.
        for n in 0..1000_u64 {
            server.publish(&format!("$KV.TEST.{:X}", n * 37 % 200), &value);
        }
        assert_eq!(server.messages("KV_TEST"), 800);
        let check = |server: &mut TestServer| {
            for n in 0..200 {
                let got = server.request(&format!("$JS.API.DIRECT.GET.KV_TEST.$KV.TEST.{n:X}"), "");
                assert_eq!(got.body, value);
            }
        };
        check(server);
        let field = if storage == "file" { "storage" } else { "memory" };
        let used =
            |server: &mut TestServer| server.api("INFO", "")[field].as_u64().expect("a number");
        let before = used(server);
        server.change("KV_TEST", &json!({"max_msgs_per_subject": 1}));
        assert_eq!(server.messages("KV_TEST"), 200);
        assert!(used(server) <= before / 4, "{} of {before}", used(server));
        check(server);
    });
}

#[test]
fn streams_on_api_or_system_subjects_require_no_ack_to_be_set() {
    let mut server = TestServer::new();
    let api = "subjects that overlap with jetstream api require no-ack to be true";
    let system = "subjects that overlap with system api require no-ack to be true";
    let all = "capturing all subjects requires no-ack to be true";
    for (subject, text) in
        [("$JS.>", api), ("$JS.API.>", api), ("$JSC.>", api), ("$SYS.>", system), (">", all)]
    {
        let refused = server.create(json!({"name": "TEST", "subjects": [subject]}));
        assert_eq!(code(&refused), 10052);
        assert_eq!(refused["error"]["description"], text, "{subject}");
    }
    for (name, subject) in [("API", "$JS.>"), ("PEERS", "$JSC.>"), ("SYSTEM", "$SYS.>")] {
        server.stream(json!({"name": name, "subjects": [subject], "no_ack": true}));
    }
    for (gone, name, subject) in
        [("API", "EVENTS", "$JS.EVENT.>"), ("SYSTEM", "ACCOUNTS", "$SYS.ACCOUNT.>")]
    {
        // The stream also receives the API request as a message, but must not answer it, so there
        // is exactly one reply.
        let responses = server.responses(&format!("$JS.API.STREAM.DELETE.{gone}"), "");
        assert_eq!(responses.len(), 1, "{responses:?}");
        server.stream(json!({"name": name, "subjects": [subject]}));
    }
}

#[test]
fn invalid_transforms_are_refused_with_a_specific_error() {
    let mut server = TestServer::new();
    server.stream(json!({"name": "READINGS"}));
    let to = |source: &str, to: &str| json!({"src": source, "dest": to});
    let sources = |transform: Value| json!({"sources": [{"name": "METERS", "subject_transforms": [transform]}]});
    let mirror = |transform: Value| {
        json!({
            "subjects": null, "mirror": {"name": "METERS", "subject_transforms": [transform]}
        })
    };
    let own = |transform: Value| json!({"subject_transform": transform});
    let split = to("meter.*", "meter.{{split(2,-)}}");
    let middle = to("meter.>.*", "meter.{{split(1,-)}}");
    let many = to("meter.*", "meter.{{wildcard(1)}}{{split(2,-)}}");
    let range = "invalid mapping destination: wildcard index out of range in {{split(2,-)}}: [2]";
    let too_many = "invalid mapping destination: too many arguments passed to the function in \
                    {{wildcard(1)}}{{split(2,-)}}";
    let invalid = "invalid subject meter.>.*";
    for (change, text) in [
        (sources(many), format!("source transform: {too_many}")),
        (sources(middle.clone()), format!("source transform source: {invalid}")),
        (mirror(split.clone()), format!("mirror transform: {range}")),
        (mirror(middle.clone()), format!("mirror transform source: {invalid}")),
        (own(split), format!("stream transform: {range}")),
        (own(middle), format!("stream transform source: {invalid}")),
    ] {
        let refused = server.try_change("READINGS", &change);
        assert_eq!(refused["error"]["description"], text, "{change}");
    }
}

#[test]
fn pedantic_request_with_an_invalid_duplicate_window_is_refused() {
    let minute = 60_000_000_000_u64;
    let settings = Settings { max_duplicate_window: 60_000_000_000, ..settings() };
    let mut server = TestServer::with(settings, &[("$G", tiers(AccountLimits::UNLIMITED))]);
    for (update, age, window, pedantic, fits) in [
        (false, minute, 60 * minute, true, false),
        (false, 3600 * minute, 60 * minute, false, false),
        (false, 3600 * minute, minute / 2, false, true),
        (true, minute, 60 * minute, true, false),
    ] {
        let body = json!({
            "name": "TEST", "max_age": age, "duplicate_window": window, "pedantic": pedantic
        });
        let response = if update { server.update(body) } else { server.create(body) };
        assert_eq!(response["error"].is_null(), fits, "{response}");
    }
}

#[test]
fn strict_servers_refuse_unknown_fields() {
    let mut server = TestServer::new();
    for call in [
        "STREAM.CREATE.S",
        "STREAM.UPDATE.S",
        "STREAM.INFO.S",
        "CONSUMER.CREATE.S.C",
        "STREAM.LIST",
        "CONSUMER.LIST.S",
    ] {
        let response = server.api(call, r#"{"name":"S","colour":"green"}"#);
        let text = response["error"]["description"].as_str().unwrap_or_default().to_owned();
        assert!(text.starts_with("invalid JSON"), "{call}: {response}");
    }
    for call in ["STREAM.DELETE.S", "CONSUMER.DELETE.S.C", "CONSUMER.INFO.S.C"] {
        let response = server.api(call, r#"{"colour":"green"}"#);
        let text = "expected an empty request payload";
        assert_eq!(response["error"]["description"], text, "{call}");
    }
}

#[test]
fn server_above_its_storage_limit_accepts_no_more_messages() {
    for storage in ["memory", "file"] {
        let settings = Settings { max_memory: 1000, max_store: 1000, ..settings() };
        let mut server = TestServer::with(settings, &[("$G", tiers(AccountLimits::UNLIMITED))]);
        server.stream(json!({"name": "S", "storage": storage}));
        // The message that exceeds the limit is still accepted, but all later messages are refused.
        server.publish("S", &"x".repeat(1001));
        let refused = server.publish_with("S", &[], "x");
        assert_eq!(code(&refused), 10023, "{refused}");
    }
}

#[test]
fn source_that_is_null_is_refused() {
    let mut server = TestServer::new();
    let body = r#"{"name":"crash","retention":"limits","storage":"file","sources":[null]}"#;
    let refused = server.request("$JS.API.STREAM.CREATE.crash", body).body;
    let expected = concat!(
        r#"{"type":"io.nats.jetstream.api.v1.stream_create_response","error":{"code":400,"#,
        r#""err_code":10141,"description":"sourced stream name is invalid"}}"#
    );
    assert_eq!(refused, expected);
}

#[test]
fn source_with_an_empty_external_is_validated_like_a_local_source() {
    let mut server = TestServer::new();
    server.stream(json!({"name": "ORIGIN"}));
    for external in [json!(null), json!({"api": ""})] {
        for (source, expected) in [
            (json!({"filter_subject": "filter", "subject_transforms": [{"src": "filter"}]}), 10144),
            (json!({"subject_transforms": [{"src": ".invalid"}]}), 10145),
            (json!({"subject_transforms": [{"src": "src", "dest": ".invalid"}]}), 10146),
            (json!({"subject_transforms": [{"src": "src"}, {"src": "src"}]}), 10147),
        ] {
            let mut source = source;
            source["name"] = "ORIGIN".into();
            source["external"] = external.clone();
            let refused = server.create(json!({"name": "SOURCE", "sources": [source]}));
            assert_eq!(code(&refused), expected, "{source}: {refused}");
        }
    }
}

/// In the Go server, the time of the first restart replaced the creation time. A source of the
/// stream then mistakes it for a different stream.
#[test]
fn stream_keeps_its_creation_time_across_restarts_and_updates() {
    let mut server = TestServer::new();
    let created = server.stream(json!({"name": "S"}))["created"].clone();
    server.down(Duration::from_secs(100));
    assert_eq!(server.info("S")["created"], created);
    server.change("S", &json!({"max_msgs": 1}));
    server.down(Duration::from_secs(100));
    assert_eq!(server.info("S")["created"], created);
}
