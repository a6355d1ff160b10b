//! A reading position in a configuration text.

use super::loader::Novelty;

/// The character that a cursor sees at the end of the text. A zero byte looks the same.
pub(super) const END: char = '\0';

/// A position in a text that need not be UTF-8. The cursor only moves forward. To look ahead or to
/// remember a position, copy the cursor.
#[derive(Clone, Copy)]
pub(super) struct Cursor<'t> {
    rest: &'t [u8],
    line: usize,
    column: usize,
    /// The last form that was read and that the Go server reads differently, until the parser
    /// takes it.
    pub novelty: Option<Novelty>,
}

/// A line and a column, counted as in [`super::Position`].
#[derive(Clone, Copy)]
pub(super) struct Location {
    pub line: usize,
    pub column: usize,
}

impl<'t> Cursor<'t> {
    pub(super) fn new(text: &'t [u8]) -> Cursor<'t> {
        Cursor { rest: text, line: 1, column: 0, novelty: None }
    }

    pub(super) fn line(&self) -> usize {
        self.line
    }

    pub(super) fn location(&self) -> Location {
        Location { line: self.line, column: self.column }
    }

    /// Returns the location that error messages report for the token from `start` to the cursor,
    /// whose content has `length` bytes. To match the Go server, this is the token's last line, and
    /// its first column plus the number of bytes removed by decoding.
    pub(super) fn locate(&self, start: Cursor<'t>, length: usize) -> Location {
        let saved = self.since(start).len().saturating_sub(length);
        Location { line: self.line, column: start.column + saved }
    }

    /// The text from `start` to here.
    pub(super) fn since(&self, start: Cursor<'t>) -> &'t [u8] {
        let length = start.rest.len().saturating_sub(self.rest.len());
        start.rest.split_at(length).0
    }

    pub(super) fn is_at_end(&self) -> bool {
        self.rest.is_empty()
    }

    pub(super) fn starts_with(&self, text: &str) -> bool {
        self.rest.starts_with(text.as_bytes())
    }

    pub(super) fn peek(&self) -> char {
        self.decode().0
    }

    /// Returns the next character and moves past it.
    pub(super) fn take(&mut self) -> char {
        let (c, width) = self.decode();
        self.rest = self.rest.split_at(width).1;
        self.column += width;
        if c == '\n' {
            self.line += 1;
            self.column = 1;
        }
        c
    }

    /// Takes the next character if it is one of `set`.
    pub(super) fn eat(&mut self, set: &str) -> bool {
        let is_wanted = set.contains(self.peek());
        if is_wanted {
            self.take();
        }
        is_wanted
    }

    /// Consumes characters while the predicate accepts them, but never consumes [`END`].
    pub(super) fn take_while(&mut self, is_wanted: impl Fn(char) -> bool) -> &'t [u8] {
        let start = *self;
        while self.peek() != END && is_wanted(self.peek()) {
            self.take();
        }
        self.since(start)
    }

    /// Takes the characters before the first of `set`, or before [`END`].
    pub(super) fn take_until(&mut self, set: &str) -> &'t [u8] {
        self.take_while(|c| !set.contains(c))
    }

    /// The next character and its length. A byte that is not UTF-8 is a character of its own.
    fn decode(&self) -> (char, usize) {
        if let Some(byte) = self.rest.first()
            && byte.is_ascii()
        {
            return (char::from(*byte), 1);
        }
        let head = self.rest.get(..4).unwrap_or(self.rest);
        match head.utf8_chunks().next().map(|chunk| chunk.valid().chars().next()) {
            Some(Some(c)) => (c, c.len_utf8()),
            Some(None) => (char::REPLACEMENT_CHARACTER, 1),
            None => (END, 0),
        }
    }
}
