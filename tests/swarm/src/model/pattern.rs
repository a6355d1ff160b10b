//! A pattern is the JSON that a reply must contain. The reply may have further fields.

use serde_json::{Value, json};

pub(crate) fn anything() -> Value {
    json!({})
}

/// A reply with these fields, and without an error.
pub(super) fn success(mut fields: Value) -> Value {
    fields["error"] = Value::Null;
    fields["status"] = Value::Null;
    fields
}

pub(super) fn refusal(code: u64) -> Value {
    json!({ "error": { "err_code": code } })
}

/// A refusal whose description tells the client something about the stream.
pub(super) fn refusal_with(code: u64, description: &str) -> Value {
    json!({ "error": { "err_code": code, "description": description } })
}

/// A number from `least` to `most`.
pub(crate) fn between(least: u64, most: u64) -> Value {
    if least == most { least.into() } else { json!({ "between": [least, most] }) }
}

pub(super) fn one_of(patterns: &[Value]) -> Value {
    json!({ "one of": patterns })
}

/// A value without further fields. Servers omit an empty list or map.
pub(super) fn exactly(value: Value) -> Value {
    if value == json!([]) || value == json!({}) { Value::Null } else { json!({ "exactly": value }) }
}

/// Whether a reply fits a pattern. Servers omit fields that are zero or false.
pub(crate) fn fits(reply: &Value, pattern: &Value) -> bool {
    let number = if reply.is_null() { Some(0) } else { reply.as_u64() };
    match pattern {
        Value::Object(fields) => fields.iter().all(|(name, part)| match name.as_str() {
            "between" => (part[0].as_u64()..=part[1].as_u64()).contains(&number),
            "one of" => part.as_array().into_iter().flatten().any(|it| fits(reply, it)),
            "exactly" => reply == part,
            _ => fits(&reply[name], part),
        }),
        Value::Array(parts) => reply.as_array().is_some_and(|list| {
            list.len() == parts.len() && list.iter().zip(parts).all(|(it, part)| fits(it, part))
        }),
        Value::Number(expected) => expected.as_u64() == number,
        Value::Bool(false) => *reply != true,
        _ => reply == pattern,
    }
}

/// The parts of a reply that a pattern mentions, for the text of a violation.
pub(crate) fn excerpt(reply: &Value, pattern: &Value) -> Value {
    match pattern.as_object() {
        Some(fields)
            if reply.is_object() && reply["error"].is_null() && !fields.contains_key("exactly") =>
        {
            let parts = fields.iter().map(|(name, it)| (name.clone(), excerpt(&reply[name], it)));
            Value::Object(parts.collect())
        }
        _ => reply.clone(),
    }
}

#[test]
fn a_reply_matches_only_if_every_field_of_the_pattern_matches() {
    let pattern = success(json!({ "seq": between(2, 3), "count": 0, "duplicate": false }));
    for (reply, expected) in [
        (json!({ "seq": 2, "stream": "A" }), true),
        (json!({ "seq": 4 }), false),
        (json!({ "seq": 2, "count": 1 }), false),
        (json!({ "seq": 2, "duplicate": true }), false),
        (json!({ "seq": 2, "error": { "err_code": 1 } }), false),
        (json!({ "seq": 2, "status": 503 }), false),
    ] {
        assert_eq!(fits(&reply, &pattern), expected, "{reply}");
    }
}
