//! Comparing and building JSON documents.

use serde_json::Value;

/// Returns whether `found` contains everything in `expected`. Objects may have more members, arrays
/// must have the same length, and `null` stands for an absent member.
pub fn contains(found: &Value, expected: &Value) -> bool {
    match (found, expected) {
        (Value::Object(_), Value::Object(members)) => {
            members.iter().all(|(key, value)| contains(&found[key], value))
        }
        (Value::Array(found), Value::Array(items)) => {
            found.len() == items.len() && found.iter().zip(items).all(|(a, b)| contains(a, b))
        }
        _ => found == expected,
    }
}

#[track_caller]
pub fn assert_contains(found: &Value, expected: Value) {
    assert!(contains(found, &expected), "expected {expected} in {found}");
}

/// Asserts that an API response has that `err_code`, and `text` in its description.
#[track_caller]
pub fn assert_error(response: &Value, code: u64, text: &str) {
    let error = &response["error"];
    let has_text = error["description"].as_str().is_some_and(|found| found.contains(text));
    assert!(error["err_code"] == code && has_text, "expected {code} {text:?} in {response}");
}

/// An object with the members of both; those of `more` win.
pub fn merged(mut object: Value, more: Value) -> Value {
    for (key, value) in more.as_object().expect("an object") {
        object[key] = value.clone();
    }
    object
}
