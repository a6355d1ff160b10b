//! Checks of the `Origin` header, in which browsers name the connecting page.

use nats_base::config::options::websocket::WebsocketOptions;
use nats_base::config::url::{Url, split_host_port};

/// The hosts whose pages may use the port that `--console` opens. `same_origin` alone would admit
/// any site that points its own name at 127.0.0.1 (DNS rebinding).
const LOCAL_HOSTS: [&str; 2] = ["127.0.0.1", "localhost"];

/// The scheme, host and port of a page or a listener.
#[derive(Clone, Debug, PartialEq, Eq)]
struct WebOrigin {
    scheme: String,
    host: String,
    port: String,
}

impl WebOrigin {
    /// `host` may include a port; otherwise the scheme's default port applies.
    fn new(scheme: &str, host: &str) -> Result<WebOrigin, String> {
        let default = if scheme == "https" { "443" } else { "80" };
        let (host, port) = match split_host_port(host) {
            Err(error) if error.is_missing_port() => (host, default),
            split => split.map_err(|error| error.to_string())?,
        };
        let host = host.to_lowercase();
        Ok(WebOrigin { scheme: scheme.to_owned(), host, port: port.to_owned() })
    }

    fn of_url(text: &str) -> Result<WebOrigin, String> {
        let url = Url::parse_request(text).map_err(|error| error.to_string())?;
        WebOrigin::new(&url.scheme, &url.host)
    }
}

/// The rules of a listener.
#[derive(Clone, Debug, Default)]
pub(crate) struct Origins {
    same: bool,
    /// The page must also come from one of [`LOCAL_HOSTS`].
    local: bool,
    /// The allowed origins; `None` allows all origins.
    allowed: Option<Vec<WebOrigin>>,
}

impl Origins {
    /// Builds the rules from validated options.
    pub(crate) fn new(o: &WebsocketOptions) -> Origins {
        let origins =
            || o.allowed_origins.iter().filter_map(|origin| WebOrigin::of_url(origin).ok());
        let allowed = (!o.allowed_origins.is_empty()).then(|| origins().collect());
        Origins { same: o.same_origin || o.is_local, local: o.is_local, allowed }
    }

    /// Checks whether a page from `origin` may connect to the listener that it addresses as `host`;
    /// `secure` is whether the listener uses TLS. Clients other than browsers send no origin and
    /// always pass.
    ///
    /// # Errors
    /// Returns the reason for the refusal.
    pub(crate) fn check(
        &self,
        origin: Option<&str>,
        host: &str,
        secure: bool,
    ) -> Result<(), String> {
        let Some(origin) = origin.filter(|origin| !origin.is_empty()) else { return Ok(()) };
        if !self.same && self.allowed.is_none() {
            return Ok(());
        }
        let origin = WebOrigin::of_url(origin)?;
        if self.same && origin != WebOrigin::new(if secure { "https" } else { "http" }, host)? {
            return Err("not same origin".to_owned());
        }
        if self.local && !LOCAL_HOSTS.contains(&origin.host.as_str()) {
            return Err("not a page of this machine".to_owned());
        }
        if self.allowed.as_ref().is_some_and(|allowed| !allowed.contains(&origin)) {
            return Err("not in the allowed list".to_owned());
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// A test case: `same_origin`, the allowed origins, the origin, the request's host, TLS, and
    /// the expected refusal.
    type Row<'a> = (bool, &'a [&'a str], &'a str, &'a str, bool, Option<&'a str>);

    fn origins(same_origin: bool, allowed: &[&str]) -> Origins {
        let allowed_origins = allowed.iter().map(|&s| s.to_owned()).collect();
        Origins::new(&WebsocketOptions { same_origin, allowed_origins, ..Default::default() })
    }

    #[test]
    fn origins_are_compared_by_scheme_host_and_port() {
        const NOT_SAME: Option<&str> = Some("not same origin");
        const NOT_LISTED: Option<&str> = Some("not in the allowed list");
        let list: &[&str] = &["https://app.test", "http://wiki.test:8080", "https://MAIL.test:1"];
        let table: [Row<'_>; 19] = [
            (false, &[], "http://any.test", "shop.test:443", true, None),
            (true, &[], "", "shop.test:443", true, None),
            (true, &[], "https://shop.test", "shop.test:443", true, None),
            (true, &[], "https://shop.test:443/path", "shop.test", true, None),
            (true, &[], "https://SHOP.test", "shop.test", true, None),
            (true, &[], "http://shop.test", "shop.test:80", false, None),
            (true, &[], "http://shop.test:443", "shop.test:443", true, NOT_SAME),
            (true, &[], "https://shop.test", "shop.test", false, NOT_SAME),
            (true, &[], "https://else.test", "shop.test", true, NOT_SAME),
            (true, &[], "https://shop.test:8443", "shop.test", true, NOT_SAME),
            (true, &[], "https://[::1]:8443", "[::1]:8443", true, None),
            (false, list, "https://app.test:443", "x", true, None),
            (false, list, "http://app.test", "x", true, NOT_LISTED),
            (false, list, "http://wiki.test:8080", "x", true, None),
            (false, list, "http://wiki.test", "x", true, NOT_LISTED),
            (false, list, "https://mail.test:1", "x", true, None),
            (false, list, "https://else.test", "x", true, NOT_LISTED),
            (true, list, "https://app.test", "app.test", true, None),
            (true, list, "https://blog.test", "blog.test", true, NOT_LISTED),
        ];
        for (same, allowed, origin, host, secure, refusal) in table {
            let result = origins(same, allowed).check(Some(origin), host, secure);
            assert_eq!(result.as_ref().err().map(String::as_str), refusal, "{origin} at {host}");
        }
    }

    #[test]
    fn origins_that_are_not_urls_are_refused_with_the_reason() {
        let check = |origin| origins(true, &[]).check(Some(origin), "host", true).unwrap_err();
        assert_eq!(check("null"), "parse \"null\": invalid URI for request");
        assert!(check("http://shop.test:a").contains("invalid port"));
    }
}
