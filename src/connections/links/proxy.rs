//! Connects through an HTTP proxy, for leafnodes in networks without direct outbound access.

use super::dial::dial;
use data_encoding::BASE64;
use nats_base::config::options::leafnode::HttpProxyOptions;
use nats_base::config::url::Url;
use std::io::{Read, Write};
use std::net::{SocketAddr, TcpStream};
use std::time::{Duration, Instant};

/// Size limit for the head of the proxy's response.
const MAX_HEAD_BYTES: usize = 16 * 1024;

/// Connects through the proxy to `target`, a `host:port` that the proxy resolves. The timeout
/// covers all steps.
///
/// # Errors
/// Returns a message for the log.
pub(crate) fn dial_through(
    proxy: &HttpProxyOptions,
    target: &str,
    random: u64,
    timeout: Duration,
) -> Result<(TcpStream, SocketAddr), String> {
    let url = Url::parse(proxy.url.expose()).map_err(|error| error.to_string())?;
    let own = u64::try_from(proxy.timeout.as_nanos()).unwrap_or(0);
    let timeout = if own > 0 { Duration::from_nanos(own) } else { timeout };
    let deadline = Instant::now() + timeout;
    let dialed = dial(&url.host, random, timeout);
    let (mut stream, address) =
        dialed.map_err(|error| format!("failed to connect to proxy: {error}"))?;
    let failed = |what: &str, error: std::io::Error| format!("proxy CONNECT {what}: {error}");
    stream.set_nonblocking(false).map_err(|e| failed("failed", e))?;

    let mut request = format!("CONNECT {target} HTTP/1.1\r\nHost: {target}\r\n");
    if !proxy.username.is_empty() && !proxy.password.is_empty() {
        let login = format!("{}:{}", proxy.username, proxy.password.expose());
        request.push_str("Proxy-Authorization: Basic ");
        request.push_str(&BASE64.encode(login.as_bytes()));
        request.push_str("\r\n");
    }
    request.push_str("\r\n");
    stream.set_write_timeout(Some(timeout)).map_err(|e| failed("failed", e))?;
    stream.write_all(request.as_bytes()).map_err(|e| failed("could not be sent", e))?;

    let head = read_head(&mut stream, deadline)?;
    validate(&head)?;
    stream.set_nonblocking(true).map_err(|e| failed("failed", e))?;
    Ok((stream, address))
}

/// Reads the head of the proxy's response byte by byte, so that no data from the server behind it
/// is consumed.
fn read_head(stream: &mut TcpStream, deadline: Instant) -> Result<Vec<u8>, String> {
    let mut head = Vec::new();
    while !head.ends_with(b"\r\n\r\n") {
        let left = deadline.saturating_duration_since(Instant::now());
        if left.is_zero() || head.len() >= MAX_HEAD_BYTES {
            let why = if left.is_zero() { "i/o timeout" } else { "the answer is too long" };
            return Err(format!("failed to read proxy response: {why}"));
        }
        let mut byte = [0];
        let read = stream.set_read_timeout(Some(left)).and_then(|()| stream.read(&mut byte));
        match read {
            Ok(0) => return Err("failed to read proxy response: unexpected EOF".to_owned()),
            Ok(_) => head.extend_from_slice(&byte),
            Err(e) if e.kind() == std::io::ErrorKind::Interrupted => {}
            Err(e) => return Err(format!("failed to read proxy response: {e}")),
        }
    }
    Ok(head)
}

fn validate(head: &[u8]) -> Result<(), String> {
    let mut headers = [httparse::EMPTY_HEADER; 64];
    let mut response = httparse::Response::new(&mut headers);
    match response.parse(head) {
        Ok(_) if response.code == Some(200) => Ok(()),
        Ok(_) => {
            let (code, reason) = (response.code.unwrap_or(0), response.reason.unwrap_or_default());
            Err(format!("proxy CONNECT failed: {code} {reason}"))
        }
        Err(e) => Err(format!("failed to read proxy response: {e}")),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_success_status_from_the_proxy_opens_the_tunnel() {
        let validated = |head: &str| validate(head.as_bytes());
        assert_eq!(validated("HTTP/1.1 200 Connection established\r\n\r\n"), Ok(()));
        let refused = validated("HTTP/1.1 407 Proxy Authentication Required\r\nA: b\r\n\r\n");
        assert_eq!(refused, Err("proxy CONNECT failed: 407 Proxy Authentication Required".into()));
        assert!(validated("nonsense\r\n\r\n").is_err());
    }
}
