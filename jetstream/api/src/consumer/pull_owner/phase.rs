//! The phases through which a [`PullOwner`](super::PullOwner) goes when it repeats requests.

use std::time::Duration;

/// The progress of a repetition.
///
/// ```text
///          resend is due           probe is answered           requests are resent
/// Open ------------------> Probing -----------------> Counted ---------------------> Open
///                           | | |                        ^
///                           | | | probe finds no         | late answer
///                           | | | receiver, or 412       |
///                           | | +-----------------> ProbeFailed
///                           | |
///                           | | 412, and a request is lost      lost requests are resent
///                           | +---------------------> Refused -----------------------> Open
///                           |
///                           | client pulls again                probe is answered or fails
///                           +---------------------> Overtaken -----------------------> Open
/// ```
///
/// When another resend is due, `Probing`, `ProbeFailed` and `Overtaken` send a new probe. A new
/// request of the client changes `ProbeFailed`, `Counted` and `Refused` to `Open`. Any phase can
/// change to `Refused`, and to `Disabled`, which is final.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) enum Phase {
    /// No repetition is in progress. A consumer may hold or have served requests, so the owner's
    /// counts may be too high.
    Open,
    /// The last transmission was a probe, and the probe has not been answered. The time of the
    /// probe is in nanoseconds, because a `Duration` would make every owner larger.
    Probing { since_nanos: u64 },
    /// The last transmission was a probe, and the owner no longer expects an answer.
    ProbeFailed,
    /// The client has sent a new request while a probe was unanswered. The answer to that probe
    /// therefore does not make the counts exact.
    Overtaken { since_nanos: u64 },
    /// The consumer has answered the probe, and has received no request since. The counts are
    /// exact.
    Counted,
    /// The consumer has refused the probe, and keeps the requests that it holds.
    Refused,
    /// The subscription has had a request that the owner cannot track, so all counts are unknown.
    Disabled,
}

impl Phase {
    /// Returns when the probe was sent whose answer the owner still expects.
    pub(super) fn unanswered_since(self) -> Option<Duration> {
        match self {
            Phase::Probing { since_nanos } | Phase::Overtaken { since_nanos } => {
                Some(Duration::from_nanos(since_nanos))
            }
            _ => None,
        }
    }

    /// Returns the phase after a new request of the client has been sent.
    pub(super) fn after_request(self) -> Phase {
        match self {
            Phase::Probing { since_nanos } | Phase::Overtaken { since_nanos } => {
                Phase::Overtaken { since_nanos }
            }
            Phase::Open | Phase::ProbeFailed | Phase::Counted | Phase::Refused => Phase::Open,
            Phase::Disabled => self,
        }
    }

    /// Returns the phase in which a resend that is due at `now` takes place.
    pub(super) fn after_resend(self, now: Duration) -> Phase {
        match self {
            Phase::Counted | Phase::Refused => Phase::Open,
            Phase::Open | Phase::Probing { .. } | Phase::ProbeFailed | Phase::Overtaken { .. } => {
                Phase::Probing { since_nanos: u64::try_from(now.as_nanos()).unwrap_or(u64::MAX) }
            }
            Phase::Disabled => self,
        }
    }

    /// Returns the phase after the consumer has answered a probe.
    pub(super) fn after_answer(self) -> Phase {
        match self {
            Phase::Probing { .. } | Phase::ProbeFailed => Phase::Counted,
            Phase::Overtaken { .. } => Phase::Open,
            _ => self,
        }
    }

    /// Returns the phase after a transmission has found no receiver, or a probe was refused.
    pub(super) fn after_failure(self) -> Phase {
        match self {
            Phase::Probing { .. } => Phase::ProbeFailed,
            Phase::Overtaken { .. } => Phase::Open,
            _ => self,
        }
    }
}
