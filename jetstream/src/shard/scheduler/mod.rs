//! Deferred work (docs/internals/scheduling.md).
//!
//! One turn of a shard serves all clients, so no turn may take long. Long work is one of:
//! - a [`job`], which runs off the shard's lock. A job that needs a stream's store leases it
//!   ([`store_jobs`](super::entry::store_jobs)), and the stream's input waits in its
//!   [`store_queue`] meanwhile;
//! - a step, which runs under the lock within a budget ([`run_queue`]).

pub(crate) mod dispatch;
pub(crate) mod job;
pub(crate) mod job_queue;
pub(crate) mod run_queue;
pub(crate) mod store_queue;
