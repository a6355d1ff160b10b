//! A tenant chooses reply subjects that a server remembers.

use super::servers::{Servers, on_server};
use serde_json::json;

#[test]
#[ignore = "long"]
fn a_chain_of_pending_responses_overflows_no_stack() {
    let servers = Servers::start();
    let mut tenant = servers.cluster.client(0);
    tenant.create_stream(on_server(0, json!({ "name": "S" })));
    let mut sides =
        [("a", "in.A", "V"), ("v", "receipts.1", "A")].map(|(user, subject, exporter)| {
            (servers.leaf(0, user, user), subject, servers.watch(exporter, &[subject]))
        });

    let mut reply = "first".to_owned();
    for _ in 0..6_000 {
        for (leaf, subject, service) in &mut sides {
            leaf.publish(subject, &reply, "", b"");
            reply = service.next_message().reply;
        }
        // A leafnode that answers no PING is closed.
        sides.iter_mut().for_each(|(leaf, ..)| leaf.send_line("PONG"));
    }

    // The consumer looks for interest in its deliver subject.
    tenant.create_consumer("S", json!({ "durable_name": "c", "deliver_subject": reply }));
    assert_eq!(tenant.publish("S", "alive"), 1);
}
