//! The rule `number` of docs/grammar.md: integers, sizes, floats, addresses and times.
//!
//! Each form is a pattern that is tried on a copy of the cursor. A word that matches no pattern is
//! a string, because generated passwords often begin like a number.

use super::cursor::Cursor;
use super::error::{FoundChar, Mistake};
use super::value::{Datetime, Kind};

/// A way to write a number.
struct Form {
    /// Moves the cursor over the form, and says whether the text has it.
    pattern: fn(&mut Cursor<'_>) -> bool,
    /// The characters that may follow this form, in addition to [`DELIMITERS`].
    delimiters: &'static str,
    /// The value, unless it is out of range.
    value: fn(&str) -> Option<Kind>,
}

/// The characters that may follow any form of number.
const DELIMITERS: &str = " \t\r\n,;}\0";

/// Reads a number, if one is next. An out-of-range number is returned as a string.
pub(super) fn read(cursor: &mut Cursor<'_>, in_array: bool) -> Option<Kind> {
    let forms = [
        Form { pattern: digits, delimiters: if in_array { "]" } else { "" }, value: integer_value },
        Form { pattern: size, delimiters: "", value: integer_value },
        Form { pattern: negative, delimiters: "]#/", value: integer_value },
        Form { pattern: float, delimiters: "]#/", value: float_value },
        Form { pattern: address, delimiters: "]#/", value: |_| None },
        Form { pattern: time, delimiters: "]#/", value: time_value },
    ];

    for form in forms {
        let mut end = *cursor;
        let is_delimiter = |c| DELIMITERS.contains(c) || form.delimiters.contains(c);
        if (form.pattern)(&mut end) && is_delimiter(end.peek()) {
            let written = end.since(*cursor);
            *cursor = end;
            let value = (form.value)(&String::from_utf8_lossy(written));
            return Some(value.unwrap_or_else(|| Kind::String(written.into())));
        }
    }
    None
}

/// Reads a number that a blank separates from its unit, such as `2 MB`, if one is next. The type
/// of the key decides its value.
pub(super) fn read_spaced<'t>(cursor: &mut Cursor<'t>) -> Option<&'t [u8]> {
    let mut end = *cursor;
    let has_number = digits(&mut end) && (!end.eat(".") || digits(&mut end));
    if !has_number || end.take_while(|c| c == ' ').is_empty() {
        return None;
    }
    let unit = String::from_utf8_lossy(end.take_while(|c| c.is_ascii_alphabetic()));
    let has_ended = DELIMITERS.contains(end.peek()) || end.peek() == ']';
    if !has_ended || !parser::units::is_unit(&unit) {
        return None;
    }
    let written = end.since(*cursor);
    *cursor = end;
    Some(written)
}

/// Refuses a word such as `-`, `.5` or `5.`, which is a mistyped number rather than a string.
/// The cursor moves only on an error, past the character that the message names.
pub(super) fn refuse_incomplete(cursor: &mut Cursor<'_>) -> Result<(), Mistake> {
    let mut ahead = *cursor;
    let is_negative = ahead.eat("-");
    let mut end = ahead;
    end.take_while(|c| c.is_ascii_digit() || c == '.');
    if !end.eat(DELIMITERS) && !end.eat("]") {
        return Ok(());
    }

    let has_digits = digits(&mut ahead);
    let has_dot = ahead.eat(".");
    let mistake = match (has_digits, has_dot) {
        (false, true) if is_negative => Mistake::DotAfterMinus,
        (false, true) => Mistake::LeadingDot,
        (false, false) if is_negative => Mistake::LoneMinus(FoundChar(ahead.take())),
        (true, true) if !is_digit(ahead.peek()) => Mistake::NoFraction(FoundChar(ahead.take())),
        _ => return Ok(()),
    };
    *cursor = ahead;
    Err(mistake)
}

/// Consumes all digits, and returns whether there were any.
pub(super) fn digits(cursor: &mut Cursor<'_>) -> bool {
    !cursor.take_while(is_digit).is_empty()
}

fn negative(cursor: &mut Cursor<'_>) -> bool {
    cursor.eat("-") && digits(cursor)
}

fn integer(cursor: &mut Cursor<'_>) -> bool {
    cursor.eat("-");
    digits(cursor)
}

fn size(cursor: &mut Cursor<'_>) -> bool {
    let has_unit = integer(cursor) && cursor.eat("kmgtpeKMGTPE");
    cursor.take_while(|c| "biBI".contains(c));
    has_unit
}

fn float(cursor: &mut Cursor<'_>) -> bool {
    integer(cursor) && cursor.eat(".") && digits(cursor)
}

fn address(cursor: &mut Cursor<'_>) -> bool {
    let has_second_dot = float(cursor) && cursor.eat(".");
    cursor.take_while(|c| is_digit(c) || ".:-".contains(c));
    has_second_dot
}

fn time(cursor: &mut Cursor<'_>) -> bool {
    let year = cursor.take_while(is_digit);
    let fits = |expected| match expected {
        'd' => is_digit(cursor.take()),
        _ => cursor.take() == expected,
    };
    year.len() == 4 && "-dd-ddTdd:dd:ddZ".chars().all(fits)
}

fn integer_value(text: &str) -> Option<Kind> {
    let digits = text.trim_end_matches(char::is_alphabetic);
    let number: i64 = digits.parse().ok()?;
    let suffix = text.strip_prefix(digits)?.to_ascii_lowercase();
    let Some((unit, binary)) = suffix.split_at_checked(1) else {
        return Some(Kind::Integer(number));
    };

    let power = u32::try_from("kmgtpe".find(unit)?).ok()? + 1;
    let base: i64 = match binary {
        "" => 1000,
        "b" | "i" | "ib" => 1024,
        _ => return None,
    };
    // The Go server lets an overflow wrap around, and a file must have the same meaning for both
    // servers.
    Some(Kind::Integer(number.wrapping_mul(base.pow(power))))
}

fn float_value(text: &str) -> Option<Kind> {
    text.parse().ok().filter(|number: &f64| number.is_finite()).map(Kind::Float)
}

fn time_value(text: &str) -> Option<Kind> {
    Datetime::parse(text).map(Kind::Datetime)
}

/// The digit zero of each script; the other nine follow it.
const ZEROS: [u32; 67] = [
    0x660, 0x6f0, 0x7c0, 0x966, 0x9e6, 0xa66, 0xae6, 0xb66, 0xbe6, 0xc66, 0xce6, 0xd66, 0xde6,
    0xe50, 0xed0, 0xf20, 0x1040, 0x1090, 0x17e0, 0x1810, 0x1946, 0x19d0, 0x1a80, 0x1a90, 0x1b50,
    0x1bb0, 0x1c40, 0x1c50, 0xa620, 0xa8d0, 0xa900, 0xa9d0, 0xa9f0, 0xaa50, 0xabf0, 0xff10,
    0x104a0, 0x10d30, 0x11066, 0x110f0, 0x11136, 0x111d0, 0x112f0, 0x11450, 0x114d0, 0x11650,
    0x116c0, 0x11730, 0x118e0, 0x11950, 0x11c50, 0x11d50, 0x11da0, 0x11f50, 0x16a60, 0x16ac0,
    0x16b50, 0x1d7ce, 0x1d7d8, 0x1d7e2, 0x1d7ec, 0x1d7f6, 0x1e140, 0x1e2f0, 0x1e4f0, 0x1e950,
    0x1fbf0,
];

/// Returns whether `c` is a digit in any script. All digits affect where a word ends, but only
/// ASCII digits have a value.
pub(super) fn is_digit(c: char) -> bool {
    let code = u32::from(c);
    c.is_ascii_digit()
        || !c.is_ascii() && ZEROS.iter().any(|zero| (*zero..zero + 10).contains(&code))
}
