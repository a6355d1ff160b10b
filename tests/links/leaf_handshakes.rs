//! How leafnodes log in, are refused and reconnect.

use crate::topology::{for_each, run};

#[test]
fn the_users_account_takes_precedence_over_the_account_of_the_leafnode_block() {
    run(r#"fail H hub{authorization { account: NONE }} => cannot find
        start H hub{authorization { account: X }} accounts=X,Y
        each H nobody@H: start L remote=%_; log L Authorization Violation; leafs H=0
        each x y: sub %_ H/%_ foo
        start L remote=y@H
        pub L foo => y
        start H hub{authorization { user: l, password: p, account: X }} accounts=X,Y
        each {} {"user":"l","pass":"no"}: open l H.leaf; l: CONNECT %_~; \
            l~ -ERR 'Authorization Violation'; l.
        each x y: sub %_ H/%_ foo
        start L remote=l@H
        pub L foo => x
        start H hub{authorization { users: [{ user: other, password: p }] }}
        log L Authorization Violation
        leafs H=0"#);
}

#[test]
fn a_leafnode_is_told_its_account_and_whether_that_is_the_system_account() {
    for_each(
        &["{system_account: S} | acc_is_sys=true", "| acc_is_sys#0"],
        r#"start H hub accounts=S,X %1
        leaf l H {"user":"x","pass":"p"}
        l? connect_info=true remote_account=X acc_is_sys#0
        leaf l H {"user":"s","pass":"p"}
        l? connect_info=true remote_account=S %2"#,
    );
}

#[test]
fn commands_before_the_login_or_after_its_timeout_are_refused() {
    run(r#"start H hub{compression: off, authorization { timeout: 0.05 }}
        open l H.leaf
        l~ Authentication Timeout
        l> CONNECT {"cluster":"late"}
        l.
        start H hub{compression: off}
        open l H.leaf
        l: LS+ foo~
        l~ Authorization Violation
        start H hub
        each "remote_account":"X" "connect_info":true: open l H.leaf; l: INFO {}~INFO {%_}~; \
            l~ Authorization Violation
        leafs H=0"#);
}

#[test]
fn a_cluster_name_with_a_space_is_refused_at_any_time() {
    run(r#"start H hub
        open l H.leaf
        l: CONNECT {"cluster":"a b"}~
        l~ -ERR 'cluster name cannot contain spaces'
        l.
        leaf l H {}
        l> INFO {"server_id":"L"}
        l: INFO {"cluster":"a b"}~
        l~ -ERR 'cluster name cannot contain spaces'
        l."#);
}

#[test]
fn an_underscore_is_reserved_and_refused_as_a_cluster_name() {
    run(r#"fail A cluster=_ => cluster name is reserved
        fail A gateway=_ => cluster name is reserved
        fail A name=_ remote=H => cluster name is reserved
        start H hub
        open l H.leaf
        l: CONNECT {"cluster":"_"}~
        l~ -ERR 'cluster name is reserved'"#);
}

#[test]
fn interest_of_unnamed_leafnodes_is_sent_in_the_format_that_the_route_supports() {
    for_each(
        &[r#""ln":true | LS+ _ | LS- _"#, r#""lnoc":true,"lnocu":true | RS+ | RS-"#],
        "start H cluster=C hub
        route r H {%1}
        start L remote=H name=
        sub s L foo
        r< %2 $G foo
        unsub s
        r< %3 $G foo",
    );
}

#[test]
fn leafnode_interest_without_an_origin_cluster_is_merged_with_local_interest_on_a_route() {
    for_each(
        &[r#""lnoc":true,"lnocu":true |"#, r#""lnoc":false | "cluster":"edge""#],
        "start H cluster=C hub{isolate_leafnode_interest: true}
        ours H
        route r H {%1}
        leaf l H {%2}
        sub s H foo
        r< RS+ $G foo
        l> LS+ foo
        l> LS+ job q 2
        r< RS+ $G job q 2
        sub member H job q
        r< RS+ $G job q 3
        l> LS- foo
        l> LS- job q
        r< RS+ $G job q 1
        unsub s
        r< RS- $G foo
        r=",
    );
}

#[test]
fn a_hub_that_does_not_advertise_sends_no_urls() {
    run("start H1 H2 cluster=C:H1 hub{no_advertise: true}
        peers H1=1
        open l H1.leaf
        l? leafnode_urls#0
        start L remote=H1
        leafs L=1");
}

#[test]
#[ignore = "long"]
fn a_leafnode_detects_that_it_has_dialed_another_kind_of_port() {
    for_each(
        &["false | false", "true | false", "false | true"],
        r#"start A B cluster=C:A{no_advertise: %1} gateway=C hub{no_advertise: %2} sys
        peers A,B=1
        each client route gateway: start L {leafnodes { remotes: [{ url: "nats://<A.%_>" }] \
            }}; log L attempted to connect to wrong port"#,
    );
}

#[test]
fn a_leafnode_below_min_version_is_refused_and_delays_its_reconnect() {
    run("fail H hub{min_version: abc} => semver
        fail H hub{min_version: 2.7.9} => the minimum version should be at least 2.8.0
        start H hub{min_version: 2.8.0}
        start L remote=H
        leafs H,L=1
        start H hub{min_version: 2.99.0}
        log L Delaying attempt to reconnect for 5s
        count H 1..1 Leafnode connection closed");
}

#[test]
fn two_servers_that_are_leafnodes_of_each_other_are_a_loop() {
    for_each(
        &["|", "cluster=A | cluster=B"],
        "start A hub remote=B %1
        start B hub remote=A %2
        log A,B Loop detected
        start B hub %2
        restart A
        leafs A,B=1",
    );
}

#[test]
fn a_loop_is_detected_despite_permissions_and_ends_when_a_remote_is_removed() {
    run(r#"let words hub account=X{more: [{ user: l, password: p, \
            permissions: { publish: "u.>", subscribe: "u.>" } }]}
        start B cluster=B %words remote=l@A{account: X}
        start C cluster=C %words remote=l@A{account: X} remote=l@B{account: X}
        leafs C=1
        start A cluster=A %words
        log A,B,C Loop detected
        kill C
        restart B
        start C cluster=C %words remote=l@B{account: X}
        leafs A,C=1 B=2"#);
}

#[test]
fn a_kicked_leafnode_reconnects() {
    run(r#"start H hub accounts=SYS,X
        start L remote=x@H
        read cid H /connz?acc=X connections.0.cid
        remember H
        request H/sys $SYS.REQ.SERVER.<H.id>.KICK {"cid":%cid} => server.name=H
        new H
        see H /connz?acc=X connections.*#1 connections.0.cid>%cid"#);
}

#[test]
fn a_leafnode_publishes_connect_and_disconnect_events_for_its_hub_connection() {
    run("start H hub accounts=SYS,X
        start L accounts=SYS,X remote=x@H{account: X} remote=sys@H{account: SYS}
        leafs H,L=2
        sub events L/sys $SYS.ACCOUNT.X.*
        kill H
        event events _subject~DISCONNECT client.kind=Leafnode server.name=L
        restart H
        event events _subject~.CONNECT client.kind=Leafnode server.name=L");
}

#[test]
#[ignore = "long"]
fn a_tls_hub_closes_silent_peers_and_with_handshake_first_sends_them_no_info() {
    run("start H hub{tls { %cert, timeout: 0.1 }}
        open l H.leaf
        l? tls_required=true tls_verify#0
        l.
        start H hub{tls { %cert, timeout: 0.1, handshake_first: true }}
        open l H.leaf
        l!
        ours H log H TLS leafnode handshake error
        ours H nolog H Leafnode connection created
        start H hub{%tls}
        start L remote=localhost!H{tls { %cert }}
        log H TLS leafnode handshake error
        reload L remote=localhost!H{%tls}
        leafs H=1");
}

#[test]
#[ignore = "long"]
fn verify_and_map_requires_a_certificate_and_ignores_the_user_in_the_url() {
    for_each(
        &["leafnodes{authorization { users: %users }}", "{authorization { users: %users }}"],
        r#"let users [{ user: "CN=localhost" }]
        start H hub{tls { %cert, %ca, verify_and_map: true }} %1
        start L remote=H{tls { %ca }}
        log H client didn't provide a certificate
        start L remote=url:@H{tls { %cert_other, %ca }}
        log H authentication error
        leafs H=0
        start L remote=url:@H{%tls}
        see H /connz?auth=1 connections.0.authorized_user=CN=localhost
        log H User "url" found in connect proto, but user required from cert"#,
    );
}

#[test]
#[ignore = "long"]
fn verify_optional_accepts_leafnodes_with_and_without_a_certificate() {
    run("start H hub{tls { %cert, %ca, verify: optional }}
        start L remote=H{tls { %ca }}
        start M remote=H{%tls}
        see H /connz?auth=1 connections.*#2 connections.*.tls_peer_certs#1");
}

#[test]
fn invalid_remotes_fail_startup() {
    run(r#"fail A accounts=X remote=u@H{account: X} remote=v@I remote=u@H{account: X} \
            => duplicate remote
        let same remote=u@H{account: X, credentials: file}
        fail A accounts=X %same remote=v@I %same => duplicate remote
        each H,ws://H,wss://H ws://H,H,wss://H wss://H,ws://H,H ws://H,H H,wss://H: fail A \
            remote=%_ => mix of websocket
        fail A remote=ws://H{proxy { url: "ht!tp://proxy" }} => invalid proxy URL
        fail A remote=ws://H{proxy { url: "http://proxy:80", timeout: "-5s" }} \
            => proxy timeout must be >= 0
        each "" "http://127.0.0.1:1" "https://127.0.0.1:1": start A \
            remote=ws://H{proxy { url: %_, timeout: "0s" }}"#);
}

#[test]
#[ignore = "long"]
fn a_websocket_remote_reports_every_failed_upgrade() {
    run("start H hub websocket
        start L remote=wss://H{tls { %ca }}
        ours L log L TLS leafnode handshake error
        log L Error soliciting websocket connection
        listen P
        start L remote=ws://P
        each 1..3: accept x P; x~ GET; x: nonsense~~; \
            count L %_.. Error soliciting websocket connection
        # The actor's next connection closes the one that it had, here without a reply.
        each 4..6: accept x P; x~ GET; open x H.client; count L %_.. Error soliciting websocket connection");
}

#[test]
fn a_remote_is_disabled_and_enabled_while_its_hub_is_up_or_down() {
    run("start H hub accounts=X,Y
        start L remote=x@H{disabled: true} remote=y@H
        each x y: sub %_ H/%_ foo
        pub L foo => y
        reload L remote=x@H remote=y@H
        pub L foo => x y
        reload L remote=x@H{disabled: true} remote=y@H
        pub L foo => y
        reload L remote=x@H remote=y@H
        leafs L=2
        kill H
        leafs L=0
        reload L remote=x@H{disabled: true} remote=y@H
        restart H
        each x y: sub %_ H/%_ foo
        pub L foo => y
        leafs H,L=1");
}

#[test]
fn each_remote_decides_whether_it_dials_discovered_hubs() {
    run("start H1 H2 cluster=C:H1 hub accounts=X,Y
        peers H1,H2=1
        each x y: sub %_ H2/%_ foo
        start L remote=x@H1{ignore_discovered_servers: true} remote=y@H1
        pub L foo => x y
        kill H1
        pub L foo => y
        leafs L=1");
}

#[test]
fn a_leafnode_dials_the_address_that_another_hub_advertises() {
    run(r#"listen P
        start H1 cluster=C:H2 hub{advertise: "<H1.leaf>"}
        start H2 cluster=C:H1 hub{advertise: "<P.leaf>"}
        routes H1,H2=4
        open l H1.leaf
        l? leafnode_urls.*#2 leafnode_urls~<H1.leaf> leafnode_urls~<P.leaf>
        start L remote=H1
        leafs L=1
        kill H1
        accept x P
        peers H2=0
        open l H2.leaf
        l? leafnode_urls.*=<P.leaf>"#);
}

#[test]
fn a_leafnode_fails_over_within_its_cluster_only() {
    run("start A1 A2 cluster=A:A1,A2 gateway=A hub sys
        start B gateway=B:A1 hub sys
        gateways B=1/2
        start L remote=A1 {debug: true}
        leafs L=1
        kill A1
        leafs A2=1
        restart A1
        peers A1=1
        kill A2
        leafs A1=1
        kill A1
        log L (attempt 5)
        nolog L <B.leaf>
        leafs B=0");
}

#[test]
fn first_info_timeout_lets_a_remote_wait_longer_than_a_second() {
    run(r#"start H hub{compression: off, authorization { timeout: 15 }} \
            websocket{handshake_timeout: "15s", authorization { timeout: 15 }}
        each leaf ws: line P%_ H.%_; delay P%_ 1200
        start L remote=Pleaf{first_info_timeout: "15s"}
        start M remote=ws://Pws{first_info_timeout: "15s"}
        leafs L,M=1
        nolog L,M Read Error"#);
}

#[test]
fn urls_are_dialed_in_random_order_unless_that_is_switched_off() {
    run(r#"let urls U1,U2,U3,U4,U5,U6,U7,U8
        start L remote=%urls{no_randomize: true} {debug: true}
        each 1..8: log L "<U%_.leaf>" (attempt %_)
        each 1..8: start M%_ remote=%urls; log M%_ (attempt 1)
        count M1,M2,M3,M4,M5,M6,M7,M8 0..7 "<U1.leaf>" (attempt 1)"#);
}

#[test]
fn deny_exports_does_not_block_loop_detection_and_gateway_reply_interest() {
    run(r#"start H gateway=H hub sys
        start L remote=H{deny_exports: ">"}
        see L /leafz?subs=1 leafs.0.subscriptions_list~$LDS. leafs.0.subscriptions_list~_GR_.>"#);
}

#[test]
fn concurrent_leafnode_and_route_connections_each_get_a_nonce() {
    run("start A cluster=C hub
        each 1..50: open l A.leaf; open r A.route; l? nonce; r? nonce");
}

#[test]
fn a_remote_with_hub_true_forwards_interest_from_routes_and_gateways() {
    run("start A gateway=A sys
        start L hub
        start B1 cluster=B gateway=B:A remote=L{hub: true} sys
        leafs L=1
        restart L
        start B2 cluster=B:B1 gateway=B:A sys
        sub a A foo
        sub b B2 bar
        pub L foo => a
        pub L bar => b");
}

#[test]
fn a_connection_that_never_logs_in_leaks_no_socket() {
    run("start H hub
        open x H.leaf
        x? server_id
        sockets H 1
        start L remote=H
        leafs H=1
        open x L.client
        sockets H 1
        kill L
        sockets H 0");
}

/// The port is fixed, so the test uses a loopback address that is made unique by a reserved
/// port. Only Linux has all of those addresses by default.
#[test]
#[cfg(target_os = "linux")]
fn a_remote_without_a_port_is_dialed_at_the_default_one() {
    let [high, low] = support::reserved_address().port().to_be_bytes();
    run(&format!(
        r#"start H {{leafnodes {{ listen: "127.1.{high}.{low}:7422" }}}}
        start L {{leafnodes {{ remotes: [{{ url: "leafnode://127.1.{high}.{low}" }}] }}}}
        leafs H,L=1"#
    ));
}

#[test]
fn a_handshake_first_hub_logs_an_error_if_the_leafnode_waits_for_info() {
    run("start H hub{tls { %cert, timeout: 60, handshake_first: true }}
        start L remote=localhost!H{%tls}
        log H TLS leafnode handshake error: EOF");
}
