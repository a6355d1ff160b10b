//! Checking and completing stream configurations.
//!
//! [`validate`] turns a requested configuration into the configuration that is stored.
//! [`check_update`] does the same for an existing stream. Both return the Go server's errors in the
//! Go server's order. The limits on what an account or server can reserve are not checked here.

mod sourcing;
#[cfg(test)]
mod tests;
mod update;

pub use update::{check_consumer_limits, check_update, plan_restored};

use crate::config::{
    DiscardPolicy, PersistMode, Placement, RetentionPolicy, StorageType, StreamConfig,
};
use crate::error::{ApiError, ErrorKind};
use crate::overlaps::Subjects;
use crate::types::MAX_SEQUENCE;
use parser::compat::duration;
use parser::compat::quote::quote;
use std::fmt::Display;
use sublist::subject::{
    MAX_SUBJECT_BYTES, Tokenized, is_subset_match, is_valid_subject, subjects_collide,
};
use sublist::transform::{SubjectTransform, validate_mapping};

/// Length of the longest name.
pub const MAX_NAME_LEN: usize = 255;
/// Length of the longest description.
pub const MAX_DESCRIPTION_LEN: usize = 4 * 1024;
/// The maximum total size of the keys and values of metadata, in bytes.
pub const MAX_METADATA_LEN: usize = 128 * 1024;
/// The maximum number of subjects of a stream. The Go server has no such limit, but takes minutes
/// for more subjects, because it compares all pairs.
pub const MAX_SUBJECTS: usize = 10_000;
/// The maximum [`indexed_tokens`] of a stream's subjects. No account limit counts their memory,
/// which is about 80 bytes per token in every index.
const MAX_SUBJECT_TOKENS: usize = 65_536;
/// The maximum number of sources of a stream. Bounds the work of one turn.
pub const MAX_SOURCES: usize = 1_000;
/// The maximum number of subject transforms across all sources.
pub const MAX_TRANSFORMS: usize = 1_000;
/// The longest subject that is compared with each subject of a stream: either side of a transform,
/// a deliver subject or prefix, the target or source of a schedule, the filter of a list. It is the
/// default length of a whole control line.
pub const MAX_COMPARED_SUBJECT_BYTES: usize = 4096;
/// The maximum number of placement tags.
const MAX_TAGS: usize = 1_000;
/// The maximum number of replicas of a stream.
pub const MAX_REPLICAS: i64 = 5;
/// For how long message ids are remembered unless the configuration says otherwise: 2 minutes.
pub const DEFAULT_DUPLICATE_WINDOW: i64 = 120_000_000_000;

const MILLISECOND: i64 = 1_000_000;
const SECOND: i64 = 1_000_000_000;

/// The other streams of the account, as far as this server sees them.
pub trait StreamLookup {
    /// The configuration of the stream of this name.
    fn config(&self, name: &str) -> Option<&StreamConfig>;
}

/// A lookup that finds no streams.
impl StreamLookup for () {
    fn config(&self, _name: &str) -> Option<&StreamConfig> {
        None
    }
}

/// What a configuration is checked against.
#[derive(Clone, Copy)]
pub struct ConfigContext<'a> {
    /// Reject a configuration instead of silently adjusting it.
    pub pedantic: bool,
    /// The server's `limits.duplicate_window` in nanoseconds; 0 for none.
    pub max_duplicate_window: i64,
    /// Whether the account wants `max_bytes` on every stream.
    pub max_bytes_required: bool,
    /// The highest `max_bytes` that the account allows for a memory stream, or 0 or less for no
    /// limit.
    pub memory_max_stream_bytes: i64,
    /// The highest `max_bytes` that the account allows for a file stream, or 0 or less for no
    /// limit.
    pub file_max_stream_bytes: i64,
    /// The stream's current number of subjects. The stream may keep that many subjects.
    pub subjects: usize,
    /// The account's streams.
    pub streams: &'a dyn StreamLookup,
}

impl Default for ConfigContext<'_> {
    /// Nothing limited, no other streams.
    fn default() -> Self {
        ConfigContext {
            pedantic: false,
            max_duplicate_window: 0,
            max_bytes_required: false,
            memory_max_stream_bytes: 0,
            file_max_stream_bytes: 0,
            subjects: 0,
            streams: &(),
        }
    }
}

pub(super) type CheckResult = Result<(), ApiError>;

pub(super) fn invalid(text: impl Display) -> ApiError {
    ErrorKind::StreamInvalidConfig.with(text)
}

fn require(condition: bool, text: &str) -> CheckResult {
    if condition { Ok(()) } else { Err(invalid(text)) }
}

impl ConfigContext<'_> {
    /// Fails in pedantic mode.
    fn pedantic(&self, text: &str) -> CheckResult {
        if self.pedantic { Err(ErrorKind::Pedantic.with(text)) } else { Ok(()) }
    }
}

/// Whether the name is valid for a stream or consumer, ignoring its length.
pub fn is_valid_asset_name(name: &str) -> bool {
    !name.is_empty() && !name.contains([' ', '\t', '\r', '\n', '\x0c', '.', '*', '>', '\\', '/'])
}

/// The configuration as it is stored: checked, and with its defaults.
///
/// # Errors
/// The first rule that is broken, in the Go server's order.
pub fn validate(
    requested: &StreamConfig,
    context: &ConfigContext<'_>,
) -> Result<StreamConfig, ApiError> {
    check_texts(requested)?;
    check_lengths(requested, context.subjects)?;

    let mut config = requested.clone();
    if config.num_replicas == 0 {
        config.num_replicas = 1;
    }
    if config.num_replicas > MAX_REPLICAS {
        return Err(invalid(format_args!("maximum replicas is {MAX_REPLICAS}")));
    }
    if config.num_replicas < 0 {
        return Err(ErrorKind::ReplicasCountCannotBeNegative.into());
    }

    normalize_limits(&mut config, context)?;
    check_age(&config)?;
    check_duplicate_window(&mut config, context)?;
    require(
        !(config.deny_purge && config.allow_rollup_hdrs),
        "roll-ups require the purge permission",
    )?;
    check_counter(&config)?;
    check_discard_per_subject(&config)?;
    check_delete_markers(&mut config, context)?;
    check_schedules(&mut config, context)?;
    check_persist_mode(&config)?;
    check_first_sequence(&config)?;
    sourcing::check(&mut config, context)?;
    check_subjects(&mut config)?;
    check_max_bytes(&config, context)?;
    check_transform(&config)?;
    check_republish(&mut config, context)?;
    check_placement(&mut config)?;
    Ok(config)
}

fn check_texts(config: &StreamConfig) -> CheckResult {
    require(
        is_valid_asset_name(&config.name),
        "stream name is required and can not contain '.', '*', '>', '\\', '/'",
    )?;
    if config.name.len() > MAX_NAME_LEN {
        return Err(invalid(format_args!(
            "stream name is too long, maximum allowed is {MAX_NAME_LEN}"
        )));
    }
    if config.description.len() > MAX_DESCRIPTION_LEN {
        return Err(invalid(format_args!(
            "stream description is too long, maximum allowed is {MAX_DESCRIPTION_LEN}"
        )));
    }

    check_metadata_length(config)?;
    if let (_, Some(key)) = crate::rate_limit::RateLimit::of_stream(config) {
        return Err(invalid(format_args!("metadata {key} must be a positive number")));
    }
    crate::guarantees::Guarantees::problem(config)
        .or_else(|| super::start_over::problem(config))
        .or_else(|| crate::remote::problem(config))
        .map_or(Ok(()), |text| Err(invalid(format_args!("{text}"))))
}

pub(crate) fn check_metadata_length(config: &StreamConfig) -> Result<(), ApiError> {
    let metadata: usize = config.metadata.iter().map(|(key, value)| key.len() + value.len()).sum();
    if metadata > MAX_METADATA_LEN {
        return Err(invalid(format_args!(
            "stream metadata exceeds maximum size of {MAX_METADATA_LEN} bytes"
        )));
    }
    Ok(())
}

/// Checks the lengths of lists, which bound the cost of validation. `subjects` is the stream's
/// current number of subjects.
///
/// # Errors
/// A list is too long.
pub fn check_lengths(config: &StreamConfig, subjects: usize) -> CheckResult {
    let origins = || config.mirror.iter().chain(&config.sources);
    let transforms = origins().map(|origin| origin.subject_transforms.len()).sum::<usize>();
    let tags = config.placement.as_ref().map_or(0, |placement| placement.tags.len());
    let longest_transform = origins()
        .flat_map(|origin| origin.subject_transforms.iter())
        .chain(&config.subject_transform)
        .map(|transform| transform.source.len().max(transform.destination.len()))
        .chain(config.republish.iter().map(|to| to.source.len().max(to.destination.len())))
        .fold(0, usize::max);
    let externals = origins().filter_map(|origin| origin.external.as_ref());
    let longest_prefix = externals.map(|to| to.deliver_prefix.len()).fold(0, usize::max);

    for (what, count, limit) in [
        ("subjects", config.subjects.len(), MAX_SUBJECTS.max(subjects)),
        ("sources", config.sources.len(), MAX_SOURCES),
        ("subject transforms of sources", transforms, MAX_TRANSFORMS),
        ("placement tags", tags, MAX_TAGS),
        ("bytes in a subject transform", longest_transform, MAX_COMPARED_SUBJECT_BYTES),
        ("bytes in a deliver prefix", longest_prefix, MAX_COMPARED_SUBJECT_BYTES),
    ] {
        if count > limit {
            return Err(invalid(format_args!("too many {what}, maximum allowed is {limit}")));
        }
    }
    if config.subjects.iter().any(|subject| subject.len() > MAX_SUBJECT_BYTES) {
        return Err(invalid(format_args!(
            "subject is too long, maximum allowed is {MAX_SUBJECT_BYTES}"
        )));
    }
    // Skip this limit for a stream that already has more than `MAX_SUBJECTS` subjects, which a Go
    // server may have allowed.
    if subjects <= MAX_SUBJECTS && indexed_tokens(&config.subjects) > MAX_SUBJECT_TOKENS {
        return Err(invalid(format_args!(
            "too many tokens in subjects, maximum allowed is {MAX_SUBJECT_TOKENS}"
        )));
    }
    Ok(())
}

/// Returns the approximate number of trie nodes that the subjects need. A shared prefix counts
/// once.
fn indexed_tokens(subjects: &[String]) -> usize {
    let mut sorted: Vec<&str> = subjects.iter().map(String::as_str).collect();
    sorted.sort_unstable();

    let (mut count, mut previous) = (0, "");
    for subject in sorted {
        let shared = subject.split('.').zip(previous.split('.')).take_while(|(a, b)| a == b);
        count += subject.split('.').count() - shared.count();
        previous = subject;
    }
    count
}

/// Limits that mean "none" are stored as -1.
fn normalize_limits(config: &mut StreamConfig, context: &ConfigContext<'_>) -> CheckResult {
    let normalize = |value: i64, field: &str| {
        if value < -1 {
            context.pedantic(&format!("{field} must be set to -1"))?;
        }
        Ok::<i64, ApiError>(if value <= 0 { -1 } else { value })
    };
    config.max_msgs = normalize(config.max_msgs, "max_msgs")?;
    config.max_msgs_per_subject = normalize(config.max_msgs_per_subject, "max_msgs_per_subject")?;
    config.max_bytes = normalize(config.max_bytes, "max_bytes")?;
    let max_msg_size = normalize(config.max_msg_size.into(), "max_msg_size")?;
    config.max_msg_size = i32::try_from(max_msg_size).unwrap_or(-1);
    config.max_consumers = normalize(config.max_consumers, "max_consumers")?;
    Ok(())
}

fn check_age(config: &StreamConfig) -> CheckResult {
    require(config.max_age >= 0, "max age can not be negative")?;
    require(
        config.max_age == 0 || config.max_age >= 100 * MILLISECOND,
        "max age needs to be >= 100ms",
    )
}

fn check_duplicate_window(config: &mut StreamConfig, context: &ConfigContext<'_>) -> CheckResult {
    let limit = context.max_duplicate_window;
    if config.duplicate_window == 0 && config.mirror.is_none() && config.sources.is_empty() {
        let mut window = DEFAULT_DUPLICATE_WINDOW;
        if limit > 0 && window > limit {
            context.pedantic("duplicate window limits are higher than current limits")?;
            window = limit;
        }
        if config.max_age != 0 && config.max_age < window {
            context.pedantic("duplicate window cannot be bigger than max age")?;
            window = config.max_age;
        }
        config.duplicate_window = window;
    }

    let window = config.duplicate_window;
    require(window >= 0, "duplicates window can not be negative")?;
    require(
        config.max_age == 0 || window <= config.max_age,
        "duplicates window can not be larger then max age",
    )?;
    if limit > 0 && window > limit {
        return Err(invalid(format_args!(
            "duplicates window can not be larger then server limit of {}",
            duration::format(limit)
        )));
    }
    require(window == 0 || window >= 100 * MILLISECOND, "duplicates window needs to be >= 100ms")
}

fn check_counter(config: &StreamConfig) -> CheckResult {
    if !config.allow_msg_counter {
        return Ok(());
    }
    require(config.discard != DiscardPolicy::New, "counter stream cannot use discard new")?;
    require(!config.allow_msg_ttl, "counter stream cannot use message TTLs")?;
    require(!config.allow_msg_schedules, "counter stream cannot use message schedules")?;
    require(
        config.retention == RetentionPolicy::Limits,
        "counter stream can only use limits retention",
    )
}

fn check_discard_per_subject(config: &StreamConfig) -> CheckResult {
    if !config.discard_new_per_subject {
        return Ok(());
    }
    require(
        config.discard == DiscardPolicy::New,
        "discard new per subject requires discard new policy to be set",
    )?;
    require(
        config.max_msgs_per_subject > 0,
        "discard new per subject requires max msgs per subject > 0",
    )
}

/// Enables rollups for a feature that needs them.
fn allow_rollup(
    config: &mut StreamConfig,
    context: &ConfigContext<'_>,
    refusal: &str,
) -> CheckResult {
    if !config.allow_rollup_hdrs {
        require(!context.pedantic, refusal)?;
        config.allow_rollup_hdrs = true;
        config.deny_purge = false;
    }
    Ok(())
}

fn check_delete_markers(config: &mut StreamConfig, context: &ConfigContext<'_>) -> CheckResult {
    let ttl = config.subject_delete_marker_ttl;
    require(ttl >= 0, "subject delete marker TTL must not be negative")?;
    if ttl == 0 {
        return Ok(());
    }
    require(ttl >= SECOND, "subject delete marker TTL must be at least 1 second")?;
    if !config.allow_msg_ttl {
        require(
            !context.pedantic,
            "subject delete marker cannot be set if message TTLs are disabled",
        )?;
        config.allow_msg_ttl = true;
    }
    allow_rollup(config, context, "subject delete marker cannot be set if roll-ups are disabled")
}

fn check_schedules(config: &mut StreamConfig, context: &ConfigContext<'_>) -> CheckResult {
    if !config.allow_msg_schedules {
        return Ok(());
    }
    require(config.discard != DiscardPolicy::New, "message scheduling cannot use discard new")?;
    allow_rollup(config, context, "message scheduling cannot be set if roll-ups are disabled")
}

fn check_persist_mode(config: &StreamConfig) -> CheckResult {
    if config.persist_mode != PersistMode::Async {
        return Ok(());
    }
    require(
        config.storage == StorageType::File,
        "async persist mode is only supported on file storage",
    )?;
    require(config.num_replicas <= 1, "async persist mode is not supported on replicated streams")?;
    require(!config.allow_atomic, "async persist mode is not supported with atomic batch publish")
}

fn check_first_sequence(config: &StreamConfig) -> CheckResult {
    if config.first_seq > MAX_SEQUENCE {
        return Err(invalid(format_args!("first sequence can not be larger than {MAX_SEQUENCE}")));
    }
    Ok(())
}

pub(super) fn collide(a: &str, b: &str) -> bool {
    subjects_collide(a.as_bytes(), b.as_bytes())
}

fn check_subjects(config: &mut StreamConfig) -> CheckResult {
    if config.subjects.is_empty() {
        if config.mirror.is_none() && config.sources.is_empty() {
            config.subjects = [config.name.clone()].into();
        }
        return Ok(());
    }
    let broken = config.subjects.iter().enumerate().find_map(|(index, subject)| {
        let error = check_subject(subject, config).err()?;
        Some((index, error))
    });
    let subjects = Subjects::new(config.subjects.iter().map(String::as_bytes));
    match (broken, subjects.first_collision().map_err(invalid)?) {
        (None, None) => Ok(()),
        // An error in a subject takes precedence over an overlap of that subject with a later
        // subject.
        (Some((index, error)), collision) if collision.is_none_or(|(first, _)| index <= first) => {
            Err(error)
        }
        (_, collision) => {
            let (first, second) = collision.unwrap_or_default();
            let text = |at: usize| quote(config.subjects.get(at).map_or("", String::as_str));
            Err(invalid(format_args!("subject {} overlaps with {}", text(first), text(second))))
        }
    }
}

/// Checks the rules that concern a single subject.
fn check_subject(subject: &str, config: &StreamConfig) -> CheckResult {
    require(is_valid_subject(subject.as_bytes()), "invalid subject")?;
    if subject == ">" {
        require(config.no_ack, "capturing all subjects requires no-ack to be true")?;
        require(config.num_replicas == 1, "capturing all subjects requires replicas of 1")?;
    }
    if config.no_ack { Ok(()) } else { check_reserved(subject) }
}

/// Refuses a subject that overlaps the JetStream or system API. A stream that acknowledged messages
/// on such subjects would send a second response to each request.
fn check_reserved(subject: &str) -> CheckResult {
    let within = |space: &str| is_subset_match(subject.as_bytes(), space.as_bytes());
    require(
        !["$JS.>", "$JSC.>", "$NRG.>"].iter().any(|space| collide(subject, space))
            || within("$JS.EVENT.>"),
        "subjects that overlap with jetstream api require no-ack to be true",
    )?;
    require(
        !collide(subject, "$SYS.>") || within("$SYS.ACCOUNT.>"),
        "subjects that overlap with system api require no-ack to be true",
    )
}

fn check_max_bytes(config: &StreamConfig, context: &ConfigContext<'_>) -> CheckResult {
    let limit = match config.storage {
        StorageType::Memory => context.memory_max_stream_bytes,
        StorageType::File => context.file_max_stream_bytes,
    };
    if context.max_bytes_required && config.max_bytes <= 0 {
        Err(ErrorKind::StreamMaxBytesRequired.into())
    } else if limit > 0 && config.max_bytes > limit {
        Err(ErrorKind::StreamMaxStreamBytesExceeded.into())
    } else {
        Ok(())
    }
}

/// Checks one transform. The error kinds are used for an invalid source and an invalid destination.
pub(super) fn check_mapping(
    source: &str,
    destination: &str,
    bad_source: ErrorKind,
    bad_destination: ErrorKind,
) -> CheckResult {
    if !source.is_empty() && !is_valid_subject(source.as_bytes()) {
        return Err(bad_source.with(format_args!("invalid subject {source}")));
    }
    validate_mapping(source.as_bytes(), destination.as_bytes())
        .map_err(|error| bad_destination.with(error))
}

fn check_transform(config: &StreamConfig) -> CheckResult {
    let Some(transform) = &config.subject_transform else { return Ok(()) };
    check_mapping(
        &transform.source,
        &transform.destination,
        ErrorKind::StreamTransformInvalidSource,
        ErrorKind::StreamTransformInvalidDestination,
    )
}

fn check_republish(config: &mut StreamConfig, context: &ConfigContext<'_>) -> CheckResult {
    let Some(republish) = &mut config.republish else { return Ok(()) };
    if republish.source.is_empty() {
        context.pedantic("republish source can not be empty")?;
        ">".clone_into(&mut republish.source);
    }

    if let Some(transform) = &config.subject_transform
        && republish.source == ">"
        && republish.destination == ">"
        && matches!(&*config.subjects, [subject] if *subject == transform.source)
    {
        context.pedantic("implicit republish based on subject transform")?;
        republish.source.clone_from(&transform.destination);
        republish.destination.clone_from(&transform.destination);
    }

    let target = Tokenized::new(republish.destination.as_bytes());
    require(
        !config.subjects.iter().any(|subject| target.collides_with(subject.as_bytes())),
        "stream configuration for republish destination forms a cycle",
    )?;
    let (source, destination) = (&republish.source, &republish.destination);
    if SubjectTransform::new(source.as_bytes(), destination.as_bytes()).is_err() {
        return Err(invalid(format_args!(
            "stream configuration for republish with transform from '{source}' to '{destination}' \
             not valid"
        )));
    }
    Ok(())
}

fn check_placement(config: &mut StreamConfig) -> CheckResult {
    if config.placement.as_ref() == Some(&Placement::default()) {
        config.placement = None;
    }
    require(
        config.placement.as_ref().is_none_or(|placement| placement.preferred.is_empty()),
        "preferred server not permitted in placement",
    )
}

/// Describes each transform of a stored configuration that cannot be applied, and is skipped.
pub fn unusable_transforms(config: &StreamConfig) -> impl Iterator<Item = String> {
    let origins = config.mirror.iter().chain(&config.sources);
    let transforms =
        config.subject_transform.iter().chain(origins.flat_map(|it| it.subject_transforms.iter()));
    let republish = config.republish.iter().map(|it| (&it.source, &it.destination));
    transforms.map(|it| (&it.source, &it.destination)).chain(republish).filter_map(|(from, to)| {
        let error = SubjectTransform::new(from.as_bytes(), to.as_bytes()).err()?;
        Some(format!("the transform from {from:?} to {to:?} is ignored: {error}"))
    })
}

/// The transform of incoming subjects a valid configuration asks for.
pub fn transform_of(config: &StreamConfig) -> Option<SubjectTransform> {
    let transform = config.subject_transform.as_ref()?;
    let (source, destination) = (transform.source.as_bytes(), transform.destination.as_bytes());
    SubjectTransform::new(source, destination).ok()?
}
