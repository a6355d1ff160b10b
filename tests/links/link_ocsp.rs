//! The status of the certificates of links.

use crate::topology::Topology;
use rcgen::ExtendedKeyUsagePurpose::{ClientAuth, ServerAuth};
use rcgen::{DnType, SanType};
use support::certificates::{Authority, with_must_staple, with_responder};
use support::responder::{Known, Responder, Signer};

/// Runs a script with `%good`, `%renewed` and `%revoked` as members of `tls {}` blocks, and
/// `%unstapled` for a good certificate that does not ask for a staple.
fn run_with_responder(variables: &[&str], script: &str) {
    let (authority, mut topology) = (Authority::new(), Topology::default());
    let responder = Responder::start(Signer { key: authority.key(), certificate: None });
    for (name, known) in [
        ("good", Known::Good),
        ("renewed", Known::Good),
        ("revoked", Known::Revoked),
        ("unstapled", Known::Good),
    ] {
        let pair = authority.issue(|params| {
            params.distinguished_name.push(DnType::CommonName, name);
            params.subject_alt_names = vec![SanType::IpAddress([127, 0, 0, 1].into())];
            params.extended_key_usages = vec![ServerAuth, ClientAuth];
            with_responder(params, &responder.url());
            if matches!(name, "good" | "renewed") {
                with_must_staple(params);
            }
        });
        responder.knows(&pair.serial(), known);
        let ((cert, key), ca) = (authority.write(name, &pair), authority.ca_config());
        topology.set(name, format!("cert_file: {cert:?}, key_file: {key:?}, {ca}"));
    }
    for (at, value) in variables.iter().enumerate() {
        topology.set(&(at + 1).to_string(), *value);
    }
    topology.run(script);
}

#[test]
#[ignore = "long"]
fn a_stapling_server_refuses_peers_with_a_missing_or_revoked_staple() {
    for links in [
        ["cluster=C", "cluster=C:A", "cluster=C:Z", "cluster=C", "Router"],
        ["gateway=A", "gateway=B:A", "gateway=A:B/Z", "gateway=B", "Gateway"],
    ] {
        run_with_responder(
            &links,
            "start Z %4{tls { %unstapled }}
            start A %3{tls { %good }}
            log A %5 peer missing OCSP Staple
            kill Z
            start A %1{tls { %good }}
            start B %2{tls { %revoked }}
            log A TLS Handshake Failure
            ours A log A sends no OCSP staple on connections that it dials
            # A Go server demands a staple from the server that dials, too.
            ours A,B
            start B %2{tls { %good }}
            sub s A foo
            pub B foo => s
            reload A %1{tls { %good }}
            restart B
            pub B foo => s",
        );
    }
}

#[test]
#[ignore = "long"]
fn no_staple_is_missing_while_three_clusters_reload_and_reconnect() {
    run_with_responder(
        &[],
        r#"each A B C: line P%_ %_.gateway; start %_ gateway=%_:A/PA{advertise: "<P%_.gateway>", tls { %good }}
        gateways A,B,C=2/2
        sub a A foo
        sub b B bar
        each renewed good renewed: cut PA; reload A gateway=A:A/PA{advertise: "<PA.gateway>", tls { %%_ }}; \
            cut PB; reload B gateway=B:A/PA{advertise: "<PB.gateway>", tls { %%_ }}; \
            cut PC; reload C gateway=C:A/PA{advertise: "<PC.gateway>", tls { %%_ }}; \
            ask C foo => a; ask C bar => b; gateways A,B,C=2/2
        nolog A,B,C Gateway peer missing OCSP Staple"#,
    );
}

#[test]
#[ignore = "long"]
fn certificates_of_different_intermediate_authorities_are_stapled_and_accepted() {
    let (root, mut topology) = (Authority::new(), Topology::default());
    let mut kept = Vec::new();
    for name in ["east", "west"] {
        let authority = root.below(|params| {
            params.distinguished_name.push(DnType::CommonName, name);
            // The root's responder does not answer.
            with_responder(params, &format!("http://{}", support::reserved_address()));
        });
        let responder = Responder::start(Signer { key: authority.key(), certificate: None });
        let mut pair = authority.issue(|params| {
            params.distinguished_name.push(DnType::CommonName, "server");
            params.subject_alt_names = vec![SanType::IpAddress([127, 0, 0, 1].into())];
            params.extended_key_usages = vec![ServerAuth, ClientAuth];
            with_responder(params, &responder.url());
        });
        responder.knows(&pair.serial(), Known::Good);
        pair.chain += &authority.pem();
        let ((cert, key), ca) = (root.write(name, &pair), root.ca_config());
        topology.set(name, format!("tls {{ cert_file: {cert:?}, key_file: {key:?}, {ca} }}"));
        kept.push(responder);
    }
    topology.run(
        "start A B cluster=E:A{%east} gateway=E{%east} {ocsp { mode: always }}
        start C gateway=W:A{%west} {ocsp { mode: always }}
        ours A,B,C
        gateways A,B=1 C=1/2
        sub a A foo
        sub b B foo
        sub c C foo
        pub C foo => a b c
        pub B foo => a b c",
    );
    assert!(kept.iter().all(|responder| !responder.requested().is_empty()));
}

#[test]
fn leafnode_connections_do_not_require_or_check_ocsp_staples() {
    run_with_responder(
        &[],
        "start H hub{tls { %good, verify: true }} {ocsp: true}
        start L remote=H{tls { %good }} {ocsp: true}
        start M remote=H{tls { %revoked }}
        leafs H=2
        start H hub{tls { %unstapled }}
        leafs H=2",
    );
}

#[test]
#[ignore = "long"]
fn ocsp_peer_verifies_certificates_on_both_sides_of_a_leafnode_connection() {
    run_with_responder(
        &[],
        "start H hub{tls { %unstapled, verify: true, ocsp_peer: true }}
        start L remote=H{tls { %revoked }}
        log H client not OCSP valid
        start L remote=H{tls { %unstapled, ocsp_peer: true }}
        leafs H=1
        see H /varz leaf.tls_ocsp_peer_verify=true
        see L /varz leaf.remotes.0.tls_ocsp_peer_verify=true
        start H hub{tls { %revoked }}
        log L server not OCSP valid
        leafs H=0",
    );
}
