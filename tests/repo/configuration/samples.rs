//! Configurations in which to try each key of the configuration reference.

use super::{Row, in_backticks};
use nkeys::{KeyPair, XKey};
use support::certificates::Authority;
use support::realm::{Realm, Tenant};

/// A section of the configuration reference.
pub struct Block {
    pub heading: &'static str,
    /// The source file that parses the block, relative to `src/base/config/options`.
    pub source: &'static str,
    /// A valid configuration with this block; `@` marks where a key goes.
    pub template: &'static str,
}

const fn block(heading: &'static str, source: &'static str, template: &'static str) -> Block {
    Block { heading, source, template }
}

#[rustfmt::skip]
pub static BLOCKS: [Block; 48] = [
    block("Top level", "top", "accounts { A {} } @"),
    block("jetstream", "jetstream", "jetstream { @ }"),
    block("jetstream.limits", "jetstream", "jetstream { limits { @ } }"),
    block("jetstream.limits.batch", "jetstream", "jetstream { limits { batch { @ } } }"),
    block("jetstream.policies", "policies", "jetstream { policies: [{ @ }] }"),
    block("jetstream.declared", "policies", "jetstream { declared: [{ file: <stream 1> @ }] }"),
    block("jetstream.remote_storage", "remote_storage", "jetstream { remote_storage { url: /archive @ } }"),
    block("jetstream.tpm", "jetstream", "jetstream { tpm { @ } }"),
    block("tls", "tls/parse", "tls { @ }"),
    block("tls.certs", "tls/parse", "tls { certs: [{ cert_file: <cert 1>, key_file: <key 1> @ }] }"),
    block("tls.ocsp_peer", "tls/parse", "tls { ocsp_peer { @ } }"),
    block("ocsp", "ocsp", "ocsp { @ }"),
    block("ocsp_cache", "ocsp", "ocsp_cache { @ }"),
    block("authorization", "auth_parse", "authorization { @ }"),
    block("A user", "auth_parse", "authorization { users: [{ user: u @ }] }"),
    block("permissions", "auth_parse", "authorization { permissions { @ } }"),
    block("permissions.publish and subscribe", "auth_parse", "authorization { permissions { publish { @ } } }"),
    block("permissions.allow_responses", "auth_parse", "authorization { permissions { allow_responses { @ } } }"),
    block("rate_limit", "rate_limit", "rate_limit { @ }"),
    block("authorization.auth_callout", "auth_parse", "accounts { a {}, b {} }, authorization { auth_callout { issuer: <account 1>, auth_users: [u] @ } }"),
    block("authorization.oidc", "oidc", "authorization { oidc { issuer: 'https://i', audience: n, rules: [{}] @ } }"),
    block("authorization.oidc.rules", "oidc", "accounts { a {}, b {} }, authorization { oidc { issuer: 'https://i', audience: n, rules: [{ @ }] } }"),
    block("proxies", "proxies", "proxies { @ }"),
    block("proxies.trusted", "proxies", "proxies { trusted: [{ @ }] }"),
    block("An account", "account/parse", "accounts { E { exports: [{ stream: '>' }] }, A { @ } }"),
    block("An account's limits", "account/parse", "accounts { A { limits { @ } } }"),
    block("An account's jetstream", "account/parse", "accounts { A { jetstream { @ } } }"),
    block("An account's msg_trace", "account/parse", "accounts { A { msg_trace { dest: t @ } } }"),
    block("An export", "account/import_export", "accounts { a {}, b {}, E { exports: [{ service: 's.*.*' @ }] } }"),
    block("An export's latency", "account/import_export", "accounts { E { exports: [{ service: s, latency { subject: l @ } }] } }"),
    block("An import", "account/import_export", "accounts { E { exports: [{ stream: s }] }, A { imports: [{ stream { account: E, subject: s } @ }] } }"),
    block("An import's stream or service", "account/import_export", "accounts { a { exports: [{ stream: '>' }] }, b { exports: [{ stream: '>' }] }, A { imports: [{ stream { account: a, subject: s @ } }] } }"),
    block("A mapping's destination", "account/mapping", "mappings { s: [{ destination: d, weight: 1 @ }] }"),
    block("resolver", "operator", "resolver { type: full, dir: <dir 1> @ }"),
    block("cluster", "cluster", "accounts { a {}, b {} }, cluster { port: 6222 @ }"),
    block("compression", "../load", "cluster { port: 6222, compression { @ } }"),
    block("gateway", "gateway", "gateway { port: 7222 @ }"),
    block("gateway.gateways", "gateway", "gateway { port: 7222, gateways: [{ @ }] }"),
    block("leafnodes", "leafnode/parse", "leafnodes { port: 7422 @ }"),
    block("leafnodes.authorization", "leafnode/parse", "leafnodes { port: 7422, authorization { @ } }"),
    block("leafnodes.authorization.users", "leafnode/parse", "leafnodes { authorization { users: [{ @ }] } }"),
    block("leafnodes.remotes", "leafnode/remote", "leafnodes { remotes: [{ @ }] }"),
    block("leafnodes.remotes.proxy", "leafnode/remote", "leafnodes { remotes: [{ proxy { @ } }] }"),
    block("leafnodes.remotes.jetstream_cluster_migrate", "leafnode/remote", "leafnodes { remotes: [{ js_cluster_migrate { @ } }] }"),
    block("websocket", "websocket", "websocket { port: 8080 @ }"),
    block("mqtt", "mqtt", "mqtt { port: 1883 @ }"),
    block("websocket.authorization and mqtt.authorization", "auth_parse", "mqtt { authorization { @ } }"),
    block("http_gateway", "http_gateway", "http_gateway { port: 8080, no_tls: true @ }"),
];

/// Heading, key and template of the keys that do not fit into their block's template.
#[rustfmt::skip]
const OWN_TEMPLATES: [(&str, &str, &str); 12] = [
    ("Top level", "accounts", "@"),
    ("jetstream.remote_storage", "url", "jetstream { remote_storage { @ } }"),
    ("A user", "user", "authorization { users: [{ @ }] }"),
    ("tls", "verify_cert_and_check_known_urls", "cluster { port: 6222, tls { @ } }"),
    ("A user", "nkey", "authorization { users: [{ @ }] }"),
    ("authorization.auth_callout", "auth_users", "authorization { auth_callout { issuer: <account 1> @ } }"),
    ("An export", "stream", "accounts { E { exports: [{ @ }] } }"),
    ("An import", "service", "accounts { E { exports: [{ service: s }] }, A { imports: [{ @ }] } }"),
    ("An import", "share", "accounts { E { exports: [{ service: s }] }, A { imports: [{ service { account: E, subject: s } @ }] } }"),
    ("resolver", "hard_delete", "resolver { type: full, dir: <dir 1>, allow_delete: true @ }"),
    ("resolver", "ttl", "resolver { type: cache, dir: <dir 1> @ }"),
    ("http_gateway", "no_tls", "http_gateway { port: 8080, tls {} @ }"),
];

/// Heading, key and value of the keys that do not take just any value of their type. An empty
/// heading matches all. `#` becomes 1 in one sample and 2 in the other.
#[rustfmt::skip]
const OWN_VALUES: [(&str, &str, &str); 60] = [
    ("Top level", "accounts", "{ A# {} }"),
    ("Top level", "feature_flags", "{ flag#: true }"),
    ("Top level", "http_gateway", "{ port: 8080, no_tls: true }"),
    ("Top level", "lame_duck_duration", "'#m'"),
    ("Top level", "operator", "<operator jwt #>"),
    ("Top level", "resolver", "'URL(http://h#)'"),
    ("Top level", "resolver_preload", "{ <account #>: <account jwt #> }"),
    ("Top level", "trusted_keys", "[<operator #>]"),
    ("jetstream", "policies", "[{ stream: s# }]"),
    ("jetstream", "declared", "[{ file: <stream #> }]"),
    ("jetstream", "remote_storage", "{ url: /archive# }"),
    ("jetstream.remote_storage", "url", "/archive#"),
    ("jetstream.remote_storage", "cache", "#GB"),
    ("jetstream.remote_storage", "accounts", "{ A: #GB }"),
    ("jetstream.policies", "metadata", "{ sync_interval: '#s' }"),
    ("jetstream.declared", "file", "<stream #>"),
    ("tls", "ca_file", "<cert #>"),
    ("tls", "certs", "[{ cert_file: <cert #>, key_file: <key #> }]"),
    ("tls", "cipher_suites", "[<suite #>]"),
    ("tls", "curve_preferences", "[<curve #>]"),
    ("tls", "pinned_certs", "['<digest #>']"),
    ("", "cert_file", "<cert #>, key_file: <key #>"),
    ("", "key_file", "<key #>, cert_file: <cert #>"),
    ("authorization", "auth_callout", "{ issuer: <account #>, auth_users: [u] }"),
    ("authorization", "oidc", "{ issuer: 'https://i', audience: n, rules: [{}] }"),
    ("A user", "allowed_connection_types", "[<connection type #>]"),
    ("authorization.auth_callout", "issuer", "<account #>"),
    ("authorization.auth_callout", "xkey", "<curve key #>"),
    ("authorization.oidc", "issuer", "'https://h#'"),
    ("authorization.oidc", "jwks_url", "'https://h#'"),
    ("authorization.oidc", "jwks_file", "<key set #>"),
    ("authorization.oidc", "rules", "[{ match { group: g# } }]"),
    ("proxies", "trusted", "[{ key: <user #> }]"),
    ("proxies.trusted", "key", "<user #>"),
    ("An account", "nkey", "<account #>"),
    ("An account", "exports", "[{ stream: s# }]"),
    ("An account", "imports", "[{ stream { account: E, subject: s# } }]"),
    ("An export", "account_token_position", "<token position #>"),
    ("An import", "stream", "{ account: E, subject: s }"),
    ("An import", "service", "{ account: E, subject: s }"),
    ("resolver", "dir", "<dir #>"),
    ("cluster", "routes", "['nats://h#:1']"),
    ("gateway", "gateways", "[{ name: g#, url: 'nats://h:1' }]"),
    ("gateway.gateways", "url", "'nats://h#:1'"),
    ("compression", "rtt_thresholds", "['#ms']"),
    ("leafnodes", "min_version", "'2.1#.0'"),
    ("leafnodes", "remotes", "[{ url: 'nats://h#:1' }]"),
    ("leafnodes.remotes", "nkey", "<seed #>"),
    ("leafnodes.remotes.proxy", "url", "'http://h#'"),
    ("http_gateway", "allowed_origins", "['https://h#']"),
    ("cluster", "compression", "<compression #>"),
    ("leafnodes", "compression", "<compression #>"),
    ("leafnodes.remotes", "compression", "<compression #>"),
    ("Top level", "client_advertise", "'h#:1'"),
    ("", "advertise", "'h#:1'"),
    ("", "nkey", "<user #>"),
    ("", "users", "[{ user: u# }]"),
    ("", "urls", "['nats://h#:1']"),
    ("", "mappings", "{ from: to# }"),
    ("", "default_permissions", "{ publish: s# }"),
];

/// Two sample values for each placeholder that a template or value may name in angle brackets.
pub struct Samples {
    placeholders: Vec<(String, String)>,
    _files: Authority,
}

impl Samples {
    pub fn new() -> Samples {
        let authority = Authority::new();
        let mut placeholders = Vec::new();
        for number in [1, 2] {
            let either = |one: &str, other: &str| if number == 1 { one } else { other }.to_owned();
            let path = |name: &str| authority.dir.path().join(format!("{name}{number}"));
            let (cert, key) = authority.write(&number.to_string(), &authority.server("localhost"));
            let (realm, tenant, user) = (Realm::new(), Tenant::new("A"), KeyPair::new_user());
            let jwk = format!(r#"{{"kty":"OKP","crv":"Ed25519","x":"{}"}}"#, "A".repeat(43));
            std::fs::write(path("keys"), format!(r#"{{"keys":[{jwk}]}}"#)).unwrap();
            std::fs::write(path("stream"), format!(r#"{{"name":"S{number}"}}"#)).unwrap();
            let values = [
                ("cert", format!("{cert:?}")),
                ("key", format!("{key:?}")),
                ("dir", format!("{:?}", path("dir"))),
                ("key set", format!("{:?}", path("keys"))),
                ("stream", format!("{:?}", path("stream"))),
                ("digest", number.to_string().repeat(64)),
                ("operator", realm.operator.public_key()),
                ("operator jwt", realm.claims.encode(&realm.operator, 0).unwrap()),
                ("account", tenant.id()),
                ("account jwt", realm.token(&tenant)),
                ("user", user.public_key()),
                ("seed", user.seed().unwrap()),
                ("curve key", XKey::new().public_key()),
                ("suite", either("TLS_AES_128_GCM_SHA256", "TLS_AES_256_GCM_SHA384")),
                ("curve", either("X25519", "CurveP256")),
                ("connection type", either("STANDARD", "MQTT")),
                ("compression", either("s2_fast", "s2_best")),
                ("token position", either("2", "3")),
            ];
            placeholders.extend(values.map(|(name, value)| (format!("<{name} {number}>"), value)));
        }
        Samples { placeholders, _files: authority }
    }

    /// The template with `entry` in place of `@`.
    pub fn fill(&self, template: &str, entry: &str) -> String {
        let text = template.replace('@', &format!("\n{entry}\n"));
        if !text.contains('<') {
            return text;
        }
        self.placeholders.iter().fold(text, |text, (name, value)| text.replace(name, value))
    }

    /// A configuration with `entry` in the row's block.
    pub fn configuration(&self, row: &Row, entry: &str) -> String {
        self.fill(find(&OWN_TEMPLATES, row).unwrap_or(row.block.template), entry)
    }

    /// Returns sample values of the row's type. The first and the last value differ; for numbers,
    /// the last value is the higher.
    pub fn values(&self, row: &Row) -> Vec<String> {
        let values: &[&str] = match (find(&OWN_VALUES, row), row.kind.as_str()) {
            (_, "refused") => &[],
            (Some(value), _) => return ["1", "2"].map(|n| value.replace('#', n)).into(),
            (_, "bool") => &["false", "true"],
            (_, "integer") => &["11", "12"],
            (_, "size") => &["1KB", "2KB"],
            (_, "duration") => &["'7s'", "'8s'"],
            (_, "seconds") => &["1.5", "3"],
            (_, "text" | "path") => &["a", "b"],
            (_, "port") => &["1001", "1002"],
            (_, "address") => &["1001", "'127.0.0.1:1002'"],
            (_, "list") => &["[a]", "[a, b]"],
            (_, "map") => &["{ a: a }", "{ a: b }"],
            (_, "block") => &["{}"],
            (_, choices) if choices.starts_with('`') => return in_backticks(choices),
            (_, other) => panic!("{}: no value of the type {other}", row.place()),
        };
        values.iter().map(|value| (*value).to_owned()).collect()
    }
}

fn find(table: &[(&str, &str, &'static str)], row: &Row) -> Option<&'static str> {
    let is_it = |heading: &str, key| ["", row.block.heading].contains(&heading) && key == row.key();
    table.iter().find(|(heading, key, _)| is_it(heading, *key)).map(|(.., text)| *text)
}
