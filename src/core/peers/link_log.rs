//! The log lines and protocol traces of one route, gateway or leafnode connection.

use crate::server::ServerCore;
use nats_base::logging::trace::{Direction, Operation, Payload};
use nats_base::logging::{ConnectionLabel, Level};
use parser::link::Op;
use parser::link::encode::CheckedLine;
use parser::redact::redact_connect;
use std::fmt;
use std::sync::Arc;

/// Notices up to this length are not charged to an account's log budget, because thousands of the
/// account's leafnodes may connect at once. Only text supplied by a peer makes a notice longer.
const MAX_FREE_NOTICE_BYTES: usize = 512;

/// Writes lines with the label of a link, from any thread.
#[derive(Clone)]
pub struct LinkLog {
    server: Arc<ServerCore>,
    label: ConnectionLabel,
    /// The account whose log budget is charged for the lines, if the peer is a tenant.
    account: Option<Arc<str>>,
}

impl LinkLog {
    /// The log of the connection with that label.
    pub fn new(server: Arc<ServerCore>, label: ConnectionLabel) -> LinkLog {
        LinkLog { server, label, account: None }
    }

    /// Charges further lines to an account.
    pub fn charge_to(&mut self, account: &str) {
        self.account = Some(account.into());
    }

    /// Writes a line.
    pub fn at_level(&self, level: Level, message: fmt::Arguments<'_>) {
        self.for_account(self.account.as_deref(), level, message);
    }

    /// Writes a line, within the log budget of the account that caused it, if any.
    pub fn for_account(&self, account: Option<&str>, level: Level, message: fmt::Arguments<'_>) {
        let log = &self.server.log;
        if let Some(account) = account
            && matches!(level, Level::Notice | Level::Warn | Level::Error)
        {
            let text = message.to_string();
            let is_free = level == Level::Notice && text.len() <= MAX_FREE_NOTICE_BYTES;
            if !is_free && !log.charge(account, &text) {
                return;
            }
        }
        if level != Level::Debug || log.debug_enabled() {
            log.about(level, &self.label.about(), format_args!("{} - {message}", self.label));
        }
    }

    /// Whether the protocol is traced.
    #[inline]
    pub fn traces(&self) -> bool {
        self.server.log.trace_enabled()
    }

    /// Traces the protocol lines that the peer has sent. As in the Go server, INFO is left out.
    #[cold]
    pub fn received(&self, op: &Op<'_>) {
        let trace =
            |verb, arguments: Option<&[u8]>| self.operation(Direction::Inbound, verb, arguments);
        match op {
            Op::Message(message) => {
                trace(message.verb, Some(message.arg));
                self.payload(Direction::Inbound, message.payload, message.header_len as usize);
            }
            Op::Subscribe(what) | Op::Unsubscribe(what) => trace(what.verb, Some(what.arg)),
            Op::AccountInterest(account) => trace("A+", Some(account)),
            Op::NoAccountInterest(account) => trace("A-", Some(account)),
            Op::Ping => trace("PING", None),
            Op::Pong => trace("PONG", None),
            Op::Err(text) => trace("-ERR", Some(text)),
            Op::Connect(json) => trace("CONNECT", Some(&redact_connect(json))),
            Op::Ok | Op::Info(_) => {}
        }
    }

    /// Traces control lines for the peer, if the protocol is traced. The lines must not contain
    /// secrets.
    pub fn sent(&self, lines: &[u8]) {
        if self.traces() {
            for line in String::from_utf8_lossy(lines).lines() {
                self.operation(Direction::Outbound, line, None);
            }
        }
    }

    /// Traces a message for the peer.
    #[cold]
    pub(crate) fn sent_message(&self, line: CheckedLine<'_>, payload: &[u8], header_len: usize) {
        let mut text = Vec::new();
        line.write(&mut text);
        self.sent(&text);
        self.payload(Direction::Outbound, payload, header_len);
    }

    fn operation(&self, direction: Direction, verb: &str, arguments: Option<&[u8]>) {
        log_trace!(self, "{}", Operation { direction, verb, arguments });
    }

    fn payload(&self, direction: Direction, payload: &[u8], header_len: usize) {
        let settings = self.server.settings();
        let (max, headers_only) = (settings.max_traced_bytes, settings.trace_headers);
        if let Some(shown) = Payload::new(direction, payload, header_len, max, headers_only) {
            log_trace!(self, "{shown}");
        }
    }
}
