//! The header fields of the statuses and deliveries that answer a pull request.

use crate::headers;
use std::time::Duration;

/// The id of the client to which a priority group is pinned.
pub const PIN_ID: &str = "Nats-Pin-Id";
/// In a former leader's status, and in the resent request: the nanoseconds until the pin times out.
pub const PIN_TIME_LEFT: &str = "Nats-Pin-Time-Left";

/// Reads [`PIN_TIME_LEFT`] from a header block. Returns `None` if the field is absent or malformed.
pub fn pin_time_left(header: &[u8]) -> Option<Duration> {
    let nanos = std::str::from_utf8(headers::value(header, PIN_TIME_LEFT)?).ok()?;
    nanos.parse().ok().map(Duration::from_nanos)
}

/// Returns the header block of a status, such as `408 Request Timeout`, with the messages and bytes
/// that the request has not received.
pub fn status_with_counts(reason: &str, remaining: i64, bytes: i64) -> String {
    format!(
        "NATS/1.0 {reason}\r\nNats-Pending-Messages: {remaining}\r\nNats-Pending-Bytes: {bytes}\r\n\r\n"
    )
}
