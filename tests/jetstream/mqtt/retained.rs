//! Retained messages and wills.

use super::{config, start};
use support::Server;
use support::mqtt_wire::{Device, Hello, Message, packet, text};

#[test]
fn every_subscribe_delivers_the_latest_retained_message_of_each_topic() {
    let server = start("", "");
    let mut publisher = Device::connect(&server, &Hello::clean("publisher"));
    let mut live = Device::connect(&server, &Hello::clean("live"));
    live.subscribe(&[("a/#", 0)]);
    for (topic, qos, payload) in
        [("a/1", 0, "old"), ("a/1", 1, "new"), ("a/2", 2, "two"), ("b", 0, "b")]
    {
        publisher.publish(topic, qos, true, payload);
    }
    assert!(
        (0..3).all(|_| !live.message().retain),
        "for those who are there it is a usual message"
    );
    let mut late = Device::connect(&server, &Hello::clean("late"));
    for _ in 0..2 {
        assert_eq!(late.subscribe(&[("a/#", 1), ("b", 0)]), [1, 0]);
        let mut got: Vec<_> = (0..3).map(|_| late.receive()).collect();
        got.sort_by(|a, b| a.topic.cmp(&b.topic));
        assert!(got.iter().all(|message| message.retain && !message.dup));
        let brief: Vec<_> = got.iter().map(|message| message.brief()).collect();
        assert_eq!(brief, [("a/1", "new", 1), ("a/2", "two", 1), ("b", "b", 0)]);
    }
    late.expect_nothing();
}

#[test]
fn an_empty_payload_removes_the_retained_message() {
    let server = start("", "");
    let mut publisher = Device::connect(&server, &Hello::clean("publisher"));
    let mut live = Device::connect(&server, &Hello::clean("live"));
    live.subscribe(&[("t", 0)]);
    publisher.publish("t", 1, true, "x");
    publisher.publish("t", 1, true, "");
    assert_eq!((live.message().payload, live.message().payload), ("x".to_owned(), String::new()));
    let mut late = Device::connect(&server, &Hello::clean("late"));
    assert_eq!([late.retained("t"), late.retained("#")], [[], []]);
}

#[test]
fn the_retained_messages_of_a_wildcard_are_loaded_with_few_requests() {
    let server = start("", "");
    let mut publisher = Device::connect(&server, &Hello::clean("publisher"));
    for (n, payload) in (0..600).map(|n| (n, "old")).chain([(7, "new"), (8, "")]) {
        let topic = format!("{}/{n}", if n % 3 == 0 { "other" } else { "t" });
        publisher.send(publisher.publish_packet(&topic, 1, 0, &[], payload.as_bytes()));
    }
    publisher.publish("other/last", 1, true, "x");

    let mut late = Device::connect(&server, &Hello::clean("late"));
    let mut observer = server.client("");
    observer.send("SUB $JS.API.STREAM.MSG.GET.* 1\r\n");
    observer.sync();
    let mut got: Vec<_> =
        late.retained("t/+").into_iter().map(|it| (it.topic, it.payload)).collect();
    let requests = observer.sync().iter().filter(|line| line.contains("MSG.GET")).count();
    assert!((2..10).contains(&requests), "{requests} requests");

    let kept = (0..600).filter(|n| n % 3 != 0 && *n != 8);
    let mut expected: Vec<_> =
        kept.map(|n| (format!("t/{n}"), if n == 7 { "new" } else { "old" }.to_owned())).collect();
    got.sort();
    expected.sort();
    assert_eq!(got, expected);
}

#[test]
#[ignore = "long"]
fn a_subscriber_receives_thousands_of_retained_messages_exactly_once() {
    let server = start("", "");
    let mut publisher = Device::connect(&server, &Hello::clean("publisher"));
    let payload = vec![b'x'; 1000];
    for n in 0..3000 {
        publisher.send(publisher.publish_packet(&format!("t/{n}"), 1, 0, &[], &payload));
    }
    publisher.expect_nothing();
    let mut late = Device::connect(&server, &Hello::clean("late"));
    late.subscribe(&[("t/#", 0)]);
    let mut topics: Vec<String> = (0..3000).map(|_| late.message().topic).collect();
    topics.sort();
    topics.dedup();
    assert_eq!(topics.len(), 3000);
    late.expect_nothing();
}

#[test]
fn retained_messages_survive_a_restart() {
    let config = config("", "");
    let store = tempfile::tempdir().unwrap();
    let config = config.replace("store_dir: store", &format!("store_dir: {:?}", store.path()));
    let server = Server::start(&config);
    Device::connect(&server, &Hello::clean("a")).publish("t", 1, true, "kept");
    drop(server);
    let server = Server::start(&config);
    let mut device = Device::connect(&server, &Hello::clean("b"));
    device.subscribe(&[("#", 0)]);
    assert_eq!(device.message().brief(), ("t", "kept", 0));
}

#[test]
fn a_will_is_sent_unless_the_client_sends_disconnect() {
    let server = start("", "");
    let mut watcher = Device::connect(&server, &Hello::clean("watcher"));
    watcher.subscribe(&[("will/#", 2)]);
    for qos in 0..3 {
        let id = format!("device-{qos}");
        let hello = Hello::clean(&id).will(&format!("will/{qos}"), &id, qos, qos == 1);
        Device::connect(&server, &hello).leave();
        drop(Device::connect(&server, &hello));
        assert_eq!(watcher.receive().brief(), (&*format!("will/{qos}"), &*id, qos));
    }
    watcher.expect_nothing();
    let mut late = Device::connect(&server, &Hello::clean("late"));
    late.subscribe(&[("will/#", 0)]);
    assert_eq!(late.message().brief(), ("will/1", "device-1", 0));
}

#[test]
#[ignore = "long"]
fn retained_messages_beyond_the_window_keep_their_qos_and_precede_live_ones() {
    let server = start("max_ack_pending: 2", "");
    let mut publisher = Device::connect(&server, &Hello::clean("publisher"));
    (0..40).for_each(|n| publisher.publish(&format!("t/{n}"), 1, true, &"x".repeat(50_000)));
    for subscribes_again in [false, true] {
        let mut device = Device::connect(&server, &Hello::clean(&subscribes_again.to_string()));
        device.subscribe(&[("t/+", 1)]);
        let mut got: Vec<Message> = vec![device.message(), device.message()];
        if subscribes_again {
            // The client acknowledges the retained messages only after this SUBSCRIBE, so the
            // server must answer the SUBSCRIBE without waiting for those acknowledgements.
            device.send(packet(0x82, &[&[0, 9][..], &text("other"), &[0]].concat()));
            device.expect(0x90);
        }
        publisher.publish("t/9", 0, false, "live");
        assert_eq!(device.drain().len(), 0);
        got.iter().for_each(|message| device.acknowledge(message));
        got.extend((2..40).map(|_| device.receive()));
        assert!(got.iter().all(|message| message.qos == 1 && message.retain));
        assert_eq!(device.message().payload, "live");
    }
}

#[test]
fn a_leading_wildcard_matches_no_retained_topic_that_begins_with_a_dollar() {
    let server = start("", "");
    let mut device = Device::connect(&server, &Hello::clean("device"));
    device.publish("$own/t", 1, true, "x");
    assert_eq!(["#", "+/t", "$own/#"].map(|filter| device.retained(filter).len()), [0, 0, 1]);
}

/// Regression test: no consumer delivers retained messages, so unacknowledged ones were lost with
/// the connection, and the next connection reused their packet ids for other messages.
#[test]
#[ignore = "long"]
fn a_resumed_session_gets_the_retained_messages_that_it_has_not_acknowledged() {
    let server = start("max_ack_pending: 1, ack_wait: 1h", "");
    let mut publisher = Device::connect(&server, &Hello::clean("publisher"));
    (0..3).for_each(|n| publisher.publish(&format!("t/{n}"), 2, true, "kept"));
    for (qos, acked) in [(1, 0), (1, 1), (1, 2), (2, 0), (2, 1), (2, 2)] {
        // Use MQTT 5 with a session expiry of 256 s. In MQTT 5, a QoS 2 message counts as in flight
        // until its PUBCOMP.
        let hello = Hello::v5(&format!("d{qos}{acked}"), &[0x11, 0, 0, 1, 0]);
        let mut device = Device::connect(&server, &hello);
        device.subscribe(&[("t/+", qos)]);
        let mut topics: Vec<String> = (0..acked).map(|_| device.receive().topic).collect();
        let open = device.message();
        device.leave();
        publisher.publish("t/later", 1, false, "later");

        let mut device = Device::connect(&server, &hello);
        let rest: Vec<Message> = (acked..3).map(|_| device.receive()).collect();
        assert!(rest.contains(&Message { dup: true, ..open }), "{rest:?}");
        topics.extend(rest.into_iter().map(|message| message.topic));
        topics.sort();
        assert_eq!(topics, ["t/0", "t/1", "t/2"]);
        assert_eq!(device.message().payload, "later");
        device.leave();
        assert_eq!(Device::connect(&server, &hello).message().payload, "later");
    }
}

#[test]
fn a_resumed_session_gets_a_pubrel_for_an_unacked_retained_message_that_was_replaced() {
    let server = start("", "");
    let mut publisher = Device::connect(&server, &Hello::clean("publisher"));
    publisher.publish("t", 2, true, "old");
    let mut device = Device::connect(&server, &Hello::new("device"));
    device.subscribe(&[("t", 2)]);
    let old = device.message();
    device.leave();
    publisher.publish("t", 1, true, "new");

    let mut device = Device::connect(&server, &Hello::new("device"));
    assert_eq!(device.expect(0x62), old.id.to_be_bytes());
    let new = device.receive();
    assert_eq!((new.brief(), new.retain), (("t", "new", 1), false));
    device.expect_nothing();
}

#[test]
fn a_completed_retained_message_with_qos_2_is_not_repeated_after_a_kill() {
    let store = tempfile::tempdir().expect("a directory");
    let config =
        config("", "").replace("store_dir: store", &format!("store_dir: {:?}", store.path()));
    let killed = Server::start(&config);
    let mut publisher = Device::connect(&killed, &Hello::clean("publisher"));
    ["a/1", "a/2"].iter().for_each(|topic| publisher.publish(topic, 2, true, "x"));
    let mut device = Device::connect(&killed, &Hello::new("device"));
    device.subscribe(&[("a/+", 2)]);
    let (completed, open) = (device.message(), device.message());
    device.acknowledge(&completed);
    let mut wire = crate::client(&killed, "");
    support::wait_until("the removal of the PUBREL", || {
        let info = crate::api(&mut wire, "STREAM.INFO.$MQTT_out", "");
        (info["state"]["messages"] == 0).then_some(())
    });
    // Without its PUBREL, only the receipt shows that the message is complete.
    crate::api(&mut wire, "STREAM.PURGE.$MQTT_out", "");
    publisher.publish("sync", 1, true, "x");
    drop(killed);

    let server = Server::start(&config);
    let mut device = Device::connect(&server, &Hello::new("device"));
    // The messages come in their earlier order, perhaps after a repeated PUBREL.
    let mut topics = Vec::new();
    while !topics.contains(&open.topic) {
        let (first, body) = device.packet().expect("a packet");
        if first & 0xf0 == 0x30 {
            topics.push(Message::of(first, &body, false).topic);
        }
    }
    assert_eq!(topics, [open.topic]);
}
