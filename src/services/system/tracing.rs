//! Protocol traces of the system account's internal client, with `trace_verbose`.

use nats_base::logging::Logger;
use nats_base::logging::trace::{Direction, Operation, Payload};
use nats_core::server::ServerCore;

/// How the client is named.
const LABEL: &str = "SYSTEM";

/// Whether the system client is traced.
pub(super) fn is_traced(log: &Logger) -> bool {
    log.trace_enabled() && log.trace_verbose_enabled()
}

/// Traces a subscription.
pub(super) fn subscribed(server: &ServerCore, subject: &str, sid: usize) {
    if is_traced(&server.log) {
        operation(server, "SUB", &format!("{subject}  {sid}"));
    }
}

/// Traces a publish.
pub(super) fn sent(server: &ServerCore, subject: &[u8], header: &[u8], body: &[u8]) {
    if !is_traced(&server.log) {
        return;
    }
    let subject = String::from_utf8_lossy(subject);
    let size = header.len() + body.len();
    operation(server, "PUB", &format!("{subject}  {size}"));
    let settings = server.settings();
    let (max, headers_only) = (settings.max_traced_bytes, settings.trace_headers);
    let message = [header, body].concat();
    let payload = Payload::new(Direction::Inbound, &message, header.len(), max, headers_only);
    if let Some(payload) = payload {
        server.log.trace_verbose(format_args!("{LABEL} - {payload}"));
    }
}

fn operation(server: &ServerCore, verb: &str, arguments: &str) {
    let arguments = Some(arguments.as_bytes());
    let operation = Operation { direction: Direction::Inbound, verb, arguments };
    server.log.trace_verbose(format_args!("{LABEL} - {operation}"));
}
