//! The checksum of a configuration: SHA-256 of its JSON form.
//!
//! Formatting, comments and quoting do not change the checksum; includes and variables are
//! resolved. The JSON form is sorted by key and escapes `<`, `>` and `&`, as the Go server's
//! encoder does.

use super::value::{Kind, Table, Value};
use data_encoding::HEXLOWER;
use parser::compat::json_write;
use sha2::{Digest, Sha256};

/// `sha256:` and the hex digest.
#[must_use]
pub fn of(table: &Table) -> String {
    let mut hasher = Sha256::new();
    hash_table(&mut hasher, table);
    hasher.update(b"\n");
    format!("sha256:{}", HEXLOWER.encode(&hasher.finalize()))
}

fn hash_table(hasher: &mut Sha256, table: &Table) {
    let mut entries: Vec<(&str, &Value)> = table.iter().collect();
    entries.sort_unstable_by_key(|(key, _)| key.as_bytes());
    hasher.update(b"{");
    for (i, (key, value)) in entries.into_iter().enumerate() {
        if i > 0 {
            hasher.update(b",");
        }
        hash_string(hasher, key.as_bytes());
        hasher.update(b":");
        hash_value(hasher, value);
    }
    hasher.update(b"}");
}

/// Recurses as deeply as values nest, which the parser bounds.
fn hash_value(hasher: &mut Sha256, value: &Value) {
    match &value.kind {
        Kind::String(bytes) => hash_string(hasher, bytes),
        Kind::Bool(on) => hasher.update(on.to_string()),
        Kind::Integer(number) => hasher.update(number.to_string()),
        Kind::Float(number) => hasher.update(json_write::to_vec(number).unwrap_or_default()),
        Kind::Datetime(time) => hasher.update(format!("\"{time}\"")),
        Kind::Array(array) => {
            hasher.update(b"[");
            for (i, item) in array.items().iter().enumerate() {
                if i > 0 {
                    hasher.update(b",");
                }
                hash_value(hasher, item);
            }
            hasher.update(b"]");
        }
        Kind::Table(table) => hash_table(hasher, table),
    }
}

/// Each byte that is not UTF-8 counts as an escaped replacement character.
fn hash_string(hasher: &mut Sha256, bytes: &[u8]) {
    hasher.update(b"\"");
    for chunk in bytes.utf8_chunks() {
        let quoted = json_write::to_vec(chunk.valid()).unwrap_or_default();
        if let [b'"', escaped @ .., b'"'] = quoted.as_slice() {
            hasher.update(escaped);
        }
        hasher.update("\\ufffd".repeat(chunk.invalid().len()));
    }
    hasher.update(b"\"");
}
