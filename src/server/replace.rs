//! What a reload replaces in the server (spec 02 §11.6).

use super::Server;
use crate::base::config::options::Options;
use crate::base::tls::ServerTls;
use crate::core::auth::Authenticator;
use parking_lot::MutexGuard;
use std::sync::Arc;

/// What comes in the place of what a server has.
pub struct Replacement {
    /// The options, with their baseline set and validated.
    pub options: Arc<Options>,
    /// TLS for the handshakes to come.
    pub tls: Option<Arc<ServerTls>>,
    /// The same for clients over WebSocket.
    pub websocket_tls: Option<Arc<ServerTls>>,
    /// The same for clients of MQTT.
    pub mqtt_tls: Option<Arc<ServerTls>>,
    /// The same for the HTTP gateway.
    pub http_tls: Option<Arc<ServerTls>>,
    /// Who may connect.
    pub authenticator: Arc<Authenticator>,
}

impl Server {
    /// Waits for its turn to reload.
    pub fn begin_reload(&self) -> MutexGuard<'_, ()> {
        self.reloading.lock()
    }

    /// Replaces options and all that follows from them, for connections to come.
    pub fn replace(&self, new: Replacement) {
        self.replace_options(new.options.clone(), new.authenticator);
        self.replace_tls(new.tls);
        *self.http_tls.write() = new.http_tls;
        self.authenticator().oidc().start(&self.log);
        if let Some(port) = self.websocket() {
            port.reconfigure(&new.options, new.websocket_tls);
        }
        if let Some(hub) = self.mqtt() {
            hub.reconfigure(&new.options, new.mqtt_tls);
        }
    }
}
