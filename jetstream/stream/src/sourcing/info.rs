//! The status of mirrors and sources in API responses.

use jetstream_api::config::{ExternalStream, SubjectTransformConfig};
use jetstream_api::error::ApiError;
use serde::Serialize;

/// The status of a mirror or source.
#[derive(Clone, PartialEq, Eq, Debug, Serialize)]
pub struct StreamSourceInfo {
    /// The origin's name.
    pub name: String,
    /// The location of the origin, if it is not in this account.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub external: Option<ExternalStream>,
    /// Messages of the origin that are not here yet.
    pub lag: u64,
    /// The origin's sequence of the last message that a source has accepted.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub seq: Option<u64>,
    /// Nanoseconds since the last contact with the origin, or -1 if there has been none.
    pub active: i64,
    /// The reason why the stream does not follow its origin, or differs from it.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub error: Option<ApiError>,
    /// The filter for the origin's subjects.
    #[serde(skip_serializing_if = "String::is_empty")]
    pub filter_subject: String,
    /// How subjects are rewritten.
    #[serde(skip_serializing_if = "<[_]>::is_empty")]
    pub subject_transforms: Vec<SubjectTransformConfig>,
}
