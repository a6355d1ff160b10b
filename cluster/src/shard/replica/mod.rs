//! Joins the streams and consumers of a shard to their RAFT groups.

pub(crate) mod apply;
pub(crate) mod catchup;
pub(crate) mod checks;
pub(crate) mod compaction;
pub(crate) mod consumers;
pub(crate) mod digests;
pub(crate) mod disk_reserve;
pub(crate) mod propose;
pub(crate) mod publish_credit;
pub(crate) mod pull_requests;
pub(crate) mod repair;
pub(crate) mod streams;
