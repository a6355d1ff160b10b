//! The texts that make up one configuration: its file, included files and environment variables.
//!
//! Variables and includes could make a small text arbitrarily large. The constants below limit the
//! expansion, and a handwritten configuration stays far below these limits.

use super::error::{LanguageError, Mistake};
use super::parser::parse;
use super::value::{Kind, Position, Table, Value};
use crate::config::environment::{Environment, ReadError, read};
use crate::config::{literal, text};
use std::sync::Arc;

/// The maximum nesting of arrays and maps, across includes and variables. Values are parsed,
/// printed and dropped recursively.
pub(super) const MAX_DEPTH: usize = 500;
/// The maximum nesting of includes. It stops a file that includes itself.
const MAX_INCLUDE_DEPTH: usize = 64;
/// The maximum total number of files read, because includes may double at each level.
const MAX_INCLUDED_FILES: usize = 10_000;
/// The maximum size of a configuration in bytes, after its variables and includes are expanded.
pub(super) const MAX_EXPANDED_BYTES: u64 = 256 * 1024 * 1024;
/// The maximum total number of environment lookups, because variables may refer to each other.
const MAX_ENVIRONMENT_LOOKUPS: usize = 100_000;
/// The maximum number of novelties that are reported. A generated file may have one in each line.
const MAX_NOVELTIES: usize = 1_000;

/// A parsed configuration.
#[derive(Debug)]
pub struct Document {
    /// The entries.
    pub table: Table,
    /// The forms that a Go server would not read alike, with their positions.
    pub novelties: Vec<(Novelty, Option<Position>)>,
}

/// A form of the language that the Go server does not have.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Novelty {
    /// The file begins with a byte order mark.
    ByteOrderMark,
    /// `authorization{`.
    BracketAfterKey,
    /// `2 MB`.
    BlankBeforeUnit,
    /// `\uXXXX` or `\/` in a value.
    EscapeInValue,
    /// `\uXXXX` or `\/` in a key.
    EscapeInKey,
    /// An include that is found only at its absolute path.
    AbsoluteInclude,
}

/// Reads and parses a configuration file.
///
/// # Errors
/// [`LanguageError`] with the Go server's text, also for a file that cannot be read.
pub fn parse_file(environment: &dyn Environment, path: &str) -> Result<Document, LanguageError> {
    let mut loader = Loader::new(environment);
    let text = loader.read(path).map_err(|error| LanguageError::without_line(error.to_string()))?;
    let table = parse(&mut loader, text.as_bytes(), path)?;
    Ok(Document { table, novelties: loader.novelties })
}

/// Parses a configuration that comes from no file. Includes are relative to the working
/// directory.
///
/// # Errors
/// [`LanguageError`] with the Go server's text.
pub fn parse_text(environment: &dyn Environment, text: &[u8]) -> Result<Document, LanguageError> {
    let mut loader = Loader::new(environment);
    let table = parse(&mut loader, text, "")?;
    Ok(Document { table, novelties: loader.novelties })
}

/// Loads and parses the includes and variables of a text, and enforces the limits across all texts.
pub(super) struct Loader<'e> {
    environment: &'e dyn Environment,
    /// The arrays and maps that are open, in all texts.
    depth: usize,
    include_depth: usize,
    included_files: usize,
    environment_lookups: usize,
    /// The environment variables that are being parsed, outermost first.
    resolving: Vec<String>,
    /// Whether an error has occurred that must not be hidden by treating a variable as plain text.
    has_failed: bool,
    novelties: Vec<(Novelty, Option<Position>)>,
}

impl<'e> Loader<'e> {
    fn new(environment: &'e dyn Environment) -> Loader<'e> {
        Loader {
            environment,
            depth: 0,
            include_depth: 0,
            included_files: 0,
            environment_lookups: 0,
            resolving: Vec::new(),
            has_failed: false,
            novelties: Vec::new(),
        }
    }

    pub(super) fn environment(&self) -> &'e dyn Environment {
        self.environment
    }

    pub(super) fn note(&mut self, novelty: Novelty, position: Option<Position>) {
        if self.novelties.len() < MAX_NOVELTIES {
            self.novelties.push((novelty, position));
        }
    }

    /// Counts an array or a map as open until [`Loader::ascend`].
    pub(super) fn descend(&mut self) -> Result<(), Mistake> {
        if self.depth >= MAX_DEPTH {
            self.has_failed = true;
            return Err(Mistake::TooDeep);
        }
        self.depth += 1;
        Ok(())
    }

    pub(super) fn ascend(&mut self) {
        self.depth -= 1;
    }

    /// Whether the text that is being parsed was reached through an environment variable.
    pub(super) fn is_in_variable(&self) -> bool {
        !self.resolving.is_empty()
    }

    /// The entries of the file at `path`, which `line` of the file `from` includes.
    pub(super) fn include(
        &mut self,
        path: &str,
        from: &str,
        line: usize,
    ) -> Result<Table, LanguageError> {
        let content = self.read_included(path, from, line).map_err(LanguageError::without_line);

        self.include_depth += 1;
        let table = content.and_then(|(file, content)| parse(self, content.as_bytes(), &file));
        self.include_depth -= 1;
        table.map_err(|error| error.in_include(path, line))
    }

    /// The value of the environment variable that `line` refers to.
    pub(super) fn variable(&mut self, name: &str, line: usize) -> Result<Value, LanguageError> {
        let problem = match self.look_up(name) {
            Ok(Some(mut value)) => {
                value.spelling.variable = Some(Arc::new(name.to_owned()));
                return Ok(value);
            }
            Ok(None) => "can not be found".to_owned(),
            Err(error) => format!("could not be parsed: {error}"),
        };
        self.has_failed = true;
        let text = format!("variable reference for '{name}' on line {line} {problem}");
        let meant = literal::leading_name(name.trim_start_matches('{'));
        let hint = (meant != name && !meant.is_empty()).then(|| literal::placeholder_advice(meant));
        Err(LanguageError::new(text, line).with_hint(hint))
    }

    fn read(&mut self, file: &str) -> Result<String, ReadError> {
        let content = read(self.environment, file, MAX_EXPANDED_BYTES)?;
        if content.has_byte_order_mark {
            self.note(
                Novelty::ByteOrderMark,
                Some(Position { file: file.into(), line: 1, column: 0 }),
            );
        }
        Ok(content.text)
    }

    /// Returns the name and the text of an included file.
    fn read_included(
        &mut self,
        path: &str,
        from: &str,
        line: usize,
    ) -> Result<(String, String), String> {
        self.included_files += 1;
        if self.included_files > MAX_INCLUDED_FILES {
            return Err("too many included files".to_owned());
        }
        if self.include_depth >= MAX_INCLUDE_DEPTH {
            return Err("includes are nested too deeply".to_owned());
        }

        let prefix = if self.is_in_variable() { "error opening config file: " } else { "" };
        // The Go server looks below the including file's directory even for an absolute path.
        let below = text::join_path(&text::directory_of(from), path);
        let found = match self.read(&below) {
            Err(error) if error.is_absent() && path.starts_with('/') => {
                self.note(
                    Novelty::AbsoluteInclude,
                    Some(Position { file: from.into(), line, column: 0 }),
                );
                self.read(path).map(|content| (path.to_owned(), content))
            }
            content => content.map(|content| (below, content)),
        };
        found.map_err(|error| format!("{prefix}{error}"))
    }

    /// Parses an environment variable as a value. If its text is not a valid value, as with many
    /// passwords, the text is used as a string.
    fn look_up(&mut self, name: &str) -> Result<Option<Value>, String> {
        if self.resolving.iter().any(|outer| outer == name) {
            return Err(format!("variable reference cycle for '{name}'"));
        }
        self.environment_lookups += 1;
        if self.environment_lookups > MAX_ENVIRONMENT_LOOKUPS
            || self.resolving.len() >= MAX_INCLUDE_DEPTH
        {
            return Err("too many variables".to_owned());
        }
        let Some(content) = self.environment.variable(name) else {
            return Ok(None);
        };

        // Parse the content as the value of a dummy key. The key contains a space, so that no
        // variable in the content can refer to it.
        let entry = [b"'the value'=".as_slice(), &content].concat();
        self.resolving.push(name.to_owned());
        let noted = self.novelties.len();
        let parsed = parse(self, &entry, "");
        self.resolving.pop();

        let text = content.trim_ascii();
        // Only configuration files may include files; variables may not.
        let is_include = text.split(u8::is_ascii_whitespace).next() == Some(b"include");
        let value = match parsed {
            Err(error) if self.has_failed || is_include => return Err(error.to_string()),
            Ok(table) if table.len() == 1 => table.get("the value").cloned(),
            _ => None,
        };
        let value = value.filter(|value| covers(value, text));
        if value.is_none() {
            self.novelties.truncate(noted);
        }
        let as_text = || Value {
            written: (!text.is_empty()).then(|| text.into()),
            ..Value::new(Kind::String(text.into()))
        };
        Ok(Some(value.unwrap_or_else(as_text)))
    }
}

/// Returns whether the parsed value accounts for the variable's whole text, except for quotes,
/// escapes and comments. Without this check, a password `a,b` would be cut to `a`.
fn covers(value: &Value, text: &[u8]) -> bool {
    let written = match (&value.kind, &value.written) {
        (_, Some(written)) | (Kind::String(written), None) => written,
        _ => return true,
    };
    let quoted = matches!(text.first(), Some(b'"' | b'\'' | b'(' | b'$'));
    quoted
        || text.contains(&b'\\')
        || text.strip_prefix(&**written).is_some_and(|rest| {
            let comment = rest.trim_ascii_start();
            rest.is_empty()
                || comment.len() < rest.len()
                    && (comment.starts_with(b"#") || comment.starts_with(b"//"))
        })
}
