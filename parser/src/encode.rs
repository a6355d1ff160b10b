//! Encodes the server's output: deliveries and the small protocol lines.
//!
//! All output is appended to a buffer that the caller owns and reuses, without using `std::fmt`.
//! The sizes that a publisher wrote are copied digit by digit. The arguments must already be valid
//! in a control line: subjects, replies and subscription ids come from parsed lines and hold no
//! blanks.

use bytes::BufMut;

/// A ready-made `PING` line.
pub const PING: &[u8] = b"PING\r\n";
/// A ready-made `PONG` line.
pub const PONG: &[u8] = b"PONG\r\n";
/// A ready-made `+OK` line.
pub const OK: &[u8] = b"+OK\r\n";

/// The maximum number of decimal digits of a u64.
pub const MAX_DECIMAL_DIGITS: usize = 20;

/// The decimal digits of a number, without leading zeros.
#[derive(Debug, Clone, Copy)]
pub struct Decimal {
    digits: [u8; MAX_DECIMAL_DIGITS],
    start: u8,
}

impl Decimal {
    /// Writes out `value`.
    #[inline]
    #[must_use]
    pub const fn new(value: u64) -> Self {
        let mut digits = [b'0'; MAX_DECIMAL_DIGITS];
        let mut start = MAX_DECIMAL_DIGITS;
        let mut rest = value;
        // Twenty digits hold any u64, so `start` stays in the array.
        loop {
            start -= 1;
            digits[start] = b'0' + (rest % 10) as u8;
            rest /= 10;
            if rest == 0 {
                break;
            }
        }
        Self { digits, start: start as u8 }
    }

    /// The digits, at least one.
    #[inline]
    #[must_use]
    pub fn as_bytes(&self) -> &[u8] {
        self.digits.get(usize::from(self.start)..).unwrap_or_default()
    }
}

/// Appends `value` in decimal.
#[inline]
pub fn decimal(out: &mut impl BufMut, value: u64) {
    out.put_slice(Decimal::new(value).as_bytes());
}

/// Appends `MSG <subject> <sid> [<reply> ]<size>` and `CR LF`.
#[inline]
pub fn msg_line(out: &mut impl BufMut, subject: &[u8], sid: &[u8], reply: &[u8], size: &[u8]) {
    out.put_slice(b"MSG ");
    address(out, subject, sid, reply);
    out.put_slice(size);
    out.put_slice(b"\r\n");
}

/// Appends `HMSG <subject> <sid> [<reply> ]<header size> <total size>` and
/// `CR LF`.
#[inline]
pub fn hmsg_line(
    out: &mut impl BufMut,
    subject: &[u8],
    sid: &[u8],
    reply: &[u8],
    header_size: &[u8],
    total_size: &[u8],
) {
    out.put_slice(b"HMSG ");
    address(out, subject, sid, reply);
    out.put_slice(header_size);
    out.put_u8(b' ');
    out.put_slice(total_size);
    out.put_slice(b"\r\n");
}

#[inline]
fn address(out: &mut impl BufMut, subject: &[u8], sid: &[u8], reply: &[u8]) {
    for field in [subject, sid, reply] {
        // Subscriptions of internal kinds have no id, and most messages no reply.
        if !field.is_empty() {
            out.put_slice(field);
            out.put_u8(b' ');
        }
    }
}

/// Appends `-ERR '<text>'` and `CR LF`. The text is not escaped.
pub fn error_line(out: &mut impl BufMut, text: &[u8]) {
    out.put_slice(b"-ERR '");
    out.put_slice(text);
    out.put_slice(b"'\r\n");
}

/// Appends an INFO for a client, with the space between JSON and `CR LF`.
pub fn info_line(out: &mut impl BufMut, json: &[u8]) {
    out.put_slice(b"INFO ");
    out.put_slice(json);
    out.put_slice(b" \r\n");
}

/// Appends the complete no-responders status message for a requester.
///
/// `sid` is the requester's subscription that matches `reply`; `subject` is the request's subject
/// after account mapping.
pub fn no_responders(out: &mut impl BufMut, reply: &[u8], sid: &[u8], subject: &[u8]) {
    const BEFORE: &[u8] = b"NATS/1.0 503\r\nNats-Subject: ";
    const AFTER: &[u8] = b"\r\n\r\n";
    let len = Decimal::new((BEFORE.len() + subject.len() + AFTER.len()) as u64);
    hmsg_line(out, reply, sid, b"", len.as_bytes(), len.as_bytes());
    out.put_slice(BEFORE);
    out.put_slice(subject);
    out.put_slice(AFTER);
    out.put_slice(b"\r\n");
}

/// Writes a message without a body to the subscription `sid`. `header` is a complete header block.
pub fn status(out: &mut impl BufMut, subject: &[u8], sid: &[u8], header: &[u8]) {
    let len = Decimal::new(header.len() as u64);
    hmsg_line(out, subject, sid, b"", len.as_bytes(), len.as_bytes());
    out.put_slice(header);
    out.put_slice(b"\r\n");
}

#[cfg(test)]
mod tests {
    use super::*;

    fn built(build: impl FnOnce(&mut Vec<u8>)) -> String {
        let mut out = Vec::new();
        build(&mut out);
        String::from_utf8(out).expect("ASCII in, ASCII out")
    }

    #[test]
    fn numbers_are_written_in_decimal() {
        for value in [0, 1, 9, 10, 99, 100, 4096, 999_999_999, u64::from(u32::MAX), u64::MAX] {
            assert_eq!(built(|out| decimal(out, value)), value.to_string());
        }
    }

    #[test]
    fn a_msg_line_keeps_the_size_digits_as_published() {
        assert_eq!(built(|out| msg_line(out, b"foo", b"1", b"", b"005")), "MSG foo 1 005\r\n");
        let line = built(|out| msg_line(out, b"foo", b"a1", b"_INBOX.2", b"005"));
        assert_eq!(line, "MSG foo a1 _INBOX.2 005\r\n");
    }

    #[test]
    fn an_hmsg_line_keeps_the_digits_of_both_sizes_as_published() {
        let line = built(|out| hmsg_line(out, b"foo", b"1", b"bar", b"012", b"0017"));
        assert_eq!(line, "HMSG foo 1 bar 012 0017\r\n");
        let line = built(|out| hmsg_line(out, b"foo", b"1", b"", b"012", b"0017"));
        assert_eq!(line, "HMSG foo 1 012 0017\r\n");
    }

    #[test]
    fn error_text_is_framed_and_not_escaped() {
        let line = built(|out| error_line(out, b"Permissions Violation for Publish to \"a'b\""));
        assert_eq!(line, "-ERR 'Permissions Violation for Publish to \"a'b\"'\r\n");
    }

    #[test]
    fn info_has_a_space_before_its_line_end() {
        assert_eq!(built(|out| info_line(out, b"{\"port\":1}")), "INFO {\"port\":1} \r\n");
    }

    #[test]
    fn a_no_responders_message_has_a_nats_subject_header_that_counts_in_its_sizes() {
        assert_eq!(
            built(|out| no_responders(out, b"_INBOX.1", b"7", b"foo.bar")),
            "HMSG _INBOX.1 7 39 39\r\nNATS/1.0 503\r\nNats-Subject: foo.bar\r\n\r\n\r\n"
        );
    }
}
