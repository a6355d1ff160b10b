//! Parses requests to the HTTP gateway (RFC 9112): the head, the requested action, and the body.
//!
//! Every value from a request is validated here, because the value is written into the NATS
//! protocol. No subject, queue group or header may contain a space or a line end that would inject
//! another command.

use ::sublist::subject::{is_valid_publish_subject, is_valid_subject};
use data_encoding::BASE64;
use jetstream_api::headers::{EXPECTED_LAST_SUBJECT_SEQUENCE, KV_OPERATION};
use nats_base::config::text::parse_duration;
use nats_base::config::url::split_host_port;
use nats_base::http::body::{Body, BodyError};
use nats_base::http::head::{HeadError, Headers, RequestHead};
use nats_base::http::query::{Query, percent_decode};
use std::net::IpAddr;
use std::time::Duration;

/// The maximum size of a request head, which leaves room for a large token.
pub const MAX_HEAD_BYTES: usize = 48 * 1024;
const MAX_HEADERS: usize = 100;
/// Top-level domains that cannot be registered. Kubernetes uses `.svc` and `.local`.
const PRIVATE_DOMAINS: [&str; 4] = [".localhost", ".local", ".internal", ".svc"];
/// The longest subject. Two subjects fit into a control line of the default length.
const MAX_SUBJECT_BYTES: usize = 1024;
const DEFAULT_TIMEOUT: Duration = Duration::from_secs(5);
const MAX_TIMEOUT: Duration = Duration::from_secs(300);
/// The prefix that a message header gets in HTTP if its name does not begin with `Nats-`.
pub(crate) const HEADER_PREFIX: &str = "Nats-Header-";

/// An error response.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Failure {
    /// The HTTP status.
    pub status: u16,
    /// The error description.
    pub text: String,
}

impl Failure {
    /// Creates an error with the given HTTP status.
    pub fn new(status: u16, text: impl Into<String>) -> Failure {
        Failure { status, text: text.into() }
    }
}

impl From<BodyError> for Failure {
    fn from(error: BodyError) -> Failure {
        match error {
            BodyError::TooLong => Failure::new(413, "Maximum Payload Violation"),
            BodyError::Malformed => Failure::new(400, "malformed chunk"),
        }
    }
}

fn bad<T>(text: &str) -> Result<T, Failure> {
    Err(Failure::new(400, text))
}

/// The operation that an HTTP request asks for.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Action {
    /// `POST /pub/SUBJECT`.
    Publish(String),
    /// `POST /req/SUBJECT`.
    Request(String),
    /// `GET` or `HEAD /kv/BUCKET/KEY`.
    ReadKey {
        /// The bucket.
        bucket: String,
        /// The key.
        key: String,
    },
    /// `PUT` or `DELETE /kv/BUCKET/KEY`, with the key's subject. [`Head::header`] has the operation
    /// and the expected revision.
    WriteKey(String),
    /// `GET /sub/SUBJECT`.
    Subscribe {
        /// The subject, which may have wildcards.
        subject: String,
        /// The queue group.
        queue: Option<String>,
    },
    /// `OPTIONS`: a CORS preflight, with the header names that it asks about.
    Preflight(String),
}

/// The credentials of a request; all empty for an anonymous one.
#[derive(Clone, Default, PartialEq, Eq)]
pub struct Credentials {
    /// The user name of `Basic` authentication.
    pub user: String,
    /// The password of `Basic` authentication.
    pub password: String,
    /// The token of `Bearer`, or the parameter `access_token`.
    pub token: String,
}

/// Returns whether the name in a `Host` header is trusted: either nobody outside the operator's
/// network can point the name at this server, or the operator has listed the name in
/// `allowed_origins`.
pub(crate) fn is_trusted_host(host: &str, allowed_origins: &[String]) -> bool {
    fn name_of(address: &str) -> &str {
        let name = split_host_port(address).map_or(address, |(name, _)| name);
        name.trim_matches(['[', ']'])
    }

    let name = name_of(host);
    let mut listed = allowed_origins.iter().filter_map(|origin| origin.split_once("://"));
    !name.contains('.')
        || name.parse::<IpAddr>().is_ok()
        || PRIVATE_DOMAINS.iter().any(|domain| name.ends_with(domain))
        || listed.any(|(_, address)| name_of(address) == name)
}

/// The head of a request.
pub struct Head {
    /// The requested action.
    pub action: Action,
    /// The requester's credentials.
    pub credentials: Credentials,
    /// The host of an absolute target, or else the `Host` header, or empty.
    pub host: String,
    /// The origin of the web page that sent the request.
    pub origin: Option<String>,
    /// The header block of the message; empty for none.
    pub header: Vec<u8>,
    /// How long to wait for a reply.
    pub timeout: Duration,
    /// The prefix of the reply subject.
    pub inbox_prefix: String,
    /// The connection serves another request afterwards.
    pub keep_alive: bool,
    /// The client waits for `100 Continue` before it sends the body.
    pub expects_continue: bool,
    /// How to read the body.
    pub body: Body,
}

impl Head {
    /// The head at the front of `bytes` and its length; `None` while it is incomplete.
    ///
    /// # Errors
    /// Returns the error response, after which the connection must close.
    pub fn parse(bytes: &[u8]) -> Result<Option<(Head, usize)>, Failure> {
        match RequestHead::parse(bytes.get(..MAX_HEAD_BYTES).unwrap_or(bytes), MAX_HEADERS) {
            Ok(request) => Ok(Some((Head::of(&request)?, request.size_bytes))),
            Err(HeadError::Incomplete) if bytes.len() < MAX_HEAD_BYTES => Ok(None),
            Err(HeadError::Incomplete | HeadError::TooManyFields) => {
                Err(Failure::new(431, "request head too large"))
            }
            Err(HeadError::Malformed(error)) => bad(&format!("malformed request: {error}")),
        }
    }

    fn of(request: &RequestHead<'_>) -> Result<Head, Failure> {
        let field = |name: &'static str| {
            let mut named = request.headers().raw(name);
            match (named.next().map(std::str::from_utf8), named.next()) {
                (None, _) => Ok(None),
                (Some(Ok(value)), None) => Ok(Some(value.trim())),
                _ => bad(&format!("invalid or repeated header {name}")),
            }
        };

        let (authority, target) = split_absolute(request.target);
        let (path, query) = target.split_once('?').unwrap_or((target, ""));
        let query = Query::parse(query);
        let action = match request.method {
            "OPTIONS" => {
                Action::Preflight(field("Access-Control-Request-Headers")?.unwrap_or("").into())
            }
            method => action(method, path, &query)?,
        };

        let timeout = match query.get("timeout") {
            "" => DEFAULT_TIMEOUT,
            text => parse_duration(text).map(|time| time.clamp_to_zero()).unwrap_or_default(),
        };
        if timeout.is_zero() || timeout > MAX_TIMEOUT {
            return bad("timeout must be a duration such as 2s, at most 5m");
        }
        let inbox_prefix = match query.get("inbox_prefix") {
            "" => "_INBOX".to_owned(),
            prefix => subject(prefix, is_valid_publish_subject)?,
        };

        let is_http11 = request.is_http11;
        let closes = request.headers().lists("Connection", "close");
        let expects_continue =
            field("Expect")?.is_some_and(|e| e.eq_ignore_ascii_case("100-continue"));

        let mut header = message_header(request.headers());
        if let Action::WriteKey(_) = action {
            if request.method == "DELETE" {
                jetstream_api::headers::set(&mut header, KV_OPERATION, "DEL");
            }
            if let Some(revision) = expected_revision(field("If-Match")?, field("If-None-Match")?)?
            {
                jetstream_api::headers::set(
                    &mut header,
                    EXPECTED_LAST_SUBJECT_SEQUENCE,
                    &revision.to_string(),
                );
            }
        }

        Ok(Head {
            action,
            credentials: credentials(field("Authorization")?, query.get("access_token"))?,
            host: authority.or(field("Host")?).unwrap_or_default().to_lowercase(),
            origin: field("Origin")?.map(str::to_owned),
            header,
            timeout,
            inbox_prefix,
            keep_alive: is_http11 && !closes,
            expects_continue: is_http11 && expects_continue,
            body: body(field("Content-Length")?, field("Transfer-Encoding")?)?,
        })
    }
}

/// Splits a target such as `http://host/path` into its host and the rest (RFC 9112, 3.2.2).
fn split_absolute(target: &str) -> (Option<&str>, &str) {
    let rest = strip_prefix(target, "http://").or_else(|| strip_prefix(target, "https://"));
    let Some(rest) = rest else { return (None, target) };
    let (authority, path) = rest.split_at(rest.find(['/', '?']).unwrap_or(rest.len()));
    (Some(authority), path)
}

fn action(method: &str, path: &str, query: &Query) -> Result<Action, Failure> {
    let endpoints = "use POST /pub/SUBJECT, POST /req/SUBJECT, GET /sub/SUBJECT, \
                     or GET, PUT or DELETE /kv/BUCKET/KEY";
    let (endpoint, rest) =
        path.strip_prefix('/').and_then(|p| p.split_once('/')).unwrap_or_default();
    let Some(rest) = percent_decode(rest, false) else {
        return bad("malformed escape in the path");
    };

    Ok(match (method, endpoint) {
        ("POST", "pub") => Action::Publish(subject(&rest, is_valid_publish_subject)?),
        ("POST", "req") => Action::Request(subject(&rest, is_valid_publish_subject)?),
        ("GET", "sub") => {
            let queue = Some(query.get("queue")).filter(|queue| !queue.is_empty());
            let queue = queue.map(|queue| subject(queue, is_valid_publish_subject)).transpose()?;
            Action::Subscribe { subject: subject(&rest, is_valid_subject)?, queue }
        }
        ("GET" | "HEAD" | "PUT" | "DELETE", "kv") => {
            let (bucket, key) = rest.split_once('/').unwrap_or_default();
            let is_of_name = |byte: u8| byte.is_ascii_alphanumeric() || b"-_".contains(&byte);
            if !(1..=255).contains(&bucket.len()) || !bucket.bytes().all(is_of_name) {
                return bad("invalid bucket");
            }
            let key = subject(key, is_valid_publish_subject)?;
            match method {
                "GET" | "HEAD" => Action::ReadKey { bucket: bucket.into(), key },
                _ => Action::WriteKey(format!("$KV.{bucket}.{key}")),
            }
        }
        (_, "pub" | "req" | "sub" | "kv") => return Err(Failure::new(405, endpoints)),
        _ => return Err(Failure::new(404, endpoints)),
    })
}

/// Returns the revision that a write requires (RFC 9110, section 13.1). A stream can check only
/// that one condition, and ignoring another condition would overwrite what the client meant to
/// keep.
fn expected_revision(
    if_match: Option<&str>,
    if_none_match: Option<&str>,
) -> Result<Option<u64>, Failure> {
    let revision = |tag: &str| tag.strip_prefix('"')?.strip_suffix('"')?.parse().ok();
    match (if_match.map(revision), if_none_match) {
        (None, None) => Ok(None),
        (Some(Some(revision)), None) => Ok(Some(revision)),
        _ => bad(r#"the only condition is If-Match with one revision, such as "7""#),
    }
}

fn subject(text: &str, is_valid: fn(&[u8]) -> bool) -> Result<String, Failure> {
    let is_unfit =
        |c: char| c.is_whitespace() || c.is_control() || c == char::REPLACEMENT_CHARACTER;
    if text.len() > MAX_SUBJECT_BYTES || text.contains(is_unfit) || !is_valid(text.as_bytes()) {
        return bad("invalid subject");
    }
    Ok(text.to_owned())
}

fn credentials(authorization: Option<&str>, access_token: &str) -> Result<Credentials, Failure> {
    let token = |token: &str| Credentials { token: token.to_owned(), ..Credentials::default() };
    let Some(authorization) = authorization else { return Ok(token(access_token)) };
    let (scheme, value) = authorization.split_once(' ').unwrap_or_default();
    if scheme.eq_ignore_ascii_case("Bearer") {
        return Ok(token(value.trim()));
    }
    let decoded =
        BASE64.decode(value.trim().as_bytes()).ok().and_then(|b| String::from_utf8(b).ok());
    match decoded.as_ref().and_then(|both| both.split_once(':')) {
        Some((user, password)) if scheme.eq_ignore_ascii_case("Basic") => {
            Ok(Credentials { user: user.into(), password: password.into(), token: String::new() })
        }
        _ => Err(Failure::new(401, "Authorization must be Basic or Bearer")),
    }
}

/// Builds the message header from the fields that begin with `Nats-`. HTTP does not preserve the
/// case of names, but NATS names are case-sensitive. So names that arrive in lower case are
/// capitalized in the NATS style, such as `Nats-Msg-Id`.
fn message_header(headers: Headers<'_>) -> Vec<u8> {
    let mut block = Vec::new();
    for field in headers.0.iter().filter(|field| strip_prefix(field.name, "Nats-").is_some()) {
        let own = strip_prefix(field.name, HEADER_PREFIX).filter(|name| !name.is_empty());
        let name = own.map_or_else(|| canonical(field.name), str::to_owned);
        jetstream_api::headers::append(&mut block, &name, &String::from_utf8_lossy(field.value));
    }
    block
}

/// Returns the rest of `name` after a case-insensitive prefix.
pub(super) fn strip_prefix<'a>(name: &'a str, prefix: &str) -> Option<&'a str> {
    let (start, rest) = name.split_at_checked(prefix.len())?;
    start.eq_ignore_ascii_case(prefix).then_some(rest)
}

fn canonical(name: &str) -> String {
    let word = |word: &str| match word.split_at_checked(1) {
        _ if word.eq_ignore_ascii_case("ttl") => "TTL".to_owned(),
        Some((first, rest)) => first.to_ascii_uppercase() + &rest.to_ascii_lowercase(),
        None => String::new(),
    };
    name.split('-').map(word).collect::<Vec<_>>().join("-")
}

fn body(length: Option<&str>, encoding: Option<&str>) -> Result<Body, Failure> {
    match (length, encoding) {
        (None, None) => Ok(Body::Length(0)),
        (Some(digits), None) if digits.bytes().all(|byte| byte.is_ascii_digit()) => {
            digits.parse().map(Body::Length).or_else(|_| bad("invalid Content-Length"))
        }
        (None, Some(name)) if name.eq_ignore_ascii_case("chunked") => Ok(Body::ChunkSize),
        // A proxy in front of the server may have interpreted such a request differently.
        _ => bad("invalid Content-Length or Transfer-Encoding"),
    }
}
