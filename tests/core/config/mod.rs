//! Tests the path from configuration text to validated options, including every message that an
//! operator may see.
//!
//! The expected texts were compared with those of the Go server.

mod accounts;
mod blocks;
mod helpers;
mod language;
mod misuse;
mod pitfalls;
mod spellings;
mod top_level;
mod validation;
