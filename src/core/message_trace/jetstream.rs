//! Traces of messages that streams store.
//!
//! A stream stores a message on another thread. The trace is sent by the delivering thread or by
//! the storing thread, whichever finishes last.

use super::Tracer;
use super::events::{Detail, Event};
use parking_lot::Mutex;
use std::sync::Arc;

/// The state of a trace that waits for results from streams.
#[derive(Default)]
pub(crate) struct StorageTrace(Mutex<TraceState>);

#[derive(Default)]
struct TraceState {
    /// The tracer, once delivery has finished.
    parked: Option<Box<Tracer>>,
    /// The number of streams that have not reported yet.
    waiting: usize,
    /// The streams' reports, each with the index of its event in the trace.
    reports: Vec<(usize, Event)>,
}

impl TraceState {
    /// Returns the tracer with all reports filled in, if none is missing.
    fn complete(&mut self) -> Option<Box<Tracer>> {
        let mut tracer = self.parked.take_if(|_| self.waiting == 0)?;
        for (at, event) in self.reports.drain(..) {
            if let Some(place) = tracer.events.get_mut(at) {
                *place = event;
            }
        }
        Some(tracer)
    }
}

impl StorageTrace {
    /// Registers a stream that will report the event with that index.
    pub(super) fn expect(self: &Arc<StorageTrace>, event: usize, only: bool) -> Storage {
        self.0.lock().waiting += 1;
        Storage { storing: self.clone(), event, only }
    }

    /// Unregisters a stream that will not report after all.
    pub(super) fn forget(&self, _: &Storage) {
        let mut state = self.0.lock();
        state.waiting = state.waiting.saturating_sub(1);
    }

    /// Stores the tracer after delivery, or returns it if all streams have reported.
    pub(super) fn park(&self, tracer: Box<Tracer>) -> Option<Box<Tracer>> {
        let mut state = self.0.lock();
        state.parked = Some(tracer);
        state.complete()
    }
}

/// A stream's handle for reporting on a traced message. Only one clone of the handle may report.
#[derive(Clone)]
pub struct Storage {
    storing: Arc<StorageTrace>,
    event: usize,
    only: bool,
}

impl Storage {
    /// Whether the message is trace-only and must not be stored.
    pub fn only(&self) -> bool {
        self.only
    }

    /// Returns the index of this stream's event in the trace.
    pub(super) fn event(&self) -> usize {
        self.event
    }

    /// Reports the storage result. Returns the tracer if it is now complete; the caller must send
    /// it.
    pub fn notify(
        &self,
        stream: &str,
        traced: &jetstream_api::message::TraceOutcome,
    ) -> Option<Box<Tracer>> {
        let event = Event::now(Detail::JetStream {
            stream: stream.to_owned(),
            subject: super::text(&traced.subject),
            nointerest: traced.no_interest,
            error: traced.error.clone(),
        });
        let mut state = self.storing.0.lock();
        state.reports.push((self.event, event));
        state.waiting = state.waiting.saturating_sub(1);
        state.complete()
    }
}
