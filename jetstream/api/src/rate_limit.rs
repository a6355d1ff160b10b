//! A limit on messages and bytes per second, as stated in stream metadata and JWT tags
//! (docs/extensions.md). The server to which a publisher is connected enforces the limit.

use crate::config::StreamConfig;
use parser::units::{self, Letter};
use serde::Serialize;
use std::num::NonZeroU64;

/// In a cluster, payloads of at least this size need credit from their stream's leader. Clients
/// limit the number of their unacknowledged messages, which sufficiently bounds smaller payloads.
pub const MIN_CREDITED_BYTES: usize = 8 << 10;

/// Metadata key and tag: messages a second.
pub const MESSAGES_KEY: &str = "rate_limit_msgs";
/// Metadata key and tag: bytes of headers and payloads a second.
pub const BYTES_KEY: &str = "rate_limit_bytes";

/// The amounts that may be published per second. `None` means no limit.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Hash, Serialize)]
pub struct RateLimit {
    /// Messages.
    #[serde(rename = "msgs", skip_serializing_if = "Option::is_none")]
    pub messages: Option<NonZeroU64>,
    /// Bytes of headers and payloads.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub bytes: Option<NonZeroU64>,
}

impl RateLimit {
    /// Returns whether no limit is set.
    pub fn is_unlimited(&self) -> bool {
        *self == RateLimit::default()
    }

    /// Returns the limit that these keys and values state, and the first key whose value is not a
    /// positive number. If a key has several values, the lowest value applies.
    pub fn parse<'a>(
        pairs: impl Iterator<Item = (&'a str, &'a str)>,
    ) -> (RateLimit, Option<&'a str>) {
        let mut limit = RateLimit::default();
        let mut invalid = None;
        for (key, value) in pairs {
            let field = match key {
                MESSAGES_KEY => &mut limit.messages,
                BYTES_KEY => &mut limit.bytes,
                _ => continue,
            };
            let rate = units::size(value, Letter::Decimal).ok();
            match rate.and_then(|rate| NonZeroU64::new(rate.try_into().ok()?)) {
                Some(rate) => *field = Some(field.map_or(rate, |known| known.min(rate))),
                None => invalid = invalid.or(Some(key)),
            }
        }
        (limit, invalid)
    }

    /// As [`RateLimit::parse`], for tags of the form `key:value`.
    pub fn of_tags(tags: &[String]) -> (RateLimit, Option<&str>) {
        RateLimit::parse(tags.iter().filter_map(|tag| tag.split_once(':')))
    }

    /// As [`RateLimit::parse`], for the metadata of a stream.
    pub fn of_stream(config: &StreamConfig) -> (RateLimit, Option<&str>) {
        RateLimit::parse(config.metadata.iter())
    }
}
