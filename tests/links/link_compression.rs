//! Compression and round-trip times of routes and leafnodes.

use crate::topology::{for_each, run};

#[test]
#[ignore = "long"]
fn compressed_links_carry_fewer_bytes() {
    for_each(
        &[
            "route | cluster=C{%4, pool_size: -1} | cluster=C:P{%4, pool_size: -1} | compression: on | 1..99999",
            "route | cluster=C{%4} | cluster=C:P{%4} | compression: on | 1..99999",
            r#"route | cluster=C{%4} | cluster=C:P{%4} | compression: on, accounts: ["$G"] | 1..99999"#,
            "leaf | hub{compression: fast} | remote=P{%4} | compression: better | 1..99999",
            "leaf | hub{compression: fast} | remote=P{%4} | compression: off | 160000..",
        ],
        "start A %2
        line P A.%1
        start B %3
        sub s B foo
        pub A foo => s
        carried P 1..
        size 20000
        pub A foo => s
        carried P %5",
    );
}

#[test]
fn each_remote_of_a_server_has_its_own_compression() {
    run("start H hub{compression: fast} accounts=X,Y,Z
        start L accounts=X,Y,Z remote=x@H{account: X, compression: better} \
            remote=y@H{account: Y, compression: best} remote=z@H{account: Z, compression: off}
        each x y z: sub %_ L/%_ foo; pub H/%_ foo => %_
        see H /leafz leafs.[compression:s2_fast]#2 leafs.[compression:off].account=Z
        see L /leafz leafs.[compression:s2_better].account=X \
            leafs.[compression:s2_best].account=Y leafs.[compression:off].account=Z");
}

#[test]
#[ignore = "long"]
fn routes_agree_on_compression_in_every_pair_of_modes() {
    for_each(
        &[
            "off | off | off | off | off | off | off | off",
            "accept | off | s2_fast | s2_better | s2_best | s2_fast | s2_better | s2_best",
            "on | s2_fast | s2_fast | s2_fast | s2_fast | s2_fast | s2_better | s2_best",
            "better | s2_better | s2_better | s2_better | s2_better | s2_fast | s2_better | s2_best",
            "best | s2_best | s2_best | s2_best | s2_best | s2_fast | s2_better | s2_best",
        ],
        "start A cluster=C{pool_size: -1, compression: %1}
        sub a A foo
        let is /routez routes.*.compression
        let joins kill B; routes A=0; start B cluster=C:A{pool_size: -1, compression: %_}; \
            sub b B foo; pub A,B foo => a b
        each off: %joins; see A,B %is=off
        each accept: %joins; see A,B %is=%2
        each on: %joins; see A %is=%3; see B %is=%6
        each better: %joins; see A %is=%4; see B %is=%7
        each best: %joins; see A %is=%5; see B %is=%8",
    );
}

#[test]
#[ignore = "long"]
fn leafnodes_negotiate_s2_better_and_s2_best_with_other_compression_modes() {
    for_each(
        &[
            "off | better | off | off",
            "accept | better | s2_better | s2_better",
            "%auto | better | s2_uncompressed | s2_better",
            "better | better | s2_better | s2_better",
            "best | off | off | off",
            "best | accept | s2_best | s2_best",
            "best | %auto | s2_best | s2_uncompressed",
            "best | better | s2_best | s2_better",
            "best | best | s2_best | s2_best",
        ],
        r#"let auto { mode: s2_auto, rtt_thresholds: ["20s"] }
        start H hub{compression: %1}
        start L remote=H{compression: %2}
        each H L: sub s%_ %_ foo
        pub H,L foo => sH sL
        see H /leafz leafs.0.compression=%3
        see L /leafz leafs.0.compression=%4"#,
    );
}

#[test]
#[ignore = "long"]
fn s2_auto_on_the_accepting_side_follows_the_rtt_and_reloaded_thresholds() {
    for_each(
        &["route | cluster=C | cluster=C:P", "leaf | hub | remote=P"],
        r#"let auto {ping_interval: "50ms", ping_max: 500} %2{compression: { mode: s2_auto, \
            rtt_thresholds:
        let is see A /%1z %1s.*.compression
        start A %auto ["40ms", "20s"] }}
        line P A.%1
        start B %3{compression: fast}
        %is=s2_uncompressed
        delay P 25
        %is=s2_fast
        reload A %auto ["10ms", "40ms", "20s"] }}
        %is=s2_better
        reload A %auto ["0ms", "40ms", "0ms", "20s"] }}
        %is=s2_best
        delay P 0
        %is=s2_fast
        reload B %3{compression: off}
        %is=off"#,
    );
}

#[test]
fn both_sides_measure_the_rtt_on_connect_and_with_each_ping() {
    for_each(
        &["route | cluster=C{pool_size: -1} | cluster=C:A{pool_size: -1}", "leaf | hub | remote=A"],
        r#"start A %2
        start B %3
        see A,B /%1z %1s.0.rtt~s %1s.[rtt:0s]#0
        start A %2 {ping_interval: "20ms", ping_max: 1000}
        start B %3 {ping_interval: "20ms", ping_max: 1000}
        read first A /%1z %1s.0.rtt
        see A /%1z %1s.0.rtt!%first
        read first B /%1z %1s.0.rtt
        see B /%1z %1s.0.rtt!%first"#,
    );
}

#[test]
#[ignore = "long"]
fn authenticated_links_stay_open_past_the_authorization_timeout() {
    run(r#"let options {ping_interval: "100ms", ping_max: 200, authorization { timeout: 1.5 }}
        start A cluster=C%options gateway=C%options hub%options sys {debug: true}
        start B cluster=C:A gateway=C sys
        start G gateway=G:A sys
        start L1 L2 cluster=L:L1 remote=A
        routes A=4
        gateways A=1/1
        leafs A=2
        remember A
        open x A.leaf
        x~ Authentication Timeout
        each Router Gateway Leafnode: count A 10.. %_ Ping Timer
        same A"#);
}

#[test]
#[ignore = "long"]
fn websocket_messages_are_deflated_only_if_both_sides_want_it() {
    for_each(
        &[
            "true | true | off | 1..99999",
            "true | false | s2_uncompressed | 320000..",
            "false | true | s2_uncompressed | 320000..",
            "false | false | s2_uncompressed | 320000..",
        ],
        r#"let frames compression: { mode: s2_auto, rtt_thresholds: ["20s"] }
        let options %frames, ws_compression: %2, ws_no_masking: %_
        let check sub l L foo; interest H,L foo 1; see H,L /leafz leafs.0.compression=%3; \
            pub H,L foo => h l; carried P %4; kill L; leafs H=0
        size 20000
        line P H.ws
        start H hub{%frames} websocket{compression: %1}
        sub h H foo
        each true false: start L remote=ws://P{%options}; %check
        start H hub{%frames} websocket{compression: %1, %tls}
        sub h H foo
        each true false: start L remote=wss://P{%options, tls { %ca }}; %check"#,
    );
}

#[test]
fn websocket_masking_for_a_leafnode_does_not_corrupt_the_same_message_sent_to_a_route() {
    run(r#"start H hub{compression: off} websocket
        start L1 cluster=L {leafnodes { remotes: [{ url: "ws://<H.ws>/some/path" }] }}
        start L2 cluster=L:L1
        sub h H foo
        sub l L2 foo
        size 102400
        pub L1 foo => h l"#);
}

#[test]
fn the_dialing_side_of_a_route_follows_the_round_trip_time_and_reloaded_thresholds() {
    run(
        r#"let auto {ping_interval: "50ms", ping_max: 500} cluster=C:P{compression: { mode: s2_auto, \
            rtt_thresholds:
        let is see B /routez num_routes=4 routes.*.compression
        start A cluster=C{compression: s2_fast}
        line P A.route
        start B %auto ["40ms", "20s"] }}
        %is=s2_uncompressed
        delay P 25
        %is=s2_fast
        reload B %auto ["10ms", "40ms", "20s"] }}
        %is=s2_better
        # Zeros at the end leave the levels behind them out.
        reload B %auto ["20ms", "40ms", "0ms", "0ms"] }}
        %is=s2_fast
        reload B %auto ["0ms", "40ms", "0ms", "20s"] }}
        %is=s2_best
        delay P 0
        %is=s2_fast
        reload A cluster=C{compression: off}
        %is=off"#,
    );
}
