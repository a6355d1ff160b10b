//! Maintenance and repair: summaries, the index file, source positions, lost messages, and
//! moving blocks to remote storage.

mod absent;
mod erasure;
mod index_file;
mod maintenance;
pub(super) mod remote;
mod repair;
mod sources;
mod summary_upkeep;
