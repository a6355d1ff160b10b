//! The system account across several servers: responses, events, and limits that are counted
//! cluster-wide.

use crate::cross_server_accounts::{ACCOUNTS, Way, client, pair, wait_for_system_interest};
use crate::script::listening;
use crate::servers::{Member, cluster};
use serde_json::Value;
use std::collections::BTreeSet;
use support::{Server, Wire, wait_until};

fn responses(asks: &mut Wire, subject: &str, body: &str, count: usize) -> Vec<Value> {
    asks.send(format!("PUB {subject} inbox {}\r\n{body}\r\n", body.len()));
    (0..count).map(|_| serde_json::from_slice(&asks.message().1).expect("JSON")).collect()
}

#[test]
#[ignore = "long"]
fn every_server_answers_a_ping_request() {
    for way in [Way::Route, Way::Gateway, Way::Below, Way::Above] {
        let [here, there] = pair(way, ACCOUNTS);
        let mut asks = client(&here, "sys");
        asks.send("SUB inbox 1\r\n");
        asks.sync();
        let login = "\"user\":\"sys\",\"pass\":\"p\"";
        crate::script::wait_until_reached(&there, login, "inbox", &mut asks);
        wait_for_system_interest(&here, &there);
        let ping = "$SYS.REQ.SERVER.PING";
        let names: BTreeSet<String> = [&here, &there]
            .map(|server| {
                server.monitor("/varz")["server_name"].as_str().expect("a name").to_owned()
            })
            .into();
        for service in
            ["", ".VARZ", ".CONNZ", ".ROUTEZ", ".GATEWAYZ", ".LEAFZ", ".SUBSZ", ".HEALTHZ", ".IDZ"]
        {
            let all = responses(&mut asks, &format!("{ping}{service}"), "", 2);
            let name = |response: &Value| {
                let named = if service == ".IDZ" { response } else { &response["server"] };
                named["name"].as_str().unwrap_or_default().to_owned()
            };
            let found: BTreeSet<String> = all.iter().map(name).collect();
            assert_eq!(found, names, "{way:?} {service}");
        }
        // Address a single server.
        let id = there.monitor("/varz")["server_id"].as_str().expect("an id").to_owned();
        let one = responses(&mut asks, &format!("$SYS.REQ.SERVER.{id}.VARZ"), "", 1);
        assert_eq!(one[0]["data"]["server_id"], id.as_str(), "{way:?}");
        let filter =
            format!("{{\"server_name\":\"{}\"}}", one[0]["server"]["name"].as_str().unwrap());
        let one = responses(&mut asks, &format!("{ping}.VARZ"), &filter, 1);
        assert_eq!(one[0]["data"]["server_id"], id.as_str(), "{way:?}");
        asks.expect_nothing();
    }
}

#[test]
fn system_events_reach_subscribers_on_other_servers() {
    for way in [Way::Route, Way::Gateway, Way::Below] {
        let [here, there] = pair(way, ACCOUNTS);
        let mut hears = client(&here, "sys");
        hears.send("SUB $SYS.ACCOUNT.B.> 1\r\n");
        hears.sync();
        let subjects = wait_until("events of the other server", || {
            drop(client(&there, "b"));
            let lines = hears.sync().into_iter().filter(|line| line.starts_with("MSG $SYS"));
            let subjects: BTreeSet<String> =
                lines.map(|line| line.split(' ').nth(1).unwrap_or_default().to_owned()).collect();
            (subjects.len() >= 3).then_some(subjects)
        });
        for event in ["CONNECT", "DISCONNECT", "SERVER.CONNS"] {
            assert!(subjects.contains(&format!("$SYS.ACCOUNT.B.{event}")), "{way:?}: {subjects:?}");
        }
    }
}

#[test]
fn varz_counts_the_other_servers_as_remotes() {
    let members = cluster(3, "", "");
    for member in &members {
        wait_until("the others", || {
            let system = member.monitor("/varz")["remotes"].clone();
            (system == 2).then_some(())
        });
    }
}

/// Account limits come from claims. A server that the test plays reports its connections.
fn limited() -> (support::realm::Realm, support::realm::Tenant) {
    let realm = support::realm::Realm::new();
    let mut tenant = support::realm::Tenant::new("T");
    tenant.claims.account.limits.connections = 3;
    (realm, tenant)
}

#[test]
fn connections_to_all_servers_count_for_the_limit_of_an_account() {
    let (realm, tenant) = limited();
    let config = |routes: &str| {
        format!(
            "{}\nhttp: \"127.0.0.1:-1\"\ncluster {{ name: C, listen: \"127.0.0.1:-1\", routes: [{routes}] }}",
            realm.memory(&[&tenant])
        )
    };
    let first = Server::start(&config(""));
    let at = listening(&first, "route");
    let second = Server::start(&config(&format!("\"nats://{at}\"")));
    first.wait_for_monitor("/varz", |varz| varz["remotes"] == 1);
    let user = tenant.user();
    let mut kept: Vec<Wire> = (0..3).map(|_| user.accepted(&first)).collect();
    // As soon as the second server has learnt of these connections, the account is at its limit. A
    // login that succeeds earlier makes the first server close one of the connections, which the
    // test must then replace.
    let is_in = |wire: &mut Wire| std::iter::from_fn(|| wire.try_line()).any(|line| line == "PONG");
    wait_until("the limit to hold on the other server", || {
        kept.retain_mut(|wire| {
            wire.send("PING\r\n");
            is_in(wire)
        });
        if kept.len() < 3 {
            let mut wire = user.login(&first);
            if is_in(&mut wire) {
                kept.push(wire);
            }
            return None;
        }
        let mut wire = user.login(&second);
        let line = wire.try_line().unwrap_or_default();
        line.contains("maximum account active connections exceeded").then_some(())
    });
    drop(kept.pop());
    wait_until("room on the other server", || is_in(&mut user.login(&second)).then_some(()));
}

#[test]
fn claims_pushed_to_one_server_reach_all_servers() {
    let realm = support::realm::Realm::new();
    let tenant = support::realm::Tenant::new("T");
    let config = |kind: &str, routes: &str| {
        let limits =
            if kind == "full" { "interval: \"1s\", allow_delete: true" } else { "limit: 100" };
        format!(
            "{}resolver {{ type: {kind}, dir: jwt, {limits} }}\n{}http: \"127.0.0.1:-1\"\n\
             cluster {{ name: C, listen: \"127.0.0.1:-1\", routes: [{routes}] }}",
            realm.head(),
            realm.preload(&[&realm.system])
        )
    };
    let first = Server::start(&config("full", ""));
    let mut admin = realm.admin(&first);
    admin.push(&realm, &tenant);
    let route = format!("\"nats://{}\"", listening(&first, "route"));
    // One server stores all claims, and fetches those that existed before it joined. The other
    // requests claims on demand.
    let second = Server::start(&config("full", &route));
    let third = Server::start(&config("cache", &route));
    for server in [&second, &third] {
        server.wait_for_monitor("/varz", |varz| varz["remotes"] == 2);
        wait_until("the user is let in", || {
            let mut wire = tenant.user().login(server);
            (wire.try_line().as_deref() == Some("PONG")).then_some(())
        });
    }
    // What is pushed to one server later reaches the others.
    let later = support::realm::Tenant::new("L");
    let subject = format!("$SYS.REQ.ACCOUNT.{}.CLAIMS.UPDATE", later.id());
    let token = realm.token(&later);
    admin.wire.send(format!("PUB {subject} answers.1 {}\r\n{token}\r\n", token.len()));
    admin.wire.sync();
    for server in [&second, &third] {
        wait_until("the user of the later one is let in", || {
            let mut wire = later.user().login(server);
            (wire.try_line().as_deref() == Some("PONG")).then_some(())
        });
    }
}

#[test]
fn mappings_may_apply_to_one_cluster_only() {
    let mappings = "mappings { foo: [{ destination: here, weight: 100%, cluster: C },\n\
                                     { destination: elsewhere, weight: 100% }] }";
    for (name, expected) in [("C", "here"), ("D", "elsewhere")] {
        let config = crate::servers::config(&[], "", mappings);
        let member = Member::start(&config.replace("name: C,", &format!("name: {name},")));
        let mut client = member.client("");
        client.send("SUB * 1\r\nPUB foo 1\r\nx\r\n");
        assert_eq!(client.message().0, format!("MSG {expected} 1 1"));
    }
}

#[test]
fn the_ports_file_has_the_port_for_routes() {
    let member = Member::start(&crate::servers::config(&[], "", "ports_file_dir: \".\""));
    let ports: Value = wait_until("the file", || {
        let mut paths =
            std::fs::read_dir(member.dir.path()).ok()?.filter_map(|e| Some(e.ok()?.path()));
        let path = paths.find(|path| path.extension().is_some_and(|e| e == "ports"))?;
        serde_json::from_str(&std::fs::read_to_string(path).ok()?).ok()
    });
    assert_eq!(ports["cluster"][0], format!("nats://{}", member.routes));
}
