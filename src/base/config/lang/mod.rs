//! The configuration language: text in, a table of values with positions out.
//!
//! The language is forgiving in ways that configurations in the field rely on: separators are
//! optional, JSON is a subset, most text needs no quotes. [`lexer`] implements that surface as a
//! state machine over bytes; [`parser`] builds the tables, resolves variables and includes;
//! [`value`] is the result; [`digest`] condenses it to a checksum.
//!
//! Invariants: no input makes this module panic or recurse deeply, and memory is bounded by the
//! size of the files plus [`parser::MAX_EXPANDED_BYTES`]; see [`parser`] for all bounds.

pub mod digest;
mod lexer;
pub(crate) mod parser;
pub(crate) mod value;

pub use parser::{parse_file, parse_text};
pub use value::{Kind, Position, Table, Value};

/// Why a text is not a configuration.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error("{text}")]
pub struct LanguageError {
    text: String,
    line: Option<usize>,
    hint: Option<String>,
}

impl LanguageError {
    fn new(text: String, line: usize) -> LanguageError {
        LanguageError { text, line: Some(line), hint: None }
    }

    fn without_line(text: String) -> LanguageError {
        LanguageError { text, line: None, hint: None }
    }

    /// The line, counted from 1, on which reading stopped; `None` if a file could not be read.
    #[must_use]
    pub fn line(&self) -> Option<usize> {
        self.line
    }

    /// What to do about it.
    #[must_use]
    pub fn hint(&self) -> Option<&str> {
        self.hint.as_deref()
    }
}
