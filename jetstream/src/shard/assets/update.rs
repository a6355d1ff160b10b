//! Applies a new configuration to a stream's store, on a single server or in a cluster.
//!
//! Invariant: the store of a replica keeps its [`Limits`] until an entry of its log changes them.

use jetstream_api::config::StreamConfig;
use jetstream_store::Store;
use jetstream_store::error::StoreResult;
use jetstream_store::limits::{Limits, raises_age};
use jetstream_stream::Stream;
use jetstream_util::time::Now;

/// The configuration that a stream must adopt, and the outcome of storing the new configuration.
pub(crate) type UpdateOutcome = (StreamConfig, StoreResult<()>);

/// A stream's new configuration that has not been stored yet.
pub(crate) struct StreamUpdate {
    config: StreamConfig,
    limits: Limits,
    follows_log: bool,
    expires_first: bool,
}

impl StreamUpdate {
    /// `follows_log` is true for a replica that remains a replica after the update.
    pub(crate) fn new(stream: &Stream, config: StreamConfig, follows_log: bool) -> StreamUpdate {
        let limits = if follows_log { stream.limits_in_force() } else { Limits::of(&config) };
        let expires_first = follows_log && stream.leads() && raises_age(stream.config(), &config);
        StreamUpdate { config, limits, follows_log, expires_first }
    }

    /// Like [`StreamUpdate::store`] for a standalone server, where only the store remembers the
    /// configuration. After an error, the stream therefore runs with the store's configuration.
    pub(crate) fn store_or_refuse(self, store: &mut dyn Store, now: Now) -> UpdateOutcome {
        match self.store(store, now) {
            (_, Err(error)) => (store.config().clone(), Err(error)),
            stored => stored,
        }
    }

    /// Gives the configuration to `store`, on any thread. The stream adopts the configuration even
    /// after an error, because the meta group has committed the configuration.
    pub(crate) fn store(self, store: &mut dyn Store, now: Now) -> UpdateOutcome {
        let mut update = || {
            let stored = self.limits.applied_to(&self.config);
            if self.follows_log && stored == *store.config() {
                // Only the limits change, and the log entry that has them makes them durable.
                return Ok(());
            }
            if self.expires_first {
                // Updating with the old configuration expires the messages that are due, as a Go
                // follower may already have done.
                store.update_config(store.config().clone(), now)?;
            }
            store.update_config(stored, now)?;
            // Sync the new configuration now. A replica may otherwise not sync for minutes, and
            // recovery expires messages by the `max_age` that it finds on disk.
            if self.follows_log { store.sync().map(drop) } else { Ok(()) }
        };
        let stored = update();
        (self.config, stored)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::shard::tests::Bench;

    #[test]
    fn an_update_applies_new_limits_directly_to_an_unreplicated_store_but_not_to_a_replica() {
        for (follows_log, expected) in [(true, 5), (false, 2)] {
            let mut bench = Bench::new();
            bench.create("S", r#","max_msgs":5"#);
            let (id, now) = (bench.engine.hosted("$G", "S").expect("it runs"), bench.now);
            let stream = bench.engine.replica(id).expect("it runs");
            let config = StreamConfig { max_msgs: 2, ..stream.config().clone() };
            let (config, stored) = StreamUpdate::new(stream, config, follows_log)
                .store(stream.store().free().expect("no job"), now);
            assert_eq!((config.max_msgs, stored), (2, Ok(())));
            assert_eq!(stream.store().config().max_msgs, expected);
        }
    }
}
