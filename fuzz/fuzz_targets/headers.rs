//! Checks operations on arbitrary header blocks. No operation may panic or run without bound, a
//! field must be at the position that the search reports, and an edit must change only the named
//! field.
//!
//! The input is `<key> NUL <value> NUL <header block>`.

#![no_main]

#[path = "../../parser/tests/headers/reparse.rs"]
mod reparse;

use libfuzzer_sys::fuzz_target;
use parser::headers;

fuzz_target!(|data: &[u8]| {
    let mut parts = data.splitn(3, |byte| *byte == 0);
    let (Some(key), Some(value), Some(header)) = (parts.next(), parts.next(), parts.next()) else {
        return;
    };
    let _ = headers::status(header);
    let _ = headers::without_status(header);
    headers::append(&mut header.to_vec(), key, value);
    let _ = headers::set(header, key, value);
    let mut left = header.to_vec();
    headers::remove_prefixed(&mut left, key);
    assert!(left.len() <= header.len());
    for (name, content) in headers::fields(header) {
        assert!(!name.is_empty() && !content.is_empty());
    }
    if let Some(index) = headers::key_index(header, key) {
        assert!(header[..index].ends_with(b"\r\n"));
        assert!(header[index..].strip_prefix(key).is_some_and(|tail| tail.starts_with(b":")));
        assert!(headers::get(header, key).is_some());
        assert!(headers::get_ignore_case(header, key).is_some());
    }

    // The remaining guarantees of the edits apply only to a well-formed key.
    if key.is_empty() || !key.iter().all(|byte| byte.is_ascii_alphanumeric() || *byte == b'-') {
        return;
    }
    reparse::check(header, key, value);
});
