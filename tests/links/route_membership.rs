//! Servers that join and leave a cluster, and the announcements about them.

use crate::servers::{Member, cluster, config};
use support::{Wire, wait_until};

/// Reads INFO lines until the URLs are those of that many servers.
fn wait_for_urls(wire: &mut Wire, ports: &[u16]) {
    loop {
        let known = wire.info["connect_urls"].as_array().cloned().unwrap_or_default();
        let has = |port: &u16| {
            known.iter().any(|url| url.as_str().is_some_and(|u| u.ends_with(&format!(":{port}"))))
        };
        if ports.iter().all(has) && known.len() == ports.len() {
            return;
        }
        wire.info = wire.next_info();
    }
}

#[test]
fn clients_are_told_of_the_current_servers() {
    let mut members = cluster(2, "", "");
    let ports: Vec<u16> = members.iter().map(|member| member.port()).collect();
    let mut client = members[0].client("\"protocol\":1");
    wait_for_urls(&mut client, &ports);
    let third = Member::start(&config(&[members[1].routes], "", ""));
    wait_for_urls(&mut client, &[ports[0], ports[1], third.port()]);
    drop(third);
    wait_for_urls(&mut client, &ports);
    // A server in lame duck mode is no longer announced, although it is still running.
    let _stays = members[1].client("");
    members[1].signal("USR2");
    wait_for_urls(&mut client, &ports[..1]);
    drop(members.pop());
}

#[test]
#[ignore = "long"]
fn the_other_servers_stay_connected_without_the_seed() {
    let mut members = cluster(3, "", "");
    let first = members.remove(0);
    let address = first.routes;
    drop(first);
    members.iter().for_each(|member| member.wait_for_peers(1));
    let mut subscriber = members[1].client("");
    subscriber.send("SUB a 1\r\n");
    subscriber.sync();
    members[0].wait_for_interest("a", 1);
    // The server returns at the same address, and the cluster is as before.
    let again =
        config(&[], "", "").replace("listen: \"127.0.0.1:-1\"", &format!("listen: \"{address}\""));
    let back = Member::start(&again);
    back.wait_for_peers(2);
    back.wait_for_interest("a", 1);
    let mut publisher = back.client("");
    publisher.send("PUB a 1\r\nx\r\n");
    publisher.sync();
    assert_eq!(subscriber.message().0, "MSG a 1 1");
    subscriber.expect_nothing();
}

#[test]
fn routes_and_their_options_can_be_changed_by_a_reload() {
    let (first, second) =
        (Member::start(&config(&[], "", "")), Member::start(&config(&[], "", "")));
    second.reload(&config(&[first.routes], "", "")).expect("a reload");
    first.wait_for_peers(1);
    second.wait_for_monitor("/routez", |routez| routez["num_routes"] != 0);
    assert_eq!(second.monitor("/routez")["routes"][0]["compression"], "off");
    // The other side accepts the requested compression.
    second.reload(&config(&[first.routes], "compression: s2_better", "")).expect("a reload");
    first.wait_for_monitor("/routez", |routez| {
        let routes = routez["routes"].as_array().expect("a list");
        !routes.is_empty() && routes.iter().all(|route| route["compression"] == "s2_better")
    });
    second.reload(&config(&[], "compression: s2_better", "")).expect("a reload");
    first.wait_for_peers(0);
    wait_until("no routes", || (second.route_count() == 0).then_some(()));
}

#[test]
fn servers_of_clusters_with_different_names_do_not_mix() {
    let first = Member::start(&config(&[], "", ""));
    let other = config(&[first.routes], "", "").replace("name: C", "name: D");
    let other = Member::start(&other);
    let text = "cluster name \"D\" does not match";
    first.wait_for_log(text);
    assert_eq!((first.route_count(), other.route_count()), (0, 0));
}
