//! JSON as the Go server writes it.
//!
//! Clients and tools compare and sometimes scan these texts, so besides being JSON they keep the Go
//! server's choices: `<`, `>`, `&`, U+2028 and U+2029 are escaped inside strings, and numbers with
//! a fraction use the shortest form without a trailing `.0`. Field order is the declaration order
//! of the structs; maps must have a defined order.

use std::fmt::{Display, LowerExp};
use std::io;

use serde::Serialize;
use serde_json::ser::Formatter;

/// Serialises without white space.
///
/// # Errors
/// The value's own serialisation fails.
pub fn to_vec<T: Serialize + ?Sized>(value: &T) -> serde_json::Result<Vec<u8>> {
    to_vec_within(value, usize::MAX)
}

/// Like [`to_vec`], but stops as soon as the text exceeds `max_bytes`.
///
/// # Errors
/// The text is too long, or the value's own serialisation fails.
pub fn to_vec_within<T: Serialize + ?Sized>(
    value: &T,
    max_bytes: usize,
) -> serde_json::Result<Vec<u8>> {
    serialize(value, BoundedBuffer { bytes: Vec::with_capacity(256), max_bytes }, None)
}

/// Serialises with `indent` (blanks) per level and no newline at the end.
///
/// # Errors
/// The value's own serialisation fails.
pub fn to_vec_indented<T: Serialize + ?Sized>(
    value: &T,
    indent: &str,
) -> serde_json::Result<Vec<u8>> {
    let out = BoundedBuffer { bytes: Vec::with_capacity(1024), max_bytes: usize::MAX };
    serialize(value, out, Some(Indentation::new(indent)))
}

/// All layouts use one type of serializer, so that the serialisation code of each document type is
/// compiled only once.
fn serialize<T: Serialize + ?Sized>(
    value: &T,
    out: BoundedBuffer,
    indentation: Option<Indentation>,
) -> serde_json::Result<Vec<u8>> {
    let mut serializer = serde_json::Serializer::with_formatter(out, GoFormatter { indentation });
    value.serialize(&mut serializer)?;
    Ok(serializer.into_inner().bytes)
}

struct BoundedBuffer {
    bytes: Vec<u8>,
    max_bytes: usize,
}

impl BoundedBuffer {
    #[inline]
    fn push(&mut self, byte: u8) -> io::Result<()> {
        if self.bytes.len() >= self.max_bytes {
            return Err(self.overflow());
        }
        self.bytes.push(byte);
        Ok(())
    }

    /// Not inlined, because some of the calling crates are optimised for size.
    fn append(&mut self, more: &[u8]) -> io::Result<()> {
        if self.bytes.len().saturating_add(more.len()) > self.max_bytes {
            return Err(self.overflow());
        }
        self.bytes.extend_from_slice(more);
        Ok(())
    }

    #[cold]
    fn overflow(&self) -> io::Error {
        io::Error::other(format!("more than {} bytes", self.max_bytes))
    }
}

impl io::Write for BoundedBuffer {
    fn write(&mut self, more: &[u8]) -> io::Result<usize> {
        self.append(more).map(|()| more.len())
    }

    /// Most writes are a constant punctuation mark, for which the compiler resolves the match.
    #[inline(always)]
    fn write_all(&mut self, more: &[u8]) -> io::Result<()> {
        match more {
            [byte] => self.push(*byte),
            _ => self.append(more),
        }
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}

/// The white space of an indented document.
struct Indentation<'a> {
    level: &'a [u8],
    /// A comma, a newline and the blanks of the current depth. serde_json's own formatter writes
    /// each level separately, which makes large monitoring replies a fifth slower.
    separator: Vec<u8>,
    /// Whether the innermost array or object has an element.
    has_element: bool,
}

impl Indentation<'_> {
    fn new(level: &str) -> Indentation<'_> {
        Indentation { level: level.as_bytes(), separator: b",\n".to_vec(), has_element: false }
    }

    fn open(&mut self) {
        self.separator.extend_from_slice(self.level);
        self.has_element = false;
    }

    /// Returns the text before an element.
    #[inline]
    fn next_element(&mut self, is_first: bool) -> &[u8] {
        self.has_element = true;
        &self.separator[usize::from(is_first)..]
    }

    /// Returns the text before the closing bracket. The closed value is an element of its parent.
    fn close(&mut self) -> &[u8] {
        self.separator.truncate(self.separator.len() - self.level.len());
        if std::mem::replace(&mut self.has_element, true) { &self.separator[1..] } else { b"" }
    }
}

/// Writes strings and numbers as the Go server does, with or without indentation.
struct GoFormatter<'a> {
    indentation: Option<Indentation<'a>>,
}

impl GoFormatter<'_> {
    fn open<W: ?Sized + io::Write>(&mut self, out: &mut W, bracket: u8) -> io::Result<()> {
        if let Some(indentation) = &mut self.indentation {
            indentation.open();
        }
        out.write_all(&[bracket])
    }

    fn close<W: ?Sized + io::Write>(&mut self, out: &mut W, bracket: u8) -> io::Result<()> {
        if let Some(indentation) = &mut self.indentation {
            out.write_all(indentation.close())?;
        }
        out.write_all(&[bracket])
    }
}

impl Formatter for GoFormatter<'_> {
    fn begin_array<W: ?Sized + io::Write>(&mut self, out: &mut W) -> io::Result<()> {
        self.open(out, b'[')
    }

    fn end_array<W: ?Sized + io::Write>(&mut self, out: &mut W) -> io::Result<()> {
        self.close(out, b']')
    }

    fn begin_object<W: ?Sized + io::Write>(&mut self, out: &mut W) -> io::Result<()> {
        self.open(out, b'{')
    }

    fn end_object<W: ?Sized + io::Write>(&mut self, out: &mut W) -> io::Result<()> {
        self.close(out, b'}')
    }

    #[inline]
    fn begin_array_value<W: ?Sized + io::Write>(
        &mut self,
        out: &mut W,
        first: bool,
    ) -> io::Result<()> {
        match &mut self.indentation {
            Some(indentation) => out.write_all(indentation.next_element(first)),
            None if first => Ok(()),
            None => out.write_all(b","),
        }
    }

    #[inline]
    fn begin_object_key<W: ?Sized + io::Write>(
        &mut self,
        out: &mut W,
        first: bool,
    ) -> io::Result<()> {
        self.begin_array_value(out, first)
    }

    #[inline]
    fn begin_object_value<W: ?Sized + io::Write>(&mut self, out: &mut W) -> io::Result<()> {
        out.write_all(b":")?;
        if self.indentation.is_some() { out.write_all(b" ") } else { Ok(()) }
    }

    fn write_f32<W: ?Sized + io::Write>(&mut self, out: &mut W, value: f32) -> io::Result<()> {
        write_float(out, f64::from(value.abs()), value)
    }

    fn write_f64<W: ?Sized + io::Write>(&mut self, out: &mut W, value: f64) -> io::Result<()> {
        write_float(out, value.abs(), value)
    }

    fn write_string_fragment<W: ?Sized + io::Write>(
        &mut self,
        out: &mut W,
        fragment: &str,
    ) -> io::Result<()> {
        if may_need_escapes(fragment) {
            write_fragment(out, fragment)
        } else {
            out.write_all(fragment.as_bytes())
        }
    }
}

/// Whether a string has a byte with which one of the Go server's additional escapes begins.
fn may_need_escapes(fragment: &str) -> bool {
    const BEGINS_ESCAPE: &[bool; 256] = &{
        let mut table = [false; 256];
        table[b'<' as usize] = true;
        table[b'>' as usize] = true;
        table[b'&' as usize] = true;
        table[0xe2] = true;
        table
    };
    fragment.bytes().any(|byte| BEGINS_ESCAPE[usize::from(byte)])
}

/// Writes a part of a string that needs no standard JSON escapes.
fn write_fragment<W: ?Sized + io::Write>(out: &mut W, fragment: &str) -> io::Result<()> {
    let bytes = fragment.as_bytes();
    let mut copied = 0;
    let mut at = 0;
    while let Some(&byte) = bytes.get(at) {
        let (escape, length): (&[u8], usize) = match byte {
            b'<' => (b"\\u003c", 1),
            b'>' => (b"\\u003e", 1),
            b'&' => (b"\\u0026", 1),
            0xe2 => match bytes.get(at + 1..at + 3) {
                Some([0x80, 0xa8]) => (b"\\u2028", 3),
                Some([0x80, 0xa9]) => (b"\\u2029", 3),
                _ => (b"", 1),
            },
            _ => (b"", 1),
        };

        if !escape.is_empty() {
            out.write_all(bytes.get(copied..at).unwrap_or_default())?;
            out.write_all(escape)?;
            copied = at + length;
        }
        at += length;
    }
    out.write_all(bytes.get(copied..).unwrap_or_default())
}

/// Writes the shortest representation. An exponent is used below 1e-6 and from 1e21 on.
fn write_float<W, N>(out: &mut W, magnitude: f64, value: N) -> io::Result<()>
where
    W: ?Sized + io::Write,
    N: Display + LowerExp,
{
    if magnitude == 0.0 || (1e-6..1e21).contains(&magnitude) {
        return write!(out, "{value}");
    }
    let text = format!("{value:e}");
    match text.split_once('e') {
        Some((digits, exponent)) if !exponent.starts_with('-') => {
            write!(out, "{digits}e+{exponent}")
        }
        _ => out.write_all(text.as_bytes()),
    }
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeMap;

    use super::*;

    fn text<T: Serialize + ?Sized>(value: &T) -> String {
        String::from_utf8(to_vec(value).expect("serialised")).expect("text")
    }

    #[test]
    fn markup_and_line_separators_are_escaped() {
        let table = [
            ("foo.>", r#""foo.\u003e""#),
            ("<a href=\"x\">&", r#""\u003ca href=\"x\"\u003e\u0026""#),
            ("a\u{2028}b\u{2029}c\u{2027}", "\"a\\u2028b\\u2029c\u{2027}\""),
            ("\u{8}\u{c}\n\r\t\u{1}\u{1f}\u{7f}", "\"\\b\\f\\n\\r\\t\\u0001\\u001f\u{7f}\""),
            ("h\u{e9}llo \u{4e16}", "\"h\u{e9}llo \u{4e16}\""),
            ("", r#""""#),
        ];
        for (value, expected) in table {
            assert_eq!(text(value), expected);
        }
    }

    #[test]
    fn keys_of_maps_are_escaped_and_ordered() {
        let map = BTreeMap::from([("b", 1), ("a>", 2)]);
        assert_eq!(text(&map), r#"{"a\u003e":2,"b":1}"#);
    }

    #[test]
    fn floats_have_the_shortest_form() {
        let table = [
            (2.0, "2"),
            (0.5, "0.5"),
            (-0.1, "-0.1"),
            (0.0, "0"),
            (1e20, "100000000000000000000"),
            (1e21, "1e+21"),
            (1.5e300, "1.5e+300"),
            (1e-6, "0.000001"),
            (1e-7, "1e-7"),
            (123_456.789, "123456.789"),
        ];
        for (value, expected) in table {
            assert_eq!(text(&value), expected);
        }
        assert_eq!(text(&0.1f32), "0.1");
    }

    #[test]
    fn indentation_keeps_empty_collections_on_one_line() {
        let value = serde_json::json!({"a": [1, 2], "b": [], "c": {}, "d": "<"});
        let out = to_vec_indented(&value, "  ").expect("serialised");
        let expected = "{\n  \"a\": [\n    1,\n    2\n  ],\n  \"b\": [],\n  \"c\": {},\n  \
                        \"d\": \"\\u003c\"\n}";
        assert_eq!(String::from_utf8(out).expect("text"), expected);
    }

    #[test]
    fn nested_values_have_the_layouts_of_serde_json() {
        use serde_json::{Value, json};
        let mut values = vec![json!(1), json!([]), json!({})];
        for _ in 0..2 {
            let pairs = values.iter().flat_map(|a| values.iter().map(move |b| (a, b)));
            let nest = |(a, b): (&Value, &Value)| [json!([a, b]), json!({"a": a, "b": [b]})];
            values.extend(Vec::from_iter(pairs.flat_map(nest)));
        }

        for value in &values {
            assert_eq!(text(value), value.to_string());
            assert_eq!(to_vec_indented(value, "  ").unwrap(), format!("{value:#}").as_bytes());
        }
    }

    #[test]
    fn the_size_limit_applies_to_the_escaped_text() {
        assert_eq!(to_vec_within("<", 8).unwrap(), br#""\u003c""#);
        assert!(to_vec_within("<", 7).is_err());
    }
}
