//! The header fields that a stream interprets when a message is published.

use crate::headers;
use parser::compat::quote::quote;
/// Reads all relevant fields in one pass. If a field occurs more than once, the first occurrence
/// applies. `None` means that the field is absent, and a value may be empty.
macro_rules! fields {
    ($($(#[$doc:meta])* $field:ident = $name:path;)+) => {
        /// The values of a header block. Names are compared byte by byte.
        #[derive(Clone, Copy, Debug, Default)]
        pub struct PublishHeaders<'a> {
            $(
                #[doc = concat!("The value of [`", stringify!($name), "`].")]
                $(#[$doc])*
                pub $field: Option<&'a [u8]>,
            )+
        }

        impl<'a> PublishHeaders<'a> {
            fn put(&mut self, name: &[u8], value: &'a [u8]) {
                match name {
                    $(name if name == $name.as_bytes() => {
                        self.$field.get_or_insert(value);
                    })+
                    _ => {}
                }
            }
        }
    };
}

fields! {
    message_id = headers::MESSAGE_ID;
    expected_stream = headers::EXPECTED_STREAM;
    expected_last_sequence = headers::EXPECTED_LAST_SEQUENCE;
    expected_last_subject_sequence = headers::EXPECTED_LAST_SUBJECT_SEQUENCE;
    expected_subject = headers::EXPECTED_LAST_SUBJECT_SEQUENCE_SUBJECT;
    expected_last_message_id = headers::EXPECTED_LAST_MESSAGE_ID;
    rollup = headers::ROLLUP;
    ttl = headers::TTL;
    increment = headers::INCREMENT;
    stream_source = headers::STREAM_SOURCE;
    batch_id = headers::BATCH_ID;
    batch_sequence = headers::BATCH_SEQUENCE;
    batch_commit = headers::BATCH_COMMIT;
    schedule = headers::SCHEDULE;
    schedule_time_zone = headers::SCHEDULE_TIME_ZONE;
    schedule_ttl = headers::SCHEDULE_TTL;
    schedule_target = headers::SCHEDULE_TARGET;
    schedule_source = headers::SCHEDULE_SOURCE;
    schedule_rollup = headers::SCHEDULE_ROLLUP;
    scheduler = headers::SCHEDULER;
    schedule_next = headers::SCHEDULE_NEXT;
    required_api_level = headers::REQUIRED_API_LEVEL;
    request_info = headers::REQUEST_INFO;
}

impl<'a> PublishHeaders<'a> {
    /// Parses the fields of a header block. An empty block has no fields.
    pub fn parse(header: &'a [u8]) -> Self {
        let mut fields = PublishHeaders::default();
        for line in parser::headers::lines(header) {
            if line.text.starts_with(b"Nats-")
                && let Some((name, value)) = line.field()
            {
                fields.put(name, value);
            }
        }
        fields
    }
}

/// The value of a field that counts only when it is not empty.
pub fn given(value: Option<&[u8]>) -> Option<&[u8]> {
    value.filter(|value| !value.is_empty())
}

/// Parses a sequence that a publisher expects. An invalid value becomes `u64::MAX`, which no stream
/// reaches, so that it never matches. Numbers that are too large wrap around, as they do in the Go
/// server.
pub fn expected_sequence(value: Option<&[u8]>) -> Option<u64> {
    given(value).map(|digits| {
        if !digits.iter().all(u8::is_ascii_digit) {
            return u64::MAX;
        }
        digits.iter().fold(0_u64, |number, digit| {
            number.wrapping_mul(10).wrapping_add(u64::from(digit - b'0'))
        })
    })
}

/// Parses an unsigned number. Returns `None` if the text is not a number, or the number is too
/// large.
pub fn number(digits: &[u8]) -> Option<u64> {
    if !digits.iter().all(u8::is_ascii_digit) {
        return None;
    }
    std::str::from_utf8(digits).ok()?.parse().ok()
}

/// What a message replaces once it is stored.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Rollup {
    /// All other messages of its subject.
    Subject,
    /// All other messages of the stream.
    All,
}

/// The value of a rollup field that is neither `sub` nor `all`, in lower case.
#[derive(Clone, PartialEq, Eq, Debug, thiserror::Error)]
#[error("rollup value invalid: {}", quote(.0))]
pub struct InvalidRollup(String);

impl Rollup {
    /// Parses the value of a rollup field, in any case.
    ///
    /// # Errors
    /// The value is unknown.
    pub fn parse(value: &[u8]) -> Result<Rollup, InvalidRollup> {
        match value.to_ascii_lowercase().as_slice() {
            b"sub" => Ok(Rollup::Subject),
            b"all" => Ok(Rollup::All),
            other => Err(InvalidRollup(String::from_utf8_lossy(other).to_lowercase())),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_first_field_with_the_exact_name_is_used() {
        let header =
            b"NATS/1.0\r\nX-Nats-Msg-Id: no\r\nNats-Msg-Id-X: no\r\nOther: Nats-Msg-Id: no\
            \r\nNats-Msg-Id:  yes\r\nNats-Msg-Id: late\r\nnats-ttl: 1\r\nNats-Rollup:\r\n\r\n";
        let fields = PublishHeaders::parse(header);
        assert_eq!(fields.message_id, Some(&b"yes"[..]));
        assert_eq!(fields.ttl, None);
        assert_eq!(fields.rollup, Some(&b""[..]));
        assert_eq!(given(fields.rollup), None);
    }

    #[test]
    fn malformed_header_block_yields_only_its_well_formed_fields() {
        for header in [&b""[..], b"NATS/1.0", b"Nats-Msg-Id: a\r\n", b"NATS/1.0\r\nNats-Msg-Id\r\n"]
        {
            assert_eq!(PublishHeaders::parse(header).message_id, None);
        }
        let fields = PublishHeaders::parse(b"NATS/1.0\r\nNats-Msg-Id: a");
        assert_eq!(fields.message_id, Some(&b"a"[..]));
    }

    #[test]
    fn parsed_headers_match_individual_lookups() {
        let header = b"NATS/1.0 200\r\nNats-Schedule:@at x\r\nNats-Batch-Id: 7\r\n\r\n";
        let fields = PublishHeaders::parse(header);
        assert_eq!(fields.schedule, headers::value(header, headers::SCHEDULE));
        assert_eq!(fields.batch_id, headers::value(header, headers::BATCH_ID));
    }

    #[test]
    fn malformed_expected_sequence_matches_no_sequence() {
        assert_eq!(expected_sequence(None), None);
        assert_eq!(expected_sequence(Some(b"")), None);
        assert_eq!(expected_sequence(Some(b"012")), Some(12));
        assert_eq!(expected_sequence(Some(b"-1")), Some(u64::MAX));
        assert_eq!(expected_sequence(Some(b"1 ")), Some(u64::MAX));
        assert_eq!(number(b"18446744073709551615"), Some(u64::MAX));
        assert_eq!(number(b"18446744073709551616"), None);
        assert_eq!(number(b""), None);
        assert_eq!(number(b"+1"), None);
    }
}
