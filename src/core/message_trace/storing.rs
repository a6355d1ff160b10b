//! Traces of messages that streams store (spec 04 §10.7).
//!
//! A stream takes a message on a thread of its own. The trace is sent by whoever is done last: the
//! thread that delivers the message, or the one that stores it.

use super::Tracer;
use super::events::{Detail, Event};
use parking_lot::Mutex;
use std::sync::Arc;

/// A trace of which streams know something.
#[derive(Default)]
pub struct Storing(Mutex<State>);

#[derive(Default)]
struct State {
    /// The trace, once the message has been to everyone who matched.
    parked: Option<Box<Tracer>>,
    /// Streams that have not told yet.
    waiting: usize,
    /// What streams told, and which of the trace's events it belongs to.
    told: Vec<(usize, Event)>,
}

impl State {
    /// The trace with all that was told, if nobody is waited for.
    fn complete(&mut self) -> Option<Box<Tracer>> {
        let mut tracer = self.parked.take_if(|_| self.waiting == 0)?;
        for (at, event) in self.told.drain(..) {
            if let Some(place) = tracer.events.get_mut(at) {
                *place = event;
            }
        }
        Some(tracer)
    }
}

impl Storing {
    /// A stream will tell about that event.
    pub(super) fn expect(self: &Arc<Storing>, event: usize, only: bool) -> Storage {
        self.0.lock().waiting += 1;
        Storage { storing: self.clone(), event, only }
    }

    /// A stream that was expected will tell nothing.
    pub(super) fn forget(&self, _: &Storage) {
        let mut state = self.0.lock();
        state.waiting = state.waiting.saturating_sub(1);
    }

    /// The message has been to everyone who matched.
    pub(super) fn park(&self, tracer: Box<Tracer>) -> Option<Box<Tracer>> {
        let mut state = self.0.lock();
        state.parked = Some(tracer);
        state.complete()
    }
}

/// What a stream that stores a traced message has of the trace.
pub struct Storage {
    storing: Arc<Storing>,
    event: usize,
    only: bool,
}

impl Storage {
    /// Whether the message is not to be stored.
    pub fn only(&self) -> bool {
        self.only
    }

    /// Which event of the trace is this stream's.
    pub(super) fn event(&self) -> usize {
        self.event
    }

    /// What became of the message. The trace, if it is complete now: it is to be sent.
    pub fn tell(&self, stream: &str, traced: &jetstream::stream::Traced) -> Option<Box<Tracer>> {
        let event = Event::now(Detail::JetStream {
            stream: stream.to_owned(),
            subject: super::text(&traced.subject),
            nointerest: traced.no_interest,
            error: traced.error.clone(),
        });
        let mut state = self.storing.0.lock();
        state.told.push((self.event, event));
        state.waiting = state.waiting.saturating_sub(1);
        state.complete()
    }
}
