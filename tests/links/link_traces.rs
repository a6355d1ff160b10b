//! Traces of messages that cross links.

use crate::topology::{for_each, run};

#[test]
#[ignore = "long"]
fn each_server_on_the_path_reports_its_ingress_and_egress() {
    for_each(
        &[
            "cluster=C | cluster=C:A | route",
            "cluster=C{pool_size: -1} | cluster=C:A{pool_size: -1} | route",
            "cluster=C{accounts: [X]} | cluster=C:A{accounts: [X]} | route",
            "gateway=A | gateway=B:A | gateway",
            "hub | remote=x@A{account: X} | leaf",
            "remote=x@B{account: X} | hub | leaf",
        ],
        "start A %1 accounts=X
        start B %2 accounts=X
        sub this A/x foo.>
        sub far B/x foo.*
        sub worker B/x foo.a work
        pub A/x foo.a => this far worker
        trace A/x foo.a => A <A >%3:B >this; B#1 <%3:A >far >worker/work
        trace A/x foo.a.b => A <A >this",
    );
}

#[test]
fn a_gateway_without_a_server_name_is_traced_by_its_id() {
    run("start A gateway=A name=
        start B gateway=B:A
        read id A /varz server_id
        sub far A foo
        sub near B bar
        pub B foo => far
        trace B foo => B <B >gateway:%id; %id#1 <gateway:B >far
        trace A bar => %id <A >gateway:B; B#1 <gateway:%id >near");
}

#[test]
fn hops_are_counted_over_all_kinds_of_links() {
    run("start A1 cluster=A gateway=A accounts=X,SYS
        start A2 cluster=A:A1 gateway=A hub accounts=X,SYS
        start B gateway=B:A1 hub accounts=X,SYS
        start L1 hub remote=x@A2{account: X} accounts=X
        start L2 remote=x@L1{account: X} accounts=X
        start M remote=x@B{account: X} accounts=X
        sub l L2/x foo
        sub m M/x foo
        pub A1/x foo => l m
        trace A1/x foo => A1 <A1 >gateway:B >route:A2; A2#1 <route:A1 >leaf:L1; L1#2 <leaf:A2 >leaf:L2; \
            L2#3 <leaf:L1 >l; B#1 <gateway:A1 >leaf:M; M#2 <leaf:B >m");
}

#[test]
fn a_server_without_trace_support_gets_no_trace_only_messages() {
    let old = r#""server_id":"OLD","server_name":"OLD","headers":true"#;
    for_each(
        &[
            r#"cluster=C{pool_size: -1} | route o A {"server_name":"OLD"} | | RS+ $G foo |"#,
            r#"hub | leaf o A {"name":"OLD","headers":true} | | LS+ foo |"#,
            // A Go server does not report the gateway in the trace.
            &format!(
                r#"gateway=A:B/P | accept o P {{{old},"gateway":"B","gateway_iom":true}} | o~ INFO | RS+ $G foo | ours A"#
            ),
        ],
        r"listen P
        start A %1
        %5
        %2
        %3
        o> %4
        sub traces A $SYS.t
        client a A
        a> HPUB foo 60 64|NATS/1.0~Nats-Trace-Dest: $SYS.t~Nats-Trace-Only: true~~only
        event traces events.[type:eg].error~'does not support message tracing'
        o=
        a> HPUB foo 37 41|NATS/1.0~Nats-Trace-Dest: $SYS.t~~both
        event traces events.[type:eg].name=OLD
        o~ both",
    );
}

const SHARING: &str = r#"let accounts accounts=SYS \
    account=X{exports: [{ service: "svc", allow_trace: true }, { service: "quiet" }, { stream: "news.>" }]} \
    account=Y{imports: [{ service: { account: X, subject: svc }, to: ask }, { service: { account: X, subject: quiet } }, \
        { stream: { account: X, subject: "news.>" }, prefix: y, allow_trace: true }]} \
    account=Z{imports: [{ stream: { account: X, subject: "news.>" }, prefix: z }]}"#;

#[test]
#[ignore = "long"]
fn a_trace_follows_an_import_over_any_link_only_where_allow_trace_is_set() {
    for_each(
        &[
            "cluster=C | cluster=C:A | route",
            "gateway=A | gateway=B:A | gateway",
            "hub | remote=x@A{account: X} | leaf",
            "remote=x@B{account: X} | hub | leaf",
        ],
        &format!(
            "{SHARING}
            start A %1 %accounts
            start B %2 %accounts
            sub service B/x svc
            sub quiet B/x quiet
            ask A/y ask => service
            ask A/y quiet => quiet
            trace A/y ask => A <A >%3:B service:X:svc; B#1 <%3:A >service
            trace A/y quiet => A <A service:X:quiet
            sub y B/y y.news.*
            sub z B/z z.news.*
            pub A/x news.a => y z
            trace A/x news.a => A <A >%3:B; B#1 <%3:A >y stream:Y:y.news.a stream:Z:z.news.a"
        ),
    );
}

/// Regression test: the leafnode published its trace in the importer's account, on any subject that
/// the exporter named.
#[test]
fn a_trace_is_disabled_when_an_imported_stream_crosses_a_leafnode() {
    run(&format!(
        "{SHARING}
        start A hub %accounts
        start L remote=y@A
        sub far L y.news.*
        pub A/x news.a => far
        trace A/x news.a => A <A >leaf:L
        client x A/x
        x> HPUB news.b 40 40|NATS/1.0~Nats-Trace-Dest: traces.no~~
        event far _subject=y.news.b _header~'trace disabled'"
    ));
}

#[test]
fn a_sampled_traceparent_trace_continues_on_the_next_server() {
    run(r#"let traced account=X{msg_trace: { dest: traces, sampling: 100 }}
        start A cluster=C %traced
        start B cluster=C:A %traced
        sub s B/x foo
        sub traces A/x traces
        pub A/x foo => s
        interest B traces 1
        client a A/x
        a> HPUB foo 82 82|NATS/1.0~traceparent: 00-4bf92f3577b34da6a3ce929d0e0e4736-00f067aa0ba902b7-01~~
        event traces server.name=B events.[type:eg].name=s"#);
}

#[test]
fn every_server_behind_a_chain_of_imports_sends_its_trace_to_the_requesting_account() {
    run(r#"let accounts accounts=SYS account=X{exports: [{ service: "x.>", allow_trace: true }]} \
            account=Y{imports: [{ service: { account: X, subject: "x.>" }, to: "y.>" }], exports: [{ service: "y.>", allow_trace: true }]} \
            account=Z{imports: [{ service: { account: Y, subject: "y.>" }, to: "z.>" }]}
        start A cluster=C gateway=C hub %accounts
        start B cluster=C:A gateway=C %accounts
        start G gateway=G:A %accounts
        start L1 hub remote=x@A
        start L2 remote=L1
        sub b B/x x.>
        sub g G/x x.>
        sub l L2 x.>
        pub A/z z.1 => b g l
        trace A/z z.1 => A <A >gateway:G >leaf:L1 >route:B service:X:x.1 service:Y:y.1; B#1 <route:A >b; \
            G#1 <gateway:A >g; L1#1 <leaf:A >leaf:L2; L2#2 <leaf:L1 >l"#);
}

#[test]
fn a_traced_request_to_an_imported_service_needs_the_route_to_import_reply_subjects() {
    run(r#"let accounts accounts=SYS account=X{exports: [{ service: "x.>", allow_trace: true }]} \
            account=Y{imports: [{ service: { account: X, subject: "x.>" }, to: "y.>" }]}
        let subjects "x.>", "y.>", "traces.>", "_INBOX.>"
        start A B cluster=C:A{permissions { import: [%subjects, "_R_.>"] }} %accounts
        sub service B/x x.>
        ask A/y y.1 => service
        trace A/y y.1 => A <A >route:B service:X:x.1; B#1 <route:A >service
        reload A B cluster=C:A{permissions { import: [%subjects] }} %accounts
        pub A/y y.1 => service
        client a A/y
        client b B/x
        b> SUB x.2 1
        a> HPUB y.2 40 40|NATS/1.0~Nats-Trace-Dest: traces.no~~
        log B Publish Violation
        b="#);
}
