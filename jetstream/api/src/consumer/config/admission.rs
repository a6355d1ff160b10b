//! The checks of whether a stream admits another consumer.

use super::ConsumerLimits;
use crate::config::{AckPolicy, ConsumerConfig, DeliverPolicy, RetentionPolicy, StreamConfig};
use crate::error::{ApiError, ErrorKind};
use crate::overlaps::have_collision;
use jetstream_util::random::Random;
use sublist::gsl::Patterns;
use sublist::subject::num_tokens;

const MAX_NAME_LEN: usize = 255;
/// The length of the generated name of a consumer that has no name.
const GENERATED_NAME_LEN: usize = 8;
/// The number of consumers of mirrors and sources that a stream may have even if the consumer limit
/// of its account is lower.
const MAX_INTERNAL: usize = 1_000;

/// A consumer up to this [`weight`] does not count towards the total weight, because the limit on
/// the number of consumers already bounds the memory of such consumers.
const FREE_WEIGHT: usize = 4 << 10;
/// The limit for the total weight of a stream's heavier consumers is this value multiplied by the
/// number of consumers that the account allows. The limit is at least [`MIN_TOTAL_WEIGHT`].
const WEIGHT_PER_CONSUMER: usize = 64 << 10;
const MIN_TOTAL_WEIGHT: usize = 32 << 20;
/// The maximum total [`Patterns::steps`] of the heavier consumers' filters. Matching one message
/// may take all of these steps.
const MAX_TOTAL_STEPS: usize = 8_192;

/// Returns the approximate number of bytes that a configuration uses, including its copies and its
/// nodes in the filter indexes. Patterns add weight too, because a message is matched against all
/// patterns once for each pattern that it matches.
fn weight(config: &ConsumerConfig) -> usize {
    let texts = config
        .filters()
        .chain(config.metadata.iter().flat_map(|(key, value)| [key, value]))
        .chain([&*config.sample_freq, &*config.deliver_group]);
    let bytes: usize = texts.map(str::len).sum();
    let tokens: usize = config.filters().map(str::as_bytes).map(num_tokens).sum();
    let Patterns { count, steps } = Patterns::of(config.filters().map(str::as_bytes));
    count.saturating_mul(32 * steps).saturating_add(2 * bytes + 128 * tokens)
}

/// Checks that a new or updated consumer of a limited account keeps its stream's consumers within
/// their total weight. `all` includes the consumer's current configuration, if it has one.
///
/// # Errors
/// `10012`.
pub fn check_weight<'a>(
    config: &ConsumerConfig,
    limits: &ConsumerLimits,
    all: impl Iterator<Item = (&'a str, &'a ConsumerConfig)>,
) -> Result<(), ApiError> {
    let Ok(limit @ 1..) = usize::try_from(limits.account_max_consumers) else { return Ok(()) };
    let own = weight(config);
    if own <= FREE_WEIGHT {
        return Ok(());
    }

    let mut total = own;
    let mut heavy = vec![config];
    for (name, other) in all {
        let theirs = weight(other);
        if name == config.given_name() {
            // Accept an update that adds no weight and keeps the filters. Clients repeat their
            // requests, and a repeat must succeed even if a Go server has admitted consumers beyond
            // the limit.
            if own <= theirs && config.filters().eq(other.filters()) {
                return Ok(());
            }
        } else if theirs > FREE_WEIGHT {
            total = total.saturating_add(theirs);
            heavy.push(other);
        }
    }

    let filters = heavy.into_iter().flat_map(|it| it.filters()).map(str::as_bytes);
    if total > limit.saturating_mul(WEIGHT_PER_CONSUMER).max(MIN_TOTAL_WEIGHT)
        || Patterns::of(filters).steps > MAX_TOTAL_STEPS
    {
        let text = "filters and metadata of the stream's consumers are too large in total";
        return Err(ErrorKind::ConsumerCreate.with(text));
    }
    Ok(())
}

/// Checks a new consumer that is marked as belonging to a mirror or source. Such consumers do not
/// count towards `max_consumers`, but any client can set the mark, so a limited account has a
/// separate limit for them.
///
/// # Errors
/// `10026` when there are too many.
pub fn check_internal<'a>(
    config: &ConsumerConfig,
    limits: &ConsumerLimits,
    others: impl Iterator<Item = (&'a str, &'a ConsumerConfig)>,
) -> Result<(), ApiError> {
    if config.is_internal()
        && let Ok(limit @ 1..) = usize::try_from(limits.account_max_consumers)
        && others.filter(|(_, other)| other.is_internal()).count() >= limit.max(MAX_INTERNAL)
    {
        return Err(ErrorKind::MaximumConsumersLimit.into());
    }
    Ok(())
}

/// Checks a new consumer against the other consumers of its stream, which are given by name and
/// configuration.
///
/// # Errors
/// `10026` when there are too many; on work queues `10098`, `10101`, `10099` and `10100`; `10102`
/// for a name that is too long.
pub fn check_new<'a>(
    config: &ConsumerConfig,
    stream: &StreamConfig,
    limits: &ConsumerLimits,
    others: impl Iterator<Item = (&'a str, &'a ConsumerConfig)> + Clone,
) -> Result<(), ApiError> {
    check_internal(config, limits, others.clone())?;

    let of_account = limits.account_max_consumers;
    let mut allowed = stream.max_consumers;
    if allowed <= 0 || (of_account > 0 && of_account < allowed) {
        allowed = of_account;
    }
    if allowed <= 0 {
        allowed = limits.server_max_consumers;
    }
    // There may be very many consumers, so count only up to the limit.
    let counts = |(_, other): &(&str, &ConsumerConfig)| !other.is_internal();
    let full = usize::try_from(allowed).ok().filter(|allowed| *allowed > 0);
    if let Some(full) = full
        && !config.is_internal()
        && others.clone().filter(counts).take(full).count() >= full
    {
        return Err(ErrorKind::MaximumConsumersLimit.into());
    }

    if stream.retention == RetentionPolicy::WorkQueue && !config.is_internal() {
        if !matches!(config.ack_policy, AckPolicy::Explicit | AckPolicy::FlowControl) {
            return Err(ErrorKind::ConsumerWorkQueueRequiresExplicitAck.into());
        }
        if config.deliver_policy != DeliverPolicy::All {
            return Err(ErrorKind::ConsumerWorkQueueConsumerNotDeliverAll.into());
        }
        if others.clone().any(|other| counts(&other)) {
            if config.filters().next().is_none() {
                return Err(ErrorKind::ConsumerWorkQueueMultipleUnfiltered.into());
            }
            check_partition(config, others)?;
        }
    }

    if config.given_name().len() > MAX_NAME_LEN {
        return Err(ErrorKind::ConsumerNameTooLong.with(MAX_NAME_LEN));
    }
    Ok(())
}

/// Checks that no other consumer of a work queue receives a message that this consumer would
/// receive.
///
/// # Errors
/// `10100`.
pub fn check_partition<'a>(
    config: &ConsumerConfig,
    others: impl Iterator<Item = (&'a str, &'a ConsumerConfig)> + Clone,
) -> Result<(), ApiError> {
    // The consumer of a mirror or source may overlap with other consumers, both when it is created
    // and when it is requested again.
    if config.sourcing {
        return Ok(());
    }

    let name = config.given_name();
    let others: Vec<&ConsumerConfig> = others
        .filter(|(other, config)| *other != name && !config.is_internal())
        .map(|(_, config)| config)
        .collect();
    if others.is_empty() || config.filters().next().is_none() {
        return Ok(());
    }
    let taken = others.iter().flat_map(|other| other.filters()).map(str::as_bytes);
    if others.iter().any(|other| other.filters().next().is_none())
        || have_collision(config.filters().map(str::as_bytes), taken)
            .map_err(|error| ErrorKind::StreamInvalidConfig.with(error))?
    {
        return Err(ErrorKind::ConsumerWorkQueueConsumerNotUnique.into());
    }
    Ok(())
}

/// Generates a name for a consumer that has no name. `random` must differ for each call.
pub fn generated_name(random: u64) -> String {
    let mut name = String::with_capacity(GENERATED_NAME_LEN);
    Random::new(random).append_name(GENERATED_NAME_LEN, &mut name);
    name
}
