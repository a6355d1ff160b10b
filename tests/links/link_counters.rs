//! What monitoring and the log show of traffic between servers.

use crate::topology::{for_each, run};

#[test]
fn deliveries_from_a_link_count_for_their_account() {
    for_each(
        &[
            "cluster=C{pool_size: -1} | cluster=C:A{pool_size: -1} | routes",
            "gateway=A | gateway=B:A | gateways",
            "hub | remote=x@A{account: X} remote=y@A{account: Y} | leafs",
        ],
        "start A %1 accounts=X,Y
        start B %2 accounts=X,Y
        sub x A/x foo *2
        sub y A/y foo
        interest B foo 2
        each x y: client %_ B/%_
        each 1..10: x: PUB foo 5~hello~; y: PUB foo 1~!~
        let of account_statz.[acc:
        see A /accstatz %ofX].sent.msgs=20 %ofX].sent.bytes=100 %ofY].sent.msgs=10 \
            %ofY].sent.bytes=10
        see A /accstatz %ofX].sent.%3.msgs=0 %ofX].received.%3.msgs=10 %ofX].received.bytes=50",
    );
}

#[test]
fn a_gateway_reply_forwarded_over_a_route_counts_as_sent() {
    run("start B gateway=B nosys
        start A1 cluster=A gateway=A:B nosys
        gateways B=1/1
        start A2 cluster=A:A1 gateway=A:B nosys
        routes A1,A2=3
        client s B
        s> SUB svc 1
        interest A2 svc 1
        client a A2
        a: SUB reply 1~PUB svc reply 0~~
        answer s ok
        a< MSG reply 1 2|ok
        ours A1 see A1 /accstatz?unused=1 account_statz.0.sent.routes.msgs=1");
}

#[test]
fn the_protocol_of_every_link_is_traced_without_its_password() {
    for_each(
        &[
            "cluster=C | cluster=C:u:secret@A | RS+ $G | RMSG $G",
            "gateway=A | gateway=B:u:secret@A | RS+ $G | RMSG $G",
            "hub | remote=u:secret@A | LS+ | LMSG",
        ],
        r#"start A %1 {trace: true}
        start B %2 {trace: true, max_traced_msg_len: 2}
        log A <<- [CONNECT {
        sub ready A ready
        interest B ready 1
        sub s A foo
        log A ->> [%3 foo]
        log B <<- [%3 foo]
        interest B foo 1
        client b B
        b> PUB foo 5|hello
        log B ->> [%4 foo 5]
        log B ->> MSG_PAYLOAD: ["he..."]
        log A <<- [%4 foo 5]
        log A <<- MSG_PAYLOAD: ["hello"]
        log A ->> [MSG foo 1 5]
        log A ->> [PING]
        nolog A,B secret"#,
    );
}

#[test]
fn the_log_names_the_cluster_and_the_hosts_that_were_dialed() {
    run(r#"start A cluster=C gateway=C hub sys
        start B cluster=C:localhost!A gateway=C sys
        start G gateway=G:A sys
        start L remote=A
        log A Cluster:  C
        log B Route connection created (localhost:<A.route.port>)
        log G Creating outbound gateway connection to "C" (<A.gateway>)
        log L Leafnode connection created for account: $G (<A.leaf>)
        gateways G=1
        kill A
        log G - Remote: A, Host: <A.gateway>"#);
}

#[test]
fn only_gateways_in_the_configuration_are_shown_as_configured() {
    run(r#"start A gateway=A accounts=X {debug: true}
        start B gateway=B:A
        gateways A,B=1/1
        see A /varz gateway.gateways#0
        see B /gatewayz outbound_gateways.A.configured=true inbound_gateways.A.0.configured=false
        each 1..3: sub s%_ A/x foo
        count A 2..2 switching account "X" to Interest-Only mode"#);
}

#[test]
fn connz_has_the_subscriptions_of_a_leafnode() {
    run("start H hub
        leaf l H {}
        l> LS+ foo
        see H /connz?subs=1 connections.0.subscriptions_list.*=foo
        open l H.client
        see H /connz?state=closed connections.0.subscriptions=1");
}
