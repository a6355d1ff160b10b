//! What mirrors and sources do when their origin was restored from a backup.
//!
//! A restored stream has the messages of its predecessor up to some sequence, and gives the later
//! sequences to other messages. It says so in its replies to mirrors and sources. A source then
//! resumes at that sequence at the latest; a mirror that is past it reports an error.

use super::link::Link;
use crate::api::error::{ApiError, ErrorKind};
use crate::headers;
use crate::store::error::StoreResult;
use crate::store::file::record::MAX_SEQUENCE;
use crate::store::filter::SubjectFilter;
use crate::store::source_positions::SourcePosition;
use crate::stream::Stream;
use crate::types::StreamSequence;
use crate::util::time::Timestamp;
use serde::{Deserialize, Serialize};

/// Up to where a restored stream equals the one that its backup was taken of.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct RestorePoint {
    /// The identity of the stream that the backup was taken of.
    identity: String,
    /// The last sequence that means the same message in both streams.
    last_seq: u64,
    /// When the stream was restored.
    time: Timestamp,
}

impl RestorePoint {
    /// The restore point in an origin's reply, if it has a valid one.
    pub(super) fn of_header(header: &[u8]) -> Option<RestorePoint> {
        serde_json::from_slice(headers::value(header, headers::STREAM_RESTORED)?).ok()
    }

    /// The sequence after which a source must resume in the restored stream, unless it does so
    /// already. `last_stored` is when the sourcing stream stored its last message.
    fn resumption(&self, link: &Link, last_stored: Timestamp) -> Option<u64> {
        if let Some(former) = &link.former {
            // In a cluster, a restored stream has a new identity.
            return (former.identity == self.identity).then(|| former.sequence.min(self.last_seq));
        }
        let is_from_before = link.taken_time.unwrap_or(last_stored) < self.time;
        let is_ahead = link.identity == self.identity && link.taken > self.last_seq;
        (is_ahead && is_from_before).then_some(self.last_seq)
    }
}

impl Stream {
    /// Records that this stream was just restored from a backup of one created at that time.
    pub(crate) fn mark_restored(&mut self, created: Timestamp, now: Timestamp) {
        // A mirror gets the same messages again, under the same sequences.
        let is_mirror = self.config.mirror.is_some();
        let last_seq = if is_mirror { MAX_SEQUENCE } else { self.last_sequence.get() };
        let identity = super::names::identity(created);
        self.set_restore_point(RestorePoint { identity, last_seq, time: now });
    }

    /// Where this stream was restored, if it was.
    pub fn restore_point(&self) -> Option<&RestorePoint> {
        self.sourcing.restore_point.as_deref()
    }

    /// Takes over the restore point from the server that has restored this stream.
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

    /// Moves a source to its place in a restored origin. Returns whether it has moved.
    pub(super) fn resume_restored(&mut self, number: usize, point: &RestorePoint) -> bool {
        let last_stored = self.store.fast_state().last_time;
        let Some(link) = self.sourcing.link_mut(number) else { return false };
        let Some(sequence) = point.resumption(link, last_stored) else { return false };
        link.resume_after(SourcePosition { sequence, identity: link.identity.clone() });

        let origin = crate::quote::quote(&link.source.name);
        self.warn(format!(
            "JetStream stream '{} > {}' resumes its restored source {origin} after sequence {sequence}",
            self.context.account, self.config.name
        ));
        true
    }

    /// The error for a mirror that holds messages which its restored origin has lost.
    pub(super) fn divergence(&mut self, point: &RestorePoint) -> StoreResult<Option<ApiError>> {
        let RestorePoint { last_seq, time, .. } = *point;
        if last_seq >= self.last_sequence.get() {
            return Ok(None);
        }
        let next =
            self.store.load_next(&SubjectFilter::All, StreamSequence::new(last_seq).next())?;
        Ok(next.found().filter(|message| message.timestamp() < time).map(|_| {
            ErrorKind::MirrorConsumerSetupFailed.with(format!(
                "the origin was restored to sequence {last_seq}, and the mirror has other messages after that"
            ))
        }))
    }
}
