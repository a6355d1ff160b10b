//! The protocol between servers: the commands of routes, gateways and leafnodes.
//!
//! [`Parser`] extracts commands from the bytes of a connection, and [`encode`] builds commands.
//! [`Info`], [`PeerConnect`] and [`LeafConnect`] are the JSON arguments of commands. As with
//! clients, commands are slices of the bytes that were read.
//!
//! A command is parsed when its line is complete, and a message when its payload is complete. Until
//! then the owner keeps the bytes, which are bounded by the control line limit and the largest
//! payload, and [`Parser::wanted`] says how many are needed to continue. Unlike for clients, a line
//! without an argument counts towards the limit too.
//!
//! Peers are servers, so the commands that only clients send (`PUB`, `SUB`, `UNSUB`) are refused.

mod arguments;
pub mod encode;
mod error;
mod json;
mod verb;

pub use error::ParseError;
pub use json::{Info, LeafConnect, PeerConnect};

use crate::client::UNLIMITED_PAYLOAD;
use crate::error::snippet;
use crate::line::{Args, Frame, Line, frame_payload, is_blank, is_separator, scan_line};
use crate::state::{State, Walk};
use arguments::{Form, message};
use verb::{Verb, common_verb, walk_verb};

/// The kind of a connection, by this server's names for the log.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum LinkKind {
    /// To a server of the same cluster.
    Route,
    /// To a server of another cluster.
    Gateway,
    /// A connection to a leafnode of this server, or to a hub of which this server is a leafnode.
    Leaf,
}

impl LinkKind {
    /// The name in log lines.
    #[must_use]
    pub const fn name(self) -> &'static str {
        match self {
            LinkKind::Route => "Router",
            LinkKind::Gateway => "Gateway",
            LinkKind::Leaf => "Leafnode",
        }
    }
}

/// The current rules for parsing the peer's lines.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Rules {
    /// The kind of the connection.
    pub kind: LinkKind,
    /// The route is dedicated to one account, so its lines omit the account name.
    pub one_account: bool,
    /// The peer names the leaf cluster in `LS-` too. For routes.
    pub origin_in_unsubscribe: bool,
    /// Longest argument in bytes: see [`crate::line::link_control_line_limit`].
    pub max_control_line: u64,
    /// Largest payload in bytes, as [`counted_size`] counts it; -1 is unlimited.
    pub max_payload: i64,
    /// The peer must send CONNECT before anything else.
    pub connect_pending: bool,
    /// The peer may send INFO before CONNECT.
    pub info_before_connect: bool,
}

impl Rules {
    /// The default rules for a peer.
    #[must_use]
    pub const fn new(kind: LinkKind, max_control_line: u64) -> Self {
        Self {
            kind,
            one_account: false,
            origin_in_unsubscribe: true,
            max_control_line,
            max_payload: UNLIMITED_PAYLOAD,
            connect_pending: false,
            info_before_connect: false,
        }
    }
}

/// The header bytes that a message may have in addition to a link's payload limit: 64 KiB for the
/// headers of a stored message, and another 64 KiB for the fields that its delivery adds.
const MAX_UNCOUNTED_HEADER_BYTES: usize = 128 * 1024;

/// The bytes of a message that count against a link's payload limit.
///
/// Sources, direct gets and service imports add header fields to a message that was within the
/// limit when it was published, so a header block with fields does not count.
#[inline]
#[must_use]
pub fn counted_size(header_len: usize, size: usize) -> usize {
    if header_len <= crate::headers::EMPTY.len() {
        return size;
    }
    size.saturating_sub(header_len.min(MAX_UNCOUNTED_HEADER_BYTES))
}

/// A command, borrowed from the buffer it was parsed from.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Op<'a> {
    /// `RMSG`, `HMSG` or `LMSG` with its payload.
    Message(Message<'a>),
    /// `RS+` or `LS+`.
    Subscribe(Interest<'a>),
    /// `RS-` or `LS-`.
    Unsubscribe(Interest<'a>),
    /// `A+`: the account has interest again.
    AccountInterest(&'a [u8]),
    /// `A-`: the account has no interest at all.
    NoAccountInterest(&'a [u8]),
    /// `PING`.
    Ping,
    /// `PONG`.
    Pong,
    /// `+OK`, to be ignored.
    Ok,
    /// `-ERR` with its text.
    Err(&'a [u8]),
    /// `CONNECT` with its JSON.
    Connect(&'a [u8]),
    /// `INFO` with its JSON.
    Info(&'a [u8]),
}

/// A change of interest.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Interest<'a> {
    /// The verb, in upper case.
    pub verb: &'static str,
    /// The leaf cluster that the interest belongs to, or empty.
    pub origin: &'a [u8],
    /// The account; empty where the connection implies it.
    pub account: &'a [u8],
    /// The subject, unchecked.
    pub subject: &'a [u8],
    /// The queue group, if any.
    pub queue: Option<&'a [u8]>,
    /// Members of the queue group; 1 without a group, and for an unsubscribe.
    pub weight: u32,
    /// The raw argument, for traces.
    pub arg: &'a [u8],
}

/// A complete message.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Message<'a> {
    /// The verb, in upper case.
    pub verb: &'static str,
    /// The leaf cluster that the message comes from, or empty.
    pub origin: &'a [u8],
    /// The account; empty where the connection implies it.
    pub account: &'a [u8],
    /// The subject, unchecked.
    pub subject: &'a [u8],
    /// The reply subject, unchecked; empty when there is none.
    pub reply: &'a [u8],
    /// The queue groups that must receive the message.
    pub queues: Queues<'a>,
    /// Length of the header block in bytes.
    pub header_len: u32,
    /// The header size as it was written; empty where the form has none.
    pub header_digits: &'a [u8],
    /// The total size as it was written.
    pub size_digits: &'a [u8],
    /// Headers and body.
    pub payload: &'a [u8],
    /// Headers and body with the trailing CR LF.
    pub payload_crlf: &'a [u8],
    /// Offset of the payload in the buffer.
    pub payload_start: usize,
    /// The raw argument, for traces.
    pub arg: &'a [u8],
}

/// The names of queue groups, as they appear in a line.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Queues<'a>(&'a [u8]);

impl<'a> Queues<'a> {
    /// Returns whether the list has no queue groups.
    #[must_use]
    pub const fn is_empty(self) -> bool {
        self.0.is_empty()
    }

    /// The names.
    pub fn iter(self) -> impl Iterator<Item = &'a [u8]> {
        self.0.split(|byte| is_separator(*byte)).filter(|name| !name.is_empty())
    }
}

/// A resumable parser; one per connection, without a buffer of its own.
///
/// Call [`Parser::next`] until it returns `None`. Then read more, and pass the bytes from `*pos` on
/// again, followed by the new bytes. After an error, the connection must be closed.
#[derive(Clone, Debug, Default)]
pub struct Parser {
    /// Bytes needed from `*pos` on to continue.
    wanted: u32,
    /// The number of bytes from `*pos` on that are known to contain no LF.
    scanned: u32,
    /// Bytes that were carried when the last call asked for more.
    carried: u32,
    /// Where the new bytes begin in the buffer; only used to tell the log where an error was.
    read_start: u32,
    /// The next call continues with the same buffer as the last call.
    same_buffer: bool,
}

impl Parser {
    /// A parser at the beginning of a connection.
    #[must_use]
    pub fn new() -> Self {
        Self::default()
    }

    /// Returns how many bytes, counted from `*pos`, the buffer must hold before the next call can
    /// make progress. The result is a lower bound, and is at least 1.
    #[must_use]
    pub const fn wanted(&self) -> usize {
        if self.wanted == 0 { 1 } else { self.wanted as usize }
    }

    /// Takes the next command from `buf`, which holds the bytes carried over (the bytes from `*pos`
    /// on when the last call returned `None`) followed by new bytes, and moves `*pos` past the
    /// command.
    ///
    /// # Errors
    /// See [`ParseError`].
    #[inline]
    pub fn next<'a>(
        &mut self,
        buf: &'a [u8],
        pos: &mut usize,
        rules: &Rules,
    ) -> Result<Option<Op<'a>>, ParseError> {
        if !self.same_buffer {
            self.same_buffer = true;
            self.read_start = saturate(*pos).saturating_add(self.carried);
        }

        let rest = buf.get(*pos..).unwrap_or_default();
        if rest.len() < self.wanted() {
            return Ok(self.wait(rest, self.wanted()));
        }
        let first = rest.first().copied().unwrap_or_default().to_ascii_lowercase();
        if rules.connect_pending && first != b'c' && !(first == b'i' && rules.info_before_connect) {
            return Err(ParseError::ConnectRequired);
        }

        let walk = match common_verb(rest) {
            Some((verb, len)) => Walk::Verb(verb, len),
            None => walk_verb(rest, rules.kind),
        };
        let (verb, verb_len) = match walk {
            Walk::Verb(verb, len) => (verb, len),
            Walk::Partial => return Ok(self.wait(rest, rest.len() + 1)),
            Walk::Unexpected { state, index } => {
                return Err(self.unexpected(state, *pos + index, buf, rules));
            }
        };

        let after_verb = rest.get(verb_len..).unwrap_or_default();
        let blanks = match verb {
            Verb::Ping | Verb::Pong | Verb::Ok => 0,
            _ => after_verb.iter().take_while(|byte| is_blank(**byte)).count(),
        };
        if blanks as u64 > rules.max_control_line {
            return Err(ParseError::MaxControlLine);
        }
        let start = verb_len + blanks;
        if start >= rest.len() {
            return Ok(self.wait(rest, rest.len() + 1));
        }

        let (arg, line_end) = if let Verb::Ping | Verb::Pong | Verb::Ok = verb {
            match memchr::memchr(b'\n', after_verb) {
                Some(end) => (after_verb.get(..end).unwrap_or_default(), start + end + 1),
                None if after_verb.len() as u64 > rules.max_control_line => {
                    return Err(ParseError::MaxControlLine);
                }
                None => return Ok(self.wait(rest, rest.len() + 1)),
            }
        } else {
            let scanned = (self.scanned as usize).saturating_sub(start);
            let line = scan_line(rest, start, scanned, rules.max_control_line);
            match line.map_err(|_| ParseError::MaxControlLine)? {
                Line::Complete { arg, end } => (arg, end),
                Line::Incomplete { .. } => {
                    self.scanned = saturate(rest.len());
                    return Ok(self.wait(rest, rest.len() + 1));
                }
            }
        };

        let op = match verb {
            Verb::Message(form) => {
                return self.message(form, arg, buf, pos, line_end, rules);
            }
            Verb::Subscribe(leaf) => Op::Subscribe(interest(arg, leaf, true, rules)?),
            Verb::Unsubscribe(leaf) => Op::Unsubscribe(interest(arg, leaf, false, rules)?),
            Verb::AccountInterest => Op::AccountInterest(arg),
            Verb::NoAccountInterest => Op::NoAccountInterest(arg),
            Verb::Connect => Op::Connect(arg),
            Verb::Info => Op::Info(arg),
            Verb::Err => Op::Err(arg),
            Verb::Ping => Op::Ping,
            Verb::Pong => Op::Pong,
            Verb::Ok => Op::Ok,
        };

        *pos += line_end;
        self.begin();
        Ok(Some(op))
    }

    #[inline]
    fn message<'a>(
        &mut self,
        form: Form,
        arg: &'a [u8],
        buf: &'a [u8],
        pos: &mut usize,
        line_end: usize,
        rules: &Rules,
    ) -> Result<Option<Op<'a>>, ParseError> {
        let (mut message, size) = message(arg, form, rules)?;
        if rules.max_payload != UNLIMITED_PAYLOAD
            && counted_size(message.header_len as usize, size as usize) as i64 > rules.max_payload
        {
            return Err(ParseError::MaxPayload { size, limit: rules.max_payload });
        }

        let payload_start = *pos + line_end;
        match frame_payload(buf, payload_start, size) {
            Frame::Complete { payload, payload_crlf, end } => {
                message.payload = payload;
                message.payload_crlf = payload_crlf;
                message.payload_start = payload_start;
                *pos = end;
                self.begin();
                Ok(Some(Op::Message(message)))
            }
            Frame::Incomplete { wanted } => {
                let wanted = wanted - *pos;
                Ok(self.wait(buf.get(*pos..).unwrap_or_default(), wanted))
            }
            Frame::Unterminated { state, index } => Err(self.unexpected(state, index, buf, rules)),
        }
    }

    fn begin(&mut self) {
        self.wanted = 0;
        self.scanned = 0;
    }

    fn wait<'a>(&mut self, rest: &[u8], wanted: usize) -> Option<Op<'a>> {
        self.wanted = saturate(wanted);
        self.carried = saturate(rest.len());
        self.same_buffer = false;
        None
    }

    #[cold]
    fn unexpected(&self, state: State, at: usize, buf: &[u8], rules: &Rules) -> ParseError {
        ParseError::UnexpectedByte {
            kind: rules.kind,
            state,
            index: at.saturating_sub(self.read_start as usize),
            snippet: snippet(buf, at).into(),
        }
    }
}

/// Reads the argument of `RS+`, `LS+`, `RS-` or `LS-`.
fn interest<'a>(
    arg: &'a [u8],
    leaf: bool,
    begins: bool,
    rules: &Rules,
) -> Result<Interest<'a>, ParseError> {
    let route = rules.kind == LinkKind::Route;
    let verb = match (leaf || rules.kind == LinkKind::Leaf, begins) {
        (false, true) => "RS+",
        (false, false) => "RS-",
        (true, true) => "LS+",
        (true, false) => "LS-",
    };
    let refused = || {
        let text = match (rules.kind, begins) {
            (LinkKind::Route, true) => "processRemoteSub Parse Error",
            (LinkKind::Route, false) => "processRemoteUnsub parse error",
            (LinkKind::Gateway, true) => "processGatewaySubjectSub Parse Error",
            (LinkKind::Gateway, false) => "processGatewaySubjectUnsub parse error",
            (LinkKind::Leaf, true) => "processLeafSub Parse Error",
            (LinkKind::Leaf, false) => "processLeafUnsub Parse Error",
        };
        ParseError::arguments(text, arg)
    };

    // At most: origin, account, subject, queue, weight.
    let words = Args::<5>::split_separators(arg);
    let mut words = words.get().ok_or_else(refused)?.iter().copied();
    let mut next =
        |wanted: bool| if wanted { words.next().ok_or_else(refused) } else { Ok(&b""[..]) };
    let origin = next(route && leaf && (begins || rules.origin_in_unsubscribe))?;
    let account = next(rules.kind != LinkKind::Leaf && !rules.one_account)?;
    let subject = next(true)?;

    let (queue, weight) = match (words.next(), words.next(), words.next(), begins) {
        (None, ..) => (None, 1),
        (Some(queue), Some(weight), None, true) => {
            (Some(queue), crate::line::parse_size(weight).ok_or_else(refused)?)
        }
        (Some(queue), None, None, false) => (Some(queue), 1),
        _ => return Err(refused()),
    };
    Ok(Interest { verb, origin, account, subject, queue, weight, arg })
}

/// Offsets are bounded by the limits, so they never saturate.
#[inline]
fn saturate(value: usize) -> u32 {
    u32::try_from(value).unwrap_or(u32::MAX)
}
