//! A repository in an S3 bucket. `rusty-s3` signs each URL, and the server's HTTP client sends it.
//!
//! A signed URL is a secret, and S3 quotes parts of the URL in its error messages. Errors therefore
//! name only the object, the status and S3's error code.

use super::{MAX_LISTED, MAX_OBJECT_BYTES, Storage};
use crate::error::{Error, Result};
use crate::variable;
use eventloop::rustls::ClientConfig;
use md5::{Digest, Md5};
use nats_base::config::environment::ProcessEnvironment;
use nats_base::config::options::tls::TlsOptions;
use nats_base::http::client::{self, HttpError, Request, Response};
use rusty_s3::{Bucket, Credentials, S3Action, UrlStyle};
use std::io::ErrorKind;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

/// The number of attempts of a request. Every request is idempotent, because an object's content
/// never changes.
const ATTEMPTS: u32 = 5;
/// The pause after the first failed attempt, which then doubles.
const FIRST_PAUSE: Duration = Duration::from_millis(200);
const SIGNATURE_LIFETIME: Duration = Duration::from_secs(900);
const MAX_HEAD_BYTES: usize = 64 << 10;
/// The maximum size of a reply that is not an object. A page of a listing has 1,000 names.
const MAX_DOCUMENT_BYTES: usize = 4 << 20;
const PAGE_NAMES: usize = 1000;
const MAX_XML_DEPTH: usize = 16;

pub(super) struct S3 {
    bucket: Bucket,
    /// Empty, or ends with a slash.
    prefix: String,
    credentials: Credentials,
    tls: Option<Arc<ClientConfig>>,
    timeout: Duration,
}

impl S3 {
    /// Opens `BUCKET/PREFIX` with the settings of the environment.
    pub(super) fn open(location: &str, timeout: Duration) -> Result<S3> {
        let (name, prefix) = location.split_once('/').unwrap_or((location, ""));
        let is_plain = |it: char| it.is_ascii_alphanumeric() || matches!(it, '-' | '_' | '.');
        let mut folders = prefix.split('/').chain([name]);
        if name.is_empty()
            || !name.chars().all(is_plain)
            || folders.any(|it| it == "." || it == "..")
        {
            return Err(Error::Refused("write a bucket like s3://BUCKET/PREFIX".into()));
        }
        let prefix =
            prefix.split('/').filter(|it| !it.is_empty()).flat_map(|it| [it, "/"]).collect();

        let region = variable("AWS_REGION").or_else(|| variable("AWS_DEFAULT_REGION"));
        let region = region.unwrap_or_else(|| "us-east-1".to_owned());
        let custom = variable("AWS_ENDPOINT_URL_S3").or_else(|| variable("AWS_ENDPOINT_URL"));
        // The AWS certificate is not valid for a host name that contains a bucket name with dots.
        let has_own_host = custom.is_none() && !name.contains('.');
        let style = if has_own_host { UrlStyle::VirtualHost } else { UrlStyle::Path };
        let endpoint = custom.unwrap_or_else(|| format!("https://s3.{region}.amazonaws.com"));
        let endpoint = format!("{}/", endpoint.trim_end_matches('/')).parse().ok();
        let bucket = endpoint.and_then(|url| Bucket::new(url, style, name.to_owned(), region).ok());
        let invalid =
            "AWS_ENDPOINT_URL must be like https://HOST:PORT, and AWS_REGION like eu-west-1";
        let bucket = bucket.ok_or_else(|| Error::Refused(invalid.into()))?;

        let tls = if bucket.base_url().scheme() == "https" {
            let ca_file = variable("AWS_CA_BUNDLE").unwrap_or_default();
            let mut options = TlsOptions { ca_file, ..TlsOptions::default() };
            options
                .read_files(&ProcessEnvironment)
                .map_err(|error| Error::Refused(error.to_string()))?;
            Some(
                nats_base::tls::client::config(Some(&options))
                    .map_err(|error| Error::Refused(error.to_string()))?,
            )
        } else {
            None
        };
        Ok(S3 { bucket, prefix, credentials: credentials()?, tls, timeout })
    }

    /// Sends a request until S3 has served or refused it. The result is a success or a 404.
    fn send(&self, action: &str, name: &str, request: Request<'_>) -> Result<Response> {
        let mut attempt = 1;
        loop {
            let (reason, is_transient) = match client::send_once(&request, self.tls.as_ref()) {
                Ok(response) if matches!(response.status, 200 | 204) => return Ok(response),
                Ok(response) => match (response.status, error_code(&response)) {
                    (404, code) if code == "NoSuchKey" && request.method != "PUT" => {
                        return Ok(response);
                    }
                    (status, code) => {
                        let is_transient = matches!(status, 408 | 409 | 429 | 500..)
                            || matches!(code.as_str(), "RequestTimeout" | "BadDigest");
                        let advice = if status == 301 { "; check AWS_REGION" } else { "" };
                        (format!("status {status} {code}{advice}"), is_transient)
                    }
                },
                Err(HttpError::TooLong) => ("the reply is too large".to_owned(), false),
                Err(HttpError::Io(error))
                    if matches!(error.kind(), ErrorKind::TimedOut | ErrorKind::WouldBlock) =>
                {
                    (format!("no whole reply within {:?} (--timeout)", self.timeout), true)
                }
                Err(error @ (HttpError::Io(_) | HttpError::Malformed)) => (error.to_string(), true),
                // The other errors may quote the URL.
                Err(_) => ("the address or the reply is unusable".to_owned(), false),
            };
            if !is_transient || attempt == ATTEMPTS {
                return Err(self.failed(action, name, reason.trim_end()));
            }
            std::thread::sleep(FIRST_PAUSE * (1 << (attempt - 1)));
            attempt += 1;
        }
    }

    fn request<'a>(&self, method: &'a str, url: &'a str) -> Request<'a> {
        let headers = "Accept-Encoding: identity\r\n";
        let max_response_bytes = MAX_DOCUMENT_BYTES;
        Request { method, url, headers, body: b"", timeout: self.timeout, max_response_bytes }
    }

    /// Returns the lifetime of a signed URL, which is long enough for all attempts of a request. S3
    /// allows a week at most.
    fn lifetime(&self) -> Duration {
        (SIGNATURE_LIFETIME + self.timeout * ATTEMPTS).min(Duration::from_secs(7 * 86_400))
    }

    fn failed(&self, action: &str, name: &str, reason: &str) -> Error {
        let (bucket, prefix) = (self.bucket.name(), &self.prefix);
        Error::Storage(format!("cannot {action} s3://{bucket}/{prefix}{name}: {reason}"))
    }
}

impl Storage for S3 {
    fn put(&self, object: &str, bytes: &[u8]) -> Result<()> {
        let key = format!("{}{object}", self.prefix);
        // This header lets S3 refuse a corrupted upload. A bucket with Object Lock requires the
        // header.
        let digest = data_encoding::BASE64.encode(&Md5::digest(bytes));
        let mut action = self.bucket.put_object(Some(&self.credentials), &key);
        action.headers_mut().insert("content-md5", &digest);
        let url = action.sign(self.lifetime());

        let request = self.request("PUT", url.as_str());
        let headers = &format!("{}Content-MD5: {digest}\r\n", request.headers);
        self.send("write", object, Request { headers, body: bytes, ..request }).map(drop)
    }

    fn get(&self, object: &str) -> Result<Option<Vec<u8>>> {
        let key = format!("{}{object}", self.prefix);
        let url = self.bucket.get_object(Some(&self.credentials), &key).sign(self.lifetime());
        let max_response_bytes = MAX_OBJECT_BYTES + MAX_HEAD_BYTES;
        let request = Request { max_response_bytes, ..self.request("GET", url.as_str()) };
        let response = self.send("read", object, request)?;
        Ok((response.status != 404).then_some(response.body))
    }

    fn delete(&self, object: &str) -> Result<()> {
        let key = format!("{}{object}", self.prefix);
        let url = self.bucket.delete_object(Some(&self.credentials), &key).sign(self.lifetime());
        self.send("delete", object, self.request("DELETE", url.as_str())).map(drop)
    }

    fn list(&self, folder: &str, after: &str, limit: usize) -> Result<Vec<String>> {
        let slash = if folder.is_empty() { "" } else { "/" };
        let prefix = format!("{}{folder}{slash}", self.prefix);
        let mut names = Vec::new();
        let mut token = None;
        // A page may be empty, so the number of pages is limited too.
        for _ in 0..=MAX_LISTED / PAGE_NAMES {
            // `ListObjectsV2` is a GET of the bucket itself.
            let mut action = self.bucket.get_object(Some(&self.credentials), "");
            let query = action.query_mut();
            query.insert("list-type", "2");
            query.insert("delimiter", "/");
            query.insert("prefix", &prefix);
            query.insert("max-keys", limit.min(PAGE_NAMES).to_string());
            if let Some(token) = token.take() {
                query.insert("continuation-token", token);
            } else if !after.is_empty() {
                query.insert("start-after", format!("{prefix}{after}"));
            }
            let url = action.sign(self.lifetime());

            let response = self.send("list", folder, self.request("GET", url.as_str()))?;
            let page = Page::parse(&response.body, &prefix);
            let page =
                page.ok_or_else(|| self.failed("list", folder, "the reply is no listing"))?;
            names.extend(page.names.into_iter().filter(|name| name.as_str() > after));
            if names.len() > MAX_LISTED {
                break;
            }
            if page.next.is_none() || names.len() >= limit {
                names.sort();
                names.dedup();
                names.truncate(limit);
                return Ok(names);
            }
            token = page.next;
        }
        Err(self.failed("list", folder, "too many objects"))
    }

    fn finish_deleting(&self, _folder: &str) -> Result<()> {
        Ok(())
    }
}

/// A page of a listing.
#[derive(PartialEq, Debug)]
struct Page {
    names: Vec<String>,
    /// The token of the next page.
    next: Option<String>,
}

impl Page {
    fn parse(body: &[u8], prefix: &str) -> Option<Page> {
        let document = document(body)?;
        let root =
            Some(document.root_element()).filter(|it| it.has_tag_name("ListBucketResult"))?;
        let mut names = Vec::new();
        for node in root.children() {
            let key = match node.tag_name().name() {
                "Contents" => child_text(node, "Key")?,
                "CommonPrefixes" => child_text(node, "Prefix")?,
                _ => continue,
            };
            let name = key.strip_prefix(prefix)?.trim_end_matches('/');
            // Pruning deletes the listed names, so a name must not refer to anything outside its
            // folder.
            if !matches!(name, "" | "." | "..") && !name.contains(['/', '\\']) {
                names.push(name.to_owned());
            }
        }
        let next = match child_text(root, "IsTruncated")? {
            "false" => None,
            _ => Some(child_text(root, "NextContinuationToken")?.to_owned()),
        };
        Some(Page { names, next })
    }
}

fn document(body: &[u8]) -> Option<roxmltree::Document<'_>> {
    let text = std::str::from_utf8(body).ok()?;
    // The XML parser is recursive, so limit the nesting depth before parsing. Refuse comments and
    // processing instructions, which could hide tags from this check.
    let mut depth = 0_usize;
    for tag in text.split('<').skip(1) {
        let inside = tag.split('>').next().unwrap_or_default();
        let is_empty_element = inside.ends_with('/') && !inside.contains(['"', '\'']);
        match tag.as_bytes().first() {
            Some(b'!') => return None,
            // Refuse `<?` inside an element: only the XML declaration at the start is expected.
            Some(b'?') if depth > 0 => return None,
            Some(b'/') => depth = depth.saturating_sub(1),
            _ if is_empty_element => {}
            _ if depth == MAX_XML_DEPTH => return None,
            _ => depth += 1,
        }
    }
    roxmltree::Document::parse(text).ok()
}

fn child_text<'a>(node: roxmltree::Node<'a, '_>, name: &str) -> Option<&'a str> {
    node.children().find(|child| child.has_tag_name(name))?.text()
}

/// The code of an error, such as `AccessDenied`; empty if the reply has none.
fn error_code(response: &Response) -> String {
    let document = document(&response.body);
    let code = document.as_ref().and_then(|it| child_text(it.root_element(), "Code"));
    code.unwrap_or_default().chars().take_while(char::is_ascii_alphanumeric).take(64).collect()
}

/// Finds the credentials in the environment, or else in the shared credentials file.
fn credentials() -> Result<Credentials> {
    if let Some(found) = credentials_from(|name| variable(&name.to_uppercase())) {
        return Ok(found);
    }
    let missing = "S3 needs AWS_ACCESS_KEY_ID and AWS_SECRET_ACCESS_KEY, or a credentials file";
    let in_home = || Some(Path::new(&variable("HOME")?).join(".aws/credentials"));
    let path = variable("AWS_SHARED_CREDENTIALS_FILE").map(PathBuf::from).or_else(in_home);
    let path = path.ok_or_else(|| Error::Refused(missing.into()))?;
    let text = std::fs::read_to_string(&path);
    let text = text.map_err(|it| Error::Refused(format!("{missing}: {}: {it}", path.display())))?;

    let title = format!("[{}]", variable("AWS_PROFILE").as_deref().unwrap_or("default"));
    let found = credentials_from(|name| {
        let lines = text.lines().map(str::trim).skip_while(|line| *line != title).skip(1);
        let mut fields =
            lines.take_while(|it| !it.starts_with('[')).filter_map(|it| it.split_once('='));
        fields.find(|(key, _)| key.trim() == name).map(|(_, value)| value.trim().to_owned())
    });
    found.ok_or_else(|| Error::file(&path, format!("the profile {title} has no keys")))
}

fn credentials_from(get: impl Fn(&str) -> Option<String>) -> Option<Credentials> {
    let (id, secret) = (get("aws_access_key_id")?, get("aws_secret_access_key")?);
    Some(match get("aws_session_token") {
        Some(token) => Credentials::new_with_token(id, secret, token),
        None => Credentials::new(id, secret),
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_listing_rejects_incomplete_pages_and_keys_outside_the_prefix() {
        let parse = |content: &str| {
            let xmlns = "http://s3.amazonaws.com/doc/2006-03-01/";
            let body = format!(
                "<?xml version=\"1.0\"?><ListBucketResult xmlns=\"{xmlns}\">{content}</ListBucketResult>"
            );
            Page::parse(body.as_bytes(), "p/").map(|page| (page.names.join(" "), page.next))
        };
        let end = "<IsTruncated>false</IsTruncated>";
        let keys = ["p/a", "p/", "p/..", "p/../b"]
            .map(|it| format!("<Contents><Key>{it}</Key><Owner/></Contents>"));
        let folder = "<CommonPrefixes><Prefix>p/f/</Prefix></CommonPrefixes>";
        assert_eq!(parse(&format!("{}{folder}{end}", keys.concat())), Some(("a f".into(), None)));

        let more = "<IsTruncated>true</IsTruncated>";
        let token = "<NextContinuationToken>t</NextContinuationToken>";
        assert_eq!(parse(&format!("{more}{token}")), Some((String::new(), Some("t".into()))));
        let outside = format!("<Contents><Key>q/a</Key></Contents>{end}");
        for hostile in [more, "", &outside, &"<a>".repeat(100_000), &"<a b='/>'>".repeat(100_000)] {
            assert_eq!(parse(hostile), None);
        }
    }
}
