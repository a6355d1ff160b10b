//! The INFO line, in which the server describes itself to a connection.

use super::format::is_default;
use parser::compat::json_read::JsonError;
use serde::Serialize;
use std::sync::OnceLock;

/// The version announced to clients, peers and monitoring: client libraries compare it.
pub const VERSION: &str = jetstream_api::level::SERVER_VERSION;
/// The version of this server itself.
pub const OWN_VERSION: &str = env!("CARGO_PKG_VERSION");
/// The client protocol level.
pub const PROTO: i32 = 1;
/// The JetStream API level.
pub const API_LEVEL: u32 = jetstream_api::level::API_LEVEL;
/// The value of the field `go`, which names the runtime.
pub const RUNTIME: &str = concat!("rust-", env!("CARGO_PKG_RUST_VERSION"));

static GIT_COMMIT: OnceLock<&str> = OnceLock::new();

/// Records the commit from which the program was built. Only the first call has an effect.
pub fn set_git_commit(commit: &'static str) {
    GIT_COMMIT.get_or_init(|| commit);
}

/// Returns the commit from which the program was built, or an empty string if it is unknown.
pub fn git_commit() -> &'static str {
    GIT_COMMIT.get().copied().unwrap_or("")
}

/// Returns this server's own version and commit in a readable form: `0.1.0 (1927fd7)`.
pub fn own_version() -> String {
    match git_commit() {
        "" => OWN_VERSION.to_owned(),
        commit => format!("{OWN_VERSION} ({commit})"),
    }
}

/// The INFO of a client connection, fields in the order in which they are sent.
#[derive(Clone, Debug, Default, Serialize)]
pub struct Info {
    /// The server's public nkey.
    pub server_id: String,
    /// The configured name, or the id.
    pub server_name: String,
    /// See [`VERSION`].
    pub version: &'static str,
    /// See [`PROTO`].
    pub proto: i32,
    /// Revision the server was built from.
    #[serde(skip_serializing_if = "str::is_empty")]
    pub git_commit: &'static str,
    /// See [`RUNTIME`].
    pub go: &'static str,
    /// Listen host or advertised host.
    pub host: String,
    /// The listen port or the advertised port. An advertised port may be outside the valid range.
    pub port: i64,
    /// Whether headers are supported.
    pub headers: bool,
    /// Whether a CONNECT must carry credentials.
    #[serde(skip_serializing_if = "is_default")]
    pub auth_required: bool,
    /// Whether the connection must be upgraded to TLS.
    #[serde(skip_serializing_if = "is_default")]
    pub tls_required: bool,
    /// Whether client certificates are verified.
    #[serde(skip_serializing_if = "is_default")]
    pub tls_verify: bool,
    /// Whether the connection may be upgraded to TLS.
    #[serde(skip_serializing_if = "is_default")]
    pub tls_available: bool,
    /// Largest payload in bytes for this connection, -1 for no limit.
    pub max_payload: i32,
    /// Whether JetStream is enabled.
    #[serde(skip_serializing_if = "is_default")]
    pub jetstream: bool,
    /// The connection's id.
    #[serde(skip_serializing_if = "is_default")]
    pub client_id: u64,
    /// The peer's address.
    #[serde(skip_serializing_if = "String::is_empty")]
    pub client_ip: String,
    /// Bytes for the client to sign.
    #[serde(skip_serializing_if = "String::is_empty")]
    pub nonce: String,
    /// Name of the cluster.
    #[serde(skip_serializing_if = "String::is_empty")]
    pub cluster: String,
    /// JetStream domain.
    #[serde(skip_serializing_if = "String::is_empty")]
    pub domain: String,
    /// Addresses of the servers that a client may connect to instead.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub connect_urls: Vec<String>,
    /// Lame duck mode.
    #[serde(skip_serializing_if = "is_default")]
    pub ldm: bool,
    /// Set in the INFO that answers the first PING after CONNECT.
    #[serde(skip_serializing_if = "is_default")]
    pub connect_info: bool,
    /// The connection's account, with `connect_info`.
    #[serde(skip_serializing_if = "String::is_empty")]
    pub remote_account: String,
    /// Whether `remote_account` is the system account.
    #[serde(skip_serializing_if = "is_default")]
    pub acc_is_sys: bool,
    /// See [`API_LEVEL`].
    pub api_lvl: u32,
    /// The server's public curve key.
    #[serde(skip_serializing_if = "String::is_empty")]
    pub xkey: String,
}

/// Validates an INFO that a client sent. Its content is not used.
///
/// # Errors
/// The INFO is not valid JSON, or a field has the wrong type.
pub fn validate_client_info(json: &[u8]) -> Result<(), JsonError> {
    parser::link::Info::decode(json).map(|_| ())
}
