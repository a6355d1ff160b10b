//! Tracing of messages received from other servers: each server reports how it handles such a
//! message.

use super::state::LinkState;
use eventloop::Io;
use nats_core::account::Account;
use nats_core::delivery::{Fanout, Kind, Message, Origin, OwnedMessage, Share};
use nats_core::message_trace::trigger::may_request;
use nats_core::message_trace::{DESTINATION, DISABLED, Ingress, Trace, TraceDecision, Tracer};
use parser::{encode, headers};
use std::sync::Arc;

/// Whether a message may request a trace. A cheap check with false positives.
#[inline]
pub(crate) fn may_be_traced(message: &Message<'_>) -> bool {
    message.header_len > 0
        && message.payload_crlf.get(..message.header_len).is_some_and(may_request)
}

impl LinkState {
    /// Delivers a message that may request a trace. `original` is its subject before the account's
    /// mappings, and `may_publish` returns whether the peer may use a subject as the trace
    /// destination.
    #[expect(clippy::too_many_arguments)] // The arguments of a delivery, plus three for the trace.
    #[cold]
    pub(crate) fn deliver_traced(
        &self,
        fanout: &mut Fanout,
        io: &mut Io<'_>,
        account: &Arc<Account>,
        origin: &Origin<'_>,
        message: &Message<'_>,
        original: &[u8],
        may_publish: impl FnOnce(&[u8]) -> bool,
        share: Share<'_>,
    ) {
        let server = self.server.core();
        let header = message.header();
        let link = if server.events().is_some() { self.link.as_ref() } else { None };
        let Some(link) = link else {
            fanout.deliver(io.stager, account, origin, message, share);
            return;
        };

        let ingress = Ingress {
            kind: origin.kind,
            cid: self.id,
            name: link.shown.name_or_id().to_owned(),
            system: server.system_account_name(),
            error: &|text| self.account_error(account, text),
        };
        // A request from another account must not choose a trace destination in the system account,
        // even if the relaying server has not removed the trace header. The exception is a
        // destination below `_R_.`, which an import that allows traces uses.
        let is_relayed = server.is_system_account(account)
            && memchr::memmem::find(header, jetstream_api::headers::REQUEST_INFO.as_bytes())
                .is_some();
        let allowed = |to: &str| {
            let to = to.as_bytes();
            server.client_sender(account).may_publish(to)
                && (!is_relayed || to.starts_with(b"_R_."))
                && may_publish(to)
        };

        // The first server has already made the sampling decision.
        let begun = Tracer::begin(ingress, account, header, original, message.len(), allowed, 0);
        let mut tracer = match begun {
            TraceDecision::Untraced => {
                fanout.deliver(io.stager, account, origin, message, share);
                return;
            }
            TraceDecision::Disabled => {
                let rest = message.payload_crlf.get(message.header_len..).unwrap_or_default();
                let header =
                    headers::set_unique(header, DESTINATION.as_bytes(), DISABLED.as_bytes());
                let owned = OwnedMessage::with_rest(&header, rest);
                let message = owned.instead_of(message);
                fanout.deliver(io.stager, account, origin, &message, &mut || owned.payload());
                return;
            }
            TraceDecision::Dropped => return,
            TraceDecision::Forbidden(destination) => {
                self.account_error(
                    account,
                    format_args!("Publish Violation - Subject \"{destination}\""),
                );
                if self.kind() == Kind::Leaf {
                    let text = format!("Permissions Violation for Publish to \"{destination}\"");
                    encode::error_line(io.reply(), text.as_bytes());
                }
                return;
            }
            TraceDecision::Traced(tracer) => tracer,
        };

        io.stager.charge(eventloop::WORK_PER_CHECK);
        if original != message.shown_as() {
            tracer.mapped(message.shown_as());
        }
        fanout.tracer = Some(tracer);
        fanout.deliver(io.stager, account, origin, message, share);

        let trace = fanout.tracer.take().and_then(Tracer::delivered);
        let Some(trace) = trace.and_then(|tracer| tracer.finish(server)) else { return };
        let owned = OwnedMessage::new(&trace.header, &trace.body);
        let message = owned.message(trace.destination.as_bytes(), b"");
        let mut share = || owned.payload();
        fanout.deliver(io.stager, &trace.account, &Trace::origin(), &message, &mut share);
    }
}
