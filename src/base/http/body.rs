//! The body of a request or response, decoded as it arrives.

/// The longest line that announces a chunk or is a trailer field.
const MAX_CHUNK_LINE_BYTES: usize = 1024;

/// The reason why a body could not be read. Any input after it cannot be trusted.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum BodyError {
    /// The body is announced to be longer than the caller allows.
    TooLong,
    /// The chunks are not framed properly.
    Malformed,
}

/// The part of a body that is expected next.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Body {
    /// This many bytes.
    Length(u64),
    /// The line that announces a chunk.
    ChunkSize,
    /// This many bytes of a chunk, then its line end.
    Chunk(u64),
    /// Trailer fields, which are dropped, up to an empty line; holds how many more are allowed.
    Trailer(u8),
}

impl Body {
    /// Moves the available body bytes from the front of `input` to `body`; returns whether the body
    /// is complete.
    ///
    /// # Errors
    /// The body is malformed, or announced to be longer than `max_bytes`.
    pub fn read(
        &mut self,
        input: &mut &[u8],
        body: &mut Vec<u8>,
        max_bytes: u64,
    ) -> Result<bool, BodyError> {
        loop {
            if let Body::Length(left) | Body::Chunk(left) = self {
                if left.saturating_add(body.len() as u64) > max_bytes {
                    return Err(BodyError::TooLong);
                }
                let count = usize::try_from(*left).unwrap_or(usize::MAX).min(input.len());
                body.extend_from_slice(input.split_off(..count).unwrap_or_default());
                *left -= count as u64;
                if *left > 0 {
                    return Ok(false);
                }
            }
            if *self == Body::Length(0) {
                return Ok(true);
            }

            let start = input.get(..MAX_CHUNK_LINE_BYTES).unwrap_or(input);
            let Some(end) = memchr::memchr(b'\n', start) else {
                return if start.len() < MAX_CHUNK_LINE_BYTES {
                    Ok(false)
                } else {
                    Err(BodyError::Malformed)
                };
            };

            let line = input.split_off(..=end).unwrap_or_default();
            *self = match (*self, line) {
                (Body::Chunk(_), b"\r\n") => Body::ChunkSize,
                (Body::Trailer(_), b"\r\n") => Body::Length(0),
                (Body::Trailer(left @ 1..), [.., b'\r', b'\n']) => Body::Trailer(left - 1),
                (Body::ChunkSize, [first, ..]) if first.is_ascii_hexdigit() => {
                    match httparse::parse_chunk_size(line) {
                        Ok(httparse::Status::Complete((_, 0))) => Body::Trailer(16),
                        Ok(httparse::Status::Complete((_, size))) => Body::Chunk(size),
                        _ => return Err(BodyError::Malformed),
                    }
                }
                _ => return Err(BodyError::Malformed),
            };
        }
    }
}
