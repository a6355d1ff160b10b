//! Certificates and passwords on routes, gateways and leafnodes.

use crate::topology::{for_each, run};

#[test]
#[ignore = "long"]
fn a_route_needs_a_certificate_for_the_name_that_was_dialed() {
    run("start A cluster=C{tls { %cert_name, %ca }}
        start P cluster=C:A
        log A TLS route handshake
        kill P
        start B cluster=C:A{tls { %cert_name, %ca }}
        log B TLS route handshake error
        reload B cluster=C:A{tls { %cert_name, %ca, insecure: true }}
        log B solicited routes will not be verified
        peers A=1
        reload B cluster=C:localhost!A{tls { %cert_name, %ca }}
        start D cluster=C:localhost!A{tls { %cert_name, %ca }}
        peers A,B,D=2
        nolog A Slow Consumer");
}

#[test]
#[ignore = "long"]
fn verify_and_map_or_the_known_urls_check_authorizes_routes_and_gateways_by_certificate() {
    let known = "tls { %cert, %ca, verify_cert_and_check_known_urls: true }";
    let mapped =
        "authorization { user: \"CN=localhost\" }, tls { %cert, %ca, verify_and_map: true }";
    for rule in [known, mapped] {
        for_each(
            &[
                &format!("cluster=C:localhost!Z{{{rule}}} | cluster=C:A"),
                &format!("gateway=X:Y/localhost!Z{{{rule}}} | gateway=Y:A"),
            ],
            "start A %1
            sub s A foo
            start B %2{tls { %cert_other, %ca }}
            log A Authentication Failure
            start B %2{%tls}
            pub B foo => s",
        );
    }
}

#[test]
#[ignore = "long"]
fn a_reload_closes_links_whose_certificate_is_not_pinned_any_more() {
    for_each(
        &[
            "cluster=C | cluster=C:A{%tls} | routes A=4 | routes A,B=0 |",
            "gateway=X | gateway=Y:A{%tls} | gateways A=1/1 | gateways A=0/0 |",
            // A Go server refuses to reload the pins of leafnodes.
            "hub | remote=A{%tls} | leafs A=1 | leafs A=0 | ours A",
        ],
        r#"start A %1{tls { %cert, %ca, verify: true, pinned_certs: [%pin] }}
        start B %2
        %3
        %5
        reload A %1{tls { %cert, %ca, verify: true, pinned_certs: ["cc6cf1c9a39f8e58b98c5a74793ace7a727f3673deeef0662e1234344aa90369"] }}
        %4
        reload A %1{tls { %cert, %ca, verify: true }}
        %3"#,
    );
}

#[test]
#[ignore = "long"]
fn gateways_use_the_certificates_of_the_last_reload() {
    run(r#"start A gateway=X{tls { %cert }, connect_retries: 100}
        let remote gateways: [{ name: X, url: "tls://localhost:<A.gateway.port>", tls { %cert
        start B {gateway { name: Y, listen: "<B.gateway>", %tls, %remote } }] }}
        log B TLS gateway handshake error
        reload B {gateway { name: Y, listen: "<B.gateway>", %tls, %remote, %ca } }] }}
        log A unknown authority
        reload A gateway=X{%tls, connect_retries: 100}
        gateways A,B=1/1
        # The gateway that was discovered takes the new block too.
        reload A gateway=X{tls { %cert }, connect_retries: 100}
        restart B
        log B TLS gateway handshake error
        gateways A=0/0
        start P gateway=P
        start D gateway=Z:P{%tls}
        log D TLS gateway handshake error"#);
}

#[test]
#[ignore = "long"]
fn a_discovered_server_is_accepted_with_a_certificate_for_only_its_ip_address() {
    for_each(
        &[
            "gateway=C | gateway=Y:localhost!B{%tls} | /gatewayz outbound_gateways.C.connection.name",
            "hub | remote=localhost!B{tls { %ca }} | /leafz leafs.0.id",
        ],
        "start A cluster=C %1{tls { %cert_ip, %ca }}
        start B cluster=C:A %1{%tls}
        peers A,B=1
        start D %2
        see D %3
        kill B
        sub s A foo
        pub D foo => s",
    );
    run("start H hub{tls { %cert_name }}
        start L remote=H,localhost!H{no_randomize: true, tls { %ca }}
        leafs H=1
        nolog L TLS Handshake Failure");
}

#[test]
#[ignore = "long"]
fn only_connect_is_accepted_from_a_server_that_has_not_logged_in() {
    let mut topology = crate::topology::Topology::default();
    topology.run(
        r#"let user authorization { user: u, password: p, timeout: 3 }
        start A cluster=C{%user} gateway=C{%user} hub{%user, compression: off} accounts=SYS,X \
            {no_auth_user: x, ping_interval: "20ms", ping_max: 1000}
        start B gateway=Y:u:wrong@A
        log A Gateway connection closed: Authentication Failure
        start B gateway=Y:u@A{authorization { user: u, password: p }}
        gateways A,B=1/1
        log B Inbound gateway connection from "C""#,
    );
    for port in ["route", "gateway", "leaf"] {
        let open = format!("open x A.{port}\nx? auth_required=true tls_required#0");
        for said in ["PING", "INFO {}", "SUB > 1", "RS+ X foo", "LS+ foo", "RMSG X foo 0~", "xxxx"]
        {
            topology.run(&format!("{open}\nx: {said}~\nx~ -ERR 'Authorization Violation'\nx."));
        }
        // The next line is the error, not a PING.
        let mut wire = support::Wire::open(topology.address(&format!("A.{port}")));
        wire.expect_error("Authentication Timeout");
    }
    topology.run("open a A.client\na: PING~\na~ PONG\nroutes A=0\nleafs A=0");
}

#[test]
#[ignore = "long"]
fn leafnodes_connect_once_both_sides_trust_each_other() {
    run("start H hub{tls { %cert, verify: true }}
        open x H.leaf
        open x H.client
        start N remote=H {debug: true}
        log N Starting TLS leafnode client handshake
        kill N
        start L remote=H{tls { %cert }}
        log L unknown authority
        reload L remote=H{%tls}
        log H unknown authority
        leafs H=0
        reload H hub{tls { %cert, %ca, verify: true }}
        leafs H=1
        start M remote=H{tls { %ca, timeout: 5 }}
        log H client didn't provide a certificate
        kill M
        reload H hub{%tls}
        restart M
        leafs H=2");
}

#[test]
#[ignore = "long"]
fn handshake_first_can_be_changed_on_either_side_by_a_reload() {
    run(r#"start H hub{tls { %cert, first: on }}
        start L remote=H{first_info_timeout: "100ms", tls { %ca, first: false }}
        log L Read Error
        reload L remote=H{first_info_timeout: "100ms", tls { %ca, first: true }}
        leafs H=1
        reload H hub{tls { %cert, first: "false" }}
        start L remote=H{tls { %ca, first: true }}
        log L TLS Handshake Failure
        reload H hub{tls { %cert, first: auto }}
        leafs H=1
        reload H hub{tls { %cert, first: "250ms" }}
        start M remote=H{tls { %ca }}
        leafs H=2"#);
}

#[test]
#[ignore = "long"]
fn the_certificate_determines_the_leafnode_user_regardless_of_the_url() {
    for_each(
        &[
            r#"authorization { users: [{ user: "CN=localhost", account: X }] } | "#,
            r#"authorization { users: [{ user: localhost, account: X }, { user: url }] } | "#,
            r#" | more: [{ user: "CN=localhost" }]"#,
        ],
        "start H hub{tls { %cert, %ca, verify_and_map: true }} leafnodes{%1} account=X{%2}
        start L remote=url:@H{tls { %cert_other, %ca }}
        log H Authentication Failure
        start L remote=url:@H{%tls}
        see H /leafz leafs.*.account=X",
    );
}

#[test]
#[ignore = "long"]
fn a_certificate_mapped_user_cannot_log_in_without_a_certificate_on_another_port() {
    let refused = "-ERR 'Authorization Violation'";
    let plain = "websocket";
    let verifying = "websocket{tls { %cert, %ca, verify: true }}";
    for_each(
        &[
            &format!("{{%mapped}} hub | leaf | | {refused}"),
            &format!("hub{{%mapped}} | client | | {refused}"),
            "hub{%mapped, authorization { users: [{ user: other }] }} | client | | PONG",
            "leafnodes{%mapped} | client | | PONG",
            &format!("websocket{{%mapped}} | client | | {refused}"),
            "websocket{%mapped} | client | STANDARD | PONG",
            &format!("%mqtt | client | | {refused}"),
            "%mqtt | client | STANDARD | PONG",
            &format!("%mqtt {plain} | client | STANDARD, MQTT_WS | PONG"),
            &format!("%mqtt {verifying} | client | STANDARD, MQTT_WS | {refused}"),
            &format!("hub{{%mapped}} {plain} | client | STANDARD, LEAFNODE_WS | PONG"),
            &format!("hub{{%mapped}} {verifying} | client | STANDARD, LEAFNODE_WS | {refused}"),
        ],
        r#"let mapped tls { %cert, %ca, verify_and_map: true }
        let mqtt jetstream {mqtt { listen: "<A.mqtt>", %mapped }}
        start A %1 {authorization { users: [{ user: named, allowed_connection_types: [%3] }] }}
        open x A.%2
        x: CONNECT {"user":"named","verbose":false}~PING~
        x~ %4"#,
    );
}

#[test]
fn the_user_of_a_leafnode_determines_its_account_on_every_hub() {
    run(
        r#"fail H hub{authorization { user: a, password: p, users: [{ user: b, password: p }] }} => single user/pass
        fail H hub{authorization { users: [{ user: a, password: p }, { user: a, password: q }] }} => duplicate user
        fail L remote=H{account: X} => cannot find local account
        let hub accounts=SYS,X,Y hub{authorization { users: [{ user: one, password: fatal, account: X }, \
            { user: two, password: p, account: Y }, { user: three, password: p }, { user: s, password: p, account: SYS }] }}
        start H cluster=C %hub
        start I cluster=C:H %hub
        peers H=1
        leaf l H {"user":"three","pass":"p"}
        l? connect_info=true remote_account=$G acc_is_sys#0
        leaf l H {"user":"s","pass":"p"}
        l? connect_info=true remote_account=SYS acc_is_sys=true
        start L accounts=P,Q remote=one:fatal@H{account: P} remote=two@H{account: Q} {debug: true, trace: true}
        sub x I/x foo
        sub y I/y foo
        pub L/p foo => x
        pub L/q foo => y
        kill H
        leafs I=2
        pub L/q foo => y
        pub L/p foo => x
        nolog L fatal
        start T hub {authorization { token: secret }}
        start M remote=secret:@T
        leafs T=1"#,
    );
}

#[test]
fn a_websocket_leafnode_logs_in_as_a_leafnode_ws_user_or_as_the_websocket_no_auth_user() {
    run("let user more: [{ user: l, password: p, allowed_connection_types:
        start H hub websocket{no_auth_user: y} account=X{%user [LEAFNODE] }]} account=Y
        start L remote=ws://l@H
        log H authentication error
        reload H hub websocket{no_auth_user: y} account=X{%user [LEAFNODE, LEAFNODE_WS] }]} account=Y
        start M remote=ws://H
        sub x H/x foo
        sub y H/y foo
        pub L foo => x
        pub M foo => y");
}

#[test]
#[ignore = "long"]
fn every_tls_block_with_insecure_logs_a_warning() {
    for_each(
        &[
            "cluster=C{%insecure} | routes",
            "hub{%insecure} | leafnodes",
            "gateway=X{%insecure} | gateways",
            r#"{gateway { name: X, listen: "<A.gateway>", gateways: [{ name: Y, url: "nats://<B.gateway>", %insecure }] }} | gateways"#,
        ],
        "let insecure tls { %cert, insecure: true }
        start A %1
        log A of solicited %2 will not be verified",
    );
}

#[test]
#[ignore = "long"]
fn links_use_certificate_files_that_were_renewed_without_a_reload() {
    for (accepts, dials) in
        [("cluster=C", "cluster=C:A"), ("gateway=A", "gateway=B:A"), ("hub", "remote=A")]
    {
        let authority = support::certificates::Authority::new();
        let write = |year| {
            let pair = authority.issue(|params| {
                params.distinguished_name.push(rcgen::DnType::CommonName, "server");
                params.subject_alt_names = vec![rcgen::SanType::IpAddress([127, 0, 0, 1].into())];
                params.not_after = rcgen::date_time_ymd(year, 1, 1);
            });
            authority.write("server", &pair)
        };
        let ((cert, key), ca) = (write(2001), authority.ca_config());
        let tls = format!("tls {{ cert_file: {cert:?}, key_file: {key:?}, {ca}, verify: true }}");
        let mut topology = crate::topology::Topology::default();
        topology
            .run(&format!("start A {accepts}{{{tls}}}\nstart B {dials}{{{tls}}}\nlog B expired"));
        write(2999);
        topology.run("ours A,B\nsub s A foo\npub B foo => s");
    }
}

#[test]
fn leafz_shows_the_key_of_the_trusted_proxy_that_signed_for_a_leafnode() {
    let (proxy, mut topology) = (nkeys::KeyPair::new_user(), crate::topology::Topology::default());
    topology
        .set("key", proxy.public_key())
        .run("start H hub {proxies { trusted: [{ key: %key }] }}");
    let mut wire = support::Wire::open(topology.address("H.leaf"));
    let signature = proxy.sign(wire.info["nonce"].as_str().expect("a nonce").as_bytes());
    let signature = data_encoding::BASE64URL_NOPAD.encode(&signature.expect("a signature"));
    wire.send(format!("CONNECT {{\"proxy_sig\":\"{signature}\"}}\r\n"));
    topology.run("see H /leafz leafs.0.proxy.key=%key");
}

#[test]
fn a_leafnode_cannot_choose_the_nonce_that_it_signs() {
    let (key, mut topology) = (nkeys::KeyPair::new_user(), crate::topology::Topology::default());
    let signature = data_encoding::BASE64URL_NOPAD.encode(&key.sign(b"mine").expect("a signature"));
    topology.set("key", key.public_key()).set("signature", signature).run(
        r#"start H hub{authorization { nkey: %key }}
        open l H.leaf
        l: INFO {"nonce":"mine"}~CONNECT {"nkey":"%key","sig":"%signature"}~
        l~ -ERR 'Authorization Violation'"#,
    );
}
