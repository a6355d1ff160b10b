//! Guesses from the indentation which bracket an operator forgot to close.

use super::cursor::Location;

/// The arrays and maps that are open in one text.
#[derive(Default)]
pub(super) struct Brackets {
    /// Outermost first.
    open: Vec<Bracket>,
    /// The first bracket that was closed further left than it was opened. The closing bracket was
    /// probably meant for the enclosing map or array.
    misaligned: Option<Bracket>,
}

struct Bracket {
    symbol: char,
    key: String,
    line: usize,
    indentation: usize,
}

impl Brackets {
    pub(super) fn depth(&self) -> usize {
        self.open.len()
    }

    /// Notes an opening bracket that ends at `at`, in the value of `key`.
    pub(super) fn open(&mut self, symbol: char, at: Location, key: Option<(&str, Location)>) {
        let (key, start) = key.filter(|(_, start)| start.line == at.line).unwrap_or(("", at));
        let indentation = match self.open.last() {
            Some(parent) if parent.line == at.line => parent.indentation,
            _ => start.column,
        };
        self.open.push(Bracket { symbol, key: key.to_owned(), line: at.line, indentation });
    }

    /// Notes a closing bracket that ends at `at`.
    pub(super) fn close(&mut self, at: Location) {
        if let Some(bracket) = self.open.pop()
            && at.line > bracket.line
            && at.column <= bracket.indentation
        {
            self.misaligned.get_or_insert(bracket);
        }
    }

    /// The hint for a text that ends too early.
    pub(super) fn unclosed(&self) -> Option<String> {
        let Bracket { symbol, key, line, .. } = self.misaligned.as_ref().or(self.open.last())?;
        let of = if key.is_empty() { String::new() } else { format!(" of \"{key}\"") };
        Some(format!("The \"{symbol}\"{of} on line {line} is not closed"))
    }
}
