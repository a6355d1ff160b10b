//! The streams in which MQTT stores its records, and other streams beside them.

use super::{config, start};
use serde_json::{Value, json};
use std::fs;
use std::path::Path;
use support::mqtt_wire::{Device, Hello};
use support::{Server, Wire, wait_until};

/// Asks the API of JetStream, or publishes to a stream.
fn ask(nats: &mut Wire, subject: &str, body: &Value) -> Value {
    let body = if body.is_null() { String::new() } else { body.to_string() };
    nats.send(format!("SUB answer 9\r\nPUB {subject} answer {}\r\n{body}\r\n", body.len()));
    let (_, response) = nats.message();
    nats.send("UNSUB 9\r\n");
    serde_json::from_slice(&response).expect("JSON")
}

/// What [`leafnode`] needs in the configuration.
const LEAFNODES: &str = r#"leafnodes { listen: "127.0.0.1:-1" }"#;

/// A leafnode connection. Unlike a client, it may reply in the place of JetStream.
fn leafnode(server: &Server) -> Wire {
    let line = server.wait_for_log("Listening for leafnode");
    let address = line.rsplit(' ').next().and_then(|it| it.parse().ok()).expect("an address");
    let mut leaf = Wire::open(address);
    leaf.send("CONNECT {\"headers\":true}\r\n");
    leaf.sync();
    leaf
}

fn copy(from: &Path, to: &Path) {
    fs::create_dir_all(to).expect("a directory");
    for entry in fs::read_dir(from).expect("a directory") {
        let entry = entry.expect("an entry");
        let to = to.join(entry.file_name());
        if entry.file_type().expect("a type").is_dir() {
            copy(&entry.path(), &to);
        } else {
            fs::copy(entry.path(), to).expect("copies");
        }
    }
}

#[test]
fn a_store_written_by_the_go_server_is_usable() {
    let recorded = Path::new(env!("CARGO_MANIFEST_DIR")).join("tests/jetstream/mqtt/data/store");
    let store = tempfile::tempdir().expect("a directory");
    copy(&recorded, store.path());
    let own = |place: &Path| {
        config("", "")
            .replace("store_dir: store", &format!("store_dir: {place:?}"))
            .replace("mqtt-test", "one")
    };
    let server = Server::start(&own(store.path()));
    let mut device = Device::connect(&server, &Hello::new("dev"));
    assert!(device.present);
    let mut messages = [device.receive(), device.receive()];
    messages.sort_by_key(|message| message.qos);
    assert_eq!(messages[0].brief(), ("a/1", "go-2", 1));
    assert_eq!(messages[1].brief(), ("b", "go-3", 2));
    assert_eq!(device.subscribe(&[("r/#", 1)]), [1]);
    assert_eq!(device.receive().brief(), ("r/1", "kept", 1));
    device.expect_nothing();
    // The streams that this server creates itself have byte-identical metadata.
    let fresh = tempfile::tempdir().expect("a directory");
    let server = Server::start(&own(fresh.path()));
    let mut device = Device::connect(&server, &Hello::new("dev"));
    device.subscribe(&[("a/#", 1), ("b", 2)]);
    let streams = |root: &Path| root.join("jetstream/$G/streams");
    let description = |root: &Path, of: &str| {
        let text = fs::read_to_string(streams(root).join(of).join("meta.inf")).expect("a file");
        let (_, rest) = text.split_once("\",").expect("the time of creation first");
        // The Go server writes some characters as Unicode escapes.
        rest.replace("\\u003e", ">")
    };
    for name in ["$MQTT_msgs", "$MQTT_rmsgs", "$MQTT_sess", "$MQTT_qos2in", "$MQTT_out"] {
        assert_eq!(description(fresh.path(), name), description(&recorded, name));
    }
    let releases = "$MQTT_out/obs/$MQTT_PUBREL_rcEUdCrp";
    assert_eq!(description(fresh.path(), releases), description(&recorded, releases));
    // The names of the other consumers have a random part.
    let consumers = |root: &Path| {
        let names = fs::read_dir(streams(root).join("$MQTT_msgs/obs")).expect("a directory");
        let mut all: Vec<Value> = names
            .map(|entry| {
                let name = entry.expect("an entry").file_name().into_string().expect("text");
                assert!(name.starts_with("rcEUdCrp_") && name.len() == 31, "{name}");
                let text = description(root, &format!("$MQTT_msgs/obs/{name}"));
                let mut value: Value = serde_json::from_str(&format!("{{{text}")).expect("JSON");
                for member in ["Name", "name", "durable_name"] {
                    assert_eq!(value[member].take(), name);
                }
                let deliver = value["deliver_subject"].take();
                let deliver = deliver.as_str().expect("text");
                assert!(deliver.starts_with("$MQTT.sub.") && deliver.len() == 32, "{deliver}");
                value
            })
            .collect();
        all.sort_by_key(|value| value["filter_subject"].to_string());
        all
    };
    assert_eq!(consumers(fresh.path()), consumers(&recorded));
}

#[test]
fn application_streams_coexist_with_mqtt_streams() {
    let server = start("", "");
    let mut device = Device::connect(&server, &Hello::clean("device"));
    device.subscribe(&[("foo/bar", 1), ("mqtt/again", 0)]);
    let mut publisher = Device::connect(&server, &Hello::clean("publisher"));
    let mut nats = server.client("");
    let stream = json!({"name": "test", "subjects": ["foo.>"], "retention": "interest",
        "republish": {"src": "foo.again", "dest": "mqtt.again"}});
    assert!(ask(&mut nats, "$JS.API.STREAM.CREATE.test", &stream)["error"].is_null());
    let consumer = json!({"stream_name": "test", "config":
        {"durable_name": "dur", "ack_policy": "explicit", "deliver_subject": "deliveries"}});
    assert!(ask(&mut nats, "$JS.API.CONSUMER.CREATE.test.dur", &consumer)["error"].is_null());
    let mut consumer = server.client("");
    consumer.send("SUB deliveries 1\r\n");
    consumer.sync();
    assert_eq!(ask(&mut nats, "foo.bar", &json!("nats"))["seq"], 1);
    publisher.publish("foo/bar", 0, false, "\"qos0\"");
    publisher.publish("foo/bar", 1, false, "\"qos1\"");
    for (payload, qos) in [("\"nats\"", 0), ("\"qos0\"", 0), ("\"qos1\"", 1)] {
        assert_eq!(device.receive().brief(), ("foo/bar", payload, qos));
        assert!(consumer.message().1.ends_with(payload.as_bytes()));
    }
    assert_eq!(ask(&mut nats, "foo.again", &json!(1))["seq"], 4);
    assert_eq!(device.message().brief(), ("mqtt/again", "1", 0));
    device.expect_nothing();
}

#[test]
fn malformed_session_and_retained_records_do_not_affect_clients() {
    let server = start("", LEAFNODES);
    let mut first = Device::connect(&server, &Hello::clean("first"));
    first.publish("ok", 0, true, "ok");
    let mut nats = server.client("");
    for (subject, record) in [
        ("$MQTT.rmsgs.null", json!(null)),
        ("$MQTT.rmsgs.number", json!(7)),
        // This subject corresponds to no topic.
        (
            "$MQTT.rmsgs.\u{7f}",
            json!({"subject": "\u{7f}", "topic": "\u{7f}", "flags": 1, "msg": ""}),
        ),
    ] {
        let body = record.to_string();
        nats.send(format!("PUB {subject} {}\r\n{body}\r\n", body.len()));
    }
    let hash = nats_connections::mqtt::names::IdHash::of("poison");
    let record = json!({"id": "poison", "cons": {"sub1": null}});
    assert_eq!(ask(&mut nats, &format!("$MQTT.sess.{hash}"), &record)["seq"], 2);
    let first_hash = nats_connections::mqtt::names::IdHash::of("first");
    let mut leaf = leafnode(&server);
    for notice in ["{}", "null", "[]", "x"] {
        let subject = format!("$MQTT.JSA.other.SP.{first_hash}.x");
        leaf.send(format!("LMSG {subject} {}\r\n{notice}\r\n", notice.len()));
    }
    leaf.sync();
    let mut poisoned = Device::connect(&server, &Hello::new("poison"));
    assert_eq!(poisoned.subscribe(&[("a", 1)]), [1]);
    poisoned.leave();
    Device::connect(&server, &Hello::clean("poison")).leave();
    let retained = first.retained("#");
    assert_eq!(
        retained.iter().map(support::mqtt_wire::Message::brief).collect::<Vec<_>>(),
        [("ok", "ok", 0)]
    );
}

#[test]
fn retained_messages_can_be_stored_and_removed_externally() {
    let server = start("", "");
    let mut publisher = Device::connect(&server, &Hello::clean("publisher"));
    publisher.publish("foo/bar", 0, true, "ours");
    let kept = || {
        let messages = Device::connect(&server, &Hello::clean("reader")).retained("foo/#");
        messages.into_iter().map(|message| message.payload).collect::<Vec<_>>()
    };
    assert_eq!(kept(), ["ours"]);
    // Simulate another server of the cluster that stores a newer retained message.
    let mut nats = server.client("\"headers\":true");
    let header =
        "NATS/1.0\r\nNmqtt-ROrigin: OTHER\r\nNmqtt-RTopic: foo/bar\r\nNmqtt-RFlags: 1\r\n\r\n";
    let size = header.len();
    nats.send(format!("HPUB $MQTT.rmsgs.foo.bar {size} {}\r\n{header}theirs\r\n", size + 6));
    nats.sync();
    wait_until("the newer one", || (kept() == ["theirs"]).then_some(()));
    // A client deletes the retained message from the stream.
    let deleted = ask(&mut nats, "$JS.API.STREAM.MSG.DELETE.$MQTT_rmsgs", &json!({"seq": 2}));
    assert_eq!(deleted["success"], true, "{deleted}");
    assert!(kept().is_empty());
}

/// Regression test: a failed write was mistaken for a duplicate QoS 2 message, and the failed write
/// of a retained message was only logged.
#[test]
#[ignore = "long"]
fn no_publish_is_acknowledged_if_one_of_its_writes_fails() {
    let refusal = |code: u16, text: &str| {
        json!({"error": {"err_code": code, "description": text}, "seq": 0}).to_string()
    };
    let responses = [
        refusal(10002, "resource limits exceeded for account"),
        refusal(10023, "insufficient resources"),
        refusal(10077, "no space left on device"),
        refusal(10167, "too many requests"),
        "{}".to_owned(),
        String::new(),
    ];
    // The PUBLISH flags are twice the QoS, plus 1 for a retained message.
    let cases: [(&str, &str, &[u8]); 3] =
        [("msgs", "msgs", &[2, 3, 4, 5]), ("rmsgs", "rmsgs", &[3, 5]), ("qos2in", "qos2.in", &[4])];
    for (stream, subjects, all_flags) in cases {
        let server = start("js_api_timeout: 1h", LEAFNODES);
        let mut leaf = leafnode(&server);
        let _first = Device::connect(&server, &Hello::new("first"));
        let mut nats = without_stream(&server, stream);
        nats.reply_to_pings();
        nats.send(format!("SUB $MQTT.{subjects}.> 1\r\n"));
        nats.sync();

        for (flags, payload) in all_flags.iter().flat_map(|flags| [(*flags, "x"), (*flags, "")]) {
            for (at, response) in responses.iter().enumerate() {
                let name = format!("{stream}-{flags}-{payload}-{at}");
                let mut device = Device::connect(&server, &Hello::new(&name));
                device.send(device.publish_packet("a", flags, 9, &[], payload.as_bytes()));
                if flags >= 4 && stream != "qos2in" {
                    device.expect(0x50);
                    device.send([0x62, 2, 0, 9]);
                }
                let (line, _) = nats.message();
                let reply = line.split(' ').nth(3).expect("a reply subject");
                leaf.send(format!("LMSG {reply} {}\r\n{response}\r\n", response.len()));
                assert_eq!(device.packet(), None, "{name}");
            }
        }
    }
}

#[test]
fn a_pubrel_closes_the_connection_if_its_stored_message_cannot_be_deleted() {
    let server = start("", "");
    let mut device = Device::connect(&server, &Hello::new("device"));
    let mut nats = server.client("");
    let mut info = ask(&mut nats, "$JS.API.STREAM.INFO.$MQTT_qos2in", &Value::Null);
    info["config"]["deny_delete"] = json!(true);
    let updated = ask(&mut nats, "$JS.API.STREAM.UPDATE.$MQTT_qos2in", &info["config"]);
    assert!(updated["error"].is_null(), "{updated}");

    device.send(device.publish_packet("a", 4, 9, &[], b"x"));
    device.expect(0x50);
    device.send([0x62, 2, 0, 9]);
    device.expect_end();
}

#[test]
fn clearing_a_retained_message_eventually_leaves_the_stream_empty_at_any_qos() {
    let server = start("", "");
    let mut device = Device::connect(&server, &Hello::clean("device"));
    for qos in 0..3 {
        device.publish(&format!("t/{qos}"), qos, true, "x");
        device.publish(&format!("t/{qos}"), qos, true, "");
    }
    let mut nats = server.client("");
    nats.reply_to_pings();
    wait_until("the markers are gone", || {
        let info = ask(&mut nats, "$JS.API.STREAM.INFO.$MQTT_rmsgs", &Value::Null);
        (info["state"]["messages"] == 0).then_some(())
    });
}

/// Deletes one of MQTT's streams, so that the returned client can listen in its place.
fn without_stream(server: &Server, name: &str) -> Wire {
    let mut nats = server.client("");
    let subject = format!("$JS.API.STREAM.DELETE.$MQTT_{name}");
    assert_eq!(ask(&mut nats, &subject, &Value::Null)["success"], true);
    nats
}

/// Confirms the next message as a stream does, and returns its subject.
fn confirm_next(nats: &mut Wire, leaf: &mut Wire) -> String {
    let (line, _) = nats.message();
    let words: Vec<&str> = line.split(' ').collect();
    leaf.send(format!("LMSG {} 9\r\n{{\"seq\":1}}\r\n", words[3]));
    words[1].to_owned()
}

/// Regression test: a publish while the stream had no leader closed the connection.
#[test]
fn publishes_are_retried_in_order_until_their_stream_is_available_again() {
    for (stream, flags) in [("msgs", 2), ("rmsgs", 3)] {
        let server = start("js_api_timeout: 60s", LEAFNODES);
        let mut leaf = leafnode(&server);
        let mut device = Device::connect(&server, &Hello::clean("device"));
        let mut nats = without_stream(&server, stream);
        nats.send("SUB a 1\r\n");
        nats.sync();
        device.send(device.publish_packet("a", flags, 1, &[], b"x"));
        device.send(device.publish_packet("b", flags, 2, &[], b"x"));
        // The server delivers a message to NATS subscribers in the same turn in which it tries to
        // store it. So once the message arrives, the first attempt to store it has been made.
        nats.message();

        nats.send(format!("SUB $MQTT.{stream}.> 2\r\n"));
        for (id, topic) in [(1, "a"), (2, "b")] {
            assert_eq!(confirm_next(&mut nats, &mut leaf), format!("$MQTT.{stream}.{topic}"));
            assert_eq!(device.expect(0x40), [0, id]);
        }
    }
}

/// Regression test: a write that was lost in a leader change closed the subscriber's connection.
#[test]
fn a_lost_write_of_packet_ids_is_repeated() {
    let server = start("", LEAFNODES);
    let mut leaf = leafnode(&server);
    let mut device = Device::connect(&server, &Hello::new("device"));
    device.subscribe(&[("t", 2)]);
    let mut publisher = Device::connect(&server, &Hello::clean("publisher"));
    let mut nats = without_stream(&server, "sess");
    nats.reply_to_pings();
    nats.send("SUB $MQTT.sess.> 1\r\n");
    nats.sync();

    publisher.publish("t", 2, false, "x");
    nats.message();
    device.expect_nothing();
    assert!(confirm_next(&mut nats, &mut leaf).ends_with("-ids"));
    assert_eq!(device.receive().brief(), ("t", "x", 2));
}

#[test]
fn a_publish_closes_the_connection_if_its_stream_is_missing() {
    let server = start("", "");
    let mut device = Device::connect(&server, &Hello::clean("device"));
    without_stream(&server, "rmsgs");
    device.send(device.publish_packet("a", 1, 0, &[], b""));
    device.expect_end();
}

/// Regression test: the timeout restarted with each confirmation, so a busy client never resent the
/// packet.
#[test]
#[ignore = "long"]
fn a_publish_that_jetstream_never_acks_closes_the_connection_even_if_later_ones_succeed() {
    let server = start("", "");
    let mut device = Device::connect(&server, &Hello::clean("device"));
    let mut nats = without_stream(&server, "rmsgs");
    nats.send("SUB $MQTT.rmsgs.> 1\r\n");
    nats.sync();
    device.send(device.publish_packet("lost", 3, 1, &[], b"x"));
    wait_until("the end of the connection", || {
        device.send(device.publish_packet("later", 2, 2, &[], b"x"));
        device.packet().is_none().then_some(())
    });
}

/// Configurations in which the server, or else the account, has room for 20,000 bytes.
fn small_limits() -> [String; 2] {
    let account =
        "accounts { A { jetstream { max_file: 20000 }, users: [{ user: a, password: x }] } }";
    [config("", "").replace("1GB", "20000"), config("", &format!("{account}\nno_auth_user: a"))]
}

/// Stores smaller and smaller messages until no message fits, and returns their count. Each subject
/// is `prefix` followed by a number.
fn fill(server: &Server, prefix: &str) -> usize {
    let mut nats = server.client("");
    nats.reply_to_pings();
    let mut count = 0;
    for size in [4000, 400, 1] {
        let body = json!("x".repeat(size));
        while ask(&mut nats, &format!("{prefix}.{count}"), &body)["error"].is_null() {
            count += 1;
            assert!(count < 100, "no limit applies");
        }
    }
    count
}

/// Regression test: the subscriber's CONNECT, packet ids and PUBRELs needed the space that only it
/// could free.
#[test]
fn a_subscriber_drains_its_backlog_at_a_storage_limit() {
    for limited in small_limits() {
        let server = Server::start(&limited);
        let mut device = Device::connect(&server, &Hello::new("device"));
        device.subscribe(&[("t", 2)]);
        device.leave();
        let mut publisher = Device::connect(&server, &Hello::clean("publisher"));
        publisher.publish("t", 2, false, "kept");
        fill(&server, "$MQTT.rmsgs.full");

        let mut device = Device::connect(&server, &Hello::new("device"));
        assert_eq!(device.receive().brief(), ("t", "kept", 2));
    }
}

#[test]
#[ignore = "long"]
fn a_new_client_can_delete_retained_messages_even_at_a_storage_limit() {
    for limited in small_limits() {
        let server = Server::start(&limited);
        let _first = Device::connect(&server, &Hello::clean("first"));
        let count = fill(&server, "$MQTT.rmsgs.full");

        let mut device = Device::connect(&server, &Hello::clean("device"));
        for (n, qos) in (0..count).rev().zip([2, 1, 0].into_iter().cycle()) {
            device.publish(&format!("full/{n}"), qos, true, "");
        }
        device.publish("t", 1, true, "fits");
    }
}

#[test]
fn new_consumers_use_the_configured_mqtt_options() {
    let block = |members: &str| format!("{members}\nack_wait: 5s\nmax_ack_pending: 7");
    let server = start(&block("consumer_inactive_threshold: 0.2s"), "");
    let mut nats = server.client("");
    let mut consumers = || {
        let list = ask(&mut nats, "$JS.API.CONSUMER.LIST.$MQTT_msgs", &Value::Null);
        list["consumers"].as_array().cloned().unwrap_or_default()
    };
    let mut device = Device::connect(&server, &Hello::new("device"));
    device.subscribe(&[("a", 1)]);
    let config = consumers()[0]["config"].clone();
    assert_eq!(config["inactive_threshold"], 200_000_000, "{config}");
    assert_eq!(
        (&config["ack_wait"], &config["max_ack_pending"]),
        (&json!(5_000_000_000_i64), &json!(7))
    );
    assert!(config["mem_storage"].is_null(), "{config}");
    device.leave();
    wait_until("the consumer ends", || consumers().is_empty().then_some(()));
    let members = block("consumer_inactive_threshold: 22s\nconsumer_memory_storage: true");
    server.reload(&super::config(&members, "")).expect("reloads");
    let mut device = Device::connect(&server, &Hello::clean("other"));
    device.subscribe(&[("b", 1)]);
    let config = consumers()[0]["config"].clone();
    assert_eq!(config["inactive_threshold"], 22_000_000_000_i64, "{config}");
    assert_eq!(config["mem_storage"], true, "{config}");
    drop(device);
    // Some tools expect every stream to have subjects.
    for name in ["$MQTT_msgs", "$MQTT_rmsgs"] {
        let info = ask(&mut nats, &format!("$JS.API.STREAM.INFO.{name}"), &Value::Null);
        assert_eq!(info["config"]["subjects"].as_array().map(Vec::len), Some(1), "{info}");
    }
}

/// Servers before 2.10 stored a stream for each session, and used one subject for all retained
/// messages.
#[test]
#[ignore = "long"]
fn sessions_and_retained_messages_from_before_2_10_are_migrated() {
    let server = start("", "");
    let mut nats = server.client("");
    let retained = json!({"name": "$MQTT_rmsgs", "subjects": ["$MQTT.rmsgs"]});
    assert!(ask(&mut nats, "$JS.API.STREAM.CREATE.$MQTT_rmsgs", &retained)["error"].is_null());
    for n in 0..100 {
        let topic = format!("test{n}");
        let message =
            json!({"origin": "x", "subject": topic, "topic": topic, "msg": "YmFy", "flags": 1});
        assert_eq!(ask(&mut nats, "$MQTT.rmsgs", &message)["seq"], n + 1);
    }
    let hash = nats_connections::mqtt::names::IdHash::of("sub");
    let record = json!({"id": "sub", "subs": {"foo": 0}});
    for (suffix, content) in [(hash.to_string(), record), ("joan".to_owned(), json!("text"))] {
        let name = format!("$MQTT_sess_{suffix}");
        let stream = json!({"name": name, "subjects": [name]});
        let made = ask(&mut nats, &format!("$JS.API.STREAM.CREATE.{name}"), &stream);
        assert!(made["error"].is_null(), "{made}");
        assert_eq!(ask(&mut nats, &name, &content)["seq"], 1);
    }
    let mut device = Device::connect(&server, &Hello::new("sub"));
    assert!(device.present);
    let mut topics: Vec<String> = device.retained("+").into_iter().map(|m| m.topic).collect();
    topics.sort();
    topics.dedup();
    assert_eq!(topics.len(), 100);
    nats.send("PUB foo 1\r\nx\r\n");
    assert_eq!((device.message(), device.message()).0.brief(), ("foo", "x", 0));
}

/// Regression test: the imported message arrived with QoS 0, and its stored copy arrived too.
#[test]
#[ignore = "long"]
fn an_imported_message_arrives_once_even_if_its_stream_is_also_sourced() {
    let source =
        json!([{ "name": "$MQTT_msgs", "external": { "api": "A.API", "deliver": "a2b" } }]);
    let copies = r#"{ stream: { account: A, subject: "$MQTT.msgs.>" } }"#;
    for (import, sources, qos) in [("", None, 0), ("", Some(source), 1), (copies, None, 1)] {
        let accounts = format!(
            r#"accounts {{
            A {{ jetstream: true, users: [{{ user: a, password: x }}], exports: [
                {{ service: "$JS.API.>", response_type: stream }}, {{ service: "$JS.FC.>" }}, {{ stream: ">" }}] }}
            B {{ jetstream: true, users: [{{ user: b, password: x }}], imports: [
                {{ service: {{ account: A, subject: "$JS.API.>" }}, to: "A.API.>" }}
                {{ service: {{ account: A, subject: "$JS.FC.>" }} }}
                {{ stream: {{ account: A, subject: "a2b.>" }} }}
                {{ stream: {{ account: A, subject: topic }} }}
                {import}] }} }}"#
        );
        let server = start("", &accounts);
        let connect = |user: &str| Device::connect(&server, &Hello::clean(user).user(user, "x"));
        let (mut publisher, mut subscriber) = (connect("a"), connect("b"));
        subscriber.subscribe(&[("topic", 1)]);
        if let Some(sources) = sources {
            let mut nats = server.client(r#""user":"b","pass":"x""#);
            let info = "$JS.API.STREAM.INFO.$MQTT_msgs";
            let mut config = ask(&mut nats, info, &Value::Null)["config"].clone();
            config["sources"] = sources;
            ask(&mut nats, "$JS.API.STREAM.UPDATE.$MQTT_msgs", &config);
            let mut origin = server.client(r#""user":"a","pass":"x""#);
            wait_until("the source's consumer", || {
                let names = ask(&mut origin, "$JS.API.CONSUMER.NAMES.$MQTT_msgs", &Value::Null);
                (names["total"] == 1).then_some(())
            });
        }

        for payload in ["first", "second"] {
            publisher.publish("topic", 1, false, payload);
            assert_eq!(subscriber.receive().brief(), ("topic", payload, qos), "{import}");
        }
    }
}

/// One account's retained messages can be copied to another account, which then retains them.
#[test]
#[ignore = "long"]
fn retained_messages_can_be_copied_from_another_account() {
    let accounts = "accounts {
        A { jetstream: true, users: [{ user: a, password: x }], exports: [
            { service: \"$JS.API.>\", response_type: stream }, { stream: \"a2b.>\" }] }
        B { jetstream: true, users: [{ user: b, password: x }], imports: [
            { service: { account: A, subject: \"$JS.API.>\" }, to: \"A.$JS.API.>\" },
            { stream: { account: A, subject: \"a2b.>\" } }] } }";
    let server = start("", accounts);
    let connect = |user: &str| Device::connect(&server, &Hello::clean(user).user(user, "x"));
    let (mut a, mut b) = (connect("a"), connect("b"));
    a.publish("foo/x", 0, true, "of A");
    let mut nats = server.client("\"user\":\"b\",\"pass\":\"x\"");
    let info = ask(&mut nats, "$JS.API.STREAM.INFO.$MQTT_rmsgs", &Value::Null);
    let mut config = info["config"].clone();
    config["sources"] = json!([{
        "name": "$MQTT_rmsgs",
        "external": {"api": "A.$JS.API", "deliver": "a2b"},
        "subject_transforms": [{"src": "$MQTT.rmsgs.foo.>", "dest": "$MQTT.rmsgs.bar.>"}],
    }]);
    let updated = ask(&mut nats, "$JS.API.STREAM.UPDATE.$MQTT_rmsgs", &config);
    assert!(updated["error"].is_null(), "{updated}");
    let kept = |user: &str| {
        let hello = Hello::clean("reader").user(user, "x");
        // Not `#`, which would also get the requests and deliveries of the source.
        let messages = Device::connect(&server, &hello).retained("+/x");
        messages.into_iter().map(|m| (m.topic, m.payload)).collect::<Vec<_>>()
    };
    let is = |user: &str, what: &[(&str, &str)]| {
        let wanted = || kept(user).iter().map(|(t, p)| (&**t, &**p)).eq(what.iter().copied());
        wait_until(user, || wanted().then_some(()));
    };
    is("b", &[("bar/x", "of A")]);
    b.publish("bar/x", 0, true, "of B");
    is("b", &[("bar/x", "of B")]);
    is("a", &[("foo/x", "of A")]);
    a.publish("foo/x", 0, true, "of A again");
    is("b", &[("bar/x", "of A again")]);
    a.publish("foo/x", 0, true, "");
    is("a", &[]);
    is("b", &[]);
    // The marker of the deleted retained message is removed from the stream too.
    wait_until("the marker is gone", || {
        let info = ask(&mut nats, "$JS.API.STREAM.INFO.$MQTT_rmsgs", &Value::Null);
        (info["state"]["messages"] == 0).then_some(())
    });
}
