//! Errors in a client's input.
//!
//! Every variant ends the connection. Some are answered with an `-ERR` line,
//! the others close silently; all are logged. The texts are the protocol's.

use crate::compat::quote::quote_bytes;
use crate::state::State;

/// Bytes of input shown in the log line of a parse error.
const SNIPPET_BYTES: usize = 32;

/// The reason why a client connection's input is rejected. All variants are the peer's fault. The
/// `Display` text is the log line, at error level; for [`ParseError::AuthRequired`] it is the form
/// without an identity.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum ParseError {
    /// A byte that does not fit the grammar.
    #[error("Client parser ERROR, state={}, i={index}: proto='{snippet}...'", state.number())]
    UnexpectedByte {
        /// Where in the grammar the parser was.
        state: State,
        /// Offset of the byte among the bytes that were new in this read.
        index: usize,
        /// The input from that byte on, quoted; see [`snippet`].
        snippet: Box<str>,
    },
    /// A command other than CONNECT while authentication is pending. The parser has not advanced.
    /// If the connection may continue as the `no_auth_user`, call the parser again with
    /// `auth_pending` off.
    #[error("authentication error")]
    AuthRequired,
    /// The argument of a control line is longer than the limit.
    #[error("maximum control line exceeded")]
    MaxControlLine,
    /// The size announced by PUB or HPUB is above the limit.
    #[error("maximum payload exceeded: {size} vs {limit}")]
    MaxPayload {
        /// The raw argument.
        arg: Box<[u8]>,
        /// Whether the verb was HPUB.
        is_hpub: bool,
        /// Announced size in bytes, headers included.
        size: u32,
        /// The limit in bytes.
        limit: i64,
        /// Announced size of the header block in bytes, 0 for PUB.
        header_len: u32,
        /// Offset in the buffer where the possibly incomplete message begins: a message trace
        /// reports this error to the destination named in the headers.
        payload_start: usize,
    },
    /// HPUB, but headers were not negotiated.
    #[error("message headers not supported")]
    HeadersNotSupported {
        /// The raw argument.
        arg: Box<[u8]>,
    },
    /// PUB with a wrong number of arguments.
    #[error("processPub Parse Error: {}", quote_bytes(.0))]
    PubArgs(Box<[u8]>),
    /// PUB with an invalid size.
    #[error("processPub Bad or Missing Size: {}", quote_bytes(.0))]
    PubSize(Box<[u8]>),
    /// HPUB with a wrong number of arguments.
    #[error("processHeaderPub Parse Error: {}", quote_bytes(.0))]
    HpubArgs(Box<[u8]>),
    /// HPUB with an invalid header size.
    #[error("processHeaderPub Bad or Missing Header Size: {}", quote_bytes(.0))]
    HpubHeaderSize(Box<[u8]>),
    /// HPUB with an invalid total size.
    #[error("processHeaderPub Bad or Missing Total Size: {}", quote_bytes(.0))]
    HpubTotalSize(Box<[u8]>),
    /// HPUB with a header size above the total size.
    #[error("processHeaderPub Header Size larger then TotalSize: {}", quote_bytes(.0))]
    HpubHeaderOverTotal(Box<[u8]>),
    /// SUB with a wrong number of arguments.
    #[error("processSub Parse Error: {}", quote_bytes(.0))]
    SubArgs(Box<[u8]>),
    /// UNSUB with a wrong number of arguments.
    #[error("processUnsub Parse Error: {}", quote_bytes(.0))]
    UnsubArgs(Box<[u8]>),
}

impl ParseError {
    /// Returns the text of the `-ERR` that the peer is sent before the close, if any.
    #[must_use]
    pub const fn wire_error(&self) -> Option<&'static str> {
        match self {
            Self::UnexpectedByte { .. } => Some("Unknown Protocol Operation"),
            Self::AuthRequired => Some("Authorization Violation"),
            Self::MaxControlLine => Some("maximum control line exceeded"),
            Self::MaxPayload { .. } => Some("Maximum Payload Violation"),
            Self::HeadersNotSupported { .. }
            | Self::PubArgs(_)
            | Self::PubSize(_)
            | Self::HpubArgs(_)
            | Self::HpubHeaderSize(_)
            | Self::HpubTotalSize(_)
            | Self::HpubHeaderOverTotal(_)
            | Self::SubArgs(_)
            | Self::UnsubArgs(_) => None,
        }
    }

    /// Verb and raw argument of the command that failed, for protocol tracing: a command with a
    /// complete line is traced before it is validated. `None` for errors found before that point.
    #[must_use]
    pub fn traced_op(&self) -> Option<(&'static str, &[u8])> {
        match self {
            Self::UnexpectedByte { .. } | Self::AuthRequired | Self::MaxControlLine => None,
            Self::MaxPayload { arg, is_hpub: true, .. } | Self::HeadersNotSupported { arg } => {
                Some(("HPUB", arg))
            }
            Self::MaxPayload { arg, .. } => Some(("PUB", arg)),
            Self::PubArgs(arg) | Self::PubSize(arg) => Some(("PUB", arg)),
            Self::HpubArgs(arg)
            | Self::HpubHeaderSize(arg)
            | Self::HpubTotalSize(arg)
            | Self::HpubHeaderOverTotal(arg) => Some(("HPUB", arg)),
            Self::SubArgs(arg) => Some(("SUB", arg)),
            Self::UnsubArgs(arg) => Some(("UNSUB", arg)),
        }
    }
}

/// The input shown in the log for a wrong byte at `start`: 32 bytes, quoted.
///
/// If fewer bytes remain, the last byte of the buffer is omitted. If no byte is left, the result is
/// an empty pair of quotes.
#[must_use]
pub fn snippet(buf: &[u8], start: usize) -> String {
    let rest = buf.get(start..).unwrap_or_default();
    let shown = rest.get(..SNIPPET_BYTES).or_else(|| rest.split_last().map(|(_, shown)| shown));
    quote_bytes(shown.unwrap_or_default())
}
