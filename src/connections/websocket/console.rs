//! The files of the console (docs/console.md), which the WebSocket port serves below `/console`.
//!
//! The files are the same for every user, so they need no login. The console application connects
//! to this port as an ordinary client.

use nats_base::http::head::RequestHead;
use nats_base::runbook;
use std::sync::OnceLock;

/// The text that a binary without the console serves instead.
pub const NOT_BUILT: &str = "This binary was built without the console. Use a released \
    package or image, or install Node.js and run: cargo build --release --features console";

/// The content security policy, one directive a line. The development server reads the same file.
const POLICY: &str = include_str!("console-policy.txt");
const TEXT: &str = "Content-Type: text/plain; charset=utf-8\r\n";
const HTML: &str = "Content-Type: text/html; charset=utf-8\r\n";
const SCRIPT: &str = "Content-Type: text/javascript; charset=utf-8\r\nContent-Encoding: gzip\r\n";
const STYLE: &str = "Content-Type: text/css; charset=utf-8\r\nContent-Encoding: gzip\r\n";

struct File {
    path: &'static str,
    /// The headers that describe the body, each with its line end.
    headers: &'static str,
    body: &'static [u8],
}

/// The output of `console/build`. Every browser accepts gzip, so no uncompressed copy is included.
pub struct Bundle {
    /// `index.html`.
    pub page: &'static [u8],
    /// `main.js.gz`.
    pub script: &'static [u8],
    /// `main.css.gz`.
    pub style: &'static [u8],
    /// `licenses.txt`.
    pub licenses: &'static [u8],
}

static FILES: OnceLock<Vec<File>> = OnceLock::new();

/// Makes all servers of the process serve `bundle`. Only the first call has an effect.
pub fn install(bundle: &Bundle) {
    FILES.get_or_init(|| {
        vec![
            File { path: "/console", headers: HTML, body: bundle.page },
            File { path: "/console/main.js", headers: SCRIPT, body: bundle.script },
            File { path: "/console/main.css", headers: STYLE, body: bundle.style },
            File { path: "/console/licenses.txt", headers: TEXT, body: bundle.licenses },
        ]
    });
}

/// Returns the response to a request, or `None` if it is an upgrade or is not for the console.
pub(super) fn respond(request: &RequestHead<'_>) -> Option<Vec<u8>> {
    respond_from(FILES.get().map_or(&[], Vec::as_slice), request)
}

fn respond_from(files: &[File], request: &RequestHead<'_>) -> Option<Vec<u8>> {
    if !matches!(request.method, "GET" | "HEAD") || request.headers().get("Upgrade").is_some() {
        return None;
    }
    let path = request.target.split('?').next()?;

    // Locations are relative, so that they also work behind a proxy with a prefix of its own.
    let (status, headers, body): (_, _, &[u8]) = match files.iter().find(|it| it.path == path) {
        Some(file) => ("200 OK", file.headers, file.body),
        None if path == "/" => ("302 Found", "Location: console\r\n", b""),
        None if path == "/console/" => ("302 Found", "Location: ../console\r\n", b""),
        None if path == "/console" => ("501 Not Implemented", TEXT, NOT_BUILT.as_bytes()),
        None if path == "/console/runbook" => ("200 OK", HTML, runbook::page().as_bytes()),
        None if path.starts_with("/console/") || path == "/favicon.ico" => {
            ("404 Not Found", TEXT, b"Not Found\n")
        }
        None => return None,
    };

    let policy = POLICY.trim_end().replace('\n', "; ");
    let mut response = format!(
        "HTTP/1.1 {status}\r\n{headers}Content-Length: {}\r\nContent-Security-Policy: {policy}\r\n\
         X-Frame-Options: DENY\r\nX-Content-Type-Options: nosniff\r\n\
         Referrer-Policy: no-referrer\r\nCross-Origin-Resource-Policy: same-origin\r\n\
         Cache-Control: no-store\r\nConnection: close\r\n\r\n",
        body.len()
    )
    .into_bytes();
    if request.method == "GET" {
        response.extend_from_slice(body);
    }
    Some(response)
}

#[cfg(test)]
mod tests {
    use super::*;

    const PAGE: &[File] = &[File { path: "/console", headers: TEXT, body: b"page" }];

    fn ask(files: &[File], line: &str, headers: &str) -> Option<String> {
        let head = format!("{line} HTTP/1.1\r\nHost: h\r\n{headers}\r\n");
        let request = RequestHead::parse(head.as_bytes(), 2).unwrap();
        respond_from(files, &request).map(|bytes| String::from_utf8(bytes).unwrap())
    }

    #[test]
    fn the_console_answers_only_get_requests_without_a_websocket_upgrade() {
        for (line, headers, status) in [
            ("GET /console?a", "", Some("200")),
            ("GET /console/runbook", "", Some("200")),
            ("GET /", "", Some("302")),
            ("GET /console/", "", Some("302")),
            ("GET /console/../Cargo.toml", "", Some("404")),
            ("GET /consoles", "", None),
            ("POST /console", "", None),
            ("GET /console", "Upgrade: websocket\r\n", None),
            ("GET /", "Upgrade: websocket\r\n", None),
        ] {
            let response = ask(PAGE, line, headers);
            assert_eq!(response.as_deref().map(|it| &it[9..12]), status, "{line} {headers}");
        }
    }

    #[test]
    fn a_head_request_gets_the_same_headers_as_a_get_request() {
        let head = ask(PAGE, "HEAD /console", "").unwrap();
        assert!(head.contains("Content-Security-Policy: default-src 'none'; script-src 'self';"));
        assert_eq!(ask(PAGE, "GET /console", ""), Some(head + "page"));
    }

    #[test]
    fn a_binary_without_the_console_says_how_to_get_it() {
        let response = ask(&[], "GET /console", "").unwrap();
        assert!(response.starts_with("HTTP/1.1 501") && response.ends_with("--features console"));
    }
}
