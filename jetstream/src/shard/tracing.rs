//! Traced messages for streams. They wait for jobs like other messages, together with their traces.
//!
//! Invariant: a trace is reported exactly once, even if its stream is removed first.

use jetstream_api::message::Incoming;
use jetstream_api::message::TraceOutcome;
use jetstream_stream::{InboundMessage, Stream};
use jetstream_util::time::Now;

/// The header that requests traces, and the header value that disables further tracing of a
/// message.
const TRACE_DESTINATION: &[u8] = b"Nats-Trace-Dest";
const TRACE_DISABLED: &[u8] = b"trace disabled";

type Report = Box<dyn FnOnce(&str, &TraceOutcome) + Send>;

/// The trace of a message. A trace is reported exactly once. If the message is dropped, the trace
/// is reported with an empty outcome.
pub struct Trace {
    only: bool,
    report: Option<Report>,
}

impl Trace {
    /// With `only`, the message is traced but not stored. `report` gets the stream's name and the
    /// outcome.
    pub fn new(
        only: bool,
        report: impl FnOnce(&str, &TraceOutcome) + Send + 'static,
    ) -> Box<Trace> {
        Box::new(Trace { only, report: Some(Box::new(report)) })
    }

    /// Whether the message is traced but not stored.
    pub fn is_trace_only(&self) -> bool {
        self.only
    }

    /// Keeps the deliveries of the stored message out of this trace.
    pub fn exclude_deliveries(&self, message: &mut Incoming) {
        if !self.only {
            let (key, disabled) = (TRACE_DESTINATION, TRACE_DISABLED);
            message.header = parser::headers::set_unique(&message.header, key, disabled).into();
        }
    }

    fn report(&mut self, stream: &str, traced: &TraceOutcome) {
        if let Some(report) = self.report.take() {
            report(stream, traced);
        }
    }
}

impl Drop for Trace {
    fn drop(&mut self) {
        self.report("", &TraceOutcome::default());
    }
}

/// The trace of the message that a stream is handling, which may take several turns.
#[derive(Default)]
pub(super) struct Tracer(Option<Box<Trace>>);

impl Tracer {
    /// Hands a traced message to its stream.
    pub(super) fn publish(
        &mut self,
        message: InboundMessage,
        trace: Box<Trace>,
        stream: &mut Stream,
        now: Now,
    ) {
        stream.start_traced(message, trace.only, now);
        self.0 = Some(trace);
        self.report(stream);
    }

    /// Reports on the traced message, if the stream has handled it.
    pub(super) fn report(&mut self, stream: &mut Stream) {
        if let Some(traced) = stream.take_traced()
            && let Some(mut trace) = self.0.take()
        {
            trace.report(&stream.config().name, &traced);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_trace_is_reported_once_whether_it_is_handled_or_dropped() {
        let (sender, reports) = std::sync::mpsc::channel();
        let [mut handled, dropped] = [sender.clone(), sender]
            .map(|to| Trace::new(false, move |stream, _| drop(to.send(stream.to_owned()))));
        handled.report("S", &TraceOutcome::default());
        drop((handled, dropped));
        assert!(reports.iter().eq(["S", ""]));
    }
}
