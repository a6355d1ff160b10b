//! Finds the boundaries of packets.

/// The largest remaining length that four bytes can encode.
pub const MAX_REMAINING_LENGTH: usize = 268_435_455;

/// A whole packet in the read buffer.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Frame<'a> {
    /// The first byte: type and flags.
    pub first: u8,
    /// The bytes that follow the remaining length field.
    pub body: &'a [u8],
    /// The total size of the packet in bytes.
    pub len: usize,
}

/// The result of [`frame`].
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Framing<'a> {
    /// A whole packet.
    Complete(Frame<'a>),
    /// An incomplete packet. The buffer must hold at least `wanted` bytes before another call can
    /// find more.
    Incomplete {
        /// Bytes from the packet's beginning; a lower bound.
        wanted: usize,
    },
}

/// The reason why the bytes do not start a valid packet.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum FrameError {
    /// The remaining length has more than four bytes.
    MalformedLength,
    /// The packet is longer than allowed.
    TooLarge {
        /// The total size of the packet in bytes.
        len: usize,
    },
}

/// Finds the packet at the beginning of `bytes`. A packet of more than `max_len` bytes is an error
/// as soon as its length is known.
///
/// # Errors
/// See [`FrameError`].
pub fn frame(bytes: &[u8], max_len: Option<usize>) -> Result<Framing<'_>, FrameError> {
    let Some((&first, rest)) = bytes.split_first() else {
        return Ok(Framing::Incomplete { wanted: 2 });
    };
    let (remaining, header_len) = match remaining_length(rest) {
        Some(Ok((remaining, length_len))) => (remaining, 1 + length_len),
        Some(Err(error)) => return Err(error),
        None => return Ok(Framing::Incomplete { wanted: bytes.len() + 1 }),
    };
    let len = header_len + remaining;
    if max_len.is_some_and(|max| len > max) {
        return Err(FrameError::TooLarge { len });
    }
    match bytes.get(header_len..len) {
        Some(body) => Ok(Framing::Complete(Frame { first, body, len })),
        None => Ok(Framing::Incomplete { wanted: len }),
    }
}

/// Returns the variable-length integer at the start of `bytes` and its size, or `None` if it is
/// incomplete.
fn remaining_length(bytes: &[u8]) -> Option<Result<(usize, usize), FrameError>> {
    let mut value = 0;
    for (at, byte) in bytes.iter().take(4).enumerate() {
        value |= usize::from(byte & 0x7f) << (7 * at);
        if byte & 0x80 == 0 {
            return Some(Ok((value, at + 1)));
        }
    }
    (bytes.len() >= 4).then_some(Err(FrameError::MalformedLength))
}
