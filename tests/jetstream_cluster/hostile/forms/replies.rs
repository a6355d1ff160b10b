//! A tenant chooses reply subjects that a server remembers.

use super::servers::{ENTRIES, Servers, on_server, received};
use nats_base::identity::name_hash;
use serde_json::{Value, json};
use support::harness::eventually;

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

    // The consumer looks for interest in the reply subject of a pull.
    tenant.create_consumer("S", json!({ "durable_name": "c", "ack_policy": "explicit" }));
    let [(leaf, ..), _] = &mut sides;
    leaf.publish("$JS.ACK.S.c.1.0.0.1.0", &reply, "", b"+NXT");
    leaf.flush();
    tenant.api_ok("CONSUMER.INFO.S.c", Value::Null);
    assert_eq!(tenant.publish("S", "alive"), 1);
}

#[test]
fn naming_a_subject_as_a_reply_does_not_divert_messages_from_its_subscribers() {
    let mut servers = Servers::start();
    let mut responder = servers.watch("A", &["ok.x"]);
    let mut bystander = servers.cluster.client(0);
    let forged = format!("_GR_.{}.bbbbbb.", name_hash(&servers.cluster.nodes[2].cluster, 6));

    for (account, subject) in [("A", "alarm"), ("V", "shared.A"), ("V", "in.A")] {
        let mut receiver = servers.watch(account, &[subject]);
        // Server 2 can route a reply with a genuine gateway prefix only if it knows the interest,
        // so wait until it does.
        let mut far = servers.cluster.client(2);
        eventually("interest behind the gateway", || {
            far.send(subject, "", &[], b"probe");
            received(&mut receiver).pop().ok_or(String::new())
        });
        far.send(subject, "", &[], b"last");
        while receiver.next_message().text() != "last" {}

        // Server 2 is behind the gateway, and adds a genuine prefix after a new subscription.
        for entry in 0..3 {
            let is_leaf = ENTRIES.contains(&entry);
            let attempt = format!("{subject}-via-{entry}");
            let (mut tenant, reply) = if is_leaf {
                (servers.leaf(entry, "a", &attempt), format!("{forged}{subject}"))
            } else {
                let mut client = servers.login(entry, "a");
                client.send_line(&format!("SUB {subject} 1"));
                (client, subject.to_owned())
            };
            eventually("the request", || {
                tenant.publish("ok.x", &reply, "", attempt.as_bytes());
                tenant.flush();
                let has_come = received(&mut responder).iter().any(|it| it.text() == attempt);
                has_come.then_some(()).ok_or(String::new())
            });

            for (name, publisher) in [("bystander", &mut bystander), ("responder", &mut responder)]
            {
                let body = format!("{name} on {attempt}");
                publisher.send(subject, "", &[], body.as_bytes());
                // A duplicate of an earlier message would show here too.
                let got = receiver.next_message().text();
                servers.expect(got == body, format!("{got} instead of {body}"));
            }
        }
    }
    servers.assert_no_findings();
}
