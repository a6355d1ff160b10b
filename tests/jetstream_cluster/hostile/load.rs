//! A tenant makes each subject match take milliseconds, and makes a shard send thousands of
//! messages at once.
//!
//! The test checks the order of events instead of elapsed time. The victim, which uses the same
//! shard, must finish a series of round trips before the tenant has received half of its messages.

use serde_json::{Value, json};
use std::time::Duration;
use support::Server;
use support::harness::{Client, wanted_cases};

const ACCOUNTS: &str = "accounts {
  SYS {}
  A { jetstream: enabled, users: [{ user: a, password: p }] }
  V { jetstream: enabled, users: [{ user: v, password: p }] }
}
system_account: SYS";

const MESSAGES: usize = 4_000;
const ROUND_TRIPS: usize = 20;
const MAX_RESIDENT_BYTES: u64 = 400 << 20;

/// Makes the server send a message to each [`costly`] subject. The stream `S` has one message.
/// If the attack's name ends in `pulls`, a pull request waits for each of those subjects.
type Attack = fn(&mut Client);

const ATTACKS: [(&str, Attack); 7] = [
    ("acknowledgements", |tenant| request_all(tenant, "S", "")),
    ("direct-gets", |tenant| request_all(tenant, "$JS.API.DIRECT.GET.S", r#"{"seq":1}"#)),
    ("api-replies", |tenant| request_all(tenant, "$JS.API.STREAM.INFO.S", "")),
    ("republish", |tenant| {
        let republish = json!({ "src": "p.*", "dest": costly("$1") });
        tenant.create_stream(json!({ "name": "P", "subjects": ["p.*"], "republish": republish }));
        (0..MESSAGES).for_each(|n| tenant.send(&format!("p.{n}"), "", &[], b""));
    }),
    ("traces", |tenant| {
        for n in 0..MESSAGES {
            tenant.send("S", "", &[("Nats-Trace-Dest", costly(n).as_str())], b"");
        }
    }),
    ("deliveries-to-pulls", |tenant| {
        (0..MESSAGES).for_each(|_| tenant.send("S", "", &[], b""));
    }),
    ("ended-pulls", |tenant| {
        tenant.send("$JS.API.CONSUMER.DELETE.S.c", "deleted", &[], b"");
    }),
];

/// A subject that takes every branch of [`subscribe_overlapping`], and matches none.
fn costly(last: impl std::fmt::Display) -> String {
    format!("r.{}{last}", "a.".repeat(251))
}

fn subscribe_overlapping(client: &mut Client) {
    for mix in 0..2_048_u32 {
        let start: String =
            (0..11).map(|bit| if mix & (1 << bit) == 0 { "a." } else { "*." }).collect();
        client.send_subscription(&format!("r.{start}{}z", "*.".repeat(240)));
    }
}

fn request_all(tenant: &mut Client, subject: &str, body: &str) {
    (0..MESSAGES).for_each(|n| tenant.send(subject, &costly(n), &[], body.as_bytes()));
}

fn open_pulls(tenant: &mut Client) {
    let config = json!({
        "durable_name": "c", "deliver_policy": "new", "ack_policy": "none", "max_waiting": MESSAGES,
    });
    tenant.create_consumer("S", config);
    request_all(tenant, "$JS.API.CONSUMER.MSG.NEXT.S.c", "1");
    assert_eq!(tenant.api_ok("CONSUMER.INFO.S.c", Value::Null)["num_waiting"], MESSAGES);
}

#[test]
#[ignore = "long"]
fn a_hostile_tenant_with_costly_subscriptions_delays_only_itself() {
    for (name, attack) in wanted_cases(ATTACKS, |(name, _)| (*name).to_owned()) {
        println!("{name}");
        let store = tempfile::tempdir().expect("a directory");
        let dir = store.path().display();
        let server =
            Server::start(&format!("jetstream {{ store_dir: \"{dir}\", shards: 1 }}\n{ACCOUNTS}"));
        let [mut tenant, mut receiver, mut victim] =
            ["a", "a", "v"].map(|user| Client::connect(server.address(), user));
        victim.create_stream(json!({ "name": "LIVE", "storage": "memory" }));
        tenant.create_stream(json!({ "name": "S", "allow_direct": true }));
        tenant.publish("S", "first");
        receiver.subscribe("r.>");
        // Open the requests while matches are cheap: the tenant's connection matches each reply subject.
        if name.ends_with("pulls") {
            open_pulls(&mut tenant);
        }
        subscribe_overlapping(&mut receiver);
        receiver.flush();

        attack(&mut tenant);
        receiver.next_message();
        for seq in 1..=ROUND_TRIPS {
            assert_eq!(victim.request("LIVE", "").json()["seq"], seq, "{name}");
        }

        receiver.flush();
        let received = std::iter::from_fn(|| receiver.try_next_message(Duration::ZERO)).count();
        assert!(received < MESSAGES / 2, "{name}: the victim has waited for {received} messages");
        // The tenant is still served.
        receiver.next_message();
        let resident = server.resident_bytes();
        assert!(resident < MAX_RESIDENT_BYTES, "{name}: the server takes {resident} bytes");
    }
}

/// Regression test: for each pull request that it tracked, a client connection matched the
/// request's subject twice a second regardless of the cost, and its reactor served no other
/// connection.
#[test]
fn a_pull_request_is_not_tracked_if_its_subject_is_expensive_to_match() {
    let server = Server::start(&ACCOUNTS.replace("jetstream: enabled, ", ""));
    let [mut tenant, mut receiver] = ["a", "a"].map(|user| Client::connect(server.address(), user));
    subscribe_overlapping(&mut receiver);
    receiver.subscribe("r.>");

    for (inbox, prefix, is_owned) in
        [("cheap", "r".to_owned(), true), ("costly", format!("r.{}a", "a.".repeat(246)), false)]
    {
        tenant.subscribe(inbox);
        tenant.send(&format!("{prefix}.CONSUMER.MSG.NEXT.S.c"), inbox, &[], b"1");
        assert_eq!(receiver.next_message().header.contains("Nats-Pull-Owner"), is_owned);
    }
}
