//! Fetching claims from a server by HTTP or HTTPS.

use super::ResolverError;
use nats_base::config::options::tls::TlsOptions;
use nats_base::config::url::Url;
use nats_base::http::client::{Client, HttpError, Request};
use nats_base::http::proxy::Proxies;
use nats_base::tls;
use parser::compat::quote::quote;
use std::time::Duration;

/// The total timeout of a request.
pub(super) const TIMEOUT: Duration = Duration::from_millis(1_900);
/// The maximum size of a response: the longest token plus a margin.
const MAX_RESPONSE_BYTES: usize = nats_base::jwt::MAX_TOKEN_BYTES + 64 * 1024;

/// The reason why a request to a URL resolver failed. Each variant holds the request's URL,
/// without its password.
#[derive(Debug, thiserror::Error)]
pub enum UrlFetchError {
    /// The request has not been answered with a valid response.
    #[error("could not fetch <{}>: {}", quote(.0), .1)]
    Request(String, #[source] HttpError),
    /// The status is not 200. Also holds the code and the reason phrase.
    #[error("could not fetch <{}>: {}", quote(.0), format!("{} {}", .1, .2).trim_end())]
    Status(String, u16, &'static str),
}

impl UrlFetchError {
    /// Whether the resolver has failed, rather than said that it does not have the account.
    pub(crate) fn is_outage(&self) -> bool {
        matches!(self, UrlFetchError::Request(..) | UrlFetchError::Status(_, 408 | 429 | 500.., _))
    }
}

/// Fetches from one server.
pub struct Fetcher {
    /// The resolver's URL, which ends with a slash.
    base: String,
    client: Client,
}

impl Fetcher {
    /// Creates a fetcher for a URL that ends with a slash.
    ///
    /// # Errors
    /// The URL is invalid, or TLS cannot be used as configured.
    pub fn new(base: &str, tls: Option<&TlsOptions>) -> Result<Fetcher, ResolverError> {
        let url = Url::parse(base)?;
        let tls = match tls::client::config(tls) {
            Ok(tls) => Some(tls),
            Err(error) if url.scheme == "https" => return Err(error.into()),
            // A plain HTTP URL needs TLS only if it redirects to HTTPS, so continue without TLS.
            Err(_) => None,
        };
        // The Go server ignores the proxy variables for its resolver.
        Ok(Fetcher { base: base.to_owned(), client: Client::new(tls, Proxies::default()) })
    }

    /// Fetches the claims of an account. With an empty name, only checks that the server is
    /// reachable.
    ///
    /// # Errors
    /// Returns why the fetch failed.
    pub fn fetch(&self, account: &str) -> Result<String, UrlFetchError> {
        let url = format!("{}{account}", self.base);
        let shown = match Url::parse(&url) {
            Ok(url) if url.user.is_some() => url.redacted().to_string(),
            _ => url.clone(),
        };
        let failed = |error| UrlFetchError::Request(shown.clone(), error);

        let request = Request::get(&url, TIMEOUT, MAX_RESPONSE_BYTES);
        let response = self.client.send(&request).map_err(failed)?;
        if response.status != 200 {
            return Err(UrlFetchError::Status(shown, response.status, response.reason()));
        }
        String::from_utf8(response.body).map_err(|_| failed(HttpError::Malformed))
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::io::{Read, Write};
    use std::net::TcpListener;
    use std::sync::Arc;

    /// Answers requests, each on a connection of its own, and returns them.
    fn reply_to_all<T>(texts: Vec<T>) -> (String, std::thread::JoinHandle<Vec<String>>)
    where
        T: AsRef<[u8]> + Send + 'static,
    {
        let listener = TcpListener::bind("127.0.0.1:0").unwrap();
        let address = listener.local_addr().unwrap().to_string();
        let thread = std::thread::spawn(move || {
            let mut requests = Vec::new();
            for text in texts {
                let (mut stream, _) = listener.accept().unwrap();
                let mut request = Vec::new();
                let mut chunk = [0; 1024];
                while !request.ends_with(b"\r\n\r\n") {
                    let n = stream.read(&mut chunk).unwrap();
                    request.extend_from_slice(&chunk[..n]);
                }
                stream.write_all(text.as_ref()).unwrap();
                requests.push(String::from_utf8(request).unwrap());
            }
            requests
        });
        (address, thread)
    }

    #[test]
    fn redirects_are_followed_but_credentials_are_not_sent_to_another_host() {
        let token = "HTTP/1.1 200 OK\r\nTransfer-Encoding: chunked\r\n\r\n5\r\ntoken\r\n0\r\n\r\n";
        let (there, last) = reply_to_all(vec![token.to_owned()]);
        let to = |location: &str| {
            format!("HTTP/1.1 302 Found\r\nLocation: {location}\r\nContent-Length: 0\r\n\r\n")
        };
        let (here, first) = reply_to_all(vec![to("/moved"), to(&format!("http://{there}/x"))]);
        let fetcher = Fetcher::new(&format!("http://u:p@{here}/"), None).unwrap();
        assert_eq!(fetcher.fetch("AX").unwrap(), "token");
        let requests = first.join().unwrap();
        for (request, path) in requests.iter().zip(["/AX", "/moved"]) {
            assert!(request.starts_with(&format!("GET {path} HTTP/1.1\r\n")), "{request}");
            assert!(request.contains("\r\nauthorization: Basic dTpw\r\n"), "{request}");
        }
        let [request] = last.join().unwrap().try_into().unwrap();
        assert!(request.starts_with("GET /x ") && !request.contains("authorization"), "{request}");
    }

    #[test]
    fn a_redirect_loop_fails_without_revealing_the_password() {
        let round = "HTTP/1.1 302 Found\r\nLocation: /AX\r\nContent-Length: 0\r\n\r\n";
        let (here, thread) = reply_to_all(vec![round.to_owned(); 11]);
        let fetcher = Fetcher::new(&format!("http://u:secret@{here}/"), None).unwrap();
        let error = fetcher.fetch("AX").unwrap_err().to_string();
        let shown = format!("could not fetch <\"http://u:xxxxx@{here}/AX\">: ");
        assert_eq!(error, format!("{shown}stopped after 10 redirects"));
        thread.join().unwrap();
    }

    #[test]
    fn compressed_responses_are_decoded() {
        let compressed = |text: &[u8]| {
            let mut encoder =
                flate2::write::GzEncoder::new(Vec::new(), flate2::Compression::fast());
            encoder.write_all(text).unwrap();
            let body = encoder.finish().unwrap();
            let head = format!(
                "HTTP/1.1 200 OK\r\nContent-Encoding: gzip\r\nContent-Length: {}\r\n\r\n",
                body.len()
            );
            [head.into_bytes(), body].concat()
        };
        let cut = "HTTP/1.1 200 OK\r\nContent-Encoding: gzip\r\nContent-Length: 5\r\n\r\ntoken";
        let bomb = compressed(&vec![b'x'; MAX_RESPONSE_BYTES + 1]);
        let (here, thread) = reply_to_all(vec![compressed(b"token"), cut.into(), bomb]);
        let fetcher = Fetcher::new(&format!("http://{here}/"), None).unwrap();
        assert_eq!(fetcher.fetch("AX").unwrap(), "token");
        assert!(fetcher.fetch("AX").is_err_and(|e| e.to_string().contains("gzip")));
        assert!(fetcher.fetch("AX").is_err_and(|e| e.to_string().contains("too long")));
        assert!(thread.join().unwrap()[0].contains("\r\naccept-encoding: gzip\r\n"));
    }

    #[test]
    fn responses_with_many_headers_are_accepted() {
        let many: String = (0..120).map(|n| format!("X-{n}: v\r\n")).collect();
        let text = format!("HTTP/1.1 200 OK\r\n{many}Content-Length: 5\r\n\r\ntoken");
        let (here, thread) = reply_to_all(vec![text]);
        let fetcher = Fetcher::new(&format!("http://{here}/"), None).unwrap();
        assert_eq!(fetcher.fetch("AX").unwrap(), "token");
        thread.join().unwrap();
    }

    /// Answers one request, and returns its first line.
    fn respond(text: &'static str) -> (String, std::thread::JoinHandle<String>) {
        let listener = TcpListener::bind("127.0.0.1:0").unwrap();
        let url = format!("http://{}/jwt/v1/accounts/", listener.local_addr().unwrap());
        let thread = std::thread::spawn(move || {
            let (mut stream, _) = listener.accept().unwrap();
            let mut request = Vec::new();
            let mut chunk = [0; 1024];
            while !request.ends_with(b"\r\n\r\n") {
                let n = stream.read(&mut chunk).unwrap();
                request.extend_from_slice(&chunk[..n]);
            }
            stream.write_all(text.as_bytes()).unwrap();
            String::from_utf8(request).unwrap().lines().next().unwrap().to_owned()
        });
        (url, thread)
    }

    #[test]
    fn the_response_body_is_returned_as_the_claims() {
        for text in [
            "HTTP/1.1 200 OK\r\nContent-Length: 5\r\n\r\ntoken",
            "HTTP/1.0 200 OK\r\n\r\ntoken",
            "HTTP/1.1 200 OK\r\nTransfer-Encoding: chunked\r\n\r\n2\r\nto\r\n3\r\nken\r\n0\r\n\r\n",
        ] {
            let (url, thread) = respond(text);
            let fetcher = Fetcher::new(&url, None).unwrap();
            assert_eq!(fetcher.fetch("AX").unwrap(), "token", "{text}");
            assert_eq!(thread.join().unwrap(), "GET /jwt/v1/accounts/AX HTTP/1.1");
        }
    }

    #[test]
    fn anything_but_success_is_an_error_with_the_address() {
        let (url, thread) = respond("HTTP/1.1 404 Not Found\r\nContent-Length: 0\r\n\r\n");
        let fetcher = Fetcher::new(&url, None).unwrap();
        assert_eq!(
            fetcher.fetch("AX").unwrap_err().to_string(),
            format!("could not fetch <\"{url}AX\">: 404 Not Found")
        );
        thread.join().unwrap();
        let (url, thread) = respond("nonsense");
        assert!(
            Fetcher::new(&url, None)
                .unwrap()
                .fetch("")
                .unwrap_err()
                .to_string()
                .contains("malformed")
        );
        thread.join().unwrap();
        // The server is no longer listening.
        assert!(Fetcher::new(&url, None).unwrap().fetch("").is_err());
    }

    /// Answers one request over TLS, with a certificate that no CA has issued. The thread returns
    /// whether a request arrived.
    fn answer_as_a_stranger() -> (String, std::thread::JoinHandle<bool>) {
        use eventloop::rustls::crypto::aws_lc_rs;
        use eventloop::rustls::pki_types::PrivatePkcs8KeyDer;
        use eventloop::rustls::{ServerConfig, ServerConnection, StreamOwned};
        let made = rcgen::generate_simple_self_signed(["localhost".to_owned()]).unwrap();
        let key = PrivatePkcs8KeyDer::from(made.signing_key.serialize_der());
        let provider = Arc::new(aws_lc_rs::default_provider());
        let config = ServerConfig::builder_with_provider(provider)
            .with_safe_default_protocol_versions()
            .unwrap()
            .with_no_client_auth()
            .with_single_cert(vec![made.cert.der().clone()], key.into())
            .unwrap();
        let listener = TcpListener::bind("127.0.0.1:0").unwrap();
        let port = listener.local_addr().unwrap().port();
        let thread = std::thread::spawn(move || {
            let (stream, _) = listener.accept().unwrap();
            let session = ServerConnection::new(Arc::new(config)).unwrap();
            let mut stream = StreamOwned::new(session, stream);
            let mut request = Vec::new();
            let mut chunk = [0; 1024];
            while !request.ends_with(b"\r\n\r\n") {
                match stream.read(&mut chunk) {
                    Ok(n @ 1..) => request.extend_from_slice(&chunk[..n]),
                    _ => return false,
                }
            }
            let response = "HTTP/1.1 200 OK\r\nContent-Length: 5\r\n\r\ntoken";
            stream.write_all(response.as_bytes()).unwrap();
            stream.flush().unwrap();
            true
        });
        (format!("https://localhost:{port}/"), thread)
    }

    #[test]
    fn the_resolver_certificate_is_verified_unless_insecure_is_set() {
        let own = rcgen::generate_simple_self_signed(["localhost".to_owned()]).unwrap();
        let ca = Some(own.cert.pem().into_bytes());
        let verifying = TlsOptions { ca, ..TlsOptions::default() };
        let (url, thread) = answer_as_a_stranger();
        let refused = Fetcher::new(&url, Some(&verifying)).unwrap().fetch("AX");
        assert!(refused.is_err_and(|e| e.to_string().contains("certificate")));
        assert!(!thread.join().unwrap(), "it was told nothing");
        let insecure = TlsOptions { insecure: true, ..verifying };
        let (url, thread) = answer_as_a_stranger();
        let fetched = Fetcher::new(&url, Some(&insecure)).unwrap().fetch("AX");
        assert_eq!(fetched.unwrap(), "token");
        assert!(thread.join().unwrap());
    }
}
