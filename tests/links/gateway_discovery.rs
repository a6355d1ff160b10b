//! How gateways find each other, refuse each other and reconnect.

use crate::topology::{for_each, run};

#[test]
fn a_gateway_needs_the_right_user_and_password() {
    run("start B gateway=B{authorization { user: u, password: p }}
        each u:wrong wrong:p: start A gateway=A:%_@B; log A Authorization Violation; \
            gateways B=0/0
        start A gateway=A:u@B
        gateways A,B=1/1");
}

#[test]
#[ignore = "long"]
fn clusters_in_a_chain_or_a_star_become_a_full_mesh() {
    for_each(
        &["B | C", "A | A"],
        "start A gateway=A
        start B gateway=B:A
        start C gateway=C:%1
        start D gateway=D:%2
        gateways A,B,C,D=3/3",
    );
}

#[test]
fn every_server_of_a_cluster_connects_to_a_discovered_gateway() {
    run("start A1 A2 A3 cluster=A:A1 gateway=A
        peers A1,A2,A3=2
        start B gateway=B:A1
        gateways A1=1/1 A2,A3=1/0 B=1/3
        start C gateway=C:B
        gateways A1,A2,A3=2 B,C=2/4");
}

#[test]
#[ignore = "long"]
fn eleven_clusters_take_little_memory() {
    run("start S gateway=S
        each 1..10: start G%_ gateway=G%_:S
        each 1..10: gateways G%_=10/10
        gateways S=10/10
        see S /varz mem<52428800");
}

#[test]
#[ignore = "long"]
fn a_configured_gateway_is_retried_forever_but_a_discovered_one_is_not() {
    // B tries once more if its first attempt fails before it has seen A's connection close.
    for_each(
        &["", "%tls"],
        r#"start B gateway=B{%1}
        start A gateway=A:B{%1}
        gateways A,B=1/1
        kill B
        gateways A=0/0
        restart B
        gateways A,B=1/1
        kill A
        log B Connecting to implicit gateway "A"
        gateways B=0/0
        start CLOCK gateway=X:Y/Z {debug: true}
        log CLOCK (attempt 3)
        start A gateway=A{%1}
        start C gateway=C:B{%1}
        gateways B,C=1/1 A=0/0"#,
    );
}

/// The first attempt may still reach the listener of the dying server, and log no error.
#[test]
fn a_discovered_gateway_is_redialed_only_connect_retries_times() {
    run(r#"start B gateway=B{connect_retries: 2} {reconnect_error_reports: 1}
        start A gateway=A:B
        start C gateway=C:A
        gateways A,B,C=2/2
        start CLOCK gateway=X:Y/Z {debug: true}
        kill A
        log CLOCK (attempt 6)
        count B 1..1 (attempt 3): dial tcp
        count B 0..0 (attempt 4)
        gateways B,C=1/1"#);
}

#[test]
fn a_gateway_connection_to_a_client_or_route_port_fails() {
    run(r#"start B cluster=B gateway=B
        each client route: start A gateway=A{gateways: [{ name: B, url: "nats://<B.%_>" }]}; \
            log A Gateway connection closed; gateways A,B=0/0
        start A gateway=A{%tls, gateways: [{ name: B, url: "nats://<B.route>" }]}
        log A TLS gateway handshake error
        open c B.gateway
        c: CONNECT {"lang":"go"}~
        c~ -ERR 'attempted to connect to gateway port'
        c."#);
}

#[test]
fn a_gateway_with_the_wrong_name_is_refused_until_the_right_cluster_takes_the_address() {
    run(r#"start B gateway=OTHER
        start A gateway=A:B/B
        log A Failing connection to gateway "B", remote gateway name is "OTHER"
        start B gateway=B
        gateways A,B=1/1"#);
}

#[test]
#[ignore = "long"]
fn a_server_name_already_used_in_another_cluster_is_refused() {
    run(r#"start B1 B2 cluster=B:B1 gateway=B
        peers B1,B2=1
        start A1 cluster=A gateway=A:B2{reject_unknown: true} name=B1
        start A2 cluster=A:A1 gateway=A:B1{reject_unknown: true} name=B2
        each A1 A2: log %_ server has a duplicate name
        kill A1 A2
        start A1 A2 cluster=A:A1 gateway=A:B1
        gateways A1,A2,B1,B2=1
        peers A1,A2=1
        start B3 cluster=B:B2 gateway=B name=A2
        log B3,A1 server has a duplicate name: "A2"
        kill B3
        start C gateway=C:B1 name=A2
        log C,A1 server has a duplicate name: "A2""#);
}

#[test]
fn a_cluster_does_not_dial_itself() {
    run(r#"start A gateway=A:A/A,B/B
        start B gateway=B:A/A,B/B
        gateways A,B=1/1
        nolog A to explicit gateway "A"
        nolog B to explicit gateway "B""#);
}

#[test]
fn reject_unknown_ignores_gossiped_gateways_even_after_a_restart() {
    run(r#"start B gateway=B
        start A gateway=A:B{reject_unknown: true}
        gateways A=1/1
        start C gateway=C:B
        gateways B=2/2
        log A Rejecting connection from gateway "C"
        gateways A,C=1/1
        restart A
        gateways A=1/1 B=2/2
        sub s B foo
        pub A,C foo => s
        nolog A to implicit gateway "C""#);
}

#[test]
#[ignore = "long"]
fn a_gateway_has_one_outbound_connection_after_handshakes_that_timed_out() {
    run("start B gateway=B{%tls}
        line P B.gateway
        hold P
        start A gateway=A:B/P{tls { %cert, %ca, timeout: 0.5 }}
        log A TLS gateway handshake error
        pass P
        gateways A,B=1/1");
}

#[test]
fn the_tls_timeout_of_a_remote_gateway_overrides_the_timeout_of_the_gateway_block() {
    for_each(
        &["60 | , tls { %cert, %ca, timeout: 0.05 }", "0.05 |"],
        r#"listen P
        start A gateway=A{tls { %cert, %ca, timeout: %1 }, gateways: [{ name: B, url: \
            "tls://localhost:<P.gateway.port>" %2 }]}
        log A TLS gateway handshake error"#,
    );
}

#[test]
#[ignore = "long"]
fn a_gateway_needs_a_certificate_for_the_name_that_was_dialed() {
    run("start B gateway=B{tls { %cert_name, %ca }}
        start A gateway=A:B{%tls}
        log A TLS gateway handshake error
        start A gateway=A:localhost!B{%tls}
        gateways A,B=1/1");
}

#[test]
#[ignore = "long"]
fn a_discovered_gateway_is_not_verified_against_the_host_name_of_a_configured_gateway() {
    run("start B gateway=B{tls { %cert_name, %ca }}
        start A gateway=A:localhost!B{%tls}
        gateways A,B=1/1
        nolog A TLS gateway handshake error
        start C gateway=C:A{tls { %cert_name, %ca }}
        log A TLS gateway handshake error");
}

#[test]
#[ignore = "long"]
fn a_discovered_gateway_is_dialed_with_the_certificates_of_the_last_reload() {
    run(r#"line P B.gateway
        start A gateway=A{%tls}
        start B gateway=B:A{%tls, advertise: "<P.gateway>"}
        gateways A,B=1/1
        reload A gateway=A{tls { %cert }}
        cut P
        log A unknown authority
        gateways A=0/1"#);
}

#[test]
fn an_inbound_gateway_connection_supplies_its_address_if_the_configured_url_is_wrong() {
    run(r#"start B gateway=B:A/Z
        log B Error connecting to explicit gateway "A"
        start A gateway=A:B
        gateways A,B=1/1"#);
}

#[test]
fn gateways_on_all_interfaces_advertise_real_addresses_also_after_a_reload() {
    run(r#"let any listen: "0.0.0.0:-1"
        start B1 cluster=B gateway=B{listen: "0.0.0.0:<B1.gateway.port>"}
        start B2 cluster=B:B1 gateway=B{%any}
        start A gateway=A:B1{%any}
        gateways A=1/2
        see A /varz gateway.gateways.0.urls.*!0.0.0.0
        reload B2 cluster=B:B1 gateway=B{%any}
        reload A gateway=A:B1{%any}
        see A /varz gateway.gateways.0.urls.*!0.0.0.0
        open g B1.gateway
        g? gateway_url!0.0.0.0 gateway_urls.*#2 gateway_urls.*!0.0.0.0"#);
}

#[test]
#[ignore = "long"]
fn an_advertise_address_shared_by_servers_is_listed_once_and_kept_while_any_remains() {
    for_each(
        &[
            r#"gateway=C | gateway g A {"server_id":"G"} | gateway_urls |"#,
            "hub | leaf g A {} | leafnode_urls | g~ connect_info",
        ],
        r#"start A cluster=C %1
        %2
        %4
        start B cluster=C:A %1{advertise: "shared:1"}
        g? %3.*#2 %3~shared:1
        start D cluster=C:A %1{advertise: "shared:1"}
        peers A,B,D=2
        kill B
        peers A=1
        start E cluster=C:A %1{advertise: "other:1"}
        g* %3 %3.*#3 %3~shared:1 %3~other:1"#,
    );
}

#[test]
#[ignore = "long"]
fn a_leafnode_fails_over_to_a_discovered_hub_when_its_hub_shuts_down() {
    // Repeat the test, because the order in which the hub's reactors close their connections
    // varies.
    for _ in 0..5 {
        run("start A B cluster=C:A{pool_size: -1} hub
            peers A,B=1
            start L remote=A
            leafs A=1
            signal A TERM
            leafs B=1");
    }
}

#[test]
#[ignore = "long"]
fn a_gateway_fails_over_to_a_discovered_server_when_its_remote_shuts_down() {
    // Repeat the test, because the order in which the reactors close their connections varies.
    for _ in 0..5 {
        run("start A B cluster=C:A{pool_size: -1} gateway=C
            peers A,B=1
            start G gateway=G:A
            gateways G=1/2
            see G /varz gateway.gateways.0.urls.*#2
            signal A TERM
            gateways B=1/1");
    }
}

#[test]
fn malformed_commands_before_the_login_close_only_their_connection() {
    run("start A gateway=A
        each UNSUB PUB MSG RS-: open g A.gateway; g: %_ foo 2~ok~; g~ -ERR; g.
        client a A
        a=");
}

#[test]
fn a_server_shuts_down_cleanly_during_queue_subscription_churn() {
    run("start B gateway=B
        start A gateway=A:B
        gateways A,B=1/1
        client b B
        each 1..500: b: SUB job q 1~UNSUB 1~
        signal B TERM
        log B Server Exiting
        gateways A=0/0");
}
