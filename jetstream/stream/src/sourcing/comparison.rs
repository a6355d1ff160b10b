//! Where a mirror or source resumes in its origin.
//!
//! A position consists of an [epoch](jetstream_store::epochs) and a sequence. Each reply of an
//! origin carries the origin's epochs, and the copy (the mirror or sourcing stream) compares them
//! with the epochs that it has recorded. A source resumes after the last shared sequence. A mirror
//! that is past that sequence cannot resume: it stops, or [starts
//! over](jetstream_api::stream::start_over) if its metadata allows that. If an epoch is unknown,
//! the Go server's rule applies: the position is valid as long as the origin has the same identity.
//!
//! Invariant: a copy stores a message only after it has recorded the epoch of the message. An
//! origin marks the deliveries that follow a change of its epochs, and the copy then asks again.

use crate::epochs::OriginHistory;
use jetstream_store::epochs::{EpochId, Epochs};

/// Returns the last sequence, up to `last`, that refers to the same message in a copy with these
/// `epochs` and in its `origin`. Returns `None` if the origin has not yet received the messages
/// that would decide this.
pub(super) fn last_shared(
    epochs: &Epochs,
    last: u64,
    origin: Option<&OriginHistory>,
) -> Option<u64> {
    let Some(origin) = origin else { return Some(last) };
    let proven = epochs.shared_with(last, &origin.epochs);
    // The copy can resume after `last` if the epochs agree up to there, or if the origin has only
    // later messages, so that the copy cannot miss any.
    if proven == last || origin.first > last {
        return Some(last);
    }

    let is_unknown = [epochs.at(last), origin.epochs.at(last)].contains(&EpochId::UNKNOWN);
    if origin.last >= last {
        if is_unknown {
            return Some(last);
        }
    } else if !origin.is_writer && (is_unknown || epochs.end_of(origin.epochs.newest()).is_some()) {
        return None;
    }
    Some(proven.max(origin.epochs.forgotten_through().min(origin.last).min(last)))
}

/// Like [`last_shared`], for an origin with a new identity. A message counts as shared only if the
/// origin's epochs prove that. A mirror that was created again has the same epochs, but its filters
/// may have changed.
pub(super) fn last_shared_with_successor(
    epochs: &Epochs,
    last: u64,
    origin: Option<&OriginHistory>,
) -> u64 {
    origin
        .filter(|origin| !origin.is_mirror || origin.restored_through.is_some())
        .map_or(0, |origin| epochs.shared_with(last, &origin.epochs))
}

/// Returns the epochs that an origin has reported. A Go server reports none.
pub(super) fn epochs_of(origin: Option<&OriginHistory>) -> Epochs {
    origin.map(|origin| origin.epochs.clone()).unwrap_or_default()
}
