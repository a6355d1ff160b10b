//! How routes form a cluster, and what crosses them. The scripts are explained in
//! [`crate::topology`].

use crate::topology::{for_each, run};

#[test]
fn clients_learn_the_cluster_name_and_the_advertised_addresses() {
    run(r#"start A cluster=C {client_advertise: "a:4222"}
        open a A.client
        a? cluster=C
        a: CONNECT {"protocol":1,"verbose":false}~PING~
        a~ PONG
        start B D cluster=C:A {client_advertise: "shared:4222"}
        a? connect_urls.*#2 connect_urls~shared:4222
        peers A=2
        kill B
        peers A=1
        open a A.client
        a? connect_urls.*#2 connect_urls~shared:4222
        # A client on the wrong port is told the right one.
        open x A.route
        x? connect_urls.0=a:4222
        x: CONNECT {"lang":"go"}~
        x~ -ERR 'attempted to connect to route port'
        start N cluster=
        open n N.client
        n? cluster"#);
}

#[test]
fn a_gossiped_server_is_dialed_at_its_advertised_address_with_retries() {
    run(r#"start A cluster=C
        start B cluster=C:A{connect_retries: 5}
        peers A=1
        start D cluster=C:A{advertise: "<E.route>"}
        log B Error trying to connect to route (attempt 1)
        start E cluster=C
        see E /routez routes.[remote_name:B]"#);
}

#[test]
#[ignore = "long"]
fn a_configured_cluster_name_replaces_a_generated_one() {
    for_each(
        &["AAAA | | AAAA", " | ZZZZZZZZZZZZZZZZZZZZZZZZZZZZZ | ZZZZ"],
        "start A cluster=%1{pool_size: 5, accounts: [X, Y]} accounts=X,Y
        start B cluster=%2:A{pool_size: 5, accounts: [X, Y]} accounts=X,Y
        routes A,B=8
        see A /varz cluster.name~%3
        see B /varz cluster.name~%3",
    );
    run("start A cluster=
        start B D E cluster=:A
        peers A,B,D,E=3
        sub s E foo
        pub B foo => s");
}

#[test]
fn a_route_is_refused_for_a_duplicate_server_name_or_id_or_as_a_duplicate_connection() {
    run(
        r#"start A cluster=C{authorization { user: r, password: low_tide_9 }} {debug: true, trace: true}
        start B cluster=C:r:low_tide_9@A name=A
        log A Remote server has a duplicate name
        kill B
        let hello CONNECT {"user":"r","pass":"low_tide_9","cluster":"C"}~
        open x A.route
        x: %hello
        x: INFO {"server_id":"<A.id>"}~
        x.
        open r A.route
        r: %hello
        r: INFO {"server_id":"R"}~RS+ $G foo~
        interest A foo 1
        open x A.route
        x: %hello
        x: INFO {"server_id":"R"}~RS+ $G foo~
        x.
        client a A
        a> PUB foo 2|ok
        r< RMSG $G foo 2|ok
        r=
        nolog A low_tide_9
        start D cluster=C:r:low_tide_9@A
        routes D=4
        signal D TERM
        log A Router connection closed: Client Closed"#,
    );
}

#[test]
fn a_route_handshake_sends_info_when_accepting_and_connect_when_soliciting() {
    run(r#"listen P
        start A cluster=C:r@P{pool_size: -1, authorization { user: r, password: p, timeout: 0.2 }}
        open x A.route
        x? server_id=<A.id> port=<A.route.port> proto>1 nonce headers=true lnoc=true lnocu=true auth_required=true
        x~ -ERR 'Authentication Timeout'
        x.
        routes A=0
        accept r P {"server_id":"R"}
        r? user=r pass=p name=<A.id> cluster=C
        r? server_id=<A.id>
        r> RS+ $G foo
        client a A
        a> PUB foo 2|ok
        r< RMSG $G foo 2|ok"#);
}

#[test]
#[ignore = "long"]
fn servers_that_all_dial_each_other_end_with_one_route_pool_per_pair_marked_as_configured() {
    for_each(
        &["pool_size: -1 | 2", "pool_size: 1, accounts: [X] | 6", "pool_size: 5 | 12"],
        "start A B D cluster=C:A,B,D{%1} accounts=X
        routes A,B,D=%2
        see A /routez routes.*.did_solicit=true routes.*.is_configured=true
        see B /routez routes.*.did_solicit=true routes.*.is_configured=true
        see D /routez routes.*.did_solicit=true routes.*.is_configured=true
        routes A,B,D=%2
        each A B D: sockets %_ %2",
    );
}

#[test]
#[ignore = "long"]
fn chain_and_seed_topologies_form_a_full_mesh_and_shut_down_cleanly() {
    for_each(
        &["B | D |", "A | A |", "B | D | %tls"],
        "start A cluster=C{%3}
        start B cluster=C:A{%3}
        start D cluster=C:%1{%3}
        start E cluster=C:%2{%3}
        routes A,B,D,E=12
        see A /routez routes.*.last_activity
        sub b B foo
        sub d D foo
        sub a A foo
        pub E foo => a b d
        signal B TERM
        signal D TERM
        signal E TERM
        log E Server Exiting
        routes A=0",
    );
}

#[test]
#[ignore = "long"]
fn reloading_the_route_list_joins_and_leaves_clusters() {
    for_each(
        &["pool_size: -1, compression: off", "accounts: [X], compression: s2_fast"],
        "let rest accounts=X
        start A D cluster=C{%1} %rest
        start B cluster=C:A{%1} %rest
        start E cluster=C:D{%1} %rest
        peers A,B,D,E=1
        reload B cluster=C:A,D{%1} %rest
        peers A,B,D,E=3
        see B /varz cluster.urls.*#2 cluster.urls~<D.route>
        sub s E/x foo
        pub A/x foo => s",
    );
    run("start A D cluster=C
        start B cluster=C:A
        sub s B foo
        pub A foo => s
        kill A
        reload B cluster=C:D
        pub D foo => s
        start A cluster=C
        reload B cluster=C
        routes A,B,D=0
        see B /varz cluster.urls.*#0");
}

#[test]
#[ignore = "long"]
fn the_system_account_and_pinned_accounts_have_routes_of_their_own() {
    for_each(
        &[
            " | | 8 | routes.[account:$SYS]#2",
            "accounts: [X, \"$SYS\"] | | 10 | routes.[account:$SYS]#2 routes.[account:X]#2",
            "accounts: [X] | system_account: Y | 10 | routes.[account:Y]#2 routes.[account:X]#2",
            "pool_size: 5 | no_sys_acc: true | 10 | routes.*.account#0",
        ],
        "start A cluster=C{%1} accounts=X,Y {%2} {ping_interval: \"50ms\", ping_max: 1000}
        start B D cluster=C:A{%1} accounts=X,Y {%2}
        routes A,B,D=%3
        see A /routez %4 routes.*.rtt#%3 routes.*.start routes.*.uptime routes.*.idle
        see D /routez %4
        see B /varz remotes=2 routes=%3
        see A /connz num_connections=0",
    );
}

#[test]
fn a_seed_server_without_route_pooling_can_be_replaced_by_one_with_pooling() {
    run("start A cluster=C{pool_size: -1} accounts=X,Y
        start B D cluster=C:A{accounts: [X]} accounts=X,Y
        routes A=2 B,D=6
        sub a A/x foo
        sub b B/x foo
        sub y A/y foo
        sub z D/y foo
        pub D/x foo => a b
        pub A/x foo => a b
        pub B/y foo => y z
        start A cluster=C{accounts: [X]} accounts=X,Y
        routes A,B,D=10
        pub A/x foo => b");
}

#[test]
#[ignore = "long"]
fn lost_routes_come_back_whether_configured_or_gossiped() {
    run(r#"start A cluster=C{accounts: [X]} accounts=X,Y
        start B cluster=C:localhost!A{accounts: [X], connect_retries: 3} accounts=X,Y
        peers A=1
        line P D.route
        start D cluster=C:A{accounts: [X], advertise: "<P.route>"} accounts=X,Y
        routes A,B,D=10
        sub x D/x foo
        sub y D/y foo q
        sub z A/y foo q
        cut P
        pub B/x foo => x
        routes A,B,D=10
        restart A
        routes A,B,D=10
        sub z A/y foo q
        pub B/y foo => y+z
        pub A/x foo => x"#);
}

#[test]
fn wrong_pinned_accounts_and_passwords_are_logged() {
    let hash = bcrypt::hash("p", 4).expect("a hash");
    for_each(
        &[&hash],
        r#"fail A cluster=C{accounts: [X, Y, X]} accounts=X,Y => duplicate
        start A cluster=C{accounts: [X], authorization { user: r, password: "%1" }} accounts=X,Y
        start B cluster=C:r:wrong@A{accounts: [Y]} accounts=X,Y
        log A Authentication Failure
        routes A=0
        reload B cluster=C:r@A{accounts: [Y]} accounts=X,Y
        log A No route for account "Y"
        peers A=1
        start D cluster=C:r@A{accounts: [X]} accounts=X,Y
        sub s D/x foo
        pub A/x foo => s"#,
    );
}

#[test]
#[ignore = "long"]
fn accounts_stay_apart_on_pools_of_any_size_and_on_pinned_routes() {
    for_each(
        &["accounts: [X] | 9 | 10", "accounts: [X, Y] | 11 | 12"],
        "let imports {imports: [{ stream: { account: X, subject: news } }]}
        let accounts account=X{exports: [{ stream: news }]} accounts=Y,Z%imports {no_sys_acc: true}
        start A cluster=C{pool_size: 3, %1} %accounts
        start B cluster=C:A{pool_size: 2, %1} %accounts
        start D cluster=C:A{pool_size: 4, %1} %accounts
        routes A,B=%2 D=%3
        sub x A/x foo
        sub y A/y foo q
        sub z D/y foo q
        pub B/x foo => x
        pub B/y foo => y+z
        unsub y
        pub B/y foo => z
        pub D/x foo => x
        close x
        close z
        interest B foo 0
        sub y B/y news
        sub z B/z news
        pub A/x news => y z
        unsub y
        unsub z
        interest A news 0",
    );
}

#[test]
fn route_interest_is_removed_on_unsub_auto_unsub_and_disconnect() {
    run("start A cluster=C accounts=X
        client a A/x
        a> SUB foo 1
        a> SUB foo 1
        a> SUB foo q 2
        a> SUB foo q 3
        a> SUB once 4
        a> UNSUB 4 1
        a> SUB limited 5
        a> UNSUB 5 1
        route r A {}
        r< RS+ X foo
        r< RS+ X foo q 2
        r< RS+ X once
        r< RS+ X limited
        start B cluster=C:A accounts=X
        interest B foo 2
        a> UNSUB 1
        r< RS- X foo
        a> PUB once 1|x
        r< RS- X once
        interest B once 0
        client a A/x
        interest B foo 0
        interest B limited 0");
}

#[test]
fn requests_reach_one_queue_member_and_messages_are_balanced_by_weight() {
    run("start A cluster=C {no_sys_acc: true}
        start B cluster=C:A {no_sys_acc: true}
        routes A,B=3
        client a A
        client b B
        a> SUB count 1
        interest B count 1
        b> PUB count 5|hello
        a< MSG count 1 5|hello
        see A /varz in_msgs=1 in_bytes=5 out_msgs=1 out_bytes=5
        see B /varz in_msgs=1 in_bytes=5 out_msgs=1 out_bytes=5
        sub many A job q *9
        sub one B job q
        pub B job => one+many@90
        ask A job => one|many
        ask B job => one|many
        close many
        interest B job 0
        ask A job => one
        start D cluster=C:A {no_sys_acc: true, no_header_support: true}
        client d D
        d> SUB foo q 1
        interest B foo 1
        b> HPUB foo reply 17 19|NATS/1.0~K:V~~ok
        d< MSG foo 1 reply 2|ok");
}

#[test]
#[ignore = "long"]
fn many_subscriptions_and_groups_reach_a_new_server_whatever_max_pending_is() {
    let mut topology = crate::topology::Topology::default();
    topology.run("start A cluster=C {max_pending: 65536, max_payload: 1024, no_sys_acc: true}");
    let [mut leaves, mut stays] = [(); 2].map(|()| topology.server("A").client(""));
    let lines = |count: usize, line: fn(usize) -> String| (0..count).map(line).collect::<String>();
    leaves.send(lines(20_000, |n| format!("SUB foo.{n} {n}\r\n")));
    leaves.sync();
    topology.run("start B cluster=C:A {no_sys_acc: true}\nsee B /varz subscriptions=20000");
    // One client takes over the subjects while the other gives them up.
    std::thread::scope(|scope| {
        scope.spawn(|| leaves.send(lines(20_000, |n| format!("UNSUB {n}\r\n"))));
        stays.send(lines(10_000, |n| format!("SUB foo.{n} {n}\r\n")));
    });
    stays.send(lines(100, |n| format!("SUB job group{n} q{n}\r\n")));
    leaves.sync();
    stays.sync();
    topology.run("see B /varz subscriptions=10100\nsee A /varz slow_consumers=0");
    topology.server("B").client("").send("PUB job 0\r\n\r\n");
    let members: std::collections::BTreeSet<String> = (0..100).map(|_| stays.message().0).collect();
    assert_eq!(members.len(), 100);
    stays.expect_nothing();
}

#[test]
fn the_response_of_an_imported_service_reaches_a_subscriber_on_any_server() {
    run(r#"let accounts account=X{exports: [{ service: "svc.*", accounts: [Y] }]} \
            account=Y{imports: [{ service: { account: X, subject: "svc.y" }, to: ask }]}
        start A cluster=C %accounts
        start B D cluster=C:A %accounts
        routes A,B,D=8
        sub s A/x svc.* q
        ask B/y ask => s:svc.y
        ask A/y ask => s:svc.y
        close s
        interest B svc.* 0
        # The client that waits for the answer is on a third server, and in a queue group.
        client x A/x
        client y B/y
        client z D/y
        x> SUB svc.y 1
        z> SUB inbox q 1
        interest B svc.y 1
        interest B inbox 1
        y> PUB ask inbox 1|?
        answer x ok
        z< MSG inbox 1 2|ok
        y> PUB ask _R_.x 1|?
        y< -ERR 'Permissions Violation for Publish with Reply of "_R_.x"'
        y> PUB ask $JS.ACK.x@admin 1|?
        y< -ERR 'Permissions Violation for Publish with Reply of "$JS.ACK.x@admin"'"#);
}

#[test]
fn a_request_with_headers_reaches_both_accounts_unchanged_over_compressed_routes() {
    run(r#"let accounts account=X{exports: [{ service: "svc.>" }]} \
            account=Y{imports: [{ service: { account: X, subject: "svc.>" } }]}
        start A cluster=C{compression: s2_fast} %accounts
        start B cluster=C:A{compression: s2_fast} %accounts
        sub x B/x svc.>
        sub y B/y svc.>
        pub A/y +svc.a => x y
        client a A/y
        client b B/y
        b> SUB svc.b 1
        interest A svc.b 1
        a> HPUB svc.b 40 47|NATS/1.0~Nats-Request-Info: {}~Z:9~~{"a":1}
        b< HMSG svc.b 1 40 47|NATS/1.0~Nats-Request-Info: {}~Z:9~~{"a":1}
        event x a=1 _header~Z:9 _header~"acc":"Y""#);
}

#[test]
fn route_permissions_apply_on_both_the_soliciting_and_the_accepting_side() {
    for_each(
        &["cluster=C{%rules} | cluster=C:A | A | B", "cluster=C | cluster=C:A{%rules} | B | A"],
        r#"let rules permissions { import: foo, export: { allow: "*", deny: [foo, nats] } }
        start A %1
        start B %2
        sub inside %3 bat
        sub inside - foo
        sub outside %4 foo
        sub outside - bar
        pub %3 bar => outside
        pub %4 foo => inside outside
        pub %3 foo => inside
        pub %4 bat =>
        see %3 /routez import.allow.0=foo export.allow.0=* export.deny.*#2
        see %4 /routez routes.0.import.allow.0=foo routes.0.export.deny.1=nats"#,
    );
    for_each(
        &["import: { deny: foo } | | s", "export: { allow: bar } | t |"],
        "start A cluster=C{authorization { user: r, password: p, permissions { %1 } }}
        start B cluster=C:r@A
        sub t A foo
        sub t - bar
        sub s B foo
        sub s - bar
        pub A bar => s t
        pub B bar => s t
        pub A foo => t %3
        pub B foo => s %2",
    );
}

#[test]
#[ignore = "long"]
fn each_pair_of_servers_agrees_on_its_own_compression() {
    run(r#"start A cluster=C{pool_size: -1, compression: accept}
        start B cluster=C:A{pool_size: -1, compression: on}
        start D cluster=C:A{pool_size: -1, compression: better}
        start E cluster=C:A{pool_size: -1, compression: best}
        start F cluster=C:A{pool_size: -1, compression: off}
        start G cluster=C:A{pool_size: -1, compression: "not supported"}
        routes A,B,D,E,F,G=5
        let to routes.[remote_name:
        see A /routez %toB].compression=s2_fast %toD].compression=s2_better %toE].compression=s2_best \
            %toF].compression=off %toG].compression='not supported'
        see B /routez %toA].compression=s2_fast %toD].compression=s2_fast %toE].compression=s2_fast %toF].compression=off
        see E /routez %toA].compression=s2_best %toB].compression=s2_best %toG].compression='not supported'
        see F /routez %toA].compression=off %toD].compression=off
        sub a A foo
        sub b B foo
        sub d D foo
        sub e E foo
        sub f F foo
        sub g G foo
        pub A +foo => a b d e f g
        pub E +foo => a b d e f g
        pub G +foo => a b d e f g"#);
}

#[test]
fn a_ping_before_the_first_info_does_not_stop_the_pool_from_filling() {
    run(r#"listen P
        start A cluster=C:P{compression: off} {no_sys_acc: true}
        accept r P
        r~ CONNECT
        r: PING~
        r~ PONG
        r: PONG~INFO {"server_id":"R","cluster":"C","proto":1,"route_pool_size":3}~
        r~ INFO
        r=
        r=
        accept s P
        s~ CONNECT"#);
}

#[test]
fn routes_listen_on_ipv6() {
    if std::net::TcpListener::bind("[::1]:0").is_ok() {
        run(r#"start A {cluster { name: C, listen: "[::1]:<A.route.port>" }}
            start B {cluster { name: C, listen: "[::1]:<B.route.port>", routes: ["nats://[::1]:<A.route.port>"] }}
            start D {cluster { name: C, listen: "[::1]:<D.route.port>", routes: ["nats://[::1]:<A.route.port>"] }}
            peers A,B,D=2"#);
    }
}

#[test]
fn a_lame_duck_server_is_removed_from_the_connect_urls_of_tcp_and_websocket_clients() {
    run(r#"start A cluster=C websocket{advertise: "a:1"}
        start B cluster=C:A websocket{advertise: "b:1"}
        start D cluster=C:A websocket{advertise: "d:1"}
        peers A,B,D=2
        let key Sec-WebSocket-Key: dGhlIHNhbXBsZSBub25jZQ==~Sec-WebSocket-Version: 13
        let upgrade GET / HTTP/1.1~Host: x~Upgrade: websocket~Connection: Upgrade~%key~~
        open w A.ws
        w: %upgrade
        w? connect_urls.*#3 connect_urls~b:1 connect_urls~d:1
        open a A.client
        a: CONNECT {"protocol":1,"verbose":false}~PING~
        a~ PONG
        client d D
        signal D USR2
        a? connect_urls.*#2 connect_urls~<B.client> ldm#0
        open w A.ws
        w: %upgrade
        w? connect_urls.*#2 connect_urls~b:1
        signal A USR2
        a? connect_urls.*=<B.client> ldm=true
        open b B.client
        b: CONNECT {"protocol":1,"verbose":false}~PING~
        b? connect_urls.*=<B.client>"#);
}

#[test]
fn varz_shows_how_links_are_configured() {
    let mut topology = crate::topology::Topology::default();
    topology.run(r#"let secure tls { %cert, %ca, timeout: 1.5, verify: true }
        start A accounts=SYS,X {ports_file_dir: ".", %secure} websocket{%secure} \
            cluster=C:B{authorization { user: r, password: p, timeout: 1 }, %secure} \
            gateway=C:C/D,Y/user@E{advertise: "me:1", connect_retries: 1, %secure} \
            hub{authorization { timeout: 1 }, %secure} remote=user@F{account: X, tls { timeout: 1 }}
        see A /varz tls_timeout=1.5 tls_verify=true tls_cert_not_after websocket.tls_cert_not_after
        see A /varz cluster.name=C cluster.addr=127.0.0.1 cluster.cluster_port=<A.route.port> cluster.auth_timeout=1 \
            cluster.urls.*=<B.route> cluster.pool_size=3 cluster.tls_timeout=1.5 cluster.tls_required=true \
            cluster.tls_verify=true cluster.tls_cert_not_after
        see A /varz gateway.name=C gateway.port=<A.gateway.port> gateway.advertise=me:1 gateway.connect_retries=1 \
            gateway.gateways.[name:C].urls.*=<D.gateway> gateway.gateways.[name:Y].urls.*=<E.gateway> \
            gateway.tls_timeout=1.5 gateway.tls_required=true gateway.tls_verify=true gateway.tls_cert_not_after
        see A /varz leaf.port=<A.leaf.port> leaf.auth_timeout=1 leaf.tls_timeout=1.5 leaf.tls_required=true \
            leaf.tls_verify=true leaf.tls_cert_not_after leaf.remotes.0.local_account=X leaf.remotes.0.tls_timeout=1 \
            leaf.remotes.0.urls.*=<F.leaf>"#);
    let directory = topology.server("A").dir.path();
    let ports: serde_json::Value = support::wait_until("the ports file", || {
        let mut paths = std::fs::read_dir(directory).ok()?.filter_map(|e| Some(e.ok()?.path()));
        let path = paths.find(|path| path.extension().is_some_and(|e| e == "ports"))?;
        serde_json::from_slice(&std::fs::read(path).ok()?).ok()
    });
    for (key, scheme) in
        [("nats", "tls"), ("monitoring", "http"), ("cluster", "tls"), ("websocket", "wss")]
    {
        assert!(ports[key][0].as_str().is_some_and(|url| url.starts_with(scheme)), "{ports}");
    }
}

#[test]
fn requests_of_concurrent_clients_keep_their_headers_and_bodies_over_compressed_routes() {
    let mut topology = crate::topology::Topology::default();
    topology.run(
        "start A B cluster=C:A{compression: s2_fast} account=X{exports: [{ service: svc }]} \
            account=Y{imports: [{ service: { account: X, subject: svc } }]}",
    );
    let client = |at: &str, user: &str| {
        topology.server(at).client(&format!(r#""headers":true,"user":"{user}","pass":"p""#))
    };
    let (mut service, mut watcher) = (client("B", "x"), client("B", "y"));
    let publishers = [0, 1, 2, 3].map(|n| (n * 100, client("A", "y")));
    service.send("SUB svc 1\r\n");
    watcher.send("SUB svc 1\r\n");
    topology.run("interest A svc 2");
    let header =
        |n: usize| format!("NATS/1.0\r\nA: {n}\r\nNats-Request-Info: {{}}\r\nZ: {n}\r\n\r\n");
    let message = |n: usize| header(n) + &format!("{n:30}").repeat(n);
    std::thread::scope(|scope| {
        for (first, mut wire) in publishers {
            scope.spawn(move || {
                for n in first..first + 100 {
                    let message = message(n);
                    wire.send(format!(
                        "HPUB svc {} {}\r\n{message}\r\n",
                        header(n).len(),
                        message.len()
                    ));
                }
                wire.sync();
            });
        }
        scope.spawn(|| (0..400).for_each(|_| drop(service.message())));
        let got: std::collections::BTreeSet<_> = (0..400).map(|_| watcher.message().1).collect();
        assert!((0..400).all(|n| got.contains(message(n).as_bytes())));
    });
}

/// `A` reaches `B` by gossip through `Q` while its configured route through `P` hangs. That route
/// then becomes a duplicate.
#[test]
#[ignore = "long"]
fn every_pool_connection_of_a_gossiped_route_reconnects_after_it_becomes_a_configured_route() {
    run(r#"start S cluster=C
        each P Q: line %_ B.route
        hold P
        start A cluster=C:S,localhost!P
        routes A=4
        start B cluster=C:S{advertise: "<Q.route>"}
        routes A,B=8
        see A /routez routes.[remote_name:B].is_configured=false
        pass P
        see A /routez routes.[is_configured:true].remote_name#8
        kill S
        routes A=4
        remember A
        sub s B echo
        each 1..4: cut Q 1; ask A echo => s; routes A,B=4
        new A"#);
}
