//! Textual forms the configuration shares with the Go server: quoting, durations, numbers and
//! system error texts.
//!
//! Operators' tools match on these texts, so they are defined in one place and covered by table
//! tests.

use parser::compat::duration::{self, DurationError, GoDuration};
pub use parser::compat::quote::quote;
use parser::compat::quote::write_escaped_char;
use std::fmt;
use std::io;
use std::time::Duration;

/// A list of texts, each quoted, in square brackets and separated by spaces.
#[must_use]
pub fn quote_list<S: AsRef<str>>(texts: impl IntoIterator<Item = S>) -> String {
    let quoted: Vec<String> = texts.into_iter().map(|t| quote(t.as_ref())).collect();
    format!("[{}]", quoted.join(" "))
}

/// Formats a character in single quotes, which is how error texts quote an integer.
#[must_use]
pub(crate) fn quote_char(c: char) -> String {
    let mut out = String::from("'");
    // Writing to a String cannot fail.
    let _ = write_escaped_char(&mut out, c, '\'');
    out.push('\'');
    out
}

/// A signed duration in nanoseconds, as configured and before validation. Negative values are legal
/// in some places and errors in others.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct SignedDuration(i64);

impl SignedDuration {
    /// A duration of zero.
    pub const ZERO: SignedDuration = SignedDuration(0);

    /// From whole seconds, saturating.
    #[must_use]
    pub const fn from_secs(seconds: i64) -> SignedDuration {
        SignedDuration(seconds.saturating_mul(1_000_000_000))
    }

    /// From nanoseconds.
    #[must_use]
    pub const fn from_nanos(nanos: i64) -> SignedDuration {
        SignedDuration(nanos)
    }

    /// Nanoseconds.
    #[must_use]
    pub const fn as_nanos(self) -> i64 {
        self.0
    }

    /// Whether the duration is below zero.
    #[must_use]
    pub const fn is_negative(self) -> bool {
        self.0 < 0
    }

    /// Returns the duration, or zero if it is negative.
    #[must_use]
    pub fn clamp_to_zero(self) -> Duration {
        Duration::from_nanos(u64::try_from(self.0).unwrap_or(0))
    }
}

impl From<Duration> for SignedDuration {
    fn from(d: Duration) -> SignedDuration {
        SignedDuration(i64::try_from(d.as_nanos()).unwrap_or(i64::MAX))
    }
}

impl fmt::Display for SignedDuration {
    /// `2m0s`, `1.5s`, `50ms`, `-3ns`, `0s`.
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&duration::format(self.0))
    }
}

/// A duration as operators read and write it: `2m0s`, `50ms`.
#[must_use]
pub fn duration(d: Duration) -> String {
    GoDuration(d).to_string()
}

/// Parses a duration, as [`parser::units::duration`] does.
///
/// # Errors
/// The text is not a duration, or the duration is too long.
pub fn parse_duration(text: &str) -> Result<SignedDuration, DurationError<'_>> {
    parser::units::duration(text).map(SignedDuration)
}

/// Converts floating point seconds to a duration. Negative values become zero, and values that are
/// too large become the maximum signed duration.
#[must_use]
pub fn seconds(value: f64) -> Duration {
    let limit = Duration::from_nanos(i64::MAX.unsigned_abs());
    if value.is_nan() || value <= 0.0 {
        return Duration::ZERO;
    }
    Duration::try_from_secs_f64(value).map_or(limit, |d| d.min(limit))
}

/// A floating point number in its shortest form, with an exponent for very large and very small
/// numbers (below 1e-4 and from 1e21 on).
#[must_use]
pub fn float(value: f64) -> String {
    let magnitude = value.abs();
    if magnitude != 0.0 && !(1e-4..1e21).contains(&magnitude) {
        let text = format!("{value:e}");
        if let Some((mantissa, exponent)) = text.split_once('e') {
            let (sign, digits) = match exponent.strip_prefix('-') {
                Some(digits) => ('-', digits),
                None => ('+', exponent),
            };
            return format!("{mantissa}e{sign}{digits:0>2}");
        }
        return text;
    }
    format!("{value}")
}

/// Parses a decimal integer the way configured sizes and percentages are read. `function` is the
/// name that begins the error text.
///
/// # Errors
/// `strconv.<function>: parsing "<text>": invalid syntax` or `… value out of range`.
pub(crate) fn parse_integer(function: &str, text: &str) -> Result<i64, String> {
    let digits = text.strip_prefix(['-', '+']).unwrap_or(text);
    let reason = if digits.is_empty() || !digits.bytes().all(|b| b.is_ascii_digit()) {
        "invalid syntax"
    } else {
        match text.parse::<i64>() {
            Ok(value) => return Ok(value),
            Err(_) => "value out of range",
        }
    };
    Err(format!("strconv.{function}: parsing {}: {reason}", quote(text)))
}

/// The text of a system error without the decoration of the standard library: `no such file or
/// directory`.
#[must_use]
pub(crate) fn system_error(error: &io::Error) -> String {
    let text = error.to_string();
    let text = match text.find(" (os error ") {
        Some(end) => text.get(..end).unwrap_or(&text),
        None => &text,
    };
    text.to_lowercase()
}

/// The directory part of a path, cleaned: `.` when there is none.
#[must_use]
pub(crate) fn directory_of(path: &str) -> String {
    match path.rfind('/') {
        Some(end) => clean_path(path.get(..=end).unwrap_or("/")),
        None => String::from("."),
    }
}

/// Joins two paths with a slash and cleans the result. The second path is appended even if it is
/// absolute.
#[must_use]
pub(crate) fn join_path(first: &str, second: &str) -> String {
    match (first.is_empty(), second.is_empty()) {
        (true, true) => String::new(),
        (true, false) => clean_path(second),
        (false, true) => clean_path(first),
        (false, false) => clean_path(&format!("{first}/{second}")),
    }
}

/// Returns the shortest lexically equivalent path: without empty or `.` elements, and with `..`
/// resolved where possible. An empty result becomes `.`.
#[must_use]
pub fn clean_path(path: &str) -> String {
    let rooted = path.starts_with('/');
    let mut parts: Vec<&str> = Vec::new();
    for part in path.split('/') {
        match part {
            "" | "." => {}
            ".." => match parts.last() {
                Some(&last) if last != ".." => {
                    parts.pop();
                }
                _ if rooted => {}
                _ => parts.push(part),
            },
            _ => parts.push(part),
        }
    }

    let joined = parts.join("/");
    match (rooted, joined.is_empty()) {
        (true, _) => format!("/{joined}"),
        (false, true) => String::from("."),
        (false, false) => joined,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn quoting_escapes_special_and_unprintable_characters() {
        for (text, quoted) in [
            ("", r#""""#),
            ("a b", r#""a b""#),
            ("\"\\", r#""\"\\""#),
            ("\u{7}\u{8}\u{c}\n\r\t\u{b}", r#""\a\b\f\n\r\t\v""#),
            ("\u{1}\u{7f}", r#""\x01\x7f""#),
            ("é☃", r#""é☃""#),
            ("e\u{301}", "\"e\u{301}\""),
            ("\u{a0}\u{ad}\u{2028}", r#""\u00a0\u00ad\u2028""#),
            ("\u{e0001}", r#""\U000e0001""#),
        ] {
            assert_eq!(quote(text), quoted, "{text:?}");
        }
        assert_eq!(quote_list(["a", "b c"]), r#"["a" "b c"]"#);
        assert_eq!(quote_char('\''), r"'\''");
        assert_eq!(quote_char('\x05'), r"'\x05'");
    }

    #[test]
    fn durations_print_in_their_shortest_form() {
        for (nanos, text) in [
            (0, "0s"),
            (1, "1ns"),
            (1_100, "1.1µs"),
            (2_200_000, "2.2ms"),
            (50_000_000, "50ms"),
            (3_300_000_000, "3.3s"),
            (120_000_000_000, "2m0s"),
            (3_600_000_000_000, "1h0m0s"),
            (3_661_001_000_000, "1h1m1.001s"),
            (-30_000_000_000, "-30s"),
            (i64::MAX, "2562047h47m16.854775807s"),
            (i64::MIN, "-2562047h47m16.854775808s"),
        ] {
            assert_eq!(SignedDuration(nanos).to_string(), text);
            if text != "1.1µs" {
                assert_eq!(parse_duration(text), Ok(SignedDuration(nanos)), "{text}");
            }
        }
    }

    #[test]
    fn durations_are_parsed_by_unit() {
        for (text, nanos) in [
            ("0", 0),
            ("-0", 0),
            ("+5s", 5_000_000_000),
            (".5s", 500_000_000),
            ("1.s", 1_000_000_000),
            ("1h2m3s4ms5us6ns", 3_723_004_005_006),
            ("1.5h", 5_400_000_000_000),
            ("5µs", 5_000),
            ("5μs", 5_000),
            ("-2m", -120_000_000_000),
            ("0.3333333333333333333h", 1_200_000_000_000),
        ] {
            assert_eq!(parse_duration(text), Ok(SignedDuration(nanos)), "{text}");
        }
        for (text, error) in [
            ("", r#"time: invalid duration """#),
            ("-", r#"time: invalid duration "-""#),
            ("s", r#"time: invalid duration "s""#),
            (".s", r#"time: invalid duration ".s""#),
            ("3000000h", r#"time: invalid duration "3000000h""#),
            ("9223372036854775808ns", r#"time: invalid duration "9223372036854775808ns""#),
            ("10", r#"time: missing unit in duration "10""#),
            ("1y", r#"time: unknown unit "y" in duration "1y""#),
            ("1é", r#"time: unknown unit "\xc3\xa9" in duration "1\xc3\xa9""#),
        ] {
            assert_eq!(parse_duration(text).unwrap_err().to_string(), error, "{text}");
        }
    }

    #[test]
    fn floats_use_an_exponent_only_if_very_large_or_very_small() {
        for (value, text, json) in [
            (0.5, "0.5", "0.5"),
            (61.0, "61", "61"),
            (0.00001, "1e-05", "0.00001"),
            (0.000_000_1, "1e-07", "1e-7"),
            (1e21, "1e+21", "1e+21"),
            (1e20, "100000000000000000000", "100000000000000000000"),
        ] {
            assert_eq!(float(value), text);
            assert_eq!(parser::compat::json_write::to_vec(&value).expect("JSON"), json.as_bytes());
        }
    }

    #[test]
    fn integer_parse_errors_name_the_function_and_the_reason() {
        assert_eq!(parse_integer("Atoi", "-12"), Ok(-12));
        assert_eq!(
            parse_integer("Atoi", "1x"),
            Err(r#"strconv.Atoi: parsing "1x": invalid syntax"#.to_owned())
        );
        assert_eq!(
            parse_integer("ParseInt", "99999999999999999999"),
            Err(r#"strconv.ParseInt: parsing "99999999999999999999": value out of range"#
                .to_owned())
        );
    }

    #[test]
    fn paths_are_joined_below_the_directory_of_the_file() {
        assert_eq!(directory_of("a.conf"), ".");
        assert_eq!(directory_of("./x/a.conf"), "x");
        assert_eq!(directory_of("/a.conf"), "/");
        assert_eq!(directory_of(""), ".");
        assert_eq!(join_path(".", "./b.conf"), "b.conf");
        assert_eq!(join_path("x", "/etc/b.conf"), "x/etc/b.conf");
        assert_eq!(join_path("x/y", "../b.conf"), "x/b.conf");
        assert_eq!(clean_path("/../a//b/./c/"), "/a/b/c");
        assert_eq!(clean_path("../../a"), "../../a");
    }

    #[test]
    fn system_error_texts_omit_the_error_number() {
        let error = io::Error::from_raw_os_error(libc::ENOENT);
        assert_eq!(system_error(&error), "no such file or directory");
    }

    #[test]
    fn float_seconds_never_overflow() {
        assert_eq!(seconds(0.5), Duration::from_millis(500));
        assert_eq!(seconds(-1.0), Duration::ZERO);
        assert_eq!(seconds(f64::NAN), Duration::ZERO);
        assert_eq!(seconds(1e300), Duration::from_nanos(i64::MAX.unsigned_abs()));
    }
}
