//! How servers of a cluster find each other, and what their pools of routes carry.

use crate::topology::{Topology, for_each, run};

#[test]
#[ignore = "long"]
fn only_routes_to_servers_in_the_configuration_count_as_configured() {
    for_each(
        &["A | B |", "B | A |", "A | B | %tls", "A | B | authorization { user: r, password: p }"],
        "start A cluster=C{%3}
        start B cluster=C:r@A{%3}
        sub s B foo
        start D cluster=C:r@%1{%3}
        routes A,B,D=8
        see A /routez routes.*.is_configured=false routes.*.last_activity#8
        see B /routez routes.[remote_name:A].is_configured=true \
            routes.[remote_name:D].is_configured=false
        see D /routez routes.[remote_name:%1].is_configured=true \
            routes.[remote_name:%2].is_configured=false
        pub D foo => s",
    );
}

#[test]
#[ignore = "long"]
fn the_mesh_forms_again_each_time_servers_rejoin_the_seed() {
    for_each(
        &["A | A", "B | D"],
        "start A cluster=C
        each 1..3: start B cluster=C:A; start D cluster=C:%1; start E cluster=C:%2; \
            routes A,B,D,E=12; see A /routez routes.*.is_configured=false; \
            see E /routez routes.[remote_name:%2].is_configured=true \
            routes.[is_configured:true]#4; kill B D E; routes A=0",
    );
}

/// Each server has all its routes to the seed before the next server starts. The seed announces
/// every route, so two servers that join at the same time would learn of each other, and a race
/// would decide how often they dial each other simultaneously.
#[test]
#[ignore = "long"]
fn ten_servers_join_a_seed_without_duplicate_routes() {
    for (pool, routes) in [("pool_size: -1", 1), ("pool_size: 2", 3)] {
        for compression in ["off", "s2_fast"] {
            let mut servers = Topology::default();
            servers.set("words", format!("{pool}, compression: {compression}"));
            servers.run("start S cluster=C{%words}");
            for n in 0..10 {
                let at_seed = (n + 1) * routes;
                servers.run(&format!(
                    "start N{n} cluster=C:S{{%words}}
                    sub s{n} N{n} foo
                    routes S={at_seed}"
                ));
            }
            servers.set("routes", (10 * routes).to_string()).run(
                "let all S,N0,N1,N2,N3,N4,N5,N6,N7,N8,N9
                routes %all=%routes
                pub S foo => s0 s1 s2 s3 s4 s5 s6 s7 s8 s9
                nolog %all Duplicate Route",
            );
        }
    }
}

#[test]
#[ignore = "long"]
fn clusters_of_three_and_two_servers_merge_when_a_reload_adds_a_route() {
    for_each(
        &[
            "pool_size: -1, compression: off | 4",
            "pool_size: -1, compression: s2_fast | 4",
            "compression: off | 16",
            "accounts: [X], compression: s2_fast | 20",
        ],
        "start A E cluster=C{%1} accounts=X
        start B D cluster=C:A{%1} accounts=X
        start F cluster=C:E{%1} accounts=X
        peers A,B,D=2 E,F=1
        reload D cluster=C:A,E{%1} accounts=X
        routes A,B,D,E,F=%2",
    );
}

#[test]
#[ignore = "long"]
fn servers_that_all_dial_each_other_stop_creating_duplicate_routes() {
    for_each(
        &["pool_size: -1 | 2", "pool_size: 1, accounts: [X] | 6", "pool_size: 5 | 12"],
        "start A B D cluster=C:A,B,D,Z{%1} accounts=X {debug: true}
        # The attempts to reach Z measure the time.
        log D Error trying to connect to route (attempt 3)
        routes A,B,D=%2
        count A 0..10 Duplicate Route",
    );
}

#[test]
fn a_client_on_the_route_port_gets_connect_urls_unless_no_advertise_is_set() {
    for_each(
        &["false | connect_urls.*=<A.client>", "true | connect_urls#0"],
        r#"start A cluster=C{no_advertise: %1}
        open c A.route
        c? %2
        c: CONNECT {"lang":"go"}~
        c~ -ERR 'attempted to connect to route port'
        c."#,
    );
}

#[test]
#[ignore = "long"]
fn the_system_account_keeps_its_route_when_the_pool_grows() {
    for_each(
        &[
            "| | $SYS]#1 | 5",
            r#""$SYS" | | $SYS]#1 | 5"#,
            r#"X, "$SYS" | | $SYS]#1 | 6"#,
            "| {system_account: Y} | Y]#1 | 5",
            "Y | {system_account: Y} | Y]#1 | 5",
            "Y, X | {system_account: Y} | Y]#1 | 6",
            "| nosys | $SYS]#0 | 4",
            "X | nosys | $SYS]#0 | 5",
        ],
        "start A B cluster=C:A{accounts: [%1]} accounts=X,Y %2
        see A,B /routez routes.2 routes.[account:%3
        reload A B cluster=C:A{accounts: [%1], pool_size: 4} accounts=X,Y %2
        see A,B /routez num_routes=%4 routes.[account:%3",
    );
}

#[test]
#[ignore = "long"]
fn a_server_without_route_pools_can_join_a_cluster_with_pinned_accounts() {
    for_each(
        &[
            "start O cluster=C:A{pool_size: -1} accounts=X,Y |",
            "| start O cluster=C:A{pool_size: -1} accounts=X,Y",
        ],
        "start A cluster=C{pool_size: 5, accounts: [X]} accounts=X,Y
        %1
        start B cluster=C:A{pool_size: 5, accounts: [X]} accounts=X,Y
        %2
        routes A,B=8 O=2
        each A B O: sub x%_ %_/x foo; sub y%_ %_/y foo
        pub A,B,O/x foo => xA xB xO
        pub A,B,O/y foo => yA yB yO
        nolog O dedicated route",
    );
}

#[test]
fn a_server_without_pools_is_not_dialed_again_and_again() {
    run("start A cluster=C {debug: true}
        start O cluster=C:A{pool_size: -1}
        routes A,O=1
        reload A cluster=C:O,Z {debug: true}
        log A Error trying to connect to route (attempt 3)
        count A 0..2 Duplicate Route
        start O cluster=C{pool_size: -1}
        routes O,A=1
        log A Error trying to connect to route (attempt 6)
        count O 0..2 Duplicate Route");
}

#[test]
fn each_account_uses_the_same_route_in_both_directions_also_after_a_reconnect() {
    run("let words accounts=A,B,PINNED nosys {trace: true}
        start S cluster=C{pool_size: 2, accounts: [PINNED]} %words
        line P S.route
        start T cluster=C:P{pool_size: 2, accounts: [PINNED]} %words
        routes S,T=3
        each a b pinned: sub s%_ S/%_ %_; sub t%_ T/%_ %_; pub S,T/%_ %_ => s%_ t%_
        see S,T /routez routes.*.in_msgs>7 routes.*.out_msgs>7 routes.*.subscriptions=1
        remember S
        cut P
        new S
        routes S,T=3
        pub S,T/a a => sa ta
        see S,T /routez routes.[in_msgs:0]#2 routes.[in_msgs:0].out_msgs=0
        each b pinned: pub S,T/%_ %_ => s%_ t%_
        log T <<- [RMSG pinned
        nolog T [RMSG PINNED");
}

#[test]
#[ignore = "long"]
fn pools_of_three_sizes_survive_reconnects_and_reloads() {
    run("let words accounts=W,X,Y,Z nosys
        line P S3.route
        start S3 cluster=C{pool_size: 3, accounts: [W]} %words
        each 2 4: start S%_ cluster=C:P{pool_size: %_, accounts: [W]} %words
        each w x y z: sub a%_ S2/%_ foo; sub b%_ S3/%_ foo; sub c%_ S4/%_ foo
        let check each w x y z: routes S2,S3=9 S4=10; pub S2,S3,S4/%_ foo => a%_ b%_ c%_
        %check
        cut P
        %check
        ours S2,S3,S4
        each 2 3 4: reload S%_ cluster=C:S2,S3,S4{pool_size: %_, accounts: [X]} %words
        %check
        kill S4
        routes S2,S3=4
        reload S2 cluster=C:S3{pool_size: 4, accounts: [X]} %words
        routes S2,S3=5
        reload S2 cluster=C:S3{pool_size: 2, accounts: [X]} %words
        routes S2,S3=4");
}

#[test]
fn a_route_for_an_account_that_was_unpinned_during_the_dial_is_closed() {
    run(r#"listen P
        let info {"server_id":"R","cluster":"C","proto":1,"route_pool_size":1}
        start A cluster=C:P{pool_size: 1, compression: off, accounts: [X]} accounts=X nosys
        ours A
        accept r P %info
        r~ INFO
        r=
        accept s P
        s~ CONNECT
        reload A cluster=C:P{pool_size: 1, compression: off} accounts=X nosys
        s: INFO %info~
        s.
        routes A=1"#);
}

#[test]
fn a_wrong_password_is_not_retried_in_a_loop() {
    run("start A cluster=C{pool_size: 4, authorization { user: r, password: p }}
        start B cluster=C:r:wrong@A,Z{pool_size: 5} {debug: true}
        log B Error trying to connect to route (attempt 3)
        reload B cluster=C:r@A{pool_size: 5}
        routes A,B=6
        count A 1..20 Authentication Failure");
}

#[test]
#[ignore = "long"]
fn a_gossiped_route_still_verifies_the_original_tls_host_name_after_a_reload_removes_it() {
    run(r#"let options pool_size: -1, connect_retries: 5, tls { %cert_name, %ca }
        start A cluster=C{%options}
        start B cluster=C:localhost!A{%options}
        peers A,B=1
        line P D.route
        start D cluster=C:localhost!A{%options, advertise: "<P.route>"}
        peers A,B,D=2
        reload B cluster=C:A{%options}
        sub s D foo
        cut P
        pub B foo => s
        reload B cluster=C:localhost!A{%options}
        peers A,B,D=2"#);
}

#[test]
fn a_server_without_tls_gets_no_route() {
    run("start A cluster=C{%tls}
        start B cluster=C:A
        log A TLS route handshake
        routes A,B=0");
}

#[test]
fn redialing_a_route_does_not_log_its_password() {
    run(r#"listen P
        start A cluster=C:r:low_tide_9@P{pool_size: -1} {debug: true, trace: true}
        each 1..2: accept r P {"server_id":"R"}; r~ CONNECT; open r A.client
        nolog A low_tide_9"#);
}

#[test]
fn a_server_stops_while_routes_connect() {
    run(r#"start A cluster=C
        each a b c d e f: open %_ A.route; %_: CONNECT {"cluster":"C"}~INFO {"server_id":"R"}~
        signal A TERM
        log A Server Exiting
        each a b c d e f: %_."#);
}

#[test]
fn each_new_server_is_gossiped_to_all_routes() {
    run(r#"start A cluster=C
        each a b c: open %_ A.route; \
            %_: CONNECT {"cluster":"C"}~INFO \
            {"server_id":"%_","host":"127.0.0.1","port":22}~PING~; %_~ PONG
        a? server_id=b ip=nats-route://127.0.0.1:22/
        each a b: %_? server_id=c"#);
}

#[test]
fn only_protocol_1_clients_receive_connect_url_updates() {
    run(r#"start A cluster=C
        client o A
        open n A.client
        n: CONNECT {"protocol":1,"verbose":false}~PING~
        n? connect_info=true
        open l A.client
        l: CONNECT {"protocol":1,"verbose":false}~
        each 1..2: route r A {"connect_urls":["b:1"]}; n? connect_urls.*#2 connect_urls~b:1; \
            open r A.client; n? connect_urls.*=<A.client>
        route r A {"connect_urls":["b:1","b:2"]}
        n? connect_urls.*#3
        l: PING~
        l~ PONG
        l? connect_info=true remote_account=$G connect_urls.*#3
        open s A.route
        s: CONNECT {"cluster":"C"}~INFO {"server_id":"S","connect_urls":["c:1"]}~
        n? connect_urls.*#4
        open r A.client
        n? connect_urls.*#2 connect_urls~c:1
        o=
        start A cluster=C{no_advertise: true}
        route r A {"connect_urls":["b:1"]}
        open n A.client
        n? connect_urls#0
        n: CONNECT {"protocol":1,"verbose":false}~PING~
        n? connect_info=true connect_urls#0"#);
}
