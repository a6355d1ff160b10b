//! Tests of `cluster_replication` that need a whole cluster, named after the part that they test.

mod absences;
mod apply;
mod catchup;
mod catchup_sender;
mod compaction;
mod consumers;
mod groups;
mod interest_barrier;
mod power_loss;
mod read_failure;
mod repair;
mod request;
mod scrub;
mod standby;
mod stream_drains;
mod stream_replicas;
mod successors;
mod traffic_accounts;
mod transport;
mod unserved;
mod write_back;
