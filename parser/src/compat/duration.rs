//! Durations in the textual form clients and operators use: `1h30m`, `1.5s`, `250ms`.

use std::fmt;
use std::time::Duration;

const UNITS: [(&[u8], u64); 8] = [
    (b"ns", 1),
    (b"us", 1_000),
    ("\u{b5}s".as_bytes(), 1_000),
    ("\u{3bc}s".as_bytes(), 1_000),
    (b"ms", 1_000_000),
    (b"s", SECOND),
    (b"m", 60 * SECOND),
    (b"h", 3600 * SECOND),
];

pub(crate) const SECOND: u64 = 1_000_000_000;
/// The magnitude of the most negative duration, in nanoseconds.
const MAX_MAGNITUDE: u64 = 1 << 63;

/// The reason why a text is not a valid duration.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub enum DurationError<'a> {
    /// The text is malformed, or beyond 64 bits of nanoseconds.
    #[error("time: invalid duration {}", quote_ascii(.0))]
    Invalid(&'a [u8]),
    /// A number has no unit.
    #[error("time: missing unit in duration {}", quote_ascii(.0))]
    MissingUnit(&'a [u8]),
    /// A unit is unknown. Holds the unit and the whole text.
    #[error("time: unknown unit {} in duration {}", quote_ascii(.0), quote_ascii(.1))]
    UnknownUnit(&'a [u8], &'a [u8]),
}

/// Quotes a text for these errors: every byte that is not plain ASCII becomes `\xNN`.
fn quote_ascii(text: &[u8]) -> String {
    let escaped = text.iter().map(|byte| match char::from(*byte) {
        c @ ('"' | '\\') => format!("\\{c}"),
        c @ ' '..='\x7f' => c.to_string(),
        _ => format!("\\x{byte:02x}"),
    });
    format!("\"{}\"", escaped.collect::<String>())
}

/// Parses a duration such as `-1h2.5s` into nanoseconds. A duration is an optional sign and one or
/// more numbers, each with a unit, or a bare `0`.
///
/// # Errors
/// Returns an error for any other text, and for a value that does not fit in 64 bits.
pub fn parse(text: &[u8]) -> Result<i64, DurationError<'_>> {
    parse_with(text, scale_of)
}

/// Returns the nanoseconds in one of the Go server's units.
pub(crate) fn scale_of(unit: &[u8]) -> Option<u64> {
    UNITS.iter().find(|(name, _)| *name == unit).map(|(_, scale)| *scale)
}

/// Like [`parse`], with the units that `scale_of` knows.
pub(crate) fn parse_with(
    text: &[u8],
    scale_of: fn(&[u8]) -> Option<u64>,
) -> Result<i64, DurationError<'_>> {
    let invalid = DurationError::Invalid(text);
    let (negative, mut rest) = match text {
        [b'-', rest @ ..] => (true, rest),
        [b'+', rest @ ..] => (false, rest),
        _ => (false, text),
    };
    match rest {
        b"0" => return Ok(0),
        b"" => return Err(invalid),
        _ => {}
    }

    let mut total = 0_u64;
    while !rest.is_empty() {
        let (whole, mut tail) = rest.split_at(digits(rest));
        let mut fraction: &[u8] = b"";
        if let [b'.', after @ ..] = tail {
            (fraction, tail) = after.split_at(digits(after));
        }
        if whole.is_empty() && fraction.is_empty() {
            return Err(invalid);
        }
        let whole = number(whole).ok_or(invalid)?;

        let unit_len = tail.iter().position(|byte| *byte == b'.' || byte.is_ascii_digit());
        let (unit, tail) = tail.split_at(unit_len.unwrap_or(tail.len()));
        let scale = match scale_of(unit) {
            Some(scale) => scale,
            None if unit.is_empty() => return Err(DurationError::MissingUnit(text)),
            None => return Err(DurationError::UnknownUnit(unit, text)),
        };

        total = whole
            .checked_mul(scale)
            .and_then(|nanos| nanos.checked_add(fraction_of(scale, fraction))?.checked_add(total))
            .filter(|sum| *sum <= MAX_MAGNITUDE)
            .ok_or(invalid)?;
        rest = tail;
    }

    let signed = if negative { 0_i64.checked_sub_unsigned(total) } else { total.try_into().ok() };
    signed.ok_or(invalid)
}

/// Returns `0.digits` times `scale`. Uses floating point, because the Go server's rounding is
/// visible in the result.
fn fraction_of(scale: u64, digits: &[u8]) -> u64 {
    let mut value = 0;
    let mut divisor = 1.0;
    // Digits beyond the precision of 63 bits are dropped.
    for digit in digits {
        let Some(next) = push_digit(value, digit).filter(|n| *n < MAX_MAGNITUDE) else { break };
        value = next;
        divisor *= 10.0;
    }
    (value as f64 * (scale as f64 / divisor)) as u64
}

fn digits(bytes: &[u8]) -> usize {
    bytes.iter().take_while(|byte| byte.is_ascii_digit()).count()
}

fn number(digits: &[u8]) -> Option<u64> {
    digits.iter().try_fold(0, push_digit).filter(|value| *value <= MAX_MAGNITUDE)
}

fn push_digit(value: u64, digit: &u8) -> Option<u64> {
    value.checked_mul(10)?.checked_add(u64::from(digit - b'0'))
}

/// Displays a duration as [`format()`] writes it, capped at the 292 years that fit in 63 bits.
pub struct GoDuration(pub Duration);

impl fmt::Display for GoDuration {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&format(i64::try_from(self.0.as_nanos()).unwrap_or(i64::MAX)))
    }
}

/// Returns the shortest text that [`parse`] reads back, with hours, minutes and seconds: `1h0m0s`,
/// `1.5s`, `2ms`, `0s`.
pub fn format(nanos: i64) -> String {
    let sign = if nanos < 0 { "-" } else { "" };
    let nanos = nanos.unsigned_abs();
    if nanos == 0 {
        return "0s".to_owned();
    }
    if nanos < SECOND {
        let (unit, scale) = match nanos {
            0..1_000 => ("ns", 1),
            1_000..1_000_000 => ("\u{b5}s", 1_000),
            _ => ("ms", 1_000_000),
        };
        return format!("{sign}{}{unit}", decimal(nanos, scale));
    }
    let hours = nanos / (3600 * SECOND);
    let minutes = nanos / (60 * SECOND) % 60;
    let seconds = decimal(nanos % (60 * SECOND), SECOND);
    match (hours, minutes) {
        (0, 0) => format!("{sign}{seconds}s"),
        (0, _) => format!("{sign}{minutes}m{seconds}s"),
        _ => format!("{sign}{hours}h{minutes}m{seconds}s"),
    }
}

/// Formats `value / scale` with as many decimals as needed.
fn decimal(value: u64, scale: u64) -> String {
    let (whole, rest) = (value / scale, value % scale);
    if rest == 0 {
        return whole.to_string();
    }
    let width = scale.ilog10() as usize;
    let rest = format!("{rest:0width$}");
    format!("{whole}.{}", rest.trim_end_matches('0'))
}

#[cfg(test)]
mod tests {
    use super::*;
    use proptest::prelude::*;

    #[test]
    fn known_durations_are_parsed() {
        for (text, nanos) in [
            ("0", Some(0)),
            ("-0", Some(0)),
            ("0s", Some(0)),
            ("1s", Some(1_000_000_000)),
            ("+5s", Some(5_000_000_000)),
            ("-1.5h", Some(-5_400_000_000_000)),
            ("1h30m", Some(5_400_000_000_000)),
            ("1.000000001s", Some(1_000_000_001)),
            (".5s", Some(500_000_000)),
            ("1.s", Some(1_000_000_000)),
            ("0.1s", Some(100_000_000)),
            ("0.3h", Some(1_080_000_000_000)),
            ("3\u{b5}s", Some(3_000)),
            ("3\u{3bc}s", Some(3_000)),
            ("9223372036854775807ns", Some(i64::MAX)),
            ("-9223372036854775808ns", Some(i64::MIN)),
            ("9223372036854775808ns", None),
            ("", None),
            ("-", None),
            ("1", None),
            ("s", None),
            (".s", None),
            ("1d", None),
            ("1s ", None),
            (" 1s", None),
            ("1e3s", None),
            ("99999999999h", None),
        ] {
            assert_eq!(parse(text.as_bytes()).ok(), nanos, "{text:?}");
        }
    }

    #[test]
    fn known_durations_are_formatted() {
        for (nanos, text) in [
            (0, "0s"),
            (1, "1ns"),
            (1_100, "1.1\u{b5}s"),
            (2_200_000, "2.2ms"),
            (3_300_000_000, "3.3s"),
            (60_000_000_000, "1m0s"),
            (3_600_000_000_000, "1h0m0s"),
            (245_001_000_000, "4m5.001s"),
            (-1_500_000_000, "-1.5s"),
            (i64::MAX, "2562047h47m16.854775807s"),
            (i64::MIN, "-2562047h47m16.854775808s"),
        ] {
            assert_eq!(format(nanos), text);
        }
    }

    proptest! {
        #[test]
        fn every_duration_round_trips_through_its_text(nanos in any::<i64>(), shift in 0_u32..63) {
            let nanos = nanos >> shift;
            prop_assert_eq!(parse(format(nanos).as_bytes()).ok(), Some(nanos));
        }

        #[test]
        fn parsing_any_text_does_not_panic(text in "[-+]?[0-9.hmsnu]{0,20}") {
            let _ = parse(text.as_bytes());
        }
    }
}
