//! Which interest and which messages cross leafnode connections.

use crate::topology::{for_each, run};

#[test]
fn a_leafnode_gets_existing_interest_and_each_message_once() {
    run("start H hub
        sub plain H foo *2
        sub member H foo q *2
        leaf l H {}
        l< LS+ foo
        l< LS+ foo q 2
        sub member - foo q
        l< LS+ foo q 3
        unsub plain
        each 2 1: unsub member; l< LS+ foo q %_
        unsub plain,member
        l< LS- foo
        l< LS- foo q
        client a H
        each 1..2: l> LS+ job; a> PUB job 1|x; l< LMSG job 1|x
        l> LS+ job q 4
        l> LS+ job r 2
        a> PUB job 1|x
        l< LMSG job | q r 1|x
        l: LS- job~LS- job q~
        l> LS- job r
        a> PUB job 1|x
        l=
        a> SUB svc q 1
        l> LS+ reply
        l: LMSG sv
        a=
        l: c + reply q 2~o
        a=
        l: k~
        answer a ok
        l~ LMSG reply 2|ok");
}

#[test]
#[ignore = "long"]
fn interest_from_routes_and_gateways_is_sent_to_a_leafnode_once() {
    run("start A1 A2 A3 cluster=A:A1 gateway=A hub sys
        leaf l A2 {}
        start B1 B2 B3 cluster=B:B1 gateway=B:A1 hub sys
        l> LS+ bar
        each A3 B1 B3: client c %_; c> SUB foo 1; l< LS+ foo; c> SUB foo 2; c> UNSUB 2; \
            l> LMSG foo + reply q 1|x; c< MSG foo 1 reply 1|x; interest %_ bar 1; \
            c> PUB bar 1|x; l< LMSG bar 1|x; c> UNSUB 1; l< LS- foo; l=
        start L remote=A2
        sub s L foo
        l> LS- bar
        interest B1 bar 0
        interest B1 foo 1
        leaf m B1 {}
        m< LS+ foo
        m=
        kill B1 B2 B3
        start B4 gateway=B:A1 hub sys
        leaf m B4 {}
        m< LS+ foo");
}

#[test]
#[ignore = "long"]
fn replies_from_a_leafnode_reach_requesters_on_every_server_of_a_remote_cluster() {
    run("start A1 A2 A3 cluster=A:A1 gateway=A hub sys
        start B1 B2 B3 cluster=B:B1 gateway=B:A1 sys
        start L remote=A2
        sub s L svc
        ask B1,B2,B3 svc => s");
}

#[test]
fn subscriptions_made_while_the_hub_was_down_reach_leafnodes_that_connect_later() {
    run("start H hub
        start L remote=H
        leafs H=1
        kill H
        sub s L foo
        restart H
        interest H foo 1
        leaf l H {}
        l< LS+ foo
        start M remote=H
        pub M foo => s");
}

#[test]
fn headers_cross_a_leafnode_with_or_without_a_reply_subject_or_queue_group() {
    run("start H hub
        start L remote=H
        client h H
        client l L
        h> SUB job q 1
        h> SUB foo 2
        interest L foo 1
        interest L job 1
        let message 17 19|NATS/1.0~K:V~~ok
        each job: l> HPUB %_ %message; h< HMSG %_ 1 %message; l> HPUB %_ reply %message; \
            h< HMSG %_ 1 reply %message
        each foo: l> HPUB %_ %message; h< HMSG %_ 2 %message; l> HPUB %_ reply %message; \
            h< HMSG %_ 2 reply %message");
}

#[test]
#[ignore = "long"]
fn a_leaf_cluster_does_not_get_its_own_interest_or_messages_back() {
    for_each(
        &["H2 | H3", "H1 | H1"],
        "start H1 H2 H3 cluster=H:H1 hub
        start L1 cluster=L remote=H1
        start L2 cluster=L:L1 remote=%1
        start L3 cluster=L:L1 remote=%2
        sub s L2 foo.bar
        pub H1,H2,H3,L1 foo.bar => s
        sub wide H1 foo.*
        pub L1,L3 +foo.bar => s wide
        interest L1,L3 foo.bar 1",
    );
}

#[test]
fn routed_interest_of_a_leaf_cluster_is_not_sent_back_to_that_cluster() {
    for_each(
        &["false | LS-", "true | LS- edge"],
        r#"start H cluster=C hub nosys
        start L cluster=edge remote=H nosys
        leafs H=1
        route r H {"lnoc":true,"lnocu":%1}
        r> LS+ edge $G foo
        r> LS+ edge $G foo q 1
        r> RS+ $G marker
        interest H foo 2
        interest L marker 1
        interest L foo 0
        r> %2 $G foo
        r> %2 $G foo q
        interest H foo 0
        client c L
        c> SUB bar 1
        c> SUB bar q 2
        r< LS+ edge $G bar
        r< LS+ edge $G bar q 1
        r> LMSG edge $G bar + reply q 0 2|no
        r> RMSG $G bar 2|ok
        c< MSG bar 1 2|ok
        c: UNSUB 1~UNSUB 2~
        r< %2 $G bar
        r< %2 $G bar q"#,
    );
}

#[test]
#[ignore = "long"]
fn a_leaf_cluster_name_that_equals_an_account_or_subject_name_does_not_confuse_interest() {
    for_each(
        &["", "accounts: [X]"],
        "start H1 H2 cluster=H:H1{%1} hub accounts=X {trace: true}
        start L cluster=X remote=x@H2
        each foo: sub h H2/x %_; sub h - X %_; sub l L %_; sub l - X %_
        each foo X: interest H1 %_ 2
        unsub l
        log H1 <<- [LS- X X
        interest H1 X 1
        sub l - X foo
        close h
        pub H1/x X => l
        pub H1/x foo => l
        kill L
        each foo X: interest H1,H2 %_ 0",
    );
}

#[test]
fn interest_is_removed_on_unsubscribe_after_a_failover_to_another_hub() {
    run("start H1 H2 cluster=H:H1 hub
        start L remote=H1,H2{no_randomize: true} name=
        start M remote=H2 name=
        sub s L foo
        pub M foo => s
        kill H1
        leafs H2=2
        pub M foo => s
        close s
        interest M foo 0");
}

#[test]
fn a_message_does_not_echo_to_its_leafnode_after_a_queue_member_changes_hubs() {
    run("start H1 H2 H3 cluster=H:H1 hub
        start L remote=H1 name=
        sub own L foo
        each H1 H2: start M remote=%_ name=; sub member M foo q *2; interest M foo 1; \
            pub L foo => own member");
}

#[test]
#[ignore = "long"]
fn leafz_on_the_hub_shows_is_isolated_and_isolated_leafnodes_get_only_hub_interest() {
    for_each(
        &[
            "hub{isolate_leafnode_interest: true} | remote=H | 2 | 0",
            "hub | remote=H{request_isolation: true} | 2 | 0",
            "hub | remote=H | 0 | 1",
            "remote=L{hub: true, isolate: true} remote=M{hub: true, isolate: true} | hub | 2 | 0",
            "remote=L{hub: true} remote=M{hub: true} | hub | 0 | 1",
        ],
        "start H %1
        start L M %2
        see H /leafz leafnodes=2 leafs.[is_isolated:true]#%3
        see L,M /leafz leafnodes=1 leafs.[is_isolated:true]#0
        sub l L sideways
        interest H sideways 1
        sub h H down
        interest L,M down 1
        interest M sideways %4
        unsub l,h
        each sideways down: interest H,L,M %_ 0",
    );
}

#[test]
fn one_local_account_may_have_two_hubs() {
    run("start H I hub
        start L accounts=X,Y,Z remote=H{account: X} remote=H{account: Z} \
            remote=I{account: X} remote=I{account: Y}
        leafs H,I=2 L=4
        each x y z: sub %_ L/%_ %_
        pub H,I x => x
        pub I y => y
        pub H z => z
        interest H y 0
        interest I z 0");
}

#[test]
#[ignore = "long"]
fn two_leaf_accounts_bound_to_one_hub_account_do_not_see_each_others_messages() {
    for_each(
        &["H1", "H2"],
        "start H1 H2 cluster=H:H1 hub
        start L1 cluster=L accounts=X,Y remote=H1{account: X} remote=H1{account: Y}
        start L2 cluster=L:L1 accounts=X,Y remote=%1{account: X} remote=%1{account: Y}
        each 1 2: sub h%_ H%_ foo; sub x%_ L%_/x foo; sub y%_ L%_/y foo
        pub H1,H2 foo => h1 h2 x1 x2 y1 y2
        pub L1,L2/x foo => h1 h2 x1 x2
        pub L1,L2/y foo => h1 h2 y1 y2",
    );
}

#[test]
fn deny_lists_with_wildcards_stop_only_what_they_match() {
    run(r#"start H hub
        sub all H >
        client h H
        each 1..200: h: PUB _INBOX.%_ 0~~
        start L remote=H{deny_exports: ["out.*", out], deny_imports: ["in.*", in]}
        each foo out.a.b _INBOX.1: pub L %_ => all
        each out out.a: pub L %_ =>
        pub L foo => all
        each in in.* foo in.*.>: sub l L %_
        each foo in.a.b: pub H %_ => all l
        each in in.a: pub H %_ => all
        close l,all
        interest H foo 0
        interest L > 0"#);
}

#[test]
fn a_leafnode_receives_interest_only_for_subjects_that_it_may_publish() {
    run("start H hub account=X{mappings { up: inner }, more: [{ user: l, password: p, \
            permissions: { publish: [up, reply], subscribe: [svc] } }]}
        sub early H/x secret.early
        line P H.leaf
        start L remote=l@P {trace: true}
        leafs L=1
        cut P
        sub late H/x secret.late
        sub inner H/x inner
        pub L up => inner:inner
        client l L
        client h H/x
        l> SUB svc q 1
        interest H svc 1
        h: SUB reply 1~PUB svc reply 0~~
        answer l ok
        h< MSG reply 1 2|ok
        log L <<- [LS+ up]
        nolog L secret");
}

#[test]
fn denying_one_queue_group_does_not_block_other_groups_on_the_subject() {
    run(r#"start H hub account=X{more: [{ user: l, password: p, \
            permissions: { subscribe: { allow: ">", deny: "secret workers" } } }]}
        start L remote=l@H
        sub worker L secret workers
        sub auditor L secret auditors
        pub H/x secret => auditor"#);
}

#[test]
fn a_forged_request_info_header_is_replaced_entirely() {
    run(r#"start H hub account=X{imports: [{ service: { account: Y, subject: svc } }]} \
            account=Y{exports: [{ service: svc }]}
        start L remote=x@H
        sub s H/y svc
        interest L svc 1
        client l L
        l> HPUB svc inbox 75 75|NATS/1.0~Nats-Request-Info: \
            {"acc":"EVIL","user":"EVIL","host":"EVIL"}~~
        event s _header~"acc":"X" _header!EVIL"#);
}

#[test]
fn an_empty_default_js_domain_sends_api_requests_to_the_hub() {
    run(r#"start H hub jetstream account=X{jetstream: enabled}
        start L remote=x@H{account: X} accounts=X {default_js_domain { X: "" }}
        request L/x $JS.API.INFO => type~account_info_response streams=0 error#0"#);
}

#[test]
#[ignore = "long"]
fn buckets_of_one_name_in_two_domains_stay_apart() {
    for_each(
        &[
            "$JS.API | $JS.API | $KV | $KV",
            "$JS.l.API | $JS.h.API | $JS.l.API.$KV | $JS.h.API.$KV",
            "$JS.h.API | $JS.l.API | $JS.h.API.$KV | $JS.l.API.$KV",
        ],
        r#"let accounts accounts=SYS account=X{jetstream: enabled}
        start H hub jetstream=h %accounts
        start L remote=x@H{account: X} remote=sys@H{account: SYS} jetstream=l %accounts
        leafs H,L=2
        let create STREAM.CREATE.KV_b \
            {"name":"KV_b","subjects":["$KV.b.>"],"storage":"memory"} => config
        request H/x %1.%create
        request L/x %2.%create
        request H/x %3.b.h => seq
        request L/x %4.b.l => seq
        let keys STREAM.INFO.KV_b {"subjects_filter":">"} => state.subjects.*#1 state.subjects
        request H/x %1.%keys~$KV.b.h
        request L/x %2.%keys~$KV.b.l"#,
    );
}

#[test]
#[ignore = "long"]
fn a_source_crosses_three_leafnode_connections_and_an_import() {
    run(r#"start H OTHER hub
        start COPY remote=H jetstream=copy
        start M1 M2 cluster=M:M1 hub remote=H{account: X} remote=OTHER{account: X} \
            account=X{exports: [{ stream: ">" }, { service: ">" }], \
            imports: [{ service: { account: Y, subject: "$JS.edge.API.>" } }, { stream: { \
            account: Y, subject: "push.>" } }]} \
            account=Y{exports: [{ service: "$JS.edge.API.>", response_type: stream }, { \
            stream: "push.>" }]}
        start EDGE remote=y@M2 jetstream=edge
        leafs H,M2=3 M1=2
        request EDGE $JS.API.STREAM.CREATE.S {"name":"S"} => config
        request COPY $JS.edge.API.INFO => streams=1
        request COPY $JS.API.STREAM.CREATE.T \
            {"name":"T","sources":[{"name":"S","external":{"api":"$JS.edge.API","deliver":"push"}}]} => config
        client e EDGE
        each 1..10: e> PUB S 1|x
        request COPY $JS.API.STREAM.INFO.T => state.messages=10
        see OTHER /leafz?subs=1 leafs.*.subscriptions_list!push."#);
}
