//! Sizes and durations in a configuration. The type of the key decides what a unit means: `2m` is
//! two minutes or two million. `parser::units` has the spellings; this module adds the Go server's
//! error texts, and reports the spellings that the Go server does not share.

use super::lang::{Kind, Value};
use super::load::{Loader, integer, string};
use super::report::Diagnostic;
use super::text::{self, SignedDuration};
use parser::units::{self, Letter, SizeError};
use std::time::Duration;

/// The reason why a value is not a number of seconds.
#[derive(Debug, thiserror::Error)]
pub(super) enum SecondsError {
    /// It is neither a number nor a string.
    #[error("wrong type")]
    WrongType,
    /// The value is a string, but not a duration.
    #[error("{0}")]
    Malformed(String),
}

/// Returns whether a value is a string, or a number such as `2m` whose suffix reads as a duration's
/// unit.
pub(super) fn has_time_unit(value: &Value) -> bool {
    let suffix = value.written.as_deref().and_then(<[u8]>::last);
    matches!((&value.kind, suffix), (Kind::String(_), _) | (Kind::Integer(_), Some(b'm' | b'M')))
}

/// Returns whether the Go server reads this text as a size, in the keys that take a text.
fn is_go_size(text: &str) -> bool {
    text.strip_suffix(['K', 'M', 'G', 'T']).is_some_and(|digits| digits.parse::<i64>().is_ok())
}

fn size_of_text(value: &Value, text: &str) -> Result<i64, SizeError> {
    let is_binary = value.spelling.is_quoted || is_go_size(text);
    units::size(text, if is_binary { Letter::Binary } else { Letter::Decimal })
}

impl Loader<'_> {
    /// A size in bytes, for a key in which the Go server takes only a number.
    pub(super) fn size(&mut self, value: &Value) -> Result<i64, Diagnostic> {
        let Some(text) = value.as_text() else { return integer(value) };
        let bytes = size_of_text(value, &text).map_err(|error| {
            Diagnostic::wrong_type(value, "int64").with_hint(Some(size_hint(error)))
        })?;
        self.report
            .extensions
            .push(Diagnostic::at(value, format!("the size {text:?}; write {bytes}")));
        Ok(bytes)
    }

    /// A size in bytes, for a key in which the Go server also takes a text like `"4G"`.
    pub(super) fn storage_size(&mut self, field: &str, value: &Value) -> Result<i64, Diagnostic> {
        let fail = |reason: &str| Diagnostic::at(value, format!("{field} {reason}"));
        let Some(text) = value.as_text() else {
            return integer(value).map_err(|_| fail("must be int64 or string"));
        };
        let Some(suffix) = text.chars().next_back() else { return Ok(0) };

        match size_of_text(value, &text) {
            Ok(bytes) if is_go_size(&text) => Ok(bytes),
            Ok(_) => self.size(value),
            Err(error @ SizeError::TooLarge) => Err(fail(&format!("is out of range: {error}"))),
            Err(error) => {
                let digits = text.strip_suffix(suffix).unwrap_or_default();
                let reason = text::parse_integer("ParseInt", digits).err();
                let reason =
                    reason.as_deref().unwrap_or("sizes defined as strings must end in K, M, G, T");
                Err(fail(reason).with_hint(Some(size_hint(error))))
            }
        }
    }

    /// Parses a value that [has a unit](has_time_unit).
    fn parse_duration(&mut self, value: &Value) -> Result<SignedDuration, String> {
        let written = value.as_free_text().unwrap_or_default();
        let duration = text::parse_duration(&written).map_err(|error| match value.kind {
            Kind::Integer(_) => format!("{error}; write \"m\" for minutes"),
            _ => error.to_string(),
        })?;

        if let Kind::Integer(number) = value.kind {
            let text = format!(
                "{written} is {duration} here, but the number {number} to a Go server; write \"{written}\""
            );
            self.report.reinterpreted.push(Diagnostic::at(value, text));
        } else if parser::compat::duration::parse(written.as_bytes()).is_err() {
            let text = format!("the duration {written:?}; write \"{duration}\"");
            self.report.extensions.push(Diagnostic::at(value, text));
        } else if !value.spelling.is_quoted
            && written.trim_start_matches(|c: char| c.is_ascii_digit()).starts_with('.')
        {
            let text = format!("the duration {written} without quotes");
            self.report.extensions.push(Diagnostic::at(value, text));
        }
        Ok(duration)
    }

    /// A duration that must have a unit. The inner error is that of a malformed duration.
    pub(super) fn duration_text(
        &mut self,
        value: &Value,
    ) -> Result<Result<SignedDuration, String>, Diagnostic> {
        if !has_time_unit(value) {
            string(value)?;
        }
        Ok(self.parse_duration(value))
    }

    /// Reads a time in seconds, given as a number or a duration. The error describes the problem
    /// but does not name the block.
    #[expect(clippy::cast_precision_loss)]
    pub(super) fn seconds(&mut self, value: &Value) -> Result<f64, SecondsError> {
        if has_time_unit(value) {
            let duration = self.parse_duration(value).map_err(SecondsError::Malformed)?;
            return Ok(duration.as_nanos() as f64 / 1e9);
        }
        match value.kind {
            Kind::Integer(number) => Ok(number as f64),
            Kind::Float(number) => Ok(number),
            _ => Err(SecondsError::WrongType),
        }
    }

    /// A duration; a bare number counts seconds and gets a warning.
    pub(super) fn signed_duration(
        &mut self,
        field: &str,
        value: &Value,
    ) -> Result<SignedDuration, Diagnostic> {
        if has_time_unit(value) {
            let parsed = self.parse_duration(value);
            let parsed = parsed.map_err(|error| format!("error parsing {field}: {error}"));
            return Ok(self.ok_at(value, parsed).unwrap_or_default());
        }
        self.warn_invalid_use(field, value, &format!("{field} should be converted to a duration"));
        integer(value).map(SignedDuration::from_secs)
    }

    /// Reads a duration; a negative duration becomes zero. A bare number is taken as seconds and
    /// causes a warning.
    pub(super) fn duration(&mut self, field: &str, value: &Value) -> Result<Duration, Diagnostic> {
        self.signed_duration(field, value).map(SignedDuration::clamp_to_zero)
    }

    /// Reads `timeout` of an authorization block, with a warning if it looks like a mistake.
    pub(super) fn auth_timeout(
        &mut self,
        block: &str,
        key: &str,
        value: &Value,
    ) -> Result<Duration, Diagnostic> {
        let timeout = self.seconds(value).map_err(|error| {
            Diagnostic::at(value, format!("error parsing {block} config, 'timeout' {error}"))
        })?;

        if timeout > 60.0 {
            let written = value.as_free_text().unwrap_or_default();
            let mut reason = format!(
                "timeout of {written} ({timeout:.6} seconds) is high, consider keeping it under 60 \
                 seconds"
            );
            if !has_time_unit(value) {
                reason +=
                    ". possibly caused by unquoted duration; use '1m' instead of 1m, for example";
            }
            self.warn_invalid_use(key, value, &reason);
        }
        Ok(text::seconds(timeout))
    }

    /// Reads `timeout` of the authorization block of WebSocket or MQTT, where the Go server takes
    /// any value that is not a number for one second.
    pub(super) fn listener_auth_timeout(&mut self, key: &str, value: &Value) -> Duration {
        let timeout = self.seconds(value).map(text::seconds).unwrap_or_else(|error| {
            self.warn_invalid_use(key, value, &format!("{error}; using 1s"));
            Duration::from_secs(1)
        });
        if value.as_text().is_some() && timeout != Duration::from_secs(1) {
            let text = "a Go server takes this timeout for 1s; write a number of seconds";
            self.report.reinterpreted.push(Diagnostic::at(value, text));
        }
        timeout
    }
}

fn size_hint(error: SizeError) -> String {
    format!("A size belongs here: {error}")
}
