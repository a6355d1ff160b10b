//! What servers measure, count and report together.

use crate::topology::{Topology, for_each, run};
use support::wait_until;

/// `X` has a service with latency tracking. `Y` shares its requesters' details with it, and `Z`
/// does not.
const MEASURED: &str = r#"let accounts accounts=SYS \
    account=X{exports: [{ service: svc, response_threshold: "3s", latency: { sampling: 100, subject: results } }]} \
    account=Y{imports: [{ service: { account: X, subject: svc }, share: true }]} \
    account=Z{imports: [{ service: { account: X, subject: svc } }]}"#;

#[test]
#[ignore = "long"]
fn a_cross_server_request_yields_one_latency_result_with_data_from_both_servers() {
    for_each(
        &["cluster=C | cluster=C:A", "cluster=C{accounts: [X]} | cluster=C:A{accounts: [X]}", "gateway=A | gateway=B:A"],
        &format!(
            "{MEASURED}
            start A %1 %accounts
            start B %2 %accounts
            sub service B/x svc
            pub A/x svc => service
            request A/sys $SYS.REQ.SERVER.PING => *#2
            request B/sys $SYS.REQ.SERVER.PING => *#2
            sub results A/x results
            ask A/y svc => service
            event results status=400 requestor.acc=Y
            event results status=200 requestor.acc=Y requestor.user=y requestor.server=A requestor.name=A \
                responder.acc=X responder.server=B responder.name=service service>-1 system>-1 total>0
            ask A/z svc => service
            event results status=200 requestor.acc=Z requestor.user#0 responder.server=B
            close service
            client s B/x
            s> SUB svc 1
            sub ready B/x ready
            pub A/x ready => ready
            client y A/y
            y> SUB inbox 1
            y> PUB svc inbox 0|
            s~ MSG svc
            event results status=504
            s> UNSUB 1
            interest A svc 0
            y> PUB svc inbox 0|
            event results status=503"
        ),
    );
}

#[test]
fn latency_tracking_leaks_no_pending_responses_or_subscriptions() {
    run(&format!(
        "{MEASURED}
        start A cluster=C %accounts
        start B cluster=C:A %accounts
        sub service B/x svc
        ask A/y svc => service
        client y A/y
        y> SUB inbox 1
        y> PUB svc inbox 0|
        see A /accountz?acc=X account_detail.responses#0
        see B /accountz?acc=X account_detail.responses#0
        close service
        close A/y
        y> UNSUB 1
        see B /subsz?subs=1&acc=Y&test=inbox subscriptions_list#0
        interest A svc 0
        interest B inbox 0"
    ));
}

#[test]
fn links_are_counted_in_statistics_and_leafnodes_are_announced() {
    run("start A cluster=C gateway=C hub accounts=X,SYS
        start B cluster=C:A gateway=C accounts=X,SYS
        start G gateway=G:A accounts=X,SYS
        sub connects B/sys $SYS.ACCOUNT.X.CONNECT q
        sub leaves B/sys $SYS.ACCOUNT.X.DISCONNECT q
        sub counts B/sys $SYS.ACCOUNT.X.SERVER.CONNS
        request B/sys $SYS.REQ.SERVER.PING => *#3
        start L remote=x@A
        event connects client.kind=Leafnode client.acc=X server.name=A
        event counts server.name=A leafnodes=1 conns=0 total_conns=1
        sub l L foo
        sub b B/x foo
        sub g G/x foo
        pub A/x foo => l b g
        see A /accstatz account_statz.[acc:X].sent.routes.msgs>7 account_statz.[acc:X].sent.leafs.msgs>7 \
            account_statz.[acc:X].sent.gateways.msgs>7 account_statz.[acc:X].leafnodes=1
        see B /accstatz account_statz.[acc:X].received.routes.msgs>7
        see G /accstatz account_statz.[acc:X].received.gateways.bytes>7
        request B/sys $SYS.REQ.SERVER.<A.id>.STATSZ => server.cluster=C statsz.routes.*.name=B statsz.routes.*#4 \
            statsz.gateways.0.name=G statsz.gateways.0.sent.msgs>7 statsz.active_servers=3 statsz.sent.msgs>23
        kill L
        event leaves client.kind=Leafnode received.msgs>7
        close A/x
        event counts server.name=A total_conns=0");
}

#[test]
fn leafnode_subscribers_are_counted_only_if_the_system_account_is_shared() {
    for_each(
        &["remote=sys@A{account: SYS} | 8 | 3", " | 5 | 2"],
        r#"let accounts account=SYS{exports: [{ service: "$SYS.DEBUG.SUBSCRIBERS" }]} \
            account=X{imports: [{ service: { account: SYS, subject: "$SYS.DEBUG.SUBSCRIBERS" }, to: count }]}
        start A gateway=A hub %accounts
        start B gateway=B:A %accounts
        start L remote=x@A{account: X} %1 %accounts
        # A Go server reports connections from before its links only with its next heartbeat.
        request B/sys $SYS.REQ.SERVER.PING => *#%3
        request A/sys $SYS.REQ.SERVER.PING => *#%3
        sub a A/x foo.* *2
        sub b B/x foo.bar q *2
        sub l L/x foo.bar *3
        pub A/x foo.bar => a a b l l l
        request A/x count foo.bar q => _body=2
        request A/x count foo.bar => _body=%2"#,
    );
}

#[test]
fn connections_of_a_stopped_server_no_longer_count_towards_the_account_limit() {
    // A subscriber may receive the connection count event before the system thread of B does, so
    // the script sends two `$SYS` pings as a barrier. The first follows the event on the route, and
    // the second follows it in that thread's inbox.
    run(r#"let accounts accounts=SYS account=X{limits: { max_connections: 2 }}
        start A cluster=C %accounts
        client a A/x
        client b A/x
        start B cluster=C:A %accounts
        sub counts B/sys $SYS.ACCOUNT.X.SERVER.CONNS
        request B/sys $SYS.REQ.SERVER.PING => *#2
        b: nonsense~
        event counts server.name=A conns=1
        request B/sys $SYS.REQ.SERVER.PING => *#2
        request B/sys $SYS.REQ.SERVER.PING => *#2
        client b B/x
        open c B.client
        c: CONNECT {"user":"x","pass":"p"}~PING~
        c~ maximum account active connections exceeded
        sub leaving B/sys $SYS.SERVER.*.SHUTDOWN
        interest A $SYS.SERVER.*.SHUTDOWN 1
        signal A TERM
        event leaving name=A
        peers B=0
        request B/sys $SYS.REQ.SERVER.PING => *#1
        client c B/x"#);
}

#[test]
fn only_the_sampled_share_of_requests_is_measured() {
    let mut topology = Topology::default();
    topology.run(&format!(
        "{}
        start A cluster=C %accounts
        start B cluster=C:A %accounts
        sub service B/x svc
        ask A/y svc => service
        close service
        interest A svc 0",
        MEASURED.replace("sampling: 100", "sampling: 50")
    ));
    let server = topology.server("A");
    let mut results = server.client(r#""user":"x","pass":"p""#);
    results.send("SUB results 1\r\n");
    results.sync();
    let mut asks = server.client(r#""user":"y","pass":"p""#);
    asks.send("SUB inbox 1\r\n".to_owned() + &"PUB svc inbox 0\r\n\r\n".repeat(400));
    asks.sync();
    let mut count = 0;
    wait_until("the results", || {
        count += results.sync().iter().filter(|line| line.contains("MSG results")).count();
        (count > 120).then_some(())
    });
    assert!(count < 280, "{count}");
}
