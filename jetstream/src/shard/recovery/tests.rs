use crate::shard::tests::damage::reconfigure;
use crate::shard::tests::deletion::{crowded, global};
use crate::shard::tests::test_server::TestServer;
use crate::shard::tests::*;
use jetstream_store::file::encryption::Cipher;
use jetstream_store::keys::Keys;
use serde_json::json;

#[test]
#[ignore = "long"]
fn a_publish_during_recovery_waits_until_all_consumers_of_its_stream_are_open() {
    let disk = Arc::new(SimDisk::new(1));
    let mut bench = crowded(&disk);
    bench.create("i", r#","subjects":["i.*"],"retention":"interest""#);
    for number in 0..40 {
        bench.consumer(
            "i",
            &format!("c{number:02}"),
            &format!(r#","filter_subject":"i.{number}""#),
        );
    }
    let Bench { engine, world, now, .. } = &mut bench;
    engine.remove_account("$G", *now, world);
    let opened = engine.account_opener(&global()).expect("it is gone").open(*now);
    engine.apply_opened_account(global(), true, Some(opened), *now, world);
    assert!(engine.recover_account_step("$G", *now, world));
    assert_eq!(engine.streams.consumer_count(), 32, "the last consumer is not there");
    assert_eq!(bench.request_in("$G", "i.39", "", "x"), [] as [String; 0]);
    while bench.engine.recover_account_step("$G", bench.now, &mut bench.world) {}
    bench.engine.end_recovery("$G");
    assert_eq!(bench.api("STREAM.INFO.i", "")["state"]["messages"], 1);
}

#[test]
#[ignore = "long"]
fn streams_and_consumers_are_unchanged_after_a_restart() {
    let mut server = TestServer::new();
    let mut before = Vec::new();
    for s in 1..=5_u64 {
        let name = format!("MMS-{s}");
        let subjects: Vec<String> = (0..3).map(|n| format!("SUBJ.{s}.{n}")).collect();
        server.stream(json!({"name": name, "subjects": subjects, "max_msgs": 100}));
        for n in 0..20 * s {
            server.publish(&format!("SUBJ.{s}.{}", n % 3), &format!("Hello {n}"));
        }
        for c in 1..=s {
            let consumer = format!("WQ-{s}-{c}");
            server.consumer(&name, json!({"durable_name": consumer, "ack_policy": "explicit"}));
            for _ in 0..3 * c {
                let message = server.pull_one(&name, &consumer);
                server.ack(&message);
            }
        }
    }
    let mut look = |server: &mut TestServer| {
        let info = server.api("INFO", "");
        let mut seen = vec![json!([info["storage"], info["streams"], info["consumers"]])];
        for s in 1..=5_u64 {
            let stream = server.info(&format!("MMS-{s}"));
            seen.push(json!([stream["config"], stream["state"], stream["created"]]));
            for c in 1..=s {
                let info = server.consumer_info(&format!("MMS-{s}"), &format!("WQ-{s}-{c}"));
                assert_eq!(info["ack_floor"]["stream_seq"], 3 * c);
                seen.push(json!([
                    info["config"],
                    info["ack_floor"]["consumer_seq"],
                    info["delivered"]["stream_seq"],
                    info["num_pending"]
                ]));
            }
        }
        std::mem::replace(&mut before, seen)
    };
    look(&mut server);
    server.restart();
    let first = look(&mut server);
    assert_eq!(look(&mut server), first);
    for s in 1..=5 {
        for c in 1..=s {
            let next = server.pull_one(&format!("MMS-{s}"), &format!("WQ-{s}-{c}"));
            assert_eq!(next.stream_sequence(), 3 * c + 1);
        }
    }
}

#[test]
fn messages_that_expired_during_downtime_are_removed_and_publishing_continues() {
    let mut server = TestServer::new();
    server.stream(json!({
        "name": "TEST", "max_age": 250_000_000, "duplicate_window": 250_000_000
    }));
    server.publish_many("TEST", 500);
    server.down(std::time::Duration::from_millis(300));
    assert_eq!(server.messages("TEST"), 0);
    assert_eq!(server.publish("TEST", "OK"), 501);
    for _ in 0..9 {
        server.publish("TEST", "OK");
    }
    assert_eq!(server.messages("TEST"), 10);
}

#[test]
fn restart_does_not_change_when_messages_expire() {
    let mut server = TestServer::new();
    server.stream(json!({"name": "S", "subjects": ["foo"], "max_age": 2_000_000_000}));
    server.publish("foo", "ok");
    server.seconds(1);
    server.restart();
    assert_eq!(server.messages("S"), 1);
    server.millis(1500);
    assert_eq!(server.messages("S"), 0);
}

#[test]
fn consumer_of_a_mirror_is_recovered() {
    let mut server = TestServer::new();
    server.stream(json!({"name": "S1", "subjects": ["foo", "bar", "baz"]}));
    server.stream(json!({"name": "M1", "mirror": {"name": "S1"}}));
    server.consumer(
        "M1",
        json!({
            "durable_name": "C1", "filter_subject": ">", "ack_policy": "explicit"
        }),
    );
    server.restart();
    server.consumer_info("M1", "C1");
    server.publish("foo", "x");
    server.seconds(20);
    assert_eq!(server.pull_one("M1", "C1").subject, "foo");
}

#[test]
fn encrypted_streams_keep_working_after_each_restart() {
    for cipher in [Cipher::ChaCha, Cipher::Aes] {
        let keys = Keys { current: "hazelnut".into(), previous: String::new(), cipher };
        let settings = Settings { keys: Some(keys), ..settings() };
        let mut server = TestServer::with(settings, &[("$G", tiers(AccountLimits::UNLIMITED))]);
        server.stream(json!({"name": "TEST", "subjects": ["foo"]}));
        server.restart();
        server.publish("foo", "for nobody but us 2");
        server.restart();
        let inbox = server.subscribe("d");
        server.consumer("TEST", json!({"deliver_subject": "d", "ack_policy": "explicit"}));
        let message = server.next(inbox);
        assert_eq!(message.body, "for nobody but us 2");
        assert_eq!(message.stream_sequence(), 1);
    }
}

#[test]
fn sealed_stream_is_recovered() {
    let mut server = TestServer::new();
    server.stream(json!({"name": "foo"}));
    server.publish_many("foo", 100);
    server.change("foo", &json!({"sealed": true}));
    server.restart();
    assert_eq!(server.messages("foo"), 100);
    assert_eq!(server.info("foo")["config"]["sealed"], true);
    assert_eq!(server.refusal("foo", "x"), "invalid operation on sealed stream");
}

#[test]
fn work_queue_does_not_source_messages_again_after_a_restart() {
    let mut server = TestServer::new();
    for (name, subject) in [("C1", "foo.*"), ("C2", "bar.*")] {
        server.stream(json!({"name": name, "subjects": [subject]}));
    }
    for n in 0..10 {
        server.publish(&format!("foo.{n}"), "");
        server.publish(&format!("bar.{n}"), "");
    }
    // One stream is recovered before its origins, and the other after them.
    for (name, left) in [("A", 0), ("D", 2)] {
        server.stream(json!({
            "name": name, "retention": "workqueue", "sources": [{"name": "C1"}, {"name": "C2"}]
        }));
        server.seconds(1);
        server.consumer(name, json!({"durable_name": "dur", "ack_policy": "explicit"}));
        assert_eq!(server.consumer_info(name, "dur")["num_pending"], 20);
        for message in server.pull(name, "dur", json!({"batch": 20 - left})) {
            server.ack(&message);
        }
        assert_eq!(server.consumer_info(name, "dur")["num_pending"], left);
        assert_eq!(server.messages(name), left);
    }
    server.down(std::time::Duration::from_millis(200));
    server.seconds(30);
    for (name, left) in [("A", 0), ("D", 2)] {
        assert_eq!(server.messages(name), left, "{name}");
        assert_eq!(server.consumer_info(name, "dur")["num_pending"], left, "{name}");
        let got = server.pull(name, "dur", json!({"batch": 10, "no_wait": true}));
        assert_eq!(got.iter().filter(|message| !message.reply.is_empty()).count() as u64, left);
    }
    server.publish("foo.new", "");
    assert_eq!(server.messages("A"), 1);
}

#[test]
#[ignore = "long"]
fn stored_data_is_converted_to_a_new_cipher_or_key() {
    let with = |current: &str, previous: &str, cipher: Cipher| {
        let keys = Keys { current: current.into(), previous: previous.into(), cipher };
        Settings { keys: Some(keys), ..settings() }
    };
    let accounts = [("$G", tiers(AccountLimits::UNLIMITED))];
    let mut server = TestServer::with(with("walnut", "", Cipher::Aes), &accounts);
    server.stream(json!({"name": "TEST", "subjects": ["foo"]}));
    for n in 1..=300 {
        server.publish("foo", &format!("TOP SECRET DOCUMENT #{n}"));
    }
    server.consumer("TEST", json!({"durable_name": "tap", "ack_policy": "explicit"}));
    for message in server.pull("TEST", "tap", json!({"batch": 100})) {
        server.ack(&message);
    }
    let look = |server: &mut TestServer| {
        let (stream, consumer) = (server.info("TEST"), server.consumer_info("TEST", "tap"));
        json!([
            stream["config"],
            stream["state"],
            consumer["config"],
            consumer["ack_floor"]["stream_seq"],
            consumer["delivered"]["stream_seq"],
            consumer["num_pending"],
            consumer["num_ack_pending"]
        ])
    };
    let before = look(&mut server);
    for next in [
        with("walnut", "", Cipher::ChaCha),
        with("another", "walnut", Cipher::ChaCha),
        with("another", "", Cipher::ChaCha),
        with("third", "another", Cipher::Aes),
    ] {
        server.restart_with(next);
        assert_eq!(look(&mut server), before);
        let got = server.api("STREAM.MSG.GET.TEST", json!({"seq": 300}));
        assert_eq!(got["message"]["data"], "VE9QIFNFQ1JFVCBET0NVTUVOVCAjMzAw");
    }
}

#[test]
fn first_sequence_of_a_new_stream_survives_a_restart() {
    let mut server = TestServer::new();
    let created = server.stream(json!({"name": "TEST", "subjects": ["foo"], "first_seq": 10_000}));
    assert_eq!(created["state"]["first_seq"], 10_000);
    assert_eq!(created["state"]["last_seq"], 9_999);
    assert_eq!(server.publish("foo", ""), 10_000);
    for _ in 0..2 {
        let state = server.state("TEST");
        for (field, value) in [("messages", 1), ("first_seq", 10_000), ("last_seq", 10_000)] {
            assert_eq!(state[field], value, "{field}");
        }
        server.restart();
    }
}

#[test]
#[ignore = "long"]
fn compressed_and_encrypted_streams_take_new_keys() {
    let with = |current: &str, previous: &str, cipher: Cipher| {
        let keys = Keys { current: current.into(), previous: previous.into(), cipher };
        Settings { keys: Some(keys), ..settings() }
    };
    for (from, to) in [
        (Cipher::Aes, Cipher::Aes),
        (Cipher::Aes, Cipher::ChaCha),
        (Cipher::ChaCha, Cipher::ChaCha),
        (Cipher::ChaCha, Cipher::Aes),
    ] {
        for compression in ["none", "s2"] {
            let accounts = [("$G", tiers(AccountLimits::UNLIMITED))];
            let mut server = TestServer::with(with("first", "", from), &accounts);
            server.stream(json!({"name": "TEST", "subjects": ["foo"], "compression": compression}));
            let body = "A".repeat(4 << 10);
            for _ in 0..30 {
                server.publish("foo", &body);
            }
            let check = |server: &mut TestServer| {
                assert_eq!(server.messages("TEST"), 30);
                let name = server.consumer("TEST", json!({"ack_policy": "explicit"}));
                let got = server.pull("TEST", &name, json!({"batch": 30}));
                assert_eq!(got.iter().filter(|message| message.body == body).count(), 30);
                server.delete_consumer("TEST", &name);
            };
            check(&mut server);
            server.restart_with(with("second", "first", to));
            check(&mut server);
            server.restart_with(with("second", "", to));
            check(&mut server);
        }
    }
}

/// Regression test: the state of such a consumer could not be read, and the consumer was deleted.
#[test]
fn consumers_with_a_huge_opt_start_seq_survive_a_restart() {
    let mut server = TestServer::new();
    server.stream(json!({"name": "S"}));
    for (name, start) in [("a", u64::MAX), ("b", 1 << 62)] {
        let policy = "by_start_sequence";
        server.consumer(
            "S",
            json!({"durable_name": name, "deliver_policy": policy, "opt_start_seq": start}),
        );
    }
    server.restart();
    assert_eq!(server.info("S")["state"]["consumer_count"], 2);
}

/// The Go server writes the year 1 as the creation time of some unnamed consumers.
#[test]
fn consumers_without_a_creation_time_get_the_time_of_the_startup() {
    let mut server = TestServer::new();
    server.stream(json!({"name": "TEST"}));
    server.consumer("TEST", json!({"durable_name": "C"}));
    server.down_while(|disk| {
        let dir = "/js/$G/streams/TEST/obs/C";
        crate::shard::tests::offline::edit(disk, dir, "TEST/C", |meta| {
            meta["Created"] = json!("0001-01-01T00:00:00Z");
        });
    });
    let created = server.consumer_info("TEST", "C")["created"].clone();
    assert!(created.as_str().is_some_and(|time| time.starts_with("20")), "{created}");
}

/// Regression test: messages below a `first_seq` that was configured later were removed at the next
/// startup.
#[test]
fn configured_first_sequence_applies_only_to_new_streams() {
    let mut server = TestServer::new();
    server.stream(json!({"name": "S"}));
    server.publish_many("S", 2);
    server.change("S", &json!({"first_seq": 50}));
    server.restart();
    assert_eq!(server.messages("S"), 2);
    assert_eq!(server.publish("S", ""), 3);
}

/// Regression test: a member that was started without its cluster block accepted writes, and
/// diverged from its peers.
#[test]
fn standalone_server_keeps_replicated_streams_offline_while_a_meta_log_exists() {
    let meta_log = settings().paths().meta_log("SYS");
    let mut server = TestServer::new();
    for name in ["TEST", "OWN"] {
        server.stream(json!({ "name": name }));
        server.publish_many(name, 3);
    }
    server.down_while(|disk| {
        // The low `max_msgs` reveals whether the store is opened, because opening the store would
        // apply the limit.
        reconfigure(disk, &json!({"num_replicas": 3, "max_msgs": 1}));
        disk.create_dir_all(&meta_log).expect("room");
    });
    let reason = server.api("STREAM.LIST", "")["offline"]["TEST"].to_string();
    assert!(reason.contains("it is a replica"), "{reason}");
    assert!(server.engine.check_health("", "", "").is_err());
    assert_eq!(server.messages("OWN"), 3);

    server.down_while(|disk| {
        reconfigure(disk, &json!({"max_msgs": -1}));
        disk.remove_dir_all(&meta_log).expect("removed");
    });
    assert_eq!(server.messages("TEST"), 3);
}

/// Regression test: the server was healthy and logged nothing, so the operator discarded the only
/// key of these streams.
#[test]
fn key_rotation_reports_streams_left_on_the_old_key_in_an_account_with_jetstream_disabled() {
    let disk = Arc::new(SimDisk::new(1));
    // The keys, whether the account has JetStream, and whether its stream is missed.
    for (current, previous, is_enabled, is_missed) in [
        ("old", "", true, false),
        ("new", "old", false, true),
        ("new", "old", true, false),
        ("new", "old", false, false),
        ("new", "", true, false),
    ] {
        let keys = Keys { current: current.into(), previous: previous.into(), cipher: Cipher::Aes };
        let settings = Settings { keys: Some(keys), ..settings() };
        let limits = if is_enabled { tiers(AccountLimits::UNLIMITED) } else { None };
        let mut bench = Bench::with(disk.clone(), settings, &[("$G", limits)]);
        if is_enabled {
            assert_eq!(code(&bench.create("S", "")), 0);
        }

        bench.engine.report_previous_keys(&mut bench.world);
        let is_logged = bench.world.log.iter().any(|it| it.contains("prev_encryption_key"));
        assert_eq!([is_logged, bench.engine.check_health("", "", "").is_err()], [is_missed; 2]);
        bench.engine.stop(bench.now, &mut bench.world);
    }
}
