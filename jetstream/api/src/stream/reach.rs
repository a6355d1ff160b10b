//! Headers that act on subjects other than their message's subject, and the limits that an import
//! puts on them.
//!
//! An import carries only its own subjects. The server that applies the import does not know the
//! stream, and the stream does not know the import. So that server lists the imported subjects in
//! `Nats-Request-Info`, which every import replaces and no stream stores, and the stream decides. A
//! publisher that forges such a list only restricts itself.
//!
//! The headers of a consumer's delivery must never act on other subjects; see
//! [`Reach::remove_from_delivery`].

use super::publish_headers::{PublishHeaders, given};
use crate::config::StreamConfig;
use crate::error::{ApiError, ErrorKind};
use crate::headers;
use serde::Deserialize;
use sublist::subject::{Tokenized, subject_has_wildcard};

/// The maximum number of imports in a list. A rollup compares each import with every subject of the
/// stream.
const MAX_IMPORTS: usize = 32;
/// The maximum total size of the listed subjects, by which a message grows.
const MAX_IMPORT_BYTES: usize = 4_096;
const NOT_IMPORTED: &str = "no import covers the subject";

/// What the headers of a message act on, besides its own subject.
pub struct Reach<'a> {
    /// The message may replace all messages of a stream.
    whole_stream: bool,
    /// The subjects that the message names for schedules, each with the error to return if the
    /// subject is refused.
    subjects: Vec<(Tokenized<'a>, ErrorKind)>,
}

impl<'a> Reach<'a> {
    /// Reads a header block. Returns `None` for a message that affects only its own subject, such
    /// as the purge of a key.
    pub fn of(header: &'a [u8]) -> Option<Reach<'a>> {
        if header.is_empty() { None } else { Reach::of_fields(&PublishHeaders::parse(header)) }
    }

    fn of_fields(fields: &PublishHeaders<'a>) -> Option<Reach<'a>> {
        let whole_stream = given(fields.rollup).is_some_and(|it| !it.eq_ignore_ascii_case(b"sub"));
        let mut subjects = Vec::new();
        for (value, error) in [
            (fields.schedule_target, ErrorKind::MessageSchedulesTargetInvalid),
            (fields.schedule_source, ErrorKind::MessageSchedulesSourceInvalid),
            (fields.scheduler, ErrorKind::MessageSchedulesSchedulerInvalid),
        ] {
            if let Some(subject) = given(value) {
                subjects.push((Tokenized::new(subject), error));
            }
        }
        (whole_stream || !subjects.is_empty()).then_some(Reach { whole_stream, subjects })
    }

    /// Returns the header of a delivery without the fields that act on other subjects than
    /// `subject`, or `None` if the header has no such field.
    ///
    /// Those fields were permitted for the consumer's stream. Whoever creates a consumer chooses
    /// the next stream, and needs no right to publish to that stream.
    pub fn remove_from_delivery(header: &[u8], subject: &[u8]) -> Option<Vec<u8>> {
        let fields = PublishHeaders::parse(header);
        let reach = Reach::of_fields(&fields);
        // A rollup treats its subject as a filter, so a rollup with a wildcard in its subject also
        // affects other subjects.
        let rolls_up_others = reach.as_ref().is_some_and(|reach| reach.whole_stream)
            || (given(fields.rollup).is_some() && subject_has_wildcard(subject));
        if reach.is_none() && !rolls_up_others {
            return None;
        }

        let mut header = header.to_vec();
        headers::remove_with_prefix(&mut header, headers::SCHEDULE);
        if rolls_up_others {
            headers::remove(&mut header, headers::ROLLUP);
        }
        Some(header)
    }

    /// Selects the import subjects that a stream needs for its decision. If there are too many,
    /// only the first subjects are selected.
    pub fn select<'i>(&self, imports: impl Iterator<Item = &'i [u8]>) -> Vec<String> {
        let mut selected = Vec::new();
        let mut bytes = 0;
        for import in imports {
            if self.whole_stream || self.subjects.iter().any(|(it, _)| it.is_subset_of(import)) {
                bytes += import.len();
                if selected.len() == MAX_IMPORTS || bytes > MAX_IMPORT_BYTES {
                    break;
                }
                selected.push(String::from_utf8_lossy(import).into_owned());
            }
        }
        selected
    }
}

/// Checks that a message of another account acts only on subjects that its imports cover.
pub fn check_reach(fields: &PublishHeaders<'_>, config: &StreamConfig) -> Result<(), ApiError> {
    #[derive(Deserialize)]
    struct RequestInfo {
        imports: Vec<String>,
    }
    let Some(info) = fields.request_info else { return Ok(()) };
    let Some(reach) = Reach::of_fields(fields) else { return Ok(()) };
    // Accept a message without a list of imports, because the list is our extension and other
    // servers may omit it.
    let Ok(info) = serde_json::from_slice::<RequestInfo>(info) else { return Ok(()) };

    let imports = reach.select(info.imports.iter().map(String::as_bytes));
    let covers =
        |subject: &Tokenized<'_>| imports.iter().any(|it| subject.is_subset_of(it.as_bytes()));
    if reach.whole_stream && config.allow_rollup_hdrs {
        let is_covered = config.sources.is_empty()
            && config.subjects.iter().all(|it| covers(&Tokenized::new(it.as_bytes())));
        if !is_covered {
            let text = "rollup not permitted: the imports do not cover the whole stream";
            return Err(ErrorKind::StreamRollupFailed.with(text));
        }
    }
    for (subject, error) in &reach.subjects {
        if config.allow_msg_schedules && !covers(subject) {
            return Err(error.because(NOT_IMPORTED));
        }
    }
    Ok(())
}
