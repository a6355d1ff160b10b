//! Items to tables: keys and values are paired, variables resolved, includes read.
//!
//! Containers under construction stand on a stack, so nesting costs no recursion here. Keys stand
//! on a stack of their own: a key that never got a value stays there and names the next container
//! that ends, a quirk of the language that configurations may depend on.
//!
//! Variables and includes could make a small text arbitrarily large. The constants below bound
//! what they expand to; a configuration made by hand does not come near them.

use super::lexer::{Item, ItemKind, Lexer, LexerError};
use super::value::{Array, Datetime, Kind, Position, Table, Value};
use super::{LanguageError, digest};
use crate::base::config::environment::{Environment, read};
use crate::base::config::{hints, text};
use std::sync::Arc;

/// Levels of arrays and tables. Values are dropped and printed recursively, one stack frame for
/// each level.
pub(crate) const MAX_DEPTH: usize = 500;
/// Levels of includes; a file that includes itself ends here.
pub(crate) const MAX_INCLUDE_DEPTH: usize = 64;
/// Files read in all, as includes may double at each level.
pub(crate) const MAX_INCLUDED_FILES: usize = 10_000;
/// Bytes a configuration may have with its variables and includes expanded.
pub(crate) const MAX_EXPANDED_BYTES: u64 = 256 * 1024 * 1024;
/// Variables looked up in the environment in all, as those may refer to each other.
pub(crate) const MAX_ENVIRONMENT_LOOKUPS: usize = 100_000;

/// Reads and parses a configuration file. Returns its table and the digest of its content.
///
/// # Errors
/// [`LanguageError`] with the text operators know; a file that cannot be read is one.
pub fn parse_file(
    environment: &dyn Environment,
    path: &str,
) -> Result<(Table, String), LanguageError> {
    let text = read(environment, path).map_err(LanguageError::without_line)?;
    let table = Session::new(environment).parse_all(&text, path)?;
    let digest = digest::of(&table);
    Ok((table, digest))
}

/// Parses a configuration that comes from no file. Includes are relative to the working
/// directory.
///
/// # Errors
/// [`LanguageError`] with the text operators know.
pub fn parse_text(environment: &dyn Environment, text: &[u8]) -> Result<Table, LanguageError> {
    Session::new(environment).parse_all(text, "")
}

/// Whether values remember where they were read. Those from environment variables do not.
#[derive(Clone, Copy, PartialEq)]
enum Mode {
    Positions,
    Plain,
}

/// What is common to a file, the files it includes and the variables they refer to.
struct Session<'e> {
    environment: &'e dyn Environment,
    include_depth: usize,
    included_files: usize,
    environment_lookups: usize,
    /// Environment variables being resolved, outermost first.
    resolving: Vec<String>,
    /// A variable could not be resolved, which ends the parsing.
    unresolved: bool,
    /// What to do about the error that ended it.
    hint: Option<String>,
}

/// A value that may be a scalar, and how it is written if it is one that is no text.
type Scalar = (Kind, Option<Arc<[u8]>>);

/// A container that is not complete yet.
enum Frame {
    Table(Table),
    Array(Array),
}

/// The text being parsed.
struct Source<'s> {
    file: Arc<str>,
    directory: &'s str,
    mode: Mode,
    /// Never empty: the first frame is the result.
    frames: Vec<Frame>,
    keys: Vec<(String, Option<Position>)>,
    /// Where the frames but the first were opened.
    opened: Vec<Opened>,
    /// The first that was closed further left than it was opened: a bracket is missing in it.
    misaligned: Option<Opened>,
}

/// Where a table or an array begins.
struct Opened {
    bracket: char,
    key: String,
    line: usize,
    /// Of the first key on its line.
    column: usize,
}

impl<'e> Session<'e> {
    fn new(environment: &'e dyn Environment) -> Session<'e> {
        Session {
            environment,
            include_depth: 0,
            included_files: 0,
            environment_lookups: 0,
            resolving: Vec::new(),
            unresolved: false,
            hint: None,
        }
    }

    fn parse_all(&mut self, text: &[u8], file: &str) -> Result<Table, LanguageError> {
        let parsed = self.parse(text, file, Mode::Positions);
        parsed.map_err(|error| LanguageError { hint: self.hint.take(), ..error })
    }

    fn parse(&mut self, text: &[u8], file: &str, mode: Mode) -> Result<Table, LanguageError> {
        let directory = text::directory_of(file);
        let mut source = Source {
            file: file.into(),
            directory: &directory,
            mode,
            frames: vec![Frame::Table(Table::default())],
            keys: Vec::new(),
            opened: Vec::new(),
            misaligned: None,
        };
        let mut lexer = Lexer::new(text);
        // The key just read, until something follows it.
        let mut dangling: Option<Vec<u8>> = None;
        loop {
            let item = lexer.next_item().map_err(|LexerError { line, began, reason }| {
                if mode == Mode::Positions && self.hint.is_none() {
                    let syntax = || hints::syntax(&reason, line, began);
                    self.hint = source.unclosed(&reason).or_else(syntax);
                }
                LanguageError::new(format!("Parse error on line {line}: '{reason}'"), line)
            })?;
            if item.kind == ItemKind::End {
                // A superfluous closing brace at the end of the file looks like a key.
                if dangling.is_some_and(|key| key != b"}") {
                    let Item { line, column, .. } = item;
                    let text = format!("config is invalid ({file}:{line}:{column})");
                    return Err(LanguageError::new(text, line));
                }
                return Ok(source.finish());
            }
            dangling = (item.kind == ItemKind::Key).then(|| item.text.clone());
            let line = item.line;
            self.item(&mut source, item).map_err(|text| LanguageError::new(text, line))?;
        }
    }

    fn item(&mut self, source: &mut Source<'_>, item: Item) -> Result<(), String> {
        let text = String::from_utf8_lossy(&item.text);
        match item.kind {
            ItemKind::End => {}
            ItemKind::Key => {
                let position = source.position(&item);
                source.keys.push((text.into_owned(), position));
            }
            ItemKind::TableStart => source.open(Frame::Table(Table::default()), &item)?,
            ItemKind::ArrayStart => source.open(Frame::Array(Array::default()), &item)?,
            ItemKind::TableEnd | ItemKind::ArrayEnd => source.close(&item)?,
            ItemKind::String => {
                let kind = Kind::String(item.text.as_slice().into());
                source.add(&item, kind, None)?;
            }
            ItemKind::Bool => {
                let on = [b"true".as_slice(), b"yes", b"on"]
                    .iter()
                    .any(|word| item.text.eq_ignore_ascii_case(word));
                source.add_scalar(&item, Some(Kind::Bool(on)))?;
            }
            ItemKind::Integer => source.add_scalar(&item, integer(&text).map(Kind::Integer))?,
            ItemKind::Float => source.add_scalar(&item, float(&text).map(Kind::Float))?,
            ItemKind::Datetime => {
                source.add_scalar(&item, Datetime::parse(&text).map(Kind::Datetime))?;
            }
            ItemKind::Variable => self.variable(source, &item)?,
            ItemKind::Include => {
                self.include(source, &text)?;
                source.check_extent(item.line)?;
            }
        }
        Ok(())
    }

    fn variable(&mut self, source: &mut Source<'_>, item: &Item) -> Result<(), String> {
        let name = String::from_utf8_lossy(&item.text);
        // A password hash does not need quotes.
        if ["2a$", "2b$", "2x$", "2y$"].iter().any(|kind| name.starts_with(kind)) {
            return source.add(item, Kind::String(format!("${name}").as_bytes().into()), None);
        }
        if let Some(definition) = source.definition(&name) {
            definition.used_as_variable = true;
            let (kind, written) = (definition.kind.clone(), definition.written.clone());
            return source.add(item, kind, written);
        }
        let line = item.line;
        let found = self.environment_variable(&name).map_err(|error| {
            self.unresolved = true;
            format!("variable reference for '{name}' on line {line} could not be parsed: {error}")
        })?;
        let Some((kind, written)) = found else {
            self.unresolved = true;
            return Err(format!("variable reference for '{name}' on line {line} can not be found"));
        };
        source.add(item, kind, written)
    }

    /// The value of an environment variable: parsed as the value of a key, or its text where that
    /// is no value of the language, as passwords are.
    fn environment_variable(&mut self, name: &str) -> Result<Option<Scalar>, String> {
        if self.resolving.iter().any(|outer| outer == name) {
            return Err(format!("variable reference cycle for '{name}'"));
        }
        self.environment_lookups += 1;
        if self.environment_lookups > MAX_ENVIRONMENT_LOOKUPS
            || self.resolving.len() >= MAX_INCLUDE_DEPTH
        {
            return Err("too many variables".to_owned());
        }
        let Some(value) = self.environment.variable(name) else {
            return Ok(None);
        };
        self.resolving.push(name.to_owned());
        let line = [b"pk=".as_slice(), &value].concat();
        let parsed = self.parse(&line, "", Mode::Plain);
        self.resolving.pop();
        let text = value.trim_ascii();
        let as_text = || (Kind::String(text.into()), None);
        // Files are included by configurations, not by variables.
        let includes = text.split(u8::is_ascii_whitespace).next() == Some(b"include");
        let table = match parsed {
            Err(error) if self.unresolved || includes => return Err(error.to_string()),
            Err(_) => return Ok(Some(as_text())),
            Ok(table) => table,
        };
        Ok(Some(match table.get("pk") {
            Some(value) if table.len() == 1 && says_it_all(value, text) => {
                (value.kind.clone(), value.written.clone())
            }
            _ => as_text(),
        }))
    }

    fn include(&mut self, source: &mut Source<'_>, written: &str) -> Result<(), String> {
        let path = text::join_path(source.directory, written);
        let table = self
            .included(&path, source.mode)
            .map_err(|error| format!("error parsing include file '{written}', {error}"))?;
        if let Some(Frame::Table(into)) = source.frames.last_mut() {
            for (key, value) in table.iter() {
                into.insert(key.to_owned(), value.clone());
            }
        }
        Ok(())
    }

    fn included(&mut self, path: &str, mode: Mode) -> Result<Table, String> {
        self.included_files += 1;
        if self.included_files > MAX_INCLUDED_FILES {
            return Err("too many included files".to_owned());
        }
        if self.include_depth >= MAX_INCLUDE_DEPTH {
            return Err("includes are nested too deeply".to_owned());
        }
        let text = read(self.environment, path).map_err(|error| match mode {
            Mode::Positions => error,
            Mode::Plain => format!("error opening config file: {error}"),
        })?;
        self.include_depth += 1;
        let parsed = self.parse(&text, path, mode);
        self.include_depth -= 1;
        parsed.map_err(|error| error.to_string())
    }
}

impl Source<'_> {
    fn position(&self, item: &Item) -> Option<Position> {
        match self.mode {
            Mode::Positions => Some(Position {
                file: Arc::clone(&self.file),
                line: item.line,
                column: item.column,
            }),
            Mode::Plain => None,
        }
    }

    fn open(&mut self, frame: Frame, item: &Item) -> Result<(), String> {
        if self.frames.len() > MAX_DEPTH {
            return Err(too_deep(item.line));
        }
        let (key, column) = match self.keys.last() {
            Some((key, Some(position))) if position.line == item.line => {
                (key.clone(), position.column)
            }
            _ => (String::new(), item.column),
        };
        let outer = self.opened.last().filter(|outer| outer.line == item.line);
        self.opened.push(Opened {
            bracket: if matches!(frame, Frame::Table(_)) { '{' } else { '[' },
            key,
            line: item.line,
            column: outer.map_or(column, |outer| outer.column),
        });
        self.frames.push(frame);
        Ok(())
    }

    /// Which bracket is not closed, if that is why reading ended.
    fn unclosed(&self, reason: &str) -> Option<String> {
        // A string that does not end is another matter.
        if !reason.starts_with("Unexpected EOF processing") {
            return None;
        }
        let Opened { bracket, key, line, .. } = self.misaligned.as_ref().or(self.opened.last())?;
        let of = if key.is_empty() { String::new() } else { format!(" of \"{key}\"") };
        Some(format!("The \"{bracket}\"{of} on line {line} is not closed"))
    }

    fn close(&mut self, item: &Item) -> Result<(), String> {
        // The lexer closes only what it opened; the first frame stays.
        if self.frames.len() < 2 {
            return Ok(());
        }
        if let Some(opened) = self.opened.pop()
            && self.misaligned.is_none()
            && item.line > opened.line
            // The column is the one behind the bracket.
            && item.column <= opened.column
        {
            self.misaligned = Some(opened);
        }
        let kind = match self.frames.pop() {
            Some(Frame::Table(table)) => Kind::Table(Arc::new(table)),
            Some(Frame::Array(array)) => Kind::Array(Arc::new(array)),
            None => return Ok(()),
        };
        self.add(item, kind, None)
    }

    /// Puts a number, a time or a switch into the innermost container. What looks like one and is
    /// none, such as a number beyond all limits, is a string.
    fn add_scalar(&mut self, item: &Item, kind: Option<Kind>) -> Result<(), String> {
        let text: Arc<[u8]> = item.text.as_slice().into();
        match kind {
            Some(kind) => self.add(item, kind, Some(text)),
            None => self.add(item, Kind::String(text), None),
        }
    }

    /// Puts a value into the innermost container.
    fn add(&mut self, item: &Item, kind: Kind, written: Option<Arc<[u8]>>) -> Result<(), String> {
        let position = self.position(item);
        let mut value = Value { kind, written, position, used_as_variable: false };
        let extent = value.extent();
        if extent.depth.saturating_add(self.frames.len()) > MAX_DEPTH {
            return Err(too_deep(item.line));
        }
        match self.frames.last_mut() {
            Some(Frame::Array(array)) => array.push(value),
            Some(Frame::Table(table)) => {
                let Some((key, position)) = self.keys.pop() else {
                    let line = item.line;
                    return Err(format!("Parse error on line {line}: 'Value without a key.'"));
                };
                value.position = position;
                table.insert(key, value);
            }
            None => {}
        }
        self.check_extent(item.line)
    }

    fn check_extent(&self, line: usize) -> Result<(), String> {
        let bytes = match self.frames.last() {
            Some(Frame::Array(array)) => array.bytes(),
            Some(Frame::Table(table)) => table.bytes(),
            None => 0,
        };
        if bytes > MAX_EXPANDED_BYTES {
            return Err(format!("Parse error on line {line}: 'Values expand to too much data.'"));
        }
        Ok(())
    }

    /// The definition of a variable: the innermost table that has the key already.
    fn definition(&mut self, name: &str) -> Option<&mut Value> {
        self.frames.iter_mut().rev().find_map(|frame| match frame {
            Frame::Table(table) => table.get_mut(name),
            Frame::Array(_) => None,
        })
    }

    /// The outermost table. Containers that were not closed are dropped.
    fn finish(self) -> Table {
        match self.frames.into_iter().next() {
            Some(Frame::Table(table)) => table,
            _ => Table::default(),
        }
    }
}

/// Whether nothing of an environment variable's text is left out of the value read from it, but for
/// quotes, escapes and comments. A password `a,b` would be cut to `a`.
fn says_it_all(value: &Value, text: &[u8]) -> bool {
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

fn too_deep(line: usize) -> String {
    format!("Parse error on line {line}: 'Arrays and maps are nested too deeply.'")
}

/// A whole number with an optional size suffix.
fn integer(text: &str) -> Option<i64> {
    let end = text.find(|c: char| !c.is_ascii_digit() && c != '-').unwrap_or(text.len());
    let (digits, suffix) = text.split_at_checked(end)?;
    let number: i64 = digits.parse().ok()?;
    let suffix = suffix.to_ascii_lowercase();
    let mut letters = suffix.chars();
    let power = match letters.next() {
        None => return Some(number),
        Some('k') => 1,
        Some('m') => 2,
        Some('g') => 3,
        Some('t') => 4,
        Some('p') => 5,
        Some('e') => 6,
        Some(_) => return None,
    };
    let base: i64 = match letters.as_str() {
        "" => 1000,
        "b" | "i" | "ib" => 1024,
        _ => return None,
    };
    // The reference multiplies without looking at overflow, and so do its configurations.
    Some(number.wrapping_mul(base.wrapping_pow(power)))
}

fn float(text: &str) -> Option<f64> {
    text.parse().ok().filter(|number: &f64| number.is_finite())
}
