//! permessage-deflate (RFC 7692) without context takeover: every message is compressed
//! independently, so that no connection keeps a compressor or a window. The working memory belongs
//! to the thread.

use flate2::{Compress, Compression, Decompress, FlushCompress, FlushDecompress, Status};
use std::cell::RefCell;

/// The trailer of each compressed message, which is not sent.
const TAIL: [u8; 4] = [0, 0, 0xff, 0xff];
/// The trailer plus an empty final block, which ends the inflater's input.
const END: [u8; 9] = [0, 0, 0xff, 0xff, 1, 0, 0, 0xff, 0xff];
/// The number of inflaters that a thread caches. More are in use only while more connections are
/// paused in the middle of a message.
const INFLATERS_KEPT: usize = 4;
/// The bytes of input that a reset of the inflater counts as, because a reset clears the window.
const RESET_COST: usize = 1024;

thread_local! {
    static COMPRESSOR: RefCell<Option<Compress>> = const { RefCell::new(None) };
    static INFLATERS: RefCell<Vec<Decompress>> = const { RefCell::new(Vec::new()) };
}

/// Compresses the pieces of a message into `out`, which may already contain bytes.
pub(crate) fn compress<'a>(pieces: impl Iterator<Item = &'a [u8]>, out: &mut Vec<u8>) {
    COMPRESSOR.with_borrow_mut(|kept| {
        let compressor = kept.get_or_insert_with(|| Compress::new(Compression::fast(), false));
        compressor.reset();
        let mut run = |mut input: &[u8], flush: FlushCompress| {
            loop {
                out.reserve(input.len() / 4 + 64);
                let before = compressor.total_in();
                let room = out.capacity() - out.len();
                let written = compressor.total_out();
                // This cannot fail: there is room for output, and the flushes come in a valid
                // order.
                let _ = compressor.compress_vec(input, out, flush);
                let used = usize::try_from(compressor.total_in() - before).unwrap_or(0);
                input = input.get(used..).unwrap_or_default();
                // Unused output space means that the compressor has nothing more to write.
                if input.is_empty() && compressor.total_out() - written < room as u64 {
                    return;
                }
            }
        };
        for piece in pieces {
            run(piece, FlushCompress::None);
        }
        run(&[], FlushCompress::Sync);
    });
    debug_assert!(out.ends_with(&TAIL));
    out.truncate(out.len().saturating_sub(TAIL.len()));
}

/// The reason why a compressed message cannot be inflated.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub(crate) enum InflateError {
    /// The message exceeds the size limit.
    #[error("maximum payload exceeded")]
    TooLong,
    /// The message is corrupt; the error was detected at this input offset.
    #[error("flate: corrupt input before offset {0}")]
    Corrupt(u64),
}

/// A compressed message that is being read.
pub(crate) struct CompressedMessage {
    message: Vec<u8>,
    used: usize,
    /// Always `Some`, until `drop` returns the inflater to the thread's cache.
    inflater: Option<Decompress>,
    /// The number of bytes that the message may still inflate to.
    room: u64,
    ended: bool,
    /// An error to report after the bytes that preceded it were returned.
    error: Option<InflateError>,
}

impl CompressedMessage {
    /// Starts inflating a message. `message` is the complete compressed payload, which may inflate
    /// to at most `limit` bytes.
    pub(crate) fn new(mut message: Vec<u8>, limit: u64) -> CompressedMessage {
        message.extend_from_slice(&END);
        let kept = INFLATERS.with_borrow_mut(Vec::pop);
        let inflater = kept.unwrap_or_else(|| Decompress::new(false));
        CompressedMessage {
            message,
            used: 0,
            inflater: Some(inflater),
            room: limit,
            ended: false,
            error: None,
        }
    }

    /// Whether all of the message was read.
    pub(crate) fn is_ended(&self) -> bool {
        self.ended
    }

    /// Inflates as much as fits into `out`, and returns the number of bytes written. Reads at most
    /// `budget` bytes of input, and subtracts the bytes read from `budget`.
    ///
    /// # Errors
    /// The message is corrupt or too long. All bytes before the error were returned by earlier
    /// calls.
    pub(crate) fn read(
        &mut self,
        out: &mut [u8],
        budget: &mut usize,
    ) -> Result<usize, InflateError> {
        let Some(inflater) = &mut self.inflater else { return Ok(0) };
        let mut filled = 0;
        while filled < out.len() && *budget > 0 && !self.ended && self.error.is_none() {
            let input = self.message.get(self.used..).unwrap_or_default();
            let input = input.get(..*budget).unwrap_or(input);
            let place = out.get_mut(filled..).unwrap_or_default();
            let (before_in, before_out) = (inflater.total_in(), inflater.total_out());
            let result = inflater.decompress(input, place, FlushDecompress::None);
            let used = usize::try_from(inflater.total_in() - before_in).unwrap_or(0);
            let written = inflater.total_out() - before_out;
            let good = written.min(self.room);

            self.used += used;
            *budget = budget.saturating_sub(used);
            self.room -= good;
            filled += usize::try_from(good).unwrap_or(0);
            match result {
                _ if written > good => self.error = Some(InflateError::TooLong),
                // Further blocks may follow a final block (RFC 7692, 7.2.1). A single byte is only the
                // start of the empty block that ends every message.
                Ok(Status::StreamEnd) if self.used + 1 + END.len() < self.message.len() => {
                    inflater.reset(false);
                    *budget = budget.saturating_sub(RESET_COST);
                }
                Ok(Status::StreamEnd) => self.ended = true,
                Ok(_) if used > 0 || written > 0 => {}
                _ => self.error = Some(InflateError::Corrupt(inflater.total_in())),
            }
        }

        match &self.error {
            Some(error) if filled == 0 => Err(error.clone()),
            _ => Ok(filled),
        }
    }
}

impl Drop for CompressedMessage {
    fn drop(&mut self) {
        let Some(mut inflater) = self.inflater.take() else { return };
        INFLATERS.with_borrow_mut(|kept| {
            if kept.len() < INFLATERS_KEPT {
                inflater.reset(false);
                kept.push(inflater);
            }
        });
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn compressed(pieces: &[&[u8]]) -> Vec<u8> {
        let mut out = Vec::new();
        compress(pieces.iter().copied(), &mut out);
        out
    }

    fn inflated(message: &[u8], limit: u64, piece: usize) -> Result<Vec<u8>, InflateError> {
        let mut inflating = CompressedMessage::new(message.to_vec(), limit);
        let mut all = Vec::new();
        while !inflating.is_ended() {
            let mut out = vec![0; piece];
            let n = inflating.read(&mut out, &mut 100)?;
            all.extend_from_slice(&out[..n]);
        }
        Ok(all)
    }

    #[test]
    fn compressed_data_can_be_inflated_in_pieces_of_any_size() {
        let random: Vec<u8> =
            (0..200_000_u32).map(|n| (n.wrapping_mul(2_654_435_761) >> 13) as u8).collect();
        for whole in [b"".as_slice(), b"PING\r\n", &[b'x'; 100_000], &random] {
            let (first, rest) = whole.split_at(whole.len() / 3);
            let message = compressed(&[first, rest]);
            for piece in [1000, 65_536, 300_000] {
                assert_eq!(inflated(&message, 1 << 20, piece).as_deref(), Ok(whole));
            }
        }
        assert!(compressed(&[&[b'x'; 100_000]]).len() < 2_000);
    }

    #[test]
    fn blocks_after_a_final_block_are_inflated() {
        let first = [&[1, 2, 0, 0xfd, 0xff][..], b"PI"].concat();
        let both = [&first[..], &compressed(&[b"NG"])].concat();
        assert_eq!(inflated(&both, 4, 100).unwrap(), b"PING");
        assert_eq!(inflated(&both, 3, 100), Err(InflateError::TooLong));
        for ending in [&[][..], &[0]] {
            assert_eq!(inflated(&[&first[..], ending].concat(), 4, 100).unwrap(), b"PI");
        }
    }

    #[test]
    fn the_inflated_size_limit_is_exact() {
        let message = compressed(&[&[b'x'; 100_000]]);
        for piece in [999, 100_000, 100_001] {
            assert_eq!(inflated(&message, 100_000, piece).unwrap().len(), 100_000);
            assert_eq!(inflated(&message, 99_999, piece), Err(InflateError::TooLong));
        }
    }

    #[test]
    fn corrupt_input_is_detected() {
        let mut message = compressed(&[b"some text, some text, some text, some text"]);
        message.truncate(message.len() / 2);
        assert!(matches!(inflated(&message, 1000, 100), Err(InflateError::Corrupt(_))));
        assert!(matches!(inflated(&[7; 10], 1000, 100), Err(InflateError::Corrupt(_))));
    }

    #[test]
    fn empty_deflate_blocks_count_against_the_work_budget() {
        let mut inflating = CompressedMessage::new([0, 0, 0, 0xff, 0xff].repeat(10_000), 1 << 20);
        let mut budget = 1000;
        assert_eq!(inflating.read(&mut [0; 100], &mut budget), Ok(0));
        assert_eq!((budget, inflating.used), (0, 1000));
    }
}
