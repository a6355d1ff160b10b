//! Paths in the store directory.

use std::path::{Path, PathBuf};

const STREAMS: &str = "streams";
const CONSUMERS: &str = "obs";
const SNAPSHOTS: &str = "__snapshots__";
const BATCHES: &str = "batches";
/// The label under which the directory of a purged account is hidden until it is removed.
pub(crate) const PURGED: &str = "purged";

/// The directory of an account.
pub(crate) fn account(store: &Path, account: &str) -> PathBuf {
    store.join(account)
}

/// The directory of an account's streams.
pub(crate) fn streams(store: &Path, account: &str) -> PathBuf {
    store.join(account).join(STREAMS)
}

/// The directory where archives of an account are unpacked before they become streams.
pub(crate) fn snapshots(store: &Path, account: &str) -> PathBuf {
    store.join(account).join(SNAPSHOTS)
}

/// The directory of a stream.
pub(crate) fn stream(store: &Path, account: &str, name: &str) -> PathBuf {
    streams(store, account).join(name)
}

/// The directory of a stream's consumers.
pub(crate) fn consumers(stream: &Path) -> PathBuf {
    stream.join(CONSUMERS)
}

/// The directory of a stream's unfinished batches.
pub(crate) fn batches(stream: &Path) -> PathBuf {
    stream.join(BATCHES)
}
