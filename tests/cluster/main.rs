//! Several servers, connected to each other, seen from their clients.

#[allow(dead_code)] // Shared with the tests of TLS.
#[path = "../tls/certificates.rs"]
mod certificates;
#[allow(dead_code)] // Shared with the tests of security.
#[path = "../security/realm.rs"]
mod realm;
#[path = "../support/responder.rs"]
mod responder;
#[path = "../support/mod.rs"]
mod support;

mod across;
mod edges;
mod faults;
mod gateway_mesh;
mod gateway_protocol;
mod gateways;
mod hubs;
mod joining;
mod leaf_accounts;
mod leaf_mesh;
mod leaf_protocol;
mod leaf_streams;
mod leafnodes;
mod line;
mod link_ocsp;
mod link_operator;
mod link_options;
mod link_reload;
mod link_security;
mod link_system;
mod link_timing;
mod link_traces;
mod meetings;
mod members;
mod messages;
mod peers;
mod rights;
mod route_mesh;
mod route_protocol;
mod rushing;
mod scenarios;
mod script;
mod secure;
mod servers;
mod shown;
mod super_cluster;
mod system;
mod topology;

use support::connect_line;
