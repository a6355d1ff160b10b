//! A place in a bucket, as users write it.

use crate::SetupError;

/// The parts of `s3://BUCKET/PREFIX`.
#[derive(Debug, PartialEq, Eq)]
pub struct Location<'a> {
    /// The bucket's name, which [`Bucket::open`](crate::Bucket::open) checks.
    pub bucket: &'a str,
    /// Empty, or ends with a slash.
    pub prefix: String,
}

impl Location<'_> {
    /// Reads `BUCKET/PREFIX`.
    ///
    /// # Errors
    /// The prefix has a part that an HTTP client or a proxy would resolve.
    pub fn parse(text: &str) -> Result<Location<'_>, SetupError> {
        let (bucket, prefix) = text.split_once('/').unwrap_or((text, ""));
        if prefix.split('/').any(|it| it == "." || it == "..") {
            return Err(SetupError::Location);
        }
        let parts = prefix.split('/').filter(|it| !it.is_empty());
        Ok(Location { bucket, prefix: parts.flat_map(|it| [it, "/"]).collect() })
    }
}
