//! Writing JSON as the Go server does. The output counts towards the work of the turn.

use jetstream_util::work_counter;
use parser::compat::json_write;
use serde::{Deserialize, Deserializer, Serialize};

/// The JSON of a value.
///
/// # Errors
/// Only those of the value's own serializer.
pub fn to_vec<T: Serialize + ?Sized>(value: &T) -> serde_json::Result<Vec<u8>> {
    let out = json_write::to_vec(value)?;
    work_counter::count(out.len());
    Ok(out)
}

/// Whether a value is its type's default, and so left out of JSON.
pub fn is_default<T: Default + PartialEq>(value: &T) -> bool {
    *value == T::default()
}

/// Reads `null` as the zero value.
pub fn or_default<'de, T, D>(deserializer: D) -> Result<T, D::Error>
where
    T: Default + Deserialize<'de>,
    D: Deserializer<'de>,
{
    Ok(Option::<T>::deserialize(deserializer)?.unwrap_or_default())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn html_and_line_separators_are_escaped_in_keys_and_values() {
        let value = serde_json::json!({"a>": "<b>&\u{2028}\u{2029}\u{e9}\n\"", "n": [1, 2.5]});
        let json = String::from_utf8(to_vec(&value).expect("plain value")).expect("text");
        assert_eq!(
            json,
            "{\"a\\u003e\":\"\\u003cb\\u003e\\u0026\\u2028\\u2029\u{e9}\\n\\\"\",\"n\":[1,2.5]}"
        );
        assert_eq!(serde_json::from_str::<serde_json::Value>(&json).expect("own output"), value);
    }
}
