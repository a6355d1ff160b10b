//! The header fields of JetStream, and wrappers of [`parser::headers`] that count towards the work
//! of the turn.

use bytes::Bytes;
use jetstream_util::work_counter;
use parser::headers as block;
pub use parser::headers::without_status;

/// The time to live of the message.
pub const TTL: &str = "Nats-TTL";
/// Replaces older messages: `sub` of the subject, `all` of the stream.
pub const ROLLUP: &str = "Nats-Rollup";
/// The reason why the message is a delete marker.
pub const MARKER_REASON: &str = "Nats-Marker-Reason";
/// The key-value operation that the message represents.
pub const KV_OPERATION: &str = "KV-Operation";
/// The id by which duplicates are found.
pub const MESSAGE_ID: &str = "Nats-Msg-Id";
/// Who has sent the message (docs/sender.md).
pub const SENDER: &str = "Nats-Sender";
/// When the message is to be published.
pub const SCHEDULE: &str = "Nats-Schedule";
/// The time zone of the pattern.
pub const SCHEDULE_TIME_ZONE: &str = "Nats-Schedule-Time-Zone";
/// The TTL of the messages that a schedule publishes.
pub const SCHEDULE_TTL: &str = "Nats-Schedule-TTL";
/// The subject to which a schedule publishes.
pub const SCHEDULE_TARGET: &str = "Nats-Schedule-Target";
/// The subject whose last message is published instead.
pub const SCHEDULE_SOURCE: &str = "Nats-Schedule-Source";
/// The rollup of the messages that a schedule publishes.
pub const SCHEDULE_ROLLUP: &str = "Nats-Schedule-Rollup";
/// On a published message, the subject of its schedule.
pub const SCHEDULER: &str = "Nats-Scheduler";
/// On a published message, when its schedule fires next, or `purge`.
pub const SCHEDULE_NEXT: &str = "Nats-Schedule-Next";
/// The name of the stream that the publisher expects.
pub const EXPECTED_STREAM: &str = "Nats-Expected-Stream";
/// The expected last sequence of the stream.
pub const EXPECTED_LAST_SEQUENCE: &str = "Nats-Expected-Last-Sequence";
/// The expected last sequence of a subject.
pub const EXPECTED_LAST_SUBJECT_SEQUENCE: &str = "Nats-Expected-Last-Subject-Sequence";
/// The subject of [`EXPECTED_LAST_SUBJECT_SEQUENCE`], if it differs from the publish subject.
pub const EXPECTED_LAST_SUBJECT_SEQUENCE_SUBJECT: &str =
    "Nats-Expected-Last-Subject-Sequence-Subject";
/// The expected id of the last message.
pub const EXPECTED_LAST_MESSAGE_ID: &str = "Nats-Expected-Last-Msg-Id";
/// What is added to a counter.
pub const INCREMENT: &str = "Nats-Incr";
/// What a counter received from each of its sources.
pub const COUNTER_SOURCES: &str = "Nats-Counter-Sources";
/// The atomic batch a message belongs to.
pub const BATCH_ID: &str = "Nats-Batch-Id";
/// The position of a message in its atomic batch.
pub const BATCH_SEQUENCE: &str = "Nats-Batch-Sequence";
/// Ends an atomic batch: `1` with this message, `eob` before it.
pub const BATCH_COMMIT: &str = "Nats-Batch-Commit";
/// Where a sourced message comes from.
pub const STREAM_SOURCE: &str = "Nats-Stream-Source";
/// The identity of an origin stream, which changes when it is recreated.
pub const STREAM_IDENTITY: &str = "Nats-Stream-Identity";
/// Tells a mirror or source the epochs of its origin. The Go server does not know this header.
pub const STREAM_EPOCHS: &str = "Nats-Stream-Epochs";
/// Set in a heartbeat or flow control request if the mirror or source does not know the stream's
/// newest epoch yet. The Go server ignores this header.
pub const NEW_EPOCH: &str = "Nats-New-Epoch";
/// In a snapshot request: the position up to which the client has saved the stream's messages. The
/// Go server ignores this header.
pub const BACKUP_AFTER: &str = "Nats-Backup-After";
/// The API level the sender relies on.
pub const REQUIRED_API_LEVEL: &str = "Nats-Required-Api-Level";
/// Who sent a message that came through an import.
pub const REQUEST_INFO: &str = "Nats-Request-Info";
/// On a message read from a stream: the name of the stream.
pub const STREAM: &str = "Nats-Stream";
/// On a message read from a stream: the subject of the message.
pub const SUBJECT: &str = "Nats-Subject";
/// On a message read from a stream: the sequence of the message.
pub const SEQUENCE: &str = "Nats-Sequence";
/// On a message read from a stream: the time when the message was stored.
pub const TIME_STAMP: &str = "Nats-Time-Stamp";
/// The sequence of the previous message, either on the same subject or in the same reply.
pub const LAST_SEQUENCE: &str = "Nats-Last-Sequence";
/// How many messages are still to come.
pub const NUM_PENDING: &str = "Nats-Num-Pending";
/// The length of a payload that was left out.
pub const MESSAGE_SIZE: &str = "Nats-Msg-Size";
/// The last consumer sequence delivered.
pub const LAST_CONSUMER: &str = "Nats-Last-Consumer";
/// The last stream sequence delivered.
pub const LAST_STREAM: &str = "Nats-Last-Stream";
/// The subject to which the client must reply so that a stalled consumer continues.
pub const CONSUMER_STALLED: &str = "Nats-Consumer-Stalled";
/// With `create`, a request for a stream's info gets the response type of a creation.
pub const RESPONSE_TYPE: &str = "Nats-Response-Type";
/// In a message get: how many further messages the reply may have. The Go server ignores this
/// header.
pub const GET_FOLLOWING: &str = "Nats-Get-Following";
/// With `true`, an info or a list also has the lag, the missed messages and the disk use. Other
/// requests get none of these fields, because some clients refuse a field that they do not know.
pub const MEASURES: &str = "Nats-Measures";

/// The complete header with which a stream's leader ends the consumer of a mirror or source when
/// the leader steps down. The Go server treats the header as a heartbeat without information.
pub const ORIGIN_STEPS_DOWN: &str = "NATS/1.0 100 Leadership Change\r\n\r\n";

/// The only fields of a client's request that enter the system account. Servers there act on other
/// fields, such as a trace destination, with the rights of that account.
pub const RELAYED_TO_SYSTEM: [&str; 7] = [
    REQUIRED_API_LEVEL,
    STREAM_IDENTITY,
    RESPONSE_TYPE,
    GET_FOLLOWING,
    MEASURES,
    BACKUP_AFTER,
    "Accept-Encoding",
];

/// Whether a request with this header asks for [`MEASURES`].
pub fn asks_for_measures(header: &[u8]) -> bool {
    value(header, MEASURES) == Some(b"true")
}

/// The value of the first field called `name`, without leading spaces; `None` without the field.
pub fn value<'a>(header: &'a [u8], name: &str) -> Option<&'a [u8]> {
    if header.is_empty() {
        return None;
    }
    block::get(header, name.as_bytes())
}

/// Whether a field called `name` has a value that is not empty.
pub fn has_value(header: &[u8], name: &str) -> bool {
    value(header, name).is_some_and(|value| !value.is_empty())
}

/// Removes every field whose line starts with `prefix`. A block without fields becomes empty.
pub fn remove_with_prefix(header: &mut Vec<u8>, prefix: &str) {
    work_counter::count(block::remove_prefixed(header, prefix.as_bytes()));
}

/// Removes every field called `name`. A block without fields becomes empty.
pub fn remove(header: &mut Vec<u8>, name: &str) {
    work_counter::count(block::remove(header, name.as_bytes()));
}

/// Adds a field at the end of the block, which is started if it is empty.
///
/// Line breaks in `value` are replaced by spaces, because a line break would end the field.
pub fn append(header: &mut Vec<u8>, name: &str, value: &str) {
    block::append(header, name.as_bytes(), value.as_bytes());
}

/// Gives the first field called `name` this value, adding the field if there is none. A space
/// after the colon stays.
///
/// Line breaks in `value` are replaced by spaces, because a line break would end the field.
pub fn set(header: &mut Vec<u8>, name: &str, value: &str) {
    *header = block::set(header, name.as_bytes(), value.as_bytes());
}

/// Returns a stored header without its `Nats-Expected-` and `Nats-Batch-` fields. These fields were
/// conditions for the stream that stored the message, and would make the next stream refuse the
/// message.
pub fn without_conditions(header: &Bytes) -> Bytes {
    let has = |prefix: &str| memchr::memmem::find(header, prefix.as_bytes()).is_some();
    if !has("Nats-Expected-") && !has("Nats-Batch-") {
        return header.clone();
    }
    let mut rest = header.to_vec();
    remove_with_prefix(&mut rest, "Nats-Expected-");
    remove_with_prefix(&mut rest, "Nats-Batch-");
    rest.into()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn set_replaces_the_first_value_or_adds_the_field() {
        let mut header = b"NATS/1.0\r\nNats-Incr: +1\r\nA:b\r\n\r\n".to_vec();
        set(&mut header, INCREMENT, "-1000");
        assert_eq!(header, b"NATS/1.0\r\nNats-Incr: -1000\r\nA:b\r\n\r\n");
        set(&mut header, "A", "c");
        assert_eq!(header, b"NATS/1.0\r\nNats-Incr: -1000\r\nA:c\r\n\r\n");
        set(&mut header, "D", "e");
        assert_eq!(header, b"NATS/1.0\r\nNats-Incr: -1000\r\nA:c\r\nD: e\r\n\r\n");
    }

    #[test]
    fn without_status_removes_the_status_from_the_first_line() {
        assert_eq!(without_status(b"NATS/1.0\r\nA: b\r\n\r\n"), None);
        assert_eq!(without_status(b""), None);
        assert_eq!(
            without_status(b"NATS/1.0 503 None\r\nA: b\r\n\r\n"),
            Some(b"NATS/1.0\r\nA: b\r\n\r\n".to_vec())
        );
        assert_eq!(without_status(b"NATS/1.0 503\r\n\r\n"), Some(Vec::new()));
    }
    use proptest::prelude::*;

    const BLOCK: &[u8] = b"NATS/1.0\r\nNats-TTL:  1s\r\nX-Nats-TTL: 2\r\nEmpty:\r\n\r\n";

    #[test]
    fn header_lookup_matches_the_whole_name_case_sensitively() {
        assert_eq!(value(BLOCK, "Nats-TTL"), Some(&b"1s"[..]));
        assert_eq!(value(BLOCK, "X-Nats-TTL"), Some(&b"2"[..]));
        assert_eq!(value(BLOCK, "Empty"), Some(&b""[..]));
        assert_eq!(value(BLOCK, "Nats"), None);
        assert_eq!(value(BLOCK, "nats-ttl"), None);
        assert_eq!(value(b"", "Nats-TTL"), None);
        assert!(has_value(BLOCK, "Nats-TTL") && !has_value(BLOCK, "Empty"));
    }

    #[test]
    fn a_name_inside_a_value_is_not_a_field() {
        let block = b"NATS/1.0\r\nA: Nats-TTL: 5\r\nNats-TTL: 7\r\n\r\n";
        assert_eq!(value(block, "Nats-TTL"), Some(&b"7"[..]));
    }

    #[test]
    fn removing_the_last_field_empties_the_block() {
        let mut block =
            b"NATS/1.0\r\nA: 1\r\nNats-Schedule: x\r\nNats-Scheduler: y\r\n\r\n".to_vec();
        remove_with_prefix(&mut block, "Nats-Schedule");
        assert_eq!(block, b"NATS/1.0\r\nA: 1\r\n\r\n");
        remove(&mut block, "A");
        assert!(block.is_empty());
    }

    /// Regression test: a megabyte of such fields took seconds, because the rest of the block was
    /// moved for each field.
    #[test]
    fn removing_many_fields_takes_linear_time() {
        let mut block = b"NATS/1.0\r\n".to_vec();
        (0..1000).for_each(|_| block.extend_from_slice(b"A: 1\r\nB: 2\r\n"));
        block.extend_from_slice(b"\r\n");
        let (taken, ()) = work_counter::of(|| remove(&mut block, "A"));
        assert!(taken <= 14_000, "{taken}");
        assert_eq!(block.len(), 10 + 6_000 + 2);
    }

    #[test]
    fn removing_a_field_keeps_fields_whose_names_have_the_same_prefix() {
        let mut block = b"NATS/1.0\r\nAB: 1\r\nA: 2\r\nB: A: 3\r\n\r\n".to_vec();
        remove(&mut block, "A");
        assert_eq!(block, b"NATS/1.0\r\nAB: 1\r\nB: A: 3\r\n\r\n");
    }

    #[test]
    fn append_starts_an_empty_block_and_replaces_line_breaks_in_values() {
        let mut block = Vec::new();
        append(&mut block, "A", "1");
        append(&mut block, "B", " 2\r\nC: 3 ");
        assert_eq!(block, b"NATS/1.0\r\nA: 1\r\nB: 2  C: 3\r\n\r\n");
    }

    proptest! {
        #[test]
        fn arbitrary_bytes_cause_no_panic(bytes in "(NATS/1.0)?[AB: \r\n]{0,60}") {
            let mut block = bytes.into_bytes();
            let _ = value(&block, "A");
            remove(&mut block, "A");
            remove_with_prefix(&mut block, "B");
            append(&mut block, "A", "1");
            prop_assert!(block.ends_with(b"A: 1\r\n\r\n"));
        }
    }
}
