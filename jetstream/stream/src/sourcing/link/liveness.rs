//! How long a link waits for a silent consumer.
//!
//! Invariant: the silence that is tolerated after a stall is between [`STALLED_AGAIN_AFTER`] and
//! [`MAX_SILENCE`].

use jetstream_util::time::Instant;
use std::time::Duration;

/// After this much silence the consumer is requested again: three heartbeats are missing.
const STALLED_AFTER: Duration = Duration::from_millis(3_500);
/// The silence that is tolerated after a stall, until the link has caught up. The time doubles with
/// each further stall at the same message, which may be a large message on a slow connection.
const STALLED_AGAIN_AFTER: Duration = Duration::from_secs(10);
/// The longest silence that is tolerated.
const MAX_SILENCE: Duration = Duration::from_secs(120);

/// The last contact with a link's consumers, and the last time that a consumer stalled.
#[derive(Debug, Default)]
pub(super) struct Liveness {
    last_contact: Option<Instant>,
    stall: Option<Stall>,
}

#[derive(Clone, Copy, Debug)]
struct Stall {
    /// The last sequence of the origin that the link had processed.
    origin_sequence: u64,
    tolerated_silence: Duration,
}

impl Liveness {
    pub(super) fn record_contact(&mut self, now: Instant) {
        self.last_contact = Some(now);
    }

    /// Records that the consumer was silent for too long after this sequence of the origin.
    pub(super) fn record_stall(&mut self, origin_sequence: u64) {
        let tolerated_silence = match self.stall {
            Some(stall) if stall.origin_sequence == origin_sequence => {
                (stall.tolerated_silence * 2).min(MAX_SILENCE)
            }
            _ => STALLED_AGAIN_AFTER,
        };
        self.stall = Some(Stall { origin_sequence, tolerated_silence });
    }

    /// Returns to the normal limit of silence.
    pub(super) fn end_stall(&mut self) {
        self.stall = None;
    }

    /// Returns the time since the last contact, or `None` if there has been no contact.
    pub(super) fn silence(&self, now: Instant) -> Option<Duration> {
        self.last_contact.map(|contact| now.saturating_since(contact))
    }

    /// Returns the time at which the consumer counts as stalled.
    pub(super) fn deadline(&self) -> Option<Instant> {
        let silence = self.stall.map_or(STALLED_AFTER, |stall| stall.tolerated_silence);
        self.last_contact.map(|contact| contact.saturating_add(silence))
    }

    pub(super) fn check_invariants(&self) {
        if let Some(Stall { tolerated_silence, .. }) = self.stall {
            let is_bounded = (STALLED_AGAIN_AFTER..=MAX_SILENCE).contains(&tolerated_silence);
            assert!(is_bounded, "a link tolerates a silence of {tolerated_silence:?}");
        }
    }
}
