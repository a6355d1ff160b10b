//! The views and archives of a store that backups read.

mod checkpoint;
mod snapshot;
