//! URLs of routes, gateways, leafnode remotes and proxies.
//!
//! Existing configurations contain URLs that stricter parsers refuse or rewrite, and these URLs
//! also appear in error texts and in the names of remotes. This parser therefore accepts the same
//! URLs as the Go server, keeps the parts as they were written, and prints them the same way.

use super::secret::Secret;
use super::text::quote;
use crate::advertise::join_host_port;
use std::fmt;
use std::net::{IpAddr, Ipv6Addr};

/// User name and optional password in front of the host.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct UserInfo {
    /// The unescaped user name.
    pub name: String,
    /// The unescaped password, `None` when there was no colon.
    pub password: Option<Secret>,
}

/// A parsed URL. [`fmt::Display`] prints it whole, credentials included; [`Url::redacted`] is the
/// form for logs, and the debug form is redacted too.
#[derive(Clone, Default, PartialEq, Eq)]
pub struct Url {
    /// In lower case, empty for a relative reference.
    pub scheme: String,
    /// The text after the scheme, if that text is not a path.
    pub opaque: String,
    /// Credentials, if any were given.
    pub user: Option<UserInfo>,
    /// `host` or `host:port`; an IPv6 address is in brackets.
    pub host: String,
    /// The path as it was written.
    pub path: String,
    /// The query without its question mark, `None` when there was none.
    pub query: Option<String>,
    /// The fragment without its hash sign, as written.
    pub fragment: String,
    omit_host: bool,
}

#[derive(Clone, Copy, PartialEq)]
enum Part {
    UserInfo,
    Host,
    Zone,
    Path,
    Fragment,
}

/// A text that is not a valid URL.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error("parse {}: {fault}", quote(.text))]
pub struct UrlError {
    text: String,
    fault: UrlFault,
}

/// The reason why a URL is invalid, in the Go server's wording.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub(crate) enum UrlFault {
    #[error("empty url")]
    Empty,
    #[error("net/url: invalid control character in URL")]
    ControlCharacter,
    #[error("missing protocol scheme")]
    MissingScheme,
    #[error("invalid URI for request")]
    NotAbsolute,
    #[error("first path segment in URL cannot contain colon")]
    ColonInFirstSegment,
    #[error("net/url: invalid userinfo")]
    UserInfo,
    #[error("invalid port {} after host", quote(.0))]
    Port(String),
    #[error("missing ']' in host")]
    UnclosedBracket,
    #[error("invalid IP-literal")]
    IpLiteral,
    #[error("invalid host: ParseAddr({}): {}", quote(.0), address_error(.0))]
    Ipv6Address(String),
    #[error("invalid character {} in host name", quote(&.0.to_string()))]
    HostCharacter(char),
    #[error("invalid URL escape {}", quote(.0))]
    Escape(String),
}

impl Url {
    /// Parses a URL.
    ///
    /// # Errors
    /// The text is not a URL.
    pub fn parse(text: &str) -> Result<Url, UrlError> {
        let (body, fragment) = text.split_once('#').unwrap_or((text, ""));
        let mut url = Url::parse_body(body, false)
            .map_err(|fault| UrlError { text: body.to_owned(), fault })?;
        unescape(fragment, Part::Fragment)
            .map_err(|fault| UrlError { text: text.to_owned(), fault })?;
        fragment.clone_into(&mut url.fragment);
        Ok(url)
    }

    /// Parses a URL that must be absolute, as in the `Origin` of a request: a scheme or a rooted
    /// path, no fragment.
    ///
    /// # Errors
    /// The text is not such a URL.
    pub fn parse_request(text: &str) -> Result<Url, UrlError> {
        Url::parse_body(text, true).map_err(|fault| UrlError { text: text.to_owned(), fault })
    }

    fn parse_body(text: &str, request: bool) -> Result<Url, UrlFault> {
        if text.bytes().any(|b| b < 0x20 || b == 0x7f) {
            return Err(UrlFault::ControlCharacter);
        }
        if text.is_empty() && request {
            return Err(UrlFault::Empty);
        }

        let mut url = Url::default();
        if text == "*" {
            text.clone_into(&mut url.path);
            return Ok(url);
        }

        let (scheme, rest) = split_scheme(text)?;
        url.scheme = scheme.to_ascii_lowercase();
        let (rest, query) = match rest.split_once('?') {
            Some((rest, query)) => (rest, Some(query.to_owned())),
            None => (rest, None),
        };
        url.query = query;

        if !rest.starts_with('/') {
            if !url.scheme.is_empty() {
                rest.clone_into(&mut url.opaque);
                return Ok(url);
            }
            if request {
                return Err(UrlFault::NotAbsolute);
            }
            if rest.split('/').next().is_some_and(|segment| segment.contains(':')) {
                return Err(UrlFault::ColonInFirstSegment);
            }
        }

        let mut path = rest;
        let relative = url.scheme.is_empty();
        if let Some(authority) = rest.strip_prefix("//")
            && (!relative || !request && !rest.starts_with("///"))
        {
            let end = authority.find('/').unwrap_or(authority.len());
            let (authority, after) = authority.split_at(end);
            (url.user, url.host) = parse_authority(authority)?;
            path = after;
        } else if !relative && rest.starts_with('/') {
            url.omit_host = true;
        }

        unescape(path, Part::Path)?;
        path.clone_into(&mut url.path);
        Ok(url)
    }

    /// The host without port and brackets.
    #[must_use]
    pub fn hostname(&self) -> &str {
        let host = self.host.get(..self.host.len() - self.port_suffix().len()).unwrap_or("");
        host.strip_prefix('[').and_then(|h| h.strip_suffix(']')).unwrap_or(host)
    }

    /// The port as it was written, empty if none was.
    #[must_use]
    pub fn port(&self) -> &str {
        self.port_suffix().strip_prefix(':').unwrap_or("")
    }

    fn port_suffix(&self) -> &str {
        match self.host.rfind(':').and_then(|colon| self.host.get(colon..)) {
            Some(suffix) if is_optional_port(suffix) => suffix,
            _ => "",
        }
    }

    /// Appends a port when there is none.
    pub fn set_default_port(&mut self, port: u16) {
        if self.port().is_empty() {
            self.host = join_host_port(self.hostname(), port);
        }
    }

    /// Whether this is a `ws` or `wss` URL.
    #[must_use]
    pub fn is_websocket(&self) -> bool {
        self.scheme.starts_with("ws")
    }

    /// The URL with its password replaced, for logs and messages.
    #[must_use]
    pub fn redacted(&self) -> Url {
        let mut url = self.clone();
        if let Some(UserInfo { password: Some(password), .. }) = &mut url.user {
            *password = Secret::new("xxxxx");
        }
        url
    }
}

impl fmt::Display for Url {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let mut out = String::new();
        if !self.scheme.is_empty() {
            out.push_str(&self.scheme);
            out.push(':');
        }

        if self.opaque.is_empty() {
            let authority = !self.host.is_empty() || self.user.is_some();
            let empty_host = !self.scheme.is_empty() && !self.omit_host && !self.path.is_empty();
            if authority || empty_host {
                out.push_str("//");
            }
            if let Some(user) = &self.user {
                escape_into(&mut out, &user.name, Part::UserInfo);
                if let Some(password) = &user.password {
                    out.push(':');
                    escape_into(&mut out, password.expose(), Part::UserInfo);
                }
                out.push('@');
            }
            escape_into(&mut out, &self.host, Part::Host);

            let path = as_escaped(&self.path, Part::Path);
            if !path.is_empty() && !path.starts_with('/') && !self.host.is_empty() {
                out.push('/');
            }
            if out.is_empty() && path.split('/').next().is_some_and(|s| s.contains(':')) {
                out.push_str("./");
            }
            out.push_str(&path);
        } else {
            out.push_str(&self.opaque);
        }

        if let Some(query) = &self.query {
            out.push('?');
            out.push_str(query);
        }
        if !self.fragment.is_empty() {
            out.push('#');
            out.push_str(&as_escaped(&self.fragment, Part::Fragment));
        }
        f.write_str(&out)
    }
}

impl fmt::Debug for Url {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}", self.redacted())
    }
}

/// A text that does not split into host and port.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error("address {text}: {fault}")]
pub struct AddressError {
    text: String,
    fault: AddressFault,
}

impl AddressError {
    /// Returns whether the address lacks a port. Some callers then use a default port.
    pub fn is_missing_port(&self) -> bool {
        self.fault == AddressFault::MissingPort
    }
}

/// The reason why an address is invalid, in the Go server's wording.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
enum AddressFault {
    #[error("missing port in address")]
    MissingPort,
    #[error("missing ']' in address")]
    UnclosedBracket,
    #[error("too many colons in address")]
    TooManyColons,
    #[error("unexpected '{0}' in address")]
    Unexpected(char),
}

/// Splits `host:port`, `[address]:port` or `:port`.
///
/// # Errors
/// The text has none of these forms.
pub fn split_host_port(text: &str) -> Result<(&str, &str), AddressError> {
    let fail = |fault| Err(AddressError { text: text.to_owned(), fault });
    let Some((mut host, port)) = text.rsplit_once(':') else {
        return fail(AddressFault::MissingPort);
    };

    let mut before_port = host;
    let mut opening_from = text;
    if let Some(inner) = text.strip_prefix('[') {
        let Some(end) = inner.find(']') else {
            return fail(AddressFault::UnclosedBracket);
        };
        let (address, after) = inner.split_at(end);
        let after = after.strip_prefix(']').unwrap_or("");
        if after.is_empty() || !after.starts_with(':') {
            return fail(AddressFault::MissingPort);
        }
        if after.len() != port.len() + 1 {
            return fail(AddressFault::TooManyColons);
        }
        host = address;
        before_port = after;
        opening_from = inner;
    } else if host.contains(':') {
        return fail(AddressFault::TooManyColons);
    }

    if opening_from.contains('[') {
        return fail(AddressFault::Unexpected('['));
    }
    let closing_in = if text.starts_with('[') { before_port } else { text };
    if closing_in.contains(']') {
        return fail(AddressFault::Unexpected(']'));
    }
    Ok((host, port))
}

/// Splits `scheme:rest`; without a scheme the whole text is the rest.
pub(crate) fn split_scheme(text: &str) -> Result<(&str, &str), UrlFault> {
    for (i, c) in text.char_indices() {
        match c {
            'a'..='z' | 'A'..='Z' => {}
            '0'..='9' | '+' | '-' | '.' if i > 0 => {}
            ':' if i == 0 => return Err(UrlFault::MissingScheme),
            ':' => return Ok((text.get(..i).unwrap_or(""), text.get(i + 1..).unwrap_or(""))),
            _ => break,
        }
    }
    Ok(("", text))
}

fn parse_authority(authority: &str) -> Result<(Option<UserInfo>, String), UrlFault> {
    let Some((user, host)) = authority.rsplit_once('@') else {
        return Ok((None, parse_host(authority)?));
    };
    let host = parse_host(host)?;
    let valid = |b: u8| b.is_ascii_alphanumeric() || b"-._:~!$&'()*+,;=%@".contains(&b);
    if !user.bytes().all(valid) {
        return Err(UrlFault::UserInfo);
    }
    let (name, password) = match user.split_once(':') {
        Some((name, password)) => (name, Some(password)),
        None => (user, None),
    };
    let name = unescape(name, Part::UserInfo)?;
    let password = match password {
        Some(password) => Some(Secret::new(unescape(password, Part::UserInfo)?)),
        None => None,
    };
    Ok((Some(UserInfo { name, password }), host))
}

fn parse_host(host: &str) -> Result<String, UrlFault> {
    let bad_port = |port: &str| Err(UrlFault::Port(port.to_owned()));
    match host.rfind('[') {
        Some(0) => {
            let inner = host.get(1..).unwrap_or("");
            let Some((name, port)) = inner.rsplit_once(']') else {
                return Err(UrlFault::UnclosedBracket);
            };
            if !is_optional_port(port) {
                return bad_port(port);
            }

            let name = match name.find("%25") {
                Some(zone) => {
                    let (address, zone) = name.split_at(zone);
                    unescape(address, Part::Host)? + &unescape(zone, Part::Zone)?
                }
                None => unescape(name, Part::Host)?,
            };

            let address = name.split('%').next().unwrap_or("");
            let empty_zone = name.ends_with('%');
            return match address.parse::<Ipv6Addr>() {
                Ok(_) if !empty_zone => Ok(format!("[{name}]{port}")),
                _ if address.parse::<IpAddr>().is_ok() && !empty_zone => Err(UrlFault::IpLiteral),
                _ => Err(UrlFault::Ipv6Address(name)),
            };
        }
        Some(_) => return Err(UrlFault::IpLiteral),
        None => {}
    }

    // Lists of hosts with ports are tolerated: only the last port is looked at.
    let port = host.rfind(':').and_then(|colon| host.get(colon..)).unwrap_or("");
    if !is_optional_port(port) {
        return bad_port(port);
    }
    unescape(host, Part::Host)
}

/// Returns the most likely reason why a bracketed address is invalid.
fn address_error(name: &str) -> &'static str {
    if name.ends_with('%') {
        "missing IPv6 zone"
    } else if name.contains(':') {
        "each group must have 4 or less digits"
    } else {
        "unable to parse IP"
    }
}

fn is_optional_port(text: &str) -> bool {
    text.is_empty()
        || text.strip_prefix(':').is_some_and(|digits| digits.bytes().all(|b| b.is_ascii_digit()))
}

fn must_escape(byte: u8, part: Part) -> bool {
    if byte.is_ascii_alphanumeric() || b"-_.~".contains(&byte) {
        return false;
    }
    let allowed: &[u8] = match part {
        Part::UserInfo => b"$&+,;=",
        Part::Host | Part::Zone => b"!$&'()*+,;=:[]<>\"",
        Part::Path => b"$&+,/:;=@",
        Part::Fragment => b"$&+,/:;=?@!()*",
    };
    !allowed.contains(&byte)
}

fn escape_into(out: &mut String, text: &str, part: Part) {
    for &byte in text.as_bytes() {
        // Bytes of the host that are not ASCII are escaped like any other.
        if must_escape(byte, part) {
            out.push_str(&format!("%{byte:02X}"));
        } else {
            out.push(char::from(byte));
        }
    }
}

/// Returns the text unchanged if it is validly escaped, and otherwise escapes it.
fn as_escaped(text: &str, part: Part) -> String {
    let valid = |b: u8| b"!$&'()*+,;=:@[]%".contains(&b) || !must_escape(b, part);
    if text == "*" || text.bytes().all(valid) {
        return text.to_owned();
    }
    let mut out = String::with_capacity(text.len());
    escape_into(&mut out, &unescape(text, part).unwrap_or_default(), part);
    out
}

fn unescape(text: &str, part: Part) -> Result<String, UrlFault> {
    let hex = |byte: Option<&u8>| byte.and_then(|&b| char::from(b).to_digit(16));
    let bytes = text.as_bytes();
    let host = part == Part::Host || part == Part::Zone;
    let mut out = Vec::with_capacity(bytes.len());
    let mut at = 0;
    while let Some(&byte) = bytes.get(at) {
        if byte != b'%' {
            if host && byte < 0x80 && must_escape(byte, part) {
                return Err(UrlFault::HostCharacter(char::from(byte)));
            }
            out.push(byte);
            at += 1;
            continue;
        }

        let escape = bytes.get(at..bytes.len().min(at + 3)).unwrap_or_default();
        let refuse = || Err(UrlFault::Escape(String::from_utf8_lossy(escape).into_owned()));
        let (Some(high), Some(low)) = (hex(escape.get(1)), hex(escape.get(2))) else {
            return refuse();
        };
        let Ok(value) = u8::try_from(high << 4 | low) else {
            return refuse();
        };

        // In a host, only non-ASCII bytes and the percent sign of a zone may be escaped.
        let percent = value == b'%';
        if part == Part::Host && high < 8 && !percent
            || part == Part::Zone && !percent && value != b' ' && must_escape(value, Part::Host)
        {
            return refuse();
        }

        out.push(value);
        at += 3;
    }
    Ok(String::from_utf8(out).unwrap_or_else(|e| String::from_utf8_lossy(e.as_bytes()).into()))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn url_is_split_into_its_parts() {
        let url = Url::parse("nats-route://us%40er:p%3Ass@Host.example:6222/a%2Fb?x=1#f").unwrap();
        assert_eq!(url.scheme, "nats-route");
        let user = url.user.clone().unwrap();
        assert_eq!((user.name.as_str(), user.password.unwrap().expose()), ("us@er", "p:ss"));
        assert_eq!((url.hostname(), url.port()), ("Host.example", "6222"));
        assert_eq!((url.path.as_str(), url.query.as_deref()), ("/a%2Fb", Some("x=1")));
        assert_eq!(url.to_string(), "nats-route://us%40er:p%3Ass@Host.example:6222/a%2Fb?x=1#f");
        assert_eq!(format!("{url:?}"), "nats-route://us%40er:xxxxx@Host.example:6222/a%2Fb?x=1#f");
    }

    #[test]
    fn urls_print_back_as_written() {
        for text in [
            "nats://127.0.0.1:4222",
            "nats://u:p@h:1,h2:2",
            "127.0.0.1",
            "localhost:4222",
            "nats://[::1]:4222",
            "nats://[fe80::1%25en0]",
            "ws://h/path/",
            "file:///x",
            "mailto:x@y",
            "/only/path",
            "http://h?",
            "nats://user@h",
            "nats://:@h",
            "",
            "*",
        ] {
            assert_eq!(Url::parse(text).unwrap().to_string(), text);
        }
    }

    #[test]
    fn malformed_urls_are_refused_with_the_reason() {
        for (text, reason) in [
            (":8080", "missing protocol scheme"),
            ("127.0.0.1:4222", "first path segment in URL cannot contain colon"),
            ("nats://h:port", "invalid port \":port\" after host"),
            ("nats://h:-1", "invalid port \":-1\" after host"),
            ("nats://a b", "invalid character \" \" in host name"),
            ("nats://h/%zz", "invalid URL escape \"%zz\""),
            ("nats://h/%4", "invalid URL escape \"%4\""),
            ("nats://%41", "invalid URL escape \"%41\""),
            ("nats://[::1", "missing ']' in host"),
            ("nats://[1.2.3.4]", "invalid IP-literal"),
            ("nats://a[::1]", "invalid IP-literal"),
            ("nats://a b@h", "net/url: invalid userinfo"),
            ("nats://h\u{1}", "net/url: invalid control character in URL"),
        ] {
            let error = Url::parse(text).unwrap_err().to_string();
            assert_eq!(error, format!("parse {}: {reason}", quote(text)), "{text}");
        }
        let error = |text| Url::parse_request(text).unwrap_err().to_string();
        assert_eq!(error(""), "parse \"\": empty url");
        assert_eq!(error("h"), "parse \"h\": invalid URI for request");
    }

    #[test]
    fn redaction_hides_only_the_password_of_a_url() {
        for (text, redacted) in [
            ("tls://edge:edge@hub:7422", "tls://edge:xxxxx@hub:7422"),
            ("tls://edge@hub:7422", "tls://edge@hub:7422"),
            ("wss://hub/leaf?pass=x", "wss://hub/leaf?pass=x"),
            ("ws://hub", "ws://hub"),
        ] {
            assert_eq!(Url::parse(text).unwrap().redacted().to_string(), redacted);
        }
    }

    #[test]
    fn urls_are_equal_when_credentials_and_host_are() {
        let texts = ["hub", "spoke", "edge@hub", "edge:one@hub", "edge:two@hub", "core:@hub"];
        let url = |text| Url::parse(&format!("tls://{text}:7422")).unwrap();
        for a in texts {
            for b in texts {
                assert_eq!(url(a) == url(b), a == b, "{a} and {b}");
            }
        }
    }

    #[test]
    fn default_port_is_added_once() {
        for (text, host) in
            [("nats://h", "h:7422"), ("nats://h:1", "h:1"), ("nats://[::1]", "[::1]:7422")]
        {
            let mut url = Url::parse(text).unwrap();
            url.set_default_port(7422);
            assert_eq!(url.host, host);
        }
    }

    #[test]
    fn host_and_port_are_split_strictly() {
        assert_eq!(split_host_port("h:1"), Ok(("h", "1")));
        assert_eq!(split_host_port(":1"), Ok(("", "1")));
        assert_eq!(split_host_port("h:"), Ok(("h", "")));
        assert_eq!(split_host_port("[::1]:-1"), Ok(("::1", "-1")));
        for (text, reason) in [
            ("h", "missing port in address"),
            ("", "missing port in address"),
            ("::1", "too many colons in address"),
            ("[::1]", "missing port in address"),
            ("[::1", "missing ']' in address"),
            ("[::1]x:1", "missing port in address"),
            ("[::1]:1:2", "too many colons in address"),
            ("[[::1]:1", "unexpected '[' in address"),
            ("a]:1", "unexpected ']' in address"),
            ("a[:1", "unexpected '[' in address"),
        ] {
            let error = split_host_port(text).expect_err(text);
            assert_eq!(error.to_string(), format!("address {text}: {reason}"));
        }
    }
}
