//! Reading a connection through TLS and its layers, and TLS handshakes.

use super::service::{Cause, Service};
use super::turn::{Input, InputSource};
use super::{Core, Entry};
use crate::Token;
use crate::egress::WriteMode;
use crate::layer::LayerError;
use crate::pool::BLOCK_BYTES;
use crate::tls::{Handshake, Tls, TlsRead, TlsSession};
use bytes::Bytes;
use mio::net::TcpStream;
use std::io;
use std::io::Read;

/// How many unprocessed bytes of each buffer a state machine is shown when its peer hangs up.
const LEFT_SHOWN_BYTES: usize = 16;

impl<S: Service> Core<S> {
    /// Reads a connection once and gives the bytes to its state machine.
    pub(super) fn read(&mut self, service: &mut S, token: Token) {
        let Some(entry) = Entry::find(&mut self.conns, token) else { return };
        entry.in_ready = false;
        if entry.paused && entry.read_closed {
            return self.hung_up(service, token);
        }
        if entry.held.is_some() || entry.paused || entry.tls_away || entry.conn.is_none() {
            return;
        }
        if entry.fans_out_until > self.flushed {
            return self.make_ready(token);
        }

        let carried = entry.carry.len();
        let mut carry = std::mem::take(&mut entry.carry);
        let feed_carried = std::mem::take(&mut entry.carry_more);
        let wanted = entry.wanted;
        let socket = entry.socket.clone();

        if carried > BLOCK_BYTES || (wanted > BLOCK_BYTES && !feed_carried) {
            // A payload larger than a block is gathered in a buffer of its own, which grows with
            // the bytes that have actually arrived, and is then shared without copying.
            if !feed_carried {
                // For a payload, read up to its known length. For a long line, whose length is
                // unknown, read one more block.
                let target = if wanted > carried + 1 { wanted } else { carried + BLOCK_BYTES };
                let limit = target.min((carried * 2).max(BLOCK_BYTES));
                carry.resize(limit, 0);
                let n = self.read_some(service, token, socket.as_deref(), &mut carry[carried..]);
                carry.truncate(carried + n.unwrap_or(0));
                if carry.len() < wanted || n.is_none() {
                    if let Some(entry) = self.entry(token) {
                        entry.carry = carry;
                    }
                    return;
                }
            }

            let shared = Bytes::from(carry);
            let mut input = Input {
                bytes: &shared,
                source: InputSource::Carried,
                shared: Some(shared.clone()),
            };
            self.feed(service, token, &mut input);
            if feed_carried {
                self.read_on(token);
            }
            return;
        }

        let mut block = self.stager.pool.block();
        let room = match block.bytes_mut() {
            Some(b) if carried <= b.len() => b,
            // Not reached: a fresh block is never shared, and the carried bytes are bounded by the
            // size of a read.
            _ => return,
        };
        room[..carried].copy_from_slice(&carry);
        // The buffer is freed instead of pooled, so that an idle connection holds no buffer.
        drop(carry);

        let mut n = 0;
        // Process leftover commands before reading, since the read may find the connection closed.
        if !feed_carried {
            match self.read_some(service, token, socket.as_deref(), &mut room[carried..]) {
                Some(got) => n = got,
                None => {
                    if carried > 0
                        && let Some(entry) = self.entry(token)
                    {
                        entry.carry = block.bytes()[..carried].to_vec();
                    }
                    self.stager.pool.put_block(block);
                    return;
                }
            }
        }

        let mut input = Input {
            bytes: &block.bytes()[..carried + n],
            source: InputSource::Block(&block),
            shared: None,
        };
        self.feed(service, token, &mut input);
        drop(input);
        self.stager.pool.put_block(block);
        if feed_carried {
            self.read_on(token);
        }
    }

    /// Schedules another read after carried input was processed without reading the socket.
    fn read_on(&mut self, token: Token) {
        if self.entry(token).is_some_and(|entry| entry.readable) {
            self.make_ready(token);
        }
    }

    /// Tells the state machine of a paused connection that its peer has closed.
    fn hung_up(&mut self, service: &mut S, token: Token) {
        let Some(entry) = self.entry(token) else { return };
        let gone = entry.write_closed;
        let mut unread = [0; LEFT_SHOWN_BYTES];
        // If the socket cannot be read, treat it as having no remaining input.
        let peeked =
            entry.socket.as_ref().and_then(|socket| socket.peek(&mut unread).ok()).unwrap_or(0);
        let carried = entry.carry.get(..LEFT_SHOWN_BYTES).unwrap_or(&entry.carry);
        let left = [carried, &unread[..peeked]].concat();
        self.run(service, token, |service, conn, io, _| service.hung_up(conn, io, &left, gone));
    }

    /// Reads from the socket once, through TLS and the layers if there are any. `None` if there is
    /// nothing to process.
    fn read_some(
        &mut self,
        service: &mut S,
        token: Token,
        socket: Option<&TcpStream>,
        into: &mut [u8],
    ) -> Option<usize> {
        let mut socket = socket?;
        let entry = Entry::find(&mut self.conns, token)?;
        if entry.layers.is_some() {
            return self.read_layered(service, token, socket, into);
        }

        let Some(tls) = &mut entry.tls else {
            let read = socket.read(into);
            let full = read.as_ref().is_ok_and(|n| *n == into.len());
            return self.read_result(service, token, read, full);
        };

        let read = tls.read(socket, into, &mut self.tls_buffers);
        if read.elsewhere {
            let tls = entry.tls.take()?;
            entry.tls_away = true;
            service.handshake(token, Handshake::new(tls));
            return None;
        }

        let established = tls.just_established();
        let handshaking = tls.session().is_handshaking();
        if established || handshaking || read.plaintext.is_err() {
            // The session may have output: handshake messages, an alert or a key update.
            self.flush(token);
        }
        if established {
            self.secured(service, token);
        }
        self.read_result(service, token, read.plaintext, read.more)
    }

    /// Like `read_some`, for a connection with layers. Any TLS handshake was completed before they
    /// were added.
    fn read_layered(
        &mut self,
        service: &mut S,
        token: Token,
        mut socket: &TcpStream,
        into: &mut [u8],
    ) -> Option<usize> {
        let entry = Entry::find(&mut self.conns, token)?;
        let layers = entry.layers.as_mut()?;
        let below = if layers.has_unread() {
            // Read the socket only after the layers' buffered bytes are consumed.
            TlsRead { plaintext: Ok(0), more: true, elsewhere: false }
        } else {
            let read = match &mut entry.tls {
                Some(tls) => tls.read(socket, into, &mut self.tls_buffers),
                None => {
                    let read = socket.read(into);
                    let more = read.as_ref().is_ok_and(|n| *n == into.len());
                    TlsRead { plaintext: read, more, elsewhere: false }
                }
            };
            if !matches!(read.plaintext, Ok(1..)) {
                if entry.tls.is_some() {
                    self.flush(token);
                }
                return self.read_result(service, token, read.plaintext, read.more);
            }
            read
        };

        let received = below.plaintext.unwrap_or(0);
        let (read, responses) = layers.decode(into, received);
        // If nothing was decoded, read again: the end of the stream may follow directly.
        let more = below.more || layers.has_unread() || read.is_err();
        if responses {
            self.flush(token);
        }
        self.read_result(service, token, read, more)
    }

    /// Interprets the result of a read. Returns the number of bytes, or `None` if there is nothing
    /// to process.
    fn read_result(
        &mut self,
        service: &mut S,
        token: Token,
        read: io::Result<usize>,
        more: bool,
    ) -> Option<usize> {
        match read {
            Ok(0) => {
                self.begin_close(service, token, Cause::Eof, true);
                None
            }
            Ok(n) => {
                if more || self.entry(token).is_some_and(|e| e.read_closed) {
                    self.make_ready(token);
                } else if let Some(entry) = self.entry(token) {
                    // A short read has emptied the socket, so the next bytes will trigger a new
                    // event.
                    entry.readable = false;
                }
                Some(n)
            }
            Err(e) if e.kind() == io::ErrorKind::WouldBlock && !more => {
                if let Some(entry) = self.entry(token) {
                    entry.readable = false;
                }
                None
            }
            Err(e)
                if matches!(e.kind(), io::ErrorKind::Interrupted | io::ErrorKind::WouldBlock) =>
            {
                self.make_ready(token);
                None
            }
            Err(e) => {
                let greeted = self
                    .entry(token)
                    .and_then(|e| e.tls.as_ref())
                    .is_some_and(|t| t.session().protocol_version().is_some());
                let cause = match e.downcast::<rustls::Error>() {
                    Ok(error) => Cause::Tls { error, greeted },
                    Err(e) => match e.downcast::<LayerError>() {
                        Ok(error) => Cause::Layer(error.to_string()),
                        Err(e) => Cause::Read(e),
                    },
                };
                // A layer that rejected the input still has to send the reason to the peer.
                let flush = matches!(cause, Cause::Layer(_));
                self.begin_close(service, token, cause, flush);
                None
            }
        }
    }

    fn feed(&mut self, service: &mut S, token: Token, input: &mut Input<'_>) {
        let taken = self.run(service, token, |service, conn, io, _| service.input(conn, io, input));
        let Some(taken) = taken else { return };
        let rest = input.bytes.get(taken.used..).unwrap_or_default();
        let Some(entry) = self.entry(token) else { return };

        if taken.secure
            && let Some(tls) = &mut entry.tls
        {
            // TLS begins here, so pass the unused input to the session as the start of the peer's
            // handshake.
            tls.replay(rest.to_vec());
            return self.make_ready(token);
        }

        // Input that the state machine stopped processing early has not been parsed, so it may
        // already hold a complete command.
        entry.wanted = if taken.more { 0 } else { taken.wanted };
        if !rest.is_empty() {
            let mut carry = Vec::new();
            carry.reserve_exact(rest.len());
            carry.extend_from_slice(rest);
            entry.carry = carry;
            entry.carry_more = taken.more;
        }
        if taken.more && entry.held.is_none() {
            self.make_ready(token);
        }
    }

    pub(super) fn start_tls(&mut self, token: Token, session: TlsSession, elsewhere: bool) {
        let Some(entry) = self.entry(token) else { return };
        let mut tls = Tls::new(session);
        tls.start_handshake();
        if elsewhere {
            tls.step_elsewhere();
        }
        // Pass the carried-over input to the TLS session as the start of the handshake. `feed` does
        // the same for the unused part of the input that is being processed.
        tls.replay(std::mem::take(&mut entry.carry));
        entry.carry_more = false;
        entry.egress.set_mode(WriteMode::Owner);
        entry.tls = Some(Box::new(tls));
        entry.readable = true;
        self.flush(token);
        self.make_ready(token);
    }

    /// Resumes a connection after a handshake step on another thread. Does nothing if the
    /// connection has closed meanwhile.
    pub fn resume_handshake(&mut self, service: &mut S, token: Token, handshake: Handshake) {
        let Some(entry) = self.entry(token).filter(|e| e.tls_away && e.conn.is_some()) else {
            return;
        };
        let mut tls = handshake.into_tls();
        let established = tls.just_established();
        entry.tls = Some(tls);
        entry.tls_away = false;
        self.flush(token);
        if established {
            self.secured(service, token);
        }
        // The socket may have more bytes, and the session may have plaintext or an error.
        self.make_ready(token);
    }

    /// Tells the state machine that the handshake has succeeded.
    fn secured(&mut self, service: &mut S, token: Token) {
        self.run(service, token, |service, conn, io, session| {
            if let Some(session) = session {
                service.secured(conn, io, session);
            }
        });
        // The output that was queued during the handshake can be encrypted now.
        self.flush(token);
    }
}
