//! Imports, exports and permissions on leafnode connections.

use crate::topology::{for_each, run};

#[test]
fn imported_streams_cross_a_leafnode_in_both_directions() {
    run(r#"let hub hub account=A{exports: [{ stream: "foo.*.>" }]} \
            account=B{imports: [{ stream: { account: A, subject: "foo.*.>" } }]}
        let leaf remote=b@H{account: B} account=B{exports: [{ stream: "foo.*.>" }], imports: [{ stream: { account: D, subject: ">" }, prefix: d }]} \
            account=C{imports: [{ stream: { account: B, subject: "foo.bar.>" }, prefix: in }]} account=D{exports: [{ stream: ">" }]}
        start H %hub
        start L %leaf
        sub c L/c in.foo.*.baz
        pub H/a foo.bar.baz => c:in.foo.bar.baz
        sub up H/b d.x
        pub L/d x => up:d.x
        restart H
        pub H/a foo.bar.baz => c
        reload L %leaf
        pub H/a foo.bar.baz => c
        # After a reload, a Go hub sends imported messages to its leafnodes twice.
        ours H
        reload H %hub
        pub H/a foo.bar.baz => c
        # An import that comes or goes applies to what the leafnode has subscribed to before.
        reload H hub account=A{exports: [{ stream: "foo.*.>" }]} account=B
        pub H/b foo.bar.baz => c
        pub H/a foo.bar.baz =>
        reload H %hub
        pub H/a foo.bar.baz => c"#);
}

#[test]
fn an_imported_message_from_a_leaf_cluster_reaches_each_remote_subscriber_once() {
    run(
        r#"let hub accounts=SYS account=A{exports: [{ stream: "t.>" }]} account=B{imports: [{ stream: { account: A, subject: "t.>" } }]}
        let leaf remote=a@H{account: A} account=T{exports: [{ stream: "events.>" }]} \
            account=A{imports: [{ stream: { account: T, subject: "events.>" }, prefix: t }]}
        start H hub gateway=H %hub
        start G gateway=G:H %hub
        start L1 cluster=L %leaf
        start L2 cluster=L:L1 %leaf
        sub hub H/b t.events.>
        sub far G/b t.events.>
        sub worker H/b t.events.x q
        sub near L2/a t.events.>
        pub L1/t events.x => hub:t.events.x far near worker
        sub local L2/a t.events.x q
        pub L1/t events.x => hub far near worker|local
        close hub
        close far
        close worker
        pub L1/t events.x => near local"#,
    );
}

/// Two clusters that are each other's leafnodes deliver once, also with imports.
#[test]
fn clusters_that_are_leafnodes_of_each_other_deliver_once() {
    run("let a hub account=A{imports: [{ stream: { account: B, subject: from.b } }]} account=B{exports: [{ stream: from.b }]}
        let b hub account=B{imports: [{ stream: { account: A, subject: from.a } }]} account=A{exports: [{ stream: from.a }]}
        start A1 cluster=A %a remote=a@B1{account: A}
        start A2 cluster=A:A1 %a remote=a@B2{account: A}
        start B1 cluster=B %b remote=b@A1{account: B}
        start B2 cluster=B:B1 %b remote=b@A2{account: B}
        leafs A1,A2,B1,B2=2
        sub one B1/b from.a
        pub A1/a from.a => one
        pub A2/a from.a => one
        sub two B2/b from.a
        pub A1/a from.a => one two
        pub A2/a from.a => one two");
}

#[test]
#[ignore = "long"]
fn queue_groups_behind_several_remotes_share_by_weight_also_through_imports() {
    run(
        r#"let both exports: [{ stream: REQUEST }], imports: [{ stream: { account: EFG, subject: RESPONSE } }]
        let accounts accounts=SYS accounts=KSC,STL{%both} account=EFG{exports: [{ stream: RESPONSE }], imports: [ \
            { stream: { account: KSC, subject: REQUEST } }, { stream: { account: STL, subject: REQUEST } }]}
        start C1 cluster=C gateway=C hub %accounts
        start C2 cluster=C:C1 gateway=C hub %accounts
        start D gateway=D:C1 hub %accounts
        start L remote=ksc@C1 remote=stl@D
        # A Go server can miss the weights in the interest that a new link begins with, also from a Go hub.
        leafs C1,D=1
        sub one C2/ksc own q
        sub nine D/stl own q *9
        pub L own => one+nine@90
        sub ksc C1/efg REQUEST q *5
        sub stl D/efg REQUEST q *5
        pub L REQUEST => ksc+stl
        sub answers L RESPONSE q *4
        pub C2/efg RESPONSE => answers
        pub D/efg RESPONSE => answers
        close answers
        interest C2 RESPONSE 0
        restart L
        sub answers L RESPONSE q *4
        pub C2/efg RESPONSE => answers
        kill L
        interest C2 RESPONSE 0"#,
    );
}

#[test]
#[ignore = "long"]
fn a_leafnode_can_request_and_provide_services_across_a_super_cluster() {
    run(
        r#"let rest hub accounts=SYS account=OPS{exports: [{ service: "usage.*", response_type: stream }]} \
            account=DEV{imports: [{ service: { account: OPS, subject: usage.dev }, to: usage }]}
        start A1 cluster=A gateway=A %rest
        start A2 cluster=A:A1 gateway=A %rest
        start B gateway=B:A1 %rest
        start USER remote=dev@B
        sub a1 A1/ops usage.* q
        sub a2 A2/ops usage.* q
        ask USER usage => a1+a2:usage.dev
        sub b B/ops usage.* q
        ask USER usage => b
        ask A2/dev usage => a1+a2
        close a1
        close a2
        close b
        start SERVICE remote=ops@A2
        sub s SERVICE usage.* q
        ask A2/dev usage => s:usage.dev
        ask A1/dev usage => s
        ask USER usage => s"#,
    );
}

#[test]
fn services_are_imported_on_both_sides_of_a_leafnode() {
    run(
        r#"start H hub account=IN{imports: [{ service: { account: OUT, subject: there }, to: ask }]} \
            account=OUT{exports: [{ service: there }]}
        let leaf remote=out@H{account: OUT} account=IN{exports: [{ service: "in.>" }], mappings { "in.>": ">" }, \
            imports: [{ service: { account: OUT, subject: up } }]} \
            account=OUT{exports: [{ service: up }], imports: [{ service: { account: IN, subject: in.foo }, to: there }]}
        start L1 cluster=L %leaf
        sub s L1/in foo q
        ask H/in ask => s:foo
        restart L1
        start L2 cluster=L:L1 %leaf
        leafs H=2
        sub s L1/in foo q
        sub up H/out up
        ask L2/in up => up
        kill L2
        leafs H=1
        ask H/in ask => s:foo"#,
    );
}

#[test]
fn request_info_shows_the_hub_side_account_even_if_the_leafnode_forges_it() {
    run(
        r#"start H hub account=A{imports: [{ service: { account: B, subject: svc } }]} account=B{exports: [{ service: svc }]}
        start L remote=a@H{account: X} account=X{exports: [{ service: direct }]} \
            account=Y{imports: [{ service: { account: X, subject: direct } }]}
        sub s H/b svc
        sub direct H/a direct
        interest L svc 1
        interest L direct 1
        client x L/x
        x> HPUB svc inbox 47 47|NATS/1.0~Nats-Request-Info: {"acc":"EVIL"}~~
        event s _header~"acc":"A"
        x> HPUB direct inbox 44 44|NATS/1.0~Nats-Request-Info: {"acc":"X"}~~
        event direct _header~"acc":"A""#,
    );
}

#[test]
fn a_hub_enforces_publish_permissions_on_messages_from_a_leafnode() {
    run(r#"start H hub account=X{mappings { pub.ok: inner }, more: [ \
            { user: l, password: p, permissions: { publish: [pub.ok, trace.ok], subscribe: svc } }, \
            { user: r, password: p, permissions: { publish: { allow: [] }, allow_responses: true } }]}
        client a H/x
        a> SUB inner 1
        a> SUB inbox 2
        a> SUB pub.no 3
        leaf l H {"user":"l","pass":"p","headers":true}
        l< LS+ pub.ok
        l> INFO {"nonce":"mine","export":{"allow":[">"]},"import":{"allow":[">"]}}
        l> LMSG pub.ok 2|ok
        a< MSG inner 1 2|ok
        l> LS+ svc q 1
        a> PUB svc 1|?
        l< LMSG svc | q 1|?
        sub traces H/x trace.*
        l> HMSG pub.ok 60 60|NATS/1.0~Nats-Trace-Dest: trace.ok~Nats-Trace-Only: on~~
        event traces _subject=trace.ok
        l: HMSG pub.ok 60 60~NATS/1.0~Nats-Trace-Dest: trace.no~Nats-Trace-Only: on~~~
        log H Publish Violation - Subject "trace.no"
        l~ -ERR 'Permissions Violation for Publish to "trace.no"'
        leaf l H {"user":"l","pass":"p"}
        l: LMSG pub.no 2~no~
        l~ -ERR 'Permissions Violation for Publish to "pub.no"'
        l.
        log H Publish Violation on "pub.no"
        # A Go hub does not deliver this response.
        ours H
        leaf r H {"user":"r","pass":"p"}
        r> LS+ help
        a> PUB help inbox 1|?
        r~ LMSG help inbox
        r> LMSG inbox 2|ok
        a< MSG inbox 2 2|ok
        r: LMSG pub.no 2~no~
        r.
        a="#);
}

#[test]
fn a_denied_inbound_message_is_dropped_by_a_spoke_but_logged_as_a_violation_by_a_hub() {
    run(r#"listen P
        let first {"server_id":"H","client_id":1,"info_on_connect":true,"leafnode_urls":["<P.leaf>"]}
        start L remote=P{deny_imports: in.no}
        client a L
        a> SUB in.* 1
        accept h P %first
        h~ CONNECT
        h: INFO {"connect_info":true}~
        h< LS+ in.*
        h> LMSG in.no 1|x
        h> LMSG in.ok 1|x
        a< MSG in.ok 1 1|x
        h> LS+ >
        h> INFO {"import":{"allow":["in.new"]},"export":{"allow":["out.new"]}}
        h> LMSG in.ok 1|x
        h> LMSG in.new 1|x
        a< MSG in.new 1 1|x
        a> PUB out.old 1|x
        a> PUB out.new 1|x
        h~ LMSG out.new
        h=
        start L remote=P{hub: true, deny_exports: pub.no}
        accept s P %first
        s~ CONNECT
        s: INFO {"connect_info":true}~LMSG pub.no 1~x~
        log L Publish Violation on "pub.no"
        start S hub account=X{more: [{ user: l, password: p, permissions: { publish: pub.ok } }]}
        client b S/x
        b> SUB pub.* 1
        leaf h S {"user":"l","pass":"p","is_hub":true}
        h> LMSG pub.no 1|x
        h> LMSG pub.ok 1|x
        b< MSG pub.ok 1 1|x
        b="#);
}

#[test]
fn the_gateway_reply_prefix_does_not_bypass_a_leafnodes_publish_permissions() {
    run(
        r#"let accounts accounts=SYS account=X{more: [{ user: l, password: p, permissions: { publish: bar, subscribe: foo } }, \
            { user: r, password: p, permissions: { publish: none, subscribe: svc, allow_responses: true } }]}
        start US gateway=US %accounts
        start EU gateway=EU:US hub %accounts
        start L remote=l@EU
        client l L
        client u US/x
        l> SUB foo 1
        interest US foo 1
        gateways EU=1
        u: SUB baz 2~SUB bar 1~PUB foo baz 1~?~PUB foo bar 1~?~
        answer l no
        answer l ok
        u< MSG bar 1 2|ok
        u=
        leaf r EU {"user":"r","pass":"p"}
        r> LS+ svc
        interest US svc 1
        u: SUB inbox 3~PUB svc inbox 1~?~
        answer r ok
        u< MSG inbox 3 2|ok
        leaf m EU {"user":"l","pass":"p"}
        m: LMSG _GR_.aaaaaa.bbbbbb.baz 1~x~
        m~ -ERR 'Permissions Violation for Publish"#,
    );
}

#[test]
fn the_payload_limit_of_the_account_applies_to_its_leafnodes() {
    for_each(
        &["LMSG foo 17", "HMSG foo 4 17"],
        r#"start H hub account=X{limits { max_payload: 16 }}
        fault H maximum payload exceeded
        leaf l H {"user":"x","pass":"p"}
        l: %1~
        l~ -ERR 'Maximum Payload Violation'
        l."#,
    );
}

/// Regression test: the subject after the `@` of a JetStream delivery was never checked against the
/// leafnode's permissions.
#[test]
fn a_restricted_leafnode_cannot_publish_by_forging_a_delivery() {
    run(r#"start H hub jetstream account=X{jetstream: enabled, more: [ \
            { user: l, password: p, permissions: { publish: [cmd.read, deliver, stored] } }]}
        ours H
        request H/x $JS.API.STREAM.CREATE.S {"name":"S","subjects":["stored","secret"]} => config.name=S
        client a H/x
        a> SUB cmd.* 1
        a> SUB deliver 2
        client q H/x
        q> SUB cmd.* workers 1
        leaf l H {"user":"l","pass":"p"}
        let ack $JS.ACK.S.C.1.1.1.1.0
        l> LMSG cmd.read + %ack@cmd.delete workers 1|x
        a< MSG cmd.read 1 1|x
        q< MSG cmd.read 1 1|x
        log H hidden_subject, account "X", subject "cmd.delete"
        l> LMSG stored %ack@secret 1|x
        request H/x $JS.API.STREAM.MSG.GET.S {"seq":1} => message.subject=stored
        # Deliveries of a stream on the leafnode still reach their consumers.
        l> LMSG deliver %ack@orders.new 1|x
        a< MSG orders.new 2 %ack 1|x
        l> LMSG cmd.read + %ack@cmd.read workers 1|x
        q< MSG cmd.read 1 %ack 1|x"#);
}

/// Regression test: a subscriber of the deliver subject drew the message to a server that did not
/// know the leafnode's permissions.
#[test]
fn a_forged_delivery_subject_is_hidden_from_wildcard_subscribers_on_other_servers() {
    run(r#"start H cluster=C hub account=X{more: [ \
            { user: l, password: p, permissions: { publish: [cmd.read] } }]}
        ours H
        route r H {"lnoc":false,"link_extensions":true}
        r> RS+ X cmd.read
        leaf l H {"user":"l","pass":"p"}
        let ack $JS.ACK.S.C.1.1.1.1.0
        l> LMSG cmd.read %ack@cmd.delete 1|x
        r< RMSG X cmd.read + %ack@cmd.delete $FORBIDDEN $FORBIDDEN 1|x
        client a H/x
        a> SUB cmd.* 1
        client b H/x
        b> SUB cmd.read 2
        r> RMSG X cmd.read + %ack@cmd.delete $FORBIDDEN $FORBIDDEN 1|x
        a< MSG cmd.read 1 1|x
        b< MSG cmd.delete 2 %ack 1|x"#);

    // A peer without the link extensions gets the forged delivery as a plain message, without the
    // reply subject that names the forged subject.
    run(r#"start H cluster=C hub account=X{more: [ \
            { user: l, password: p, permissions: { publish: [cmd.read] } }]}
        ours H
        route r H {"lnoc":false}
        r> RS+ X cmd.*
        leaf l H {"user":"l","pass":"p"}
        l> LMSG cmd.read $JS.ACK.S.C.1.1.1.1.0@cmd.delete 1|x
        r< RMSG X cmd.read 1|x
        l> LMSG cmd.read $JS.ACK.S.C.1.1.1.1.0@*.> 1|y
        r< RMSG X cmd.read 1|y"#);
}

/// Regression test: the JetStream API and the system account treated the subject shown by a
/// delivery as the request's subject, so any leafnode could query other accounts.
#[test]
fn internal_services_ignore_leafnode_messages_disguised_as_jetstream_deliveries() {
    run(r#"start H hub jetstream account=X{jetstream: enabled} accounts=Y,SYS
        ours H
        client a H/x
        a> SUB $JS.ACK.> 1
        leaf l H {"user":"x","pass":"p"}
        let ack $JS.ACK.S.C.1.1.1.1.0
        l> LMSG $SYS.REQ.ACCOUNT.PING.CONNZ %ack@$SYS.REQ.ACCOUNT.Y.CONNZ 0|
        l> LMSG $JS.API.INFO %ack@$JS.API.STREAM.NAMES 0|
        request H/x $SYS.REQ.ACCOUNT.PING.CONNZ => server.name=H
        request H/x $JS.API.INFO => streams=0
        a="#);
}

#[test]
fn a_forbidden_acknowledgement_or_response_is_dropped_and_the_link_stays() {
    run(r#"start H hub account=X{more: [ \
            { user: l, password: p, permissions: { publish: ok, allow_responses: true } }]}
        ours H
        let ack $JS.ACK.S.C.1.1.1.1.0
        client a H/x
        a> SUB $JS.ACK.> 1
        a> SUB _R_.> 2
        leaf l H {"user":"l","pass":"p"}
        l> LS+ deliver
        l> LMSG %ack 1|x
        l> LMSG _R_.a.b 1|x
        a=
        log H leafnode_permission
        # With `allow_responses`, it may acknowledge what it has got.
        leaf s H {"user":"x","pass":"p"}
        s> LMSG deliver %ack@stored 1|x
        l~ LMSG deliver
        l> LMSG %ack 1|y
        a< MSG %ack 1 1|y"#);
}

/// Regression test: the leafnode knew of no interest in the reply subject, and its export list
/// forbade the response.
#[test]
#[ignore = "long"]
fn allow_responses_lets_a_service_on_a_leafnode_respond() {
    for publish in ["", "publish: events,", "publish: { deny: \">\" },"] {
        run(&format!(
            r#"let accounts accounts=SYS account=X{{more: [{{ user: l, password: p, \
                permissions: {{ {publish} subscribe: svc, allow_responses: {{ max: 2 }} }} }}]}}
            start FAR gateway=US %accounts
            start H gateway=EU:FAR hub %accounts
            start L remote=l@H{{deny_exports: private}}
            ours H,L
            sub service L svc
            ask H,FAR/x svc => service
            close service
            interest H svc 0
            remember L
            client a H/x
            client l L
            a> SUB inbox.* 1
            a> SUB private 2
            l> SUB svc 1
            interest H svc 1
            a> PUB svc private 0|
            a> PUB svc inbox.1 0|
            a> PUB svc inbox.2 0|
            l~ MSG svc 1 inbox.2
            l: PUB private 1~0~PUB inbox.0 1~0~PUB inbox.1 1~1~PUB inbox.1 1~2~PUB inbox.1 1~3~PUB inbox.2 1~4~
            a< MSG inbox.1 1 1|1
            a< MSG inbox.1 1 1|2
            a< MSG inbox.2 1 1|4
            interest L inbox.1 0
            interest L inbox.2 1
            same L"#
        ));
    }
}
