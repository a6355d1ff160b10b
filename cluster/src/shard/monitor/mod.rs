//! What a cluster reports: health, problems, the state of its groups, and usage.

pub(crate) mod findings;
pub(crate) mod health;
pub(crate) mod reports;
pub(crate) mod usage;
