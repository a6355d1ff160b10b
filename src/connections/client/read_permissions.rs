//! Refusing requests to JetStream that read what the user may not subscribe to.

use super::Client;
use crate::core::auth::read_permissions::{self, Published, Refusal};
use eventloop::Io;
use parser::encode::{self, Decimal};
use parser::quote::quote;
use std::sync::atomic::Ordering;

/// The API's `err_code` for a bad request, the closest one that clients know.
const BAD_REQUEST: u16 = 10003;

impl Client {
    /// Checks the content of a message against the user's permissions; a refusal is logged and counted.
    #[inline]
    pub(crate) fn check_request(&self, message: Published<'_>) -> Result<(), Refusal> {
        let Some(check) = &self.permissions else { return Ok(()) };
        let checked = read_permissions::check(&check.permissions, check.checks_reads, message);
        let subject = message.subject;
        checked.inspect_err(|Refusal { text, .. }| {
            self.shared.server.stats.read_violations.fetch_add(1, Ordering::Relaxed);
            let quoted = quote(subject);
            let line = format_args!("Publish Violation - Subject {quoted}: {text}");
            self.shared.error_about(subject, line);
        })
    }

    /// Sends the usual permissions error, and also replies to the request so that it does not time out.
    #[cold]
    pub(super) fn refuse_request(
        &self,
        io: &mut Io<'_>,
        subject: &[u8],
        reply: &[u8],
        refusal: &Refusal,
    ) {
        self.send_error(io, &format!("Permissions Violation for Publish to {}", quote(subject)));
        let Some(inbox) = self.own_subscription(reply) else { return };
        let description = format!("permissions violation: {}", refusal.text);
        let out = io.reply();
        if refusal.is_direct_get && self.limits.headers {
            let header = format!("NATS/1.0 403 {description}\r\n\r\n");
            let size = Decimal::new(header.len() as u64);
            encode::hmsg_line(out, reply, inbox.sid(), b"", size.as_bytes(), size.as_bytes());
            out.extend_from_slice(header.as_bytes());
        } else {
            let error = serde_json::json!({
                "error": {"code": 403, "err_code": BAD_REQUEST, "description": description},
            });
            let json = error.to_string();
            let size = Decimal::new(json.len() as u64);
            encode::msg_line(out, reply, inbox.sid(), b"", size.as_bytes());
            out.extend_from_slice(json.as_bytes());
        }
        out.extend_from_slice(b"\r\n");
    }
}
