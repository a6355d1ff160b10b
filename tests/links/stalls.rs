//! A link that falls silent becomes suspect. Queue groups avoid the link, and no message is lost.

use crate::topology::{Topology, run};

/// `A` publishes to `B` over a stalled link. The link used to close after 7 s, with its messages.
fn outlasts_a_stall(servers: &str) {
    for (stall, end) in [("hold P", "pass P"), ("signal B STOP", "signal B CONT")] {
        run(&format!(
            "{servers}
            ours A
            client a A
            client b B
            b> SUB news 1
            b> SUB jobs workers 2
            interest A news 1
            interest A jobs 1
            remember A
            {stall}
            a> PUB news 1|1
            log A connection is suspect
            a> PUB news 1|2
            a> PUB jobs 1|3
            {end}
            b< MSG news 1 1|1
            b< MSG news 1 1|2
            b< MSG jobs 2 1|3
            log A connection has recovered
            same A"
        ));
    }
}

#[test]
fn a_stalled_route_loses_no_message() {
    outlasts_a_stall(
        "line P B.route
        start B cluster=C{pool_size: -1}
        start A cluster=C:P{pool_size: -1}",
    );
}

#[test]
#[ignore = "long"]
fn a_stalled_gateway_loses_no_message() {
    outlasts_a_stall(
        "line P B.gateway
        start B gateway=Y
        start A gateway=X:Y/P
        gateways A=1/1",
    );
}

#[test]
#[ignore = "long"]
fn a_stalled_leafnode_connection_loses_no_message() {
    outlasts_a_stall("line P B.leaf\nstart B hub\nstart A remote=P");
    outlasts_a_stall("line P A.leaf\nstart A hub\nstart B remote=P");
}

#[test]
#[ignore = "long"]
fn a_queue_group_avoids_a_suspect_route_until_it_recovers() {
    run("line P B.route
        start B cluster=C{pool_size: -1}
        start A cluster=C:P{pool_size: -1}
        ours A
        sub near A jobs workers
        sub far B jobs workers
        pub A jobs => near+far
        hold P
        log A connection is suspect
        pub A jobs => near
        pass P
        pub A jobs => near+far");
}

/// The first hub server still holds the dead connection, so it must send its queue messages through
/// the second hub server instead.
#[test]
#[ignore = "long"]
fn a_leafnode_replaces_a_dead_connection_when_another_hub_server_answers() {
    let mut topology = Topology::default();
    topology.run(
        "line P A.leaf
        start A cluster=C hub{no_advertise: true}
        start B cluster=C:A hub{no_advertise: true}
        start L remote=P,B{no_randomize: true}
        sub worker L jobs workers
        pub A,B jobs => worker
        hold P
        sub reader L news
        sub other A replies
        log L connection is suspect",
    );
    // The connection gets more time to recover than a script command waits.
    std::thread::sleep(std::time::Duration::from_secs(25));
    topology.run(
        "leafs B=1
        pub A,B jobs => worker
        pub A,B news => reader
        nolog L Loop detected",
    );
}
