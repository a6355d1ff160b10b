//! Loading blocks, and finding and counting messages. A load may wait for a purge to become
//! durable, and records the corruption that it finds.

mod counts;
pub(super) mod last_sequences;
mod load;
pub(super) mod lookup;
mod lost_values;
pub(super) mod remote;
mod removed_ids;
mod search;
