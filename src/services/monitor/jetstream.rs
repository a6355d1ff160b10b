//! The JetStream sections that several monitoring documents share.

use crate::jetstream::Handle;
use crate::server::ServerServices;
use cluster::shard::MetaReport;
use jetstream_api::config::StorageType;
use jetstream_api::level::API_LEVEL;
use jetstream_disk::{Disk, RealDisk};
use nats_base::format::{is_default, nanos};
use nats_core::server::ServerCore;
use serde::Serialize;
use std::sync::Arc;

/// JetStream's configuration.
#[derive(Clone, Debug, Default, Serialize)]
pub(crate) struct Config {
    max_memory: i64,
    max_storage: i64,
    #[serde(skip_serializing_if = "String::is_empty")]
    store_dir: String,
    #[serde(skip_serializing_if = "is_default")]
    sync_interval: i64,
    #[serde(skip_serializing_if = "is_default")]
    sync_always: bool,
    #[serde(skip_serializing_if = "String::is_empty")]
    domain: String,
    #[serde(skip_serializing_if = "is_default")]
    compress_ok: bool,
    #[serde(skip_serializing_if = "String::is_empty")]
    unique_tag: String,
    #[serde(skip_serializing_if = "is_default")]
    strict: bool,
}

/// JetStream's API counters.
#[derive(Clone, Copy, Debug, Default, Serialize)]
pub(crate) struct ApiStats {
    level: u32,
    total: u64,
    errors: u64,
}

/// JetStream's resource usage.
#[derive(Clone, Copy, Debug, Default, Serialize)]
pub(crate) struct Stats {
    memory: u64,
    storage: u64,
    reserved_memory: u64,
    reserved_storage: u64,
    accounts: usize,
    ha_assets: usize,
    api: ApiStats,
}

/// The values of `limits {}` that are set.
#[derive(Clone, Copy, Debug, Default, Serialize)]
pub(crate) struct Limits {
    #[serde(skip_serializing_if = "is_default")]
    max_request_batch: i64,
    #[serde(skip_serializing_if = "is_default")]
    max_ack_pending: i64,
    #[serde(skip_serializing_if = "is_default")]
    max_ha_assets: i64,
    #[serde(skip_serializing_if = "is_default")]
    max_duplicate_window: i64,
    #[serde(skip_serializing_if = "is_default")]
    max_batch_inflight_per_stream: i64,
    #[serde(skip_serializing_if = "is_default")]
    max_batch_inflight_total: i64,
    #[serde(skip_serializing_if = "is_default")]
    max_batch_size: i64,
    #[serde(skip_serializing_if = "is_default")]
    max_batch_timeout: i64,
}

/// How JetStream is configured.
pub(crate) fn config(server: &ServerCore, handle: &Handle) -> Config {
    let settings = handle.settings();
    let options = server.options();
    let o = &options.jetstream;
    Config {
        max_memory: handle.usage().max(StorageType::Memory),
        max_storage: handle.usage().max(StorageType::File),
        store_dir: settings.store_dir.display().to_string(),
        // With `always`, the default interval is shown, as in the Go server.
        sync_interval: if o.sync_interval.is_configured() {
            nanos(o.sync_interval.duration())
        } else {
            0
        },
        sync_always: settings.guarantees.commit.interval().is_none(),
        domain: o.domain.clone(),
        // Tools display `compress_ok`, so set it as the Go server does: only if both limits are
        // configured, and not derived from the machine.
        compress_ok: o.max_memory.number() > 0 && o.max_store.number() > 0,
        unique_tag: o.unique_tag.clone(),
        strict: settings.strict,
    }
}

/// Returns JetStream's resource usage; `accounts` is the number of enabled accounts.
pub(crate) fn stats(handle: &Handle, accounts: usize, meta: Option<&MetaReport>) -> Stats {
    let usage = handle.usage();
    let positive = |n: i64| u64::try_from(n).unwrap_or(0);
    let (total, errors) = handle.api_counts();
    Stats {
        memory: positive(usage.used.get(StorageType::Memory)),
        storage: positive(usage.used.get(StorageType::File)),
        reserved_memory: positive(usage.reserved.get(StorageType::Memory)),
        reserved_storage: positive(usage.reserved.get(StorageType::File)),
        accounts,
        ha_assets: meta.map_or(0, |meta| meta.ha_assets),
        api: ApiStats { level: API_LEVEL, total, errors },
    }
}

/// The limits that are configured.
pub(crate) fn limits(server: &ServerCore) -> Limits {
    let options = server.options();
    let l = &options.jetstream.limits;
    Limits {
        max_request_batch: l.max_request_batch,
        max_ack_pending: l.max_ack_pending,
        max_ha_assets: l.max_ha_assets,
        max_duplicate_window: nanos(l.duplicate_window),
        max_batch_inflight_per_stream: l.max_batch_inflight_per_stream,
        max_batch_inflight_total: l.max_batch_inflight_total,
        max_batch_size: l.max_batch_messages,
        max_batch_timeout: nanos(l.max_batch_timeout),
    }
}

/// The JetStream section of a document; empty if JetStream is not running.
#[derive(Clone, Debug, Default, Serialize)]
pub(crate) struct JetStream {
    #[serde(skip_serializing_if = "Option::is_none")]
    config: Option<Config>,
    #[serde(skip_serializing_if = "Option::is_none")]
    stats: Option<Stats>,
    #[serde(skip_serializing_if = "Option::is_none")]
    meta: Option<MetaReport>,
    #[serde(skip_serializing_if = "Option::is_none")]
    limits: Option<Limits>,
}

impl JetStream {
    /// Takes a snapshot.
    pub(crate) fn of(server: &ServerServices) -> JetStream {
        let Some(handle) = running(server) else { return JetStream::default() };
        let meta = handle.meta();
        JetStream {
            config: Some(config(server.core(), &handle)),
            stats: Some(stats(&handle, handle.accounts().enabled, meta.as_ref())),
            meta,
            limits: Some(limits(server.core())),
        }
    }

    /// The form for `STATSZ`: without the store directory, and with the meta group's members only
    /// on its leader.
    #[must_use]
    pub(crate) fn for_statsz(mut self) -> JetStream {
        self.meta = self.meta.map(MetaReport::for_statsz);
        if let Some(config) = &mut self.config {
            config.store_dir.clear();
        }
        self
    }
}

/// Returns the JetStream handle, if JetStream is running.
pub(crate) fn running(server: &ServerServices) -> Option<Arc<Handle>> {
    server.jetstream().filter(|handle| handle.is_enabled())
}

/// Returns the free space on the store's file system, if it is known.
pub(crate) fn free_disk(handle: &Handle) -> Option<u64> {
    RealDisk.free_bytes(&handle.settings().store_dir)
}
