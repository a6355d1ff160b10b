//! `http_gateway {}`, which the Go server does not have (docs/extensions.md).

use super::listen::Port;
use super::tls::TlsOptions;
use super::tls::parse::TlsUse;
use crate::config::lang::Value;
use crate::config::load::{Loader, boolean, port, string, table};
use crate::config::report::Diagnostic;
use crate::config::text::quote;

/// The port for clients that speak only HTTP.
#[derive(Clone, Debug, Default, PartialEq)]
pub struct HttpGatewayOptions {
    /// `host`; if empty, the host of the client port is used.
    pub host: String,
    /// `port`.
    pub port: Port,
    /// `tls`.
    pub tls: Option<TlsOptions>,
    /// `allowed_origins`: web pages that may use the port, as `scheme://host[:port]` in lower case.
    pub allowed_origins: Vec<String>,
}

impl HttpGatewayOptions {
    /// Returns the host to listen on, given the host of the client port.
    pub fn host_or<'a>(&'a self, client_host: &'a String) -> &'a String {
        if self.host.is_empty() { client_host } else { &self.host }
    }
}

impl Loader<'_> {
    pub(super) fn http_gateway(&mut self, block: &Value) -> Result<HttpGatewayOptions, Diagnostic> {
        let mut gateway = HttpGatewayOptions::default();
        let mut no_tls = false;
        let mut has_tls = false;
        for (key, value) in table(block)?.iter() {
            match key.to_lowercase().as_str() {
                "listen" => self.listen(value, &mut gateway.host, &mut gateway.port),
                "port" => gateway.port = port(value)?,
                "host" | "net" => gateway.host = string(value)?,
                "no_tls" => no_tls = boolean(value)?,
                "tls" => {
                    has_tls = true;
                    gateway.tls = Some(TlsOptions::load(self, value, TlsUse::Plain)?);
                }
                "allowed_origins" => {
                    for origin in self.string_array("allowed_origins", value).unwrap_or_default() {
                        let host = origin.split_once("://").map_or("", |(_, host)| host);
                        if host.is_empty() || host.contains(['/', '*']) {
                            let text =
                                format!("origin {} is not scheme://host[:port]", quote(&origin));
                            self.error(value, text);
                        }
                        gateway.allowed_origins.push(origin.to_lowercase());
                    }
                }
                _ => self.unknown(key, value),
            }
        }

        if !gateway.port.is_set() {
            return Err(Diagnostic::at(block, "http_gateway requires a port"));
        }
        // Every HTTP request carries credentials, so the operator must turn TLS off explicitly.
        if !has_tls && !no_tls {
            return Err(Diagnostic::at(block, "http_gateway requires tls, or no_tls: true"));
        }
        Ok(gateway)
    }
}
