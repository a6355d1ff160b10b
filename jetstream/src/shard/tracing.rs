//! Traced messages for streams. They wait for tasks like other messages, and their traces with them.

use super::entry::inbound;
use super::scheduler::store_queue::Input;
use super::{Incoming, ShardContext, StreamEntry};
use crate::stream::{Origin, Traced};

/// The header that asks for traces, and its value where a message is not traced any further.
const TRACE_DESTINATION: &[u8] = b"Nats-Trace-Dest";
const TRACE_DISABLED: &[u8] = b"trace disabled";

type Report = Box<dyn FnOnce(&str, &Traced) + Send>;

/// The trace of a message. It is reported exactly once: with an empty outcome if the message is dropped.
pub struct Trace {
    only: bool,
    report: Option<Report>,
}

impl Trace {
    /// With `only`, the message is traced but not stored. `report` gets the stream's name and the outcome.
    pub fn new(only: bool, report: impl FnOnce(&str, &Traced) + Send + 'static) -> Box<Trace> {
        Box::new(Trace { only, report: Some(Box::new(report)) })
    }

    fn report(&mut self, stream: &str, traced: &Traced) {
        if let Some(report) = self.report.take() {
            report(stream, traced);
        }
    }
}

impl Drop for Trace {
    fn drop(&mut self) {
        self.report("", &Traced::default());
    }
}

impl StreamEntry {
    /// Reports on the traced message that the stream has handled, if there is one.
    pub(super) fn end_trace(&mut self) {
        if let Some(traced) = self.stream.take_traced()
            && let Some(mut trace) = self.trace.take()
        {
            trace.report(&self.name, &traced);
        }
    }

    /// Handles a traced message whose turn it is.
    pub(super) fn publish_traced(
        &mut self,
        message: Incoming,
        trace: Box<Trace>,
        cx: &mut ShardContext<'_>,
    ) {
        if self.prefetches_for(&message, cx) {
            return self.queue_first(Input::Traced { stream: self.id, message, trace }, cx);
        }
        self.stream.start_traced(inbound(message, Origin::Client), trace.only, cx.now);
        self.trace = Some(trace);
        self.end_trace();
        if let Some(job) = self.stream.awaited() {
            return self.spawn_commit(job, cx);
        }
        self.mark_dirty(cx);
        self.pump_stream(cx);
    }

    /// Handles a traced message, or queues it behind the input that waits.
    pub(super) fn receive_traced(
        &mut self,
        mut message: Incoming,
        trace: Box<Trace>,
        cx: &mut ShardContext<'_>,
    ) {
        if !trace.only {
            // Deliveries of the stored message are not part of this trace.
            let (key, disabled) = (TRACE_DESTINATION, TRACE_DISABLED);
            message.header = parser::headers::set_unique(&message.header, key, disabled).into();
        }
        if self.store_queue.is_some() {
            self.queue_last(Input::Traced { stream: self.id, message, trace }, cx);
        } else {
            self.publish_traced(message, trace, cx);
        }
    }
}
