//! Access by name to the members of nested objects, for the claims of JWTs.
//!
//! A value is decoded only when the caller asks for it, so an unknown member may be any JSON. Names
//! match in any case, but the exact spelling is preferred. `null` counts as missing.

use super::{JsonError, Reader, check};
use std::collections::BTreeMap;

/// The text of one valid JSON value.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Json<'a>(&'a [u8]);

impl<'a> Json<'a> {
    const NULL: Json<'static> = Json(b"null");

    /// Validates a text.
    ///
    /// # Errors
    /// The text is not exactly one JSON value.
    pub fn parse(text: &'a [u8]) -> Result<Json<'a>, JsonError> {
        check(text)?;
        Ok(Json(text.trim_ascii()))
    }

    /// Returns the text of the value.
    pub fn as_bytes(self) -> &'a [u8] {
        self.0
    }

    /// Returns whether the value is `null`.
    pub fn is_null(self) -> bool {
        self == Json::NULL
    }

    /// Returns whether the value is an object.
    pub fn is_object(self) -> bool {
        self.reader_of("object").is_some()
    }

    /// Decodes the value if it is a string.
    pub fn text(self) -> Option<String> {
        Some(self.reader_of("string")?.text())
    }

    /// Returns the elements if the value is an array.
    pub fn elements(self) -> Option<Vec<Json<'a>>> {
        let mut elements = Vec::new();
        self.reader_of("array")?.elements(&mut |reader| elements.push(Json(reader.raw())));
        Some(elements)
    }

    fn integer(self) -> Option<i64> {
        std::str::from_utf8(self.0).ok()?.parse().ok()
    }

    fn reader_of(self, wanted_type: &str) -> Option<Reader<'a>> {
        let mut reader = Reader::new(self.0, 0);
        (reader.peek_type() == wanted_type).then_some(reader)
    }

    /// Describes the value for a type error.
    fn description(self) -> String {
        match Reader::new(self.0, 0).peek_type() {
            "number" => format!("number {}", String::from_utf8_lossy(self.0)),
            other => other.to_owned(),
        }
    }
}

/// A JSON object. A missing object is represented as an object without members.
///
/// Each method that reads a member fails if the member has another type.
#[derive(Debug)]
pub struct Object<'a> {
    /// Of several members with exactly the same name, only the last is kept.
    members: BTreeMap<String, Json<'a>>,
    /// The object's name in errors.
    name: &'a str,
}

impl<'a> Object<'a> {
    /// Lists the members of `value`. Errors call the object `name`.
    ///
    /// # Errors
    /// The value is neither an object nor `null`.
    pub fn of(value: Json<'a>, name: &'a str) -> Result<Object<'a>, JsonError> {
        let mut members = BTreeMap::new();
        if let Some(mut reader) = value.reader_of("object") {
            reader.members(&mut |reader, key| {
                members.insert(key.to_owned(), Json(reader.raw()));
            });
        } else if !value.is_null() {
            return Err(JsonError::not_an_object(&value.description(), "jwt", name));
        }
        Ok(Object { members, name })
    }

    /// Returns all members by their exact names.
    pub fn members(&self) -> &BTreeMap<String, Json<'a>> {
        &self.members
    }

    /// Returns a member that is present, even if it is `null`.
    pub fn member(&self, field: &str) -> Option<Json<'a>> {
        let in_any_case = || self.members.iter().find(|(key, _)| key.eq_ignore_ascii_case(field));
        self.members.get_key_value(field).or_else(in_any_case).map(|(_, value)| *value)
    }

    /// Returns a member that is present and not `null`.
    pub fn value(&self, field: &str) -> Option<Json<'a>> {
        self.member(field).filter(|value| !value.is_null())
    }

    /// Reads a string, which is empty if the member is missing.
    pub fn text(&self, field: &str) -> Result<String, JsonError> {
        Ok(self.read(field, "string", Json::text)?.unwrap_or_default())
    }

    /// Reads an integer, which is 0 if the member is missing.
    pub fn integer(&self, field: &str) -> Result<i64, JsonError> {
        self.integer_or(field, 0)
    }

    /// Reads an integer, which is `default` if the member is missing.
    pub fn integer_or(&self, field: &str, default: i64) -> Result<i64, JsonError> {
        Ok(self.read(field, "int64", Json::integer)?.unwrap_or(default))
    }

    /// Reads a boolean, which is `false` if the member is missing.
    pub fn boolean(&self, field: &str) -> Result<bool, JsonError> {
        let decode = |value: Json<'a>| value.reader_of("bool").map(|_| value.0 == b"true");
        Ok(self.read(field, "bool", decode)?.unwrap_or_default())
    }

    /// Reads an object, which is empty if the member is missing.
    pub fn object(&self, field: &'a str) -> Result<Object<'a>, JsonError> {
        Object::of(self.value(field).unwrap_or(Json::NULL), field)
    }

    /// Applies `read` to an object, unless the member is missing.
    pub fn optional<T>(
        &self,
        field: &'a str,
        read: impl FnOnce(Object<'a>) -> Result<T, JsonError>,
    ) -> Result<Option<T>, JsonError> {
        self.value(field).map(|value| read(Object::of(value, field)?)).transpose()
    }

    /// Reads an array; `None` if the member is missing.
    pub fn array(&self, field: &str) -> Result<Option<Vec<Json<'a>>>, JsonError> {
        self.read(field, "[]interface {}", Json::elements)
    }

    /// Reads an array of strings; `None` if the member is missing. `null` is an empty string.
    pub fn texts(&self, field: &str) -> Result<Option<Vec<String>>, JsonError> {
        let text = |item| Ok(self.decode(field, item, "string", Json::text)?.unwrap_or_default());
        self.array(field)?.map(|items| items.into_iter().map(text).collect()).transpose()
    }

    /// Reads an object whose values are integers. `null` is 0.
    pub fn numbers(&self, field: &'a str) -> Result<BTreeMap<String, i64>, JsonError> {
        let object = self.object(field)?;
        object.members.keys().map(|key| Ok((key.clone(), object.integer(key)?))).collect()
    }

    fn read<T>(
        &self,
        field: &str,
        wanted_type: &str,
        decode: impl FnOnce(Json<'a>) -> Option<T>,
    ) -> Result<Option<T>, JsonError> {
        self.decode(field, self.member(field).unwrap_or(Json::NULL), wanted_type, decode)
    }

    /// Decodes a value that belongs to `field`. Returns `None` for `null`.
    fn decode<T>(
        &self,
        field: &str,
        value: Json<'a>,
        wanted_type: &str,
        decode: impl FnOnce(Json<'a>) -> Option<T>,
    ) -> Result<Option<T>, JsonError> {
        if value.is_null() {
            return Ok(None);
        }
        decode(value).map(Some).ok_or_else(|| {
            let place = format!("{}.{field}", self.name);
            JsonError::wrong_type(&value.description(), &place, wanted_type)
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn object(text: &str) -> Object<'_> {
        Object::of(Json::parse(text.as_bytes()).unwrap(), "T").unwrap()
    }

    #[test]
    fn members_are_read_by_type_and_null_counts_as_missing() {
        let read = object(
            r#" { "t" : "a\u00e9" , "i" : -7 , "b" : true , "n" : null ,
                  "l" : [ "x" , null ] , "m" : { "A" : 1 , "a" : null } } "#,
        );
        assert_eq!(read.text("t").unwrap(), "aé");
        assert_eq!(read.integer("i"), Ok(-7));
        assert_eq!(read.boolean("b"), Ok(true));
        assert_eq!(read.texts("l").unwrap().unwrap(), ["x", ""]);
        assert_eq!(read.numbers("m"), Ok([("A".into(), 1), ("a".into(), 0)].into()));

        for missing in ["n", "other"] {
            assert_eq!(read.integer_or(missing, 5), Ok(5));
            assert_eq!(read.texts(missing), Ok(None));
            assert!(read.object(missing).unwrap().members().is_empty());
        }
    }

    #[test]
    fn the_last_member_with_the_exact_name_wins_over_other_spellings() {
        assert_eq!(object(r#"{"a":1,"a":2,"A":3}"#).integer("a"), Ok(2));
        assert_eq!(object(r#"{"\u0041":3}"#).integer("a"), Ok(3));
    }

    #[test]
    fn a_type_error_names_the_value_and_its_place() {
        let read = object(r#"{"f":1.0,"big":9223372036854775808,"s":"1","l":[{}]}"#);
        for (error, found, place, wanted) in [
            (read.integer("f").err(), "number 1.0", "T.f", "int64"),
            (read.integer("big").err(), "number 9223372036854775808", "T.big", "int64"),
            (read.integer("s").err(), "string", "T.s", "int64"),
            (read.boolean("s").err(), "string", "T.s", "bool"),
            (read.texts("l").err(), "object", "T.l", "string"),
        ] {
            assert_eq!(error, Some(JsonError::wrong_type(found, place, wanted)));
        }
        let error = read.object("l").unwrap_err().to_string();
        assert_eq!(error, "json: cannot unmarshal array into Go value of type jwt.l");
    }

    #[test]
    fn an_unknown_member_must_be_valid_but_is_not_decoded() {
        let deep = format!(r#"{{"x":{}{},"y":1e999,"a":1}}"#, "[".repeat(5000), "]".repeat(5000));
        assert_eq!(object(&deep).integer("a"), Ok(1));
        for invalid in ["", r#"{"x":[1,],"a":1}"#, r#"{"a":1} 2"#, r#"{"a":+1}"#] {
            assert!(Json::parse(invalid.as_bytes()).is_err(), "{invalid}");
        }
    }
}
