//! Closes a client's connection, and releases what the client held.

use super::{Client, TIMER_LEAVE, pulls};
use crate::websocket::close_code;
use eventloop::{Cause, CloseReason, Io};
use nats_base::closed::ClosedState;
use nats_base::process::errno::{connection_error, error_text};
use nats_core::delivery::Kind;
use std::sync::atomic::Ordering;

impl Client {
    /// Closes the connection. The first reason given is kept.
    pub fn close(&mut self, io: &mut Io<'_>, reason: ClosedState) {
        let first = self.reason.is_none();
        if first && reason == ClosedState::ServerShutdown && self.end_unsent_pulls(io) {
            return io.arm(TIMER_LEAVE, pulls::LAST_STATUS_PAUSE.as_millis() as u64);
        }
        let reason = *self.reason.get_or_insert(reason);
        if first {
            self.notify_closed(reason);
        }
        io.close(!reason.skips_flush());
    }

    /// Cleans up after the connection has closed.
    pub fn closed(mut self, io: &mut Io<'_>, cause: &Cause) {
        let server = self.shared.server.clone();
        let is_logged = self.reason.is_some();
        self.opening_closed(io, cause);
        let reason = self.reason.or(self.shared.wanted_end()).unwrap_or_else(|| match cause {
            Cause::Eof | Cause::Requested => ClosedState::ClientClosed,
            // A TLS error after the handshake counts as a read error.
            Cause::Read(_) | Cause::Tls { .. } => ClosedState::ReadError,
            Cause::Layer(error) => {
                log_error!(self.shared, "read error: {error}");
                ClosedState::ReadError
            }
            Cause::Write(error) => {
                self.report_write_error(io, error);
                ClosedState::WriteError
            }
            Cause::SlowConsumerPending => {
                log_notice!(
                    self.shared,
                    "Slow Consumer Detected: MaxPending of {} Exceeded",
                    server.settings().max_pending_bytes
                );
                server.stats.slow_consumers.count(Kind::Client);
                self.account.slow_consumers.fetch_add(1, Ordering::Relaxed);
                ClosedState::SlowConsumerPendingBytes
            }
            Cause::SlowConsumerDeadline { .. } => ClosedState::SlowConsumerWriteDeadline,
        });
        io.set_close_reason(CloseReason { code: close_code(reason), reason: reason.text() });
        if !is_logged {
            self.notify_closed(reason);
        }

        if self.login.is_hashing() {
            server.hash_pool.forget(self.shared.peer().ip(), self.shared.cid);
        }
        let subscriptions = self.shared.subscriptions();
        self.drop_subscriptions();
        self.account.remove_client(self.shared.cid);
        if let Some(events) = server.events() {
            events.disconnected(&self.shared, &self.account, reason);
            events.connections_changed(&self.account);
        }

        // Hand over staged output first, so that the final counters include it.
        io.hand_over_now();
        self.server.reactors.release(self.shared.reactor);
        server.client_closed(&self.shared, reason, &subscriptions, self.has_connect);
        // Delivery caches may keep `ClientShared` alive for a long time, so free the permissions,
        // which can be large.
        self.shared.forget_permissions();
    }

    fn notify_closed(&self, reason: ClosedState) {
        log_debug!(self.shared, "Client connection closed: {}", reason.text());
    }

    pub(super) fn report_write_error(&self, io: &Io<'_>, error: &std::io::Error) {
        // With TLS, bytes are written one buffer at a time.
        let call = if self.shared.tls().is_some() { "write" } else { "writev" };
        let outcome = format!("{call}: {}", error_text(error));
        let peer = self.shared.socket_peer;
        let text = connection_error(call, io.local_address(), peer, &outcome);
        log_debug!(self.shared, "Error flushing: {text}");
    }
}
