//! Go's text forms, which clients and tools expect byte for byte.

pub mod json_read;
pub(crate) mod printable;
pub mod quote;
