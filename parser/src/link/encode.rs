//! Building the lines sent to other servers. Everything is appended to the caller's buffer; empty fields are left out,
//! and all arguments must be valid in a control line.

use crate::encode::decimal;
use bytes::BufMut;

/// The fields of `RS+`, `RS-`, `LS+` and `LS-`.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct InterestLine<'a> {
    /// The leaf cluster, where it is to be named.
    pub origin: &'a [u8],
    /// The account, where the connection does not imply it.
    pub account: &'a [u8],
    /// The subject.
    pub subject: &'a [u8],
    /// The queue group, if any.
    pub queue: Option<&'a [u8]>,
}

impl InterestLine<'_> {
    /// Appends `RS+` or `LS+`; `weight` counts for queue groups only.
    pub fn subscribe(&self, out: &mut impl BufMut, leaf: bool, weight: u32) {
        out.put_slice(if leaf { b"LS+" } else { b"RS+" });
        self.fields(out);
        if self.queue.is_some() {
            out.put_u8(b' ');
            decimal(out, weight.into());
        }
        out.put_slice(b"\r\n");
    }

    /// Appends `RS-` or `LS-`.
    pub fn unsubscribe(&self, out: &mut impl BufMut, leaf: bool) {
        out.put_slice(if leaf { b"LS-" } else { b"RS-" });
        self.fields(out);
        out.put_slice(b"\r\n");
    }

    fn fields(&self, out: &mut impl BufMut) {
        for field in [self.origin, self.account, self.subject, self.queue.unwrap_or_default()] {
            if !field.is_empty() {
                out.put_u8(b' ');
                out.put_slice(field);
            }
        }
    }
}

/// Appends `verb`, which includes its blank, and a message's origin, account and subject, each followed by a blank.
#[inline]
pub fn message_head(
    out: &mut Vec<u8>,
    verb: &[u8; 5],
    origin: &[u8],
    account: &[u8],
    subject: &[u8],
) {
    out.extend_from_slice(verb);
    for field in [origin, account, subject] {
        if !field.is_empty() {
            out.extend_from_slice(field);
            out.push(b' ');
        }
    }
}

/// Appends a message's reply and queue groups, each followed by a blank.
#[inline]
pub fn reply_and_queues(out: &mut Vec<u8>, reply: &[u8], queues: &[&[u8]]) {
    let marker: &[u8] = match (queues.is_empty(), reply.is_empty()) {
        (true, _) => b"",
        (false, true) => b"| ",
        (false, false) => b"+ ",
    };
    out.extend_from_slice(marker);
    for field in std::iter::once(&reply).chain(queues) {
        if !field.is_empty() {
            out.extend_from_slice(field);
            out.push(b' ');
        }
    }
}

/// Appends a CONNECT.
pub fn connect_line(out: &mut Vec<u8>, json: &[u8]) {
    out.extend_from_slice(b"CONNECT ");
    out.extend_from_slice(json);
    out.extend_from_slice(b"\r\n");
}

/// Appends an INFO without a space between JSON and line end, as gateways send it, and routes when they announce other
/// servers.
pub fn info_line(out: &mut Vec<u8>, json: &[u8]) {
    out.extend_from_slice(b"INFO ");
    out.extend_from_slice(json);
    out.extend_from_slice(b"\r\n");
}
