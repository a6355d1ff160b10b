//! What mirrors and sources do when their origin was restored from a backup.
//!
//! A restored stream has the messages of its predecessor up to some sequence, and gives the later
//! sequences to other messages. It says so in its replies to mirrors and sources. A source then
//! resumes at that sequence at the latest; a mirror that is past it stops.

use super::link::{Link, Phase};
use super::recovery::has_sourced_since;
use crate::api::error::{ApiError, ErrorKind};
use crate::headers;
use crate::store::Store;
use crate::store::error::StoreResult;
use crate::store::file::record::MAX_SEQUENCE;
use crate::store::filter::SubjectFilter;
use crate::store::source_positions::SourcePosition;
use crate::stream::Stream;
use crate::types::StreamSequence;
use crate::util::time::Timestamp;
use serde::{Deserialize, Serialize};
use std::task::Poll;
use std::time::Duration;

/// The time between two steps of a search, in which the shard serves others.
const SEARCH_PAUSE: Duration = Duration::from_millis(1);

/// Up to where a restored stream equals the one that its backup was taken of.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct RestorePoint {
    /// The identity of the stream that the backup was taken of. The Go server's backups lack it.
    identity: Option<String>,
    /// The sequence and time of the backup's last message.
    last_message: Option<(u64, Timestamp)>,
    /// The last sequence that means the same message in both streams.
    last_seq: u64,
    /// When the stream was restored.
    time: Timestamp,
}

impl RestorePoint {
    /// The restore point of a store that was just filled from a backup of a stream `created` then.
    pub(crate) fn of_store(
        store: &mut dyn Store,
        created: Option<Timestamp>,
        now: Timestamp,
    ) -> StoreResult<RestorePoint> {
        let last = store.load_last(&SubjectFilter::All)?;
        // A mirror gets the same messages again, under the same sequences.
        let is_mirror = store.config().mirror.is_some();
        Ok(RestorePoint {
            identity: created.map(super::names::identity),
            last_message: last.map(|it| (it.sequence().get(), it.timestamp())),
            last_seq: if is_mirror { MAX_SEQUENCE } else { store.fast_state().last_seq.get() },
            time: now,
        })
    }

    /// Whether it says where the shared messages end. For a mirror, that depends on its own origin.
    pub(super) fn has_end(&self) -> bool {
        self.last_seq < MAX_SEQUENCE
    }

    /// Whether the backup is one of the stream with `identity`, which has stored the message
    /// `sequence` at `time`. A backup without an identity is, unless that message contradicts it.
    fn is_of(&self, identity: &str, sequence: u64, time: Option<Timestamp>) -> bool {
        if let Some(known) = &self.identity {
            return known == identity;
        }
        self.last_message.zip(time).is_none_or(|((last, last_time), time)| {
            time == last_time || time.cmp(&last_time) == sequence.cmp(&last)
        })
    }

    /// The restore point in an origin's reply, if it has a valid one.
    pub(super) fn of_header(header: &[u8]) -> Option<RestorePoint> {
        serde_json::from_slice(headers::value(header, headers::STREAM_RESTORED)?).ok()
    }

    /// The first sequence that means another message to a mirror which had reached `sequence` at
    /// `time`, and the error for that.
    pub(super) fn conflict(&self, sequence: u64, time: Timestamp) -> Option<(u64, ApiError)> {
        let is_ahead = sequence > self.last_seq && time < self.time;
        is_ahead.then(|| (self.last_seq.saturating_add(1), self.mirror_error()))
    }

    fn mirror_error(&self) -> ApiError {
        ErrorKind::MirrorConsumerSetupFailed.with(format!(
            "the origin was restored to sequence {}, and the mirror has other messages after that",
            self.last_seq
        ))
    }

    /// The sequence after which a source must resume in the restored stream, unless it does so
    /// already.
    fn resumption(&self, link: &Link) -> Option<u64> {
        if let Some(former) = &link.former {
            // In a cluster, a restored stream has a new identity.
            let is_same = self.is_of(&former.identity, former.sequence, link.taken_time);
            return is_same.then(|| former.sequence.min(self.last_seq));
        }
        // An unknown time counts as earlier: duplicates are better than a gap.
        let is_from_before = link.taken_time.unwrap_or(link.resumed_time) < self.time;
        let is_ahead =
            self.is_of(&link.identity, link.taken, link.taken_time) && link.taken > self.last_seq;
        (is_ahead && is_from_before).then_some(self.last_seq)
    }
}

impl Stream {
    /// Where this stream was restored, if it was.
    pub fn restore_point(&self) -> Option<&RestorePoint> {
        self.sourcing.restore_point.as_deref()
    }

    /// Whether a message with this timestamp has come from a backup. A replica gets the restore
    /// point late or never, but in a cluster a restored stream is younger than its messages.
    pub(crate) fn is_from_backup(&self, stored: Timestamp) -> bool {
        match self.restore_point() {
            Some(point) => stored < point.time,
            // A mirror's messages have the timestamps of its origin.
            None => self.config().mirror.is_none() && stored < self.created(),
        }
    }

    /// Records where this stream was restored.
    pub fn set_restore_point(&mut self, point: RestorePoint) {
        self.sourcing.restore_point = Some(Box::new(point));
    }

    /// The header that tells a mirror or source which stream of this name it reads.
    pub(crate) fn origin_header(&self) -> Vec<u8> {
        let mut header = Vec::new();
        headers::append(&mut header, headers::STREAM_IDENTITY, &self.identity());
        if let Some(point) = self.restore_point() {
            let json = serde_json::json!(point).to_string();
            headers::append(&mut header, headers::STREAM_RESTORED, &json);
        }
        header
    }

    /// Moves a source to its place in a restored origin. Returns whether it has to ask again,
    /// because it has moved or still searches for that place.
    pub(super) fn resume_restored(&mut self, number: usize, point: &RestorePoint) -> bool {
        let Some(link) = self.sourcing.link(number) else { return false };
        let Some(sequence) = point.resumption(link) else { return false };

        // Positions from a Go server, version 0.1 or a RAFT snapshot have no time.
        let is_undated =
            link.former.is_none() && link.taken_time.is_none() && link.resumed_time.is_zero();
        if is_undated {
            match self.date_position(number, point.time) {
                Poll::Pending => return true,
                Poll::Ready(true) => return false,
                Poll::Ready(false) => {}
            }
        }

        let Some(link) = self.sourcing.link_mut(number) else { return false };
        let identity = link.identity.clone();
        link.resume_after(SourcePosition { sequence, identity, stored: Timestamp::ZERO });

        let origin = crate::quote::quote(&link.source.name);
        self.warn(format!(
            "JetStream stream '{} > {}' resumes its restored source {origin} after sequence {sequence}",
            self.context.account, self.config.name
        ));
        true
    }

    /// Does a step of a waiting link's search. The link asks its origin again when that has ended.
    pub(super) fn continue_search(&mut self, number: usize, now: Timestamp) {
        let Some((time, _)) = self.sourcing.link(number).and_then(|it| it.search) else { return };
        if self.date_position(number, time).is_ready() {
            self.retry(number, now);
        } else if let Some(link) = self.sourcing.link_mut(number)
            && let Phase::Waiting { until, .. } = &mut link.phase
        {
            *until = now.saturating_add(SEARCH_PAUSE);
        }
    }

    /// Finds out, a step in each call, whether a source has reached its position since `time`.
    fn date_position(&mut self, number: usize, time: Timestamp) -> Poll<bool> {
        let search = self.sourcing.link(number).and_then(|link| link.search);
        let mut next = search.filter(|it| it.0 == time).map_or(self.last_sequence, |it| it.1);
        let is_later = has_sourced_since(self, number, time, &mut next).unwrap_or_else(|error| {
            let label = format!("'{} > {}'", self.context.account, self.config.name);
            self.warn(format!("Stream {label} may repeat messages of a restored source: {error}"));
            Poll::Ready(false)
        });

        if let Some(link) = self.sourcing.link_mut(number) {
            let next = if is_later.is_ready() { StreamSequence::ZERO } else { next };
            link.search = Some((time, next));
            if is_later == Poll::Ready(true) {
                link.resumed_time = time;
            }
        }
        is_later
    }

    /// The error for a mirror that holds messages which its restored origin has lost.
    pub(super) fn divergence(&mut self, point: &RestorePoint) -> StoreResult<Option<ApiError>> {
        let RestorePoint { last_seq, time, .. } = *point;
        if last_seq >= self.last_sequence.get() {
            return Ok(None);
        }
        let next = self.store.with(|store| {
            store.load_next(&SubjectFilter::All, StreamSequence::new(last_seq).next())
        })?;
        Ok(next.found().filter(|message| message.timestamp() < time).map(|_| point.mirror_error()))
    }
}

#[cfg(test)]
mod tests {
    use super::{RestorePoint, Timestamp};

    #[test]
    fn a_backup_without_an_identity_is_of_any_stream_that_agrees_with_it() {
        let at = Timestamp::from_nanos;
        let last_message = Some((10, at(100)));
        let point = RestorePoint { identity: None, last_message, last_seq: 10, time: at(900) };
        for (sequence, time, agrees) in [
            (10, 100, true),
            (9, 90, true),
            (11, 110, true),
            (10, 101, false),
            (9, 110, false),
            (11, 90, false),
        ] {
            assert_eq!(point.is_of("any", sequence, Some(at(time))), agrees, "{sequence} {time}");
        }
    }
}
