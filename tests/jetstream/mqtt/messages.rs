//! Messages between devices, and between devices and applications.

use super::start;
use support::mqtt_wire::{Device, Hello, packet};

#[test]
fn every_publish_qos_works_with_every_subscription_qos() {
    let server = start("", "");
    let mut publisher = Device::connect(&server, &Hello::clean("publisher"));
    let mut nats = server.client("\"headers\":true");
    nats.send("SUB m.> 1\r\nPING\r\n");
    nats.until_pong();
    let mut subscribers: Vec<Device> = (0..3)
        .map(|qos| {
            let mut device = Device::connect(&server, &Hello::clean(&format!("sub-{qos}")));
            assert_eq!(device.subscribe(&[("m/#", qos)]), [qos]);
            device
        })
        .collect();
    for qos in 0..3 {
        let payload = format!("with {qos}");
        publisher.publish("m/a", qos, false, &payload);
        for (granted, device) in (0..).zip(&mut subscribers) {
            let message = device.receive();
            assert_eq!(message.brief(), ("m/a", &*payload, qos.min(granted)));
            assert!(!message.retain && !message.dup);
        }
        nats.expect(format!(
            "HMSG m.a 1 25 {}\r\nNATS/1.0\r\nNmqtt-Pub:{qos}\r\n\r\n{payload}\r\n",
            25 + payload.len()
        ));
    }
    subscribers.iter_mut().for_each(Device::expect_nothing);
}

#[test]
fn nats_publishes_reach_mqtt_subscribers() {
    let server = start("", "");
    let mut device = Device::connect(&server, &Hello::clean("device"));
    device.subscribe(&[("foo/+/bar", 1), ("$SYS/x", 0), ("#", 0)]);
    let mut nats = server.client("\"headers\":true");
    nats.send("HPUB foo.1.bar reply 18 20\r\nNATS/1.0\r\nA: b\r\n\r\nhi\r\nPUB $SYS.x 1\r\n1\r\n");
    nats.send("PING\r\n");
    nats.until_pong();
    let mut got = [device.message(), device.message(), device.message()];
    got.sort_by(|a, b| a.topic.cmp(&b.topic));
    let brief: Vec<_> = got.iter().map(|message| message.brief()).collect();
    // The filter # does not match topics that begin with $.
    assert_eq!(brief, [("$SYS/x", "1", 0), ("foo/1/bar", "hi", 0), ("foo/1/bar", "hi", 0)]);
    device.expect_nothing();
}

#[test]
fn topics_with_dots_and_empty_levels_come_back_as_they_were() {
    let server = start("", "");
    let mut device = Device::connect(&server, &Hello::clean("device"));
    device.subscribe(&[("/#", 0), ("a.b", 1), ("foo//+/bar/", 1), ("x/#", 1)]);
    for topic in ["/", "/a//b/", "a.b", "foo//1/bar/", "x", "x/y/z"] {
        device.send(device.publish_packet(topic, 2, 7, &[], b"p"));
        let mut packets = [device.packet().unwrap(), device.packet().unwrap()];
        packets.sort();
        assert_eq!(packets[1].0, 0x40, "{topic}");
        let message = support::mqtt_wire::Message::of(packets[0].0, &packets[0].1, false);
        assert_eq!(message.topic, topic);
        device.acknowledge(&message);
    }
    device.expect_nothing();
}

#[test]
fn a_qos_2_message_is_delivered_once_and_only_after_its_pubrel() {
    let server = start("", "");
    let mut subscriber = Device::connect(&server, &Hello::clean("subscriber"));
    subscriber.subscribe(&[("t", 2)]);
    let mut publisher = Device::connect(&server, &Hello::new("publisher"));
    let first = publisher.publish_packet("t", 4, 9, &[], b"first");
    publisher.send(&first);
    publisher.expect(0x50);
    // The client resends the packet, as if it had not seen the reply.
    publisher.send(publisher.publish_packet("t", 12, 9, &[], b"first"));
    publisher.expect(0x50);
    subscriber.expect_nothing();
    drop(publisher);
    let mut publisher = Device::connect(&server, &Hello::new("publisher"));
    assert!(publisher.present);
    for _ in 0..2 {
        publisher.send(packet(0x62, &[0, 9]));
        publisher.expect(0x70);
    }
    assert_eq!(subscriber.receive().brief(), ("t", "first", 2));
    subscriber.expect_nothing();
    publisher.send(publisher.publish_packet("t", 4, 9, &[], b"second"));
    publisher.expect(0x50);
    publisher.send(packet(0x62, &[0, 9]));
    publisher.expect(0x70);
    assert_eq!(subscriber.receive().payload, "second");
}

#[test]
fn unacknowledged_messages_are_redelivered() {
    let server = start("ack_wait: 200ms", "");
    let mut subscriber = Device::connect(&server, &Hello::clean("subscriber"));
    subscriber.subscribe(&[("t", 2)]);
    let mut publisher = Device::connect(&server, &Hello::clean("publisher"));
    publisher.publish("t", 1, false, "one");
    let first = subscriber.message();
    let again = subscriber.message();
    assert_eq!((first.id, first.dup, again.id, again.dup), (again.id, false, first.id, true));
    subscriber.acknowledge(&again);
    publisher.publish("t", 2, false, "two");
    let two = subscriber.message();
    let id = two.id.to_be_bytes();
    subscriber.send(packet(0x50, &id));
    // PUBREL is resent until it is answered.
    assert_eq!(subscriber.expect(0x62), id);
    assert_eq!(subscriber.expect(0x62), id);
    subscriber.send(packet(0x70, &id));
    subscriber.expect_nothing();
}

#[test]
fn unacknowledged_messages_to_a_client_are_limited() {
    let server = start("max_ack_pending: 1", "");
    let mut subscriber = Device::connect(&server, &Hello::clean("subscriber"));
    subscriber.subscribe(&[("a", 1), ("b", 1)]);
    let mut publisher = Device::connect(&server, &Hello::clean("publisher"));
    publisher.publish("a", 1, false, "1");
    let first = subscriber.message();
    publisher.publish("b", 1, false, "2");
    publisher.publish("a", 1, false, "3");
    subscriber.expect_nothing();
    subscriber.acknowledge(&first);
    let mut rest = [subscriber.receive().payload, subscriber.receive().payload];
    rest.sort();
    assert_eq!(rest, ["2", "3"]);
}

#[test]
fn permissions_apply_to_topics() {
    let server = start(
        "",
        r#"accounts { A { jetstream: enabled, users: [{ user: u, password: p, permissions: {
            publish: { allow: ["ok.>"] }, subscribe: { allow: ["in", "in.>"], deny: ["in.secret"] }
        } }, { user: admin, password: p }] } }"#,
    );
    let mut device = Device::connect(&server, &Hello::clean("device").user("u", "p"));
    let mut admin = Device::connect(&server, &Hello::clean("admin").user("admin", "p"));
    admin.subscribe(&[("#", 0)]);
    assert_eq!(
        device.subscribe(&[("in/#", 1), ("other", 1), ("$MQTT/msgs/x", 0)]),
        [1, 0x80, 0x80]
    );
    device.publish("no", 1, false, "dropped");
    server.wait_for_log("Publish Violation - Subject \"no\"");
    device.publish("ok/1", 1, false, "taken");
    assert_eq!(admin.message().brief(), ("ok/1", "taken", 0));
    for qos in [0, 1] {
        publish_to_itself(&mut admin, "in/secret", qos, "hidden");
        publish_to_itself(&mut admin, "in/open", qos, "shown");
        assert_eq!(device.receive().brief(), ("in/open", "shown", qos));
    }
    device.expect_nothing();
}

/// Publishes something that comes back to the device too.
fn publish_to_itself(device: &mut Device, topic: &str, qos: u8, payload: &str) {
    device.send(device.publish_packet(topic, qos << 1, 77, &[], payload.as_bytes()));
    for _ in 0..=qos {
        device.packet().expect("message or acknowledgement");
    }
}

#[test]
fn mappings_of_the_account_apply() {
    let server = start("", "mappings = { a: b, \"q.*\": \"r.$1\" }");
    let mut device = Device::connect(&server, &Hello::clean("device"));
    device.subscribe(&[("b", 1), ("r/1", 2)]);
    let mut publisher = Device::connect(&server, &Hello::clean("publisher"));
    publisher.publish("a", 0, false, "0");
    publisher.publish("a", 1, false, "1");
    assert_eq!(device.receive().brief(), ("b", "0", 0));
    assert_eq!(device.receive().brief(), ("b", "1", 1));
    publisher.publish("q/1", 2, false, "2");
    assert_eq!(device.receive().brief(), ("r/1", "2", 2));
}

#[test]
fn large_and_split_packets_arrive_whole() {
    let server = start("", "");
    let mut device = Device::connect(&server, &Hello::clean("device"));
    device.subscribe(&[("t", 1)]);
    let payload: String = (0..300_000).map(|n| char::from(b'a' + (n % 26) as u8)).collect();
    let bytes = device.publish_packet("t", 0, 0, &[], payload.as_bytes());
    let (start, rest) = bytes.split_at(3);
    device.send(start);
    device.send(rest);
    assert!(device.message().payload == payload);
    device.send(device.publish_packet("t", 2, 5, &[], payload.as_bytes()));
    let mut sizes = [device.packet().unwrap().1.len(), device.packet().unwrap().1.len()];
    sizes.sort_unstable();
    assert_eq!(sizes, [2, payload.len() + 5]);
}

#[test]
fn sparkplug_birth_messages_are_retained_and_death_messages_are_timestamped() {
    let server = start("", "");
    let mut edge = Device::connect(&server, &Hello::clean("edge"));
    let mut host = Device::connect(&server, &Hello::clean("host"));
    host.subscribe(&[("spBv1.0/#", 0)]);
    edge.publish("spBv1.0/plant/NBIRTH/edge", 0, false, "born");
    assert_eq!(host.message().brief(), ("spBv1.0/plant/NBIRTH/edge", "born", 0));
    edge.send(edge.publish_packet("spBv1.0/plant/NDEATH/edge", 0, 0, &[], &[0x08, 5, 0x18, 7]));
    let (_, death) = host.packet().unwrap();
    assert!(death.ends_with(&[0x18, 7]) && !death.ends_with(&[0x08, 5, 0x18, 7]));
    let mut late = Device::connect(&server, &Hello::clean("late"));
    late.subscribe(&[("$sparkplug/certificates/#", 0)]);
    let kept = late.message();
    assert_eq!(kept.topic, "$sparkplug/certificates/spBv1.0/plant/NBIRTH/edge");
    assert!(kept.retain && kept.payload == "born");
}

#[test]
fn leading_wildcards_do_not_match_topics_that_begin_with_a_dollar() {
    let server = start("", "");
    let mut publisher = Device::connect(&server, &Hello::clean("publisher"));
    let filters = [("+", 0), ("#", 1), ("+/foo", 1), ("+/#", 2)];
    let mut devices = filters.map(|(filter, qos)| {
        let mut device = Device::connect(&server, &Hello::clean(&format!("{qos}{filter}")));
        assert_eq!(device.subscribe(&[(filter, qos)]), [qos]);
        device
    });
    let mut nats = server.client("");
    nats.send("PUB $JS.foo 1\r\nx\r\n");
    nats.sync();
    for qos in [0, 1] {
        publisher.publish("$JS/foo", qos, false, "hidden");
        publisher.publish("foo", qos, false, "one");
        publisher.publish("foo/foo", qos, false, "two");
        let [star, all, second, both] = &mut devices;
        assert_eq!(star.receive().brief(), ("foo", "one", 0));
        assert_eq!(second.receive().brief(), ("foo/foo", "two", qos));
        for device in [all, both] {
            assert_eq!(device.receive().brief(), ("foo", "one", qos));
            assert_eq!(device.receive().brief(), ("foo/foo", "two", qos));
        }
    }
    devices.iter_mut().for_each(Device::expect_nothing);
}

#[test]
fn unacknowledged_messages_of_an_ended_subscription_free_their_window_slots() {
    let server = start("max_ack_pending: 2", "");
    let mut publisher = Device::connect(&server, &Hello::clean("publisher"));
    publisher.publish("a", 1, true, "kept");
    let mut device = Device::connect(&server, &Hello::clean("device"));
    device.subscribe(&[("a", 1), ("b", 1)]);
    assert_eq!(device.message().brief(), ("a", "kept", 1));
    publisher.publish("a", 1, false, "open");
    let open = device.message();
    publisher.publish("b", 1, false, "waits");
    device.expect_nothing();
    device.send(packet(0xa2, &[&[9, 9][..], &support::mqtt_wire::text("a")].concat()));
    let mut got: Vec<u8> = (0..2).map(|_| device.packet().expect("a packet").0).collect();
    got.sort_unstable();
    // The packets are the queued message and the UNSUBACK.
    assert_eq!(got, [0x32, 0xb0]);
    // A late acknowledgement of the first message does no harm.
    device.acknowledge(&open);
    device.expect_nothing();
}

#[test]
fn reject_qos2_publish_disconnects_a_qos_2_publisher() {
    let server = start("reject_qos2_publish: true", "");
    let mut device = Device::connect(&server, &Hello::clean("a"));
    device.send(device.publish_packet("t", 4, 1, &[], b""));
    device.expect_end();
    server.wait_for_log("QoS=2 is disabled for PUBLISH messages");
    let mut device = Device::connect(&server, &Hello::v5("b", &[]));
    device.send(device.publish_packet("t", 4, 1, &[], b""));
    assert_eq!(device.expect(0xe0)[0], 0x9b);
}

#[test]
#[ignore = "long"]
fn spaces_and_nats_wildcards_are_ordinary_characters_in_topics() {
    let server = start("", "");
    let topics = ["z/Living room", " ", "z/*", "z/>", ">/z", "*"];
    let mut device = Device::connect(&server, &Hello::new("device"));
    assert_eq!(device.subscribe(&topics.map(|topic| (topic, 2))), [2; 6]);
    device.leave();
    let mut device = Device::connect(&server, &Hello::new("device"));
    device.expect_nothing();
    let mut publisher = Device::connect(&server, &Hello::clean("publisher"));
    for qos in 0..3 {
        publisher.publish("z/other", qos, true, "matches nothing");
        for topic in topics {
            publisher.publish(topic, qos, true, "x");
            assert_eq!(device.receive().brief(), (topic, "x", qos));
        }
    }
    for topic in topics {
        let retained = publisher.retained(topic);
        assert!(retained.iter().map(|message| &message.topic).eq([topic]), "{retained:?}");
    }
}

#[test]
fn permissions_apply_to_the_escaped_subject() {
    let rule = r#"{ allow: ["a.*", "b.x"], deny: "a.no/%20entry" }"#;
    let users = format!(
        "authorization {{ users: [
            {{ user: u, password: p, permissions: {{ publish: {rule}, subscribe: {rule} }} }}] }}"
    );
    let server = start("", &users);
    let mut device = Device::connect(&server, &Hello::v5("device", &[]).user("u", "p"));
    for topic in ["a/no entry", "a/no/%20entry", "b/*", "b/>", "b/x ", "b/x y", ">"] {
        assert_eq!(device.subscribe(&[(topic, 0)]), [0x87], "{topic}");
        device.send(device.publish_packet(topic, 2, 1, &[], b""));
        assert_eq!(device.expect(0x40)[..3], [0, 1, 0x87], "{topic}");
    }
    assert_eq!(device.subscribe(&[("a/free entry", 0), ("$share/a b/a/>", 1)]), [0, 1]);
}

/// Mosquitto announces a bridge with the high bit of the protocol level.
#[test]
fn a_bridge_client_gets_the_retain_flag_as_published_and_no_echo_of_its_own_messages() {
    let server = start("", "");
    let mut connect = Hello::new("bridge").packet();
    connect[8] |= 0x80;
    let mut bridge = Device::open(&server);
    bridge.send(connect);
    assert_eq!(bridge.expect(0x20), [0, 0]);
    bridge.publish("t", 1, true, "own");
    bridge.subscribe(&[("t", 1)]);
    assert_eq!(bridge.retained("other"), []);
    let mut other = Device::connect(&server, &Hello::clean("other"));
    for qos in 0..3 {
        bridge.publish("t", qos, false, "own");
        other.publish("t", qos, true, "other");
        let message = bridge.receive();
        assert_eq!((message.brief(), message.retain), (("t", "other", qos.min(1)), true));
    }
}
