//! Clustered JetStream with real processes. See [`harness`] for how a test gets a cluster.

#[path = "../support/mod.rs"]
mod support;

mod harness;

mod exchange;
#[allow(dead_code)] // Shared with the tests of MQTT.
#[path = "../mqtt/wire.rs"]
mod mqtt_wire;
#[allow(dead_code)] // Shared with the tests of security.
#[path = "../security/realm.rs"]
mod realm;

mod accounts;
mod api;
mod crossings;
mod domains;
mod durability;
mod extensions;
mod faults;
mod forming;
mod health;
mod hostile;
mod isolation;
mod layouts;
mod members;
mod mixed;
mod monitoring;
mod mqtt;
mod peers;
mod traffic;

use support::connect_line;
