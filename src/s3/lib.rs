//! A blocking client of one S3 bucket, configured by the `AWS_*` variables
//! (docs/restore-points.md#s3). `rusty-s3` signs each URL, and the server's HTTP client sends it.
//!
//! A signed URL is a secret, and S3 quotes parts of the URL in its error messages. Errors therefore
//! name only the status and S3's error code.
//!
//! Start with [`Bucket`]. `endpoint` finds its address, `credentials` its keys, and `retry` decides
//! when a failed request is repeated.

mod bucket;
mod credentials;
mod endpoint;
mod error;
mod listing;
mod location;
mod retry;
mod xml;

#[cfg(test)]
mod tests;

pub use bucket::{Bucket, Deletion};
pub use error::{RequestError, SetupError};
pub use location::Location;

/// Returns the value of an environment variable, or `None` if the variable is unset or empty.
pub type Variables<'a> = &'a dyn Fn(&str) -> Option<String>;

/// The [`Variables`] of this process.
pub fn process_variable(name: &str) -> Option<String> {
    std::env::var(name).ok().filter(|value| !value.is_empty())
}
