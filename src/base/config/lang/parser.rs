//! A recursive descent parser for the nesting rules of docs/grammar.md: document, entry, map and
//! array.
//!
//! Each rule returns its value. Variables and includes are resolved where they occur, so the
//! reported error is the first in the text.

use super::brackets::Brackets;
use super::cursor::{Cursor, END, Location};
use super::error::{FoundChar, LanguageError, Mistake, Stop};
use super::loader::{Loader, MAX_DEPTH, MAX_EXPANDED_BYTES};
use super::lookalike::Lookalike;
use super::token::{self, EntryHead, Key, Scalar};
use super::value::{Array, Kind, Position, Table, Value};
use crate::config::literal;
use crate::files::UNDECODABLE;
use std::mem;
use std::sync::Arc;

/// Parses one text, which comes from `file` unless that is empty.
pub(super) fn parse(
    loader: &mut Loader<'_>,
    text: &[u8],
    file: &str,
) -> Result<Table, LanguageError> {
    let mut parser = Parser {
        loader,
        file: file.into(),
        cursor: Cursor::new(text),
        table: Table::default(),
        enclosing: Vec::new(),
        waiting_keys: Vec::new(),
        brackets: Brackets::default(),
    };

    let error = match parser.document() {
        Ok(()) | Err(Stop::Truncated(_)) => return Ok(parser.table),
        Err(Stop::Failed(error)) => *error,
        Err(Stop::Syntax(mistake)) => {
            mistake.report(parser.cursor.line(), parser.brackets.unclosed())
        }
    };
    let advice =
        "The file has zero bytes, as UTF-16 without a byte order mark does: save it as UTF-8";
    Err(error.with_hint(text.contains(&0).then(|| advice.to_owned())))
}

struct Parser<'p, 'e> {
    loader: &'p mut Loader<'e>,
    file: Arc<str>,
    cursor: Cursor<'p>,
    /// The entries so far of the innermost open map, or of the document.
    table: Table,
    /// The tables around `table`, outermost first. Variables are looked up in them too.
    enclosing: Vec<Table>,
    /// The keys that have no value yet. A value goes to the last one.
    waiting_keys: Vec<Key>,
    brackets: Brackets,
}

impl<'p> Parser<'p, '_> {
    fn document(&mut self) -> Result<(), Stop> {
        // At the top level, braces without a key only group entries and create no map. A count of
        // the open braces is therefore sufficient.
        let mut open_groups = 0_usize;
        loop {
            token::skip_gap(&mut self.cursor);
            if self.cursor.is_at_end() {
                return Ok(());
            }

            if self.cursor.eat("{") {
                open_groups += 1;
            } else if open_groups > 0 && self.cursor.eat("}") {
                open_groups -= 1;
                if open_groups > 0 {
                    self.inner_group_end()?;
                }
            } else {
                self.top_entry()?;
                self.top_entry_end(open_groups > 0)?;
            }
        }
    }

    fn top_entry(&mut self) -> Result<(), Stop> {
        let key = match self.head(token::top_head)? {
            EntryHead::Include(path) => return self.include(&path),
            EntryHead::Key(key) => key,
        };
        self.waiting_keys.push(key);

        self.cursor.take_while(char::is_whitespace);
        if self.cursor.peek() == END {
            return Err(self.end_after_key(self.cursor.location()));
        }
        self.cursor.eat("=:");
        token::skip_blanks(&mut self.cursor);

        let value = self.value(false)?;
        self.assign(value)
    }

    fn top_entry_end(&mut self, in_group: bool) -> Result<(), Mistake> {
        let had_comment = self.skip_to_separator(" \t/");
        let has_ended = if in_group {
            self.cursor.eat("\r\n,;") || self.cursor.peek() == '}'
        } else {
            had_comment || self.cursor.eat("\r\n,;}\0")
        };
        if has_ended {
            return Ok(());
        }

        let level = if in_group { "block" } else { "top" };
        Err(Mistake::AfterEntry(level, FoundChar(self.cursor.take())))
    }

    fn inner_group_end(&mut self) -> Result<(), Mistake> {
        let had_comment = self.skip_to_separator(" \t\r\n/");
        if had_comment || self.cursor.eat(",;") || self.cursor.peek() == '}' {
            return Ok(());
        }
        Err(Mistake::AfterGroup(FoundChar(self.cursor.take())))
    }

    /// Skips characters of `padding` and then one comment. Says whether there was a comment.
    fn skip_to_separator(&mut self, padding: &str) -> bool {
        while !token::skip_comment(&mut self.cursor) {
            if !self.cursor.eat(padding) {
                return false;
            }
        }
        true
    }

    fn value(&mut self, in_array: bool) -> Result<Value, Stop> {
        let rule = match self.cursor.peek() {
            '{' => Self::map,
            '[' => Self::array,
            _ => return self.scalar(in_array),
        };
        self.open_bracket()?;
        let kind = rule(self);
        self.loader.ascend();
        kind.and_then(|kind| self.close_bracket(kind))
    }

    fn open_bracket(&mut self) -> Result<(), Mistake> {
        let symbol = self.cursor.take();
        let key = self.waiting_keys.last().map(|key| (key.name.as_str(), key.at));
        self.brackets.open(symbol, self.cursor.location(), key);
        self.loader.descend()
    }

    /// The value of the map or array whose closing bracket was just taken.
    fn close_bracket(&mut self, kind: Kind) -> Result<Value, Stop> {
        let at = self.cursor.location();
        self.brackets.close(at);
        self.located(Value::new(kind), at)
    }

    fn array(&mut self) -> Result<Kind, Stop> {
        let mut array = Array::default();
        while !self.is_closed_by("]") {
            if self.cursor.eat(",/") {
                return Err(Mistake::NoValueInArray.into());
            }
            array.push(self.value(true)?);
            check_size(array.bytes())?;
            self.separator("\r\n,/", ']').map_err(Mistake::AfterElement)?;
        }
        Ok(Kind::Array(Arc::new(array)))
    }

    fn map(&mut self) -> Result<Kind, Stop> {
        self.enclosing.push(mem::take(&mut self.table));
        let outcome = self.map_entries();
        // Do this on failure too, because a truncated document keeps its complete entries.
        let parent = self.enclosing.pop().expect("each map removes only the table that it added");
        let table = mem::replace(&mut self.table, parent);
        outcome.map(|()| Kind::Table(Arc::new(table)))
    }

    fn map_entries(&mut self) -> Result<(), Stop> {
        while !self.is_closed_by("}") {
            match self.head(|cursor| Ok(token::map_head(cursor)?))? {
                EntryHead::Include(path) => self.include(&path)?,
                EntryHead::Key(key) => self.map_entry(key)?,
            }
            self.separator("\r\n,;/", '}').map_err(Mistake::AfterMapEntry)?;
        }
        Ok(())
    }

    fn map_entry(&mut self, key: Key) -> Result<(), Stop> {
        self.waiting_keys.push(key);
        self.cursor.take_while(char::is_whitespace);
        self.cursor.eat("=:");
        self.cursor.take_while(char::is_whitespace);

        match self.cursor.peek() {
            ',' => Err(Mistake::NoValueInMap.into()),
            // The map ends directly after the key. As in the Go server, the key stays in
            // `waiting_keys`, and gets this map as its value.
            '}' => Ok(()),
            _ => self.value(false).and_then(|value| self.assign(value)),
        }
    }

    /// Moves to the next member of a map or an array, or past `bracket` if there is none.
    fn is_closed_by(&mut self, bracket: &str) -> bool {
        token::skip_gap(&mut self.cursor);
        self.cursor.eat(bracket)
    }

    /// Takes one of `separators`, which may be left out before `bracket`.
    fn separator(&mut self, separators: &str, bracket: char) -> Result<(), FoundChar> {
        self.skip_to_separator(" \t");
        if self.cursor.eat(separators) || self.cursor.peek() == bracket {
            return Ok(());
        }
        Err(FoundChar(self.cursor.take()))
    }

    fn scalar(&mut self, in_array: bool) -> Result<Value, Stop> {
        let start = self.cursor;
        let (scalar, at) = match token::scalar(&mut self.cursor, in_array) {
            Err(Stop::Truncated(at)) if !in_array => return Err(self.end_after_key(at)),
            outcome => outcome?,
        };
        self.check_token(start)?;
        let value = match scalar {
            Scalar::String(text) => self.string(text, start, in_array)?,
            Scalar::Literal(kind, text) => Value { written: Some(text.into()), ..Value::new(kind) },
            Scalar::Variable(name) => self.variable(&String::from_utf8_lossy(name))?,
        };
        self.located(value, at)
    }

    /// Reads the beginning of an entry with `rule`.
    fn head(
        &mut self,
        rule: fn(&mut Cursor<'p>) -> Result<EntryHead, Stop>,
    ) -> Result<EntryHead, Stop> {
        let start = self.cursor;
        let head = rule(&mut self.cursor)?;
        self.check_token(start)?;
        Ok(head)
    }

    /// Refuses the characters in the token from `start` that nobody means to be there, and notes a
    /// form that the Go server does not have.
    fn check_token(&mut self, start: Cursor<'p>) -> Result<(), Stop> {
        if let Some(novelty) = self.cursor.novelty.take() {
            let position = self.position(start.location());
            self.loader.note(novelty, position);
        }
        let written = self.cursor.since(start);
        // No editor has touched the text of an environment variable.
        if written.is_ascii() || self.loader.is_in_variable() {
            return Ok(());
        }

        let written = String::from_utf8_lossy(written);
        let file = Arc::clone(&self.file);
        let is_quoted = written.starts_with('(')
            || written.ends_with(['"', '\''])
                && !written.starts_with(|c| Lookalike::of(c).is_some());
        let mistake = match Lookalike::in_word(&written) {
            _ if written.contains(UNDECODABLE) => Mistake::Undecodable { file },
            Some(found) if !is_quoted => Mistake::Lookalike { found, file },
            _ => return Ok(()),
        };
        let directory = written.trim_matches(['"', '\'']);
        let store = literal::existing_store(self.loader.environment(), directory);
        Err(mistake.report(self.cursor.line(), None).with_hint(store).into())
    }

    /// The value of the string that was read from `start`.
    fn string(&self, text: Vec<u8>, start: Cursor<'p>, in_array: bool) -> Result<Value, Mistake> {
        let mut value = Value::new(Kind::String(text.into()));
        value.spelling.is_quoted = matches!(start.peek(), '"' | '\'' | '(');
        value.spelling.is_literal = start.peek() == '\'';
        if value.spelling.is_literal || self.loader.is_in_variable() {
            return Ok(value);
        }

        let written = String::from_utf8_lossy(self.cursor.since(start));
        // The closing brace of `${NAME}` ends a word. If the text can go on after that brace, the
        // type of the key decides whether the word is refused.
        let mut ahead = self.cursor;
        if !value.spelling.is_quoted
            && ahead.eat("}")
            && let Some((_, name)) = written.rsplit_once("${")
        {
            if in_array || !ahead.eat(" \t\r\n,;}\0") {
                let (name, file) = (name.into(), Arc::clone(&self.file));
                return Err(Mistake::Placeholder { name, file });
            }
            value.spelling.placeholder = Some(Arc::new(name.to_owned()));
            return Ok(value);
        }

        let is_defined = |name: &str| {
            self.enclosing.iter().chain([&self.table]).any(|table| table.get(name).is_some())
                || self.loader.environment().variable(name).is_some()
        };
        let placeholder = literal::placeholder(written.trim_start_matches('"'), is_defined);
        value.spelling.placeholder = placeholder.map(|name| Arc::new(name.to_owned()));
        Ok(value)
    }

    fn variable(&mut self, name: &str) -> Result<Value, LanguageError> {
        // A bcrypt hash does not need quotes.
        if literal::begins_bcrypt_hash(name) {
            return Ok(Value::new(Kind::String(format!("${name}").as_bytes().into())));
        }

        let scopes = self.enclosing.iter_mut().chain([&mut self.table]);
        match scopes.rev().find_map(|table| table.get_mut(name)) {
            Some(definition) => {
                definition.used_as_variable = true;
                Ok(definition.clone())
            }
            None => self.loader.variable(name, self.cursor.line()),
        }
    }

    fn include(&mut self, path: &str) -> Result<(), Stop> {
        let included = self.loader.include(path, &self.file, self.cursor.line())?;
        self.table.append(included);
        check_size(self.table.bytes())
    }

    /// Sets the position of `value` to `at`, regardless of where it was defined.
    fn located(&self, value: Value, at: Location) -> Result<Value, Stop> {
        // Check the depth again, because a value from a variable can be nested although this text
        // has no brackets for it.
        if value.extent().depth + self.brackets.depth() >= MAX_DEPTH {
            return Err(Mistake::TooDeep.into());
        }
        Ok(Value { position: self.position(at), used_as_variable: false, ..value })
    }

    fn assign(&mut self, mut value: Value) -> Result<(), Stop> {
        let key = self.waiting_keys.pop().expect("an entry adds its key before it reads a value");
        value.position = self.position(key.at);
        self.table.insert(key.name, value);
        check_size(self.table.bytes())
    }

    /// Returns the result for a text that ends between a key and its value.
    fn end_after_key(&self, at: Location) -> Stop {
        // One extra closing brace is read as a key, and is tolerated.
        if self.waiting_keys.last().is_some_and(|key| key.name == "}") {
            return Stop::Truncated(at);
        }
        let text = format!("config is invalid ({}:{}:{})", self.file, at.line, at.column);
        LanguageError::new(text, at.line).into()
    }

    fn position(&self, Location { line, column }: Location) -> Option<Position> {
        if self.loader.is_in_variable() {
            return None;
        }
        Some(Position { file: Arc::clone(&self.file), line, column })
    }
}

fn check_size(bytes: u64) -> Result<(), Stop> {
    if bytes > MAX_EXPANDED_BYTES { Err(Mistake::TooLarge.into()) } else { Ok(()) }
}
