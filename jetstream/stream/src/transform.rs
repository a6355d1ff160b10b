//! The subject transform that a stream applies to incoming messages.

use bytes::Bytes;
use jetstream_api::config::StreamConfig;
use jetstream_api::error::{ApiError, ErrorKind};
use jetstream_api::stream::config::transform_of;
use jetstream_util::random::Random;
use std::borrow::Cow;
use sublist::transform::{SubjectTransform, TransformError};

/// The `subject_transform` of a stream. Without that setting, all subjects stay unchanged.
pub(super) struct InputTransform(Option<SubjectTransform>);

impl InputTransform {
    pub(super) fn of(config: &StreamConfig) -> InputTransform {
        InputTransform(transform_of(config))
    }

    pub(super) fn is_set(&self) -> bool {
        self.0.is_some()
    }

    /// Transforms the subject of a publish. Fails if the result is too long.
    pub(super) fn try_apply(&self, subject: Bytes, random: &mut Random) -> Result<Bytes, ApiError> {
        let Some(transform) = &self.0 else { return Ok(subject) };
        match transform.match_subject(&subject, || random.bits()) {
            Ok(transformed) => Ok(transformed.into()),
            Err(error @ TransformError::ResultTooLong) => Err(ErrorKind::BadRequest.because(error)),
            // A subject that does not match the transform is unchanged.
            Err(_) => Ok(subject),
        }
    }

    /// Transforms the subject of a message that can no longer be refused. If the result is too
    /// long, the message keeps its subject.
    pub(super) fn apply(&self, subject: Bytes, random: &mut Random) -> Bytes {
        if !self.is_set() {
            return subject;
        }
        self.try_apply(subject.clone(), random).unwrap_or(subject)
    }

    /// Whether the transform maps `subject` to a different subject.
    pub(super) fn changes(&self, subject: &Bytes, random: &mut Random) -> bool {
        self.0.as_ref().is_some_and(|transform| {
            transform.match_subject(subject, || random.bits()).is_ok_and(|new| new != *subject)
        })
    }

    /// Predicts the transformed subject without drawing a random number. The prediction may be
    /// wrong if the transform has a random token.
    pub(super) fn predict<'a>(&self, subject: &'a [u8]) -> Cow<'a, [u8]> {
        let transformed = self.0.as_ref().and_then(|to| to.match_subject(subject, || 0).ok());
        transformed.map_or(Cow::Borrowed(subject), Cow::Owned)
    }
}
