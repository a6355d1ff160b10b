//! JSON objects written by other servers. Unknown fields are preserved.

use super::DecodeError;
use jetstream_api::gojson;
use jetstream_util::time::DateTime;
use parser::compat::json_read::{Reader, check_next};
use serde::Serialize;
use serde::de::DeserializeOwned;

/// The fields of an object that have not been taken yet, with their raw JSON values.
pub struct Fields<'a>(Vec<(String, &'a [u8])>);

/// Fields that this version does not know, with their raw JSON values.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct UnknownFields(Vec<(String, Box<[u8]>)>);

impl UnknownFields {
    /// Removes a field. Returns whether the field was present.
    pub(crate) fn remove(&mut self, name: &str) -> bool {
        let before = self.0.len();
        self.0.retain(|(own, _)| !own.eq_ignore_ascii_case(name));
        self.0.len() < before
    }
}

impl<'a> Fields<'a> {
    /// Splits a JSON object into its fields.
    pub fn of(json: &'a [u8]) -> Result<Fields<'a>, DecodeError> {
        let end = check_next(json, 0).map_err(|error| DecodeError(error.to_string()))?;
        if !json.get(end..).unwrap_or_default().trim_ascii().is_empty() {
            return Err(DecodeError("more than one value".to_owned()));
        }
        let mut reader = Reader::new(json, 0);
        if reader.peek_type() != "object" {
            return Err(DecodeError("no object".to_owned()));
        }
        let mut fields = Vec::new();
        reader.members(&mut |reader, name| fields.push((name.to_owned(), reader.raw())));
        Ok(Fields(fields))
    }

    /// Returns the value of a field, or `None` if it is missing or `null`. If the field is
    /// repeated, the last value counts.
    pub fn raw(&mut self, name: &str) -> Option<&'a [u8]> {
        let mut found = None;
        self.0.retain(|(own, value)| {
            let is_it = own.eq_ignore_ascii_case(name);
            if is_it {
                found = Some(*value);
            }
            !is_it
        });
        found.filter(|value| *value != b"null")
    }

    /// The value of a field, or the type's default if it is missing.
    pub fn take<T: DeserializeOwned + Default>(&mut self, name: &str) -> Result<T, DecodeError> {
        let Some(value) = self.raw(name) else { return Ok(T::default()) };
        serde_json::from_slice(value).map_err(|error| DecodeError(format!("{name}: {error}")))
    }

    /// Returns the value of a time field, or the zero time if the field is missing.
    pub(crate) fn time(&mut self, name: &str) -> Result<DateTime, DecodeError> {
        Ok(self.take::<Option<DateTime>>(name)?.unwrap_or(DateTime::ZERO))
    }

    /// Each field that was not taken, as an object of its own.
    pub(crate) fn into_objects(self) -> impl Iterator<Item = Vec<u8>> {
        self.0.into_iter().map(|(name, value)| Object::new().raw(&name, value).end())
    }

    /// All fields that were not taken.
    pub(crate) fn rest(self) -> UnknownFields {
        UnknownFields(self.0.into_iter().map(|(name, value)| (name, value.into())).collect())
    }
}

/// An object being written, field by field.
pub struct Object(Vec<u8>);

impl Default for Object {
    fn default() -> Object {
        Object::new()
    }
}

impl Object {
    /// Begins an empty object.
    pub fn new() -> Object {
        Object(vec![b'{'])
    }

    /// Adds a field whose value is already encoded.
    pub fn raw(&mut self, name: &str, json: &[u8]) -> &mut Object {
        if self.0.len() > 1 {
            self.0.push(b',');
        }
        self.0.extend_from_slice(&json_of(name));
        self.0.push(b':');
        self.0.extend_from_slice(json);
        self
    }

    /// Adds a field.
    pub fn field(&mut self, name: &str, value: &(impl Serialize + ?Sized)) -> &mut Object {
        self.raw(name, &json_of(value))
    }

    /// Adds a field unless it has the default value.
    pub fn unless_default<T: Serialize + Default + PartialEq>(
        &mut self,
        name: &str,
        value: &T,
    ) -> &mut Object {
        if *value == T::default() { self } else { self.field(name, value) }
    }

    /// Adds the preserved unknown fields.
    pub(crate) fn rest(&mut self, unknown: &UnknownFields) -> &mut Object {
        for (name, value) in &unknown.0 {
            self.raw(name, value);
        }
        self
    }

    /// Closes the object, and returns its JSON.
    pub fn end(&mut self) -> Vec<u8> {
        self.0.push(b'}');
        std::mem::take(&mut self.0)
    }
}

/// Encodes a value as JSON. The types here always serialise: they are plain, with string keys.
pub fn json_of(value: &(impl Serialize + ?Sized)) -> Vec<u8> {
    gojson::to_vec(value).unwrap_or_default()
}

/// Builds an array from values that are already encoded.
pub(super) fn array(values: impl IntoIterator<Item = Vec<u8>>) -> Vec<u8> {
    let mut out = vec![b'['];
    for value in values {
        if out.len() > 1 {
            out.push(b',');
        }
        out.extend_from_slice(&value);
    }
    out.push(b']');
    out
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn field_names_are_case_insensitive_and_the_last_duplicate_wins() {
        let mut fields =
            Fields::of(br#" {"A":1,"b":"x","a":2,"c":null,"D":[1, 2]} "#).expect("JSON");
        assert_eq!(fields.take::<u64>("a").expect("number"), 2);
        assert_eq!(fields.take::<String>("c").expect("text"), "");
        assert!(fields.take::<u64>("b").is_err());
        let rest = fields.rest();
        assert_eq!(
            Object::new().field("x<", "y").rest(&rest).end(),
            br#"{"x\u003c":"y","D":[1, 2]}"#
        );
    }

    #[test]
    fn json_that_is_not_an_object_is_refused() {
        for json in ["", "[]", "null", "{", "{} {}", r#"{"a"}"#] {
            assert!(Fields::of(json.as_bytes()).is_err(), "{json}");
        }
    }
}
