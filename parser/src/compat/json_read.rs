//! JSON from peers, validated and decoded as the Go server does: CONNECT and INFO.
//!
//! The whole text is validated first, then its fields are read: names match in any case, unknown
//! ones are ignored, `null` changes nothing, the last of several duplicates wins, and a value of
//! the wrong type is an error that does not affect later fields. Invalid UTF-8 and unpaired
//! surrogates become U+FFFD. Errors have the wording that operators know from the Go server's logs.
//! Nothing here recurses: depth is bounded, and costs no stack.
//!
//! [`decode`] reads a flat object by a table of fields. [`Object`] reads nested objects by name.

mod object;

pub use object::{Json, Object};

use crate::compat::quote::quote;
use serde::Serialize;

/// The maximum nesting depth; deeper nesting is an error.
const MAX_DEPTH: usize = 10_000;

/// The type of a field.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Kind {
    /// A boolean.
    Bool,
    /// A string.
    Text,
    /// An integer: its type name for errors, its minimum and its maximum.
    Integer(&'static str, i64, i64),
    /// An array of strings.
    Texts,
    /// An object with the arrays of strings `allow` and `deny`.
    Permission,
}

impl Kind {
    fn name(self) -> &'static str {
        match self {
            Kind::Bool => "bool",
            Kind::Text => "string",
            Kind::Integer(name, ..) => name,
            Kind::Texts => "[]string",
            Kind::Permission => "server.SubjectPermission",
        }
    }
}

/// A 64-bit signed integer.
pub const INT: Kind = Kind::Integer("int", i64::MIN, i64::MAX);

/// A decoded value.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Value {
    /// A boolean.
    Bool(bool),
    /// A string.
    Text(String),
    /// A whole number.
    Integer(i64),
    /// An array of strings.
    Texts(Vec<String>),
    /// Two lists of subjects.
    Permission(SubjectLists),
}

/// The allowed subjects (all subjects, if the list is empty) and the denied subjects.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize)]
pub struct SubjectLists {
    /// `allow`.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub allow: Vec<String>,
    /// `deny`.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub deny: Vec<String>,
}

/// The reason why a text was rejected.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error("{text}")]
pub struct JsonError {
    text: String,
    at: Option<usize>,
    cut: bool,
}

impl JsonError {
    fn new(text: String) -> JsonError {
        JsonError { text, at: None, cut: false }
    }

    fn not_an_object(found: &str, package: &str, name: &str) -> JsonError {
        JsonError::new(format!(
            "json: cannot unmarshal {found} into Go value of type {package}.{name}"
        ))
    }

    /// Creates the error for a value that does not fit the type `wanted` of the field at `place`.
    pub fn wrong_type(found: &str, place: &str, wanted: &str) -> JsonError {
        JsonError::new(format!(
            "json: cannot unmarshal {found} into Go struct field {place} of type {wanted}"
        ))
    }

    /// The number of bytes read, including the invalid byte; `None` if the text is valid JSON of
    /// the wrong type.
    pub fn read(&self) -> Option<usize> {
        self.at
    }

    /// Whether the text ended too early.
    pub fn is_cut(&self) -> bool {
        self.cut
    }
}

/// Decodes an object called `name` with these fields. A field of an embedded struct is prefixed
/// with that struct's name and a dot, which errors show. `set` gets the index and value of each
/// decoded field.
///
/// # Errors
/// The text is not JSON, in which case no field was set. Or a value has the wrong type, in which
/// case the error names the first such value, and all other fields were set.
pub fn decode(
    json: &[u8],
    name: &str,
    fields: &[(&str, Kind)],
    set: &mut dyn FnMut(usize, Value),
) -> Result<(), JsonError> {
    check(json)?;
    let mut reader = Reader { json, at: 0 };
    let found = reader.peek_type();
    if found == "null" {
        return Ok(());
    }
    if found != "object" {
        return Err(JsonError::not_an_object(found, "server", name));
    }

    let mut wrong = FirstTypeError(None);
    reader.members(&mut |reader, key| {
        let exact = fields.iter().position(|(field, _)| own_name(field) == key);
        let field = exact.or_else(|| {
            fields.iter().position(|(field, _)| own_name(field).eq_ignore_ascii_case(key))
        });
        let Some(index) = field else { return reader.skip() };
        let (field, kind) = fields[index];
        if let Some(value) = reader.value(kind, &format!("{name}.{field}"), field, &mut wrong) {
            set(index, value);
        }
    });
    wrong.0.map_or(Ok(()), Err)
}

/// A field's name without the prefixes of its enclosing structs.
fn own_name(field: &str) -> &str {
    field.rsplit('.').next().unwrap_or(field)
}

/// The first value of a wrong type.
struct FirstTypeError(Option<JsonError>);

impl FirstTypeError {
    fn record(&mut self, found: &str, place: &str, wanted: &str) {
        self.0.get_or_insert_with(|| JsonError::wrong_type(found, place, wanted));
    }
}

/// Reads a text that [`check_next`] has validated. Each method consumes the next value.
pub struct Reader<'a> {
    json: &'a [u8],
    at: usize,
}

impl<'a> Reader<'a> {
    /// Reads from `at` on.
    pub fn new(json: &'a [u8], at: usize) -> Reader<'a> {
        Reader { json, at }
    }

    /// Skips the next value, and returns its text.
    pub fn raw(&mut self) -> &'a [u8] {
        self.skip_blanks();
        let start = self.at;
        self.skip();
        self.json.get(start..self.at).unwrap_or_default()
    }

    /// Calls `each` for every element of the next array; `each` must consume the element.
    pub fn elements(&mut self, each: &mut dyn FnMut(&mut Self)) {
        self.at += 1;
        loop {
            self.skip_blanks();
            match self.byte() {
                b']' => break,
                b',' => self.at += 1,
                _ if self.at >= self.json.len() => break,
                _ => each(self),
            }
        }
        self.at += 1;
    }

    fn byte(&self) -> u8 {
        self.json.get(self.at).copied().unwrap_or(0)
    }

    fn skip_blanks(&mut self) {
        while is_blank(self.byte()) {
            self.at += 1;
        }
    }

    /// The type of the value that comes next, by the Go server's name.
    pub fn peek_type(&mut self) -> &'static str {
        self.skip_blanks();
        match self.byte() {
            b'{' => "object",
            b'[' => "array",
            b'"' => "string",
            b't' | b'f' => "bool",
            b'n' => "null",
            _ => "number",
        }
    }

    /// Calls `each` for every member of the next object; `each` must consume the value.
    pub fn members(&mut self, each: &mut dyn FnMut(&mut Self, &str)) {
        self.at += 1;
        loop {
            self.skip_blanks();
            match self.byte() {
                b'"' => {
                    let key = self.text();
                    self.skip_blanks();
                    // The colon.
                    self.at += 1;
                    each(self, &key);
                }
                b',' => self.at += 1,
                _ => break,
            }
        }
        self.at += 1;
    }

    fn value(
        &mut self,
        kind: Kind,
        place: &str,
        field: &str,
        wrong: &mut FirstTypeError,
    ) -> Option<Value> {
        let found = self.peek_type();
        match (kind, found) {
            (Kind::Bool, "bool") => {
                let value = self.byte() == b't';
                self.skip();
                return Some(Value::Bool(value));
            }
            (Kind::Text, "string") => return Some(Value::Text(self.text())),
            (Kind::Integer(name, min, max), "number") => {
                let digits = String::from_utf8_lossy(self.raw());
                match digits.parse::<i64>() {
                    Ok(n) if (min..=max).contains(&n) => return Some(Value::Integer(n)),
                    _ => wrong.record(&format!("number {digits}"), place, name),
                }
            }
            (Kind::Texts, "array") => return Some(Value::Texts(self.texts(place, wrong))),
            (Kind::Permission, "object") => {
                let mut lists = SubjectLists::default();
                self.members(&mut |reader, key| {
                    let list = ["allow", "deny"].into_iter().find(|l| l.eq_ignore_ascii_case(key));
                    let Some(list) = list else { return reader.skip() };
                    let place = format!("SubjectPermission.{field}.{list}");
                    let taken = reader.value(Kind::Texts, &place, list, wrong);
                    if let Some(Value::Texts(subjects)) = taken {
                        if list == "allow" {
                            lists.allow = subjects;
                        } else {
                            lists.deny = subjects;
                        }
                    }
                });
                return Some(Value::Permission(lists));
            }
            (_, "null") => self.skip(),
            _ => {
                wrong.record(found, place, kind.name());
                self.skip();
            }
        }
        None
    }

    /// An array whose elements must be strings.
    fn texts(&mut self, place: &str, wrong: &mut FirstTypeError) -> Vec<String> {
        let mut texts = Vec::new();
        self.elements(&mut |reader| {
            match reader.peek_type() {
                "string" => return texts.push(reader.text()),
                "null" => texts.push(String::new()),
                found => wrong.record(found, place, "string"),
            }
            reader.skip();
        });
        texts
    }

    /// Skips the next value.
    pub fn skip(&mut self) {
        self.skip_blanks();
        let mut depth = 0usize;
        loop {
            match self.byte() {
                b'"' => self.skip_string(),
                b'{' | b'[' => {
                    depth += 1;
                    self.at += 1;
                }
                b'}' | b']' => {
                    depth = depth.saturating_sub(1);
                    self.at += 1;
                }
                _ if depth == 0 => {
                    let ends =
                        |b: &u8| matches!(b, b',' | b'}' | b']' | b' ' | b'\t' | b'\r' | b'\n');
                    let rest = self.json.get(self.at..).unwrap_or_default();
                    self.at += rest.iter().position(ends).unwrap_or(rest.len());
                }
                _ => self.at += 1,
            }
            if depth == 0 || self.at >= self.json.len() {
                return;
            }
        }
    }

    fn skip_string(&mut self) {
        self.at += 1;
        while self.at < self.json.len() && self.byte() != b'"' {
            self.at += if self.byte() == b'\\' { 2 } else { 1 };
        }
        self.at += 1;
    }

    /// The string that comes next.
    pub fn text(&mut self) -> String {
        let start = self.at + 1;
        self.skip_string();
        let raw = self.json.get(start..self.at - 1).unwrap_or_default();
        if !raw.contains(&b'\\') {
            return String::from_utf8_lossy(raw).into_owned();
        }

        let mut out: Vec<u8> = Vec::with_capacity(raw.len());
        // Consecutive `\u` escapes are decoded together, since two may form a surrogate pair.
        let mut units: Vec<u16> = Vec::new();
        let mut at = 0;
        while let Some(&b) = raw.get(at) {
            if b == b'\\' && raw.get(at + 1) == Some(&b'u') {
                let digits = raw.get(at + 2..at + 6).unwrap_or_default();
                let digits = std::str::from_utf8(digits).unwrap_or_default();
                units.push(u16::from_str_radix(digits, 16).unwrap_or(0xfffd));
                at += 6;
                continue;
            }

            flush_units(&mut units, &mut out);
            if b == b'\\' {
                out.push(match raw.get(at + 1) {
                    Some(b'b') => 8,
                    Some(b'f') => 12,
                    Some(b'n') => b'\n',
                    Some(b'r') => b'\r',
                    Some(b't') => b'\t',
                    Some(&other) => other,
                    None => b'\\',
                });
                at += 2;
            } else {
                out.push(b);
                at += 1;
            }
        }

        flush_units(&mut units, &mut out);
        String::from_utf8_lossy(&out).into_owned()
    }
}

fn flush_units(units: &mut Vec<u16>, out: &mut Vec<u8>) {
    for c in char::decode_utf16(units.drain(..)) {
        let c = c.unwrap_or(char::REPLACEMENT_CHARACTER);
        out.extend_from_slice(c.encode_utf8(&mut [0; 4]).as_bytes());
    }
}

/// What may come next while a text is checked.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Expect {
    Value,
    ValueOrArrayEnd,
    Key,
    KeyOrObjectEnd,
    Colon,
    AfterValue,
}

fn unexpected(json: &[u8], at: usize, context: &str) -> JsonError {
    let text = match json.get(at) {
        None => "unexpected end of JSON input".to_owned(),
        Some(b'\'') => format!(r"invalid character '\'' {context}"),
        Some(b'"') => format!("invalid character '\"' {context}"),
        Some(&byte) => {
            let quoted = quote(char::from(byte).encode_utf8(&mut [0; 4]));
            let shown = quoted.trim_matches('"');
            format!("invalid character '{shown}' {context}")
        }
    };
    JsonError { text, at: Some(at + 1), cut: at >= json.len() }
}

/// An error inside a literal, a number or an escape. A text that ends there is treated as if a
/// blank followed.
fn unexpected_inside(json: &[u8], at: usize, context: &str) -> JsonError {
    match json.get(at) {
        None => {
            let text = format!("invalid character ' ' {context}");
            JsonError { text, at: Some(at + 1), cut: true }
        }
        Some(_) => unexpected(json, at, context),
    }
}

/// Checks that the text is one JSON value.
fn check(json: &[u8]) -> Result<(), JsonError> {
    let end = check_next(json, 0)?;
    let rest = json.get(end..).unwrap_or_default();
    match rest.iter().position(|byte| !is_blank(*byte)) {
        None => Ok(()),
        Some(at) => Err(unexpected(json, end + at, "after top-level value")),
    }
}

fn is_blank(byte: u8) -> bool {
    matches!(byte, b' ' | b'\t' | b'\r' | b'\n')
}

/// Validates the next JSON value from `at` on, and returns the position after it.
///
/// # Errors
/// The text is not JSON. The error has the Go server's wording.
pub fn check_next(json: &[u8], mut at: usize) -> Result<usize, JsonError> {
    // Whether each open level is an object.
    let mut open: Vec<bool> = Vec::new();
    let mut expect = Expect::Value;
    loop {
        if expect == Expect::AfterValue && open.is_empty() {
            return Ok(at);
        }
        while json.get(at).copied().is_some_and(is_blank) {
            at += 1;
        }

        let next = json.get(at).copied();
        match (expect, next) {
            (Expect::ValueOrArrayEnd, Some(b']')) | (Expect::KeyOrObjectEnd, Some(b'}')) => {
                open.pop();
                expect = Expect::AfterValue;
                at += 1;
            }
            (Expect::Value | Expect::ValueOrArrayEnd, Some(bracket @ (b'{' | b'['))) => {
                if open.len() >= MAX_DEPTH {
                    return Err(unexpected(json, at, "exceeded max depth"));
                }
                let object = bracket == b'{';
                open.push(object);
                expect = if object { Expect::KeyOrObjectEnd } else { Expect::ValueOrArrayEnd };
                at += 1;
            }
            (Expect::Value | Expect::ValueOrArrayEnd, _) => {
                at = scalar(json, at)?;
                expect = Expect::AfterValue;
            }
            (Expect::Key | Expect::KeyOrObjectEnd, Some(b'"')) => {
                at = string(json, at)?;
                expect = Expect::Colon;
            }
            (Expect::Key | Expect::KeyOrObjectEnd, _) => {
                return Err(unexpected(json, at, "looking for beginning of object key string"));
            }
            (Expect::Colon, Some(b':')) => {
                expect = Expect::Value;
                at += 1;
            }
            (Expect::Colon, _) => return Err(unexpected(json, at, "after object key")),
            (Expect::AfterValue, _) => {
                // A level is still open, because a complete top-level value would have been
                // returned above.
                match (open.last() == Some(&true), next) {
                    (true, Some(b',')) => expect = Expect::Key,
                    (false, Some(b',')) => expect = Expect::Value,
                    (true, Some(b'}')) | (false, Some(b']')) => _ = open.pop(),
                    (true, _) => return Err(unexpected(json, at, "after object key:value pair")),
                    (false, _) => return Err(unexpected(json, at, "after array element")),
                }
                at += 1;
            }
        }
    }
}

/// Skips a string, number or literal, and returns the position after it.
fn scalar(json: &[u8], at: usize) -> Result<usize, JsonError> {
    match json.get(at) {
        Some(b'"') => string(json, at),
        Some(b'-' | b'0'..=b'9') => number(json, at),
        Some(b't') => literal(json, at, "true"),
        Some(b'f') => literal(json, at, "false"),
        Some(b'n') => literal(json, at, "null"),
        _ => Err(unexpected(json, at, "looking for beginning of value")),
    }
}

fn literal(json: &[u8], start: usize, word: &str) -> Result<usize, JsonError> {
    for (n, letter) in word.bytes().enumerate() {
        if json.get(start + n) != Some(&letter) {
            let context = format!("in literal {word} (expecting '{}')", char::from(letter));
            return Err(unexpected_inside(json, start + n, &context));
        }
    }
    Ok(start + word.len())
}

fn string(json: &[u8], start: usize) -> Result<usize, JsonError> {
    let mut at = start + 1;
    loop {
        match json.get(at) {
            Some(b'"') => return Ok(at + 1),
            Some(b'\\') => match json.get(at + 1) {
                Some(b'b' | b'f' | b'n' | b'r' | b't' | b'\\' | b'/' | b'"') => at += 2,
                Some(b'u') => {
                    at += 2;
                    for _ in 0..4 {
                        if !json.get(at).is_some_and(u8::is_ascii_hexdigit) {
                            let context = r"in \u hexadecimal character escape";
                            return Err(unexpected_inside(json, at, context));
                        }
                        at += 1;
                    }
                }
                _ => return Err(unexpected_inside(json, at + 1, "in string escape code")),
            },
            Some(0x20..) => at += 1,
            _ => return Err(unexpected(json, at, "in string literal")),
        }
    }
}

fn digits(json: &[u8], at: usize) -> usize {
    let rest = json.get(at..).unwrap_or_default();
    at + rest.iter().take_while(|b| b.is_ascii_digit()).count()
}

fn number(json: &[u8], start: usize) -> Result<usize, JsonError> {
    let mut at = start;
    if json.get(at) == Some(&b'-') {
        at += 1;
    }
    at = match json.get(at) {
        Some(b'0') => at + 1,
        Some(b'1'..=b'9') => digits(json, at),
        _ => return Err(unexpected_inside(json, at, "in numeric literal")),
    };

    if json.get(at) == Some(&b'.') {
        let end = digits(json, at + 1);
        if end == at + 1 {
            return Err(unexpected_inside(json, end, "after decimal point in numeric literal"));
        }
        at = end;
    }

    if matches!(json.get(at), Some(b'e' | b'E')) {
        at += 1;
        if matches!(json.get(at), Some(b'+' | b'-')) {
            at += 1;
        }
        let end = digits(json, at);
        if end == at {
            return Err(unexpected_inside(json, at, "in exponent of numeric literal"));
        }
        at = end;
    }
    Ok(at)
}

#[cfg(test)]
mod tests {
    use super::*;

    const FIELDS: [(&str, Kind); 5] = [
        ("user", Kind::Text),
        ("verbose", Kind::Bool),
        ("protocol", INT),
        ("import", Kind::Permission),
        ("urls", Kind::Texts),
    ];

    fn decoded(json: impl AsRef<[u8]>) -> (Result<(), String>, Vec<(usize, Value)>) {
        let mut values = Vec::new();
        let result = decode(json.as_ref(), "ClientOpts", &FIELDS, &mut |at, v| {
            values.push((at, v));
        });
        (result.map_err(|e| e.to_string()), values)
    }

    fn text(s: &str) -> Value {
        Value::Text(s.to_owned())
    }

    #[test]
    fn fields_are_decoded_in_any_case_and_order() {
        let json = r#" {"USER" : "joe", "what":[{"user":"x"},"]"], "protocol":-1,"user":"ann",
            "Verbose":true,"import":{"allow":["a"],"DENY":null,"x":5},"urls":["a",null]} "#;
        let values = vec![
            (0, text("joe")),
            (2, Value::Integer(-1)),
            (0, text("ann")),
            (1, Value::Bool(true)),
            (3, Value::Permission(SubjectLists { allow: vec!["a".to_owned()], deny: vec![] })),
            (4, Value::Texts(vec!["a".to_owned(), String::new()])),
        ];
        assert_eq!(decoded(json), (Ok(()), values));
        assert_eq!(decoded("null"), (Ok(()), vec![]));
        assert_eq!(decoded(r#"{"user":null,"verbose":null}"#), (Ok(()), vec![]));
        assert_eq!(decoded("{}").0, Ok(()));
    }

    #[test]
    fn strings_are_unescaped_and_invalid_unicode_is_replaced() {
        let cases: [(&[u8], &str); 6] = [
            (br#"a\"b\\\/\b\f\n\r\t"#, "a\"b\\/\u{8}\u{c}\n\r\t"),
            (br"\u00e9\u0041", "\u{e9}A"),
            (br"\ud83d\ude00", "\u{1f600}"),
            (br"a\ud800b", "a\u{fffd}b"),
            (br"\ude00\ud83d", "\u{fffd}\u{fffd}"),
            (b"\xc3\xa9\xff", "\u{e9}\u{fffd}"),
        ];
        for (escaped, plain) in cases {
            let json = [b"{\"user\":\"", escaped, b"\"}"].concat();
            assert_eq!(decoded(json), (Ok(()), vec![(0, text(plain))]));
        }
    }

    #[test]
    fn invalid_json_is_reported_with_its_position() {
        for (json, error) in [
            ("", "unexpected end of JSON input"),
            ("{", "unexpected end of JSON input"),
            (r#"{"a"#, "unexpected end of JSON input"),
            ("x", "invalid character 'x' looking for beginning of value"),
            ("{} x", "invalid character 'x' after top-level value"),
            (r#"{"a":}"#, "invalid character '}' looking for beginning of value"),
            (r#"{"a":[1,]}"#, "invalid character ']' looking for beginning of value"),
            (r#"{"a":1,}"#, "invalid character '}' looking for beginning of object key string"),
            ("{a:1}", "invalid character 'a' looking for beginning of object key string"),
            (r#"{"a" 1}"#, "invalid character '1' after object key"),
            (r#"{"a":1 2}"#, "invalid character '2' after object key:value pair"),
            (r#"{"a":01}"#, "invalid character '1' after object key:value pair"),
            ("[1 2]", "invalid character '2' after array element"),
            (r#"{"a":tru}"#, "invalid character '}' in literal true (expecting 'e')"),
            ("nul", "invalid character ' ' in literal null (expecting 'l')"),
            (r#"{"a":t"#, "invalid character ' ' in literal true (expecting 'r')"),
            ("-", "invalid character ' ' in numeric literal"),
            ("1.", "invalid character ' ' after decimal point in numeric literal"),
            ("1e", "invalid character ' ' in exponent of numeric literal"),
            ("\"\\", "invalid character ' ' in string escape code"),
            ("\"\\u1", "invalid character ' ' in \\u hexadecimal character escape"),
            (r#"{"a":"x\q"}"#, "invalid character 'q' in string escape code"),
            (r#"{"a":"\u12g4"}"#, r"invalid character 'g' in \u hexadecimal character escape"),
            ("{\"a\":\"\u{1}\"}", r"invalid character '\x01' in string literal"),
            ("{\"a\":-}", "invalid character '}' in numeric literal"),
            ("{\"a\":1.}", "invalid character '}' after decimal point in numeric literal"),
            ("{\"a\":1e}", "invalid character '}' in exponent of numeric literal"),
            ("'", r"invalid character '\'' looking for beginning of value"),
        ] {
            assert_eq!(decoded(json), (Err(error.to_owned()), vec![]), "{json}");
        }
    }

    #[test]
    fn a_value_of_the_wrong_type_is_reported_and_other_fields_are_still_decoded() {
        for (json, error) in [
            ("[]", "array into Go value of type server.ClientOpts"),
            ("5", "number into Go value of type server.ClientOpts"),
            (r#""a""#, "string into Go value of type server.ClientOpts"),
            ("true", "bool into Go value of type server.ClientOpts"),
            (r#"{"user":1}"#, "number into Go struct field ClientOpts.user of type string"),
            (r#"{"User":[]}"#, "array into Go struct field ClientOpts.user of type string"),
            (r#"{"verbose":"x"}"#, "string into Go struct field ClientOpts.verbose of type bool"),
            (
                r#"{"protocol":1.5}"#,
                "number 1.5 into Go struct field ClientOpts.protocol of type int",
            ),
            (
                r#"{"protocol":1e0}"#,
                "number 1e0 into Go struct field ClientOpts.protocol of type int",
            ),
            (r#"{"protocol":true}"#, "bool into Go struct field ClientOpts.protocol of type int"),
            (
                r#"{"import":5}"#,
                "number into Go struct field ClientOpts.import of type server.SubjectPermission",
            ),
        ] {
            let error = format!("json: cannot unmarshal {error}");
            assert_eq!(decoded(json), (Err(error), vec![]), "{json}");
        }
        // The object is decoded without the member of the wrong type.
        let (result, values) = decoded(r#"{"import":{"allow":5}}"#);
        let error = "json: cannot unmarshal number into Go struct field \
                     SubjectPermission.import.allow of type []string";
        assert_eq!(result, Err(error.to_owned()));
        assert_eq!(values, [(3, Value::Permission(SubjectLists::default()))]);
        // The elements that are strings are still decoded.
        let (result, values) = decoded(r#"{"urls":[1,"a"]}"#);
        let error =
            "json: cannot unmarshal number into Go struct field ClientOpts.urls of type string";
        assert_eq!(result, Err(error.to_owned()));
        assert_eq!(values, [(4, Value::Texts(vec!["a".to_owned()]))]);
        let (result, values) = decoded(r#"{"user":1,"verbose":2,"protocol":3}"#);
        assert!(result.unwrap_err().contains("ClientOpts.user"));
        assert_eq!(values, [(2, Value::Integer(3))]);
    }

    #[test]
    fn excessive_nesting_is_rejected_without_a_stack_overflow() {
        let nested = |depth| format!("{{\"a\":{}{}}}", "[".repeat(depth), "]".repeat(depth));
        assert_eq!(decoded(nested(MAX_DEPTH - 1)).0, Ok(()));
        let error = "invalid character '[' exceeded max depth";
        assert_eq!(decoded(nested(MAX_DEPTH)).0, Err(error.to_owned()));
        assert!(decoded("[".repeat(1_000_000)).0.is_err());
    }
}
