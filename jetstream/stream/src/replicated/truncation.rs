//! The progress of a slow truncation of the store, which a committed entry waits for.

use jetstream_api::types::StreamSequence;

/// A truncation that the driver runs as a job.
///
/// ```text
/// Idle --request--> Requested --take_request--> Running --end--> Attempted --reset--> Idle
/// ```
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(super) struct Truncation(Phase);

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
enum Phase {
    #[default]
    Idle,
    /// The messages after this sequence must be removed. The driver has not taken the request yet.
    Requested(StreamSequence),
    /// The driver has lent the store to a job that truncates it.
    Running,
    /// The job has ended. If the job has failed, the entry truncates the remaining messages itself,
    /// and so receives the error.
    Attempted,
}

impl Truncation {
    /// Whether an entry waits for the truncation.
    pub(super) fn is_pending(self) -> bool {
        matches!(self.0, Phase::Requested(_) | Phase::Running)
    }

    /// Asks the driver to remove the messages after `last`.
    pub(super) fn request(&mut self, last: StreamSequence) {
        self.0 = Phase::Requested(last);
    }

    pub(super) fn take_request(&mut self) -> Option<StreamSequence> {
        let Phase::Requested(last) = self.0 else { return None };
        self.0 = Phase::Running;
        Some(last)
    }

    /// Records the end of the job. Returns `false` if no job was running.
    pub(super) fn end(&mut self) -> bool {
        let was_running = self.0 == Phase::Running;
        if was_running {
            self.0 = Phase::Attempted;
        }
        was_running
    }

    /// Forgets the truncation. Returns whether a job has attempted the truncation.
    pub(super) fn reset(&mut self) -> bool {
        std::mem::take(&mut self.0) == Phase::Attempted
    }
}
