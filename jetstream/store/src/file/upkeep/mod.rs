//! Maintenance and repair: summaries, the index file, source positions, and lost messages.

mod index_file;
mod maintenance;
mod repair;
mod sources;
mod summary_upkeep;
