//! The configuration language of docs/grammar.md: text in, a table of values with positions out.
//!
//! `parser` has the rules that nest, `token` and `number` those that do not, and `loader` fetches
//! included files and environment variables. [`digest`] condenses the result to a checksum.
//!
//! No input makes this module panic. The constants of `loader` bound its recursion and its memory.

mod brackets;
mod cursor;
pub mod digest;
mod error;
mod loader;
mod number;
mod parser;
mod token;
pub(crate) mod value;

pub use error::LanguageError;
pub use loader::{parse_file, parse_text};
pub use value::{Kind, Position, Table, Value};

#[cfg(test)]
mod tests;
