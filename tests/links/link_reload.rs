//! Reloading the options of routes, gateways and leafnodes. Links that a change does not affect
//! stay connected.

use crate::topology::{for_each, run};

#[test]
fn advertised_addresses_timeouts_and_pings_change_without_closing_routes() {
    run(r#"let user authorization { user: r, password: p, timeout:
        start A cluster=C{%user 3 }} {client_advertise: "me:1"}
        start B cluster=C:r@A
        routes A=4
        remember A
        sub s A foo
        reload A cluster=C{%user 5 }, advertise: "me:2", no_advertise: true, ping_interval: "20s"} {client_advertise: "me:1"}
        open x A.route
        x? host=me port=2 ip=nats-route://me:2/ connect_urls#0
        reload A cluster=C{%user 5 }, advertise: me} {client_advertise: "me:1"}
        open x A.route
        x? host=me port=<A.route.port> connect_urls.*=me:1
        reload A cluster=C{%user 3 }} {client_advertise: "me:1"}
        open x A.route
        x? host=127.0.0.1 ip#0
        pub B foo => s
        same A
        restart B
        pub B foo => s"#);
}

#[test]
fn a_reloaded_cluster_name_takes_effect_in_info_mappings_and_leafnode_interest() {
    run(r#"start H hub cluster=C
        route r H {"lnoc":true,"lnocu":true}
        let rest remote=H {mappings { foo: { dest: bar, cluster: NEW, weight: 100% } }}
        start A cluster=OLD %rest
        sub s A bar
        sub t A foo
        r~ LS+ OLD $G bar
        pub A foo => t
        reload A cluster=NEW %rest
        open x A.client
        x? cluster=NEW
        r~ LS+ NEW $G bar
        pub A foo => s"#);
}

#[test]
fn route_permissions_change_without_closing_routes() {
    for_each(
        &["pool_size: -1 | 1", "accounts: [X] | 5"],
        "start A cluster=C{%1, permissions { import: foo, export: foo }} accounts=X
        start B cluster=C:A{%1} accounts=X
        routes A=%2
        remember A
        sub a A/x bar
        sub a - foo
        sub b B/x bar
        sub b - foo
        pub A/x foo => a b
        pub B/x foo => a b
        pub A/x bar => a
        pub B/x bar => b
        reload A cluster=C{%1, permissions { import: [foo, bar], export: foo }} accounts=X
        pub B/x bar => a b
        pub A/x bar => a
        reload A cluster=C{%1, permissions { import: { deny: bar }, export: [foo, bar] }} accounts=X
        interest B bar 0
        pub A/x bar => a b
        pub B/x bar => b
        sub w B/x *
        pub A/x bar => a b w
        reload A cluster=C{%1, permissions { export: { deny: bar } }} accounts=X
        interest A bar 0
        pub A/x foo => a b w
        pub A/x bar => a
        # A Go server does not get the denied interest back when all its permissions are removed.
        ours A
        reload A cluster=C{%1} accounts=X
        pub A/x bar => a b w
        pub B/x bar => a b w
        same A",
    );
}

#[test]
fn a_reload_of_route_permissions_closes_a_route_with_protocol_version_0() {
    run(r#"start A cluster=C{permissions { export: [foo, bar] }}
        route r A {"proto":0}
        reload A cluster=C{permissions { export: bar }}
        r.
        log A Route Removed"#);
}

#[test]
fn routes_without_the_new_password_are_closed() {
    run("start A cluster=C
        start B cluster=C:A
        sub s B foo
        routes A=4
        reload A cluster=C{authorization { user: r, password: p }}
        routes A=0
        reload B cluster=C:r@A
        routes A=4
        pub A foo => s
        remember A
        reload A cluster=C
        pub A foo => s
        same A");
}

#[test]
#[ignore = "long"]
fn changing_the_compression_level_keeps_a_link_but_toggling_compression_reconnects() {
    for_each(
        &[
            "cluster=C{pool_size: -1, compression: | cluster=C:A{pool_size: -1, compression: | /routez routes",
            "hub{compression: | remote=A{compression: | /leafz leafs",
        ],
        r#"start A %1 accept}
        start B %2 accept}
        sub s A foo
        see A %3.*.compression=off
        remember A
        reload A %1 s2_better}
        new A
        see A %3.*.compression=s2_better
        see B %3.*.compression=s2_better
        remember A
        reload A %1 s2_best}
        reload B %2 s2_fast}
        see A %3.*.compression=s2_best
        see B %3.*.compression=s2_fast
        reload A %1 { mode: s2_auto, rtt_thresholds: ["50s", "100s"] }}
        reload A %1 { mode: s2_auto, rtt_thresholds: ["100s", "200s"] }}
        see A %3.*.compression=s2_uncompressed
        pub B foo => s
        same A
        reload A %1 off}
        see B %3.*.compression=off
        pub B foo => s"#,
    );
}

#[test]
fn pinned_accounts_and_pool_size_can_be_changed_by_reloading_one_server_at_a_time() {
    run("let rest accounts=X,Y {no_sys_acc: true}
        start A cluster=C %rest
        start B cluster=C:A %rest
        start O cluster=C:A{pool_size: -1} %rest
        routes A,B=4
        sub a A/x foo
        sub b B/x foo
        sub o O/x foo
        sub y B/y foo
        reload A cluster=C{accounts: [X]} %rest
        # A Go server that has accepted the routes does not dial the new one: X is cut off until B pins it too.
        ours A routes A,B=5
        ours A pub A/x foo => a b o
        ours A pub B/x foo => a b o
        remember B
        reload B cluster=C:A{accounts: [X]} %rest
        pub A/x foo => a b o
        pub B/x foo => a b o
        interest A foo 3
        ours A same B
        reload A cluster=C{accounts: [X], pool_size: 5} %rest
        reload B cluster=C:A{accounts: [X], pool_size: 5} %rest
        routes A,B=7
        pub A/y foo => y
        pub O/x foo => a b o
        refuse A cluster=C{accounts: [X], pool_size: -1} %rest => accounts
        reload A cluster=C{pool_size: 5} %rest
        reload B cluster=C:A{pool_size: 5} %rest
        routes A,B=6
        pub A/x foo => a b o
        pub B/x foo => a b o
        refuse A cluster=C{accounts: [UNKNOWN]} %rest => UNKNOWN
        reload A cluster=C{pool_size: -1} %rest
        reload B cluster=C:A{pool_size: -1} %rest
        routes A,B=2
        pub A/x foo => a b o");
}

#[test]
fn remotes_are_added_reordered_disabled_and_removed() {
    run("start H hub accounts=X,Y
        let rest accounts=P,Q leafnodes
        start L remote=x@H{account: P} %rest
        leafs H=1
        reload L remote=x@H{account: P} remote=y@H{account: Q} %rest
        sub x H/x foo
        sub y H/y foo
        pub L/p foo => x
        pub L/q foo => y
        see L /varz leaf.remotes.*#2
        remember L
        reload L remote=y@H{account: Q} remote=x@H{account: P} %rest
        same L
        reload L remote=y@H{account: Q, disabled: true} remote=x@H{account: P} %rest
        see H /leafz leafs.*.account=X
        restart H
        see H /leafz leafs.*.account=X
        reload L remote=y@H{account: Q} %rest
        see H /leafz leafs.*.account=Y
        see L /varz leaf.remotes.*.local_account=Q
        reload L %rest
        leafs H,L=0");
}

#[test]
fn a_remote_logs_in_with_its_reloaded_nkey() {
    let [right, wrong] = [(); 2].map(|()| nkeys::KeyPair::new_user());
    let seeds = [&right, &wrong].map(|key| key.seed().expect("a seed")).join("|");
    let key = right.public_key();
    for_each(
        &[
            &format!("{seeds} | hub{{authorization {{ nkey: {key} }}}} | $G"),
            &format!("{seeds} | hub {{accounts {{ X {{ users: [{{ nkey: {key} }}] }} }}}} | X"),
        ],
        "start H %3
        start L remote=H{nkey: %2}
        log H Authentication Failure
        reload L remote=H{nkey: %1}
        see H /leafz leafs.*.account=%4",
    );
}

#[test]
#[ignore = "long"]
fn a_reload_of_unrelated_options_keeps_gateway_and_leafnode_connections() {
    run(
        r#"let hub leafnodes{listen: "0.0.0.0:-1", %tls, authorization { users: [{ user: l, password: p, account: X }] }}
        start A %hub accounts=SYS,X {gateway { name: A, listen: "0.0.0.0:-1" }}
        see A /gatewayz port>0
        reload A %hub accounts=SYS,X {gateway { name: A, listen: "0.0.0.0:-1" }} {max_payload: 100000}
        nolog A Failed
        let hub hub{%tls, authorization { users: [{ user: l, password: p, account: X }] }}
        start B %hub accounts=SYS,X gateway=B{tls { %cert, %ca, timeout: 5 }}
        start D accounts=SYS,X gateway=D:B{%tls}
        start L remote=l@B{tls { %ca }}
        leafs B=1
        gateways B=1/1
        remember B
        reload B %hub accounts=SYS,X gateway=B{tls { %cert, %ca, timeout: 5 }} {max_payload: 100000}
        refuse B %hub accounts=SYS,X gateway=B{tls { %cert, %ca, timeout: 3 }} => not supported for Gateway
        same B"#,
    );
}

#[test]
fn a_leafnode_receives_interest_in_mapping_sources_after_each_reload() {
    run("start H hub {mappings { source1: target1 }}
        start L remote=H
        sub one H target1
        sub two H target2
        pub L source1 => one:target1
        reload H hub {mappings { source1: target2 }}
        pub L source1 => two:target2
        reload H hub {mappings { source2: target1 }}
        pub L source2 => one:target1
        interest L source1 0");
}
