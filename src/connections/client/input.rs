//! Takes the commands out of the bytes that a client has sent, and passes each to its handler.

use super::Client;
use ::sublist::subject::is_valid_literal_subject;
use eventloop::{Input, Io, Taken};
use nats_base::closed::ClosedState;
use nats_base::info::validate_client_info;
use nats_base::logging::trace::Direction;
use nats_core::account::TrafficBatch;
use nats_core::delivery::Fanout;
use parser::client::{Op, ParseError};
use parser::redact::redact_connect;

impl Client {
    /// Parses and handles the commands in the received bytes.
    pub fn input(
        &mut self,
        fanout: &mut Fanout,
        batch: &mut TrafficBatch,
        io: &mut Io<'_>,
        input: &mut Input<'_>,
    ) -> Taken {
        let bytes = input.bytes();
        if self.reason.is_some() {
            // The connection is closing; drop its input.
            return Taken { used: bytes.len(), wanted: 1, more: false, secure: false };
        }

        let trace = self.shared.server.log.trace_enabled();
        fanout.trace = trace;
        self.limits.announce = self.login.options.pedantic || trace;
        self.mappings = self.account.mappings();
        let mut own = TrafficBatch::default();
        let mut pos = 0;
        let mut more = false;

        if self.opening.is_some() && !self.opening_input(io, bytes, &mut pos) {
            let wanted = bytes.len().saturating_sub(pos) + 1;
            let secure = io.is_starting_tls();
            return Taken { used: pos, wanted, more: false, secure };
        }

        self.prepare_throttle();
        loop {
            let before = self.throttle.is_some().then(|| (self.parser.clone(), pos));
            match self.parser.next(bytes, &mut pos, &self.limits) {
                // Pass the message by reference: copying data that the parser has just written
                // stalls the processor.
                Ok(Some(Op::Pub(ref publication))) => {
                    if let Some(before) = before
                        && !self.within_rate(io, publication.subject, publication.payload.len())
                    {
                        // Rewind: the message is parsed again when the rate limit allows it.
                        (self.parser, pos) = before;
                        more = true;
                        break;
                    }
                    match self.mappings.clone() {
                        None => self.publish(fanout, &mut own, io, input, publication, trace),
                        Some(m) => {
                            self.publish_mapped(
                                &m,
                                fanout,
                                &mut own,
                                io,
                                input,
                                publication,
                                trace,
                            );
                        }
                    }
                    if !io.within_budget() || self.full_window.is_some() {
                        more = true;
                        break;
                    }
                }
                Ok(Some(op)) => {
                    self.operation(&mut own, io, op, trace);
                    if !io.is_closing() && !self.login.waits() && !io.within_budget_after_control()
                    {
                        more = true;
                        break;
                    }
                }
                Ok(None) => break,
                Err(error) => {
                    if let ParseError::MaxPayload { is_hpub: true, .. } = &error {
                        self.trace_oversized(fanout, io, bytes, &error);
                    }
                    self.parse_error(io, &error, trace);
                }
            }
            if io.is_closing() || self.login.waits() {
                break;
            }
        }

        self.count_traffic(fanout, &own, batch, io.stager.wall_nanos);
        // PING and PONG do not count as activity, because idle clients send them too.
        if std::mem::take(&mut self.active) {
            self.shared.touch(io.stager.wall_nanos);
        }
        Taken { used: pos, wanted: self.parser.wanted(), more, secure: false }
    }

    fn operation(&mut self, own: &mut TrafficBatch, io: &mut Io<'_>, op: Op<'_>, trace: bool) {
        let inbound = |verb: &str, arg: Option<&[u8]>| {
            if trace {
                self.shared.trace_op(Direction::Inbound, verb, arg);
            }
        };
        match op {
            Op::Pub(_) => {}
            Op::PubLine(line) => {
                inbound(if line.is_hpub { "HPUB" } else { "PUB" }, Some(line.arg));
                if self.login.options.pedantic && !is_valid_literal_subject(line.subject) {
                    self.send_error(io, "Invalid Publish Subject");
                    if line.repeated {
                        // Send the error a second time, because the Go server checks a publish
                        // twice if it is split across reads.
                        self.send_error(io, "Invalid Publish Subject");
                    }
                }
            }
            Op::Sub { subject, queue, sid, arg } => {
                inbound("SUB", Some(arg));
                self.last_inbound = io.now;
                self.active = true;
                self.subscribe(io, subject, queue, sid);
            }
            Op::Unsub { sid, max, arg } => {
                inbound("UNSUB", Some(arg));
                self.last_inbound = io.now;
                self.active = true;
                self.unsubscribe(io, sid, max);
            }
            Op::Ping => {
                inbound("PING", None);
                self.last_inbound = io.now;
                self.ping(io);
            }
            Op::Pong => {
                inbound("PONG", None);
                self.shared.pong();
            }
            Op::Ok => {}
            Op::Err(text) => {
                log_error!(self.shared, "Client Error {}", String::from_utf8_lossy(text));
                self.close(io, ClosedState::ParseError);
            }
            Op::Connect(json) => {
                if trace {
                    let shown = redact_connect(json);
                    self.shared.trace_op(Direction::Inbound, "CONNECT", Some(&shown));
                }
                self.active = true;
                self.connect(io, json);
            }
            Op::Info(json) => {
                if let Err(e) = validate_client_info(json) {
                    log_error!(self.shared, "{e}");
                    self.close(io, ClosedState::ProtocolViolation);
                }
            }
            Op::EmptyHmsg => {
                own.in_messages += 1;
                if let Some(check) = &mut self.permissions
                    && !check.allows(&self.shared, b"")
                {
                    return self.publish_violation(io, b"");
                }
                if self.login.options.verbose {
                    self.send_ok(io);
                }
            }
        }
    }

    #[cold]
    fn parse_error(&mut self, io: &mut Io<'_>, error: &ParseError, trace: bool) {
        if trace && let Some((verb, arg)) = error.traced_op() {
            self.shared.trace_op(Direction::Inbound, verb, Some(arg));
        }
        if matches!(error, ParseError::AuthRequired) {
            return self.login_without_connect(io);
        }

        let shared = self.shared.clone();
        let log = || log_error!(shared, "{error}");
        let text = error.wire_error().unwrap_or_default();
        // Send, log and close in the same order as the Go server.
        match error {
            ParseError::MaxPayload { .. } => {
                log();
                self.send_error(io, text);
                self.close(io, ClosedState::MaxPayloadExceeded);
            }
            ParseError::MaxControlLine => {
                self.send_error(io, text);
                self.close(io, ClosedState::MaxControlLineExceeded);
                log();
            }
            _ => {
                if !text.is_empty() {
                    self.send_error(io, text);
                }
                log();
                self.close(io, ClosedState::ProtocolViolation);
            }
        }
    }
}
