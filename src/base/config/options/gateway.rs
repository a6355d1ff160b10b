//! `gateway {}`.

use super::listen::{Port, WriteTimeout};
use super::tls::TlsOptions;
use super::tls::parse::TlsUse;
use crate::config::lang::Value;
use crate::config::literal::url_text;
use crate::config::load::{Loader, array, boolean, integer, port, string, table_or, url};
use crate::config::report::Diagnostic;
use crate::config::secret::Secret;
use crate::config::url::Url;
use std::time::Duration;

/// The gateway of a cluster to other clusters.
#[derive(Clone, Debug, Default, PartialEq)]
pub struct GatewayOptions {
    /// `name`.
    pub name: String,
    /// `host`.
    pub host: String,
    /// `port`.
    pub port: Port,
    /// `authorization { user }`.
    pub username: String,
    /// `authorization { password }`.
    pub password: Secret,
    /// `authorization { timeout }`.
    pub auth_timeout: Duration,
    /// `tls`.
    pub tls: Option<TlsOptions>,
    /// Limit for the TLS handshake.
    pub tls_timeout: Duration,
    /// `advertise`.
    pub advertise: String,
    /// `connect_retries`.
    pub connect_retries: i64,
    /// `connect_backoff`.
    pub connect_backoff: bool,
    /// `gateways`; an entry with this cluster's own name is ignored.
    pub remotes: Vec<RemoteGatewayOptions>,
    /// `reject_unknown_cluster`.
    pub reject_unknown: bool,
    /// `ping_interval`; zero selects the server's value.
    pub ping_interval: Duration,
    /// `ping_max`; zero selects the server's value.
    pub ping_max: i64,
    /// `write_deadline`; zero selects the server's value.
    pub write_deadline: Duration,
    /// `write_timeout`.
    pub write_timeout: WriteTimeout,
}

/// A cluster to connect to.
#[derive(Clone, Debug, Default, PartialEq)]
pub struct RemoteGatewayOptions {
    /// `name` of the cluster.
    pub name: String,
    /// `tls`.
    pub tls: Option<TlsOptions>,
    /// Limit for the TLS handshake.
    pub tls_timeout: Duration,
    /// `url` or `urls`.
    pub urls: Vec<Url>,
}

impl Loader<'_> {
    pub(super) fn gateway(
        &mut self,
        gateway: &mut GatewayOptions,
        block: &Value,
    ) -> Result<(), Diagnostic> {
        let fields = table_or(block, "Expected gateway to be a map")?;
        for (key, value) in fields.iter() {
            match key.to_lowercase().as_str() {
                "name" => self.cluster_name("gateway", value, &mut gateway.name)?,
                "listen" => self.listen(value, &mut gateway.host, &mut gateway.port),
                "port" => gateway.port = port(value)?,
                "host" | "net" => gateway.host = string(value)?,
                "authorization" => {
                    if let Some(auth) = self.link_authorization("Gateway", value)? {
                        gateway.username = auth.username;
                        gateway.password = auth.password;
                        gateway.auth_timeout = auth.timeout;
                    }
                }
                "tls" => self.tls(value, TlsUse::Peers, &mut gateway.tls, &mut gateway.tls_timeout),
                "advertise" => gateway.advertise = string(value)?,
                "connect_retries" => gateway.connect_retries = integer(value)?,
                "connect_backoff" => gateway.connect_backoff = boolean(value)?,
                "gateways" => gateway.remotes = self.remote_gateways(value)?,
                "reject_unknown" | "reject_unknown_cluster" => {
                    gateway.reject_unknown = boolean(value)?;
                }
                "ping_interval" => {
                    let max = super::defaults::GATEWAY_MAX_PING_INTERVAL;
                    gateway.ping_interval =
                        self.ping_interval(value, "Gateway", "gateways", max)?;
                }
                "ping_max" => gateway.ping_max = integer(value)?,
                "write_deadline" => {
                    gateway.write_deadline = self.duration("write_deadline", value)?;
                }
                "write_timeout" => gateway.write_timeout = self.write_timeout(value)?,
                _ => self.unknown(key, value),
            }
        }
        Ok(())
    }

    fn remote_gateways(&mut self, value: &Value) -> Result<Vec<RemoteGatewayOptions>, Diagnostic> {
        let Some(items) = value.as_array() else {
            let found = value.type_name();
            let text = format!("Expected gateways field to be an array, got {found}");
            return Err(Diagnostic::general(text));
        };

        let mut remotes = Vec::with_capacity(items.len());
        for item in items {
            let Some(fields) = item.as_table() else {
                let text = format!("Expected gateway entry to be a map/struct, got {item}");
                self.error(item, text);
                continue;
            };

            let mut remote = RemoteGatewayOptions::default();
            for (key, value) in fields.iter() {
                match key.to_lowercase().as_str() {
                    "name" => remote.name = self.free_text(value)?,
                    "tls" => {
                        self.tls(value, TlsUse::Peers, &mut remote.tls, &mut remote.tls_timeout)
                    }
                    "url" => {
                        let parsed = url("gateway", &url_text(value)?);
                        remote.urls.extend(self.ok_at(value, parsed));
                    }
                    "urls" => {
                        if let Some(urls) = self.urls("gateway", array(value)?) {
                            remote.urls = urls;
                        }
                    }
                    _ => self.unknown(key, value),
                }
            }
            remotes.push(remote);
        }
        Ok(remotes)
    }
}
