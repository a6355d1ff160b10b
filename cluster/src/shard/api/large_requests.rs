//! Limits the rate at which an account may send large requests or ask for large replies
//! (docs/limits.md).
//!
//! The requests of all accounts share the queues of a cluster's shards, and the cost of a request
//! grows with the size of the configurations that it carries. Rejecting a request costs almost
//! nothing.
//!
//! Invariant: a request is rejected only because its own account has used up its budget.

use crate::meta::Assignments;
use jetstream_api::error::{ApiError, ErrorKind};
use jetstream_api::limits::{MAX_PAGE_BYTES, check_request_size};
use jetstream_api::subjects::{Call, ConsumerCall, StreamCall};
use jetstream_util::time::Time;
use std::collections::BTreeMap;

/// Requests up to this size are not counted.
const MAX_SMALL_BYTES: usize = 16 << 10;
/// The burst size: an account may spend the budget of this period at once.
const BURST: Time = Time::from_secs(4);

/// The budgets of all accounts. Each account earns one byte per microsecond.
#[derive(Default)]
pub(crate) struct LargeRequests {
    /// The time up to which each account has spent its budget. An account without an entry has its
    /// full budget.
    spent_until: BTreeMap<String, Time>,
}

impl LargeRequests {
    /// Charges a request with a body of `bytes` to its account. Fails if the request is too large
    /// or the account's budget is spent.
    pub(crate) fn admit(&mut self, account: &str, bytes: usize, now: Time) -> Result<(), ApiError> {
        check_request_size(bytes)?;
        self.spend(account, bytes, "requests over 16 KiB are limited to 1 MB a second", now)
    }

    /// Charges the account for the large configurations that the reply to `call` may contain. Fails
    /// if the account's budget is spent.
    pub(crate) fn admit_reply(
        &mut self,
        account: &str,
        call: &Call<'_>,
        assignments: &Assignments,
        now: Time,
    ) -> Result<(), ApiError> {
        let large = |bytes: &usize| *bytes > MAX_SMALL_BYTES;
        let bytes: usize = match *call {
            Call::StreamList => assignments
                .streams(account)
                .map(|it| it.assignment.stream.bytes())
                .filter(large)
                .sum(),
            Call::Stream { stream, call: StreamCall::ConsumerList } => {
                let consumers = assignments
                    .stream(account, stream)
                    .into_iter()
                    .flat_map(|it| it.consumers.values());
                consumers.map(|it| it.consumer.bytes()).filter(large).sum()
            }
            Call::Stream { stream, call: StreamCall::Info } => {
                assignments.stream(account, stream).map_or(0, |it| it.assignment.stream.bytes())
            }
            Call::Consumer { stream, consumer, call: ConsumerCall::Info | ConsumerCall::Pause } => {
                assignments.consumer(account, stream, consumer).map_or(0, |it| it.consumer.bytes())
            }
            _ => 0,
        };
        let reason = "replies with configurations over 16 KiB are limited to 1 MB a second";
        self.spend(account, bytes.min(MAX_PAGE_BYTES), reason, now)
    }

    fn spend(
        &mut self,
        account: &str,
        bytes: usize,
        reason: &'static str,
        now: Time,
    ) -> Result<(), ApiError> {
        if bytes <= MAX_SMALL_BYTES {
            return Ok(());
        }
        self.spent_until.retain(|_, until| *until > now);
        let until = self.spent_until.entry(account.to_owned()).or_insert(now);
        if *until >= now + BURST {
            return Err(ErrorKind::StreamTooManyRequests.because(reason));
        }
        *until += Time::from_micros(bytes as u64);
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn large_request_rate_limit_applies_per_account() {
        let mut budgets = LargeRequests::default();
        let mut spend = |account, bytes, now| budgets.spend(account, bytes, "", now).is_ok();
        assert_eq!((0..10).filter(|_| spend("A", 1_000_000, Time::ZERO)).count(), 4);
        assert!(spend("A", MAX_SMALL_BYTES, Time::ZERO) && spend("B", 1_000_000, Time::ZERO));
        assert!(spend("A", 1_000_000, Time::from_secs(1)));
    }
}
