//! A blocking HTTP and HTTPS client, with one request per connection and one deadline. It fetches
//! account claims and certificate status.
//!
//! Redirects are followed within that deadline. The user name and password in a URL are sent only
//! to that URL's host.

use super::body::{Body, BodyError};
use super::head::{Headers, head_len};
use crate::config::url::Url;
use crate::config::url::UrlError;
use crate::listen::host_port;
use crate::lookup::lookup;
use crate::process::errno::error_text;
use data_encoding::BASE64;
use eventloop::rustls::pki_types::ServerName;
use eventloop::rustls::{ClientConfig, ClientConnection, StreamOwned};
use flate2::read::MultiGzDecoder;
use std::io::{self, Read, Write};
use std::net::TcpStream;
use std::sync::Arc;
use std::time::{Duration, Instant};

/// The maximum number of redirects that one request follows.
const MAX_REDIRECTIONS: usize = 10;
/// The maximum number of header fields in a response.
const MAX_HEADERS: usize = 256;

/// A request.
#[derive(Clone, Copy, Debug)]
pub struct Request<'a> {
    /// `GET`, `POST`, `PUT` or `DELETE`.
    pub method: &'a str,
    /// The whole address.
    pub url: &'a str,
    /// Additional headers, each with its line ending.
    pub headers: &'a str,
    /// The request body.
    pub body: &'a [u8],
    /// The timeout of the whole request, redirections included.
    pub timeout: Duration,
    /// The maximum size of the response, including its head.
    pub max_response_bytes: usize,
}

/// A reply.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Response {
    /// The status code.
    pub status: u16,
    /// The reason phrase after the status code.
    pub reason: String,
    /// The body.
    pub body: Vec<u8>,
    location: Option<String>,
}

/// The reason why a request failed.
#[derive(Debug, thiserror::Error)]
pub enum HttpError {
    /// The address is not a URL.
    #[error(transparent)]
    Url(#[from] UrlError),
    /// The scheme of the address is neither `http` nor `https`.
    #[error("unsupported protocol scheme \"{0}\"")]
    Scheme(String),
    /// The caller does not allow this address.
    #[error("address {0:?} is not secure")]
    NotSecure(String),
    /// Connecting, TLS, sending or receiving failed, or the request timed out.
    #[error("{}", io_text(.0))]
    Io(#[from] io::Error),
    /// The reply is not HTTP, or was cut off.
    #[error("malformed HTTP response")]
    Malformed,
    /// The reply is longer than allowed, before or after decompression.
    #[error("answer too long")]
    TooLong,
    /// The body cannot be decompressed.
    #[error("gzip: {0}")]
    Gzip(io::Error),
    /// There are too many redirects.
    #[error("stopped after {MAX_REDIRECTIONS} redirects")]
    Redirections,
}

/// A stream whose reads and writes end at a deadline.
struct DeadlineStream {
    stream: TcpStream,
    deadline: Instant,
}

impl DeadlineStream {
    fn left(&self) -> io::Result<Duration> {
        let left = self.deadline.saturating_duration_since(Instant::now());
        if left.is_zero() { Err(io::ErrorKind::TimedOut.into()) } else { Ok(left) }
    }
}

impl Read for DeadlineStream {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        self.stream.set_read_timeout(Some(self.left()?))?;
        self.stream.read(buffer)
    }
}

impl Write for DeadlineStream {
    fn write(&mut self, buffer: &[u8]) -> io::Result<usize> {
        self.stream.set_write_timeout(Some(self.left()?))?;
        self.stream.write(buffer)
    }

    fn flush(&mut self) -> io::Result<()> {
        self.stream.flush()
    }
}

/// Sends a request and waits for the response. `tls` is for `https` URLs.
///
/// # Errors
/// No complete response arrives. A status other than 200 is not an error.
pub fn send(request: &Request<'_>, tls: Option<&Arc<ClientConfig>>) -> Result<Response, HttpError> {
    send_only(request, tls, |_| true)
}

/// Like [`send`], but contacts only URLs that `is_allowed` accepts, including after a redirect.
///
/// # Errors
/// No complete response arrives. A status other than 200 is not an error.
pub fn send_only(
    request: &Request<'_>,
    tls: Option<&Arc<ClientConfig>>,
    is_allowed: fn(&str) -> bool,
) -> Result<Response, HttpError> {
    let deadline = Instant::now() + request.timeout;
    let mut address = request.url.to_owned();
    for _ in 0..=MAX_REDIRECTIONS {
        if !is_allowed(&address) {
            return Err(HttpError::NotSecure(address));
        }
        let response = send_to(request, &address, deadline, tls)?;
        match &response.location {
            Some(location)
                if request.method == "GET" && matches!(response.status, 301..=303 | 307 | 308) =>
            {
                address = redirected(&address, location);
            }
            _ => return Ok(response),
        }
    }
    Err(HttpError::Redirections)
}

/// As [`send`], but a redirection is returned like any other response.
///
/// # Errors
/// No complete response arrives. A status other than 200 is not an error.
pub fn send_once(
    request: &Request<'_>,
    tls: Option<&Arc<ClientConfig>>,
) -> Result<Response, HttpError> {
    send_to(request, request.url, Instant::now() + request.timeout, tls)
}

/// Resolves the `location` of a redirection against the URL `from`.
fn redirected(from: &str, location: &str) -> String {
    let (scheme, rest) = from.split_once("://").unwrap_or_default();
    let (authority, path) = rest.split_at(rest.find(['/', '?']).unwrap_or(rest.len()));
    let path = path.split(['?', '#']).next().unwrap_or_default();
    let directory = path.rfind('/').and_then(|end| path.get(..=end)).unwrap_or("/");
    if location.starts_with("//") {
        format!("{scheme}:{location}")
    } else if location.starts_with('/') {
        format!("{scheme}://{authority}{location}")
    } else if Url::parse(location).is_ok_and(|url| !url.scheme.is_empty()) {
        location.to_owned()
    } else {
        format!("{scheme}://{authority}{directory}{location}")
    }
}

fn io_text(error: &io::Error) -> String {
    match error.kind() {
        io::ErrorKind::TimedOut | io::ErrorKind::WouldBlock => {
            "context deadline exceeded (Client.Timeout exceeded while awaiting headers)".to_owned()
        }
        _ => error_text(error),
    }
}

fn send_to(
    request: &Request<'_>,
    address: &str,
    deadline: Instant,
    tls: Option<&Arc<ClientConfig>>,
) -> Result<Response, HttpError> {
    let url = Url::parse(address)?;
    let tls = match url.scheme.as_str() {
        "http" => None,
        "https" => Some(tls.ok_or_else(|| io::Error::other("no root certificates for https"))?),
        other => {
            return Err(HttpError::Scheme(other.to_owned()));
        }
    };
    let host = url.hostname();
    let port = match url.port() {
        "" if tls.is_some() => 443,
        "" => 80,
        port => port.parse().map_err(|_| io::Error::other("invalid port"))?,
    };

    let mut last_error = io::Error::other("no address");
    let mut connected = None;
    for socket_address in lookup(&host_port(host, port))? {
        let left = deadline.saturating_duration_since(Instant::now());
        if left.is_zero() {
            return Err(HttpError::Io(io::ErrorKind::TimedOut.into()));
        }
        match TcpStream::connect_timeout(&socket_address, left) {
            Ok(stream) => {
                connected = Some(stream);
                break;
            }
            Err(e) => last_error = e,
        }
    }
    let Some(stream) = connected else { return Err(last_error.into()) };
    let stream = DeadlineStream { stream, deadline };

    // Use the path as written, to preserve its escapes.
    let target = after_authority(address);
    let names_encoding = request.headers.contains("Accept-Encoding:");
    let encoding = if names_encoding { "" } else { "Accept-Encoding: gzip\r\n" };
    let mut bytes = format!(
        "{} {target} HTTP/1.1\r\nHost: {}\r\nUser-Agent: nats-server\r\n\
         {encoding}Connection: close\r\n{}",
        request.method, url.host, request.headers
    );
    if let Some(user) = &url.user {
        let password = user.password.as_ref().map_or("", |password| password.expose());
        let credentials = BASE64.encode(format!("{}:{password}", user.name).as_bytes());
        bytes.push_str(&format!("Authorization: Basic {credentials}\r\n"));
    }
    if matches!(request.method, "POST" | "PUT") {
        bytes.push_str(&format!("Content-Length: {}\r\n", request.body.len()));
    }
    bytes.push_str("\r\n");
    let mut bytes = bytes.into_bytes();
    bytes.extend_from_slice(request.body);

    match tls {
        None => exchange(stream, &bytes, request.max_response_bytes),
        Some(config) => {
            let name = ServerName::try_from(host.to_owned())
                .map_err(|_| io::Error::other("invalid server name"))?;
            let session = ClientConnection::new(config.clone(), name)
                .map_err(|e| io::Error::other(e.to_string()))?;
            exchange(StreamOwned::new(session, stream), &bytes, request.max_response_bytes)
        }
    }
}

/// Returns the part of an address after the scheme and the host, without spaces and control
/// characters, which would end the request line.
fn after_authority(url: &str) -> String {
    let rest = url.split_once("://").map_or(url, |(_, rest)| rest);
    let path = rest.find(['/', '?']).map_or("", |at| &rest[at..]);
    let path = path.split('#').next().unwrap_or_default();
    let safe: String = path.chars().filter(|c| !c.is_ascii_control() && *c != ' ').collect();
    if safe.starts_with('/') { safe } else { format!("/{safe}") }
}

fn exchange(
    mut stream: impl Read + Write,
    request: &[u8],
    max_bytes: usize,
) -> Result<Response, HttpError> {
    stream.write_all(request)?;
    stream.flush()?;

    let mut input = Vec::new();
    // Returns whether more may come.
    let mut receive = |input: &mut Vec<u8>| {
        let mut chunk = [0; 16 * 1024];
        let len = match stream.read(&mut chunk) {
            Ok(0) => return Ok(false),
            Ok(len) => len,
            // Some servers end a TLS session by closing the connection.
            Err(e) if e.kind() == io::ErrorKind::UnexpectedEof => return Ok(false),
            Err(e) if e.kind() == io::ErrorKind::Interrupted => 0,
            Err(e) => return Err(HttpError::Io(e)),
        };
        input.extend_from_slice(chunk.get(..len).unwrap_or_default());
        if input.len() > max_bytes { Err(HttpError::TooLong) } else { Ok(true) }
    };

    let mut searched = 0;
    while head_len(&input, searched).is_none() {
        searched = input.len();
        if !receive(&mut input)? {
            return Err(HttpError::Malformed);
        }
    }
    let (mut response, head) = parse_head(&input).ok_or(HttpError::Malformed)?;

    let mut used = head.len;
    match head.body {
        None => {
            while receive(&mut input)? {}
            response.body = input.split_off(used);
        }
        Some(mut body) => loop {
            let mut rest = input.get(used..).unwrap_or_default();
            match body.read(&mut rest, &mut response.body, max_bytes as u64) {
                Err(BodyError::TooLong) => return Err(HttpError::TooLong),
                Err(BodyError::Malformed) => return Err(HttpError::Malformed),
                // Trailer fields are not waited for.
                Ok(false) if !matches!(body, Body::Trailer(_)) => used = input.len() - rest.len(),
                Ok(_) => break,
            }
            if !receive(&mut input)? {
                return Err(HttpError::Malformed);
            }
        },
    }

    // No caller reads the body of an error response.
    if head.is_compressed && response.status == 200 && !response.body.is_empty() {
        response.body = decompress(&response.body, max_bytes)?;
    }
    Ok(response)
}

/// The information about the body that the head of a response contains.
struct ResponseHead {
    len: usize,
    /// `None` if the body ends when the connection closes.
    body: Option<Body>,
    is_compressed: bool,
}

fn parse_head(input: &[u8]) -> Option<(Response, ResponseHead)> {
    let mut headers = [httparse::EMPTY_HEADER; MAX_HEADERS];
    let mut parsed = httparse::Response::new(&mut headers);
    let httparse::Status::Complete(len) = parsed.parse(input).ok()? else { return None };
    let headers = Headers(parsed.headers);
    let is = |name, word| headers.get(name).is_some_and(|value| value.eq_ignore_ascii_case(word));
    let body = match headers.get("content-length") {
        _ if is("transfer-encoding", "chunked") => Some(Body::ChunkSize),
        Some(length) => Some(Body::Length(length.parse().ok()?)),
        None => None,
    };
    let response = Response {
        status: parsed.code?,
        reason: parsed.reason.unwrap_or_default().to_owned(),
        body: Vec::new(),
        location: headers.get("location").map(str::to_owned),
    };
    Some((response, ResponseHead { len, body, is_compressed: is("content-encoding", "gzip") }))
}

fn decompress(body: &[u8], max_bytes: usize) -> Result<Vec<u8>, HttpError> {
    let mut whole = Vec::new();
    let mut decoder = MultiGzDecoder::new(body).take((max_bytes as u64).saturating_add(1));
    decoder.read_to_end(&mut whole).map_err(HttpError::Gzip)?;
    if whole.len() > max_bytes { Err(HttpError::TooLong) } else { Ok(whole) }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// A server that sends this byte by byte, and then closes the connection.
    struct Trickle(&'static [u8]);

    impl Read for Trickle {
        fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
            self.0.read(&mut buffer[..1])
        }
    }

    impl Write for Trickle {
        fn write(&mut self, buffer: &[u8]) -> io::Result<usize> {
            Ok(buffer.len())
        }

        fn flush(&mut self) -> io::Result<()> {
            Ok(())
        }
    }

    #[test]
    fn a_truncated_or_oversized_response_is_an_error() {
        let (malformed, too_long) = (Err("malformed HTTP response"), Err("answer too long"));
        for (rest, expected) in [
            ("Content-Length: 2\r\n\r\nhigh", Ok("hi")),
            ("\r\nuntil the end", Ok("until the end")),
            ("Transfer-Encoding: chunked\r\n\r\n1\r\nh\r\n1;x\r\ni\r\n0\r\n", Ok("hi")),
            ("Transfer-Encoding: chunked\r\n\r\n1\r\nh\r\n", malformed),
            ("Content-Length: 3\r\n\r\nhi", malformed),
            ("Content-Length: 2\r\n", malformed),
            ("Content-Length: 81\r\n\r\n", too_long),
            (&format!("\r\n{}", "x".repeat(62)), too_long),
            (&format!("A: {}", "x".repeat(62)), too_long),
        ] {
            let reply = format!("HTTP/1.1 200 OK\r\n{rest}").leak();
            let body = exchange(Trickle(reply.as_bytes()), b"", 80).map(|reply| reply.body);
            let expected = expected.map(Vec::from).map_err(String::from);
            assert_eq!(body.map_err(|e| e.to_string()), expected, "{rest:?}");
        }
    }

    #[test]
    fn redirect_locations_of_all_forms_are_resolved() {
        for (location, to) in [
            ("https://other/x", "https://other/x"),
            ("//other/x", "http://other/x"),
            ("/x?u=http://other", "http://u:p@host:1/x?u=http://other"),
            ("x", "http://u:p@host:1/a/x"),
        ] {
            assert_eq!(redirected("http://u:p@host:1/a/b?c=/d", location), to);
        }
        assert_eq!(redirected("http://host", "x"), "http://host/x");
    }
}
