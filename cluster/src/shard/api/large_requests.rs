//! The rate at which an account may send large requests to the meta leader (docs/limits.md).
//!
//! The meta shard decodes, validates and replicates the requests of all accounts in one queue, at a
//! cost that grows with their size. Refusing a request costs next to nothing.

use crate::raft::Time;
use jetstream::api::error::{ApiError, ErrorKind};
use jetstream::api::limits::check_request_size;
use std::collections::BTreeMap;

/// Requests up to this size are not counted.
const MAX_SMALL_BYTES: usize = 16 << 10;
/// The budget of this long may be spent at once.
const BURST: Time = Time::from_secs(4);

/// The budgets of all accounts: one byte a microsecond each.
#[derive(Default)]
pub(crate) struct LargeRequests {
    /// Until when each account has spent its budget. One without an entry has all of it.
    spent_until: BTreeMap<String, Time>,
}

impl LargeRequests {
    /// Charges a request with a body of `bytes` to its account, or refuses it.
    pub fn admit(&mut self, account: &str, bytes: usize, now: Time) -> Result<(), ApiError> {
        if bytes <= MAX_SMALL_BYTES {
            return Ok(());
        }
        check_request_size(bytes)?;
        self.spent_until.retain(|_, until| *until > now);
        let until = self.spent_until.entry(account.to_owned()).or_insert(now);
        if *until >= now + BURST {
            let reason = "requests over 16 KiB are limited to 1 MB a second";
            return Err(ErrorKind::StreamTooManyRequests.because(reason));
        }
        *until += Time::from_micros(bytes as u64);
        Ok(())
    }
}
