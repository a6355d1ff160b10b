//! Building the lines sent to other servers. Everything is appended to the caller's buffer.
//!
//! Invariant: regardless of the contents of a message's or a subscription's fields, this module
//! writes exactly one command that the peer accepts, or nothing. A link carries all accounts, so if
//! one account could split a line or make it too long, it could inject commands into other accounts
//! or disconnect them.

use crate::encode::decimal;
use crate::line::has_no_separator;
use bytes::BufMut;

/// The longest line that a peer with the default `max_control_line` accepts, in bytes.
pub const MAX_LINE_BYTES: usize = 64 * 1024;
/// The part of a line that is kept for sizes or a weight, a reply marker, and their blanks.
const RESERVED_BYTES: usize = 24;
/// The largest size with nine digits, which is the most that peers parse.
const MAX_NUMBER: u32 = 999_999_999;

/// The reason why a message or an interest cannot be sent on a link.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub enum EncodeError {
    /// A subject or name is empty, or contains a blank or a line end.
    #[error("a subject or name is empty or contains white space")]
    InvalidField,
    /// The peer would refuse the line for its length.
    #[error("its subjects and queue names are too long for a link")]
    LineTooLong,
    /// The peer would refuse the size of the payload.
    #[error("it is larger than the other server accepts")]
    PayloadTooLarge,
}

/// Checks the fields of one line. Only those in `optional` may be empty, and are then left out.
#[inline(always)]
fn check_fields<const N: usize>(
    subject: &[u8],
    optional: [&[u8]; N],
    queues: &[&[u8]],
    max_line: usize,
) -> Result<(), EncodeError> {
    let mut is_valid = !subject.is_empty() && has_no_separator(subject);
    let mut length = RESERVED_BYTES + N + subject.len();
    for field in optional {
        is_valid &= field.is_empty() || has_no_separator(field);
        length += field.len();
    }
    for queue in queues {
        is_valid &= !queue.is_empty() && has_no_separator(queue);
        length += queue.len() + 1;
    }
    if !is_valid {
        return Err(EncodeError::InvalidField);
    }
    if length > max_line { Err(EncodeError::LineTooLong) } else { Ok(()) }
}

/// The fields of `RS+`, `RS-`, `LS+` and `LS-`.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct InterestLine<'a> {
    /// The leaf cluster, if the line must name it.
    pub origin: &'a [u8],
    /// The account, unless the connection implies it.
    pub account: &'a [u8],
    /// The subject.
    pub subject: &'a [u8],
    /// The queue group, if any.
    pub queue: Option<&'a [u8]>,
}

impl InterestLine<'_> {
    /// Checks that a peer which reads lines of up to `max_line` bytes would accept this interest.
    ///
    /// # Errors
    /// A field is invalid, or the line too long.
    pub fn check(&self, max_line: usize) -> Result<(), EncodeError> {
        check_fields(self.subject, [self.origin, self.account], self.queue.as_slice(), max_line)
    }

    /// Appends `RS+` or `LS+`; `weight` counts for queue groups only. Appends nothing if
    /// [`InterestLine::check`] fails for [`MAX_LINE_BYTES`].
    pub fn subscribe(&self, out: &mut impl BufMut, leaf: bool, weight: u32) {
        self.write(out, if leaf { b"LS+" } else { b"RS+" }, self.queue.map(|_| weight));
    }

    /// Appends `RS-` or `LS-`, or nothing if [`InterestLine::check`] fails for [`MAX_LINE_BYTES`].
    pub fn unsubscribe(&self, out: &mut impl BufMut, leaf: bool) {
        self.write(out, if leaf { b"LS-" } else { b"RS-" }, None);
    }

    fn write(&self, out: &mut impl BufMut, verb: &[u8], weight: Option<u32>) {
        if self.check(MAX_LINE_BYTES).is_err() {
            return;
        }
        out.put_slice(verb);
        for field in [self.origin, self.account, self.subject, self.queue.unwrap_or_default()] {
            if !field.is_empty() {
                out.put_u8(b' ');
                out.put_slice(field);
            }
        }
        if let Some(weight) = weight {
            out.put_u8(b' ');
            // Cap the weight, because the weights that leafnodes claim are summed.
            decimal(out, weight.min(MAX_NUMBER).into());
        }
        out.put_slice(b"\r\n");
    }
}

/// The fields of `RMSG`, `HMSG` and `LMSG`. Only a [`CheckedLine`] can be written.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct MessageLine<'a> {
    /// The line is for a leafnode connection.
    pub leaf: bool,
    /// The leaf cluster that the message comes from, if the route must name it.
    pub origin: &'a [u8],
    /// The account, unless the connection implies it.
    pub account: &'a [u8],
    /// The subject.
    pub subject: &'a [u8],
    /// The reply subject, or empty.
    pub reply: &'a [u8],
    /// The queue groups that are to get the message.
    pub queues: &'a [&'a [u8]],
    /// Bytes of headers.
    pub header_len: usize,
    /// Bytes of headers and body.
    pub size: usize,
}

impl MessageLine<'_> {
    /// Checks that a peer which reads lines of up to `max_line` bytes would accept this line.
    ///
    /// # Errors
    /// See [`EncodeError`].
    #[inline(always)]
    pub fn check(&self, max_line: usize) -> Result<CheckedLine<'_>, EncodeError> {
        check_fields(self.subject, [self.origin, self.account, self.reply], self.queues, max_line)?;
        if self.size > MAX_NUMBER as usize || self.header_len > self.size {
            return Err(EncodeError::PayloadTooLarge);
        }
        Ok(CheckedLine(self))
    }
}

/// A [`MessageLine`] that the peer will read as one command with the same fields.
#[derive(Clone, Copy, Debug)]
pub struct CheckedLine<'a>(&'a MessageLine<'a>);

impl CheckedLine<'_> {
    /// Appends the whole line with its line end. The payload must follow.
    #[inline]
    pub fn write(self, out: &mut Vec<u8>) {
        let MessageLine { origin, reply, queues, header_len, size, .. } = *self.0;
        self.write_head(out);
        if !queues.is_empty() {
            out.extend_from_slice(if reply.is_empty() { b"| " } else { b"+ " });
        }
        put_field(out, reply);
        queues.iter().for_each(|queue| put_field(out, queue));
        if header_len > 0 || !origin.is_empty() {
            decimal(out, header_len as u64);
            out.push(b' ');
        }
        decimal(out, size as u64);
        out.extend_from_slice(b"\r\n");
    }

    /// Appends the whole message, for a caller that has everything after the subject in one slice;
    /// see [`crate::line::tail`]. Returns `false` and appends nothing unless `tail` has this line's
    /// reply subject, and exactly the length of the rest.
    #[must_use]
    #[inline(always)]
    pub fn write_with_tail(self, out: &mut Vec<u8>, tail: &[u8]) -> bool {
        let MessageLine { origin, reply, queues, header_len, size, .. } = *self.0;
        let digits = |number: usize| (number as u32).checked_ilog10().unwrap_or(0) as usize + 1;
        let header_size = if header_len > 0 { digits(header_len) + 1 } else { 0 };
        let expected = header_size + digits(size) + size + b"\r\n\r\n".len();
        let sizes = match reply {
            [] => Some(tail),
            _ => tail.strip_prefix(reply).and_then(|rest| rest.strip_prefix(b" ")),
        };

        let is_same =
            sizes.map(<[u8]>::len) == Some(expected) && origin.is_empty() && queues.is_empty();
        if is_same {
            self.write_head(out);
            out.extend_from_slice(tail);
        }
        is_same
    }

    /// Appends the line up to the blank after the subject.
    #[inline(always)]
    fn write_head(self, out: &mut Vec<u8>) {
        let MessageLine { leaf, origin, account, subject, header_len, .. } = *self.0;
        out.extend_from_slice(match (origin.is_empty(), header_len > 0, leaf) {
            (false, ..) | (_, false, true) => b"LMSG ",
            (_, true, _) => b"HMSG ",
            (_, false, false) => b"RMSG ",
        });
        put_field(out, origin);
        put_field(out, account);
        put_field(out, subject);
    }
}

/// Appends a field and a blank, unless the field is empty.
#[inline(always)]
fn put_field(out: &mut Vec<u8>, field: &[u8]) {
    if !field.is_empty() {
        out.extend_from_slice(field);
        out.push(b' ');
    }
}

/// Appends a CONNECT.
pub fn connect_line(out: &mut Vec<u8>, json: &[u8]) {
    out.extend_from_slice(b"CONNECT ");
    out.extend_from_slice(json);
    out.extend_from_slice(b"\r\n");
}

/// Appends an INFO without a space between JSON and line end, as gateways send it, and routes when
/// they announce other servers.
pub fn info_line(out: &mut Vec<u8>, json: &[u8]) {
    out.extend_from_slice(b"INFO ");
    out.extend_from_slice(json);
    out.extend_from_slice(b"\r\n");
}
