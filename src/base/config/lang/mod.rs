//! The configuration language of docs/grammar.md: text in, a table of values with positions out.
//!
//! `parser` implements the recursive grammar rules, `token` and `number` implement the other rules,
//! and `loader` fetches included files and environment variables. [`digest`] computes a checksum of
//! the result.
//!
//! No input makes this module panic. The constants of `loader` bound its recursion and its memory.

mod brackets;
mod cursor;
pub mod digest;
mod error;
mod loader;
pub(super) mod lookalike;
mod number;
mod parser;
mod token;
pub(crate) mod value;

pub use error::LanguageError;
pub use loader::{Document, Novelty, parse_file, parse_text};
pub use value::{Kind, Position, Table, Value};

#[cfg(test)]
mod tests;
