//! A system user who may only ping uses the cluster's internal subjects as reply subjects.

use serde_json::json;
use support::harness::{Cluster, Layout};

/// The reply subjects, each with the number of refusals that every server counts when both servers
/// are pinged. For a subject below `$SYS.`, a server does not send its own answer. For any other
/// subject, a server refuses both answers.
const REPLIES: [(&str, u64); 9] = [
    ("$SYS.SERVER.x.SHUTDOWN", 1),
    ("$SYS.SERVER.x.LAMEDUCK", 1),
    ("$SYS.SERVER.x.STATSZ", 1),
    ("$SYS.JSC.STREAM.ASSIGNMENT.RESULT", 1),
    ("$JSC.STATUS", 2),
    ("$JSC.DIRECTORY", 2),
    ("$JSC.FOREIGN", 2),
    ("$JSC.CREDIT", 2),
    ("$JSC.ARU.A.x", 2),
];

#[test]
fn a_system_response_is_not_mistaken_for_an_internal_cluster_message() {
    let accounts = r#"system_account: SYS, accounts {
        SYS { users: [{ user: sys, password: p }
            { user: ping, password: p, permissions: { publish: "$SYS.REQ.SERVER.PING.*" } }] }
        A { jetstream: true, users: [{ user: a, password: p }] }
    }"#;
    let cluster = Cluster::start_with(Layout { accounts: accounts.to_owned(), ..Layout::of(2) });
    let mut attacker = cluster.client_as(0, "ping");
    let mut tenant = cluster.client(0);

    let mut refused = 0;
    for (index, (reply, refusals)) in REPLIES.into_iter().enumerate() {
        for service in ["IDZ", "STATSZ"] {
            attacker.send(&format!("$SYS.REQ.SERVER.PING.{service}"), reply, &[], b"");
            refused += refusals;
        }
        for n in 0..2 {
            let expected = json!({ "interventions": { "not_a_request": refused } });
            cluster.wait_for_monitor(n, "/varz", expected);
        }
        let name = format!("S{index}");
        tenant.create_stream(json!({ "name": name, "storage": "memory", "num_replicas": 2 }));
    }
}
