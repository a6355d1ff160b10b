//! What a cluster reports: health, info, advisories and usage.

pub(crate) mod advisories;
pub(crate) mod findings;
pub(crate) mod health;
pub(crate) mod info;
pub(crate) mod log;
pub(crate) mod reports;
pub(crate) mod usage;
