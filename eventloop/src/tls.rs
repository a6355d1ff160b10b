//! TLS on a connection: the work that the owning reactor does between the socket and the state
//! machine.
//!
//! Only the owner touches a session, so a connection with TLS is in
//! [`WriteMode::Owner`](crate::WriteMode::Owner). The working memory for encrypted bytes
//! ([`TlsBuffers`]) belongs to the reactor and is used by one connection at a time: between two
//! events, a connection keeps only a partial record, plaintext that did not fit in the read buffer,
//! and encrypted bytes that the socket did not accept. An idle connection keeps none of these.
//!
//! Invariants:
//! - the session holds no plaintext between two calls, and every whole record has been processed;
//! - the session is always given the bytes that it has not released, from their start, because it
//!   keeps offsets into them; a failed session is given no further bytes;
//! - plaintext leaves the egress queue only while no encrypted bytes wait for the socket, so that
//!   the pending encrypted bytes are bounded by [`ENCRYPT_BYTES`] and the queue's own limits apply;
//! - `unsettled` counts the plaintext that corresponds to the encrypted bytes that are not written
//!   yet.

use crate::egress::{Egress, Staged};
use crate::layer::{Flushed, Layers, TURN_BYTES};
use mio::net::TcpStream;
use rustls::client::UnbufferedClientConnection;
use rustls::server::UnbufferedServerConnection;
use rustls::unbuffered::{
    ConnectionState, EncodeError, EncodeTlsData, EncryptError, UnbufferedStatus, WriteTraffic,
};
use rustls::{CommonState, Error, InvalidMessage};
use std::io::{self, Read, Write};

/// The size of the buffer for the peer's bytes. It exceeds the largest handshake message (64 KiB),
/// and has room for a block's worth of records after a partial record.
const INCOMING_BYTES: usize = 160 * 1024;
/// The maximum plaintext that is encrypted before a write.
const ENCRYPT_BYTES: usize = 128 * 1024;
/// Shorter chunks are copied together, so that they share records.
const GATHER_BELOW_BYTES: usize = 4 * 1024;
/// Plaintext in one record.
const RECORD_BYTES: usize = 16 * 1024;
/// An upper bound on the size of a record's header, nonce, padding and tag.
const RECORD_OVERHEAD_BYTES: usize = 64;

/// A TLS session that has not begun yet.
// The variants differ in size, but the session is boxed soon after it is created.
#[allow(clippy::large_enum_variant)]
pub enum TlsSession {
    /// The peer connected to this side.
    Server(UnbufferedServerConnection),
    /// This side connected to the peer.
    Client(UnbufferedClientConnection),
}

impl From<UnbufferedServerConnection> for TlsSession {
    fn from(session: UnbufferedServerConnection) -> TlsSession {
        TlsSession::Server(session)
    }
}

impl From<UnbufferedClientConnection> for TlsSession {
    fn from(session: UnbufferedClientConnection) -> TlsSession {
        TlsSession::Client(session)
    }
}

/// The client or server side of TLS. Both sides have the same states, but with different types.
trait Side {
    type Data;

    fn process<'c, 'i>(
        &'c mut self,
        incoming: &'i mut [u8],
    ) -> UnbufferedStatus<'c, 'i, Self::Data>;

    /// Whether the session has TLS records of its own to send.
    fn has_output(&self) -> bool;
}

impl Side for UnbufferedServerConnection {
    type Data = rustls::server::ServerConnectionData;

    fn process<'c, 'i>(
        &'c mut self,
        incoming: &'i mut [u8],
    ) -> UnbufferedStatus<'c, 'i, Self::Data> {
        self.process_tls_records(incoming)
    }

    fn has_output(&self) -> bool {
        self.wants_write()
    }
}

impl Side for UnbufferedClientConnection {
    type Data = rustls::client::ClientConnectionData;

    fn process<'c, 'i>(
        &'c mut self,
        incoming: &'i mut [u8],
    ) -> UnbufferedStatus<'c, 'i, Self::Data> {
        self.process_tls_records(incoming)
    }

    fn has_output(&self) -> bool {
        self.wants_write()
    }
}

/// Bytes that wait to be written to the socket. The memory is initialised once and never truncated.
#[derive(Default)]
struct Outgoing {
    memory: Vec<u8>,
    start: usize,
    end: usize,
}

impl Outgoing {
    /// Room for `n` more bytes.
    fn room(&mut self, n: usize) -> &mut [u8] {
        let needed = self.end + n;
        if self.memory.len() < needed {
            self.memory.resize(needed, 0);
        }
        &mut self.memory[self.end..]
    }
}

/// A reactor's working memory for TLS.
#[derive(Default)]
pub(crate) struct TlsBuffers {
    incoming: Vec<u8>,
    gathered: Vec<u8>,
    outgoing: Outgoing,
}

impl TlsBuffers {
    /// Frees the memory: called when the thread has been idle for a while.
    pub(crate) fn trim(&mut self) {
        *self = TlsBuffers::default();
    }
}

/// The destination of decrypted plaintext: the given buffer, and an overflow for the bytes that do
/// not fit.
struct Decrypted<'a> {
    into: &'a mut [u8],
    filled: usize,
    rest: &'a mut Vec<u8>,
}

impl Decrypted<'_> {
    fn put(&mut self, bytes: &[u8]) {
        let fits =
            if self.rest.is_empty() { bytes.len().min(self.into.len() - self.filled) } else { 0 };
        self.into[self.filled..self.filled + fits].copy_from_slice(&bytes[..fits]);
        self.filled += fits;
        self.rest.extend_from_slice(&bytes[fits..]);
    }
}

/// The result of processing the peer's bytes.
struct Processed {
    /// The number of bytes consumed.
    used: usize,
    /// The peer has closed its side of the session.
    ended: bool,
    result: Result<(), Error>,
}

/// Processes as much of the peer's input as possible; replies are appended to `outgoing`.
fn process<S: Side>(
    side: &mut S,
    incoming: &mut [u8],
    plaintext: &mut Decrypted<'_>,
    outgoing: &mut Outgoing,
) -> Processed {
    let mut done = Processed { used: 0, ended: false, result: Ok(()) };
    loop {
        let UnbufferedStatus { discard, state } = side.process(&mut incoming[done.used..]);
        let more = match state {
            Ok(ConnectionState::ReadTraffic(mut records)) => {
                while let Some(record) = records.next_record() {
                    match record {
                        Ok(record) => {
                            done.used += record.discard;
                            plaintext.put(record.payload);
                        }
                        Err(e) => done.result = Err(e),
                    }
                }
                true
            }
            Ok(ConnectionState::EncodeTlsData(data)) => {
                encode(data, outgoing);
                true
            }
            Ok(ConnectionState::TransmitTlsData(data)) => {
                // The data is in `outgoing`, which is written before anything else.
                data.done();
                true
            }
            Ok(ConnectionState::PeerClosed) => {
                done.ended = true;
                true
            }
            Ok(ConnectionState::Closed) => {
                done.ended = true;
                false
            }
            Ok(_) => false,
            Err(e) => {
                done.result = Err(e);
                false
            }
        };
        done.used += discard;

        // After a failure, call the session only to get its alert. As long as the session has
        // output, it does not reread the bytes that caused the failure.
        let more = if done.result.is_err() { side.has_output() } else { more };
        if !more {
            return done;
        }
    }
}

/// Appends the session's own pending records to `outgoing`, then calls `write` with its traffic
/// state. Returns `None` if the session cannot write. `incoming` must be passed each time, because
/// the session keeps offsets into it.
fn with_traffic<S: Side, R>(
    side: &mut S,
    incoming: &mut Vec<u8>,
    outgoing: &mut Outgoing,
    write: impl FnOnce(&mut WriteTraffic<'_, S::Data>, &mut Outgoing) -> R,
) -> Option<R> {
    loop {
        let UnbufferedStatus { discard, state } = side.process(incoming);
        match state {
            Ok(ConnectionState::WriteTraffic(mut traffic)) => {
                let result = write(&mut traffic, outgoing);
                incoming.drain(..discard);
                return Some(result);
            }
            Ok(ConnectionState::EncodeTlsData(data)) => encode(data, outgoing),
            Ok(ConnectionState::TransmitTlsData(data)) => data.done(),
            // Ignore the peer's close. The session reports it only once, and the read path has
            // already seen it.
            Ok(ConnectionState::PeerClosed) => {}
            _ => return None,
        }
        incoming.drain(..discard);
    }
}

fn encode<D>(mut data: EncodeTlsData<'_, D>, outgoing: &mut Outgoing) {
    let mut n = data.encode(outgoing.room(0));
    if let Err(EncodeError::InsufficientSize(e)) = &n {
        n = data.encode(outgoing.room(e.required_size));
    }
    outgoing.end += n.unwrap_or(0);
}

/// Encrypts `plaintext` and appends the result to `outgoing`. Returns `false` if the session cannot
/// encrypt.
fn encrypt<S: Side>(
    side: &mut S,
    incoming: &mut Vec<u8>,
    plaintext: &[u8],
    outgoing: &mut Outgoing,
) -> bool {
    let records = plaintext.len() / RECORD_BYTES + 1;
    let needed = plaintext.len() + records * RECORD_OVERHEAD_BYTES;
    let written = with_traffic(side, incoming, outgoing, |traffic, outgoing| {
        let mut n = traffic.encrypt(plaintext, outgoing.room(needed));
        if let Err(EncryptError::InsufficientSize(e)) = &n {
            n = traffic.encrypt(plaintext, outgoing.room(e.required_size));
        }
        outgoing.end += n.as_ref().map_or(0, |n| *n);
        n.is_ok()
    });
    written == Some(true)
}

fn close_notify<S: Side>(side: &mut S, incoming: &mut Vec<u8>, outgoing: &mut Outgoing) {
    // A failed `close_notify` is harmless: the socket is closed anyway.
    let _ = with_traffic(side, incoming, outgoing, |traffic, outgoing| {
        let n = traffic.queue_close_notify(outgoing.room(RECORD_OVERHEAD_BYTES));
        outgoing.end += n.unwrap_or(0);
    });
}

/// The progress of a session's handshake, as the reactor knows it.
///
/// ```text
/// Handshaking ------------------------------+--> Established
///      |                                    |
///      +--> HandshakingOnAnotherThread -----+
/// ```
#[derive(Clone, Copy, PartialEq, Eq)]
enum Phase {
    /// The reactor runs the steps of the handshake.
    Handshaking,
    /// The steps of the handshake may block, so another thread runs them; see [`Handshake`].
    HandshakingOnAnotherThread,
    /// [`Tls::just_established`] has reported the end of the handshake.
    Established,
}

/// Whether a session has failed. A session can fail in any [`Phase`], and never encrypts again
/// after a failure.
///
/// ```text
/// Working --> Failed --> FailureReported
/// ```
enum Health {
    /// The session has not failed.
    Working,
    /// The read path reports this error after the plaintext that preceded the failure.
    Failed(Error),
    /// The read path has reported the error.
    FailureReported,
}

impl Health {
    /// Returns the error of a failed session, unless the error has been reported already.
    fn take_error(&mut self) -> Option<Error> {
        if matches!(self, Health::Working) {
            return None;
        }
        match std::mem::replace(self, Health::FailureReported) {
            Health::Failed(error) => Some(error),
            Health::Working | Health::FailureReported => None,
        }
    }
}

/// A TLS session over a connection's socket.
pub(crate) struct Tls {
    session: TlsSession,
    phase: Phase,
    health: Health,
    /// Received bytes that do not form a complete record yet, or that were read before the session
    /// began.
    incoming: Vec<u8>,
    /// Bytes were read before the session began, and may be a whole record.
    replay: bool,
    /// Plaintext that did not fit in the read buffer, from `taken` on.
    plaintext: Vec<u8>,
    taken: usize,
    /// Encrypted bytes that the socket did not take.
    outgoing: Outgoing,
    /// Plaintext taken from the egress queue and not encrypted yet.
    staged: Staged,
    /// Bytes of the first chunk of `staged` that are encrypted already.
    head: usize,
    /// The number of plaintext bytes that are encrypted, but whose ciphertext is not completely
    /// written yet.
    unsettled: usize,
    /// The socket was full the last time.
    blocked: bool,
    /// The peer has closed its side of the session.
    ended: bool,
    /// Send `close_notify` once everything is written.
    closing: bool,
}

/// A TLS session in the middle of its handshake, with input from the peer. A thread that may block
/// runs the next step, and then hands the session back to the connection's reactor
/// ([`Core::resume_handshake`](crate::Core::resume_handshake)). In the meantime the connection is
/// neither read nor written. If the connection closes, the session is dropped when it comes back.
pub struct Handshake {
    tls: Box<Tls>,
}

impl std::fmt::Debug for Handshake {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(f, "Handshake({} bytes)", self.tls.incoming.len())
    }
}

impl Handshake {
    pub(crate) fn new(tls: Box<Tls>) -> Handshake {
        Handshake { tls }
    }

    pub(crate) fn into_tls(self) -> Box<Tls> {
        self.tls
    }

    /// Processes as much of the peer's input as possible. Blocks for as long as the session's
    /// certificate verifier and resolver block.
    pub fn step(&mut self) {
        self.tls.process_alone();
    }
}

/// The result of a TLS read.
pub(crate) struct TlsRead {
    /// The number of plaintext bytes, 0 for the end of the stream, or the error.
    pub plaintext: io::Result<usize>,
    /// Another read may return more bytes even without a new readiness event.
    pub more: bool,
    /// The next handshake step must run on another thread.
    pub elsewhere: bool,
}

impl TlsRead {
    fn of(plaintext: io::Result<usize>, more: bool) -> TlsRead {
        TlsRead { plaintext, more, elsewhere: false }
    }
}

impl Tls {
    pub(crate) fn new(session: TlsSession) -> Tls {
        Tls {
            session,
            phase: Phase::Handshaking,
            health: Health::Working,
            replay: false,
            incoming: Vec::new(),
            plaintext: Vec::new(),
            taken: 0,
            outgoing: Outgoing::default(),
            staged: Staged::new(),
            head: 0,
            unsettled: 0,
            blocked: false,
            ended: false,
            closing: false,
        }
    }

    /// Starts the handshake, if this side is the client.
    pub(crate) fn start_handshake(&mut self) {
        if let TlsSession::Client(_) = &self.session {
            self.process_alone();
        }
    }

    /// Makes the handshake steps run on another thread. Call it before the first read.
    pub(crate) fn step_elsewhere(&mut self) {
        self.phase = Phase::HandshakingOnAnotherThread;
    }

    /// Sets the bytes that were read before the session began.
    pub(crate) fn replay(&mut self, bytes: Vec<u8>) {
        self.replay = !bytes.is_empty();
        self.incoming = bytes;
    }

    /// Returns the session's state.
    pub(crate) fn session(&self) -> &CommonState {
        match &self.session {
            TlsSession::Server(s) => s,
            TlsSession::Client(c) => c,
        }
    }

    /// Returns `true` once, when the handshake has just completed.
    pub(crate) fn just_established(&mut self) -> bool {
        if self.phase == Phase::Established || self.session().is_handshaking() {
            return false;
        }
        self.phase = Phase::Established;
        true
    }

    /// Reads the socket once, and writes the decrypted plaintext to `into`.
    pub(crate) fn read(
        &mut self,
        socket: &TcpStream,
        into: &mut [u8],
        buffers: &mut TlsBuffers,
    ) -> TlsRead {
        if self.taken < self.plaintext.len() {
            let n = into.len().min(self.plaintext.len() - self.taken);
            into[..n].copy_from_slice(&self.plaintext[self.taken..self.taken + n]);
            self.taken += n;
            if self.taken == self.plaintext.len() {
                self.plaintext = Vec::new();
                self.taken = 0;
            }
            return TlsRead::of(Ok(n), true);
        }

        if let Some(e) = self.health.take_error() {
            return TlsRead::of(Err(broken(e)), false);
        }
        if self.ended {
            return TlsRead::of(Ok(0), false);
        }
        self.receive(socket, into, buffers)
    }

    fn receive(
        &mut self,
        mut socket: &TcpStream,
        into: &mut [u8],
        buffers: &mut TlsBuffers,
    ) -> TlsRead {
        let incoming = &mut buffers.incoming;
        incoming.resize(INCOMING_BYTES, 0);
        let before = self.incoming.len();
        if before >= INCOMING_BYTES {
            // No valid TLS message is that long.
            let e = Error::InvalidMessage(InvalidMessage::HandshakePayloadTooLarge);
            return TlsRead::of(Err(broken(e)), false);
        }
        incoming[..before].copy_from_slice(&self.incoming);

        let replay = std::mem::take(&mut self.replay);
        let mut more = replay;
        let mut read = 0;
        if !replay {
            // Records are longer than their plaintext, so the plaintext of this read exceeds a
            // block only slightly, if at all.
            let room = into.len().max(RECORD_BYTES).min(INCOMING_BYTES - before);
            match socket.read(&mut incoming[before..before + room]) {
                Ok(0) => return TlsRead::of(Ok(0), false),
                Ok(n) => {
                    read = n;
                    more = n == room;
                }
                Err(e) => {
                    let more = e.kind() == io::ErrorKind::Interrupted;
                    return TlsRead::of(Err(e), more);
                }
            }
        }

        let filled = before + read;
        if self.phase == Phase::HandshakingOnAnotherThread && self.session().is_handshaking() {
            self.incoming = incoming.get(..filled).unwrap_or_default().to_vec();
            return TlsRead {
                plaintext: Err(io::ErrorKind::WouldBlock.into()),
                more: true,
                elsewhere: true,
            };
        }

        let n = self.process(&mut incoming[..filled], into);
        let has_error = matches!(self.health, Health::Failed(_));
        let more = more || !self.plaintext.is_empty() || has_error || self.ended;
        if n == 0 {
            if let Some(e) = self.health.take_error() {
                return TlsRead::of(Err(broken(e)), false);
            }
            if self.ended {
                return TlsRead::of(Ok(0), false);
            }
            // Bytes arrived but no plaintext; read again, since the end of the stream may follow
            // directly.
            let more = more || read > 0;
            return TlsRead::of(Err(io::ErrorKind::WouldBlock.into()), more);
        }
        TlsRead::of(Ok(n), more)
    }

    /// Processes `incoming`, which must be all unprocessed bytes from the peer. Returns how many
    /// bytes of plaintext are in `into`.
    fn process(&mut self, incoming: &mut [u8], into: &mut [u8]) -> usize {
        let mut plaintext = Decrypted { into, filled: 0, rest: &mut self.plaintext };
        let done = match &mut self.session {
            TlsSession::Server(s) => process(s, incoming, &mut plaintext, &mut self.outgoing),
            TlsSession::Client(c) => process(c, incoming, &mut plaintext, &mut self.outgoing),
        };
        let n = plaintext.filled;
        self.incoming = incoming.get(done.used..).unwrap_or_default().to_vec();
        self.ended = done.ended;
        if let Err(e) = done.result {
            self.health = Health::Failed(e);
        }
        n
    }

    /// Processes the buffered bytes without the reactor's working memory.
    fn process_alone(&mut self) {
        let mut incoming = std::mem::take(&mut self.incoming);
        self.process(&mut incoming, &mut []);
    }

    /// Arranges to send `close_notify` when everything queued is written.
    pub(crate) fn close(&mut self) {
        self.closing = true;
    }

    fn close_notify(&mut self) {
        match &mut self.session {
            TlsSession::Server(s) => close_notify(s, &mut self.incoming, &mut self.outgoing),
            TlsSession::Client(c) => close_notify(c, &mut self.incoming, &mut self.outgoing),
        }
    }

    /// Writes the pending encrypted bytes, and then encrypts and writes the contents of the egress
    /// queue.
    pub(crate) fn flush(
        &mut self,
        egress: &Egress,
        mut layers: Option<&mut Layers>,
        socket: &TcpStream,
        buffers: &mut TlsBuffers,
        recycle: &mut dyn FnMut(Vec<u8>),
    ) -> Flushed {
        let mut encoded = 0;
        loop {
            let before = self.outgoing.start;
            let result = self.write(socket);
            if matches!(result, Flushed::Full) {
                // The write deadline depends on progress, so count the written bytes immediately.
                let written = (self.outgoing.start - before).min(self.unsettled);
                self.unsettled -= written;
                self.blocked = true;
                if written > 0 {
                    egress.settle(written);
                }
            }
            if !matches!(result, Flushed::Done) {
                return result;
            }

            if std::mem::take(&mut self.blocked) || self.unsettled > 0 {
                egress.settle(std::mem::take(&mut self.unsettled));
            }
            // The memory goes back to the reactor; a connection keeps it only while it is needed.
            let memory = std::mem::take(&mut self.outgoing.memory);
            if memory.len() > buffers.outgoing.memory.len() {
                buffers.outgoing.memory = memory;
            }

            if !matches!(self.health, Health::Working) {
                // Nothing can be encrypted any more; the read path reports the error.
                return Flushed::Done;
            }
            if self.session().is_handshaking() {
                // Plaintext waits in the egress queue until it can be encrypted.
                return Flushed::Done;
            }

            if self.staged.is_empty() {
                match &mut layers {
                    None => egress.take(&mut self.staged, usize::MAX),
                    // Yield when the turn's encoding budget is used up. Do not yield if nothing is
                    // pending, because then only the close message can remain.
                    Some(_) if encoded >= TURN_BYTES && egress.pending_bytes() > 0 => {
                        return Flushed::Later;
                    }
                    Some(layers) => {
                        encoded += layers.take(egress, &mut self.staged, recycle);
                        encoded
                    }
                };
            }

            if self.staged.is_empty() {
                if !std::mem::take(&mut self.closing) {
                    return Flushed::Done;
                }
                self.outgoing.memory = std::mem::take(&mut buffers.outgoing.memory);
                self.close_notify();
                continue;
            }

            self.outgoing.memory = std::mem::take(&mut buffers.outgoing.memory);
            if !self.encrypt_staged(&mut buffers.gathered, recycle) {
                return Flushed::Broken(io::Error::other("the TLS session cannot encrypt"));
            }
        }
    }

    /// Writes the pending encrypted bytes.
    fn write(&mut self, mut socket: &TcpStream) -> Flushed {
        let out = &mut self.outgoing;
        while out.start < out.end {
            match socket.write(&out.memory[out.start..out.end]) {
                Ok(0) => return Flushed::Broken(io::ErrorKind::WriteZero.into()),
                Ok(n) => out.start += n,
                Err(e) if e.kind() == io::ErrorKind::Interrupted => {}
                Err(e) if e.kind() == io::ErrorKind::WouldBlock => return Flushed::Full,
                Err(e) => return Flushed::Broken(e),
            }
        }
        out.start = 0;
        out.end = 0;
        Flushed::Done
    }

    /// Encrypts staged chunks, up to about [`ENCRYPT_BYTES`].
    fn encrypt_staged(&mut self, gathered: &mut Vec<u8>, recycle: &mut dyn FnMut(Vec<u8>)) -> bool {
        gathered.clear();
        let mut budget = ENCRYPT_BYTES;
        let mut done = 0;
        let mut good = true;
        let chunks = self.staged.len();
        while good && budget > 0 && done < chunks {
            let bytes = self.staged.get(done).map_or(&[][..], |c| c.bytes());
            let rest = bytes.get(self.head..).unwrap_or_default();
            let piece = &rest[..rest.len().min(budget)];
            let alone = chunks == 1 || piece.len() >= GATHER_BELOW_BYTES;
            if !alone {
                gathered.extend_from_slice(piece);
            }

            budget -= piece.len();
            self.unsettled += piece.len();
            if piece.len() == rest.len() {
                self.head = 0;
                done += 1;
            } else {
                self.head += piece.len();
            }

            let last = budget == 0 || done == chunks;
            if !gathered.is_empty() && (alone || last || gathered.len() >= RECORD_BYTES) {
                good &= encrypt_with(
                    &mut self.session,
                    &mut self.incoming,
                    gathered,
                    &mut self.outgoing,
                );
                gathered.clear();
            }
            if alone {
                good &=
                    encrypt_with(&mut self.session, &mut self.incoming, piece, &mut self.outgoing);
            }
        }

        self.staged.drain(..done).for_each(|chunk| chunk.recycle(recycle));
        good
    }
}

fn encrypt_with(
    session: &mut TlsSession,
    incoming: &mut Vec<u8>,
    bytes: &[u8],
    outgoing: &mut Outgoing,
) -> bool {
    match session {
        TlsSession::Server(s) => encrypt(s, incoming, bytes, outgoing),
        TlsSession::Client(c) => encrypt(c, incoming, bytes, outgoing),
    }
}

fn broken(e: Error) -> io::Error {
    io::Error::new(io::ErrorKind::InvalidData, e)
}
