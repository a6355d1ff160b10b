//! The operations of the meta group's log.

use super::DecodeError;
use super::assignment::{ConsumerAssignment, StreamAssignment};
use jetstream_store::file::compression::StreamDecoder;
use jetstream_util::time::DateTime;

/// The maximum size of a decompressed assignment, in bytes.
const MAX_UNPACKED: usize = 64 << 20;

/// An operation in the meta group's log.
#[derive(Clone, Debug, PartialEq)]
pub enum Op {
    /// Creates a stream.
    AssignStream(StreamAssignment),
    /// Updates an existing stream.
    UpdateStream(StreamAssignment),
    /// Removes a stream.
    RemoveStream(StreamAssignment),
    /// Creates or updates a consumer.
    AssignConsumer(ConsumerAssignment),
    /// Removes a consumer.
    RemoveConsumer(ConsumerAssignment),
}

const ASSIGN_STREAM: u8 = 0;
const ASSIGN_CONSUMER: u8 = 1;
const REMOVE_STREAM: u8 = 2;
const REMOVE_CONSUMER: u8 = 3;
const ASSIGN_CONSUMER_COMPRESSED: u8 = 9;
const UPDATE_STREAM: u8 = 11;

/// The content of an S2 stream, which may have up to [`MAX_UNPACKED`] bytes.
pub(super) fn decompress(stream: &[u8]) -> Result<Vec<u8>, DecodeError> {
    // The reader of `minlz` is not used, because it recurses for each chunk that it skips.
    let mut decoder = StreamDecoder::default();
    decoder.feed(stream);

    let mut content = Vec::new();
    while let Some(chunk) = decoder.next_chunk().map_err(|error| DecodeError(error.to_string()))? {
        if content.len() + chunk.len() > MAX_UNPACKED {
            return Err(DecodeError("compressed assignment is too large".to_owned()));
        }
        content.extend_from_slice(&chunk);
    }
    if !decoder.is_at_boundary() {
        return Err(DecodeError("compressed assignment is cut off".to_owned()));
    }
    Ok(content)
}

impl Op {
    /// Records the time of a desired state that is proposed for the first time.
    pub fn date_desired_state(&mut self, now: DateTime) {
        let group = match self {
            Op::AssignStream(stream) | Op::UpdateStream(stream) => &mut stream.group,
            Op::AssignConsumer(consumer) => &mut consumer.group,
            Op::RemoveStream(_) | Op::RemoveConsumer(_) => return,
        };
        if let Some(desired) = &mut group.desired {
            desired.created.get_or_insert(now);
        }
    }

    /// Decodes a log entry.
    ///
    /// # Errors
    /// The entry is corrupt or from a later version. The caller must not apply the entries after
    /// it.
    pub fn decode(entry: &[u8]) -> Result<Op, DecodeError> {
        let Some((code, body)) = entry.split_first() else {
            return Err(DecodeError("jetstream cluster bad replicated entry".to_owned()));
        };
        Ok(match *code {
            ASSIGN_STREAM => Op::AssignStream(StreamAssignment::decode(body)?),
            UPDATE_STREAM => Op::UpdateStream(StreamAssignment::decode(body)?),
            REMOVE_STREAM => Op::RemoveStream(StreamAssignment::decode(body)?),
            ASSIGN_CONSUMER => Op::AssignConsumer(ConsumerAssignment::decode(body)?),
            REMOVE_CONSUMER => Op::RemoveConsumer(ConsumerAssignment::decode(body)?),
            ASSIGN_CONSUMER_COMPRESSED => {
                Op::AssignConsumer(ConsumerAssignment::decode(&decompress(body)?)?)
            }
            code => return Err(DecodeError(format!("unknown meta entry op type: {code}"))),
        })
    }

    /// Encodes the operation for a proposal.
    ///
    /// # Errors
    /// The entry could not be decoded again, or would take its asset offline.
    pub fn encode_checked(&self) -> Result<Vec<u8>, DecodeError> {
        let entry = self.encode();
        match (self.unsupported(), Op::decode(&entry)?.unsupported()) {
            (None, Some(reason)) => Err(DecodeError(reason.to_owned())),
            _ => Ok(entry),
        }
    }

    /// Returns whether the operation concerns a stream whose name cannot be read. Such an operation
    /// must be skipped, because there is no asset to take offline or for an operator to delete.
    pub fn is_nameless(&self) -> bool {
        match self {
            Op::AssignStream(it) | Op::UpdateStream(it) | Op::RemoveStream(it) => {
                it.name().is_empty()
            }
            Op::AssignConsumer(_) | Op::RemoveConsumer(_) => false,
        }
    }

    fn unsupported(&self) -> Option<&str> {
        match self {
            Op::AssignStream(stream) | Op::UpdateStream(stream) => stream.stream.unsupported(),
            Op::AssignConsumer(consumer) => consumer.consumer.unsupported(),
            Op::RemoveStream(_) | Op::RemoveConsumer(_) => None,
        }
    }

    /// Returns the subject and reply subject of the originating request; empty if no client is
    /// waiting.
    pub fn request(&self) -> (&str, &str) {
        match self {
            Op::AssignStream(it) | Op::UpdateStream(it) | Op::RemoveStream(it) => {
                (&it.subject, &it.reply)
            }
            Op::AssignConsumer(it) | Op::RemoveConsumer(it) => (&it.subject, &it.reply),
        }
    }

    /// Encodes the operation as a log entry.
    pub fn encode(&self) -> Vec<u8> {
        let (code, json) = match self {
            Op::AssignStream(stream) => (ASSIGN_STREAM, stream.encode()),
            Op::UpdateStream(stream) => (UPDATE_STREAM, stream.encode()),
            Op::RemoveStream(stream) => (REMOVE_STREAM, stream.encode()),
            Op::AssignConsumer(consumer) => (ASSIGN_CONSUMER, consumer.encode()),
            Op::RemoveConsumer(consumer) => (REMOVE_CONSUMER, consumer.encode()),
        };
        // The Go server ends its JSON with a newline.
        [&[code], &*json, b"\n"].concat()
    }
}
