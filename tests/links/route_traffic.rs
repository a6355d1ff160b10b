//! Interest, messages and replies within a cluster.

use crate::topology::{for_each, run};

#[test]
fn queue_members_share_evenly_whatever_links_connect_them() {
    for_each(
        &[
            "cluster=C | cluster=C:A | B | b+first+last+next@8",
            "hub | remote=A | A | first+last+next@17",
        ],
        "start A %1
        start B %2
        sub first A job q *2
        sub b B job q *6
        interest A job 1
        sub next A job q
        sub last A job q *3
        sub ready B ready
        pub A ready => ready
        ours A pub %3 job => %4",
    );
}

#[test]
fn a_route_gets_each_message_once_and_no_echo_of_its_own_messages() {
    run("start A cluster=C
        route r A {}
        client a A
        each 1..2: r> RS+ $G foo q %_; a> PUB foo 1|x; r< RMSG $G foo | q 1|x
        each foo foo *: r> RS+ $G %_; a> PUB foo 1|x; r< RMSG $G foo | q 1|x
        r> RMSG $G foo 1|x
        r=
        r> RS+ $G foo s 1
        a> PUB foo 1|x
        r< RMSG $G foo | q s 1|x
        a> PUB foo reply 1|x
        r< RMSG $G foo + reply q s 1|x
        a> SUB foo 1
        a> SUB foo q 2
        r> RMSG $G foo | q 1|x
        a< MSG foo 1 1|x
        a< MSG foo 2 1|x");
}

#[test]
fn interest_is_resent_on_reconnect_and_withdrawn_once_per_account() {
    run("start A cluster=C accounts=X,Y
        sub x A/x foo *100
        each 1..2: route r A {}; r< RS+ X foo; r=; open r A.client; routes A=0
        sub member A/x foo q *10
        route r A {}
        r< RS+ X foo
        r< RS+ X foo q 10
        each 11..20: sub member - foo q; r< RS+ X foo q %_
        sub y A/y foo
        r< RS+ Y foo
        close x
        r< RS- X foo
        close member
        r< RS- X foo q
        unsub y
        r< RS- Y foo
        r=");
}

#[test]
fn route_interest_is_removed_per_account_and_when_the_route_closes() {
    run("start A cluster=C accounts=X,Y,Z nosys
        route r A {}
        each 1..100: r: RS+ X s.%_~RS+ Y s.%_~RS+ Z s.%_ q %_~
        r> RS- X s.1
        see A /varz subscriptions=299
        each x y: client a A/%_; a> PUB s.1 1|%_
        r< RMSG Y s.1 1|y
        r=
        open r A.client
        see A /varz subscriptions=0");
}

#[test]
#[ignore = "long"]
fn interest_and_imported_streams_cross_every_kind_of_route() {
    for_each(
        &["", "pool_size: 5", "accounts: [X]", "accounts: [X, Y]"],
        "let words cluster=C:A{%1} account=X{exports: [{ stream: news }]} \
            account=Y{imports: [{ stream: { account: X, subject: news } }]}
        start A %words
        sub member A/x foo q
        start B %words
        pub B/x +foo => member
        sub plain A/x foo
        unsub member
        pub B/x +foo => plain
        unsub plain
        interest B foo 0
        client y A/y
        each 1..2: y> SUB news 1
        interest B news 2
        client x B/x
        x> HPUB news reply 17 19|NATS/1.0~K:V~~ok
        y< HMSG news 1 reply 17 19|NATS/1.0~K:V~~ok
        y=
        y> UNSUB 1
        interest B news 0",
    );
}

#[test]
fn many_importers_of_a_stream_need_one_subscription_on_the_remote_server() {
    run("let exporter cluster=C:A account=X{exports: [{ stream: news }]} nosys
        start A %exporter
        start B %exporter accounts=I0,I1,I2,I3,I4,I5,I6,I7,I8,I9{imports: [{ stream: { \
            account: X, subject: news } }]}
        each 0..9: sub s%_ B/i%_ news
        pub A/x news => s0 s1 s2 s3 s4 s5 s6 s7 s8 s9
        see A /varz subscriptions=1
        see B /varz subscriptions=20");
}

#[test]
#[ignore = "long"]
fn an_imported_service_needs_one_subscription_for_all_its_replies() {
    for_each(
        &["svc.y |", "svc.y | q", r#""svc.*" |"#, r#""svc.*", accounts: [Y] |"#],
        "start A B cluster=C:A{pool_size: -1} nosys \
            account=X{exports: [{ service: %1 }]} \
            account=Y{imports: [{ service: { account: X, subject: svc.y }, to: ask }]}
        client x A/x
        client y B/y
        x> SUB svc.y %2 1
        y> SUB reply %2 1
        interest B svc.y 1
        y> PUB ask reply 0|
        answer x ok
        y< MSG reply 1 2|ok
        each 1..100: y: PUB ask reply 0~~
        each 1..100: x~ MSG svc.y 1 _R_.
        y=
        see A /routez routes.0.subscriptions=2
        x> UNSUB 1
        interest B svc.y 0",
    );
}

#[test]
fn a_hundred_queue_members_need_one_subscription_on_the_remote_server() {
    run("start A B cluster=C:A nosys
        sub a A job q *100
        sub b B job q *100
        see A,B /varz subscriptions=101
        pub A job => a+b@50");
}

#[test]
fn a_message_for_departed_queue_members_is_rerouted_to_the_remaining_members() {
    run("start A cluster=C{pool_size: -1}
        line P A.route
        start B cluster=C:P{pool_size: -1}
        sub many A job q *100
        client b B
        b> SUB job q 1
        interest A,B job 1
        hold P
        close many
        see A /connz num_connections=0
        each 1..20: b> PUB job reply 1|x
        pass P
        each 1..20: b< MSG job 1 reply 1|x
        b=");
}

/// Regression test: a queue message that a server sent back for lack of a member never reached the
/// other members, because delivering it would have given the plain subscriber a duplicate.
#[test]
fn a_rerouted_queue_message_is_not_delivered_twice_to_plain_subscribers() {
    run("start A cluster=C{pool_size: -1}
        line P A.route
        start B cluster=C:P{pool_size: -1}
        ours A,B
        sub many A job q *100
        client b B
        client p B
        b> SUB job q 1
        p> SUB job 1
        interest A job 2
        interest B job 1
        hold P
        close many
        see A /connz num_connections=0
        each 1..20: b> PUB job reply 1|x
        pass P
        each 1..20: b< MSG job 1 reply 1|x
        each 1..20: p< MSG job 1 reply 1|x
        b=
        p=");
}

#[test]
fn the_queue_groups_only_marker_needs_peer_support_and_cannot_be_forged_by_a_leafnode() {
    run(r#"start H cluster=C hub
        ours H
        client p H
        p> SUB job 1
        route r H {"lnoc":false}
        r< RS+ $G job
        r> RMSG $G job | q $GROUPS $GROUPS 1|a
        p=
        r> RS+ $G old
        r> RS+ $G old q 1
        r> RMSG $G old | q 1|b
        r=
        leaf l H {"link_extensions":true}
        l> LMSG job | q $GROUPS $GROUPS 1|c
        p< MSG job 1 1|c
        l> LS+ new
        l> LS+ new q 1
        r> RMSG $G new | q $GROUPS $GROUPS 1|d
        l~ LMSG new | q $GROUPS $GROUPS $GROUPS $GROUPS 1"#);
}

#[test]
fn route_permissions_survive_a_restart_and_can_be_set_for_one_direction() {
    run(r#"start A cluster=C{permissions { import: foo, export: { allow: "*", deny: foo } }} nosys
        start B cluster=C:A nosys
        each bat foo foo: sub a A %_
        each foo bar baz: sub b B %_
        see A /varz subscriptions=5
        see B /varz subscriptions=4
        kill B
        see A /varz subscriptions=3
        restart B
        pub B foo => a a
        see B /varz subscriptions=1
        each import export: start A cluster=C{permissions { %_: foo }}; \
            start A cluster=C{permissions { %_: { allow: foo, deny: foo } }}"#);
}
