//! Decoding the JSON of requests as the Go server does.
//!
//! A [`Shape`] describes what a request may contain. The text is checked and normalised for the
//! types of this crate: names get their canonical spelling, unknown fields and `null` are removed,
//! and the last of several duplicates is kept. Errors have the Go server's wording, and only the
//! first error is reported.

use jetstream_util::work_counter;
use parser::compat::json_read::{Reader, check_next};
use parser::compat::quote::quote;
use serde::de::DeserializeOwned;
use serde_json::{Map, Value};

/// A kind of value.
#[derive(Clone, Copy)]
pub enum Shape {
    /// A boolean.
    Bool,
    /// A string.
    Text,
    /// A whole number of the named type, within bounds.
    Integer(&'static str, i64, i64),
    /// A whole number of 64 bits without sign.
    Unsigned,
    /// A date and time of RFC 3339.
    Time,
    /// One of a few words.
    Words(&'static [&'static str], UnknownWordError),
    /// An array.
    List(&'static Shape),
    /// An object with arbitrary keys and string values.
    Map,
    /// An object with arbitrary keys and unsigned integer values.
    Counts,
    /// An object.
    Object(&'static Object),
    /// An object that the Go server holds by pointer. In error texts, the type of a list of such
    /// objects has a `*`.
    Pointer(&'static Object),
}

/// The error for a word that is not among the known words.
#[derive(Clone, Copy)]
pub enum UnknownWordError {
    /// `can not unmarshal "\"x\""`.
    CanNotUnmarshal,
    /// Like [`UnknownWordError::CanNotUnmarshal`], and known words may be written in any case.
    AnyCase,
    /// This error text.
    Says(&'static str),
    /// This error text, followed by the given value.
    SaysWhat(&'static str),
}

/// The fields of an object.
pub struct Object {
    /// The name of the Go server's type.
    pub name: &'static str,
    /// The fields with their names.
    pub fields: &'static [(&'static str, Shape)],
    /// The fields of an embedded type, whose name appears in errors.
    pub embedded: Option<&'static Object>,
}

/// Returns the shape of a signed 64-bit integer with the given type name.
pub const fn int64(name: &'static str) -> Shape {
    Shape::Integer(name, i64::MIN, i64::MAX)
}

impl Shape {
    fn type_name(self) -> String {
        match self {
            Shape::Bool => "bool".to_owned(),
            Shape::Text | Shape::Words(..) => "string".to_owned(),
            Shape::Integer(name, ..) => name.to_owned(),
            Shape::Unsigned => "uint64".to_owned(),
            Shape::Time => "time.Time".to_owned(),
            Shape::List(Shape::Pointer(object)) => format!("[]*server.{}", object.name),
            Shape::List(of) => format!("[]{}", of.type_name()),
            Shape::Map => "map[string]string".to_owned(),
            Shape::Counts => "map[string]uint64".to_owned(),
            Shape::Object(object) | Shape::Pointer(object) => format!("server.{}", object.name),
        }
    }
}

/// The reason why a request cannot be decoded. The text of the error follows `invalid JSON: ` in
/// the API error, and has the Go server's wording.
#[derive(Clone, PartialEq, Eq, Debug, thiserror::Error)]
pub enum DecodeError {
    /// The text ends in the middle of a JSON value.
    #[error("unexpected EOF")]
    UnexpectedEnd,
    /// The text is not valid JSON. The string describes the error and its offset.
    #[error("{0}")]
    Syntax(String),
    /// The request is a JSON value other than an object.
    #[error("json: cannot unmarshal {found} into Go value of type server.{object}")]
    NotAnObject {
        /// The JSON type of the value.
        found: &'static str,
        /// The [`Object::name`] of the request.
        object: &'static str,
    },
    /// The value of a field has the wrong type, or is out of range.
    #[error("json: cannot unmarshal {found} into Go struct field {field} of type {expected}")]
    WrongType {
        /// The JSON type of the value. For a number that is out of range, the digits follow.
        found: String,
        /// The name of the object, followed by the path of the field.
        field: String,
        /// The Go type of the field.
        expected: String,
    },
    /// The request has a field with this name, which strict decoding does not allow.
    #[error("json: unknown field {}", quote(.0))]
    UnknownField(String),
    /// A value is not valid for its field, for example an unknown policy or a malformed time.
    #[error("{0}")]
    InvalidValue(String),
}

/// Decodes a request. Several concatenated JSON values are applied in order.
///
/// # Errors
/// Returns the first error in the text. With `strict`, an unknown field is an error too.
pub fn decode<T: DeserializeOwned>(
    json: &[u8],
    object: &'static Object,
    strict: bool,
) -> Result<T, DecodeError> {
    work_counter::count(json.len());
    let mut taken = Map::new();
    let mut at = 0;
    while json.get(at..).is_some_and(|rest| !rest.trim_ascii().is_empty()) {
        let end = check_next(json, at).map_err(|error| {
            if error.is_cut() {
                return DecodeError::UnexpectedEnd;
            }
            let read = error.read().map(|read| format!(" at offset {read}"));
            DecodeError::Syntax(format!("{error}{}", read.unwrap_or_default()))
        })?;

        let mut walk = Walk { strict, first: None, refused: None };
        let mut reader = Reader::new(json, at);
        match reader.peek_type() {
            "null" => {}
            "object" => walk.object(&mut reader, object, "", &mut taken),
            found => walk.record(DecodeError::NotAnObject { found, object: object.name }),
        }

        if let Some(error) = walk.refused.map(DecodeError::InvalidValue).or(walk.first) {
            return Err(error);
        }
        at = end;
    }
    serde_json::from_value(Value::Object(taken))
        .map_err(|error| DecodeError::InvalidValue(error.to_string()))
}

/// Whether a body starts like a JSON object or array. An optional body that starts differently is
/// ignored.
pub fn looks_like_json(body: &[u8]) -> bool {
    matches!(body.trim_ascii_start().first(), Some(b'{' | b'['))
}

/// Whether a body is empty, or an empty object.
pub fn is_empty(body: &[u8]) -> bool {
    match body.trim_ascii() {
        [b'{', inner @ .., b'}'] => inner.trim_ascii().is_empty(),
        _ => body.is_empty(),
    }
}

struct Walk {
    strict: bool,
    /// The error for the first value of a wrong type, or for the first unknown field.
    first: Option<DecodeError>,
    /// The error for a value that is invalid for its type, such as an unknown policy. This error
    /// ends the walk.
    refused: Option<String>,
}

impl Walk {
    fn record(&mut self, error: DecodeError) {
        self.first.get_or_insert(error);
    }

    fn wrong(&mut self, found: &str, object: &Object, path: &str, wanted: &str) {
        // Only the first error is reported, so no text is built for further errors. A long list may
        // have an error in every element.
        if self.first.is_some() {
            return;
        }
        self.record(DecodeError::WrongType {
            found: found.to_owned(),
            field: format!("{}.{path}", object.name),
            expected: wanted.to_owned(),
        });
    }

    fn object(
        &mut self,
        reader: &mut Reader<'_>,
        object: &'static Object,
        path: &str,
        into: &mut Map<String, Value>,
    ) {
        reader.members(&mut |reader, key| {
            if self.refused.is_some() {
                return reader.skip();
            }
            let Some((name, shape, within)) = find(object, key) else {
                if self.strict && self.first.is_none() {
                    self.record(DecodeError::UnknownField(key.to_owned()));
                }
                return reader.skip();
            };

            let path = [path, within, name];
            let path: Vec<&str> = path.into_iter().filter(|part| !part.is_empty()).collect();
            let path = path.join(".");
            let mut before = into.remove(name);
            let value = self.value(reader, shape, object, &path, &mut before);

            // A `null` clears an earlier value of the field only if the field is nullable.
            let is_nullable = matches!(
                shape,
                Shape::Pointer(_) | Shape::Time | Shape::List(_) | Shape::Map | Shape::Counts
            );
            let value = if is_nullable { value } else { value.or(before) };
            if let Some(value) = value {
                into.insert(name.to_owned(), value);
            }
        });
    }

    /// Reads the next value. Returns `None` for a `null` or an invalid value.
    fn value(
        &mut self,
        reader: &mut Reader<'_>,
        shape: Shape,
        object: &'static Object,
        path: &str,
        before: &mut Option<Value>,
    ) -> Option<Value> {
        let found = reader.peek_type();
        match (shape, found) {
            // For a word with its own error text, the Go server first requires the value to be a
            // string.
            (
                Shape::Words(_, UnknownWordError::Says(_)),
                "number" | "bool" | "array" | "object",
            ) => {
                self.wrong(found, object, path, "string");
            }
            (Shape::Words(known, unknown), _) => return self.word(reader.raw(), known, unknown),
            (_, "null") => {
                reader.skip();
                return None;
            }
            (Shape::Bool, "bool") => return Some(Value::Bool(reader.raw() == b"true")),
            (Shape::Text, "string") => return Some(Value::String(reader.text())),
            (Shape::Time, _) => return self.time(reader, found),
            (Shape::Integer(name, min, max), "number") => {
                let digits = String::from_utf8_lossy(reader.raw()).into_owned();
                let number = digits.parse::<i64>().ok().filter(|n| (min..=max).contains(n));
                if number.is_none() {
                    self.wrong(&format!("number {digits}"), object, path, name);
                }
                return number.map(Value::from);
            }
            (Shape::Unsigned, "number") => {
                let digits = String::from_utf8_lossy(reader.raw()).into_owned();
                let number = digits.parse::<u64>().ok();
                if number.is_none() {
                    self.wrong(&format!("number {digits}"), object, path, "uint64");
                }
                return number.map(Value::from);
            }
            (Shape::List(of), "array") => {
                let mut list = Vec::new();
                reader.elements(&mut |reader| {
                    let value = self.value(reader, *of, object, path, &mut None);
                    // A `null` still counts as an element.
                    if self.first.is_none() {
                        list.push(value.unwrap_or_else(|| empty(*of)));
                    }
                });
                return Some(Value::Array(list));
            }
            (Shape::Map, "object") => return Some(self.map(reader, Shape::Text, object, path)),
            (Shape::Counts, "object") => {
                return Some(self.map(reader, Shape::Unsigned, object, path));
            }
            (Shape::Object(of) | Shape::Pointer(of), "object") => {
                let mut map = match before.take() {
                    Some(Value::Object(map)) => map,
                    _ => Map::new(),
                };
                self.object(reader, of, path, &mut map);
                return Some(Value::Object(map));
            }
            _ if self.first.is_some() => {}
            _ => self.wrong(found, object, path, &shape.type_name()),
        }
        reader.skip();
        None
    }

    /// Reads an object whose values all have the same kind.
    fn map(
        &mut self,
        reader: &mut Reader<'_>,
        of: Shape,
        object: &'static Object,
        path: &str,
    ) -> Value {
        let mut map = Map::new();
        reader.members(&mut |reader, key| {
            let value = self.value(reader, of, object, path, &mut None);
            map.insert(key.to_owned(), value.unwrap_or_else(|| empty(of)));
        });
        Value::Object(map)
    }

    fn word(&mut self, raw: &[u8], known: &[&str], unknown: UnknownWordError) -> Option<Value> {
        let text = String::from_utf8_lossy(raw).into_owned();
        let given = text.strip_prefix('"').and_then(|t| t.strip_suffix('"'));
        let found = given.and_then(|given| {
            known.iter().find(|word| match unknown {
                UnknownWordError::AnyCase => word.eq_ignore_ascii_case(given),
                _ => **word == given,
            })
        });
        if let Some(word) = found {
            return Some(Value::String((*word).to_owned()));
        }

        self.refused = Some(match unknown {
            UnknownWordError::CanNotUnmarshal | UnknownWordError::AnyCase => {
                format!("can not unmarshal {}", quote(&text))
            }
            UnknownWordError::Says(what) => what.to_owned(),
            UnknownWordError::SaysWhat(what) => format!("{what}: {text}"),
        });
        None
    }

    fn time(&mut self, reader: &mut Reader<'_>, found: &str) -> Option<Value> {
        if found != "string" {
            reader.skip();
            self.refused = Some("Time.UnmarshalJSON: input is not a JSON string".to_owned());
            return None;
        }
        let text = reader.text();
        if jetstream_util::time::DateTime::parse(&text).is_ok() {
            return Some(Value::String(text));
        }
        let quoted = quote(&text);
        self.refused = Some(format!(
            "parsing time {quoted} as \"2006-01-02T15:04:05Z07:00\": cannot parse {quoted} as \
             \"2006\""
        ));
        None
    }
}

/// Returns the element that a `null` or an invalid value leaves in a list.
fn empty(shape: Shape) -> Value {
    match shape {
        Shape::Bool => Value::Bool(false),
        Shape::Text | Shape::Words(..) | Shape::Time => Value::String(String::new()),
        Shape::Integer(..) | Shape::Unsigned => Value::from(0),
        Shape::List(_) => Value::Array(Vec::new()),
        Shape::Map | Shape::Counts | Shape::Object(_) | Shape::Pointer(_) => {
            Value::Object(Map::new())
        }
    }
}

/// Finds the field named `key`, ignoring case. Also returns the name of the embedded type that
/// declares the field, if any.
fn find(object: &'static Object, key: &str) -> Option<(&'static str, Shape, &'static str)> {
    let within = |o: &'static Object, via: &'static str| {
        let exact = o.fields.iter().find(|(name, _)| *name == key);
        let any = exact.or_else(|| o.fields.iter().find(|(n, _)| n.eq_ignore_ascii_case(key)));
        any.map(|(name, shape)| (*name, *shape, via))
    };
    within(object, "").or_else(|| {
        let embedded = object.embedded?;
        within(embedded, embedded.name)
    })
}
