//! Deferred work: jobs that run off the shard's lock, and steps that run under it within a budget.

pub(crate) mod job;
pub(crate) mod run_queue;
pub(crate) mod slow_read;
