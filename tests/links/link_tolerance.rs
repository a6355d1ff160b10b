//! Optional certificates, unknown fields, and state that expires.

use crate::topology::run;

#[test]
#[ignore = "long"]
fn verify_optional_does_not_weaken_options_that_require_a_certificate() {
    run(r#"let optional tls { %cert, %ca, verify: optional
        fail A {%optional, verify_and_map: true }} => cannot combine 'verify: optional'
        fail A cluster=C{%optional, verify_cert_and_check_known_urls: true }} \
            => cannot combine 'verify: optional'
        fail A {%optional, ocsp_peer: true }} => requires TLS verify
        start A cluster=C{%optional }} hub{%optional, pinned_certs: [%pin] }}
        start L remote=A{tls { %ca }}
        log A TLS Handshake Failure
        leafs A=0
        start L {leafnodes { remotes: [{ url: "tls://<A.route>", tls { %ca, first: true } }] }}
        log A TLS route handshake error: tls: client didn't provide a certificate"#);
}

#[test]
fn fields_of_later_versions_are_ignored_on_links_and_in_the_system_account() {
    run(r#"let later "later":{"list":[1.5,null,{"a":"b"}]}
        start A cluster=C gateway=C hub accounts=SYS,X
        open r A.route
        r: CONNECT {%later,"cluster":"C"}~INFO {%later,"server_id":"R","import":{%later}}~
        open g A.gateway
        g: CONNECT {%later,"gateway":"G"}~INFO {%later,"gateway":"G","server_id":"G"}~
        leaf l A {%later,"user":"x","pass":"p"}
        l> INFO {%later}
        sub s A/x foo
        each r g l: %_~ foo
        each VARZ CONNZ ROUTEZ GATEWAYZ LEAFZ SUBSZ ACCOUNTZ JSZ HEALTHZ: request A/sys \
            $SYS.REQ.SERVER.PING.%_ {%later} => data error#0
        r> RMSG SYS $SYS.SERVER.R.STATSZ \
            75|{"later":1,"server":{"id":"R","name":"R","later":[]},"statsz":{"later":{}}}
        request A/sys $SYS.REQ.SERVER.PING {%later} => statsz.active_servers=2"#);
}

/// A client may not use ack or flow control subjects as reply subjects, so the test sends them from
/// a leafnode.
#[test]
fn ack_and_flow_control_replies_get_a_gateway_prefix_only_if_the_peer_supports_it() {
    run(r#"listen P
        start A gateway=A:B/P hub accounts=SYS,X {trace: true}
        ours A
        accept g P {"gateway":"B","server_id":"G","gateway_nrp":true,"gateway_iom":true}
        g~ INFO
        g> RS+ X svc
        gateway i A {"server_id":"I"}
        leaf l A {"user":"x","pass":"p"}
        client a A/x
        a> SUB $JS.FC.> 1
        a> SUB $JS.ACK.> 2
        l: LMSG svc $JS.FC.S.C.x 0~~LMSG svc $JS.ACK.S.C.1.1.1.1.0 0~~
        log A ->> [RMSG X svc $JS.FC.S.C.x 0]
        log A ->> [RMSG X svc $JS.ACK.S.C.1.1.1.1.0 0]"#);
    run(r#"start A gateway=A hub accounts=SYS,X {trace: true}
        start B gateway=B:A accounts=SYS,X
        ours A,B
        gateways A,B=1/1
        client s B/x
        s> SUB svc 1
        interest A svc 1
        leaf l A {"user":"x","pass":"p"}
        client a A/x
        a> SUB $JS.FC.> 1
        a> SUB $JS.ACK.> 2
        l: LMSG svc $JS.FC.S.C.x 0~~LMSG svc $JS.ACK.S.C.1.1.1.1.0 0~~
        count A 2..2 ->> [RMSG X svc _GR_."#);
}

#[test]
fn the_gateway_reply_prefix_is_added_only_if_the_reply_subscription_is_recent() {
    run("start A gateway=A {trace: true}
        start B gateway=B:A
        gateways A,B=1/1
        client s B
        s> SUB svc 1
        interest A svc 1
        client a A
        a: SUB reply 1~PUB svc reply 0~~
        answer s new
        a< MSG reply 1 3|new
        log A ->> [RMSG $G svc _GR_.
        start CLOCK cluster=X:Z {debug: true}
        log CLOCK (attempt 4)
        a> PUB svc reply 0|
        answer s old
        a< MSG reply 1 3|old
        log A ->> [RMSG $G svc reply 0]
        ours B log A <<- [RMSG $G reply 3]");
}

#[test]
fn the_response_permission_of_a_leafnode_expires() {
    run(r#"start H hub account=X{more: [{ user: l, password: p, \
            permissions: { publish: none, allow_responses: { max: 1, expires: "10ms" } } }]}
        leaf l H {"user":"l","pass":"p"}
        l> LS+ svc
        client a H/x
        a> PUB svc reply 0|
        l~ LMSG svc
        start CLOCK remote=Z {debug: true}
        log CLOCK (attempt 3)
        l: LMSG reply 0~~
        l~ Permissions Violation for Publish to "reply""#);
}
