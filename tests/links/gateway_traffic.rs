//! Interest, messages and replies between clusters.

use crate::topology::{for_each, run};

#[test]
fn a_message_crosses_a_gateway_once_and_only_if_there_is_interest() {
    run("start B gateway=B nosys
        start A gateway=A:B nosys
        gateways A,B=1/1
        client b B
        b> SUB foo 1
        interest A foo 1
        see A /varz subscriptions=0
        restart A
        gateways A,B=1/1
        client a A
        a> PUB bar..baz 1|x
        a> PUB bar 1|x
        b: SUB > 2~SUB foo q 3~SUB foo q 4~SUB foo r 5~
        interest A foo 3
        a> PUB foo 1|x
        see B /varz subscriptions=5 out_msgs=4
        see A /varz subscriptions=0
        see A /subsz num_subscriptions=0
        see A /accstatz account_statz.0.num_subscriptions=0
        see A /accountz?acc=$G account_detail.subscriptions=0
        see B /gatewayz inbound_gateways.A.0.connection.in_msgs=1
        client b B
        interest A foo 0
        interest A > 0
        a> PUB foo 1|x
        see A /gatewayz outbound_gateways.B.connection.out_msgs=1
        sub s B bar.*
        ask A bar.baz => s");
}

#[test]
fn system_events_and_requests_reach_all_servers_of_two_clusters() {
    run("start A1 A2 cluster=A:A1 gateway=A accounts=SYS,X
        start B1 B2 cluster=B:B1 gateway=B:A1 accounts=SYS,X
        request B2/sys $SYS.REQ.SERVER.PING => *.server.name#4
        sub plain A2/sys $SYS.ACCOUNT.X.CONNECT
        sub member A2/sys $SYS.ACCOUNT.X.CONNECT q
        interest A1,B1,B2 $SYS.ACCOUNT.X.CONNECT 2
        each A1 A2 B1 B2: client c %_/x; event plain server.name=%_; event member server.name=%_");
}

#[test]
fn an_account_unsubscribe_from_an_optimistic_gateway_is_ignored_while_it_has_queue_interest() {
    run(r#"listen P
        start A gateway=A:B/P
        accept g P {"gateway":"B","server_id":"G"}
        g~ CONNECT
        gateways A=1
        client a A
        g> A- $G
        g> RS+ $G job q 1
        each +OK A- A+: g> %_ $G; a> PUB job 1|x; g< RMSG $G job | q 1|x; a> PUB other 1|x; \
            g< RMSG $G other 1|x
        g> RS- $G job q
        each 1..2: g> A- $G; a> PUB job 1|x; g=
        each 1..2: g> A+ $G; a> PUB job 1|x; g< RMSG $G job 1|x"#);
}

#[test]
#[ignore = "long"]
fn a_queue_group_is_served_locally_or_in_the_nearest_cluster() {
    run(r#"start B gateway=B
        line P C.gateway
        start A gateway=A:B {ping_interval: "100ms", ping_max: 300}
        sub a A job q
        sub b B job q
        interest A,B job 1
        ask A job => a
        ask B job => b
        sub other B job r
        pub A job => a other
        close a,other
        ask A job => b
        start C gateway=C:B{advertise: "<P.gateway>"}
        gateways A,B,C=2/2
        delay P 50
        sub c C job q
        sub third C job s
        interest A job 3
        pub A job => b third
        close b
        pub A job => c third
        kill B
        gateways A=1
        pub A job => c third
        kill C
        gateways A=0"#);
}

#[test]
fn a_remote_queue_member_that_subscribes_during_a_flood_of_publishes_gets_messages() {
    run("start B gateway=B
        start A gateway=A:B
        gateways A,B=1/1
        client a A
        client b B
        each 1..200: a: PUB job 1~x~
        b: SUB job q 1~UNSUB 1 1~
        each 1..200: a: PUB job 1~x~
        sub later B other
        pub A other => later
        a> PUB job 1|x
        b< MSG job 1 1|x
        b=");
}

#[test]
fn a_remote_queue_group_counts_as_one_interest_whichever_remote_server_is_connected() {
    run("start B1 B2 cluster=B:B1,B2 gateway=B nosys
        sub first B2 job q *2
        see B1 /varz subscriptions=1
        start A gateway=A:B1 nosys
        gateways A=1/2
        sub second B1 job r *2
        interest A job 2
        pub A job => first second
        kill B1
        sub second B2 job r *2
        pub A job => first second
        restart B1
        gateways A=1/2 B1=1/0
        unsub first,second
        pub A job => first second
        interest A job 2
        unsub second
        interest A job 1
        close first
        interest A,B1 job 0");
}

#[test]
fn each_subject_and_queue_group_is_announced_once_also_after_a_reconnect() {
    run(r#"start A gateway=A
        gateway g A {"server_id":"G"}
        sub wide A job.* q *2
        g< RS+ $G job.* q 1
        sub deep A job.> q
        g< RS+ $G job.> q 1
        unsub wide,deep
        g< RS- $G job.> q
        unsub wide
        g< RS- $G job.* q
        each q r s: sub member A job %_; g< RS+ $G job %_ 1
        g: RS+ $G job~
        g.
        gateway g A {"server_id":"G"}
        g< RS+ $G job q 1
        g< RS+ $G job r 1
        g< RS+ $G job s 1
        client a A
        a> SUB new.* q 1
        g< RS+ $G new.* q 1
        g> RMSG $G new.one | q 2|ok
        a< MSG new.one 1 2|ok
        a> UNSUB 1
        g< RS- $G new.* q
        g="#);
}

#[test]
#[ignore = "long"]
fn a_reply_reaches_its_subscribers_in_both_clusters_over_any_kind_of_route() {
    for_each(
        &["pool_size: -1", "pool_size: 5", "accounts: [X]"],
        "start B gateway=B accounts=X
        start A1 cluster=A{%1} gateway=A:B accounts=X
        gateways B=1/1
        line P A1.route
        start A2 cluster=A:P{%1} gateway=A:B accounts=X
        sub ready A2/x ready
        ask B/x ready => ready
        client s B/x
        client w B/x
        w> SUB reply 1
        s> SUB svc 1
        interest A1,A2 svc 1
        each A1 A2: client a %_/x; a> PUB svc reply 0|; answer s ok; w< MSG reply 1 2|ok
        let asks a: SUB reply 1~PUB svc reply 0~~; s< MSG svc 1 reply 0|; s> PUB reply back 2|ok
        let hears a< MSG reply 1 back 2|ok; w< MSG reply 1 back 2|ok; a=; w=
        each A1 A2: client a %_/x; %asks; %hears; a> UNSUB 1; interest B reply 0
        # The request overtakes the interest in its reply.
        delay P 100
        each A2: %asks; %hears; a> UNSUB 1
        client o A1/x
        o> SUB reply 1
        interest A2 reply 2
        each A2: %asks; %hears; o< MSG reply 1 back 2|ok; o=",
    );
}

#[test]
fn the_reply_of_an_imported_service_crosses_only_the_route_to_the_requester() {
    run("let exporter account=X{exports: [{ service: svc }]} nosys
        let words gateway=A:B %exporter \
            account=Y{imports: [{ service: { account: X, subject: svc }, to: ask }]}
        start B gateway=B %exporter accounts=Y
        start A1 cluster=A{pool_size: 1} %words
        gateways B=1/1
        start A2 A3 cluster=A:A1{pool_size: 1} %words
        peers A1,A2,A3=2
        client s B/x
        client w B/y
        s> SUB svc 1
        w> SUB reply 1
        interest A1,A2,A3 svc 1
        interest A1,A2,A3 reply 1
        each A1 A2 A3: client a %_/y; a> SUB reply 1; a> PUB ask reply 0|; answer s ok; \
            a< MSG reply 1 2|ok; w< MSG reply 1 2|ok; s=; a> UNSUB 1; interest A1,A2,A3 reply 1
        see A2,A3 /routez routes.[remote_name:A1].in_msgs=1");
}

#[test]
#[ignore = "long"]
fn unanswered_requests_across_a_gateway_leak_no_responses_or_subscriptions() {
    for_each(
        &["svc.y |", r#""svc.*" | q"#, r#""svc.*", accounts: [Y] |"#],
        r#"let words account=X{exports: [{ response_threshold: "2s", service: %1 }]} \
            account=Y{imports: [{ service: { account: X, subject: svc.y }, to: ask }]} nosys
        start A1 cluster=A gateway=A %words
        start B1 cluster=B gateway=B:A1 %words
        gateways A1,B1=1/1
        start B2 cluster=B:B1 gateway=B:A1 %words
        start A2 cluster=A:A1 gateway=A:B2 %words
        gateways A2,B2=1
        client x A2/x
        client y B1/y
        x> SUB svc.y %2 1
        y> SUB reply %2 1
        interest B1 svc.y 1
        each 1..100: y: PUB ask reply 0~~
        each 1..100: x~ MSG svc.y 1 _R_.
        x=
        see A1,A2,B1,B2 /accountz?acc=X account_detail.responses#0
        see B1,B2 /subsz?acc=Y num_subscriptions=2
        x> UNSUB 1
        y> UNSUB 1
        see A1,A2,B1,B2 /subsz?acc=Y num_subscriptions=1
        interest A1,B1,B2 svc.y 0
        sub s A2/x svc.y %2
        ask B1/y ask => s:svc.y
        restart B1
        ask B1/y ask => s:svc.y"#,
    );
}
