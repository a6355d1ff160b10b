//! Reading a `tls {}` block. The first error ends the block.

use super::{CertificatePair, CipherSuite, Curve, OcspPeerOptions, TlsOptions, TlsVersion, files};
use crate::config::hints;
use crate::config::lang::{Kind, Table, Value};
use crate::config::literal::{check_not_empty, path};
use crate::config::load::{Loader, array, boolean, integer, string, table};
use crate::config::options::defaults;
use crate::config::quantity::{SecondsError, has_time_unit};
use crate::config::report::Diagnostic;
use crate::config::text::{self, quote};
use std::fmt::Display;

/// The kind of connection that a TLS block configures.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(in crate::config) enum TlsUse {
    /// A listener for clients or leafnodes, or connections to servers.
    Plain,
    /// Routes and gateways: both sides always verify each other.
    Peers,
}

impl TlsOptions {
    /// Reads the block and the files it names.
    pub(in crate::config) fn load(
        loader: &mut Loader<'_>,
        value: &Value,
        purpose: TlsUse,
    ) -> Result<TlsOptions, Diagnostic> {
        let mut options = TlsOptions::parse(loader, value, purpose)?;
        files::read(loader.environment, &mut options)
            .map_err(|error| Diagnostic::at(value, error.to_string()))?;
        if purpose == TlsUse::Peers {
            options.verify = true;
        }
        Ok(options)
    }

    fn parse(
        loader: &mut Loader<'_>,
        block: &Value,
        purpose: TlsUse,
    ) -> Result<TlsOptions, Diagnostic> {
        let mut options = TlsOptions::default();
        let mut ca_file = None;
        let fail = |value: &Value, text: String| Err(Diagnostic::at(value, text));
        for (key, value) in table(block)?.iter() {
            let name = key.to_lowercase();
            match name.as_str() {
                "cert_file" => options.cert_file = file_name(&name, value)?,
                "key_file" => options.key_file = file_name(&name, value)?,
                "ca_file" => {
                    options.ca_file = file_name(&name, value)?;
                    ca_file = Some(value);
                }
                "insecure" => options.insecure = switch(&name, value)?,
                "verify" => match value.kind {
                    Kind::Bool(on) => options.verify |= on,
                    _ if value
                        .as_text()
                        .is_some_and(|text| text.eq_ignore_ascii_case("optional")) =>
                    {
                        options.verify_optional = true;
                    }
                    _ => {
                        let text = "expected 'verify' to be a boolean or 'optional'";
                        return Err(invalid(value, text));
                    }
                },
                "verify_and_map" => {
                    options.verify_and_map = switch(&name, value)?;
                    options.verify |= options.verify_and_map;
                }
                "verify_cert_and_check_known_urls" => {
                    options.check_known_urls = switch(&name, value)?;
                    if options.check_known_urls && purpose == TlsUse::Plain {
                        return fail(value, format!("{name} not supported in this context"));
                    }
                    options.verify |= options.check_known_urls;
                }
                "allow_insecure_cipher_suites" => {
                    options.allow_insecure_cipher_suites = switch(&name, value)?;
                }
                "cipher_suites" => {
                    options.cipher_suites = list(&name, value, |name| {
                        let suite = CipherSuite::ALL.into_iter().find(|suite| suite.name == name);
                        suite.ok_or_else(|| format!("unrecognized cipher {name}"))
                    })?;
                }
                "curve_preferences" => {
                    options.curve_preferences = list(&name, value, |name| {
                        let curve = Curve::ALL.into_iter().find(|curve| curve.name() == name);
                        curve.ok_or_else(|| format!("unrecognized curve preference {name}"))
                    })?;
                }
                "timeout" => {
                    let timeout = loader
                        .seconds(value)
                        .map_err(|e| invalid(value, format!("'timeout' {e}")))?;
                    options.timeout = text::seconds(timeout);
                }
                "connection_rate_limit" => {
                    options.connection_rate_limit = integer(value)
                        .map_err(|_| invalid(value, "'connection_rate_limit' wrong type"))?;
                }
                "pinned_certs" => pinned_certs(&mut options, value)?,
                "cert_store" => return fail(value, certificate_store(value)),
                "cert_match_by" => {
                    let by = value.as_text().unwrap_or_default().to_lowercase();
                    if by.is_empty() {
                        let text = "expected 'cert_match_by' to be a valid non-empty string";
                        return fail(value, text.to_owned());
                    }
                    if !matches!(by.as_str(), "issuer" | "subject" | "thumbprint") {
                        return fail(value, "cert match by type not implemented".to_owned());
                    }
                }
                "cert_match" => {
                    if value.as_text().is_none_or(|text| text.is_empty()) {
                        let text = "expected 'cert_match' to be a valid non-empty string";
                        return fail(value, text.to_owned());
                    }
                }
                "cert_match_skip_invalid" => {
                    if !matches!(value.kind, Kind::Bool(_)) {
                        let text = "expected 'cert_match_skip_invalid' to be a boolean";
                        return fail(value, text.to_owned());
                    }
                }
                "ca_certs_match" => {
                    let items = value.as_array().unwrap_or_default();
                    if items.iter().any(|item| item.as_text().is_none()) {
                        let text = "error parsing ca_cert_match: unsupported type *conf.token \
                                    where string is expected";
                        return fail(value, text.to_owned());
                    }
                }
                "handshake_first" | "first" | "immediate" => {
                    handshake_first(loader, &mut options, key, value)?;
                }
                "ocsp_peer" => {
                    options.ocsp_peer = Some(match &value.kind {
                        Kind::Bool(verify) => {
                            OcspPeerOptions { verify: *verify, ..OcspPeerOptions::default() }
                        }
                        // Wrap an error inside `ocsp_peer` in a second error, at the position of
                        // the `ocsp_peer` block.
                        Kind::Table(fields) => ocsp_peer(loader, fields)
                            .map_err(|error| Diagnostic::at(value, error.to_string()))?,
                        _ => {
                            let found = block.type_name();
                            return fail(
                                value,
                                format!("error parsing ocsp peer config: unsupported type {found}"),
                            );
                        }
                    });
                }
                "certs" | "certificates" => {
                    options.certificates = certificates(block, value)?;
                }
                "min_version" => options.min_version = min_version(value)?,
                _ => {
                    let error = invalid(value, format!("unknown field {}", quote(key)));
                    return Err(error.with_hint(hints::unknown_field(key)));
                }
            }
        }

        if let Some(value) = ca_file
            && (options.verify || options.verify_optional || purpose == TlsUse::Peers)
        {
            check_not_empty(value, "a certificate of any public authority would log in")?;
        }
        if options.verify_optional && options.verify {
            let text =
                "cannot combine 'verify: optional' with options requiring client certificates";
            return Err(invalid(block, text));
        }
        if !options.certificates.is_empty() && !options.cert_file.is_empty() {
            return Err(invalid(block, "cannot combine 'cert_file' option with 'certs' option"));
        }
        let insecure: Vec<&str> =
            options.cipher_suites.iter().filter(|s| s.insecure).map(|s| s.name).collect();
        if !insecure.is_empty() && !options.allow_insecure_cipher_suites {
            let text = "insecure cipher suites configured without 'allow_insecure_cipher_suites'";
            return fail(block, format!("{text} option set: {}", insecure.join(", ")));
        }

        if options.cipher_suites.is_empty() {
            options.cipher_suites = CipherSuite::defaults();
        }
        if options.curve_preferences.is_empty() {
            options.curve_preferences = Curve::ALL.to_vec();
        }
        Ok(options)
    }
}

/// An error of the block, in its usual wording.
fn invalid(value: &Value, reason: impl Display) -> Diagnostic {
    Diagnostic::at(value, format!("error parsing tls config, {reason}"))
}

fn file_name(key: &str, value: &Value) -> Result<String, Diagnostic> {
    string(value).map_err(|_| invalid(value, format!("expected '{key}' to be filename")))?;
    path(value)
}

fn switch(key: &str, value: &Value) -> Result<bool, Diagnostic> {
    boolean(value).map_err(|_| invalid(value, format!("expected '{key}' to be a boolean")))
}

/// A list of names that must not be empty.
fn list<T>(
    key: &str,
    value: &Value,
    parse: impl Fn(&str) -> Result<T, String>,
) -> Result<Vec<T>, Diagnostic> {
    let items = array(value)?;
    if items.is_empty() {
        return Err(invalid(value, format!("'{key}' cannot be empty")));
    }
    let parse = |item: &Value| parse(&string(item)?).map_err(|error| Diagnostic::at(item, error));
    items.iter().map(parse).collect()
}

fn pinned_certs(options: &mut TlsOptions, value: &Value) -> Result<(), Diagnostic> {
    const FORM: &str = "hex-encoded sha256 of DER encoded SubjectPublicKeyInfo";
    let Some(items) = value.as_array() else {
        return Err(invalid(value, format!("expected 'pinned_certs' to be a list of {FORM}")));
    };
    options.pinned_certs.clear();
    for item in items {
        let key = string(item)?.to_lowercase();
        if key.len() != 64 || !key.bytes().all(|b| b.is_ascii_hexdigit()) {
            let reason = format!("'pinned_certs' key {key} does not look like {FORM}");
            return Err(invalid(item, reason));
        }
        options.pinned_certs.insert(key);
    }
    Ok(())
}

/// Returns the error text for `cert_store`. The setting is always an error, because certificate
/// stores exist only on Windows.
fn certificate_store(value: &Value) -> String {
    let store = value.as_text().unwrap_or_default().to_lowercase();
    match store.as_str() {
        "" => "expected 'cert_store' to be a valid non-empty string",
        "windowscurrentuser" | "windowslocalmachine" => {
            "cert_store not compatible with current operating system"
        }
        _ => "cert store type not implemented",
    }
    .to_owned()
}

fn handshake_first(
    loader: &mut Loader<'_>,
    options: &mut TlsOptions,
    key: &str,
    value: &Value,
) -> Result<(), Diagnostic> {
    let fail = |text: String| Err(Diagnostic::at(value, text));
    match &value.kind {
        Kind::Bool(on) => options.handshake_first = *on,
        _ if has_time_unit(value) => {
            let written = value.as_free_text().unwrap_or_default();
            match written.to_lowercase().as_str() {
                "true" | "on" => options.handshake_first = true,
                "false" | "off" => options.handshake_first = false,
                "auto" | "auto_fallback" => {
                    options.handshake_first = true;
                    options.handshake_first_fallback = defaults::HANDSHAKE_FIRST_FALLBACK;
                }
                _ => match loader.duration_text(value)? {
                    Ok(delay) => {
                        options.handshake_first = true;
                        options.handshake_first_fallback = delay.clamp_to_zero();
                    }
                    Err(_) => {
                        let (key, written) = (quote(key), quote(&written));
                        return fail(format!("field {key}'s value {written} is invalid"));
                    }
                },
            }
        }
        _ => {
            let key = quote(key);
            let found = value.type_name();
            return fail(format!("field {key} should be a boolean or a string, got {found}"));
        }
    }
    Ok(())
}

fn certificates(block: &Value, value: &Value) -> Result<Vec<CertificatePair>, Diagnostic> {
    let unsupported = |at: &Value, found: &str| {
        let text = format!("error parsing certificates config: unsupported type {found}");
        Diagnostic::at(at, text)
    };

    let items = value.as_array().ok_or_else(|| unsupported(value, block.type_name()))?;
    let mut pairs = Vec::with_capacity(items.len());
    for item in items {
        let fields = item.as_table().ok_or_else(|| unsupported(item, item.type_name()))?;
        let mut pair = CertificatePair::default();
        let mut last = item;
        for (key, value) in fields.iter() {
            last = value;
            string(value).map_err(|_| unsupported(value, value.type_name()))?;
            let file = path(value)?;
            match key {
                "cert_file" => pair.cert_file = file,
                "key_file" => pair.key_file = file,
                _ => {
                    let key = quote(key);
                    let text = format!("error parsing tls certs config, unknown field {key}");
                    return Err(Diagnostic::at(value, text));
                }
            }
        }

        if pair.cert_file.is_empty() || pair.key_file.is_empty() {
            let text = "error parsing certificates config: both 'cert_file' and 'cert_key' \
                        options are required";
            return Err(Diagnostic::at(last, text));
        }
        pairs.push(pair);
    }
    Ok(pairs)
}

fn min_version(value: &Value) -> Result<TlsVersion, Diagnostic> {
    let reason = match value.as_text().as_deref() {
        None => format!("'min_version' wrong type: {value}"),
        Some("1.2") => return Ok(TlsVersion::Tls12),
        Some("1.3") => return Ok(TlsVersion::Tls13),
        Some(old @ ("1.0" | "1.1")) => format!("unsupported TLS version: TLS {old}"),
        Some(unknown) => format!("unknown version: {unknown}"),
    };
    Err(Diagnostic::at(value, format!("error parsing tls config: {reason}")))
}

/// `ocsp_peer {}`. Negative numbers leave the default.
fn ocsp_peer(loader: &mut Loader<'_>, fields: &Table) -> Result<OcspPeerOptions, Diagnostic> {
    let mut options = OcspPeerOptions::default();
    for (key, value) in fields.iter() {
        let switch = || boolean(value).map_err(|_| unknown_peer_field(key, value));
        let mut seconds = || {
            loader.seconds(value).map_err(|error| {
                let error = match &error {
                    SecondsError::WrongType => "unexpected type",
                    SecondsError::Malformed(text) => text.as_str(),
                };
                let text = format!("error parsing tls peer config, conversion error: {error}");
                Diagnostic::at(value, text)
            })
        };

        match key.to_lowercase().as_str() {
            "verify" => options.verify = switch()?,
            "warn_only" => options.warn_only = switch()?,
            "unknown_is_good" => options.unknown_is_good = switch()?,
            "allow_when_ca_unreachable" => options.allow_when_ca_unreachable = switch()?,
            "allowed_clockskew" => {
                // Unlike the other durations of this block, a malformed `allowed_clockskew` is
                // reported as a value of the wrong type.
                let skew = seconds().map_err(|_| {
                    let text = "error parsing tls peer config, conversion error: unexpected type";
                    Diagnostic::at(value, text)
                })?;
                if skew >= 0.0 {
                    options.allowed_clock_skew = text::seconds(skew);
                }
            }
            "ca_timeout" => {
                let timeout = seconds()?;
                if timeout >= 0.0 {
                    options.ca_timeout = text::seconds(timeout);
                }
            }
            "cache_ttl_when_next_update_unset" => {
                let ttl = seconds()?;
                if ttl >= 0.0 {
                    options.ttl_when_next_update_unset = text::seconds(ttl);
                }
            }
            _ => return Err(unknown_peer_field(key, value)),
        }
    }
    Ok(options)
}

fn unknown_peer_field(key: &str, value: &Value) -> Diagnostic {
    let key = quote(key);
    Diagnostic::at(value, format!("error parsing tls peer config, unknown field [{key}]"))
}
