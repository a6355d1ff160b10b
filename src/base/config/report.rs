//! Errors and warnings of a configuration, collected and reported together.
//!
//! A value of the wrong type ends its block, as in the Go server, where the mistake causes a
//! runtime error from which the server recovers. This server gives the same text for that error. It
//! does not reproduce the follow-up errors that the Go server sometimes reports, because they
//! describe no mistake by the operator.

use super::hints;
use super::lang::{LanguageError, Position, Table, Value};
use std::collections::HashMap;
use std::fmt;
use std::sync::Arc;

/// An error or a warning about a configuration.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Diagnostic {
    position: Option<Position>,
    text: String,
    /// Advice on how to correct the mistake.
    hint: Option<String>,
    /// Whether a value has a type that its key cannot take.
    wrong_type: bool,
}

impl Diagnostic {
    /// A diagnostic at the position of `value`.
    #[must_use]
    pub fn at(value: &Value, text: impl Into<String>) -> Diagnostic {
        Diagnostic::placed(value.position.clone(), text)
    }

    /// A diagnostic about the configuration as a whole.
    #[must_use]
    pub fn general(text: impl Into<String>) -> Diagnostic {
        Diagnostic::placed(None, text)
    }

    /// A diagnostic at `position`, if that is known.
    #[must_use]
    pub fn placed(position: Option<Position>, text: impl Into<String>) -> Diagnostic {
        Diagnostic { position, text: text.into(), hint: None, wrong_type: false }
    }

    /// Sets the line of advice that is printed below the text.
    #[must_use]
    pub(crate) fn with_hint(self, hint: Option<String>) -> Diagnostic {
        Diagnostic { hint, ..self }
    }

    /// An error for a value that is not what was `expected`, naming its type.
    #[must_use]
    pub(crate) fn got_type(value: &Value, expected: &str) -> Diagnostic {
        Diagnostic::at(value, format!("{expected}, got {}", value.type_name()))
    }

    /// An error for a value that is not what was `expected`, showing the value.
    #[must_use]
    pub(crate) fn got_value(value: &Value, expected: &str) -> Diagnostic {
        Diagnostic::at(value, format!("{expected}, got {value}"))
    }

    /// An error for a value whose type `field` does not support.
    #[must_use]
    pub fn unsupported(value: &Value, field: &str) -> Diagnostic {
        let found = value.type_name();
        Diagnostic::at(value, format!("error parsing {field}: unsupported type {found}"))
    }

    /// A value of a type that its key cannot take.
    #[must_use]
    pub(crate) fn wrong_type(value: &Value, expected: &str) -> Diagnostic {
        let found = value.type_name();
        let text = format!("interface conversion: interface {{}} is {found}, not {expected}");
        let hint = hints::wrong_type(value, expected);
        Diagnostic { wrong_type: true, hint, ..Diagnostic::at(value, text) }
    }

    /// Whether this is about a value of a type that its key cannot take.
    #[must_use]
    pub(crate) fn is_wrong_type(&self) -> bool {
        self.wrong_type
    }

    /// Moves an error about a wrong type to the position of `block`. Other errors stay as they are.
    #[must_use]
    pub(crate) fn wrong_type_of_block(self, block: &Value) -> Diagnostic {
        match self.wrong_type {
            true => Diagnostic { position: block.position.clone(), ..self },
            false => self,
        }
    }

    /// Drops the position, as some errors about a whole block are reported without one.
    #[must_use]
    pub(crate) fn without_position(self) -> Diagnostic {
        Diagnostic { position: None, ..self }
    }

    /// The message, without position and hint.
    #[must_use]
    pub fn text(&self) -> &str {
        &self.text
    }

    /// Where the mistake is.
    #[must_use]
    pub fn position(&self) -> Option<&Position> {
        self.position.as_ref()
    }
}

impl fmt::Display for Diagnostic {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match &self.position {
            Some(position) => write!(f, "{position}: {}", self.text),
            None => f.write_str(&self.text),
        }
    }
}

/// All errors and warnings of a configuration.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Report {
    /// The warnings. They are not fatal at startup or on reload, but they make a configuration
    /// check fail.
    pub warnings: Vec<Diagnostic>,
    /// Always fatal.
    pub errors: Vec<Diagnostic>,
    /// The settings that a Go server would refuse, for `--migrate`.
    pub extensions: Vec<Diagnostic>,
    /// The settings that a Go server would accept with another meaning, for `-t` and `--migrate`.
    pub reinterpreted: Vec<Diagnostic>,
    /// The positions of the keys, for problems that are found after loading.
    pub places: KeyPositions,
}

impl Report {
    /// Whether there is nothing to report.
    #[must_use]
    pub fn is_empty(&self) -> bool {
        self.warnings.is_empty() && self.errors.is_empty()
    }
}

impl fmt::Display for Report {
    /// Prints the warnings first. Each diagnostic has its own line, optionally followed by an
    /// indented hint.
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        for diagnostic in self.warnings.iter().chain(&self.errors) {
            writeln!(f, "{diagnostic}")?;
            if let Some(hint) = &diagnostic.hint {
                writeln!(f, "  {hint}")?;
            }
        }
        Ok(())
    }
}

/// The positions of a configuration's keys.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct KeyPositions(Arc<HashMap<String, Position>>);

impl KeyPositions {
    /// Collects the keys of a table, the keys of its blocks as `block.key`, and one key of each
    /// name at any depth as `*.key`.
    #[must_use]
    pub fn of(table: &Table) -> KeyPositions {
        let mut places = HashMap::new();
        let mut add = |key: String, value: &Value| {
            if let Some(position) = &value.position {
                places.insert(key.to_lowercase(), position.clone());
            }
        };

        for (key, value) in table.iter() {
            add(key.to_owned(), value);
            for (inner, value) in value.as_table().into_iter().flat_map(Table::iter) {
                add(format!("{key}.{inner}"), value);
            }
        }

        let mut tables = vec![table];
        while let Some(table) = tables.pop() {
            for (key, value) in table.iter() {
                add(format!("*.{key}"), value);
                let elements = value.as_array().into_iter().flatten();
                tables.extend(elements.chain([value]).filter_map(Value::as_table));
            }
        }
        KeyPositions(Arc::new(places))
    }

    /// The position of the first of `keys` that is present; `|` separates the keys.
    #[must_use]
    pub fn find(&self, keys: &str) -> Option<&Position> {
        keys.split('|').find_map(|key| self.0.get(key))
    }
}

/// The reason why a configuration file cannot be used.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum ConfigError {
    /// The file cannot be read, or is not in the configuration language.
    #[error("{}{}", .0, .0.hint().map(|hint| format!("\n  {hint}")).unwrap_or_default())]
    Language(#[from] LanguageError),
    /// The file has invalid settings. The report has at least one error.
    #[error("{0}")]
    Content(Report),
}
