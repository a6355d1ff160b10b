//! Requests in the system account: their options and server filters.

use nats_core::server::ServerCore;
use parser::compat::json_read;
use parser::compat::json_read::{INT, Kind, Value};

/// The options of a request that were given.
#[derive(Clone, Debug, Default)]
pub(crate) struct Options(Vec<(&'static str, Value)>);

/// An option: its path in the Go server's structures, and its type.
pub(crate) type Field = (&'static str, Kind);

/// A number without a sign.
pub(crate) const UINT64: Kind = Kind::Integer("uint64", 0, i64::MAX);

macro_rules! filter_fields {
    ($prefix:literal) => {
        [
            (concat!($prefix, "server_name"), Kind::Text),
            (concat!($prefix, "cluster"), Kind::Text),
            (concat!($prefix, "host"), Kind::Text),
            (concat!($prefix, "exact_match"), Kind::Bool),
            (concat!($prefix, "tags"), Kind::Texts),
            (concat!($prefix, "domain"), Kind::Text),
        ]
    };
}

/// The server filter of requests that also have other options.
const FILTER: [Field; 6] = filter_fields!("EventFilterOptions.");
/// The server filter of requests that have no other options.
const BARE_FILTER: [Field; 6] = filter_fields!("");

/// The name of an option in JSON.
fn json_name(field: &'static str) -> &'static str {
    field.rsplit('.').next().unwrap_or(field)
}

impl Options {
    /// Decodes a request's body, which may have the options `own` and the server filter. `name` is
    /// the name of the Go server's structure for the request. An empty body has no options.
    ///
    /// # Errors
    /// Returns the error text for the response.
    pub(crate) fn decode(body: &[u8], name: &str, own: &[Field]) -> Result<Options, String> {
        Options::decode_fields(body, name, &[own, &FILTER].concat())
    }

    /// Decodes a request that has only the server filter.
    ///
    /// # Errors
    /// Returns the error text for the response.
    pub(crate) fn decode_filter(body: &[u8]) -> Result<Options, String> {
        Options::decode_fields(body, "EventFilterOptions", &BARE_FILTER)
    }

    /// Decodes a request without a server filter; an empty body is an error.
    ///
    /// # Errors
    /// The text for the log.
    pub(crate) fn decode_bare(body: &[u8], name: &str, own: &[Field]) -> Result<Options, String> {
        let mut options = Options::default();
        json_read::decode(body, name, own, &mut |at, value| options.set(own, at, value))
            .map_err(|e| e.to_string())?;
        Ok(options)
    }

    fn decode_fields(body: &[u8], name: &str, fields: &[Field]) -> Result<Options, String> {
        if body.is_empty() {
            return Ok(Options::default());
        }
        Options::decode_bare(body, name, fields)
    }

    fn set(&mut self, fields: &[Field], at: usize, value: Value) {
        let Some((field, _)) = fields.get(at) else { return };
        let name = json_name(field);
        self.0.retain(|(known, _)| *known != name);
        self.0.push((name, value));
    }

    fn get(&self, name: &str) -> Option<&Value> {
        self.0.iter().find(|(known, _)| *known == name).map(|(_, value)| value)
    }

    /// Returns a boolean option, or `false` if it is absent.
    pub(crate) fn switch(&self, name: &str) -> bool {
        matches!(self.get(name), Some(Value::Bool(true)))
    }

    /// Returns a string option, or an empty string if it is absent.
    pub(crate) fn text(&self, name: &str) -> String {
        match self.get(name) {
            Some(Value::Text(text)) => text.clone(),
            _ => String::new(),
        }
    }

    /// Returns a numeric option, or zero if it is absent.
    pub(crate) fn number(&self, name: &str) -> i64 {
        match self.get(name) {
            Some(Value::Integer(number)) => *number,
            _ => 0,
        }
    }

    /// Returns a list of strings, which is empty if the option is absent.
    pub(crate) fn texts(&self, name: &str) -> &[String] {
        match self.get(name) {
            Some(Value::Texts(texts)) => texts,
            _ => &[],
        }
    }

    /// Whether the request is for that server.
    pub(crate) fn concerns(&self, server: &ServerCore) -> bool {
        let info = server.info();
        let options = server.options();
        let exact = self.switch("exact_match");
        let passes = |name: &str, own: &str| {
            let wanted = self.text(name);
            wanted.is_empty() || if exact { own == wanted } else { own.contains(&wanted) }
        };
        let domain = self.text("domain");
        let has_tag = |tag: &String| {
            let tag = tag.trim().to_lowercase();
            options.server_tags.contains(&tag)
        };

        passes("server_name", &info.server_name)
            && passes("host", &info.host)
            && passes("cluster", &info.cluster)
            && self.texts("tags").iter().all(has_tag)
            && (domain.is_empty() || domain == options.jetstream.domain)
    }
}

/// Options of `VARZ`. The Go server does not know `status_page`, and ignores it.
pub(crate) const VARZ: [Field; 1] = [("status_page", Kind::Bool)];

/// Options of `CONNZ`.
pub(crate) const CONNZ: [Field; 12] = [
    ("ConnzOptions.sort", Kind::Text),
    ("ConnzOptions.auth", Kind::Bool),
    ("ConnzOptions.subscriptions", Kind::Bool),
    ("ConnzOptions.subscriptions_detail", Kind::Bool),
    ("ConnzOptions.offset", INT),
    ("ConnzOptions.limit", INT),
    ("ConnzOptions.cid", UINT64),
    ("ConnzOptions.mqtt_client", Kind::Text),
    ("ConnzOptions.state", Kind::Integer("server.ConnState", i64::MIN, i64::MAX)),
    ("ConnzOptions.user", Kind::Text),
    ("ConnzOptions.acc", Kind::Text),
    ("ConnzOptions.filter_subject", Kind::Text),
];

/// Options of `SUBSZ`.
pub(crate) const SUBSZ: [Field; 5] = [
    ("SubszOptions.offset", INT),
    ("SubszOptions.limit", INT),
    ("SubszOptions.subscriptions", Kind::Bool),
    ("SubszOptions.account", Kind::Text),
    ("SubszOptions.test", Kind::Text),
];

/// Options of `ROUTEZ`.
pub(crate) const ROUTEZ: [Field; 2] = [
    ("RoutezOptions.subscriptions", Kind::Bool),
    ("RoutezOptions.subscriptions_detail", Kind::Bool),
];

/// Options of `GATEWAYZ`.
pub(crate) const GATEWAYZ: [Field; 5] = [
    ("GatewayzOptions.name", Kind::Text),
    ("GatewayzOptions.accounts", Kind::Bool),
    ("GatewayzOptions.account_name", Kind::Text),
    ("GatewayzOptions.subscriptions", Kind::Bool),
    ("GatewayzOptions.subscriptions_detail", Kind::Bool),
];

/// Options of `LEAFZ`.
pub(crate) const LEAFZ: [Field; 2] =
    [("LeafzOptions.subscriptions", Kind::Bool), ("LeafzOptions.account", Kind::Text)];

/// Options of `ACCOUNTZ`.
pub(crate) const ACCOUNTZ: [Field; 1] = [("AccountzOptions.account", Kind::Text)];

/// Options of `JSZ`.
pub(crate) const JSZ: [Field; 11] = [
    ("JSzOptions.account", Kind::Text),
    ("JSzOptions.accounts", Kind::Bool),
    ("JSzOptions.streams", Kind::Bool),
    ("JSzOptions.consumer", Kind::Bool),
    ("JSzOptions.direct_consumer", Kind::Bool),
    ("JSzOptions.config", Kind::Bool),
    ("JSzOptions.leader_only", Kind::Bool),
    ("JSzOptions.offset", INT),
    ("JSzOptions.limit", INT),
    ("JSzOptions.raft", Kind::Bool),
    ("JSzOptions.stream_leader_only", Kind::Bool),
];

/// Options of `HEALTHZ`.
pub(crate) const HEALTHZ: [Field; 8] = [
    ("HealthzOptions.js-enabled", Kind::Bool),
    ("HealthzOptions.js-enabled-only", Kind::Bool),
    ("HealthzOptions.js-server-only", Kind::Bool),
    ("HealthzOptions.js-meta-only", Kind::Bool),
    ("HealthzOptions.account", Kind::Text),
    ("HealthzOptions.stream", Kind::Text),
    ("HealthzOptions.consumer", Kind::Text),
    ("HealthzOptions.details", Kind::Bool),
];

/// Options of `PROFILEZ`.
pub(crate) const PROFILEZ: [Field; 3] = [
    ("ProfilezOptions.name", Kind::Text),
    ("ProfilezOptions.debug", INT),
    ("ProfilezOptions.duration", Kind::Integer("time.Duration", i64::MIN, i64::MAX)),
];

/// Options of `IPQUEUESZ`.
pub(crate) const IPQUEUESZ: [Field; 2] =
    [("IpqueueszOptions.all", Kind::Bool), ("IpqueueszOptions.filter", Kind::Text)];

/// Options of `RAFTZ`.
pub(crate) const RAFTZ: [Field; 2] =
    [("RaftzOptions.account", Kind::Text), ("RaftzOptions.group", Kind::Text)];

/// Options of `PROBLEMZ`.
pub(crate) const PROBLEMZ: [Field; 1] = [("account", Kind::Text)];

/// Options of `STATUSZ`.
pub(crate) const STATUSZ: [Field; 1] = [("query", Kind::Text)];

/// Options of an account's `STATZ`.
pub(crate) const STATZ: [Field; 3] = [
    // The Go server ignores this option.
    ("problems", Kind::Bool),
    ("AccountStatzOptions.accounts", Kind::Texts),
    ("AccountStatzOptions.include_unused", Kind::Bool),
];

/// The connection that `KICK` and `LDM` are about.
pub(crate) const CID: [Field; 1] = [("cid", UINT64)];

/// Options of `CONNS`.
pub(crate) const CONNS: [Field; 1] = [("acc", Kind::Text)];

/// Options of `NSUBS`, with which servers ask each other for subscriber counts.
pub(crate) const NSUBS: [Field; 3] =
    [("acc", Kind::Text), ("subject", Kind::Text), ("queue", Kind::Text)];

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn request_options_are_decoded_and_type_errors_have_the_go_servers_text() {
        let body = br#"{"AUTH":true,"limit":3,"tags":["a","b"],"what":{},"acc":"A","acc":"B"}"#;
        let options = Options::decode(body, "ConnzEventOptions", &CONNZ).unwrap();
        assert!(options.switch("auth") && !options.switch("subscriptions"));
        assert_eq!((options.number("limit"), options.text("acc")), (3, "B".to_owned()));
        assert_eq!(options.texts("tags"), ["a", "b"]);
        let error = |body: &str| {
            Options::decode(body.as_bytes(), "ConnzEventOptions", &CONNZ).map(|_| ()).unwrap_err()
        };
        let field = "json: cannot unmarshal";
        assert_eq!(
            error(r#"{"auth":1}"#),
            format!(
                "{field} number into Go struct field ConnzEventOptions.ConnzOptions.auth of type bool"
            )
        );
        assert_eq!(
            error(r#"{"tags":"a"}"#),
            format!(
                "{field} string into Go struct field ConnzEventOptions.EventFilterOptions.tags of type []string"
            )
        );
        assert_eq!(
            error(r#"{"cid":-1}"#),
            format!(
                "{field} number -1 into Go struct field ConnzEventOptions.ConnzOptions.cid of type uint64"
            )
        );
        assert_eq!(error("{"), "unexpected end of JSON input");
        assert_eq!(
            error("[]"),
            format!("{field} array into Go value of type server.ConnzEventOptions")
        );
        assert!(Options::decode(b"", "ConnzEventOptions", &CONNZ).is_ok());
        assert!(Options::decode_bare(b"", "KickClientReq", &CID).is_err());
    }
}
