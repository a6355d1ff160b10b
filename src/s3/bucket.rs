//! The operations on a bucket.

use crate::credentials::{Clients, Provider};
use crate::listing::{Page, VersionPage};
use crate::retry::{Retries, requested_pause};
use crate::{RequestError, SetupError, Variables, endpoint};
use jiff::Timestamp;
use md5::{Digest, Md5};
use nats_base::config::environment::ProcessEnvironment;
use nats_base::config::options::tls::TlsOptions;
use nats_base::http::client::{Client, Request, Response};
use nats_base::http::proxy::Proxies;
use rusty_s3::{Credentials, S3Action};
use std::ops::Range;
use std::time::{Duration, Instant};
use url::Url;

/// Each attempt is signed anew, and S3 checks the signature when the request begins.
const SIGNATURE_LIFETIME: Duration = Duration::from_secs(900);
/// The maximum size of a reply that is not an object. A page of a listing has 1,000 names.
const MAX_DOCUMENT_BYTES: usize = 4 << 20;
const PAGE_NAMES: usize = 1000;
/// The maximum number of pages of one listing. A page may be empty.
const MAX_PAGES: usize = 2_000;
/// The maximum memory of the names of one listing.
const MAX_LISTING_BYTES: usize = 256 << 20;
/// A page with this many objects in ascending order shows that the service lists in that order.
const ORDER_PROOF_NAMES: usize = 32;

/// A bucket. Its methods block, and any thread may call them.
///
/// A failed request is repeated, so an object must never be written with different contents.
pub struct Bucket {
    address: rusty_s3::Bucket,
    credentials: Provider,
    clients: Clients,
    timeout: Duration,
    retries: bool,
}

/// What a deletion has done.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Deletion {
    /// The object no longer takes space.
    Removed,
    /// The bucket keeps the object as a noncurrent version.
    KeptAsVersion,
}

impl Bucket {
    /// Reads the settings, and sends no request. `timeout` limits each attempt of a request, and is
    /// also the time for which a failing request is repeated.
    ///
    /// # Errors
    /// The name or a variable is invalid, or there are no credentials.
    pub fn open(
        name: &str,
        variable: Variables<'_>,
        timeout: Duration,
    ) -> Result<Bucket, SetupError> {
        let address = endpoint::bucket(name, variable)?;
        let credentials = Provider::new(variable)?;
        let proxies = Proxies::from_variables(variable);

        let mut options = TlsOptions {
            ca_file: variable("AWS_CA_BUNDLE").unwrap_or_default(),
            ..TlsOptions::default()
        };
        let tls = options.read_files(&ProcessEnvironment).map_err(|it| it.to_string());
        let tls = tls.and_then(|_| {
            nats_base::tls::client::config(Some(&options)).map_err(|it| it.to_string())
        });
        let tls = match tls {
            Err(error) if address.base_url().scheme() == "https" || credentials.needs_tls() => {
                return Err(SetupError::Tls(error));
            }
            tls => tls.ok(),
        };
        let clients = Clients {
            public: Client::new(tls.clone(), proxies),
            direct: Client::new(tls, Proxies::default()),
        };
        Ok(Bucket { address, credentials, clients, timeout, retries: true })
    }

    /// Makes a failed request fail at once, for a caller that repeats its work itself.
    #[must_use]
    pub fn without_retries(self) -> Bucket {
        Bucket { retries: false, ..self }
    }

    /// The bucket's name.
    pub fn name(&self) -> &str {
        self.address.name()
    }

    /// Stores an object.
    ///
    /// # Errors
    /// The request has failed, and the object may or may not exist.
    pub fn put(&self, key: &str, body: &[u8]) -> Result<(), RequestError> {
        // This header lets S3 refuse a corrupted upload. A bucket with Object Lock requires the
        // header.
        let digest = data_encoding::BASE64.encode(&Md5::digest(body));
        let sign = |credentials: &Credentials| {
            let mut action = self.address.put_object(Some(credentials), key);
            action.headers_mut().insert("content-md5", &digest);
            action.sign(SIGNATURE_LIFETIME)
        };
        let headers = &[("Content-MD5", digest.as_str())];
        self.send(Request { headers, body, ..self.request("PUT") }, &sign).map(drop)
    }

    /// Reads an object; `None` only if the object is known not to exist.
    ///
    /// # Errors
    /// The request has failed, or the object has more than `max_bytes`.
    pub fn get(&self, key: &str, max_bytes: usize) -> Result<Option<Vec<u8>>, RequestError> {
        Ok(self.read(key, &[("Accept-Encoding", "identity")], max_bytes)?.map(|it| it.body))
    }

    /// Reads a range that is not empty. The result is shorter if the object ends earlier, and `None`
    /// only if the object is known not to exist.
    ///
    /// # Errors
    /// The request has failed, or the service has answered with another range.
    pub fn get_range(&self, key: &str, range: Range<u64>) -> Result<Option<Vec<u8>>, RequestError> {
        let wanted = format!("bytes={}-{}", range.start, range.end - 1);
        let headers = &[("Accept-Encoding", "identity"), ("Range", wanted.as_str())];
        let len = usize::try_from(range.end - range.start).unwrap_or(usize::MAX);
        // The limit also applies to the body of an error.
        let response = match self.read(key, headers, len.max(MAX_DOCUMENT_BYTES)) {
            Err(RequestError::Refused { status: 416, .. }) => return Ok(Some(Vec::new())),
            response => response?,
        };
        let Some(response) = response else { return Ok(None) };

        // A caller takes a short result for a short object, so the reply must say that it is one.
        let stated = response.header("Content-Range").and_then(content_range);
        let got = range.start..range.start + response.body.len() as u64;
        match stated {
            Some((sent, total)) if sent == got && sent.end == range.end.min(total) => {
                Ok(Some(response.body))
            }
            None if response.status == 200 && got == range && range.start == 0 => {
                Ok(Some(response.body))
            }
            _ => Err(RequestError::Unusable("the reply is not the requested range".into())),
        }
    }

    /// Whether an object exists that is not empty. Reads its first byte, because the reply to a
    /// `HEAD` has no error code. A service that ignores the range may send up to `max_bytes`.
    ///
    /// # Errors
    /// The request has failed.
    pub fn contains(&self, key: &str, max_bytes: usize) -> Result<bool, RequestError> {
        let headers = &[("Accept-Encoding", "identity"), ("Range", "bytes=0-0")];
        match self.read(key, headers, max_bytes) {
            Err(RequestError::Refused { status: 416, .. }) => Ok(false),
            response => Ok(response?.is_some()),
        }
    }

    /// Deletes an object, unless the object is gone already. Never deletes a version.
    ///
    /// # Errors
    /// The request has failed.
    pub fn delete(&self, key: &str) -> Result<Deletion, RequestError> {
        let sign =
            |it: &Credentials| self.address.delete_object(Some(it), key).sign(SIGNATURE_LIFETIME);
        let response = unless_missing(self.send(self.request("DELETE"), &sign))?;
        let is_kept = response.is_some_and(|it| it.header("x-amz-delete-marker") == Some("true"));
        Ok(if is_kept { Deletion::KeptAsVersion } else { Deletion::Removed })
    }

    /// Returns the names of all objects and folders directly below `prefix`, which is empty or ends
    /// with a slash. The names ascend, in whatever order the service lists them.
    ///
    /// # Errors
    /// A request has failed, or there are too many names.
    pub fn list(&self, prefix: &str) -> Result<Vec<String>, RequestError> {
        let mut names = Vec::new();
        let mut bytes = 0;
        let mut token = None;
        for _ in 0..MAX_PAGES {
            let page = self.page(prefix, PAGE_NAMES, token.as_deref())?;
            // The vector may have twice the capacity that it needs.
            bytes += page.names.iter().map(|it| it.len() + 2 * size_of::<String>()).sum::<usize>();
            if bytes > MAX_LISTING_BYTES {
                break;
            }
            names.extend(page.names);
            token = page.next;
            if token.is_none() {
                return Ok(sorted(names));
            }
        }
        Err(too_many())
    }

    /// Returns the start of [`Bucket::list`] for a folder of objects, usually with one short
    /// request. If that request shows another order than that of the names, lists the whole folder.
    ///
    /// A service that sorts each page, but not the whole listing, is not recognised. Use
    /// [`Bucket::list`] where a missing name would do harm.
    ///
    /// # Errors
    /// A request has failed, or there are too many names.
    pub fn list_first(&self, prefix: &str) -> Result<Vec<String>, RequestError> {
        let page = self.page(prefix, ORDER_PROOF_NAMES, None)?;
        if page.next.is_none() || page.ordered_objects >= ORDER_PROOF_NAMES {
            return Ok(sorted(page.names));
        }
        self.list(prefix)
    }

    /// Returns the bytes of all noncurrent versions below `prefix`.
    ///
    /// # Errors
    /// A request has failed, for example without the permission `s3:ListBucketVersions`.
    pub fn noncurrent_bytes(&self, prefix: &str) -> Result<u64, RequestError> {
        let mut bytes = 0_u64;
        let mut next: Option<(String, String)> = None;
        for _ in 0..MAX_PAGES {
            let mut query = vec![("versions", ""), ("prefix", prefix)];
            if let Some((key, version)) = &next {
                query.push(("key-marker", key));
                query.extend(
                    (!version.is_empty()).then_some(("version-id-marker", version.as_str())),
                );
            }
            let page = VersionPage::parse(&self.query(&query)?).ok_or_else(no_listing)?;
            bytes = bytes.saturating_add(page.noncurrent_bytes);
            next = page.next;
            if next.is_none() {
                return Ok(bytes);
            }
        }
        Err(too_many())
    }

    fn read(
        &self,
        key: &str,
        headers: &[(&str, &str)],
        max_bytes: usize,
    ) -> Result<Option<Response>, RequestError> {
        let sign =
            |it: &Credentials| self.address.get_object(Some(it), key).sign(SIGNATURE_LIFETIME);
        unless_missing(
            self.send(Request { headers, max_body_bytes: max_bytes, ..self.request("GET") }, &sign),
        )
    }

    fn page(
        &self,
        prefix: &str,
        max_names: usize,
        token: Option<&str>,
    ) -> Result<Page, RequestError> {
        let max_names = max_names.to_string();
        let mut query = vec![
            ("list-type", "2"),
            ("delimiter", "/"),
            ("prefix", prefix),
            ("max-keys", &max_names),
        ];
        query.extend(token.map(|token| ("continuation-token", token)));
        Page::parse(&self.query(&query)?, prefix).ok_or_else(no_listing)
    }

    /// A listing is a `GET` of the bucket itself.
    fn query(&self, query: &[(&str, &str)]) -> Result<Vec<u8>, RequestError> {
        let sign = |credentials: &Credentials| {
            let mut action = self.address.get_object(Some(credentials), "");
            query.iter().for_each(|(name, value)| action.query_mut().insert(*name, *value));
            action.sign(SIGNATURE_LIFETIME)
        };
        Ok(self.send(self.request("GET"), &sign)?.body)
    }

    /// A request without its URL, which [`Bucket::send`] signs for each attempt.
    fn request(&self, method: &'static str) -> Request<'static> {
        Request { method, ..Request::get("", self.timeout, MAX_DOCUMENT_BYTES) }
    }

    /// Sends a request until the service has served or refused it, or the retries are spent.
    fn send(
        &self,
        request: Request<'_>,
        sign: &dyn Fn(&Credentials) -> Url,
    ) -> Result<Response, RequestError> {
        let began = Instant::now();
        let mut retries = Retries::new(self.timeout);
        let mut may_renew = true;
        loop {
            let sent = self.credentials.current(&self.clients, Timestamp::now()).and_then(|it| {
                Ok(self
                    .clients
                    .public
                    .send_once(&Request { url: sign(&it).as_str(), ..request })?)
            });
            let (error, requested) = match sent {
                Ok(response) if matches!(response.status, 200 | 204 | 206) => return Ok(response),
                Ok(response) => {
                    let header = response.header("Retry-After");
                    let requested = header.and_then(|it| requested_pause(it, Timestamp::now()));
                    (RequestError::refusal(&response, self.address.region()), requested)
                }
                Err(error) => (error, None),
            };

            if error.needs_new_credentials() && std::mem::take(&mut may_renew) {
                self.credentials.forget();
                continue;
            }
            // Without random numbers, the pauses are only less varied.
            let random = getrandom::u32().unwrap_or(0) as u16;
            match retries.pause(began.elapsed(), requested.unwrap_or_default(), random) {
                Some(pause) if self.retries && error.is_transient() => std::thread::sleep(pause),
                _ => return Err(error),
            }
        }
    }
}

fn unless_missing(sent: Result<Response, RequestError>) -> Result<Option<Response>, RequestError> {
    match sent {
        Err(RequestError::Refused { status: 404, code, .. }) if code == "NoSuchKey" => Ok(None),
        sent => sent.map(Some),
    }
}

/// Reads `bytes FIRST-LAST/LENGTH` (RFC 9110, 14.4), as a range and the object's length.
fn content_range(header: &str) -> Option<(Range<u64>, u64)> {
    let (range, total) = header.strip_prefix("bytes ")?.split_once('/')?;
    let (first, last) = range.split_once('-')?;
    Some((first.parse().ok()?..last.parse::<u64>().ok()?.checked_add(1)?, total.parse().ok()?))
}

fn sorted(mut names: Vec<String>) -> Vec<String> {
    names.sort_unstable();
    names.dedup();
    names
}

fn no_listing() -> RequestError {
    RequestError::Unusable("the reply is no listing".into())
}

fn too_many() -> RequestError {
    RequestError::Unusable("too many objects".into())
}
