//! The formats of single features, as the release that introduced them has stored them.
//! `data/record_features.py` has what each server did before it was killed.

use crate::mqtt::connect;
use crate::upgrades::{data_file, start, unpack};
use serde_json::json;
use std::process::Command;
use support::harness::{Cluster, Layout, error_code, eventually};
use support::mqtt_wire::Hello;

const NO_MESSAGE_FOUND: u64 = 10037;

#[test]
fn lost_values_ids_redeliveries_missed_messages_and_batches_of_version_0_5_are_kept() {
    let mut server = unpack("0.5/features", Layout::of(1));
    start(&mut server);
    let mut client = server.client(0);

    let mut get = |key: &str| {
        let body = json!({ "last_by_subj": key }).to_string();
        client.ask("$JS.API.STREAM.MSG.GET.KEYS", &[], body.as_bytes()).json()
    };
    let lost = get("KEYS.role");
    assert!(![0, NO_MESSAGE_FOUND].contains(&error_code(&lost)), "{lost}");
    assert_eq!(get("KEYS.other")["message"]["seq"], 3);

    for n in 1..=30 {
        let ack = client.ask("IDS.job", &[("Nats-Msg-Id", &format!("job{n}"))], b"again").json();
        assert_eq!((&ack["duplicate"], &ack["seq"]), (&json!(true), &json!(n)));
    }

    assert_eq!(client.fetch("AGAIN", "reader").text(), "2");

    let measures = [("Nats-Measures", "true")];
    let info = client.ask("$JS.API.CONSUMER.INFO.MISSED.reader", &measures, b"").json();
    assert_eq!(info["num_missed"], 3, "{info}");

    client.wait_for("STREAM.INFO.BATCH", json!({ "state": { "messages": 3, "last_seq": 3 } }));
}

#[test]
#[ignore = "long"]
fn remote_blocks_of_version_0_5_are_read_and_recalled() {
    for (name, key) in [("0.5/remote", ""), ("0.5/remote-encrypted", "key: secret")] {
        let dir = tempfile::tempdir().expect("a directory");
        let mut tar = Command::new("tar");
        tar.arg("-xzf").arg(data_file(&format!("{name}.tar.gz"))).arg("bucket");
        assert!(tar.current_dir(dir.path()).status().expect("tar runs").success());
        let jetstream = format!("remote_storage {{ url: {:?} }}\n{key}", dir.path().join("bucket"));
        let mut server = unpack(name, Layout { jetstream, ..Layout::of(1) });
        start(&mut server);

        let mut client = server.client(0);
        let info = client.api_until("STREAM.INFO.OLD", |it| it["remote"]["blocks"].is_u64());
        assert!(info["remote"]["blocks"].as_u64() >= Some(4), "{info}");
        expect_old_messages(&server, "first");

        let mut config = info["config"].clone();
        config["metadata"] = json!({ "remote_after": "never" });
        assert_eq!(error_code(&client.api("STREAM.UPDATE.OLD", config)), 0);
        client.api_until("STREAM.INFO.OLD", |it| it["remote"]["blocks"].as_u64().unwrap_or(0) == 0);
        expect_old_messages(&server, "second");

        // A single Go server fails its health check for any other entry.
        let entries = server.nodes[0].store.path().join("jetstream").read_dir().expect("a store");
        for name in entries.map(|entry| entry.expect("an entry").file_name()) {
            assert!(["A", "SYS", "$G", ".snap-staging"].iter().any(|it| name == *it), "{name:?}");
        }
    }
}

fn expect_old_messages(server: &Cluster, consumer: &str) {
    let mut client = server.client(0);
    client.create_consumer("OLD", json!({ "durable_name": consumer, "ack_policy": "none" }));
    for n in (1..=40).filter(|n| *n != 2) {
        assert_eq!(client.fetch("OLD", consumer).text(), format!("{n:04} ").repeat(800));
    }
}

#[test]
#[ignore = "long"]
fn a_will_that_version_0_5_has_stored_is_published() {
    let mut server = unpack("0.5/will", Layout::of(1));
    start(&mut server);
    eventually("the will", || {
        let mut reader = connect(&server, 0, &Hello::clean("reader"));
        let retained = reader.retained("status/sensor");
        reader.leave();
        let will = retained.first().ok_or("no retained message")?;
        assert_eq!(will.brief(), ("status/sensor", "offline", 0));
        Ok(())
    });
}
