//! Characters that word processors and web pages put in the place of quotes and blanks. Outside of
//! quotes they would become part of a key or a value without anybody seeing it.

use std::fmt;

/// A character that looks like syntax, or like nothing.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Lookalike(char);

impl Lookalike {
    /// Finds such a character in a key or a value that has no quotes.
    pub(super) fn in_word(word: &str) -> Option<Lookalike> {
        let ends = word.chars().take(1).chain(word.chars().next_back());
        let quotes = ends.filter(|c| is_quote(*c));
        quotes.chain(word.chars().filter(|c| is_blank(*c))).next().map(Lookalike)
    }

    /// Finds a character that makes a subject differ from what its reader sees, even within quotes.
    pub(crate) fn in_subject(subject: &str) -> Option<Lookalike> {
        let backtick = (subject.starts_with('`') && subject.ends_with('`')).then_some('`');
        backtick.or_else(|| subject.chars().find(|c| is_blank(*c))).map(Lookalike)
    }

    /// Returns `c` if it is such a character.
    pub(super) fn of(c: char) -> Option<Lookalike> {
        (is_quote(c) || is_blank(c)).then_some(Lookalike(c))
    }

    pub(super) fn advice(self) -> String {
        let fix = if is_quote(self.0) {
            "Write a straight quote: \""
        } else {
            "Write a plain space, or nothing"
        };
        format!("{fix}. If the character is meant, put the whole text in straight quotes")
    }
}

impl fmt::Display for Lookalike {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let name = match self.0 {
            '\u{a0}' | '\u{202f}' => "no-break space",
            '`' => "backtick",
            '\u{feff}' => "byte order mark",
            c if is_quote(c) => "typographic quote",
            c if c.is_whitespace() => "typographic space",
            _ => "invisible character",
        };
        write!(f, "{name} U+{:04X}", u32::from(self.0))
    }
}

fn is_quote(c: char) -> bool {
    matches!(c, '\u{2018}'..='\u{201f}' | '«' | '»' | '‹' | '›' | '\u{ff02}' | '\u{ff07}')
}

fn is_blank(c: char) -> bool {
    let is_invisible = matches!(
        c,
        '\u{ad}' | '\u{200b}' | '\u{200e}' | '\u{200f}' | '\u{202a}'
            ..='\u{202e}' | '\u{2060}' | '\u{feff}'
    );
    is_invisible || (c.is_whitespace() && !c.is_ascii())
}
