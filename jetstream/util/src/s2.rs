//! S2 blocks of any length, and the framing of S2 streams.
//!
//! `minlz` 1.2.3 truncates the length of a repeat to 24 bits, so a match of more than 16 MiB
//! produces a block that cannot be decoded. S2 streams are not affected, because their chunks have
//! at most 4 MiB.

use crate::varint::put_uvarint;

/// The most bytes that `minlz` is given at once.
const PIECE_BYTES: usize = 8 << 20;

/// Compresses `content` as one S2 block.
pub fn encode_block(content: &[u8]) -> Vec<u8> {
    if content.len() <= PIECE_BYTES {
        return minlz::encode(content);
    }

    // A block consists of its length and a list of operations. The operations of a piece refer only
    // to that piece, by relative offsets, so the lists can be concatenated.
    let mut block = Vec::new();
    put_uvarint(&mut block, content.len() as u64);
    for piece in content.chunks(PIECE_BYTES) {
        let packed = minlz::encode(piece);
        let length_bytes = packed.iter().take_while(|byte| **byte >= 0x80).count() + 1;
        block.extend(packed.iter().skip(length_bytes));
    }
    block
}

/// The first chunk of an S2 stream.
pub const STREAM_IDENTIFIER: &[u8; 10] = b"\xff\x06\x00\x00S2sTwO";
/// The type of a chunk with a compressed block.
pub const COMPRESSED: u8 = 0x00;
/// The type of a chunk with uncompressed content.
pub const PLAIN: u8 = 0x01;
const IDENTIFIER: u8 = 0xff;
/// The type and the length of a chunk.
const PREFIX_BYTES: usize = 4;

const MAX_CONTENT_BYTES: usize = 4 << 20;
const MAX_SNAPPY_CONTENT_BYTES: usize = 64 << 10;
/// The maximum size of a chunk's body. Compression can make incompressible content a little longer.
const MAX_BODY_BYTES: usize = MAX_CONTENT_BYTES + MAX_CONTENT_BYTES / 6 + 64;

/// The reason why a stream cannot be decoded.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub enum FrameError {
    /// The framing or a block is malformed.
    #[error("s2: corrupt input")]
    Corrupt,
    /// The content does not match its checksum.
    #[error("s2: crc mismatch")]
    Checksum,
    /// A chunk has a reserved type that must not be skipped.
    #[error("s2: unsupported chunk")]
    Unsupported,
    /// A chunk or its content exceeds the format's limit.
    #[error("s2: chunk is too long")]
    TooLong,
    /// A chunk or its content exceeds the caller's budget.
    #[error("s2: input exceeds the budget")]
    OverBudget,
}

/// Returns the checksum of a chunk's uncompressed content.
pub fn masked_crc(content: &[u8]) -> u32 {
    crc32c::crc32c(content).rotate_right(15).wrapping_add(0xa282_ead8)
}

/// Returns the type, length and checksum that precede a body of `len` bytes, at most 4 MiB.
pub fn chunk_header(kind: u8, len: usize, content: &[u8]) -> [u8; 8] {
    let [a, b, c, _] = ((len + 4) as u32).to_le_bytes();
    let [d, e, f, g] = masked_crc(content).to_le_bytes();
    [kind, a, b, c, d, e, f, g]
}

/// Decodes an S2 or Snappy stream, one chunk at a time. The caller buffers the input.
#[derive(Debug, Default)]
pub struct FrameDecoder {
    /// The format's limit for the content of a chunk; `None` before the stream identifier.
    max_content: Option<usize>,
}

impl FrameDecoder {
    /// Replaces `content` with the content of the first chunk of `input`, which may be empty.
    /// Returns the bytes consumed, or `None` if the chunk is incomplete and `content` is unchanged.
    ///
    /// Decompressed bytes are deducted from `budget`, which also limits the length of the chunk.
    ///
    /// # Errors
    /// See [`FrameError`]. The stream cannot be continued.
    pub fn decode(
        &mut self,
        input: &[u8],
        content: &mut Vec<u8>,
        budget: &mut u64,
    ) -> Result<Option<usize>, FrameError> {
        let Some((&[kind, a, b, c], rest)) = input.split_first_chunk::<PREFIX_BYTES>() else {
            return Ok(None);
        };
        let len = u32::from_le_bytes([a, b, c, 0]) as usize;
        match kind {
            _ if len > MAX_BODY_BYTES => return Err(FrameError::TooLong),
            _ if len as u64 > *budget => return Err(FrameError::OverBudget),
            IDENTIFIER if PREFIX_BYTES + len != STREAM_IDENTIFIER.len() => {
                return Err(FrameError::Corrupt);
            }
            ..IDENTIFIER if self.max_content.is_none() => return Err(FrameError::Corrupt),
            COMPRESSED | PLAIN if len < size_of::<u32>() => return Err(FrameError::Corrupt),
            0x02..=0x7f => return Err(FrameError::Unsupported),
            _ => {}
        }
        let Some(body) = rest.get(..len) else { return Ok(None) };

        content.clear();
        match (kind, body) {
            (IDENTIFIER, b"S2sTwO") => self.max_content = Some(MAX_CONTENT_BYTES),
            (IDENTIFIER, b"sNaPpY") => self.max_content = Some(MAX_SNAPPY_CONTENT_BYTES),
            (IDENTIFIER, _) => return Err(FrameError::Corrupt),
            (COMPRESSED | PLAIN, _) => self.decode_body(kind, body, content, budget)?,
            // Padding and indexes.
            _ => {}
        }
        Ok(Some(PREFIX_BYTES + len))
    }

    fn decode_body(
        &self,
        kind: u8,
        body: &[u8],
        content: &mut Vec<u8>,
        budget: &mut u64,
    ) -> Result<(), FrameError> {
        let (checksum, block) = body.split_first_chunk().ok_or(FrameError::Corrupt)?;
        let len = match kind {
            PLAIN => block.len(),
            _ => minlz::decode_len(block).map_err(|_| FrameError::Corrupt)?.0,
        };
        if self.max_content.is_none_or(|max| len > max) {
            return Err(FrameError::TooLong);
        }

        if kind == PLAIN {
            content.extend_from_slice(block);
        } else {
            *budget = budget.checked_sub(len as u64).ok_or(FrameError::OverBudget)?;
            content.resize(len, 0);
            if !minlz::decode_into(content, block).is_ok_and(|decoded| decoded == len) {
                return Err(FrameError::Corrupt);
            }
        }
        if masked_crc(content) != u32::from_le_bytes(*checksum) {
            return Err(FrameError::Checksum);
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Regression test: a message of one byte repeated for 17 MiB was committed, and no replica
    /// could decode it.
    #[test]
    fn long_repeats_survive_a_round_trip() {
        let contents = [
            Vec::new(),
            vec![b'x'; PIECE_BYTES],
            vec![b'x'; PIECE_BYTES + 1],
            vec![b'x'; 17 << 20],
            b"abcdefg".repeat(5 << 20),
            // The second piece must not inherit the last offset of the first.
            [b"abcd".repeat(PIECE_BYTES / 4), vec![b'x'; 1 << 20]].concat(),
        ];
        for content in contents {
            let decoded = minlz::decode(&encode_block(&content));
            assert!(decoded.is_ok_and(|it| it == content), "{} bytes", content.len());
        }
    }
}
