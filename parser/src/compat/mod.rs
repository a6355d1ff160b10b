//! Go's text forms, which clients and tools expect byte for byte.

pub mod duration;
pub mod json_read;
pub mod json_write;
pub mod quote;
