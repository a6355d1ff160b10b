//! Header checks common to single messages and batches.

use super::counter;
use super::decimal::Decimal;
use bytes::Bytes;
use jetstream_api::config::{StorageType, StreamConfig};
use jetstream_api::destination::{Destination, Purpose};
use jetstream_api::error::{ApiError, ErrorKind};
use jetstream_api::headers;
use jetstream_api::stream::publish_headers::{PublishHeaders, Rollup, expected_sequence, given};
use jetstream_api::types::MessageTtl;
use jetstream_store::schedules::{InvalidSchedule, is_schedule, next_firing};
use jetstream_util::time::Timestamp;
use sublist::subject::{Tokenized, is_valid_publish_subject};

/// The longest record a file can hold.
const MAX_FILE_RECORD: u64 = 32 << 20;
/// The longest header block.
pub(super) const MAX_HEADER_LEN: usize = 0xffff;
/// The maximum length of a schedule's pattern, which is parsed at each firing. A pattern that lists
/// every value of every field is half as long.
const MAX_PATTERN_BYTES: usize = 1_024;
/// The value of `Nats-Schedule-Next` that ends a schedule.
pub(super) const PURGE: &[u8] = b"purge";

/// The bytes a store accounts for a message.
pub fn stored_size(storage: StorageType, subject: usize, header: usize, payload: usize) -> u64 {
    let parts = (subject as u64).saturating_add(header as u64).saturating_add(payload as u64);
    match storage {
        StorageType::Memory => parts.saturating_add(16),
        StorageType::File => parts.saturating_add(if header > 0 { 34 } else { 30 }),
    }
}

/// Whether a message does not fit into a record.
pub(super) fn is_too_large(config: &StreamConfig, size: u64) -> bool {
    config.storage == StorageType::File && size > MAX_FILE_RECORD
}

/// Whether header and payload are longer than the stream allows together.
pub(super) fn exceeds_max_msg_size(config: &StreamConfig, header: usize, payload: usize) -> bool {
    usize::try_from(config.max_msg_size)
        .is_ok_and(|max| header > max || payload > max.saturating_sub(header))
}

/// Returns the counter increment of a message, and checks that it is allowed.
pub(super) fn check_increment(
    fields: &PublishHeaders<'_>,
    payload: &[u8],
    config: &StreamConfig,
    trusted: bool,
) -> Result<Option<Decimal>, ApiError> {
    let increment = counter::increment(fields.increment)?;
    if increment.is_none() || trusted {
        return Ok(increment);
    }

    if !config.allow_msg_counter {
        return Err(ErrorKind::MessageIncrDisabled.into());
    }
    if !payload.is_empty() {
        return Err(ErrorKind::MessageIncrPayload.into());
    }
    let incompatible = [
        fields.rollup,
        fields.expected_stream,
        fields.expected_last_message_id,
        fields.expected_subject,
        fields.expected_last_sequence,
        fields.expected_last_subject_sequence,
    ];
    if incompatible.into_iter().any(|field| given(field).is_some()) {
        return Err(ErrorKind::MessageIncrInvalid.into());
    }
    Ok(increment)
}

/// Checks `Nats-Expected-Stream`.
pub(super) fn check_expected_stream(
    fields: &PublishHeaders<'_>,
    config: &StreamConfig,
) -> Result<(), ApiError> {
    match given(fields.expected_stream) {
        Some(name) if name != config.name.as_bytes() => Err(ErrorKind::StreamNotMatch.into()),
        _ => Ok(()),
    }
}

/// Checks that only sourced messages carry `Nats-Stream-Source`, from which the stream recovers its
/// position in each source.
pub(super) fn check_stream_source(
    fields: &PublishHeaders<'_>,
    trusted: bool,
) -> Result<(), ApiError> {
    if !trusted && given(fields.stream_source).is_some() {
        return Err(ErrorKind::MessageSourceHeaderNotAllowed.into());
    }
    Ok(())
}

/// Returns the TTL in a message's header, or an error if it is malformed.
pub(super) fn ttl(fields: &PublishHeaders<'_>) -> Result<MessageTtl, ApiError> {
    match given(fields.ttl) {
        None => Ok(MessageTtl::Unset),
        Some(text) => MessageTtl::parse(text).map_err(|_| ErrorKind::MessageTtlInvalid.into()),
    }
}

/// Returns the expected last sequence for a subject, and that subject.
pub(super) fn expected_last_of_subject<'a>(
    fields: &PublishHeaders<'a>,
    subject: &'a [u8],
) -> Result<Option<(u64, &'a [u8])>, ApiError> {
    match expected_sequence(fields.expected_last_subject_sequence) {
        Some(sequence) => Ok(Some((sequence, given(fields.expected_subject).unwrap_or(subject)))),
        None if given(fields.expected_subject).is_some() => {
            Err(ErrorKind::StreamExpectedLastSeqPerSubjectInvalid.into())
        }
        None => Ok(None),
    }
}

/// Whether a message defines a schedule.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) enum ScheduleKind {
    /// The message is not a schedule.
    None,
    /// The message is a schedule. If the message has no rollup header, that header is added before
    /// the message is stored.
    Schedule { add_rollup: bool },
}

/// Checks the schedule headers of a message to `subject`. `is_other` returns whether a subject's
/// last message is an ordinary message. A request to cancel a schedule must not purge such a
/// subject.
pub(super) fn check_schedule(
    fields: &PublishHeaders<'_>,
    header: &[u8],
    subject: &[u8],
    config: &StreamConfig,
    now: Timestamp,
    is_other: impl FnOnce(&[u8]) -> Result<bool, ApiError>,
) -> Result<ScheduleKind, ApiError> {
    let scheduling = if fields.schedule.is_none() && fields.schedule_time_zone.is_none() {
        ScheduleKind::None
    } else {
        check_pattern(fields, header, subject, config, now)?
    };
    check_schedule_end(fields, subject, config, is_other)?;
    Ok(scheduling)
}

fn check_pattern(
    fields: &PublishHeaders<'_>,
    header: &[u8],
    subject: &[u8],
    config: &StreamConfig,
    now: Timestamp,
) -> Result<ScheduleKind, ApiError> {
    if !config.allow_msg_schedules && is_schedule(header) {
        return Err(ErrorKind::MessageSchedulesDisabled.into());
    }
    if fields.schedule.is_some_and(|pattern| pattern.len() > MAX_PATTERN_BYTES) {
        return Err(ErrorKind::MessageSchedulesPatternInvalid.into());
    }
    match next_firing(header, now, now) {
        Ok(None) => return Ok(ScheduleKind::None),
        Ok(Some(_)) => {}
        Err(InvalidSchedule::TimeZone) => {
            return Err(ErrorKind::MessageSchedulesTimeZoneInvalid.into());
        }
        Err(InvalidSchedule::Pattern) => {
            return Err(ErrorKind::MessageSchedulesPatternInvalid.into());
        }
    }

    let schedule_ttl = given(fields.schedule_ttl);
    if schedule_ttl.is_some_and(|ttl| MessageTtl::parse(ttl).is_err()) {
        return Err(ErrorKind::MessageSchedulesTtlInvalid.into());
    }
    if given(fields.schedule_rollup).is_some_and(|rollup| rollup != b"sub") {
        return Err(ErrorKind::MessageSchedulesRollupInvalid.into());
    }
    if schedule_ttl.is_some() && !config.allow_msg_ttl {
        return Err(ErrorKind::MessageTtlDisabled.into());
    }

    let target = fields.schedule_target.unwrap_or_default();
    if Destination::new(Purpose::OwnStream, target).is_err() || target == subject {
        return Err(ErrorKind::MessageSchedulesTargetInvalid.into());
    }
    let source = given(fields.schedule_source);
    if source.is_some_and(|source| {
        source == target || source == subject || !is_valid_publish_subject(source)
    }) {
        return Err(ErrorKind::MessageSchedulesSourceInvalid.into());
    }

    let covered = |subject: &[u8]| {
        if subject.len() > jetstream_api::stream::config::MAX_COMPARED_SUBJECT_BYTES {
            return false;
        }
        let subject = Tokenized::new(subject);
        config.subjects.iter().any(|own| subject.collides_with(own.as_bytes()))
    };
    if !covered(target) {
        return Err(ErrorKind::MessageSchedulesTargetInvalid.into());
    }
    if source.is_some_and(|source| !covered(source)) {
        return Err(ErrorKind::MessageSchedulesSourceInvalid.into());
    }

    match given(fields.rollup).map(Rollup::parse) {
        None => Ok(ScheduleKind::Schedule { add_rollup: true }),
        Some(Ok(Rollup::Subject)) => Ok(ScheduleKind::Schedule { add_rollup: false }),
        Some(_) => Err(ErrorKind::MessageSchedulesRollupInvalid.into()),
    }
}

/// Clients may set the scheduler headers only to purge a schedule.
fn check_schedule_end(
    fields: &PublishHeaders<'_>,
    subject: &[u8],
    config: &StreamConfig,
    is_other: impl FnOnce(&[u8]) -> Result<bool, ApiError>,
) -> Result<(), ApiError> {
    let invalid = || Err(ErrorKind::MessageSchedulesSchedulerInvalid.into());
    let scheduler = given(fields.scheduler);
    let Some(next) = given(fields.schedule_next) else {
        return if scheduler.is_some() { invalid() } else { Ok(()) };
    };
    let scheduler = match scheduler {
        Some(scheduler) if next == PURGE => scheduler,
        _ => return invalid(),
    };
    if scheduler == subject || !is_valid_publish_subject(scheduler) {
        return invalid();
    }
    if !config.allow_msg_schedules {
        return Err(ErrorKind::MessageSchedulesDisabled.into());
    }
    if is_other(scheduler)? { invalid() } else { Ok(()) }
}

/// Adds the rollup header with which a schedule is stored.
pub(super) fn with_rollup(header: &[u8]) -> Vec<u8> {
    let mut header = header.to_vec();
    headers::append(&mut header, headers::ROLLUP, "sub");
    header
}

/// Returns the rollup that a message requests, and checks that it is allowed.
pub(super) fn check_rollup(
    fields: &PublishHeaders<'_>,
    config: &StreamConfig,
    trusted: bool,
) -> Result<Option<Rollup>, ApiError> {
    let Some(value) = given(fields.rollup) else { return Ok(None) };
    if !trusted && !allows_rollup(config) {
        return Err(ErrorKind::StreamRollupFailed.with("rollup not permitted"));
    }
    Rollup::parse(value).map(Some).map_err(|error| ErrorKind::StreamRollupFailed.with(error))
}

/// Whether the headers of a message may remove other messages.
pub(super) fn allows_rollup(config: &StreamConfig) -> bool {
    config.allow_rollup_hdrs && !config.deny_purge
}

/// Returns the message's TTL, and the header to store. A TTL that is shorter than the TTL of delete
/// markers is raised to the marker TTL, so that the message cannot expire before an earlier marker
/// on its subject. That is unnecessary if the stream keeps only one message per subject.
pub(super) fn time_to_live(
    config: &StreamConfig,
    fields: &PublishHeaders<'_>,
    header: &Bytes,
) -> Result<(MessageTtl, Bytes), ApiError> {
    let ttl = ttl(fields)?;
    let least = config.subject_delete_marker_ttl / 1_000_000_000;
    match (ttl, u64::try_from(least)) {
        (MessageTtl::Seconds(seconds), Ok(least))
            if seconds > 0 && seconds < least && config.max_msgs_per_subject != 1 =>
        {
            let mut header = header.to_vec();
            headers::remove(&mut header, headers::TTL);
            headers::append(&mut header, headers::TTL, &least.to_string());
            Ok((MessageTtl::Seconds(least), header.into()))
        }
        _ => Ok((ttl, header.clone())),
    }
}
