//! Whether a stream admits another consumer.

use super::ConsumerLimits;
use crate::api::error::{ApiError, ErrorKind};
use crate::config::{AckPolicy, ConsumerConfig, DeliverPolicy, RetentionPolicy, StreamConfig};
use crate::overlaps::have_collision;
use crate::util::random::Random;

const MAX_NAME_LEN: usize = 255;
/// The length of a name made up for a consumer without one.
const GENERATED_NAME_LEN: usize = 8;
/// How many consumers of mirrors and sources a stream may have, if its account's limit is lower.
const MAX_INTERNAL: usize = 1_000;

/// Checks a new consumer that is marked as that of a mirror or source. These do not count towards
/// `max_consumers`, but any client can set the mark, so a limited account has a limit for them too.
///
/// # Errors
/// `10026` when there are too many.
pub(crate) fn check_internal<'a>(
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

/// Checks a new consumer against the others of its stream, given by name and configuration.
///
/// # Errors
/// `10026` when there are too many; on work queues `10098`, `10101`, `10099` and `10100`; `10102`
/// for a name that is too long.
pub(crate) fn check_new<'a>(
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

/// Checks that no other consumer of a work queue gets a message this one would get.
///
/// # Errors
/// `10100`.
pub(crate) fn check_partition<'a>(
    config: &ConsumerConfig,
    others: impl Iterator<Item = (&'a str, &'a ConsumerConfig)> + Clone,
) -> Result<(), ApiError> {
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

/// A name for a consumer that was given none; `random` is different each time.
pub(crate) fn generated_name(random: u64) -> String {
    let mut name = String::with_capacity(GENERATED_NAME_LEN);
    Random::new(random).append_name(GENERATED_NAME_LEN, &mut name);
    name
}
