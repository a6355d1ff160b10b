//! How servers of one cluster find each other and agree on connections.

use crate::servers::{Member, config};
use serde_json::Value;
use std::net::{SocketAddr, TcpListener};
use support::{Server, reserved_address, wait_until};

/// Starts servers at these addresses. `knows` names the servers to which each server has routes.
fn start_at(
    places: &[SocketAddr],
    knows: impl Fn(usize) -> Vec<usize>,
    options: impl Fn(usize) -> String,
) -> Vec<Member> {
    let start = |at: usize| {
        let routes: Vec<SocketAddr> = knows(at).iter().map(|n| places[*n]).collect();
        let config = config(&routes, &options(at), &format!("debug: true\nserver_name: s{at}"));
        Member::start(&config.replacen(
            "cluster { name: C, listen: \"127.0.0.1:-1\"",
            &format!("cluster {{ name: C, listen: \"{}\"", places[at]),
            1,
        ))
    };
    (0..places.len()).map(start).collect()
}

fn routes(member: &Member) -> Vec<Value> {
    member.monitor("/routez")["routes"].as_array().expect("a list").clone()
}

/// Waits until the number of connections is stable at the expected value.
fn settled(members: &[Member], counts: &[usize]) {
    wait_until(&format!("{counts:?} connections"), || {
        let now: Vec<usize> = members.iter().map(|member| routes(member).len()).collect();
        (now == counts).then_some(())
    });
}

#[test]
fn servers_that_list_each_other_share_one_route_pool_marked_as_configured() {
    let places = [reserved_address(), reserved_address()];
    let members = start_at(&places, |at| vec![1 - at], |_| String::new());
    // Three routes for ordinary accounts, and one route for the system account.
    settled(&members, &[4, 4]);
    for member in &members {
        wait_until("both sides to call them theirs", || {
            let is_own =
                |route: &Value| route["did_solicit"] == true && route["is_configured"] == true;
            routes(member).iter().all(is_own).then_some(())
        });
    }
    settled(&members, &[4, 4]);
}

#[test]
fn pools_of_different_sizes_settle_at_the_larger_one() {
    let places = [reserved_address(), reserved_address(), reserved_address()];
    let sizes = [3, 2, 4];
    let accounts = "accounts: [\"A\"]";
    let options = |at: usize| format!("pool_size: {}, {accounts}", sizes[at]);
    let start = |at: usize| {
        let routes: Vec<SocketAddr> = if at == 0 { vec![] } else { vec![places[0]] };
        let others = format!(
            "server_name: s{at}\naccounts {{ A {{ users: [{{ user: a, password: a }}] }} }}"
        );
        let text = config(&routes, &options(at), &others);
        Member::start(&text.replacen(
            "listen: \"127.0.0.1:-1\", routes",
            &format!("listen: \"{}\", routes", places[at]),
            1,
        ))
    };
    let members: Vec<Member> = (0..3).map(start).collect();
    // Each pair of servers has the larger of their pools, one route for `A`, and one for the system
    // account.
    settled(&members, &[3 + 4 + 4, 3 + 4 + 4, 4 + 4 + 4]);
}

#[test]
fn a_server_detects_a_route_to_itself() {
    let place = reserved_address();
    let members = start_at(&[place], |_| vec![0], |_| String::new());
    members[0].wait_for_log("Detected route to self, ignoring");
    let mut client = members[0].client("");
    client.expect_nothing();
    assert_eq!(members[0].route_count(), 0);
}

#[test]
fn dialing_a_route_to_the_server_itself_is_logged_at_debug_level() {
    let port = reserved_address().port();
    let server = support::Server::start(&format!(
        "debug: true, cluster {{ name: C, port: {port}, routes: [\"nats://localhost:{port}\"] }}"
    ));
    let line = server.wait_for_log("Error trying to connect to route (attempt 1)");
    assert!(line.contains("[DBG]"), "{line}");
}

#[test]
#[ignore = "long"]
fn servers_without_a_cluster_name_adopt_the_name_of_their_peers() {
    let nameless =
        |routes: &[SocketAddr]| Member::start(&config(routes, "", "").replace("name: C, ", ""));
    let first = nameless(&[]);
    let second = nameless(&[first.routes]);
    first.wait_for_peers(1);
    let name = |member: &Member| member.monitor("/varz")["cluster"]["name"].clone();
    wait_until("one name", || (name(&first) == name(&second)).then_some(()));
    let named = Member::start(&config(&[first.routes], "", ""));
    named.wait_for_peers(2);
    wait_until("the chosen name", || (name(&first) == "C" && name(&second) == "C").then_some(()));
}

#[test]
#[ignore = "long"]
fn two_separate_clusters_merge_through_a_server_with_routes_to_both() {
    let places: Vec<SocketAddr> = (0..5).map(|_| reserved_address()).collect();
    // Servers 0 and 1 are one group, and servers 2 and 3 are another. Server 4 knows one server of
    // each group.
    let knows = |at: usize| match at {
        1 => vec![0],
        3 => vec![2],
        4 => vec![0, 2],
        _ => vec![],
    };
    let members = start_at(&places, knows, |_| "pool_size: 1".to_owned());
    members.iter().for_each(|member| member.wait_for_peers(4));
}

#[test]
#[ignore = "long"]
fn many_servers_join_through_one_seed_with_few_duplicate_routes() {
    let seed = Member::start(&config(&[], "pool_size: -1", "debug: true"));
    let mut members = vec![seed];
    while members.len() < 6 {
        members.push(Member::start(&config(&[members[0].routes], "pool_size: -1", "debug: true")));
    }
    members.iter().for_each(|member| member.wait_for_peers(5));
    settled(&members, &[5; 6]);
    let duplicates = members.iter().flat_map(|member| member.log_lines());
    let count = duplicates.filter(|line| line.contains("duplicate remote route")).count();
    assert!(count <= 20, "{count}");
}

/// Both sides compress or neither does, whatever each of them prefers.
#[test]
#[ignore = "long"]
fn both_sides_agree_on_compression() {
    let modes = ["off", "accept", "s2_fast", "s2_better", "s2_auto", "not_supported"];
    for (own, other, shown) in [
        ("off", "s2_fast", ["off", "off"]),
        ("accept", "accept", ["off", "off"]),
        ("accept", "s2_better", ["s2_better", "s2_better"]),
        ("s2_fast", "s2_best", ["s2_fast", "s2_best"]),
        ("s2_fast", "accept", ["s2_fast", "s2_fast"]),
        ("s2_auto", "s2_fast", ["s2_uncompressed", "s2_fast"]),
        ("not_supported", "s2_fast", ["not supported", "not supported"]),
    ] {
        assert!(modes.contains(&own));
        let first = Member::start(&config(&[], &format!("compression: {own}"), ""));
        let second = Member::start(&config(&[first.routes], &format!("compression: {other}"), ""));
        first.wait_for_peers(1);
        second.wait_for_peers(1);
        wait_until(&format!("{own} and {other}: {shown:?}"), || {
            let mode = |member: &Member| routes(member).first().map(|r| r["compression"].clone());
            (mode(&first)? == shown[0] && mode(&second)? == shown[1]).then_some(())
        });
    }
}

#[test]
fn the_advertised_address_is_announced_to_others() {
    let first = Member::start(&config(
        &[],
        "advertise: \"me.example:1234\"",
        "client_advertise: \"c.example:99\"",
    ));
    let wire = support::Wire::open(first.routes);
    assert_eq!((&wire.info["host"], &wire.info["port"]), (&"me.example".into(), &1234.into()));
    assert_eq!(wire.info["ip"], "nats-route://me.example:1234/");
    assert_eq!(wire.info["connect_urls"], serde_json::json!(["c.example:99"]));
    let second = Member::start(&config(&[first.routes], "", ""));
    second.wait_for_peers(1);
    wait_until("the address in INFO", || {
        let info = second.connect().info;
        info["connect_urls"].as_array()?.contains(&"c.example:99".into()).then_some(())
    });
    // A server with `no_advertise` neither announces its addresses nor shows those of other
    // servers.
    let quiet = Member::start(&config(&[first.routes], "no_advertise: true", ""));
    quiet.wait_for_peers(2);
    let info = support::Wire::open(quiet.routes).info;
    assert!(info.get("connect_urls").is_none(), "{info}");
    let urls = quiet.connect().info["connect_urls"].clone();
    assert!(!urls.to_string().contains("c.example"), "{urls}");
}

#[test]
fn invalid_addresses_fail_startup() {
    for (config, text) in [
        ("cluster { name: C, listen: \"127.0.0.1:-1\", advertise: \"a:b:c\" }", "a:b:c"),
        ("gateway { name: A, listen: \"127.0.0.1:-1\", advertise: \"a:b:c\" }", "a:b:c"),
        ("leafnodes { listen: \"127.0.0.1:-1\", advertise: \"a:b:c\" }", "a:b:c"),
    ] {
        let config = format!("listen: \"127.0.0.1:-1\"\n{config}");
        let (code, output) = Server::launch(Some(&config), &[]).wait_for_exit();
        assert_eq!(code, Some(1), "{config}");
        assert!(output.contains(text), "{output}");
    }
}

#[test]
fn ports_in_use_fail_startup() {
    let taken = TcpListener::bind("127.0.0.1:0").expect("a port");
    let at = taken.local_addr().expect("an address");
    for (config, text) in [
        (format!("cluster {{ name: C, listen: \"{at}\" }}"), "Error listening on router port"),
        (format!("gateway {{ name: A, listen: \"{at}\" }}"), "Error listening on gateway port"),
        (format!("leafnodes {{ listen: \"{at}\" }}"), "Error listening on leafnode port"),
    ] {
        let config = format!("listen: \"127.0.0.1:-1\"\n{config}");
        let (code, output) = Server::launch(Some(&config), &[]).wait_for_exit();
        assert_eq!(code, Some(1), "{config}");
        assert!(output.contains(text), "{output}");
    }
}

#[test]
fn only_the_first_connect_error_reports_attempts_of_a_route_are_logged_as_errors() {
    let config = config(
        &[reserved_address()],
        "connect_backoff: false",
        "debug: true\nconnect_error_reports: 2",
    );
    let member = Member::start(&config);
    let line = member.wait_for_log("Error trying to connect to route (attempt 2)");
    assert!(line.contains("[ERR]"), "{line}");
    let line = member.wait_for_log("Error trying to connect to route (attempt 3)");
    assert!(line.contains("[DBG]"), "{line}");
}
