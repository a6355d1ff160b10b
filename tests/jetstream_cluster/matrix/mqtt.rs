//! MQTT 3.1.1.

use super::deployment::Side::{self, Far, Near};
use super::{Case, Session};
use support::harness::{cases, eventually};
use support::mqtt_wire::{Device, Hello};

pub const CASES: &[Case] = &cases![
    devices_exchange_messages_of_every_qos,
    devices_and_nats_clients_hear_each_other,
    a_session_keeps_messages_while_its_device_is_away,
    a_retained_message_is_replaced_and_cleared,
    a_subscription_right_behind_a_retained_publish_sees_it,
    a_will_is_sent_unless_the_device_disconnects,
    a_second_connection_takes_the_session_over,
];

fn devices_exchange_messages_of_every_qos(s: &mut Session<'_>) {
    for (from, to) in [(Near, Far), (Far, Near)] {
        let topic = format!("{}/t", s.deployment.new_name());
        let (mut publisher, mut subscriber) = (new_device(s, from), new_device(s, to));
        assert_eq!(subscriber.subscribe(&[(&topic, 2)]), [2]);
        s.deployment.wait_for_interest(to);
        for qos in [0, 1, 2, 1] {
            publisher.publish(&topic, qos, false, "m");
            assert_eq!(subscriber.receive().brief(), (&*topic, "m", qos));
        }
        publisher.expect_nothing();
        subscriber.expect_nothing();
    }
}

fn devices_and_nats_clients_hear_each_other(s: &mut Session<'_>) {
    let (mut device, mut client) = (new_device(s, Near), s.subscriber(Far, "%.up.*"));
    assert_eq!(device.subscribe(&[(&s.expand("%/down/#"), 1)]), [1]);
    s.deployment.wait_for_interest(Near);
    device.publish(&s.expand("%/up/a"), 1, false, "up");
    client.expect("%.up.a", "up");
    client.send("%.down.a.b", "down");
    assert_eq!(device.receive().brief(), (&*s.expand("%/down/a/b"), "down", 0));
}

fn a_session_keeps_messages_while_its_device_is_away(s: &mut Session<'_>) {
    let mut device = s.deployment.device(Near, Hello::new(&s.name));
    assert!(!device.present);
    assert_eq!(device.subscribe(&[(&s.name, 1)]), [1]);
    device.leave();
    s.deployment.wait_for_interest(Near);
    let mut publisher = new_device(s, Far);
    ["1", "2"].iter().for_each(|payload| publisher.publish(&s.name, 1, false, payload));
    let mut device = s.deployment.device(Near, Hello::new(&s.name));
    assert!(device.present);
    ["1", "2"].iter().for_each(|payload| assert_eq!(device.receive().payload, *payload));
}

fn a_retained_message_is_replaced_and_cleared(s: &mut Session<'_>) {
    let mut publisher = new_device(s, Near);
    for (payload, expected) in [("old", &["old"][..]), ("new", &["new"]), ("", &[])] {
        publisher.publish(&s.name, 1, true, payload);
        for side in [Near, Far] {
            eventually("the retained message", || {
                let found = new_device(s, side).retained(&s.name);
                let payloads: Vec<_> =
                    found.iter().filter(|m| m.retain).map(|m| &*m.payload).collect();
                if payloads == expected { Ok(()) } else { Err(format!("{found:?}")) }
            });
        }
    }
}

fn a_subscription_right_behind_a_retained_publish_sees_it(s: &mut Session<'_>) {
    let mut device = new_device(s, Near);
    for round in 0..5 {
        let value = round.to_string();
        for (payload, expected) in [(&*value, &[&*value][..]), ("", &[])] {
            device.send(device.publish_packet(&s.name, 1, 0, &[], payload.as_bytes()));
            let found = device.retained(&s.name);
            assert_eq!(found.iter().map(|it| &*it.payload).collect::<Vec<_>>(), expected);
            device.unsubscribe(&[&s.name]);
        }
    }
}

fn a_will_is_sent_unless_the_device_disconnects(s: &mut Session<'_>) {
    let mut watcher = new_device(s, Far);
    assert_eq!(watcher.subscribe(&[(&s.name, 1)]), [1]);
    let with_will = |will| {
        let hello = Hello::clean(&s.deployment.new_name()).will(&s.name, will, 1, false);
        s.deployment.device(Near, hello)
    };
    with_will("left").leave();
    drop(with_will("lost"));
    assert_eq!(watcher.receive().brief(), (&*s.name, "lost", 1));
}

fn a_second_connection_takes_the_session_over(s: &mut Session<'_>) {
    // Each domain has its own sessions.
    let side = if s.deployment.domain().is_some() { Near } else { Far };
    let mut first = s.deployment.device(side, Hello::new(&s.name));
    assert_eq!(first.subscribe(&[(&s.name, 1)]), [1]);
    let mut second = s.deployment.device(Near, Hello::new(&s.name));
    assert!(second.present);
    first.expect_end();
    [Near, Far].into_iter().for_each(|side| s.deployment.wait_for_interest(side));
    new_device(s, Far).publish(&s.name, 1, false, "m");
    assert_eq!(second.receive().brief(), (&*s.name, "m", 1));
}

fn new_device(s: &Session<'_>, side: Side) -> Device {
    s.deployment.device(side, Hello::clean(&s.deployment.new_name()))
}
