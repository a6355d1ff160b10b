//! S2 streams and the compressed form of message blocks.
//!
//! An S2 stream consists of an identifier and chunks of at most 1 MiB uncompressed, each with a
//! masked CRC-32C of its content. A compressed block consists of `cmp`, the algorithm, the original
//! length, an S2 stream, and a verbatim copy of the original's last eight bytes. A block file
//! therefore always ends with the checksum of its last record.

use bytes::{Buf, Bytes, BytesMut};

use jetstream_util::s2;
use jetstream_util::s2::{FrameDecoder, STREAM_IDENTIFIER};
use jetstream_util::varint::{put_uvarint, take_uvarint};

/// Uncompressed bytes per chunk when writing.
const CHUNK: usize = 1 << 20;

const BLOCK_MAGIC: &[u8; 3] = b"cmp";
const ALGORITHM_NONE: u8 = 0;
const ALGORITHM_S2: u8 = 1;
const TRAILER: usize = 8;
/// The bytes at the start of a block file that [`stated_len`] needs.
pub(in crate::file) const MAX_HEADER_LEN: usize = 24;

/// The reason why data could not be decompressed.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
pub enum CompressionError {
    /// The original length is missing or overlong.
    #[error("metadata incomplete")]
    MetadataIncomplete,
    /// An algorithm byte other than none and S2.
    #[error("compression algorithm not known")]
    UnknownAlgorithm,
    /// Fewer than eight bytes to compress.
    #[error("uncompressed buffer is too short")]
    UncompressedTooShort,
    /// Fewer than eight bytes to decompress.
    #[error("compressed buffer is too short")]
    CompressedTooShort,
    /// The stream's framing or content is corrupt.
    #[error("s2: corrupt input")]
    Corrupt,
    /// The length of the content differs from the declared length.
    #[error("s2: unexpected length")]
    LengthMismatch,
}

/// Writes an S2 stream piece by piece.
#[derive(Debug, Default)]
pub struct StreamEncoder {
    started: bool,
    pending: Vec<u8>,
}

impl StreamEncoder {
    /// Adds content, and appends any complete output to `out`.
    pub fn write(&mut self, mut data: &[u8], out: &mut Vec<u8>) {
        while !data.is_empty() {
            let room = CHUNK - self.pending.len();
            let (now, later) = data.split_at(room.min(data.len()));
            self.pending.extend_from_slice(now);
            data = later;
            if self.pending.len() == CHUNK {
                self.flush(out);
            }
        }
    }

    /// Ends the stream.
    pub fn finish(&mut self, out: &mut Vec<u8>) {
        self.flush(out);
    }

    fn flush(&mut self, out: &mut Vec<u8>) {
        if !self.started {
            self.started = true;
            out.extend_from_slice(STREAM_IDENTIFIER);
        }
        if self.pending.is_empty() {
            return;
        }

        let compressed = s2::encode_block(&self.pending);
        // A chunk that shrinks by less than an eighth is stored uncompressed, which makes reading
        // it free.
        let worth = compressed.len() + self.pending.len() / 8 < self.pending.len();
        let (kind, body) =
            if worth { (s2::COMPRESSED, &compressed) } else { (s2::PLAIN, &self.pending) };

        out.extend_from_slice(&s2::chunk_header(kind, body.len(), &self.pending));
        out.extend_from_slice(body);
        self.pending.clear();
    }
}

/// Reads an S2 or Snappy stream that arrives in pieces.
#[derive(Debug, Default)]
pub struct StreamDecoder {
    input: BytesMut,
    frames: FrameDecoder,
}

impl StreamDecoder {
    /// Adds input. The caller must then call [`StreamDecoder::next_chunk`] until that method
    /// returns `None`.
    pub fn feed(&mut self, data: &[u8]) {
        self.input.extend_from_slice(data);
    }

    /// Returns the next chunk of content, if the chunk has arrived completely.
    ///
    /// # Errors
    /// Returns [`CompressionError::Corrupt`] for invalid input. The decoder cannot be used
    /// afterwards.
    pub fn next_chunk(&mut self) -> Result<Option<Bytes>, CompressionError> {
        let (mut content, mut budget) = (Vec::new(), u64::MAX);
        while content.is_empty() {
            match self.frames.decode(&self.input, &mut content, &mut budget) {
                Ok(Some(consumed)) => self.input.advance(consumed),
                Ok(None) => return Ok(None),
                Err(_) => return Err(CompressionError::Corrupt),
            }
        }
        Ok(Some(Bytes::from(content)))
    }

    /// Bytes of input that wait to be decompressed.
    pub fn waiting_bytes(&self) -> usize {
        self.input.len()
    }

    /// Whether all input has been consumed, so the decoder is between two chunks.
    pub fn is_at_boundary(&self) -> bool {
        self.input.is_empty()
    }
}

/// Returns whether the bytes start like a compressed block. An uncompressed block can start the
/// same way if its first record has certain lengths; see [`has_block_header`].
pub fn is_compressed(data: &[u8]) -> bool {
    data.len() >= 5 && data.starts_with(BLOCK_MAGIC)
}

/// Returns whether a whole block file has a well-formed compression header. A record's sequence and
/// timestamp could imitate even such a header, so a valid record checksum takes precedence over
/// this result.
pub fn has_block_header(data: &[u8]) -> bool {
    let Some([algorithm, rest @ ..]) = data.strip_prefix(BLOCK_MAGIC) else { return false };
    let mut rest = rest;
    let Some(len) = take_uvarint(&mut rest) else { return false };
    match *algorithm {
        ALGORITHM_NONE => rest.len() as u64 == len,
        // The chunk header of the stream identifier, which S2 and Snappy share.
        _ => rest.starts_with(&STREAM_IDENTIFIER[..4]),
    }
}

/// The length of a block's records, if its file starts with the header of an S2 block.
pub(in crate::file) fn stated_len(start: &[u8]) -> Option<u64> {
    let mut rest = start.strip_prefix(BLOCK_MAGIC)?.strip_prefix(&[ALGORITHM_S2])?;
    let len = take_uvarint(&mut rest)?;
    rest.starts_with(STREAM_IDENTIFIER).then_some(len)
}

/// The compressed form of a block.
///
/// # Errors
/// [`CompressionError::UncompressedTooShort`].
pub fn compress_block(data: &[u8]) -> Result<Vec<u8>, CompressionError> {
    let (body, trailer) =
        data.split_last_chunk::<TRAILER>().ok_or(CompressionError::UncompressedTooShort)?;
    let mut out = Vec::with_capacity(data.len() / 2 + 64);
    out.extend_from_slice(BLOCK_MAGIC);
    out.push(ALGORITHM_S2);
    put_uvarint(&mut out, data.len() as u64);
    let mut encoder = StreamEncoder::default();
    encoder.write(body, &mut out);
    encoder.finish(&mut out);
    out.extend_from_slice(trailer);
    Ok(out)
}

/// The content that can be recovered from a corrupt compressed block.
#[derive(Debug)]
pub struct SalvagedContent {
    /// Content up to the corruption.
    pub data: Vec<u8>,
    /// The decompression error, or `None` if the block is intact.
    pub damage: Option<CompressionError>,
    /// The content length that the block declares, or 0 if the length is unreadable.
    pub stated: u64,
}

/// Decompresses a block as far as possible, keeping the chunks before any corruption. `max_len`
/// guards against corrupt lengths.
pub fn decompress_block(data: &[u8], max_len: usize) -> SalvagedContent {
    let mut rest = data.get(BLOCK_MAGIC.len() + 1..).unwrap_or_default();
    let stated = take_uvarint(&mut rest).unwrap_or(0);
    let mut salvaged = SalvagedContent { data: Vec::new(), damage: None, stated };
    salvaged.damage = decompress_into(data, max_len, &mut salvaged.data).err();
    salvaged
}

fn decompress_into(data: &[u8], max_len: usize, out: &mut Vec<u8>) -> Result<(), CompressionError> {
    let rest = data.strip_prefix(BLOCK_MAGIC).ok_or(CompressionError::MetadataIncomplete)?;
    let (&algorithm, mut rest) = rest.split_first().ok_or(CompressionError::MetadataIncomplete)?;
    let len = take_uvarint(&mut rest).ok_or(CompressionError::MetadataIncomplete)?;
    let len = usize::try_from(len).map_err(|_| CompressionError::MetadataIncomplete)?;

    match algorithm {
        ALGORITHM_NONE => {
            out.extend_from_slice(rest);
            return if rest.len() == len { Ok(()) } else { Err(CompressionError::LengthMismatch) };
        }
        ALGORITHM_S2 => {}
        _ => return Err(CompressionError::UnknownAlgorithm),
    }

    let (body, trailer) =
        rest.split_last_chunk::<TRAILER>().ok_or(CompressionError::CompressedTooShort)?;
    out.reserve(len.min(max_len).min(data.len().saturating_mul(64)));
    let mut decoder = StreamDecoder::default();
    decoder.feed(body);
    while let Some(chunk) = decoder.next_chunk()? {
        if out.len() + chunk.len() + TRAILER > max_len {
            return Err(CompressionError::LengthMismatch);
        }
        out.extend_from_slice(&chunk);
    }

    if !decoder.is_at_boundary() {
        return Err(CompressionError::Corrupt);
    }
    out.extend_from_slice(trailer);
    if out.len() == len { Ok(()) } else { Err(CompressionError::LengthMismatch) }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn text(len: usize) -> Vec<u8> {
        (0..len).map(|i| b"the quick brown fox "[i % 20]).collect()
    }

    fn noise(len: usize) -> Vec<u8> {
        let mut x = 7u64;
        (0..len)
            .map(|_| {
                x = x.wrapping_mul(6_364_136_223_846_793_005).wrapping_add(1);
                (x >> 56) as u8
            })
            .collect()
    }

    #[test]
    fn blocks_round_trip_through_compression() {
        for data in [text(8), text(9), text(3 << 20), noise(70_000), noise(2 << 20)] {
            let packed = compress_block(&data).unwrap();
            assert!(is_compressed(&packed));
            assert_eq!(packed[packed.len() - 8..], data[data.len() - 8..]);
            let unpacked = decompress_block(&packed, data.len());
            assert_eq!(unpacked.damage, None);
            assert_eq!(unpacked.data, data);
        }
        assert_eq!(compress_block(b"1234567"), Err(CompressionError::UncompressedTooShort));
    }

    #[test]
    fn a_flipped_bit_in_a_compressed_block_is_detected_or_does_not_change_the_data() {
        let data = text(3000);
        let packed = compress_block(&data).unwrap();
        for bit in 0..packed.len() * 8 {
            let mut bad = packed.clone();
            bad[bit / 8] ^= 1 << (bit % 8);
            if !is_compressed(&bad) {
                continue;
            }
            let result = decompress_block(&bad, 1 << 20);
            let in_trailer = bit / 8 >= packed.len() - 8;
            assert!(result.damage.is_some() || in_trailer || result.data == data, "bit {bit}");
        }
        for cut in 5..packed.len() {
            assert!(decompress_block(&packed[..cut], 1 << 20).damage.is_some(), "cut {cut}");
        }
    }

    #[test]
    fn chunks_before_damage_are_kept() {
        let data = noise((1 << 20) + 500);
        let mut packed = compress_block(&data).unwrap();
        let near_end = packed.len() - 100;
        packed[near_end] ^= 1;
        let result = decompress_block(&packed, 2 << 20);
        assert_eq!(result.damage, Some(CompressionError::Corrupt));
        assert_eq!(result.data, data[..1 << 20]);
    }

    #[test]
    fn compressed_stream_is_decoded_from_pieces_of_any_size() {
        let data = [text(70_000), noise(70_000)].concat();
        let mut packed = Vec::new();
        let mut encoder = StreamEncoder::default();
        for piece in data.chunks(777) {
            encoder.write(piece, &mut packed);
        }
        encoder.finish(&mut packed);
        for size in [1, 3, 1000, packed.len()] {
            let mut decoder = StreamDecoder::default();
            let mut out = Vec::new();
            for piece in packed.chunks(size) {
                decoder.feed(piece);
                while let Some(chunk) = decoder.next_chunk().unwrap() {
                    out.extend_from_slice(&chunk);
                }
            }
            assert!(decoder.is_at_boundary());
            assert_eq!(out, data);
        }
    }

    #[test]
    fn reserved_chunks_are_refused_and_skippable_ones_skipped() {
        let mut stream = STREAM_IDENTIFIER.to_vec();
        stream.extend_from_slice(&[0xfe, 2, 0, 0, 9, 9]);
        let mut raw = vec![1, 7, 0, 0];
        raw.extend_from_slice(&s2::masked_crc(b"abc").to_le_bytes());
        raw.extend_from_slice(b"abc");
        stream.extend_from_slice(&raw);
        let mut decoder = StreamDecoder::default();
        decoder.feed(&stream);
        assert_eq!(decoder.next_chunk().unwrap().as_deref(), Some(&b"abc"[..]));
        decoder.feed(&[0x02, 0, 0, 0]);
        assert_eq!(decoder.next_chunk(), Err(CompressionError::Corrupt));
        let mut unidentified = StreamDecoder::default();
        unidentified.feed(&raw);
        assert_eq!(unidentified.next_chunk(), Err(CompressionError::Corrupt));
    }

    #[test]
    fn invalid_compression_metadata_gives_the_expected_error_texts() {
        let overlong = b"cmp\x01\xff\xff\xff\xff\xff\xff\xff\xff\xff\xff\xff";
        let damage = decompress_block(overlong, 100).damage.unwrap();
        assert_eq!(damage.to_string(), "metadata incomplete");
        let damage = decompress_block(b"cmp\x02\x05rest", 100).damage.unwrap();
        assert_eq!(damage.to_string(), "compression algorithm not known");
        let damage = decompress_block(b"cmp\x01\x05rest", 100).damage.unwrap();
        assert_eq!(damage.to_string(), "compressed buffer is too short");
    }
}
