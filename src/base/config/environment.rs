//! The configuration's access to files and environment variables.
//!
//! No other code in [`crate::config`] accesses the system. Tests provide their own files and
//! variables through [`Environment`]; the server uses [`ProcessEnvironment`].

use super::text::system_error;
use crate::files;
use std::fs;
use std::io;

/// Access to files and environment variables while a configuration is read.
pub trait Environment {
    /// The contents of a file of at most `max_bytes`.
    ///
    /// # Errors
    /// The system's error; see [`ReadError`] for its text.
    fn read_file(&self, path: &str, max_bytes: u64) -> io::Result<Vec<u8>>;

    /// The value of an environment variable.
    fn variable(&self, name: &str) -> Option<Vec<u8>>;

    /// Whether the path is a directory the owner may write to; `None` if nothing is there.
    fn is_writable_directory(&self, path: &str) -> Option<bool>;

    /// Creates a directory and its parents.
    ///
    /// # Errors
    /// The system's error.
    fn create_directory(&self, path: &str) -> io::Result<()>;
}

/// The files and variables of the process.
#[derive(Clone, Copy, Debug, Default)]
pub struct ProcessEnvironment;

impl Environment for ProcessEnvironment {
    fn read_file(&self, path: &str, max_bytes: u64) -> io::Result<Vec<u8>> {
        files::read_bytes(path, max_bytes)
    }

    fn variable(&self, name: &str) -> Option<Vec<u8>> {
        // The standard library would panic on a name that the system does not allow.
        if name.is_empty() || name.contains(['=', '\0']) {
            return None;
        }
        Some(std::os::unix::ffi::OsStringExt::into_vec(std::env::var_os(name)?))
    }

    fn is_writable_directory(&self, path: &str) -> Option<bool> {
        let metadata = fs::metadata(path).ok()?;
        let mode = std::os::unix::fs::PermissionsExt::mode(&metadata.permissions());
        Some(metadata.is_dir() && mode & 0o200 != 0)
    }

    fn create_directory(&self, path: &str) -> io::Result<()> {
        fs::create_dir_all(path)
    }
}

/// A file cannot be read. The text is the one that operators know, for example
/// `open <path>: no such file or directory`.
#[derive(Debug, thiserror::Error)]
#[error("{} {path}: {}", failed_action(.source), system_error(.source))]
pub struct ReadError {
    path: String,
    source: io::Error,
}

fn failed_action(error: &io::Error) -> &'static str {
    // Opening a directory succeeds, and only reading it fails.
    match error.kind() {
        io::ErrorKind::IsADirectory | io::ErrorKind::FileTooLarge | io::ErrorKind::InvalidData => {
            "read"
        }
        _ => "open",
    }
}

impl ReadError {
    pub(super) fn undecodable(path: &str, line: usize) -> ReadError {
        let text = format!("line {line} has a byte that is not text; restore the file");
        ReadError {
            path: path.to_owned(),
            source: io::Error::new(io::ErrorKind::InvalidData, text),
        }
    }

    /// Whether nothing exists at the path.
    pub(super) fn is_absent(&self) -> bool {
        matches!(self.source.kind(), io::ErrorKind::NotFound | io::ErrorKind::NotADirectory)
    }
}

/// The content of a text file.
pub(super) struct TextFile {
    pub text: String,
    pub has_byte_order_mark: bool,
}

/// Reads a text file of at most `max_bytes`.
pub(super) fn read(
    environment: &dyn Environment,
    path: &str,
    max_bytes: u64,
) -> Result<TextFile, ReadError> {
    let bytes = environment.read_file(path, max_bytes);
    let bytes = bytes.map_err(|source| ReadError { path: path.to_owned(), source })?;
    Ok(TextFile {
        text: files::decode(&bytes),
        has_byte_order_mark: files::has_byte_order_mark(&bytes),
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn failures_to_read_name_action_path_and_reason() {
        let directory = tempfile::tempdir().unwrap();
        let path = directory.path().to_str().unwrap();
        let error = |path| read(&ProcessEnvironment, path, 1).err().unwrap().to_string();
        assert_eq!(error(path), format!("read {path}: is a directory"));
        let missing = format!("{path}/missing");
        assert_eq!(error(&missing), format!("open {missing}: no such file or directory"));
        assert_eq!(ProcessEnvironment.is_writable_directory(path), Some(true));
        assert_eq!(ProcessEnvironment.is_writable_directory(&missing), None);
        ProcessEnvironment.create_directory(&format!("{missing}/deeper")).unwrap();
        assert_eq!(ProcessEnvironment.is_writable_directory(&missing), Some(true));
    }

    #[test]
    fn invalid_environment_variable_names_are_treated_as_unset() {
        for name in ["", "a=b", "a\0"] {
            assert_eq!(ProcessEnvironment.variable(name), None);
        }
    }
}
