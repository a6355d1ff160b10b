//! Reads the files that an operator names: configurations, certificates, credentials and keys.
//!
//! Text is UTF-8, or UTF-16 with a byte order mark. A byte that cannot be decoded becomes
//! [`UNDECODABLE`], which the reader of each format refuses within a value.

use std::fs::File;
use std::io::{self, Read};
use std::path::Path;

/// The maximum size of a file other than a configuration. The bundle of all public certificate
/// authorities has less than 1 MiB.
pub const MAX_BYTES: u64 = 16 << 20;

/// The character that stands for bytes that cannot be decoded.
pub const UNDECODABLE: char = char::REPLACEMENT_CHARACTER;

/// The byte order mark, which remains inside a text that was joined from several files.
pub const BYTE_ORDER_MARK: char = '\u{feff}';

/// Reads a file, which may be a pipe or a device.
///
/// # Errors
/// The file cannot be read, or has more than `max_bytes`.
pub fn read_bytes(path: impl AsRef<Path>, max_bytes: u64) -> io::Result<Vec<u8>> {
    let mut bytes = Vec::new();
    let mut file = File::open(path)?;
    file.by_ref().take(max_bytes).read_to_end(&mut bytes)?;
    if io::copy(&mut file.take(1), &mut io::sink())? > 0 {
        let text = format!("the file has more than {max_bytes} bytes");
        return Err(io::Error::new(io::ErrorKind::FileTooLarge, text));
    }
    Ok(bytes)
}

/// Reads a text file of at most [`MAX_BYTES`].
///
/// # Errors
/// The file cannot be read, or is too large.
pub fn read_text(path: impl AsRef<Path>) -> io::Result<String> {
    read_bytes(path, MAX_BYTES).map(|bytes| decode(&bytes))
}

/// Converts the content of a file to text.
#[must_use]
pub fn decode(bytes: &[u8]) -> String {
    encoding_rs::UTF_8.decode(bytes).0.into_owned()
}

/// Returns whether the content begins with a byte order mark, which a Go server takes for text.
#[must_use]
pub fn has_byte_order_mark(bytes: &[u8]) -> bool {
    encoding_rs::Encoding::for_bom(bytes).is_some()
}

/// Returns the lines of a text that are not empty, without the white space around them.
pub fn trimmed_lines(text: &str) -> impl Iterator<Item = &str> {
    let is_padding = |c: char| c.is_whitespace() || c == BYTE_ORDER_MARK;
    let lines = text.split(['\r', '\n']).map(move |line| line.trim_matches(is_padding));
    lines.filter(|line| !line.is_empty())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_endless_file_is_refused_at_the_limit() {
        let error = read_text("/dev/zero").unwrap_err();
        assert_eq!(error.to_string(), "the file has more than 16777216 bytes");
    }

    #[test]
    fn a_file_of_exactly_the_limit_is_read() {
        let file = tempfile::NamedTempFile::new().unwrap();
        std::fs::write(&file, "four").unwrap();
        assert_eq!(read_bytes(&file, 4).unwrap(), b"four");
        assert_eq!(read_bytes(&file, 3).unwrap_err().kind(), io::ErrorKind::FileTooLarge);
    }
}
