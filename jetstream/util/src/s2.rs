//! S2 blocks of any length.
//!
//! `minlz` 1.2.3 cuts the length of a repeat to 24 bits, so a match of more than 16 MiB makes a
//! block that nobody can decode. S2 streams are not affected: their chunks have at most 4 MiB.

use crate::varint::put_uvarint;

/// The most bytes that `minlz` is given at once.
const PIECE_BYTES: usize = 8 << 20;

/// Compresses `content` as one S2 block.
pub fn encode_block(content: &[u8]) -> Vec<u8> {
    if content.len() <= PIECE_BYTES {
        return minlz::encode(content);
    }

    // A block is its length and a list of operations. Those of a piece refer only to that piece,
    // by relative offsets, so the lists can be joined.
    let mut block = Vec::new();
    put_uvarint(&mut block, content.len() as u64);
    for piece in content.chunks(PIECE_BYTES) {
        let packed = minlz::encode(piece);
        let length_bytes = packed.iter().take_while(|byte| **byte >= 0x80).count() + 1;
        block.extend(packed.iter().skip(length_bytes));
    }
    block
}

#[cfg(test)]
mod tests {
    use super::*;

    /// A message of 17 MiB of one byte was committed, and no replica could decode it.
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
