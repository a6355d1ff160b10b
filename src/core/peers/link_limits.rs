//! The size limits that the server at the other end of a link accepts without closing the link.

use crate::account::Account;
use crate::server::ServerCore;
use jetstream_api::intervention::Intervention;
use nats_base::logging::{Level, Logger};
use parser::compat::quote::quote_bytes;
use parser::line::link_control_line_limit;
use parser::link::counted_size;
use parser::link::encode::{CheckedLine, EncodeError, InterestLine, MAX_LINE_BYTES, MessageLine};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};
use std::time::Instant;

/// The bytes of a refused subject that the log shows.
const MAX_LOGGED_BYTES: usize = 64;

/// The limits of one link. Anything that exceeds them is logged and not sent.
pub struct LinkLimits {
    max_line: usize,
    max_payload: AtomicUsize,
    counts_headers: AtomicBool,
    log: Arc<Logger>,
}

impl LinkLimits {
    /// Creates the limits of a peer that accepts any payload. Peers do not announce their line
    /// limit, so the limit is assumed to be the default, or this server's limit if that is lower.
    pub fn new(server: &ServerCore) -> LinkLimits {
        let own = u32::try_from(server.options().max_control_line).unwrap_or(u32::MAX);
        LinkLimits {
            max_line: link_control_line_limit(own).min(MAX_LINE_BYTES as u64) as usize,
            max_payload: AtomicUsize::new(usize::MAX),
            counts_headers: AtomicBool::new(false),
            log: server.log.clone(),
        }
    }

    /// Sets the peer's payload limit in bytes. If `counts_headers` is set, the limit applies to the
    /// whole message, otherwise to the message's [`counted_size`].
    pub fn set_max_payload(&self, bytes: usize, counts_headers: bool) {
        self.counts_headers.store(counts_headers, Ordering::Relaxed);
        self.max_payload.store(bytes, Ordering::Relaxed);
    }

    /// Returns the checked protocol line for a message of `account`, if the peer accepts the
    /// message.
    #[inline(always)]
    pub(crate) fn check_message<'a>(
        &self,
        account: &Account,
        line: &'a MessageLine<'a>,
    ) -> Option<CheckedLine<'a>> {
        let max = self.max_payload.load(Ordering::Relaxed);
        let is_too_large = line.size > max
            && (self.counts_headers.load(Ordering::Relaxed)
                || counted_size(line.header_len, line.size) > max);
        let checked = if is_too_large { None } else { line.check(self.max_line).ok() };
        if checked.is_none() {
            account.intervene(Intervention::LinkLimit, line.subject);
        }
        checked
    }

    /// Whether the peer accepts an interest of `account`.
    pub fn accepts_interest(&self, account: &str, line: &InterestLine<'_>) -> bool {
        let checked = line.check(self.max_line);
        checked.map_err(|error| self.warn(account, line.subject, error)).is_ok()
    }

    #[cold]
    fn warn(&self, account: &str, subject: &[u8], error: EncodeError) {
        let text =
            format!("Subscription of account {account:?} not sent to another server: {error}");
        let subject = quote_bytes(subject.get(..MAX_LOGGED_BYTES).unwrap_or(subject));
        self.log.limited_by_key(
            Level::Warn,
            Instant::now(),
            &text,
            format_args!("{text} (subject {subject})"),
        );
    }
}
