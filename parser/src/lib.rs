//! Zero-copy parsing and encoding of the wire protocols: bytes in, events out.
//!
//! Nothing here does I/O, blocks or allocates on the message path. A parser is a small resumable
//! struct; the owner of the socket owns the bytes.
//!
//! - [`client`]: the commands of a client connection.
//! - [`line`](mod@line): control lines and payload frames, shared by all kinds
//!   of links.
//! - [`headers`]: header blocks of messages.
//! - [`encode`]: what the server sends.
//! - [`link`]: the commands of routes, gateways and leafnodes, both ways.
//! - [`mqtt`]: packets of MQTT 3.1.1 and 5.
//! - [`proxy`]: the PROXY protocol header before a client's bytes.
//! - [`redact`]: removing secrets from a CONNECT for protocol traces.
//! - [`compat`]: JSON, durations and quoting as the Go server reads and writes them.
//! - [`websocket`]: the frames of connections over WebSocket.
//!
//! # Example
//!
//! ```
//! use parser::client::{Limits, Op, Parser};
//!
//! let limits = Limits {
//!     max_control_line: 4096,
//!     max_payload: 1024,
//!     headers: true,
//!     auth_pending: false,
//!     announce: false,
//! };
//! let input = b"PUB orders.new 5\r\nhello\r\nPI";
//! let mut parser = Parser::new();
//! let mut pos = 0;
//!
//! let Some(Op::Pub(message)) = parser.next(input, &mut pos, &limits)? else {
//!     panic!("the PUB is complete");
//! };
//! assert_eq!(message.subject, b"orders.new");
//! assert_eq!(message.payload, b"hello");
//!
//! // The caller keeps an incomplete command, and passes it again with the next read.
//! assert_eq!(parser.next(input, &mut pos, &limits)?, None);
//! assert_eq!(&input[pos..], b"PI");
//! # Ok::<(), parser::client::ParseError>(())
//! ```

#![warn(unreachable_pub)]
#![forbid(unsafe_code)]

pub mod client;
pub mod compat;
pub mod encode;
pub mod error;
pub mod headers;
pub mod line;
pub mod link;
pub mod mqtt;
pub mod proxy;
pub mod redact;
pub mod state;
pub mod units;
pub mod websocket;
