//! Answers a client's PINGs, sends the server's PINGs, and closes a stale connection.

use super::{Client, TIMER_PING};
use eventloop::Io;
use nats_base::closed::ClosedState;
use nats_base::logging::trace::Direction;
use nats_core::delivery::Kind;
use nats_core::server::Settings;
use parser::compat::duration::GoDuration;
use parser::encode;
use std::time::Duration;

/// A round-trip time older than this is measured again.
const RTT_REFRESH: Duration = Duration::from_secs(3600);

impl Client {
    pub(super) fn ping(&mut self, io: &mut Io<'_>) {
        if self.shared.server.log.trace_enabled() {
            self.shared.trace_op(Direction::Outbound, "PONG", None);
        }
        // The PONG promises that everything published earlier has been handed over.
        io.hand_over_others();
        io.reply().extend_from_slice(encode::PONG);

        if self.login.has_begun() && !self.shared.had_first_pong() {
            self.shared.set_had_first_pong();
            if self.login.options.protocol >= 1 {
                self.shared.set_takes_async_info();
                let server = self.server.clone();
                let account = &self.account;
                let max_payload = self.limits.max_payload;
                server.write_info(io.reply(), &self.shared, &mut |info| {
                    info.connect_info = true;
                    info.remote_account.clone_from(&account.name);
                    info.acc_is_sys = server.core().is_system_account(account);
                    info.max_payload = i32::try_from(max_payload).unwrap_or(-1);
                });
            }
        }
    }

    pub(super) fn arm_ping(&mut self, io: &mut Io<'_>, after_ms: u64) {
        self.ping_due = io.now + after_ms;
        io.arm(TIMER_PING, after_ms);
    }

    pub(super) fn ping_timer(&mut self, io: &mut Io<'_>, settings: &Settings) {
        if io.now < self.ping_due {
            // CONNECT postponed the PING after this timer was armed.
            return io.arm(TIMER_PING, self.ping_due - io.now);
        }

        log_debug!(self.shared, "Client Ping Timer");
        let interval_ms = settings.ping_interval_of(self.shared.kind);
        if self.take_was_throttled() {
            return self.arm_ping(io, interval_ms);
        }

        let idle = io.now - self.last_inbound;
        let measured = self.shared.since_ping().is_some_and(|ago| ago <= RTT_REFRESH);
        if idle < interval_ms && self.shared.traits().knows_rtt() && measured {
            let ago = GoDuration(Duration::from_secs((idle + 500) / 1000));
            log_debug!(self.shared, "Delaying PING due to remote client data or ping {ago} ago");
        } else {
            if self.shared.pings_outstanding() + 1 > settings.ping_max {
                self.shared.server.stats.stale_connections.count(Kind::Client);
                log_debug!(self.shared, "Stale Client Connection - Closing");
                encode::error_line(io.reply(), b"Stale Connection");
                return self.close(io, ClosedState::StaleConnection);
            }
            self.shared.ping(io.reply());
        }
        self.arm_ping(io, interval_ms);
    }
}
