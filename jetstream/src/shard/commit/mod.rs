//! Making changes durable, and the replies that wait for that.

mod checkpoint;
mod deferred_writes;
mod flush_order;
pub(crate) mod gathering;
pub(crate) mod group_commit;
pub(crate) mod pending_replies;
mod reservation;
