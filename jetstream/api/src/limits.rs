//! Size limits of API requests and of list responses (docs/limits.md).

use super::responses::Page;
use crate::error::{ApiError, ErrorKind};
use crate::stream::config::{MAX_COMPARED_SUBJECT_BYTES, MAX_SUBJECTS};
use serde::Serialize;
use sublist::gsl::Patterns;

/// The maximum size of a request body, and therefore roughly of a configuration. The size is enough
/// for the maximum metadata plus 10,000 subjects of 35 bytes.
pub const MAX_REQUEST_BYTES: usize = 512 * 1024;
/// The size limit of a page of streams or consumers. The page ends with the first configuration
/// that reaches the limit.
pub const MAX_PAGE_BYTES: usize = 512 * 1024;
/// The maximum JSON size of the subjects on one page of a stream's info. Subjects of up to 167
/// bytes still come 100,000 at a time, as from the Go server, because some clients read only the
/// first page.
pub const MAX_SUBJECTS_PAGE_BYTES: usize = 16 << 20;

/// The maximum length of a filter. No stored record has a longer subject, not even in a Go server's
/// store.
const MAX_FILTER_BYTES: usize = 0xffff;
/// The maximum [`Patterns::steps`] of the filters of one request or consumer, which is about ten
/// microseconds per subject. The limit allows every placement of `*` in nine tokens.
const MAX_MATCH_STEPS: usize = 1_024;

/// The reason why a set of filters is refused.
#[derive(Clone, Copy, PartialEq, Eq, Debug, thiserror::Error)]
pub enum FilterError {
    /// There are too many filters.
    #[error("too many filter subjects, maximum allowed is {}", MAX_SUBJECTS)]
    Count,
    /// One filter is too long.
    #[error("filter subject is too long, maximum allowed is {} bytes", MAX_FILTER_BYTES)]
    Length,
    /// Matching one subject against all filters would take too many steps.
    #[error("filter subjects have too many tokens, or wildcards in too many different places")]
    Patterns,
}

/// Checks the filters of a request or a consumer. Each subject of a stream may be matched against
/// them.
pub fn check_filters<'a>(
    filters: impl Iterator<Item = &'a str> + Clone,
) -> Result<(), FilterError> {
    // Fast path: nearly all filter lists are too short to break any limit.
    if filters.clone().map(|filter| filter.len() + 1).sum::<usize>() <= MAX_MATCH_STEPS {
        Ok(())
    } else if filters.clone().count() > MAX_SUBJECTS {
        Err(FilterError::Count)
    } else if filters.clone().any(|filter| filter.len() > MAX_FILTER_BYTES) {
        Err(FilterError::Length)
    } else if Patterns::of(filters.map(str::as_bytes)).steps > MAX_MATCH_STEPS {
        Err(FilterError::Patterns)
    } else {
        Ok(())
    }
}

/// Checks one filter in the body of a request; the error is `10003`.
pub(crate) fn check_filter(filter: &str) -> Result<(), ApiError> {
    check_filters(std::iter::once(filter)).map_err(|error| ErrorKind::BadRequest.because(error))
}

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
    /// Lowers `limit` if the configurations of the page's assets are large, and returns the size of
    /// the configurations that stay on the page. Some clients add `limit` to their offset and
    /// others add the number of assets, so the caller must list exactly `limit` assets.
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
