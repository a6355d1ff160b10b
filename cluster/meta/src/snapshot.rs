//! The snapshot of the meta group, which contains all assignments.

use super::DecodeError;
use super::assignment::{ConsumerAssignment, Detail, StreamAssignment};
use super::json::{Fields, array};
use jetstream_util::s2;
use parser::compat::json_read::{Reader, check_next};

/// The maximum size of a decompressed snapshot, in bytes.
const MAX_UNPACKED: u64 = 4 << 30;
/// The highest compression ratio that an S2 block can have.
const MAX_RATIO: u64 = 64 << 10;

/// A stream with its consumers.
pub(super) type AssignedStream = (StreamAssignment, Vec<ConsumerAssignment>);

pub(super) fn encode<'a>(
    streams: impl Iterator<Item = (&'a StreamAssignment, Vec<&'a ConsumerAssignment>)>,
) -> Vec<u8> {
    let streams = streams.map(|(stream, consumers)| {
        let consumers = consumers.iter().map(|consumer| consumer.write(Detail::Snapshot));
        stream
            .write(Detail::Snapshot)
            .raw("Consumers", &array(consumers))
            .rest(&stream.unknown)
            .end()
    });
    let json = array(streams);
    if json == b"[]" { Vec::new() } else { s2::encode_block(&json) }
}

pub(super) fn decode(snapshot: &[u8]) -> Result<Vec<AssignedStream>, DecodeError> {
    if snapshot.is_empty() {
        return Ok(Vec::new());
    }

    let corrupt = |error: &dyn std::fmt::Display| DecodeError(format!("meta snapshot: {error}"));
    let (length, _) = minlz::decode_len(snapshot).map_err(|error| corrupt(&error))?;
    let (length, given) = (length as u64, snapshot.len() as u64);
    if length > MAX_UNPACKED.min(given.saturating_mul(MAX_RATIO)) {
        return Err(corrupt(&"impossible length"));
    }
    let json = minlz::decode(snapshot).map_err(|error| corrupt(&error))?;
    check_next(&json, 0).map_err(|error| corrupt(&error))?;

    let mut reader = Reader::new(&json, 0);
    match reader.peek_type() {
        "array" => {}
        "null" => return Ok(Vec::new()),
        _ => return Err(corrupt(&"no array")),
    }

    let mut streams = Vec::new();
    reader.elements(&mut |reader| streams.push(reader.raw()));
    let mut streams = streams.into_iter().map(stream).collect::<Result<Vec<_>, _>>()?;
    // See `Op::is_nameless`.
    streams.retain(|(stream, _)| !stream.name().is_empty());
    Ok(streams)
}

fn stream(json: &[u8]) -> Result<AssignedStream, DecodeError> {
    let mut fields = Fields::of(json)?;
    let mut consumers = Vec::new();
    if let Some(array) = fields.raw("Consumers") {
        let mut reader = Reader::new(array, 0);
        if reader.peek_type() != "array" {
            return Err(DecodeError("Consumers: no array".to_owned()));
        }
        reader.elements(&mut |reader| consumers.push(reader.raw()));
    }
    let stream = StreamAssignment::of(fields)?;
    let consumers = consumers.into_iter().map(|json| {
        let mut consumer = ConsumerAssignment::decode(json)?;
        if consumer.stream.is_empty() {
            stream.name().clone_into(&mut consumer.stream);
        }
        Ok(consumer)
    });
    let consumers = consumers.collect::<Result<_, DecodeError>>()?;
    Ok((stream, consumers))
}
