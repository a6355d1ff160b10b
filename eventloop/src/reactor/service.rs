//! The interface of the application that a reactor serves.

use super::Core;
use super::turn::{Input, Io};
use crate::Token;
use crate::egress::{Egress, Recovery};
use crate::tls::Handshake;
use mio::net::TcpStream;
use std::io;
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::{Duration, Instant};

/// The reason why a connection was closed, as the reactor sees it.
#[derive(Debug)]
pub enum Cause {
    /// The service requested the close.
    Requested,
    /// The peer closed its side.
    Eof,
    /// A read failed.
    Read(io::Error),
    /// The peer broke the TLS protocol, or its certificate was refused.
    Tls {
        /// The session's error.
        error: rustls::Error,
        /// The peer's hello was understood, so it does speak TLS.
        greeted: bool,
    },
    /// A layer rejected the peer's input, and has reported that to the peer.
    Layer(String),
    /// A write failed.
    Write(io::Error),
    /// More output pending than allowed.
    SlowConsumerPending,
    /// The write deadline passed, with this many bytes in this many chunks.
    SlowConsumerDeadline {
        /// Bytes pending.
        bytes: usize,
        /// The number of chunks that hold the pending bytes.
        chunks: usize,
    },
}

/// The service's decision when a write deadline passes.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum DeadlineAction {
    /// Close the connection as a slow consumer.
    Close,
    /// Keep the connection and start a new deadline.
    Retry,
}

/// Names a listener of a reactor.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct ListenerId(pub u16);

/// How much of an input was used.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Taken {
    /// Bytes used from the front; the rest is carried over.
    pub used: usize,
    /// The minimum number of carried bytes that must be available before another call is useful.
    pub wanted: usize,
    /// Set if processing stopped early although the input contains more commands. The rest is
    /// passed again, together with any new bytes, as soon as the connection is not held.
    pub more: bool,
    /// Set when TLS begins with the bytes that were not used.
    pub secure: bool,
}

/// The application on one reactor: state machines and their effects. All methods run on the
/// reactor's thread.
pub trait Service: Sized {
    /// A connection's state machine.
    type Conn;
    /// The type of the messages that other threads send to this reactor.
    type Message: Send + 'static;

    /// A listener of this reactor accepted a connection.
    fn accepted(
        &mut self,
        core: &mut Core<Self>,
        listener: ListenerId,
        stream: TcpStream,
        peer: SocketAddr,
    );
    /// Accepting failed; it is tried again after `pause`.
    fn accept_failed(&mut self, listener: ListenerId, error: &io::Error, pause: Duration);
    /// Bytes arrived.
    fn input(&mut self, conn: &mut Self::Conn, io: &mut Io<'_>, input: &mut Input<'_>) -> Taken;
    /// Requests a step of a handshake begun by [`Io::start_tls_elsewhere`]. The service must run it
    /// on a thread that may block, then call [`Core::resume_handshake`]. Otherwise the connection
    /// waits until it is closed.
    fn handshake(&mut self, token: Token, handshake: Handshake);

    /// The TLS handshake that [`Io::start_tls`] began has succeeded.
    fn secured(&mut self, conn: &mut Self::Conn, io: &mut Io<'_>, session: &rustls::CommonState);
    /// A timer of the connection has expired. Timers fire at or after the tick that they were armed
    /// for. The service must ignore or rearm a timer that is no longer relevant.
    fn timer(&mut self, conn: &mut Self::Conn, io: &mut Io<'_>, kind: u8);
    /// The peer has closed its side of a connection that is paused ([`Io::pause`]). `left` is the
    /// beginning of the peer's unprocessed input, as it came from the socket. `gone` means that the
    /// peer no longer accepts output either. May be called more than once.
    fn hung_up(&mut self, conn: &mut Self::Conn, io: &mut Io<'_>, left: &[u8], gone: bool) {
        let _ = (conn, io, left, gone);
    }
    /// Whether the input that the peer sent before it reset the connection is still to be read.
    /// Otherwise the first write that fails closes the connection.
    fn reads_after_reset(&self, conn: &Self::Conn) -> bool {
        let _ = conn;
        false
    }
    /// The write deadline passed; `progress` says whether anything was written in that time.
    fn write_deadline(
        &mut self,
        conn: &mut Self::Conn,
        bytes: usize,
        chunks: usize,
        progress: bool,
    ) -> DeadlineAction;
    /// Reports that this connection has filled `destination` beyond three quarters of its limit,
    /// and is therefore held back.
    fn stalled(&mut self, conn: &mut Self::Conn, destination: &Arc<Egress>);
    /// A connection that was stalled is read again.
    fn unstalled(&mut self, conn: &mut Self::Conn, stall: Stall) {
        let _ = (conn, stall);
    }
    /// A connection that was kept past its write deadline has caught up.
    fn recovered(&mut self, conn: &mut Self::Conn, recovery: Recovery) {
        let _ = (conn, recovery);
    }
    /// Whether `conn` is held back for destinations that it fills.
    fn holds_producer(&self, conn: &Self::Conn) -> bool;
    /// Whether `conn` carries the traffic of many unrelated producers. A full sink pauses such a
    /// connection only if the sink [asks for that](crate::BatchSink::pauses_shared_connections).
    fn is_shared(&self, conn: &Self::Conn) -> bool {
        let _ = conn;
        false
    }
    /// The connection is closing: it gets no more input, and its output is flushed where the cause
    /// allows. The service must end the connection's subscriptions in this call.
    fn closed(&mut self, conn: Self::Conn, io: &mut Io<'_>, cause: Cause);
    /// A message arrived.
    fn message(&mut self, core: &mut Core<Self>, message: Self::Message);
    /// The poll has returned, and a pass of the loop begins.
    fn pass_began(&mut self, _now: Instant) {}
    /// A pass of the loop has ended, `took` after its poll returned. The service can publish its
    /// counters in this call.
    fn pass_ended(&mut self, took: Duration);
    /// The reactor is idle and frees its buffers. The service can free its caches in this call.
    fn trim(&mut self) {}
}

/// The details of a stall: a connection was held back because its destinations were nearly full.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Stall {
    /// How long the stall lasted.
    pub lasted: Duration,
    /// The time limit, if the stall ended by timeout rather than by the destinations draining.
    pub timed_out: Option<Duration>,
}
