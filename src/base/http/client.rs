//! Asking a server by HTTP or HTTPS from a thread that may wait: one request a connection, with one
//! deadline. Used for the claims of accounts and the status of certificates.
//!
//! Redirections are followed within that deadline. Name and password in an address are sent to the
//! host of that address only.

use crate::base::config::url::Url;
use crate::base::process::errno::error_text;
use data_encoding::BASE64;
use eventloop::rustls::pki_types::ServerName;
use eventloop::rustls::{ClientConfig, ClientConnection, StreamOwned};
use flate2::read::MultiGzDecoder;
use std::io::{self, Read, Write};
use std::net::{TcpStream, ToSocketAddrs};
use std::sync::Arc;
use std::time::{Duration, Instant};

/// Redirections followed for one request.
const MAX_REDIRECTIONS: usize = 10;
/// Headers of a reply.
const MAX_HEADERS: usize = 256;

/// A request.
#[derive(Clone, Copy, Debug)]
pub struct Request<'a> {
    /// `GET` or `POST`.
    pub method: &'a str,
    /// The whole address.
    pub url: &'a str,
    /// Headers besides those that every request has, each with its line end.
    pub headers: &'a str,
    /// What is posted.
    pub body: &'a [u8],
    /// Time for all of it.
    pub timeout: Duration,
    /// The longest answer that is taken, head included.
    pub max_response_bytes: usize,
}

/// A reply.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Response {
    /// The status code.
    pub status: u16,
    /// The words behind it.
    pub reason: String,
    /// The body.
    pub body: Vec<u8>,
}

/// A stream whose reads and writes end at a deadline.
struct Timed {
    stream: TcpStream,
    deadline: Instant,
}

impl Timed {
    fn left(&self) -> io::Result<Duration> {
        let left = self.deadline.saturating_duration_since(Instant::now());
        if left.is_zero() { Err(io::ErrorKind::TimedOut.into()) } else { Ok(left) }
    }
}

impl Read for Timed {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        self.stream.set_read_timeout(Some(self.left()?))?;
        self.stream.read(buffer)
    }
}

impl Write for Timed {
    fn write(&mut self, buffer: &[u8]) -> io::Result<usize> {
        self.stream.set_write_timeout(Some(self.left()?))?;
        self.stream.write(buffer)
    }

    fn flush(&mut self) -> io::Result<()> {
        self.stream.flush()
    }
}

/// Asks, and waits for the reply. `tls` is for addresses with `https`.
///
/// # Errors
/// The text of what went wrong.
pub fn send(request: &Request<'_>, tls: Option<&Arc<ClientConfig>>) -> Result<Response, String> {
    send_only(request, tls, |_| true)
}

/// As [`send`], but only at addresses that `is_allowed` accepts, also after a redirection.
///
/// # Errors
/// The text of what went wrong.
pub fn send_only(
    request: &Request<'_>,
    tls: Option<&Arc<ClientConfig>>,
    is_allowed: fn(&str) -> bool,
) -> Result<Response, String> {
    let deadline = Instant::now() + request.timeout;
    let mut address = request.url.to_owned();
    for _ in 0..=MAX_REDIRECTIONS {
        if !is_allowed(&address) {
            return Err(format!("address {address:?} is not secure"));
        }
        let response = send_to(request, &address, deadline, tls)?;
        let malformed = || "malformed HTTP response".to_owned();
        let (mut response, compressed, location) = parse(&response).ok_or_else(malformed)?;
        // Nobody reads what comes with a refusal.
        if compressed && response.status == 200 && !response.body.is_empty() {
            response.body = decompress(&response.body, request.max_response_bytes)?;
        }
        match location {
            Some(location)
                if request.method == "GET" && matches!(response.status, 301..=303 | 307 | 308) =>
            {
                address = redirected(&address, &location);
            }
            _ => return Ok(response),
        }
    }
    Err(format!("stopped after {MAX_REDIRECTIONS} redirects"))
}

/// The address that a reply from another one leads to.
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

fn failure(error: &io::Error) -> String {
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
) -> Result<Vec<u8>, String> {
    let url = Url::parse(address)?;
    converse(request, address, &url, deadline, tls).map_err(|e| failure(&e))
}

fn converse(
    request: &Request<'_>,
    address: &str,
    url: &Url,
    deadline: Instant,
    tls: Option<&Arc<ClientConfig>>,
) -> io::Result<Vec<u8>> {
    let tls = match url.scheme.as_str() {
        "http" => None,
        "https" => Some(tls.ok_or_else(|| io::Error::other("no root certificates for https"))?),
        other => return Err(io::Error::other(format!("unsupported protocol scheme \"{other}\""))),
    };
    let host = url.hostname();
    let port = match url.port() {
        "" if tls.is_some() => 443,
        "" => 80,
        port => port.parse().map_err(|_| io::Error::other("invalid port"))?,
    };
    let mut last = io::Error::other("no address");
    let mut connected = None;
    for socket_address in (host, port).to_socket_addrs()? {
        let left = deadline.saturating_duration_since(Instant::now());
        if left.is_zero() {
            return Err(io::ErrorKind::TimedOut.into());
        }
        match TcpStream::connect_timeout(&socket_address, left) {
            Ok(stream) => {
                connected = Some(stream);
                break;
            }
            Err(e) => last = e,
        }
    }
    let Some(stream) = connected else { return Err(last) };
    let stream = Timed { stream, deadline };
    // The path as it was written: what is escaped in it stays so.
    let target = after_authority(address);
    let mut bytes = format!(
        "{} {target} HTTP/1.1\r\nHost: {}\r\nUser-Agent: nats-server\r\n\
         Accept-Encoding: gzip\r\nConnection: close\r\n{}",
        request.method, url.host, request.headers
    );
    if let Some(user) = &url.user {
        let password = user.password.as_ref().map_or("", |password| password.expose());
        let both = BASE64.encode(format!("{}:{password}", user.name).as_bytes());
        bytes.push_str(&format!("Authorization: Basic {both}\r\n"));
    }
    if request.method == "POST" {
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

/// What follows scheme and host in an address, without blanks and control characters that would end
/// the request's line.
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
    max_response_bytes: usize,
) -> io::Result<Vec<u8>> {
    stream.write_all(request)?;
    stream.flush()?;
    let mut response = Vec::new();
    let mut chunk = [0; 16 * 1024];
    loop {
        match stream.read(&mut chunk) {
            Ok(0) => return Ok(response),
            Ok(n) => response.extend_from_slice(chunk.get(..n).unwrap_or_default()),
            // Some servers end a TLS session by closing the connection.
            Err(e) if e.kind() == io::ErrorKind::UnexpectedEof => return Ok(response),
            Err(e) if e.kind() == io::ErrorKind::Interrupted => {}
            Err(e) => return Err(e),
        }
        if response.len() > max_response_bytes {
            return Err(io::Error::other("answer too long"));
        }
        if is_complete(&response) {
            return Ok(response);
        }
    }
}

/// Whether all of the reply has come, as far as it tells its length, so that its end need not be
/// waited for.
fn is_complete(reply: &[u8]) -> bool {
    let mut headers = [httparse::EMPTY_HEADER; MAX_HEADERS];
    let mut response = httparse::Response::new(&mut headers);
    let Ok(httparse::Status::Complete(head)) = response.parse(reply) else { return false };
    let body = reply.get(head..).unwrap_or_default();
    if is_chunked(&response) {
        return unchunk(body).is_some();
    }
    let length = header(&response, "content-length").and_then(|text| text.parse::<usize>().ok());
    length.is_some_and(|length| body.len() >= length)
}

fn is_chunked(response: &httparse::Response<'_, '_>) -> bool {
    let encoding = header(response, "transfer-encoding");
    encoding.is_some_and(|encoding| encoding.eq_ignore_ascii_case("chunked"))
}

fn header<'a>(response: &httparse::Response<'_, 'a>, name: &str) -> Option<&'a str> {
    let found = response.headers.iter().find(|h| h.name.eq_ignore_ascii_case(name))?;
    std::str::from_utf8(found.value).ok().map(str::trim)
}

/// A reply, whether its body is compressed, and where it leads if it says so.
fn parse(reply: &[u8]) -> Option<(Response, bool, Option<String>)> {
    let mut headers = [httparse::EMPTY_HEADER; MAX_HEADERS];
    let mut response = httparse::Response::new(&mut headers);
    let httparse::Status::Complete(head) = response.parse(reply).ok()? else { return None };
    let status = response.code?;
    let reason = response.reason.unwrap_or_default().to_owned();
    let body = reply.get(head..).unwrap_or_default();
    let body = if is_chunked(&response) {
        unchunk(body)?
    } else {
        match header(&response, "content-length") {
            Some(length) => body.get(..length.parse().ok()?)?.to_vec(),
            None => body.to_vec(),
        }
    };
    let location = header(&response, "location").map(str::to_owned);
    let encoding = header(&response, "content-encoding");
    let compressed = encoding.is_some_and(|encoding| encoding.eq_ignore_ascii_case("gzip"));
    Some((Response { status, reason, body }, compressed, location))
}

fn decompress(body: &[u8], max_bytes: usize) -> Result<Vec<u8>, String> {
    let mut whole = Vec::new();
    let more_than_allowed = u64::try_from(max_bytes).unwrap_or(u64::MAX).saturating_add(1);
    let mut decoder = MultiGzDecoder::new(body).take(more_than_allowed);
    decoder.read_to_end(&mut whole).map_err(|e| format!("gzip: {e}"))?;
    if whole.len() > max_bytes { Err("answer too long".to_owned()) } else { Ok(whole) }
}

fn unchunk(mut body: &[u8]) -> Option<Vec<u8>> {
    let mut whole = Vec::new();
    loop {
        let httparse::Status::Complete((start, size)) = httparse::parse_chunk_size(body).ok()?
        else {
            return None;
        };
        let size = usize::try_from(size).ok()?;
        if size == 0 {
            return Some(whole);
        }
        let end = start.checked_add(size)?;
        whole.extend_from_slice(body.get(start..end)?);
        body = body.get(end.checked_add(2)?..)?;
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn redirections_lead_to_addresses_of_all_forms() {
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
