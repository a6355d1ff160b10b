//! Sizes and durations as people write them in a configuration, a flag or metadata
//! (docs/values.md).
//!
//! Durations in the protocol, such as `Nats-TTL`, use [`crate::compat::duration`] instead, because
//! every server of a mixed cluster must read them alike.

use crate::compat::duration::{self, DurationError, SECOND};

/// The meaning of a unit that is a single letter, as in `1G`.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Letter {
    /// A power of 1,000.
    Decimal,
    /// A power of 1,024. The Go server reads a quoted size in a configuration this way.
    Binary,
}

/// The reason why a text is not a size.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub enum SizeError {
    /// The number or the unit is malformed.
    #[error("write a size like 4096, 512KB or 1.5GiB")]
    Malformed,
    /// The size does not fit into 63 bits.
    #[error("the size is too large")]
    TooLarge,
}

/// Later digits of a fraction are worth less than two bytes, even of an exbibyte.
const MAX_FRACTION_DIGITS: usize = 18;

/// Parses a size such as `4096`, `2 MB` or `1.5Gi`. A fraction of a byte is dropped.
///
/// # Errors
/// The text is not a size, or the size is too large.
pub fn size(text: &str, letter: Letter) -> Result<i64, SizeError> {
    let text = text.trim();
    let number = text.trim_end_matches(|c: char| c.is_ascii_alphabetic());
    let unit = text.strip_prefix(number).unwrap_or_default();
    let scale = size_scale(unit, letter).ok_or(SizeError::Malformed)?;

    let number = number.trim_end();
    let unsigned = number.strip_prefix(['-', '+']).unwrap_or(number);
    let (whole, fraction) = match unsigned.split_once('.') {
        // Without a unit, `1.000` may be a thousand.
        Some(_) if scale == 1 => return Err(SizeError::Malformed),
        Some(parts) => parts,
        None => (unsigned, "0"),
    };
    let is_digits = |text: &str| !text.is_empty() && text.bytes().all(|b| b.is_ascii_digit());
    if !is_digits(whole) || !is_digits(fraction) {
        return Err(SizeError::Malformed);
    }

    let whole: u64 = whole.parse().map_err(|_| SizeError::TooLarge)?;
    let digits = fraction.bytes().take(MAX_FRACTION_DIGITS);
    let (numerator, denominator) =
        digits.fold((0, 1), |(n, d), digit| (n * 10 + i128::from(digit - b'0'), d * 10));
    let bytes = i128::from(whole) * scale + numerator * scale / denominator;
    let signed = if number.starts_with('-') { -bytes } else { bytes };
    signed.try_into().map_err(|_| SizeError::TooLarge)
}

fn size_scale(unit: &str, letter: Letter) -> Option<i128> {
    let unit = unit.to_ascii_lowercase();
    if matches!(unit.as_str(), "" | "b") {
        return Some(1);
    }
    let (prefix, rest) = unit.split_at_checked(1)?;
    let power = u32::try_from("kmgtpe".find(prefix)?).ok()? + 1;
    let base: i128 = match (rest, letter) {
        ("", Letter::Decimal) => 1000,
        ("" | "b" | "i" | "ib", _) => 1024,
        _ => return None,
    };
    Some(base.pow(power))
}

/// Parses a duration such as `1h30m`, `2w` or `90 seconds` into nanoseconds. A day has 24 hours.
///
/// # Errors
/// The text is not a duration, or the duration does not fit into 64 bits.
pub fn duration(text: &str) -> Result<i64, DurationError<'_>> {
    duration::parse_with(text.trim().as_bytes(), duration_scale)
}

fn duration_scale(unit: &[u8]) -> Option<u64> {
    let seconds = match unit.trim_ascii() {
        b"sec" | b"second" | b"seconds" => 1,
        b"min" | b"minute" | b"minutes" => 60,
        b"hour" | b"hours" => 3_600,
        b"d" | b"day" | b"days" => 86_400,
        b"w" | b"week" | b"weeks" => 7 * 86_400,
        other => return duration::scale_of(other),
    };
    Some(seconds * SECOND)
}

/// Returns whether `word` is the unit of a size or of a duration.
#[must_use]
pub fn is_unit(word: &str) -> bool {
    !word.is_empty()
        && (size_scale(word, Letter::Decimal).is_some()
            || duration_scale(word.as_bytes()).is_some())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_single_letter_depends_on_the_context() {
        for (text, decimal, binary) in [
            ("1G", 1_000_000_000, 1 << 30),
            ("1.5 k", 1_500, 1_536),
            ("1.5Gi", 3 << 29, 3 << 29),
            (" 2 MB ", 2 << 20, 2 << 20),
            ("0.1KiB", 102, 102),
            ("512B", 512, 512),
            ("-1", -1, -1),
            ("+7EB", 7 << 60, 7 << 60),
        ] {
            assert_eq!(size(text, Letter::Decimal), Ok(decimal), "{text}");
            assert_eq!(size(text, Letter::Binary), Ok(binary), "{text}");
        }
    }

    #[test]
    fn ambiguous_and_oversized_sizes_are_refused() {
        for text in ["", "MB", "1,5GB", "1.000", "1 000", "1.GB", ".5GB", "1Gbit", "--1", "1e3"] {
            assert_eq!(size(text, Letter::Decimal), Err(SizeError::Malformed), "{text}");
        }
        for text in ["8EB", "18446744073709551615EB", "99999999999999999999"] {
            assert_eq!(size(text, Letter::Decimal), Err(SizeError::TooLarge), "{text}");
        }
    }

    #[test]
    fn durations_have_days_weeks_and_blanks() {
        for (text, seconds) in
            [("1d", 86_400), ("2w", 1_209_600), ("1.5d", 129_600), ("1h 30 min", 5_400), ("0", 0)]
        {
            assert_eq!(duration(text), Ok(seconds * 1_000_000_000), "{text}");
        }
        for text in ["", "5", "1 2s", "1M", "1y", "1,5h", "99999w"] {
            assert!(duration(text).is_err(), "{text}");
        }
    }
}
