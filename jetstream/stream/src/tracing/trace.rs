//! The progress of the one traced message that a stream handles at a time.

use crate::check::error_text;
use crate::message::PublishOutcome;
use bytes::Bytes;
use jetstream_api::error::ErrorKind;
use jetstream_api::message::TraceOutcome;

/// The traced message of a stream, from its arrival until the driver takes the outcome.
#[derive(Debug, Default)]
pub(crate) struct Trace(Option<Box<Phase>>);

#[derive(Debug)]
enum Phase {
    /// The message waits for a lookup, and is checked in the next step. With `only`, the message is
    /// not stored.
    Suspended {
        only: bool,
    },
    /// The message is published like any other message, on this subject.
    Publishing(Bytes),
    Done(TraceOutcome),
}

impl Trace {
    pub(super) fn suspend(&mut self, only: bool) {
        self.0 = Some(Box::new(Phase::Suspended { only }));
    }

    /// If the message waits for a lookup, returns whether it is only traced and not stored.
    pub(crate) fn suspended_only(&self) -> Option<bool> {
        match self.0.as_deref() {
            Some(&Phase::Suspended { only }) => Some(only),
            _ => None,
        }
    }

    pub(super) fn start_publishing(&mut self, subject: Bytes) {
        self.0 = Some(Box::new(Phase::Publishing(subject)));
    }

    /// Whether the outcome of the current publish is the outcome of the trace.
    pub(super) fn is_publishing(&self) -> bool {
        matches!(self.0.as_deref(), Some(Phase::Publishing(_)))
    }

    /// Records the final result of the publish.
    pub(super) fn end_publishing(&mut self, published: &PublishOutcome) {
        if let Some(Phase::Publishing(subject)) = self.0.as_deref() {
            self.finish(outcome(subject.clone(), published.clone()));
        }
    }

    pub(crate) fn finish(&mut self, traced: TraceOutcome) {
        self.0 = Some(Box::new(Phase::Done(traced)));
    }

    /// Takes the outcome if it is known. `is_over` means that the stream has no step left for the
    /// message; a message that has no outcome by then was dropped, and gets an empty outcome.
    pub(super) fn take(&mut self, is_over: bool) -> Option<TraceOutcome> {
        match *self.0.take_if(|phase| is_over || matches!(**phase, Phase::Done(_)))? {
            Phase::Done(traced) => Some(traced),
            _ => Some(TraceOutcome::default()),
        }
    }
}

/// Converts the result of a publish on `subject` into the outcome for its trace.
pub(super) fn outcome(subject: Bytes, published: PublishOutcome) -> TraceOutcome {
    let told =
        |error: String| TraceOutcome { subject: subject.clone(), error, ..TraceOutcome::default() };
    match published {
        PublishOutcome::NoInterest(_) => {
            TraceOutcome { subject, no_interest: true, ..TraceOutcome::default() }
        }
        PublishOutcome::Stored(_) | PublishOutcome::Staged | PublishOutcome::Handled => {
            told(String::new())
        }
        PublishOutcome::Duplicate(_) => {
            TraceOutcome { subject: Bytes::new(), ..told("msgid is duplicate".to_owned()) }
        }
        // This check fails before the stream has determined the message's subject, so the trace
        // shows none.
        PublishOutcome::Refused(error) if error.is(ErrorKind::InsufficientResources) => {
            TraceOutcome { error: error_text(&error), ..TraceOutcome::default() }
        }
        PublishOutcome::Refused(error) => told(error_text(&error)),
        PublishOutcome::OutOfSequence => told("last sequence mismatch".to_owned()),
        PublishOutcome::Failed(error) => told(error.to_string()),
    }
}
