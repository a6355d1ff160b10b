//! Leafnodes in larger settings: several remotes, clusters on both sides, chains, isolation, limits
//! and reloads.

use crate::leafnodes::{hub, spoke, wait_for_interest, wait_for_leafs};
use crate::script::listening;
use crate::servers::{Member, cluster};
use std::net::SocketAddr;
use support::{Server, Wire, wait_until};

const USERS: &str = "accounts { A { users: [{ user: a, password: p }] }, B { users: [{ user: b, password: p }] } }\n\
                     no_auth_user: a";

/// How many of `count` messages each of these subscribers gets, once all have arrived.
fn shares(publisher: &mut Wire, subject: &str, count: usize, workers: &mut [Wire]) -> Vec<usize> {
    publisher.send(format!("PUB {subject} 1\r\nx\r\n").repeat(count));
    publisher.sync();
    let mut shares = vec![0; workers.len()];
    wait_until(&format!("{count} messages"), || {
        for (share, worker) in shares.iter_mut().zip(workers.iter_mut()) {
            *share += worker.sync().iter().filter(|line| line.starts_with("MSG ")).count();
        }
        (shares.iter().sum::<usize>() >= count).then_some(())
    });
    assert_eq!(shares.iter().sum::<usize>(), count, "{shares:?}");
    shares
}

#[test]
fn the_leafnode_ports_users_and_nkeys_determine_the_account() {
    let key = nkeys::KeyPair::new_user();
    let seed = key.seed().expect("a seed");
    let users = "authorization { users: [{ user: x, password: p, account: A }, { user: y, password: p, account: B }] }";
    for (rules, remotes) in [
        (users.to_owned(), vec![("x:p@", "A", ""), ("y:p@", "B", "")]),
        (
            format!("authorization {{ nkey: {}, account: B }}", key.public_key()),
            vec![("", "B", seed.as_str())],
        ),
        ("authorization { user: z, password: p, account: A }".to_owned(), vec![("z:p@", "A", "")]),
    ] {
        let (hub, at) = hub(&rules, USERS);
        for (user, account, seed) in remotes {
            let nkey = if seed.is_empty() { String::new() } else { format!("nkey: {seed}") };
            let _spoke = spoke(at, &format!("url: \"nats://{user}{at}\"\n{nkey}"), "");
            wait_for_leafs(&hub, 1);
            assert_eq!(hub.monitor("/leafz")["leafs"][0]["account"], account, "{rules}");
            drop(_spoke);
            wait_for_leafs(&hub, 0);
        }
        let _wrong = spoke(at, &format!("url: \"nats://x:wrong@{at}\""), "");
        hub.wait_for_log("Leafnode connection closed: Authentication Failure");
    }
}

#[test]
fn two_accounts_of_one_leafnode_server_may_bind_to_the_same_hub_account() {
    let (hub, at) = hub("", USERS);
    let remote = |account: &str| format!("{{ url: \"nats://a:p@{at}\", account: {account} }}");
    let edge = Server::start(&format!(
        "server_name: edge\nhttp: \"127.0.0.1:-1\"\n{USERS}\nleafnodes {{ remotes: [{}, {}] }}",
        remote("A"),
        remote("B")
    ));
    wait_for_leafs(&hub, 2);
    let login = |user: &str| format!("\"user\":\"{user}\",\"pass\":\"p\"");
    let mut subscribers = [edge.client(&login("a")), edge.client(&login("b"))];
    for wire in &mut subscribers {
        wire.send("SUB foo 1\r\n");
        wire.sync();
    }
    wait_for_interest(&hub, "foo", 2);
    hub.client("").send("PUB foo 1\r\nx\r\n");
    for wire in &mut subscribers {
        assert_eq!(wire.message().0, "MSG foo 1 1");
        wire.expect_nothing();
    }
}

#[test]
fn one_account_may_have_several_hubs_and_passes_messages_between_them() {
    let hubs = [hub("", "server_name: h1"), hub("", "server_name: h2")];
    let remotes: Vec<String> =
        hubs.iter().map(|(_, at)| format!("{{ url: \"nats://{at}\" }}")).collect();
    let edge = Server::start(&format!(
        "server_name: edge\nhttp: \"127.0.0.1:-1\"\nleafnodes {{ remotes: [{}] }}",
        remotes.join(", ")
    ));
    wait_for_leafs(&edge, 2);
    let mut subscriber = edge.client("");
    subscriber.send("SUB foo 1\r\n");
    subscriber.sync();
    for (hub, _) in &hubs {
        wait_for_interest(hub, "foo", 1);
        hub.client("").send("PUB foo 1\r\nx\r\n");
        assert_eq!(subscriber.message().0, "MSG foo 1 1");
    }
    subscriber.expect_nothing();
}

#[test]
fn a_leafnode_fails_over_to_a_discovered_hub() {
    let members = cluster(2, "", "leafnodes { listen: \"127.0.0.1:-1\" }");
    let at = |member: &Member| -> SocketAddr { listening(member, "leafnode") };
    let first = at(&members[0]);
    let edge = spoke(first, "", "server_name: edge");
    wait_for_leafs(&members[0], 1);
    // The second hub was discovered, not configured.
    let mut members = members;
    drop(members.remove(0));
    wait_for_leafs(&members[0], 1);
    let mut subscriber = edge.client("");
    subscriber.send("SUB foo 1\r\n");
    subscriber.sync();
    wait_for_interest(&members[0], "foo", 1);
}

#[test]
fn a_chain_of_leafnodes_passes_interest_and_messages_to_both_ends() {
    let (first, at) = hub("", "server_name: n1");
    let middle = Server::start(&format!(
        "server_name: n2\nhttp: \"127.0.0.1:-1\"\n\
         leafnodes {{ listen: \"127.0.0.1:-1\", remotes: [{{ url: \"nats://{at}\" }}] }}"
    ));
    let last = spoke(listening(&middle, "leafnode"), "", "server_name: n3");
    wait_for_leafs(&middle, 2);
    for (from, to) in [(&first, &last), (&last, &first)] {
        let mut subscriber = to.client("");
        subscriber.send("SUB foo 1\r\n");
        subscriber.sync();
        wait_for_interest(from, "foo", 1);
        from.client("").send("PUB foo 1\r\nx\r\n");
        assert_eq!(subscriber.message().0, "MSG foo 1 1");
        drop(subscriber);
        wait_for_interest(from, "foo", 0);
    }
}

/// A cluster whose servers are all leafnodes of the same hubs gets each message once per
/// subscriber, and members of queue groups share.
#[test]
fn a_leaf_cluster_gets_each_message_once_and_balances_queue_groups() {
    let hubs = cluster(2, "", "leafnodes { listen: \"127.0.0.1:-1\" }");
    let routes =
        Member::start(&crate::servers::config(&[], "", "").replace("name: C,", "name: L,"));
    let (first_route, _seed) = (routes.routes, routes);
    let leafs: Vec<Member> = (0..2)
        .map(|n| {
            let at = listening(&hubs[n], "leafnode");
            let remote = format!("leafnodes {{ remotes: [{{ url: \"nats://{at}\", ignore_discovered_servers: true }}] }}");
            Member::start(&crate::servers::config(&[first_route], "", &remote).replace("name: C,", "name: L,"))
        })
        .collect();
    hubs.iter().for_each(|hub| wait_for_leafs(hub, 1));
    leafs.iter().for_each(|leaf| leaf.wait_for_peers(2));
    let mut all: Vec<Wire> = leafs.iter().map(|leaf| leaf.client("")).collect();
    for wire in &mut all {
        wire.send("SUB foo 1\r\nSUB job q 2\r\n");
        wire.sync();
    }
    for hub in &hubs {
        wait_for_interest(hub, "foo", 1);
        wait_for_interest(hub, "job", 1);
    }
    for leaf in &leafs {
        leaf.wait_for_interest("foo", 1);
        leaf.wait_for_interest("job", 1);
    }
    hubs[0].wait_for_interest("foo", 1);
    hubs[1].wait_for_interest("foo", 1);
    for hub in &hubs {
        let mut publisher = hub.client("");
        publisher.send("PUB foo 1\r\nx\r\n");
        publisher.sync();
        for wire in &mut all {
            assert_eq!(wire.message().0, "MSG foo 1 1");
            wire.expect_nothing();
        }
        let shares = shares(&mut publisher, "job", 200, &mut all);
        assert!(shares.iter().all(|share| *share > 40), "{shares:?}");
    }
}

#[test]
fn an_isolated_leafnode_receives_no_interest_from_other_leafnodes() {
    for (hub_options, remote) in
        [("isolate_leafnode_interest: true", ""), ("", "request_isolation: true")]
    {
        let (hub, at) = hub(hub_options, "server_name: hub");
        let isolated = spoke(at, remote, "server_name: x");
        let other = spoke(at, "", "server_name: y");
        wait_for_leafs(&hub, 2);
        let (mut there, mut here) = (other.client(""), hub.client(""));
        there.send("SUB other 1\r\n");
        there.sync();
        wait_for_interest(&hub, "other", 1);
        here.send("SUB own 1\r\n");
        here.sync();
        wait_for_interest(&isolated, "own", 1);
        wait_for_interest(&isolated, "other", 0);
        assert!(hub.monitor("/leafz").to_string().contains("\"is_isolated\":true"));
    }
}

#[test]
fn a_reconnecting_leafnode_replaces_its_old_connection() {
    let (hub, at) = hub("", "");
    let connect = |wire: &mut Wire| {
        wire.reply_to_pings();
        wire.send(
            "CONNECT {\"name\":\"edge\",\"remote_account\":\"X\",\"server_id\":\"E\"}\r\nPING\r\n",
        );
    };
    let (mut old, mut new) = (Wire::open(at), Wire::open(at));
    connect(&mut old);
    wait_for_leafs(&hub, 1);
    connect(&mut new);
    let error = std::iter::from_fn(|| old.try_line()).find(|line| line.starts_with("-ERR"));
    assert_eq!(error.as_deref(), Some("-ERR 'Duplicate Remote LeafNode Connection'"));
    wait_for_leafs(&hub, 1);
}

#[test]
fn a_reload_adds_removes_and_changes_remotes() {
    let (one, two) = (hub("", "server_name: h1"), hub("", "server_name: h2"));
    let config = |remotes: &[String]| {
        format!(
            "server_name: edge\nhttp: \"127.0.0.1:-1\"\nleafnodes {{ reconnect: \"20ms\", remotes: [{}] }}",
            remotes.join(", ")
        )
    };
    let remote = |at: SocketAddr, more: &str| format!("{{ url: \"nats://{at}\"\n{more} }}");
    let edge = Server::start(&config(&[remote(one.1, "")]));
    let counts = |first: usize, second: usize| {
        wait_for_leafs(&one.0, first);
        wait_for_leafs(&two.0, second);
    };
    counts(1, 0);
    let id = |hub: &Server| hub.monitor("/leafz")["leafs"][0]["id"].clone();
    let before = id(&one.0);
    edge.reload(&config(&[remote(two.1, ""), remote(one.1, "")])).expect("a reload");
    counts(1, 1);
    assert_eq!(id(&one.0), before, "whoever stays is not disturbed");
    edge.reload(&config(&[remote(two.1, "disabled: true"), remote(one.1, "")])).expect("a reload");
    counts(1, 0);
    edge.reload(&config(&[remote(two.1, ""), remote(one.1, "compression: s2_best")]))
        .expect("a reload");
    counts(1, 1);
    wait_until("other compression", || {
        let leafz = edge.monitor("/leafz");
        leafz.to_string().contains("s2_best").then_some(())
    });
    edge.reload(&config(&[remote(two.1, "")])).expect("a reload");
    counts(0, 1);
    edge.reload("http: \"127.0.0.1:-1\"\nserver_name: edge\nleafnodes { reconnect: \"1s\" }")
        .expect("a reload");
    counts(0, 0);
}

#[test]
fn mappings_apply_to_leafnode_messages_and_changes_are_announced() {
    let mapped = |to: &str| {
        format!("{USERS}\nserver_name: hub")
            .replace("A { users", &format!("A {{ mappings {{ foo: {to} }}, users"))
    };
    let config = |to: &str| {
        format!("http: \"127.0.0.1:-1\"\n{}\nleafnodes {{ listen: \"127.0.0.1:-1\" }}", mapped(to))
    };
    let hub = Server::start(&config("bar"));
    let edge = spoke(listening(&hub, "leafnode"), "", "server_name: edge");
    wait_for_interest(&edge, "foo", 1);
    let mut subscriber = hub.client("");
    subscriber.send("SUB bar 1\r\nSUB baz 2\r\n");
    subscriber.sync();
    let mut publisher = edge.client("");
    publisher.send("PUB foo 1\r\nx\r\n");
    assert_eq!(subscriber.message().0, "MSG bar 1 1");
    hub.reload(&config("baz")).expect("a reload");
    wait_until("the other mapping", || {
        publisher.send("PUB foo 1\r\nx\r\n");
        (subscriber.message().0 == "MSG baz 2 1").then_some(())
    });
}

#[test]
fn a_leafnode_can_be_kicked_and_comes_back() {
    let accounts = "accounts { SYS { users: [{ user: s, password: s }] }, A { users: [{ user: a, password: a }] } }\n\
                    system_account: SYS\nno_auth_user: a";
    let (hub, at) = hub("", accounts);
    let _edge = spoke(at, "", "");
    wait_for_leafs(&hub, 1);
    let cid = hub.monitor("/leafz")["leafs"][0]["id"].clone();
    let server_id = hub.monitor("/varz")["server_id"].as_str().expect("an id").to_owned();
    let mut admin = hub.client("\"user\":\"s\",\"pass\":\"s\"");
    let body = format!("{{\"cid\":{cid}}}");
    admin.send(format!(
        "SUB r 1\r\nPUB $SYS.REQ.SERVER.{server_id}.KICK r {}\r\n{body}\r\n",
        body.len()
    ));
    admin.message();
    hub.wait_for_log("Leafnode connection closed: Kicked");
    hub.wait_for_monitor("/leafz", |leafz| {
        leafz["leafnodes"] == 1 && leafz["leafs"][0]["id"] != cid
    });
}

#[test]
fn limits_of_an_account_apply_to_its_leafnodes() {
    let realm = support::realm::Realm::new();
    let mut tenant = support::realm::Tenant::new("T");
    tenant.claims.account.limits.leafnodes = 1;
    let hub = Server::start(&format!(
        "{}\nhttp: \"127.0.0.1:-1\"\nleafnodes {{ listen: \"127.0.0.1:-1\" }}",
        realm.memory(&[&tenant])
    ));
    let at = listening(&hub, "leafnode");
    let edge = |name: &str| {
        let user = tenant.user();
        let seed = user.key.seed().expect("a seed");
        let file = format!(
            "-----BEGIN NATS USER JWT-----\n{}\n------END NATS USER JWT------\n\n\
             -----BEGIN USER NKEY SEED-----\n{seed}\n------END USER NKEY SEED------\n",
            user.jwt
        );
        let path = hub.path(format!("{name}.creds"));
        std::fs::write(&path, file).expect("written");
        spoke(at, &format!("credentials: {path:?}"), &format!("server_name: {name}"))
    };
    let first = edge("x");
    wait_for_leafs(&hub, 1);
    let second = edge("y");
    second.wait_for_log("maximum account active connections exceeded");
    wait_for_leafs(&hub, 1);
    drop(first);
    wait_for_leafs(&second, 1);
}
