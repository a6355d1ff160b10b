//! What the `cluster` crate drives on a shard: replicas of streams and consumers.

pub(crate) mod consumer;
pub(crate) mod consumer_state;
pub(crate) mod outbox;
pub(crate) mod stream;
