//! Closing a connection: the service is told first, then the remaining output drains.

use super::service::{Cause, Service};
use super::turn::Io;
use super::{Core, Entry, KIND_DRAIN};
use crate::Token;
use std::io::ErrorKind::{BrokenPipe, ConnectionReset};
use std::net::Shutdown;

/// How often a closing connection's remaining output is checked, in ticks.
const DRAIN_CHECK_TICKS: u64 = 5;
/// The longest wait for a closing connection's output. The value equals the Go server's default
/// write deadline, which would end a drain without progress anyway.
const DRAIN_LIMIT_TICKS: u64 = 10_000;

impl<S: Service> Core<S> {
    pub(super) fn begin_close(&mut self, service: &mut S, token: Token, cause: Cause, flush: bool) {
        let now = self.now;
        let Some(entry) = Entry::find(&mut self.conns, token) else { return };
        let Some(conn) = entry.conn.take() else { return };
        entry.held = None;
        entry.carry = Vec::new();
        entry.carry_more = false;

        let mut io = Io::new(
            now,
            &mut self.stager,
            &entry.egress,
            entry.socket.as_deref(),
            &mut entry.layers,
        );
        io.close(flush);
        service.closed(conn, &mut io, cause);
        io.hand_over_now();

        let close_reason = io.close_reason;
        if flush {
            if let Some(layers) = &mut entry.layers {
                layers.set_close_reason(close_reason);
            }
            if let Some(tls) = &mut entry.tls {
                tls.close();
            }
        }
        if entry.tls.is_some() || (flush && entry.layers.is_some()) {
            // Even without a flush, try to send the TLS alert that tells the peer why.
            self.flush(token);
        }
        self.flush_own();

        let Some(entry) = self.entry(token) else { return };
        let may_write = flush && !entry.tls_away && !entry.egress.is_closed();
        if may_write && entry.has_output() {
            // The write deadline ends a drain that makes no progress.
            entry.drain_until = now + DRAIN_LIMIT_TICKS;
            self.arm(token, KIND_DRAIN, now + DRAIN_CHECK_TICKS);
        } else {
            self.finish_close(token);
        }
    }

    pub(super) fn finish_close(&mut self, token: Token) {
        if self.entry(token).is_none() {
            return;
        }
        let entry = self.conns.remove(token.key as usize);
        entry.egress.close();
        // The peer may be gone already; the socket is released when its last user is done.
        let _ = entry.socket.map(|socket| socket.shutdown(Shutdown::Both));
        self.slots.put(entry.egress.slot());
    }

    pub(super) fn check_drain(&mut self, service: &mut S, token: Token) {
        let now = self.now;
        let Some(entry) = self.entry(token) else { return };
        if entry.conn.is_some() {
            self.begin_close(service, token, Cause::Requested, true);
            return;
        }
        if entry.egress.is_closed() || !entry.has_output() || now >= entry.drain_until {
            self.finish_close(token);
        } else {
            self.arm(token, KIND_DRAIN, now + DRAIN_CHECK_TICKS);
        }
    }

    pub(super) fn closed_elsewhere(&mut self, service: &mut S, token: Token) {
        let Some(entry) = self.entry(token) else { return };
        let error = entry.egress.take_write_error();
        if error.as_ref().is_some_and(|error| matches!(error.kind(), BrokenPipe | ConnectionReset))
            && entry.conn.as_ref().is_some_and(|conn| service.reads_after_reset(conn))
        {
            // Nothing more can arrive, so reading reaches the end of the stream and closes the
            // connection.
            entry.readable = true;
            entry.read_closed = true;
            entry.write_closed = true;
            return self.make_ready(token);
        }
        let cause = error.map_or(Cause::SlowConsumerPending, Cause::Write);
        if entry.conn.is_some() {
            self.begin_close(service, token, cause, false);
        } else {
            self.finish_close(token);
        }
    }
}
