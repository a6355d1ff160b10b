//! Misbehaving MQTT clients do not affect other clients.

use super::start;
use support::mqtt_wire::{Device, Hello, packet, port_of, text};
use support::{Server, wait_until};

/// Checks that a permanently connected device still gets its message.
fn check(server: &Server, witness: &mut Device) {
    let mut publisher = Device::connect(server, &Hello::clean("check"));
    publisher.publish("witness", 1, false, "well");
    assert_eq!(witness.receive().brief(), ("witness", "well", 1));
    publisher.leave();
}

fn witness(server: &Server) -> Device {
    let mut witness = Device::connect(server, &Hello::clean("witness"));
    assert_eq!(witness.subscribe(&[("witness", 1)]), [1]);
    witness
}

/// Uses topics and filters of maximum depth, in every place that takes a topic.
#[test]
#[ignore = "long"]
fn topics_of_maximum_depth_work_like_other_topics() {
    let server = start("", "");
    let mut witness = witness(&server);
    for topic in ["/".repeat(65_535), "a/".repeat(32_767), ".".repeat(65_535), "a".repeat(65_535)] {
        let name = topic.get(..3).expect("long").to_owned();
        let will = Hello::clean("deep").will(&topic, "gone", 1, true);
        let mut device = Device::connect(&server, &will);
        let codes = device.subscribe(&[(&topic, 1)]);
        device.send(device.publish_packet(&topic, 1, 0, &[], b"x"));
        if codes == [1] {
            assert!(device.receive().topic == topic, "{name}");
        }
        let id = 77_u16;
        device.send(device.publish_packet(&topic, 2, id, &[], b"y"));
        // The message is either stored and acknowledged, or refused; the server survives.
        while let Some((first, body)) = device.packet() {
            if first == 0x40 && body == id.to_be_bytes() {
                break;
            }
        }
        drop(device);
        check(&server, &mut witness);
    }
    // A filter with a wildcard in each level, and what it would match.
    let mut device = Device::connect(&server, &Hello::clean("wild"));
    device.subscribe(&[(&"+/".repeat(32_767), 0), (&format!("{}#", "+/".repeat(32_000)), 0)]);
    device.send(device.publish_packet(&"b/".repeat(32_767), 0, 0, &[], b"z"));
    check(&server, &mut witness);
}

/// Many connections fight for one client id, and do not wait for replies.
#[test]
#[ignore = "long"]
fn many_concurrent_takeovers_of_one_client_id_leave_at_most_one_connection() {
    let server = start("", "http: \"127.0.0.1:-1\"");
    let mut witness = witness(&server);
    let at = port_of(&server);
    for _ in 0..5 {
        let mut all: Vec<Device> = (0..60).map(|_| Device::at(at)).collect();
        let subscribe = packet(0x82, &[&[0, 1][..], &text("storm"), &[1]].concat());
        for device in &mut all {
            device.send([Hello::new("same").packet(), subscribe.clone()].concat());
        }
        check(&server, &mut witness);
    }
    server.wait_for_monitor("/connz", |connz| {
        let count = connz["num_connections"].as_u64().unwrap_or(99);
        count <= 2
    });
    let mut last = wait_until("a new one is let in", || {
        let mut device = Device::at(at);
        device.send(Hello::new("same").packet());
        matches!(device.packet(), Some((0x20, body)) if body[1] == 0).then_some(device)
    });
    assert_eq!(last.subscribe(&[("storm", 1)]), [1]);
    last.publish("storm", 1, false, "over");
    check(&server, &mut witness);
}

/// Covers incomplete packets, client ids of 64 KiB, and silent connections.
#[test]
#[ignore = "long"]
fn incomplete_packets_and_very_long_client_ids_use_bounded_memory() {
    let server = start("", "http: \"127.0.0.1:-1\"");
    let mut witness = witness(&server);
    let at = port_of(&server);
    let before = server.resident_bytes();
    let mut silent = Vec::new();
    for n in 0..500_usize {
        let mut device = Device::at(at);
        // Announce the maximum packet length that is allowed before CONNECT is accepted.
        device.send([&[0x10, 0xf0, 0xff, 0x3f][..], &text("MQTT")[..n % 7]].concat());
        silent.push(device);
    }
    let id = |n: usize| format!("{n:03}{}", "i".repeat(65_532));
    let mut long: Vec<Device> =
        (0..20).map(|n| Device::connect(&server, &Hello::new(&id(n)))).collect();
    for device in &mut long {
        assert_eq!(device.subscribe(&[("long", 2)]), [2]);
    }
    witness.publish("long", 2, false, "x");
    for device in &mut long {
        assert_eq!(device.receive().brief(), ("long", "x", 2));
    }
    check(&server, &mut witness);
    let after = server.resident_bytes();
    assert!(after < before + 64 * 1024 * 1024, "{} MiB", (after - before) >> 20);
    server.monitor("/connz?subs=1");
}

/// A device that asks for much and reads nothing is closed, or its messages stay in the stream.
#[test]
#[ignore = "long"]
fn a_client_that_does_not_read_uses_bounded_memory() {
    let server = start("", "max_pending: 8MB\nwrite_deadline: 1s");
    let mut witness = witness(&server);
    for (qos, hello) in
        [(0, Hello::clean("zero")), (1, Hello::clean("one")), (1, Hello::v5("five", &[]))]
    {
        let mut deaf = Device::connect(&server, &hello);
        deaf.subscribe(&[("much/#", qos)]);
        let mut publisher = Device::connect(&server, &Hello::clean("publisher"));
        let body = "x".repeat(64 * 1024);
        for _ in 0..400 {
            publisher.publish("much/of/it", qos, false, &body);
        }
        // A client that keeps sending requests without reading takes no memory either.
        deaf.send([0xc0, 0].repeat(2000));
        check(&server, &mut witness);
    }
    let resident = server.resident_bytes();
    assert!(resident < 250 * 1024 * 1024, "{} MiB", resident >> 20);
}

#[test]
#[ignore = "long"]
fn a_large_message_for_many_overlapping_filters_uses_bounded_memory() {
    let server = start("", "");
    let filter = |bits: u32| {
        let levels = (0..6).map(|level| if bits >> level & 1 == 0 { "a" } else { "+" });
        levels.collect::<Vec<_>>().join("/")
    };
    let filters: Vec<String> = (0..50).map(filter).collect();
    let filters: Vec<_> = filters.iter().map(|filter| (filter.as_str(), 1)).collect();
    let mut devices = ["a", "b", "c"].map(|id| Device::connect(&server, &Hello::clean(id)));
    for device in &mut devices {
        assert_eq!(device.subscribe(&filters), [1; 50]);
    }
    let before = server.peak_resident_bytes();

    let mut publisher = Device::connect(&server, &Hello::clean("publisher"));
    publisher.publish(&filter(0), 1, false, &"x".repeat(1_000_000));
    for device in &mut devices {
        for _ in &filters {
            assert_eq!(device.receive().payload.len(), 1_000_000);
        }
    }

    let grown = server.peak_resident_bytes() - before;
    assert!(grown < 60 << 20, "{grown} bytes");
}

#[test]
fn publishes_of_the_old_connection_are_processed_before_an_immediate_reconnect() {
    let server = start("", "");
    let mut device = Device::connect(&server, &Hello::clean("sensor"));
    for round in 0..5 {
        let mut next = Device::open(&server);
        // These keep the old connection busy for several turns.
        let readings = device.publish_packet("reading", 0, 0, &[], b"1").repeat(5_000);
        let state = device.publish_packet("state", 1, 0, &[], round.to_string().as_bytes());
        device.send([readings, state, packet(0xe0, &[])].concat());

        assert_eq!(next.hello(&Hello::clean("sensor")), 0);
        let retained: Vec<_> = next.retained("state").into_iter().map(|it| it.payload).collect();
        assert_eq!(retained, [round.to_string()]);
        device = next;
    }
}

#[test]
fn a_subscription_immediately_after_a_retained_publish_gets_it() {
    let server = start("", "");
    let mut device = Device::connect(&server, &Hello::clean("sensor"));
    for round in 0..20 {
        let topic = format!("state/{round}");
        let state = device.publish_packet(&topic, 1, 0, &[], b"on");
        device.send(state);
        let retained: Vec<_> = device.retained(&topic).into_iter().map(|it| it.payload).collect();
        assert_eq!(retained, ["on"], "{topic}");
    }
}
