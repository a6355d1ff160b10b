//! Syntax errors in a configuration. Operators search for these messages, so they equal the Go
//! server's; the hints are additions.

use super::cursor::Location;
use super::lookalike::Lookalike;
use crate::config::literal;
use std::fmt;
use std::sync::Arc;

/// The reason why a text cannot be parsed as a configuration.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error("{text}")]
pub struct LanguageError {
    text: String,
    line: Option<usize>,
    hint: Option<String>,
}

impl LanguageError {
    pub(super) fn new(text: String, line: usize) -> LanguageError {
        LanguageError { text, line: Some(line), hint: None }
    }

    pub(super) fn without_line(text: String) -> LanguageError {
        LanguageError { text, line: None, hint: None }
    }

    /// Adds a sentence to the hint.
    pub(super) fn with_hint(self, advice: Option<String>) -> LanguageError {
        let hint = self.hint.into_iter().chain(advice).reduce(|a, b| format!("{a}. {b}"));
        LanguageError { hint, ..self }
    }

    /// Wraps this error for the file that includes `path` on `line`.
    pub(super) fn in_include(self, path: &str, line: usize) -> LanguageError {
        let text = format!("error parsing include file '{path}', {self}");
        LanguageError { text, line: Some(line), hint: self.hint }
    }

    /// The line, counted from 1, on which reading stopped; `None` if a file could not be read.
    #[must_use]
    pub fn line(&self) -> Option<usize> {
        self.line
    }

    /// Advice on how to correct the error.
    #[must_use]
    pub fn hint(&self) -> Option<&str> {
        self.hint.as_deref()
    }
}

/// The reason why a grammar rule failed.
pub(super) enum Stop {
    /// The text breaks the rule, on the line of the cursor.
    Syntax(Mistake),
    /// The text ends in an entry, at a point where the language drops the entry without an error.
    Truncated(Location),
    /// An error with a complete message, such as that of an included file.
    Failed(Box<LanguageError>),
}

impl From<Mistake> for Stop {
    fn from(mistake: Mistake) -> Stop {
        Stop::Syntax(mistake)
    }
}

impl From<LanguageError> for Stop {
    fn from(error: LanguageError) -> Stop {
        Stop::Failed(Box::new(error))
    }
}

/// The syntax errors.
#[derive(Debug, thiserror::Error)]
pub(super) enum Mistake {
    #[error("Unexpected EOF.")]
    Unfinished { first_line: usize },
    #[error("Unexpected EOF processing {0}.")]
    EndInside(&'static str),
    #[error("Unexpected EOF in {0} include")]
    EndInPath(&'static str),

    #[error("Unexpected key separator '{0}'")]
    NoKey(char),
    #[error("Unexpected key separator '{0}'.")]
    NoKeyInMap(char),
    #[error("Unexpected array end ']' processing map.")]
    BracketInMap,
    #[error("Expected value but found new line")]
    NoValue,
    #[error("Unexpected map value terminator \",\".")]
    NoValueInMap,
    #[error("Unexpected array value terminator ','.")]
    NoValueInArray,
    #[error("Expected include value but found {0}")]
    NoPath(&'static str),

    #[error(
        "Expected a {0}-level value to end with a new line, comment or EOF, but got {1} instead."
    )]
    AfterEntry(&'static str, FoundChar),
    #[error("Expected a block-level to end with a '}}', but got {0} instead.")]
    AfterGroup(FoundChar),
    #[error(
        "Expected a map value terminator \",\" or a map terminator \"}}\", but got {0} instead."
    )]
    AfterMapEntry(FoundChar),
    #[error(
        "Expected an array value terminator \",\" or an array terminator \"]\", but got {0} \
         instead."
    )]
    AfterElement(FoundChar),

    #[error(
        "Invalid escape character {0}. Only the following escape characters are allowed: \\xXX, \
         \\t, \\n, \\r, \\\", \\\\."
    )]
    UnknownEscape(FoundChar),
    #[error("Expected two hexadecimal digits after '\\x', but hit end of line")]
    ShortHex,
    #[error("Expected two hexadecimal digits after '\\x', but got '{0}'")]
    InvalidHex(String),
    #[error("Expected the four hexadecimal digits of a character after '\\u'")]
    InvalidUnicode,

    #[error("Unexpected {found} in {}", place(.file))]
    Lookalike { found: Lookalike, file: Arc<str> },
    #[error("A key or a value in {} has a byte that is not UTF-8", place(.file))]
    Undecodable { file: Arc<str> },
    #[error("The variable ${{{name}}} in {} is not expanded inside a text", place(.file))]
    Placeholder { name: Box<str>, file: Arc<str> },

    #[error("Floats must start with a digit")]
    LeadingDot,
    #[error("Floats must start with a digit, not '.'.")]
    DotAfterMinus,
    #[error("Expected a digit but got {0}.")]
    LoneMinus(FoundChar),
    #[error("Floats must have a digit after the '.', but got {0} instead.")]
    NoFraction(FoundChar),

    #[error("Arrays and maps are nested too deeply.")]
    TooDeep,
    #[error("Values expand to too much data.")]
    TooLarge,
}

impl Mistake {
    /// The error for this mistake on `line`. `unclosed` is the hint about an open bracket, if there
    /// is one.
    pub(super) fn report(&self, line: usize, unclosed: Option<String>) -> LanguageError {
        let hint = match self {
            Mistake::EndInside(_) => unclosed,
            Mistake::Unfinished { first_line } if *first_line < line => {
                Some(format!("What begins on line {first_line} does not end: is a quote missing?"))
            }
            Mistake::Lookalike { found, .. } => Some(found.advice()),
            Mistake::Undecodable { .. } => Some(
                "Save the file as UTF-8. That changes the bytes of the value: if it is the store's \
                 directory, rename the directory; if it is the store's key, see docs/values.md"
                    .to_owned(),
            ),
            Mistake::Placeholder { name, .. } => Some(literal::placeholder_advice(name)),
            Mistake::UnknownEscape(_) | Mistake::InvalidUnicode => {
                Some("In single quotes, a backslash stands for itself".to_owned())
            }
            Mistake::AfterEntry(_, FoundChar(c))
            | Mistake::AfterMapEntry(FoundChar(c))
            | Mistake::AfterElement(FoundChar(c))
                if Lookalike::of(*c).is_some() =>
            {
                Lookalike::of(*c).map(|found| format!("That is the {found}. {}", found.advice()))
            }
            Mistake::AfterEntry(..)
            | Mistake::AfterGroup(_)
            | Mistake::AfterMapEntry(_)
            | Mistake::AfterElement(_) => {
                Some("Text with spaces or punctuation needs quotes: \"like this\"".to_owned())
            }
            _ => None,
        };
        let text = format!("Parse error on line {line}: '{self}'");
        LanguageError { text, line: Some(line), hint }
    }
}

fn place(file: &str) -> &str {
    if file.is_empty() { "the configuration" } else { file }
}

/// An unexpected character, as a message quotes it.
#[derive(Debug)]
pub(super) struct FoundChar(pub char);

impl fmt::Display for FoundChar {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self.0 {
            '\n' => f.write_str("'\\n'"),
            c => write!(f, "'{c}'"),
        }
    }
}
