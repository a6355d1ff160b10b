//! What crosses leafnode connections between hubs, clusters and gateways.

use crate::topology::{Topology, for_each, run};

#[test]
fn messages_are_forwarded_in_the_wire_format_of_each_kind_of_link() {
    run(r#"start A cluster=C gateway=C hub {accounts { SYS {} }, system_account: SYS}
        open x A.leaf
        x? auth_required=true headers=true nonce
        leafs A=0
        leaf l A {"cluster":"ln1"}
        leaf m A {}
        leafs A=2
        open m A.client
        leafs A=1
        route r A {"lnoc":true,"lnocu":true}
        gateway g A {"server_id":"G"}
        l> LS+ foo
        l> LS+ foo
        r< LS+ ln1 $G foo
        l> LS+ foo bar 4
        r< LS+ ln1 $G foo bar 4
        r> RS+ $G foo
        l< LS+ foo
        g> RMSG $G foo | bar 2|ok
        l< LMSG foo | bar 2|ok
        r< RMSG $G foo 2|ok
        l: LMSG foo
        l: .x reply 2~o
        l: k~
        l> LMSG foo 2|me
        r< LMSG ln1 $G foo 0 2|me
        r> LMSG ln1 $G foo 0 2|no
        r> LS+ ln1 $G own
        l=
        l> LS- foo bar
        r< LS- ln1 $G foo bar
        sub one A job q
        l< LS+ job q 1
        sub two A job q
        l< LS+ job q 2
        close one
        l< LS+ job q 1
        client a A
        a> SUB job q 1
        l< LS+ job q 2
        close two
        l< LS+ job q 1
        l> LMSG job 2|no
        l> LMSG job + reply q 2|ok
        a< MSG job 1 reply 2|ok
        a=
        a> UNSUB 1
        l< LS- job q"#);
}

/// After a server in a chain of leafnodes restarts, no server lacks interest or keeps stale
/// interest.
#[test]
fn a_leafnode_chain_forwards_requests_and_survives_a_restart_of_its_root() {
    run(r#"start A hub
        start B hub remote=A
        start C remote=B
        sub top A usage
        sub bottom C foo
        ask C usage => top
        ask A foo => bottom
        restart A
        start D remote=A
        ask D foo => bottom
        sub near C job q *4
        sub far B job q *4
        interest C job 1
        interest B job 1
        pub C job => near
        pub B job => far
        start E {leafnodes { remotes: [{ url: "leafnode://127.0.0.1", disabled: true }] }}
        see E /varz leaf.remotes.0.urls.0=127.0.0.1:7422"#);
}

/// One delivery per subscriber, no false loop, and an even share whichever hub a message enters.
#[test]
#[ignore = "long"]
fn a_leaf_cluster_gets_each_message_once_and_balances_queue_groups_from_any_hub() {
    for_each(
        &["H2 | ", "H1 | accounts: [\"$G\"]"],
        "start H1 cluster=H{%2} hub
        start H2 H3 cluster=H:H1{%2} hub
        start L1 cluster=L{%2} remote=H1
        start L2 cluster=L:L1{%2} remote=%1
        peers H1,H2,H3=2 L1,L2=1
        leafs L1,L2=1
        sub l1 L1 foo
        sub l2 L2 foo
        sub h H3 foo
        pub L1 +foo => l1 l2 h
        pub H2 foo => l1 l2 h
        pub H3 foo => l1 l2 h
        interest L1 foo 2
        sub q1 L1 job q
        sub q2 L2 job q
        pub H1 job => q1+q2
        pub H2 job => q1+q2
        pub H3 job => q1+q2
        sub near H2 job q
        pub H1 job => near
        pub L1 job => q1+q2
        start LATE remote=H1
        close near
        close q1
        ask LATE job => q2
        sub service H2 svc q
        ask L2 svc => service
        kill H1
        peers H2=1
        pub H3 job => q2
        pub L1 foo => l1 l2 h
        nolog L1 Loop detected
        close q2
        interest H3 job 0
        interest L1 job 0
        kill L1 L2
        interest H2 foo 1",
    );
}

/// Weights are counted per member, and the rest of a group stays reachable.
#[test]
fn queue_weights_stay_correct_through_restarts() {
    run(
        r#"start B1 cluster=C hub{no_advertise: true} gateway=C {accounts { SYS {} }, system_account: SYS}
        start B2 cluster=C:B1 hub{no_advertise: true} gateway=C {accounts { SYS {} }, system_account: SYS}
        start G gateway=G:B1 hub {accounts { SYS {} }, system_account: SYS}
        start L remote=B2
        start FAR remote=G
        leaf w B1 {}
        sub l L job q *2
        w~ LS+ job q 2
        sub b B1 job q
        w~ LS+ job q 3
        pub FAR job => b
        kill B2
        w~ LS+ job q 1
        restart B2
        w~ LS+ job q 3
        close b
        w~ LS+ job q 2
        sub plain FAR job
        pub FAR job => l plain
        pub B1 job => l plain
        close plain
        sub b B2 job q
        w~ LS+ job q 3
        unsub l
        w~ LS+ job q 2
        kill L
        w~ LS+ job q 1
        pub FAR job => b
        close b
        w~ LS- job q
        interest FAR job 0"#,
    );
}

#[test]
#[ignore = "long"]
fn leafnodes_of_two_clusters_reach_each_other_through_gateways() {
    run(r#"let rest hub accounts=SYS,X
        start US1 cluster=US gateway=US %rest
        start US2 cluster=US:US1 gateway=US %rest
        start LU remote=x@US2
        start EU gateway=EU:US1 %rest
        sub events US1/sys $SYS.ACCOUNT.X.LEAFNODE.CONNECT
        interest EU $SYS.ACCOUNT.X.LEAFNODE.CONNECT 1
        start LE remote=x@EU
        event events acc=X
        sub lu LU svc
        ask EU/x svc => lu
        ask LE svc => lu
        sub le LE back
        ask LU back => le
        ask US1/x back => le
        sub p1 LU foo.>
        sub p2 US2/x foo.>
        sub p3 EU/x foo.>
        sub p4 LE foo.>
        sub other LE foo.* baz
        sub q4 LE foo.* bar
        pub LU foo.1 => p1 p2 p3 p4 other q4
        sub q3 EU/x foo.* bar
        pub LU foo.1 => p1 p2 p3 p4 other q3
        sub q2 US1/x foo.* bar
        pub LU foo.1 => p1 p2 p3 p4 other q2
        sub q1 LU foo.* bar
        pub LU foo.1 => p1 p2 p3 p4 other q1
        close le
        interest LU back 0
        restart EU
        ask LE svc => lu
        start MUTE remote=x@EU{deny_exports: ">"}
        interest MUTE _GR_.> 1"#);
}

#[test]
#[ignore = "long"]
fn the_middle_cluster_of_a_chain_prefers_local_queue_members_and_else_uses_both_neighbours() {
    run(r#"let system {accounts { SYS {} }, system_account: SYS}
        start D gateway=D %system
        start C gateway=C:D hub %system
        start B1 cluster=B hub remote=C
        start B2 cluster=B:B1 hub remote=C
        start A1 cluster=A remote=B1
        start A2 cluster=A:A1 remote=B2
        sub a A1 job q
        sub a2 A2 job q
        pub B1 job => a+a2
        close a2
        sub d D job q
        pub B1 job => a+d
        sub b B2 job q
        pub B1 job => b"#);
    run(r#"let system {accounts { SYS {} }, system_account: SYS}
        start A D hub
        start B gateway=B remote=A{hub: true} %system
        start C gateway=C:B remote=D{hub: true} %system
        sub s D service
        ask A service => s"#);
}

#[test]
fn loop_detection_closes_only_the_connection_that_forms_the_loop() {
    let mut servers = Topology::default();
    servers.run("start H hub\nstart L remote=H\nleafs H,L=1\nremember H");
    let mark = support::wait_until("the hub's subject", || {
        let leafz = servers.server("L").monitor("/leafz?subs=1");
        let mut subjects = leafz["leafs"][0]["subscriptions_list"].as_array()?.iter();
        subjects.find_map(|it| it.as_str().filter(|it| it.starts_with("$LDS.")).map(str::to_owned))
    });
    servers.set("mark", mark).run(
        r#"leaf l H {}
        l: LS+ %mark~
        l~ -ERR 'Loop detected for leafnode account="$G"
        l.
        leafs H,L=1
        same H
        nolog L Loop detected"#,
    );
}

/// Only a real loop is refused. The loop detection subjects of all three servers travel round it in
/// both directions, so a race decides which connections close: at least one, and possibly the
/// oldest.
#[test]
fn a_loop_is_refused_but_a_reconnect_is_not_mistaken_for_one() {
    run(r#"start A hub
        start B hub remote=A
        leafs A=1
        start C remote=A remote=B
        log A,B,C Loop detected for leafnode account="$G"
        log B,C Leafnode connection dropped due to a loop
        kill B C
        leafs A=0
        start B hub remote=A
        start C remote=B
        leafs A,C=1 B=2
        sub s A foo
        pub C foo => s
        nolog B,C Loop detected"#);
    run(r#"let system {accounts { SYS {} }, system_account: SYS}
        start B hub
        start A gateway=A remote=B{hub: true} %system
        start C gateway=C:A remote=B{hub: true} %system
        log A,B,C Loop detected"#);
    run(r#"start H hub
        leaf l H {"name":"edge","cluster":"edge","remote_account":"$G"}
        l> LS+ $LDS.edge
        leaf m H {"name":"edge","cluster":"edge","remote_account":"$G"}
        l~ -ERR 'Duplicate Remote LeafNode Connection'
        log H [WRN]
        log H Replacing connection from same server
        m> LS+ $LDS.edge
        leafs H=1
        nolog H Loop detected"#);
}

/// Leafnodes learn the advertised addresses, also of hubs that join later.
#[test]
#[ignore = "long"]
fn a_leafnode_fails_over_to_hubs_that_joined_after_it() {
    for_each(
        &["H1 | Leafnode connection created", "ws://H1 | lid_ws"],
        r#"start H1 cluster=C hub websocket
        start L remote=%1
        start DEAF remote=%1{ignore_discovered_servers: true}
        leafs H1=2
        leaf l H1 {}
        l? leafnode_urls.*=<H1.leaf>
        start H2 cluster=C:H1 hub websocket
        l? leafnode_urls.*#2 leafnode_urls~<H2.leaf>
        start H3 cluster=C:H1 hub{advertise: "me:2"}
        l? leafnode_urls.*#3 leafnode_urls~me:2
        kill H3
        l? leafnode_urls.*#2
        sub s H2 foo
        pub L foo => s
        kill H1
        leafs H2=1
        log H2 %2
        pub L foo => s
        leafs DEAF=0"#,
    );
}

#[test]
fn a_hub_listening_on_all_interfaces_does_not_advertise_the_wildcard_address() {
    let server = support::Server::start("leafnodes { port: -1 }");
    let port = crate::script::listening(&server, "leafnode").port();
    let info = support::Wire::open(([127, 0, 0, 1], port).into()).info;
    let interfaces = nats_base::process::host::interface_addresses();
    if interfaces.iter().any(|address| !address.is_loopback()) {
        assert!(!info["leafnode_urls"].to_string().contains("0.0.0.0"), "{info}");
    }
}

#[test]
#[ignore = "long"]
fn isolated_leafnodes_receive_interest_from_the_hub_but_not_from_each_other() {
    for_each(
        &[
            "remote=S1{hub: true, isolate: true} remote=S2{hub: true, isolate: true} | hub | | 0",
            "remote=S1{hub: true} remote=S2{hub: true} | hub | east | 1",
            "hub | remote=H{request_isolation: true} | | 0",
        ],
        "start S1 S2 %2
        start H %1
        sub east S1 sideways
        interest H sideways 1
        sub north H downstream
        pub S1 downstream => north
        pub S2 downstream => north
        interest S2 sideways %4
        pub S2 sideways => %3
        pub H sideways => east
        unsub north
        interest S2 downstream 0",
    );
}

/// Isolation holds across the cluster of the hubs, also for leafnodes without a name.
#[test]
fn isolate_leafnode_interest_also_separates_leafnodes_of_different_hub_servers() {
    for_each(
        &["", "name="],
        "start H1 cluster=C hub{isolate_leafnode_interest: true}
        start H2 cluster=C:H1 hub{isolate_leafnode_interest: true}
        start S1 remote=H1 %1
        start S2 remote=H2 %1
        sub east S1 sideways
        pub H2 sideways => east
        sub north H1 downstream
        pub S2 downstream => north
        # Go hubs isolate only the leafnodes of one server.
        ours H1,H2 interest S2 sideways 0",
    );
}

#[test]
fn two_accounts_of_a_leaf_cluster_may_bind_to_one_hub_account_and_a_third_to_another_hub() {
    run("start H1 cluster=H hub accounts=X
        start H2 cluster=H:H1 hub accounts=X
        start OTHER hub accounts=Y
        let local accounts=P,Q,R remote=y@OTHER{account: R}
        start L1 cluster=L %local remote=x@H1{account: P} remote=x@H1{account: Q}
        start L2 cluster=L:L1 %local remote=x@H2{account: P} remote=x@H2{account: Q}
        leafs L1,L2=3 H1,H2,OTHER=2
        sub p L1/p foo
        sub q L2/q foo
        sub r L2/r foo
        sub h H2/x foo
        pub H1/x foo => p q h
        pub H2/x foo => p q h
        pub L2/p foo => p h
        pub L1/q foo => q h
        pub OTHER/y foo => r
        nolog H1 Duplicate Remote");
}

#[test]
#[ignore = "long"]
fn a_hub_agrees_on_compression_with_each_leafnode() {
    for_each(
        &[
            "off | off | off | off | off | off | off",
            "accept | off | s2_fast | s2_best | off | s2_uncompressed | s2_best",
            "%auto | s2_uncompressed | s2_uncompressed | s2_uncompressed | s2_fast | s2_uncompressed | s2_best",
            "better | s2_better | s2_better | s2_better | s2_better | s2_uncompressed | s2_best",
        ],
        r#"let auto { mode: s2_auto, rtt_thresholds: ["20s"] }
        start H hub{compression: %1}
        start ACCEPT remote=H{compression: accept}
        start AUTO remote=H{compression: %auto}
        start BEST remote=H{compression: best}
        start PLAIN remote=H{compression: off}
        see H /leafz leafs.[name:ACCEPT].compression=%2 leafs.[name:AUTO].compression=%3 \
            leafs.[name:BEST].compression=%4 leafs.[name:PLAIN].compression=off
        see ACCEPT /leafz leafs.0.compression=%5
        see AUTO /leafz leafs.0.compression=%6
        see BEST /leafz leafs.0.compression=%7
        sub a ACCEPT foo
        sub b BEST foo
        sub o PLAIN foo
        pub AUTO +foo => a b o"#,
    );
    for_each(
        &["s2_fast | not_supported", "not_supported | s2_fast"],
        "start H hub{compression: %1}
        start L remote=H{compression: %2}
        see H /leafz leafs.0.compression='not supported'",
    );
}

#[test]
#[ignore = "long"]
fn websocket_leafnodes_compress_once_with_any_masking_and_tls() {
    for (hub, deflated) in [("compression: true", "off"), ("compression: false, %tls", "s2_fast")] {
        let scheme = if hub.contains("%tls") { "wss" } else { "ws" };
        let tls = if hub.contains("%tls") { "tls { %ca }" } else { "" };
        let remote =
            format!("remote={scheme}://H{{{tls} compression: s2_fast").replace("} c", "}, c");
        let mut topology = crate::topology::Topology::default();
        topology.run(&format!(
            "start H websocket{{{hub}}} hub{{compression: s2_fast}}
            start L1 cluster=L {remote}, ws_compression: true}}
            start L2 cluster=L:L1 {remote}, ws_no_masking: true}}
            start M {remote}, ws_compression: true, ws_no_masking: true}}
            see H /leafz leafs.[name:L1].compression={deflated} leafs.[name:L2].compression=s2_fast \
                leafs.[name:M].compression={deflated}
            see L1 /leafz leafs.0.compression={deflated}"
        ));
        let mut subscribers = ["H", "L2", "M"].map(|name| topology.server(name).client(""));
        subscribers.iter_mut().for_each(|wire| wire.send("SUB big 1\r\n"));
        subscribers.iter_mut().for_each(support::Wire::expect_nothing);
        topology.run("interest H big 2\ninterest L1 big 2");
        let body: String = (0..100_000u32).map(|n| char::from(b'a' + (n % 23) as u8)).collect();
        topology.server("L1").client("").send(format!("PUB big 100000\r\n{body}\r\n"));
        for wire in &mut subscribers {
            assert!(wire.message().1 == body.as_bytes());
        }
    }
}

#[test]
#[ignore = "long"]
fn a_websocket_remote_requests_its_url_path_and_logs_connection_errors() {
    run(r#"listen P
        start L {leafnodes { reconnect: "20ms", remotes: [{ url: "ws://<P.ws>/some/path", ws_no_masking: true }] }}
        accept x P
        x~ GET /some/path/leafnode HTTP/1.1
        x~ Nats-No-Masking: true
        x: something~~
        log L Error soliciting websocket connection
        start H websocket{%tls} hub{%tls}
        start M remote=wss://H
        log M unknown authority
        start N {leafnodes { remotes: [{ url: "ws://<H.leaf>" }] }}
        log N Error soliciting websocket connection
        leafs H=0"#);
}

#[test]
fn leafnodes_are_announced_counted_and_can_be_kicked() {
    run(r#"start H hub accounts=SYS,X,Y
        start L accounts=SYS,X remote=x@H{account: X}
        nolog L Cluster:
        log L Leafnode connection created for account: X
        sub s H/x foo
        interest L foo 1
        client a L/x
        a> PUB foo 5|hello
        sub y H/y foo
        see H /leafz?subs=1 server_id=<H.id> leafs.0.name=L leafs.0.account=X leafs.0.in_msgs=1 leafs.0.in_bytes=5 \
            leafs.0.out_msgs=0 leafs.0.is_spoke=false leafs.0.subscriptions>0
        close s
        see H /accstatz account_statz.[acc:X].conns=0 account_statz.[acc:X].leafnodes=1 \
            account_statz.[acc:X].total_conns=1 account_statz.[acc:Y].conns=1 account_statz.[acc:Y].leafnodes=0
        see H /connz?acc=X connections.*.kind=Leafnode
        see H /connz connections.[kind:Leafnode]#1
        sub events L/sys $SYS.ACCOUNT.X.*
        kill H
        event events _subject~DISCONNECT client.kind=Leafnode
        restart H
        event events _subject~.CONNECT client.kind=Leafnode"#);
}

#[test]
fn invalid_leafnode_options_fail_startup() {
    let realm = support::realm::Realm::new();
    let mut topology = crate::topology::Topology::default();
    topology.set("operator", format!("{{{}}}", realm.memory(&[])));
    topology.run(r#"fail A %operator hub{authorization { users: [{ user: u, password: p }] }} => does not allow specifying users
        fail A %operator hub{authorization { account: notankey }} => operator mode and non account nkeys are incompatible
        fail A %operator remote=H => operator mode requires account nkeys in remotes
        fail A remote=user1@H remote=user2@I remote=user1@H => duplicate remote urls=["nats://user1:xxxxx@
        fail A remote=H,ws://H => mix of websocket and non-websocket urls
        fail A remote=wss://H,H => mix of websocket and non-websocket urls
        fail A leafnodes{dial_timeout: abc} => error parsing dial_timeout
        fail A remote=H{dial_timeout: abc} => error parsing dial_timeout
        fail A remote=ws://H{proxy { url: "ftp://proxy:21" }} => proxy URL scheme must be http or https
        fail A remote=ws://H{proxy { url: "http://" }} => proxy URL must specify a host
        fail A remote=ws://H{proxy { url: "http://proxy:80", username: u }} => must both be specified
        fail A remote=ws://H{proxy { url: "http://proxy:80", password: p }} => must both be specified
        fail A hub gateway=X => require a system account"#);
}
