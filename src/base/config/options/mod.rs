//! The options of a server: one typed tree per configuration, with its defaults.
//!
//! Options are built in layers: an empty tree, the command line's flags, the file, and the flags
//! again. Then [`Options::apply_defaults`] fills in the unset options, and
//! [`validate`](crate::config::validate) checks them against each other. Until the defaults are
//! applied, zero, empty and `None` mean "not configured". Afterwards the tree is complete, lives in
//! an `Arc<Options>` and does not change; a reload builds a new tree and compares the two.

pub mod account;
pub mod auth;
pub(crate) mod cluster;
pub mod compression;
pub mod gateway;
pub(crate) mod http_gateway;
pub mod jetstream;
pub mod leafnode;
pub mod limits;
pub mod listen;
pub mod mqtt;
pub mod ocsp;
pub mod oidc;
pub mod operator;
pub(super) mod policies;
pub mod proxies;
pub mod remote_storage;
pub mod tls;
pub mod websocket;

mod auth_parse;
pub mod defaults;
mod rate_limit;
mod top;

use super::no_effect::NoEffect;
use super::secret::Secret;
use super::url::Url;
use account::AccountOptions;
use auth::{AuthCallout, NkeyUser, Permissions, User};
use cluster::ClusterOptions;
use gateway::GatewayOptions;
use http_gateway::HttpGatewayOptions;
use jetstream::JetStreamOptions;
use jetstream_api::rate_limit::RateLimit;
use leafnode::LeafNodeOptions;
use limits::ConnectionLimit;
use listen::{Port, WriteTimeout};
use mqtt::MqttOptions;
use ocsp::{OcspCacheOptions, OcspOptions};
use oidc::OidcOptions;
use operator::{AccountResolver, Operator};
use proxies::ProxiesOptions;
use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;
use tls::TlsOptions;
use websocket::WebsocketOptions;

/// Everything an operator can configure. Field docs name the configuration key; sizes are bytes.
#[derive(Clone, Debug, Default, PartialEq)]
pub struct Options {
    /// The configuration file as named on the command line, empty without one.
    pub config_file: String,
    /// `sha256:…` of the configuration file's content, empty without one.
    pub config_digest: String,
    /// `-t`: only check the configuration.
    pub check_config: bool,

    /// `server_name`; empty lets the server use its generated id.
    pub server_name: String,
    /// `host`, `net`, `listen`: where clients connect.
    pub host: String,
    /// `port`, `listen`.
    pub port: Port,
    /// The client port stays closed. Only a program that embeds the server sets this.
    pub no_client_port: bool,
    /// `unix_socket`, which the Go server does not have: a path where clients connect too.
    pub unix_socket: String,
    /// `client_advertise`: `host[:port]` told to clients and cluster instead of the listener's.
    pub client_advertise: String,
    /// `proxy_protocol`: client connections begin with a PROXY protocol header.
    pub proxy_protocol: bool,

    /// `debug`.
    pub debug: bool,
    /// `trace`.
    pub trace: bool,
    /// `trace_verbose`: trace the system account too.
    pub trace_verbose: bool,
    /// `trace_headers`: trace only the headers of messages.
    pub trace_headers: bool,
    /// `max_traced_msg_len` in bytes, 0 for no limit.
    pub max_traced_msg_len: i64,
    /// `logtime`: timestamps in the log.
    pub logtime: bool,
    /// `logtime_utc`.
    pub logtime_utc: bool,
    /// `log_format`, which the Go server does not have.
    pub log_format: LogFormat,
    /// `log_file`; empty logs to standard error.
    pub log_file: String,
    /// `audit_log`, which the Go server does not have; empty for no audit log.
    pub audit_log: String,
    /// `log_size_limit` in bytes, 0 for no rotation.
    pub log_size_limit: i64,
    /// `log_max_num`: files kept, including the active one; 0 keeps all.
    pub log_max_files: i64,
    /// `syslog`.
    pub syslog: bool,
    /// `remote_syslog`: `udp://`, `tcp://` or `unix://` address.
    pub remote_syslog: String,
    /// `pid_file`.
    pub pid_file: String,
    /// `ports_file_dir`.
    pub ports_file_dir: String,
    /// `prof_port`.
    pub prof_port: Port,
    /// `prof_block_rate`.
    pub prof_block_rate: i64,
    /// `connect_error_reports`: log every n-th failed first connect.
    pub connect_error_reports: i64,
    /// `reconnect_error_reports`: log every n-th failed reconnect.
    pub reconnect_error_reports: i64,

    /// `max_connections`.
    pub max_connections: ConnectionLimit,
    /// `max_subscriptions` per connection, 0 for no limit.
    pub max_subscriptions: i64,
    /// `max_sub_tokens`, 0 for no limit.
    pub max_sub_tokens: u8,
    /// `max_control_line` in bytes.
    pub max_control_line: i32,
    /// `max_payload` in bytes.
    pub max_payload: i32,
    /// `max_pending` in bytes per connection.
    pub max_pending: i64,
    /// `max_closed_clients` remembered for monitoring.
    pub max_closed_clients: i64,
    /// `ping_interval`.
    pub ping_interval: Duration,
    /// `ping_max`: unanswered pings before a connection is stale.
    pub ping_max: i64,
    /// `write_deadline`.
    pub write_deadline: Duration,
    /// `write_timeout`.
    pub write_timeout: WriteTimeout,
    /// `lame_duck_duration`.
    pub lame_duck_duration: Duration,
    /// `lame_duck_grace_period`.
    pub lame_duck_grace_period: Duration,
    /// `no_fast_producer_stall`.
    pub no_fast_producer_stall: bool,
    /// `disable_sublist_cache`.
    pub no_sublist_cache: bool,
    /// `no_header_support`.
    pub no_header_support: bool,

    /// Host of `http` or `https`.
    pub http_host: String,
    /// `http_port`.
    pub http_port: Port,
    /// `https_port`.
    pub https_port: Port,
    /// `http_base_path`.
    pub http_base_path: String,

    /// `tls {}` for clients.
    pub tls: Option<TlsOptions>,
    /// Limit for the TLS handshake of a client.
    pub tls_timeout: Duration,
    /// `allow_non_tls`.
    pub allow_non_tls: bool,

    /// `authorization { user }`.
    pub username: String,
    /// `authorization { password }`.
    pub password: Secret,
    /// `authorization { token }`.
    pub authorization: Secret,
    /// `authorization { timeout }`.
    pub auth_timeout: Duration,
    /// `authorization { auth_callout {} }`.
    pub auth_callout: Option<AuthCallout>,
    /// `authorization { oidc {} }`, which the Go server does not have.
    pub oidc: Vec<OidcOptions>,
    /// `authorization { default_permissions }`; already applied to the block's `users`.
    pub default_permissions: Option<Arc<Permissions>>,
    /// `read_permissions`, which the Go server does not have.
    pub read_permissions: bool,
    /// `rate_limit {}` of the global account, which the Go server does not have.
    pub rate_limit: RateLimit,
    /// `authorization { proxy_required }`.
    pub proxy_required: bool,
    /// Whether a top-level `authorization {}` block was present.
    pub authorization_defined: bool,
    /// Users of the `authorization` block and of all accounts.
    pub users: Vec<User>,
    /// Users known by their public nkey.
    pub nkeys: Vec<NkeyUser>,
    /// `no_auth_user`.
    pub no_auth_user: String,
    /// `default_sentinel`: the JWT used for connections without one.
    pub default_sentinel: String,
    /// `proxies {}`.
    pub proxies: Option<ProxiesOptions>,

    /// `accounts {}`, and `$G` when `mappings {}` is configured.
    pub accounts: Vec<AccountOptions>,
    /// `system_account`.
    pub system_account: String,
    /// `no_system_account`.
    pub no_system_account: bool,
    /// `operator`.
    pub operators: Vec<Operator>,
    /// `trusted_keys`, later also the keys of the operators.
    pub trusted_keys: Vec<String>,
    /// `resolver`.
    pub account_resolver: Option<AccountResolver>,
    /// `resolver_tls`.
    pub account_resolver_tls: Option<TlsOptions>,
    /// `resolver_preload`: account public key to account JWT.
    pub resolver_preload: BTreeMap<String, String>,
    /// `resolver_pinned_accounts`.
    pub resolver_pinned_accounts: BTreeSet<String>,

    /// `cluster {}`.
    pub cluster: ClusterOptions,
    /// `cluster { routes }` or `-routes`.
    pub routes: Vec<Url>,
    /// `-routes` as written.
    pub routes_text: String,
    /// `gateway {}`.
    pub gateway: GatewayOptions,
    /// `leafnodes {}`.
    pub leafnode: LeafNodeOptions,
    /// `websocket {}`.
    pub websocket: WebsocketOptions,
    /// `mqtt {}`.
    pub mqtt: MqttOptions,
    /// `http_gateway {}`, which the Go server does not have.
    pub http_gateway: HttpGatewayOptions,
    /// `jetstream {}`.
    pub jetstream: JetStreamOptions,
    /// `store_dir` of the top level or of `jetstream {}`.
    pub store_dir: String,
    /// `default_js_domain`: account to domain.
    pub default_js_domain: BTreeMap<String, String>,

    /// `server_tags`, trimmed, in lower case, without duplicates.
    pub server_tags: Vec<String>,
    /// `server_metadata`.
    pub server_metadata: BTreeMap<String, String>,
    /// `feature_flags`.
    pub feature_flags: BTreeMap<String, bool>,
    /// `ocsp`.
    pub ocsp: Option<OcspOptions>,
    /// `ocsp_cache`.
    pub ocsp_cache: Option<OcspCacheOptions>,

    /// The keys of the file that this server does not act on.
    pub without_effect: Vec<NoEffect>,
}

/// How lines of the log are written.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum LogFormat {
    /// `text`: as the Go server writes them.
    #[default]
    Text,
    /// `json`: one object a line.
    Json,
}

impl Options {
    /// Returns the `tls {}` blocks of all ports and remotes, each with the name of its owner.
    pub fn tls_blocks(&self) -> impl Iterator<Item = (&'static str, &TlsOptions)> {
        let ports = [
            ("clients", &self.tls),
            ("WebSocket", &self.websocket.tls),
            ("MQTT", &self.mqtt.tls),
            ("HTTP", &self.http_gateway.tls),
            ("routes", &self.cluster.tls),
            ("gateways", &self.gateway.tls),
            ("leafnodes", &self.leafnode.tls),
        ];
        let gateways = self.gateway.remotes.iter().map(|remote| ("gateways", &remote.tls));
        let hubs = self.leafnode.remotes.iter().map(|remote| ("leafnodes", &remote.tls));
        let all = ports.into_iter().chain(gateways).chain(hubs);
        all.filter_map(|(name, tls)| Some((name, tls.as_ref()?)))
    }

    /// Options with every default applied, as a server without configuration has them.
    #[must_use]
    pub fn with_defaults() -> Options {
        let mut options = Options::default();
        options.apply_defaults();
        options
    }

    /// Whether the server has routes or gateways.
    pub fn is_clustered(&self) -> bool {
        self.cluster.port.is_set() || self.gateway.port.is_set()
    }

    /// Returns whether the server has a leafnode remote for the system account that allows RAFT
    /// traffic.
    pub fn shares_system_account_with_hub(&self) -> bool {
        let system = if self.system_account.is_empty() { "$SYS" } else { &self.system_account };
        let denies_raft =
            |denied: &String| sublist::subject::is_subset_match(b"$NRG.>", denied.as_bytes());
        let mut remotes = self.leafnode.remotes.iter();
        remotes.any(|remote| {
            remote.local_account == system && !remote.deny_imports.iter().any(denies_raft)
        })
    }

    /// Returns whether the server is configured to join its hub's JetStream domain if both have the
    /// same domain. A cluster joins unless `extension_hint` forbids it; a single server joins only
    /// if `extension_hint` requests it.
    pub fn may_extend_domain(&self) -> bool {
        let hint = self.jetstream.extension_hint.to_lowercase();
        let is_wanted =
            if self.is_clustered() { hint != "no_extend" } else { hint == "will_extend" };
        is_wanted && self.shares_system_account_with_hub()
    }
}
