//! The encoding of a message in a log entry.
//!
//! ```text
//! u64 place · i64 time in ns · u16 length, subject · u16 length, reply · u16 length, header
//!     · u32 length, payload · uvarint flags
//!     [ · uvarint max messages · uvarint max bytes · uvarint max per subject · u16 length, stored subject ]
//! ```
//!
//! In a log, `place` is the number of messages that were proposed earlier; in a catch-up, `place`
//! is the message's sequence. The part in brackets is our extension, and a flag announces it; the
//! Go server reads nothing after the flags. A long message is compressed as an S2 block.

use bytes::{Buf, BufMut, Bytes};
use cluster_meta::DecodeError;
use jetstream_store::limits::Limits;
use jetstream_stream::{ReplicatedMessage, StoreRules, Verdict};
use jetstream_util::s2;
use jetstream_util::time::Timestamp;
use jetstream_util::varint::{put_uvarint, take_uvarint};

/// The operation code of a message.
pub(crate) const MESSAGE: u8 = 4;
/// The operation code of a compressed message.
pub(crate) const MESSAGE_COMPRESSED: u8 = 14;

/// Messages larger than this are compressed, if compression makes them shorter.
const COMPRESS_ABOVE: usize = 8 << 10;
const SAMPLE_BYTES: usize = 1 << 10;
/// The maximum size of a decompressed message. Payloads have at most 64 MiB.
const MAX_UNPACKED: usize = 80 << 20;
const FROM_MIRROR: u64 = 1;
/// Our own flags. They use bits far above the Go server's flags, and the Go server ignores them.
const VERDICT_STORE: u64 = 1 << 5;
const VERDICT_NO_INTEREST: u64 = 1 << 6;
const HAS_RULES: u64 = 1 << 12;
const ALLOWS_ROLLUP: u64 = 1 << 13;

/// Appends the operation code and the encoded message to `out`.
///
/// # Errors
/// A part of the message is too long for its length field.
pub(crate) fn encode(message: &ReplicatedMessage, out: &mut Vec<u8>) -> Result<(), DecodeError> {
    let ReplicatedMessage {
        after,
        timestamp,
        subject,
        reply,
        header,
        payload,
        from_mirror,
        verdict,
        rules,
    } = message;
    let long = || DecodeError("a part of the message is too long".to_owned());
    let size = subject.len() + reply.len() + header.len() + payload.len();
    let start = out.len();

    out.reserve(size + 40);
    out.push(MESSAGE);
    out.put_u64_le(*after);
    out.put_i64_le(timestamp.nanos());
    for part in [subject, reply, header] {
        out.put_u16_le(u16::try_from(part.len()).map_err(|_| long())?);
        out.extend_from_slice(part);
    }
    out.put_u32_le(u32::try_from(payload.len()).map_err(|_| long())?);
    out.extend_from_slice(payload);

    let verdict = match verdict {
        Verdict::Open => 0,
        Verdict::Store => VERDICT_STORE,
        Verdict::NoInterest => VERDICT_NO_INTEREST,
    };
    let flags = verdict | if *from_mirror { FROM_MIRROR } else { 0 };
    if let Some(StoreRules { limits, allows_rollup, subject }) = rules {
        let flags = flags | HAS_RULES | if *allows_rollup { ALLOWS_ROLLUP } else { 0 };
        for number in [flags, limits.messages, limits.bytes, limits.per_subject] {
            put_uvarint(out, number);
        }
        out.put_u16_le(u16::try_from(subject.len()).map_err(|_| long())?);
        out.extend_from_slice(subject);
    } else {
        put_uvarint(out, flags);
    }

    if size > COMPRESS_ABOVE && is_compressible(payload) {
        let body = out.get(start + 1..).unwrap_or_default();
        let packed = s2::encode_block(body);
        if packed.len() < body.len() {
            out.truncate(start);
            out.push(MESSAGE_COMPRESSED);
            out.extend_from_slice(&packed);
        }
    }
    Ok(())
}

/// Tests a sample from the middle of the payload, because large payloads are often already
/// compressed or encrypted.
fn is_compressible(payload: &[u8]) -> bool {
    let sample = payload.get(payload.len() / 2..).and_then(|rest| rest.get(..SAMPLE_BYTES));
    sample.is_none_or(|sample| s2::encode_block(sample).len() < SAMPLE_BYTES)
}

/// Decodes the message that follows an operation code.
///
/// # Errors
/// The message is truncated or cannot be decompressed.
pub(crate) fn decode(operation: u8, body: Bytes) -> Result<ReplicatedMessage, DecodeError> {
    let bad = || DecodeError("jetstream cluster bad replicated stream msg".to_owned());
    if operation == MESSAGE_COMPRESSED {
        let (length, _) = minlz::decode_len(&body).map_err(|_| bad())?;
        if length > MAX_UNPACKED {
            return Err(bad());
        }
        let unpacked = minlz::decode(&body).map_err(|_| bad())?;
        return decode(MESSAGE, Bytes::from(unpacked));
    }

    let mut rest = body;
    if rest.len() < 26 {
        return Err(bad());
    }
    let after = rest.get_u64_le();
    let timestamp = Timestamp::from_nanos(rest.get_i64_le());
    let subject = take_short(&mut rest).ok_or_else(bad)?;
    let reply = take_short(&mut rest).ok_or_else(bad)?;
    let header = take_short(&mut rest).ok_or_else(bad)?;
    let length = rest.try_get_u32_le().map_err(|_| bad())?;
    let length = usize::try_from(length).map_err(|_| bad())?;
    if rest.len() < length {
        return Err(bad());
    }
    let payload = rest.split_to(length);

    let flags = take_number(&mut rest).unwrap_or(0);
    let rules = if flags & HAS_RULES != 0 {
        Some(take_rules(&mut rest, flags).ok_or_else(bad)?)
    } else {
        None
    };
    let from_mirror = flags & FROM_MIRROR != 0;
    let verdict = match flags & (VERDICT_STORE | VERDICT_NO_INTEREST) {
        VERDICT_STORE => Verdict::Store,
        VERDICT_NO_INTEREST => Verdict::NoInterest,
        _ => Verdict::Open,
    };

    Ok(ReplicatedMessage {
        after,
        timestamp,
        subject,
        reply,
        header,
        payload,
        from_mirror,
        verdict,
        rules,
    })
}

fn take_rules(rest: &mut Bytes, flags: u64) -> Option<StoreRules> {
    let messages = take_number(rest)?;
    let bytes = take_number(rest)?;
    let limits = Limits { messages, bytes, per_subject: take_number(rest)? };
    let subject = take_short(rest)?;
    let allows_rollup = flags & ALLOWS_ROLLUP != 0;
    limits.is_valid().then_some(StoreRules { limits, allows_rollup, subject })
}

fn take_number(rest: &mut Bytes) -> Option<u64> {
    let mut after = &**rest;
    let number = take_uvarint(&mut after)?;
    let length = rest.len() - after.len();
    rest.advance(length);
    Some(number)
}

fn take_short(rest: &mut Bytes) -> Option<Bytes> {
    let length = usize::from(rest.try_get_u16_le().ok()?);
    if rest.len() < length {
        return None;
    }
    Some(rest.split_to(length))
}
