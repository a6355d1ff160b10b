//! The parts of the server that a reload replaces.

use super::Server;
use nats_base::config::options::Options;
use nats_base::tls::ServerTls;
use nats_core::auth::Authenticator;
use parking_lot::MutexGuard;
use std::sync::Arc;

/// The TLS configurations for new handshakes on the ports for clients.
pub(super) struct PortsTls {
    pub client: Option<Arc<ServerTls>>,
    pub websocket: Option<Arc<ServerTls>>,
    pub mqtt: Option<Arc<ServerTls>>,
    pub http: Option<Arc<ServerTls>>,
}

impl Server {
    /// Takes the lock that serialises reloads.
    pub fn begin_reload(&self) -> MutexGuard<'_, ()> {
        self.reloading.lock()
    }

    /// Replaces the options and everything built from them, for new connections.
    pub(super) fn replace(&self, options: Arc<Options>, tls: PortsTls, logins: Arc<Authenticator>) {
        self.core().replace_options(options.clone(), logins);
        self.connections().replace_tls(tls.client);
        *self.connections().http_tls.write() = tls.http;
        self.core().authenticator().oidc().start(&self.core().log);
        if let Some(port) = self.connections().websocket() {
            port.reconfigure(&options, tls.websocket);
        }
        if let Some(hub) = self.connections().mqtt() {
            hub.reconfigure(&options, tls.mqtt);
        }
    }
}
