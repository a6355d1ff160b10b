//! Repairs the consumer states that the Go server writes but that no server can restore.
//!
//! After a purge or a rollup, a Go server can have an unacknowledged message below the consumer's
//! ack floor.

use crate::json::MAX_CONSUMER_STRUCTURE_BYTES;
use jetstream::backup::read_consumer_state;
use serde_json::Value;

/// Returns the consumer's JSON with an ack floor below all unacknowledged messages, which are then
/// delivered again. Returns `None` if the state has another defect.
pub(super) fn lower_ack_floor(json: &str) -> Option<String> {
    let mut consumer: Value =
        crate::json::parse(json.as_bytes(), MAX_CONSUMER_STRUCTURE_BYTES).ok()?;
    let state = consumer.get_mut("state")?;
    let pending = state.get("pending")?.as_object()?;
    let stream = pending.keys().filter_map(|sequence| sequence.parse::<u64>().ok()).min()?;
    let delivery = pending.values().filter_map(|entry| entry["Sequence"].as_u64()).min()?;

    for (field, first) in [("/ack_floor/stream_seq", stream), ("/ack_floor/consumer_seq", delivery)]
    {
        let floor = state.pointer_mut(field)?;
        *floor = floor.as_u64()?.min(first.saturating_sub(1)).into();
    }
    read_consumer_state(state.to_string().as_bytes()).ok()?;
    Some(consumer.to_string())
}

#[cfg(test)]
mod tests {
    use super::*;
    use serde_json::json;

    #[test]
    fn the_ack_floor_is_lowered_below_the_first_unacknowledged_message() {
        let consumer = |floor: [u64; 2], pending: &str| {
            let state = json!({
                "delivered": {"consumer_seq": 9, "stream_seq": 26},
                "ack_floor": {"consumer_seq": floor[0], "stream_seq": floor[1]},
                "pending": {pending: {"Sequence": 7, "Timestamp": 1}},
            });
            json!({"config": {"unknown": 1}, "state": state}).to_string()
        };
        assert_eq!(lower_ack_floor(&consumer([9, 26], "17")), Some(consumer([6, 16], "17")));
        assert_eq!(lower_ack_floor(&consumer([9, 26], "27")), None);
    }
}
