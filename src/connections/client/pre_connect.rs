//! The stages between accepting the socket and the first command: INFO, the PROXY protocol header
//! and the TLS handshake, in the configured order.
//!
//! Each [`PreConnectPhase`] ends with input from the peer or at its deadline. No commands are
//! handled until the last stage ends; input beyond one stage is left for the next.
//!
//! Difference from the Go server: the Go server waits for six bytes to distinguish a plain client
//! from a TLS client, so a plain client that sends fewer bytes is delayed by the whole TLS timeout.
//! This server decides after the first byte.

use super::{Client, TIMER_OPENING};
use eventloop::rustls::CommonState;
use eventloop::{Cause, Io};
use nats_base::closed::ClosedState;
use nats_base::config::options::auth::ConnectionType;
use nats_base::process::errno::connection_error;
use nats_base::tls::failure::Failure;
use nats_base::tls::{ServerTls, TlsState};
use nats_core::server::{Settings, millis};
use parser::proxy;
use std::sync::Arc;
use std::time::{Duration, Instant};

/// Timeout for a PROXY protocol header to begin, and again for it to end.
pub(crate) const PROXY_TIMEOUT_MS: u64 = 5_000;
/// How long the server waits for an in-process client to start a TLS handshake before it sends INFO
/// unencrypted.
const IN_PROCESS_FALLBACK: Duration = Duration::from_millis(50);
/// The first byte of a TLS handshake.
const TLS_HANDSHAKE: u8 = 0x16;

/// The input that a connection waits for before its first command.
enum PreConnectPhase {
    /// The first byte of a TLS handshake. INFO is sent if that byte does not arrive in time.
    FirstByte,
    /// The PROXY protocol header.
    Proxy {
        decoder: proxy::Decoder,
        /// The header has begun, and the second timeout is running.
        begun: bool,
    },
    /// A byte that tells whether the client speaks TLS.
    Sniff,
    /// The end of the TLS handshake.
    Handshake,
}

/// The state of a connection before its first command.
pub(super) struct PreConnect {
    stage: PreConnectPhase,
    /// Tick at which the stage ends.
    deadline: u64,
    /// TLS as configured when the connection was accepted.
    tls: Option<Arc<ServerTls>>,
    /// A PROXY protocol header is still to come.
    proxied: bool,
    /// The TLS handshake comes before INFO.
    tls_first: bool,
}

/// Converts a timeout to reactor ticks, which are milliseconds.
pub(crate) fn ticks(time: Duration) -> u64 {
    // Wait at least one tick, because a stage with a zero timeout would never see its input.
    millis(time).max(1)
}

impl Client {
    /// Sends INFO unless TLS comes first, and enters the first stage. If `room` is `false`, the
    /// connection limit is reached and the client is refused without TLS.
    pub(super) fn open(&mut self, settings: &Settings, room: bool, io: &mut Io<'_>) {
        if self.shared.is_websocket() {
            // The PROXY header and the TLS handshake were handled before the WebSocket upgrade.
            self.send_first_info(io, false, false);
            return if room { self.opened(settings, io) } else { self.refuse_over_limit(io) };
        }

        let tls = self.server.tls_for(self.shared.kind);
        let tls_first = tls.as_ref().is_some_and(|tls| tls.handshake_first);
        let (fallback, proxied) = match self.shared.kind {
            ConnectionType::InProcess => (IN_PROCESS_FALLBACK, false),
            _ => (tls.as_ref().map_or(Duration::ZERO, |tls| tls.fallback), settings.proxy_protocol),
        };

        if !tls_first {
            self.send_first_info(io, false, proxied);
        }
        if !room {
            return self.refuse_over_limit(io);
        }

        let opening = PreConnect {
            stage: PreConnectPhase::FirstByte,
            deadline: io.now,
            tls,
            proxied,
            tls_first,
        };
        self.opening = Some(Box::new(opening));
        if tls_first && !fallback.is_zero() {
            self.enter(io, PreConnectPhase::FirstByte, ticks(fallback));
        } else {
            self.next_stage(settings, io);
        }
    }

    /// Sends the INFO that precedes CONNECT. Behind a proxy, the client's address is unknown until
    /// the PROXY header arrives.
    fn send_first_info(&self, io: &mut Io<'_>, tls_first: bool, without_address: bool) {
        if !self.shared.speaks_nats() || self.shared.kind == ConnectionType::Http {
            return;
        }
        let authenticator = self.shared.server.authenticator();
        let announced = match self.shared.kind {
            // For WebSocket clients, `auth_required` is set even if there is a user for connections
            // without credentials.
            kind @ ConnectionType::Websocket => authenticator.required_for(kind),
            _ => authenticator.announced(),
        };

        self.server.write_info(io.reply(), &self.shared, &mut |info| {
            info.auth_required = announced;
            info.nonce.push_str(self.login.nonce());
            info.tls_required |= tls_first;
            if without_address {
                info.client_ip.clear();
            }
        });
    }

    fn enter(&mut self, io: &mut Io<'_>, stage: PreConnectPhase, after_ms: u64) {
        if let Some(opening) = &mut self.opening {
            opening.stage = stage;
            opening.deadline = io.now.saturating_add(after_ms);
            io.arm(TIMER_OPENING, after_ms);
        }
    }

    /// Advances to the stage after the first byte or after the PROXY protocol header.
    fn next_stage(&mut self, settings: &Settings, io: &mut Io<'_>) {
        let Some(opening) = &mut self.opening else { return };
        if std::mem::take(&mut opening.proxied) {
            let decoder = proxy::Decoder::new();
            let stage = PreConnectPhase::Proxy { decoder, begun: false };
            return self.enter(io, stage, PROXY_TIMEOUT_MS);
        }

        match &opening.tls {
            None => self.opened(settings, io),
            Some(_)
                if (settings.allow_non_tls || self.shared.kind == ConnectionType::InProcess)
                    && !opening.tls_first
                    && self.shared.kind != ConnectionType::Http =>
            {
                self.enter(io, PreConnectPhase::Sniff, settings.tls_timeout_of(self.shared.kind));
            }
            Some(tls) => {
                let tls = tls.clone();
                self.start_tls(&tls, settings, io);
            }
        }
    }

    fn start_tls(&mut self, tls: &ServerTls, settings: &Settings, io: &mut Io<'_>) {
        // INFO is sent unencrypted. If that write fails, skip the handshake: probes disconnect at
        // once, and should not be logged as failed handshakes.
        io.hand_over_now();
        if let Some(error) = io.egress().take_write_error() {
            self.report_write_error(io, &error);
            return self.close(io, ClosedState::WriteError);
        }

        let server = self.server.clone();
        if server.tls_rate().is_some_and(|limit| !limit.admits(Instant::now())) {
            self.send_error(io, "Connection throttling is active. Please try again later.");
            return self.close(io, ClosedState::MaxConnectionsExceeded);
        }

        log_debug!(self.shared, "Starting TLS client connection handshake");
        match tls.session() {
            Ok(made) if made.may_wait => io.start_tls_elsewhere(made.session),
            Ok(made) => io.start_tls(made.session),
            Err(e) => {
                log_error!(self.shared, "TLS handshake error: {e}");
                return self.close(io, ClosedState::TlsHandshakeError);
            }
        }
        self.enter(io, PreConnectPhase::Handshake, settings.tls_timeout_of(self.shared.kind));
    }

    /// Ends the opening; the connection handles commands from now on.
    fn opened(&mut self, settings: &Settings, io: &mut Io<'_>) {
        self.opening = None;
        self.start_timers(settings, io);
    }

    /// Consumes the input of the opening stages from the front of `bytes`. Returns `false` until
    /// all stages are complete.
    pub(super) fn opening_input(&mut self, io: &mut Io<'_>, bytes: &[u8], pos: &mut usize) -> bool {
        let settings = self.shared.server.settings();
        while let Some(opening) = &mut self.opening {
            if io.is_closing() || io.is_starting_tls() {
                return false;
            }
            let opening = &mut **opening;
            let next = bytes.get(*pos);
            match (&mut opening.stage, next) {
                (PreConnectPhase::FirstByte | PreConnectPhase::Sniff, None) => return false,
                (PreConnectPhase::FirstByte, Some(_)) => self.next_stage(&settings, io),
                (PreConnectPhase::Sniff, Some(&byte)) => match opening.tls.clone() {
                    Some(tls) if byte == TLS_HANDSHAKE => self.start_tls(&tls, &settings, io),
                    _ => self.opened(&settings, io),
                },
                (PreConnectPhase::Proxy { decoder, begun }, _) => {
                    match decoder.decode(bytes, pos) {
                        Ok(proxy::Outcome::NeedMore) => {
                            if !*begun && bytes.len() >= proxy::DETECT_LEN {
                                *begun = true;
                                opening.deadline = io.now + PROXY_TIMEOUT_MS;
                            }
                            return false;
                        }
                        Ok(outcome) => {
                            if let proxy::Outcome::Done(Some(addresses)) = outcome {
                                self.shared.set_proxied(addresses.source);
                            }
                            self.next_stage(&settings, io);
                        }
                        Err(e) => self.proxy_failed(io, &e.to_string()),
                    }
                }
                // Only decrypted data arrives here, so nothing arrives before the handshake ends.
                (PreConnectPhase::Handshake, _) => return false,
            }
        }
        !io.is_closing()
    }

    /// Handles the timeout of the current stage.
    pub(super) fn opening_timer(&mut self, settings: &Settings, io: &mut Io<'_>) {
        let timeout = self.read_timeout(io);
        let Some(opening) = &mut self.opening else { return };
        if io.now < opening.deadline {
            return io.arm(TIMER_OPENING, opening.deadline - io.now);
        }

        match &opening.stage {
            PreConnectPhase::FirstByte => {
                opening.tls_first = false;
                self.send_first_info(io, false, settings.proxy_protocol);
                self.next_stage(settings, io);
            }
            PreConnectPhase::Sniff => self.opened(settings, io),
            PreConnectPhase::Proxy { decoder, .. } => {
                let error = decoder.read_error(&timeout);
                self.proxy_failed(io, &error);
            }
            PreConnectPhase::Handshake => {
                log_debug!(self.shared, "TLS handshake timeout");
                log_debug!(self.shared, "TLS handshake error: {timeout}");
                self.close(io, ClosedState::TlsHandshakeError);
            }
        }
    }

    /// Returns the error text for a read timeout.
    fn read_timeout(&self, io: &Io<'_>) -> String {
        let peer = self.shared.socket_peer;
        connection_error("read", io.local_address(), peer, &Failure::timeout().text)
    }

    fn proxy_failed(&mut self, io: &mut Io<'_>, error: &str) {
        self.warn_proxy(error);
        self.close(io, ClosedState::ProtocolViolation);
    }

    fn warn_proxy(&self, error: &str) {
        // Log without the connection's label, because the client's real address is not known yet.
        log_warn!(
            self.shared.server.log,
            "Error reading PROXY protocol header from {}: {error}",
            self.shared.socket_peer
        );
    }

    /// Checks pinned keys and ends the opening after a completed TLS handshake.
    pub fn secured(&mut self, io: &mut Io<'_>, session: &CommonState) {
        let Some(opening) = &self.opening else { return };
        let Some(tls) = opening.tls.clone() else { return };
        let first = opening.tls_first;
        let state = TlsState::of(session, first);
        let pinned = state.check_pins(&tls.pinned);
        let negotiated =
            format!("TLS version {}, cipher suite {}", state.version, state.cipher_suite);
        self.shared.set_tls(state);

        if let Err(line) = pinned {
            log_debug!(self.shared, "{line}");
            let failure = Failure::not_pinned();
            log_error!(self.shared, "TLS handshake error: {}", failure.text);
            return self.close(io, ClosedState::TlsHandshakeError);
        }

        if first {
            self.send_first_info(io, true, false);
        }
        log_debug!(self.shared, "TLS handshake complete");
        log_debug!(self.shared, "{negotiated}");
        let settings = self.shared.server.settings();
        self.opened(&settings, io);
    }

    /// Logs why a connection closed during a stage, and sets its close reason.
    pub(super) fn opening_closed(&mut self, io: &Io<'_>, cause: &Cause) {
        let Some(opening) = &self.opening else { return };
        match (&opening.stage, cause) {
            (PreConnectPhase::Proxy { decoder, .. }, Cause::Eof) => {
                self.warn_proxy(&decoder.eof_error());
                self.reason.get_or_insert(ClosedState::ProtocolViolation);
            }
            (PreConnectPhase::Handshake, cause) => {
                let socket = |call, error| {
                    Failure::socket(call, io.local_address(), self.shared.socket_peer, error)
                };
                let failure = match cause {
                    Cause::Tls { error, greeted } => Failure::session(error, *greeted),
                    Cause::Eof => Failure::end(),
                    Cause::Read(e) => socket("read", e),
                    Cause::Write(e) => socket("write", e),
                    _ => return,
                };
                if failure.probe {
                    log_debug!(self.shared, "TLS handshake error: {}", failure.text);
                } else {
                    log_error!(self.shared, "TLS handshake error: {}", failure.text);
                }
                self.reason.get_or_insert(ClosedState::TlsHandshakeError);
            }
            _ => {}
        }
    }
}
