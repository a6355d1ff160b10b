//! Writes the output that only the connection's own reactor may write, and enforces write
//! deadlines.

use super::service::{Cause, DeadlineAction, Service};
use super::{Core, Entry, KIND_WRITE_DEADLINE};
use crate::Token;
use crate::egress::DeadlineCheck;
use crate::layer::{Flushed, TIMED_BYTES};
use std::time::Duration;

/// The maximum number of connections that are flushed in one pass for output from a wide fan-out or
/// from other threads.
const FLUSHES_PER_PASS: usize = 256;
/// After layers have encoded for this long in one pass, connections with a lot of output take turns
/// in the following passes. One message can go to many connections, and each compresses or converts
/// it separately.
pub(super) const ENCODE_TIME_PER_PASS: Duration = Duration::from_millis(10);

impl<S: Service> Core<S> {
    /// Flushes the connections whose transport only this reactor may use.
    pub(super) fn flush_own(&mut self) {
        while let Some(token) = self.stager.to_flush.pop() {
            self.flush(token);
        }
    }

    /// Flushes the connections that are waiting for a flush, up to the limit for one pass.
    pub(super) fn flush_some(&mut self) {
        self.to_flush.extend(self.stager.to_flush_later.drain(..));
        for _ in 0..FLUSHES_PER_PASS {
            let Some(token) = self.to_flush.pop_front() else { return };
            self.flushed += 1;
            self.flush(token);
        }
    }

    /// Resets the encoding budget, and spends it first on the connections that have waited for it.
    pub(super) fn encode_some(&mut self) {
        self.encode_time = Duration::ZERO;
        for _ in 0..self.to_encode.len().min(FLUSHES_PER_PASS) {
            let Some(token) = self.to_encode.pop_front() else { return };
            let Some(entry) = self.entry(token) else { continue };
            entry.in_to_encode = false;
            self.flush(token);
            if self.encode_time >= ENCODE_TIME_PER_PASS {
                return;
            }
        }
    }

    pub(super) fn flush(&mut self, token: Token) {
        let now = self.now;
        let Some(entry) = Entry::find(&mut self.conns, token) else { return };
        if entry.tls_away {
            return;
        }
        let Some(socket) = entry.socket.as_ref() else { return };

        let pool = &mut self.stager.pool;
        let buffers = &mut self.tls_buffers;
        // Offer the written buffers to other threads first, because most of the buffers came from
        // those threads and they will need buffers again.
        let mailbox = &self.mailbox;
        let mut recycle = |buffer| {
            if let Some(buffer) = mailbox.keep_spare(buffer) {
                pool.put_staging(buffer);
            }
        };

        let egress = &entry.egress;
        let layers = entry.layers.as_deref_mut();
        let flushed = match (&mut entry.tls, layers) {
            (_, Some(_))
                if self.encode_time >= ENCODE_TIME_PER_PASS
                    && egress.pending_bytes() >= TIMED_BYTES =>
            {
                Flushed::Later
            }
            (Some(tls), layers) => tls.flush(egress, layers, socket, buffers, &mut recycle),
            (None, Some(layers)) => layers.flush(egress, socket, &mut recycle),
            (None, None) => {
                egress.flush(now, &mut recycle);
                return;
            }
        };

        if let Some(layers) = &mut entry.layers {
            self.encode_time += layers.take_encode_time();
        }
        match flushed {
            Flushed::Done => {}
            Flushed::Full => egress.mark_blocked(now),
            Flushed::Later => {
                if !std::mem::replace(&mut entry.in_to_encode, true) {
                    self.to_encode.push_back(token);
                }
            }
            Flushed::Broken(error) => egress.mark_broken(error),
        }
    }

    pub(super) fn write_deadline(&mut self, service: &mut S, token: Token) {
        let now = self.now;
        let Some(entry) = self.entry(token) else { return };
        match entry.egress.check_deadline(now) {
            DeadlineCheck::Clear => {}
            DeadlineCheck::Again(tick) => self.arm(token, KIND_WRITE_DEADLINE, tick),
            DeadlineCheck::Exceeded { bytes, chunks, progress } => {
                let Some(conn) = &mut entry.conn else { return self.finish_close(token) };
                match service.write_deadline(conn, bytes, chunks, progress) {
                    DeadlineAction::Retry => {
                        let tick = entry.egress.restart_deadline(now);
                        self.arm(token, KIND_WRITE_DEADLINE, tick);
                    }
                    DeadlineAction::Close => self.begin_close(
                        service,
                        token,
                        Cause::SlowConsumerDeadline { bytes, chunks },
                        false,
                    ),
                }
            }
        }
    }

    pub(super) fn recovered(&mut self, service: &mut S, token: Token) {
        let now = self.now;
        let Some(entry) = self.entry(token) else { return };
        if let Some(recovery) = entry.egress.take_recovery(now)
            && let Some(conn) = &mut entry.conn
        {
            service.recovered(conn, recovery);
        }
    }
}
