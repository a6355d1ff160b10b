//! Connections without sockets, for tests of state machines and of the reactor itself.
//!
//! The caller acts as the peer and as the poll: it injects bytes, runs passes, advances the clock
//! and takes the output. Everything else is the same code that serves sockets. TLS is not
//! available.

use super::{Core, Io, Lists, Reactor, Service};
use crate::Token;
use crate::egress::{Chunk, Limits, Staged};
use crate::pool::BLOCK_BYTES;
use std::time::Duration;

impl<S: Service> Core<S> {
    /// As [`Core::adopt`], without a socket.
    pub fn adopt_detached(
        &mut self,
        limits: Limits,
        make: impl FnOnce(&mut Io<'_>) -> S::Conn,
    ) -> Token {
        let token = self.next_token();
        self.insert(token, None, limits, make);
        token
    }

    /// Simulates the arrival of bytes on a detached connection, and passes them through its layers.
    /// The next pass reads the bytes.
    pub fn inject(&mut self, token: Token, bytes: &[u8]) {
        let Some(entry) = self.entry(token) else { return };
        match &mut entry.layers {
            None => entry.carry.extend_from_slice(bytes),
            Some(layers) => {
                let mut buffer = bytes.to_vec();
                let mut received = bytes.len();
                buffer.resize(received.max(BLOCK_BYTES), 0);
                while received > 0 || layers.has_unread() {
                    let decoded = layers.decode(&mut buffer, std::mem::take(&mut received)).0;
                    entry.carry.extend_from_slice(&buffer[..decoded.unwrap_or(0)]);
                }
            }
        }
        entry.carry_more = !entry.carry.is_empty();
        self.make_ready(token);
    }

    /// Takes all output of a detached connection, encoded by its layers.
    pub fn take_output(&mut self, token: Token) -> Vec<u8> {
        let mut output = Vec::new();
        while let Some(entry) = self.entry(token) {
            let mut chunks = Staged::new();
            match &mut entry.layers {
                Some(layers) => layers.take(&entry.egress, &mut chunks, &mut drop),
                None => entry.egress.take(&mut chunks, usize::MAX),
            };
            if chunks.is_empty() {
                break;
            }
            entry.egress.settle(chunks.iter().map(Chunk::len).sum());
            chunks.iter().for_each(|chunk| output.extend_from_slice(chunk.bytes()));
        }
        output
    }

    /// Whether a connection's state machine still runs.
    pub fn is_open(&mut self, token: Token) -> bool {
        self.entry(token).is_some_and(|entry| entry.conn.is_some())
    }
}

impl<S: Service> Reactor<S> {
    /// Sets the clock to `now` since the reactor's start, and runs passes without polling until
    /// nothing is left to do.
    pub fn run_at(&mut self, service: &mut S, now: Duration) {
        self.core.set_time = Some(now);
        self.core.read_clock();
        let mut lists = Lists::default();
        loop {
            self.pass(service, &mut lists);
            if !self.core.is_busy() && !self.core.mailbox.is_woken() {
                return;
            }
        }
    }
}
