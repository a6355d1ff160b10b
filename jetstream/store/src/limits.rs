//! The limits by which a store removes old messages or refuses new messages.

use crate::error::{StoreError, StoreResult};
use jetstream_api::config::{DiscardPolicy, StreamConfig};
use jetstream_api::headers;
use serde::{Deserialize, Serialize};

/// The limits by count and size that remove messages; 0 for none.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
pub struct Limits {
    /// Messages in the stream.
    pub messages: u64,
    /// Bytes in the stream.
    pub bytes: u64,
    /// Messages of one subject.
    pub per_subject: u64,
}

impl Limits {
    /// The limits of a configuration, except limits that only refuse new messages.
    pub fn of(config: &StreamConfig) -> Limits {
        let limit = |value: i64| limit(value).unwrap_or(0);
        let of_stream = |value| if config.discard == DiscardPolicy::Old { limit(value) } else { 0 };
        Limits {
            messages: of_stream(config.max_msgs),
            bytes: of_stream(config.max_bytes),
            per_subject: removing_subject_limit(config).unwrap_or(0),
        }
    }

    /// `config` with these limits, which must not exceed `i64::MAX`.
    pub fn applied_to(self, config: &StreamConfig) -> StreamConfig {
        let mut config = config.clone();
        if Limits::of(&config) != self {
            let value = |limit: u64| i64::try_from(limit).ok().filter(|it| *it > 0).unwrap_or(-1);
            config.discard = DiscardPolicy::Old;
            config.max_msgs = value(self.messages);
            config.max_bytes = value(self.bytes);
            config.max_msgs_per_subject = value(self.per_subject);
        }
        config
    }

    /// Whether a configuration can hold these limits.
    pub fn is_valid(self) -> bool {
        i64::try_from(self.messages | self.bytes | self.per_subject).is_ok()
    }

    /// Returns the looser value of each limit.
    #[must_use]
    pub fn loosest(self, other: Limits) -> Limits {
        let higher = |a: u64, b: u64| if a == 0 || b == 0 { 0 } else { a.max(b) };
        Limits {
            messages: higher(self.messages, other.messages),
            bytes: higher(self.bytes, other.bytes),
            per_subject: higher(self.per_subject, other.per_subject),
        }
    }
}

/// The contents of a stream at the time when a new message arrives.
#[derive(Clone, Copy, Debug)]
pub struct StreamUsage {
    /// The number of stored messages.
    pub messages: u64,
    /// The size of the stored messages.
    pub bytes: u64,
    /// The number of messages with the same subject as the new message.
    pub of_subject: u64,
}

/// How a message fits into a stream that discards new messages. Both stores and the leader of a
/// replicated stream use this check.
#[derive(Clone, Copy, Debug)]
#[must_use = "the message may still be refused by `confirm`"]
pub struct Admission {
    replaces: bool,
    /// The bytes that the replaced message must free, if the stream has no room for both messages.
    needed_bytes: Option<u64>,
}

impl Admission {
    /// Checks a message of `size` bytes against all limits that need no read.
    pub fn check(
        config: &StreamConfig,
        held: StreamUsage,
        header: &[u8],
        size: u64,
    ) -> StoreResult<Admission> {
        let replaces = limit(config.max_msgs_per_subject).is_some_and(|max| held.of_subject >= max);
        if replaces
            && config.discard_new_per_subject
            && !headers::has_value(header, headers::ROLLUP)
        {
            return Err(StoreError::MaxMessagesPerSubject);
        }
        if !replaces && limit(config.max_msgs).is_some_and(|max| held.messages >= max) {
            return Err(StoreError::MaxMessages);
        }
        let is_full =
            limit(config.max_bytes).is_some_and(|max| held.bytes.saturating_add(size) > max);
        if is_full && !replaces {
            return Err(StoreError::MaxBytes);
        }
        Ok(Admission { replaces, needed_bytes: is_full.then_some(size) })
    }

    /// Completes the check, and returns whether the message replaces the oldest message of its
    /// subject. `oldest_size` reads the size of the oldest message, and is called only if the
    /// stream is full.
    pub fn confirm(self, oldest_size: impl FnOnce() -> StoreResult<u64>) -> StoreResult<bool> {
        if let Some(needed) = self.needed_bytes
            && oldest_size()? < needed
        {
            return Err(StoreError::MaxBytes);
        }
        Ok(self.replaces)
    }
}

/// Converts a configured limit. Zero and negative values mean no limit.
pub fn limit(configured: i64) -> Option<u64> {
    u64::try_from(configured).ok().filter(|limit| *limit > 0)
}

/// Returns the number of messages above which a subject loses its oldest messages. A stream that
/// refuses new messages of a full subject keeps its messages, even if they exceed a lowered limit.
pub(crate) fn removing_subject_limit(config: &StreamConfig) -> Option<u64> {
    if config.discard == DiscardPolicy::New && config.discard_new_per_subject {
        return None;
    }
    limit(config.max_msgs_per_subject)
}

/// Whether `new` lets messages grow older than `old` does.
pub fn raises_age(old: &StreamConfig, new: &StreamConfig) -> bool {
    old.max_age > 0 && (new.max_age <= 0 || new.max_age > old.max_age)
}

/// Whether `new` would keep a message that a limit of `old` removes.
pub(crate) fn raises_any(old: &StreamConfig, new: &StreamConfig) -> bool {
    raises_age(old, new) || Limits::of(old).loosest(Limits::of(new)) != Limits::of(old)
}

/// The message count from which a stream is large: purges and wildcard lookups may be slow.
pub const LARGE: u64 = 1_000;
/// The maximum number of messages that a rollup removes from a [`LARGE`] stream without a job.
pub(crate) const MAX_PURGED_QUICKLY: u64 = 128;
