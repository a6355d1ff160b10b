//! Errors in another server's input. Every variant ends the connection.

use super::LinkKind;
use crate::state::State;

/// The reason why a peer's input is rejected.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum ParseError {
    /// A byte that does not fit the grammar.
    #[error("{} parser ERROR, state={}, i={index}: proto='{snippet}...'", kind.name(), state.number())]
    UnexpectedByte {
        /// The kind of connection.
        kind: LinkKind,
        /// Where in the grammar the parser was.
        state: State,
        /// Offset of the byte among the bytes that were new in this read.
        index: usize,
        /// The input from that byte on, quoted.
        snippet: Box<str>,
    },
    /// A command other than CONNECT came first.
    #[error("authentication error")]
    ConnectRequired,
    /// The argument of a line is longer than the limit.
    #[error("maximum control line exceeded")]
    MaxControlLine,
    /// The size of a message is above the limit.
    #[error("maximum payload exceeded: {size} vs {limit}")]
    MaxPayload {
        /// Announced size in bytes, headers included.
        size: u32,
        /// The limit in bytes.
        limit: i64,
    },
    /// The arguments of a line do not fit its verb. Holds the text for the log.
    #[error("{0}")]
    Arguments(Box<str>),
}

impl ParseError {
    pub(super) fn arguments(what: &str, arg: &[u8]) -> Self {
        Self::Arguments(format!("{what}: '{}'", String::from_utf8_lossy(arg)).into())
    }

    /// Returns the text of the `-ERR` that the peer is sent before the close, if any.
    #[must_use]
    pub const fn wire_error(&self) -> Option<&'static str> {
        match self {
            Self::UnexpectedByte { .. } => Some("Unknown Protocol Operation"),
            Self::ConnectRequired => Some("Authorization Violation"),
            Self::MaxControlLine => Some("maximum control line exceeded"),
            Self::MaxPayload { .. } => Some("Maximum Payload Violation"),
            Self::Arguments(_) => None,
        }
    }
}
