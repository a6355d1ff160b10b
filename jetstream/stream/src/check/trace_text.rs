//! The error texts in the trace of a message, which differ from those of the API.

use super::Checker;
use crate::rules;
use bytes::Bytes;
use jetstream_api::error::{ApiError, ErrorKind};
use jetstream_api::stream::publish_headers::{PublishHeaders, given};
use parser::compat::quote::quote;

/// The trace's error text for an oversized message.
const TOO_LARGE: &str = "maximum payload exceeded";

impl Checker<'_> {
    /// The trace's text for a failed check. Mismatches show both the expected and the actual value.
    pub(crate) fn broken_rule(
        &mut self,
        error: &ApiError,
        header: &[u8],
        subject: Bytes,
    ) -> String {
        let fields = PublishHeaders::parse(header);
        let found = || error.description.rsplit(' ').next().unwrap_or_default();
        match error.kind() {
            Some(ErrorKind::StreamWrongLastSequence) => {
                let subject = self.transform.apply(subject, self.random);
                let of_subject = rules::expected_last_of_subject(&fields, &subject).ok().flatten();
                if let Some((expected, filter)) = of_subject
                    && self.check_last_of_subject(expected, filter).is_err()
                {
                    let found = found();
                    return format!("last sequence by subject mismatch: {expected} vs {found}");
                }
                let expected = given(fields.expected_last_sequence).unwrap_or_default();
                let expected = String::from_utf8_lossy(expected);
                format!("last sequence mismatch: {expected} vs {}", found())
            }
            Some(ErrorKind::StreamWrongLastMsgId) => {
                let expected = given(fields.expected_last_message_id).unwrap_or_default();
                let expected = quote(&String::from_utf8_lossy(expected));
                let last = quote(&String::from_utf8_lossy(self.ids.last()));
                format!("last msgid mismatch: {expected} vs {last}")
            }
            Some(ErrorKind::MessageTtlDisabled) => "message TTL disabled".to_owned(),
            _ => error_text(error),
        }
    }
}

/// The trace's text for an error, without the error code where the Go server omits it.
pub(crate) fn error_text(error: &ApiError) -> String {
    match error.kind() {
        Some(
            ErrorKind::StreamNotMatch
            | ErrorKind::StreamRollupFailed
            | ErrorKind::StreamStoreFailed,
        ) => error.description.to_string(),
        Some(ErrorKind::StreamMessageExceedsMaximum | ErrorKind::StreamHeaderExceedsMaximum) => {
            TOO_LARGE.to_owned()
        }
        _ => error.to_string(),
    }
}
