//! Giving a stream's store a new configuration, alone or in a cluster.

use crate::config::StreamConfig;
use crate::store::Store;
use crate::store::error::StoreResult;
use crate::store::limits::{Limits, raises_age};
use crate::stream::Stream;
use crate::util::time::Timestamp;

/// A new configuration, and the outcome of storing it. The stream adopts it even after an error.
pub(crate) struct Updated {
    pub config: StreamConfig,
    pub stored: StoreResult<()>,
}

/// The work that stores a configuration, on any thread. The store of a replica that `follows_log`
/// keeps its [`Limits`] until an entry changes them.
pub(crate) fn store_config(
    stream: &Stream,
    config: StreamConfig,
    follows_log: bool,
    now: Timestamp,
) -> impl FnOnce(&mut dyn Store) -> Updated + Send + use<> {
    let limits = if follows_log { stream.limits_in_force() } else { Limits::of(&config) };
    let wanted = limits.applied_to(&config);
    let expires_first = follows_log && stream.leads() && raises_age(stream.config(), &config);
    let update = move |store: &mut dyn Store| {
        if expires_first {
            // An update expires what is due, which a follower's timer may have done already.
            store.update_config(store.config().clone(), now)?;
        }
        store.update_config(wanted, now)?;
        // A replica may not sync for minutes, and recovery expires by the age that it finds.
        if follows_log { store.sync().map(drop) } else { Ok(()) }
    };
    move |store| Updated { config, stored: update(store) }
}
