//! The vocabulary of the stores: sequences, the state of a stream, totals and limits.
//!
//! These are plain data types. The configuration structs are in [`crate::config`].

use crate::gojson::is_default;
use jetstream_util::time::Timestamp;
use serde::{Deserialize, Serialize};
use std::collections::BTreeMap;
use std::fmt;

/// The highest sequence of a message. In a block file, the two higher bits give the kind of record.
pub const MAX_SEQUENCE: u64 = (1 << 62) - 1;

macro_rules! sequence_type {
    ($(#[$doc:meta])* $name:ident) => {
        $(#[$doc])*
        #[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Debug, Default)]
        #[derive(Serialize, Deserialize)]
        #[serde(transparent)]
        pub struct $name(u64);

        impl $name {
            /// Before the first sequence: sequences of messages start at 1.
            pub const ZERO: $name = $name(0);
            /// The highest number.
            pub const MAX: $name = $name(u64::MAX);

            /// The sequence with this number.
            pub const fn new(number: u64) -> Self {
                $name(number)
            }

            /// The number.
            pub const fn get(self) -> u64 {
                self.0
            }

            /// Whether this is sequence 0, which no message has.
            pub const fn is_zero(self) -> bool {
                self.0 == 0
            }

            /// The sequence after this one, saturating.
            pub const fn next(self) -> Self {
                $name(self.0.saturating_add(1))
            }

            /// The sequence before this one, saturating at 0.
            pub const fn previous(self) -> Self {
                $name(self.0.saturating_sub(1))
            }
        }


        impl fmt::Display for $name {
            fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
                self.0.fmt(f)
            }
        }

        impl From<u64> for $name {
            fn from(number: u64) -> Self {
                $name(number)
            }
        }
    };
}

sequence_type! {
    /// The number of a message in its stream.
    StreamSequence
}

sequence_type! {
    /// The number of a delivery of a consumer.
    ConsumerSequence
}

/// The consumer and stream sequence of a delivery.
#[derive(Clone, Copy, PartialEq, Eq, Hash, Debug, Default, Serialize, Deserialize)]
pub struct SequencePair {
    /// The consumer's count of deliveries.
    #[serde(rename = "consumer_seq")]
    pub consumer: ConsumerSequence,
    /// The message's place in the stream.
    #[serde(rename = "stream_seq")]
    pub stream: StreamSequence,
}

/// The count and the first and last sequence of the messages of a subject or filter.
#[derive(Clone, Copy, PartialEq, Eq, Hash, Debug, Default, Serialize, Deserialize)]
pub struct SimpleState {
    /// How many messages.
    #[serde(rename = "messages")]
    pub messages: u64,
    /// The first message's sequence, 0 when there is none.
    #[serde(rename = "first_seq")]
    pub first: StreamSequence,
    /// The last message's sequence, 0 when there is none.
    #[serde(rename = "last_seq")]
    pub last: StreamSequence,
}

/// Messages that a recovery found missing or damaged.
#[derive(Clone, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
pub struct LostStreamData {
    /// The lost sequences where known, in order; `None` is written as `null`.
    #[serde(rename = "msgs")]
    pub messages: Option<Vec<u64>>,
    /// The number of bytes that the lost messages took in the store.
    pub bytes: u64,
}

/// The state of a stream, in the Go server's JSON form.
#[derive(Clone, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
#[serde(default)]
pub struct StreamState {
    /// Messages held.
    pub messages: u64,
    /// Bytes held, as the storage type accounts for them.
    pub bytes: u64,
    /// The first message held; one past the last sequence when the stream is empty.
    pub first_seq: StreamSequence,
    /// When the first message was stored.
    #[serde(rename = "first_ts")]
    pub first_time: Timestamp,
    /// The last assigned sequence, which never decreases.
    pub last_seq: StreamSequence,
    /// When the last sequence was assigned.
    #[serde(rename = "last_ts")]
    pub last_time: Timestamp,
    /// Distinct subjects held.
    #[serde(skip_serializing_if = "is_default")]
    pub num_subjects: u64,
    /// Messages per subject, only where asked for.
    #[serde(skip_serializing_if = "has_no_subjects")]
    pub subjects: Option<BTreeMap<String, u64>>,
    /// Sequences between first and last that hold nothing.
    #[serde(skip_serializing_if = "is_default")]
    pub num_deleted: u64,
    /// The deleted sequences in order, only in the detailed state.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub deleted: Vec<u64>,
    /// What was lost, only in the detailed state.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub lost: Option<LostStreamData>,
    /// Consumers of the stream.
    #[serde(rename = "consumer_count")]
    pub consumers: u64,
}

fn has_no_subjects(subjects: &Option<BTreeMap<String, u64>>) -> bool {
    subjects.as_ref().is_none_or(BTreeMap::is_empty)
}

/// How long a message may stay, by its `Nats-TTL` header.
#[derive(Clone, Copy, PartialEq, Eq, Hash, Debug, Default)]
pub enum MessageTtl {
    /// No header: the stream's limits alone decide.
    #[default]
    Unset,
    /// `never`: the message does not expire, not even at the stream's `max_age`.
    Never,
    /// The message expires this many seconds after it was stored.
    Seconds(u64),
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn empty_state_has_exactly_the_mandatory_fields() {
        let json = serde_json::to_string(&StreamState::default()).expect("plain struct");
        assert_eq!(
            json,
            r#"{"messages":0,"bytes":0,"first_seq":0,"first_ts":"0001-01-01T00:00:00Z","last_seq":0,"last_ts":"0001-01-01T00:00:00Z","consumer_count":0}"#
        );
    }

    #[test]
    fn full_state_keeps_field_order_and_reads_back() {
        let state = StreamState {
            messages: 2,
            bytes: 70,
            first_seq: StreamSequence::new(1),
            first_time: Timestamp::from_nanos(1_700_000_000_500_000_000),
            last_seq: StreamSequence::new(4),
            last_time: Timestamp::from_nanos(1_700_000_001_000_000_000),
            num_subjects: 1,
            subjects: Some(BTreeMap::from([("foo".to_owned(), 2)])),
            num_deleted: 2,
            deleted: vec![2, 3],
            lost: Some(LostStreamData { messages: None, bytes: 12 }),
            consumers: 3,
        };
        let json = serde_json::to_string(&state).expect("plain struct");
        assert_eq!(
            json,
            concat!(
                r#"{"messages":2,"bytes":70,"first_seq":1,"first_ts":"2023-11-14T22:13:20.5Z","#,
                r#""last_seq":4,"last_ts":"2023-11-14T22:13:21Z","num_subjects":1,"#,
                r#""subjects":{"foo":2},"num_deleted":2,"deleted":[2,3],"#,
                r#""lost":{"msgs":null,"bytes":12},"consumer_count":3}"#
            )
        );
        assert_eq!(serde_json::from_str::<StreamState>(&json).expect("own output"), state);
    }
}
