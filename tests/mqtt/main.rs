//! Clients of MQTT, seen from the sockets (spec 09, part B and C).
//!
//! What users of the reference met, and the test that shows what happens here:
//!
//! | Scenario and report | Test |
//! |---|---|
//! | 57, nats-server#3116, #6191, #3193: thousands of devices connect at once | `sessions::a_thousand_devices_connect_at_once`, `version5::sessions_last_as_long_as_the_client_asks`, `streams::new_consumers_follow_the_options` |
//! | 58, #2179: new subscribers get the old retained message on another server | `leafnodes::what_is_retained_is_the_same_on_both_servers`, `retained::retained_messages_survive_a_restart` |
//! | 59, #3450: one client id on two servers | `leafnodes::of_two_clients_with_one_id_the_newer_one_wins_wherever_it_is` |
//! | 60, #3570, #3027: a leafnode with JetStream of its own | `leafnodes::a_leafnode_with_its_own_streams_has_its_own_sessions` |

#[path = "../tls/certificates.rs"]
#[allow(dead_code)] // Each test binary uses its part.
mod certificates;
#[path = "../security/realm.rs"]
#[allow(dead_code)] // Each test binary uses its part.
mod realm;
#[path = "../tls/wire.rs"]
#[allow(dead_code)] // Each test binary uses its part.
mod secure;
#[path = "../support/mod.rs"]
mod support;

mod accounts;
mod connecting;
mod leafnodes;
mod messages;
mod monitoring;
mod retained;
mod sessions;
mod strangers;
mod streams;
mod transports;
mod version5;
mod wire;

use support::{Server, connect_line};

/// A server with an MQTT port; `members` are those of its block, `others` more configuration.
fn start(members: &str, others: &str) -> Server {
    Server::start(&config(members, others))
}

fn config(members: &str, others: &str) -> String {
    format!(
        "server_name: mqtt-test\njetstream {{ store_dir: store, max_file_store: 1GB }}\n\
         mqtt {{ listen: \"127.0.0.1:-1\"\n{members} }}\n{others}"
    )
}
