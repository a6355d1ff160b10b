//! Traced messages for streams. They wait for tasks like other messages, and their traces with them.

use super::assets::update::inbound;
use super::scheduler::store_queue::Input;
use super::{Host, Incoming, Shard, StreamEntry, StreamId, Target};
use crate::stream::{Origin, Traced};
use crate::util::time::Timestamp;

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
}

impl Shard {
    /// Like [`Shard::received`], for a traced message. Only streams handle those.
    pub fn received_traced(
        &mut self,
        target: Target,
        mut message: Incoming,
        trace: Box<Trace>,
        now: Timestamp,
        out: &mut dyn Host,
    ) {
        self.debug_check();
        let (Target::Publish(id), None) = (target, &self.failed) else { return };
        if !trace.only {
            // Deliveries of the stored message are not part of this trace.
            let (key, disabled) = (TRACE_DESTINATION, TRACE_DISABLED);
            message.header = parser::headers::set_unique(&message.header, key, disabled).into();
        }
        if self.queued_stream(target, "", &message.subject).is_some() {
            self.queue_last(id, Input::Traced { stream: id, message, trace });
        } else {
            self.publish_traced(id, message, trace, now, out);
        }
    }

    /// Handles a traced message whose turn it is.
    pub(super) fn publish_traced(
        &mut self,
        id: StreamId,
        message: Incoming,
        trace: Box<Trace>,
        now: Timestamp,
        out: &mut dyn Host,
    ) {
        if self.prefetches_for(id, &message) {
            return self.queue_first(id, Input::Traced { stream: id, message, trace });
        }
        let Some(entry) = self.streams.get_mut(&id) else { return };
        entry.stream.start_traced(inbound(message, Origin::Client), trace.only, now);
        entry.trace = Some(trace);
        entry.end_trace();
        if let Some(job) = entry.stream.awaited() {
            return self.spawn_commit(id, job);
        }
        self.mark_dirty(id);
        self.pump_stream(id, now, out);
    }
}
