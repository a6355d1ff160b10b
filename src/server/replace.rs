//! What a reload replaces in the server.

use super::Server;
use crate::base::config::options::Options;
use crate::base::tls::ServerTls;
use crate::core::auth::Authenticator;
use parking_lot::MutexGuard;
use std::sync::Arc;

/// The new options, and the TLS configurations and authenticator built from them.
pub struct Replacement {
    /// The options, with their defaults applied and validated.
    pub options: Arc<Options>,
    /// The client port's TLS configuration for new handshakes.
    pub tls: Option<Arc<ServerTls>>,
    /// The WebSocket port's TLS configuration.
    pub websocket_tls: Option<Arc<ServerTls>>,
    /// The MQTT port's TLS configuration.
    pub mqtt_tls: Option<Arc<ServerTls>>,
    /// The HTTP gateway's TLS configuration.
    pub http_tls: Option<Arc<ServerTls>>,
    /// Who may connect.
    pub authenticator: Arc<Authenticator>,
}

impl Server {
    /// Takes the lock that serialises reloads.
    pub fn begin_reload(&self) -> MutexGuard<'_, ()> {
        self.reloading.lock()
    }

    /// Replaces the options and everything built from them, for new connections.
    pub fn replace(&self, new: Replacement) {
        self.core().replace_options(new.options.clone(), new.authenticator);
        self.connections().replace_tls(new.tls);
        *self.connections().http_tls.write() = new.http_tls;
        self.core().authenticator().oidc().start(&self.core().log);
        if let Some(port) = self.connections().websocket() {
            port.reconfigure(&new.options, new.websocket_tls);
        }
        if let Some(hub) = self.connections().mqtt() {
            hub.reconfigure(&new.options, new.mqtt_tls);
        }
    }
}
