//! Clustered JetStream with real processes. See [`support::harness`] for how a test gets a cluster.

mod exchange;

mod accounts;
mod across_links;
mod api;
mod backup_tool;
mod balancing;
mod domains;
mod durability;
mod extensions;
mod faults;
mod formation;
mod half_dead;
mod hand_over;
mod health;
mod hostile;
mod imports;
mod isolation;
mod layouts;
mod leafnodes;
mod matrix;
mod members;
mod memory_budget;
mod mixed;
mod monitoring;
mod mqtt;
mod next_request;
mod operator;
mod peers;
mod recorded;
mod reload;
mod status_page;
mod store_tool;
mod super_cluster;
mod traffic;
mod upgrades;
