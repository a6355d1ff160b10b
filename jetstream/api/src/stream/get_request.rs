//! The body of a request for stored messages, through the API or as a direct get.

use crate::decode::decode;
use crate::error::{ApiError, ErrorKind};
use crate::gojson::or_default;
use crate::limits::{MAX_REQUEST_BYTES, check_filters};
use crate::shapes;
use jetstream_util::time::DateTime;
use serde::Deserialize;
use serde::de::IgnoredAny;

/// The reason why a direct get is refused. The text of the error is the status of the reply.
#[derive(Clone, Copy, PartialEq, Eq, Debug, thiserror::Error)]
#[error("{}", self.status())]
pub enum GetRequestError {
    /// The request selects no message.
    Empty,
    /// The body is not a valid JSON request.
    Malformed,
    /// The fields of the request contradict each other.
    Conflicting,
    /// The body or its filters exceed a limit.
    TooLarge,
}

impl GetRequestError {
    /// Returns the status code and description of the reply.
    pub fn status(self) -> &'static str {
        match self {
            GetRequestError::Empty => "408 Empty Request",
            GetRequestError::Malformed => "408 Malformed Request",
            GetRequestError::Conflicting => "408 Bad Request",
            GetRequestError::TooLarge => "408 Request Too Large",
        }
    }
}

/// The body of a request.
#[derive(Clone, PartialEq, Eq, Debug, Default, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub struct GetRequest {
    /// Selects the message at this sequence, or the first message at or after it.
    #[serde(deserialize_with = "or_default")]
    pub seq: u64,
    /// The last message of this subject.
    #[serde(rename = "last_by_subj", deserialize_with = "or_default")]
    pub last_for: String,
    /// The next message of this subject.
    #[serde(rename = "next_by_subj", deserialize_with = "or_default")]
    pub next_for: String,
    /// The number of messages wanted; 0 for a single message without a pending count.
    #[serde(deserialize_with = "or_default")]
    pub batch: i64,
    /// Bytes after which the reply ends; 0 for the server's bound.
    #[serde(deserialize_with = "or_default")]
    pub max_bytes: i64,
    /// Selects only messages that were stored at or after this time.
    pub start_time: Option<DateTime>,
    /// The last message of each of these subjects.
    #[serde(rename = "multi_last", deserialize_with = "or_default")]
    pub multi_last_for: Vec<String>,
    /// No message after this sequence.
    #[serde(deserialize_with = "or_default")]
    pub up_to_seq: u64,
    /// No message from this time on.
    pub up_to_time: Option<DateTime>,
    /// Whether payloads come without any header.
    #[serde(rename = "no_hdr", deserialize_with = "or_default")]
    pub no_headers: bool,
}

impl GetRequest {
    /// Whether the request asks for the next message of a subject.
    pub fn can_be_followed(&self) -> bool {
        !self.next_for.is_empty()
    }

    /// Checks that the request asks for exactly one message, with one way of selecting it.
    ///
    /// # Errors
    /// `10003` if the request contradicts itself or asks for more than one message.
    pub fn check_single(&self) -> Result<(), ApiError> {
        let seq = self.seq > 0;
        let start = self.start_time;
        let last = !self.last_for.is_empty();
        let next = !self.next_for.is_empty();
        if self.batch > 0
            || self.max_bytes > 0
            || (seq && last)
            || !(seq || last || next || start.is_some())
            || (seq && start.is_some())
            || (start.is_some() && last)
            || (last && next)
        {
            return Err(ErrorKind::BadRequest.into());
        }
        Ok(())
    }

    /// Parses a body that consists of one JSON value. Unknown fields are ignored.
    pub fn parse(body: &[u8]) -> Result<Self, GetRequestError> {
        if body.len() > MAX_REQUEST_BYTES {
            return Err(GetRequestError::TooLarge);
        }
        // Fast path: an object whose field names are spelled exactly and not repeated, as clients
        // send it, is parsed in one pass.
        if body.starts_with(b"{")
            && let Ok(request) = serde_json::from_slice(body)
        {
            return Ok(request);
        }

        // `decode` would accept several values in a row.
        serde_json::from_slice::<IgnoredAny>(body).map_err(|_| GetRequestError::Malformed)?;
        decode(body, &shapes::MSG_GET_REQUEST, false).map_err(|_| GetRequestError::Malformed)
    }

    /// Validates a direct get.
    pub fn check(&self) -> Result<(), GetRequestError> {
        let seq = self.seq > 0;
        let start = self.start_time.is_some();
        let last = !self.last_for.is_empty();
        let next = !self.next_for.is_empty();
        let multi = !self.multi_last_for.is_empty();
        if !(seq || last || next || multi || start) {
            return Err(GetRequestError::Empty);
        }

        let batch = self.batch > 0;
        let ceilings = self.up_to_seq > 0 && self.up_to_time.is_some();
        let conflicting = [
            (seq, last),
            (seq, start),
            (start, last),
            (last, next),
            (last, batch),
            (last, multi),
            (next, multi),
        ]
        .contains(&(true, true));
        if conflicting || ceilings {
            return Err(GetRequestError::Conflicting);
        }

        let filters = self.multi_last_for.iter().chain([&self.last_for, &self.next_for]);
        let filters = filters.map(String::as_str).filter(|filter| !filter.is_empty());
        check_filters(filters).map_err(|_| GetRequestError::TooLarge)
    }

    /// Whether the request selects no message, and has only options for the format and size of the
    /// reply.
    pub fn is_blank(&self) -> bool {
        let no_headers = self.no_headers;
        let max_bytes = self.max_bytes;
        *self == GetRequest { no_headers, max_bytes, ..GetRequest::default() }
    }
}
