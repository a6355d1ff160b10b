//! Which member of a shared subscription gets a message.

use super::leafnodes::{HUB, edge, hub};
use super::start;
use support::mqtt_wire::{Device, Hello, Message, take_jobs};
use support::{Server, Wire, wait_until};

const JOBS: usize = 60;
const NEVER_EXPIRES: [u8; 5] = [0x11, 0xff, 0xff, 0xff, 0xff];

fn member(server: &Server, id: &str, filter: &str, qos: u8) -> Device {
    let mut device = Device::connect(server, &Hello::v5(id, &NEVER_EXPIRES));
    assert_eq!(device.subscribe(&[(filter, qos)]), [qos]);
    // The device has joined the share by the time that this PINGREQ is answered.
    device.expect_nothing();
    device
}

fn publish_jobs(server: &Server, topic: &str, qos: u8) {
    let mut publisher = Device::connect(server, &Hello::clean("publisher"));
    (0..JOBS).for_each(|n| publisher.publish(topic, qos, false, &n.to_string()));
    publisher.leave();
}

fn wait_for_acks(server: &Server) {
    let mut wire = crate::client(server, "");
    wait_until("all acknowledgements", || {
        (crate::api(&mut wire, "STREAM.INFO.$MQTT_msgs", "")["state"]["messages"] == 0)
            .then_some(())
    });
}

fn nats_jobs(worker: &mut Wire) -> Vec<usize> {
    worker.sync().iter().filter_map(|line| line.parse().ok()).collect()
}

#[test]
fn shares_with_one_name_and_overlapping_filters_each_get_every_message() {
    for (filters, topic) in [(["a/#", "a/+/t"], "a/7/t"), (["a/#", "a"], "a")] {
        for (subscribed, published) in [(0, 0), (0, 1), (1, 0), (1, 1)] {
            let server = start("", "");
            let mut shares = filters.map(|filter| {
                let topic = format!("$share/app/{filter}");
                [1, 2].map(|n| member(&server, &format!("{filter}-{n}"), &topic, subscribed))
            });
            publish_jobs(&server, topic, published);
            for members in &mut shares {
                take_jobs(members, 0..JOBS);
            }
        }
    }
}

#[test]
fn members_with_different_qos_get_each_message_once_between_them() {
    let server = start("", "");
    let mut members = [0, 1].map(|qos| member(&server, &format!("m{qos}"), "$share/app/j/#", qos));
    for (topic, qos) in [("j/1", 0), ("j/1", 1), ("j", 1), ("j/1", 2)] {
        publish_jobs(&server, topic, qos);
        let [low, high] = &take_jobs(&mut members, 0..JOBS)[..] else { unreachable!() };
        assert!(!low.is_empty() && low.iter().all(|it| it.qos == 0));
        assert!(!high.is_empty() && high.iter().all(|it| it.qos == qos.min(1)));
        wait_for_acks(&server);
        members.iter_mut().for_each(Device::expect_nothing);
    }
}

#[test]
fn a_member_that_was_offline_gets_nothing_that_a_member_with_qos_0_has_got() {
    let server = start("", "");
    member(&server, "high", "$share/app/jobs", 1).leave();
    let mut low = [member(&server, "low", "$share/app/jobs", 0)];
    publish_jobs(&server, "jobs", 1);
    take_jobs(&mut low, 0..JOBS);
    low[0].unsubscribe(&["$share/app/jobs"]);
    Device::connect(&server, &Hello::clean("late")).publish("jobs", 1, false, "kept");

    let mut high = Device::connect(&server, &Hello::v5("high", &NEVER_EXPIRES));
    assert_eq!(high.receive().brief(), ("jobs", "kept", 1));
    wait_for_acks(&server);
}

#[test]
fn a_member_changes_its_qos_without_losing_or_repeating_messages() {
    let server = start("max_ack_pending: 4", "");
    let mut members = [member(&server, "m", "$share/app/jobs", 0)];
    assert_eq!(members[0].subscribe(&[("$share/app/jobs", 1)]), [1]);
    publish_jobs(&server, "jobs", 1);
    let begun = [(); 4].map(|()| members[0].message());
    assert_eq!(members[0].subscribe(&[("$share/app/jobs", 0)]), [0]);
    begun.iter().for_each(|message| members[0].acknowledge(message));
    assert!(take_jobs(&mut members, 4..JOBS)[0].iter().all(|it| it.qos == 0));

    publish_jobs(&server, "jobs", 1);
    take_jobs(&mut members, 0..JOBS);
    wait_for_acks(&server);
    assert_eq!(members[0].unsubscribe(&["$share/app/jobs"]), [0]);
    publish_jobs(&server, "jobs", 0);
    members[0].expect_nothing();
}

#[test]
fn a_nats_queue_group_shares_the_messages_of_the_share_with_its_name_and_subject() {
    for (subscribed, published) in [(0, 0), (0, 1), (1, 0), (1, 1)] {
        let server = start("", "");
        let mut worker = server.client("");
        worker.send("SUB jobs.* app 1\r\n");
        worker.expect_nothing();
        let mut partner = [member(&server, "partner", "$share/app/jobs/+", subscribed)];
        let mut other = [member(&server, "other", "$share/app/jobs/#", subscribed)];
        publish_jobs(&server, "jobs/1", published);

        let taken = nats_jobs(&mut worker);
        assert!((1..JOBS).contains(&taken.len()), "{taken:?}");
        take_jobs(&mut partner, (0..JOBS).filter(|job| !taken.contains(job)));
        take_jobs(&mut other, 0..JOBS);
        wait_for_acks(&server);
        partner[0].expect_nothing();
    }
}

#[test]
fn permissions_and_monitoring_see_the_plain_name_of_a_share() {
    let users = r#"http: "127.0.0.1:-1", no_auth_user: all
        authorization { users: [{ user: all, password: p }, { user: some, password: p,
          permissions: { subscribe: { allow: ["jobs.* app"], deny: ["jobs.secret app"] } } }] }"#;
    let server = start("", users);
    let mut device = Device::connect(&server, &Hello::v5("device", &[]).user("some", "p"));
    let filters =
        [("$share/other/jobs/+", 0), ("$share/other/jobs/+", 1), ("$share/app/jobs/+", 1)];
    assert_eq!(device.subscribe(&filters), [0x87, 0x87, 1]);
    let mut publisher = Device::connect(&server, &Hello::clean("publisher"));
    for topic in ["jobs/secret", "jobs/open"] {
        publisher.publish(topic, 0, false, "m");
    }
    assert_eq!(device.receive().topic, "jobs/open");
    let connz = server.monitor("/connz?subs=detail").to_string();
    assert!(connz.contains(r#""qgroup":"app""#) && !connz.contains("app/$share"), "{connz}");
}

#[test]
fn shares_span_a_leafnode_connection_whose_permissions_name_the_group() {
    let users = r#"no_auth_user: all, authorization { users: [{ user: all, password: p }, {
        user: edge, password: p, permissions: { subscribe: { deny: ["a.> denied"] } } }] }"#;
    let hub = hub("", &format!("{HUB}\n{users}"));
    let edge = edge(&hub, "edge:p@", "js_domain: hub", "");
    let mut denied = member(&edge, "denied", "$share/denied/a/+", 0);
    let mut all =
        [member(&hub.0, "h1", "$share/app/a/#", 1), member(&edge, "e1", "$share/app/a/#", 0)];
    let mut one =
        [member(&hub.0, "h2", "$share/app/a/+", 0), member(&edge, "e2", "$share/app/a/+", 1)];
    let mut only_edge = [member(&edge, "e3", "$share/app/+/t", 0)];
    hub.0.wait_for_monitor("/leafz?subs=1", |leafz| leafz.to_string().contains("*.t"));
    edge.wait_for_monitor("/leafz?subs=1", |leafz| leafz.to_string().contains("a.*"));

    for qos in [0, 1] {
        publish_jobs(&hub.0, "a/t", qos);
        for members in [&mut all[..], &mut one, &mut only_edge] {
            take_jobs(members, 0..JOBS);
        }
    }
    wait_for_acks(&hub.0);
    all.iter_mut().chain(&mut one).for_each(Device::expect_nothing);
    denied.expect_nothing();
}

/// A Go server and version 0.4 know no extended names.
#[test]
fn a_peer_that_knows_no_shares_sees_one_queue_group_and_reaches_each_share() {
    let (server, leafnodes) = hub("", HUB);
    let mut shares = [("a/#", 0), ("a/+", 0), ("a/+", 1)].map(|(filter, qos)| {
        member(&server, &format!("{filter}{qos}"), &format!("$share/app/{filter}"), qos)
    });
    let mut peer = Wire::open(leafnodes);
    peer.send("CONNECT {\"name\":\"old\",\"cluster\":\"old\"}\r\n");
    let expect_line = |peer: &mut Wire, wanted: &str| loop {
        let line = peer.line();
        assert!(!line.contains("$share"), "{line}");
        if line == wanted {
            break;
        }
    };
    expect_line(&mut peer, "LS+ a.* app 2");

    for job in 0..JOBS {
        let job = job.to_string();
        peer.send(format!("LMSG a.t | app {}\r\n{job}\r\n", job.len()));
    }
    let (all, one) = shares.split_at_mut(1);
    take_jobs(all, 0..JOBS);
    let got: Vec<Vec<Message>> = take_jobs(one, 0..JOBS);
    assert!(got.iter().all(|jobs| !jobs.is_empty()));

    for (member, line) in one.iter_mut().zip(["LS+ a.* app 1", "LS- a.* app"]) {
        member.unsubscribe(&["$share/app/a/+"]);
        expect_line(&mut peer, line);
    }
}
