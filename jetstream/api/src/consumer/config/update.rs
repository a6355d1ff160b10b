//! The rules for updating an existing consumer.

use crate::config::ConsumerConfig;
use crate::error::{ApiError, ErrorKind};
use crate::level;

/// Returns whether a requested configuration, with its defaults applied, equals the stored
/// configuration.
///
/// Version metadata is not compared; the request inherits it from the stored configuration.
pub fn is_same(requested: &mut ConsumerConfig, stored: &ConsumerConfig) -> bool {
    level::copy_required(&stored.metadata, &mut requested.metadata);
    requested == stored
}

/// Checks a change. `is_bound` says whether the current deliver subject has a subscriber.
///
/// # Errors
/// `10012` with the name of the field that cannot change, `10013` for a deliver subject that is in
/// use, and `10116` for more backoff values than deliveries.
pub fn check(
    current: &ConsumerConfig,
    requested: &ConsumerConfig,
    is_bound: bool,
) -> Result<(), ApiError> {
    if current == requested {
        return Ok(());
    }

    let fixed = |text: &str| Err(ErrorKind::ConsumerCreate.with(text));
    let start_time = |config: &ConsumerConfig| config.opt_start_time.map(|t| t.to_timestamp());
    for (what, changes) in [
        ("deliver policy", current.deliver_policy != requested.deliver_policy),
        ("storage type", current.mem_storage != requested.mem_storage),
        ("direct", current.direct != requested.direct),
        ("sourcing", current.sourcing != requested.sourcing),
        ("start sequence", current.opt_start_seq != requested.opt_start_seq),
        ("start time", start_time(current) != start_time(requested)),
        ("ack policy", current.ack_policy != requested.ack_policy),
        ("replay policy", current.replay_policy != requested.replay_policy),
        ("heart beats", current.idle_heartbeat != requested.idle_heartbeat),
        ("flow control", current.flow_control != requested.flow_control),
    ] {
        if changes {
            return fixed(&format!("{what} can not be updated"));
        }
    }

    if current.deliver_subject != requested.deliver_subject {
        if !current.is_push() {
            return fixed("can not update pull consumer to push based");
        }
        if !requested.is_push() {
            return fixed("can not update push consumer to pull based");
        }
        if is_bound {
            return Err(ErrorKind::ConsumerNameExist.into());
        }
    }

    if current.max_waiting != requested.max_waiting {
        return fixed("max waiting can not be updated");
    }
    let backoffs = i64::try_from(requested.backoff.len()).unwrap_or(i64::MAX);
    if backoffs > 0 && requested.max_deliver != -1 && backoffs > requested.max_deliver {
        return Err(ErrorKind::ConsumerMaxDeliverBackoff.into());
    }
    Ok(())
}
