//! Limits the number of a session's consumers, and the number of unacknowledged messages of each
//! consumer.
//!
//! All consumers share the connection's one window, so packet ids do not limit their number. The
//! budget limits the size of the session's record, and the pending messages that JetStream tracks
//! for it.

use crate::mqtt::record::MAX_CONSUMERS;
use jetstream_api::config::ConsumerConfig;

/// New consumers get the configured `max_ack_pending` until the sum over the session's consumers
/// reaches this value. The Go server refuses consumers beyond this sum.
const FULL_ACK_PENDING: u16 = u16::MAX;
/// The `max_ack_pending` of the consumers that exceed `FULL_ACK_PENDING`.
const REDUCED_ACK_PENDING: u16 = 32;

/// The remaining budget of a session.
pub(super) struct ConsumerBudget {
    consumers: usize,
    ack_pending: u16,
}

impl ConsumerBudget {
    /// Creates the budget of a session that already has these consumers.
    pub(super) fn beside<'a>(existing: impl Iterator<Item = &'a ConsumerConfig>) -> ConsumerBudget {
        let mut budget = ConsumerBudget { consumers: MAX_CONSUMERS, ack_pending: FULL_ACK_PENDING };
        existing.for_each(|it| budget.spend(u16::try_from(it.max_ack_pending).unwrap_or(u16::MAX)));
        budget
    }

    /// Counts a new consumer and returns its `max_ack_pending`, or the reason to refuse it.
    pub(super) fn admit(&mut self, wanted: u16) -> Result<u16, String> {
        if self.consumers == 0 {
            return Err(format!("a session cannot have more than {MAX_CONSUMERS} consumers"));
        }
        let granted = wanted.min(self.ack_pending.max(REDUCED_ACK_PENDING));
        self.spend(granted);
        Ok(granted)
    }

    fn spend(&mut self, ack_pending: u16) {
        self.consumers = self.consumers.saturating_sub(1);
        self.ack_pending = self.ack_pending.saturating_sub(ack_pending);
    }
}
