//! The page at the root of the monitoring port: live figures, which a script takes from
//! [`statusz`](super::statusz), and the Go server's links.

use nats_base::info::{VERSION, own_version};

const HELP: &str = "https://docs.nats.io/running-a-nats-service/nats_admin/monitoring";

/// Titles and paths, in the order of the page.
const LINKS: [(&str, &str); 13] = [
    ("General", "/varz"),
    ("JetStream", "/jsz"),
    ("Connections", "/connz"),
    ("Accounts", "/accountz"),
    ("Account Stats", "/accstatz"),
    ("Subscriptions", "/subsz"),
    ("Routes", "/routez"),
    ("LeafNodes", "/leafz"),
    ("Gateways", "/gatewayz"),
    ("Raft Groups", "/raftz"),
    ("Health Probe", "/healthz"),
    ("Expvar", "/debug/vars"),
    ("Metrics", "/metrics"),
];

const PAGE: &str = include_str!("status.html");
const STYLE: &str = include_str!("status.css");
const SCRIPT: &str = concat!(include_str!("status-views.js"), include_str!("status.js"));

/// Returns the page. `base_path` must be normalized: `/`, or a path without a trailing slash.
pub(crate) fn page(base_path: &str) -> Vec<u8> {
    // Use a URL relative to the page, so that the page also works behind a proxy that adds a path
    // prefix.
    let base = match base_path.rsplit('/').next() {
        None | Some("") => ".".to_owned(),
        Some(last) => attribute(&format!("./{last}")),
    };
    let link = |(title, path)| format!("<li><a href=\"{base}{path}\">{title}</a></li>\n");
    let links: String = LINKS.into_iter().map(link).collect();
    let help = HELP.to_owned();
    let own = own_version();
    let parts = [
        ("{{style}}", STYLE),
        ("{{script}}", SCRIPT),
        ("{{links}}", &links),
        ("{{help}}", &help),
        ("{{own_version}}", &own),
        ("{{version}}", VERSION),
        // Replaced last, because the operator's base path may itself contain a placeholder.
        ("{{base}}", &base),
    ];
    let page = parts.iter().fold(PAGE.to_owned(), |page, (name, text)| page.replace(name, text));
    page.into_bytes()
}

/// Escapes text for use in a double-quoted HTML attribute.
fn attribute(text: &str) -> String {
    text.replace('&', "&amp;").replace('"', "&quot;").replace('<', "&lt;")
}

#[cfg(test)]
mod tests {
    use super::*;

    fn text(base_path: &str) -> String {
        String::from_utf8(page(base_path)).expect("ASCII")
    }

    #[test]
    fn links_are_below_the_base_path_in_order() {
        let page = text("/nats");
        let mut at = 0;
        for (_, path) in LINKS {
            let found = page[at..].find(&format!("href=\"./nats{path}\""));
            at += found.unwrap_or_else(|| panic!("{path} is missing or out of order"));
        }
        assert!(page[at..].contains(HELP));
        assert!(page.is_ascii() && !page.contains("{{"));
        assert!(page.contains("<body data-base=\"./nats\">"));
        assert!(text("/a/b").contains("href=\"./b/varz\""), "the page itself is in /a/");
        assert!(text("/").contains("href=\"./varz\""));
    }

    #[test]
    fn the_root_page_shows_the_server_version() {
        assert!(text("/").contains(&format!("nats-server in Rust {}, speaks as", own_version())));
    }

    #[test]
    fn the_page_has_every_element_that_its_script_uses_and_no_external_resources() {
        let page = text("/");
        let ids = SCRIPT.split("byId(\"").skip(1).filter_map(|rest| rest.split('"').next());
        let ids: Vec<&str> = ids.collect();
        assert!(ids.contains(&"view"));
        for id in ids {
            assert!(page.contains(&format!("id=\"{id}\"")), "{id}");
        }
        for elsewhere in ["src=", "@import", "url(", "href=\"//"] {
            assert!(!page.contains(elsewhere), "{elsewhere}");
        }
    }

    #[test]
    fn the_script_never_parses_text_as_markup() {
        for parser in ["innerHTML", "outerHTML", "insertAdjacentHTML", "document.write", "eval("] {
            assert!(!SCRIPT.contains(parser), "{parser}");
        }
    }

    #[test]
    fn a_base_path_cannot_inject_html() {
        let plain = text("/").matches("<script>").count();
        assert_eq!(text("/a\"><script>").matches("<script>").count(), plain);
    }
}
