//! Reading JSON objects as the Go server does: names match in any case, `null` counts as missing,
//! and a value of an unexpected type is an error.

use super::DecodeError;
use serde_json::{Map, Value};

/// A JSON object. A missing object is represented as an object without members.
#[derive(Clone, Copy)]
pub(super) struct Object<'a> {
    map: Option<&'a Map<String, Value>>,
    /// The object's name in error messages.
    name: &'a str,
}

/// Parses JSON in which bytes that are not UTF-8 count as replacement characters.
pub(super) fn parse(json: &[u8]) -> Result<Value, DecodeError> {
    serde_json::from_str(&String::from_utf8_lossy(json))
        .map_err(|e| DecodeError::other(e.to_string()))
}

fn type_name(value: &Value) -> String {
    match value {
        Value::Null => "null".to_owned(),
        Value::Bool(_) => "bool".to_owned(),
        Value::Number(n) => format!("number {n}"),
        Value::String(_) => "string".to_owned(),
        Value::Array(_) => "array".to_owned(),
        Value::Object(_) => "object".to_owned(),
    }
}

impl<'a> Object<'a> {
    /// A value that has to be an object.
    pub(super) fn of(value: &'a Value, name: &'a str) -> Result<Object<'a>, DecodeError> {
        match value {
            Value::Null => Ok(Object { map: None, name }),
            Value::Object(map) => Ok(Object { map: Some(map), name }),
            _ => Err(DecodeError::other(format!(
                "json: cannot unmarshal {} into Go value of type jwt.{name}",
                type_name(value)
            ))),
        }
    }

    fn wrong(&self, field: &str, value: &Value, wanted: &str) -> DecodeError {
        let found = type_name(value);
        let name = self.name;
        DecodeError::other(format!(
            "json: cannot unmarshal {found} into Go struct field {name}.{field} of type {wanted}"
        ))
    }

    /// Returns the members, if the object is present.
    pub(super) fn members(&self) -> Option<&'a Map<String, Value>> {
        self.map
    }

    /// Returns a member that is present and not `null`.
    pub(super) fn value(&self, field: &str) -> Option<&'a Value> {
        self.member(field).filter(|value| !value.is_null())
    }

    /// Returns a member that is present, even if it is `null`.
    pub(super) fn member(&self, field: &str) -> Option<&'a Value> {
        let map = self.map?;
        map.get(field).or_else(|| {
            map.iter().find(|(key, _)| key.eq_ignore_ascii_case(field)).map(|(_, value)| value)
        })
    }

    pub(super) fn text(&self, field: &str) -> Result<String, DecodeError> {
        match self.value(field) {
            None => Ok(String::new()),
            Some(Value::String(text)) => Ok(text.clone()),
            Some(other) => Err(self.wrong(field, other, "string")),
        }
    }

    pub(super) fn integer(&self, field: &str) -> Result<i64, DecodeError> {
        self.integer_or(field, 0)
    }

    pub(super) fn integer_or(&self, field: &str, default: i64) -> Result<i64, DecodeError> {
        match self.value(field) {
            None => Ok(default),
            Some(value) => value.as_i64().ok_or_else(|| self.wrong(field, value, "int64")),
        }
    }

    pub(super) fn boolean(&self, field: &str) -> Result<bool, DecodeError> {
        match self.value(field) {
            None => Ok(false),
            Some(Value::Bool(on)) => Ok(*on),
            Some(other) => Err(self.wrong(field, other, "bool")),
        }
    }

    /// Returns the member with this name as an object, or an empty object if the member is missing.
    pub(super) fn object(&self, field: &'a str) -> Result<Object<'a>, DecodeError> {
        Object::of(self.value(field).unwrap_or(&Value::Null), field)
    }

    /// Applies `read` to the object member of that name, if it is present.
    pub(super) fn optional<T>(
        &self,
        field: &'a str,
        read: impl FnOnce(Object<'a>) -> Result<T, DecodeError>,
    ) -> Result<Option<T>, DecodeError> {
        self.value(field).map(|value| read(Object::of(value, field)?)).transpose()
    }

    /// An array; `None` if it is missing.
    pub(super) fn array(&self, field: &str) -> Result<Option<&'a [Value]>, DecodeError> {
        match self.value(field) {
            None => Ok(None),
            Some(Value::Array(items)) => Ok(Some(items)),
            Some(other) => Err(self.wrong(field, other, "[]interface {}")),
        }
    }

    /// An array of strings; `None` if it is missing.
    pub(super) fn texts(&self, field: &str) -> Result<Option<Vec<String>>, DecodeError> {
        let Some(items) = self.array(field)? else { return Ok(None) };
        let mut texts = Vec::with_capacity(items.len());
        for item in items {
            match item {
                Value::String(text) => texts.push(text.clone()),
                Value::Null => texts.push(String::new()),
                other => return Err(self.wrong(field, other, "string")),
            }
        }
        Ok(Some(texts))
    }

    /// Reads a member that is an object with integer values.
    pub(super) fn numbers(
        &self,
        field: &'a str,
    ) -> Result<std::collections::BTreeMap<String, i64>, DecodeError> {
        let object = self.object(field)?;
        let mut numbers = std::collections::BTreeMap::new();
        for (key, value) in object.map.into_iter().flatten() {
            let number = if value.is_null() { Some(0) } else { value.as_i64() };
            let number = number.ok_or_else(|| object.wrong(key, value, "int64"))?;
            numbers.insert(key.clone(), number);
        }
        Ok(numbers)
    }
}
