//! Size limits of API requests and of list responses (docs/limits.md).

use super::responses::Page;
use crate::api::error::{ApiError, ErrorKind};
use crate::stream::config::MAX_COMPARED_SUBJECT_BYTES;
use serde::Serialize;

/// The longest body of a request, and so about the largest configuration. It has room for the most
/// metadata beside 10,000 subjects of 35 bytes.
pub const MAX_REQUEST_BYTES: usize = 512 * 1024;
/// A page of a list ends with the asset whose configuration takes it to this size.
pub const MAX_PAGE_BYTES: usize = 512 * 1024;

/// Checks the size of a request's body in bytes, before it is decoded.
///
/// # Errors
/// `10003` beyond [`MAX_REQUEST_BYTES`].
pub fn check_request_size(bytes: usize) -> Result<(), ApiError> {
    check_size("request", bytes, MAX_REQUEST_BYTES)
}

/// Checks the subject by which streams are listed.
///
/// # Errors
/// `10003` beyond [`MAX_COMPARED_SUBJECT_BYTES`].
pub fn check_list_filter(subject: &str) -> Result<(), ApiError> {
    check_size("subject", subject.len(), MAX_COMPARED_SUBJECT_BYTES)
}

fn check_size(what: &str, bytes: usize, max: usize) -> Result<(), ApiError> {
    if bytes > max {
        let reason = format!("{what} is too long, maximum allowed is {max} bytes");
        return Err(ErrorKind::BadRequest.because(reason));
    }
    Ok(())
}

/// The length of a configuration as JSON.
pub fn encoded_size(config: &impl Serialize) -> usize {
    crate::gojson::to_vec(config).map_or(0, |json| json.len())
}

impl Page {
    /// Lowers `limit` if the configurations of the page's assets are large, and returns the bytes
    /// of those that stay. Some clients add `limit` to their offset and others the number of
    /// assets, so the caller must list exactly that many.
    pub fn fit(&mut self, configs: impl Iterator<Item = impl Serialize>) -> usize {
        let mut bytes = 0;
        for (count, config) in configs.enumerate() {
            if bytes >= MAX_PAGE_BYTES {
                self.limit = count;
                break;
            }
            bytes += encoded_size(&config);
        }
        bytes
    }
}
