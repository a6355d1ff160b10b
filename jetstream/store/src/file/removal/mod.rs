//! Removing messages by request, limit, age or schedule, and freeing their disk space.

mod compaction;
mod expiry;
mod full_disk_purge;
mod kept_records;
mod limits;
mod purge;
pub(super) mod remove;
mod schedules;
