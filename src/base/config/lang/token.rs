//! The rules of docs/grammar.md that do not nest: space, keys, paths and scalars.
//!
//! The meaning of a character depends on its context, so there is no separate token stream. The
//! parser calls the function for the token that it expects.

use super::cursor::{Cursor, END, Location};
use super::error::{FoundChar, Mistake, Stop};
use super::loader::Novelty;
use super::number;
use super::value::Kind;

pub(super) fn skip_blanks(cursor: &mut Cursor<'_>) {
    cursor.take_while(|c| c == ' ' || c == '\t');
}

/// Skips a comment but not its newline, and says whether there was one.
pub(super) fn skip_comment(cursor: &mut Cursor<'_>) -> bool {
    let is_comment = cursor.starts_with("#") || cursor.starts_with("//");
    if is_comment {
        cursor.take_until("\r\n");
    }
    is_comment
}

/// Skips white space and comments.
pub(super) fn skip_gap(cursor: &mut Cursor<'_>) {
    cursor.take_while(char::is_whitespace);
    while skip_comment(cursor) {
        cursor.take_while(char::is_whitespace);
    }
}

/// The name of an entry.
pub(super) struct Key {
    pub name: String,
    pub at: Location,
}

/// The first token of an entry.
pub(super) enum EntryHead {
    Key(Key),
    /// The keyword `include`, with its path.
    Include(String),
}

/// Reads the beginning of an entry outside of maps.
pub(super) fn top_head(cursor: &mut Cursor<'_>) -> Result<EntryHead, Stop> {
    let first_line = cursor.line();
    match cursor.peek() {
        '/' | END => Err(Mistake::Unfinished { first_line }.into()),
        c @ ('=' | ':') => Err(Mistake::NoKey(c).into()),
        '"' | '\'' => match quoted_key(cursor) {
            (key, true) => Ok(EntryHead::Key(key)),
            (key, false) if key.name.is_empty() => Err(Stop::Truncated(key.at)),
            (_, false) => Err(Mistake::Unfinished { first_line }.into()),
        },
        _ => Ok(bare_head(cursor)?),
    }
}

/// Reads the beginning of an entry in a map.
pub(super) fn map_head(cursor: &mut Cursor<'_>) -> Result<EntryHead, Mistake> {
    match cursor.peek() {
        END => Err(Mistake::EndInside("map")),
        ']' => Err(Mistake::BracketInMap),
        c @ ('=' | ':') => Err(Mistake::NoKeyInMap(c)),
        quote @ ('"' | '\'') => match quoted_key(cursor) {
            (key, true) => Ok(EntryHead::Key(key)),
            (_, false) if quote == '"' => Err(Mistake::EndInside("double quoted map key")),
            (_, false) => Err(Mistake::EndInside("quoted map key")),
        },
        _ => {
            cursor.eat("/");
            match bare_head(cursor)? {
                EntryHead::Key(_) if cursor.peek() == END => Err(Mistake::EndInside("map key")),
                head => Ok(head),
            }
        }
    }
}

/// Returns the key that begins with the next character, a quote, and whether the quote is closed.
fn quoted_key(cursor: &mut Cursor<'_>) -> (Key, bool) {
    let quote = cursor.take();
    let start = *cursor;
    cursor.take_while(|c| c != quote);
    let mut key = key_between(start, *cursor);
    if quote == '"' && key.name.contains('\\') {
        let decoded = decode_key(&key.name);
        if decoded != key.name {
            cursor.novelty = Some(Novelty::EscapeInKey);
            key.name = decoded;
        }
    }
    (key, cursor.take() == quote)
}

/// Decodes the escapes that only JSON has. Any other backslash in a key stands for itself.
fn decode_key(written: &str) -> String {
    let mut cursor = Cursor::new(written.as_bytes());
    let mut name = String::new();
    while !cursor.is_at_end() {
        if cursor.starts_with("\\\\") {
            name.extend([cursor.take(), cursor.take()]);
        } else {
            name.push(json_escape(&mut cursor).unwrap_or_else(|| cursor.take()));
        }
    }
    name
}

/// Reads `\/`, `\uXXXX` or a surrogate pair, if one is next.
fn json_escape(cursor: &mut Cursor<'_>) -> Option<char> {
    let mut end = *cursor;
    let c = if end.starts_with("\\/") {
        end.take();
        end.take()
    } else {
        let units = std::iter::from_fn(|| {
            let has_prefix = end.eat("\\") && end.eat("u");
            let unit = (0..4).try_fold(0, |unit, _| Some(unit * 16 + end.take().to_digit(16)?));
            u16::try_from(unit.filter(|_| has_prefix)?).ok()
        });
        char::decode_utf16(units).next()?.ok()?
    };
    *cursor = end;
    Some(c)
}

/// Returns whether a bracket is next that opens the value of the key before it. In `a{1}` and
/// `a{{b}}`, the brackets are part of the key.
fn opens_value(mut ahead: Cursor<'_>) -> bool {
    if ahead.starts_with("{{") || !ahead.eat("{[") {
        return false;
    }
    let inner = ahead.take_while(|c| !c.is_whitespace() && !"=:{}[]".contains(c));
    inner.is_empty() || !ahead.eat("}]")
}

fn bare_head(cursor: &mut Cursor<'_>) -> Result<EntryHead, Mistake> {
    let start = *cursor;
    let is_name = |c: char| c.is_alphanumeric() || "_-$".contains(c);
    if cursor.take_while(is_name).is_empty() {
        cursor.take();
    } else if opens_value(*cursor) {
        cursor.novelty = Some(Novelty::BracketAfterKey);
        return Ok(EntryHead::Key(key_between(start, *cursor)));
    }
    cursor.take_while(|c| !c.is_whitespace() && c != '=' && c != ':');
    let key = key_between(start, *cursor);

    if key.name.eq_ignore_ascii_case("include") && cursor.peek().is_whitespace() {
        skip_blanks(cursor);
        return Ok(EntryHead::Include(String::from_utf8_lossy(path(cursor)?).into_owned()));
    }
    Ok(EntryHead::Key(key))
}

fn key_between(start: Cursor<'_>, end: Cursor<'_>) -> Key {
    let name = end.since(start);
    Key { name: String::from_utf8_lossy(name).into_owned(), at: end.locate(start, name.len()) }
}

fn path<'t>(cursor: &mut Cursor<'t>) -> Result<&'t [u8], Mistake> {
    for (quote, style) in [("'", "quoted"), ("\"", "double quoted")] {
        if cursor.eat(quote) {
            let path = cursor.take_until(quote);
            return if cursor.eat(quote) { Ok(path) } else { Err(Mistake::EndInPath(style)) };
        }
    }

    let found = match cursor.peek() {
        '\r' | '\n' => "new line",
        '\\' => "escape sequence",
        '(' => "start of a block",
        '[' => "start of an array",
        '{' => "start of a map",
        c if c == '-' || number::is_digit(c) => "start of a number",
        _ => {
            let path = cursor.take_until(" \t\r\n;}'");
            cursor.eat("'");
            return Ok(path);
        }
    };
    cursor.take();
    Err(Mistake::NoPath(found))
}

/// A value that is neither an array nor a map.
pub(super) enum Scalar<'t> {
    String(Vec<u8>),
    /// A number or a boolean, and how it is written.
    Literal(Kind, &'t [u8]),
    /// The name of a variable, without the dollar sign.
    Variable(&'t [u8]),
}

/// Reads a scalar, and returns it with the location that messages give for it.
pub(super) fn scalar<'t>(
    cursor: &mut Cursor<'t>,
    in_array: bool,
) -> Result<(Scalar<'t>, Location), Stop> {
    if cursor.eat("\r\n") {
        return Err(Mistake::NoValue.into());
    }
    if matches!(cursor.peek(), '"' | '\'') {
        return quoted(cursor);
    }
    if cursor.eat("(") {
        return Ok(block(cursor)?);
    }

    let start = *cursor;
    if let Some(text) = number::read_spaced(cursor) {
        cursor.novelty = Some(Novelty::BlankBeforeUnit);
        return Ok((Scalar::String(text.to_vec()), start.location()));
    }
    number::refuse_incomplete(cursor)?;
    let scalar = match number::read(cursor, in_array) {
        Some(Kind::String(text)) => Scalar::String(text.to_vec()),
        Some(kind) => Scalar::Literal(kind, cursor.since(start)),
        None => return Ok(word(cursor)?),
    };
    Ok((scalar, start.location()))
}

fn quoted<'t>(cursor: &mut Cursor<'t>) -> Result<(Scalar<'t>, Location), Stop> {
    let quote = cursor.take();
    let start = *cursor;
    let mut text = Vec::new();
    let tail = match quote {
        '"' => unescape_quoted(cursor, &mut text)?,
        _ => cursor.take_until("'"),
    };
    text.extend_from_slice(tail);
    let at = cursor.locate(start, text.len());

    if tail.is_empty() && cursor.is_at_end() {
        return Err(Stop::Truncated(at));
    }
    if cursor.take() != quote {
        return Err(Mistake::Unfinished { first_line: start.line() }.into());
    }
    Ok((Scalar::String(text), at))
}

/// Reads the lines after an opening parenthesis, up to a line that contains only the closing
/// parenthesis.
fn block<'t>(cursor: &mut Cursor<'t>) -> Result<(Scalar<'t>, Location), Mistake> {
    let start = *cursor;
    loop {
        cursor.take_until("\n");
        if !cursor.eat("\n") {
            return Err(Mistake::EndInside("block"));
        }

        let line_start = *cursor;
        if cursor.eat(")") && matches!(cursor.peek(), '\n' | END) {
            // If the parenthesis is the last byte of the text, the Go server includes it in the
            // string.
            let end = if cursor.is_at_end() { *cursor } else { line_start };
            let text = end.since(start);
            return Ok((Scalar::String(text.to_vec()), end.locate(start, text.len())));
        }
    }
}

/// Reads a word that is not a number: a boolean, a variable or a string.
fn word<'t>(cursor: &mut Cursor<'t>) -> Result<(Scalar<'t>, Location), Mistake> {
    let start = *cursor;
    // If the word begins with digits, the next character is taken literally, even if it is a
    // delimiter or a backslash.
    if number::digits(cursor) {
        cursor.take();
    }
    let mut text = cursor.since(start).to_vec();
    let tail = unescape(cursor, " \t\r\n,;]}'", &mut text)?;
    text.extend_from_slice(tail);

    let written = cursor.since(start);
    let at = cursor.locate(start, text.len());
    if cursor.eat("'") || text != written {
        return Ok((Scalar::String(text), at));
    }
    if let Some(name) = written.strip_prefix(b"$") {
        return Ok((Scalar::Variable(name), cursor.locate(start, name.len())));
    }

    let scalar = match written.to_ascii_lowercase().as_slice() {
        b"true" | b"yes" | b"on" => Scalar::Literal(Kind::Bool(true), written),
        b"false" | b"no" | b"off" => Scalar::Literal(Kind::Bool(false), written),
        _ => Scalar::String(text),
    };
    Ok((scalar, at))
}

/// Reads up to one of `delimiters`. Decodes the text through its last escape into `decoded`, and
/// returns the rest.
fn unescape<'t>(
    cursor: &mut Cursor<'t>,
    delimiters: &str,
    decoded: &mut Vec<u8>,
) -> Result<&'t [u8], Mistake> {
    loop {
        let plain = cursor.take_while(|c| c != '\\' && !delimiters.contains(c));
        if cursor.peek() != '\\' {
            return Ok(plain);
        }
        decoded.extend_from_slice(plain);
        decoded.push(escape(cursor)?);
    }
}

/// Like [`unescape`], up to a double quote, and also with the escapes of JSON. A word does not have
/// those, because a password from the environment must keep its backslashes.
fn unescape_quoted<'t>(
    cursor: &mut Cursor<'t>,
    decoded: &mut Vec<u8>,
) -> Result<&'t [u8], Mistake> {
    loop {
        let plain = cursor.take_until("\\\"");
        if cursor.peek() != '\\' {
            return Ok(plain);
        }
        decoded.extend_from_slice(plain);
        if let Some(c) = json_escape(cursor) {
            cursor.novelty = Some(Novelty::EscapeInValue);
            decoded.extend_from_slice(c.encode_utf8(&mut [0; 4]).as_bytes());
        } else if cursor.starts_with("\\u") {
            return Err(Mistake::InvalidUnicode);
        } else {
            decoded.push(escape(cursor)?);
        }
    }
}

/// Reads a backslash and the characters that it escapes.
fn escape(cursor: &mut Cursor<'_>) -> Result<u8, Mistake> {
    let start = *cursor;
    cursor.take();
    match cursor.take() {
        '\\' => Ok(b'\\'),
        '"' => Ok(b'"'),
        'n' => Ok(b'\n'),
        'r' => Ok(b'\r'),
        't' => Ok(b'\t'),
        'x' => {
            if (0..2).any(|_| matches!(cursor.take(), '\r' | '\n')) {
                return Err(Mistake::ShortHex);
            }
            let digits = cursor.since(start).last_chunk::<2>().ok_or(Mistake::ShortHex)?;
            match data_encoding::HEXLOWER_PERMISSIVE.decode(digits).as_deref() {
                Ok(&[byte]) => Ok(byte),
                _ => Err(Mistake::InvalidHex(String::from_utf8_lossy(digits).into_owned())),
            }
        }
        other => Err(Mistake::UnknownEscape(FoundChar(other))),
    }
}
