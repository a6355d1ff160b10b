//! How gateways find each other, and what crosses them.

use crate::topology::{for_each, run};

#[test]
fn all_servers_of_a_cluster_connect_and_their_addresses_stay_current() {
    run("start B1 cluster=B:B1,B2 gateway=B
        start A gateway=A:B1
        gateways A,B1=1/1
        see A /varz gateway.gateways.0.urls.*=<B1.gateway>
        see A /gatewayz name=A host=127.0.0.1 port=<A.gateway.port> outbound_gateways.B.configured=true \
            outbound_gateways.B.connection.name=<B1.id> inbound_gateways.B.0.connection.name=<B1.id>
        start B2 cluster=B:B1,B2 gateway=B
        start B3 cluster=B:B1 gateway=B
        gateways A=1/3 B2,B3=1
        see A /varz gateway.gateways.0.urls.*#3
        kill B3
        see A /varz gateway.gateways.0.urls.*#2 gateway.gateways.0.urls~<B2.gateway>
        kill B1
        see A /gatewayz outbound_gateways.B.connection.name=<B2.id>
        start C gateway=C:B2
        see A /gatewayz outbound_gateways.C.configured=false inbound_gateways.C.*#1
        see A /gatewayz?gw_name=B outbound_gateways.*#1 inbound_gateways.*#1");
}

/// Only the advertised address is announced.
#[test]
fn gateways_are_dialed_at_their_advertised_address() {
    run(r#"start C gateway=C {no_header_support: true}
        start B cluster=B gateway=B
        start A gateway=A:B{advertise: "<C.gateway>"}
        gateways A=1/0 B=0/1
        log B Failing connection to gateway "A", remote gateway name is "C"
        gateways C=0/0
        open x C.gateway
        x? headers=false
        open x B.gateway
        x? headers=true gateway_urls.*=<B.gateway>
        gateway g B {"server_id":"G"}
        start B2 cluster=B:B gateway=B{advertise: "b2:7222"}
        g? gateway_urls.*#2 gateway_urls~b2:7222
        # Configured addresses that lead nowhere do not keep a cluster from the one that it is told of.
        start D {gateway { name: D, listen: "<D.gateway>", gateways: [{ name: E, urls: ["nats://noport", "nats://<Z.gateway>"] }] }}
        start E gateway=E:D/localhost!D
        gateways D,E=1/1
        fail F gateway=F{advertise: "wrong:address"} => Gateway.Advertise
        fail F cluster=F{advertise: "addr:::123"} => Cluster.Advertise
        fail F {gateway { name: F, listen: "<E.gateway>" }} => listening on"#);
}

#[test]
fn a_restarted_cluster_is_found_again_and_learns_all_queue_groups() {
    run("start B gateway=B{connect_retries: 5}
        sub w B job bar
        sub x B job baz
        sub y B job bat
        start A gateway=A:B
        gateways A,B=1/1
        pub A job => w x y
        start A gateway=A
        gateways A,B=1/1
        pub A job => w x y
        see A /subsz?subs=1&test=job subscriptions_list.*#0
        kill A
        start A2 gateway=A:B
        gateways A2,B=1/1");
}

#[test]
fn duplicate_names_and_misplaced_gateway_commands_are_logged() {
    run(r#"start B1 cluster=C gateway=C
        start B2 cluster=C:B1 gateway=C
        peers B1,B2=1
        start A gateway=A:B2 name=B1
        log B2 Remote server has a duplicate name: "B1"
        start A gateway=A:B2 name=B2
        log A Remote server has a duplicate name: "B2"
        start A gateway=A:B2
        gateways A=1/2
        start N cluster=C:B1
        log N but gateway is not configured
        route r B1 {}
        r> INFO {"gateway":"Z","gateway_cmd":255}
        log B1 Unknown command 255"#);
}

#[test]
#[ignore = "long"]
fn messages_reach_all_remote_subscribers_and_queue_groups_prefer_the_local_cluster() {
    let mut topology = crate::topology::Topology::default();
    topology.run(
        "start A1 cluster=A gateway=A
        start A2 cluster=A:A1 gateway=A
        start B1 cluster=B gateway=B:A1
        start B2 cluster=B:B1 gateway=B:A2
        start C gateway=C:A1 {no_header_support: true}
        gateways A1,A2,B1,B2,C=2
        sub a1 A1 foo
        sub a2 A2 foo
        sub b1 B1 foo
        pub B2 +foo => a1 a2 b1
        pub B2 foo..bar =>
        unsub a2
        pub B1 foo => a1 b1
        close a1
        close b1
        interest B2 foo 0
        sub a1 A1 job q *2
        sub a2 A2 job q *2
        sub b2 B2 job q
        pub B1 job => b2
        pub A1 job => a1+a2
        unsub b2
        pub B2 job => a1+a2
        unsub a1
        unsub a1
        unsub a2
        pub B2 job => a2
        interest B1 job 1
        unsub a2
        interest B1 job 0
        client c C
        client b B1
        c> SUB bare 1
        interest B1 bare 1
        b> HPUB bare 17 19|NATS/1.0~K:V~~ok
        c< MSG bare 1 2|ok",
    );
    assert!(topology.server("A1").resident_bytes() < 50 << 20);
}

#[test]
fn replies_reach_the_requesting_server_and_clients_never_see_the_prefix() {
    run(r#"let accounts accounts=SYS,X
        start A1 cluster=A gateway=A %accounts
        start B gateway=B:A1 %accounts
        start A2 cluster=A:A1 gateway=A %accounts
        gateways A1,A2=1 B=1/2
        sub s B/x foo
        ask A1/x foo => s
        ask A2/x foo => s
        close s
        client a A2/x
        client b B/x
        client w B/x
        w> SUB > 1
        b> SUB ping 1
        b> SUB again 2
        interest A2 again 1
        interest A2 > 1
        a: SUB inbox 1~PUB ping inbox 1~?~
        b< MSG ping 1 inbox 1|?
        b> PUB inbox again 1|!
        a< MSG inbox 1 again 1|!
        a> PUB again 1|.
        b< MSG again 2 1|.
        w< MSG ping 1 inbox 1|?
        w< MSG inbox 1 again 1|!
        w< MSG again 1 1|.
        w=
        request A2/sys $SYS.REQ.SERVER.PING => *.server.name#3
        sub e A1/sys $SYS.ACCOUNT.X.> q
        interest B $SYS.ACCOUNT.X.> 1
        sub newcomer B/x other
        event e _subject=$SYS.ACCOUNT.X.CONNECT server.cluster=B server.id=<B.id> client.name=newcomer"#);
}

#[test]
#[ignore = "long"]
fn services_of_other_accounts_answer_across_gateways_once() {
    for_each(
        &["svc.y | ", "svc.* | q"],
        r#"let accounts account=X{exports: [{ service: "%1", accounts: [Y] }]} \
            account=Y{imports: [{ service: { account: X, subject: "svc.y" }, to: ask }]}
        start A1 cluster=A gateway=A %accounts
        start B1 cluster=B gateway=B:A1 %accounts
        gateways A1,B1=1/1
        start A2 cluster=A:A1 gateway=A %accounts
        start B2 cluster=B:B1 gateway=B %accounts
        gateways A2,B2=1
        sub s A2/x %1 %2
        ask B1/y ask => s:svc.y
        ask B2/y ask => s:svc.y
        pub A2/x unrelated =>
        ask B2/y ask => s:svc.y
        close s
        interest B2 %1 0
        # Somebody in the cluster of the service listens to the answer as well.
        client x A2/x
        client y B2/y
        client z A1/y
        z> SUB inbox 1
        y> SUB inbox q 1
        x> SUB svc.y 1
        interest B2 svc.y 1
        interest B2 inbox 1
        y> PUB ask inbox 1|?
        answer x ok
        y< MSG inbox 1 2|ok
        z< MSG inbox 1 2|ok
        x="#,
    );
}

#[test]
fn a_gateway_forwards_an_accounts_messages_only_once_the_remote_has_it_and_has_interest() {
    run(r#"start B gateway=B accounts=X {debug: true}
        start A gateway=A:B accounts=X,Y {debug: true}
        gateways A,B=1/1
        log B Gateway "A": switching account "X" to Interest-Only mode complete
        # Once for the connection that it has accepted, and once for the other.
        count A 2..2 Gateway "B": switching account "X" to Interest-Only mode complete
        count A 4..4 Gateway "B": switching account "X" to Interest-Only mode
        sub x B/x foo
        sub x - bar baz
        interest A bar 1
        see A /gatewayz?acc_name=X&subs=detail outbound_gateways.B.accounts.*.interest_mode=Interest-Only \
            outbound_gateways.B.accounts.0.num_subs=2 outbound_gateways.B.accounts.0.num_queue_subs=1 \
            outbound_gateways.B.accounts.0.subscriptions_list_detail.[subject:bar].qgroup=baz
        see B /gatewayz?acc_name=X inbound_gateways.A.0.accounts.*.interest_mode=Interest-Only
        pub A/y foo =>
        see A /accstatz account_statz.[acc:Y].sent.gateways.msgs=0
        reload B gateway=B accounts=X,Y {debug: true}
        sub y B/y foo
        pub A/y foo => y
        gateway g B {"server_id":"G"}
        g< RS+ X foo
        g< RS+ X bar baz 1
        g< RS+ Y foo
        sub x - bar baz
        unsub x
        g> RMSG X bar 1|x
        g=
        unsub x
        g< RS- X bar baz
        g> RMSG NOBODY foo 1|x
        g> RMSG NOBODY foo 1|x
        g< A- NOBODY
        g=
        g: RS- X foo~
        g."#);
}

/// Servers before 2.9 do not announce their interest until they have refused many subjects.
#[test]
fn an_optimistic_mode_gateway_gets_all_messages_until_it_signals_no_interest() {
    run(r#"listen P
        start A gateway=A:B/P
        accept g P {"gateway":"B","server_id":"G"}
        g~ CONNECT
        gateways A=1
        client a A
        a> PUB foo 1|1
        g< RMSG $G foo 1|1
        g> A- $G
        a> PUB foo 1|2
        g=
        g> A+ $G
        g> A+ $G
        g> RS- $G foo
        g> RS- $G bar
        a> PUB foo 1|3
        a> PUB baz 1|4
        g< RMSG $G baz 1|4
        see A /gatewayz?acc_name=$G outbound_gateways.B.accounts.0.no_interest_count=2
        g> RS+ $G foo q 1
        a> PUB foo 1|5
        g< RMSG $G foo | q 1|5
        # An account with queue groups cannot be refused as a whole.
        g> A- $G
        a> PUB bar 1|6
        g< RMSG $G bar 1|6
        g> RS- $G bar
        g> RS+ $G *
        a> PUB bar 1|7
        g< RMSG $G bar 1|7
        g> INFO {"gateway":"B","gateway_cmd":2,"gateway_cmd_payload":"JEc="}
        g> RS+ $G wanted
        g> INFO {"gateway":"B","gateway_cmd":3,"gateway_cmd_payload":"JEc="}
        a> PUB bar 1|8
        a> PUB wanted 1|9
        g< RMSG $G wanted 1|9
        g=
        g: INFO {"gateway":"B","gateway_cmd":2}~
        g~ -ERR 'Account absent from receive-all-subscriptions-start command'
        g.
        accept g P {"gateway":"B","server_id":"G"}
        g~ CONNECT
        gateways A=1
        a> PUB bar 1|0
        g< RMSG $G bar 1|0
        g: INFO {"gateway":"B","gateway_cmd":3}~
        g~ -ERR 'Account absent from receive-all-subscriptions-complete command'"#);
}

#[test]
fn a_queue_message_that_is_denied_to_a_leafnode_goes_to_a_member_in_another_cluster() {
    run(
        r#"let user more: [{ user: l, password: p, permissions: { subscribe: { allow: ">", deny: ["a.secret workers"] } } }]
        start A gateway=A hub accounts=SYS account=X{%user}
        start B gateway=B:A accounts=SYS,X
        start L remote=l@A
        sub broad L a.* workers
        sub exact L a.secret workers
        sub auditor L a.* auditors
        pub A/x a.public => broad auditor
        pub A/x a.secret => auditor
        sub far B/x a.secret workers
        pub A/x a.secret => auditor far"#,
    );
}

/// A discovered cluster is dialed only once. If the cluster returns at a new address while the dial
/// to its old address is pending, the failure of the old dial must not cancel the new one.
#[test]
fn a_cluster_that_returns_at_a_new_address_is_dialed_despite_a_pending_old_dial() {
    run(r#"listen P
        start B gateway=B
        start A gateway=A:B{advertise: "<P.gateway>"}
        accept x P
        kill A
        start A2 gateway=A:B
        gateways A2=1 B=0/1
        # The dial fails only now.
        open x B.client
        gateways A2,B=1/1"#);
}
