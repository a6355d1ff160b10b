//! Creating, updating and deleting the streams and consumers of a shard.

pub(crate) mod assignments;
pub(crate) mod consumer_builder;
pub(crate) mod create;
pub(crate) mod delete;
pub(crate) mod offline;
pub(crate) mod saved_tail;
pub(crate) mod staging;
pub(crate) mod subscriptions;
pub(crate) mod update;
