//! The mirror and sources of a configuration.

use super::{CheckResult, ConfigContext, check_mapping, collide, invalid, is_valid_asset_name};
use crate::config::{
    ExternalStream, StreamConfig, StreamConsumerSource, StreamSource, SubjectTransformConfig,
};
use crate::destination::{Destination, DestinationError, Purpose};
use crate::error::ErrorKind;
use crate::overlaps::{Subjects, have_collision};
use crate::stream::source_names::{consumer_index_name, index_name};
use jetstream_util::work_counter;
use parser::compat::quote::quote;
use parser::line::has_no_separator;
use std::collections::{HashSet, VecDeque};
use sublist::subject::MAX_SUBJECT_BYTES;

/// The prefix of the API's subjects.
const API_PREFIX: &str = "$JS.API";

/// The maximum number of comparisons between prefixed and unprefixed subjects.
const MAX_PREFIXED: usize = 100_000;

/// The facts about the mirror and the sources that the rules on external prefixes need.
#[derive(Default)]
struct OriginSummary<'a> {
    origin_subjects: Vec<&'a str>,
    deliver_prefixes: Vec<String>,
    api_prefixes: Vec<String>,
}

impl OriginSummary<'_> {
    fn external(&mut self, external: &ExternalStream) {
        let ExternalStream { api_prefix, deliver_prefix } = external;
        if !deliver_prefix.is_empty() {
            self.deliver_prefixes.push(deliver_prefix.clone());
        }
        if !api_prefix.is_empty() {
            self.api_prefixes.push(api_prefix.clone());
        }
    }
}

pub(super) fn check(config: &mut StreamConfig, context: &ConfigContext<'_>) -> CheckResult {
    let mut seen = OriginSummary::default();
    check_mirror(config, context, &mut seen)?;
    if !config.sources.is_empty() && config.allow_msg_schedules {
        return Err(ErrorKind::SourceWithMsgSchedules.into());
    }
    check_sources(config, context, &mut seen)?;
    check_prefixes(&seen)?;
    config.mirror.iter().chain(&config.sources).try_for_each(check_request_subject)?;
    check_cycles(config, context)
}

/// Checks the strings that become part of the origin's request subject and deliver subject.
fn check_request_subject(origin: &StreamSource) -> CheckResult {
    let mut parts = vec![&origin.name, &origin.filter_subject];
    parts.extend(origin.subject_transforms.first().map(|transform| &transform.source));
    parts.extend(origin.external.iter().flat_map(|to| [&to.api_prefix, &to.deliver_prefix]));
    parts.extend(origin.consumer.iter().flat_map(|from| [&from.name, &from.deliver_subject]));
    if !parts.iter().all(|part| has_no_separator(part.as_bytes())) {
        return Err(invalid("filter of a mirror or source can not contain white space"));
    }
    if parts.iter().map(|part| part.len()).sum::<usize>() > MAX_SUBJECT_BYTES {
        return Err(invalid(format_args!(
            "names and subjects of a mirror or source are too long, maximum allowed is {MAX_SUBJECT_BYTES}"
        )));
    }
    Ok(())
}

/// Returns whether the existing consumer that a source names is invalid, or conflicts with the
/// source's start position or filter.
fn is_unusable(consumer: &StreamConsumerSource, source: &StreamSource) -> bool {
    !is_valid_asset_name(&consumer.name)
        || Destination::new(Purpose::OwnStream, &consumer.deliver_subject).is_err()
        || source.opt_start_seq != 0
        || source.opt_start_time.is_some()
        || !source.filter_subject.is_empty()
}

/// The source filters of the transforms.
fn sources_of(transforms: &[SubjectTransformConfig]) -> Subjects {
    Subjects::new(transforms.iter().map(|transform| transform.source.as_bytes()))
}

/// Whether an origin may hold larger messages than this stream takes.
fn is_too_small(config: &StreamConfig, origin: &StreamConfig) -> bool {
    config.max_msg_size > 0 && origin.max_msg_size > 0 && config.max_msg_size < origin.max_msg_size
}

fn check_mirror<'a>(
    config: &mut StreamConfig,
    context: &ConfigContext<'a>,
    seen: &mut OriginSummary<'a>,
) -> CheckResult {
    let Some(mirror) = &config.mirror else { return Ok(()) };
    for (refused, kind) in [
        (config.first_seq > 0, ErrorKind::MirrorWithFirstSeq),
        (!config.subjects.is_empty(), ErrorKind::MirrorWithSubjects),
        (!config.sources.is_empty(), ErrorKind::MirrorWithSources),
        (config.allow_msg_counter, ErrorKind::MirrorWithCounters),
        (config.allow_atomic, ErrorKind::MirrorWithAtomicPublish),
        (config.allow_batched, ErrorKind::MirrorWithBatchPublish),
        (config.allow_msg_schedules, ErrorKind::MirrorWithMsgSchedules),
        (
            mirror.consumer.as_ref().is_some_and(|consumer| is_unusable(consumer, mirror)),
            ErrorKind::MirrorDurableConsumerCfgInvalid,
        ),
        (
            !mirror.filter_subject.is_empty() && !mirror.subject_transforms.is_empty(),
            ErrorKind::MirrorMultipleFiltersNotAllowed,
        ),
    ] {
        if refused {
            return Err(kind.into());
        }
    }
    if config.subject_delete_marker_ttl > 0 {
        // Markers would use up sequences that only the origin may assign.
        return Err(invalid("subject delete markers forbidden on mirrors"));
    }

    let overlapping = sources_of(&mirror.subject_transforms).first_collision().map_err(invalid)?;
    for (index, transform) in mirror.subject_transforms.iter().enumerate() {
        check_mapping(
            &transform.source,
            &transform.destination,
            ErrorKind::MirrorInvalidSubjectFilter,
            ErrorKind::MirrorInvalidTransformDestination,
        )?;
        if overlapping.is_some_and(|(first, _)| first == index) {
            return Err(ErrorKind::MirrorOverlappingSubjectFilters.into());
        }
    }

    if !is_valid_asset_name(&mirror.name) {
        return Err(ErrorKind::MirrorInvalidStreamName.into());
    }
    if let Some(external) = &mirror.external {
        // An external origin may share its name with a local stream, so skip the comparisons.
        seen.external(external);
        return Ok(());
    }

    let Some(origin) = context.streams.config(&mirror.name) else { return Ok(()) };
    seen.origin_subjects.extend(origin.subjects.iter().map(String::as_str));
    if is_too_small(config, origin) {
        return Err(ErrorKind::MirrorMaxMessageSizeTooBig.into());
    }
    if config.mirror_direct != origin.allow_direct {
        context.pedantic("origin stream has direct get set, mirror has it disabled")?;
    }
    config.mirror_direct = origin.allow_direct;
    Ok(())
}

fn check_sources<'a>(
    config: &StreamConfig,
    context: &ConfigContext<'a>,
    seen: &mut OriginSummary<'a>,
) -> CheckResult {
    let mut names = HashSet::new();
    let mut consumers = HashSet::new();
    let mut origins = HashSet::new();
    for source in &config.sources {
        if !is_valid_asset_name(&source.name) {
            return Err(ErrorKind::SourceInvalidStreamName.into());
        }
        if !names.insert(index_name(source)) {
            return Err(ErrorKind::SourceDuplicateDetected.into());
        }

        let transforms = &source.subject_transforms;
        if !source.filter_subject.is_empty() && !transforms.is_empty() {
            return Err(ErrorKind::SourceMultipleFiltersNotAllowed.into());
        }
        for transform in transforms.iter() {
            check_mapping(
                &transform.source,
                &transform.destination,
                ErrorKind::SourceInvalidSubjectFilter,
                ErrorKind::SourceInvalidTransformDestination,
            )?;
        }
        if sources_of(transforms).first_covered().map_err(invalid)?.is_some() {
            return Err(ErrorKind::SourceOverlappingSubjectFilters.into());
        }

        if let Some(consumer) = &source.consumer {
            if is_unusable(consumer, source) {
                return Err(ErrorKind::SourceDurableConsumerCfgInvalid.into());
            }
            if !consumers.insert(consumer_index_name(source)) {
                return Err(ErrorKind::SourceDurableConsumerDuplicateDetected.into());
            }
        }

        if let Some(external) = &source.external {
            seen.external(external);
        } else if let Some(origin) = context.streams.config(&source.name)
            && origins.insert(source.name.as_str())
        {
            seen.origin_subjects.extend(origin.subjects.iter().map(String::as_str));
            if is_too_small(config, origin) {
                return Err(ErrorKind::SourceMaxMessageSizeTooBig.into());
            }
        }
    }
    Ok(())
}

fn check_prefixes(seen: &OriginSummary<'_>) -> CheckResult {
    // A prefix adds tokens, so only a subject that ends in `>` can also match its prefixed form.
    let open_ended: Vec<&str> =
        seen.origin_subjects.iter().copied().filter(|subject| subject.ends_with('>')).collect();
    let mut left = MAX_PREFIXED;
    let mut compared = HashSet::new();

    for prefix in &seen.deliver_prefixes {
        if !compared.insert(prefix) {
            continue;
        }
        if Destination::new(Purpose::OwnStream, prefix).is_err() {
            return Err(ErrorKind::StreamInvalidExternalDeliverySubj.with(prefix));
        }

        // Long subjects count as several comparisons.
        let cost = open_ended.iter().map(|subject| 1 + (prefix.len() + subject.len()) / 128).sum();
        work_counter::count(cost);
        left = left.checked_sub(cost).ok_or_else(|| {
            invalid("too many deliver prefixes to be compared with the subjects of their origins")
        })?;
        for subject in &open_ended {
            if collide(subject, &format!("{prefix}.{subject}")) {
                return Err(ErrorKind::StreamExternalDelPrefixOverlaps.with_all(&[prefix, subject]));
            }
        }
    }

    for prefix in &seen.api_prefixes {
        if let Err(error) = Destination::new(Purpose::OriginApi, prefix) {
            let rule = match error {
                DestinationError::Wildcard | DestinationError::Invalid => {
                    "must be a valid subject without wildcards"
                }
                DestinationError::Reserved => "must not be a reserved subject",
            };
            return Err(invalid(format_args!(
                "stream external api prefix {} {rule}",
                quote(prefix)
            )));
        }
        if collide(prefix, API_PREFIX) {
            return Err(ErrorKind::StreamExternalApiOverlap.with_all(&[prefix, &API_PREFIX]));
        }
    }
    Ok(())
}

/// Detects cycles by following the sources and mirrors that this server can see.
fn check_cycles(config: &StreamConfig, context: &ConfigContext<'_>) -> CheckResult {
    let mut visited = HashSet::new();
    let mut to_visit = VecDeque::from([config]);
    // Each stream is visited once, however many paths lead to it.
    let mut known = HashSet::from([config.name.as_str()]);
    while let Some(stream) = to_visit.pop_front() {
        visited.insert(stream.name.as_str());
        work_counter::count(1 + stream.sources.len());
        let mut visit = |name: &str| {
            if let Some(origin) = context.streams.config(name)
                && known.insert(origin.name.as_str())
            {
                to_visit.push_back(origin);
            }
        };

        let mut filters = Vec::new();
        for source in stream.sources.iter().filter(|source| source.external.is_none()) {
            if !visited.contains(source.name.as_str()) {
                visit(&source.name);
            } else if source.filter_subject.is_empty() {
                return Err(invalid("detected cycle"));
            } else {
                filters.push(source.filter_subject.as_bytes());
            }
        }

        if !filters.is_empty() {
            let own = stream.subjects.iter().map(String::as_bytes);
            if have_collision(own, filters).map_err(invalid)? {
                return Err(invalid("detected cycle"));
            }
        }

        if let Some(mirror) = stream.mirror.as_ref().filter(|mirror| mirror.external.is_none()) {
            if visited.contains(mirror.name.as_str()) {
                return Err(invalid("detected cycle"));
            }
            visit(&mirror.name);
        }
    }
    Ok(())
}
