//! Parses untrusted JSON within a bound on the memory that it becomes. A parsed value can take a
//! hundred times the size of its text, and the text arrives compressed.

use serde::de::{DeserializeOwned, Error};

/// The maximum memory for the structure of a point or a stream's state, without its strings. That
/// is enough for a million consumers, whose JSON a point keeps as strings.
pub(crate) const MAX_STRUCTURE_BYTES: usize = 256 << 20;
/// The same for a consumer, which has an object for each unacknowledged message.
pub(crate) const MAX_CONSUMER_STRUCTURE_BYTES: usize = 2 << 30;

pub(crate) fn parse<T: DeserializeOwned>(json: &[u8], max_bytes: usize) -> serde_json::Result<T> {
    if structure_bytes(json) > max_bytes {
        return Err(Error::custom("it has too many values"));
    }
    serde_json::from_slice(json)
}

/// Estimates the memory of the parsed arrays and objects, from above.
pub(crate) fn structure_bytes(json: &[u8]) -> usize {
    let mut total = 0_usize;
    let mut bytes = json.iter();
    while let Some(byte) = bytes.next() {
        total = total.saturating_add(match byte {
            // An element has 32 bytes, and an array up to twice the capacity that it needs.
            b',' => 64,
            b'[' => 128,
            // The nodes of an object have 11 members, and may be half empty.
            b'{' => 704,
            b':' => 64,
            b'"' => {
                while bytes.find(|it| matches!(it, b'"' | b'\\')) == Some(&b'\\') {
                    bytes.next();
                }
                // The smallest allocation.
                32
            }
            _ => 0,
        });
    }
    total
}

#[cfg(test)]
mod tests {
    use super::*;
    use serde_json::Value;

    #[test]
    fn the_estimate_covers_the_heap_of_the_parsed_value() {
        let members = Vec::from_iter((0..1025).map(|it| format!(r#""{it}":0"#)));
        let arrays = ["0", "[0]", r#"{"a":0}"#, r#""\"""#, r#"["\\",{}]"#]
            .map(|it| format!("[{}]", [it; 1025].join(",")));
        for json in arrays.into_iter().chain([format!("{{{}}}", members.join(","))]) {
            let mut value = None;
            let heap = allocation_counter::measure(|| {
                value = parse::<Value>(json.as_bytes(), usize::MAX).ok()
            });
            let estimate = structure_bytes(json.as_bytes()) as i64;
            assert!(
                value.is_some() && heap.bytes_current <= estimate,
                "{json:.20}: {estimate}, {heap:?}"
            );
            assert!(parse::<Value>(json.as_bytes(), 1000).is_err());
        }
        assert_eq!(structure_bytes(br#""[{,:\"[""#), 32);
    }
}
