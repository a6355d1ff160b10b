//! Helpers that all blocks use to convert a table of values to options.
//!
//! Each block of the configuration has a function that walks its table and fills its options. The
//! function reports an error and continues with the next key. A value of the wrong type ends the
//! block, by returning the error with `?`. Keys are visited in file order, which makes the result
//! deterministic.

use super::claims::ClaimsDecoder;
use super::environment::Environment;
use super::hints;
use super::lang::{Kind, Novelty, Position, Table, Value};
use super::literal::{EmptyVariables, url_text};
use super::options::compression::{CompressionMode, CompressionOptions};
use super::options::listen::{Port, WriteTimeout};
use super::options::tls::TlsOptions;
use super::options::tls::parse::TlsUse;
use super::report::{Diagnostic, Report};
use super::text::{self, quote};
use super::url::{Url, split_host_port};
use std::collections::HashSet;
use std::time::Duration;

/// The context for loading a configuration, and the diagnostics that loading produces.
pub(super) struct Loader<'e> {
    pub environment: &'e dyn Environment,
    pub claims: &'e dyn ClaimsDecoder,
    pub report: Report,
    pub empty_variables: EmptyVariables,
}

/// The text of a string value.
pub(super) fn string(value: &Value) -> Result<String, Diagnostic> {
    value.as_text().map(Into::into).ok_or_else(|| Diagnostic::wrong_type(value, "string"))
}

/// Returns the text of a string, or the source text of a number, boolean or time.
pub(super) fn any_text(value: &Value) -> Result<String, Diagnostic> {
    value.as_free_text().map(Into::into).ok_or_else(|| Diagnostic::wrong_type(value, "string"))
}

/// A boolean value.
pub(super) fn boolean(value: &Value) -> Result<bool, Diagnostic> {
    match value.kind {
        Kind::Bool(on) => Ok(on),
        _ => Err(Diagnostic::wrong_type(value, "bool")),
    }
}

/// A whole number.
pub(super) fn integer(value: &Value) -> Result<i64, Diagnostic> {
    match value.kind {
        Kind::Integer(number) => Ok(number),
        _ => Err(Diagnostic::wrong_type(value, "int64")),
    }
}

/// A whole number cut to 32 bits.
pub(super) fn integer32(value: &Value) -> Result<i32, Diagnostic> {
    let number = integer(value)?;
    let cut = number.clamp(i64::from(i32::MIN), i64::from(i32::MAX));
    Ok(i32::try_from(cut).unwrap_or_default())
}

/// A port number.
pub(super) fn port(value: &Value) -> Result<Port, Diagnostic> {
    integer(value).map(Port::new)
}

/// The values of an array.
pub(super) fn array(value: &Value) -> Result<&[Value], Diagnostic> {
    value.as_array().ok_or_else(|| Diagnostic::wrong_type(value, "[]interface {}"))
}

/// A table.
pub(super) fn table(value: &Value) -> Result<&Table, Diagnostic> {
    value.as_table().ok_or_else(|| Diagnostic::wrong_type(value, "map[string]interface {}"))
}

/// Returns the table, or an error with the block's own `expected` text.
pub(super) fn table_or<'v>(value: &'v Value, expected: &str) -> Result<&'v Table, Diagnostic> {
    value.as_table().ok_or_else(|| Diagnostic::got_type(value, expected))
}

/// The port or address of a listener: a port, or `host:port`.
pub(super) fn listen_address(value: &Value) -> Result<(String, Port), String> {
    if let Kind::Integer(number) = value.kind {
        return Ok((String::new(), Port::new(number)));
    }
    let Some(address) = value.as_text() else {
        return Err(format!("expected port or host:port, got {}", value.type_name()));
    };
    let (host, port) = split_host_port(&address)
        .map_err(|_| format!("could not parse address string {}", quote(&address)))?;
    let number = text::parse_integer("Atoi", port)
        .map_err(|_| format!("could not parse port {}", quote(port)))?;
    Ok((host.to_owned(), Port::new(number)))
}

impl Loader<'_> {
    pub(super) fn error(&mut self, value: &Value, text: impl Into<String>) {
        self.report.errors.push(Diagnostic::at(value, text));
    }

    pub(super) fn refuse(&mut self, error: Diagnostic) {
        self.report.errors.push(error);
    }

    pub(super) fn warning(&mut self, value: &Value, text: impl Into<String>) {
        self.report.warnings.push(Diagnostic::at(value, text));
    }

    /// Declares that the Go server does not know `key`, so that `--migrate` names it. Returns
    /// `value`.
    pub(super) fn extension<'v>(&mut self, key: &str, value: &'v Value) -> &'v Value {
        self.report.extensions.push(Diagnostic::at(value, format!("`{key}`")));
        value
    }

    /// Declares a form of the language that the Go server does not have, for `--migrate`.
    pub(super) fn novelty(&mut self, novelty: Novelty, position: Option<Position>) {
        let Report { extensions, reinterpreted, .. } = &mut self.report;
        let (list, text) = match novelty {
            Novelty::ByteOrderMark => {
                (reinterpreted, "a Go server takes a byte order mark for a part of the first key")
            }
            Novelty::EscapeInKey => (reinterpreted, "a Go server does not decode escapes in a key"),
            Novelty::BracketAfterKey => (extensions, "a key without a blank before its bracket"),
            Novelty::BlankBeforeUnit => (extensions, "a blank between a number and its unit"),
            Novelty::EscapeInValue => (extensions, "the escapes `\\u` and `\\/`"),
            Novelty::AbsoluteInclude => (extensions, "an absolute path after `include`"),
        };
        list.push(Diagnostic::placed(position, text));
    }

    /// Returns the text of a name, a password or another free-form value. Unlike the Go server,
    /// this server needs no quotes around text that looks like another type.
    pub(super) fn free_text(&mut self, value: &Value) -> Result<String, Diagnostic> {
        if value.written.is_some() {
            self.report.extensions.push(Diagnostic::at(value, "this value without quotes"));
        }
        any_text(value)
    }

    /// Warns about the use of a field.
    pub(super) fn warn_invalid_use(&mut self, field: &str, value: &Value, reason: &str) {
        self.warning(value, format!("invalid use of field {}: {reason}", quote(field)));
    }

    /// Reports an unknown key, unless it defines a variable that is in use.
    pub(super) fn unknown(&mut self, key: &str, value: &Value) {
        self.unknown_as(key, value, format!("unknown field {}", quote(key)));
    }

    /// Reports an unknown key with the error `text`, unless it defines a variable that is in use.
    pub(super) fn unknown_as(&mut self, key: &str, value: &Value, text: String) {
        if !value.used_as_variable {
            let hint = hints::unknown_field(key);
            self.report.errors.push(Diagnostic::at(value, text).with_hint(hint));
        }
    }

    /// The value, or `None` after reporting the error.
    pub(super) fn ok<T>(&mut self, result: Result<T, Diagnostic>) -> Option<T> {
        result.map_err(|error| self.refuse(error)).ok()
    }

    /// The value, or `None` after reporting the error at `value`.
    pub(super) fn ok_at<T>(&mut self, value: &Value, result: Result<T, String>) -> Option<T> {
        self.ok(result.map_err(|text| Diagnostic::at(value, text)))
    }

    /// Sets host and port from a listener's address.
    pub(super) fn listen(&mut self, value: &Value, host: &mut String, port: &mut Port) {
        if let Some((new_host, new_port)) = self.ok_at(value, listen_address(value)) {
            *host = new_host;
            *port = new_port;
        }
    }

    /// Sets the TLS options of a listener or link, and the limit for its handshake.
    pub(super) fn tls(
        &mut self,
        value: &Value,
        purpose: TlsUse,
        tls: &mut Option<TlsOptions>,
        timeout: &mut Duration,
    ) {
        let loaded = TlsOptions::load(self, value, purpose);
        if let Some(loaded) = self.ok(loaded) {
            *timeout = loaded.timeout;
            *tls = Some(loaded);
        }
    }

    pub(super) fn write_timeout(&mut self, value: &Value) -> Result<WriteTimeout, Diagnostic> {
        Ok(match string(value)?.as_str() {
            "default" => WriteTimeout::Default,
            "close" => WriteTimeout::Close,
            "retry" => WriteTimeout::Retry,
            _ => {
                self.error(value, "write_timeout must be 'default', 'close' or 'retry'");
                WriteTimeout::Default
            }
        })
    }

    /// Reads a string or an array of strings. Anything else is reported, and gives `None`.
    pub(super) fn string_array(&mut self, field: &str, value: &Value) -> Option<Vec<String>> {
        if let Some(text) = value.as_text() {
            return Some(vec![text.into()]);
        }
        let Some(items) = value.as_array() else {
            self.refuse(Diagnostic::unsupported(value, field));
            return None;
        };

        let mut texts = Vec::with_capacity(items.len());
        for item in items {
            match item.as_text() {
                Some(text) => texts.push(text.into()),
                None => {
                    let text = format!("error parsing {field}: unsupported type in array");
                    self.error(item, format!("{text} {}", item.type_name()));
                }
            }
        }
        Some(texts)
    }

    /// Reads a string or an array of strings. Stops with an error at the first element that is not
    /// a string or that comes from an environment variable.
    pub(super) fn leading_strings(&mut self, field: &str, value: &Value) -> Vec<String> {
        let Some(items) = value.as_array() else {
            return self.string_array(field, value).unwrap_or_default();
        };

        let mut texts = Vec::new();
        for item in items {
            // The error names the element's real type only if the element comes from an environment
            // variable. Otherwise it names `*conf.token`, the Go server's wrapper type for values.
            let found = match (item.as_text(), &item.position) {
                (Some(text), Some(_)) => {
                    texts.push(text.into());
                    continue;
                }
                (None, Some(_)) => "*conf.token where string is expected",
                (_, None) => item.type_name(),
            };
            self.error(value, format!("error parsing {field}: unsupported type {found}"));
            break;
        }
        texts
    }

    /// A list of URLs without duplicates. `None` if any was refused.
    pub(super) fn urls(&mut self, kind: &str, items: &[Value]) -> Option<Vec<Url>> {
        let mut urls = Vec::with_capacity(items.len());
        let mut seen = HashSet::new();
        let mut complete = true;
        for item in items {
            let text = self.ok(url_text(item))?;
            if !seen.insert(text.clone()) {
                self.warn_invalid_use(&text, item, &format!("Duplicate {kind} entry detected"));
                continue;
            }
            match self.ok_at(item, url(kind, &text)) {
                Some(url) => urls.push(url),
                None => complete = false,
            }
        }
        complete.then_some(urls)
    }

    /// Reads `compression`. `on` is the mode that `true` stands for.
    pub(super) fn compression(
        &mut self,
        options: &mut CompressionOptions,
        on: CompressionMode,
        key: &str,
        value: &Value,
    ) -> Result<(), Diagnostic> {
        match &value.kind {
            Kind::String(_) => options.mode = CompressionMode::Named(string(value)?),
            Kind::Bool(true) => options.mode = on,
            Kind::Bool(false) => options.mode = CompressionMode::Off,
            Kind::Table(fields) => {
                for (key, value) in fields.iter() {
                    match key.to_lowercase().as_str() {
                        "mode" => options.mode = CompressionMode::Named(string(value)?),
                        "rtt_thresholds" | "thresholds" | "rtts" | "rtt" => {
                            for item in array(value)? {
                                let threshold = self
                                    .duration_text(item)?
                                    .map_err(|error| Diagnostic::at(value, error))?;
                                options.rtt_thresholds.push(threshold);
                            }
                        }
                        _ if value.used_as_variable => {}
                        _ => {
                            let text = format!("unknown field {}", quote(key));
                            return Err(Diagnostic::at(value, text));
                        }
                    }
                }
            }
            _ => {
                let expected = format!("field {} should be a boolean or a structure", quote(key));
                return Err(Diagnostic::got_type(value, &expected));
            }
        }
        Ok(())
    }
}

/// Parses one URL of a list of that kind.
pub(super) fn url(kind: &str, text: &str) -> Result<Url, String> {
    let text = text.trim();
    Url::parse(text).map_err(|_| format!("error parsing {kind} url [{}]", quote(text)))
}
